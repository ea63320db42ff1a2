%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What `conflict' means with a database: the request has saved nothing, and the key has had another
%%% writer. {@link check_stores} has the rules that a database shares with Raft.
%%%
%%% That writer is a node that was apart from this one, or a statement that was left over from a fault of
%%% the database. A statement that was sent twice is none. If such a statement meets another writer, the
%%% request may fail with `unknown', which promises nothing about its update.
-module(check_database).

%% API
-export([is_refused/1, is_overtaken/2, may_lose_cast/3, may_conflict/2, had_conflict/4]).
%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

-define(KIND, database_entities).
%% A statement can run this long after its request has failed.
-define(LATE_MS, 30000).
%% `doctor' reports a failure for a minute.
-define(REPORTED_MS, 65000).

-spec probes() -> [check_history:kind()].
probes() ->
    [{?KIND, Problem} || Problem <- [refused_but_saved, conflict_without_rival]].

%% @doc Whether a request has ended with the promise that its callback has changed nothing.
-spec is_refused(#request{}) -> boolean().
is_refused(#request{subject = {?KIND, _Key}, result = {error, {Step, conflict}}}) ->
    Step =:= save_failed orelse Step =:= delete_failed;
is_refused(#request{}) ->
    false.

%% @doc Whether a request has failed in a way that only another writer can cause.
-spec is_overtaken(#request{}, check_history:history()) -> boolean().
is_overtaken(#request{subject = {?KIND, _}, result = {error, {_Step, unknown}}} = Request, History) ->
    #request{servings = Servings, began = Began, ended = Ended} = Request,
    Hosts = [Host || #serving{host = Host} <- Servings],
    check_timeline:had([database_resends], Hosts, Began, Ended, History);
is_overtaken(Request, _History) ->
    is_refused(Request).

%% @doc Whether the save of a cast can have ended with `unknown', after which it must not run again.
-spec may_lose_cast({#serving{}, #request{}}, OfKey :: [{#serving{}, #request{}}], check_history:history()) ->
    boolean().
may_lose_cast({#serving{host = Host, ms = Ms}, #request{subject = {?KIND, _}}}, OfKey, History) ->
    Until = Ms + shop_driver:timeout_ms(),
    IsRival = fun({#serving{host = On, ms = At}, #request{ended = Ended}}) ->
        On =/= Host andalso At =< Until andalso max(At, Ended) + ?LATE_MS >= Ms andalso
            not check_spread:is_linked(On, Host, min(At, Ms), max(At, Ms), History)
    end,
    check_timeline:had([database_resends], [Host], Ms, Until, History) andalso lists:any(IsRival, OfKey);
may_lose_cast(_Cast, _OfKey, _History) ->
    false.

%% @doc Whether an entity can have missed a write at this time. A check reads each key, which ends that.
-spec may_conflict(Ms :: integer(), check_history:history()) -> boolean().
may_conflict(Ms, #history{episodes = Episodes} = History) ->
    Since = lists:max([0 | [To || #episode{to = To} <- Episodes, To < Ms - ?REPORTED_MS]]),
    check_timeline:had([cut, pair_cut, pause, skip, token, clock, database_outage], Since, Ms, History).

%% @doc Whether a request that this node has served has failed with `conflict' in a period. The rule
%% below demands a rival for each.
-spec had_conflict(history_world:host(), From :: integer(), To :: integer(), check_history:history()) -> boolean().
had_conflict(Host, From, To, #history{requests = Requests}) ->
    IsConflict = fun(#request{servings = Servings, ended = Ended} = Request) ->
        is_refused(Request) andalso From =< Ended andalso Ended =< To andalso
            lists:keymember(Host, #serving.host, Servings)
    end,
    lists:any(IsConflict, Requests).

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{episodes = Episodes} = History) ->
    Lists = check_lists:list_servings([?KIND], History),
    Counters = check_counters:list_servings([?KIND], History),
    Ends = lists:flatmap(fun check_lists:read_lists/1, Episodes),
    [
        [judge_refusals(Served, proplists:append_values(List, Ends)) || {List, Served} <- Lists],
        [judge_conflicts(Served, History) || {_Name, Served} <- Lists ++ Counters]
    ].

%% An entity begins only from a state that the database has had. `check_stores' demands the items of a
%% refused order, and `check_counters' that a refused increment is not counted.
judge_refusals(Served, AtChecks) ->
    [
        verdict({?KIND, refused_but_saved}, not is_saved(Pair, Served, AtChecks), Began, describe(Pair))
     || {#serving{effect = append}, #request{began = Began} = Request} = Pair <- Served,
        is_refused(Request)
    ].

is_saved({_Serving, #request{id = Id}} = Refused, Served, AtChecks) ->
    Shows = fun({#serving{ids = Ids}, _} = Other) -> lists:member(Id, Ids) andalso not shares_save(Other, Refused) end,
    lists:member(Id, AtChecks) orelse lists:any(Shows, Served).

%% A later call of a batch gets the unsaved state, and fails with it.
shares_save({_Serving, #request{result = {ok, _}}}, _Refused) ->
    false;
shares_save({#serving{host = Host, ms = Ms}, #request{action = Action}}, {Serving, #request{ended = Ended}}) ->
    Action =/= cast andalso Host =:= Serving#serving.host andalso Ms =< Ended.

judge_conflicts(Served, History) ->
    [
        verdict({?KIND, conflict_without_rival}, has_rival(Pair, Served, History), Ms, describe(Pair))
     || {#serving{ms = Ms}, Request} = Pair <- Served, is_overtaken(Request, History)
    ].

%% A read counts too, because the first request of a key saves its initial state.
has_rival({#serving{host = Host}, #request{ended = Ended}} = Pair, Served, History) ->
    Since = find_last_save(Pair, Served),
    IsRival = fun({#serving{host = On, ms = Ms}, #request{ended = End} = Other}) ->
        IsConcurrent = Ms =< Ended andalso End + ?LATE_MS >= Since,
        case On of
            Host -> IsConcurrent andalso may_be_late(Other, Host, Ms, History);
            _ -> IsConcurrent andalso may_have_missed(Host, Other, {On, Ms, Ended}, History)
        end
    end,
    lists:any(IsRival, lists:delete(Pair, Served)).

may_have_missed(Host, Other, {On, From, To}, History) ->
    not check_spread:is_linked(On, Host, From, To, History) orelse may_be_late(Other, On, From, History).

may_be_late(#request{action = Action, ended = Ended} = Request, Host, Ms, History) ->
    IsOpen = Action =:= cast orelse not (check_history:is_acknowledged(Request) orelse is_refused(Request)),
    IsOpen andalso check_timeline:had([database_outage], [Host], Ms, max(Ms, Ended) + ?LATE_MS, History).

%% Returns when the node of a request has last had the current state for certain.
find_last_save({#serving{host = Host, position = Position}, _Request}, Served) ->
    Saves = [
        Ms
     || {#serving{host = On, position = At, ms = Ms, effect = Effect}, #request{result = {ok, _}}} <- Served,
        On =:= Host,
        At < Position,
        Effect =/= none
    ],
    lists:max([0 | Saves]).

describe({#serving{host = Host}, Request}) ->
    (check_history:describe(Request))#{on => Host}.
