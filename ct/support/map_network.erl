%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Three replicas of a map on one node, and the network between them, for `map_orders_SUITE'.
%%%
%%% Each replica is a real map with real entities. This server takes the place of the gossip between the
%%% maps, so that it can deliver any part of the changes in any order. It follows `barrel_ormap': the last
%%% writer wins, an exact removal has the stamp of its value, and a reset drops each value that the peer has
%%% applied and does not hold. A process belongs to the replica of its group leader.
%%%
%%% The replicas have the names of their maps, and all draw the same random number for a fence.
-module(map_network).
-behaviour(gen_server).

%% In the test
-export([install/0, start_link/1, stop/0, enter/1, put_everywhere/2]).
-export([set_sides/1, cut_unnoticed/1, deliver/3, reset/3, collect/1, sync/1, protect/1, unprotected/0]).
%% In the processes of a replica
-export([dispatch/3]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2]).

-record(entry, {
    %% a removal follows the value with its stamp
    order :: {Stamp :: integer(), 0 | 1},
    id :: integer(),
    %% the operations that it has replaced
    replaced :: [integer()],
    content :: {value, term()} | removed
}).

-record(replica, {
    entries = #{} :: #{MapKey :: term() => #entry{}},
    applied = #{} :: #{Id :: integer() => []},
    %% the keys of the map whose value a reset has dropped, although the peer has a later one
    overwritten = [] :: [term()]
}).

-record(state, {
    replicas :: #{atom() => #replica{}},
    sides :: [[atom()]],
    %% this replica is cut off in its next write, and notices that at the end of the write
    doomed = none :: atom(),
    %% the keys of which each majority must have a state, and those for which that has failed
    protected = [] :: [term()],
    unprotected = [] :: [term()]
}).

%% The functions through which the store reaches other nodes.
-define(SEAMS, [
    {barrel_p2p_map, [{write, 3}, {write_with_copies, 3}]},
    {barrel_p2p_map_versions, [{send, 2}, {get_stamped, 2}]},
    {barrel_p2p_map_copies, [{await_everywhere, 4}]},
    {barrel_p2p_entity_map_survey, [{writers, 0}]},
    {barrel_p2p_entity_map_rank, [{next_fence, 4}]},
    {barrel_p2p_map_goal, [{fetch_from_all, 1}]},
    {barrel_p2p_voters, [{standing, 0}, {unreachable, 0}, {count, 0}]}
]).

%%%===================================================================
%%% In the test
%%%===================================================================

%% @doc Replaces the modules of the seams on this node. Call it before the application starts.
install() ->
    lists:foreach(fun install/1, ?SEAMS).

install({Module, Functions}) ->
    {Module, Beam, File} = code:get_object_code(Module),
    {ok, {Module, [{abstract_code, {_, Forms}}]}} = beam_lib:chunks(Beam, [abstract_code]),
    {ok, Module, Binary} = compile:forms([wrap(Form, Functions) || Form <- Forms]),
    {module, Module} = code:load_binary(Module, File, Binary).

%% f(A, B) -> map_network:dispatch(f, [A, B], fun <the original clauses> end).
wrap({function, At, Name, Arity, Clauses} = Form, Functions) ->
    Variables = [{var, At, list_to_atom("Seam" ++ integer_to_list(N))} || N <- lists:seq(1, Arity)],
    List = lists:foldr(fun(Head, Tail) -> {cons, At, Head, Tail} end, {nil, At}, Variables),
    Dispatch = {remote, At, {atom, At, ?MODULE}, {atom, At, dispatch}},
    Call = {call, At, Dispatch, [{atom, At, Name}, List, {'fun', At, {clauses, Clauses}}]},
    case lists:member({Name, Arity}, Functions) of
        true -> {function, At, Name, Arity, [{clause, At, Variables, [], [Call]}]};
        false -> Form
    end;
wrap(Form, _Functions) ->
    Form.

start_link(Maps) ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, Maps, []).

stop() ->
    gen_server:stop(?MODULE).

