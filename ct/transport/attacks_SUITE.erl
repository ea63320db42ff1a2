%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Real nodes under attack. The attacker is a Rust program, `native/barrel_quic/examples/start_attack.rs', or a plain UDP
%%% socket. Each case checks that the attacker gains no access, that the VM's resources do not grow, that the log names
%%% the source in a few lines, and that an honest node can connect meanwhile. The connect time is printed but not
%%% asserted.
-module(attacks_SUITE).
-tier(slow).

%% The cases read /proc, and use many loopback addresses.
-linux_only(all).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([all/0, suite/0, init_per_suite/1, end_per_suite/1]).
%% Cases
-export([
    first_packets_from_two_thousand_addresses_cost_nothing/1,
    half_open_handshakes_from_two_thousand_addresses_block_no_peer/1,
    garbage_datagrams_change_nothing/1,
    hundreds_of_forged_hellos_create_no_atoms_and_few_log_lines/1,
    a_flood_of_new_keys_leaves_no_pins_and_blocks_no_peer/1,
    an_admitted_peer_that_sends_garbage_harms_only_itself/1,
    thousands_of_abandoned_streams_leak_nothing/1,
    a_relay_between_two_nodes_gets_nothing/1
]).
%% Run on nodes
-export([resource_usage/0, settled/2, is_gone/1]).

-define(WAIT_MS, 30000).
%% An attack runs hundreds of sequential handshakes in an unoptimised build.
-define(ATTACK_MS, 120000).
%% The attacker shares the processors with the nodes, so the default timeouts would assert a time.
-define(CONNECT_S, 90).
%% Tolerated growth of resident memory: socket buffers and allocator carriers.
-define(SLACK_MIB, 64).
%% Reports that unauthenticated peers can cause are repeated at most once in this interval. On a slow machine a case
%% spans several intervals.
-define(REPORTS_S, 60).
%% Tolerated growth of the atom table: modules that are loaded on first use.
-define(SLACK_ATOMS, 300).

all() ->
    [
        first_packets_from_two_thousand_addresses_cost_nothing,
        half_open_handshakes_from_two_thousand_addresses_block_no_peer,
        garbage_datagrams_change_nothing,
        hundreds_of_forged_hellos_create_no_atoms_and_few_log_lines,
        a_flood_of_new_keys_leaves_no_pins_and_blocks_no_peer,
        an_admitted_peer_that_sends_garbage_harms_only_itself,
        thousands_of_abandoned_streams_leak_nothing,
        a_relay_between_two_nodes_gets_nothing
    ].

suite() ->
    [{timetrap, {minutes, 5}}].

init_per_suite(Config) ->
    test_build:attacker(Config).

end_per_suite(_Config) ->
    ok.

%%%===================================================================
%%% Unauthenticated peers
%%%===================================================================

first_packets_from_two_thousand_addresses_cost_nothing(Config) ->
    Victim = start_victim(Config, #{}),
    Before = resource_usage(Victim),
    Attack = start_attack(Config, ["deaf", address(Victim), "2000"]),
    "sent 2000" = read_line(Attack),
    assert_honest_node_connects(Config, Victim, honest),
    Warning = await_warning(Victim, <<"many handshakes at once">>, fun(_) -> true end),
    ?assertMatch(<<"127.", _/binary>>, maps:get(<<"address">>, Warning)),
    _ = stop_attack(Attack),
    assert_unharmed(Victim, Before, 3).

half_open_handshakes_from_two_thousand_addresses_block_no_peer(Config) ->
    Victim = start_victim(Config, long_timeouts()),
    Before = resource_usage(Victim),
    Attack = start_attack(Config, ["half-open", address(Victim), "2000"]),
    "begun 2000" = read_line(Attack),
    %% during the attack, while the handshake limit is reached
    GivenUp = fun(#{<<"cause">> := Cause}) -> string:find(Cause, "oldest are given up") =/= nomatch end,
    #{<<"address">> := <<"127.64.", _/binary>>} = await_warning(Victim, <<"many handshakes at once">>, GivenUp),
    assert_honest_node_connects(Config, Victim, honest),
    %% the node holds exactly as many handshakes as its limit
    "held 256" = read_line(Attack),
    assert_honest_node_connects(Config, Victim, another),
    _ = stop_attack(Attack),
    %% each gate report once, one hello timeout and one connection closed by the peer
    assert_unharmed(Victim, Before, 5).

garbage_datagrams_change_nothing(Config) ->
    Victim = start_victim(Config, #{}),
    Before = resource_usage(Victim),
    {ok, Port} = cluster:call(Victim, barrel_p2p_dist, listen_port, []),
    {ok, Socket} = gen_udp:open(0, [binary]),
    %% fixed seed
    _ = rand:seed(exsss, {1, 2, 3}),
    lists:foreach(
        fun(Number) ->
            %% a send fails when the socket buffer is full; this counts as packet loss
            _ = gen_udp:send(Socket, {127, 0, 0, 1}, Port, garbage(Number))
        end,
        lists:seq(1, 20000)
    ),
    assert_honest_node_connects(Config, Victim, honest),
    ok = gen_udp:close(Socket),
    assert_unharmed(Victim, Before, 3).

%% In turn: random bytes, an Initial header, a short header, an unknown version.
garbage(Number) ->
    Noise = rand:bytes(rand:uniform(1400)),
    case Number rem 4 of
        0 -> Noise;
        1 -> [<<16#c3, 1:32, 8>>, rand:bytes(8), <<8>>, rand:bytes(8), <<0, 16#44, 16#b0>>, rand:bytes(1200)];
        2 -> [<<16#43>>, Noise];
        3 -> [<<16#c0, Number:32, 8>>, Noise]
    end.

hundreds_of_forged_hellos_create_no_atoms_and_few_log_lines(Config) ->
    Victim = start_victim(Config, #{}),
    Before = resource_usage(Victim),
    Attack = start_attack(Config, ["liars", address(Victim), atom_to_list(Victim), "400"]),
    assert_honest_node_connects(Config, Victim, honest),
    "admitted 0" = read_line(Attack),
    Refused = await_warning(Victim, <<"a peer was refused">>, fun(_) -> true end),
    ?assertMatch(
        #{<<"peer">> := <<"liar", _/binary>>, <<"address">> := <<"127.0.0.1:", _/binary>>, <<"code">> := <<"refused">>},
        Refused
    ),
    ?assertNotEqual(nomatch, string:find(maps:get(<<"cause">>, Refused), "cluster secret")),
    ?assertError(badarg, cluster:call(Victim, erlang, binary_to_existing_atom, [<<"liar7@attacker">>])),
    _ = stop_attack(Attack),
    assert_unharmed(Victim, Before, 25).

%%%===================================================================
%%% Peers that know the secret
%%%===================================================================

a_flood_of_new_keys_leaves_no_pins_and_blocks_no_peer(Config) ->
    Victim = start_victim(Config, #{env => [{max_pins, 50}]}),
    Known = cluster:start(?config(cluster, Config), known, #{}),
    ok = cluster:connect(Known, Victim),
    Before = resource_usage(Victim),
    Attack = start_attack(Config, ["pins", address(Victim), atom_to_list(Victim), cookie(Config), "300"]),
    "admitted 300" = read_line(Attack),
    Trusted = filename:join([cluster:dir(?config(cluster, Config)), "data", atom_to_list(Victim), "keys", "trusted"]),
    ?assertEqual([], filelib:wildcard("fresh*.pub", Trusted)),
    assert_honest_node_connects(Config, Victim, honest),
    _ = stop_attack(Attack),
    assert_unharmed(Victim, Before, 25).

an_admitted_peer_that_sends_garbage_harms_only_itself(Config) ->
    Victim = start_victim(Config, #{}),
    Other = cluster:start(?config(cluster, Config), other, #{}),
    ok = cluster:connect(Other, Victim),
    Before = resource_usage(Victim),
    Attack = start_attack(Config, ["garbage", address(Victim), atom_to_list(Victim), cookie(Config), "200"]),
    "admitted 1" = read_line(Attack),
    "sent 200" = read_line(Attack),
    ?assertEqual([Other], cluster:call(Victim, erlang, nodes, [connected])),
    ?assertError({no_nodedown, _, _, _}, cluster:await_nodedown(Other, Victim, 1)),
    ?assertEqual(pong, cluster:call(Other, net_adm, ping, [Victim])),
    assert_honest_node_connects(Config, Victim, honest),
    _ = stop_attack(Attack),
    assert_unharmed(Victim, Before, unbounded).

thousands_of_abandoned_streams_leak_nothing(Config) ->
    Victim = start_victim(Config, #{}),
    Other = cluster:start(?config(cluster, Config), other, #{}),
    ok = cluster:connect(Other, Victim),
    Before = resource_usage(Victim),
    Attack = start_attack(Config, ["streams", address(Victim), atom_to_list(Victim), cookie(Config), "5000"]),
    "admitted 1" = read_line(Attack),
    "sent 5000" = read_line(Attack),
    ?assertError({no_nodedown, _, _, _}, cluster:await_nodedown(Other, Victim, 1)),
    assert_honest_node_connects(Config, Victim, honest),
    _ = stop_attack(Attack),
    assert_unharmed(Victim, Before, unbounded).

%% The initiator has the address of a relay instead of the victim's.
a_relay_between_two_nodes_gets_nothing(Config) ->
    Victim = start_victim(Config, #{}),
    #{cookie := Cookie} = ?config(cluster, Config),
    Separate = (cluster:new(Config, "apart"))#{cookie => Cookie},
    Initiator = cluster:start(Separate, initiator, #{}),
    Attack = start_attack(Config, ["relay", address(Victim)]),
    "port " ++ Port = read_line(Attack),
    ok = set_contact(Initiator, Victim, list_to_integer(Port)),
    ?assertEqual(pang, cluster:call(Initiator, net_adm, ping, [Victim])),
    "refused 3" = read_line(Attack),
    Name = atom_to_binary(Initiator),
    #{<<"cause">> := Cause} = await_warning(Victim, <<"a peer was refused">>, fun(#{<<"peer">> := Peer}) -> Peer =:= Name end),
    ?assertNotEqual(nomatch, string:find(Cause, "replay or relay")),
    _ = await_warning(Initiator, <<"a peer refused this node">>, fun(_) -> true end),
    ?assertEqual([not_pinned, not_pinned], [
        cluster:call(On, barrel_p2p_dist_keys, lookup_pin, [Of])
     || {On, Of} <- [{Victim, Initiator}, {Initiator, Victim}]
    ]),
    %% the connection succeeds at the real address
    {ok, RealPort} = cluster:call(Victim, barrel_p2p_dist, listen_port, []),
    ok = set_contact(Initiator, Victim, RealPort),
    ?assertEqual(pong, cluster:call(Initiator, net_adm, ping, [Victim])),
    _ = stop_attack(Attack).

set_contact(Node, Other, Port) ->
    cluster:call(Node, application, set_env, [barrel_p2p, contact_nodes, [{Other, {{127, 0, 0, 1}, Port}}]]).

%%%===================================================================
%%% Internal: nodes
%%%===================================================================

%% Serves one honest node first, so that one-time allocations are done before the measurement.
start_victim(Config, Opts) ->
    Victim = cluster:start(?config(cluster, Config), victim, Opts),
    First = cluster:start(?config(cluster, Config), first, #{listen => false}),
    ok = cluster:connect(First, Victim),
    cluster:stop(First, halt),
    true = cluster:await(Victim, fun() -> nodes(connected) =:= [] end, ?WAIT_MS),
    Victim.

address(Node) ->
    {ok, Port} = cluster:call(Node, barrel_p2p_dist, listen_port, []),
    "127.0.0.1:" ++ integer_to_list(Port).

cookie(Config) ->
    #{cookie := Cookie} = ?config(cluster, Config),
    Cookie.

long_timeouts() ->
    #{kernel => [{net_setuptime, ?CONNECT_S}], env => [{auth_handshake_timeout, ?CONNECT_S * 1000}]}.

%% Checks that a new node can connect, make a call and leave.
assert_honest_node_connects(Config, Victim, Name) ->
    Node = cluster:start(?config(cluster, Config), Name, long_timeouts()),
    {Us, true} = cluster:call(Node, timer, tc, [net_kernel, connect_node, [Victim]]),
    ?assertEqual(Victim, cluster:call(Node, rpc, call, [Victim, erlang, node, []])),
    ct:pal("under attack an honest node connected in ~.1f ms", [Us / 1000]),
    cluster:stop(Node, halt),
    true = cluster:await(Victim, {?MODULE, is_gone, [Node]}, ?WAIT_MS),
    ok.

resource_usage(Node) ->
    OsPid = cluster:os_pid(Node),
    {ok, Files} = file:list_dir("/proc/" ++ OsPid ++ "/fd"),
    (cluster:call(Node, ?MODULE, resource_usage, []))#{
        rss => test_os:memory(OsPid, "VmRSS") div 1024 div 1024, files => length(Files), at => erlang:monotonic_time(second)
    }.

resource_usage() ->
    #{
        atoms => erlang:system_info(atom_count),
        processes => erlang:system_info(process_count),
        ports => erlang:system_info(port_count),
        tables => length(ets:all()),
        links => length(barrel_p2p_endpoint:links())
    }.

settled(Processes, Links) ->
    #{processes := NowProcesses, links := NowLinks} = resource_usage(),
    NowProcesses =< Processes andalso NowLinks =< Links.

is_gone(Node) ->
    not lists:member(Node, nodes(connected)).

%% The processes and links of an attack end shortly after the attacker. `Lines' is the number of warnings allowed per
%% report interval.
assert_unharmed(Node, #{processes := Processes, links := Links} = Before, Lines) ->
    Settled = {?MODULE, settled, [Processes, Links]},
    true = cluster:await(Node, Settled, ?WAIT_MS),
    After = resource_usage(Node),
    ct:pal("before ~p~nafter  ~p", [Before, After]),
    [?assertEqual({Key, maps:get(Key, Before)}, {Key, maps:get(Key, After)}) || Key <- [ports, tables]],
    Grown = fun(Key) -> maps:get(Key, After) - maps:get(Key, Before) end,
    ?assert(Grown(atoms) =< ?SLACK_ATOMS, {atoms, Grown(atoms)}),
    ?assert(Grown(rss) =< ?SLACK_MIB, {mib, Grown(rss)}),
    %% own sockets and workers outlast the traffic of their links
    Allowed = #{files => maps:get(files, Before) + 4},
    ?assertEqual([], growth:since(Allowed, fun() -> resource_usage(Node) end)),
    Warnings = [Event || #{level := Level} = Event <- cluster:logs(Node), logger:compare_levels(Level, warning) =/= lt],
    ct:pal("~b lines at warning and above", [length(Warnings)]),
    Times = 1 + Grown(at) div ?REPORTS_S,
    ?assert(Lines =:= unbounded orelse length(Warnings) =< Lines * Times, Warnings).

%%%===================================================================
%%% Internal: the log
%%%===================================================================

%% Returns the fields of the first native warning with the text `What' that satisfies the predicate.
await_warning(Node, What, Predicate) ->
    Matches = fun
        (#{level := warning, msg := {report, #{what := W, fields := Fields}}}) -> W =:= What andalso Predicate(Fields);
        (_) -> false
    end,
    #{msg := {report, #{fields := Fields}}} = cluster:await_log(Node, Matches, ?WAIT_MS),
    Fields.

%%%===================================================================
%%% Internal: the attacker
%%%===================================================================

start_attack(Config, Args) ->
    open_port({spawn_executable, ?config(attacker, Config)}, [
        {args, Args}, {line, 1000}, exit_status, stderr_to_stdout, binary
    ]).

%% The next line of the attacker.
read_line(Attack) ->
    receive
        {Attack, {data, {eol, <<>>}}} -> error({the_attacker_died, read_until_exit(Attack, [])});
        {Attack, {data, {eol, Line}}} -> binary_to_list(Line);
        {Attack, {exit_status, Status}} -> error({the_attacker_died, Status})
    after ?ATTACK_MS -> error({the_attacker_is_slow, ?ATTACK_MS})
    end.

stop_attack(Attack) ->
    true = port_command(Attack, "end\n"),
    read_until_exit(Attack, []).

read_until_exit(Attack, Output) ->
    receive
        {Attack, {data, {eol, Line}}} -> read_until_exit(Attack, [Line | Output]);
        {Attack, {exit_status, 0}} -> lists:reverse(Output);
        {Attack, {exit_status, Status}} -> error({the_attacker_died, Status, lists:reverse(Output)})
    after ?WAIT_MS -> error(the_attacker_goes_on)
    end.
