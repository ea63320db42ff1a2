%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Maintains a full mesh: connects members, and joins connected nodes.
%%%
%%% With `connect_all true', each member is connected when it comes up. OTP's `global' is not enough, because
%%% it connects only the nodes that an already connected node reports. The node with the smaller name connects
%%% at once. The other one connects after {@link delay/2} if there is still no channel. A channel that closes
%%% between two members is reopened with exponential backoff. Hidden nodes, unreachable nodes and nodes that
%%% have left are not connected.
%%%
%%% With `join_connected', a node that was connected by other means, such as `net_adm:ping/1', is joined over
%%% the existing link. If that fails because the peer has no gossip node, it is not retried: the peer joins
%%% this node when its application starts. If the key is `auto' and therefore off, a node that stays alone beside a
%%% connected node logs one warning.
%%%
%%% A node that is connected over another carrier has no link, so it is asked for its port. Such
%%% nodes may belong to different clusters on purpose, so `auto' does not join them.
%%%
%%% Each attempt runs in its own process. {@link barrel_p2p_mesh_window} limits their number.
-module(barrel_p2p_mesh).
-behaviour(gen_server).

%% API
-export([start_link/0, is_full/0, missing/0, unjoined/0, unjoined_finding/1]).
%% Internal, exported for tests
-export([delay/2, backoff/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type task() :: {connect | join | warn, node()}.

-record(state, {
    timers = #{} :: #{task() => Timer :: reference()},
    %% running attempts, and due attempts waiting for a free slot
    running = #{} :: #{Monitor :: reference() => task()},
    queue = queue:new() :: queue:queue(task()),
    window = barrel_p2p_mesh_window:new() :: barrel_p2p_mesh_window:window(),
    %% the message `check_window' is due
    has_check = false :: boolean(),
    %% connection attempts per member since it came up or last had a stable channel
    attempts = #{} :: #{node() => pos_integer()},
    %% when each channel opened, in monotonic milliseconds
    since = #{} :: #{node() => integer()},
    warned = false :: boolean()
}).

%% Delay of the node with the greater name, and the first backoff. Longer than a connect over a slow path.
-define(BASE_DELAY_MS, 2000).
%% The maximum backoff. A channel that stays open for longer resets the backoff.
-define(MAX_BACKOFF_MS, 60000).
%% Time for a program that connects first and then joins by itself.
-define(WARN_MS, 5000).
%% How long a node on another carrier may take to report its port.
-define(PORT_MS, 15000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Whether this node connects all members. With another carrier, only `global' does that.
-spec is_full() -> boolean().
is_full() ->
    barrel_p2p_flags:connect_all() andalso is_visible_member().

%% @doc Returns the reachable, non-hidden members that are not connected.
-spec missing() -> [node()].
missing() ->
    Connected = nodes(connected),
    [Node || {Node, #{status := up, hidden := false}} <- barrel_p2p_directory:rows(), not lists:member(Node, Connected)].

%% @doc Returns the connected nodes that `join_connected' would join, if that key is off only by default.
%% Waits for the answers of those that use another carrier.
-spec unjoined() -> [node()].
unjoined() ->
    Contacts = find_contacts(lists:filter(fun is_left_out/1, nodes())),
    lists:map(fun barrel_p2p_contacts:name/1, Contacts).

%% @doc Describes the result of {@link unjoined/0}, for the log and for `doctor'.
-spec unjoined_finding([node(), ...]) -> barrel_p2p_finding:finding().
unjoined_finding(Nodes) ->
    barrel_p2p_finding:new(
        connected_not_joined,
        warning,
        ["connected nodes are not members, so each runs its own singletons: ", lists:join(", ", [atom_to_list(Node) || Node <- Nodes])],
        "if DNSCluster, libcluster or Node.connect forms the cluster, set join_connected to true; if the nodes are meant to stay apart, to false",
        #{nodes => Nodes}
    ).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = barrel_p2p_events:subscribe(self()),
    ok = net_kernel:monitor_nodes(true, [{node_type, all}]),
    Connected = lists:foldl(fun(Node, State) -> channel_up(Node, 0, State) end, #state{}, nodes()),
    {ok, lists:foldl(fun member_up/2, Connected, barrel_p2p_directory:members())}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({unjoined, [_ | _] = Nodes}, #state{warned = false} = State) ->
    #{id := Id, what := What, remedy := Remedy} = unjoined_finding(Nodes),
    ok = barrel_p2p_log:report(warning, What, #{finding => Id, remedy => Remedy}),
    {noreply, State#state{warned = true}};
handle_cast({unjoined, _Nodes}, State) ->
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_event, {node_up, Node}}, State) ->
    {noreply, member_up(Node, State)};
handle_info({barrel_p2p_event, {node_down, Node, _Reason}}, #state{attempts = Attempts} = State) ->
    {noreply, cancel({connect, Node}, State#state{attempts = maps:remove(Node, Attempts)})};
handle_info({nodeup, Node, Info}, #state{since = Since} = State) ->
    Connected = cancel({connect, Node}, State#state{since = Since#{Node => barrel_p2p_time:now_ms()}}),
    case lists:keyfind(node_type, 1, Info) of
        {node_type, visible} -> {noreply, channel_up(Node, delay(node(), Node), Connected)};
        _ -> {noreply, Connected}
    end;
handle_info({nodedown, Node, _Info}, State) ->
    {noreply, channel_down(Node, cancel({warn, Node}, cancel({join, Node}, State)))};
handle_info({timeout, Timer, Task}, #state{timers = Timers, queue = Queue} = State) ->
    case Timers of
        #{Task := Timer} ->
            {noreply, run(State#state{timers = maps:remove(Task, Timers), queue = queue:in(Task, Queue)})};
        _ ->
            {noreply, State}
    end;
handle_info({'DOWN', Monitor, process, _Pid, _Reason}, #state{running = Running} = State) ->
    {Task, Others} = maps:take(Monitor, Running),
    Window = barrel_p2p_mesh_window:remove(Monitor, barrel_p2p_time:now_ms(), State#state.window),
    {noreply, run(handle_attempt_end(Task, State#state{running = Others, window = Window}))};
handle_info(check_window, #state{window = Before} = State) ->
    IsAnswering = fun(Node) -> barrel_p2p_endpoint:is_answering(atom_to_binary(Node)) end,
    Window = barrel_p2p_mesh_window:check(IsAnswering, barrel_p2p_time:now_ms(), Before),
    {noreply, run(State#state{window = Window, has_check = false})};
handle_info({barrel_p2p_event, _OtherEvent}, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Scheduling
%%%===================================================================

member_up(Node, #state{attempts = Attempts} = State) ->
    schedule({connect, Node}, delay(node(), Node), State#state{attempts = maps:remove(Node, Attempts)}).

channel_up(Node, JoinDelay, State) ->
    schedule({warn, Node}, ?WARN_MS, schedule({join, Node}, JoinDelay, State)).

channel_down(Node, #state{since = Since, attempts = Attempts} = State) ->
    {From, Rest} =
        case maps:take(Node, Since) of
            error -> {barrel_p2p_time:now_ms(), Since};
            Found -> Found
        end,
    Known =
        case barrel_p2p_time:now_ms() - From > ?MAX_BACKOFF_MS of
            true -> maps:remove(Node, Attempts);
            false -> Attempts
        end,
    connect_again(Node, State#state{since = Rest, attempts = Known}).

connect_again(Node, #state{attempts = Attempts} = State) ->
    schedule({connect, Node}, backoff(maps:get(Node, Attempts, 1)), State).

%% Schedules a task if it is needed now. `run/1' checks again when it is due.
schedule(Task, Delay, #state{timers = Timers} = State) ->
    case is_needed(Task) andalso not is_map_key(Task, Timers) of
        true -> State#state{timers = Timers#{Task => erlang:start_timer(Delay, self(), Task)}};
        false -> State
    end.

cancel(Task, #state{timers = Timers} = State) ->
    case maps:take(Task, Timers) of
        {Timer, Rest} ->
            _ = erlang:cancel_timer(Timer),
            State#state{timers = Rest};
        error ->
            State
    end.

%% @private Milliseconds before `Self' connects or joins `Node'. Of two nodes, only one starts at once.
-spec delay(Self :: node(), node()) -> non_neg_integer().
delay(Self, Node) when Self < Node -> 0;
delay(_Self, _Node) -> ?BASE_DELAY_MS.

%% @private Milliseconds before another attempt.
-spec backoff(Attempts :: pos_integer()) -> pos_integer().
backoff(Attempts) ->
    barrel_p2p_backoff:exact_delay(Attempts, {?BASE_DELAY_MS, ?MAX_BACKOFF_MS}).

is_needed({connect, Node}) ->
    is_full() andalso is_missing(Node);
is_needed({join, Node}) ->
    can_join(Node) andalso joins_connected(Node);
%% In a cluster that has formed, a connected node that is no member is usually a shell or a tool.
is_needed({warn, Node}) ->
    barrel_p2p_directory:members() =:= [] andalso not joins_connected(Node).

is_missing(Node) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{status := up, hidden := false}} -> not lists:member(Node, nodes([this, connected]));
        _ -> false
    end.

can_join(Node) ->
    not barrel_p2p_flags:is_hidden() andalso lists:member(Node, nodes()) andalso
        not barrel_p2p_directory:is_member(Node).

joins_connected(Node) ->
    case barrel_p2p_config:get(join_connected) of
        auto -> is_full() andalso has_link(Node);
        Enabled -> Enabled
    end.

is_left_out(Node) ->
    barrel_p2p_config:get(join_connected) =:= auto andalso barrel_p2p_lifecycle:has_joined() andalso
        can_join(Node) andalso not joins_connected(Node).

%% Leaves out the nodes that have no endpoint, or lack the library.
find_contacts(Nodes) ->
    {Linked, Others} = lists:partition(fun has_link/1, Nodes),
    Answers = barrel_p2p_remote:multicall(Others, barrel_p2p_dist, listen_port, [], ?PORT_MS),
    Contacts = [
        {Node, {barrel_p2p_host:host_of(Node), Port}}
     || {Node, {ok, {ok, Port}}} <- lists:zip(Others, Answers)
    ],
    Linked ++ lists:filter(fun barrel_p2p_config:is_contact/1, Contacts).

%% The list of channels is no substitute: ERTS reports `nodeup' before the channel appears there.
has_link(Node) ->
    Name = atom_to_binary(Node),
    IsToNode = fun(#{name := Other, client := IsClient}) -> Other =:= Name andalso not IsClient end,
    lists:any(IsToNode, barrel_p2p_endpoint:links_with_sleepers()).

is_visible_member() ->
    barrel_p2p_dist:is_active() andalso barrel_p2p_endpoint:name(undefined) =/= undefined andalso
        not barrel_p2p_flags:is_hidden().

%%%===================================================================
%%% Attempts
%%%===================================================================

run(#state{queue = Queue, window = Window} = State) ->
    case {queue:out(Queue), barrel_p2p_mesh_window:has_room(Window)} of
        {{empty, _}, _} -> State;
        {{{value, Task}, Rest}, true} -> run(maybe_start(Task, State#state{queue = Rest}));
        {_, false} -> check_window_later(State)
    end.

maybe_start({_Kind, Node} = Task, #state{running = Running, window = Before} = State) ->
    case is_needed(Task) of
        true ->
            {_Pid, Monitor} = barrel_p2p_spawn:monitored(fun() -> attempt(Task) end),
            Window = barrel_p2p_mesh_window:add(Monitor, Node, barrel_p2p_time:now_ms(), Before),
            count_attempt(Task, State#state{running = Running#{Monitor => Task}, window = Window});
        false ->
            State
    end.

check_window_later(#state{has_check = true} = State) ->
    State;
check_window_later(State) ->
    _ = erlang:send_after(barrel_p2p_mesh_window:check_ms(), self(), check_window),
    State#state{has_check = true}.

attempt({connect, Node}) ->
    net_kernel:connect_node(Node);
attempt({join, Node}) ->
    lists:foreach(fun barrel_p2p_join:join_connected/1, find_contacts([Node]));
attempt({warn, _Node}) ->
    gen_server:cast(?MODULE, {unjoined, unjoined()}).

count_attempt({connect, Node}, #state{attempts = Attempts} = State) ->
    State#state{attempts = maps:update_with(Node, fun(N) -> N + 1 end, 1, Attempts)};
count_attempt(_Task, State) ->
    State.

handle_attempt_end({connect, Node}, State) -> connect_again(Node, State);
handle_attempt_end(_Task, State) -> State.
