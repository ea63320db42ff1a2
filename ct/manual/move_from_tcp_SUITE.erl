%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Follows docs/how-to/migrate.md on two machines, from each carrier of OTP, while a firewall
%%% blocks UDP at first. Needs root.
-module(move_from_tcp_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0, init_per_testcase/2]).
-export([from_inet_tcp/1, from_inet6_tcp/1, from_inet_tls/1, from_inet6_tls/1]).
-export([a_node_without_another_carrier_names_a_silent_peer/1]).

%% Not the default, so that the nodes must derive it from their own.
-define(PORT, "9200").
-define(ENTRY, "a node was not reached over UDP").
-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        from_inet_tcp,
        from_inet6_tcp,
        from_inet_tls,
        from_inet6_tls,
        a_node_without_another_carrier_names_a_silent_peer
    ].

init_per_testcase(_Case, Config) ->
    case netns:has_rules() andalso netns:create_lan(Config, [a, b]) of
        {ok, Machines} -> [{machines, Machines} | token_cluster:init(Config)];
        {error, Reason} -> {skip, Reason};
        false -> {skip, "needs nft"}
    end.

from_inet_tcp(Config) -> move(Config, inet_tcp, "drop").
from_inet6_tcp(Config) -> move(Config, inet6_tcp, "reject").
from_inet_tls(Config) -> move(Config, inet_tls, "reject with icmpx type admin-prohibited").
from_inet6_tls(Config) -> move(Config, inet6_tls, "drop").

