%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The encoded state that this node keeps for a slot, from `hand_over' until a successor works.
%%% The functions run in the caller.
-module(barrel_p2p_child_kept_state).

%% Run in the child
-export([hand_over/1, take_over/0]).
%% API
-export([find/1, bytes/1, put/2, remove/2, restore/1, discard/2]).
-export([has_taken_over/1, is_handed_over/1, reset_writer/1]).

-export_type([kept/0]).

-type slot() :: barrel_p2p_child_slots:slot().
%% The reference tells equal states apart.
-type kept() :: {reference(), binary()} | undefined.

-define(DISCARD_MS, 15000).

%% @doc See {@link barrel_p2p:hand_over/1}.
-spec hand_over(State :: term()) -> ok | {error, already_handed_over | not_a_child}.
hand_over(State) ->
    case barrel_p2p_child_context:find() of
        {ok, #{set := Set, slot := {_, Index} = Slot, runner := Runner}} ->
            Bytes = term_to_binary(State),
            case barrel_p2p_child_slots:init_writer(Slot, self()) of
                Writer when Writer =:= self() ->
                    ok = barrel_p2p_child_slots:set_state(Slot, {make_ref(), Bytes}),
                    barrel_p2p_child_runner:refresh(Runner);
                _ ->
                    ok = barrel_p2p_child_losses:record(Set, Index, second_state),
                    {error, already_handed_over}
            end;
        error ->
            {error, not_a_child}
    end.

%% @doc See {@link barrel_p2p:take_over/0}.
-spec take_over() -> #{fence := barrel_p2p_fences:fence(), state => term()}.
take_over() ->
    case barrel_p2p_child_context:find() of
        {ok, #{slot := Slot, fence := Fence, flags := Flags, runner := Runner} = Context} ->
            %% read first, because the runner drops a state that is taken
            Kept = maps:get(given, Context, find(Slot)),
            ok = mark_taken(Runner, Flags),
            ok = maybe_reset_writer(Slot, Flags),
            case Kept of
                {_, Bytes} -> #{fence => Fence, state => binary_to_term(Bytes)};
                undefined -> #{fence => Fence}
            end;
        error ->
            #{fence => 0}
    end.

mark_taken(Runner, Flags) ->
    _ = erlang:put(?MODULE, taken),
    case barrel_p2p_child_context:is_set(taken, Flags) of
        true ->
            ok;
        false ->
            ok = barrel_p2p_child_context:set(taken, Flags),
            barrel_p2p_child_runner:refresh(Runner)
    end.

%% A worker that a supervisor has restarted continues with the state of its predecessor. During a
%% stop, the caller only reads the fence.
maybe_reset_writer(Slot, Flags) ->
    case barrel_p2p_child_slots:get_writer(Slot) of
        Writer when Writer =:= undefined; Writer =:= self() ->
            ok;
        _ ->
            case barrel_p2p_child_context:is_set(closing, Flags) of
                true -> ok;
                false -> reset_writer(Slot)
            end
    end.

%% @doc Returns the state of a slot.
-spec find(slot()) -> kept().
find(Slot) ->
    barrel_p2p_child_slots:get_state(Slot).

%% @doc Returns the size of a state. An encoded term is never empty, so 0 means that there is none.
-spec bytes(kept()) -> non_neg_integer().
bytes({_, Bytes}) -> byte_size(Bytes);
bytes(undefined) -> 0.

%% @doc Replaces or removes the state of a slot.
-spec put(slot(), binary() | undefined) -> ok.
put(Slot, undefined) -> barrel_p2p_child_slots:remove_state(Slot);
put(Slot, Bytes) -> barrel_p2p_child_slots:set_state(Slot, {make_ref(), Bytes}).

%% @doc Removes a state, unless the child has handed over a newer one.
-spec remove(slot(), kept()) -> ok.
remove(Slot, Kept) ->
    barrel_p2p_child_slots:remove_state(Slot, Kept).

%% @doc If the child of a runner has ended before it worked, keeps the state that it was given. What it has
%% handed over is not trusted: after a crash in `handle_continue', that is the placeholder of its `init'.
-spec restore(Runner :: pid()) -> ok.
restore(Runner) ->
    case barrel_p2p_child_context:find([Runner]) of
        {ok, #{slot := Slot, given := {_, _} = Given}} ->
            %% descendants that are still stopping must not hand over afterwards
            ok = barrel_p2p_child_context:remove(Runner),
            barrel_p2p_child_slots:set_state(Slot, Given);
        _ ->
            ok
    end.

%% @doc Whether a local process has called {@link take_over/0}.
-spec has_taken_over(pid()) -> boolean().
has_taken_over(Pid) ->
    case process_info(Pid, dictionary) of
        {dictionary, Dictionary} -> lists:keymember(?MODULE, 1, Dictionary);
        undefined -> false
    end.

%% @doc Whether a process has handed over since {@link reset_writer/1}.
-spec is_handed_over(slot()) -> boolean().
is_handed_over(Slot) ->
    barrel_p2p_child_slots:get_writer(Slot) =/= undefined.

%% @doc Lets any one process hand over next.
-spec reset_writer(slot()) -> ok.
reset_writer(Slot) ->
    barrel_p2p_child_slots:remove_writer(Slot).

%% @doc Drops the kept states of a singleton or a ring, on all nodes that have tenures.
-spec discard(barrel_p2p_child_slots:name(), Index :: non_neg_integer() | all) ->
    ok | {error, not_started | {not_discarded, [node(), ...]}}.
discard(Name, Index) ->
    try barrel_p2p_ownership:nodes_with_tenures() of
        Others ->
            Nodes = [node() | Others],
            Results =
                barrel_p2p_remote:multicall(Nodes, barrel_p2p_ownership, discard, [Name, Index], ?DISCARD_MS),
            case [Node || {Node, Result} <- lists:zip(Nodes, Results), Result =/= {ok, ok}] of
                [] -> ok;
                Failed -> {error, {not_discarded, Failed}}
            end
    catch
        exit:{_, {gen_server, call, _}} -> {error, not_started}
    end.
