%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Traces of faults and member events: those of the simulator, and random ones.
%%%
%%% native/barrel_sim/src/scenarios/trace.rs has the format. `BARREL_P2P_SIM' names a simulator that is already built.
-module(member_trace).

-export([unavailable/0, simulate/3, random/3, nodes/1, name/1]).

-export_type([trace/0, event/0]).

-compile({no_auto_import, [nodes/1]}).

-type event() ::
    {members | split, [node()]}
    | {up | down, Observer :: node(), [node()]}
    %% `stop' precedes the `kill' of a node that stops in good order
    | {stop | kill | start, node()}
    | {pause, node(), Ms :: pos_integer()}
    | heal
    | settled.
%% Sorted by time.
-type trace() :: [{Ms :: non_neg_integer(), event()}].

%% @doc Returns `{true, Reason}' if there is no simulator and no Rust to build it.
-spec unavailable() -> false | {true, string()}.
unavailable() ->
    case os:getenv("BARREL_P2P_SIM") =:= false andalso run(["sh", in_checkout("native/build.sh"), "--find-cargo"]) of
        {Status, Output} when Status =/= 0 -> {true, "BARREL_P2P_SIM is not set, and barrel_sim cannot be built: " ++ Output};
        _ -> false
    end.

%% @doc Runs the simulator, and reads the trace that it has written into `Dir'.
-spec simulate(Members :: pos_integer(), Seed :: non_neg_integer(), Dir :: file:filename()) -> trace().
simulate(Members, Seed, Dir) ->
    File = filename:join(Dir, lists:concat([Members, "-", Seed, ".trace"])),
    Program =
        case os:getenv("BARREL_P2P_SIM") of
            false ->
                ok = test_build:extend_timetrap(),
                ["bash", in_checkout("tools/sim.sh")];
            Given ->
                [Given]
        end,
    {0, _} = run(Program ++ ["--trace", File, "--nodes", integer_to_list(Members), "--seed", integer_to_list(Seed)]),
    {ok, Text} = file:read_file(File),
    [parse_line(binary:split(Line, <<" ">>, [global])) || Line <- binary:split(Text, <<"\n">>, [global, trim])].

parse_line([Ms, Word | Numbers]) ->
    {binary_to_integer(Ms), parse_event(binary_to_atom(Word), [binary_to_integer(Number) || Number <- Numbers])}.

parse_event(pause, [Node, Ms]) -> {pause, name(Node), Ms};
parse_event(Word, [Node]) when Word =:= kill; Word =:= start -> {Word, name(Node)};
parse_event(Word, [Observer | Nodes]) when Word =:= up; Word =:= down -> {Word, name(Observer), lists:map(fun name/1, Nodes)};
parse_event(Word, Nodes) when Word =:= members; Word =:= split -> {Word, lists:map(fun name/1, Nodes)};
parse_event(Word, []) when Word =:= heal; Word =:= settled -> Word.

%% @doc Returns a trace that never settles, and whose member events are unrelated to its faults. Each trace has only
%% some kinds of faults, so that one kind does not hide the effects of another. Uses the caller's `rand' state.
-spec random([node()], MeanIntervalMs :: pos_integer(), Ms :: pos_integer()) -> trace().
random(Nodes, MeanIntervalMs, Ms) ->
    Kinds = [blind, see | [Kind || Kind <- [restart, restart_many, deploy, pause, split, isolate, flap], rand:uniform(2) =:= 1]],
    Faults = [random_fault(pick(Kinds), rand:uniform(Ms), pick(Nodes), Nodes) || _ <- lists:seq(1, Ms div MeanIntervalMs)],
    [{0, {members, Nodes}} | lists:keysort(1, lists:append(Faults))].

random_fault(blind, At, Node, Nodes) -> [{At, {down, Node, Nodes -- [Node]}}];
random_fault(see, At, Node, Nodes) -> [{At, {up, Node, Nodes -- [Node]}}];
random_fault(flap, At, Node, Nodes) -> random_fault(see, At, Node, Nodes) ++ random_fault(blind, At + 500, Node, Nodes);
random_fault(restart, At, Node, _Nodes) -> [{At, {kill, Node}}, {At + rand:uniform(1000), {start, Node}}];
random_fault(deploy, At, _Node, Nodes) ->
    lists:append([[{At, {stop, Node}} | random_fault(restart, At, Node, Nodes)] || Node <- some(Nodes)]);
random_fault(restart_many, At, _Node, Nodes) -> lists:append([random_fault(restart, At, Node, Nodes) || Node <- some(Nodes)]);
random_fault(pause, At, Node, _Nodes) -> [{At, {pause, Node, rand:uniform(15000)}}];
random_fault(split, At, _Node, Nodes) -> [{At, {split, some(Nodes)}}, {At + rand:uniform(30000), heal}];
random_fault(isolate, At, Node, _Nodes) -> [{At, {split, [Node]}}, {At + rand:uniform(30000), heal}].

pick(List) ->
    lists:nth(rand:uniform(length(List)), List).

some(List) ->
    [Element || Element <- List, rand:uniform(2) =:= 1].

%% @doc Returns all nodes that run at some time.
-spec nodes(trace()) -> [node()].
nodes([{_, {members, First}} | Events]) ->
    lists:usort(First ++ [Node || {_, {start, Node}} <- Events]).

%% @doc Returns the name of a node of the simulator.
-spec name(non_neg_integer()) -> node().
name(Number) ->
    binary_to_atom(<<"n", (integer_to_binary(Number))/binary, "@sim">>).

run([Program | Arguments]) ->
    collect_output(open_port({spawn_executable, os:find_executable(Program)}, [{args, Arguments}, exit_status, stderr_to_stdout]), []).

collect_output(Port, Output) ->
    receive
        {Port, {data, Text}} -> collect_output(Port, Output ++ Text);
        {Port, {exit_status, Status}} -> {Status, Output}
    end.

%% rebar3 may have copied the suites away from the sources.
in_checkout(File) ->
    Source = proplists:get_value(source, ?MODULE:module_info(compile)),
    hd(lists:append([search_up(filename:dirname(Start), File) || Start <- [Source, code:which(?MODULE)]])).

search_up(Dir, File) ->
    case {filelib:is_regular(filename:join(Dir, File)), filename:dirname(Dir)} of
        {true, _} -> [filename:join(Dir, File)];
        {false, Dir} -> [];
        {false, Parent} -> search_up(Parent, File)
    end.
