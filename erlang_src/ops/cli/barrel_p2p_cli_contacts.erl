%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds a member at the contacts of the tool's token. Runs in the VM of the tool.
%%%
%%% The name of the member decides whether the tool needs a long or a short name. The search
%%% therefore starts distribution only for itself.
-module(barrel_p2p_cli_contacts).

%% API
-export([find/2]).

%% The wait for one address before the next one is dialled as well.
-define(STAGGER_MS, 500).
-define(LOOKUP_MS, 2000).
-define(NAME, 'undefined@localhost').

%% @doc Returns the first member that answers and has the full name `Wanted'.
%% With `""' any member will do. The error is the most informative failure of a dial.
-spec find(Wanted :: string(), TimeoutMs :: pos_integer()) ->
    {ok, node(), barrel_p2p_join:address()} | {error, Reason :: term()}.
find(Wanted, Timeout) ->
    _ = net_kernel:start([?NAME, shortnames]),
    Result =
        case barrel_p2p_endpoint:ensure_client(?NAME) of
            {ok, _} ->
                Addresses = lists:uniq(named_addresses() ++ unnamed_addresses()),
                dial(Addresses, 0, {Wanted, Timeout}, {connect, {unreachable, Addresses}});
            {error, _} ->
                {error, no_endpoint}
        end,
    _ = net_kernel:stop(),
    Result.

named_addresses() ->
    Found = [barrel_p2p_discovery:resolve(Node, ?LOOKUP_MS) || Node <- barrel_p2p_contacts:names()],
    [Address || {ok, Addresses} <- Found, Address <- Addresses].

unnamed_addresses() ->
    lists:flatmap(fun resolve/1, barrel_p2p_contacts:unnamed()).

resolve({dns, Host, Port}) ->
    #{groups := Groups} = barrel_p2p_discovery:resolve_dns(Host, Port, ?LOOKUP_MS),
    lists:append(Groups);
resolve({tcp, Host, Port}) ->
    [{tcp, Address} || Address <- resolve({dns, Host, Port})].

%% `Open' counts the dials without a result.
dial([], 0, _Search, Failure) ->
    {error, Failure};
dial([], Open, Search, Failure) ->
    await([], Open, Search, Failure);
dial([Address | Others], Open, Search, Failure) ->
    Tool = self(),
    _ = spawn(fun() -> Tool ! {?MODULE, Address, barrel_p2p_join:identify(Address)} end),
    await(Others, Open + 1, Search, Failure).

await(Others, Open, {Wanted, Timeout} = Search, Failure) ->
    receive
        {?MODULE, Address, {ok, Node}} ->
            case lists:member(Wanted, ["", atom_to_list(Node)]) of
                true -> {ok, Node, Address};
                false -> dial(Others, Open - 1, Search, Failure)
            end;
        {?MODULE, _Address, {error, {auth, _} = Refusal}} ->
            dial(Others, Open - 1, Search, Refusal);
        {?MODULE, _Address, {error, _}} ->
            dial(Others, Open - 1, Search, Failure)
    after wait_ms(Others, Timeout) ->
        case Others of
            [] -> {error, Failure};
            _ -> dial(Others, Open, Search, Failure)
        end
    end.

wait_ms([], Timeout) -> Timeout;
wait_ms(_Others, _Timeout) -> ?STAGGER_MS.
