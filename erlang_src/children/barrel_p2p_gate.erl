%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A call on the node of the child. Runs in a temporary process, which is the child's `From'.
%%%
%%% The process passes the gate ({@link barrel_p2p_child_admission}), or waits at the runner until the gate
%%% opens. After `refused' and `closing' the child has not got the request, so the call may be repeated.
-module(barrel_p2p_gate).

%% API
-export([resolve/1]).
%% Internal: called by other nodes
-export([enter/4, enter/5]).
%% Internal: called by this node
-export([enter_until/5, pass/4]).

-export_type([mode/0, result/0]).

-type set() :: barrel_p2p_child_slots:set().
-type index() :: non_neg_integer().
-type deadline() :: barrel_p2p_time:deadline().
%% What a call does at a closing gate. With `return' its result is `closing'.
-type mode() :: return | wait | pass.
-type result() :: {reply, term()} | {failed, term()} | refused | closing.

%% @doc Returns the set that gets the calls. On the default ring it is the first local specification.
-spec resolve(set()) -> set().
resolve({default, _, Size} = Set) ->
    case barrel_p2p_child_slots:get_default(calls) of
        #{tag := Tag} -> {default, Tag, Size};
        undefined -> Set
    end;
resolve(Set) ->
    Set.

%% @private For a caller that knows only the owner. Forwards to the holder.
-spec enter(set(), index(), Request :: term(), timeout()) -> result().
enter(Set, Index, Request, Timeout) ->
    barrel_p2p_child_call:forward(resolve(Set), Index, Request, barrel_p2p_time:deadline(Timeout)).

%% @private
-spec enter(set(), index(), Request :: term(), timeout(), mode()) -> result().
enter(Set, Index, Request, Timeout, Mode) ->
    enter_until(resolve(Set), Index, Request, barrel_p2p_time:deadline(Timeout), Mode).

%% @private A deadline has a meaning only on the node that has set it.
-spec enter_until(set(), index(), Request :: term(), deadline(), mode()) -> result().
enter_until(Set, Index, Request, Deadline, Mode) ->
    Result =
        case barrel_p2p_child_admission:find(Set, Index) of
            {ok, Gate} -> pass(Gate, Request, Deadline, Mode);
            error -> shut
        end,
    case Result of
        shut -> await_gate(Set, Index, Request, Deadline, Mode);
        closing when Mode =:= wait -> await_gate(Set, Index, Request, Deadline, Mode);
        _ -> Result
    end.

await_gate(Set, Index, Request, Deadline, Mode) ->
    Slot = barrel_p2p_child_slots:slot(Set, Index),
    case barrel_p2p_child_runner:await_gate(Slot, barrel_p2p_time:time_left(Deadline)) of
        open -> enter_until(Set, Index, Request, Deadline, Mode);
        ended -> {failed, noproc};
        refused -> refused
    end.

%% @private Calls the child if the gate admits the call.
-spec pass(barrel_p2p_child_admission:gate(), Request :: term(), deadline(), mode()) -> result() | shut.
pass(Gate, Request, Deadline, Mode) ->
    case barrel_p2p_child_admission:admit(Gate, Mode) of
        ok ->
            Child = barrel_p2p_child_admission:child(Gate),
            Result = call_child(Child, Request, barrel_p2p_time:time_left(Deadline)),
            ok = barrel_p2p_child_admission:finish(Gate, outcome(Result)),
            check_reply(Result, Gate);
        Refusal ->
            Refusal
    end.

check_reply({reply, _} = Reply, Gate) ->
    case barrel_p2p_child_admission:is_outdated(Gate) of
        true -> {failed, lease_expired};
        false -> Reply
    end;
check_reply(Failure, _Gate) ->
    Failure.

outcome({reply, _}) -> answered;
outcome(_) -> unanswered.

%% On a busy node the admission can overtake the timer. The caller has then given up, and may have
%% repeated the request.
call_child(_Child, _Request, 0) ->
    {failed, timeout};
%% The runner shuts the gate only after the exit of its child.
call_child(Child, Request, Timeout) ->
    try
        case is_process_alive(Child) of
            true -> {reply, gen_server:call(Child, Request, Timeout)};
            false -> refused
        end
    catch
        exit:{Reason, {gen_server, call, _}} -> {failed, Reason}
    end.
