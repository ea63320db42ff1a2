%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Lists the IP addresses of this machine. Runs in the calling process.
-module(barrel_p2p_interfaces).

%% API
-export([list/0]).

%% @doc Returns each address with the state of its interface.
%%
%% Linux lists all addresses only over a netlink socket, which a service manager may forbid. The result is then
%% `partial': it has the first IPv4 address of each interface at most. `{error, Reason}' means that no descriptor is free.
-spec list() -> {complete | partial, [{inet:ip_address(), up | down}]} | {error, emfile | enfile | system_limit}.
list() ->
    case inet:getifaddrs() of
        {ok, Interfaces} ->
            {complete, lists:append([addresses(Options) || {_Name, Options} <- Interfaces])};
        {error, Reason} when Reason =:= emfile; Reason =:= enfile; Reason =:= system_limit ->
            {error, Reason};
        {error, _} ->
            {partial, [
                Address
             || {ok, Names} <- [inet:getiflist()],
                Name <- lists:uniq(Names),
                {ok, Options} <- [inet:ifget(Name, [flags, addr])],
                Address <- addresses(Options)
            ]}
    end.

addresses(Options) ->
    State =
        case lists:member(up, proplists:get_value(flags, Options, [])) of
            true -> up;
            false -> down
        end,
    [{Ip, State} || {addr, Ip} <- Options].
