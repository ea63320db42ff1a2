%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Starts the nodes of the shop as the installer sets them up: with its flags, a token, a
%%% `node_dir' and the mode `production'.
-module(history_nodes).

%% API
-export([name/1, new_name/2, start/4, start_unnamed/3, record_usage/2]).

-type world() :: history_world:world().
-type host() :: history_world:host().
-type options() :: #{
    name := node(),
    version := shop:version(),
    lacks := nothing | token | dir | address,
    pace := timeout()
}.

%% A release has a cookie, which a node without a token uses.
-define(COOKIE, "Zr4nV8wq1LtXe6HbK0ydP3sMfA7uJc9G").
-define(CALL_MS, 30000).

-spec name(host()) -> node().
name(Host) ->
    list_to_atom(lists:concat([shop@web, Host])).

-spec new_name(world(), host()) -> node().
new_name(World, Host) ->
    list_to_atom(lists:concat([name(Host), "-", history_world:now(World)])).

-spec start(world(), host(), options(), history_plan:plan()) -> ok.
start(World, Host, #{name := Name, version := Version, lacks := Lacks, pace := Pace}, Plan) ->
    #{features := Features} = Plan,
    Build = choose_build(Version, Plan),
    Library = library(Build),
    Libraries = {"ERL_LIBS", lists:join(":", [Library | list_dependencies(Features, Build)])},
    Paths = [{Variable, history_machines:path(Host, File)} || {Variable, File} <- files(Lacks)],
    OfFeatures = [Setting || Feature <- Features, Setting <- settings(Feature, Features, Build)],
    Settings = [{mode, production} | port(Lacks)] ++ OfFeatures,
    Flags = [
        ["-sname ", atom_to_list(Name), " -setcookie ", ?COOKIE],
        ["-args_file ", Library, "/barrel_p2p/priv/", args_file(Features)]
        | [io_lib:format("-barrel_p2p ~w '~w'", [Key, Value]) || {Key, Value} <- Settings]
    ],
    history_world:record(World, Host, {started, Name, Version}),
    Vm = history_machines:start_erl(World, Host, [Libraries | Paths], Flags),
    Shop = #{
        host => Host,
        vm => Vm,
        version => Version,
        build => Build,
        features => Features,
        raft_servers => lists:map(fun name/1, history_plan:raft_servers(Plan)),
        copies => history_plan:copies(Plan),
        pace => Pace
    },
    history_world:cast(World, [Host], {shop, launch, [Shop]}).

-spec start_unnamed(world(), host(), history_plan:plan()) -> ok.
start_unnamed(World, Host, Plan) ->
    _Vm = history_machines:start_erl(World, Host, [{"ERL_LIBS", library(choose_build(current, Plan))}], []),
    ok.

-spec record_usage(world(), host()) -> ok.
record_usage(World, Host) ->
    case history_world:call(World, [Host], {shop_console, usage, []}, ?CALL_MS) of
        [{Host, {ok, #{os_pid := OsPid} = Usage}}] ->
            Resident = history_machines:resident_kib(World, OsPid),
            history_world:record(World, Host, {usage, Usage#{resident_kib => Resident}});
        [{Host, {error, State}}] when State =:= down; State =:= paused ->
            ok
    end.

choose_build(released, _Plan) -> released;
choose_build(_Version, #{build := Build}) -> Build.

library(Build) ->
    history_machines:code_path(atom_to_list(Build)).

list_dependencies(Features, Build) ->
    OfDatabase = ["elixir", lists:concat([Build, "_ecto"])],
    Names = ["ra" | [Name || database_entities <- Features, Name <- OfDatabase]],
    lists:map(fun history_machines:code_path/1, Names).

files(nothing) -> files(token) ++ files(dir);
files(token) -> [{"BARREL_P2P_NODE_DIR", "disk/node"}];
files(dir) -> [{"BARREL_P2P_TOKEN_FILE", "token"}];
files(address) -> [{"BARREL_P2P_NODE_DIR", "spare/node"}, {"BARREL_P2P_TOKEN_FILE", "token_by_name"}].

%% Like a new machine, this node is not found by the others.
port(address) -> [{listen_port, 9200}];
port(_Lacks) -> [].

args_file(Features) ->
    case lists:member(partial_mesh, Features) of
        true -> "barrel_p2p.args";
        false -> "barrel_p2p_drop_in.args"
    end.

settings(map, Features, _Build) -> [{replicated_maps, [{prices, #{persist => not lists:member(no_persist, Features)}}]}];
settings(names, _Features, released) -> [{name_conflict, oldest}];
settings(sleep, _Features, _Build) -> [{active_size, 3}, {small_cluster_size, 0}, {dist_sleep_ms, 1000}];
settings(_Feature, _Features, _Build) -> [].
