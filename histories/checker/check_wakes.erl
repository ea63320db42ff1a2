%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A wake comes at or after its time, without a request. It comes in time on some node, as soon as any
%%% side has the state and has recovered. A wrong clock excuses a timer that it can have set or judged.
-module(check_wakes).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

%% The clocks of the nodes and of the world round differently.
-define(ROUNDING_MS, 2).

-spec probes() -> [check_history:kind()].
probes() ->
    Problems = [early_wake, late_wake, late_wake_after_fault],
    [{check_unasked:name(Store, timers), Problem} || Store <- check_unasked:stores(), Problem <- Problems] --
        [{memory_entities_timers, late_wake_after_fault}].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{entries = Entries} = History) ->
    Sets = [{Key, Ms, Host, Ms + Delay} || {Ms, Host, {timer_set, Key, Delay}} <- Entries],
    Acknowledged = maps:from_list([{Key, Ms} || {Ms, _, {timer_acknowledged, Key}} <- Entries]),
    FirstWakes = maps:from_list(lists:reverse([{Key, Ms} || {Ms, _, {timer_woke, Key}} <- Entries])),
    [
        judge(Set, maps:find(Key, Acknowledged), maps:get(Key, FirstWakes, ?FOR_EVER), History)
     || {Key, OfKey} <- check_history:group(1, Sets), Set <- [lists:last(OfKey)]
    ].

judge({{Store, _Id} = Key, Ran, Host, Due}, Acknowledged, Woke, History) ->
    Name = check_unasked:name(Store, timers),
    Details = #{key => Key, set => Ran, due => Due, woke => Woke},
    case check_timeline:had([clock, held_clock], Ran, min(Woke, Due), History) of
        true ->
            [];
        false ->
            [
                [verdict({Name, early_wake}, Woke >= Due - ?ROUNDING_MS, Woke, Details) || Woke < ?FOR_EVER],
                [
                    verdict({Name, name_delay(Ran, From, History)}, Woke =< Deadline, From, Details)
                 || {ok, Ms} <- [Acknowledged],
                    {From, Deadline} <- find_deadline(Store, check_unasked:to_write(Host, Ran, Ms, History), Due, History)
                ]
            ]
    end.

name_delay(Ran, From, History) ->
    case check_timeline:had([kill, cut, pause, database_outage], Ran, From, History) of
        true -> late_wake_after_fault;
        false -> late_wake
    end.

%% Returns the first period in which a side must have woken the key, if the history has one.
find_deadline(Store, #write{ended = Ended} = Write, Due, #history{hosts = Hosts} = History) ->
    Periods = [
        {From, From + Limit}
     || Host <- Hosts,
        {Start, End} <- check_unasked:list_duties(Store, [], Host, History),
        From <- [lists:max([Start, Due, Ended])],
        From < End,
        Limit <- [check_unasked:limit_ms(Host, From, From + ?FAILOVER_MS, History)],
        From + Limit < End,
        check_unasked:has_state(Store, Write, Host, From + Limit, History),
        check_unasked:has_state(Store, Write, Host, From, History)
    ],
    lists:sublist(lists:keysort(2, Periods), 1).
