%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Divides a history into phases, and the VMs of each phase into the sides that reach each other.
%%% A VM with a bad set-up is on no side.
-module(check_phases).

%% API
-export([list/1, within/3, side/2, side_at/3, sides/4, holds/5, stretches/3, peers/4, separations/5]).

-export_type([period/0]).

-include("check.hrl").

-type host() :: history_world:host().
-type history() :: check_history:history().
-type period() :: {From :: integer(), To :: integer()}.

%%%===================================================================
%%% Questions
%%%===================================================================

%% @doc Returns the phases that touch a period.
-spec within(From :: integer(), To :: integer(), history()) -> [#phase{}].
within(From, To, #history{phases = Phases}) ->
    Later = lists:dropwhile(fun(#phase{to = End}) -> End =< From end, Phases),
    lists:takewhile(fun(#phase{from = Start}) -> Start =< To end, Later).

-spec side(host(), #phase{}) -> #side{} | none.
side(Host, #phase{sides = Sides}) ->
    case lists:search(fun(#side{hosts = Hosts}) -> lists:member(Host, Hosts) end, Sides) of
        {value, Side} -> Side;
        false -> none
    end.

-spec side_at(host(), Ms :: integer(), history()) -> #side{} | none.
side_at(Host, Ms, History) ->
    [Phase] = within(Ms, Ms, History),
    side(Host, Phase).

%% @doc Returns each side that a host has been on in a period.
-spec sides(host(), integer(), integer(), history()) -> [#side{}].
sides(Host, From, To, History) ->
    Sides = [side(Host, Phase) || Phase <- within(From, To, History)],
    [Side || #side{} = Side <- Sides].

%% @doc Returns the hosts that have shared a side with a host in a period, including itself.
-spec peers(host(), integer(), integer(), history()) -> [host()].
peers(Host, From, To, History) ->
    lists:umerge([[Host] | [Hosts || #side{hosts = Hosts} <- sides(Host, From, To, History)]]).

%% @doc Whether a host is on a side that passes a test, throughout a period.
-spec holds(fun((#side{}) -> boolean()), host(), integer(), integer(), history()) -> boolean().
holds(Test, Host, From, To, History) ->
    lists:all(fun(Phase) -> passes(Test, side(Host, Phase)) end, within(From, To, History)).

%% @doc Returns the longest periods for which {@link holds/5} is true.
-spec stretches(fun((#side{}) -> boolean()), host(), history()) -> [period()].
stretches(Test, Host, #history{phases = Phases}) ->
    Passing = [Phase || Phase <- Phases, passes(Test, side(Host, Phase))],
    check_periods:join([{From, To} || #phase{from = From, to = To} <- Passing]).

passes(_Test, none) -> false;
passes(Test, Side) -> Test(Side).

%% @doc Returns the parts of a period in which two hosts are on different sides.
-spec separations(host(), host(), integer(), integer(), history()) -> [period()].
separations(A, B, From, To, History) ->
    check_periods:join([
        {max(From, Start), min(To, End)}
     || #phase{from = Start, to = End} = Phase <- within(From, To, History),
        are_apart(side(A, Phase), side(B, Phase))
    ]).

are_apart(#side{} = A, #side{} = B) -> A =/= B;
are_apart(_A, _B) -> false.

%%%===================================================================
%%% Deriving the phases
%%%===================================================================

-spec list(history()) -> [#phase{}].
list(History) ->
    Periods = check_history:successive(list_changes(History)),
    ToPhase = fun(Period, State) -> to_phase(Period, State, History) end,
    {Phases, _} = lists:mapfoldl(ToPhase, {check_voters:new(), unfounded}, Periods),
    Phases.

list_changes(#history{lives = Lives, faults = Faults}) ->
    OfLives = [[L#life.from, L#life.ready, L#life.leaves, L#life.stops, L#life.to] || L <- Lives],
    OfDrains = [[L#life.drained | lists:map(fun tuple_to_list/1, L#life.undone)] || L <- Lives],
    OfFaults = [[From, To] || #fault{from = From, to = To} <- Faults],
    Times = [Ms || Ms <- lists:flatten([OfLives, OfDrains, OfFaults]), Ms < ?FOR_EVER],
    Wait = check_voters:stragglers_ms(),
    Rejoins = [{From, To} || #fault{kind = rejoin, from = From, to = To} <- Faults],
    Starts = [{L#life.from, min(L#life.ready, L#life.to)} || L <- Lives] ++ Rejoins,
    Waited = [Ms + Wait || Ms <- Times, check_periods:covers(Starts, Ms, Ms + Wait)],
    lists:usort([-?FOR_EVER, 2 * ?FOR_EVER | Times ++ Waited]).

to_phase({From, To}, {Before, Founding}, #history{faults = Faults, lives = Lives, plan = Plan} = History) ->
    Open = [Fault || #fault{from = Start, to = End} = Fault <- Faults, Start =< From, End > From],
    Running = [Life || #life{from = Start, to = End} = Life <- Lives, Start =< From, End > From],
    Members = [Life || Life <- Running, not has([no_token, bad_set_up], Life, Open)],
    Groups = maps:values(maps:groups_from_list(fun(Life) -> locate(Life, Open) end, Members)),
    Voters = check_voters:advance(From, Groups, History, Before),
    Servers = history_plan:raft_servers(Plan),
    Raft = found_raft(Founding, Groups, Servers, From),
    Sides = [
        to_side(Group, From, Open, check_voters:judge(Group, History, Voters), {Raft, Servers})
     || Group <- Groups
    ],
    {#phase{from = From, to = To, sides = Sides}, {Voters, Raft}}.

%% The VMs of a side are on the same side of every cut.
locate(#life{host = Host} = Life, Open) ->
    case has([pause, skip], Life, Open) of
        true -> {paused, Host};
        false -> [lists:member(Host, Hosts) || #fault{kind = cut, hosts = Hosts} <- Open]
    end.

%% A Raft group is founded when all its servers run.
found_raft(founded, _Groups, _Servers, _Ms) ->
    founded;
found_raft(unfounded, Groups, Servers, Ms) ->
    HasAll = fun(Group) ->
        Servers -- [Host || #life{host = Host, ready = Ready} <- Group, Ready =< Ms] =:= []
    end,
    case lists:any(HasAll, Groups) of
        true -> founded;
        false -> unfounded
    end.

%% A node is fit from its first readiness until the plan ends it. Losing its readiness is no excuse.
to_side(Group, Ms, Open, Judgement, Raft) ->
    #{quorum := Quorum, start := Start, has_majority := HasMajority, may_force := MayForce} = Judgement,
    Fit = [L || L <- Group, L#life.ready =< Ms, not has([pause, skip, full_disk, disk_trial], L, Open)],
    Staying = [L || L <- Fit, not check_timeline:is_departing(L, Ms)],
    Workers = [L || L <- Staying, L#life.version =/= client, not has([bad_version], L, Open)],
    Waiting = [L || L <- Group, Start =/= certain, has([rejoin], L, Open)],
    Replicas = [L || L <- Fit, L#life.stops > Ms, not has([raft_change], L, Open)],
    #side{
        hosts = hosts(Group),
        fit = hosts(Fit),
        workers = hosts(Workers),
        waiting = hosts(Waiting),
        voters = Quorum,
        servers = count_servers(hosts(Group), hosts(Replicas), Raft),
        start = Start,
        has_database = not lists:any(fun(Life) -> has([database_outage, lost_replies], Life, Open) end, Group),
        has_majority = HasMajority,
        may_have_one_voter = map_get(may_have_one_voter, Judgement),
        may_force = MayForce
    }.

count_servers(Hosts, Replicas, {Founding, Servers}) ->
    IsMajority = fun(Some) -> 2 * length(Servers -- Some) < length(Servers) end,
    case {IsMajority(Hosts), IsMajority(Replicas), Founding} of
        {true, true, founded} -> certain;
        {true, _, _} -> possible;
        {false, _, _} -> none
    end.

has(Kinds, #life{host = Host}, Faults) ->
    Hits = fun(#fault{kind = Kind, hosts = Hosts}) ->
        lists:member(Kind, Kinds) andalso lists:member(Host, Hosts)
    end,
    lists:any(Hits, Faults).

hosts(Lives) ->
    lists:sort([Host || #life{host = Host} <- Lives]).
