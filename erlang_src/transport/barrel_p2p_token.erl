%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The token of this node.
%%%
%%% Rust reads the token, checks peers and keeps the revocations. The secret key of a token from a variable or a file is
%%% never part of a result. The functions run in the calling process, and work in early boot.
-module(barrel_p2p_token).

%% API
-export([show/1, is_configured/0, is_required/0, status/0, state/1, members_without_token/0, explain/1, is_refusal/1]).
-export([empty_variables/0, has_clock_outrun_members/1, has_clock_outrun/2]).
%% Internal
-export([clients/0, statements/0, statement_ids/1]).
-export([open/3, activate/2, cookie/0, restore_cookie/0, contacts/0, revoke/1, path/1, with_native/1]).

-export_type([id/0, grant/0, status/0, disk/0, refusal/0, error/0, clock/0]).

%% Tokens that admit each other would merge two applications.
-define(OTHER_APPLICATION,
    "check the addresses and ports of the contacts. "
    "Only if both nodes belong to one application, "
).

%% 16 hexadecimal digits.
-type id() :: binary().
-type grant() :: barrel_p2p_nif:grant().
-type status() :: #{
    grant := grant(),
    authority := id(),
    contacts := [binary()],
    %% The name in the token or on the disk. A node without one adopts that of a peer.
    cluster := binary() | undefined,
    adopted_cluster := binary() | undefined,
    disk := disk() | undefined,
    source := variable | {file, binary()} | key,
    state := valid | expiring | expired | revoked,
    accept_without_token := boolean(),
    revoked := [id()],
    %% The revocations that are not in the token, in `BARREL_P2P_REVOKED' or on the disk.
    only_in_memory := [id()],
    %% Why the revocations cannot be written.
    store_error := binary() | undefined,
    %% Why the changed token file was not accepted.
    file_error := binary() | undefined,
    %% The code with which a peer refused the token of this node, unless a link has opened since.
    refused_as := refusal() | undefined
}.
%% The directory that remembers cluster and authority.
-type disk() :: #{dir := binary(), other_authority => id(), store_error => binary()}.
-type refusal() ::
    no_token | bad_token | other_authority | other_cluster
    | token_expired | token_revoked | token_name | client_token.
%% `ahead': a comparison has shown that this node's clock ends the tokens of its peers early.
-type clock() :: agrees | ahead.
%% The text has the cause and the remedy.
-type error() :: {error, {Code :: atom(), Text :: binary()}}.

%% The handle of the last endpoint. It outlives the endpoint, so that the contacts stay while that is reopened.
-define(HANDLE, {?MODULE, handle}).
%% A member is unreachable this many seconds after its token has expired, at the latest.
-define(EXPIRY_NOTICED_S, 120).
-define(VARIABLES, ["BARREL_P2P_TOKEN", "BARREL_P2P_TOKEN_FILE"]).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Verifies a token, and returns its grant with `authority', `cluster', `contacts' and
%% the ids of its `revocations'.
-spec show({text, binary()} | {file, file:filename_all()} | configured) -> {ok, #{atom() => term()}} | error().
show({text, Text}) when is_binary(Text) ->
    with_native(fun() -> barrel_p2p_nif:token_show({text, Text}) end);
show({file, File}) ->
    case path(File) of
        {ok, Path} -> with_native(fun() -> barrel_p2p_nif:token_show({file, Path}) end);
        {error, Text} -> {error, {token_file, Text}}
    end;
show(configured) ->
    with_native(fun() -> barrel_p2p_nif:token_show({configured, barrel_p2p_config:get(token)}) end).

%% @doc Whether a variable or the key `token' names a token, valid or not.
-spec is_configured() -> boolean().
is_configured() ->
    barrel_p2p_config:get(token) =/= undefined orelse
        lists:any(fun(Name) -> os:getenv(Name, "") =/= "" end, ?VARIABLES).

%% @doc Returns the variables for a token that are set and empty, if the node has no token.
-spec empty_variables() -> [string()].
empty_variables() ->
    case is_configured() of
        true -> [];
        false -> [Name || Name <- ?VARIABLES, os:getenv(Name) =:= ""]
    end.

%% @doc Whether the configuration admits only peers with a token.
-spec is_required() -> boolean().
is_required() ->
    is_configured() andalso not barrel_p2p_config:get(accept_without_token).

%% @doc Returns the state of the token of the open endpoint.
-spec status() -> status() | none.
status() ->
    case barrel_p2p_endpoint_table:lookup(open) of
        #{tokens := Tokens} when Tokens =/= undefined ->
            #{grant := #{id := Id} = Grant, revoked := Revoked} = Status = barrel_p2p_nif:token_status(Tokens),
            case lists:member(Id, Revoked) of
                true -> Status#{state => revoked};
                false -> Status#{state => state(Grant)}
            end;
        _ ->
            none
    end.

