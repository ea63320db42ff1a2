%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Runs the Erlang examples of README.md and of docs/, except the tutorials, on a cluster of two nodes.
%%% test/support/test_examples.erl describes how a block is handled. `BARREL_P2P_PAGES' selects pages by wildcards.
-module(manual_SUITE).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([every_example_works/1]).

%% The examples of these pages assume a cluster of one node. The named tests run them with test_examples:run/1.
-define(SINGLE_NODE_PAGES, #{
    "docs/concepts/groups.md" => "test/groups/barrel_p2p_pg_tests.erl",
    "docs/concepts/leadership.md" => "test/coordination/barrel_p2p_leader_tests.erl",
    "docs/concepts/placement.md" => "test/coordination/barrel_p2p_shard_tests.erl",
    "docs/concepts/reminders.md" => "test/coordination/barrel_p2p_reminder_tests.erl"
}).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [every_example_works].

every_example_works(Config) ->
    Dir = ?config(priv_dir, Config),
    Pages = pages(),
    ?assertNotEqual([], Pages),
    {ok, Cluster} = barrel_p2p_test_cluster:start(2, #{dir => filename:join(Dir, "cluster")}),
    Failures = lists:append([run_page(Cluster, Dir, Page) || Page <- Pages]),
    ok = barrel_p2p_test_cluster:stop(Cluster),
    [ct:pal("~ts:~w: ~tP", [Page, Line, Reason, 60]) || {Page, Line, Reason} <- Failures],
    ?assertEqual([], [{Page, Line} || {Page, Line, _} <- Failures]).

pages() ->
    Wildcards = string:lexemes(os:getenv("BARREL_P2P_PAGES", "README.md docs/**/*.md"), " "),
    Pages = lists:append([filelib:wildcard(Wildcard, barrel_p2p_boundary_tests:project_root()) || Wildcard <- Wildcards]),
    [Page || Page <- Pages, not lists:prefix("docs/tutorials/", Page)].

run_page(Cluster, Dir, Page) ->
    [A, B] = barrel_p2p_test_cluster:nodes(Cluster),
    [ok = call(Cluster, Node, start_shell, [Peer]) || {Node, Peer} <- [{A, B}, {B, A}]],
    Failures = run_examples(Cluster, Dir, Page, [mark(Page, Example) || Example <- test_examples:examples(Page)]),
    [ok = call(Cluster, Node, stop_shell, []) || Node <- [A, B]],
    Failures.

mark(Page, Example) ->
    case ?SINGLE_NODE_PAGES of
        #{Page := Test} -> Example#{marks := [{"tested by", Test}]};
        #{} -> Example
    end.

%% Stops at the first failure, because later blocks may depend on the failed one.
run_examples(_Cluster, _Dir, _Page, []) ->
    [];
run_examples(Cluster, Dir, Page, [#{line := Line} = Example | Examples]) ->
    try run_example(Cluster, Dir, test_examples:check(Page, Example), Example) of
        ok -> run_examples(Cluster, Dir, Page, Examples)
    catch
        _:Reason -> [{Page, Line, Reason}]
    end.

run_example(_Cluster, _Dir, done, _Example) ->
    ok;
run_example(Cluster, Dir, {module, Module}, Example) ->
    File = filename:join(Dir, atom_to_list(Module) ++ ".erl"),
    Beam = test_examples:compile(Example, File),
    lists:foreach(
        fun(Node) -> {module, _} = barrel_p2p_test_cluster:call(Cluster, Node, code, load_binary, [Module, File, Beam]) end,
        barrel_p2p_test_cluster:nodes(Cluster)
    );
run_example(Cluster, _Dir, expressions, #{code := Code, marks := Marks}) ->
    [First, Second] = barrel_p2p_test_cluster:nodes(Cluster),
    case lists:keymember("on", 1, Marks) of
        false -> call(Cluster, First, eval, [Code, Marks]);
        true -> call(Cluster, Second, eval, [Code, Marks])
    end.

call(Cluster, Node, Function, Arguments) ->
    barrel_p2p_test_cluster:call(Cluster, Node, test_examples, Function, Arguments).
