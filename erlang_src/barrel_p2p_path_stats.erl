%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc How the path to a node fares, from the transport's own accounts.
%%%
%%% Times are microseconds, sizes bytes; counts are those of the link, whatever went over
%%% it: distribution, gossip, and streams of applications.
-module(barrel_p2p_path_stats).

%% API
-export([summary/1, srtt/1]).

-export_type([summary/0]).

-type summary() :: #{
    %% round trips: smoothed, the latest, the shortest, and the mean deviation (RFC 9002 section 5)
    srtt := non_neg_integer(),
    latest_rtt := non_neg_integer(),
    min_rtt := non_neg_integer(),
    rtt_var := non_neg_integer(),
    %% how much may be on its way, and how much was after the last acknowledgement
    cwnd := non_neg_integer(),
    bytes_in_flight := non_neg_integer(),
    sent_packets := non_neg_integer(),
    lost_packets := non_neg_integer(),
    sent_bytes := non_neg_integer(),
    received_bytes := non_neg_integer(),
    %% size of a datagram
    mtu := pos_integer(),
    local := barrel_p2p_discovery:address(),
    remote := barrel_p2p_discovery:address()
}.

%% @doc Everything, of the link that new streams use.
-spec summary(node()) -> {ok, summary()} | {error, not_connected}.
summary(Node) ->
    Name = atom_to_binary(Node),
    Links = [Link || #{name := N, client := false} = Link <- barrel_p2p_endpoint:links(), N =:= Name],
    case [Link || #{draining := false} = Link <- Links] ++ Links of
        [Link | _] -> {ok, figures(Link)};
        [] -> {error, not_connected}
    end.

%% @doc The smoothed round-trip time.
-spec srtt(node()) -> {ok, Microseconds :: non_neg_integer()} | {error, not_connected}.
srtt(Node) ->
    case summary(Node) of
        {ok, #{srtt := Srtt}} -> {ok, Srtt};
        {error, _} = Error -> Error
    end.

figures(Link) ->
    #{rtt_us := Smoothed, latest_rtt_us := Latest, min_rtt_us := Shortest, rtt_var_us := Variation} = Link,
    #{address := Remote, in_flight := InFlight} = Link,
    Same = maps:with([local, cwnd, sent_packets, lost_packets, sent_bytes, received_bytes, mtu], Link),
    Same#{
        srtt => Smoothed,
        latest_rtt => Latest,
        min_rtt => Shortest,
        rtt_var => Variation,
        bytes_in_flight => InFlight,
        remote => Remote
    }.
