%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs a cluster of real nodes on this machine, for the tests of applications.
%%%
%%% ```
%%% {ok, Cluster} = barrel_p2p_test_cluster:start(3, #{profile => drop_in, applications => [my_app]}),
%%% [A, B, C] = barrel_p2p_test_cluster:nodes(Cluster),
%%% ok = barrel_p2p_test_cluster:call(Cluster, A, fun my_app:put/2, [key, value]),
%%% ok = barrel_p2p_test_cluster:partition(Cluster, [[A, B], [C]]),
%%% ok = barrel_p2p_test_cluster:heal(Cluster),
%%% ok = barrel_p2p_test_cluster:await(Cluster, C, {my_app, has, [key]}, 30000),
%%% ok = barrel_p2p_test_cluster:stop(Cluster).
%%% '''
%%%
%%% Each node is a separate VM with its own keys, certificate and port, and with the code path of the test VM. OTP's
%%% `peer' controls it over standard input and output. So the test VM needs no node name, calls work during a netsplit,
%%% and root is not needed. Clusters are isolated from each other.
%%%
%%% {@link partition/2} causes a netsplit: it silently drops every datagram between its groups, also for
%%% nodes that restart meanwhile. It does not affect another carrier, or your own sockets. Connections
%%% end after about 5 s, or with the profile `drop_in' after about `net_ticktime'. These keys in `env' make
%%% the nodes detect failures sooner: `{idle_timeout_ms, 2000}', `{keep_alive_ms, 500}',
%%% `{probe_period_ms, 1000}', `{suspect_timeout_ms, 1000}' and `{shuffle_period, 1000}'.
%%%
%%% A cluster has an owner, by default the process that starts it. When the owner exits, all nodes are
%%% killed and the temporary directory is removed. If the test VM dies, the nodes end and the directory
%%% stays. In Common Test, `init_per_suite' and `init_per_testcase' may run in processes that exit before
%%% the case ends, so start the cluster in the case or set `owner'.
%%%
%%% In an ExUnit module, write `@after_compile :barrel_p2p_test_cluster' so that its functions can run on the nodes.
%%%
%%% All timeouts are in milliseconds. Functions that need a running node raise `{not_running, Node}' or
%%% `{unknown_node, Node}'.
%%%
%%% A cluster has one server, and one keeper process per node. Calls to nodes bypass the
%%% server, which is busy while nodes start and stop.
-module(barrel_p2p_test_cluster).
-behaviour(gen_server).

-compile({no_auto_import, [nodes/1]}).

