%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The plan of a run of `barrel_p2p_bench', and the subjects that it measures.

%% Time allowed on top of the length of a measurement. Messages in flight may have to arrive
%% first, and inet_tls of OTP 25 stalls for many seconds.
-define(TIMEOUT_MS, 120000).
-define(MIB, 1048576).
%% The carriers whose link is in a tunnel, with the path that it must have.
-define(TUNNELS, #{barrel_p2p_relay => relay, barrel_p2p_tcp => tcp}).
%% Peers of the hub in the measurements with many peers.
-define(PEERS, 12).
%% Flags for nodes that share their processors with many others.
-define(NO_SPINNING, ["+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none"]).

-record(plan, {
    carriers :: [atom()],
    %% the kinds of measurement to run; [] runs all
    only :: [string()],
    rounds :: pos_integer(),
    %% warm-up and length of a measurement
    warm_ms :: pos_integer(),
    run_ms :: pos_integer(),
    %% warm-up and length of a bulk measurement on a path of 20 ms
    path_warm_ms :: pos_integer(),
    path_run_ms :: pos_integer(),
    %% loss rates on that path, in per cent
    losses :: [non_neg_integer()],
    idle_ms :: pos_integer(),
    links :: pos_integer(),
    bare :: file:filename() | none
}).
-record(pair, {
    carrier :: atom(),
    %% the sending node
    a :: barrel_p2p_bench_place:vm(),
    %% the receiving node
    b :: barrel_p2p_bench_place:vm(),
    %% the node between them, for `barrel_p2p_relay'
    relays = [] :: [barrel_p2p_bench_place:vm()],
    %% a measurement fails after this time
    timeout_ms :: pos_integer()
}).
%% One node with many peers.
-record(star, {
    carrier :: atom(),
    hub :: barrel_p2p_bench_place:vm(),
    peers :: [barrel_p2p_bench_place:vm(), ...]
}).
%% A carrier whose measurements start their own nodes.
-record(fresh, {carrier :: atom()}).
%% A pair of QUIC endpoints without the BEAM.
-record(bare, {
    command :: barrel_p2p_bench_bare:command(),
    listener :: barrel_p2p_bench_bare:listener()
}).
