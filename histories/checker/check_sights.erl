%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A node sees the services and the group members of each ready node that it reaches. Those of a
%%% node that was killed, cut off, paused or drained are gone after 15 s.
-module(check_sights).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

-spec probes() -> [check_history:kind()].
probes() ->
    [{Feature, Problem} || Feature <- [names, groups], Problem <- [not_seen, not_gone]].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{entries = Entries, lives = Lives, ended = End} = History) ->
    Sights = [
        {{Feature, check_timeline:life_at(Host, Ms, Lives)}, Ms, Nodes}
     || {Ms, Host, {sees, Feature, Nodes}} <- Entries
    ],
    [
        judge(Feature, Viewer, Other, list_seen(Name, OfViewer, End), History)
     || {{Feature, Viewer}, OfViewer} <- check_history:group(1, Sights),
        #life{name = Name} = Other <- Lives,
        Other#life.host =/= Viewer#life.host,
        Other#life.from < Viewer#life.to
    ].

%% Returns the periods in which the viewer has listed a node.
list_seen(Name, Sights, End) ->
    Changes = check_history:successive(Sights ++ [{last, End, []}]),
    check_periods:join([{From, To} || {{_, From, Nodes}, {_, To, _}} <- Changes, lists:member(Name, Nodes)]).

judge(Feature, #life{host = Host} = Viewer, #life{host = Of} = Other, Seen, #history{ended = End} = History) ->
    Watching = [{Viewer#life.ready, lists:min([End, Viewer#life.stops, Viewer#life.to])}],
    Present = check_periods:intersect(list_present(Host, Other, History), Watching),
    Absent = check_periods:intersect(list_absent(Host, Other, History), Watching),
    Details = #{host => Host, of_host => Of},
    [
        [
            judge_period({Feature, not_seen}, Period, check_periods:subtract([Period], Seen), Details)
         || Period <- Present
        ],
        [
            judge_period({Feature, not_gone}, Period, check_periods:intersect([Period], Seen), Details)
         || Period <- Absent
        ]
    ].

judge_period(Kind, {From, _To}, [], Details) -> verdict(Kind, true, From, Details);
judge_period(Kind, _Period, [{From, To} | _], Details) -> verdict(Kind, false, From, Details#{until => To}).

list_present(Host, #life{host = Of, ready = Ready, leaves = Leaves, to = Exit} = Life, History) ->
    Linked = [
        {From + check_duty:allow(?SPREAD_MS, Host, From, From, History), To}
     || {From, To} <- check_spread:list_linked(Of, Host, History)
    ],
    Drains = [{From, To + check_duty:allow(?SPREAD_MS, Host, To, To, History)} || {From, To} <- Life#life.undone],
    check_periods:subtract(check_periods:intersect(Linked, [{Ready, min(Leaves, Exit)}]), Drains).

%% The time counts only while the viewer runs. Another VM with the same name may follow.
list_absent(Host, #life{name = Name, from = Start}, #history{lives = Lives} = History) ->
    Visible = [
        {From, min(To, max(From, drains_at(Life)))}
     || #life{host = Of, from = Began, to = Exit} = Life <- Lives,
        Life#life.name =:= Name,
        {From, To} <- check_periods:subtract(
            [{Began, Exit}], check_phases:separations(Host, Of, Began, Exit, History)
        )
    ],
    Asleep = [
        {From, To}
     || #fault{from = From, to = To} <- check_timeline:find([pause, skip], [Host], 0, ?FOR_EVER, History)
    ],
    Excused = [{From, end_of_failover(Host, To, History)} || {From, To} <- Visible ++ Asleep],
    check_periods:subtract([{Start, ?FOR_EVER}], Excused).

%% Without a drain, the processes stay until the shop has finished its requests.
drains_at(#life{leaves = Leaves, stops = Stops}) when Leaves < Stops -> Leaves;
drains_at(#life{}) -> ?FOR_EVER.

end_of_failover(Host, Ms, History) ->
    Losses = check_duty:find_shocks([loss], Host, Ms, Ms, History),
    lists:max([Ms + ?FAILOVER_MS | [To || #shock{to = To} <- Losses]]).
