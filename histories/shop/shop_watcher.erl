%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The server that records whose services and group members its node sees, at each change. The
%%% other functions let the driver wait for a moment in the middle of a heal or a sync.
-module(shop_watcher).
-behaviour(gen_server).

%% API
-export([start_link/0, await_member/0, await_changes/1]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type sights() :: #{names | groups => [node()]}.

-define(POLL_MS, 2).
-define(MEETING_MS, 30000).
-define(SILENCE_MS, 2000).

-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Returns when a member joins this node, or returns to it.
-spec await_member() -> ok | timeout.
await_member() ->
    await_more_members(count_members(), barrel_p2p_time:deadline(?MEETING_MS)).

await_more_members(Before, Deadline) ->
    timer:sleep(?POLL_MS),
    case {count_members() > Before, barrel_p2p_time:time_left(Deadline)} of
        {true, _} -> ok;
        {false, 0} -> timeout;
        {false, _} -> await_more_members(Before, Deadline)
    end.

%% A node that boots has no directory yet, and so no event to subscribe to.
count_members() ->
    case whereis(?MODULE) of
        undefined -> 1;
        _ -> length(barrel_p2p:members())
    end.

%% @doc Returns when a member has returned, and this many entries of the entities' map have changed since.
-spec await_changes(non_neg_integer()) -> ok | timeout.
await_changes(Count) ->
    case {await_member(), barrel_p2p_map:subscribe(entity_states)} of
        {ok, ok} -> receive_changes(Count);
        _ -> timeout
    end.

receive_changes(0) ->
    ok;
receive_changes(Count) ->
    receive
        {barrel_p2p_map, entity_states, _Change} -> receive_changes(Count - 1)
    after ?SILENCE_MS ->
        timeout
    end.

-spec init([]) -> {ok, sights()}.
init([]) ->
    Features = lists:filter(fun shop:has/1, [names, groups]),
    lists:foreach(fun subscribe/1, Features),
    {ok, maps:map(fun look/2, maps:from_keys(Features, []))}.

-spec handle_call(term(), gen_server:from(), sights()) -> {noreply, sights()}.
handle_call(_Request, _From, Sights) ->
    {noreply, Sights}.

-spec handle_cast(term(), sights()) -> {noreply, sights()}.
handle_cast(_Message, Sights) ->
    {noreply, Sights}.

-spec handle_info(term(), sights()) -> {noreply, sights()}.
handle_info(_Change, Sights) ->
    {noreply, maps:map(fun look/2, Sights)}.

subscribe(names) ->
    ok = barrel_p2p:subscribe_services(self(), {match, {shop, '_'}});
subscribe(groups) ->
    {_Monitor, _Members} = barrel_p2p_pg:monitor(listeners),
    ok.

look(Feature, Before) ->
    case list_nodes(Feature) of
        Before ->
            Before;
        Nodes ->
            shop_journal:record({sees, Feature, Nodes}),
            Nodes
    end.

list_nodes(names) -> shop_names:list_nodes();
list_nodes(groups) -> shop_groups:list_nodes().
