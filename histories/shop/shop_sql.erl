%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What PostgreSQL does for each statement of the Ecto store. Each is atomic. Pure, except that
%%% versions are random.
%%%
%%% A statement is known by its whole text. So a change of the store's SQL fails each history with a
%%% database, until its meaning is written here.
-module(shop_sql).

%% API
-export([new_table/0, parse/1, execute/3]).

-export_type([table/0, statement/0, rows/0]).

-opaque table() :: #{{Name :: binary(), Key :: binary()} => {State :: binary(), Version :: binary()}}.
-type statement() :: atom().
-type rows() :: [[term()]].

-spec new_table() -> table().
new_table() ->
    #{}.

-spec parse(Sql :: binary()) -> statement().
parse(Sql) ->
    Text = lists:join(" ", string:lexemes(binary_to_list(Sql), " \n")),
    case lists:keyfind(lists:append(Text), 2, statements()) of
        {Statement, _Text} -> Statement;
        false -> error({not_in_shop_sql, Sql})
    end.

statements() ->
    [
        {select, "SELECT state, version FROM barrel_p2p_entities WHERE name = $1 AND key = $2"},
        {released_insert,
            "INSERT INTO barrel_p2p_entities (name, key, state) VALUES ($1, $2, $3) "
            "ON CONFLICT DO NOTHING RETURNING version"},
        {released_update,
            "UPDATE barrel_p2p_entities SET state = $3, version = DEFAULT "
            "WHERE name = $1 AND key = $2 AND version = $4 RETURNING version"},
        {released_delete,
            "DELETE FROM barrel_p2p_entities WHERE name = $1 AND key = $2 AND version = $3 RETURNING version"}
    ].

-spec execute(statement(), Parameters :: [term()], table()) -> {rows(), table()}.
execute(select, [Name, Key], Table) ->
    case Table of
        #{{Name, Key} := {State, Version}} -> {[[State, Version]], Table};
        #{} -> {[], Table}
    end;
execute(released_insert, [Name, Key, State], Table) ->
    replace({Name, Key}, none, {State, rand:bytes(16)}, Table);
execute(released_update, [Name, Key, State, Expected], Table) ->
    replace({Name, Key}, Expected, {State, rand:bytes(16)}, Table);
execute(released_delete, [Name, Key, Expected], Table) ->
    case find_version({Name, Key}, Table) of
        Expected -> {[[Expected]], maps:remove({Name, Key}, Table)};
        _ -> {[], Table}
    end.

replace(Id, Expected, {_State, Version} = Row, Table) ->
    case find_version(Id, Table) of
        Expected -> {[[Version]], Table#{Id => Row}};
        _ -> {[], Table}
    end.

find_version(Id, Table) ->
    case Table of
        #{Id := {_State, Version}} -> Version;
        #{} -> none
    end.
