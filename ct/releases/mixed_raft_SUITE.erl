%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Raft servers and clients of the previous release in one group with current ones. `make compat' runs
%%% the suite.
-module(mixed_raft_SUITE).
-tier(ra).

-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_suite/1, end_per_suite/1]).
%% Cases
-export([
    public_functions_return_the_same_as_in_the_release/1,
    each_version_is_a_client_of_the_other/1,
    a_rolling_upgrade_and_its_rollback_lose_no_update/1
]).

-define(SERVERS, [a, b, c]).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [
        public_functions_return_the_same_as_in_the_release,
        each_version_is_a_client_of_the_other,
        a_rolling_upgrade_and_its_rollback_lose_no_update
    ].

init_per_suite(Config) ->
    compat_nodes:skip_without_previous(Config).

end_per_suite(_Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

public_functions_return_the_same_as_in_the_release(Config) ->
    Old = record_calls(Config, compat_nodes:previous(), compat_nodes:previous()),
    New = record_calls(Config, compat_nodes:new(), compat_nodes:new()),
    ?assertEqual([], public_calls:differences(Old, New)).

each_version_is_a_client_of_the_other(Config) ->
    Old = record_calls(Config, compat_nodes:previous(), compat_nodes:new()),
    New = record_calls(Config, compat_nodes:new(), compat_nodes:previous()),
    ?assertEqual([], public_calls:differences(Old, New)).

%% While the second server is down, each update needs one server of each version.
a_rolling_upgrade_and_its_rollback_lose_no_update(Config) ->
    [A | _] = raft_nodes:found(Config, ?SERVERS, compat_nodes:previous()),
    Versions = [compat_nodes:new(), compat_nodes:previous()],
    Steps = [{Name, Options} || Options <- Versions, Name <- ?SERVERS],
    Count = lists:foldl(fun(Step, Before) -> replace_server(Config, Step, Before) end, 0, Steps),
    ?assertEqual([Count], raft_nodes:stored(A)).

%%%===================================================================
%%% Steps
%%%===================================================================

record_calls(CaseConfig, ServerOptions, ClientOptions) ->
    Cluster = cluster:new(CaseConfig),
    Config = [{cluster, Cluster} | CaseConfig],
    [Server] = raft_nodes:found(Config, [a], ServerOptions),
    Client = raft_nodes:start(Config, b, [a], ClientOptions),
    ok = raft_nodes:await_ready(Client, ok),
    ?assertEqual([1], raft_nodes:call_all(Client, add)),
    Calls = cluster:run(Server, fun public_calls:run_raft/1, [Client]),
    ok = cluster:stop(Cluster),
    Calls.

%% Updates each cart while the server is down, and again after its start. Returns the new count.
replace_server(Config, {Name, Options}, Count) ->
    Node = raft_nodes:name(Name),
    [Other | _] = ?SERVERS -- [Name],
    ok = raft_nodes:stop_entities(Node, carts),
    ok = raft_nodes:stop_group(Node),
    ok = cluster:stop(Node, init_stop),
    ?assertEqual([Count + 1], raft_nodes:call_all(raft_nodes:name(Other), add)),
    Node = raft_nodes:start(Config, Name, ?SERVERS, Options),
    ok = raft_nodes:await_voters(Node, ?SERVERS),
    ok = raft_nodes:await_ready(Node, ok),
    ?assertEqual([Count + 2], raft_nodes:call_all(Node, add)),
    Count + 2.
