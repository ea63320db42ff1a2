%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A node exits only when the plan ends it, and stops in time. It stays ready unless it has a fault
%%% of its own, and its commands work. It drains fully if the other nodes of its side can serve.
-module(check_nodes).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).
-import(check_timeline, [had/5]).

%% The longest time for which a disk that has failed keeps its node unready.
-define(DISK_TRIAL_MS, 300000).
-define(DATABASE_FAULTS, [database_outage, lost_replies]).

-spec probes() -> [check_history:kind()].
probes() ->
    [
        {node, Problem}
     || Problem <- [died, stop_hangs, drain_fails, command_fails, raft_command_fails, lost_readiness]
    ].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{entries = Entries} = History) ->
    Readiness = [Entry || {_, _, {ready, _}} = Entry <- Entries],
    Changes = [check_history:successive(OfHost) || {_, OfHost} <- check_history:group(2, Readiness)],
    [
        [judge(Entry, History) || Entry <- Entries],
        [judge_change(Change, History) || Change <- lists:append(Changes)]
    ].

judge({Ms, _Host, {world_broke, Reason}}, _History) ->
    verdict({world, broke}, false, Ms, #{reason => Reason});
judge({Ms, Host, stop_hangs}, _History) ->
    verdict({node, stop_hangs}, false, Ms, #{host => Host});
judge({Ms, Host, {exited, Status}}, History) ->
    [
        verdict({node, died}, may_exit(Status, Host, Ms, History), Ms, #{host => Host, status => Status}),
        [{held, {node, stop_hangs}} || Status =:= 0]
    ];
judge({Ms, Host, {saw, drain, Began, {ok, {Status, Rows}}}}, History) ->
    case can_drain(Host, Began, Ms, History) of
        true -> verdict({node, drain_fails}, Status =:= ok, Ms, #{host => Host, open => Rows});
        false -> []
    end;
judge({Ms, Host, {saw, Command, Began, {ok, {Status, Answer}}}}, History) when
    Command =:= raft_remove; Command =:= raft_add; Command =:= raft_backup; Command =:= raft_restore
->
    case check_duty:is_owed(servers, Host, Began - ?SPREAD_MS, Began - 1, History) of
        true ->
            verdict({node, raft_command_fails}, Status =:= ok, Ms, #{
                host => Host, command => Command, answer => Answer
            });
        false ->
            []
    end;
judge({Ms, Host, {saw, Command, Began, {error, Reason}}}, History) when Reason =/= down ->
    #life{from = Start} = check_timeline:life_at(Host, Began + 1, History#history.lives),
    case was_serving(Host, Start, Began, History) andalso not had([stop], [Host], Ms, Ms, History) of
        true ->
            verdict({node, command_fails}, false, Ms, #{host => Host, command => Command, reason => Reason});
        false ->
            []
    end;
judge({_Ms, _Host, {saw, _Command, _Began, {ok, _Answer}}}, _History) ->
    [{held, {node, command_fails}}];
judge(_Entry, _History) ->
    [].

%% A drain is refused if a majority needs the node. It waits for the callbacks that the database holds up.
can_drain(Host, From, To, #history{plan = Plan} = History) ->
    Serves = fun(Peer) ->
        lists:all(fun(Need) -> check_duty:is_owed(Need, Peer, From, To, History) end, [voters, copies])
    end,
    IsSpare = fun(#side{hosts = Hosts, fit = Fit}) ->
        Servers = history_plan:raft_servers(Plan),
        Hosts =:= Fit andalso 2 * length(Servers -- (Fit -- [Host])) < length(Servers)
    end,
    lists:any(Serves, check_phases:peers(Host, From, From, History) -- [Host]) andalso
        check_phases:holds(IsSpare, Host, From, To, History) andalso
        not check_timeline:had([kill, cut, pause, bad_version, raft_change], From, To, History) andalso
        not check_timeline:had(?DATABASE_FAULTS, From, To, History).

may_exit(0, Host, Ms, History) ->
    had([stop, forced_stop], [Host], Ms, Ms, History);
may_exit(1, Host, Ms, #history{lives = Lives} = History) ->
    #life{from = Start} = check_timeline:life_at(Host, Ms, Lives),
    MayRefuse = had([token, no_token, bad_set_up, full_disk, stop], [Host], Start + 1, Ms, History),
    MayRefuse andalso not was_serving(Host, Start, Ms, History);
may_exit(_Signal, Host, Ms, History) ->
    had([kill, drained_kill], [Host], Ms, Ms, History).

was_serving(Host, From, To, #history{entries = Entries}) ->
    [Ms || {Ms, Of, {ready, _}} <- Entries, Of =:= Host, Ms >= From, Ms =< To] =/= [].

%% A netsplit does not make a ready node unready. In a cluster of two, the wrong clock of the peer may.
%% A Raft server catches up when it is added, and after a restore. A node that cannot load the keys
%% which it gets returns them.
judge_change({{Before, Host, {ready, ok}}, {Ms, Host, {ready, {error, Reasons}}}}, History) ->
    HasCause =
        had([stop, forced_stop, kill, drained_kill, bad_version, token], [Host], Before, Ms, History) orelse
            had([full_disk], [Host], Ms - ?DISK_TRIAL_MS, Ms, History) orelse
            had([raft_change], [Host], Ms, Ms, History) orelse
            (Reasons =:= [{failing, [database_entities]}] andalso
                had(?DATABASE_FAULTS, [Host], Ms - ?FAILOVER_MS, Ms, History)) orelse
            check_timeline:had([raft_restore], Ms - ?SPREAD_MS, Ms, History) orelse
            had([clock], check_phases:peers(Host, Ms, Ms, History), Before, Ms, History),
    verdict({node, lost_readiness}, HasCause, Ms, #{host => Host, reasons => Reasons});
judge_change(_Change, _History) ->
    [].
