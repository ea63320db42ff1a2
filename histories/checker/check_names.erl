%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Of two processes with one `via' name, the younger one ends when their nodes reach each other.
%%% A process loses its name only to an older one. The processes are those of {@link shop_sales}.
-module(check_names).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

%% From a registration to its record, also if a thread stalls.
-define(RECORD_MS, 200).

-record(holder, {
    name :: integer(),
    host :: history_world:host(),
    from :: integer(),
    to :: integer(),
    %% `stopped' is the end of its application or VM
    cause :: over | name_conflict | stopped
}).

-spec probes() -> [check_history:kind()].
probes() ->
    [{names, rival_stays}, {names, older_lost}].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(History) ->
    Groups = check_history:group(#holder.name, list_holders(History)),
    [judge_name(Holders, History) || {_Name, Holders} <- Groups].

list_holders(#history{entries = Entries, lives = Lives}) ->
    Ends = maps:from_list([{Id, {Ms, Cause}} || {Ms, _, {sale_ended, Id, Cause}} <- Entries]),
    [to_holder(Entry, Ends, Lives) || {_, _, {sale_began, _, _}} = Entry <- Entries].

to_holder({Ms, Host, {sale_began, Id, Name}}, Ends, Lives) ->
    #life{to = Exit} = check_timeline:life_at(Host, Ms, Lives),
    {To, Cause} = maps:get(Id, Ends, {Exit, stopped}),
    #holder{name = Name, host = Host, from = Ms, to = To, cause = Cause}.

judge_name(Holders, History) ->
    Losers = [Holder || #holder{cause = name_conflict} = Holder <- Holders],
    [
        [judge_rivals(First, Second, History) || First <- Holders, Second <- Holders, First < Second],
        [judge_loser(Loser, Holders -- [Loser], History) || Loser <- Losers]
    ].

judge_rivals(#holder{host = Host} = First, #holder{host = Other} = Second, History) ->
    From = max(First#holder.from, Second#holder.from),
    To = lists:min([First#holder.to, Second#holder.to, History#history.ended]),
    IsLong = fun({Start, End}) -> End - Start > allow_ms(Host, Start, End, History) end,
    Details = #{name => First#holder.name, hosts => [Host, Other]},
    case From < To of
        true ->
            Overlaps = check_periods:intersect([{From, To}], list_meetings(Host, Other, History)),
            verdict({names, rival_stays}, not lists:any(IsLong, Overlaps), From, Details);
        false ->
            []
    end.

%% Returns the periods in which two nodes must see each other's names. A drain hides those of its node.
list_meetings(Host, Other, #history{lives = Lives} = History) ->
    HasBoth = fun(#side{fit = Fit}) -> lists:member(Host, Fit) andalso lists:member(Other, Fit) end,
    Together = check_phases:stretches(HasBoth, Host, History),
    Settled = check_duty:periods(member, Host, recovered, History),
    Own = [Life || #life{host = Of} = Life <- Lives, Of =:= Host orelse Of =:= Other],
    Hidden = lists:flatmap(fun check_timeline:departures/1, Own),
    check_periods:subtract(check_periods:intersect(Together, Settled), Hidden).

%% One node learns of the rival, and then tells the other.
allow_ms(Host, From, To, History) ->
    case check_duty:is_slowed(Host, From, To, History) of
        true -> ?FAILOVER_MS;
        false -> 2 * ?SPREAD_MS
    end.

%% The age of a name comes from the wall clock of its node.
judge_loser(#holder{name = Name, host = Host, from = From, to = To}, Rivals, History) ->
    IsOlder = fun(#holder{host = Other, from = Began}) ->
        Began < From + ?RECORD_MS orelse
            check_timeline:had([pause, blip, skip], [Other], From, Began, History)
    end,
    case check_timeline:had([clock, held_clock], From - ?MERGE_MS, To, History) of
        true -> [];
        false -> verdict({names, older_lost}, lists:any(IsOlder, Rivals), To, #{name => Name, host => Host})
    end.
