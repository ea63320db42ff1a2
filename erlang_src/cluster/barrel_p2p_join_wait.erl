%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether this node has the members and entries of its cluster, or has stopped waiting for one.
%%%
%%% Work that needs data waits longer than {@link barrel_p2p_join_status} does. A node with contacts or remembered members
%%% is `searching' for 15 s, and for as long as a contact refuses it. It is then `alone'. With its first member it is
%%% `syncing', and also with the member that completes `min_members'. Each end of a wait begins an <em>epoch</em>, in which
%%% every map has a first sync.
%%%
%%% The process `barrel_p2p_gossip' calls {@link handle_event/1}. Other processes read a table, which the supervisor
%%% of the application owns.
-module(barrel_p2p_join_wait).

%% API
-export([epoch/0, reasons/0, missing_members/0, unrenewed/0]).
%% Internal
-export([create_table/0, handle_event/1]).

-export_type([event/0, output/0, reason/0]).

-type event() ::
    barrel_p2p_join_status:event()
    | restarted | left | services_complete | {remembered | returning, [node()]}
    | {dialling | contact_joined, node()}
    | unrenewed_reported
    | {renewal_tick, Timer :: reference(), Working :: [node()]}
    %% these arrive as the message `{barrel_p2p_join_status, Event}'
    | {expired | overdue | redial, Attempt :: reference()}.
%% `redial': join these contacts again.
-type output() :: barrel_p2p_join_status:output() | {redial, [node()]}.
-type reason() ::
    %% contacts, DNS names and remembered members that have not answered
    {searching, [node() | string()]}
    | {refused_by, [{node() | barrel_p2p_join:address(), Reason :: term()}]}
    %% the members and entries of the cluster are being fetched
    | syncing.

-record(state, {
    phase = searching :: searching | alone | syncing | applying | synced,
    %% identifies the timers of the phase, and whether its first timer has expired
    attempt :: reference() | undefined,
    expired = false :: boolean(),
    epoch = 0 :: non_neg_integer(),
    remembered = [] :: [node()],
    renewal = barrel_p2p_renewal_wait:none() :: barrel_p2p_renewal_wait:wait(),
    %% contacts whose join has no outcome yet
    dialling = [] :: [node()],
    %% a sync of members and entries has ended in this phase
    has_entries = false :: boolean(),
    %% the other members that count for `min_members'; `enough' when their entries are applied
    seen :: [node()] | enough,
    min_members :: pos_integer()
}).

