%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Starts and calls a *fleet*: a cluster with a network of its own and a machine for each node.
%%% The VMs and the library have their default settings. It runs in the controlling node.
-module(barrel_p2p_bench_fleet).

%% The terms of this folder:
%% - fleet: a cluster of the benchmark, with a network namespace for each node.

%% API
-export([start/1, restart/2, stop/1, read_counters/2, await_members/1, call_all/4]).

-export_type([spec/0, fleet/0]).

-import(barrel_p2p_bench_cluster, [at_once/1]).

-type vm() :: barrel_p2p_bench_place:vm().
-type spec() :: #{
    name := atom(),
    title := string(),
    size := pos_integer(),
    profile := partial | token | drop_in | inet_tcp | inet_tls,
    %% the directory with `ebin' and `priv'
    library := file:filename(),
    maps := [atom()],
    %% see `barrel_p2p_bench_member:start_work/0'
    work => true,
    %% see `barrel_p2p_bench_member:start_heartbeats/0'
    heartbeats => true,
    %% One further member has been killed.
    dead => true,
    %% The last node is behind a NAT, and has these settings.
    device => [{atom(), atom() | integer()}]
}.
%% The Nth node runs on machine N of the router.
-type fleet() :: #{
    spec := spec(),
    router := barrel_p2p_bench_network:router(),
    vms := [vm()],
    boots := [fun(() -> vm())]
}.

