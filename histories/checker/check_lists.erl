%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc No request to an entity or a child runs twice, no refused one runs, and each reply is that of its
%%% own callback. A cast runs unless a fault meets it. At a check, all nodes read the same lists, each
%%% with only its own updates.
-module(check_lists).

%% API
-export([read_lists/1, read_counters/1, list_servings/2, result_ids/2]).
%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

%% The library tries a cast for this time.
-define(CAST_MS, 30000).

-spec probes() -> [check_history:kind()].
probes() ->
    Problems = [ran_twice, refused_but_ran, reply_of_another_state, doubled_update, unreadable, reads_differ],
    [{lists, Problem} || Problem <- [cast_lost, foreign_update | Problems]].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{episodes = Episodes, requests = Requests} = History) ->
    [
        [[judge_reads(Episode), judge_origins(Episode, Requests)] || Episode <- Episodes],
        [judge_request(Request, History) || #request{subject = {_Kind, _Key}} = Request <- Requests]
    ].

%% @doc Returns the ids of each list that a node could read at the end of an episode.
-spec read_lists(#episode{}) -> [{shop_lists:name(), [shop:id()]}].
read_lists(Episode) ->
    [{List, Ids} || {List, Ids} <- read_states(Episode), is_list(Ids)].

%% @doc Like {@link read_lists/1}, for the counters.
-spec read_counters(#episode{}) -> [{shop_lists:name(), non_neg_integer()}].
read_counters(Episode) ->
    [{Counter, Count} || {Counter, Count} <- read_states(Episode), is_integer(Count)].

read_states(#episode{lists = Results}) ->
    lists:ukeysort(1, [{Name, State} || {_Host, {ok, Reads}} <- Results, {Name, {ok, State}} <- Reads]).

%% @doc Returns the callbacks of each list of these kinds, in the order in which they began.
-spec list_servings([shop_lists:kind()], check_history:history()) ->
    [{shop_lists:name(), [{#serving{}, #request{}}]}].
list_servings(Kinds, History) ->
    All = check_history:group_servings(Kinds, History),
    [Group || {Name, _Served} = Group <- All, not shop_counters:is_counter(Name)].

%% @doc Returns the state that a callback leaves.
-spec result_ids(#serving{}, #request{}) -> [shop:id()].
result_ids(#serving{effect = none, ids = Ids}, _Request) -> Ids;
result_ids(#serving{effect = delete}, _Request) -> [];
result_ids(#serving{effect = append, ids = Ids}, #request{id = Id}) -> [Id | Ids].

judge_reads(#episode{read = Ms, lists = Results} = Episode) ->
    Agreed = maps:from_list(read_states(Episode)),
    Judge = fun
        (Host, {List, {ok, State}}) ->
            Details = #{host => Host, list => List},
            [
                verdict({lists, unreadable}, true, Ms, Details),
                verdict({lists, reads_differ}, State =:= map_get(List, Agreed), Ms, Details),
                verdict({lists, doubled_update}, not has_doubles(State), Ms, Details)
            ];
        (Host, {List, {error, Why}}) ->
            verdict({lists, unreadable}, false, Ms, #{host => Host, list => List, reason => Why})
    end,
    [
        [Judge(Host, Read) || {Host, {ok, Reads}} <- Results, Read <- Reads],
        [Judge(Host, {all, Error}) || {Host, {error, _} = Error} <- Results]
    ].

has_doubles(Ids) when is_list(Ids) -> Ids -- lists:usort(Ids) =/= [];
has_doubles(_Count) -> false.

judge_origins(#episode{read = Ms} = Episode, Requests) ->
    Subjects = maps:from_list([
        {Id, List}
     || #request{id = Id, subject = List, servings = [_ | _]} <- Requests
    ]),
    Judge = fun(List, Ids) ->
        Foreign = [Id || Id <- Ids, maps:find(Id, Subjects) =/= {ok, List}],
        verdict({lists, foreign_update}, Foreign =:= [], Ms, #{list => List, ids => Foreign})
    end,
    [Judge(List, Ids) || {List, Ids} <- read_lists(Episode)].

%% A cast whose save has failed runs again, on the state from before.
judge_request(#request{action = cast, result = ok, servings = Servings} = Cast, History) ->
    #request{host = Host, subject = {Kind, _}, began = Began, ended = Ended} = Cast,
    Details = check_history:describe(Cast),
    Delivery =
        case check_duty:is_owed(check_stores:need(Kind), Host, Began, Ended + ?CAST_MS, History) of
            true ->
                verdict(
                    {lists, cast_lost}, Servings =/= [] orelse is_unchecked(Ended, History), Began, Details
                );
            false ->
                []
        end,
    [Delivery, verdict({lists, ran_twice}, not is_doubled(Cast), Began, Details)];
judge_request(#request{began = Began, servings = Servings, result = Result} = Request, _History) ->
    Details = (check_history:describe(Request))#{
        served => [{Ms, Host} || #serving{ms = Ms, host = Host} <- Servings]
    },
    case {is_refusal(Result), Servings, Result} of
        {true, _, _} ->
            verdict({lists, refused_but_ran}, Servings =:= [], Began, Details);
        {false, [], _} ->
            [];
        {false, [Serving], {ok, Reply}} ->
            [
                verdict({lists, ran_twice}, true, Began, Details),
                verdict(
                    {lists, reply_of_another_state},
                    Reply =:= expected_reply(Serving, Request),
                    Began,
                    Details
                )
            ];
        {false, [_ | Again], _} ->
            verdict({lists, ran_twice}, Again =:= [] orelse is_repeated_cast(Request), Began, Details)
    end.

%% The Ecto store repeats a queued cast after a conflict, also if its sender has missed the `ok'.
is_repeated_cast(#request{action = cast, subject = {database_entities, _}} = Cast) -> not is_doubled(Cast);
is_repeated_cast(#request{}) -> false.

is_doubled(#request{id = Id, servings = Servings}) ->
    lists:any(fun(#serving{ids = Ids}) -> lists:member(Id, Ids) end, Servings).

is_unchecked(Ms, #history{episodes = Episodes}) ->
    not lists:any(fun(#episode{read = Read}) -> Read > Ms end, Episodes).

is_refusal({error, {start_failed, _}}) -> true;
is_refusal({error, Reason}) -> lists:member(Reason, [noproc, overloaded]);
is_refusal(_Result) -> false.

expected_reply(#serving{count = Count} = Serving, _Request) when Count =/= none ->
    check_counters:result_count(Serving);
expected_reply(#serving{ids = Ids}, #request{action = order}) -> shop_lists:summarize(Ids);
expected_reply(Serving, Request) -> shop_lists:summarize(result_ids(Serving, Request)).
