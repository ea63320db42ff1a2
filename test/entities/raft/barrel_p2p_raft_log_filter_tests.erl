%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_raft_log_filter_tests).

-include_lib("eunit/include/eunit.hrl").

the_details_of_ra_are_logged_only_on_request_test_() ->
    {spawn, fun() ->
        ?assertEqual(ignore, filter(debug)),
        put('$ancestors', [self()]),
        ?assertMatch([stop, stop, #{}, #{}], lists:map(fun filter/1, [debug, info, notice, error])),
        ok = logger:set_module_level(ra, debug),
        Requested = filter(debug),
        ok = logger:unset_module_level(ra),
        ?assertMatch(#{msg := {"~p", [<<"...">>]}}, Requested)
    end}.

filter(Level) ->
    Event = #{level => Level, msg => {"~p", [term_to_binary(cart)]}, meta => #{domain => [ra]}},
    barrel_p2p_raft_log_filter:filter(Event, self()).
