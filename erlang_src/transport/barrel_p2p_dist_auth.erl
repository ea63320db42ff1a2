%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The identity of this node: its Ed25519 key pair.
%%%
%%% ```
%%% {ok, Key} = barrel_p2p_dist_auth:get_public_key(),
%%% Fingerprint = barrel_p2p_dist_keys:fingerprint_text(Key).     % as the log shows it
%%% '''
%%%
%%% These functions are for operators and tools, for example a script that creates keys before the first boot. The
%%% handshake does not use them: Rust reads the secret key itself. Only {@link load_keypair/1} and
%%% {@link generate_keypair/0} expose a secret key to Erlang.
%%%
%%% The functions run in the calling process and do not need a running application. Keys are binaries of 32 bytes.
-module(barrel_p2p_dist_auth).

%% API
-export([get_public_key/0, ensure_keypair/0, generate_keypair/0, load_keypair/1, save_keypair/3]).

%% @doc Returns the public key of the open endpoint, or else the one in `auth_key_dir'.
%% In the second case the errors are those of {@link load_keypair/1}.
-spec get_public_key() -> {ok, binary()} | {error, term()}.
get_public_key() ->
    case barrel_p2p_endpoint:key() of
        {ok, _} = Ok ->
            Ok;
        {error, closed} ->
            with_library(fun() -> read_public_key(configured(auth_key_file)) end)
    end.

read_public_key(undefined) ->
    case load_keypair(configured(auth_key_dir)) of
        {ok, Public, _Secret} -> {ok, Public};
        {error, _} = Error -> Error
    end;
read_public_key(File) ->
    barrel_p2p_nif:read_key_file(File).

%% @doc Ensures that `auth_key_dir' contains a key pair. A running node writes the pair that it uses. Otherwise a missing
%% pair is generated. Returns an error if the files are invalid or cannot be written. With `auth_key_file' it only
%% checks that file.
-spec ensure_keypair() -> ok | {error, term()}.
ensure_keypair() ->
    case barrel_p2p_key_writer:write_key() of
        ok -> ensure_saved();
        {error, _} = Error -> Error
    end.

ensure_saved() ->
    with_library(fun() ->
        case ensure_key(configured(auth_key_file)) of
            {ok, _Public} -> ok;
            {error, _} = Error -> Error
        end
    end).

ensure_key(undefined) -> barrel_p2p_nif:ensure_keypair(configured(auth_key_dir));
ensure_key(File) -> barrel_p2p_nif:read_key_file(File).

%% @doc Generates a key pair without saving it. `Secret' is the Ed25519 seed.
-spec generate_keypair() -> {Public :: binary(), Secret :: binary()}.
generate_keypair() ->
    ok = barrel_p2p_native:ensure_loaded(),
    barrel_p2p_nif:generate_keypair().

%% @doc Reads and validates `node.pub' and `node.key' in `Dir'. Returns an error if a file is missing or invalid, and
%% `{error, {native, Reason}}' if the native library cannot be loaded.
-spec load_keypair(file:name_all()) -> {ok, Public :: binary(), Secret :: binary()} | {error, term()}.
load_keypair(Dir) ->
    with_library(fun() -> barrel_p2p_nif:load_keypair(directory(Dir)) end).

%% @doc Writes a key pair to `Dir', the secret key with mode 0600. Returns `{error, invalid_key_size}' unless both keys
%% have 32 bytes, and another error if the files cannot be written.
-spec save_keypair(file:name_all(), Public :: binary(), Secret :: binary()) -> ok | {error, term()}.
save_keypair(Dir, <<Public:32/binary>>, <<Secret:32/binary>>) ->
    with_library(fun() -> barrel_p2p_nif:save_keypair(directory(Dir), Public, Secret) end);
save_keypair(_Dir, _Public, _Secret) ->
    {error, invalid_key_size}.

configured(Key) ->
    %% In a script the application environment is not loaded yet.
    _ = application:load(barrel_p2p),
    barrel_p2p_config:get(Key).

with_library(Fun) ->
    case barrel_p2p_native:ensure_loaded() of
        ok -> Fun();
        {error, Reason} -> {error, {native, Reason}}
    end.

directory(Dir) ->
    unicode:characters_to_binary(filename:absname(Dir)).
