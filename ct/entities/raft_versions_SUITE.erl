%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The refusal of an old `ra', and the warning. The nodes run the `ra' of the tests under other versions.
-module(raft_versions_SUITE).
-tier(ra).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0]).
-export([
    an_unsafe_version_is_refused_in_production_and_without_a_mode/1,
    a_refusal_leaves_the_files_as_they_are/1,
    development_accepts_an_unsafe_version/1,
    only_a_version_before_3_3_gets_a_warning/1
]).

-define(WAIT_MS, 60000).
-define(WARNING, "the library ra is outdated").

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        an_unsafe_version_is_refused_in_production_and_without_a_mode,
        a_refusal_leaves_the_files_as_they_are,
        development_accepts_an_unsafe_version,
        only_a_version_before_3_3_gets_a_warning
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

an_unsafe_version_is_refused_in_production_and_without_a_mode(Config) ->
    Dir = filename:join(?config(priv_dir, Config), "node"),
    Production = #{env => [{mode, production}, {min_members, 1}, {node_dir, Dir}]},
    Nodes = [
        raft_nodes:boot(Config, a, Production),
        raft_nodes:boot(Config, b, #{}),
        raft_nodes:boot(Config, c, #{nameless => true})
    ],
    [assert_refused(Node, Version) || Node <- Nodes, Version <- ["2.17.2", "3.0.2", "3.1.9"]].

a_refusal_leaves_the_files_as_they_are(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    ?assertEqual([1], raft_nodes:increment(A)),
    ok = cluster:kill(A),
    Before = read_files(Config, A),
    A = raft_nodes:boot(Config, a, #{}),
    assert_refused(A, "2.17.2"),
    ?assert(Before =:= read_files(Config, A)),
    ok = load_version(A, "3.3.0"),
    ok = raft_nodes:start_group(A, [a]),
    ok = raft_nodes:await_voters(A, [a]),
    ?assertEqual([1], raft_nodes:stored(A)).

%% A named node uses a map there, so only the other one runs `ra'.
development_accepts_an_unsafe_version(Config) ->
    Options = #{env => [{mode, development}]},
    Named = raft_nodes:boot(Config, a, Options),
    Nameless = raft_nodes:boot(Config, b, Options#{nameless => true}),
    [ok = serve(Node, "2.17.2", a) || Node <- [Named, Nameless]],
    cluster:await_log(Nameless, cluster:has_text([?WARNING, "ra 2.17.2 can lose"]), ?WAIT_MS).

only_a_version_before_3_3_gets_a_warning(Config) ->
    Check = fun({Name, Version, Expected}) ->
        Node = raft_nodes:boot(Config, Name, #{}),
        ok = serve(Node, Version, Name),
        Warnings = lists:filter(cluster:has_text([?WARNING, Version, "~> 3.3"]), cluster:logs(Node)),
        ?assertEqual(Expected, [Level || #{level := Level} <- Warnings], Version),
        Findings = cluster:run(Node, fun() -> barrel_p2p_doctor_raft:findings(barrel_p2p_doctor_raft:facts()) end),
        ?assertEqual(Expected =/= [], lists:member(ra_outdated, [Id || #{id := Id} <- Findings]), Version)
    end,
    lists:foreach(Check, [
        {a, "3.1.10", [warning]}, {b, "3.2.0", [warning]}, {c, "3.3.0", []}, {d, "3.10.1", []}
    ]).

%%%===================================================================
%%% Internal
%%%===================================================================

assert_refused(Node, Version) ->
    ok = load_version(Node, Version),
    Group = #{name => shop, servers => [raft_nodes:name(a)]},
    {error, Reason} = cluster:call(Node, barrel_p2p_raft, start_link, [Group]),
    ?assertMatch({unsafe_dependency, ra, _Cause, _Remedy}, Reason),
    Entities = #{name => carts, module => test_entity, store => {raft, shop}},
    ?assertEqual({error, Reason}, cluster:call(Node, barrel_p2p_entity, start_link, [Entities])),
    Text = barrel_p2p_raft:format_error(Reason),
    [?assertNotEqual(nomatch, string:find(Text, Part), Text) || Part <- [Version, "can lose", "~> 3.3"]],
    ?assertNot(raft_nodes:runs_ra(Node)).

serve(Node, Version, Server) ->
    ok = load_version(Node, Version),
    ok = raft_nodes:start_group(Node, [Server]),
    ok = raft_nodes:start_entities(Node, carts, shop),
    ?assertEqual([1], raft_nodes:call_all(Node, add)).

load_version(Node, Version) ->
    {ok, [{application, ra, Keys}]} = file:consult(code:where_is_file("ra.app")),
    Application = {application, ra, lists:keyreplace(vsn, 1, Keys, {vsn, Version})},
    _ = cluster:call(Node, application, unload, [ra]),
    cluster:call(Node, application, load, [Application]).

read_files(Config, Node) ->
    Read = fun(File, Files) -> Files#{File => file:read_file(File)} end,
    Files = filelib:fold_files(raft_nodes:directory(Config, Node), "", true, Read, #{}),
    ?assertNotEqual(#{}, Files),
    Read(raft_nodes:group_file(Config, Node), Files).
