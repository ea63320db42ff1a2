%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests which facts produce which findings of the start-up check.
-module(barrel_p2p_check_tests).

-include_lib("eunit/include/eunit.hrl").

a_good_node_has_no_finding_test() ->
    ?assertEqual([], ids(good())).

unrequested_clear_text_is_a_warning_with_the_start_command_test() ->
    Facts = (good())#{proto_dist := error, carrier_active := false},
    [Finding] = barrel_p2p_check:findings(Facts),
    ?assertMatch(#{id := clear_text, level := warning, fatal := false}, Finding),
    ?assertNotEqual(nomatch, binary:match(maps:get(remedy, Finding), <<"erl -args_file x">>)),
    ?assertEqual([], ids(Facts#{alive := false})).

an_empty_token_is_fatal_for_a_member_that_must_wait_for_a_majority_test() ->
    Empty = (good())#{empty_token_variables := ["BARREL_P2P_TOKEN"]},
    IsFatal = fun(Facts) -> [Fatal || #{id := token_empty, fatal := Fatal} <- barrel_p2p_check:findings(Facts)] end,
    ?assertEqual([false], IsFatal(Empty)),
    ?assertEqual([true], IsFatal(Empty#{min_members := majority})),
    ?assertEqual([false], IsFatal(Empty#{min_members := majority, listens := false})).

a_mark_in_a_secret_is_a_warning_with_a_remedy_for_a_running_cluster_test() ->
    Keys = [cluster_secret, accepted_secrets],
    Findings = barrel_p2p_check:findings((good())#{marked_secrets := Keys}),
    ?assertEqual([#{key => Key} || Key <- Keys], [Details || #{details := Details} <- Findings]),
    lists:foreach(
        fun(#{what := What, remedy := Remedy} = Finding) ->
            ?assertMatch(#{id := secret_has_bom, level := warning, fatal := false}, Finding),
            ?assertNotEqual(nomatch, string:find(What, "byte order mark")),
            ?assertNotEqual(nomatch, string:find(Remedy, "without the mark to accepted_secrets"))
        end,
        Findings
    ).

a_carrier_that_the_user_chose_has_no_finding_test() ->
    ?assertEqual([], ids((good())#{proto_dist := {ok, [["inet_tcp"]]}, carrier_active := false})),
    ?assertEqual([], ids((good())#{proto_dist := {ok, [["inet_tls"]]}, carrier_active := false})).

two_flags_on_otp_25_are_clear_text_and_fatal_test() ->
    Facts = (good())#{proto_dist := {ok, [["barrel_p2p"], ["barrel_p2p"]]}, carrier_active := false},
    ?assertMatch([#{id := carrier_not_used, fatal := true, level := error}], barrel_p2p_check:findings(Facts)),
    Mixed = Facts#{proto_dist := {ok, [["inet_tcp"], ["barrel_p2p"]]}},
    ?assertMatch([#{id := carrier_not_used, fatal := true}], barrel_p2p_check:findings(Mixed)).

two_flags_with_the_carrier_in_use_are_a_warning_test() ->
    Facts = (good())#{otp_release := 27, proto_dist := {ok, [["barrel_p2p"], ["inet_tcp"]]}},
    ?assertMatch([#{id := proto_dist_repeated, fatal := false}], barrel_p2p_check:findings(Facts)).

two_flags_of_other_carriers_have_no_finding_test() ->
    Facts = (good())#{proto_dist := {ok, [["inet_tcp"], ["inet_tls"]]}, carrier_active := false},
    ?assertEqual([], ids(Facts)).

a_carrier_that_was_asked_for_and_does_not_run_is_fatal_test() ->
    Facts = (good())#{carrier_active := false},
    ?assertMatch([#{id := carrier_not_used, fatal := true}], barrel_p2p_check:findings(Facts)).

a_flag_without_a_node_name_is_no_finding_test() ->
    Facts = (good())#{carrier_active := false, alive := false},
    ?assertEqual([], ids(Facts)),
    %% Except for flags that would make a later `net_kernel:start/2' use clear text.
    ?assertEqual([proto_dist_repeated], ids(Facts#{proto_dist := {ok, [["barrel_p2p"], ["barrel_p2p"]]}})).

not_being_the_last_carrier_is_a_warning_test() ->
    Facts = (good())#{proto_dist := {ok, [["barrel_p2p", "inet_tcp"]]}},
    ?assertMatch([#{id := carrier_not_preferred, fatal := false}], barrel_p2p_check:findings(Facts)),
    Last = (good())#{proto_dist := {ok, [["inet_tcp", "barrel_p2p"]]}},
    ?assertEqual([], ids(Last)).

a_full_mesh_is_a_notice_that_names_its_limit_test() ->
    [Finding] = barrel_p2p_check:findings((good())#{connect_all := true}),
    ?assertMatch(#{id := full_mesh, level := notice, fatal := false}, Finding),
    ?assertNotEqual(nomatch, binary:match(maps:get(remedy, Finding), <<"-kernel connect_all false">>)),
    ?assertEqual([], ids((good())#{connect_all := true, proto_dist := {ok, [["inet_tcp"]]}, carrier_active := false})).

a_chosen_full_mesh_is_reported_only_when_it_is_large_test() ->
    Chosen = (good())#{connect_all := true, has_mesh_flag => true},
    ?assertEqual([], ids(Chosen#{connected_nodes => 49})),
    ?assertEqual([full_mesh], ids(Chosen#{connected_nodes => 50})).

partitions_matter_only_together_with_connect_all_test() ->
    What = fun(ConnectAll) ->
        Findings = barrel_p2p_check:findings((good())#{net_ticktime := 5, connect_all := ConnectAll}),
        [Text] = [Text || #{id := net_ticktime, what := Text} <- Findings],
        binary:match(Text, <<"global then disconnects">>)
    end,
    ?assertEqual(nomatch, What(false)),
    ?assertNotEqual(nomatch, What(true)).

settings_that_hinder_connections_have_findings_test_() ->
    [
        ?_assertEqual([Id], ids(maps:merge(good(), Facts)))
     || {Id, Facts} <- [
            {auto_connect, #{dist_auto_connect => never}},
            {auto_connect, #{dist_auto_connect => once}},
            {epmd_module, #{epmd_module => erl_epmd}},
            {epmd_module, #{epmd_module => erl_epmd, epmd => {failed, econnrefused}}},
            {epmd_not_registered, #{epmd => {failed, econnrefused}}},
            {port_ignored, #{ports => {9000, 9100}}},
            {hidden, #{hidden => true}},
            {bbr, #{congestion_control => bbr}},
            {net_ticktime, #{net_ticktime => 5}}
        ]
    ].

a_port_that_is_in_use_or_not_requested_has_no_finding_test() ->
    [?assertEqual([], ids((good())#{ports => {Port, 9100}})) || Port <- [undefined, 0, 9100]].

a_hidden_node_that_does_not_listen_has_no_finding_test() ->
    ?assertEqual([], ids((good())#{hidden := true, listens := false})).

kernel_settings_have_no_finding_with_another_carrier_test() ->
    Facts = (good())#{
        proto_dist := {ok, [["inet_tls"]]},
        carrier_active := false,
        dist_auto_connect := never,
        epmd_module := erl_epmd,
        hidden := true,
        net_ticktime := 1
    },
    ?assertEqual([], ids(Facts)).

the_epmd_module_has_no_finding_if_epmd_is_off_or_registered_test() ->
    ?assertEqual([], ids((good())#{epmd_module := none})),
    ?assertEqual([], ids((good())#{epmd_module := erl_epmd, epmd := registered})).

the_recommended_flags_have_no_finding_test() ->
    {ok, Text} = file:read_file(filename:join(test_os:source_root(), "priv/barrel_p2p.args")),
    Lines = [string:lexemes(Line, " ") || Line <- string:lexemes(binary_to_list(Text), "\n"), hd(Line) =/= $#],
    Kernel = maps:from_list([{Key, list_to_atom(Value)} || ["-kernel", Key, Value] <- Lines]),
    ?assertEqual(#{"connect_all" => false, "prevent_overlapping_partitions" => false}, Kernel),
    [["-proto_dist", Carrier]] = [Line || ["-proto_dist" | _] = Line <- Lines],
    [["-epmd_module", Epmd]] = [Line || ["-epmd_module" | _] = Line <- Lines],
    Facts = (good())#{
        proto_dist := {ok, [[Carrier]]},
        epmd_module := list_to_atom(Epmd),
        connect_all := maps:get("connect_all", Kernel),
        prevent_overlapping_partitions := maps:get("prevent_overlapping_partitions", Kernel)
    },
    ?assertEqual([], ids(Facts)).

short_and_missing_cookies_are_trivial_test_() ->
    [
        ?_assertEqual([cookie_trivial], ids((good())#{cookie := Cookie}))
     || Cookie <- [nocookie, '', secret, '123456789012345']
    ].

a_generated_cookie_is_recognised_test() ->
    [Finding] = barrel_p2p_check:findings((good())#{cookie := 'ABCDEFGHIJKLMNOPQRST'}),
    ?assertMatch(#{id := cookie_generated, level := warning}, Finding),
    ?assertNotEqual(nomatch, binary:match(maps:get(remedy, Finding), <<"cluster_secret">>)),
    ?assertEqual([], ids((good())#{cookie := 'ABCDEFGHIJKLMNOPQRSt'})),
    ?assertEqual([], ids((good())#{cookie := 'ABCDEFGHIJKLMNOPQRSTU'})).

production_refuses_clear_text_unless_a_carrier_is_named_test() ->
    Tcp = (production())#{carrier_active := false},
    ?assertEqual([clear_text], fatal_ids(Tcp#{proto_dist := error})),
    Named = [["inet_tcp"], ["inet_tls"]],
    ?assertEqual([[], []], [fatal_ids(Tcp#{proto_dist := {ok, [Carriers]}}) || Carriers <- Named]),
    Moves = [["barrel_p2p", "inet_tcp"], ["inet_tcp", "barrel_p2p"]],
    ?assertEqual([[], []], [fatal_ids((production())#{proto_dist := {ok, [Move]}}) || Move <- Moves]).

production_refuses_a_guessable_cookie_as_its_only_secret_test() ->
    Check = fun(Cookie) ->
        Facts = (production())#{cookie := Cookie},
        ?assertEqual({Cookie, [cookie_guessable], [cookie_guessable]}, {Cookie, ids(Facts), fatal_ids(Facts)}),
        Others = [#{tokens_only => true}, #{cookie_only => false}, #{production => false}],
        ?assertEqual([[], [], []], [fatal_ids(maps:merge(Facts, Other)) || Other <- Others])
    end,
    lists:foreach(Check, [my_app_cookie, my_application_cookie_2024, 'ABCDEFGHIJKLMNOPQRST', 'CHANGE_ME', '']).

production_takes_the_cookies_of_the_installer_and_of_mix_test() ->
    Mix = <<"Q7ZK4MXW2RBT5HNJ6YDC3FVLGA7PUE2SOI4KZ6XM5WRB3THNJ2YQ====">>,
    Cookies = [barrel_p2p_install_cookie:random(), Mix, <<"my_app_9f2c4e7a1b8d3f6c0e5a2b7d4c9f1e8a">>],
    ?assertEqual([[], [], []], [ids((production())#{cookie := binary_to_atom(Cookie)}) || Cookie <- Cookies]).

a_missing_cookie_opens_only_the_carriers_of_otp_test() ->
    Facts = (production())#{cookie := nocookie},
    ?assertEqual([], fatal_ids(Facts)),
    ?assertEqual([cookie_guessable], fatal_ids(Facts#{proto_dist := {ok, [["inet_tcp"]]}, carrier_active := false})).

with_a_cluster_secret_no_cookie_matters_test() ->
    ?assertEqual([], ids((good())#{cookie := x, cluster_secret := true})).

each_readable_key_is_named_test() ->
    Files = [{<<"/k/node.key">>, 8#100644}, {<<"/q/node.key">>, 8#100600}, {<<"/r/node.key">>, 8#100620}],
    Findings = barrel_p2p_check:findings((good())#{key_files := Files}),
    ?assertEqual(
        [{<<"/k/node.key">>, <<"0644">>}, {<<"/r/node.key">>, <<"0620">>}],
        [{File, Mode} || #{id := key_readable, details := #{file := File, mode := Mode}} <- Findings]
    ),
    [?assertNotEqual(nomatch, binary:match(Remedy, <<"chmod 600 /">>)) || #{remedy := Remedy} <- Findings].

disabled_authentication_is_an_error_test() ->
    ?assertMatch(
        [#{id := auth_disabled, level := error, fatal := false}],
        barrel_p2p_check:findings((good())#{auth_enabled := false})
    ).

every_finding_has_a_remedy_and_the_fatal_one_comes_first_test() ->
    Bad = (good())#{
        carrier_active := false,
        cookie := x,
        key_files := [{<<"k">>, 8#644}],
        auth_enabled := false
    },
    Findings = [First | _] = barrel_p2p_check:findings(Bad),
    ?assertEqual([carrier_not_used, key_readable, auth_disabled, cookie_trivial], ids(Bad)),
    ?assertMatch(#{fatal := true}, First),
    [?assert(byte_size(Remedy) > 10) || #{remedy := Remedy} <- Findings].

the_facts_of_this_vm_can_be_evaluated_test() ->
    Facts = barrel_p2p_check:facts(),
    ?assertEqual(maps:keys(good()), maps:keys(Facts)),
    ?assert(is_list(barrel_p2p_check:findings(Facts))).

%%%===================================================================
%%% Internal
%%%===================================================================

good() ->
    #{
        otp_release => 25,
        proto_dist => {ok, [["barrel_p2p"]]},
        carrier_active => true,
        alive => true,
        connect_all => false,
        has_mesh_flag => false,
        connected_nodes => 0,
        prevent_overlapping_partitions => true,
        dist_auto_connect => undefined,
        epmd_module => barrel_p2p_epmd,
        epmd => off,
        ports => undefined,
        hidden => false,
        listens => true,
        net_ticktime => 60,
        idle_timeout_ms => 5000,
        congestion_control => patient,
        cookie => 'a cookie that the user chose',
        storage => #{},
        start_command => "erl -args_file x",
        socket_options => #{wanted => [], ip => any, device => undefined},
        cluster_secret => false,
        cookie_only => true,
        production => false,
        marked_secrets => [],
        mode => [],
        key_files => [{<<"/k/node.key">>, 8#100600}],
        auth_enabled => true,
        empty_token_variables => [],
        min_members => 1,
        tokens_only => false
    }.

production() ->
    (good())#{production := true, cookie := 'Zr4nV8wq1LtXe6HbK0ydP3sMfA7uJc9G'}.

fatal_ids(Facts) ->
    [Id || #{id := Id, fatal := true} <- barrel_p2p_check:findings(Facts)].

ids(Facts) ->
    [Id || #{id := Id} <- barrel_p2p_check:findings(Facts)].
