%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The server of one world: its clock, its VMs and their records. It owns the port of
%%% `vtime/conductor.c'. Time passes only inside the calls of this module.
%%%
%%% A host has at most one VM. All times are virtual milliseconds.
-module(history_world).
-behaviour(gen_server).

%% API
-export([start_link/3, stop/1, now/1, epoch_ms/0, sleep/2, skip/2, await/3, shell/3, record/3]).
-export([start_vm/3, kill/2, set_state/3, set_clock/3, state/2, cast/3, call/4, await_exits/3]).
-export([add_host/4, set_line/3, set_disk/3]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2]).

-export_type([world/0, host/0, entry/0, result/0, line/0]).

-type world() :: pid().
-type host() :: non_neg_integer().
-type entry() :: {Ms :: non_neg_integer(), host(), Fact :: term()}.
-type call() :: {module(), atom(), [term()]}.
-type result() :: {ok, term()} | {error, term()}.
-type line() :: #{loss := Percent :: number(), late := Percent :: number(), delay_ms := number()}.

-define(NANOS_PER_MS, 1000000).
-define(MILLIONTHS_PER_PERCENT, 10000).
%% The world runs in slices, so that one limit of real time suits every wait.
-define(SLICE_MS, 1000).
-define(REAL_LIMIT_MS, 120000).
-define(POLL_MS, 1000).

-record(state, {
    port :: port(),
    now = 0 :: non_neg_integer(),
    %% the host of each VM that has ever run
    hosts = #{} :: #{pos_integer() => host()},
    vms = #{} :: #{host() => {pos_integer(), running | paused}},
    clocks = #{} :: #{host() => OffsetMs :: integer()},
    calls = 0 :: non_neg_integer(),
    answers = #{} :: #{pos_integer() => result()},
    %% the newest first
    entries = [] :: [entry()]
}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc `Dir' has the conductor, and is the first working directory of the world.
-spec start_link(file:filename(), Processor :: non_neg_integer(), history_plan:plan()) -> world().
start_link(Dir, Processor, #{seed := Seed, delays := Delays}) ->
    {ok, World} = gen_server:start_link(?MODULE, {Dir, [Processor, Seed | Delays]}, []),
    World.

%% @doc Ends the world, and returns its history.
-spec stop(world()) -> [entry()].
stop(World) ->
    request(World, stop).

-spec now(world()) -> non_neg_integer().
now(World) ->
    request(World, now).

%% @doc The wall clock at the time 0, which is the start of the year 2050.
-spec epoch_ms() -> pos_integer().
epoch_ms() ->
    2524608000000.

-spec sleep(world(), non_neg_integer()) -> ok.
sleep(World, Ms) ->
    request(World, {run, Ms, fun(_State) -> false end}).

%% @doc Moves the clock while no VM runs.
-spec skip(world(), non_neg_integer()) -> ok.
skip(World, Ms) ->
    request(World, {skip, Ms}).

%% @doc Lets time pass until the condition holds, and returns whether it does.
-spec await(world(), non_neg_integer(), fun(() -> boolean())) -> boolean().
await(World, Ms, Condition) ->
    await_until(World, now(World) + Ms, Condition).

await_until(World, Deadline, Condition) ->
    Holds = Condition(),
    case Holds orelse now(World) >= Deadline of
        true ->
            Holds;
        false ->
            sleep(World, ?POLL_MS),
            await_until(World, Deadline, Condition)
    end.

%% @doc Runs a script in the namespaces of the world, and returns its output. Raises if it fails.
-spec shell(world(), io:format(), [term()]) -> binary().
shell(World, Format, Arguments) ->
    Script = io_lib:format(Format, Arguments),
    request(World, {shell, ["exec 2>&1 </dev/null; set -e; umask 077; ", Script]}).

-spec record(world(), host(), Fact :: term()) -> ok.
record(World, Host, Fact) ->
    request(World, {record, Host, Fact}).

%% @doc Runs a script that ends by executing a VM with the preload. Returns the number of that VM.
-spec start_vm(world(), host(), iodata()) -> pos_integer().
start_vm(World, Host, Script) ->
    request(World, {start_vm, Host, Script}).

-spec kill(world(), host()) -> ok.
kill(World, Host) ->
    request(World, {kill, Host}).

-spec set_state(world(), host(), running | paused) -> ok.
set_state(World, Host, VmState) ->
    request(World, {set_state, Host, VmState}).

%% @doc Sets the error of a host's wall clock, also for its later VMs.
-spec set_clock(world(), host(), integer()) -> ok.
set_clock(World, Host, OffsetMs) ->
    request(World, {set_clock, Host, OffsetMs}).

%% @doc Registers the address and the network namespace of a host, before its first VM starts.
-spec add_host(world(), host(), Address :: string(), Namespace :: file:filename()) -> ok.
add_host(World, Host, Address, Namespace) ->
    request(World, {configure_host, $h, Host, 0, [Address, " ", Namespace]}).

%% @doc Sets the faults of the UDP datagrams between a host and all others, in both directions and also
%% for its later VMs. `loss' percent are dropped, and another `late' percent are delayed by up to
%% `delay_ms'. Zeros end the faults.
-spec set_line(world(), host(), line()) -> ok.
set_line(World, Host, #{loss := Loss, late := Late, delay_ms := DelayMs}) ->
    Line = <<
        (round(Loss * ?MILLIONTHS_PER_PERCENT)):32/native,
        (round(Late * ?MILLIONTHS_PER_PERCENT)):32/native,
        (round(DelayMs * ?NANOS_PER_MS)):64/native
    >>,
    request(World, {configure_host, $l, Host, 0, Line}).

%% @doc Lets each sync of a host take 0.9 to 1.1 times `SyncMs', also in its later VMs. 0 restores the
%% `delays' of the plan.
-spec set_disk(world(), host(), SyncMs :: number()) -> ok.
set_disk(World, Host, SyncMs) ->
    request(World, {configure_host, $w, Host, round(SyncMs * ?NANOS_PER_MS), <<>>}).

-spec state(world(), host()) -> running | paused | down.
state(World, Host) ->
    request(World, {state, Host}).

-spec cast(world(), [host()], call()) -> ok.
cast(World, Hosts, Call) ->
    _ = call(World, Hosts, Call, 0),
    ok.

%% @doc Calls a function on several hosts at once.
-spec call(world(), [host()], call(), Ms :: non_neg_integer()) -> [{host(), result()}].
call(World, Hosts, Call, Ms) ->
    request(World, {call, Hosts, Call, Ms}).

-spec await_exits(world(), [host()], Ms :: non_neg_integer()) -> ok.
await_exits(World, Hosts, Ms) ->
    request(World, {run, Ms, fun(#state{vms = Vms}) -> maps:with(Hosts, Vms) =:= #{} end}).

request(World, Request) ->
    case gen_server:call(World, Request, infinity) of
        {ok, Reply} -> Reply;
        {error, Reason} -> error({world, Reason})
    end.

%%%===================================================================
%%% Callbacks
%%%===================================================================

-spec init({file:filename(), [integer()]}) -> {ok, #state{}}.
init({Dir, Numbers}) ->
    Namespaces = ["--map-root-user", "--net", "--uts", "--pid", "--mount-proc", "--kill-child"],
    Arguments = Namespaces ++ ["./conductor" | lists:map(fun erlang:integer_to_list/1, Numbers)],
    Options = [{args, Arguments}, {cd, Dir}, {packet, 4}, binary, exit_status],
    {ok, #state{port = open_port({spawn_executable, os:find_executable("unshare")}, Options)}}.

-spec handle_call(term(), gen_server:from(), #state{}) ->
    {reply, result(), #state{}} | {stop, normal, result(), #state{}}.
handle_call(stop, _From, #state{entries = Entries} = State) ->
    {stop, normal, {ok, lists:reverse(Entries)}, State};
handle_call(Request, _From, State) ->
    try handle_request(Request, State) of
        {Reply, Next} -> {reply, {ok, Reply}, Next}
    catch
        throw:{Reason, Last} -> {reply, {error, Reason}, Last}
    end.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(_Message, State) ->
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

handle_request(now, #state{now = Now} = State) ->
    {Now, State};
handle_request({run, Ms, IsDone}, #state{now = Now} = State) ->
    {ok, run(Now + Ms, IsDone, State)};
handle_request({skip, Ms}, State) ->
    {ok, command($j, 0, Ms * ?NANOS_PER_MS, State)};
handle_request({shell, Script}, State) ->
    command($x, 0, 0, Script, State);
handle_request({record, Host, Fact}, State) ->
    {ok, add_entry(Host, Fact, State)};
handle_request({start_vm, Host, Script}, #state{hosts = Hosts, vms = Vms} = State) ->
    Vm = map_size(Hosts) + 1,
    Added = State#state{hosts = Hosts#{Vm => Host}, vms = Vms#{Host => {Vm, running}}},
    {_, Started} = command($s, Vm, Host, Script, apply_clock(Host, Added)),
    {Vm, Started};
handle_request({kill, Host}, #state{vms = Vms} = State) ->
    #{Host := {Vm, _}} = Vms,
    {ok, command($k, Vm, 0, State)};
handle_request({set_state, Host, VmState}, #state{vms = Vms} = State) ->
    #{Host := {Vm, _}} = Vms,
    Changed = State#state{vms = Vms#{Host := {Vm, VmState}}},
    case VmState of
        paused -> {ok, command($p, Vm, 1, Changed)};
        running -> {ok, command($p, Vm, 0, Changed)}
    end;
handle_request({set_clock, Host, OffsetMs}, #state{clocks = Clocks} = State) ->
    {ok, apply_clock(Host, State#state{clocks = Clocks#{Host => OffsetMs}})};
handle_request({configure_host, Kind, Host, Number, Text}, State) ->
    {_Output, Next} = command(Kind, Host, Number, Text, State),
    {ok, Next};
handle_request({state, Host}, #state{vms = Vms} = State) ->
    case Vms of
        #{Host := {_, VmState}} -> {VmState, State};
        #{} -> {down, State}
    end;
handle_request({call, Hosts, Call, Ms}, #state{now = Now} = State) ->
    {Calls, Sent} = lists:mapfoldl(fun(Host, Acc) -> send_call(Host, Call, Acc) end, State, Hosts),
    Results = fun(Current) -> [{Host, find_result(Host, Id, Current)} || {Host, Id} <- Calls] end,
    IsDone = fun(Current) -> not lists:keymember({error, timeout}, 2, Results(Current)) end,
    Done = run(Now + Ms, IsDone, Sent),
    {Results(Done), Done#state{answers = #{}}}.

apply_clock(Host, #state{vms = Vms, clocks = Clocks} = State) ->
    OffsetMs = epoch_ms() + maps:get(Host, Clocks, 0),
    case Vms of
        #{Host := {Vm, _}} -> command($c, Vm, OffsetMs * ?NANOS_PER_MS, State);
        #{} -> State
    end.

send_call(Host, Call, #state{vms = Vms, calls = Count} = State) ->
    Id = Count + 1,
    Counted = State#state{calls = Id},
    case Vms of
        #{Host := {Vm, _}} ->
            Bytes = term_to_binary({Id, Call}, [deterministic]),
            {_, Sent} = command($i, Vm, 0, [<<(byte_size(Bytes)):32>>, Bytes], Counted),
            {{Host, Id}, Sent};
        #{} ->
            {{Host, Id}, Counted}
    end.

find_result(Host, Id, #state{answers = Answers, vms = Vms}) ->
    case {Answers, Vms} of
        {#{Id := Result}, _} -> Result;
        {_, #{Host := {_, running}}} -> {error, timeout};
        {_, #{Host := {_, paused}}} -> {error, paused};
        _ -> {error, down}
    end.

%% The conductor returns early after an answer, and after the exit of a VM.
run(Deadline, IsDone, #state{now = Now} = State) ->
    case Now >= Deadline orelse IsDone(State) of
        true ->
            State;
        false ->
            Until = min(Deadline, Now + ?SLICE_MS),
            run(Deadline, IsDone, command($r, 0, Until * ?NANOS_PER_MS, State))
    end.

command(Kind, Vm, Number, State) ->
    {_Output, Next} = command(Kind, Vm, Number, <<>>, State),
    Next.

command(Kind, Vm, Number, Text, #state{port = Port} = State) ->
    true = port_command(Port, [<<Kind, Vm:32/native, Number:64/native>>, Text]),
    await_reply(barrel_p2p_time:deadline(?REAL_LIMIT_MS), State).

await_reply(Deadline, #state{port = Port} = State) ->
    receive
        {Port, {data, <<Kind, Vm:32/native, Nanos:64/native, Bytes/binary>>}} ->
            Next = State#state{now = Nanos div ?NANOS_PER_MS},
            case Kind of
                $d -> {Bytes, Next};
                $f -> throw({{script_failed, Bytes}, Next});
                _ -> await_reply(Deadline, apply_packet(Kind, map_get(Vm, Next#state.hosts), Bytes, Next))
            end;
        {Port, {exit_status, Status}} ->
            throw({{conductor_exited, Status}, State})
    after barrel_p2p_time:time_left(Deadline) ->
        throw({a_vm_spins_or_blocks, State})
    end.

apply_packet($r, Host, Bytes, State) ->
    add_entry(Host, binary_to_term(Bytes), State);
apply_packet($a, _Host, Bytes, #state{answers = Answers} = State) ->
    {Id, Result} = binary_to_term(Bytes),
    State#state{answers = Answers#{Id => Result}};
apply_packet($e, Host, <<Status>>, #state{vms = Vms} = State) ->
    add_entry(Host, {exited, Status}, State#state{vms = maps:remove(Host, Vms)}).

add_entry(Host, Fact, #state{now = Now, entries = Entries} = State) ->
    State#state{entries = [{Now, Host, Fact} | Entries]}.
