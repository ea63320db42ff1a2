%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Counts the results of the jobs of one worker. Runs in {@link barrel_p2p_reminder_server}.
-module(barrel_p2p_job_tally).

%% API
-export([new/0, add/3, counts/1]).

-export_type([tally/0, counts/0]).

-record(tally, {
    done = 0 :: non_neg_integer(),
    failures = 0 :: non_neg_integer(),
    %% The newest first. Each key occurs once, so the attempts of one bad job do not fill the list.
    recent = [] :: [{KeyHash :: non_neg_integer(), done | failed}]
}).

-opaque tally() :: #tally{}.
%% `recent' is the number of the latest jobs, of which `recent_failures' have failed their last attempt.
-type counts() :: #{done | failures | recent | recent_failures => non_neg_integer()}.

-define(MAX_RECENT, 20).

%% @doc Returns the tally without results.
-spec new() -> tally().
new() ->
    #tally{}.

%% @doc Counts the result of an attempt. One that snoozes or cancels its job is neither done nor failed.
-spec add(barrel_p2p_job_pools:job(), barrel_p2p_job_attempt:result(), tally()) -> tally().
add(Job, ok, #tally{done = Done} = Tally) ->
    add_recent(Job, done, Tally#tally{done = Done + 1});
add(Job, {failed, _}, #tally{failures = Failures} = Tally) ->
    add_recent(Job, failed, Tally#tally{failures = Failures + 1});
add(_Job, _Result, Tally) ->
    Tally.

add_recent(#{id := {_, Key, _}}, End, #tally{recent = Recent} = Tally) ->
    Hash = erlang:phash2(Key),
    Tally#tally{recent = lists:sublist([{Hash, End} | lists:keydelete(Hash, 1, Recent)], ?MAX_RECENT)}.

%% @doc Returns the counts.
-spec counts(tally()) -> counts().
counts(#tally{done = Done, failures = Failures, recent = Recent}) ->
    Failed = [Hash || {Hash, failed} <- Recent],
    #{done => Done, failures => Failures, recent => length(Recent), recent_failures => length(Failed)}.
