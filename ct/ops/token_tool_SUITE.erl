%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% What an operator of tokens types and reads: the commands, the tool as a client, `doctor', metrics and the live page.
-module(token_tool_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-import(token_cluster, [await_finding/2, await_members/1, create/2, expect/4, expect/5, field/2, findings/1, id/1, path/2, start/5]).

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    an_authority_needs_no_node/1,
    the_escript_uses_the_library_of_its_build/1,
    the_tool_and_a_shell_are_clients_where_nothing_is_writable/1,
    an_expiring_token_is_reported_and_replaced_in_its_file/1,
    a_statement_revokes_and_a_refusal_names_its_remedy/1,
    a_terminal_is_asked_before_members_are_shut_out/1,
    an_outdated_authority_revokes_and_keeps_what_a_member_knows/1,
    a_command_fails_if_its_output_is_lost/1,
    a_large_token_causes_a_warning/1,
    files_from_windows_start_a_node_and_other_encodings_are_named/1,
    a_client_uses_its_contacts_and_is_recorded/1,
    a_client_logs_no_notice_of_its_peer/1,
    a_local_client_gets_the_token_of_its_node/1,
    a_name_that_all_nodes_share_means_the_local_one/1,
    the_lines_for_another_build_tool_start_a_member/1,
    a_node_with_an_expired_token_is_stopped_by_the_tool/1,
    a_refusal_between_nodes_with_tokens_names_no_cookie/1
]).

-define(WAIT_MS, 60000).
-define(TOKEN(Token), [{"BARREL_P2P_TOKEN", Token}]).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        an_authority_needs_no_node,
        the_escript_uses_the_library_of_its_build,
        the_tool_and_a_shell_are_clients_where_nothing_is_writable,
        an_expiring_token_is_reported_and_replaced_in_its_file,
        a_statement_revokes_and_a_refusal_names_its_remedy,
        a_terminal_is_asked_before_members_are_shut_out,
        an_outdated_authority_revokes_and_keeps_what_a_member_knows,
        a_command_fails_if_its_output_is_lost,
        a_large_token_causes_a_warning,
        files_from_windows_start_a_node_and_other_encodings_are_named,
        a_client_uses_its_contacts_and_is_recorded,
        a_client_logs_no_notice_of_its_peer,
        a_local_client_gets_the_token_of_its_node,
        a_name_that_all_nodes_share_means_the_local_one,
        the_lines_for_another_build_tool_start_a_member,
        a_node_with_an_expired_token_is_stopped_by_the_tool,
        a_refusal_between_nodes_with_tokens_names_no_cookie
    ].

init_per_testcase(the_tool_and_a_shell_are_clients_where_nothing_is_writable, Config) ->
    token_cluster:add_read_only(token_cluster:init(Config));
init_per_testcase(_Case, Config) ->
    token_cluster:init(Config).

%%%===================================================================
%%% Cases
%%%===================================================================

an_authority_needs_no_node(Config) ->
    Authority = path(Config, "authority"),
    _ = expect(Config, ["token", "create", "--authority", Authority], 1, "^barrel_p2p: .*authority init"),
    _ = expect(Config, ["authority", "init", Authority], 0, "^authority +[0-9a-f]{16}\n$"),
    Limits = ["--contact", "dns:127.0.0.1:9100", "--name", "web-*@*", "--ttl", "90d", "--label", "front end"],
    Token = string:trim(expect(Config, ["token", "create", "--authority", Authority | Limits], 0, "\\Abp2p_token_\\S+\n\\z")),
    Id = id(Token),
    _ = expect(Config, ["authority", "init", Authority], 1, "^barrel_p2p: "),
    {0, Shown} = show(Config, " '" ++ Token ++ "'\r\n"),
    ?assertMatch({match, _}, re:run(Shown, ["\\Aid +", Id, "\nlabel +front end\nname +web-\\*@\\*\nclient +false\n"])),
    [Created, Expires] = [calendar:rfc3339_to_system_time(field(Key, Shown)) || Key <- ["created", "expires"]],
    ?assertEqual({90 * 86400, nomatch}, {Expires - Created, re:run(Shown, "[\\w-]{24}")}),
    ?assertMatch({1, "barrel_p2p: " ++ _}, show(Config, "")),
    ?assertMatch({1, "barrel_p2p: " ++ _}, shell(Config, "\"$0\" token show </", [])),
    {1, Cut} = show(Config, lists:sublist(Token, 120)),
    ?assertMatch({match, _}, re:run(Cut, "cut")),
    ?assertEqual({0, Shown}, shell(Config, "\"$0\" token show </dev/null", ?TOKEN(Token))),
    ?assertEqual(nomatch, string:find(expect(Config, ["token", "show", Token], 2, "standard input"), Token)),
    _ = expect(Config, ["token", "create", "--authority", Authority, "--client", "--json"], 0, "\"client\":true.*\"expires\":\"never\".*\"token\":\"bp2p_"),
    _ = expect(Config, ["token", "revoke", "0123456789abcdef", "--authority", Authority], 1, "^barrel_p2p: "),
    _ = expect(Config, token_cluster:revoke(Config, Token, []), 0, "statement +bp2p_revoked_.*run on any member: barrel_p2p revoke bp2p_revoked_"),
    _ = expect(Config, token_cluster:revoke(Config, Token, ["--node", "absent"]), 3, "no member has confirmed"),
    ok = file:write_file(filename:join(Authority, "._" ++ Id ++ ".grant"), "metadata"),
    _ = expect(Config, ["token", "list", "--authority", Authority], 0, ["\n", Id, " +revoked [^\n]*front end +false"]).

the_escript_uses_the_library_of_its_build(Config) ->
    Tool = path(Config, "bin/barrel_p2p"),
    _ = test_os:command(["escript", filename:join(test_os:source_root(), "tools/cli.escript"), filename:dirname(code:which(barrel_p2p)), Tool]),
    Run = fun(Words, Env) -> test_os:command([Tool | Words], token_cluster:environment(Config, [{"ERL_LIBS", ""} | Env])) end,
    Init = ["authority", "init", path(Config, "authority")],
    ?assertMatch({1, "barrel_p2p: tokens and --via need the native library" ++ _}, Run(Init, [])),
    ok = file:make_symlink(filename:dirname(code:lib_dir(barrel_p2p)), path(Config, "lib")),
    ?assertMatch({0, "authority" ++ _}, Run(Init, [])),
    Token = create(Config, []),
    A = start(Config, a, 1, ?TOKEN(Token), #{}),
    ?assertMatch({0, "node " ++ _}, Run(["status", "--node", token_cluster:address(Config, A)], ?TOKEN(Token))).

the_tool_and_a_shell_are_clients_where_nothing_is_writable(Config) ->
    [Token, Client] = [create(Config, Options) || Options <- [["--name", "a@*"], ["--client"]]],
    A = start(Config, a, 1, ?TOKEN(Token), #{}),
    Address = token_cluster:address(Config, A),
    _ = cluster:await_log(A, cluster:has_text(["the command-line tool reaches this node only with a token"]), ?WAIT_MS),
    _ = expect(Config, ["status"], ?TOKEN(Token), 3, "give --node NAME@HOST"),
    _ = expect(Config, ["status"], [{"RELEASE_NODE", Address} | ?TOKEN(Token)], 0, ["trust +token\n.*token +", id(Token)]),
    Ask = fun(Words, Code, Pattern) -> expect(Config, Words ++ ["--node", Address], ?TOKEN(Client), Code, Pattern) end,
    ok = cluster:call(A, barrel_p2p, register_service, [greeter, cluster:call(A, erlang, whereis, [init]), #{}]),
    _ = Ask(["services"], 0, "greeter +a@127.0.0.1"),
    _ = Ask(["rpc", "a", "barrel_p2p", "members", "--json"], 0, "\\A\\[\"a@127.0.0.1\"\\]\n\\z"),
    _ = Ask(["token", "list"], 0, ["\\A[^\n]*\n", id(Token), " +valid +never +a@\\* +- +a@127.0.0.1 "]),
    _ = expect(Config, ["status", "--node", Address], ?TOKEN(lists:sublist(Client, 120)), 3, "cut"),

    Open = fun(Program, Words) ->
        Env = token_cluster:environment(Config, [{"PROGRAM", Program}, {"SHELL", "/bin/sh"} | ?TOKEN(Client)]),
        open_port({spawn_executable, ?config(read_only, Config)}, [{args, Words}, {env, Env}, exit_status, stderr_to_stdout])
    end,
    Shell = Open(os:find_executable("script"), ["-qec", token_cluster:tool() ++ " remsh " ++ Address, "/dev/null"]),
    await_output(Shell, "1> ", ""),
    true = port_command(Shell, "{shell, barrel_p2p:members()}.\r"),
    await_output(Shell, "{shell,\\['a@127.0.0.1'\\]}", ""),
    ?assertEqual(nomatch, string:find(os:cmd("ps -eww -o args"), Client)),
    true = port_command(Shell, "\x07"),
    await_output(Shell, "--> ", ""),
    true = port_command(Shell, "q\r"),
    ?assertEqual(0, await_exit(Shell)),

    %% A client token makes no member, and its revocation ends a command that runs.
    Variables = token_cluster:environment(Config, ?TOKEN(Client)),
    {Status, Output} = cluster:boot_fails(?config(cluster, Config), b, #{longnames => true, os_env => Variables}),
    ?assertMatch({true, {match, _}}, {Status > 0, re:run(Output, "client")}),
    Monitor = Open(token_cluster:tool(), ["monitor", "--node", Address]),
    await_output(Monitor, "monitoring", ""),
    _ = expect(Config, token_cluster:revoke(Config, Client, ["--node", Address]), ?TOKEN(Token), 0, "confirmed +a@127.0.0.1"),
    ?assertEqual(3, await_exit(Monitor)),
    _ = Ask(["status"], 3, "is not reached with the token: [^\n]*revoked").

an_expiring_token_is_reported_and_replaced_in_its_file(Config) ->
    [Lasting, File] = [create(Config, []), path(Config, "token")],
    Write = fun(Text) ->
        ok = file:write_file(File ++ ".new", Text),
        ok = file:change_mode(File ++ ".new", 8#600),
        ok = file:rename(File ++ ".new", File)
    end,
    Write(Lasting),
    Starts = [{a, 1, [{"BARREL_P2P_TOKEN_FILE", File}]}, {b, 2, ?TOKEN(Lasting)}],
    [A, B] = cluster:parallel([fun() -> start(Config, Name, Index, Variables, #{}) end || {Name, Index, Variables} <- Starts]),
    await_members([A, B]),
    Write(lists:sublist(Lasting, 120)),
    await_finding(A, token_file),

    Short = create(Config, ["--ttl", "1h", "--label", "<b>web</b>"]),
    Write(Short),
    Id = list_to_binary(id(Short)),
    cluster:await(B, fun() -> [In || #{id := In, members := [A1]} <- maps:get(used, barrel_p2p_node_state:tokens()), A1 =:= A] =:= [Id] end, ?WAIT_MS),
    ?assertEqual([], findings(A)),
    Metrics = expect(Config, ["metrics", "--node", "b"], 0, ["barrel_p2p_token_members{token=\"", Id, "\",state=\"valid\"} 1\n"]),
    ?assertMatch({match, _}, re:run(Metrics, ["remaining_seconds{token=\"", Id, "\"} 3[3-6]\\d\\d\n.*optional 0\n.*{state=\"kept\"} 0\n"], [dotall])),
    #{tokens := #{total := 2, rows := Rows}} = cluster:call(B, barrel_p2p_page_state, read, []),
    ?assertMatch([#{label := <<"<b>web</b>">>, nodes := [<<"a@127.0.0.1">>], state := valid}], [Row || #{id := In} = Row <- Rows, In =:= Id]),

    %% A token that does expire. It is in its last fifth or beyond when it is examined.
    Write(create(Config, ["--ttl", "10s"])),
    true = cluster:await(A, fun() -> maps:get(state, barrel_p2p_token:status()) =/= valid end, ?WAIT_MS),
    report = cluster:call(A, erlang, send, [barrel_p2p_token_watch, report]),
    _ = expect(Config, ["doctor", "--node", "a"], 1, ["of this node (expires|has expired) at [^\n]*\n +make a new one [^\n]* write it to ", File]),
    await_finding(A, token_expired),
    _ = expect(Config, ["ready", "--node", "a"], 1, "the token of the node is expired"),
    _ = cluster:start_candidate(A, job, #{}),
    cluster:await_equal(A, fun() -> {barrel_p2p_coordination:status(), barrel_p2p:leader(job)} end, {left, {error, no_leader}}, ?WAIT_MS),
    Write(create(Config, [])),
    cluster:await_equal(A, {barrel_p2p, ready, []}, ok, ?WAIT_MS),
    cluster:await(B, fun() -> element(1, barrel_p2p:leader(job)) =:= ok end, ?WAIT_MS),
    await_members([A, B]),
    ?assertEqual([], findings(A) -- [token_refusals]).

a_statement_revokes_and_a_refusal_names_its_remedy(Config) ->
    [Token, Doomed] = [create(Config, []) || _ <- [1, 2]],
    [A, B] = cluster:parallel([fun() -> start(Config, Name, I, ?TOKEN(T), #{}) end || {Name, I, T} <- [{a, 1, Token}, {b, 2, Doomed}]]),
    await_members([A, B]),
    _ = expect(Config, ["doctor", "--node", "a"], 0, "\\A(?!.*token)"),
    %% Two nodes run here, so the tool asks none.
    Statement = field("statement", expect(Config, token_cluster:revoke(Config, Doomed, []), 0, "no member has confirmed")),
    _ = expect(Config, ["revoke", lists:sublist(Statement, 60), "--node", "a"], 1, "cut"),
    _ = expect(Config, ["revoke", Statement, "--node", "a"], 0, "removed +b@127.0.0.1\nconfirmed +a@127.0.0.1\nunconfirmed +-\nstored +a@127.0.0.1\n"),
    await_finding(B, token_revoked),
    _ = expect(Config, ["doctor", "--node", "b"], 1, "of this node is revoked\n +make a new one with barrel_p2p token create"),
    ok = cluster:stop(B, halt),
    C = start(Config, c, 3, ?TOKEN(Doomed), #{}),
    await_finding(A, token_refusals),
    await_finding(C, token_revoked),
    _ = cluster:await_log(A, cluster:has_text(["c@127.0.0.1", "revoked", "barrel_p2p token create"]), ?WAIT_MS),
    _ = expect(Config, ["metrics", "--node", "a"], 0, "handshakes_total{outcome=\"token_revoked\"} [1-9].*token_revocations{state=\"kept\"} 1\n"),
    Incidents = cluster:call(A, barrel_p2p_doctor, local_incidents, []),
    #{rows := Shown} = cluster:call(A, barrel_p2p_page_health, describe, [Incidents, details]),
    ?assertMatch([#{level := notice}], [Row || #{table := tokens} = Row <- Shown]),
    ok = cluster:stop(C, halt),
    B = start(Config, b, 2, ?TOKEN(create(Config, [])), #{}),
    await_members([A, B]),
    ?assertEqual([], findings(B)).

a_terminal_is_asked_before_members_are_shut_out(Config) ->
    [Token, Other] = [create(Config, []) || _ <- [1, 2]],
    [A, B, C] = start_cluster(Config, [{a, Token}, {b, Token}, {c, Other}]),
    Remote = fun(Node) -> ["--node", token_cluster:address(Config, Node)] end,
    Revoke = token_cluster:revoke(Config, Token, Remote(A)),
    ?assertEqual(1, answer(Config, Revoke, "2 of 3 members: a@127.0.0.1, b@", "", "nothing was revoked")),
    ?assertMatch({ok, #{revoked := []}}, barrel_p2p_authority:show(path(Config, "authority"))),

    Statement = field("statement", expect(Config, token_cluster:revoke(Config, Other, []), 0, "")),
    Deliver = ["revoke", Statement, "--node", "a"],
    ?assertEqual(1, answer(Config, Deliver, "1 of 3 members: c@", "n", "nothing was revoked")),
    %% A script is not asked. The member that it names is the one that is shut out.
    Report = "removed +c@127.0.0.1\nconfirmed +c@127.0.0.1\n.*repeat the command",
    _ = expect(Config, token_cluster:revoke(Config, Other, Remote(C)), 1, Report),
    await_members([A, B]),

    ?assertEqual(0, answer(Config, Revoke, "whole cluster", "y", "every member is shut out")),
    await_finding(A, token_revoked),
    await_finding(B, token_revoked).

an_outdated_authority_revokes_and_keeps_what_a_member_knows(Config) ->
    Token = create(Config, []),
    Backup = path(Config, "backup"),
    _ = test_os:command(["cp", "-Rp", path(Config, "authority"), Backup]),
    [Used, Unused, Earlier] = [create(Config, []) || _ <- [1, 2, 3]],
    [A, _B] = start_cluster(Config, [{a, Token}, {b, Used}]),
    _ = expect(Config, token_cluster:revoke(Config, Earlier, ["--node", "a"]), 0, "confirmed +a@"),
    Revoke = fun(Text) -> ["token", "revoke", id(Text), "--authority", Backup, "--node", "a"] end,
    Value = field("BARREL_P2P_REVOKED", expect(Config, Revoke(Used), 0, "removed +b@")),
    {ok, Ids} = barrel_p2p_token:statement_ids(list_to_binary(Value)),
    ?assertEqual([id(Earlier), id(Used)], lists:map(fun binary_to_list/1, Ids)),
    await_members([A]),

    File = path(Config, "unused.token"),
    ok = file:write_file(File, Unused),
    _ = expect(Config, Revoke(Unused), 1, "knows no token.*--token-file"),
    _ = expect(Config, Revoke(Token) ++ ["--token-file", File], 1, "the file holds the token"),
    _ = expect(Config, Revoke(Unused) ++ ["--token-file", File], 0, "confirmed +a@"),
    _ = expect(Config, ["token", "list", "--authority", Backup], 0, [id(Unused), " +revoked"]).

%% Standard output is open only for reading, because not every system has /dev/full.
a_command_fails_if_its_output_is_lost(Config) ->
    _ = start_cluster(Config, [{a, create(Config, [])}]),
    Create = "token create --authority " ++ path(Config, "authority"),
    Check = fun(Command) ->
        Result = shell(Config, "\"$0\" " ++ Command ++ " 1</dev/null", []),
        ?assertMatch({1, "barrel_p2p: the command has run, but its output" ++ _}, Result, Command)
    end,
    lists:foreach(Check, [Create, "--version", "members --json", "monitor"]),
    %% `yes' ends when the reader has closed the pipe.
    Piped = fun(Command) ->
        shell(Config, "{ yes 2>&-; \"$0\" " ++ Command ++ " 2>/dev/null; echo $? >&2; } | true", [])
    end,
    ?assertEqual({0, "0\n"}, Piped("monitor")),
    ?assertEqual({0, "1\n"}, Piped(Create)).

