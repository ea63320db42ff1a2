%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What PostgreSQL does for each statement of the Ecto store. Each is atomic.
%%%
%%% A statement is known by its whole text. So a change of the store's SQL fails each history with a
%%% database, until its meaning is written here.
-module(shop_sql).

%% API
-export([new_table/0, parse/1, execute/3]).

-export_type([table/0, statement/0, result/0]).

-opaque table() :: #{id() => {State :: binary(), Version :: binary()} | wake()}.
%% The columns `wake_at' and `wake_version' of a row.
-type wake() :: {non_neg_integer() | nil, Version :: binary()}.
-type id() :: {Name :: binary(), Key :: binary()} | {receipt, Version :: binary()} | {wake, {binary(), binary()}}.
-type statement() :: atom() | {shared, atom()}.
-type result() :: {ok, Rows :: [[term()]]} | {error, unique_violation}.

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
    Now = "extract(epoch FROM now())::bigint",
    Receipt =
        "RETURNING version) INSERT INTO barrel_p2p_entities (name, key, version, state) "
        "SELECT 'receipt', $3::uuid::text, $3::uuid, int8send(" ++ Now ++ ") FROM changed RETURNING version",
    Receipts =
        " ) INSERT INTO barrel_p2p_entities (name, key, version, state) "
        "SELECT 'receipt', version::text, version, int8send(" ++ Now ++ ") FROM changed RETURNING version",
    Match =
        "JOIN barrel_p2p_entities AS e USING (name, key) WHERE e.version = w.expected "
        "FOR UPDATE OF e SKIP LOCKED) AS w "
        "WHERE e.name = w.name AND e.key = w.key AND e.version = w.expected RETURNING w.version",
    InOrder =
        " WHERE set_config('lock_timeout', '100ms', true) IS NOT NULL "
        "ORDER BY key COLLATE \"C\" ON CONFLICT DO NOTHING RETURNING version",
    [
        {select, "SELECT state, version FROM barrel_p2p_entities WHERE name = $1 AND key = $2"},
        {select_versions,
            "SELECT key, version FROM barrel_p2p_entities WHERE name = (SELECT $1::text) AND key = ANY($2)"},
        {find_write,
            "SELECT version FROM barrel_p2p_entities WHERE version = $3::uuid "
            "AND (name = $1 AND key = $2 OR name = 'receipt' AND key = $3::uuid::text)"},
        {insert,
            "WITH changed AS (INSERT INTO barrel_p2p_entities (name, key, version, state) "
            "VALUES ($1, $2, $3, $4) ON CONFLICT DO NOTHING " ++ Receipt},
        {update,
            "UPDATE barrel_p2p_entities SET version = $3, state = $5 "
            "WHERE name = $1 AND key = $2 AND version = $4 RETURNING version"},
        {delete,
            "WITH changed AS (DELETE FROM barrel_p2p_entities "
            "WHERE name = $1 AND key = $2 AND version = $4 " ++ Receipt},
        {{shared, insert},
            "WITH changed AS (INSERT INTO barrel_p2p_entities (name, key, version, state) "
            "SELECT * FROM unnest($1::text[], $2::text[], $3::uuid[], $4::bytea[]) "
            "AS w (name, key, version, state)" ++ InOrder ++ Receipts},
        {{shared, update},
            "UPDATE barrel_p2p_entities AS e SET version = w.version, state = w.state FROM (SELECT w.* FROM "
            "unnest($1::text[], $2::text[], $3::uuid[], $4::uuid[], $5::bytea[]) "
            "AS w (name, key, version, expected, state) " ++ Match},
        {{shared, delete},
            "WITH changed AS (DELETE FROM barrel_p2p_entities AS e USING (SELECT w.* FROM "
            "unnest($1::text[], $2::text[], $3::uuid[], $4::uuid[]) AS w (name, key, version, expected) " ++
                Match ++ Receipts},
        {timed_insert,
            "WITH changed AS (INSERT INTO barrel_p2p_entities (name, key, version, state, wake_at, wake_version) "
            "VALUES ($1, $2, $3, $4, $5, $3) ON CONFLICT DO NOTHING " ++ Receipt},
        {timed_update,
            "UPDATE barrel_p2p_entities SET version = $3, state = $5, wake_at = $6, wake_version = $3 "
            "WHERE name = $1 AND key = $2 AND version = $4 RETURNING version"},
        {{shared, timed_insert},
            "WITH changed AS (INSERT INTO barrel_p2p_entities (name, key, version, state, wake_at, wake_version) "
            "SELECT *, version FROM unnest($1::text[], $2::text[], $3::uuid[], $4::bytea[], $5::bigint[]) "
            "AS w (name, key, version, state, wake_at)" ++ InOrder ++ Receipts},
        {{shared, timed_update},
            "UPDATE barrel_p2p_entities AS e SET version = w.version, state = w.state, wake_at = w.wake_at, "
            "wake_version = w.version FROM (SELECT w.* FROM "
            "unnest($1::text[], $2::text[], $3::uuid[], $4::uuid[], $5::bytea[], $6::bigint[]) "
            "AS w (name, key, version, expected, state, wake_at) " ++ Match},
        {list_keys, "SELECT key FROM barrel_p2p_entities WHERE name = $1 AND key > $2 ORDER BY key LIMIT $3"},
        {list_wakes,
            "SELECT wake_at, key FROM barrel_p2p_entities WHERE name = $1 AND wake_at <= $2 "
            "AND (wake_at, key) > ($3, $4) ORDER BY wake_at, key LIMIT 1000"},
        {list_without_time,
            "WITH part AS (SELECT key, wake_version IS DISTINCT FROM version AS untimed "
            "FROM barrel_p2p_entities WHERE name = $1 AND key > $2 ORDER BY key LIMIT 2000) "
            "SELECT key, untimed FROM part WHERE untimed OR key = (SELECT max(key) FROM part) ORDER BY key"},
        {delete_receipts,
            "DELETE FROM barrel_p2p_entities WHERE name = 'receipt' AND key = ANY($1::uuid[]::text[])"},
        {expire_receipts,
            "DELETE FROM barrel_p2p_entities WHERE name = 'receipt' "
            "AND state < int8send(" ++ Now ++ " - 86400)"},
        %% the previous release
        {released_insert,
            "INSERT INTO barrel_p2p_entities (name, key, state) VALUES ($1, $2, $3) "
            "ON CONFLICT DO NOTHING RETURNING version"},
        {released_update,
            "UPDATE barrel_p2p_entities SET state = $3, version = DEFAULT "
            "WHERE name = $1 AND key = $2 AND version = $4 RETURNING version"},
        {released_delete,
            "DELETE FROM barrel_p2p_entities WHERE name = $1 AND key = $2 AND version = $3 RETURNING version"}
    ].

