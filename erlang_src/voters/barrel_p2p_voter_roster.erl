%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The roster: which nodes take part in coordination, and which of them vote or drain.
%%%
%%% Reads are ETS lookups in the caller. The lists are empty if the application is not running.
%%%
%%% Nodes send these facts in their entry of the default ring, and a space of entries
%%% has one subscriber. So {@link update/1} runs in the process of that ring.
-module(barrel_p2p_voter_roster).

%% API
-export([participants/0, grantors/0, departing/0, draining/0, working/0]).
-export([announcements/0, refused/0, on_probation/0, unadmitted/0, dropped/0, since/2]).
%% Internal
-export([create_table/0, announce/1, restore/3, own_facts/0, update/1]).

%% {participants | grantors | departing | draining | working, [node()]}, the `announcements' of the
%% others, the `announcement', `admission' and `probation' of this node, and what is derived from that
-define(TABLE, ?MODULE).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the reachable nodes that support placement, leases and reminders, this one first.
-spec participants() -> [node()].
participants() ->
    read(participants, []).

%% @doc Returns the voters among the {@link participants/0}, without the {@link refused/0} ones and
%% those {@link on_probation/0}.
-spec grantors() -> [node()].
grantors() ->
    read(grantors, []) -- on_probation().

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

%% @doc Returns what the other participants announce for `{min_members, majority}'.
-spec announcements() -> #{node() => barrel_p2p_majority_entry:announcement()}.
announcements() ->
    read(announcements, #{}).

%% @doc Returns the reachable voters that do not count, because they have joined a minority.
-spec refused() -> [node()].
refused() ->
    read(refused, []).

%% @doc Returns the new voters whose refusal has just ended, which may include this node.
-spec on_probation() -> [node()].
on_probation() ->
    barrel_p2p_voter_probation:list(barrel_p2p_time:now_ms(), read_probation()).

read_probation() ->
    read(probation, barrel_p2p_voter_probation:new()).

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

%% @doc Returns `since' for a new candidacy or member of a ring. It is younger than all that its node sees, even if the clock is behind.
-spec since(ClockUs :: non_neg_integer(), Others :: [#{since := integer(), _ => _}]) -> non_neg_integer().
since(ClockUs, Others) ->
    lists:max([ClockUs | [Since + 1 || #{since := Since} <- Others]]).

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

%% @private Sets the announcement of this node. The {@link barrel_p2p_listeners} get the cast `refresh'.
-spec announce(barrel_p2p_majority_entry:announcement()) -> ok.
announce(Announcement) ->
    replace(announcement, Announcement, barrel_p2p_listeners:names(?MODULE), refresh).

%% @private Applies the voters that the disk has from the last run.
-spec restore(Voters :: [node()], Unadmitted :: [node()], [barrel_p2p_voter_admission:name_hash()]) -> ok.
restore(Voters, Unadmitted, Dropped) ->
    Restored = barrel_p2p_voter_admission:restore(node(), Voters, Unadmitted, Dropped),
    replace(admission, Restored, barrel_p2p_listeners:names(?MODULE), refresh).

%% @private Returns the keys that the roster adds to the entry of this node.
-spec own_facts() -> #{draining := boolean(), binary() => term()}.
own_facts() ->
    Announcement = barrel_p2p_majority_entry:encode(ets:lookup_element(?TABLE, announcement, 2)),
    Facts = maps:merge(Announcement, barrel_p2p_voter_admission:encode(read_admission())),
    Facts#{draining => barrel_p2p_lifecycle:is_draining()}.

%% @private Replaces the roster, given the entries of all other nodes.
-spec update([{node(), barrel_p2p_ring_default_entries:entry()}]) -> ok.
update(Entries) ->
    Participants = [node() | [Node || {Node, _} <- Entries]],
    Refused = barrel_p2p_voter_admission:refused(update_admission(Entries)),
    true = ets:insert(?TABLE, [
        {refused, Refused},
        {probation, update_probation(Refused)},
        {participants, Participants},
        {grantors, lists:filter(fun barrel_p2p_remembered:is_voter/1, Participants) -- Refused},
        {departing, [Node || {Node, Entry} <- Entries, is_departing(Entry)]},
        {working, [Node || {Node, #{working := true}} <- Entries]},
        {draining, [Node || {Node, #{draining := true, working := true}} <- Entries]}
    ]),
    Announcements = [{Node, barrel_p2p_majority_entry:decode(Entry)} || {Node, Entry} <- Entries],
    replace(announcements, maps:from_list(Announcements), [barrel_p2p_majority], roster_changed).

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

is_departing(#{draining := true}) -> true;
is_departing(#{status := Status}) -> Status =:= draining orelse Status =:= left.
