%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The `httpd' module of the live page: checks each request, and serves the files in `priv/page'.
%%%
%%% The path `/live' is the data of the page, see {@link barrel_p2p_page_viewer}. Requests for other paths go on to the next
%%% module unchecked. Runs in the `httpd' process of the connection.
-module(barrel_p2p_page).

-include_lib("inets/include/httpd.hrl").

%% API
-export([httpd_modules/0, check/1]).
%% httpd callback
-export([do/1]).

-export_type([request/0, refusal/0]).

-type request() :: #{
    method := string(),
    path := string(),
    %% with names in lower case
    headers := [{string(), string()}],
    %% the addresses of both ends of the connection
    ends := [inet:ip_address() | unknown]
}.
-type refusal() :: not_loopback | foreign_host | method | foreign_site.

-define(DATA_PATH, "/live").
-define(SCRIPT, "text/javascript; charset=utf-8").
-define(FILES, #{
    "/" => {"index.html", "text/html; charset=utf-8"},
    "/page.css" => {"page.css", "text/css; charset=utf-8"},
    "/icon.svg" => {"icon.svg", "image/svg+xml"},
    "/page.js" => {"page.js", ?SCRIPT},
    "/graph.js" => {"graph.js", ?SCRIPT},
    "/tables.js" => {"tables.js", ?SCRIPT},
    "/text.js" => {"text.js", ?SCRIPT}
}).
%% With trusted types required and none allowed, the browser refuses to parse any string of a script as HTML.
-define(HEADERS, [
    {"content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"},
    {"x-content-type-options", "nosniff"},
    {"cross-origin-resource-policy", "same-origin"},
    {"referrer-policy", "no-referrer"},
    {"cache-control", "no-store"}
]).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns this module if `live_page' is on. Logs a warning if the other settings let no browser reach the page.
-spec httpd_modules() -> [module()].
httpd_modules() ->
    case barrel_p2p_config:get(live_page) of
        true ->
            warn_if_unreachable(barrel_p2p_config:get(metrics_port), barrel_p2p_config:get(metrics_ip)),
            [?MODULE];
        false ->
            []
    end.

%% @doc Decides whether a request for the page or its data is served.
%%
%% Both ends must be loopback addresses: the proxy of a service mesh connects from loopback to the outer address.
%% `Host' must name loopback, because a web site can point its own DNS name at 127.0.0.1. Its port is free, for tunnels.
%% Another site may link to the page, but may not request the data, which would use up the viewers.
-spec check(request()) -> ok | {error, refusal()}.
check(#{method := Method, path := Path, headers := Headers, ends := Ends}) ->
    Sites = proplists:get_all_values("sec-fetch-site", Headers),
    Checks = [
        {not_loopback, lists:all(fun is_loopback/1, Ends)},
        {foreign_host, names_loopback(proplists:get_all_values("host", Headers))},
        {method, Method =:= "GET"},
        {foreign_site, Path =/= ?DATA_PATH orelse Sites -- ["same-origin", "none"] =:= []}
    ],
    case lists:keyfind(false, 2, Checks) of
        false -> ok;
        {Refusal, false} -> {error, Refusal}
    end.

%%%===================================================================
%%% httpd callback
%%%===================================================================

%% @private
-spec do(#mod{}) -> {proceed | break, list()} | done.
do(#mod{request_uri = Uri, method = Method, parsed_header = Headers, socket = Socket, data = Data}) ->
    case hd(string:split(Uri, "?")) of
        Path when Path =:= ?DATA_PATH; is_map_key(Path, ?FILES) ->
            Ends = [address(inet:peername(Socket)), address(inet:sockname(Socket))],
            case check(#{method => Method, path => Path, headers => Headers, ends => Ends}) of
                ok -> serve(Path, Socket);
                {error, Refusal} -> refuse(Refusal)
            end;
        _ ->
            {proceed, Data}
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

warn_if_unreachable(undefined, _Ip) ->
    warn(#{reason => <<"metrics_port is not set">>, remedy => <<"set metrics_port, for example to 9101">>});
warn_if_unreachable(_Port, Ip) ->
    case lists:member(Ip, [any, {0, 0, 0, 0}, {0, 0, 0, 0, 0, 0, 0, 0}]) orelse is_loopback(Ip) of
        true -> ok;
        false -> warn(#{reason => <<"metrics_ip does not include loopback">>, remedy => <<"set metrics_ip to any">>})
    end.

warn(Fields) ->
    barrel_p2p_log:report(warning, "live_page is on, but the page cannot be opened", Fields).

address({ok, {Ip, _Port}}) -> Ip;
address({error, _}) -> unknown.

is_loopback({127, _, _, _}) -> true;
is_loopback({0, 0, 0, 0, 0, 0, 0, 1}) -> true;
is_loopback({0, 0, 0, 0, 0, 16#FFFF, High, _}) -> High bsr 8 =:= 127;
is_loopback(_) -> false.

names_loopback([Host]) ->
    Pattern = "^(?:localhost|127(?:\\.[0-9]{1,3}){3}|\\[::1\\])(?::[0-9]{1,5})?\\z",
    re:run(Host, Pattern, [caseless, {capture, none}]) =:= match;
names_loopback(_) ->
    false.

serve(?DATA_PATH, Socket) ->
    case barrel_p2p_page_viewer:run(Socket, ?HEADERS) of
        ok -> done;
        {error, {full, Max}} -> respond_text(503, io_lib:format("The page has ~b viewers already. Close one of them.", [Max]))
    end;
serve(Path, _Socket) ->
    {Name, Type} = maps:get(Path, ?FILES),
    case file:read_file(filename:join([barrel_p2p_native:priv_dir(), "page", Name])) of
        {ok, Bytes} ->
            respond(200, [{content_type, Type}], Bytes);
        {error, Reason} ->
            respond_text(500, ["Cannot read priv/page/", Name, " of barrel_p2p: ", file:format_error(Reason), ". Install that directory."])
    end.

refuse(not_loopback) -> respond_text(403, "This page is served on loopback only. From another machine, use a tunnel such as ssh -L.");
refuse(foreign_host) -> respond_text(403, "Open this page as localhost, 127.0.0.1 or [::1].");
refuse(foreign_site) -> respond_text(403, "Another site may not request this data. Open the page itself.");
refuse(method) -> respond_text(405, [{"allow", "GET"}], "This page accepts GET only.").

respond_text(Code, Text) ->
    respond_text(Code, [], Text).

respond_text(Code, Headers, Text) ->
    respond(Code, [{content_type, "text/plain; charset=utf-8"} | Headers], iolist_to_binary([Text, "\n"])).

respond(Code, Headers, Body) ->
    Head = [{code, Code}, {content_length, integer_to_list(byte_size(Body))} | Headers] ++ ?HEADERS,
    {break, [{response, {response, Head, [Body]}}]}.
