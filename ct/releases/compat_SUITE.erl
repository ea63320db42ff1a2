%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Compatibility with the earlier releases: their data opens, and their API and tools work. Nodes of the
%%% previous release can be upgraded one at a time. `mixed_cluster_SUITE' tests those beside current ones,
%%% `older_releases_SUITE' the refusal of all others, and `mixed_raft_SUITE' the Raft groups.
%%%
%%% Each release has a group and a data directory, both named by its commit. Most cases need a build of the release, which
%%% `make compat' creates and passes in BARREL_P2P_RELEASED_<commit>. Without it they are skipped.
-module(compat_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([
    suite/0, all/0, groups/0, init_per_group/2, end_per_group/2, init_per_testcase/2
]).
%% Cases
-export([
    released_data_opens_with_its_contents/1,
    released_pin_records_reminders_and_fences_open/1,
    released_queues_open/1,
    released_entities_open/1,
    released_jobs_keep_their_attempts/1,
    released_tokens_and_revocations_hold/1,
    a_released_cluster_name_holds/1,
    a_released_cluster_keeps_its_keys_and_voters/1,
    a_released_cluster_keeps_its_entities/1,
    a_released_cluster_keeps_its_snoozed_jobs/1,
    a_released_cluster_keeps_its_cron_times/1,
    a_released_cluster_keeps_its_conflicts_and_losses/1,
    released_functions_keys_metrics_and_commands_exist/1,
    public_functions_return_the_same_as_in_the_release/1,
    the_protocol_has_what_the_release_uses/1,
    a_node_is_upgraded_in_place/1,
    majority_begins_beside_a_released_node/1,
    majority_waits_for_the_members_of_released_data/1,
    a_rolling_upgrade_has_no_second_child_and_loses_no_reminder/1,
    a_rolling_upgrade_and_downgrade_lose_no_call_state_or_job/1,
    a_downgrade_keeps_the_key_maps_and_reminders/1,
    a_node_dir_takes_in_released_data_and_allows_a_rollback/1,
    a_node_dir_takes_in_another_name_only_after_its_stop/1,
    each_tool_version_works_with_each_node_version/1
]).

-define(WAIT_MS, 30000).
-define(COOKIE, "released_fixture_cookie").
%% The cases that need no build of a release.
-define(WITHOUT_BUILD, [
    released_data_opens_with_its_contents,
    released_pin_records_reminders_and_fences_open,
    released_queues_open,
    released_entities_open,
    released_jobs_keep_their_attempts,
    released_tokens_and_revocations_hold,
    a_released_cluster_name_holds,
    a_released_cluster_keeps_its_keys_and_voters,
    a_released_cluster_keeps_its_entities,
    a_released_cluster_keeps_its_snoozed_jobs,
    a_released_cluster_keeps_its_cron_times,
    a_released_cluster_keeps_its_conflicts_and_losses,
    released_functions_keys_metrics_and_commands_exist
]).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [{group, Group} || {Group, _, _} <- groups()].

groups() ->
    Common = [
        released_functions_keys_metrics_and_commands_exist,
        public_functions_return_the_same_as_in_the_release,
        the_protocol_has_what_the_release_uses,
        majority_waits_for_the_members_of_released_data,
        a_downgrade_keeps_the_key_maps_and_reminders,
        a_node_dir_takes_in_released_data_and_allows_a_rollback,
        a_node_dir_takes_in_another_name_only_after_its_stop,
        each_tool_version_works_with_each_node_version
    ],
    [
        {release_3a7d25a, [], Common ++ [
            released_data_opens_with_its_contents
        ]},
        {release_84335d5, [], Common ++ [
            released_data_opens_with_its_contents,
            released_pin_records_reminders_and_fences_open
        ]},
        {release_c2d19ad, [], Common ++ [
            released_data_opens_with_its_contents,
            released_pin_records_reminders_and_fences_open,
            released_queues_open,
            released_tokens_and_revocations_hold
        ]},
        {release_a35b11c, [], Common ++ [
            released_data_opens_with_its_contents,
            released_pin_records_reminders_and_fences_open,
            released_queues_open,
            released_entities_open,
            released_jobs_keep_their_attempts,
            a_released_cluster_name_holds
        ]},
        {release_c83933a, [], Common ++ [
            a_released_cluster_keeps_its_keys_and_voters,
            a_released_cluster_keeps_its_entities,
            a_released_cluster_keeps_its_snoozed_jobs,
            a_released_cluster_keeps_its_cron_times
        ]},
        {release_eae519a, [], Common ++ [
            a_released_cluster_keeps_its_keys_and_voters,
            a_released_cluster_keeps_its_entities,
            a_released_cluster_keeps_its_snoozed_jobs,
            a_released_cluster_keeps_its_cron_times,
            a_released_cluster_keeps_its_conflicts_and_losses,
            a_node_is_upgraded_in_place,
            majority_begins_beside_a_released_node,
            a_rolling_upgrade_has_no_second_child_and_loses_no_reminder,
            a_rolling_upgrade_and_downgrade_lose_no_call_state_or_job
        ]}
    ].

init_per_group(Group, Config) ->
    "release_" ++ Release = atom_to_list(Group),
    Dir = filename:join(?config(data_dir, Config), Release),
    {ok, Api} = file:consult(filename:join(Dir, "api.eterm")),
    [
        {release, Release},
        {api, maps:from_list(Api)},
        {archive, filename:join(Dir, "data.tgz")},
        {tokens, filename:join(Dir, "tokens.tgz")},
        {released, os:getenv("BARREL_P2P_RELEASED_" ++ Release)}
        | Config
    ].

end_per_group(_Group, _Config) ->
    ok.

init_per_testcase(Case, Config) ->
    case ?config(released, Config) =:= false andalso not lists:member(Case, ?WITHOUT_BUILD) of
        true -> {skip, "run by `make compat'"};
        false -> Config
    end.

%%%===================================================================
%%% Cases that need no build of the release
%%%===================================================================

