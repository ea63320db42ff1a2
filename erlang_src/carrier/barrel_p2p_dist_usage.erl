%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds the nodes that local processes link to or monitor.
%%%
%%% Closing the channel to such a node would break the link or fire the monitor. Remote monitors of local processes are
%%% found by the peer, which runs the same scan before a channel closes. Node monitors (`erlang:monitor_node/2',
%%% `net_kernel:monitor_nodes/1') cannot be inspected. They do not keep a channel open, and they get `nodedown'.
%%%
%%% The scan runs in the calling process, which should have low priority. `process_info/2' sends one signal per process
%%% and takes no global lock. The scan does not read `monitored_by': if that list contains a NIF resource that is being
%%% freed (a file, a socket, a stream of this library), the emulator returns a reference to freed memory (seen on OTP 25).
-module(barrel_p2p_dist_usage).

-export([nodes_in_use/1]).

%% Number of processes to inspect before yielding.
-define(BATCH, 50).

%% @doc Returns those of `Nodes' that a local process has a link or monitor to.
-spec nodes_in_use([node()]) -> [node()].
nodes_in_use([]) ->
    [];
nodes_in_use(Nodes) ->
    scan(erlang:processes(), ?BATCH, maps:from_keys(Nodes, free), []).

scan(_Pids, _Left, Wanted, InUse) when map_size(Wanted) =:= 0 ->
    InUse;
scan([], _Left, _Wanted, InUse) ->
    InUse;
scan(Pids, 0, Wanted, InUse) ->
    true = erlang:yield(),
    scan(Pids, ?BATCH, Wanted, InUse);
scan([Pid | Pids], Left, Wanted, InUse) ->
    case [Node || Node <- referenced_nodes(Pid), is_map_key(Node, Wanted)] of
        [] ->
            scan(Pids, Left - 1, Wanted, InUse);
        Found ->
            %% One link or monitor per node is enough.
            Nodes = lists:usort(Found),
            scan(Pids, Left - 1, maps:without(Nodes, Wanted), Nodes ++ InUse)
    end.

referenced_nodes(Pid) ->
    case erlang:process_info(Pid, [links, monitors]) of
        undefined -> [];
        Info -> [Node || {_Kind, List} <- Info, Target <- List, Node <- node_of(Target), Node =/= node()]
    end.

node_of({process, Target}) -> node_of(Target);
node_of({port, Target}) -> node_of(Target);
node_of({_Name, Node}) -> [Node];
node_of(Target) when is_pid(Target); is_port(Target); is_reference(Target) -> [node(Target)];
%% A locally registered name.
node_of(_Name) -> [].
