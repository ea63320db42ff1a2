%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The worker of the soak's queue. Each job runs in a linked process. One in twenty fails before its work is done.
-module(barrel_p2p_soak_worker).

-export([start_link/0, init/0]).

-define(JOB_MS, 500).

-spec start_link() -> {ok, pid()}.
start_link() ->
    proc_lib:start_link(?MODULE, init, []).

%% @private
-spec init() -> no_return().
init() ->
    ok = barrel_p2p:subscribe_reminders(self(), #{queue => jobs, retry_ms => 2000}),
    ok = proc_lib:init_ack({ok, self()}),
    loop().

loop() ->
    receive
        {barrel_p2p_reminder, Key, _Payload, Fence} -> spawn_link(fun() -> rand:uniform(20) =:= 1 orelse run(Key, Fence) end)
    end,
    loop().

run(Key, Fence) ->
    timer:sleep(rand:uniform(?JOB_MS)),
    ok = barrel_p2p_soak_records:write({ran, Key}),
    barrel_p2p:ack_reminder(Key, Fence).
