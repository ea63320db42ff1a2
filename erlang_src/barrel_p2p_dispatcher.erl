%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The loop of the process `barrel_p2p_gossip': passes the events of the gossip node, in order, to the
%%% modules that they concern.
%%%
%%% Service events, which concern only other nodes, update the tables of {@link barrel_p2p_services}. Map
%%% events, internal entries and broadcasts are forwarded to their processes. All other events and messages go to
%%% {@link barrel_p2p_gossip}, which also says why this process must not block.
%%%
%%% The process is also the driver of {@link barrel_p2p_lifecycle}.
-module(barrel_p2p_dispatcher).
-behaviour(gen_server).

%% API
-export([start_link/0]).
%% gen_server
-export([init/1, handle_continue/2, handle_call/3, handle_cast/2, handle_info/2]).

-record(state, {
    token = barrel_p2p_voter_token_events:new() :: barrel_p2p_voter_token_events:state(),
    gossip :: barrel_p2p_gossip:state(),
    %% timer that removes the services and members that a restarted gossip node has not confirmed
    unconfirmed :: reference() | undefined,
    announced = barrel_p2p_service_announced:new() :: barrel_p2p_service_announced:announced(),
    %% runs while announced services are unconfirmed
    announced_timer :: reference() | undefined,
    %% timer of the next check while this node waits for maps
    recheck :: reference() | undefined,
    %% maps whose changes are dropped until they call `barrel_p2p_gossip:follow/1'
    behind = #{} :: #{Map :: non_neg_integer() => []}
}).

