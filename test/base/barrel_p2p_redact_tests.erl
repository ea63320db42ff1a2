%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What is shown of a term, and which reports of OTP pass that rule.
-module(barrel_p2p_redact_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_redact, [term/1, with_details/1]).

only_the_kind_of_a_term_is_shown_test() ->
    Data = [<<"a">>, <<1:3>>, "text", 42, 4.2, #{role => admin}, [a | b], fun() -> ok end, lists:duplicate(65, a)],
    [?assertEqual({session, '...'}, term({session, Value})) || Value <- Data],
    Kinds = {ok, [], self(), make_ref(), [a, {b, c}]},
    ?assertEqual(Kinds, term(Kinds)),
    ?assertEqual({'Elixir.KeyError', '...'}, term(#{'__struct__' => 'Elixir.KeyError', key => secret})).

a_deep_term_is_cut_test() ->
    Deep = lists:foldl(fun(_, Inner) -> {Inner} end, a, lists:seq(1, 100000)),
    ?assert(erlang:external_size(term(Deep)) < 100).

a_frame_keeps_its_function_and_line_test() ->
    Source = [{file, "cart.erl"}, {line, 7}],
    Frames = [{cart, add, [<<"card">>, 1], Source ++ [{error_info, #{cause => 1}}]}, {cart, run, 1, Source}],
    ?assertEqual([{cart, add, 2, Source}, {cart, run, 1, Source}], term(Frames)),
    ?assertEqual({no_module, run, 1, []}, term({no_module, run, [<<"card">>], []})),
    ?assertEqual({patient, adult, '...', []}, term({patient, adult, 37, []})).

different_keys_stay_different_test() ->
    ?assertEqual(carts, barrel_p2p_redact:label(carts)),
    ?assertNotEqual(barrel_p2p_redact:label({cart, 1}), barrel_p2p_redact:label({cart, 2})),
    Shown = #{key => {cart, '...'}, key_id => barrel_p2p_redact:id({cart, 1}), queue => '...', attempt => 2},
    ?assertEqual(Shown, barrel_p2p_redact:fields(#{key => {cart, 1}, queue => <<"q">>, attempt => 2})).

details_leave_out_only_what_a_struct_may_hide_test() ->
    User = #{'__struct__' => 'Elixir.User'},
    Term = {<<"ada">>, 42, User#{password => <<"secret">>}},
    ?assertEqual({<<"ada">>, 42, User}, with_details(fun() -> term(Term) end)),
    ?assertError(failed, with_details(fun() -> error(failed) end)),
    ?assertEqual('...', term(42)).

development_shows_details_test() ->
    ok = application:set_env(barrel_p2p, mode, development),
    try
        ?assertEqual({cart, 42}, term({cart, 42}))
    after
        application:unset_env(barrel_p2p, mode)
    end.

the_reports_of_other_processes_are_left_alone_test() ->
    Child = [{pid, self()}, {mfargs, {cart, start_link, [<<"card">>]}}],
    Reports = [
        #{label => {gen_server, terminate}, state => <<"card">>},
        #{label => {proc_lib, crash}, report => [[{messages, [<<"card">>]}], []]},
        #{label => {supervisor, child_terminated}, report => [{offender, Child}]}
    ],
    [?assertEqual(ignore, filter({report, Report})) || Report <- Reports].

the_filter_accepts_malformed_reports_test() ->
    _ = put('$initial_call', {barrel_p2p_registry, init, 1}),
    Labels = [{supervisor, child_terminated}, {proc_lib, crash}, {gen_server, terminate}],
    Contents = [none, [a | b], [a, b], [{offender, none}], [{offender, [{mfargs, none}]}]],
    try
        [?assertMatch(#{}, filter({report, #{label => Label, report => Items}})) || Label <- Labels, Items <- Contents]
    after
        erase('$initial_call')
    end.

the_filter_moves_ahead_of_that_of_elixir_test() ->
    ok = barrel_p2p_crash_filter:install(),
    ok = logger:add_primary_filter(logger_translator, {fun(_Event, _) -> ignore end, []}),
    try
        ok = barrel_p2p_crash_filter:install(),
        #{filters := Filters} = logger:get_primary_config(),
        ?assertMatch([{barrel_p2p_crash_filter, _}, {logger_translator, _} | _], Filters)
    after
        logger:remove_primary_filter(logger_translator)
    end.

filter(Message) ->
    barrel_p2p_crash_filter:filter(#{level => error, msg => Message, meta => #{}}, []).
