%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Builds the frames of the live page, once for all viewers, and limits their number.
%%%
%%% A frame is the state of this node with the latest events. The first viewer starts this process, and it exits with the
%%% last one, so a page without viewers has no process, timer or subscription. It needs no supervisor: the viewers are
%%% supervised, they end when it exits, and browsers connect again.
%%%
%%% Linked processes do everything that can block: they receive the events, check the node, and build each frame.
-module(barrel_p2p_page_feed).
-behaviour(gen_server).

%% API
-export([join/0, request_frame/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-record(state, {
    %% `waiting' has requested the next frame; `behind' has not been sent the current one
    viewers = #{} :: #{pid() => waiting | writing | behind},
    frame :: binary() | undefined,
    %% the newest first
    events = [] :: [barrel_p2p_page_events:event()],
    %% `undefined' until the first check has ended
    findings :: barrel_p2p_page_health:findings() | undefined,
    %% whether an event or a check arrived after the last build began
    has_news = false :: boolean(),
    listeners = #{} :: #{pid() => barrel_p2p_page_events:source()},
    %% monotonic milliseconds at which the last build began
    began :: integer()
}).

-define(MAX_VIEWERS, 16).
%% The events in one frame.
-define(MAX_EVENTS, 100).
%% The time between two frames, unless an event arrives.
-define(PERIOD_MS, 1000).
%% The pause after a build is this many times its duration, within the limits below. So a large cluster updates less
%% often, and does not take much more processor time.
-define(PAUSE_FACTOR, 10).
-define(MIN_PAUSE_MS, 200).
-define(MAX_PAUSE_MS, 5000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Makes the caller a viewer until it exits.
-spec join() -> {ok, Feed :: pid()} | {error, {full, MaxViewers :: pos_integer()}}.
join() ->
    case gen_server:start({local, ?MODULE}, ?MODULE, self(), []) of
        {ok, Feed} ->
            {ok, Feed};
        {error, {already_started, Feed}} ->
            try
                gen_server:call(Feed, join, infinity)
            catch
                %% its last viewer has just left
                exit:{Reason, _} when Reason =:= noproc; Reason =:= shutdown -> join()
            end
    end.

%% @doc Requests one message `{frame, Feed, Line}', with the newest frame that the caller has not had.
-spec request_frame(Feed :: pid()) -> ok.
request_frame(Feed) ->
    gen_server:cast(Feed, {request_frame, self()}).

%%%===================================================================
%%% gen_server
%%%===================================================================

%% @private
-spec init(FirstViewer :: pid()) -> {ok, #state{}}.
init(Viewer) ->
    process_flag(trap_exit, true),
    _ = barrel_p2p_page_health:start_link(),
    {ok, start_build(add_viewer(Viewer, #state{began = barrel_p2p_time:now_ms()}))}.

%% @private
-spec handle_call(join, gen_server:from(), #state{}) -> {reply, {ok, pid()} | {error, {full, pos_integer()}}, #state{}}.
handle_call(join, _From, #state{viewers = Viewers} = State) when map_size(Viewers) >= ?MAX_VIEWERS ->
    {reply, {error, {full, ?MAX_VIEWERS}}, State};
handle_call(join, {Viewer, _}, State) ->
    {reply, {ok, self()}, add_viewer(Viewer, State)}.

%% @private
-spec handle_cast({request_frame, pid()}, #state{}) -> {noreply, #state{}}.
handle_cast({request_frame, Viewer}, #state{viewers = Viewers, frame = Frame} = State) ->
    Status =
        case Viewers of
            #{Viewer := behind} when Frame =/= undefined -> offer_frame(Viewer, waiting, Frame);
            #{} -> waiting
        end,
    {noreply, State#state{viewers = Viewers#{Viewer := Status}}}.

%% @private
-spec handle_info(term(), #state{}) -> {noreply, #state{}} | {stop, term(), #state{}}.
handle_info({event, Event}, #state{events = Events} = State) ->
    {noreply, State#state{events = lists:sublist([Event | Events], ?MAX_EVENTS), has_news = true}};
handle_info({findings, Findings}, State) ->
    {noreply, State#state{findings = Findings, has_news = true}};
handle_info(tick, #state{began = Began, has_news = HasNews} = State) ->
    case HasNews orelse barrel_p2p_time:now_ms() - Began >= ?PERIOD_MS of
        true ->
            {noreply, start_build(State)};
        false ->
            _ = erlang:send_after(?MIN_PAUSE_MS, self(), tick),
            {noreply, State}
    end;
handle_info({frame, Frame}, #state{viewers = Viewers, began = Began} = State) ->
    Pause = max(?MIN_PAUSE_MS, min(?MAX_PAUSE_MS, ?PAUSE_FACTOR * (barrel_p2p_time:now_ms() - Began))),
    _ = erlang:send_after(Pause, self(), tick),
    Offer = fun(Viewer, Status) -> offer_frame(Viewer, Status, Frame) end,
    {noreply, State#state{viewers = maps:map(Offer, Viewers), frame = Frame}};
handle_info({'EXIT', Pid, normal}, #state{listeners = Listeners} = State) ->
    {noreply, State#state{listeners = maps:remove(Pid, Listeners)}};
handle_info({'EXIT', _Pid, _Reason}, State) ->
    %% the linked process has logged its crash
    {stop, shutdown, State};
handle_info({'DOWN', _, process, Viewer, _}, #state{viewers = Viewers} = State) ->
    case maps:remove(Viewer, Viewers) of
        Others when map_size(Others) =:= 0 -> {stop, shutdown, State};
        Others -> {noreply, State#state{viewers = Others}}
    end;
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

add_viewer(Viewer, #state{viewers = Viewers} = State) ->
    _ = erlang:monitor(process, Viewer),
    State#state{viewers = Viewers#{Viewer => behind}}.

offer_frame(Viewer, waiting, Frame) ->
    Viewer ! {frame, self(), Frame},
    writing;
offer_frame(_Viewer, _Status, _Frame) ->
    behind.

%% Also replaces the listeners that have exited because of too many events.
start_build(#state{listeners = Listeners, events = Events, findings = Findings} = State) ->
    Missing = barrel_p2p_page_events:sources() -- maps:values(Listeners),
    Started = maps:from_list([{barrel_p2p_page_events:start_link(Source), Source} || Source <- Missing]),
    Feed = self(),
    _ = barrel_p2p_spawn:linked(fun() -> Feed ! {frame, build_frame(Events, Findings)} end),
    State#state{listeners = maps:merge(Listeners, Started), has_news = false, began = barrel_p2p_time:now_ms()}.

build_frame(Events, Findings) ->
    ok = barrel_p2p_text:set_syntax(barrel_p2p_text:node_syntax()),
    State = barrel_p2p_page_state:read(),
    Json = barrel_p2p_cli_show:json(State#{events => Events, findings => Findings}),
    unicode:characters_to_binary([Json, "\n"]).
