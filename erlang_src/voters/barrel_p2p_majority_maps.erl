%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Loads and fetches the maps of a node that waits for `{min_members, majority}'. The functions run
%%% in the caller, which may be killed.
-module(barrel_p2p_majority_maps).

%% API
-export([load/0, fetch/1]).

-define(REPLY_MS, 5000).

%% @doc Offers the maps of the disk to the cluster. A `damaged' file has lost whole tables,
%% whereas the next start may be able to read an `unreadable' one.
-spec load() -> loaded | damaged | unreadable.
load() ->
    case barrel_p2p_map_stored:load() of
        ok ->
            loaded;
        {error, Text} ->
            barrel_p2p_log:report(error, "the disk of this node does not count towards a majority", #{
                cause => Text,
                remedy => <<"repair the file and restart the node, or start other nodes that have the data">>
            }),
            to_fault(barrel_p2p_map_sup:disk())
    end.

to_fault(ok) -> damaged;
to_fault({error, _}) -> unreadable.

%% @doc Waits until this node has the data of one sponsor, or of all other sources. It fails while a
%% sponsor lists the predecessor of this node, because the cluster then ignores what this node publishes.
-spec fetch(barrel_p2p_voter_start:plan()) -> fetched | fetch_failed.
fetch({How, Sources}) ->
    Nodes = lists:map(fun erlang:binary_to_existing_atom/1, maps:keys(Sources)),
    case fetch_from(How, Nodes) of
        ok -> fetched;
        {error, _} -> fetch_failed
    end.

fetch_from(first, Nodes) ->
    barrel_p2p_map_stored:fetch([], Nodes);
%% The node learns the maps of its sponsors after the first fetch, because it may then succeed them
%% without a second one. It does so again after the second, for the maps that were first written meanwhile.
fetch_from(sponsored, Sponsors) ->
    case barrel_p2p_map_stored:fetch(Sponsors, barrel_p2p_voter_roster:grantors() -- [node() | Sponsors]) of
        ok ->
            ok = barrel_p2p_map_expected:learn(Sponsors),
            check_listed(Sponsors);
        {error, _} = Error ->
            Error
    end.

check_listed(Sponsors) ->
    Own = barrel_p2p_endpoint:incarnation(),
    Replies = barrel_p2p_remote:multicall(Sponsors, barrel_p2p_directory, lookup, [node()], ?REPLY_MS),
    Listed = [barrel_p2p_directory:endpoint_incarnation(Member) || {ok, {ok, Member}} <- Replies],
    case [Other || Other <- Listed, Other =/= Own] of
        [] -> ok;
        [_ | _] -> {error, predecessor_listed}
    end.
