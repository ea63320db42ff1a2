%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A message to a group arrives once, in order and in time on each node that its publisher reaches.
-module(check_groups).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

-spec probes() -> [check_history:kind()].
probes() ->
    [{groups, wrong_sequence}, {groups, not_delivered}].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{entries = Entries, lives = Lives} = History) ->
    News = [{{check_timeline:life_at(Host, Ms, Lives), Vm}, Ms, N} || {Ms, Host, {news, Vm, N}} <- Entries],
    Arrivals = maps:from_list([{{Life, Vm, N}, Ms} || {{Life, Vm}, Ms, N} <- News]),
    [
        [
            verdict({groups, wrong_sequence}, N > Last, Ms, #{
                host => Host, publisher => Vm, numbers => [Last, N]
            })
         || {{#life{host = Host}, Vm}, OfPublisher} <- check_history:group(1, News),
            {{_, _, Last}, {_, Ms, N}} <- check_history:successive(OfPublisher)
        ],
        [
            judge_delivery(Entry, Life, Arrivals, History)
         || {_, _, {published, _, _}} = Entry <- Entries, Life <- Lives
        ]
    ].

judge_delivery(
    {Ms, Host, {published, Vm, N}}, #life{host = On} = Life, Arrivals, #history{ended = End} = History
) when
    Life#life.ready < Ms, Life#life.stops > Ms, Life#life.to > Ms
->
    Deadline = Ms + check_messages:delivery_ms(Host, On, Ms, History),
    #life{stops = Stops, to = Exit} = check_timeline:life_at(Host, Ms, History#history.lives),
    IsOwed =
        Deadline < lists:min([End, Stops, Exit, Life#life.stops, Life#life.to]) andalso
            case On of
                Host -> not check_timeline:had([pause, skip], [Host], Ms, Deadline, History);
                _ -> check_spread:is_linked(Host, On, Ms - ?SPREAD_MS, Deadline, History)
            end,
    Details = #{host => On, from => Host, number => N},
    [
        verdict(
            {groups, not_delivered}, maps:get({Life, Vm, N}, Arrivals, ?FOR_EVER) =< Deadline, Ms, Details
        )
     || IsOwed
    ];
judge_delivery(_Published, _Life, _Arrivals, _History) ->
    [].