%% @doc Returns the state of a grant by the clock. It is `expiring' in the last fifth of its life.
-spec state(grant()) -> valid | expiring | expired.
state(#{expires := never}) ->
    valid;
state(#{created := Created, expires := Expires}) ->
    case Expires - os:system_time(second) of
        Left when Left =< 0 -> expired;
        Left when 5 * Left =< Expires - Created -> expiring;
        _ -> valid
    end.

%% @doc Whether {@link has_clock_outrun/2} holds for all reachable members.
-spec has_clock_outrun_members(clock()) -> boolean().
has_clock_outrun_members(Clock) ->
    Members = barrel_p2p_directory:members(),
    Members =/= [] andalso lists:all(fun(Node) -> has_clock_outrun(Node, Clock) end, Members).

%% @doc Whether the token of a reachable member has expired only because this node's clock is wrong.
%% Without a comparison, that shows in an expiry that is long past.
-spec has_clock_outrun(node(), clock()) -> boolean().
has_clock_outrun(Node, Clock) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{token := #{expires := Expires}}} when is_integer(Expires) ->
            Ago = os:system_time(second) - Expires,
            Ago > ?EXPIRY_NOTICED_S orelse (Ago >= 0 andalso Clock =:= ahead);
        _ ->
            false
    end.

%% @doc Returns the reachable members without a token, sorted, if this node has one and accepts them.
-spec members_without_token() -> [node()].
members_without_token() ->
    lists:sort([Node || #{accept_without_token := true} <- [status()], {Node, #{status := up, token := none}} <- barrel_p2p_directory:rows()]).

%% @doc Returns the cause and the remedy of a refusal. They do not say which of the two nodes has the token.
-spec explain(refusal()) -> {Cause :: string(), Remedy :: string()}.
explain(no_token) ->
    {"one node requires a token, and the other has none",
        ?OTHER_APPLICATION "start both with its tokens, or set accept_without_token while it moves to tokens"};
explain(bad_token) ->
    {"the token is not signed by the authority", "make one with barrel_p2p token create"};
explain(other_authority) ->
    {"the tokens of the two nodes are of different authorities",
        ?OTHER_APPLICATION "create both tokens with the authority of that application"};
explain(other_cluster) ->
    {"the two nodes are in clusters with different names",
        ?OTHER_APPLICATION "give both tokens with the same --cluster"};
explain(token_expired) ->
    {"the token has expired", "make a new one with barrel_p2p token create, or correct the clocks"};
explain(token_revoked) ->
    {"the token is revoked", "make a new one with barrel_p2p token create"};
explain(token_name) ->
    {"the token does not allow the name of its node", "rename the node, or make a token with another --name"};
explain(client_token) ->
    {"the token is for clients, and its node listens", "start the node with -dist_listen false, or make a token without --client"}.

%% @doc Whether a close code is a {@link refusal()}.
-spec is_refusal(term()) -> boolean().
is_refusal(Code) ->
    lists:member(Code, [
        no_token, bad_token, other_authority, other_cluster,
        token_expired, token_revoked, token_name, client_token
    ]).

%%%===================================================================
%%% Internal
%%%===================================================================

%% @private Reads the token and the revocations for an endpoint with this name. Returns `undefined' without a token.
-spec open(barrel_p2p_endpoint:spec(), Name :: binary(), barrel_p2p_settings:settings()) ->
    {ok, barrel_p2p_nif:tokens() | undefined} | error().
