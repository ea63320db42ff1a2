%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides from the recorded starts of a job whether and how it may run. Runs in the caller.
%%%
%%% No counter is stored. A <em>death</em> is a start whose VM is known to have ended, other than in
%%% a stop. So it counts whenever that becomes known, also after another node has begun the job.
%%% The start of an unreachable node is no death, but may prove to be one.
-module(barrel_p2p_job_deaths).

%% API
-export([fate/2, judge/2, runs_elsewhere/2, has_death/1, describe/2, forget/1]).
-export([withhold/4, is_waiting/1, has_lost_vm/2, report_alone/1]).

-export_type([scope/0, reason/0, reachable/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type claim() :: barrel_p2p_job_starts:claim().
-type writes() :: barrel_p2p_reminder_writes:writes().
-type fate() :: own | alive | unreachable | dead.
%% The members that other nodes reach. After a netsplit, this node may not know that yet.
-type reachable() :: [{node(), Incarnation :: integer()}].
%% Where no other job may run beside a job.
-type scope() :: shared | node.
-type reason() :: {dead | unreachable, [node()]}.
-type verdict() :: scope() | elsewhere | {withhold, reason()}.

-define(MAX_DEATHS, 3).
%% How often a job is judged again while the nodes of its starts are unreachable.
-define(JUDGE_MS, 5000).

%% @doc Returns what is known of the VM of a start.
-spec fate(barrel_p2p_job_starts:start(), reachable()) -> fate().
fate(#{vm := Vm, node := Node, incarnation := Incarnation}, Reachable) ->
    case {barrel_p2p_job_starts:vm(), lists:member({Node, Incarnation}, Reachable)} of
        {Vm, _} -> own;
        _ when Node =:= node() -> dead;
        {_, true} -> alive;
        {_, false} -> member_fate(Node, Incarnation)
    end.

member_fate(Node, Incarnation) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{status := Status} = Member} ->
            case barrel_p2p_directory:endpoint_incarnation(Member) of
                Later when Later > Incarnation -> dead;
                Incarnation when Status =:= up -> alive;
                _ -> unreachable
            end;
        {error, not_found} ->
            case barrel_p2p_voters:is_known(Node) of
                true -> unreachable;
                false -> dead
            end
    end.

%% @doc Returns how an attempt may begin on this node.
-spec judge(claim(), reachable()) -> verdict().
judge({Id, Attempt}, Reachable) ->
    case runs_elsewhere(Id, Reachable) of
        true -> elsewhere;
        false -> decide(fates(Id, Attempt, Reachable))
    end.

%% @doc Whether a reachable node has begun a job with this key, as the former owner of its partition may.
-spec runs_elsewhere(id(), reachable()) -> boolean().
runs_elsewhere(Id, Reachable) ->
    lists:any(fun(Start) -> fate(Start, Reachable) =:= alive end, barrel_p2p_job_starts:find_by_key(Id)).

%% @doc Whether a VM has died in this attempt.
-spec has_death(claim()) -> boolean().
has_death({Id, Attempt}) ->
    nodes_with(dead, fates(Id, Attempt, [])) =/= [].

%% A job is alone on its node before its last death, so that no other job is set aside.
-spec decide([{fate(), barrel_p2p_job_starts:start()}]) -> verdict().
decide(Fates) ->
    case {nodes_with(dead, Fates), nodes_with(unreachable, Fates)} of
        {Dead, _} when length(Dead) >= ?MAX_DEATHS -> {withhold, {dead, Dead}};
        {Dead, Open} when length(Dead) + length(Open) >= ?MAX_DEATHS -> {withhold, {unreachable, Open}};
        {Dead, Open} when length(Dead) + length(Open) =:= ?MAX_DEATHS - 1 -> judge_last_run(Open);
        {_, _} -> shared
    end.

%% The last death must end neither the cluster nor its majority. The job would stop all others, and
%% no node could set it aside.
judge_last_run([]) ->
    node;
judge_last_run(Unreachable) ->
    Lost = [node() | barrel_p2p_voters:unreachable()],
    case barrel_p2p_directory:members() =/= [] andalso barrel_p2p_voters:has_majority_without(Lost) of
        true -> node;
        false -> {withhold, {unreachable, Unreachable}}
    end.

%% Returns one name for each VM.
nodes_with(Fate, Fates) ->
    Vms = [{Node, Vm} || {Of, #{phase := running, node := Node, vm := Vm}} <- Fates, Of =:= Fate],
    [Node || {Node, _} <- lists:usort(Vms)].

current_fates(Id, #{run := Run} = Reminder) ->
    Failed = barrel_p2p_reminder_attempts:count(maps:get(attempts, Reminder, none)),
    fates(Id, {Run, Failed}, []).

fates(Id, Attempt, Reachable) ->
    case barrel_p2p_job_starts:find(Id, Attempt) of
        [] ->
            [];
        Starts ->
            Fates = [{fate(Start, Reachable), Start} || Start <- Starts],
            [Entry || Entry <- Fates, not is_forgotten(Id, Entry)]
    end.

is_forgotten(_Id, {Fate, _}) when Fate =:= own; Fate =:= alive -> false;
is_forgotten(Id, {_, #{vm := Vm}}) -> lists:member(Vm, barrel_p2p_reminder_store:read_forgotten(Id)).

%% @doc Adds the keys `started' and `deaths' to a reminder, where they apply.
-spec describe(id(), barrel_p2p_reminder_store:reminder()) -> barrel_p2p_reminder_store:reminder().
describe(Id, Reminder) ->
    Fates = current_fates(Id, Reminder),
    Started = lists:foldl(fun add_start/2, Reminder, Fates),
    case nodes_with(dead, Fates) of
        [] -> Started;
        Dead -> Started#{deaths => length(Dead)}
    end.

add_start({Fate, #{node := Node, at := At}}, Reminder) when Fate =:= own; Fate =:= alive ->
    Reminder#{started => #{node => Node, at => At}};
add_start(_Lost, Reminder) ->
    Reminder.

%% @doc Whether the current attempt of a reminder has a death, or a start that may become one.
-spec has_lost_vm(id(), barrel_p2p_reminder_store:reminder()) -> boolean().
has_lost_vm(Id, Reminder) ->
    Fates = current_fates(Id, Reminder),
    nodes_with(dead, Fates) ++ nodes_with(unreachable, Fates) =/= [].

%% @doc Clears the deaths of a reminder, and the starts that may become deaths. Blocks.
-spec forget(id()) -> ok | {error, term()}.
forget(Id) ->
    IsLost = fun(Start) -> lists:member(fate(Start, []), [dead, unreachable]) end,
    case [Vm || #{vm := Vm} <- lists:filter(IsLost, barrel_p2p_job_starts:find(Id))] of
        [] -> ok;
        Vms -> barrel_p2p_reminder_store:put_forgotten(Id, lists:usort(Vms))
    end.

%% @doc Sets a taken run aside, or delays it. The number of its attempts stays.
-spec withhold(id(), barrel_p2p_reminder_store:reminder(), reason(), writes()) -> writes().
withhold(Id, #{run := Run} = Reminder, {Fate, Nodes}, Writes) ->
    {Next, Text, Remedy} = explain(Fate),
    case Reminder of
        #{last_error := Text} -> ok;
        _ -> report(error, <<"a job is not repeated: ", Text/binary>>, Id, #{nodes => Nodes, remedy => Remedy})
    end,
    Attempts = {barrel_p2p_reminder_attempts:count(barrel_p2p_reminder_index:attempts(Id)), Next},
    ok = barrel_p2p_reminder_index:set_attempts(Id, Attempts),
    barrel_p2p_reminder_writes:put_attempts(Id, Run, Attempts, Text, Writes).

%% @doc Whether a job is withheld for unreachable nodes.
-spec is_waiting(id()) -> boolean().
is_waiting(Id) ->
    {_Next, Text, _Remedy} = explain(unreachable),
    case barrel_p2p_reminder_store:read_with_starts(Id) of
        {ok, #{last_error := Text} = Reminder} -> not is_map_key(started, Reminder);
        _ -> false
    end.

explain(dead) ->
    {set_aside, <<"three VMs have died while they ran it, so it is set aside">>, <<
        "check whether the job exhausts the memory or crashes a NIF; "
        "then run barrel_p2p jobs retry, or jobs cancel"
    >>};
explain(unreachable) ->
    {barrel_p2p_clock:now(millisecond) + ?JUDGE_MS,
        <<"several VMs have died or become unreachable while they ran it, so it waits for them">>, <<
            "if these nodes have died, check whether the job exhausts the memory or crashes a NIF; "
            "then run barrel_p2p jobs retry, or jobs cancel"
        >>}.

%% @doc Logs that an attempt is about to run alone.
-spec report_alone(claim()) -> ok.
report_alone({Id, Attempt}) ->
    Fates = fates(Id, Attempt, []),
    Fields = #{died => nodes_with(dead, Fates), unreachable => nodes_with(unreachable, Fates)},
    report(warning, <<"a job has lost its VM, and is repeated alone">>, Id, Fields).

report(Level, What, {Queue, Key, _}, Fields) ->
    barrel_p2p_log:report(Level, What, Fields#{queue => Queue, key => Key}).
