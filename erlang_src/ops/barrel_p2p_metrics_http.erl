%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Serves `/metrics' and `/ready' on `metrics_port' with {@link barrel_p2p_http}.
%%%
%%% The server binds to `metrics_ip'. The default is loopback, because the pages list members and have no
%%% authentication. Without `metrics_port' nothing is started. With `live_page' the same server also runs
%%% {@link barrel_p2p_page}.
-module(barrel_p2p_metrics_http).

-include_lib("inets/include/httpd.hrl").

%% API
-export([start_link/0]).
%% httpd callback
-export([do/1]).

-define(TYPE, "text/plain; version=0.0.4; charset=utf-8").
%% Scrapers and probes send a request in one packet. This leaves time for several retransmissions.
-define(TIMEOUT_MS, 5000).

%% @doc Starts the server. If that fails, logs a warning and returns `ignore': the node works without it.
-spec start_link() -> {ok, pid()} | ignore.
start_link() ->
    HasPage = barrel_p2p_page:is_enabled(),
    case barrel_p2p_config:get(metrics_port) of
        undefined -> ignore;
        Port -> start_link(barrel_p2p_config:get(metrics_ip), Port, fun(Request) -> route(Request, HasPage) end)
    end.

start_link(Ip, Port, Handler) ->
    case barrel_p2p_http:start_link(#{ip => Ip, port => Port, handler => Handler, timeout_ms => ?TIMEOUT_MS}) of
        {ok, Pid} ->
            {ok, Pid};
        {error, Reason} ->
            barrel_p2p_log:report(warning, "there are no pages for metrics and readiness", #{
                metrics_port => Port,
                reason => Reason,
                remedy => <<"configure a free metrics_port, and an address of this machine as metrics_ip">>
            }),
            ignore
    end.

%% @private Serves the same two paths as a module of an application's own `httpd'.
-spec do(#mod{}) -> {proceed, [{response, {response, list(), iodata()}}]}.
do(#mod{method = Method, request_uri = Uri}) ->
    {Status, Headers, Content} = respond(list_to_binary(Method), barrel_p2p_http_request:path(list_to_binary(Uri))),
    {value, {_, Type}, Others} = lists:keytake("content-type", 1, Headers),
    Head = [{code, Status}, {content_type, Type}, {content_length, integer_to_list(iolist_size(Content))} | Others],
    {proceed, [{response, {response, Head, [Content || Method =/= "HEAD"]}}]}.

route(#{method := Method, path := Path} = Request, HasPage) ->
    case HasPage andalso barrel_p2p_page:has_path(Path) of
        true -> barrel_p2p_page:respond(Request);
        false -> respond(Method, Path)
    end.

respond(_Method, Path) when Path =/= <<"/metrics">>, Path =/= <<"/ready">> ->
    barrel_p2p_http_connection:text(404, "GET /metrics or /ready\n");
respond(Method, _Path) when Method =/= <<"GET">>, Method =/= <<"HEAD">> ->
    {Status, Headers, Text} = barrel_p2p_http_connection:text(405, "This page accepts GET and HEAD only.\n"),
    {Status, [{"allow", "GET, HEAD"} | Headers], Text};
respond(_Method, <<"/metrics">>) ->
    {200, [{"content-type", ?TYPE}], barrel_p2p_metrics:text()};
respond(_Method, <<"/ready">>) ->
    case barrel_p2p:ready() of
        ok -> barrel_p2p_http_connection:text(200, "ready\n");
        {error, Reasons} -> barrel_p2p_http_connection:text(503, [[barrel_p2p_ready:format_reason(Reason), "\n"] || Reason <- Reasons])
    end.
