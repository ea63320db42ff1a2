%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Builds the shop of the manual as a new project, and runs the tests that the manual has for it.
%%%
%%% Without `ra' the carts use the map store. tools/foreign/raft.sh runs this suite with `ra'.
-module(testing_page_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([the_erlang_sample_passes_in_rebar3/1, the_elixir_samples_pass_in_mix/1]).

-define(PAGE, "docs/how-to/test-your-application.md").
-define(ENTITIES, "docs/concepts/entities.md").
-define(JOBS, "docs/concepts/jobs.md").
-define(INSTALLED,
    "config :barrel_p2p, mode: if(config_env() in [:dev, :test], do: :development, else: :production)\n"
).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [the_erlang_sample_passes_in_rebar3, the_elixir_samples_pass_in_mix].

the_erlang_sample_passes_in_rebar3(Config) ->
    Resource =
        "{application, my_app, [{vsn, \"1\"}, {mod, {my_app_app, []}}, {applications, [barrel_p2p]}]}.",
    Application =
        "-module(my_app_app).\n"
        "-export([start/2, stop/1]).\n"
        "start(_, _) -> my_app_sup:start_link().\n"
        "stop(_) -> ok.\n",
    Supervisor = sample(?ENTITIES, "-module(my_app_sup)"),
    Report = sample(?JOBS, "-module(sales_report)"),
    Files = [
        {"rebar.config", ""},
        {"config/test.config", sample(?PAGE, "[\n")},
        {"src/my_app.app.src", Resource},
        {"src/my_app_app.erl", Application},
        {"src/my_app_sup.erl", replace(Supervisor, "\\{ok, .*", sample(?JOBS, "Workers ="))},
        {"src/shopping_cart.erl", sample(?ENTITIES, "-module(shopping_cart)")},
        {"src/sales_report.erl", replace(Report, "(?s)worker\\(\\).*", sample(?JOBS, "worker()"))},
        {"test/my_app_tests.erl", sample(?PAGE, "-module(my_app_tests)")},
        {"test/my_app_cluster_tests.erl", sample(?PAGE, "-module(my_app_cluster_tests)")}
    ],
    run_project(Config, Files, "rebar3", "eunit --sys_config config/test.config", "3 tests, 0 failures").

the_elixir_samples_pass_in_mix(Config) ->
    Project =
        "defmodule MyApp.MixProject do\n"
        "  use Mix.Project\n"
        "  def project, do: [app: :my_app, version: \"0.1.0\", prune_code_paths: false]\n"
        "  def application, do: [mod: {MyApp.Application, []}, extra_applications: [:logger, :barrel_p2p]]\n"
        "end\n",
    BeginsEmpty =
        "for round <- 1..3 do\n"
        "  test \"cart #{round} begins empty\" do\n"
        "    :ok = :barrel_p2p_shard_children.discard_state(:rooms, :all)\n"
        "    :ok = :barrel_p2p.delete_map(:room_states)\n"
        "    start_supervised!({MyApp.Cart, name: :rooms, store: {:map, :room_states}})\n"
        "    for name <- [:carts, :rooms] do\n"
        "      :ok = :barrel_p2p_entity.call(name, \"ada\", {:add, :tea}, 30_000)\n"
        "      assert :barrel_p2p_entity.call(name, \"ada\", :items, 30_000) == [:tea]\n"
        "    end\n"
        "  end\n"
        "end\n",
    Calls = [sample(?ENTITIES, ":ok = MyApp.Cart"), sample(?JOBS, ":ok = MyApp.Report")],
    MoreTests = [BeginsEmpty, "test \"the calls of the pages\" do\n", Calls, "end"],
    HasConfiguration =
        "test \"the nodes have the configuration\" do\n"
        "  {:ok, cluster} = Cluster.start(1, profile: :drop_in, applications: [:my_app])\n"
        "  [node] = Cluster.nodes(cluster)\n"
        "  assert Cluster.call(cluster, node, Application, :get_env, [:my_app, :size]) == 3\n"
        "  assert Cluster.call(cluster, node, Application, :get_env, [:barrel_p2p, :mode]) == :production\n"
        "  Cluster.stop(cluster)\n"
        "end",
    Settings = [sample(?ENTITIES, "config :my_app"), sample(?PAGE, "if config_env()")],
    Application = sample(?ENTITIES, "defmodule MyApp.Application"),
    Report = sample(?JOBS, "defmodule MyApp.Report"),
    Files = [
        {"mix.exs", Project},
        {"config/config.exs", ["import Config\n", Settings]},
        {"config/runtime.exs", "import Config\nconfig :my_app, size: 3\n" ?INSTALLED},
        {"lib/application.ex", replace(Application, "Supervisor.start.*", sample(?JOBS, "workers ="))},
        {"lib/cart.ex", sample(?ENTITIES, "defmodule MyApp.Cart")},
        {"lib/report.ex", replace(Report, "(?s)def worker.*? end", sample(?JOBS, "def worker"))},
        {"test/test_helper.exs", "ExUnit.start()\n"},
        {"test/cluster_test.exs", extend(sample(?PAGE, "defmodule MyApp.ClusterTest"), HasConfiguration)},
        {"test/shop_test.exs", extend(sample(?PAGE, "defmodule MyApp.ShopTest"), MoreTests)}
    ],
    run_project(Config, Files, "mix", "test --warnings-as-errors", "8 tests, 0 failures").

run_project(Config, Files, Tool, Arguments, Summary) ->
    Dir = cluster:dir(?config(cluster, Config)),
    [write_file(filename:join(Dir, Name), adapt_store(Text)) || {Name, Text} <- Files],
    Own = filename:dirname(filename:absname(code:lib_dir(barrel_p2p))),
    Libraries = Own ++ ":" ++ os:getenv("RA_LIBS", ""),
    Env = [{"ERL_LIBS", Libraries}, {"HOME", Dir}, {"BARREL_P2P_NIF", test_os:library()}],
    Script = "cd \"$0\" && " ++ Tool ++ " " ++ Arguments,
    %% A tool of another OTP release crashes, and must leave no dump in the directory of the cluster.
    case test_os:command(["sh", "-c", Tool ++ " --version"], [{"ERL_CRASH_DUMP_SECONDS", "0"} | Env]) of
        {0, _} ->
            {Status, Output} = test_os:command(["sh", "-c", Script, Dir], Env),
            ct:log("~ts", [Output]),
            ?assertEqual(0, Status, Output),
            ?assertNotEqual(nomatch, string:find(Output, Summary), Output);
        {_, _} ->
            {skip, "needs " ++ Tool ++ " for this release of OTP"}
    end.

%% A map needs no group, and does not refuse the update on the node that is cut off.
adapt_store(Code) ->
    case os:getenv("RA_LIBS") of
        false ->
            Rest = re:replace(Code, ".*(barrel_p2p_raft|Servers =|coffee).*\n", "", [global]),
            re:replace(Rest, "raft(, :?)shop", "map\\1cart_states");
        _ ->
            Code
    end.

replace(Code, Pattern, Replacement) ->
    [Before, After] = re:split(Code, Pattern),
    [Before, Replacement, After].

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
