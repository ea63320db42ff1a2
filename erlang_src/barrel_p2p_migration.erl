%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Moves this node's end of what connects it with another node to another address or port.
%%%
%%% Channels of distribution, monitors, links and streams notice nothing (RFC 9000 section 9).
%%% Nothing leaves the old address before the peer has answered at the new one. A node moves
%%% whether it has dialled the other or not.
-module(barrel_p2p_migration).

%% API
-export([migrate_peer/2]).

-export_type([options/0, error/0]).

-type options() :: #{
    %% milliseconds, an hour at most; 5000
    timeout => pos_integer(),
    %% where to move to; port 0 is any. Without it, another port at the address of the endpoint
    local => barrel_p2p_discovery:address()
}.
-type error() ::
    not_connected
    %% the peer was not reached from there, or did not reach it
    | timeout
    %% `migration_enabled' is false here
    | migration_disabled
    %% it is false there, or the version of the peer is older
    | peer_migration_disabled
    %% there is no such address here, or the port is taken
    | {bind, Cause :: binary()}.

-define(TIMEOUT_MS, 5000).
-define(MAX_TIMEOUT_MS, 3600000).
%% The result comes when the time is over at the latest; later only when the endpoint has closed.
-define(MARGIN_MS, 1000).

%% @doc Moves, and answers when the peer has followed. After an error there is a link that stayed where it was.
%% Options that are none raise `badarg'.
-spec migrate_peer(node(), options()) -> ok | {error, error()}.
migrate_peer(Node, Options) ->
    #{timeout := Timeout, local := Local} = checked(Node, Options),
    Migrate = fun(Handle, Tag) ->
        barrel_p2p_nif:node_migrate(Handle, Tag, atom_to_binary(Node), Local, Timeout)
    end,
    case barrel_p2p_endpoint:ask(Migrate, Timeout + ?MARGIN_MS) of
        {ok, {migrated, _, Result}} -> Result;
        {error, closed} -> {error, not_connected};
        {error, timeout} = Error -> Error
    end.

checked(Node, Options) ->
    Default = #{timeout => ?TIMEOUT_MS, local => undefined},
    case is_atom(Node) andalso is_map(Options) andalso maps:merge(Default, Options) of
        #{timeout := Timeout, local := Local} = All when
            map_size(All) =:= map_size(Default), is_integer(Timeout), Timeout > 0, Timeout =< ?MAX_TIMEOUT_MS
        ->
            is_address(Local) orelse error(badarg, [Node, Options]),
            All;
        _ ->
            error(badarg, [Node, Options])
    end.

is_address(undefined) -> true;
is_address({Ip, Port}) -> inet:is_ip_address(Ip) andalso is_integer(Port) andalso Port >= 0 andalso Port =< 65535;
is_address(_) -> false.
