%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether a node that has started needs to wait for the leases of its previous run. The function
%%% runs in the caller.
%%%
%%% A lease ends with the VM of its holder, so only those of other nodes matter. A node saves its first
%%% peer before the fence of any lease of that peer, and in the same file. So a disk without peers has
%%% granted nothing to a node that is still a member.
%%%
%%% An empty disk has no peers either, and may have replaced one that had. If contacts or a number for
%%% `min_members' show that the node belongs to others, it waits. Otherwise it is its own majority, and
%%% no wait would keep it from leading beside them.
-module(barrel_p2p_voter_solitude).

%% API
-export([may_skip_silence/1]).

%% @doc Whether the node need not wait, given its value.
-spec may_skip_silence(barrel_p2p_voter_value:value() | none) -> boolean().
may_skip_silence(Value) ->
    Peers = barrel_p2p_lifecycle_contacts:remembered(barrel_p2p_lifecycle:contacts()),
    MayWorkAlone = lists:member(barrel_p2p_mode:min_members(), [1, majority]),
    Peers =:= [] andalso MayWorkAlone andalso (is_only_member(Value) orelse has_no_contacts()).

is_only_member(#{old := [_], new := [_]}) -> barrel_p2p_directory:size() =:= 0;
is_only_member(_Value) -> false.

has_no_contacts() ->
    barrel_p2p_lifecycle_contacts:sought(barrel_p2p_lifecycle:contacts()) =:= [].
