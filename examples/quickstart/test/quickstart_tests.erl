-module(quickstart_tests).
-include_lib("eunit/include/eunit.hrl").

-define(WAIT_MS, 30000).

a_greeting_reaches_the_other_node_test_() ->
    {timeout, 120, fun() ->
        {ok, Cluster} = barrel_p2p_test_cluster:start(2, #{applications => [quickstart]}),
        [A, B] = barrel_p2p_test_cluster:nodes(Cluster),
        Await = fun(Node, Fun) -> barrel_p2p_test_cluster:await(Cluster, Node, Fun, ?WAIT_MS) end,
        ok = Await(B, fun() -> is_pid(barrel_p2p:whereis_name({greeter, A})) end),
        ?assertEqual({greeted, <<"Ada">>, A}, barrel_p2p_test_cluster:call(Cluster, B, fun listen_and_greet/1, [A])),
        ok = Await(B, fun() -> quickstart:greetings() =:= [{<<"Ada">>, A}] end),
        ok = barrel_p2p_test_cluster:stop(Cluster)
    end}.

%% Runs on the second node. A membership needs a moment to reach the first.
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
