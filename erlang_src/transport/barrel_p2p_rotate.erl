%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Replaces the identity key or the TLS certificate of this node.
%%%
%%% ```
%%% {ok, #{cert_file := NewFile, backup_dir := OldFiles}} = barrel_p2p_rotate:rotate_cert().
%%% '''
%%%
%%% The old identity key vouches for the new one for `rotation_overlap_ms'. Within that time, a peer that knows the old
%%% key accepts the new one, from a handshake with this node or from gossip. The old files are moved to `backups/<time>'
%%% in the same directory.
%%%
%%% To undo a rotation, stop the node, restore `node.key' and `node.pub' from that backup, and accept
%%% the old key on the peers that have the new one.
%%%
%%% {@link rotate_identity/0} reopens the endpoint, so all connections of this node end once, as in a restart. The
%%% certificate does not identify the node, so {@link rotate_cert/0} ends no connection.
%%%
%%% The functions run in the calling process. They also work in a script while the node is down.
-module(barrel_p2p_rotate).

%% API
-export([rotate_identity/0, rotate_identity/1, rotate_cert/0, rotate_cert/1]).

-export_type([identity/0, cert/0]).

-type identity() :: #{
    public_key := barrel_p2p_dist_keys:public_key(),
    key_file := binary(),
    backup_dir := binary(),
    restart_required := false
}.
-type cert() :: #{
    cert_file := binary(),
    key_file := binary(),
    backup_dir := binary(),
    restart_required := false
}.

%% @equiv rotate_identity(#{})
-spec rotate_identity() -> {ok, identity()} | {error, term()}.
rotate_identity() ->
    rotate_identity(#{}).

%% @doc Generates a new key pair in `key_dir', and reopens the endpoint if it uses that directory. The default is the
%% directory of the open endpoint, else `auth_key_dir'. Returns the new public key and the paths of the new and old files.
%%
%% `{error, not_opened}' means that the new key is on disk but the endpoint did not reopen. The node keeps retrying.
%% `{error, {key_file, Text}}' means that the key is that of `auth_key_file', which is only read. Raises `badarg' for an
%% unknown option.
-spec rotate_identity(barrel_p2p:or_list(#{key_dir => file:name_all()})) -> {ok, identity()} | {error, term()}.
rotate_identity(Opts) ->
    with_dir(key_dir, auth_key_dir, Opts, fun(Dir, Endpoint) ->
        case rotate_keypair(Dir, barrel_p2p_settings:value(auth_key_dir), barrel_p2p_settings:value(auth_key_file)) of
            {ok, Key, Backup} ->
                report(<<"this node has a new key">>, Backup, #{fingerprint => barrel_p2p_nif:fingerprint(Key)}),
                Rotated = #{
                    public_key => Key,
                    key_file => file(Dir, <<"node.key">>),
                    backup_dir => Backup,
                    restart_required => false
                },
                case Endpoint =:= undefined orelse barrel_p2p_endpoint:renew() of
                    {error, _} = Error -> Error;
                    _ -> {ok, Rotated}
                end;
            {error, _} = Error ->
                Error
        end
    end).

%% @equiv rotate_cert(#{})
-spec rotate_cert() -> {ok, cert()} | {error, term()}.
rotate_cert() ->
    rotate_cert(#{}).

%% @doc Generates a new certificate and TLS key in `cert_dir'. The default is the directory of the open endpoint, else
%% `quic_cert_dir'. If the endpoint uses that directory, later connections use the new certificate. Returns the paths of
%% the new and old files.
%%
%% Returns an error if the operator supplied the certificate or the files cannot be written. Raises `badarg' for an
%% unknown option.
-spec rotate_cert(barrel_p2p:or_list(#{cert_dir => file:name_all()})) -> {ok, cert()} | {error, term()}.
rotate_cert(Opts) ->
    with_dir(cert_dir, quic_cert_dir, Opts, fun(Dir, Endpoint) ->
        case barrel_p2p_nif:rotate_certificate(Dir, Endpoint) of
            {ok, Backup} ->
                report(<<"this node has a new certificate">>, Backup, #{}),
                {ok, #{
                    cert_file => file(Dir, <<"node.crt">>),
                    key_file => file(Dir, <<"node.key">>),
                    backup_dir => Backup,
                    restart_required => false
                }};
            {error, _} = Error ->
                Error
        end
    end).

%%%===================================================================
%%% Internal
%%%===================================================================

rotate_keypair(OwnDir, OwnDir, File) when File =/= undefined ->
    {error, {key_file, <<"the key is only read from ", File/binary, "; replace that file, restart the node, and accept its new key">>}};
rotate_keypair(Dir, _OwnDir, _File) ->
    barrel_p2p_nif:rotate_keypair(Dir, barrel_p2p_config:get(rotation_overlap_ms)).

%% Calls `Fun' with the directory and the handle of the endpoint that uses it, or `undefined'.
with_dir(Option, ConfigKey, MapOrList, Fun) ->
    Opts = barrel_p2p_options:to_map(MapOrList),
    %% A misspelt option must not rotate the keys in the default directory.
    _ = maps:without([Option], Opts) =:= #{} orelse error(badarg, [Opts]),
    case barrel_p2p_native:ensure_loaded() of
        ok ->
            %% In a script the application environment is not loaded yet.
            _ = application:load(barrel_p2p),
            InUse = dir_in_use(Option),
            Dir =
                case {Opts, InUse} of
                    {#{Option := Given}, _} -> unicode:characters_to_binary(filename:absname(Given));
                    {_, undefined} -> barrel_p2p_config:get(ConfigKey);
                    {_, _} -> InUse
                end,
            %% The key of a new node may still be only in memory.
            case Dir =/= InUse orelse barrel_p2p_key_writer:write_key() of
                {error, _} = Error -> Error;
                _ -> Fun(Dir, endpoint(Dir =:= InUse))
            end;
        {error, Reason} ->
            {error, {native, Reason}}
    end.

dir_in_use(Option) ->
    case barrel_p2p_endpoint:info() of
        #{Option := Dir} -> Dir;
        {error, closed} -> undefined
    end.

endpoint(false) ->
    undefined;
endpoint(true) ->
    {ok, Endpoint} = barrel_p2p_endpoint:handle(),
    Endpoint.

file(Dir, Name) ->
    filename:join(Dir, Name).

report(What, Backup, More) ->
    barrel_p2p_log:report(notice, What, More#{backup_dir => Backup}).
