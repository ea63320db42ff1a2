%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% A cluster of nodes on different OTP releases: the one that runs the test, and each other one that is in `OTP_DIR' or
%%% that `make otp' has installed.
%%%
%%% `make ports' runs the group `emulated' instead, whose second node has another processor. BARREL_P2P_EMULATED is the
%%% directory of its `erl' and its `barrel_p2p_nif.so'.
-module(mixed_otp_SUITE).
-tier(slow).
-behaviour(gen_server).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([
    suite/0, all/0, groups/0, init_per_group/2, end_per_group/2, init_per_testcase/2
]).
%% Cases
-export([
    the_releases_differ/1,
    the_processors_differ_and_both_use_the_port/1,
    each_pings_the_other/1,
    messages_arrive_in_order/1,
    servers_answer_calls/1,
    monitors_and_links_deliver_the_exit_reason/1,
    big_binaries_come_back_whole/1,
    atoms_and_terms_of_every_kind_come_back_equal/1,
    keys_of_every_kind_are_the_same_on_both/1,
    both_agree_on_owners_and_leaders/1,
    a_stream_and_a_link_that_moves_lose_nothing/1,
    a_killed_node_is_noticed/1,
    each_reads_the_map_file_of_the_other/1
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
    receive_stream/1,
    round_trips/2,
    echo_binary/2
]).

-define(WAIT_MS, 15000).
%% qemu stalls a node while it translates code.
-define(PATIENT, #{env => [{idle_timeout_ms, 30000}]}).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [{group, Group} || {Group, _, _} <- groups()].

groups() ->
    Cases = [
        each_pings_the_other,
        messages_arrive_in_order,
        servers_answer_calls,
        monitors_and_links_deliver_the_exit_reason,
        big_binaries_come_back_whole,
        atoms_and_terms_of_every_kind_come_back_equal,
        keys_of_every_kind_are_the_same_on_both
    ],
    case os:getenv("BARREL_P2P_EMULATED") of
        false ->
            Versions = lists:usort(["27", "29" | maps:keys(installed())]) -- [erlang:system_info(otp_release)],
            [{list_to_atom("otp" ++ Version), [], [the_releases_differ | Cases] ++ [a_killed_node_is_noticed]} || Version <- Versions];
        _ ->
            Last = [
                both_agree_on_owners_and_leaders,
                a_stream_and_a_link_that_moves_lose_nothing,
                each_reads_the_map_file_of_the_other,
                a_killed_node_is_noticed
            ],
            [{emulated, [], [the_processors_differ_and_both_use_the_port | Cases] ++ Last}]
    end.

%% An emulated boot is slow, so these cases share their nodes.
init_per_group(emulated, Config) ->
    Dir = os:getenv("BARREL_P2P_EMULATED"),
    Emulated = maps:merge(?PATIENT, #{
        erl => filename:join(Dir, "erl"), os_env => [{"BARREL_P2P_NIF", filename:join(Dir, "barrel_p2p_nif.so")}]
    }),
    %% Emulated and not optimized, the library is slow with bulk.
    start_both(?PATIENT, Emulated, [{cluster, cluster:new(Config)}, {options, Emulated}, {largest, 2 bsl 20} | Config]);
%% A skip here would hide the number of skipped cases, so each case checks the outcome itself.
init_per_group(Group, Config) ->
    "otp" ++ Version = atom_to_list(Group),
    case installed() of
        #{Version := Erl} ->
            Library = filename:join([?config(priv_dir, Config), Group, "barrel_p2p"]),
            [{version, Version}, {options, compile_with(Erl, Library)} | Config];
        #{} ->
            [{skip, "OTP " ++ Version ++ " is not installed: make otp OTP=" ++ Version} | Config]
    end.

end_per_group(_Group, _Config) ->
    ok.

init_per_testcase(_Case, Config) ->
    case maps:from_list(Config) of
        #{skip := Reason} -> {skip, Reason};
        #{there := _} -> Config;
        #{options := Options} -> start_both(#{}, Options, Config)
    end.

