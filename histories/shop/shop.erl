%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The application that runs on each node of a history, and its supervisor. It uses only what the
%%% manual describes, and writes what it asks and gets to {@link shop_journal}.
-module(shop).
-behaviour(application).
-behaviour(supervisor).

%% API
-export([launch/1, setting/1, has/1, options/2, is_broken/1, new_id/0, pick/1, in_parallel/2]).
%% Callbacks
-export([start/2, stop/1, init/1]).

-export_type([feature/0, version/0, id/0]).

-type feature() ::
    shop_lists:kind() | merge | map | no_persist | jobs | cron | reminders | messages | groups | names
    | streams | timers | connectors | sleep | partial_mesh | pods.

-type version() :: current | released | client | init_crashes | continue_crashes | init_hangs.
%% `released' runs on the last release of the library. A `client' sends requests, but has no children,
%% entities or workers. The last three cannot start the children of their ring.

-type id() :: pos_integer().
%% Unique in a history.

-type settings() :: #{
    host := history_world:host(),
    vm := pos_integer(),
    version := version(),
    %% the release of the library
    build := current | released,
    features := [feature()],
    raft_servers := [node()],
    copies := pos_integer(),
    pace := timeout()
}.

-define(IDS_PER_VM, 1000000).

%% @doc Starts the application as a release does: the VM halts if it fails.
-spec launch(settings()) -> ok.
launch(Settings) ->
    persistent_term:put(?MODULE, Settings#{ids => atomics:new(1, [])}),
    ok = application:load({application, shop, [{applications, [barrel_p2p]}, {mod, {?MODULE, []}}]}),
    case application:ensure_all_started(shop, permanent) of
        {ok, _} -> ok;
        {error, _} -> halt(1)
    end.

-spec setting(atom()) -> term().
setting(Key) ->
    maps:get(Key, persistent_term:get(?MODULE)).

-spec has(feature()) -> boolean().
has(Feature) ->
    lists:member(Feature, setting(features)).

%% @doc The shop relies on the defaults of the library. On the previous release it adds the options
%% that those have replaced, as an application does before its upgrade.
-spec options(map(), OnPreviousRelease :: map()) -> map().
options(Options, OnPreviousRelease) ->
    case setting(build) of
        current -> Options;
        released -> maps:merge(Options, OnPreviousRelease)
    end.

-spec is_broken(version()) -> boolean().
is_broken(Version) ->
    lists:member(Version, [init_crashes, continue_crashes, init_hangs]).

-spec new_id() -> id().
new_id() ->
    setting(vm) * ?IDS_PER_VM + atomics:add_get(setting(ids), 1, 1).

-spec pick([Item, ...]) -> Item.
pick(Items) ->
    lists:nth(rand:uniform(length(Items)), Items).

%% @doc Like `lists:map/2', with a process for each item.
-spec in_parallel(fun((Item) -> Result), [Item]) -> [Result].
in_parallel(Fun, Items) ->
    Requests = [erpc:send_request(node(), fun() -> Fun(Item) end) || Item <- Items],
    lists:map(fun erpc:receive_response/1, Requests).

-spec start(application:start_type(), []) -> {ok, pid()}.
start(_Type, []) ->
    {ok, _} = supervisor:start_link({local, ?MODULE}, ?MODULE, []).

-spec stop(term()) -> ok.
stop(_State) ->
    ok.

%% No fault may reach this supervisor, so it tolerates no exit.
-spec init([]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init([]) ->
    Basics = lists:flatmap(fun basic_children/1, setting(features)),
    Workers =
        case setting(version) of
            client -> [];
            _ -> lists:flatmap(fun workers/1, setting(features))
        end,
    Customers = #{id => customers, start => {shop_customers, start_link, []}, shutdown => infinity},
    {ok, {#{intensity => 0}, Basics ++ [child(shop_watcher)] ++ Workers ++ [Customers]}}.

basic_children(raft_entities) ->
    [barrel_p2p_raft:child_spec(#{name => shop, servers => setting(raft_servers)})];
basic_children(messages) ->
    [child(shop_messages)];
basic_children(streams) ->
    [child(shop_streams)];
basic_children(names) ->
    [child(shop_names)];
basic_children(groups) ->
    [child(barrel_p2p_pg), child(shop_groups)];
basic_children(_Feature) ->
    [].

workers(jobs) ->
    [shop_jobs:child_spec()];
workers(timers) ->
    shop_timers:child_specs();
workers(connectors) ->
    shop_connectors:child_specs();
workers(reminders) ->
    [#{id => reminders, start => {shop_reminders, start_link, []}, type => supervisor}];
workers(Feature) ->
    case lists:member(Feature, shop_lists:kinds()) of
        true -> [shop_lists:child_spec(Feature)];
        false -> []
    end.

child(Module) ->
    #{id => Module, start => {Module, start_link, []}}.
