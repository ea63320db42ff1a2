%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The state machine that `ra' replicates: a table of rows for each kind of entities.
%%%
%%% Its state and its commands are stored data, and all servers must get the same results. A change of
%%% {@link apply/3} needs a new {@link version/0}, which `ra' activates when all servers have it.
%%%
%%% Three rules make a repeated write take effect once:
%%% <ul>
%%% <li>The client chooses the new version, so a row shows that it has this save already.</li>
%%% <li>The save that created a row is remembered. So is a deletion, with that save, for a while.</li>
%%% <li>A command holds only in the term for which it was sent. A server can keep an abandoned one
%%% until it leads again.</li>
%%% </ul>
-module(barrel_p2p_raft_machine).

%% API
-export([tables/1, claims/1, load/3, count_keys/1, measure/1]).
%% ra_machine
-export([init/1, apply/3, version/0, which_module/1, overview/1, init_aux/1, handle_aux/5]).

-compile({no_auto_import, [apply/3]}).

-export_type([state/0, tables/0, row/0, version/0, command/0, claim/0, loaded/0]).

-type table() :: barrel_p2p_entity:name().
-type version() :: non_neg_integer().
-type row() :: {version(), Creator :: version(), Saved :: binary()}.
-type tables() :: #{table() => #{Key :: binary() => row()}}.
-type loaded() :: {ok, Saved :: binary(), version()} | not_found.
-type claim() :: {claim, table(), barrel_p2p_raft_claim:owner(), Beside :: [table()]}.
-type command() ::
    %% only in stored logs: reads use a query
    {load, table(), Key :: binary()}
    | {save, table(), Key :: binary(), Expected :: version() | undefined, version(), binary()}
    | {delete, table(), Key :: binary(), Expected :: version(), version()}
    | {import, table(), [{Key :: binary(), row()}]}
    | {drop, table()}
    %% if the table has no rows, returns the owners of those that have, and that never ran beside it
    | claim()
    %% returns its index in the log
    | barrier.
-type state() :: #{
    tables := tables(),
    owners := #{table() => barrel_p2p_raft_claim:owner()},
    %% the pairs of entities that one node has run together, in both orders
    distinct := #{{table(), table()} => []},
    %% the versions of deletions and of the creators of their rows, in two generations
    deleted := {Newer :: #{version() => []}, Older :: #{version() => []}},
    %% the size of all rows, and that of the log since the last snapshot
    bytes := non_neg_integer(),
    logged := non_neg_integer()
}.

%% About what a row adds to its key and state, and an entry of the log to its rows.
-define(ROW_BYTES, 32).
-define(ENTRY_BYTES, 200).
%% A snapshot is due when the log is as large as the rows, but not before it has this size.
-define(MIN_LOG_BYTES, (4 bsl 20)).
%% A save is repeated for at most 40 s. This covers 500 deletions a second.
-define(REMEMBERED_VERSIONS, 40000).

