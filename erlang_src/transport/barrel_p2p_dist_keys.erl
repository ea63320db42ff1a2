%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The trust store, which maps node names to public keys.
%%%
%%% ```
%%% {Key, _Secret} = barrel_p2p_dist_auth:generate_keypair(),
%%% ok = barrel_p2p_dist_keys:store_key('sensor@192.0.2.7', Key),
%%% true = barrel_p2p_dist_keys:is_trusted('sensor@192.0.2.7', Key),
%%% ok = barrel_p2p_dist_keys:delete_key('sensor@192.0.2.7').
%%% '''
%%%
%%% To admit machines, prefer tokens, with which you place no keys. See
%%% <a href="how-to-tokens.md">docs/how-to/tokens.md</a>.
%%%
%%% The keys are files in `<auth_key_dir>/trusted'. A key is <em>pinned</em> at the first contact with its node, or
%%% <em>placed</em> by an operator. Changes take effect immediately: links to nodes that are no longer trusted are closed. Without an
%%% open endpoint the functions use the configured directory, and may return `{error, {native, Reason}}' if the native
%%% library cannot be loaded.
%%%
%%% The functions run in the calling process. A node is an atom or a binary, and a key is a binary of 32 bytes.
-module(barrel_p2p_dist_keys).

-include("barrel_p2p.hrl").

%% API
-export([
    store_key/2,
    store_key_if_new/2,
    lookup_key/1,
    lookup_pin/1,
    delete_key/1,
    is_trusted/2,
    list_trusted/0,
    list_pins/0,
    list_refused/0,
    counts/0,
    present/0,
    set_trust_mode/1,
    get_trust_mode/0,
    fingerprint/1,
    fingerprint_text/1
]).

-export_type([peer_key/0, peer/0, pin/0, public_key/0, refused_key/0, counts/0]).

-type peer_key() :: #peer_key{}.

-type public_key() :: <<_:256>>.
%% An Ed25519 public key.

-type pin() :: #{
    name := binary(),
    client := boolean(),
    key := public_key(),
    fingerprint := binary(),
    added_at := non_neg_integer(),
    last_seen := non_neg_integer() | undefined,
    origin := tofu | placed,
    written := boolean()
}.
%% A key of the trust store. Times are in seconds since 1970.
%% <ul>
%% <li>`last_seen' is the current time for a node in {@link present/0}. It is `undefined' if the
%% node was not seen since its key was placed.</li>
%% <li>`origin' is `tofu' if the key was pinned at the first contact.</li>
%% <li>`written' is `false' while the key is only in memory, because its node may be
%% short-lived.</li>
%% </ul>

-type refused_key() :: #{
    name := binary(),
    client := boolean(),
    key := public_key(),
    refused_at := non_neg_integer()
}.
%% A key that this node has refused. `name' is a node name, or the host of a client. `refused_at' is
%% in seconds since 1970.

