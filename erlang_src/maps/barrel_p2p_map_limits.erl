%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Records, logs and explains the limits that a map has reached on this node.
%%%
%%% A <em>limit</em> lasts until its cause is gone. An <em>incident</em> happens at one moment. The
%%% functions run in the caller.
-module(barrel_p2p_map_limits).

%% API
-export([update/2, current/1, report/2, recent/1, explain/1]).

-export_type([incident/0]).

-type incident() ::
    removals | missed_removals | writes_full | writes_busy | silent | source_awaited | source_lost.

%% The least interval between two log entries about the same subject.
-define(LOG_INTERVAL_MS, 60000).
%% For how long after its last log entry an incident counts as recent.
-define(RECENT_MS, 300000).

%% @doc Applies a report of the gossip node, and logs what is new.
-spec update(barrel_p2p_map_sup:label(), [barrel_p2p_map:limit() | removals | missed_removals]) -> ok.
update(Name, Reported) ->
    lists:foreach(fun(Subject) -> report(Name, Subject) end, Reported -- current(Name)),
    barrel_p2p_map_sup:set_note(Name, limits, Reported -- [removals, missed_removals]).

%% @doc Returns the limits that a map is at.
-spec current(barrel_p2p_map_sup:label()) -> [barrel_p2p_map:limit()].
current(Name) ->
    case barrel_p2p_map_sup:find_note(Name, limits) of
        {ok, Limits} -> Limits;
        error -> []
    end.

%% @doc Logs a limit or an incident, at most once a minute.
-spec report(barrel_p2p_map_sup:label(), barrel_p2p_map:limit() | incident()) -> ok.
report(Name, Subject) ->
    case was_logged(Name, Subject, ?LOG_INTERVAL_MS) of
        true ->
            ok;
        false ->
            {Level, What, Remedy} = explain(Subject),
            barrel_p2p_log:report(Level, "a map " ++ What, #{map => Name, remedy => Remedy}),
            barrel_p2p_map_sup:set_note(Name, Subject, barrel_p2p_time:now_ms())
    end.

%% @doc Returns the incidents of the last five minutes.
-spec recent(barrel_p2p_map_sup:label()) -> [incident()].
recent(Name) ->
    IsRecent = fun(Incident) -> was_logged(Name, Incident, ?RECENT_MS) end,
    lists:filter(IsRecent, [removals, writes_full, writes_busy, silent, source_awaited, source_lost]).

was_logged(Name, Subject, WithinMs) ->
    case barrel_p2p_map_sup:find_note(Name, Subject) of
        {ok, Time} -> barrel_p2p_time:now_ms() - Time < WithinMs;
        error -> false
    end.

%% @doc Returns the texts for the log and for `doctor'. `What' continues a sentence about the map.
-spec explain(barrel_p2p_map:limit() | incident()) ->
    {barrel_p2p_finding:level(), What :: string(), Remedy :: string()}.
explain(full) ->
    {error, "lacks entries of other nodes, because it is full on this node",
        "remove entries, or divide them among several maps; the node then fetches the rest"};
explain(logs) ->
    {error, "lacks entries of other nodes, because 4,000,000 starts of nodes have written to it",
        "copy its entries into a map with a new name, and delete this one on all nodes"};
explain(clock_ahead) ->
    {error, "lacks entries of other nodes, because too many have a time in the future",
        "set the clocks of all nodes by NTP; the entries arrive when this node's clock is within"
        " max_clock_drift_ms of their time"};
explain(slow_sync) ->
    {error, "lacks entries of other nodes, because checking its old entries takes too long",
        "give this node a faster line, or use a longer tombstone_ttl_ms on all nodes"};
explain(registry) ->
    {error, "is not announced to other nodes, because the registry is full",
        "unregister names, or raise max_names; until then new nodes"
        " do not fetch the map from this node, and it confirms no copies"};
explain(removals) ->
    {warning, "has forgotten removals before tombstone_ttl_ms, because it had too many",
        "divide the keys among several maps, or use a shorter tombstone_ttl_ms on all nodes; a"
        " node that is cut off now can bring removed keys back"};
explain(missed_removals) ->
    {error, "may show removed keys, because a node has returned after their removals were forgotten",
        "run barrel_p2p doctor on this node, which names that node and says what to check"};
explain(writes_full) ->
    {warning, "has refused writes with {error, full}",
        "remove entries, or divide them among several maps; if removals are refused, make the file"
        " of the stores readable"};
explain(writes_busy) ->
    {notice, "has had more writes at once than this node or its disk can queue",
        "repeat a write after {error, busy}, as barrel_p2p_map:put/4 does until its timeout"};
explain(source_awaited) ->
    {error, "waits for its entries, because the last member that kept it has gone",
        "start that member again with its disk; if that is lost, barrel_p2p force-start goes on with"
        " the entries that have arrived"};
explain(source_lost) ->
    {error, "may lack entries, because the last member that kept it has gone during the first sync",
        "start that member again if it has the map on its disk, or restore a backup; stop a node"
        " only when its successor is ready"};
explain(silent) ->
    {warning, "waits for its first sync, because a member that keeps it does not send the entries",
        "make the members that keep the map reachable from this node, directly or by a relay; if one is"
        " gone for good, barrel_p2p forget ends the wait without its entries"}.
