%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Logs a wait for a majority that lasts. Runs in {@link barrel_p2p_voter_server}; times are
%%% monotonic milliseconds.
-module(barrel_p2p_majority_log).

%% API
-export([new/0, note_wait/2, note_end/1]).

-export_type([log/0]).

-record(log, {
    examine_at :: integer() | undefined,
    logged :: {barrel_p2p_majority:wait(), At :: integer()} | undefined
}).

-opaque log() :: #log{}.

%% Nodes that start together meet within this time, and log nothing.
-define(EXAMINE_MS, 5000).
-define(REPEAT_MS, 60000).

%% @doc Returns the state of a node that does not wait.
-spec new() -> log().
new() ->
    #log{}.

%% @doc Reports that the node waits.
-spec note_wait(Now :: integer(), log()) -> log().
note_wait(Now, #log{examine_at = undefined} = Log) ->
    Log#log{examine_at = Now + ?EXAMINE_MS};
note_wait(Now, #log{examine_at = At} = Log) when Now >= At ->
    log_wait(barrel_p2p_majority:holds_up(), Now, Log#log{examine_at = Now + ?EXAMINE_MS});
note_wait(_Now, Log) ->
    Log.

log_wait(none, _Now, Log) ->
    Log;
log_wait(Wait, Now, #log{logged = {Wait, At}} = Log) when Now - At < ?REPEAT_MS ->
    Log;
log_wait(Wait, Now, Log) ->
    #{id := Id, level := Level, what := What, remedy := Remedy} = barrel_p2p_majority_text:finding(Wait),
    barrel_p2p_log:report(Level, What, #{finding => Id, remedy => Remedy}),
    Log#log{logged = {Wait, Now}}.

%% @doc Reports that it does not.
-spec note_end(log()) -> log().
note_end(#log{logged = undefined}) ->
    new();
note_end(#log{}) ->
    case barrel_p2p_lifecycle:start_status() of
        working -> barrel_p2p_log:report(notice, "the wait for a majority has ended", #{});
        _ -> ok
    end,
    new().
