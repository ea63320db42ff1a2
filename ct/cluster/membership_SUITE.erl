%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Joining, leaving and the membership events, in clusters of a few nodes.
-module(membership_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    a_join_is_reported_on_both_sides/1,
    the_state_of_the_contact_is_visible_when_join_returns/1,
    a_subscriber_is_notified_once_and_removed_when_it_dies/1,
    a_restarted_gossip_node_reports_only_changes/1,
    a_node_that_left_refuses_joins_and_can_rejoin/1,
    a_node_that_stops_leaves_gracefully/1,
    a_contact_finds_its_neighbours_after_a_restart/1,
    a_contact_killed_right_after_a_join_finds_its_neighbours/1,
    the_smallest_active_view_holds_a_cluster_together/1,
    an_application_that_stops_leaves_and_joins_when_it_starts/1,
    one_contact_of_several_is_enough/1,
    a_contact_that_comes_up_later_is_found/1,
    a_contact_is_given_with_its_address/1,
    an_impossible_join_is_refused_at_once/1,
    a_failed_join_reports_its_cause/1,
    an_awaited_join_outlives_an_older_dial/1,
    a_partition_affects_only_the_listed_nodes/1,
    a_full_directory_is_a_finding/1,
    a_node_is_added_to_a_cluster/1,
    a_cluster_ends_with_its_owner/1,
    everything_works_beside_tcp_distribution/1
]).
%% On the nodes
-export([recorder/0, is_subscribed/0, has_neighbours/1, recorded/2, subscribe_twice/0, dead_subscriber/0]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        a_join_is_reported_on_both_sides,
        the_state_of_the_contact_is_visible_when_join_returns,
        a_subscriber_is_notified_once_and_removed_when_it_dies,
        a_restarted_gossip_node_reports_only_changes,
        a_node_that_left_refuses_joins_and_can_rejoin,
        a_node_that_stops_leaves_gracefully,
        a_contact_finds_its_neighbours_after_a_restart,
        a_contact_killed_right_after_a_join_finds_its_neighbours,
        the_smallest_active_view_holds_a_cluster_together,
        an_application_that_stops_leaves_and_joins_when_it_starts,
        one_contact_of_several_is_enough,
        a_contact_that_comes_up_later_is_found,
        a_contact_is_given_with_its_address,
        an_impossible_join_is_refused_at_once,
        a_failed_join_reports_its_cause,
        an_awaited_join_outlives_an_older_dial,
        a_partition_affects_only_the_listed_nodes,
        a_full_directory_is_a_finding,
        a_node_is_added_to_a_cluster,
        a_cluster_ends_with_its_owner,
        everything_works_beside_tcp_distribution
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

a_join_is_reported_on_both_sides(Config) ->
    {A, B} = pair(Config),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    [
        begin
            await_event(Node, joined),
            await_event(Node, {peer_up, Other}),
            await_event(Node, {node_up, Other}),
            ?assertEqual([Other], cluster:call(Node, barrel_p2p, active_view, [])),
            ?assertEqual(lists:sort([A, B]), cluster:call(Node, barrel_p2p, members, []))
        end
     || {Node, Other} <- [{A, B}, {B, A}]
    ],
    %% joining again succeeds
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    ok = cluster:kill(B),
    await_event(A, {peer_down, B, nodedown}),
    await_event(A, {node_down, B, unreachable}),
    ?assertEqual([A], cluster:call(A, barrel_p2p, members, [])).

a_full_directory_is_a_finding(Config) ->
    A = start(?config(cluster, Config), a, []),
    B = start(?config(cluster, Config), b, [{max_members, 1}]),
    ok = cluster:call(B, barrel_p2p, join, [A]),
    true = cluster:await(B, fun() -> barrel_p2p_doctor_refusals:facts() =/= [] end, ?WAIT_MS),
    Facts = cluster:call(B, barrel_p2p_doctor_refusals, facts, []),
    ?assertMatch([#{id := directory_full}], barrel_p2p_doctor_refusals:findings(Facts)).

the_state_of_the_contact_is_visible_when_join_returns(Config) ->
    {A, B} = pair(Config),
    C = start(?config(cluster, Config), c, []),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    _ = [ok = cluster:call(Node, barrel_p2p, register_service, [{service, Node}, cluster:call(Node, erlang, whereis, [init]), #{}]) || Node <- [A, B]],
    [{ok, Other, _} = cluster:call(Node, barrel_p2p, whereis_service, [{service, Other}, #{retries => 100}]) || {Node, Other} <- [{A, B}, {B, A}]],
    JoinAndLook = fun(Contact) ->
        ok = barrel_p2p:join(Contact, #{await => ?WAIT_MS}),
        {barrel_p2p:members(), [element(2, barrel_p2p:whereis_service({service, Node})) || Node <- [A, B]]}
    end,
    [
        begin
            ?assertEqual({[A, B, C], [A, B]}, cluster:run(C, JoinAndLook, [Contact])),
            %% a contact that is a neighbour already
            ?assertEqual({[A, B, C], [A, B]}, cluster:run(C, JoinAndLook, [Contact])),
            ok = cluster:call(C, barrel_p2p, leave, []),
            await_members([A, B])
        end
     || _ <- lists:seq(1, 5), Contact <- [A, B]
    ].

a_subscriber_is_notified_once_and_removed_when_it_dies(Config) ->
    {A, B} = pair(Config),
    true = cluster:call(A, ?MODULE, dead_subscriber, []),
    Twice = cluster:call(A, ?MODULE, subscribe_twice, []),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    await_event(A, {node_up, B}),
    await_event(A, joined),
    ok = cluster:call(A, barrel_p2p, leave, []),
    await_event(A, left),
    ok = cluster:call(A, barrel_p2p, unsubscribe, [Twice]),
    ok = cluster:call(A, barrel_p2p, unsubscribe, [Twice]),
    {messages, Messages} = cluster:call(A, erlang, process_info, [Twice, messages]),
    ?assertEqual([{barrel_p2p_event, joined}], [M || {_, joined} = M <- Messages]),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    await_event(A, joined),
    ?assertEqual({messages, Messages}, cluster:call(A, erlang, process_info, [Twice, messages])).

a_restarted_gossip_node_reports_only_changes(Config) ->
    {A, B} = pair(Config),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    await_event(A, {node_up, B}),
    await_event(A, {peer_up, B}),
    await_event(A, joined),
    Subscriber = cluster:run(A, fun() ->
        Listening = spawn(fun() -> receive after infinity -> ok end end),
        ok = barrel_p2p:subscribe(Listening),
        Listening
    end),
    ok = cluster:call(A, barrel_p2p_endpoint, renew, []),
    %% the node rejoins and finds the same members, so `joined' is the only event
    Mailbox = {erlang, process_info, [Subscriber, messages]},
    cluster:await_equal(A, Mailbox, {messages, [{barrel_p2p_event, joined}]}, ?WAIT_MS),
    await_members([A, B]),
    ?assertEqual({messages, [{barrel_p2p_event, joined}]}, cluster:call(A, erlang, process_info, [Subscriber, messages])),
    ok = cluster:signal(B, "STOP"),
    ok = cluster:call(A, barrel_p2p_endpoint, renew, []),
    cluster:await(A, {erlang, '=:=', [[A], {barrel_p2p, members, []}]}, ?WAIT_MS),
    %% trigger the timeout that otherwise fires after 30 seconds
    Timer = test_state:get(barrel_p2p_dispatcher, unconfirmed, cluster:call(A, sys, get_state, [barrel_p2p_gossip])),
    _ = cluster:run(A, fun() -> barrel_p2p_gossip ! {timeout, Timer, unconfirmed} end),
    await_event(A, {peer_down, B, nodedown}),
    await_event(A, {node_down, B, unreachable}),
    ok = cluster:signal(B, "CONT").

a_node_that_left_refuses_joins_and_can_rejoin(Config) ->
    {A, B} = pair(Config),
    ok = cluster:connect(A, B),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    await_event(B, {node_up, A}),
    ok = cluster:call(A, barrel_p2p, leave, []),
    await_event(A, left),
    await_event(A, {peer_down, B, graceful}),
    await_event(B, {peer_down, A, graceful}),
    await_event(B, {node_down, A, left}),
    ?assertEqual([B], cluster:call(B, barrel_p2p, members, [])),
    await_event(A, {node_down, B, unreachable}),
    ?assertEqual([A], cluster:call(A, barrel_p2p, members, [])),
    ?assertEqual({error, not_found}, cluster:call(A, barrel_p2p, member_info, [B])),
    %% the distribution channel is unaffected
    ?assertEqual([B], cluster:call(A, erlang, nodes, [])),
    %% leaving again is not an error
    ok = cluster:call(A, barrel_p2p, leave, []),
    %% a node that left does not accept joins
    ?assertEqual({error, left}, cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}])),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    await_event(B, {node_up, A}),
    await_event(A, {node_up, B}),
    await_members([A, B]).

a_node_that_stops_leaves_gracefully(Config) ->
    {A, B} = pair(Config),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    await_event(A, {node_up, B}),
    ok = cluster:stop(B, init_stop),
    await_event(A, {peer_down, B, graceful}),
    await_event(A, {node_down, B, left}).

a_contact_finds_its_neighbours_after_a_restart(Config) ->
    {A, B} = pair(Config),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    await_event(A, {node_up, B}),
    ok = cluster:stop(A, init_stop),
    await_event(B, {node_down, A, left}),
    A = cluster:restart(?config(cluster, Config), A),
    {ok, _} = cluster:call(A, application, ensure_all_started, [barrel_p2p]),
    await_members([A, B]).

%% A killed node cannot save its neighbours at exit.
a_contact_killed_right_after_a_join_finds_its_neighbours(Config) ->
    {A, B} = pair(Config),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    await_event(A, {node_up, B}),
    ok = cluster:stop(A, sigkill),
    await_event(B, {node_down, A, unreachable}),
    A = cluster:restart(?config(cluster, Config), A),
    {ok, _} = cluster:call(A, application, ensure_all_started, [barrel_p2p]),
    await_members([A, B]).

the_smallest_active_view_holds_a_cluster_together(Config) ->
    [A | Others] = All = [start(?config(cluster, Config), Name, [{active_size, 1}]) || Name <- [a, b, c, d]],
    [ok = cluster:call(N, barrel_p2p, join, [A, #{await => ?WAIT_MS}]) || N <- Others],
    await_members(All),
    [?assert(cluster:await(N, {?MODULE, has_neighbours, [3]}, ?WAIT_MS), N) || N <- All].

an_application_that_stops_leaves_and_joins_when_it_starts(Config) ->
    {A, B} = pair(Config, [{contact_nodes, ['a@127.0.0.1']}]),
    await_members([A, B]),
    ok = cluster:call(B, application, stop, [barrel_p2p]),
    await_event(A, {node_down, B, left}),
    {ok, _} = cluster:call(B, application, ensure_all_started, [barrel_p2p]),
    await_members([A, B]).

one_contact_of_several_is_enough(Config) ->
    {A, B} = pair(Config),
    Absent = 'absent@127.0.0.1',
    ?assertEqual(ok, cluster:call(A, barrel_p2p, join, [[Absent, B], #{await => ?WAIT_MS}])),
    await_members([A, B]).

%% The contact is found again after it restarts.
a_contact_that_comes_up_later_is_found(Config) ->
    Nodes = ?config(cluster, Config),
    A = start(Nodes, a, [{contact_nodes, ['b@127.0.0.1']}, {contact_retry_ms, 200}]),
    _ = await_event(A, {join_failed, 'b@127.0.0.1', '_'}),
    B = start(Nodes, b, []),
    await_event(A, joined),
    await_members([A, B]),
    ok = cluster:kill(B),
    await_event(A, {node_down, B, unreachable}),
    B = cluster:restart(Nodes, B, #{start_app => true}),
    await_event(A, {node_up, B}),
    await_members([A, B]).

a_contact_is_given_with_its_address(Config) ->
    {A, B} = pair(Config, [{discovery_backends, [barrel_p2p_discovery_static]}]),
    {ok, Port} = cluster:call(B, barrel_p2p_dist, listen_port, []),
    ?assertMatch({error, _}, cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}])),
    ok = cluster:call(A, barrel_p2p, join, [{B, {"127.0.0.1", Port}}, #{await => ?WAIT_MS}]),
    await_members([A, B]).

an_impossible_join_is_refused_at_once(Config) ->
    Nodes = ?config(cluster, Config),
    Nameless = cluster:start(Nodes, x, #{nameless => true, start_app => true}),
    ?assertEqual({error, not_distributed}, cluster:call(Nameless, barrel_p2p, join, ['b@127.0.0.1'])),
    ?assertEqual({error, not_distributed}, cluster:call(Nameless, barrel_p2p, join, ['b@127.0.0.1', #{await => ?WAIT_MS}])),
    ?assertEqual(ok, cluster:call(Nameless, barrel_p2p, leave, [])),
    Client = cluster:start(Nodes, c, #{longnames => true, listen => false, start_app => true}),
    ?assertEqual({error, not_listening}, cluster:call(Client, barrel_p2p, join, ['b@127.0.0.1'])),
    A = start(Nodes, a, []),
    ?assertEqual({error, cannot_join_self}, cluster:call(A, barrel_p2p, join, [A])),
    ?assertEqual({error, no_contact}, cluster:call(A, barrel_p2p, join, [[], #{await => ?WAIT_MS}])).

a_failed_join_reports_its_cause(Config) ->
    Nodes = ?config(cluster, Config),
    A = start(Nodes, a, [{contact_retry_ms, 60000}]),
    Join = fun(Contact) -> cluster:call(A, barrel_p2p, join, [Contact, #{await => ?WAIT_MS}]) end,
    %% the name does not resolve
    ?assertEqual({error, no_address}, Join('absent@127.0.0.1')),
    await_event(A, {join_failed, 'absent@127.0.0.1', no_address}),
    %% the port is closed
    Closed = {{127, 0, 0, 1}, cluster:free_port()},
    ?assertEqual({error, {connect, {econnrefused, Closed}}}, Join({'gone@127.0.0.1', Closed})),
    %% the contact belongs to another cluster
    B = cluster:start(Nodes, b, #{longnames => true, start_app => true, env => [{cluster_secret, <<"the secret of another cluster">>}]}),
    ?assertMatch({error, {auth, _}}, Join(B)),
    %% each failure is logged with a cause and a remedy
    [
        begin
            #{msg := {report, Report}} = cluster:await_log(A, fun(Event) -> is_report_of(Event, Contact) end, ?WAIT_MS),
            ?assertMatch(#{cause := <<_, _/binary>>, remedy := <<_, _/binary>>}, Report)
        end
     || Contact <- ['absent@127.0.0.1', 'gone@127.0.0.1', B]
    ],
    %% the contact never answers
    {ok, Silent} = gen_udp:open(0, [{ip, {127, 0, 0, 1}}]),
    {ok, Address} = inet:sockname(Silent),
    ?assertEqual({error, timeout}, cluster:call(A, barrel_p2p, join, [{'slow@127.0.0.1', Address}, #{await => 0}])),
    %% a join with another address does not inherit the failure of that dial
    receive {udp, Silent, _, _, _} -> ok after ?WAIT_MS -> error(not_dialled) end,
    ?assertEqual({error, {connect, {econnrefused, Closed}}}, Join({'slow@127.0.0.1', Closed})),
    ok = gen_udp:close(Silent).

%% The older dial gets no answer, as in a netsplit that has healed since.
an_awaited_join_outlives_an_older_dial(Config) ->
    {A, B} = pair(Config, [{contact_retry_ms, 60000}]),
    {ok, Silent} = gen_udp:open(0, [{ip, {127, 0, 0, 1}}, {active, false}]),
    {ok, Address} = inet:sockname(Silent),
    Backends = [{barrel_p2p_discovery_static, #{nodes => [{B, Address}]}}],
    ok = cluster:call(A, application, set_env, [barrel_p2p, discovery_backends, Backends]),
    ok = cluster:call(A, barrel_p2p, join, [B]),
    {ok, _} = gen_udp:recv(Silent, 0, ?WAIT_MS),
    ok = cluster:call(A, application, unset_env, [barrel_p2p, discovery_backends]),
    ?assertEqual(ok, cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}])),
    ok = gen_udp:close(Silent).

a_partition_affects_only_the_listed_nodes(Config) ->
    Dir = filename:join(?config(priv_dir, Config), "cut"),
    {ok, Cluster} = barrel_p2p_test_cluster:start(3, #{dir => Dir, env => settings(Config)}),
    [A, B, C] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Call = fun(Node, F, Args) -> barrel_p2p_test_cluster:call(Cluster, Node, F, Args) end,
    ok = barrel_p2p_test_cluster:partition(Cluster, [[A], [B]]),
    %% C reaches both and confirms that they are alive, so neither is declared down
    ?assertEqual(pong, Call(A, fun net_adm:ping/1, [C])),
    ?assertEqual(pang, Call(A, fun net_adm:ping/1, [B])),
    ok = barrel_p2p_test_cluster:partition(Cluster, [[A, B], [C]]),
    ok = barrel_p2p_test_cluster:await_members(Cluster, [A, B], ?WAIT_MS),
    %% a restarted node stays in its partition
    ok = barrel_p2p_test_cluster:restart_node(Cluster, A),
    ok = barrel_p2p_test_cluster:await_members(Cluster, [A, B], ?WAIT_MS),
    ok = barrel_p2p_test_cluster:await_members(Cluster, [C], ?WAIT_MS),
    ok = barrel_p2p_test_cluster:heal(Cluster),
    ok = barrel_p2p_test_cluster:await_members(Cluster, Nodes, ?WAIT_MS),
    ok = barrel_p2p_test_cluster:stop_node(Cluster, B),
    ?assertEqual([A, C], barrel_p2p_test_cluster:running(Cluster)),
    ok = barrel_p2p_test_cluster:await_members(Cluster, ?WAIT_MS),
    ?assertError({not_running, B}, Call(B, fun erlang:node/0, [])),
    ok = barrel_p2p_test_cluster:stop(Cluster).

%% The new node gets the next name, even if an earlier node is stopped, and can be restarted.
a_node_is_added_to_a_cluster(Config) ->
    Dir = filename:join(?config(priv_dir, Config), "added"),
    {ok, Cluster} = barrel_p2p_test_cluster:start(2, #{dir => Dir, env => settings(Config)}),
    [A, B] = barrel_p2p_test_cluster:nodes(Cluster),
    ok = barrel_p2p_test_cluster:stop_node(Cluster, B),
    {ok, 'node03@127.0.0.1' = C} = barrel_p2p_test_cluster:add_node(Cluster),
    ?assertEqual([A, B, C], barrel_p2p_test_cluster:nodes(Cluster)),
    ?assertEqual([A, C], barrel_p2p_test_cluster:running(Cluster)),
    ok = barrel_p2p_test_cluster:await_members(Cluster, ?WAIT_MS),
    ok = barrel_p2p_test_cluster:restart_node(Cluster, [B, C]),
    ok = barrel_p2p_test_cluster:await_members(Cluster, [A, B, C], ?WAIT_MS),
    ok = barrel_p2p_test_cluster:stop(Cluster).

a_cluster_ends_with_its_owner(_Config) ->
    {Owner, Monitor} = spawn_monitor(fun() -> exit({started, barrel_p2p_test_cluster:start(2)}) end),
    {ok, Cluster} =
        receive
            {'DOWN', Monitor, process, Owner, {started, Started}} -> Started
        end,
    {Server, _} = Cluster,
    Gone = erlang:monitor(process, Server),
    %% like a test that cleans up after the owner has exited
    ok = barrel_p2p_test_cluster:stop(Cluster),
    receive
        {'DOWN', Gone, process, Server, _} -> ok
    end,
    ok = barrel_p2p_test_cluster:stop(Cluster).

%% The distribution uses TCP; membership still uses the endpoint.
everything_works_beside_tcp_distribution(Config) ->
    Dir = filename:join(?config(priv_dir, Config), "tcp"),
    Ports = ["-kernel" | lists:append([[atom_to_list(Key), integer_to_list(Port)] || {Key, Port} <- cluster:tcp_ports()])],
    {ok, Cluster} = barrel_p2p_test_cluster:start(3, #{dir => Dir, carrier => inet_tcp, args => Ports, env => settings(Config)}),
    [A, B, C] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Call = fun(Node, F, Args) -> barrel_p2p_test_cluster:call(Cluster, Node, F, Args) end,
    ?assertEqual(pong, Call(A, fun net_adm:ping/1, [B])),
    ok = barrel_p2p_test_cluster:kill_node(Cluster, C),
    ok = barrel_p2p_test_cluster:await_members(Cluster, [A, B], ?WAIT_MS),
    ok = barrel_p2p_test_cluster:restart_node(Cluster, C),
    ok = barrel_p2p_test_cluster:await_members(Cluster, Nodes, ?WAIT_MS),
    ok = Call(B, fun barrel_p2p:leave/0, []),
    ok = barrel_p2p_test_cluster:await_members(Cluster, [A, C], ?WAIT_MS),
    ok = barrel_p2p_test_cluster:stop(Cluster).

%%%===================================================================
%%% Steps
%%%===================================================================

settings(Config) ->
    short_periods() ++ cluster:failure_timeouts(Config).

short_periods() ->
    [{probe_period_ms, 500}, {shuffle_period, 500}].

has_neighbours(Count) ->
    length(barrel_p2p:active_view()) =:= Count.

%% Starts two nodes that have not joined, each with an event recorder.
pair(Config) ->
    pair(Config, []).

pair(Config, Env) ->
    Nodes = ?config(cluster, Config),
    [A, B] = cluster:parallel([fun() -> start(Nodes, Name, Env) end || Name <- [a, b]]),
    {A, B}.

start(Nodes, Name, Env) ->
    Node = cluster:start(Nodes, Name, #{longnames => true, env => Env ++ [{listen_ip, {127, 0, 0, 1}} | short_periods()]}),
    true = cluster:call(Node, ?MODULE, recorder, []),
    {ok, _} = cluster:call(Node, application, ensure_all_started, [barrel_p2p]),
    true = cluster:await(Node, {?MODULE, is_subscribed, []}, ?WAIT_MS),
    Node.

await_event(Node, Pattern) ->
    case cluster:call(Node, ?MODULE, recorded, [Pattern, ?WAIT_MS]) of
        {ok, Event} -> Event;
        {late, Seen} -> error({missing_event, Node, Pattern, Seen})
    end.

await_members(Nodes) ->
    [
        ?assertEqual(ok, cluster:call(N, barrel_p2p_test_node, await, [{barrel_p2p_test_node, knows, [Nodes]}, ?WAIT_MS]))
     || N <- Nodes
    ].

is_report_of(#{msg := {report, #{what := <<"a contact was not joined">>, contact := Contact}}}, Contact) -> true;
is_report_of(_Event, _Contact) -> false.

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% Spawns a process that records all membership events. It subscribes as early as possible, and again after the
%% application restarts.
recorder() ->
    Pid = spawn(fun() -> record(subscribe(), []) end),
    register(?MODULE, Pid).

subscribe() ->
    case whereis(barrel_p2p_events) of
        undefined ->
            erlang:send_after(1, self(), subscribe),
            undefined;
        Pid ->
            Monitor = erlang:monitor(process, Pid),
            try barrel_p2p:subscribe() of
                ok -> Monitor
            catch
                exit:_ -> subscribe()
            end
    end.

record(Monitor, Events) ->
    receive
        subscribe ->
            record(subscribe(), Events);
        {'DOWN', Monitor, process, _, _} ->
            record(subscribe(), Events);
        {barrel_p2p_event, Event} ->
            record(Monitor, Events ++ [Event]);
        {take, From, Pattern} ->
            case lists:search(fun(Event) -> matches(Event, Pattern) end, Events) of
                {value, Event} ->
                    From ! {self(), {ok, Event}},
                    record(Monitor, lists:delete(Event, Events));
                false ->
                    From ! {self(), {none, Events}},
                    record(Monitor, Events)
            end
    end.

matches(Event, Pattern) when is_tuple(Event), tuple_size(Event) =:= tuple_size(Pattern) ->
    lists:all(fun({E, P}) -> P =:= '_' orelse E =:= P end, lists:zip(tuple_to_list(Event), tuple_to_list(Pattern)));
matches(Event, Pattern) ->
    Event =:= Pattern.

is_subscribed() ->
    is_subscriber(whereis(?MODULE)).

is_subscriber(Pid) ->
    lists:keymember(Pid, 1, barrel_p2p_subscribers:to_list(sys:get_state(barrel_p2p_events))).

recorded(Pattern, Ms) ->
    Recorder = whereis(?MODULE),
    Take = fun() ->
        Recorder ! {take, self(), Pattern},
        receive
            {Recorder, {ok, Event}} -> {ok, Event};
            {Recorder, {none, Events}} -> Events
        end
    end,
    cluster:poll(Take, Ms, 20).

subscribe_twice() ->
    Pid = spawn(fun() ->
        receive
            never -> ok
        end
    end),
    ok = barrel_p2p:subscribe(Pid),
    ok = barrel_p2p:subscribe(Pid),
    Pid.

dead_subscriber() ->
    {Pid, Monitor} = spawn_monitor(fun() -> ok = barrel_p2p:subscribe() end),
    receive
        {'DOWN', Monitor, process, Pid, normal} -> ok
    end,
    cluster:poll(fun() -> not is_subscriber(Pid) end, ?WAIT_MS, 10).
