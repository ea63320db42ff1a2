%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Chooses the addresses that this node announces in its member record.
%%%
%%% A record holds four addresses. Those in the key `advertise' come first, then the local addresses that reach linked
%%% peers and contacts. A node behind a NAT also announces its outside address, which peers report over the links that
%%% this node initiated. Rust fills one slot with a marker for the relays of such a node, for `tcp_port' and for `{relay, false}'.
%%%
%%% The server repeats the choice when Rust reports a change of interfaces or links, and periodically in case the system
%%% reports no changes.
-module(barrel_p2p_addresses).
-behaviour(gen_server).

%% API
-export([start_link/0, request_refresh/0, announced/0, left_out/0, outside/0, initial/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).
%% Internal, exported for tests
-export([choose/1]).

-export_type([choice/0, facts/0]).

-type address() :: barrel_p2p_discovery:address().
%% `outside' has one address at most.
-type choice() :: #{announced := [address()], outside := [address()], left_out := [address()]}.
-type facts() :: #{
    %% The key `advertise', with host names resolved.
    advertised := [address()],
    port := inet:port_number(),
    bound := any | inet:ip_address(),
    %% Addresses of the interfaces that are up.
    interfaces := [inet:ip_address()],
    %% The host part of the node name, if it is an IP address.
    named := [inet:ip_address()],
    %% Local addresses that links to other machines use, or that links to contacts would use.
    used := [inet:ip_address()],
    %% Addresses at which peers see this node.
    seen := [address()],
    hidden := boolean(),
    %% The node has a `tcp_port', or does not relay.
    marked := boolean(),
    %% The current content of the record.
    announced := [address()],
    outside := [address()]
}.

-define(NO_ADDRESSES, #{announced => [], outside => [], left_out => []}).

-record(state, {
    choice = ?NO_ADDRESSES :: choice(),
    %% The timer of the next refresh. `soon' means that it was set to ?SOON_MS.
    timer :: reference() | undefined,
    soon = false :: boolean()
}).

%% Address slots in a member record.
-define(MAX_ANNOUNCED, 4).
%% Period of the refresh when no change is reported.
-define(PERIOD_MS, 10000).
%% Timeout for resolving a name in `advertise'.
-define(NAME_MS, 3000).
%% Delay of a refresh after a change, because changes come in bursts.
-define(SOON_MS, 200).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Schedules a refresh after a change of interfaces, links or the endpoint. Asynchronous.
-spec request_refresh() -> ok.
request_refresh() ->
    gen_server:cast(?MODULE, refresh).

%% @doc Returns the announced addresses, best first, or `[]' if the endpoint is closed.
-spec announced() -> [address()].
announced() ->
    maps:get(announced, current()).

%% @doc Returns the addresses that do not fit into the record.
-spec left_out() -> [address()].
left_out() ->
    maps:get(left_out, current()).

%% @doc The address at which peers see this node, if it is behind a NAT.
-spec outside() -> [address()].
outside() ->
    maps:get(outside, current()).

