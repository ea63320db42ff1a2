%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The subscribers of service events, indexed by their filters. Runs in `barrel_p2p_registry'.
-module(barrel_p2p_service_watchers).

%% API
-export([check_filter/1, restore/0, add/3, remove/2, notify/2]).

-export_type([watchers/0]).

-type filter() :: barrel_p2p:service_filter().

-record(watchers, {
    filters :: barrel_p2p_topics:topics(),
    %% those of the `match' filters
    patterns :: barrel_p2p_service_patterns:patterns()
}).

-opaque watchers() :: #watchers{}.

%% @doc Returns a filter in the form that {@link add/3} takes. Raises in the caller if it is invalid.
-spec check_filter(filter()) -> filter().
check_filter({match, Pattern} = Filter) ->
    ok = barrel_p2p_service_patterns:check(Pattern),
    Filter;
check_filter({name, Name}) ->
    {name, barrel_p2p_canonical:normalize(Name)};
check_filter(all) ->
    all.

%% @doc Returns the watchers of the previous server.
-spec restore() -> watchers().
restore() ->
    Filters = barrel_p2p_topics:restore(?MODULE),
    None = barrel_p2p_service_patterns:new(),
    Patterns = lists:foldl(fun add_pattern/2, None, barrel_p2p_topics:list(Filters)),
    #watchers{filters = Filters, patterns = Patterns}.

%% @doc Adds a filter of a process, unless it has that filter.
-spec add(pid(), filter(), watchers()) -> watchers().
add(Pid, Filter, #watchers{filters = Filters, patterns = Patterns} = Watchers) ->
    IsKnown = barrel_p2p_topics:has_subscribers(Filter, Filters),
    ok = barrel_p2p_topics:add(Pid, Filter, Filters),
    case IsKnown of
        true -> Watchers;
        false -> Watchers#watchers{patterns = add_pattern(Filter, Patterns)}
    end.

add_pattern({match, Pattern}, Patterns) -> barrel_p2p_service_patterns:add(Pattern, Patterns);
add_pattern(_Filter, Patterns) -> Patterns.

%% @doc Removes all filters of a process.
-spec remove(pid(), watchers()) -> watchers().
remove(Pid, #watchers{filters = Filters, patterns = Patterns} = Watchers) ->
    Unused = [Pattern || {match, Pattern} <- barrel_p2p_topics:remove(Pid, Filters)],
    Watchers#watchers{patterns = lists:foldl(fun barrel_p2p_service_patterns:remove/2, Patterns, Unused)}.

%% @doc Sends an event once to each process that has a filter for its name.
-spec notify(barrel_p2p:service_event(), watchers()) -> ok.
notify(Event, #watchers{filters = Filters} = Watchers) ->
    case barrel_p2p_topics:is_empty(Filters) of
        true -> ok;
        false -> send_event(Event, Watchers)
    end.

send_event(Event, #watchers{filters = Filters, patterns = Patterns}) ->
    Name = element(2, Event),
    Matching = [{match, Pattern} || Pattern <- barrel_p2p_service_patterns:find(Name, Patterns)],
    barrel_p2p_topics:send({barrel_p2p_service_event, Event}, [all, {name, Name} | Matching], Filters).
