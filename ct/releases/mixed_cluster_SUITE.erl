%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes of the previous release in one cluster with current ones. `make compat' runs the suite.
-module(mixed_cluster_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_suite/1, end_per_suite/1]).
%% Cases
-export([
    both_versions_form_one_cluster/1,
    a_channel_to_a_released_node_sleeps_and_loses_no_message/1,
    both_versions_wait_for_the_voter_that_stopped_last/1,
    a_rolling_deploy_changes_to_production/1,
    a_leader_keeps_its_term_while_the_voters_change_their_version/1,
    a_link_has_the_best_key_exchange_of_both_versions/1,
    released_nodes_stay_members_while_the_cluster_moves_to_tokens/1,
    both_versions_admit_a_token_and_apply_its_revocation/1,
    both_versions_refuse_a_node_of_another_cluster/1,
    a_released_node_dials_through_a_relay/1,
    a_released_node_is_a_relay/1,
    a_slow_node_of_either_version_gets_its_channel/1,
    a_released_node_is_dialled_through_a_relay/1,
    a_blocked_receiver_loses_no_mixed_messages_of_a_released_sender/1,
    a_blocked_receiver_loses_no_tiny_messages_of_a_released_sender/1,
    a_blocked_receiver_loses_no_bulk_of_a_released_sender/1,
    a_released_reader_gets_the_data_of_a_crashed_writer_without_fin/1,
    both_versions_exchange_half_closed_streams/1,
    a_released_receiver_gets_bulk_and_mixed_messages_in_order/1,
    both_versions_share_groups_leaders_partitions_and_reminders/1,
    jobs_share_a_queue_with_a_released_worker/1,
    each_version_retries_a_job_that_the_other_has_set_aside/1,
    entities_of_a_killed_node_continue_on_the_other_version/1,
    a_newcomer_yields_to_a_released_node/1,
    both_versions_share_a_ring_with_several_blocks/1,
    provisional_states_of_a_released_founder_continue/1,
    entities_do_not_take_the_map_of_released_ones_with_another_name/1,
    a_released_node_loses_the_names_of_a_killed_node_early/1
]).
%% On the nodes
-export([journal_job/3]).

-define(WAIT_MS, 30000).
%% Long enough for a sender to fill all windows.
-define(BLOCKED_MS, 5000).
%% Eight times the default `receive_window'. A sender of bulk passes that in a fraction of a second.
-define(MAX_GROWTH, (64 bsl 20)).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [
        both_versions_form_one_cluster,
        a_channel_to_a_released_node_sleeps_and_loses_no_message,
        both_versions_wait_for_the_voter_that_stopped_last,
        a_rolling_deploy_changes_to_production,
        a_leader_keeps_its_term_while_the_voters_change_their_version,
        a_link_has_the_best_key_exchange_of_both_versions,
        released_nodes_stay_members_while_the_cluster_moves_to_tokens,
        both_versions_admit_a_token_and_apply_its_revocation,
        both_versions_refuse_a_node_of_another_cluster,
        a_released_node_dials_through_a_relay,
        a_released_node_is_a_relay,
        a_slow_node_of_either_version_gets_its_channel,
        a_released_node_is_dialled_through_a_relay,
        a_blocked_receiver_loses_no_mixed_messages_of_a_released_sender,
        a_blocked_receiver_loses_no_tiny_messages_of_a_released_sender,
        a_blocked_receiver_loses_no_bulk_of_a_released_sender,
        a_released_reader_gets_the_data_of_a_crashed_writer_without_fin,
        both_versions_exchange_half_closed_streams,
        a_released_receiver_gets_bulk_and_mixed_messages_in_order,
        both_versions_share_groups_leaders_partitions_and_reminders,
        jobs_share_a_queue_with_a_released_worker,
        each_version_retries_a_job_that_the_other_has_set_aside,
        entities_of_a_killed_node_continue_on_the_other_version,
        a_newcomer_yields_to_a_released_node,
        both_versions_share_a_ring_with_several_blocks,
        provisional_states_of_a_released_founder_continue,
        entities_do_not_take_the_map_of_released_ones_with_another_name,
        a_released_node_loses_the_names_of_a_killed_node_early
    ].

init_per_suite(Config) ->
    compat_nodes:skip_without_previous(Config).

