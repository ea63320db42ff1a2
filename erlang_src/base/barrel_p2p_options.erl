%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Lets the API take a keyword list wherever it takes a map of options, metadata or tags. Pure.
-module(barrel_p2p_options).

%% API
-export([to_map/1]).

%% @doc Converts a list of pairs. The first value of a key counts, as in `proplists' and Elixir's `Keyword'. Any other
%% term is returned unchanged, so that the caller refuses it with its own error.
-spec to_map(term()) -> term().
to_map(Options) when is_list(Options) ->
    try
        maps:from_list(lists:reverse(Options))
    catch
        error:_ -> Options
    end;
to_map(Options) ->
    Options.
