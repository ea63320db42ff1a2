%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Judges a history by the promises of the library. This module and all rules are pure.
%%%
%%% A rule may excuse a result only by what the plan did, and never by what the library says about
%%% itself. No rule has an exception for a known fault of the library.
%%%
%%% A rule returns a <em>verdict</em> for each case in which it could have failed, and none for a case
%%% that it excuses. Their number is its <em>probe</em>: a rule whose probe stays at zero tests nothing.
-module(check_history).

%% API
-export([judge/2, probes/0, needs/1]).
%% For the rules
-export([verdict/4, is_acknowledged/1, is_logged/4, has/2, describe/1, group/2, successive/1]).
-export([group_servings/2]).

-export_type([history/0, kind/0, finding/0, verdicts/0, counts/0]).

-include("check.hrl").

-type history() :: #history{}.
-type kind() :: {Subject :: atom(), Problem :: atom()}.
-type finding() :: {kind(), Ms :: integer(), Details :: map()}.
-type verdicts() :: [{held, kind()} | finding() | verdicts()].
-type counts() :: #{kind() => pos_integer()}.

%% Each has the functions `verdicts/1' and `probes/0'.
-define(RULES, [
    check_nodes,
    check_starts,
    check_forces,
    check_agreement,
    check_service,
    check_lists,
    check_stores,
    check_counters,
    check_database,
    check_memory,
    check_children,
    check_wakes,
    check_connectors,
    check_map,
    check_runs,
    check_jobs,
    check_cron,
    check_messages,
    check_groups,
    check_sights,
    check_names,
    check_streams,
    check_doctor,
    check_log,
    check_usage,
    check_scenes
]).

