%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What a runner shares with its child, the child's descendants and its callers.
%%%
%%% A runner is blocked while its child starts, and must not be asked for each call. So these facts
%%% are atomics, which a process finds through its ancestors. The functions run in the caller.
-module(barrel_p2p_child_context).

%% API
-export([new_flags/0, publish/1, remove/1, find/0, find/1]).
-export([set/2, clear/2, is_set/2]).
-export([record_work/0, mark_used/1, is_used/1, set_access/2, access/1]).

-export_type([context/0, flags/0, access/0]).

-type context() :: #{
    runner := pid(),
    set := barrel_p2p_child_slots:set(),
    slot := barrel_p2p_child_slots:slot(),
    fence := barrel_p2p_fences:fence(),
    flags := flags(),
    %% until the child works: the state that it was given
    given => {reference(), binary()} | undefined
}.
-type flags() :: atomics:atomics_ref().
%% The child has called `take_over/0'; it has answered a call; its gate is closing; the runner has
%% not read a `discard' yet.
-type flag() :: taken | answered | closing | discarding.
%% `contested': a rival is known, and the winner is not. `superseded': the rival has won. `won': the
%% rival has lost, and its child has not stopped or its state is being salvaged.
-type access() :: open | contested | superseded | won.

-define(USE, 1).
-define(ACCESS, 2).
%% The values of ?USE. A suspended child is unused, and must stay so.
-define(UNUSED, 0).
-define(USED, 1).
-define(SUSPENDED, 2).
%% The generations that are searched above a process that OTP has not started.
-define(MAX_DEPTH, 4).

%% @doc Returns the flags of a new runner.
-spec new_flags() -> flags().
new_flags() ->
    atomics:new(6, []).

%% @doc Makes a context visible to the descendants of its runner.
-spec publish(context()) -> ok.
publish(#{runner := Runner} = Context) ->
    barrel_p2p_rows:put(?MODULE, Runner, Context).

%% @doc Undoes {@link publish/1}.
-spec remove(Runner :: pid()) -> ok.
remove(Runner) ->
    barrel_p2p_rows:remove(?MODULE, Runner).

%% @doc Returns the context of the nearest runner among the caller and its ancestors.
-spec find() -> {ok, context()} | error.
find() ->
    case get('$ancestors') of
        [_ | _] = Ancestors -> find([self() | Ancestors]);
        _ -> find(list_parents(self(), ?MAX_DEPTH))
    end.

%% @doc Returns the context of the first of these processes that is a runner.
-spec find([pid() | term()]) -> {ok, context()} | error.
find([]) ->
    error;
find([Process | Ancestors]) ->
    case barrel_p2p_rows:get(?MODULE, Process) of
        undefined -> find(Ancestors);
        Context -> {ok, Context}
    end.

list_parents(Pid, 0) ->
    [Pid];
list_parents(Pid, Depth) ->
    case process_info(Pid, parent) of
        {parent, Parent} when node(Parent) =:= node() -> [Pid | list_parents(Parent, Depth - 1)];
        _ -> [Pid]
    end.

%% @doc Sets a flag.
-spec set(flag(), flags()) -> ok.
set(Flag, Flags) -> atomics:put(Flags, index(Flag), 1).

%% @doc Clears a flag.
-spec clear(flag(), flags()) -> ok.
clear(Flag, Flags) -> atomics:put(Flags, index(Flag), 0).

%% @doc Reads a flag.
-spec is_set(flag(), flags()) -> boolean().
is_set(Flag, Flags) -> atomics:get(Flags, index(Flag)) =:= 1.

index(taken) -> 3;
index(answered) -> 4;
index(closing) -> 5;
index(discarding) -> 6.

%% @doc Records that the caller has finished a job. If it belongs to a child, that child is used, and works.
-spec record_work() -> ok.
record_work() ->
    case find() of
        {ok, #{flags := Flags} = Context} ->
            _ = mark_used(Flags),
            notify_if_starting(Context);
        error ->
            ok
    end.

notify_if_starting(#{given := _, runner := Runner}) ->
    Runner ! {?MODULE, works},
    ok;
notify_if_starting(#{}) ->
    ok.

%% @doc Records a call or a map write. After `suspended' the caller must not make it.
-spec mark_used(flags()) -> ok | suspended.
mark_used(Flags) ->
    case atomics:compare_exchange(Flags, ?USE, ?UNUSED, ?USED) of
        ?SUSPENDED -> suspended;
        _ -> ok
    end.

%% @doc Whether {@link mark_used/1} has succeeded. It does not change while the access is `contested'.
-spec is_used(flags()) -> boolean().
is_used(Flags) ->
    atomics:get(Flags, ?USE) =:= ?USED.

%% @doc Sets the access. From `contested' until `open' or `won', an unused child gets no calls.
-spec set_access(access(), flags()) -> ok.
set_access(open, Flags) ->
    _ = atomics:compare_exchange(Flags, ?USE, ?SUSPENDED, ?UNUSED),
    atomics:put(Flags, ?ACCESS, 0);
set_access(contested, Flags) ->
    _ = atomics:compare_exchange(Flags, ?USE, ?UNUSED, ?SUSPENDED),
    atomics:put(Flags, ?ACCESS, 1);
set_access(superseded, Flags) ->
    atomics:put(Flags, ?ACCESS, 2);
set_access(won, Flags) ->
    _ = atomics:compare_exchange(Flags, ?USE, ?SUSPENDED, ?UNUSED),
    atomics:put(Flags, ?ACCESS, 3).

%% @doc Returns the access.
-spec access(flags()) -> access().
access(Flags) ->
    case atomics:get(Flags, ?ACCESS) of
        0 -> open;
        1 -> contested;
        2 -> superseded;
        3 -> won
    end.
