%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Selects the number of rounds of a case: reduced in both tiers, full in `make prove'.
%%%
%%% Only this module reads `BARREL_P2P_PROVE' (`full', or unset). A case passes both numbers to {@link rounds/2} and
%%% counts its failures with {@link check/3}, which also writes a row for the table of `tools/prove.sh'. `make prove'
%%% runs every suite that calls `check/3', `rounds/2', `first/2' or `is_full/0'.
-module(prove).

-export([with_seed/2, is_full/0, rounds/2, first/2, timetrap/2, check/3]).

-export_type([failures/0]).

%% The number of failed rounds, and the details of some of them.
-type failures() :: {Count :: non_neg_integer(), Some :: [term()]}.

%% The environment variable that names the file for the rows.
-define(TABLE, "BARREL_P2P_PROVE_TABLE").

-spec is_full() -> boolean().
is_full() ->
    case os:getenv("BARREL_P2P_PROVE", "") of
        "" -> false;
        "full" -> true;
        Other -> error({bad_value, 'BARREL_P2P_PROVE', Other})
    end.

-spec rounds(Reduced :: pos_integer(), Full :: pos_integer()) -> pos_integer().
rounds(Reduced, Full) ->
    case is_full() of
        true -> Full;
        false -> Reduced
    end.

%% @doc Returns the first `Reduced' variants of a case, or all of them in the full run.
-spec first(Reduced :: pos_integer(), [Variant]) -> [Variant].
first(Reduced, Variants) ->
    lists:sublist(Variants, rounds(Reduced, length(Variants))).

%% @doc Like {@link rounds/2}, for the timetrap of a suite, in minutes.
-spec timetrap(Reduced :: pos_integer(), Full :: pos_integer()) -> {timetrap, {minutes, pos_integer()}}.
timetrap(Reduced, Full) ->
    {timetrap, {minutes, rounds(Reduced, Full)}}.

%% @doc Runs the rounds and writes the row. Raises if the fun reports failures.
-spec check(Kind :: string(), Rounds :: pos_integer(), fun(() -> failures())) -> ok.
check(Kind, Rounds, Run) ->
    Start = erlang:monotonic_time(millisecond),
    try Run() of
        {Count, Some} ->
            write_row(Kind, Rounds, Count, Start),
            case Count of
                0 -> ok;
                _ -> error({failed_rounds, Kind, Count, 'of', Rounds, Some})
            end
    catch
        Class:Reason:Stack ->
            write_row(Kind, Rounds, Rounds, Start),
            erlang:raise(Class, Reason, Stack)
    end.

write_row(Kind, Rounds, Failed, Start) ->
    Seconds = (erlang:monotonic_time(millisecond) - Start) / 1000,
    ct:pal("~ts: ~b rounds, ~b failed, ~.1f s", [Kind, Rounds, Failed, Seconds]),
    case os:getenv(?TABLE) of
        Unset when Unset =:= false; Unset =:= "" -> ok;
        File -> ok = file:write_file(File, io_lib:format("~ts|~b|~b|~.1f~n", [Kind, Rounds, Failed, Seconds]), [append])
    end.

%% @doc Runs a random check, and adds its seed to an error.
with_seed(Seed, Check) ->
    try
        Check(Seed)
    catch
        error:Reason:Stack -> erlang:raise(error, {{seed, Seed}, Reason}, Stack)
    end.
