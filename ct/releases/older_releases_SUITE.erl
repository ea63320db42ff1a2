%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes of the releases before the previous one are refused as members, and both remedies work. The
%%% tools and remote shells of all releases still connect.
%%%
%%% The groups are those of `compat_SUITE'.
-module(older_releases_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0, init_per_group/2, end_per_group/2, init_per_testcase/2]).
%% Cases
-export([
    an_older_contact_is_refused/1,
    an_older_node_that_joins_is_refused/1,
    an_older_member_of_a_previous_node_is_refused/1,
    older_members_that_have_left_or_died_are_not_reported/1,
    a_stop_of_all_nodes_ends_the_refusal/1,
    passing_through_the_previous_release_ends_the_refusal/1,
    both_remedies_work_with_a_majority_and_tokens/1,
    a_released_tool_and_its_shell_connect/1,
    a_released_tool_connects_with_a_token/1,
    a_released_remote_shell_connects/1
]).

-define(WAIT_MS, 60000).
-define(MAPS, {replicated_maps, [{kept, #{persist => true}}]}).
-define(REMEDIES, ["stop all nodes", "pass through 0.5.0"]).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [{group, Group} || {Group, _, _} <- groups()].

groups() ->
    Refused = [
        an_older_contact_is_refused,
        an_older_node_that_joins_is_refused,
        an_older_member_of_a_previous_node_is_refused,
        older_members_that_have_left_or_died_are_not_reported,
        a_stop_of_all_nodes_ends_the_refusal,
        passing_through_the_previous_release_ends_the_refusal
    ],
    Clients = [a_released_tool_and_its_shell_connect, a_released_remote_shell_connects],
    WithTokens = [a_released_tool_connects_with_a_token | Clients],
    [
        {release_3a7d25a, [], Refused ++ Clients},
        {release_84335d5, [], Refused ++ Clients},
        {release_c2d19ad, [], Refused ++ WithTokens},
        {release_a35b11c, [], Refused ++ WithTokens},
        {release_c83933a, [], Refused ++ WithTokens ++ [both_remedies_work_with_a_majority_and_tokens]},
        {release_eae519a, [], WithTokens}
    ].

init_per_group(Group, Config) ->
    "release_" ++ Release = atom_to_list(Group),
    case os:getenv("BARREL_P2P_RELEASED_" ++ Release) of
        false -> {skip, "run by `make compat'"};
        Library -> [{released, Library} | Config]
    end.

end_per_group(_Group, _Config) ->
    ok.

init_per_testcase(_Case, Config) ->
    token_cluster:init(Config).

%%%===================================================================
%%% The refusal
%%%===================================================================

