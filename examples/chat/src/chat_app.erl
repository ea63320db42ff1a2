%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The application. barrel_p2p starts before it, and joins the cluster.
-module(chat_app).
-behaviour(application).

%% Callbacks
-export([start/2, stop/1]).

%% @private
-spec start(application:start_type(), term()) -> {ok, pid()} | {error, term()}.
start(_Type, _Args) ->
    ok = chat_people:open(),
    chat_sup:start_link().

%% @private
-spec stop(term()) -> ok.
stop(_State) ->
    ok.
