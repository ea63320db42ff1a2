%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc After the repair, all nodes see the same members, channels, names, groups, map and jobs. No
%%% job is due any more, each room has one process, and all Raft servers vote.
-module(check_agreement).

%% API
-export([findings/1, differences/2]).

-include("check.hrl").

-spec findings(check_history:history()) -> [check_history:finding()].
findings(#history{episodes = Episodes}) ->
    [
        {{agreement, Part}, Read, Details}
     || #episode{read = Read, names = Names, views = Views} <- Episodes,
        {Part, Details} <- differences(Names, Views)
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
expected(unhealthy_servers, _Names, _Views) ->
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
