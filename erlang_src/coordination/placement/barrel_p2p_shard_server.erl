%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Acquires and releases the partitions of this node, and writes the table of {@link barrel_p2p_shard}.
%%%
%%% Each node has one internal entry ({@link barrel_p2p_entries}) with its status and the partitions that it holds. So a
%%% handover opens no channel, and a node of a release without placement owns nothing.
%%%
%%% A `confirming' subscriber calls {@link confirm/1} for each `released'. Until then the partition stays in the entry.
-module(barrel_p2p_shard_server).
-behaviour(gen_server).

%% API
-export([start_link/0, subscribe/2, unsubscribe/1, confirm/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-type partition() :: barrel_p2p_ring:partition().
-type entry() :: #{ring_size := pos_integer(), status := barrel_p2p_coordination:status(), held := [partition()], _ => _}.

-record(state, {
    subscription :: barrel_p2p_entries:subscription(),
    size :: pos_integer(),
    remote = #{} :: #{node() => entry()},
    %% the nodes of the ring, sorted
    nodes = [] :: [node()],
    ring :: barrel_p2p_ring:ring(),
    handover = barrel_p2p_handover:new() :: barrel_p2p_handover:handover(),
    timer :: reference() | undefined,
    published :: entry() | undefined,
    subscribers = barrel_p2p_subscribers:new() :: barrel_p2p_subscribers:subscribers(plain | confirming),
    unconfirmed = [] :: [{pid(), partition()}]
}).

-define(ENTRY_ID, 0).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Subscribes a process, see {@link barrel_p2p_shard:subscribe/1}.
-spec subscribe(pid(), plain | confirming) -> ok.
subscribe(Pid, Kind) ->
    gen_server:call(?MODULE, {subscribe, Pid, Kind}, infinity).

%% @doc Unsubscribes a process.
-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) ->
    gen_server:call(?MODULE, {unsubscribe, Pid}, infinity).

%% @doc Reports that the caller's work on a released partition has ended.
-spec confirm(partition()) -> ok.
confirm(Partition) ->
    gen_server:cast(?MODULE, {confirm, self(), Partition}).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    _ = process_flag(trap_exit, true),
    Size = barrel_p2p_config:get(ring_size),
    ok = barrel_p2p_shard:create_table(Size),
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(barrel_p2p_entries:space(placement, <<>>), []),
    %% the snapshot was sent before the reply
    receive
        {barrel_p2p_entries, Snapshot} ->
            {ok, apply_update(Snapshot, #state{subscription = Subscription, size = Size, ring = barrel_p2p_ring:new(Size)})}
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call({subscribe, Pid, Kind}, _From, #state{subscribers = Subscribers, handover = Handover} = State) ->
    case barrel_p2p_subscribers:get(Pid, Subscribers, none) of
        none ->
            _ = [Pid ! {barrel_p2p_shard, {acquired, Partition}} || Partition <- barrel_p2p_handover:held(Handover)],
            {reply, ok, State#state{subscribers = barrel_p2p_subscribers:put(Pid, Kind, Subscribers)}};
        _ ->
            {reply, ok, State}
    end;
handle_call({unsubscribe, Pid}, _From, State) ->
    {reply, ok, remove_subscriber(Pid, State)};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(refresh, State) ->
    {noreply, rebalance(State)};
handle_cast({confirm, Pid, Partition}, #state{unconfirmed = Unconfirmed} = State) ->
    {noreply, publish(State#state{unconfirmed = lists:delete({Pid, Partition}, Unconfirmed)})};
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_entries, Update}, State) ->
    {noreply, apply_update(Update, State)};
handle_info({timeout, Timer, rebalance}, #state{timer = Timer} = State) ->
    {noreply, rebalance(State)};
handle_info({subscriber_down, _Monitor, process, Pid, _Reason}, State) ->
    {noreply, remove_subscriber(Pid, State)};
handle_info(_Message, State) ->
    {noreply, State}.

-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{handover = Handover} = State) ->
    _ = lists:foldl(fun apply_change/2, State, [{released, Partition} || Partition <- barrel_p2p_handover:held(Handover)]),
    ok.

remove_subscriber(Pid, #state{subscribers = Subscribers, unconfirmed = Unconfirmed} = State) ->
    Others = [Release || {Subscriber, _} = Release <- Unconfirmed, Subscriber =/= Pid],
    publish(State#state{subscribers = barrel_p2p_subscribers:remove(Pid, Subscribers), unconfirmed = Others}).

%%%===================================================================
%%% The entries of other nodes
%%%===================================================================

apply_update(Update, #state{subscription = Subscription, remote = Remote} = State) ->
    Events = barrel_p2p_entries:to_events(Update, fun() -> [{Node, ?ENTRY_ID} || Node <- maps:keys(Remote)] end),
    Balanced = rebalance(State#state{remote = lists:foldl(fun apply_event/2, Remote, Events)}),
    ok = barrel_p2p_entries:ack(Subscription),
    Balanced.

apply_event({put, Node, ?ENTRY_ID, Value}, Remote) ->
    case barrel_p2p_term:decode(Value) of
        {ok, #{ring_size := Size, status := _, held := Held} = Entry} when is_integer(Size), Size > 0, length(Held) >= 0 ->
            Remote#{Node => Entry};
        _ ->
            maps:remove(Node, Remote)
    end;
apply_event({remove, Node, ?ENTRY_ID}, Remote) ->
    maps:remove(Node, Remote);
apply_event(_Unknown, Remote) ->
    Remote.

%%%===================================================================
%%% The partitions of this node
%%%===================================================================

rebalance(#state{size = Size, remote = Remote, handover = Before} = State) ->
    Entries = maps:to_list(Remote),
    Statuses = [{node(), barrel_p2p_coordination:status()} | [{Node, Status} || {Node, #{status := Status}} <- Entries]],
    #state{nodes = Nodes, ring = Ring} = Placed = set_nodes(eligible(Statuses), State),
    Assigned = [Partition || {Partition, Node} <- maps:to_list(barrel_p2p_ring:owners(Ring)), Node =:= node()],
    Taken = lists:append([Held || {_, #{ring_size := Same, held := Held}} <- Entries, Same =:= Size]),
    {Changes, Handover} = barrel_p2p_handover:update(erlang:monotonic_time(millisecond), Assigned, Taken, Before),
    ok = barrel_p2p_shard:set_info(#{
        nodes => Nodes,
        participants => [Node || {Node, _} <- Statuses],
        other_sizes => [{Node, Other} || {Node, #{ring_size := Other}} <- Entries, Other =/= Size],
        held => barrel_p2p_handover:held(Handover)
    }),
    ok = log_forced([Partition || {forced, Partition} <- Changes], Entries),
    publish(restart_timer(lists:foldl(fun apply_change/2, Placed#state{handover = Handover}, Changes))).

eligible(Statuses) ->
    case [Node || {Node, active} <- Statuses] of
        [] -> lists:usort([Node || {Node, draining} <- Statuses]);
        Active -> lists:usort(Active)
    end.

set_nodes(Nodes, #state{nodes = Nodes} = State) ->
    State;
set_nodes(Nodes, #state{size = Size, ring = Before} = State) ->
    Ring = barrel_p2p_ring:set_nodes(Nodes, Before),
    ok = barrel_p2p_shard:set_owners(Size, barrel_p2p_ring:owners(Ring)),
    State#state{nodes = Nodes, ring = Ring}.

apply_change({forced, Partition}, State) ->
    ok = barrel_p2p_coordination:count(forced_partitions),
    apply_change({acquired, Partition}, State);
apply_change({acquired, Partition} = Change, State) ->
    ok = barrel_p2p_shard:set_held(Partition, true),
    ok = barrel_p2p_coordination:count(acquired_partitions),
    notify(Change, State);
apply_change({released, Partition} = Change, #state{subscribers = Subscribers, unconfirmed = Unconfirmed} = State) ->
    ok = barrel_p2p_shard:set_held(Partition, false),
    Confirming = [{Pid, Partition} || {Pid, confirming} <- barrel_p2p_subscribers:to_list(Subscribers)],
    notify(Change, State#state{unconfirmed = Confirming ++ Unconfirmed}).

notify(Change, #state{subscribers = Subscribers} = State) ->
    ok = barrel_p2p_subscribers:send({barrel_p2p_shard, Change}, Subscribers),
    State.

restart_timer(#state{timer = Timer, handover = Handover} = State) ->
    _ = Timer =:= undefined orelse erlang:cancel_timer(Timer),
    case barrel_p2p_handover:deadline(Handover) of
        infinity -> State#state{timer = undefined};
        Deadline -> State#state{timer = erlang:start_timer(Deadline, self(), rebalance, [{abs, true}])}
    end.

publish(#state{subscription = Subscription, size = Size, handover = Handover, unconfirmed = Unconfirmed} = State) ->
    Held = lists:usort(barrel_p2p_handover:held(Handover) ++ [Partition || {_, Partition} <- Unconfirmed]),
    Entry = #{ring_size => Size, status => barrel_p2p_coordination:status(), held => Held},
    _ = Entry =:= State#state.published orelse barrel_p2p_entries:set(Subscription, [{?ENTRY_ID, Entry}]),
    State#state{published = Entry}.

log_forced([], _Entries) ->
    ok;
log_forced(Partitions, Entries) ->
    barrel_p2p_log:report(warning, "the former owner has not released partitions in time, and this node takes them", #{
        partitions => Partitions,
        nodes => [Node || {Node, #{held := Held}} <- Entries, Held -- Partitions =/= Held],
        remedy => <<"check whether those nodes are overloaded, or their children take more than 5 s to stop">>
    }).
