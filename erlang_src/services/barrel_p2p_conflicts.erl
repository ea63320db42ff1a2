%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds and tracks the conflicts of this node's `via' names. The code runs in `barrel_p2p_registry'
%%% and never blocks.
%%%
%%% A <em>conflict</em> is a pair of a local holder and the oldest holder of the same name on another node. Only
%%% the node of the younger holder acts on it, so one node decides each conflict and reports it once. The decision
%%% needs other nodes and user code, and runs in a process of {@link barrel_p2p_conflict_resolver}.
%%%
%%% After a `keep', a holder is not compared again while one of its rivals from that time has the name.
%%% The names of a draining node do not conflict until the drain is undone.
-module(barrel_p2p_conflicts).

%% API
-export([new/0, remove/2, check/2, check_kept/1, handle_info/2]).

-export_type([state/0]).

-type name() :: barrel_p2p_services:name().
-type holder() :: barrel_p2p_conflict_rule:holder().

%% A `via' name of this node that another node has, or had.
-record(via, {
    holder :: holder(),
    status = idle :: idle | {queued, Ticket :: integer()} | {running, Monitor :: reference()} | {waiting, Timer :: reference()},
    %% attempts in a row without a decision
    attempts = 0 :: non_neg_integer(),
    %% those of them that got no answer from a node
    unanswered = 0 :: non_neg_integer(),
    %% the older holders beside which this one was kept, at most one per member
    kept = #{} :: #{node() => holder()},
    %% holders that have lost the name, but whose entries are still visible
    evicted = [] :: [holder()]
}).

-record(state, {
    names = #{} :: #{name() => #via{}},
    %% names that wait for a resolver, in order of arrival; each name of this node is there at most once
    queue = gb_trees:empty() :: gb_trees:tree(Ticket :: integer(), name()),
    resolvers = #{} :: #{Monitor :: reference() => name()}
}).

-opaque state() :: #state{}.

%% A healed partition can reveal a conflict for every name at once. This limits the calls to other nodes.
-define(MAX_RESOLVERS, 32).
%% The delay after an attempt without a decision. It doubles up to the maximum.
-define(FIRST_RETRY_MS, 100).
-define(MAX_RETRY_MS, 5000).
%% The entry of a lost node disappears within seconds, so the warning comes after this many unanswered attempts.
-define(WARN_AFTER, 6).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns a state without names.
-spec new() -> state().
new() ->
    #state{}.

%% @doc Forgets a name that this node has given up.
-spec remove(name(), state()) -> state().
remove(Name, #state{names = Names, queue = Queue} = State) ->
    case maps:take(Name, Names) of
        {#via{status = {queued, Ticket}}, Rest} -> State#state{names = Rest, queue = gb_trees:delete(Ticket, Queue)};
        {_, Rest} -> State#state{names = Rest};
        error -> State
    end.

%% @doc Looks for a conflict of this name, and has it resolved. Call it after each change of the name's entries.
-spec check(name(), state()) -> state().
check(Name, #state{names = Names, queue = Queue} = State) ->
    case Names of
        #{Name := #via{status = idle} = Via} ->
            case find_conflict(Name, Via) of
                {none, Checked} ->
                    store(Name, Checked, State);
                {conflict, _Older} ->
                    Ticket = erlang:unique_integer([monotonic]),
                    Queued = State#state{queue = gb_trees:insert(Ticket, Name, Queue)},
                    start_resolvers(store(Name, Via#via{status = {queued, Ticket}}, Queued))
            end;
        %% a name that is not idle is checked again when its attempt ends
        #{Name := _} ->
            State;
        #{} ->
            case barrel_p2p_services:contested_holder(Name) of
                {ok, Holder} -> check(Name, store(Name, #via{holder = Holder}, State));
                error -> State
            end
    end.

%% @doc Has the conflicts resolved again in which both holders were kept.
-spec check_kept(state()) -> state().
check_kept(#state{names = Names} = State) ->
    Check = fun
        (_Name, #via{kept = Kept}, Acc) when map_size(Kept) =:= 0 -> Acc;
        (Name, Via, Acc) -> check(Name, store(Name, Via#via{kept = #{}}, Acc))
    end,
    maps:fold(Check, State, Names).

%% @doc Handles the exit of a resolver or a retry timer. Ignores any other message.
-spec handle_info(term(), state()) -> state().
handle_info({'DOWN', Monitor, process, _Pid, Outcome}, #state{names = Names, resolvers = Resolvers} = State) when
    is_map_key(Monitor, Resolvers)
->
    {Name, Rest} = maps:take(Monitor, Resolvers),
    Freed = State#state{resolvers = Rest},
    case Names of
        #{Name := #via{status = {running, Monitor}} = Via} ->
            start_resolvers(check(Name, store(Name, apply_outcome(Outcome, Name, Via), Freed)));
        _ ->
            start_resolvers(Freed)
    end;
handle_info({timeout, Timer, {retry_conflict, Name}}, #state{names = Names} = State) ->
    case Names of
        #{Name := #via{status = {waiting, Timer}} = Via} -> check(Name, store(Name, Via#via{status = idle}, State));
        _ -> State
    end;
handle_info(_Message, State) ->
    State.

%%%===================================================================
%%% Internal
%%%===================================================================

store(Name, Via, #state{names = Names} = State) ->
    State#state{names = Names#{Name => Via}}.

%% A holder that was kept has no new conflict with the holders that it saw meanwhile. Otherwise n kept holders
%% would report about n * n / 2 conflicts while they exit one by one.
find_conflict(Name, #via{holder = Own, kept = Kept, evicted = Evicted} = Via) ->
    {Gone, Holders} = lists:partition(fun(Holder) -> lists:member(Holder, Evicted) end, barrel_p2p_services:holders(Name)),
    Older = [Holder || lists:member(Own, Holders), Holder <- barrel_p2p_conflict_rule:older_than(Own, Holders)],
    IsKept = fun({_, Pid} = Holder) -> maps:find(node(Pid), Kept) =:= {ok, Holder} end,
    case Older =:= [] orelse lists:any(IsKept, Older) of
        true -> {none, keep_beside(Older, Via#via{attempts = 0, unanswered = 0, evicted = Gone})};
        false -> {conflict, barrel_p2p_conflict_rule:oldest(Older)}
    end.

keep_beside(Holders, #via{kept = Kept} = Via) ->
    Via#via{kept = maps:merge(Kept, maps:from_list([{node(Pid), Holder} || {_, Pid} = Holder <- Holders]))}.

start_resolvers(#state{queue = Queue, resolvers = Resolvers} = State) ->
    case map_size(Resolvers) >= ?MAX_RESOLVERS orelse gb_trees:is_empty(Queue) of
        true ->
            State;
        false ->
            {_Ticket, Name, Rest} = gb_trees:take_smallest(Queue),
            start_resolvers(start_resolver(Name, State#state{queue = Rest}))
    end.

%% The entries may have changed while the name was queued.
start_resolver(Name, #state{names = Names, resolvers = Resolvers} = State) ->
    #{Name := #via{holder = Own} = Via} = Names,
    case find_conflict(Name, Via) of
        {none, Checked} ->
            store(Name, Checked#via{status = idle}, State);
        {conflict, Older} ->
            Monitor = barrel_p2p_conflict_resolver:start(Name, Older, Own),
            store(Name, Via#via{status = {running, Monitor}}, State#state{resolvers = Resolvers#{Monitor => Name}})
    end.

apply_outcome({kept, Older}, _Name, Via) ->
    keep_beside([Older], Via#via{status = idle});
apply_outcome({evicted, Loser}, _Name, #via{evicted = Evicted} = Via) ->
    Via#via{status = idle, attempts = 0, unanswered = 0, evicted = [Loser | Evicted]};
apply_outcome({no_answer, Node, Reason}, Name, #via{unanswered = Unanswered} = Via) ->
    _ = Unanswered =:= ?WARN_AFTER andalso log_no_answer(Name, Node, Reason),
    schedule_retry(Name, Via#via{unanswered = Unanswered + 1});
apply_outcome(_Outdated, Name, Via) ->
    schedule_retry(Name, Via).

log_no_answer(Name, Node, Reason) ->
    barrel_p2p_log:report(warning, "a conflict of a via name cannot be resolved, because a node does not answer", #{
        name => Name,
        node => Node,
        reason => barrel_p2p_redact:term(Reason),
        remedy => <<"find out with barrel_p2p ping and barrel_p2p doctor why this node cannot connect; the attempts continue">>
    }).

schedule_retry(Name, #via{attempts = Attempts} = Via) ->
    Delay = barrel_p2p_backoff:exact_delay(Attempts + 1, {?FIRST_RETRY_MS, ?MAX_RETRY_MS}),
    Via#via{status = {waiting, erlang:start_timer(Delay, self(), {retry_conflict, Name})}, attempts = Attempts + 1}.
