%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether this node may lead, own partitions and fire reminders.
%%%
%%% A node that has not joined its contacts sees no other candidate and no other owner, so it would take everything.
%%% It therefore does not act while {@link barrel_p2p_join_status} says `joining'.
%%%
%%% The module also holds the counters of leadership, placement and reminders. The functions run in the caller.
-module(barrel_p2p_coordination).

%% API
-export([status/0, can_work/0, count/1, counts/0]).
%% Internal
-export([create_table/0, refresh/0, await_entries/0]).

-export_type([status/0, counter/0]).

%% A `draining' node acts only if no other node can. A node that is `joining' or has `left' does not act.
-type status() :: joining | active | draining | left.
-type counter() :: elections | expired_leases | forced_elections | acquired_partitions | forced_partitions | fired_reminders
    | failed_children.

%% {counter(), Count}
-define(TABLE, ?MODULE).
-define(COUNTERS, [elections, expired_leases, forced_elections, acquired_partitions, forced_partitions, fired_reminders, failed_children]).

%% @doc Returns the status of this node. Raises `badarg' if the application is not running.
-spec status() -> status().
status() ->
    case {barrel_p2p_join_status:status(), barrel_p2p_drain_flag:is_set()} of
        {joined, false} -> active;
        {joined, true} -> draining;
        {Outside, _} -> Outside
    end.

%% @doc Whether singletons, shard children and reminders may start on this node.
-spec can_work() -> boolean().
can_work() ->
    lists:member(status(), [active, draining]).

%% @doc Adds one to a counter.
-spec count(counter()) -> ok.
count(Counter) ->
    _ = ets:update_counter(?TABLE, Counter, 1),
    ok.

%% @doc Returns the counts since the application started, or zeros if it is not running.
-spec counts() -> #{counter() => non_neg_integer()}.
counts() ->
    try
        maps:from_list([{Counter, ets:lookup_element(?TABLE, Counter, 2)} || Counter <- ?COUNTERS])
    catch
        error:badarg -> maps:from_keys(?COUNTERS, 0)
    end.

%% @private The supervisor of the application calls this and owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    true = ets:insert(?TABLE, [{Counter, 0} || Counter <- ?COUNTERS]),
    ok.

%% @private Makes the servers of coordination read the status and the name of this node again.
-spec refresh() -> ok.
refresh() ->
    Servers = [barrel_p2p_candidates, barrel_p2p_shard_server, barrel_p2p_rings, barrel_p2p_ownership, barrel_p2p_reminder_server],
    lists:foreach(fun(Server) -> gen_server:cast(Server, refresh) end, Servers).

%% @private Returns when leadership has handled the internal entries that have arrived so far.
-spec await_entries() -> ok.
await_entries() ->
    _ = barrel_p2p_entries:stats(),
    try
        barrel_p2p_candidates:sync()
    catch
        %% coordination has stopped, or restarts with a snapshot of the entries
        exit:{_, {gen_server, call, _}} -> ok
    end.