end_per_suite(_Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

%% The second node with a token joins through the released one, and so learns the first from a record that it passes on.
released_nodes_stay_members_while_the_cluster_moves_to_tokens(Config) ->
    #{cookie := Cookie} = Cluster = ?config(cluster, Config),
    [Authority, CookieFile] = [filename:join(cluster:dir(Cluster), Name) || Name <- ["authority", "cookie"]],
    ok = file:write_file(CookieFile, Cookie),
    {ok, _} = barrel_p2p_authority:init(Authority, #{cookie_file => CookieFile}),
    {ok, Token, Grant} = barrel_p2p_authority:create(Authority, #{}),
    Final = (compat_nodes:new())#{os_env => [{"BARREL_P2P_TOKEN", binary_to_list(Token)}]},
    Old = cluster:start(Cluster, old, compat_nodes:previous()),
    New = [First, Second] = [cluster:start(Cluster, Name, Final#{env => [{accept_without_token, true}]}) || Name <- [new1, new2]],
    _ = [ok = cluster:call(Node, barrel_p2p, join, [Old, #{await => ?WAIT_MS}]) || Node <- New],
    compat_nodes:await_members([Old | New]),
    ?assertEqual([pong, pong], [cluster:ping(Old, First), cluster:ping(Second, Old)]),
    {ok, _, #{id := Id}} = barrel_p2p_authority:create(Authority, #{}),
    {ok, #{statement := Statement}} = barrel_p2p_authority:revoke(Authority, Id),
    ?assertMatch(
        {ok, #{confirmed := New, accept_without_token := New, unconfirmed := [{Old, no_token}]}},
        cluster:call(First, barrel_p2p_revocation, revoke, [Statement, ?WAIT_MS])
    ),
    ?assertEqual(#{Old => none, First => Grant, Second => Grant}, cluster:call(Second, barrel_p2p_revocation, members, [])),
    First = cluster:restart(Cluster, First, #{env => []}),
    ?assertEqual([pang, pang, pong], [cluster:ping(Old, First), cluster:ping(First, Old), cluster:ping(First, Second)]).

a_link_has_the_best_key_exchange_of_both_versions(Config) ->
    Cluster = ?config(cluster, Config),
    [Node, New] = [cluster:start(Cluster, Name, compat_nodes:new()) || Name <- [new1, new2]],
    [Initiator, Acceptor] = [cluster:start(Cluster, Name, compat_nodes:previous()) || Name <- [old1, old2]],
    [ok = cluster:connect(From, To) || {From, To} <- [{Initiator, Node}, {Node, Acceptor}, {Node, New}]],
    #{links := Links} = cluster:call(Node, barrel_p2p, info, []),
    ?assertEqual(
        maps:from_keys([Initiator, Acceptor, New], x25519mlkem768),
        maps:from_list([{binary_to_atom(Name), Group} || #{name := Name, key_exchange := Group} <- Links])
    ).

a_released_node_dials_through_a_relay(Config) ->
    check_relayed_link(Config, initiator).

a_released_node_is_a_relay(Config) ->
    check_relayed_link(Config, relay).

a_released_node_is_dialled_through_a_relay(Config) ->
    check_relayed_link(Config, acceptor).

%% The link begins at the relay, becomes direct, and returns to the relay, all under traffic.
check_relayed_link(Config, Released) ->
    Options = fun
        (Position) when Position =:= Released -> compat_nodes:previous();
        (_) -> compat_nodes:new()
    end,
    Start = fun(Position) ->
        OneAddress = maps:put(env, [{listen_ip, {127, 0, 0, 1}}], Options(Position)),
        cluster:start(?config(cluster, Config), Position, OneAddress)
    end,
    [A, Relay, B] = Nodes = lists:map(Start, [initiator, relay, acceptor]),
    Ends = [{A, B}, {B, A}],
    [set_direct_path(From, To, cut) || {From, To} <- Ends],
    [ok = cluster:call(Node, barrel_p2p, join, [Relay, #{await => ?WAIT_MS}]) || Node <- [A, B]],
    compat_nodes:await_members(Nodes),
    ok = cluster:connect(A, B),
    Flows = [weather_traffic:start(From, To, [light]) || {From, To} <- Ends],
    Step = fun({Direct, Path}) ->
        [set_direct_path(From, To, Direct) || {From, To} <- Ends],
        [cluster:await_equal(From, {netns, path, [To]}, Path, 2 * ?WAIT_MS) || {From, To} <- Ends],
        Bulk = fun(To) -> erpc:call(To, erlang, byte_size, [<<0:1000000/unit:8>>], ?WAIT_MS) end,
        [?assertEqual(1000000, cluster:run(From, Bulk, [To])) || {From, To} <- Ends]
    end,
    lists:foreach(Step, [{cut, {relay, Relay}}, {open, direct}, {cut, {relay, Relay}}]),
    [?assertMatch({_Count, []}, weather_traffic:finish(Flow)) || Flow <- Flows],
    ?assertEqual([], [Event || Node <- [A, B], {nodedown, _, _} = Event <- cluster:events(Node)]).

set_direct_path(From, _To, open) ->
    ok = cluster:call(From, barrel_p2p_test_node, cut, [{direct, []}]);
set_direct_path(From, To, cut) ->
    {ok, Address} = cluster:call(To, barrel_p2p_test_node, address, []),
    ok = cluster:call(From, barrel_p2p_test_node, cut, [{direct, [Address]}]).

%% Each version spreads the revocation of a node of the other one.
both_versions_admit_a_token_and_apply_its_revocation(Config) ->
    Cluster = ?config(cluster, Config),
    Authority = filename:join(cluster:dir(Cluster), "authority"),
    {ok, _} = barrel_p2p_authority:init(Authority, #{}),
    Start = fun(Name, Options) ->
        {ok, Token, #{id := Id}} = barrel_p2p_authority:create(Authority, #{}),
        Env = [{"BARREL_P2P_TOKEN", binary_to_list(Token)}],
        {cluster:start(Cluster, Name, Options#{os_env => Env}), Id}
    end,
    {Old, _} = Start(old, compat_nodes:previous()),
    {New, _} = Start(new, compat_nodes:new()),
    ok = cluster:call(New, barrel_p2p, join, [Old, #{await => ?WAIT_MS}]),
    AdmitAndRevoke = fun(Member, {Node, Id}) ->
        ok = cluster:call(Node, barrel_p2p, join, [Member, #{await => ?WAIT_MS}]),
        compat_nodes:await_members([Old, New, Node]),
        {ok, #{statement := Statement}} = barrel_p2p_authority:revoke(Authority, Id),
        Outcome = cluster:call(Member, barrel_p2p_revocation, revoke, [Statement, ?WAIT_MS]),
        ?assertMatch({ok, #{confirmed := [_, _], unconfirmed := []}}, Outcome),
        compat_nodes:await_members([Old, New]),
        ?assertEqual([pang, pang], [cluster:ping(Node, Other) || Other <- [Old, New]])
    end,
    AdmitAndRevoke(Old, Start(new2, compat_nodes:new())),
    AdmitAndRevoke(New, Start(old2, compat_nodes:previous())).

both_versions_refuse_a_node_of_another_cluster(Config) ->
    Start = create_authority(Config),
    Old = Start(old, "production", compat_nodes:previous()),
    New = Start(new, "production", compat_nodes:new()),
    Other = Start(other, "staging", compat_nodes:new()),
    ok = cluster:call(New, barrel_p2p, join, [Old, #{await => ?WAIT_MS}]),
    ?assertEqual([pang, pang], [cluster:ping(Other, Old), cluster:ping(Old, Other)]),
    _ = cluster:await_log(Old, cluster:has_text(["staging", "production"]), ?WAIT_MS),
    compat_nodes:await_members([Old, New]).

%% Returns a function that starts a node with a token of the new authority.
create_authority(Config) ->
    Cluster = ?config(cluster, Config),
    Authority = filename:join(cluster:dir(Cluster), "authority"),
    {ok, _} = barrel_p2p_authority:init(Authority, #{}),
    fun(Name, ClusterName, Options) ->
        {ok, Token, _} = barrel_p2p_authority:create(Authority, #{cluster => ClusterName}),
        Env = [{"BARREL_P2P_TOKEN", binary_to_list(Token)}],
        cluster:start(Cluster, Name, Options#{os_env => Env})
    end.

a_channel_to_a_released_node_sleeps_and_loses_no_message(Config) ->
    Forced = #{os_env => sleeping:forced(2)},
    Old = cluster:start(?config(cluster, Config), old, maps:merge(compat_nodes:previous(), Forced)),
    New = start_member(Config, new, maps:merge(compat_nodes:new(), Forced), Old),
    ok = cluster:connect(New, Old),
    [_, _] = sleeping:exchange(Old, New, #{sleeps => 50, span_ms => 6, seed => 1}).

%% Each disk returns with the other version, and each version waits once.
both_versions_wait_for_the_voter_that_stopped_last(Config) ->
    [A, B] = Nodes = ['a@127.0.0.1', 'b@127.0.0.1'],
    Maps = {replicated_maps, [{shared, #{persist => true}}]},
    Env = [Maps, {min_members, majority}, {contact_nodes, Nodes}],
    Start = fun(Name, Options) -> cluster:start(?config(cluster, Config), Name, Options#{env => Env}) end,
    Restart = fun(Value, OptionsOfA, OptionsOfB) ->
        ok = cluster:stop(A, init_stop),
        ok = cluster:call(B, barrel_p2p, map_put, [shared, key, Value]),
        ok = cluster:stop(B, init_stop),
        A = Start(a, OptionsOfA),
        Wait = {voters, [atom_to_binary(B)]},
        cluster:await_equal(A, {barrel_p2p_lifecycle, majority_wait, []}, Wait, ?WAIT_MS),
        B = Start(b, OptionsOfB),
        majority_nodes:await_working(Nodes),
        ?assertEqual({ok, Value}, cluster:call(A, barrel_p2p, map_get, [shared, key]))
    end,
    A = Start(a, compat_nodes:previous()),
    B = Start(b, compat_nodes:new()),
    majority_nodes:await_working(Nodes),
    Restart(first, compat_nodes:new(), compat_nodes:previous()),
    Restart(second, compat_nodes:previous(), compat_nodes:new()).

a_rolling_deploy_changes_to_production(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = ['a@127.0.0.1', 'b@127.0.0.1', 'c@127.0.0.1'],
    Start = fun(Name, Options, Setting) ->
        Dir = filename:join(cluster:dir(Cluster), lists:concat([Name, ".data"])),
        Env = [Setting, {contact_nodes, Nodes}, {node_dir, Dir}],
        majority_nodes:start_carts(cluster:start(Cluster, Name, Options#{env => Env}))
    end,
    Deploy = fun({Name, Node}) ->
        majority_nodes:add(Node, Name),
        ok = cluster:stop(Node, init_stop),
        Start(Name, compat_nodes:new(), {mode, production}),
        majority_nodes:await_working(Nodes)
    end,
    [Start(Name, compat_nodes:previous(), {min_members, majority}) || Name <- [a, b, c]],
    majority_nodes:await_working(Nodes),
    lists:foreach(Deploy, lists:zip([a, b, c], Nodes)),
    majority_nodes:assert_carts(hd(Nodes), [a, b, c]).

%% A released node must not take a current one for a node without agreed voters. The last step is a
%% rollback with all nodes stopped.
a_leader_keeps_its_term_while_the_voters_change_their_version(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B, C] = Nodes = ['a@127.0.0.1', 'b@127.0.0.1', 'c@127.0.0.1'],
    Start = fun(Name, Options) ->
        Dir = filename:join(cluster:dir(Cluster), lists:concat([Name, ".data"])),
        Env = [{mode, production}, {contact_nodes, Nodes}, {node_dir, Dir}],
        Node = cluster:start(Cluster, Name, Options#{env => Env}),
        _ = cluster:start_candidate(Node, office, #{quorum => majority}),
        Node
    end,
    Replace = fun(Name, Node, Options) ->
        ok = cluster:stop(Node, init_stop),
        Node = Start(Name, Options),
        await_agreed_voters(Nodes)
    end,
    A = Start(a, compat_nodes:new()),
    [B, C] = [Start(Name, compat_nodes:previous()) || Name <- [b, c]],
    await_agreed_voters(Nodes),
    [ok = cluster:call(Node, barrel_p2p, resign, [office]) || Node <- [B, C]],
    cluster:await(A, {barrel_p2p, is_leader, [office]}, ?WAIT_MS),
    Fence = cluster:call(A, barrel_p2p, fence, [office]),
    Replace(b, B, compat_nodes:new()),
    Replace(c, C, compat_nodes:new()),
    Replace(c, C, compat_nodes:previous()),
    Replace(c, C, compat_nodes:new()),
    ?assertEqual(Fence, cluster:call(A, barrel_p2p, fence, [office])),

    ok = cluster:stop(C, init_stop),
    majority_nodes:cut_power([A, B]),
    [A, C] = [Start(Name, compat_nodes:previous()) || Name <- [a, c]],
    cluster:await_equal(A, {barrel_p2p_lifecycle, majority_wait, []}, {voters, [atom_to_binary(B)]}, ?WAIT_MS),
    B = Start(b, compat_nodes:previous()),
    await_agreed_voters(Nodes),
    cluster:await(A, fun() -> element(1, barrel_p2p:leader(office)) =:= ok end, ?WAIT_MS).

await_agreed_voters(Nodes) ->
    majority_nodes:await_working(Nodes),
    Describe = fun() -> maps:with([rules, spare], barrel_p2p_voters:describe()) end,
    Expected = #{rules => agreed, spare => 1},
    lists:foreach(fun(Node) -> cluster:await_equal(Node, Describe, Expected, ?WAIT_MS) end, Nodes).

both_versions_form_one_cluster(Config) ->
    Cluster = ?config(cluster, Config),
    Old = [First | _] = [cluster:start(Cluster, Name, compat_nodes:previous()) || Name <- [old1, old2]],
    New = [cluster:start(Cluster, Name, compat_nodes:new()) || Name <- [new1, new2]],
    Nodes = Old ++ New,
    _ = [ok = cluster:call(Node, barrel_p2p, join, [First, #{await => ?WAIT_MS}]) || Node <- Nodes, Node =/= First],
    compat_nodes:await_members(Nodes),
    %% services, and calls to them
    _ = [cluster:run(Node, fun compat_nodes:squares/0) || Node <- Nodes],
    _ = [
        begin
            cluster:await(From, fun() -> barrel_p2p:whereis_name({squares, To}) =/= undefined end, ?WAIT_MS),
            ?assertEqual({From, To, 49}, {From, To, cluster:run(From, fun compat_nodes:square/2, [To, 7])})
        end
     || From <- Nodes, To <- Nodes
    ],
    %% maps: each writes, all read, each removes what another one wrote
    _ = [{ok, _} = cluster:call(Node, barrel_p2p, new_map, [shared]) || Node <- Nodes],
    _ = [ok = cluster:call(Node, barrel_p2p, map_put, [shared, {Node, #{part => [1.5]}}, Node]) || Node <- Nodes],
    _ = [await_keys(Node, [{N, #{part => [1.5]}} || N <- Nodes]) || Node <- Nodes],
    [O1, O2, N1, N2] = Nodes,
    ok = cluster:call(N1, barrel_p2p, map_remove, [shared, {O1, #{part => [1.5]}}]),
    ok = cluster:call(O1, barrel_p2p, map_remove, [shared, {N1, #{part => [1.5]}}]),
    _ = [await_keys(Node, [{N, #{part => [1.5]}} || N <- [O2, N2]]) || Node <- Nodes],
    %% broadcasts
    _ = [
        cluster:run(To, fun() ->
            Caller = self(),
            Reader = spawn(fun() ->
                ok = barrel_p2p_plumtree:subscribe(self(), From),
                Caller ! subscribed,
                receive {plumtree_broadcast, {From, Payload}} -> barrel_p2p:register_name({received, From, To}, self()), Payload end,
                receive stop -> ok end
            end),
            receive subscribed -> Reader end
        end)
     || {From, To} <- [{O1, N1}, {N1, O1}]
    ],
    _ = [ok = cluster:call(From, barrel_p2p_plumtree, broadcast, [From, #{text => <<"news">>}]) || From <- [O1, N1]],
    _ = [
        cluster:await(N2, fun() -> barrel_p2p:whereis_name({received, From, To}) =/= undefined end, ?WAIT_MS)
     || {From, To} <- [{O1, N1}, {N1, O1}]
    ],
    %% the other nodes accept a key rotation and an orderly stop of either version
    _ = [
        begin
            {ok, _} = cluster:call(Node, barrel_p2p_rotate, rotate_identity, []),
            compat_nodes:await_members(Nodes),
            _ = [?assertEqual({Node, Other, pong}, {Node, Other, cluster:ping(Node, Other)}) || Other <- Nodes]
        end
     || Node <- [O2, N2]
    ],
    ok = cluster:stop(O2, init_stop),
    ok = cluster:stop(N2, init_stop),
    compat_nodes:await_members([O1, N1]).

a_blocked_receiver_loses_no_mixed_messages_of_a_released_sender(Config) ->
    send_to_blocked_receiver(Config, mixed).

a_blocked_receiver_loses_no_tiny_messages_of_a_released_sender(Config) ->
    send_to_blocked_receiver(Config, tiny).

a_blocked_receiver_loses_no_bulk_of_a_released_sender(Config) ->
    send_to_blocked_receiver(Config, bulk).

%% The previous release does not confirm that its VM runs. The delay outlasts `net_setuptime' and
%% `auth_handshake_timeout', first in the dial and then on the link that it has left.
a_slow_node_of_either_version_gets_its_channel(Config) ->
    Start = fun(Name, Options) ->
        cluster:start(?config(cluster, Config), Name, Options#{start_app := false})
    end,
    Old = Start(old, compat_nodes:previous()),
    New = Start(new, compat_nodes:new()),
    Other = Start(other, compat_nodes:new()),
    connect_to_slow_node(New, Old),
    connect_to_slow_node(New, Old),
    connect_to_slow_node(Old, Other).

connect_to_slow_node(From, To) ->
    ok = cluster:call(To, sys, suspend, [net_kernel]),
    {ok, _} = cluster:call(To, timer, apply_after, [12000, sys, resume, [net_kernel]]),
    ?assert(cluster:call(From, net_kernel, connect_node, [To], 2 * ?WAIT_MS)),
    ok = cluster:await_rpc_hello(From, To),
    true = cluster:call(From, erlang, disconnect_node, [To]),
    _ = [cluster:await_nodedown(Node, Peer, ?WAIT_MS) || {Node, Peer} <- [{From, To}, {To, From}]],
    ok.

send_to_blocked_receiver(Config, Kind) ->
    [Old, New] = start_pair(Config),
    _ = cluster:call(New, erts_debug, set_internal_state, [available_internal_state, true]),
    Receiver = cluster:call(New, compat_traffic, start_receiver, [Kind]),
    Before = resident(New),
    Sender = cluster:call(Old, compat_traffic, start_sender, [Kind, Receiver]),
    {_, Blocked} = spawn_monitor(cluster, call, [New, erts_debug, set_internal_state, [block, ?BLOCKED_MS]]),
    Growth = await_peak(New, Blocked, Before) - Before,
    Sent = cluster:call(Old, compat_traffic, stop_sender, [Sender]),
    assert_delivered(Old, New, Receiver, Sent),
    ?assert(Growth < ?MAX_GROWTH, Growth),
    {comment, io_lib:format("~b messages; the receiver grew by ~b kB", [Sent, Growth div 1000])}.

a_released_receiver_gets_bulk_and_mixed_messages_in_order(Config) ->
    [Old, New] = start_pair(Config),
    lists:foreach(
        fun({Kind, Count}) ->
            Receiver = cluster:call(Old, compat_traffic, start_receiver, [Kind]),
            ok = cluster:call(New, compat_traffic, send, [Kind, Receiver, Count]),
            assert_delivered(New, Old, Receiver, Count)
        end,
        [{bulk, 1000}, {mixed, 20000}, {tiny, 20000}]
    ).

a_released_reader_gets_the_data_of_a_crashed_writer_without_fin(Config) ->
    [Old, New] = start_pair(Config),
    Write = fun() ->
        {ok, Out} = barrel_p2p_streams:open(<<"file">>, Old),
        ok = barrel_p2p_streams:send(Out, binary:copy(<<7>>, 3_000_000)),
        exit(disk_error)
    end,
    Read = fun Read(Bytes) ->
        receive
            {barrel_p2p_stream, _, {opened, _, _}} -> Read(Bytes);
            {barrel_p2p_stream, _, {data, Data}} -> Read(Bytes + byte_size(Data));
            {barrel_p2p_stream, _, End} -> {Bytes, End}
        end
    end,
    Result = cluster:run(Old, fun() ->
        ok = barrel_p2p_streams:register_acceptor(<<"file">>, self()),
        _ = spawn(New, Write),
        Read(0)
    end),
    ?assertEqual({3_000_000, {reset, 16#FFFFFFFF}}, Result).

%% The streams compete for their windows. A notice would end the stream of a released node.
both_versions_exchange_half_closed_streams(Config) ->
    [Old, New] = start_pair(Config),
    Count = fun Count(Stream, Bytes) ->
        case barrel_p2p_streams:recv(Stream, 0, ?WAIT_MS) of
            {ok, Data} -> Count(Stream, Bytes + byte_size(Data));
            {error, fin} -> Bytes
        end
    end,
    Serve = fun Serve() ->
        receive
            {barrel_p2p_stream, In, {opened, _, _}} ->
                _ = spawn(fun() -> barrel_p2p_streams:send(In, <<(Count(In, 0)):32>>, fin) end),
                Serve()
        end
    end,
    Accept = fun() -> barrel_p2p_streams:register_acceptor(<<"file">>, spawn(Serve), #{active => false}) end,
    Upload = fun(Peer) ->
        {ok, Out} = barrel_p2p_streams:open(<<"file">>, Peer, #{active => false}),
        ok = barrel_p2p_streams:send(Out, lists:duplicate(200, binary:copy(<<7>>, 100_000)), fin),
        barrel_p2p_streams:recv(Out, 4, ?WAIT_MS)
    end,
    lists:foreach(
        fun({From, To}) ->
            ok = cluster:run(To, Accept),
            Uploads = lists:duplicate(20, fun() -> cluster:run(From, Upload, [To]) end),
            ?assertEqual([{ok, <<20_000_000:32>>}], lists:usort(cluster:parallel(Uploads)))
        end,
        [{Old, New}, {New, Old}]
    ).

%% Each part runs in both directions.
both_versions_share_groups_leaders_partitions_and_reminders(Config) ->
    [Old, New] = Nodes = start_pair(Config),
    AwaitAll = fun(Read, Expected) -> [cluster:await_equal(Node, Read, Expected, ?WAIT_MS) || Node <- Nodes] end,
    AwaitMessage = fun(Pid, Matches) ->
        cluster:await(node(Pid), fun() -> lists:any(Matches, element(2, process_info(Pid, messages))) end, ?WAIT_MS)
    end,
    [OnOld, OnNew] = Pids = [cluster:call(Node, erlang, spawn, [timer, sleep, [infinity]]) || Node <- Nodes],
    Directions = [{Old, OnNew}, {New, OnOld}],
    %% groups
    _ = [{ok, _} = cluster:call(Node, barrel_p2p_pg, start, [pg]) || Node <- Nodes],
    _ = [ok = cluster:call(node(Pid), barrel_p2p_pg, join, [group, Pid]) || Pid <- Pids],
    AwaitAll(fun() -> lists:sort([node(Pid) || Pid <- barrel_p2p_pg:get_members(group)]) end, lists:sort(Nodes)),
    _ = [
        begin
            ok = cluster:call(From, barrel_p2p_pg, publish, [pg, group, {From, Via}, #{via => Via}]),
            AwaitMessage(Pid, fun(Message) -> Message =:= {From, Via} end)
        end
     || {From, Pid} <- Directions, Via <- [direct, tree]
    ],
    %% placement
    AwaitAll(fun() -> lists:sort(maps:get(participants, barrel_p2p_shard:info())) end, lists:sort(Nodes)),
    Keys = lists:seq(1, 1000),
    AwaitAll(fun() -> lists:all(fun(Key) -> barrel_p2p:is_owner(Key) =:= (barrel_p2p:place(Key) =:= node()) end, Keys) end, true),
    Places = fun() -> [{barrel_p2p:place(Key), Key} || Key <- Keys] end,
    AwaitAll(Places, cluster:run(Old, Places)),
    %% reminders, which each node sets for the other one
    _ = [ok = cluster:call(node(Pid), barrel_p2p, subscribe_reminders, [Pid]) || Pid <- Pids],
    _ = [
        begin
            Key = proplists:get_value(node(Pid), cluster:run(From, Places)),
            ok = cluster:call(From, barrel_p2p, remind_after, [Key, 0, From]),
            AwaitMessage(Pid, fun({barrel_p2p_reminder, K, Payload, _}) -> {K, Payload} =:= {Key, From}; (_) -> false end)
        end
     || {From, Pid} <- Directions
    ],
    AwaitAll(fun() -> barrel_p2p_reminder:list(1) end, []),
    %% leadership, for which the other version must grant a lease
    _ = [
        begin
            {Leader, _} = cluster:start_candidate(First, First, #{quorum => 2}),
            AwaitAll(fun() -> barrel_p2p:leader(First) end, {ok, First, Leader}),
            {ok, Fence} = cluster:call(First, barrel_p2p, fence, [First]),
            {Successor, _} = cluster:start_candidate(Second, First, #{quorum => 2}),
            ok = cluster:call(First, barrel_p2p, resign, [First]),
            AwaitAll(fun() -> barrel_p2p:leader(First) end, {ok, Second, Successor}),
            ?assertMatch({ok, Next} when Next > Fence, cluster:call(Second, barrel_p2p, fence, [First]))
        end
     || {First, Second} <- [{Old, New}, {New, Old}]
    ],
    ?assertEqual([], [Event || Node <- Nodes, #{level := error} = Event <- cluster:logs(Node)]).

jobs_share_a_queue_with_a_released_worker(Config) ->
    [Old, New] = Nodes = start_pair(Config),
    Journal = filename:join(?config(priv_dir, Config), "jobs"),
    Work = fun Work() ->
        receive
            {barrel_p2p_reminder, Key, Payload, Fence} ->
                ok = journal_job(Key, Payload, #{}),
                ok = barrel_p2p:ack_reminder(Key, Fence),
                Work()
        end
    end,
    Worker = cluster:call(Old, erlang, spawn, [Work]),
    ok = cluster:call(Old, barrel_p2p, subscribe_reminders, [Worker, #{queue => jobs}]),
    Child = barrel_p2p_queue:child_spec(#{queue => jobs, run => {?MODULE, journal_job}}),
    {ok, _} = cluster:call(New, supervisor, start_child, [kernel_safe_sup, Child]),
    Keys = lists:seq(1, 100),
    Ring = {barrel_p2p_queue, jobs},
    IsSettled = fun() ->
        Owned = [Key || Key <- Keys, barrel_p2p_shard:is_owner(Ring, Key)],
        Placed = [Key || Key <- Keys, barrel_p2p_shard:place(Ring, Key) =:= node()],
        Owned =:= Placed andalso Owned =/= [] andalso Owned =/= Keys
    end,
    _ = [cluster:await(Node, IsSettled, ?WAIT_MS) || Node <- Nodes],
    {OfOld, OfNew} = lists:split(50, Keys),
    _ = [ok = cluster:call(Old, barrel_p2p, remind, [Key, 0, Journal, #{queue => jobs}]) || Key <- OfOld],
    _ = [ok = cluster:call(New, barrel_p2p_queue, add, [jobs, Key, Journal]) || Key <- OfNew],
    _ = [cluster:await_equal(Node, fun() -> barrel_p2p_reminder:list(1) end, [], ?WAIT_MS) || Node <- Nodes],
    Expected = [{Key, cluster:call(New, barrel_p2p_shard, place, [Ring, Key])} || Key <- Keys],
    cluster:await_equal(New, fun() -> lists:sort(coordination_node:read_journal(Journal)) end, Expected, ?WAIT_MS).

journal_job(Key, Journal, _Info) ->
    coordination_node:append(Journal, {Key, node()}).

each_version_retries_a_job_that_the_other_has_set_aside(Config) ->
    [Old, New] = start_pair(Config),
    fail_and_retry_job(first, Old, New),
    fail_and_retry_job(second, New, Old).

fail_and_retry_job(Queue, Failing, Other) ->
    ok = compat_callbacks:start_worker(Failing, Queue, #{max_attempts => 2, backoff => {1, 1}}),
    ok = cluster:call(Other, barrel_p2p_queue, add, [Queue, bad, {fails_on, Failing}]),
    SetAside = fun() ->
        Jobs = barrel_p2p_reminder:list_set_aside(Queue, 9),
        [{Key, Count} || #{key := Key, attempts := Count} <- Jobs]
    end,
    cluster:await_equal(Other, SetAside, [{bad, 2}], ?WAIT_MS),
    Worker = {barrel_p2p_queue, Queue},
    ok = cluster:call(Failing, supervisor, terminate_child, [kernel_safe_sup, Worker]),
    ok = compat_callbacks:start_worker(Other, Queue, #{}),
    ok = cluster:call(Other, barrel_p2p_reminder, retry, [Queue, bad]),
    cluster:await_equal(Failing, {barrel_p2p_reminder, get, [Queue, bad]}, not_found, ?WAIT_MS).

%% The released node has provisional states, because one of its contacts never answers.
provisional_states_of_a_released_founder_continue(Config) ->
    Old = founders_SUITE:start(Config, a, ['absent@127.0.0.1'], compat_nodes:previous()),
    ok = founders_SUITE:write_old(Old),
    New = founders_SUITE:start(Config, c, [Old]),
    Keys = lists:seq(1, 20),
    Add = fun(Node) -> cluster:run(Node, fun() -> lists:usort([founders_SUITE:call(map, Key, add) || Key <- Keys]) end) end,
    ?assertEqual([1], Add(Old)),
    ?assertMatch({ok, _}, cluster:call(Old, barrel_p2p, drain, [#{timeout => ?WAIT_MS}])),
    ?assertEqual([2], Add(New)),
    ok = cluster:stop(Old, init_stop),
    Old = founders_SUITE:start(Config, a, [New, 'absent@127.0.0.1'], compat_nodes:previous()),
    ?assertEqual([3], Add(Old)),
    ?assertMatch({ok, _}, cluster:call(New, barrel_p2p, drain, [#{timeout => ?WAIT_MS}])),
    ?assertEqual([4], Add(Old)),
    ?assertEqual(old, cluster:call(Old, founders_SUITE, call, [map, both, get])),
    ?assertEqual({ok, []}, cluster:call(New, barrel_p2p_entity, losses, [map])).

%% Each version takes its partitions only after the other one has published their release in a block.
both_versions_share_a_ring_with_several_blocks(Config) ->
    Size = 600,
    Env = #{env => [{ring_size, Size}]},
    Old = cluster:start(?config(cluster, Config), old, maps:merge(compat_nodes:previous(), Env)),
    New = start_member(Config, new, maps:merge(compat_nodes:new(), Env), Old),
    Late = start_member(Config, late, maps:merge(compat_nodes:previous(), Env), New),
    Nodes = lists:sort([Old, New, Late]),
    compat_nodes:await_placement(Nodes),
    IsSettled = fun() ->
        OwnsItsKey = fun(Key) -> barrel_p2p:is_owner(Key) =:= (barrel_p2p:place(Key) =:= node()) end,
        lists:all(OwnsItsKey, lists:seq(1, 10 * Size))
    end,
    lists:foreach(fun(Node) -> cluster:await(Node, IsSettled, ?WAIT_MS) end, Nodes),
    Forced = [cluster:call(Node, barrel_p2p_coordination, counts, []) || Node <- Nodes],
    ?assertEqual([0, 0, 0], [map_get(forced_partitions, Counts) || Counts <- Forced]).

a_newcomer_yields_to_a_released_node(Config) ->
    Old = founders_SUITE:start(Config, a, [], compat_nodes:previous()),
    New = founders_SUITE:meet_newcomer(Config, Old),
    cluster:await_log(New, cluster:has_text(["is lost"]), ?WAIT_MS).

entities_do_not_take_the_map_of_released_ones_with_another_name(Config) ->
    [Old, New] = start_pair(Config),
    ok = compat_callbacks:start_entities(Old, carts, {map, cart_states}),
    _ = cluster:call(New, barrel_p2p_entity, call, [carts, 1, {add, tea}, ?WAIT_MS]),
    ok = compat_callbacks:start_entities(New, renamed, {map, cart_states}),
    cluster:await_equal(New, fun barrel_p2p:ready/0, {error, [{failing, [renamed]}]}, ?WAIT_MS),
    ok = cluster:stop(Old, sigkill),
    ?assertEqual([tea], cluster:call(New, barrel_p2p_entity, call, [renamed, 1, items, ?WAIT_MS])).

entities_of_a_killed_node_continue_on_the_other_version(Config) ->
    [Old, New] = start_pair(Config),
    Start = fun(Node) -> compat_callbacks:start_entities(Node, carts, {map, cart_states}) end,
    lists:foreach(Start, [Old, New]),
    fill_entities_and_kill(Old, New, lists:seq(1, 30)),
    SecondOld = start_member(Config, second, compat_nodes:previous(), New),
    ok = Start(SecondOld),
    fill_entities_and_kill(New, SecondOld, lists:seq(31, 60)).

fill_entities_and_kill(Killed, Survivor, Keys) ->
    CallAll = fun(Request) -> [barrel_p2p_entity:call(carts, K, Request, ?WAIT_MS) || K <- Keys] end,
    Holders = fun() ->
        _ = CallAll(items),
        Pids = [barrel_p2p_entity:whereis(carts, Key) || Key <- Keys],
        lists:usort([node(Pid) || Pid <- Pids, is_pid(Pid)])
    end,
    cluster:await_equal(Survivor, Holders, lists:sort([Killed, Survivor]), ?WAIT_MS),
    _ = [cluster:run(Node, CallAll, [{add, Node}]) || Node <- [Killed, Survivor]],
    ok = cluster:stop(Killed, sigkill),
    %% a call that is sent before the node is known to be down exits with `nodedown'
    compat_nodes:await_members([Survivor]),
    ?assertEqual([[Survivor, Killed] || _ <- Keys], cluster:run(Survivor, CallAll, [items])).

%% The suspect timeout is longer than the wait, so only the two witnesses can end the suspicion.
a_released_node_loses_the_names_of_a_killed_node_early(Config) ->
    Env = #{env => [{suspect_timeout_ms, 2 * ?WAIT_MS}]},
    Old = cluster:start(?config(cluster, Config), old, maps:merge(compat_nodes:previous(), Env)),
    [A, B, Killed] = [start_member(Config, Name, maps:merge(compat_nodes:new(), Env), Old) || Name <- [a, b, killed]],
    cluster:await_equal(Killed, fun() -> lists:sort(barrel_p2p:active_view()) end, [A, B, Old], ?WAIT_MS),
    ?assertEqual(1, register_names(Killed, 1, 1)),
    _ = [await_names(Node, 1) || Node <- [A, B, Old]],
    cluster:stop(Killed, sigkill),
    _ = [await_names(Node, 0) || Node <- [A, B, Old]],
    compat_nodes:await_members([A, B, Old]),
    ?assertEqual([], [Event || Event <- cluster:logs(Old), (cluster:has_text(["does not keep to the protocol"]))(Event)]).

%%%===================================================================
%%% Internal
%%%===================================================================

start_member(Config, Name, Options, Contact) ->
    Node = cluster:start(?config(cluster, Config), Name, Options),
    ok = cluster:call(Node, barrel_p2p, join, [Contact, #{await => ?WAIT_MS}]),
    Node.

%% Returns how many of the names were accepted.
register_names(Node, First, Last) ->
    cluster:run(Node, fun() -> length([N || N <- lists:seq(First, Last), barrel_p2p:register_service(N, whereis(init), #{}) =:= ok]) end).

await_names(Node, Count) ->
    cluster:await_equal(Node, fun() -> maps:get(names, barrel_p2p_services:stats()) end, Count, ?WAIT_MS).

%% Starts a released and a current member that have a channel and the map `shared'.
start_pair(Config) ->
    [Old, New] = Nodes = [cluster:start(?config(cluster, Config), Name, Options) || {Name, Options} <- [{old, compat_nodes:previous()}, {new, compat_nodes:new()}]],
    ok = cluster:call(New, barrel_p2p, join, [Old, #{await => ?WAIT_MS}]),
    compat_nodes:await_members(Nodes),
    ok = cluster:connect(Old, New),
    _ = [{ok, _} = cluster:call(Node, barrel_p2p, new_map, [shared]) || Node <- Nodes],
    Nodes.

%% All messages have arrived in order over one channel, and gossip flows in both directions.
assert_delivered(From, To, Receiver, Count) ->
    Received = cluster:call(From, compat_traffic, stop_receiver, [Receiver]),
    ?assertEqual([], [Event || Node <- [From, To], {nodedown, _, _} = Event <- cluster:events(Node)]),
    ?assertEqual({in_order, Count}, Received),
    Marker = make_ref(),
    _ = [ok = cluster:call(Node, barrel_p2p, map_put, [shared, Node, Marker]) || Node <- [From, To]],
    _ = [cluster:await_equal(Node, {barrel_p2p, map_get, [shared, Writer]}, {ok, Marker}, ?WAIT_MS) || {Node, Writer} <- [{From, To}, {To, From}]],
    ok.

%% Returns the highest resident memory of a node until the monitored process has ended.
await_peak(Node, Monitor, Peak) ->
    Sample = resident(Node),
    receive
        {'DOWN', Monitor, process, _, Reason} -> normal = Reason, Peak
    after 100 -> await_peak(Node, Monitor, max(Peak, Sample))
    end.

%% In bytes. Read from outside, because the node may be blocked.
resident(Node) ->
    1024 * list_to_integer(string:trim(test_os:command(["ps", "-o", "rss=", "-p", cluster:os_pid(Node)]))).

await_keys(Node, Keys) ->
    Expected = lists:sort(Keys),
    cluster:await(Node, fun() -> lists:sort(barrel_p2p:map_keys(shared)) =:= Expected end, ?WAIT_MS).
