%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A store of entities in the table of entities.sql. Its argument is the `kind' of the rows.
%%%
%%% Each write is one statement, which compares the version and writes atomically.
-module(postgres_store).
-behaviour(barrel_p2p_entity_store).
-export([load/2, save/4, delete/3]).

-spec load(binary(), term()) -> {ok, term(), binary()} | not_found | {error, term()}.
load(Kind, Key) ->
    Sql = "SELECT state, version FROM entities WHERE kind = $1 AND key = $2",
    case postgres_pool:query(Sql, [Kind, encode_key(Key)]) of
        {ok, _Columns, [{State, Version}]} -> {ok, binary_to_term(State), Version};
        {ok, _Columns, []} -> not_found;
        {error, _} = Error -> Error
    end.

-spec save(binary(), term(), term(), binary() | undefined) -> {ok, binary()} | {error, term()}.
save(Kind, Key, Saved, undefined) ->
    Sql = "INSERT INTO entities (kind, key, state) VALUES ($1, $2, $3) "
          "ON CONFLICT DO NOTHING RETURNING version",
    write(Sql, [Kind, encode_key(Key), term_to_binary(Saved)]);
save(Kind, Key, Saved, Version) ->
    Sql = "UPDATE entities SET state = $3, version = DEFAULT "
          "WHERE kind = $1 AND key = $2 AND version = $4 RETURNING version",
    write(Sql, [Kind, encode_key(Key), term_to_binary(Saved), Version]).

-spec delete(binary(), term(), binary()) -> ok | {error, term()}.
delete(Kind, Key, Version) ->
    Sql = "DELETE FROM entities WHERE kind = $1 AND key = $2 AND version = $3 RETURNING version",
    case write(Sql, [Kind, encode_key(Key), Version]) of
        {ok, _Version} -> ok;
        {error, _} = Error -> Error
    end.

write(Sql, Parameters) ->
    case postgres_pool:query(Sql, Parameters) of
        {ok, 1, _Columns, [{Version}]} -> {ok, Version};
        {ok, 0, _Columns, []} -> {error, conflict};
        {error, _} = Error -> Error
    end.

%% {shop, <<"ada">>, 42} becomes {#4:shop,3:ada,42}. The lengths keep different keys apart.
%%
%% Do not use term_to_binary/1 here. Its bytes differ between releases of OTP: an atom has others on
%% OTP 25 than on OTP 28. After an upgrade the row would not be found, and the key would look new.
%% That function suits the state, which is only decoded and never compared.
encode_key(Key) when is_integer(Key) ->
    integer_to_binary(Key);
encode_key(Key) when is_binary(Key) ->
    iolist_to_binary([integer_to_binary(byte_size(Key)), ":", Key]);
encode_key(Key) when is_atom(Key) ->
    iolist_to_binary(["#", encode_key(atom_to_binary(Key))]);
encode_key(Key) when is_tuple(Key) ->
    Elements = [encode_key(Element) || Element <- tuple_to_list(Key)],
    iolist_to_binary(["{", lists:join(",", Elements), "}"]);
encode_key(Key) ->
    exit({unsupported_key, Key}).
