%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes that a token admits: the boot, refusals, revocation, expiry, and the secrecy of the token's key.
-module(tokens_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_token_is_the_whole_configuration/1,
    a_node_does_not_boot_with_a_token_that_does_not_admit_it/1,
    nodes_of_another_authority_or_without_a_token_are_refused/1,
    a_client_token_reaches_a_member_and_never_joins/1,
    a_revocation_reaches_a_member_that_was_away_and_survives_a_cold_start/1,
    a_revoked_member_passes_its_own_revocation_on/1,
    a_new_token_file_keeps_the_links_when_the_old_token_is_revoked/1,
    nodes_with_and_without_tokens_form_one_cluster_during_a_move/1,
    a_token_that_is_configured_late_ends_the_earlier_links/1,
    the_key_of_a_token_appears_nowhere/1
]).

-define(WAIT_MS, 30000).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        a_token_is_the_whole_configuration,
        a_node_does_not_boot_with_a_token_that_does_not_admit_it,
        nodes_of_another_authority_or_without_a_token_are_refused,
        a_client_token_reaches_a_member_and_never_joins,
        a_revocation_reaches_a_member_that_was_away_and_survives_a_cold_start,
        a_revoked_member_passes_its_own_revocation_on,
        a_new_token_file_keeps_the_links_when_the_old_token_is_revoked,
        nodes_with_and_without_tokens_form_one_cluster_during_a_move,
        a_token_that_is_configured_late_ends_the_earlier_links,
        the_key_of_a_token_appears_nowhere
    ].

