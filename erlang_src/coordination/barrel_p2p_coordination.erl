%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Connects leaders, placement and reminders with {@link barrel_p2p_lifecycle}.
%%%
%%% A node that has not joined its contacts sees no other candidate and no other owner, so it would take everything.
%%% It therefore does not act while {@link barrel_p2p_join_status} says `joining', nor before it has seen `min_members'.
%%% Singletons, shard children and reminders also wait for {@link barrel_p2p_join_wait} and for their data.
%%%
%%% The module also holds the counters of leadership, placement and reminders. The functions run in the caller.
-module(barrel_p2p_coordination).

%% API
-export([status/0, waits_for/0, count/1, counts/0]).
%% Internal
-export([create_table/0, refresh/0, update/0, await_entries/0, count_leaving/1, set_ready/1, was_ready/1]).
-export([note_limit/0, reset_readiness/0]).

-export_type([status/0, counter/0, wait/0]).

%% A `draining' node acts only if no other node can. A node that is `joining' or has `left' does not act.
-type status() :: joining | active | draining | left.
-type counter() :: elections | expired_leases | forced_elections | acquired_partitions | forced_partitions | fired_reminders
    | retried_reminders | reminder_crashes | failed_children | lost_states.
-type wait() :: barrel_p2p_join_wait:reason() | {syncing, [barrel_p2p_map:name(), ...]}.

%% {counter(), Count}, and {Flag, boolean()}. All rows exist from the start, so the size is constant.
-define(TABLE, ?MODULE).
-define(REMINDERS, barrel_p2p_reminders).
-define(COUNTERS, [elections, expired_leases, forced_elections, acquired_partitions, forced_partitions, fired_reminders, retried_reminders,
    reminder_crashes, failed_children, lost_states]).
-define(FLAGS, [limit_reached, {ready, data}, {ready, leases}, {ready, cookie}]).

%% @doc Returns the state of this node in the terms that all versions exchange.
%% Raises `badarg' if the application is not running.
-spec status() -> status().
status() ->
    case barrel_p2p_lifecycle:state() of
        shut_out -> left;
        syncing -> active;
        working -> active;
        State -> State
    end.

%% @doc Returns why this node lacks the data for its work. Raises `badarg' if the application is not running.
-spec waits_for() -> [wait()].
waits_for() ->
    Configured = [Name || {Name, _} <- barrel_p2p_config:get(replicated_maps)],
    Open = [Name || Name <- [?REMINDERS | Configured], barrel_p2p_map_sup:find_table(Name) =/= error],
    Used = [?REMINDERS || may_use_reminders()],
    Unsynced = [Name || Name <- lists:usort(Open ++ Used), not barrel_p2p_map_mark:is_synced(Name)],
    barrel_p2p_join_wait:reasons() ++ [{syncing, Unsynced} || Unsynced =/= []].

may_use_reminders() ->
    case barrel_p2p_entries_table:list(barrel_p2p_entries:space(reminders, <<>>)) of
        [] -> is_set(limit_reached) andalso not barrel_p2p_lifecycle:can_work() andalso may_lack_entries();
        _ -> true
    end.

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
    true = ets:insert(?TABLE, [{Counter, 0} || Counter <- ?COUNTERS] ++ [{Flag, false} || Flag <- ?FLAGS]),
    _ = barrel_p2p_lifecycle:handle_event({progress, progress([])}),
    ok.

%% @private Makes the servers of coordination read the status and the name of this node again.
-spec refresh() -> ok.
refresh() ->
    Servers = [barrel_p2p_candidates, barrel_p2p_shard_server, barrel_p2p_rings, barrel_p2p_ownership, barrel_p2p_reminder_server],
    lists:foreach(fun(Server) -> gen_server:cast(Server, refresh) end, Servers).

%% @private Reports the progress of the join to the lifecycle, and returns {@link waits_for/0}. Only the
%% process `barrel_p2p_gossip' calls this.
-spec update() -> [wait()].
update() ->
    Waits = waits_for(),
    Transition = barrel_p2p_lifecycle:handle_event({progress, progress(Waits)}),
    ok = keep_readiness(Transition),
    ok = refresh(),
    Waits.

progress(Waits) ->
    IsHeldBack = barrel_p2p_join_wait:missing_members() > 0 orelse is_token_refused(Waits),
    case {barrel_p2p_join_status:status(), barrel_p2p_join_wait:epoch(), Waits} of
        {joined, _, _} when IsHeldBack -> joining;
        {joined, waiting, _} -> searching;
        {joined, _, [_ | _]} -> lacks_data;
        {joined, _, []} -> has_data;
        {Status, _, _} -> Status
    end.

is_token_refused([{refused_by, Refusals} | _]) ->
    Codes = [Code || {_Contact, {auth, {refused, Code}}} <- Refusals],
    lists:any(fun barrel_p2p_token:is_refusal/1, Codes) andalso not barrel_p2p_lifecycle:can_work();
is_token_refused(_Waits) ->
    false.

%% A node that had its data after its boot was ready, whether or not it was asked.
keep_readiness({working, After}) when After =/= working ->
    case init:get_status() of
        {_, started} -> set_ready(data);
        _ -> ok
    end;
keep_readiness(_Transition) ->
    ok.

%% @private Counts the callers that are stopping this node or leaving. The status is `left' while there are any.
-spec count_leaving(1 | -1) -> ok.
count_leaving(Change) ->
    ok = barrel_p2p_lifecycle:count_leaving(Change),
    refresh().

%% @private Makes readiness wait for the data again, as after a start.
-spec reset_readiness() -> ok.
reset_readiness() ->
    true = ets:insert(?TABLE, {{ready, data}, false}),
    ok.

%% @private Records that this node has been ready, so that its data, leases or cookie no longer make it unready.
-spec set_ready(data | leases | cookie) -> ok.
set_ready(Subject) ->
    true = ets:insert(?TABLE, {{ready, Subject}, true}),
    ok.

%% @private Whether the subject no longer counts for readiness. Reminders that are first used after the sync do not.
-spec was_ready(data | leases | cookie) -> boolean().
was_ready(Subject) ->
    is_set({ready, Subject}) orelse Subject =:= data andalso barrel_p2p_lifecycle:can_start().

is_set(Flag) ->
    ets:lookup(?TABLE, Flag) =:= [{Flag, true}].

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
