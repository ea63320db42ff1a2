%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Connects the tool to a node: by its admin socket, or else as a client with the token of the environment.
%%% With `--via' it is always a client, and without a token it uses the user's cookie. Part of the escript.
%%%
%%% A client writes no file. The VM of the tool has the flags of the carrier, and gets a name only here.
-module(barrel_p2p_cli_client).

%% API
-export([connect/2, reconnect/3, has_token/0, load_library/0]).

%% How long silent contacts delay the dial to a node whose name is given.
-define(CONTACT_MS, 2000).
-define(NO_COOKIE, "--via needs BARREL_P2P_TOKEN, or the cookie of the cluster in RELEASE_COOKIE or ~/.erlang.cookie").

%% @doc Connects to the node `Name', which has the forms of {@link barrel_p2p_admin_socket:find/1} or is `name@host:port'.
%% With the option `any_member' and without a name, a contact of a client token will do.
-spec connect(Name :: string() | undefined, #{timeout := pos_integer(), atom() => term()}) ->
    {ok, barrel_p2p_admin_socket:connection(), node()} | {error, unicode:chardata()}.
connect(Name, #{via := _} = Options) ->
    case wanted(Name) of
        "" -> {error, "--via needs the name of a node: give --node NAME@HOST"};
        Wanted -> connect_as_client(Wanted, Options)
    end;
connect(Name, Options) ->
    case {barrel_p2p_admin_socket:find(Name), has_token(), wanted(Name)} of
        {{ok, _, _} = Found, _, _} -> Found;
        {{error, Why}, false, _} -> {error, [Why, ["; with BARREL_P2P_TOKEN the tool connects over the network" || Name =/= undefined]]};
        {{error, Why}, true, ""} -> connect_to_any(Why, Options);
        {{error, _}, true, Wanted} -> connect_to_named(Wanted, Options)
    end.

%% @doc Returns a new connection to the same node. A connection serves one command.
-spec reconnect(barrel_p2p_admin_socket:connection(), node(), Timeout :: pos_integer()) ->
    {ok, barrel_p2p_admin_socket:connection(), node()} | {error, unicode:chardata()}.
reconnect({process, _}, Node, Timeout) ->
    case net_kernel:hidden_connect_node(Node) of
        true -> start_server(Node, Timeout);
        _ -> {error, [atom_to_list(Node), " is no longer reached; repeat the command"]}
    end;
reconnect(_Socket, Node, _Timeout) ->
    barrel_p2p_admin_socket:find(atom_to_list(Node)).

wanted(undefined) -> os:getenv("RELEASE_NODE", "");
wanted(Name) -> Name.

%% @doc Whether the environment has a token.
-spec has_token() -> boolean().
has_token() ->
    os:getenv("BARREL_P2P_TOKEN", "") =/= "" orelse os:getenv("BARREL_P2P_TOKEN_FILE", "") =/= "".

%% @doc Makes all modules of the library available. The escript lacks those that call native code, and takes them from
%% `ERL_LIBS' or from the build that made it.
-spec load_library() -> ok | {error, unicode:chardata()}.
load_library() ->
    Ebins =
        case code:which(barrel_p2p_nif) of
            non_existing -> [filename:join(filename:dirname(follow_link(escript:script_name())), "../lib/barrel_p2p/ebin")];
            Beam -> [filename:dirname(Beam)]
        end,
    %% First in the path, because OTP would otherwise look for `priv' in the escript.
    case [Ebin || Ebin <- Ebins, code:add_patha(filename:absname(Ebin)) =:= true] of
        [] -> {error, "tokens and --via need the native library, which this file lacks: run priv/bin/barrel_p2p of the library or of a release"};
        _ -> ok
    end.

follow_link(File) ->
    case file:read_link(File) of
        {ok, Target} -> filename:absname(Target, filename:dirname(File));
        {error, _} -> File
    end.

%%%===================================================================
%%% As a client
%%%===================================================================

connect_to_any(Why, #{timeout := Timeout} = Options) ->
    case maps:get(any_member, Options, false) andalso search_contacts("", Timeout) of
        {ok, Node, Address} ->
            barrel_p2p_cli_stdio:print_error(["asking ", atom_to_list(Node), ", a contact of the token"]),
            connect_at(Node, Address, Options);
        {error, no_endpoint} ->
            {error, ["the tool cannot start as a client: ", explain_failure()]};
        {error, Reason} ->
            {error, ["no contact of the token is reached", explain_dial('NAME@HOST', Reason, nocookie)]};
        false ->
            {error, [Why, "; to connect with the token, give --node NAME@HOST[:PORT]"]}
    end.

%% The contacts come first, because they know the port and the protocol.
connect_to_named(Name, Options) ->
    HasPort = re:run(Name, "@([^:]*|\\[.*\\]):[0-9]+$", [unicode]) =/= nomatch,
    case not HasPort andalso search_contacts(with_host(Name), ?CONTACT_MS) of
        {ok, Node, Address} -> connect_at(Node, Address, Options);
        _ -> connect_as_client(Name, Options)
    end.

%% Returns `false' unless the token is for clients and has contacts. With the token of a member, a
%% command is meant for the node of this machine, even if that has stopped.
search_contacts(Name, Timeout) ->
    case load_library() =:= ok andalso barrel_p2p_token:show(configured) of
        {ok, #{client := true, contacts := [_ | _]}} ->
            prepare_client(),
            barrel_p2p_cli_contacts:find(Name, Timeout);
        _ ->
            false
    end.

connect_at(Node, {tcp, {Ip, Port}}, Options) ->
    ok = application:set_env(barrel_p2p, via, {tcp, {inet:ntoa(Ip), Port}}),
    start_client(Node, Node, nocookie, Options);
connect_at(Node, Address, Options) ->
    start_client(Node, {Node, Address}, nocookie, Options).

prepare_client() ->
    _ = application:load(barrel_p2p),
    %% Standard output belongs to the result.
    ok = logger:set_primary_config(level, none).

connect_as_client(Name, Options) ->
    case load_library() of
        ok ->
            prepare_client(),
            Contact = barrel_p2p_join:parse_contact(with_host(Name)),
            case {configure(Options), barrel_p2p_config:is_contact(Contact)} of
                {{error, _} = Error, _} -> Error;
                {{ok, Cookie}, true} -> start_client(barrel_p2p_contacts:name(Contact), Contact, Cookie, Options);
                {{ok, _}, false} -> {error, [Name, " is not a node name: name@host or name@host:port"]}
            end;
        {error, _} = Error ->
            Error
    end.

%% Returns the cookie, or `nocookie' if a token admits the tool.
configure(#{via := Via, key_dir := KeyDir}) ->
    ok = application:set_env([{barrel_p2p, [{via, Via} | [{auth_key_dir, KeyDir} || KeyDir =/= undefined]]}]),
    case {barrel_p2p_config:is_valid(via), has_token()} of
        {false, _} -> {error, "the host of --via is no host name and no IP address"};
        {true, true} -> check_token();
        {true, false} -> find_cookie()
    end;
configure(_Options) ->
    check_token().

check_token() ->
    case barrel_p2p_token:show(configured) of
        {ok, _} -> {ok, nocookie};
        {error, {_, Text}} -> {error, Text}
    end.

find_cookie() ->
    case {to_cookie(os:getenv("RELEASE_COOKIE", "")), init:get_argument(home)} of
        {{ok, _} = Ok, _} -> Ok;
        {_, {ok, [[Home]]}} -> read_cookie(filename:join(Home, ".erlang.cookie"));
        {Error, _} -> Error
    end.

read_cookie(File) ->
    case file:read_file(File) of
        {ok, Bytes} ->
            case barrel_p2p_encoding:decode(Bytes) of
                {ok, Text} ->
                    to_cookie(unicode:characters_to_list(Text));
                {error, Cause} ->
                    {error, [File, " ", barrel_p2p_encoding:format_error(Cause), "; save the cookie as ASCII"]}
            end;
        {error, _} ->
            {error, ?NO_COOKIE}
    end.

to_cookie(Text) ->
    case string:trim(Text) of
        [_ | _] = Cookie when length(Cookie) < 256 -> {ok, list_to_atom(Cookie)};
        _ -> {error, ?NO_COOKIE}
    end.

%% As `-sname' completes a name.
with_host(Name) ->
    case lists:member($@, Name) of
        true -> Name;
        false -> Name ++ "@" ++ inet_db:gethostname()
    end.

start_client(Node, Contact, Cookie, #{timeout := Timeout}) ->
    Host = barrel_p2p_host:host_of(Node),
    Domain =
        case string:lexemes(Host, ".:") of
            [Host] -> shortnames;
            _ -> longnames
        end,
    ok = application:set_env(barrel_p2p, contact_nodes, [Contact]),
    ok = application:set_env(kernel, net_setuptime, Timeout div 1000),
    case net_kernel:start([list_to_atom("undefined@" ++ Host), Domain]) of
        {ok, _} ->
            _ = Cookie =:= nocookie orelse erlang:set_cookie(Cookie),
            case net_kernel:hidden_connect_node(Node) of
                true -> start_server(Node, Timeout);
                _ -> {error, [atom_to_list(Node), " is not reached", explain_dial(Node, barrel_p2p_dial:via_failure(), Cookie)]}
            end;
        {error, _} when Cookie =:= nocookie ->
            {error, ["the tool cannot start as a client: ", explain_failure()]};
        {error, Reason} ->
            {error, io_lib:format("the tool cannot start as a client: ~0tP", [Reason, 20])}
    end.

start_server(Node, Timeout) ->
    {Pid, _} = spawn_monitor(Node, barrel_p2p_admin, serve_client, [self()]),
    case barrel_p2p_admin_socket:recv({process, Pid}, Timeout) of
        {ok, {barrel_p2p_admin, _, Node}} -> {ok, {process, Pid}, Node};
        {error, timeout} -> {error, "the node does not answer: it is frozen or overloaded"};
        _ -> {error, [atom_to_list(Node), " runs, but has not started the application barrel_p2p"]}
    end.

explain_dial(_Node, undefined, nocookie) ->
    [" with the token: ", explain_failure()];
explain_dial(_Node, undefined, _Cookie) ->
    ": its log names the cause, such as another cookie; or no UDP socket can be opened here";
explain_dial(Node, Reason, _Cookie) ->
    {Cause, Remedy} = barrel_p2p_join:explain(Node, Reason),
    [": ", barrel_p2p_text:line(Cause), "; ", Remedy].

explain_failure() ->
    {ok, Grant} = barrel_p2p_token:show(configured),
    case {barrel_p2p_token:state(Grant), barrel_p2p_token:status()} of
        {expired, _} -> lists:join("; ", tuple_to_list(barrel_p2p_token:explain(token_expired)));
        {_, #{refused_as := Code}} when Code =/= undefined -> lists:join("; ", tuple_to_list(barrel_p2p_token:explain(Code)));
        {_, #{}} ->
            "is it running, at UDP port 9100 or that of --node NAME@HOST:PORT, "
            "and with a valid token of this authority? Its log names a refusal";
        {_, none} -> "BARREL_P2P_REVOKED is not valid or names this token, or no UDP socket can be opened"
    end.
