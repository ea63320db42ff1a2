%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A counter has each acknowledged increment, and none twice. Its state has no ids, so the rule
%%% counts: a state with the count N has one increment that has found 0, one that has found 1, and so on
%%% up to N - 1. That is the <em>level</em> of an increment.
%%%
%%% So if several increments share a level, all but one are lost, even if their states are equal. Raft and
%%% a database lose none. A map loses one only to a rival, and `losses' has a state for each. In memory a
%%% loss needs a fault, and is logged.
-module(check_counters).

%% API
-export([list_servings/2, result_count/1]).
%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4, describe/1]).

-type served() :: {#serving{}, #request{}}.

-spec probes() -> [check_history:kind()].
probes() ->
    Stored = [map_entities, raft_entities, database_entities],
    [{Kind, Problem} || Kind <- Stored, Problem <- [stale_count, lost_increment]] ++
        [{Kind, counted_twice} || Kind <- [memory_entities | Stored]] ++
        [{Kind, lost_increment_not_reported} || Kind <- [map_entities, memory_entities]].

%% @doc Like {@link check_lists:list_servings/2}, for the counters.
-spec list_servings([shop_lists:kind()], check_history:history()) -> [{shop_lists:name(), [served()]}].
list_servings(Kinds, History) ->
    All = check_history:group_servings(Kinds, History),
    [Group || {Name, _Served} = Group <- All, shop_counters:is_counter(Name)].

%% @doc Returns the count that a callback leaves.
-spec result_count(#serving{}) -> non_neg_integer().
result_count(#serving{count = Count, effect = append}) -> Count + 1;
result_count(#serving{count = Count}) -> Count.

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{episodes = Episodes} = History) ->
    [
        [
            [judge_count(Pair, Served) || Pair <- Served],
            [judge_reply(Pair, Served, History) || Pair <- list_acknowledged(Served)],
            [
                judge_check(Count, Served, Episode, History)
             || Episode <- Episodes, {Name, Count} <- check_lists:read_counters(Episode), Name =:= Counter
            ]
        ]
     || {Counter, Served} <- list_servings(shop_lists:kinds(), History)
    ].

list_acknowledged(Served) ->
    [Pair || {_Serving, #request{result = {ok, _}}} = Pair <- Served].

list_increments(Served) ->
    [Pair || {#serving{effect = append}, _Request} = Pair <- Served].

%%%===================================================================
%%% What each request sees
%%%===================================================================

judge_count({#serving{count = Count, ms = Ms}, Request} = Pair, Served) ->
    judge_excess(Count, lists:takewhile(fun(Other) -> Other < Pair end, Served), Ms, Request).

judge_excess(Count, Earlier, Ms, #request{subject = {Kind, _Key}} = Request) ->
    Increments = [Increment || {_Serving, Increment} <- list_increments(Earlier)],
    Possible = [Increment || Increment <- Increments, not check_database:is_refused(Increment)],
    Details = (describe(Request))#{count => Count, increments => length(Possible)},
    verdict({Kind, counted_twice}, Count =< length(Possible), Ms, Details).

judge_reply({_Serving, #request{subject = {memory_entities, _}}}, _Served, _History) ->
    [];
judge_reply({#serving{count = Count} = Serving, Request} = Pair, Served, History) ->
    #request{subject = {Kind, _Key}, began = Began} = Request,
    Earlier = lists:takewhile(fun(Other) -> Other < Pair end, list_binding(Kind, Served)),
    {Missed, Seen} = lists:partition(fun({Other, _}) -> result_count(Other) > Count end, Earlier),
    IsOwed = fun(Other) -> check_stores:must_see(to_write(Other, History), Serving, Request, History) end,
    IsBinding = fun(Other) -> IsOwed(Other) andalso not may_yield(Other, Served, History) end,
    case lists:search(IsBinding, Missed) of
        {value, {_, Cause}} ->
            [{{Kind, stale_count}, Began, (describe(Request))#{misses => describe(Cause)}}];
        false ->
            [{held, {Kind, stale_count}} || Last <- lists:sublist(lists:reverse(Seen), 1), IsOwed(Last)]
    end.

%% In Raft and a database, a read also binds the later requests.
list_binding(map_entities, Served) -> list_increments(list_acknowledged(Served));
list_binding(_Kind, Served) -> list_acknowledged(Served).

to_write({Serving, Request}, History) ->
    check_conflicts:to_write(Serving, Request, History).

%% Two increments in a map are rivals if the node of the later one need not have had the earlier one.
may_yield({_Serving, #request{subject = {map_entities, _}}} = Pair, Served, History) ->
    IsRival = fun(Other) ->
        {#serving{host = Host, ms = Ms}, _Request} = max(Pair, Other),
        not check_spread:must_see(to_write(min(Pair, Other), History), Host, Ms, History)
    end,
    lists:any(IsRival, lists:delete(Pair, list_increments(Served)));
may_yield(_Pair, _Served, _History) ->
    false.

%%%===================================================================
%%% What each check finds
%%%===================================================================

judge_check(Count, Served, #episode{read = Read} = Episode, History) ->
    [{_, First} | _] = Served,
    Earlier = [Pair || {#serving{ms = Ms}, _} = Pair <- Served, Ms < Read],
    Increments = list_increments(list_acknowledged(Earlier)),
    Owed = [
        {Level, Pair}
     || {#serving{count = Level}, #request{ended = Ended}} = Pair <- Increments,
        Ended < Read,
        survives(Pair, Episode, History)
    ],
    Levels = [{Level, [Pair || {_, Pair} <- Group]} || {Level, Group} <- check_history:group(1, Owed)],
    [
        judge_excess(Count, Earlier, Read, First),
        [judge_level(Level, Count, Served, Episode, History) || Level <- Levels]
    ].

survives({_, #request{subject = {map_entities, _}}} = Pair, Episode, History) ->
    check_spread:survives(to_write(Pair, History), Episode, History);
survives({_, #request{subject = {Kind, _}}} = Pair, #episode{read = Read}, History) ->
    check_stores:is_kept(Kind, to_write(Pair, History), Read, History).

judge_level({Level, [{_, First} | _] = Increments}, Count, Served, Episode, History) ->
    #request{subject = {Kind, _Key}, began = Began} = First,
    Requests = [describe(Request) || {_Serving, Request} <- Increments],
    Details = #{level => Level, count => Count, increments => Requests},
    Lost = length(Increments) - count_above(Level, [Count]),
    case Lost > 0 andalso count_excused(Increments, Served, Episode, History) >= Lost of
        true ->
            IsReported = is_reported(Level, Lost, Increments, Episode, History),
            verdict({Kind, lost_increment_not_reported}, IsReported, Began, Details);
        false ->
            verdict({Kind, lost_increment}, Lost =< 0, Began, Details)
    end.

count_above(Level, Counts) ->
    length([Count || Count <- Counts, is_integer(Count), Count > Level]).

count_excused(Increments, Served, #episode{read = Read}, History) ->
    IsExcused = fun
        ({#serving{ms = Ms}, #request{subject = {memory_entities, _}}}) ->
            check_log:may_have_lost_states(Ms, Read, History);
        (Pair) ->
            may_yield(Pair, Served, History)
    end,
    length(lists:filter(IsExcused, Increments)).

is_reported(Level, Lost, [{_, #request{subject = {map_entities, _}} = First} | _], Episode, History) ->
    Listed = [Count || {_Ms, Count} <- check_conflicts:list_rows(First#request.subject, Episode, History)],
    count_above(Level, Listed) >= Lost orelse check_conflicts:is_past_listing(First, Episode, History);
is_reported(_Level, _Lost, [{#serving{ms = Ms}, _InMemory} | _], #episode{read = Read, to = To}, History) ->
    Since = lists:max([0 | [From || #episode{from = From} <- History#history.episodes, From =< Ms]]),
    check_memory:had_outage(Ms, Read, History) orelse
        check_memory:is_logged(memory_entities, Since, To, History).
