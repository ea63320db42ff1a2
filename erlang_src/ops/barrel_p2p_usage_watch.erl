%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Logs each finding of {@link barrel_p2p_doctor_usage} once. The start-up check runs too early
%%% for them, and `global' reports no registration, so this process polls.
-module(barrel_p2p_usage_watch).
-behaviour(gen_server).

%% API
-export([start_link/0]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

%% The ids of the findings that are in the log.
-type logged() :: [atom()].

%% The interval doubles, because most applications use these features from their start.
-define(FIRST_MS, 5000).
-define(MAX_MS, 60000).

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

-spec init([]) -> {ok, logged()}.
init([]) ->
    ok = schedule_check(?FIRST_MS),
    {ok, []}.

-spec handle_call(term(), gen_server:from(), logged()) -> {reply, {error, unknown_call}, logged()}.
handle_call(_Request, _From, Logged) ->
    {reply, {error, unknown_call}, Logged}.

-spec handle_cast(term(), logged()) -> {noreply, logged()}.
handle_cast(Message, Logged) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, Logged}.

-spec handle_info(term(), logged()) -> {noreply, logged()} | {noreply, logged(), hibernate}.
handle_info({check, Ms}, Logged) ->
    ok = schedule_check(barrel_p2p_backoff:double(Ms, ?MAX_MS)),
    Findings = barrel_p2p_doctor_usage:findings(barrel_p2p_doctor_usage:facts()),
    {noreply, lists:foldl(fun log_once/2, Logged, Findings), hibernate};
handle_info(Message, Logged) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, Logged}.

schedule_check(Ms) ->
    _ = erlang:send_after(Ms, self(), {check, Ms}),
    ok.

log_once(#{id := Id, level := Level, what := What, remedy := Remedy}, Logged) ->
    case lists:member(Id, Logged) of
        true ->
            Logged;
        false ->
            ok = barrel_p2p_log:report(Level, What, #{finding => Id, remedy => Remedy}),
            [Id | Logged]
    end.
