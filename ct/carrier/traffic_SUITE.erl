%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What programs do over the distribution: messages of every size and kind, signals, calls and code loading.
%%% The cases of a group share a pair of nodes, and run funs of this module on them.
-module(traffic_SUITE).
-tier(fast).
-behaviour(gen_server).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, groups/0, suite/0]).
-export([init_per_group/2, end_per_group/2]).
%% Messages
-export([
    binaries_of_every_size_arrive_whole/1,
    terms_of_every_kind_arrive_equal/1,
    more_atoms_than_the_cache_holds_keep_their_names/1,
    two_hundred_pairs_talk_at_once/1,
    names_and_aliases_are_addresses/1
]).
%% Signals
-export([
    links_carry_exits_both_ways/1,
    monitors_report_by_pid_and_by_name/1,
    exit_reasons_of_megabytes_arrive_whole/1,
    a_lost_node_ends_links_and_monitors/1,
    processes_are_spawned_remotely_in_every_way/1
]).
%% Calls
-export([
    rpc_and_erpc_answer_and_raise/1,
    generic_servers_answer_across_nodes/1,
    code_is_loaded_across_nodes/1,
    output_goes_to_a_remote_group_leader/1,
    processes_are_inspected_remotely/1,
    global_and_pg_agree_in_a_full_mesh/1
]).
%% gen_server, on the nodes
-export([init/1, handle_call/3, handle_cast/2]).
%% Entry points of remote processes
-export([wait/0, add/2, fail/1, sleeper/1, print_and_read/2]).

-import(traffic_helpers, [answer/2, ask/2, pair/1, poll/1]).

%% Deadline for an expected event. The tests do not measure how long it takes.
-define(SOON, 60000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        {group, messages},
        {group, signals},
        {group, calls},
        {group, process_controller},
        a_lost_node_ends_links_and_monitors,
        global_and_pg_agree_in_a_full_mesh
    ].

groups() ->
    [
        {process_controller, [], [binaries_of_every_size_arrive_whole]},
        {messages, [], [
            binaries_of_every_size_arrive_whole,
            terms_of_every_kind_arrive_equal,
            more_atoms_than_the_cache_holds_keep_their_names,
            two_hundred_pairs_talk_at_once,
            names_and_aliases_are_addresses
        ]},
        {signals, [], [
            links_carry_exits_both_ways,
            monitors_report_by_pid_and_by_name,
            exit_reasons_of_megabytes_arrive_whole,
            processes_are_spawned_remotely_in_every_way
        ]},
        {calls, [], [
            rpc_and_erpc_answer_and_raise,
            generic_servers_answer_across_nodes,
            code_is_loaded_across_nodes,
            output_goes_to_a_remote_group_leader,
            processes_are_inspected_remotely
        ]}
    ].

