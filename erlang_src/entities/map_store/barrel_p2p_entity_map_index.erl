%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens the map of a kind of entities, syncs it for starting partitions, and knows the fences
%%% under which each key has entries, and the histories of the map.
%%%
%%% The process of the map sends its events before it confirms a write or a sync. So a call to this
%%% process sees all that the caller has waited for.
-module(barrel_p2p_entity_map_index).
-behaviour(gen_server).

%% API
-export([start_link/1, prepare/1, fences/2, flush/1, announce/4, fetch_keys/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-record(state, {
    spec :: barrel_p2p_entity_spec:spec(),
    map :: barrel_p2p_map:name(),
    %% the map's options, and its table, which changes if the application restarts
    options :: barrel_p2p_map:options(),
    source :: ets:table() | undefined,
    %% a bag of `{Key, Fence}'
    index :: ets:table(),
    %% the callers of `prepare/1' that the running sync serves, and those that need the next one
    sync :: {pid(), [pid()]} | undefined,
    waiting = [] :: [pid()]
}).

-define(RETRY_MS, 200).
%% The time after an entry within which the removal of its predecessor arrives.
-define(REMOVAL_MS, 2000).

%% @doc Starts the process. A map that is not open gets `persist', unless the node has no name.
-spec start_link(barrel_p2p_entity_spec:spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

%% @doc Sends the caller `{barrel_p2p_entity_map_index, prepared}' when this node has what each
%% reachable replica has now.
-spec prepare(barrel_p2p_entity_spec:shared()) -> ok.
prepare(Spec) ->
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {prepare, self()}).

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

%% @doc Notifies the partition of a key, if it is local, that the entry with `Fence' counts now.
-spec announce(barrel_p2p_entity_spec:spec(), barrel_p2p_entity:key(), Fence, Before :: Fence) -> ok when
    Fence :: barrel_p2p_entity_map_rules:fence().
announce(Spec, Key, Fence, Before) ->
    case find_gate(Key, Spec) of
        {ok, Gate} ->
            barrel_p2p_child_admission:child(Gate) ! {?MODULE, {written, Key, Fence, Before}},
            ok;
        error ->
            ok
    end.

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
    Fences = maps:from_list(select_entries(barrel_p2p_map:keys(Map))),
    case {barrel_p2p_map:await(Map, 0), barrel_p2p_map_sup:count_hidden(Map)} of
        {ok, 0} -> {ok, maps:keys(Fences)};
        {ok, _} -> {error, {limit, max_remote_atoms}};
        {{error, _} = Error, _} -> Error
    end.

-spec init(barrel_p2p_entity_spec:spec()) -> {ok, #state{}} | {stop, term()}.
init(#{store := {map, Map}} = Spec) ->
    _ = process_flag(trap_exit, true),
    State = #state{spec = Spec, map = Map, options = #{persist => is_alive()}, index = ets:new(?MODULE, [bag])},
    case open(State) of
        {ok, _} = Opened -> Opened;
        {error, Reason} -> {stop, Reason}
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call({fences, Key}, _From, #state{index = Index} = State) ->
    case is_open(State) of
        true -> {reply, {ok, list_fences(Index, Key)}, State};
        false -> {reply, {error, no_such_map}, reopen(State)}
    end.

-spec handle_cast({prepare, pid()}, #state{}) -> {noreply, #state{}}.
handle_cast({prepare, Pid}, #state{waiting = Waiting} = State) ->
    Living = lists:filter(fun erlang:is_process_alive/1, Waiting),
    {noreply, start_sync(State#state{waiting = [Pid | Living]})}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_map, _, {put, Entry, _Value}}, #state{index = Index} = State) ->
    Entries = select_entries([Entry]),
    lists:foreach(fun(New) -> check_order(New, State) end, Entries),
    true = ets:insert(Index, Entries),
    ok = note_history(Entry, State),
    {noreply, State};
handle_info({barrel_p2p_map, _, {remove, {Key, _} = Entry}}, #state{spec = Spec, index = Index} = State) ->
    true = ets:delete_object(Index, Entry),
    ok = barrel_p2p_entity_map_audit:note_change(Spec, Key),
    {noreply, State};
handle_info({'EXIT', Sync, normal}, #state{sync = {Sync, Served}} = State) ->
    lists:foreach(fun(Pid) -> Pid ! {?MODULE, prepared} end, Served),
    {noreply, start_sync(State#state{sync = undefined})};
handle_info({'EXIT', Sync, _Reason}, #state{sync = {Sync, Served}, waiting = Waiting} = State) ->
    _ = erlang:send_after(?RETRY_MS, self(), retry),
    {noreply, State#state{sync = undefined, waiting = Served ++ Waiting}};
handle_info({check_removed, Key, Fence}, #state{spec = Spec, index = Index} = State) ->
    Fences = list_fences(Index, Key),
    ok = barrel_p2p_entity_map_survey:attempt(fun() -> check_removed(Key, Fence, Fences, Spec) end, ok),
    {noreply, State};
handle_info(retry, State) ->
    {noreply, start_sync(State)};
handle_info(_Message, State) ->
    {noreply, State}.

%% A serving partition has the writes of its predecessors. So an entry that arrives only now is either
%% its own, or one that it has not read.
check_order({_Key, Initial}, _State) when Initial =< 0 ->
    ok;
check_order({Key, Fence}, #state{spec = Spec, index = Index}) ->
    ok = barrel_p2p_entity_map_audit:note_change(Spec, Key),
    Others = list_fences(Index, Key),
    [Highest | _] = barrel_p2p_entity_map_history:sort([0 | Others], Spec),
    case barrel_p2p_entity_map_history:sort([Fence, Highest], Spec) of
        [Fence | _] ->
            ok = expect_removal(Key, Fence, Highest, Spec),
            announce(Spec, Key, Fence, Highest);
        _ when Fence > Highest ->
            ok = barrel_p2p_entity_map_audit:check_hidden(Spec, Key, Fence),
            barrel_p2p_entity_map_history:merge_again(barrel_p2p_entity_map_rules:of_fence(Highest), Spec);
        Both ->
            check_if_serving(Key, Both, Spec)
    end.

%% A writer removes the entry that it has read. One that stays was unknown to it, as when two clusters
%% meet. Only a serving partition checks, because a killed predecessor may leave both entries.
expect_removal(Key, Fence, Before, Spec) ->
    case Before > 0 andalso Before =/= Fence andalso is_serving(find_gate(Key, Spec)) of
        true ->
            _ = erlang:send_after(?REMOVAL_MS, self(), {check_removed, Key, Before}),
            ok;
        false ->
            ok
    end.

check_removed(Key, Fence, [_, _ | _] = Fences, Spec) ->
    [_Current | Hidden] = barrel_p2p_entity_map_history:sort(Fences, Spec),
    case lists:member(Fence, Hidden) andalso not barrel_p2p_entity_map_history:is_disputed(Fences, Spec) of
        true -> barrel_p2p_entity_map_audit:check_hidden(Spec, Key, Fence);
        false -> ok
    end;
check_removed(_Key, _Fence, _AtMostOne, _Spec) ->
    ok.

list_fences(Index, Key) ->
    [Fence || {_, Fence} <- ets:lookup(Index, Key)].

find_gate(Key, #{name := Name, partitions := Size}) ->
    barrel_p2p_child_admission:find({ring, Name, Size}, erlang:phash2(Key, Size)).

%% A disputed key is checked when its history ends.
check_if_serving(Key, [_Highest, Fence] = Both, Spec) ->
    case is_serving(find_gate(Key, Spec)) andalso not barrel_p2p_entity_map_history:is_disputed(Both, Spec) of
        true -> barrel_p2p_entity_map_audit:check_hidden(Spec, Key, Fence);
        false -> ok
    end.

is_serving({ok, Gate}) -> barrel_p2p_child_admission:is_open(Gate);
is_serving(error) -> false.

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
        error -> barrel_p2p_entity_map_splits:note_entry(Entry, Spec)
    end.

add_history(History, Spec) ->
    Histories = lists:usort([History | barrel_p2p_entity_spec:fetch(histories, Spec)]),
    ok = barrel_p2p_entity_spec:publish(histories, Histories, Spec),
    barrel_p2p_entity_map_history:notify(Spec).

start_sync(#state{map = Map, sync = undefined, waiting = [_ | _] = Waiting} = State) ->
    Opened = reopen(State),
    Opened#state{sync = {barrel_p2p_spawn:linked(fun() -> sync(Map) end), Waiting}, waiting = []};
start_sync(State) ->
    State.

%% The map reports its own limits and disk errors.
sync(Map) ->
    case barrel_p2p_map:await(Map, infinity) of
        ok -> barrel_p2p_map_goal:fetch_from_all(barrel_p2p_map_sup:id(Map));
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
    ok = barrel_p2p_entity_spec:publish(histories, [], State#state.spec),
    Add = fun(Entry, _Value, ok) ->
        true = ets:insert(Index, select_entries([Entry])),
        note_history(Entry, State)
    end,
    ok = barrel_p2p_map:fold(Map, Add, ok),
    {ok, State#state{options = Options, source = Table}};
follow(error, _State) ->
    {error, no_such_map}.

select_entries(MapKeys) ->
    [Entry || {_Key, Fence} = Entry <- MapKeys, is_integer(Fence), barrel_p2p_fences:is_fence(abs(Fence))].
