%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc How many members a node has reached lately, itself included. Pure; times are milliseconds since 1970.
%%%
%%% The node samples at least once a second, so a longer gap is a pause of its VM. A paused node is a side of one.
-module(barrel_p2p_child_side).

%% API
-export([new/0, weigh/2, sample/3, smallest/2, pause_ms/0]).

-export_type([history/0]).

%% Each count with the last time at which it held, newest first.
-opaque history() :: [{Until :: integer(), Members :: pos_integer()}].

%% No member is replaced after a shorter silence.
-define(PAUSE_MS, 3000).
%% A time from the clock of another node may be wrong, so at least this much of the history counts.
-define(MIN_MS, 3000).
%% Longer than a healed partition needs until its members see each other's entries.
-define(MAX_MS, 60000).
%% More than the members of any cluster.
-define(MAJORITY, (1 bsl 20)).

%% @doc Returns an empty history.
-spec new() -> history().
new() ->
    [].

%% @doc Returns the longest gap between two samples that is no pause.
-spec pause_ms() -> pos_integer().
pause_ms() ->
    ?PAUSE_MS.

%% @doc Returns the count to record. The majority outweighs any other side, because it may have fewer
%% members than the voters that it has dropped, and only it runs the singletons with a quorum.
-spec weigh(Members :: pos_integer(), majority | other) -> pos_integer().
weigh(Members, majority) -> Members + ?MAJORITY;
weigh(Members, other) -> Members.

%% @doc Records the number of reachable members.
-spec sample(Now :: integer(), Members :: pos_integer(), history()) -> history().
sample(Now, Members, [{Last, _} | _] = History) when Now - Last > ?PAUSE_MS ->
    sample(Now, Members, [{Now, 1} | History]);
sample(Now, Members, [{_, Members} | Older]) ->
    [{Now, Members} | since(Now - ?MAX_MS, Older)];
sample(Now, Members, History) ->
    [{Now, Members} | since(Now - ?MAX_MS, History)].

%% @doc Returns the smallest count since a time. The history must have a sample.
-spec smallest(Since :: integer(), history()) -> pos_integer().
smallest(Since, [{Now, _} | _] = History) ->
    lists:min([Members || {_, Members} <- since(min(Since, Now - ?MIN_MS), History)]).

since(Time, History) ->
    lists:takewhile(fun({Until, _}) -> Until >= Time end, History).
