%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The application that each node of coordination_SUITE runs.
%%%
%%% It has a candidate, a singleton, one child per partition and a subscriber of reminders. They append what they
%%% observe to a journal that all nodes share, so the observations of a killed node remain. Times are microseconds of
%%% the machine's clock.
-module(coordination_node).
-behaviour(gen_server).

-export([start/1, start_candidate/3, view/0, role/1, read_journal/1, append/2, start_child/2, start_child/3]).
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-define(SAMPLE_MS, 50).

%% @doc Starts everything but the candidates.
start(Journal) ->
    Caller = self(),
    Pid = spawn(fun() ->
        Start = {?MODULE, start_child, [Journal, singleton]},
        {ok, _} = barrel_p2p_singleton:start_link(#{name => singleton, quorum => none, start => Start}),
        {ok, Shards} = barrel_p2p_shard_children:start_link(#{start => {?MODULE, start_child, [Journal, partition]}}),
        true = register(shards, Shards),
        ok = barrel_p2p:subscribe_reminders(),
        Caller ! {self(), started},
        journal_reminders(Journal)
    end),
    receive
        {Pid, started} -> ok
    end.

journal_reminders(Journal) ->
    receive
        {barrel_p2p_reminder, Key, Payload, Fence} -> append(Journal, {fired, Key, Payload, Fence, node(), now_us()})
    end,
    journal_reminders(Journal).

%% @doc Starts a candidate that is registered as `Name'. While it leads, it journals its fence and the times around the read.
start_candidate(Journal, Name, Options) ->
    Caller = self(),
    Pid = spawn(fun() ->
        true = register(Name, self()),
        {ok, Role} = barrel_p2p:lead(Name, maps:merge(#{quorum => none}, Options)),
        Caller ! {self(), started},
        candidate(Journal, Name, Role)
    end),
    receive
        {Pid, started} -> ok
    end.

candidate(Journal, Name, Role) ->
    Before = now_us(),
    _ = [append(Journal, {leading, Name, Fence, node(), Before, now_us()}) || {ok, Fence} <- [barrel_p2p:fence(Name)]],
    receive
        {barrel_p2p_leader, Name, {elected, Fence}} -> candidate(Journal, Name, {leader, Fence});
        {barrel_p2p_leader, Name, revoked} -> candidate(Journal, Name, follower);
        {role, From} -> From ! {role, Role}, candidate(Journal, Name, Role)
    after sample_ms(Role) -> candidate(Journal, Name, Role)
    end.

sample_ms(follower) -> infinity;
sample_ms({leader, _}) -> ?SAMPLE_MS.

%% @doc Returns what this node sees. `leads' has the names for which the messages say that its candidate leads.
view() ->
    Keys = keys_by_partition(),
    #{
        leaders => maps:from_list([{Name, Node} || Name <- [plain, quorum, singleton], {ok, Node, _} <- [barrel_p2p:leader(Name)]]),
        leads =>
            [Name || Name <- [plain, quorum], is_pid(whereis(Name)), role(Name) =/= follower] ++
                [singleton || {ok, _} <- [barrel_p2p:lookup_local(singleton)]],
        placed => [barrel_p2p:place(Key) || {_, Key} <- Keys],
        owned => [Partition || {Partition, Key} <- Keys, barrel_p2p:is_owner(Key)],
        children => [Partition || {Partition, _} <- barrel_p2p_shard_children:which_children(whereis(shards))]
    }.

%% @doc Returns the role of a candidate according to the messages that it has received.
role(Name) ->
    Name ! {role, self()},
    receive
        {role, Role} -> Role
    end.

keys_by_partition() ->
    lists:ukeysort(1, [{erlang:phash2(Key, 64), Key} || Key <- lists:seq(1, 600)]).

read_journal(Journal) ->
    {ok, Bytes} = file:read_file(Journal),
    [binary_to_term(Entry) || <<Size:32, Entry:Size/binary>> <= Bytes].

append(Journal, Entry) ->
    Bytes = term_to_binary(Entry),
    ok = file:write_file(Journal, <<(byte_size(Bytes)):32, Bytes/binary>>, [append, raw]).

now_us() ->
    os:system_time(microsecond).

%%%===================================================================
%%% The children
%%%===================================================================

start_child(Journal, singleton) ->
    gen_server:start_link({via, barrel_p2p, singleton}, ?MODULE, {Journal, singleton, 300}, []).

start_child(Journal, partition, Partition) ->
    gen_server:start_link(?MODULE, {Journal, Partition, 5}, []).

init({Journal, Id, _StopMs} = State) ->
    process_flag(trap_exit, true),
    append(Journal, {started, Id, node(), now_us()}),
    {ok, State}.

handle_call(_Request, _From, State) -> {reply, ok, State}.
handle_cast(_Message, State) -> {noreply, State}.
handle_info(_Message, State) -> {noreply, State}.

%% The delay is the work of a slow child. A successor that did not wait would start during it.
terminate(_Reason, {Journal, Id, StopMs}) ->
    timer:sleep(StopMs),
    append(Journal, {stopped, Id, node(), now_us()}).
