%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What a subscriber on a node of the soak is told.
%%%
%%% It subscribes to everything, and keeps the picture that the events draw. An event that changes
%%% nothing in it is wrong, and so is a picture that is not that of the tables when all is quiet.
%%% Broadcasts are counted until the driver takes the counts, so that nothing grows here.
%%%
%%% The picture is one map of *items*: `{service, Name, Node}', `{member, Node}', `{peer,
%%% Node}', and `{value, Map, Key}' with a hash of the value.
-module(barrel_p2p_soak_ear).

%% API
-export([start/2, heard/0, compare/0]).
%% For tests
-export([new/1, event/2, wrong/1, items/1]).

-export_type([item/0, ear/0]).

-type item() ::
    {service, barrel_p2p_services:name(), node()} | {member, node()} | {peer, node()} | {value, barrel_p2p_map:name(), term()}.

-record(ear, {
    items :: #{item() => term()},
    heard = #{} :: #{Broadcast :: term() => pos_integer()},
    %% the youngest first; more than a few of them say nothing new
    wrong = [] :: [term()]
}).
-opaque ear() :: #ear{}.

-define(MAX_WRONG, 20).
-define(ANSWER_MS, 60000).

%%%===================================================================
%%% API, on the node
%%%===================================================================

%% @doc Begins to listen to these maps, and to broadcasts with this tag.
-spec start([barrel_p2p_map:name()], Tag :: term()) -> ok.
start(Maps, Tag) ->
    Caller = self(),
    {Pid, Monitor} = spawn_monitor(fun() ->
        true = register(?MODULE, self()),
        Ear = begin_to_listen(Maps, Tag),
        Caller ! {self(), listens},
        listen(Ear, Maps)
    end),
    receive
        {Pid, listens} ->
            true = erlang:demonitor(Monitor, [flush]),
            ok;
        {'DOWN', Monitor, process, Pid, Reason} ->
            error(Reason)
    end.

%% @doc How often each broadcast came since this was asked last, and what was wrong since the beginning.
-spec heard() -> {#{term() => pos_integer()}, Wrong :: [term()]}.
heard() ->
    ask(heard).

%% @doc What events have told that the tables do not show, and what they show that was not told.
-spec compare() -> {NotShown :: [item()], NotTold :: [item()]}.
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

%% Between the subscription and the look at the tables the same change may be in both. Whoever
%% writes them has sent its events when it answers: after that, nothing comes twice.
begin_to_listen(Maps, Tag) ->
    ok = barrel_p2p:subscribe(),
    ok = barrel_p2p:subscribe_services(),
    [ok = barrel_p2p:subscribe_map(Map) || Map <- Maps],
    ok = barrel_p2p_plumtree:subscribe(self(), Tag),
    Before = picture(Maps),
    _ = gen_server:call(barrel_p2p_gossip, barrier),
    ok = barrel_p2p:subscribe(),
    ok = barrel_p2p:unregister_service({?MODULE, barrier}),
    [ok = barrel_p2p:subscribe_map(Map) || Map <- Maps],
    Ear = catch_up(new(Before)),
    Ear#ear{wrong = []}.

catch_up(Ear) ->
    receive
        Event -> catch_up(event(Event, Ear))
    after 0 -> Ear
    end.

listen(Ear, Maps) ->
    receive
        {ask, heard, From, Ref} ->
            From ! {Ref, {Ear#ear.heard, lists:reverse(Ear#ear.wrong)}},
            listen(Ear#ear{heard = #{}}, Maps);
        {ask, compare, From, Ref} ->
            {Told, Shown} = {lists:sort(maps:to_list(Ear#ear.items)), lists:sort(maps:to_list(picture(Maps)))},
            From ! {Ref, {Told -- Shown, Shown -- Told}},
            listen(Ear, Maps);
        Event ->
            listen(event(Event, Ear), Maps)
    end.

%% What the tables show now.
picture(Maps) ->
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
-spec new(#{item() => term()}) -> ear().
new(Items) ->
    #ear{items = Items}.

%% @private
-spec event(term(), ear()) -> ear().
event({barrel_p2p_event, {node_up, Node}}, Ear) -> came({member, Node}, [], Ear);
event({barrel_p2p_event, {node_down, Node, _}}, Ear) -> went({member, Node}, Ear);
event({barrel_p2p_event, {peer_up, Node}}, Ear) -> came({peer, Node}, [], Ear);
event({barrel_p2p_event, {peer_down, Node, _}}, Ear) -> went({peer, Node}, Ear);
event({barrel_p2p_event, _}, Ear) -> Ear;
event({barrel_p2p_service_event, {service_registered, Name, Node}}, Ear) -> came({service, Name, Node}, [], Ear);
event({barrel_p2p_service_event, {service_unregistered, Name, Node}}, Ear) -> went({service, Name, Node}, Ear);
event({barrel_p2p_service_event, {service_down, Name, Node, _}}, Ear) -> went({service, Name, Node}, Ear);
event({barrel_p2p_service_event, {service_updated, Name, Node}}, Ear) -> there({service, Name, Node}, Ear);
event({barrel_p2p_map, Map, {put, Key, Value}}, Ear) -> came({value, Map, Key}, erlang:phash2(Value), Ear);
event({barrel_p2p_map, Map, {remove, Key}}, Ear) -> went({value, Map, Key}, Ear);
event({plumtree_broadcast, {_Tag, {Id, _Padding}}}, #ear{heard = Heard} = Ear) ->
    Ear#ear{heard = maps:update_with(Id, fun(N) -> N + 1 end, 1, Heard)};
event(Other, Ear) ->
    wrong({unknown, Other}, Ear).

came(Item, Value, #ear{items = Items} = Ear) ->
    case Items of
        #{Item := Value} -> wrong({came_twice, Item}, Ear);
        _ -> Ear#ear{items = Items#{Item => Value}}
    end.

went(Item, #ear{items = Items} = Ear) ->
    case maps:take(Item, Items) of
        {_, Rest} -> Ear#ear{items = Rest};
        error -> wrong({went_twice, Item}, Ear)
    end.

there(Item, #ear{items = Items} = Ear) when is_map_key(Item, Items) -> Ear;
there(Item, Ear) -> wrong({was_not_there, Item}, Ear).

wrong(What, #ear{wrong = Wrong} = Ear) ->
    Ear#ear{wrong = lists:sublist([{calendar:system_time_to_rfc3339(erlang:system_time(second)), What} | Wrong], ?MAX_WRONG)}.

%% @private
-spec wrong(ear()) -> [term()].
wrong(#ear{wrong = Wrong}) ->
    [What || {_, What} <- lists:reverse(Wrong)].

%% @private
-spec items(ear()) -> #{item() => term()}.
items(#ear{items = Items}) ->
    Items.
