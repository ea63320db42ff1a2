%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which secret proves membership.
-module(barrel_p2p_secret_tests).

-include_lib("eunit/include/eunit.hrl").

-define(SECRET, "a cluster secret of enough bytes").

the_cluster_secret_overrides_every_cookie_test_() ->
    with_vm(["-barrel_p2p", "cluster_secret", "\"" ?SECRET "\""], fun(Vm) ->
        true = test_vm:call(Vm, erlang, set_cookie, ['a@b', other]),
        [?assertEqual({ok, <<?SECRET>>}, find(Vm, Peer)) || Peer <- ['a@b', <<"a@b">>, <<"host">>]]
    end).

an_invalid_secret_does_not_fall_back_to_the_cookie_test_() ->
    with_vm([], fun(Vm) ->
        ok = test_vm:call(Vm, application, set_env, [barrel_p2p, cluster_secret, false]),
        ?assertEqual({error, no_secret}, find(Vm, 'a@b')),
        ok = test_vm:call(Vm, application, set_env, [barrel_p2p, cluster_secret, undefined]),
        ?assertEqual({ok, <<"our_own">>}, find(Vm, 'a@b'))
    end).

the_cookie_for_a_node_overrides_the_own_cookie_test_() ->
    with_vm([], fun(Vm) ->
        true = test_vm:call(Vm, erlang, set_cookie, ['a@b', for_a]),
        ?assertEqual({ok, <<"for_a">>}, find(Vm, 'a@b')),
        ?assertEqual({ok, <<"for_a">>}, find(Vm, <<"a@b">>)),
        ?assertEqual({ok, <<"our_own">>}, find(Vm, 'c@d')),
        ?assertEqual({ok, <<"our_own">>}, find(Vm, <<"c@d">>))
    end).

a_peer_may_prove_any_accepted_secret_test_() ->
    with_vm(["-barrel_p2p", "cluster_secret", "\" " ?SECRET "\\n\""], fun(Vm) ->
        Accepted = fun(Peer) -> test_vm:call(Vm, barrel_p2p_secret, accepted, [Peer]) end,
        Own = [<<?SECRET>>],
        ?assertEqual(Own, Accepted('a@b')),
        ?assertEqual({ok, hd(Own)}, find(Vm, 'a@b')),
        true = test_vm:call(Vm, erlang, set_cookie, ['a@b', for_a]),
        Other = "another secret of this cluster",
        ok = test_vm:call(Vm, application, set_env, [barrel_p2p, accepted_secrets, [Other, cookie]]),
        ?assertEqual(lists:sort([<<"for_a">>, list_to_binary(Other) | Own]), Accepted(<<"a@b">>)),
        ?assertEqual(lists:sort([<<"our_own">>, list_to_binary(Other) | Own]), Accepted(<<"c@d">>)),
        ok = test_vm:call(Vm, application, set_env, [barrel_p2p, cluster_secret, "short"]),
        ?assertEqual([], Accepted('a@b'))
    end).

the_secret_that_the_previous_release_proves_with_unicode_white_space_is_accepted_test_() ->
    with_vm([], fun(Vm) ->
        Given = <<?SECRET, 16#200E/utf8, "\n">>,
        ok = test_vm:call(Vm, application, set_env, [barrel_p2p, cluster_secret, Given]),
        ?assertEqual({ok, <<?SECRET>>}, find(Vm, 'a@b')),
        ?assertEqual([<<?SECRET>>, Given], test_vm:call(Vm, barrel_p2p_secret, accepted, ['a@b']))
    end).

