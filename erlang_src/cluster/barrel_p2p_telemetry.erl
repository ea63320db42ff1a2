%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Emits events through the library `telemetry', if the node has it. docs/how-to/observe.md lists them.
%%%
%%% `telemetry' runs its handlers in the process that emits. So the events are queued here, and each is emitted by a
%%% temporary process, one after the other. A handler that blocks or exits then affects no process of this library.
%%% This server also turns the events of members and channels into such events.
-module(barrel_p2p_telemetry).
-behaviour(gen_server).

%% API
-export([start_link/0, emit/3, emit/4]).
%% For `barrel_p2p_span'
-export([is_running/0, redact/2, execute/3]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type event() :: {Name :: [atom()], Measurements :: map(), Metadata :: map()}.

-record(state, {
    %% of this node, which `net_kernel' reports like a channel when it gets or loses it
    name :: node(),
    queue = queue:new() :: queue:queue(event()),
    bytes = 0 :: non_neg_integer(),
    %% monitors the process that runs the handlers
    running :: reference() | undefined,
    %% since the queue was last empty
    dropped = 0 :: non_neg_integer()
}).

%% The limit of the queue in the external format. It holds about 30,000 events, more than the handover of the largest ring.
-define(MAX_BYTES, (4 bsl 20)).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Emits `[barrel_p2p | Name]', and adds the measurement `system_time'. Never blocks.
-spec emit(Name :: [atom()], Measurements :: #{atom() => number()}, Metadata :: map()) -> ok.
emit(Name, Measurements, Metadata) ->
    emit(Name, Measurements, Metadata, #{}).

%% @doc Like {@link emit/3}. Keys and names pass {@link barrel_p2p_redact:fields/1}. A handler gets them
%% whole from the function `details' in the metadata, together with `Details'. No formatter prints what
%% a function holds.
-spec emit(Name :: [atom()], Measurements :: #{atom() => number()}, Metadata :: map(), Details :: map()) -> ok.
emit(Name, Measurements, Metadata, Details) ->
    case erlang:module_loaded(telemetry) of
        true ->
            Timed = Measurements#{system_time => erlang:system_time()},
            gen_server:cast(?MODULE, {emit, {[barrel_p2p | Name], Timed, redact(Metadata, Details)}});
        false ->
            ok
    end.

%% @doc Whether the node runs `telemetry'. A release loads all modules before it starts that, which until then
%% logs a warning for each event.
-spec is_running() -> boolean().
is_running() ->
    erlang:module_loaded(telemetry) andalso
        (whereis(telemetry_handler_table) =/= undefined orelse not erlang:module_loaded(telemetry_handler_table)).

%% @doc Returns the metadata that {@link emit/4} gives a handler.
-spec redact(Metadata :: map(), Details :: map()) -> map().
redact(Metadata, Details) when is_map_key(name, Metadata); is_map_key(key, Metadata) ->
    Whole = maps:merge(Metadata, Details),
    Shown = barrel_p2p_redact:choose(barrel_p2p_redact:fields(Metadata), Whole),
    Shown#{details => fun() -> Whole end};
redact(OfNodes, _Details) ->
    OfNodes.

%% @doc Runs the handlers of an event in the caller. xref and dialyzer would report a direct call.
-spec execute(Name :: [atom()], Measurements :: map(), Metadata :: map()) -> ok.
execute(Name, Measurements, Metadata) ->
    _ = call(telemetry, [Name, Measurements, Metadata]),
    ok.

call(Module, Arguments) ->
    apply(Module, execute, Arguments).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    _ = code:ensure_loaded(telemetry),
    ok = barrel_p2p_events:subscribe(self()),
    ok = net_kernel:monitor_nodes(true, [{node_type, all}, nodedown_reason]),
    {ok, #state{name = node()}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({emit, Event}, #state{queue = Queue, bytes = Bytes} = State) when Bytes < ?MAX_BYTES ->
    {noreply, run_next(State#state{queue = queue:in(Event, Queue), bytes = Bytes + erlang:external_size(Event)})};
handle_cast({emit, _Event}, #state{dropped = Dropped} = State) ->
    _ = Dropped =:= 0 andalso
        barrel_p2p_log:report(warning, "telemetry events are dropped, because a handler is too slow", #{
            remedy => <<"move slow work out of the handlers of [barrel_p2p | _]">>
        }),
    {noreply, State#state{dropped = Dropped + 1}};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({'DOWN', Monitor, process, _Pid, _Reason}, #state{running = Monitor} = State) ->
    {noreply, run_next(State#state{running = undefined})};
handle_info({nodeup, Name, _Info}, State) when Name =:= node() ->
    {noreply, State#state{name = Name}};
handle_info({nodedown, Name, _Info}, #state{name = Name} = State) ->
    {noreply, State#state{name = 'nonode@nohost'}};
handle_info(Message, State) ->
    ok = translate(Message),
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

translate({barrel_p2p_event, {node_up, Node}}) ->
    emit([member, up], #{}, #{node => Node});
translate({barrel_p2p_event, {node_down, Node, Reason}}) ->
    emit([member, down], #{}, #{node => Node, reason => Reason});
translate({nodeup, Node, Info}) ->
    emit([channel, up], #{}, #{node => Node, node_type => proplists:get_value(node_type, Info)});
translate({nodedown, Node, Info}) ->
    emit([channel, down], #{}, #{
        node => Node, node_type => proplists:get_value(node_type, Info), reason => proplists:get_value(nodedown_reason, Info)
    });
translate(_Message) ->
    ok.

run_next(#state{running = undefined, queue = Queue, bytes = Bytes, dropped = Dropped} = State) ->
    case queue:out(Queue) of
        {{value, Event}, Rest} ->
            {_Pid, Monitor} = barrel_p2p_spawn:monitored(fun() -> run_handlers(Event) end),
            State#state{running = Monitor, queue = Rest, bytes = Bytes - erlang:external_size(Event)};
        {empty, _} ->
            _ = Dropped > 0 andalso emit([telemetry, dropped], #{count => Dropped}, #{}),
            State#state{dropped = 0}
    end;
run_next(State) ->
    State.

run_handlers({Name, Measurements, Metadata}) ->
    case is_running() of
        true -> execute(Name, Measurements, Metadata);
        false -> ok
    end.
