%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Connects leaders, placement and reminders with {@link barrel_p2p_lifecycle}.
%%%
%%% A node that has not joined its contacts sees no other candidate and no other owner, so it would take everything.
%%% The lifecycle therefore says when it may act. Singletons, shard children and reminders also wait for their data.
%%%
%%% The module also holds the counters of leadership, placement and reminders. The functions run in the caller.
-module(barrel_p2p_coordination).

%% API
-export([status/0, is_used/0, has_work/0, waits_for/0, count/1, counts/0]).
-export([uses_leases/0, set_uses_leases/1, uses_majority/0, note_majority/0]).
%% Internal
-export([create_table/0, add_server/1, refresh/0, unsynced_maps/0, count_leaving/1, note_limit/0]).

-export_type([status/0, counter/0, wait/0]).

%% A `draining' node acts only if no other node can. A node that is `joining' or has `left' does not act.
-type status() :: joining | active | draining | left.
-type counter() :: elections | expired_leases | forced_elections | acquired_partitions | forced_partitions | fired_reminders
    | retried_reminders | reminder_crashes | failed_children | lost_states.
-type wait() :: barrel_p2p_lifecycle_machine:wait() | {syncing, [barrel_p2p_map:name(), ...]}.

%% {counter(), Count}, `limit_reached' and `uses_leases' exist from the start; `uses_majority' from its first use.
-define(TABLE, ?MODULE).
-define(REMINDERS, barrel_p2p_reminders).
-define(COUNTERS, [elections, expired_leases, forced_elections, acquired_partitions, forced_partitions, fired_reminders, retried_reminders,
    reminder_crashes, failed_children, lost_states]).

%% @doc Returns the state of this node in the terms that the nodes exchange.
%% Raises `badarg' if the application is not running.
-spec status() -> status().
status() ->
    case barrel_p2p_lifecycle:state() of
        shut_out -> left;
        syncing -> active;
        working -> active;
        State -> State
    end.

%% @doc Whether the application on this node has a map, reminders, a candidate, a ring or entities.
-spec is_used() -> boolean().
is_used() ->
    barrel_p2p_map_sup:pids() =/= [] orelse has_work().

%% @doc Like {@link is_used/0}, but the maps of the application do not count.
-spec has_work() -> boolean().
has_work() ->
    IsUsed = fun(Server) -> erlang:function_exported(Server, is_used, 0) andalso Server:is_used() end,
    barrel_p2p_map_sup:find_table(?REMINDERS) =/= error orelse
        lists:any(IsUsed, barrel_p2p_listeners:names(?MODULE)).

%% @doc Whether a reachable node has a candidate with a quorum, or had one since the application started.
-spec uses_leases() -> now | earlier | never.
uses_leases() ->
    case barrel_p2p_ets:lookup(?TABLE, uses_leases) of
        [{_, When}] -> When;
        [] -> never
    end.

%% @doc Sets that fact.
-spec set_uses_leases(now | earlier) -> ok.
set_uses_leases(When) ->
    true = ets:insert(?TABLE, {uses_leases, When}),
    ok.

%% @doc Whether something on this node has asked for a majority since the application started.
-spec uses_majority() -> boolean().
uses_majority() ->
    barrel_p2p_ets:lookup(?TABLE, uses_majority) =/= [].

%% @doc Sets that fact.
-spec note_majority() -> first | again.
note_majority() ->
    case ets:insert_new(?TABLE, {uses_majority, true}) of
        true -> first;
        false -> again
    end.

%% @doc Returns why this node lacks the data for its work. Raises `badarg' if the application is not running.
-spec waits_for() -> [wait()].
waits_for() ->
    case unsynced_maps() of
        [] -> barrel_p2p_lifecycle:waits_for();
        Unsynced -> barrel_p2p_lifecycle:waits_for() ++ [{syncing, Unsynced}]
    end.

%% @private Returns the maps that work needs, and that lack their first sync.
-spec unsynced_maps() -> [barrel_p2p_map:name()].
unsynced_maps() ->
    Configured = [Name || {Name, _} <- barrel_p2p_config:get(replicated_maps)],
    Open = [Name || Name <- [?REMINDERS | Configured], barrel_p2p_map_sup:find_table(Name) =/= error],
    Needed =
        case may_use_reminders() of
            true -> [?REMINDERS | Open];
            false -> Open
        end,
    [Name || Name <- lists:usort(Needed), not barrel_p2p_map_mark:is_synced(Name)].

may_use_reminders() ->
    case barrel_p2p_entries_table:list(barrel_p2p_entries:space(reminders, <<>>)) of
        [] -> has_reached_limit() andalso not barrel_p2p_lifecycle:can_work() andalso may_lack_entries();
        _ -> true
    end.

has_reached_limit() ->
    ets:lookup_element(?TABLE, limit_reached, 2).

%% Every member announces the use of reminders, so one member in the directory is enough.
may_lack_entries() ->
    Refusals = barrel_p2p_gossip:refusals(),
    lists:member(remote_names, Refusals) orelse
        (lists:member(member, Refusals) andalso barrel_p2p_directory:size() =:= 0).

%% @private Records that the gossip node has refused something, and has to be asked about that.
-spec note_limit() -> ok.
note_limit() ->
    true = ets:insert(?TABLE, {limit_reached, true}),
    ok.

%% @doc Adds one to a counter.
-spec count(counter()) -> ok.
count(Counter) ->
    try ets:update_counter(?TABLE, Counter, 1) of
        _ -> ok
    catch
        %% a child can outlive the application
        error:badarg -> ok
    end.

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
    true = ets:insert(?TABLE, [{limit_reached, false}, {uses_leases, never}]),
    ok.

%% @private Makes the servers of coordination read the status and the name of this node again.
-spec refresh() -> ok.
refresh() ->
    barrel_p2p_listeners:cast(?MODULE, refresh).

%% @private Adds a server, which has the name of its module and then gets the cast `refresh'. If that
%% module exports `is_used/0', the result counts for {@link is_used/0}.
-spec add_server(module()) -> ok.
add_server(Server) ->
    barrel_p2p_listeners:add(?MODULE, Server).

%% @private Counts the callers that are stopping this node or leaving. The status is `left' while there are any.
-spec count_leaving(1 | -1) -> ok.
count_leaving(Change) ->
    ok = barrel_p2p_lifecycle:report({leaving, Change}),
    refresh().