init_per_testcase(Case, Config) ->
    [{authority, new_authority(Config, atom_to_list(Case), #{})} | Config].

%%%===================================================================
%%% Admission
%%%===================================================================

%% The nodes have different cookies and no common discovery directory. C is replaced by a machine with an empty disk.
a_token_is_the_whole_configuration(Config) ->
    Port = cluster:free_port(),
    {Token, Grant} = create(Config, #{contacts => ["a@127.0.0.1:" ++ integer_to_list(Port)], label => "web"}),
    Start = fun(Name, Machine, Env) ->
        Opts = (opts(Token))#{cookie => "cookie_of_" ++ Machine, env => [{discovery_backends, [barrel_p2p_discovery_static]} | Env]},
        cluster:start(cluster:other_machine(?config(cluster, Config), Machine), Name, Opts)
    end,
    Nodes = [A, B, C] = [Start(a, "1", [{listen_port, Port}]), Start(b, "2", [{listen_port, 0}]), Start(c, "3", [{listen_port, 0}])],
    await_members(Nodes),
    %% as the upgrade script of relx does
    true = cluster:call(B, erlang, set_cookie, [set_after_the_boot]),
    ?assertEqual(pong, cluster:ping(B, C)),
    ?assertEqual(maps:from_keys(Nodes, Grant), cluster:call(B, barrel_p2p_revocation, members, [])),
    ?assertMatch(#{grant := Grant, source := variable, state := valid, revoked := []}, status(A)),
    ok = cluster:stop(C, init_stop),
    C = Start(c, "4", [{listen_port, 0}]),
    {ok, Key} = cluster:call(C, barrel_p2p_endpoint, key, []),
    cluster:await(B, fun() -> [Key] =:= [Known || {ok, #{key := Known}} <- [barrel_p2p_directory:lookup(C)]] end, ?WAIT_MS),
    ?assertEqual(pong, cluster:ping(B, C)),
    ?assertEqual([], filelib:wildcard("**/trusted", cluster:dir(?config(cluster, Config)))).

a_node_does_not_boot_with_a_token_that_does_not_admit_it(Config) ->
    {Token, _} = create(Config, #{}),
    {Revoked, #{id := Id}} = create(Config, #{}),
    {ok, #{revoked := Value}} = barrel_p2p_authority:revoke(?config(authority, Config), Id),
    Of = fun(Request) -> opts(element(1, create(Config, Request))) end,
    With = fun(#{os_env := Env} = Opts, Name, Text) -> Opts#{os_env := [{Name, binary_to_list(Text)} | Env]} end,
    Boots = [
        {"is cut", opts(binary:part(Token, 0, 100))},
        {"does not allow this node name", Of(#{name => "web-*@*"})},
        {"is for clients", Of(#{client => true})},
        {"is revoked", With(opts(Revoked), "BARREL_P2P_REVOKED", Value)},
        {"unset the variable", With(opts(element(1, create([{authority, new_authority(Config, "next", #{})}], #{}))), "BARREL_P2P_REVOKED", Value)},
        {"BARREL_P2P_REVOKED is not usable", With(opts(Token), "BARREL_P2P_REVOKED", binary:part(Value, 0, 60))},
        {"more than one of", With(opts(Token), "BARREL_P2P_TOKEN_FILE", <<"token">>)},
        {"given as the name of a file", With((opts(Token))#{os_env := []}, "BARREL_P2P_TOKEN_FILE", Token)},
        {"another carrier", (opts(Token))#{carrier => inet_tcp, kernel => cluster:tcp_ports()}},
        {"another carrier", (opts(Token))#{carrier => [inet_tcp, barrel_p2p], kernel => cluster:tcp_ports()}}
    ],
    Boot = fun(Number, Opts) -> cluster:boot_fails(?config(cluster, Config), list_to_atom([$a + Number]), Opts) end,
    Results = cluster:parallel([fun() -> Boot(Number, Opts) end || {Number, {_, Opts}} <- lists:enumerate(Boots)]),
    [
        begin
            ?assertNotEqual({Cause, 0}, {Cause, Status}),
            ?assertNotEqual(nomatch, string:find(Output, Cause), {Cause, Output}),
            ?assertEqual([], found_keys([Token, Revoked], unicode:characters_to_binary(Output)))
        end
     || {{Cause, _}, {Status, Output}} <- lists:zip(Boots, Results)
    ].

%% All three have the same cookie, as a node with a revoked token would.
nodes_of_another_authority_or_without_a_token_are_refused(Config) ->
    [{Ours, _}, {Theirs, _}] = [create([{authority, with_cluster_cookie(Config, Name)}], #{}) || Name <- ["ours", "theirs"]],
    [A, Other, Plain] = start(Config, [{a, opts(Ours)}, {other, opts(Theirs)}, {plain, opts(<<>>)}]),
    Join = fun(From, To) -> cluster:call(From, barrel_p2p, join, [To, #{await => ?WAIT_MS}]) end,
    ?assertEqual({error, {auth, {refused, other_authority}}}, Join(Other, A)),
    ?assertMatch(#{refused_as := other_authority}, status(Other)),
    ?assertEqual({error, {auth, {refused, no_token}}}, Join(Plain, A)),
    ?assertEqual({error, {auth, no_token}}, Join(A, Plain)),
    cluster:await_log(A, cluster:has_text(["plain@", "the peer has no token", "accept_without_token"]), ?WAIT_MS),
    cluster:await_log(Plain, cluster:has_text(["a peer refused this node", "requires a token"]), ?WAIT_MS),
    ?assertEqual([pang, pang], [cluster:ping(Node, A) || Node <- [Other, Plain]]),
    ?assertEqual([A], cluster:call(A, barrel_p2p, members, [])).

%% The member publishes no endpoint file, as if nothing were writable.
a_client_token_reaches_a_member_and_never_joins(Config) ->
    {Token, _} = create(Config, #{name => "a@*"}),
    {ForClients, #{id := Id}} = create(Config, #{client => true}),
    Env = [{listen_port, cluster:free_port()}],
    [A] = start(Config, [{a, (opts(Token))#{longnames := false, env => [{discovery_backends, [barrel_p2p_discovery_static]} | Env]}}]),
    Client = fun(Text) -> (opts(Text))#{longnames := false, start_app := false, cookie => "another", env => Env} end,
    Clients = [Shell, Tool] = start(Config, [{shell, (Client(ForClients))#{listen => false}}, {tool, (Client(Token))#{dynamic => true}}]),
    [ok = cluster:connect(Node, A) || Node <- Clients],
    ?assertEqual([[A], [A]], [cluster:call(Node, erpc, call, [A, barrel_p2p, members, []]) || Node <- Clients]),
    {ok, _} = revoke(Config, A, Id),
    cluster:await_nodedown(Shell, A, ?WAIT_MS),
    ?assertNot(cluster:call(Shell, net_kernel, connect_node, [A])),
    ?assertMatch(#{refused_as := token_revoked}, status(Shell)),
    ?assertEqual(A, cluster:call(Tool, erpc, call, [A, erlang, node, []])).

%%%===================================================================
%%% Revocation
%%%===================================================================

a_revocation_reaches_a_member_that_was_away_and_survives_a_cold_start(Config) ->
    Cluster = ?config(cluster, Config),
    [{Kept, _}, {Leaked, #{id := Id}}] = [create(Config, #{}) || _ <- [1, 2]],
    [A, B, Away, Thief] = start_joined(Config, [{a, opts(Kept)}, {b, opts(Kept)}, {away, opts(Kept)}, {thief, opts(Leaked)}]),
    ok = cluster:connect(Thief, B),
    ok = cluster:call(Thief, barrel_p2p, register_service, [stolen, cluster:call(Thief, erlang, whereis, [init]), #{}]),
    cluster:await(B, fun() -> barrel_p2p:whereis_name(stolen) =/= undefined end, ?WAIT_MS),
    ok = cluster:kill(Away),
    ?assertMatch(
        {ok, #{ids := [Id], removed := [Thief], confirmed := [A, B], stored := [A, B], unconfirmed := [{Away, noconnection}]}},
        revoke(Config, A, Id)
    ),
    cluster:await_nodedown(B, Thief, ?WAIT_MS),
    [cluster:await_equal(Node, {barrel_p2p_directory, lookup, [Thief]}, {error, not_found}, ?WAIT_MS) || Node <- [A, B]],
    cluster:await_equal(B, {barrel_p2p, whereis_name, [stolen]}, undefined, ?WAIT_MS),
    ?assertEqual(pang, cluster:ping(Thief, A)),
    ok = cluster:kill(Thief),
    Away = cluster:restart(Cluster, Away),
    ok = cluster:call(Away, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    cluster:await_equal(Away, fun() -> maps:with([revoked, only_in_memory], barrel_p2p_token:status()) end, #{revoked => [Id], only_in_memory => []}, ?WAIT_MS),
    [ok = cluster:kill(Node) || Node <- [A, B, Away]],
    Away = cluster:restart(Cluster, Away),
    [Holder] = start(Config, [{holder, opts(Leaked)}]),
    ?assertEqual({error, {auth, {refused, token_revoked}}}, cluster:call(Holder, barrel_p2p, join, [Away, #{await => ?WAIT_MS}])).

a_revoked_member_passes_its_own_revocation_on(Config) ->
    [{Kept, _}, {Leaked, #{id := Id}}] = [create(Config, #{}) || _ <- [1, 2]],
    [A, B, C] = start_joined(Config, [{a, opts(Kept)}, {b, opts(Kept)}, {c, opts(Leaked)}]),
    {ok, #{removed := [C]}} = revoke(Config, C, Id),
    await_members([A, B]),
    ?assertMatch([#{revoked := [Id]}, #{revoked := [Id]}, #{state := revoked}], [status(Node) || Node <- [A, B, C]]).

a_new_token_file_keeps_the_links_when_the_old_token_is_revoked(Config) ->
    [{Old, #{id := OldId}}, {New, Grant}] = [create(Config, #{}) || _ <- [1, 2]],
    {Foreign, _} = create([{authority, new_authority(Config, "foreign", #{})}], #{}),
    File = filename:join(?config(priv_dir, Config), "replaced.token"),
    Write = fun(Text) ->
        ok = file:write_file(File ++ ".new", [Text, "\n"]),
        ok = file:rename(File ++ ".new", File)
    end,
    Write(Old),
    Nodes = [A, B] = start_joined(Config, [{Name, file_opts(File)} || Name <- [a, b]]),
    ok = cluster:connect(A, B),
    Write(Foreign),
    cluster:await_log(A, cluster:has_text(["the former token stays in use", "of the authority"]), ?WAIT_MS),
    ?assertMatch(#{grant := #{id := OldId}, file_error := <<_/binary>>}, status(A)),
    Write(New),
    [cluster:await_equal(Node, {barrel_p2p_revocation, members, []}, maps:from_keys(Nodes, Grant), ?WAIT_MS) || Node <- Nodes],
    ?assertMatch({ok, #{removed := [], confirmed := [A, B]}}, revoke(Config, A, OldId)),
    ?assertMatch(#{file_error := undefined, state := valid, source := {file, _}}, status(A)),
    ?assertEqual(pong, cluster:ping(B, A)),
    ?assertEqual([], [Event || Node <- Nodes, {nodedown, _, _} = Event <- cluster:events(Node)]).

%%%===================================================================
%%% Moving to tokens
%%%===================================================================

nodes_with_and_without_tokens_form_one_cluster_during_a_move(Config) ->
    Cluster = ?config(cluster, Config),
    {Token, Grant} = create([{authority, with_cluster_cookie(Config, "move")}], #{}),
    Moving = (opts(Token))#{env => [{accept_without_token, true}]},
    Nodes = [A, B, Plain] = start_joined(Config, [{a, Moving}, {b, Moving}, {plain, opts(<<>>)}]),
    ?assertEqual([pong, pong], [cluster:ping(Plain, A), cluster:ping(B, Plain)]),
    ?assertEqual(#{A => Grant, B => Grant, Plain => none}, cluster:call(A, barrel_p2p_revocation, members, [])),
    ?assertMatch([not_pinned, {pinned, _}], [cluster:call(B, barrel_p2p_dist_keys, lookup_pin, [Node]) || Node <- [A, Plain]]),
    %% A requires tokens too early, and does not learn of Plain from B.
    A = cluster:restart(Cluster, A, #{env => []}),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    ?assertEqual([A, B], cluster:call(A, barrel_p2p, members, [])),
    Plain = cluster:restart(Cluster, Plain, opts(Token)),
    ok = cluster:call(Plain, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    await_members(Nodes).

%% As from `config/runtime.exs'.
a_token_that_is_configured_late_ends_the_earlier_links(Config) ->
    {Token, Grant} = create(Config, #{}),
    Late = (opts(<<>>))#{start_app := false},
    [A, Plain, B] = start(Config, [{a, Late}, {plain, Late}, {b, opts(Token)}]),
    ok = cluster:connect(Plain, A),
    ok = cluster:call(A, application, set_env, [barrel_p2p, token, Token]),
    {ok, _} = cluster:call(A, application, ensure_all_started, [barrel_p2p]),
    cluster:await_nodedown(Plain, A, ?WAIT_MS),
    ?assertEqual([pang, pong], [cluster:ping(Node, A) || Node <- [Plain, B]]),
    ?assertMatch(#{grant := Grant, source := key}, status(A)),
    ?assertEqual([], cluster:call(A, barrel_p2p_settings, pending, [])).

%%%===================================================================
%%% Secrecy
%%%===================================================================

%% The node with the key `token' has it in its environment, and shows that the search finds a token.
the_key_of_a_token_appears_nowhere(Config) ->
    {Token, _} = create(Config, #{}),
    Dir = ?config(priv_dir, Config),
    File = filename:join(Dir, "secret.token"),
    ok = file:write_file(File, Token),
    Dump = fun(Name) -> filename:join(Dir, atom_to_list(Name) ++ ".dump") end,
    Verbose = fun(Name, #{os_env := OsEnv} = Opts, Env) ->
        {Name, Opts#{os_env := [{"ERL_CRASH_DUMP", Dump(Name)} | OsEnv], env => [{log_level, debug} | Env]}}
    end,
    Specs = [Verbose(variable, opts(Token), []), Verbose(file, file_opts(File), []), Verbose(key, opts(<<>>), [{token, Token}])],
    Nodes = [_, FromFile, _] = start_joined(Config, Specs),
    ok = file:write_file(File, binary:part(Token, 0, byte_size(Token) - 1)),
    cluster:await_log(FromFile, cluster:has_text(["the token is cut"]), ?WAIT_MS),
    Found = [
        begin
            Live = term_to_binary({cluster:run(Node, fun everything/0), cluster:logs(Node)}),
            Arguments = unicode:characters_to_binary(os:cmd("ps -ww -o args= -p " ++ cluster:os_pid(Node))),
            ok = cluster:stop(Node, {mfa, erlang, halt, ["a crash dump is wanted"]}),
            {ok, Dumped} = file:read_file(Dump(Name)),
            ?assertMatch({_, _}, binary:match(Dumped, <<"\n=end\n">>)),
            {Name, [Place || {Place, Bytes} <- [{live, Live}, {arguments, Arguments}, {dump, Dumped}], found_keys([Token], Bytes) =/= []]}
        end
     || {{Name, _}, Node} <- lists:zip(Specs, Nodes)
    ],
    ?assertEqual([{variable, []}, {file, []}, {key, [live, arguments, dump]}], Found).

%% Runs on a node.
everything() ->
    IsServer = fun(Pid) -> element(1, proc_lib:translate_initial_call(Pid)) =/= proc_lib end,
    State = fun(Pid) -> try sys:get_state(Pid, 1000) catch _:Reason -> Reason end end,
    {
        [process_info(Pid, [dictionary, messages, backtrace]) || Pid <- processes()],
        [State(Pid) || Name <- registered(), "barrel_p2p" ++ _ <- [atom_to_list(Name)], Pid <- [whereis(Name)], IsServer(Pid)],
        [try ets:tab2list(Table) catch error:badarg -> [] end || Table <- ets:all()],
        persistent_term:get(),
        init:get_arguments(),
        [barrel_p2p_token:status(), barrel_p2p_token:show(configured), barrel_p2p_endpoint:info(), barrel_p2p_settings:pending()]
    }.

%% Looks for the secret seed, and for the characters of the token that hold it. A crash dump has binaries in base64.
found_keys(Tokens, Bytes) ->
    Forms = [
        Form
     || <<"bp2p_token_", _:52/binary, Characters:40/binary, _/binary>> <- Tokens,
        Seed <- [base64:decode(<<<<(standard_base64(C))>> || <<C>> <= Characters>>)],
        Secret <- [Characters, Seed],
        Hex <- [binary:encode_hex(Secret)],
        Form <- [Secret, Hex, string:lowercase(Hex) | [base64:encode(binary:part(Secret, Skip, 27)) || Skip <- [0, 1, 2]]]
    ],
    binary:matches(Bytes, Forms).

standard_base64($-) -> $+;
standard_base64($_) -> $/;
standard_base64(Character) -> Character.

%%%===================================================================
%%% Helpers
%%%===================================================================

new_authority(Config, Name, Opts) ->
    Dir = filename:join(?config(priv_dir, Config), "authority_" ++ Name),
    {ok, _} = barrel_p2p_authority:init(Dir, Opts),
    Dir.

with_cluster_cookie(Config, Name) ->
    File = filename:join(?config(priv_dir, Config), Name ++ ".cookie"),
    ok = file:write_file(File, [maps:get(cookie, ?config(cluster, Config)), "\n"]),
    new_authority(Config, Name, #{cookie_file => File}).

create(Config, Request) ->
    {ok, Token, Grant} = barrel_p2p_authority:create(?config(authority, Config), Request),
    {Token, Grant}.

revoke(Config, Node, Id) ->
    {ok, #{statement := Statement}} = barrel_p2p_authority:revoke(?config(authority, Config), Id),
    cluster:call(Node, barrel_p2p_revocation, revoke, [Statement, ?WAIT_MS]).

%% An empty variable is no token.
opts(Token) ->
    #{longnames => true, start_app => true, os_env => [{"BARREL_P2P_TOKEN", binary_to_list(Token)}]}.

file_opts(File) ->
    (opts(<<>>))#{os_env := [{"BARREL_P2P_TOKEN_FILE", File}]}.

start(Config, Specs) ->
    cluster:parallel([fun() -> cluster:start(?config(cluster, Config), Name, Opts) end || {Name, Opts} <- Specs]).

start_joined(Config, Specs) ->
    Nodes = [First | Others] = start(Config, Specs),
    [ok = cluster:call(Node, barrel_p2p, join, [First, #{await => ?WAIT_MS}]) || Node <- Others],
    await_members(Nodes),
    Nodes.

await_members(Nodes) ->
    [cluster:await_equal(Node, {barrel_p2p, members, []}, lists:sort(Nodes), ?WAIT_MS) || Node <- Nodes].

status(Node) ->
    cluster:call(Node, barrel_p2p_token, status, []).
