%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Calls the public functions of the library and records the shape of each result, so that two versions can be
%%% compared.
-module(public_calls).

-export([run/1, run_raft/1, differences/2]).
%% The start function of a child
-export([start_child/1]).
%% Callbacks of barrel_p2p_replica
-export([replica_merge_delta/2, replica_apply_full_sync/2, replica_full_sync_snapshot/1, replica_remove_node/2]).

-define(WAIT_MS, 30000).
-define(CALLS, {?MODULE, calls}).

%% @doc Makes the calls that the previous release offers on this node, and returns them in order. `Other' is an
%% otherwise idle node, which this one joins.
-spec run(Other :: node()) -> [{mfa() | {message, atom()}, Shape :: term()}].
run(Other) ->
    _ = put(?CALLS, []),
    Parts = [
        fun clock/1, fun members/1, fun services/1, fun maps/1, fun replica/1, fun broadcasts/1, fun streams/1,
        fun metrics/1, fun keys/1, fun groups/1, fun leaders/1, fun placement/1, fun reminders/1, fun discovery/1,
        fun operation/1, fun directory/1, fun children/1, fun queues/1, fun text/1, fun map_queries/1,
        fun kept_states/1, fun entities/1, fun jobs/1, fun stored_keys/1, fun inline_jobs/1, fun raft_errors/1,
        fun scope_spec/1, fun page/1, fun identity/1, fun leave/1, fun test_cluster/1
    ],
    lists:foreach(fun(Part) -> Part(Other) end, Parts),
    lists:reverse(erase(?CALLS)).

%% @doc Like {@link run/1}, for the calls that need `ra'. This node is the only server of the group
%% of {@link raft_nodes}, which has stored states.
-spec run_raft(Client :: node()) -> [{mfa(), Shape :: term()}].
run_raft(Client) ->
    _ = put(?CALLS, []),
    File = filename:absname("calls.backup"),
    [shop] = call(barrel_p2p_raft, groups, []),
    {ok, _} = call(barrel_p2p_raft, info, [shop]),
    {ok, Keys} = call(barrel_p2p_raft, backup, [shop, File]),
    ok = call(barrel_p2p_raft, add_server, [shop, Client, ?WAIT_MS]),
    ok = call(barrel_p2p_raft, remove_server, [shop, Client, ?WAIT_MS]),
    {error, has_majority} = call(barrel_p2p_raft, recover, [shop]),
    {error, {in_use, carts}} = call(barrel_p2p_raft, drop, [shop, carts]),
    {ok, Keys} = call(barrel_p2p_raft, restore, [shop, File]),
    lists:reverse(erase(?CALLS)).

%% @doc Returns the calls whose result lacks something that `Old' has. `New' may have more, such as extra map keys.
differences(Old, New) when length(Old) =:= length(New) ->
    [{Call, OldShape, NewShape} || {{Call, OldShape}, {Call, NewShape}} <- lists:zip(Old, New), not is_compatible(OldShape, NewShape)].

%%%===================================================================
%%% Calls by subject
%%%===================================================================

clock(_) ->
    Now = call(barrel_p2p_hlc, now, []),
    true = call(barrel_p2p_hlc, is_timestamp, [Now]),
    eq = call(barrel_p2p_hlc, compare, [Now, call(barrel_p2p_hlc, from_binary, [call(barrel_p2p_hlc, to_binary, [Now])])]),
    _ = call(barrel_p2p_hlc, pack, [Now]),
    _ = call(barrel_p2p_hlc, wall_time, [Now]),
    _ = call(barrel_p2p_hlc, logical, [Now]),
    {ok, _} = call(barrel_p2p_hlc, update, [Now]).

scope_spec(_) ->
    #{id := _, start := _} = call(barrel_p2p_pg, child_spec, [supervised]).

