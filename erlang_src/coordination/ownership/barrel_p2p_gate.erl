%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Calls to the child of a slot, wherever it runs.
%%%
%%% Each call has a process on the owner's node, which asks the {@link barrel_p2p_runner} of the slot for admission and
%%% then calls the child. Only a call that was not admitted is repeated, so a request runs at most once.
-module(barrel_p2p_gate).

%% API
-export([call/4]).
%% Internal: run in the process of a call
-export([enter/4, enter_until/4]).

%% On the default ring, the owner chooses the child specification that gets calls.
-type target() :: {barrel_p2p_slots:set(), Index :: non_neg_integer()} | undefined.

%% The delay before a refused call is repeated. A handover takes a few round trips.
-define(BACKOFF, {2, 100}).
%% The owner is looked up again at this interval while no channel to it opens.
-define(CONNECT_MS, 500).

%% @doc Calls the child of the slot that `Find' returns. Exits with `{Reason, Location}', as `gen_server:call/3' does.
-spec call(Find :: fun(() -> target()), Request :: term(), timeout(), Location :: term()) -> Reply :: term().
call(Find, Request, Timeout, Location) when Timeout =:= infinity; is_integer(Timeout), Timeout >= 0, Timeout < 1 bsl 32 ->
    case attempt(Find, Request, barrel_p2p_time:deadline(Timeout), 1) of
        {reply, Reply} -> Reply;
        {failed, Reason} -> exit({Reason, Location})
    end.

attempt(Find, Request, Deadline, Number) ->
    case {send(Find(), Request, Deadline), barrel_p2p_slots:exists(), barrel_p2p_time:time_left(Deadline)} of
        {refused, false, _} ->
            {failed, noproc};
        {refused, true, 0} ->
            {failed, timeout};
        {refused, true, Left} ->
            timer:sleep(min(Left, barrel_p2p_runner:backoff(Number, ?BACKOFF))),
            attempt(Find, Request, Deadline, Number + 1);
        {Result, _, _} ->
            Result
    end.

send(undefined, _Request, _Deadline) ->
    refused;
send({Set, Index}, Request, Deadline) ->
    Node = barrel_p2p_assignment:owner(Set, Index),
    case Node =/= undefined andalso not barrel_p2p_roster:lacks_tenures(Node) andalso connect(Node, Deadline) of
        true -> await_reply(Node, start_call(Node, [Set, Index, Request], Deadline), Deadline);
        false -> refused
    end.

%% A deadline has a meaning only on the node that has set it.
start_call(Node, Args, Deadline) when Node =:= node() -> erpc:send_request(Node, ?MODULE, enter_until, Args ++ [Deadline]);
start_call(Node, Args, Deadline) -> erpc:send_request(Node, ?MODULE, enter, Args ++ [barrel_p2p_time:time_left(Deadline)]).

await_reply(Node, Request, Deadline) ->
    try
        erpc:receive_response(Request, barrel_p2p_time:time_left(Deadline))
    catch
        error:{erpc, timeout} -> {failed, timeout};
        error:{erpc, noconnection} -> {failed, {nodedown, Node}}
    end.

%% Without this step, a channel that never opened would look like one that closed with the request in it.
connect(Node, Deadline) ->
    Node =:= node() orelse lists:member(Node, nodes(connected)) orelse
        try
            erpc:call(node(), net_kernel, connect_node, [Node], min(?CONNECT_MS, barrel_p2p_time:time_left(Deadline))) =:= true
        catch
            error:{erpc, timeout} -> false
        end.

%% @private
-spec enter(barrel_p2p_slots:set(), Index :: non_neg_integer(), Request :: term(), timeout()) -> {reply, term()} | {failed, term()} | refused.
enter(Set, Index, Request, Timeout) ->
    enter_until(Set, Index, Request, barrel_p2p_time:deadline(Timeout)).

%% @private
-spec enter_until(barrel_p2p_slots:set(), Index :: non_neg_integer(), Request :: term(), barrel_p2p_time:deadline()) ->
    {reply, term()} | {failed, term()} | refused.
enter_until(Set, Index, Request, Deadline) ->
    Runners = [Runner || Local <- resolve(Set), #{pid := Runner} <- [barrel_p2p_slots:get({runner, barrel_p2p_slots:slot(Local, Index)})]],
    case [barrel_p2p_runner:admit(Runner, barrel_p2p_time:time_left(Deadline)) || Runner <- Runners] of
        [{ok, Child}] -> call_child(is_process_alive(Child), Child, Request, barrel_p2p_time:time_left(Deadline));
        [ended] -> {failed, noproc};
        _ -> refused
    end.

resolve({default, _, Size}) -> [{default, Tag, Size} || #{tag := Tag} <- [barrel_p2p_slots:get({default, calls})]];
resolve(Set) -> [Set].

call_child(false, _Child, _Request, _Timeout) ->
    refused;
%% On a busy node the admission can overtake the timer. The caller has then given up, and may have repeated the request.
call_child(true, _Child, _Request, 0) ->
    {failed, timeout};
call_child(true, Child, Request, Timeout) ->
    try
        {reply, gen_server:call(Child, Request, Timeout)}
    catch
        exit:{Reason, {gen_server, call, _}} -> {failed, Reason}
    end.
