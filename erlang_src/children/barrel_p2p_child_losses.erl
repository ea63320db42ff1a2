%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The lost states that this node knows of: in the log, as a metric, and for `drain' and `doctor'.
%%% The functions run in the caller.
-module(barrel_p2p_child_losses).

%% API
-export([record/3, start_salvage/3, report_rival/2, outlasts_stop/2, withdraw/2, list/0, was_just_lost/1, explain/1]).

-export_type([cause/0, loss/0, handler/0]).

-type cause() :: barrel_p2p:loss_cause().
-type loss() :: barrel_p2p:lost_state().
%% The function returns `true' if a store has the state, or there is none. In place of a cause it can
%% get a child that still runs, and would end with this node. With `salvage' it sends the state to the
%% child that has won, and returns when that has ended.
-type handler() :: {
    fun((term(), cause() | {running, pid()} | salvage, barrel_p2p_child_kept_state:kept()) -> boolean()),
    Argument :: term()
}.

%% How long a loss is listed.
-define(LISTED_MS, 3600000).
-define(RECENT_MS, 60000).
%% A ring loses many states at once, so each cause is logged once in this time for a set.
-define(LOG_MS, 1000).

%% @doc Reports a lost state, unless it is that of entities whose store has it.
-spec record(barrel_p2p_child_slots:set(), Index :: non_neg_integer(), cause()) -> ok.
record({ring, Name, _} = Set, Index, Cause) ->
    case ask_handler(barrel_p2p_child_slots:get_loss_handler(Name), barrel_p2p_child_slots:slot(Set, Index), Cause) of
        true -> report_stored(Set, Cause);
        false -> record_loss(Set, Index, Cause)
    end;
record(Set, Index, Cause) ->
    record_loss(Set, Index, Cause).

