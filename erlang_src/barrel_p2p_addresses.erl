%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The addresses at which others reach this node, as its record announces them.
%%%
%%% A record has room for four. Those of the key `advertise' come first, then those that links and contacts use. The process compares what is
%%% announced with the interfaces and links of now: when the native library reports that they have changed, and
%%% from time to time where the system reports nothing.
%%%
%%% A node behind a NAT also announces its outside address, which peers report over the links that it has dialled.
-module(barrel_p2p_addresses).
-behaviour(gen_server).

%% API
-export([start_link/0, look/0, announced/0, left_out/0, outside/0, initial/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).
%% Internal, exported for tests
-export([choose/1]).

-export_type([choice/0, facts/0]).

-type address() :: barrel_p2p_discovery:address().
%% `outside' has one address at most.
-type choice() :: #{announced := [address()], outside := [address()], left_out := [address()]}.
-type facts() :: #{
    %% what the operator says, with names looked up
    advertised := [address()],
    port := inet:port_number(),
    bound := any | inet:ip_address(),
    %% addresses of the interfaces that are up
    interfaces := [inet:ip_address()],
    %% the host part of the name of this node, if it is an address
    named := [inet:ip_address()],
    %% addresses of this machine that links to other machines use, and contacts would
    used := [inet:ip_address()],
    %% where peers see this node
    seen := [address()],
    hidden := boolean(),
    %% in the record now
    announced := [address()],
    outside := [address()]
}.

