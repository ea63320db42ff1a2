%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that does for a map what no request asks for. For the keys of the local partitions, it
%%% takes the steps of {@link barrel_p2p_entity_map_lineage:plan_sweep/3}. It also raises the standing, ends
%%% the wait of incomplete keys, and removes expired entries.
%%%
%%% It reads a key when that has changed. A key that is not tidy then waits until the situation of this
%%% node changes, and a step that has not succeeded is repeated with a backoff.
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
    %% the keys for which a step was taken, until they are read again
    tried = #{} :: #{key() => {Attempts :: pos_integer(), barrel_p2p_time:deadline()}},
    %% the next expiry is due at this time, or with this many entries
    expire_at :: integer(),
    expire_above = 0 :: non_neg_integer()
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
    Swept = barrel_p2p_entity_map_survey:attempt(fun() -> sweep(State) end, State),
    _ = barrel_p2p_routine:send_within(?SWEEP_MS, sweep),
    {noreply, Swept};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

sweep(#state{spec = Spec, waiting = Waiting, tried = Tried} = State) ->
    ok = maybe_sync(Spec),
    case barrel_p2p_entity_map_index:take_changed(Spec) of
        [] when Waiting =:= #{}, Tried =:= #{} -> maybe_expire(State);
        Changed -> maybe_expire(sweep_keys(Changed, State))
    end.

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

sweep_keys(Changed, #state{spec = Spec} = State) ->
    Situation = observe(Spec),
    Steps = [{Key, choose_step(Key, Situation, Spec)} || Key <- list_due(Changed, Situation, State)],
    ok = remove_all([Removal || {_, {remove, _, _, _}} = Removal <- Steps], Situation, Spec),
    ok = load_all([Key || {Key, rewrite} <- Steps], Spec),
    lists:foldl(fun record_step/2, State#state{situation = Situation}, Steps).

observe(#{partitions := Size} = Spec) ->
    #{
        side => barrel_p2p_entity_map_standing:side(Spec),
        standing => barrel_p2p_entity_map_standing:current(Spec),
        members => describe_members(barrel_p2p_voters:unreachable()),
        partitions => [Index || Index <- lists:seq(0, Size - 1), find_partition(Index, Spec) =/= error]
    }.

describe_members([]) -> present;
describe_members(_Unreachable) -> away.

list_due(Changed, Situation, #state{situation = Situation, tried = Tried}) ->
    Repeated = [Key || {Key, {_Attempts, At}} <- maps:to_list(Tried), barrel_p2p_time:time_left(At) =:= 0],
    lists:uniq(Changed ++ Repeated);
list_due(Changed, _Situation, #state{waiting = Waiting, tried = Tried}) ->
    lists:uniq(Changed ++ maps:keys(Tried) ++ maps:keys(Waiting)).

%% A key of another node may move here.
choose_step(Key, #{side := Side, members := Members}, Spec) ->
    {_Status, Versions} = barrel_p2p_entity_map_entries:read(Spec, Key),
    case {barrel_p2p_entity_map_lineage:plan_sweep(Versions, Side, Members), find_owner(Key, Spec)} of
        {tidy, _} -> tidy;
        {Step, {ok, _Partition}} -> Step;
        {_Step, error} -> keep
    end.

record_step({Key, tidy}, #state{waiting = Waiting, tried = Tried} = State) ->
    State#state{waiting = maps:remove(Key, Waiting), tried = maps:remove(Key, Tried)};
record_step({Key, keep}, #state{waiting = Waiting, tried = Tried} = State) ->
    State#state{waiting = Waiting#{Key => []}, tried = maps:remove(Key, Tried)};
record_step({Key, _Taken}, #state{waiting = Waiting, tried = Tried} = State) ->
    {Before, _At} = maps:get(Key, Tried, {0, none}),
    Next = barrel_p2p_time:deadline(barrel_p2p_backoff:delay(Before + 1, ?BACKOFF)),
    State#state{waiting = maps:remove(Key, Waiting), tried = Tried#{Key => {Before + 1, Next}}}.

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
    {Batch, Later} = take_batch(?REMOVAL_BATCH, Removals),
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
    {Batch, Later} = take_batch(?LOAD_BATCH, Keys),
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

take_batch(Size, List) ->
    Batch = lists:sublist(List, Size),
    {Batch, lists:nthtail(length(Batch), List)}.

%%%===================================================================
%%% Expiry
%%%===================================================================

maybe_expire(#state{spec = Spec, expire_at = At, expire_above = Limit} = State) ->
    case barrel_p2p_time:time_left(At) =:= 0 orelse barrel_p2p_entity_map_expiry:count(Spec) > Limit of
        true -> expire(State);
        false -> State
    end.

expire(#state{spec = Spec} = State) ->
    case {barrel_p2p_entity_map_standing:side(Spec), barrel_p2p_entity_map_index:has_incomplete(Spec)} of
        {quorum, false} -> ok = barrel_p2p_entity_map_ledger:note_complete(Spec);
        _ -> ok
    end,
    ok = barrel_p2p_entity_map_expiry:remove_expired(Spec),
    Limit = barrel_p2p_entity_map_expiry:count(Spec) + ?EXPIRY_GROWTH,
    State#state{expire_at = barrel_p2p_time:deadline(?EXPIRY_MS), expire_above = Limit}.
