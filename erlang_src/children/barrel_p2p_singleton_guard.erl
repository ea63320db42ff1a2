%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that keeps the child of a singleton within its lease.
%%%
%%% The singleton and its runner block while a child starts or stops, and the candidacy ends with the
%%% application. This process depends on none of them. It kills a child that outlasts the lease, and
%%% exits when the singleton and its runners have exited. The candidacy holds the lease until then.
-module(barrel_p2p_singleton_guard).

%% API
-export([start/1, pid/1, add_runner/1, may_have_successor/1]).

-export_type([handle/0]).

%% The process, and the time from which another node may run the child.
-opaque handle() :: {pid(), atomics:atomics_ref()}.

-record(guard, {
    name :: term(),
    singleton :: pid() | exited,
    succession :: atomics:atomics_ref(),
    runners = [] :: [pid()],
    %% The times are monotonic milliseconds. `leased' has the expiry, and `expired' the time of the kill.
    lease = none :: none | {leased | expired, integer()},
    %% the node knew no other member at the last renewal
    was_alone = false :: boolean()
}).

%% The voters grant the name again 2 s after the expiry. The rest allows for the rates of their clocks.
-define(GRACE_MS, 1000).
-define(NEVER, (1 bsl 62)).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts the guard of the calling singleton, without a link.
-spec start(Name :: term()) -> handle().
start(Name) ->
    Singleton = self(),
    Succession = atomics:new(1, []),
    ok = atomics:put(Succession, 1, ?NEVER),
    Run = fun() ->
        _ = erlang:monitor(process, Singleton),
        loop(#guard{name = Name, singleton = Singleton, succession = Succession})
    end,
    {spawn_opt(Run, [{priority, high}]), Succession}.

%% @doc Returns the process, which is the `supervisor' of {@link barrel_p2p_leader_candidacy:args()}.
-spec pid(handle()) -> pid().
pid({Pid, _Succession}) ->
    Pid.

%% @doc Reports that the caller is a runner of the singleton. Asynchronous.
-spec add_runner(handle()) -> ok.
add_runner(Handle) ->
    pid(Handle) ! {runner, self()},
    ok.

%% @doc Whether the child has outlasted its lease. Runs in the caller, so it is right after a pause of the VM.
-spec may_have_successor(handle()) -> boolean().
may_have_successor({_Pid, Succession}) ->
    barrel_p2p_time:now_ms() >= atomics:get(Succession, 1).

%%%===================================================================
%%% Internal
%%%===================================================================

loop(#guard{singleton = exited, runners = []}) ->
    ok;
loop(#guard{singleton = Singleton, runners = Runners} = Guard) ->
    receive
        {barrel_p2p_lease, Expiry} ->
            loop(extend_lease(Expiry, Guard));
        {runner, Runner} ->
            _ = erlang:monitor(process, Runner),
            loop(Guard#guard{runners = [Runner | Runners]});
        {'DOWN', _Monitor, process, Singleton, _Reason} ->
            loop(Guard#guard{singleton = exited});
        {'DOWN', _Monitor, process, Runner, _Reason} ->
            loop(Guard#guard{runners = lists:delete(Runner, Runners)})
    after time_left(Guard) ->
        loop(handle_timeout(barrel_p2p_time:now_ms(), Guard))
    end.

extend_lease(Expiry, #guard{succession = Succession} = Guard) ->
    IsAlone = is_alone(),
    case IsAlone of
        true -> atomics:put(Succession, 1, ?NEVER);
        false -> atomics:put(Succession, 1, Expiry + ?GRACE_MS)
    end,
    Guard#guard{lease = {leased, Expiry}, was_alone = IsAlone}.

time_left(#guard{runners = []}) -> infinity;
time_left(#guard{lease = none}) -> infinity;
time_left(#guard{lease = {_Phase, Time}}) -> barrel_p2p_time:time_left(Time).

handle_timeout(Now, #guard{lease = {leased, Expiry}} = Guard) when Now < Expiry + ?GRACE_MS ->
    Guard#guard{lease = {expired, Expiry + ?GRACE_MS}};
%% The VM was paused, so a successor may run already. A child without calls may still hand its state
%% over, because all nodes may have been paused.
handle_timeout(Now, #guard{lease = {leased, _Expiry}} = Guard) ->
    case has_calls(Guard) of
        true -> Guard#guard{lease = {expired, Now}};
        false -> Guard#guard{lease = {expired, Now + ?GRACE_MS}}
    end;
%% The only node of a cluster has no successor.
handle_timeout(Now, #guard{lease = {expired, _Time}, runners = Runners} = Guard) ->
    case Guard#guard.was_alone andalso is_alone() of
        true -> ok;
        false -> kill_all(lists:flatmap(fun(Runner) -> list_working(Runner, Guard) end, Runners), Guard)
    end,
    Guard#guard{lease = {expired, Now + ?GRACE_MS}}.

is_alone() ->
    barrel_p2p_directory:size() =:= 0.

has_calls(#guard{name = Name}) ->
    case barrel_p2p_child_admission:find({singleton, Name}, 0) of
        {ok, Gate} -> barrel_p2p_child_admission:count(Gate) > 0;
        error -> false
    end.

%% The runner stays to report the lost state, unless it may be in the start function of the child.
list_working(Runner, #guard{name = Name}) ->
    Slot = barrel_p2p_child_slots:slot({singleton, Name}, 0),
    case barrel_p2p_child_slots:get_runner(Slot) of
        #{pid := Runner, child := Status} when Status =/= starting ->
            lists:usort(list_gated(Name) ++ barrel_p2p_child_processes:list_started(Runner));
        _ ->
            [Runner]
    end.

%% The start function may have had another process spawn the child.
list_gated(Name) ->
    case barrel_p2p_child_admission:find({singleton, Name}, 0) of
        {ok, Gate} -> lists:filter(fun may_be_alive/1, [barrel_p2p_child_admission:child(Gate)]);
        error -> []
    end.

may_be_alive(Pid) ->
    node(Pid) =/= node() orelse is_process_alive(Pid).

kill_all([], _Guard) ->
    ok;
kill_all(Pids, #guard{name = Name}) ->
    lists:foreach(fun barrel_p2p_child_processes:kill/1, Pids),
    barrel_p2p_log:report(warning, "the child of a singleton has outlasted its lease, and was killed", #{
        child => barrel_p2p_child_slots:describe({singleton, Name}, 0),
        remedy => <<"keep its callbacks below a second, or keep its state in a map or a database">>
    }).
