%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Links that move to other ports and addresses while everything goes on: distribution,
%%% monitors, calls, streams. `path_SUITE' has the same over bad paths, and addresses that a
%%% router changes.
-module(migration_SUITE).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0, init_per_testcase/2, end_per_testcase/2]).
-export([
    a_hundred_migrations_under_load_are_noticed_by_nobody/1,
    a_link_moves_to_an_address_that_is_named/1,
    what_cannot_move_says_why_and_stays/1
]).
%% On the nodes
-export([start_load/1, stop_load/0, take/1]).

%% An event that must come; how long it takes is not what is tested.
-define(SOON, 60000).
-define(TAG, <<"bulk">>).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_hundred_migrations_under_load_are_noticed_by_nobody,
        a_link_moves_to_an_address_that_is_named,
        what_cannot_move_says_why_and_stays
    ].

init_per_testcase(_Case, Config) ->
    [{cluster, cluster:new(Config)} | Config].

end_per_testcase(_Case, Config) ->
    cluster:stop(?config(cluster, Config)).

%%%===================================================================
%%% Cases
%%%===================================================================

%% Fifty from each side. Under them run a process with a monitor and a link to one there, which
%% it calls again and again; numbered messages of 100 kB; and a stream.
a_hundred_migrations_under_load_are_noticed_by_nobody(Config) ->
    [A, B] = pair(Config),
    [ok = cluster:await_nodeup(On, Of, ?SOON) || {On, Of} <- [{A, B}, {B, A}]],
    ok = cluster:call(A, ?MODULE, start_load, [B]),
    [
        begin
            {Before, _} = ends(From, To),
            ok = cluster:call(From, barrel_p2p, migrate_peer, [To, #{timeout => ?SOON}]),
            %% it may be back there for a moment
            true = cluster:await(From, fun() -> Before =/= maps:get(local, summary(To)) end, ?SOON)
        end
     || _ <- lists:seq(1, 50), {From, To} <- [{A, B}, {B, A}]
    ],
    #{calls := Calls, messages := Messages, bytes := Bytes} = Load = cluster:call(A, ?MODULE, stop_load, []),
    ct:pal("under way meanwhile: ~p", [Load]),
    ?assert(Calls > 100 andalso Messages > 10 andalso Bytes > 10_000_000, Load),
    [?assertEqual([], cluster:events(N)) || N <- [A, B]],
    [?assertMatch([#{draining := false}], cluster:call(N, barrel_p2p_endpoint, links, [])) || N <- [A, B]],
    %% where they listen is where it was
    C = cluster:start(?config(cluster, Config), c, #{}),
    [ok = cluster:connect(C, N) || N <- [A, B]].

a_link_moves_to_an_address_that_is_named(Config) ->
    [A, B] = pair(Config),
    [
        begin
            %% port 0 is any; then that very one, which is free again
            ok = cluster:call(From, barrel_p2p, migrate_peer, [To, #{local => {{127, 0, 0, 1}, 0}, timeout => ?SOON}]),
            {{{127, 0, 0, 1}, Port} = Local, _} = ends(From, To),
            ?assertMatch({error, {bind, _}}, cluster:call(From, barrel_p2p, migrate_peer, [To, #{local => Local}])),
            ok = cluster:call(From, barrel_p2p, migrate_peer, [To, #{timeout => ?SOON}]),
            ?assertNotMatch({{_, Port}, _}, ends(From, To)),
            true = cluster:await(
                From,
                fun() -> ok =:= barrel_p2p:migrate_peer(To, #{local => Local}) end,
                ?SOON
            ),
            ?assertMatch({Local, _}, ends(From, To)),
            %% the other one knows where it is now
            true = cluster:await(
                To,
                fun() -> Local =:= maps:get(remote, summary(From)) end,
                ?SOON
            )
        end
     || {From, To} <- [{A, B}, {B, A}]
    ].

what_cannot_move_says_why_and_stays(Config) ->
    [A, B] = pair(Config),
    C = cluster:start(?config(cluster, Config), c, #{env => [{migration_enabled, false}]}),
    ok = cluster:connect(A, C),
    Before = ends(A, B),
    Migrate = fun(Node, To, Options) -> cluster:call(Node, barrel_p2p, migrate_peer, [To, Options]) end,
    ?assertEqual({error, not_connected}, Migrate(A, 'nobody@127.0.0.1', #{})),
    ?assertEqual({error, not_connected}, Migrate(A, A, #{})),
    ?assertEqual({error, peer_migration_disabled}, Migrate(A, C, #{})),
    ?assertEqual({error, migration_disabled}, Migrate(C, A, #{})),
    %% of no network here (RFC 5737)
    ?assertMatch({error, {bind, <<_/binary>>}}, Migrate(A, B, #{local => {{203, 0, 113, 1}, 0}})),
    %% from an address of the other IP version nobody is reached
    ?assertMatch({error, _}, Migrate(A, B, #{local => {{0, 0, 0, 0, 0, 0, 0, 1}, 0}, timeout => 200})),
    [
        ?assertError(badarg, Migrate(A, B, Options))
     || Options <- [#{timeout => 0}, #{local => 9100}, #{local => {{127, 0, 0, 1}, 70000}}, #{remote => 1}, []]
    ],
    ?assertEqual(Before, ends(A, B)),
    ?assertEqual(pong, cluster:ping(A, B)).

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @private Each part ends with the whole when something is wrong.
start_load(To) ->
    Caller = self(),
    Pid = spawn(fun() ->
        true = register(?MODULE, self()),
        Taker = spawn_link(To, ?MODULE, take, [self()]),
        receive
            {Taker, ready} -> ok
        end,
        Monitor = erlang:monitor(process, Taker),
        Parts = [spawn_link(fun() -> Part(To, Taker, 0) end) || Part <- [fun call/3, fun number/3, fun pour/3]],
        Caller ! {self(), started},
        receive
            {stop, From} ->
                _ = [Part ! {stop, self()} || Part <- Parts],
                [Calls, Messages, Bytes] = [receive {Part, Count} -> Count end || Part <- Parts],
                Taker ! {all, self()},
                receive
                    %% every message, and every byte of the stream
                    {Taker, Messages, Bytes} -> From ! {self(), #{calls => Calls, messages => Messages, bytes => Bytes}}
                end;
            {'DOWN', Monitor, process, _, Reason} ->
                exit({taker, Reason})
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
            %% what is linked to it goes on
            receive after infinity -> ok end
    after 0 -> false
    end.

call(To, Taker, Count) ->
    To = erpc:call(To, erlang, node, [], ?SOON),
    stopped(Count + 1) orelse call(To, Taker, Count + 1).

number(To, Taker, Count) ->
    Taker ! {self(), Count + 1, binary:copy(<<(Count + 1):32>>, 25_000)},
    receive
        {Taker, taken} -> stopped(Count + 1) orelse number(To, Taker, Count + 1)
    end.

pour(To, _Taker, 0) ->
    {ok, Stream} = barrel_p2p_streams:open(?TAG, To),
    pour(Stream, 0).

pour(Stream, Sent) ->
    ok = barrel_p2p_streams:send(Stream, bytes(Sent, 65_536)),
    receive
        {stop, From} ->
            ok = barrel_p2p_streams:send(Stream, <<>>, fin),
            From ! {self(), Sent + 65_536},
            receive after infinity -> ok end
    after 0 -> pour(Stream, Sent + 65_536)
    end.

%% A place of the stream that no other has, in every eight bytes.
bytes(From, Length) ->
    << <<At:64>> || At <- lists:seq(From, From + Length - 8, 8)>>.

%% @private The other end of all.
take(Source) ->
    Taker = self(),
    _ = spawn_link(fun() ->
        ok = barrel_p2p_streams:register_acceptor(?TAG, self(), #{active => false}),
        Source ! {Taker, ready},
        receive
            {barrel_p2p_stream, Stream, {opened, ?TAG, _}} -> Taker ! {poured, drink(Stream, 0)}
        end
    end),
    take(Source, 0).

take(Source, Count) ->
    receive
        {From, Number, Payload} when Number =:= Count + 1 ->
            Payload = binary:copy(<<Number:32>>, 25_000),
            From ! {self(), taken},
            take(Source, Number);
        {all, Source} ->
            receive
                {poured, Bytes} -> Source ! {self(), Count, Bytes}
            end
    end.

drink(Stream, Taken) ->
    case barrel_p2p_streams:recv(Stream, 65_536, ?SOON) of
        {ok, Bytes} ->
            Bytes = bytes(Taken, 65_536),
            drink(Stream, Taken + 65_536);
        {error, fin} ->
            Taken
    end.

%%%===================================================================
%%% Nodes
%%%===================================================================

pair(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = cluster:at_once([fun() -> cluster:start(Cluster, Name, #{start_app => true}) end || Name <- [a, b]]),
    ok = cluster:connect(A, B),
    [A, B].

%% Both addresses of the link, as one of them sees it.
ends(Node, Other) ->
    #{local := Local, remote := Remote} = cluster:run(Node, fun() -> summary(Other) end),
    {Local, Remote}.

summary(Other) ->
    {ok, Summary} = barrel_p2p_path_stats:summary(Other),
    Summary.
