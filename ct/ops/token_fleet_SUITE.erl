%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The life of a cluster with tokens: nodes that may write nothing are replaced and revoked, and running clusters move
%%% to tokens by the steps of docs/how-to/authentication.md.
-module(token_fleet_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-import(token_cluster, [await_finding/2, await_members/1, create/2, expect/4, expect/5, field/2, findings/1, start/5]).

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    nodes_with_nothing_writable_start_cold_and_are_replaced_twice/1,
    a_revoked_token_stays_out_after_each_kind_of_restart/1,
    a_cluster_moves_from_tofu_to_tokens_and_to_a_new_token/1,
    a_cluster_moves_from_strict_to_tokens/1
]).

-define(WAIT_MS, 60000).
-define(TOKEN(Token), [{"BARREL_P2P_TOKEN", Token}]).

suite() ->
    [prove:timetrap(5, 20)].

all() ->
    [
        nodes_with_nothing_writable_start_cold_and_are_replaced_twice,
        a_revoked_token_stays_out_after_each_kind_of_restart,
        a_cluster_moves_from_tofu_to_tokens_and_to_a_new_token,
        a_cluster_moves_from_strict_to_tokens
    ].

init_per_testcase(Case, Config) ->
    case lists:prefix("a_cluster_moves", atom_to_list(Case)) of
        true -> token_cluster:init(Config);
        false -> token_cluster:add_read_only(token_cluster:init(Config))
    end.

%%%===================================================================
%%% Replacing
%%%===================================================================

