%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_epmd_client_tests).

-include_lib("eunit/include/eunit.hrl").

%% The fields of ALIVE2_REQ: tag, port, node type, protocol, highest and lowest version, name, no extra data.
a_request_registers_a_visible_node_test() ->
    ?assertEqual(
        <<0, 16, 120, 9100:16, 77, 0, 0, 6, 0, 5, 0, 3, "abc", 0, 0>>,
        barrel_p2p_epmd_client:request(<<"abc">>, 9100)
    ).

%% `auto' is false here, because this VM does not use this library's carrier.
is_used_follows_the_key_and_auto_needs_this_carrier_test() ->
    try
        [
            begin
                ok = application:set_env(barrel_p2p, epmd, Value),
                ?assertEqual(Expected, barrel_p2p_epmd_client:is_used())
            end
         || {Value, Expected} <- [{true, true}, {false, false}, {auto, false}]
        ]
    after
        ok = application:unset_env(barrel_p2p, epmd)
    end.
