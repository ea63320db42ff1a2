%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Discovery from addresses in the configuration.
%%%
%%% The entries come from:
%%%
%%% <ul>
%%% <li>`{barrel_p2p_discovery_static, #{nodes => Entries}}' in `discovery_backends' (a property list works too);</li>
%%% <li>the entries of `contact_nodes' that have an address;</li>
%%% <li>`nodes' under `dist' in the environment of the application `quic', as in the published 0.1 API.</li>
%%% </ul>
%%%
%%% An entry is `{Node, {Host, Port}}', `{Node, Host, Port}' or `{Node, #{relay => {Host, Port}}}'. The last form is for
%%% a node behind a UDP relay or tunnel. The node still proves its own key through the relay.
-module(barrel_p2p_discovery_static).
-behaviour(barrel_p2p_discovery).

%% barrel_p2p_discovery
-export([lookup/2, lookup/3, list_nodes/1]).
%% Internal
-export([configured_nodes/1, load_settings/0]).

-spec lookup(node(), Host :: string()) -> barrel_p2p_discovery:answer().
lookup(Node, Host) ->
    lookup(Node, Host, #{opts => opts(), timeout_ms => 1, local => false}).

-spec lookup(node(), Host :: string(), barrel_p2p_discovery:context()) -> barrel_p2p_discovery:answer().
lookup(Node, _Host, #{opts := Opts}) ->
    case [Endpoint || {N, Endpoint} <- entries(Opts), N =:= Node] of
        [] -> {error, not_found};
        Endpoints -> {ok, Endpoints}
    end.

-spec list_nodes(Host :: string()) -> {ok, [{node(), inet:port_number()}]}.
list_nodes(_Host) ->
    configured_nodes(opts()).

%% @private The nodes of these options.
-spec configured_nodes(term()) -> {ok, [{node(), inet:port_number()}]}.
configured_nodes(Opts) ->
    {ok, [{Node, Port} || {Node, {_, Port}} <- entries(Opts)]}.

%% @private Reads the settings that need the application controller. That serves no call while the node
%% stops, when a handover may still need a lookup.
-spec load_settings() -> ok.
load_settings() ->
    _ = quic_dist(),
    ok.

entries(Opts) ->
    Given =
        case Opts of
            #{nodes := Nodes} -> Nodes;
            #{} -> [];
            _ when is_list(Opts) -> proplists:get_value(nodes, Opts, []);
            _ -> []
        end,
    [
        Entry
     || Raw <- Given ++ barrel_p2p_contacts:named() ++ quic_nodes(),
        {ok, Entry} <- [entry(Raw)]
    ].

entry({Node, {Host, Port}}) when is_atom(Node), is_integer(Port) -> {ok, {Node, {Host, Port}}};
entry({Node, #{relay := {Host, Port}}}) when is_atom(Node), is_integer(Port) -> {ok, {Node, {Host, Port}}};
entry({Node, Host, Port}) when is_atom(Node), is_integer(Port) -> {ok, {Node, {Host, Port}}};
entry(_) -> none.

%% Reads the environment of `quic', and also a key `quic' that was put under `barrel_p2p' by mistake.
quic_nodes() ->
    Own =
        case application:get_env(barrel_p2p, quic) of
            {ok, Quic} -> option(dist, Quic);
            undefined -> []
        end,
    [Node || Dist <- [Own, quic_dist()], Node <- option(nodes, Dist)].

quic_dist() ->
    case application:get_env(quic, dist) of
        {ok, Dist} -> Dist;
        undefined -> configured_quic_dist()
    end.

%% The application controller exposes an application's configuration only once that application is loaded. `quic' is
%% usually not installed, so a dummy specification is loaded, once per VM.
configured_quic_dist() ->
    Key = {?MODULE, quic_dist},
    case persistent_term:get(Key, undefined) of
        undefined ->
            Dist = load_quic_dist(code:where_is_file("quic.app")),
            persistent_term:put(Key, Dist),
            Dist;
        Dist ->
            Dist
    end.

load_quic_dist(non_existing) ->
    Description = {application, quic, [{vsn, ""}, {modules, []}, {registered, []}, {applications, []}]},
    case application:load(Description) of
        ok ->
            Dist = application:get_env(quic, dist, []),
            ok = application:unload(quic),
            Dist;
        {error, _} ->
            []
    end;
load_quic_dist(_File) ->
    _ = application:load(quic),
    application:get_env(quic, dist, []).

option(Key, Options) when is_list(Options) ->
    case lists:keyfind(Key, 1, Options) of
        {Key, Value} when is_list(Value) -> Value;
        _ -> []
    end;
option(_Key, _Options) ->
    [].

opts() ->
    case lists:keyfind(?MODULE, 1, [B || B <- barrel_p2p_config:get(discovery_backends), is_tuple(B)]) of
        {_, Opts} -> Opts;
        false -> #{}
    end.
