%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The faults of the machines in virtual time have their effect: on files, datagrams and names.
-module(simulated_machines_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, init_per_suite/1, end_per_suite/1, init_per_testcase/2, end_per_testcase/2]).
-export([
    a_power_cut_keeps_only_synced_writes/1,
    a_power_cut_undoes_a_sync_in_progress/1,
    a_kill_keeps_unsynced_writes/1,
    a_slow_disk_delays_each_sync/1,
    a_bad_line_drops_and_reorders_datagrams/1,
    a_running_vm_sees_a_changed_name/1
]).

-define(CALL_MS, 60000).
-define(PORT, 7000).
-define(DATAGRAMS, 1000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_power_cut_keeps_only_synced_writes,
        a_power_cut_undoes_a_sync_in_progress,
        a_kill_keeps_unsynced_writes,
        a_slow_disk_delays_each_sync,
        a_bad_line_drops_and_reorders_datagrams,
        a_running_vm_sees_a_changed_name
    ].

init_per_suite(Config) ->
    case test_os:command(["bash", tool("histories.sh"), "--check-machine"], []) of
        {0, _} ->
            Dir = ?config(priv_dir, Config),
            {0, _} = test_os:command(["bash", tool("histories_build.sh"), Dir, code:lib_dir(barrel_p2p)], []),
            {?MODULE, Beam, _File} = code:get_object_code(?MODULE),
            ok = file:write_file(filename:join([Dir, "ebin", ?MODULE_STRING ".beam"]), Beam),
            Config;
        {3, Why} ->
            {skip, Why}
    end.

end_per_suite(_Config) ->
    ok.

init_per_testcase(_Case, Config) ->
    World = history_world:start_link(?config(priv_dir, Config), 0, #{seed => 1, delays => [500, 5000, 0]}),
    ok = history_machines:create_site(World),
    ok = history_machines:create(World, 1),
    start_vm(World, 1),
    [{world, World} | Config].

end_per_testcase(_Case, Config) ->
    history_world:stop(?config(world, Config)).

a_power_cut_keeps_only_synced_writes(Config) ->
    World = ?config(world, Config),
    ok = on(World, 1, fun() ->
        ok = file:write_file("disk/unsynced", "abc"),
        ok = file:pwrite(write_synced("overwritten"), 2, "XXXX"),
        _ = write_synced("replaced"),
        ok = file:write_file("disk/replaced", "X"),
        ok = file:write(write_synced("moved"), "X"),
        ok = file:rename("disk/moved", "disk/renamed"),
        Twice = write_synced("twice"),
        ok = file:write(Twice, "d"),
        ok = file:datasync(Twice),
        file:write(Twice, "X")
    end),
    history_machines:change_disk(World, 1, fill),
    cut_power(World),
    ?assertEqual(
        [<<>>, <<"abc">>, <<"abc">>, <<"abc">>, <<"abcd">>],
        [read(World, Name) || Name <- ["unsynced", "overwritten", "replaced", "renamed", "twice"]]
    ).

a_power_cut_undoes_a_sync_in_progress(Config) ->
    World = ?config(world, Config),
    history_world:set_disk(World, 1, 1000),
    _Writer = on(World, 1, fun() -> spawn(fun() -> write_synced("file") end) end),
    history_world:sleep(World, 500),
    ?assertEqual(<<"abc">>, read(World, "file")),
    cut_power(World),
    ?assertEqual(<<>>, read(World, "file")).

a_kill_keeps_unsynced_writes(Config) ->
    World = ?config(world, Config),
    ok = on(World, 1, fun() -> file:write_file("disk/file", "abc") end),
    history_world:kill(World, 1),
    ?assertEqual(<<"abc">>, read(World, "file")).

a_slow_disk_delays_each_sync(Config) ->
    World = ?config(world, Config),
    Measure = fun() ->
        on(World, 1, fun() -> element(1, timer:tc(fun() -> write_synced("file") end)) div 1000 end)
    end,
    history_world:set_disk(World, 1, 400),
    ?assertMatch(Ms when Ms >= 360 andalso Ms =< 450, Measure()),
    history_world:set_disk(World, 1, 0),
    ?assertMatch(Ms when Ms =< 10, Measure()).

a_bad_line_drops_and_reorders_datagrams(Config) ->
    World = ?config(world, Config),
    ok = history_machines:create(World, 2),
    start_vm(World, 2),
    ?assertEqual(lists:seq(1, ?DATAGRAMS), exchange_datagrams(World)),
    history_world:set_line(World, 2, #{loss => 10, late => 20, delay_ms => 200}),
    Numbers = exchange_datagrams(World),
    ?assertMatch(Count when Count > 850 andalso Count < 950, length(Numbers)),
    ?assertEqual(lists:usort(Numbers), lists:sort(Numbers)),
    ?assertNotEqual(lists:sort(Numbers), Numbers).

a_running_vm_sees_a_changed_name(Config) ->
    World = ?config(world, Config),
    Name = history_machines:service_name(),
    Resolve = fun(Hosts) ->
        history_machines:set_name(World, Hosts),
        history_world:sleep(World, 5000),
        on(World, 1, fun() -> inet:getaddrs(Name, inet) end)
    end,
    ?assertEqual({ok, [{10, 9, 0, 101}, {10, 9, 0, 102}]}, Resolve([1, 2])),
    ?assertEqual({ok, [{10, 9, 0, 102}]}, Resolve([2])),
    ?assertEqual({error, nxdomain}, Resolve([])).

%% Returns the numbers that host 2 has received, in their order.
exchange_datagrams(World) ->
    Address = history_machines:address(2),
    Receiver = on(World, 2, fun() -> spawn(fun receive_datagrams/0) end),
    history_world:sleep(World, 100),
    ok = on(World, 1, fun() ->
        {ok, Socket} = gen_udp:open(0),
        Send = fun(Number) ->
            ok = gen_udp:send(Socket, Address, ?PORT, <<Number:32>>),
            timer:sleep(1)
        end,
        lists:foreach(Send, lists:seq(1, ?DATAGRAMS))
    end),
    history_world:sleep(World, 1000),
    on(World, 2, fun() ->
        Receiver ! {report, self()},
        receive
            {numbers, Numbers} -> Numbers
        end
    end).

receive_datagrams() ->
    {ok, _Socket} = gen_udp:open(?PORT, [binary, {recbuf, 200000}]),
    receive_datagrams([]).

receive_datagrams(Numbers) ->
    receive
        {udp, _, _, _, <<Number:32>>} -> receive_datagrams([Number | Numbers]);
        {report, Pid} -> Pid ! {numbers, lists:reverse(Numbers)}
    end.

write_synced(Name) ->
    {ok, File} = file:open("disk/" ++ Name, [raw, binary, write]),
    ok = file:write(File, "abc"),
    ok = file:sync(File),
    File.

read(World, Name) ->
    history_world:shell(World, "cat ~s", [history_machines:path(1, "disk/" ++ Name)]).

cut_power(World) ->
    history_world:kill(World, 1),
    history_machines:cut_power(World, 1).

start_vm(World, Host) ->
    _Vm = history_machines:start_erl(World, Host, [], []),
    ok.

on(World, Host, Fun) ->
    [{Host, {ok, Result}}] = history_world:call(World, [Host], {erlang, apply, [Fun, []]}, ?CALL_MS),
    Result.

tool(Name) ->
    filename:join([test_os:source_root(), "tools", Name]).
