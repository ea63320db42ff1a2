%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The requests of the live page: checks each one, and serves the files in `priv/page'.
%%%
%%% The path `/live' is the data of the page, see {@link barrel_p2p_page_viewer}. Runs in the process of the
%%% connection, in this library's HTTP server or, with `BarrelP2P.Plug', in that of the application.
-module(barrel_p2p_page).

%% The terms of this folder:
%% - viewer: a browser that has the live page open.
%% - frame: one update that is sent to a viewer.

%% API
-export([is_enabled/0, has_path/1, respond/1, respond_mounted/2, fold_frames/3, check/1]).

-export_type([access/0, refusal/0]).

%% `details' also shows the keys, names and errors of the application.
-type access() :: summary | details.
-type mounted_request() :: #{method := binary(), path := binary(), headers := [{binary(), binary()}]}.
-type mounted_response() :: {100..599, [{string(), iodata()}], iodata() | {frames, Feed :: pid() | none}}.
-type refusal() :: not_loopback | foreign_host | method | foreign_site.

-define(DATA_PATH, <<"/live">>).
-define(SCRIPT, "text/javascript; charset=utf-8").
-define(FILES, #{
    <<"/">> => {"index.html", "text/html; charset=utf-8"},
    <<"/page.css">> => {"page.css", "text/css; charset=utf-8"},
    <<"/icon.svg">> => {"icon.svg", "image/svg+xml"},
    <<"/page.js">> => {"page.js", ?SCRIPT},
    <<"/graph.js">> => {"graph.js", ?SCRIPT},
    <<"/health.js">> => {"health.js", ?SCRIPT},
    <<"/tables.js">> => {"tables.js", ?SCRIPT},
    <<"/text.js">> => {"text.js", ?SCRIPT}
}).
%% With trusted types required and none allowed, the browser refuses to parse any string of a script as HTML.
-define(HEADERS, [
    {"content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"},
    {"x-content-type-options", "nosniff"},
    {"cross-origin-resource-policy", "same-origin"},
    {"referrer-policy", "no-referrer"},
    {"cache-control", "no-store, no-transform"}
]).
%% nginx would otherwise collect the frames.
-define(DATA_HEADERS, [{"content-type", "application/x-ndjson"}, {"x-accel-buffering", "no"} | ?HEADERS]).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns whether `live_page' is on. Logs a warning if the other settings let no browser reach the page.
-spec is_enabled() -> boolean().
is_enabled() ->
    IsOn = barrel_p2p_config:get(live_page),
    _ = IsOn andalso warn_if_unreachable(barrel_p2p_config:get(metrics_port), barrel_p2p_config:get(metrics_ip)),
    IsOn.

%% @doc Returns whether a path belongs to the page.
-spec has_path(binary()) -> boolean().
has_path(Path) ->
    Path =:= ?DATA_PATH orelse is_map_key(Path, ?FILES).