an_older_contact_is_refused(Config) ->
    Old = start(Config, old, older, []),
    New = start(Config, new, current, [{contact_nodes, [Old]}]),
    await_refusal(Config, New, [Old]),
    await_waiting(New, [Old]),
    Join = cluster:call(New, barrel_p2p, join, [Old, #{await => ?WAIT_MS}]),
    ?assertEqual({error, {auth, older_release}}, Join),
    ?assertEqual([[Old], [New]], [members(Node) || Node <- [Old, New]]),
    ok = cluster:kill(Old),
    await_no_refusal(New),
    cluster:await_equal(New, {barrel_p2p_lifecycle, can_work, []}, true, ?WAIT_MS).

%% The current nodes have found their cluster, so they go on working, also after a restart.
an_older_node_that_joins_is_refused(Config) ->
    A = start(Config, a, current, []),
    B = start(Config, b, current, [{contact_nodes, [A]}]),
    await_cluster([A, B]),
    Old = start(Config, old, older, [{contact_nodes, [A, B]}]),
    lists:foreach(fun(Node) -> await_refusal(Config, Node, [Old]) end, [A, B]),
    await_cluster([A, B]),
    ok = cluster:stop(B, init_stop),
    B = start(Config, b, current, [{contact_nodes, [A, Old]}]),
    await_refusal(Config, B, [Old]),
    await_cluster([A, B]),
    ?assertEqual([Old], members(Old)).

%% One current node works before the older one arrives, and the other starts after it.
an_older_member_of_a_previous_node_is_refused(Config) ->
    Previous = start(Config, previous, previous, []),
    Contacts = [{contact_nodes, [Previous]}],
    Early = start(Config, early, current, Contacts),
    await_cluster([Previous, Early]),
    Old = start(Config, old, older, Contacts),
    yes = cluster:run(Old, fun compat_nodes:squares/0),
    cluster:await(Previous, fun() -> barrel_p2p:list_services() =/= [] end, ?WAIT_MS),
    Late = start(Config, late, current, Contacts),
    AssertRefuses = fun(Node) ->
        await_refusal(Config, Node, [Old]),
        _ = cluster:await_log(Node, cluster:has_text(["have accepted it"]), ?WAIT_MS),
        cluster:await_equal(Node, {barrel_p2p, members, []}, [Early, Late, Previous], ?WAIT_MS),
        ?assertEqual([], cluster:call(Node, barrel_p2p, list_services, []))
    end,
    lists:foreach(AssertRefuses, [Early, Late]),
    await_waiting(Late, [Old]),
    ?assertEqual(ok, cluster:call(Early, barrel_p2p, ready, [])),
    ok = cluster:stop(Old, init_stop),
    Old = start(Config, old, previous, Contacts),
    await_cluster([Previous, Early, Late, Old]),
    lists:foreach(fun await_no_refusal/1, [Early, Late]).

%% The current node has the disk of an older member, which remembers all the others.
older_members_that_have_left_or_died_are_not_reported(Config) ->
    Previous = start(Config, previous, previous, []),
    Names = [upgraded, killed, stopped, left],
    [Upgraded, Killed, Stopped, Left] = Older = [start(Config, Name, older, []) || Name <- Names],
    lists:foreach(fun(Node) -> join(Node, Previous) end, Older),
    compat_nodes:await_members([Previous | Older]),
    lists:foreach(fun(Node) -> cluster:stop(Node, init_stop) end, [Upgraded, Stopped]),
    ok = cluster:kill(Killed),
    ok = cluster:call(Left, barrel_p2p, leave, []),
    compat_nodes:await_members([Previous]),
    New = start(Config, new, current, [{contact_nodes, [Previous]}]),
    await_cluster([Previous, New]),
    ok = cluster:stop(Left, init_stop),
    Upgraded = start(Config, upgraded, current, [{contact_nodes, [Previous]}]),
    await_cluster([Previous, New, Upgraded]),
    lists:foreach(fun assert_never_refused/1, [New, Upgraded]).

%%%===================================================================
%%% The remedies
%%%===================================================================

%% The nodes have no contacts, so they find each other only by what their disks remember.
a_stop_of_all_nodes_ends_the_refusal(Config) ->
    [A, B, C] = Nodes = upgrade_first_node(Config),
    lists:foreach(fun(Node) -> cluster:stop(Node, init_stop) end, Nodes),
    [A, B, C] = [start(Config, Name, current, []) || Name <- [a, b, c]],
    assert_upgraded(Nodes),
    lists:foreach(fun assert_never_refused/1, Nodes).

passing_through_the_previous_release_ends_the_refusal(Config) ->
    [_, B, C] = Nodes = upgrade_first_node(Config),
    Restart = fun(Node, Name, Version) ->
        ok = cluster:stop(Node, init_stop),
        Node = start(Config, Name, Version, []),
        cluster:await_equal(Node, {barrel_p2p, ready, []}, ok, ?WAIT_MS)
    end,
    Restart(B, b, previous),
    Restart(C, c, previous),
    assert_upgraded(Nodes),
    Restart(B, b, current),
    Restart(C, c, current),
    assert_upgraded(Nodes).

%% Restarts the first node of an older cluster with this version. The others then write to a map.
upgrade_first_node(Config) ->
    [A, B, C] = Nodes = [start(Config, Name, older, []) || Name <- [a, b, c]],
    lists:foreach(fun(Node) -> join(Node, B) end, [A, C]),
    compat_nodes:await_members(Nodes),
    ok = cluster:call(A, barrel_p2p, map_put, [kept, early, 1]),
    ok = cluster:stop(A, init_stop),
    A = start(Config, a, current, []),
    _ = cluster:await_log(A, cluster:has_text(?REMEDIES), ?WAIT_MS),
    ?assertNot(cluster:call(A, barrel_p2p_lifecycle, can_work, [])),
    ?assertMatch({error, _}, cluster:call(A, barrel_p2p, ready, [])),
    ok = cluster:call(B, barrel_p2p, map_put, [kept, late, 2]),
    Nodes.

assert_upgraded(Nodes) ->
    await_cluster(Nodes),
    Read = fun() -> lists:sort(barrel_p2p:map_to_list(kept)) end,
    lists:foreach(fun(Node) -> cluster:await_equal(Node, Read, [{early, 1}, {late, 2}], ?WAIT_MS) end, Nodes),
    await_no_refusal(hd(Nodes)).

%% The set-up of the installer, with addresses as contacts.
both_remedies_work_with_a_majority_and_tokens(CaseConfig) ->
    lists:foreach(
        fun(Remedy) ->
            Cluster = cluster:new(CaseConfig),
            apply_with_majority(Remedy, majority_nodes:init([{cluster, Cluster} | CaseConfig])),
            ok = cluster:stop(Cluster)
        end,
        [stop_all, pass_through]
    ).

apply_with_majority(Remedy, Config) ->
    [A, B, C] = Nodes = [start_voter(Config, Machine, older) || Machine <- [1, 2, 3]],
    majority_nodes:await_working(Nodes),
    majority_nodes:add(A, early),
    ok = majority_nodes:stop(A),
    A = start_voter(Config, 1, current),
    await_refusal(Config, A, [B, C]),
    await_waiting(A, [B, C]),
    majority_nodes:add(B, late),
    Restart = fun({Machine, Node}, Version) ->
        ok = majority_nodes:stop(Node),
        Node = start_voter(Config, Machine, Version),
        cluster:await_equal(Node, {barrel_p2p, ready, []}, ok, ?WAIT_MS)
    end,
    case Remedy of
        stop_all ->
            lists:foreach(fun majority_nodes:stop/1, Nodes),
            Nodes = [start_voter(Config, Machine, current) || Machine <- [1, 2, 3]];
        pass_through ->
            [Restart(Voter, Version) || Version <- [previous, current], Voter <- [{2, B}, {3, C}]]
    end,
    majority_nodes:await_working(Nodes),
    majority_nodes:assert_carts(A, [early, late]),
    lists:foreach(fun await_no_refusal/1, Nodes).

start_voter(Config, Machine, Version) ->
    Name = lists:nth(Machine, [a, b, c]),
    Contacts = [lists:concat(["dns:127.0.0.1:", majority_nodes:port(Config, N)]) || N <- [1, 2, 3]],
    Env = [
        {min_members, majority},
        {contact_nodes, Contacts},
        {listen_port, majority_nodes:port(Config, Machine)},
        {node_dir, token_cluster:path(Config, atom_to_list(Name))}
    ],
    Token = [{"BARREL_P2P_TOKEN", ?config(token, Config)}],
    Node = start(Config, Name, Version, Env, Token),
    ok = majority_nodes:start_carts(Node),
    Node.

%%%===================================================================
%%% Tools and shells
%%%===================================================================

a_released_tool_and_its_shell_connect(Config) ->
    Node = start(Config, a, current, []),
    Tool = released_tool(Config),
    Env = token_cluster:environment(Config, []),
    ?assertMatch({0, _}, test_os:command([Tool, "status", "--node", "a"], Env)),
    assert_shell([Tool, "--node", "a", "remsh", atom_to_list(Node)], Env, Node),
    assert_never_refused(Node).

%% With a token, the tool is a client of the carrier, and needs no socket of the node.
a_released_tool_connects_with_a_token(Config) ->
    Token = [{"BARREL_P2P_TOKEN", token_cluster:create([{ports, []} | Config], [])}],
    [Port | _] = token_cluster:ports(Config),
    Node = start(Config, a, current, [{admin_socket, false}, {listen_port, Port}], Token),
    Address = lists:concat([Node, ":", Port]),
    Tool = released_tool(Config),
    Env = token_cluster:environment(Config, Token),
    {Code, Output} = test_os:command([Tool, "members", "--node", Address], Env),
    ?assertMatch({0, [_ | _]}, {Code, string:find(Output, atom_to_list(Node))}, Output),
    assert_shell([Tool, "remsh", Address], Env, Node),
    assert_never_refused(Node).

%% A shell with a name is a visible node, which the current one tries to join.
a_released_remote_shell_connects(Config) ->
    Cluster = ?config(cluster, Config),
    Node = start(Config, a, current, [{join_connected, true}]),
    Released = #{library => ?config(released, Config), longnames => true},
    Open = fun(Options) ->
        Arguments = cluster:arguments(Cluster, shell, maps:merge(Released, Options)),
        Command = [cluster:erl(#{}), "-remsh", atom_to_list(Node) | Arguments],
        {Program, Before} = cluster:in_directory(cluster:dir(Cluster), hd(Command)),
        assert_shell([Program | Before ++ tl(Command)], [], Node)
    end,
    lists:foreach(Open, [#{hidden => true, listen => false}, #{}]),
    assert_never_refused(Node).

released_tool(Config) ->
    filename:join([?config(released, Config), "priv", "bin", "barrel_p2p"]).

assert_shell(Command, Env, Node) ->
    Answer = "{shell,'" ++ atom_to_list(Node) ++ "'}",
    Dialogue = [{"1> ", "{shell, node()}.\r"}, {Answer, "\x07"}, {"--> ", "q\r"}],
    ?assertMatch({0, [], _}, test_os:converse(Command, [{"TERM", "xterm"} | Env], Dialogue, ?WAIT_MS)).

%%%===================================================================
%%% Internal
%%%===================================================================

start(Config, Name, Version, Env) ->
    start(Config, Name, Version, [?MAPS | Env], []).

start(Config, Name, Version, Env, Variables) ->
    Options =
        case Version of
            older -> compat_nodes:old(Config);
            previous -> compat_nodes:previous();
            current -> compat_nodes:new()
        end,
    cluster:start(?config(cluster, Config), Name, Options#{
        env => lists:ukeysort(1, Env ++ [{admin_socket, true}]),
        os_env => token_cluster:environment(Config, Variables)
    }).

join(Node, Contact) ->
    ok = cluster:call(Node, barrel_p2p, join, [Contact, #{await => ?WAIT_MS}]).

members(Node) ->
    cluster:call(Node, barrel_p2p, members, []).

await_cluster(Nodes) ->
    compat_nodes:await_members(Nodes),
    IsWorking = fun() -> barrel_p2p:ready() =:= ok andalso barrel_p2p_lifecycle:can_work() end,
    lists:foreach(fun(Node) -> cluster:await(Node, IsWorking, ?WAIT_MS) end, Nodes).

%% The log and the command `doctor' name the nodes and both remedies. No other finding is a cause.
await_refusal(Config, Node, Older) ->
    Logged = fun(Old) -> cluster:has_text(["older version", atom_to_list(Old) | ?REMEDIES]) end,
    lists:foreach(fun(Old) -> cluster:await_log(Node, Logged(Old), ?WAIT_MS) end, Older),
    Parts = ["before 0.5.0" | lists:map(fun atom_to_list/1, Older)] ++ ?REMEDIES,
    Pattern = lists:join(".*", [string:replace(Part, " ", "\\s+", all) || Part <- Parts]),
    Output = token_cluster:expect(Config, ["doctor", "--node", atom_to_list(Node)], 1, Pattern),
    ct:log("~ts", [Output]),
    Causes = fun() ->
        Findings = barrel_p2p_doctor:findings(barrel_p2p_doctor:facts()),
        Roots = [Finding || Finding <- Findings, not is_map_key(caused_by, Finding)],
        [Id || #{id := Id, subject := Subject} <- Roots, lists:member(Subject, [older, members, joining, mesh])]
    end,
    cluster:await_equal(Node, Causes, [older_nodes], ?WAIT_MS).

await_waiting(Node, Older) ->
    Reason = fun() ->
        {error, Reasons} = barrel_p2p:ready(),
        lists:keyfind(older_nodes, 1, Reasons)
    end,
    cluster:await_equal(Node, Reason, {older_nodes, Older}, ?WAIT_MS),
    ?assertEqual(joining, cluster:call(Node, barrel_p2p_lifecycle, state, [])).

await_no_refusal(Node) ->
    cluster:await_equal(Node, {barrel_p2p_doctor_older, facts, []}, [], ?WAIT_MS).

assert_never_refused(Node) ->
    ?assertEqual([], cluster:call(Node, barrel_p2p_doctor_older, facts, [])),
    ?assertEqual([], lists:filter(cluster:has_text(["pass through"]), cluster:logs(Node))).
