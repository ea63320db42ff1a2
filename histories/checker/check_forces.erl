%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The voters go on without the consent of a majority only where the manual says so, and log that.
%%% A node meets a second set of voters only after such a <em>force</em>.
%%%
%%% Only a force that the plan allows and that the log names can excuse a second quorum. So wide bounds in
%%% {@link check_voters} alone never do. It must be the force of an operator or of the previous release,
%%% unless a voter that was given up has returned with its disk.
-module(check_forces).

%% API
-export([list_rivalries/1, has_forced/2]).
%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-type history() :: check_history:history().

-define(WARNING, <<"the voters go on without the consent of a majority">>).

-spec probes() -> [check_history:kind()].
probes() ->
    [{voters, forced_without_cause}].

-spec verdicts(history()) -> check_history:verdicts().
verdicts(History) ->
    [
        check_history:verdict({voters, forced_without_cause}, has_cause(Force, History), Ms, #{
            host => Host, text => Text
        })
     || {Ms, Host, Text} = Force <- list_forces(History)
    ].

%% @doc Returns a fault for each force beside another side. It lasts until all nodes have met.
-spec list_rivalries(history()) -> [#fault{}].
list_rivalries(#history{hosts = Hosts} = History) ->
    IsSplit = fun(#phase{sides = Sides}) -> length(Sides) > 1 end,
    Splits = check_periods:join([{P#phase.from, P#phase.to} || P <- History#history.phases, IsSplit(P)]),
    [
        #fault{kind = rivals, hosts = Hosts, from = max(From, Since), to = To + ?MERGE_MS}
     || {Ms, _Host, _Text} = Force <- list_forces(History),
        has_cause(Force, History),
        Since <- list_rivals(Force, History),
        {From, To} <- Splits,
        To > Since,
        From < find_next_check(Ms, History),
        From =< Ms orelse not has_met_all(Ms, From, History)
    ].

%% @doc Whether a node has forced with a cause before this time, and since the last check.
-spec has_forced(Ms :: integer(), history()) -> boolean().
has_forced(Ms, History) ->
    IsOpen = fun({At, _Host, _Text} = Force) ->
        At =< Ms andalso Ms =< find_next_check(At, History) andalso has_cause(Force, History)
    end,
    lists:any(IsOpen, list_forces(History)).

list_forces(#history{logs = Logs}) ->
    [{Ms, Host, Text} || {Ms, Host, warning, Text} <- Logs, binary:match(Text, ?WARNING) =/= nomatch].

%% Returns the times from which a force can have a rival.
list_rivals({Ms, Host, _Text} = Force, #history{lives = Lives} = History) ->
    #life{version = Version} = check_timeline:life_at(Host, Ms, Lives),
    case Version =:= released orelse is_of_operator(Force, History) of
        true ->
            [Ms];
        false ->
            Peers = check_phases:peers(Host, Ms, Ms, History),
            Absent = [L || L <- Lives, L#life.from > Ms orelse not lists:member(L#life.host, Peers)],
            lists:usort([max(Ms, L#life.from) || L <- Absent, L#life.to > Ms, has_returned(L, Ms, History)])
    end.

%% The disk of a voter that has departed waits for the nodes that stayed.
has_returned(#life{host = Host, disk = Disk, backup = Backup}, Ms, #history{lives = Lives} = History) ->
    Disks = [Disk | [Original || {Original, _Taken} <- [Backup]]],
    case [L || L <- Lives, L#life.host =:= Host, lists:member(L#life.disk, Disks), L#life.to =< Ms] of
        [] -> false;
        Former -> Backup =/= none orelse not has_recorded_successors(lists:last(Former), History)
    end.

has_recorded_successors(#life{host = Host, version = Version, leaves = Leaves, to = Exit}, History) ->
    Recorded = Leaves + check_duty:allow(?SPREAD_MS, Host, Leaves, Leaves, History),
    HasWorkers = fun(#side{workers = Workers}) -> Workers =/= [] end,
    Version =/= released andalso Recorded < Exit andalso
        check_phases:holds(HasWorkers, Host, Leaves, Exit - 1, History) andalso
        not check_timeline:had([full_disk], [Host], Leaves, Exit, History).

%% A node notices a heal only after a while, and a VM closes its port shortly before it exits.
has_cause({Ms, Host, _Text} = Force, History) ->
    Sides = check_phases:sides(Host, Ms - ?MERGE_MS, Ms + ?SPREAD_MS, History),
    lists:keymember(true, #side.may_force, Sides) orelse is_of_operator(Force, History).

is_of_operator({Ms, Host, _Text}, #history{entries = Entries} = History) ->
    Sides = check_phases:sides(Host, Ms - ?MERGE_MS, Ms, History),
    Commands = [
        Command
     || {Ended, Of, {saw, Command, Began, _}} <- Entries, Of =:= Host, Began =< Ms, Ms =< Ended + ?FAILOVER_MS
    ],
    LacksQuorum = lists:any(fun(#side{voters = Voters}) -> Voters =/= certain end, Sides),
    lists:member(force_start, Commands) orelse (LacksQuorum andalso lists:member(forget, Commands)).

find_next_check(Ms, #history{episodes = Episodes}) ->
    lists:min([?FOR_EVER | [To || #episode{to = To} <- Episodes, To >= Ms]]).

%% A stopped node keeps the former set on its disk.
has_met_all(From, To, #history{lives = Lives} = History) ->
    Hosts = lists:usort([Host || #life{host = Host, from = Start} <- Lives, Start =< From]),
    HasAll = fun
        (#phase{sides = [#side{fit = Fit}]}) -> Hosts -- Fit =:= [];
        (#phase{}) -> false
    end,
    lists:any(HasAll, check_phases:within(From, To, History)).
