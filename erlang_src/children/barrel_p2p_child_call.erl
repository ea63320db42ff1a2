%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sends a call to the node of a child: the holder of its tenure, or else the node to which the
%%% slot is assigned. Runs in the caller.
%%%
%%% Only a call that {@link barrel_p2p_gate} has not admitted is repeated, so a request runs at most once.
%%% A call that is under way when its node becomes unreachable fails with `{nodedown, Node}'.
-module(barrel_p2p_child_call).

%% API
-export([call/4, forward/4]).
%% For a caller that delivers its request itself
-export([repeat/3, locate/1, send_remote/5]).
%% Internal: runs in the process of a local call
-export([run/5]).

-export_type([target/0]).

-type set() :: barrel_p2p_child_slots:set().
-type index() :: non_neg_integer().
-type deadline() :: barrel_p2p_time:deadline().
-type target() :: {set(), index()} | undefined.

%% The delay before a refused call is repeated. A handover takes a few round trips.
-define(BACKOFF, {2, 100}).
%% The node is looked up again at this interval while no channel to it opens.
-define(CONNECT_MS, 500).

%% @doc Calls the child of the slot that `Find' returns. Exits with `{Reason, Location}', as
%% `gen_server:call/3' does.
-spec call(Find :: fun(() -> target()), Request :: term(), timeout(), Location :: term()) -> term().
call(Find, Request, Timeout, Location) when
    Timeout =:= infinity; is_integer(Timeout), Timeout >= 0, Timeout < 1 bsl 32
->
    Deadline = barrel_p2p_time:deadline(Timeout),
    case repeat(Find, fun(Target) -> send(Target, Request, Deadline) end, Deadline) of
        {reply, Reply} -> Reply;
        {failed, Reason} -> exit({Reason, Location});
        no_target -> exit({timeout, Location})
    end.

%% @doc Applies `Send' to the slot that `Find' returns, until it is not refused. `no_target': `Find' has no
%% slot at the deadline.
-spec repeat(Find :: fun(() -> target()), Send :: fun((target()) -> Result | refused), deadline()) ->
    Result | {failed, Reason :: term()} | no_target
when
    Result :: {reply, term()} | {failed, Reason :: term()}.
repeat(Find, Send, Deadline) ->
    attempt(Find, Send, Deadline, 1).

%% @doc Returns where a call to a slot must go. A local child may have no gate yet.
-spec locate(target()) -> {local, barrel_p2p_child_admission:gate() | undefined} | {remote, node()} | nowhere.
locate(undefined) ->
    nowhere;
locate({Set, Index}) ->
    case barrel_p2p_child_admission:find(Set, Index) of
        {ok, Gate} ->
            {local, Gate};
        error ->
            case find_node(Set, Index) of
                undefined -> nowhere;
                Node when Node =:= node() -> {local, undefined};
                Node -> {remote, Node}
            end
    end.

%% @doc Passes the call of another node to the holder, or else to the local gate.
-spec forward(set(), index(), Request :: term(), deadline()) -> barrel_p2p_gate:result().
forward(Set, Index, Request, Deadline) ->
    case {barrel_p2p_child_admission:find(Set, Index), find_holders(Set, Index)} of
        {error, [Holder | _]} ->
            send_remote(Holder, {Set, Index}, Request, Deadline, wait);
        _ ->
            barrel_p2p_gate:enter_until(Set, Index, Request, Deadline, wait)
    end.

attempt(Find, Send, Deadline, Number) ->
    case Send(Find()) of
        refused -> back_off_if_named(Find, Send, Deadline, Number);
        Result -> Result
    end.

%% A VM that is set up for a cluster and has no node name runs no child, and reaches none.
back_off_if_named(Find, Send, Deadline, Number) ->
    case barrel_p2p_mode:situation() of
        task -> {failed, not_distributed};
        _ -> back_off(Find, Send, Deadline, Number)
    end.

back_off(Find, Send, Deadline, Number) ->
    case {barrel_p2p_child_slots:exists(), barrel_p2p_time:time_left(Deadline)} of
        {false, _} ->
            {failed, noproc};
        {true, 0} ->
            case Find() of
                undefined -> no_target;
                _ -> {failed, timeout}
            end;
        {true, Left} ->
            timer:sleep(min(Left, barrel_p2p_backoff:delay(Number, ?BACKOFF))),
            attempt(Find, Send, Deadline, Number + 1)
    end.

