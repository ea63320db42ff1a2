%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Judges a history by the promises of the library. This module and all rules are pure.
%%%
%%% A rule may excuse a result only by what the plan did, and never by what the library says about
%%% itself. No rule has an exception for a known fault of the library.
-module(check_history).

%% API
-export([findings/2, counts/1]).
%% For the rules
-export([is_acknowledged/1, is_logged/4, describe/1, group/2, successive/1]).

-export_type([history/0, finding/0]).

-include("check.hrl").

-type history() :: #history{}.
-type finding() :: {{Subject :: atom(), Problem :: atom()}, Ms :: integer(), Details :: map()}.

-define(RULES, [
    check_nodes, check_agreement, check_service, check_lists, check_losses, check_children, check_map,
    check_jobs, check_messages, check_doctor, check_log, check_usage
]).

%% @doc Returns the broken promises, the earliest first.
-spec findings(history_plan:plan(), [history_world:entry()]) -> [finding()].
findings(Plan, Entries) ->
    Lives = check_timeline:lives(Entries),
    History = #history{
        plan = Plan,
        entries = Entries,
        requests = requests(Entries, Lives),
        lives = Lives,
        faults = check_timeline:faults(Plan, Entries, Lives),
        episodes = episodes(0, lists:filter(fun is_of_check/1, Entries)),
        logs = [{Ms, Host, Level, Text} || {Ms, Host, {log, Level, Text}} <- Entries]
    },
    lists:keysort(2, lists:flatten([Rule:findings(History) || Rule <- ?RULES])).

%% @doc Returns how much a history has exercised.
-spec counts([history_world:entry()]) -> #{atom() => non_neg_integer()}.
counts(Entries) ->
    #{
        starts => length([Name || {_, _, {started, Name, _}} <- Entries]),
        acknowledged => length([Id || {_, _, {reply, Id, Result}} <- Entries, is_success(Result)]),
        wakes => length([Session || {_, _, {sent, Session, _, asleep}} <- Entries])
    }.

requests(Entries, Lives) ->
    Replies = maps:from_list([{Id, {Ms, Result}} || {Ms, _, {reply, Id, Result}} <- Entries]),
    [to_request(Entry, Replies, Lives) || {_, _, {request, _, _}} = Entry <- Entries].

to_request({Ms, Host, {request, Id, {Action, Subject}}}, Replies, Lives) ->
    {Ended, Result} =
        case Replies of
            #{Id := Reply} -> Reply;
            #{} -> {(check_timeline:life_at(Host, Ms, Lives))#life.to, unanswered}
        end,
    #request{
        id = Id, host = Host, action = Action, subject = Subject,
        began = Ms, ended = Ended, result = Result
    }.

is_of_check({_, _, {views, _, _}}) -> true;
is_of_check({_, _, {lists, _}}) -> true;
is_of_check({_, _, Fact}) -> Fact =:= checked.

episodes(From, [{Read, _, {views, Names, Views}}, {_, _, {lists, Lists}}, {To, _, checked} | Later]) ->
    Episode = #episode{from = From, read = Read, to = To, names = Names, views = Views, lists = Lists},
    [Episode | episodes(To, Later)];
episodes(_From, _Unfinished) ->
    [].

-spec is_acknowledged(#request{}) -> boolean().
is_acknowledged(#request{result = Result}) ->
    is_success(Result).

is_success(ok) -> true;
is_success({ok, _}) -> true;
is_success(_) -> false.

%% @doc Whether a node has logged a warning or an error that matches this regular expression.
-spec is_logged(iodata(), From :: integer(), To :: integer(), history()) -> boolean().
is_logged(Pattern, From, To, #history{logs = Logs}) ->
    Texts = [Text || {Ms, _, Level, Text} <- Logs, Ms >= From, Ms =< To, Level =/= notice],
    {ok, Compiled} = re:compile(Pattern),
    lists:any(fun(Text) -> re:run(Text, Compiled) =/= nomatch end, Texts).

-spec describe(#request{}) -> map().
describe(#request{id = Id, host = Host, action = Action, subject = Subject, result = Result}) ->
    #{id => Id, host => Host, request => {Action, Subject}, result => Result}.

%% @doc Groups tuples by the element at this position, and keeps their order.
-spec group(pos_integer(), [Tuple]) -> [{term(), [Tuple, ...]}] when Tuple :: tuple().
group(Position, Tuples) ->
    lists:sort(maps:to_list(maps:groups_from_list(fun(Tuple) -> element(Position, Tuple) end, Tuples))).

%% @doc Pairs each item with the next.
-spec successive([Item]) -> [{Item, Item}].
successive([]) -> [];
successive(Items) -> lists:zip(lists:droplast(Items), tl(Items)).
