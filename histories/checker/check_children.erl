%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A quorum has one leader, whose fences grow. Without a quorum, a singleton or a partition has
%%% two children only in a netsplit. After the repair each has exactly one.
%%%
%%% One risk remains, and is a finding too: if new nodes start beside both exact halves of a netsplit,
%%% each half becomes a majority.
-module(check_children).

%% API
-export([findings/1]).

-include("check.hrl").

%% After a pause, a child runs until its node has found the successor and it has stopped.
-define(AFTER_PAUSE_MS, 2000).
-define(AFTER_NETSPLIT_MS, 30000).

-record(child, {
    list :: shop_lists:name(),
    host :: history_world:host(),
    fence :: barrel_p2p:fence(),
    from :: integer(),
    to :: integer()
}).

-spec findings(check_history:history()) -> [check_history:finding()].
findings(#history{entries = Entries, episodes = Episodes} = History) ->
    Groups = check_history:group(#child.list, children(History)),
    Leases = [{Ms, Host, Fence} || {Ms, Host, {leads, Fence}} <- Entries],
    Falls = [
        {{singleton, fence_fell}, Ms, #{host => Host, after_host => Previous}}
     || {{_, Previous, Higher}, {Ms, Host, Fence}} <- check_history:successive(Leases),
        Fence < Higher orelse (Fence =:= Higher andalso Host =/= Previous)
    ],
    lists:flatten([
        Falls,
        [judge_overlaps(Children, History) || {_List, Children} <- Groups],
        [judge_rest(Group, Episode) || Group <- Groups, Episode <- Episodes]
    ]).

children(#history{entries = Entries, lives = Lives}) ->
    Ends = maps:from_list([{Id, Ms} || {Ms, _, {child_ended, Id}} <- Entries]),
    [
        #child{
            list = List, host = Host, fence = Fence, from = Ms,
            to = maps:get(Id, Ends, (check_timeline:life_at(Host, Ms, Lives))#life.to)
        }
     || {Ms, Host, {child_began, Id, List, Fence}} <- Entries
    ].

judge_overlaps([], _History) ->
    [];
judge_overlaps([#child{list = {Kind, Key}, host = Host, to = To} = Child | Later], History) ->
    Rivals = lists:takewhile(fun(#child{from = From}) -> From < To end, Later),
    Findings = [
        {{Kind, two_children}, From, #{key => Key, hosts => [Host, Other]}}
     || #child{host = Other, from = From} = Rival <- Rivals, not may_overlap(Child, Rival, History)
    ],
    [Findings | judge_overlaps(Later, History)].

may_overlap(#child{list = {singleton, _}, host = Host} = Child, Rival, History) ->
    IsPaused = fun(Ms) -> check_timeline:had([pause, skip], Host, Ms - ?AFTER_PAUSE_MS, Ms, History) end,
    IsPaused(Rival#child.from) andalso IsPaused(min(Child#child.to, Rival#child.to));
may_overlap(_Child, #child{from = From}, History) ->
    check_timeline:had([netsplit], From - ?AFTER_NETSPLIT_MS, From, History).

judge_rest({{Kind, Key}, Children}, #episode{to = Ms}) ->
    case [Host || #child{host = Host, from = From, to = To} <- Children, From =< Ms, To >= Ms] of
        [_One] -> [];
        Hosts -> [{{Kind, not_one_child_at_rest}, Ms, #{key => Key, hosts => Hosts}}]
    end.
