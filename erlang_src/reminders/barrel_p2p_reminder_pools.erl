%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The behaviour by which jobs extend reminders. Its module is also a
%%% {@link barrel_p2p_reminder_delivery}, whose receivers are <em>pools</em>: workers that report the
%%% result of each run.
-module(barrel_p2p_reminder_pools).

%% API
-export([set_module/1, module/0]).

-export_type([counts/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type reminder() :: barrel_p2p_reminder_store:reminder().
-type writes() :: barrel_p2p_reminder_writes:writes().
-type counts() :: #{
    running | done | failures | recent | recent_failures => non_neg_integer(),
    quorum => missing
}.

%% In the server
-callback find_worker(queue(), State :: term()) -> {ok, pid()} | error.
-callback timeout_ms(queue(), State :: term()) -> non_neg_integer().
-callback is_running(id(), State :: term()) -> boolean().
%% The running jobs that any next owner of their partitions leaves alone.
-callback list_announced(State :: term()) -> [id()].
-callback runs_elsewhere(id()) -> boolean().
-callback counts(State :: term()) -> #{queue() => counts()}.
-callback quorums(State :: term()) -> #{queue() => barrel_p2p_leader:quorum()}.
%% Follows the entries of the map that record starts.
-callback refresh_starts(all | {key, barrel_p2p_map:key()}) -> changed | unchanged.
%% Sets a run aside or delays it, after `choose' has returned the receiver `{withhold, Reason}'.
-callback withhold(id(), reminder(), Reason :: term(), writes()) -> writes().
-callback report(barrel_p2p_reminder_delivery:run(), Result :: term(), Outcome :: atom()) -> ok.

%% In any process
-callback add_starts(id(), reminder()) -> reminder().
-callback forget_deaths(id()) -> ok | {error, term()}.

%% @doc Sets the implementation, at the start of the server.
-spec set_module(module()) -> ok.
set_module(Module) ->
    persistent_term:put(?MODULE, Module).

%% @doc Returns it.
-spec module() -> module().
module() ->
    persistent_term:get(?MODULE).
