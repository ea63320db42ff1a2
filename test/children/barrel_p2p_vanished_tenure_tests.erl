%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc How long a vacant slot remembers that the node of its child has vanished.
-module(barrel_p2p_vanished_tenure_tests).

-include_lib("eunit/include/eunit.hrl").

-define(DAY_MS, 86400000).

a_node_that_may_start_the_child_remembers_its_state_test() ->
    ?assertNot(barrel_p2p_child_slot_life:is_idle(wait_a_day(#{stateful => true}, fun() -> true end))).

a_node_without_the_singleton_or_ring_forgets_it_test() ->
    ?assert(barrel_p2p_child_slot_life:is_idle(wait_a_day(#{stateful => true}, fun() -> false end))).

a_child_without_a_state_is_forgotten_test() ->
    ?assert(barrel_p2p_child_slot_life:is_idle(wait_a_day(#{stateful => false}, fun() -> true end))).

wait_a_day(Facts, HasParent) ->
    Tenure = maps:merge(barrel_p2p_child_tenure:new(1), Facts),
    Env = #{node => a, now => 0, others => #{}, members => [], can_start => true, has_parent => HasParent},
    Event = {others_changed, #{b => Tenure}},
    {Vanished, _} = barrel_p2p_child_slot_life:handle(Event, Env, barrel_p2p_child_slot_life:new()),
    {Later, _} = barrel_p2p_child_slot_life:handle(tick, Env#{now := ?DAY_MS}, Vanished),
    Later.
