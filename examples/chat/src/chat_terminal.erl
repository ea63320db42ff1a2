%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The window in a terminal: rows scroll up, and the last row is the line that the user is typing.
%%%
%%% run-demo.sh turns off the echo and the line editing of the terminal, and passes it as two file descriptors. This
%%% process erases the last row, prints new rows, and draws the last row again. It does not use the Erlang shell, whose
%%% editor differs between releases of OTP.
-module(chat_terminal).
-behaviour(gen_server).

%% API
-export([start_link/0]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-record(state, {
    port :: port(),
    prompt = "" :: string(),
    editor = chat_editor:new() :: chat_editor:editor()
}).

-define(ERASE_ROW, "\r\e[K").
-define(SAVE_CURSOR, "\e7").
-define(RESTORE_CURSOR, "\e8").
-define(WRAP_OFF, "\e[?7l").
-define(WRAP_ON, "\e[?7h").
%% Moves to the right margin and asks for the position. The answer arrives as input.
-define(ASK_WIDTH, "\e[999C\e[6n").

%% @doc Starts the window. Returns `ignore' unless `terminal_fds' is configured as `{In, Out}'.
-spec start_link() -> gen_server:start_ret().
start_link() ->
    case application:get_env(chat, terminal_fds) of
        {ok, Fds} -> gen_server:start_link(?MODULE, Fds, []);
        undefined -> ignore
    end.

%% @private
-spec init({In :: non_neg_integer(), Out :: non_neg_integer()}) -> {ok, #state{}}.
init({In, Out}) ->
    Port = open_port({fd, In, Out}, [binary, eof]),
    ok = chat_session:attach(self()),
    {ok, #state{port = Port}}.

%% @private
-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

%% @private
-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(_Message, State) ->
    {noreply, State}.

%% @private
-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({chat_window, Rows, Prompt}, State) ->
    {noreply, draw([format_row(Row) || Row <- Rows], State#state{prompt = Prompt})};
handle_info({Port, {data, Bytes}}, #state{port = Port, editor = Before} = State) ->
    {Entered, After} = chat_editor:feed(Bytes, Before),
    lists:foreach(fun chat_session:input/1, Entered),
    %% Asking at the start of each line also notices a resized window.
    Ask = [?ASK_WIDTH || chat_editor:is_empty(Before), not chat_editor:is_empty(After)],
    {noreply, draw(Ask, State#state{editor = After})};
handle_info({Port, eof}, #state{port = Port} = State) ->
    ok = init:stop(),
    {noreply, State};
handle_info(_Message, State) ->
    {noreply, State}.

%% The last row must not wrap, because only one row is erased.
draw(Output, #state{port = Port, prompt = Prompt, editor = Editor} = State) ->
    {Left, Right} = chat_editor:visible(Prompt, Editor),
    LastRow = [?ERASE_ROW, ?WRAP_OFF, Prompt, Left, ?SAVE_CURSOR, Right, ?RESTORE_CURSOR, ?WRAP_ON],
    true = port_command(Port, unicode:characters_to_binary([?ERASE_ROW, Output, LastRow])),
    State.

format_row({line, Text}) -> [Text, "\r\n"];
format_row({notice, Text}) -> ["\e[36m* ", Text, "\e[0m\r\n"];
format_row({input, Text}) -> ["\e[2m> ", Text, "\e[0m\r\n"].
