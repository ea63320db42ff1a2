%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Nodes with `ra' in their code path, for the suites of the tier `ra'.
%%%
%%% A supervisor on each node stands for that of an application. By default it runs the group `shop',
%%% and the entities `carts' of {@link test_entity}, which keep their states in that group.
%%%
%%% ```
%%% [A, B, _] = raft_nodes:found(Config, [a, b, c]),
%%% Client = raft_nodes:start(Config, d, [a, b, c]),
%%% [1] = raft_nodes:call_all(Client, add),
%%% ok = raft_nodes:wipe(Config, B),
%%% B = raft_nodes:restart(Config, B, [a, b, c]),
%%% ok = raft_nodes:await_voters(A, [a, b, c]).
%%% '''
%%%
%%% Lists of servers may have short names, such as `a', or node names.
-module(raft_nodes).
-behaviour(supervisor).

-include_lib("common_test/include/ct.hrl").

%% Nodes
-export([name/1, found/2, found/3, start/3, start/4, boot/3, restart/3, restart/4, wipe/2]).
-export([directory/2, group_file/2, path_arguments/0]).
%% Children
-export([start_group/2, start_group/3, stop_group/1, start_entities/3, stop_entities/2]).
%% Requests and the state of the group
-export([call/3, call_all/2, info/1, leader/1, await_voters/2, await_info/3, await_ready/2]).
-export([raft/3, store/3, increment/1, stored/1]).
-export([server/2, local_id/1, log_writer/1, runs_ra/1, settle/1]).
%% Callbacks
-export([init/1]).

-define(WAIT_MS, 60000).
-define(KEYS, 20).

%%%===================================================================
%%% Nodes
%%%===================================================================

%% @doc Returns the name that a node has, or will have.
-spec name(atom()) -> node().
name(Name) ->
    [Short | _] = string:split(atom_to_list(Name), "@"),
    list_to_atom(Short ++ "@127.0.0.1").