init_per_group(calls, Before) ->
    Config = add_pair(Before),
    [{third, cluster:start(?config(cluster, Config), x, #{})} | Config];
init_per_group(_Group, Config) ->
    add_pair(Config).

end_per_group(_Group, _Config) ->
    ok.

add_pair(Before) ->
    Config = [{cluster, cluster:new(Before)} | Before],
    [{nodes, pair(Config)} | Config].

%%%===================================================================
%%% Messages
%%%===================================================================

binaries_of_every_size_arrive_whole(Config) ->
    {A, B} = ?config(nodes, Config),
    K = 1024,
    M = 1024 * K,
    Around = [S + D || S <- [64, 256, 4 * K, 16 * K, 64 * K, 128 * K, 256 * K, M], D <- [-1, 0, 1]],
    Sizes = lists:usort([0, 1, 2, 3 | Around] ++ [4 * M + 7, 16 * M, 64 * M]),
    Good = cluster:run(A, fun() ->
        Echo = spawn_link(B, traffic_helpers, echo, []),
        [
            Size
         || Size <- Sizes,
            Bytes <- [crypto:strong_rand_bytes(Size)],
            {Hash, Back} <- [ask(Echo, {hash, Bytes})],
            Hash =:= crypto:hash(sha256, Bytes),
            Back =:= Bytes
        ]
    end),
    ?assertEqual(Sizes, Good).

terms_of_every_kind_arrive_equal(Config) ->
    {A, B} = ?config(nodes, Config),
    Bad = cluster:run(A, fun() ->
        Echo = spawn_link(B, traffic_helpers, echo, []),
        [{Kind, ask(Echo, {echo, Term})} || {Kind, Term} <- terms(Echo), ask(Echo, {echo, Term}) =/= Term]
    end),
    ?assertEqual([], Bad).

terms(Remote) ->
    N = 100000,
    [
        {integers, [0, -1, 255, 256, 1 bsl 27, -(1 bsl 27), 1 bsl 59, 1 bsl 64, -(1 bsl 64), 1 bsl 40000]},
        {floats, [0.0, -0.0, 1.5, 1.0e308, -4.9e-324]},
        {empty, [[], {}, #{}, <<>>, "", '']},
        {bits, [<<1:1>>, <<5:3, 1000:77>>, <<0:524287>>]},
        {nested_lists, lists:foldl(fun(_, Acc) -> [Acc] end, [], lists:seq(1, N))},
        {nested_tuples, lists:foldl(fun(I, Acc) -> {I, Acc} end, {}, lists:seq(1, N))},
        {nested_maps, lists:foldl(fun(I, Acc) -> #{I => Acc} end, #{}, lists:seq(1, 1000))},
        {long_list, lists:seq(1, N)},
        {text, lists:duplicate(N, $x)},
        {improper, [a, b | c]},
        {large_tuple, list_to_tuple(lists:seq(1, N))},
        {small_map, #{a => 1, "b" => <<2>>, {c} => #{}}},
        {large_map, maps:from_list([{{I, integer_to_binary(I)}, [I]} || I <- lists:seq(1, N)])},
        {atoms, ['', 'ä', '日本', true, list_to_atom(lists:duplicate(255, $a)), list_to_atom(lists:duplicate(255, 16#65e5))]},
        {pids, [self(), Remote, group_leader()]},
        {references, [make_ref(), alias(), erpc:call(node(Remote), erlang, make_ref, [])]},
        {ports, [hd(erlang:ports())]},
        {external_fun, fun lists:map/2},
        {closure, closure(<<"what it holds">>)},
        {binaries, [crypto:strong_rand_bytes(I rem 300) || I <- lists:seq(1, 5000)]},
        {parts_of_one_binary, [Part || Whole <- [crypto:strong_rand_bytes(300000)], <<Part:1000/binary>> <= Whole]}
    ].

closure(Held) ->
    fun(X) -> {Held, X} end.

%% The atom cache of a channel has 2048 entries. Each atom's name contains the number sent with it.
more_atoms_than_the_cache_holds_keep_their_names(Config) ->
    {A, B} = ?config(nodes, Config),
    Senders = 20,
    Each = 5000,
    Bad = cluster:run(A, fun() ->
        Collector = erpc:call(B, fun() -> spawn(fun() -> collect_atoms(Senders * Each, []) end) end),
        [
            spawn_link(fun() ->
                [Collector ! {atom, I, list_to_atom("n" ++ integer_to_list(I))} || J <- lists:seq(1, Each), I <- [J * S rem 7919]]
            end)
         || S <- lists:seq(1, Senders)
        ],
        ask(Collector, bad)
    end),
    ?assertEqual([], Bad).

collect_atoms(0, Bad) ->
    receive
        {ask, From, bad} -> answer(From, Bad)
    end;
collect_atoms(Left, Bad) ->
    receive
        {atom, I, Atom} ->
            case atom_to_list(Atom) =:= "n" ++ integer_to_list(I) of
                true -> collect_atoms(Left - 1, Bad);
                false -> collect_atoms(Left - 1, [{I, Atom} | Bad])
            end
    end.

two_hundred_pairs_talk_at_once(Config) ->
    {A, B} = ?config(nodes, Config),
    Pairs = 200,
    Rounds = 100,
    Done = cluster:run(A, fun() ->
        Workers = [
            spawn_monitor(fun() ->
                Echo = spawn_link(B, traffic_helpers, echo, []),
                [
                    begin
                        Bytes = crypto:strong_rand_bytes((P * 37 + R * 131) rem 5000),
                        Term = {P, R, Bytes},
                        Term = ask(Echo, {echo, Term})
                    end
                 || R <- lists:seq(1, Rounds)
                ],
                exit({done, P})
            end)
         || P <- lists:seq(1, Pairs)
        ],
        [reason(Worker) || Worker <- Workers]
    end),
    ?assertEqual([{done, P} || P <- lists:seq(1, Pairs)], Done).

names_and_aliases_are_addresses(Config) ->
    {A, B} = ?config(nodes, Config),
    cluster:run(A, fun() ->
        Echo = spawn_link(B, traffic_helpers, echo, []),
        true = ask(Echo, {register, echo}),
        here = ask({echo, B}, {echo, here}),
        %% a message to an unregistered name is dropped
        {unregistered, B} ! lost,
        here = ask({echo, B}, {echo, here}),
        %% an alias with `reply' accepts only one message
        Once = alias([reply]),
        Echo ! {ask, {Once, 1}, {echo, first}},
        Echo ! {ask, {Once, 2}, {echo, second}},
        here = ask(Echo, {echo, here}),
        {1, first} = receive_one(),
        nothing = receive_none(),
        %% a cancelled alias takes no message
        Cancelled = alias(),
        true = unalias(Cancelled),
        Echo ! {ask, {Cancelled, 3}, {echo, third}},
        here = ask(Echo, {echo, here}),
        nothing = receive_none(),
        %% a monitor that is an alias as well
        Monitor = monitor(process, Echo, [{alias, demonitor}]),
        Echo ! {ask, {Monitor, 4}, {echo, fourth}},
        here = ask(Echo, {echo, here}),
        {4, fourth} = receive_one(),
        true = demonitor(Monitor),
        Echo ! {ask, {Monitor, 5}, {echo, fifth}},
        here = ask(Echo, {echo, here}),
        nothing = receive_none()
    end).

%%%===================================================================
%%% Signals
%%%===================================================================

links_carry_exits_both_ways(Config) ->
    {A, B} = ?config(nodes, Config),
    cluster:run(A, fun() ->
        process_flag(trap_exit, true),
        %% the remote end dies
        Remote = spawn_link(B, ?MODULE, wait, []),
        exit(Remote, {shutdown, remote}),
        {'EXIT', Remote, {shutdown, remote}} = receive_one(),
        %% the local end dies and takes the remote one with it
        Partner = spawn(B, ?MODULE, wait, []),
        Monitor = monitor(process, Partner),
        Linked = spawn(fun() ->
            link(Partner),
            exit({shutdown, local})
        end),
        {'DOWN', Monitor, process, Partner, {shutdown, local}} = receive_one(),
        true = is_pid(Linked),
        %% neither a normal exit nor an exit after unlink ends the remote process
        Survivor = spawn(B, traffic_helpers, echo, []),
        SurvivorMonitor = monitor(process, Survivor),
        {_, M1} = spawn_monitor(fun() -> link(Survivor) end),
        {'DOWN', M1, process, _, normal} = receive_one(),
        {_, M2} = spawn_monitor(fun() ->
            link(Survivor),
            unlink(Survivor),
            exit(boom)
        end),
        {'DOWN', M2, process, _, boom} = receive_one(),
        alive = ask(Survivor, {echo, alive}),
        exit(Survivor, kill),
        {'DOWN', SurvivorMonitor, process, Survivor, killed} = receive_one(),
        %% a link to a dead process
        link(Survivor),
        {'EXIT', Survivor, noproc} = receive_one(),
        nothing = receive_none()
    end).

monitors_report_by_pid_and_by_name(Config) ->
    {A, B} = ?config(nodes, Config),
    cluster:run(A, fun() ->
        Named = spawn(B, traffic_helpers, echo, []),
        true = ask(Named, {register, named}),
        ByPid = monitor(process, Named),
        ByName = monitor(process, {named, B}),
        Dropped = monitor(process, {named, B}),
        true = demonitor(Dropped),
        Tagged = monitor(process, Named, [{tag, {gone, 7}}]),
        exit(Named, {because, [1, 2]}),
        Downs = lists:sort([receive_one() || _ <- lists:seq(1, 3)]),
        Expected = lists:sort([
            {'DOWN', ByPid, process, Named, {because, [1, 2]}},
            {'DOWN', ByName, process, {named, B}, {because, [1, 2]}},
            {{gone, 7}, Tagged, process, Named, {because, [1, 2]}}
        ]),
        Expected = Downs,
        None = monitor(process, {named, B}),
        {'DOWN', None, process, {named, B}, noproc} = receive_one(),
        Dead = monitor(process, Named),
        {'DOWN', Dead, process, Named, noproc} = receive_one(),
        nothing = receive_none()
    end).

exit_reasons_of_megabytes_arrive_whole(Config) ->
    {A, B} = ?config(nodes, Config),
    cluster:run(A, fun() ->
        process_flag(trap_exit, true),
        [
            begin
                Reason = {large, crypto:strong_rand_bytes(Size)},
                {Pid, Monitor} = spawn_monitor(B, ?MODULE, wait, []),
                link(Pid),
                Pid ! {end_of, Reason},
                Received = lists:sort([receive_one(), receive_one()]),
                Expected = lists:sort([{'EXIT', Pid, Reason}, {'DOWN', Monitor, process, Pid, Reason}]),
                {Size, true} = {Size, Expected =:= Received},
                %% the same reason in an exit signal
                {Other, OtherMonitor} = spawn_monitor(B, ?MODULE, wait, []),
                exit(Other, Reason),
                {'DOWN', OtherMonitor, process, Other, Reason} = receive_one()
            end
         || Size <- [60000, 65536, 200000, 4 * 1024 * 1024]
        ],
        nothing = receive_none()
    end).

a_lost_node_ends_links_and_monitors(Config) ->
    {A, B} = pair(Config),
    Count = 100,
    Watcher = cluster:run(A, fun() ->
        Self = self(),
        Pid = spawn(fun() ->
            process_flag(trap_exit, true),
            Remotes = [spawn_link(B, ?MODULE, wait, []) || _ <- lists:seq(1, Count)],
            Monitors = [monitor(process, Remote) || Remote <- Remotes],
            ByName = monitor(process, {init, B}),
            true = monitor_node(B, true),
            Call = erpc:send_request(B, ?MODULE, wait, []),
            Self ! {self(), ready},
            Exits = [receive {'EXIT', Remote, Reason} -> Reason after ?SOON -> late end || Remote <- Remotes],
            Downs = [receive {'DOWN', M, process, _, Reason} -> Reason after ?SOON -> late end || M <- [ByName | Monitors]],
            Node = receive {nodedown, B} -> nodedown after ?SOON -> late end,
            Answer =
                try
                    erpc:receive_response(Call, ?SOON)
                catch
                    error:Reason -> Reason
                end,
            receive
                {ask, From, result} -> answer(From, {Exits, Downs, Node, Answer})
            end
        end),
        receive
            {Pid, ready} -> Pid
        end
    end),
    ok = cluster:kill(B),
    {Exits, Downs, Node, Answer} = cluster:run(A, fun() -> ask(Watcher, result) end),
    ?assertEqual([noconnection], lists:usort(Exits)),
    ?assertEqual([noconnection], lists:usort(Downs)),
    ?assertEqual(Count + 1, length(Downs)),
    ?assertEqual(nodedown, Node),
    ?assertEqual({erpc, noconnection}, Answer),
    %% new monitors fail too
    ?assertEqual(noconnection, cluster:run(A, fun() ->
        M = monitor(process, {init, B}),
        receive {'DOWN', M, process, _, Reason} -> Reason after ?SOON -> late end
    end)).

processes_are_spawned_remotely_in_every_way(Config) ->
    {A, B} = ?config(nodes, Config),
    cluster:run(A, fun() ->
        process_flag(trap_exit, true),
        Self = self(),
        Report = fun() -> Self ! {self(), node()} end,
        B = from(spawn(B, Report)),
        B = from(spawn(B, erlang, apply, [Report, []])),
        Linked = spawn_link(B, Report),
        B = from(Linked),
        {'EXIT', Linked, normal} = receive_one(),
        {Monitored, M} = spawn_monitor(B, ?MODULE, fail, [why]),
        {'DOWN', M, process, Monitored, {why, [_ | _]}} = receive_one(),
        {Both, M2} = spawn_opt(B, Report, [link, {monitor, [{tag, tagged}]}, {priority, high}]),
        B = from(Both),
        Ends = lists:sort([receive_one(), receive_one()]),
        Ends = lists:sort([{'EXIT', Both, normal}, {tagged, M2, process, Both, normal}]),
        %% spawn requests: successful, invalid, and to an absent node
        R1 = spawn_request(B, Report, [{reply_tag, started}]),
        {started, R1, ok, Requested} = receive_one(),
        B = from(Requested),
        R2 = spawn_request(B, Report, [{min_heap_size, -1}]),
        {spawn_reply, R2, error, badopt} = receive_one(),
        R3 = spawn_request('absent@127.0.0.1', Report, []),
        {spawn_reply, R3, error, noconnection} = receive_one(),
        R4 = spawn_request(B, ?MODULE, wait, [], [{reply, error_only}]),
        _ = spawn_request_abandon(R4),
        %% many at once
        Requests = [spawn_request(B, ?MODULE, wait, []) || _ <- lists:seq(1, 500)],
        Pids = [receive {spawn_reply, R, ok, Pid} -> Pid after ?SOON -> late end || R <- Requests],
        500 = length(lists:usort(Pids)),
        [exit(Pid, kill) || Pid <- Pids],
        nothing = receive_none()
    end).

%%%===================================================================
%%% Calls
%%%===================================================================

rpc_and_erpc_answer_and_raise(Config) ->
    {A, B} = ?config(nodes, Config),
    X = ?config(third, Config),
    ok = cluster:connect(A, X),
    cluster:run(A, fun() ->
        3 = rpc:call(B, ?MODULE, add, [1, 2]),
        {badrpc, {'EXIT', {why, _}}} = rpc:call(B, ?MODULE, fail, [why]),
        {badrpc, timeout} = rpc:call(B, ?MODULE, sleeper, [self()], 1),
        {badrpc, nodedown} = rpc:call('absent@127.0.0.1', erlang, node, []),
        {[3, 3, 3], ['absent@127.0.0.1']} = rpc:multicall([A, B, X, 'absent@127.0.0.1'], ?MODULE, add, [1, 2]),
        Key = rpc:async_call(B, ?MODULE, add, [20, 22]),
        42 = rpc:yield(Key),
        [2, 4, 6] = rpc:parallel_eval([{?MODULE, add, [I, I]} || I <- [1, 2, 3]]),
        B = rpc:block_call(B, erlang, node, []),
        Self = self(),
        true = rpc:cast(B, erlang, send, [Self, cast]),
        cast = receive_one(),
        abcast = rpc:abcast([A, B, X], no_such_name, lost),
        %% erpc
        3 = erpc:call(B, ?MODULE, add, [1, 2]),
        {exception, why, [_ | _]} = raised(fun() -> erpc:call(B, ?MODULE, fail, [why]) end),
        {erpc, noconnection} = raised(fun() -> erpc:call('absent@127.0.0.1', erlang, node, []) end),
        {erpc, timeout} = raised(fun() -> erpc:call(B, ?MODULE, sleeper, [self()], 1) end),
        [{ok, A}, {ok, B}, {ok, X}] = erpc:multicall([A, B, X], erlang, node, []),
        ok = erpc:multicast([B, X], erlang, send, [Self, many]),
        [many, many] = [receive_one(), receive_one()],
        Requests = [erpc:send_request(N, ?MODULE, add, [I, I]) || I <- lists:seq(1, 500), N <- [B, X]],
        1000 = length([ok || R <- Requests, is_integer(erpc:receive_response(R))]),
        %% large arguments and results
        Large = crypto:strong_rand_bytes(8 * 1024 * 1024),
        Hash = crypto:hash(sha256, Large),
        Hash = erpc:call(B, crypto, hash, [sha256, Large]),
        Large = erpc:call(B, fun() -> Large end),
        nothing = receive_none()
    end).

raised(Fun) ->
    try
        {returned, Fun()}
    catch
        error:Reason -> Reason
    end.

generic_servers_answer_across_nodes(Config) ->
    {A, B} = ?config(nodes, Config),
    X = ?config(third, Config),
    ok = cluster:connect(A, X),
    cluster:run(A, fun() ->
        Servers = [{ok, _} = erpc:call(N, gen_server, start, [{local, server}, ?MODULE, N, []]) || N <- [B, X]],
        [{ok, OnB}, {ok, _}] = Servers,
        B = gen_server:call(OnB, who),
        X = gen_server:call({server, X}, who),
        {Replies, Bad} = gen_server:multi_call([B, X, 'absent@127.0.0.1'], server, who),
        [{B, B}, {X, X}] = lists:sort(Replies),
        ['absent@127.0.0.1'] = Bad,
        abcast = gen_server:abcast([B, X], server, {send_node, self()}),
        [B, X] = lists:sort([receive_one(), receive_one()]),
        ok = gen_server:cast({server, B}, {send_node, self()}),
        B = receive_one(),
        {timeout, _} = exited(fun() -> gen_server:call({server, B}, never, 1) end),
        {noproc, _} = exited(fun() -> gen_server:call({no_such_server, B}, who) end),
        {{nodedown, 'absent@127.0.0.1'}, _} = exited(fun() -> gen_server:call({server, 'absent@127.0.0.1'}, who) end),
        Requests = [gen_server:send_request({server, B}, {echo, I}) || I <- lists:seq(1, 2000)],
        2000 = length([I || {I, R} <- lists:zip(lists:seq(1, 2000), Requests), {reply, I} =:= gen_server:wait_response(R, ?SOON)]),
        Callers = [spawn_monitor(fun() -> exit(gen_server:call({server, B}, {echo, I}, ?SOON)) end) || I <- lists:seq(1, 1000)],
        true = [reason(Caller) || Caller <- Callers] =:= lists:seq(1, 1000),
        %% in the middle of a call the server dies
        {boom, _} = exited(fun() -> gen_server:call({server, B}, die) end),
        nothing = receive_none()
    end).

exited(Fun) ->
    try
        {returned, Fun()}
    catch
        exit:Reason -> Reason
    end.

init(Node) ->
    {ok, Node}.

handle_call(who, _From, Node) -> {reply, Node, Node};
handle_call({echo, Term}, _From, Node) -> {reply, Term, Node};
handle_call(never, _From, Node) -> {noreply, Node};
handle_call(die, _From, _Node) -> exit(boom).

handle_cast({send_node, Pid}, Node) ->
    Pid ! Node,
    {noreply, Node}.

code_is_loaded_across_nodes(Config) ->
    {A, B} = ?config(nodes, Config),
    Dir = filename:join(cluster:dir(?config(cluster, Config)), "code"),
    ok = filelib:ensure_dir(filename:join(Dir, "x")),
    cluster:run(A, fun() ->
        Module = traffic_travels,
        false = erpc:call(B, code, is_loaded, [Module]),
        First = module(Module, 1),
        {module, Module} = rpc:call(B, code, load_binary, [Module, "from " ++ atom_to_list(A), First]),
        1 = rpc:call(B, Module, version, []),
        Fun = erpc:call(B, erlang, apply, [fun() -> Module:closure(7) end, []]),
        %% a fun whose module is not loaded here can be held, sent back and called there
        {1, 7} = erpc:call(B, Fun),
        %% a second version beside the first
        {module, Module} = rpc:call(B, code, load_binary, [Module, "again", module(Module, 2)]),
        2 = rpc:call(B, Module, version, []),
        {1, 7} = erpc:call(B, Fun),
        %% by the shell's command, to all nodes
        ok = file:write_file(filename:join(Dir, atom_to_list(Module) ++ ".beam"), module(Module, 3)),
        true = code:add_patha(Dir),
        _ = erpc:call(B, code, purge, [Module]),
        abcast = c:nl(Module),
        true = poll(fun() -> rpc:call(B, Module, version, []) =:= 3 end),
        %% a large one
        Large = large_module(traffic_travels_large),
        true = byte_size(Large) > 2 * 65536,
        {module, traffic_travels_large} = erpc:call(B, code, load_binary, [traffic_travels_large, "large", Large]),
        4999 = erpc:call(B, traffic_travels_large, f4999, [])
    end).

module(Name, Version) ->
    compiled([
        io_lib:format("%%% @doc What programs do over the distribution: messages of every size and kind, signals, calls and code loading.
%%% The cases of a group share a pair of nodes, and run funs of this module on them.
-module(~s).", [Name]),
        "-export([version/0, closure/1]).",
        io_lib:format("version() -> ~b.", [Version]),
        io_lib:format("closure(X) -> fun() -> {~b, X} end.", [Version])
    ]).

large_module(Name) ->
    Functions = [io_lib:format("f~b() -> ~b.", [I, I]) || I <- lists:seq(1, 5000)],
    compiled([io_lib:format("%%% @doc What programs do over the distribution: messages of every size and kind, signals, calls and code loading.
%%% The cases of a group share a pair of nodes, and run funs of this module on them.
-module(~s).", [Name]), "-compile(export_all)." | Functions]).

compiled(Lines) ->
    Forms = [
        begin
            {ok, Tokens, _} = erl_scan:string(lists:flatten(Line)),
            {ok, Form} = erl_parse:parse_form(Tokens),
            Form
        end
     || Line <- Lines
    ],
    {ok, _, Binary} = compile:forms(Forms, [debug_info]),
    Binary.

output_goes_to_a_remote_group_leader(Config) ->
    {A, B} = ?config(nodes, Config),
    cluster:run(A, fun() ->
        Self = self(),
        Leader = spawn_link(fun() -> group_leader_loop(Self, []) end),
        true = group_leader(Leader, self()),
        %% processes spawned remotely inherit the group leader
        Large = lists:duplicate(1000000, $x),
        {Pid, Monitor} = spawn_monitor(B, ?MODULE, print_and_read, [self(), Large]),
        {Pid, A, "line\n"} = receive_one(),
        {'DOWN', Monitor, process, Pid, normal} = receive_one(),
        Printed = ask(Leader, output),
        Expected = unicode:characters_to_binary(io_lib:format("on ~s~n~ts~nüß~n", [B, Large])),
        true = Printed =:= Expected,
        %% so do the processes of rpc
        A = rpc:call(B, erlang, apply, [fun() -> node(group_leader()) end, []]),
        %% set on a running remote process
        Echo = spawn(B, traffic_helpers, echo, []),
        Other = spawn_link(fun() -> group_leader_loop(Self, []) end),
        true = group_leader(Other, Echo),
        Other = ask(Echo, group_leader),
        nothing = receive_none()
    end).

%% A minimal I/O server for io:format/2 and io:get_line/1.
group_leader_loop(Owner, Output) ->
    receive
        {io_request, From, Ref, {put_chars, unicode, Chars}} ->
            From ! {io_reply, Ref, ok},
            group_leader_loop(Owner, [Output, unicode:characters_to_binary(Chars)]);
        {io_request, From, Ref, {put_chars, unicode, M, F, As}} ->
            From ! {io_reply, Ref, ok},
            group_leader_loop(Owner, [Output, unicode:characters_to_binary(apply(M, F, As))]);
        {io_request, From, Ref, {get_line, unicode, _Prompt}} ->
            From ! {io_reply, Ref, "line\n"},
            group_leader_loop(Owner, Output);
        {ask, From, output} ->
            answer(From, iolist_to_binary(Output)),
            group_leader_loop(Owner, Output)
    end.

processes_are_inspected_remotely(Config) ->
    {A, B} = ?config(nodes, Config),
    cluster:run(A, fun() ->
        Echo = spawn(B, traffic_helpers, echo, []),
        runs = ask(Echo, {echo, runs}),
        [Echo ! {not_matched, I} || I <- lists:seq(1, 10)],
        true = rpc:call(B, erlang, is_process_alive, [Echo]),
        [{message_queue_len, 10}, {initial_call, {traffic_helpers, echo, 0}}] =
            rpc:call(B, erlang, process_info, [Echo, [message_queue_len, initial_call]]),
        %% the whole table, as tools fetch it
        All = rpc:call(B, erlang, apply, [fun() -> [{P, erlang:process_info(P)} || P <- processes()] end, []]),
        true = lists:keymember(Echo, 1, All),
        {ok, Server} = erpc:call(B, gen_server, start, [?MODULE, inspected, []]),
        inspected = sys:get_state(Server),
        {status, Server, _, _} = sys:get_status(Server),
        changed = sys:replace_state(Server, fun(inspected) -> changed end),
        changed = gen_server:call(Server, who),
        badarg = raised(fun() -> erlang:process_info(Echo) end),
        nothing = receive_none()
    end).

global_and_pg_agree_in_a_full_mesh(Config) ->
    C = ?config(cluster, Config),
    Opts = #{kernel => [{connect_all, true}]},
    Nodes = [A, B, X] = [cluster:start(C, Name, Opts) || Name <- [a, b, x]],
    [{ok, _} = cluster:call(N, pg, start, [scope]) || N <- Nodes],
    ok = cluster:connect(A, B),
    ok = cluster:connect(X, A),
    %% global connects the rest
    [ok = cluster:await_nodeup(N, M, ?SOON) || N <- Nodes, M <- Nodes, N =/= M],
    [ok = cluster:call(N, global, sync, []) || N <- Nodes],
    Registered = cluster:run(A, fun() ->
        Pid = spawn(traffic_helpers, echo, []),
        yes = global:register_name(shared, Pid),
        ok = pg:join(scope, group, Pid),
        Pid
    end),
    ?assertEqual([Registered], lists:usort([cluster:call(N, global, whereis_name, [shared]) || N <- Nodes])),
    ?assertEqual(no, cluster:run(B, fun() -> global:register_name(shared, self()) end)),
    OnX = cluster:run(X, fun() ->
        Pid = spawn(traffic_helpers, echo, []),
        ok = pg:join(scope, group, Pid),
        pong = ask(global:whereis_name(shared), {echo, pong}),
        Pid
    end),
    Members = lists:sort([Registered, OnX]),
    [true = cluster:await(N, fun() -> lists:sort(pg:get_members(scope, group)) =:= Members end, ?SOON) || N <- Nodes],
    %% one lock for all
    ?assertEqual(done, cluster:run(B, fun() -> global:trans({lock, self()}, fun() -> done end, [node() | nodes()]) end)),
    %% the names and groups of a killed node are released
    ok = cluster:kill(A),
    [
        begin
            connection_closed = cluster:await_nodedown(N, A, ?SOON),
            true = cluster:await(N, fun() -> global:whereis_name(shared) =:= undefined end, ?SOON),
            true = cluster:await(N, fun() -> pg:get_members(scope, group) =:= [OnX] end, ?SOON)
        end
     || N <- [B, X]
    ],
    ?assertEqual([X], cluster:call(B, erlang, nodes, [])).

%%%===================================================================
%%% On the nodes
%%%===================================================================

wait() ->
    receive
        {end_of, Reason} -> exit(Reason)
    end.

add(A, B) ->
    A + B.

-spec fail(term()) -> no_return().
fail(Reason) ->
    error(Reason).

%% Blocks until `Caller' exits.
sleeper(Caller) ->
    Monitor = monitor(process, Caller),
    receive
        {'DOWN', Monitor, process, _, _} -> ok
    end.

print_and_read(Pid, Large) ->
    io:format("on ~s~n", [node()]),
    io:put_chars([Large, $\n]),
    io:format("üß~n"),
    Pid ! {self(), node(group_leader()), io:get_line("")}.

reason({Pid, Monitor}) ->
    receive
        {'DOWN', Monitor, process, Pid, Reason} -> Reason
    after ?SOON -> late
    end.

receive_one() ->
    receive
        Message -> Message
    after ?SOON -> error(nothing_received)
    end.

receive_none() ->
    receive
        Message -> {received, Message}
    after 0 -> nothing
    end.

from(Pid) ->
    receive
        {Pid, Node} -> Node
    after ?SOON -> late
    end.
