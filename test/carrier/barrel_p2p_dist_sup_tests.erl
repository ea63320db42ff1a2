%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests the children and the restart order of the carrier's supervisor.
-module(barrel_p2p_dist_sup_tests).

-include_lib("eunit/include/eunit.hrl").

the_child_specification_is_valid_test() ->
    ?assertEqual(ok, supervisor:check_childspecs([barrel_p2p_dist_sup:childspec()])),
    with_sup(fun(Sup) ->
        #{barrel_p2p_endpoint := _} = Children = children(Sup),
        ?assertEqual([], [Id || {Id, Pid} <- maps:to_list(Children), not is_pid(Pid)]),
        ?assertEqual(Children, maps:map(fun(Id, _Pid) -> whereis(Id) end, Children))
    end).

a_second_start_is_ignored_test() ->
    with_sup(fun(_) -> ?assertEqual(ignore, barrel_p2p_dist_sup:start_link()) end).

the_endpoint_restarts_with_the_secret_server_test() ->
    with_sup(fun(Sup) ->
        Secret = whereis(barrel_p2p_secret),
        Endpoint = whereis(barrel_p2p_endpoint),
        Log = whereis(barrel_p2p_log),
        %% Only the log process and its successors restart.
        kill_child(Log, Sup),
        #{barrel_p2p_secret := Secret, barrel_p2p_endpoint := Endpoint} = children(Sup),
        %% The secret server does not restart with the endpoint.
        kill_child(Endpoint, Sup),
        #{barrel_p2p_secret := Secret, barrel_p2p_endpoint := NewEndpoint} = children(Sup),
        ?assertNotEqual(Endpoint, NewEndpoint),
        %% The endpoint restarts with the secret server, because it needs the new pid.
        kill_child(Secret, Sup),
        #{barrel_p2p_secret := NewSecret, barrel_p2p_endpoint := LastEndpoint} = children(Sup),
        ?assertNotEqual(Secret, NewSecret),
        ?assertNotEqual(NewEndpoint, LastEndpoint)
    end).

%%%===================================================================
%%% Internal
%%%===================================================================

with_sup(Fun) ->
    {ok, Sup} = barrel_p2p_dist_sup:start_link(),
    unlink(Sup),
    try
        Fun(Sup)
    after
        exit_and_wait(Sup, shutdown)
    end.

children(Sup) ->
    maps:from_list([{Id, Pid} || {Id, Pid, _, _} <- supervisor:which_children(Sup)]).

%% A monitor may report the exit before the supervisor has its signal.
kill_child(Pid, Sup) ->
    exit(Pid, kill),
    test_groups:await(fun() -> not lists:member(Pid, maps:values(children(Sup))) end).

exit_and_wait(Pid, Reason) ->
    Monitor = erlang:monitor(process, Pid),
    exit(Pid, Reason),
    receive
        {'DOWN', Monitor, process, Pid, _} -> ok
    end.
