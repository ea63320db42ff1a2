%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Compares the table of the protocol with the code, and with the table of the last release.
-module(barrel_p2p_protocol_tests).

-include_lib("eunit/include/eunit.hrl").

%% The command `rpc', the wrappers of `erpc', the announcer, and the scopes of groups, whose names
%% have a prefix.
-define(COMPUTED, [
    barrel_p2p_admin_nodes,
    barrel_p2p_announcer,
    barrel_p2p_pg_window,
    barrel_p2p_remote
]).
-define(DIRECT_WAITS, [
    %% `ping' and `rpc' are the user's own calls, which also try an unreachable node
    barrel_p2p_admin_nodes,
    barrel_p2p_admin_nodes,
    %% a tool has no members
    barrel_p2p_cli_client,
    %% these calls run in a proxy of `barrel_p2p_remote'
    barrel_p2p_pg_window,
    barrel_p2p_transfer
]).

each_use_on_another_node_is_declared_test_() ->
    {timeout, 300, fun() ->
        Uses = remote_uses:in_directory(filename:dirname(code:which(barrel_p2p_protocol))),
        ?assert(lists:member({barrel_p2p_transfer, offer, 2}, Uses)),
        ?assertEqual([], remote_uses:undeclared(Uses)),
        ?assertEqual(?COMPUTED, [Module || {computed, Module} <- Uses])
    end}.

no_wait_for_another_node_bypasses_the_verdict_test_() ->
    {timeout, 300, fun() ->
        Beams = filelib:wildcard(filename:join(filename:dirname(code:which(barrel_p2p_remote)), "*.beam")),
        Waits = lists:flatmap(fun list_waits/1, lists:sort(Beams)),
        ?assertEqual(?DIRECT_WAITS, [Module || {Module, _Line} <- Waits, Module =/= barrel_p2p_remote])
    end}.

list_waits(Beam) ->
    {ok, {Module, [{abstract_code, {_, Forms}}]}} = beam_lib:chunks(Beam, [abstract_code]),
    [{Module, Line} || Line <- remote_uses:find_waits(Forms)].

each_form_of_a_direct_wait_is_found_test_() ->
    Waits = [
        "erpc:call(N, m, f, [], 1)",
        "erpc:cast(N, m, f, [])",
        "gen_server:cast({s, N}, a)",
        "{s, N} ! a",
        "erlang:send({s, N}, a, [noconnect])",
        "monitor(process, {s, N})"
    ],
    Others = [
        "barrel_p2p_remote:call(N, m, f, [], 1)",
        "erlang:send({s, N}, a, [nosuspend])",
        "erpc:call(node(), m, f, [])"
    ],
    Find = fun(Body) -> remote_uses:find_waits([parse("f(N) -> " ++ Body ++ ".")]) end,
    [
        [{Body, ?_assertEqual([1], Find(Body))} || Body <- Waits],
        [{Body, ?_assertEqual([], Find(Body))} || Body <- Others]
    ].

each_entry_exists_test_() ->
    {setup, fun test_groups:start/0, fun test_groups:stop/1, fun() ->
        ?assertEqual([], [Entry || Entry <- barrel_p2p_protocol:table(), not exists(Entry)])
    end}.

exists({Module, Function, Arity}) -> barrel_p2p_callback:exists(Module, Function, Arity);
exists({name, Name}) -> is_pid(whereis(Name)) orelse starts_on_demand(Name);
exists({name_prefix, Prefix}) -> atom_to_list(barrel_p2p_pg_scope:name(scope)) =:= Prefix ++ "scope".

%% This process runs only on a node with a token.
starts_on_demand(barrel_p2p_token_watch) ->
    barrel_p2p_callback:exists(barrel_p2p_token_watch, start_link, 0);
starts_on_demand(_Name) ->
    false.

the_entries_that_the_previous_release_needs_stay_test() ->
    #{needed := [_ | _] = Needed} = remote_uses:released(),
    ?assertEqual([], Needed -- barrel_p2p_protocol:table()).

each_form_of_a_remote_use_is_found_test_() ->
    Expected = [
        {"erpc:call(N, m, f, [1])", [{m, f, 1}]},
        {"rpc:multicall(N, m, f, [], 1)", [{m, f, 0}]},
        {"timer:tc(erpc, call, [N, m, f, []])", [{m, f, 0}]},
        {"spawn_link(N, m, f, [])", [{m, f, 0}]},
        {"gen_server:call({s, N}, a)", [{name, s}]},
        {"gen_server:abcast(N, s, a)", [{name, s}]},
        {"{s, N} ! a", [{name, s}]},
        {"barrel_p2p_remote:call(N, m, f, [1], 1)", [{m, f, 1}]},
        {"barrel_p2p_remote:call_server({s, N}, a, 1)", [{name, s}]},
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
