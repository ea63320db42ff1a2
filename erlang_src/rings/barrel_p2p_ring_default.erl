%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Acquires and releases the partitions of this node, and writes the table of {@link barrel_p2p_shard}.
%%%
%%% This is the default ring. Each node publishes its status and the partitions that it holds in
%%% {@link barrel_p2p_voter_roster}. So placement opens no channel.
%%%
%%% A subscriber that is not `plain' calls {@link confirm/1} for each `released'. Until then the partition stays in the entry.
-module(barrel_p2p_ring_default).
-behaviour(gen_server).

%% API
-export([start_link/0, subscribe/2, unsubscribe/1, confirm/1, is_used/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-type partition() :: barrel_p2p_ring_rendezvous:partition().
-type kind() :: plain | confirming | {children, StopMs :: timeout()}.

-record(state, {
    %% the settings `ring_size' and `placement'
    size :: pos_integer(),
    is_placed :: boolean(),
    %% the part of this ring in the entry of this node, without `held'
    own = #{} :: map(),
    %% the established size, and the nodes of the ring
    placed :: {pos_integer(), [node()] | undefined} | undefined,
    ring :: barrel_p2p_ring_rendezvous:ring(),
    acquisition :: barrel_p2p_ring_acquisition:acquisition(),
    timer :: reference() | undefined,
    %% the message `publish' is in the mailbox
    is_due = false :: boolean(),
    subscribers :: barrel_p2p_subscribers:subscribers(kind()),
    unconfirmed = [] :: [{pid(), partition()}]
}).

-define(MAX_STOP_MS, 86400000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Subscribes a process, see {@link barrel_p2p_shard:subscribe/1}.
-spec subscribe(pid(), kind()) -> ok.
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

%% @doc Whether a process has subscribed.
-spec is_used() -> boolean().
is_used() ->
    barrel_p2p_subscribers:has_any(?MODULE).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    _ = process_flag(trap_exit, true),
    ok = barrel_p2p_coordination:add_server(?MODULE),
    ok = barrel_p2p_listeners:add(barrel_p2p_voter_roster, ?MODULE),
    ok = barrel_p2p_listeners:add(barrel_p2p_map_sup, ?MODULE),
    Size = barrel_p2p_shard:size(),
    State = #state{
        size = Size,
        is_placed = barrel_p2p_shard:read(is_placed, true),
        ring = barrel_p2p_ring_rendezvous:new(Size),
        acquisition = barrel_p2p_ring_acquisition:new(barrel_p2p_shard:read(held, [])),
        subscribers = barrel_p2p_subscribers:restore(?MODULE)
    },
    {ok, rebalance(State)}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call({subscribe, Pid, Kind}, _From, #state{subscribers = Subscribers, acquisition = Acquisition} = State) ->
    case barrel_p2p_subscribers:get(Pid, Subscribers, none) of
        none ->
            Added = barrel_p2p_subscribers:put(Pid, Kind, Subscribers),
            Send = fun(Partition) ->
                barrel_p2p_forwarder:send(Pid, {barrel_p2p_shard, {acquired, Partition}})
            end,
            lists:foreach(Send, barrel_p2p_ring_acquisition:held(Acquisition)),
            {reply, ok, maybe_rebalance(Kind, State#state{subscribers = Added})};
        _ ->
            {reply, ok, State}
    end;
handle_call({unsubscribe, Pid}, _From, State) ->
    {reply, ok, remove_subscriber(Pid, State)};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Event, State) when Event =:= refresh; Event =:= disk_changed ->
    {noreply, rebalance(State)};
handle_cast({confirm, Pid, Partition}, #state{unconfirmed = Unconfirmed} = State) ->
    {noreply, publish_soon(State#state{unconfirmed = lists:delete({Pid, Partition}, Unconfirmed)})};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({timeout, Timer, rebalance}, #state{timer = Timer} = State) ->
    {noreply, rebalance(State)};
handle_info(publish, State) ->
    {noreply, publish(State)};
handle_info({subscriber_down, _Monitor, process, Pid, _Reason}, State) ->
    {noreply, remove_subscriber(Pid, State)};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% Unless the node leaves, this is a restart, and the next process continues with the held partitions.
-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, State) ->
    _ = barrel_p2p_coordination:status() =:= left andalso rebalance(State),
    ok.

remove_subscriber(Pid, #state{subscribers = Subscribers, unconfirmed = Unconfirmed} = State) ->
    Others = [Release || {Subscriber, _} = Release <- Unconfirmed, Subscriber =/= Pid],
    Kind = barrel_p2p_subscribers:get(Pid, Subscribers, plain),
    Rest = barrel_p2p_subscribers:remove(Pid, Subscribers),
    maybe_rebalance(Kind, State#state{subscribers = Rest, unconfirmed = Others}).

%% A plain subscriber has no effect on the entry of this node, and a rebalance reads all subscribers.
maybe_rebalance(plain, State) -> State;
maybe_rebalance(_Kind, State) -> rebalance(State).

%%%===================================================================
%%% The partitions of this node
%%%===================================================================

rebalance(#state{size = Size, acquisition = Before} = State) ->
    Remote = barrel_p2p_voter_roster:read_entries(),
    ok = barrel_p2p_ring_disk_health:update(Remote),
    {Own, {Established, Nodes}} = settle(own_entry(Remote, State), Remote),
    #state{ring = Ring} = Placed = set_nodes(Established, Nodes, State#state{own = Own}),
    Assigned = assigned(Ring, Before),
    Holding = [Entry || {_, #{held := [_ | _]} = Entry} <- Remote],
    Taken = lists:append([taken(Entry, Assigned, Size) || Entry <- Holding]),
    StopMs = lists:max([0 | [Ms || #{stop_ms := Ms} <- Holding]]),
    {Changes, Acquisition} = barrel_p2p_ring_acquisition:update(erlang:monotonic_time(millisecond), Assigned, Taken, StopMs, Before),
    ok = barrel_p2p_shard:set_info(#{
        nodes => Nodes,
        childless => find_childless([{node(), Own} | Remote], Nodes),
        other_sizes => [{Node, Other} || {Node, #{ring_size := Other}} <- Remote, Other =/= Size],
        held => barrel_p2p_ring_acquisition:held(Acquisition)
    }),
    ok = log_forced([Partition || {forced, Partition} <- Changes], Remote),
    Changed = lists:foldl(fun apply_change/2, Placed#state{acquisition = Acquisition}, Changes),
    publish(restart_timer(Changed)).

assigned(Ring, Acquisition) ->
    Owners = maps:to_list(barrel_p2p_ring_rendezvous:owners(Ring)),
    Own = [Partition || {Partition, Node} <- Owners, Node =:= node()],
    case barrel_p2p_lifecycle:is_refused() of
        true -> Own -- (Own -- barrel_p2p_ring_acquisition:held(Acquisition));
        false -> Own
    end.

find_childless(Entries, Nodes) ->
    case [Node || {Node, #{children := true}} <- Entries] of
        [] -> [];
        _ -> [Node || {Node, #{children := false}} <- Entries, lists:member(Node, Nodes)]
    end.

%% The keys of a partition of another size lie in all partitions of this one.
taken(#{ring_size := Size, held := Held}, _Assigned, Size) -> Held;
taken(_OtherSize, Assigned, _Size) -> Assigned.

%% A node that owns nothing publishes `joining'. One that still waits for its data takes partitions
%% only while no node has it.
own_entry(Remote, #state{size = Size, is_placed = IsPlaced, subscribers = Subscribers}) ->
    CanWork = barrel_p2p_lifecycle:can_work(),
    IsNeeded = CanWork orelse [Node || {Node, #{status := active, working := true}} <- Remote] =:= [],
    Status =
        case barrel_p2p_ring_disk_health:adjust_status(barrel_p2p_coordination:status()) of
            Acting when Acting =:= active orelse Acting =:= draining, not (IsPlaced andalso IsNeeded) -> joining;
            Other -> Other
        end,
    Stops = [min(Ms, ?MAX_STOP_MS) || {_, {children, Ms}} <- barrel_p2p_subscribers:to_list(Subscribers)],
    Entry = #{ring_size => Size, status => Status, children => Stops =/= [], stop_ms => lists:max([0 | Stops])},
    maps:merge(Entry, barrel_p2p_ring_disk_health:own_facts()).

%% Adds the age to the own entry. A node whose size is not the established one owns nothing.
settle(#{ring_size := Size, status := Status} = Own, Remote) ->
    Others = maps:from_list([{Node, Member} || {Node, Entry} <- Remote, Member <- to_member(Entry)]),
    Since = since(Status, Others),
    Aged = Own#{since => Since},
    case barrel_p2p_ring_rendezvous:settle(maps:merge(Others, maps:from_list([{node(), Member} || Member <- to_member(Aged)]))) of
        none -> {Aged, {Size, []}};
        {Size, Nodes, _} -> {Aged, {Size, Nodes}};
        {Established, Nodes, _} -> {Aged#{status := maps:get(Status, #{left => left}, joining)}, {Established, Nodes}}
    end.

to_member(#{ring_size := Size, status := Status, since := Since}) when Status =:= active; Status =:= draining ->
    [#{size => Size, status => Status, since => Since}];
to_member(_Entry) ->
    [].

%% The age counts from when the node first wanted partitions, and is kept in the table.
since(Status, Others) ->
    Since =
        case barrel_p2p_shard:read(since, 0) of
            _ when Status =/= active, Status =/= draining -> 0;
            0 -> barrel_p2p_voter_roster:since(barrel_p2p_clock:now(microsecond), maps:values(Others));
            Known -> Known
        end,
    ok = barrel_p2p_shard:set_info(#{since => Since}),
    Since.

set_nodes(Size, Nodes, #state{placed = {Size, Nodes}} = State) ->
    State;
set_nodes(Size, Nodes, #state{placed = {Size, _}, ring = Before} = State) ->
    Ring = barrel_p2p_ring_rendezvous:set_nodes(Nodes, Before),
    ok = barrel_p2p_shard:set_owners(Size, barrel_p2p_ring_rendezvous:owners(Ring)),
    State#state{placed = {Size, Nodes}, ring = Ring};
set_nodes(Size, Nodes, State) ->
    set_nodes(Size, Nodes, State#state{placed = {Size, undefined}, ring = barrel_p2p_ring_rendezvous:new(Size)}).

apply_change({forced, Partition}, State) ->
    ok = barrel_p2p_coordination:count(forced_partitions),
    apply_change({acquired, Partition}, State);
apply_change({acquired, Partition} = Change, State) ->
    ok = barrel_p2p_shard:set_held(Partition, true),
    ok = barrel_p2p_coordination:count(acquired_partitions),
    notify(Change, State);
apply_change({released, Partition} = Change, #state{subscribers = Subscribers, unconfirmed = Unconfirmed} = State) ->
    ok = barrel_p2p_shard:set_held(Partition, false),
    Confirming = [{Pid, Partition} || {Pid, Kind} <- barrel_p2p_subscribers:to_list(Subscribers), Kind =/= plain],
    notify(Change, State#state{unconfirmed = Confirming ++ Unconfirmed}).

notify(Change, #state{subscribers = Subscribers} = State) ->
    ok = barrel_p2p_subscribers:send({barrel_p2p_shard, Change}, Subscribers),
    State.

restart_timer(#state{timer = Timer, acquisition = Acquisition} = State) ->
    ok = cancel_timer(Timer),
    case min(barrel_p2p_ring_acquisition:deadline(Acquisition), barrel_p2p_ring_disk_health:deadline()) of
        infinity -> State#state{timer = undefined};
        Deadline -> State#state{timer = erlang:start_timer(Deadline, self(), rebalance, [{abs, true}])}
    end.

cancel_timer(undefined) -> ok;
cancel_timer(Timer) -> erlang:cancel_timer(Timer, [{info, false}]).

publish(#state{own = Own, acquisition = Acquisition, unconfirmed = Unconfirmed} = State) ->
    Held = lists:usort(barrel_p2p_ring_acquisition:held(Acquisition) ++ [Partition || {_, Partition} <- Unconfirmed]),
    ok = barrel_p2p_voter_roster:set_placement(Own#{held => Held}),
    State#state{is_due = false}.

%% One write covers the confirmations that are in the mailbox.
publish_soon(#state{is_due = IsDue} = State) ->
    _ = IsDue orelse (self() ! publish),
    State#state{is_due = true}.

log_forced([], _Entries) ->
    ok;
log_forced(Partitions, Entries) ->
    barrel_p2p_log:report(warning, "the former owner has not released partitions in time, and this node takes them", #{
        partitions => iolist_to_binary(io_lib:write(Partitions)),
        nodes => [Node || {Node, #{held := Held}} <- Entries, Held -- Partitions =/= Held],
        remedy => <<"check whether those nodes are overloaded, or their subscribers take more than 5 s to stop">>
    }).