-define(NOTHING, #{announced => [], outside => [], left_out => []}).

-record(state, {
    choice = ?NOTHING :: choice(),
    %% the next look, and whether it is a soon one
    timer :: reference() | undefined,
    soon = false :: boolean()
}).

%% The room of a record.
-define(MAX_ANNOUNCED, 4).
%% Where no change is reported.
-define(PERIOD_MS, 10000).
%% Bound of a look at the names in `advertise'.
-define(NAME_MS, 3000).
%% Interfaces and links change several at a time.
-define(SOON_MS, 200).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Interfaces or links have changed, or there is another endpoint. Returns at once.
-spec look() -> ok.
look() ->
    gen_server:cast(?MODULE, look).

%% @doc Where others reach this node, the most useful first. None without an open port.
-spec announced() -> [address()].
announced() ->
    maps:get(announced, current()).

%% @doc Addresses of this machine that a record has no room for.
-spec left_out() -> [address()].
left_out() ->
    maps:get(left_out, current()).

%% @doc The address at which peers see this node, if it is behind a NAT.
-spec outside() -> [address()].
outside() ->
    maps:get(outside, current()).

%% @doc What a record begins with, before there are links. Asks no other process.
-spec initial() -> [address()].
initial() ->
    case find(?NOTHING, fun ip/1) of
        {ok, #{announced := Announced}} -> Announced;
        {error, _} -> []
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    {ok, compare(#state{})}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call(current, _From, State) ->
    #state{choice = Choice} = Compared = compare(State),
    {reply, Choice, Compared};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(look, #state{soon = false, timer = Timer} = State) ->
    _ = Timer =:= undefined orelse erlang:cancel_timer(Timer),
    {noreply, State#state{timer = erlang:start_timer(?SOON_MS, self(), look), soon = true}};
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({timeout, Timer, look}, #state{timer = Timer} = State) ->
    {noreply, compare(State#state{timer = undefined})};
handle_info(_Message, State) ->
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

current() ->
    try
        gen_server:call(?MODULE, current, infinity)
    catch
        %% the application does not run
        exit:{noproc, _} -> #{announced => initial(), outside => [], left_out => []}
    end.

%% The gossip renews the record only when the addresses differ from those in it.
compare(#state{choice = Before, timer = Timer} = State) ->
    _ = Timer =:= undefined orelse erlang:cancel_timer(Timer),
    Next = State#state{timer = erlang:start_timer(?PERIOD_MS, self(), look), soon = false},
    case find(Before, fun look_up/1) of
        {ok, Choice} ->
            ok = barrel_p2p_gossip:announce(Choice),
            Next#state{choice = Choice};
        %% no file descriptor is left
        {error, _} ->
            Next
    end.

find(#{announced := Announced, outside := Outside}, LookUp) ->
    case {barrel_p2p_endpoint:port(), inet:getifaddrs()} of
        {undefined, _} ->
            {ok, ?NOTHING};
        {{ok, Port}, {ok, Interfaces}} ->
            {Used, Seen} = sources(),
            {ok,
                choose(#{
                    advertised => [{Ip, At} || {Host, At} <- barrel_p2p_config:get(advertise), Ip <- given(Host, LookUp)],
                    port => Port,
                    bound => barrel_p2p_settings:bind_ip(),
                    interfaces => [
                        Ip
                     || {_Name, Options} <- Interfaces,
                        lists:member(up, proplists:get_value(flags, Options, [])),
                        {addr, Ip} <- Options
                    ],
                    named => ip(barrel_p2p_discovery:host_of(barrel_p2p_endpoint:name(node()))),
                    used => Used,
                    seen => Seen,
                    hidden => barrel_p2p_flags:is_hidden(),
                    announced => Announced,
                    outside => Outside
                })};
        {_, {error, _} = Error} ->
            Error
    end.

look_up(Host) ->
    barrel_p2p_discovery:addresses(Host, ?NAME_MS, []).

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

%% Names are not looked up: that may take long, and each contact that answers has a link.
contacts() ->
    [{Ip, Port} || Contact <- barrel_p2p_contacts:named(), {Host, Port} <- [endpoint(Contact)], Ip <- given(Host, fun ip/1)].

endpoint({_Node, Endpoint}) -> Endpoint;
endpoint(Node) -> {barrel_p2p_discovery:host_of(Node), 9}.

given(Ip, _LookUp) when is_tuple(Ip) -> [Ip];
given(Host, LookUp) -> LookUp(barrel_p2p_discovery:text(Host)).

%% @private Those that are announced now keep their order, so that the record seldom changes.
-spec choose(facts()) -> choice().
choose(#{advertised := Advertised, port := Port, bound := Bound, announced := Announced} = Facts) ->
    #{interfaces := Interfaces, named := Named, used := Used, hidden := Hidden} = Facts,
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
    Room = ?MAX_ANNOUNCED - length(Outside) - length([mark || Hidden]),
    {Chosen, Rest} = lists:split(min(Room, length(Addresses)), Addresses),
    #{announced => Chosen, outside => Outside, left_out => Rest}.

%% Some NATs show each peer another port, so the announced address stays while any peer sees it. It also stays while
%% no link leaves through the NAT, unless the node has lost its first address.
choose_outside(Addresses, #{seen := Seen, outside := Before, announced := Announced} = Facts) ->
    #{interfaces := Interfaces, advertised := Advertised} = Facts,
    case [Address || {Ip, _} = Address <- Seen, not lists:member(Ip, Interfaces)] of
        [] ->
            [Address || lists:sublist(Announced, 1) -- Addresses =:= [], Address <- Before];
        Translated ->
            [hd([Address || Address <- Before, lists:member(Address, Translated)] ++ Translated)]
    end -- Advertised.

%% To other machines a loopback address means themselves. It is announced while there are none: to nodes of this machine
%% it is the address that always works.
rank(Reachable, Named, Used, Announced) ->
    {Loopback, Outside} = lists:partition(fun is_loopback/1, Reachable),
    Kept = fun(Ips) -> [Ip || Ip <- Announced, lists:member(Ip, Ips)] ++ Ips end,
    {Fours, Sixes} = lists:partition(fun(Ip) -> tuple_size(Ip) =:= 4 end, Outside),
    Ranked = Named ++ Kept([Ip || Ip <- Used, lists:member(Ip, Outside)]) ++ Kept(Fours ++ Sixes),
    unique([Ip || Ip <- Ranked, Used =:= [] orelse not is_loopback(Ip)] ++ [Ip || Outside =:= [], Used =:= [], Ip <- Loopback]).

unique([]) -> [];
unique([First | Rest]) -> [First | unique([Other || Other <- Rest, Other =/= First])].

is_loopback({127, _, _, _}) -> true;
is_loopback({0, 0, 0, 0, 0, 0, 0, 1}) -> true;
is_loopback(_) -> false.

%% A link-local address of IPv6 means nothing without its interface.
is_dialable({16#fe80, _, _, _, _, _, _, _}) -> false;
is_dialable(_) -> true.