-define(MEMBER, barrel_p2p_bench_member).
-define(IS_OTP(Profile), (Profile =:= inet_tcp orelse Profile =:= inet_tls)).
-define(WAIT_MS, 300000).
%% Nodes that boot at the same time. More would starve the fleets that run already.
-define(BOOTS, 4).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns when all nodes know each other. The network ends with the calling process.
-spec start(spec()) -> fleet().
start(#{dead := true, size := Size} = Spec) ->
    #{vms := Vms} = Fleet = start(maps:remove(dead, Spec#{size := Size + 1})),
    ok = barrel_p2p_bench_place:kill(lists:last(Vms)),
    Fleet#{spec := Spec, vms := lists:droplast(Vms)};
start(#{size := Size} = Spec) ->
    Router = barrel_p2p_bench_network:start_router(),
    Boots = [prepare_boot(Spec, Router, Number) || Number <- lists:seq(1, Size)],
    Vms = in_batches(Boots),
    ok = connect(Spec, Vms),
    ok = maybe_start_work(Spec, Vms),
    #{spec => Spec, router => Router, vms => Vms, boots => Boots}.

%% @doc Stops the Nth node in good order, and starts it again. It does not wait for the new connections.
-spec restart(Number :: pos_integer(), fleet()) -> fleet().
restart(Number, #{spec := Spec, vms := Vms, boots := Boots} = Fleet) ->
    {Before, [Old | After]} = lists:split(Number - 1, Vms),
    ok = barrel_p2p_bench_place:terminate(Old),
    New = (lists:nth(Number, Boots))(),
    ok = join(Spec, New, barrel_p2p_bench_place:name(hd(Before ++ After))),
    ok = maybe_start_work(Spec, [New]),
    Fleet#{vms := Before ++ [New | After]}.

%% @doc Kills the nodes that still run.
-spec stop(fleet()) -> ok.
stop(#{vms := Vms}) ->
    Running = lists:filter(fun barrel_p2p_bench_place:is_running/1, Vms),
    lists:foreach(fun barrel_p2p_bench_place:kill/1, Running).

%% @doc The handshakes and links of a node. Raises unless the node sees its whole cluster.
-spec read_counters(spec(), vm()) -> #{handshakes := non_neg_integer(), links := non_neg_integer()}.
read_counters(#{profile := Profile, size := Size}, Vm) when ?IS_OTP(Profile) ->
    Size = length(call(Vm, erlang, nodes, [[this, visible]])),
    #{handshakes => 0, links => Size - 1};
read_counters(#{size := Size}, Vm) ->
    Size = length(call(Vm, barrel_p2p, members, [])),
    call(Vm, ?MEMBER, read_counters, []).

%% @doc Returns when each of these nodes has had exactly these as its members.
-spec await_members([vm()]) -> ok.
await_members(Vms) ->
    call_all(Vms, ?MEMBER, await_members, [[barrel_p2p_bench_place:name(Vm) || Vm <- Vms]]).

%% @doc Calls a function on all these nodes at once. Raises unless each returns `ok' in five minutes.
-spec call_all([vm()], module(), Function :: atom(), Args :: [term()]) -> ok.
call_all(Vms, Module, Function, Args) ->
    _ = at_once([fun() -> ok = call(Vm, Module, Function, Args) end || Vm <- Vms]),
    ok.

%%%===================================================================
%%% Internal
%%%===================================================================

prepare_boot(#{name := Name} = Spec, Router, Number) ->
    {Access, Settings} = machine(Spec, Number),
    Place = barrel_p2p_bench_network:add_machine(Router, Number, Access),
    Short = lists:concat([Name, "_", Number]),
    Flags = profile_flags(Spec) ++ lists:flatmap(fun setting_flags/1, Settings) ++ make_run_dir(Short),
    fun() -> barrel_p2p_bench_place:start_vm(Place, Short, Flags) end.

machine(#{device := Settings, size := Last}, Last) -> {nat, Settings};
machine(_Spec, _Number) -> {direct, []}.

profile_flags(#{profile := Profile}) when ?IS_OTP(Profile) ->
    %% as in the profile `drop_in'
    Global = ["-kernel", "prevent_overlapping_partitions", "false"],
    NoEpmd = ["-start_epmd", "false", "-erl_epmd_port", "9100"],
    barrel_p2p_bench_place:carrier_flags(Profile) ++ NoEpmd ++ Global;
profile_flags(#{profile := partial, library := Library}) ->
    library_flags(Library, "barrel_p2p.args");
profile_flags(#{profile := drop_in, library := Library}) ->
    library_flags(Library, "barrel_p2p_drop_in.args");
profile_flags(#{profile := token} = Spec) ->
    Token = ["-env", "BARREL_P2P_TOKEN_FILE", barrel_p2p_bench_place:token_file()],
    Token ++ profile_flags(Spec#{profile := partial}).

library_flags(Library, File) ->
    ["-pa", filename:join(Library, "ebin"), "-args_file", filename:join([Library, "priv", File])].

setting_flags({Key, Value}) ->
    ["-barrel_p2p", atom_to_list(Key), lists:concat([Value])].

%% Machines do not see each other's endpoint files. Returns the flags that name the directory.
make_run_dir(Short) ->
    Dir = filename:absname(Short),
    ok = file:make_dir(Dir),
    ok = file:change_mode(Dir, 8#700),
    ["-env", "XDG_RUNTIME_DIR", Dir, "-env", "TMPDIR", Dir].

connect(#{profile := Profile}, Vms) when ?IS_OTP(Profile) ->
    Connect = fun({Vm, Node}) -> true = call(Vm, net_kernel, connect_node, [Node]) end,
    lists:foreach(Connect, [{A, barrel_p2p_bench_place:name(B)} || A <- Vms, B <- Vms, A =/= B]);
connect(Spec, [First | Others] = Vms) ->
    Join = fun(Vm) -> ok = join(Spec, Vm, barrel_p2p_bench_place:name(First)) end,
    Join(First),
    _ = in_batches([fun() -> Join(Vm) end || Vm <- Others]),
    await_members(Vms).

join(#{profile := Profile}, Vm, Contact) when ?IS_OTP(Profile) ->
    true = call(Vm, net_kernel, connect_node, [Contact]),
    ok;
join(#{maps := Maps}, Vm, Contact) ->
    call(Vm, ?MEMBER, join, [Contact, Maps]).

maybe_start_work(#{heartbeats := true}, Vms) ->
    call_all(Vms, ?MEMBER, start_heartbeats, []);
maybe_start_work(#{work := true}, Vms) ->
    ok = call_all(Vms, ?MEMBER, start_work, []),
    call_all(Vms, ?MEMBER, use_work, []);
maybe_start_work(_Spec, _Vms) ->
    ok.

in_batches(Funs) when length(Funs) =< ?BOOTS ->
    at_once(Funs);
in_batches(Funs) ->
    {Now, Later} = lists:split(?BOOTS, Funs),
    Results = at_once(Now),
    Results ++ in_batches(Later).

call(Vm, Module, Function, Args) ->
    barrel_p2p_bench_place:call(Vm, Module, Function, Args, ?WAIT_MS).
