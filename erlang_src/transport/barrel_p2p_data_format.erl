%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The file `format' beside the maps, whose one line is the format number of the files of a node.
%%%
%%% The formats up to 7 have no such file. Raise the number when the previous release would misread a
%%% file. The functions run in the caller, and work in early boot.
-module(barrel_p2p_data_format).

%% API
-export([current/0, file/1, encode/0, read/1, check/1]).

-export_type([refusal/0]).

%% The text has the cause, a semicolon and the remedy.
-type refusal() :: {later_format | damaged_format, Text :: binary()}.

%% @doc Returns the format that this version writes.
-spec current() -> pos_integer().
current() ->
    8.

%% @doc Returns the path of the file in a directory of maps.
-spec file(Dir :: binary()) -> binary().
file(Dir) ->
    filename:join(Dir, "format").

%% @doc Returns the content of the file for the current format.
-spec encode() -> binary().
encode() ->
    <<(integer_to_binary(current()))/binary, "\n">>.

%% @doc Returns the recorded format. `refused': this version must not touch the directory.
-spec read(Dir :: binary()) -> {ok, pos_integer()} | {refused, refusal()} | {error, file:posix()}.
read(Dir) ->
    File = file(Dir),
    case prim_file:read_file(File) of
        {ok, Bytes} -> decode(Bytes, File);
        {error, _} = Error -> Error
    end.

%% @doc Fails if this version must not touch a directory. The maps report one that cannot be read.
-spec check(Dir :: binary() | undefined) -> ok | {error, refusal()}.
check(undefined) ->
    ok;
check(Dir) ->
    case read(Dir) of
        {refused, Refusal} -> {error, Refusal};
        _KnownOrUnread -> ok
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

decode(Bytes, File) ->
    Current = current(),
    case string:to_integer(Bytes) of
        {Format, _Rest} when is_integer(Format), Format > Current ->
            refuse(later_format, [
                File, " says that the data has format ", integer_to_binary(Format),
                ", and this version of barrel_p2p reads the formats up to ", integer_to_binary(Current),
                "; start the later version that has written the data, "
                "or restore a backup from before that upgrade"
            ]);
        {Format, _Rest} when is_integer(Format), Format > 0 ->
            {ok, Format};
        _NoNumber ->
            refuse(damaged_format, [
                File, " is damaged, and has no format number",
                "; remove that file if no later version of barrel_p2p has used the directory, "
                "or else start that version"
            ])
    end.

refuse(Code, Text) ->
    {refused, {Code, iolist_to_binary(Text)}}.
