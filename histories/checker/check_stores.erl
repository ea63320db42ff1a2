%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An entity in Raft, a database or a map finds each confirmed update and no item of a confirmed order,
%%% in every request and at each check. That includes the requests that change nothing, so none of them
%%% acknowledges the removal of tea which it has missed. {@link check_conflicts} has the exceptions of a map.
%%%
%%% An update is confirmed by its reply, or by that of any request that has seen it. With Raft or a
%%% database, each later request must see it, and no two orders take the same item. Only the side with most
%%% Raft servers answers. With a map, each request on a node that
%%% {@link check_spread:must_see/4} the write must.
-module(check_stores).

%% API
-export([need/1, must_see/4, is_kept/4]).
%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4, is_acknowledged/1]).

-define(KINDS, [map_entities, raft_entities, database_entities]).

%% A confirmed update or order.
-record(change, {
    request :: #request{},
    serving :: #serving{},
    write :: #write{},
    %% whether it may lose a conflict
    may_yield = false :: boolean(),
    %% for an update: the callback of the first order that has taken it
    order = none :: #serving{} | none
}).

-spec probes() -> [check_history:kind()].
probes() ->
    All = [stale_reply, lost_removal, lost_update, deleted_state_returned],
    [{map_entities, Problem} || Problem <- [loss_not_reported, update_not_merged | All]] ++
        [{raft_entities, Problem} || Problem <- [minority_answered, survived_restore, ordered_twice | All]] ++
        [{database_entities, Problem} || Problem <- [ordered_twice | All]].