%% @doc Answers a request for a path of the page.
-spec respond(barrel_p2p_http:request()) -> barrel_p2p_http:response().
respond(#{method := Method, path := Path} = Request) ->
    case check(Request) of
        %% Every local user can read this page, and only the user of the node can run `doctor'.
        ok -> bind_to_socket(serve(Method, Path, summary));
        {error, Refusal} -> refuse(Refusal)
    end.

%% @doc Answers a request that the application has authenticated. The path is relative to the page.
%%
%% With the body `{frames, Feed}', the caller has become a viewer, and must run {@link fold_frames/3}.
%% `{frames, none}' is the empty body of a HEAD request.
-spec respond_mounted(mounted_request(), access()) -> mounted_response().
respond_mounted(#{method := Method, path := Path} = Request, Access) ->
    case {has_path(Path), find_refusal(list_common_checks(Request))} of
        {false, _} -> respond_text(404, "The live page has no such file.");
        {true, ok} -> serve(Method, Path, Access);
        {true, {error, Refusal}} -> refuse(Refusal)
    end.

%% @doc Passes each chunk of the body `{frames, Feed}' to a function, until that halts or the application stops.
-spec fold_frames(fun((Frame :: binary(), Acc) -> {cont | halt, Acc}), Acc, Feed :: pid()) -> Acc.
fold_frames(Fun, Initial, Feed) ->
    barrel_p2p_page_viewer:fold(Fun, Initial, Feed).

%% @doc Decides whether a request for the page or its data is served.
%%
%% Both ends must be loopback addresses: the proxy of a service mesh connects from loopback to the outer address.
%% `Host' must name loopback, because a web site can point its own DNS name at 127.0.0.1. Its port is free, for tunnels.
%% Another site may link to the page, but may not request the data, which would use up the viewers.
-spec check(barrel_p2p_http:request()) -> ok | {error, refusal()}.
check(#{headers := Headers, ends := Ends} = Request) ->
    Local = [
        {not_loopback, lists:all(fun is_loopback/1, Ends)},
        {foreign_host, names_loopback(proplists:get_all_values(<<"host">>, Headers))}
    ],
    find_refusal(Local ++ list_common_checks(Request)).

%%%===================================================================
%%% Internal
%%%===================================================================

list_common_checks(#{method := Method, path := Path, headers := Headers}) ->
    Sites = proplists:get_all_values(<<"sec-fetch-site">>, Headers),
    [
        {method, Method =:= <<"GET">> orelse Method =:= <<"HEAD">>},
        {foreign_site, Path =/= ?DATA_PATH orelse Sites -- [<<"same-origin">>, <<"none">>] =:= []}
    ].

find_refusal(Checks) ->
    case lists:keyfind(false, 2, Checks) of
        false -> ok;
        {Refusal, false} -> {error, Refusal}
    end.

warn_if_unreachable(undefined, _Ip) ->
    warn(#{reason => <<"metrics_port is not set">>, remedy => <<"set metrics_port, for example to 9101">>});
warn_if_unreachable(_Port, Ip) ->
    case lists:member(Ip, [any, {0, 0, 0, 0}, {0, 0, 0, 0, 0, 0, 0, 0}]) orelse is_loopback(Ip) of
        true -> ok;
        false -> warn(#{reason => <<"metrics_ip does not include loopback">>, remedy => <<"set metrics_ip to any">>})
    end.

warn(Fields) ->
    barrel_p2p_log:report(warning, "live_page is on, but the page cannot be opened", Fields).

is_loopback({127, _, _, _}) -> true;
is_loopback({0, 0, 0, 0, 0, 0, 0, 1}) -> true;
is_loopback({0, 0, 0, 0, 0, 16#FFFF, High, _}) -> High bsr 8 =:= 127;
is_loopback(_) -> false.

names_loopback([Host]) ->
    Pattern = "^(?:localhost|127(?:\\.[0-9]{1,3}){3}|\\[::1\\])(?::[0-9]{1,5})?\\z",
    re:run(Host, Pattern, [caseless, {capture, none}]) =:= match;
names_loopback(_) ->
    false.

bind_to_socket({Code, Headers, {frames, none}}) ->
    {Code, Headers, {stream, fun(_Socket) -> ok end}};
bind_to_socket({Code, Headers, {frames, Feed}}) ->
    {Code, Headers, {stream, fun(Socket) -> barrel_p2p_page_viewer:run(Socket, Feed) end}};
bind_to_socket(Response) ->
    Response.

%% HEAD takes no viewer's place.
serve(<<"HEAD">>, ?DATA_PATH, _Access) ->
    {200, ?DATA_HEADERS, {frames, none}};
serve(<<"GET">>, ?DATA_PATH, Access) ->
    case barrel_p2p_page_feed:join(Access) of
        {ok, Feed} ->
            {200, ?DATA_HEADERS, {frames, Feed}};
        {error, {full, Max}} ->
            respond_text(503, io_lib:format("The page has ~b viewers already. Close one of them.", [Max]));
        {error, not_started} ->
            respond_text(503, "The application barrel_p2p does not run on this node.")
    end;
serve(_Method, Path, _Access) ->
    {Name, Type} = maps:get(Path, ?FILES),
    case file:read_file(filename:join([barrel_p2p_native:priv_dir(), "page", Name])) of
        {ok, Bytes} ->
            {200, [{"content-type", Type} | ?HEADERS], Bytes};
        {error, Reason} ->
            respond_text(500, ["Cannot read priv/page/", Name, " of barrel_p2p: ", file:format_error(Reason), ". Install that directory."])
    end.

refuse(not_loopback) -> respond_text(403, "This page is served on loopback only. From another machine, use a tunnel such as ssh -L.");
refuse(foreign_host) -> respond_text(403, "Open this page as localhost, 127.0.0.1 or [::1].");
refuse(foreign_site) -> respond_text(403, "Another site may not request this data. Open the page itself.");
refuse(method) -> respond_text(405, [{"allow", "GET, HEAD"}], "This page accepts GET and HEAD only.").

respond_text(Code, Text) ->
    respond_text(Code, [], Text).

respond_text(Code, Headers, Text) ->
    {Code, [{"content-type", "text/plain; charset=utf-8"} | Headers] ++ ?HEADERS, [Text, "\n"]}.
