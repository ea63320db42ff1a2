%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The session of this node's user: executes input, and reports changes to a window.
%%%
%%% An event of a map or of the registry only schedules a refresh. The refresh reads lines, people and
%%% rooms, and compares them with what the window has shown. So one new line, a late join and a healed
%%% network all take the same path.
%%%
%%% The window is a process. It receives `{chat_window, Rows, Prompt}', in which all text is safe for a terminal.
-module(chat_session).
-behaviour(gen_server).

%% API
-export([start_link/0, attach/1, input/1, notify/1, notify/2]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-record(state, {
    window :: pid() | undefined,
    %% What the window has shown.
    room :: binary() | undefined,
    lines = [] :: [chat_lines:line()],
    people = #{} :: #{node() => chat_people:person()},
    open_rooms = [] :: [binary()],
    refresh_scheduled = false :: boolean()
}).

%% Lines that arrive within this time are sorted and shown together.
-define(REFRESH_DELAY_MS, 30).

%% @doc Starts the session, without a window.
-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Makes a process the window, and shows it the current room.
-spec attach(Window :: pid()) -> ok.
attach(Window) ->
    gen_server:cast(?MODULE, {attach, Window}).

%% @doc Executes a line that the user has typed, in UTF-8. The answer goes to the window.
-spec input(binary()) -> ok.
input(Text) ->
    gen_server:cast(?MODULE, {input, Text}).

%% @doc Shows a notice in the window.
-spec notify(unicode:chardata()) -> ok.
notify(Text) ->
    notify(?MODULE, Text).

%% @doc Shows a notice in the window of a session, which may run on another node.
-spec notify(Session :: gen_server:server_ref(), unicode:chardata()) -> ok.
notify(Session, Text) ->
    gen_server:cast(Session, {notify, Text}).

%% @private
-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = chat_lines:subscribe(),
    ok = chat_people:subscribe(),
    ok = chat_rooms:subscribe(),
    {ok, refresh([], #state{})}.

%% @private
-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

%% @private
-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({attach, Window}, _State) ->
    Welcome = {notice, ["This is ", atom_to_binary(node()), ". Type a line, or /help."]},
    {noreply, refresh([Welcome], #state{window = Window})};
handle_cast({input, Text}, State) ->
    {noreply, refresh(chat_commands:run(string:trim(Text)), State)};
handle_cast({notify, Text}, State) ->
    {noreply, refresh([{notice, Text}], State)}.

%% @private
-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_map, _Map, _Change}, State) ->
    {noreply, schedule_refresh(State)};
handle_info({barrel_p2p_service_event, _Event}, State) ->
    {noreply, schedule_refresh(State)};
handle_info(refresh, State) ->
    {noreply, refresh([], State#state{refresh_scheduled = false})};
handle_info(_Message, State) ->
    {noreply, State}.

schedule_refresh(#state{refresh_scheduled = true} = State) ->
    State;
schedule_refresh(State) ->
    _ = erlang:send_after(?REFRESH_DELAY_MS, self(), refresh),
    State#state{refresh_scheduled = true}.

refresh(Rows, State) ->
    #{room := Room} = Me = chat_people:me(),
    ok = chat_rooms:enter(Room),
    update_window(Rows, Me, State).

%% Shows `Rows', and then the changes since the last refresh.
update_window(_Rows, _Me, #state{window = undefined} = State) ->
    State;
update_window(Rows, #{room := Room} = Me, #state{window = Window} = State) ->
    Open = chat_rooms:list(),
    People = chat_people:others(),
    Lines = chat_lines:list(Room),
    LineRows =
        case State of
            #state{room = Room, lines = Shown} -> chat_view:new_lines(Shown, Lines);
            #state{} -> chat_view:room(Room, Lines)
        end,
    RoomRows = chat_view:room_changes(State#state.open_rooms -- [Room], Open -- [Room]),
    All = Rows ++ chat_view:people_changes(State#state.people, People) ++ RoomRows ++ LineRows,
    %% All text passes through here, so no other node can send a control character to the terminal.
    Safe = [{Kind, barrel_p2p_text:line(Text)} || {Kind, Text} <- All],
    Window ! {chat_window, Safe, barrel_p2p_text:line(chat_view:prompt(Me, chat_faults:is_cut()))},
    State#state{room = Room, lines = Lines, people = People, open_rooms = Open}.
