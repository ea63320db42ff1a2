#!/usr/bin/env escript
%%! -noinput +S 1 +Q 1024 +sbwt none +sbwtdcpu none +sbwtdio none -kernel logger_level none
%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% download.escript URL FILE: prints the cause and exits with 1 if the download fails. It uses OTP's client, because
%%% the usual images for Erlang and Elixir have neither curl nor wget. Like them it reads https_proxy, http_proxy,
%%% no_proxy and SSL_CERT_FILE.
%%%
%%% The caller must check the checksum of the file: a system without CA certificates, such as a slim
%%% image, does not verify the server.

%% Where a firewall drops the packets, the build from source starts after this time.
-define(CONNECT_MS, 15000).
-define(SILENCE_MS, 60000).
%% An archive has a few megabytes.
-define(MAX_BYTES, (128 bsl 20)).
-define(MAX_REDIRECTS, 5).
%% The pauses before each further attempt, after a failure that may pass.
-define(PAUSES_MS, [500, 2000]).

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

download(Given, File) ->
    start(inets),
    start(ssl),
    {Url, Login} = split_login(Given),
    Logins = #{origin(Url) => Login},
    write(File, fetch_with_retries(Url, Logins, ?PAUSES_MS)).

fetch_with_retries(Url, Logins, Pauses) ->
    case {fetch(Url, Logins, ?MAX_REDIRECTS), Pauses} of
        {{ok, Bytes}, _} ->
            Bytes;
        {{transient, Cause}, []} ->
            throw(Cause);
        {{transient, _}, [Pause | Later]} ->
            timer:sleep(Pause),
            fetch_with_retries(Url, Logins, Later)
    end.

%% Follows redirects itself, because the login, the proxy and the options for TLS depend on the host.
fetch(Url, Logins, Redirects) ->
    case request(Url, Logins) of
        {redirect, _} when Redirects =:= 0 -> throw("too many redirects");
        {redirect, Location} -> fetch(uri_string:resolve(Location, Url), Logins, Redirects - 1);
        Result -> Result
    end.

%% Each request has its own client, because the proxy of a client cannot be unset.
request(Url, Logins) ->
    {Scheme, Host, _Port} = Origin = origin(Url),
    Login = maps:get(Origin, Logins, none),
    {Proxy, ProxyLogin} = proxy_options(Scheme, Host),
    Tls = tls(Scheme, Host, Login),
    Options = [{autoredirect, false}, {connect_timeout, ?CONNECT_MS}, {ssl, Tls} | ProxyLogin],
    {ok, _} = inets:start(httpc, [{profile, download}]),
    ok = httpc:set_options([{ipfamily, inet6fb4} | Proxy], download),
    Delivery = [{sync, false}, {stream, self}],
    try httpc:request(get, {Url, login_headers(Login)}, Options, Delivery, download) of
        {ok, Request} -> collect(Request, [], 0);
        {error, Reason} -> throw(describe(Reason))
    after
        inets:stop(httpc, download)
    end.

origin(Url) ->
    case is_list(Url) andalso uri_string:parse(Url) of
        #{scheme := Scheme, host := Host} = Parts ->
            {string:lowercase(Scheme), string:lowercase(Host), maps:get(port, Parts, undefined)};
        _ ->
            throw("the address is no URL")
    end.

%% Returns the URL without its login, and `{User, Password}' as lists of bytes, or `none'.
split_login(Url) ->
    Bytes = unicode:characters_to_binary(Url, unicode, file:native_name_encoding()),
    case re:run(Bytes, "^([^/]*//)([^/:]*):?([^/]*)@(.*)$", [{capture, all_but_first, list}]) of
        {match, [Start, User, Password, Rest]} -> {Start ++ Rest, {unquote(User), unquote(Password)}};
        nomatch -> {Url, none}
    end.

