%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The kernel parameters that restrict where the distribution listens and connects.
%%%
%%% The endpoint follows their address and their interface. Options that only tune TCP have no meaning for it. The
%%% functions run in the calling process and work in early boot.
-module(barrel_p2p_listen_options).

%% API
-export([ip/1, device/0, interfaces/1, restrictions/1, facts/0, findings/1]).

-export_type([facts/0]).

-type restriction() :: {ip, any | inet:ip_address()} | {bind_to_device, binary()} | {atom(), term()}.
-type facts() :: #{
    %% what the kernel parameters ask for
    wanted := [{Parameter :: atom(), restriction()}],
    %% what the endpoint does
    ip := any | inet:ip_address(),
    device := binary() | undefined
}.

%% @doc Returns the address of `inet_dist_use_interface', else that of `inet_dist_listen_options', as OTP does. A client
%% does not listen, and follows only the first.
-spec ip(member | client) -> any | inet:ip_address().
ip(Mode) ->
    hd([Ip || {_, {ip, Ip}} <- listening(Mode), inet:is_ip_address(Ip) orelse Ip =:= any] ++ [any]).

%% @doc Returns the interface of the option `bind_to_device', on the systems that can bind to one.
-spec device() -> binary() | undefined.
device() ->
    hd([Name || os:type() =:= {unix, linux}, {_, {bind_to_device, Name}} <- listening(member), is_device_name(Name)] ++ [undefined]).

%% @doc Keeps those results of `inet:getifaddrs/0' at which the endpoint can be reached. A name that has no address
%% itself may be a VRF, whose interfaces are not known here.
-spec interfaces([{Name :: string(), Options :: list()}]) -> [{Name :: string(), Options :: list()}].
interfaces(Interfaces) ->
    Device = device(),
    %% A further address of an interface may have a label such as `eth0:1'.
    IsDevice = fun(Name) -> unicode:characters_to_binary(hd(string:split(Name, ":"))) =:= Device end,
    case [Interface || {Name, Options} = Interface <- Interfaces, IsDevice(Name), lists:keymember(addr, 1, Options)] of
        [] -> Interfaces;
        Bound -> Bound
    end.

%% @doc Returns the socket options that restrict where a socket can be reached, in one form.
-spec restrictions(Options :: term()) -> [restriction()].
restrictions([{Name, Address} | Options]) when Name =:= ip; Name =:= ifaddr ->
    [{ip, address(Address)} | restrictions(Options)];
%% SO_BINDTODEVICE of Linux
restrictions([{raw, 1, 25, Name} | Options]) when is_binary(Name) ->
    restrictions([{bind_to_device, hd(binary:split(Name, <<0>>))} | Options]);
restrictions([{bind_to_device, <<>>} | Options]) ->
    restrictions(Options);
restrictions([{Name, _} = Option | Options]) when Name =:= bind_to_device; Name =:= netns; Name =:= fd; Option =:= {ipv6_v6only, true} ->
    [Option | restrictions(Options)];
restrictions([_ | Options]) ->
    restrictions(Options);
restrictions(_) ->
    [].

%% @doc Collects the input of {@link findings/1}. Nothing is wanted of an endpoint that is closed.
-spec facts() -> facts().
facts() ->
    case barrel_p2p_endpoint_table:lookup(open) of
        #{settings := #{listen_ip := Ip, bind_to_device := Device}, spec := Spec} ->
            %% Another carrier makes the connections with these options itself.
            Connecting = [Wanted || maps:get(dist, Spec, true), Wanted <- parameter(inet_dist_connect_options)],
            #{wanted => listening(maps:get(mode, Spec)) ++ Connecting, ip => Ip, device => Device};
        undefined ->
            #{wanted => [], ip => any, device => undefined}
    end.

%% @doc Returns a finding for each restriction that the endpoint does not follow.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{wanted := Wanted} = Facts) ->
    [
        barrel_p2p_finding:new(
            socket_option_ignored,
            warning,
            [atom_to_list(Parameter), " asks for ", barrel_p2p_text:term(Option), ", but the UDP socket ", place(Facts)],
            remedy(Parameter, Name),
            #{parameter => Parameter, option => Name}
        )
     || {Parameter, {Name, _} = Option} <- Wanted, not is_followed(Option, Facts)
    ].

%%%===================================================================
%%% Internal
%%%===================================================================

%% Of several addresses in the options, OTP takes the last.
listening(Mode) ->
    Options = lists:ukeysort(1, lists:reverse([Option || Mode =:= member, Option <- restrictions(value(inet_dist_listen_options))])),
    case barrel_p2p_safeguard:get_env(kernel, inet_dist_use_interface) of
        {ok, Ip} -> [{inet_dist_use_interface, {ip, address(Ip)}} | tag(inet_dist_listen_options, lists:keydelete(ip, 1, Options))];
        undefined -> tag(inet_dist_listen_options, Options)
    end.

parameter(Parameter) ->
    tag(Parameter, restrictions(value(Parameter))).

tag(Parameter, Options) ->
    [{Parameter, Option} || Option <- Options].

value(Parameter) ->
    case barrel_p2p_safeguard:get_env(kernel, Parameter) of
        {ok, Options} -> Options;
        undefined -> []
    end.

address(loopback) -> {127, 0, 0, 1};
address(#{family := inet6, addr := loopback}) -> {0, 0, 0, 0, 0, 0, 0, 1};
address(#{addr := Address}) -> address(Address);
address({Family, {Address, _Port}}) when Family =:= inet; Family =:= inet6 -> address(#{family => Family, addr => Address});
address({Address, Port}) when is_integer(Port) -> address(Address);
address(Address) -> Address.

is_device_name(Name) ->
    is_binary(Name) andalso unicode:characters_to_binary(Name) =:= Name.

is_followed({ip, Ip}, #{ip := Bound}) -> lists:member(Ip, [Bound, any, {0, 0, 0, 0}, {0, 0, 0, 0, 0, 0, 0, 0}]);
is_followed({bind_to_device, Name}, #{device := Device}) -> Name =:= Device;
%% Only the unspecified address also receives IPv4.
is_followed({ipv6_v6only, true}, #{ip := Bound}) -> is_tuple(Bound) andalso tuple_size(Bound) =:= 8;
is_followed(_Option, _Facts) -> false.

place(#{ip := Ip, device := Device}) ->
    Address =
        case Ip of
            any -> "all addresses";
            _ -> inet:ntoa(Ip)
        end,
    ["is bound to ", Address | [[" of ", Device] || Device =/= undefined]].

remedy(_Parameter, netns) ->
    "start the whole VM in that network namespace, and remove the option";
remedy(inet_dist_connect_options, _Name) ->
    "one socket listens and connects: set listen_ip, or the same option in inet_dist_listen_options, and start the node again";
remedy(_Parameter, _Name) ->
    "set listen_ip to the address that the node should use, remove the option, and start the node again".
