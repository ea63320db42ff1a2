%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Turns the state of this node's token, and the answers of its members, into events of
%%% {@link barrel_p2p_lifecycle}. Runs in the process `barrel_p2p_gossip', which performs the actions.
-module(barrel_p2p_voter_token_events).

%% API
-export([new/0, handle_event/2, unseen/1]).

-export_type([state/0, event/0, action/0]).

-record(state, {
    %% the token that this node had at the last check
    token :: barrel_p2p_token:id() | undefined,
    clock = agrees :: barrel_p2p_token:clock(),
    unseen = [] :: [node()]
}).

-opaque state() :: #state{}.
-type event() ::
    {check, barrel_p2p_token:clock()}
    %% these events are about to be applied
    | {batch, [barrel_p2p_nif:gossip_event()]}
    | {up | unreachable, node()}
    | refused_as_expired
    | end_refusal.
-type action() :: join_contacts | barrel_p2p_lifecycle_machine:effect().

%% @doc Returns the state before the first check.
-spec new() -> state().
new() ->
    #state{}.

%% @doc Returns the members that were unreachable when this node returned, and have not been up since.
-spec unseen(state()) -> [node()].
unseen(#state{unseen = Unseen}) ->
    Unseen.

%% @doc Applies an event.
-spec handle_event(event(), state()) -> {[action()], state()}.
handle_event({check, Clock}, Before) ->
    Checked = check_token(Before#state{clock = Clock}),
    update_lifecycle({renewal, barrel_p2p_voter_unrenewed:at_start()}, Checked);
handle_event({batch, Events}, #state{token = Token} = State) ->
    %% A node that loses its members with its token must not take over their work.
    case Token =/= undefined andalso has_losses(Events) of
        true -> check_token(State);
        false -> {[], State}
    end;
handle_event({up, Node}, Before) ->
    {Actions, State} = update_lifecycle(admitted, check_token(Before)),
    {Actions, State#state{unseen = lists:delete(Node, State#state.unseen)}};
handle_event({unreachable, Node}, #state{token = Token, clock = Clock} = State) ->
    IsSuspect = Token =/= undefined andalso barrel_p2p_token:has_clock_outrun(Node, Clock),
    case IsSuspect andalso barrel_p2p_token:has_clock_outrun_members(Clock) of
        true -> update_lifecycle(refused, {[], State});
        false -> {[], State}
    end;
handle_event(refused_as_expired, State) ->
    update_lifecycle(refused, check_token(State));
handle_event(end_refusal, State) ->
    update_lifecycle(admitted, {[], State}).

has_losses(Events) ->
    lists:any(fun(Kind) -> lists:keymember(Kind, 1, Events) end, [entry_down, node_down, member_gone]).

check_token(#state{token = Before} = State) ->
    case barrel_p2p_token:status() of
        #{state := Validity, grant := #{id := Id}} ->
            Checked = update_lifecycle({token, Validity}, {[], State#state{token = Id}}),
            case Before =:= Id orelse Before =:= undefined of
                true -> Checked;
                false -> handle_new_token(Checked)
            end;
        none ->
            {[], State}
    end.

%% A refusal concerned the former token, and the new one may have other contacts.
handle_new_token(Checked) ->
    {Actions, State} = update_lifecycle(admitted, Checked),
    {Actions ++ [join_contacts], State}.

update_lifecycle(Event, {Actions, State}) ->
    Effects = barrel_p2p_lifecycle:handle_event(Event),
    case lists:member(search_cluster, Effects) of
        true -> {Actions ++ Effects, State#state{unseen = barrel_p2p_voters:unreachable()}};
        false -> {Actions ++ Effects, State}
    end.