%% @doc Returns the broken promises, the earliest first, and the count of each probe.
-spec judge(history_plan:plan(), [history_world:entry()]) -> {[finding()], counts()}.
judge(Plan, Entries) ->
    History = derive(Plan, Entries),
    Verdicts = lists:flatten([Rule:verdicts(History) || Rule <- ?RULES]),
    Findings = [Finding || {_Kind, _Ms, _Details} = Finding <- Verdicts],
    Kinds = [Kind || {held, Kind} <- Verdicts] ++ [Kind || {Kind, _, _} <- Findings],
    Count = fun(Kind, Counts) -> Counts#{Kind => maps:get(Kind, Counts, 0) + 1} end,
    {lists:keysort(2, Findings), lists:foldl(Count, #{}, Kinds)}.

-spec probes() -> [kind()].
probes() ->
    lists:usort(lists:flatmap(fun(Rule) -> Rule:probes() end, ?RULES)).

%% @doc Returns the optional software without which no seed reaches a probe.
-spec needs(kind()) -> history_plan:software() | nothing.
needs({Subject, Problem}) ->
    Name = lists:concat([Subject, "/", Problem]),
    case re:run(Name, "raft|database|resend_statements|lose_replies", [{capture, first, list}]) of
        {match, ["raft"]} -> ra;
        {match, _OfDatabase} -> elixir;
        nomatch -> nothing
    end.

derive(Plan, Entries) ->
    Lives = check_timeline:lives(Plan, Entries),
    {Ended, _, _} = lists:last(Entries),
    Recorded = #history{
        plan = Plan,
        entries = Entries,
        ended = Ended,
        hosts = lists:usort([Host || #life{host = Host} <- Lives]),
        requests = requests(Entries, Lives),
        lives = Lives,
        faults = check_timeline:faults(Entries, Lives),
        episodes = episodes(0, lists:filter(fun is_of_check/1, Entries)),
        logs = [{Ms, Host, Level, Text} || {Ms, Host, {log, Level, Text}} <- Entries]
    },
    Phased = Recorded#history{phases = check_phases:list(Recorded)},
    Forced = Phased#history{faults = Phased#history.faults ++ check_forces:list_rivalries(Phased)},
    Shocked = Forced#history{shocks = check_duty:shocks(Forced)},
    Shocked#history{duties = check_duty:duties(Shocked), links = check_spread:links(Shocked)}.

requests(Entries, Lives) ->
    Replies = maps:from_list([{Id, {Ms, Result}} || {Ms, _, {reply, Id, Result}} <- Entries]),
    Worked = maps:from_list([{{Host, Id}, Ms} || {Ms, Host, {worked, Id}} <- Entries]),
    Effects = list_effects(Entries),
    Served = [
        {Id, Found#serving{returned = maps:get({Host, Id}, Worked, Ms), effect = maps:get(Id, Effects, none)}}
     || {Position, {Ms, Host, Fact}} <- lists:enumerate(Entries),
        {Id, Found} <- to_serving(Fact, #serving{position = Position, ms = Ms, returned = Ms, host = Host})
    ],
    Servings = maps:groups_from_list(fun({Id, _}) -> Id end, fun({_, Serving}) -> Serving end, Served),
    [to_request(Entry, Replies, Servings, Lives) || {_, _, {request, _, _}} = Entry <- Entries].

to_serving({served, Id, Ids}, Serving) -> [{Id, Serving#serving{ids = Ids}}];
to_serving({counted, Id, Count}, Serving) -> [{Id, Serving#serving{count = Count}}];
to_serving(_Fact, _Serving) -> [].

%% The entity records it if a request for the tea finds nothing to change.
list_effects(Entries) ->
    Asked = maps:from_list([{Id, to_effect(Action)} || {_, _, {request, Id, {Action, _}}} <- Entries]),
    maps:without([Id || {_, _, {unchanged, Id}} <- Entries], Asked).

to_effect(Action) when Action =:= read; Action =:= crash -> none;
to_effect(order) -> delete;
to_effect(_Update) -> append.

to_request({Ms, Host, {request, Id, {Action, Subject}}}, Replies, Servings, Lives) ->
    {Ended, Result} =
        case Replies of
            #{Id := Reply} -> Reply;
            #{} -> {(check_timeline:life_at(Host, Ms, Lives))#life.to, unanswered}
        end,
    #request{
        id = Id,
        host = Host,
        action = Action,
        subject = Subject,
        began = Ms,
        ended = Ended,
        result = Result,
        servings = maps:get(Id, Servings, [])
    }.

is_of_check({_, _, {views, _, _}}) -> true;
is_of_check({_, _, {lists, _}}) -> true;
is_of_check({_, _, Fact}) -> Fact =:= checked.

episodes(From, [{Read, _, {views, Names, Views}}, {_, _, {lists, Lists}}, {To, _, checked} | Later]) ->
    Episode = #episode{from = From, read = Read, to = To, names = Names, views = Views, lists = Lists},
    [Episode | episodes(To, Later)];
episodes(_From, _Unfinished) ->
    [].

%%%===================================================================
%%% For the rules
%%%===================================================================

-spec verdict(kind(), Holds :: boolean(), Ms :: integer(), Details :: map()) -> verdicts().
verdict(Kind, true, _Ms, _Details) -> [{held, Kind}];
verdict(Kind, false, Ms, Details) -> [{Kind, Ms, Details}].

-spec is_acknowledged(#request{}) -> boolean().
is_acknowledged(#request{result = ok}) -> true;
is_acknowledged(#request{result = {ok, _}}) -> true;
is_acknowledged(#request{}) -> false.

%% @doc Whether a node has logged a warning or an error that matches this regular expression.
-spec is_logged(iodata(), From :: integer(), To :: integer(), history()) -> boolean().
is_logged(Pattern, From, To, #history{logs = Logs}) ->
    Texts = [Text || {Ms, _, Level, Text} <- Logs, Ms >= From, Ms =< To, Level =/= notice],
    {ok, Compiled} = re:compile(Pattern),
    lists:any(fun(Text) -> re:run(Text, Compiled) =/= nomatch end, Texts).

-spec has(shop:feature(), history()) -> boolean().
has(Feature, #history{plan = #{features := Features}}) ->
    lists:member(Feature, Features).

-spec describe(#request{}) -> map().
describe(#request{id = Id, host = Host, action = Action, subject = Subject, ended = Ended, result = Result}) ->
    #{id => Id, host => Host, request => {Action, Subject}, ended => Ended, result => Result}.

%% @doc Groups tuples by the element at this position, and keeps their order.
-spec group(pos_integer(), [Tuple]) -> [{term(), [Tuple, ...]}] when Tuple :: tuple().
group(Position, Tuples) ->
    lists:sort(maps:to_list(maps:groups_from_list(fun(Tuple) -> element(Position, Tuple) end, Tuples))).

%% @doc Returns the callbacks of each list and counter of these kinds, in the order in which they began.
-spec group_servings([shop_lists:kind()], history()) -> [{shop_lists:name(), [{#serving{}, #request{}}]}].
group_servings(Kinds, #history{requests = Requests}) ->
    Served = [
        R
     || #request{subject = {Kind, _}, servings = [_ | _]} = R <- Requests, lists:member(Kind, Kinds)
    ],
    [
        {Name, lists:sort([{Serving, Request} || Request <- OfName, Serving <- Request#request.servings])}
     || {Name, OfName} <- group(#request.subject, Served)
    ].

%% @doc Pairs each item with the next.
-spec successive([Item]) -> [{Item, Item}].
successive([]) -> [];
successive(Items) -> lists:zip(lists:droplast(Items), tl(Items)).
