%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_doctor_tests).

-include_lib("eunit/include/eunit.hrl").

%% As a subject
-export([facts/0]).

-define(HERE, {{192, 0, 2, 1}, 9100}).
-define(THERE, {{192, 0, 2, 2}, 9100}).

a_healthy_node_has_no_findings_test() ->
    ?assertEqual([], ids(healthy())),
    ?assertEqual([], machine(#{})),
    ?assertEqual([], neighbours(#{})).

faults_of_the_carrier_are_found_test_() ->
    #{check := Check} = Healthy = healthy(),
    [
        {atom_to_list(Id), ?_assertEqual([Id], ids(maps:merge(Healthy, Fault)))}
     || {Id, Fault} <- [
            {other_carrier, #{check => Check#{proto_dist := {ok, [["inet_tcp"]]}, carrier_active := false}}},
            {clear_text, #{check => Check#{proto_dist := error, carrier_active := false}}},
            {not_distributed, #{check => Check#{alive := false, carrier_active := false}}},
            {endpoint_closed, #{endpoint => closed}}
        ]
    ].

faults_of_the_machine_are_found_test_() ->
    [
        {atom_to_list(Id), ?_assertEqual([Id], machine(Fault))}
     || {Id, Fault} <- [
            {directory_writable, #{directories => [{"keys", 8#40770}]}},
            {small_buffer, #{small_buffer => 212992}},
            {library_differs, #{library => "0.0.9"}},
            {library_differs, #{other_sources => true}},
            {old_otp, #{erts => [13, 1]}}
        ]
    ].

faults_between_neighbours_are_found_test_() ->
    [
        {atom_to_list(Id), ?_assertEqual([Id], neighbours(Fault))}
     || {Id, Fault} <- [
            {neighbour_silent, #{silent => [b]}},
            {channel_refused, #{refusing => [b]}},
            {address_dead, #{reach => [{a, [{?HERE, {ok, 1}}, {?THERE, {error, timeout}}]}]}},
            {unreachable, #{reach => [{b, [{?HERE, {error, timeout}}, {?THERE, {error, timeout}}]}]}},
            {clock_skew, #{clocks => [{b, -501}]}},
            {clock_skew, #{clocks => [{b, 501}, {c, 0}]}},
            {own_clock_skew, #{clocks => [{b, 501}, {c, 600}]}},
            {own_clock_skew, #{clocks => [{b, -501}, {c, -600}, {d, -700}, {e, 0}]}},
            {behind_nat, #{outside => [?THERE]}},
            {version_differs, #{versions => [{a, "0.1.0"}, {b, "0.2.0"}]}}
        ]
    ].

a_left_out_address_is_a_finding_only_if_a_neighbour_reaches_no_other_test() ->
    Many = #{left_out => [?THERE]},
    ?assertEqual([], neighbours(Many)),
    ?assertEqual([], neighbours(Many#{reach => [{a, [{?HERE, {ok, 1}}]}]})),
    Unreached = Many#{reach => [{b, [{?HERE, {error, timeout}}]}]},
    ?assertEqual([addresses_left_out, unreachable], neighbours(Unreached)),
    ?assertEqual([addresses_left_out], neighbours(Unreached#{tunnelled => [b]})).

a_small_buffer_is_a_finding_only_after_it_has_overflowed_test() ->
    Small = (healthy_machine())#{small_buffer := 212992},
    ?assertEqual([], barrel_p2p_doctor_machine:findings(Small#{drops => 0})),
    ?assertMatch([#{id := small_buffer}], barrel_p2p_doctor_machine:findings(Small#{drops => 1})).

the_remedy_for_a_small_buffer_names_the_limit_of_the_system_test_() ->
    [
        ?_assertMatch(
            [#{remedy := <<"sysctl -w ", Limit:(byte_size(Limit))/binary, _/binary>>}],
            barrel_p2p_doctor_machine:findings(maps:merge(healthy_machine(), #{small_buffer => 1 bsl 20, architecture => Architecture}))
        )
     || {Architecture, Limit} <- [
            {"x86_64-pc-linux-musl", <<"net.core.rmem_max=">>},
            {"aarch64-apple-darwin24.1.0", <<"kern.ipc.maxsockbuf=">>},
            {"amd64-portbld-freebsd14.1", <<"kern.ipc.maxsockbuf=">>}
        ]
    ].

an_old_otp_is_not_reported_on_x86_test() ->
    ?assertEqual([], machine(#{erts => [13, 0], architecture => "x86_64-pc-linux-gnu"})).

a_neighbour_with_a_tunnel_needs_no_address_test() ->
    Reach = [{Neighbour, [{?HERE, {error, timeout}}]} || Neighbour <- [b, c]],
    ?assertEqual([unreachable], neighbours(#{reach => Reach, tunnelled => [b]})),
    ?assertEqual([], neighbours(#{reach => Reach, tunnelled => [b, c]})).

one_address_is_enough_for_a_neighbour_test() ->
    ?assertEqual([], neighbours(#{reach => [{b, [{?HERE, {error, timeout}}, {?THERE, {ok, 1}}]}]})).

the_findings_of_each_subject_are_included_test() ->
    Fault = maps:merge(healthy_machine(), #{library => "0.0.9"}),
    ?assertEqual([library_differs], ids((healthy())#{subjects := [{barrel_p2p_doctor_machine, Fault}]})).

the_most_severe_findings_come_first_test() ->
    Files = [{<<"a">>, {ok, restored}}, {<<"b">>, {error, duplicate_name}}],
    Machine = maps:merge(healthy_machine(), #{other_sources => true}),
    Facts = (healthy())#{subjects := [{barrel_p2p_doctor_files, Files}, {barrel_p2p_doctor_machine, Machine}]},
    ?assertEqual([name_taken, library_differs, endpoint_file_gone], ids(Facts)).

a_cause_precedes_its_consequences_at_any_level_test() ->
    Dns = #{empty => [], unresolved => [], failed => []},
    Members = #{member => true, left => false, configured => true, others => 0, missing => [{b, {failed, {auth, {refused, changed_key}}}}], dns => Dns},
    Disk = {error, #{text => <<"denied">>, file => <<"maps">>, remedy => <<"chmod">>}},
    #{check := Check} = Healthy = healthy(),
    Facts = Healthy#{
        check := Check#{storage => #{trust => tofu, has_key => false, denied => #{keys => <<"keys">>, maps => <<"maps">>}}},
        subjects := [
            {barrel_p2p_doctor_machine, maps:merge(healthy_machine(), #{other_sources => true})},
            {barrel_p2p_doctor_joining, [{min_members, 3, 2}]},
            {barrel_p2p_doctor_members, Members#{unreachable => []}},
            {barrel_p2p_doctor_map_file, #{disk => Disk, persistent => [m], unread => []}}
        ]
    },
    ?assertEqual([not_writable, map_file, key_not_kept, library_differs, contact_refused, too_few_members, alone], ids(Facts)).

faults_of_endpoint_files_are_found_test_() ->
    Full = {error, {disk_full, <<"cannot write d/a@h.endpoint: no space; free some space">>}},
    [
        {Name, ?_assertEqual(Expected, [{Id, Level} || #{id := Id, level := Level} <- barrel_p2p_doctor_files:findings(Files)])}
     || {Name, Expected, Files} <- [
            {"healthy", [], [{<<"a">>, {ok, intact}}, {<<"b">>, {ok, new}}]},
            {"gone", [{endpoint_file_gone, notice}], [{<<"a">>, {ok, restored}}]},
            {"taken", [{name_taken, error}], [{<<"a">>, {ok, intact}}, {<<"b">>, {error, duplicate_name}}]},
            {"none", [{endpoint_file_unwritable, warning}], [{<<"a">>, Full}]},
            {"one of two", [{endpoint_file_unwritable, notice}], [{<<"a">>, Full}, {<<"b">>, {ok, intact}}]}
        ]
    ].

a_draining_node_is_reported_test() ->
    ?assertEqual([], barrel_p2p_doctor_drain:findings(none)),
    ?assertMatch([#{id := draining, level := notice}], barrel_p2p_doctor_drain:findings(request)),
    ?assertMatch([#{id := draining, level := warning}], barrel_p2p_doctor_drain:findings(expiry)).

%% Runs in this VM, which is not distributed.
each_subject_can_be_examined_test() ->
    _ = application:load(barrel_p2p),
    Facts = #{subjects := Subjects} = barrel_p2p_doctor:facts(),
    ?assertEqual(barrel_p2p_doctor:subjects(), [Subject || {Subject, _} <- Subjects]),
    ?assert(is_list(barrel_p2p_doctor:findings(Facts))).

a_subject_that_hangs_is_reported_test() ->
    true = register(?MODULE, self()),
    Subjects = barrel_p2p_doctor:collect([?MODULE], 0),
    receive {hangs, Pid} -> exit(Pid, kill) end,
    true = unregister(?MODULE),
    ?assertEqual([checks_late], ids(maps:put(subjects, Subjects, healthy()))).

facts() ->
    ?MODULE ! {hangs, self()},
    timer:sleep(infinity).

a_notice_needs_no_action_test() ->
    Levels = [error, warning, notice],
    ?assertEqual(
        [true, true, false],
        [barrel_p2p_finding:needs_action(barrel_p2p_finding:new(id, Level, "what", "remedy", #{})) || Level <- Levels]
    ).

ids(Facts) ->
    [Id || #{id := Id} <- barrel_p2p_doctor:findings(Facts)].

machine(Fault) ->
    [Id || #{id := Id} <- barrel_p2p_doctor_machine:findings(maps:merge(healthy_machine(), Fault))].

neighbours(Fault) ->
    [Id || #{id := Id} <- barrel_p2p_doctor_neighbours:findings(maps:merge(healthy_neighbours(), Fault))].

healthy() ->
    #{
        check => #{
            otp_release => 25,
            proto_dist => {ok, [["barrel_p2p"]]},
            carrier_active => true,
            alive => true,
            connect_all => false,
            prevent_overlapping_partitions => false,
            dist_auto_connect => undefined,
            epmd_module => barrel_p2p_epmd,
            epmd => off,
            hidden => false,
            net_ticktime => 60,
            idle_timeout_ms => 5000,
            cookie => nocookie,
            cluster_secret => true,
            marked_secrets => [],
            key_files => [],
            auth_enabled => true,
            start_command => "erl"
        },
        endpoint => open,
        subjects => []
    }.

healthy_machine() ->
    #{
        directories => [{"keys", 8#40700}],
        small_buffer => undefined,
        version => "0.1.0",
        library => "0.1.0",
        erts => [13, 1, 1],
        architecture => "aarch64-unknown-linux-gnu"
    }.

healthy_neighbours() ->
    #{
        node => a,
        silent => [],
        refusing => [],
        reach => [{a, [{?HERE, {ok, 1}}]}, {b, [{?HERE, {ok, 1}}]}],
        left_out => [],
        outside => [],
        tunnelled => [],
        clocks => [{b, 500}],
        max_clock_drift_ms => 500,
        versions => [{a, "0.1.0"}, {b, "0.1.0"}]
    }.
