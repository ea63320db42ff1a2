%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The text of plans, their generator, their baseline and their reduction.
-module(barrel_p2p_history_plan_tests).

-include_lib("eunit/include/eunit.hrl").

%% The seeds in which each run of a hundred is examined.
-define(SEEDS, 3000).

plans() ->
    lists:map(fun history_generator:generate/1, lists:seq(1, 1000)).

a_generated_plan_is_read_back_from_its_text_test() ->
    [?assertEqual({ok, Plan}, history_plan:parse(history_plan:format(Plan))) || Plan <- plans()].

a_seed_always_gives_the_same_plan_test() ->
    ?assertEqual(plans(), plans()).

the_seeds_use_each_feature_test() ->
    Plans = plans(),
    Features = [Feature || #{features := Features} <- Plans, Feature <- Features],
    ?assertEqual([], history_plan:features() -- Features).

a_hundred_seeds_have_a_turn_for_each_kind_and_script_test() ->
    ?assert(length(history_generator:list_turns()) =< 75),
    ?assert(length(history_departures:kinds()) =< 25).

any_hundred_successive_seeds_make_each_step_effective_test_() ->
    Verbs = [Verb || {step, Verb} <- check_history:probes()],
    {timeout, 60, ?_assertEqual([], list_missed(Verbs, fun list_effective/1))}.

any_hundred_successive_seeds_have_each_rare_scene_test_() ->
    Scenes = [
        {lasting_full_disk, "\nfill \\d+\nload \\d+\nwait 16\nrush.*\nwait.*\nwait 14\nrush.*\nwait.*\ndoctor\n"},
        {lasting_revocation, "\nrevoke \\d+\nwait 16\nrush.*\nwait.*\nwait 14\nrush.*\nwait.*\ndoctor\n"},
        {lasting_pause, "\npause \\d+\nwait 16\nrush.*\nwait.*\nwait 14\nrush.*\nwait.*\ndoctor\n"},
        {half_that_gains_a_quorum, "(?s)\nready 1 2\n.*\ncut [12] 3\nwait 16\nstart 3 4\n"},
        {equal_counters, "\npace 0\nwait 3\ncut \\d+\nwait 12\n(rush \\d+\nwait 1\n){4}heal\n"},
        {fault_in_a_move, "\nbegin_stop \\d+\nwait 0.4\n(cut|pause|kill) "},
        {kill_in_a_slow_stop_of_all, "(?s)cron.*\nslow_disk.*\nslow_request.*\nkill[ 0-9]+\nskip 900\n"},
        {job_set_aside, "\nfatal_job \\d+\n(wait 20\nstart[ 0-9]+\n){3}"},
        {twelve_nodes, "\nready( \\d+){9,} 1[23]\n"}
    ],
    ListScenes = fun(Plan) ->
        Text = iolist_to_binary(history_plan:format(Plan)),
        [Scene || {Scene, Pattern} <- Scenes, re:run(Text, Pattern) =/= nomatch]
    end,
    {timeout, 60, ?_assertEqual([], list_missed(proplists:get_keys(Scenes), ListScenes))}.

some_seeds_have_twelve_nodes_and_none_a_host_beyond_the_last_test() ->
    Hosts = [lists:usort([Host || {start, Started} <- Steps, Host <- Started]) || #{steps := Steps} <- plans()],
    ?assert(lists:any(fun(OfPlan) -> length(OfPlan) >= 12 end, Hosts)),
    ?assert(lists:max(lists:append(Hosts)) =< history_machines:max_host()).

a_plan_names_the_findings_that_it_expects_test() ->
    {ok, Plan} = history_plan:parse("features map; expect map/lost_write jobs/late; check"),
    ?assertMatch(#{expect := ['map/lost_write', 'jobs/late']}, Plan),
    ?assertEqual({ok, Plan}, history_plan:parse(history_plan:format(Plan))).

the_manual_has_each_feature_and_each_action_on_a_host_test() ->
    {ok, Page} = file:read_file(filename:join(test_os:source_root(), "docs/contributing/histories.md")),
    Words = history_plan:features() ++ history_plan:host_verbs(),
    ?assertEqual([], [Word || Word <- Words, re:run(Page, [$`, atom_to_list(Word), "[` ]"]) =:= nomatch]).

a_plan_may_have_comments_semicolons_and_the_line_ends_of_windows_test() ->
    Text = [16#FEFF, "# a comment\r\nfeatures map\r\n\r\nstart 1\t2; wait 0.5 # kill 1\r\ncheck"],
    ?assertMatch({ok, #{steps := [{start, [1, 2]}, {wait, [0.5]}, {check, []}]}}, history_plan:parse(Text)).

a_wrong_statement_is_refused_test() ->
    Statements = ["kill", "kill 0", "kill 1 1", "kill a", "wait -1", "pair 1", "install 1 x", "features x", "expect x", "7", "build x"],
    [?assertMatch({error, _}, history_plan:parse(["features map;", Text, ";check"])) || Text <- Statements].

a_plan_that_would_check_nothing_is_refused_test() ->
    ?assertMatch({error, _}, history_plan:parse("start 1; check")),
    ?assertMatch({error, _}, history_plan:parse("features map; check; start 1")).

a_baseline_excuses_only_the_kinds_that_it_has_too_test() ->
    {ok, Plan} = history_plan:parse("features map; install 1 released; start 1 2; check"),
    Run = fun(Baseline) ->
        ?assertEqual(Plan#{build := released}, Baseline),
        ?assertEqual({ok, Baseline}, history_plan:parse(history_plan:format(Baseline))),
        ["map/stale_read", "node/died"]
    end,
    Entries = [{0, 1, {started, shop@web1, released}}, {0, 2, {started, shop@web2, current}}],
    Kinds = ["map/lost_write", "map/stale_read"],
    ?assertEqual(["map/stale_read"], history_baseline:list_excused(Kinds, Plan, Entries, Run)).

a_baseline_runs_only_for_a_finding_beside_a_released_node_test() ->
    {ok, Plan} = history_plan:parse("features map; install 1 released; check"),
    Excuse = fun(Kinds, Build, Version) ->
        Entries = [{0, 1, {started, shop@web1, Version}}],
        history_baseline:list_excused(Kinds, Plan#{build := Build}, Entries, fun erlang:error/1)
    end,
    ?assertEqual([], Excuse([], current, released)),
    ?assertEqual([], Excuse(["node/died"], current, current)),
    ?assertEqual([], Excuse(["node/died"], released, released)).

a_reduction_keeps_only_what_the_failure_needs_test() ->
    Text = "features map jobs ring; start 1; cut 1; wait 5; check; pause 2; kill 3; heal; check; stop 1; check",
    {ok, Plan} = history_plan:parse(Text),
    Fails = fun(#{features := Features, steps := Steps}) ->
        lists:member(jobs, Features) andalso [{cut, [1]}, {kill, [3]}] -- Steps =:= []
    end,
    ?assertEqual(
        Plan#{features := [jobs], steps := [{cut, [1]}, {kill, [3]}, {check, []}]},
        history_reducer:reduce(Plan, Fails)
    ).

%%%===================================================================
%%% Helpers
%%%===================================================================

%% Returns each wanted item that a hundred successive seeds lack, with the first seed of such a run.
list_missed(Wanted, ListItems) ->
    Found = [{Seed, ListItems(history_generator:generate(Seed))} || Seed <- lists:seq(1, ?SEEDS)],
    [{Item, First} || Item <- Wanted, First <- list_gaps([S || {S, Items} <- Found, lists:member(Item, Items)])].

list_gaps(Seeds) ->
    [Last + 1 || {Last, Next} <- check_history:successive([0 | Seeds] ++ [?SEEDS + 1]), Next - Last > 100].

%% Returns the steps that surely take place. It follows the state and the version of each host.
list_effective(#{steps := Steps} = Plan) ->
    Follow = fun(Step, Hosts) -> follow_step(Step, Hosts, Plan) end,
    {Verbs, _Hosts} = lists:mapfoldl(Follow, #{}, Steps),
    lists:usort(lists:append(Verbs)).

follow_step({install, [Host, Version]}, Hosts, _Plan) ->
    {State, _Former} = read_host(Host, Hosts),
    {[install], Hosts#{Host => {State, Version}}};
follow_step({check, []}, Hosts, _Plan) ->
    {[], maps:map(fun(_Host, {_State, Version}) -> {running, Version} end, Hosts)};
follow_step({Verb, Arguments}, Hosts, Plan) ->
    case lists:member(Verb, history_plan:host_verbs() -- [ready, meet, debug, cut, deaf, mute]) of
        true ->
            Hit = [Host || Host <- Arguments, is_effective(Verb, Host, read_host(Host, Hosts), Plan)],
            Changed = lists:foldl(fun(Host, Acc) -> change_host(Verb, Host, Acc) end, Hosts, Hit),
            {[Verb || Hit =/= []], forget_states(Verb, Changed)};
        false ->
            {[Verb], Hosts}
    end.

is_effective(stop, _Host, _StateAndVersion, _Plan) ->
    true;
is_effective(Verb, Host, {unknown, Version}, Plan) ->
    lists:all(fun(State) -> is_effective(Verb, Host, {State, Version}, Plan) end, [running, paused, down]);
is_effective(Verb, Host, StateAndVersion, Plan) ->
    history_operator:is_effective(Verb, Host, StateAndVersion, Plan).

change_host(Verb, Host, Hosts) ->
    {State, Version} = read_host(Host, Hosts),
    Hosts#{Host => {next_state(Verb, State), Version}}.

next_state(Verb, _State) when Verb =:= start; Verb =:= resume -> running;
next_state(Verb, _State) when Verb =:= stop; Verb =:= begin_stop; Verb =:= kill; Verb =:= power_off -> down;
next_state(pause, _State) -> paused;
next_state(Verb, _State) when Verb =:= start_without_token; Verb =:= start_without_dir -> unknown;
next_state(start_without_address, _State) -> unknown;
next_state(_Verb, State) -> State.

%% A fatal job may end any VM, and a node does not start with a token that has ended.
forget_states(Verb, Hosts) when Verb =:= fatal_job; Verb =:= expire; Verb =:= revoke ->
    maps:map(fun(_Host, {_State, Version}) -> {unknown, Version} end, Hosts);
forget_states(_Verb, Hosts) ->
    Hosts.

read_host(Host, Hosts) ->
    maps:get(Host, Hosts, {down, current}).
