%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The supervisor. Every node runs the same processes, and none of them serves another node's user.
-module(chat_sup).
-behaviour(supervisor).

%% API
-export([start_link/0]).
%% Callbacks
-export([init/1]).

%% @doc Starts the processes of the chat. The terminal starts only if `terminal_fds' is configured.
-spec start_link() -> supervisor:startlink_ret().
start_link() ->
    supervisor:start_link({local, ?MODULE}, ?MODULE, []).

%% @private
-spec init([]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init([]) ->
    Modules = [chat_lines, chat_inbox, chat_session, chat_terminal],
    %% A restarted session has no window, so the terminal restarts with it.
    {ok, {#{strategy => rest_for_one}, [#{id => Module, start => {Module, start_link, []}} || Module <- Modules]}}.
