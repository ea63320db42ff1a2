%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Closed streams whose node goes before they are delivered. Each case has a sender and a
%%% reader of its own. The reader takes nothing until the case lets it.
-module(stream_stops_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([
    sigterm_waits_for_late_readers/1,
    a_stop_of_the_application_waits_also_with_another_carrier/1,
    a_leave_and_a_drain_wait_for_late_readers/1,
    a_stop_cuts_and_logs_what_is_not_read/1,
    an_unreachable_peer_holds_up_neither_a_drain_nor_a_stop/1,
    a_link_that_ends_during_a_stop_is_logged/1,
    a_stop_waits_for_a_fin_that_has_not_arrived/1,
    a_stop_logs_a_fin_that_never_arrives/1,
    a_halt_reports_what_it_cuts/1
]).

-define(WAIT_MS, 60000).
-define(TAG, <<"files">>).
%% What a reader accepts before it reads, and a size beyond that.
-define(WINDOW, 65536).
-define(LARGE, 200000).
-define(CUT, {reset, 16#ffffffff}).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        sigterm_waits_for_late_readers,
        a_stop_of_the_application_waits_also_with_another_carrier,
        a_leave_and_a_drain_wait_for_late_readers,
        a_stop_cuts_and_logs_what_is_not_read,
        an_unreachable_peer_holds_up_neither_a_drain_nor_a_stop,
        a_link_that_ends_during_a_stop_is_logged,
        a_stop_waits_for_a_fin_that_has_not_arrived,
        a_stop_logs_a_fin_that_never_arrives,
        a_halt_reports_what_it_cuts
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

sigterm_waits_for_late_readers(Config) ->
    {Sender, Reader, Log} = start_pair(Config, #{}),
    Ends = [{close, fin}, {fin, fin}, {{exit, normal}, fin}] ++
        [{{exit, Reason}, ?CUT} || Reason <- [shutdown, crash]],
    Many = Ends ++ lists:duplicate(30, {close, fin}),
    Streams = [send(Sender, Reader, ?LARGE, How) || {How, _} <- Many],
    Idle = send(Sender, Reader, 10, stay_open),
    ok = cluster:signal(Sender, "TERM"),
    ok = await_delivery(Sender),
    ?assertEqual([{?LARGE, End} || {_, End} <- Many], read(Reader, Streams)),
    ok = cluster:await_exit(Sender, ?WAIT_MS),
    ?assertMatch([{10, End}] when End =/= fin, read(Reader, [Idle])),
    ?assertEqual([], list_entries(Log)).

%% The endpoint closes with the application.
a_stop_of_the_application_waits_also_with_another_carrier(Config) ->
    Options = #{carrier => inet_tcp, kernel => cluster:tcp_ports()},
    {Sender, Reader, Log} = start_pair(Config, Options),
    Stream = send(Sender, Reader, ?LARGE, close),
    Stop = start_call(Sender, application, stop, [barrel_p2p]),
    ok = await_delivery(Sender),
    ?assertEqual([{?LARGE, fin}], read(Reader, [Stream])),
    ?assertEqual(ok, await_result(Stop)),
    ?assertEqual([], list_entries(Log)).

a_leave_and_a_drain_wait_for_late_readers(Config) ->
    {Sender, Reader, Log} = start_pair(Config, #{}),
    Stream = send(Sender, Reader, ?LARGE, close),
    ?assertMatch({ok, #{streams := [#{tag := ?TAG}]}}, drain(Sender, 0)),
    Leave = start_call(Sender, barrel_p2p, leave, []),
    ok = await_delivery(Sender),
    ?assertEqual([{?LARGE, fin}], read(Reader, [Stream])),
    ?assertEqual(ok, await_result(Leave)),
    ?assertMatch({ok, #{streams := []}}, drain(Sender, ?WAIT_MS)),
    ?assertEqual([], list_entries(Log)).

a_stop_cuts_and_logs_what_is_not_read(Config) ->
    {Sender, Reader, Log} = start_pair(Config, #{}),
    Small = [send(Sender, Reader, ?WINDOW, How) || How <- [close, fin]],
    Large = [send(Sender, Reader, ?LARGE, How) || How <- [close, fin]],
    ok = cluster:stop(Sender, init_stop),
    %% the link has ended before the first read
    ?assertEqual([{?WINDOW, fin}, {?WINDOW, fin}], read(Reader, Small)),
    ?assertEqual([{?WINDOW, ?CUT}, {?WINDOW, ?CUT}], read(Reader, Large)),
    assert_entry(Log, Reader, 2 * (?LARGE - ?WINDOW), ["has cut", "in time", "streams: 2"]).

an_unreachable_peer_holds_up_neither_a_drain_nor_a_stop(Config) ->
    {Sender, Reader, Log} = start_pair(Config, #{env => [{idle_timeout_ms, 10 * ?WAIT_MS}]}),
    Stream = send(Sender, Reader, ?LARGE, close),
    ok = cluster:signal(Reader, "STOP"),
    ?assertMatch({ok, #{streams := []}}, drain(Sender, ?WAIT_MS)),
    ok = cluster:stop(Sender, sigterm),
    ok = cluster:signal(Reader, "CONT"),
    ?assertMatch([{?WINDOW, End}] when End =/= fin, read(Reader, [Stream])),
    assert_entry(Log, Reader, ?LARGE - ?WINDOW, ["has cut", "is unreachable"]).

a_link_that_ends_during_a_stop_is_logged(Config) ->
    {Sender, Reader, Log} = start_pair(Config, #{}),
    _ = send(Sender, Reader, ?LARGE, close),
    ok = cluster:signal(Sender, "TERM"),
    ok = await_delivery(Sender),
    ok = cluster:kill(Reader),
    ok = cluster:await_exit(Sender, ?WAIT_MS),
    assert_entry(Log, Reader, ?LARGE - ?WINDOW, ["has cut"]).

%% The owner stays, as if it waited for a receipt. All data fits into the window.
a_stop_waits_for_a_fin_that_has_not_arrived(Config) ->
    {Sender, Reader, Log} = start_pair(Config, #{env => [{suspect_timeout_ms, ?WAIT_MS}]}),
    Stream = send_fin_to_paused(Sender, Reader),
    ok = cluster:signal(Sender, "TERM"),
    ok = await_delivery(Sender),
    ok = cluster:signal(Reader, "CONT"),
    ok = cluster:await_exit(Sender, ?WAIT_MS),
    ?assertEqual([{1010, fin}], read(Reader, [Stream])),
    ?assertEqual([], list_entries(Log)).

a_stop_logs_a_fin_that_never_arrives(Config) ->
    {Sender, Reader, Log} = start_pair(Config, #{}),
    _ = send_fin_to_paused(Sender, Reader),
    ok = cluster:stop(Sender, sigterm),
    ok = cluster:signal(Reader, "CONT"),
    assert_entry(Log, Reader, 0, ["has cut"]).

a_halt_reports_what_it_cuts(Config) ->
    Cluster = ?config(cluster, Config),
    Reader = start_reader(Cluster, #{}),
    Script = io_lib:format(
        "{ok, _} = application:ensure_all_started(barrel_p2p),"
        "{ok, S} = barrel_p2p_streams:open(~p, ~p),"
        "ok = barrel_p2p_streams:send(S, <<0:~b/unit:8>>, fin), halt().",
        [?TAG, Reader, ?LARGE]
    ),
    {0, Output} = cluster:boot_fails(Cluster, sender, #{args => ["-eval", lists:flatten(Script)]}),
    Line = io_lib:format("was cut.*bytes: ~b, peer: ~s, tag: files", [?LARGE - ?WINDOW, Reader]),
    ?assertMatch({match, _}, re:run(Output, Line), Output),
    ?assertEqual([{?WINDOW, closed}], read(Reader, [accept(Reader)])).

%%%===================================================================
%%% Steps
%%%===================================================================

%% The log of the sender is a file, because the cases read it after the stop.
start_pair(Config, Options) ->
    Cluster = ?config(cluster, Config),
    [Sender, Reader] = cluster:parallel([
        fun() -> cluster:start(Cluster, sender, Options#{start_app => true}) end,
        fun() -> start_reader(Cluster, Options) end
    ]),
    ok = cluster:call(Sender, barrel_p2p, join, [Reader, #{await => ?WAIT_MS}]),
    Log = filename:join(cluster:dir(Cluster), "entries.log"),
    Handler = #{config => #{file => Log}, formatter => {logger_formatter, #{single_line => true}}},
    ok = cluster:call(Sender, logger, add_handler, [?MODULE, logger_std_h, Handler]),
    {Sender, Reader, Log}.

start_reader(Cluster, Options) ->
    Reader = cluster:start(Cluster, reader, Options#{start_app => true}),
    ok = cluster:run(Reader, fun() ->
        true = register(?MODULE, spawn(fun() -> serve([]) end)),
        barrel_p2p_streams:register_acceptor(?TAG, whereis(?MODULE), #{active => false})
    end),
    Reader.

%% Returns the reader's handle, when that node has all that fits into its window.
send(Sender, Reader, Bytes, How) ->
    _ = cluster:run(Sender, fun() -> spawn(fun() -> write(Reader, Bytes, How) end) end),
    Stream = accept(Reader),
    Waiting = fun() -> map_get(waiting, barrel_p2p_streams:info(Stream)) end,
    true = cluster:await_equal(Reader, Waiting, min(Bytes, ?WINDOW), ?WAIT_MS),
    Stream.

send_fin_to_paused(Sender, Reader) ->
    Stream = send(Sender, Reader, 10, stay_open),
    ok = cluster:signal(Reader, "STOP"),
    ok = cluster:run(Sender, fun() ->
        [#{stream := Out}] = barrel_p2p_streams:list(),
        barrel_p2p_streams:send(Out, binary:copy(<<7>>, 1000), fin)
    end),
    Stream.

accept(Reader) ->
    cluster:run(Reader, fun() ->
        ?MODULE ! {accept, self()},
        receive
            {accepted, Stream} -> Stream
        end
    end).

%% Returns for each stream how many bytes it has, and what follows them.
read(Reader, Streams) ->
    cluster:run(Reader, fun() -> [count_bytes(Stream, 0) || Stream <- Streams] end).

drain(Node, Ms) ->
    cluster:call(Node, barrel_p2p, drain, [#{timeout => Ms}]).

%% Waits until the stop or the leave has nothing left to wait for but the streams.
await_delivery(Sender) ->
    IsWaiting = fun(Pid) ->
        case process_info(Pid, current_stacktrace) of
            {current_stacktrace, Stack} -> lists:keymember(barrel_p2p_stream_delivery, 1, Stack);
            undefined -> false
        end
    end,
    true = cluster:await(Sender, fun() -> lists:any(IsWaiting, processes()) end, ?WAIT_MS),
    ok.

start_call(Node, Module, Function, Arguments) ->
    erpc:send_request(node(), cluster, call, [Node, Module, Function, Arguments]).

await_result(Request) ->
    erpc:receive_response(Request, ?WAIT_MS).

list_entries(Log) ->
    {ok, Text} = file:read_file(Log),
    [Line || Line <- string:lexemes(Text, "\n"), string:find(Line, "closed streams") =/= nomatch].

assert_entry(Log, Peer, Bytes, Parts) ->
    [Entry] = list_entries(Log),
    All = ["tag: files", atom_to_list(Peer), "bytes: " ++ integer_to_list(Bytes) ++ "," | Parts],
    ?assertEqual([], [Part || Part <- All, string:find(Entry, Part) =:= nomatch], Entry).

%%%===================================================================
%%% On the nodes
%%%===================================================================

write(Reader, Bytes, How) ->
    {ok, Stream} = barrel_p2p_streams:open(?TAG, Reader),
    Data = binary:copy(<<7>>, Bytes),
    case How of
        fin -> ok = barrel_p2p_streams:send(Stream, Data, fin);
        _ -> ok = barrel_p2p_streams:send(Stream, Data)
    end,
    case How of
        close -> barrel_p2p_streams:close(Stream);
        {exit, Reason} -> exit(Reason);
        _OwnerStays -> timer:sleep(infinity)
    end.

%% Keeps the handles, which the cases know only by reference.
serve(Streams) ->
    receive
        {accept, From} ->
            receive
                {barrel_p2p_stream, Stream, {opened, _, _}} ->
                    From ! {accepted, Stream},
                    serve([Stream | Streams])
            end
    end.

count_bytes(Stream, Count) ->
    case barrel_p2p_streams:recv(Stream, 0, ?WAIT_MS) of
        {ok, Data} -> count_bytes(Stream, Count + byte_size(Data));
        {error, End} -> {Count, End}
    end.
