%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens the map of a kind of entities, syncs it for starting partitions, and knows the fences
%%% under which each key has entries.
%%%
%%% The process of the map sends its events before it confirms a write or a sync. So a call to this
%%% process sees all that the caller has waited for.
-module(barrel_p2p_entity_map_index).
-behaviour(gen_server).

%% API
-export([start_link/1, prepare/1, fences/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-record(state, {
    spec :: barrel_p2p_entity_host:spec(),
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

%% @doc Starts the process. A map that is not open gets `persist', unless the node has no name.
-spec start_link(barrel_p2p_entity_host:spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

%% @doc Sends the caller `{barrel_p2p_entity_map_index, prepared}' when this node has what each
%% reachable replica has now.
-spec prepare(Index :: pid()) -> ok.
prepare(Index) ->
    gen_server:cast(Index, {prepare, self()}).

%% @doc Returns the fences of a key, the highest first. Exits with `no_such_map' if the map was closed.
-spec fences(Index :: pid(), barrel_p2p_entity:key()) -> [barrel_p2p_fences:fence()].
fences(Index, Key) ->
    case gen_server:call(Index, {fences, Key}, infinity) of
        {ok, Fences} -> lists:reverse(lists:sort(Fences));
        {error, Reason} -> exit(Reason)
    end.

-spec init(barrel_p2p_entity_host:spec()) -> {ok, #state{}} | {stop, term()}.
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
        true -> {reply, {ok, [Fence || {_, Fence} <- ets:lookup(Index, Key)]}, State};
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
    {noreply, State};
handle_info({barrel_p2p_map, _, {remove, {_, _} = Entry}}, #state{index = Index} = State) ->
    true = ets:delete_object(Index, Entry),
    {noreply, State};
handle_info({'EXIT', Sync, normal}, #state{sync = {Sync, Served}} = State) ->
    lists:foreach(fun(Pid) -> Pid ! {?MODULE, prepared} end, Served),
    {noreply, start_sync(State#state{sync = undefined})};
handle_info({'EXIT', Sync, _Reason}, #state{sync = {Sync, Served}, waiting = Waiting} = State) ->
    _ = erlang:send_after(?RETRY_MS, self(), retry),
    {noreply, State#state{sync = undefined, waiting = Served ++ Waiting}};
handle_info(retry, State) ->
    {noreply, start_sync(State)};
handle_info(_Message, State) ->
    {noreply, State}.

%% A serving partition has the writes of its predecessors. So an entry that arrives only now is either
%% its own, or one that it has not read.
check_order({_Key, 0}, _State) ->
    ok;
check_order({Key, Fence}, #state{spec = Spec, index = Index}) ->
    Highest = lists:max([0 | [Other || {_, Other} <- ets:lookup(Index, Key)]]),
    case find_gate(Key, Spec) of
        {ok, Gate} when Fence >= Highest ->
            barrel_p2p_admission:child(Gate) ! {?MODULE, {written, Key, Fence, Highest}},
            ok;
        {ok, Gate} ->
            report_if_serving(Gate, Key, Spec);
        error ->
            ok
    end.

find_gate(Key, #{name := Name, partitions := Size}) ->
    barrel_p2p_admission:find({ring, Name, Size}, erlang:phash2(Key, Size)).

report_if_serving(Gate, Key, Spec) ->
    case barrel_p2p_admission:is_open(Gate) of
        true -> barrel_p2p_entity_stats:record_loss(Spec, Key, unread_write);
        false -> ok
    end.

start_sync(#state{map = Map, sync = undefined, waiting = [_ | _] = Waiting} = State) ->
    Opened = reopen(State),
    Opened#state{sync = {spawn_link(fun() -> sync(Map) end), Waiting}, waiting = []};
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
    true = ets:insert(Index, select_entries(barrel_p2p_map:keys(Map))),
    {ok, State#state{options = Options, source = Table}};
follow(error, _State) ->
    {error, no_such_map}.

select_entries(MapKeys) ->
    [Entry || {_Key, Fence} = Entry <- MapKeys, barrel_p2p_fences:is_fence(Fence)].
