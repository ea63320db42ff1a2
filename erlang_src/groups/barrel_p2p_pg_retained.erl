%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Memberships that have vanished without a leave, while the channel to their node is open.
%%% Runs in the scope's process.
%%%
%%% With a long `net_ticktime', a paused node becomes unreachable and keeps its channels. Its
%%% memberships then count as withdrawn, like those of a draining node, so publishers keep sending.
%%%
%%% Entries and the status of their node change in any order. So a membership is retained whatever
%%% that status is, and ends if it stays away although its node is up.
-module(barrel_p2p_pg_retained).

%% API
-export([new/0, add/3, remove/2, check/1, is_empty/1]).

-export_type([retained/0]).

-type key() :: {node(), barrel_p2p_entries:id()}.
-type membership() :: {barrel_p2p_pg:group(), pid()}.
-type result() :: {[barrel_p2p_pg_table:change()], retained()}.
-opaque retained() :: #{key() => {membership(), ChecksLeft :: pos_integer()}}.

%% The entries of a node that is up again reach a busy scope within this many checks.
-define(CHECKS, 5).

%% @doc Returns the state without memberships.
-spec new() -> retained().
new() ->
    #{}.

%% @doc Retains a membership if its node is a connected member. The key must not be retained yet.
-spec add(key(), membership(), retained()) -> result().
add({Node, _} = Key, {Group, Pid} = Membership, Retained) ->
    case node_status(Node) of
        gone -> {[], Retained};
        _ -> {[{{withdrawn, join}, Group, Pid}], Retained#{Key => {Membership, ?CHECKS}}}
    end.

%% @doc Ends a membership if it is retained.
-spec remove(key(), retained()) -> result().
remove(Key, Retained) ->
    case maps:take(Key, Retained) of
        {{{Group, Pid}, _}, Rest} -> {[{{withdrawn, leave}, Group, Pid}], Rest};
        error -> {[], Retained}
    end.

%% @doc Ends the memberships that are no longer expected back. Call it once a second.
-spec check(retained()) -> result().
check(Retained) ->
    Nodes = lists:uniq([Node || {Node, _} <- maps:keys(Retained)]),
    Statuses = maps:from_list([{Node, node_status(Node)} || Node <- Nodes]),
    Check = fun({Node, _} = Key, {Membership, Left}, {Changes, Kept}) ->
        case map_get(Node, Statuses) of
            unreachable ->
                {Changes, Kept};
            up when Left > 1 ->
                {Changes, Kept#{Key := {Membership, Left - 1}}};
            _ ->
                {Ended, Rest} = remove(Key, Kept),
                {Ended ++ Changes, Rest}
        end
    end,
    maps:fold(Check, {[], Retained}, Retained).

%% @doc Whether no membership is retained.
-spec is_empty(retained()) -> boolean().
is_empty(Retained) ->
    map_size(Retained) =:= 0.

node_status(Node) ->
    case {lists:member(Node, nodes(connected)), barrel_p2p_directory:lookup(Node)} of
        {true, {ok, #{status := Status}}} -> Status;
        _ -> gone
    end.