%% @doc Returns all rows.
-spec tables(state()) -> tables().
tables(#{tables := Tables}) ->
    Tables.

%% @doc Returns the commands that tell another group which entities have run, and which together.
-spec claims(state()) -> [claim()].
claims(#{owners := Owners, distinct := Distinct}) ->
    [
        {claim, Table, Owner, [Other || {Of, Other} <- maps:keys(Distinct), Of =:= Table]}
     || {Table, Owner} <- maps:to_list(Owners)
    ].

%% @doc Returns the state of a key.
-spec load(table(), Key :: binary(), state()) -> loaded().
load(Table, Key, State) ->
    case find_row(Table, Key, State) of
        {Version, _Creator, Saved} -> {ok, Saved, Version};
        undefined -> not_found
    end.

%% @doc Returns the number of rows.
-spec count_keys(tables()) -> non_neg_integer().
count_keys(Tables) ->
    lists:sum([map_size(Rows) || Rows <- maps:values(Tables)]).

%%%===================================================================
%%% ra_machine
%%%===================================================================

-spec init(map()) -> state().
init(_Config) ->
    #{tables => #{}, owners => #{}, distinct => #{}, deleted => {#{}, #{}}, bytes => 0, logged => 0}.

-spec version() -> pos_integer().
version() ->
    1.

-spec which_module(non_neg_integer()) -> module().
which_module(_Version) ->
    ?MODULE.

%% @doc Applies `{Term, command()}'.
-spec apply(#{index := pos_integer(), term := pos_integer(), _ => _}, term(), state()) ->
    {state(), Reply :: term(), Effects :: list()}.
apply(#{index := Index, term := Term} = Meta, {Term, Command}, State) ->
    {Reply, Next} = execute(Command, Index, State),
    route_reply(Meta, finish_entry(Index, measure(Command), Reply, Next));
apply(#{index := Index} = Meta, {_OtherTerm, Command}, State) ->
    route_reply(Meta, finish_entry(Index, measure(Command), other_term, State));
apply(_Meta, _EventOfRa, State) ->
    {State, ok, []}.

%% @doc `ra' shows this in place of the state, also in a crash report.
-spec overview(state()) -> #{entities := #{table() => pos_integer()}, bytes := non_neg_integer()}.
overview(#{tables := Tables, bytes := Bytes}) ->
    #{entities => maps:map(fun(_Table, Rows) -> map_size(Rows) end, Tables), bytes => Bytes}.

-spec init_aux(atom()) -> undefined.
init_aux(_Name) ->
    undefined.

%% @doc Runs a function of {@link barrel_p2p_raft_ra} in the local server.
-spec handle_aux(Role :: atom(), Kind :: term(), Request :: term(), undefined, Server) ->
    {reply, term(), undefined, Server} | {no_reply, undefined, Server}.
handle_aux(Role, {call, _From}, {inspect, Inspect}, Aux, Server) ->
    {Reply, Next} = Inspect(Role, Server),
    {reply, Reply, Aux, Next};
handle_aux(_Role, _Kind, _EventOfRa, Aux, Server) ->
    {no_reply, Aux, Server}.

%%%===================================================================
%%% Commands
%%%===================================================================

execute({load, Table, Key}, _Index, State) ->
    {load(Table, Key, State), State};
execute({save, Table, Key, undefined, Version, Saved}, _Index, State) ->
    case {find_row(Table, Key, State), was_deleted(Version, State)} of
        {_, true} -> {ok, State};
        {{_, Version, _}, false} -> {ok, State};
        {undefined, false} -> {ok, put_row(Table, Key, {Version, Version, Saved}, State)};
        {_OtherRow, false} -> {{error, conflict}, State}
    end;
execute({save, Table, Key, Expected, Version, Saved}, _Index, State) ->
    case find_row(Table, Key, State) of
        {Version, _, _} -> {ok, State};
        {Expected, Creator, _} -> {ok, put_row(Table, Key, {Version, Creator, Saved}, State)};
        _ -> {{error, conflict}, State}
    end;
execute({delete, Table, Key, Expected, Version}, _Index, State) ->
    case {find_row(Table, Key, State), was_deleted(Version, State)} of
        {_, true} ->
            {ok, State};
        {{Expected, Creator, _}, false} ->
            Removed = remove_row(Table, Key, State),
            {ok, lists:foldl(fun remember_deletion/2, Removed, [Creator, Version])};
        {_OtherOrNone, false} ->
            {{error, conflict}, State}
    end;
execute({import, Table, Rows}, _Index, State) ->
    {ok, lists:foldl(fun({Key, Row}, Acc) -> put_row(Table, Key, Row, Acc) end, State, Rows)};
execute({drop, Table}, _Index, #{tables := Tables, bytes := Bytes} = State) ->
    Rows = maps:to_list(maps:get(Table, Tables, #{})),
    {ok, State#{tables := maps:remove(Table, Tables), bytes := Bytes - measure_rows(Rows)}};
execute({claim, Table, Owner, Beside}, _Index, #{tables := Tables, owners := Owners} = State) ->
    Pairs = [Pair || Other <- Beside, Pair <- [{Table, Other}, {Other, Table}]],
    Distinct = maps:merge(map_get(distinct, State), maps:from_keys(Pairs, [])),
    Others =
        case is_map_key(Table, Tables) of
            true -> [];
            false -> [Other || Other <- maps:keys(Tables), not is_map_key({Table, Other}, Distinct)]
        end,
    Reply = {ok, [{Other, maps:get(Other, Owners, unknown)} || Other <- Others]},
    {Reply, State#{owners := Owners#{Table => Owner}, distinct := Distinct}};
execute(barrier, Index, State) ->
    {{ok, Index}, State};
execute(_OfLaterVersion, _Index, State) ->
    {{error, unknown_command}, State}.

%% After a restart `ra' replies to the callers of the former VM, and ERTS would log each reply whole.
route_reply(#{from := {Caller, _Tag}}, Result) when node(Caller) =:= node() ->
    reply_if_alive(Caller, Result);
route_reply(#{reply_mode := {notify, _Number, Caller}}, Result) when node(Caller) =:= node() ->
    reply_if_alive(Caller, Result);
%% The full channel of one slow client would block the leader. So another process sends its reply, in
%% the form that `ra' has kept for its own rolling upgrades.
route_reply(#{from := From}, {State, Reply, Effects}) ->
    Send = {mod_call, erlang, spawn, [gen_statem, reply, [From, {wrap_reply, Reply}]]},
    {State, '$ra_no_reply', [Send | Effects]};
route_reply(#{}, Result) ->
    Result.

reply_if_alive(Caller, {State, Reply, Effects}) ->
    case is_process_alive(Caller) of
        true -> {State, Reply, Effects};
        false -> {State, '$ra_no_reply', Effects}
    end.

finish_entry(Index, Size, Reply, #{logged := Before, bytes := Bytes} = State) ->
    Logged = Before + ?ENTRY_BYTES + Size,
    case Logged > max(Bytes, ?MIN_LOG_BYTES) of
        true ->
            Snapshot = State#{logged := 0},
            {Snapshot, Reply, [{release_cursor, Index, Snapshot}]};
        false ->
            {State#{logged := Logged}, Reply, []}
    end.

%% @doc Returns the bytes of the keys and states of a command.
-spec measure(command()) -> non_neg_integer().
measure({load, _Table, Key}) -> byte_size(Key);
measure({save, _Table, Key, _Expected, _Version, Saved}) -> byte_size(Key) + byte_size(Saved);
measure({delete, _Table, Key, _Expected, _Version}) -> byte_size(Key);
measure({import, _Table, Rows}) -> measure_rows(Rows);
measure(_Other) -> 0.

%%%===================================================================
%%% Rows
%%%===================================================================

find_row(Table, Key, #{tables := Tables}) ->
    case Tables of
        #{Table := #{Key := Row}} -> Row;
        _ -> undefined
    end.

put_row(Table, Key, Row, #{tables := Tables, bytes := Bytes} = State) ->
    Rows = maps:get(Table, Tables, #{}),
    Growth = measure_row(Key, Row) - measure_row(Key, maps:get(Key, Rows, undefined)),
    State#{tables := Tables#{Table => Rows#{Key => Row}}, bytes := Bytes + Growth}.

remove_row(Table, Key, #{tables := Tables, bytes := Bytes} = State) ->
    {Row, Rows} = maps:take(Key, map_get(Table, Tables)),
    Left =
        case map_size(Rows) of
            0 -> maps:remove(Table, Tables);
            _ -> Tables#{Table := Rows}
        end,
    State#{tables := Left, bytes := Bytes - measure_row(Key, Row)}.

measure_rows(Rows) ->
    lists:sum([measure_row(Key, Row) || {Key, Row} <- Rows]).

measure_row(_Key, undefined) -> 0;
measure_row(Key, {_Version, _Creator, Saved}) -> ?ROW_BYTES + byte_size(Key) + byte_size(Saved).

remember_deletion(Version, #{deleted := {Newer, Older}} = State) ->
    case map_size(Newer) < ?REMEMBERED_VERSIONS of
        true -> State#{deleted := {Newer#{Version => []}, Older}};
        false -> State#{deleted := {#{Version => []}, Newer}}
    end.

was_deleted(Version, #{deleted := {Newer, Older}}) ->
    is_map_key(Version, Newer) orelse is_map_key(Version, Older).
