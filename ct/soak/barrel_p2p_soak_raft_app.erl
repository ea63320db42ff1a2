%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The application of the Raft soak, and its supervisor. Every node runs all of it.
-module(barrel_p2p_soak_raft_app).
-behaviour(application).
-behaviour(supervisor).

%% API
-export([launch/3, stop_client/0, servers/0, has_snapshot/0, count_installed_snapshots/0]).
%% Callbacks
-export([start/2, stop/1, init/1]).

-export_type([store/0]).

-type store() :: raft | map.

-define(GROUP, states).

%% @doc Starts the application. It is permanent, so the VM halts if its supervisor gives up.
-spec launch(store(), Servers :: [node()], Records :: file:filename()) -> ok.
launch(Store, Servers, Records) ->
    ok = barrel_p2p_soak_records:open(Records),
    Keys = [{applications, [barrel_p2p]}, {mod, {?MODULE, {Store, Servers}}}],
    ok = application:load({application, ?MODULE, Keys}),
    {ok, _} = application:ensure_all_started(?MODULE, permanent),
    ok.

%% @doc Returns when the calls of this node have ended, and it begins no more.
-spec stop_client() -> ok.
stop_client() ->
    supervisor:terminate_child(?MODULE, client).

-spec servers() -> [barrel_p2p_raft:server()].
servers() ->
    {ok, #{servers := Servers}} = barrel_p2p_raft:info(?GROUP),
    Servers.

%% @doc Whether a snapshot has replaced the beginning of this server's log.
-spec has_snapshot() -> boolean().
has_snapshot() ->
    read_counter(snapshot_index) > 0.

%% @doc Returns the number of snapshots that this server has received since its start.
-spec count_installed_snapshots() -> non_neg_integer().
count_installed_snapshots() ->
    read_counter(snapshot_installed).

read_counter(Name) ->
    lists:sum([Count || #{Name := Count} <- maps:values(ra_counters:overview())]).

-spec start(application:start_type(), {store(), [node()]}) -> supervisor:startlink_ret().
start(_Type, Arguments) ->
    supervisor:start_link({local, ?MODULE}, ?MODULE, Arguments).

-spec stop(term()) -> ok.
stop(_State) ->
    ok.

%% The supervisor tolerates no exit, because no failure of the store may reach it.
-spec init({store(), [node()]}) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init({Store, Servers}) ->
    Entities = barrel_p2p_soak_raft_entity:child_spec({Store, ?GROUP}),
    Client = barrel_p2p_soak_load:child_spec(#{call => fun append/0, mean_pause_ms => 200}),
    {ok, {#{intensity => 0}, store_children(Store, Servers) ++ [Entities, Client]}}.

store_children(raft, Servers) -> [barrel_p2p_raft:child_spec(#{name => ?GROUP, servers => Servers})];
store_children(map, _Servers) -> [].

%% Appends a unique number to a random entity. No call is repeated.
append() ->
    Keys = barrel_p2p_soak_raft_entity:keys(),
    Key = lists:nth(rand:uniform(length(Keys)), Keys),
    Number = binary:decode_unsigned(crypto:strong_rand_bytes(7)) + 1,
    ok = barrel_p2p_soak_records:write({appending, Key, Number}),
    %% the judge ignores this, which tells a late detection from a late answer in the journal
    ok = barrel_p2p_soak_records:write({members, barrel_p2p:members()}),
    Answer = barrel_p2p_soak_raft_entity:append(Key, Number),
    ok = barrel_p2p_soak_records:write({appended, Key, Number, Answer}).
