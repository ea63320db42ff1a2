%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Compares the table of the protocol with the code, and with the table of the last release.
-module(barrel_p2p_protocol_tests).

-include_lib("eunit/include/eunit.hrl").

%% The command `rpc', the wrappers of `erpc', and the scopes of groups, whose names have a prefix.
-define(COMPUTED, [barrel_p2p_admin_nodes, barrel_p2p_pg_announcer, barrel_p2p_pg_scope, barrel_p2p_protocol]).

each_use_on_another_node_is_declared_test_() ->
    {timeout, 300, fun() ->
        Uses = remote_uses:in_directory(filename:dirname(code:which(barrel_p2p_protocol))),
        ?assert(lists:member({barrel_p2p_transfer, offer, 2}, Uses)),
        ?assertEqual([], remote_uses:undeclared(Uses)),
        ?assertEqual(?COMPUTED, [Module || {computed, Module} <- Uses])
    end}.

each_entry_exists_test_() ->
    {setup, fun test_groups:start/0, fun test_groups:stop/1, fun() ->
        ?assertEqual([], [Entry || Entry <- maps:keys(barrel_p2p_protocol:table()), not exists(Entry)])
    end}.

exists({Module, Function, Arity}) -> barrel_p2p_callback:exists(Module, Function, Arity);
exists({retired, Function}) -> not exists(Function);
exists({name, Name}) -> is_pid(whereis(Name)) orelse starts_on_demand(Name);
exists({name_prefix, Prefix}) -> atom_to_list(barrel_p2p_pg_scope:name(scope)) =:= Prefix ++ "scope".

%% These run only on a node with a token, and beside a node of the previous release.
starts_on_demand(barrel_p2p_token_watch) ->
    barrel_p2p_callback:exists(barrel_p2p_token_watch, start_link, 0);
starts_on_demand(barrel_p2p_voters) ->
    ok = test_groups:meet_previous_release(),
    is_pid(whereis(barrel_p2p_voters));
starts_on_demand(_Name) ->
    false.

released_entries_stay_and_new_ones_have_a_new_version_test() ->
    File = filename:join(test_os:source_root(), "ct/releases/compat_SUITE_data/protocol.eterm"),
    {ok, Released} = file:consult(File),
    Last = lists:max([Version || {_, Version} <- Released]),
    Table = maps:to_list(barrel_p2p_protocol:table()),
    ?assertEqual([], Released -- Table),
    ?assertEqual([], [Entry || {Entry, Version} <- Table -- Released, Version =< Last]).

each_form_of_a_remote_use_is_found_test_() ->
    Expected = [
        {"erpc:call(N, m, f, [1])", [{m, f, 1}]},
        {"rpc:multicall(N, m, f, [], 1)", [{m, f, 0}]},
        {"timer:tc(erpc, call, [N, m, f, []])", [{m, f, 0}]},
        {"spawn_link(N, m, f, [])", [{m, f, 0}]},
        {"gen_server:call({s, N}, a)", [{name, s}]},
        {"gen_server:abcast(N, s, a)", [{name, s}]},
        {"{s, N} ! a", [{name, s}]},
        {"erpc:call(N, m, F, [])", [{m, given, 0}]},
        {"erpc:call(N, m, f, lists:seq(1, 2))", [{computed, caller}]},
        {"erpc:call(N, fun() -> ok end)", [{computed, caller}]},
        {"erpc:call(node(), m, f, [])", []}
    ],
    Find = fun(Body) ->
        remote_uses:in_forms(caller, [parse("f(N, F) -> " ++ Body ++ "."), parse("g(N) -> f(N, given).")])
    end,
    [{Body, ?_assertEqual(Uses, Find(Body))} || {Body, Uses} <- Expected].

parse(Text) ->
    {ok, Tokens, _} = erl_scan:string(Text),
    {ok, Form} = erl_parse:parse_form(Tokens),
    Form.

only_a_missing_function_is_unsupported_test() ->
    ?assertEqual({ok, 1}, barrel_p2p_protocol:call(node(), erlang, abs, [-1], infinity)),
    ?assertEqual(unsupported, barrel_p2p_protocol:call(node(), erlang, none, [], infinity)),
    ?assertError({exception, badarg, _}, barrel_p2p_protocol:call(node(), erlang, abs, [a], infinity)),
    ?assertEqual([{node(), unsupported}], barrel_p2p_protocol:multicall([node()], erlang, none, [], 60000)).