a_large_token_causes_a_warning(Config) ->
    Authority = path(Config, "authority"),
    Ids = [list_to_binary(id(create(Config, []))) || _ <- lists:seq(1, 40)],
    lists:foreach(fun(Id) -> {ok, _} = barrel_p2p_authority:revoke(Authority, Id) end, Ids),
    _ = expect(Config, ["token", "create", "--authority", Authority], 0, "warning: [^\n]*4 KiB").

files_from_windows_start_a_node_and_other_encodings_are_named(Config) ->
    Save = fun(Name, Bytes) ->
        ok = barrel_p2p_private:write_file(path(Config, Name), Bytes),
        path(Config, Name)
    end,
    FromWindows = fun(Text) -> encodings:encode([Text, "\r\n"], {marked, {utf16, little}}) end,
    Token = create(Config, ["--contact", [16#FEFF | "a@127.0.0.1\r\n"]]),
    {Public, Seed} = barrel_p2p_dist_auth:generate_keypair(),
    Variables = [{"BARREL_P2P_TOKEN_FILE", Save("token", FromWindows(Token))}],
    Env = [{auth_key_file, Save("key", FromWindows(binary:encode_hex(Seed)))}],
    A = start(Config, a, 1, Variables, #{env => Env, key_in_memory => false}),
    ?assertMatch(#{key := Public}, cluster:call(A, barrel_p2p_endpoint, info, [])),
    _ = expect(Config, ["status", "--node", token_cluster:address(Config, A)], Variables, 0, ["token +", id(Token)]),
    {0, Shown} = show(Config, FromWindows(Token)),
    ?assertEqual({0, Shown}, show(Config, Token)),
    ?assert(lists:suffix(", a@127.0.0.1", field("contacts", Shown))),
    %% The native library has the causes and the words of the Erlang decoder.
    lists:foreach(
        fun({Bytes, Cause}) ->
            {error, {token_file, Text}} = barrel_p2p_token:show({file, Save("refused", Bytes)}),
            ok = file:delete(path(Config, "refused")),
            ?assertNotEqual(nomatch, string:find(Text, ["/refused ", barrel_p2p_encoding:format_error(Cause)]))
        end,
        encodings:refused(Token)
    ).

a_client_uses_its_contacts_and_is_recorded(Config) ->
    WithTcp = #{env => [{tcp_port, lists:last(token_cluster:ports(Config))}]},
    A = start(Config, a, 2, ?TOKEN(create(Config, [])), WithTcp),
    Tcp = "tcp:127.0.0.1:" ++ integer_to_list(lists:last(token_cluster:ports(Config))),
    %% Without its socket the node is reached only over the network.
    ok = cluster:call(A, supervisor, terminate_child, [barrel_p2p_sup, barrel_p2p_admin]),
    Create = fun(Contact) ->
        Request = #{client => true, contacts => [Contact]},
        {ok, Token, _} = barrel_p2p_authority:create(path(Config, "authority"), Request),
        binary_to_list(Token)
    end,
    Client = create(Config, ["--client", "--label", "laptop"]),
    Check = fun(Token) ->
        _ = expect(Config, ["members"], ?TOKEN(Token), 0, "\na@127.0.0.1 +up"),
        Row = [id(Token), " +valid [^\n]* 20\\d\\d-\\S+ +127.0.0.1:\\d+\n"],
        expect(Config, ["token", "list", "--node", "a@127.0.0.1"], ?TOKEN(Token), 0, Row)
    end,
    lists:foreach(Check, [Client, Create(token_cluster:address(Config, A)), Create(Tcp)]),
    _ = expect(Config, ["drain"], ?TOKEN(Client), 3, "give --node"),
    IsEntry = cluster:has_text(["a client has connected", id(Client), "laptop", "127.0.0.1:"]),
    _ = cluster:await_log(A, IsEntry, ?WAIT_MS),
    ?assertMatch([#{level := notice}], lists:filter(IsEntry, cluster:logs(A))).

a_client_logs_no_notice_of_its_peer(Config) ->
    Token = ?TOKEN(create(Config, [])),
    A = start(Config, a, 1, Token, #{disk => true}),
    Client = cluster:start(?config(cluster, Config), client, #{
        longnames => true,
        args => ["-dist_listen", "false"],
        os_env => token_cluster:environment(Config, Token)
    }),
    ok = cluster:call(Client, barrel_p2p, set_log_level, [info]),
    ?assert(cluster:call(Client, net_kernel, connect_node, [cluster:call(A, erlang, node, [])])),
    IsEntry = cluster:has_text(["a token has admitted a node"]),
    ?assertMatch(#{level := info}, cluster:await_log(Client, IsEntry, ?WAIT_MS)).

a_local_client_gets_the_token_of_its_node(Config) ->
    [Token, File] = [create(Config, []), path(Config, "token")],
    ok = file:write_file(File, Token),
    [A | _] = Nodes = cluster:parallel([
        fun() -> start(Config, a, 1, ?TOKEN(Token), #{}) end,
        fun() -> start(Config, b, 2, [{"BARREL_P2P_TOKEN_FILE", File}], #{}) end,
        fun() -> start(Config, c, 3, [], #{env => [{token, create(Config, [])}]}) end
    ]),
    await_members(Nodes),
    [?assertMatch({0, _}, ping_as_release(Config, Node, "")) || Node <- Nodes],
    %% Another user or host has the address of the node, but not its socket.
    ?assertMatch({1, _}, ping_as_release(Config, A, "XDG_RUNTIME_DIR= TMPDIR=$TMPDIR/other")),
    ?assertMatch({1, _}, ping_as_release(Config, A, "RELEASE_NODE=")),

    %% The target of the shell has no socket here, so the token comes from the node of the tool.
    await_members([start(other_machine(Config), d, 4, ?TOKEN(Token), #{}) | Nodes]),
    Shell = open_terminal(Config, ["remsh", "d", "--node", "a"]),
    await_output(Shell, "\\(d@127.0.0.1\\)1> ", ""),
    ?assertEqual(nomatch, string:find(os:cmd("ps -eww -o args"), Token)),
    true = port_command(Shell, "\x07"),
    await_output(Shell, "--> ", ""),
    true = port_command(Shell, "q\r"),
    ?assertEqual(0, await_exit(Shell)).

a_name_that_all_nodes_share_means_the_local_one(Config) ->
    Token = create(Config, []),
    Far = start(other_machine(Config), a, 3, ?TOKEN(Token), #{host => "127.0.0.2"}),
    Local = [start(Config, Name, Index, ?TOKEN(Token), #{}) || {Name, Index} <- [{a, 1}, {b, 2}]],
    await_members([Far | Local]),
    _ = expect(Config, ["rpc", "a", "erlang", "node"], 0, "^'a@127.0.0.1'"),
    _ = expect(Config, ["rpc", "a", "erlang", "node", "--node", "b"], 1, "several nodes are called a"),
    _ = expect(Config, ["forget", "a", "--node", "a"], 1, "several nodes are called a"),
    Client = ?TOKEN(create(Config, ["--client"])),
    _ = expect(other_machine(Config), ["rpc", "a", "erlang", "node"], Client, 1, "several nodes are called a").

the_lines_for_another_build_tool_start_a_member(Config) ->
    Project = path(Config, "project"),
    user_build:text(Project, "gleam.toml", "name = \"my_app\"\n"),
    Env = [{"PROJECT", Project}, {"ERL", cluster:erl(#{})} | ?TOKEN(create(Config, []))],
    {1, Report} = shell(Config, "cd \"$PROJECT\" && \"$0\" install", Env),
    ?assertEqual({ok, ["gleam.toml"]}, file:list_dir(Project)),
    {match, Lines} = re:run(Report, "export ERL_.*\n", [global, {capture, first, list}]),
    Start =
        "cd \"$PROJECT\" && \"$ERL\" -noinput -barrel_p2p listen_port 0 listen_ip '{127,0,0,1}' "
        "-eval 'true = barrel_p2p_dist:is_active(), true = [node()] == barrel_p2p:members(), halt()'",
    ?assertMatch({0, _}, shell(Config, lists:flatten([Lines, Start]), Env)).

a_node_with_an_expired_token_is_stopped_by_the_tool(Config) ->
    File = path(Config, "token"),
    Env = [{"BARREL_P2P_TOKEN_FILE", File}],
    ok = file:write_file(File, create(Config, [])),
    A = start(Config, a, 1, Env, #{}),
    ok = file:write_file(File, create(Config, ["--ttl", "8s"])),
    await_finding(A, token_expired),
    {1, Output} = ping_as_release(Config, A, ""),
    user_build:assert_contains(Output, ["barrel_p2p rpc a@127.0.0.1 init stop"]),
    _ = expect(Config, ["rpc", "a", "init", "stop"], Env, 0, "ok"),
    ?assertEqual(ok, cluster:await_exit(A, ?WAIT_MS)).

a_refusal_between_nodes_with_tokens_names_no_cookie(Config) ->
    Token = create(Config, []),
    [A, B] = start_cluster(Config, [{a, Token}, {b, Token}]),
    [ok = cluster:call(Node, barrel_p2p_log, set_level, [info]) || Node <- [A, B]],
    OfB = "127.0.0.1:" ++ integer_to_list(lists:nth(2, token_cluster:ports(Config))),
    Output = expect(Config, ["join", "wrong@127.0.0.1", OfB, "--node", "a"], 1, "another name"),
    ?assertEqual(nomatch, string:find(Output, "cookie")),
    %% a deploy that reuses addresses causes the same refusal, so only the join warns
    #{level := info} = cluster:await_log(A, cluster:has_text(["a peer refused this node"]), ?WAIT_MS),
    #{level := info} = cluster:await_log(B, cluster:has_text(["dialled another node"]), ?WAIT_MS),
    ?assertEqual([], lists:filter(cluster:has_text(["same cookie"]), cluster:logs(A))).

%%%===================================================================
%%% Internal
%%%===================================================================

start_cluster(Config, Tokens) ->
    Nodes = cluster:parallel([
        fun() -> start(Config, Name, Index, ?TOKEN(Token), #{}) end
     || {Index, {Name, Token}} <- lists:enumerate(Tokens)
    ]),
    await_members(Nodes),
    Nodes.

%% Has the same ports, and another runtime directory.
other_machine(Config) ->
    [{ports, token_cluster:ports(Config)} | token_cluster:init(Config)].

%% A client without a token, as the script of a mix release starts it. Exits with 0 if it connects.
ping_as_release(Config, Node, Variables) ->
    Command = [
        Variables, " sh \"$0\"_erl -noinput -name rpc@127.0.0.1 -dist_listen false "
        "-barrel_p2p contact_nodes '\"", token_cluster:address(Config, Node), "\"' "
        "-eval \"erlang:set_cookie(of_the_release), Answer = net_adm:ping('", atom_to_list(Node), "'), "
        "logger_std_h:filesync(default), halt(case Answer of pong -> 0; pang -> 1 end)\""
    ],
    shell(Config, lists:flatten(Command), [{"RELEASE_NODE", atom_to_list(Node)}]).

open_terminal(Config, Words) ->
    Command = lists:flatten(lists:join(" ", [token_cluster:tool() | Words])),
    Env = token_cluster:environment(Config, [{"SHELL", "/bin/sh"}, {"TERM", "xterm"}]),
    Options = [{args, ["-qec", Command, "/dev/null"]}, {env, Env}, exit_status, stderr_to_stdout],
    open_port({spawn_executable, os:find_executable("script")}, Options).

%% Runs the tool on a terminal, answers its question, and returns its exit code.
answer(Config, Words, Question, Answer, Result) ->
    Port = open_terminal(Config, Words),
    await_output(Port, ["(?s)", Question, ".*y/N"], ""),
    true = port_command(Port, [Answer, "\r"]),
    await_output(Port, Result, ""),
    await_exit(Port).

show(Config, Input) ->
    ok = file:write_file(path(Config, "input"), Input),
    shell(Config, "\"$0\" token show <\"$INPUT\"", [{"INPUT", path(Config, "input")}]).

shell(Config, Command, Env) ->
    test_os:command(["sh", "-c", Command, token_cluster:tool()], token_cluster:environment(Config, Env)).

await_output(Port, Pattern, Output) ->
    case re:run(Output, Pattern, [{capture, none}]) of
        match ->
            ok;
        nomatch ->
            receive
                {Port, {data, More}} -> await_output(Port, Pattern, Output ++ More);
                {Port, {exit_status, Code}} -> error({ended, Code, Output})
            after ?WAIT_MS -> error({missing_output, Pattern, Output})
            end
    end.

await_exit(Port) ->
    receive
        {Port, {exit_status, Code}} -> Code
    after ?WAIT_MS -> error(still_runs)
    end.
