%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The options and errors of {@link barrel_p2p_raft}. The suites `ct/entities/raft_*' run groups.
-module(barrel_p2p_raft_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_raft_options, [parse/1]).

%%%===================================================================
%%% Options
%%%===================================================================

a_keyword_list_in_any_order_gives_the_same_group_test() ->
    Options = [{servers, [c@h, a@h, b@h]}, {name, shop}],
    ?assertEqual({ok, #{name => shop, servers => [a@h, b@h, c@h]}}, parse(Options)),
    Spec = barrel_p2p_raft:child_spec(Options),
    ?assertMatch({ok, #{id := {barrel_p2p_raft, shop}}}, {supervisor:check_childspecs([Spec]), Spec}).

the_servers_are_one_three_or_five_test() ->
    Nodes = [a@h, b@h, c@h, d@h, 'e@::1', f@h, g@h],
    Results = [parse(#{name => shop, servers => lists:sublist(Nodes, N)}) || N <- lists:seq(1, 7)],
    ?assertEqual([1, 3, 5], [length(Servers) || {ok, #{servers := Servers}} <- Results]).

an_invalid_option_is_named_test() ->
    Lists = [a@h, "a@h", [<<"a@h">>], [a], [''], ['a@h,b@h'], ['a@h\n'], [a@h, b@h, a@h], [a@h | b@h]],
    Names = ["shop", '', '.', '..', list_to_atom(lists:duplicate(100, $/))],
    Check = fun({Key, Value} = Option) ->
        Options = maps:put(Key, Value, #{name => shop, servers => [a@h]}),
        ?assertEqual({error, {invalid_option, Option}}, barrel_p2p_raft:start_link(Options))
    end,
    lists:foreach(Check, [{nodes, []}] ++ [{servers, L} || L <- Lists] ++ [{name, N} || N <- Names]),
    ?assertEqual({error, {missing_option, name}}, parse(#{servers => [a@h]})),
    ?assertEqual({error, {invalid_option, shop}}, parse(shop)),
    Store = {store, {raft, "shop"}},
    Entities = [{name, carts}, {module, test_entity}, Store],
    ?assertEqual({error, {invalid_option, Store}}, barrel_p2p_entity:start_link(Entities)).

%%%===================================================================
%%% Routes
%%%===================================================================

%% The replaced group answers until its servers have retired.
a_survey_that_began_before_a_restore_gives_no_route_test_() ->
    test_vm:test(["-pa", filename:dirname(code:which(?MODULE))], fun(Vm) ->
        test_vm:call(Vm, erlang, apply, [fun end_surveys_after_a_restore/0, []])
    end).

end_surveys_after_a_restore() ->
    ok = barrel_p2p_rows:create(barrel_p2p_raft_local),
    Replaced = [[{old, a@h}]],
    Successor = [[{new, b@h}] | Replaced],
    {ok, Locator} = barrel_p2p_raft_locator:start_link(shop),
    EndSurvey = fun([[Leader] | _] = Group) ->
        Locator ! {surveyed, {ok, Group, {Leader, 1}}},
        _ = sys:get_state(Locator),
        barrel_p2p_raft_local:route(shop)
    end,
    ok = barrel_p2p_raft_local:learn(shop, #{group => Replaced, servers => []}),
    ?assertEqual({{old, a@h}, 1}, EndSurvey(Replaced)),
    ok = barrel_p2p_raft_local:learn(shop, #{group => Successor, servers => []}),
    ?assertEqual(undefined, barrel_p2p_raft_local:route(shop)),
    ?assertEqual(undefined, EndSurvey(Replaced)),
    ok = gen_server:stop(Locator).

%%%===================================================================
%%% Errors
%%%===================================================================

without_ra_the_error_names_the_line_to_add_test_() ->
    test_vm:test(["-pa", filename:dirname(code:which(test_entity))], fun(Vm) ->
        _ = test_vm:call(Vm, code, del_path, [ra]),
        {error, Reason} = test_vm:call(Vm, barrel_p2p_raft, start_link, [#{name => shop}]),
        ?assertMatch({missing_dependency, ra, _}, Reason),
        Entities = #{name => carts, module => test_entity, store => {raft, shop}},
        ?assertEqual({error, Reason}, test_vm:call(Vm, barrel_p2p_entity, start_link, [Entities])),
        [assert_names(Reason, Part) || Part <- ["{ra, \"", "rebar.config", "{:ra, \"", "mix.exs"]]
    end).

each_function_names_a_group_that_does_not_run_test() ->
    Results = [
        barrel_p2p_raft:info(shop),
        barrel_p2p_raft:add_server(shop, a@h, 0),
        barrel_p2p_raft:remove_server(shop, a@h, infinity),
        barrel_p2p_raft:backup(shop, "file"),
        barrel_p2p_raft:restore(shop, "file"),
        barrel_p2p_raft:recover(shop),
        barrel_p2p_raft:drop(shop, carts),
        barrel_p2p_raft_store:load({shop, carts}, key)
    ],
    ?assertEqual([{error, {not_started, shop}}], lists:usort(Results)),
    ?assertEqual([], barrel_p2p_raft:groups()).

each_reason_has_its_own_cause_and_a_remedy_test() ->
    OfNodes = [
        not_founded, servers_differ, no_majority, not_voting, disks_lost, two_groups,
        needed_for_majority, restored_without
    ],
    OfOne = [
        renamed, unreachable, not_a_server, catching_up, newer_log, not_started, in_use, no_states,
        invalid_option, missing_option
    ],
    Named =
        [{{Tag, [a@h, b@h]}, "a@h, b@h"} || Tag <- OfNodes] ++
            [{{Tag, a@h}, "a@h"} || Tag <- OfOne] ++
            [{{disk, <<"/data">>, Cause}, "/data"} || Cause <- [missing, damaged, incomplete, eacces]] ++
            [{{file, "/copy", Cause}, "/copy"} || Cause <- [not_a_backup, damaged, enoent]] ++
            [{{may_be_in_use, carts, Nodes}, "carts"} || Nodes <- [[], [a@h]]] ++
            [{{on_node, a@h, {failed, {disk, <<"/data">>, enospc}}}, "no space left"}],
    [assert_names(Reason, Part) || {Reason, Part} <- Named],
    Plain = [no_leader, unnamed, starting, catching_up, last_server, has_majority, no_disk, timeout],
    Reasons = Plain ++ [Reason || {Reason, _} <- Named],
    {Causes, Remedies} = lists:unzip(lists:map(fun barrel_p2p_raft_text:explain/1, Reasons)),
    ?assertEqual([], Causes -- lists:usort(Causes)),
    {<<"of_a_later_version">>, General} = barrel_p2p_raft_text:explain(of_a_later_version),
    ?assertNot(lists:member(General, Remedies)).

foreign_text_stays_one_printable_line_test() ->
    Text = <<"~s\n\e[2J", 16#4E2D/utf8>>,
    Check = fun(Reason) ->
        Line = unicode:characters_to_list(barrel_p2p_raft:format_error(Reason)),
        ?assertEqual([], [Char || Char <- Line, Char < $\s], Reason)
    end,
    lists:foreach(Check, [
        {no_majority, [binary_to_atom(Text)]},
        {file, unicode:characters_to_list(Text), Text},
        {disk, <<"/not utf-8 ", 255>>, {unknown, Text}},
        {crashed, Text},
        {in_use, Text}
    ]).

assert_names(Reason, Part) ->
    Line = barrel_p2p_raft:format_error(Reason),
    ?assertNotEqual(nomatch, string:find(Line, Part), Line).
