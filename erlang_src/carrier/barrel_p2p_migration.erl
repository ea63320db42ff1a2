%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Moves this node's end of a link to another address or port (RFC 9000 section 9).
%%%
%%% Channels, streams, monitors and process links are not affected. Traffic stays on the old path until the peer has
%%% replied on the new one. Both the initiator and the acceptor of a link can move.
-module(barrel_p2p_migration).

%% API
-export([migrate_peer/2]).

-export_type([options/0, error/0]).

-type options() :: barrel_p2p:migration_options().
-type error() :: barrel_p2p:migration_error().

-define(TIMEOUT_MS, 5000).
-define(MAX_TIMEOUT_MS, 3600000).
%% Rust replies within the timeout unless the endpoint closes. This margin covers the delivery of the reply.
-define(MARGIN_MS, 1000).

%% @doc Moves the links to `Node' and returns when the peer uses the new path. After an error at least one link is still
%% on its old path. Raises `badarg' for invalid options.
-spec migrate_peer(node(), options()) -> ok | {error, error()}.
migrate_peer(Node, Options) ->
    #{timeout := Timeout, local := Local} = validate_options(Node, Options),
    case await_awake(barrel_p2p_dist_ctrl:find(Node), Timeout) of
        ok -> migrate(Node, Local, Timeout);
        {error, _} = Error -> Error
    end.

%% A sleeping channel has no link to move.
await_awake({ok, #{node := Node, state := State}}, Timeout) when State =/= awake ->
    try barrel_p2p_remote:call(Node, erlang, node, [], Timeout) of
        _ -> ok
    catch
        error:{erpc, timeout} -> {error, timeout};
        error:{erpc, _} -> {error, not_connected}
    end;
await_awake(_Channel, _Timeout) ->
    ok.

migrate(Node, Local, Timeout) ->
    Migrate = fun(Handle, Tag) ->
        barrel_p2p_nif:node_migrate(Handle, Tag, atom_to_binary(Node), Local, Timeout)
    end,
    case barrel_p2p_endpoint:request(Migrate, Timeout + ?MARGIN_MS) of
        {ok, {migrated, _, Result}} -> Result;
        {error, closed} -> {error, not_connected};
        {error, timeout} = Error -> Error
    end.

validate_options(Node, Options) ->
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
