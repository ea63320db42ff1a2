%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The reading of OTP's restrictions: the list of `net_kernel:allow/1' and the socket options of the kernel.
-module(barrel_p2p_restrictions_tests).

-include_lib("eunit/include/eunit.hrl").

-define(IP, {127, 0, 0, 2}).

the_list_excludes_the_same_nodes_as_in_otp_test() ->
    Nodes = [a@one, b@one, a@two, b@two],
    Entries = [a@one, b@two, one, '@two', 'a@', a],
    [
        ?assertEqual([Node || Node <- Nodes, not dist_util:is_allowed(Node, Allowed)], barrel_p2p_allow:excluded(Nodes, Allowed), Allowed)
     || First <- Entries, Second <- Entries, Allowed <- [[First, Second]]
    ],
    ?assertEqual([], barrel_p2p_allow:excluded(Nodes, [])).

a_client_is_excluded_unless_a_node_of_its_host_is_allowed_test() ->
    ?assertEqual([<<"three">>], barrel_p2p_allow:excluded([<<"one">>, <<"two">>, <<"three">>], [a@one, two, 'a@'])).

every_form_of_an_address_is_followed_test() ->
    Forms = [{ip, ?IP}, {ifaddr, ?IP}, {ifaddr, {?IP, 0}}, {ifaddr, #{family => inet, addr => ?IP}}, {ifaddr, {inet, {?IP, 0}}}],
    Ip = fun(Mode, Env) -> with_kernel(Env, fun() -> barrel_p2p_listen_options:ip(Mode) end) end,
    [?assertEqual(?IP, Ip(member, [{inet_dist_listen_options, [inet, {ip, any}, Form, {backlog, 5}]}])) || Form <- Forms],
    ?assertEqual(any, Ip(client, [{inet_dist_listen_options, Forms}])),
    ?assertEqual({127, 0, 0, 1}, Ip(member, [{inet_dist_use_interface, loopback}, {inet_dist_listen_options, Forms}])),
    [?assertEqual(any, Ip(member, [{inet_dist_listen_options, Bad}])) || Bad <- [none, [{ip, "text"}], [{ip, {1, 2, 3}}], [a | b]]].

only_the_addresses_of_a_bound_interface_are_announced_test_() ->
    Interfaces = [{Name, [{addr, ?IP}]} || Name <- ["lo", "eth0", "eth0:1", "eth01"]],
    Names = fun(Option) ->
        proplists:get_keys(with_kernel([{inet_dist_listen_options, [Option]}], fun() -> barrel_p2p_listen_options:interfaces(Interfaces) end))
    end,
    [
        ?_assertEqual(["eth0", "eth0:1"], lists:sort(Names(Option)))
     || os:type() =:= {unix, linux}, Option <- [{bind_to_device, <<"eth0">>}, {raw, 1, 25, <<"eth0", 0>>}]
    ].

a_restriction_that_is_not_in_effect_is_a_finding_test() ->
    Ignored = fun(Options, Ip, Device) ->
        Wanted = [{inet_dist_listen_options, Option} || Option <- barrel_p2p_listen_options:restrictions(Options)],
        [Name || #{details := #{option := Name}} <- barrel_p2p_listen_options:findings(#{wanted => Wanted, ip => Ip, device => Device})]
    end,
    Options = [{ip, ?IP}, {bind_to_device, <<"lo">>}, {nodelay, true}, {sndbuf, 1}],
    ?assertEqual([], Ignored(Options, ?IP, <<"lo">>)),
    ?assertEqual([ip, bind_to_device], Ignored(Options, any, undefined)),
    ?assertEqual([netns, fd, ipv6_v6only, ip], Ignored([{netns, "/n"}, {fd, 3}, {ipv6_v6only, true}, {ip, "text"}], any, undefined)).

with_kernel(Env, Fun) ->
    ok = application:set_env([{kernel, Env}]),
    try
        Fun()
    after
        [application:unset_env(kernel, Key) || {Key, _} <- Env]
    end.
