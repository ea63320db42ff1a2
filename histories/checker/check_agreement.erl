%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc After the repair, all nodes see the same members, channels, names, groups, map and jobs. No
%%% job is due any more, each room has one process, and all Raft servers vote.
-module(check_agreement).

%% API
-export([differences/2]).
%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-spec probes() -> [check_history:kind()].
probes() ->
    Cluster = [ready, members, nodes, unhealthy_raft_servers],
    [{agreement, Part} || Part <- [services, global, rooms, listeners, map, jobs, reminders | Cluster]].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{episodes = Episodes}) ->
    [
        [
            [{{agreement, Part}, Read, Details} || {Part, Details} <- differences(Names, Views)],
            [{held, {agreement, Part}} || {_Host, {ok, View}} <- Views, Part <- maps:keys(View)]
        ]
     || #episode{read = Read, names = Names, views = Views} <- Episodes
    ].

%% @doc Compares the results of {@link shop_console:view/0} in a cluster of these nodes.
-spec differences([node()], [{history_world:host(), history_world:result()}]) -> [{atom(), map()}].
differences(Names, Results) ->
    Views = [View || {_Host, {ok, View}} <- Results],
    Unread = [{unreadable, #{host => Host, reason => Reason}} || {Host, {error, Reason}} <- Results],
    Parts = [
        {Host, Part, Seen, expected(Part, Names, Views)}
     || {Host, {ok, View}} <- Results,
        {Part, Seen} <- lists:sort(maps:to_list(maps:remove(local_rooms, View)))
    ],
    Unread ++ [{Part, compare(Host, Seen, Wanted)} || {Host, Part, Seen, Wanted} <- Parts, Seen =/= Wanted].

expected(ready, _Names, _Views) ->
    ok;
expected(unhealthy_raft_servers, _Names, _Views) ->
    [];
expected(rooms, _Names, Views) ->
    lists:sort(lists:append([Rooms || #{local_rooms := Rooms} <- Views]));
expected(map, _Names, [#{map := Entries} | _]) ->
    Entries;
expected(Queue, _Names, [First | _]) when Queue =:= jobs; Queue =:= reminders ->
    [Job || {_Key, State} = Job <- map_get(Queue, First), State =:= scheduled orelse State =:= set_aside];
expected(_ListOfNodes, Names, _Views) ->
    Names.

compare(Host, Seen, Wanted) when is_list(Seen) ->
    #{host => Host, missing => Wanted -- Seen, unexpected => Seen -- Wanted};
compare(Host, Seen, _Wanted) ->
    #{host => Host, seen => Seen}.
