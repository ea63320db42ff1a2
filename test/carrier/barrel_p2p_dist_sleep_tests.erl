%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs the machines of both ends and their closers against each other, in {@link sleep_model}.
%%%
%%% A failure names the actions that lead to it. `BARREL_P2P_SEED' repeats the random orders.
-module(barrel_p2p_dist_sleep_tests).

-include_lib("eunit/include/eunit.hrl").

-define(ORDERS, 10000).
%% The most actions of a random order before it settles.
-define(STEPS, 200).
-define(SETTLE_STEPS, 3000).

%% Each situation is the state of the end that disconnects with a backlog, and that of its peer.
-define(SITUATIONS, [
    {falling_asleep, awake},
    {falling_asleep, falling_asleep},
    {falling_asleep, asleep},
    {asleep, falling_asleep},
    {asleep, asleep},
    {asleep, waking},
    {waking, asleep},
    {waking, waking},
    {waking, awake},
    {awake, waking}
]).

%% The limits hold for each end. Wakes without a packet and disconnects have none.
no_order_of_sends_sleeps_wakes_and_disconnects_loses_a_packet_test_() ->
    {timeout, 600, fun() ->
        Limits = #{sends => 1, sleeps => 1, dials => 2},
        Visited = ets:new(visited, []),
        Situations = explore(sleep_model:new(), [], Limits, Visited, #{}),
        io:format(user, "~b states within ~p~n", [ets:info(Visited, size), Limits]),
        true = ets:delete(Visited),
        ?assertEqual([], ?SITUATIONS -- maps:keys(Situations))
    end}.

random_orders_lose_and_reorder_no_packet_test_() ->
    {timeout, 600, fun() -> run_orders(?ORDERS, fun(_World) -> [] end) end}.

%% Also after a cut that lasts, whatever its dials fail with.
after_a_fault_both_ends_are_down_or_nothing_is_lost_test_() ->
    {timeout, 600, fun() -> run_orders(?ORDERS div 2, fun sleep_model:faults/1) end}.

a_word_out_of_turn_ends_the_channel_test() ->
    Awake = barrel_p2p_dist_sleep:new(smaller),
    {_, Asked} = barrel_p2p_dist_sleep:handle_event({silent, 1}, Awake),
    [
        ?assertMatch({[{exit, {unexpected, _}}], _}, barrel_p2p_dist_sleep:handle_event({Word, 2}, Machine))
     || Word <- [agreed, declined], Machine <- [Awake, Asked]
    ].

the_ticket_of_another_sleep_wakes_nothing_test() ->
    {_, Asked} = barrel_p2p_dist_sleep:handle_event({silent, 1}, barrel_p2p_dist_sleep:new(smaller)),
    {_, Asleep} = barrel_p2p_dist_sleep:handle_event({agreed, 1}, Asked),
    ?assertEqual(
        {[{reply, stream, gone, 2}, {close, stream}], Asleep},
        barrel_p2p_dist_sleep:handle_event({resume, 2, stream}, Asleep)
    ).

the_announced_end_of_another_sleep_ends_nothing_test() ->
    {_, Asked} = barrel_p2p_dist_sleep:handle_event({silent, 1}, barrel_p2p_dist_sleep:new(smaller)),
    {_, Asleep} = barrel_p2p_dist_sleep:handle_event({agreed, 1}, Asked),
    ?assertEqual({[], Asleep}, barrel_p2p_dist_sleep:handle_event({gone, 2}, Asleep)),
    ?assertMatch({[{exit, gone}], _}, barrel_p2p_dist_sleep:handle_event({gone, 1}, Asleep)).

%%%===================================================================
%%% All orders
%%%===================================================================

%% Visits each world once, until no end is left that could miss a packet. Returns the situations in
%% which an end has disconnected with a backlog.
explore(World, Path, Limits, Visited, Situations) ->
    case not sleep_model:have_both_ended(World) andalso ets:insert_new(Visited, {digest(World)}) of
        true ->
            Due = sleep_model:due(World),
            ok = check_if_settled(Due, World, Path),
            Follow = fun(Action, Acc) ->
                Next = act(Action, World, Path),
                explore(Next, [Action | Path], Limits, Visited, note_situation(Action, World, Acc))
            end,
            Actions = [Action || Action <- reduce(sleep_model:inputs(World) ++ Due), is_within(Limits, Action, World)],
            lists:foldl(Follow, Situations, Actions);
        false ->
            Situations
    end.

digest(World) ->
    erlang:md5(term_to_binary(World, [deterministic])).

%% An end only appends to the queues of its peer, so an action of the peer between two of its effects
%% has the same outcome after them.
reduce(Actions) ->
    case lists:keyfind(perform, 2, Actions) of
        {Busy, perform} -> [Action || {Who, _} = Action <- Actions, Who =:= Busy];
        false -> Actions
    end.

is_within(#{sends := Max}, {Who, send}, World) -> sleep_model:count(sends, Who, World) < Max;
is_within(#{sleeps := Max}, {Who, silent}, World) -> sleep_model:count(sleeps, Who, World) < Max;
is_within(#{dials := Max}, {Who, {connect, _}}, World) -> sleep_model:count(dials, Who, World) < Max;
is_within(_Limits, _Action, _World) -> true.

note_situation({Who, disconnect}, World, Situations) ->
    case sleep_model:situation(Who, World) of
        {Own, OfPeer, true} -> Situations#{{Own, OfPeer} => []};
        {_Own, _OfPeer, false} -> Situations
    end;
note_situation(_Action, _World, Situations) ->
    Situations.

%%%===================================================================
%%% Random orders
%%%===================================================================

run_orders(Count, Faults) ->
    Seed = list_to_integer(os:getenv("BARREL_P2P_SEED", integer_to_list(rand:uniform(1 bsl 30)))),
    io:format(user, "~b orders with BARREL_P2P_SEED=~b~n", [Count, Seed]),
    _ = rand:seed(exsss, Seed),
    lists:foreach(fun(_) -> run(rand:uniform(?STEPS), Faults, sleep_model:new(), []) end, lists:seq(1, Count)).

%% A disconnect ends an order, so it comes only among the last actions.
run(0, _Faults, World, Path) ->
    settle(?SETTLE_STEPS, World, Path);
run(StepsLeft, Faults, World, Path) ->
    {Disconnects, Inputs} = lists:partition(fun({_, Input}) -> Input =:= disconnect end, sleep_model:inputs(World)),
    Choices =
        case rand:uniform(40) of
            1 -> Faults(World);
            N when N =< 7, StepsLeft =< 8 -> Disconnects;
            N when N =< 14 -> Inputs;
            _ -> sleep_model:due(World)
        end,
    case Choices of
        [] ->
            run(StepsLeft - 1, Faults, World, Path);
        _ ->
            Action = pick(Choices),
            run(StepsLeft - 1, Faults, act(Action, World, Path), [Action | Path])
    end.

settle(0, _World, Path) ->
    error({never_settles, lists:reverse(Path)});
settle(StepsLeft, World, Path) ->
    case sleep_model:due(World) of
        [] ->
            check_if_settled([], World, Path);
        Due ->
            Action = pick(Due),
            settle(StepsLeft - 1, act(Action, World, Path), [Action | Path])
    end.

pick(List) ->
    lists:nth(rand:uniform(length(List)), List).

%%%===================================================================
%%% Helpers
%%%===================================================================

act(Action, World, Path) ->
    with_path(fun() -> sleep_model:act(Action, World) end, [Action | Path]).

check_if_settled([], World, Path) -> with_path(fun() -> sleep_model:assert_settled(World) end, Path);
check_if_settled(_Due, _World, _Path) -> ok.

with_path(Fun, Path) ->
    try
        Fun()
    catch
        error:Reason:Stack ->
            io:format(user, "after ~w~n", [lists:reverse(Path)]),
            erlang:raise(error, Reason, Stack)
    end.
