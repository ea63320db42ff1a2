%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The stored samples of the releases: unpacks one, and starts nodes on it. `compat_SUITE_data/README.md'
%%% describes them, and {@link compat_contents} checks that one is whole.
%%%
%%% ```
%%% Sample = compat_sample:unpack(Config, {"509d085", cluster}),
%%% Nodes = compat_sample:start(Sample, #{}),
%%% ok = compat_contents:assert_whole(Sample),
%%% ok = compat_sample:stop(Sample),
%%% Nodes = compat_sample:start(Sample, compat_nodes:previous()),
%%% ok = compat_contents:assert_still_whole(Sample).
%%% '''
-module(compat_sample).

-include_lib("common_test/include/ct.hrl").

%% Samples
-export([all/0, groups/1, from_group/1, unpack/2, read_api/0]).
%% Files
-export([path/2, node_dir/2]).
%% Nodes
-export([names/1, node_names/1, options/3, start/2, start_node/3, stop/1, has_ra/0]).

-export_type([id/0, sample/0]).

%% The folder and the name of an archive.
-type id() :: {Commit :: string(), kind()}.
-type kind() :: data | tokens | cluster | moved_values | partial_replica.
-type sample() :: #{
    release := string(),
    kind := kind(),
    config := list(),
    %% the public key of each node, as the archive has it
    keys := #{node() => binary()}
}.

%% Production refuses the guessable cookie with which the samples were made. No file depends on it.
-define(COOKIE, "7c1e9b04d5a3f8264e0b9d71a6c35f82").

%%%===================================================================
%%% Samples
%%%===================================================================

-spec all() -> [id(), ...].
all() ->
    [_ | _] = Archives = filelib:wildcard("*/*.tgz", archives()),
    [{filename:dirname(File), list_to_atom(filename:basename(File, ".tgz"))} || File <- Archives].

%% @doc For `groups/0' of a suite: one group for each sample that has cases.
-spec groups(fun((id()) -> Cases :: [atom()])) -> [{atom(), [], [atom(), ...]}].
groups(ListCases) ->
    Groups = [{group_name(Id), [], ListCases(Id)} || Id <- all()],
    [Group || {_, _, [_ | _]} = Group <- Groups].

%% @doc Unpacks the sample of a case in one of these groups.
-spec from_group(Config :: list()) -> sample().
from_group(Config) ->
    Group = proplists:get_value(name, ?config(tc_group_properties, Config)),
    [Id] = [Id || Id <- all(), group_name(Id) =:= Group],
    unpack(Config, Id).

group_name({Release, Kind}) ->
    list_to_atom(lists:concat([Kind, "_", Release])).

%% @doc Unpacks a sample into the directory of the cluster in `Config', which must have no other one.
-spec unpack(Config :: list(), id()) -> sample().
unpack(Config, {Release, Kind}) ->
    Sample = #{release => Release, kind => Kind, config => Config, keys => #{}},
    Archive = filename:join([archives(), Release, atom_to_list(Kind) ++ ".tgz"]),
    ok = extract(Sample, Archive),
    Keys = [{raft_nodes:name(Name), read_key(Sample, Name)} || Name <- names(Sample)],
    Sample#{keys := maps:from_list(Keys)}.

%% Some archives have a working directory for each node. The nodes of a test share one.
extract(#{kind := data} = Sample, Archive) ->
    run_tar(Sample, Archive, ["--strip-components=1"]);
extract(#{kind := tokens} = Sample, Archive) ->
    ok = run_tar(Sample, Archive, []),
    file:rename(path(Sample, ["holder/data"]), path(Sample, ["data"]));
extract(Sample, Archive) ->
    run_tar(Sample, Archive, []).

run_tar(Sample, Archive, Options) ->
    Command = ["tar", "--no-same-owner", "-xzf", Archive, "-C", path(Sample, []) | Options],
    {0, _} = test_os:command(Command, []),
    ok.

read_key(Sample, Name) ->
    {ok, Key} = file:read_file(filename:join(node_dir(Sample, Name), "keys/node.pub")),
    Key.

%% @doc Returns what the previous release offers, which is the only one with such a list.
-spec read_api() -> #{functions | keys | metrics | commands => list()}.
read_api() ->
    [File] = filelib:wildcard("*/api.eterm", archives()),
    {ok, Api} = file:consult(filename:join(archives(), File)),
    maps:from_list(Api).

archives() ->
    filename:join(test_os:source_root(), "ct/releases/compat_SUITE_data").

%%%===================================================================
%%% Files
%%%===================================================================

%% @doc Returns the path of an unpacked file.
-spec path(sample(), Parts :: [file:name()]) -> file:filename().
path(#{config := Config}, Parts) ->
    filename:join([cluster:dir(?config(cluster, Config)) | Parts]).

%% @doc Returns the directory that has the `keys' of a node. It also has its `maps', except in the
%% kinds `moved_values' and `partial_replica', where those are in `path(Sample, [Name])'.
-spec node_dir(sample(), Name :: atom()) -> file:filename().
node_dir(#{kind := cluster} = Sample, Name) -> path(Sample, [Name, disk]);
node_dir(Sample, Name) -> path(Sample, [data, raft_nodes:name(Name)]).

%%%===================================================================
%%% Nodes
%%%===================================================================

%% @doc Returns the short names of the nodes.
-spec names(sample()) -> [atom(), ...].
names(#{kind := data}) -> [keeper, other];
names(#{kind := tokens}) -> [holder];
names(#{kind := cluster}) -> [a, b, c];
names(#{kind := moved_values}) -> [one, two, witness, away];
names(#{kind := partial_replica}) -> [whole, partial].

-spec node_names(sample()) -> [node(), ...].
node_names(Sample) ->
    lists:map(fun raft_nodes:name/1, names(Sample)).

%% @doc Returns the options of a node on its stored data. The `env' and `os_env' of `More' are added
%% to those of the sample, and other options are replaced.
-spec options(sample(), Name :: atom(), More :: cluster:options()) -> cluster:options().
options(Sample, Name, More) ->
    Common = (compat_nodes:new())#{cookie => ?COOKIE},
    (maps:merge(Common, More))#{
        env => maps:get(env, More, []) ++ env(Sample, Name),
        os_env => maps:get(os_env, More, []) ++ os_env(Sample, Name)
    }.

env(#{kind := data}, _Name) ->
    [{replicated_maps, [{prices, #{persist => true}}, {empty, #{persist => true}}]}];
env(#{kind := tokens}, _Name) ->
    [];
env(#{kind := cluster, release := "c83933a"} = Sample, _Name) ->
    [{min_members, majority}, {contact_nodes, node_names(Sample)}];
env(#{kind := cluster} = Sample, _Name) ->
    [{mode, production}, {contact_nodes, node_names(Sample)}];
env(#{config := Config}, Name) ->
    [map_history:env(Config, Name), {replicated_maps, [{shared, #{persist => true}}]}].

os_env(#{kind := tokens} = Sample, _Name) -> [{"BARREL_P2P_TOKEN_FILE", path(Sample, ["kept.token"])}];
os_env(#{kind := cluster} = Sample, Name) -> [{"BARREL_P2P_NODE_DIR", node_dir(Sample, Name)}];
os_env(_Sample, _Name) -> [].

%% @doc Starts all nodes of a sample. Does not wait until they have found each other.
-spec start(sample(), More :: cluster:options()) -> [node()].
start(Sample, More) ->
    cluster:parallel([fun() -> start_node(Sample, Name, More) end || Name <- names(Sample)]).

%% @doc Starts one node with {@link options/3}, and with `ra' if the test has it.
-spec start_node(sample(), Name :: atom(), More :: cluster:options()) -> node().
start_node(#{config := Config} = Sample, Name, More) ->
    Options = options(Sample, Name, More),
    case has_ra() of
        true -> raft_nodes:boot(Config, Name, Options);
        false -> cluster:start(?config(cluster, Config), Name, Options)
    end.

%% @doc Stops all nodes of a sample in order, one after the other.
-spec stop(sample()) -> ok.
stop(Sample) ->
    lists:foreach(fun(Node) -> cluster:stop(Node, init_stop) end, node_names(Sample)).

%% @doc Whether `tools/with_ra.sh' runs the test.
-spec has_ra() -> boolean().
has_ra() ->
    code:which(ra) =/= non_existing.
