%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Any member can be addressed from any other, without a configured address.
%%%
%%% Each node has its own discovery directory, so local discovery finds nothing: a node is given only the address of
%%% the first one. With six nodes and three neighbours each, no node has a link to all others.
-module(on_demand_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, groups/0, suite/0, init_per_group/2, end_per_group/2, init_per_testcase/2]).
%% Six members
-export([
    every_member_is_called_by_name_from_every_other/1,
    a_message_to_a_pid_opens_the_channel/1,
    a_large_message_opens_the_channel/1,
    links_and_monitors_reach_unconfigured_members/1,
    member_info_has_the_address_and_the_key/1,
    an_unknown_name_fails_at_once/1,
    the_directory_recovers_after_the_gossip_process_is_killed/1
]).
%% Members that change
-export([
    a_member_restarted_on_another_port_is_found/1,
    a_stale_address_falls_back_to_discovery/1,
    an_impostor_at_the_address_of_a_member_is_refused/1
]).
%% On the nodes
-export([echo/0, has_members/1, gossip_restarted/1, is_at/2, lookup/2]).

%% Deadline for an expected event. The tests do not measure how long it takes.
-define(SOON, 60000).
%% A loaded machine may stall during a connection setup.
-define(SETUP_S, 30).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [{group, six}, {group, changing}].

groups() ->
    [
        {six, [], [
            every_member_is_called_by_name_from_every_other,
            a_message_to_a_pid_opens_the_channel,
            a_large_message_opens_the_channel,
            links_and_monitors_reach_unconfigured_members,
            member_info_has_the_address_and_the_key,
            an_unknown_name_fails_at_once,
            the_directory_recovers_after_the_gossip_process_is_killed
        ]},
        {changing, [], [
            a_member_restarted_on_another_port_is_found,
            a_stale_address_falls_back_to_discovery,
            an_impostor_at_the_address_of_a_member_is_refused
        ]}
    ].

init_per_group(six, Config) ->
    Cluster = cluster:new(Config),
    Nodes = start_cluster(Cluster, [a, b, c, d, e, f], []),
    [{cluster, Cluster}, {nodes, Nodes} | Config];
init_per_group(changing, Config) ->
    Config.

end_per_group(_Group, _Config) ->
    ok.

init_per_testcase(_Case, Config) ->
    case ?config(nodes, Config) of
        undefined ->
            Config;
        Nodes ->
            ok = disconnect_all(Nodes),
            Config
    end.

%%%===================================================================
%%% Six members
%%%===================================================================

every_member_is_called_by_name_from_every_other(Config) ->
    Nodes = ?config(nodes, Config),
    Pairs = [{From, To} || From <- Nodes, To <- Nodes, From =/= To],
    Far = [Pair || {From, To} = Pair <- Pairs, not lists:member(To, cluster:call(From, barrel_p2p, active_view, []))],
    %% six nodes with three neighbours cannot all be neighbours
    ?assertMatch([_ | _], Far),
    Answers = [{Pair, cluster:call(From, gen_server, call, [{echo, To}, {hello, From}, ?SOON])} || {From, To} = Pair <- Pairs],
    ?assertEqual([], [Wrong || {{From, To}, Answer} = Wrong <- Answers, Answer =/= {To, {hello, From}}]).

%% ERTS does not fragment a message that it encodes before the handshake.
a_large_message_opens_the_channel(Config) ->
    [A, B | _] = ?config(nodes, Config),
    ?assertEqual([], cluster:call(A, erlang, nodes, [connected])),
    {Sent, Received} = cluster:run(A, fun() ->
        Large = binary:copy(rand:bytes(1000), 80000),
        {erlang:crc32(Large), erpc:call(B, erlang, crc32, [Large], ?SOON)}
    end),
    ?assertEqual(Sent, Received).

a_message_to_a_pid_opens_the_channel(Config) ->
    [A | Others] = ?config(nodes, Config),
    %% the pids are fetched over the control channel, which opens no distribution channel
    Pids = [{Node, cluster:call(Node, erlang, whereis, [echo])} || Node <- Others],
    ?assertEqual([], cluster:call(A, erlang, nodes, [connected])),
    Answers = cluster:run(A, fun() ->
        [
            begin
                Alias = make_ref(),
                Pid ! {'$gen_call', {self(), Alias}, ping},
                receive
                    {Alias, {Node, ping}} -> Node
                after ?SOON -> {nothing_from, Node}
                end
            end
         || {Node, Pid} <- Pids
        ]
    end),
    ?assertEqual(Others, Answers).

