%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A request succeeds in time whenever {@link check_duty} says that its node must serve: in a deploy,
%%% 15 s after a kill, and on each side of a netsplit that has what its feature needs. During a failover
%%% that also holds for the keys which the lost nodes did not have.
-module(check_service).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

-define(REPLY_MS, 3000).
%% While children move or a line is bad, and for a key that a failover has spared.
-define(SLOW_REPLY_MS, 10000).
-define(SLOW_SAVE_MS, 2000).
%% The timeout of the shop's calls.
-define(CALL_MS, 30000).

%% What the rule looks up for many requests.
-record(index, {
    homes :: check_homes:index(),
    %% the calls that lists have made, by their callee
    nested :: #{shop_lists:name() => [#request{}]}
}).

-spec probes() -> [check_history:kind()].
probes() ->
    Lists = shop_lists:kinds(),
    Spared = [map_entities, database_entities, memory_entities, ring, map],
    [
        {Feature, Problem}
     || Feature <- [map, jobs, reminders | Lists],
        Problem <- [fails_without_fault, fails_on_majority, late_reply]
    ] ++
        [{Feature, fails_in_failover} || Feature <- Spared] ++
        [{Feature, fails_on_minority} || Feature <- [map, reminders | Lists -- [raft_entities, singleton]]].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{requests = Requests} = History) ->
    Nested = check_history:group(#request.subject, [R || #request{action = nested_add} = R <- Requests]),
    Index = #index{homes = check_homes:index(History), nested = maps:from_list(Nested)},
    [judge(Request, Index, History) || #request{action = Action} = Request <- Requests, Action =/= upload].

judge(#request{host = Host, began = Began, ended = Ended} = Request, Index, History) ->
    Limit = limit(Request, History) + queue_ms(Request, Index, History),
    To = min(Ended, Began + Limit),
    case is_owed(Request, recovered, To, History) of
        true ->
            judge_reply(Request, name_problem(Host, Began, To, History), Limit, History);
        false ->
            Longer = max(Limit, ?SLOW_REPLY_MS),
            Until = min(Ended, Began + Longer),
            IsOwed = is_owed(Request, in_failover, Until, History),
            case IsOwed andalso is_spared(Request, Until, Index, History) of
                true -> judge_reply(Request, fails_in_failover, Longer, History);
                false -> []
            end
    end.

is_owed(#request{action = Action, host = Host, began = Began} = Request, Scope, Until, History) ->
    Has = fun(Need) -> check_duty:is_owed(Need, Host, Scope, Began, Until, History) end,
    case {Action, check_timeline:is_released(Host, Began, History)} of
        %% a side that has a quorum without a second disk is the only voter
        {job, false} ->
            Has(two_disks) orelse check_duty:is_owed(voters, Host, Began, Until, History);
        {Cancel, false} when Cancel =:= cancel_job; Cancel =:= cancel_reminder ->
            Has(need(Request)) andalso check_cancels:must_confirm(Request, Until, History);
        _ ->
            Has(need(Request))
    end.

judge_reply(#request{began = Began, ended = Ended} = Request, Problem, Limit, History) ->
    Feature = feature(Request),
    Details = check_history:describe(Request),
    IsInTime = Ended - Began =< Limit orelse may_be_busy(Request, History),
    MayTimeOut = Limit > ?CALL_MS andalso Request#request.result =:= {error, timeout},
    %% `check_database' demands the other writer
    HasSucceeded =
        MayTimeOut orelse not has_failed(Request) orelse check_database:is_overtaken(Request, History),
    [
        verdict({Feature, Problem}, HasSucceeded, Began, Details),
        verdict({Feature, late_reply}, IsInTime, Began, Details)
    ].

name_problem(Host, From, To, History) ->
    #side{voters = Voters} = check_phases:side_at(Host, From, History),
    case check_timeline:had([kill, cut, pause, full_disk], From, To, History) of
        false -> fails_without_fault;
        true when Voters =:= certain -> fails_on_majority;
        true -> fails_on_minority
    end.

has_failed(#request{result = unanswered}) ->
    false;
%% The crash of a child also ends the calls that it has accepted.
has_failed(#request{result = {error, planned_crash}, action = Action, subject = {Kind, _}}) ->
    Action =/= crash andalso shop_lists:is_entity(Kind);
has_failed(#request{result = {error, {shutdown, bad_version}}}) ->
    false;
has_failed(Request) ->
    not check_history:is_acknowledged(Request).

feature(#request{subject = {Kind, _Key}}) -> Kind;
feature(#request{action = job}) -> jobs;
feature(#request{action = cancel_job}) -> jobs;
feature(#request{action = Action}) when Action =:= reminder; Action =:= cancel_reminder -> reminders;
feature(#request{}) -> map.

need(#request{subject = {raft_entities, _}}) -> servers;
need(#request{subject = {database_entities, _}}) -> database;
need(#request{subject = {singleton, _}}) -> voters;
need(#request{subject = {_Kind, _}}) -> worker;
need(#request{action = cancel_job}) -> voters;
need(#request{action = Action}) when Action =:= put; Action =:= remove; Action =:= job -> copies;
need(#request{}) -> disk.

limit(#request{host = Host, began = Began, ended = Ended} = Request, History) ->
    To = min(Ended, Began + ?REPLY_MS),
    MayWait =
        check_duty:has_moves(Host, Began, To, History) orelse
            check_duty:is_slowed(Host, Began, To, History) orelse
            may_reconnect(Request, To, History),
    case MayWait of
        true -> check_duty:allow(?SLOW_REPLY_MS, Host, Began, To, History);
        false -> ?REPLY_MS
    end.

may_reconnect(#request{subject = {database_entities, _}, host = Host, began = Began}, To, History) ->
    Peers = check_phases:peers(Host, Began, To, History),
    check_timeline:had([database_resends], Peers, Began - ?REPLY_MS, To, History);
may_reconnect(_Request, _To, _History) ->
    false.

%% On slow disks, a request also waits for the saves before it, and for those of the keys that they call.
queue_ms(
    #request{subject = {_, _} = List, host = Host, began = Began, ended = Ended} = Request, Index, History
) ->
    case check_duty:has_slow_disk(Host, Began, Ended, History) of
        true ->
            Saves = check_homes:count_servings(List, Began, Ended, Index#index.homes),
            OfCalls = [
                queue_ms(Call#request{began = max(Began, Call#request.began)}, Index, History)
             || Call <- list_calls(Request, Index)
            ],
            Saves * ?SLOW_SAVE_MS + lists:sum(OfCalls);
        false ->
            0
    end;
queue_ms(_Request, _Index, _History) ->
    0.

may_be_busy(#request{subject = {ring, _}, began = Began, ended = Ended}, History) ->
    check_timeline:had([busy, bad_version], Began, Ended, History);
may_be_busy(#request{subject = {singleton, _}, began = Began, ended = Ended}, History) ->
    check_timeline:had([busy_singleton], Began, Ended, History);
may_be_busy(_Request, _History) ->
    false.

%%%===================================================================
%%% The keys that a loss touches
%%%===================================================================

is_spared(#request{host = Host, began = Began} = Request, To, Index, History) ->
    Losses = check_duty:find_shocks([loss], Host, Began, To, History),
    not lists:any(fun(Loss) -> touches(Loss, Request, Index, History) end, Losses).

touches(
    #shock{victims = Victims} = Loss,
    #request{subject = {Kind, _} = List, host = Host} = Request,
    Index,
    History
) ->
    Homes = check_homes:before(List, Host, Loss#shock.from, Index#index.homes, History),
    Needed =
        case Kind of
            raft_entities -> Homes ++ history_plan:raft_servers(History#history.plan);
            map_entities -> Homes ++ list_awaited_disks(Loss, History);
            _ -> Homes
        end,
    Victims -- Needed =/= Victims orelse
        may_hear_successors(Loss, History) orelse
        check_duty:has_moves(Host, Loss#shock.from, Request#request.ended, History) orelse
        lists:any(fun(Call) -> touches(Loss, Call, Index, History) end, list_calls(Request, Index));
touches(_Loss, _Request, _Index, _History) ->
    false.

%% A save waits for a second disk until the verdict about the last one, which can be late in a large cluster.
list_awaited_disks(#shock{hosts = [_Alone], victims = Victims} = Loss, History) ->
    case has_late_verdicts(Loss, History) of
        true -> Victims;
        false -> []
    end;
list_awaited_disks(_Loss, _History) ->
    [].

%% Behind a one-way cut, a side can learn that the others have taken its keys before it has given them up.
may_hear_successors(#shock{hosts = Hosts, from = From} = Loss, History) ->
    Cuts = check_timeline:find([cut], Hosts, From, From, History),
    has_late_verdicts(Loss, History) andalso lists:keymember(one_way, #fault.direction, Cuts).

has_late_verdicts(#shock{hosts = Hosts, victims = Victims}, History) ->
    check_duty:failover_ms(Victims, Hosts, History) > ?FAILOVER_MS.

%% Returns the calls that the list of a request has made meanwhile. It calls only the key before it.
list_calls(#request{subject = {Kind, Key}, began = Began, ended = Ended}, #index{nested = Nested}) ->
    [
        Call
     || Call <- maps:get({Kind, Key - 1}, Nested, []),
        Call#request.began =< Ended,
        Call#request.ended >= Began
    ].