-spec need(shop_lists:kind()) -> check_duty:need().
need(raft_entities) -> servers;
need(database_entities) -> database;
need(singleton) -> voters;
need(_Kind) -> worker.

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{episodes = Episodes, requests = Requests} = History) ->
    Ends = [{Episode, maps:from_list(check_lists:read_lists(Episode))} || Episode <- Episodes],
    [
        [
            judge_list(List, Served, Ends, History)
         || {List, Served} <- check_lists:list_servings(?KINDS, History)
        ],
        [judge_minority(Request, History) || #request{subject = {raft_entities, _}} = Request <- Requests]
    ].

judge_list({Kind, _Key} = List, Served, Ends, History) ->
    Changes = list_changes(Kind, Served, History),
    States = [{Episode, Ids} || {Episode, #{List := Ids}} <- Ends],
    [
        [
            judge_reply(Serving, Request, Changes, History)
         || {Serving, #request{result = {ok, _}} = Request} <- Served
        ],
        [judge_fate(Change, States, History) || Change <- Changes],
        judge_orders(Kind, Served, History)
    ].

judge_orders(map_entities, _Served, _History) ->
    [];
judge_orders(Kind, Served, History) ->
    Orders = [Pair || {#serving{ids = [_ | _]}, #request{action = order, result = {ok, _}}} = Pair <- Served],
    [judge_order(Kind, Earlier, Later, History) || {Earlier, Later} <- check_history:successive(Orders)].

judge_order(Kind, {#serving{ids = Taken} = Serving, Earlier}, {#serving{ids = Ids}, Later}, History) ->
    #request{began = Began, ended = Ended} = Later,
    case is_kept(Kind, check_conflicts:to_write(Serving, Earlier, History), Ended, History) of
        true -> verdict({Kind, ordered_twice}, Ids -- Taken =:= Ids, Began, check_history:describe(Later));
        false -> []
    end.

judge_minority(#request{action = cast}, _History) ->
    [];
judge_minority(#request{host = Host, began = Began, ended = Ended} = Request, History) ->
    IsMinority = fun(#side{servers = Servers}) -> Servers =:= none end,
    Details = check_history:describe(Request),
    case check_phases:holds(IsMinority, Host, Began, Ended, History) of
        true -> verdict({raft_entities, minority_answered}, not is_acknowledged(Request), Began, Details);
        false -> []
    end.

%%%===================================================================
%%% Confirmed changes
%%%===================================================================

list_changes(Kind, Served, History) ->
    Writes = [Pair || {#serving{effect = Effect}, _Request} = Pair <- Served, Effect =/= none],
    Witnesses = first_with_id([Pair || {_, #request{result = {ok, _}}} = Pair <- Served]),
    Orders = first_with_id([
        Pair
     || {_, #request{action = order} = Order} = Pair <- Served, not check_database:is_refused(Order)
    ]),
    ToChange = fun({_Serving, #request{id = Id} = Request} = Pair, {Confirmation, Write}) ->
        #change{
            request = Request,
            serving = Confirmation,
            write = Write,
            may_yield = Kind =:= map_entities andalso check_conflicts:may_yield(Pair, Writes, History),
            order = find_serving(Id, Orders)
        }
    end,
    [ToChange(Pair, Confirmed) || Pair <- Writes, Confirmed <- confirm(Pair, Served, Witnesses, History)].

%% Returns for each id the first of these requests that has found it.
first_with_id(Served) ->
    maps:from_list([{Id, Pair} || {#serving{ids = Ids}, _} = Pair <- lists:reverse(Served), Id <- Ids]).

find_serving(Id, Requests) ->
    case Requests of
        #{Id := {Serving, _}} -> Serving;
        #{} -> none
    end.

%% Returns the callback and the write that confirm a change, if any do. Only the last run of a cast counts.
confirm({Serving, #request{id = Id, servings = Servings} = Request} = Pair, Served, Witnesses, History) ->
    IsSaved = is_saved(Pair, Served, History),
    case {Serving =:= lists:last(Servings), IsSaved, Witnesses} of
        {true, true, _} ->
            [{Serving, check_conflicts:to_write(Serving, Request, History)}];
        {true, false, #{Id := {#serving{host = Host, ms = Ms} = Witness, #request{ended = Ended}}}} ->
            [{Witness, #write{host = Host, began = Ms, ended = Ended, copies = 0}}];
        _ ->
            []
    end.

is_saved({#serving{host = Host, ms = Ms}, #request{action = cast} = Cast} = Pair, Served, History) ->
    #request{subject = {Kind, _}, began = Began} = Cast,
    check_duty:is_owed(need(Kind), Host, Began, Ms + ?FAILOVER_MS, History) andalso
        not check_database:may_lose_cast(Pair, Served, History);
is_saved({_Serving, Call}, _Served, _History) ->
    is_acknowledged(Call).

%%%===================================================================
%%% What each request sees
%%%===================================================================

judge_reply(#serving{position = Position, ids = Ids} = Serving, Request, Changes, History) ->
    #request{subject = {Kind, _}, began = Began} = Request,
    Present = maps:from_keys(Ids, true),
    Earlier = [
        Change
     || #change{serving = #serving{position = At}, may_yield = false, order = Order} = Change <- Changes,
        At < Position,
        not may_precede(Order, Serving, Request)
    ],
    {Reflected, Missed} = lists:partition(fun(Change) -> is_reflected(Change, Present) end, Earlier),
    IsOwed = fun(#change{write = Write}) -> must_see(Write, Serving, Request, History) end,
    case lists:search(IsOwed, list_removable(Request, Missed) ++ Missed) of
        {value, #change{request = Cause} = Change} ->
            Details = (check_history:describe(Request))#{
                on => Serving#serving.host, misses => check_history:describe(Cause)
            },
            [{{Kind, name_miss(Change, Serving, Request)}, Began, Details}];
        false ->
            Latest = lists:sublist(lists:reverse(Reflected), 1),
            [
                [{held, {Kind, stale_reply}} || Change <- Latest, IsOwed(Change)],
                [{held, {Kind, lost_removal}} || Change <- list_removable(Request, Latest), IsOwed(Change)]
            ]
    end.

%% Whether an order can have taken effect before a request. A database confirms a state after the
%% callback, so an order on another node can empty the key meanwhile.
may_precede(none, _Serving, _Request) ->
    false;
may_precede(#serving{position = At}, #serving{position = Position}, _Request) when At < Position ->
    true;
may_precede(#serving{ms = Ms}, #serving{ids = []}, #request{subject = {database_entities, _}, ended = Ended}) ->
    Ms =< Ended;
may_precede(_Order, _Serving, _Request) ->
    false.

list_removable(#request{action = remove_tea}, Changes) ->
    [Change || #change{request = #request{action = add_tea}} = Change <- Changes];
list_removable(_Request, _Changes) ->
    [].

is_reflected(#change{request = #request{action = order}, serving = #serving{ids = Ids}}, Present) ->
    not lists:any(fun(Id) -> is_map_key(Id, Present) end, Ids);
is_reflected(#change{request = #request{id = Id}}, Present) ->
    is_map_key(Id, Present).

name_miss(#change{request = #request{action = Missed}}, #serving{ids = Ids, effect = Effect}, Request) ->
    case {Missed, Request#request.action, Effect, Ids} of
        {order, _, _, _} -> deleted_state_returned;
        {add_tea, remove_tea, none, _} -> lost_removal;
        {_, _, _, []} -> looks_new;
        _ -> stale_reply
    end.

%% @doc Whether the callback of a request must find a confirmed write.
-spec must_see(#write{}, #serving{}, #request{}, check_history:history()) -> boolean().
must_see(Write, #serving{host = Host, ms = Ms}, #request{subject = {map_entities, _}}, History) ->
    check_spread:must_see(Write, Host, Ms, History);
must_see(Write, _Serving, #request{subject = {Kind, _}, began = Began, ended = Ended}, History) ->
    Write#write.ended < Began andalso is_kept(Kind, Write, Ended, History).

%% @doc Whether no restore and no loss of disks can have taken a write from its store, up to a time.
-spec is_kept(shop_lists:kind(), #write{}, Ms :: integer(), check_history:history()) -> boolean().
is_kept(raft_entities, #write{began = Began} = Write, Ms, History) ->
    restore(Write, Ms, History) =:= keeps andalso not has_lost_raft_majority(Began, Ms, History);
is_kept(_Kind, _Write, _Ms, _History) ->
    true.

%%%===================================================================
%%% What each check finds
%%%===================================================================

%% A loss belongs to the first episode at whose end the change is missing.
judge_fate(_Change, [], _History) ->
    [];
judge_fate(
    #change{write = #write{ended = Ended}} = Change, [{#episode{read = Read}, _} | Later], History
) when
    Ended >= Read
->
    judge_fate(Change, Later, History);
judge_fate(Change, [{Episode, Ids} | Later], History) ->
    IsOrdered = Change#change.order =/= none,
    case is_reflected(Change, maps:from_keys(Ids, true)) of
        true ->
            [
                judge_store(Change, kept, Episode, History),
                judge_fate(Change#change{may_yield = false}, Later, History)
            ];
        false when IsOrdered -> [];
        false ->
            judge_store(Change, lost, Episode, History)
    end.

judge_store(#change{request = #request{subject = {database_entities, _}} = Request}, Fate, _, _History) ->
    Details = check_history:describe(Request),
    verdict({database_entities, name_loss(Request)}, Fate =:= kept, Request#request.began, Details);
judge_store(
    #change{request = #request{subject = {raft_entities, _}} = Request, write = Write}, Fate, Episode, History
) ->
    #episode{read = Read} = Episode,
    Details = check_history:describe(Request),
    case {has_lost_raft_majority(Write#write.began, Read, History), restore(Write, Read, History), Request} of
        {false, keeps, _} ->
            verdict({raft_entities, name_loss(Request)}, Fate =:= kept, Request#request.began, Details);
        {false, undoes, #request{action = add}} ->
            verdict({raft_entities, survived_restore}, Fate =:= lost, Request#request.began, Details);
        _ ->
            []
    end;
judge_store(#change{request = Request, write = Write, may_yield = MayYield}, Fate, Episode, History) ->
    #request{began = Began} = Request,
    Details = (check_history:describe(Request))#{on => Write#write.host},
    case {check_spread:survives(Write, Episode, History), MayYield, Fate} of
        {false, _, _} ->
            [];
        {true, false, _} ->
            verdict({map_entities, name_loss(Request, Write, History)}, Fate =:= kept, Began, Details);
        {true, true, lost} ->
            verdict(
                {map_entities, name_silence(Request)},
                check_conflicts:is_reported(Request, Episode, History),
                Began,
                Details
            );
        {true, true, kept} ->
            []
    end.

name_loss(#request{action = order}) -> deleted_state_returned;
name_loss(_Update) -> lost_update.

name_loss(#request{action = Action} = Request, #write{began = Began}, History) ->
    IsSplit = lists:any(
        fun(#phase{sides = Sides}) -> length(Sides) > 1 end, check_phases:within(Began, Began, History)
    ),
    case Action =/= order andalso IsSplit andalso check_history:has(merge, History) of
        true -> update_not_merged;
        false -> name_loss(Request)
    end.

name_silence(#request{action = order}) -> deleted_state_returned;
name_silence(_Update) -> loss_not_reported.

%% What the restores up to a time do to a write. Each uses the last backup.
restore(#write{began = Began, ended = Ended}, Ms, #history{entries = Entries} = History) ->
    case check_timeline:find([raft_restore], Began, Ms, History) of
        [] ->
            keeps;
        [#fault{from = Restore} | _] ->
            Backups = [
                {Start, End}
             || {End, _, {saw, raft_backup, Start, {ok, {ok, _}}}} <- Entries, End =< Restore
            ],
            case lists:reverse(Backups) of
                [{Start, _End} | _] when Ended < Start -> keeps;
                [{_Start, End} | _] when Began > End, Ended < Restore -> undoes;
                _ -> may_undo
            end
    end.

%% Raft loses nothing while most of its servers keep their disks. A server that is ready has its data back.
has_lost_raft_majority(From, To, #history{plan = Plan, lives = Lives} = History) ->
    Servers = history_plan:raft_servers(Plan),
    Empty = [
        {Wiped,
            lists:min([
                ?FOR_EVER | [Ready || #life{host = Of, ready = Ready} <- Lives, Of =:= Host, Ready > Wiped]
            ])}
     || #fault{hosts = [Host], from = Wiped} <- check_timeline:find([lost_disk], Servers, 0, To, History)
    ],
    CountAt = fun(Ms) -> length([Start || {Start, End} <- Empty, Start =< Ms, Ms < End]) end,
    lists:any(fun({Wiped, End}) -> End >= From andalso 2 * CountAt(Wiped) >= length(Servers) end, Empty).
