%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The roster: which nodes take part in coordination, and which of them vote or drain.
%%%
%%% Reads are ETS lookups in the caller. The lists are empty if the application is not running.
%%%
%%% Nodes send these facts in their entry of the default ring, and a space of entries
%%% has one subscriber. So {@link update/1} runs in the process of that ring.
-module(barrel_p2p_voter_roster).

%% API
-export([participants/0, grantors/0, departing/0, draining/0, working/0, since/2]).
%% Internal
-export([create_table/0, own_facts/0, update/1]).

%% {participants | grantors | departing | draining | working, [node()]}
-define(TABLE, ?MODULE).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the reachable nodes that support placement, leases and reminders, this one first.
-spec participants() -> [node()].
participants() ->
    read(participants, []).

%% @doc Returns the {@link participants/0} that a quorum asks: those that match the key `voters'. Beside
%% the previous release, new ones are left out until they are admitted.
-spec grantors() -> [node()].
grantors() ->
    Uncounted = barrel_p2p_previous_roster:refused() ++ barrel_p2p_previous_roster:on_probation(),
    read(grantors, []) -- Uncounted.

%% @doc Returns the other participants that drain or leave.
-spec departing() -> [node()].
departing() ->
    read(departing, []).

%% @doc Returns those of {@link departing/0} that still take work which no other node can.
-spec draining() -> [node()].
draining() ->
    read(draining, []).

%% @doc Returns the other participants that may run children and reminders.
-spec working() -> [node()].
working() ->
    read(working, []).

%% @doc Returns `since' for a new candidacy or member of a ring. It is younger than all that its node sees, even if the clock is behind.
-spec since(ClockUs :: non_neg_integer(), Others :: [#{since := integer(), _ => _}]) -> non_neg_integer().
since(ClockUs, Others) ->
    lists:max([ClockUs | [Since + 1 || #{since := Since} <- Others]]).

read(Key, Default) ->
    try ets:lookup(?TABLE, Key) of
        [{_, Value}] -> Value;
        [] -> Default
    catch
        %% the application is not running
        error:badarg -> Default
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% @private The supervisor of the application owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    barrel_p2p_previous_roster:create_table().

%% @private Returns the keys that the roster adds to the entry of this node.
-spec own_facts() -> #{draining := boolean(), binary() => term()}.
own_facts() ->
    Facts = barrel_p2p_previous_roster:own_facts(),
    Facts#{draining => barrel_p2p_lifecycle:is_draining()}.

%% @private Replaces the roster, given the entries of all other nodes.
-spec update([{node(), barrel_p2p_ring_default_entries:entry()}]) -> ok.
update(Entries) ->
    Participants = [node() | [Node || {Node, _} <- Entries]],
    ok = barrel_p2p_previous_roster:update(Entries),
    true = ets:insert(?TABLE, [
        {participants, Participants},
        {grantors, lists:filter(fun barrel_p2p_remembered:is_voter/1, Participants)},
        {departing, [Node || {Node, Entry} <- Entries, is_departing(Entry)]},
        {working, [Node || {Node, #{working := true}} <- Entries]},
        {draining, [Node || {Node, #{draining := true, working := true}} <- Entries]}
    ]),
    ok.

is_departing(#{draining := true}) -> true;
is_departing(#{status := Status}) -> Status =:= draining orelse Status =:= left.
