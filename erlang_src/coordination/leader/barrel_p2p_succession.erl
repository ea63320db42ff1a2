%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Ends the membership that this node had under its former name.
%%%
%%% A killed member stays a voter, because it might run behind a netsplit. A node that holds the
%%% `node_dir' of that member knows that it does not. Otherwise each change of names would add
%%% voters, until the running nodes are a minority.
%%%
%%% The former key identifies the member, since another node may have its name by now. The functions
%%% run in the process `barrel_p2p_voters'.
-module(barrel_p2p_succession).

%% API
-export([start/0, run_round/1]).

-define(ROUND_MS, 2000).
%% Nodes that return up to ten minutes later still learn of the change.
-define(ROUNDS, 300).
%% A killed member is unreachable within a minute. One that stays up runs on a copy of the directory.
-define(DETECTION_ROUNDS, 30).

%% @doc Begins the rounds. The caller passes each message `{succession, Round}' to {@link run_round/1}.
-spec start() -> ok.
start() ->
    schedule(1).

%% @doc Makes the members forget the former key, and schedules the next round if one is needed.
-spec run_round(Round :: pos_integer()) -> ok.
run_round(Round) when Round > ?ROUNDS ->
    barrel_p2p_node_dir:forget_former_key();
run_round(Round) ->
    case barrel_p2p_node_dir:former_key() of
        undefined -> ok;
        Key -> run_round(Round, Key, find_member(Key))
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% The next round repeats a step that fails.
run_round(Round, _Key, [{_Node, up}]) when Round > ?DETECTION_ROUNDS ->
    barrel_p2p_node_dir:forget_former_key();
run_round(Round, _Key, [{_Node, up}]) ->
    schedule(Round + 1);
run_round(Round, _Key, [{Node, unreachable}]) ->
    _ = barrel_p2p_join:forget(Node),
    schedule(Round + 1);
run_round(Round, Key, _NoMember) ->
    _ = maybe_announce(barrel_p2p_candidates:uses_leases(), Key),
    schedule(Round + 1).

%% After a restart of all nodes, the member is only in their files of voters.
maybe_announce(never, _Key) ->
    ok;
maybe_announce(_UsesLeases, Key) ->
    barrel_p2p_entries:broadcast(barrel_p2p_entries:space(leaders, <<>>), ["replaced ", Key]).

find_member(Wanted) ->
    Rows = barrel_p2p_directory:rows(),
    [{Node, Status} || {Node, #{key := Key, status := Status}} <- Rows, Key =:= Wanted].

schedule(Round) ->
    _ = erlang:send_after(?ROUND_MS, self(), {succession, Round}),
    ok.
