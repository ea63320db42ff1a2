%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc One replica, and the merge; replicas of several nodes are in ct/maps/replica_SUITE.
-module(barrel_p2p_replica_tests).

-include_lib("eunit/include/eunit.hrl").

-define(CALLBACK, barrel_p2p_replica_tests_callback).
-define(WAIT_MS, 10000).

the_later_stamp_wins_and_then_the_greater_writer_test() ->
    {Old, New} = {{hlc, 1000, 0}, {hlc, 1000, 1}},
    Deltas = [
        #{a => {put, 1, Old, 'x@h'}, b => {put, 1, New, 'x@h'}},
        #{a => {remove, New, 'a@h'}, b => {put, 2, New, 'y@h'}},
        #{a => {put, 3, Old, 'z@h'}, c => {put, 1, Old, 'x@h'}}
    ],
    Expected = #{a => {remove, New, 'a@h'}, b => {put, 2, New, 'y@h'}, c => {put, 1, Old, 'x@h'}},
    [
        ?assertEqual(Expected, lists:foldl(fun barrel_p2p_replica:merge/2, #{}, Order))
     || A <- Deltas, B <- Deltas, C <- Deltas, Order <- [[A, B, C]], lists:usort(Order) =:= lists:usort(Deltas)
    ],
    ?assertEqual(Expected, barrel_p2p_replica:merge(Expected, Expected)).

%% From OTP 26 on, the VM orders the keys of this snapshot by atom index.
equal_snapshots_have_one_digest_on_all_nodes_test() ->
    Number = integer_to_binary(erlang:unique_integer([positive])),
    [Z, A] = [binary_to_atom(<<C, Number/binary>>) || C <- "za"],
    Entry = fun(Atom, Value) -> [116, <<1:32>>, 119, byte_size(Number) + 1, atom_to_binary(Atom), 97, 0, 97, Value] end,
    ?assertEqual(
        erlang:md5([131, 116, <<2:32>>, Entry(A, 2), Entry(Z, 1)]),
        barrel_p2p_replica:digest(#{#{Z => 0} => 1, #{A => 0} => 2})
    ).

replica_test_() ->
    {foreach, fun start/0, fun stop/1, [
        fun the_first_message_reaches_an_unloaded_callback_module/0,
        fun the_anti_entropy_callback_is_called_at_start/0,
        fun a_replica_that_appears_during_a_pull_is_pulled_next/0,
        fun a_failed_pull_is_retried/0,
        fun a_snapshot_is_pulled_when_the_node_has_joined_again/0,
        fun a_replica_exits_when_the_application_stops/0,
        fun a_received_delta_advances_the_clock/0
    ]}.

%% The callback module is not loaded yet, as in a shell or a test.
the_first_message_reaches_an_unloaded_callback_module() ->
    Replica = replica(),
    Replica ! {plumtree_broadcast, {tag, {custom, 'other@h', payload}}},
    ?assertEqual([anti_entropy_called, {merged, payload}], [next_callback(), next_callback()]).

the_anti_entropy_callback_is_called_at_start() ->
    _ = replica(),
    ?assertEqual(anti_entropy_called, next_callback()).

a_replica_that_appears_during_a_pull_is_pulled_next() ->
    Replica = replica(),
    Puller = fake_pull(Replica),
    Replica ! {barrel_p2p_service_event, {service_registered, {barrel_p2p_replica, replica}, 'b@h'}},
    Replica ! pull_next,
    ?assertEqual(['b@h'], new_nodes(Replica)),
    Replica ! {pulled, Puller, empty},
    await(fun() -> new_nodes(Replica) =:= [] end).

a_failed_pull_is_retried() ->
    Replica = replica(),
    Puller = fake_pull(Replica),
    [] = barrel_p2p_services:apply_event(services_complete),
    [_] = barrel_p2p_services:apply_event({service_up, <<"a@h">>, key(), value(<<"a@h">>)}),
    exit(Puller, kill),
    await(fun() -> new_nodes(Replica) =:= ['a@h'] end).

%% The pull in progress may have begun before the broadcasts were missed.
a_snapshot_is_pulled_when_the_node_has_joined_again() ->
    Replica = replica(),
    _ = fake_pull(Replica),
    _ = sys:get_state(barrel_p2p_gossip),
    [_] = barrel_p2p_services:apply_event({service_up, <<"a@h">>, key(), value(<<"a@h">>)}),
    ok = barrel_p2p_events:notify(joined),
    await(fun() -> new_nodes(Replica) =:= ['a@h'] end).

a_replica_exits_when_the_application_stops() ->
    Monitor = erlang:monitor(process, replica()),
    ok = gen_server:stop(barrel_p2p_sup),
    ?assertMatch({shutdown, {ended, _}}, receive {'DOWN', Monitor, process, _, Reason} -> Reason end).

%% The other node's clock is ahead. Invalid timestamps are ignored.
a_received_delta_advances_the_clock() ->
    Replica = replica(),
    {hlc, Ms, _} = barrel_p2p_hlc:now(),
    Ahead = {hlc, Ms + 300, 7},
    Delta = #{a => {put, 1, Ahead, 'b@h'}, b => {remove, {hlc, -1, 0}, 'b@h'}, c => {remove, Ms, 'b@h'}, d => {}},
    Replica ! {plumtree_broadcast, {tag, {delta, Delta}}},
    ?assertEqual([anti_entropy_called, {merged, Delta}], [next_callback(), next_callback()]),
    ?assertEqual(gt, barrel_p2p_hlc:compare(barrel_p2p_hlc:now(), Ahead)).

%%%===================================================================
%%% Internal
%%%===================================================================

start() ->
    ok = barrel_p2p_native:ensure_loaded(),
    Dir = filename:join(os:getenv("TMPDIR", "/tmp"), "replica_" ++ os:getpid()),
    ok = write_callback(Dir),
    true = code:add_patha(Dir),
    _ = [code:purge(?CALLBACK), code:delete(?CALLBACK), code:purge(?CALLBACK)],
    {ok, Sup} = barrel_p2p_sup:start_link(),
    unlink(Sup),
    {Sup, Dir}.

stop({Sup, Dir}) ->
    _ = [stop_process(Pid) || Pid <- [whereis(replica), Sup], is_pid(Pid)],
    true = code:del_path(Dir),
    ok = file:del_dir_r(Dir).

stop_process(Pid) ->
    Monitor = erlang:monitor(process, Pid),
    exit(Pid, shutdown),
    receive
        {'DOWN', Monitor, process, Pid, _} -> ok
    end.

%% The registered name is released when the test's process exits.
replica() ->
    true = register(?MODULE, self()),
    ?assertEqual(false, code:is_loaded(?CALLBACK)),
    {ok, Pid} = barrel_p2p_replica:start_link(#{name => replica, callback => ?CALLBACK}),
    unlink(Pid),
    Pid.

%% Compiles a callback module that reports each call to the test process.
write_callback(Dir) ->
    Lines = [
        io_lib:format("-module(~ts).", [?CALLBACK]),
        "-export([replica_merge_delta/2, replica_merge_custom/2, replica_apply_full_sync/2]).",
        "-export([replica_full_sync_snapshot/1, replica_remove_node/2, replica_anti_entropy/0]).",
        "replica_merge_delta(_, Delta) -> report({merged, Delta}).",
        "replica_merge_custom(_, Payload) -> report({merged, Payload}).",
        "replica_apply_full_sync(_, Snapshot) -> report({applied, Snapshot}).",
        "replica_full_sync_snapshot(_) -> empty.",
        "replica_remove_node(_, Node) -> report({removed, Node}).",
        "replica_anti_entropy() -> report(anti_entropy_called), false.",
        io_lib:format("report(What) -> ~ts ! {callback, What}, ok.", [?MODULE])
    ],
    File = filename:join(Dir, lists:concat([?CALLBACK, ".erl"])),
    ok = filelib:ensure_dir(File),
    ok = file:write_file(File, [[Line, $\n] || Line <- Lines]),
    {ok, ?CALLBACK} = compile:file(File, [{outdir, Dir}]),
    ok.

%% Fakes a pull in progress and returns its process.
fake_pull(Replica) ->
    State = sys:replace_state(Replica, fun(State) ->
        undefined = test_state:get(barrel_p2p_replica, pull, State),
        test_state:set(barrel_p2p_replica, pull, spawn_monitor(fun() -> receive never -> ok end end), State)
    end),
    {Pid, _Monitor} = test_state:get(barrel_p2p_replica, pull, State),
    Pid.

new_nodes(Replica) ->
    test_state:get(barrel_p2p_replica, new_nodes, sys:get_state(Replica)).

key() ->
    barrel_p2p_term:encode({barrel_p2p_replica, replica}).

value(Node) ->
    Pid = binary_to_term(<<131, 88, 119, (byte_size(Node)), Node/binary, 1:32, 0:32, 1:32>>),
    barrel_p2p_services:entry(Pid, #{}).

next_callback() ->
    receive
        {callback, What} -> What
    after ?WAIT_MS -> error(no_callback)
    end.

await(Condition) ->
    true = poll(Condition, erlang:monotonic_time(millisecond) + ?WAIT_MS).

poll(Condition, Deadline) ->
    case {Condition(), erlang:monotonic_time(millisecond)} of
        {true, _} ->
            true;
        {false, Now} when Now < Deadline ->
            receive
            after 10 -> poll(Condition, Deadline)
            end;
        _ ->
            false
    end.