nodes_with_nothing_writable_start_cold_and_are_replaced_twice(Config) ->
    Indexes = lists:seq(1, prove:rounds(3, 10)),
    prove:check("replacements of nodes with a token and no disk", 2 * length(Indexes), fun() ->
        Token = create(Config, ["--name", "web-*@*"]),
        Start = fun(Prefix, Index) -> with_caller(start(Config, name(Prefix, Index), Index, ?TOKEN(Token), #{})) end,
        First = cluster:parallel([fun() -> Start("web-", Index) end || Index <- Indexes]),
        await_members(First),
        Second = lists:foldl(fun(I, Nodes) -> replace(I, Nodes, sigkill, fun() -> Start("web-", I) end) end, First, Indexes),
        Third = lists:foldl(fun(I, Nodes) -> replace(I, Nodes, sigterm, fun() -> Start("web-new", I) end) end, Second, Indexes),
        ?assertEqual({First, Third}, {Second, Third -- First}),
        ?assertEqual({error, erofs}, cluster:call(hd(Third), file, write_file, ["probe", ""])),
        Written = [
            File
         || Dir <- [cluster:dir(?config(cluster, Config)), cluster:discovery_dir(?config(cluster, Config)), ?config(runtime, Config)],
            File <- filelib:wildcard("**", Dir),
            filename:extension(File) =/= ".log"
        ],
        ?assertEqual([], Written),
        {0, []}
    end).

%% The other nodes call each other meanwhile. Afterwards all call all.
replace(Index, Nodes, How, Start) ->
    {Before, [Old | After]} = lists:split(Index - 1, Nodes),
    _ = [switch_calls(Node, Before ++ After) || Node <- Nodes],
    ok = cluster:stop(Old, How),
    New = Start(),
    Replaced = Before ++ [New | After],
    await_members(Replaced),
    %% The name alone may still be that of the killed node.
    {ok, Key} = cluster:call(New, barrel_p2p_endpoint, key, []),
    _ = [cluster:await_equal(Node, fun() -> member_key(New) end, Key, ?WAIT_MS) || Node <- Before ++ After],
    _ = [?assertMatch({Count, []} when Count > 0, switch_calls(Node, Replaced), Node) || Node <- Before ++ After],
    _ = [?assertEqual(pong, cluster:ping(From, New), From) || From <- Replaced],
    Replaced.

member_key(Node) ->
    case barrel_p2p:member_info(Node) of
        {ok, #{key := Key, status := up}} -> Key;
        Other -> Other
    end.

with_caller(Node) ->
    true = cluster:run(Node, fun() -> register(caller, spawn(fun() -> call_loop([], 0, []) end)) end),
    Node.

%% Returns the number of calls to the former targets, and those that failed.
switch_calls(Node, Targets) ->
    cluster:run(Node, fun() ->
        caller ! {self(), Targets -- [node()]},
        receive {calls, Count, Failed} -> {Count, Failed} end
    end).

call_loop(Targets, Count, Failed) ->
    receive
        {From, Next} ->
            From ! {calls, Count, Failed},
            call_loop(Next, 0, [])
    after 50 ->
        Wrong = [{Node, Result} || Node <- Targets, Result <- [rpc:call(Node, erlang, node, [], ?WAIT_MS)], Result =/= Node],
        call_loop(Targets, Count + length(Targets), Wrong ++ Failed)
    end.

%%%===================================================================
%%% Revoking
%%%===================================================================

a_revoked_token_stays_out_after_each_kind_of_restart(Config) ->
    Count = prove:rounds(2, 10),
    [Token, Doomed] = [create(Config, []) || _ <- [1, 2]],
    Maps = #{env => [{replicated_maps, [{notes, #{}}]}]},
    StartAway = fun() -> start(Config, away, 2, ?TOKEN(Token), #{disk => true}) end,
    StartDoomed = fun(Index) -> start(Config, name("doomed", Index), 12 + Index, ?TOKEN(Doomed), Maps) end,
    Starts =
        [StartAway, fun() -> StartDoomed(1) end, fun() -> StartDoomed(2) end] ++
            [fun() -> start(Config, name("web", I), I, ?TOKEN(Token), Maps) end || I <- [1 | lists:seq(3, Count + 1)]],
    [Away, Doomed1, Doomed2 | [Web | _] = Staying] = All = cluster:parallel(Starts),
    Holders = [Doomed1, Doomed2],
    await_members(All),
    _ = [ok = cluster:call(Node, barrel_p2p, map_put, [notes, Node, early]) || Node <- Holders],
    _ = [await_note(Node, Holder, early) || Node <- Staying, Holder <- Holders],
    _ = [pong = cluster:ping(Node, Holder) || Node <- Staying, Holder <- Holders],
    ok = cluster:stop(Away, init_stop),
    await_members(All -- [Away]),

    _ = [watch(Node, Holders) || Node <- Staying],
    _ = cluster:start_candidate(Doomed1, job, #{}),
    cluster:await(Doomed1, fun() -> element(1, barrel_p2p:leader(job)) =:= ok end, ?WAIT_MS),
    Began = os:system_time(millisecond),
    Revoke = token_cluster:revoke(Config, Doomed, ["--node", token_cluster:address(Config, Web)]),
    Output = expect(Config, Revoke, ?TOKEN(Token), 0, "no member keeps the revocation over a restart"),
    Times = [await_watch(Node) || Node <- Staying],
    ct:pal("revocation on ~b nodes: out on the first after ~b ms and on the last after ~b ms, from the start of the tool", [
        Count, lists:min(Times) - Began, lists:max(Times) - Began
    ]),
    ?assertEqual({names(Holders), names(Staying)}, {names(field("removed", Output)), names(field("confirmed", Output))}),

    %% No later write arrives, although its node tries each member, and although a write after it does.
    _ = [ok = cluster:call(Node, barrel_p2p, map_put, [notes, Node, late]) || Node <- Holders],
    _ = [assert_refused(Holder, Staying) || Holder <- Holders],
    ok = cluster:call(Web, barrel_p2p, map_put, [notes, marker, set]),
    _ = [await_note(Node, marker, set) || Node <- Staying],
    _ = [?assertEqual({ok, early}, cluster:call(Node, barrel_p2p, map_get, [notes, Holder])) || Node <- Staying, Holder <- Holders],
    %% The holders do not go on as a cluster of their own.
    Life = fun() -> {[R || {error, Reasons} <- [barrel_p2p:ready()], {token, _} = R <- Reasons], barrel_p2p_endpoint:links(), barrel_p2p:leader(job)} end,
    _ = [cluster:await_equal(Holder, Life, {[{token, revoked}], [], {error, no_leader}}, ?WAIT_MS) || Holder <- Holders],
    await_finding(Doomed1, token_revoked),
    ok = cluster:stop(Doomed2, init_stop),
    ?assert(lists:member(revocation_in_memory, findings(Web))),

    stop([Doomed1]),
    Away = StartAway(),
    await_members([Away | Staying]),
    cluster:await_equal(Away, fun() -> maps:with([revoked, only_in_memory], barrel_p2p_token:status()) end,
        #{revoked => [list_to_binary(token_cluster:id(Doomed))], only_in_memory => []}, ?WAIT_MS),
    Doomed1 = StartDoomed(1),
    assert_refused(Doomed1, [Away | Staying]),
    stop([Doomed1, Away | Staying]),

    %% Cold starts. The remedies of the finding are the three ways, and the last start has none of them.
    StartWeb = fun(Variables) -> start(Config, web1, 1, Variables, #{}) end,
    await_members(cluster:parallel([StartAway, fun() -> StartWeb(?TOKEN(Token)) end])),
    assert_refused(StartDoomed(1), [Web, Away]),
    stop([Doomed1, Web, Away]),
    _ = [
        begin
            [Web, Doomed1] = cluster:parallel([fun() -> StartWeb(Variables) end, fun() -> StartDoomed(1) end]),
            assert_refused(Doomed1, [Web]),
            ?assertNot(lists:member(revocation_in_memory, findings(Web))),
            stop([Doomed1, Web])
        end
     || Variables <- [?TOKEN(create(Config, [])), [{"BARREL_P2P_REVOKED", field("BARREL_P2P_REVOKED", Output)} | ?TOKEN(Token)]]
    ],
    await_members(cluster:parallel([fun() -> StartWeb(?TOKEN(Token)) end, fun() -> StartDoomed(1) end])).

%% Notes the time at which the holders are neither members nor connected.
watch(Node, Holders) ->
    IsOut = fun() ->
        Linked = [binary_to_atom(Name) || #{name := Name} <- barrel_p2p_endpoint:links()],
        Holders -- (barrel_p2p:members() ++ nodes(connected) ++ Linked) =:= Holders
    end,
    Watch = fun() ->
        true = cluster:poll(IsOut, ?WAIT_MS, 10),
        persistent_term:put(out_at, {ok, os:system_time(millisecond)})
    end,
    cluster:call(Node, erlang, spawn, [Watch]).

await_watch(Node) ->
    {ok, Time} = cluster:await(Node, {persistent_term, get, [out_at, no]}, ?WAIT_MS),
    Time.

await_note(Node, Key, Value) ->
    cluster:await_equal(Node, {barrel_p2p, map_get, [notes, Key]}, {ok, Value}, ?WAIT_MS).

assert_refused(Holder, Members) ->
    _ = [
        begin
            {ok, Port} = cluster:call(Member, barrel_p2p_dist, listen_port, []),
            Joined = cluster:call(Holder, barrel_p2p, join, [{Member, {"127.0.0.1", Port}}, #{await => ?WAIT_MS}]),
            ?assertMatch({error, Reason} when Reason =:= {auth, {refused, token_revoked}}; Reason =:= {auth, token_revoked}, Joined),
            ?assertEqual(pang, cluster:ping(Holder, Member))
        end
     || Member <- Members
    ],
    await_members(Members).

%%%===================================================================
%%% Moving to tokens
%%%===================================================================

a_cluster_moves_from_tofu_to_tokens_and_to_a_new_token(Config) ->
    {Old, [First | _] = Nodes} = move(Config, tofu, []),
    New = create(Config, []),
    roll(Config, Nodes, ?TOKEN(New), #{}),
    _ = expect(Config, token_cluster:revoke(Config, Old, ["--node", atom_to_list(First)]), 0, "removed +-\n"),
    await_members(Nodes),
    _ = expect(Config, ["token", "list", "--node", atom_to_list(First)], 0, [token_cluster:id(New), " +valid.*", token_cluster:id(Old), " +revoked"]),
    ?assertEqual([[] || _ <- Nodes], [findings(Node) || Node <- Nodes]).

a_cluster_moves_from_strict_to_tokens(Config) ->
    move(Config, strict, [{cluster_secret, <<"the secret before the tokens">>}]).

move(Config, Mode, Secret) ->
    #{cookie := Cookie} = ?config(cluster, Config),
    Indexes = lists:seq(1, prove:rounds(2, 5)),
    Env = [{contact_nodes, [list_to_atom("node1@127.0.0.1")]} | Secret],
    [First | _] = Nodes = cluster:parallel([fun() -> start(Config, name("node", I), I, [], #{cookie => Cookie, env => Env}) end || I <- Indexes]),
    await_members(Nodes),
    assert_all_call_all(Nodes),
    _ = [ok = cluster:call(Node, barrel_p2p_dist_keys, set_trust_mode, [Mode]) || Node <- Nodes],
    Ask = fun(Words, Code, Pattern) -> expect(Config, Words ++ ["--node", atom_to_list(First)], Code, Pattern) end,

    CookieFile = token_cluster:path(Config, "cookie"),
    ok = file:write_file(CookieFile, Cookie ++ "\n"),
    Beside = #{cookie => Cookie, env => [{accept_without_token, true}, {auth_trust_mode, Mode} | Env]},
    _ = Secret =:= [] orelse assert_unready_with_another_cookie(Config, Nodes, Beside),
    _ = expect(Config, ["authority", "init", token_cluster:path(Config, "authority"), "--cookie-file", CookieFile], 0, "authority"),
    Token = create(Config, []),

    restart(Config, First, Nodes, ?TOKEN(Token), Beside),
    cluster:await_equal(First, {barrel_p2p, ready, []}, ok, ?WAIT_MS),
    _ = Ask(["token", "list"], 0, "\nnone .*node2@"),
    _ = Ask(["doctor"], 1, "a revocation has no effect\n +restart node2@[^\n]* with a token; then restart each node without"),
    _ = cluster:await_log(First, cluster:has_text(["accept_without_token is set"]), ?WAIT_MS),
    _ = Ask(token_cluster:revoke(Config, create(Config, []), ["--timeout", "5"]), 1, "no effect while accept_without_token is set on node1@"),
    _ = [restart(Config, Node, Nodes, ?TOKEN(Token), Beside) || Node <- tl(Nodes)],

    cluster:await_equal(First, fun() -> maps:get(without, barrel_p2p_node_state:tokens()) end, [], ?WAIT_MS),
    roll(Config, Nodes, ?TOKEN(Token), #{}),
    _ = Ask(["status"], 0, "trust +token\n"),
    ?assertEqual([[] || _ <- Nodes], [findings(Node) || Node <- Nodes]),
    {Token, Nodes}.

%% The authority is made without `--cookie-file'. The secret admits the node, and no channel opens.
assert_unready_with_another_cookie(Config, [First | Others] = Nodes, Options) ->
    Token = create(Config, []),
    ok = cluster:stop(First, halt),
    First = start(Config, node1, 1, ?TOKEN(Token), Options),
    await_members(Nodes),
    Reason = {no_channel, lists:sort(Others)},
    cluster:await_equal(First, {barrel_p2p, ready, []}, {error, [Reason]}, ?WAIT_MS),
    ?assertEqual(pang, cluster:ping(First, hd(Others))),
    ?assertEqual({error, [Reason]}, cluster:call(First, barrel_p2p, ready, [])),
    ?assertNotEqual(nomatch, string:find(barrel_p2p_ready:format_reason(Reason), "--cookie-file")),
    ok = file:del_dir_r(token_cluster:path(Config, "authority")).

roll(Config, Nodes, Variables, Options) ->
    lists:foreach(fun(Node) -> restart(Config, Node, Nodes, Variables, Options) end, Nodes).

%% The cluster is whole after each restart.
restart(Config, Node, Nodes, Variables, Options) ->
    [Index] = [I || {I, Other} <- lists:enumerate(Nodes), Other =:= Node],
    ok = cluster:stop(Node, sigterm),
    Node = start(Config, name("node", Index), Index, Variables, Options),
    await_members(Nodes),
    assert_all_call_all(Nodes).

assert_all_call_all(Nodes) ->
    ?assertEqual([], [{From, To} || From <- Nodes, To <- Nodes, cluster:ping(From, To) =/= pong]).

%%%===================================================================
%%% Internal
%%%===================================================================

name(Prefix, Index) ->
    list_to_atom(Prefix ++ integer_to_list(Index)).

names([Node | _] = Nodes) when is_atom(Node) -> lists:sort(Nodes);
names(Text) -> lists:sort([list_to_atom(Name) || Name <- string:lexemes(Text, ", ")]).

stop(Nodes) ->
    cluster:parallel([fun() -> cluster:stop(Node, halt) end || Node <- Nodes]).
