%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The directory of an authority, which makes and revokes tokens.
%%%
%%% The functions run in the calling process, and need neither a node name nor the application.
-module(barrel_p2p_authority).

%% API
-export([init/2, create/2, create_for_tool/2, show/1, list/1, revoke/2, revoke/3]).

-export_type([request/0, signed/0]).

-type signed() :: #{id := barrel_p2p_token:id(), statement := binary(), revoked := binary()}.
-type request() :: #{
    %% As in `contact_nodes'.
    contacts => [unicode:chardata()],
    cluster => unicode:chardata(),
    %% The names of members. `*' matches any text.
    name => unicode:chardata(),
    %% Seconds. Without it the token does not expire.
    ttl => pos_integer(),
    client => boolean(),
    label => unicode:chardata()
}.

%% @doc Creates an authority. Its cookie is that of `cookie_file', or else a random one.
-spec init(file:filename_all(), #{cookie_file => file:filename_all()}) ->
    {ok, #{authority := barrel_p2p_token:id()}} | barrel_p2p_token:error().
init(Dir, Opts) ->
    call(fun() ->
        CookieFile =
            case Opts of
                #{cookie_file := File} -> path(File, bad_cookie);
                #{} -> undefined
            end,
        case barrel_p2p_nif:authority_init(path(Dir, storage), CookieFile) of
            {ok, Id} -> {ok, #{authority => Id}};
            {error, _} = Error -> Error
        end
    end).

%% @doc Makes a token. The authority keeps only its grant, so the result is the only copy.
-spec create(file:filename_all(), request()) ->
    {ok, Token :: binary(), barrel_p2p_token:grant()} | barrel_p2p_token:error().
create(Dir, Request) ->
    call(fun() ->
        Opts = maps:map(fun check_option/2, maps:merge(#{contacts => [], client => false, label => <<>>}, Request)),
        case barrel_p2p_nif:authority_create(path(Dir, no_authority), Opts) of
            {ok, {Token, Grant}} -> {ok, Token, Grant};
            {error, _} = Error -> Error
        end
    end).

%% @doc Makes a client token that holds no revocations. It is not recorded, so it must stay in this VM.
-spec create_for_tool(file:filename_all(), Contacts :: [binary()]) ->
    {ok, Token :: binary()} | barrel_p2p_token:error().
create_for_tool(Dir, Contacts) ->
    call(fun() -> barrel_p2p_nif:authority_tool_token(path(Dir, no_authority), Contacts) end).

%% @doc Returns the id of the authority, and those of the tokens that it has revoked.
-spec show(file:filename_all()) ->
    {ok, #{authority := barrel_p2p_token:id(), revoked := [barrel_p2p_token:id()]}}
    | barrel_p2p_token:error().
show(Dir) ->
    call(fun() -> barrel_p2p_nif:authority_show(path(Dir, no_authority)) end).

%% @doc Returns the grants of all tokens, oldest first, each with the additional key `revoked'.
-spec list(file:filename_all()) -> {ok, [#{revoked := boolean(), atom() => term()}]} | barrel_p2p_token:error().
list(Dir) ->
    call(fun() -> barrel_p2p_nif:authority_list(path(Dir, no_authority)) end).

%% @doc Records the revocation of a token; no node learns of it yet. `statement' holds this revocation, and `revoked' all
%% of them, as the value for `BARREL_P2P_REVOKED'. Repeating the call changes nothing.
-spec revoke(file:filename_all(), barrel_p2p_token:id()) -> {ok, signed()} | barrel_p2p_token:error().
revoke(Dir, Id) ->
    revoke(Dir, Id, #{ids => [], statements => []}).

%% @doc Like {@link revoke/2}, for a directory that may be out of date. `ids' are further tokens of
%% this authority. `statements' are further revocations, which are verified and recorded.
-spec revoke(file:filename_all(), barrel_p2p_token:id(), Known) ->
    {ok, signed()} | barrel_p2p_token:error()
when
    Known :: #{ids := [barrel_p2p_token:id()], statements := [binary()]}.
revoke(Dir, Id, #{ids := Ids, statements := Statements}) when is_binary(Id) ->
    call(fun() -> barrel_p2p_nif:authority_revoke(path(Dir, no_authority), Id, Ids, Statements) end).

%%%===================================================================
%%% Internal
%%%===================================================================

call(Fun) ->
    try
        barrel_p2p_token:with_native(Fun)
    catch
        throw:{invalid, Code, Text} -> {error, {Code, Text}}
    end.

check_option(contacts, Contacts) ->
    lists:flatmap(fun check_contacts/1, Contacts);
check_option(name, Pattern) ->
    text(Pattern, bad_pattern);
check_option(cluster, Name) ->
    text(Name, bad_cluster);
check_option(label, Label) ->
    text(Label, bad_label);
%% Rust refuses 0, and names the range.
check_option(ttl, Seconds) when not is_integer(Seconds); Seconds < 0; Seconds >= 1 bsl 64 ->
    0;
check_option(_Key, Value) ->
    Value.

%% One text may hold several contacts.
check_contacts(Given) ->
    case barrel_p2p_config_types:split_contacts(text(Given, bad_contact)) of
        [] -> refuse_contact(<<>>);
        Contacts -> lists:map(fun check_contact/1, Contacts)
    end.

check_contact(Contact) ->
    case {barrel_p2p_encoding:decode(Contact), barrel_p2p_config_types:check(contacts, Contact)} of
        {{ok, Text}, {ok, [_]}} -> Text;
        _ -> refuse_contact(Contact)
    end.

-spec refuse_contact(binary()) -> no_return().
refuse_contact(Contact) ->
    Text = [
        ["the contact \"", barrel_p2p_text:line(Contact), "\" is invalid; "],
        "write HOST, HOST:PORT, NAME@HOST, NAME@HOST:PORT or tcp:HOST:PORT"
    ],
    throw({invalid, bad_contact, unicode:characters_to_binary(Text)}).

path(Name, Code) ->
    case barrel_p2p_token:path(Name) of
        {ok, Path} -> Path;
        {error, Text} -> throw({invalid, Code, Text})
    end.

text(Given, Code) ->
    case unicode:characters_to_binary(Given) of
        Text when is_binary(Text) -> Text;
        _ -> throw({invalid, Code, <<"an argument is not UTF-8; correct it, or the locale">>})
    end.
