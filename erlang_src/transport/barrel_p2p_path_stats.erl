%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc QUIC statistics of the link to a node.
%%%
%%% ```
%%% pong = net_adm:ping(Peer),     % opens a link to the node Peer, if there is none
%%% {ok, #{srtt := Microseconds, path := Path}} = barrel_p2p_path_stats:summary(Peer).
%%% '''
%%%
%%% Times are in microseconds and sizes in bytes. The counters cover all traffic of the link: distribution, gossip and
%%% application streams. While a channel sleeps, you get the final statistics of its last link.
-module(barrel_p2p_path_stats).

%% API
-export([summary/1, srtt/1]).

-export_type([summary/0]).

-type summary() :: #{
    srtt := non_neg_integer(),
    latest_rtt := non_neg_integer(),
    min_rtt := non_neg_integer(),
    rtt_var := non_neg_integer(),
    cwnd := non_neg_integer(),
    bytes_in_flight := non_neg_integer(),
    sent_packets := non_neg_integer(),
    lost_packets := non_neg_integer(),
    sent_bytes := non_neg_integer(),
    received_bytes := non_neg_integer(),
    mtu := pos_integer(),
    path := direct | relay | tcp,
    relay := binary() | undefined,
    local := barrel_p2p_discovery:address(),
    remote := barrel_p2p_discovery:address()
}.
%% The statistics of a link.
%% <ul>
%% <li>`srtt', `latest_rtt', `min_rtt', `rtt_var': the smoothed, latest and minimum round-trip time,
%% and its mean deviation (RFC 9002 section 5).</li>
%% <li>`cwnd': the congestion window.</li>
%% <li>`bytes_in_flight': the unacknowledged bytes as of the last acknowledgement.</li>
%% <li>`mtu': the current maximum size of a datagram. It grows only when this node sends large
%% data.</li>
%% <li>`relay': the name of the relay. `remote' is then the address at which the relay sees the
%% peer.</li>
%% </ul>

%% @doc Returns the statistics of the link that new streams to `Node' use, or `{error, not_connected}' if there is no link.
-spec summary(node()) -> {ok, summary()} | {error, not_connected}.
summary(Node) ->
    Name = atom_to_binary(Node),
    All = barrel_p2p_endpoint:links_with_sleepers(),
    Links = [Link || #{name := N} = Link <- All, N =:= Name],
    case barrel_p2p_endpoint:index_links(Links) of
        #{Name := Link} -> {ok, to_summary(Link)};
        #{} -> {error, not_connected}
    end.

%% @doc Returns the smoothed round-trip time to `Node' in microseconds, or `{error, not_connected}' if there is no link.
-spec srtt(node()) -> {ok, Microseconds :: non_neg_integer()} | {error, not_connected}.
srtt(Node) ->
    case summary(Node) of
        {ok, #{srtt := Srtt}} -> {ok, Srtt};
        {error, _} = Error -> Error
    end.

to_summary(Link) ->
    #{rtt_us := Smoothed, latest_rtt_us := Latest, min_rtt_us := Shortest, rtt_var_us := Variation} = Link,
    #{address := Remote, in_flight := InFlight} = Link,
    Same = maps:with([path, relay, local, cwnd, sent_packets, lost_packets, sent_bytes, received_bytes, mtu], Link),
    Same#{
        srtt => Smoothed,
        latest_rtt => Latest,
        min_rtt => Shortest,
        rtt_var => Variation,
        bytes_in_flight => InFlight,
        remote => Remote
    }.
