%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which nodes `global' may need, so that a failed dial is repeated.
-module(barrel_p2p_dist_dial_tests).

-include_lib("eunit/include/eunit.hrl").

any_node_may_be_needed_while_global_merges_test() ->
    ?assertNot(is_needed()),
    Lockers = lists:sort([self(), whereis(global_name_server)]),
    ?assert(global:trans({global, Lockers}, fun is_needed/0, [node()])).

no_unknown_node_is_needed_while_global_registers_a_name_test() ->
    ?assertNot(global:trans({global, self()}, fun is_needed/0, [node()])).

is_needed() ->
    barrel_p2p_dist_dial:is_needed_by_global(other@h).
