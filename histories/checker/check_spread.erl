%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which nodes must have a write, and which can have it.
%%%
%%% The VMs and the periods in which they reach each other form a temporal graph. A node must have a
%%% write if a path leads to it from the writer, or from each node that can have the second copy. A
%%% disk links its VMs in turn. So a fault excuses a missing write only if it has cut every path.
-module(check_spread).

%% API
-export([links/1, to_write/2, must_see/4, has_arrived/4, survives/3, may_know/5, is_linked/5, list_linked/3]).

-export_type([links/0]).

-include("check.hrl").

-type host() :: history_world:host().
-type history() :: check_history:history().

-record(link, {
    target :: #life{},
    %% `first_sync' if the target starts beside the ready source, which then has its data when it is ready
    kind :: first_sync | start | reunion,
    from :: integer(),
    to :: integer()
}).

-record(search, {
    write :: #write{},
    targets :: [#life{} | none],
    mode :: at_once | in_time,
    until :: integer()
}).

-type links() :: #{Source :: #life{} => [#link{}]}.

%%%===================================================================
%%% Questions
%%%===================================================================

%% @doc Returns the write of a request that has waited for this many disks.
-spec to_write(#request{}, Copies :: 0..2 | never) -> #write{}.
to_write(#request{host = Host, began = Began, ended = Ended}, Copies) ->
    #write{host = Host, began = Began, ended = Ended, copies = Copies}.

%% @doc Whether work that a host begins at this time must reflect a write. That holds at once on a side,
%% because work moves together with its writes.
-spec must_see(#write{}, host(), Ms :: integer(), history()) -> boolean().
must_see(Write, Host, Ms, History) ->
    reaches(Write, [Host], {at_once, Ms}, History).

%% @doc Whether a write has had the time to reach a host.
-spec has_arrived(#write{}, host(), Ms :: integer(), history()) -> boolean().
has_arrived(#write{ended = Ended} = Write, Host, Ms, History) ->
    Ended < Ms andalso reaches(Write, [Host], {in_time, Ms}, History).

%% @doc Whether some node must have a write at the end of an episode.
-spec survives(#write{}, #episode{}, history()) -> boolean().
survives(Write, #episode{read = Read, views = Views}, History) ->
    reaches(Write, [Host || {Host, _View} <- Views], {at_once, Read}, History).

%% @doc Whether anything that happened on one host after `From' can be known on another at `To'.
-spec may_know(Source :: host(), host(), From :: integer(), To :: integer(), history()) -> boolean().
may_know(Source, Host, From, To, History) ->
    Spread = fun(#phase{sides = Sides}, Reached) ->
        lists:umerge([
            Reached | [Hosts || #side{hosts = Hosts} <- Sides, not ordsets:is_disjoint(Hosts, Reached)]
        ])
    end,
    From =< To andalso
        (lists:member(Host, lists:foldl(Spread, [Source], check_phases:within(From, To, History))) orelse
            lists:keymember(one_way, #fault.direction, check_timeline:find([cut], From, To, History))).

%% @doc Whether the VMs of two hosts are ready and reach each other, throughout a period.
-spec is_linked(host(), host(), From :: integer(), To :: integer(), history()) -> boolean().
is_linked(A, B, From, To, History) ->
    check_periods:covers(list_linked(A, B, History), From, To).

%% @doc Returns the longest periods for which {@link is_linked/5} is true.
-spec list_linked(host(), host(), history()) -> [check_phases:period()].
list_linked(A, B, #history{links = Links}) ->
    lists:sort([
        {max(opens(Source, Link), Ready), To}
     || {#life{host = Host} = Source, OfSource} <- maps:to_list(Links),
        Host =:= A,
        #link{target = #life{ready = Ready} = Target, to = To} = Link <- OfSource,
        Target#life.host =:= B
    ]).

%%%===================================================================
%%% Paths
%%%===================================================================

reaches(#write{host = Writer, began = Began, ended = Ended} = Write, Hosts, {Mode, Ms}, History) ->
    Targets = [find_life(Host, Ms, History) || Host <- Hosts],
    Search = #search{write = Write, targets = Targets, mode = Mode, until = Ms},
    LeadsOn = fun(Source, Since) ->
        lists:member(Source, Targets) orelse search([{Since, Source}], [], Search, History)
    end,
    Source = check_timeline:life_at(Writer, Began + 1, History#history.lives),
    case {LeadsOn(Source, Began), Ended =< Ms} of
        {true, _} ->
            true;
        {false, false} ->
            false;
        {false, true} ->
            HasPath = fun(Holder) -> LeadsOn(Holder, Ended) end,
            IsCopied =
                Write#write.copies =:= 2 andalso
                    (lists:all(HasPath, list_copy_holders(Write, History)) orelse
                        outlasts_outage(Write, Targets, Ms, History)),
            IsCopied orelse outlasts_stop_of_all(Write, Source, Targets, Ms, History)
    end.

%% A write that was acknowledged although no node can have its second copy has no excuse at all.
list_copy_holders(#write{host = Writer, began = Began, ended = Ended}, History) ->
    Peers = check_phases:peers(Writer, Began, Ended, History) -- [Writer],
    [
        L
     || L <- History#history.lives, lists:member(L#life.host, Peers), L#life.from =< Ended, L#life.to >= Began
    ].

%% A cold start loses nothing that a whole cluster has acknowledged, while its disks exist.
outlasts_outage(#write{host = Writer, began = Began, ended = Ended}, Targets, Ms, History) ->
    Phases = check_phases:within(Ended, Ended + ?SPREAD_MS, History),
    case lists:keyfind([], #phase.sides, Phases) of
        #phase{from = Outage} ->
            Split = [Phase || #phase{sides = [_, _ | _], from = From} = Phase <- Phases, From < Outage],
            Split =:= [] andalso
                check_duty:is_owed(voters, Writer, Began, Ended, History) andalso
                lists:any(fun(Target) -> Target =/= none andalso Target#life.from >= Outage end, Targets) andalso
                length(list_stragglers(Writer, Began, Outage, History)) =< 1 andalso
                not check_timeline:had([lost_disk, forced_start], Began, Ms, History) andalso
                not lists:member(pods, map_get(features, History#history.plan));
        false ->
            false
    end.

%% A stop of all nodes at once loses nothing, also if they are killed in it. The cold start waits for
%% each disk that may have the last writes, unless it gives up after a minute.
outlasts_stop_of_all(#write{copies = Copies}, _Source, _Targets, _Ms, _History) when Copies =:= 0; Copies =:= never ->
    false;
outlasts_stop_of_all(_Write, #life{stops = Stops}, _Targets, Ms, _History) when Stops > Ms ->
    false;
outlasts_stop_of_all(#write{began = Began}, #life{stops = Stops}, Targets, Ms, History) ->
    #history{lives = Lives} = History,
    Stopped = [Life || #life{from = From, to = To} = Life <- Lives, From =< Stops, To > Stops],
    Outage = lists:max([To || #life{to = To} <- Stopped]),
    Later = [Life || #life{from = From} = Life <- Lives, From > Stops],
    Boot = lists:min([?FOR_EVER | [From || #life{from = From} <- Later]]),
    Ready = lists:min([?FOR_EVER | [At || #life{ready = At} <- Later]]),
    Disorder = [cut, pair_cut, pause, token, clock, full_disk, lost_disk, forced_start],
    lists:all(fun(Life) -> Life#life.leaves =:= Stops andalso Life#life.version =/= released end, Stopped) andalso
        Boot >= Outage andalso Ready < Boot + check_voters:stragglers_ms() andalso
        lists:any(fun(Target) -> lists:member(Target, Later) end, Targets) andalso
        check_duty:is_owed(voters, (hd(Stopped))#life.host, min(Began, Stops - 1), Stops - 1, History) andalso
        not check_timeline:had(Disorder, min(Began, Stops), Ms, History) andalso
        not check_history:has(pods, History).

%% A cold start goes on without these hosts after a minute. Two of them may have both copies of a write.
list_stragglers(Writer, Began, Outage, #history{lives = Lives} = History) ->
    Peers = check_phases:peers(Writer, Began, Began, History),
    Starts = [{L#life.ready, L#life.host} || L <- Lives, L#life.from >= Outage, L#life.ready < ?FOR_EVER],
    Deadline = Outage + check_voters:stragglers_ms(),
    case lists:sort(Starts) of
        [{Ready, First} | _] when Ready >= Deadline ->
            Peers -- check_phases:peers(First, Ready - ?SPREAD_MS, Ready - ?SPREAD_MS, History);
        _ ->
            []
    end.

%% Dijkstra's algorithm for the earliest arrival. The queue is sorted by time.
search([], _Visited, _Search, _History) ->
    false;
search([{Since, Life} | Queue], Visited, #search{write = Write, targets = Targets} = Search, History) ->
    Peers = [
        {max(Since, opens(Life, Link)), Target}
     || #link{target = Target, to = End} = Link <- maps:get(Life, History#history.links),
        End >= Since,
        not lists:member(Target, Visited),
        carries(Link, Life, Since, Search, History)
    ],
    Next = lists:sort(Peers ++ list_heirs(Life, Write, History)),
    Open = [
        Entry
     || {_, Other} = Entry <- lists:merge(Queue, Next), Other =/= Life, not lists:member(Other, Visited)
    ],
    lists:any(fun({_, Reached}) -> lists:member(Reached, Targets) end, Next) orelse
        search(Open, [Life | Visited], Search, History).

%% A VM that is killed keeps only what it has committed.
list_heirs(_Life, #write{copies = never}, _History) ->
    [];
list_heirs(#life{host = Host, disk = Disk, to = Exit}, Write, History) ->
    #write{host = Writer, began = Began, ended = Ended, copies = Copies} = Write,
    Committed = Ended + ?SPREAD_MS,
    IsDurable =
        Host =/= Writer orelse Copies =:= 1 orelse
            ((Copies =:= 2 orelse Exit >= Committed) andalso
                not check_timeline:had([full_disk], [Host], Began, Committed, History)),
    [
        {From, Life}
     || IsDurable,
        #life{from = From} = Life <- History#history.lives,
        {Life#life.host, Life#life.disk} =:= {Host, Disk},
        From >= Exit
    ].

carries(#link{target = Target, to = End} = Link, Source, Since, #search{mode = Mode, until = Ms}, History) ->
    Begin = max(Since, opens(Source, Link)),
    if
        Begin > End; Begin > Ms -> false;
        Mode =:= at_once, End > Ms -> true;
        true -> max(Target#life.ready, finish(Link, Source, Since, History)) =< min(End, Ms)
    end.

%% A node that leaves in order first hands its writes over.
finish(#link{kind = Kind, from = From, to = End, target = Target} = Link, Source, Since, History) ->
    #life{host = Host, leaves = Leaves, to = Exit} = Source,
    Begin = max(Since, opens(Source, Link)),
    Arrival = Begin + transfer_ms(Host, Begin, History),
    IsHandedOver =
        End =:= Exit andalso Leaves < Exit andalso Target#life.leaves > Exit andalso
            check_duty:is_owed(worker, Target#life.host, Leaves, Exit + ?SPREAD_MS, History),
    case Kind =:= first_sync andalso Since + transfer_ms(Host, Since, History) =< From of
        true -> From;
        false when IsHandedOver -> min(End, Arrival);
        false -> Arrival
    end.

%% The broadcast tree may lead through a node that was just lost.
transfer_ms(Host, Ms, History) ->
    IsDelayed =
        check_duty:find_shocks([loss], Host, Ms, Ms + ?SPREAD_MS, History) =/= [] orelse
            check_duty:is_slowed(Host, Ms, Ms + ?SPREAD_MS, History),
    case IsDelayed of
        true -> ?FAILOVER_MS;
        false -> ?SPREAD_MS
    end.

opens(_Source, #link{kind = first_sync, from = From}) ->
    From;
opens(#life{ready = Ready}, #link{kind = start, target = Target}) ->
    max(Ready, Target#life.ready) + ?SPREAD_MS;
opens(Source, #link{kind = reunion, from = From} = Link) ->
    max(From + ?MERGE_MS, opens(Source, Link#link{kind = start})).

find_life(Host, Ms, #history{lives = Lives}) ->
    case
        [Life || #life{from = From, to = To} = Life <- Lives, Life#life.host =:= Host, From =< Ms, To >= Ms]
    of
        [] -> none;
        Running -> lists:last(Running)
    end.

%%%===================================================================
%%% Deriving the links
%%%===================================================================

-spec links(history()) -> links().
links(#history{lives = Lives} = History) ->
    maps:from_list([
        {Life, lists:flatmap(fun(Other) -> list_links(Life, Other, History) end, Lives)}
     || Life <- Lives
    ]).

list_links(#life{host = A} = Source, #life{host = B} = Target, History) when
    A =/= B, Source#life.from < Target#life.to, Target#life.from < Source#life.to
->
    Both = {max(Source#life.from, Target#life.from), min(Source#life.to, Target#life.to)},
    Together = check_phases:stretches(fun(#side{hosts = Hosts}) -> lists:member(B, Hosts) end, A, History),
    Obstacles = [
        {From, To}
     || #fault{from = From, to = To} = F <- History#history.faults, obstructs(F, A, B)
    ],
    Periods = check_periods:subtract(check_periods:intersect([Both], Together), Obstacles),
    [
        #link{target = Target, kind = link_kind(Source, Target, From), from = From, to = To}
     || {From, To} <- Periods
    ];
list_links(_Source, _Target, _History) ->
    [].

obstructs(#fault{kind = Kind, hosts = [Host]}, A, B) when Kind =:= token; Kind =:= clock ->
    Host =:= A orelse Host =:= B;
obstructs(#fault{kind = full_disk, hosts = Hosts}, _A, B) ->
    Hosts =:= [B];
obstructs(#fault{kind = pair_cut, hosts = Hosts}, A, B) ->
    [A, B] -- Hosts =:= [];
obstructs(_Fault, _A, _B) ->
    false.

link_kind(#life{ready = Ready}, #life{from = From}, From) when Ready =< From -> first_sync;
link_kind(#life{from = A}, #life{from = B}, From) when From =:= A; From =:= B -> start;
link_kind(_Source, _Target, _From) -> reunion.