%% @doc Returns the addresses for the first record, before any link exists. Does not call the server.
-spec initial() -> [address()].
initial() ->
    case compute_choice(?NO_ADDRESSES, fun ip/1) of
        {ok, #{announced := Announced}} -> Announced;
        {error, _} -> []
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    {ok, refresh(#state{})}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call(current, _From, State) ->
    #state{choice = Choice} = Refreshed = refresh(State),
    {reply, Choice, Refreshed};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(refresh, #state{soon = false, timer = Timer} = State) ->
    _ = Timer =:= undefined orelse erlang:cancel_timer(Timer),
    {noreply, State#state{timer = erlang:start_timer(?SOON_MS, self(), refresh), soon = true}};
handle_cast(refresh, State) ->
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({timeout, Timer, refresh}, #state{timer = Timer} = State) ->
    {noreply, refresh(State#state{timer = undefined})};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

current() ->
    try
        gen_server:call(?MODULE, current, infinity)
    catch
        %% The application is not running.
        exit:{noproc, _} -> #{announced => initial(), outside => [], left_out => []}
    end.

%% The gossip node updates the record only if the addresses have changed.
refresh(#state{choice = Before, timer = Timer} = State) ->
    _ = Timer =:= undefined orelse erlang:cancel_timer(Timer),
    Next = State#state{timer = barrel_p2p_routine:start_timer(?PERIOD_MS, refresh), soon = false},
    case compute_choice(Before, fun resolve/1) of
        {ok, Choice} ->
            ok = barrel_p2p_gossip:announce(Choice),
            Next#state{choice = Choice};
        %% Out of file descriptors.
        {error, _} ->
            Next
    end.

compute_choice(#{announced := Announced, outside := Outside}, Resolve) ->
    case {barrel_p2p_endpoint:port(), barrel_p2p_interfaces:list(fun barrel_p2p_listen_options:interfaces/1)} of
        {undefined, _} ->
            {ok, ?NO_ADDRESSES};
        {{ok, Port}, {Listing, Interfaces}} when is_list(Interfaces) ->
            {Used, Seen} = sources(),
            {ok,
                choose(#{
                    advertised =>
                        [{Ip, At} || {Host, At} <- barrel_p2p_config:get(advertise), Ip <- host_ips(Host, Resolve)],
                    port => Port,
                    bound => barrel_p2p_settings:bind_ip(),
                    interfaces => [Ip || {Ip, up} <- Interfaces] ++ [Ip || Listing =:= partial, Ip <- Used],
                    named => ip(barrel_p2p_host:host_of(barrel_p2p_endpoint:name(node()))),
                    used => Used,
                    seen => Seen,
                    hidden => barrel_p2p_flags:is_hidden(),
                    marked => barrel_p2p_settings:value(tcp_port) =/= undefined orelse not barrel_p2p_settings:value(relay),
                    announced => Announced,
                    outside => Outside
                })};
        {_, {error, _} = Error} ->
            Error
    end.

resolve(Host) ->
    barrel_p2p_host:addresses(Host, ?NAME_MS, []).

ip(Host) ->
    case inet:parse_address(Host) of
        {ok, Ip} -> [Ip];
        {error, einval} -> []
    end.

sources() ->
    case barrel_p2p_endpoint:handle() of
        {ok, Handle} -> barrel_p2p_nif:node_sources(Handle, contacts());
        {error, closed} -> {[], []}
    end.

%% Host names are not resolved. That may be slow, and a reachable contact has a link anyway.
contacts() ->
    [
        {Ip, Port}
     || Contact <- barrel_p2p_contacts:named(), {Host, Port} <- [endpoint(Contact)], Ip <- host_ips(Host, fun ip/1)
    ].

endpoint({_Node, Endpoint}) -> Endpoint;
endpoint(Node) -> {barrel_p2p_host:host_of(Node), 9}.

host_ips(Ip, _Resolve) when is_tuple(Ip) -> [Ip];
host_ips(Host, Resolve) -> Resolve(barrel_p2p_host:text(Host)).

%% @private Addresses that are already announced keep their order, so that the record rarely changes.
-spec choose(facts()) -> choice().
choose(#{advertised := Advertised, port := Port, bound := Bound, announced := Announced} = Facts) ->
    #{interfaces := Interfaces, named := Named, used := Used, hidden := Hidden, marked := Marked} = Facts,
    Ips =
        case Bound of
            _ when Bound =:= any; Bound =:= {0, 0, 0, 0}; Bound =:= {0, 0, 0, 0, 0, 0, 0, 0} ->
                Reachable = [Ip || Ip <- Interfaces, Bound =:= any orelse tuple_size(Bound) =:= tuple_size(Ip), is_dialable(Ip)],
                rank(Reachable, Named, Used, [Ip || {Ip, _} <- Announced]);
            _ ->
                [Bound]
        end,
    Addresses = unique(Advertised ++ [{Ip, Port} || Ip <- Ips]),
    Outside = choose_outside(Addresses, Facts),
    FreeSlots = ?MAX_ANNOUNCED - length(Outside) - length([mark || Hidden]) - length([mark || Marked orelse Outside =/= []]),
    {Chosen, Rest} = lists:split(min(FreeSlots, length(Addresses)), Addresses),
    #{announced => Chosen, outside => Outside, left_out => Rest}.

%% Some NATs use a different port for each peer, so the announced address is kept while any peer still sees it. It is
%% also kept while no link passes the NAT, unless this node has lost its first address.
choose_outside(Addresses, #{seen := Seen, outside := Before, announced := Announced} = Facts) ->
    #{interfaces := Interfaces, advertised := Advertised} = Facts,
    case [Address || {Ip, _} = Address <- Seen, not lists:member(Ip, Interfaces)] of
        [] ->
            [Address || lists:sublist(Announced, 1) -- Addresses =:= [], Address <- Before];
        Translated ->
            [hd([Address || Address <- Before, lists:member(Address, Translated)] ++ Translated)]
    end -- Advertised.

%% A loopback address is useless to other machines. It is announced only while no link or contact involves another
%% machine, because it always works for local nodes.
rank(Reachable, Named, Used, Announced) ->
    {Loopback, Outside} = lists:partition(fun is_loopback/1, Reachable),
    AnnouncedFirst = fun(Ips) -> [Ip || Ip <- Announced, lists:member(Ip, Ips)] ++ Ips end,
    {Ipv4, Ipv6} = lists:partition(fun(Ip) -> tuple_size(Ip) =:= 4 end, Outside),
    Ranked = Named ++ AnnouncedFirst([Ip || Ip <- Used, lists:member(Ip, Outside)]) ++ AnnouncedFirst(Ipv4 ++ Ipv6),
    unique([Ip || Ip <- Ranked, Used =:= [] orelse not is_loopback(Ip)] ++ [Ip || Outside =:= [], Used =:= [], Ip <- Loopback]).

unique([]) -> [];
unique([First | Rest]) -> [First | unique([Other || Other <- Rest, Other =/= First])].

is_loopback({127, _, _, _}) -> true;
is_loopback({0, 0, 0, 0, 0, 0, 0, 1}) -> true;
is_loopback(_) -> false.

%% An IPv6 link-local address is unusable without its interface.
is_dialable({16#fe80, _, _, _, _, _, _, _}) -> false;
is_dialable(_) -> true.
