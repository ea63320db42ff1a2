%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Suggestions for misspelt keys. Pure.
-module(barrel_p2p_spelling).

%% API
-export([nearest/2, distance/2]).

%% @doc Returns the candidate with the smallest edit distance. Ties go to the smallest atom.
-spec nearest(atom(), [atom(), ...]) -> atom().
nearest(Key, Candidates) ->
    Text = atom_to_list(Key),
    {_, Nearest} = lists:min([
        {distance(Text, atom_to_list(C)), C}
     || C <- Candidates
    ]),
    Nearest.

%% @doc Levenshtein's edit distance, one row at a time.
-spec distance(string(), string()) -> non_neg_integer().
distance(A, B) ->
    lists:last(lists:foldl(fun(Ch, Row) -> next_row(Ch, B, Row) end, lists:seq(0, length(B)), A)).

next_row(Ch, B, [Above | _] = Row) ->
    next_row(Ch, B, Row, [Above + 1]).

next_row(_, [], [_], Done) ->
    lists:reverse(Done);
next_row(Ch, [B | Bs], [Diagonal, Above | Row], [Left | _] = Done) ->
    Cost =
        case Ch of
            B -> 0;
            _ -> 1
        end,
    Cell = lists:min([Above + 1, Left + 1, Diagonal + Cost]),
    next_row(Ch, Bs, [Above | Row], [Cell | Done]).
