%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Serves `/metrics' and `/ready' on `metrics_port' with OTP's `httpd'.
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

-define(PLAIN, "text/plain; charset=utf-8").
-define(TYPE, "text/plain; version=0.0.4; charset=utf-8").

%% @doc Starts the server. If that fails, logs a warning and returns `ignore': the node works without it.
-spec start_link() -> {ok, pid()} | ignore.
start_link() ->
    Page = barrel_p2p_page:httpd_modules(),
    case barrel_p2p_config:get(metrics_port) of
        undefined -> ignore;
        Port -> start_link(Port, Page ++ [?MODULE])
    end.

start_link(Port, Modules) ->
    %% httpd requires these directories, but serves nothing from them
    Dir = filename:dirname(code:which(?MODULE)),
    Started =
        case application:ensure_all_started(inets) of
            {ok, _} ->
                inets:start(httpd, [
                    {port, Port},
                    {bind_address, barrel_p2p_config:get(metrics_ip)},
                    {ipfamily, family(barrel_p2p_config:get(metrics_ip))},
                    {server_name, "barrel_p2p"},
                    {server_root, Dir},
                    {document_root, Dir},
                    {modules, Modules}
                ], stand_alone);
            {error, _} = Error ->
                Error
        end,
    case Started of
        {ok, Pid} ->
            {ok, Pid};
        {error, Reason} ->
            barrel_p2p_log:report(warning, "there are no pages for metrics and readiness", #{
                metrics_port => Port,
                reason => Reason,
                remedy => <<"configure a free port, and have the application inets in the release">>
            }),
            ignore
    end.

%% @private
-spec do(#mod{}) -> {proceed, [{response, {response, list(), iodata()}}]}.
do(#mod{method = "GET", request_uri = "/metrics"}) ->
    Text = barrel_p2p_metrics:text(),
    respond(200, ?TYPE, Text);
do(#mod{method = Method, request_uri = "/ready"}) when Method =:= "GET"; Method =:= "HEAD" ->
    case barrel_p2p:ready() of
        ok ->
            respond(200, ?PLAIN, "ready\n");
        {error, Reasons} ->
            respond(503, ?PLAIN, [[barrel_p2p_ready:format_reason(Reason), "\n"] || Reason <- Reasons])
    end;
do(#mod{}) ->
    respond(404, ?PLAIN, "GET /metrics or /ready\n").

family(any) -> inet;
family(Ip) when tuple_size(Ip) =:= 4 -> inet;
family(_) -> inet6.

respond(Code, Type, Body) ->
    Head = [{code, Code}, {content_type, Type}, {content_length, integer_to_list(iolist_size(Body))}],
    {proceed, [{response, {response, Head, Body}}]}.
