%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A hybrid logical clock, for ordering events across nodes.
%%%
%%% ```
%%% Remote = erpc:call(Peer, barrel_p2p_hlc, now, []),     % Peer is another node
%%% {ok, Local} = barrel_p2p_hlc:update(Remote),
%%% lt = barrel_p2p_hlc:compare(Remote, Local).
%%% '''
%%%
%%% A timestamp is close to the wall clock, and greater than every timestamp that this node has issued or
%%% received. Send {@link now/0} with a message and call {@link update/1} on arrival. Timestamps then follow
%%% causality even if the wall clocks differ.
%%%
%%% A timestamp is `{hlc, Milliseconds, Counter}': milliseconds since 1970 (48 bits) and a counter within the
%%% millisecond (16 bits). Timestamps sort correctly as terms, and so do the results of {@link to_binary/1}
%%% and {@link pack/1}.
%%%
%%% Each VM has one clock. It needs the application, but no node name or endpoint. It is not persisted:
%%% after a restart it starts from the wall clock.
-module(barrel_p2p_hlc).

-export([now/0, update/1, compare/2, wall_time/1, logical/1, to_binary/1, from_binary/1, pack/1, is_timestamp/1]).

-compile({no_auto_import, [now/0]}).

-export_type([timestamp/0]).

-type timestamp() :: {hlc, Milliseconds :: 0..16#FFFFFFFFFFFF, Counter :: 0..16#FFFF}.

-define(IS_STAMP(Wall, Counter),
    is_integer(Wall), Wall >= 0, Wall =< 16#FFFFFFFFFFFF, is_integer(Counter), Counter >= 0, Counter =< 16#FFFF
).

%% @doc Returns a new timestamp for a local event.
-spec now() -> timestamp().
now() ->
    unpack(barrel_p2p_nif:hlc_now()).

%% @doc Advances the clock past a received timestamp and returns a greater one. If the timestamp is more than
%% `max_clock_drift_ms' ahead of the local wall clock, the clock is not advanced and the error says by how
%% many milliseconds it is ahead.
-spec update(timestamp()) -> {ok, timestamp()} | {error, {clock_drift, AheadMs :: non_neg_integer()}}.
update(Stamp) ->
    case barrel_p2p_nif:hlc_update(pack(Stamp), barrel_p2p_config:get(max_clock_drift_ms)) of
        {ok, Packed} -> {ok, unpack(Packed)};
        {error, AheadMs} -> {error, {clock_drift, AheadMs}}
    end.

%% @doc Returns `lt' if `A' is earlier than `B', `gt' if it is later, and `eq' otherwise.
-spec compare(timestamp(), timestamp()) -> lt | eq | gt.
compare(A, B) ->
    case {pack(A), pack(B)} of
        {Same, Same} -> eq;
        {Less, More} when Less < More -> lt;
        _ -> gt
    end.

%% @doc Whether a term is a valid timestamp.
-spec is_timestamp(term()) -> boolean().
is_timestamp({hlc, Wall, Counter}) when ?IS_STAMP(Wall, Counter) -> true;
is_timestamp(_) -> false.

%% @doc Returns the physical part, in milliseconds since 1970.
-spec wall_time(timestamp()) -> non_neg_integer().
wall_time({hlc, Wall, Counter}) when ?IS_STAMP(Wall, Counter) -> Wall.

%% @doc Returns the counter within the millisecond.
-spec logical(timestamp()) -> 0..16#FFFF.
logical({hlc, Wall, Counter}) when ?IS_STAMP(Wall, Counter) -> Counter.

%% @doc Encodes a timestamp as eight bytes that sort like the timestamps.
-spec to_binary(timestamp()) -> <<_:64>>.
to_binary(Stamp) -> <<(pack(Stamp)):64>>.

%% @doc The inverse of {@link to_binary/1}. Any eight bytes are a valid timestamp.
-spec from_binary(<<_:64>>) -> timestamp().
from_binary(<<Packed:64>>) -> unpack(Packed).

%% @doc Encodes a timestamp as a 64-bit integer that sorts like the timestamps.
-spec pack(timestamp()) -> 0..16#FFFFFFFFFFFFFFFF.
pack({hlc, Wall, Counter}) when ?IS_STAMP(Wall, Counter) -> (Wall bsl 16) bor Counter.

unpack(Packed) -> {hlc, Packed bsr 16, Packed band 16#FFFF}.
