%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Application streams between real nodes that have no distribution channel.
%%%
%%% A stream belongs to one process, which receives its events. The cases use an actor for this: a process on the node
%%% that runs the funs it is sent.
-module(streams_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, groups/0, suite/0, init_per_group/2, end_per_group/2]).
-export([
    a_question_is_answered_without_a_channel/1,
    a_passive_reader_takes_what_it_asks_for/1,
    the_active_mode_limits_the_number_of_messages/1,
    a_hand_over_keeps_the_order/1,
    a_stalled_reader_blocks_only_its_writer/1,
    a_failed_open_reports_its_cause/1,
    a_reset_delivers_its_code/1,
    a_reset_that_overtakes_the_answer_delivers_its_code/1,
    a_stream_ends_with_its_owner/1,
    a_crash_of_the_owner_is_a_reset_after_the_data/1,
    an_orderly_end_is_fin_after_the_data/1,
    a_shutdown_during_a_send_is_a_reset/1,
    a_stream_that_waits_in_the_mailbox_of_its_acceptor_is_reset/1,
    a_stream_whose_acceptor_has_just_gone_is_reset/1,
    stalled_readers_share_one_bound/1,
    one_stream_too_many_is_refused/1,
    only_the_exit_of_the_current_owner_counts/1,
    a_watcher_ends_with_its_stream/1,
    the_exit_reason_counts_without_the_application/1,
    unread_data_is_not_reported_as_delivered/1,
    a_thousand_streams_at_once/1,
    busy_streams_all_make_progress/1,
    a_busy_peer_blocks_no_other_peer/1,
    an_unread_channel_blocks_no_stream/1,
    an_acceptor_outlives_the_process_and_the_endpoint/1,
    a_node_that_dies_ends_its_streams/1
]).
%% On the nodes
-export([start_actor/0, ask/2, next/1]).

