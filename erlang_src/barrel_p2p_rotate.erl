%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc New keys for this node: of its identity, and of its TLS certificate.
%%%
%%% The old identity vouches for the new one for `rotation_overlap_ms'. Peers that know the
%%% old key take the new one when they meet this node, or hear of it from others, within that
%%% time. The old files go to `backups/<time>' beside the new ones.
%%%
%%% A node is its key. So {@link rotate_identity/0} opens the endpoint again: every connection
%%% of this node ends once, as if it had been restarted. A certificate is no identity, and
%%% {@link rotate_cert/0} ends nothing.
%%%
%%% Not a process. For operators; anybody may call it, also in a script while the node is down.
-module(barrel_p2p_rotate).

%% API
-export([rotate_identity/0, rotate_identity/1, rotate_cert/0, rotate_cert/1]).

-export_type([identity/0, cert/0]).

-type identity() :: #{
    public_key := barrel_p2p_nif:public_key(),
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

%% @doc The same with the key directory of the running endpoint, else the configured one.
-spec rotate_identity() -> {ok, identity()} | {error, term()}.
rotate_identity() ->
    rotate_identity(#{}).

%% @doc Makes a new key pair. If it is that of the running endpoint, this is opened again; with
%% `not_opened' the new key is on the disk, and opening is tried again and again.
-spec rotate_identity(#{key_dir => file:name_all()}) -> {ok, identity()} | {error, term()}.
rotate_identity(Opts) ->
    in_dir(key_dir, auth_key_dir, Opts, fun(Dir, Endpoint) ->
        case barrel_p2p_nif:rotate_keypair(Dir, barrel_p2p_config:get(rotation_overlap_ms)) of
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

%% @doc The same with the certificate directory of the running endpoint, else the configured one.
-spec rotate_cert() -> {ok, cert()} | {error, term()}.
rotate_cert() ->
    rotate_cert(#{}).

%% @doc Makes a new certificate with a new key. If it is that of the running endpoint, the next
%% connections use it.
-spec rotate_cert(#{cert_dir => file:name_all()}) -> {ok, cert()} | {error, term()}.
rotate_cert(Opts) ->
    in_dir(cert_dir, quic_cert_dir, Opts, fun(Dir, Endpoint) ->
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

%% The function gets the directory, and the running endpoint if it uses that one.
in_dir(Option, ConfigKey, Opts, Fun) ->
    %% a misspelt one must not change the keys of this node
    _ = maps:without([Option], Opts) =:= #{} orelse error(badarg, [Opts]),
    case barrel_p2p_native:ensure_loaded() of
        ok ->
            %% in a script nobody has loaded the configuration
            _ = application:load(barrel_p2p),
            InUse = in_use(Option),
            Dir =
                case {Opts, InUse} of
                    {#{Option := Given}, _} -> unicode:characters_to_binary(filename:absname(Given));
                    {_, undefined} -> barrel_p2p_config:get(ConfigKey);
                    {_, _} -> InUse
                end,
            %% a new node may have its key in memory still
            case Dir =/= InUse orelse barrel_p2p_keeper:write_key() of
                {error, _} = Error -> Error;
                _ -> Fun(Dir, endpoint(Dir =:= InUse))
            end;
        {error, Reason} ->
            {error, {native, Reason}}
    end.

in_use(Option) ->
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
