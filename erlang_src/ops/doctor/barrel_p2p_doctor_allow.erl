%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The finding about members that `net_kernel:allow/1' excludes on this node.
-module(barrel_p2p_doctor_allow).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

%% Names in the text. The details have all.
-define(MAX_NAMED, 5).

%% @doc Returns the excluded members.
-spec facts() -> [node()].
facts() ->
    barrel_p2p_allow:excluded_members().

%% @doc Evaluates the facts.
-spec findings([node()]) -> [barrel_p2p_finding:finding()].
findings([]) ->
    [];
findings(Members) ->
    Names = [atom_to_list(Node) || Node <- lists:sublist(Members, ?MAX_NAMED)] ++ ["..." || length(Members) > ?MAX_NAMED],
    [
        barrel_p2p_finding:new(
            excluded_members,
            warning,
            ["net_kernel:allow/1 excludes members whose writes still reach this node: ", lists:join(", ", Names)],
            "exclude them on every member, or allow them here",
            #{nodes => Members}
        )
    ].
