%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sends the changes of this node's services and groups over its open channels, ahead of
%%% gossip. Runs in the server that makes the changes.
%%%
%%% Code for OTP's `global' or `pg' often registers a name or joins a group, and then tells another
%%% node. Gossip takes longer than that message. An <em>announcement</em> precedes it on the same
%%% channel. A server with the given name on each node receives `{announce, Server, Changes}'.
%%%
%%% Gossip carries every change too, so an announcement can be omitted. A node in a partial mesh
%%% normally sends none, because they would keep its channels awake.
%%%
%%% A receiver keeps a change as <em>unconfirmed</em> until gossip brings it. Gossip omits an entry
%%% that was removed at once, so the receiver asks about a change that is overdue, and undoes one
%%% that has expired. Its limits are here too. Times are monotonic milliseconds.
-module(barrel_p2p_announcer).

%% API: the sender
-export([new/2, reserve/3, send/2, send_to/3]).
%% API: the receiver
-export([has_room/1, is_overdue/2, is_expired/2, schedule_check/1]).

-export_type([announcer/0]).

-record(announcer, {
    %% the registered name of the receivers
    name :: atom(),
    %% A leaky bucket that loses one change each millisecond: its size, and when it is empty. An
    %% announcement costs a message to each node, and gossip carries a faster burst in batches.
    size :: pos_integer(),
    empty_at :: integer(),
    %% whether this node keeps its channels, and the millisecond in which that was read
    keeps_channels :: {At :: integer(), boolean()} | undefined
}).

-opaque announcer() :: #announcer{}.

%% Omitted changes overfill the bucket by this many, so that a lasting burst has no announcements.
-define(OVERFLOW, 100).
%% The broadcast tree repairs a lost batch within this time.
-define(OVERDUE_MS, 1000).
%% Longer than gossip is behind on a slow line.
-define(EXPIRY_MS, 30000).
%% How often unconfirmed changes are checked.
-define(CHECK_MS, 500).
%% Bounds the memory while gossip is stuck and channels are not.
-define(MAX_UNCONFIRMED, 65536).

%%%===================================================================
%%% The sender
%%%===================================================================

%% @doc Returns the state for the receivers with this registered name. It announces `InRow' changes
%% at once, and then 1,000 a second.
-spec new(Name :: atom(), InRow :: pos_integer()) -> announcer().
new(Name, InRow) ->
    #announcer{name = Name, size = InRow, empty_at = barrel_p2p_time:now_ms()}.

%% @doc Counts changes, and returns whether they may be announced.
-spec reserve(Now :: integer(), Count :: non_neg_integer(), announcer()) -> {announce | omit, announcer()}.
reserve(Now, Count, #announcer{size = Size, empty_at = EmptyAt} = Announcer) ->
    Level = max(0, EmptyAt - Now) + Count,
    Counted = Announcer#announcer{empty_at = Now + min(Level, Size + ?OVERFLOW)},
    case Level =< Size of
        true -> check_node(Now, Counted);
        false -> {omit, Counted}
    end.

%% Reading the settings takes a call to `init', so the changes of one millisecond share it.
check_node(Now, #announcer{keeps_channels = {Now, KeepsChannels}} = Announcer) ->
    %% other nodes must not show the entries of a draining node
    case KeepsChannels andalso not barrel_p2p_lifecycle:is_draining() of
        true -> {announce, Announcer};
        false -> {omit, Announcer}
    end;
check_node(Now, Announcer) ->
    check_node(Now, Announcer#announcer{keeps_channels = {Now, keeps_channels()}}).

keeps_channels() ->
    barrel_p2p_config:get(dist_gc_min_age_ms) =:= infinity orelse
        not barrel_p2p_dist_gc:closes_idle().

%% @doc Announces changes. Encode the terms of users, so that their atoms count towards
%% `max_remote_atoms'.
-spec send(Changes :: [tuple()], announcer()) -> ok.
send(Changes, #announcer{name = Name}) ->
    Message = {announce, self(), Changes},
    lists:foreach(fun(Node) -> send_to(Name, Node, Message) end, nodes()).

%% @doc Sends a message if the channel to the node is open and has room. Never blocks.
-spec send_to(Name :: atom(), node(), Message :: term()) -> ok.
send_to(Name, Node, Message) ->
    _ = erlang:send({Name, Node}, Message, [noconnect, nosuspend]),
    ok.

%%%===================================================================
%%% The receiver
%%%===================================================================

%% @doc Whether another unconfirmed change may be added.
-spec has_room(Unconfirmed :: map()) -> boolean().
has_room(Unconfirmed) ->
    map_size(Unconfirmed) < ?MAX_UNCONFIRMED.

%% @doc Whether gossip should have brought a change that was announced at `Since'.
-spec is_overdue(Now :: integer(), Since :: integer()) -> boolean().
is_overdue(Now, Since) ->
    Now - Since >= ?OVERDUE_MS.

%% @doc Whether gossip is no longer expected to bring that change.
-spec is_expired(Now :: integer(), Since :: integer()) -> boolean().
is_expired(Now, Since) ->
    Now - Since >= ?EXPIRY_MS.

%% @doc Starts a timer unless one runs. The caller then receives `{timeout, Timer, announced}'.
-spec schedule_check(Running :: reference() | undefined) -> Timer :: reference().
schedule_check(undefined) -> erlang:start_timer(?CHECK_MS, self(), announced);
schedule_check(Running) -> Running.
