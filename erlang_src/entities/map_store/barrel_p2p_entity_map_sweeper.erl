%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that does for a map what no request asks for. For the keys of the local partitions, it
%%% takes the steps of {@link barrel_p2p_entity_map_lineage:plan_sweep/3}. It also raises the standing, ends
%%% the wait of incomplete keys, and removes expired entries.
%%%
%%% It reads a key when that has changed. A key that is not tidy then waits until the situation of this
%%% node changes. A step that has not succeeded is repeated with a backoff, which each such change resets.
-module(barrel_p2p_entity_map_sweeper).
-behaviour(gen_server).

%% API
-export([start_link/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type key() :: barrel_p2p_entity:key().
%% All that a step depends on, besides the versions of its key.
-type situation() :: #{
    side := quorum | apart,
    standing := barrel_p2p_entity_map_standing:confirmed(),
    members := present | away,
    partitions := [non_neg_integer()]
}.

-record(state, {
    spec :: barrel_p2p_entity_spec:spec(),
    situation :: situation() | undefined,
    waiting = #{} :: #{key() => []},
    %% the keys that must be read, with the number of steps since their last change
    pending = #{} :: #{key() => {Attempts :: non_neg_integer(), barrel_p2p_time:deadline()}},
    %% the next expiry is due at this time, or with this many entries
    expire_at :: integer(),
    expire_above = 0 :: non_neg_integer(),
    %% what the last expiry has left beyond its limits
    extra = none :: barrel_p2p_entity_map_expiry:extra()
}).

-define(SWEEP_MS, 1000).
-define(BACKOFF, {500, 60000}).
-define(EXPIRY_MS, 600000).
-define(EXPIRY_GROWTH, 2000).
%% The keys that share a sync or a confirmation, and a wait for the disk.
-define(LOAD_BATCH, 100).
-define(REMOVAL_BATCH, 1000).
-define(CONFIRM_MS, 5000).

-spec start_link(barrel_p2p_entity_spec:spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

-spec init(barrel_p2p_entity_spec:spec()) -> {ok, #state{}}.
init(Spec) ->
    _ = barrel_p2p_routine:send_within(?SWEEP_MS, sweep),
    {ok, #state{spec = Spec, expire_at = barrel_p2p_time:now_ms()}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(sweep, State) ->
    Noted = barrel_p2p_entity_map_survey:attempt(fun() -> note_changes(State) end, State),
    Swept = barrel_p2p_entity_map_survey:attempt(fun() -> maybe_expire(sweep_keys(Noted)) end, Noted),
    _ = barrel_p2p_routine:send_within(?SWEEP_MS, sweep),
    {noreply, Swept};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

note_changes(#state{spec = Spec} = State) ->
    ok = maybe_sync(Spec),
    mark_due(barrel_p2p_entity_map_index:take_changed(Spec), State).

mark_due(Keys, #state{waiting = Waiting, pending = Pending} = State) ->
    Due = maps:from_keys(Keys, {0, barrel_p2p_time:deadline(0)}),
    State#state{waiting = maps:without(Keys, Waiting), pending = maps:merge(Pending, Due)}.

%% The check also lowers the standing in a netsplit in which no key is saved.
maybe_sync(#{start_timeout := Ms} = Spec) ->
    MayRise = barrel_p2p_entity_map_standing:check(Spec) =:= needs_sync,
    MayComplete =
        barrel_p2p_entity_map_index:has_incomplete(Spec) andalso barrel_p2p_entity_map_standing:side(Spec) =:= quorum,
    case MayRise orelse MayComplete of
        true ->
            _ = barrel_p2p_entity_map_index:await_sync(Spec, Ms),
            ok;
        false ->
            ok
    end.

%%%===================================================================
%%% Choosing the steps
%%%===================================================================

sweep_keys(#state{waiting = Waiting, pending = Pending} = State) when Waiting =:= #{}, Pending =:= #{} ->
    State;
sweep_keys(#state{spec = Spec} = Before) ->
    Situation = observe(Spec),
    State = note_situation(Situation, Before),
    Choose = fun(Key, Versions) -> {Key, choose_step(Key, Versions, Situation, Spec)} end,
    Steps = barrel_p2p_entity_map_entries:map_versions(Choose, list_due(State), Spec),
    ok = remove_all([Removal || {_, {remove, _, _, _}} = Removal <- Steps], Situation, Spec),
    ok = load_all([Key || {Key, rewrite} <- Steps], Spec),
    lists:foldl(fun record_step/2, State, Steps).

observe(#{partitions := Size} = Spec) ->
    #{
        side => barrel_p2p_entity_map_standing:side(Spec),
        standing => barrel_p2p_entity_map_standing:current(Spec),
        members => describe_members(barrel_p2p_voters:unreachable()),
        partitions => [Index || Index <- lists:seq(0, Size - 1), find_partition(Index, Spec) =/= error]
    }.

describe_members([]) -> present;
describe_members(_Unreachable) -> away.

note_situation(Situation, #state{situation = Situation} = State) ->
    State;
note_situation(Situation, #state{waiting = Waiting, pending = Pending} = State) ->
    mark_due(maps:keys(Pending) ++ maps:keys(Waiting), State#state{situation = Situation}).

list_due(#state{pending = Pending}) ->
    [Key || {Key, {_Attempts, At}} <- maps:to_list(Pending), barrel_p2p_time:time_left(At) =:= 0].

%% A key of another node may move here.
choose_step(Key, Versions, #{side := Side, members := Members}, Spec) ->
    case {barrel_p2p_entity_map_lineage:plan_sweep(Versions, Side, Members), find_owner(Key, Spec)} of
        {tidy, _} -> tidy;
        {Step, {ok, _Partition}} -> Step;
        {_Step, error} -> keep
    end.

record_step({Key, tidy}, #state{pending = Pending} = State) ->
    State#state{pending = maps:remove(Key, Pending)};
record_step({Key, keep}, #state{waiting = Waiting, pending = Pending} = State) ->
    State#state{waiting = Waiting#{Key => []}, pending = maps:remove(Key, Pending)};
record_step({Key, _Taken}, #state{pending = Pending} = State) ->
    {Before, _At} = map_get(Key, Pending),
    Next = barrel_p2p_time:deadline(barrel_p2p_backoff:delay(Before + 1, ?BACKOFF)),
    State#state{pending = Pending#{Key := {Before + 1, Next}}}.

find_owner(Key, #{partitions := Size} = Spec) ->
    find_partition(erlang:phash2(Key, Size), Spec).

find_partition(Index, #{name := Name, partitions := Size}) ->
    case barrel_p2p_child_admission:find({ring, Name, Size}, Index) of
        {ok, Gate} ->
            case barrel_p2p_child_admission:is_open(Gate) of
                true -> {ok, barrel_p2p_child_admission:child(Gate)};
                false -> error
            end;
        error ->
            error
    end.

%%%===================================================================
%%% Taking the steps
%%%===================================================================

%% A replica that does not answer would delay each further batch too.
remove_all([], _Situation, _Spec) ->
    ok;
remove_all(Removals, Situation, Spec) ->
    {Batch, Later} = barrel_p2p_batch:take(?REMOVAL_BATCH, Removals),
    case select_stable(Batch, Situation, Spec) of
        [] ->
            ok;
        Stable ->
            _ = remove(Stable, Spec),
            remove_all(Later, Situation, Spec)
    end.

%% The replicas that are reachable count only if this node has kept its standing meanwhile.
select_stable(Removals, #{side := Side, standing := Standing}, #{store := {map, Map}} = Spec) ->
    BySuccessor = maps:from_list([
        {barrel_p2p_entity_map_entries:map_key(Key, Successor), Removal}
     || {Key, {remove, Successor, _, _}} = Removal <- Removals
    ]),
    Failing = barrel_p2p_ring_disk_health:list_failing(Map),
    Confirmed = barrel_p2p_map_copies:await_everywhere(Map, maps:keys(BySuccessor), Failing, ?CONFIRM_MS),
    case {barrel_p2p_entity_map_standing:side(Spec), barrel_p2p_entity_map_standing:current(Spec)} of
        {Side, Standing} -> maps:values(maps:with(Confirmed, BySuccessor));
        _Changed -> []
    end.

%% A receipt goes only after the versions that it names. The map reports a failure.
remove(Removals, Spec) ->
    Versions = [{Key, Version} || {Key, {remove, _, Replaced, _}} <- Removals, Version <- Replaced],
    Receipts = [{Key, Version} || {Key, {remove, _, _, Spent}} <- Removals, Version <- Spent],
    case barrel_p2p_entity_map_entries:remove(Spec, Versions) of
        ok -> barrel_p2p_entity_map_entries:remove_receipts(Spec, Receipts);
        {error, _} = Error -> Error
    end.

load_all([], _Spec) ->
    ok;
load_all(Keys, #{start_timeout := Ms} = Spec) ->
    case barrel_p2p_entity_map_index:await_sync(Spec, max(Ms, ?CONFIRM_MS)) of
        ok -> load_synced(Keys, Spec);
        timeout -> ok
    end.

load_synced([], Spec) ->
    barrel_p2p_entity_spec:publish(synced_keys, [], Spec);
load_synced(Keys, #{start_timeout := Ms} = Spec) ->
    {Batch, Later} = barrel_p2p_batch:take(?LOAD_BATCH, Keys),
    ok = barrel_p2p_entity_spec:publish(synced_keys, Batch, Spec),
    Requests = lists:flatmap(fun(Key) -> request_load(Key, Spec) end, Batch),
    Deadline = {abs, barrel_p2p_time:deadline(Ms)},
    lists:foreach(fun(Request) -> gen_server:receive_response(Request, Deadline) end, Requests),
    load_synced(Later, Spec).

request_load(Key, Spec) ->
    case find_owner(Key, Spec) of
        {ok, Partition} -> [gen_server:send_request(Partition, {entity, Key, load})];
        error -> []
    end.

%%%===================================================================
%%% Expiry
%%%===================================================================

maybe_expire(#state{spec = Spec, expire_at = At, expire_above = Limit, extra = Extra} = State) ->
    IsDue = barrel_p2p_time:time_left(At) =:= 0 orelse barrel_p2p_entity_map_expiry:count(Spec) > Limit,
    case IsDue orelse Extra =:= overdue of
        true -> make_room(expire(State));
        false -> make_room(State)
    end.

make_room(#state{spec = #{store := {map, Map}} = Spec, extra = needed} = State) ->
    case barrel_p2p_map_stats:all() of
        #{Map := Stats} -> State#state{extra = barrel_p2p_entity_map_expiry:make_room(Stats, Spec)};
        _NoAnswer -> State
    end;
make_room(State) ->
    State.

expire(#state{spec = #{store := {map, Map}} = Spec} = State) ->
    case {barrel_p2p_entity_map_standing:side(Spec), barrel_p2p_entity_map_index:has_incomplete(Spec)} of
        {quorum, false} -> ok = barrel_p2p_entity_map_ledger:note_complete(Spec);
        _ -> ok
    end,
    Extra = barrel_p2p_entity_map_expiry:remove_expired(barrel_p2p_map_absence:needed_since(Map), Spec),
    Count = barrel_p2p_entity_map_expiry:count(Spec),
    %% an expiry reads all entries, so the step grows with their number
    Limit = Count + max(?EXPIRY_GROWTH, Count div 16),
    State#state{expire_at = barrel_p2p_time:deadline(?EXPIRY_MS), expire_above = Limit, extra = Extra}.
