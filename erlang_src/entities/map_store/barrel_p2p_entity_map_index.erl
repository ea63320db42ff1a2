%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens the map of a kind of entities, syncs it for starting partitions, and knows the fences
%%% under which each key has versions, and the histories of the map.
%%%
%%% The process of the map sends its events before it confirms a write or a sync. So a call to this
%%% process sees all that the caller has waited for.
-module(barrel_p2p_entity_map_index).
-behaviour(gen_server).

%% API
-export([start_link/1, prepare/1, await_sync/2, await_events/2, fences/2, flush/1, fetch_keys/2]).
-export([set_own/3, is_own/3, announce/2, find_gate/2, note_forked/2, take_forked/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type waiter() :: pid() | gen_server:from().

-record(state, {
    spec :: barrel_p2p_entity_spec:spec(),
    map :: barrel_p2p_map:name(),
    %% the map's options, and its table, which changes if the application restarts
    options :: barrel_p2p_map:options(),
    source :: ets:table() | undefined,
    %% a bag of `{Key, Fence}'
    index :: ets:table(),
    %% see barrel_p2p_entity_map_expiry
    expiring :: ets:table(),
    %% the keys that have several versions, and have changed since the sweeper has taken them
    forked = #{} :: #{barrel_p2p_entity:key() => []},
    %% the callers that the running sync serves, and those that need the next one
    sync :: {pid(), [waiter()]} | undefined,
    waiting = [] :: [waiter()]
}).

-define(RETRY_MS, 200).

%% @doc Starts the process. A map that is not open gets `persist', unless the node has no name.
-spec start_link(barrel_p2p_entity_spec:spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

%% @doc Sends the caller `{barrel_p2p_entity_map_index, prepared}' when this node has what each
%% reachable replica has now.
-spec prepare(barrel_p2p_entity_spec:shared()) -> ok.
prepare(Spec) ->
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {prepare, self()}).

%% @doc Waits for the same, or until the timeout.
-spec await_sync(barrel_p2p_entity_spec:shared(), timeout()) -> ok.
await_sync(Spec, Timeout) ->
    await_reply(sync, Spec, Timeout).

%% @doc Waits until the tables of this process include the writes so far, or until the timeout.
-spec await_events(barrel_p2p_entity_spec:shared(), timeout()) -> ok.
await_events(Spec, Timeout) ->
    await_reply(events, Spec, Timeout).

await_reply(Message, Spec, Timeout) ->
    Request = gen_server:send_request(barrel_p2p_entity_spec:fetch(?MODULE, Spec), Message),
    _ = gen_server:receive_response(Request, Timeout),
    ok.

%% @doc Returns the fences of a key, the one that counts first. Exits with `no_such_map' if the map was closed.
-spec fences(barrel_p2p_entity_spec:shared(), barrel_p2p_entity:key()) -> [barrel_p2p_entity_map_rules:fence()].
fences(Spec, Key) ->
    case gen_server:call(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {fences, Key}, infinity) of
        {ok, Fences} -> barrel_p2p_entity_map_history:sort(Fences, Spec);
        {error, Reason} -> exit(Reason)
    end.

%% @doc Waits until the published histories include the writes so far. Exits like {@link fences/2}.
-spec flush(barrel_p2p_entity_spec:shared()) -> ok.
flush(Spec) ->
    _ = fences(Spec, any),
    ok.

%% @doc Records the fence under which this node is about to write a key.
-spec set_own(barrel_p2p_entity_spec:shared(), barrel_p2p_entity:key(), barrel_p2p_entity_map_rules:fence()) -> ok.
set_own(Spec, Key, Fence) ->
    true = ets:insert(barrel_p2p_entity_spec:fetch(own_fences, Spec), {Key, Fence}),
    ok.

%% @doc Whether this is the last such fence.
-spec is_own(barrel_p2p_entity_spec:shared(), barrel_p2p_entity:key(), barrel_p2p_entity_map_rules:fence()) ->
    boolean().
is_own(Spec, Key, Fence) ->
    ets:lookup(barrel_p2p_entity_spec:fetch(own_fences, Spec), Key) =:= [{Key, Fence}].

%% @doc Notifies the partition of a key, if it is local, that another version may count now.
-spec announce(barrel_p2p_entity_spec:spec(), barrel_p2p_entity:key()) -> ok.
announce(Spec, Key) ->
    case find_gate(Key, Spec) of
        {ok, Gate} ->
            barrel_p2p_child_admission:child(Gate) ! {?MODULE, {written, Key}},
            ok;
        error ->
            ok
    end.

%% @doc Returns the gate of the partition of a key, if it is local.
-spec find_gate(barrel_p2p_entity:key(), barrel_p2p_entity_spec:spec()) ->
    {ok, barrel_p2p_child_admission:gate()} | error.
find_gate(Key, #{name := Name, partitions := Size}) ->
    barrel_p2p_child_admission:find({ring, Name, Size}, erlang:phash2(Key, Size)).

%% @doc Returns the keys with several versions that have changed since the last call.
-spec take_forked(barrel_p2p_entity_spec:shared()) -> [barrel_p2p_entity:key()].
take_forked(Spec) ->
    gen_server:call(barrel_p2p_entity_spec:fetch(?MODULE, Spec), take_forked, infinity).

%% @doc Has the next call of {@link take_forked/1} return a key again.
-spec note_forked(barrel_p2p_entity_spec:shared(), barrel_p2p_entity:key()) -> ok.
note_forked(Spec, Key) ->
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {forked, Key}).

%% @doc Returns each key that a reachable replica has now, or an error if some may be missing. Runs in
%% the caller. `Timeout' limits the wait for the first sync.
-spec fetch_keys(barrel_p2p_map:name(), timeout()) ->
    {ok, [barrel_p2p_entity:key()]} | {error, {limit, max_remote_atoms} | barrel_p2p_map:await_error()}.
fetch_keys(Map, Timeout) ->
    case barrel_p2p_map:await(Map, Timeout) of
        ok ->
            ok = barrel_p2p_map_goal:fetch_from_all(barrel_p2p_map_sup:id(Map)),
            list_keys(Map);
        {error, _} = Error ->
            Error
    end.

list_keys(Map) ->
    Fences = maps:from_list([Entry || {_, Fence} = Entry <- barrel_p2p_map:keys(Map), is_fence(Fence)]),
    case {barrel_p2p_map:await(Map, 0), barrel_p2p_map_sup:count_hidden(Map)} of
        {ok, 0} -> {ok, maps:keys(Fences)};
        {ok, _} -> {error, {limit, max_remote_atoms}};
        {{error, _} = Error, _} -> Error
    end.

-spec init(barrel_p2p_entity_spec:spec()) -> {ok, #state{}} | {stop, term()}.
init(#{store := {map, Map}} = Spec) ->
    _ = process_flag(trap_exit, true),
    State = #state{
        spec = Spec,
        map = Map,
        options = #{persist => is_alive()},
        index = ets:new(?MODULE, [bag]),
        expiring = barrel_p2p_entity_map_expiry:new_table()
    },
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
handle_call(take_forked, _From, #state{forked = Forked} = State) ->
    {reply, maps:keys(Forked), State#state{forked = #{}}};
handle_call({fences, Key}, _From, #state{index = Index} = State) ->
    case is_open(State) of
        true -> {reply, {ok, list_fences(Index, Key)}, State};
        false -> {reply, {error, no_such_map}, reopen(State)}
    end.

-spec handle_cast({prepare, pid()} | {forked, barrel_p2p_entity:key()}, #state{}) -> {noreply, #state{}}.
handle_cast({forked, Key}, State) ->
    {noreply, update_forked(Key, State)};
handle_cast({prepare, Pid}, #state{waiting = Waiting} = State) ->
    Living = lists:filter(fun is_waiting/1, Waiting),
    {noreply, start_sync(State#state{waiting = [Pid | Living]})}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_map, _, {put, MapKey, Value}}, State) ->
    ok = check_write(to_version(MapKey), State),
    {noreply, add_entry(MapKey, Value, State)};
handle_info({barrel_p2p_map, _, {remove, MapKey}}, #state{expiring = Expiring} = State) ->
    ok = barrel_p2p_entity_map_expiry:note_removal(MapKey, Expiring),
    {noreply, remove_version(to_version(MapKey), State)};
handle_info({'EXIT', Sync, normal}, #state{sync = {Sync, Served}} = State) ->
    lists:foreach(fun release/1, Served),
    {noreply, start_sync(State#state{sync = undefined})};
handle_info({'EXIT', Sync, _Reason}, #state{sync = {Sync, Served}, waiting = Waiting} = State) ->
    _ = erlang:send_after(?RETRY_MS, self(), retry),
    {noreply, State#state{sync = undefined, waiting = Served ++ Waiting}};
handle_info(retry, State) ->
    {noreply, start_sync(State)};
handle_info(_Message, State) ->
    {noreply, State}.

is_waiting({Pid, _Tag}) -> is_process_alive(Pid);
is_waiting(Pid) -> is_process_alive(Pid).

release({_Pid, _Tag} = From) -> gen_server:reply(From, ok);
release(Pid) -> Pid ! {?MODULE, prepared}.

add_entry(MapKey, Value, #state{index = Index, expiring = Expiring} = State) ->
    ok = barrel_p2p_entity_map_expiry:note_put(MapKey, Value, Expiring),
    ok = note_history(MapKey, State),
    case to_version(MapKey) of
        {Key, _Fence} = Version ->
            true = ets:insert(Index, Version),
            update_forked(Key, State);
        none ->
            State
    end.

remove_version({Key, _Fence} = Version, #state{spec = Spec, index = Index} = State) ->
    true = ets:delete_object(Index, Version),
    true = ets:delete_object(barrel_p2p_entity_spec:fetch(own_fences, Spec), Version),
    update_forked(Key, State);
remove_version(none, State) ->
    State.

update_forked(Key, #state{index = Index, forked = Forked} = State) ->
    case ets:lookup(Index, Key) of
        [_, _ | _] -> State#state{forked = Forked#{Key => []}};
        _ -> State#state{forked = maps:remove(Key, Forked)}
    end.

%% A running entity has not read the write of another node.
check_write({Key, Fence}, #state{spec = Spec, index = Index}) when Fence > 0 ->
    case is_own(Spec, Key, Fence) of
        true ->
            ok;
        false ->
            ok = check_order(Fence, list_fences(Index, Key), Spec),
            announce(Spec, Key)
    end;
check_write(_InitialOrNone, _State) ->
    ok.

check_order(Fence, [Fence], _Spec) ->
    ok;
check_order(Fence, Others, Spec) ->
    case barrel_p2p_entity_map_history:sort([Fence | Others], Spec) of
        [First | _] when First < Fence ->
            barrel_p2p_entity_map_history:merge_again(barrel_p2p_entity_map_rules:of_fence(First), Spec);
        _ ->
            ok
    end.

list_fences(Index, Key) ->
    [Fence || {_, Fence} <- ets:lookup(Index, Key)].

%% A provisional history counts from its first fate on, because a real fence of a wrong clock looks the same.
note_history({_Key, Fence}, #state{spec = Spec}) when is_integer(Fence) ->
    IsKnown = lists:member(established, barrel_p2p_entity_spec:fetch(histories, Spec)),
    case barrel_p2p_entity_map_rules:of_fence(Fence) of
        established when not IsKnown -> add_history(established, Spec);
        _ -> ok
    end;
note_history(Entry, #state{spec = Spec}) ->
    case barrel_p2p_entity_map_history:of_entry(Entry) of
        {ok, History} -> add_history(History, Spec);
        error -> ok
    end.

add_history(History, Spec) ->
    Histories = lists:usort([History | barrel_p2p_entity_spec:fetch(histories, Spec)]),
    ok = barrel_p2p_entity_spec:publish(histories, Histories, Spec),
    barrel_p2p_entity_map_history:notify(Spec).

start_sync(#state{spec = Spec, sync = undefined, waiting = [_ | _] = Waiting} = State) ->
    Opened = reopen(State),
    Opened#state{sync = {barrel_p2p_spawn:linked(fun() -> sync(Spec) end), Waiting}, waiting = []};
start_sync(State) ->
    State.

%% The map reports its own limits and disk errors.
sync(#{store := {map, Map}} = Spec) ->
    Fetch = fun() -> barrel_p2p_map_goal:fetch_from_all(barrel_p2p_map_sup:id(Map)) end,
    case barrel_p2p_map:await(Map, infinity) of
        ok -> barrel_p2p_entity_map_standing:with_sync(Fetch, Spec);
        {error, Reason} -> exit({shutdown, Reason})
    end.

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
follow({ok, #{options := Options, table := Table}}, #state{map = Map, index = Index} = State) ->
    ok = barrel_p2p_map:subscribe(Map),
    true = ets:delete_all_objects(Index),
    true = ets:delete_all_objects(State#state.expiring),
    ok = barrel_p2p_entity_spec:publish(histories, [], State#state.spec),
    {ok, barrel_p2p_map:fold(Map, fun add_entry/3, State#state{options = Options, source = Table})};
follow(error, _State) ->
    {error, no_such_map}.

to_version({<<"deleted">>, Key, Fence}) ->
    to_version({Key, Fence});
to_version({_Key, Fence} = Version) ->
    case is_fence(Fence) of
        true -> Version;
        false -> none
    end;
to_version(_Other) ->
    none.

is_fence(Fence) ->
    is_integer(Fence) andalso barrel_p2p_fences:is_fence(abs(Fence)).
