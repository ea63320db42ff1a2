%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Validates configuration values by type and normalizes them.
%%%
%%% The functions are pure and work in early boot.
-module(barrel_p2p_config_types).

%% API
-export([check/2, is_contact/1, is_tcp_contact/1, is_endpoint/1, secret_bytes/1, split_contacts/1]).

-export_type([type/0]).

%% Each accepted secret is tried against every incoming hello.
-define(MAX_SECRETS, 8).

-type type() ::
    boolean
    | {integer, Min :: integer(), Max :: integer()}
    | {or_atom, atom(), type()}
    | {one_of, [atom()]}
    | listen_port
    | listen_ip
    | optional_port
    | optional_tcp
    | directory
    | optional_directory
    | optional_file
    | optional_secret
    | optional_token
    | name_pattern
    | secrets
    | contacts
    | endpoints
    | backends
    | conflict_mode
    | tags
    | maps.

%% @doc Returns the normalized value, or a description of the allowed values.
-spec check(type(), term()) -> {ok, term()} | {error, Allowed :: iodata()}.
check(boolean, Value) when is_boolean(Value) ->
    {ok, Value};
check(boolean, _) ->
    {error, "true or false"};
check({integer, Min, Max}, Value) when is_integer(Value), Value >= Min, Value =< Max ->
    {ok, Value};
check({integer, Min, Max}, _) ->
    {error, io_lib:format("an integer from ~w to ~w", [Min, Max])};
check({or_atom, Atom, _Type}, Atom) ->
    {ok, Atom};
check({or_atom, Atom, Type}, Value) ->
    case check(Type, Value) of
        {ok, _} = Ok -> Ok;
        {error, Allowed} -> {error, [Allowed, ", or ", atom_to_list(Atom)]}
    end;
check({one_of, Allowed}, Value) ->
    case lists:member(Value, Allowed) of
        true -> {ok, Value};
        false -> {error, ["one of ", lists:join(", ", [atom_to_list(A) || A <- Allowed])]}
    end;
check(listen_port, auto) ->
    {ok, auto};
check(listen_port, Value) when is_integer(Value), Value >= 0, Value =< 65535 ->
    {ok, Value};
check(listen_port, _) ->
    {error, "auto, or a port number from 0 to 65535"};
check(listen_ip, any) ->
    {ok, any};
check(listen_ip, Value) ->
    case parse_ip(Value) of
        {ok, _} = Ok -> Ok;
        error -> {error, "any, or an IP address as a tuple or a string"}
    end;
check(optional_port, undefined) ->
    {ok, undefined};
check(optional_port, Value) when is_integer(Value), Value >= 0, Value =< 65535 ->
    {ok, Value};
check(optional_port, _) ->
    {error, "undefined, or a port number from 0 to 65535"};
check(optional_tcp, undefined) ->
    {ok, undefined};
check(optional_tcp, Value) ->
    Contacts = contact(Value),
    case length(Contacts) =:= 1 andalso is_tcp_contact(hd(Contacts)) of
        true -> {ok, hd(Contacts)};
        false -> {error, "undefined, \"tcp:host:port\" as a string or a binary, or {tcp, {Host, Port}}"}
    end;
check(directory, Value) ->
    case text(Value) of
        {ok, <<_, _/binary>> = Text} -> {ok, Text};
        _ -> {error, "the name of a directory, a string or a binary"}
    end;
check(optional_directory, undefined) ->
    {ok, undefined};
check(optional_directory, Value) ->
    check(directory, Value);
check(optional_file, undefined) ->
    {ok, undefined};
check(optional_file, Value) ->
    case check(directory, Value) of
        {ok, _} = Ok -> Ok;
        {error, _} -> {error, "undefined, or the name of a file, a string or a binary"}
    end;
check(optional_secret, undefined) ->
    {ok, undefined};
check(optional_secret, Value) ->
    case secret(Value) of
        {ok, _} = Ok -> Ok;
        error -> {error, "undefined, or a binary or string of at least 16 bytes (32 random ones are best)"}
    end;
