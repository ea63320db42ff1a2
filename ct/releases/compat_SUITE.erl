%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Compatibility with the previous release: its API and protocol exist, and each version opens the
%%% files of the other one. All cases but the first need its build, which `make compat' creates.
-module(compat_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    released_functions_keys_metrics_and_commands_exist/1,
    public_functions_return_the_same_as_in_the_release/1,
    the_protocol_has_what_the_release_uses/1,
    a_node_is_upgraded_in_place/1,
    majority_begins_beside_a_released_node/1,
    majority_waits_for_the_contacts_of_released_data/1,
    a_downgrade_keeps_the_key_maps_and_reminders/1,
    a_node_dir_takes_in_released_data_and_allows_a_rollback/1,
    a_node_dir_takes_in_another_name_only_after_its_stop/1
]).

-define(WAIT_MS, 30000).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [
        released_functions_keys_metrics_and_commands_exist,
        public_functions_return_the_same_as_in_the_release,
        the_protocol_has_what_the_release_uses,
        a_node_is_upgraded_in_place,
        majority_begins_beside_a_released_node,
        majority_waits_for_the_contacts_of_released_data,
        a_downgrade_keeps_the_key_maps_and_reminders,
        a_node_dir_takes_in_released_data_and_allows_a_rollback,
        a_node_dir_takes_in_another_name_only_after_its_stop
    ].

init_per_testcase(released_functions_keys_metrics_and_commands_exist, Config) -> Config;
init_per_testcase(_Case, Config) -> compat_nodes:skip_without_previous(Config).

%%%===================================================================
%%% The API
%%%===================================================================

released_functions_keys_metrics_and_commands_exist(_Config) ->
    #{functions := Modules, keys := Keys, metrics := Metrics, commands := Commands} = compat_sample:read_api(),
    ?assertEqual([], [
        {Module, Function, Arity}
     || {Module, Functions} <- Modules,
        {module, _} <- [code:ensure_loaded(Module)],
        {Function, Arity} <- Functions,
        not erlang:function_exported(Module, Function, Arity)
    ]),
    Defaults = barrel_p2p_config:defaults(),
    %% the changelog has a step for each default that has changed
    Changed = [{Key, Default} || {Key, Default} <- Keys, maps:find(Key, Defaults) =/= {ok, Default}],
    ?assertEqual([{name_conflict, keep}], Changed),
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

public_functions_return_the_same_as_in_the_release(Config) ->
    #{functions := Modules} = compat_sample:read_api(),
    [Old, New] = [
        begin
            Cluster = cluster:new(Config, Prefix),
            [A, B] = [cluster:start(Cluster, Name, Options) || Name <- [a, b]],
            Calls = cluster:run(A, fun public_calls:run/1, [B]),
            ok = cluster:stop(Cluster),
            Calls
        end
     || {Prefix, Options} <- [{"old", compat_nodes:previous()}, {"new", compat_nodes:new()}]
    ],
    ?assertEqual([], public_calls:differences(Old, New)),
    Made = [Call || {Call, _} <- New],
    ?assertEqual([], [
        {Module, Function, Arity}
     || {Module, Functions} <- Modules, {Function, Arity} <- Functions, not lists:member({Module, Function, Arity}, Made)
    ]).

the_protocol_has_what_the_release_uses(_Config) ->
    Uses = remote_uses:in_directory(filename:join(compat_nodes:library(previous), "ebin")),
    ?assert(lists:member({barrel_p2p_reach, ask, 1}, Uses)),
    #{retired := Retired} = remote_uses:released(),
    ?assertEqual(Retired, lists:sort(remote_uses:undeclared(Uses))).

%%%===================================================================
%%% The files
%%%===================================================================

a_node_is_upgraded_in_place(Config) ->
    Cluster = ?config(cluster, Config),
    Env = #{env => [{replicated_maps, [{kept, #{persist => true}}]}]},
    [A, B] = [cluster:start(Cluster, Name, maps:merge(compat_nodes:previous(), Env)) || Name <- [a, b]],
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

%% One of three contacts is no majority, so only the released node lets the new one begin.
majority_begins_beside_a_released_node(Config) ->
    Cluster = ?config(cluster, Config),
    Maps = {replicated_maps, [{prices, #{persist => true}}]},
    Old = cluster:start(Cluster, old, (compat_nodes:previous())#{env => [Maps]}),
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

%% The released nodes have used no majority, so their disks have no voters.
majority_waits_for_the_contacts_of_released_data(Config) ->
    Cluster = ?config(cluster, Config),
    Maps = {replicated_maps, [{prices, #{persist => true}}]},
    A = cluster:start(Cluster, a, (compat_nodes:previous())#{env => [Maps]}),
    B = cluster:start(Cluster, b, (compat_nodes:previous())#{env => [Maps]}),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    compat_nodes:await_members([A, B]),
    ok = cluster:stop(A, init_stop),
    ok = cluster:call(B, barrel_p2p, map_put, [prices, tea, 450]),
    ok = cluster:stop(B, init_stop),
    Env = [Maps, {min_members, majority}, {contact_nodes, [A, B]}],
    A = cluster:start(Cluster, a, (compat_nodes:new())#{env => Env}),
    Wait = {contacts, [atom_to_binary(B)]},
    cluster:await_equal(A, {barrel_p2p_lifecycle, majority_wait, []}, Wait, ?WAIT_MS),
    B = cluster:start(Cluster, b, (compat_nodes:new())#{env => Env}),
    majority_nodes:await_working([A, B]),
    ?assertEqual({ok, 450}, cluster:call(A, barrel_p2p, map_get, [prices, tea])).

a_downgrade_keeps_the_key_maps_and_reminders(Config) ->
    Cluster = ?config(cluster, Config),
    Env = #{env => [{replicated_maps, [{kept, #{persist => true}}]}]},
    A = cluster:start(Cluster, a, maps:merge(compat_nodes:new(), Env)),
    Key = cluster:call(A, barrel_p2p_dist_auth, get_public_key, []),
    ok = cluster:call(A, barrel_p2p, map_put, [kept, written, before]),
    ok = cluster:call(A, barrel_p2p, remind, [key, 0, payload]),
    ok = cluster:stop(A, init_stop),
    A = cluster:start(Cluster, a, maps:merge(compat_nodes:previous(), Env)),
    ?assertEqual(Key, cluster:call(A, barrel_p2p_dist_auth, get_public_key, [])),
    ok = cluster:call(A, barrel_p2p, map_put, [kept, added, between]),
    ok = cluster:stop(A, init_stop),
    A = cluster:start(Cluster, a, maps:merge(compat_nodes:new(), Env)),
    ?assertEqual([{added, between}, {written, before}], lists:sort(cluster:call(A, barrel_p2p, map_to_list, [kept]))),
    ok = cluster:run(A, fun() -> barrel_p2p:subscribe_reminders(), receive {barrel_p2p_reminder, key, payload, _} -> ok end end).

%% The peer has pinned the key of the node. It has left, so it cannot supply entries.
a_node_dir_takes_in_released_data_and_allows_a_rollback(Config) ->
    Cluster = ?config(cluster, Config),
    Peer = cluster:start(Cluster, peer, compat_nodes:previous()),
    Node = cluster:start(Cluster, a, compat_nodes:previous()),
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
    RolledBack = Restart(compat_nodes:previous(), Upgraded),
    _ = Restart(with_node_dir(Config, "volume"), RolledBack).

%% The running node has at first no file of maps that it could lock.
a_node_dir_takes_in_another_name_only_after_its_stop(Config) ->
    Cluster = ?config(cluster, Config),
    Old = cluster:start(Cluster, old, compat_nodes:previous()),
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
    Renamed = cluster:start(Cluster, renamed, (compat_nodes:previous())#{env => Env}),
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