released_data_opens_with_its_contents(Config) ->
    Cluster = ?config(cluster, Config),
    Unpacked = unpack_data(Config),
    File = fun(Node, Name) ->
        {ok, Bytes} = file:read_file(filename:join([Unpacked, "data", Node, "keys", Name])),
        Bytes
    end,
    [KeeperKey, OtherKey] = [File(Node, "node.pub") || Node <- ["keeper@127.0.0.1", "other@127.0.0.1"]],
    Options = #{
        longnames => true,
        cookie => ?COOKIE,
        start_app => true,
        env => [{replicated_maps, [{prices, #{persist => true}}, {empty, #{persist => true}}]}]
    },
    Keeper = cluster:start(Cluster, keeper, Options),
    ?assertEqual({ok, KeeperKey}, cluster:call(Keeper, barrel_p2p_dist_auth, get_public_key, [])),
    ?assertEqual({pinned, OtherKey}, cluster:call(Keeper, barrel_p2p_dist_keys, lookup_pin, ['other@127.0.0.1'])),
    ?assertEqual(lists:sort(prices()), lists:sort(cluster:call(Keeper, barrel_p2p, map_to_list, [prices]))),
    _ = [
        ?assertEqual({Key, {ok, Value}}, {Key, cluster:call(Keeper, barrel_p2p, map_get, [prices, Key])})
     || {Key, Value} <- prices()
    ],
    ?assertEqual([], cluster:call(Keeper, barrel_p2p, map_keys, [empty])),
    %% the nodes trust each other by the pinned keys
    Other = cluster:start(Cluster, other, Options),
    ?assertEqual({ok, OtherKey}, cluster:call(Other, barrel_p2p_dist_auth, get_public_key, [])),
    ok = cluster:call(Other, barrel_p2p, join, [Keeper, #{await => ?WAIT_MS}]),
    compat_nodes:await_members([Keeper, Other]),
    cluster:await(Other, fun() -> length(barrel_p2p:map_keys(prices)) =:= length(prices()) end, ?WAIT_MS),
    %% removing an entry of the old file works and survives a restart
    ok = cluster:call(Other, barrel_p2p, map_remove, [prices, {n, 51}]),
    cluster:await(Keeper, fun() -> barrel_p2p:map_get(prices, {n, 51}) =:= not_found end, ?WAIT_MS),
    ok = cluster:await_disk(Keeper),
    Again = cluster:restart(Cluster, Keeper),
    ?assertEqual(length(prices()) - 1, length(cluster:call(Again, barrel_p2p, map_keys, [prices]))).

released_pin_records_reminders_and_fences_open(Config) ->
    _ = unpack_data(Config),
    #{keeper_pinned := KeeperAt, other_pinned := OtherAt, fence := Stored} =
        stored_values(?config(release, Config)),
    Options = #{longnames => true, cookie => ?COOKIE, start_app => true},
    %% one node at a time, so that each shows only its own files
    Records = fun(Node) ->
        [maps:with([name, origin, added_at, last_seen], Pin) || Pin <- cluster:call(Node, barrel_p2p_dist_keys, list_pins, [])]
    end,
    Other = cluster:start(?config(cluster, Config), other, Options),
    ?assertEqual([#{name => <<"keeper@127.0.0.1">>, origin => tofu, added_at => KeeperAt, last_seen => KeeperAt}], Records(Other)),
    ok = cluster:stop(Other, init_stop),
    Keeper = cluster:start(?config(cluster, Config), keeper, Options),
    ?assertEqual([#{name => <<"other@127.0.0.1">>, origin => tofu, added_at => OtherAt, last_seen => OtherAt}], Records(Keeper)),
    %% a node opens its reminders at the first write or subscription
    ok = cluster:call(Keeper, barrel_p2p, cancel_reminder, [absent]),
    Invoices = [{{invoice, I}, 4102444800000 + I, #{amount => I}} || I <- lists:seq(11, 40)],
    Reminders = fun() -> list_reminders(none) end,
    cluster:await_equal(Keeper, Reminders, [{<<"overdue">>, 1000, late} | Invoices], ?WAIT_MS),
    ?assertMatch({barrel_p2p_reminder, <<"overdue">>, late, _}, cluster:run(Keeper, fun() ->
        ok = barrel_p2p:subscribe_reminders(),
        receive Fired -> Fired after ?WAIT_MS -> timeout end
    end)),
    cluster:await_equal(Keeper, Reminders, Invoices, ?WAIT_MS),
    %% the clock alone would give a greater fence, so the stored one is read too
    ?assertMatch({{reply, {ok, Stored}}, _, _}, cluster:run(Keeper, fun() ->
        gen_server:receive_response(barrel_p2p_fences:request(0, read, gen_server:reqids_new()), ?WAIT_MS, true)
    end)),
    _ = cluster:start_candidate(Keeper, importer, #{}),
    ?assertMatch({ok, Fence} when Fence > Stored, cluster:await(Keeper, {barrel_p2p, fence, [importer]}, ?WAIT_MS)).

released_queues_open(Config) ->
    Keeper = start_keeper(Config),
    ok = cluster:call(Keeper, barrel_p2p, cancel_reminder, [absent]),
    Mails = [{{mail, I}, 4102444800000 + I, I} || I <- lists:seq(6, 20)],
    List = fun() -> list_reminders(mails) end,
    cluster:await_equal(Keeper, List, [{digest, 1000, daily} | Mails], ?WAIT_MS),
    ok = cluster:run(Keeper, fun() ->
        ok = barrel_p2p:subscribe_reminders(self(), #{queue => mails}),
        receive
            {barrel_p2p_reminder, digest, daily, Fence} -> barrel_p2p:ack_reminder(digest, Fence)
        after ?WAIT_MS -> timeout
        end
    end),
    %% the list omits a finished run until the next one is written
    cluster:await(Keeper, fun() -> [At || {digest, At, daily} <- List(), At > 1000] =/= [] end, ?WAIT_MS),
    [{digest, Next, daily} | Rest] = cluster:run(Keeper, List),
    ?assertEqual({1000, Mails}, {Next rem 86400000, Rest}).

%% The first ten carts were deleted.
released_entities_open(Config) ->
    Keeper = start_keeper(Config),
    ok = compat_callbacks:start_entities(Keeper, carts, {map, cart_states}),
    Call = fun(K, Request) ->
        cluster:call(Keeper, barrel_p2p_entity, call, [carts, {cart, K}, Request, ?WAIT_MS])
    end,
    Stored = lists:duplicate(10, []) ++ [[K, tea] || K <- lists:seq(11, 50)],
    ?assertEqual(Stored, [Call(K, items) || K <- lists:seq(1, 50)]),
    ?assertEqual([{1, Keeper}, {3, Keeper}], [Call(K, {add, milk}) || K <- [10, 11]]),
    ok = cluster:call(Keeper, barrel_p2p_entity, delete, [carts, {cart, 12}]),
    Keeper = cluster:restart(?config(cluster, Config), Keeper),
    ok = compat_callbacks:start_entities(Keeper, carts, {map, cart_states}),
    ?assertEqual([[milk], [milk, 11, tea], [], [13, tea]], [Call(K, items) || K <- [10, 11, 12, 13]]).

released_jobs_keep_their_attempts(Config) ->
    Keeper = start_keeper(Config),
    ok = compat_callbacks:start_worker(Keeper, work, #{}),
    SetAside = fun() ->
        Jobs = barrel_p2p_reminder:list_set_aside(work, 100),
        lists:sort([{Key, I, Count} || #{key := Key, payload := I, attempts := Count} <- Jobs])
    end,
    cluster:await_equal(Keeper, SetAside, [{{bad, I}, I, 1} || I <- [1, 2, 3]], ?WAIT_MS),
    ok = cluster:call(Keeper, barrel_p2p_reminder, retry, [work, {bad, 2}]),
    cluster:await_equal(Keeper, {barrel_p2p_reminder, get, [work, {bad, 2}]}, not_found, ?WAIT_MS),
    ?assertEqual([{{bad, I}, I, 1} || I <- [1, 3]], cluster:run(Keeper, SetAside)),
    Later = [{{later, I}, 4102444800000 + I, I} || I <- lists:seq(1, 10)],
    ?assertMatch([_, _ | Later], cluster:run(Keeper, fun list_reminders/1, [work])).

%% The archive has an authority, three of its tokens, and the data of the node `holder', which has
%% stored the revocation of one. All of them were made for this test.
released_tokens_and_revocations_hold(Config) ->
    Cluster = ?config(cluster, Config),
    Dir = unpack_tokens(Config),
    Path = fun(Name) -> filename:join(Dir, Name) end,
    {ok, #{id := RevokedId}} = barrel_p2p_token:show({file, Path("revoked.token")}),
    {ok, [_, _, _] = Grants} = barrel_p2p_authority:list(Path("authority")),
    ?assertEqual([RevokedId], [Id || #{id := Id, revoked := true} <- Grants]),
    ?assertMatch({ok, #{client := true}}, barrel_p2p_token:show({file, Path("client.token")})),
    Start = fun(Name, File, Options) ->
        Env = [{"BARREL_P2P_TOKEN_FILE", Path(File)}],
        cluster:start(Cluster, Name, Options#{longnames => true, os_env => Env})
    end,
    Holder = Start(holder, "kept.token", #{start_app => true}),
    Revoked = Start(revoked, "revoked.token", #{}),
    Client = Start(client, "client.token", #{listen => false}),
    ?assertEqual({pang, pong}, {cluster:ping(Revoked, Holder), cluster:ping(Client, Holder)}),
    %% last, because a new token carries the revocation too
    {ok, Token, _Grant} = barrel_p2p_authority:create(Path("authority"), #{cluster => "named"}),
    ok = file:write_file(Path("new.token"), Token),
    New = Start(new, "new.token", #{start_app => true}),
    ok = cluster:call(New, barrel_p2p, join, [Holder, #{await => ?WAIT_MS}]),
    compat_nodes:await_members([Holder, New]).

%% The archive has an authority, a token of the cluster `sample', and the data of the node `holder',
%% which has stored that name. All of them were made for this test.
a_released_cluster_name_holds(Config) ->
    Cluster = ?config(cluster, Config),
    Dir = unpack_tokens(Config),
    InCluster = fun(Name) ->
        Authority = filename:join(Dir, "authority"),
        {ok, Token, _Grant} = barrel_p2p_authority:create(Authority, #{cluster => Name}),
        (compat_nodes:new())#{os_env => [{"BARREL_P2P_TOKEN", binary_to_list(Token)}]}
    end,
    {1, Refusal} = cluster:boot_fails(Cluster, holder, InCluster("staging")),
    ?assertMatch({match, _}, re:run(Refusal, "cluster sample"), Refusal),
    Kept = [{"BARREL_P2P_TOKEN_FILE", filename:join(Dir, "kept.token")}],
    Holder = cluster:start(Cluster, holder, (compat_nodes:new())#{os_env => Kept}),
    {ok, _} = cluster:call(Holder, barrel_p2p, new_map, [m, #{persist => true}]),
    ?assertEqual([{k, 1}], cluster:call(Holder, barrel_p2p, map_to_list, [m])),
    Same = cluster:start(Cluster, same, InCluster("sample")),
    Other = cluster:start(Cluster, other, InCluster("staging")),
    ?assertEqual([pong, pang], [cluster:ping(Node, Holder) || Node <- [Same, Other]]).

a_released_cluster_keeps_its_keys_and_voters(Config) ->
    ok = compat_sample:unpack(Config),
    ReadKey = fun(Name) ->
        {ok, Key} = file:read_file(compat_sample:path(Config, [Name, "disk/keys/node.pub"])),
        Key
    end,
    [_, _, LastKey] = Keys = lists:map(ReadKey, [a, b, c]),
    {Waiting, Awaited} = order_of_start(?config(release, Config)),
    Early = [start_sample_node(Config, Name) || Name <- Waiting],
    compat_nodes:await_members(Early),
    AssertWaits = fun(Node) ->
        Wait = {voters, [<<(atom_to_binary(Name))/binary, "@127.0.0.1">> || Name <- Awaited]},
        cluster:await_equal(Node, {barrel_p2p_lifecycle, majority_wait, []}, Wait, ?WAIT_MS),
        Pin = cluster:call(Node, barrel_p2p_dist_keys, lookup_pin, ['c@127.0.0.1']),
        ?assertEqual({pinned, LastKey}, Pin)
    end,
    lists:foreach(AssertWaits, Early),
    Nodes = Early ++ [start_sample_node(Config, Name) || Name <- Awaited],
    majority_nodes:await_working(Nodes),
    Loaded = [cluster:call(Node, barrel_p2p_dist_auth, get_public_key, []) || Node <- Nodes],
    ?assertEqual([{ok, Key} || Key <- Keys], Loaded).

%% Two nodes are a majority of the contacts, but wait for a third that has stopped last. After a kill
%% of all nodes, any two begin.
order_of_start("c83933a") -> {[a, b], [c]};
order_of_start("eae519a") -> {[a], [b, c]}.

a_released_cluster_keeps_its_entities(Config) ->
    [A, B, _] = Nodes = start_sample(Config),
    lists:foreach(fun majority_nodes:start_carts/1, Nodes),
    {ok, Keys} = cluster:call(A, barrel_p2p_entity, stored_keys, [carts]),
    ?assertEqual(lists:seq(1, 50), lists:sort(Keys)),
    ok = compat_sample:assert_entities(A, carts),
    ?assertMatch({3, _}, cluster:call(B, barrel_p2p_entity, call, [carts, 11, {add, milk}, ?WAIT_MS])).

%% No worker runs, so the jobs also stay after their time.
a_released_cluster_keeps_its_snoozed_jobs(Config) ->
    [A | _] = Nodes = start_sample(Config),
    List = fun() -> lists:sort(lists:map(fun summarize_job/1, barrel_p2p_queue:list(work))) end,
    Keys = lists:seq(1, 5),
    Snoozed = [#{key => Key, payload => Key, attempts => 0, month => {2027, 2}} || Key <- Keys],
    lists:foreach(fun(Node) -> cluster:await_equal(Node, List, Snoozed, ?WAIT_MS) end, Nodes),
    Worker = #{queue => work, run => {compat_callbacks, run_job}},
    {ok, Outcomes} = cluster:call(A, barrel_p2p_queue, run_now, [Worker, #{scheduled => true}]),
    ?assertEqual([{Key, done} || Key <- Keys], lists:sort(Outcomes)),
    lists:foreach(fun(Node) -> cluster:await_equal(Node, List, [], ?WAIT_MS) end, Nodes).

summarize_job(#{key := Key, payload := Payload, attempts := Attempts, at := At}) ->
    {{Year, Month, _Day}, _Time} = calendar:system_time_to_universal_time(At, millisecond),
    #{key => Key, payload => Payload, attempts => Attempts, month => {Year, Month}}.

%% A worker would replace the stored times with those of today.
a_released_cluster_keeps_its_cron_times(Config) ->
    Nodes = start_sample(Config),
    Read = fun() ->
        not_found = barrel_p2p_reminder:get(work, nightly),
        Times = barrel_p2p_cron_times:read(work, nightly, os:system_time(millisecond)),
        maps:with([last, next], Times)
    end,
    Next = calendar:rfc3339_to_system_time(next_night(?config(release, Config)), [{unit, millisecond}]),
    Stored = #{last => 0, next => Next},
    lists:foreach(fun(Node) -> cluster:await_equal(Node, Read, Stored, ?WAIT_MS) end, Nodes).

next_night("c83933a") -> "2027-01-03T02:00:00+01:00";
next_night("eae519a") -> "2027-01-05T02:00:00+01:00".

%% Running entities remove the losses of more than a week ago. So the stored ones are read from the map
%% first, and the list must have only those of the open conflicts.
a_released_cluster_keeps_its_conflicts_and_losses(Config) ->
    [A | _] = Nodes = start_sample(Config),
    {Resolved, Open} = lists:split(10, lists:seq(1, 20)),
    {ok, _} = cluster:call(A, barrel_p2p, new_map, [plain_states, #{persist => true}]),
    Stored = fun() ->
        Entries = barrel_p2p:map_to_list(plain_states),
        lists:sort([{Key, Lost} || {{<<"lost">>, Key, _}, {_AtMs, [Lost]}} <- Entries])
    end,
    cluster:await_equal(A, Stored, [{Key, [right]} || Key <- Resolved], ?WAIT_MS),
    Start = fun(Node) ->
        ok = compat_merging:start_entities(Node, merging, {map, merging_states}),
        ok = compat_callbacks:start_entities(Node, plain, {map, plain_states})
    end,
    lists:foreach(Start, Nodes),
    Read = fun(Name) ->
        Call = fun(Key) -> barrel_p2p_entity:call(Name, Key, items, ?WAIT_MS) end,
        lists:usort([lists:sort(Call(Key)) || Key <- Resolved ++ Open])
    end,
    ?assertEqual([[left, right]], cluster:run(A, Read, [merging])),
    ?assertEqual([[left]], cluster:run(A, Read, [plain])),
    Listed = fun() ->
        Losses = barrel_p2p_entity_losses:list(),
        All = [{Name, Key, Lost} || #{entities := Name, key := Key, lost := Lost} <- Losses],
        All -- [{plain, Key, {state, [right]}} || Key <- Resolved]
    end,
    Expected = [{plain, Key, {state, [right]}} || Key <- Open],
    lists:foreach(fun(Node) -> cluster:await_equal(Node, Listed, Expected, ?WAIT_MS) end, Nodes).

released_functions_keys_metrics_and_commands_exist(Config) ->
    #{functions := Modules, keys := Keys, metrics := Metrics, commands := Commands} = ?config(api, Config),
    ?assertEqual([], [
        {Module, Function, Arity}
     || {Module, Functions} <- Modules,
        {module, _} <- [code:ensure_loaded(Module)],
        {Function, Arity} <- Functions,
        not erlang:function_exported(Module, Function, Arity)
    ]),
    Defaults = barrel_p2p_config:defaults(),
    %% The windows are upper limits, which a link uses only on a long path.
    ?assertEqual(
        [{Key, {ok, 8388608}} || ?config(release, Config) =:= "3a7d25a", Key <- [receive_window, send_window]],
        lists:sort([{Key, Found} || {Key, Default} <- Keys, Found <- [maps:find(Key, Defaults)], Found =/= {ok, Default}])
    ),
    Names = [element(1, Metric) || Metric <- barrel_p2p_metrics:catalogue()],
    ?assertEqual([], Metrics -- Names),
    Table = [{element(1, Command), element(2, Command)} || Command <- barrel_p2p_admin_commands:table()],
    ?assertEqual([], [
        Command
     || {Name, Arguments} = Command <- Commands, not accepts_arguments(words(Arguments), lists:keyfind(Name, 1, Table))
    ]).

%% Whether a command still takes these arguments and options. They may have become optional, and further ones must be.
accepts_arguments(_Released, false) ->
    false;
accepts_arguments(Released, {_Name, Arguments}) ->
    {Options, Positional} = lists:partition(fun(Word) -> lists:prefix("[--", Word) end, Released),
    {CurrentOptions, Current} = lists:partition(fun(Word) -> lists:prefix("[--", Word) end, lists:map(fun usage/1, Arguments)),
    Widened = [case lists:member(Word, Current) of true -> Word; false -> "[" ++ Word ++ "]" end || Word <- Positional],
    Options -- CurrentOptions =:= [] andalso lists:prefix(Widened, Current) andalso
        lists:all(fun(Word) -> hd(Word) =:= $[ end, lists:nthtail(length(Positional), Current)).

%% An option and its value are one word.
words("") ->
    [];
words(Arguments) ->
    Word = "\\[[^]]+\\]\\S*|--\\S+ \\S+|\\S+",
    {match, Words} = re:run(Arguments, Word, [global, {capture, first, list}]),
    lists:append(Words).

usage({optional, Word}) -> "[" ++ usage(Word) ++ "]";
usage({required, Option}) -> string:trim(usage(Option), both, "[]");
usage({flag, Word}) -> "[--" ++ option_name(Word) ++ "]";
usage({number, Word}) -> "[--" ++ option_name(Word) ++ " N]";
usage({contacts, Word}) -> "[--" ++ option_name(Word) ++ " CONTACT]...";
usage({Kind, Word}) -> "[--" ++ option_name(Word) ++ " " ++ usage(Kind) ++ "]";
usage(Word) -> string:uppercase(atom_to_list(Word)).

option_name(Word) ->
    lists:flatten(string:replace(atom_to_list(Word), "_", "-", all)).

%%%===================================================================
%%% Cases with nodes of the release
%%%===================================================================

%% One of three contacts is no majority, so only the released node lets the new one begin.
majority_begins_beside_a_released_node(Config) ->
    Cluster = ?config(cluster, Config),
    Maps = {replicated_maps, [{prices, #{persist => true}}]},
    Old = cluster:start(Cluster, old, (compat_nodes:old(Config))#{env => [Maps]}),
    ok = cluster:call(Old, barrel_p2p, map_put, [prices, tea, 450]),
    Absent = [lists:concat(["dns:127.0.0.1:", Port]) || Port <- cluster:free_ports(2)],
    Env = [Maps, {min_members, majority}, {contact_nodes, [Old | Absent]}],
    New = cluster:start(Cluster, new, (compat_nodes:new())#{env => Env}),
    cluster:await_equal(New, {barrel_p2p, ready, []}, ok, ?WAIT_MS),
    ?assertEqual({ok, 450}, cluster:call(New, barrel_p2p, map_get, [prices, tea])),
    %% the released node has left, so a restart does not wait for it
    ok = cluster:stop(Old, init_stop),
    compat_nodes:await_members([New]),
    ok = cluster:stop(New, init_stop),
    majority_nodes:await_working([cluster:restart(Cluster, New)]).

majority_waits_for_the_members_of_released_data(Config) ->
    Cluster = ?config(cluster, Config),
    Maps = {replicated_maps, [{prices, #{persist => true}}]},
    A = cluster:start(Cluster, a, (compat_nodes:old(Config))#{env => [Maps]}),
    B = cluster:start(Cluster, b, (compat_nodes:old(Config))#{env => [Maps]}),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    compat_nodes:await_members([A, B]),
    ok = cluster:stop(A, init_stop),
    ok = cluster:call(B, barrel_p2p, map_put, [prices, tea, 450]),
    ok = cluster:stop(B, init_stop),
    Env = [Maps, {min_members, majority}, {contact_nodes, [A, B]}],
    A = cluster:start(Cluster, a, (compat_nodes:new())#{env => Env}),
    Wait = {voters, [atom_to_binary(B)]},
    cluster:await_equal(A, {barrel_p2p_lifecycle, majority_wait, []}, Wait, ?WAIT_MS),
    B = cluster:start(Cluster, b, (compat_nodes:new())#{env => Env}),
    majority_nodes:await_working([A, B]),
    ?assertEqual({ok, 450}, cluster:call(A, barrel_p2p, map_get, [prices, tea])).

public_functions_return_the_same_as_in_the_release(Config) ->
    #{functions := Modules} = ?config(api, Config),
    [Old, New] = [
        begin
            Cluster = cluster:new(Config, Prefix),
            [A, B] = [cluster:start(Cluster, Name, Options) || Name <- [a, b]],
            Calls = cluster:run(A, fun public_calls:run/2, [B, ?config(release, Config)]),
            ok = cluster:stop(Cluster),
            Calls
        end
     || {Prefix, Options} <- [{"old", compat_nodes:old(Config)}, {"new", compat_nodes:new()}]
    ],
    ?assertEqual([], public_calls:differences(Old, New)),
    Made = [Call || {Call, _} <- New],
    ?assertEqual([], [
        {Module, Function, Arity}
     || {Module, Functions} <- Modules, {Function, Arity} <- Functions, not lists:member({Module, Function, Arity}, Made)
    ]).

the_protocol_has_what_the_release_uses(Config) ->
    Uses = remote_uses:in_directory(filename:join(?config(released, Config), "ebin")),
    ?assert(lists:member({barrel_p2p_reach, ask, 1}, Uses)),
    ?assertEqual([], remote_uses:undeclared(Uses)).

a_node_is_upgraded_in_place(Config) ->
    Cluster = ?config(cluster, Config),
    Env = #{env => [{replicated_maps, [{kept, #{persist => true}}]}]},
    [A, B] = [cluster:start(Cluster, Name, maps:merge(compat_nodes:old(Config), Env)) || Name <- [a, b]],
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    compat_nodes:await_members([A, B]),
    _ = [ok = cluster:call(A, barrel_p2p, map_put, [kept, I, I * I]) || I <- lists:seq(1, 100)],
    ok = cluster:call(A, barrel_p2p, map_remove, [kept, 1]),
    Squares = [{I, I * I} || I <- lists:seq(2, 100)],
    {ok, Key} = cluster:call(A, barrel_p2p_dist_auth, get_public_key, []),
    ok = cluster:stop(A, init_stop),
    A = cluster:start(Cluster, a, maps:merge(compat_nodes:new(), Env)),
    ?assertEqual({ok, Key}, cluster:call(A, barrel_p2p_dist_auth, get_public_key, [])),
    ?assertEqual(Squares, lists:sort(cluster:call(A, barrel_p2p, map_to_list, [kept]))),
    %% the node rejoins its neighbour by itself
    compat_nodes:await_members([A, B]),
    ok = cluster:call(A, barrel_p2p, map_put, [kept, 1, new]),
    cluster:await(B, fun() -> barrel_p2p:map_get(kept, 1) =:= {ok, new} end, ?WAIT_MS),
    ok = cluster:stop(B, init_stop),
    B = cluster:start(Cluster, b, maps:merge(compat_nodes:new(), Env)),
    compat_nodes:await_members([A, B]),
    ?assertEqual([{1, new} | Squares], lists:sort(cluster:call(B, barrel_p2p, map_to_list, [kept]))).

%% The node of the singleton goes first, so that children move between all pairs of versions.
a_rolling_upgrade_has_no_second_child_and_loses_no_reminder(Config) ->
    Cluster = ?config(cluster, Config),
    Dir = cluster:dir(Cluster),
    Partitions = 16,
    Env = #{env => [{ring_size, Partitions}]},
    Names = maps:from_list([{cluster:start(Cluster, Name, maps:merge(compat_nodes:old(Config), Env)), Name} || Name <- [a, b, c]]),
    [First | Others] = Nodes = maps:keys(Names),
    _ = [ok = cluster:call(Node, barrel_p2p, join, [First, #{await => ?WAIT_MS}]) || Node <- Others],
    ok = compat_records:open(Dir),
    compat_nodes:await_placement(Nodes),
    _ = [ok = cluster:call(Node, compat_application, launch, [Dir]) || Node <- Nodes],
    Leader = await_children(Nodes, Partitions),
    Later = [{later, I} || I <- lists:seq(1, 100)],
    _ = cluster:run(First, fun() -> [ok = barrel_p2p:remind_after(Key, 3600000, job) || Key <- Later] end),
    Upgrade = fun(Node) ->
        %% due before, during and after the restart
        Due = [{{Node, Setter, Ms}, Ms} || Setter <- Nodes, Ms <- lists:seq(0, 5000, 100)],
        _ = [cluster:run(Setter, fun() -> [ok = barrel_p2p:remind_after(Key, Ms, job) || {{_, S, _} = Key, Ms} <- Due, S =:= Setter] end) || Setter <- Nodes],
        ok = cluster:stop(Node, init_stop),
        Node = cluster:start(Cluster, map_get(Node, Names), maps:merge(compat_nodes:new(), Env)),
        ok = cluster:call(Node, compat_application, launch, [Dir]),
        _ = await_children(Nodes, Partitions),
        [Key || {Key, _} <- Due]
    end,
    Keys = lists:flatmap(Upgrade, [Leader | Nodes -- [Leader]]),
    Missing = fun() -> Keys -- [Key || {_, _, {ran, Key}} <- compat_records:read()] end,
    cluster:await_equal(First, Missing, [], ?WAIT_MS),
    _ = [cluster:await_equal(Node, fun() -> lists:sort([Key || #{key := Key} <- barrel_p2p_reminder:list(1000)]) end, Later, ?WAIT_MS) || Node <- Nodes],
    ?assertMatch({_, []}, compat_records:follow_children(compat_records:read())).

%% Waits until the singleton and each partition have one child, on their owner. Returns the node of the singleton.
await_children([First | _] = Nodes, Partitions) ->
    compat_nodes:await_placement(Nodes),
    Compare = fun() ->
        {Children, _} = compat_records:follow_children(compat_records:read()),
        Owners = [{barrel_p2p_shard:partition(Key), barrel_p2p:place(Key)} || Key <- lists:seq(1, 20 * Partitions)],
        Leader = element(2, barrel_p2p:leader(singleton)),
        case {lists:sort(maps:values(Children)), lists:usort([{singleton, Leader} | Owners])} of
            {Same, Same} -> {ok, Leader};
            Different -> Different
        end
    end,
    {ok, Node} = cluster:await(First, Compare, ?WAIT_MS),
    Node.

a_rolling_upgrade_and_downgrade_lose_no_call_state_or_job(Config) ->
    Cluster = ?config(cluster, Config),
    Released = compat_nodes:old(Config),
    Names = maps:from_list([{cluster:start(Cluster, Name, Released), Name} || Name <- [a, b, c]]),
    [First | Others] = Nodes = lists:sort(maps:keys(Names)),
    _ = [ok = cluster:call(Node, barrel_p2p, join, [First, #{await => ?WAIT_MS}]) || Node <- Others],
    compat_nodes:await_placement(Nodes),
    ok = compat_records:open(cluster:dir(Cluster)),
    %% one after the other, because released nodes that start a ring together start it twice
    _ = [launch_workload(Config, Node, [N || N <- Nodes, N =< Node]) || Node <- Nodes],
    roll_workload(Config, Names, compat_nodes:new()),
    roll_workload(Config, Names, Released),
    _ = [ok = cluster:call(Node, compat_workload, stop_clients, []) || Node <- Nodes],
    await_records(fun compat_workload:missing_jobs/1),
    Records = compat_records:read(),
    ?assertEqual([], compat_workload:failures(Records)),
    ?assertEqual(#{}, compat_workload:wrong_counts(Records)),
    ?assertMatch({_, []}, compat_records:follow_children(Records)),
    Calls = [Id || {_, _, {counted, Id, _, _}} <- Records],
    Jobs = [Key || {_, _, {queued, Key}} <- Records],
    {comment, io_lib:format("~b calls, ~b jobs", [length(Calls), length(Jobs)])}.

%% Restarts each node with another version. While both versions run, children move because of a stop,
%% a join, a drain and `resign/1'.
roll_workload(Config, Names, Options) ->
    Cluster = ?config(cluster, Config),
    [A, B, C] = Nodes = lists:sort(maps:keys(Names)),
    Replace = fun(Node) ->
        ok = cluster:stop(Node, init_stop),
        Node = cluster:start(Cluster, map_get(Node, Names), Options),
        launch_workload(Config, Node, Nodes)
    end,
    Resign = fun(Node) ->
        ok = cluster:call(Node, barrel_p2p, resign, [singleton]),
        await_work(Nodes, {resigned, Node})
    end,
    Replace(A),
    %% the order in which they lead: the oldest candidate first
    lists:foreach(Resign, [B, C, A]),
    ?assertMatch({ok, _}, cluster:call(B, barrel_p2p, drain, [])),
    Replace(B),
    Replace(C).

launch_workload(Config, Node, Working) ->
    Dir = cluster:dir(?config(cluster, Config)),
    ok = cluster:call(Node, compat_workload, launch, [Dir]),
    await_work(Working, {launched, Node}).

%% Records an event, and waits until all nodes have worked after it.
await_work(Nodes, Event) ->
    ok = compat_records:write({event, Event}),
    Earlier = length(compat_records:read()),
    await_records(fun(Records) ->
        Later = lists:nthtail(Earlier, Records),
        [{Event, Work} || Work <- compat_workload:missing_work(Nodes, Later)]
    end).

await_records(FindMissing) ->
    Check = fun() ->
        case FindMissing(compat_records:read()) of
            [] -> true;
            Missing -> {missing, Missing}
        end
    end,
    ?assertEqual(true, cluster:poll(Check, 2 * ?WAIT_MS, 250)).

a_downgrade_keeps_the_key_maps_and_reminders(Config) ->
    Cluster = ?config(cluster, Config),
    Env = #{env => [{replicated_maps, [{kept, #{persist => true}}]}]},
    A = cluster:start(Cluster, a, maps:merge(compat_nodes:new(), Env)),
    Key = cluster:call(A, barrel_p2p_dist_auth, get_public_key, []),
    ok = cluster:call(A, barrel_p2p, map_put, [kept, written, before]),
    ok = cluster:call(A, barrel_p2p, remind, [key, 0, payload]),
    ok = cluster:stop(A, init_stop),
    A = cluster:start(Cluster, a, maps:merge(compat_nodes:old(Config), Env)),
    ?assertEqual(Key, cluster:call(A, barrel_p2p_dist_auth, get_public_key, [])),
    ok = cluster:call(A, barrel_p2p, map_put, [kept, added, between]),
    ok = cluster:stop(A, init_stop),
    A = cluster:start(Cluster, a, maps:merge(compat_nodes:new(), Env)),
    ?assertEqual([{added, between}, {written, before}], lists:sort(cluster:call(A, barrel_p2p, map_to_list, [kept]))),
    ok = cluster:run(A, fun() -> barrel_p2p:subscribe_reminders(), receive {barrel_p2p_reminder, key, payload, _} -> ok end end).

%% The peer has pinned the key of the node. It has left, so it cannot supply entries.
a_node_dir_takes_in_released_data_and_allows_a_rollback(Config) ->
    Cluster = ?config(cluster, Config),
    Peer = cluster:start(Cluster, peer, compat_nodes:old(Config)),
    Node = cluster:start(Cluster, a, compat_nodes:old(Config)),
    ok = cluster:call(Node, barrel_p2p, join, [Peer, #{await => ?WAIT_MS}]),
    Keys = fun() -> {barrel_p2p_dist_auth:get_public_key(), barrel_p2p_dist_keys:lookup_pin(Peer)} end,
    {{ok, _}, {pinned, _}} = ReleasedKeys = cluster:run(Node, Keys),
    ok = cluster:call(Peer, barrel_p2p, leave, []),
    compat_nodes:await_members([Node]),
    Restart = fun(Options, Entries) ->
        ok = cluster:stop(Node, init_stop),
        Node = cluster:start(Cluster, a, Options),
        ?assertEqual(ReleasedKeys, cluster:run(Node, Keys)),
        ?assertEqual(pong, cluster:ping(Node, Peer)),
        check_and_change_map(Node, Entries)
    end,
    Upgraded = Restart(with_node_dir(Config, "volume"), check_and_change_map(Node, [])),
    ?assertEqual("volume", link_target(Config, Node)),
    RolledBack = Restart(compat_nodes:old(Config), Upgraded),
    _ = Restart(with_node_dir(Config, "volume"), RolledBack).

%% The running node has at first no file of maps that it could lock.
a_node_dir_takes_in_another_name_only_after_its_stop(Config) ->
    Cluster = ?config(cluster, Config),
    Old = cluster:start(Cluster, old, compat_nodes:old(Config)),
    StartBeside = fun(Name) ->
        Node = cluster:start(Cluster, Name, with_node_dir(Config, Name)),
        ?assertEqual(no_link, link_target(Config, Old)),
        _ = check_and_change_map(Node, []),
        cluster:kill(Node)
    end,
    ok = StartBeside(first),
    Early = check_and_change_map(Old, []),
    ok = StartBeside(second),
    {1, Refusal} = cluster:boot_fails(Cluster, old, with_node_dir(Config, "same_name")),
    ?assertMatch({match, _}, re:run(Refusal, "in use"), Refusal),
    ?assertEqual(no_link, link_target(Config, Old)),
    Late = check_and_change_map(Old, Early),
    ok = cluster:kill(Old),
    Renamed = cluster:start(Cluster, renamed, with_node_dir(Config, "volume")),
    ?assertEqual("volume", link_target(Config, Old)),
    Upgraded = check_and_change_map(Renamed, Late),
    {ok, Key} = cluster:call(Renamed, barrel_p2p_dist_auth, get_public_key, []),
    ok = cluster:stop(Renamed, init_stop),
    %% the new name has no link, so its rollback names the directories
    Volume = filename:join(cluster:dir(Cluster), "volume"),
    Leaves = [{auth_key_dir, "keys"}, {quic_cert_dir, "quic"}, {barrel_p2p_map_data_dir, "maps"}],
    Env = [{Setting, filename:join(Volume, Leaf)} || {Setting, Leaf} <- Leaves],
    Renamed = cluster:start(Cluster, renamed, (compat_nodes:old(Config))#{env => Env}),
    ?assertEqual({ok, Key}, cluster:call(Renamed, barrel_p2p_dist_auth, get_public_key, [])),
    _ = check_and_change_map(Renamed, Upgraded).

with_node_dir(Config, Name) ->
    Dir = filename:join(cluster:dir(?config(cluster, Config)), Name),
    (compat_nodes:new())#{env => [{node_dir, Dir}]}.

%% Returns the name of the directory to which `data/<node>' leads.
link_target(Config, Node) ->
    case file:read_link(filename:join([cluster:dir(?config(cluster, Config)), "data", Node])) of
        {ok, Target} -> filename:basename(Target);
        {error, einval} -> no_link
    end.

%% Expects these entries in a persistent map. Adds ten, removes the oldest, and returns the result.
check_and_change_map(Node, Entries) ->
    {ok, _} = cluster:call(Node, barrel_p2p, new_map, [kept, #{persist => true}]),
    ?assertEqual(Entries, lists:sort(cluster:call(Node, barrel_p2p, map_to_list, [kept]))),
    Added = [{{length(Entries), I}, I * I} || I <- lists:seq(1, 10)],
    _ = [ok = cluster:call(Node, barrel_p2p, map_put, [kept, Key, Value]) || {Key, Value} <- Added],
    [{Oldest, _} | Kept] = Entries ++ Added,
    ok = cluster:call(Node, barrel_p2p, map_remove, [kept, Oldest]),
    Kept.

%% Programs read the tool's JSON, so no field may disappear.
each_tool_version_works_with_each_node_version(Config) ->
    Cluster = ?config(cluster, Config),
    Runtime = string:trim(os:cmd("mktemp -d /tmp/bp2p.XXXXXX")),
    Options = #{env => [{admin_socket, true}], os_env => [{"XDG_RUNTIME_DIR", Runtime}]},
    OldTool = compat_nodes:pack_tool(Config, ?config(released, Config)),
    NewTool = compat_nodes:pack_tool(Config, current),
    [A, _] = OldNodes = start_tool_cluster(Cluster, [a, b], maps:merge(compat_nodes:old(Config), Options)),
    [B, _] = NewNodes = start_tool_cluster(Cluster, [c, d], maps:merge(compat_nodes:new(), Options)),
    #{commands := Offered} = ?config(api, Config),
    ok = maybe_start_entities_and_workers(OldNodes ++ NewNodes, lists:keyfind("entities", 1, Offered)),
    Reading = [
        "status", "members", "views", "services", "groups", "leaders", "rings", "entities",
        "reminders", "queues", "maps", "streams", "trust list", "identity show", "losses", "jobs",
        "jobs schedules", "raft"
    ],
    Commands = [Command || Command <- Reading, lists:keymember(Command, 1, Offered)],
    Fields = fun(Tool, Node, Command) ->
        Words = string:lexemes(Command, " ") ++ ["--json", "--node", atom_to_list(Node)],
        Env = [{"XDG_RUNTIME_DIR", Runtime}, {"TMPDIR", Runtime}],
        {0, Output} = test_os:command(["escript", Tool | Words], Env),
        case re:run(Output, "\"([a-z_]+)\":", [global, {capture, all_but_first, list}]) of
            {match, Found} -> lists:usort(lists:append(Found));
            nomatch -> []
        end
    end,
    _ = [
        ?assertEqual({Command, Name, []}, {Command, Name, Fields(OldTool, A, Command) -- Fields(Tool, Node, Command)})
     || Command <- Commands, {Name, Tool, Node} <- [{old_asks_new, OldTool, B}, {new_asks_old, NewTool, A}, {new, NewTool, B}]
    ],
    ok = file:del_dir_r(Runtime).

start_tool_cluster(Cluster, Names, Options) ->
    [First, Second] = Nodes = [cluster:start(Cluster, Name, Options) || Name <- Names],
    ok = cluster:call(First, barrel_p2p, join, [Second, #{await => ?WAIT_MS}]),
    compat_nodes:await_members(Nodes),
    _ = [cluster:run(Node, fun compat_nodes:squares/0) || Node <- Nodes],
    _ = [{ok, _} = cluster:call(Node, barrel_p2p, new_map, [shared]) || Node <- Nodes],
    _ = [cluster:await(Node, fun() -> length(barrel_p2p:list_services()) =:= 2 end, ?WAIT_MS) || Node <- Nodes],
    Nodes.

maybe_start_entities_and_workers(_Nodes, false) ->
    ok;
maybe_start_entities_and_workers(Nodes, _Command) ->
    lists:foreach(fun(Node) -> compat_callbacks:start_entities(Node, carts, memory) end, Nodes),
    lists:foreach(fun(Node) -> compat_callbacks:start_worker(Node, work, #{}) end, Nodes).

%%%===================================================================
%%% Internal
%%%===================================================================

%% Returns the directory that holds `data'.
unpack_data(Config) ->
    Dir = cluster:dir(?config(cluster, Config)),
    {0, _} = test_os:command(["tar", "-xzf", ?config(archive, Config), "-C", Dir, "--strip-components=1"], []),
    Dir.

unpack_tokens(Config) ->
    Dir = cluster:dir(?config(cluster, Config)),
    {0, _} = test_os:command(["tar", "-xzf", ?config(tokens, Config), "-C", Dir], []),
    ok = file:rename(filename:join(Dir, "holder/data"), filename:join(Dir, "data")),
    Dir.

%% Starts a current node on the released data.
start_keeper(Config) ->
    _ = unpack_data(Config),
    cluster:start(?config(cluster, Config), keeper, (compat_nodes:new())#{cookie => ?COOKIE}).

start_sample(Config) ->
    ok = compat_sample:unpack(Config),
    Nodes = [start_sample_node(Config, Name) || Name <- [a, b, c]],
    majority_nodes:await_working(Nodes),
    Nodes.

start_sample_node(Config, Name) ->
    cluster:start(?config(cluster, Config), Name, compat_sample:options(Config, Name)).

%% Runs on a node. `none' selects the reminders without a queue.
list_reminders(Queue) ->
    [
        {Key, At, Payload}
     || #{key := Key, at := At, payload := Payload} = Reminder <- barrel_p2p_reminder:list(100),
        maps:get(queue, Reminder, none) =:= Queue
    ].

%% When each node of the released data was pinned by the other one, and the fence of `importer'.
stored_values("84335d5") ->
    #{keeper_pinned => 1798314080, other_pinned => 1798314071, fence => 117854311388872704};
stored_values("c2d19ad") ->
    #{keeper_pinned => 1798573247, other_pinned => 1798573236, fence => 117871296178159616};
stored_values("a35b11c") ->
    #{keeper_pinned => 1798756590, other_pinned => 1798756575, fence => 117883311844556800}.

%% What the map `prices' of the released data holds.
prices() ->
    [{{n, I}, I * I} || I <- lists:seq(51, 200)] ++
        [
            {atom, ok},
            {<<"bin">>, <<0:256>>},
            {{shop, 7}, #{eur => 12, items => [a, "str", <<"b">>]}},
            {1, 1},
            {1.0, float},
            {"latin é", [1.5, -0.25]},
            {#{k => v}, {nested, [#{}]}},
            {'ünïcode', <<"grüße"/utf8>>}
        ].
