%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Uses services, groups, maps, streams and a singleton between all members of a cluster.
%%%
%%% The checks run in the test VM. Each member runs one server of this module, which is its service, its member of the
%%% group and its acceptor of streams. The child of the singleton is another one.
-module(all_features).
-behaviour(gen_server).

-include_lib("stdlib/include/assert.hrl").

%% API
-export([check/2]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

%% Deadline for an expected event. The checks do not measure how long it takes.
-define(SOON, 60000).
-define(TAG, <<"echo">>).
%% More than the first window of a stream.
-define(STREAM_BYTES, 100000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Raises unless each feature works from each node to each other one. The singleton moves from `First' to `Second'.
-spec check([node()], {First :: node(), Second :: node()}) -> ok.
check(Members, {First, Second}) ->
    Nodes = lists:sort(Members),
    on_all(Nodes, fun() -> {ok, _} = gen_server:start({local, ?MODULE}, ?MODULE, member, []) end),
    [on_all(Nodes, fun() -> Check(Nodes) end) || Check <- [fun call_services/1, fun read_map/1, fun publish/1, fun echo_streams/1]],
    move_singleton(Nodes, First, Second).

on_all(Nodes, Fun) ->
    cluster:parallel([fun() -> cluster:run(Node, Fun) end || Node <- Nodes]).

%% The state of the child is the list of its callers, so the second child shows that it was handed over.
move_singleton(Nodes, First, Second) ->
    Start = fun() ->
        Options = #{name => ?MODULE, quorum => none, start => {gen_server, start_link, [?MODULE, child, []]}},
        {ok, Pid} = barrel_p2p_singleton:start_link(Options),
        true = unlink(Pid),
        Pid
    end,
    CallFromAll = fun(Leader) ->
        on_all(Nodes, fun() ->
            await(Leader, fun() -> element(2, barrel_p2p:leader(?MODULE)) end),
            ?assertEqual(Leader, barrel_p2p_singleton:call(?MODULE, {add, node()}, ?SOON))
        end)
    end,
    Holder = cluster:run(First, Start),
    CallFromAll(First),
    _ = cluster:run(Second, Start),
    %% The first node hands over only to a candidate that it knows.
    cluster:run(First, fun() ->
        {ok, Key} = barrel_p2p_leader_candidates:key(?MODULE),
        await(1, fun() -> length(barrel_p2p_leader_candidates:others(Key)) end),
        ok = gen_server:stop(Holder)
    end),
    CallFromAll(Second),
    ?assertEqual(lists:sort(Nodes ++ Nodes), cluster:call(First, barrel_p2p_singleton, call, [?MODULE, added, ?SOON])).

%%%===================================================================
%%% On the nodes
%%%===================================================================

call_services(Nodes) ->
    await(Nodes, fun() -> lists:sort([Node || {?MODULE, Node} <- barrel_p2p:list_services()]) end),
    ?assertEqual(Nodes, [gen_server:call({via, barrel_p2p, {?MODULE, Node}}, node, ?SOON) || Node <- Nodes]).

read_map(Nodes) ->
    await([{Node, Node} || Node <- Nodes], fun() -> lists:sort(barrel_p2p:map_to_list(?MODULE)) end).

publish(Nodes) ->
    await(Nodes, fun() -> lists:sort([node(Pid) || Pid <- barrel_p2p:group_members(?MODULE)]) end),
    ok = barrel_p2p:publish(?MODULE, {add, node()}),
    await(Nodes, fun() -> gen_server:call(?MODULE, added, ?SOON) end).

echo_streams(Nodes) ->
    Bytes = rand:bytes(?STREAM_BYTES),
    [
        begin
            {ok, Stream} = barrel_p2p_streams:open(?TAG, Node, #{active => false, timeout => ?SOON}),
            ok = barrel_p2p_streams:send(Stream, Bytes, fin),
            ?assert({ok, Bytes} =:= barrel_p2p_streams:recv(Stream, ?STREAM_BYTES, ?SOON), {stream_to, Node}),
            ok = barrel_p2p_streams:close(Stream)
        end
     || Node <- Nodes -- [node()]
    ].

await(Expected, Read) ->
    Condition = fun() ->
        case Read() of
            Expected -> true;
            Other -> {node(), expected, Expected, got, Other}
        end
    end,
    ok = barrel_p2p_test_node:await(Condition, ?SOON).

%%%===================================================================
%%% Callbacks. The state is the list of the nodes that were added.
%%%===================================================================

-spec init(member | child) -> {ok, [node()]}.
init(member) ->
    ok = barrel_p2p:register_service({?MODULE, node()}),
    {ok, _} = barrel_p2p_pg:start_link(),
    ok = barrel_p2p:join_group(?MODULE, self()),
    {ok, _} = barrel_p2p:new_map(?MODULE),
    ok = barrel_p2p:map_put(?MODULE, node(), node()),
    ok = barrel_p2p_streams:register_acceptor(?TAG, self(), #{active => false}),
    {ok, []};
init(child) ->
    process_flag(trap_exit, true),
    {ok, maps:get(state, barrel_p2p:take_over(), [])}.

-spec handle_call(node | added | {add, node()}, gen_server:from(), [node()]) -> {reply, term(), [node()]}.
handle_call(node, _From, Added) -> {reply, node(), Added};
handle_call(added, _From, Added) -> {reply, lists:sort(Added), Added};
handle_call({add, Node}, _From, Added) -> {reply, node(), [Node | Added]}.

-spec handle_cast(term(), [node()]) -> {noreply, [node()]}.
handle_cast(_Message, Added) ->
    {noreply, Added}.

-spec handle_info(term(), [node()]) -> {noreply, [node()]}.
handle_info({add, Node}, Added) ->
    {noreply, [Node | Added]};
handle_info({barrel_p2p_stream, Stream, {opened, ?TAG, _Node}}, Added) ->
    {ok, Bytes} = barrel_p2p_streams:recv(Stream, ?STREAM_BYTES, ?SOON),
    ok = barrel_p2p_streams:send(Stream, Bytes, fin),
    {noreply, Added};
handle_info({barrel_p2p_stream, _Stream, _Event}, Added) ->
    {noreply, Added}.

-spec terminate(term(), [node()]) -> term().
terminate(_Reason, Added) ->
    barrel_p2p:hand_over(Added).
