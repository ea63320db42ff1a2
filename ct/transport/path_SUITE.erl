%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes on an impaired path: lost packets are retransmitted, the datagram size follows the path, addresses may
%%% change, and only a long blackout ends the connection.
%%%
%%% Most cases run a stream of numbered messages in both directions. A missing, corrupt or reordered message fails the
%%% case, and so does a `nodedown'.
-module(path_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0, init_per_suite/1, end_per_suite/1]).
-export([init_per_testcase/2]).
%% Cases
-export([
    messages_arrive_in_order_despite_loss_reordering_and_duplication/1,
    messages_come_through_bursts_of_loss/1,
    messages_come_through_delay_and_a_rate_limit/1,
    messages_come_through_a_mobile_network/1,
    a_stream_that_fills_the_path_delays_only_lower_priorities/1,
    datagrams_grow_to_8900_bytes_where_the_path_carries_them/1,
    datagrams_stay_small_on_a_path_of_1500_bytes/1,
    an_mtu_black_hole_is_detected_during_traffic/1,
    a_new_address_in_the_middle_of_traffic_loses_nothing/1,
    migrations_over_a_bad_path_lose_nothing/1,
    a_link_migrates_off_a_dead_path_before_it_times_out/1,
    a_short_blackout_loses_nothing/1,
    a_long_blackout_is_nodedown_on_both_sides_and_they_connect_again/1,
    a_link_that_one_side_gave_up_is_not_reported_as_a_restart/1,
    a_smaller_tunnel_mtu_is_detected_during_traffic/1,
    a_host_that_moves_in_the_middle_of_traffic_loses_nothing/1
]).
%% Run on the nodes
-export([start_stream/1, sent/0, stop_stream/0, receive_stream/1, link_to/1]).

-define(WAIT_MS, 30000).
%% Unacknowledged messages: enough to fill a path, few enough for a stream to stop quickly.
-define(AHEAD, 400).
-define(ANSWER_EACH, 50).
%% A message of this size starts the MTU search.
-define(SEARCH_BYTES, 30000).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [{group, udp}, {group, tun}].

groups() ->
    [
        {udp, [], [
            messages_arrive_in_order_despite_loss_reordering_and_duplication,
            messages_come_through_bursts_of_loss,
            messages_come_through_delay_and_a_rate_limit,
            messages_come_through_a_mobile_network,
            a_stream_that_fills_the_path_delays_only_lower_priorities,
            datagrams_grow_to_8900_bytes_where_the_path_carries_them,
            datagrams_stay_small_on_a_path_of_1500_bytes,
            an_mtu_black_hole_is_detected_during_traffic,
            a_new_address_in_the_middle_of_traffic_loses_nothing,
            migrations_over_a_bad_path_lose_nothing,
            a_link_migrates_off_a_dead_path_before_it_times_out,
            a_short_blackout_loses_nothing,
            a_long_blackout_is_nodedown_on_both_sides_and_they_connect_again,
            a_link_that_one_side_gave_up_is_not_reported_as_a_restart
        ]},
        {tun, [], tun()}
    ].

tun() ->
    [
        a_smaller_tunnel_mtu_is_detected_during_traffic,
        a_host_that_moves_in_the_middle_of_traffic_loses_nothing
    ].

init_per_suite(Config) ->
    case impaired:unavailable(udp) of
        false -> Config;
        {true, Why} -> {skip, Why}
    end.

end_per_suite(_Config) ->
    ok.

%% Skips each case instead of the group, so that the skips are counted.
init_per_testcase(Case, Config) ->
    case lists:member(Case, tun()) andalso impaired:unavailable(tun) of
        false -> Config;
        {true, Why} -> {skip, Why}
    end.

%%%===================================================================
%%% Loss, delay
%%%===================================================================

messages_arrive_in_order_despite_loss_reordering_and_duplication(Config) ->
    Settings = [{both, loss, 0.03}, {both, reorder, 0.03}, {both, duplicate, 0.03}, {both, delay, 1}, {both, hold, 5}],
    with_udp_path(Config, #{settings => Settings}, [], fun(Path, Ends) ->
        with_streams(Ends, fun() -> await_sent(Ends, 3000) end),
        Stats = impaired:stats(Path),
        [
            ?assert(maps:get(Key, maps:get(Way, Stats)) > 0, {Key, Stats})
         || Way <- [forward, backward], Key <- [lost, reordered, duplicated]
        ]
    end).

%% A burst is counted in packets, and a sender without acknowledgements backs off: it sends about 20 packets in the
%% default idle timeout and 40 in a minute. A burst of that length would correctly end the link, so the bursts are
%% short and the timeout is long.
messages_come_through_bursts_of_loss(Config) ->
    Settings = [{both, loss, 0.05}, {both, burst, 3}, {both, delay, 1}],
    with_udp_path(Config, #{settings => Settings}, [{idle_timeout_ms, 60000}], fun(Path, Ends) ->
        with_streams(Ends, fun() -> await_sent(Ends, 2000) end),
        #{forward := #{lost := Lost}} = impaired:stats(Path),
        ?assert(Lost > 0)
    end).

%% The queue holds 50 ms: a sender that did not slow down would lose most of what it sends.
messages_come_through_delay_and_a_rate_limit(Config) ->
    Settings = [{both, delay, 20}, {both, rate, 20000000}, {both, queue, 125000}],
    with_udp_path(Config, #{settings => Settings}, [], fun(Path, [A, B] = Ends) ->
        with_streams(Ends, fun() -> await_sent(Ends, 2000) end),
        #{rtt_us := Rtt} = link_info(A, B),
        ?assert(Rtt >= 40000, Rtt),
        #{forward := #{delivered := Delivered, dropped := Dropped}} = Stats = impaired:stats(Path),
        ct:pal("~p", [Stats]),
        ?assert(Dropped < Delivered div 2, Stats)
    end).

%% The smallest packets that IPv6 allows, some of them lost, and a delay that varies.
messages_come_through_a_mobile_network(Config) ->
    Settings = [{both, mtu, 1280}, {both, loss, 0.02}, {both, delay, 30}, {both, jitter, 30}],
    with_udp_path(Config, #{settings => Settings}, [], fun(Path, [A, B] = Ends) ->
        with_streams(Ends, fun() -> await_sent(Ends, 1000) end),
        [?assert(mtu(X, Y) =< 1252) || {X, Y} <- [{A, B}, {B, A}]],
        #{forward := #{lost := Lost}} = impaired:stats(Path),
        ?assert(Lost > 0)
    end).

%% While one direction is saturated, new streams open, data flows in the other direction, and the channel connects.
a_stream_that_fills_the_path_delays_only_lower_priorities(Config) ->
    Settings = [{both, delay, 20}, {both, rate, 20000000}, {both, queue, 125000}],
    with_udp_path(Config, #{settings => Settings}, [], fun(_Path, [#{node := A}, #{node := B}]) ->
        [{ok, _} = cluster:call(N, application, ensure_all_started, [barrel_p2p]) || N <- [A, B]],
        Tags = [High, Low, Download] = [<<"high">>, <<"low">>, <<"download">>],
        Much = binary:copy(<<7>>, 1_000_000),
        Acceptor = cluster:run(B, fun() -> spawn(fun() -> accept(Download, Much) end) end),
        [ok = cluster:call(B, barrel_p2p_streams, register_acceptor, [Tag, Acceptor]) || Tag <- Tags],
        Fill = fun(Tag, Priority) ->
            %% enough to keep the path busy if the process is delayed
            cluster:run(A, fun() -> spawn(fun() -> fill(open(Tag, B, #{priority => Priority}), binary:copy(Much, 5)) end) end)
        end,
        Received = fun(Tag) ->
            Streams = cluster:call(B, barrel_p2p_streams, list, []),
            lists:sum([Bytes || #{tag := T, received_bytes := Bytes} <- Streams, T =:= Tag])
        end,
        Filler = Fill(High, 2),
        await(fun() -> reached(Received(High), 1_000_000) end),
        _ = Fill(Low, 1),
        {ok, Downloaded} = cluster:run(A, fun() ->
            Stream = open(Download, B, #{active => false}),
            %% this send waits behind the higher priority; the download does not
            ok = barrel_p2p_streams:send(Stream, <<"more">>),
            barrel_p2p_streams:recv(Stream, byte_size(Much), ?WAIT_MS)
        end),
        ?assert(Downloaded =:= Much),
        ok = cluster:call(A, erlang, disconnect_node, [B]) andalso cluster:connect(A, B),
        await(fun() -> reached(Received(High), 5_000_000) end),
        ?assert(Received(Low) * 2 < Received(High), {Received(Low), Received(High)}),
        true = cluster:call(A, erlang, exit, [Filler, kill]),
        await(fun() -> reached(Received(Low), 1_000_000) end)
    end).

%%%===================================================================
%%% The size of datagrams
%%%===================================================================

datagrams_grow_to_8900_bytes_where_the_path_carries_them(Config) ->
    with_udp_path(Config, #{}, [], fun(Path, Ends) ->
        grow_datagrams(Ends),
        with_streams(Ends, fun() -> await_sent(Ends, 1000) end),
        #{forward := #{largest := Largest}} = impaired:stats(Path),
        ?assert(Largest > 8900)
    end).

datagrams_stay_small_on_a_path_of_1500_bytes(Config) ->
    with_udp_path(Config, #{settings => [{both, mtu, 1500}]}, [], fun(Path, [A, B] = Ends) ->
        with_streams(Ends, fun() ->
            await_mtu(Ends, fun(Mtu) -> Mtu > 1400 end),
            await_sent(Ends, 1000)
        end),
        [?assert(mtu(X, Y) =< 1472) || {X, Y} <- [{A, B}, {B, A}]],
        %% only MTU probes were too large
        #{forward := #{too_large := TooLarge}} = Stats = impaired:stats(Path),
        ?assert(TooLarge < 50, Stats)
    end).

an_mtu_black_hole_is_detected_during_traffic(Config) ->
    with_udp_path(Config, #{}, [], fun(Path, Ends) ->
        black_hole(Path, Ends)
    end).

a_smaller_tunnel_mtu_is_detected_during_traffic(Config) ->
    with_tunnel(Config, fun(Path, Ends) ->
        black_hole(Path, Ends)
    end).

%% Once the datagrams are large, the path starts to drop those above 1500 bytes without an ICMP error.
black_hole(Path, [A, B] = Ends) ->
    grow_datagrams(Ends),
    with_streams(Ends, fun() ->
        await_sent(Ends, 500),
        ok = impaired:set(Path, both, mtu, 1500),
        Begin = erlang:monotonic_time(millisecond),
        await_mtu(Ends, fun(Mtu) -> Mtu =< 1472 end),
        ct:pal("noticed after ~b ms", [erlang:monotonic_time(millisecond) - Begin]),
        await_more(Ends, 2000)
    end),
    ct:pal("datagrams of ~p bytes afterwards, ~p", [[mtu(A, B), mtu(B, A)], impaired:stats(Path)]),
    [?assert(mtu(X, Y) =< 1472) || {X, Y} <- [{A, B}, {B, A}]].

%%%===================================================================
%%% Another address
%%%===================================================================

a_new_address_in_the_middle_of_traffic_loses_nothing(Config) ->
    with_udp_path(Config, #{settings => [{both, delay, 1}]}, [], fun(Path, Ends) ->
        rebind_during_traffic(Path, Ends)
    end).

a_host_that_moves_in_the_middle_of_traffic_loses_nothing(Config) ->
    with_tunnel(Config, fun(Path, Ends) ->
        rebind_during_traffic(Path, Ends)
    end).

rebind_during_traffic(Path, Ends) ->
    with_streams(Ends, fun() ->
        await_more(Ends, 500),
        [
            begin
                [_ | _] = impaired:rebind(Path),
                await_more(Ends, 1000)
            end
         || _ <- [once, twice, thrice]
        ]
    end).

%% Each end migrates, and the path also changes its address.
migrations_over_a_bad_path_lose_nothing(Config) ->
    Settings = [{both, loss, 0.03}, {both, reorder, 0.03}, {both, delay, 2}, {both, hold, 5}],
    with_udp_path(Config, #{settings => Settings}, [], fun(Path, [#{node := A}, #{node := B}] = Ends) ->
        with_streams(Ends, fun() ->
            [
                begin
                    Before = address(End, Other),
                    ok = cluster:call(End, barrel_p2p, migrate_peer, [Other, #{timeout => ?WAIT_MS}]),
                    %% the link may briefly return to the old address
                    await(fun() -> Before =/= address(End, Other) end),
                    [_ | _] = impaired:rebind(Path),
                    await_more(Ends, 500)
                end
             || {End, Other} <- [{A, B}, {A, B}, {B, A}, {B, A}, {A, B}]
            ]
        end)
    end).

%% Like a router that loses the connection's state: traffic between other ports still passes.
a_link_migrates_off_a_dead_path_before_it_times_out(Config) ->
    with_udp_path(Config, #{}, [{path_watchdog_ms, 2000}, {idle_timeout_ms, 20000}], fun(Path, [#{node := A}, #{node := B}] = Ends) ->
        with_streams(Ends, fun() ->
            [
                begin
                    await_more(Ends, 500),
                    ok = impaired:strand(Path)
                end
             || _ <- [once, twice]
            ],
            await_more(Ends, 1000)
        end),
        Moved = [maps:get(migrations, cluster:call(N, barrel_p2p_endpoint, info, [])) || N <- [A, B]],
        ?assert(lists:sum([Count || Counts <- Moved, {moved, Count} <- Counts]) >= 2, Moved)
    end).

address(Node, Other) ->
    {ok, #{local := Local}} = cluster:call(Node, barrel_p2p_path_stats, summary, [Other]),
    Local.

%%%===================================================================
%%% Silence
%%%===================================================================

a_short_blackout_loses_nothing(Config) ->
    with_udp_path(Config, #{}, [{idle_timeout_ms, 20000}], fun(Path, Ends) ->
        with_streams(Ends, fun() ->
            await_more(Ends, 500),
            ok = impaired:blackout(Path, true),
            %% wait until each side has sent several probes
            [await_stat(Path, Way, blackout, 8) || Way <- [forward, backward]],
            ok = impaired:blackout(Path, false),
            await_more(Ends, 1000)
        end)
    end).

a_long_blackout_is_nodedown_on_both_sides_and_they_connect_again(Config) ->
    Env = [{idle_timeout_ms, 4000}, {keep_alive_ms, 500}],
    with_udp_path(Config, #{}, Env, fun(Path, [#{node := A}, #{node := B}] = Ends) ->
        [
            begin
                ok = impaired:blackout(Path, true),
                [?assertEqual(connection_closed, cluster:await_nodedown(X, Y, ?WAIT_MS)) || {X, Y} <- [{A, B}, {B, A}]],
                ok = impaired:blackout(Path, false),
                ok = cluster:connect(From, To),
                with_streams(Ends, fun() -> await_sent(Ends, 500) end)
            end
         || {From, To} <- [{A, B}, {B, A}]
        ]
    end).

%% One direction is dropped until the far side times out. The near side receives packets until then, and the
%% close with its cause.
a_link_that_one_side_gave_up_is_not_reported_as_a_restart(Config) ->
    Env = [{idle_timeout_ms, 3000}, {keep_alive_ms, 300}, {log_level, info}],
    with_udp_path(Config, #{}, Env, fun(Path, [#{node := A}, #{node := B}]) ->
        ok = impaired:set(Path, forward, blackout, true),
        connection_closed = cluster:await_nodedown(B, A, ?WAIT_MS),
        connection_closed = cluster:await_nodedown(A, B, ?WAIT_MS),
        [
            cluster:await_log(Node, cluster:has_text(["link down", atom_to_list(Peer), Reason]), ?WAIT_MS)
         || {Node, Peer, Reason} <- [
                {B, A, "nothing heard for the idle timeout"},
                {A, B, "closed by the peer: idle_timeout"}
            ]
        ]
    end).

%%%===================================================================
%%% Nodes
%%%===================================================================

%% An end is a node and a fun that calls it, because nodes in namespaces are called differently.
with_udp_path(Config, Opts, Env, Fun) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{env => Env}) || Name <- [a, b]],
    Path = impaired:between(A, B, Opts),
    ok = cluster:connect(A, B),
    _ = Fun(Path, [#{node => N, call => fun(F, As) -> cluster:call(N, ?MODULE, F, As) end} || N <- [A, B]]),
    [cluster:stop(N, halt) || N <- [A, B]],
    ok = impaired:stop(Path).

with_tunnel(Config, Fun) ->
    Path = impaired:start(tun, #{}),
    {Near, Far} = impaired:places(Path),
    A = impaired:start_node(Config, Near, "a", []),
    B = impaired:start_node(Config, Far, "b", []),
    pong = cluster:ping(A, B),
    _ = Fun(Path, [#{node => N, call => fun(F, As) -> cluster:call(N, ?MODULE, F, As) end} || N <- [A, B]]),
    [cluster:stop(N, halt) || N <- [A, B]],
    ok = impaired:stop(Path).

call(#{call := Call}, Function, Arguments) ->
    Call(Function, Arguments).

%% Returns the link information of `End' for its peer.
link_info(End, #{node := Other}) ->
    call(End, link_to, [Other]).

mtu(End, Other) ->
    #{mtu := Mtu} = link_info(End, Other),
    Mtu.

%%%===================================================================
%%% Steps
%%%===================================================================

%% Runs `Action' while streams run in both directions, then checks that every message arrived.
with_streams([A, B] = Ends, Action) ->
    [ok = call(X, start_stream, [maps:get(node, Y)]) || {X, Y} <- [{A, B}, {B, A}]],
    Action(),
    [?assertMatch({all, _}, call(End, stop_stream, [])) || End <- Ends].

%% Waits until both receivers have acknowledged `Count' messages.
await_sent(Ends, Count) ->
    [await(fun() -> reached(call(End, sent, []), Count) end) || End <- Ends].

await_more(Ends, Count) ->
    Sent = [call(End, sent, []) || End <- Ends],
    [await(fun() -> reached(call(End, sent, []), Before + Count) end) || {End, Before} <- lists:zip(Ends, Sent)].

%% Has both ends search their MTU, with one message each that fits the socket of the peer. The streams
%% overflow that socket, and a search that loses a probe three times keeps a smaller size for ten minutes.
grow_datagrams([#{node := NodeA} = A, #{node := NodeB} = B]) ->
    Message = binary:copy(<<7>>, ?SEARCH_BYTES),
    Message = cluster:call(NodeA, erpc, call, [NodeB, binary, copy, [Message]]),
    [await(fun() -> reached(mtu(X, Y), 8900) end) || {X, Y} <- [{A, B}, {B, A}]].

await_mtu([A, B], Condition) ->
    [
        await(fun() ->
            %% crashes if the stream has ended
            _ = reached(call(X, sent, []), 0),
            Mtu = mtu(X, Y),
            Condition(Mtu) orelse Mtu
        end)
     || {X, Y} <- [{A, B}, {B, A}]
    ].

await_stat(Path, Way, Key, Count) ->
    await(fun() ->
        #{Way := #{Key := Value}} = impaired:stats(Path),
        reached(Value, Count)
    end).

reached(Value, Wanted) when is_integer(Value) ->
    Value >= Wanted orelse Value.

await(Condition) ->
    case cluster:poll(Condition, ?WAIT_MS, 10) of
        {late, Last} -> error({not_within, ?WAIT_MS, Last});
        _ -> ok
    end.

open(Tag, Node, Options) ->
    {ok, Stream} = barrel_p2p_streams:open(Tag, Node, Options),
    Stream.

fill(Stream, Piece) ->
    ok = barrel_p2p_streams:send(Stream, Piece),
    fill(Stream, Piece).

%% Discards all incoming data, and replies on streams with the tag `Tag'.
accept(Tag, Answer) ->
    receive
        {barrel_p2p_stream, Stream, {opened, Tag, _}} ->
            _ = spawn(fun() -> ok = barrel_p2p_streams:send(Stream, Answer, fin) end);
        {barrel_p2p_stream, _, _} ->
            ok
    end,
    accept(Tag, Answer).

link_to(Node) ->
    Name = atom_to_binary(Node),
    [Link] = [L || #{name := N, draining := false} = L <- barrel_p2p_endpoint:links(), N =:= Name],
    Link.

%%%===================================================================
%%% Streams, on the nodes
%%%===================================================================

start_stream(To) ->
    Caller = self(),
    {Pid, Monitor} = spawn_monitor(fun() ->
        true = register(?MODULE, self()),
        %% stay alive to report the exit reason
        _ = process_flag(trap_exit, true),
        true = monitor_node(To, true),
        Receiver = spawn_link(To, ?MODULE, receive_stream, [self()]),
        Caller ! {self(), started},
        send_stream(To, Receiver, 1, 0)
    end),
    receive
        {Pid, started} ->
            true = erlang:demonitor(Monitor, [flush]),
            ok;
        {'DOWN', Monitor, process, Pid, Reason} ->
            {error, Reason}
    end.

%% Returns the number of acknowledged messages.
sent() ->
    ask(sent).

%% Ends the stream once the receiver has all messages.
stop_stream() ->
    ask(stop).

ask(Question) ->
    Monitor = erlang:monitor(process, ?MODULE),
    ?MODULE ! {Question, {self(), Monitor}},
    receive
        {Monitor, Answer} ->
            true = erlang:demonitor(Monitor, [flush]),
            Answer;
        {'DOWN', Monitor, process, _, Reason} ->
            {stream_ended, Reason}
    end.

send_stream(Node, Receiver, Next, Acked) ->
    Wait =
        case Next - Acked > ?AHEAD of
            true -> infinity;
            false -> 0
        end,
    receive
        {ack, Number} ->
            send_stream(Node, Receiver, Next, Number);
        {sent, {From, Ref}} ->
            From ! {Ref, Acked},
            send_stream(Node, Receiver, Next, Acked);
        {stop, From} ->
            Receiver ! {last, Next - 1},
            end_stream(Node, Receiver, Next - 1, From);
        {nodedown, Node} ->
            report_early_end({nodedown, Node});
        {'EXIT', Receiver, Reason} ->
            report_early_end(Reason)
    after Wait ->
        Receiver ! {Next, payload(Next)},
        send_stream(Node, Receiver, Next + 1, Acked)
    end.

end_stream(Node, Receiver, Last, {From, Ref}) ->
    receive
        {Receiver, all, Last} -> From ! {Ref, {all, Last}};
        {nodedown, Node} -> From ! {Ref, {stream_ended, {nodedown, Node}}};
        {'EXIT', Receiver, Reason} -> From ! {Ref, {stream_ended, Reason}}
    end.

%% The stream ended early. Replies to every request with the reason.
report_early_end(Reason) ->
    receive
        {_Question, {From, Ref}} -> From ! {Ref, {stream_ended, Reason}};
        _ -> ok
    end,
    report_early_end(Reason).

receive_stream(Sender) ->
    receive_stream(Sender, 1).

receive_stream(Sender, Next) ->
    receive
        {last, Last} when Last =:= Next - 1 ->
            Sender ! {self(), all, Last};
        {Next, Payload} ->
            Payload = payload(Next),
            case Next rem ?ANSWER_EACH of
                0 -> Sender ! {ack, Next};
                _ -> ok
            end,
            receive_stream(Sender, Next + 1);
        Other ->
            exit({expected, Next, element(1, Other)})
    end.

%% Mostly small; every twentieth message spans many datagrams.
payload(Number) when Number rem 20 =:= 0 -> binary:copy(<<Number:64>>, 4000);
payload(Number) -> binary:copy(<<Number:64>>, 12).
