%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The channels of this node, as other processes see them. The functions run in the caller.
%%%
%%% Each output process ({@link barrel_p2p_dist_output}) keeps a *row* in its dictionary.
-module(barrel_p2p_dist_ctrl).

%% API
-export([outputs/0, channels/0, states/0, all_awake/0, queues/0, received/0, find/1]).
-export([wake/1, wake_within/3, wake_all/0, await_awake/1, await_wakes/1, net_kernel_terminated/0]).
-export([end_sleep/2]).
%% For the owner of a channel
-export([tick/1, getstat/1]).
%% For its other processes
-export([new_row/3, set_state/2, count_sleep/2, publish/1, has_pending/1, await_exit_signal/0]).

-export_type([channel/0, counts/0, stats/0, row/0]).

%% Messages received and sent; ticks do not count.
-type counts() :: {non_neg_integer(), non_neg_integer()}.
-type stats() :: #{counts := counts(), silent_ms := non_neg_integer()}.
-type channel() :: #{output := pid(), node := node(), counts := counts(), silent_ms := non_neg_integer()}.
-type row() :: #{
    output := pid(),
    node := node(),
    peer := barrel_p2p_nif:peer(),
    state := barrel_p2p_dist_sleep:state(),
    sleeps := non_neg_integer(),
    %% the backlog while the channel is asleep or waking
    stream := barrel_p2p_nif:stream(),
    %% the packets of former streams, with ticks
    received := non_neg_integer(),
    sent := non_neg_integer(),
    stats := {module(), Source :: term()}
}.

