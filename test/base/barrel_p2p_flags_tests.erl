%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Compares the interpretation of boot flags with the behaviour of OTP.
-module(barrel_p2p_flags_tests).

-include_lib("eunit/include/eunit.hrl").

the_last_value_of_a_flag_counts_test_() ->
    test_vm:test(["-some", "a", "b", "-some", "c", "-empty"], fun(Vm) ->
        Last = fun(Flag) -> test_vm:call(Vm, barrel_p2p_flags, last, [Flag]) end,
        ?assertEqual([{ok, "c"}, undefined, undefined], [Last(Flag) || Flag <- [some, empty, none]])
    end).

%% The kernel parameter overrides the flag.
connect_all_is_what_global_has_decided_test_() ->
    [
        {lists:flatten(lists:join(" ", Flags)),
            test_vm:test(Flags, fun(Vm) ->
                ?assertEqual(Expected, test_vm:call(Vm, barrel_p2p_flags, connect_all, [])),
                %% The value in the state of `global'.
                Conf = element(2, test_vm:call(Vm, sys, get_state, [global_name_server])),
                ?assertEqual(Expected, element(2, Conf))
            end)}
     || {Flags, Expected} <- [
            {[], true},
            {["-connect_all", "false"], false},
            {["-connect_all", "false", "-kernel", "connect_all", "true"], true},
            {["-connect_all", "true", "-kernel", "connect_all", "false"], false}
        ]
    ].

a_node_is_hidden_as_others_see_it_test_() ->
    {timeout, 120, with_dir(fun(Dir) ->
        test_vm:run(node_flags("observer", Dir), fun(Observer) ->
            Name = test_vm:call(Observer, erlang, node, []),
            [
                test_vm:run(node_flags("node", Dir) ++ Flags, fun(Vm) ->
                    ?assertEqual({Flags, Expected}, {Flags, test_vm:call(Vm, barrel_p2p_flags, is_hidden, [])}),
                    pong = test_vm:call(Vm, net_adm, ping, [Name]),
                    Node = test_vm:call(Vm, erlang, node, []),
                    ?assertEqual({Flags, Expected}, {Flags, lists:member(Node, test_vm:call(Observer, erlang, nodes, [hidden]))})
                end)
             || {Flags, Expected} <- [
                    {[], false},
                    {["-hidden"], true},
                    {["-hidden", "true"], true},
                    {["-hidden", "false"], false},
                    {["-dist_listen", "false"], true},
                    {["-dist_listen", "false", "-hidden", "false"], true}
                ]
            ]
        end)
    end)}.

%% The flags apply until the distribution starts, and its options afterwards.
the_options_of_net_kernel_override_the_flags_test_() ->
    [
        {lists:flatten(io_lib:format("~p ~p", [Flags, Options])),
            {timeout, 60, with_dir(fun(Dir) ->
                test_vm:run(Flags ++ discovery(Dir), fun(Vm) ->
                    ?assertEqual(Flags =/= [], test_vm:call(Vm, barrel_p2p_flags, is_hidden, [])),
                    Started = [unique("started"), Options#{name_domain => shortnames}],
                    {ok, _} = test_vm:call(Vm, net_kernel, start, Started),
                    ?assertEqual(Expected, test_vm:call(Vm, barrel_p2p_flags, is_hidden, []))
                end)
            end)}}
     || {Flags, Options, Expected} <- [
            {[], #{hidden => true}, true},
            {["-hidden"], #{hidden => false}, false},
            {[], #{dist_listen => false}, true}
        ]
    ].

%%%===================================================================
%%% Internal
%%%===================================================================

node_flags(Name, Dir) ->
    ["-sname", atom_to_list(unique(Name)), "-setcookie", "a_cookie_of_the_test" | discovery(Dir)].

%% OTP's own carrier, without the epmd daemon.
discovery(Dir) ->
    ["-epmd_module", "barrel_p2p_epmd", "-start_epmd", "false", "-barrel_p2p", "discovery_dir", "\"" ++ Dir ++ "\""].

with_dir(Fun) ->
    fun() ->
        Dir = filename:join(os:getenv("TMPDIR", "/tmp"), atom_to_list(unique("barrel_p2p_flags"))),
        try
            Fun(Dir)
        after
            _ = file:del_dir_r(Dir)
        end
    end.

unique(Name) ->
    list_to_atom(lists:concat([Name, "_", os:getpid(), "_", erlang:unique_integer([positive])])).
