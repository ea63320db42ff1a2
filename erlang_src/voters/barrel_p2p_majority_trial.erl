%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The file `began-alone' beside the maps. It says that this disk has become the only voter without
%%% waiting for a majority, as in a first try. The functions run in the caller.
%%%
%%% Several machines can have such a disk. So it still waits for its contacts, as an empty one does.
-module(barrel_p2p_majority_trial).

%% API
-export([note_value/2, has_begun_alone/0, finish/0]).

-define(FILE_NAME, "began-alone").

%% @doc Must be called before a value is stored. The write of that value reports a failing disk.
-spec note_value(Dir :: binary(), barrel_p2p_voter_value:value() | none) -> ok.
note_value(_Dir, none) ->
    ok;
note_value(Dir, Value) ->
    case {barrel_p2p_mode:min_members(), barrel_p2p_voter_value:voters(Value)} of
        {majority, _} ->
            ok;
        {_Number, [_Only]} ->
            _ = prim_file:write_file(filename:join(Dir, ?FILE_NAME), <<>>),
            ok;
        {_Number, _Several} ->
            remove(Dir)
    end.

%% @doc Whether the file exists.
-spec has_begun_alone() -> boolean().
has_begun_alone() ->
    case barrel_p2p_map_internal:dir() of
        undefined -> false;
        Dir -> element(1, prim_file:read_file_info(filename:join(Dir, ?FILE_NAME))) =:= ok
    end.

%% @doc Removes the file, because the node has passed the wait for a majority.
-spec finish() -> ok.
finish() ->
    remove(barrel_p2p_map_internal:dir()).

remove(undefined) ->
    ok;
remove(Dir) ->
    _ = prim_file:delete(filename:join(Dir, ?FILE_NAME)),
    ok.
