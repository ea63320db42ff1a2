%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens the map of a kind of entities, and has it synced on request. It knows the fences under which
%%% each key has versions, and which keys are incomplete.
%%%
%%% The process of the map sends its events before it confirms a write or a sync. So a call to this
%%% process sees all that the caller has waited for.
-module(barrel_p2p_entity_map_index).
-behaviour(gen_server).

%% API
-export([start_link/1, prepare/1, await_sync/2, await_events/2, lookup/2, list_keys/1, take_changed/1]).
-export([set_own/3, is_own/3, find_removed_own/2, list_incomplete/1, has_incomplete/1, peek_incomplete/2, give_up/3]).
-export([parse/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type spec() :: barrel_p2p_entity_spec:shared().
-type key() :: barrel_p2p_entity:key().
-type fence() :: barrel_p2p_entity_map_rank:fence().
-type kind() :: state | deleted.
-type waiter() :: pid() | gen_server:from().

-record(state, {
    spec :: barrel_p2p_entity_spec:spec(),
    map :: barrel_p2p_map:name(),
    %% the map's options, and its table, which changes if the application restarts
    options :: barrel_p2p_map:options(),
    source :: ets:table() | undefined,
    %% a bag of `{Key, Fence, Kind}'
    index :: ets:table(),
    %% a set of `{Key, Fence}', with the fence of a state that the key has had
    incomplete :: ets:table(),
    %% a set of `{Key, Fence}', for keys that still exist; see find_removed_own/2
    removed_own :: ets:table(),
    %% see barrel_p2p_entity_map_expiry
    expiring :: ets:table(),
    %% the keys that may have got work for the sweeper since it has taken them
    changed = #{} :: #{key() => []},
    %% the callers that the running sync serves, and those that need the next one
    sync :: {pid(), [waiter()]} | undefined,
    waiting = [] :: [waiter()]
}).

-define(RETRY_MS, 200).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts the process. A map that is not open gets `persist', unless the node has no name.
-spec start_link(barrel_p2p_entity_spec:spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

%% @doc Sends the caller `{barrel_p2p_entity_map_index, prepared}' when this node has what each
%% reachable replica has now.
-spec prepare(spec()) -> ok.
prepare(Spec) ->
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {prepare, self()}).

%% @doc Waits for the same, or until the timeout.
-spec await_sync(spec(), timeout()) -> ok | timeout.
await_sync(Spec, Timeout) ->
    await_reply(sync, Spec, Timeout).

%% @doc Waits until the tables of this process include the writes so far, or until the timeout.
-spec await_events(spec(), timeout()) -> ok | timeout.
await_events(Spec, Timeout) ->
    await_reply(events, Spec, Timeout).

await_reply(Message, Spec, Timeout) ->
    Request = gen_server:send_request(barrel_p2p_entity_spec:fetch(?MODULE, Spec), Message),
    case gen_server:receive_response(Request, Timeout) of
        {reply, ok} -> ok;
        _ -> timeout
    end.

%% @doc Returns the versions of each key. Exits with `no_such_map' if the map was closed.
-spec lookup(spec(), [key()]) -> [{key(), ok | incomplete, [{fence(), kind()}]}].
lookup(Spec, Keys) ->
    case call({lookup, Keys}, Spec) of
        {error, Reason} -> exit(Reason);
        Found -> Found
    end.

%% @doc Returns the keys that have a version or are incomplete.
-spec list_keys(spec()) -> [key()].
list_keys(Spec) ->
    call(list_keys, Spec).

%% @doc Returns the keys that may have got work for the sweeper since the last call.
-spec take_changed(spec()) -> [key()].
take_changed(Spec) ->
    call(take_changed, Spec).

%% @doc Records the fence under which this node is about to write a key.
-spec set_own(spec(), key(), fence()) -> ok.
set_own(Spec, Key, Fence) ->
    true = ets:insert(barrel_p2p_entity_spec:fetch(own_fences, Spec), {Key, Fence}),
    ok.

%% @doc Whether this is the last such fence.
-spec is_own(spec(), key(), fence()) -> boolean().
is_own(Spec, Key, Fence) ->
    ets:lookup(barrel_p2p_entity_spec:fetch(own_fences, Spec), Key) =:= [{Key, Fence}].

%% @doc Returns the fence of the last own version that another node has replaced and removed, or 0. The
%% removal may have arrived without the successor. A new version under that fence would then count as an
%% update of the removed one.
-spec find_removed_own(spec(), key()) -> barrel_p2p_fences:fence().
find_removed_own(Spec, Key) ->
    case ets:lookup(barrel_p2p_entity_spec:fetch(removed_own, Spec), Key) of
        [{_, Fence}] -> Fence;
        [] -> 0
    end.

%% @doc Returns the incomplete keys, each with the fence of a state that it has had.
-spec list_incomplete(spec()) -> [{key(), fence()}].
list_incomplete(Spec) ->
    call(list_incomplete, Spec).

%% @doc Whether there is such a key. Reads only a table.
-spec has_incomplete(spec()) -> boolean().
has_incomplete(Spec) ->
    barrel_p2p_ets:size(barrel_p2p_entity_spec:fetch(incomplete, Spec)) > 0.

%% @doc Returns the incomplete keys, or `unknown' if there are more than `Max'. Reads only a table.
-spec peek_incomplete(spec(), Max :: pos_integer()) -> [key()] | unknown.
peek_incomplete(Spec, Max) ->
    Table = barrel_p2p_entity_spec:fetch(incomplete, Spec),
    case barrel_p2p_ets:size(Table) =< Max of
        true -> barrel_p2p_ets:select(Table, [{{'$1', '_'}, [], ['$1']}]);
        false -> unknown
    end.

%% @doc Lets an incomplete key begin anew.
-spec give_up(spec(), key(), fence()) -> ok.
give_up(Spec, Key, Fence) ->
    call({give_up, Key, Fence}, Spec).

call(Request, Spec) ->
    gen_server:call(barrel_p2p_entity_spec:fetch(?MODULE, Spec), Request, infinity).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(barrel_p2p_entity_spec:spec()) -> {ok, #state{}} | {stop, term()}.
init(#{store := {map, Map}} = Spec) ->
    _ = process_flag(trap_exit, true),
    State = #state{
        spec = Spec,
        map = Map,
        options = #{persist => is_alive()},
        index = ets:new(?MODULE, [bag]),
        incomplete = ets:new(?MODULE, []),
        removed_own = ets:new(?MODULE, []),
        expiring = barrel_p2p_entity_map_expiry:new_table()
    },
    ok = barrel_p2p_entity_spec:publish(suspects, unknown, Spec),
    ok = barrel_p2p_entity_spec:publish(incomplete, State#state.incomplete, Spec),
    ok = barrel_p2p_entity_spec:publish(removed_own, State#state.removed_own, Spec),
    ok = barrel_p2p_entity_spec:publish(expiring, State#state.expiring, Spec),
    ok = barrel_p2p_entity_spec:publish(own_fences, ets:new(?MODULE, [public]), Spec),
    case open(State) of
        {ok, _} = Opened -> Opened;
        {error, Reason} -> {stop, Reason}
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call(sync, From, #state{waiting = Waiting} = State) ->
    {noreply, start_sync(State#state{waiting = [From | Waiting]})};
handle_call(events, _From, State) ->
    {reply, ok, State};
handle_call({lookup, Keys}, _From, State) ->
    case is_open(State) of
        true -> {reply, [lookup_key(Key, State) || Key <- Keys], State};
        false -> {reply, {error, no_such_map}, reopen(State)}
    end;
handle_call(list_keys, _From, #state{index = Index, incomplete = Incomplete} = State) ->
    Rows = ets:select(Index, [{{'$1', '_', '_'}, [], [{{'$1', []}}]}]) ++ ets:tab2list(Incomplete),
    {reply, maps:keys(maps:from_list(Rows)), State};
handle_call(take_changed, _From, #state{changed = Changed} = State) ->
    {reply, maps:keys(Changed), State#state{changed = #{}}};
handle_call(list_incomplete, _From, #state{incomplete = Incomplete} = State) ->
    {reply, ets:tab2list(Incomplete), State};
handle_call({give_up, Key, Fence}, _From, #state{incomplete = Incomplete} = State) ->
    case ets:lookup(Incomplete, Key) of
        [{_, Fence}] ->
            ok = forget_key(Key, State),
            {reply, maybe_forget_removed_own(Key, State), State};
        _Changed ->
            {reply, ok, State}
    end.

-spec handle_cast({prepare, pid()}, #state{}) -> {noreply, #state{}}.
handle_cast({prepare, Pid}, #state{waiting = Waiting} = State) ->
    Living = lists:filter(fun is_waiting/1, Waiting),
    {noreply, start_sync(State#state{waiting = [Pid | Living]})}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_map, _, {put, MapKey, Value}}, State) ->
    ok = handle_write(parse(MapKey), State),
    {noreply, add_entry(MapKey, Value, State)};
handle_info({barrel_p2p_map, _, {remove, MapKey}}, #state{expiring = Expiring} = State) ->
    ok = barrel_p2p_entity_map_expiry:note_removal(MapKey, Expiring),
    {noreply, remove_entry(parse(MapKey), State)};
handle_info({'EXIT', Sync, normal}, #state{sync = {Sync, Served}} = State) ->
    lists:foreach(fun release/1, Served),
    {noreply, start_sync(State#state{sync = undefined})};
handle_info({'EXIT', Sync, _Reason}, #state{sync = {Sync, Served}, waiting = Waiting} = State) ->
    _ = erlang:send_after(?RETRY_MS, self(), retry),
    {noreply, State#state{sync = undefined, waiting = Served ++ Waiting}};
handle_info(retry, State) ->
    {noreply, start_sync(State)};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Entries
%%%===================================================================

%% @doc Returns the key of the entity to which an entry of the map belongs.
-spec parse(barrel_p2p_map:key()) -> {key(), fence(), kind() | receipt} | none.
parse({<<"deleted">>, Key, Fence}) -> parse(Key, Fence, deleted);
parse({<<"read">>, Key, Fence}) -> parse(Key, Fence, receipt);
parse({Key, Fence}) -> parse(Key, Fence, state);
parse(_Other) -> none.

parse(Key, Fence, Kind) ->
    case is_integer(Fence) andalso barrel_p2p_fences:is_fence(abs(Fence)) of
        true -> {Key, Fence, Kind};
        false -> none
    end.

lookup_key(Key, #state{index = Index, incomplete = Incomplete}) ->
    Rows = [{Fence, Kind} || {_, Fence, Kind} <- ets:lookup(Index, Key)],
    case ets:member(Incomplete, Key) of
        false -> {Key, ok, Rows};
        true -> {Key, incomplete, Rows}
    end.

add_entry(MapKey, Value, #state{index = Index, expiring = Expiring} = State) ->
    ok = barrel_p2p_entity_map_expiry:note_put(MapKey, Value, Expiring),
    case parse(MapKey) of
        {Key, _Fence, receipt} ->
            note_change(Key, State);
        {Key, _Fence, _Kind} = Row ->
            true = ets:insert(Index, Row),
            maybe_note_change(ets:lookup(Index, Key), Key, State);
        none ->
            State
    end.

%% Most writes are of a key that has one version of a quorum, and no receipt.
maybe_note_change([{_, Fence, _Kind}], Key, #state{expiring = Expiring} = State) when Fence > 0 ->
    IsOfQuorum = barrel_p2p_entity_map_rank:is_quorum(barrel_p2p_entity_map_rank:standing(Fence)),
    case IsOfQuorum andalso not barrel_p2p_entity_map_expiry:has_receipt(Key, Fence, Expiring) of
        true -> State;
        false -> note_change(Key, State)
    end;
maybe_note_change([_Initial], _Key, State) ->
    State;
maybe_note_change(_Several, Key, State) ->
    note_change(Key, State).

note_change(Key, #state{changed = Changed} = State) ->
    State#state{changed = Changed#{Key => []}}.

%% Runs before the version is in the index.
handle_write({Key, Fence, Kind} = Row, #state{spec = Spec, index = Index} = State) when Kind =/= receipt ->
    Rows = ets:lookup(Index, Key),
    case Rows of
        [Other] when Other =/= Row -> ok = barrel_p2p_entity_map_ledger:note_versions(Spec, Key, several);
        _NoSecond -> ok
    end,
    ok = complete_key(Row, Rows, State),
    case is_own(Spec, Key, Fence) of
        true -> ok;
        false -> announce(Key, Spec)
    end;
handle_write(_Other, _State) ->
    ok.

%% A running entity has not read the write of another node.
announce(Key, #{name := Name, partitions := Size}) ->
    case barrel_p2p_child_admission:find({ring, Name, Size}, erlang:phash2(Key, Size)) of
        {ok, Gate} ->
            ok = barrel_p2p_entity_latch:withdraw(Name, Key),
            barrel_p2p_child_admission:child(Gate) ! {?MODULE, {written, Key}},
            ok;
        error ->
            ok
    end.

remove_entry({Key, _Fence, receipt}, State) ->
    note_change(Key, State);
remove_entry({Key, Fence, Kind} = Row, #state{index = Index} = State) ->
    Others = lists:delete(Row, ets:lookup(Index, Key)),
    case Kind of
        state when Fence > 0 -> ok = check_loss(Key, Fence, Others, State);
        _ -> ok
    end,
    true = ets:delete_object(Index, Row),
    case Others of
        [_Last] -> ok = barrel_p2p_entity_map_ledger:note_versions(State#state.spec, Key, single);
        _NoneOrSeveral -> ok
    end,
    ok = release_own(Key, Fence, State),
    ok = maybe_forget_removed_own(Key, State),
    note_change(Key, State);
remove_entry(none, State) ->
    State.

release_own(Key, Fence, #state{spec = Spec, removed_own = RemovedOwn}) ->
    case Fence > 0 andalso is_own(Spec, Key, Fence) of
        true -> true = ets:insert(RemovedOwn, {Key, Fence});
        false -> true
    end,
    true = ets:delete_object(barrel_p2p_entity_spec:fetch(own_fences, Spec), {Key, Fence}),
    ok.

maybe_forget_removed_own(Key, #state{index = Index, incomplete = Incomplete, removed_own = RemovedOwn}) ->
    case ets:member(Index, Key) orelse ets:member(Incomplete, Key) of
        true ->
            ok;
        false ->
            true = ets:delete(RemovedOwn, Key),
            ok
    end.

%%%===================================================================
%%% Incomplete keys
%%%===================================================================

%% The key has had a state with this fence, and now has these rows.
check_loss(Key, Fence, Rows, #state{incomplete = Incomplete} = State) ->
    IsDeleted = lists:any(fun({_, Other, Kind}) -> Kind =:= deleted andalso Other > Fence end, Rows),
    case {has_state(Rows), IsDeleted} of
        {true, _} ->
            ok;
        {false, true} ->
            forget_key(Key, State);
        {false, false} ->
            true = ets:insert(Incomplete, {Key, Fence}),
            ok
    end.

%% `Rows' are those that the key had before this one.
complete_key({_Key, Initial, _Kind}, _Rows, _State) when Initial =< 0 ->
    ok;
complete_key({Key, Fence, state}, Rows, #state{spec = Spec, index = Index, incomplete = Incomplete}) ->
    case has_state(Rows) of
        true ->
            ok;
        false ->
            true = ets:insert(Index, {Key, Fence, state}),
            true = ets:delete(Incomplete, Key),
            barrel_p2p_entity_map_ledger:add(Spec, Key, Fence)
    end;
complete_key({Key, Fence, deleted}, _Rows, #state{incomplete = Incomplete} = State) ->
    case ets:lookup(Incomplete, Key) of
        [{_, Lost}] when Lost < Fence -> forget_key(Key, State);
        _ -> ok
    end.

forget_key(Key, #state{spec = Spec, incomplete = Incomplete}) ->
    true = ets:delete(Incomplete, Key),
    barrel_p2p_entity_map_ledger:remove(Spec, Key).

has_state(Rows) ->
    lists:any(fun({_Key, Fence, Kind}) -> Kind =:= state andalso Fence > 0 end, Rows).

%% Runs in the process of the ledger. A key enters `Incomplete' before it leaves `Index'.
list_known(Index, Incomplete) ->
    States = ets:select(Index, [{{'$1', '$2', state}, [{'>', '$2', 0}], [{{'$1', '$2'}}]}]),
    Keys = ets:select(Index, [{{'$1', '_', '_'}, [], ['$1']}]),
    Repeated = Keys -- lists:uniq(Keys),
    {States ++ ets:tab2list(Incomplete), lists:uniq(Repeated)}.

%%%===================================================================
%%% Syncs
%%%===================================================================

is_waiting({Pid, _Tag}) -> is_process_alive(Pid);
is_waiting(Pid) -> is_process_alive(Pid).

release({_Pid, _Tag} = From) -> gen_server:reply(From, ok);
release(Pid) -> Pid ! {?MODULE, prepared}.

start_sync(#state{spec = Spec, sync = undefined, waiting = [_ | _] = Waiting} = State) ->
    Opened = reopen(State),
    Sync = barrel_p2p_spawn:linked(fun() -> barrel_p2p_entity_map_sync:run(Spec) end),
    Opened#state{sync = {Sync, Waiting}, waiting = []};
start_sync(State) ->
    State.

%%%===================================================================
%%% The map
%%%===================================================================

is_open(#state{map = Map, source = Source}) ->
    case barrel_p2p_map_sup:find_table(Map) of
        {ok, Table, _File} -> Table =:= Source;
        error -> false
    end.

reopen(State) ->
    try is_open(State) orelse open(State) of
        {ok, Opened} -> Opened;
        _OpenOrFailed -> State
    catch
        %% the application is not running
        exit:{_, {gen_server, call, _}} -> State
    end.

open(#state{map = Map, options = Options} = State) ->
    case barrel_p2p_map:new(Map, Options) of
        {ok, _} -> follow(barrel_p2p_map_sup:find(Map), State);
        {error, _} = Error -> Error
    end.

%% A key whose entry is hidden would look new.
follow({ok, #{options := #{validator := _}}}, _State) ->
    {error, validator};
follow({ok, #{options := #{prune_on_peer_down := true}}}, _State) ->
    {error, prune_on_peer_down};
follow({ok, #{options := Options, table := Table}}, #state{spec = Spec, map = Map} = State) ->
    #state{index = Index, incomplete = Incomplete, expiring = Expiring} = State,
    #{keys := Known} = Ledger = barrel_p2p_entity_map_ledger:read(Spec),
    ok = barrel_p2p_map:subscribe(Map),
    lists:foreach(fun ets:delete_all_objects/1, [Index, Incomplete, Expiring]),
    Filled = barrel_p2p_map:fold_local(Map, fun add_entry/3, State#state{options = Options, source = Table}),
    maps:foreach(fun(Key, Fence) -> check_loss(Key, Fence, ets:lookup(Index, Key), Filled) end, Known),
    ListKeys = fun() -> list_known(Index, Incomplete) end,
    ok = barrel_p2p_entity_map_damage:note_suspects(Ledger, ListKeys, Spec),
    ok = barrel_p2p_entity_map_ledger:rewrite(Spec, ListKeys),
    {ok, Filled};
follow(error, _State) ->
    {error, no_such_map}.
