%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_expiry_tests).

-include_lib("eunit/include/eunit.hrl").

%% Expiries, in seconds from the true time. A wrong clock is off by ?OFF.
-define(OFF, 7200).
-define(SOON, 60).
-define(NEXT, (?OFF + ?SOON)).
-define(LATE, 86400).

%% Each node is `{Name, Clock, Expiry}'.
only_the_side_that_will_be_cut_off_drains_test_() ->
    Cases = [
        {"no token ends", [], [{a, 0, ?LATE}, {b, ?OFF, ?LATE}, {c, -?OFF, ?LATE}]},
        {"one token ends", [c], [{a, 0, ?LATE}, {b, 0, ?LATE}, {c, 0, ?SOON}]},
        {"all tokens end", [], [{a, 0, ?SOON}, {b, 0, ?SOON}, {c, 1, ?SOON}]},
        {"behind", [c], [{a, 0, ?LATE}, {b, 0, ?LATE}, {c, -?OFF, ?SOON}]},
        {"behind, in a pair", [c], [{a, 0, ?LATE}, {c, -?OFF, ?SOON}]},
        {"behind, one token", [a, b], [{a, 0, ?SOON}, {b, 0, ?SOON}, {c, -?OFF, ?SOON}]},
        {"slightly ahead", [a, b], [{a, 0, ?SOON}, {b, 0, ?SOON}, {c, 3, ?LATE}]},
        {"ahead", [c], [{a, 0, ?NEXT}, {b, 0, ?NEXT}, {c, ?OFF, ?LATE}]},
        {"ahead, in a pair", [a], [{a, 0, ?NEXT}, {c, ?OFF, ?LATE}]},
        {"ahead, both tokens of a pair", [c], [{a, 0, ?NEXT}, {c, ?OFF, ?NEXT + 12}]},
        {"ahead, one token", [c], [{a, 0, ?NEXT}, {b, 0, ?NEXT}, {c, ?OFF, ?NEXT}]},
        {"ahead, one token, in a pair", [c], [{a, 0, ?NEXT}, {c, ?OFF, ?NEXT}]}
    ],
    [{Name, ?_assertEqual(Expected, draining(Nodes))} || {Name, Expected, Nodes} <- Cases].

no_clock_is_compared_while_no_token_ends_test() ->
    Nodes = [{a, 0, ?LATE}, {b, ?OFF, ?LATE}],
    ?assertEqual([[], []], [barrel_p2p_expiry:to_compare(view(Node, Nodes)) || Node <- Nodes]).

draining(Nodes) ->
    Asked = [
        {Name, Peer}
     || {Name, _, _} = Node <- Nodes, Peer <- barrel_p2p_expiry:to_compare(view(Node, Nodes))
    ],
    Drains = fun({Name, Clock, _} = Node) ->
        Offsets = [
            {Peer, Theirs - Clock}
         || {Peer, Theirs, _} <- Nodes,
            lists:member({Name, Peer}, Asked) orelse lists:member({Peer, Name}, Asked)
        ],
        barrel_p2p_expiry:will_lose_links((view(Node, Nodes))#{offsets := maps:from_list(Offsets)})
    end,
    [Name || {Name, _, _} <- lists:filter(Drains, Nodes)].

view({_, Clock, Expiry} = Node, Nodes) ->
    Peers = [{Name, grant(Theirs)} || {Name, _, Theirs} <- Nodes -- [Node]],
    #{
        now => Clock,
        own => grant(Expiry),
        peers => maps:from_list(Peers),
        members => fun() -> Peers end,
        offsets => #{}
    }.

grant(Expiry) ->
    #{created => -86400, expires => Expiry}.
