%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Adds up the probes of a run, as FoundationDB's simulation does: how often each rule could have
%%% failed, and each kind of event has happened.
-module(history_probes).

%% API
-export([sum/2, list_unreached/2]).

-export_type([probe/0]).

-type probe() :: {check_history:kind(), Count :: non_neg_integer(), Histories :: non_neg_integer()}.

%% A run with this many seeds must reach each probe.
-define(ENOUGH_SEEDS, 100).

%% @doc Leaves out the probes that need absent software.
-spec sum([check_history:counts()], Absent :: [history_plan:software()]) -> [probe()].
sum(OfHistories, Absent) ->
    Kinds = [Kind || Kind <- check_history:probes(), not lists:member(check_history:needs(Kind), Absent)],
    [to_probe(Kind, [Count || #{Kind := Count} <- OfHistories]) || Kind <- Kinds].

to_probe(Kind, Counts) ->
    {Kind, lists:sum(Counts), length(Counts)}.

%% @doc Returns the probes for which a run of this many seeds fails.
-spec list_unreached([probe()], Seeds :: non_neg_integer()) -> [check_history:kind()].
list_unreached(Probes, Seeds) when Seeds >= ?ENOUGH_SEEDS -> [Kind || {Kind, 0, _} <- Probes];
list_unreached(_Probes, _Few) -> [].
