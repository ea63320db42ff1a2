%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The credit of the write queue: how much it accepts <em>in advance</em>, without waiting for the gossip node.
%%%
%%% With each batch the gossip node says whether it has plenty of room for names and for broadcasts. Shortly after that,
%%% any process may take credit and answer its caller at once. The queue returns the credit when the request is done.
%%% A request without credit waits for its result. So the limits of the registry are exact, and the queue is bounded.
-module(barrel_p2p_write_credit).

%% API
-export([new/0, take/4, give_back/3, grant/3]).

-export_type([credit/0, kind/0, cost/0]).

%% For each kind, the cost of the requests in the queue and the monotonic millisecond at which the grant ends.
-opaque credit() :: atomics:atomics_ref().
-type kind() :: names | broadcasts.
-type cost() :: non_neg_integer().

%% Other nodes take room too, and a node with smaller limits may join.
-define(GRANT_MS, 50).

%% @doc Returns a credit that grants nothing.
-spec new() -> credit().
new() ->
    Credit = atomics:new(4, []),
    lists:foreach(fun(Kind) -> grant(Kind, false, Credit) end, [names, broadcasts]),
    Credit.

%% @doc Takes credit for `Count' requests that have `Bytes' together.
-spec take(kind(), Count :: non_neg_integer(), Bytes :: non_neg_integer(), credit()) -> {ok, cost()} | none.
take(Kind, Count, Bytes, Credit) ->
    {Index, Overhead, Limit} = terms(Kind),
    Cost = Count * Overhead + Bytes,
    case barrel_p2p_time:now_ms() < atomics:get(Credit, Index + 1) andalso atomics:add_get(Credit, Index, Cost) of
        false ->
            none;
        Used when Used =< Limit ->
            {ok, Cost};
        _ ->
            ok = give_back(Kind, Cost, Credit),
            none
    end.

%% @doc Returns the credit of a request that is done.
-spec give_back(kind(), cost(), credit()) -> ok.
give_back(Kind, Cost, Credit) ->
    atomics:sub(Credit, element(1, terms(Kind)), Cost).

%% @doc Records whether the gossip node has plenty of room.
-spec grant(kind(), boolean(), credit()) -> ok.
grant(Kind, true, Credit) -> atomics:put(Credit, element(1, terms(Kind)) + 1, barrel_p2p_time:now_ms() + ?GRANT_MS);
grant(Kind, false, Credit) -> atomics:put(Credit, element(1, terms(Kind)) + 1, barrel_p2p_time:now_ms()).

%% The limits are within what the gossip node calls plenty: 8192 names of 4 MiB, and 1 MiB of broadcasts.
terms(names) -> {1, 512, 2 bsl 20};
terms(broadcasts) -> {3, 192, 512 bsl 10}.
