%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens the stream of a new channel, and tries again if `global' may need the node.
%%% Runs in the owner of the channel.
%%%
%%% `global' can learn of a node before the gossip brings its address, and dials it only once. If that
%%% fails while the peer's dial succeeds, `global' ignores the peer for as long as they stay connected.
-module(barrel_p2p_dist_dial).

%% API
-export([open/3, is_needed_by_global/1]).

%% `global' may itself be waiting for the channel.
-define(GLOBAL_MS, 500).
%% A dial waits this long for the addresses that a silent node may have.
-define(ASK_MS, 500).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Opens a stream, with the arguments and results of {@link barrel_p2p_dial:open/3}.
-spec open(node(), barrel_p2p_dial:open(Stream), Time :: fun(() -> pos_integer())) ->
    {ok, Stream, barrel_p2p_nif:peer()} | {error, Reason :: term()}.
open(Node, Open, Time) ->
    Record = barrel_p2p_directory:lookup(Node),
    case barrel_p2p_dial:open(Node, Open, Time) of
        {ok, _Stream, _Peer} = Opened ->
            Opened;
        {error, _} = Error ->
            case is_needed_by_global(Node) of
                true -> open_for_global(Node, Record, Open, Time);
                false -> Error
            end
    end.

%% @doc Whether `global' may need a node that another one has just reported. While it merges two sets
%% of names, it ends the losers of conflicts on nodes that it does not list yet.
-spec is_needed_by_global(node()) -> boolean().
is_needed_by_global(Node) ->
    barrel_p2p_flags:connect_all() andalso (is_global_merging() orelse is_known_to_global(Node)).

%%%===================================================================
%%% Internal
%%%===================================================================

%% The gossip brings no record of a node that this one has forgotten in a long netsplit, until the two meet.
open_for_global(Node, {error, not_found} = Record, Open, Time) ->
    case barrel_p2p_dial:open_at(ask_for_addresses(Node), Node, Open, Time) of
        {ok, _Stream, _Peer} = Opened -> Opened;
        {error, _} -> open_after_gossip(Node, Record, Open, Time)
    end;
open_for_global(Node, Record, Open, Time) ->
    open_after_gossip(Node, Record, Open, Time).

%% The wait ends before the set-up timer. Without a new record, the peer may still have opened a link.
open_after_gossip(Node, Record, Open, Time) ->
    _ = barrel_p2p_directory:await_change(Node, Record, Time() div 2),
    barrel_p2p_dial:open(Node, Open, Time).

ask_for_addresses(Node) ->
    Replies = barrel_p2p_remote:multicall(nodes(), barrel_p2p_directory, lookup, [Node], ?ASK_MS),
    Known = [Addresses || {ok, {ok, #{status := up, addresses := Addresses}}} <- Replies],
    lists:uniq(lists:append(Known)).

%% The lock of a merge ends only after the new nodes are known. Its requester is the list of the two
%% lockers. A registration takes the same lock with a single pid.
is_global_merging() ->
    try ets:lookup(global_locks, global) of
        [{global, Requester, _Holders}] -> is_list(Requester);
        [] -> false
    catch
        error:badarg -> false
    end.

is_known_to_global(Node) ->
    try gen_server:call(global_name_server, get_known, ?GLOBAL_MS) of
        Known -> lists:member(Node, Known)
    catch
        exit:_ -> false
    end.