-spec execute(statement(), Parameters :: [term()], table()) -> {result(), table()}.
execute(select, [Name, Key], Table) ->
    case Table of
        #{{Name, Key} := {State, Version}} -> {{ok, [[State, Version]]}, Table};
        #{} -> {{ok, []}, Table}
    end;
execute(select_versions, [Name, Keys], Table) ->
    Found = maps:with([{Name, Key} || Key <- Keys], Table),
    {{ok, [[Key, Version] || {{_, Key}, {_State, Version}} <- lists:sort(maps:to_list(Found))]}, Table};
execute(find_write, [Name, Key, Version], Table) ->
    Ids = [{Name, Key}, {receipt, Version}],
    {{ok, [[Version] || Id <- Ids, find_version(Id, Table) =:= Version]}, Table};
execute(insert, [Name, Key, Version, State], Table) ->
    add_receipt(Version, replace({Name, Key}, none, {State, Version}, Table), Table);
execute(update, [Name, Key, Version, Expected, State], Table) ->
    replace({Name, Key}, Expected, {State, Version}, Table);
execute(delete, [Name, Key, Version, Expected], Table) ->
    add_receipt(Version, remove({Name, Key}, Expected, Table), Table);
execute(timed_insert, [Name, Key, Version, State, Time], Table) ->
    add_wake({Name, Key}, {Time, Version}, execute(insert, [Name, Key, Version, State], Table));
