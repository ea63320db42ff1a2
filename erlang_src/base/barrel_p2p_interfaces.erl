%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Lists the IP addresses of this machine. Runs in the calling process.
-module(barrel_p2p_interfaces).

%% API
-export([list/0, list/1]).

-type listing() :: {complete | partial, [{inet:ip_address(), up | down}]} | {error, emfile | enfile | system_limit}.

%% @doc Returns each address with the state of its interface.
%%
%% Linux lists all addresses only over a netlink socket, which a service manager may forbid. The result is then
%% `partial': it has the first IPv4 address of each interface at most. `{error, Reason}' means that no descriptor is free.
-spec list() -> listing().
list() ->
    list(fun(Interfaces) -> Interfaces end).

%% @doc Like {@link list/0}, for the interfaces that `Select' keeps of a result of `inet:getifaddrs/0'.
-spec list(Select :: fun(([{string(), list()}]) -> [{string(), list()}])) -> listing().
list(Select) ->
    case inet:getifaddrs() of
        {ok, Interfaces} ->
            {complete, addresses_of(Select(Interfaces))};
        {error, Reason} when Reason =:= emfile; Reason =:= enfile; Reason =:= system_limit ->
            {error, Reason};
        {error, _} ->
            Interfaces = [
                {Name, Options}
             || {ok, Names} <- [inet:getiflist()],
                Name <- lists:uniq(Names),
                {ok, Options} <- [inet:ifget(Name, [flags, addr])]
            ],
            {partial, addresses_of(Select(Interfaces))}
    end.

addresses_of(Interfaces) ->
    lists:append([addresses(Options) || {_Name, Options} <- Interfaces]).

addresses(Options) ->
    State =
        case lists:member(up, proplists:get_value(flags, Options, [])) of
            true -> up;
            false -> down
        end,
    [{Ip, State} || {addr, Ip} <- Options].
