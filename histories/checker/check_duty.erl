%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc When a node must serve: whenever its side has what a feature needs, and has recovered from the
%%% last <em>shock</em>. A shock touches only the sides of its hosts. Starts, drains and stops are none.
%%%
%%% <ul>
%%% <li>`loss': nodes of the side were killed, paused or cut off, or their disks have filled.</li>
%%% <li>`reunion': the side has met nodes that were working apart from it.</li>
%%% <li>`trouble': a node has a wrong time or no valid token, or no relay to a peer.</li>
%%% <li>`{regained, Need}': the side has lacked this until now, or must change its voters to have a quorum.</li>
%%% </ul>
-module(check_duty).

%% API
-export([shocks/1, duties/1, periods/4, is_owed/5, is_owed/6, find_shocks/5]).
-export([is_slowed/4, has_slow_disk/4, has_moves/4, allow/5, is_large/2, failover_ms/3]).

-export_type([need/0, shock/0, duties/0]).

-include("check.hrl").

-type host() :: history_world:host().
-type history() :: check_history:history().
-type need() :: member | disk | two_disks | copies | worker | voters | servers | database.
-type shock() :: loss | reunion | trouble | {regained, need()}.
-type scope() :: recovered | in_failover.
%% `in_failover' also has the times after a loss, which may have spared a key.
-type duties() :: #{{need(), host(), scope()} => [check_phases:period()]}.

-define(NEEDS, [member, disk, two_disks, copies, worker, voters, servers, database]).
%% The children have moved this long after a change of the workers.
-define(MOVE_MS, 10000).
-define(SMALL_CLUSTER, 8).
%% After a force, new leases wait until those of the former voters have ended.
-define(LEASE_TERM_MS, 12000).

%%%===================================================================
%%% Questions
%%%===================================================================

-spec periods(need(), host(), scope(), history()) -> [check_phases:period()].
periods(Need, Host, Scope, #history{duties = Duties}) ->
    maps:get({Need, Host, Scope}, Duties, []).

%% @doc Whether a host must serve throughout a period.
-spec is_owed(need(), host(), From :: integer(), To :: integer(), history()) -> boolean().
is_owed(Need, Host, From, To, History) ->
    is_owed(Need, Host, recovered, From, To, History).

-spec is_owed(need(), host(), scope(), From :: integer(), To :: integer(), history()) -> boolean().
is_owed(Need, Host, Scope, From, To, History) ->
    check_periods:covers(periods(Need, Host, Scope, History), From, To).

%% @doc Returns the shocks of these kinds that touch the side of a host in a period.
-spec find_shocks([shock()], host(), integer(), integer(), history()) -> [#shock{}].
find_shocks(Kinds, Host, From, To, #history{shocks = Shocks} = History) ->
    case [S || S <- Shocks, S#shock.from =< To, S#shock.to >= From, lists:member(S#shock.kind, Kinds)] of
        [] ->
            [];
        Current ->
            Peers = check_phases:peers(Host, From, To, History),
            [Shock || Shock <- Current, not ordsets:is_disjoint(Shock#shock.hosts, Peers)]
    end.

%% @doc Whether the side of a host has a line, a disk or a step of a clock that may delay it.
-spec is_slowed(host(), integer(), integer(), history()) -> boolean().
is_slowed(Host, From, To, History) ->
    had_on_side([blip, bridged_cut, bad_line, slow_disk, full_disk], Host, From - ?MOVE_MS, To, History) orelse
        has_clock_step(Host, From - ?MOVE_MS, To, History).

%% A step forward looks like a pause to its node, which then syncs once.
has_clock_step(Host, From, To, History) ->
    IsStep = fun(#fault{hosts = [Of], from = Start, to = End}) ->
        (Start >= From orelse End =< To) andalso lists:member(Of, check_phases:peers(Host, From, To, History))
    end,
    lists:any(IsStep, check_timeline:find([held_clock], From, To, History)).

-spec has_slow_disk(host(), integer(), integer(), history()) -> boolean().
has_slow_disk(Host, From, To, History) ->
    had_on_side([slow_disk], Host, From, To, History).

had_on_side(Kinds, Host, From, To, History) ->
    check_timeline:had(Kinds, From, To, History) andalso
        check_timeline:had(Kinds, check_phases:peers(Host, From, To, History), From, To, History).

%% @doc Whether a node of the side of a host starts, leaves or resigns, so that children may be moving.
-spec has_moves(host(), integer(), integer(), history()) -> boolean().
has_moves(Host, From, To, #history{lives = Lives} = History) ->
    Since = From - ?MOVE_MS,
    Peers = check_phases:peers(Host, Since, To, History),
    Changes = [
        [{L#life.from, min(L#life.ready, L#life.to)}, {L#life.leaves, L#life.to} | L#life.undone]
     || L <- Lives, lists:member(L#life.host, Peers)
    ],
    lists:any(fun({Start, End}) -> Start =< To andalso End >= Since end, lists:append(Changes)) orelse
        check_timeline:had([resign, full_disk, disk_trial, raft_change], Peers, Since, To, History).

%% @doc Returns the time that the side of a host gets for what usually may take `Ms'.
-spec allow(Ms :: pos_integer(), host(), integer(), integer(), history()) -> pos_integer().
allow(Ms, Host, From, To, History) ->
    case has_slow_disk(Host, From, To, History) of
        true -> Ms * ?SLOW_DISK_FACTOR;
        false -> Ms
    end.