execute(timed_update, [Name, Key, Version, Expected, State, Time], Table) ->
    add_wake({Name, Key}, {Time, Version}, execute(update, [Name, Key, Version, Expected, State], Table));
execute(list_keys, [Name, Last, Limit], Table) ->
    {{ok, [[Key] || Key <- list_keys(Name, Last, Limit, Table)]}, Table};
execute(list_wakes, [Name, Until | Last], Table) ->
    Rows = [[Time, Key] || {{wake, {Of, Key}}, {Time, _}} <- maps:to_list(Table), Of =:= Name, Time =< Until],
    {{ok, lists:sublist(lists:sort([Row || Row <- Rows, Row > Last]), 1000)}, Table};
execute(list_without_time, [Name, Last], Table) ->
    Keys = list_keys(Name, Last, 2000, Table),
    Rows = [[Key, find_version({wake, {Name, Key}}, Table) =/= find_version({Name, Key}, Table)] || Key <- Keys],
    {{ok, [Row || [Key, IsUntimed] = Row <- Rows, IsUntimed orelse Key =:= lists:last(Keys)]}, Table};
execute({shared, Kind}, Columns, Table) ->
    execute_each(Kind, Columns, [], Table, Table);
execute(delete_receipts, [Versions], Table) ->
    {{ok, []}, maps:without([{receipt, Version} || Version <- Versions], Table)};
execute(expire_receipts, [], Table) ->
    Oldest = <<(os:system_time(second) - 86400):64>>,
    Stays = fun({Name, _Key}, {State, _Version}) -> Name =/= receipt orelse State >= Oldest end,
    {{ok, []}, maps:filter(Stays, Table)};
execute(released_insert, [Name, Key, State], Table) ->
    replace({Name, Key}, none, {State, rand:bytes(16)}, Table);
execute(released_update, [Name, Key, State, Expected], Table) ->
    replace({Name, Key}, Expected, {State, rand:bytes(16)}, Table);
execute(released_delete, [Name, Key, Expected], Table) ->
    remove({Name, Key}, Expected, Table).

%% Each parameter has one element for each write. No row is locked, because statements do not overlap here.
execute_each(_Kind, [[] | _], Rows, Table, _Before) ->
    {{ok, Rows}, Table};
execute_each(Kind, Columns, Rows, Table, Before) ->
    case execute(Kind, lists:map(fun erlang:hd/1, Columns), Table) of
        {{ok, More}, Next} -> execute_each(Kind, lists:map(fun erlang:tl/1, Columns), More ++ Rows, Next, Before);
        {{error, _} = Error, _Unchanged} -> {Error, Before}
    end.

replace(Id, Expected, {_State, Version} = Row, Table) ->
    case find_version(Id, Table) of
        Expected -> {{ok, [[Version]]}, Table#{Id => Row}};
        _ -> {{ok, []}, Table}
    end.

remove(Id, Expected, Table) ->
    case find_version(Id, Table) of
        Expected -> {{ok, [[Expected]]}, maps:without([Id, {wake, Id}], Table)};
        _ -> {{ok, []}, Table}
    end.

add_wake(Id, Wake, {{ok, [_]} = Changed, Table}) -> {Changed, Table#{{wake, Id} => Wake}};
add_wake(_Id, _Wake, Unchanged) -> Unchanged.

list_keys(Name, Last, Limit, Table) ->
    lists:sublist(lists:sort([Key || {Of, Key} <- maps:keys(Table), Of =:= Name, Key > Last]), Limit).

%% An error undoes the whole statement.
add_receipt(_Version, {{ok, []}, _Unchanged}, Before) ->
    {{ok, []}, Before};
add_receipt(Version, _Changed, Before) when is_map_key({receipt, Version}, Before) ->
    {{error, unique_violation}, Before};
add_receipt(Version, {_Result, Table}, _Before) ->
    {{ok, [[Version]]}, Table#{{receipt, Version} => {<<(os:system_time(second)):64>>, Version}}}.

find_version(Id, Table) ->
    case Table of
        #{Id := {_State, Version}} -> Version;
        #{} -> none
    end.
