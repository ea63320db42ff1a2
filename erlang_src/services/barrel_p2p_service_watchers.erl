%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The subscribers of service events, indexed by their filters. Runs in `barrel_p2p_registry'.
%%%
%%% An event costs one lookup of its name, and one test for each different pattern.
-module(barrel_p2p_service_watchers).

%% API
-export([check_filter/1, restore/0, add/3, remove/2, notify/2]).

-export_type([watchers/0]).

-type filter() :: barrel_p2p:service_filter().

-record(watchers, {
    subscribers :: barrel_p2p_subscribers:subscribers([filter()]),
    by_filter = #{} :: #{filter() => #{pid() => []}},
    %% the `match' filters among these
    patterns = #{} :: #{filter() => ets:comp_match_spec()}
}).

-opaque watchers() :: #watchers{}.

%% @doc Returns a filter in the form that {@link add/3} takes. Raises in the caller if it is invalid.
-spec check_filter(filter()) -> filter().
check_filter({match, Pattern} = Filter) ->
    _ = compile(Pattern),
    Filter;
check_filter({name, Name}) ->
    {name, barrel_p2p_canonical:normalize(Name)};
check_filter(all) ->
    all.

%% @doc Returns the watchers of the previous server, see {@link barrel_p2p_subscribers:restore/1}.
-spec restore() -> watchers().
restore() ->
    Subscribers = barrel_p2p_subscribers:restore(?MODULE),
    Pairs = [
        {Pid, Filter}
     || {Pid, Filters} <- barrel_p2p_subscribers:to_list(Subscribers), Filter <- Filters
    ],
    Index = fun({Pid, Filter}, Watchers) -> index(Pid, Filter, Watchers) end,
    lists:foldl(Index, #watchers{subscribers = Subscribers}, Pairs).

%% @doc Adds a filter of a process, unless it has that filter.
-spec add(pid(), filter(), watchers()) -> watchers().
add(Pid, Filter, #watchers{subscribers = Subscribers, by_filter = ByFilter} = Watchers) ->
    case ByFilter of
        #{Filter := #{Pid := _}} ->
            Watchers;
        #{} ->
            Filters = [Filter | barrel_p2p_subscribers:get(Pid, Subscribers, [])],
            Added = barrel_p2p_subscribers:put(Pid, Filters, Subscribers),
            index(Pid, Filter, Watchers#watchers{subscribers = Added})
    end.

%% @doc Removes all filters of a process.
-spec remove(pid(), watchers()) -> watchers().
remove(Pid, #watchers{subscribers = Subscribers} = Watchers) ->
    Filters = barrel_p2p_subscribers:get(Pid, Subscribers, []),
    Removed = Watchers#watchers{subscribers = barrel_p2p_subscribers:remove(Pid, Subscribers)},
    lists:foldl(fun(Filter, Acc) -> unindex(Pid, Filter, Acc) end, Removed, Filters).

%% @doc Sends an event once to each process that has a filter for its name.
-spec notify(barrel_p2p:service_event(), watchers()) -> ok.
notify(_Event, #watchers{by_filter = ByFilter}) when map_size(ByFilter) =:= 0 ->
    ok;
notify(Event, #watchers{by_filter = ByFilter, patterns = Patterns}) ->
    Name = element(2, Event),
    Matching = [
        Filter
     || {Filter, Spec} <- maps:to_list(Patterns), ets:match_spec_run([{Name}], Spec) =/= []
    ],
    Collect = fun(Filter, Pids) -> maps:merge(Pids, maps:get(Filter, ByFilter, #{})) end,
    Receivers = lists:foldl(Collect, #{}, [all, {name, Name} | Matching]),
    Send = fun(Pid) -> barrel_p2p_forwarder:send(Pid, {barrel_p2p_service_event, Event}) end,
    lists:foreach(Send, maps:keys(Receivers)).

index(Pid, Filter, #watchers{by_filter = ByFilter, patterns = Patterns} = Watchers) ->
    Pids = maps:get(Filter, ByFilter, #{}),
    Indexed = Watchers#watchers{by_filter = ByFilter#{Filter => Pids#{Pid => []}}},
    case Filter of
        {match, Pattern} -> Indexed#watchers{patterns = Patterns#{Filter => compile(Pattern)}};
        _ -> Indexed
    end.

unindex(Pid, Filter, #watchers{by_filter = ByFilter, patterns = Patterns} = Watchers) ->
    case maps:remove(Pid, maps:get(Filter, ByFilter)) of
        Pids when map_size(Pids) > 0 ->
            Watchers#watchers{by_filter = ByFilter#{Filter := Pids}};
        #{} ->
            Watchers#watchers{
                by_filter = maps:remove(Filter, ByFilter),
                patterns = maps:remove(Filter, Patterns)
            }
    end.

compile(Pattern) ->
    ets:match_spec_compile([{{Pattern}, [], [true]}]).
