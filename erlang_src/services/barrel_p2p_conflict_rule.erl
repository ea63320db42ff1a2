%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The order of the processes that hold one `via' name. All functions are pure.
%%%
%%% The order depends only on the registration times and node names in the entries, and never on the clock of
%%% the node that compares them. So all nodes agree on it, even if a clock is wrong.
-module(barrel_p2p_conflict_rule).

%% API
-export([oldest/1, older_than/2, registration_time/2, is_time/1]).

-export_type([holder/0, time/0]).

-define(MAX_TIME, 16#FFFFFFFFFFFFFFFF).

%% Microseconds since 1970.
-type time() :: non_neg_integer().
%% One registration of a `via' name. A name has at most one per node.
-type holder() :: {time(), pid()}.

%% @doc Returns the holder that registered first. Among equal times it is the one with the smallest node name.
-spec oldest([holder(), ...]) -> holder().
oldest(Holders) ->
    element(2, lists:min([{rank(Holder), Holder} || Holder <- Holders])).

%% @doc Returns the holders that come before `Holder' in the order of {@link oldest/1}.
-spec older_than(holder(), [holder()]) -> [holder()].
older_than(Holder, Holders) ->
    [Other || Other <- Holders, rank(Other) < rank(Holder)].

%% @doc Returns the time for a new registration: `Now', or a time after all holders that the node knows. A node
%% with a slow clock therefore cannot take a name from a holder that it sees.
-spec registration_time(Now :: integer(), Known :: [holder()]) -> time().
registration_time(Now, Known) ->
    min(?MAX_TIME, lists:max([0, Now | [Time + 1 || {Time, _} <- Known]])).

%% @doc Whether a term is a valid registration time.
-spec is_time(term()) -> boolean().
is_time(Time) ->
    is_integer(Time) andalso Time >= 0 andalso Time =< ?MAX_TIME.

%% Not the pid: pids of different nodes do not sort by node name.
rank({Time, Pid}) ->
    {Time, node(Pid)}.