-spec found(Config :: list(), Servers :: [atom()]) -> [node()].
found(Config, Servers) ->
    found(Config, Servers, #{}).

%% @doc Starts the servers, and waits until all of them vote and are ready.
-spec found(Config :: list(), Servers :: [atom()], cluster:options()) -> [node()].
found(Config, Servers, Options) ->
    Nodes = [start(Config, Name, Servers, Options) || Name <- Servers],
    [ok = await_voters(Node, Servers) || Node <- Nodes],
    [ok = await_ready(Node, ok) || Node <- Nodes],
    Nodes.

-spec start(Config :: list(), atom(), Servers :: [atom()]) -> cluster:node_ref().
start(Config, Name, Servers) ->
    start(Config, Name, Servers, #{}).

%% @doc Starts a node with `shop' and `carts', and does not wait for the group. The servers are its
%% contacts, unless `env' names others.
-spec start(Config :: list(), atom(), Servers :: [atom()], cluster:options()) -> cluster:node_ref().
start(Config, Name, Servers, Options) ->
    Contacts = {contact_nodes, names(Servers) -- [name(Name)]},
    Node = boot(Config, Name, Options#{env => maps:get(env, Options, []) ++ [Contacts]}),
    start_children(Node, Servers).

%% @doc Starts a node whose supervisor has no children.
-spec boot(Config :: list(), atom(), cluster:options()) -> cluster:node_ref().
boot(Config, Name, Options) ->
    Args = path_arguments() ++ maps:get(args, Options, []),
    All = Options#{longnames => true, start_app => true, args => Args},
    start_supervisor(cluster:start(?config(cluster, Config), Name, All)).

-spec restart(Config :: list(), node(), Servers :: [atom()]) -> node().
restart(Config, Node, Servers) ->
    restart(Config, Node, Servers, #{}).

%% @doc Starts a node again, with `shop' and `carts'. Halts it first if it still runs.
-spec restart(Config :: list(), node(), Servers :: [atom()], cluster:options()) -> node().
restart(Config, Node, Servers, Options) ->
    Node = cluster:restart(?config(cluster, Config), Node, Options),
    start_children(start_supervisor(Node), Servers).

%% @doc Halts a node if it runs, and deletes all its data but the keys, which its peers have pinned.
-spec wipe(Config :: list(), node()) -> ok.
wipe(Config, Node) ->
    ok = cluster:stop(Node, halt),
    ok = file:del_dir_r(maps_directory(Config, Node)).

%% @doc Returns the directory of `shop' on a node that has the default directories.
-spec directory(Config :: list(), node()) -> file:filename().
directory(Config, Node) ->
    filename:join([maps_directory(Config, Node), "raft", "shop"]).

%% @doc Returns the file in which such a node notes `shop'.
-spec group_file(Config :: list(), node()) -> file:filename().
group_file(Config, Node) ->
    filename:join(maps_directory(Config, Node), "group-shop").

maps_directory(Config, Node) ->
    filename:join([cluster:dir(?config(cluster, Config)), "data", Node, "maps"]).

%% @doc Returns the arguments of `erl' that add `ra' to the path. Test nodes do not inherit ERL_LIBS.
-spec path_arguments() -> [string()].
path_arguments() ->
    Applications = [ra, aten, seshat, gen_batch_server],
    ["-pz" | [filename:join(code:lib_dir(Application), "ebin") || Application <- Applications]].

names(Names) ->
    lists:map(fun name/1, Names).

%%%===================================================================
%%% Children
%%%===================================================================

-spec start_group(cluster:node_ref(), Servers :: [atom()]) -> ok.
start_group(Node, Servers) ->
    start_group(Node, shop, Servers).

-spec start_group(cluster:node_ref(), Group :: atom(), Servers :: [atom()]) -> ok.
start_group(Node, Group, Servers) ->
    start_child(Node, barrel_p2p_raft, #{name => Group, servers => names(Servers)}).

-spec stop_group(cluster:node_ref()) -> ok.
stop_group(Node) ->
    stop_child(Node, {barrel_p2p_raft, shop}).

-spec start_entities(cluster:node_ref(), Name :: term(), Group :: atom()) -> ok.
start_entities(Node, Name, Group) ->
    Options = #{name => Name, module => test_entity, store => {raft, Group}, partitions => 16},
    start_child(Node, barrel_p2p_entity, Options).

-spec stop_entities(cluster:node_ref(), Name :: term()) -> ok.
stop_entities(Node, Name) ->
    stop_child(Node, {barrel_p2p_entity, Name}).

start_children(Node, Servers) ->
    ok = start_group(Node, Servers),
    ok = start_entities(Node, carts, shop),
    Node.

start_child(Node, Module, Options) ->
    {ok, _} = cluster:call(Node, supervisor, start_child, [?MODULE, Module:child_spec(Options)]),
    ok.

stop_child(Node, Id) ->
    ok = cluster:call(Node, supervisor, terminate_child, [?MODULE, Id]),
    ok = cluster:call(Node, supervisor, delete_child, [?MODULE, Id]).

start_supervisor(Node) ->
    cluster:run(Node, fun() ->
        {ok, Pid} = supervisor:start_link({local, ?MODULE}, ?MODULE, []),
        unlink(Pid)
    end),
    Node.

%% @private No restart hides the exit of a child.
-spec init([]) -> {ok, {supervisor:sup_flags(), []}}.
init([]) ->
    {ok, {#{intensity => 0}, []}}.

%%%===================================================================
%%% Requests and the state of the group
%%%===================================================================

%% @doc Calls one cart. Returns its reply, or `{exit, Reason}'.
-spec call(cluster:node_ref(), Key :: term(), Request :: term()) -> term().
call(Node, Key, Request) ->
    try
        cluster:call(Node, barrel_p2p_entity, call, [carts, Key, Request, ?WAIT_MS])
    catch
        exit:{Reason, {barrel_p2p_entity, call, _}} -> {exit, Reason}
    end.

%% @doc Calls the carts 1 to 20 at once. Returns the distinct results of {@link call/3}.
-spec call_all(cluster:node_ref(), Request :: term()) -> [term()].
call_all(Node, Request) ->
    for_all_keys(fun(Key) -> call(Node, Key, Request) end).

%% @doc Calls a function of {@link barrel_p2p_raft} for `shop'.
-spec raft(cluster:node_ref(), Function :: atom(), Arguments :: list()) -> term().
raft(Node, Function, Arguments) ->
    cluster:call(Node, barrel_p2p_raft, Function, [shop | Arguments]).

%% @doc Calls a function of the store of `carts'.
-spec store(cluster:node_ref(), load | save | delete, Arguments :: list()) -> term().
store(Node, Function, Arguments) ->
    cluster:call(Node, barrel_p2p_raft_store, Function, [{shop, carts} | Arguments]).

%% @doc Like `call_all(Node, get)', but asks the store. A running entity would hide a lost state.
-spec stored(cluster:node_ref()) -> [term()].
stored(Node) ->
    for_all_keys(fun(Key) ->
        case store(Node, load, [Key]) of
            {ok, State, _Version} -> State;
            Other -> Other
        end
    end).

%% @doc Like `call_all(Node, add)', but in the store, so it does not wait for a failover of entities.
-spec increment(cluster:node_ref()) -> [pos_integer() | {error, term()}].
increment(Node) ->
    for_all_keys(fun(Key) ->
        case store(Node, load, [Key]) of
            {ok, Count, Version} -> save_count(Node, Key, Count + 1, Version);
            not_found -> save_count(Node, Key, 1, undefined);
            {error, _} = Error -> Error
        end
    end).

save_count(Node, Key, Count, Version) ->
    case store(Node, save, [Key, Count, Version]) of
        {ok, _Next} -> Count;
        {error, _} = Error -> Error
    end.

for_all_keys(Fun) ->
    lists:usort(cluster:parallel([fun() -> Fun(Key) end || Key <- lists:seq(1, ?KEYS)])).

%% @doc Returns what one node shows of a server.
-spec server(cluster:node_ref(), node()) -> map().
server(Node, Wanted) ->
    #{servers := Servers} = info(Node),
    [Found] = [Server || #{node := Of} = Server <- Servers, Of =:= Wanted],
    Found.

%% @doc Returns the id of a node's disk, which is also that of its server in `ra'.
-spec local_id(cluster:node_ref()) -> {atom(), node()}.
local_id(Node) ->
    #{id := Id} = cluster:call(Node, barrel_p2p_raft_local, status, [shop]),
    Id.

%% @doc Returns the process of a server's write-ahead log. Suspend it for a disk that hangs.
-spec log_writer(node()) -> pid().
log_writer(Node) ->
    {System, Node} = local_id(Node),
    #{wal := Name} = cluster:call(Node, ra_system, derive_names, [System]),
    cluster:call(Node, erlang, whereis, [Name]).

%% @doc Whether a node has started `ra' or its failure detector.
-spec runs_ra(cluster:node_ref()) -> boolean().
runs_ra(Node) ->
    Running = cluster:call(Node, application, which_applications, []),
    lists:keymember(ra, 1, Running) orelse lists:keymember(aten, 1, Running).

%% @doc Has each node take more steps than any entry into a group needs. Call it before you assert
%% that a node stays out.
-spec settle([node()]) -> ok.
settle(Nodes) ->
    Step = fun(Node) -> ok = cluster:call(Node, barrel_p2p_raft_steward, refresh, [shop]) end,
    lists:foreach(Step, lists:append(lists:duplicate(5, Nodes))).

-spec info(cluster:node_ref()) -> map().
info(Node) ->
    {ok, Info} = cluster:call(Node, barrel_p2p_raft, info, [shop]),
    Info.

%% @doc Waits until a node sees one leader, and returns it.
-spec leader(cluster:node_ref()) -> node().
leader(Node) ->
    Find = fun() ->
        #{servers := Servers} = Info = info(Node),
        case [Leader || #{node := Leader, role := leader, health := ok} <- Servers] of
            [Leader] -> {ok, Leader};
            _ -> Info
        end
    end,
    {ok, Found} = cluster:poll(Find, ?WAIT_MS, 50),
    Found.

%% @doc Waits until the group serves requests, and has exactly these servers, all healthy voters.
-spec await_voters(cluster:node_ref(), Servers :: [atom()]) -> ok.
await_voters(Node, Names) ->
    Expected = lists:sort(names(Names)),
    await(Node, Expected, fun(#{status := Status, servers := Servers}) ->
        Status =:= ok andalso lists:sort(lists:map(fun healthy_voter/1, Servers)) =:= Expected
    end).

healthy_voter(#{node := Node, health := ok, role := leader}) -> Node;
healthy_voter(#{node := Node, health := ok, role := follower}) -> Node;
healthy_voter(Server) -> Server.

%% @doc Waits until a key of {@link info/1} has a value.
-spec await_info(cluster:node_ref(), Key :: atom(), Expected :: term()) -> ok.
await_info(Node, Key, Expected) ->
    await(Node, {Key, Expected}, fun(Info) -> maps:get(Key, Info) =:= Expected end).

await(Node, Expected, Holds) ->
    case cluster:poll(fun() -> Holds(info(Node)) end, ?WAIT_MS, 50) of
        true -> ok;
        {late, _} -> error({expected, Expected, Node, info(Node)})
    end.

-spec await_ready(cluster:node_ref(), ok | {error, list()}) -> ok.
await_ready(Node, Expected) ->
    true = cluster:await_equal(Node, {barrel_p2p, ready, []}, Expected, ?WAIT_MS),
    ok.