-define(TABLE, ?MODULE).
%% A contact that does not answer fails within `auth_handshake_timeout', 10 s by default.
-define(SEARCH_MS, 15000).
%% The gossip node retries with a backoff of up to a minute, and would notice the end of a refusal too late.
-define(REDIAL_MS, 5000).
%% How long a node with a member waits for its other contacts, because that member may be new too. A node that was joined
%% by a busy cluster may get no event at the end of the sync, and then also waits this long.
-define(SYNC_MS, 2000).
%% The longest wait for the sync with a contact that has answered.
-define(MAX_SYNC_MS, 60000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the number of the current epoch.
-spec epoch() -> {ok, pos_integer()} | waiting.
epoch() ->
    try ets:lookup(?TABLE, state) of
        [State] -> epoch(State)
    catch
        %% the application is not running
        error:badarg -> waiting
    end.

epoch(#state{phase = Phase, epoch = Epoch}) when Phase =:= alone; Phase =:= synced -> {ok, Epoch};
epoch(#state{}) -> waiting.

%% @doc Returns why there is no epoch. Raises `badarg' if the application is not running.
-spec reasons() -> [reason()].
reasons() ->
    case {read(), refusals()} of
        {#state{phase = searching, remembered = Remembered}, []} -> [{searching, lists:usort(contacts() ++ Remembered)}];
        {#state{phase = searching}, Refusals} -> [{refused_by, Refusals}];
        {State, _} -> [syncing || epoch(State) =:= waiting]
    end.

%% @doc Returns how many members this node has yet to see, or to sync with, for `min_members'. Raises `badarg' if the
%% application is not running.
-spec missing_members() -> non_neg_integer().
missing_members() ->
    case read() of
        #state{seen = enough} -> 0;
        #state{seen = Seen, min_members = Min} -> max(1, Min - 1 - length(Seen))
    end.

%% @doc Returns the members for whose renewal this node waits.
-spec unrenewed() -> barrel_p2p_renewal_wait:awaited().
unrenewed() ->
    unrenewed(read()).

unrenewed(#state{renewal = Wait}) ->
    barrel_p2p_renewal_wait:awaited(Wait).

%% @private
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    true = ets:insert(?TABLE, count_members(#state{seen = [], min_members = barrel_p2p_config:get(min_members)})),
    ok.

%% @private Applies an event, after {@link barrel_p2p_join_status} has. The change is visible on return.
-spec handle_event(event()) -> [output()].
handle_event(Event) ->
    State = read(),
    Applied = apply_event(Event, State),
    Next = advance(maybe_await_renewals(Event, Applied)),
    true = ets:insert(?TABLE, Next),
    [changed || epoch(Next) =/= epoch(State)] ++
        [{synced, Next#state.attempt} || Next#state.phase =:= applying, State#state.phase =/= applying] ++
        redials(Event, Next).

redials({redial, Attempt}, #state{phase = searching, attempt = Attempt}) ->
    [{redial, [Node || {Node, _} <- named_refusals()]}];
redials({renewal_tick, _, _}, #state{renewal = Wait}) ->
    case barrel_p2p_renewal_wait:next_dials(Wait) of
        [] -> [];
        Nodes -> [{redial, Nodes}]
    end;
redials(_Event, _State) ->
    [].

%%%===================================================================
%%% Events
%%%===================================================================

apply_event(Lost, #state{phase = Phase} = State) when Lost =:= started; Lost =:= restarted; Lost =:= closed; Lost =:= left ->
    Reset = State#state{dialling = []},
    if
        Phase =:= synced; Phase =:= alone -> Reset#state{phase = alone};
        Lost =:= left -> begin_epoch(alone, Reset);
        true -> begin_search(Reset)
    end;
apply_event(named, State) ->
    begin_search(State);
apply_event({remembered, Nodes}, #state{phase = searching} = State) ->
    case contacts() ++ Nodes of
        [] -> begin_epoch(alone, State);
        _ -> State#state{remembered = Nodes}
    end;
apply_event({returning, Nodes}, State) ->
    Searching = begin_search(State#state{dialling = [], renewal = barrel_p2p_renewal_wait:start()}),
    apply_event({remembered, Nodes}, Searching);
apply_event({renewal_tick, Timer, Working}, #state{renewal = Wait} = State) ->
    State#state{renewal = barrel_p2p_renewal_wait:handle_tick(Timer, Working, Wait)};
apply_event(unrenewed_reported, #state{renewal = Wait} = State) ->
    State#state{renewal = barrel_p2p_renewal_wait:handle_report(Wait)};
apply_event({dialling, Node}, #state{dialling = Dialling} = State) ->
    State#state{dialling = lists:usort([Node | Dialling])};
apply_event({contact_joined, Node}, #state{dialling = Dialling} = Before) ->
    %% a node that returns may never have lost this member
    State =
        case barrel_p2p_directory:is_member(Node) andalso is_awaited(Node, Before) of
            true -> apply_event({node_up, Node}, Before);
            false -> Before
        end,
    State#state{dialling = lists:delete(Node, Dialling), has_entries = true};
apply_event(services_complete, State) ->
    State#state{has_entries = true};
apply_event({join_failed, Node, Reason}, #state{dialling = Dialling} = State) ->
    Noted = note_answer(Node, Reason, State#state{dialling = lists:delete(Node, Dialling)}),
    prolong_search(is_refusal(Reason), Noted);
apply_event(dns_changed, State) ->
    prolong_search(dns_refusals() =/= [], State);
apply_event({node_up, Node}, #state{phase = Phase, renewal = Wait} = State) ->
    Counted = add_member(Node, State#state{renewal = barrel_p2p_renewal_wait:handle_return(Node, Wait)}),
    case is_awaited(Node, State) orelse Phase =:= alone orelse has_min_members(Counted) > has_min_members(State) of
        true -> begin_phase(syncing, [{expired, ?SYNC_MS}, {overdue, ?MAX_SYNC_MS}], Counted#state{has_entries = false});
        false -> Counted
    end;
apply_event({expired, Attempt}, #state{attempt = Attempt} = State) ->
    State#state{expired = true};
apply_event({overdue, Attempt}, #state{phase = syncing, attempt = Attempt} = State) ->
    State#state{expired = true, dialling = []};
apply_event({applied, Attempt}, #state{phase = applying, attempt = Attempt} = State) ->
    begin_epoch(synced, count_members(State));
apply_event(_Event, State) ->
    State.

%% The check reads the whole directory, and a sync reports each member.
maybe_await_renewals({node_up, _}, State) ->
    State;
maybe_await_renewals(_Event, #state{epoch = 0, renewal = Wait} = State) ->
    State#state{renewal = barrel_p2p_renewal_wait:start_if_needed(Wait)};
maybe_await_renewals(_Event, State) ->
    State.

advance(State) ->
    case unrenewed(State) of
        [] -> advance_phase(State);
        _ -> State
    end.

advance_phase(#state{phase = searching, expired = true} = State) ->
    case refusals() of
        [] -> begin_epoch(alone, State);
        _ -> State
    end;
advance_phase(#state{phase = syncing} = State) ->
    case has_synced(State) of
        true -> State#state{phase = applying};
        false -> State
    end;
advance_phase(State) ->
    State.

has_synced(#state{expired = true, dialling = Dialling}) ->
    not lists:any(fun barrel_p2p_directory:is_member/1, Dialling);
has_synced(#state{has_entries = HasEntries, dialling = Dialling}) ->
    HasEntries andalso Dialling =:= [] andalso not maps:get(pending, barrel_p2p_join_status:dns(), false).

begin_search(State) ->
    begin_phase(searching, [{expired, ?SEARCH_MS}], State).

prolong_search(true, #state{phase = searching} = State) ->
    begin_phase(searching, [{expired, ?SEARCH_MS}, {redial, max(?REDIAL_MS, barrel_p2p_config:get(contact_retry_ms))}], State);
prolong_search(_IsRefused, State) ->
    State.

begin_epoch(Phase, #state{epoch = Epoch} = State) ->
    begin_phase(Phase, [], State#state{epoch = Epoch + 1, renewal = barrel_p2p_renewal_wait:none()}).

begin_phase(Phase, Timers, State) ->
    Attempt = make_ref(),
    Start = fun({Timer, Ms}) -> erlang:send_after(Ms, self(), {barrel_p2p_join_status, {Timer, Attempt}}) end,
    lists:foreach(Start, Timers),
    State#state{phase = Phase, attempt = Attempt, expired = false}.

is_awaited(Node, #state{phase = Phase} = State) ->
    Awaited = unrenewed(State),
    Phase =:= searching orelse Awaited =:= strangers orelse lists:member(Node, Awaited).

note_answer(Node, {auth, _}, #state{renewal = Wait} = State) ->
    State#state{renewal = barrel_p2p_renewal_wait:handle_answer(Node, Wait)};
note_answer(_Node, _Failure, State) ->
    State.

add_member(Node, #state{seen = Seen} = State) ->
    case has_min_members(State) of
        true -> State;
        false -> State#state{seen = lists:usort([Node | Seen])}
    end.

count_members(State) ->
    case has_min_members(State) of
        true -> State#state{seen = enough};
        false -> State
    end.

has_min_members(#state{seen = Seen, min_members = Min}) ->
    Seen =:= enough orelse length(Seen) + 1 >= Min.

%%%===================================================================
%%% Contacts
%%%===================================================================

contacts() ->
    (barrel_p2p_contacts:names() -- [node()]) ++ lists:map(fun barrel_p2p_contacts:label/1, barrel_p2p_contacts:unnamed()).

refusals() ->
    named_refusals() ++ dns_refusals().

named_refusals() ->
    [Failure || {_, Reason} = Failure <- lists:sort(maps:to_list(barrel_p2p_join_status:failures())), is_refusal(Reason)].

%% With `wrong_name' the contact has not answered. `{auth, refused}' is another secret, noticed on this side.
is_refusal({auth, {refused, Code}}) -> Code =/= wrong_name;
is_refusal(Reason) -> Reason =:= {auth, refused}.

%% Any host can send a plain refusal. One about the key of this node comes from a node that has the secret.
%% One about its token counts too, because a wrong token would otherwise found a second cluster.
dns_refusals() ->
    Failed = maps:get(failed, barrel_p2p_join_status:dns(), []),
    [Failure || {_, {auth, {refused, Code}}} = Failure <- Failed, is_about_this_node(Code)].

is_about_this_node(Code) ->
    lists:member(Code, [changed_key, unknown_key, distrusted, conflict]) orelse
        barrel_p2p_token:is_refusal(Code).

read() ->
    hd(ets:lookup(?TABLE, state)).
