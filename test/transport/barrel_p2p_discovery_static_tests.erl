%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Addresses from the configuration.
-module(barrel_p2p_discovery_static_tests).

-include_lib("eunit/include/eunit.hrl").

both_forms_of_entry_are_accepted_test() ->
    Opts = #{nodes => [{a@h, {"203.0.113.1", 1}}, {b@h, "203.0.113.2", 2}]},
    ?assertEqual({ok, [{"203.0.113.1", 1}]}, lookup(a@h, Opts)),
    ?assertEqual({ok, [{"203.0.113.2", 2}]}, lookup(b@h, Opts)),
    ?assertEqual({error, not_found}, lookup(c@h, Opts)).

the_address_of_a_relay_stands_for_the_node_test() ->
    ?assertEqual({ok, [{"relay.example", 1}]}, lookup(a@h, #{nodes => [{a@h, #{relay => {"relay.example", 1}}}]})).

a_property_list_works_too_test() ->
    ?assertEqual({ok, [{{203, 0, 113, 1}, 1}]}, lookup(a@h, [{nodes, [{a@h, {{203, 0, 113, 1}, 1}}]}])).

all_entries_of_a_node_are_returned_test() ->
    Opts = #{nodes => [{a@h, {"203.0.113.1", 1}}, {a@h, {"203.0.113.2", 1}}]},
    ?assertEqual({ok, [{"203.0.113.1", 1}, {"203.0.113.2", 1}]}, lookup(a@h, Opts)).

an_invalid_entry_is_ignored_test() ->
    ?assertEqual({ok, [{"203.0.113.1", 1}]}, lookup(a@h, #{nodes => [nonsense, {a@h, x}, {a@h, {"203.0.113.1", 1}}]})),
    ?assertEqual({error, not_found}, lookup(a@h, whatever)).

contacts_with_an_address_count_test() ->
    with_env(contact_nodes, [plain@h, {a@h, {"203.0.113.1", 1}}], fun() ->
        ?assertEqual({ok, [{"203.0.113.1", 1}]}, lookup(a@h, #{})),
        ?assertEqual({error, not_found}, lookup(plain@h, #{}))
    end).

%% The published 0.1 API reads nodes from the environment of `quic'. That application is not installed here, and
%% application:get_env/2 does not see the configuration of an application that is not loaded.
nodes_of_the_quic_application_count_test_() ->
    Nodes = "{nodes,[{'a@h',{\"203.0.113.1\",1}}]}",
    test_vm:test(["-quic", "dist", "[{verify,verify_none}," ++ Nodes ++ "]"], fun(Vm) ->
        Lookup = fun() -> test_vm:call(Vm, barrel_p2p_discovery_static, lookup, [a@h, "h"]) end,
        ok = test_vm:call(Vm, application, load, [barrel_p2p]),
        ?assertEqual({ok, [{"203.0.113.1", 1}]}, Lookup()),
        ?assertNot(lists:keymember(quic, 1, test_vm:call(Vm, application, loaded_applications, []))),
        %% A change at run time.
        ok = test_vm:call(Vm, application, set_env, [quic, dist, [{nodes, [{a@h, {"203.0.113.2", 2}}]}]]),
        ?assertEqual({ok, [{"203.0.113.2", 2}]}, Lookup())
    end).

nodes_below_a_key_quic_count_test() ->
    with_env(quic, [{dist, [{nodes, [{a@h, {"203.0.113.1", 1}}]}]}], fun() ->
        ?assertEqual({ok, [{"203.0.113.1", 1}]}, lookup(a@h, #{}))
    end).

the_published_functions_use_the_configured_options_test() ->
    Backends = [barrel_p2p_discovery_dns, {barrel_p2p_discovery_static, #{nodes => [{a@h, {"203.0.113.1", 1}}]}}],
    with_env(discovery_backends, Backends, fun() ->
        ?assertEqual({ok, [{"203.0.113.1", 1}]}, barrel_p2p_discovery_static:lookup(a@h, "h")),
        ?assertEqual({ok, [{a@h, 1}]}, barrel_p2p_discovery_static:list_nodes("h"))
    end),
    ?assertEqual({error, not_found}, barrel_p2p_discovery_static:lookup(a@h, "h")).

lookup(Node, Opts) ->
    barrel_p2p_discovery_static:lookup(Node, "h", #{opts => Opts, timeout_ms => 1, local => false}).

with_env(Key, Value, Fun) ->
    ok = application:set_env(barrel_p2p, Key, Value),
    try
        Fun()
    after
        application:unset_env(barrel_p2p, Key)
    end.
