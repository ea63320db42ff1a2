%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests DNS discovery against a local name server.
-module(barrel_p2p_discovery_dns_tests).

-include_lib("eunit/include/eunit.hrl").

-define(SERVICE, "_barrel-p2p._udp.app.test").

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
        All = fun(Host, Port) ->
            #{groups := [Addresses], failures := []} = barrel_p2p_discovery_dns:lookup_all(Host, Port, Opts, 5000),
            Addresses
        end,
        ?assertEqual([{Ip, Port} || Port <- lists:seq(1, 6)], All("app.test", undefined)),
        ?assertEqual([{Ip, 7}], All("_own._udp.app.test", undefined)),
        ?assertEqual([{Ip, 8}], All("app.test", 8)),
        ?assertEqual([{Ip, 9100}], All("203.0.113.1", undefined))
    end).

heavier_targets_come_first_within_a_priority_test() ->
    Ip = {127, 0, 0, 1},
    Records = [{1, 900, 1}, {0, 0, 2}, {0, 10, 3}, {0, 60, 4}, {0, 10, 5}],
    Zone = #{{"one.test", a} => [Ip], {?SERVICE, srv} => [{Priority, Weight, Port, "one.test"} || {Priority, Weight, Port} <- Records]},
    with_server(Zone, fun(Opts) ->
        ?assertEqual({ok, [{Ip, Port} || Port <- [4, 3, 5, 2]]}, lookup("app.test", Opts)),
        ?assertMatch(#{groups := [[{_, 4}], [{_, 3}, {_, 5}], [{_, 2}], [{_, 1}]]}, lookup_all(Opts, 5000))
    end).

%% The silent target is the preferred one, and the name itself gets no answer either.
a_silent_target_does_not_hide_the_others_test_() ->
    Ip = {127, 0, 0, 1},
    Silent = maps:from_keys([{Name, Type} || Name <- ["silent.test", "app.test"], Type <- [a, aaaa]], silence),
    Zone = Silent#{{?SERVICE, srv} => [{0, 0, 1, "silent.test"}, {1, 0, 2, "one.test"}], {"one.test", a} => [Ip]},
    Tests = [
        fun(Opts) -> ?assertEqual(#{groups => [[{Ip, 2}]], failures => [timeout]}, lookup_all(Opts, 3000)) end,
        fun(Opts) -> ?assertEqual({ok, [{Ip, 2}]}, lookup("app.test", Opts)) end
    ],
    {inparallel, [{timeout, 60, fun() -> with_server(Zone, Test) end} || Test <- Tests]}.

%% One after the other, the waits for AAAA would exceed the timeout.
a_server_that_ignores_aaaa_gives_all_targets_test_() ->
    Targets = [{"n" ++ integer_to_list(N) ++ ".test", {127, 0, 0, N}} || N <- lists:seq(1, 16)],
    Hosts = maps:from_list([Entry || {Name, Ip} <- Targets, Entry <- [{{Name, a}, [Ip]}, {{Name, aaaa}, silence}]]),
    Zone = Hosts#{{?SERVICE, srv} => [{0, 0, 1, Name} || {Name, _} <- Targets], {"app.test", aaaa} => silence},
    {timeout, 60, fun() ->
        #{groups := [Addresses], failures := []} = with_server(Zone, fun(Opts) -> lookup_all(Opts, 5000) end),
        ?assertEqual([{Ip, 1} || {_, Ip} <- Targets], lists:sort(Addresses))
    end}.

a_failed_lookup_differs_from_a_name_without_records_test_() ->
    Cases = [
        {[], #{}},
        {[], #{{"app.test", a} => nxdomain, {"app.test", aaaa} => servfail, {?SERVICE, srv} => nxdomain}},
        {[servfail], #{{?SERVICE, srv} => [{0, 0, 1, "one.test"}], {"one.test", a} => servfail}}
        | [{[servfail], #{Query => servfail}} || Query <- [{"app.test", a}, {"app.test", aaaa}, {?SERVICE, srv}]]
    ],
    Lookup = fun(Zone) -> with_server(Zone, fun(Opts) -> lookup_all(Opts, 30000) end) end,
    {inparallel, [{timeout, 60, ?_assertEqual(#{groups => [], failures => Failures}, Lookup(Zone))} || {Failures, Zone} <- Cases]}.

an_unknown_name_is_not_found_test() ->
    with_server(#{}, fun(Opts) -> ?assertEqual({error, not_found}, lookup("unknown.test", Opts)) end).

a_server_that_never_answers_for_services_does_not_hide_addresses_test() ->
    Zone = #{{"host.test", a} => [{203, 0, 113, 1}], {"_barrel-p2p._udp.host.test", srv} => silence},
    with_server(Zone, fun(Opts) ->
        ?assertEqual({ok, [{{203, 0, 113, 1}, 9100}]}, lookup("host.test", Opts))
    end).

a_silent_server_gives_not_found_within_the_timeout_test() ->
    Zone = maps:from_keys([{"host.test", a}, {"host.test", aaaa}, {"_barrel-p2p._udp.host.test", srv}], silence),
    with_server(Zone, fun(Opts) ->
        Context = #{opts => Opts, timeout_ms => 50, local => false},
        ?assertEqual({error, not_found}, barrel_p2p_discovery_dns:lookup('n@host.test', "host.test", Context))
    end).

the_system_resolver_knows_localhost_test() ->
    ?assert(lists:member({127, 0, 0, 1}, barrel_p2p_host:addresses("localhost", 5000, []))).

%%%===================================================================
%%% Internal
%%%===================================================================

lookup(Host, Opts) ->
    barrel_p2p_discovery_dns:lookup(list_to_atom("n@" ++ Host), Host, #{
        opts => Opts, timeout_ms => 5000, local => false
    }).

lookup_all(Opts, TimeoutMs) ->
    barrel_p2p_discovery_dns:lookup_all("app.test", undefined, Opts, TimeoutMs).

with_server(Zone, Fun) ->
    {Server, Address} = test_dns:start({127, 0, 0, 1}, Zone),
    try
        %% A process of its own, as in barrel_p2p_discovery: replies may arrive after a lookup has returned.
        erpc:call(node(), fun() -> Fun(#{nameservers => [Address]}) end, 60000)
    after
        exit(Server, kill)
    end.
