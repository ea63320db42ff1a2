%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What OTP requires of a carrier, on real nodes: ways to start, names, cookies and options.
-module(carrier_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("kernel/include/net_address.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, groups/0, suite/0]).
%% Ways to start
-export([
    two_nodes_with_the_three_flags_connect/1,
    no_epmd_is_enough/1,
    long_names_connect/1,
    a_short_and_a_long_name_do_not_connect_and_log_why/1,
    a_dynamic_name_is_given_by_the_first_peer/1,
    a_remote_shell_evaluates_on_its_node/1,
    a_hidden_node_stays_hidden/1,
    a_node_that_does_not_listen_connects_and_cannot_be_reached/1,
    the_distribution_starts_and_stops_at_run_time/1,
    a_peer_reports_over_the_distribution/1,
    a_node_serves_two_carriers/1,
    a_name_in_use_is_refused/1,
    a_repeated_carrier_flag_is_reported/1
]).
%% Cookies and permissions
-export([
    a_cookie_per_node_connects/1,
    a_wrong_cookie_is_refused_and_logged_on_both_sides/1,
    allow_applies_in_both_directions/1,
    automatic_connections_can_be_forbidden/1,
    automatic_connections_can_be_made_once/1
]).
%% Connection information
-export([
    net_kernel_shows_connections/1,
    options_of_connections_are_set_and_read/1,
    callbacks_reject_bad_names_without_raising/1,
    names_lists_only_running_nodes/1,
    unknown_names_are_not_reached/1
]).

%% Deadline for an expected event. The tests do not measure how long it takes.
-define(SOON, 30000).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [{group, start}, {group, permission}, {group, information}].

groups() ->
    [
        {start, [], [
            two_nodes_with_the_three_flags_connect,
            no_epmd_is_enough,
            long_names_connect,
            a_short_and_a_long_name_do_not_connect_and_log_why,
            a_dynamic_name_is_given_by_the_first_peer,
            a_remote_shell_evaluates_on_its_node,
            a_hidden_node_stays_hidden,
            a_node_that_does_not_listen_connects_and_cannot_be_reached,
            the_distribution_starts_and_stops_at_run_time,
            a_peer_reports_over_the_distribution,
            a_node_serves_two_carriers,
            a_name_in_use_is_refused,
            a_repeated_carrier_flag_is_reported
        ]},
        {permission, [], [
            a_cookie_per_node_connects,
            a_wrong_cookie_is_refused_and_logged_on_both_sides,
            allow_applies_in_both_directions,
            automatic_connections_can_be_forbidden,
            automatic_connections_can_be_made_once
        ]},
        {information, [], [
            net_kernel_shows_connections,
            options_of_connections_are_set_and_read,
            callbacks_reject_bad_names_without_raising,
            names_lists_only_running_nodes,
            unknown_names_are_not_reached
        ]}
    ].

%%%===================================================================
%%% Ways to start
%%%===================================================================

two_nodes_with_the_three_flags_connect(Config) ->
    C = ?config(cluster, Config),
    [A, B] = [cluster:start(C, Name, #{}) || Name <- [a, b]],
    ?assertEqual(pong, cluster:call(A, net_adm, ping, [B])),
    ok = cluster:await_nodeup(A, B, ?SOON),
    ok = cluster:await_nodeup(B, A, ?SOON),
    ?assertEqual([B], cluster:call(A, erlang, nodes, [])),
    ?assertEqual([A], cluster:call(B, erlang, nodes, [])),
    ?assertEqual(B, cluster:call(A, erpc, call, [B, erlang, node, []])),
    ?assertEqual(A, cluster:call(B, erpc, call, [A, erlang, node, []])),
    %% the connection uses this carrier, and no TCP socket is open
    [#{dialled := true, client := false}] = cluster:call(A, barrel_p2p_endpoint, links, []),
    [#{dialled := false, client := false}] = cluster:call(B, barrel_p2p_endpoint, links, []),
    ?assertEqual([], cluster:run(A, fun tcp_listeners/0)).

tcp_listeners() ->
    [P || P <- erlang:ports(), erlang:port_info(P, name) =:= {name, "tcp_inet"}].

no_epmd_is_enough(Config) ->
    C = ?config(cluster, Config),
    [A, B] = [cluster:start(C, Name, #{args => ["-no_epmd"]}) || Name <- [a, b]],
    ?assertEqual(undefined, cluster:call(A, erlang, whereis, [erl_epmd])),
    ok = cluster:connect(A, B),
    ok = cluster:connect(B, A),
    ?assertEqual([B], cluster:call(A, erlang, nodes, [])).

long_names_connect(Config) ->
    C = ?config(cluster, Config),
    [A, B] = [cluster:start(C, Name, #{longnames => true}) || Name <- [a, b]],
    ?assertEqual('a@127.0.0.1', A),
    ok = cluster:connect(A, B),
    ?assertEqual([A], cluster:call(B, erlang, nodes, [])).

a_short_and_a_long_name_do_not_connect_and_log_why(Config) ->
    C = ?config(cluster, Config),
    Short = cluster:start(C, short, #{}),
    Long = cluster:start(C, long, #{longnames => true}),
    ?assertEqual(false, cluster:call(Short, net_kernel, connect_node, [Long])),
    ?assertEqual(false, cluster:call(Long, net_kernel, connect_node, [Short])),
    _ = cluster:await_log(Short, has_text("System NOT running to use fully qualified hostnames"), ?SOON),
    _ = cluster:await_log(Long, has_text("System running to use fully qualified hostnames"), ?SOON).

a_dynamic_name_is_given_by_the_first_peer(Config) ->
    C = ?config(cluster, Config),
    [A, B] = [cluster:start(C, Name, #{}) || Name <- [a, b]],
    D = cluster:start(C, d, #{dynamic => true}),
    ?assertEqual('nonode@nohost', cluster:call(D, erlang, node, [])),
    ?assertEqual(true, cluster:call(D, net_kernel, connect_node, [A])),
    Name = cluster:call(D, erlang, node, []),
    ?assertNotEqual('nonode@nohost', Name),
    ok = cluster:await_nodeup(A, Name, ?SOON),
    ?assertEqual([], cluster:call(A, erlang, nodes, [])),
    ?assertEqual([Name], cluster:call(A, erlang, nodes, [hidden])),
    ?assertEqual(Name, cluster:call(A, erpc, call, [Name, erlang, node, []])),
    ?assertEqual(undefined, cluster:call(D, barrel_p2p_dist, listen_port, [])),
    %% it keeps that name towards a second node
    ?assertEqual(true, cluster:call(D, net_kernel, connect_node, [B])),
    ?assertEqual(Name, cluster:call(B, erpc, call, [Name, erlang, node, []])),
    %% the name and all connections are lost with the connection to the node that assigned the name
    true = cluster:call(D, erlang, disconnect_node, [A]),
    connection_closed = cluster:await_nodedown(A, Name, ?SOON),
    connection_closed = cluster:await_nodedown(B, Name, ?SOON),
    true = cluster:await(D, fun() -> node() =:= 'nonode@nohost' end, ?SOON),
    ?assertEqual(true, cluster:call(D, net_kernel, connect_node, [B])),
    Second = cluster:call(D, erlang, node, []),
    ?assertEqual(Second, cluster:call(B, erpc, call, [Second, erlang, node, []])),
    %% a client leaves nothing on the disk
    Names = [filename:basename(F) || F <- filelib:wildcard(filename:join([cluster:dir(C), "data", "*"]))],
    ?assertEqual(lists:sort([atom_to_list(A), atom_to_list(B)]), lists:sort(Names)).

%% Runs in a pseudo-terminal, as a user would.
a_remote_shell_evaluates_on_its_node(Config) ->
    case find_script() of
        false ->
            {skip, "needs script(1) and pseudo-terminals"};
        Script ->
            C = ?config(cluster, Config),
            A = cluster:start(C, a, #{}),
            Erl = cluster:erl(#{}),
            Words = [Erl, "-remsh", atom_to_list(A) | cluster:arguments(C, shell, #{nameless => true})],
            {Shell, Before} = cluster:in_directory(cluster:dir(C), Script),
            Port = open_port({spawn_executable, Shell}, [
                {args, Before ++ ["-qec", lists:join(" ", [quote(W) || W <- Words]), "/dev/null"]},
                {env, [{"TERM", "xterm"}]},
                exit_status,
                stderr_to_stdout,
                binary
            ]),
            Prompt = atom_to_list(A) ++ ")1> ",
            await_output(Port, Prompt, <<>>),
            true = port_command(Port, "{remsh, node(), 6 * 7}.\n"),
            await_output(Port, "{remsh," ++ atom_to_list(A) ++ ",42}", <<>>),
            [Client] = cluster:call(A, erlang, nodes, [hidden]),
            true = port_command(Port, [7]),
            await_output(Port, "-->", <<>>),
            true = port_command(Port, "q\n"),
            ?assertEqual(0, await_status(Port)),
            connection_closed = cluster:await_nodedown(A, Client, ?SOON),
            ?assertEqual(A, cluster:call(A, erlang, node, []))
    end.

%% A bare chroot has no pseudo-terminals.
find_script() ->
    case os:find_executable("script") of
        false ->
            false;
        Script ->
            case os:cmd(Script ++ " -qec 'echo made' /dev/null 2>&1") of
                "made" ++ _ -> Script;
                _ -> false
            end
    end.

a_hidden_node_stays_hidden(Config) ->
    C = ?config(cluster, Config),
    A = cluster:start(C, a, #{}),
    H = cluster:start(C, h, #{hidden => true}),
    ok = cluster:connect(A, H),
    ?assertEqual([], cluster:call(A, erlang, nodes, [])),
    ?assertEqual([H], cluster:call(A, erlang, nodes, [hidden])),
    ?assertEqual([A], cluster:call(H, erlang, nodes, [hidden])),
    %% a hidden node still listens
    true = cluster:call(A, erlang, disconnect_node, [H]),
    _ = cluster:await_nodedown(H, A, ?SOON),
    ok = cluster:connect(A, H),
    ?assertEqual(H, cluster:call(A, erpc, call, [H, erlang, node, []])).

a_node_that_does_not_listen_connects_and_cannot_be_reached(Config) ->
    C = ?config(cluster, Config),
    A = cluster:start(C, a, #{}),
    D = cluster:start(C, client_only, #{listen => false}),
    ?assertEqual(undefined, cluster:call(D, barrel_p2p_dist, listen_port, [])),
    ?assertEqual(false, cluster:call(A, net_kernel, connect_node, [D])),
    ok = cluster:connect(D, A),
    ?assertEqual(undefined, cluster:call(D, barrel_p2p_dist, listen_port, [])),
    ?assertEqual([D], cluster:call(A, erlang, nodes, [hidden])),
    ?assertEqual(D, cluster:call(A, erpc, call, [D, erlang, node, []])),
    ?assertEqual({ok, [{"a", port_of(A)}]}, cluster:call(A, net_adm, names, [])),
    true = cluster:call(A, erlang, disconnect_node, [D]),
    connection_closed = cluster:await_nodedown(D, A, ?SOON),
    ?assertEqual(false, cluster:call(A, net_kernel, connect_node, [D])),
    ok = cluster:connect(D, A).

the_distribution_starts_and_stops_at_run_time(Config) ->
    C = ?config(cluster, Config),
    B = cluster:start(C, b, #{}),
    N = cluster:start(C, n, #{nameless => true}),
    ?assertEqual('nonode@nohost', cluster:call(N, erlang, node, [])),
    First = start_distribution(N, x),
    ok = cluster:connect(N, B),
    ok = cluster:connect(B, First),
    Creation = cluster:call(N, erlang, system_info, [creation]),
    ok = stop_distribution(N),
    connection_closed = cluster:await_nodedown(B, First, ?SOON),
    ?assertEqual(undefined, cluster:call(N, barrel_p2p_dist, listen_port, [])),
    ?assertEqual(false, cluster:call(B, net_kernel, connect_node, [First])),
    %% under another name; the first connection is incoming
    Second = start_distribution(N, y),
    ?assertNotEqual(First, Second),
    ?assertNotEqual(Creation, cluster:call(N, erlang, system_info, [creation])),
    ok = cluster:connect(B, Second),
    ?assertEqual(Second, cluster:call(B, erpc, call, [Second, erlang, node, []])),
    ?assertEqual(false, cluster:call(B, net_kernel, connect_node, [First])),
    ok = stop_distribution(N),
    connection_closed = cluster:await_nodedown(B, Second, ?SOON),
    %% repeatedly under the first name
    [
        begin
            First = start_distribution(N, x),
            ok = cluster:connect(N, B),
            ?assertEqual(First, cluster:call(B, erpc, call, [First, erlang, node, []])),
            ok = stop_distribution(N),
            connection_closed = cluster:await_nodedown(B, First, ?SOON)
        end
     || _ <- lists:seq(1, 5)
    ],
    %% a node that does not listen is a client, and a client may not use the name of a member
    {ok, _} = cluster:call(N, net_kernel, start, [x, #{name_domain => shortnames, dist_listen => false}]),
    ?assertEqual(false, cluster:call(N, net_kernel, connect_node, [B])),
    _ = cluster:await_log(B, has_text("its name belongs to a member"), ?SOON),
    ok = stop_distribution(N),
    {ok, _} = cluster:call(N, net_kernel, start, [z, #{name_domain => shortnames, dist_listen => false}]),
    Third = cluster:call(N, erlang, node, []),
    ok = cluster:connect(N, B),
    ok = cluster:await_nodeup(B, Third, ?SOON),
    ?assertEqual([Third], cluster:call(B, erlang, nodes, [hidden])),
    ok = stop_distribution(N),
    connection_closed = cluster:await_nodedown(B, Third, ?SOON).

start_distribution(N, Name) ->
    {ok, _} = cluster:call(N, net_kernel, start, [Name, #{name_domain => shortnames}]),
    {ok, Port} = cluster:call(N, barrel_p2p_dist, listen_port, []),
    ?assert(Port > 0),
    %% write the key, as a long-running node does, so that the name keeps it
    ok = cluster:call(N, barrel_p2p_key_writer, write_key, []),
    cluster:call(N, erlang, node, []).

stop_distribution(N) ->
    ok = cluster:call(N, net_kernel, stop, []),
    %% ERTS drops the name only when the last connection has closed, which may be after that call
    true = cluster:await(N, fun() -> node() =:= 'nonode@nohost' end, ?SOON),
    ok.

%% `peer' detects the boot and stops the node over the distribution.
a_peer_reports_over_the_distribution(Config) ->
    C = ?config(cluster, Config),
    A = cluster:start(C, a, #{}),
    Args = cluster:arguments(C, child, #{nameless => true}),
    {Peer, Child} = cluster:run(A, fun() ->
        {ok, P, N} = peer:start(#{name => child, args => Args}),
        {P, N}
    end),
    ok = cluster:await_nodeup(A, Child, ?SOON),
    ?assertEqual({Child, [A]}, cluster:run(A, fun() -> erpc:call(Child, fun() -> {node(), nodes()} end) end)),
    OsPid = cluster:call(A, erpc, call, [Child, os, getpid, []]),
    ?assertEqual(running, cluster:call(A, peer, get_state, [Peer])),
    ok = cluster:call(A, peer, stop, [Peer]),
    connection_closed = cluster:await_nodedown(A, Child, ?SOON),
    true = cluster:await(A, fun() -> os:cmd("kill -0 " ++ OsPid ++ " 2>&1") =/= "" end, ?SOON),
    %% `peer' did not have to force the disconnect
    ?assertEqual([], [E || E <- cluster:logs(A), (has_text("timed out waiting for disconnect"))(E)]).

a_node_serves_two_carriers(Config) ->
    C = ?config(cluster, Config),
    Both = cluster:start(C, both, #{carrier => [inet_tcp, barrel_p2p], kernel => cluster:tcp_ports()}),
    Quic = cluster:start(C, quic, #{}),
    Tcp = cluster:start(C, tcp, #{carrier => inet_tcp}),
    %% OTP prefers the last one
    ok = cluster:connect(Both, Quic),
    ok = cluster:connect(Tcp, Both),
    {ok, QuicInfo} = cluster:call(Both, net_kernel, node_info, [Quic]),
    {ok, TcpInfo} = cluster:call(Both, net_kernel, node_info, [Tcp]),
    ?assertMatch(#net_address{protocol = barrel_p2p}, proplists:get_value(address, QuicInfo)),
    ?assertMatch(#net_address{protocol = tcp}, proplists:get_value(address, TcpInfo)),
    ?assertEqual([{Both, true}, {Both, true}], [{cluster:call(N, erpc, call, [Both, erlang, node, []]), true} || N <- [Quic, Tcp]]).

a_name_in_use_is_refused(Config) ->
    C = ?config(cluster, Config),
    A = cluster:start(C, a, #{}),
    {Status, Output} = cluster:boot_fails(C, a, #{}),
    ?assertEqual(1, Status),
    assert_contains(Output, atom_to_list(A)),
    assert_contains(Output, "in use"),
    %% the running node is unaffected
    B = cluster:start(C, b, #{}),
    ok = cluster:connect(B, A).

%% OTP 25 ignores a repeated flag and uses unencrypted TCP.
a_repeated_carrier_flag_is_reported(Config) ->
    C = ?config(cluster, Config),
    Opts = #{args => ["-proto_dist", "barrel_p2p"], start_app => true},
    case erlang:system_info(otp_release) of
        "25" ->
            %% logging is off: an exiting VM may lose log output, so the exit message must be sufficient
            {Status, Output} = cluster:boot_fails(C, a, Opts#{kernel => [{logger_level, none}]}),
            ?assertEqual(1, Status),
            assert_contains(Output, "CLEAR TEXT"),
            assert_contains(Output, "give -proto_dist once");
        _ ->
            A = cluster:start(C, a, Opts),
            _ = cluster:await_log(A, has_text("-proto_dist was given more than once"), ?SOON)
    end.

%%%===================================================================
%%% Cookies and permissions
%%%===================================================================

a_cookie_per_node_connects(Config) ->
    C = ?config(cluster, Config),
    Cookie = "another_cookie_0123456789",
    A = cluster:start(C, a, #{}),
    B = cluster:start(C, b, #{cookie => Cookie}),
    X = cluster:start(C, x, #{}),
    ?assertEqual(false, cluster:call(A, net_kernel, connect_node, [B])),
    ?assertEqual(false, cluster:call(B, net_kernel, connect_node, [A])),
    true = cluster:call(A, erlang, set_cookie, [B, list_to_atom(Cookie)]),
    ok = cluster:connect(A, B),
    ok = disconnect(A, B),
    %% also when the other side dials
    ok = cluster:connect(B, A),
    ok = disconnect(A, B),
    %% the cookie applies to that node only
    ok = cluster:connect(A, X),
    ?assertEqual(false, cluster:call(X, net_kernel, connect_node, [B])).

a_wrong_cookie_is_refused_and_logged_on_both_sides(Config) ->
    C = ?config(cluster, Config),
    A = cluster:start(C, a, #{}),
    B = cluster:start(C, b, #{cookie => "not_the_cookie_of_a_0123456789"}),
    ?assertEqual(false, cluster:call(B, net_kernel, connect_node, [A])),
    Refused = cluster:await_log(A, mentions_peer(B), ?SOON),
    Refusal = cluster:await_log(B, mentions_peer(A), ?SOON),
    [?assert(is_severe(E), E) || E <- [Refused, Refusal]],
    [assert_contains(text(E), "cookie") || E <- [Refused, Refusal]],
    ?assertEqual([], cluster:call(A, erlang, nodes, [connected])),
    ?assertEqual([], cluster:call(B, erlang, nodes, [connected])),
    %% the secret itself is in no log
    [?assertEqual(nomatch, string:find(text(E), maps:get(cookie, C))) || N <- [A, B], E <- cluster:logs(N)].

allow_applies_in_both_directions(Config) ->
    C = ?config(cluster, Config),
    [A, B, X] = [cluster:start(C, Name, #{}) || Name <- [a, b, x]],
    ok = cluster:call(A, net_kernel, allow, [[B]]),
    ?assertEqual(false, cluster:call(X, net_kernel, connect_node, [A])),
    _ = cluster:await_log(A, has_text("net_kernel:allow/1"), ?SOON),
    ?assertEqual(false, cluster:call(A, net_kernel, connect_node, [X])),
    ok = cluster:connect(B, A),
    ok = disconnect(A, B),
    ok = cluster:connect(A, B),
    %% more can be allowed later
    ok = cluster:call(A, net_kernel, allow, [[X]]),
    ok = cluster:connect(X, A),
    %% the list also applies to nodes that do not listen
    [D, E] = [cluster:start(C, Name, #{listen => false}) || Name <- [d, e]],
    ok = cluster:call(A, net_kernel, allow, [[D]]),
    ?assertEqual(false, cluster:call(E, net_kernel, connect_node, [A])),
    ok = cluster:connect(D, A).

automatic_connections_can_be_forbidden(Config) ->
    C = ?config(cluster, Config),
    A = cluster:start(C, a, #{kernel => [{dist_auto_connect, never}]}),
    B = cluster:start(C, b, #{}),
    ?assertEqual({badrpc, nodedown}, cluster:call(A, rpc, call, [B, erlang, node, []])),
    ok = cluster:connect(A, B),
    ?assertEqual(B, cluster:call(A, rpc, call, [B, erlang, node, []])).

automatic_connections_can_be_made_once(Config) ->
    C = ?config(cluster, Config),
    A = cluster:start(C, a, #{kernel => [{dist_auto_connect, once}]}),
    B = cluster:start(C, b, #{}),
    ?assertEqual(B, cluster:call(A, rpc, call, [B, erlang, node, []])),
    ok = disconnect(B, A),
    ?assertEqual({badrpc, nodedown}, cluster:call(A, rpc, call, [B, erlang, node, []])),
    ok = cluster:connect(A, B),
    ?assertEqual(B, cluster:call(A, rpc, call, [B, erlang, node, []])).

%%%===================================================================
%%% Connection information
%%%===================================================================

net_kernel_shows_connections(Config) ->
    C = ?config(cluster, Config),
    [A, B] = [cluster:start(C, Name, #{}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    Port = port_of(B),
    {ok, [{B, Info}]} = cluster:call(A, net_kernel, nodes_info, []),
    ?assertMatch(
        #net_address{address = {_, Port}, protocol = barrel_p2p, family = inet},
        proplists:get_value(address, Info)
    ),
    ?assertEqual(up, proplists:get_value(state, Info)),
    ?assertEqual(normal, proplists:get_value(type, Info)),
    ?assert(is_pid(proplists:get_value(owner, Info))),
    ok = cluster:await_nodeup(A, B, ?SOON),
    %% messages are counted, on both sides
    {ok, In} = cluster:call(B, net_kernel, node_info, [A, in]),
    {ok, Out} = cluster:call(A, net_kernel, node_info, [B, out]),
    100 = cluster:run(A, fun() -> length([ok || _ <- lists:seq(1, 100), ok =:= erpc:call(B, logger, set_module_level, [lists, all])]) end),
    {ok, In2} = cluster:call(B, net_kernel, node_info, [A, in]),
    {ok, Out2} = cluster:call(A, net_kernel, node_info, [B, out]),
    ?assert(In2 >= In + 100, {In, In2}),
    ?assert(Out2 >= Out + 100, {Out, Out2}),
    Printed = cluster:run(A, fun() -> printed(fun net_kernel:i/0) end),
    assert_contains(Printed, atom_to_list(B)),
    assert_contains(cluster:run(A, fun() -> printed(fun() -> net_kernel:i(B) end) end), ":" ++ integer_to_list(Port)).

%% Returns what `Fun' prints.
printed(Fun) ->
    {ok, Device} = file:open([], [ram, read, write, binary]),
    ok = file:close(Device),
    Self = self(),
    Leader = spawn_link(fun() -> collect_output(Self, []) end),
    Before = group_leader(),
    group_leader(Leader, self()),
    try
        Fun()
    after
        group_leader(Before, self())
    end,
    Leader ! {self(), done},
    receive
        {Leader, Printed} -> Printed
    end.

collect_output(Owner, Acc) ->
    receive
        {io_request, From, Ref, {put_chars, Encoding, M, F, A}} ->
            collect_output(Owner, From, Ref, [Acc, unicode:characters_to_binary(apply(M, F, A), Encoding)]);
        {io_request, From, Ref, {put_chars, Encoding, Chars}} ->
            collect_output(Owner, From, Ref, [Acc, unicode:characters_to_binary(Chars, Encoding)]);
        {Owner, done} ->
            Owner ! {self(), unicode:characters_to_list(iolist_to_binary(Acc))}
    end.

collect_output(Owner, From, Ref, Acc) ->
    From ! {io_reply, Ref, ok},
    collect_output(Owner, Acc).

options_of_connections_are_set_and_read(Config) ->
    C = ?config(cluster, Config),
    [A, B] = [cluster:start(C, Name, #{}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    ?assertEqual({ok, [{nodelay, true}]}, cluster:call(A, net_kernel, getopts, [B, [nodelay]])),
    ?assertEqual(ok, cluster:call(A, net_kernel, setopts, [B, [{nodelay, false}]])),
    ?assertEqual({ok, [{nodelay, false}]}, cluster:call(A, net_kernel, getopts, [B, [nodelay]])),
    ?assertMatch({error, _}, cluster:call(A, net_kernel, setopts, [B, [{packet, 0}]])),
    %% options for new connections do not affect the existing one
    ?assertEqual(ok, cluster:call(A, net_kernel, setopts, [new, [{nodelay, false}]])),
    X = cluster:start(C, x, #{}),
    ok = cluster:connect(A, X),
    ?assertEqual({ok, [{nodelay, false}]}, cluster:call(A, net_kernel, getopts, [X, [nodelay]])),
    ?assertEqual({ok, [{nodelay, true}]}, cluster:call(B, net_kernel, getopts, [A, [nodelay]])),
    ?assertMatch({error, _}, cluster:call(A, net_kernel, setopts, [new, [{active, once}]])),
    ?assertEqual({error, noconnection}, cluster:call(A, net_kernel, getopts, ['unknown@localhost', [nodelay]])),
    %% the connection still works
    ?assertEqual(B, cluster:call(A, erpc, call, [B, erlang, node, []])).

%% The callbacks run inside net_kernel, where a crash stops the node.
callbacks_reject_bad_names_without_raising(Config) ->
    C = ?config(cluster, Config),
    A = cluster:start(C, a, #{}),
    Select = fun(Node) -> cluster:call(A, barrel_p2p_dist, select, [Node]) end,
    Good = ['a@b', 'a-b_C9@host.example.org', 'a@127.0.0.1', 'a@::1', 'x@127_0_0_1'],
    Bad = ['', a, '@b', 'a@', 'a@b@c', 'a b@c', 'a@.', 'a@b/../c', 'a@b c'],
    ?assertEqual([], [N || N <- Good, Select(N) =/= true]),
    ?assertEqual([], [N || N <- Bad, Select(N) =/= false]),
    ?assertMatch({ok, [#{id := _}]}, cluster:call(A, barrel_p2p_dist, childspecs, [])),
    ?assertMatch(#net_address{host = "h", protocol = barrel_p2p}, cluster:call(A, barrel_p2p_dist, address, ["h"])),
    {ok, Host} = inet:gethostname(),
    ?assertMatch(#net_address{host = Host, protocol = barrel_p2p}, cluster:call(A, barrel_p2p_dist, address, [])),
    %% net_kernel uses the same callback
    ?assertEqual(false, cluster:call(A, net_kernel, connect_node, ['a@b/../c'])),
    ?assertEqual(A, cluster:call(A, erlang, node, [])).

names_lists_only_running_nodes(Config) ->
    C = ?config(cluster, Config),
    [A, B, X] = [cluster:start(C, Name, #{}) || Name <- [a, b, x]],
    All = lists:sort([{"a", port_of(A)}, {"b", port_of(B)}, {"x", port_of(X)}]),
    {ok, Names} = cluster:call(A, net_adm, names, []),
    ?assertEqual(All, lists:sort(Names)),
    {ok, Local} = cluster:call(A, net_adm, names, ["localhost"]),
    ?assertEqual(All, lists:sort(Local)),
    {port, Port, Version} = cluster:call(A, barrel_p2p_epmd, port_please, ["b", "localhost"]),
    ?assertEqual({port_of(B), true}, {Port, Version >= 5}),
    ok = cluster:stop(X, init_stop),
    ok = cluster:kill(B),
    ?assertEqual({ok, [{"a", port_of(A)}]}, cluster:call(A, net_adm, names, [])),
    ?assertEqual(noport, cluster:call(A, barrel_p2p_epmd, port_please, ["b", "localhost"])).

unknown_names_are_not_reached(Config) ->
    C = ?config(cluster, Config),
    A = cluster:start(C, a, #{}),
    [_, Host] = string:split(atom_to_list(A), "@"),
    Unknown = list_to_atom("unknown@" ++ Host),
    {Micros, Result} = cluster:call(A, timer, tc, [net_adm, ping, [Unknown]]),
    ct:comment("an unknown local name fails in ~b us", [Micros]),
    ?assertEqual(pang, Result),
    %% the name of a dead node is unknown too
    B = cluster:start(C, b, #{}),
    ok = cluster:connect(A, B),
    ok = cluster:kill(B),
    _ = cluster:await_nodedown(A, B, ?SOON),
    {Micros2, pang} = cluster:call(A, timer, tc, [net_adm, ping, [B]]),
    ct:log("a name that was left behind fails in ~b us", [Micros2]).

%%%===================================================================
%%% Internal
%%%===================================================================

port_of(Node) ->
    {ok, Port} = cluster:call(Node, barrel_p2p_dist, listen_port, []),
    Port.

disconnect(A, B) ->
    ok = cluster:await_nodeup(A, B, ?SOON),
    ok = cluster:await_nodeup(B, A, ?SOON),
    ok = cluster:await_rpc_hello(A, B),
    true = cluster:call(A, erlang, disconnect_node, [B]),
    disconnect = cluster:await_nodedown(A, B, ?SOON),
    connection_closed = cluster:await_nodedown(B, A, ?SOON),
    ok.

%% Formats a log event.
text(#{msg := _} = Event) ->
    unicode:characters_to_list(logger_formatter:format(Event, #{single_line => true})).

has_text(Part) ->
    fun(Event) ->
        Text = unicode:characters_to_list(logger_formatter:format(Event, #{single_line => true})),
        string:find(Text, Part) =/= nomatch
    end.

%% Returns a predicate that matches this library's reports about `Peer'.
mentions_peer(Peer) ->
    Name = atom_to_binary(Peer),
    fun
        (#{msg := {report, #{peer := P}}}) -> P =:= Peer orelse P =:= Name;
        (#{msg := {report, #{fields := #{<<"peer">> := P}}}}) -> P =:= Name;
        (_) -> false
    end.

is_severe(#{level := Level}) ->
    logger:compare_levels(Level, warning) =/= lt.

assert_contains(Text, Part) ->
    ?assert(string:find(Text, Part) =/= nomatch, {missing, Part, in, Text}).

await_output(Port, Text, Seen) ->
    case string:find(Seen, Text) of
        nomatch ->
            receive
                {Port, {data, Bytes}} -> await_output(Port, Text, <<Seen/binary, Bytes/binary>>);
                {Port, {exit_status, Status}} -> error({ended, Status, before, Text, Seen})
            after ?SOON -> error({no_output, Text, Seen})
            end;
        _ ->
            ok
    end.

await_status(Port) ->
    receive
        {Port, {data, _}} -> await_status(Port);
        {Port, {exit_status, Status}} -> Status
    after ?SOON -> error(still_runs)
    end.

quote(Word) ->
    lists:flatten(["'", string:replace(Word, "'", "'\\''", all), "'"]).
