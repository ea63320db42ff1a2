%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The forms of member tags: as a user gives and reads them, and as they are stored and sent.
%%%
%%% Stored keys and values are UTF-8 binaries, so the tags of other nodes create no atoms. The functions run in the
%%% caller, and work in early boot.
-module(barrel_p2p_tags).

%% API
-export([check/1, to_stored/1, to_stored_key/1, to_user/1, decode/1, format/1]).

-export_type([given/0, tags/0, stored/0, error/0]).

-type given() :: #{atom() => binary() | string()}.
%% A key is a binary if its atom does not exist on this node.
-type tags() :: #{atom() | binary() => binary()}.
-type stored() :: #{binary() => binary()}.
-type error() :: invalid_tags | reserved_key | too_large.

%% The keys and values of a user together. Every member stores those of all others.
-define(MAX_BYTES, 512).
%% The limit for a received entry. It has room for the tags of the library, and for 10 bytes of encoding per tag.
-define(MAX_ENCODED_BYTES, 4096).

%% @doc Checks the tags that a user wants for this node.
-spec check(term()) -> {ok, stored()} | {error, error()}.
check(Given) ->
    Tags = barrel_p2p_options:to_map(Given),
    case is_map(Tags) andalso lists:all(fun erlang:is_atom/1, maps:keys(Tags)) andalso to_stored(Tags) of
        {ok, _} when is_map_key(version, Tags); is_map_key(otp, Tags) ->
            {error, reserved_key};
        {ok, Stored} ->
            case iolist_size([maps:keys(Stored), maps:values(Stored)]) > ?MAX_BYTES of
                true -> {error, too_large};
                false -> {ok, Stored}
            end;
        _ ->
            {error, invalid_tags}
    end.

%% @doc Converts a map whose keys are atoms or binaries, and whose values are binaries or strings.
-spec to_stored(term()) -> {ok, stored()} | error.
to_stored(Tags) ->
    try
        {ok, maps:from_list([{to_stored_key(Key), to_text(Value)} || {Key, Value} <- maps:to_list(barrel_p2p_options:to_map(Tags))])}
    catch
        error:_ -> error
    end.

%% @doc Converts a key. Raises `badarg' unless it is an atom or a UTF-8 binary.
-spec to_stored_key(atom() | binary()) -> binary().
to_stored_key(Key) when is_binary(Key) -> to_text(Key);
to_stored_key(Key) -> atom_to_binary(Key).

to_text(Value) ->
    case unicode:characters_to_binary(Value) of
        Text when is_binary(Text) -> Text;
        _ -> error(badarg)
    end.

%% @doc Converts each key whose atom exists.
-spec to_user(stored()) -> tags().
to_user(Stored) ->
    maps:from_list([{to_user_key(Key), Value} || {Key, Value} <- maps:to_list(Stored)]).

to_user_key(Key) ->
    try
        binary_to_existing_atom(Key)
    catch
        error:_ -> Key
    end.

%% @doc Decodes the entry of another node. An entry of any other form has no tags.
-spec decode(binary()) -> stored().
decode(<<131, 116, _/binary>> = Encoded) when byte_size(Encoded) =< ?MAX_ENCODED_BYTES ->
    try
        Tags = binary_to_term(Encoded, [safe]),
        {ok, Tags} = to_stored(Tags),
        Tags
    catch
        error:_ -> #{}
    end;
decode(_Other) ->
    #{}.

%% @doc Returns `Key=Value' for each tag, sorted, with those of the library last. The texts are not escaped.
-spec format(stored()) -> [binary()].
format(Stored) ->
    Ranked = [{Key =:= <<"version">> orelse Key =:= <<"otp">>, Key, Value} || {Key, Value} <- maps:to_list(Stored)],
    [<<Key/binary, "=", Value/binary>> || {_, Key, Value} <- lists:sort(Ranked)].
