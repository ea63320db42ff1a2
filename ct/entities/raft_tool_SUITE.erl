%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Operates Raft groups with the command-line tool, and follows the remedies that it prints.
-module(raft_tool_SUITE).
-tier(ra).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_founding_names_the_missing_servers/1,
    a_lost_server_is_replaced/1,
    a_drain_fails_while_the_group_needs_the_node/1,
    a_survivor_recovers_only_when_forced/1,
    a_backup_is_restored_only_when_forced/1,
    a_restore_unites_two_groups/1,
    a_node_without_a_name_has_no_finding/1,
    a_file_needs_an_absolute_path_over_the_network/1,
    slow_work_outlasts_the_timeout/1,
    the_states_of_renamed_entities_are_reported/1,
    the_states_of_an_unreachable_member_are_not_dropped/1,
    a_client_reports_its_wrong_setup/1,
    a_failed_server_names_its_cause/1,
    an_incomplete_log_is_recovered_only_when_forced/1
]).

-import(majority_nodes, [tool/5]).

-define(WAIT_MS, 60000).
-define(SERVERS, [a, b, c]).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_founding_names_the_missing_servers,
        a_lost_server_is_replaced,
        a_drain_fails_while_the_group_needs_the_node,
        a_survivor_recovers_only_when_forced,
        a_backup_is_restored_only_when_forced,
        a_restore_unites_two_groups,
        a_node_without_a_name_has_no_finding,
        a_file_needs_an_absolute_path_over_the_network,
        slow_work_outlasts_the_timeout,
        the_states_of_renamed_entities_are_reported,
        the_states_of_an_unreachable_member_are_not_dropped,
        a_client_reports_its_wrong_setup,
        a_failed_server_names_its_cause,
        an_incomplete_log_is_recovered_only_when_forced
    ].

init_per_testcase(_Case, Config) ->
    token_cluster:init(Config).

%%%===================================================================
%%% Servers
%%%===================================================================

a_founding_names_the_missing_servers(Config) ->
    [A, _B] = [start(Config, Name, ?SERVERS) || Name <- [a, b]],
    raft_nodes:await_info(A, status, {error, {not_founded, [raft_nodes:name(c)]}}),
    tool(Config, A, ["raft"], 1, "status +not_founded\ncause +[^\n]*c@127.0.0.1.*remedy"),
    tool(Config, A, ["raft", "--json"], 1, "\"status\":\"not_founded\""),
    tool(Config, A, ["doctor"], 1, "error: the Raft group shop serves no requests: [^\n]*c@"),
    C = start(Config, c, ?SERVERS),
    await_findings(C, []),
    ?assertEqual([1], raft_nodes:call_all(C, add)),
    await_findings(C, []),
    await_findings(C, local_facts, []),
    tool(Config, C, ["doctor"], 0, "^(?!.*Raft)"),
    tool(Config, C, ["raft"], 0, "status +ok\nspare +1\n.* leader +ok .*\ncarts +20\n$"),
    tool(Config, C, ["raft", "--json"], 0, "{\"entities\":\"carts\",\"keys\":20}").

