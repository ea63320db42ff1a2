%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The application of the soak, and its supervisor. It uses only what the manual describes.
%%%
%%% A node of the role `web' runs a client. One of the role `backend' also runs the counters and a worker.
-module(barrel_p2p_soak_app).
-behaviour(application).
-behaviour(supervisor).

%% API
-export([launch/3, stop_client/0, counters/0, call/2]).
%% Callbacks
-export([start/2, stop/1, init/1, refuse_start/0]).

-export_type([role/0]).

-type role() :: backend | web.

-define(PARTITIONS, 16).
%% Far longer than a move. Times are reported, and not judged.
-define(CALL_MS, 60000).

%% @doc Starts the application. It is permanent, so the VM halts if its supervisor gives up.
-spec launch(role(), Quorum :: none | majority, Records :: file:filename()) -> ok.
launch(Role, Quorum, Records) ->
    ok = barrel_p2p_soak_records:open(Records),
    ok = application:load({application, ?MODULE, [{applications, [barrel_p2p]}, {mod, {?MODULE, {Role, Quorum}}}]}),
    application:start(?MODULE, permanent).

%% @doc Returns when the requests of this node's client are answered, and it sends no more.
-spec stop_client() -> ok.
stop_client() ->
    supervisor:terminate_child(?MODULE, client).

-spec counters() -> [barrel_p2p_soak_records:counter()].
counters() ->
    [singleton | lists:seq(0, ?PARTITIONS - 1)].

-spec call(barrel_p2p_soak_records:counter(), add | read) -> Reply :: term() | {failed, term()}.
call(Counter, Request) ->
    try
        case Counter of
            singleton -> barrel_p2p_singleton:call(counter, Request, ?CALL_MS);
            Partition -> barrel_p2p_shard_children:call(counters, find_key(Partition, 0), Request, ?CALL_MS)
        end
    catch
        exit:{Reason, _Location} -> {failed, Reason}
    end.

find_key(Partition, Key) ->
    case erlang:phash2(Key, ?PARTITIONS) of
        Partition -> Key;
        _ -> find_key(Partition, Key + 1)
    end.

start(_Type, Arguments) ->
    supervisor:start_link({local, ?MODULE}, ?MODULE, Arguments).

stop(_State) ->
    ok.

%% The supervisor tolerates no exit, because no failure of a counter may reach it.
init({Role, Quorum}) ->
    Options = #{shutdown => 10000, backoff => {100, 2000}},
    Backend = [
        barrel_p2p_singleton:child_spec(Options#{name => broken, start => {?MODULE, refuse_start, []}}),
        barrel_p2p_singleton:child_spec(Options#{name => counter, quorum => Quorum, start => {barrel_p2p_soak_counter, start_link, [singleton]}}),
        barrel_p2p_shard_children:child_spec(Options#{ring => counters, partitions => ?PARTITIONS, start => {barrel_p2p_soak_counter, start_link, []}}),
        #{id => worker, start => {barrel_p2p_soak_worker, start_link, []}}
    ],
    Group = [#{id => scope, start => {barrel_p2p_pg, start_link, []}}, #{id => listener, start => {barrel_p2p_soak_client, start_listener, []}}],
    Client = #{id => client, start => {barrel_p2p_soak_client, start_link, []}, shutdown => infinity},
    {ok, {#{intensity => 0}, Group ++ [Child || Role =:= backend, Child <- Backend] ++ [Client]}}.

%% @private The start of a singleton that works on no node.
-spec refuse_start() -> {error, broken}.
refuse_start() ->
    {error, broken}.
