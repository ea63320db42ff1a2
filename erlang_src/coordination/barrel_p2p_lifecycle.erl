%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The state of this node, which says whether it may lead, own partitions and fire reminders.
%%%
%%% <pre>
%%%     unnamed
%%%        | gets a name
%%%        v     has the members       has its data
%%%     joining -----------------> syncing ------> working -------------+ members refuse
%%%      ^   ^                                      ^   | meets a       | its token
%%%      |   | join/1                               |   v cluster       v
%%%      |  left                                  resyncing &lt;------- refused
%%%      |                                                   admitted
%%%   returning &lt;-- shut_out
%%%         a valid token
%%% </pre>
%%%
%%% Every phase leads to `left' by a leave, and to `shut_out' by the own clock or a signed revocation.
%%% Any host can send a refusal, so a `refused' node keeps the work that it has.
%%% {@link barrel_p2p_unnamed} decides whether a VM begins as `unnamed' or as `joining'.
%%%
%%% The process `barrel_p2p_gossip' calls {@link handle_event/1}. Other processes read a table. A drain
%%% and a leave begin in their callers, so {@link state/0} adds them to the phase.
-module(barrel_p2p_lifecycle).

%% API
-export([state/0, can_work/0, can_start/0, is_refused/0, is_outside/0, reasons/0]).
-export([has_silent_contacts/0]).
%% Internal
-export([create_table/0, handle_event/1, count_leaving/1, next/2]).

-export_type([state/0, phase/0, event/0, reason/0]).

-type state() :: joining | syncing | working | draining | left | shut_out.
-type phase() ::
    unnamed | joining | syncing | working | resyncing | left | returning
    | {refused, with_work | without_work}
    | {shut_out, expired | revoked}.
-type event() ::
    {progress, progress()}
    | {token, valid | expiring | expired | revoked}
    | refused | admitted | named.
%% `searching': the contacts have answered or failed, and {@link barrel_p2p_join_wait} still waits.
-type progress() :: left | joining | searching | lacks_data | has_data.
-type reason() :: {token, expired | revoked | refused} | {rejoining, barrel_p2p_renewal_wait:awaited()}.

%% {phase, phase()}, and {leaving, Callers}
-define(TABLE, ?MODULE).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the state. Like the next two, it raises `badarg' if the application is not running.
-spec state() -> state().
state() ->
    case {to_state(phase()), is_leaving(), barrel_p2p_drain_flag:is_set()} of
        {shut_out, _, _} -> shut_out;
        {_, true, _} -> left;
        {State, _, true} when State =:= syncing; State =:= working -> draining;
        {State, _, _} -> State
    end.

to_state({shut_out, _}) -> shut_out;
to_state({refused, with_work}) -> syncing;
to_state({refused, without_work}) -> joining;
to_state(unnamed) -> joining;
to_state(returning) -> joining;
to_state(resyncing) -> syncing;
to_state(Phase) -> Phase.

%% @doc Whether singletons, shard children and reminders may run on this node.
-spec can_work() -> boolean().
can_work() ->
    has_work(phase()) andalso not is_leaving().

%% @doc Whether further ones may start.
-spec can_start() -> boolean().
can_start() ->
    phase() =:= working andalso not is_leaving().

%% @doc Whether this node has lost its links because its clock and the members' differ about an expiry.
-spec is_refused() -> boolean().
is_refused() ->
    reasons() =:= [{token, refused}].

%% @doc Whether its token keeps this node from its cluster, so that it cannot tell who has gone.
-spec is_outside() -> boolean().
is_outside() ->
    reasons() =/= [].

%% @doc Returns why this node is outside.
-spec reasons() -> [reason()].
reasons() ->
    try
        case phase() of
            {shut_out, Cause} -> [{token, Cause}];
            {refused, _} -> [{token, refused}];
            returning -> [{rejoining, barrel_p2p_join_wait:unrenewed()}];
            _ -> rejoining(barrel_p2p_join_wait:unrenewed())
        end
    catch
        %% the application is not running
        error:badarg -> []
    end.

rejoining([]) -> [];
rejoining(Unrenewed) -> [{rejoining, Unrenewed}].

%% @doc Whether a contact is no reachable member now, so that it may belong to a cluster which this
%% node does not know.
-spec has_silent_contacts() -> boolean().
has_silent_contacts() ->
    Named = barrel_p2p_contacts:names() -- [node()],
    not lists:all(fun barrel_p2p_directory:is_member/1, Named) orelse has_silent_addresses().

has_silent_addresses() ->
    case {barrel_p2p_contacts:unnamed(), barrel_p2p_join_status:dns()} of
        {[], _} -> false;
        {_, #{pending := false, incomplete := false, failed := []}} -> barrel_p2p_directory:size() =:= 0;
        _ -> true
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% @private The supervisor of the application owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    Phase =
        case barrel_p2p_unnamed:lacks_name() of
            true -> unnamed;
            false -> joining
        end,
    true = ets:insert(?TABLE, [{phase, Phase}, {leaving, 0}]),
    ok.

%% @private Applies an event, and returns the phases before and after it.
-spec handle_event(event()) -> {phase(), phase()}.
handle_event(Event) ->
    Before = phase(),
    After = next(Before, Event),
    true = ets:insert(?TABLE, {phase, After}),
    {Before, After}.

%% @private Counts the callers that are stopping this node or leaving.
-spec count_leaving(1 | -1) -> ok.
count_leaving(Change) ->
    _ = ets:update_counter(?TABLE, leaving, Change),
    ok.

%% @private The transitions.
-spec next(phase(), event()) -> phase().
next(unnamed, named) -> joining;
next(unnamed, _Event) -> unnamed;
next(_Phase, {token, Ended}) when Ended =:= expired; Ended =:= revoked -> {shut_out, Ended};
next({shut_out, _}, {token, _Valid}) -> returning;
next({shut_out, _} = Phase, _Event) -> Phase;
next(_Phase, {progress, left}) -> left;
next({refused, with_work}, admitted) -> resyncing;
next({refused, without_work}, admitted) -> returning;
next({refused, _} = Phase, _Event) -> Phase;
next(Phase, refused) when Phase =:= working; Phase =:= resyncing -> {refused, with_work};
next(Phase, refused) when Phase =/= left -> {refused, without_work};
next(returning, {progress, searching}) -> returning;
next(_Phase, {progress, joining}) -> joining;
next(_Phase, {progress, has_data}) -> working;
next(Phase, {progress, _}) when Phase =:= working; Phase =:= resyncing -> resyncing;
next(_Phase, {progress, _}) -> syncing;
next(Phase, _Event) -> Phase.

has_work(Phase) ->
    lists:member(Phase, [working, resyncing, {refused, with_work}]).

phase() ->
    ets:lookup_element(?TABLE, phase, 2).

is_leaving() ->
    ets:lookup_element(?TABLE, leaving, 2) > 0.