%% @doc Whether the nodes of a cluster of this size have only some as neighbours, and channels sleep.
-spec is_large(Nodes :: non_neg_integer(), history()) -> boolean().
is_large(Nodes, History) ->
    Nodes > ?SMALL_CLUSTER orelse check_history:has(sleep, History).

%%%===================================================================
%%% Shocks
%%%===================================================================

-spec shocks(history()) -> [#shock{}].
shocks(#history{phases = Phases, faults = Faults} = History) ->
    OfSides = [
        list_shocks(Side, Before, Ms, History)
     || {Before, #phase{from = Ms, sides = Sides}} <- check_history:successive(Phases), Side <- Sides
    ],
    lists:flatten([OfSides, [to_shocks(Fault, History) || Fault <- Faults]]).

list_shocks(#side{hosts = Hosts} = Side, #phase{sides = Former}, Ms, History) ->
    Origins = [Origin || Origin <- Former, not ordsets:is_disjoint(Origin#side.hosts, Hosts)],
    Restarted = [Host || #life{host = Host, to = Exit} <- History#history.lives, Exit =:= Ms],
    Gone = lists:umerge([Origin#side.hosts || Origin <- Origins]) -- (Hosts -- Restarted),
    Lost = [Host || Host <- Gone, not has_left_in_order(Host, Ms, History)],
    Working = [Origin || #side{start = Start} = Origin <- Origins, Start =/= none],
    IsRegained = fun(Need) ->
        has(Need, Side, History) andalso not lists:any(fun(Origin) -> has(Need, Origin, History) end, Origins)
    end,
    NeedsForce = Side#side.may_force andalso (Lost =/= [] orelse IsRegained(voters)),
    Failover = failover_ms(Lost, Hosts, History),
    Kinds = [
        {loss, Lost =/= [], Failover},
        {{regained, voters}, Lost =/= [] andalso not Side#side.has_majority, Failover},
        {{regained, voters}, NeedsForce, Failover + ?LEASE_TERM_MS},
        {reunion, length(Working) > 1, ?MERGE_MS}
        | [{{regained, Need}, IsRegained(Need), ?FAILOVER_MS} || Need <- ?NEEDS -- [member, disk]]
    ],
    [
        #shock{
            kind = Kind,
            hosts = Hosts,
            victims = Lost,
            from = Ms,
            to = Ms + allow(Length, hd(Hosts), Ms, Ms, History)
        }
     || {Kind, true, Length} <- Kinds
    ].

%% @doc In a large cluster, a node can be lost together with all its neighbours. It is then found later.
-spec failover_ms(Lost :: list(), Remaining :: list(), history()) -> pos_integer().
failover_ms([_, _ | _] = Lost, Hosts, History) ->
    case is_large(length(Lost ++ Hosts), History) of
        true -> 2 * ?FAILOVER_MS;
        false -> ?FAILOVER_MS
    end;
failover_ms(_Lost, _Hosts, _History) ->
    ?FAILOVER_MS.

%% A stop that another shock interrupts may leave its work behind.
has_left_in_order(Host, Ms, #history{lives = Lives} = History) ->
    #life{leaves = Leaves, to = Exit} = check_timeline:life_at(Host, Ms, Lives),
    Exit =:= Ms andalso Leaves =< Ms andalso
        not check_timeline:had([kill, forced_stop], [Host], Ms, Ms, History) andalso
        not check_timeline:had([cut, pair_cut, pause, token], [Host], Leaves - ?MERGE_MS, Ms, History).

to_shocks(#fault{kind = Kind, hosts = Hosts, from = From, to = To}, _History) when
    Kind =:= token; Kind =:= clock; Kind =:= pair_cut; Kind =:= forced_start
->
    [#shock{kind = trouble, hosts = lists:sort(Hosts), from = From, to = To + ?MERGE_MS}];
to_shocks(#fault{kind = Kind, hosts = [Host], from = From}, History) when
    Kind =:= full_disk; Kind =:= forced_stop
->
    Peers = check_phases:peers(Host, From, From, History),
    [#shock{kind = loss, hosts = Peers, victims = [Host], from = From, to = From + ?FAILOVER_MS}];
to_shocks(#fault{kind = raft_restore, hosts = Hosts, from = From, to = To}, _History) ->
    [#shock{kind = {regained, servers}, hosts = Hosts, from = From, to = To + ?FAILOVER_MS}];
to_shocks(_Fault, _History) ->
    [].

%%%===================================================================
%%% Duties
%%%===================================================================

-spec duties(history()) -> duties().
duties(#history{hosts = Hosts} = History) ->
    maps:from_list([
        {{Need, Host, Scope}, list_periods(Need, Host, Scope, History)}
     || Need <- ?NEEDS, Host <- Hosts, Scope <- [recovered, in_failover]
    ]).

list_periods(Need, Host, Scope, #history{phases = Phases, shocks = Shocks} = History) ->
    Relevant = [Shock || #shock{kind = Kind} = Shock <- Shocks, excuses(Kind, Need, Scope)],
    check_periods:join(
        lists:flatmap(fun(Phase) -> list_periods(Need, Host, Phase, Relevant, History) end, Phases)
    ).

list_periods(Need, Host, #phase{from = From, to = To} = Phase, Shocks, History) ->
    Side = check_phases:side(Host, Phase),
    case Side =/= none andalso is_concerned(Need, Host, Side) andalso has(Need, Side, History) of
        true ->
            Touching = [
                {Start, End}
             || #shock{hosts = Hosts, from = Start, to = End} <- Shocks,
                Start < To,
                End > From,
                not ordsets:is_disjoint(Hosts, Side#side.hosts)
            ],
            check_periods:subtract([{From, To}], Touching);
        false ->
            []
    end.

is_concerned(member, _Host, _Side) -> true;
is_concerned(_Need, Host, #side{fit = Fit, waiting = Waiting}) -> lists:member(Host, Fit -- Waiting).

excuses(loss, _Need, Scope) -> Scope =:= recovered;
excuses({regained, Regained}, Need, _Scope) -> Regained =:= Need;
excuses(_Kind, _Need, _Scope) -> true.

has(Need, _Side, _History) when Need =:= member; Need =:= disk ->
    true;
has(two_disks, #side{fit = Fit, waiting = Waiting}, _History) ->
    length(Fit -- Waiting) >= 2;
has(copies, #side{fit = Fit, waiting = Waiting}, #history{plan = Plan}) ->
    length(Fit -- Waiting) >= history_plan:copies(Plan);
has(worker, #side{workers = Workers, waiting = Waiting}, _History) ->
    Workers -- Waiting =/= [];
has(voters, #side{voters = Voters} = Side, History) ->
    Voters =:= certain andalso has(worker, Side, History);
has(servers, #side{servers = Servers} = Side, History) ->
    Servers =:= certain andalso has(worker, Side, History);
has(database, #side{has_database = HasDatabase} = Side, History) ->
    HasDatabase andalso has(worker, Side, History).
