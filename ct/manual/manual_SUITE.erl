%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Runs the Erlang examples of README.md, of docs/ except the tutorials, and of the headers of the
%%% public modules, on two nodes with the flags and the settings that the installer writes.
%%% test/support/test_examples.erl describes how a block is handled. `BARREL_P2P_PAGES' selects pages by wildcards.
%%% Another case follows docs/how-to/backup.md.
-module(manual_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([every_example_works/1, a_backup_restores_what_its_page_says/1]).
%% On the nodes
-export([has_prices/1]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [every_example_works, a_backup_restores_what_its_page_says].

every_example_works(Config) ->
    Dir = ?config(priv_dir, Config),
    Pages = pages(),
    ?assertNotEqual([], Pages),
    Cluster = start_cluster("cluster", [], Config),
    Failures = lists:append([run_page(Cluster, Dir, Page) || Page <- Pages]),
    ok = barrel_p2p_test_cluster:stop(Cluster),
    [ct:pal("~ts:~w: ~tP", [Page, Line, Reason, 60]) || {Page, Line, Reason} <- Failures],
    ?assertEqual([], [{Page, Line} || {Page, Line, _} <- Failures]).

start_cluster(Name, Env, Config) ->
    {ok, Cluster} = barrel_p2p_test_cluster:start(2, #{
        profile => drop_in,
        dir => filename:join(?config(priv_dir, Config), Name),
        env => [{mode, production} | Env] ++ cluster:failure_timeouts(Config)
    }),
    Cluster.

pages() ->
    Wildcards =
        case os:getenv("BARREL_P2P_PAGES") of
            false -> ["README.md", "docs/**/*.md" | module_pages()];
            Selected -> string:lexemes(Selected, " ")
        end,
    Pages = lists:append([filelib:wildcard(Wildcard, test_os:source_root()) || Wildcard <- Wildcards]),
    [Page || Page <- Pages, not lists:prefix("docs/tutorials/", Page)].

%% The example of barrel_p2p_test_cluster needs an application of the reader.
module_pages() ->
    Modules = test_examples:public_modules() -- [barrel_p2p_test_cluster],
    [test_examples:source(Module) || Module <- Modules].

run_page(Cluster, Dir, Page) ->
    [A, B] = barrel_p2p_test_cluster:nodes(Cluster),
    [ok = call(Cluster, Node, start_shell, [Peer]) || {Node, Peer} <- [{A, B}, {B, A}]],
    Failures = run_examples(Cluster, Dir, Page, test_examples:examples(Page)),
    [ok = call(Cluster, Node, stop_shell, []) || Node <- [A, B]],
    Failures.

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
    Nodes =
        case proplists:get_value("on", Marks) of
            undefined -> [First];
            "peer" -> [Second];
            "each" -> [First, Second];
            Expression -> [call(Cluster, First, eval, [Expression, []])]
        end,
    lists:foreach(fun(Node) -> call(Cluster, Node, eval, [Code, Marks]) end, Nodes).

call(Cluster, Node, Function, Arguments) ->
    barrel_p2p_test_cluster:call(Cluster, Node, test_examples, Function, Arguments).

%%%===================================================================
%%% docs/how-to/backup.md
%%%===================================================================

a_backup_restores_what_its_page_says(Config) ->
    Cluster = start_cluster("backup", [{replicated_maps, [{prices, #{persist => true}}]}], Config),
    [A, B] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Write = fun(Node, Function, Arguments) ->
        ok = barrel_p2p_test_cluster:call(Cluster, Node, barrel_p2p, Function, [prices | Arguments])
    end,
    Write(A, map_put, [tea, 1]),
    Write(B, map_put, [rum, 2]),
    await_prices(Cluster, [{rum, 2}, {tea, 1}]),
    [while_stopped(Cluster, [Node], "(umask") || Node <- Nodes],
    %% the loss of one node: its peer has pinned its key, and has its later writes
    Write(A, map_put, [milk, 3]),
    Write(B, map_remove, [tea]),
    await_prices(Cluster, [{milk, 3}, {rum, 2}]),
    while_stopped(Cluster, [A], "rm -r"),
    await_prices(Cluster, [{milk, 3}, {rum, 2}]),
    %% the loss of all nodes, or a wrong write
    while_stopped(Cluster, Nodes, "rm -r"),
    await_prices(Cluster, [{rum, 2}, {tea, 1}]),
    Write(B, map_put, [milk, 4]),
    await_prices(Cluster, [{milk, 4}, {rum, 2}, {tea, 1}]),
    ok = barrel_p2p_test_cluster:stop(Cluster).

%% Stops the nodes, runs for each the command of the page that begins with `Prefix', and starts them again.
while_stopped(Cluster, Nodes, Prefix) ->
    {ok, Page} = file:read_file(filename:join(test_os:source_root(), "docs/how-to/backup.md")),
    {match, [Line]} = re:run(Page, ["^\\Q", Prefix, "\\E.*$"], [multiline, {capture, first, list}]),
    ok = barrel_p2p_test_cluster:stop_node(Cluster, Nodes),
    lists:foreach(
        fun(Node) ->
            Name = atom_to_list(Node),
            InCluster = string:replace(Line, "/var/lib/my_app", "disks", all),
            %% no command may leave the directory of the cluster
            nomatch = string:find(InCluster, " /"),
            OfNode = string:replace(InCluster, "node", Name),
            Command = string:replace(OfNode, "a.tgz", Name ++ ".tgz"),
            Script = lists:flatten(["cd \"$0\" && ", Command]),
            ?assertMatch({0, _}, test_os:command(["sh", "-c", Script, barrel_p2p_test_cluster:dir(Cluster)], []))
        end,
        Nodes
    ),
    ok = barrel_p2p_test_cluster:restart_node(Cluster, Nodes),
    ok = barrel_p2p_test_cluster:await_members(Cluster, ?WAIT_MS).

await_prices(Cluster, Prices) ->
    [
        ?assertEqual(ok, barrel_p2p_test_cluster:await(Cluster, Node, {?MODULE, has_prices, [Prices]}, ?WAIT_MS))
     || Node <- barrel_p2p_test_cluster:nodes(Cluster)
    ].

has_prices(Prices) ->
    lists:sort(barrel_p2p:map_to_list(prices)) =:= Prices.
