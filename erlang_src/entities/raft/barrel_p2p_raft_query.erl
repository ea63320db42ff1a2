%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Answers a batch of reads without an entry in the log: the leader has a majority confirm it, and
%%% then reads its own rows. That runs beside the leader, so that a slow client does not block it.
-module(barrel_p2p_raft_query).

%% API
-export([send/4, read_confirmed/4]).
%% Called by other nodes
-export([run/4]).

-export_type([read/0, answer/0]).

-type read() :: {load | version, barrel_p2p_entity:name(), Key :: binary()}.
-type answer() :: barrel_p2p_raft_machine:loaded() | {ok, barrel_p2p_raft_machine:version() | undefined}.
-type name() :: barrel_p2p_raft:name().
-type route() :: barrel_p2p_raft_locator:route().

%% A reply ends with the state that reaches this size.
-define(REPLY_BYTES, (1 bsl 20)).

%% @doc Returns the answers to the first reads, at least one.
-spec send(name(), route(), [read(), ...], timeout()) -> {ok, [answer()]} | {error, term()}.
send(Name, {{_, Node}, _Term} = Route, Reads, Timeout) ->
    try
        barrel_p2p_remote:call(Node, ?MODULE, run, [Name, Route, Reads, Timeout], Timeout)
    catch
        _:Reason -> {error, Reason}
    end.

%% Returns what a read needs of a row.
select(load, Loaded) -> Loaded;
select(version, {ok, _Saved, Version}) -> {ok, Version};
select(version, not_found) -> {ok, undefined}.

%% @private
-spec run(name(), route(), [read()], timeout()) -> {ok, [answer()]} | {error, term()}.
run(Name, Route, Reads, Timeout) ->
    read_confirmed(Name, Route, fun(Machine) -> answer(Reads, ?REPLY_BYTES, Machine) end, Timeout).

%% @doc Applies a function to the current state of the machine. Runs on the node of the leader.
-spec read_confirmed(name(), route(), fun((barrel_p2p_raft_machine:state()) -> Result), timeout()) ->
    {ok, Result} | {error, term()}.
read_confirmed(Name, {Leader, _Term} = Route, Read, Timeout) ->
    case confirm(Name, Route, Timeout) of
        ok -> barrel_p2p_raft_ra:query(Leader, Read, Timeout);
        {error, _} = Error -> Error
    end.

%% The heartbeats of `ra' wait for ever while a single voter has a learner that is down. An entry of
%% the log confirms the leader too.
confirm(Name, {Leader, Term}, Timeout) ->
    HasOnlyLearners = barrel_p2p_raft_local:get(Name, has_only_learners) =:= true,
    case not HasOnlyLearners andalso barrel_p2p_raft_ra:is_confirmed_leader(Leader) of
        true -> ok;
        false -> to_ok(barrel_p2p_raft_ra:command(Leader, Term, barrier, Timeout))
    end.

to_ok({ok, _Reply}) -> ok;
to_ok({error, _} = Error) -> Error.

answer([{Part, Table, Key} | Reads], Room, Machine) when Room > 0 ->
    Answer = select(Part, barrel_p2p_raft_machine:load(Table, Key, Machine)),
    [Answer | answer(Reads, Room - measure(Answer), Machine)];
answer(_Reads, _Room, _Machine) ->
    [].

measure({ok, Saved, _Version}) -> byte_size(Saved);
measure(_Other) -> 0.
