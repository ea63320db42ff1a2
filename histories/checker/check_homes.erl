%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Where the process of a list can be. A fault excuses only the lists that it can have hit.
-module(check_homes).

%% API
-export([index/1, after_serving/4, before/5, count_servings/4]).

-export_type([index/0]).

-include("check.hrl").

-type host() :: history_world:host().
-type history() :: check_history:history().
%% The times and hosts at which each list was served or its child began, the latest first.
-opaque index() :: #{shop_lists:name() => [{Ms :: integer(), host()}]}.

-spec index(history()) -> index().
index(#history{requests = Requests, entries = Entries}) ->
    Served = [
        {List, Ms, Host}
     || #request{subject = List, servings = All} <- Requests, #serving{ms = Ms, host = Host} <- All
    ],
    Began = [{List, Ms, Host} || {Ms, Host, {child_began, _Id, List, _Fence}} <- Entries],
    Latest = lists:reverse(lists:sort(Served ++ Began)),
    maps:groups_from_list(fun({List, _, _}) -> List end, fun({_, Ms, Host}) -> {Ms, Host} end, Latest).

-spec count_servings(shop_lists:name(), From :: integer(), To :: integer(), index()) -> non_neg_integer().
count_servings(List, From, To, Index) ->
    length([Ms || {Ms, _Host} <- maps:get(List, Index, []), Ms >= From, Ms =< To]).

%% @doc Returns the hosts that can have a list at `Ms', on the side of a host.
-spec before(shop_lists:name(), host(), Ms :: integer(), index(), history()) -> [host()].
before(List, Host, Ms, Index, History) ->
    Peers = check_phases:peers(Host, Ms - 1, Ms - 1, History),
    IsSighting = fun({At, On}) -> At < Ms andalso lists:member(On, Peers) end,
    case lists:search(IsSighting, maps:get(List, Index, [])) of
        {value, Sighting} -> after_serving(List, Sighting, {Ms, Index}, History);
        false -> Peers
    end.

%% @doc Returns the hosts that can have the state of a list at a later time. It stays on its host
%% unless something moves children, or its child is started elsewhere.
-spec after_serving(shop_lists:name(), {Since :: integer(), host()}, {Ms :: integer(), index()}, history()) ->
    [host()].
after_serving(List, {Since, Host}, {Ms, Index}, #history{lives = Lives} = History) ->
    Until = max(Since, Ms - 1),
    MayHaveMoved =
        (check_timeline:life_at(Host, Since + 1, Lives))#life.to < Ms orelse
            check_duty:has_moves(Host, Since, Until, History) orelse
            check_duty:find_shocks([loss, reunion, trouble], Host, Since, Until, History) =/= [],
    case MayHaveMoved of
        true ->
            [
                Other
             || #life{host = Other} <- Lives, check_spread:may_know(Host, Other, Since, Until, History)
            ];
        false ->
            Peers = check_phases:peers(Host, Until, Until, History),
            Later = [
                On
             || {At, On} <- maps:get(List, Index, []), At > Since, At < Ms, lists:member(On, Peers)
            ],
            lists:usort([Host | Later])
    end.
