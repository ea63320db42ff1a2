%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Runs the operator's escript against healthy and faulty nodes, and checks its output and exit code. Each case has
%%% its own runtime directory, so it sees no other nodes. The directory name is short because socket paths have a
%%% length limit.
-module(cli_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("kernel/include/file.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_suite/1, end_per_suite/1, init_per_testcase/2]).
%% Cases
-export([
    every_command_has_text_and_json_output/1,
    a_node_with_elixir_reads_and_writes_its_syntax/1,
    events_are_printed_as_they_happen/1,
    names_of_another_node_do_not_control_the_terminal/1,
    a_long_answer_is_written_part_by_part/1,
    a_shell_opens_on_another_node_and_shows_no_cookie/1,
    the_doctor_names_what_is_wrong_and_its_remedy/1,
    the_doctor_awaits_an_election_and_names_a_missing_quorum/1,
    a_node_that_lost_its_port_reports_it/1,
    a_node_that_lost_its_endpoint_file_writes_it_again/1,
    a_node_is_found_wherever_its_socket_is/1,
    a_frozen_node_does_not_block_access_to_another/1,
    a_dead_node_is_not_found_and_leaves_no_file/1,
    a_socket_that_cannot_be_made_is_a_warning/1,
    a_failed_server_restarts_without_its_siblings/1,
    a_command_beyond_the_limit_is_refused/1,
    remsh_to_a_node_of_another_carrier_suggests_erl_remsh/1,
    a_node_uses_a_provisioned_identity/1,
    the_tool_runs_where_only_a_release_is_installed/1,
    the_tool_loads_no_code_from_the_directory_of_its_caller/1
]).

-define(WAIT_MS, 30000).
%% The output of `doctor' for a healthy node that has no cluster.
-define(HEALTHY_SINGLE_NODE, "^notice: this node is the only member[^\n]*\n[^\n]*\n$").
-define(DONE, 0).
-define(NO, 1).
-define(USAGE, 2).
-define(NO_NODE, 3).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [
        every_command_has_text_and_json_output,
        a_node_with_elixir_reads_and_writes_its_syntax,
        events_are_printed_as_they_happen,
        names_of_another_node_do_not_control_the_terminal,
        a_long_answer_is_written_part_by_part,
        a_shell_opens_on_another_node_and_shows_no_cookie,
        the_doctor_names_what_is_wrong_and_its_remedy,
        the_doctor_awaits_an_election_and_names_a_missing_quorum,
        a_node_that_lost_its_port_reports_it,
        a_node_that_lost_its_endpoint_file_writes_it_again,
        a_node_is_found_wherever_its_socket_is,
        a_frozen_node_does_not_block_access_to_another,
        a_dead_node_is_not_found_and_leaves_no_file,
        a_socket_that_cannot_be_made_is_a_warning,
        a_failed_server_restarts_without_its_siblings,
        a_command_beyond_the_limit_is_refused,
        remsh_to_a_node_of_another_carrier_suggests_erl_remsh,
        a_node_uses_a_provisioned_identity,
        the_tool_runs_where_only_a_release_is_installed,
        the_tool_loads_no_code_from_the_directory_of_its_caller
    ].

init_per_suite(Config) ->
    Tool = filename:join(?config(priv_dir, Config), "barrel_p2p"),
    Maker = filename:join([test_os:source_root(), "tools", "cli.escript"]),
    {0, _} = test_os:command(["escript", Maker, filename:dirname(code:which(barrel_p2p)), Tool], []),
    [{tool, Tool} | Config].

end_per_suite(_Config) ->
    ok.

init_per_testcase(_Case, Config) ->
    Runtime = string:trim(os:cmd("mktemp -d /tmp/bp2p.XXXXXX")),
    ok = suite_hook:on_exit(Config, fun() -> ok = file:del_dir_r(Runtime) end),
    [{runtime, Runtime} | Config].

%%%===================================================================
%%% Cases
%%%===================================================================

every_command_has_text_and_json_output(Config) ->
    [A, B] = [start(Config, Name, #{}) || Name <- [a, b]],
    ok = cluster:call(A, barrel_p2p, register_service, [greeter, cluster:call(A, erlang, whereis, [init]), #{}]),
    {ok, _} = cluster:call(A, barrel_p2p, new_map, [users]),
    {ok, _} = cluster:call(A, barrel_p2p_pg, start, [chat]),
    ok = cluster:call(A, barrel_p2p_pg, join, [chat, lobby, cluster:call(A, erlang, whereis, [init])]),
    ok = cluster:call(B, barrel_p2p_streams, register_acceptor, [<<"files">>, cluster:call(B, erlang, whereis, [init])]),
    _ = cluster:run(A, fun() ->
        Caller = self(),
        spawn(fun() -> Caller ! barrel_p2p_streams:open(<<"files">>, B), receive after infinity -> ok end end),
        receive {ok, Stream} -> Stream end
    end),
    Key = lists:duplicate(64, $a),
    Fingerprint = binary_to_list(binary:encode_hex(crypto:hash(sha256, binary:decode_hex(list_to_binary(Key))))),
    [NameA, NameB] = [atom_to_list(Node) || Node <- [A, B]],
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    _ = [cluster:await(N, fun() -> length(barrel_p2p:members()) =:= 2 end, ?WAIT_MS) || N <- [A, B]],
    _ = cluster:start_candidate(A, billing, #{}),
    cluster:await(A, fun() -> barrel_p2p:is_leader(billing) end, ?WAIT_MS),
    assert_command(Config, ["reminders", "--node", "a"], ?DONE, "note +no reachable node uses reminders.*total +-"),
    ok = cluster:call(A, barrel_p2p, remind, [{invoice, 7}, 4102444800000, overdue]),
    NoGroup = "this node has no Raft group shop; it has none",
    Rows = [
        %% arguments, exit code, pattern for the text output, pattern for the JSON output
        {["join", NameB], ?DONE, "joined +" ++ NameB, "{\"joined\":\"" ++ NameB ++ "\"}"},
        {["status"], ?DONE, "members +2", "\"members\":2"},
        {["members"], ?DONE, NameB ++ " +up +true", "\"node\":\"" ++ NameB ++ "\""},
        {["views"], ?DONE, "active +" ++ NameB, "{\"active\":\\[\"" ++ NameB ++ "\"\\],\"passive\":\\[\\]}"},
        {["services"], ?DONE, "greeter +" ++ NameA, "\"name\":\"greeter\""},
        {["services", "absent"], ?NO, "^barrel_p2p: services absent: none found\n$", "\\[\\]"},
        {["groups"], ?DONE, "chat +lobby +1 +1 +1", "\"group\":\"lobby\""},
        {["groups", "absent"], ?NO, "^barrel_p2p: groups absent: none found\n$", "\\[\\]"},
        {["leaders"], ?DONE, "billing +" ++ NameA ++ " +\\d+ +none +1\n", "\"leader\":\"" ++ NameA ++ "\",\"name\":\"billing\""},
        {["leaders", "absent"], ?NO, "^barrel_p2p: leaders absent: none found\n$", "\\[\\]"},
        {["rings"], ?DONE, "default +64 +2 +\\d+ +0\n", "\"partitions\":64"},
        {["entities"], ?DONE, "^barrel_p2p: entities: none found\n$", "\\[\\]"},
        {["losses"], ?DONE, "^barrel_p2p: losses: none found\n$", "\\[\\]"},
        {["failing"], ?DONE, "^barrel_p2p: failing: none found\n$", "\\[\\]"},
        {["reminders"], ?DONE, "{invoice,7} +2100-01-01T00:00:00.000Z +[ab]@\\S+ +overdue +- +- +0\n\ntotal +1\n", "\"at_ms\":4102444800000.*\"total\":1}"},
        {["queues"], ?DONE, "^barrel_p2p: queues: none found\n$", "\\[\\]"},
        {["jobs", "--state", "done"], ?NO, "one of scheduled, due", "one of scheduled, due"},
        {["jobs", "schedules"], ?DONE, "none found", "\\[\\]"},
        {["jobs", "retry", "mail", "7"], ?NO, "no queue called mail", "no queue called mail"},
        {["jobs", "cancel", "mail", "7"], ?NO, "no queue called mail", "no queue called mail"},
        {["reminders", "--limit", "1001"], ?NO, "at most 1000", "at most 1000"},
        {["maps"], ?DONE, "users +0 +false", "\"entries\":0"},
        {["streams"], ?DONE, "files +" ++ NameB, "\"tag\":\"files\""},
        {["metrics"], ?DONE, "barrel_p2p_members{status=\"up\"} 1\n", "barrel_p2p_members"},
        {["ping", NameB], ?DONE, "rtt_us  \\d+\npath    direct\n", "\"rtt_us\":\\d+"},
        {["ping", "absent@127.0.0.1"], ?NO, "absent@127.0.0.1 is not reached", "is not reached"},
        {["migrate", NameB], ?DONE, "local +\\S+:\\d+", "\"remote\":\"127.0.0.1:\\d+\""},
        {["migrate", "absent@127.0.0.1"], ?NO, "there is none", "there is none"},
        {["forget", "absent@127.0.0.1"], ?NO, "is not a member", "is not a member"},
        {["reachability"], ?DONE, NameB ++ " +\\d+", "\"from\":\"" ++ NameB ++ "\""},
        {["reachability", NameB], ?DONE, NameA ++ " +\\d+", "\"from\":\"" ++ NameA ++ "\""},
        {["trust", "add", "c@host", Key], ?DONE, "fingerprint +[0-9a-f]{64}", "\"node\":\"c@host\""},
        {["trust", "add", "c@host", Fingerprint], ?NO, "not its key", "not its key"},
        {["trust", "accept", "c@host", Key, "--all"], ?DONE, "accepted +" ++ NameA ++ ", " ++ NameB, "\"no_answer\":\\[\\]"},
        {["trust", "prune", "--days", "0", "--dry-run"], ?DONE, "^barrel_p2p: trust prune: none found\n$", "\\[\\]"},
        {["trust", "list"], ?DONE, "c@host +[0-9a-f]{64}", "\"node\":\"c@host\""},
        {["token", "list"], ?NO, "has no token", "has no token"},
        {["revoke", "statement"], ?NO, "token", "token"},
        {["identity", "show"], ?DONE, "key_dir +/", "\"fingerprint\":\"[0-9a-f]{64}\""},
        {["rpc", NameB, "lists", "seq", "[1, 3]"], ?DONE, "\\[1,2,3\\]", "\\[1,2,3\\]"},
        {["rpc", NameB, "string", "length", <<"[\"grün\"]"/utf8>>], ?DONE, "4", "4"},
        {["rpc", NameB, "erlang", "node"], ?DONE, NameB, "\"" ++ NameB ++ "\""},
        {["rpc", NameB, "erlang", "hd", "[[]]"], ?NO, "bad argument", "bad argument"},
        {["rpc", NameB, "timer", "sleep", "[60000]", "--timeout", "1"], ?NO, "no answer within", "no answer within"},
        {["doctor"], ?DONE, "nothing is wrong", "\\[\\]"},
        {["raft"], ?DONE, "^barrel_p2p: raft: none found\n$", "\\[\\]"},
        {["raft", "add", "shop", NameB], ?NO, NoGroup, NoGroup},
        {["raft", "remove", "shop", NameB], ?NO, NoGroup, NoGroup},
        {["raft", "backup", "shop", "file"], ?NO, NoGroup, NoGroup},
        {["raft", "restore", "shop", "file", "--force"], ?NO, NoGroup, NoGroup},
        {["raft", "recover", "shop"], ?NO, NoGroup, NoGroup},
        {["raft", "drop", "shop", "carts"], ?NO, NoGroup, NoGroup},
        {["force-start"], ?NO, "does not wait for a majority", "does not wait for a majority"},
        {["ready"], ?DONE, "ready +true", "{\"ready\":true}"},
        {["drain", "--timeout", "1"], ?NO, "stream +" ++ NameB ++ " .*files", "\"open\":\"stream\""},
        {["doctor"], ?DONE, "notice: this node is draining.*undrain", "\"id\":\"draining\""},
        {["undrain"], ?DONE, "ready +true", "{\"ready\":true}"}
    ],
    assert_commands(Config, [
        {Words ++ ["--node", "a" | Format], Code, Expected}
     || {Words, Code, Text, Json} <- Rows, {Format, Expected} <- [{[], Text}, {["--json"], Json}]
    ]),
    ok = cluster:call(A, barrel_p2p_queue, add, [mail, {welcome, 7}, {fails_on, A}]),
    Worker = #{queue => mail, run => {compat_callbacks, run_job}, max_attempts => 1},
    {ok, [_]} = cluster:call(A, barrel_p2p_queue, run_now, [Worker]),
    assert_command(Config, ["jobs", "-n", "a"], ?DONE, "{welcome,7} +set_aside .* 1 +{error,refused}\n"),
    assert_command(Config, ["queues", "-n", "a"], ?DONE, "FAILED counts only schedules"),
    assert_command(Config, ["jobs", "retry", "mail", "--set-aside", "-n", "a"], ?DONE, "retried +1"),
    assert_command(Config, ["jobs", "--queue", "mail", "--json", "-n", "a"], ?DONE, "\"state\":\"due\""),
    assert_command(Config, ["jobs", "cancel", "mail", "{welcome,7}", "-n", "a"], ?DONE, "cancelled +1"),
    assert_command(Config, ["trust", "remove", "c@host", "--node", NameA], ?DONE, "c@host"),
    assert_command(Config, ["trust", "remove", "c@host", "--node", NameA], ?NO, "no key of c@host"),
    assert_command(Config, ["identity", "rotate", "--node", "a"], ?DONE, "backup_dir +/"),
    assert_command(Config, ["leave", "--node", "a", "--json"], ?DONE, "{\"left\":\"" ++ NameA ++ "\"}"),
    TestedSeparately = ["identity rotate", "install", "leave", "monitor", "remsh", "trust remove"] ++
        %% in token_tool_SUITE
        ["authority init", "token create", "token show", "token revoke"],
    Untried = [
        Name
     || {Name, _, _, _, _} <- barrel_p2p_admin_commands:table(), not lists:member(Name, TestedSeparately),
        not lists:any(fun({Words, _, _, _}) -> lists:prefix(string:lexemes(Name, " "), Words) end, Rows)
    ],
    ?assertEqual([], Untried),
    assert_command(Config, ["status"], ?NO_NODE, "several nodes run here.*: " ++ NameA ++ ", " ++ NameB),
    assert_command(Config, ["rpc", NameB, "string", "length", <<"[\"grün\"]"/utf8>>, "--node", "b"], ?DONE, "^4\n$"),
    assert_command(Config, ["status", "--node", "c"], ?NO_NODE, "no node of this name"),
    assert_command(Config, ["ping"], ?USAGE, "NODE is missing"),
    assert_command(Config, ["ping", "--help"], ?DONE, "ping NODE"),
    assert_command(Config, ["ping", NameB, "--all"], ?USAGE, "ping has no option --all"),
    assert_command(Config, ["trust", "prune", "--days", "soon"], ?USAGE, "--days needs a number").

a_node_with_elixir_reads_and_writes_its_syntax(Config) ->
    A = start(Config, a, #{}),
    assert_command(Config, ["drain"], ?DONE, "^barrel_p2p: no work is open\n$"),
    assert_command(Config, ["undrain"], ?DONE, "ready +true"),
    ok = cluster:call(A, application, load, [{application, elixir, [{vsn, "1.19.0"}]}]),
    Init = cluster:call(A, erlang, whereis, [init]),
    [ok = cluster:call(A, barrel_p2p, register_service, [Name, Init, #{zone => <<"eu">>}]) || Name <- ['Elixir.My.Sales', {cart, <<"a b">>}]],
    ok = cluster:call(A, barrel_p2p, remind, [{invoice, 7}, 4102444800000, nil]),
    assert_command(Config, ["services", "My.Sales"], ?DONE, "\nMy.Sales +a@[^ ]+ +#PID<0.0.0> +%{zone: \"eu\"}\n$"),
    assert_command(Config, ["services", "{:cart,\"a b\"}", "--json"], ?DONE, "\"name\":\"{cart,<<"),
    assert_command(Config, ["reminders"], ?DONE, "\n{:invoice, 7} "),
    assert_command(Config, ["rpc", "a", ":lists", "keysort", "[1, [{b, 1}]]"], ?DONE, "^\\[b: 1\\]\n$"),
    Call = filename:join(code:priv_dir(barrel_p2p), "bin/barrel_p2p_call"),
    ?assertEqual({?DONE, "[{b,1}]\n"}, run(Config, Call, ["a", "lists", "keysort", "[1, [{b, 1}]]"])),
    assert_command(Config, ["leaders", ":sales"], ?NO, "leaders :sales: none found"),
    assert_command(Config, ["--version"], ?DONE, "^barrel_p2p [0-9.]+\n$"),
    Frame = fun() ->
        {ok, Feed} = barrel_p2p_page_feed:join(details),
        ok = barrel_p2p_page_feed:request_frame(Feed),
        receive {frame, Feed, Line} -> Line end
    end,
    ?assertMatch({match, _}, re:run(cluster:run(A, Frame), "^(?=.*\"name\":\"My.Sales\").*\"name\":\"{:cart, ")).

events_are_printed_as_they_happen(Config) ->
    A = start(Config, a, #{}),
    Port = open(Config, ?config(tool, Config), ["monitor", "--json"]),
    _ = await_output(Port, "monitoring"),
    ok = cluster:call(A, barrel_p2p, register_service, [greeter, cluster:call(A, erlang, whereis, [init]), #{}]),
    _ = await_output(Port, "\"event\":\"service_registered\".*\"service\":\"greeter\""),
    %% the tool exits when the node does
    ok = cluster:kill(A),
    ?assertEqual(?NO_NODE, await_end(Port)).

names_of_another_node_do_not_control_the_terminal(Config) ->
    [A, B] = [start(Config, Name, #{}) || Name <- [a, b]],
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    Port = open(Config, ?config(tool, Config), ["monitor", "--node", "a"]),
    _ = await_output(Port, "monitoring"),
    Names = [<<"\e[31mred\e[0m">>, <<"a\nb">>, 'c\nd', {<<16#9B/utf8, 16#202E/utf8>>, "\d"}, <<"\e", 255>>],
    Init = cluster:call(B, erlang, whereis, [init]),
    [ok = cluster:call(B, barrel_p2p, register_service, [Name, Init, #{text => <<"\e[2J">>}]) || Name <- Names],
    cluster:await(A, {erlang, '=:=', [lists:sort(Names), {barrel_p2p, list_services, []}]}, ?WAIT_MS),
    Events = await_output(Port, "(?s)(service_registered .*){5}"),
    {?DONE, Table} = run(Config, ?config(tool, Config), ["services", "--node", "a"]),
    ?assertEqual(1 + length(Names), length(string:lexemes(Table, "\n"))),
    {?DONE, Json} = run(Config, ?config(tool, Config), ["services", "--json", "--node", "a"]),
    {?DONE, Term} = run(Config, ?config(tool, Config), ["rpc", atom_to_list(B), "barrel_p2p", "list_services", "--node", "a"]),
    [
        ?assertEqual([], [Char || Char <- unicode:characters_to_list(Output), Char =/= $\n, not barrel_p2p_text:is_printable(Char)])
     || Output <- [Events, Table, Json, Term]
    ],
    %% a name is accepted in the form that the table prints
    assert_command(Config, ["services", "<<\"\\e[31mred\\e[0m\">>", "--node", "a"], ?DONE, "\\Q<<\"\\e[31mred\\e[0m\">>  b@").

%% The test VM acts as the node. It sends the second part only after the tool has printed the first.
a_long_answer_is_written_part_by_part(Config) ->
    Before = [{Name, os:getenv(Name)} || {Name, _} <- environment(Config)],
    [os:putenv(Name, Value) || {Name, Value} <- environment(Config)],
    {ok, Listen, File} = barrel_p2p_admin_socket:listen(),
    [case Value of false -> os:unsetenv(Name); _ -> os:putenv(Name, Value) end || {Name, Value} <- Before],
    Port = open(Config, ?config(tool, Config), ["services", "--json"]),
    AcceptTool = fun() ->
        {ok, Connected} = gen_tcp:accept(Listen, ?WAIT_MS),
        ok = barrel_p2p_admin_socket:send(Connected, barrel_p2p_admin_socket:greeting()),
        Connected
    end,
    %% the tool's first connection only lists the nodes
    _ = AcceptTool(),
    Socket = AcceptTool(),
    {ok, {"services", [], _Timeout}} = barrel_p2p_admin_socket:recv(Socket, ?WAIT_MS),
    ok = barrel_p2p_admin_socket:send(Socket, {part, [#{name => one}, #{name => two}]}),
    First = await_output(Port, "one.*two"),
    ok = barrel_p2p_admin_socket:send(Socket, {part, [#{name => three}]}),
    ok = barrel_p2p_admin_socket:send(Socket, {ok, []}),
    ?assertEqual({?DONE, "[{\"name\":\"one\"},{\"name\":\"two\"},{\"name\":\"three\"}]\n"}, collect(Port, First)),
    ok = barrel_p2p_admin_socket:close(Listen, File).

%% `script' provides the terminal.
a_shell_opens_on_another_node_and_shows_no_cookie(Config) ->
    #{cookie := Cookie} = ?config(cluster, Config),
    _ = start(Config, a, #{}),
    B = start(Config, b, #{}),
    Command = lists:join(" ", ["env TERM=dumb", ?config(tool, Config), "--node a remsh", atom_to_list(B)]),
    Port = open(Config, os:find_executable("script"), ["-qec", lists:flatten(Command), "/dev/null"]),
    _ = await_output(Port, "1> "),
    true = port_command(Port, "{shell, node(), 6 * 7}.\r"),
    _ = await_output(Port, "{shell,'?" ++ atom_to_list(B) ++ "'?,42}"),
    Shells = os:cmd("ps -eo args | grep '[r]emsh " ++ atom_to_list(B) ++ "'"),
    ?assertNotEqual("", Shells),
    ?assertEqual(nomatch, string:find(Shells, Cookie)),
    true = port_command(Port, "\x07"),
    _ = await_output(Port, "--> "),
    true = port_command(Port, "q\r"),
    ?assertEqual(?DONE, await_end(Port)),
    ?assertEqual([], filelib:wildcard(filename:join([?config(runtime, Config), "barrel_p2p", "tool-*"]))),
    assert_command(Config, ["--node", "a", "remsh", atom_to_list(B)], ?USAGE, "needs a terminal").

the_doctor_names_what_is_wrong_and_its_remedy(Config) ->
    A = start(Config, a, #{kernel => [{dist_auto_connect, never}]}),
    {ok, #{key_dir := Dir}} = cluster:call(A, barrel_p2p_admin_commands, run, ["identity show", [], 1]),
    ok = file:change_mode(filename:join(Dir, "node.key"), 8#644),
    ok = file:change_mode(Dir, 8#777),
    assert_command(Config, ["doctor"], ?NO, "dist_auto_connect is never.*remove dist_auto_connect"),
    assert_command(Config, ["doctor"], ?NO, "secret key can be read.*chmod 600 "),
    assert_command(Config, ["doctor", "--json"], ?NO, "\"id\":\"directory_writable\"").

%% The election with a quorum lasts until the second node has run for 12 s.
the_doctor_awaits_an_election_and_names_a_missing_quorum(Config) ->
    A = start(Config, a, #{}),
    _ = cluster:start_candidate(A, ledger, #{quorum => 2}),
    assert_command(Config, ["doctor"], ?NO, "no leader for ledger, because the quorum needs 2 nodes.*start or reconnect"),
    B = start(Config, b, #{}),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    cluster:await(A, fun() -> lists:member(B, maps:get(participants, barrel_p2p_shard:info())) end, ?WAIT_MS),
    assert_command(Config, ["doctor", "--node", "a"], ?DONE, "nothing is wrong"),
    ?assert(cluster:call(A, barrel_p2p, is_leader, [ledger])).

a_node_that_lost_its_port_reports_it(Config) ->
    Port = cluster:free_port(),
    A = start(Config, a, #{env => [{admin_socket, true}, {listen_port, Port}]}),
    cluster:run(A, fun() ->
        {ok, Endpoint} = barrel_p2p_endpoint:handle(),
        ok = sys:suspend(barrel_p2p_endpoint),
        ok = barrel_p2p_nif:node_close(Endpoint, 5000),
        barrel_p2p_endpoint ! {barrel_p2p, Endpoint, {down, test}}
    end),
    {ok, Taken} = gen_udp:open(Port),
    ok = cluster:call(A, sys, resume, [barrel_p2p_endpoint]),
    cluster:await(A, {erlang, '=:=', [{error, closed}, {barrel_p2p_endpoint, info, []}]}, ?WAIT_MS),
    assert_command(Config, ["doctor"], ?NO, "no UDP port open.*listen_port"),
    assert_command(Config, ["reachability"], ?NO, "no UDP port open"),
    assert_command(Config, ["status"], ?DONE, "listens_at +-"),
    ok = gen_udp:close(Taken),
    cluster:await(A, fun() -> barrel_p2p_endpoint:port() end, ?WAIT_MS),
    assert_command(Config, ["doctor"], ?DONE, ?HEALTHY_SINGLE_NODE).

a_node_that_lost_its_endpoint_file_writes_it_again(Config) ->
    A = start(Config, a, #{}),
    Dir = cluster:discovery_dir(?config(cluster, Config)),
    File = filename:join(Dir, atom_to_list(A) ++ ".endpoint"),
    ok = file:delete(File),
    trigger_file_check(A),
    #{level := notice} = cluster:await_log(A, cluster:has_text(["is written again", File]), ?WAIT_MS),
    ?assert(filelib:is_regular(File)),
    {Status, _} = cluster:boot_fails(?config(cluster, Config), a, #{longnames => true, os_env => environment(Config)}),
    ?assertNotEqual(0, Status),
    %% A check starts the period again, so doctor comes before the next one.
    trigger_file_check(A),
    ok = file:write_file(File, "nonsense"),
    assert_command(Config, ["doctor"], ?DONE, "notice: .*is written again"),
    assert_command(Config, ["doctor"], ?DONE, ?HEALTHY_SINGLE_NODE),
    %% the finding names the remedy
    trigger_file_check(A),
    ok = file:delete(File),
    ok = file:change_mode(Dir, 8#777),
    assert_command(Config, ["doctor"], ?NO, "warning: nodes of this machine do not find this one.*chmod 700"),
    ok = file:change_mode(Dir, 8#700),
    assert_command(Config, ["doctor", "--json"], ?DONE, "\"id\":\"endpoint_file_gone\""),
    ?assert(filelib:is_regular(File)).

%% Only the first node has XDG_RUNTIME_DIR, as in a login session.
a_node_is_found_wherever_its_socket_is(Config) ->
    A = start(Config, a, #{}),
    B = start(Config, b, #{os_env => [{"XDG_RUNTIME_DIR", ""}, {"TMPDIR", ?config(runtime, Config)}]}),
    assert_command(Config, ["status", "--node", "a"], ?DONE, atom_to_list(A)),
    assert_command(Config, ["status", "--node", "b"], ?DONE, atom_to_list(B)),
    assert_command(Config, ["status"], ?NO_NODE, "several nodes run here"),
    {?DONE, OfRelease} = collect(open(Config, ?config(tool, Config), ["status"], [{"RELEASE_NODE", atom_to_list(B)}]), <<>>),
    ?assertNotEqual(nomatch, string:find(OfRelease, atom_to_list(B))),
    %% a logout removes the runtime directory, and a node that runs may restore its socket at once
    ok = cluster:signal(A, "STOP"),
    ok = file:del_dir_r(filename:join(?config(runtime, Config), "barrel_p2p")),
    assert_command(Config, ["status"], ?DONE, atom_to_list(B)),
    %% the only node that is found does not stand in for the named one
    Drain = open(Config, ?config(tool, Config), ["drain"], [{"RELEASE_NODE", atom_to_list(A)}]),
    {?NO_NODE, Refusal} = collect(Drain, <<>>),
    ?assertNotEqual(nomatch, string:find(Refusal, "RELEASE_NODE names " ++ atom_to_list(A))),
    ok = cluster:signal(A, "CONT"),
    trigger_file_check(A),
    assert_command(Config, ["status", "--node", "a"], ?DONE, atom_to_list(A)).

%% Tries both orders, because the tool may contact either node first.
a_frozen_node_does_not_block_access_to_another(Config) ->
    Nodes = [A, B] = [start(Config, Name, #{}) || Name <- [a, b]],
    [
        begin
            ok = cluster:signal(Frozen, "STOP"),
            assert_command(Config, ["status", "--node", atom_to_list(Node)], ?DONE, atom_to_list(Node)),
            assert_command(Config, ["status", "--node", atom_to_list(Frozen)], ?NO_NODE, "one that does not answer"),
            ok = cluster:signal(Frozen, "CONT")
        end
     || [Node, Frozen] <- [Nodes, [B, A]]
    ].

a_dead_node_is_not_found_and_leaves_no_file(Config) ->
    A = start(Config, a, #{}),
    [Socket] = sockets(Config),
    ?assertEqual([8#600, 8#700], [mode(File) || File <- [Socket, filename:dirname(Socket)]]),
    ok = cluster:kill(A),
    ?assertMatch([_], sockets(Config)),
    assert_command(Config, ["status"], ?NO_NODE, "no node was found in " ++ ?config(runtime, Config)),
    ?assertEqual([], sockets(Config)),
    %% an orderly stop removes the socket
    Again = start(Config, a, #{}),
    assert_command(Config, ["status"], ?DONE, atom_to_list(Again)),
    ok = cluster:call(Again, application, stop, [barrel_p2p]),
    ?assertEqual([], sockets(Config)).

a_socket_that_cannot_be_made_is_a_warning(Config) ->
    Dir = filename:join(?config(runtime, Config), "barrel_p2p"),
    ok = file:make_dir(Dir),
    ok = file:change_mode(Dir, 8#755),
    A = start(Config, a, #{}),
    #{level := warning} = cluster:await_log(A, cluster:has_text(["cannot reach this node", "0700"]), ?WAIT_MS),
    ?assertEqual([A], cluster:call(A, barrel_p2p, members, [])),
    assert_command(Config, ["doctor"], ?NO_NODE, "no node was found"),
    ok = file:change_mode(Dir, 8#700),
    trigger_file_check(A),
    assert_command(Config, ["doctor"], ?DONE, ?HEALTHY_SINGLE_NODE).

a_failed_server_restarts_without_its_siblings(Config) ->
    A = start(Config, a, #{}),
    Others = siblings(A),
    {links, Linked} = cluster:run(A, fun() -> process_info(whereis(barrel_p2p_admin), links) end),
    [Acceptor] = [Pid || Pid <- Linked, is_pid(Pid), Pid =/= cluster:call(A, erlang, whereis, [barrel_p2p_sup])],
    true = cluster:call(A, erlang, exit, [Acceptor, kill]),
    cluster:await(A, fun() -> is_accepting(Acceptor) end, ?WAIT_MS),
    assert_command(Config, ["status"], ?DONE, "members +1"),
    true = cluster:run(A, fun() -> exit(whereis(barrel_p2p_admin), kill) end),
    cluster:await(A, fun() -> is_accepting(Acceptor) end, ?WAIT_MS),
    assert_command(Config, ["status"], ?DONE, "members +1"),
    ?assertEqual(Others, siblings(A)).

a_command_beyond_the_limit_is_refused(Config) ->
    A = start(Config, a, #{}),
    [File] = sockets(Config),
    Monitors = [monitor_events(File) || _ <- lists:seq(1, 16)],
    assert_command(Config, ["status"], ?NO, "16 commands run already"),
    Served = cluster:run(A, fun count_connections/0),
    ok = gen_tcp:close(hd(Monitors)),
    cluster:await(A, fun() -> count_connections() < Served end, ?WAIT_MS),
    assert_command(Config, ["status"], ?DONE, "members +1").

remsh_to_a_node_of_another_carrier_suggests_erl_remsh(Config) ->
    A = atom_to_list(start(Config, a, #{carrier => inet_tcp, kernel => cluster:tcp_ports()})),
    assert_command(Config, ["remsh", A], ?NO, "erl -remsh " ++ A).

a_node_uses_a_provisioned_identity(Config) ->
    %% the scripts are in `priv/bin', as in a release
    Bin = filename:join([code:lib_dir(barrel_p2p), "priv", "bin"]),
    Dir = filename:join(?config(runtime, Config), "new node"),
    {?DONE, Fingerprint} = run(Config, filename:join(Bin, "barrel_p2p_gen_cert"), [Dir]),
    A = start(Config, a, #{env => [
        {admin_socket, true}, {auth_key_dir, filename:join(Dir, "keys")}, {quic_cert_dir, filename:join(Dir, "quic")}
    ]}),
    assert_command(Config, ["identity", "show"], ?DONE, string:trim(Fingerprint)),
    Called = run(Config, filename:join(Bin, "barrel_p2p_call"), [atom_to_list(A), "erlang", "node"]),
    ?assertEqual({?DONE, "'" ++ atom_to_list(A) ++ "'\n"}, Called).

%% A release as mix builds it: no erl in PATH, and no boot file in the default location.
the_tool_runs_where_only_a_release_is_installed(Config) ->
    A = atom_to_list(start(Config, a, #{})),
    Release = filename:join(?config(runtime, Config), "release"),
    Erts = filename:join([Release, "erts-" ++ erlang:system_info(version), "bin"]),
    Version = filename:join([Release, "releases", "1.0.0"]),
    Bin = filename:join(?config(runtime, Config), "bin"),
    [ok = filelib:ensure_path(Dir) || Dir <- [Erts, Version, Bin, filename:join(Release, "lib")]],
    Link = fun(Program, Dir) -> ok = file:make_symlink(Program, filename:join(Dir, filename:basename(Program))) end,
    [Link(code:lib_dir(Application), filename:join(Release, "lib")) || Application <- [kernel, stdlib]],
    %% a copy, so that no symlink leads back to the build
    Library = filename:join([Release, "lib", "barrel_p2p-0.7.0"]),
    ok = filelib:ensure_path(Library),
    [
        {0, _} = test_os:command(["cp", "-RL", filename:join(code:lib_dir(barrel_p2p), Part), Library], [])
     || Part <- ["ebin", "priv"]
    ],
    Installed = filename:join([code:root_dir(), "erts-" ++ erlang:system_info(version), "bin"]),
    [Link(filename:join(Installed, Program), Erts) || Program <- ["erlexec", "beam.smp", "erl_child_setup", "inet_gethost"]],
    Erl = filename:join(Erts, "erl"),
    ok = file:write_file(Erl, [
        "#!/bin/sh\nBINDIR=", Erts, " ROOTDIR=", Release, " EMU=beam PROGNAME=erl\nexport BINDIR ROOTDIR EMU PROGNAME\n"
        "exec \"$BINDIR/erlexec\" \"$@\"\n"
    ]),
    ok = file:change_mode(Erl, 8#755),
    ok = file:write_file(filename:join([Release, "releases", "start_erl.data"]), [erlang:system_info(version), " 1.0.0"]),
    {ok, Applications} = application:get_key(kernel, vsn),
    {ok, Stdlib} = application:get_key(stdlib, vsn),
    Rel = {release, {"clean", "1.0.0"}, {erts, erlang:system_info(version)}, [{kernel, Applications}, {stdlib, Stdlib}]},
    Boot = filename:join(Version, "start_clean"),
    ok = file:write_file(Boot ++ ".rel", io_lib:format("~tp.~n", [Rel])),
    {ok, _, _} = systools:make_script(Boot, [silent, {outdir, Version}, {variables, [{"RELEASE_LIB", code:lib_dir()}]}]),
    [Link(os:find_executable(Program), Bin) || Program <- ["dirname", "readlink", "sh"]],
    Tool = filename:join([Library, "priv", "bin", "barrel_p2p"]),
    ok = file:make_symlink(Tool, filename:join(Bin, "barrel_p2p")),
    [
        begin
            Port = open(Config, Program, ["status"], [{"PATH", Bin}]),
            {Code, Output} = collect(Port, <<>>),
            ?assertMatch({?DONE, {match, _}}, {Code, re:run(Output, A)}, Output)
        end
     || Program <- [Tool, filename:join(Bin, "barrel_p2p")]
    ].

the_tool_loads_no_code_from_the_directory_of_its_caller(Config) ->
    _ = start(Config, a, #{}),
    Dir = filename:join(?config(runtime, Config), "a directory"),
    ok = file:make_dir(Dir),
    Modules = lists:append([element(2, application:get_key(App, modules)) || App <- [kernel, stdlib]]),
    [ok = file:write_file(filename:join(Dir, lists:concat([Module, ".beam"])), <<>>) || Module <- Modules],
    Key = lists:duplicate(64, $a),
    ok = file:write_file(filename:join(Dir, "peer.pub"), Key),
    Run = fun(Prelude, Tool, Words) ->
        Script = "cd \"$0\" && " ++ Prelude ++ "exec \"$@\"",
        collect(open(Config, "/bin/sh", ["-c", Script, Dir, Tool | Words]), <<>>)
    end,
    Script = filename:join(code:priv_dir(barrel_p2p), "bin/barrel_p2p"),
    [
        begin
            ?assertEqual(run(Config, Tool, ["ready", "--json"]), Run("", Tool, ["ready", "--json"])),
            ?assertMatch({?DONE, _}, Run("", Tool, ["trust", "add", "peer@host", "peer.pub"]))
        end
     || Tool <- [?config(tool, Config), Script]
    ],
    %% a relative path must not lead into the directory in which the VM has booted
    Remove = "mkdir gone && cd gone && rmdir ../gone && ",
    ?assertMatch({?DONE, _}, Run(Remove, Script, ["ready"])),
    {?USAGE, Output} = Run(Remove, Script, ["trust", "add", "peer@host", "barrel_p2p.app"]),
    ?assertMatch({match, _}, re:run(Output, "there is no such file")).

%%%===================================================================
%%% On nodes
%%%===================================================================

%% Grows with the number of open tool connections.
count_connections() ->
    {links, Linked} = process_info(whereis(barrel_p2p_admin), links),
    lists:sum([length(Served) || Pid <- Linked, is_pid(Pid), Pid =/= whereis(barrel_p2p_sup),
        {links, Served} <- [process_info(Pid, links)]]).

is_accepting(Former) ->
    case whereis(barrel_p2p_admin) of
        undefined ->
            false;
        Pid ->
            Linked = [P || {links, Links} <- [process_info(Pid, links)], P <- Links],
            [] =/= [P || P <- Linked, is_pid(P), P =/= Former, P =/= whereis(barrel_p2p_sup)]
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

start(Config, Name, Options) ->
    Defaults = #{env => [{admin_socket, true}], longnames => true, start_app => true, os_env => environment(Config)},
    Node = cluster:start(?config(cluster, Config), Name, maps:merge(Defaults, Options)),
    %% the server opens its socket after its start
    _ = cluster:call(Node, sys, get_state, [barrel_p2p_admin, ?WAIT_MS]),
    Node.

%% Sends the `monitor' command without starting the tool.
monitor_events(File) ->
    {ok, Socket} = gen_tcp:connect({local, File}, 0, [binary, {packet, 4}, {active, false}]),
    {ok, {barrel_p2p_admin, _, _}} = barrel_p2p_admin_socket:recv(Socket, ?WAIT_MS),
    ok = barrel_p2p_admin_socket:send(Socket, {"monitor", [], 1000}),
    {ok, {event, _}} = barrel_p2p_admin_socket:recv(Socket, ?WAIT_MS),
    Socket.

%% Triggers the check that otherwise runs every 30 seconds.
trigger_file_check(Node) ->
    look = cluster:call(Node, erlang, send, [barrel_p2p_publisher, look]),
    _ = cluster:call(Node, sys, get_state, [barrel_p2p_publisher]),
    _ = cluster:call(Node, sys, get_state, [barrel_p2p_admin]),
    ok.

siblings(Node) ->
    lists:keydelete(barrel_p2p_admin, 1, cluster:call(Node, supervisor, which_children, [barrel_p2p_sup])).

%% Shared by the nodes and the tool.
environment(Config) ->
    [{"XDG_RUNTIME_DIR", ?config(runtime, Config)}, {"TMPDIR", ?config(runtime, Config)}].

sockets(Config) ->
    filelib:wildcard(filename:join([?config(runtime, Config), "barrel_p2p", "*.sock"])).

mode(File) ->
    {ok, #file_info{mode = Mode}} = file:read_file_info(File),
    Mode band 8#777.

assert_command(Config, Words, Code, Expected) ->
    assert_result(run(Config, ?config(tool, Config), Words), Words, Code, Expected).

%% Each run of the escript boots a VM, so the reduced run calls the tool's module in one VM.
assert_commands(Config, Commands) ->
    case prove:is_full() of
        true ->
            [assert_command(Config, Words, Code, Expected) || {Words, Code, Expected} <- Commands];
        false ->
            Cluster = ?config(cluster, Config),
            Vm = cluster:start(Cluster, tool, #{nameless => true, key_in_memory => true, os_env => environment(Config)}),
            [assert_result(cluster:run(Vm, fun execute/1, [Words]), Words, Code, Expected) || {Words, Code, Expected} <- Commands]
    end.

%% Runs in the VM of the tool. Returns the exit code, and both kinds of output.
execute(Words) ->
    {ok, File} = file:open("output", [write, {encoding, unicode}]),
    true = group_leader(File, self()),
    _ = whereis(standard_error) =:= undefined orelse unregister(standard_error),
    true = register(standard_error, File),
    Code = barrel_p2p_cli:execute([unicode:characters_to_list(Word) || Word <- Words]),
    true = unregister(standard_error),
    ok = file:close(File),
    {ok, Output} = file:read_file("output"),
    {Code, unicode:characters_to_list(Output)}.

assert_result({Ended, Output}, Words, Code, Expected) ->
    ?assertEqual({Code, match}, {Ended, re:run(Output, Expected, [{capture, none}, dotall, unicode])}, {Words, Output}).

run(Config, Program, Words) ->
    Port = open(Config, Program, Words),
    collect(Port, <<>>).

open(Config, Program, Words) ->
    open(Config, Program, Words, []).

open(Config, Program, Words, Environment) ->
    %% like a container that sets ERL_FLAGS for its node and has no locale
    Flags = {"ERL_FLAGS", "-name other@127.0.0.1 -proto_dist barrel_p2p"},
    Options = [{args, Words}, {env, [Flags, {"LC_ALL", "C"} | Environment ++ environment(Config)]}, exit_status, stderr_to_stdout, binary],
    open_port({spawn_executable, Program}, Options).

collect(Port, Output) ->
    receive
        {Port, {data, More}} -> collect(Port, <<Output/binary, More/binary>>);
        {Port, {exit_status, Code}} -> {Code, unicode:characters_to_list(Output)}
    after ?WAIT_MS -> error({still_runs, Output})
    end.

await_end(Port) ->
    element(1, collect(Port, <<>>)).

await_output(Port, Expected) ->
    await_output(Port, Expected, <<>>).

await_output(Port, Expected, Output) ->
    case re:run(Output, Expected, [{capture, none}]) of
        match ->
            Output;
        nomatch ->
            receive
                {Port, {data, More}} -> await_output(Port, Expected, <<Output/binary, More/binary>>);
                {Port, {exit_status, Code}} -> error({ended, Code, Output})
            after ?WAIT_MS -> error({missing_output, Expected, Output})
            end
    end.