%% Deadline for an expected event. The tests do not measure how long it takes.
-define(SOON, 60000).
-define(TAG, <<"test">>).
-define(CRASHED, {reset, 16#ffffffff}).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [{group, pair}].

%% All cases share one pair of nodes. The last cases are destructive.
groups() ->
    [
        {pair, [], [
            a_question_is_answered_without_a_channel,
            a_passive_reader_takes_what_it_asks_for,
            the_active_mode_limits_the_number_of_messages,
            a_hand_over_keeps_the_order,
            a_stalled_reader_blocks_only_its_writer,
            a_failed_open_reports_its_cause,
            a_reset_delivers_its_code,
            a_reset_that_overtakes_the_answer_delivers_its_code,
            a_stream_ends_with_its_owner,
            a_crash_of_the_owner_is_a_reset_after_the_data,
            an_orderly_end_is_fin_after_the_data,
            a_shutdown_during_a_send_is_a_reset,
            a_stream_that_waits_in_the_mailbox_of_its_acceptor_is_reset,
            a_stream_whose_acceptor_has_just_gone_is_reset,
            only_the_exit_of_the_current_owner_counts,
            a_watcher_ends_with_its_stream,
            the_exit_reason_counts_without_the_application,
            unread_data_is_not_reported_as_delivered,
            a_thousand_streams_at_once,
            stalled_readers_share_one_bound,
            one_stream_too_many_is_refused,
            busy_streams_all_make_progress,
            a_busy_peer_blocks_no_other_peer,
            an_unread_channel_blocks_no_stream,
            an_acceptor_outlives_the_process_and_the_endpoint,
            a_node_that_dies_ends_its_streams
        ]}
    ].

init_per_group(pair, Config) ->
    Cluster = cluster:new(Config),
    [A, B] = cluster:parallel([fun() -> cluster:start(Cluster, Name, #{start_app => true}) end || Name <- [a, b]]),
    [{cluster, Cluster}, {nodes, {A, B}} | Config].

end_per_group(_Group, _Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

a_question_is_answered_without_a_channel(Config) ->
    {{A, Asker}, {B, Answerer}} = pair(Config, #{}),
    Stream = open(Asker, B),
    ok = in(Asker, fun() -> barrel_p2p_streams:send(Stream, [<<"que">>, "stion"], fin) end),
    {Other, {opened, ?TAG, A}} = next_event(Answerer),
    ?assertEqual({Other, {data, <<"question">>}}, next_event(Answerer)),
    ?assertEqual({Other, fin}, next_event(Answerer)),
    ok = in(Answerer, fun() -> barrel_p2p_streams:send(Other, <<"answer">>, fin) end),
    ?assertEqual([{data, <<"answer">>}, fin, {closed, normal}], [element(2, next_event(Asker)) || _ <- [1, 2, 3]]),
    ?assertEqual({Other, {closed, normal}}, next_event(Answerer)),
    [?assertEqual([], cluster:call(N, erlang, nodes, [connected])) || N <- [A, B]],
    [await_no_streams(N) || N <- [A, B]].

a_passive_reader_takes_what_it_asks_for(Config) ->
    {{_, Writer}, {B, Reader}} = pair(Config, #{active => false}),
    Stream = open(Writer, B),
    {Other, _} = next_event(Reader),
    Recv = fun(Length, Timeout) -> in(Reader, fun() -> barrel_p2p_streams:recv(Other, Length, Timeout) end) end,
    ?assertEqual({error, timeout}, Recv(0, 0)),
    ok = in(Writer, fun() -> barrel_p2p_streams:send(Stream, <<"123456789">>) end),
    ?assertEqual({ok, <<"1234">>}, Recv(4, ?SOON)),
    %% after a timeout the partial data is still buffered
    ?assertEqual({error, timeout}, Recv(6, 1)),
    ?assertEqual({ok, <<"56789">>}, Recv(5, ?SOON)),
    %% more than any window
    Much = fun() -> binary:copy(<<"0123456789abcdef">>, 1_000_000) end,
    ok = in(Writer, fun() -> barrel_p2p_streams:send(Stream, [Much(), "rest"], fin) end),
    ?assert(in(Reader, fun() -> {ok, Much()} =:= barrel_p2p_streams:recv(Other, 16_000_000, ?SOON) end)),
    ?assertEqual({error, fin}, Recv(5, ?SOON)),
    ?assertEqual({ok, <<"rest">>}, Recv(0, ?SOON)),
    ?assertEqual({error, fin}, Recv(0, ?SOON)),
    ok = in(Reader, fun() -> barrel_p2p_streams:close(Other) end),
    ?assertEqual({error, closed}, Recv(0, ?SOON)),
    ?assertEqual({error, enomem}, Recv(16#4000001, 0)).

the_active_mode_limits_the_number_of_messages(Config) ->
    {{_, Writer}, {B, Reader}} = pair(Config, #{active => once}),
    Stream = open(Writer, B),
    {Other, _} = next_event(Reader),
    Send = fun(Byte) ->
        ok = in(Writer, fun() -> barrel_p2p_streams:send(Stream, [Byte]) end),
        %% wait for each byte, because buffered bytes are delivered in one message
        cluster:await(B, fun() ->
            #{received_bytes := Received} = barrel_p2p_streams:info(Other),
            Received > Byte
        end, ?SOON)
    end,
    [Send(Byte) || Byte <- [0, 1]],
    ?assertEqual({Other, {data, <<0>>}}, next_event(Reader)),
    ?assertMatch(#{active := false, waiting := 1}, in(Reader, fun() -> barrel_p2p_streams:info(Other) end)),
    ok = in(Reader, fun() -> barrel_p2p_streams:setopts(Other, [{active, 2}, {priority, 7}]) end),
    ?assertMatch(#{priority := 7}, in(Reader, fun() -> barrel_p2p_streams:info(Other) end)),
    ?assertEqual({Other, {data, <<1>>}}, next_event(Reader)),
    Send(2),
    ?assertEqual([{data, <<2>>}, passive], [element(2, next_event(Reader)) || _ <- [1, 2]]),
    %% counts add up, as those of inet do
    Add = fun(Times) -> in(Reader, fun() -> barrel_p2p_streams:setopts(Other, [{active, Times}]) end) end,
    ?assertEqual([ok, ok], [Add(Times) || Times <- [3, 32764]]),
    ok = in(Reader, fun() -> ?assertError(badarg, barrel_p2p_streams:setopts(Other, [{active, 1}])) end),
    ?assertMatch(#{active := 32767}, in(Reader, fun() -> barrel_p2p_streams:info(Other) end)),
    ok = Add(false),
    ok = in(Writer, fun() -> barrel_p2p_streams:close(Stream) end),
    ?assertEqual({error, fin}, in(Reader, fun() -> barrel_p2p_streams:recv(Other, 0, ?SOON) end)),
    ok = in(Reader, fun() -> barrel_p2p_streams:setopts(Other, [{active, true}]) end),
    ?assertEqual([fin, {closed, normal}], [element(2, next_event(Reader)) || _ <- [1, 2]]).

%% The owner changes ten times while numbers arrive, and then a thousand times as fast as it can.
a_hand_over_keeps_the_order(Config) ->
    {{_, Writer}, {B, First}} = pair(Config, #{}),
    Count = 200_000,
    Stream = open(Writer, B),
    {Other, _} = next_event(First),
    Writing = fun() ->
        spawn(fun() ->
            _ = [ok = barrel_p2p_streams:send(Stream, <<N:32>>) || N <- lists:seq(1, Count)],
            ok = barrel_p2p_streams:send(Stream, [], fin)
        end)
    end,
    _ = in(Writer, Writing),
    Last = lists:foldl(
        fun(_, {_, Pid} = Owner) ->
            {_, Next} = To = actor(B),
            ?assertEqual({error, not_owner}, in(To, fun() -> barrel_p2p_streams:controlling_process(Other, Pid) end)),
            ok = in(Owner, fun() -> barrel_p2p_streams:controlling_process(Other, Next) end),
            To
        end,
        First,
        lists:seq(1, 10)
    ),
    Numbers = in(Last, fun() -> hand_over(Other, 1000) end),
    ?assert(Numbers =:= << <<N:32>> || N <- lists:seq(1, Count) >>),
    ?assertEqual(none, in(First, fun() -> next(0) end)).

a_stalled_reader_blocks_only_its_writer(Config) ->
    {{A, Writer}, {B, Reader}} = pair(Config, #{active => false}),
    Stream = open(Writer, B),
    {Other, _} = next_event(Reader),
    Piece = binary:copy(<<7>>, 10_000),
    Fill = fun Fill(Sent) ->
        case barrel_p2p_streams:send(Stream, Piece, 500) of
            ok -> Fill(Sent + byte_size(Piece));
            {error, timeout} -> Sent
        end
    end,
    Sent = in(Writer, fun() -> Fill(0) end),
    Waiting = 65536,
    true = cluster:await(B, fun() -> Waiting =:= maps:get(waiting, barrel_p2p_streams:info(Other)) end, ?SOON),
    %% the writer blocks once the reader's window and its own queue are full
    ?assert(Sent =< Waiting + cluster:call(A, barrel_p2p_config, get, [pull_budget]) + byte_size(Piece)),
    ?assertMatch(#{queued := Queued} when Queued + Waiting =:= Sent, cluster:call(A, barrel_p2p_streams, info, [Stream])),
    %% another stream of the same link, and a channel
    Besides = open(Writer, B),
    {Beside, _} = next_event(Reader),
    ok = in(Writer, fun() -> barrel_p2p_streams:send(Besides, binary:copy(Piece, 1000), fin) end),
    Read = fun(From, Length) -> in(Reader, fun() -> element(1, barrel_p2p_streams:recv(From, Length, ?SOON)) end) end,
    ?assertEqual(ok, Read(Beside, 10_000_000)),
    ?assertEqual(pong, cluster:ping(A, B)),
    true = cluster:call(A, erlang, disconnect_node, [B]),
    %% the reader resumes and gets all data
    ?assertEqual(ok, Read(Other, Sent)).

a_failed_open_reports_its_cause(Config) ->
    {{A, Opener}, {B, Acceptor}} = pair(Config, #{}),
    Open = fun(Tag, Node) -> in(Opener, fun() -> barrel_p2p_streams:open(Tag, Node) end) end,
    ?assertEqual({error, no_acceptor}, Open(<<"unregistered">>, B)),
    ?assertEqual({error, bad_tag}, Open(<<"barrel_p2p:gossip">>, B)),
    ?assertEqual({error, bad_tag}, Open(<<>>, B)),
    ?assertEqual({error, {connect, self}}, Open(?TAG, A)),
    ?assertEqual({error, {connect, bad_name}}, Open(?TAG, b)),
    ?assertMatch({error, {connect, _}}, Open(?TAG, absent@nowhere)),
    {_, Pid} = Acceptor,
    Register = fun(Tag, By) -> cluster:call(B, barrel_p2p_streams, register_acceptor, [Tag, By]) end,
    {_, Another} = actor(B),
    ?assertEqual({error, conflict}, Register(?TAG, Another)),
    ?assertEqual(ok, Register(?TAG, Pid)),
    ?assertEqual({error, bad_tag}, Register(<<"barrel_p2p:dist">>, Pid)),
    ?assertEqual([{?TAG, Pid}], cluster:call(B, barrel_p2p_streams, list_acceptors, [])),
    ok = cluster:call(B, barrel_p2p_streams, unregister_acceptor, [?TAG]),
    ?assertEqual({error, no_acceptor}, Open(?TAG, B)),
    %% a registration ends with its process
    ok = Register(?TAG, Another),
    true = cluster:call(B, erlang, exit, [Another, kill]),
    cluster:await(B, {erlang, '=:=', [[], {barrel_p2p_streams, list_acceptors, []}]}, ?SOON),
    ?assertEqual({error, no_acceptor}, Open(?TAG, B)).

a_reset_delivers_its_code(Config) ->
    {{_, Opener}, {B, Acceptor}} = pair(Config, #{}),
    Stream = open(Opener, B),
    {Other, _} = next_event(Acceptor),
    ok = in(Acceptor, fun() -> barrel_p2p_streams:reset(Other, 42) end),
    ?assertEqual({Stream, {reset, 42}}, next_event(Opener)),
    ?assertEqual({error, {reset, 42}}, in(Opener, fun() -> barrel_p2p_streams:send(Stream, <<"x">>) end)),
    ?assertEqual({error, closed}, in(Acceptor, fun() -> barrel_p2p_streams:send(Other, <<"x">>) end)).

%% QUIC drops the unread bytes of a stream that is reset, which can include the byte that accepts it.
a_reset_that_overtakes_the_answer_delivers_its_code(Config) ->
    {A, B} = ?config(nodes, Config),
    Refuse = fun Refuse() ->
        receive {barrel_p2p_stream, Stream, {opened, _, _}} -> barrel_p2p_streams:reset(Stream, 42) end,
        Refuse()
    end,
    ok = cluster:run(B, fun() -> barrel_p2p_streams:register_acceptor(<<"refusing">>, spawn(Refuse)) end),
    Open = fun() ->
        case barrel_p2p_streams:open(<<"refusing">>, B) of
            {ok, Stream} -> receive {barrel_p2p_stream, Stream, Event} -> Event end;
            Error -> Error
        end
    end,
    Ends = cluster:run(A, fun() -> cluster:parallel([fun() -> [Open() || _ <- lists:seq(1, 50)] end || _ <- lists:seq(1, 20)]) end),
    ?assertEqual([{reset, 42}], lists:usort(lists:append(Ends))).

a_stream_ends_with_its_owner(Config) ->
    {{A, {_, Pid} = Opener}, {B, Acceptor}} = pair(Config, #{}),
    Stream = open(Opener, B),
    {_, {opened, _, A}} = next_event(Acceptor),
    ok = in(Opener, fun() -> barrel_p2p_streams:send(Stream, <<"last words">>) end),
    true = cluster:call(A, erlang, exit, [Pid, shutdown]),
    ?assertEqual([{data, <<"last words">>}, ?CRASHED], [element(2, next_event(Acceptor)) || _ <- [1, 2]]).

%% The reader begins after the exit, when most of a large write still waits for its window.
a_crash_of_the_owner_is_a_reset_after_the_data(Config) ->
    Exits = [
        fun(_) -> exit(disk_error) end,
        fun(_) -> exit(self(), kill) end,
        fun(_) -> exit(shutdown) end,
        fun(_) -> exit({shutdown, done}) end
    ],
    [
        ?assertEqual({Bytes, ?CRASHED}, write_and_exit(connect(Config, Side), Bytes, Exit))
     || Side <- [opener, acceptor], Bytes <- [0, 10, 3_000_000], Exit <- Exits
    ].

an_orderly_end_is_fin_after_the_data(Config) ->
    Exits = [
        fun(_) -> exit(normal) end,
        fun(Stream) -> exit({shutdown, barrel_p2p_streams:close(Stream)}) end,
        fun(_) -> erpc:execute_call(make_ref(), erlang, node, []) end,
        fun(Stream) -> exit({crash, barrel_p2p_streams:close(Stream)}) end,
        fun(Stream) -> exit({crash, barrel_p2p_streams:send(Stream, [], fin)}) end
    ],
    [
        ?assertEqual({100_000, fin}, write_and_exit(connect(Config, Side), 100_000, Exit))
     || Side <- [opener, acceptor], Exit <- Exits
    ].

a_shutdown_during_a_send_is_a_reset(Config) ->
    Blocks = fun(Stream) ->
        Owner = self(),
        IsBlocked = fun() ->
            process_info(Owner, current_function) =:= {current_function, {barrel_p2p_streams, await, 3}}
        end,
        _ = spawn(fun() -> await(IsBlocked, ?SOON), exit(Owner, shutdown) end),
        barrel_p2p_streams:send(Stream, <<"more">>)
    end,
    GivesUp = fun(Stream) ->
        {error, timeout} = barrel_p2p_streams:send(Stream, <<"more">>, 0),
        exit(normal)
    end,
    [
        ?assertEqual({10_000_000, End}, write_and_exit(connect(Config, opener), 10_000_000, Exit))
     || {Exit, End} <- [{Blocks, ?CRASHED}, {GivesUp, fin}]
    ].

%% The opener must not take it for an empty answer, also after a normal exit.
a_stream_that_waits_in_the_mailbox_of_its_acceptor_is_reset(Config) ->
    Exit = fun(Active, Reason) ->
        {{_, Opener}, {B, {_, Pid} = Acceptor}} = pair(Config, #{active => Active}),
        Stream = open(Opener, B),
        HasMail = fun() -> process_info(Pid, message_queue_len) =:= {message_queue_len, 1} end,
        true = cluster:await(B, HasMail, ?SOON),
        exit_in(Acceptor, fun() -> exit(Reason) end),
        ?assertEqual({Stream, ?CRASHED}, next_event(Opener))
    end,
    [Exit(Active, Reason) || Active <- [true, false], Reason <- [normal, shutdown]].

a_stream_whose_acceptor_has_just_gone_is_reset(Config) ->
    {{_, Opener}, {B, {_, Pid}}} = pair(Config, #{}),
    ok = cluster:call(B, sys, suspend, [barrel_p2p_streams]),
    true = cluster:call(B, erlang, exit, [Pid, kill]),
    HasMail = fun() ->
        process_info(whereis(barrel_p2p_streams), message_queue_len) =/= {message_queue_len, 0}
    end,
    true = cluster:await(B, HasMail, ?SOON),
    Stream = open(Opener, B),
    ok = cluster:call(B, sys, resume, [barrel_p2p_streams]),
    ?assertEqual({Stream, ?CRASHED}, next_event(Opener)).

only_the_exit_of_the_current_owner_counts(Config) ->
    lists:foreach(
        fun({First, Second, End}) ->
            {{{A, _} = Former, Stream}, Reader} = connect(Config, opener),
            {A, Pid} = Next = actor(A),
            exit_in(Former, fun() ->
                ok = barrel_p2p_streams:controlling_process(Stream, Pid),
                exit(First)
            end),
            Exit = fun(_) -> exit(Second) end,
            ?assertEqual({10, End}, write_and_exit({{Next, Stream}, Reader}, 10, Exit))
        end,
        [{normal, crash, ?CRASHED}, {normal, shutdown, ?CRASHED}, {shutdown, normal, fin}, {crash, normal, fin}]
    ),
    PassToDead = fun(Stream) ->
        {Pid, Monitor} = spawn_monitor(fun() -> ok end),
        receive
            {'DOWN', Monitor, _, _, _} -> ok = barrel_p2p_streams:controlling_process(Stream, Pid)
        end,
        exit(normal)
    end,
    ?assertEqual({10, ?CRASHED}, write_and_exit(connect(Config, opener), 10, PassToDead)).

%% The data of an ended stream stays readable, also after a transfer.
a_watcher_ends_with_its_stream(Config) ->
    {{{A, _} = Writer, Out}, {{B, _} = Reader, In}} = connect(Config, opener),
    Count = fun() ->
        Call = {initial_call, {barrel_p2p_stream_watcher, init, 3}},
        length([Pid || Pid <- processes(), process_info(Pid, initial_call) =:= Call])
    end,
    Transfer = fun() -> barrel_p2p_streams:controlling_process(In, self()) end,
    ok = in(Reader, Transfer),
    cluster:await_equal(B, Count, 1, ?SOON),
    ok = in(Writer, fun() -> barrel_p2p_streams:send(Out, <<"kept">>) end),
    ok = in(Writer, fun() -> barrel_p2p_streams:close(Out) end),
    await_no_streams(B),
    ok = in(Reader, Transfer),
    [cluster:await_equal(Node, Count, 0, ?SOON) || Node <- [A, B]],
    ?assertEqual({4, fin}, in(Reader, fun() -> count_bytes(In, 0) end)).

the_exit_reason_counts_without_the_application(Config) ->
    {_, B} = ?config(nodes, Config),
    Plain = cluster:start(?config(cluster, Config), plain, #{}),
    Pair = [{nodes, {Plain, B}} | Config],
    [
        ?assertEqual({10, End}, write_and_exit(connect(Pair, opener), 10, fun(_) -> exit(Why) end))
     || {Why, End} <- [{normal, fin}, {crash, ?CRASHED}]
    ],
    ok = cluster:stop(Plain, halt).

unread_data_is_not_reported_as_delivered(Config) ->
    {{_, Writer}, {B, Reader}} = pair(Config, #{active => false}),
    Stream = open(Writer, B),
    {Other, _} = next_event(Reader),
    ok = in(Writer, fun() -> barrel_p2p_streams:send(Stream, binary:copy(<<7>>, 3_000_000), fin) end),
    ok = in(Reader, fun() -> barrel_p2p_streams:close(Other) end),
    ?assertEqual([fin, {closed, unread}], [element(2, next_event(Writer)) || _ <- [1, 2]]).

a_thousand_streams_at_once(Config) ->
    {{A, Opener}, {B, {_, Echo}}} = pair(Config, #{}),
    _ = cluster:run(B, fun() -> Echo ! {in, self(), make_ref(), fun echo/0} end),
    Open = fun(N) ->
        {ok, Stream} = barrel_p2p_streams:open(?TAG, B, #{priority => N rem 256, timeout => ?SOON}),
        ok = barrel_p2p_streams:send(Stream, <<N:32>>),
        Stream
    end,
    Count = 1000,
    Streams = in(Opener, fun() -> [Open(N) || N <- lists:seq(1, Count)] end),
    [?assertEqual(Count, length(cluster:call(N, barrel_p2p_streams, list, []))) || N <- [A, B]],
    [?assertEqual(Count, length(cluster:call(N, barrel_p2p_streams, list, [To]))) || {N, To} <- [{A, B}, {B, A}]],
    Answers = in(Opener, fun() -> [next(?SOON) || _ <- Streams] end),
    ?assertEqual(
        lists:sort([{Stream, {data, <<N:32>>}} || {Stream, N} <- lists:zip(Streams, lists:seq(1, Count))]),
        lists:sort(Answers)
    ),
    ok = in(Opener, fun() -> lists:foreach(fun barrel_p2p_streams:close/1, Streams) end),
    [await_no_streams(N) || N <- [A, B]].

%% Each reader takes enough to widen its window, and then stops.
stalled_readers_share_one_bound(Config) ->
    {{_, Writer}, {B, Reader}} = pair(Config, #{active => false}),
    Take = fun
        Take(_Stream, Left) when Left =< 0 ->
            ok;
        Take(Stream, Left) ->
            {ok, Data} = barrel_p2p_streams:recv(Stream, 0, ?SOON),
            Take(Stream, Left - byte_size(Data))
    end,
    Stall = fun(_) ->
        Out = open(Writer, B),
        {In, _} = next_event(Reader),
        ok = in(Writer, fun() ->
            barrel_p2p_streams:send(Out, lists:duplicate(200, binary:copy(<<7>>, 100_000)))
        end),
        ok = in(Reader, fun() -> Take(In, 4_000_000) end)
    end,
    lists:foreach(Stall, lists:seq(1, 60)),
    Waiting = cluster:run(B, fun() -> [Bytes || #{waiting := Bytes} <- barrel_p2p_streams:list()] end),
    ?assertEqual(60, length(Waiting)),
    ?assert(lists:sum(Waiting) =< 4 * cluster:call(B, barrel_p2p_config, get, [receive_window])),
    ok = in(Reader, fun() -> reset_all() end).

one_stream_too_many_is_refused(Config) ->
    {{A, Opener}, {B, Acceptor}} = pair(Config, #{}),
    Open = fun() -> barrel_p2p_streams:open(?TAG, B, #{timeout => ?SOON}) end,
    Fill = fun Fill(Count) ->
        case Open() of
            {ok, _} -> Fill(Count + 1);
            Error -> {Count, Error}
        end
    end,
    First = open(Opener, B),
    {Other, _} = next_event(Acceptor),
    ?assertEqual({16383, {error, too_many_streams}}, in(Opener, fun() -> Fill(0) end)),
    ?assertEqual(pong, cluster:ping(A, B)),
    true = cluster:call(A, erlang, disconnect_node, [B]),
    ok = in(Acceptor, fun() -> barrel_p2p_streams:reset(Other, 1) end),
    ?assertEqual({First, {reset, 1}}, next_event(Opener)),
    ?assertEqual({1, {error, too_many_streams}}, in(Opener, fun() -> Fill(0) end)),
    ok = in(Opener, fun() -> reset_all() end).

%% Eight writers send continuously. All make progress, and so does a channel on the same link.
busy_streams_all_make_progress(Config) ->
    {{A, Writer}, {B, Reader}} = pair(Config, #{}),
    Piece = binary:copy(<<7>>, 100_000),
    Write = fun Write(Stream) ->
        case barrel_p2p_streams:send(Stream, Piece) of
            ok -> Write(Stream);
            {error, closed} -> ok
        end
    end,
    Count = 8,
    Streams = [open(Writer, B) || _ <- lists:seq(1, Count)],
    [in(Writer, fun() -> spawn(fun() -> Write(Stream) end), ok end) || Stream <- Streams],
    Enough = fun Enough(Read) ->
        Least = lists:min([0 || map_size(Read) < Count] ++ maps:values(Read)),
        case next(?SOON) of
            _ when Least > 20_000_000 -> ok;
            {Stream, {data, Data}} -> Enough(maps:update_with(Stream, fun(N) -> N + byte_size(Data) end, byte_size(Data), Read));
            {_, {opened, _, _}} -> Enough(Read)
        end
    end,
    ok = in(Reader, fun() -> Enough(#{}) end),
    [?assertEqual(pong, cluster:call(A, net_adm, ping, [B])) || _ <- lists:seq(1, 100)],
    true = cluster:call(A, erlang, disconnect_node, [B]),
    ok = in(Writer, fun() -> lists:foreach(fun barrel_p2p_streams:close/1, Streams) end).

%% While one peer saturates its link with eight streams, another peer exchanges messages with the same node.
a_busy_peer_blocks_no_other_peer(Config) ->
    {{_, Writer}, {B, Reader}} = pair(Config, #{}),
    C = cluster:start(?config(cluster, Config), c, #{start_app => true}),
    {_, Echo} = Answerer = actor(B),
    ok = cluster:call(B, barrel_p2p_streams, register_acceptor, [<<"echo">>, Echo]),
    _ = cluster:run(B, fun() -> Echo ! {in, self(), make_ref(), fun echo/0} end),
    Piece = binary:copy(<<7>>, 100_000),
    Streams = [open(Writer, B) || _ <- lists:seq(1, 8)],
    [
        in(Writer, fun() -> spawn(fun Write() -> ok = barrel_p2p_streams:send(Stream, Piece), Write() end) end)
     || Stream <- Streams
    ],
    {_, Drain} = Reader,
    _ = cluster:run(B, fun() -> Drain ! {in, self(), make_ref(), fun drain/0} end),
    Received = fun() ->
        cluster:run(B, fun() -> lists:sum([N || #{tag := ?TAG, received_bytes := N} <- barrel_p2p_streams:list()]) end)
    end,
    await(fun() -> Received() > 10_000_000 end, ?SOON),
    Before = Received(),
    Asker = actor(C),
    {ok, Stream} = in(Asker, fun() -> barrel_p2p_streams:open(<<"echo">>, B) end),
    Talk = fun() ->
        lists:foreach(
            fun(N) ->
                ok = barrel_p2p_streams:send(Stream, <<N:32>>),
                {Stream, {data, <<N:32>>}} = next(?SOON)
            end,
            lists:seq(1, 1000)
        )
    end,
    %% both make progress
    await(fun() -> ok = in(Asker, Talk), Received() > Before + 10_000_000 end, ?SOON),
    [true = cluster:call(N, erlang, exit, [Pid, kill]) || {N, Pid} <- [Writer, Reader, Answerer]],
    ok = cluster:stop(C, halt).

an_unread_channel_blocks_no_stream(Config) ->
    {{A, Writer}, {B, Reader}} = pair(Config, #{active => false}),
    pong = cluster:ping(A, B),
    {Holder, Inputs} = cluster:stop_reading(B),
    ?assertMatch([_], Inputs),
    Piece = binary:copy(<<7>>, 1_000_000),
    %% the channel is full long before the stream is complete
    Sender = in(Writer, fun() -> spawn(fun Send() -> {unregistered, B} ! Piece, Send() end) end),
    Stream = open(Writer, B),
    {Other, _} = next_event(Reader),
    Count = 300,
    _ = in(Writer, fun() ->
        spawn(fun() -> [ok = barrel_p2p_streams:send(Stream, Piece) || _ <- lists:seq(1, Count)] end)
    end),
    ok = in(Reader, fun() ->
        lists:foreach(fun(_) -> {ok, Piece} = barrel_p2p_streams:recv(Other, byte_size(Piece), ?SOON) end, lists:seq(1, Count))
    end),
    [true = cluster:call(N, erlang, exit, [Pid, kill]) || {N, Pid} <- [{A, Sender}, {B, Holder}]],
    true = cluster:call(A, erlang, disconnect_node, [B]).

an_acceptor_outlives_the_process_and_the_endpoint(Config) ->
    {{_, Opener}, {B, {_, Pid}}} = pair(Config, #{}),
    Opens = fun() ->
        is_tuple(in(Opener, fun() ->
            case barrel_p2p_streams:open(?TAG, B) of
                {ok, _} = Ok -> Ok;
                {error, _} -> false
            end
        end))
    end,
    Serves = fun() -> await(Opens, ?SOON) end,
    ok = cluster:kill_process(B, barrel_p2p_streams),
    Serves(),
    ok = cluster:kill_process(B, barrel_p2p_endpoint),
    %% the old endpoint accepts streams until it has released its port
    {ok, _} = cluster:await(B, {barrel_p2p_endpoint, port, []}, ?SOON),
    Serves(),
    ?assertEqual([{?TAG, Pid}], cluster:call(B, barrel_p2p_streams, list_acceptors, [])).

a_node_that_dies_ends_its_streams(Config) ->
    {{A, Opener}, {B, _}} = pair(Config, #{}),
    Stream = open(Opener, B),
    cluster:kill(B),
    ?assertMatch({Stream, {closed, {link, _}}}, next_event(Opener)),
    ?assertEqual({error, closed}, in(Opener, fun() -> barrel_p2p_streams:send(Stream, <<"x">>) end)),
    await_no_streams(A).

%%%===================================================================
%%% Actors
%%%===================================================================

%% Cleans up after the previous case and starts an actor on each node. The second one is the acceptor.
pair(Config, Options) ->
    {A, B} = ?config(nodes, Config),
    [cluster:run(N, fun() -> [exit(Owner, kill) || #{owner := Owner} <- barrel_p2p_streams:list()] end) || N <- [A, B]],
    [await_no_streams(N) || N <- [A, B]],
    {_, Pid} = Acceptor = actor(B),
    Others = cluster:call(B, barrel_p2p_streams, list_acceptors, []),
    [ok = cluster:call(B, barrel_p2p_streams, unregister_acceptor, [Tag]) || {Tag, _} <- Others],
    ok = cluster:call(B, barrel_p2p_streams, register_acceptor, [?TAG, Pid, Options]),
    {{A, actor(A)}, {B, Acceptor}}.

%% Returns the actors of a passive stream with their handles, the given side first.
connect(Config, Side) ->
    {{_, Opener}, {B, Acceptor}} = pair(Config, #{active => false}),
    {ok, Opened} = in(Opener, fun() -> barrel_p2p_streams:open(?TAG, B, #{active => false}) end),
    {Accepted, _} = next_event(Acceptor),
    case Side of
        opener -> {{Opener, Opened}, {Acceptor, Accepted}};
        acceptor -> {{Acceptor, Accepted}, {Opener, Opened}}
    end.

%% Returns how many bytes the reader gets, and what follows them.
write_and_exit({{Writer, Out}, {Reader, In}}, Bytes, Exit) ->
    exit_in(Writer, fun() ->
        ok = barrel_p2p_streams:send(Out, binary:copy(<<7>>, Bytes)),
        Exit(Out)
    end),
    in(Reader, fun() -> count_bytes(In, 0) end).

exit_in({Node, Pid}, Fun) ->
    cluster:run(Node, fun() -> ?assertError(_, ask(Pid, Fun)) end).

actor(Node) ->
    {Node, cluster:call(Node, ?MODULE, start_actor, [])}.

open(Actor, Node) ->
    {ok, Stream} = in(Actor, fun() -> barrel_p2p_streams:open(?TAG, Node) end),
    Stream.

in({Node, Pid}, Fun) ->
    cluster:call(Node, ?MODULE, ask, [Pid, Fun]).

next_event(Actor) ->
    in(Actor, fun() -> next(?SOON) end).

await_no_streams(Node) ->
    true = cluster:await(Node, {erlang, '=:=', [[], {barrel_p2p_streams, list, []}]}, ?SOON).

await(Condition, Ms) ->
    true = cluster:poll(Condition, Ms, 100).

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @private
start_actor() ->
    spawn(fun() -> act([]) end).

%% Keeps all results, because a stream closes when its handle is garbage collected.
act(Answers) ->
    receive
        {in, From, Ref, Fun} ->
            Answer = Fun(),
            From ! {Ref, Answer},
            act([Answer | Answers])
    end.

%% Passes the stream through `Times' processes. The last one reads all data.
hand_over(Stream, 0) ->
    read_all(Stream, []);
hand_over(Stream, Times) ->
    Former = self(),
    Next = spawn_link(fun() ->
        receive
            {Former, yours} -> Former ! {self(), hand_over(Stream, Times - 1)}
        end
    end),
    ok = barrel_p2p_streams:controlling_process(Stream, Next),
    Next ! {Former, yours},
    receive
        {Next, Answer} -> Answer
    end.

%% @private Runs `Fun' in an actor.
ask(Pid, Fun) ->
    Ref = erlang:monitor(process, Pid),
    Pid ! {in, self(), Ref, Fun},
    receive
        {Ref, Answer} ->
            erlang:demonitor(Ref, [flush]),
            Answer;
        {'DOWN', Ref, process, Pid, Reason} ->
            error(Reason)
    end.

%% @private The next event of any stream.
next(Ms) ->
    receive
        {barrel_p2p_stream, Stream, Event} -> {Stream, Event}
    after Ms -> none
    end.

read_all(Stream, Read) ->
    case next(?SOON) of
        {Stream, {data, Data}} -> read_all(Stream, [Read, Data]);
        {Stream, fin} -> iolist_to_binary(Read)
    end.

count_bytes(Stream, Count) ->
    case barrel_p2p_streams:recv(Stream, 0, ?SOON) of
        {ok, Data} -> count_bytes(Stream, Count + byte_size(Data));
        {error, End} -> {Count, End}
    end.

reset_all() ->
    Reset = fun(#{stream := Stream}) -> barrel_p2p_streams:reset(Stream, 0) end,
    lists:foreach(Reset, barrel_p2p_streams:list()).

drain() ->
    _ = next(infinity),
    drain().

echo() ->
    case next(infinity) of
        {_, {opened, _, _}} -> echo();
        {Stream, {data, Data}} -> ok = barrel_p2p_streams:send(Stream, Data), echo();
        {_, _} -> echo()
    end.
