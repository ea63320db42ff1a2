%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Links that migrate to other ports and addresses without disturbing the distribution, monitors, calls or
%%% streams. `path_SUITE' covers impaired paths and address changes by a router.
-module(migration_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([
    a_hundred_migrations_under_load_disturb_nothing/1,
    a_link_moves_to_a_given_address/1,
    a_failed_migration_reports_why_and_keeps_the_link/1
]).
%% On the nodes
-export([start_load/1, stop_load/0, receive_load/1]).

%% Deadline for an expected event. The tests do not measure how long it takes.
-define(SOON, 60000).
-define(TAG, <<"bulk">>).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_hundred_migrations_under_load_disturb_nothing,
        a_link_moves_to_a_given_address,
        a_failed_migration_reports_why_and_keeps_the_link
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

%% Fifty migrations from each side. The load is a monitor and a link to a remote process, repeated calls, numbered
%% messages of 100 kB, and a stream.
a_hundred_migrations_under_load_disturb_nothing(Config) ->
    [A, B] = pair(Config),
    [ok = cluster:await_nodeup(On, Of, ?SOON) || {On, Of} <- [{A, B}, {B, A}]],
    ok = cluster:call(A, ?MODULE, start_load, [B]),
    [
        begin
            {Before, _} = link_addresses(From, To),
            ok = cluster:call(From, barrel_p2p, migrate_peer, [To, #{timeout => ?SOON}]),
            await_other_port(From, To, Before)
        end
     || _ <- lists:seq(1, 50), {From, To} <- [{A, B}, {B, A}]
    ],
    #{calls := Calls, messages := Messages, bytes := Bytes} = Load = cluster:call(A, ?MODULE, stop_load, []),
    ct:pal("under way meanwhile: ~p", [Load]),
    ?assert(Calls > 100 andalso Messages > 10 andalso Bytes > 10_000_000, Load),
    [?assertEqual([], cluster:events(N)) || N <- [A, B]],
    [?assertMatch([#{draining := false}], cluster:call(N, barrel_p2p_endpoint, links, [])) || N <- [A, B]],
    %% the nodes still listen at their original addresses
    C = cluster:start(?config(cluster, Config), c, #{}),
    [ok = cluster:connect(C, N) || N <- [A, B]].

a_link_moves_to_a_given_address(Config) ->
    [A, B] = pair(Config),
    [
        begin
            {Before, _} = link_addresses(From, To),
            %% first any port; later that same port, once it is free again
            ok = cluster:call(From, barrel_p2p, migrate_peer, [To, #{local => {{127, 0, 0, 1}, 0}, timeout => ?SOON}]),
            {{127, 0, 0, 1}, _} = Local = await_other_port(From, To, Before),
            ?assertMatch({error, {bind, _}}, cluster:call(From, barrel_p2p, migrate_peer, [To, #{local => Local}])),
            ok = cluster:call(From, barrel_p2p, migrate_peer, [To, #{timeout => ?SOON}]),
            _ = await_other_port(From, To, Local),
            true = cluster:await(
                From,
                fun() -> ok =:= barrel_p2p:migrate_peer(To, #{local => Local}) end,
                ?SOON
            ),
            cluster:await_equal(From, fun() -> maps:get(local, summary(To)) end, Local, ?SOON),
            %% the peer sees the new address
            true = cluster:await(
                To,
                fun() -> Local =:= maps:get(remote, summary(From)) end,
                ?SOON
            )
        end
     || {From, To} <- [{A, B}, {B, A}]
    ].

a_failed_migration_reports_why_and_keeps_the_link(Config) ->
    [A, B] = pair(Config),
    C = cluster:start(?config(cluster, Config), c, #{env => [{migration_enabled, false}]}),
    ok = cluster:connect(A, C),
    Before = link_addresses(A, B),
    Migrate = fun(Node, To, Options) -> cluster:call(Node, barrel_p2p, migrate_peer, [To, Options]) end,
    ?assertEqual({error, not_connected}, Migrate(A, 'absent@127.0.0.1', #{})),
    ?assertEqual({error, not_connected}, Migrate(A, A, #{})),
    ?assertEqual({error, peer_migration_disabled}, Migrate(A, C, #{})),
    ?assertEqual({error, migration_disabled}, Migrate(C, A, #{})),
    %% reserved for documentation (RFC 5737)
    ?assertMatch({error, {bind, <<_/binary>>}}, Migrate(A, B, #{local => {{203, 0, 113, 1}, 0}})),
    %% the peer is unreachable from the other IP version
    ?assertMatch({error, _}, Migrate(A, B, #{local => {{0, 0, 0, 0, 0, 0, 0, 1}, 0}, timeout => 200})),
    [
        ?assertError(badarg, Migrate(A, B, Options))
     || Options <- [#{timeout => 0}, #{local => 9100}, #{local => {{127, 0, 0, 1}, 70000}}, #{remote => 1}, [timeout]]
    ],
    ?assertEqual(Before, link_addresses(A, B)),
    ?assertEqual(pong, cluster:ping(A, B)).

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @private Starts the load. All its processes are linked, so any failure ends it.
start_load(To) ->
    Caller = self(),
    Pid = spawn(fun() ->
        true = register(?MODULE, self()),
        Receiver = spawn_link(To, ?MODULE, receive_load, [self()]),
        receive
            {Receiver, ready} -> ok
        end,
        Monitor = erlang:monitor(process, Receiver),
        Parts = [spawn_link(fun() -> Part(To, Receiver, 0) end) || Part <- [fun call/3, fun send_numbered/3, fun write_stream/3]],
        Caller ! {self(), started},
        receive
            {stop, From} ->
                _ = [Part ! {stop, self()} || Part <- Parts],
                [Calls, Messages, Bytes] = [receive {Part, Count} -> Count end || Part <- Parts],
                Receiver ! {all, self()},
                receive
                    %% the receiver got every message and every byte of the stream
                    {Receiver, Messages, Bytes} -> From ! {self(), #{calls => Calls, messages => Messages, bytes => Bytes}}
                end;
            {'DOWN', Monitor, process, _, Reason} ->
                exit({receiver, Reason})
        end
    end),
    receive
        {Pid, started} -> ok
    after ?SOON -> {error, exit(Pid, kill)}
    end.

stop_load() ->
    Pid = whereis(?MODULE),
    Pid ! {stop, self()},
    receive
        {Pid, Load} -> Load
    after ?SOON -> error(lost)
    end.

stopped(Count) ->
    receive
        {stop, From} ->
            From ! {self(), Count},
            %% stay alive for the linked processes
            receive after infinity -> ok end
    after 0 -> false
    end.

call(To, Receiver, Count) ->
    To = erpc:call(To, erlang, node, [], ?SOON),
    stopped(Count + 1) orelse call(To, Receiver, Count + 1).

send_numbered(To, Receiver, Count) ->
    Receiver ! {self(), Count + 1, binary:copy(<<(Count + 1):32>>, 25_000)},
    receive
        {Receiver, taken} -> stopped(Count + 1) orelse send_numbered(To, Receiver, Count + 1)
    end.

write_stream(To, _Taker, 0) ->
    {ok, Stream} = barrel_p2p_streams:open(?TAG, To),
    write_stream(Stream, 0).

write_stream(Stream, Sent) ->
    ok = barrel_p2p_streams:send(Stream, bytes(Sent, 65_536)),
    receive
        {stop, From} ->
            ok = barrel_p2p_streams:send(Stream, <<>>, fin),
            From ! {self(), Sent + 65_536},
            receive after infinity -> ok end
    after 0 -> write_stream(Stream, Sent + 65_536)
    end.

%% Every eight bytes contain their own offset in the stream.
bytes(From, Length) ->
    << <<At:64>> || At <- lists:seq(From, From + Length - 8, 8)>>.

%% @private The receiver of the messages and the stream.
receive_load(Source) ->
    Receiver = self(),
    _ = spawn_link(fun() ->
        ok = barrel_p2p_streams:register_acceptor(?TAG, self(), #{active => false}),
        Source ! {Receiver, ready},
        receive
            {barrel_p2p_stream, Stream, {opened, ?TAG, _}} -> Receiver ! {stream_bytes, read_stream(Stream, 0)}
        end
    end),
    receive_load(Source, 0).

receive_load(Source, Count) ->
    receive
        {From, Number, Payload} when Number =:= Count + 1 ->
            Payload = binary:copy(<<Number:32>>, 25_000),
            From ! {self(), taken},
            receive_load(Source, Number);
        {all, Source} ->
            receive
                {stream_bytes, Bytes} -> Source ! {self(), Count, Bytes}
            end
    end.

read_stream(Stream, Taken) ->
    case barrel_p2p_streams:recv(Stream, 65_536, ?SOON) of
        {ok, Bytes} ->
            Bytes = bytes(Taken, 65_536),
            read_stream(Stream, Taken + 65_536);
        {error, fin} ->
            Taken
    end.

%%%===================================================================
%%% Nodes
%%%===================================================================

pair(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = cluster:parallel([fun() -> cluster:start(Cluster, Name, #{start_app => true}) end || Name <- [a, b]]),
    ok = cluster:connect(A, B),
    [A, B].

%% Returns the local and the remote address of the link, as `Node' sees them.
link_addresses(Node, Other) ->
    #{local := Local, remote := Remote} = cluster:run(Node, fun() -> summary(Other) end),
    {Local, Remote}.

%% Returns the new local address. After a migration the link may briefly return to the old one.
await_other_port(Node, Other, {_, OldPort}) ->
    HasMoved = fun() ->
        case summary(Other) of
            #{local := {_, OldPort}} -> false;
            #{local := New} -> {ok, New}
        end
    end,
    {ok, Local} = cluster:await(Node, HasMoved, ?SOON),
    Local.

summary(Other) ->
    {ok, Summary} = barrel_p2p_path_stats:summary(Other),
    Summary.
