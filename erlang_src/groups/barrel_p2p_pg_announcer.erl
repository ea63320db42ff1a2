%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sends the joins and leaves of this node over its open channels, ahead of gossip. Runs in
%%% the scope's process. {@link barrel_p2p_pg_announced} is the receiving end.
%%%
%%% Code for OTP's `pg' often joins a group, and then asks another node to send to it. Gossip takes
%%% longer than that request. An <em>announcement</em> precedes the request on the same channel.
%%%
%%% Gossip carries every change too, so an announcement can be omitted. A node in a partial mesh
%%% normally sends none, because they would keep its channels awake.
-module(barrel_p2p_pg_announcer).

%% API
-export([new/1, announce/2]).

-export_type([announcer/0, change/0]).

-type id() :: barrel_p2p_entries:id().
%% The number of a change, and the entry that it writes: a membership or a leave note.
-type change() :: {Number :: id(), id(), Member :: pid(), Value :: term()}.

-record(announcer, {
    %% the registered name of the scope
    name :: atom(),
    %% how many changes may still be announced in this monotonic second
    left = 0 :: integer(),
    second :: integer() | undefined
}).

-opaque announcer() :: #announcer{}.

%% An announcement costs a message to each node. Gossip carries a faster burst in batches.
-define(MAX_PER_SECOND, 1000).

%% @doc Returns the state for the scope with this registered name.
-spec new(Name :: atom()) -> announcer().
new(Name) ->
    #announcer{name = Name}.

%% @doc Announces changes that the scope has passed to the registry. Never blocks.
-spec announce([change()], announcer()) -> announcer().
announce(Changes, Announcer) ->
    #announcer{name = Name, left = Left} = Current = renew(Announcer),
    StillLeft = Left - length(Changes),
    %% other nodes must not show the members of a draining node
    case StillLeft >= 0 andalso not barrel_p2p_lifecycle:is_draining() of
        true -> send(Name, Changes);
        false -> ok
    end,
    Current#announcer{left = StillLeft}.

renew(#announcer{second = Second} = Announcer) ->
    case erlang:monotonic_time(second) of
        Second -> Announcer;
        Now -> Announcer#announcer{second = Now, left = changes_per_second()}
    end.

changes_per_second() ->
    case keeps_channels() of
        true -> ?MAX_PER_SECOND;
        false -> 0
    end.

keeps_channels() ->
    barrel_p2p_config:get(dist_gc_min_age_ms) =:= infinity orelse
        not barrel_p2p_dist_gc:closes_idle().

%% The values are encoded, so that their atoms count towards `max_remote_atoms'.
send(Name, Changes) ->
    Encoded = [
        {Number, Id, Member, barrel_p2p_term:encode(Value)}
     || {Number, Id, Member, Value} <- Changes
    ],
    Message = {announce, self(), Encoded},
    Send = fun(Node) -> erlang:send({Name, Node}, Message, [noconnect, nosuspend]) end,
    lists:foreach(Send, nodes()).
