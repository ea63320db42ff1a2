%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Explains why nodes of older releases are refused, for the log, `ready' and `doctor'. The gossip
%%% node finds them, and {@link barrel_p2p_lifecycle} lists them. The functions run in the caller.
-module(barrel_p2p_older).

%% API
-export([describe/1, remedy/0, report/2]).

%% The previous release. Only it shares a cluster with this version.
-define(PREVIOUS, "0.6.0").
%% A whole cluster can be older.
-define(MAX_NAMES, 10).

%% @doc Returns what is wrong with these nodes, or with a contact whose name the text has before.
-spec describe([node(), ...] | contact) -> unicode:chardata().
describe(contact) ->
    "it runs a version of barrel_p2p before " ?PREVIOUS ", which this node refuses as a member";
describe(Nodes) ->
    Names = [atom_to_list(Node) || Node <- lists:sublist(Nodes, ?MAX_NAMES)],
    [
        "these nodes run a version of barrel_p2p before " ?PREVIOUS ", and are refused as members: ",
        lists:join(", ", Names)
    ].

%% @doc Returns the two ways to upgrade. `link/refusal.rs' has the same text for the log of the transport.
-spec remedy() -> string().
remedy() ->
    "stop all nodes, and then start them all with this version; or pass through " ?PREVIOUS ": "
    "restart each older node with " ?PREVIOUS ", one at a time. "
    "Nodes before 0.5.0 must first pass through 0.5.0. See docs/how-to/upgrade.md".

%% @doc Logs that an older node was found.
-spec report(node(), barrel_p2p_lifecycle_machine:standing()) -> ok.
report(Node, Standing) ->
    barrel_p2p_log:report(error, "a node of an older version is refused", #{
        peer => Node,
        cause => unicode:characters_to_binary([describe(contact), describe_standing(Standing)]),
        remedy => list_to_binary(remedy())
    }).

describe_standing(member) -> "; nodes of " ?PREVIOUS " have accepted it, so work may run twice";
describe_standing(stranger) -> "".
