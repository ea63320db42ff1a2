%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc All nodes read the same list from an entity or a child, no request runs twice, and no refused
%%% one runs. The replies are linearizable: always with Raft, and otherwise in orderly events.
-module(check_lists).

%% API
-export([findings/1, read_lists/1]).

-include("check.hrl").

-import(check_history, [describe/1]).

-spec findings(check_history:history()) -> [check_history:finding()].
findings(#history{episodes = Episodes, requests = Requests} = History) ->
    ByList = maps:from_list(check_history:group(#request.subject, Requests)),
    Contents = [
        judge_list(List, Ids, maps:get(List, ByList, []), Episode, History)
     || Episode <- Episodes, {List, Ids} <- read_lists(Episode)
    ],
    lists:flatten([lists:map(fun judge_reads/1, Episodes), Contents]).

%% @doc Returns the ids of each list that a node could read at the end of an episode.
-spec read_lists(#episode{}) -> [{shop_lists:name(), [shop:id()]}].
read_lists(#episode{lists = Results}) ->
    lists:ukeysort(1, [{List, Ids} || {_Host, {ok, Lists}} <- Results, {List, {ok, Ids}} <- Lists]).

judge_reads(#episode{read = Ms, lists = Results} = Episode) ->
    Agreed = maps:from_list(read_lists(Episode)),
    Reads = [{Host, List, Answer} || {Host, {ok, Lists}} <- Results, {List, Answer} <- Lists],
    [
        [{{lists, unreadable}, Ms, #{host => Host, reason => Why}} || {Host, {error, Why}} <- Results],
        [
            {{Kind, unreadable}, Ms, #{host => Host, key => Key, reason => Why}}
         || {Host, {Kind, Key}, {error, Why}} <- Reads
        ],
        [
            {{Kind, reads_differ}, Ms, #{host => Host, key => Key}}
         || {Host, {Kind, Key} = List, {ok, Ids}} <- Reads, Ids =/= map_get(List, Agreed)
        ]
    ].

judge_list({Kind, Key}, Ids, Requests, #episode{from = From, read = Read} = Episode, History) ->
    Unique = lists:usort(Ids),
    Possible = [Id || #request{id = Id, result = Result} <- Requests, may_have_run(Result)],
    Answered = [
        Request
     || #request{began = Began, ended = Ended} = Request <- Requests,
        Began >= From,
        Ended < Read,
        check_history:is_acknowledged(Request),
        is_ordered(Request, Episode, History)
    ],
    [
        [{{Kind, doubled_update}, Read, #{key => Key, id => Id}} || Id <- Ids -- Unique],
        [{{Kind, refused_update_ran}, Read, #{key => Key, id => Id}} || Id <- Unique -- Possible],
        judge_order(Kind, Answered, Ids)
    ].

may_have_run({error, {start_failed, _}}) -> false;
may_have_run({error, Reason}) -> not lists:member(Reason, [noproc, overloaded]);
may_have_run(_Result) -> true.

is_ordered(#request{subject = {raft_entities, _}, action = Action}, Episode, History) when Action =/= cast ->
    not check_losses:has_lost_raft_majority(Episode, History);
is_ordered(#request{began = Began}, #episode{from = From, read = Read}, History) ->
    %% the other side of an earlier netsplit may have stopped, and return later
    check_timeline:is_calm(Began, Read, History) andalso
        not check_timeline:had([netsplit], From, Read, History).

%% Each reply names a prefix of the final list, which includes what any finished request had seen.
judge_order(Kind, Requests, Ids) ->
    Positions = maps:from_list([{none, 0} | [{Id, N} || {N, Id} <- lists:enumerate(Ids)]]),
    Replies = [{Request, N, Last} || #request{result = {ok, {N, Last}}} = Request <- Requests],
    Casts = [
        {Request, map_get(Id, Positions), Id}
     || #request{action = cast, id = Id} = Request <- Requests, is_map_key(Id, Positions)
    ],
    Seen = Replies ++ Casts,
    Wrong = [Request || {Request, N, Last} <- Replies, maps:find(Last, Positions) =/= {ok, N}],
    Stale = [Request || {Request, N, _} <- Seen, N < longest_before(Request#request.began, Seen)],
    [{{Kind, reply_of_another_state}, Request#request.began, describe(Request)} || Request <- Wrong] ++
        [{{Kind, stale_reply}, Request#request.began, describe(Request)} || Request <- Stale].

longest_before(Ms, Seen) ->
    lists:max([0 | [N || {#request{ended = Ended}, N, _} <- Seen, Ended < Ms]]).
