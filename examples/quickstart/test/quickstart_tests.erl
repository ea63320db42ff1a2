-module(quickstart_tests).
-include_lib("eunit/include/eunit.hrl").
-import(barrel_p2p_test_cluster, [call/4, await/4]).

-define(WAIT_MS, 30000).

greeting_test_() ->
    {timeout, 120, fun a_greeting_reaches_the_other_node/0}.

a_greeting_reaches_the_other_node() ->
    Options = #{profile => drop_in, applications => [quickstart]},
    {ok, Cluster} = barrel_p2p_test_cluster:start(2, Options),
    [A, B] = barrel_p2p_test_cluster:nodes(Cluster),
    ok = await(Cluster, B, fun() -> is_pid(barrel_p2p:whereis_name({greeter, A})) end, ?WAIT_MS),
    ?assertEqual({greeted, <<"Ada">>, A}, call(Cluster, B, fun listen_and_greet/1, [A])),
    ok = await(Cluster, B, fun() -> quickstart:greetings() =:= [{<<"Ada">>, A}] end, ?WAIT_MS),
    ok = barrel_p2p_test_cluster:stop(Cluster).

%% Runs on the second node. It greets only when the first node knows the listener.
listen_and_greet(Node) ->
    ok = quickstart:listen(),
    ok = erpc:call(Node, fun await_listener/0, ?WAIT_MS),
    {hello, <<"Ada">>, Node} = quickstart:greet(Node, <<"Ada">>),
    receive
        {greeted, _, _} = Message -> Message
    after ?WAIT_MS -> timeout
    end.

await_listener() ->
    case barrel_p2p_pg:monitor(listeners) of
        {Ref, []} -> receive {Ref, join, listeners, _} -> ok end;
        {_Ref, [_]} -> ok
    end.