check(optional_token, undefined) ->
    {ok, undefined};
check(optional_token, Value) ->
    Allowed = "undefined, or the line that barrel_p2p token create printed, a string or a binary",
    case decode(Value) of
        {ok, <<_, _/binary>>} = Ok -> Ok;
        _ -> {error, [Allowed, explain_encoding(Value)]}
    end;
check(name_pattern, Value) ->
    case [Text || {ok, Text} <- [text(Value)], [<<_, _/binary>>, <<_, _/binary>>] <- [binary:split(Text, <<"@">>, [global])]] of
        [Pattern] -> {ok, Pattern};
        [] -> {error, "NAME@HOST, in which * matches any characters, a string or a binary"}
    end;
check(secrets, Value) ->
    Secrets = [accepted_secret(Secret) || Secret <- one_or_many(Value)],
    case is_list(Value) orelse is_binary(Value) orelse Value =:= cookie of
        true when length(Secrets) =< ?MAX_SECRETS ->
            case [Secret || {ok, Secret} <- Secrets] of
                Checked when length(Checked) =:= length(Secrets) -> {ok, Checked};
                _ -> {error, [allowed_secrets_text() | ["; one of them is nil" || lists:member(nil, one_or_many(Value))]]}
            end;
        _ ->
            {error, allowed_secrets_text()}
    end;
check(contacts, Value) ->
    Allowed = "\"host\", \"host:port\", node names, \"name@host:port\", {Node, {Host, Port}}, "
        "{dns, Host}, {dns, {Host, Port}}, "
        "\"tcp:host:port\" and {tcp, {Host, Port}}, one or a list",
    IsValid = fun(Contact) -> is_contact(Contact) orelse is_dns_contact(Contact) orelse is_tcp_contact(Contact) end,
    check_list(IsValid, contacts(Value), [Allowed, explain_encoding(Value)]);
check(endpoints, {_, Port} = Endpoint) when is_integer(Port) ->
    check(endpoints, [Endpoint]);
check(endpoints, Value) ->
    check_list(fun is_endpoint/1, Value, "{Host, Port}, one or a list");
check(backends, Value) ->
    check_list(fun is_backend/1, Value, "a list of modules and {Module, Opts}");
check(conflict_mode, Value) ->
    case is_conflict_mode(Value) of
        true -> {ok, Value};
        false -> {error, "keep, oldest, or {Module, Function} for a function of two service entries"}
    end;
check(tags, Value) ->
    case barrel_p2p_tags:check(Value) of
        {ok, _} -> {ok, Value};
        {error, _} -> {error, "a map from atoms other than version and otp to strings or binaries, of at most 512 bytes in all"}
    end;
check(maps, Value) ->
    Allowed = "a list of {Name, Opts}, each Name once and an atom, Opts a map of options of barrel_p2p_map:new/2",
    case check_list(fun is_map_spec/1, Value, Allowed) of
        {ok, Maps} = Ok ->
            case length(lists:ukeysort(1, Maps)) =:= length(Maps) of
                true -> Ok;
                false -> {error, Allowed}
            end;
        {error, _} = Error ->
            Error
    end.

check_list(IsValid, Value, Allowed) ->
    case is_proper(Value) andalso lists:all(IsValid, Value) of
        true -> {ok, Value};
        false -> {error, Allowed}
    end.

is_proper(Value) ->
    try length(Value) of
        _ -> true
    catch
        error:badarg -> false
    end.

%% A value from an environment variable is a text, which may contain several names.
contacts(Value) ->
    [split_port(Contact) || Given <- one_or_many(Value), Given =/= nil, Contact <- contact(Given)].

%% A host with more colons is an IPv6 address.
split_port(Node) when is_atom(Node) ->
    case [string:split(Part, ":", all) || Part <- string:split(atom_to_list(Node), "@")] of
        [[Name], [Host, Port]] -> {list_to_atom(Name ++ "@" ++ Host), {Host, to_port(Port)}};
        _ -> Node
    end;
split_port(Contact) ->
    Contact.

