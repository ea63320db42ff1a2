%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Clusters with names, and machines that get the token of another cluster.
-module(cluster_name_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-import(token_cluster, [await_members/1, expect/4, expect/5, path/2]).

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    the_tool_checks_and_shows_the_name/1,
    another_cluster_is_refused_directly_and_at_a_tcp_gate/1,
    a_disk_of_another_cluster_stops_the_start_until_its_data_is_kept_or_dropped/1,
    a_name_is_rolled_out_to_running_nodes_and_never_replaced/1,
    a_read_only_disk_keeps_its_name_and_needs_none/1,
    a_disk_of_another_authority_is_reported_until_it_is_accepted/1,
    an_empty_variable_is_reported/1
]).

-define(WAIT_MS, 60000).
-define(REFUSED, {error, {auth, {refused, other_cluster}}}).
-define(PRODUCTION, #{cluster => "production"}).
-define(STAGING, #{cluster => "staging"}).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        the_tool_checks_and_shows_the_name,
        another_cluster_is_refused_directly_and_at_a_tcp_gate,
        a_disk_of_another_cluster_stops_the_start_until_its_data_is_kept_or_dropped,
        a_name_is_rolled_out_to_running_nodes_and_never_replaced,
        a_read_only_disk_keeps_its_name_and_needs_none,
        a_disk_of_another_authority_is_reported_until_it_is_accepted,
        an_empty_variable_is_reported
    ].

init_per_testcase(Case, Config) ->
    {ok, _} = barrel_p2p_authority:init(path(Config, "authority"), #{}),
    case Case of
        a_read_only_disk_keeps_its_name_and_needs_none ->
            token_cluster:add_read_only(token_cluster:init(Config));
        _ ->
            token_cluster:init(Config)
    end.

%%%===================================================================
%%% Cases
%%%===================================================================

the_tool_checks_and_shows_the_name(Config) ->
    Token = list_to_binary(token_cluster:create(Config, ["--cluster", "eu-1.shop"])),
    Shown = barrel_p2p_token:show({text, Token}),
    ?assertMatch({ok, #{cluster := <<"eu-1.shop">>, contacts := [_, _, _]}}, Shown),
    Create = fun(Request) -> barrel_p2p_authority:create(path(Config, "authority"), Request) end,
    [
        ?assertMatch({error, {bad_cluster, _}}, Create(#{cluster => Name}))
     || Name <- ["", "a b", "a@b", "--ttl", [233], lists:duplicate(64, $a)]
    ],
    Full = #{cluster => "a", contacts => lists:duplicate(16, "a@h")},
    ?assertMatch({error, {bad_contact, _}}, Create(Full)).

%% The gate has no name, so it admits the client until it has joined production.
another_cluster_is_refused_directly_and_at_a_tcp_gate(Config) ->
    Port = cluster:free_port(),
    A = start(Config, a, ?PRODUCTION, #{}),
    B = start(Config, b, ?STAGING, #{}),
    Gate = start(Config, c, #{}, #{env => [{tcp_port, Port}]}),
    ?assertEqual([?REFUSED, ?REFUSED], [join(A, B), join(B, A)]),
    _ = cluster:await_log(A, cluster:has_text(["cluster staging", "in production"]), ?WAIT_MS),
    Env = write_token(Config, client, maps:put(client, true, ?STAGING)),
    Via = ["--via", "tcp:127.0.0.1:" ++ integer_to_list(Port)],
    Client = cluster:start(?config(cluster, Config), client, #{
        longnames => true, listen => false, os_env => Env, env => [{via, lists:last(Via)}]
    }),
    ?assertEqual(pong, cluster:ping(Client, Gate)),
    ok = join(Gate, A),
    cluster:await_nodedown(Client, Gate, ?WAIT_MS),
    [
        expect(Config, ["members", "--node", atom_to_list(Node) | Via], Env, 3, "same --cluster")
     || Node <- [Gate, A]
    ],
    ?assertEqual(?REFUSED, join(Gate, B)),
    await_members([B]).

a_disk_of_another_cluster_stops_the_start_until_its_data_is_kept_or_dropped(Config) ->
    Options = #{env => [{replicated_maps, [{m, #{persist => true}}]}]},
    A = start(Config, a, ?STAGING, Options),
    ok = cluster:call(A, barrel_p2p, map_put, [m, url, staging]),
    #{disk := #{dir := Dir}} = status(A),
    ok = cluster:kill(A),
    Env = write_token(Config, a, ?PRODUCTION),
    {1, Output} = cluster:boot_fails(?config(cluster, Config), a, #{longnames => true, os_env => Env}),
    ?assertMatch({match, _}, re:run(Output, "cluster staging.*to drop.*to keep", [dotall])),
    %% a directory that is configured after the boot
    Late = cluster:start(?config(cluster, Config), late, #{longnames => true, os_env => Env}),
    ok = cluster:call(Late, application, set_env, [barrel_p2p, barrel_p2p_map_data_dir, Dir]),
    Started = cluster:call(Late, application, ensure_all_started, [barrel_p2p]),
    ?assertMatch({error, {barrel_p2p, {{token, {other_cluster, _}}, _}}}, Started),
    ok = file:delete(filename:join(Dir, "cluster")),
    A = start(Config, a, ?PRODUCTION, Options),
    ?assertEqual({ok, staging}, cluster:call(A, barrel_p2p, map_get, [m, url])),
    ok = cluster:kill(A),
    ok = file:del_dir_r(Dir),
    A = start(Config, a, ?STAGING, Options),
    ?assertEqual([], cluster:call(A, barrel_p2p, map_keys, [m])).

a_name_is_rolled_out_to_running_nodes_and_never_replaced(Config) ->
    Nodes = [A, B] = [start(Config, Name, #{}, #{}) || Name <- [a, b]],
    ok = join(A, B),
    ?assertEqual([], cluster:run(A, fun findings/0)),
    _ = write_token(Config, a, ?PRODUCTION),
    [await_findings(Node, [{cluster_name_missing, #{nodes => [B]}}]) || Node <- Nodes],
    [write_token(Config, Name, ?STAGING) || Name <- [a, b]],
    Refusal = cluster:has_text(["cluster staging", "runs in production"]),
    [cluster:await_log(Node, Refusal, ?WAIT_MS) || Node <- Nodes],
    ok = token_cluster:await_finding(A, token_file),
    _ = write_token(Config, b, ?PRODUCTION),
    [await_findings(Node, []) || Node <- Nodes],
    await_members(Nodes),
    ok = cluster:kill(A),
    A = start(Config, a, #{}, #{}),
    expect(Config, ["status", "--node", "a"], 0, "cluster +production").

a_read_only_disk_keeps_its_name_and_needs_none(Config) ->
    ok = cluster:kill(start(Config, a, ?STAGING, #{disk => true})),
    A = start(Config, a, #{}, #{}),
    B = start(Config, b, ?PRODUCTION, #{}),
    ?assertMatch([#{cluster := <<"staging">>}, #{cluster := <<"production">>}], [status(A), status(B)]),
    ?assertEqual([[], []], [cluster:run(Node, fun findings/0) || Node <- [A, B]]).

a_disk_of_another_authority_is_reported_until_it_is_accepted(Config) ->
    A = start(Config, a, #{}, #{}),
    #{authority := Former, disk := #{dir := Dir}} = status(A),
    ok = cluster:kill(A),
    ok = file:del_dir_r(path(Config, "authority")),
    {ok, _} = barrel_p2p_authority:init(path(Config, "authority"), #{}),
    A = start(Config, a, #{}, #{}),
    _ = cluster:await_log(A, cluster:has_text(["written under the authority"]), ?WAIT_MS),
    A = cluster:restart(?config(cluster, Config), A),
    await_findings(A, [{data_of_other_authority, #{authority => Former}}]),
    ok = file:write_file(filename:join(Dir, "authority"), <<0:128>>),
    await_findings(A, [{cluster_not_stored, #{}}]),
    ok = file:delete(filename:join(Dir, "authority")),
    await_findings(A, []).

%% A port's option `env' cannot set an empty variable.
an_empty_variable_is_reported(Config) ->
    A = cluster:start(?config(cluster, Config), a, #{}),
    Variables = ["BARREL_P2P_TOKEN", "BARREL_P2P_TOKEN_FILE"],
    [true = cluster:call(A, os, putenv, [Name, ""]) || Name <- Variables],
    {ok, _} = cluster:call(A, application, ensure_all_started, [barrel_p2p]),
    [cluster:await_log(A, cluster:has_text([Name ++ " is set and empty"]), ?WAIT_MS) || Name <- Variables],
    Findings = cluster:run(A, fun() -> barrel_p2p_doctor:findings(barrel_p2p_doctor:facts()) end),
    ?assertEqual([warning, warning], [Level || #{id := token_empty, level := Level} <- Findings]).

%%%===================================================================
%%% Helpers
%%%===================================================================

start(Config, Name, Request, Options) ->
    Index = maps:get(Name, #{a => 1, b => 2, c => 3}),
    token_cluster:start(Config, Name, Index, write_token(Config, Name, Request), Options).

%% Returns the variable that names the file.
write_token(Config, Name, Request) ->
    {ok, Token, _Grant} = barrel_p2p_authority:create(path(Config, "authority"), Request),
    File = path(Config, atom_to_list(Name) ++ ".token"),
    ok = file:write_file(File, Token),
    [{"BARREL_P2P_TOKEN_FILE", File}].

join(Node, Contact) ->
    cluster:call(Node, barrel_p2p, join, [Contact, #{await => ?WAIT_MS}]).

status(Node) ->
    cluster:call(Node, barrel_p2p_token, status, []).

await_findings(Node, Expected) ->
    cluster:await_equal(Node, fun findings/0, Expected, ?WAIT_MS).

findings() ->
    Findings = barrel_p2p_doctor_cluster:findings(barrel_p2p_doctor_cluster:facts()),
    [{Id, Details} || #{id := Id, details := Details} <- Findings].