start_both(Here, There, Config) ->
    Start = fun(Name, Options) -> {Name, cluster:start(?config(cluster, Config), Name, Options#{longnames => true})} end,
    [Start(here, Here), Start(there, There) | Config].

%%%===================================================================
%%% Cases
%%%===================================================================

the_releases_differ(Config) ->
    {Here, There} = both(Config),
    Version = ?config(version, Config),
    ?assertEqual(Version, cluster:call(There, erlang, system_info, [otp_release])),
    ?assert(lists:prefix(?config(priv_dir, Config), cluster:call(There, code, which, [barrel_p2p_dist]))),
    ?assertNotEqual(Version, cluster:call(Here, erlang, system_info, [otp_release])).

the_processors_differ_and_both_use_the_port(Config) ->
    {Here, There} = both(Config),
    Architecture = fun(Node) -> cluster:call(Node, erlang, system_info, [system_architecture]) end,
    ?assertNotEqual(Architecture(Here), Architecture(There)),
    ok = cluster:connect(Here, There),
    [?assertMatch([{To, Port}] when is_port(Port), cluster:call(From, erlang, system_info, [dist_ctrl])) || {From, To} <- directions(Config)].

each_pings_the_other(Config) ->
    [?assertEqual(pong, cluster:call(From, net_adm, ping, [To])) || {From, To} <- directions(Config)].

messages_arrive_in_order(Config) ->
    [?assertEqual(ok, cluster:call(From, ?MODULE, in_order, [To, 20000])) || {From, To} <- directions(Config)].

servers_answer_calls(Config) ->
    [?assertEqual(ok, cluster:call(From, ?MODULE, call_servers, [To, 500])) || {From, To} <- directions(Config)].

monitors_and_links_deliver_the_exit_reason(Config) ->
    [
        begin
            ?assertEqual(on_purpose, cluster:call(From, ?MODULE, end_of_monitored, [To])),
            ?assertEqual(on_purpose, cluster:call(From, ?MODULE, end_of_linked, [To]))
        end
     || {From, To} <- directions(Config)
    ].

big_binaries_come_back_whole(Config) ->
    [
        ?assertEqual({Bytes, ok}, {Bytes, cluster:call(From, ?MODULE, echo_binary, [To, Bytes])})
     || Bytes <- [1, 65536, 1 bsl 20, proplists:get_value(largest, Config, 32 bsl 20)], {From, To} <- directions(Config)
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
            ?assertEqual([], cluster:call(From, ?MODULE, round_trips, [To, Terms]))
         || {From, To} <- directions(Config)
        ]
     || _ <- [first, with_a_warm_atom_cache]
    ].

%% Keys are compared as bytes, so both releases must encode them identically. Maps are the hard case, because their
%% order in memory differs between releases.
keys_of_every_kind_are_the_same_on_both(Config) ->
    {Here, There} = both(Config),
    _ = [{ok, _} = cluster:call(Vm, application, ensure_all_started, [barrel_p2p]) || Vm <- [Here, There]],
    ok = cluster:call(There, barrel_p2p, join, [Here, #{await => ?WAIT_MS}]),
    _ = [{ok, _} = cluster:call(Vm, barrel_p2p, new_map, [kinds]) || Vm <- [Here, There]],
    _ = [
        begin
            ok = cluster:call(From, ?MODULE, register_all, [keys()]),
            ?assertEqual([], cluster:call(To, ?MODULE, missing_services, [From, keys()])),
            Pairs = [{Key, {From, N}} || {N, Key} <- lists:enumerate(keys())],
            _ = [ok = cluster:call(From, barrel_p2p, map_put, [kinds, Key, Value]) || {Key, Value} <- Pairs],
            %% the second writer overwrites every key and creates no duplicate
            Holds = {?MODULE, holds, [Pairs]},
            ?assertEqual(ok, cluster:call(To, barrel_p2p_test_node, await, [Holds, ?WAIT_MS]))
        end
     || {From, To} <- directions(Config)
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

both_agree_on_owners_and_leaders(Config) ->
    {Here, There} = both(Config),
    Owners = fun(Node) -> cluster:call(Node, lists, map, [fun barrel_p2p:place/1, keys() ++ lists:seq(1, 100)]) end,
    Agree = fun() -> Own = Owners(Here), lists:usort(Own) =:= [Here, There] andalso Own =:= Owners(There) end,
    ?assert(cluster:poll(Agree, ?WAIT_MS, 100)),
    Lead = fun() -> {ok, _} = barrel_p2p:lead(job, #{quorum => none}), timer:sleep(infinity) end,
    _ = cluster:call(There, erlang, spawn, [Lead]),
    Leader = fun() -> element(2, barrel_p2p:leader(job)) end,
    [true = cluster:await_equal(Node, Leader, There, ?WAIT_MS) || Node <- [Here, There]].

a_stream_and_a_link_that_moves_lose_nothing(Config) ->
    Data = rand:bytes(1 bsl 20),
    Send = fun(To) ->
        Receiver = spawn_link(To, ?MODULE, receive_stream, [self()]),
        receive {Receiver, accepting} -> ok end,
        {ok, Stream} = barrel_p2p_streams:open(<<"bytes">>, To),
        ok = barrel_p2p_streams:send(Stream, Data),
        ok = barrel_p2p:migrate_peer(To),
        ok = barrel_p2p_streams:send(Stream, Data, fin),
        receive {Receiver, Bytes} -> Bytes =:= <<Data/binary, Data/binary>> end
    end,
    [?assert(cluster:run(From, Send, [To])) || {From, To} <- directions(Config)].

%% Each node writes a map that the other does not open. They then exchange their files.
each_reads_the_map_file_of_the_other(Config) ->
    Nodes = tuple_to_list(both(Config)),
    Pairs = [{Key, N bsl 40} || {N, Key} <- lists:enumerate(keys())],
    Write = fun(Node) ->
        {ok, _} = cluster:call(Node, barrel_p2p, new_map, [Node, #{persist => true}]),
        [ok = cluster:call(Node, barrel_p2p, map_put, [Node, Key, Value]) || {Key, Value} <- Pairs],
        filename:join(cluster:call(Node, barrel_p2p_config, get, [barrel_p2p_map_data_dir]), "stores.redb")
    end,
    [One, Other] = lists:map(Write, Nodes),
    [ok = cluster:stop(Node, halt) || Node <- Nodes],
    Aside = filename:join(?config(priv_dir, Config), "aside"),
    [ok = file:rename(From, To) || {From, To} <- [{One, Aside}, {Other, One}, {Aside, Other}]],
    _ = start_both(?PATIENT, ?config(options, Config), Config),
    Read = fun({Node, Writer}) ->
        {ok, _} = cluster:call(Node, application, ensure_all_started, [barrel_p2p]),
        {ok, _} = cluster:call(Node, barrel_p2p, new_map, [Writer, #{persist => true}]),
        ?assertEqual(maps:from_list(Pairs), maps:from_list(cluster:call(Node, barrel_p2p, map_to_list, [Writer])))
    end,
    lists:foreach(Read, directions(Config)).

a_killed_node_is_noticed(Config) ->
    {Here, There} = both(Config),
    pong = cluster:ping(Here, There),
    ok = cluster:kill(There),
    ?assertEqual(connection_closed, cluster:await_nodedown(Here, There, ?WAIT_MS)).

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

receive_stream(Sender) ->
    ok = barrel_p2p_streams:register_acceptor(<<"bytes">>, self(), #{active => false}),
    Sender ! {self(), accepting},
    receive
        {barrel_p2p_stream, Stream, {opened, _, _}} ->
            {ok, Bytes} = barrel_p2p_streams:recv(Stream, 2 bsl 20, infinity),
            Sender ! {self(), Bytes}
    end.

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

directions(Config) ->
    {Here, There} = both(Config),
    [{Here, There}, {There, Here}].

%% Returns the `erl' of each installed release but that of this VM.
installed() ->
    Cache = os:getenv("BARREL_P2P_OTP_CACHE", filename:basedir(user_cache, "barrel_p2p", #{os => linux})),
    Dirs = filelib:wildcard(filename:join(Cache, "*")) ++ [Dir || Dir <- [os:getenv("OTP_DIR")], Dir =/= false],
    Print = ["-noinput", "-eval", "io:put_chars(erlang:system_info(otp_release)), halt()."],
    maps:from_list([
        {Version, Erl}
     || Dir <- Dirs, Erl <- [filename:join([Dir, "bin", "erl"])], filelib:is_regular(Erl),
        {0, Version} <- [test_os:command([Erl | Print], [])], Version =/= erlang:system_info(otp_release)
    ]).

%% Uses the compiler of that release, as users do: a newer VM cannot load everything that an older compiler wrote.
%% Returns the options of a node that runs the result.
compile_with(Erl, Library) ->
    Ebin = filename:join(Library, "ebin"),
    ok = filelib:ensure_path(Ebin),
    Root = test_os:source_root(),
    Patterns = ["erlang_src/**/*.erl", "ct/*/{mixed_otp_SUITE,cluster,cluster_collector}.erl"],
    Files = lists:append([filelib:wildcard(filename:join(Root, Pattern)) || Pattern <- Patterns]),
    Erlc = filename:join(filename:dirname(Erl), "erlc"),
    Quick = [Flag || not prove:is_full(), Flag <- ["+no_copt", "+no_ssa_opt", "+no_postopt"]],
    {0, _} = test_os:command([Erlc | Quick] ++ ["-I", filename:join(Root, "include"), "-o", Ebin | Files], []),
    {ok, _} = file:copy(code:where_is_file("barrel_p2p.app"), filename:join(Ebin, "barrel_p2p.app")),
    #{erl => Erl, library => Library, os_env => [{"BARREL_P2P_NIF", test_os:library()}]}.