a_lost_server_is_replaced(Config) ->
    [A, B, C] = found(Config, ?SERVERS),
    D = start(Config, d, ?SERVERS),
    await_findings(D, []),
    ?assertEqual([1], raft_nodes:call_all(A, add)),
    cluster:kill(C),
    await_findings(D, [raft_server_unhealthy, raft_no_spare]),
    tool(Config, D, ["raft"], 0, "spare +0\n.*c@127.0.0.1 +\\w+ +unreachable"),
    tool(Config, D, ["raft", "remove", "shop", "b"], 1, "majority"),
    tool(Config, D, ["raft", "remove", "shop", "d"], 1, "d@127.0.0.1 .*server"),
    %% Only a server that the operator has given up gets the remedy of a removal.
    IsUnreachable = fun() -> barrel_p2p_voters:unreachable() =:= [C] end,
    true = cluster:await(D, IsUnreachable, ?WAIT_MS),
    tool(Config, D, ["doctor"], 1, "^(?!.*raft remove).*forget NODE\n.*as a result[^\n]*server c@"),
    tool(Config, D, ["forget", "c@127.0.0.1"], 0, ""),
    follow_remedy(Config, D, "raft remove shop c@\\S+", "removed +c@127.0.0.1"),
    await_findings(D, [raft_no_spare, raft_even_voters, raft_servers_differ]),
    Add = ["raft", "add", "shop", "d", "--timeout", "60"],
    tool(Config, A, Add, 0, "added +d@127.0.0.1"),
    tool(Config, A, Add ++ ["--json"], 0, "^{\"added\":\"d@127.0.0.1\",\"group\":\"shop\"}"),
    await_findings(B, [raft_servers_differ]),
    raft_nodes:restart(Config, B, [a, b, d]),
    await_findings(B, []),
    ?assertEqual([2], raft_nodes:call_all(D, add)).

a_drain_fails_while_the_group_needs_the_node(Config) ->
    [A, _B, C] = found(Config, ?SERVERS),
    cluster:stop(C, init_stop),
    await_findings(A, [raft_server_unhealthy, raft_no_spare]),
    await_findings(A, local_facts, [raft_no_spare]),
    tool(Config, A, ["drain", "--timeout", "3"], 1, "\nraft +a@\\S+ +- +shop: [^\n]*c@[^\n]*; "),
    Discard = ["drain", "--timeout", "3", "--discard-state", "--json"],
    tool(Config, A, Discard, 1, "\"group\":\"shop\",\"node\":\"a@127.0.0.1\",\"open\":\"raft\""),
    raft_nodes:restart(Config, C, ?SERVERS),
    tool(Config, A, ["drain", "--timeout", "60"], 0, "no work is open"),
    tool(Config, C, ["raft"], 0, "\na@127.0.0.1 +\\w+ +ok +true").

a_survivor_recovers_only_when_forced(Config) ->
    [A, B, C] = found(Config, ?SERVERS),
    Survivor = raft_nodes:leader(A),
    Lost = [A, B, C] -- [Survivor],
    ?assertEqual([1], raft_nodes:call_all(A, add)),
    Recover = ["raft", "recover", "shop"],
    Refusal = tool(Config, Survivor, Recover, 1, "majority"),
    ?assertEqual(Refusal, tool(Config, Survivor, Recover ++ ["--force"], 1, "")),
    lists:foreach(fun cluster:kill/1, Lost),
    raft_nodes:restart(Config, Survivor, ?SERVERS),
    raft_nodes:await_ready(Survivor, {error, [{raft, shop, {no_majority, Lost}}]}),
    Missing = lists:join(", ", lists:map(fun erlang:atom_to_list/1, Lost)),
    tool(Config, Survivor, ["ready"], 1, ["shop.*", Missing]),
    tool(Config, Survivor, ["ready", "--json"], 1, ["\"ready\":false.*shop.*", Missing]),
    tool(Config, Survivor, ["doctor"], 1, "serves no requests.*raft recover"),
    tool(Config, Survivor, Recover, 1, ["lose every update.*", Missing, ".*add --force"]),
    tool(Config, Survivor, ["raft"], 1, "status +no_majority"),
    tool(Config, Survivor, Recover ++ ["--force"], 0, "keys +20\n.*raft add shop NODE"),
    tool(Config, Survivor, ["raft"], 0, "status +ok"),
    raft_nodes:await_ready(Survivor, ok),
    ?assertEqual([2], raft_nodes:call_all(Survivor, add)),
    [raft_nodes:restart(Config, Node, ?SERVERS) || Node <- Lost],
    token_cluster:await_members([A, B, C]),
    [shell(Config, Survivor, ["raft add shop --timeout 60 ", atom_to_list(N)], 0, "") || N <- Lost],
    await_findings(Survivor, []),
    ?assertEqual([3], raft_nodes:call_all(hd(Lost), add)).

