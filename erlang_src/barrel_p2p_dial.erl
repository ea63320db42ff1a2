%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The way to a node, for whoever opens a stream to it: the distribution, or an application.
%%%
%%% There are three: over the link that is there, to where the member itself says that
%%% it is (the directory), and to where discovery finds it. One is tried after the other,
%%% while a failure is one of the way and not of the node. What an operator wrote down for a
%%% member is tried beside its own addresses: from here it may be reached through a relay only.
%%%
%%% It is not a process: everything runs in the one that opens, which owns the stream.
-module(barrel_p2p_dial).

%% API
-export([open/3, answer_gossip/4]).

%% How long a name server may hold up a dial that does not need it.
-define(NAME_MS, 1000).

%% `dist_open/3' or `stream_open/4': the caller hears `up' or `failed'.
-type open(Stream) :: fun((barrel_p2p_nif:dial()) -> Stream | {error, closed}).

%% A node that is being reached.
-record(target, {
    node :: node(),
    open :: open(term()),
    time :: fun(() -> pos_integer()),
    secret :: binary(),
    %% addresses that have failed; none is dialled twice
    tried = [] :: [barrel_p2p_discovery:address()]
}).

%% @doc Opens a stream. `Time' is called before each step and says how many milliseconds it may take.
-spec open(node(), open(Stream), Time :: fun(() -> pos_integer())) ->
    {ok, Stream, barrel_p2p_nif:peer()} | {error, Reason :: term()}.
open(Node, Open, Time) ->
    case barrel_p2p_secret:find_secret(Node) of
        {ok, Secret} -> try_ways(ways(Node), #target{node = Node, open = Open, time = Time, secret = Secret}, unknown);
        {error, no_secret} -> {error, no_secret}
    end.

%% @doc Gives the gossip node the secret for a node, and addresses to dial beside those of its record. `Contact' is the
%% address that was given to `join'. May wait for name servers.
-spec answer_gossip(barrel_p2p_nif:node_handle(), Id :: non_neg_integer(), Name :: binary(), Contact) -> ok when
    Contact :: {ok, {inet:hostname() | inet:ip_address(), inet:port_number()}} | error.
answer_gossip(Handle, Id, Name, Contact) ->
    {Addresses, Secret} =
        case barrel_p2p_secret:find_secret(Name) of
            {ok, Found} -> {gossip_addresses(Name, Contact), Found};
            {error, no_secret} -> {[], <<>>}
        end,
    _ = barrel_p2p_secret:hand_over(fun() -> barrel_p2p_nif:gossip_way(Handle, Id, Addresses, Secret) end),
    ok.

%%%===================================================================
%%% Internal
%%%===================================================================

%% A name that is no atom here was never configured: its record says where it is.
gossip_addresses(Name, Contact) ->
    try binary_to_existing_atom(Name, utf8) of
        Node ->
            IsMember = barrel_p2p_directory:is_member(Node),
            Given = given(Contact, lookup_ms(IsMember)),
            case barrel_p2p_discovery:resolve(Node, lookup_ms(IsMember orelse Given =/= [])) of
                {ok, Found} -> Given ++ (Found -- Given);
                {error, _} -> Given
            end
    catch
        error:badarg -> []
    end.

given({ok, {Host, Port}}, Ms) ->
    [{Ip, Port} || Ip <- barrel_p2p_discovery:addresses(barrel_p2p_discovery:text(Host), Ms, [])];
given(error, _Ms) ->
    [].

lookup_ms(_HasAddress = true) -> ?NAME_MS;
lookup_ms(_HasAddress = false) -> barrel_p2p_config:get(auth_handshake_timeout).

%% The link that is there needs no address. Else a member says itself where it is, in the
%% directory; what it said may be out of date, most likely so when it cannot be reached.
ways(Node) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{status := up}} -> [link, directory, discovery];
        {ok, #{status := unreachable}} -> [link, discovery, directory];
        {error, not_found} -> [link, discovery]
    end.

try_ways([], _Target, Failed) ->
    {error, Failed};
try_ways([Way | Ways], #target{node = Node, open = Open, time = Time, secret = Secret} = Target, Failed) ->
    case way(Way, Target) of
        {ok, Found} ->
            Tried = Target#target.tried,
            Addresses = Found -- Tried,
            Dial = #{addresses => Addresses, key => expected_key(Node), secret => Secret, timeout_ms => Time()},
            case call(Open, Dial) of
                {error, Reason} -> {error, {no_endpoint, Reason}};
                Stream -> await_up(Stream, Addresses, Ways, Target#target{tried = Addresses ++ Tried}, Failed)
            end;
        {error, Reason} ->
            try_ways(Ways, Target, first_failure(Failed, Reason))
    end.

%% The arguments of a native function that fails are in the stack, and so in crash reports: the secret too.
call(Open, Dial) ->
    try
        Open(Dial)
    catch
        error:badarg -> error(badarg)
    end.

way(link, _Target) ->
    {ok, []};
way(directory, #target{node = Node, time = Time}) ->
    %% looked up only now: it may have changed
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{addresses := [_ | _] = Own}} ->
            {ok, Own ++ (barrel_p2p_discovery:configured(Node, min(Time(), ?NAME_MS)) -- Own)};
        _ ->
            {error, {no_address, #{node => atom_to_binary(Node), tried => [barrel_p2p_directory]}}}
    end;
way(discovery, #target{node = Node, time = Time}) ->
    barrel_p2p_discovery:resolve(Node, Time()).

%% The directory says which key a member has. A key that is placed or pinned here weighs
%% more, and the trust store looks at that anyway.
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

await_up(Stream, Addresses, Ways, #target{node = Node} = Target, Failed) ->
    receive
        {barrel_p2p, Stream, {up, Peer}} ->
            {ok, Stream, Peer};
        {barrel_p2p, Stream, {failed, no_address}} ->
            try_ways(Ways, Target, Failed);
        {barrel_p2p, Stream, {failed, Reason}} ->
            barrel_p2p_log:report(info, "a node was not reached", #{
                peer => Node, reason => Reason, addresses => Addresses
            }),
            case is_of_the_way(Reason) of
                true -> try_ways(Ways, Target, first_failure(Failed, Reason));
                false -> {error, Reason}
            end
    end.

%% Nobody there, or somebody else: who is not the node that was dialled says no more than `refused'.
is_of_the_way({connect, _}) -> true;
is_of_the_way({auth, changed_key}) -> true;
is_of_the_way({auth, {refused, refused}}) -> true;
is_of_the_way(_) -> false.

%% What the first address did says more than that there is no second one.
first_failure(unknown, Reason) -> Reason;
first_failure(Failed, _Reason) -> Failed.
