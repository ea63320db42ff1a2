%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether this node may lead, own partitions and fire reminders.
%%%
%%% A node that has not joined its contacts sees no other candidate and no other owner, so it would take everything.
%%% This process keeps the status at `joining' until the first sync with a contact, or until no contact was reached.
%%%
%%% The module also holds the counters of leadership, placement and reminders.
-module(barrel_p2p_coordination).
-behaviour(gen_server).

%% API
-export([status/0, count/1, counts/0]).
%% Internal
-export([start_link/0, create_table/0, set_left/1, contact_joined/0, refresh/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([status/0, counter/0]).

%% A `draining' node acts only if no other node can. A node that is `joining' or has `left' does not act.
-type status() :: joining | active | draining | left.
-type counter() :: elections | expired_leases | forced_elections | acquired_partitions | forced_partitions | fired_reminders.

%% The times are monotonic milliseconds.
-record(joining, {
    deadline :: integer(),
    %% when another member was first seen
    member_since :: integer() | undefined
}).

-type state() :: #joining{} | joined.

%% {left, boolean()}, {joining, boolean()}, {counter(), Count}
-define(TABLE, ?MODULE).
-define(COUNTERS, [elections, expired_leases, forced_elections, acquired_partitions, forced_partitions, fired_reminders]).
-define(CHECK_MS, 50).
%% A contact that does not answer fails within `auth_handshake_timeout', 10 s by default.
-define(MAX_JOINING_MS, 15000).
%% A node that was joined by another one gets no event at the end of the first sync, so it waits this long.
-define(SYNC_MS, 2000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the status of this node. Raises `badarg' if the application is not running.
-spec status() -> status().
status() ->
    case {ets:lookup_element(?TABLE, left, 2), ets:lookup_element(?TABLE, joining, 2), barrel_p2p_drain_flag:is_set()} of
        {true, _, _} -> left;
        {_, true, _} -> joining;
        {_, _, true} -> draining;
        _ -> active
    end.

%% @doc Adds one to a counter.
-spec count(counter()) -> ok.
count(Counter) ->
    _ = ets:update_counter(?TABLE, Counter, 1),
    ok.

%% @doc Returns the counts since the application started, or zeros if it is not running.
-spec counts() -> #{counter() => non_neg_integer()}.
counts() ->
    try
        maps:from_list([{Counter, ets:lookup_element(?TABLE, Counter, 2)} || Counter <- ?COUNTERS])
    catch
        error:badarg -> maps:from_keys(?COUNTERS, 0)
    end.

%% @private
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @private The supervisor of the application calls this and owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    true = ets:insert(?TABLE, [{left, false}, {joining, has_contacts()} | [{Counter, 0} || Counter <- ?COUNTERS]]),
    ok.

%% @private Records that this node has left its cluster, or is no longer outside. The change is visible on return,
%% so it precedes the removal of the other nodes' entries.
-spec set_left(boolean()) -> ok.
set_left(Left) ->
    case ets:lookup_element(?TABLE, left, 2) of
        Left ->
            ok;
        _ ->
            true = ets:insert(?TABLE, [{left, Left}, {joining, not Left}]),
            ok = refresh(),
            gen_server:cast(?MODULE, start_joining)
    end.

%% @private Reports that the first sync with a contact has ended.
-spec contact_joined() -> ok.
contact_joined() ->
    gen_server:cast(?MODULE, contact_joined).

%% @private Makes leadership and placement read the status and the name of this node again.
-spec refresh() -> ok.
refresh() ->
    lists:foreach(fun(Server) -> gen_server:cast(Server, refresh) end, [barrel_p2p_candidates, barrel_p2p_shard_server]).

has_contacts() ->
    lists:any(fun(Contact) -> Contact =/= node() end, barrel_p2p_config:get(contact_nodes)).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, state()}.
init([]) ->
    {ok, start_joining(joined)}.

-spec handle_call(term(), gen_server:from(), state()) -> {reply, {error, unknown_call}, state()}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(start_joining, State) ->
    {noreply, start_joining(State)};
handle_cast(contact_joined, #joining{}) ->
    {noreply, finish_joining()};
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info(check, #joining{} = State) ->
    {noreply, check(erlang:monotonic_time(millisecond), State)};
handle_info(_Message, State) ->
    {noreply, State}.

start_joining(joined) ->
    case ets:lookup_element(?TABLE, joining, 2) of
        true -> schedule_check(new_joining());
        false -> joined
    end;
start_joining(#joining{}) ->
    new_joining().

new_joining() ->
    #joining{deadline = erlang:monotonic_time(millisecond) + ?MAX_JOINING_MS}.

check(Now, #joining{deadline = Deadline}) when Now >= Deadline ->
    finish_joining();
check(Now, #joining{member_since = undefined} = State) ->
    %% The members are read second, so that a join between the two reads is not taken for a failure.
    case {barrel_p2p_ready:is_joining(), barrel_p2p_directory:members()} of
        {_, [_ | _]} -> schedule_check(State#joining{member_since = Now});
        {true, []} -> schedule_check(State);
        {false, []} -> finish_joining()
    end;
check(Now, #joining{member_since = Since}) when Now - Since >= ?SYNC_MS ->
    finish_joining();
check(_Now, State) ->
    schedule_check(State).

schedule_check(State) ->
    _ = erlang:send_after(?CHECK_MS, self(), check),
    State.

%% The calls return when the processes have handled the entries of the sync.
finish_joining() ->
    _ = barrel_p2p_gossip:joining(),
    _ = barrel_p2p_entries:stats(),
    _ = barrel_p2p_candidates:sync(),
    true = ets:insert(?TABLE, {joining, false}),
    ok = refresh(),
    joined.
