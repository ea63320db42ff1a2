%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests DNS discovery against a local name server.
-module(barrel_p2p_discovery_dns_tests).

-include_lib("eunit/include/eunit.hrl").

an_address_needs_no_server_test() ->
    Silent = #{nameservers => [{{127, 0, 0, 1}, 1}]},
    ?assertEqual({ok, {{203, 0, 113, 1}, 9100}}, lookup("203.0.113.1", Silent)),
    ?assertEqual({ok, {{16#2001, 16#db8, 0, 0, 0, 0, 0, 1}, 9100}}, lookup("2001:db8::1", Silent)).

an_empty_host_is_not_queried_test() ->
    ?assertEqual({error, not_found}, lookup("", #{nameservers => [{{127, 0, 0, 1}, 1}]})).

addresses_of_both_families_get_the_default_port_test() ->
    Zone = #{
        {"host.test", a} => [{203, 0, 113, 1}, {203, 0, 113, 2}],
        {"host.test", aaaa} => [{16#2001, 16#db8, 0, 0, 0, 0, 0, 1}]
    },
    with_server(Zone, fun(Opts) ->
        {ok, Endpoints} = lookup("host.test", Opts),
        ?assertEqual(
            [{{203, 0, 113, 1}, 9100}, {{203, 0, 113, 2}, 9100}, {{16#2001, 16#db8, 0, 0, 0, 0, 0, 1}, 9100}],
            lists:sort(Endpoints)
        )
    end).

service_records_decide_by_priority_test() ->
    Zone = #{
        {"host.test", a} => [{203, 0, 113, 1}],
        {"_barrel-p2p._udp.host.test", srv} => [{20, 0, 5002, "other.test"}, {10, 0, 5001, "host.test"}],
        {"other.test", a} => [{203, 0, 113, 9}]
    },
    with_server(Zone, fun(Opts) ->
        ?assertEqual({ok, [{{203, 0, 113, 1}, 5001}, {{203, 0, 113, 9}, 5002}]}, lookup("host.test", Opts))
    end).

service_records_suffice_test() ->
    Zone = #{
        {"_barrel-p2p._udp.service.test", srv} => [{0, 0, 5001, "other.test"}],
        {"other.test", a} => [{203, 0, 113, 9}]
    },
    with_server(Zone, fun(Opts) ->
        ?assertEqual({ok, [{{203, 0, 113, 9}, 5001}]}, lookup("service.test", Opts))
    end).

a_service_without_reachable_target_is_not_found_test() ->
    Zone = #{
        {"host.test", a} => [{203, 0, 113, 1}],
        {"_barrel-p2p._udp.host.test", srv} => [{0, 0, 5001, "nowhere.test"}]
    },
    with_server(Zone, fun(Opts) -> ?assertEqual({error, not_found}, lookup("host.test", Opts)) end).

lookup_all_uses_the_given_port_or_service_records_test() ->
    Ip = {203, 0, 113, 1},
    Zone = #{
        {"app.test", a} => [Ip],
        {"_barrel-p2p._udp.app.test", srv} => [{0, 0, Port, "app.test"} || Port <- lists:seq(1, 6)],
        {"_own._udp.app.test", srv} => [{0, 0, 7, "app.test"}]
    },
    with_server(Zone, fun(Opts) ->
        All = fun(Host, Port) -> barrel_p2p_discovery_dns:lookup_all(Host, Port, Opts, 5000) end,
        ?assertEqual({ok, [{Ip, Port} || Port <- lists:seq(1, 6)]}, All("app.test", undefined)),
        ?assertEqual({ok, [{Ip, 7}]}, All("_own._udp.app.test", undefined)),
        ?assertEqual({ok, [{Ip, 8}]}, All("app.test", 8)),
        ?assertEqual({ok, [{Ip, 9100}]}, All("203.0.113.1", undefined))
    end).

an_unknown_name_is_not_found_test() ->
    with_server(#{}, fun(Opts) -> ?assertEqual({error, not_found}, lookup("unknown.test", Opts)) end).

a_server_that_never_answers_for_services_does_not_hide_addresses_test() ->
    Zone = #{{"host.test", a} => [{203, 0, 113, 1}], {"_barrel-p2p._udp.host.test", srv} => silence},
    with_server(Zone, fun(Opts) ->
        ?assertEqual({ok, [{{203, 0, 113, 1}, 9100}]}, lookup("host.test", Opts))
    end).

a_silent_server_gives_not_found_within_the_timeout_test() ->
    {ok, Socket} = gen_udp:open(0, [binary, {ip, {127, 0, 0, 1}}, {active, true}]),
    {ok, Port} = inet:port(Socket),
    try
        ?assertEqual(
            {error, not_found},
            barrel_p2p_discovery_dns:lookup('n@host.test', "host.test", #{
                opts => #{nameservers => [{{127, 0, 0, 1}, Port}]}, timeout_ms => 50, local => false
            })
        )
    after
        gen_udp:close(Socket)
    end.

the_system_resolver_knows_localhost_test() ->
    ?assert(lists:member({127, 0, 0, 1}, barrel_p2p_host:addresses("localhost", 5000, []))).

%%%===================================================================
%%% Internal
%%%===================================================================

lookup(Host, Opts) ->
    barrel_p2p_discovery_dns:lookup(list_to_atom("n@" ++ Host), Host, #{
        opts => Opts, timeout_ms => 5000, local => false
    }).

with_server(Zone, Fun) ->
    {Server, Address} = test_dns:start({127, 0, 0, 1}, Zone),
    try
        Fun(#{nameservers => [Address]})
    after
        exit(Server, kill)
    end.
