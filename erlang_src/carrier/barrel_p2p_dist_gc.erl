%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Closes idle distribution channels.
%%%
%%% A close can lose a message, so idle channels normally sleep instead ({@link barrel_p2p_dist_sleep}).
%%% They close only if `dist_gc_min_age_ms' is set, or in a sweep of {@link sweep_now/0}.
%%% A channel closes in these steps:
%%%
%%% <ol>
%%% <li>Every `dist_gc_sweep_period_ms' this server sweeps. It selects the channels that have carried no message in
%%% either direction for `dist_gc_min_age_ms'. Ticks do not count.</li>
%%% <li>It skips a channel if a local process links to or monitors a process on the peer
%%% ({@link barrel_p2p_dist_usage}).</li>
%%% <li>The channel's output process asks the peer ({@link barrel_p2p_dist_idle}). This server on the peer makes the same
%%% two checks, with its own settings.</li>
%%% <li>If the peer agrees and no message has passed meanwhile, the output processes exit. Both nodes get `nodedown'
%%% with reason `idle'. The next message to the peer opens a new channel.</li>
%%% </ol>
%%%
%%% A plain message that is sent during the last round trip of the close can be lost, as at any `nodedown'.
%%%
%%% A node never closes idle channels if
%%%
%%% <ul>
%%% <li>`connect_all' is `true', because `global' needs a full mesh;</li>
%%% <li>`dist_auto_connect' is `never' or `once', because the channel would not reopen;</li>
%%% <li>it does not listen, because it may lose its name with its last connection.</li>
%%% </ul>
%%%
%%% The checks run in one low-priority worker at a time. Requests that arrive meanwhile are batched for the next worker.
-module(barrel_p2p_dist_gc).
-behaviour(gen_server).

%% API
-export([start_link/0, sweep_now/0, closes_idle/0, request_check/3]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).
%% Internal, exported for tests
-export([is_allowed/1]).

-record(state, {
    worker :: {pid(), reference()} | undefined,
    %% Close requests of peers for the next worker, one per channel.
    requests = #{} :: #{Output :: pid() => {node(), N :: non_neg_integer()}},
    sweep = none :: none | periodic | requested,
    %% Callers of sweep_now/0 that wait for the next worker, and for the running one.
    next_callers = [] :: [gen_server:from()],
    current_callers = [] :: [gen_server:from()]
}).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Runs a sweep now. Returns when the local checks are done. The selected channels close later, when their peers
%% have agreed.
-spec sweep_now() -> ok.
sweep_now() ->
    gen_server:call(?MODULE, sweep, infinity).

%% @doc Returns whether the settings of this node allow closing idle channels.
-spec closes_idle() -> boolean().
closes_idle() ->
    is_allowed(settings()).

%% @private Handles close request number `N' of a peer. `Output' receives `{idle, {checked, N, unused | in_use}}'.
-spec request_check(Output :: pid(), node(), N :: non_neg_integer()) -> ok.
request_check(Output, Node, N) ->
    case whereis(?MODULE) of
        undefined ->
            Output ! {idle, {checked, N, in_use}},
            ok;
        Pid ->
            gen_server:cast(Pid, {asked, Output, Node, N})
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = schedule_sweep(),
    {ok, #state{}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {noreply, #state{}} | {reply, {error, unknown_call}, #state{}}.
handle_call(sweep, From, #state{next_callers = Callers} = State) ->
    {noreply, maybe_start_worker(State#state{sweep = requested, next_callers = [From | Callers]})};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({asked, Output, Node, N}, #state{requests = Requests} = State) ->
    {noreply, maybe_start_worker(State#state{requests = Requests#{Output => {Node, N}}})};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(sweep, #state{sweep = requested} = State) ->
    ok = schedule_sweep(),
    {noreply, State};
handle_info(sweep, State) ->
    ok = schedule_sweep(),
    {noreply, maybe_start_worker(State#state{sweep = periodic})};
handle_info({'DOWN', Monitor, process, Pid, _Reason}, #state{worker = {Pid, Monitor}, current_callers = Current} = State) ->
    lists:foreach(fun(From) -> gen_server:reply(From, ok) end, Current),
    {noreply, maybe_start_worker(State#state{worker = undefined, current_callers = []})};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% The worker
%%%===================================================================

maybe_start_worker(#state{worker = {_, _}} = State) ->
    State;
maybe_start_worker(#state{sweep = none, requests = Requests} = State) when map_size(Requests) =:= 0 ->
    State;
maybe_start_worker(#state{sweep = Sweep, requests = Requests, next_callers = Callers} = State) ->
    Worker = barrel_p2p_spawn:with_options(
        fun() -> check_channels(Sweep, Requests) end, [monitor, {priority, low}]
    ),
    State#state{worker = Worker, requests = #{}, sweep = none, next_callers = [], current_callers = Callers}.

check_channels(Sweep, Requests) ->
    Idle = idle_channels(),
    Swept = select_swept(Sweep, Idle),
    Nodes = [Node || #{node := Node} <- Swept] ++ [Node || {Node, _N} <- maps:values(Requests)],
    InUse = barrel_p2p_dist_usage:nodes_in_use(lists:usort(Nodes)),
    IsUnused = fun(#{node := Node}) -> not lists:member(Node, InUse) end,
    %% A peer's request succeeds only if the channel is idle by this node's `dist_gc_min_age_ms' too.
    Closable = [Output || #{output := Output} <- lists:filter(IsUnused, Idle)],
    maps:foreach(
        fun(Output, {_Node, N}) -> Output ! {idle, {checked, N, usage(lists:member(Output, Closable))}} end,
        Requests
    ),
    lists:foreach(
        fun(#{output := Output, counts := Counts}) -> Output ! {idle, {collect, Counts}} end,
        lists:filter(IsUnused, Swept)
    ).

select_swept(none, _Idle) ->
    [];
select_swept(requested, Idle) ->
    Idle;
select_swept(periodic, Idle) ->
    case barrel_p2p_config:configured(dist_gc_min_age_ms) of
        true -> Idle;
        false -> []
    end.

usage(true) -> unused;
usage(false) -> in_use.

idle_channels() ->
    MinAge = barrel_p2p_config:get(dist_gc_min_age_ms),
    case MinAge =/= infinity andalso closes_idle() of
        true -> [Channel || #{silent_ms := Ms} = Channel <- barrel_p2p_dist_ctrl:channels(), Ms >= MinAge];
        false -> []
    end.

settings() ->
    #{
        connect_all => barrel_p2p_flags:connect_all(),
        dist_auto_connect => application:get_env(kernel, dist_auto_connect, undefined),
        listens => barrel_p2p_dist:listen_port() =/= undefined
    }.

%% @private
-spec is_allowed(#{connect_all := boolean(), dist_auto_connect := term(), listens := boolean()}) -> boolean().
is_allowed(#{connect_all := ConnectAll, dist_auto_connect := Auto, listens := Listens}) ->
    not ConnectAll andalso Listens andalso not lists:member(Auto, [never, once]).

schedule_sweep() ->
    _ = erlang:send_after(barrel_p2p_config:get(dist_gc_sweep_period_ms), self(), sweep),
    ok.
