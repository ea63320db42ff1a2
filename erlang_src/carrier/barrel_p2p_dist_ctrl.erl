%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The common interface of the two kinds of distribution controller.
%%%
%%% The setting `dist_controller' chooses between a driver port ({@link barrel_p2p_dist_port}) and two processes
%%% ({@link barrel_p2p_dist_proc}). Both have one *output* process for each channel. It is linked to the owner of the
%%% channel and traps no exits, and its exit reason is the `nodedown_reason': `connection_closed', `idle' or
%%% `net_kernel_terminated'. These functions run in the calling process.
-module(barrel_p2p_dist_ctrl).

%% API
-export([start/1, handshake_complete/3, net_kernel_terminated/0, outputs/0, channels/0, queues/0]).
%% For output processes
-export([publish/3, has_pending/1]).

-export_type([channel/0, counts/0, stats/0]).

%% Messages received and sent; ticks do not count.
-type counts() :: {non_neg_integer(), non_neg_integer()}.
-type stats() :: #{counts := counts(), silent_ms := non_neg_integer()}.
-type channel() :: #{output := pid(), node := node(), counts := counts(), silent_ms := non_neg_integer()}.

%% How long a terminating net_kernel waits for its channels to exit. Slower channels end with the endpoint and get a
%% different `nodedown_reason'.
-define(EXIT_WAIT_MS, 500).

%% @doc Starts the controller of a stream, linked to the calling owner. Until {@link handshake_complete/3} the owner
%% reads the stream itself.
-spec start(barrel_p2p_nif:stream()) -> {Output :: pid(), Controller :: pid() | port()}.
start(Stream) ->
    {Output, _} =
        Started =
        case barrel_p2p_config:get(dist_controller) =:= port andalso barrel_p2p_native:has_driver() of
            true -> barrel_p2p_dist_port:start(Stream);
            false -> barrel_p2p_dist_proc:start(Stream)
        end,
    case barrel_p2p_nif:dist_owner(Stream, output, Output) of
        ok -> Started;
        {error, closed} -> exit(connection_closed)
    end.

%% @doc Starts the flow of data after the handshake. Returns when the output process is ready.
-spec handshake_complete(Output :: pid(), node(), erlang:dist_handle()) -> ok.
handshake_complete(Output, Node, DHandle) ->
    Output ! {handshake_complete, self(), Node, DHandle},
    receive
        {Output, started} -> ok
    end.

%% @doc Ends all channels of this node after they have fetched the packets queued in ERTS. Must be called before the
%% endpoint closes, so that `nodedown_reason' is the same as with OTP's carriers.
-spec net_kernel_terminated() -> ok.
net_kernel_terminated() ->
    Outputs = [Output || {_, Output} <- outputs()],
    Monitors = [erlang:monitor(process, Pid) || Pid <- Outputs],
    lists:foreach(fun(Pid) -> Pid ! net_kernel_terminated end, Outputs),
    await_down(Monitors, erlang:monotonic_time(millisecond) + ?EXIT_WAIT_MS).

%% @doc The output process of each channel of this carrier.
-spec outputs() -> [{node(), pid()}].
outputs() ->
    [{Node, Output} || {Output, {Node, _, _}} <- published()].

%% @doc Returns the channels whose peer supports the idle close protocol.
-spec channels() -> [channel()].
channels() ->
    [
        Stats#{output => Output, node => Node}
     || {Output, {Node, Stream, {Module, Source}}} <- published(),
        barrel_p2p_dist_idle:is_supported(Stream),
        #{} = Stats <- [Module:stats(Source)]
    ].

%% @doc Bytes that wait to be sent on each channel of this node.
-spec queues() -> [{node(), non_neg_integer()}].
queues() ->
    [
        {Node, Queued}
     || {_Output, {Node, Stream, _}} <- published(),
        {ok, _Received, _Sent, Queued} <- [barrel_p2p_nif:dist_stat(Stream)]
    ].

%% @doc Registers the calling output process for {@link outputs/0}, {@link channels/0} and {@link queues/0}.
%% `Module:stats(Source)' must return {@type stats()} or `closed'.
-spec publish(node(), barrel_p2p_nif:stream(), {module(), Source :: term()}) -> ok.
publish(Node, Stream, Stats) ->
    _ = put(?MODULE, {Node, Stream, Stats}),
    ok.

%% @doc Returns whether ERTS has queued packets that the controller has not fetched. `false' for a closed channel.
-spec has_pending(erlang:dist_handle()) -> boolean().
has_pending(DHandle) ->
    try erlang:dist_get_stat(DHandle) of
        %% `Pending' is a byte count, although some OTP releases specify a boolean.
        {ok, _Received, _Sent, Pending} -> not lists:member(Pending, [0, false])
    catch
        error:badarg -> false
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

published() ->
    [
        {Output, Value}
     || {_, Controller} <- erlang:system_info(dist_ctrl),
        Output <- process_of(Controller),
        {dictionary, Dictionary} <- [erlang:process_info(Output, dictionary)],
        {?MODULE, Value} <- Dictionary
    ].

process_of(Pid) when is_pid(Pid) -> [Pid];
process_of(Port) -> [Pid || {connected, Pid} <- [erlang:port_info(Port, connected)]].

await_down([], _Deadline) ->
    ok;
await_down([Monitor | Monitors], Deadline) ->
    receive
        {'DOWN', Monitor, process, _, _} -> await_down(Monitors, Deadline)
    after max(0, Deadline - erlang:monotonic_time(millisecond)) ->
        ok
    end.