members(Other) ->
    ok = call(barrel_p2p, subscribe, []),
    ok = call(barrel_p2p, subscribe, [self()]),
    ok = call(barrel_p2p, join, [Other]),
    ok = call(barrel_p2p, join, [[Other], #{await => ?WAIT_MS}]),
    {error, _} = call(barrel_p2p, join, [node(), #{await => 1000}]),
    _ = call(barrel_p2p, join, [12]),
    true = cluster:poll(fun() -> length(barrel_p2p:members()) =:= 2 end, ?WAIT_MS, 10),
    [_, _] = call(barrel_p2p, members, []),
    [Other] = call(barrel_p2p, active_view, []),
    _ = call(barrel_p2p, passive_view, []),
    {ok, _} = call(barrel_p2p, member_info, [Other]),
    {ok, _} = call(barrel_p2p, member_info, [node()]),
    {error, not_found} = call(barrel_p2p, member_info, [absent@nowhere]),
    ok = call(barrel_p2p, unsubscribe, []),
    ok = call(barrel_p2p, unsubscribe, [self()]),
    _ = call(barrel_p2p, info, []),
    _ = call(barrel_p2p_dist, listen_port, []).

services(_) ->
    ok = call(barrel_p2p, subscribe_services, []),
    ok = call(barrel_p2p, register_service, [one]),
    message(barrel_p2p_service_event),
    ok = call(barrel_p2p, unsubscribe_services, []),
    ok = call(barrel_p2p, subscribe_services, [self()]),
    ok = call(barrel_p2p, subscribe_services, [self(), {name, <<"two">>}]),
    ok = call(barrel_p2p, register_service, [<<"two">>, #{weight => 2}]),
    message(barrel_p2p_service_event),
    ok = call(barrel_p2p, unsubscribe_services, [self()]),
    ok = call(barrel_p2p, register_service, [{three, 3}, self(), #{}]),
    {error, already_registered} = call(barrel_p2p, register_service, [one]),
    {error, too_large} = call(barrel_p2p, register_service, [binary:copy(<<"x">>, 100000)]),
    ok = call(barrel_p2p, update_service, [one, #{weight => 1}]),
    {error, not_found} = call(barrel_p2p, update_service, [none, #{}]),
    {ok, _} = call(barrel_p2p, lookup, [one]),
    {error, not_found} = call(barrel_p2p, lookup, [none]),
    {ok, _} = call(barrel_p2p, lookup_local, [one]),
    [_, _, _] = call(barrel_p2p, list_services, []),
    {ok, _} = call(barrel_p2p, whereis_service, [one]),
    {ok, _} = call(barrel_p2p, whereis_service, [one, #{strategy => nearest, retries => 1}]),
    ok = call(barrel_p2p, unregister_service, [one]),
    yes = call(barrel_p2p, register_name, [via, self()]),
    no = call(barrel_p2p, register_name, [via, self()]),
    true = is_pid(call(barrel_p2p, whereis_name, [via])),
    true = is_pid(call(barrel_p2p, send, [via, {sent, hello}])),
    message(sent),
    _ = call(barrel_p2p, send, [none, hello]),
    ok = call(barrel_p2p, unregister_name, [via]).

maps(_) ->
    {ok, _} = call(barrel_p2p, new_map, [first]),
    {ok, _} = call(barrel_p2p, new_map, [second, #{persist => true, tombstone_ttl_ms => 60000}]),
    {error, _} = call(barrel_p2p, new_map, [third, #{colour => red}]),
    {error, _} = call(barrel_p2p, new_map, ["no name"]),
    ok = call(barrel_p2p, subscribe_map, [first]),
    ok = call(barrel_p2p, subscribe_map, [first, self()]),
    ok = call(barrel_p2p, map_put, [first, {key, 1}, #{value => 1.5}]),
    message(barrel_p2p_map),
    {ok, _} = call(barrel_p2p, map_get, [first, {key, 1}]),
    not_found = call(barrel_p2p, map_get, [first, none]),
    [_] = call(barrel_p2p, map_keys, [first]),
    [_] = call(barrel_p2p, map_to_list, [first]),
    ok = call(barrel_p2p, map_remove, [first, {key, 1}]),
    message(barrel_p2p_map),
    ok = call(barrel_p2p, unsubscribe_map, [first]),
    ok = call(barrel_p2p, unsubscribe_map, [first, self()]),
    _ = call(barrel_p2p, map_put, [none, key, value]),
    {error, _} = call(barrel_p2p, map_put, [first, key, binary:copy(<<"x">>, 100000)]),
    ok = call(barrel_p2p, delete_map, [first]),
    {ok, _} = call(barrel_p2p_map, new, [fourth]),
    {ok, _} = call(barrel_p2p_map, new, [fifth, #{prune_on_peer_down => true}]),
    ok = call(barrel_p2p_map, put, [fourth, key, value]),
    {ok, value} = call(barrel_p2p_map, get, [fourth, key]),
    [key] = call(barrel_p2p_map, keys, [fourth]),
    [{key, value}] = call(barrel_p2p_map, to_list, [fourth]),
    ok = call(barrel_p2p_map, subscribe, [fourth]),
    ok = call(barrel_p2p_map, subscribe, [fourth, self()]),
    ok = call(barrel_p2p_map, unsubscribe, [fourth]),
    ok = call(barrel_p2p_map, unsubscribe, [fourth, self()]),
    ok = call(barrel_p2p_map, remove, [fourth, key]),
    ok = call(barrel_p2p_map, delete_map, [fourth]),
    _ = call(barrel_p2p_term, stats, []).

replica(_) ->
    ?MODULE = ets:new(?MODULE, [named_table, public]),
    true = ets:insert(?MODULE, {test, self()}),
    {ok, Replica} = call(barrel_p2p_replica, start_link, [#{name => ?MODULE, callback => ?MODULE}]),
    ok = call(barrel_p2p_replica, broadcast_update, [?MODULE, {add, key, value}]),
    message(merged),
    ok = call(barrel_p2p_replica, broadcast_update, [?MODULE, {remove, key}]),
    message(merged),
    _ = call(barrel_p2p_replica, broadcast_custom, [?MODULE, custom]),
    Stamp = barrel_p2p_hlc:now(),
    Delta = #{key => {put, value, Stamp, node()}},
    _ = call(barrel_p2p_replica, merge, [Delta, Delta]),
    true = unlink(Replica),
    exit(Replica, shutdown).

broadcasts(_) ->
    ok = call(barrel_p2p_plumtree, subscribe, [self()]),
    ok = call(barrel_p2p_plumtree, subscribe, [self(), news]),
    ok = call(barrel_p2p_plumtree, broadcast, [news, #{number => 1}]),
    {error, too_large} = call(barrel_p2p_plumtree, broadcast, [news, binary:copy(<<"x">>, 2000000)]),
    _ = call(barrel_p2p_plumtree, get_stats, []),
    ok = call(barrel_p2p_plumtree, unsubscribe, [self()]).

streams(Other) ->
    Tag = <<"calls">>,
    Echo = erpc:call(Other, fun() -> spawn(fun echo/0) end),
    ok = erpc:call(Other, barrel_p2p_streams, register_acceptor, [Tag, Echo, #{active => true}]),
    ok = call(barrel_p2p_streams, register_acceptor, [Tag, self()]),
    {error, conflict} = call(barrel_p2p_streams, register_acceptor, [Tag, whereis(init), #{active => false}]),
    {error, bad_tag} = call(barrel_p2p_streams, register_acceptor, [<<>>, self()]),
    [_] = call(barrel_p2p_streams, list_acceptors, []),
    ok = call(barrel_p2p_streams, unregister_acceptor, [Tag]),
    {error, _} = call(barrel_p2p_streams, open, [<<"unknown">>, absent@nowhere]),
    {ok, Passive} = call(barrel_p2p_streams, open, [Tag, Other, #{active => false, priority => 1}]),
    ok = call(barrel_p2p_streams, send, [Passive, <<"hello">>]),
    {ok, <<"hello">>} = call(barrel_p2p_streams, recv, [Passive, 5]),
    {error, timeout} = call(barrel_p2p_streams, recv, [Passive, 5, 1]),
    _ = call(barrel_p2p_streams, info, [Passive]),
    [_] = call(barrel_p2p_streams, list, []),
    [_] = call(barrel_p2p_streams, list, [Other]),
    ok = call(barrel_p2p_streams, setopts, [Passive, [{active, once}]]),
    ok = call(barrel_p2p_streams, send, [Passive, <<"world">>, ?WAIT_MS]),
    message(barrel_p2p_stream),
    ok = call(barrel_p2p_streams, controlling_process, [Passive, self()]),
    ok = call(barrel_p2p_streams, close, [Passive]),
    {ok, Second} = call(barrel_p2p_streams, open, [Tag, Other]),
    ok = call(barrel_p2p_streams, reset, [Second, 7]),
    true = exit(Echo, kill).

%% Sends back what comes over each stream.
echo() ->
    receive
        {barrel_p2p_stream, Stream, {data, Data}} ->
            ok = barrel_p2p_streams:send(Stream, Data);
        _ ->
            ok
    end,
    echo().

metrics(Other) ->
    _ = call(barrel_p2p_metrics, catalogue, []),
    %% a store has a lag once it was found equal, which takes a second sync if the first one had to repair it
    HasLag = fun() -> lists:keymember([services], 1, maps:get(barrel_p2p_sync_lag_seconds, barrel_p2p_metrics:samples())) end,
    true = cluster:poll(HasLag, 3 * ?WAIT_MS, 100),
    _ = call(barrel_p2p_metrics, samples, []),
    true = iolist_size(call(barrel_p2p_metrics, text, [])) > 0,
    {ok, _} = call(barrel_p2p_path_stats, summary, [Other]),
    {ok, _} = call(barrel_p2p_path_stats, srtt, [Other]),
    {error, not_connected} = call(barrel_p2p_path_stats, srtt, [absent@nowhere]),
    ok = call(barrel_p2p_dist_gc, sweep_now, []),
    ok = call(barrel_p2p, set_log_level, [info]),
    {error, bad_level} = call(barrel_p2p, set_log_level, [loud]),
    ok = call(barrel_p2p, migrate_peer, [Other]),
    _ = call(barrel_p2p, migrate_peer, [absent@nowhere, #{}]).

keys(Other) ->
    {Key, _} = call(barrel_p2p_dist_auth, generate_keypair, []),
    {Second, _} = barrel_p2p_dist_auth:generate_keypair(),
    Friend = friend@nowhere,
    ok = call(barrel_p2p_dist_keys, store_key, [Friend, Key]),
    {error, invalid_key_size} = call(barrel_p2p_dist_keys, store_key, [Friend, <<"short">>]),
    ok = call(barrel_p2p_dist_keys, store_key_if_new, [Friend, Key]),
    {error, key_mismatch} = call(barrel_p2p_dist_keys, store_key_if_new, [Friend, Second]),
    {ok, Key} = call(barrel_p2p_dist_keys, lookup_key, [Friend]),
    {pinned, Key} = call(barrel_p2p_dist_keys, lookup_pin, [Friend]),
    true = call(barrel_p2p_dist_keys, is_trusted, [Friend, Key]),
    _ = call(barrel_p2p_dist_keys, list_trusted, []),
    _ = call(barrel_p2p_dist_keys, fingerprint, [Key]),
    _ = call(barrel_p2p_dist_keys, fingerprint_text, [Key]),
    ok = call(barrel_p2p_dist_keys, delete_key, [Friend]),
    {error, not_found} = call(barrel_p2p_dist_keys, lookup_key, [Friend]),
    not_pinned = call(barrel_p2p_dist_keys, lookup_pin, [Friend]),
    {ok, _} = call(barrel_p2p_dist_keys, lookup_key, [Other]),
    tofu = call(barrel_p2p_dist_keys, get_trust_mode, []),
    ok = call(barrel_p2p_dist_keys, set_trust_mode, [strict]),
    strict = call(barrel_p2p_dist_keys, get_trust_mode, []),
    ok = call(barrel_p2p_dist_keys, set_trust_mode, [tofu]).

groups(_) ->
    {error, not_started} = call(barrel_p2p_pg, publish, [absent, group, news]),
    {ok, _} = call(barrel_p2p_pg, start_link, []),
    {ok, _} = call(barrel_p2p_pg, start_link, [linked]),
    {ok, _} = call(barrel_p2p_pg, start, [scope]),
    {error, {already_started, _}} = call(barrel_p2p_pg, start, [scope]),
    %% each function of the default scope, and then of a named one
    lists:foreach(
        fun(Scope) ->
            {OfScope, _} = call(barrel_p2p_pg, monitor_scope, Scope),
            ok = call(barrel_p2p_pg, join, Scope ++ [group, self()]),
            message(OfScope, joined),
            ok = call(barrel_p2p_pg, demonitor, Scope ++ [OfScope]),
            {OfGroup, [_]} = call(barrel_p2p_pg, monitor, Scope ++ [group]),
            [[_] = call(barrel_p2p_pg, Function, Scope ++ [group]) || Function <- [get_members, get_local_members]],
            [[group] = call(barrel_p2p_pg, Function, Scope) || Function <- [which_groups, which_local_groups]],
            ok = call(barrel_p2p_pg, publish, Scope ++ [group, {news, 1}]),
            message(news),
            ok = call(barrel_p2p_pg, leave, Scope ++ [group, [self()]]),
            message(OfGroup, left),
            not_joined = call(barrel_p2p_pg, leave, Scope ++ [group, self()]),
            ok = call(barrel_p2p_pg, demonitor, Scope ++ [OfGroup])
        end,
        [[], [scope]]
    ),
    ok = call(barrel_p2p, join_group, [group, self()]),
    [_] = call(barrel_p2p, group_members, [group]),
    ok = call(barrel_p2p, publish, [group, {news, 2}]),
    message(news),
    ok = call(barrel_p2p_pg, publish, [pg, group, {news, 3}, #{via => tree}]),
    message(news),
    ok = call(barrel_p2p, leave_group, [group, self()]).

leaders(_) ->
    %% The first role depends on the time since the join.
    Lead = fun(Module, Arguments) ->
        {ok, _} = apply(Module, lead, Arguments),
        {ok, _} = cluster:poll({Module, fence, [job]}, ?WAIT_MS, 10),
        {error, _} = call(Module, lead, Arguments),
        {ok, _, _} = call(Module, leader, [job]),
        true = call(Module, is_leader, [job]),
        {ok, _} = call(Module, fence, [job]),
        [_] =
            case Arguments of
                [job, #{quorum := _}] -> call(barrel_p2p_leader, list, []);
                %% not compared, because the list shows the default quorum, which differs between the releases
                _ -> barrel_p2p_leader:list()
            end,
        ok = call(Module, resign, [job]),
        {error, no_leader} = call(Module, leader, [none]),
        {error, not_leader} = call(Module, fence, [none])
    end,
    Lead(barrel_p2p, [job]),
    Lead(barrel_p2p, [job, #{priority => 1, quorum => none}]),
    Lead(barrel_p2p_leader, [job, #{quorum => 2}]),
    Options = #{name => single, start => {?MODULE, start_child, [single]}},
    _ = call(barrel_p2p_singleton, child_spec, [Options]),
    {error, {missing_option, start}} = call(barrel_p2p_singleton, start_link, [#{name => single}]),
    {ok, Singleton} = call(barrel_p2p_singleton, start_link, [Options]),
    true = cluster:poll(fun() -> is_pid(barrel_p2p_singleton:whereis(single)) end, ?WAIT_MS, 10),
    true = is_pid(call(barrel_p2p_singleton, whereis, [single])),
    undefined = call(barrel_p2p_singleton, whereis, [none]),
    ok = gen_server:stop(Singleton).

placement(_) ->
    Key = own_key(),
    [
        begin
            _ = call(Module, place, [Key]),
            [_, _] = call(Module, owners, [Key, 3]),
            _ = call(Module, partition, [Key]),
            true = call(Module, is_owner, [Key])
        end
     || Module <- [barrel_p2p, barrel_p2p_shard]
    ],
    ok = call(barrel_p2p, subscribe_shard, []),
    message(barrel_p2p_shard),
    ok = call(barrel_p2p, unsubscribe_shard, []),
    [ok = call(barrel_p2p, Function, [self()]) || Function <- [subscribe_shard, unsubscribe_shard]],
    [ok = call(barrel_p2p_shard, Function, [self()]) || Function <- [subscribe, unsubscribe]],
    _ = call(barrel_p2p_shard, info, []),
    Options = #{start => {?MODULE, start_child, []}},
    _ = call(barrel_p2p_shard_children, child_spec, [Options]),
    {ok, Children} = call(barrel_p2p_shard_children, start_link, [Options]),
    true = cluster:poll(fun() -> barrel_p2p_shard_children:which_children(Children) =/= [] end, ?WAIT_MS, 10),
    [_ | _] = call(barrel_p2p_shard_children, which_children, [Children]),
    ok = gen_server:stop(Children).

%% Waits until both nodes take part, and returns a key that this one holds.
own_key() ->
    true = cluster:poll(fun() -> length(barrel_p2p:owners(key, 2)) =:= 2 end, ?WAIT_MS, 10),
    [Key | _] = [K || K <- lists:seq(1, 1000), barrel_p2p:place(K) =:= node()],
    true = cluster:poll({barrel_p2p, is_owner, [Key]}, ?WAIT_MS, 10),
    Key.

start_child(_Argument) ->
    gen_event:start_link().

reminders(_) ->
    {Key, Later} = {own_key(), erlang:system_time(millisecond) + 3600000},
    [
        begin
            ok = call(Module, remind, [Key, Later, payload]),
            ok = call(Module, remind_after, [Key, 3600000, #{amount => 1}]),
            {error, too_large} = call(Module, remind, [large, Later, binary:copy(<<"x">>, 100000)]),
            [_] = call(barrel_p2p_reminder, list, [10]),
            _ = call(barrel_p2p_reminder, stats, []),
            ok = call(Module, Cancel, [Key])
        end
     || {Module, Cancel} <- [{barrel_p2p, cancel_reminder}, {barrel_p2p_reminder, cancel}]
    ],
    ok = call(barrel_p2p, subscribe_reminders, []),
    ok = barrel_p2p:remind_after(Key, 0, payload),
    message(barrel_p2p_reminder),
    ok = call(barrel_p2p, unsubscribe_reminders, []),
    [ok = call(barrel_p2p, Function, [self()]) || Function <- [subscribe_reminders, unsubscribe_reminders]],
    [ok = call(barrel_p2p_reminder, Function, [self()]) || Function <- [subscribe, unsubscribe]].

discovery(Other) ->
    {ok, State} = call(barrel_p2p_discovery, init, [#{}]),
    {ok, Port} = barrel_p2p_dist:listen_port(),
    _ = call(barrel_p2p_discovery, register, [node(), Port, State]),
    {ok, _} = call(barrel_p2p_discovery, lookup, [Other, "127.0.0.1"]),
    {ok, [_ | _]} = call(barrel_p2p_discovery, list_nodes, ["127.0.0.1"]).

operation(Other) ->
    [_] = call(barrel_p2p_dist_keys, list_pins, []),
    [] = call(barrel_p2p_dist_keys, list_refused, []),
    {ok, _} = call(barrel_p2p_dist_keys, counts, []),
    [_] = call(barrel_p2p_dist_keys, present, []),
    [_] = call(barrel_p2p_dist_ctrl, channels, []),
    _ = call(barrel_p2p_text, line, ["two\nlines"]),
    ok = call(barrel_p2p_test_node, cut, [[]]),
    true = call(barrel_p2p, connect_node, [Other]),
    true = call(barrel_p2p, disconnect_node, [Other]),
    {error, up} = call(barrel_p2p, forget, [Other]),
    {error, not_found} = call(barrel_p2p, forget, [absent@nowhere]),
    true = cluster:poll(fun() -> barrel_p2p:ready() =:= ok end, ?WAIT_MS, 10),
    ok = call(barrel_p2p, ready, []),
    {ok, _} = call(barrel_p2p, drain, []),
    {ok, _} = call(barrel_p2p, drain, [#{timeout => ?WAIT_MS}]),
    {error, [_ | _]} = call(barrel_p2p, ready, []),
    ok = call(barrel_p2p, undrain, []),
    ok = call(barrel_p2p_endpoint, renew, []),
    ok = barrel_p2p:join(Other, #{await => ?WAIT_MS}).

directory(_) ->
    ok = call(barrel_p2p, set_member_tags, [#{role => <<"web">>}]),
    {error, invalid_tags} = call(barrel_p2p, set_member_tags, [#{role => 1.5}]),
    [_] = call(barrel_p2p, members, [#{tags => #{role => <<"web">>}}]),
    ok = call(barrel_p2p, resolve_name_conflicts, []),
    [] = call(barrel_p2p_pg, which_nodes, [pg, group]).

children(_) ->
    {error, not_a_child} = call(barrel_p2p, hand_over, [state]),
    _ = call(barrel_p2p, take_over, []),
    Hook = fun(_Step, _Id) -> ok end,
    Start = {test_counter, start_link, [Hook, counter]},
    {ok, Singleton} = barrel_p2p_singleton:start_link(#{name => counter, start => Start}),
    1 = call(barrel_p2p_singleton, call, [counter, add, ?WAIT_MS]),
    #{fence := _} = call(barrel_p2p_singleton, call, [counter, {run, fun barrel_p2p:take_over/0}, ?WAIT_MS]),
    {raised, exit, _} = call(barrel_p2p_singleton, call, [none, add, 1]),
    Options = #{ring => ring, partitions => 4, start => {test_counter, start_link, [Hook]}},
    {ok, Ring} = call(barrel_p2p_shard_children, start_link, [Options]),
    1 = call(barrel_p2p_shard_children, call, [ring, key, add, ?WAIT_MS]),
    {raised, exit, _} = call(barrel_p2p_shard_children, call, [none, key, add, 1]),
    Node = node(),
    Node = call(barrel_p2p_shard, place, [ring, key]),
    undefined = call(barrel_p2p_shard, place, [none, key]),
    [Node] = call(barrel_p2p_shard, owners, [ring, key, 2]),
    true = call(barrel_p2p_shard, is_owner, [ring, key]),
    _ = call(barrel_p2p_shard, partition, [ring, key]),
    ok = gen_server:stop(Ring),
    ok = gen_server:stop(Singleton).

queues(_) ->
    use_queue(barrel_p2p, subscribe_reminders, ack_reminder),
    use_queue(barrel_p2p_reminder, subscribe, ack).

use_queue(Module, Subscribe, Ack) ->
    Queue = #{queue => Module},
    ok = call(Module, remind_after, [daily, 3600000, payload, Queue#{every => 86400000}]),
    {error, exists} = call(Module, remind, [daily, 0, payload, Queue#{if_absent => true}]),
    {error, _} = call(Module, remind, [daily, 0, payload, Queue#{colour => red}]),
    {ok, _} = call(barrel_p2p_reminder, get, [Module, daily]),
    not_found = call(barrel_p2p_reminder, get, [daily]),
    ok = call(barrel_p2p_reminder, cancel, [Module, daily]),
    ok = call(Module, Subscribe, [self(), Queue]),
    ok = call(Module, remind, [job, 0, Module, Queue]),
    receive
        {barrel_p2p_reminder, job, Module, Fence} -> ok = call(Module, Ack, [job, Fence])
    after ?WAIT_MS -> error({no_message, job})
    end,
    ok = barrel_p2p:unsubscribe_reminders().

text(_) ->
    false = call(barrel_p2p_text, is_printable, [$\e]),
    "{a,1}" = call(barrel_p2p_text, term, [{a, 1}]),
    _ = call(barrel_p2p_text, value, [name]).

map_queries(_) ->
    {ok, _} = barrel_p2p:new_map(queried),
    ok = call(barrel_p2p_map, await, [queried, ?WAIT_MS]),
    {error, _} = call(barrel_p2p_map, await, [none, 0]),
    ok = call(barrel_p2p_map, put, [queried, key, 2, #{copies => 1}]),
    {error, _} = call(barrel_p2p_map, put, [queried, key, 3, #{colour => red}]),
    1 = call(barrel_p2p_map, size, [queried]),
    3 = call(barrel_p2p_map, fold, [queried, fun(key, Value, Sum) -> Sum + Value end, 1]),
    [key] = call(barrel_p2p_map, select, [queried, [{{'$1', 2}, [], ['$1']}]]),
    ok = call(barrel_p2p_map, remove, [queried, key, #{copies => 1}]).

kept_states(_) ->
    ok = call(barrel_p2p_singleton, discard_state, [counter]),
    ok = call(barrel_p2p_shard_children, discard_state, [ring, all]).

entities(_) ->
    Options = #{name => carts, module => compat_callbacks, store => memory, partitions => 4},
    #{id := _} = call(barrel_p2p_entity, child_spec, [Options]),
    {error, _} = call(barrel_p2p_entity, start_link, [Options#{colour => red}]),
    {ok, Host} = call(barrel_p2p_entity, start_link, [Options]),
    undefined = call(barrel_p2p_entity, whereis, [carts, key]),
    ok = call(barrel_p2p_entity, cast, [carts, key, {add, tea}]),
    [tea] = call(barrel_p2p_entity, call, [carts, key, items, ?WAIT_MS]),
    [tea] = call(barrel_p2p_entity, call, [carts, key, items]),
    {ok, []} = call(barrel_p2p_entity, losses, [carts]),
    {raised, exit, _} = call(barrel_p2p_entity, call, [none, key, items, 1]),
    true = is_pid(call(barrel_p2p_entity, whereis, [carts, key])),
    1 = call(barrel_p2p_entity, count, [carts]),
    ok = call(barrel_p2p_entity, delete, [carts, key]),
    ok = gen_server:stop(Host).

jobs(_) ->
    Options = #{queue => work, run => {compat_callbacks, run_job}, max_attempts => 1},
    #{id := _} = call(barrel_p2p_queue, child_spec, [Options]),
    {error, _} = call(barrel_p2p_queue, start_link, [#{queue => work}]),
    {ok, Worker} = call(barrel_p2p_queue, start_link, [Options]),
    ok = call(barrel_p2p_queue, add, [work, later, payload, #{delay => 3600000}]),
    {error, exists} = call(barrel_p2p_queue, add, [work, later, payload, #{if_absent => true}]),
    ok = call(barrel_p2p_queue, cancel, [work, later]),
    ok = call(barrel_p2p_queue, add, [work, bad, {fails_on, node()}]),
    true = cluster:poll(fun() -> barrel_p2p_reminder:list_set_aside(work, 1) =/= [] end, ?WAIT_MS, 10),
    [#{key := bad}] = call(barrel_p2p_reminder, list_set_aside, [work, 9]),
    ok = gen_server:stop(Worker),
    ok = call(barrel_p2p_reminder, retry, [work, bad]),
    not_found = call(barrel_p2p_reminder, retry, [work, later]).

stored_keys(_) ->
    {error, not_running} = call(barrel_p2p_entity, stored_keys, [orders]),
    Options = #{name => orders, module => compat_callbacks, partitions => 4, store => {map, orders}},
    {ok, Host} = barrel_p2p_entity:start_link(Options),
    {1, _} = barrel_p2p_entity:call(orders, key, {add, tea}, ?WAIT_MS),
    {ok, [key]} = call(barrel_p2p_entity, stored_keys, [orders]),
    ok = gen_server:stop(Host).

inline_jobs(_) ->
    Cron = #{key => nightly, schedule => "0 2 * * *", timezone => "Europe/Paris", payload => 1},
    Options = #{queue => inline, run => {compat_callbacks, run_job}},
    ok = barrel_p2p_queue:add(inline, due, payload, #{copies => 1}),
    ok = barrel_p2p_queue:add(inline, later, payload, #{delay => 3600000}),
    [_, _] = call(barrel_p2p_queue, list, [inline]),
    [#{key := later}] = call(barrel_p2p_queue, list, [inline, #{state => scheduled, limit => 9}]),
    {error, _} = call(barrel_p2p_queue, list, [inline, #{colour => red}]),
    {ok, [{due, _}]} = call(barrel_p2p_queue, run_now, [Options]),
    {ok, [{later, _}]} = call(barrel_p2p_queue, run_now, [Options, #{scheduled => true, keys => [later]}]),
    {ok, Worker} = call(barrel_p2p_queue, start_link, [Options#{cron => [Cron], quorum => majority}]),
    ok = gen_server:stop(Worker).

%% These nodes have no `ra'.
raft_errors(Other) ->
    #{id := _} = call(barrel_p2p_raft, child_spec, [#{name => shop, servers => [node()]}]),
    {error, {missing_option, servers}} = call(barrel_p2p_raft, start_link, [#{name => shop}]),
    [] = call(barrel_p2p_raft, groups, []),
    {error, Reason} = call(barrel_p2p_raft, info, [shop]),
    {error, Reason} = call(barrel_p2p_raft, add_server, [shop, Other, ?WAIT_MS]),
    {error, Reason} = call(barrel_p2p_raft, remove_server, [shop, Other, ?WAIT_MS]),
    {error, Reason} = call(barrel_p2p_raft, backup, [shop, "file"]),
    {error, Reason} = call(barrel_p2p_raft, restore, [shop, "file"]),
    {error, Reason} = call(barrel_p2p_raft, recover, [shop]),
    {error, Reason} = call(barrel_p2p_raft, drop, [shop, carts]),
    true = is_binary(call(barrel_p2p_raft, format_error, [Reason])).

page(_) ->
    Request = #{method => <<"GET">>, path => <<"/live">>, headers => []},
    {404, _, _} = call(barrel_p2p_page, respond_mounted, [Request#{path := <<"/none">>}, summary]),
    {200, _, {frames, Feed}} = call(barrel_p2p_page, respond_mounted, [Request, summary]),
    <<"{", _/binary>> = call(barrel_p2p_page, fold_frames, [fun(Frame, none) -> {halt, Frame} end, none, Feed]).

identity(_) ->
    Dir = filename:absname("spare_keys"),
    {Public, Secret} = barrel_p2p_dist_auth:generate_keypair(),
    ok = call(barrel_p2p_dist_auth, ensure_keypair, []),
    {ok, _} = call(barrel_p2p_dist_auth, get_public_key, []),
    ok = call(barrel_p2p_dist_auth, save_keypair, [Dir, Public, Secret]),
    {ok, Public, Secret} = call(barrel_p2p_dist_auth, load_keypair, [Dir]),
    {error, _} = call(barrel_p2p_dist_auth, load_keypair, [filename:absname("missing")]),
    {ok, _} = call(barrel_p2p_rotate, rotate_identity, [#{key_dir => Dir}]),
    {ok, _} = call(barrel_p2p_rotate, rotate_identity, []),
    {ok, _} = call(barrel_p2p_rotate, rotate_cert, []),
    _ = call(barrel_p2p_rotate, rotate_cert, [#{cert_dir => Dir}]).

leave(_) ->
    ok = call(barrel_p2p, leave, []).

test_cluster(_) ->
    {ok, Single} = call(barrel_p2p_test_cluster, start, [1]),
    ok = call(barrel_p2p_test_cluster, stop, [Single]),
    {ok, Cluster} = call(barrel_p2p_test_cluster, start, [2, #{name => inner}]),
    [First, Second] = call(barrel_p2p_test_cluster, nodes, [Cluster]),
    _ = call(barrel_p2p_test_cluster, dir, [Cluster]),
    _ = call(barrel_p2p_test_cluster, os_pid, [Cluster, First]),
    {ok, Third} = call(barrel_p2p_test_cluster, add_node, [Cluster]),
    ok = call(barrel_p2p_test_cluster, await_members, [Cluster, ?WAIT_MS]),
    ok = call(barrel_p2p_test_cluster, await_members, [Cluster, [First, Second, Third], ?WAIT_MS]),
    First = call(barrel_p2p_test_cluster, call, [Cluster, First, fun erlang:node/0, []]),
    First = call(barrel_p2p_test_cluster, call, [Cluster, First, erlang, node, []]),
    ok = call(barrel_p2p_test_cluster, await, [Cluster, First, {erlang, is_atom, [ok]}, ?WAIT_MS]),
    ok = call(barrel_p2p_test_cluster, cut_direct, [Cluster, [[First], [Second]]]),
    ok = call(barrel_p2p_test_cluster, partition, [Cluster, [[First], [Second]]]),
    ok = call(barrel_p2p_test_cluster, heal, [Cluster]),
    ok = call(barrel_p2p_test_cluster, suspend_node, [Cluster, Second]),
    ok = call(barrel_p2p_test_cluster, resume_node, [Cluster, Second]),
    ok = call(barrel_p2p_test_cluster, kill_node, [Cluster, Second]),
    [First, Third] = call(barrel_p2p_test_cluster, running, [Cluster]),
    ok = call(barrel_p2p_test_cluster, restart_node, [Cluster, Second]),
    ok = call(barrel_p2p_test_cluster, stop_node, [Cluster, Third]),
    ok = call(barrel_p2p_test_cluster, restart_node, [Cluster, Third, #{applications => []}]),
    ok = call(barrel_p2p_test_cluster, stop, [Cluster]).

%%%===================================================================
%%% barrel_p2p_replica
%%%===================================================================

replica_merge_delta(Name, Delta) ->
    [{test, Pid}] = ets:lookup(Name, test),
    Pid ! {merged, Delta},
    ok.

replica_apply_full_sync(_Name, _Snapshot) -> ok.

replica_full_sync_snapshot(_Name) -> empty.

replica_remove_node(_Name, _Node) -> ok.

%%%===================================================================
%%% Recording
%%%===================================================================

call(Module, Function, Arguments) ->
    Result =
        try
            apply(Module, Function, Arguments)
        catch
            Class:Reason -> {raised, Class, Reason}
        end,
    record({Module, Function, length(Arguments)}, Result),
    Result.

%% The next message whose first element is `Kind'.
message(Kind) ->
    message(Kind, Kind).

%% The same, recorded under `Name'.
message(Kind, Name) ->
    receive
        Message when element(1, Message) =:= Kind -> record({message, Name}, Message)
    after ?WAIT_MS -> error({no_message, Name})
    end.

record(What, Term) ->
    put(?CALLS, [{What, shape(Term)} | get(?CALLS)]).

%% Replaces the values that differ between runs by their type.
shape(Term) when is_number(Term) -> number;
shape(Term) when is_binary(Term) -> binary;
shape(Term) when is_pid(Term) -> pid;
shape(Term) when is_reference(Term) -> reference;
shape(Term) when is_port(Term) -> port;
shape(Term) when is_function(Term) -> function;
shape(Term) when is_map(Term) -> maps:map(fun(_, Value) -> shape(Value) end, Term);
shape(Term) when is_tuple(Term) -> list_to_tuple([shape(Element) || Element <- tuple_to_list(Term)]);
shape([_ | _] = Term) ->
    case io_lib:printable_unicode_list(Term) of
        true -> string;
        false when length(Term) >= 0 -> {list, lists:usort([shape(Element) || Element <- Term])}
    end;
shape(Term) -> Term.

%% Whether `New' is compatible with `Old'. A map value of `undefined' matches any shape.
is_compatible(Same, Same) ->
    true;
is_compatible(Old, New) when is_map(Old), is_map(New) ->
    lists:all(
        fun({Key, Value}) ->
            case New of
                #{Key := undefined} -> true;
                #{Key := Now} -> Value =:= undefined orelse is_compatible(Value, Now);
                #{} -> false
            end
        end,
        maps:to_list(Old)
    );
is_compatible([], {list, _}) ->
    true;
is_compatible({list, Old}, {list, New}) ->
    lists:all(fun(Shape) -> lists:any(fun(Now) -> is_compatible(Shape, Now) end, New) end, Old);
is_compatible(Old, New) when is_tuple(Old), tuple_size(Old) =:= tuple_size(New) ->
    lists:all(fun({Was, Is}) -> is_compatible(Was, Is) end, lists:zip(tuple_to_list(Old), tuple_to_list(New)));
is_compatible(_, _) ->
    false.