%% The caller's own gate may be waiting for this call.
choose_mode() ->
    case barrel_p2p_child_context:find() of
        {ok, #{flags := Flags}} ->
            case barrel_p2p_child_context:is_set(closing, Flags) of
                true -> pass;
                false -> wait
            end;
        error ->
            wait
    end.

send(Target, Request, Deadline) ->
    case send(Target, Request, Deadline, return) of
        closing -> send(Target, Request, Deadline, choose_mode());
        Result -> Result
    end.

send(Target, Request, Deadline, Mode) ->
    case locate(Target) of
        {local, Gate} -> send_local(Gate, Target, Request, Deadline, Mode);
        {remote, Node} -> send_remote(Node, Target, Request, Deadline, Mode);
        nowhere -> refused
    end.

find_node(Set, Index) ->
    case find_holders(Set, Index) of
        [Holder] -> Holder;
        _NoneOrRivals -> barrel_p2p_child_assignment:owner(Set, Index)
    end.

find_holders(Set, Index) ->
    barrel_p2p_child_tenure_entries:holders(barrel_p2p_child_slots:slot(Set, Index)).

%%%===================================================================
%%% On this node
%%%===================================================================

%% The process of the call ends at the deadline, so the caller needs no timer.
send_local(Gate, Target, Request, Deadline, Mode) ->
    case is_child(Gate, Target) of
        true ->
            {failed, calling_self};
        false ->
            {_, Monitor} = spawn_monitor(?MODULE, run, [Gate, Target, Request, Deadline, Mode]),
            receive
                {'DOWN', Monitor, process, _, {?MODULE, Result}} -> Result;
                {'DOWN', Monitor, process, _, Reason} -> {failed, Reason}
            end
    end.

%% A child has no gate during its `init'.
is_child(undefined, {Set, Index}) ->
    case barrel_p2p_child_slots:get_runner(barrel_p2p_child_slots:slot(Set, Index)) of
        #{pid := Runner} -> process_info(self(), parent) =:= {parent, Runner};
        undefined -> false
    end;
is_child(Gate, _Target) ->
    barrel_p2p_child_admission:child(Gate) =:= self().

%% @private
-spec run(Gate, target(), Request :: term(), deadline(), barrel_p2p_gate:mode()) -> no_return() when
    Gate :: barrel_p2p_child_admission:gate() | undefined.
run(Gate, Target, Request, Deadline, Mode) ->
    %% the stop of the caller's application would kill this process, and the gate would wait for its call
    true = group_leader(whereis(init), self()),
    exit({?MODULE, pass_gate(Gate, Target, Request, Deadline, Mode)}).

pass_gate(undefined, {Set, Index}, Request, Deadline, Mode) ->
    barrel_p2p_gate:enter_until(Set, Index, Request, Deadline, Mode);
pass_gate(Gate, Target, Request, Deadline, Mode) ->
    case barrel_p2p_gate:pass(Gate, Request, Deadline, Mode) of
        {_, _} = Result -> Result;
        _NotAdmitted -> pass_gate(undefined, Target, Request, Deadline, Mode)
    end.

%%%===================================================================
%%% On another node
%%%===================================================================

%% @doc Sends a call to the gate of a slot on another node.
-spec send_remote(node(), target(), Request :: term(), deadline(), barrel_p2p_gate:mode()) -> barrel_p2p_gate:result().
send_remote(Node, {{default, any, _} = Set, Index}, Request, Deadline, _Mode) ->
    %% a caller without children on the default ring does not know their holders
    Enter = fun(Ms) ->
        barrel_p2p_remote:call(Node, barrel_p2p_gate, enter, [Set, Index, Request, Ms], Ms)
    end,
    call_node(Node, Enter, Deadline);
send_remote(Node, {Set, Index}, Request, Deadline, Mode) ->
    Enter = fun(Ms) ->
        barrel_p2p_remote:call(Node, barrel_p2p_gate, enter, [Set, Index, Request, Ms, Mode], Ms)
    end,
    call_node(Node, Enter, Deadline).

%% Without the first step, a channel that never opened would look like one that closed with the
%% request in it.
call_node(Node, Enter, Deadline) ->
    ConnectMs = min(?CONNECT_MS, barrel_p2p_time:time_left(Deadline)),
    %% holders and rings follow the directory with a delay
    IsLost = barrel_p2p_directory:is_unreachable(Node),
    case not IsLost andalso barrel_p2p_child_connector:await(Node, ConnectMs) of
        true ->
            try
                Enter(barrel_p2p_time:time_left(Deadline))
            catch
                error:{erpc, timeout} -> {failed, timeout};
                error:{erpc, noconnection} -> {failed, {nodedown, Node}}
            end;
        false ->
            refused
    end.
