%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The roster: which nodes take part in coordination, which of them vote or drain, and what
%%% their versions support.
%%%
%%% Reads are ETS lookups in the caller. The lists are empty if the application is not running.
%%%
%%% All released versions send these facts in their entry of the default ring, and a space of entries
%%% has one subscriber. So {@link update/1} runs in the process of that ring.
-module(barrel_p2p_roster).

%% API
-export([participants/0, grantors/0, departing/0, draining/0, working/0]).
-export([lacks_tenures/1, follows_holders/1, announcements/0]).
%% Internal
-export([create_table/0, announce/1, own_facts/0, update/1]).

%% {participants | grantors | departing | draining | working, [node()]}, the `announcements' of the
%% others, the `announcement' of this node, and {{version, node()}, version()} for each other participant
-define(TABLE, ?MODULE).
%% Not an atom, because an older node that has reached `max_remote_atoms' would refuse the entry.
-define(FOLLOWS_HOLDERS, <<"follows_holders">>).

%% 0.1.0, 0.2.0, and 0.3.0 or later
-type version() :: lacks_tenures | follows_owners | follows_holders.

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the reachable nodes that support placement, leases and reminders, this one first.
-spec participants() -> [node()].
participants() ->
    read(participants, []).

%% @doc Returns the voters among the {@link participants/0}.
-spec grantors() -> [node()].
grantors() ->
    read(grantors, []).

%% @doc Returns the other participants that drain or leave.
-spec departing() -> [node()].
departing() ->
    read(departing, []).

%% @doc Returns those of {@link departing/0} that still take work which no other node can.
-spec draining() -> [node()].
draining() ->
    read(draining, []).

%% @doc Returns the other participants that may run children and reminders.
-spec working() -> [node()].
working() ->
    read(working, []).

%% @doc Whether a node is a participant that runs 0.1.0, and so knows neither tenures nor gates.
-spec lacks_tenures(node() | undefined) -> boolean().
lacks_tenures(Node) ->
    read({version, Node}, unknown) =:= lacks_tenures.

%% @doc Whether a node sends calls to the holder of a tenure instead of the computed owner, as 0.3.0
%% and later do. Returns `false' for another node whose entry has not arrived.
-spec follows_holders(node() | undefined) -> boolean().
follows_holders(Node) when Node =:= node() ->
    true;
follows_holders(Node) ->
    read({version, Node}, unknown) =:= follows_holders.

%% @doc Returns what the other participants announce for `{min_members, majority}'.
-spec announcements() -> #{node() => barrel_p2p_majority_entry:announcement()}.
announcements() ->
    read(announcements, #{}).

read(Key, Default) ->
    try ets:lookup(?TABLE, Key) of
        [{_, Value}] -> Value;
        [] -> Default
    catch
        %% the application is not running
        error:badarg -> Default
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% @private The supervisor of the application owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    true = ets:insert(?TABLE, {announcement, #{phase => joining}}),
    ok.

%% @private Sets the announcement of this node.
-spec announce(barrel_p2p_majority_entry:announcement()) -> ok.
announce(Announcement) ->
    replace(announcement, Announcement, barrel_p2p_shard_server, refresh).

%% @private Returns the keys that the roster adds to the entry of this node.
-spec own_facts() -> #{draining := boolean(), binary() => term()}.
own_facts() ->
    Announcement = barrel_p2p_majority_entry:encode(ets:lookup_element(?TABLE, announcement, 2)),
    Announcement#{draining => barrel_p2p_lifecycle:is_draining(), ?FOLLOWS_HOLDERS => true}.

%% @private Replaces the roster, given the entries of all other nodes.
-spec update([{node(), barrel_p2p_shard_entries:entry()}]) -> ok.
update(Entries) ->
    Participants = [node() | [Node || {Node, _} <- Entries]],
    Gone = participants() -- Participants,
    Versions = [{{version, Node}, version(Entry)} || {Node, Entry} <- Entries],
    true = ets:insert(?TABLE, [
        {participants, Participants},
        {grantors, lists:filter(fun barrel_p2p_remembered:is_voter/1, Participants)},
        {departing, [Node || {Node, Entry} <- Entries, is_departing(Entry)]},
        {working, [Node || {Node, #{working := true}} <- Entries]},
        {draining, [Node || {Node, #{draining := true, working := true}} <- Entries]}
        | Versions
    ]),
    lists:foreach(fun(Node) -> ets:delete(?TABLE, {version, Node}) end, Gone),
    Announcements = [{Node, barrel_p2p_majority_entry:decode(Node, Entry)} || {Node, Entry} <- Entries],
    replace(announcements, maps:from_list(Announcements), barrel_p2p_majority, roster_changed).

%% Writes a row, and notifies a server if that changes it.
replace(Key, Value, Server, Request) ->
    case ets:lookup(?TABLE, Key) of
        [{Key, Value}] ->
            ok;
        _ ->
            true = ets:insert(?TABLE, {Key, Value}),
            gen_server:cast(Server, Request)
    end.

-spec version(barrel_p2p_shard_entries:entry()) -> version().
version(#{?FOLLOWS_HOLDERS := true}) -> follows_holders;
version(#{since := _}) -> follows_owners;
version(#{}) -> lacks_tenures.

is_departing(#{draining := true}) -> true;
is_departing(#{status := Status}) -> Status =:= draining orelse Status =:= left.