open(#{mode := Mode} = Spec, Name, #{auth_key_dir := KeyDir, accept_without_token := Accepts}) ->
    ok = maybe_adopt_local(Spec),
    case {is_configured(), Accepts orelse is_only_carrier(Spec)} of
        {false, _} ->
            {ok, undefined};
        {true, false} ->
            {error,
                {other_carrier, <<
                    "this node has a token and another carrier, over which a revoked token would still connect with its cookie; "
                    "start it with -proto_dist barrel_p2p alone, or set accept_without_token while the cluster moves to tokens"
                >>}};
        {true, true} ->
            Opts = #{name => Name, client => Mode =:= client, key_dir => KeyDir, accept_without_token => Accepts},
            with_native(fun() -> barrel_p2p_nif:token_open(Opts#{token => barrel_p2p_config:get(token)}) end)
    end.

%% A client with `via' controls a node elsewhere, even if a local one has the same name.
maybe_adopt_local(#{mode := client, host := Host} = Spec) ->
    IsDirect = barrel_p2p_config:get(via) =:= undefined,
    case IsDirect andalso not is_configured() andalso is_only_carrier(Spec) of
        true -> barrel_p2p_token_local:adopt(Host);
        false -> ok
    end;
maybe_adopt_local(_Member) ->
    ok.

is_only_carrier(#{dist := false}) ->
    false;
is_only_carrier(_Spec) ->
    case init:get_argument(proto_dist) of
        {ok, Flags} -> lists:usort(lists:append(Flags)) =:= ["barrel_p2p"];
        error -> true
    end.

%% @private Puts the contacts and, if the endpoint is that of the carrier, the cookie of its token into effect.
-spec activate(barrel_p2p_endpoint:spec(), barrel_p2p_nif:tokens() | undefined) -> ok.
activate(Spec, Tokens) ->
    _ = Tokens =:= handle() orelse persistent_term:put(?HANDLE, Tokens),
    case Tokens =/= undefined andalso maps:get(dist, Spec, true) andalso whereis(auth) =/= undefined of
        true -> set_cookie(binary_to_atom(barrel_p2p_nif:token_cookie(Tokens)));
        false -> ok
    end.

set_cookie(Cookie) ->
    _ = is_required() orelse lists:member(erlang:get_cookie(), [Cookie, nocookie]) orelse
        barrel_p2p_log:report(warning, "the token replaces the cookie, so nodes without a token will not connect", #{
            remedy => <<"make the authority with barrel_p2p authority init --cookie-file, from the cookie of the cluster">>
        }),
    true = erlang:set_cookie(Cookie),
    ok.

%% @private Undoes an `erlang:set_cookie/1' on a node that admits only tokens, because its peers know no other cookie.
%% relx's script for upgrades sets the cookie of `vm.args' after it has started distribution.
-spec restore_cookie() -> ok.
restore_cookie() ->
    Cookie = cookie(),
    case Cookie =/= nocookie andalso is_required() of
        true -> set_cookie(Cookie);
        false -> ok
    end.

%% @private The cookie in the token, or `nocookie'.
-spec cookie() -> atom().
cookie() ->
    case handle() of
        undefined -> nocookie;
        Tokens -> binary_to_atom(barrel_p2p_nif:token_cookie(Tokens))
    end.

%% @private The contacts in the token, in the form of `contact_nodes'. Those of an unknown form are skipped.
-spec contacts() -> list().
contacts() ->
    [
        Contact
     || Tokens <- [handle()],
        Tokens =/= undefined,
        Text <- maps:get(contacts, barrel_p2p_nif:token_status(Tokens)),
        {ok, Contacts} <- [barrel_p2p_config_types:check(contacts, Text)],
        Contact <- Contacts
    ].

%% @private Applies a statement on this node, and returns its ids. The links pass it on.
-spec revoke(Statement :: binary()) -> {ok, [id()]} | error().
revoke(Statement) when is_binary(Statement) ->
    case handle() of
        undefined -> {error, {no_token, <<"this node has no token; run the command on a member that has one">>}};
        Tokens -> barrel_p2p_nif:token_revoke(Tokens, Statement)
    end.

%% @private The last use of each token by a client of this node, oldest first.
-spec clients() -> [{grant(), Seconds :: non_neg_integer(), Address :: binary()}].
clients() ->
    case handle() of
        undefined -> [];
        Tokens -> barrel_p2p_nif:token_clients(Tokens)
    end.

%% @private A statement for each revocation that this node knows.
-spec statements() -> #{id() => binary()}.
statements() ->
    case handle() of
        undefined -> #{};
        Tokens -> maps:from_list(barrel_p2p_nif:token_statements(Tokens))
    end.

%% @private The ids in a statement. Its signatures are not checked.
-spec statement_ids(Statement :: binary()) -> {ok, [id()]} | error().
statement_ids(Statement) ->
    with_native(fun() -> barrel_p2p_nif:token_statement_ids(Statement) end).

%% @private A file name as Rust expects it.
-spec path(file:filename_all()) -> {ok, binary()} | {error, Text :: binary()}.
path(Name) ->
    Path = unicode:characters_to_binary(Name),
    case is_binary(Path) andalso Path =/= <<>> andalso binary:match(Path, <<0>>) =:= nomatch of
        true -> {ok, Path};
        false -> {error, <<"the name of a file is empty or not UTF-8; give another one">>}
    end.

%% @private Loads the library and calls `Fun', whose arguments may hold a token.
-spec with_native(fun(() -> Result)) -> Result | error().
with_native(Fun) ->
    case barrel_p2p_native:ensure_loaded() of
        ok ->
            try
                Fun()
            catch
                %% The original stack trace contains the arguments.
                error:Reason when is_atom(Reason) -> error(Reason)
            end;
        {error, Reason} ->
            {error, {native, barrel_p2p_text:joined(barrel_p2p_native:format_error(Reason))}}
    end.

handle() ->
    persistent_term:get(?HANDLE, undefined).
