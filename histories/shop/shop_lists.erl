%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The requests to entities, singletons and the children of a ring.
%%%
%%% The state of each is a list to which requests append their ids. An <em>order</em> deletes an entity.
%%% The process that serves a request records the state that it has found, so the checker knows which
%%% node has seen which updates. Every reply has the length of the new list and its last id.
-module(shop_lists).

%% API
-export([kinds/0, keys/1, all/0, large/0, is_entity/1, child_spec/1, call/2]).
-export([request/1, add/2, order/1, read_and_update/1, update_twice/1]).
-export([keep_busy/0, keep_singleton_busy/0, resign/0, read_all/1]).
%% For the timers and connectors
-export([stores/0, companion_name/2, companion_spec/3, call_companion/3]).
%% For the processes that have the lists
-export([apply_request/3, padding/1, summarize/1]).

-export_type([kind/0, name/0, request/0]).

-type kind() ::
    map_entities | raft_entities | database_entities | memory_entities | singleton | plain_singleton | ring.
-type name() :: {kind(), Key :: non_neg_integer()}.
-type request() ::
    {add, shop:id(), work()} | {set_tea, shop:id(), boolean()} | {read | order | crash, shop:id()} | read_all.
-type work() :: none | nested | {sleep, Ms :: pos_integer()}.

-define(IS_SINGLETON(Kind), (Kind =:= singleton orelse Kind =:= plain_singleton)).
-define(DATABASE, {'Elixir.BarrelP2P.EctoStore', 'Elixir.Shop.Repo'}).
-define(ENTITIES, 16).
%% The keys of the large entities. In a map they fill a dozen chunks of a sync, and in Raft two updates
%% of each make a snapshot due.
-define(FIRST_LARGE, 100).
-define(LAST_LARGE, 199).
-define(MAP_PADDING_BYTES, 8000).
-define(RAFT_PADDING_BYTES, 24000).
-define(ENTITY_PARTITIONS, 16).
-define(COMPANION_PARTITIONS, 6).
-define(RING_PARTITIONS, 6).
-define(CALL_MS, 30000).
%% About the time between two requests to a key, so that requests race with idle stops.
-define(IDLE_MS, 10000).
%% More than a stop without a drain waits for, which is twice the default of `shutdown'.
-define(BUSY_MS, 12000).
-define(BURST_CALLS, 100).
-define(SLOW_WORK_MS, 150).

-spec kinds() -> [kind()].
kinds() ->
    [map_entities, raft_entities, database_entities, memory_entities, singleton, plain_singleton, ring].

-spec all() -> [name()].
all() ->
    [{Kind, Key} || Kind <- kinds(), shop:has(Kind), Key <- keys(Kind)].

%% @doc Returns the entities that only the step `load' updates.
-spec large() -> [name()].
large() ->
    Stored = lists:filter(fun shop:has/1, [map_entities, raft_entities]),
    [{Kind, Key} || Kind <- Stored, Key <- lists:seq(?FIRST_LARGE, ?LAST_LARGE)].

%% @doc Returns the bytes that an entity saves beside its ids.
-spec padding(name()) -> binary().
padding({_Kind, Key}) when Key < ?FIRST_LARGE -> <<>>;
padding({map_entities, _Key}) -> binary:copy(<<"x">>, ?MAP_PADDING_BYTES);
padding({raft_entities, _Key}) -> binary:copy(<<"x">>, ?RAFT_PADDING_BYTES).

-spec is_entity(kind()) -> boolean().
is_entity(Kind) ->
    lists:member(Kind, [map_entities, raft_entities, database_entities, memory_entities]).

-spec keys(kind()) -> [non_neg_integer()].
keys(Kind) when ?IS_SINGLETON(Kind) -> [0];
keys(ring) -> lists:seq(0, ?RING_PARTITIONS - 1);
keys(_Entities) -> lists:seq(0, ?ENTITIES - 1).

