%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The download of a published library, from a server of the case on loopback. The PATH has no Rust, so a build
%%% from source shows as the message about cargo. `make foreign' downloads the real library, also with mix.
-module(download_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, suite/0, init_per_testcase/2]).
%% Cases
-export([
    a_git_dependency_downloads_once_for_all_projects/1,
    a_wrong_checksum_is_an_error/1,
    nothing_is_requested_unless_a_library_fits/1,
    the_platform_chooses_the_archive/1,
    a_failed_download_leads_to_a_build/1,
    a_passing_failure_is_retried/1,
    only_the_mirror_gets_the_decoded_password/1,
    without_ca_certificates_the_library_arrives_but_no_password_leaves/1,
    no_proxy_has_domains_networks_and_a_wildcard/1,
    https_follows_a_redirect_and_checks_the_certificate/1,
    the_certificate_must_name_the_host_or_its_address/1,
    a_proxy_is_used_and_the_cache_is_optional/1
]).

-import(user_build, [assert_contains/2, command/4, read/1, script/2, text/3]).

-define(LIBRARY, <<"a published library">>).
-define(FROM_SOURCE, "no cargo in PATH").

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_git_dependency_downloads_once_for_all_projects,
        a_wrong_checksum_is_an_error,
        nothing_is_requested_unless_a_library_fits,
        the_platform_chooses_the_archive,
        a_failed_download_leads_to_a_build,
        a_passing_failure_is_retried,
        only_the_mirror_gets_the_decoded_password,
        without_ca_certificates_the_library_arrives_but_no_password_leaves,
        no_proxy_has_domains_networks_and_a_wildcard,
        the_certificate_must_name_the_host_or_its_address
        | [Case || prove:is_full(), Case <- [https_follows_a_redirect_and_checks_the_certificate, a_proxy_is_used_and_the_cache_is_optional]]
    ].

%% A checkout with the checksum of one archive, for this machine.
init_per_testcase(Case, Before) ->
    Config = user_build:make_dir(Case, Before),
    Sources = user_build:small_checkout(Config, "sources"),
    Name = user_build:platform(Config) ++ ".tar.gz",
    Archive = user_build:archive(Config, ?LIBRARY),
    user_build:write_sums(Config, filename:join(Sources, "native"), Sources, [{Name, Archive}]),
    Bin = user_build:bare_path(Config),
    user_build:link_tools(Bin, ["escript", "basename"]),
    %% saves the start of a VM in each build
    script(filename:join(Bin, "erl"), [
        "case \"$*\" in *system_architecture*) echo \"${VM:-", erlang:system_info(system_architecture), "}\" ;; ",
        "*) exec ", user_build:quote(os:find_executable("erl")), " \"$@\" ;; esac"
    ]),
    [{sources, Sources}, {name, Name}, {archive, Archive}, {bin, Bin} | Config].

%%%===================================================================
%%% Cases
%%%===================================================================

a_git_dependency_downloads_once_for_all_projects(Config) ->
    Url = serve(found(?config(archive, Config))),
    Commit = "git init -q && git add . && git -c user.name=test -c user.email=test@example.com commit -qm one && git tag one",
    {0, _} = command(Config, ?config(sources, Config), Commit, []),
    user_build:link_tools(?config(bin, Config), ["git", "env"]),
    App = filename:join(?config(dir, Config), "app"),
    text(App, "rebar.config", io_lib:format("~p.", [{deps, [{barrel_p2p, {git, "file://" ++ ?config(sources, Config), {tag, "one"}}}]}])),
    ok = user_build:rebar3(Config, App, "compile", environment(Config, Url)),
    ?assertEqual(["/native-1.2.3/" ++ ?config(name, Config)], requests()),
    Priv = filename:join(App, "_build/default/lib/barrel_p2p/priv"),
    ?assertEqual(?LIBRARY, read(filename:join(Priv, "barrel_p2p_nif.so"))),
    ?assertEqual(<<"notices">>, read(filename:join(Priv, "barrel_p2p_nif.NOTICES"))),
    %% another project, offline
    ?assertEqual({0, ""}, build(Config, Url, [{"HEX_OFFLINE", "1"}])),
    ?assertEqual({ok, ?LIBRARY}, installed(Config)),
    ?assertEqual([], requests()).

a_wrong_checksum_is_an_error(Config) ->
    Other = user_build:archive(Config, <<"another library">>),
    Url = serve(found(Other)),
    Fails = fun(Parts) ->
        {1, Printed} = build(Config, Url, []),
        assert_contains(Printed, ["BARREL_P2P_FROM_SOURCE" | Parts]),
        ?assertEqual(nomatch, string:find(Printed, ?FROM_SOURCE)),
        ?assertEqual({error, enoent}, installed(Config))
    end,
    Fails([?config(name, Config) ++ " has a wrong checksum", sum(Other), sum(?config(archive, Config))]),
    ?assertMatch([_], requests()),
    ?assertEqual([], filelib:wildcard(".cache/**/*.gz", ?config(dir, Config))),
    Cached = ".cache/barrel_p2p/libraries/" ++ sum(?config(archive, Config)) ++ ".tar.gz",
    text(?config(dir, Config), Cached, Other),
    Fails([Cached ++ " has a wrong checksum", "remove that file"]),
    Packaged = "prebuilt/" ++ ?config(name, Config),
    text(?config(sources, Config), Packaged, Other),
    Fails([Packaged ++ " has a wrong checksum"]),
    Sums = read(filename:join(?config(sources, Config), "native/SHA256SUMS")),
    lists:foreach(
        fun(Damaged) ->
            text(?config(sources, Config), "native/SHA256SUMS", Damaged),
            Fails(["SHA256SUMS is damaged"])
        end,
        [re:replace(Sums, "\n.", "\n"), [Sums, Sums], [Sums, sum(Other), "  ../x.tar.gz\n"], ""]
    ),
    ?assertEqual([], requests()).

nothing_is_requested_unless_a_library_fits(Config) ->
    Url = serve(found(?config(archive, Config))),
    Sources = ?config(sources, Config),
    Builds = fun(Environment, Parts) ->
        {1, Printed} = build(Config, Url, Environment),
        assert_contains(Printed, [?FROM_SOURCE | Parts]),
        ?assertEqual(nomatch, string:find(Printed, "downloading"))
    end,
    [Builds([Offline], ["offline"]) || Offline <- [{"HEX_OFFLINE", "1"}, {"REBAR_OFFLINE", "1"}, {"CARGO_NET_OFFLINE", "true"}]],
    Builds([{"BARREL_P2P_FROM_SOURCE", "yes"}], []),
    Builds([{"CARGO_BUILD_TARGET", "powerpc64le-unknown-linux-gnu"}], []),
    Builds([{"VM", "s390x-ibm-linux-gnu"}], ["no published library fits", "s390x"]),
    lists:foreach(
        fun({Name, Text, Parts}) ->
            text(Sources, Name, Text),
            Builds([], Parts),
            ok = file:delete(filename:join(Sources, Name))
        end,
        [
            {".cargo/config.toml", "build.target = \"powerpc64le-unknown-linux-gnu\"\n", []},
            {"native/barrel_nif/build.rs", "", ["sources differ"]},
            {"native/barrel_nif/src/lib.rs", "// changed\n", ["sources differ"]}
        ]
    ),
    ok = file:delete(filename:join(Sources, "native/SHA256SUMS")),
    Builds([], []),
    ?assertEqual([], requests()).

the_platform_chooses_the_archive(Config) ->
    Url = serve(found(<<>>)),
    Sources = ?config(sources, Config),
    Names = ["linux-x86_64-glibc2.17", "linux-aarch64-glibc2.17", "linux-armv7-glibc2.17", "linux-x86_64-musl", "macos-aarch64", "macos-x86_64"],
    Archives = [{Name ++ ".tar.gz", user_build:archive(Config, list_to_binary(Name))} || Name <- Names],
    [text(Sources, "prebuilt/" ++ Name, Archive) || {Name, Archive} <- Archives],
    user_build:write_sums(Config, filename:join(Sources, "native"), Sources, Archives),
    script(filename:join(?config(bin, Config), "uname"), "echo $SYSTEM"),
    script(filename:join(?config(bin, Config), "getconf"), "case $LIBC in glibc*) echo $LIBC ;; *) exit 1 ;; esac"),
    script(filename:join(?config(bin, Config), "ldd"), "echo $LIBC >&2; exit 1"),
    Choice = fun(System, Vm, Libc, More) ->
        case build(Config, Url, [{"SYSTEM", System}, {"VM", Vm}, {"LIBC", Libc} | More]) of
            {0, ""} -> binary_to_list(element(2, installed(Config)));
            {1, "barrel_p2p: no published library fits" ++ _} -> none
        end
    end,
    Board = fun(Cpu) -> [{"TARGET_ARCH", "arm"}, {"TARGET_CPU", Cpu}, {"TARGET_OS", "linux"}, {"TARGET_ABI", "gnueabihf"}] end,
    ?assertEqual("linux-x86_64-glibc2.17", Choice("Linux", "x86_64-pc-linux-gnu", "glibc 2.17", [])),
    ?assertEqual("linux-aarch64-glibc2.17", Choice("Linux", "aarch64-unknown-linux-gnu", "glibc 2.41", [])),
    ?assertEqual("linux-armv7-glibc2.17", Choice("Linux", "arm-unknown-linux-gnueabihf", "glibc 2.36", [])),
    ?assertEqual("linux-x86_64-musl", Choice("Linux", "x86_64-pc-linux-musl", "musl libc", [])),
    ?assertEqual("macos-aarch64", Choice("Darwin", "aarch64-apple-darwin24.1.0", "none", [])),
    ?assertEqual("macos-x86_64", Choice("Darwin", "x86_64-apple-darwin22.6.0", "none", [])),
    ?assertEqual("linux-armv7-glibc2.17", Choice("Darwin", "aarch64-apple-darwin24.1.0", "none", Board("cortex_a7"))),
    ?assertEqual(none, Choice("Linux", "x86_64-pc-linux-gnu", "glibc 2.36", Board("arm1176jzf_s"))),
    ?assertEqual(none, Choice("Linux", "x86_64-pc-linux-gnu", "glibc 2.9", [])),
    ?assertEqual(none, Choice("Linux", "i686-pc-linux-gnu", "glibc 2.36", [])),
    ?assertEqual(none, Choice("FreeBSD", "amd64-portbld-freebsd14.1", "none", [])),
    ?assertEqual([], requests()).

a_failed_download_leads_to_a_build(Config) ->
    Answers = [
        {"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n", "HTTP status 404"}
        | [{"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\ncut short", "the download failed"} || prove:is_full()]
    ],
    lists:foreach(
        fun({Answer, Cause}) ->
            {1, Printed} = build(Config, serve(Answer), []),
            assert_contains(Printed, [Cause, "building from source", "BARREL_P2P_PREBUILT", ?FROM_SOURCE])
        end,
        Answers
    ).

a_passing_failure_is_retried(Config) ->
    BadGateway = "HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\n\r\n",
    CutShort = "HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\ncut short",
    Url = serve({once, BadGateway, {once, CutShort, found(?config(archive, Config))}}),
    {0, _} = build(Config, Url, []),
    ?assertMatch([_, _, _], requests()),
    ?assertEqual({ok, ?LIBRARY}, installed(Config)).

only_the_mirror_gets_the_decoded_password(Config) ->
    Store = serve(found(?config(archive, Config))),
    "http://" ++ Mirror = serve({once, redirect("/moved"), redirect(Store)}),
    {0, Printed} = build(Config, "http://me%40corp:secret%2F%25:%zz%@" ++ Mirror, []),
    ?assertMatch([_, "/moved", "/"], requests()),
    ?assertEqual(lists:duplicate(2, "me@corp:secret/%:%zz%"), received(login)),
    ?assertEqual(nomatch, string:find(Printed, "secret")).

without_ca_certificates_the_library_arrives_but_no_password_leaves(Config) ->
    {ok, _} = application:ensure_all_started(ssl),
    Environment = hide_ca_certificates(Config),
    Tls = certificate(chain, {dNSName, "localhost"}),
    "https://" ++ Mirror = Url = serve(ssl, Tls, found(?config(archive, Config))),
    {1, Printed} = build(Config, "https://me:secret@" ++ Mirror, Environment),
    assert_contains(Printed, ["the password is not sent", "ca-certificates"]),
    ?assertEqual([], requests()),
    {0, _} = build(Config, Url, Environment),
    ?assertEqual({ok, ?LIBRARY}, installed(Config)).

%% One server is both mirror and proxy. A request to a proxy has the whole URL as its target.
no_proxy_has_domains_networks_and_a_wildcard(Config) ->
    "http://127.0.0.1" ++ Port = serve(found(?config(archive, Config))),
    Proxy = "http://proxy.test" ++ Port,
    Hosts = "{host, {127,0,0,1}, [\"mirror.corp.test\", \"proxy.test\"]}.\n{lookup, [file]}.\n",
    text(?config(dir, Config), "inetrc", Hosts),
    Inetrc = filename:join(?config(dir, Config), "inetrc"),
    Environment = [{"http_proxy", Proxy}, {"ERL_INETRC", Inetrc}, {"HOME", false}],
    lists:foreach(
        fun({Host, NoProxy, Start}) ->
            {0, _} = build(Config, "http://" ++ Host ++ Port, [{"no_proxy", NoProxy} | Environment]),
            [Target] = requests(),
            ?assert(lists:prefix(Start, Target), {NoProxy, Target})
        end,
        prove:first(3, [
            {"mirror.corp.test", "other.test, Corp.test", "/"},
            {"mirror.corp.test", "orp.test,mirror,.", "http:"},
            {"mirror.corp.test", "*", "/"},
            {"mirror.corp.test", ".corp.test", "/"},
            {"mirror.corp.test", "*.corp.test", "/"},
            {"127.0.0.1", "127.0.0.0/9", "/"},
            {"127.0.0.1", "0.0.1,127.128.0.0/9,::/0,127.0.0.1/33,127.0.0.1/x", "http:"}
        ])
    ).

%% GitHub redirects to another host.
https_follows_a_redirect_and_checks_the_certificate(Config) ->
    {ok, _} = application:ensure_all_started(ssl),
    Tls = certificate(chain, {dNSName, "localhost"}),
    Store = serve(ssl, Tls, found(?config(archive, Config))),
    Url = serve(ssl, Tls, ["HTTP/1.1 302 Found\r\nlocation: ", Store, "/asset?key=a%2Fb\r\ncontent-length: 0\r\n\r\n"]),
    {1, Printed} = build(Config, Url, trust(Config, certificate(chain, {dNSName, "localhost"}))),
    assert_contains(Printed, ["TLS: ", ?FROM_SOURCE]),
    ?assertEqual([], requests()),
    {0, _} = build(Config, Url, trust(Config, Tls)),
    ?assertMatch([_, "/asset?key=a%2Fb"], requests()),
    ?assertEqual({ok, ?LIBRARY}, installed(Config)).

the_certificate_must_name_the_host_or_its_address(Config) ->
    {ok, _} = application:ensure_all_started(ssl),
    [Own, Other, Name] = [{iPAddress, [127, 0, 0, 1]}, {iPAddress, [127, 0, 0, 2]}, {dNSName, "localhost"}],
    Refused = {1, "another host"},
    Always = [{chain, Own, "127.0.0.1", {0, "downloading"}}, {chain, Other, "127.0.0.1", Refused}],
    More = [
        {chain, Name, "127.0.0.1", Refused},
        {chain, Own, "localhost", Refused},
        {self_signed, Own, "127.0.0.1", {0, "downloading"}},
        {self_signed, Other, "127.0.0.1", Refused},
        {self_signed, {dNSName, "other"}, "localhost", Refused},
        {expired, Own, "127.0.0.1", {1, "certificate_expired"}},
        {untrusted, Own, "127.0.0.1", {1, "SSL_CERT_FILE"}}
    ],
    lists:foreach(
        fun({Kind, Subject, Host, {Status, Part}} = Case) ->
            Tls = certificate(Kind, Subject),
            Url = lists:flatten(string:replace(serve(ssl, Tls, found(?config(archive, Config))), "localhost", Host)),
            _ = file:del_dir_r(filename:join(?config(dir, Config), ".cache")),
            {Actual, Printed} = build(Config, Url, trust(Config, Tls)),
            ?assertEqual({Status, 1 - Status}, {Actual, length(requests())}, {Case, Printed}),
            assert_contains(Printed, [Part])
        end,
        Always ++ [Case || prove:is_full(), Case <- More]
    ).

a_proxy_is_used_and_the_cache_is_optional(Config) ->
    Answer = found(?config(archive, Config)),
    [Url, Proxy] = [serve(Answer), serve(Answer)],
    Path = "/native-1.2.3/" ++ ?config(name, Config),
    text(?config(dir, Config), ".cache", "no directory"),
    {0, Printed} = build(Config, Url, [{"http_proxy", Proxy}]),
    assert_contains(Printed, ["not cached"]),
    ?assertEqual([Url ++ Path], requests()),
    {0, _} = build(Config, Url, [{"http_proxy", Proxy}, {"no_proxy", "example.com, 127.0.0.1"}, {"HOME", false}]),
    ?assertEqual([Path], requests()).

%%%===================================================================
%%% Internal: builds
%%%===================================================================

build(Config, Url, More) ->
    command(Config, ?config(sources, Config), "sh native/build.sh", More ++ environment(Config, Url)).

environment(Config, Url) ->
    Unset = ["BARREL_P2P_FROM_SOURCE", "HEX_OFFLINE", "REBAR_OFFLINE", "CARGO_NET_OFFLINE", "http_proxy", "HTTP_PROXY", "https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"],
    [{"BARREL_P2P_DOWNLOAD_URL", Url} | [{Name, false} || Name <- Unset]] ++ user_build:without_rust(Config, ?config(bin, Config)).

%% Replaces the module of OTP that reads the certificates of the system. Returns the environment.
hide_ca_certificates(Config) ->
    Dir = ?config(dir, Config),
    Source = "-module(pubkey_os_cacerts).\n-export([get/0]).\nget() -> error(enoent).\n",
    text(Dir, "pubkey_os_cacerts.erl", Source),
    {ok, _} = compile:file(filename:join(Dir, "pubkey_os_cacerts.erl"), [{outdir, Dir}]),
    Escript = user_build:quote(os:find_executable("escript")),
    Command = ["ERL_FLAGS='-pa ..' exec ", Escript, " \"$@\""],
    script(filename:join(?config(bin, Config), "escript"), Command),
    [{"SSL_CERT_FILE", false}, {"HEX_CACERTS_PATH", false}].

installed(Config) ->
    file:read_file(filename:join(?config(sources, Config), "priv/barrel_p2p_nif.so")).

sum(Bytes) ->
    binary_to_list(string:lowercase(binary:encode_hex(crypto:hash(sha256, Bytes)))).

%%%===================================================================
%%% Internal: the server
%%%===================================================================

%% Returns the options of a TLS server for this name or address. A client is to trust their `cacerts'.
certificate(Kind, Subject) ->
    Key = [{key, {namedCurve, secp256r1}}, {digest, sha256}],
    Peer = [{extensions, [{'Extension', {2, 5, 29, 17}, false, [Subject]}]} | Key],
    SelfSigned = fun(Options) ->
        #{cert := Der, key := Private} = public_key:pkix_test_root_cert("mirror", Options),
        [{cacerts, [Der]}, {cert, Der}, {key, {'ECPrivateKey', public_key:der_encode('ECPrivateKey', Private)}}]
    end,
    case Kind of
        chain -> public_key:pkix_test_data(#{root => Key, peer => Peer});
        self_signed -> SelfSigned(Peer);
        expired -> SelfSigned([{validity, {{2020, 1, 1}, {2020, 2, 1}}} | Peer]);
        untrusted -> [hd(SelfSigned(Peer)) | tl(SelfSigned(Peer))]
    end.

%% Returns the environment of a client.
trust(Config, Options) ->
    Pem = public_key:pem_encode([{'Certificate', Der, not_encrypted} || Der <- proplists:get_value(cacerts, Options)]),
    text(?config(dir, Config), "ca.pem", Pem),
    [{"SSL_CERT_FILE", filename:join(?config(dir, Config), "ca.pem")}].

serve(Answer) ->
    serve(gen_tcp, [], Answer).

%% Returns the URL of a server that ends with the case. It reports each request before it sends Answer.
%% With `{once, First, Later}', the first request gets another answer.
serve(Transport, Options, Answer) ->
    Case = self(),
    {ok, Listener} = Transport:listen(0, [{ip, {127, 0, 0, 1}}, {active, false}, {packet, line}, list | Options]),
    spawn_link(fun() -> accept(Transport, Listener, Case, Answer) end),
    case Transport of
        gen_tcp -> "http://127.0.0.1:" ++ integer_to_list(element(2, inet:port(Listener)));
        ssl -> "https://localhost:" ++ integer_to_list(element(2, element(2, ssl:sockname(Listener))))
    end.

accept(Transport, Listener, Case, Answer) ->
    case connection(Transport, Listener) of
        {ok, Socket} ->
            {ok, Line} = Transport:recv(Socket, 0),
            ["GET", Target, _] = string:lexemes(Line, " "),
            report_login(Transport, Socket, Case),
            Case ! {request, Target},
            {Bytes, Later} = next_answer(Answer),
            ok = Transport:send(Socket, Bytes),
            ok = Transport:close(Socket),
            accept(Transport, Listener, Case, Later);
        refused ->
            accept(Transport, Listener, Case, Answer);
        {error, _} ->
            ok
    end.

connection(gen_tcp, Listener) ->
    gen_tcp:accept(Listener);
connection(ssl, Listener) ->
    case ssl:transport_accept(Listener) of
        {ok, Socket} ->
            case ssl:handshake(Socket) of
                {ok, _} = Connected -> Connected;
                {error, _} -> refused
            end;
        {error, _} = Error ->
            Error
    end.

next_answer({once, First, Later}) -> {First, Later};
next_answer(Always) -> {Always, Always}.

%% Reads all headers.
report_login(Transport, Socket, Case) ->
    case Transport:recv(Socket, 0) of
        {ok, "\r\n"} ->
            ok;
        {ok, "authorization: Basic " ++ Encoded} ->
            Case ! {login, base64:decode_to_string(Encoded)},
            report_login(Transport, Socket, Case);
        {ok, _} ->
            report_login(Transport, Socket, Case)
    end.

redirect(Location) ->
    ["HTTP/1.1 302 Found\r\nlocation: ", Location, "\r\ncontent-length: 0\r\n\r\n"].

found(Body) ->
    ["HTTP/1.1 200 OK\r\ncontent-length: ", integer_to_list(byte_size(Body)), "\r\n\r\n", Body].

requests() ->
    received(request).

received(Tag) ->
    receive
        {Tag, Value} -> [Value | received(Tag)]
    after 0 -> []
    end.