%% API
-export([
    start/1,
    start/2,
    stop/1,
    nodes/1,
    running/1,
    dir/1,
    os_pid/2,
    call/4,
    call/5,
    await/4,
    await_members/2,
    await_members/3,
    add_node/1,
    stop_node/2,
    kill_node/2,
    suspend_node/2,
    resume_node/2,
    restart_node/2,
    restart_node/3,
    partition/2,
    cut_direct/2,
    heal/1
]).
%% Callback of Elixir's compiler
-export(['__after_compile__'/2]).
%% For tests
-export([node_name/2, in_order/1, in_parallel/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-export_type([cluster/0, options/0, condition/0]).

-opaque cluster() :: {pid(), ets:tid()}.

-type condition() :: fun(() -> term()) | {module(), atom(), [term()]}.
%% A function that {@link await/4} calls on a node.

-type options() :: #{
    profile => default | drop_in,
    name => atom(),
    dir => file:filename(),
    env => [{atom(), term()}],
    args => [string()],
    applications => [atom()],
    join => boolean(),
    carrier => barrel_p2p | inet_tcp,
    timeout => pos_integer(),
    owner => pid()
}.
%% The options of a cluster.
%% <ul>
%% <li>`profile': `drop_in' gives the nodes the flags of the installer, and so a full mesh. They also get
%% the configuration of the applications in this VM, except `kernel', and except the directories,
%% addresses, contacts, credentials and `voters' of `barrel_p2p'. In place of the mode `development'
%% they get `production', and they do get `min_members'. So entities need their `store', and a test
%% that stops all nodes must restart enough of them. Your `vm.args' is not read. The default is a partial mesh
%% without that configuration, in which `global' is local to each node.</li>
%% <li>`name': the prefix of the node names. The default gives `node01@127.0.0.1' and so on.</li>
%% <li>`dir': the directory for all files. The default is a temporary one, which is removed when the
%% cluster stops.</li>
%% <li>`env': the application environment of `barrel_p2p'. It overrides the profile.</li>
%% <li>`args': further arguments of `erl'. They override all other settings. In Elixir they are
%% charlists.</li>
%% <li>`applications': the applications to start on each node after `barrel_p2p'.</li>
%% <li>`join': whether the nodes join each other before {@link start/2} returns. The default is
%% `true'. They are then contacts of each other, so the work of a node that you restart alone waits.</li>
%% <li>`carrier': the distribution carrier. The default is `barrel_p2p'.</li>
%% <li>`timeout': the time limit of each step. The default is 60000.</li>
%% <li>`owner': the cluster stops when this process exits.</li>
%% </ul>

-record(node, {
    name :: node(),
    profile = default :: default | drop_in,
    %% `undefined' while the node is stopped.
    keeper :: pid() | undefined,
    up :: barrel_p2p_test_node:up() | undefined,
    %% A suspended VM does not reply to calls.
    suspended = false :: boolean(),
    address :: {inet:ip_address(), inet:port_number()} | undefined
}).
-record(state, {
    table :: ets:tid(),
    options :: options(),
    dir :: file:filename(),
    made_dir :: boolean(),
    cookie :: string(),
    owner :: reference(),
    groups = [] :: [[node()]],
    direct_groups = [] :: [[node()]]
}).

-define(TIMEOUT_MS, 60000).
%% Number of nodes that serve as contacts. With only one, no node could rejoin while it is down.
-define(CONTACTS, 3).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Like {@link start/2} with the default options.
-spec start(N :: pos_integer()) -> {ok, cluster()} | {error, term()}.
start(N) ->
    start(N, #{}).

%% @doc Starts `N' nodes and, unless `join' is `false', waits until all are members. After an error no node is left
%% running. `{not_booted, Failures}' and `{not_started, Failures}' list the nodes whose VM or applications did not start.
-spec start(N :: pos_integer(), barrel_p2p:or_list(options())) -> {ok, cluster()} | {error, term()}.
start(N, Given) when is_integer(N), N > 0 ->
    Keys = [profile, name, dir, env, args, applications, join, carrier, timeout, owner],
    Options = barrel_p2p_options:warn_unknown({"barrel_p2p_test_cluster:start", Keys}, Given),
    case gen_server:start(?MODULE, {N, maps:merge(#{owner => self()}, Options)}, [{timeout, infinity}]) of
        {ok, Server} -> {ok, {Server, gen_server:call(Server, table, infinity)}};
        {error, _} = Error -> Error
    end.

%% @doc Kills all nodes and removes the temporary directory. Returns when that is done, even if the exit of the owner
%% began it.
-spec stop(cluster()) -> ok.
stop({Server, _}) ->
    Monitor = erlang:monitor(process, Server),
    _ =
        try
            gen_server:stop(Server, normal, infinity)
        catch
            exit:_ -> ended
        end,
    receive
        {'DOWN', Monitor, process, Server, _Reason} -> ok
    end.

%% @doc Returns the names of all nodes, including stopped ones, in numerical order.
-spec nodes(cluster()) -> [node()].
nodes({_, Table}) ->
    in_order([Node || #node{name = Node} <- ets:tab2list(Table)]).

%% @doc Returns the names of the running nodes, in numerical order.
-spec running(cluster()) -> [node()].
running({_, Table}) ->
    in_order([Node || #node{name = Node, keeper = Keeper} <- ets:tab2list(Table), Keeper =/= undefined]).

%% @doc Returns the working directory of the nodes. It contains their logs, and their files under `data'.
-spec dir(cluster()) -> file:filename().
dir({Server, _}) ->
    gen_server:call(Server, dir, infinity).

%% @doc Returns the OS process id of a running node.
-spec os_pid(cluster(), node()) -> string().
os_pid(Cluster, Node) ->
    maps:get(os_pid, up(Cluster, Node)).

%% @doc Applies `Fun' to `Arguments' on a node, without a timeout. Exceptions are re-raised in the caller.
-spec call(cluster(), node(), Fun, Arguments :: [term()]) -> term() when Fun :: fun().
call(Cluster, Node, Fun, Arguments) ->
    call(Cluster, Node, erlang, apply, [Fun, Arguments]).

%% @doc Like {@link call/4}, with a module and a function name.
-spec call(cluster(), node(), module(), Function :: atom(), Arguments :: [term()]) -> term().
call(Cluster, Node, Module, Function, Arguments) ->
    #{peer := Peer} = up(Cluster, Node),
    try
        peer:call(Peer, Module, Function, Arguments, infinity)
    catch
        error:undef:Stack ->
            ok = barrel_p2p_test_code:explain_undef(Stack),
            erlang:raise(error, undef, Stack);
        %% from the process that evaluates a condition
        error:{undef, Origin}:Stack when is_list(Origin) ->
            ok = barrel_p2p_test_code:explain_undef(Origin),
            erlang:raise(error, {undef, Origin}, Stack)
    end.

%% @doc Waits until `Condition' returns `true' on a node. It is evaluated after each membership event and every 100 ms.
%% After `Ms' the error contains its last result.
-spec await(cluster(), node(), condition(), timeout()) -> ok | {error, {timeout, Last :: term()}}.
await(Cluster, Node, Condition, Ms) ->
    call(Cluster, Node, barrel_p2p_test_node, await, [Condition, Ms]).

%% @doc Like {@link await_members/3} for all running nodes.
-spec await_members(cluster(), timeout()) -> ok | {error, [{node(), Seen :: term()}]}.
await_members(Cluster, Ms) ->
    await_members(Cluster, running(Cluster), Ms).

%% @doc Waits until each of `Nodes' sees exactly `Nodes' as members. After `Ms' the error lists the nodes that do not,
%% each with `{timeout, Members}'. With the profile `drop_in' it also waits until they are connected
%% and `global' has synced.
-spec await_members(cluster(), [node()], timeout()) -> ok | {error, [{node(), Seen :: term()}]}.
await_members(Cluster, Nodes, Ms) ->
    Results = in_parallel([fun() -> {Node, await_members_on(Cluster, Node, Nodes, Ms)} end || Node <- Nodes]),
    case [{Node, Reason} || {Node, {error, Reason}} <- Results] of
        [] -> ok;
        Late -> {error, Late}
    end.

await_members_on({_, Table} = Cluster, Node, Nodes, Ms) ->
    case ets:lookup(Table, Node) of
        [#node{profile = drop_in}] -> call(Cluster, Node, barrel_p2p_test_node, await_mesh, [Nodes, Ms]);
        _ -> await(Cluster, Node, {barrel_p2p_test_node, knows, [Nodes]}, Ms)
    end.

%% @doc Starts a node with the next number. It joins the others unless `join' is `false'. Returns when the node runs.
%% Use {@link await_members/2} to wait until all nodes know it.
-spec add_node(cluster()) -> {ok, node()} | {error, term()}.
add_node({Server, _}) ->
    gen_server:call(Server, add, infinity).

%% @doc Stops one or more nodes with `init:stop/0', in parallel. Returns when they have exited.
-spec stop_node(cluster(), node() | [node()]) -> ok.
stop_node({Server, _}, Nodes) ->
    gen_server:call(Server, {halt, to_list(Nodes), stop}, infinity).

%% @doc Kills one or more nodes with SIGKILL. Returns when they have exited.
-spec kill_node(cluster(), node() | [node()]) -> ok.
kill_node({Server, _}, Nodes) ->
    gen_server:call(Server, {halt, to_list(Nodes), kill}, infinity).

%% @doc Suspends all threads of a node with SIGSTOP.
-spec suspend_node(cluster(), node()) -> ok.
suspend_node({Server, _} = Cluster, Node) ->
    _ = up(Cluster, Node),
    gen_server:call(Server, {suspend, Node, true}, infinity).

%% @doc Resumes a suspended node, and applies the current netsplit to it.
-spec resume_node(cluster(), node()) -> ok.
resume_node({Server, _} = Cluster, Node) ->
    _ = up(Cluster, Node),
    gen_server:call(Server, {suspend, Node, false}, infinity).

%% @doc Restarts one or more nodes in parallel, stopping them first if they run. They keep their names and keys and get
%% new ports. The errors are those of {@link start/2}.
-spec restart_node(cluster(), node() | [node()]) -> ok | {error, term()}.
restart_node(Cluster, Nodes) ->
    restart_node(Cluster, Nodes, #{}).

%% @doc Like {@link restart_node/2}, but first merges `Options' into those of the cluster. They also apply to later starts.
-spec restart_node(cluster(), node() | [node()], barrel_p2p:or_list(options())) -> ok | {error, term()}.
restart_node({Server, _}, Nodes, Options) ->
    #{} = More = barrel_p2p_options:to_map(Options),
    gen_server:call(Server, {restart, to_list(Nodes), More}, infinity).

%% @doc Cuts the network between groups of nodes, replacing an earlier netsplit. A node in no group reaches all nodes,
%% but does not relay between the groups.
-spec partition(cluster(), Groups :: [[node()]]) -> ok.
partition({Server, _}, Groups) ->
    gen_server:call(Server, {partition, Groups}, infinity).

%% @doc Like {@link partition/2}, but cuts only the direct path, so that the groups reach each other through a node in no
%% group, or over TCP. Replaces an earlier cut of this kind.
-spec cut_direct(cluster(), Groups :: [[node()]]) -> ok.
cut_direct({Server, _}, Groups) ->
    gen_server:call(Server, {cut_direct, Groups}, infinity).

%% @doc Ends the netsplit, and restores the direct paths.
-spec heal(cluster()) -> ok.
heal({Server, _}) ->
    gen_server:call(Server, heal, infinity).

%% @private
-spec '__after_compile__'(Environment :: map(), Beam :: binary()) -> ok.
'__after_compile__'(_Environment, Beam) ->
    barrel_p2p_test_code:keep(Beam).

%%%===================================================================
%%% gen_server
%%%===================================================================

%% @private
-spec init({pos_integer(), options()}) -> {ok, #state{}} | {stop, term()}.
init({N, #{owner := Owner} = Options}) ->
    process_flag(trap_exit, true),
    Monitor = erlang:monitor(process, Owner),
    Table = ets:new(?MODULE, [ordered_set, protected, {keypos, #node.name}, {read_concurrency, true}]),
    {Dir, MadeDir} = directory(Options),
    State = #state{
        table = Table,
        options = Options,
        dir = Dir,
        made_dir = MadeDir,
        cookie = random_hex(16),
        owner = Monitor
    },
    Nodes = [node_name(maps:get(name, Options, node), Number) || Number <- lists:seq(1, N)],
    true = ets:insert(Table, [#node{name = Node} || Node <- Nodes]),
    case start_cluster(Nodes, State) of
        ok ->
            {ok, State};
        {error, Reason} ->
            ok = terminate(Reason, State),
            {stop, Reason}
    end.

%% @private
-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call(table, _From, #state{table = Table} = State) ->
    {reply, Table, State};
handle_call(dir, _From, #state{dir = Dir} = State) ->
    {reply, Dir, State};
handle_call(add, _From, #state{table = Table, options = Options} = State) ->
    Node = node_name(maps:get(name, Options, node), ets:info(Table, size) + 1),
    true = ets:insert(Table, #node{name = Node}),
    case boot_and_start([Node], State) of
        ok ->
            {reply, {ok, Node}, State};
        {error, _} = Error ->
            ok = halt_all([Node], kill, State),
            true = ets:delete(Table, Node),
            {reply, Error, State}
    end;
handle_call({halt, Nodes, How}, _From, State) ->
    {reply, halt_all(Nodes, How, State), State};
handle_call({restart, Nodes, More}, _From, #state{options = Options} = State) ->
    ok = halt_all(Nodes, stop, State),
    Changed = State#state{options = maps:merge(Options, More)},
    {reply, boot_and_start(Nodes, Changed), Changed};
handle_call({suspend, Name, Suspended}, _From, #state{table = Table} = State) ->
    case ets:lookup(Table, Name) of
        [#node{up = #{} = Up} = Node] ->
            _ = Suspended andalso resume_at_exit(Up),
            ok = barrel_p2p_test_node:signal(Up, maps:get(Suspended, #{true => "STOP", false => "CONT"})),
            true = ets:insert(Table, Node#node{suspended = Suspended}),
            {reply, apply_partition(State), State};
        %% The node has just exited.
        _ ->
            {reply, ok, State}
    end;
handle_call({partition, Groups}, _From, State) ->
    Partitioned = State#state{groups = Groups},
    {reply, apply_partition(Partitioned), Partitioned};
handle_call({cut_direct, Groups}, _From, State) ->
    Cut = State#state{direct_groups = Groups},
    {reply, apply_partition(Cut), Cut};
handle_call(heal, From, State) ->
    handle_call({partition, []}, From, State#state{direct_groups = []});
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

%% @private
-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(_Message, State) ->
    {noreply, State}.

%% @private
-spec handle_info(term(), #state{}) -> {noreply, #state{}} | {stop, normal, #state{}}.
handle_info({'DOWN', Owner, process, _Pid, _Reason}, #state{owner = Owner} = State) ->
    {stop, normal, State};
handle_info({'EXIT', Keeper, _Reason}, #state{table = Table} = State) ->
    %% A node has exited by itself.
    _ = [mark_stopped(Node, State) || #node{keeper = K} = Node <- ets:tab2list(Table), K =:= Keeper],
    {noreply, State};
handle_info(_Message, State) ->
    {noreply, State}.

%% @private
-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{table = Table, dir = Dir, made_dir = MadeDir} = State) ->
    ok = halt_all([Node || #node{name = Node} <- ets:tab2list(Table)], kill, State),
    %% Errors are ignored, because there is no caller to report them to.
    _ = [file:del_dir_r(Dir) || MadeDir],
    ok.

%% A node ends when its standard input closes, unless it is suspended. So a shell resumes it if the test VM dies.
resume_at_exit(#{os_pid := OsPid}) ->
    open_port({spawn_executable, "/bin/sh"}, [{args, ["-c", "read -r _; kill -CONT $0 2>/dev/null", OsPid]}]).

%%%===================================================================
%%% Starting
%%%===================================================================

%% Contacts start first, so that they are up when the others dial them.
start_cluster(Nodes, #state{options = Options} = State) ->
    {Contacts, Others} = lists:split(min(?CONTACTS, length(Nodes)), Nodes),
    Steps = [
        fun() -> boot_all(Nodes, State) end,
        fun() -> start_all(Contacts, State) end,
        fun() -> start_all(Others, State) end,
        fun() ->
            case maps:get(join, Options, true) of
                true -> await_members({self(), State#state.table}, Nodes, timeout(State));
                false -> ok
            end
        end
    ],
    all_ok(Steps).

boot_and_start(Nodes, State) ->
    all_ok([fun() -> boot_all(Nodes, State) end, fun() -> start_all(Nodes, State) end]).

%% Boots the VMs. With this library's carrier their ports are then known, so a partition applies before they join.
boot_all(_Nodes, #state{options = #{profile := Name}}) when Name =/= default, Name =/= drop_in ->
    {error, {invalid_option, {profile, Name}}};
boot_all(Nodes, #state{table = Table, options = Options} = State) ->
    Name = maps:get(profile, Options, default),
    Profile = barrel_p2p_test_profile:read(Name, maps:get(applications, Options, [])),
    Keepers = [{Node, barrel_p2p_test_node:start(spec(Node, Profile, State))} || Node <- Nodes],
    Results = [{Node, Keeper, barrel_p2p_test_node:await_up(Keeper)} || {Node, Keeper} <- Keepers],
    Booted = [#node{name = Node, profile = Name, keeper = Keeper, up = Up} || {Node, Keeper, {ok, Up}} <- Results],
    true = ets:insert(Table, Booted),
    lists:foreach(fun(Node) -> prepare_node(Node, Profile) end, Booted),
    learn_addresses(Nodes, State),
    case [{Node, Reason} || {Node, _, {error, Reason}} <- Results] of
        [] -> apply_partition(State);
        Failed -> {error, {not_booted, Failed}}
    end.

%% A configuration file could not hold every term of an environment.
prepare_node(#node{up = #{peer := Peer}}, #{applications := Environments}) ->
    ok = barrel_p2p_test_code:load_kept(Peer),
    Options = [{persistent, true}, {timeout, infinity}],
    ok = peer:call(Peer, application, set_env, [Environments, Options], infinity).

start_all(Nodes, #state{options = Options} = State) ->
    Applications = [barrel_p2p | maps:get(applications, Options, [])],
    Start = fun(Node) -> {Node, start_applications(Node, Applications, State)} end,
    Results = in_parallel([fun() -> Start(Node) end || Node <- Nodes]),
    learn_addresses(Nodes, State),
    case [{Node, Reason} || {Node, {error, Reason}} <- Results] of
        [] -> apply_partition(State);
        Failed -> {error, {not_started, Failed}}
    end.

start_applications(Node, Applications, State) ->
    Start = fun(Application) ->
        fun() ->
            #{peer := Peer} = up({self(), State#state.table}, Node),
            try peer:call(Peer, application, ensure_all_started, [Application], timeout(State)) of
                {ok, _} -> ok;
                {error, _} = Error -> Error
            catch
                exit:{timeout, _} -> {error, {timeout, Application}}
            end
        end
    end,
    all_ok([Start(Application) || Application <- Applications]).

learn_addresses(Nodes, #state{table = Table} = State) ->
    lists:foreach(
        fun(Node) ->
            case ets:lookup_element(Table, Node, #node.up) of
                undefined ->
                    ok;
                _ ->
                    case call_node(Node, barrel_p2p_test_node, address, [], State) of
                        {ok, Address} -> true = ets:update_element(Table, Node, {#node.address, Address});
                        undefined -> ok
                    end
            end
        end,
        Nodes
    ).

spec(Node, Profile, #state{table = Table, options = Options, dir = Dir, cookie = Cookie} = State) ->
    #{kernel := Kernel, barrel_p2p := Configured, flags := Flags} = Profile,
    %% Running nodes first.
    All = [Name || {_, Name} <- lists:sort([{K =:= undefined, N} || #node{name = N, keeper = K} <- ets:tab2list(Table)])],
    Contacts =
        case maps:get(join, Options, true) of
            true -> lists:delete(Node, lists:sublist(All, ?CONTACTS));
            false -> []
        end,
    Given = maps:get(env, Options, []) ++ Configured,
    OfMode = mode_defaults(proplists:get_value(mode, Given), Node, Contacts, Dir),
    Args = maps:get(args, Options, []),
    MoreArgs = lists:append([Flag || [Name | _] = Flag <- Flags, not lists:member(Name, Args)]),
    #{
        node => Node,
        dir => Dir,
        discovery_dir => filename:join(Dir, "discovery"),
        cookie => Cookie,
        carrier => maps:get(carrier, Options, barrel_p2p),
        kernel => Kernel,
        env => lists:ukeysort(1, Given ++ [{contact_retry_ms, 500} | OfMode]),
        args => MoreArgs ++ Args,
        boot_ms => timeout(State)
    }.

%% A node that is its own contact founds a cluster.
mode_defaults(production, Node, [], Dir) ->
    mode_defaults(production, Node, [Node], Dir);
mode_defaults(production, Node, Contacts, Dir) ->
    [{contact_nodes, Contacts}, {node_dir, filename:join([Dir, "disks", Node])}];
mode_defaults(_Mode, _Node, Contacts, _Dir) ->
    [{contact_nodes, Contacts}].

timeout(#state{options = Options}) ->
    maps:get(timeout, Options, ?TIMEOUT_MS).

%% @private Pads the number to two digits, so that up to 99 names sort numerically.
-spec node_name(Prefix :: atom(), Number :: pos_integer()) -> node().
node_name(Prefix, Number) ->
    Digits = string:pad(integer_to_list(Number), 2, leading, $0),
    list_to_atom(lists:flatten(io_lib:format("~ts~ts@127.0.0.1", [Prefix, Digits]))).

%% @private Sorts names with the same prefix numerically.
-spec in_order([node()]) -> [node()].
in_order(Nodes) ->
    [Node || {_, Node} <- lists:sort([{length(atom_to_list(Node)), Node} || Node <- Nodes])].

directory(#{dir := Given}) ->
    Dir = filename:absname(Given),
    ok = ensure_private_dir(filename:join(Dir, "discovery")),
    {Dir, false};
directory(_Options) ->
    Dir = temporary_dir(),
    ok = ensure_private_dir(Dir),
    ok = ensure_private_dir(filename:join(Dir, "discovery")),
    {Dir, true}.

ensure_private_dir(Dir) ->
    ok = filelib:ensure_dir(Dir),
    case filelib:is_dir(Dir) of
        true -> file:change_mode(Dir, 8#700);
        false -> barrel_p2p_private:make_dir(Dir)
    end.

temporary_dir() ->
    Base =
        case os:getenv("TMPDIR") of
            false -> "/tmp";
            Named -> Named
        end,
    filename:join(Base, "barrel_p2p_test_" ++ random_hex(8)).

%% The application crypto is no dependency, so mix removes it from the code path.
random_hex(Bytes) ->
    {_Public, Seed} = barrel_p2p_dist_auth:generate_keypair(),
    binary_to_list(binary:encode_hex(binary:part(Seed, 0, Bytes))).

%%%===================================================================
%%% Stopping
%%%===================================================================

halt_all(Names, How, #state{table = Table} = State) ->
    Nodes = [Node || Name <- Names, #node{keeper = Keeper} = Node <- ets:lookup(Table, Name), Keeper =/= undefined],
    _ = in_parallel([fun() -> barrel_p2p_test_node:finish(Keeper, How) end || #node{keeper = Keeper} <- Nodes]),
    lists:foreach(fun(Node) -> mark_stopped(Node, State) end, Nodes).

mark_stopped(Node, #state{table = Table}) ->
    true = ets:insert(Table, Node#node{keeper = undefined, up = undefined, suspended = false, address = undefined}).

%%%===================================================================
%%% Partitions
%%%===================================================================

apply_partition(#state{table = Table, groups = Groups, direct_groups = DirectGroups} = State) ->
    Nodes = [Node || #node{up = Up, address = Address} = Node <- ets:tab2list(Table), Up =/= undefined, Address =/= undefined],
    Cut = fun(#node{name = Name}) ->
        Blocked = fun(By) -> [Address || #node{name = Other, address = Address} <- Nodes, are_separated(Name, Other, By)] end,
        Cuts = [Blocked(Groups), {direct, Blocked(DirectGroups)}],
        try
            [call_node(Name, barrel_p2p_test_node, cut, [Addresses], State) || Addresses <- Cuts]
        catch
            %% The node has just exited.
            exit:_ -> ok
        end
    end,
    _ = in_parallel([fun() -> Cut(Node) end || #node{suspended = false} = Node <- Nodes]),
    ok.

are_separated(A, B, Groups) ->
    case {group(A, Groups), group(B, Groups)} of
        {none, _} -> false;
        {_, none} -> false;
        {Same, Same} -> false;
        _ -> true
    end.

group(Node, Groups) ->
    case [Group || Group <- Groups, lists:member(Node, Group)] of
        [Group | _] -> Group;
        [] -> none
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

call_node(Node, Module, Function, Arguments, #state{table = Table}) ->
    call({self(), Table}, Node, Module, Function, Arguments).

up({_, Table}, Node) ->
    case ets:lookup(Table, Node) of
        [#node{up = #{} = Up}] -> Up;
        [#node{}] -> error({not_running, Node});
        [] -> error({unknown_node, Node})
    end.

to_list(Nodes) when is_list(Nodes) -> Nodes;
to_list(Node) -> [Node].

all_ok([]) ->
    ok;
all_ok([Step | Steps]) ->
    case Step() of
        ok -> all_ok(Steps);
        {error, _} = Error -> Error
    end.

%% @private Runs the funs in parallel and returns their results in order.
-spec in_parallel([fun(() -> Result)]) -> [Result].
in_parallel(Funs) ->
    Caller = self(),
    Running = [spawn_monitor(fun() -> Caller ! {self(), Fun()} end) || Fun <- Funs],
    [
        receive
            {Pid, Result} ->
                true = erlang:demonitor(Monitor, [flush]),
                Result;
            {'DOWN', Monitor, process, Pid, Reason} ->
                error(Reason)
        end
     || {Pid, Monitor} <- Running
    ].
