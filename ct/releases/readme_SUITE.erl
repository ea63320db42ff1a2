%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Types docs/how-to/first-cluster.md, where README.md leads, into new rebar3 and mix projects, and runs
%%% their releases on three hosts. Each host has its own network namespace, host name, home and run directory.
%%% The nodes also get a directory, and carts in a map. tools/foreign/phoenix.sh runs them without.
%%% The same releases then start without a token, and by the unit of docs/how-to/production.md.
%%%
%%% Only two things differ from a user's machine: git finds the URL of the library in a local
%%% repository, and the native library is that of this test run.
-module(readme_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-import(user_build, [quote/1]).

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([a_rebar3_project_forms_a_cluster/1, a_mix_project_forms_a_cluster/1]).

-define(WAIT_MS, 120000).
-define(URL, "https://github.com/barrel-p2p/barrel_p2p").
-define(HOSTS, [web1, web2, web3]).
%% The hosts have no DNS, so these replace the contacts of the page.
-define(ADDRESSES, ["192.0.2.10", "192.0.2.11", "192.0.2.12"]).

suite() ->
    [{timetrap, {minutes, 20}}].

all() ->
    [a_rebar3_project_forms_a_cluster, a_mix_project_forms_a_cluster].

init_per_testcase(a_rebar3_project_forms_a_cluster = Case, Config) ->
    init_case(Case, "rebar3 version", [{language, "Erlang"} | Config]);
init_per_testcase(a_mix_project_forms_a_cluster = Case, Config) ->
    init_case(Case, "rebar3 version && mix --version", [{language, "Elixir"} | Config]).

init_case(Case, Needed, Config) ->
    case test_os:command(["sh", "-c", Needed], user_build:environment([])) of
        {0, _} -> create_hosts(Case, Config);
        {_, _} -> {skip, "needs a working " ++ Needed}
    end.

%%%===================================================================
%%% Cases
%%%===================================================================

a_rebar3_project_forms_a_cluster(Config) ->
    run(Config, laptop, "cd && rebar3 new release my_app"),
    [Dependency] = blocks("erlang", install_section()),
    replace(Config, "rebar.config", "\\{deps, \\[\\]\\}\\.", Dependency),
    [#{code := Cart} | _] = test_examples:examples("docs/concepts/entities.md"),
    user_build:text(project(Config), "apps/my_app/src/shopping_cart.erl", Cart),
    Child =
        "barrel_p2p_entity:child_spec(#{name => carts, module => shopping_cart, store => {map, carts}})",
    replace(Config, "apps/my_app/src/my_app_sup.erl", "ChildSpecs = \\[\\K", Child),
    Nodes = follow_readme(Config),
    call_remote_entity(Config),
    ?assertEqual("my_app@web3\n", run(Config, web3, "bin/my_app rpc erlang node")),
    use_shell(Config, "bin/my_app remote_console", "{node(), 6 * 7}.", "{my_app@web3,42}"),
    stop_nodes(Config, Nodes),
    follow_unit(Config, "foreground"),
    start_without_token(Config, "foreground", "sed -n 's/^-setcookie //p' releases/*/vm.args").

a_mix_project_forms_a_cluster(Config) ->
    run(Config, laptop, "mix new . --sup"),
    [Dependency] = blocks("elixir", install_section()),
    replace(Config, "mix.exs", "# \\{:dep_from_hexpm.*", Dependency),
    {match, [Cart]} = re:run(read_page("README.md"), "(?ms)^defmodule MyApp.Cart.*?^end$", [{capture, first, list}]),
    user_build:text(project(Config), "lib/cart.ex", Cart),
    replace(Config, "lib/my_app/application.ex", "children = \\[\\K", "{MyApp.Cart, store: {:map, :carts}}"),
    Nodes = follow_readme(Config),
    call_remote_entity(Config),
    revoke_another_token(Config),
    ?assertEqual("my_app@web3\n", run(Config, web3, "bin/my_app rpc 'IO.puts(node())'")),
    use_shell(Config, "bin/my_app remote", "IO.puts(\"#{node()} #{6 * 7}\")", "my_app@web3 42"),
    stop_nodes(Config, Nodes),
    follow_unit(Config, "start"),
    start_without_token(Config, "start", "cat releases/COOKIE").

%%%===================================================================
%%% Steps
%%%===================================================================

%% Returns each host with the port of its node. Only the nodes get the variables of the page.
follow_readme(Config) ->
    [Install, Build, Token, Start, Members] = commands(?config(language, Config)),
    create_repository(Config),
    Homes = [quote(home(Config, Host)) || Host <- ?HOSTS],
    Copy = [["cp -a . ", Home, "/my_app; cp -p ~/my_app.token ", Home, "\n"] || Home <- Homes],
    WithAddresses = string:replace(Token, "web1,web2,web3", lists:join(",", ?ADDRESSES)),
    run(Config, laptop, [Install, Build, WithAddresses, Copy]),
    assert_development(Config, ?config(language, Config)),
    %% No link may lead from a release back into the project.
    ok = file:del_dir_r(project(Config)),
    Nodes = [{Host, start(Config, Host, ["export BARREL_P2P_NODE_DIR=~/my_app.data\n", Start])} || Host <- ?HOSTS],
    [await_output(Config, Host, Members, "(?s)(my_app@web\\d +up.*){3}") || Host <- ?HOSTS],
    [await_output(Config, Host, "bin/barrel_p2p ready", "ready +true") || Host <- ?HOSTS],
    [await_output(Config, Host, "bin/barrel_p2p doctor", "^nothing is wrong") || Host <- ?HOSTS],
    [run(Config, Host, "test -f ~/my_app.data/keys/node.key; test ! -e data") || Host <- ?HOSTS],
    Setting = "bin/barrel_p2p rpc my_app --erlang application get_env '[barrel_p2p, mode]'",
    ?assertEqual("{ok,production}\n", run(Config, web3, Setting)),
    Nodes.

assert_development(Config, "Erlang") ->
    Test = "-module(mode_tests).\n-export([mode_test/0]).\n"
        "mode_test() -> development = barrel_p2p_config:get(mode).\n",
    user_build:text(project(Config), "apps/my_app/test/mode_tests.erl", Test),
    %% the process of the script applies the configuration, and then becomes a server
    Print = "#!/usr/bin/env escript\nmain(_) -> Agent = self(), spawn(fun() -> "
        "sys:get_state(Agent, infinity), io:write({mode, barrel_p2p_config:get(mode)}), halt() end).\n",
    user_build:text(project(Config), "mode.escript", Print),
    %% a shell stops at the end of its input, which this pipe never has
    Output = run(Config, laptop, "rebar3 eunit; mkfifo input; rebar3 shell --script mode.escript <>input"),
    ?assertMatch({match, _}, re:run(Output, "(?s)1 tests, 0 failures.*mode,development", [unicode]), Output);
assert_development(Config, "Elixir") ->
    run(Config, laptop, "mix run -e ':development = :barrel_p2p_config.get(:mode); :ok = MyApp.Cart.call(1, {:add, 2})'"),
    Task = "{:ok, _} = Application.ensure_all_started(:my_app); :task = :barrel_p2p_mode.situation()",
    run(Config, web1, ["bin/my_app eval ", quote(Task)]).

%% The VM of `rpc' learns the revocation from its node, and must not print that.
revoke_another_token(Config) ->
    Authority = [" --authority ", quote(filename:join(home(Config, laptop), "my_app.authority"))],
    run(Config, web3, [
        "bin/barrel_p2p token create --cluster production --contact 192.0.2.10", Authority, " >other\n"
        "id=$(bin/barrel_p2p token show <other | sed -n 's/^id  *//p')\n"
        "bin/barrel_p2p token revoke $id --node my_app", Authority
    ]).

%% Every call must succeed. They continue with new keys until one is not on web3 itself.
call_remote_entity(Config) ->
    Rpc = "bin/barrel_p2p rpc my_app --erlang --timeout 60 ",
    Script = [
        "ok = barrel_p2p_entity:call(carts, Key = make_ref(), {add, tea}, 30000),"
        "node(barrel_p2p_entity:whereis(carts, Key))."
    ],
    user_build:text(home(Config, web3), "call.script", Script),
    Arguments = io_lib:format("~0tp", [[filename:join(home(Config, web3), "call.script")]]),
    case run(Config, web3, [Rpc, "file script ", quote(Arguments)]) of
        "{ok,my_app@web3}\n" -> call_remote_entity(Config);
        Output -> ?assertMatch({match, _}, re:run(Output, "^\\{ok,my_app@web[12]\\}$"), Output)
    end.

use_shell(Config, Command, Input, Answer) ->
    %% the shell must end with its terminal, also under nohup
    Terminal = start(Config, web3, ["exec env --default-signal=HUP script -qec ", quote(Command), " /dev/null"]),
    await_text(Terminal, "(my_app@web3)1>", <<>>),
    true = port_command(Terminal, [Input, "\n"]),
    await_text(Terminal, Answer, <<>>),
    user_build:kill(Terminal).

stop_nodes(Config, Nodes) ->
    lists:foreach(fun({Host, Port}) -> stop_node(Config, Host, Port) end, Nodes).

stop_node(Config, Host, Port) ->
    run(Config, Host, "bin/my_app stop"),
    await_exit(Host, Port).

await_exit(Host, Port) ->
    receive
        {Port, {exit_status, Status}} -> ?assertEqual(0, Status)
    after ?WAIT_MS -> error({still_running, Host})
    end.

%% Runs the commands as systemd does: as another user, and with only the variables of the unit.
follow_unit(Config, Command) ->
    Root = filename:join(?config(homes, Config), "service"),
    Page = user_build:read(filename:join(test_os:source_root(), "docs/how-to/production.md")),
    Unit = re:replace(blocks("ini", Page), "/(srv|etc|var)/", [Root, "&"], [global]),
    [?assertMatch([_], unit_values(Key, Unit)) || Key <- ["After", "User", "Restart", "WantedBy"]],
    Home = [Root, "/var/lib/", unit_values("StateDirectory", Unit)],
    run(Config, web3, [
        "chmod 711 ~/..; mkdir -p ", Root, "/srv ", Home, "; cp -a . ", Root, "/srv/my_app\n"
        "install -D -m 600 ~/my_app.token ", Root, "/etc/my_app/token; chown -R 65534 ", Root
    ]),
    AsUser = [
        "cd ", unit_values("WorkingDirectory", Unit), "\n"
        "exec setpriv --reuid 65534 --regid 65534 --clear-groups "
        "env -i PATH=/usr/bin:/bin HOME=", Home, " TMPDIR=", Root, " "
    ],
    AsService = [AsUser, [[Variable, " "] || Variable <- unit_values("Environment", Unit)]],
    Start = string:replace(unit_values("ExecStart", Unit), "foreground", Command),
    Port = start(Config, web3, [AsService, Start]),
    Tool = [AsUser, Root, "/srv/my_app/bin/barrel_p2p "],
    %% The directory is empty, and the contacts have stopped.
    await_output(Config, web3, ["(", Tool, "ready) || true"], "waits for its contacts.*force-start"),
    run(Config, web3, [Tool, "force-start"]),
    await_output(Config, web3, [Tool, "ready"], "ready +true"),
    PrintPid = ["LANG=C.UTF-8 TMPDIR=", Root, " ", Root, "/srv/my_app/bin/my_app pid"],
    {os_pid, MainPid} = erlang:port_info(Port, os_pid),
    ?assertEqual({MainPid, "\n"}, string:to_integer(run(Config, web3, [AsUser, PrintPid]))),
    ?assertMatch({1, _}, try_run(Config, web3, PrintPid), "another user has no access"),
    run(Config, web3, [AsService, unit_values("ExecStop", Unit)]),
    run(Config, web3, ["kill -TERM ", integer_to_list(MainPid)]),
    await_exit(web3, Port).

unit_values(Key, Unit) ->
    {match, Values} = re:run(Unit, ["(?m)^", Key, "=-?(.*)"], [global, {capture, [1], list}]),
    lists:append(Values).

%% The cookie of the release shows that only the cookie keeps the other host out.
start_without_token(Config, Command, PrintCookie) ->
    Single = "ERL_FLAGS='-barrel_p2p min_members 1' ",
    Refusals = [
        {"BARREL_P2P_TOKEN=", "BARREL_P2P_TOKEN is set and empty"},
        {"", "no token with contacts"},
        {Single, "it has no node_dir"},
        {[Single, "BARREL_P2P_NODE_DIR=~/link/state"], "is inside its release"}
    ],
    run(Config, web1, "ln -s my_app/releases ~/link; rm -r ~/my_app.data"),
    [
        await_output(Config, web1, ["rm -rf data; ! ", Variables, " bin/my_app ", Command], Cause)
     || {Variables, Cause} <- Refusals
    ],
    Page = user_build:read(filename:join(test_os:source_root(), "docs/how-to/install.md")),
    {match, [FirstTry]} = re:run(Page, [".*my_app.try .* ", Command], [{capture, first, list}]),
    Port = start(Config, web1, FirstTry),
    await_output(Config, web1, "bin/barrel_p2p ready", "ready +true"),
    ?assertEqual("pang", ping_web1(Config, "my_app_cookie")),
    ?assertEqual("pong", ping_web1(Config, ["\"$(", PrintCookie, ")\""])),
    stop_node(Config, web1, Port).

ping_web1(Config, Cookie) ->
    run(Config, web2, [
        "erl -noinput -pa lib/barrel_p2p-*/ebin -args_file lib/barrel_p2p-*/priv/barrel_p2p.args "
        "-sname other -dist_listen false -kernel logger_level none -setcookie ", Cookie,
        " -barrel_p2p contact_nodes '[{my_app@web1, {{192,0,2,10}, 9100}}]' "
        "-eval 'io:write(net_adm:ping(my_app@web1)), halt()'"
    ]).

%%%===================================================================
%%% The pages and the project
%%%===================================================================

read_page(Page) ->
    user_build:read(filename:join(test_os:source_root(), Page)).

install_section() ->
    Page = read_page("docs/how-to/first-cluster.md"),
    {match, [Section]} = re:run(Page, "(?ms)^## 1\\. (.*?)^## Platforms", [{capture, [1], binary}]),
    Section.

blocks(Language, Text) ->
    Pattern = ["(?ms)^```", Language, "\n(.*?)^```"],
    {match, Blocks} = re:run(Text, Pattern, [global, {capture, [1], list}]),
    lists:append(Blocks).

%% A comment marks each block that is for only one language.
commands(Language) ->
    [Other] = ["Erlang", "Elixir"] -- [Language],
    [Block || Block <- blocks("sh", install_section()), not lists:prefix("# " ++ Other, Block)].

project(Config) ->
    filename:join(home(Config, laptop), "my_app").

replace(Config, File, Pattern, Text) ->
    Old = user_build:read(filename:join(project(Config), File)),
    New = re:replace(Old, Pattern, Text, [{return, binary}]),
    ?assertNotEqual(Old, New),
    user_build:text(project(Config), File, New).

create_repository(Config) ->
    run(Config, laptop, [
        "cd ", quote(user_build:unpack_package(Config)), "\n"
        "git init -q -b main; git add .\n"
        "git -c user.name=test -c user.email=test@example.com commit -q -m package\n"
        "git config --global \"url.file://$PWD.insteadOf\" " ?URL
    ]).

%%%===================================================================
%%% Hosts
%%%===================================================================

%% The homes have short paths, because those of sockets have a length limit.
create_hosts(Case, Config) ->
    case netns:create_lan(Config, [laptop | ?HOSTS]) of
        {ok, Machines} ->
            Homes = string:trim(os:cmd("mktemp -d /tmp/bp2p.XXXXXX")),
            ok = suite_hook:on_exit(Config, fun() -> file:del_dir_r(Homes) end),
            [
                netns:ip(Machines, Host, ["addr", "add", Address ++ "/24", "dev", netns:interface(switch)])
             || {Host, Address} <- lists:zip(?HOSTS, ?ADDRESSES)
            ],
            [
                test_os:command(["mkdir", "-p", "-m", "700", filename:join([Homes, Host, Dir])])
             || Host <- [laptop | ?HOSTS], Dir <- ["run", "my_app"]
            ],
            user_build:make_dir(Case, [{machines, Machines}, {homes, Homes} | Config]);
        {error, Why} ->
            {skip, Why}
    end.

home(Config, Host) ->
    filename:join(?config(homes, Config), Host).

%% The arguments of `ip' that run a script in ~/my_app of a host.
on_host(Config, Host, Script) ->
    Prelude = ["echo ", atom_to_list(Host), " >/proc/sys/kernel/hostname; cd ~/my_app\n"],
    Namespace = maps:get(Host, ?config(machines, Config)),
    Text = unicode:characters_to_list([Prelude, Script]),
    ["netns", "exec", Namespace, "unshare", "--uts", "bash", "-ec", Text].

environment(Config, Host) ->
    Run = filename:join(home(Config, Host), "run"),
    [
        {"HOME", home(Config, Host)},
        {"XDG_RUNTIME_DIR", Run},
        {"TMPDIR", Run},
        {"LC_ALL", "C.UTF-8"},
        {"TERM", "xterm"},
        {"SHELL", "/bin/sh"},
        {"MIX_ENV", false},
        {"MIX_REBAR3", os:find_executable("rebar3")},
        {"BARREL_P2P_PREBUILT", test_os:library()}
    ].

run(Config, Host, Script) ->
    {0, Output} = try_run(Config, Host, Script),
    Output.

try_run(Config, Host, Script) ->
    Words = [test_os:executable("ip") | on_host(Config, Host, Script)],
    Command = lists:append(lists:join(" ", lists:map(fun user_build:quote/1, Words))),
    user_build:command(Config, home(Config, Host), Command, environment(Config, Host)).

%% The program of a port leads a process group, which includes the VM of a release.
start(Config, Host, Script) ->
    Port = open_port({spawn_executable, test_os:executable("ip")}, [
        {args, on_host(Config, Host, Script)},
        {env, user_build:environment(environment(Config, Host))},
        exit_status,
        stderr_to_stdout,
        binary
    ]),
    {os_pid, Pid} = erlang:port_info(Port, os_pid),
    ok = suite_hook:on_exit(Config, fun() -> os:cmd("kill -9 -" ++ integer_to_list(Pid)) end),
    Port.

await_output(Config, Host, Script, Pattern) ->
    await_output(Config, Host, Script, Pattern, erlang:monotonic_time(millisecond) + ?WAIT_MS).

%% The messages of a failure have the output of the nodes.
await_output(Config, Host, Script, Pattern, Deadline) ->
    {Status, Output} = try_run(Config, Host, Script),
    case {Status, re:run(Output, Pattern, [unicode]), erlang:monotonic_time(millisecond)} of
        {0, {match, _}, _} -> ok;
        {_, _, Now} when Now < Deadline -> await_output(Config, Host, Script, Pattern, Deadline);
        _ -> error({missing, Pattern, Host, Output, process_info(self(), messages)})
    end.

await_text(Port, Text, Seen) ->
    case string:find(Seen, Text) of
        nomatch ->
            receive
                {Port, {data, More}} -> await_text(Port, Text, <<Seen/binary, More/binary>>);
                {Port, {exit_status, _}} -> error({missing, Text, Seen})
            after ?WAIT_MS -> error({missing, Text, Seen})
            end;
        _ ->
            ok
    end.