a_byte_order_mark_stays_in_the_secret_and_is_reported_without_it_test_() ->
    Utf8 = <<16#FEFF/utf8, ?SECRET>>,
    [Little, Big] = [
        unicode:characters_to_binary([16#FEFF, ?SECRET, "\r\n"], unicode, {utf16, Order})
     || Order <- [little, big]
    ],
    Marked = [
        {<<Utf8/binary, "\r\n">>, Utf8},
        {[16#FEFF | ?SECRET], Utf8},
        {binary_to_list(Utf8), unicode:characters_to_binary(Utf8, latin1)},
        {Little, Little},
        {Big, Big}
    ],
    with_vm([], fun(Vm) ->
        lists:foreach(
            fun({Given, Proven}) ->
                ?assertEqual([cluster_secret], marked_keys(Vm, Given, [cookie])),
                ?assertEqual({ok, Proven}, find(Vm, 'a@b')),
                ?assertEqual([accepted_secrets], marked_keys(Vm, undefined, [?SECRET, Given]))
            end,
            Marked
        )
    end).

a_secret_without_a_mark_is_not_reported_test_() ->
    with_vm([], fun(Vm) ->
        Random = <<16#FF, 16#FE, (erlang:md5("random bytes"))/binary>>,
        [?assertEqual([], marked_keys(Vm, Secret, [Secret])) || Secret <- [?SECRET, Random]]
    end).

a_changed_cookie_is_seen_test_() ->
    with_vm([], fun(Vm) ->
        ?assertEqual({ok, <<"our_own">>}, find(Vm, 'c@d')),
        true = test_vm:call(Vm, erlang, set_cookie, [changed]),
        ?assertEqual({ok, <<"changed">>}, find(Vm, 'c@d'))
    end).

a_client_has_no_cookie_of_its_own_test_() ->
    with_vm([], fun(Vm) ->
        true = test_vm:call(Vm, erlang, set_cookie, [host, wrong]),
        ?assertEqual({ok, <<"our_own">>}, find(Vm, <<"host">>))
    end).

the_name_of_an_unauthenticated_peer_does_not_become_an_atom_test_() ->
    with_vm([], fun(Vm) ->
        {ok, _} = find(Vm, <<"warm@up">>),
        Before = test_vm:call(Vm, erlang, system_info, [atom_count]),
        [{ok, <<"our_own">>} = find(Vm, <<"unknown", (integer_to_binary(N))/binary, "@far">>) || N <- lists:seq(1, 100)],
        ?assertEqual(Before, test_vm:call(Vm, erlang, system_info, [atom_count]))
    end).

without_a_secret_no_peer_is_admitted_test_() ->
    with_unnamed_vm(fun(Vm) ->
        ?assertEqual({error, no_secret}, find(Vm, <<"a@b">>)),
        ?assertEqual({error, no_secret}, find(Vm, 'a@b'))
    end).

a_native_function_that_fails_does_not_show_the_secret_test() ->
    ok = barrel_p2p_native:ensure_loaded(),
    Secrets = [<<"precious">>],
    Shown =
        try
            barrel_p2p_secret:call_redacted(fun() -> barrel_p2p_nif:node_secret(no_endpoint, 1, Secrets) end)
        catch
            error:badarg:Stack -> lists:flatten(io_lib:format("~tp", [Stack]))
        end,
    ?assertEqual(nomatch, string:find(Shown, "precious")).

the_server_survives_unknown_messages_test() ->
    {ok, Pid} = barrel_p2p_secret:start_link(),
    Pid ! nonsense,
    ok = gen_server:cast(Pid, nonsense),
    ?assertEqual({error, unknown_call}, gen_server:call(Pid, nonsense)),
    unlink(Pid),
    ok = gen_server:stop(Pid).

%%%===================================================================
%%% Internal
%%%===================================================================

%% Configures the secrets, and returns the keys that the check of the start and of `doctor' reports.
marked_keys(Vm, Secret, Accepted) ->
    Env = [{cluster_secret, Secret}, {accepted_secrets, Accepted}],
    ok = test_vm:call(Vm, application, set_env, [[{barrel_p2p, Env}]]),
    Findings = barrel_p2p_check:findings(test_vm:call(Vm, barrel_p2p_check, facts, [])),
    ?assertEqual(nomatch, binary:match(term_to_binary(Findings), <<?SECRET>>)),
    [Key || #{id := secret_has_bom, details := #{key := Key}} <- Findings].

find(Vm, Peer) ->
    test_vm:call(Vm, barrel_p2p_secret, find_secret, [Peer]).

%% A distributed node that needs neither epmd nor a port.
with_vm(Args, Fun) ->
    Name = lists:concat(["secret_", os:getpid(), "_", erlang:unique_integer([positive])]),
    start(["-sname", Name, "-dist_listen", "false", "-setcookie", "our_own" | Args], Fun).

with_unnamed_vm(Fun) ->
    start([], Fun).

start(Args, Fun) ->
    test_vm:test(Args, fun(Vm) ->
        ok = test_vm:call(Vm, application, load, [barrel_p2p]),
        Fun(Vm)
    end).