-type counts() :: #{
    pins := non_neg_integer(),
    held := non_neg_integer(),
    max_pins := pos_integer()
}.
%% The size of the trust store. `held' counts the keys that are only in memory.

-type peer() :: node() | binary().

%% @doc Places `Key' for `Node', replacing any other key and closing the links that use it.
%%
%% Errors: `invalid_key_size' (not 32 bytes), `bad_key' (not a usable Ed25519 key), `too_many_pins' (`max_pins' is
%% reached), and `{is_fingerprint, RealKey}' if `Key' is the fingerprint of a key that this node has or recently refused.
-spec store_key(peer(), binary()) ->
    ok | {error, invalid_key_size | bad_key | too_many_pins | {is_fingerprint, Key :: binary()} | term()}.
store_key(Node, Key) ->
    close_untrusted_links(name(Node), store(Node, Key, replace)).

%% @doc Like {@link store_key/2}, but returns `{error, key_mismatch}' if the store has a different key for `Node'.
-spec store_key_if_new(peer(), binary()) -> ok | {error, key_mismatch | invalid_key_size | term()}.
store_key_if_new(Node, Key) ->
    store(Node, Key, new).

%% @doc Returns the stored key of `Node', or `{error, not_found}'. Other errors mean that the store cannot be read.
-spec lookup_key(peer()) -> {ok, binary()} | {error, not_found | term()}.
lookup_key(Node) ->
    with_store(fun(Store) -> barrel_p2p_nif:trust_lookup(Store, name(Node)) end).

%% @doc Like {@link lookup_key/1}, but returns `{pinned, Key}', or `not_pinned' on any error.
-spec lookup_pin(peer()) -> not_pinned | {pinned, binary()}.
lookup_pin(Node) ->
    case lookup_key(Node) of
        {ok, Key} -> {pinned, Key};
        {error, _} -> not_pinned
    end.

%% @doc Deletes the key of `Node' and closes its links. In mode `tofu' the node's next key is pinned. In mode `strict' the
%% node is refused.
-spec delete_key(peer()) -> ok | {error, term()}.
delete_key(Node) ->
    Name = name(Node),
    close_untrusted_links(Name, with_store(fun(Store) -> barrel_p2p_nif:trust_delete(Store, Name) end)).

%% @doc Returns whether `Key' is the stored key of `Node'.
-spec is_trusted(peer(), binary()) -> boolean().
is_trusted(Node, Key) ->
    lookup_pin(Node) =:= {pinned, Key}.

%% @doc Returns the stored keys as `#peer_key{}' records, without the keys of clients. Times are milliseconds since the
%% epoch. `last_seen' is the current time for a node in {@link present/0}, and `added_at' for a node that was never seen.
%% `trust_level' reflects the trust mode, not the origin of the key: {@link list_pins/0} has the origin.
-spec list_trusted() -> [peer_key()].
list_trusted() ->
    Level = level(get_trust_mode()),
    [
        #peer_key{
            node = node_of(Name),
            fingerprint = binary:decode_hex(Fingerprint),
            public_key = Key,
            added_at = AddedAt * 1000,
            last_seen = last_seen(Seen, AddedAt) * 1000,
            trust_level = Level
        }
     || #{name := Name, key := Key, fingerprint := Fingerprint, added_at := AddedAt, last_seen := Seen} <- list_pins()
    ].

last_seen(undefined, AddedAt) -> AddedAt;
last_seen(Seen, _AddedAt) -> Seen.

%% @doc Returns the keys of members with their origin, last-seen time and whether they are on disk. If the store cannot
%% be read, logs an error and returns `[]'.
-spec list_pins() -> [pin()].
list_pins() ->
    Now = erlang:system_time(second),
    Present = maps:from_keys(present(), Now),
    case with_store(fun barrel_p2p_nif:trust_list/1) of
        {ok, Trusted} ->
            [
                Pin#{last_seen := maps:get(Name, Present, Seen)}
             || #{name := Name, client := false, last_seen := Seen} = Pin <- Trusted
            ];
        {error, Reason} ->
            barrel_p2p_log:report(error, "the trust store cannot be listed", #{reason => Reason}),
            []
    end.

%% @doc Returns the recently refused keys, newest first.
-spec list_refused() -> [refused_key()].
list_refused() ->
    case barrel_p2p_endpoint:trust() of
        {ok, Store} -> barrel_p2p_nif:trust_refused(Store);
        {error, closed} -> []
    end.

%% @doc Returns the number of member keys and its limit.
-spec counts() -> {ok, counts()} | {error, term()}.
counts() ->
    with_store(fun barrel_p2p_nif:trust_counts/1).

%% @doc Returns the other nodes that have a link to this node or are reachable members.
-spec present() -> [Name :: binary()].
present() ->
    Linked = [Name || #{name := Name, client := false} <- barrel_p2p_endpoint:links()],
    lists:usort(Linked ++ [atom_to_binary(Node) || Node <- barrel_p2p_directory:members()]).

%% @doc Sets the trust mode. Switching to `strict' closes the links whose key is not in the store. Returns
%% `{error, auth_disabled}' if `auth_enabled' is `false' or tokens are required.
-spec set_trust_mode(tofu | strict) -> ok | {error, auth_disabled | term()}.
set_trust_mode(Mode) when Mode =:= tofu; Mode =:= strict ->
    case barrel_p2p_config:get(auth_enabled) andalso not barrel_p2p_token:is_required() of
        false ->
            {error, auth_disabled};
        true ->
            ok = application:set_env(barrel_p2p, auth_trust_mode, Mode),
            case {barrel_p2p_endpoint:trust(), Mode} of
                {{error, closed}, _} -> ok;
                {{ok, Store}, tofu} -> barrel_p2p_nif:trust_set_mode(Store, tofu);
                {{ok, Store}, strict} ->
                    close_untrusted_links(undefined, barrel_p2p_settings:set_trust_mode(Store, barrel_p2p_settings:trust_mode()))
            end
    end.

%% @doc Returns the trust mode in effect, or `off' if `auth_enabled' is `false'.
-spec get_trust_mode() -> tofu | strict | off.
get_trust_mode() ->
    case barrel_p2p_endpoint:trust() of
        {ok, Store} ->
            barrel_p2p_nif:trust_mode(Store);
        {error, closed} ->
            case barrel_p2p_settings:trust_mode() of
                strict_vouched -> strict;
                Mode -> Mode
            end
    end.

%% @doc The SHA-256 digest of a public key.
-spec fingerprint(public_key()) -> <<_:256>>.
fingerprint(Key) when byte_size(Key) =:= 32 ->
    <<_:32/binary>> = binary:decode_hex(fingerprint_text(Key)).

%% @doc Returns the fingerprint as 64 hexadecimal digits, as the log shows it.
-spec fingerprint_text(public_key()) -> <<_:512>>.
fingerprint_text(Key) when byte_size(Key) =:= 32 ->
    ok = barrel_p2p_native:ensure_loaded(),
    barrel_p2p_nif:fingerprint(Key).

%%%===================================================================
%%% Internal
%%%===================================================================

store(Node, <<_:32/binary>> = Key, How) ->
    with_store(fun(Store) -> barrel_p2p_nif:trust_store(Store, name(Node), Key, How) end);
store(_Node, _Key, _How) ->
    {error, invalid_key_size}.

with_store(Fun) ->
    case open_store() of
        {ok, Store} -> Fun(Store);
        {error, _} = Error -> Error
    end.

open_store() ->
    case barrel_p2p_endpoint:trust() of
        {ok, _} = Ok ->
            Ok;
        {error, closed} ->
            case barrel_p2p_native:ensure_loaded() of
                ok ->
                    %% In a script the application environment is not loaded yet.
                    _ = application:load(barrel_p2p),
                    Dir = barrel_p2p_config:get(auth_key_dir),
                    barrel_p2p_nif:trust_open(Dir, barrel_p2p_settings:trust_mode(), barrel_p2p_config:get(max_pins));
                {error, Reason} ->
                    {error, {native, Reason}}
            end
    end.

%% After a successful change of the store, closes the links to nodes that are no longer trusted.
close_untrusted_links(Name, ok) ->
    case barrel_p2p_endpoint:handle() of
        {ok, Handle} ->
            _ = barrel_p2p_nif:node_distrust(Handle, Name),
            ok;
        {error, closed} ->
            ok
    end;
close_untrusted_links(_Name, Error) ->
    Error.

level(strict) -> permanent;
level(_) -> tofu.

name(Node) when is_atom(Node) -> atom_to_binary(Node, utf8);
name(Node) when is_binary(Node) -> Node.

%% File names must not create atoms.
node_of(Name) ->
    try
        binary_to_existing_atom(Name, utf8)
    catch
        error:badarg -> Name
    end.
