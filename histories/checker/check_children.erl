%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Each side that must serve runs each singleton and partition. Two children of one overlap only
%%% while their nodes are apart, and one stops when these have met.
%%%
%%% With a quorum, a singleton runs on no minority beyond its lease, also if it is busy, and has fences that
%%% grow. It has a second child only around a pause, after which no caller gets an answer of the old
%%% child. On the previous release one does. After a force, each of two sides may have such a child and
%%% its fences.
-module(check_children).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

%% After a pause, a child runs until its node has found the successor and it has stopped.
-define(AFTER_PAUSE_MS, 2000).
-define(LEASE_MS, 10000).
%% The time without a child: after a crash, and in a move.
-define(GAP_MS, 3000).
-define(SLOW_GAP_MS, 10000).

-record(child, {
    list :: shop_lists:name(),
    host :: history_world:host(),
    from :: integer(),
    to :: integer()
}).

-spec probes() -> [check_history:kind()].
probes() ->
    Problems = [two_children, no_child, not_one_child_at_rest],
    [
        {singleton, fence_fell},
        {singleton, answers_after_pause},
        {singleton, runs_without_quorum},
        {plain_singleton, rival_stays},
        {ring, rival_stays}
    ] ++
        [{Kind, Problem} || Kind <- [singleton, plain_singleton, ring], Problem <- Problems].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{entries = Entries, episodes = Episodes} = History) ->
    Children = children(History),
    Groups = check_history:group(#child.list, Children),
    Leases = [{Ms, Host, Fence} || {Ms, Host, {leads, Fence}} <- Entries],
    [
        [judge_fences(Pair, History) || Pair <- check_history:successive(Leases)],
        [judge_overlaps(OfList, History) || {_List, OfList} <- Groups],
        [judge_gaps(List, proplists:get_value(List, Groups, []), History) || List <- list_children(History)],
        judge_minorities([Child || #child{list = {singleton, _}} = Child <- Children], History),
        [judge_rest(Group, Episode) || Group <- Groups, Episode <- Episodes]
    ].

list_children(History) ->
    Kinds = [Kind || Kind <- [singleton, plain_singleton, ring], check_history:has(Kind, History)],
    [{Kind, Key} || Kind <- Kinds, Key <- shop_lists:keys(Kind)].

children(#history{entries = Entries, lives = Lives}) ->
    Ends = maps:from_list([{Id, Ms} || {Ms, _, {child_ended, Id}} <- Entries]),
    [
        #child{
            list = List,
            host = Host,
            from = Ms,
            to = maps:get(Id, Ends, (check_timeline:life_at(Host, Ms, Lives))#life.to)
        }
     || {Ms, Host, {child_began, Id, List, _Fence}} <- Entries
    ].

judge_fences({{_, Previous, Before}, {Ms, Host, Fence}}, History) ->
    Grows = Fence > Before orelse {Host, Fence} =:= {Previous, Before},
    IsRight = Grows orelse has_rivals(Ms, History),
    verdict({singleton, fence_fell}, IsRight, Ms, #{host => Host, after_host => Previous}).

has_rivals(Ms, History) ->
    check_timeline:had([rivals], Ms, Ms, History).

judge_overlaps([], _History) ->
    [];
judge_overlaps([#child{list = {Kind, _}, to = To} = Child | Later], History) ->
    Verdicts =
        case lists:takewhile(fun(#child{from = From}) -> From < To end, Later) of
            [] -> [{held, {Kind, two_children}} || Later =/= []];
            Rivals -> [judge_overlap(Child, Rival, History) || Rival <- Rivals]
        end,
    [Verdicts | judge_overlaps(Later, History)].

judge_overlap(#child{list = {singleton, _}, host = Host} = Child, #child{from = From} = Rival, History) ->
    IsPaused = fun(Ms) -> check_timeline:had([pause, skip], [Host], Ms - ?AFTER_PAUSE_MS, Ms, History) end,
    To = min(Child#child.to, Rival#child.to),
    IsForced = has_rivals(From, History) andalso has_rivals(To, History),
    Details = #{hosts => [Host, Rival#child.host]},
    case {IsForced, IsPaused(From) andalso IsPaused(To)} of
        {false, true} ->
            Answers = list_answers(Host, From, Child#child.to, History),
            IsOnceMore = length(Answers) =:= 1 andalso check_timeline:is_released(Host, From, History),
            IsRight = Answers =:= [] orelse IsOnceMore,
            verdict({singleton, answers_after_pause}, IsRight, To, Details#{ids => Answers});
        _ ->
            verdict({singleton, two_children}, IsForced, From, Details)
    end;
judge_overlap(
    #child{list = {Kind, Key}, host = Host} = Child, #child{host = Other, from = From} = Rival, History
) ->
    Overlap = [{From, min(Child#child.to, Rival#child.to)}],
    Together = check_phases:stretches(
        fun(#side{hosts = Hosts}) -> lists:member(Other, Hosts) end, Host, History
    ),
    Settled = check_duty:periods(member, Host, in_failover, History),
    Details = #{key => Key, hosts => [Host, Other]},
    case check_periods:intersect(check_periods:intersect(Overlap, Together), Settled) of
        [{From, _} | _] -> verdict({Kind, two_children}, false, From, Details);
        [{Ms, _} | _] -> verdict({Kind, rival_stays}, false, Ms, Details);
        [] -> verdict({Kind, rival_stays}, true, From, Details)
    end.

%% Returns the successful calls that the singleton has begun on a host in a period.
list_answers(Host, From, To, #history{requests = Requests}) ->
    [
        Id
     || #request{id = Id, subject = {singleton, _}, result = {ok, _}, servings = Servings} <- Requests,
        #serving{host = On, ms = Ms} <- Servings,
        On =:= Host,
        Ms > From,
        Ms =< To
    ].

%% The first worker of each side stands for it.
judge_gaps({Kind, _Key} = List, Children, #history{hosts = Hosts} = History) ->
    [
        judge_gaps(List, Host, Period, Children, History)
     || Host <- Hosts, Period <- list_duties(Kind, Host, History)
    ].

judge_gaps({Kind, Key} = List, Host, Period, Children, History) ->
    case list_long_gaps(List, Host, Period, Children, History) of
        [] -> [{held, {Kind, no_child}}];
        [{From, _} | _] = Gaps -> [{{Kind, no_child}, From, #{key => Key, host => Host, gaps => Gaps}}]
    end.

list_duties(Kind, Host, #history{ended = End} = History) ->
    IsFirst = fun(#side{workers = Workers}) -> lists:sublist(Workers, 1) =:= [Host] end,
    Standing = check_phases:stretches(IsFirst, Host, History),
    Duties = check_duty:periods(check_stores:need(Kind), Host, recovered, History),
    check_periods:intersect(check_periods:intersect(Duties, Standing), [{0, End}]).

list_long_gaps({Kind, _Key}, Host, {From, To} = Period, Children, History) ->
    Peers = check_phases:peers(Host, From, To - 1, History),
    Running = [
        {Start, End}
     || #child{host = On, from = Start, to = End} <- Children, lists:member(On, Peers)
    ],
    IsLong = fun({Start, End}) ->
        MayWait =
            check_duty:has_moves(Host, Start, End, History) orelse
                check_duty:is_slowed(Host, Start, End, History),
        MayFail = Kind =:= ring andalso check_timeline:had([bad_version], Start, End, History),
        End - Start > ?GAP_MS andalso not MayFail andalso
            (not MayWait orelse End - Start > check_duty:allow(?SLOW_GAP_MS, Host, Start, End, History))
    end,
    lists:filter(IsLong, check_periods:subtract([Period], Running)).

%% A paused node cannot stop its child.
judge_minorities(Children, #history{hosts = Hosts} = History) ->
    IsMinority = fun(#side{voters = Voters, fit = Fit}) -> Voters =:= none andalso Fit =/= [] end,
    Judge = fun(Host, From, To) ->
        HasStopped = not runs_on(Host, From + ?LEASE_MS, To, Children),
        verdict({singleton, runs_without_quorum}, HasStopped, From, #{host => Host})
    end,
    [
        Judge(Host, From, To)
     || check_history:has(singleton, History),
        Host <- Hosts,
        {From, To} <- check_phases:stretches(IsMinority, Host, History),
        To - From > ?LEASE_MS
    ].

runs_on(Host, From, To, Children) ->
    lists:any(
        fun(#child{host = On, from = Start, to = End}) ->
            On =:= Host andalso Start < To andalso End > From
        end,
        Children
    ).

judge_rest({{Kind, Key}, Children}, #episode{to = Ms}) ->
    Hosts = [Host || #child{host = Host, from = From, to = To} <- Children, From =< Ms, To >= Ms],
    verdict({Kind, not_one_child_at_rest}, length(Hosts) =:= 1, Ms, #{key => Key, hosts => Hosts}).
