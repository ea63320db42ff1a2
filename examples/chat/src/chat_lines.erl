%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The history: a persistent replicated map with one entry for each line.
%%%
%%% A key is a timestamp of the hybrid logical clock and the name of the writer's node. Keys are unique, so lines never
%%% conflict. Sorting the keys gives the same order on every node.
%%%
%%% The server advances the clock when a line arrives, and removes the oldest lines. Reads run in the caller.
-module(chat_lines).
-behaviour(gen_server).

%% API
-export([start_link/0, add/3, list/1, rooms/0, subscribe/0]).
%% Callbacks
-export([is_valid/1, init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([key/0, line/0]).

-type key() :: {barrel_p2p_hlc:timestamp(), node()}.
-type line() :: {key(), #{room := binary(), nick := binary(), text := binary()}}.
-type state() :: idle | trim_scheduled.

-define(MAP, chat_lines).
%% The editor accepts 1000 characters, and each has at most four bytes.
-define(MAX_TEXT_BYTES, 4000).
%% Lines that arrive together cause one trim.
-define(TRIM_DELAY_MS, 500).

%% @doc Opens the map, with the lines that this node has on its disk.
-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Adds a line to a room. After `ok' it is on the disk of this node. The errors are those of `barrel_p2p:map_put/3'.
-spec add(Room :: binary(), Nick :: binary(), Text :: binary()) -> ok | {error, term()}.
add(Room, Nick, Text) ->
    gen_server:call(?MODULE, {add, #{room => Room, nick => Nick, text => Text}}, infinity).

%% @doc Returns the lines of a room, oldest first.
-spec list(Room :: binary()) -> [line()].
list(Room) ->
    lists:sort([Line || {Key, #{room := In}} = Line <- barrel_p2p:map_to_list(?MAP), In =:= Room, is_key(Key)]).

%% @doc Returns the rooms that have lines, sorted.
-spec rooms() -> [binary()].
rooms() ->
    lists:usort([Room || {_, #{room := Room}} <- barrel_p2p:map_to_list(?MAP)]).

%% @doc Sends the caller `{barrel_p2p_map, chat_lines, Change}' for each change.
-spec subscribe() -> ok.
subscribe() ->
    ok = barrel_p2p:subscribe_map(?MAP).

%% @private The validator. The map shows no value for which it returns `false'.
-spec is_valid(term()) -> boolean().
is_valid(#{room := Room, nick := Nick, text := Text}) when is_binary(Text), byte_size(Text) =< ?MAX_TEXT_BYTES ->
    chat_people:is_name(Room) andalso chat_people:is_name(Nick);
is_valid(_) ->
    false.

%% @private
-spec init([]) -> {ok, state()}.
init([]) ->
    {ok, _} = barrel_p2p:new_map(?MAP, #{persist => true, validator => {?MODULE, is_valid}}),
    ok = subscribe(),
    lists:foreach(fun advance_clock/1, barrel_p2p:map_keys(?MAP)),
    {ok, schedule_trim(idle)}.

%% @private
-spec handle_call({add, map()}, gen_server:from(), state()) -> {reply, ok | {error, term()}, state()}.
handle_call({add, Value}, _From, State) ->
    Key = {barrel_p2p_hlc:now(), node()},
    {reply, barrel_p2p:map_put(?MAP, Key, Value), State}.

%% @private
-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(_Message, State) ->
    {noreply, State}.

%% @private
-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info({barrel_p2p_map, ?MAP, {put, Key, _Value}}, State) ->
    advance_clock(Key),
    {noreply, schedule_trim(State)};
handle_info(trim, _State) ->
    remove_oldest(),
    {noreply, idle};
handle_info(_Message, State) ->
    {noreply, State}.

%% An answer then sorts after its question, even if the clock of this node is behind.
%% The clock refuses a timestamp that is more than `max_clock_drift_ms' ahead.
advance_clock(Key) ->
    _ = is_key(Key) andalso barrel_p2p_hlc:update(element(1, Key)),
    ok.

schedule_trim(idle) ->
    _ = erlang:send_after(?TRIM_DELAY_MS, self(), trim),
    trim_scheduled;
schedule_trim(trim_scheduled) ->
    trim_scheduled.

%% Every node does this, and two removals of one key do no harm. A failed removal is repeated after the next line.
remove_oldest() ->
    {ok, Max} = application:get_env(chat, max_lines),
    {Keys, Malformed} = lists:partition(fun is_key/1, barrel_p2p:map_keys(?MAP)),
    Oldest = lists:sublist(lists:sort(Keys), max(0, length(Keys) - Max)),
    lists:foreach(fun(Key) -> barrel_p2p:map_remove(?MAP, Key) end, Malformed ++ Oldest).

%% A validator sees only values, so readers check the keys.
is_key({Stamp, Node}) -> barrel_p2p_hlc:is_timestamp(Stamp) andalso is_atom(Node);
is_key(_) -> false.
