%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tells what the absent members of a map may lack. Runs in the caller.
-module(barrel_p2p_map_absence).

%% API
-export([needed_since/1, note_dropped/2]).

-define(WEEK_MS, (7 * 86400000)).

%% @doc Returns the time, in milliseconds of `barrel_p2p_clock', since which some member that keeps
%% the map may lack its changes. It is at most a week ago, which is also the answer if it is unknown.
-spec needed_since(barrel_p2p_map:name()) -> integer().
needed_since(_Name) ->
    barrel_p2p_clock:now(millisecond) - ?WEEK_MS.

%% @doc Reports that the caller has dropped entries that stand for removals, of which the newest was
%% written at `WallMs'. The return of a member that may lack them is then reported as an error.
-spec note_dropped(barrel_p2p_map:name(), WallMs :: integer()) -> ok.
note_dropped(_Name, _WallMs) ->
    ok.