%% OTP's setup timer ends this dial.
a_node_without_another_carrier_names_a_silent_peer(Config) ->
    block_udp(Config, "drop"),
    Opts = options(Config, b, inet_tcp, 3),
    B = cluster:start(machine(Config, b), b, Opts#{kernel => [{net_setuptime, 1}]}),
    pang = cluster:ping(B, 'a@10.91.0.1'),
    IsEntry = cluster:has_text([?ENTRY, "a@10.91.0.1", "no answer at 10.91.0.1:" ?PORT, "let UDP pass"]),
    ?assertMatch(#{level := notice}, cluster:await_log(B, IsEntry, ?WAIT_MS)).

%% Node b is at most one restart ahead.
move(Config, Carrier, Verdict) ->
    lists:foreach(fun(Name) -> start_epmd(Config, Name) end, [a, b]),
    Start = fun(Name, Step) ->
        cluster:start(machine(Config, Name), Name, options(Config, Name, Carrier, Step))
    end,
    Restart = fun(Node, Name, Step) ->
        ok = cluster:stop(Node, init_stop),
        Node = Start(Name, Step)
    end,
    block_udp(Config, Verdict),
    A = Start(a, 0),
    B = Start(b, 1),
    ?assertNotEqual(barrel_p2p, connect(B, A)),
    Restart(A, a, 1),
    ?assertNotEqual(barrel_p2p, connect(A, B)),
    ?assertMatch({1, _}, check_udp(Config, b, A)),

    Restart(B, b, 2),
    ?assertEqual([pang, pang], [cluster:ping(B, A), cluster:ping(B, A)]),
    WayBack = "-proto_dist barrel_p2p " ++ atom_to_list(Carrier),
    IsEntry = cluster:has_text([?ENTRY, atom_to_list(A), ":" ?PORT, "let UDP pass", WayBack]),
    ?assertMatch(#{level := warning}, cluster:await_log(B, IsEntry, ?WAIT_MS)),
    ok = netns:rules(?config(machines, Config), a, "flush ruleset"),
    ?assertMatch({0, _}, check_udp(Config, b, A)),
    Messages = [Message || #{msg := Message} = Event <- cluster:logs(B), IsEntry(Event)],
    ?assertEqual(lists:uniq(Messages), Messages),
    ?assertEqual(barrel_p2p, connect(B, A)),

    Restart(A, a, 2),
    ?assertEqual(barrel_p2p, connect(A, B)),
    Restart(B, b, 3),
    ?assertEqual(barrel_p2p, connect(B, A)),
    netns:await_members([A, B]).

%% Returns the protocol of the connection.
connect(From, To) ->
    ok = cluster:connect(From, To),
    {ok, {net_address, _, _, Protocol, _}} = cluster:call(From, net_kernel, node_info, [To, address]),
    Protocol.

block_udp(Config, Verdict) ->
    ok = netns:filter_input(?config(machines, Config), a, "udp dport " ?PORT " " ++ Verdict).

check_udp(Config, Name, Peer) ->
    [Command] = find_in_page("^\\$ barrel_p2p (\\w+) b@"),
    Words = on_machine(Config, Name, [token_cluster:tool(), Command, atom_to_list(Peer)]),
    test_os:command(["ip" | Words], os_env(Config, Name)).

options(Config, Name, Carrier, Step) ->
    Common = #{
        namespace => maps:get(Name, ?config(machines, Config)),
        host => host(Name, Carrier),
        longnames => true,
        os_env => os_env(Config, Name),
        kernel => [{connect_all, true}, {net_ticktime, 60}],
        args => ["-barrel_p2p", "listen_port", ?PORT | tls_flags(Config, Carrier)],
        start_app => Step > 0
    },
    maps:merge(Common, step_options(Carrier, Step)).

step_options(Carrier, 0) ->
    #{carrier => Carrier, epmd_module => erl_epmd};
step_options(_Carrier, 3) ->
    #{};
step_options(Carrier, Step) ->
    Row = ["^\\| ", integer_to_list(Step), " \\| `-proto_dist (\\w+) (\\w+) -barrel_p2p epmd false`"],
    Replace = fun
        ("inet_tcp") -> Carrier;
        ("barrel_p2p") -> barrel_p2p
    end,
    #{carrier => lists:map(Replace, find_in_page(Row)), epmd_module => erl_epmd, env => [{epmd, false}]}.

%% `cluster' adds this flag only for `inet_tls'.
tls_flags(Config, inet6_tls) ->
    Arguments = cluster:arguments(?config(cluster, Config), a, #{carrier => inet_tls}),
    [Flag, File | _] = lists:dropwhile(fun(Word) -> Word =/= "-ssl_dist_optfile" end, Arguments),
    [Flag, File];
tls_flags(_Config, _Carrier) ->
    [].

host(a, Carrier) -> network(Carrier) ++ "1";
host(b, Carrier) -> network(Carrier) ++ "2".

network(Carrier) when Carrier =:= inet_tcp; Carrier =:= inet_tls -> "10.91.0.";
network(_Carrier) -> "fd91::".

machine(Config, Name) ->
    cluster:other_machine(?config(cluster, Config), atom_to_list(Name)).

os_env(Config, Name) ->
    Dir = filename:join(?config(runtime, Config), Name),
    ok = filelib:ensure_path(Dir),
    [{"XDG_RUNTIME_DIR", Dir}, {"TMPDIR", Dir}, {"BARREL_P2P_NIF", test_os:library()}].

on_machine(Config, Name, Words) ->
    ["netns", "exec", maps:get(Name, ?config(machines, Config)) | Words].

%% The shell ends the daemon when its port closes with the case.
start_epmd(Config, Name) ->
    Words = on_machine(Config, Name, ["sh", "-c", "epmd & read -r _; kill $!"]),
    _ = open_port({spawn_executable, test_os:executable("ip")}, [{args, Words}]),
    Answers = fun() ->
        {Status, _} = test_os:command(["ip" | on_machine(Config, Name, ["epmd", "-names"])], []),
        Status =:= 0
    end,
    true = cluster:poll(Answers, ?WAIT_MS, 50).

find_in_page(Pattern) ->
    {ok, Page} = file:read_file(filename:join(test_os:source_root(), "docs/how-to/migrate.md")),
    {match, Groups} = re:run(Page, Pattern, [multiline, {capture, all_but_first, list}]),
    Groups.
