%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The rules of leadership and placement on traces of the simulator, and of leases on random faults. No node runs.
%%%
%%% The seed is printed, and `BARREL_P2P_SEED' sets it. The cases with a defect have a fixed seed.
-module(coordination_properties_SUITE).
-tier(slow).

-include_lib("stdlib/include/assert.hrl").

-export([all/0, groups/0, suite/0, init_per_suite/1, end_per_suite/1, init_per_group/2, end_per_group/2]).
-export([
    each_side_has_one_leader/1,
    a_side_without_a_candidate_has_no_leader/1,
    only_the_side_with_a_quorum_has_a_leader/1,
    each_partition_has_its_owner_and_only_a_share_moves/1,
    defects_of_election_and_placement_are_found/1,
    leases_never_overlap_and_fences_grow/1,
    defects_of_leases_are_found/1
]).

-define(NETWORK, #{loss => 0.05, duplication => 0.05, late => 0.02, late_ms => 3000, drift => 0.09}).
-define(BAD_NETWORK, #{loss => 0.15, duplication => 0.2, late => 0.15, late_ms => 15000, drift => 0.09}).
-define(RING_SIZE, 64).

all() ->
    [{group, simulated}, leases_never_overlap_and_fences_grow, defects_of_leases_are_found].

groups() ->
    [
        {simulated, [], [
            each_side_has_one_leader,
            a_side_without_a_candidate_has_no_leader,
            only_the_side_with_a_quorum_has_a_leader,
            each_partition_has_its_owner_and_only_a_share_moves,
            defects_of_election_and_placement_are_found
        ]}
    ].

%% The simulator may have to be built.
suite() ->
    [prove:timetrap(15, 60)].

init_per_suite(Config) ->
    Seed = list_to_integer(os:getenv("BARREL_P2P_SEED", integer_to_list(rand:uniform(1000000)))),
    ct:pal("BARREL_P2P_SEED=~b", [Seed]),
    [{seed, Seed} | Config].

end_per_suite(_Config) ->
    ok.

%% The trace is too large for the configuration, which is copied and logged.
init_per_group(simulated, Config) ->
    case member_trace:unavailable() of
        {true, Reason} ->
            {skip, Reason};
        false ->
            persistent_term:put(?MODULE, simulate(prove:rounds(40, 1000), seed(Config), Config)),
            Config
    end.

end_per_group(simulated, _Config) ->
    _ = persistent_term:erase(?MODULE),
    ok.

%%%===================================================================
%%% Traces of the simulator
%%%===================================================================

each_side_has_one_leader(Config) ->
    check_trace("election, all members are candidates", Config, fun(Trace) ->
        check_election(Trace, #{quorum => none, candidates => candidates(Trace)})
    end).

a_side_without_a_candidate_has_no_leader(Config) ->
    check_trace("election, candidates on one side", Config, fun(Trace) ->
        [Minority] = [Nodes || {_, {split, Nodes}} <- Trace],
        check_election(Trace, #{quorum => none, candidates => maps:without(Minority, candidates(Trace))})
    end).

only_the_side_with_a_quorum_has_a_leader(Config) ->
    check_trace("election with a quorum", Config, fun(Trace) ->
        check_election(Trace, #{quorum => length(member_trace:nodes(Trace)) div 2 + 1, candidates => candidates(Trace)})
    end).

each_partition_has_its_owner_and_only_a_share_moves(Config) ->
    check_trace("placement", Config, fun(Trace) -> check_placement(Trace, #{}) end).

defects_of_election_and_placement_are_found(Config) ->
    Trace = simulate(20, 1, Config),
    Election = #{quorum => none, candidates => candidates(Trace)},
    Kinds = fun(Check, Options) -> kinds(with_seed(1, fun() -> Check(Trace, Options) end)) end,
    ?assertEqual({[], []}, {Kinds(fun check_election/2, Election), Kinds(fun check_placement/2, #{})}),
    ?assertEqual([leaders], Kinds(fun check_election/2, Election#{defect => never_steps_down})),
    ?assertEqual([office_taken], Kinds(fun check_election/2, Election#{defect => office_ignored})),
    ?assertEqual([office_taken], Kinds(fun check_election/2, Election#{defect => no_joining})),
    ?assertEqual([holders, moved], Kinds(fun check_placement/2, #{defect => modulo})).

%% The table shows the number of members as the rounds.
check_trace(Kind, Config, Check) ->
    Trace = persistent_term:get(?MODULE),
    prove:check(Kind, length(member_trace:nodes(Trace)), fun() ->
        to_failures(with_seed(seed(Config), fun() -> Check(Trace) end), Config)
    end).

check_election(Trace, #{quorum := Quorum} = Options) ->
    Log = trace_replay:run(election_model, Trace, maps:merge(?NETWORK, Options)),
    ct:log("~b terms", [coordination_properties:count_terms(Log)]),
    coordination_properties:check_leaders(Log, Quorum) ++
        [Violation || Quorum =/= none, Violation <- coordination_properties:check_leases(Log)].

check_placement(Trace, Options) ->
    Log = trace_replay:run(placement_model, Trace, maps:merge(?NETWORK, Options#{ring_size => ?RING_SIZE})),
    coordination_properties:check_placement(Log, ?RING_SIZE).

%% All nodes. The faults hit leaders, because the candidacies are oldest in the order of their kills and pauses. A node
%% that joins later is older than all of them.
candidates([{_, {members, First}} | Events] = Trace) ->
    Victims = [element(2, Event) || {_, Event} <- Events, is_tuple(Event), lists:member(element(1, Event), [kill, pause])],
    Ages = lists:reverse(lists:enumerate(Victims ++ First)),
    maps:merge(maps:from_keys(member_trace:nodes(Trace), 0), maps:from_list([{Node, Age} || {Age, Node} <- Ages, lists:member(Node, First)])).

simulate(Members, Seed, Config) ->
    member_trace:simulate(Members, Seed, proplists:get_value(priv_dir, Config)).

%%%===================================================================
%%% Leases through random faults
%%%===================================================================

leases_never_overlap_and_fences_grow(Config) ->
    Rounds = prove:rounds(100, 10000),
    prove:check("leases through random faults", Rounds, fun() ->
        Results = [run_leases(seed(Config) + Round, #{}) || Round <- lists:seq(1, Rounds)],
        Terms = lists:sum([Count || {Count, _} <- Results]),
        ct:pal("~b terms", [Terms]),
        ?assert(Terms > Rounds),
        to_failures(lists:append([Violations || {_, Violations} <- Results]), Config)
    end).

defects_of_leases_are_found(_Config) ->
    Defects = [
        {overlap, #{defect => no_silent_start}},
        {overlap, #{defect => open_leases_lost}},
        {overlap, #{defect => release_of_any_attempt}},
        {overlap, #{defect => quorum_of_half}},
        {overlap, #{drift => 1.0}},
        {fence_not_higher, #{defect => no_disk}}
    ],
    _ = [ct:log("~p: found in round ~b", [Options, find_violation(Kind, Options, 1)]) || {Kind, Options} <- Defects],
    ok.

find_violation(Kind, Options, Round) ->
    ?assert(Round =< 1000, {not_found, Options}),
    {_, Violations} = run_leases(Round, Options),
    case lists:member(Kind, kinds(Violations)) of
        true -> Round;
        false -> find_violation(Kind, Options, Round + 1)
    end.

%% Five minutes of two to five nodes. Returns the number of terms and the violations.
run_leases(Seed, Options) ->
    with_seed(Seed, fun() ->
        Nodes = [member_trace:name(Number) || Number <- lists:seq(0, rand:uniform(4))],
        Quorum =
            case Options of
                #{defect := quorum_of_half} -> (length(Nodes) + 1) div 2;
                _ -> length(Nodes) div 2 + 1
            end,
        Election = #{quorum => Quorum, grantors => Nodes, candidates => maps:from_keys(Nodes, clock)},
        Trace = member_trace:random(Nodes, 250 bsl rand:uniform(5), 300000),
        Network = element(rand:uniform(2), {?NETWORK, ?BAD_NETWORK}),
        Log = trace_replay:run(election_model, Trace, maps:merge(maps:merge(Network, Election), Options)),
        {coordination_properties:count_terms(Log), coordination_properties:check_leases(Log)}
    end).

%%%===================================================================
%%% Helpers
%%%===================================================================

seed(Config) ->
    proplists:get_value(seed, Config).

with_seed(Seed, Fun) ->
    _ = rand:seed(exsss, Seed),
    Fun().

kinds(Violations) ->
    lists:usort([element(1, Violation) || Violation <- Violations]).

to_failures(Violations, Config) ->
    {length(Violations), [{seed, seed(Config)} | lists:sublist(Violations, 10)]}.
