%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs the ExUnit tests of `BarrelP2P.EctoStore' and `BarrelP2P.Plug' in integrations/elixir. Those of the
%%% store start a PostgreSQL server. tools/foreign/phoenix.sh tests both modules with the real Ecto and Plug.
-module(ecto_store_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([the_tests_of_the_store_and_the_plug_pass/1]).

-define(TESTS, "test/ecto_store*_test.exs test/plug_test.exs").

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [the_tests_of_the_store_and_the_plug_pass].

the_tests_of_the_store_and_the_plug_pass(Config) ->
    %% The Elixir of another OTP release crashes, and must leave no dump.
    Elixir = test_os:command(["sh", "-c", "mix --version"], [{"ERL_CRASH_DUMP_SECONDS", "0"}]),
    case {Elixir, code:which(pgsql), filelib:wildcard("/usr/lib/postgresql/*/bin/initdb")} of
        {{0, _}, [_ | _], [_ | _]} -> run_tests(cluster:dir(?config(cluster, Config)));
        _ -> {skip, "needs Debian's elixir, postgresql and erlang-p1-pgsql"}
    end.

%% The project of the integration would fetch the library with git.
run_tests(Dir) ->
    Project =
        "defmodule Tests.MixProject do\n"
        "  use Mix.Project\n"
        "  def project, do: [app: :tests, version: \"0.1.0\", prune_code_paths: false,\n"
        "    elixirc_paths: [\"lib\" | if(Mix.env() == :test, do: [\"test/support\"], else: [])]]\n"
        "  def application, do: [extra_applications: [:logger, :barrel_p2p]]\n"
        "end\n",
    ok = file:write_file(filename:join(Dir, "mix.exs"), Project),
    Script =
        "cd \"$0\"; cp -R \"$1/lib\" \"$1/test\" \"$1/.formatter.exs\" .\n"
        "mix format --check-formatted 'lib/**/*.ex' 'test/**/*.{ex,exs}'\n"
        %% without the stand-ins for Ecto and Plug
        "mix compile --warnings-as-errors\n"
        "mix test --warnings-as-errors --include postgres " ?TESTS,
    Source = filename:join(test_os:source_root(), "integrations/elixir"),
    Libraries = filename:dirname(filename:absname(code:lib_dir(barrel_p2p))),
    Table = filename:join(test_os:source_root(), "ct/releases/compat_SUITE_data/509d085/entities.sql"),
    Env = [{"ERL_LIBS", Libraries}, {"HOME", Dir}, {"BARREL_P2P_NIF", test_os:library()}, {"RELEASED_TABLE", Table}],
    {Status, Output} = test_os:command(["sh", "-ec", Script, Dir, Source], Env),
    ct:log("~ts", [Output]),
    ?assertEqual(0, Status, Output),
    ?assertMatch({match, _}, re:run(Output, "\\d+ tests, 0 failures\n", [unicode]), Output).