%% How long a terminating net_kernel waits for its channels to exit. Slower channels end with the endpoint and get a
%% different `nodedown_reason'.
-define(EXIT_WAIT_MS, 500).
%% How long a process of a closed channel waits for the exit signal that carries the real reason.
-define(EXIT_GRACE_MS, 5000).
-define(POLL_MS, 5).
%% In the owner's dictionary: the ticks at which the channel was asleep.
-define(SLEPT_TICKS, {?MODULE, slept_ticks}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc The output process of each channel of this carrier.
-spec outputs() -> [{node(), pid()}].
outputs() ->
    [{Node, Output} || #{node := Node, output := Output} <- rows()].

%% @doc Returns the channels that can be closed as idle: all but those of clients.
-spec channels() -> [channel()].
channels() ->
    lists:filtermap(fun to_channel/1, rows()).

to_channel(#{output := Output, node := Node, peer := #{client := IsClient}, stats := {Module, Source}}) ->
    case not IsClient andalso Module:stats(Source) of
        #{} = Stats -> {true, Stats#{output => Output, node => Node}};
        _ -> false
    end.

%% @doc Returns the state of each channel, and how often it has fallen asleep.
-spec states() ->
    [#{node := node(), state := barrel_p2p_dist_sleep:state(), sleeps := non_neg_integer()}].
states() ->
    [maps:with([node, state, sleeps], Row) || Row <- rows()].

%% @doc Whether all channels are awake. Stops at the first other one, because each look wakes a process.
-spec all_awake() -> boolean().
all_awake() ->
    lists:all(fun is_awake/1, erlang:system_info(dist_ctrl)).

is_awake({_Node, Controller}) ->
    case read_row(Controller) of
        {ok, #{state := State}} -> State =:= awake;
        error -> true
    end.

%% @doc Bytes that wait to be sent on each channel of this node.
-spec queues() -> [{node(), non_neg_integer()}].
queues() ->
    [{Node, queued(Stream)} || #{node := Node, stream := Stream} <- rows()].

queued(Stream) ->
    {ok, _Received, _Sent, Queued} = barrel_p2p_nif:dist_stat(Stream),
    Queued.

%% @doc The packets that each channel has received. Unlike the count of {@link getstat/1}, this one
%% stands still while the channel is asleep.
-spec received() -> [{node(), non_neg_integer()}].
received() ->
    [{Node, received(Row)} || #{node := Node} = Row <- rows()].

received(#{stream := Stream, received := Former}) ->
    {ok, Received, _Sent, _Queued} = barrel_p2p_nif:dist_stat(Stream),
    Former + Received.

%% @doc Returns the row of the channel to a node.
-spec find(node()) -> {ok, row()} | error.
find(Node) ->
    case lists:keyfind(Node, 1, erlang:system_info(dist_ctrl)) of
        {Node, Controller} -> read_row(Controller);
        false -> error
    end.

%% @doc Wakes the channel to a node, if there is one. The channel ends if the wake fails.
-spec wake(node()) -> ok.
wake(Node) ->
    case find(Node) of
        {ok, Row} -> request_wake(Row);
        error -> ok
    end.

%% @doc Like {@link wake/1}, but the wake fails with `Cause' unless it has a link within `Ms'.
-spec wake_within(node(), Ms :: pos_integer(), Cause :: atom()) -> ok.
wake_within(Node, Ms, Cause) ->
    case find(Node) of
        {ok, #{output := Output}} ->
            Output ! {needed, Ms, Cause},
            ok;
        error ->
            ok
    end.

%% @doc Ends the channel to a node, if it is still in the sleep that has this ticket.
-spec end_sleep(node(), barrel_p2p_dist_sleep:ticket()) -> ok.
end_sleep(Node, Ticket) ->
    case find(Node) of
        {ok, #{output := Output}} ->
            Output ! {gone, Ticket},
            ok;
        error ->
            ok
    end.

-spec wake_all() -> ok.
wake_all() ->
    lists:foreach(fun request_wake/1, rows()).

%% @doc Wakes all channels, and waits for at most `Ms' until each has been awake or has ended.
-spec await_awake(Ms :: non_neg_integer()) -> ok.
await_awake(Ms) ->
    Deadline = barrel_p2p_time:deadline(Ms),
    Rows = rows(),
    lists:foreach(fun request_wake/1, Rows),
    lists:foreach(fun(Row) -> await_awake(Row, Deadline) end, Rows).

%% @doc Like {@link await_awake/1}, but only for the channels that are waking already.
-spec await_wakes(Ms :: non_neg_integer()) -> ok.
await_wakes(Ms) ->
    Deadline = barrel_p2p_time:deadline(Ms),
    Waking = [Row || #{state := waking} = Row <- rows()],
    lists:foreach(fun(Row) -> await_awake(Row, Deadline) end, Waking).

await_awake(#{output := Output} = Before, Deadline) ->
    case has_woken(Before, read_row(Output)) orelse barrel_p2p_time:time_left(Deadline) =:= 0 of
        true ->
            ok;
        false ->
            timer:sleep(?POLL_MS),
            await_awake(Before, Deadline)
    end.

%% The channel may be asleep again. A sleep is counted when `falling_asleep' ends.
has_woken(_Before, error) -> true;
has_woken(#{state := awake}, _Now) -> true;
has_woken(_Before, {ok, #{state := awake}}) -> true;
has_woken(#{state := falling_asleep, sleeps := Was}, {ok, #{sleeps := Is}}) -> Is > Was + 1;
has_woken(#{sleeps := Was}, {ok, #{sleeps := Is}}) -> Is > Was.

%% Also for a row that says `awake', because the channel may have begun to fall asleep.
request_wake(#{output := Output}) ->
    Output ! needed,
    ok.

%% @doc Ends all channels of this node after they have fetched the packets queued in ERTS. Must be called before the
%% endpoint closes, so that `nodedown_reason' is the same as with OTP's carriers.
-spec net_kernel_terminated() -> ok.
net_kernel_terminated() ->
    Outputs = [Output || {_, Output} <- outputs()],
    Monitors = [erlang:monitor(process, Pid) || Pid <- Outputs],
    lists:foreach(fun(Pid) -> Pid ! net_kernel_terminated end, Outputs),
    await_down(Monitors, erlang:monotonic_time(millisecond) + ?EXIT_WAIT_MS).

await_down([], _Deadline) ->
    ok;
await_down([Monitor | Monitors], Deadline) ->
    receive
        {'DOWN', Monitor, process, _, _} -> await_down(Monitors, Deadline)
    after max(0, Deadline - erlang:monotonic_time(millisecond)) ->
        ok
    end.

%%%===================================================================
%%% Ticks
%%%===================================================================

%% @doc Sends a tick, if the channel has a stream.
-spec tick(Output :: pid()) -> ok.
tick(Output) ->
    case read_row(Output) of
        {ok, #{state := State, stream := Stream}} when State =:= awake; State =:= falling_asleep ->
            barrel_p2p_nif:dist_tick(Stream);
        _ ->
            ok
    end.

%% @doc Returns the packets received and sent, and the queued bytes. OTP ends a channel whose first
%% count stands still, so that count rises at each call while the channel is asleep.
-spec getstat(Output :: pid()) -> {ok, non_neg_integer(), non_neg_integer(), non_neg_integer()}.
getstat(Output) ->
    case read_row(Output) of
        {ok, #{state := State, stream := Stream, received := Received, sent := Sent}} ->
            {ok, MoreReceived, MoreSent, Queued} = barrel_p2p_nif:dist_stat(Stream),
            Slept = count_slept_ticks(State, get(?SLEPT_TICKS)),
            _ = put(?SLEPT_TICKS, Slept),
            {ok, Received + MoreReceived + Slept, Sent + MoreSent, Queued};
        error ->
            await_exit_signal()
    end.

count_slept_ticks(State, undefined) -> count_slept_ticks(State, 0);
count_slept_ticks(asleep, Ticks) -> Ticks + 1;
count_slept_ticks(_State, Ticks) -> Ticks.

%%%===================================================================
%%% For the processes of a channel
%%%===================================================================

%% @doc Returns the first row of the calling output process.
-spec new_row(node(), barrel_p2p_nif:stream(), {module(), Source :: term()}) -> row().
new_row(Node, Stream, Stats) ->
    #{
        output => self(),
        node => Node,
        peer => barrel_p2p_nif:dist_peer(Stream),
        state => awake,
        sleeps => 0,
        stream => Stream,
        received => 0,
        sent => 0,
        stats => Stats
    }.

%% @doc The start of a wake counts as a received packet, so that the peer gets a whole `net_ticktime'.
-spec set_state(barrel_p2p_dist_sleep:state(), row()) -> row().
set_state(waking, #{state := asleep, received := Received} = Row) ->
    Row#{state := waking, received := Received + 1};
set_state(State, Row) ->
    Row#{state := State}.

%% @doc Replaces the stream of a row by the backlog, and keeps its counts.
-spec count_sleep(Backlog :: barrel_p2p_nif:stream(), row()) -> row().
count_sleep(Backlog, #{stream := Stream, received := Received, sent := Sent, sleeps := Sleeps} = Row) ->
    {ok, MoreReceived, MoreSent, _Queued} = barrel_p2p_nif:dist_stat(Stream),
    Row#{
        stream := Backlog,
        received := Received + MoreReceived,
        sent := Sent + MoreSent,
        sleeps := Sleeps + 1
    }.

-spec publish(row()) -> ok.
publish(Row) ->
    _ = put(?MODULE, Row),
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

%% @doc For a process whose channel is gone. A linked process is about to exit with the real reason.
-spec await_exit_signal() -> no_return().
await_exit_signal() ->
    receive
    after ?EXIT_GRACE_MS -> exit(connection_closed)
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

rows() ->
    Found = [read_row(Controller) || {_Node, Controller} <- erlang:system_info(dist_ctrl)],
    [Row || {ok, Row} <- Found].

read_row(Port) when is_port(Port) ->
    case erlang:port_info(Port, connected) of
        {connected, Output} -> read_row(Output);
        undefined -> error
    end;
read_row(Output) ->
    case erlang:process_info(Output, dictionary) of
        {dictionary, Dictionary} -> maps:find(?MODULE, maps:from_list(Dictionary));
        undefined -> error
    end.
