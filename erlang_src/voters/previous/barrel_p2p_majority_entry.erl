%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The <em>announcement</em> of a node: what other nodes need for `{min_members, majority}'. Pure.
%%%
%%% It travels in the node's entry of the roster. It has no atoms there, because a node that has
%%% reached `max_remote_atoms' would refuse the entry. docs/reference/wire.md has the format.
-module(barrel_p2p_majority_entry).

%% API
-export([encode/1, decode/1]).

-export_type([announcement/0, phase/0]).

%% `joining': the node has yet to load its maps, or starts by another rule.
-type phase() :: joining | waiting | working | leaving.
-type announcement() :: #{
    phase := phase(),
    disk => barrel_p2p_majority_memory:disk(),
    kind => barrel_p2p_majority_memory:kind(),
    %% of a working node, see barrel_p2p_majority_machine
    stored => barrel_p2p_majority_memory:disks(),
    %% of a waiting node, see barrel_p2p_majority_rule
    voters => non_neg_integer(),
    has_unused_data => boolean(),
    founders => barrel_p2p_majority_memory:disks(),
    has_fetched => boolean(),
    supersedes_until => integer(),
    missing => [barrel_p2p_majority_memory:name()],
    consent => binary()
}.

-define(KEY, <<"start">>).
%% A node name has at most 255 characters.
-define(MAX_BYTES, 1020).
%% More than any version announces.
-define(MAX_ITEMS, 256).

%% @doc Returns the key and the value for the entry of this node.
-spec encode(announcement()) -> #{binary() => list()}.
encode(Announcement) ->
    #{?KEY => to_list(Announcement)}.

to_list(#{phase := joining}) ->
    [<<"joining">>];
to_list(#{phase := leaving, disk := Disk}) ->
    [<<"leaving">>, Disk];
to_list(#{phase := working, disk := Disk, kind := Kind, stored := Stored}) ->
    [<<"working">>, Disk, atom_to_binary(Kind), Stored];
to_list(#{phase := waiting, disk := Disk, kind := Kind} = Announcement) ->
    Keys = [voters, has_unused_data, has_fetched, supersedes_until, founders, missing, consent],
    [<<"waiting">>, Disk, atom_to_binary(Kind) | [map_get(Key, Announcement) || Key <- Keys]].

%% @doc Reads the entry of another node. One with an invalid announcement counts as `joining'.
-spec decode(barrel_p2p_roster_entries:entry()) -> announcement().
decode(#{?KEY := List}) ->
    try
        from_list(List)
    catch
        error:_Invalid -> #{phase => joining}
    end;
decode(#{}) ->
    #{phase => joining}.

from_list([<<"joining">> | _]) ->
    #{phase => joining};
from_list([<<"leaving">>, Disk | _]) ->
    #{phase => leaving, disk => text(Disk)};
from_list([<<"working">>, Disk, Kind, Stored | _]) ->
    #{phase => working, disk => text(Disk), kind => kind(Kind), stored => disks(Stored)};
from_list([<<"waiting">>, Disk, Kind, Voters, HasUnusedData, HasFetched, Until, Founders, Missing, Consent | _]) when
    is_integer(Voters), Voters >= 0, is_boolean(HasUnusedData), is_boolean(HasFetched), is_integer(Until),
    length(Missing) =< ?MAX_ITEMS, is_binary(Consent)
->
    #{
        phase => waiting,
        disk => text(Disk),
        kind => kind(Kind),
        voters => Voters,
        has_unused_data => HasUnusedData,
        has_fetched => HasFetched,
        supersedes_until => Until,
        founders => disks(Founders),
        missing => lists:map(fun text/1, Missing),
        consent => Consent
    }.

disks(Disks) when map_size(Disks) =< ?MAX_ITEMS ->
    maps:from_list([{text(Disk), text(Name)} || {Disk, Name} <- maps:to_list(Disks)]).

kind(<<"empty">>) -> empty;
kind(<<"last">>) -> last;
kind(<<"succeeded">>) -> succeeded.

text(Text) when is_binary(Text), byte_size(Text) =< ?MAX_BYTES ->
    Text = unicode:characters_to_binary(Text).