-spec child_spec(kind()) -> supervisor:child_spec().
child_spec(singleton) ->
    Start = {shop_child, start_link, [singleton, 0]},
    barrel_p2p_singleton:child_spec(shop:options(#{name => singleton, start => Start}, #{quorum => majority}));
child_spec(plain_singleton) ->
    Start = {shop_child, start_link, [plain_singleton, 0]},
    barrel_p2p_singleton:child_spec(#{name => plain_singleton, start => Start, quorum => none});
child_spec(ring) ->
    barrel_p2p_shard_children:child_spec(#{
        ring => ring,
        partitions => ?RING_PARTITIONS,
        start => {shop_child, start_link, [ring]},
        start_timeout => 3000,
        backoff => {100, 2000}
    });
child_spec(map_entities) ->
    Module =
        case shop:has(merge) of
            true -> shop_merging_entity;
            false -> shop_entity
        end,
    entity_spec(#{name => map_entities, module => Module, store => {map, entity_states}, idle => ?IDLE_MS});
child_spec(memory_entities) ->
    entity_spec(#{name => memory_entities, store => memory, idle => ?IDLE_MS});
child_spec(database_entities) ->
    entity_spec(#{name => database_entities, store => ?DATABASE});
child_spec(raft_entities) ->
    entity_spec(#{name => raft_entities, store => {raft, shop}}).

entity_spec(Options) ->
    Defaults = #{module => shop_entity, partitions => ?ENTITY_PARTITIONS},
    barrel_p2p_entity:child_spec(maps:merge(Defaults, Options)).

%% @doc Returns the kinds of entities whose store also has the timers and connectors. The previous release has neither.
-spec stores() -> [kind()].
stores() ->
    [Kind || shop:setting(build) =:= current, Kind <- kinds(), is_entity(Kind), shop:has(Kind)].

%% @doc Returns the name of the timers or connectors in the store of a kind.
-spec companion_name(kind(), timers | connectors) -> atom().
companion_name(Kind, Feature) ->
    list_to_atom(lists:concat([Kind, "_", Feature])).

-spec companion_spec(kind(), timers | connectors, Options :: map()) -> supervisor:child_spec().
companion_spec(Kind, Feature, Options) ->
    Name = companion_name(Kind, Feature),
    Store =
        case Kind of
            map_entities -> {map, Name};
            raft_entities -> {raft, shop};
            database_entities -> ?DATABASE;
            memory_entities -> memory
        end,
    barrel_p2p_entity:child_spec(Options#{name => Name, store => Store, partitions => ?COMPANION_PARTITIONS}).

-spec call_companion(timers | connectors, {kind(), term()}, Request :: term()) -> term().
call_companion(Feature, {Kind, _} = Key, Request) ->
    barrel_p2p_entity:call(companion_name(Kind, Feature), Key, Request, ?CALL_MS).

%% @doc Sends a random request to a list or a counter of this kind.
-spec request(kind()) -> ok.
request(Kind) ->
    Name = shop:pick([{Kind, Key} || Key <- keys(Kind)] ++ shop_counters:list(Kind)),
    case {shop_counters:is_counter(Name), rand:uniform(3)} of
        {true, 1} -> shop_counters:read(Name);
        {true, _} -> shop_counters:increment(Name);
        {false, _} -> request_list(Name)
    end.

request_list({Kind, _Key} = List) ->
    case {rand:uniform(100), is_entity(Kind)} of
        {Percent, _} when Percent =< 2 -> send(crash, List, fun(Id) -> call(List, {crash, Id}) end);
        {Percent, true} when Percent =< 16 -> set_tea(List);
        {Percent, _} when Percent =< 30 -> read(List);
        {Percent, true} when Percent =< 40 -> cast(List);
        _ -> update(List)
    end.

%% @doc In a cart, a request for the tea often takes the place of the read.
-spec read_and_update(name()) -> ok.
read_and_update({Kind, _Key} = List) ->
    case {is_entity(Kind), rand:uniform(3)} of
        {true, Third} when Third > 1 -> set_tea(List);
        _ -> read(List)
    end,
    update(List).

%% @doc The first update takes some time, and the second begins when it is saved.
-spec update_twice(name()) -> ok.
update_twice(List) ->
    add(List, shop:pick([none, nested, {sleep, rand:uniform(?SLOW_WORK_MS)}])),
    update(List).

%% After an order, the customer begins a new cart or does not.
update({Kind, _Key} = List) ->
    case {rand:uniform(100), is_entity(Kind)} of
        {Percent, _} when Percent =< 15 ->
            add(List, nested);
        {Percent, true} when Percent =< 19 ->
            order(List);
        {Percent, true} when Percent =< 25 ->
            order(List),
            add(List, none);
        _ ->
            add(List, none)
    end.

%% @doc Gives one child of the ring a long call, and another one a burst of calls.
-spec keep_busy() -> ok.
keep_busy() ->
    Key = shop:pick(keys(ring)),
    Neighbour = (Key + 1) rem ?RING_PARTITIONS,
    Calls = [{Key, ?BUSY_MS} | lists:duplicate(?BURST_CALLS, {Neighbour, ?BUSY_MS div ?BURST_CALLS})],
    _ = shop:in_parallel(fun({Partition, Ms}) -> add({ring, Partition}, {sleep, Ms}) end, Calls),
    ok.

%% @doc Gives the singleton with a quorum a call that outlasts its lease, if this node leads.
-spec keep_singleton_busy() -> ok.
keep_singleton_busy() ->
    case barrel_p2p:is_leader(singleton) of
        true -> add({singleton, 0}, {sleep, ?BUSY_MS});
        false -> ok
    end.

%% @doc Moves the singletons of this node.
-spec resign() -> ok.
resign() ->
    Led = lists:filter(fun barrel_p2p:is_leader/1, [singleton, plain_singleton]),
    lists:foreach(fun barrel_p2p:resign/1, Led).

%% @doc Returns the ids of each list, the newest first, and the count of each counter.
-spec read_all(small | large) -> [{name(), {ok, [shop:id()] | non_neg_integer()} | {error, term()}}].
read_all(small) -> read_each(all() ++ shop_counters:all());
read_all(large) -> read_each(large()).

read_each(Lists) ->
    shop:in_parallel(fun(List) -> {List, read_current(List)} end, Lists).

%% An entity that has missed a write to the database fails once, and then loads its key again.
read_current({database_entities, _Key} = List) ->
    case read_state(List) of
        {error, {save_failed, conflict}} -> read_state(List);
        Result -> Result
    end;
read_current(List) ->
    read_state(List).

read_state(List) ->
    try
        call(List, read_all)
    catch
        exit:{Reason, _Location} -> {error, Reason}
    end.

read(List) ->
    send(read, List, fun(Id) -> call(List, {read, Id}) end).

set_tea(List) ->
    {Action, HasTea} = shop:pick([{add_tea, true}, {remove_tea, false}]),
    send(Action, List, fun(Id) -> call(List, {set_tea, Id, HasTea}) end).

-spec order(name()) -> ok.
order(List) ->
    send(order, List, fun(Id) -> call(List, {order, Id}) end).

-spec add(name(), work()) -> ok.
add(List, Work) ->
    send(add, List, fun(Id) -> call(List, {add, Id, Work}) end).

cast({Kind, _Key} = List) ->
    send(cast, List, fun(Id) -> barrel_p2p_entity:cast(Kind, List, {add, Id, none}) end).

send(Action, List, Run) ->
    {_Id, _Result} = shop_journal:request({Action, List}, Run),
    ok.

-spec call(name(), request() | shop_counters:request()) -> term().
call({Kind, _Key}, Request) when ?IS_SINGLETON(Kind) ->
    barrel_p2p_singleton:call(Kind, Request, ?CALL_MS);
call({ring, Partition}, Request) ->
    barrel_p2p_shard_children:call(ring, find_key(Partition, 0), Request, 2 * ?CALL_MS);
call({Kind, _Key} = List, Request) ->
    barrel_p2p_entity:call(Kind, List, Request, ?CALL_MS).

find_key(Partition, Key) ->
    case erlang:phash2(Key, ?RING_PARTITIONS) of
        Partition -> Key;
        _ -> find_key(Partition, Key + 1)
    end.

%% @doc Returns the reply and the new ids, the newest first.
-spec apply_request(request(), name(), [shop:id()]) -> {{ok, term()}, [shop:id()]}.
apply_request({add, Id, Work}, List, Ids) ->
    shop_journal:record({served, Id, Ids}),
    work(Work, List),
    record_work(Work, Id),
    {{ok, summarize([Id | Ids])}, [Id | Ids]};
apply_request({read, Id}, _List, Ids) ->
    shop_journal:record({served, Id, Ids}),
    {{ok, summarize(Ids)}, Ids};
apply_request({order, Id}, {Kind, _Key} = List, Ids) ->
    shop_journal:record({served, Id, Ids}),
    ok = barrel_p2p_entity:delete(Kind, List),
    {{ok, summarize(Ids)}, Ids};
apply_request(read_all, _List, Ids) ->
    {{ok, Ids}, Ids};
apply_request({crash, Id}, _List, Ids) ->
    shop_journal:record({served, Id, Ids}),
    exit(planned_crash).

%% The save begins only after the work.
record_work(none, _Id) -> ok;
record_work(_Work, Id) -> shop_journal:record({worked, Id}).

%% @doc Returns the reply of a request that leaves these ids.
-spec summarize([shop:id()]) -> {non_neg_integer(), Last :: shop:id() | none}.
summarize([]) -> {0, none};
summarize([Last | _] = Ids) -> {length(Ids), Last}.

%% A list calls only the one before it, so the calls have no cycle.
work(nested, {Kind, Key}) when Key > 0 ->
    Callee = {Kind, Key - 1},
    send(nested_add, Callee, fun(Id) -> call(Callee, {add, Id, none}) end);
work({sleep, Ms}, _List) ->
    timer:sleep(Ms);
work(_Work, _List) ->
    ok.
