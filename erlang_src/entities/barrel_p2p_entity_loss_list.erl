%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The list of the keys that have lost updates in the last hour, and the process that copies it to
%%% the other nodes of the entities. It serves the store `memory'.
%%%
%%% Each node sends the rows that are new to it to its <em>successor</em>: the next node by name that
%%% answers. A new successor gets all rows, so the list also reaches a node that starts later.
%%% Nothing is sent while the list is empty.
-module(barrel_p2p_entity_loss_list).
-behaviour(gen_server).

%% API
-export([start_link/1, add/3, list/0]).
%% Internal: called by other nodes
-export([accept/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([finding/0]).

-type spec() :: barrel_p2p_entity_spec:spec().
-type key() :: barrel_p2p_entity:key().
%% The version tells a further loss of a key from a repeated finding.
-type finding() :: {key(), Version :: term()}.
-type row() :: {key(), {Seconds :: integer(), Version :: term()}}.

-record(state, {
    name :: barrel_p2p_entity:name(),
    %% the process on another node that has got all rows
    successor :: pid() | undefined,
    %% the time of the latest row, while the timer runs
    latest = none :: integer() | none
}).

-define(LISTED_S, 3600).
%% Findings of one key within this time are the same loss.
-define(SAME_S, 10).
-define(CHECK_MS, 1000).
-define(REPLY_MS, 5000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link(spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

%% @doc Lists findings, and returns the keys of those that were not listed yet. Works also when
%% the process has exited.
-spec add(pid(), barrel_p2p_entity:name(), [finding()]) -> [key()].
add(Sender, Name, Findings) ->
    Now = barrel_p2p_clock:now(second),
    Rows = [{Key, {Now, Version}} || {Key, Version} <- Findings],
    [Key || {Key, _} <- store_rows(Rows, Name, Sender)].

%% @doc Returns the last loss of each key in the last hour.
-spec list() -> [barrel_p2p_entity_losses:loss()].
list() ->
    [
        #{entities => Name, key => Key, at => At, lost => unknown}
     || {{Name, Key}, {At, _}} <- remove_expired()
    ].

%% @private Lists the rows of another node, and returns the process that sends them on.
-spec accept(barrel_p2p_entity:name(), [row()]) -> pid().
accept(Name, Rows) ->
    Spec = barrel_p2p_entity_spec:find(Name),
    Sender = barrel_p2p_entity_spec:fetch(?MODULE, Spec),
    _ = store_rows(Rows, Name, Sender),
    Sender.

%%%===================================================================
%%% gen_server
%%%===================================================================

%% The rows outlast a restart of the entities.
-spec init(spec()) -> {ok, #state{}}.
init(#{name := Name}) ->
    _ = barrel_p2p_routine:send_within(?LISTED_S * 1000, expire),
    {ok, note_latest(list_rows(Name), #state{name = Name})}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast({stored, [row()]}, #state{}) -> {noreply, #state{}}.
handle_cast({stored, []}, State) ->
    {noreply, State};
handle_cast({stored, Rows}, State) ->
    {noreply, send_rows(Rows, note_latest(Rows, State))}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(check, #state{latest = Latest} = State) ->
    case is_expired(Latest) of
        true ->
            {noreply, State#state{latest = none}};
        false ->
            Checked = send_rows([], State),
            _ = erlang:send_after(?CHECK_MS, self(), check),
            {noreply, Checked}
    end;
handle_info(expire, State) ->
    _ = barrel_p2p_routine:send_within(?LISTED_S * 1000, expire),
    _ = remove_expired(),
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% The rows
%%%===================================================================

store_rows(Rows, Name, Sender) ->
    New = lists:filter(fun(Row) -> store_if_new(Name, Row) end, Rows),
    ok = gen_server:cast(Sender, {stored, New}),
    New.

store_if_new(Name, {Key, {At, Version}}) ->
    case barrel_p2p_rows:get(?MODULE, {Name, Key}) of
        {KnownAt, Known} when Known =:= Version; At - KnownAt < ?SAME_S ->
            false;
        _ ->
            ok = barrel_p2p_rows:put(?MODULE, {Name, Key}, {At, Version}),
            true
    end.

list_rows(Name) ->
    [{Key, Value} || {{Entities, Key}, Value} <- remove_expired(), Entities =:= Name].

%% Returns the remaining rows of all entities.
remove_expired() ->
    {Old, Recent} = lists:partition(fun({_, {At, _}}) -> is_expired(At) end, barrel_p2p_rows:list(?MODULE)),
    lists:foreach(fun({Id, Value}) -> barrel_p2p_rows:remove(?MODULE, Id, Value) end, Old),
    Recent.

is_expired(At) ->
    At < barrel_p2p_clock:now(second) - ?LISTED_S.

%%%===================================================================
%%% The successor
%%%===================================================================

note_latest([], State) ->
    State;
note_latest(Rows, #state{latest = none} = State) ->
    _ = erlang:send_after(?CHECK_MS, self(), check),
    State#state{latest = find_latest(Rows)};
note_latest(Rows, #state{latest = Latest} = State) ->
    State#state{latest = max(Latest, find_latest(Rows))}.

find_latest(Rows) ->
    lists:max([At || {_, {At, _}} <- Rows]).

send_rows(Rows, #state{name = Name} = State) ->
    Others = lists:usort(barrel_p2p_rings:list_nodes(Name)) -- [node()],
    {Before, After} = lists:splitwith(fun(Node) -> Node < node() end, Others),
    send_to_first(After ++ Before, Rows, State).

send_to_first([], _Rows, State) ->
    State#state{successor = undefined};
send_to_first([Node | Others] = Nodes, Rows, #state{name = Name, successor = Successor} = State) ->
    case barrel_p2p_remote:multicall([Node], ?MODULE, accept, [Name, Rows], ?REPLY_MS) of
        [{ok, Successor}] -> State;
        [{ok, New}] -> send_to_first(Nodes, list_rows(Name), State#state{successor = New});
        [_Gone] -> send_to_first(Others, Rows, State)
    end.