an_incomplete_log_is_recovered_only_when_forced(Config) ->
    [A] = found(Config, [a]),
    ?assertEqual([1], raft_nodes:call_all(A, add)),
    raft_nodes:stop_entities(A, carts),
    raft_nodes:stop_group(A),
    cluster:stop(A, halt),
    [_ | _] = Files = filelib:wildcard(raft_nodes:directory(Config, A) ++ "/**/*.{wal,kept,segment}"),
    [ok = file:delete(File) || File <- Files],
    raft_nodes:restart(Config, A, [a]),
    await_findings(A, [raft_local_failed, raft_unavailable]),
    tool(Config, A, ["doctor"], 1, "has lost entries.*raft recover"),
    shell(Config, A, "raft recover shop", 1, "lose every update that its log lacks.*add --force"),
    shell(Config, A, "raft recover shop --force", 0, "keys +0\n"),
    await_findings(A, []).

a_failed_server_names_its_cause(Config) ->
    [A] = found(Config, [a]),
    ?assertEqual([1], raft_nodes:call_all(A, add)),
    cluster:stop(A, init_stop),
    File = filename:join(raft_nodes:directory(Config, A), "server"),
    {ok, Content} = file:read_file(File),
    ok = file:write_file(File, "damaged"),
    raft_nodes:restart(Config, A, [a]),
    await_findings(A, [raft_local_failed, raft_unavailable]),
    tool(Config, A, ["doctor"], 1, "shop has failed on this node: [^\n]*raft/shop"),
    tool(Config, A, ["ready"], 1, "raft/shop"),
    tool(Config, A, ["raft"], 1, "local +failed\n.*\na@\\S+ +\\w+ +failed [^\n]*raft/shop"),
    ok = file:write_file(File, Content),
    await_findings(A, []),
    ?assertEqual([2], raft_nodes:call_all(A, add)).

%%%===================================================================
%%% States
%%%===================================================================

a_backup_is_restored_only_when_forced(Config) ->
    [A, B, _C] = found(Config, ?SERVERS),
    ?assertEqual([1], raft_nodes:call_all(A, add)),
    shell(Config, A, "raft backup shop 'my backup'", 0, "file +/[^\n]*/my backup\nkeys +20\n"),
    ?assert(filelib:is_regular(filename:join(?config(runtime, Config), "my backup"))),
    ?assertEqual([2], raft_nodes:call_all(A, add)),
    shell(Config, A, "raft backup shop 'my backup'", 1, "exists"),
    shell(Config, B, "raft restore shop 'my backup'", 1, "\\(20 keys\\).*lose every.*add --force"),
    ok = file:write_file(filename:join(?config(runtime, Config), "other"), "text"),
    [
        shell(Config, B, ["raft restore shop ", File, Force], 1, ["^(?!.*add --force).*/", File])
     || File <- ["absent", "other"], Force <- ["", " --force"]
    ],
    ?assertEqual([3], raft_nodes:call_all(A, add)),
    Restored = "\"keys\":20.*\"notes\":\\[\\],\"servers\":.*a@.*b@.*c@",
    shell(Config, B, "raft restore shop 'my backup' --force --json", 0, Restored),
    [await_findings(Node, []) || Node <- [B, A]],
    ?assertEqual([2], raft_nodes:call_all(A, add)).

a_restore_unites_two_groups(Config) ->
    [[A], [B]] = [found(Config, [Name]) || Name <- [a, b]],
    ?assertEqual([1], raft_nodes:call_all(A, add)),
    ?assertEqual([ok], raft_nodes:call_all(B, {set, 100})),
    tool(Config, A, ["join", atom_to_list(B), "--timeout", "60"], 0, "joined"),
    [await_findings(Node, [raft_rivals]) || Node <- [A, B]],
    tool(Config, A, ["doctor"], 1, "exists twice: [^\n]*b@127.0.0.1.*restore"),
    tool(Config, A, ["raft"], 1, "rivals +b@127.0.0.1"),
    [shell(Config, Node, ["raft backup shop ", atom_to_list(Node)], 0, "") || Node <- [A, B]],
    shell(Config, A, ["raft restore shop ", atom_to_list(A), " --force"], 0, "keys +20\n"),
    await_findings(A, []),
    ?assertEqual([2], raft_nodes:call_all(B, add)),
    raft_nodes:restart(Config, B, [a]),
    await_findings(B, []).

