%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The subscriber that runs on each node of the soak.
%%%
%%% It subscribes to all events and applies them to a snapshot of the tables. An event that changes nothing is a
%%% violation, and so is a snapshot that differs from the tables in a quiet cluster. Broadcasts are
%%% counted; the driver collects and resets the counts, so this process does not grow.
%%%
%%% The snapshot is one map of *items*: `{service, Name, Node}', `{member, Node}', `{peer,
%%% Node}', and `{value, Map, Key}' with a hash of the value.
-module(barrel_p2p_soak_subscriber).

%% API
-export([start/2, deliveries/0, compare/0]).
%% For tests
-export([new/1, event/2, wrong/1, items/1]).

-export_type([item/0, state/0]).

-type item() ::
    {service, barrel_p2p_services:name(), node()} | {member, node()} | {peer, node()} | {value, barrel_p2p_map:name(), term()}.

-record(state, {
    items :: #{item() => term()},
    deliveries = #{} :: #{Broadcast :: term() => pos_integer()},
    %% the latest violations, newest first
    wrong = [] :: [term()]
}).
-opaque state() :: #state{}.

-define(MAX_WRONG, 20).
-define(ANSWER_MS, 60000).

%%%===================================================================
%%% API, on the node
%%%===================================================================

%% @doc Starts the subscriber for these maps and for broadcasts with this tag.
-spec start([barrel_p2p_map:name()], Tag :: term()) -> ok.
start(Maps, Tag) ->
    Caller = self(),
    {Pid, Monitor} = spawn_monitor(fun() ->
        true = register(?MODULE, self()),
        State = subscribe_all(Maps, Tag),
        Caller ! {self(), listens},
        listen(State, Maps)
    end),
    receive
        {Pid, listens} ->
            true = erlang:demonitor(Monitor, [flush]),
            ok;
        {'DOWN', Monitor, process, Pid, Reason} ->
            error(Reason)
    end.

