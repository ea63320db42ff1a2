%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The set-up timer of a new channel, in a process that is linked to the owner.
%%%
%%% OTP's timer ends a set-up after `net_setuptime', also if the peer is only slow. On an overloaded host
%%% that discards finished work, and the next attempt adds to the load. This timer takes the same messages
%%% from `dist_util', and counts only the time in which the VM of the peer does not answer. Keep-alives
%%% are no answers, because Rust sends them for a stuck VM too. If the user has set `net_setuptime', the
%%% channel gets OTP's timer.
-module(barrel_p2p_dist_timer).

%% API
-export([start/2, watch_stream/2]).

-record(timer, {
    owner :: pid(),
    peer :: Name :: binary(),
    %% the stream of the handshake, once it is open
    stream :: barrel_p2p_nif:stream() | undefined,
    setup_ms :: pos_integer(),
    %% Ends the wait for a peer that keeps answering, and for a stuck VM of 0.6.0.
    deadline :: integer()
}).

%% Time is counted in these steps, so that a pause of this node does not count against the peer.
-define(STEP_MS, 1000).

%% @doc Starts the timer of the calling owner. `Peer' is the name of a node, or the host of a client.
-spec start(Peer :: binary(), SetupMs :: pos_integer()) -> pid().
start(Peer, SetupMs) ->
    case application:get_env(kernel, net_setuptime) of
        {ok, _Seconds} ->
            dist_util:start_timer(SetupMs);
        undefined ->
            Deadline = barrel_p2p_time:deadline(max(SetupMs, barrel_p2p_settings:longest_dial_ms())),
            Timer = #timer{owner = self(), peer = Peer, setup_ms = SetupMs, deadline = Deadline},
            spawn_link(fun() -> count_down(SetupMs, Timer) end)
    end.

%% @doc Has the timer send a tick in each step, because a quiet link would not notice a dead peer.
-spec watch_stream(pid(), barrel_p2p_nif:stream()) -> ok.
watch_stream(Timer, Stream) ->
    Timer ! {stream, Stream},
    ok.

-spec count_down(integer(), #timer{}) -> no_return().
count_down(LeftMs, _Timer) when LeftMs =< 0 ->
    exit(setup_timer_timeout);
count_down(LeftMs, #timer{owner = Owner, setup_ms = SetupMs} = Timer) ->
    receive
        {Owner, reset} -> count_down(SetupMs, Timer);
        {stream, Stream} -> count_down(LeftMs, Timer#timer{stream = Stream})
    after min(LeftMs, ?STEP_MS) ->
        case is_slow(Timer) of
            true -> count_down(SetupMs, Timer);
            false -> count_down(LeftMs - ?STEP_MS, Timer)
        end
    end.

is_slow(#timer{peer = Peer, stream = Stream, deadline = Deadline}) ->
    ok = maybe_tick(Stream),
    barrel_p2p_time:time_left(Deadline) > 0 andalso not is_unreachable(Peer) andalso
        barrel_p2p_endpoint:poll_vm(Peer).

%% A deaf peer keeps sending, so only its verdict ends the wait.
is_unreachable(Peer) ->
    try
        barrel_p2p_directory:is_unreachable(binary_to_existing_atom(Peer))
    catch
        error:badarg -> false
    end.

maybe_tick(undefined) -> ok;
maybe_tick(Stream) -> barrel_p2p_nif:dist_tick(Stream).
