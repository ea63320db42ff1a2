%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Entities in a Raft group of three servers and one client, which all cases share.
-module(raft_store_SUITE).
-tier(ra).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, init_per_suite/1, end_per_suite/1]).
-export([
    a_client_runs_entities_without_ra_or_a_log/1,
    a_state_outlasts_a_crash_until_it_is_deleted/1,
    no_form_of_reply_comes_from_an_old_state/1,
    local_reads_need_no_group/1,
    keys_wake_and_are_kept_also_from_rows_without_a_time/1,
    large_and_many_reads_get_their_own_answers/1,
    one_of_several_writers_wins/1,
    writes_that_wait_together_share_a_trip_and_get_their_own_replies/1,
    a_batch_without_a_reply_does_not_hold_back_the_next/1,
    a_batch_outlasts_its_leader/1,
    a_state_may_have_one_mebibyte/1,
    a_save_that_is_repeated_after_a_timeout_takes_effect_once/1,
    two_kinds_share_a_group_and_one_is_dropped/1,
    two_groups_keep_their_states_apart/1,
    a_second_child_of_a_group_is_refused/1,
    a_named_node_needs_the_servers/1,
    ra_runs_the_version_of_the_machine/1,
    killed_processes_of_the_leader_start_again/1
]).

-define(THREE, [a, b, c]).
-define(WAIT_MS, 60000).
-define(TRIP, {barrel_p2p_raft_pipeline, send, 3}).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_client_runs_entities_without_ra_or_a_log,
        a_state_outlasts_a_crash_until_it_is_deleted,
        no_form_of_reply_comes_from_an_old_state,
        local_reads_need_no_group,
        keys_wake_and_are_kept_also_from_rows_without_a_time,
        large_and_many_reads_get_their_own_answers,
        one_of_several_writers_wins,
        writes_that_wait_together_share_a_trip_and_get_their_own_replies,
        a_batch_without_a_reply_does_not_hold_back_the_next,
        a_batch_outlasts_its_leader,
        a_state_may_have_one_mebibyte,
        a_save_that_is_repeated_after_a_timeout_takes_effect_once,
        two_kinds_share_a_group_and_one_is_dropped,
        two_groups_keep_their_states_apart,
        a_second_child_of_a_group_is_refused,
        a_named_node_needs_the_servers,
        ra_runs_the_version_of_the_machine,
        killed_processes_of_the_leader_start_again
    ].

init_per_suite(Before) ->
    Config = [{cluster, cluster:new(Before)} | Before],
    Servers = raft_nodes:found(Config, ?THREE),
    Client = raft_nodes:start(Config, d, ?THREE),
    ok = raft_nodes:await_ready(Client, ok),
    [{servers, Servers}, {client, Client} | Config].

end_per_suite(_Config) ->
    ok.

%%%===================================================================
%%% States
%%%===================================================================