%% Reading pauses for a receiver with a longer mailbox, because one broadcast can be 1 MiB.
%% A map counts its unread changes instead, and its pause is at most ?MAP_WAIT_MS.
-define(SLOW_MAILBOX, 100).
-define(MAP_WAIT_MS, 200).
%% The changes of a map with more unread changes are dropped.
-define(MAX_MAP_MAILBOX, 4096).
%% How long unconfirmed services and members are kept after a restart: about the time needed to rejoin and sync.
-define(UNCONFIRMED_MS, 30000).
%% An awaited map may be deleted, or no longer be used by any node. No event reports that.
-define(RECHECK_MS, 1000).

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, barrel_p2p_gossip}, ?MODULE, [], []).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}, {continue, start_gossip}}.
init([]) ->
    Gossip = barrel_p2p_gossip:new(),
    {ok, set_gossip(Gossip, #state{gossip = Gossip}), {continue, start_gossip}}.

%% Runs before any request, because opening a map needs the gossip node.
-spec handle_continue(start_gossip, #state{}) -> {noreply, #state{}}.
handle_continue(start_gossip, #state{gossip = Gossip} = State) ->
    {noreply, set_gossip(barrel_p2p_gossip:start(Gossip), State)}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call(Request, From, #state{gossip = Gossip} = State) ->
    case barrel_p2p_gossip:handle_call(Request, From, Gossip) of
        {reply, Reply, Next} -> {reply, Reply, set_gossip(Next, State)};
        {noreply, Next} -> {noreply, set_gossip(Next, State)}
    end.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(retry_services, State) ->
    ok = barrel_p2p_registry:notify_changes(barrel_p2p_services:retry_hidden()),
    {noreply, State};
handle_cast({announced_services, Node, Changes, Marks}, State) ->
    Accepted = accept_services(Node, Changes, State),
    ok = barrel_p2p_service_inbox:unmark(Marks),
    {noreply, Accepted};
handle_cast(map_synced, State) ->
    {noreply, update_coordination(State)};
handle_cast({check_token, Clock}, State) ->
    {noreply, update_token({check, Clock}, State)};
handle_cast(end_refusal, State) ->
    {noreply, update_token(end_refusal, State)};
handle_cast({follow, Map}, #state{behind = Behind} = State) ->
    {noreply, State#state{behind = maps:remove(Map, Behind)}};
handle_cast(Message, #state{gossip = Gossip} = State) ->
    {noreply, set_gossip(barrel_p2p_gossip:handle_cast(Message, Gossip), State)}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(next_batch, State) ->
    {noreply, read_batch(State)};
handle_info({barrel_p2p_lifecycle, Effects}, State) ->
    {noreply, perform_all(Effects, State)};
handle_info(lifecycle_timeout, State) ->
    {noreply, update_lifecycle(timeout, State)};
handle_info({applied, _Request} = Applied, State) ->
    Checked = update_lifecycle({renewal, barrel_p2p_voter_unrenewed:at_start()}, State),
    {noreply, update_lifecycle(Applied, Checked)};
handle_info({timeout, Timer, recheck}, #state{recheck = Timer} = State) ->
    {noreply, update_coordination(State)};
handle_info({timeout, Timer, announced}, #state{announced_timer = Timer} = State) ->
    {noreply, check_announced(State#state{announced_timer = undefined})};
handle_info({timeout, Timer, unconfirmed}, #state{unconfirmed = Timer} = State) ->
    _ = barrel_p2p_entries:notify([services_complete]),
    #state{gossip = Gossip} = Completed = handle_event(services_complete, State#state{unconfirmed = undefined}),
    {noreply, set_gossip(barrel_p2p_gossip:expire_unconfirmed(Gossip), Completed)};
handle_info(Message, #state{gossip = Gossip} = State) ->
    case barrel_p2p_gossip:handle_info(Message, Gossip) of
        {ok, Next} -> {noreply, set_gossip(Next, State)};
        events -> {noreply, read_batch(State)}
    end.

%%%===================================================================
%%% Outputs of the client, and effects of the lifecycle
%%%===================================================================

set_gossip(Gossip, State) ->
    {Outputs, Next} = barrel_p2p_gossip:take_outputs(Gossip),
    perform_all(Outputs, State#state{gossip = Next}).

update_lifecycle(Event, State) ->
    perform_all(barrel_p2p_lifecycle:handle_event(Event), State).

perform_all(Effects, State) ->
    lists:foldl(fun perform/2, State, Effects).

%% Services of other nodes stay visible until they are confirmed or ?UNCONFIRMED_MS has passed.
perform({restarted, LastSeen}, #state{unconfirmed = Old} = Before) ->
    State = set_announced(barrel_p2p_service_announced:apply_event(services_reset, Before#state.announced), Before),
    %% first the write queue, which cancels the services that it holds
    ok = barrel_p2p_entries:gossip_started(),
    ok = barrel_p2p_registry:gossip_started(),
    ok = barrel_p2p_coordination:refresh(),
    ok = barrel_p2p_map:gossip_started(LastSeen),
    ok = cancel_timer(Old),
    Timer = erlang:start_timer(?UNCONFIRMED_MS, self(), unconfirmed),
    report_name(barrel_p2p_endpoint:name(undefined), State#state{unconfirmed = Timer});
perform(changed, State) ->
    ok = barrel_p2p_map:begin_first_syncs(),
    update_coordination(State);
perform({set_timer, At}, State) ->
    _ = erlang:send_after(At, self(), lifecycle_timeout, [{abs, true}]),
    State;
perform({apply_entries, Request}, State) ->
    Server = self(),
    _ = barrel_p2p_spawn:linked(fun() ->
        %% any reply shows that this process has passed on the entries of its batch
        _ = gen_server:call(Server, read, infinity),
        ok = await_entries(),
        Server ! {applied, Request}
    end),
    State;
%% A node that had its data after its boot was ready, whether or not it was asked.
perform(interrupted, State) ->
    case init:get_status() of
        {_, started} -> update_lifecycle({ready, data}, State);
        _ -> State
    end;
perform(search_cluster, Before) ->
    #state{gossip = Gossip} = State = update_lifecycle({renewal, barrel_p2p_voter_unrenewed:at_return()}, Before),
    set_gossip(barrel_p2p_gossip:search_cluster(Gossip), State);
perform(join_contacts, #state{gossip = Gossip} = State) ->
    set_gossip(barrel_p2p_gossip:join_contacts(Gossip), State);
perform({dial, Nodes}, #state{gossip = Gossip} = State) ->
    set_gossip(barrel_p2p_gossip:join_all(Nodes, Gossip), State);
perform({unexpected, Event}, State) ->
    Fields = #{event => Event, remedy => <<"report this as a bug of barrel_p2p">>},
    ok = barrel_p2p_log:report(error, "the state machine of the node got an unknown event", Fields),
    State;
perform(check_renewals, State) ->
    update_lifecycle({renewal, barrel_p2p_voter_unrenewed:check()}, State);
perform(report_unrenewed, State) ->
    ok = barrel_p2p_voter_unrenewed:broadcast(),
    State.

%% Returns when the roster and leadership have handled the internal entries that have arrived so far.
await_entries() ->
    _ = barrel_p2p_entries:stats(),
    try
        ok = barrel_p2p_voter_roster:sync(),
        barrel_p2p_leader_candidates:sync()
    catch
        %% coordination has stopped, or restarts with a snapshot of the entries
        exit:{_, {gen_server, call, _}} -> ok
    end.

%% A node that has waited for its name now waits for its cluster, as after a start.
report_name(undefined, State) ->
    State;
report_name(_Name, State) ->
    update_lifecycle({named, barrel_p2p_lifecycle:configured_contacts()}, State).

cancel_timer(undefined) ->
    ok;
cancel_timer(Timer) ->
    _ = erlang:cancel_timer(Timer),
    ok.

update_coordination(#state{recheck = Old} = State) ->
    ok = cancel_timer(Old),
    Checked = check_maps(barrel_p2p_lifecycle:epoch(), State#state{recheck = undefined}),
    ok = barrel_p2p_coordination:refresh(),
    Checked.

check_maps(waiting, State) ->
    State;
check_maps({ok, Epoch}, State) ->
    case barrel_p2p_coordination:unsynced_maps() of
        [] ->
            update_lifecycle({maps, Epoch, synced}, State);
        _ ->
            Timer = erlang:start_timer(?RECHECK_MS, self(), recheck),
            update_lifecycle({maps, Epoch, unsynced}, State#state{recheck = Timer})
    end.

update_token(Event, #state{token = Token} = State) ->
    {Actions, Next} = barrel_p2p_voter_token_events:handle_event(Event, Token),
    perform_all(Actions, State#state{token = Next}).

%%%===================================================================
%%% Announced services
%%%===================================================================

accept_services(Node, Changes, #state{announced = Before} = State) ->
    Now = barrel_p2p_time:now_ms(),
    Accept = fun(Change, Acc) -> barrel_p2p_service_announced:accept(Now, Node, Change, Acc) end,
    case Node =/= node() andalso barrel_p2p_directory:is_member(Node) of
        true ->
            {Applied, Announced} = lists:mapfoldl(Accept, Before, Changes),
            set_announced({lists:append(Applied), Announced}, State);
        false ->
            State
    end.

%% The next check repeats a question that could not be sent.
check_announced(#state{announced = Announced} = State) ->
    Now = barrel_p2p_time:now_ms(),
    {Changes, Rest} = barrel_p2p_service_announced:expire(Now, barrel_p2p_directory:members(), Announced),
    maps:foreach(fun barrel_p2p_service_inbox:ask/2, barrel_p2p_service_announced:questions(Now, Rest)),
    set_announced({Changes, Rest}, State).

set_announced({Changes, Announced}, #state{announced_timer = Timer} = State) ->
    ok = barrel_p2p_registry:notify_changes(Changes),
    case barrel_p2p_service_announced:is_empty(Announced) of
        true -> State#state{announced = Announced};
        false -> State#state{announced = Announced, announced_timer = barrel_p2p_announcer:schedule_check(Timer)}
    end.

%%%===================================================================
%%% Events
%%%===================================================================

read_batch(#state{gossip = Gossip} = State) ->
    case barrel_p2p_gossip:take_events(Gossip) of
        [] ->
            State;
        Events ->
            Handled = handle_events(Events, [], update_token({batch, Events}, State)),
            ok = maybe_sample_side(lists:keyfind(node_down, 1, Events)),
            %% after the other events: `restarted' is the first of its batch, and must be handled first
            HasEntries = barrel_p2p_entries:notify(Events),
            schedule_batch(Events, HasEntries, Handled)
    end.

maybe_sample_side(false) -> ok;
maybe_sample_side(_NodeDown) -> barrel_p2p_ownership:sample_side().

%% The changes of consecutive service events reach the registry in one message. `Changes' has the newest first.
handle_events([Event | Events], Changes, State) when element(1, Event) =:= service_up; element(1, Event) =:= service_down; Event =:= services_reset ->
    {New, Announced} = barrel_p2p_service_announced:apply_event(Event, State#state.announced),
    handle_events(Events, lists:reverse(New, Changes), State#state{announced = Announced});
handle_events([Event | Events], Changes, State) when element(1, Event) =:= entry_up; element(1, Event) =:= entry_down; element(1, Event) =:= internal_broadcast ->
    handle_events(Events, Changes, State);
handle_events(Events, Changes, State) ->
    ok = barrel_p2p_registry:notify_changes(lists:reverse(Changes)),
    case Events of
        [{map_put, Map, _Key, _Value} | _] -> handle_events(forward_changes(Map, Events, State), [], State);
        [{map_removed, Map, _Key} | _] -> handle_events(forward_changes(Map, Events, State), [], State);
        [Event | Rest] -> handle_events(Rest, [], handle_event(Event, State));
        [] -> State
    end.

%% Consecutive changes of a map reach it in one message. Returns the events after them.
forward_changes(Map, Events, #state{behind = Behind}) ->
    {Changes, Rest} = lists:splitwith(fun(Event) -> find_changed_map(Event) =:= Map end, Events),
    case Behind of
        #{Map := _} -> ok;
        #{} -> ok = barrel_p2p_map_inbox:send(Map, Changes)
    end,
    Rest.

find_changed_map({map_put, Map, _Key, _Value}) -> Map;
find_changed_map({map_removed, Map, _Key}) -> Map;
find_changed_map(_Event) -> none.

handle_event({broadcast, Body}, State) ->
    barrel_p2p_plumtree:received(Body),
    State;
handle_event({disk, Disk}, State) ->
    ok = barrel_p2p_map_sup:set_disk(Disk),
    State;
handle_event(Event, State) when
    element(1, Event) =:= map_ready; element(1, Event) =:= map_unread; element(1, Event) =:= map_read;
    element(1, Event) =:= map_limits; element(1, Event) =:= map_progress; element(1, Event) =:= map_edited
->
    barrel_p2p_map:forward_event(Event),
    State;
handle_event({map_damage, Map, _Keys}, #state{behind = Behind} = State) when is_map_key(Map, Behind) ->
    State;
handle_event({map_damage, _Map, _Keys} = Event, State) ->
    barrel_p2p_map:forward_event(Event),
    State;
handle_event(refused_as_expired, State) ->
    update_token(refused_as_expired, State);
handle_event({Kind, Name} = Event, State) when Kind =:= peer_up; Kind =:= node_up ->
    pass_on(Event, update_token({up, binary_to_atom(Name, utf8)}, State));
handle_event({member, Name, #{reachable := false}} = Event, State) ->
    pass_on(Event, update_token({unreachable, binary_to_atom(Name, utf8)}, State));
handle_event({node_down, Name, Reason} = Event, #state{announced = Announced} = State) ->
    Removed = barrel_p2p_service_announced:remove_node(Name, Reason, Announced),
    pass_on(Event, set_announced(Removed, State));
handle_event({member_gone, Name}, #state{gossip = Gossip} = State) ->
    Node = binary_to_atom(Name, utf8),
    ok = barrel_p2p_services:forget_node(Node),
    Fate = barrel_p2p_voters:fate_of(Node, barrel_p2p_voter_token_events:unseen(State#state.token)),
    set_gossip(barrel_p2p_gossip:remove_member(Node, Fate, Gossip), State);
handle_event(limit_reached, State) ->
    ok = barrel_p2p_coordination:note_limit(),
    State;
handle_event(services_complete, State) ->
    ok = barrel_p2p_registry:notify_changes(barrel_p2p_services:apply_event(services_complete)),
    pass_on(services_complete, State);
handle_event(Event, State) ->
    pass_on(Event, State).

pass_on(Event, #state{gossip = Gossip} = State) ->
    set_gossip(barrel_p2p_gossip:handle_event(Event, Gossip), State).

%% Schedules the next batch behind the other messages of this process.
%%
%% Reading pauses for receivers with a long mailbox. For a map the pause is limited, because its validator
%% may itself be waiting for this process. A map that is far behind gets `map_behind' and no further
%% changes, until it calls `barrel_p2p_gossip:follow/1' and requests a replay.
schedule_batch(Events, HasEntries, #state{behind = Behind} = State) ->
    Changed = lists:delete(none, lists:usort(lists:map(fun find_changed_map/1, Events))),
    Maps = lists:filtermap(fun find_unread/1, Changed -- maps:keys(Behind)),
    FarBehind = [Map || {Map, _, Count} <- Maps, Count > ?MAX_MAP_MAILBOX],
    lists:foreach(fun(Map) -> barrel_p2p_map:forward_event({map_behind, Map}) end, FarBehind),
    Slow = [{Pid, ?MAP_WAIT_MS} || {_, Pid, Count} <- Maps, Count > ?SLOW_MAILBOX, Count =< ?MAX_MAP_MAILBOX],
    Servers = [{barrel_p2p_plumtree, lists:keymember(broadcast, 1, Events)}, {barrel_p2p_entries, HasEntries}],
    %% these servers never block, so waiting for them needs no timeout
    Busy = [{Name, infinity} || {Name, true} <- Servers, mailbox_size(whereis(Name)) > ?SLOW_MAILBOX],
    ok = continue_after(Slow ++ Busy),
    State#state{behind = maps:merge(Behind, maps:from_keys(FarBehind, []))}.

find_unread(Map) ->
    case barrel_p2p_map_inbox:find_unread(Map) of
        {ok, Pid, Count} -> {true, {Map, Pid, Count}};
        error -> false
    end.

mailbox_size(undefined) ->
    0;
mailbox_size(Pid) ->
    case process_info(Pid, message_queue_len) of
        {message_queue_len, Size} -> Size;
        undefined -> 0
    end.

continue_after([]) ->
    self() ! next_batch,
    ok;
continue_after(Readers) ->
    Server = self(),
    _ = barrel_p2p_spawn:linked(fun() ->
        %% any reply shows that the receiver has handled its earlier messages
        Now = erlang:monotonic_time(millisecond),
        Requests = [{gen_server:send_request(To, read), Ms} || {To, Ms} <- Readers],
        Until = fun
            (infinity) -> infinity;
            (Ms) -> {abs, Now + Ms}
        end,
        lists:foreach(fun({Request, Ms}) -> gen_server:receive_response(Request, Until(Ms)) end, Requests),
        Server ! next_batch
    end),
    ok.
