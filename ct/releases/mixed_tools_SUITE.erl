%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The tool and the remote shell of the previous release work with a current node, and the reverse.
%%% `make compat' runs the suite.
-module(mixed_tools_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0, init_per_suite/1, end_per_suite/1]).
-export([init_per_group/2, end_per_group/2, init_per_testcase/2]).
%% Cases
-export([
    the_tool_and_its_shell_connect/1,
    the_tool_connects_with_a_token/1,
    a_remote_shell_connects/1,
    each_tool_version_works_with_each_node_version/1
]).

-define(WAIT_MS, 60000).
-define(READING_COMMANDS, [
    "status", "members", "views", "services", "groups", "leaders", "rings", "entities", "reminders",
    "queues", "maps", "streams", "trust list", "identity show", "losses", "jobs", "jobs schedules", "raft"
]).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [{group, previous_client}, {group, current_client}, each_tool_version_works_with_each_node_version].

groups() ->
    Cases = [the_tool_and_its_shell_connect, the_tool_connects_with_a_token, a_remote_shell_connects],
    [{previous_client, [], Cases}, {current_client, [], Cases}].

init_per_suite(Config) ->
    compat_nodes:skip_without_previous(Config).

end_per_suite(_Config) ->
    ok.

init_per_group(previous_client, Config) ->
    [{client, compat_nodes:library(previous)}, {node, compat_nodes:new()} | Config];
init_per_group(current_client, Config) ->
    [{client, compat_nodes:library(current)}, {node, compat_nodes:previous()} | Config].

end_per_group(_Group, _Config) ->
    ok.

init_per_testcase(_Case, Config) ->
    token_cluster:init(Config).

%%%===================================================================
%%% A client of one version, and a node of the other
%%%===================================================================

the_tool_and_its_shell_connect(Config) ->
    Node = start(Config, [], []),
    Tool = tool(Config),
    Env = token_cluster:environment(Config, []),
    ?assertMatch({0, _}, test_os:command([Tool, "status", "--node", "a"], Env)),
    assert_shell([Tool, "--node", "a", "remsh", atom_to_list(Node)], Env, Node),
    assert_never_refused(Node).

%% With a token, the tool is a client of the carrier, and needs no socket of the node.
the_tool_connects_with_a_token(Config) ->
    Token = [{"BARREL_P2P_TOKEN", token_cluster:create([{ports, []} | Config], [])}],
    [Port | _] = token_cluster:ports(Config),
    Node = start(Config, [{admin_socket, false}, {listen_port, Port}], Token),
    Address = lists:concat([Node, ":", Port]),
    Tool = tool(Config),
    Env = token_cluster:environment(Config, Token),
    {Code, Output} = test_os:command([Tool, "members", "--node", Address], Env),
    ?assertMatch({0, [_ | _]}, {Code, string:find(Output, atom_to_list(Node))}, Output),
    assert_shell([Tool, "remsh", Address], Env, Node),
    assert_never_refused(Node).

%% A shell with a name is a visible node, which the other one tries to join.
a_remote_shell_connects(Config) ->
    Cluster = ?config(cluster, Config),
    Node = start(Config, [{join_connected, true}], []),
    Client = #{library => ?config(client, Config), longnames => true},
    Open = fun(Options) ->
        Arguments = cluster:arguments(Cluster, shell, maps:merge(Client, Options)),
        Command = [cluster:erl(#{}), "-remsh", atom_to_list(Node) | Arguments],
        {Program, Before} = cluster:in_directory(cluster:dir(Cluster), hd(Command)),
        assert_shell([Program | Before ++ tl(Command)], [], Node)
    end,
    lists:foreach(Open, [#{hidden => true, listen => false}, #{}]),
    assert_never_refused(Node).

tool(Config) ->
    filename:join([?config(client, Config), "priv", "bin", "barrel_p2p"]).

assert_shell(Command, Env, Node) ->
    Answer = "{shell,'" ++ atom_to_list(Node) ++ "'}",
    Dialogue = [{"1> ", "{shell, node()}.\r"}, {Answer, "\x07"}, {"--> ", "q\r"}],
    ?assertMatch({0, [], _}, test_os:converse(Command, [{"TERM", "xterm"} | Env], Dialogue, ?WAIT_MS)).

start(Config, Env, Variables) ->
    cluster:start(?config(cluster, Config), a, (?config(node, Config))#{
        env => Env ++ [{admin_socket, true}],
        os_env => token_cluster:environment(Config, Variables)
    }).

assert_never_refused(Node) ->
    ?assertEqual([], lists:filter(cluster:has_text(["pass through"]), cluster:logs(Node))).

%%%===================================================================
%%% The output
%%%===================================================================

%% Programs read the tool's JSON, so no field may disappear.
each_tool_version_works_with_each_node_version(Config) ->
    Cluster = ?config(cluster, Config),
    Env = token_cluster:environment(Config, []),
    Options = #{env => [{admin_socket, true}], os_env => Env},
    OldTool = compat_nodes:pack_tool(Config, previous),
    NewTool = compat_nodes:pack_tool(Config, current),
    Old = start_pair(Cluster, [a, b], maps:merge(compat_nodes:previous(), Options)),
    New = start_pair(Cluster, [c, d], maps:merge(compat_nodes:new(), Options)),
    Fields = fun(Tool, Node, Command) ->
        Words = string:lexemes(Command, " ") ++ ["--json", "--node", atom_to_list(Node)],
        {0, Output} = test_os:command(["escript", Tool | Words], Env),
        case re:run(Output, "\"([a-z_]+)\":", [global, {capture, all_but_first, list}]) of
            {match, Found} -> lists:usort(lists:append(Found));
            nomatch -> []
        end
    end,
    Pairs = [{old_asks_new, OldTool, New}, {new_asks_old, NewTool, Old}, {new, NewTool, New}],
    Compare = fun(Command) ->
        Expected = Fields(OldTool, Old, Command),
        Missing = [{Name, Field} || {Name, Tool, Node} <- Pairs, Field <- Expected -- Fields(Tool, Node, Command)],
        ?assertEqual({Command, []}, {Command, Missing})
    end,
    lists:foreach(Compare, ?READING_COMMANDS).

%% Starts two members that have something to show for the commands. Returns the first.
start_pair(Cluster, Names, Options) ->
    [First, Second] = Nodes = [cluster:start(Cluster, Name, Options) || Name <- Names],
    ok = cluster:call(First, barrel_p2p, join, [Second, #{await => ?WAIT_MS}]),
    compat_nodes:await_members(Nodes),
    Fill = fun(Node) ->
        yes = cluster:run(Node, fun compat_nodes:squares/0),
        {ok, _} = cluster:call(Node, barrel_p2p, new_map, [shared]),
        ok = compat_callbacks:start_entities(Node, carts, memory),
        ok = compat_callbacks:start_worker(Node, work, #{})
    end,
    lists:foreach(Fill, Nodes),
    cluster:await(First, fun() -> length(barrel_p2p:list_services()) =:= 2 end, ?WAIT_MS),
    First.
