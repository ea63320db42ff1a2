%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides when a node that starts counts towards a quorum. Pure.
%%%
%%% New nodes beside a minority must not make it a majority. So a starting node counts only while at
%%% least half of the admitted voters are reachable. Exactly half suffices, so that one of two nodes
%%% can be replaced. Each node decides its own phase, and announces it in the roster.
%%%
%%% <pre>
%%%   new, returning ---- it can work, and half of the admitted voters are reachable ----> admitted
%%%   new, returning ---- a sponsor still counts its name from an earlier run -----------> admitted
%%%        returning ---- it can work, and no admitted voter is reachable ---------------> admitted
%%%        any phase ---- an admitted voter has dropped it ------------------------------> new
%%% </pre>
%%%
%%% A node is `returning' if its disk says that it was admitted. Until it is admitted, a node also counts
%%% the absent voters of its sponsors, which are the reachable admitted voters.
%%%
%%% A voter is <em>dropped</em> if it expires or is forgotten while it is missing. It may still run, and
%%% count the former voters, so its majority need not share a node with that of the others. Each node
%%% therefore lists it until it sees it as new. No node counts it while a reachable admitted voter lists it.
-module(barrel_p2p_voter_admission).

%% API
-export([new/0, restore/4, update/2, refused/1, inherited/1, unadmitted/2, dropped/1]).
%% The entry in the roster
-export([encode/1, decode/1]).

-export_type([admission/0, name_hash/0]).

-type phase() :: new | returning | admitted.
%% Dropped voters are listed for long, and their names would be atoms on every later node.
-type name_hash() :: 0..16#ffffffff.
-type announcement() :: #{
    phase := phase(),
    absent := [node()],
    recognized := [node()],
    dropped := [name_hash()]
}.
-type view() :: #{
    node := node(),
    is_voter := boolean(),
    can_work := boolean(),
    %% the other voters that this node counts, and what the reachable ones announce
    voters := #{node() => up | unreachable | absent},
    peers := #{node() => announcement()}
}.

-record(admission, {
    phase = new :: phase(),
    %% whether each other voter has been admitted, if this node has seen that
    known = #{} :: #{node() => new | admitted},
    inherited = [] :: [node()],
    refused = [] :: [node()],
    %% the voters that were not reachable in the last view
    missing = [] :: [node()],
    %% the lists of the announcement
    absent = [] :: [node()],
    recognized = [] :: [node()],
    %% the latest first
    dropped = [] :: [name_hash()]
}).

-opaque admission() :: #admission{}.

-define(KEY, <<"admission">>).
%% For each list, so that the announcement fits into an entry.
-define(MAX_NAMES, 50).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the state of a node with an empty disk.
-spec new() -> admission().
new() ->
    #admission{}.

%% @doc Returns the state of a node whose disk has these voters, and the results of {@link unadmitted/2}
%% and {@link dropped/1}.
-spec restore(Own :: node(), Voters :: [node()], Unadmitted :: [node()], [name_hash()]) -> admission().
restore(Own, Voters, Unadmitted, Dropped) ->
    Known = maps:merge(maps:from_keys(Voters, admitted), maps:from_keys(Unadmitted, new)),
    case lists:member(Own, Unadmitted) of
        true -> #admission{phase = new, known = Known, dropped = Dropped};
        false -> #admission{phase = returning, known = Known, dropped = Dropped}
    end.

%% @doc Applies the current view.
-spec update(view(), admission()) -> admission().
update(#{node := Own, voters := Voters} = Announced, Before) ->
    Tracked = track_dropped(Announced, Before),
    Dropped = collect_dropped(Announced, Tracked),
    {View, Demoted} = demote_peers(Dropped, Announced, Tracked),
    Informed = inherit(View, learn(View, Demoted)),
    Phase =
        case lists:member(Own, Dropped) of
            true -> new;
            false -> next_phase(View, Informed)
        end,
    #admission{known = Known} = Decided = Informed#admission{phase = Phase},
    Starting = list_peers([new, returning], View),
    Decided#admission{
        refused = lists:usort(Dropped ++ list_refused(View, Decided)),
        absent = lists:sort([Node || {Node, absent} <- maps:to_list(Voters)]),
        recognized = [Node || Node <- Starting, map_get(Node, Known) =:= admitted]
    }.

%% @doc Returns the reachable nodes that must not count now, which may include this one.
-spec refused(admission()) -> [node()].
refused(#admission{refused = Refused}) ->
    Refused.

%% @doc Returns the absent voters that this node has taken from its sponsors.
-spec inherited(admission()) -> [node()].
inherited(#admission{inherited = Inherited}) ->
    Inherited.

%% @doc Returns the nodes that have never been admitted, for the disk.
-spec unadmitted(Own :: node(), admission()) -> [node()].
unadmitted(Own, #admission{phase = new} = Admission) ->
    [Own | unadmitted(Own, Admission#admission{phase = admitted})];
unadmitted(_Own, #admission{known = Known}) ->
    lists:sort([Node || {Node, new} <- maps:to_list(Known)]).

%% @doc Returns the dropped voters, for the disk.
-spec dropped(admission()) -> [name_hash()].
dropped(#admission{dropped = Dropped}) ->
    Dropped.

%%%===================================================================
%%% Dropped voters
%%%===================================================================

track_dropped(#{voters := Voters} = View, #admission{missing = Before} = Admission) ->
    Removed = [hash(Node) || Node <- Before, not is_map_key(Node, Voters)],
    All = lists:uniq(Removed ++ Admission#admission.dropped ++ inherit_dropped(View, Admission)),
    Remaining = All -- lists:map(fun hash/1, list_peers([new], View)),
    Admission#admission{
        missing = [Node || {Node, Status} <- maps:to_list(Voters), Status =/= up],
        dropped = lists:sublist(Remaining, ?MAX_NAMES)
    }.

%% The list of a sponsor may still have a voter that has returned.
inherit_dropped(#{node := Own, voters := Voters} = View, #admission{phase = Phase}) ->
    Counted = lists:map(fun hash/1, [Own | maps:keys(Voters)]),
    Listed = list_dropped_by(list_sponsors(Phase, View), View),
    [Hash || Hash <- Listed, not lists:member(Hash, Counted)].

%% Returns the reachable voters that are listed, which may include this node.
collect_dropped(#{node := Own, peers := Peers} = View, #admission{dropped = OwnList}) ->
    Listed = lists:usort(OwnList ++ list_dropped_by(list_peers([admitted], View), View)),
    [Node || Node <- [Own | maps:keys(Peers)], lists:member(hash(Node), Listed)].

list_dropped_by(Nodes, #{peers := Peers}) ->
    lists:append([map_get(dropped, map_get(Node, Peers)) || Node <- Nodes]).

%% A dropped peer may not have read the list yet.
demote_peers(Dropped, #{peers := Peers} = View, #admission{known = Known} = Admission) ->
    Demote = fun(_Node, Announcement) -> Announcement#{phase := new} end,
    Demoted = maps:map(Demote, maps:with(Dropped, Peers)),
    {View#{peers := maps:merge(Peers, Demoted)}, Admission#admission{known = maps:without(Dropped, Known)}}.

hash(Node) ->
    erlang:phash2(atom_to_binary(Node), 1 bsl 32).

%%%===================================================================
%%% The rules
%%%===================================================================

learn(#{voters := Voters, peers := Peers} = View, #admission{known = Before} = Admission) ->
    Seen = maps:merge(maps:from_keys(maps:keys(Peers), new), maps:with(maps:keys(Voters), Before)),
    Admitted = maps:from_keys(list_peers([admitted], View), admitted),
    Admission#admission{known = maps:merge(Seen, Admitted)}.

%% A voter that one sponsor has dropped is gone. Without a sponsor, the last list stays.
inherit(#{peers := Peers} = View, #admission{phase = Phase} = Admission) ->
    case [map_get(absent, map_get(Node, Peers)) || Node <- list_sponsors(Phase, View)] of
        [] -> Admission;
        Lists -> Admission#admission{inherited = ordsets:intersection(Lists)}
    end.

list_sponsors(admitted, _View) ->
    [];
list_sponsors(Phase, View) ->
    case list_peers([admitted], View) of
        [] when Phase =:= new -> list_peers([returning], View);
        Admitted -> Admitted
    end.

next_phase(_View, #admission{phase = admitted}) ->
    admitted;
next_phase(#{node := Own, can_work := CanWork, peers := Peers} = View, Admission) ->
    Recognized = [Names || #{phase := admitted, recognized := Names} <- maps:values(Peers)],
    IsRecognized = lists:member(Own, lists:append(Recognized)),
    case IsRecognized orelse (CanWork andalso may_enter(View, Admission)) of
        true -> admitted;
        false -> Admission#admission.phase
    end.

may_enter(View, #admission{phase = returning} = Admission) ->
    list_peers([admitted], View) =:= [] orelse reaches_half(View, Admission);
%% A node that is alone may yet join a minority.
may_enter(#{peers := Peers} = View, Admission) ->
    map_size(Peers) > 0 andalso reaches_half(View, Admission).

%% A member whose entry has not arrived may be new too.
list_refused(#{node := Own, voters := Voters} = View, #admission{phase = Phase} = Admission) ->
    Reachable = [Node || {Node, up} <- maps:to_list(Voters)] ++ list_peers([new, returning], View),
    Others = lists:usort(Reachable) -- list_peers([admitted], View),
    case reaches_half(View, Admission) of
        true -> [];
        false when Phase =:= admitted -> Others;
        false -> [Own | Others]
    end.

reaches_half(#{node := Own, voters := Counted, peers := Peers} = View, Admission) ->
    Voters = maps:without([Own | maps:keys(Peers)], with_inherited(Counted, Admission)),
    IsMissing = fun(Node, Status) -> is_missing(Status, maps:find(Node, Admission#admission.known)) end,
    count_reached(View, Admission) >= map_size(maps:filter(IsMissing, Voters)).

with_inherited(Voters, #admission{phase = admitted}) ->
    Voters;
with_inherited(Voters, #admission{inherited = Inherited}) ->
    maps:merge(maps:from_keys(Inherited, absent), Voters).

is_missing(_Status, {ok, Phase}) -> Phase =:= admitted;
is_missing(Status, error) -> Status =/= up.

count_reached(#{is_voter := true} = View, #admission{phase = admitted}) ->
    length(list_peers([admitted], View)) + 1;
count_reached(View, _Admission) ->
    length(list_peers([admitted], View)).

list_peers(Phases, #{peers := Peers}) ->
    lists:sort([Node || {Node, #{phase := Phase}} <- maps:to_list(Peers), lists:member(Phase, Phases)]).

%%%===================================================================
%%% The entry in the roster
%%%===================================================================

%% @doc Returns the keys for the entry of this node. They have no atoms, because a node that
%% has reached `max_remote_atoms' would refuse the entry.
-spec encode(admission()) -> #{binary() => [binary()]}.
encode(#admission{phase = Phase, absent = Absent, recognized = Recognized, dropped = Dropped}) ->
    Hashes = <<<<Hash:32>> || Hash <- Dropped>>,
    #{?KEY => [atom_to_binary(Phase), encode_names(Absent), encode_names(Recognized), Hashes]}.

encode_names(Nodes) ->
    barrel_p2p_term:encode(lists:sublist(Nodes, ?MAX_NAMES)).

%% @doc Reads the entry of another node. One with an invalid entry counts as new.
-spec decode(barrel_p2p_roster_entries:entry()) -> announcement().
decode(#{?KEY := [Phase, Absent, Recognized, Dropped | _]}) ->
    #{
        phase => decode_phase(Phase),
        absent => decode_names(Absent),
        recognized => decode_names(Recognized),
        dropped => decode_hashes(Dropped)
    };
decode(#{}) ->
    #{phase => new, absent => [], recognized => [], dropped => []}.

decode_phase(<<"admitted">>) -> admitted;
decode_phase(<<"returning">>) -> returning;
decode_phase(_New) -> new.

decode_names(Bytes) ->
    case is_binary(Bytes) andalso barrel_p2p_term:decode(Bytes) of
        {ok, Names} when length(Names) =< ?MAX_NAMES -> lists:usort([Name || Name <- Names, is_atom(Name)]);
        _Invalid -> []
    end.

decode_hashes(Bytes) when is_binary(Bytes), byte_size(Bytes) =< 4 * ?MAX_NAMES ->
    [Hash || <<Hash:32>> <= Bytes];
decode_hashes(_Invalid) ->
    [].
