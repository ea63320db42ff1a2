%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A state in memory has each confirmed update, unless a fault has hit a node that can have held it.
%%%
%%% <ul>
%%% <li>The state ends with a node that is killed, or that stops where no other can take it.</li>
%%% <li>While its node is apart from others, they may use a second state. One of the two is then lost. A
%%% singleton with a quorum loses its state only on a minority, and then also to an unused one.</li>
%%% <li>After a pause, a singleton of the previous release may answer an earlier request from its old state.
%%% {@link check_children} allows that once.</li>
%%% <li>Each loss is reported, unless all nodes were down.</li>
%%% </ul>
-module(check_memory).

%% API
-export([is_logged/4, had_outage/3]).
%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

-define(KINDS, [memory_entities, singleton, plain_singleton, ring]).

%% The walk through the requests of one list.
-record(walk, {
    list :: shop_lists:name(),
    served :: [{#serving{}, #request{}}],
    homes :: check_homes:index(),
    %% the last request that has shown each id: those that the state must have, and those that it has lost
    kept = #{} :: #{shop:id() => #serving{}},
    missing = #{} :: #{shop:id() => #serving{}},
    %% the confirmed order that has taken each id
    ordered = #{} :: #{shop:id() => #serving{}}
}).

-spec probes() -> [check_history:kind()].
probes() ->
    [
        {memory_entities, deleted_state_returned}
        | [{Kind, Problem} || Kind <- ?KINDS, Problem <- [lost_update, loss_not_reported]]
    ].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{episodes = Episodes} = History) ->
    Homes = check_homes:index(History),
    Ends = [{Episode, maps:from_list(check_lists:read_lists(Episode))} || Episode <- Episodes],
    [
        judge_list(#walk{list = List, served = Served, homes = Homes}, Ends, History)
     || {List, Served} <- check_lists:list_servings(?KINDS, History)
    ].

judge_list(#walk{list = List, served = Served} = Walk, Ends, History) ->
    Requests = [{Serving#serving.ms, Serving, Request} || {Serving, Request} <- Served],
    Checks = [{Episode#episode.read, Episode, Ids} || {Episode, #{List := Ids}} <- Ends],
    Step = fun(Event, Acc) -> step(Event, Acc, History) end,
    {Verdicts, _} = lists:mapfoldl(Step, Walk, lists:keymerge(1, Requests, Checks)),
    Verdicts.

step({Ms, #serving{ids = Ids} = Serving, #request{result = {ok, _}} = Request}, Before, History) ->
    {Verdicts, Walk} =
        case has_waited_through_pause(Serving, Request, History) of
            true -> {[], Before};
            false -> compare(Ids, Ms, Before, History)
        end,
    {Verdicts, confirm(Serving, Request, Walk)};
%% An order without a reply may have deleted the state.
step({_Ms, #serving{ids = Ids}, #request{action = order}}, #walk{kept = Kept} = Walk, _History) ->
    {[], Walk#walk{kept = maps:without(Ids, Kept)}};
step({Ms, #serving{host = Host} = Serving, #request{action = cast, id = Id, began = Began}}, Walk, History) ->
    case check_duty:is_owed(worker, Host, Began, Ms + ?SPREAD_MS, History) of
        true -> {[], Walk#walk{kept = maps:put(Id, Serving, Walk#walk.kept)}};
        false -> {[], Walk}
    end;
step({_Ms, #serving{}, #request{}}, Walk, _History) ->
    {[], Walk};
step({Ms, #episode{} = Episode, Ids}, Before, History) ->
    {Verdicts, #walk{missing = Missing} = Walk} = compare(Ids, Ms, Before, History),
    Losses = [
        judge_loss(Last, Lost, Episode, Walk, History)
     || {Last, Lost} <- by_serving(maps:without(Ids, Missing))
    ],
    {[Verdicts, Losses], Walk#walk{missing = #{}}}.

has_waited_through_pause(#serving{host = Host, ms = Ms}, #request{subject = {singleton, _}} = Request, History) ->
    Pauses = check_timeline:find([pause], [Host], Ms - ?SPREAD_MS, Ms, History),
    check_timeline:is_released(Host, Ms, History) andalso
        lists:any(fun(#fault{from = From}) -> Request#request.began =< From end, Pauses);
has_waited_through_pause(_Serving, _Request, _History) ->
    false.

confirm(
    #serving{ids = Ids} = Serving,
    #request{action = order},
    #walk{kept = Kept, missing = Missing, ordered = Ordered} = Walk
) ->
    Walk#walk{
        kept = maps:without(Ids, Kept),
        missing = maps:without(Ids, Missing),
        ordered = maps:merge(Ordered, maps:from_keys(Ids, Serving))
    };
confirm(Serving, Request, #walk{kept = Kept, missing = Missing} = Walk) ->
    Ids = check_lists:result_ids(Serving, Request),
    Walk#walk{kept = maps:merge(Kept, maps:from_keys(Ids, Serving)), missing = maps:without(Ids, Missing)}.

%% Compares the state that a request has found with the expected one.
compare(
    Ids, Ms, #walk{list = {Kind, Key}, kept = Kept, missing = Missing, ordered = Ordered} = Walk, History
) ->
    IsExcused = fun(Last) -> list_causes(Last, Ms, Walk, History) =/= [] end,
    Absent = maps:without(Ids, Kept),
    {Excused, Lost} = lists:partition(fun({Last, _}) -> IsExcused(Last) end, by_serving(Absent)),
    Returned = [Group || {Order, _} = Group <- by_serving(maps:with(Ids, Ordered)), not IsExcused(Order)],
    Verdicts = [
        [{{Kind, lost_update}, Ms, describe(Key, Group)} || Group <- Lost],
        [{{Kind, deleted_state_returned}, Ms, describe(Key, Group)} || Group <- Returned],
        [{held, {Kind, lost_update}} || Last <- latest(Kept), map_size(Absent) =:= 0, not IsExcused(Last)],
        [
            {held, {Kind, deleted_state_returned}}
         || Order <- latest(Ordered), Returned =:= [], not IsExcused(Order)
        ]
    ],
    Gone = maps:from_list([{Id, Last} || {Last, OfLast} <- Excused, Id <- OfLast]),
    {Verdicts, Walk#walk{
        kept = maps:with(Ids, Kept), missing = maps:merge(Missing, Gone), ordered = maps:without(Ids, Ordered)
    }}.

judge_loss(
    #serving{ms = Ms} = Last, Ids, #episode{read = Read, to = To}, #walk{list = {Kind, Key}} = Walk, History
) ->
    Details = describe(Key, {Last, Ids}),
    Causes = list_causes(Last, Read, Walk, History),
    Since = lists:min([Ms | [From || {_Cause, From} <- Causes]]),
    IsAllowed =
        Kind =:= singleton orelse lists:keymember(ended, 1, Causes) orelse has_rival(Last, Ids, Since, Walk),
    case {IsAllowed, had_outage(Ms, Read, History)} of
        {false, _} ->
            verdict({Kind, lost_update}, false, Ms, Details);
        {true, true} ->
            [];
        {true, false} ->
            verdict({Kind, loss_not_reported}, is_logged(Kind, Since, To, History), Ms, Details)
    end.

%% @doc Whether a node has reported a loss of this kind of lists.
-spec is_logged(shop_lists:kind(), From :: integer(), To :: integer(), check_history:history()) -> boolean().
is_logged(Kind, From, To, History) ->
    Pattern = ["states? .*(is|are) lost.*\\b", atom_to_list(Kind), "\\b"],
    check_history:is_logged(Pattern, From, To, History).

%% Returns what can have separated a request at `Ms' from the state of an earlier one, and when that began.
list_causes(#serving{host = Host, ms = Since}, Ms, #walk{list = {Kind, _} = List, homes = Index}, History) ->
    Homes = fun(At) -> check_homes:after_serving(List, {Since, Host}, {At, Index}, History) end,
    Ends = [
        {ended, min(Leaves, Exit)}
     || #life{host = Of, leaves = Leaves, to = Exit} = Life <- History#history.lives,
        Exit >= Since,
        min(Leaves, Exit) =< Ms,
        not hands_over(Life, Kind, History),
        lists:member(Of, Homes(max(Since, min(Leaves, Exit))))
    ],
    Faults = check_timeline:find([cut, pair_cut, pause, skip, token, clock], Since - ?MERGE_MS, Ms, History),
    Splits = [
        {apart, From}
     || #fault{from = From} = Fault <- Faults, splits(Fault, Kind, Homes, {Since - ?MERGE_MS, Ms}, History)
    ],
    Ends ++ Splits.

%% A stop is orderly if another node of its side could serve throughout.
hands_over(#life{host = Host, leaves = Leaves, to = Exit}, Kind, History) ->
    Serves = fun(Peer) ->
        check_duty:is_owed(check_stores:need(Kind), Peer, in_failover, Leaves, Exit, History)
    end,
    Exit =:= ?FOR_EVER orelse
        (Leaves < Exit andalso
            not check_timeline:had([kill, forced_stop, full_disk], [Host], Exit, Exit, History) andalso
            lists:any(Serves, check_phases:peers(Host, Leaves, Leaves, History) -- [Host])).

%% Each side starts its own children, except that a singleton with a quorum stays on the only majority.
splits(#fault{kind = Fault} = Split, Kind, Homes, {Since, Ms}, History) when
    Fault =:= cut; Fault =:= pause; Fault =:= skip
->
    Phases = check_phases:within(max(Split#fault.from, Since), min(Split#fault.to, Ms), History),
    Divided = [Phase || #phase{sides = [_, _ | _]} = Phase <- Phases],
    LacksQuorum = fun(#phase{from = From, sides = Sides}) ->
        Outvoted = lists:append([Hosts || #side{hosts = Hosts, voters = Voters} <- Sides, Voters =/= certain]),
        Outvoted -- Homes(max(From, Since + ?MERGE_MS)) =/= Outvoted
    end,
    HasRivals = check_timeline:had([rivals], max(Split#fault.from, Since), min(Split#fault.to, Ms), History),
    case Kind of
        singleton -> lists:any(LacksQuorum, Divided) orelse (Divided =/= [] andalso HasRivals);
        _ -> Divided =/= []
    end;
splits(_Trouble, _Kind, _Homes, _Period, _History) ->
    true.

%% A state that has begun during the split also has a rival in the state from before.
has_rival(#serving{host = Host, ids = Found}, [Id | _] = Lost, Since, #walk{served = Served}) ->
    Births = [Ms || {#serving{ms = Ms}, #request{id = Own}} <- Served, lists:member(Own, Lost ++ Found)],
    IsYoung = lists:min(Births) >= Since,
    IsRival = fun({#serving{host = On, ms = Ms, ids = Ids}, #request{id = Own}}) ->
        On =/= Host andalso (IsYoung orelse Ms >= Since) andalso not lists:member(Id, [Own | Ids])
    end,
    lists:any(IsRival, Served).

%% @doc Whether no node had workers at some time, so that none can report a loss.
-spec had_outage(From :: integer(), To :: integer(), check_history:history()) -> boolean().
had_outage(From, To, History) ->
    HasWorker = fun(#side{workers = Workers}) -> Workers =/= [] end,
    IsOutage = fun(#phase{from = Ms, sides = Sides}) ->
        not lists:any(HasWorker, Sides) andalso
            (Sides =:= [] orelse not check_timeline:had([skip], Ms, Ms, History))
    end,
    lists:any(IsOutage, check_phases:within(From, To, History)).

by_serving(Ids) ->
    lists:sort(
        maps:to_list(maps:groups_from_list(fun(Id) -> map_get(Id, Ids) end, lists:sort(maps:keys(Ids))))
    ).

latest(Ids) when map_size(Ids) =:= 0 -> [];
latest(Ids) -> [lists:max(maps:values(Ids))].

describe(Key, {#serving{host = Host, ms = Ms}, Ids}) ->
    #{key => Key, ids => Ids, last_seen => {Ms, Host}}.
