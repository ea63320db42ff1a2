%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which nodes `global' may need, so that a failed dial is repeated.
-module(barrel_p2p_dist_dial_tests).

-include_lib("eunit/include/eunit.hrl").

any_node_may_be_needed_while_global_has_its_lock_test() ->
    IsNeeded = fun() -> barrel_p2p_dist_dial:is_needed_by_global(other@h) end,
    ?assertNot(IsNeeded()),
    ?assert(global:trans({global, self()}, IsNeeded, [node()])).
