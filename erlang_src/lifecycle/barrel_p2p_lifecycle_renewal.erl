%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The wait of a renewed node for the members whose tokens have ended too. A pure part of
%%% {@link barrel_p2p_lifecycle_machine}.
%%%
%%% When all tokens have ended, each node keeps the states of its children and its last writes. The first
%%% nodes that are renewed would start those children empty, so they wait while the others answer
%%% and no member works. A node that cannot be dialled answers only the member that it dials, so the
%%% waiting nodes broadcast that they have had answers.
-module(barrel_p2p_lifecycle_renewal).

%% API
-export([new/0, handle_event/3, awaited/1, has_begun/1, check_ms/0]).

-export_type([wait/0, awaited/0, event/0, effect/0, facts/0]).

%% `strangers': nodes whose handshakes fail for an ended token, while this node knows no member.
-type awaited() :: [node()] | strangers.
-type facts() :: #{
    %% the handshakes that have failed for an ended token
    refusals := non_neg_integer(),
    %% all members, those that may need a token, and those that work
    known := [node()],
    missing := [node()],
    working := [node()],
    %% the named contacts that are no members
    contacts := [node()]
}.
-type event() ::
    {await, awaited(), Refusals :: non_neg_integer()}
    | {check, facts()}
    %% a member is up; a dial has ended in a refusal; another waiting node has had an answer
    | {returned | answered, node()} | reported.
-type effect() :: {dial, [node()]} | report_unrenewed.

-record(wait, {
    awaited :: awaited(),
    %% when a member last returned, when one answered, and when a node last broadcast that
    returned_at :: integer(),
    answered_at :: integer(),
    reported_at :: integer(),
    %% as of the last check
    refusals :: non_neg_integer(),
    working = [] :: [node()],
    dials = 0 :: non_neg_integer()
}).

-opaque wait() :: not_begun | #wait{}.

-define(CHECK_MS, 2000).
%% Longer than a dial that gets no answer.
-define(SILENT_MS, 30000).
%% The least time between two broadcasts.
-define(REPORT_MS, 6000).
%% A machine that is not meant to return must not stop the cluster for good.
-define(LONGEST_MS, 600000).
%% The nodes that are dialled at a check.
-define(MAX_DIALS, 8).

%% @doc Returns a wait that has not begun.
-spec new() -> wait().
new() ->
    not_begun.

%% @doc Returns the nodes that have yet to return.
-spec awaited(wait()) -> awaited().
awaited(not_begun) -> [];
awaited(#wait{awaited = Awaited}) -> Awaited.

%% @doc Whether the node waits, or has waited.
-spec has_begun(wait()) -> boolean().
has_begun(Wait) ->
    Wait =/= not_begun.

%% @doc Returns the interval of the event `check'.
-spec check_ms() -> pos_integer().
check_ms() ->
    ?CHECK_MS.

%% @doc Applies an event.
-spec handle_event(Now :: integer(), event(), wait()) -> {[effect()], wait()}.
handle_event(Now, {await, Awaited, Refusals}, _Wait) when Awaited =/= [] ->
    {[], #wait{
        awaited = Awaited, refusals = Refusals, returned_at = Now, answered_at = Now, reported_at = Now
    }};
handle_event(Now, Event, #wait{awaited = Awaited} = Wait) when Awaited =/= [] ->
    handle_waiting(Now, Event, Wait);
handle_event(_Now, _Event, Wait) ->
    {[], Wait}.

handle_waiting(Now, {returned, _Node}, #wait{awaited = strangers} = Wait) ->
    {[], Wait#wait{returned_at = Now}};
handle_waiting(Now, {returned, Node}, #wait{awaited = Nodes} = Wait) ->
    case lists:delete(Node, Nodes) of
        Nodes -> {[], Wait};
        Others -> {[], Wait#wait{awaited = Others, returned_at = Now, answered_at = Now}}
    end;
handle_waiting(Now, {answered, Node}, #wait{awaited = Awaited} = Wait) ->
    case is_list(Awaited) andalso lists:member(Node, Awaited) of
        true -> {[], Wait#wait{answered_at = Now}};
        false -> {[], Wait}
    end;
handle_waiting(Now, reported, Wait) ->
    {[], Wait#wait{answered_at = Now, reported_at = Now}};
handle_waiting(Now, {check, #{refusals := Refusals, working := Working} = Facts}, Before) ->
    {Reports, Wait} = note_refusals(Now, Refusals, Before),
    case has_ended(Now, Working, Wait) of
        true ->
            {Reports, Wait#wait{awaited = []}};
        false ->
            Awaited = update_awaited(Wait#wait.awaited, Facts),
            Dials = select_dials(Awaited, Wait#wait.dials, Facts),
            Next = Wait#wait{awaited = Awaited, working = Working, dials = Wait#wait.dials + length(Dials)},
            {Reports ++ [{dial, Dials}], Next}
    end;
handle_waiting(_Now, {await, [], _Refusals}, Wait) ->
    {[], Wait}.

%% A member that has just returned may still show that it works, so that counts only at two checks
%% in a row.
has_ended(Now, Working, #wait{working = Before, answered_at = AnsweredAt, returned_at = ReturnedAt}) ->
    HasResumed = Working -- Before =/= Working,
    HasResumed orelse Now - AnsweredAt > ?SILENT_MS orelse Now - ReturnedAt > ?LONGEST_MS.

note_refusals(_Now, Count, #wait{refusals = Count} = Wait) ->
    {[], Wait};
note_refusals(Now, Count, #wait{reported_at = At} = Wait) when Now - At < ?REPORT_MS ->
    {[], Wait#wait{refusals = Count, answered_at = Now}};
note_refusals(Now, Count, Wait) ->
    {[report_unrenewed], Wait#wait{refusals = Count, answered_at = Now, reported_at = Now}}.

%% A sync gives names to the strangers, and `forget' removes a name.
update_awaited(strangers, #{missing := []}) -> strangers;
update_awaited(strangers, #{missing := Nodes}) -> Nodes;
update_awaited(Nodes, #{known := Known}) -> Nodes -- (Nodes -- Known).

%% The nodes take turns.
select_dials(strangers, Dialled, #{contacts := Contacts} = Facts) ->
    select_dials(Contacts, Dialled, Facts);
select_dials(Nodes, _Dialled, _Facts) when length(Nodes) =< ?MAX_DIALS ->
    Nodes;
select_dials(Nodes, Dialled, _Facts) ->
    lists:sublist(Nodes ++ Nodes, 1 + Dialled rem length(Nodes), ?MAX_DIALS).