%% @doc Starts a process that offers the kept state of a slot to the child that has won. The caller gets
%% a `DOWN' message with this tag when that has ended.
-spec start_salvage(barrel_p2p_child_slots:set(), barrel_p2p_child_slots:slot(), Tag :: term()) -> ok.
start_salvage(Set, Slot, Tag) ->
    Kept = barrel_p2p_child_kept_state:find(Slot),
    _ = spawn_opt(fun() -> salvage(Set, Kept) end, [{monitor, [{tag, Tag}]}]),
    ok.

salvage({ring, Name, _}, Kept) ->
    case barrel_p2p_child_slots:get_loss_handler(Name) of
        {HandleLoss, Argument} -> HandleLoss(Argument, salvage, Kept);
        undefined -> false
    end;
salvage(_Set, _Kept) ->
    false.

%% @doc Whether a child is a partition of entities that keeps nothing which its store lacks.
-spec outlasts_stop(barrel_p2p_child_slots:set(), Index :: non_neg_integer()) -> boolean().
outlasts_stop({ring, Name, _} = Set, Index) ->
    Handler = barrel_p2p_child_slots:get_loss_handler(Name),
    Slot = barrel_p2p_child_slots:slot(Set, Index),
    case barrel_p2p_child_admission:find(Set, Index) of
        {ok, Gate} -> ask_handler(Handler, Slot, {running, barrel_p2p_child_admission:child(Gate)});
        _ -> ask_handler(Handler, Slot, node_stops)
    end;
outlasts_stop(_Set, _Index) ->
    false.

ask_handler({HandleLoss, Argument}, Slot, Cause) ->
    HandleLoss(Argument, Cause, barrel_p2p_child_kept_state:find(Slot));
ask_handler(undefined, _Slot, _Cause) ->
    false.

report_stored({ring, Name, _} = Set, node_gone) ->
    case is_log_due(Set, stored) of
        true ->
            What = "entities continue from their store, without any casts that their previous node had queued",
            Remedy = <<"drain a node before it stops; use a call for a request that must not be lost">>,
            barrel_p2p_log:report(warning, What, #{entities => Name, remedy => Remedy});
        false ->
            ok
    end;
report_stored(_Set, _Cause) ->
    ok.

%% @doc Logs that a child was stopped for a rival, whether or not it had a state.
-spec report_rival(barrel_p2p_child_slots:set(), Index :: non_neg_integer()) -> ok.
report_rival(Set, Index) ->
    case {is_log_due(Set, stopped), Set} of
        {false, _} ->
            ok;
        {true, {ring, Name, _Size}} ->
            What = "partitions were stopped, because another node has run them meanwhile",
            barrel_p2p_log:report(notice, What, #{ring => Name});
        {true, _} ->
            What = "a child was stopped, because another node has run it meanwhile",
            barrel_p2p_log:report(notice, What, #{child => barrel_p2p_child_slots:describe(Set, Index)})
    end.

is_log_due(Set, Subject) ->
    barrel_p2p_child_slots:claim_log_entry(Set, Subject, ?LOG_MS).

record_loss(Set, Index, Cause) ->
    Now = barrel_p2p_time:now_ms(),
    Loss = #{set => Set, index => Index, cause => Cause, at => Now},
    ok = barrel_p2p_child_slots:set_loss(barrel_p2p_child_slots:slot(Set, Index), Loss),
    ok = barrel_p2p_coordination:count(lost_states),
    case is_log_due(Set, Cause) of
        false ->
            ok;
        true ->
            {Text, Remedy} = explain(Cause),
            barrel_p2p_log:report(error, "the state of a child is lost", #{
                child => barrel_p2p_child_slots:describe(Set, Index),
                cause => Text,
                lost_in_the_last_hour => length(list()),
                remedy => Remedy
            })
    end.

%% @doc Forgets that a state was lost with its node, because that node has returned.
-spec withdraw(barrel_p2p_child_slots:set(), Index :: non_neg_integer()) -> ok.
withdraw(Set, Index) ->
    Slot = barrel_p2p_child_slots:slot(Set, Index),
    case barrel_p2p_child_slots:get_loss(Slot) of
        #{cause := node_gone} = Loss -> barrel_p2p_child_slots:remove_loss(Slot, Loss);
        _ -> ok
    end.

%% @doc Returns the last loss of each slot in the last hour, and removes older ones.
-spec list() -> [loss()].
list() ->
    Oldest = barrel_p2p_time:now_ms() - ?LISTED_MS,
    IsRecent = fun({_, #{at := At}}) -> At >= Oldest end,
    {Recent, Old} = lists:partition(IsRecent, barrel_p2p_child_slots:list_losses()),
    lists:foreach(fun({Slot, Loss}) -> barrel_p2p_child_slots:remove_loss(Slot, Loss) end, Old),
    [Loss || {_, Loss} <- Recent].

%% @doc Whether the state of a slot was lost in the last minute.
-spec was_just_lost(barrel_p2p_child_slots:slot()) -> boolean().
was_just_lost(Slot) ->
    case barrel_p2p_child_slots:get_loss(Slot) of
        #{at := At} -> barrel_p2p_time:now_ms() - At < ?RECENT_MS;
        undefined -> false
    end.

%% @doc Returns the texts for a cause.
-spec explain(cause()) -> {Cause :: binary(), Remedy :: binary()}.
explain(node_gone) ->
    {<<"its node has stopped or become unreachable without a handover">>,
        <<"drain a node before it stops; keep what must survive a kill in a map or a database">>};
explain(node_stops) ->
    {<<"this node stops, and no other node has taken the state">>,
        <<"stop a node only after barrel_p2p drain has succeeded">>};
explain(not_handed_over) ->
    {<<"the child on the previous node has ended without handing it over">>,
        <<"the log of that node has the cause; drain a node before it stops">>};
explain(killed) ->
    {<<"the child did not stop in time and was killed">>,
        <<"drain a node before it stops, raise shutdown, or call hand_over/1 first in terminate">>};
explain(entity_killed) ->
    {<<"the process of one of its entities was killed; the log has the id of the key">>,
        <<"end an entity with another reason than kill, or give the entities a store">>};
explain(unread_write) ->
    {<<"an entity has continued without a state that only an unreachable node had; the log has the id of the key">>,
        <<
            "to lose nothing in a netsplit, give entities in a map merge/3, or use the Raft store or a "
            "database; if a node has started alone, use the mode production with contacts that name most nodes"
        >>};
explain(crashed) ->
    {<<"the child has crashed without hand_over/1">>,
        <<"see the child's crash report; call hand_over/1 first in terminate, for every reason">>};
explain(no_trap_exit) ->
    {<<"the child does not trap exits, so its terminate was not called">>,
        <<"call process_flag(trap_exit, true) in init">>};
explain(not_taken) ->
    {<<"the child was given a state, and has never read it">>, <<"call take_over/0 in init">>};
explain(second_state) ->
    {<<"two processes of one child have called hand_over/1, and the second was refused">>,
        <<"let one process collect the states and hand them over together">>};
explain(rival) ->
    {<<"two nodes ran the child while they were separated, and the other child continues">>,
        <<"keep the state in Raft or a database; a singleton can use a quorum, and a cold start min_members">>};
explain(resized) ->
    {<<"the ring has another number of partitions now">>,
        <<"give a new number of partitions a ring with a new name, and copy the data">>}.
