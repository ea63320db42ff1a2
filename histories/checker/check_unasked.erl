%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc When a side must run an entity that no request asks for: it has the state, and what its store needs.
%%% {@link check_wakes} and {@link check_connectors} share this model.
-module(check_unasked).

%% API
-export([stores/0, has_connectors/1, name/2, to_write/4, list_duties/4, has_state/5, limit_ms/4]).

-include("check.hrl").

-type host() :: history_world:host().
-type history() :: check_history:history().
-type store() :: shop_lists:kind().

%% The time for a start, and that while partitions move or a line is bad.
-define(LIMIT_MS, 3000).
-define(SLOW_LIMIT_MS, 10000).

-spec stores() -> [store()].
stores() ->
    lists:filter(fun shop_lists:is_entity/1, shop_lists:kinds()).

-spec has_connectors(history()) -> boolean().
has_connectors(History) ->
    Has = fun(Feature) -> check_history:has(Feature, History) end,
    Has(connectors) andalso lists:any(Has, stores()).

%% @doc Returns the subject of a finding.
-spec name(store(), timers | connectors) -> atom().
name(Store, Feature) ->
    shop_lists:companion_name(Store, Feature).

%% @doc Returns the write of a callback that has run on a host, and whose caller got the reply.
-spec to_write(host(), Ran :: integer(), Acknowledged :: integer(), history()) -> #write{}.
to_write(Host, Ran, Acknowledged, History) ->
    Serving = #serving{position = 1, ms = Ran, returned = Ran, host = Host},
    Request = #request{id = 1, host = Host, action = add, began = Ran, ended = Acknowledged, result = {ok, ok}},
    check_conflicts:to_write(Serving, Request, History).

%% @doc Returns the periods in which the side of a host has these needs and those of the store. The first worker
%% stands for its side. A node of the previous release is a worker without these entities, and may lead Raft.
-spec list_duties(store(), [check_duty:need()], host(), history()) -> [check_phases:period()].
list_duties(Store, Needs, Host, #history{ended = End, lives = Lives} = History) ->
    IsFirst = fun(#side{workers = Workers}) -> lists:sublist(Workers, 1) =:= [Host] end,
    Standing = check_phases:stretches(IsFirst, Host, History),
    Owed = [check_duty:periods(Need, Host, recovered, History) || Need <- [check_stores:need(Store) | Needs]],
    Released = [{From, To + ?FAILOVER_MS} || #life{version = released, from = From, to = To} <- Lives],
    check_periods:subtract(lists:foldl(fun check_periods:intersect/2, [{0, End}], [Standing | Owed]), Released).

%% @doc Whether the side of a host must have a write at a time.
-spec has_state(store(), #write{}, host(), Ms :: integer(), history()) -> boolean().
has_state(_Store, #write{ended = Ended}, _Host, Ms, _History) when Ms < Ended ->
    false;
has_state(memory_entities, #write{began = Began}, _Host, Ms, History) ->
    not check_log:may_have_lost_states(Began, Ms, History);
has_state(map_entities, Write, Host, Ms, History) ->
    check_spread:must_see(Write, Host, Ms, History);
has_state(Store, Write, _Host, Ms, History) ->
    check_stores:is_kept(Store, Write, Ms, History).

%% @doc Returns how long a side may take to start a key, from a time on.
-spec limit_ms(host(), From :: integer(), To :: integer(), history()) -> pos_integer().
limit_ms(Host, From, To, History) ->
    case check_duty:has_moves(Host, From, To, History) orelse check_duty:is_slowed(Host, From, To, History) of
        true -> check_duty:allow(?SLOW_LIMIT_MS, Host, From, To, History);
        false -> ?LIMIT_MS
    end.
