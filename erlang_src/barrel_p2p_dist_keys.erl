%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The trust store: which key belongs to which node.
%%%
%%% It is the operator's view of what Rust keeps in `<auth_key_dir>/trusted'. The
%%% functions work on the store of the running endpoint, and take effect at once: links to
%%% nodes whose key is not trusted any more are closed. Without an endpoint they work on the
%%% configured directory. It is not a process and caches nothing.
%%%
%%% Anybody may call it.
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

-export_type([peer_key/0, peer/0, pin/0]).

-type peer_key() :: #peer_key{}.
%% As {@link barrel_p2p_nif:trust_list/1} has it; the last-seen date of a node that is here is now.
-type pin() :: barrel_p2p_nif:trusted().
-type peer() :: node() | binary().

%% @doc Places a key, instead of any other that the store holds for this node. The fingerprint of a key that this node has
%% or was refused with lately is an error that holds that key.
-spec store_key(peer(), binary()) ->
    ok | {error, invalid_key_size | bad_key | too_many_pins | {is_fingerprint, Key :: binary()} | term()}.
store_key(Node, Key) ->
    distrust(name(Node), store(Node, Key, replace)).

%% @doc Places a key unless the store holds a different one.
-spec store_key_if_new(peer(), binary()) -> ok | {error, key_mismatch | invalid_key_size | term()}.
store_key_if_new(Node, Key) ->
    store(Node, Key, new).

%% @doc The key of a node.
-spec lookup_key(peer()) -> {ok, binary()} | {error, not_found | term()}.
lookup_key(Node) ->
    with_store(fun(Store) -> barrel_p2p_nif:trust_lookup(Store, name(Node)) end).

%% @doc The key of a node, in the shape of the published API.
-spec lookup_pin(peer()) -> not_pinned | {pinned, binary()}.
lookup_pin(Node) ->
    case lookup_key(Node) of
        {ok, Key} -> {pinned, Key};
        {error, _} -> not_pinned
    end.

%% @doc Forgets a node, and ends its links. Under tofu its next key is pinned, under strict it is refused.
-spec delete_key(peer()) -> ok | {error, term()}.
delete_key(Node) ->
    Name = name(Node),
    distrust(Name, with_store(fun(Store) -> barrel_p2p_nif:trust_delete(Store, Name) end)).

%% @doc Whether the store holds exactly this key for this node.
-spec is_trusted(peer(), binary()) -> boolean().
is_trusted(Node, Key) ->
    lookup_pin(Node) =:= {pinned, Key}.

%% @doc All keys of the store, in the records of the published API. `last_seen' is now for a node that is here, and the date
%% of the key for one that was never seen. `trust_level' follows the mode; {@link list_pins/0} says who placed a key.
%% Keys of clients, which are files alone, are not among them.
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

%% @doc All keys of members: where each comes from, when its node was last seen, whether it is on the disk. A store that cannot
%% be read is an error in the log.
-spec list_pins() -> [pin()].
list_pins() ->
    Now = erlang:system_time(second),
    Present = maps:from_keys(present(), Now),
    case with_store(fun barrel_p2p_nif:trust_list/1) of
        {ok, Trusted} ->
            [Pin#{last_seen := maps:get(Name, Present, Seen)} || #{name := Name, client := false, last_seen := Seen} = Pin <- Trusted];
        {error, Reason} ->
            barrel_p2p_log:report(error, "the trust store cannot be listed", #{reason => Reason}),
            []
    end.

%% @doc Keys that were refused lately, the newest first.
-spec list_refused() -> [barrel_p2p_nif:refused_key()].
list_refused() ->
    case barrel_p2p_endpoint:trust() of
        {ok, Store} -> barrel_p2p_nif:trust_refused(Store);
        {error, closed} -> []
    end.

%% @doc How many keys of members there are, and how many there may be.
-spec counts() -> {ok, barrel_p2p_nif:trust_counts()} | {error, term()}.
counts() ->
    with_store(fun barrel_p2p_nif:trust_counts/1).

%% @doc Other nodes that are here now: they have a link to this one, or are members that can be reached.
-spec present() -> [Name :: binary()].
present() ->
    Linked = [Name || #{name := Name, client := false} <- barrel_p2p_endpoint:links()],
    lists:usort(Linked ++ [atom_to_binary(Node) || Node <- barrel_p2p_directory:members()]).

%% @doc Changes the mode. Under strict links end whose key is not in the store.
-spec set_trust_mode(tofu | strict) -> ok | {error, auth_disabled | term()}.
set_trust_mode(Mode) when Mode =:= tofu; Mode =:= strict ->
    case barrel_p2p_config:get(auth_enabled) of
        false ->
            {error, auth_disabled};
        true ->
            ok = application:set_env(barrel_p2p, auth_trust_mode, Mode),
            case {barrel_p2p_endpoint:trust(), Mode} of
                {{error, closed}, _} -> ok;
                {{ok, Store}, tofu} -> barrel_p2p_nif:trust_set_mode(Store, tofu);
                {{ok, Store}, strict} -> distrust(undefined, barrel_p2p_nif:trust_set_mode(Store, barrel_p2p_settings:trust_mode()))
            end
    end.

%% @doc The mode in force; `off' when `auth_enabled' is false.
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
-spec fingerprint(barrel_p2p_nif:public_key()) -> <<_:256>>.
fingerprint(Key) when byte_size(Key) =:= 32 ->
    <<_:32/binary>> = binary:decode_hex(fingerprint_text(Key)).

%% @doc The same digest as the log shows it.
-spec fingerprint_text(barrel_p2p_nif:public_key()) -> <<_:512>>.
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
                    %% in a script nobody has loaded the configuration
                    _ = application:load(barrel_p2p),
                    Dir = barrel_p2p_config:get(auth_key_dir),
                    barrel_p2p_nif:trust_open(Dir, barrel_p2p_settings:trust_mode(), barrel_p2p_config:get(max_pins));
                {error, Reason} ->
                    {error, {native, Reason}}
            end
    end.

%% What the store does not trust after a change has no links any more.
distrust(Name, ok) ->
    case barrel_p2p_endpoint:handle() of
        {ok, Handle} ->
            _ = barrel_p2p_nif:node_distrust(Handle, Name),
            ok;
        {error, closed} ->
            ok
    end;
distrust(_Name, Error) ->
    Error.

level(strict) -> permanent;
level(_) -> tofu.

name(Node) when is_atom(Node) -> atom_to_binary(Node, utf8);
name(Node) when is_binary(Node) -> Node.

%% Files do not make atoms.
node_of(Name) ->
    try
        binary_to_existing_atom(Name, utf8)
    catch
        error:badarg -> Name
    end.
