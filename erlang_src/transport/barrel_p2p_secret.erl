%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The secrets that prove membership of the cluster.
%%%
%%% This node proves `cluster_secret' if it is configured, else its cookie for the peer, else its own cookie
%%% ({@link find_secret/1}, called by the process that dials). A peer may prove that secret or one of
%%% `accepted_secrets' ({@link accepted/1}). Rust asks this server once per incoming handshake and nothing is cached,
%%% because cookies and configuration change at run time. A peer that `net_kernel:allow/1' excludes gets no secret.
%%%
%%% Two nodes with tokens prove no secret. For them the answer only says that the peer is not excluded.
%%%
%%% The name of an unauthenticated peer is never converted to a new atom. A node without a secret does not reply, and the
%%% handshake times out: an empty or well-known secret would admit any node.
%%%
%%% Requests are served sequentially. They call only `auth' and `net_kernel', which never wait for the network, so one
%%% handshake cannot delay another.
-module(barrel_p2p_secret).
-behaviour(gen_server).

%% API
-export([start_link/0, find_secret/1, accepted/1, find_marked/0, call_redacted/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

%% The byte order mark of UTF-8, and the same in a string that was read as Latin-1.
-define(UTF8_MARKS, [<<16#FEFF/utf8>>, <<16#EF/utf8, 16#BB/utf8, 16#BF/utf8>>]).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Returns the secret shared with a peer, given its node name or, for a client, its host.
-spec find_secret(node() | binary()) -> {ok, binary()} | {error, no_secret}.
find_secret(Peer) ->
    case {barrel_p2p_config:get(cluster_secret), barrel_p2p_config:is_valid(cluster_secret)} of
        {undefined, true} -> cookie_secret(cookie(Peer));
        %% An invalid `cluster_secret' must not fall back to the cookie.
        {undefined, false} -> {error, no_secret};
        {Secret, true} -> {ok, Secret}
    end.

%% @doc Returns the secrets that a peer may prove: that of {@link find_secret/1} and `accepted_secrets'. Returns `[]' if
%% this node has no secret of its own.
-spec accepted(node() | binary()) -> [binary()].
accepted(Peer) ->
    case find_secret(Peer) of
        {ok, Secret} ->
            Others = lists:append([accepted_one(Given, Peer) || Given <- barrel_p2p_config:get(accepted_secrets)]),
            Spaced = with_unicode_spaces(barrel_p2p_config:get(cluster_secret)),
            lists:usort([Secret | Spaced ++ Others]);
        {error, no_secret} ->
            []
    end.

%% A node of 0.6.0 trims only ASCII white space before it dials, and then tries the secret as it is given.
%% So it never proves the trimmed form of a `cluster_secret' with other white space at an end.
with_unicode_spaces(undefined) ->
    [];
with_unicode_spaces(Secret) ->
    case barrel_p2p_safeguard:get_env(barrel_p2p, cluster_secret) of
        {ok, Given} -> with_unicode_spaces(barrel_p2p_config_types:secret_bytes(Given), Secret);
        undefined -> []
    end.

with_unicode_spaces({ok, Given}, Secret) ->
    %% There is no match if the key has changed meanwhile.
    case binary:split(Given, Secret) of
        [Before, After] -> [Given || not is_ascii_space(<<Before/binary, After/binary>>)];
        [_] -> []
    end;
with_unicode_spaces(error, _Secret) ->
    [].

is_ascii_space(Bytes) ->
    lists:all(fun(Byte) -> lists:member(Byte, " \t\n\f\r") end, binary_to_list(Bytes)).

accepted_one(cookie, Peer) -> [Secret || {ok, Secret} <- [cookie_secret(cookie(Peer))]];
accepted_one(Secret, _Peer) -> [Secret].

%% @doc Returns the keys that have a secret with a byte order mark. The mark stays a part of the secret,
%% because a node that removed it could not reach the running nodes that keep it.
-spec find_marked() -> [cluster_secret | accepted_secrets].
find_marked() ->
    Secrets = [
        {cluster_secret, [barrel_p2p_config:get(cluster_secret)]},
        {accepted_secrets, barrel_p2p_config:get(accepted_secrets)}
    ],
    [Key || {Key, Values} <- Secrets, lists:any(fun has_mark/1, Values)].

has_mark(Atom) when is_atom(Atom) ->
    false;
has_mark(Secret) ->
    case unicode:bom_to_encoding(Secret) of
        {{utf16, _} = Encoding, Size} ->
            %% Random bytes can begin with these two bytes.
            Text = unicode:characters_to_list(binary:part(Secret, Size, byte_size(Secret) - Size), Encoding),
            io_lib:printable_latin1_list(Text);
        _ ->
            binary:match(Secret, ?UTF8_MARKS) =/= nomatch
    end.

%% @doc Calls `Fun', which passes a secret to a NIF. `badarg' is raised again without the original stack trace, which
%% contains the arguments and would put the secret into crash reports.
-spec call_redacted(fun(() -> Answer)) -> Answer.
call_redacted(Fun) ->
    try
        Fun()
    catch
        error:badarg -> error(badarg)
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, nothing}.
init([]) ->
    {ok, nothing}.

-spec handle_call(term(), gen_server:from(), State) -> {reply, {error, unknown_call}, State}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), State) -> {noreply, State}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), State) -> {noreply, State}.
handle_info({barrel_p2p, Endpoint, {secret, Id, Name}}, State) ->
    case barrel_p2p_allow:is_allowed(Name) andalso accepted(Name) of
        false -> ok = barrel_p2p_nif:node_secret(Endpoint, Id, []);
        [] -> report_no_secret(Name);
        Secrets -> ok = call_redacted(fun() -> barrel_p2p_nif:node_secret(Endpoint, Id, Secrets) end)
    end,
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

cookie(Peer) when is_binary(Peer) ->
    %% Only a node name can have its own cookie. A client sends just its host.
    case binary:match(Peer, <<"@">>) of
        nomatch ->
            own_cookie();
        _ ->
            try binary_to_existing_atom(Peer, utf8) of
                Node -> cookie(Node)
            catch
                error:badarg -> own_cookie()
            end
    end;
cookie(Node) when is_atom(Node) ->
    try
        erlang:get_cookie(Node)
    catch
        %% The distribution is stopping.
        exit:_ -> nocookie
    end.

own_cookie() ->
    try
        erlang:get_cookie()
    catch
        exit:_ -> nocookie
    end.

%% A VM without distribution has no cookie of its own.
cookie_secret(nocookie) ->
    case barrel_p2p_token:cookie() of
        nocookie -> {error, no_secret};
        Cookie -> cookie_secret(Cookie)
    end;
cookie_secret(Cookie) ->
    case atom_to_binary(Cookie, utf8) of
        <<>> -> {error, no_secret};
        Secret -> {ok, Secret}
    end.

%% Logged once per VM, because unauthenticated peers can trigger it.
report_no_secret(Name) ->
    case persistent_term:get({?MODULE, reported}, false) of
        true ->
            ok;
        false ->
            persistent_term:put({?MODULE, reported}, true),
            barrel_p2p_log:report(error, "a peer was refused because this node has no secret", #{
                peer => Name,
                remedy => <<"configure a cluster_secret of 16 bytes or more; without distribution there is no cookie">>
            })
    end.