to_port(Text) ->
    case string:to_integer(Text) of
        {Port, ""} -> Port;
        _ -> Text
    end.

contact({Node, Address} = Contact) ->
    case contact(Node) of
        [{dns, Kind}] when Kind =:= "dns"; Kind =:= "tcp" -> [{list_to_atom(Kind), Address}];
        [Name] -> [{Name, Address}];
        _ -> [Contact]
    end;
contact(Value) when is_binary(Value); is_list(Value) ->
    case decode(Value) of
        {ok, Text} -> [parse_contact(unicode:characters_to_list(Word)) || Word <- split_contacts(Text)];
        _ -> [Value]
    end;
contact(Value) ->
    [Value].

%% @doc Returns the contacts of a text that has several.
-spec split_contacts(binary()) -> [binary()].
split_contacts(Text) ->
    binary:split(Text, [<<",">>, <<" ">>, <<"\t">>, <<"\r">>, <<"\n">>], [global, trim_all]).

parse_contact("dns:" ++ Address) ->
    {dns, parse_address(Address)};
parse_contact("tcp:" ++ Address) ->
    {tcp, parse_address(Address)};
parse_contact(Text) ->
    case lists:member($@, Text) of
        false -> {dns, parse_address(Text)};
        true when length(Text) =< 255 -> list_to_atom(Text);
        %% It is neither a node name nor an atom, and fails the validation.
        true -> Text
    end.

%% An IPv6 address needs brackets before a port, because its last group could be one.
parse_address(Address) ->
    case re:run(Address, "\\A(?|\\[(.*)\\]|([^:]*)):([^:]*)\\z", [unicode, {capture, all_but_first, list}]) of
        {match, [Host, Port]} -> {Host, to_port(Port)};
        nomatch -> Address
    end.

is_dns_contact({dns, {Host, Port}}) -> is_dns_name(Host) andalso is_port_number(Port);
is_dns_contact({dns, Host}) -> is_dns_name(Host);
is_dns_contact(_) -> false.

%% Labels of at most 63 characters, 253 in all (RFC 1035), or an address.
is_dns_name(Host) when is_atom(Host) ->
    is_dns_name(atom_to_binary(Host));
is_dns_name(Host) ->
    case {parse_ip(Host), text(Host)} of
        {error, {ok, Text}} when byte_size(Text) =< 253 ->
            matches(Text, "\\A([A-Za-z0-9_-]{1,63}(\\.|\\z))+\\z") andalso not is_mistyped_address(Text);
        {error, _} ->
            false;
        {_Address, _} ->
            true
    end.

%% No top-level domain is a number. A port may follow.
is_mistyped_address(Host) ->
    case re:run(Host, "\\A(\\d+(?:\\.\\d+){3,})(?::\\d+)?\\z", [unicode, {capture, [1], list}]) of
        {match, [Numbers]} -> parse_ip(Numbers) =:= error;
        nomatch -> false
    end.

matches(Text, Pattern) ->
    re:run(Text, Pattern, [{capture, none}]) =:= match.

%% @doc Returns whether `Contact' has the form `Node' or `{Node, {Host, Port}}'.
-spec is_contact(term()) -> boolean().
is_contact({Node, Endpoint}) ->
    is_node_name(Node) andalso is_endpoint(Endpoint);
is_contact(Node) ->
    is_node_name(Node).

%% @doc Returns whether `Contact' has the form `{tcp, {Host, Port}}'.
-spec is_tcp_contact(term()) -> boolean().
is_tcp_contact({tcp, {Host, Port}}) -> is_dns_name(Host) andalso is_port_number(Port);
is_tcp_contact(_) -> false.

%% @doc Whether this is a host and a port.
-spec is_endpoint(term()) -> boolean().
is_endpoint({Host, Port}) -> is_host(Host) andalso is_port_number(Port);
is_endpoint(_) -> false.

is_node_name(Node) when is_atom(Node) ->
    case string:split(atom_to_list(Node), "@", all) of
        [[_ | _], [_ | _] = Host] -> not is_mistyped_address(Host);
        _ -> false
    end;