a_client_runs_entities_without_ra_or_a_log(Config) ->
    Client = ?config(client, Config),
    ?assertEqual([1], raft_nodes:call_all(Client, add)),
    [?assertEqual([1], raft_nodes:stored(Node)) || Node <- all_nodes(Config)],
    ?assertMatch(#{name := shop, status := ok, local := client, spare := 1}, raft_nodes:info(Client)),
    ?assertEqual(?config(servers, Config), lists:filter(fun raft_nodes:runs_ra/1, all_nodes(Config))),
    ok = raft_nodes:settle([Client]),
    ?assertNot(filelib:is_dir(raft_nodes:directory(Config, Client))),
    ?assert(filelib:is_regular(raft_nodes:group_file(Config, Client))).

a_state_outlasts_a_crash_until_it_is_deleted(Config) ->
    Client = ?config(client, Config),
    Key = #{customer => {<<"ada">>, 1.5}},
    Results = [raft_nodes:call(Client, Key, Request) || Request <- [add, crash, add]],
    ?assertEqual([1, {exit, on_purpose}, 2], Results),
    ok = cluster:call(Client, barrel_p2p_entity, delete, [carts, Key]),
    ?assertEqual(not_found, raft_nodes:store(Client, load, [Key])),
    ?assertEqual(1, raft_nodes:call(Client, Key, add)).

no_form_of_reply_comes_from_an_old_state(Config) ->
    Client = ?config(client, Config),
    Deferred = fun(From, State) ->
        ok = gen_server:reply(From, State),
        {noreply, State}
    end,
    Check = fun(Request) ->
        ok = raft_nodes:call(Client, overtaken, {set, old}),
        {ok, old, Version} = raft_nodes:store(Client, load, [overtaken]),
        {ok, _} = raft_nodes:store(Client, save, [overtaken, new, Version]),
        ?assertEqual({exit, {save_failed, conflict}}, raft_nodes:call(Client, overtaken, Request)),
        ?assertEqual(new, raft_nodes:call(Client, overtaken, get))
    end,
    lists:foreach(Check, [get, {set, old}, Deferred, fun(_, State) -> {stop, normal, State, State} end]).

local_reads_need_no_group(Config) ->
    Options = #{name => quick, module => test_entity, store => {raft, shop}, reads => local, partitions => 1},
    cluster:run(?config(client, Config), fun() ->
        {ok, Host} = barrel_p2p_entity:start_link(Options),
        1 = barrel_p2p_entity:call(quick, key, add, ?WAIT_MS),
        Reader = barrel_p2p_raft_local:get(shop, reader),
        ok = sys:suspend(Reader),
        ?assertEqual(1, barrel_p2p_entity:call(quick, key, get, ?WAIT_MS)),
        ok = sys:resume(Reader),
        ok = barrel_p2p_entity:delete(quick, key),
        ok = gen_server:stop(Host)
    end).

keys_wake_and_are_kept_also_from_rows_without_a_time(Config) ->
    Options = #{name => games, module => test_waking, store => {raft, shop}, partitions => 2},
    Arg = {shop, games},
    cluster:run(?config(client, Config), fun() ->
        Test = self(),
        Report = fun(Time) -> Test ! {woken, Time, barrel_p2p_clock:now(millisecond)}, {noreply, done} end,
        [Old, Timed, Later] = [barrel_p2p_clock:now(millisecond) + Ms || Ms <- [300, 400, 3600000]],
        {ok, _} = barrel_p2p_raft_store:save(Arg, old, {at, Old, Report}, undefined),
        {ok, _} = barrel_p2p_raft_store:save(Arg, later, {at, Later, Report}, undefined),
        {ok, _} = barrel_p2p_raft_store:save(Arg, timed, {at, Timed, Report}, undefined, Timed),
        {ok, Waking} = barrel_p2p_entity:start_link(Options),
        [receive {woken, Time, At} -> ?assert(At >= Time) end || Time <- [Old, Timed]],
        OnlyLater = fun() -> barrel_p2p_raft_store:list_wakes(Arg, Later, first) =:= {ok, [{later, Later}], done} end,
        true = cluster:poll(OnlyLater, ?WAIT_MS, 20),
        ?assertEqual({ok, [], done}, barrel_p2p_raft_store:list_without_time(Arg, first)),
        {ok, [_, _] = First, Cursor} = barrel_p2p_entity:stored_keys(games, #{limit => 2}),
        {ok, Last, done} = barrel_p2p_entity:stored_keys(games, #{cursor => Cursor}),
        ?assertEqual([later, old, timed], lists:sort(First ++ Last)),
        ok = gen_server:stop(Waking),
        {ok, Keeping} = barrel_p2p_entity:start_link(Options#{keep_running => true}),
        true = cluster:poll(fun() -> barrel_p2p_entity:count(games) =:= 3 end, ?WAIT_MS, 20),
        [ok = barrel_p2p_entity:delete(games, Key) || Key <- First ++ Last],
        ok = gen_server:stop(Keeping)
    end).

large_and_many_reads_get_their_own_answers(Config) ->
    cluster:run(?config(client, Config), fun() ->
        Large = [{{sized, Number}, <<Number:600000/unit:8>>} || Number <- lists:seq(1, 5)],
        Rows = [{small, 1} | Large],
        [{ok, _} = barrel_p2p_raft_store:save({shop, carts}, Key, State, undefined) || {Key, State} <- Rows],
        Loads = [
            fun() -> element(2, barrel_p2p_raft_store:load({shop, carts}, Key)) =:= State end
         || {Key, State} <- Large ++ lists:duplicate(3000, {small, 1}) ++ Large
        ],
        ?assertEqual([true], lists:usort(cluster:parallel(Loads))),
        Reads = [{load, carts, barrel_p2p_canonical:encode(Key)} || {Key, _} <- Large],
        {ok, Answers} = barrel_p2p_raft_client:request(shop, {read, Reads}),
        ?assertEqual(2, length(Answers))
    end).

one_of_several_writers_wins(Config) ->
    [Client | _] = Nodes = all_nodes(Config),
    Race = fun(Version) ->
        Saves = [fun() -> raft_nodes:store(Node, save, [raced, same, Version]) end || Node <- Nodes],
        [{ok, Next}] = cluster:parallel(Saves) -- lists:duplicate(3, {error, conflict}),
        Next
    end,
    First = Race(undefined),
    Second = Race(First),
    ?assertEqual({error, conflict}, raft_nodes:store(Client, delete, [raced, First])),
    ?assertEqual(ok, raft_nodes:store(Client, delete, [raced, Second])),
    ?assertEqual({error, conflict}, raft_nodes:store(Client, delete, [raced, Second])),
    ?assertNot(lists:member(Race(undefined), [First, Second])).

%% The first four writes have too few siblings, and go alone.
writes_that_wait_together_share_a_trip_and_get_their_own_replies(Config) ->
    Check = fun() ->
        [Stale, Deleted] = Keys = [{Name, node()} || Name <- [stale, deleted]],
        [{ok, _}, {ok, Version}] = [save(Key, old, undefined) || Key <- Keys],
        Writes = [
            fun() -> barrel_p2p_raft_store:delete({shop, carts}, Deleted, Version) end,
            fun() -> save(Stale, new, undefined) end
        ],
        Small = write_together(list_saves({small, node()}, 40, 10) ++ Writes),
        ?assertEqual({read_versions({small, node()}, 40) ++ [ok, {error, conflict}], 4 + 1}, Small),
        %% Six of these fill a batch.
        Large = write_together(list_saves({large, node()}, 16, 50000)),
        ?assertEqual({read_versions({large, node()}, 16), 4 + 2}, Large)
    end,
    Client = ?config(client, Config),
    [ok = cluster:run(Node, Check) || Node <- [Client, raft_nodes:leader(Client)]].

a_batch_without_a_reply_does_not_hold_back_the_next(Config) ->
    Logs = lists:map(fun raft_nodes:log_writer/1, ?config(servers, Config)),
    cluster:run(?config(client, Config), fun() ->
        lists:foreach(fun sys:suspend/1, Logs),
        ok = count_trips(),
        Writers = [start_write(Save) || Save <- list_saves(held, 5, 10)],
        ok = barrel_p2p_test_node:await(fun() -> get_trips() >= 5 end, ?WAIT_MS),
        lists:foreach(fun sys:resume/1, Logs),
        Results = lists:map(fun await_write/1, Writers),
        ?assertEqual(read_versions(held, 5), Results)
    end).

%% The commands wait in the mailbox of the leader when that is killed.
a_batch_outlasts_its_leader(Config) ->
    Client = ?config(client, Config),
    Leader = raft_nodes:leader(Client),
    Server = find_process(server, Leader),
    cluster:run(Client, fun() ->
        {ok, _} = save(routed, 1, undefined),
        ok = sys:suspend(Server),
        Writers = [start_write(Save) || Save <- list_saves(orphaned, 20, 10)],
        HasAll = fun() ->
            {messages, Messages} = erpc:call(Leader, erlang, process_info, [Server, messages]),
            length([Command || {'$gen_cast', {command, _, Command}} <- Messages]) >= 20
        end,
        ok = barrel_p2p_test_node:await(HasAll, ?WAIT_MS),
        true = exit(Server, kill),
        Results = lists:map(fun await_write/1, Writers),
        ?assertEqual(read_versions(orphaned, 20), Results)
    end),
    ok = raft_nodes:await_voters(Client, ?THREE),
    ok = raft_nodes:await_ready(Leader, ok).

a_state_may_have_one_mebibyte(Config) ->
    Client = ?config(client, Config),
    Largest = rand:bytes(1 bsl 20),
    ?assertEqual(ok, raft_nodes:call(Client, large, {set, Largest})),
    Refused = raft_nodes:call(Client, large, {set, <<Largest/binary, 0>>}),
    ?assertEqual({exit, {save_failed, too_large}}, Refused),
    Logs = lists:flatmap(fun cluster:logs/1, all_nodes(Config)),
    ?assertEqual([], [Label || #{msg := {report, #{label := Label, reason := {{save_failed, _}, _}}}} <- Logs]),
    ?assert(Largest =:= raft_nodes:call(Client, large, get)).

%% The first save is in the log of the leader, and no disk confirms it until the caller has given up.
a_save_that_is_repeated_after_a_timeout_takes_effect_once(Config) ->
    Client = ?config(client, Config),
    Logs = lists:map(fun raft_nodes:log_writer/1, ?config(servers, Config)),
    {ok, Before} = raft_nodes:store(Client, save, [repeated, 1, undefined]),
    ?assertEqual(1, raft_nodes:call(Client, by_cast, add)),
    cluster:run(Client, fun() ->
        Save = fun() -> barrel_p2p_raft_store:save({shop, carts}, repeated, 2, Before) end,
        Load = fun() -> barrel_p2p_raft_store:load({shop, carts}, repeated) end,
        lists:foreach(fun sys:suspend/1, Logs),
        ok = barrel_p2p_entity:cast(carts, by_cast, add),
        Failures = [Save(), Save()],
        lists:foreach(fun sys:resume/1, Logs),
        ?assertEqual([{error, timeout}, {error, timeout}], Failures),
        {ok, _} = barrel_p2p_raft_client:request(shop, barrier),
        {ok, 2, After} = Load(),
        ?assertEqual({ok, After}, Save()),
        ?assertEqual({ok, 2, After}, Load()),
        ?assertEqual({messages, []}, process_info(self(), messages))
    end),
    ?assertEqual(3, raft_nodes:call(Client, by_cast, add)).

%%%===================================================================
%%% Kinds and groups
%%%===================================================================

two_kinds_share_a_group_and_one_is_dropped(Config) ->
    [Client, A | _] = all_nodes(Config),
    ok = raft_nodes:start_entities(A, rooms, shop),
    ok = raft_nodes:call(Client, shared, {set, cart}),
    ?assertEqual(1, add(A, rooms, shared)),
    ?assertMatch(#{entities := #{rooms := 1, carts := _}}, raft_nodes:info(Client)),
    ?assertEqual({error, {in_use, rooms}}, raft_nodes:raft(A, drop, [rooms])),
    ok = raft_nodes:stop_entities(A, rooms),
    ?assertEqual(ok, raft_nodes:raft(A, drop, [rooms])),
    ?assertEqual({error, {no_states, rooms}}, raft_nodes:raft(A, drop, [rooms])),
    ?assertMatch({ok, cart, _}, raft_nodes:store(Client, load, [shared])).

two_groups_keep_their_states_apart(Config) ->
    [Client, A | _] = all_nodes(Config),
    Group = 'Elixir.Shop/Bank',
    [ok = raft_nodes:start_group(Node, Group, [A]) || Node <- [A, Client]],
    ?assertEqual([Group, shop], lists:sort(cluster:call(A, barrel_p2p_raft, groups, []))),
    ok = raft_nodes:start_entities(Client, accounts, Group),
    ?assertEqual(1, add(Client, accounts, key)),
    Load = fun(In) -> cluster:call(A, barrel_p2p_raft_store, load, [{In, accounts}, key]) end,
    ?assertEqual(not_found, Load(shop)),
    ok = raft_nodes:stop_group(A),
    ?assertMatch({ok, 1, _}, Load(Group)),
    ?assertEqual({error, {not_started, shop}}, Load(shop)),
    ok = raft_nodes:start_group(A, ?THREE),
    ok = raft_nodes:await_voters(A, ?THREE).

%%%===================================================================
%%% The child
%%%===================================================================

a_second_child_of_a_group_is_refused(Config) ->
    Options = [{name, shop}, {servers, ?config(servers, Config)}],
    Result = cluster:call(?config(client, Config), barrel_p2p_raft, start_link, [Options]),
    ?assertMatch({error, {already_started, _}}, Result).

a_named_node_needs_the_servers(Config) ->
    Client = ?config(client, Config),
    Start = fun(Options) -> cluster:call(Client, barrel_p2p_raft, start_link, [Options]) end,
    ?assertEqual({error, {missing_option, servers}}, Start(#{name => other})),
    ?assertEqual({error, {invalid_option, {servers, []}}}, Start(#{name => other, servers => []})).

ra_runs_the_version_of_the_machine(Config) ->
    Leader = raft_nodes:leader(?config(client, Config)),
    {ok, Overview, _} = cluster:call(Leader, ra, member_overview, [raft_nodes:local_id(Leader)]),
    ?assertEqual(barrel_p2p_raft_machine:version(), maps:get(effective_machine_version, Overview)).

killed_processes_of_the_leader_start_again(Config) ->
    Client = ?config(client, Config),
    Kill = fun(Part, Version) ->
        Leader = raft_nodes:leader(Client),
        true = cluster:call(Leader, erlang, exit, [find_process(Part, Leader), kill]),
        {ok, Next} = raft_nodes:store(Client, save, [killed, Part, Version]),
        ok = raft_nodes:await_voters(Client, ?THREE),
        ok = raft_nodes:await_ready(Leader, ok),
        ?assertEqual({ok, Part, Next}, raft_nodes:store(Leader, load, [killed])),
        Next
    end,
    lists:foldl(Kill, undefined, [locator, writer, steward, server, log_writer]).

find_process(server, Node) ->
    cluster:call(Node, erlang, whereis, [element(1, raft_nodes:local_id(Node))]);
find_process(log_writer, Node) ->
    raft_nodes:log_writer(Node);
find_process(Child, Node) ->
    {ok, #{supervisor := Supervisor}} = cluster:call(Node, barrel_p2p_raft_local, find, [shop]),
    Children = cluster:call(Node, supervisor, which_children, [Supervisor]),
    element(2, lists:keyfind(Child, 1, Children)).

%%%===================================================================
%%% Internal
%%%===================================================================

all_nodes(Config) ->
    [?config(client, Config) | ?config(servers, Config)].

save(Key, State, Version) ->
    barrel_p2p_raft_store:save({shop, carts}, Key, State, Version).

list_saves(Name, Count, Bytes) ->
    [fun() -> save({Name, Number}, <<Number:Bytes/unit:8>>, undefined) end || Number <- lists:seq(1, Count)].

read_versions(Name, Count) ->
    [barrel_p2p_raft_store:read_version({shop, carts}, {Name, Number}) || Number <- lists:seq(1, Count)].

%% Returns the results, and the number of trips to the leader.
write_together(Writes) ->
    Writer = barrel_p2p_raft_local:get(shop, writer),
    IsIdle = fun() -> element(3, sys:get_state(Writer)) =:= idle end,
    ok = barrel_p2p_test_node:await(IsIdle, ?WAIT_MS),
    ok = sys:suspend(Writer),
    Enqueue = fun({Count, Write}) ->
        Started = start_write(Write),
        IsQueued = fun() ->
            {messages, Messages} = process_info(Writer, messages),
            length([From || {'$gen_call', From, _} <- Messages]) =:= Count
        end,
        ok = barrel_p2p_test_node:await(IsQueued, ?WAIT_MS),
        Started
    end,
    Waiting = lists:map(Enqueue, lists:enumerate(Writes)),
    ok = count_trips(),
    ok = sys:resume(Writer),
    Results = lists:map(fun await_write/1, Waiting),
    {Results, get_trips()}.

start_write(Write) ->
    erpc:send_request(node(), Write).

await_write(Request) ->
    erpc:receive_response(Request).

count_trips() ->
    {module, _} = code:ensure_loaded(barrel_p2p_raft_pipeline),
    1 = erlang:trace_pattern(?TRIP, true, [call_count]),
    1 = erlang:trace_pattern(?TRIP, restart, [call_count]),
    ok.

get_trips() ->
    {call_count, Count} = erlang:trace_info(?TRIP, call_count),
    Count.

add(Node, Entities, Key) ->
    cluster:call(Node, barrel_p2p_entity, call, [Entities, Key, add, ?WAIT_MS]).
