%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether the gate of a local child is open, and how many calls it has admitted.
%%%
%%% Both are atomics, so a call passes an open gate without a message. A gate never opens again: the
%%% runner replaces it, and can so count earlier and later calls apart. The functions run in the caller.
-module(barrel_p2p_child_admission).

%% By the runner
-export([new/4, open/1, close/1, shut/1, is_open/1, count/1, remove/3]).
%% By a call
-export([find/2, admit/2, is_outdated/1, finish/2, child/1]).
%% By a call to a cooperative child, whose runner counts no calls
-export([find_child/2, check/1]).
%% Internal
-export([create_table/0]).

-export_type([gate/0, lease/0]).

%% Only a singleton with a quorum has one.
-type lease() :: barrel_p2p_singleton_guard:handle() | none.

-record(gate, {
    key :: {barrel_p2p_child_slots:set(), Index :: non_neg_integer()},
    runner :: pid(),
    child :: pid(),
    flags :: barrel_p2p_child_context:flags(),
    lease :: lease(),
    counters :: atomics:atomics_ref()
}).

-opaque gate() :: #gate{}.

-define(TABLE, ?MODULE).
%% The counters, and the values of ?MODE.
-define(MODE, 1).
-define(CALLS, 2).
-define(SHUT, 0).
-define(OPEN, 1).
-define(CLOSING, 2).

%% @doc Publishes a shut gate for a child of the calling runner.
-spec new(Key, Child :: pid(), barrel_p2p_child_context:flags(), lease()) -> gate() when
    Key :: {barrel_p2p_child_slots:set(), Index :: non_neg_integer()}.
new(Key, Child, Flags, Lease) ->
    publish(#gate{
        key = Key,
        runner = self(),
        child = Child,
        flags = Flags,
        lease = Lease,
        counters = atomics:new(2, [])
    }).

%% @doc Shuts a gate, and publishes an open one in its place.
-spec open(gate()) -> gate().
open(Gate) ->
    ok = shut(Gate),
    Counters = atomics:new(2, []),
    ok = atomics:put(Counters, ?MODE, ?OPEN),
    publish(Gate#gate{counters = Counters}).

publish(Gate) ->
    try ets:insert(?TABLE, Gate) of
        true -> Gate
    catch
        %% the application has stopped
        error:badarg -> Gate
    end.

%% @doc Makes an open gate admit only the calls of children whose own gate is closing.
-spec close(gate()) -> ok.
close(#gate{counters = Counters}) ->
    _ = atomics:compare_exchange(Counters, ?MODE, ?OPEN, ?CLOSING),
    ok.

%% @doc Makes a gate admit no call. A later {@link count/1} includes every admitted call.
-spec shut(gate()) -> ok.
shut(#gate{counters = Counters}) ->
    atomics:put(Counters, ?MODE, ?SHUT).

%% @doc Whether a gate admits all calls.
-spec is_open(gate()) -> boolean().
is_open(#gate{counters = Counters}) ->
    atomics:get(Counters, ?MODE) =:= ?OPEN.

%% @doc Returns the admitted calls that have not ended. One whose process was killed counts for good.
-spec count(gate()) -> integer().
count(#gate{counters = Counters}) ->
    atomics:get(Counters, ?CALLS).

%% @doc Removes the gate of a slot, unless it is that of another runner.
-spec remove(barrel_p2p_child_slots:set(), Index :: non_neg_integer(), Runner :: pid()) -> ok.
remove(Set, Index, Runner) ->
    try
        case find(Set, Index) of
            {ok, #gate{runner = Runner} = Gate} ->
                true = ets:delete_object(?TABLE, Gate),
                shut(Gate);
            _ ->
                ok
        end
    catch
        error:badarg -> ok
    end.

%% @doc Returns the gate of a slot, from the first start of its child until its runner exits.
-spec find(barrel_p2p_child_slots:set(), Index :: non_neg_integer()) -> {ok, gate()} | error.
find(Set, Index) ->
    case barrel_p2p_ets:lookup(?TABLE, {Set, Index}) of
        [Gate] -> {ok, Gate};
        [] -> error
    end.

%% @doc Asks for admission; `pass' also gets it from a closing gate. {@link finish/2} must follow `ok'.
-spec admit(gate(), barrel_p2p_gate:mode()) -> ok | closing | shut | refused.
admit(#gate{counters = Counters} = Gate, Mode) ->
    %% counted before the mode is read, so that a runner that shuts the gate misses no call
    ok = atomics:add(Counters, ?CALLS, 1),
    case check_mode(atomics:get(Counters, ?MODE), Mode, Gate) of
        ok ->
            ok;
        Refusal ->
            ok = finish(Gate, unanswered),
            Refusal
    end.

%% @doc Returns the child of a slot if {@link check/1} admits a call.
-spec find_child(barrel_p2p_child_slots:set(), Index :: non_neg_integer()) -> {ok, pid()} | shut | refused.
find_child(Set, Index) ->
    case find(Set, Index) of
        {ok, #gate{child = Child} = Gate} ->
            case check(Gate) of
                ok -> {ok, Child};
                Refusal -> Refusal
            end;
        error ->
            shut
    end.

%% @doc Like {@link admit/2}, without counting the call.
-spec check(gate()) -> ok | shut | refused.
check(#gate{counters = Counters} = Gate) ->
    check_mode(atomics:get(Counters, ?MODE), pass, Gate).

check_mode(?SHUT, _Mode, _Gate) ->
    shut;
check_mode(?CLOSING, Mode, _Gate) when Mode =/= pass ->
    closing;
check_mode(_Passable, _Mode, #gate{flags = Flags} = Gate) ->
    case has_lease(Gate) andalso barrel_p2p_child_context:mark_used(Flags) of
        ok -> ok;
        _ -> refused
    end.

%% After a pause the lease has expired before any process has noticed it.
has_lease(#gate{lease = none}) -> true;
has_lease(#gate{key = {{singleton, Name}, _}}) -> barrel_p2p_leader:is_leader(Name).

%% @doc Whether the child may have a successor, which would not know the calls that it answers now.
-spec is_outdated(gate()) -> boolean().
is_outdated(#gate{lease = none}) -> false;
is_outdated(#gate{lease = Guard}) -> barrel_p2p_singleton_guard:may_have_successor(Guard).

%% @doc Ends an admitted call.
-spec finish(gate(), answered | unanswered) -> ok.
finish(#gate{flags = Flags} = Gate, answered) ->
    ok = barrel_p2p_child_context:set(answered, Flags),
    finish(Gate, unanswered);
finish(#gate{counters = Counters}, unanswered) ->
    atomics:sub(Counters, ?CALLS, 1).

%% @doc Returns the child behind a gate.
-spec child(gate()) -> pid().
child(#gate{child = Child}) ->
    Child.

%% @private The supervisor of the application owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {keypos, #gate.key}, {read_concurrency, true}]),
    ok.
