%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The application of the soak, and its supervisor. It uses only what the manual describes.
%%%
%%% A node of the role `web' runs a client. One of the role `backend' also runs the counters, the entities
%%% and the workers.
-module(barrel_p2p_soak_app).
-behaviour(application).
-behaviour(supervisor).

%% API
-export([launch/5, stop_client/0, restart_client/0, counters/0, owners/1, shutdown_ms/0, call/2]).
%% Callbacks
-export([start/2, stop/1, init/1, refuse_start/0]).

-export_type([role/0, version/0, load/0]).

-type role() :: backend | web.
-type load() :: #{counters := boolean(), entities := boolean()}.
-type version() :: good | barrel_p2p_soak_bad_counter:fault().

-define(PARTITIONS, 16).
%% Far longer than a move. Times are reported, and not judged.
-define(CALL_MS, 120000).
-define(START_TIMEOUT_MS, 1500).

%% @doc Starts the application. It is permanent, so the VM halts if its supervisor gives up.
-spec launch(role(), version(), Quorum :: none | majority, load(), Records :: file:filename()) -> ok.
launch(Role, Version, Quorum, Load, Records) ->
    ok = barrel_p2p_soak_records:open(Records),
    ok = barrel_p2p_soak_records:write({launched, Version}),
    Keys = [{applications, [barrel_p2p]}, {mod, {?MODULE, {Role, Version, Quorum, Load}}}],
    ok = application:load({application, ?MODULE, Keys}),
    application:start(?MODULE, permanent).

%% @doc Returns when the requests of this node's client are answered, and it sends no more.
-spec stop_client() -> ok.
stop_client() ->
    supervisor:terminate_child(?MODULE, client).

-spec restart_client() -> ok.
restart_client() ->
    {ok, _} = supervisor:restart_child(?MODULE, client),
    ok.

-spec counters() -> [barrel_p2p_soak_records:counter()].
counters() ->
    [singleton | lists:seq(0, ?PARTITIONS - 1)].

%% @doc Returns the members of the ring, with the owner of this partition first.
-spec owners(Partition :: non_neg_integer()) -> [node()].
owners(Partition) ->
    barrel_p2p_shard:owners(counters, find_key(Partition, 0), ?PARTITIONS).

%% @doc Returns the option `shutdown' of the counters.
-spec shutdown_ms() -> pos_integer().
shutdown_ms() ->
    10000.

-spec call(barrel_p2p_soak_records:counter(), barrel_p2p_soak_counter:request()) ->
    Reply :: term() | {failed, term()}.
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
init({Role, Version, Quorum, Load}) ->
    Group = [#{id => scope, start => {barrel_p2p_pg, start_link, []}}, #{id => listener, start => {barrel_p2p_soak_client, start_listener, []}}],
    Client = #{id => client, start => {barrel_p2p_soak_client, start_link, [Load]}, shutdown => infinity},
    {ok, {#{intensity => 0}, Group ++ children(Role, Version, Quorum, Load) ++ entities(Role, Load) ++ [Client]}}.

entities(backend, #{entities := true}) ->
    barrel_p2p_soak_entity:child_specs() ++ [barrel_p2p_soak_entity_load:child_spec()];
entities(_Role, _Load) ->
    [].

children(web, _Version, _Quorum, _Load) ->
    [];
children(backend, _Version, _Quorum, #{counters := false}) ->
    [#{id => worker, start => {barrel_p2p_soak_worker, start_link, []}}];
children(backend, Version, Quorum, #{counters := true}) ->
    Broken = options({?MODULE, refuse_start, []}),
    Singleton = counter_options(Version, [singleton]),
    Ring = counter_options(Version, []),
    [
        barrel_p2p_singleton:child_spec(Broken#{name => broken}),
        barrel_p2p_singleton:child_spec(Singleton#{name => counter, quorum => Quorum}),
        barrel_p2p_shard_children:child_spec(Ring#{ring => counters, partitions => ?PARTITIONS}),
        #{id => worker, start => {barrel_p2p_soak_worker, start_link, []}},
        #{id => mailer, start => {barrel_p2p_soak_mailer, start_link, []}, type => supervisor}
    ].

counter_options(good, Arguments) ->
    options({barrel_p2p_soak_counter, start_link, Arguments});
counter_options(Fault, Arguments) ->
    Options = options({barrel_p2p_soak_bad_counter, start_link, [Fault | Arguments]}),
    case Fault of
        init_hangs -> Options#{start_timeout => ?START_TIMEOUT_MS};
        _ -> Options
    end.

options(Start) ->
    #{start => Start, shutdown => shutdown_ms(), backoff => {100, 2000}}.

%% @private The start of a singleton that works on no node.
-spec refuse_start() -> {error, broken}.
refuse_start() ->
    {error, broken}.
