#!/usr/bin/env escript
%%! -noinput +S 1 +sbwt none +sbwtdcpu none +sbwtdio none -kernel logger_level none
%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% download.escript URL FILE: prints the cause and exits with 1 if the download fails. It uses OTP's client, because
%%% the usual images for Erlang and Elixir have neither curl nor wget. Like them it reads https_proxy, http_proxy,
%%% no_proxy and SSL_CERT_FILE.

%% Where a firewall drops the packets, the build from source starts after this time.
-define(CONNECT_MS, 15000).
-define(SILENCE_MS, 60000).
%% An archive has a few megabytes.
-define(MAX_BYTES, (128 bsl 20)).

main([Url, File]) ->
    try
        download(Url, File)
    catch
        throw:Cause -> fail(Cause);
        error:Reason -> fail(io_lib:format("~0tP", [Reason, 12]))
    end.

fail(Cause) ->
    io:format("~ts~n", [Cause]),
    halt(1).

download(Url, File) ->
    start(inets),
    start(ssl),
    is_map(uri_string:parse(Url)) orelse throw("the address is no URL"),
    #{scheme := Scheme} = uri_string:parse(Url),
    ok = httpc:set_options([{ipfamily, inet6fb4}]),
    Options = [{connect_timeout, ?CONNECT_MS}, {ssl, tls(Scheme)} | use_proxy(Scheme)],
    case httpc:request(get, {Url, []}, Options, [{sync, false}, {stream, self}]) of
        {ok, Request} -> write(File, collect(Request, [], 0));
        {error, Reason} -> throw(describe(Reason))
    end.

start(Application) ->
    case application:ensure_all_started(Application) of
        {ok, _} -> ok;
        {error, _} -> throw(["this Erlang lacks the application ", atom_to_list(Application)])
    end.

tls(Scheme) ->
    [
        {verify, verify_peer},
        {depth, 10},
        {customize_hostname_check, [{match_fun, public_key:pkix_verify_hostname_match_fun(https)}]},
        authorities(Scheme, getenv(["SSL_CERT_FILE", "HEX_CACERTS_PATH"]))
    ].

authorities(_Scheme, [File | _]) ->
    {cacertfile, File};
authorities(Scheme, []) ->
    try
        {cacerts, public_key:cacerts_get()}
    catch
        error:_ when Scheme =:= "http" -> {cacerts, []};
        error:_ -> throw("this system has no CA certificates (Debian, Alpine: ca-certificates)")
    end.

%% Returns the options of the request.
use_proxy(Scheme) ->
    case getenv([Scheme ++ "_proxy", string:uppercase(Scheme) ++ "_PROXY"]) of
        [] ->
            [];
        [Given | _] ->
            #{host := Host} = Proxy = uri_string:parse("//" ++ lists:last(string:split(Given, "://"))),
            Direct = [exception(Name) || Names <- getenv(["no_proxy", "NO_PROXY"]), Name <- string:lexemes(Names, ", ")],
            Option = maps:get(Scheme, #{"http" => proxy, "https" => https_proxy}),
            ok = httpc:set_options([{Option, {{Host, maps:get(port, Proxy, 80)}, Direct}}]),
            case string:split(maps:get(userinfo, Proxy, ""), ":") of
                [User, Password] -> [{proxy_auth, {uri_string:unquote(User), uri_string:unquote(Password)}}];
                [_] -> []
            end
    end.

exception("." ++ _ = Domain) -> "*" ++ Domain;
exception(Host) -> Host.

getenv(Names) ->
    [Value || Name <- Names, [_ | _] = Value <- [os:getenv(Name)]].

collect(_Request, _Parts, Size) when Size > ?MAX_BYTES ->
    throw("the file is too large");
collect(Request, Parts, Size) ->
    receive
        {http, {Request, stream_start, _}} -> collect(Request, Parts, Size);
        {http, {Request, stream, Part}} -> collect(Request, [Parts, Part], Size + byte_size(Part));
        {http, {Request, stream_end, _}} -> Parts;
        {http, {Request, {{_, Status, _}, _, _}}} -> throw(["HTTP status ", integer_to_list(Status)]);
        {http, {Request, {error, Reason}}} -> throw(describe(Reason))
    after ?SILENCE_MS ->
        throw("the server does not answer")
    end.

write(File, Bytes) ->
    case file:write_file(File, Bytes) of
        ok -> ok;
        {error, Reason} -> throw([File, ": ", file:format_error(Reason)])
    end.

%% There is one cause for IPv6 and one for IPv4.
describe({failed_connect, Attempts}) -> lists:join(", ", lists:usort([describe(Why) || {_, _, Why} <- Attempts]));
describe({tls_alert, {Alert, _}}) -> ["TLS: ", atom_to_list(Alert)];
describe(Reason) -> io_lib:format("~0tP", [Reason, 12]).
