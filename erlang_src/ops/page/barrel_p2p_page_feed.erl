%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Builds the frames of the live page, once for all viewers, and limits their number.
%%%
%%% A frame is the state of this node with the latest events, in one form for each access that a viewer has.
%%% The first viewer starts this process, and it exits with the last one or with the application. It needs no
%%% supervisor: the viewers end when it exits, and browsers connect again.
%%%
%%% Linked processes do everything that can block: they receive the events of services, check the node, and
%%% build each frame.
-module(barrel_p2p_page_feed).
-behaviour(gen_server).

%% API
-export([join/1, request_frame/1, leave/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type access() :: barrel_p2p_page:access().

-record(viewer, {
    access :: access(),
    monitor :: reference(),
    %% `waiting' has requested the next frame; `behind' has not been sent the current one
    status = behind :: waiting | writing | behind
}).

-record(state, {
    viewers = #{} :: #{pid() => #viewer{}},
    frames = #{} :: #{access() => binary()},
    %% those of services, the newest first
    events = [] :: [barrel_p2p_page_events:stamped()],
    %% empty until the first check has ended
    findings = #{} :: #{access() => barrel_p2p_page_health:findings()},
    %% whether an event or a check arrived after the last build began
    has_news = false :: boolean(),
    %% `undefined' after it has skipped events
    listener :: pid() | undefined,
    %% monotonic milliseconds at which the last build began
    began :: integer()
}).

-define(MAX_VIEWERS, 16).
%% The events of services in one frame.
-define(MAX_EVENTS, 50).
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

%% @doc Makes the caller a viewer until it leaves or exits.
-spec join(access()) -> {ok, Feed :: pid()} | {error, not_started | {full, MaxViewers :: pos_integer()}}.
join(Access) ->
    case gen_server:start({local, ?MODULE}, ?MODULE, {self(), Access}, []) of
        {ok, Feed} ->
            {ok, Feed};
        ignore ->
            {error, not_started};
        {error, {already_started, Feed}} ->
            try
                gen_server:call(Feed, {join, Access}, infinity)
            catch
                %% its last viewer has just left
                exit:{Reason, _} when Reason =:= noproc; Reason =:= shutdown -> join(Access)
            end
    end.

%% @doc Requests one message `{frame, Feed, Line}', with the newest frame that the caller has not had.
-spec request_frame(Feed :: pid()) -> ok.
request_frame(Feed) ->
    gen_server:cast(Feed, {request_frame, self()}).

%% @doc Frees the caller's place among the viewers.
-spec leave(Feed :: pid()) -> ok.
leave(Feed) ->
    gen_server:cast(Feed, {leave, self()}).

%%%===================================================================
%%% gen_server
%%%===================================================================

%% @private
-spec init({FirstViewer :: pid(), access()}) -> {ok, #state{}} | ignore.
init({Viewer, Access}) ->
    process_flag(trap_exit, true),
    case whereis(barrel_p2p_page_events) of
        undefined ->
            ignore;
        Recorder ->
            _ = erlang:monitor(process, Recorder, [{tag, application_down}]),
            _ = barrel_p2p_page_health:start_link(),
            State = add_viewer(Viewer, Access, #state{began = barrel_p2p_time:now_ms()}),
            {ok, start_build(State)}
    end.

%% @private
-spec handle_call({join, access()}, gen_server:from(), #state{}) ->
    {reply, {ok, pid()} | {error, {full, pos_integer()}}, #state{}}.
handle_call({join, _}, _From, #state{viewers = Viewers} = State) when map_size(Viewers) >= ?MAX_VIEWERS ->
    {reply, {error, {full, ?MAX_VIEWERS}}, State};
handle_call({join, Access}, {Viewer, _}, State) ->
    {reply, {ok, self()}, add_viewer(Viewer, Access, State)}.

%% @private
-spec handle_cast({request_frame | leave, pid()}, #state{}) ->
    {noreply, #state{}} | {stop, shutdown, #state{}}.
handle_cast({request_frame, Pid}, #state{viewers = Viewers, frames = Frames} = State) ->
    #{Pid := Viewer} = Viewers,
    Waiting = Viewer#viewer{status = waiting},
    Next =
        case Viewer#viewer.status of
            behind -> offer_frame(Pid, Waiting, Frames);
            _ -> Waiting
        end,
    {noreply, State#state{viewers = Viewers#{Pid := Next}}};
handle_cast({leave, Pid}, State) ->
    remove_viewer(Pid, State).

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
handle_info({frames, Frames}, #state{viewers = Viewers, began = Began} = State) ->
    Pause = max(?MIN_PAUSE_MS, min(?MAX_PAUSE_MS, ?PAUSE_FACTOR * (barrel_p2p_time:now_ms() - Began))),
    _ = erlang:send_after(Pause, self(), tick),
    Offer = fun(Pid, Viewer) -> offer_frame(Pid, Viewer, Frames) end,
    {noreply, State#state{viewers = maps:map(Offer, Viewers), frames = Frames}};
handle_info({'EXIT', Listener, normal}, #state{listener = Listener} = State) ->
    {noreply, State#state{listener = undefined}};
handle_info({'EXIT', _Builder, normal}, State) ->
    {noreply, State};
handle_info({'EXIT', _Pid, _Reason}, State) ->
    %% the linked process has logged its crash
    {stop, shutdown, State};
handle_info({application_down, _, process, _, _}, State) ->
    {stop, shutdown, State};
handle_info({'DOWN', _, process, Viewer, _}, State) ->
    remove_viewer(Viewer, State);
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

add_viewer(Pid, Access, #state{viewers = Viewers} = State) ->
    Viewer = #viewer{access = Access, monitor = erlang:monitor(process, Pid)},
    State#state{viewers = Viewers#{Pid => Viewer}}.

remove_viewer(Pid, #state{viewers = Viewers} = State) ->
    {#viewer{monitor = Monitor}, Others} = maps:take(Pid, Viewers),
    true = erlang:demonitor(Monitor, [flush]),
    case map_size(Others) of
        0 -> {stop, shutdown, State};
        _ -> {noreply, State#state{viewers = Others}}
    end.

offer_frame(Pid, #viewer{status = waiting, access = Access} = Viewer, Frames) ->
    case Frames of
        #{Access := Frame} ->
            Pid ! {frame, self(), Frame},
            Viewer#viewer{status = writing};
        #{} ->
            Viewer
    end;
offer_frame(_Pid, Viewer, _Frames) ->
    Viewer#viewer{status = behind}.

start_build(#state{listener = undefined} = State) ->
    start_build(State#state{listener = barrel_p2p_page_services:start_link()});
start_build(#state{viewers = Viewers, events = Events, findings = Findings} = State) ->
    Feed = self(),
    Accesses = lists:usort([Access || #viewer{access = Access} <- maps:values(Viewers)]),
    _ = barrel_p2p_spawn:linked(fun() -> Feed ! {frames, build_frames(Accesses, Events, Findings)} end),
    State#state{has_news = false, began = barrel_p2p_time:now_ms()}.

build_frames(Accesses, ServiceEvents, Findings) ->
    ok = barrel_p2p_text:set_syntax(barrel_p2p_text:node_syntax()),
    maps:from_list([{Access, build_frame(Access, ServiceEvents, Findings)} || Access <- Accesses]).

build_frame(summary, ServiceEvents, Findings) ->
    encode_frame(summary, ServiceEvents, Findings);
build_frame(details, ServiceEvents, Findings) ->
    barrel_p2p_redact:with_details(fun() -> encode_frame(details, ServiceEvents, Findings) end).

encode_frame(Access, ServiceEvents, Findings) ->
    IsNewer = fun(#{id := A}, #{id := B}) -> A >= B end,
    Events = lists:sort(IsNewer, barrel_p2p_page_events:list(ServiceEvents)),
    State = barrel_p2p_page_state:read(),
    Frame = State#{access => Access, events => Events, findings => maps:get(Access, Findings, undefined)},
    unicode:characters_to_binary([barrel_p2p_cli_show:json(Frame), "\n"]).