links_and_monitors_reach_unconfigured_members(Config) ->
    [A | Others] = ?config(nodes, Config),
    Ends = cluster:run(A, fun() ->
        process_flag(trap_exit, true),
        [
            begin
                {Pid, Monitor} = erlang:spawn_opt(Node, timer, sleep, [infinity], [link, monitor]),
                exit(Pid, the_end),
                Exit =
                    receive
                        {'EXIT', Pid, E} -> E
                    after ?SOON -> nothing
                    end,
                receive
                    {'DOWN', Monitor, process, Pid, D} -> {Exit, D}
                after ?SOON -> {Exit, nothing}
                end
            end
         || Node <- Others
        ]
    end),
    ?assertEqual([{the_end, the_end} || _ <- Others], Ends).

member_info_has_the_address_and_the_key(Config) ->
    [A | _] = Nodes = ?config(nodes, Config),
    [
        begin
            %% neighbours may change in between
            {ok, Info} = cluster:await(A, fun() ->
                {ok, #{active := InView}} = Found = barrel_p2p:member_info(Node),
                InView =:= lists:member(Node, barrel_p2p:active_view()) andalso Found
            end, ?SOON),
            {ok, Port} = cluster:call(Node, barrel_p2p_dist, listen_port, []),
            {ok, Key} = cluster:call(Node, barrel_p2p_endpoint, key, []),
            ?assertMatch(#{node := Node, key := Key, status := up, hidden := false, addresses := [{_, Port} | _]}, Info),
            #{active := Active, connected := Connected, rtt_us := Rtt} = Info,
            ?assert(Connected orelse not Active),
            ?assertEqual(Connected, is_integer(Rtt))
        end
     || Node <- Nodes
    ],
    ?assertEqual({error, not_found}, cluster:call(A, barrel_p2p, member_info, ['absent@nowhere'])).

an_unknown_name_fails_at_once(Config) ->
    [A | _] = ?config(nodes, Config),
    [_, Host] = string:split(atom_to_list(A), "@"),
    Names = [list_to_atom("absent" ++ integer_to_list(N) ++ "@" ++ Host) || N <- lists:seq(1, 64)],
    %% all 64 fail within a single net_setuptime
    Pongs = cluster:call(A, lists, map, [fun net_adm:ping/1, Names], ?SETUP_S * 1000),
    ?assertEqual([pang], lists:usort(Pongs)).

%% The first node has no contacts, so it rejoins the members that it knew.
the_directory_recovers_after_the_gossip_process_is_killed(Config) ->
    [A | Others] = Nodes = ?config(nodes, Config),
    Members = lists:sort(Nodes),
    Before = lists:sort(cluster:call(A, barrel_p2p_directory, rows, [])),
    ?assertEqual(lists:sort(Others), [Node || {Node, _} <- Before]),
    Killed = cluster:call(A, erlang, whereis, [barrel_p2p_gossip]),
    Reason = cluster:run(A, fun() ->
        Monitor = erlang:monitor(process, Killed),
        exit(Killed, kill),
        receive
            {'DOWN', Monitor, process, Killed, Reason} -> Reason
        end
    end),
    ?assertEqual(killed, Reason),
    true = cluster:await(A, {?MODULE, gossip_restarted, [Killed]}, ?SOON),
    true = cluster:await(A, {?MODULE, has_members, [Members]}, ?SOON),
    ?assertEqual(Before, lists:sort(cluster:call(A, barrel_p2p_directory, rows, []))),
    true = cluster:await(A, fun() -> barrel_p2p:active_view() =/= [] end, ?SOON),
    [true = cluster:await(Node, {?MODULE, has_members, [Members]}, ?SOON) || Node <- Others],
    %% the new process receives later events
    [G] = start_members(?config(cluster, Config), [g], A),
    true = cluster:await(A, {?MODULE, has_members, [lists:sort([G | Nodes])]}, ?SOON),
    ok = cluster:stop(G, init_stop),
    true = cluster:await(A, {?MODULE, has_members, [Members]}, ?SOON).

%%%===================================================================
%%% Members that change
%%%===================================================================

a_member_restarted_on_another_port_is_found(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B, _C] = start_cluster(Cluster, [a, b, c], []),
    {ok, #{incarnation := First}} = cluster:call(B, barrel_p2p, member_info, [A]),
    {ok, Old} = cluster:call(B, barrel_p2p_dist, listen_port, []),
    {ok, Contact} = cluster:call(A, barrel_p2p_dist, listen_port, []),
    ok = cluster:kill(B),
    New = cluster:free_port(),
    B = cluster:restart(Cluster, B, #{env => environment(Cluster, b, {A, Contact}, [{listen_port, New}])}),
    ok = cluster:call(B, ?MODULE, echo, []),
    ?assertNotEqual(Old, New),
    true = cluster:await(A, {?MODULE, is_at, [B, New]}, ?SOON),
    ?assertEqual({B, again}, cluster:call(A, gen_server, call, [{echo, B}, again], ?SOON)),
    {ok, #{incarnation := Still}} = cluster:await(B, {barrel_p2p, member_info, [A]}, ?SOON),
    ?assertEqual(First, Still).

%% One node's directory is stale: one old address is closed and the other does not answer. The node then falls back to
%% the discovery backends.
a_stale_address_falls_back_to_discovery(Config) ->
    Cluster = ?config(cluster, Config),
    [A, _B, C] = start_cluster(Cluster, [a, b, c], [{idle_timeout_ms, 60000}]),
    {ok, Port} = cluster:call(C, barrel_p2p_dist, listen_port, []),
    {ok, Silent} = gen_udp:open(0, [{ip, {127, 0, 0, 1}}]),
    {ok, Mute} = inet:port(Silent),
    Stale = [{{127, 0, 0, 1}, DeadPort} || DeadPort <- [cluster:free_port(), Mute]],
    %% read the record first: leaving clears the directory
    {ok, MemberRecord} = cluster:call(A, barrel_p2p_directory, lookup, [C]),
    ok = without_link(A, C),
    ok = cluster:call(A, barrel_p2p_directory, put, [C, MemberRecord#{addresses := Stale}]),
    %% a backend that is queried after the directory
    ok = cluster:call(A, application, set_env, [?MODULE, port, Port]),
    ok = cluster:call(A, application, set_env, [barrel_p2p, discovery_backends, [{?MODULE, #{}}]]),
    ?assertEqual(pong, cluster:ping(A, C)).

%% A discovery backend.
lookup(_Node, _Host) ->
    {ok, Port} = application:get_env(?MODULE, port),
    {ok, {{127, 0, 0, 1}, Port}}.

%% The impostor has the member's name, cookie and address. This node has no pin for the member, so only the key in the
%% member record exposes the impostor.
an_impostor_at_the_address_of_a_member_is_refused(Config) ->
    Cluster = ?config(cluster, Config),
    [A, _B] = start_cluster(Cluster, [a, b], []),
    Other = cluster:new(Config, "impostor"),
    [_, Host] = string:split(atom_to_list(A), "@"),
    Impostor = cluster:start(Other#{cookie := maps:get(cookie, Cluster)}, victim, #{start_app => true}),
    {ok, Port} = cluster:call(Impostor, barrel_p2p_dist, listen_port, []),
    Victim = list_to_atom("victim@" ++ Host),
    Impostor = Victim,
    {Key, _} = cluster:call(A, barrel_p2p_nif, generate_keypair, []),
    Record = #{key => Key, addresses => [{{127, 0, 0, 1}, Port}], incarnation => 1, status => up},
    ok = cluster:call(A, barrel_p2p_directory, put, [Victim, Record]),
    ?assertEqual(pang, cluster:ping(A, Victim)),
    #{msg := {report, #{fields := Fields}}} = cluster:await_log(A, fun is_refusal/1, ?SOON),
    ?assertMatch(#{<<"fingerprint">> := _, <<"address">> := _}, Fields),
    ?assertEqual(atom_to_binary(Victim), maps:get(<<"peer">>, Fields)),
    ?assertMatch({match, _}, re:run(maps:get(<<"cause">>, Fields), "store_key")),
    %% the impostor's key was not pinned
    {error, not_found} = cluster:call(A, barrel_p2p_dist_keys, lookup_key, [Victim]),
    ok = cluster:call(A, barrel_p2p_directory, delete, [Victim, gone]).

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @doc Starts a server that replies with its node name.
-spec echo() -> ok.
echo() ->
    Parent = self(),
    Pid = spawn(fun() ->
        true = register(echo, self()),
        Parent ! {self(), registered},
        echo_loop()
    end),
    receive
        {Pid, registered} -> ok
    end.

echo_loop() ->
    receive
        {'$gen_call', From, Message} ->
            gen_server:reply(From, {node(), Message}),
            echo_loop()
    end.

-spec has_members([node()]) -> boolean().
has_members(Members) ->
    barrel_p2p:members() =:= Members.

%% @doc Whether `barrel_p2p_gossip' has been restarted and has finished its init.
-spec gossip_restarted(pid()) -> boolean().
gossip_restarted(Old) ->
    case whereis(barrel_p2p_gossip) of
        undefined -> false;
        Old -> false;
        New -> is_tuple(sys:get_state(New))
    end.

-spec is_at(node(), inet:port_number()) -> boolean().
is_at(Node, Port) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{status := up, addresses := [{_, Port} | _]}} -> true;
        _ -> false
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Starts a cluster and waits until all nodes see all members. The first node is the contact.
start_cluster(Cluster, [First | Names], Env) ->
    A = start_node(Cluster, First, environment(Cluster, First, none, Env)),
    Nodes = [A | start_members(Cluster, Names, A, Env)],
    Members = lists:sort(Nodes),
    _ = [true = cluster:await(Node, {?MODULE, has_members, [Members]}, ?SOON) || Node <- Nodes],
    Nodes.

start_members(Cluster, Names, Contact) ->
    start_members(Cluster, Names, Contact, []).

start_members(Cluster, Names, Contact, Env) ->
    {ok, Port} = cluster:call(Contact, barrel_p2p_dist, listen_port, []),
    [start_node(Cluster, Name, environment(Cluster, Name, {Contact, Port}, Env)) || Name <- Names].

start_node(Cluster, Name, Env) ->
    Node = cluster:start(Cluster, Name, #{start_app => true, env => Env, kernel => [{net_setuptime, ?SETUP_S}]}),
    ok = cluster:call(Node, ?MODULE, echo, []),
    Node.

%% A private discovery directory, and one contact.
environment(Cluster, Name, Contact, More) ->
    Dir = filename:join(cluster:dir(Cluster), atom_to_list(Name) ++ ".d"),
    ok = filelib:ensure_dir(filename:join(Dir, "x")),
    ok = file:change_mode(Dir, 8#700),
    Contacts =
        case Contact of
            none -> [];
            {Node, Port} -> [{contact_nodes, [{Node, {"127.0.0.1", Port}}]}]
        end,
    Defaults = [{discovery_dir, Dir}, {active_size, 3}, {small_cluster_size, 0}] ++ Contacts,
    lists:ukeymerge(1, lists:ukeysort(1, More), lists:ukeysort(1, Defaults)).

%% Closes all distribution channels. The gossip links stay.
disconnect_all(Nodes) ->
    _ = [cluster:await_rpc_hello(Node, Other) || Node <- Nodes, Other <- cluster:call(Node, erlang, nodes, [connected])],
    _ = [
        cluster:call(Node, lists, foreach, [fun erlang:disconnect_node/1, cluster:call(Node, erlang, nodes, [connected])])
     || Node <- Nodes
    ],
    _ = [true = cluster:await(Node, fun() -> nodes(connected) =:= [] end, ?SOON) || Node <- Nodes],
    ok.

%% A leaves, so that its gossip holds no link to C.
without_link(A, C) ->
    ok = cluster:call(A, barrel_p2p, leave, []),
    Name = atom_to_binary(C),
    true = cluster:await(
        A, fun() -> [L || #{name := N} = L <- barrel_p2p_endpoint:links(), N =:= Name] =:= [] end, ?SOON
    ),
    ok.

is_refusal(#{msg := {report, #{fields := #{<<"code">> := <<"changed_key">>}}}}) -> true;
is_refusal(_) -> false.
