%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What the previous release exchanges in the entries of the roster: the announcements for
%%% `{min_members, majority}', and the admission of voters.
%%%
%%% Reads are ETS lookups in the caller. The lists are empty unless this node follows those rules.
%%% {@link update/1} runs in {@link barrel_p2p_voter_roster}.
-module(barrel_p2p_previous_roster).

%% API
-export([is_active/0, previous_nodes/0]).
-export([announcements/0, refused/0, on_probation/0, unadmitted/0, dropped/0]).
%% Internal
-export([create_table/0, activate/0, deactivate/0, announce/1, restore/3, own_facts/0, update/1]).

%% `previous_nodes' and `is_active'; the `announcements' of the others; the `announcement', `admission'
%% and `probation' of this node, and the nodes that are `refused'
-define(TABLE, ?MODULE).
%% The key that only the entries of this release have.
-define(MARK, <<"agrees">>).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Whether this node follows the rules of the previous release.
-spec is_active() -> boolean().
is_active() ->
    read(is_active, false).

%% @doc Returns the reachable members that run the previous release.
-spec previous_nodes() -> [node()].
previous_nodes() ->
    read(previous_nodes, []).

%% @doc Returns what the other participants announce for `{min_members, majority}'.
-spec announcements() -> #{node() => barrel_p2p_majority_entry:announcement()}.
announcements() ->
    read_if_active(announcements, #{}).

%% @doc Returns the reachable voters that do not count, because they have joined a minority.
-spec refused() -> [node()].
refused() ->
    read_if_active(refused, []).

%% @doc Returns the new voters whose refusal has just ended, which may include this node.
-spec on_probation() -> [node()].
on_probation() ->
    barrel_p2p_voter_probation:list(barrel_p2p_time:now_ms(), read_probation()).

read_probation() ->
    read_if_active(probation, barrel_p2p_voter_probation:new()).

%% @doc Returns the voters that have never been admitted, which may include this node.
-spec unadmitted() -> [node()].
unadmitted() ->
    barrel_p2p_voter_admission:unadmitted(node(), read_admission()).

%% @doc Returns the voters that have expired or were forgotten, and have not returned.
-spec dropped() -> [barrel_p2p_voter_admission:name_hash()].
dropped() ->
    barrel_p2p_voter_admission:dropped(read_admission()).

read_admission() ->
    read(admission, barrel_p2p_voter_admission:new()).

read_if_active(Key, Default) ->
    case is_active() of
        true -> read(Key, Default);
        false -> Default
    end.

read(Key, Default) ->
    barrel_p2p_ets:get(?TABLE, Key, Default).

%%%===================================================================
%%% Internal
%%%===================================================================

%% @private The supervisor of the application owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    ok.

%% @private Begins with the rules of the previous release.
-spec activate() -> ok.
activate() ->
    true = ets:insert(?TABLE, [
        {announcement, #{phase => joining}},
        {announcements, #{}},
        {admission, barrel_p2p_voter_admission:new()},
        {probation, barrel_p2p_voter_probation:new()},
        {refused, []}
    ]),
    replace(is_active, true, [barrel_p2p_voter_roster], refresh).

%% @private Ends them.
-spec deactivate() -> ok.
deactivate() ->
    replace(is_active, false, [barrel_p2p_voter_roster], refresh).

%% @private Sets the announcement of this node.
-spec announce(barrel_p2p_majority_entry:announcement()) -> ok.
announce(Announcement) ->
    replace(announcement, Announcement, [barrel_p2p_voter_roster], refresh).

%% @private Applies the voters that the disk has from the last run.
-spec restore(Voters :: [node()], Unadmitted :: [node()], [barrel_p2p_voter_admission:name_hash()]) -> ok.
restore(Voters, Unadmitted, Dropped) ->
    Restored = barrel_p2p_voter_admission:restore(node(), Voters, Unadmitted, Dropped),
    replace(admission, Restored, [barrel_p2p_voter_roster], refresh).

%% @private Returns the keys to add to the entry of this node.
-spec own_facts() -> #{binary() => term()}.
own_facts() ->
    case is_active() of
        true ->
            Announcement = barrel_p2p_majority_entry:encode(ets:lookup_element(?TABLE, announcement, 2)),
            Facts = maps:merge(Announcement, barrel_p2p_voter_admission:encode(read_admission())),
            Facts#{?MARK => true};
        false ->
            #{?MARK => true}
    end.

%% @private Applies the entries of all other nodes. The listeners of this module get the cast `refresh'
%% when the {@link previous_nodes/0} change.
-spec update([{node(), barrel_p2p_roster_entries:entry()}]) -> ok.
update(Entries) ->
    Previous = [Node || {Node, Entry} <- Entries, not is_map_key(?MARK, Entry)],
    ok = replace(previous_nodes, Previous, barrel_p2p_listeners:names(?MODULE), refresh),
    case is_active() of
        true -> update_rules(Entries);
        false -> ok
    end.

update_rules(Entries) ->
    Refused = barrel_p2p_voter_admission:refused(update_admission(Entries)),
    true = ets:insert(?TABLE, [{refused, Refused}, {probation, update_probation(Refused)}]),
    Announcements = [{Node, barrel_p2p_majority_entry:decode(Entry)} || {Node, Entry} <- Entries],
    replace(announcements, maps:from_list(Announcements), [barrel_p2p_previous_start], roster_changed).

update_probation(Refused) ->
    Unadmitted = unadmitted(),
    New = [Node || Node <- Refused, lists:member(Node, Unadmitted)],
    barrel_p2p_voter_probation:update(barrel_p2p_time:now_ms(), New, read_probation()).

update_admission(Entries) ->
    Peers = [
        {Node, barrel_p2p_voter_admission:decode(Entry)}
     || {Node, Entry} <- Entries, barrel_p2p_remembered:is_voter(Node)
    ],
    View = #{
        node => node(),
        is_voter => barrel_p2p_remembered:is_voter(node()),
        can_work => barrel_p2p_lifecycle:can_work(),
        voters => read_voters(),
        peers => maps:from_list(Peers)
    },
    Before = read_admission(),
    After = barrel_p2p_voter_admission:update(View, Before),
    ok = inherit(barrel_p2p_voter_admission:inherited(Before), barrel_p2p_voter_admission:inherited(After)),
    ok = replace(admission, After, [barrel_p2p_voters], admission_changed),
    After.

inherit(Before, After) ->
    lists:foreach(fun barrel_p2p_remembered:add_unknown/1, After -- Before),
    lists:foreach(fun barrel_p2p_remembered:delete_absent/1, Before -- After).

read_voters() ->
    maps:from_list([{Node, read_status(Node)} || Node <- barrel_p2p_remembered:all()]).

read_status(Node) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{status := Status}} -> Status;
        {error, not_found} -> absent
    end.

%% Writes a row, and notifies servers if that changes it.
replace(Key, Value, Servers, Request) ->
    case ets:lookup(?TABLE, Key) of
        [{Key, Value}] ->
            ok;
        _ ->
            true = ets:insert(?TABLE, {Key, Value}),
            lists:foreach(fun(Server) -> gen_server:cast(Server, Request) end, Servers)
    end.
