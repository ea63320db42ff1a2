%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reports why singletons, shard children and reminders do not start on this node yet, or would not
%%% after a restart.
-module(barrel_p2p_doctor_joining).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-type fact() ::
    barrel_p2p_coordination:wait()
    | barrel_p2p_lifecycle_machine:reason()
    | {no_majority, barrel_p2p_majority:wait(), used | unused}
    | {absent_voters, [binary()], barrel_p2p_doctor_voters:facts()}
    | {min_members, Wanted :: pos_integer(), Missing :: pos_integer()}.

-define(WAITS, "singletons, entities, rings and jobs wait, because ").

%% @doc What this node waits for. A node that has left waits for nothing.
-spec facts() -> [fact()].
facts() ->
    try {barrel_p2p_lifecycle:state(), barrel_p2p_lifecycle:reasons(), barrel_p2p_lifecycle:can_work()} of
        {Out, _, _} when Out =:= left; Out =:= shut_out -> [];
        {_, [_ | _] = Reasons, _} -> Reasons ++ majority();
        {_, [], true} -> absent_voters();
        {_, [], false} -> waits(majority(), barrel_p2p_coordination:waits_for())
    catch
        %% the application is not running
        error:badarg -> []
    end.

waits([], Waits) -> lists:sublist(Waits, 1) ++ missing_members();
waits(Majority, Waits) -> [Wait || {refused_by, _} = Wait <- Waits] ++ Majority.

majority() ->
    case {barrel_p2p_majority:find_wait(), barrel_p2p_majority:holds_up()} of
        {none, _} -> [];
        {Wait, none} -> [{no_majority, Wait, unused}];
        {_, Wait} -> [{no_majority, Wait, used}]
    end.

absent_voters() ->
    case {barrel_p2p_mode:min_members(), barrel_p2p_voters:absent()} of
        {majority, {awaited, Names}} -> [{absent_voters, Names, barrel_p2p_doctor_voters:facts()}];
        _ -> []
    end.

missing_members() ->
    case barrel_p2p_lifecycle:missing_members() of
        0 -> [];
        Missing -> [{min_members, barrel_p2p_mode:min_members(), Missing}]
    end.

%% @doc Evaluates the facts.
-spec findings([fact()]) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    lists:map(fun finding/1, Facts).

finding({refused_by, [{Contact, Reason} | _]}) ->
    {Name, {Cause, Remedy}} =
        case is_atom(Contact) of
            true -> {atom_to_list(Contact), barrel_p2p_join:explain(Contact, Reason)};
            false -> {barrel_p2p_admin_text:address(Contact), barrel_p2p_dns_contacts:explain(Reason)}
        end,
    barrel_p2p_finding:new(work_refused, warning, [?WAITS, Name, " runs and has not admitted this node: ", Cause], Remedy, #{});
finding({token, refused}) ->
    What = "this node starts no further work, because it and its members disagree about an expiry",
    Remedy =
        "correct the clock of this node or of the members, or renew the tokens; if the members have "
        "stopped for good, run barrel_p2p forget --unreachable --force",
    barrel_p2p_finding:new(work_refused, warning, What, Remedy, #{});
finding({rejoining, [_ | _] = Nodes} = Reason) ->
    What = [?WAITS, barrel_p2p_ready:format_reason(Reason)],
    Remedy = "renew their tokens, because they may hold states; barrel_p2p forget NODE gives those up",
    barrel_p2p_finding:new(work_awaits_renewal, warning, What, Remedy, #{nodes => Nodes});
finding({rejoining, strangers} = Reason) ->
    What = [?WAITS, barrel_p2p_ready:format_reason(Reason)],
    Remedy = "the log names them; renew their tokens, because they may hold states, or stop them",
    barrel_p2p_finding:new(work_awaits_renewal, warning, What, Remedy, #{nodes => []});
finding({no_majority, Wait, used}) ->
    barrel_p2p_majority_text:finding(Wait);
finding({no_majority, Wait, unused}) ->
    {What, Remedy} = barrel_p2p_majority_text:explain(Wait),
    Text = [name_waiting(Wait), " would wait, but this node has none: ", What],
    barrel_p2p_finding:new(work_waits, notice, Text, ["none, unless you use those. Then ", Remedy], #{});
finding({absent_voters, Names, Voters}) ->
    What = [
        "if all running nodes restart, they will wait for these absent voters: ",
        barrel_p2p_majority_text:list(Names)
    ],
    Remedy = barrel_p2p_doctor_voters:advise(Voters),
    barrel_p2p_finding:new(restart_needs_absent, warning, What, Remedy, #{count => length(Names)});
finding({min_members, Wanted, Missing}) ->
    barrel_p2p_finding:new(
        too_few_members,
        warning,
        io_lib:format("this node leads and owns nothing, because it has seen only ~b of ~b members", [Wanted - Missing, Wanted]),
        "start or join the other nodes, or lower min_members and restart",
        #{min_members => Wanted}
    );
finding({searching, _} = Wait) ->
    What = [?WAITS, barrel_p2p_ready:format_reason(Wait)],
    barrel_p2p_finding:new(work_waits, notice, What, "none: the search ends after 15 s", #{});
finding(Syncing) ->
    barrel_p2p_finding:new(work_waits, notice, [?WAITS, barrel_p2p_ready:format_reason(Syncing)], "none: they start when the sync has ended", #{}).

name_waiting({silent_contacts, _}) -> "rings, leaders and jobs";
name_waiting(_MajorityWait) -> "maps, rings, leaders and jobs".
