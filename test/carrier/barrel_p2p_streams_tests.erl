%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests the registration of acceptors. `ct/carrier/streams_SUITE' tests streams between nodes.
-module(barrel_p2p_streams_tests).

-include_lib("eunit/include/eunit.hrl").

-define(TAG, <<"test">>).

%% A supervisor often restarts an acceptor before the server has received the 'DOWN'.
an_acceptor_replaces_its_dead_predecessor_test() ->
    ok = barrel_p2p_streams:create_table(),
    [First, Second] = [spawn(fun() -> receive after infinity -> ok end end) || _ <- [1, 2]],
    {ok, Known} = register_acceptor(First, #{}),
    ?assertMatch({{error, conflict}, Known}, register_acceptor(Second, Known)),
    exit(First, kill),
    ?assertNot(is_process_alive(First)),
    {ok, Now} = register_acceptor(Second, Known),
    ?assertEqual([{?TAG, Second}], barrel_p2p_streams:list_acceptors()),
    %% No monitor of the first acceptor remains that could unregister the second.
    ?assertEqual(1, map_size(Now)),
    receive
        {'DOWN', _, process, First, _} -> error(not_flushed)
    after 0 -> ok
    end,
    exit(Second, kill),
    true = ets:delete(barrel_p2p_acceptors).

register_acceptor(Pid, State) ->
    {reply, Answer, Next} = barrel_p2p_streams:handle_call({register, ?TAG, Pid, true}, {self(), make_ref()}, State),
    {Answer, Next}.
