%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The counter of a bad version. It takes the state over, never works, and hands nothing over.
-module(barrel_p2p_soak_bad_counter).
-behaviour(gen_server).

%% API
-export([start_link/2, faults/0]).
%% Callbacks
-export([init/1, handle_continue/2, handle_call/3, handle_cast/2]).

-export_type([fault/0]).

-type fault() :: init_crashes | continue_crashes | init_hangs.

%% OTP logs no report for this reason.
-define(REASON, {shutdown, bad_version}).
-define(CONTINUE_MS, 1000).

-spec start_link(fault(), barrel_p2p_soak_records:counter()) -> {ok, pid()} | {error, term()}.
start_link(Fault, Counter) ->
    gen_server:start_link(?MODULE, {Fault, Counter}, []).

-spec faults() -> [fault()].
faults() ->
    [init_crashes, continue_crashes, init_hangs].

-spec init({fault(), barrel_p2p_soak_records:counter()}) -> {ok, [], {continue, load}}.
init({Fault, Counter}) ->
    _ = process_flag(trap_exit, true),
    _ = barrel_p2p:take_over(),
    ok = barrel_p2p_soak_records:write({condition, Fault, Counter}),
    case Fault of
        init_crashes -> exit(?REASON);
        continue_crashes -> {ok, [], {continue, load}};
        init_hangs -> timer:sleep(infinity)
    end.

-spec handle_continue(load, []) -> no_return().
handle_continue(load, []) ->
    timer:sleep(rand:uniform(?CONTINUE_MS)),
    exit(?REASON).

-spec handle_call(term(), gen_server:from(), []) -> no_return().
handle_call(_Request, _From, []) ->
    exit(?REASON).

-spec handle_cast(term(), []) -> no_return().
handle_cast(_Message, []) ->
    exit(?REASON).
