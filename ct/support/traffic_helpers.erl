%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A pair of nodes and a minimal request protocol, for suites that run their own funs on the nodes.
-module(traffic_helpers).

-include_lib("common_test/include/ct.hrl").

%% In the test VM
-export([pair/1, pair/2]).
%% On the nodes
-export([echo/0, ask/2, answer/2, poll/1]).

%% Deadline for an expected event. The tests do not measure how long it takes.
-define(SOON, 60000).

%% @doc Starts two connected nodes in the cluster of the case.
pair(Config) ->
    pair(Config, #{}).

pair(Config, Opts) ->
    C = ?config(cluster, Config),
    [A, B] = [cluster:start(C, Name, Opts) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    {A, B}.

%% @doc A process that replies to {@link ask/2} and discards bulk data.
echo() ->
    receive
        {ask, From, {echo, Term}} -> answer(From, Term);
        {ask, From, {hash, Bytes}} -> answer(From, {crypto:hash(sha256, Bytes), Bytes});
        {ask, From, {register, Name}} -> answer(From, register(Name, self()));
        {ask, From, group_leader} -> answer(From, group_leader());
        {bulk, _} -> ok
    end,
    echo().

%% @doc Sends a request and returns the reply that the receiver passes to {@link answer/2}.
ask(Pid, Question) ->
    Ref = make_ref(),
    Pid ! {ask, {self(), Ref}, Question},
    receive
        {Ref, Answer} -> Answer
    after ?SOON ->
        error({no_answer, Pid})
    end.

answer({Pid, Ref}, Answer) ->
    Pid ! {Ref, Answer}.

poll(Condition) ->
    cluster:poll(Condition, ?SOON, 10).
