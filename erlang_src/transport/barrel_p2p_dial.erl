%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens a stream to a node, for the distribution or for an application.
%%%
%%% Three routes are tried in turn: the existing link, the addresses in the member's directory record, and discovery.
%%% The next route is tried only if the failure may be due to the address, not to the node itself. Statically configured
%%% addresses are dialled together with those of the record, because the member may be reachable only through a relay.
%%% With the key `via' Rust needs no address, so there is one route.
%%%
%%% The functions run in the calling process, which owns the stream.
-module(barrel_p2p_dial).

%% API
-export([open/3, open_at/4, reopen/4, via_failure/0, reply_to_gossip/4]).

-export_type([open/1]).

%% Time limit for DNS when other addresses are already known.
-define(NAME_MS, 1000).

%% Wraps `dist_open/3' or `stream_open/4'. The caller receives `up' or `failed'.
-type open(Stream) :: fun((barrel_p2p_nif:dial()) -> Stream | {error, closed}).

%% The node to dial.
-record(target, {
    node :: node(),
    open :: open(term()),
    time :: fun(() -> pos_integer()),
    secret :: binary(),
    %% Addresses that failed. They are not dialled again.
    tried = [] :: [barrel_p2p_discovery:address()]
}).

%% @doc Opens a stream. `Time' is called before each step and returns its timeout in milliseconds.
-spec open(node(), open(Stream), Time :: fun(() -> pos_integer())) ->
    {ok, Stream, barrel_p2p_nif:peer()} | {error, Reason :: term()}.
open(Node, Open, Time) ->
    open_by(routes(Node), Node, Open, Time).

%% @doc Like {@link open/3}, with these addresses in place of the directory and discovery.
-spec open_at([barrel_p2p_discovery:address()], node(), open(Stream), Time :: fun(() -> pos_integer())) ->
    {ok, Stream, barrel_p2p_nif:peer()} | {error, Reason :: term()}.
open_at(Addresses, Node, Open, Time) ->
    open_by([{given, Addresses}], Node, Open, Time).

%% @doc Starts to open the stream of a wake, at the peer's former address and those of its record. The
%% caller receives `up' or `failed'. As for an open link, `net_kernel:allow/1' does not apply.
-spec reopen(barrel_p2p_nif:node_handle(), node(), barrel_p2p_discovery:address(), Ms :: pos_integer()) ->
    barrel_p2p_nif:stream() | {error, closed}.
reopen(Endpoint, Node, Former, Ms) ->
    Addresses =
        case barrel_p2p_directory:lookup(Node) of
            {ok, #{addresses := Announced}} -> [Former | lists:delete(Former, Announced)];
            {error, not_found} -> [Former]
        end,
    Secret =
        case barrel_p2p_secret:find_secret(Node) of
            {ok, Found} -> Found;
            {error, no_secret} -> <<>>
        end,
    Open = fun(Dial) -> barrel_p2p_nif:dist_reopen(Endpoint, atom_to_binary(Node), Dial) end,
    open_redacted(Open, #{addresses => Addresses, key => expected_key(Node), secret => Secret, timeout_ms => Ms}).

%% @doc Returns why the last dial through `via' failed, unless one has succeeded since.
-spec via_failure() -> Reason :: term() | undefined.
via_failure() ->
    barrel_p2p_endpoint_table:lookup(via_failure).

%% @doc Replies to the signal `{dial_info, Id, Name}' with the secret for that node and addresses to dial besides those of its
%% record. `Contact' is the address that was passed to `join'. Another process waits for DNS.
-spec reply_to_gossip(barrel_p2p_nif:node_handle(), Id :: non_neg_integer(), Name :: binary(), Contact) -> ok when
    Contact :: {ok, {inet:hostname() | inet:ip_address(), inet:port_number()}} | error.
reply_to_gossip(Handle, Id, Name, Contact) ->
    Reply = fun() -> send_dial_info(Handle, Id, Name, fun() -> gossip_addresses(Name, Contact) end) end,
    case barrel_p2p_spawn:if_possible(fun() -> spawn(Reply) end) of
        {ok, _Pid} -> ok;
        {error, system_limit} -> send_dial_info(Handle, Id, Name, fun() -> [] end)
    end.

send_dial_info(Handle, Id, Name, FindAddresses) ->
    {Addresses, Secret} =
        case barrel_p2p_allow:is_allowed(Name) andalso barrel_p2p_secret:find_secret(Name) of
            {ok, Found} -> {FindAddresses(), Found};
            _ -> {[], <<>>}
        end,
    _ = barrel_p2p_secret:call_redacted(fun() -> barrel_p2p_nif:gossip_dial_info(Handle, Id, Addresses, Secret) end),
    ok.

%%%===================================================================
%%% Internal
%%%===================================================================

open_by(Routes, Node, Open, Time) ->
    case barrel_p2p_allow:is_allowed(Node) andalso barrel_p2p_secret:find_secret(Node) of
        false ->
            {error, {auth, not_allowed}};
        {ok, Secret} ->
            Target = #target{node = Node, open = Open, time = Time, secret = Secret},
            dial(barrel_p2p_settings:value(via), Routes, Target);
        {error, no_secret} ->
            {error, no_secret}
    end.

dial(undefined, Routes, Target) ->
    try_routes(Routes, Target, unknown);
dial(Via, _Routes, #target{node = Node} = Target) ->
    Result = try_routes([link], Target, unknown),
    ok = record_via(Result, Node, Via),
    Result.

%% OTP tells the user of a shell only that it could not connect.
record_via({ok, _, _}, _Node, _Via) ->
    barrel_p2p_endpoint_table:delete(via_failure);
record_via({error, Reason}, Node, Via) ->
    _ = Reason =:= via_failure() orelse
        barrel_p2p_log:report(warning, "a node was not reached through via", #{
            peer => Node,
            via => barrel_p2p_host:format_address(Via),
            reason => Reason,
            remedy => <<"forward that address to the tcp_port of a member, and check the name of the node and the secret">>
        }),
    barrel_p2p_endpoint_table:insert(via_failure, Reason).

