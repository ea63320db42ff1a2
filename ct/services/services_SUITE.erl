%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Services between real nodes.
%%%
%%% On each node a process collects the service events. An await consumes the first matching event. To check that an
%%% event came only once, a case asserts that no event is left.
-module(services_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").
-include_lib("barrel_p2p/include/barrel_p2p.hrl").

-export([all/0, suite/0]).
-export([
    each_node_gets_each_event_once/1,
    the_exit_of_a_process_is_reported_on_all_nodes/1,
    services_of_a_killed_node_go_down_and_stay_gone/1,
    services_of_a_node_that_leaves_go_down/1,
    two_nodes_register_the_same_name/1,
    tags_reach_all_members_and_steer_lookups/1,
    via_names_work_across_nodes/1,
    any_term_is_a_name_everywhere/1,
    names_beyond_the_budget_of_atoms_stay_hidden/1,
    a_thousand_registrations_at_once/1,
    retries_wait_for_a_registration_in_transit/1,
    a_renamed_node_registers_its_services_again/1,
    services_survive_a_gossip_restart/1,
    an_unregistration_during_a_gossip_restart_takes_effect/1,
    an_expiring_exit_note_does_not_remove_a_new_registration/1,
    a_broadcast_comes_to_each_subscriber_once/1
]).
%% On the nodes
-export([collect/1, register_new_server/2, has_service_count/1, init/1, handle_call/3, handle_cast/2]).

%% Deadline for an event; generous for a loaded machine.
-define(WAIT_MS, 30000).
%% Time to detect a killed node: idle timeout, suspicion, a second, and three probes if no neighbour saw it.
-define(DEATH_MS, 90000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        each_node_gets_each_event_once,
        the_exit_of_a_process_is_reported_on_all_nodes,
        services_of_a_killed_node_go_down_and_stay_gone,
        services_of_a_node_that_leaves_go_down,
        two_nodes_register_the_same_name,
        tags_reach_all_members_and_steer_lookups,
        via_names_work_across_nodes,
        any_term_is_a_name_everywhere,
        names_beyond_the_budget_of_atoms_stay_hidden,
        a_thousand_registrations_at_once,
        retries_wait_for_a_registration_in_transit,
        a_renamed_node_registers_its_services_again,
        services_survive_a_gossip_restart,
        an_unregistration_during_a_gossip_restart_takes_effect,
        an_expiring_exit_note_does_not_remove_a_new_registration,
        a_broadcast_comes_to_each_subscriber_once
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

each_node_gets_each_event_once(Config) ->
    [A | _] = Nodes = start(Config, [a, b, c]),
    Pid = start_service(A, name, #{v => 1}),
    [await(N, {service_registered, name, A}) || N <- Nodes],
    [?assertEqual({ok, [entry(name, Pid, #{v => 1})]}, cluster:call(N, barrel_p2p, lookup, [name])) || N <- Nodes],
    ok = cluster:call(A, barrel_p2p, update_service, [name, #{v => 2}]),
    [await(N, {service_updated, name, A}) || N <- Nodes],
    [?assertEqual({ok, [entry(name, Pid, #{v => 2})]}, cluster:call(N, barrel_p2p, lookup, [name])) || N <- Nodes],
    ok = cluster:call(A, barrel_p2p, unregister_service, [name]),
    [await(N, {service_unregistered, name, A}) || N <- Nodes],
    [?assertEqual([], cluster:call(N, barrel_p2p, list_services, [])) || N <- Nodes],
    [?assertEqual([], unconsumed_events(N)) || N <- Nodes].

the_exit_of_a_process_is_reported_on_all_nodes(Config) ->
    [A, B, C] = Nodes = start(Config, [a, b, c]),
    [Mine, Other] = [start_service(A, Name, #{}) || Name <- [killed, failed]],
    [await(N, {service_registered, Name, A}) || N <- Nodes, Name <- [killed, failed]],
    true = cluster:call(A, erlang, exit, [Mine, kill]),
    true = cluster:call(A, erlang, exit, [Other, {bad, thing}]),
    %% only the local node sees an arbitrary exit reason
    [await(N, {service_down, killed, A, killed}) || N <- Nodes],
    await(A, {service_down, failed, A, {bad, thing}}),
    [await(N, {service_down, failed, A, died}) || N <- [B, C]],
    %% registering the name again is a new registration
    _ = start_service(A, failed, #{}),
    [await(N, {service_registered, failed, A}) || N <- Nodes],
    [?assertEqual([], unconsumed_events(N)) || N <- Nodes].

services_of_a_killed_node_go_down_and_stay_gone(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B, C] = Nodes = start(Config, [a, b, c]),
    Old = [{old, N} || N <- lists:seq(1, 20)],
    _ = [start_service(B, Name, #{}) || Name <- Old],
    [await(N, {service_registered, Name, B}) || N <- Nodes, Name <- Old],
    cluster:kill(B),
    [await(N, {service_down, Name, B, noconnection}, ?DEATH_MS) || N <- [A, C], Name <- Old],
    [?assertEqual([], cluster:call(N, barrel_p2p, list_services, [])) || N <- [A, C]],
    [?assertEqual({error, not_found}, cluster:call(N, barrel_p2p, whereis_service, [hd(Old)])) || N <- [A, C]],
    B = cluster:restart(Cluster, B),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    _ = start_service(B, new, #{}),
    [await(N, {service_registered, new, B}) || N <- [A, C]],
    [?assertEqual([new], cluster:call(N, barrel_p2p, list_services, [])) || N <- Nodes],
    [?assertEqual([], unconsumed_events(N)) || N <- [A, C]].

services_of_a_node_that_leaves_go_down(Config) ->
    [A, B, C] = start(Config, [a, b, c]),
    Pid = start_service(B, name, #{}),
    [await(N, {service_registered, name, B}) || N <- [A, B, C]],
    ok = cluster:call(B, barrel_p2p, leave, []),
    [await(N, {service_down, name, B, left}) || N <- [A, C]],
    ?assertEqual([Pid], cluster:call(B, barrel_p2p_services, pids, [name])),
    [?assertEqual([], unconsumed_events(N)) || N <- [A, B, C]].

two_nodes_register_the_same_name(Config) ->
    [A, B, C] = Nodes = start(Config, [a, b, c]),
    OfA = start_service(A, name, #{from => a}),
    OfB = start_service(B, name, #{from => b}),
    [await(N, {service_registered, name, Of}) || N <- Nodes, Of <- [A, B]],
    ?assertEqual({ok, OfA}, cluster:call(A, barrel_p2p, whereis_service, [name])),
    ?assertEqual({ok, OfB}, cluster:call(B, barrel_p2p, whereis_service, [name])),
    {ok, Entries} = cluster:call(C, barrel_p2p, lookup, [name]),
    ?assertEqual(
        lists:sort([entry(name, OfA, #{from => a}), entry(name, OfB, #{from => b})]), lists:sort(Entries)
    ),
    ?assertEqual({error, not_found}, cluster:call(C, barrel_p2p, lookup_local, [name])),
    %% both are chosen eventually
    Random = cluster:run(C, fun() ->
        lists:usort([barrel_p2p:whereis_service(name, #{strategy => random}) || _ <- lists:seq(1, 200)])
    end),
    ?assertEqual(lists:sort([{ok, A, OfA}, {ok, B, OfB}]), lists:sort(Random)),
    {ok, Near, _} = cluster:call(C, barrel_p2p, whereis_service, [name, #{strategy => nearest}]),
    ?assert(lists:member(Near, [A, B])),
    ok = cluster:call(A, barrel_p2p, unregister_service, [name]),
    [await(N, {service_unregistered, name, A}) || N <- Nodes],
    [?assertEqual([OfB], cluster:call(N, barrel_p2p_services, pids, [name])) || N <- Nodes].

tags_reach_all_members_and_steer_lookups(Config) ->
    [A, B, C] = Nodes = start(Config, [a, b, c]),
    SetZone = fun(Node, Zone) -> ok = cluster:call(Node, barrel_p2p, set_member_tags, [#{zone => Zone}]) end,
    AwaitZone = fun(Zone, Members) ->
        [cluster:await_equal(N, {barrel_p2p, members, [#{tags => #{zone => Zone}}]}, Members, ?WAIT_MS) || N <- Nodes]
    end,
    Chosen = fun() -> lists:usort([barrel_p2p:whereis_service(name, #{prefer => [zone]}) || _ <- lists:seq(1, 50)]) end,
    [OnB, OnC] = [start_service(N, name, #{}) || N <- [B, C]],
    [await(A, {service_registered, name, N}) || N <- [B, C]],
    [SetZone(N, Zone) || {N, Zone} <- [{A, <<"one">>}, {B, <<"one">>}, {C, <<"two">>}]],
    AwaitZone(<<"one">>, [A, B]),
    ?assertEqual([{ok, B, OnB}], cluster:run(A, Chosen)),
    [{ok, #{tags := Own}}, {ok, #{tags := Seen}}] = [cluster:call(N, barrel_p2p, member_info, [B]) || N <- [B, A]],
    ?assertMatch({Own, #{zone := <<"one">>, version := <<_, _/binary>>, otp := <<_, _/binary>>}}, {Seen, Own}),
    %% the change happens while the processes restart
    true = cluster:run(A, fun() -> exit(whereis(barrel_p2p_entries), kill) end),
    SetZone(A, <<"two">>),
    AwaitZone(<<"two">>, [A, C]),
    %% the first node may have shown the members of its former gossip node
    cluster:await_equal(A, Chosen, [{ok, C, OnC}], ?WAIT_MS).

via_names_work_across_nodes(Config) ->
    [A, B] = Nodes = start(Config, [a, b]),
    {ok, Server} = cluster:call(A, gen_server, start, [{via, barrel_p2p, {server, 1}}, ?MODULE, [], []]),
    [await(N, {service_registered, {server, 1}, A}) || N <- Nodes],
    ?assertEqual(Server, cluster:call(B, barrel_p2p, whereis_name, [{server, 1}])),
    ?assertEqual({A, Server}, cluster:call(B, gen_server, call, [{via, barrel_p2p, {server, 1}}, who, ?WAIT_MS])),
    ?assertEqual(Server, cluster:call(B, barrel_p2p, send, [{server, 1}, ignored])),
    %% a behaviour does not start if the name is visible on another node
    Started = cluster:call(B, gen_server, start, [{via, barrel_p2p, {server, 1}}, ?MODULE, [], []]),
    ?assertEqual({error, {already_started, Server}}, Started),
    %% with `keep', if a second node has registered at the same moment, each node calls its own process
    ok = cluster:call(B, application, set_env, [barrel_p2p, name_conflict, keep]),
    {ok, Own} = cluster:call(B, gen_server, start, [?MODULE, [], []]),
    ?assertEqual(no, cluster:call(B, barrel_p2p, register_name, [{server, 1}, Own])),
    ok = cluster:call(B, test_names, register_beside_others, [{server, 1}, Own]),
    ?assertEqual({B, Own}, cluster:call(B, gen_server, call, [{via, barrel_p2p, {server, 1}}, who, ?WAIT_MS])),
    ?assertEqual({A, Server}, cluster:call(A, gen_server, call, [{via, barrel_p2p, {server, 1}}, who, ?WAIT_MS])).

any_term_is_a_name_everywhere(Config) ->
    [A, B] = start(Config, [a, b]),
    Names = cluster:run(A, fun() ->
        [
            1, 1.0, -2.5e300, 1 bsl 200, <<>>, <<5:3>>, "text", [], {}, #{}, self(), make_ref(),
            maps:from_list([{{key, N}, #{n => N}} || N <- lists:seq(1, 500)]),
            fun lists:map/2,
            fun(X) -> X + 1 end,
            binary_to_atom(<<"an atom that only ", (atom_to_binary(node()))/binary, " has">>, utf8)
        ]
    end),
    Pids = [start_service(A, Name, #{name => Name}) || Name <- Names],
    [await(B, {service_registered, Name, A}) || Name <- Names],
    [
        begin
            ?assertEqual({ok, A, Pid}, cluster:call(B, barrel_p2p, whereis_service, [Name])),
            ?assertEqual({ok, [entry(Name, Pid, #{name => Name})]}, cluster:call(B, barrel_p2p, lookup, [Name]))
        end
     || {Name, Pid} <- lists:zip(Names, Pids)
    ],
    ?assertEqual(length(Names), length(cluster:call(B, barrel_p2p, list_services, []))),
    ?assertMatch(#{hidden := 0, refused := 0}, cluster:call(B, barrel_p2p_services, stats, [])).

names_beyond_the_budget_of_atoms_stay_hidden(Config) ->
    Cluster = ?config(cluster, Config),
    [A] = start(Config, [a]),
    B = start_node(Cluster, b, #{env => [{max_remote_atoms, 5}]}),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    Texts = [iolist_to_binary(["service_of_a_", integer_to_list(N)]) || N <- lists:seq(1, 8)],
    [start_service(A, binary_to_atom(Text, utf8), #{}) || Text <- Texts],
    %% this one needs no atom
    _ = start_service(A, <<"no atom">>, #{}),
    true = cluster:await(B, {?MODULE, has_service_count, [9]}, ?WAIT_MS),
    ?assertEqual(6, length(cluster:call(B, barrel_p2p, list_services, []))),
    ?assertMatch(#{hidden := 3, refused := 0}, cluster:call(B, barrel_p2p_services, stats, [])),
    _ = cluster:await_log(B, fun(#{msg := Msg}) -> report_contains(Msg, "exceed max_remote_atoms") end, ?WAIT_MS),
    %% a lookup creates the atom of one hidden name
    [Text | _] = Texts -- [atom_to_binary(N, utf8) || N <- cluster:call(B, barrel_p2p, list_services, []), is_atom(N)],
    Name = binary_to_atom(Text, utf8),
    ?assertMatch({ok, A, _}, cluster:call(B, barrel_p2p, whereis_service, [Name, #{retries => 20}])),
    ok = cluster:call(B, application, set_env, [barrel_p2p, max_remote_atoms, 100]),
    [await(B, {service_registered, binary_to_atom(T, utf8), A}) || T <- Texts],
    ?assertMatch(#{hidden := 0}, cluster:call(B, barrel_p2p_services, stats, [])).

a_thousand_registrations_at_once(Config) ->
    [A, B] = start(Config, [a, b]),
    Numbers = lists:seq(1, 1000),
    Results = cluster:run(A, fun() ->
        {ok, Pid} = gen_server:start(?MODULE, [], []),
        Register = fun(N) -> exit({result, barrel_p2p:register_service({service, N}, Pid, #{n => N})}) end,
        Writers = [spawn_monitor(fun() -> Register(N) end) || N <- Numbers],
        [
            receive
                {'DOWN', Monitor, process, Writer, {result, Result}} -> Result
            end
         || {Writer, Monitor} <- Writers
        ]
    end),
    ?assertEqual([ok], lists:usort(Results)),
    Names = [{service, N} || N <- Numbers],
    ?assertEqual(Names, cluster:call(A, barrel_p2p, list_services, [])),
    [await(B, {service_registered, Name, A}) || Name <- Names],
    ?assertEqual(Names, cluster:call(B, barrel_p2p, list_services, [])),
    ?assertEqual([], unconsumed_events(B)).

retries_wait_for_a_registration_in_transit(Config) ->
    [A, B] = start(Config, [a, b]),
    Pid = start_service(A, name, #{}),
    ?assertEqual({ok, A, Pid}, cluster:call(B, barrel_p2p, whereis_service, [name, #{retries => 60}])).

%% Starting the distribution opens a new endpoint: the incarnation and the node name in the pids change.
a_renamed_node_registers_its_services_again(Config) ->
    Cluster = ?config(cluster, Config),
    [A] = start(Config, [a]),
    Ref = start_node(Cluster, b, #{nameless => true}),
    Names = [{service, N} || N <- lists:seq(1, 50)],
    _ = [start_service(Ref, Name, #{}) || Name <- Names],
    {ok, _} = cluster:call(Ref, net_kernel, start, [[b, shortnames]]),
    B = cluster:call(Ref, erlang, node, []),
    ok = cluster:call(Ref, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    [await(A, {service_registered, Name, B}) || Name <- Names],
    Pid = cluster:call(A, barrel_p2p, whereis_name, [hd(Names)]),
    ?assertEqual(B, node(Pid)),
    ?assertEqual({B, Pid}, cluster:call(A, gen_server, call, [Pid, who, ?WAIT_MS])).

%% A new endpoint starts a new, empty gossip node. Local subscribers must not notice that.
services_survive_a_gossip_restart(Config) ->
    [A, B] = start(Config, [a, b]),
    Pid = start_service(A, name, #{v => 1}),
    [await(Node, {service_registered, name, A}) || Node <- [A, B]],
    ok = cluster:call(A, barrel_p2p_endpoint, renew, []),
    ok = cluster:call(A, barrel_p2p, update_service, [name, #{v => 2}]),
    await(A, {service_updated, name, A}),
    Expected = {ok, [entry(name, Pid, #{v => 2})]},
    [true = cluster:await(Node, fun() -> barrel_p2p:lookup(name) =:= Expected end, ?WAIT_MS) || Node <- [A, B]],
    ?assertEqual([], unconsumed_events(A)).

%% The gossip node that held the registration is replaced before it handles the unregistration.
an_unregistration_during_a_gossip_restart_takes_effect(Config) ->
    [A] = start(Config, [a]),
    cluster:run(A, fun() ->
        ok = barrel_p2p:register_service(mine),
        {ok, [_]} = barrel_p2p:lookup(mine),
        ok = sys:suspend(barrel_p2p_gossip),
        ok = barrel_p2p_endpoint:renew(),
        Unregister = gen_server:send_request(barrel_p2p_registry, {unregister, mine}),
        _ = sys:get_state(barrel_p2p_registry),
        ok = sys:resume(barrel_p2p_gossip),
        {reply, ok} = gen_server:receive_response(Unregister, ?WAIT_MS),
        _ = sys:get_state(barrel_p2p_gossip),
        ?assertEqual({error, not_found}, barrel_p2p:lookup(mine))
    end).

%% A new holder registers just when the exit note of the old one expires.
an_expiring_exit_note_does_not_remove_a_new_registration(Config) ->
    [A, B] = start(Config, [a, b]),
    Next = cluster:call(A, erlang, spawn, [timer, sleep, [infinity]]),
    Holder = start_service(A, mine, #{}),
    true = cluster:call(A, erlang, exit, [Holder, kill]),
    await(A, {service_down, mine, A, killed}),
    cluster:run(A, fun() ->
        #{mine := Timer} = test_state:get(barrel_p2p_registry, exit_notes),
        ok = sys:suspend(barrel_p2p_gossip),
        Key = barrel_p2p_canonical:encode(mine),
        Register = gen_server:send_request(barrel_p2p_registry, {register, mine, Key, Next, #{}}),
        barrel_p2p_registry ! {timeout, Timer, {expire_exit_note, mine}},
        _ = sys:get_state(barrel_p2p_registry),
        ok = sys:resume(barrel_p2p_gossip),
        {reply, ok} = gen_server:receive_response(Register, ?WAIT_MS),
        ok = barrel_p2p:register_service(other, Next, #{})
    end),
    await(B, {service_registered, other, A}),
    ?assertEqual([[Next], [Next]], [cluster:call(Node, barrel_p2p_services, pids, [mine]) || Node <- [A, B]]).

a_broadcast_comes_to_each_subscriber_once(Config) ->
    [A, B, _] = Nodes = start(Config, [a, b, c]),
    [ok = cluster:call(N, barrel_p2p_plumtree, subscribe, [whereis_collector(N), Tag]) || N <- Nodes, Tag <- [tag, last]],
    [ok = cluster:call(A, barrel_p2p_plumtree, broadcast, [tag, N]) || N <- lists:seq(1, 100)],
    ok = cluster:call(A, barrel_p2p_plumtree, broadcast, [unwanted, x]),
    [[await(N, {tag, Number}) || Number <- lists:seq(1, 100)] || N <- Nodes],
    ok = cluster:call(B, barrel_p2p_plumtree, broadcast, [last, x]),
    [await(N, {last, x}) || N <- Nodes],
    [?assertEqual([], unconsumed_events(N)) || N <- Nodes],
    #{gossip_sent := Sent, broadcasts := Broadcasts} = cluster:call(A, barrel_p2p_plumtree, get_stats, []),
    ?assert(Broadcasts >= 101),
    ?assert(Sent >= 101),
    #{eager_peers := Eager, lazy_peers := Lazy} = cluster:call(A, barrel_p2p_plumtree, get_stats, []),
    ?assertEqual(2, Eager + Lazy).

%%%===================================================================
%%% Internal
%%%===================================================================

start(Config, Names) ->
    Cluster = ?config(cluster, Config),
    [First | Rest] = cluster:parallel([fun() -> start_node(Cluster, Name, #{}) end || Name <- Names]),
    [ok = cluster:call(Node, barrel_p2p, join, [First, #{await => ?WAIT_MS}]) || Node <- Rest],
    %% a broadcast reaches only the nodes that are members when it is sent
    [
        true = cluster:await(Node, {erlang, '=:=', [length(Names), {erlang, length, [{barrel_p2p, members, []}]}]}, ?WAIT_MS)
     || Node <- [First | Rest]
    ],
    [First | Rest].

start_node(Cluster, Name, Options) ->
    Node = cluster:start(Cluster, Name, Options#{start_app => true}),
    ok = cluster:call(Node, ?MODULE, collect, [start]),
    Node.

%% Starts a process on `Node' and registers it under `Name'.
start_service(Node, Name, Meta) ->
    cluster:call(Node, ?MODULE, register_new_server, [Name, Meta]).

register_new_server(Name, Meta) ->
    {ok, Pid} = gen_server:start(?MODULE, [], []),
    ok = barrel_p2p:register_service(Name, Pid, Meta),
    Pid.

entry(Name, Pid, Meta) ->
    #service_entry{name = Name, pid = Pid, node = node(Pid), meta = Meta}.

report_contains({report, Report}, Text) ->
    nomatch =/= string:find(lists:flatten(io_lib:format("~p", [Report])), Text);
report_contains(_, _) ->
    false.

await(Node, Event) ->
    await(Node, Event, ?WAIT_MS).

await(Node, Event, Ms) ->
    case cluster:call(Node, ?MODULE, collect, [{take, Event, Ms}], Ms + ?WAIT_MS) of
        ok -> ok;
        {late, Seen} -> error({missing_event, Node, Event, Seen})
    end.

unconsumed_events(Node) ->
    cluster:call(Node, ?MODULE, collect, [left]).

whereis_collector(Node) ->
    cluster:call(Node, erlang, whereis, [?MODULE]).

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% Whether `Count' services have arrived, visible or hidden.
has_service_count(Count) ->
    #{names := Shown, hidden := Hidden} = barrel_p2p_services:stats(),
    Shown + Hidden =:= Count.

collect(start) ->
    Caller = self(),
    Pid = spawn(fun() ->
        true = register(?MODULE, self()),
        ok = barrel_p2p:subscribe_services(),
        Caller ! {self(), subscribed},
        collector_loop([], [])
    end),
    receive
        {Pid, subscribed} -> ok
    end;
collect(Question) ->
    Monitor = erlang:monitor(process, ?MODULE),
    ?MODULE ! {Question, self(), Monitor},
    receive
        {Monitor, Answer} ->
            true = erlang:demonitor(Monitor, [flush]),
            Answer;
        {'DOWN', Monitor, process, _, Reason} ->
            error(Reason)
    end.

%% `Events' are the unconsumed events, oldest first. `Waiting' are the pending awaits.
collector_loop(Events, Waiting) ->
    receive
        {barrel_p2p_service_event, Event} ->
            handle_event(Event, Events, Waiting);
        {plumtree_broadcast, Message} ->
            handle_event(Message, Events, Waiting);
        {{take, Event, Ms}, From, Ref} ->
            %% exact comparison: 1 and 1.0 are different names
            case lists:splitwith(fun(Other) -> Other =/= Event end, Events) of
                {Before, [_ | After]} ->
                    From ! {Ref, ok},
                    collector_loop(Before ++ After, Waiting);
                {_, []} ->
                    _ = erlang:send_after(Ms, self(), {late, Ref}),
                    collector_loop(Events, [{Event, From, Ref} | Waiting])
            end;
        {left, From, Ref} ->
            From ! {Ref, Events},
            collector_loop(Events, Waiting);
        {late, Ref} ->
            case lists:keytake(Ref, 3, Waiting) of
                {value, {_, From, Ref}, Still} ->
                    From ! {Ref, {late, Events}},
                    collector_loop(Events, Still);
                false ->
                    collector_loop(Events, Waiting)
            end
    end.

handle_event(Event, Events, Waiting) ->
    case lists:partition(fun({Awaited, _, _}) -> Awaited =:= Event end, Waiting) of
        {[{_, From, Ref} | More], Others} ->
            From ! {Ref, ok},
            collector_loop(Events, More ++ Others);
        {[], _} ->
            collector_loop(Events ++ [Event], Waiting)
    end.

%% gen_server: the registered process

init([]) ->
    {ok, []}.

handle_call(who, _From, State) ->
    {reply, {node(), self()}, State}.

handle_cast(_Message, State) ->
    {noreply, State}.