%% As in curl, a `%' that begins no escape stands for itself.
unquote([$%, High, Low | Rest]) ->
    try binary:decode_hex(<<High, Low>>) of
        <<Byte>> -> [Byte | unquote(Rest)]
    catch
        error:badarg -> [$% | unquote([High, Low | Rest])]
    end;
unquote([Byte | Rest]) ->
    [Byte | unquote(Rest)];
unquote([]) ->
    [].

login_headers(none) ->
    [];
login_headers({User, Password}) ->
    [{"authorization", "Basic " ++ base64:encode_to_string(User ++ ":" ++ Password)}].

start(Application) ->
    case application:ensure_all_started(Application) of
        {ok, _} -> ok;
        {error, _} -> throw(["this Erlang lacks the application ", atom_to_list(Application)])
    end.

tls("https", Host, Login) ->
    case authorities(getenv(["SSL_CERT_FILE", "HEX_CACERTS_PATH"])) of
        [] when Login =:= none ->
            [{verify, verify_none}];
        [] ->
            throw(
                "the password is not sent, because this system has no CA certificates to verify "
                "the mirror (install ca-certificates, or set SSL_CERT_FILE)"
            );
        Trusted ->
            verified_tls(Host, Trusted)
    end;
tls(_Scheme, _Host, _Login) ->
    [{verify, verify_peer}, {cacerts, []}].

verified_tls(Host, Trusted) ->
    %% OTP 25 would compare an IP address with the names of the certificate, so verify/3 checks the host in its place.
    {Reference, Indication} =
        case inet:parse_strict_address(Host) of
            {ok, Ip} -> {{ip, Ip}, disable};
            {error, _} -> {{dns_id, Host}, Host}
        end,
    [
        {verify, verify_peer},
        {depth, 10},
        {cacerts, Trusted},
        {server_name_indication, Indication},
        {customize_hostname_check, host_rules()},
        {reuse_sessions, false},
        {verify_fun, {fun(Certificate, Event, State) -> verify(Certificate, Event, State) end, {Reference, Trusted}}}
    ].

host_rules() ->
    [{match_fun, public_key:pkix_verify_hostname_match_fun(https)}].

verify(Certificate, valid_peer, {Reference, _} = State) ->
    case public_key:pkix_verify_hostname(Certificate, [Reference], host_rules()) of
        true -> {valid, State};
        false -> {fail, {bad_cert, hostname_check_failed}}
    end;
%% A small mirror is often its own authority. The validation checks the dates.
verify(Certificate, {bad_cert, selfsigned_peer} = Reason, {_, Trusted} = State) ->
    Own = [Der || Der <- Trusted, is_encoding_of(Der, Certificate)],
    case [public_key:pkix_path_validation(Der, [Der], []) || Der <- Own] of
        [{ok, _} | _] -> verify(Certificate, valid_peer, State);
        [{error, Invalid} | _] -> {fail, Invalid};
        [] -> {fail, Reason}
    end;
verify(_Certificate, {bad_cert, _} = Reason, _State) ->
    {fail, Reason};
verify(_Certificate, {extension, _}, State) ->
    {unknown, State};
verify(_Certificate, valid, State) ->
    {valid, State}.

is_encoding_of(Der, Certificate) ->
    try
        public_key:pkix_decode_cert(Der, otp) =:= Certificate
    catch
        _:_ -> false
    end.

authorities([File | _]) ->
    case file:read_file(File) of
        {ok, Pem} ->
            case [Der || {'Certificate', Der, _} <- public_key:pem_decode(Pem)] of
                [] -> throw([File, " has no certificate in PEM format"]);
                Trusted -> Trusted
            end;
        {error, Reason} ->
            throw([filename:absname(File), ": ", file:format_error(Reason)])
    end;
authorities([]) ->
    try
        public_key:cacerts_get()
    catch
        error:_ -> []
    end.

%% Returns the options of the client, and those of the request.
proxy_options(Scheme, Host) ->
    Proxies = getenv([Scheme ++ "_proxy", string:uppercase(Scheme) ++ "_PROXY"]),
    case Proxies =:= [] orelse is_exempt(Host) of
        true -> {[], []};
        false -> parse_proxy(hd(Proxies))
    end.

%% httpc uses the option `proxy' for both schemes.
parse_proxy(Given) ->
    Authority = lists:last(string:split(Given, "://")),
    {Url, Login} = split_login("//" ++ Authority),
    case uri_string:parse(Url) of
        #{host := Host} = Parts ->
            Address = {Host, maps:get(port, Parts, 80)},
            {[{proxy, {Address, []}}], [{proxy_auth, Login} || Login =/= none]};
        _ ->
            throw("the proxy in https_proxy or http_proxy is no URL")
    end.