gossip_addresses(Name, Contact) ->
    try binary_to_existing_atom(Name, utf8) of
        Node ->
            IsMember = barrel_p2p_directory:is_member(Node),
            Given = contact_addresses(Contact, lookup_ms(IsMember)),
            case barrel_p2p_discovery:resolve(Node, lookup_ms(IsMember orelse Given =/= [])) of
                {ok, Found} -> Given ++ (Found -- Given);
                {error, _} -> Given
            end
    catch
        error:badarg -> former_member_addresses(Name)
    end.

%% The name is from a record that was saved before a restart, and the peer may have moved since. Discovery needs an
%% atom, which is charged to `max_remote_atoms'.
former_member_addresses(Name) ->
    Encoded = <<131, 118, (byte_size(Name)):16, Name/binary>>,
    [
        Address
     || barrel_p2p_term:is_affordable(Encoded),
        {ok, Node} <- [barrel_p2p_term:decode(Encoded)],
        {ok, Found} <- [barrel_p2p_discovery:resolve(Node, ?NAME_MS)],
        Address <- Found
    ].

contact_addresses({ok, {Host, Port}}, Ms) ->
    [{Ip, Port} || Ip <- barrel_p2p_host:addresses(barrel_p2p_host:text(Host), Ms, [])];
contact_addresses(error, _Ms) ->
    [].

lookup_ms(_HasAddress = true) -> ?NAME_MS;
lookup_ms(_HasAddress = false) -> barrel_p2p_config:get(auth_handshake_timeout).

%% An existing link needs no address. The record of an unreachable member is probably outdated, so it comes last.
routes(Node) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{status := up}} -> [link, directory, discovery];
        {ok, #{status := unreachable}} -> [link, discovery, directory];
        {error, not_found} -> [link, discovery]
    end.

try_routes([], _Target, Failed) ->
    {error, Failed};
try_routes([Route | Routes], #target{node = Node, open = Open, time = Time, secret = Secret} = Target, Failed) ->
    case route_addresses(Route, Target) of
        {ok, Found} ->
            Tried = Target#target.tried,
            Addresses = Found -- Tried,
            Dial = #{addresses => Addresses, key => expected_key(Node), secret => Secret, timeout_ms => Time()},
            case open_redacted(Open, Dial) of
                {error, Reason} -> {error, {no_endpoint, Reason}};
                Stream -> await_up(Stream, Addresses, Routes, Target#target{tried = Addresses ++ Tried}, Failed)
            end;
        {error, Reason} ->
            try_routes(Routes, Target, first_failure(Failed, Reason))
    end.

%% Drops the stack trace of a failed NIF, whose arguments would put the secret into crash reports.
open_redacted(Open, Dial) ->
    try
        Open(Dial)
    catch
        error:badarg -> error(badarg)
    end.

route_addresses(link, _Target) ->
    {ok, []};
route_addresses({given, Addresses}, _Target) ->
    {ok, Addresses};
route_addresses(directory, #target{node = Node, time = Time}) ->
    %% Looked up again, because the record may have changed.
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{addresses := [_ | _] = Own}} ->
            {ok, Own ++ (barrel_p2p_discovery:configured(Node, min(Time(), ?NAME_MS)) -- Own)};
        _ ->
            {error, {no_address, #{node => atom_to_binary(Node), tried => [barrel_p2p_directory]}}}
    end;
route_addresses(discovery, #target{node = Node, time = Time}) ->
    barrel_p2p_discovery:resolve(Node, Time()).

%% The key in the member's record is expected only if the trust store has no key for it. A stored key takes precedence.
expected_key(Node) ->
    case {barrel_p2p_directory:lookup(Node), barrel_p2p_endpoint:trust()} of
        {{ok, #{key := Key}}, {ok, Trust}} ->
            case barrel_p2p_nif:trust_mode(Trust) =:= off orelse barrel_p2p_nif:trust_lookup(Trust, atom_to_binary(Node)) of
                {error, not_found} -> Key;
                _ -> undefined
            end;
        _ ->
            undefined
    end.

await_up(Stream, Addresses, Routes, #target{node = Node} = Target, Failed) ->
    receive
        {barrel_p2p, Stream, {up, Peer}} ->
            {ok, Stream, Peer};
        {barrel_p2p, Stream, {failed, no_address}} ->
            try_routes(Routes, Target, Failed);
        {barrel_p2p, Stream, {failed, Reason}} ->
            barrel_p2p_log:report(info, "a node was not reached", #{
                peer => Node, reason => Reason, addresses => Addresses
            }),
            case is_address_failure(Reason) of
                true -> try_routes(Routes, Target, first_failure(Failed, Reason));
                false -> {error, Reason}
            end
    end.

%% The address has no node, or a different node. A different node replies only with `refused' or
%% `other_cluster', has no token, or is too old for a hello.
is_address_failure({connect, _}) -> true;
is_address_failure({auth, changed_key}) -> true;
is_address_failure({auth, {refused, refused}}) -> true;
is_address_failure({auth, no_token}) -> true;
is_address_failure({auth, older_release}) -> true;
is_address_failure({auth, {refused, other_cluster}}) -> true;
is_address_failure(_) -> false.

%% The first failure is the most informative one.
first_failure(unknown, Reason) -> Reason;
first_failure(Failed, _Reason) -> Failed.
