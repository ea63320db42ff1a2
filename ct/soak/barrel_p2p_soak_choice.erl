%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Draws the random operations of the soak.
%%%
%%% A *choice* is the operation for one tick, with two node slots, a number and a fraction as its
%%% parameters. A seed always gives the same sequence of choices, because an operation that is
%%% skipped consumes as many random numbers as one that runs.
-module(barrel_p2p_soak_choice).

%% API
-export([new/1, draw/1, kinds/0, is_fault/1]).

-export_type([rng/0, kind/0, choice/0]).

-opaque rng() :: rand:state().
-type kind() ::
    register | update | unregister | die | ask
    | put_memory | put_disk | remove_memory | remove_disk
    | broadcast | call | bulk | watch
    | kill | stop | leave | add | retire | cut | freeze.
-type choice() :: #{
    kind := kind(),
    %% the node that runs it, and a second node, as fractions of the number of slots
    slot := float(),
    other := float(),
    %% selects the name, the key, or the sides of a partition
    number := non_neg_integer(),
    %% a duration or size, as a fraction of its maximum
    part := float()
}.

-spec new(Seed :: integer()) -> rng().
new(Seed) ->
    rand:seed_s(exsss, Seed).

-spec draw(rng()) -> {choice(), rng()}.
draw(Rng) ->
    {Weight, D1} = rand:uniform_s(total(), Rng),
    {Slot, D2} = rand:uniform_s(D1),
    {Other, D3} = rand:uniform_s(D2),
    {Number, D4} = rand:uniform_s(1 bsl 30, D3),
    {Part, D5} = rand:uniform_s(D4),
    {#{kind => pick(Weight, weights()), slot => Slot, other => Other, number => Number, part => Part}, D5}.

%% @doc All kinds, in the order of the table.
-spec kinds() -> [kind()].
kinds() ->
    [Kind || {Kind, _} <- weights()].

%% @doc Whether a kind is a fault or a change of membership, and not application work.
-spec is_fault(kind()) -> boolean().
is_fault(Kind) ->
    lists:member(Kind, [kill, stop, leave, add, retire, cut, freeze]).

%% About 18 of 2,000 choices are faults: one every three seconds. With more, the cluster would never be
%% complete between two faults.
weights() ->
    [
        {register, 380},
        {update, 100},
        {unregister, 120},
        {die, 120},
        {ask, 280},
        {put_memory, 200},
        {put_disk, 200},
        {remove_memory, 40},
        {remove_disk, 40},
        {broadcast, 140},
        {call, 200},
        {bulk, 50},
        {watch, 140},
        {kill, 4},
        {stop, 3},
        {leave, 3},
        {add, 2},
        {retire, 2},
        {cut, 2},
        {freeze, 2}
    ].

total() ->
    lists:sum([Weight || {_, Weight} <- weights()]).

pick(Weight, [{Kind, Share} | _]) when Weight =< Share -> Kind;
pick(Weight, [{_, Share} | Rest]) -> pick(Weight - Share, Rest).
