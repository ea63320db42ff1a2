%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether this node has joined its cluster, has left it, or still waits for its contacts.
%%%
%%% A node with contacts starts as `joining', and so does a node that joins after it has left. It has `joined' when
%%% its first sync has been applied, or when no contact can answer any more, because it may be the first node.
%%%
%%% The process `barrel_p2p_gossip' calls {@link handle_event/1}. Other processes read a table, which the supervisor
%%% of the application owns.
-module(barrel_p2p_join_status).

%% API
-export([status/0, left/0, failures/0, dns/0, reasons/0]).
%% Internal
-export([create_table/0, set_dns/1, handle_event/1]).

-export_type([event/0, output/0, reason/0]).

-type event() ::
    %% the process has started; the node has got a name; the endpoint has closed for good
    started | named | closed
    %% the gossip node has accepted or refused a request to join; it has accepted a request to leave
    | {join, Accepted :: boolean()} | leave
    %% events of the gossip node
    | joined | name_lost | contact_joined | {node_up, node()} | {join_failed, node(), Reason :: term()}
    %% these arrive as the message `{barrel_p2p_join_status, Event}'
    | dns_changed | {timeout | applied, attempt()}.
%% `changed': {@link status/0} has a new result. `synced': send `{applied, Attempt}' when all processes have handled
%% the events so far.
-type output() :: changed | {synced, attempt()}.
-type attempt() :: reference().
-type reason() ::
    not_started
    %% contacts that have not answered yet
    | {joining, [node()]}
    %% contacts that were reached but refused in authentication; no contact was joined
    | {refused, [node()]}
    %% `joining' and `refused' for contacts from DNS and `tcp:' contacts; `unresolved' until their lookup has succeeded once
    | {dns, joining | refused | unresolved}.

-record(state, {
    %% `joining' passes the steps from left to right
    phase :: starting | {contacting | syncing | applying, attempt()} | joined | left,
    %% A request to join resets this at once, and the phase `left' ends with the first neighbour.
    left = false :: false | left | name_lost,
    %% the named contacts, until another member is up
    contacts = [] :: [node()] | member_seen,
    %% the last failure of each contact, until it becomes a member
    failures = #{} :: #{node() => Reason :: term()}
}).

%% #state{} and {dns, barrel_p2p_dns_contacts:status()}
-define(TABLE, ?MODULE).
%% A contact that does not answer fails within `auth_handshake_timeout', 10 s by default.
-define(MAX_JOINING_MS, 15000).
%% A node that was joined by another one gets no event at the end of the first sync, so it waits this long.
-define(SYNC_MS, 2000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the status of this node. Raises `badarg' if the application is not running.
-spec status() -> joining | joined | left.
status() ->
    status(ets:lookup_element(?TABLE, state, #state.phase)).

status(Phase) when Phase =:= joined; Phase =:= left -> Phase;
status(_Phase) -> joining.

%% @doc Returns whether this node has left and has not been asked to join since. `name_lost': it left because another
%% node has its name.
-spec left() -> false | left | name_lost.
left() ->
    (read())#state.left.

%% @doc Returns why the last join of each contact failed, for those that have not become a member since.
-spec failures() -> #{node() => Reason :: term()}.
failures() ->
    (read())#state.failures.

%% @doc Returns the last state of the contacts from DNS, or an empty map before the first one.
-spec dns() -> barrel_p2p_dns_contacts:status() | #{}.
dns() ->
    hd(barrel_p2p_ets:select(?TABLE, [{{dns, '$1'}, [], ['$1']}]) ++ [#{}]).

%% @doc Returns why the contacts keep this node from being ready. None does once another member has been up.
-spec reasons() -> [reason()].
reasons() ->
    reasons(read()).

%% @private
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    case lists:all(fun(Contact) -> Contact =:= node() end, barrel_p2p_contacts:all()) of
        true -> write(#state{phase = joined});
        false -> write(#state{phase = starting})
    end.

%% @private Records the state of the contacts from DNS. It is visible on return.
-spec set_dns(barrel_p2p_dns_contacts:status()) -> ok.
set_dns(Status) ->
    true = ets:insert(?TABLE, {dns, Status}),
    _ = [Pid ! {?MODULE, dns_changed} || Pid <- [whereis(barrel_p2p_gossip)], is_pid(Pid)],
    ok.

%% @private Applies an event. The change is visible on return, so `left' precedes the removal of other nodes' entries.
-spec handle_event(event() | barrel_p2p_join_wait:event()) -> [output()].
handle_event(Event) ->
    #state{phase = Before} = State = read(),
    #state{phase = After} = Next = check_contacts(apply_event(Event, State)),
    ok = write(Next),
    [changed || status(After) =/= status(Before)] ++ [{synced, Attempt} || After =/= Before, {applying, Attempt} <- [After]].

%%%===================================================================
%%% Events
%%%===================================================================

apply_event(started, #state{phase = Phase}) ->
    %% the process of the DNS contacts starts later
    true = ets:delete(?TABLE, dns),
    New = #state{phase = Phase, contacts = barrel_p2p_contacts:names() -- [node()]},
    Started =
        case Phase of
            joined -> New;
            _ -> start_attempt(New)
        end,
    %% after a restart of the process the directory still lists the members
    lists:foldl(fun(Node, Acc) -> apply_event({node_up, Node}, Acc) end, Started, barrel_p2p_directory:members());
apply_event(named, State) ->
    start_attempt(State#state{contacts = barrel_p2p_contacts:names() -- [node()]});
apply_event(closed, #state{phase = left} = State) ->
    start_attempt(State#state{left = false});
apply_event({returning, _Members}, State) ->
    State#state{failures = #{}};
apply_event({join, true}, State) ->
    State#state{left = false};
apply_event({join, false}, #state{left = name_lost} = State) ->
    State#state{left = left};
apply_event(leave, #state{left = false} = State) ->
    State#state{phase = left, left = left};
apply_event(name_lost, State) ->
    State#state{phase = left, left = name_lost};
apply_event(joined, #state{phase = left, left = false} = State) ->
    await_sync(start_attempt(State));
apply_event({node_up, Node}, #state{failures = Failures} = State) ->
    await_sync(State#state{contacts = member_seen, failures = maps:remove(Node, Failures)});
apply_event({join_failed, Node, Reason}, #state{failures = Failures} = State) ->
    State#state{failures = Failures#{Node => Reason}};
apply_event(contact_joined, #state{phase = {_, Attempt}} = State) ->
    State#state{phase = {applying, Attempt}};
apply_event({timeout, Attempt}, #state{phase = {_, Attempt}} = State) ->
    State#state{phase = {applying, Attempt}};
apply_event({applied, Attempt}, #state{phase = {applying, Attempt}} = State) ->
    State#state{phase = joined};
apply_event(_Event, State) ->
    State.

start_attempt(State) ->
    start_step(contacting, make_ref(), ?MAX_JOINING_MS, State).

await_sync(#state{phase = {contacting, Attempt}} = State) -> start_step(syncing, Attempt, ?SYNC_MS, State);
await_sync(State) -> State.

%% The first timer of an attempt that expires ends the wait.
start_step(Step, Attempt, Ms, State) ->
    _ = erlang:send_after(Ms, self(), {?MODULE, {timeout, Attempt}}),
    State#state{phase = {Step, Attempt}}.

check_contacts(#state{phase = {contacting, Attempt}} = State) ->
    case lists:all(fun is_refusal/1, reasons(State)) of
        true -> State#state{phase = {applying, Attempt}};
        false -> State
    end;
check_contacts(State) ->
    State.

is_refusal({refused, _}) -> true;
is_refusal(Reason) -> Reason =:= {dns, refused}.

reasons(#state{contacts = Contacts, failures = Failures}) ->
    case barrel_p2p_ets:select(?TABLE, [{{dns, '$1'}, [], ['$1']}]) of
        [] -> [not_started];
        [_] when Contacts =:= member_seen -> [];
        [Dns] -> named_reasons(Contacts, Failures) ++ dns_reasons(Dns)
    end.

named_reasons(Contacts, Failures) ->
    case {Contacts -- maps:keys(Failures), [Node || Node <- Contacts, #{Node := {auth, _}} <- [Failures]]} of
        {[], []} -> [];
        {[], Refused} -> [{refused, Refused}];
        {Waiting, _} -> [{joining, Waiting}]
    end.

dns_reasons(#{pending := true}) ->
    [{dns, joining}];
dns_reasons(#{failed := Failed, incomplete := Incomplete}) ->
    [{dns, refused} || [Address || {Address, {auth, _}} <- Failed] =/= []] ++ [{dns, unresolved} || Incomplete].

read() ->
    try
        hd(ets:lookup(?TABLE, state))
    catch
        %% the application is not running
        error:badarg -> #state{phase = starting}
    end.

write(State) ->
    true = ets:insert(?TABLE, State),
    ok.