is_node_name(_) ->
    false.

is_host(Host) when is_atom(Host) ->
    is_host(atom_to_list(Host));
is_host(Host) ->
    parse_ip(Host) =/= error orelse
        case text(Host) of
            {ok, <<_, _/binary>>} -> true;
            _ -> false
        end.

is_port_number(Port) -> is_integer(Port) andalso Port > 0 andalso Port =< 65535.

is_backend({Module, _Opts}) -> is_module_name(Module);
is_backend(Module) -> is_module_name(Module).

%% The module is not loaded here, because the validation runs in early boot.
is_conflict_mode({Module, Function}) -> is_module_name(Module) andalso is_atom(Function);
is_conflict_mode(Mode) -> Mode =:= keep orelse Mode =:= oldest.

is_module_name(Module) ->
    is_atom(Module) andalso not lists:member(Module, [true, false, undefined, '']).

is_map_spec({Name, Opts}) -> barrel_p2p_map_options:check(Name, Opts) =:= ok;
is_map_spec(_) -> false.

parse_ip(Ip) when is_tuple(Ip) ->
    case inet:is_ip_address(Ip) of
        true -> {ok, Ip};
        false -> error
    end;
parse_ip(Value) when is_list(Value); is_binary(Value) ->
    case text(Value) of
        {ok, Text} ->
            case inet:parse_strict_address(unicode:characters_to_list(Text)) of
                {ok, Ip} -> {ok, Ip};
                {error, _} -> error
            end;
        error ->
            error
    end;
parse_ip(_) ->
    error.

text(Value) when is_binary(Value); is_list(Value) ->
    try unicode:characters_to_binary(Value) of
        Text when is_binary(Text) -> {ok, Text};
        _ -> error
    catch
        error:_ -> error
    end;
text(_) ->
    error.

%% For a value that a configuration script may have read from a file. A path or a secret keeps a
%% byte order mark, because it would be another one without it.
decode(Value) when is_binary(Value) ->
    barrel_p2p_encoding:decode(Value);
decode(Value) ->
    case text(Value) of
        {ok, Text} -> barrel_p2p_encoding:decode(Text);
        error -> error
    end.

explain_encoding(Value) ->
    case decode(Value) of
        {error, Cause} -> [" in UTF-8; this value ", barrel_p2p_encoding:format_error(Cause)];
        _ -> ""
    end.

allowed_secrets_text() ->
    io_lib:format("a list of at most ~w secrets of at least 16 bytes each, or the atom cookie", [?MAX_SECRETS]).

accepted_secret(cookie) -> {ok, cookie};
accepted_secret(Value) -> secret(Value).

%% Shorter secrets can be guessed: 16 bytes have at most 128 bits of entropy.
secret(Value) ->
    case secret_bytes(Value) of
        {ok, Bytes} ->
            case trimmed(Bytes) of
                Secret when byte_size(Secret) >= 16 -> {ok, Secret};
                _ -> error
            end;
        error ->
            error
    end.

%% @doc Returns the bytes of a secret, without trimming white space.
-spec secret_bytes(term()) -> {ok, binary()} | error.
%% A binary is not decoded, because random bytes are rarely valid UTF-8.
secret_bytes(Value) when is_binary(Value) -> {ok, Value};
secret_bytes(Value) -> text(Value).

%% Trims printable text, because a secret read from a file usually ends with a newline. Other bytes are not trimmed.
trimmed(Bytes) ->
    case unicode:characters_to_list(Bytes) of
        Text when is_list(Text) ->
            case io_lib:printable_unicode_list(Text) of
                true -> unicode:characters_to_binary(string:trim(Text));
                false -> Bytes
            end;
        _ ->
            Bytes
    end.

%% Wraps a single value in a list. A string counts as a single value.
one_or_many([Char | _] = Text) when is_integer(Char) -> [Text];
one_or_many(Values) when is_list(Values) ->
    case is_proper(Values) of
        true -> Values;
        false -> [Values]
    end;
one_or_many(Value) -> [Value].

