%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A key with `keep_running' has at most one process, also at a heal, and none on a minority beyond its
%%% lease. Only a pause of its node or a force excuses a second one. A side with a quorum and the state runs it.
-module(check_connectors).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

%% After a pause, a process runs until its partition has read the clock.
-define(AFTER_PAUSE_MS, 1000).
%% The term of 8 s, and the second that a process gets to stop.
-define(LEASE_MS, 9100).

-record(process, {
    key :: shop_lists:name(),
    from :: integer(),
    to :: integer(),
    host :: history_world:host()
}).

-spec probes() -> [check_history:kind()].
probes() ->
    Problems = [doubled, missing, runs_without_quorum],
    [{check_unasked:name(Store, connectors), Problem} || Store <- check_unasked:stores(), Problem <- Problems].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{hosts = Hosts} = History) ->
    Writes = maps:from_list(check_history:group(1, list_writes(History))),
    [
        [
            judge_overlaps(Processes, History),
            [judge_minority(Host, Processes, History) || Host <- Hosts],
            [judge_gaps(Host, Processes, maps:get(Key, Writes, []), History) || Host <- Hosts]
        ]
     || {Key, Processes} <- check_history:group(#process.key, list_processes(History))
    ].

list_processes(#history{entries = Entries, lives = Lives}) ->
    Ends = maps:from_list([{Id, Ms} || {Ms, _, {connector_ended, Id}} <- Entries]),
    FindEnd = fun(Id, Host, Ms) -> maps:get(Id, Ends, (check_timeline:life_at(Host, Ms, Lives))#life.to) end,
    [
        #process{key = Key, host = Host, from = Ms, to = FindEnd(Id, Host, Ms)}
     || {Ms, Host, {connector_began, Id, Key}} <- Entries
    ].

list_writes(#history{entries = Entries} = History) ->
    Acknowledged = maps:from_list([{Id, Ms} || {Ms, _, {connector_acknowledged, Id}} <- Entries]),
    [
        {Key, check_unasked:to_write(Host, Ms, map_get(Id, Acknowledged), History)}
     || {Ms, Host, {connector_updated, Id, Key}} <- Entries, is_map_key(Id, Acknowledged)
    ].

to_kind(Problem, #process{key = {Store, _}}) ->
    {check_unasked:name(Store, connectors), Problem}.

judge_overlaps([Process | [_ | _] = Later], History) ->
    Verdicts =
        case lists:takewhile(fun(#process{from = From}) -> From < Process#process.to end, Later) of
            [] -> [{held, to_kind(doubled, Process)}];
            Rivals -> [judge_overlap(Process, Rival, History) || Rival <- Rivals]
        end,
    [Verdicts | judge_overlaps(Later, History)];
judge_overlaps(_Last, _History) ->
    [].

judge_overlap(#process{host = Host} = Process, #process{from = From} = Rival, History) ->
    To = min(Process#process.to, Rival#process.to),
    IsPaused = fun(Ms) -> check_timeline:had([pause, skip], [Host], Ms - ?AFTER_PAUSE_MS, Ms, History) end,
    IsForced = fun(Ms) -> check_timeline:had([rivals], Ms, Ms, History) end,
    case lists:all(IsPaused, [From, To]) orelse lists:all(IsForced, [From, To]) of
        true -> [];
        false -> [{to_kind(doubled, Process), From, #{key => Process#process.key, hosts => [Host, Rival#process.host]}}]
    end.

%% A paused node is no fit host.
judge_minority(Host, [#process{key = Key} = Any | _] = Processes, History) ->
    IsMinority = fun(#side{voters = Voters, fit = Fit}) -> Voters =:= none andalso Fit =/= [] end,
    Running = [{From, To} || #process{host = On, from = From, to = To} <- Processes, On =:= Host],
    [
        verdict(
            to_kind(runs_without_quorum, Any),
            check_periods:intersect(Running, [{From + ?LEASE_MS, To}]) =:= [],
            From,
            #{key => Key, host => Host}
        )
     || {From, To} <- check_phases:stretches(IsMinority, Host, History), To - From > ?LEASE_MS
    ].

judge_gaps(Host, [#process{key = {Store, _} = Key} = Any | _] = Processes, Writes, History) ->
    Running = [{From, To} || #process{from = From, to = To} <- Processes],
    HasState = fun(From, To) ->
        Has = fun(Write, Ms) -> check_unasked:has_state(Store, Write, Host, Ms, History) end,
        lists:any(fun({_Key, Write}) -> Has(Write, From) andalso Has(Write, To) end, lists:reverse(Writes))
    end,
    IsTooLong = fun({From, To}) ->
        Deadline = From + check_unasked:limit_ms(Host, From, To, History),
        To > Deadline andalso HasState(From, Deadline)
    end,
    [
        case lists:filter(IsTooLong, check_periods:subtract([Period], Running)) of
            [] -> [{held, to_kind(missing, Any)}];
            [{From, _} | _] = Gaps -> [{to_kind(missing, Any), From, #{key => Key, host => Host, gaps => Gaps}}]
        end
     || Writes =/= [], Period <- check_unasked:list_duties(Store, [voters], Host, History)
    ].
