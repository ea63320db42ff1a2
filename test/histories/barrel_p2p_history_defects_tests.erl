%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The stored defects still fit the library and its tests. `make histories-planted' runs those tests.
-module(barrel_p2p_history_defects_tests).

-include_lib("eunit/include/eunit.hrl").

each_defect_applies_and_compiles_test_() ->
    [
        {atom_to_list(Name), {timeout, 120, ?_assertEqual(ok, plant(Defect))}}
     || #{name := Name} = Defect <- defects()
    ].

each_defect_names_a_test_that_exists_test() ->
    ?assertEqual([], [Name || #{name := Name, caught_by := Test} <- defects(), not exists(Test)]).

each_defect_has_a_name_of_its_own_test() ->
    [_ | _] = Names = [Name || #{name := Name} <- defects()],
    ?assertEqual([], Names -- lists:usort(Names)).

a_change_that_does_not_fit_is_refused_test() ->
    Plant = fun(Module, Old, New) ->
        {error, [{Module, Reason}]} = plant(#{changes => [{Module, Old, New}]}),
        Reason
    end,
    ?assertEqual(no_such_module, Plant(barrel_p2p_absent, "-module(", "")),
    ?assertEqual({old_occurs, 0}, Plant(barrel_p2p_time, "no such text", "")),
    ?assertMatch({old_occurs, Times} when Times > 1, Plant(barrel_p2p_time, "-spec", "")),
    ?assertMatch({does_not_compile, _}, Plant(barrel_p2p_time, "-module(", "-module((")).

defects() ->
    history_defects:read(test_os:source_root()).

plant(Defect) ->
    Dir = lists:concat(["defect-", os:getpid(), "-", erlang:unique_integer([positive])]),
    ok = file:make_dir(Dir),
    try
        history_defects:plant(Defect, test_os:source_root(), Dir)
    after
        file:del_dir_r(Dir)
    end.

exists({plan, Name, Kind}) ->
    filelib:is_regular(filename:join([test_os:source_root(), "histories/plans", Name ++ ".plan"])) andalso
        lists:member(Kind, history_report:format_kinds(check_history:probes()));
exists({eunit, Test}) ->
    [Module, Function] = string:split(Test, ":"),
    exports("barrel_p2p_" ++ Module, Function ++ "_test", 0) orelse
        exports("barrel_p2p_" ++ Module, Function ++ "_test_", 0);
exists({ct, Test}) ->
    [Suite, Case] = string:split(Test, ":"),
    exports(Suite ++ "_SUITE", Case, 1).

exports(Name, Function, Arity) ->
    case code:ensure_loaded(list_to_atom(Name)) of
        {module, Module} -> erlang:function_exported(Module, list_to_atom(Function), Arity);
        {error, _} -> false
    end.