is_exempt(Host) ->
    Lists = lists:join(",", getenv(["no_proxy", "NO_PROXY"])),
    Entries = string:lexemes(string:lowercase(lists:append(Lists)), ", "),
    lists:any(fun(Entry) -> covers(Entry, Host) end, Entries).

covers("*", _Host) ->
    true;
covers(Entry, Host) ->
    case inet:parse_strict_address(Host) of
        {ok, Ip} -> covers_address(string:split(Entry, "/"), to_bits(Ip));
        {error, _} -> lists:suffix(to_domain(Entry), to_domain(Host))
    end.

to_domain(Name) ->
    "." ++ string:trim(Name, both, "*.").

covers_address([Address], Bits) ->
    covers_address([Address, integer_to_list(bit_size(Bits))], Bits);
covers_address([Network, Length], Bits) ->
    case {inet:parse_strict_address(Network), string:to_integer(Length)} of
        {{ok, Ip}, {Size, ""}} when Size >= 0, Size =< bit_size(Bits) ->
            Other = to_bits(Ip),
            bit_size(Other) =:= bit_size(Bits) andalso <<Other:Size/bits>> =:= <<Bits:Size/bits>>;
        _ ->
            false
    end.

to_bits({A, B, C, D}) -> <<A, B, C, D>>;
to_bits(Ipv6) -> <<<<Group:16>> || Group <- tuple_to_list(Ipv6)>>.

getenv(Names) ->
    [Value || Name <- Names, [_ | _] = Value <- [os:getenv(Name)]].

collect(_Request, _Parts, Size) when Size > ?MAX_BYTES ->
    throw("the file is too large");
collect(Request, Parts, Size) ->
    receive
        {http, {Request, stream_start, _}} -> collect(Request, Parts, Size);
        {http, {Request, stream, Part}} -> collect(Request, [Parts, Part], Size + byte_size(Part));
        {http, {Request, stream_end, _}} -> {ok, Parts};
        {http, {Request, {{_, Status, _}, Headers, _}}} -> handle_status(Status, lists:keyfind("location", 1, Headers));
        {http, {Request, {error, Reason}}} -> handle_error(Reason)
    after ?SILENCE_MS ->
        throw("the server does not answer")
    end.

handle_status(Status, {_, Location}) when Status div 100 =:= 3 ->
    {redirect, Location};
handle_status(Status, _Location) ->
    Cause = ["HTTP status ", integer_to_list(Status)],
    case lists:member(Status, [408, 429, 500, 502, 503, 504]) of
        true -> {transient, Cause};
        false -> throw(Cause)
    end.

%% A connection that broke is tried again. Without a network, the build from source starts at once.
handle_error({failed_connect, _} = Reason) -> throw(describe(Reason));
handle_error(Reason) -> {transient, describe(Reason)}.

write(File, Bytes) ->
    case file:write_file(File, Bytes) of
        ok -> ok;
        {error, Reason} -> throw([File, ": ", file:format_error(Reason)])
    end.

%% There is one cause for IPv6 and one for IPv4. A host often has an address in only one of them.
describe({failed_connect, Attempts}) ->
    Causes = lists:usort([Why || {_, _, Why} <- Attempts]),
    lists:join(", ", [describe(Why) || Why <- Causes, Why =/= nxdomain orelse Causes =:= [nxdomain]]);
describe({tls_alert, {Alert, Text}}) ->
    case string:find(Text, "hostname_check_failed") of
        nomatch when Alert =:= unknown_ca; Alert =:= bad_certificate -> ["TLS: ", atom_to_list(Alert), " (SSL_CERT_FILE can name a private CA)"];
        nomatch -> ["TLS: ", atom_to_list(Alert)];
        _ -> "TLS: the certificate is for another host"
    end;
describe(Reason) ->
    io_lib:format("~0tP", [Reason, 12]).
