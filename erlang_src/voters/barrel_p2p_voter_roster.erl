%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The roster: which nodes take part in coordination, and which of them vote or drain.
%%%
%%% Reads are ETS lookups in the caller. The lists are empty if the application is not running.
%%%
%%% This process publishes the entry of its node, and reads those of the others. The default ring is its
%%% client: it adds its partitions to that entry, so a reader never sees them with an outdated status. The
%%% listeners of this module get the cast `refresh' when the entries of the others have changed.
-module(barrel_p2p_voter_roster).
-behaviour(gen_server).

%% API
-export([participants/0, grantors/0, departing/0, draining/0, working/0, since/2]).
%% The default ring
-export([read_entries/0, set_placement/1]).
%% Internal
-export([create_table/0, start_link/0, sync/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type entry() :: barrel_p2p_roster_entries:entry().

-record(state, {
    entries :: barrel_p2p_roster_entries:entries(),
    %% the part of the default ring, without which no entry is valid
    placement :: entry() | undefined,
    %% Each writing of the table reads all entries, and may make the ring broadcast. So the updates
    %% that follow one are collected for a while.
    batch = none :: none | empty | collected
}).

%% {participants | grantors | departing | draining | working, [node()]}, the `entries' of the others,
%% and `{notified}' until the listeners have read those
-define(TABLE, ?MODULE).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the reachable nodes that take part in placement, leases and reminders, this one first.
-spec participants() -> [node()].
participants() ->
    read(participants, []).

%% @doc Returns the {@link participants/0} that a quorum asks: those that match the key `voters'.
-spec grantors() -> [node()].
grantors() ->
    read(grantors, []).

%% @doc Returns the other participants that drain or leave.
-spec departing() -> [node()].
departing() ->
    read(departing, []).

%% @doc Returns those of {@link departing/0} that still take work which no other node can.
-spec draining() -> [node()].
draining() ->
    read(draining, []).

%% @doc Returns the other participants that may run children and reminders.
-spec working() -> [node()].
working() ->
    read(working, []).

%% @doc Returns `since' for a new candidacy or member of a ring. It is younger than all that its node sees, even if the clock is behind.
-spec since(ClockUs :: non_neg_integer(), Others :: [#{since := integer(), _ => _}]) -> non_neg_integer().
since(ClockUs, Others) ->
    lists:max([ClockUs | [Since + 1 || #{since := Since} <- Others]]).

read(Key, Default) ->
    barrel_p2p_ets:get(?TABLE, Key, Default).

%%%===================================================================
%%% The default ring
%%%===================================================================

%% @doc Returns the entries of the other nodes, sorted. Only after this call do the listeners get a further cast.
-spec read_entries() -> [{node(), entry()}].
read_entries() ->
    true = ets:delete(?TABLE, notified),
    read(entries, []).

%% @doc Sets the keys that the default ring adds to the entry of this node. Asynchronous.
-spec set_placement(entry()) -> ok.
set_placement(Placement) ->
    gen_server:cast(?MODULE, {placement, Placement}).

%%%===================================================================
%%% Internal
%%%===================================================================

%% @private The supervisor of the application owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    ok.

%% @private
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @private Returns when the updates that were sent to this process are in the table.
-spec sync() -> ok.
sync() ->
    gen_server:call(?MODULE, sync, infinity).

%%%===================================================================
%%% gen_server
%%%===================================================================

%% Exits are trapped so that a stop follows the last placement of a node that leaves.
-spec init([]) -> {ok, #state{}}.
init([]) ->
    _ = process_flag(trap_exit, true),
    ok = barrel_p2p_coordination:add_server(?MODULE),
    State = #state{entries = barrel_p2p_roster_entries:subscribe()},
    %% the snapshot was sent before the reply
    receive
        {barrel_p2p_entries, Snapshot} -> {ok, flush(apply_update(Snapshot, State))}
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, ok | {error, unknown_call}, #state{}}.
handle_call(sync, _From, #state{batch = collected} = State) ->
    {reply, ok, flush(State#state{batch = empty})};
handle_call(sync, _From, State) ->
    {reply, ok, State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({placement, Placement}, State) ->
    {noreply, publish(State#state{placement = Placement})};
%% The name of this node may have changed too.
handle_cast(refresh, #state{entries = Entries} = State) ->
    ok = write_table(barrel_p2p_roster_entries:list(Entries)),
    {noreply, publish(State)};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_entries, Update}, #state{batch = none} = State) ->
    {noreply, begin_batch(flush(apply_update(Update, State)))};
handle_info({barrel_p2p_entries, Update}, State) ->
    {noreply, apply_update(Update, State#state{batch = collected})};
handle_info(end_of_batch, #state{batch = collected} = State) ->
    {noreply, begin_batch(flush(State))};
handle_info(end_of_batch, State) ->
    {noreply, State#state{batch = none}};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

apply_update(Update, #state{entries = Before} = State) ->
    State#state{entries = barrel_p2p_roster_entries:apply_update(Update, Before)}.

begin_batch(State) ->
    case barrel_p2p_directory:batch_ms() of
        0 ->
            State#state{batch = none};
        Ms ->
            _ = erlang:send_after(Ms, self(), end_of_batch),
            State#state{batch = empty}
    end.

flush(#state{entries = Entries} = State) ->
    ok = write_table(barrel_p2p_roster_entries:list(Entries)),
    case ets:insert_new(?TABLE, {notified}) of
        true -> ok = barrel_p2p_listeners:cast(?MODULE, refresh);
        false -> ok
    end,
    publish(State).

write_table(Entries) ->
    Participants = [node() | [Node || {Node, _} <- Entries]],
    true = ets:insert(?TABLE, [
        {entries, Entries},
        {participants, Participants},
        {grantors, lists:filter(fun barrel_p2p_remembered:is_voter/1, Participants)},
        {departing, [Node || {Node, Entry} <- Entries, is_departing(Entry)]},
        {working, [Node || {Node, #{working := true}} <- Entries]},
        {draining, [Node || {Node, #{draining := true, working := true}} <- Entries]}
    ]),
    ok.

publish(#state{placement = undefined} = State) ->
    State;
publish(#state{entries = Entries, placement = Placement} = State) ->
    Entry = Placement#{
        working => barrel_p2p_lifecycle:can_work(),
        draining => barrel_p2p_lifecycle:is_handing_over(),
        %% the previous release drops its agreed voters beside an entry without this key
        <<"agrees">> => true
    },
    State#state{entries = barrel_p2p_roster_entries:publish(Entry, Entries)}.

is_departing(#{draining := true}) -> true;
is_departing(#{status := Status}) -> Status =:= draining orelse Status =:= left.