%% @doc Returns how often each broadcast arrived since the last call, and the violations since the start.
-spec deliveries() -> {#{term() => pos_integer()}, Wrong :: [term()]}.
deliveries() ->
    ask(deliveries).

%% @doc Returns the items that only the events produced, and those that only the tables have.
-spec compare() -> {OnlyInEvents :: [item()], OnlyInTables :: [item()]}.
compare() ->
    ask(compare).

ask(Question) ->
    Monitor = erlang:monitor(process, ?MODULE),
    ?MODULE ! {ask, Question, self(), Monitor},
    receive
        {Monitor, Answer} ->
            true = erlang:demonitor(Monitor, [flush]),
            Answer;
        {'DOWN', Monitor, process, _, Reason} ->
            error(Reason)
    after ?ANSWER_MS -> error(no_answer)
    end.

%%%===================================================================
%%% The subscriber
%%%===================================================================

%% A change between subscribing and reading the tables appears in both. The calls after the snapshot are
%% barriers: each writer has sent its events when it replies. Duplicates up to that point are ignored.
subscribe_all(Maps, Tag) ->
    ok = barrel_p2p:subscribe(),
    ok = barrel_p2p:subscribe_services(),
    [ok = barrel_p2p:subscribe_map(Map) || Map <- Maps],
    ok = barrel_p2p_plumtree:subscribe(self(), Tag),
    Before = snapshot(Maps),
    _ = gen_server:call(barrel_p2p_gossip, barrier),
    ok = barrel_p2p:subscribe(),
    ok = barrel_p2p:unregister_service({?MODULE, barrier}),
    [ok = barrel_p2p:subscribe_map(Map) || Map <- Maps],
    State = catch_up(new(Before)),
    State#state{wrong = []}.

catch_up(State) ->
    receive
        Event -> catch_up(event(Event, State))
    after 0 -> State
    end.

listen(State, Maps) ->
    receive
        {ask, deliveries, From, Ref} ->
            From ! {Ref, {State#state.deliveries, lists:reverse(State#state.wrong)}},
            listen(State#state{deliveries = #{}}, Maps);
        {ask, compare, From, Ref} ->
            {FromEvents, Shown} = {lists:sort(maps:to_list(State#state.items)), lists:sort(maps:to_list(snapshot(Maps)))},
            From ! {Ref, {FromEvents -- Shown, Shown -- FromEvents}},
            listen(State, Maps);
        Event ->
            listen(event(Event, State), Maps)
    end.

%% The items that the tables show now.
snapshot(Maps) ->
    Services = [
        {{service, Name, node(Pid)}, []}
     || Name <- barrel_p2p:list_services(), {Pid, _} <- barrel_p2p_services:entries(Name)
    ],
    Members = [{{member, Node}, []} || Node <- barrel_p2p:members(), Node =/= node()],
    Peers = [{{peer, Node}, []} || Node <- barrel_p2p:active_view()],
    Values = [{{value, Map, Key}, erlang:phash2(Value)} || Map <- Maps, {Key, Value} <- barrel_p2p:map_to_list(Map)],
    maps:from_list(Services ++ Members ++ Peers ++ Values).

%%%===================================================================
%%% Pure
%%%===================================================================

%% @private
-spec new(#{item() => term()}) -> state().
new(Items) ->
    #state{items = Items}.

%% @private
-spec event(term(), state()) -> state().
event({barrel_p2p_event, {node_up, Node}}, State) -> add_item({member, Node}, [], State);
event({barrel_p2p_event, {node_down, Node, _}}, State) -> remove_item({member, Node}, State);
event({barrel_p2p_event, {peer_up, Node}}, State) -> add_item({peer, Node}, [], State);
event({barrel_p2p_event, {peer_down, Node, _}}, State) -> remove_item({peer, Node}, State);
event({barrel_p2p_event, _}, State) -> State;
event({barrel_p2p_service_event, {service_registered, Name, Node}}, State) -> add_item({service, Name, Node}, [], State);
event({barrel_p2p_service_event, {service_unregistered, Name, Node}}, State) -> remove_item({service, Name, Node}, State);
event({barrel_p2p_service_event, {service_down, Name, Node, _}}, State) -> remove_item({service, Name, Node}, State);
event({barrel_p2p_service_event, {service_updated, Name, Node}}, State) -> expect_item({service, Name, Node}, State);
event({barrel_p2p_service_event, {service_conflict, _Name, _Node, _Holders}}, State) -> State;
event({barrel_p2p_map, Map, {put, Key, Value}}, State) -> add_item({value, Map, Key}, erlang:phash2(Value), State);
event({barrel_p2p_map, Map, {remove, Key}}, State) -> remove_item({value, Map, Key}, State);
event({plumtree_broadcast, {_Tag, {Id, _Padding}}}, #state{deliveries = Deliveries} = State) ->
    State#state{deliveries = maps:update_with(Id, fun(N) -> N + 1 end, 1, Deliveries)};
event(Other, State) ->
    wrong({unknown, Other}, State).

add_item(Item, Value, #state{items = Items} = State) ->
    case Items of
        #{Item := Value} -> wrong({added_twice, Item}, State);
        _ -> State#state{items = Items#{Item => Value}}
    end.

remove_item(Item, #state{items = Items} = State) ->
    case maps:take(Item, Items) of
        {_, Rest} -> State#state{items = Rest};
        error -> wrong({removed_twice, Item}, State)
    end.

expect_item(Item, #state{items = Items} = State) when is_map_key(Item, Items) -> State;
expect_item(Item, State) -> wrong({was_not_there, Item}, State).

wrong(What, #state{wrong = Wrong} = State) ->
    State#state{wrong = lists:sublist([{calendar:system_time_to_rfc3339(erlang:system_time(second)), What} | Wrong], ?MAX_WRONG)}.

%% @private
-spec wrong(state()) -> [term()].
wrong(#state{wrong = Wrong}) ->
    [What || {_, What} <- lists:reverse(Wrong)].

%% @private
-spec items(state()) -> #{item() => term()}.
items(#state{items = Items}) ->
    Items.