a_node_without_a_name_has_no_finding(Config) ->
    Node = raft_nodes:boot(Config, a, #{nameless => true}),
    raft_nodes:start_group(Node, ?SERVERS),
    await_findings(Node, []).

a_file_needs_an_absolute_path_over_the_network(Config) ->
    Port = hd(token_cluster:ports(Config)),
    [A] = raft_nodes:found(Config, [a], #{cookie => "secret", env => [{tcp_port, Port}]}),
    Via = ["--node", atom_to_list(A), "--via", "tcp:127.0.0.1:" ++ integer_to_list(Port)],
    Env = [{"RELEASE_COOKIE", "secret"}],
    token_cluster:expect(Config, ["raft", "backup", "shop", "b" | Via], Env, 2, "absolute path"),
    File = token_cluster:path(Config, "b"),
    token_cluster:expect(Config, ["raft", "backup", "shop", File | Via], Env, 0, "keys +0\n"),
    ?assert(filelib:is_regular(File)).

%% The backup comes from a pipe, later than the 31 s that the tool waits for a silent node.
slow_work_outlasts_the_timeout(Config) ->
    [A] = found(Config, [a]),
    ?assertEqual([1], raft_nodes:call_all(A, add)),
    [File, Pipe] = [token_cluster:path(Config, Name) || Name <- ["backup", "pipe"]],
    tool(Config, A, ["raft", "backup", "shop", File], 0, "keys +20\n"),
    test_os:command(["mkfifo", Pipe]),
    Restore = ["raft", "restore", "shop", Pipe, "--force", "--timeout", "1"],
    cluster:parallel([
        fun() -> test_os:command(["sh", "-c", "{ sleep 33; cat \"$0\"; } >\"$1\"", File, Pipe]) end,
        fun() -> tool(Config, A, Restore, 0, "keys +20\n") end
    ]).

the_states_of_renamed_entities_are_reported(Config) ->
    [A] = found(Config, [a]),
    Old = {'Elixir.Old', <<"it's">>},
    raft_nodes:start_entities(A, Old, shop),
    Add = fun() -> cluster:call(A, barrel_p2p_entity, call, [Old, 1, add, ?WAIT_MS]) end,
    ?assertEqual({1, [1]}, {Add(), raft_nodes:call_all(A, add)}),
    Refusal = shell(Config, A, "raft drop shop carts", 1, "carts"),
    ?assertEqual(Refusal, shell(Config, A, "raft drop shop carts --force", 1, "")),
    raft_nodes:stop_entities(A, Old),
    await_findings(A, [raft_states_unused]),
    Preview = ["raft", "drop", "shop", "{'Elixir.Old',<<\"it's\">>}"],
    tool(Config, A, Preview, 1, "would delete 1 key of .*add --force"),
    raft_nodes:start_entities(A, Old, shop),
    await_findings(A, []),
    ?assertEqual(2, Add()),
    raft_nodes:stop_entities(A, Old),
    await_findings(A, [raft_states_unused]),
    %% The tool now prints and reads the syntax of Elixir.
    ok = cluster:call(A, application, load, [{application, elixir, [{vsn, "1.19.0"}]}]),
    follow_remedy(Config, A, ["--details"], "raft drop .* --force", "dropped +{Old, \"it's\"}\nkeys +1\n"),
    await_findings(A, []),
    ?assertEqual(#{carts => 20}, map_get(entities, raft_nodes:info(A))).

the_states_of_an_unreachable_member_are_not_dropped(Config) ->
    [A] = found(Config, [a]),
    B = start(Config, b, [a]),
    raft_nodes:start_entities(B, rooms, shop),
    ?assertEqual(1, cluster:call(B, barrel_p2p_entity, call, [rooms, 1, add, ?WAIT_MS])),
    cluster:await_equal(A, {barrel_p2p_rings, list_nodes, [rooms]}, [B], ?WAIT_MS),
    ok = cluster:stop(B, halt),
    cluster:await_equal(A, {barrel_p2p_rings, find, [rooms]}, error, ?WAIT_MS),
    shell(Config, A, "raft drop shop rooms --force", 1, "may run on these unreachable members: b@"),
    ?assertEqual({error, {may_be_in_use, rooms, [B]}}, raft_nodes:raft(A, drop, [rooms])),
    ?assertMatch(#{unused := []}, cluster:call(A, barrel_p2p_doctor_raft, facts, [])),
    ok = cluster:call(A, barrel_p2p, forget, [B]),
    await_findings(A, [raft_states_unused]),
    ?assertEqual(ok, raft_nodes:raft(A, drop, [rooms])).

a_client_reports_its_wrong_setup(Config) ->
    [_A] = found(Config, [a]),
    B = start(Config, b, [a]),
    await_findings(B, []),
    shell(Config, B, "raft backup shop file", 1, "b@127.0.0.1 .*server"),
    shell(Config, B, "raft remove shop a", 1, "server"),
    shell(Config, B, "raft add typo@h b", 1, "no Raft group typo@h; it has shop"),
    shell(Config, B, "raft add shop typo@h", 1, "neither a member nor a server"),
    shell(Config, B, "raft drop shop {typo@h} --force", 1, "stores no entities called"),
    ?assertError(badarg, cluster:call(B, erlang, list_to_existing_atom, ["typo@h"])),
    raft_nodes:stop_group(B),
    tool(Config, B, ["doctor"], 1, "error: the entities carts have no store"),
    raft_nodes:start_group(B, [a]),
    {ok, _} = cluster:call(B, application, ensure_all_started, [aten]),
    await_findings(B, [raft_client_runs_ra]),
    raft_nodes:restart(Config, B, [a]),
    await_findings(B, []).

%%%===================================================================
%%% Helpers
%%%===================================================================

found(Config, Servers) ->
    raft_nodes:found(Config, Servers, options(Config)).

start(Config, Name, Servers) ->
    raft_nodes:start(Config, Name, Servers, options(Config)).

options(Config) ->
    #{env => [{admin_socket, true}], os_env => token_cluster:environment(Config, [])}.

await_findings(Node, Expected) ->
    await_findings(Node, facts, Expected).

await_findings(Node, Facts, Expected) ->
    Read = fun() ->
        Findings = barrel_p2p_doctor_raft:findings(barrel_p2p_doctor_raft:Facts()),
        [Id || #{id := Id} <- Findings, Id =/= ra_outdated]
    end,
    cluster:await_equal(Node, Read, Expected, ?WAIT_MS).

%% Runs a command exactly as `doctor' prints it.
follow_remedy(Config, Node, CommandPattern, Expected) ->
    follow_remedy(Config, Node, [], CommandPattern, Expected).

follow_remedy(Config, Node, Options, CommandPattern, Expected) ->
    Findings = tool(Config, Node, ["doctor" | Options], 1, CommandPattern),
    {match, [Command]} = re:run(Findings, CommandPattern, [{capture, first, list}]),
    shell(Config, Node, Command, 0, Expected).

%% Runs the tool from a shell, in a directory that is not that of the node.
shell(Config, Node, Arguments, Code, Pattern) ->
    Script = lists:flatten(["cd \"$TMPDIR\" && \"$0\" ", Arguments]),
    Env = token_cluster:environment(Config, [{"RELEASE_NODE", atom_to_list(Node)}]),
    {Actual, Output} = test_os:command(["sh", "-c", Script, token_cluster:tool()], Env),
    Match = re:run(Output, Pattern, [{capture, none}, dotall]),
    ?assertEqual({Code, match}, {Actual, Match}, {Script, Output}),
    Output.
