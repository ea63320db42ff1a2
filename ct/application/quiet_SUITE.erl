%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% A healthy cluster logs no warning, so operators can alert on each one.
-module(quiet_SUITE).
-tier(slow).

-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, init_per_testcase/2]).
-export([a_cold_start_a_deploy_and_a_stop_log_no_warning/1, a_node_that_stays_alone_warns/1]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 6}}].

all() ->
    [a_cold_start_a_deploy_and_a_stop_log_no_warning, a_node_that_stays_alone_warns].

init_per_testcase(_Case, Config) ->
    token_cluster:init(Config).

a_cold_start_a_deploy_and_a_stop_log_no_warning(Config) ->
    Token = token_cluster:create(Config, ["--cluster", "production"]),
    [A, B] = [start(Config, Token, Name, Port) || {Name, Port} <- [{a, 1}, {b, 2}]],
    ?assertEqual(1, add([A, B])),
    C = start(Config, Token, c, 3),
    ?assertEqual(2, add([A, B, C])),
    drain_and_stop(A, #{}),
    D = start(Config, Token, d, 1),
    ?assertEqual(3, add([B, C, D])),
    drain_and_stop(B, #{}),
    ?assertEqual(4, add([C, D])),
    drain_and_stop(C, #{}),
    ?assertEqual(5, add([D])),
    drain_and_stop(D, #{discard_state => true}),
    Lines = lists:append([log_lines(Config, Name) || Name <- [a, b, c, d]]),
    ?assertMatch([_ | _], matching(" notice: .*was not joined", Lines)),
    Admitted = ["a token has admitted a node.*", token_cluster:id(Token)],
    ?assertMatch([_], matching(Admitted, log_lines(Config, a))),
    %% OTP's `peer' reports the end of its own control channel
    ?assertEqual([], matching(" (warning|error|critical): (?!.*peer_supervision)", Lines)).

a_node_that_stays_alone_warns(Config) ->
    Node = start(Config, token_cluster:create(Config, []), a, 1),
    #{level := notice} = cluster:await_log(Node, cluster:has_text(["was not joined"]), ?WAIT_MS),
    Alone = cluster:await_log(Node, cluster:has_text(["reaches no contact"]), 2 * ?WAIT_MS),
    ?assertMatch(#{level := warning, msg := {report, #{cause := _, remedy := _}}}, Alone).

start(Config, Token, Name, Port) ->
    Mesh = [{net_ticktime, 60}, {connect_all, true}, {prevent_overlapping_partitions, false}],
    Options = #{kernel => Mesh},
    Node = token_cluster:start(Config, Name, Port, [{"BARREL_P2P_TOKEN", Token}], Options),
    Hook = fun(_Step, _Id) -> ok end,
    Specs = [
        barrel_p2p_singleton:child_spec(#{
            name => counter, quorum => none, start => {test_counter, start_link, [Hook, 0]}
        }),
        barrel_p2p_shard_children:child_spec(#{
            ring => carts, partitions => 4, start => {test_counter, start_link, [Hook]}
        })
    ],
    [{ok, _} = cluster:call(Node, supervisor, start_child, [kernel_safe_sup, Spec]) || Spec <- Specs],
    Node.

add(Nodes) ->
    ok = token_cluster:await_members(Nodes),
    _ = [cluster:await_equal(Node, {barrel_p2p, ready, []}, ok, ?WAIT_MS) || Node <- Nodes],
    cluster:call(lists:last(Nodes), barrel_p2p_singleton, call, [counter, add, ?WAIT_MS]).

drain_and_stop(Node, Options) ->
    {ok, _} = cluster:call(Node, barrel_p2p, drain, [Options#{timeout => ?WAIT_MS}]),
    cluster:stop(Node, init_stop).

log_lines(Config, Name) ->
    Dir = cluster:dir(proplists:get_value(cluster, Config)),
    {ok, Text} = file:read_file(filename:join(Dir, atom_to_list(Name) ++ ".log")),
    binary:split(Text, <<"\n">>, [global]).

matching(Pattern, Lines) ->
    [Line || Line <- Lines, re:run(Line, Pattern) =/= nomatch].
