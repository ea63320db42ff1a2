%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs the samples of docs/how-to/test-your-application.md as the tests of new projects.
-module(testing_page_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([the_erlang_sample_passes_in_rebar3/1, the_elixir_samples_pass_in_mix/1]).

-define(PAGE, "docs/how-to/test-your-application.md").
-define(INSTALLED, "config :barrel_p2p, min_members: :majority\n").

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [the_erlang_sample_passes_in_rebar3, the_elixir_samples_pass_in_mix].

the_erlang_sample_passes_in_rebar3(Config) ->
    Files = [
        {"rebar.config", ""},
        {"src/my_app.app.src", "{application, my_app, [{vsn, \"1\"}, {applications, [barrel_p2p]}]}."},
        {"config/sys.config", sample(?PAGE, "[{barrel_p2p,")},
        {"test/my_app_cluster_tests.erl", sample(?PAGE, "-module(my_app_cluster_tests)")}
    ],
    run_project(Config, Files, "rebar3", "eunit --sys_config config/sys.config", "1 tests, 0 failures").

the_elixir_samples_pass_in_mix(Config) ->
    Project =
        "defmodule MyApp.MixProject do\n"
        "  use Mix.Project\n"
        "  def project, do: [app: :my_app, version: \"0.1.0\", prune_code_paths: false]\n"
        "  def application, do: [extra_applications: [:logger, :barrel_p2p]]\n"
        "end\n",
    Items = "def handle_call(:items, _from, items), do: {:reply, items, items}",
    BeginsEmpty =
        "for round <- 1..3 do\n"
        "  test \"cart #{round} begins empty\" do\n"
        "    :ok = Cart.call(\"ada\", {:add, :tea})\n"
        "    assert Cart.call(\"ada\", :items) == [:tea]\n"
        "  end\n"
        "end",
    HasConfiguration =
        "test \"the nodes have the configuration\" do\n"
        "  {:ok, cluster} = Cluster.start(1, profile: :drop_in, applications: [:my_app])\n"
        "  [node] = Cluster.nodes(cluster)\n"
        "  assert Cluster.call(cluster, node, Application, :get_env, [:my_app, :size]) == 3\n"
        "  assert Cluster.call(cluster, node, Application, :get_env, [:barrel_p2p, :min_members]) == :majority\n"
        "  Cluster.stop(cluster)\n"
        "end",
    Files = [
        {"mix.exs", Project},
        {"config/config.exs", ["import Config\n", sample(?PAGE, "config :barrel_p2p")]},
        {"config/runtime.exs", "import Config\nconfig :my_app, size: 3\n" ?INSTALLED},
        {"lib/cart.ex", extend(sample("README.md", "defmodule Cart do"), Items)},
        {"test/test_helper.exs", "ExUnit.start()\n"},
        {"test/cluster_test.exs", extend(sample(?PAGE, "defmodule MyApp.ClusterTest"), HasConfiguration)},
        {"test/cart_test.exs", extend(sample(?PAGE, "defmodule CartTest"), BeginsEmpty)}
    ],
    run_project(Config, Files, "mix", "test --warnings-as-errors", "6 tests, 0 failures").

run_project(Config, Files, Tool, Arguments, Summary) ->
    Dir = cluster:dir(?config(cluster, Config)),
    lists:foreach(fun({Name, Text}) -> write_file(filename:join(Dir, Name), Text) end, Files),
    Libraries = filename:dirname(filename:absname(code:lib_dir(barrel_p2p))),
    Env = [{"ERL_LIBS", Libraries}, {"HOME", Dir}, {"BARREL_P2P_NIF", test_os:library()}],
    Run = fun(Words) -> test_os:command(["sh", "-c", "cd \"$0\" && " ++ Tool ++ " " ++ Words, Dir], Env) end,
    case Run("--version") of
        {0, _} ->
            {Status, Output} = Run(Arguments),
            ct:log("~ts", [Output]),
            ?assertEqual(0, Status, Output),
            ?assertNotEqual(nomatch, string:find(Output, Summary), Output);
        {_, _} ->
            {skip, "needs " ++ Tool ++ " for this release of OTP"}
    end.

write_file(File, Text) ->
    ok = filelib:ensure_dir(File),
    ok = file:write_file(File, Text).

%% Returns the fenced block that begins with `Start'.
sample(Page, Start) ->
    {ok, Text} = file:read_file(filename:join(test_os:source_root(), Page)),
    Pattern = ["```\\w+\n(\\Q", Start, "\\E.*?)```"],
    {match, [Block]} = re:run(Text, Pattern, [dotall, {capture, [1], binary}]),
    Block.

%% Returns the first Elixir module of a block, with more code at its end.
extend(Block, Code) ->
    [Module, _] = string:split(Block, "\nend\n"),
    [Module, "\n", Code, "\nend\n"].
