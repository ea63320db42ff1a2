%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The store behind `store => {raft, Group}'. Its argument is `{Group, Entities}'. The functions
%%% run in the process of a key.
-module(barrel_p2p_raft_store).
-behaviour(barrel_p2p_entity_store).

%% barrel_p2p_entity_store
-export([load/2, save/4, save/5, delete/3, read_version/2, is_explained/1]).
-export([list_keys/3, list_wakes/3, list_without_time/2]).

-type arg() :: {barrel_p2p_raft:name(), barrel_p2p_entity:name()}.
-type key() :: barrel_p2p_entity:key().
-type version() :: barrel_p2p_raft_machine:version().
-type time() :: barrel_p2p_entity_wake:time().
-type cursor() :: barrel_p2p_entity_page:cursor().
-type error() :: {error, conflict | too_large | barrel_p2p_raft:reason()}.

%% A binary of 1 MiB, in the external format. A larger entry would delay all other keys.
-define(MAX_BYTES, ((1 bsl 20) + 6)).
%% Each page costs the leader a pass over all rows.
-define(WAKES_PER_PAGE, 10000).

-spec load(arg(), key()) -> {ok, term(), version()} | not_found | error().
load({_Group, Entities} = Arg, Key) ->
    case barrel_p2p_raft_claim:ensure(Entities) of
        ok -> load_row(Arg, Key);
        {error, _} = Error -> Error
    end.

load_row({Group, Entities}, Key) ->
    case request(Group, {load, Entities, barrel_p2p_canonical:encode(Key)}) of
        {ok, Bytes, Version} -> {ok, binary_to_term(Bytes), Version};
        Other -> Other
    end.

%% @doc Returns the version that a key has had at some time during this call.
-spec read_version(arg(), key()) -> {ok, version() | undefined} | error().
read_version({Group, Entities}, Key) ->
    request(Group, {version, Entities, barrel_p2p_canonical:encode(Key)}).

%% @doc If the process repeats a save that has failed, it still takes effect once.
-spec save(arg(), key(), Saved :: term(), version() | undefined) -> {ok, version()} | error().
save(Arg, Key, Saved, Expected) ->
    save_bytes(Arg, Key, term_to_binary(Saved), Expected, none).

%% @doc Like {@link save/4}, with the time of the next wake.
-spec save(arg(), key(), Saved :: term(), version() | undefined, time()) -> {ok, version()} | error().
save(Arg, Key, Saved, Expected, Time) ->
    save_bytes(Arg, Key, term_to_binary(Saved), Expected, Time).

save_bytes(_Arg, _Key, Bytes, _Expected, _Time) when byte_size(Bytes) > ?MAX_BYTES ->
    {error, too_large};
save_bytes({Group, Entities} = Arg, Key, Bytes, Expected, Time) ->
    Encoded = barrel_p2p_canonical:encode(Key),
    Write = {Arg, Encoded, Bytes, Expected},
    Version = choose_version(erase(?MODULE), Write),
    case request(Group, {save, Entities, Encoded, Expected, Version, add_time(Bytes, Time, Version)}) of
        ok ->
            {ok, Version};
        {error, _} = Error ->
            _ = put(?MODULE, {digest(Write), Version}),
            Error
    end.

add_time(Bytes, none, _Version) -> Bytes;
add_time(Bytes, Time, Version) -> barrel_p2p_raft_listing:add_trailer(Bytes, Time, Version).

-spec list_keys(arg(), cursor(), Limit :: pos_integer()) -> barrel_p2p_entity_page:page(key()).
list_keys(Arg, Cursor, Limit) ->
    list(Arg, keys, Cursor, Limit).

-spec list_wakes(arg(), Until :: non_neg_integer(), cursor()) ->
    barrel_p2p_entity_page:page({key(), non_neg_integer()}).
list_wakes(Arg, Until, Cursor) ->
    list(Arg, {until, Until}, Cursor, ?WAKES_PER_PAGE).

-spec list_without_time(arg(), cursor()) -> barrel_p2p_entity_page:page({key(), time()}).
list_without_time(Arg, Cursor) ->
    list(Arg, without_time, Cursor, ?WAKES_PER_PAGE).

list({Group, Entities}, Selection, Cursor, Limit) ->
    case request(Group, {list, {Selection, Entities, Cursor, Limit}}) of
        {ok, Items, Next} -> {ok, lists:map(fun decode_item/1, Items), Next};
        {error, _} = Error -> Error
    end.

decode_item({Key, Time}) -> {binary_to_term(Key), Time};
decode_item(Key) -> binary_to_term(Key).

-spec delete(arg(), key(), version()) -> ok | error().
delete({Group, Entities}, Key, Expected) ->
    _ = erase(?MODULE),
    request(Group, {delete, Entities, barrel_p2p_canonical:encode(Key), Expected, new_version()}).

%% @doc The errors of a group hit all keys at once. Crash reports with their states would take the
%% processor from its servers.
-spec is_explained(Reason :: term()) -> true.
is_explained(_Reason) ->
    true.

request(_Group, {load, _, Key}) when byte_size(Key) > ?MAX_BYTES ->
    {error, too_large};
request(Group, Request) ->
    case barrel_p2p_raft_local:rivals(Group) of
        [] -> send(Group, Request);
        Rivals -> {error, {two_groups, Rivals}}
    end.

send(Group, {Part, _, _} = Read) when Part =:= load; Part =:= version ->
    barrel_p2p_raft_reader:read(Group, Read);
send(Group, {list, _} = Listing) ->
    case barrel_p2p_raft_local:find(Group) of
        {ok, _} -> unwrap_page(barrel_p2p_raft_client:request(Group, Listing));
        error -> {error, {not_started, Group}}
    end;
send(Group, Command) ->
    barrel_p2p_raft_writer:write(Group, Command).

unwrap_page({ok, Page}) -> Page;
unwrap_page({error, _} = Error) -> Error.

choose_version({Failed, Version}, Write) ->
    case digest(Write) of
        Failed -> Version;
        _ -> new_version()
    end;
choose_version(undefined, _Write) ->
    new_version().

%% Random, so that it is not used again after a restore either. It fits one word of the VM.
new_version() ->
    <<Version:59, _/bitstring>> = digest({make_ref(), os:system_time()}),
    Version.

digest(Term) ->
    erlang:md5(term_to_binary(Term)).