%% @doc Makes the caller, and all processes that it starts, part of a replica.
enter(Map) ->
    true = group_leader(self(), self()),
    true = ets:insert(?MODULE, {self(), Map}),
    ok.

%% @doc Writes an entry as a former node, whose write has reached all replicas.
put_everywhere(MapKey, Value) -> call({put_everywhere, MapKey, Value}).

set_sides(Sides) -> call({set_sides, Sides}).

cut_unnoticed(Map) -> call({cut_unnoticed, Map}).

%% @doc Delivers about this share of the entries that `To' lacks.
deliver(From, To, Share) -> call({deliver, From, To, choose(Share)}).

%% @doc Drops about this share of the values that a reset drops.
reset(From, To, Share) -> call({reset, From, To, choose(Share)}).

%% @doc Forgets the removals of a replica.
collect(Map) -> call({collect, Map}).

%% @doc Gives a replica all that its side has.
sync(Map) -> call({Map, fetch_from_all, [Map]}).

%% @doc From now on, each majority must have a state of this key after every change.
protect(Key) -> call({protect, Key}).

unprotected() -> call(unprotected).

choose(Share) ->
    Salt = rand:uniform(1 bsl 32),
    fun(Id) -> erlang:phash2({Salt, Id}, 1000) < Share * 1000 end.

call(Request) ->
    gen_server:call(?MODULE, Request, infinity).

%%%===================================================================
%%% The seams
%%%===================================================================

dispatch(Function, Arguments, Original) ->
    case find_replica() of
        {ok, Map} -> dispatch_in(Map, Function, Arguments, Original);
        error -> apply(Original, Arguments)
    end.

dispatch_in(_Map, next_fence, [Floor, Standing, Writers, _Random], Original) ->
    Original(Floor, Standing, Writers, 0);
dispatch_in(Map, Function, [Other | _] = Arguments, Original) when is_atom(Other), Other =/= Map ->
    true = lists:member(Function, [write, write_with_copies]),
    apply(Original, Arguments);
dispatch_in(Map, Function, Arguments, _Original) ->
    call({Map, Function, Arguments}).

find_replica() ->
    try ets:lookup(?MODULE, group_leader()) of
        [{_, Map}] -> {ok, Map};
        [] -> error
    catch
        error:badarg -> error
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

init(Maps) ->
    _ = ets:new(?MODULE, [named_table, public]),
    {ok, #state{replicas = maps:from_keys(Maps, #replica{}), sides = [Maps]}}.

handle_call({put_everywhere, MapKey, Value}, _From, #state{sides = [[Map | _]]} = State) ->
    Written = write(Map, {put, term_to_binary(MapKey), term_to_binary(Value)}, State),
    {reply, ok, copy(Map, [MapKey], Written)};
handle_call({set_sides, Sides}, _From, State) ->
    {reply, ok, State#state{sides = Sides, doomed = none}};
handle_call({cut_unnoticed, Map}, _From, State) ->
    {reply, ok, State#state{doomed = Map}};
handle_call({deliver, From, To, IsChosen}, _From, State) ->
    {reply, ok, deliver(From, To, fun(_MapKey, Id) -> IsChosen(Id) end, State)};
handle_call({reset, From, To, IsChosen}, _From, State) ->
    {reply, ok, reset(From, To, IsChosen, State)};
handle_call({collect, Map}, _From, State) ->
    #replica{entries = Entries} = Replica = replica(Map, State),
    Values = maps:filter(fun(_, #entry{content = Content}) -> Content =/= removed end, Entries),
    {reply, ok, set_replica(Map, Replica#replica{entries = Values}, State)};
handle_call({protect, Key}, _From, #state{protected = Protected} = State) ->
    {reply, ok, State#state{protected = lists:usort([Key | Protected])}};
handle_call(unprotected, _From, State) ->
    {reply, State#state.unprotected, State};
handle_call({_Map, count, []}, _From, State) ->
    {reply, map_size(State#state.replicas), State};
handle_call({Map, writers, []}, _From, State) ->
    {reply, {Map, maps:keys(State#state.replicas) -- [Map]}, State};
handle_call({Map, standing, []}, _From, State) ->
    case peers(Map, State) of
        [] -> {reply, minority, State};
        _ -> {reply, majority, State}
    end;
handle_call({Map, unreachable, []}, _From, State) ->
    {reply, maps:keys(State#state.replicas) -- [Map | peers(Map, State)], State};
handle_call({Map, fetch_from_all, _}, _From, State) ->
    {reply, ok, lists:foldl(fun(Peer, Acc) -> fetch(Peer, Map, Acc) end, State, peers(Map, State))};
handle_call({Map, get_stamped, [_, MapKeys]}, _From, State) ->
    Entries = maps:to_list(maps:with(MapKeys, (replica(Map, State))#replica.entries)),
    Stamped = [{MapKey, {Value, Stamp}} || {MapKey, #entry{order = {Stamp, _}, content = {value, Value}}} <- Entries],
    {reply, maps:from_list(Stamped), State};
handle_call({Map, await_everywhere, [_, MapKeys | _]}, _From, State) ->
    {reply, MapKeys, copy(Map, MapKeys, State)};
handle_call({Map, write_with_copies, [_, {_, Bytes, _} = Write | _]}, _From, State) ->
    Written = write(Map, Write, maybe_cut(Map, State)),
    {reply, ok, copy(Map, [binary_to_term(Bytes)], Written)};
handle_call({Map, _WriteOrSend, [_, Write | _]}, _From, State) ->
    {reply, ok, write(Map, Write, State)}.

handle_cast(_Message, State) ->
    {noreply, State}.

%%%===================================================================
%%% The replicas
%%%===================================================================

replica(Map, #state{replicas = Replicas}) ->
    map_get(Map, Replicas).

set_replica(Map, Replica, #state{replicas = Replicas} = State) ->
    check_majorities(State#state{replicas = Replicas#{Map := Replica}}).

peers(Map, #state{sides = Sides}) ->
    [Peer || Side <- Sides, lists:member(Map, Side), Peer <- Side, Peer =/= Map].

maybe_cut(Map, #state{doomed = Map, sides = Sides} = State) ->
    State#state{doomed = none, sides = [[Map] | [Side -- [Map] || Side <- Sides]]};
maybe_cut(_Map, State) ->
    State.

write(Map, {Operation, KeyBytes, Argument}, State) ->
    MapKey = binary_to_term(KeyBytes),
    Id = erlang:unique_integer([positive, monotonic]),
    Old = maps:get(MapKey, (replica(Map, State))#replica.entries, none),
    New = #entry{order = {Id, 0}, id = Id, replaced = list_ids(Old), content = removed},
    case {Operation, Argument, Old} of
        {put, Bytes, _} ->
            apply_entry(Map, MapKey, New#entry{content = {value, binary_to_term(Bytes)}}, State);
        {remove, {exactly, Write}, #entry{order = {Stamp, _}, content = {value, Value}}} ->
            case Write =:= Stamp orelse Write =:= barrel_p2p_term:encode(Value) of
                true -> apply_entry(Map, MapKey, New#entry{order = {Stamp, 1}}, State);
                false -> State
            end;
        {remove, _Mode, #entry{content = {value, _}}} ->
            apply_entry(Map, MapKey, New, State);
        {remove, _Mode, _NoValue} ->
            State
    end.

list_ids(none) -> [];
list_ids(#entry{id = Id, replaced = Replaced}) -> [Id | Replaced].

apply_entry(Map, MapKey, #entry{order = Order, content = Content} = Entry, State) ->
    #replica{entries = Entries, applied = Applied} = Before = replica(Map, State),
    Replica = Before#replica{applied = maps:merge(Applied, maps:from_keys(list_ids(Entry), []))},
    case Entries of
        #{MapKey := #entry{order = Later}} when Later >= Order ->
            set_replica(Map, Replica, State);
        _ ->
            ok = show(Map, MapKey, Content),
            Overwritten = lists:delete(MapKey, Replica#replica.overwritten),
            set_replica(Map, Replica#replica{entries = Entries#{MapKey => Entry}, overwritten = Overwritten}, State)
    end.

show(Map, MapKey, {value, Value}) -> barrel_p2p_map:put(Map, MapKey, Value);
show(Map, MapKey, removed) -> barrel_p2p_map:remove(Map, MapKey).

copy(Map, MapKeys, State) ->
    IsChosen = fun(MapKey, _Id) -> lists:member(MapKey, MapKeys) end,
    lists:foldl(fun(Peer, Acc) -> deliver(Map, Peer, IsChosen, Acc) end, State, peers(Map, State)).

fetch(From, To, State) ->
    Reset = reset(From, To, fun(_Id) -> true end, State),
    Fetched = deliver(From, To, fun(_MapKey, _Id) -> true end, Reset),
    #replica{applied = Theirs} = replica(From, Fetched),
    #replica{applied = Own} = Replica = replica(To, Fetched),
    set_replica(To, Replica#replica{applied = maps:merge(Own, Theirs)}, Fetched).

deliver(From, To, IsChosen, State) ->
    #replica{applied = Applied} = replica(To, State),
    Lacked = [
        {erlang:phash2(Id), MapKey, Entry}
     || {MapKey, #entry{id = Id} = Entry} <- maps:to_list((replica(From, State))#replica.entries),
        not is_map_key(Id, Applied),
        IsChosen(MapKey, Id)
    ],
    lists:foldl(fun({_, MapKey, Entry}, Acc) -> apply_entry(To, MapKey, Entry, Acc) end, State, lists:sort(Lacked)).

reset(From, To, IsChosen, State) ->
    #replica{entries = Theirs, applied = Applied} = replica(From, State),
    Dead = [
        {MapKey, maps:get(MapKey, Theirs, none)}
     || {MapKey, #entry{id = Id, content = {value, _}}} <- maps:to_list((replica(To, State))#replica.entries),
        is_map_key(Id, Applied),
        not is_held(Id, maps:get(MapKey, Theirs, none)),
        IsChosen(Id)
    ],
    IsLost = fun(MapKey) -> lists:member(MapKey, (replica(From, State))#replica.overwritten) end,
    lists:foldl(fun({MapKey, Later}, Acc) -> drop(To, MapKey, is_value(Later) orelse IsLost(MapKey), Acc) end, State, Dead).

is_held(Id, #entry{id = Id}) -> true;
is_held(_Id, _Other) -> false.

is_value(#entry{content = {value, _}}) -> true;
is_value(_Other) -> false.

drop(Map, MapKey, IsOverwritten, State) ->
    #replica{entries = Entries, overwritten = Overwritten} = Replica = replica(Map, State),
    ok = show(Map, MapKey, removed),
    Dropped = Replica#replica{entries = maps:remove(MapKey, Entries)},
    case IsOverwritten of
        true -> set_replica(Map, Dropped#replica{overwritten = [MapKey | Overwritten]}, State);
        false -> set_replica(Map, Dropped, State)
    end.

%% A value that a reset has dropped before its overwrite counts here, because no store can keep it. The
%% suite checks that such a key does not look new.
check_majorities(#state{replicas = Replicas, protected = Protected, unprotected = Before} = State) ->
    CountHolders = fun(Key) -> length([Map || {Map, Replica} <- maps:to_list(Replicas), has_state(Key, Replica)]) end,
    Lacked = [Key || Key <- Protected, 2 * CountHolders(Key) < map_size(Replicas)],
    State#state{unprotected = lists:usort(Lacked ++ Before)}.

has_state(Key, #replica{entries = Entries, overwritten = Overwritten}) ->
    MapKeys = [MapKey || {MapKey, Entry} <- maps:to_list(Entries), is_value(Entry)],
    lists:any(fun(MapKey) -> is_state_of(Key, MapKey) end, MapKeys ++ Overwritten).

is_state_of(Key, {Key, Fence}) -> Fence > 0;
is_state_of(_Key, _MapKey) -> false.
