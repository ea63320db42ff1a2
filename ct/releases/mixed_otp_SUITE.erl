%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% A cluster of nodes on different OTP releases: the one that runs the test, and those in Debian chroots
%%% (tools/otp_root.sh). Needs root; the first run on a machine also needs the network.
-module(mixed_otp_SUITE).
-behaviour(gen_server).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([
    suite/0, all/0, groups/0, init_per_group/2, end_per_group/2, init_per_testcase/2, end_per_testcase/2
]).
%% Cases
-export([
    the_releases_differ/1,
    each_pings_the_other/1,
    messages_arrive_in_order/1,
    servers_answer_calls/1,
    monitors_and_links_deliver_the_exit_reason/1,
    big_binaries_come_back_whole/1,
    atoms_and_terms_of_every_kind_come_back_equal/1,
    keys_of_every_kind_are_the_same_on_both/1,
    a_killed_node_is_noticed/1
]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2]).
%% Run on the nodes
-export([
    call_servers/2,
    echo_loop/0,
    end_of_monitored/1,
    end_of_linked/1,
    missing_services/2,
    holds/1,
    in_order/2,
    register_all/1,
    round_trips/2,
    echo_binary/2
]).

-define(WAIT_MS, 15000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [{group, otp27}, {group, otp29}].

groups() ->
    Cases = [
        the_releases_differ,
        each_pings_the_other,
        messages_arrive_in_order,
        servers_answer_calls,
        monitors_and_links_deliver_the_exit_reason,
        big_binaries_come_back_whole,
        atoms_and_terms_of_every_kind_come_back_equal,
        keys_of_every_kind_are_the_same_on_both,
        a_killed_node_is_noticed
    ],
    [{otp27, [], Cases}, {otp29, [], Cases}].

%% A skip here would hide the number of skipped cases, so each case checks the outcome itself.
init_per_group(Group, Config) ->
    "otp" ++ Version = atom_to_list(Group),
    Root = root(Version),
    [{version, Version}, {root, Root}, {compiled, [compile_in(Dir) || {ok, Dir} <- [Root]]} | Config].

end_per_group(_Group, Config) ->
    _ = [test_os:command(["rm", "-rf", Dir]) || {_Outcome, Dir} <- ?config(compiled, Config)],
    ok.

init_per_testcase(_Case, Config) ->
    case ?config(root, Config) of
        {ok, Root} -> start_two(Root, Config);
        {skip, _} = Skip -> Skip
    end.

end_per_testcase(_Case, Config) ->
    [test_os:stop(Vm) || Key <- [here, there], {_, Vm} <- [lists:keyfind(Key, 1, Config)]],
    test_os:command(["rm", "-rf", ?config(shared, Config)]).

%%%===================================================================
%%% Cases
%%%===================================================================

the_releases_differ(Config) ->
    {Here, There} = both(Config),
    Version = ?config(version, Config),
    ?assertEqual(Version, test_os:call(There, erlang, system_info, [otp_release])),
    ?assertNotEqual(Version, test_os:call(Here, erlang, system_info, [otp_release])).

each_pings_the_other(Config) ->
    [?assertEqual(pong, test_os:call(From, net_adm, ping, [To])) || {From, To} <- directions(Config)].

messages_arrive_in_order(Config) ->
    [?assertEqual(ok, test_os:call(From, ?MODULE, in_order, [To, 20000])) || {From, To} <- directions(Config)].

servers_answer_calls(Config) ->
    [?assertEqual(ok, test_os:call(From, ?MODULE, call_servers, [To, 500])) || {From, To} <- directions(Config)].

monitors_and_links_deliver_the_exit_reason(Config) ->
    [
        begin
            ?assertEqual(on_purpose, test_os:call(From, ?MODULE, end_of_monitored, [To])),
            ?assertEqual(on_purpose, test_os:call(From, ?MODULE, end_of_linked, [To]))
        end
     || {From, To} <- directions(Config)
    ].

big_binaries_come_back_whole(Config) ->
    [
        ?assertEqual({Bytes, ok}, {Bytes, test_os:call(From, ?MODULE, echo_binary, [To, Bytes])})
     || Bytes <- [1, 65536, 1 bsl 20, 32 bsl 20], {From, To} <- directions(Config)
    ].

atoms_and_terms_of_every_kind_come_back_equal(Config) ->
    Terms = [
        ok,
        '',
        'an atom with spaces',
        'grüße',
        '漢字',
        list_to_atom(lists:duplicate(255, $x)),
        list_to_atom(lists:duplicate(255, 16#4e00)),
        [list_to_atom("atom_" ++ integer_to_list(N)) || N <- lists:seq(1, 3000)],
        1 bsl 4000,
        -1,
        1.5e300,
        <<1:3>>,
        #{1 => a, 1.0 => b, [] => #{}},
        [a | b],
        fun lists:map/2,
        {make_ref(), self()}
    ],
    [
        [
            ?assertEqual([], test_os:call(From, ?MODULE, round_trips, [To, Terms]))
         || {From, To} <- directions(Config)
        ]
     || _ <- [first, with_a_warm_atom_cache]
    ].

%% Keys are compared as bytes, so both releases must encode them identically. Maps are the hard case, because their
%% order in memory differs between releases.
keys_of_every_kind_are_the_same_on_both(Config) ->
    {{_, HereNode} = Here, There} = both(Config),
    _ = [{ok, _} = test_os:call(Vm, application, ensure_all_started, [barrel_p2p]) || Vm <- [Here, There]],
    ok = test_os:call(There, barrel_p2p, join, [HereNode, #{await => ?WAIT_MS}]),
    _ = [{ok, _} = test_os:call(Vm, barrel_p2p, new_map, [kinds]) || Vm <- [Here, There]],
    _ = [
        begin
            {_, FromNode} = From,
            ok = test_os:call(From, ?MODULE, register_all, [keys()]),
            ?assertEqual([], test_os:call(To, ?MODULE, missing_services, [FromNode, keys()])),
            Pairs = [{Key, {FromNode, N}} || {N, Key} <- lists:enumerate(keys())],
            _ = [ok = test_os:call(From, barrel_p2p, map_put, [kinds, Key, Value]) || {Key, Value} <- Pairs],
            %% the second writer overwrites every key and creates no duplicate
            Holds = {?MODULE, holds, [Pairs]},
            ?assertEqual(ok, test_os:call(To, barrel_p2p_test_node, await, [Holds, ?WAIT_MS]))
        end
     || {From, To} <- [{Here, There}, {There, Here}]
    ].

keys() ->
    Numbers = lists:seq(1, 40),
    [
        'grüße',
        '漢字',
        -1,
        1,
        1.0,
        1 bsl 4000,
        "list",
        [1000],
        <<1:3>>,
        {a, [b | c]},
        #{zebra => 1, apple => 2, "x" => 3, <<"y">> => 4, {t} => 5, [] => 6},
        #{1 => a, 1.0 => b},
        maps:from_list([{list_to_atom("key" ++ integer_to_list(N)), N} || N <- Numbers]),
        maps:from_list([{N, N} || N <- Numbers] ++ [{float(N), N} || N <- Numbers] ++ [{{N}, <<N>>} || N <- Numbers])
    ].

a_killed_node_is_noticed(Config) ->
    {Here, {_, Node} = There} = both(Config),
    test_os:watch(Here, Node),
    test_os:command(["kill", "-9", test_os:call(There, os, getpid, [])]),
    ?assertEqual(connection_closed, test_os:nodedown_reason(Here, ?WAIT_MS)).

%%%===================================================================
%%% Run on the nodes
%%%===================================================================

in_order(Node, Count) ->
    Pid = spawn(Node, ?MODULE, echo_loop, []),
    [Pid ! {self(), N} || N <- lists:seq(1, Count)],
    Answers = [
        receive
            {Pid, N} -> N
        end
     || _ <- lists:seq(1, Count)
    ],
    case lists:seq(1, Count) of
        Answers -> ok;
        _ -> {out_of_order, Answers}
    end.

%% Registers one long-lived process under all these names.
register_all(Keys) ->
    Pid = spawn(?MODULE, echo_loop, []),
    _ = [ok = barrel_p2p:register_service({node(), Key}, Pid, #{}) || Key <- Keys],
    ok.

%% Returns the names that are not found.
missing_services(Node, Keys) ->
    Find = fun(Key) -> barrel_p2p:whereis_service({Node, Key}, #{retries => 20}) end,
    [Key || Key <- Keys, element(2, Find(Key)) =/= Node].

holds(Pairs) ->
    lists:sort(barrel_p2p:map_to_list(kinds)) =:= lists:sort(Pairs).

echo_loop() ->
    receive
        {From, Term} ->
            From ! {self(), Term},
            echo_loop()
    end.

%% The server keeps a running sum of the requests.
call_servers(Node, Count) ->
    {ok, Pid} = erpc:call(Node, gen_server, start, [?MODULE, 0, []]),
    Sums = [gen_server:call(Pid, {add, N}) || N <- lists:seq(1, Count)],
    ok = gen_server:stop(Pid),
    case [{Node, N * (N + 1) div 2} || N <- lists:seq(1, Count)] of
        Sums -> ok;
        _ -> {wrong, Sums}
    end.

init(Sum) ->
    {ok, Sum}.

handle_call({add, N}, _From, Sum) ->
    {reply, {node(), Sum + N}, Sum + N}.

handle_cast(_, Sum) ->
    {noreply, Sum}.

end_of_monitored(Node) ->
    Pid = spawn(Node, ?MODULE, echo_loop, []),
    Monitor = erlang:monitor(process, Pid),
    exit(Pid, on_purpose),
    receive
        {'DOWN', Monitor, process, Pid, Reason} -> Reason
    end.

end_of_linked(Node) ->
    false = process_flag(trap_exit, true),
    Pid = spawn_link(Node, ?MODULE, echo_loop, []),
    exit(Pid, on_purpose),
    receive
        {'EXIT', Pid, Reason} ->
            true = process_flag(trap_exit, false),
            Reason
    end.

echo_binary(Node, Bytes) ->
    Data = binary:part(iolist_to_binary([erlang:md5(<<N:32>>) || N <- lists:seq(0, Bytes div 16)]), 0, Bytes),
    Pid = spawn(Node, ?MODULE, echo_loop, []),
    Pid ! {self(), Data},
    receive
        {Pid, Data} -> ok;
        {Pid, Other} -> {spoiled, byte_size(Other), erlang:md5(Other)}
    end.

%% The terms that came back different.
round_trips(Node, Terms) ->
    Pid = spawn(Node, ?MODULE, echo_loop, []),
    [
        Term
     || Term <- Terms,
        begin
            Pid ! {self(), Term},
            receive
                {Pid, Back} -> Back =/= Term
            end
        end
    ].

%%%===================================================================
%%% Internal
%%%===================================================================

both(Config) ->
    {?config(here, Config), ?config(there, Config)}.

%% Returns `{CallingVm, TargetNode}' for both directions.
directions(Config) ->
    {{_, HereNode} = Here, {_, ThereNode} = There} = both(Config),
    [{Here, ThereNode}, {There, HereNode}].

%% Both nodes share one directory, under different paths. It contains the discovery files and the library.
start_two(Root, Config) ->
    Unique = "barrel_p2p_mixed" ++ os:getpid() ++ "x" ++ integer_to_list(erlang:unique_integer([positive])),
    Inside = "/tmp/" ++ Unique,
    Shared = filename:join([Root, "tmp", Unique]),
    [ok = filelib:ensure_dir(filename:join([Shared, Sub, "x"])) || Sub <- ["ebin", "here", "there", "d"]],
    ok = file:change_mode(filename:join(Shared, "d"), 8#700),
    [{{0, _}, Compiled}] = ?config(compiled, Config),
    [copy(Beam, filename:join(Shared, "ebin")) || Beam <- filelib:wildcard(filename:join(Compiled, "*.{beam,app}"))],
    copy(test_os:library(), Shared),
    Shell = fun(Dir) -> "cd '" ++ Dir ++ "' && exec erl \"$@\"" end,
    Here = test_os:start(#{
        name => "here@127.0.0.1",
        exec => {"/bin/sh", ["-c", Shell(filename:join(Shared, "here")), "sh"]},
        env => [{"BARREL_P2P_NIF", test_os:library()}],
        pa => filename:dirname(code:which(barrel_p2p)),
        args => ["-pa", filename:dirname(code:which(?MODULE)) | environment(filename:join(Shared, "d"))]
    }),
    There = test_os:start(#{
        name => "there@127.0.0.1",
        exec => {chroot(), [Root, "/bin/sh", "-c", Shell(Inside ++ "/there"), "sh"]},
        env => [{"BARREL_P2P_NIF", Inside ++ "/barrel_p2p_nif.so"}, {"HOME", "/root"}, {"LANG", "C.UTF-8"}],
        pa => Inside ++ "/ebin",
        args => environment(Inside ++ "/d")
    }),
    [{here, Here}, {there, There}, {shared, Shared} | Config].

environment(Discovery) ->
    ["-barrel_p2p", "listen_port", "0", "-barrel_p2p", "discovery_dir", "\"" ++ Discovery ++ "\""].

%% Uses the compiler of that release, as users do: a newer VM cannot load everything that an older compiler wrote.
compile_in(Root) ->
    Inside = "/tmp/barrel_p2p_compiled" ++ os:getpid(),
    Dir = Root ++ Inside,
    Source = test_os:source_root(),
    ok = filelib:ensure_dir(filename:join(Dir, "x")),
    Files = [filelib:wildcard(filename:join(Source, Some)) || Some <- ["erlang_src/**/*.erl", "include/*.hrl"]],
    Own = filelib:wildcard(filename:join(Source, "ct/*/{mixed_otp_SUITE,test_os}.erl")),
    _ = [copy(File, Dir) || File <- lists:append(Files) ++ Own],
    copy(filename:join(filename:dirname(code:which(barrel_p2p)), "barrel_p2p.app"), Dir),
    {test_os:command([chroot(), Root, "/bin/sh", "-c", "cd " ++ Inside ++ " && erlc -I . *.erl"], []), Dir}.

copy(File, Dir) ->
    {ok, _} = file:copy(File, filename:join(Dir, filename:basename(File))),
    ok.

chroot() ->
    [File | _] = [F || Dir <- ["/usr/sbin", "/usr/bin", "/sbin"], F <- [Dir ++ "/chroot"], filelib:is_regular(F)],
    File.

%% Creates a missing chroot for OTP 27, which the project promises to support; that needs the network and several
%% minutes. The chroot of any other release must exist already.
root(Version) ->
    case test_os:is_root() of
        false ->
            {skip, "needs root"};
        true ->
            Script = filename:join([test_os:source_root(), "tools", "otp_root.sh"]),
            case Version =:= "27" orelse is_made(Version) of
                true -> parse_root(Version, test_os:command(["bash", Script, Version, "--root"], []));
                false -> {skip, "there is no root with OTP " ++ Version ++ ": make otp" ++ Version ++ " makes it"}
            end
    end.

parse_root(_Version, {0, Output}) ->
    {ok, lists:last(string:lexemes(Output, "\n"))};
parse_root(Version, {_, Output}) ->
    {skip, "no root with OTP " ++ Version ++ ": " ++ lists:last(["" | string:lexemes(Output, "\n")])}.

is_made(Version) ->
    filelib:is_regular(filename:join([cache(), "otp" ++ Version, ".complete"])).

%% As in tools/otp_root.sh.
cache() ->
    case {os:getenv("BARREL_P2P_OTP_CACHE"), os:getenv("XDG_CACHE_HOME")} of
        {Dir, _} when is_list(Dir), Dir =/= "" -> Dir;
        {_, Dir} when is_list(Dir), Dir =/= "" -> filename:join(Dir, "barrel_p2p");
        {_, _} -> filename:join([os:getenv("HOME"), ".cache", "barrel_p2p"])
    end.
