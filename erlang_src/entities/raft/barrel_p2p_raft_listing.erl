%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Lists the keys and wakes of one kind of entities, on the leader of a Raft group.
%%%
%%% The time of a wake is a <em>trailer</em> behind the encoded state, so the machine and its commands need not
%%% know it, and no server needs the module of the entities. `binary_to_term/1' ignores it. It repeats the
%%% random version of its row, which the last bytes of a state without a trailer cannot do.
-module(barrel_p2p_raft_listing).

%% API
-export([add_trailer/3, send/4]).
%% Called by other nodes
-export([run/4]).

-export_type([request/0]).

-type time() :: barrel_p2p_entity_wake:time().
%% `without_time' selects the rows that lack a trailer, and gives them the time 0.
-type selection() :: keys | {until, time()} | without_time.
-type request() :: {selection(), barrel_p2p_entity:name(), barrel_p2p_entity_page:cursor(), Limit :: pos_integer()}.
%% The keys are encoded.
-type page() :: barrel_p2p_entity_page:page(binary() | {binary(), time()}).
-type route() :: barrel_p2p_raft_locator:route().

-define(NEVER, (1 bsl 64 - 1)).

%% @doc Returns the bytes of a row with a time.
-spec add_trailer(State :: binary(), time(), barrel_p2p_raft_machine:version()) -> binary().
add_trailer(State, never, Version) -> add_trailer(State, ?NEVER, Version);
add_trailer(State, Time, Version) -> iolist_to_binary([State, <<Time:64, Version:64>>]).

read_trailer({Version, _Creator, Bytes}) ->
    Size = byte_size(Bytes) - 16,
    case Bytes of
        <<_:Size/binary, ?NEVER:64, Version:64>> -> never;
        <<_:Size/binary, Time:64, Version:64>> -> Time;
        _ -> none
    end.

%% @doc Asks the leader for a page.
-spec send(barrel_p2p_raft:name(), route(), request(), timeout()) -> {ok, page()} | {error, term()}.
send(Name, {{_, Node}, _Term} = Route, Request, Timeout) ->
    try
        barrel_p2p_remote:call(Node, ?MODULE, run, [Name, Route, Request, Timeout], Timeout)
    catch
        error:{exception, undef, _Stack} -> {ok, {error, {previous_release, Node}}};
        _:Reason -> {error, Reason}
    end.

%% @private
-spec run(barrel_p2p_raft:name(), route(), request(), timeout()) -> {ok, page()} | {error, term()}.
run(Name, Route, {Selection, Table, Cursor, Limit}, Timeout) ->
    List = fun(Machine) ->
        Rows = maps:get(Table, barrel_p2p_raft_machine:tables(Machine), #{}),
        Add = fun(Key, Row, Draft) -> add(Selection, Key, Row, Draft) end,
        barrel_p2p_entity_page:finish(maps:fold(Add, barrel_p2p_entity_page:new(Cursor, Limit), Rows))
    end,
    barrel_p2p_raft_query:read_confirmed(Name, Route, List, Timeout).

add(keys, Key, _Row, Draft) ->
    barrel_p2p_entity_page:add(Key, Key, Draft);
add(Selection, Key, Row, Draft) ->
    case {Selection, read_trailer(Row)} of
        {without_time, none} -> barrel_p2p_entity_page:add(Key, {Key, 0}, Draft);
        {{until, Last}, Time} when is_integer(Time), Time =< Last ->
            barrel_p2p_entity_page:add({Time, Key}, {Key, Time}, Draft);
        _ -> Draft
    end.
