%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures bulk on paths that are difficult for a congestion controller, beside `inet_tcp' with Cubic. Every
%%% measurement has a new path and new nodes. It runs in the controlling node of `bench/run.sh --paths'.
-module(barrel_p2p_bench_paths).

%% API
-export([main/0]).

-define(PLACE, barrel_p2p_bench_place).
-define(NODE, barrel_p2p_bench_node).
-define(TIMEOUT_MS, 120000).
%% Only complete messages are counted, so they are small enough for a slow line.
-define(MESSAGE_BYTES, 16384).
%% The least part of the rate that a link is compared with.
-define(ENOUGH, 0.8).

%% @doc Measures the parts that `--only' names, or all, and prints one table.
-spec main() -> no_return().
main() ->
    Known = [reordering, longer_lossy, longer, deep_queue, short_queue, bbr],
    Only = [list_to_atom(Name) || Name <- string:lexemes(os:getenv("BARREL_P2P_BENCH_ONLY", ""), ",")],
    case {Only -- Known, ?PLACE:unavailable()} of
        {[], false} ->
            Rows = [Row || Part <- Known, Only =:= [] orelse lists:member(Part, Only), Row <- measure(Part)],
            io:format("~nCommit ~s, OTP ~s, ~b processors, load ~s at the end:~n", [
                os:getenv("BARREL_P2P_BENCH_COMMIT"),
                erlang:system_info(otp_release),
                erlang:system_info(logical_processors_available),
                barrel_p2p_bench_usage:load()
            ]),
            barrel_p2p_bench_table:print(["path", "figure", "`barrel_p2p`", "`inet_tcp`", "ratio", "target", "met"], Rows),
            halt(0);
        {[], {true, Why}} ->
            io:format("bench: ~ts~n", [Why]),
            halt(1);
        {Unknown, _} ->
            io:format("bench: --paths has no part ~w; it has ~w~n", [Unknown, Known]),
            halt(2)
    end.

measure(Part) ->
    io:format(standard_error, "~s~n", [Part]),
    [[Name | Cells] || {Name, Rows} <- [rows(Part)], Cells <- Rows].

%%%===================================================================
%%% Rows
%%%===================================================================

rows(reordering) ->
    Path = line(40, 20, 262144) ++ [{forward, reorder, 0.1}, {forward, hold, 3}],
    {"40 Mbit/s, 20 ms, 10 % of the packets 3 ms late", [alone_row(Path)]};
rows(longer_lossy) ->
    {"100 Mbit/s, 0.5 % lost, from 10 to 30 ms", longer_rows(fun(Ms) -> [{both, loss, 0.005} | line(100, Ms, 1000000)] end, 10, 30)};
rows(longer) ->
    {"150 Mbit/s, from 2 to 150 ms", longer_rows(fun(Ms) -> line(150, Ms, 2000000) end, 2, 150)};
rows(deep_queue) ->
    Path = line(20, 20, 1500000),
    Late = fun(Carrier) -> hd(beside_tcp(Path, Carrier, 4000, {0, 12000})) end,
    {"20 Mbit/s, 20 ms, a queue of 600 ms", [alone_row(Path), ratio_row("Mbit/s in the first 12 s behind a TCP flow", Late, 1.0)]};
rows(short_queue) ->
    Path = line(20, 40, 25000),
    [Ours, Tcp] = [share(Path, Carrier, {5000, 20000}) || Carrier <- [barrel_p2p, inet_tcp]],
    Share = ["% beside a TCP flow", Ours, Tcp, "", "30 to 70", verdict(Ours >= 30 andalso Ours =< 70)],
    {"20 Mbit/s, 40 ms, a queue of 10 ms", [alone_row(Path), Share]};
rows(bbr) ->
    Share = share(line(50, 20, 262144), barrel_p2p_bbr, {2000, 6000}),
    {"50 Mbit/s, 20 ms, a queue of 40 ms", [["% beside a TCP flow, with `bbr`", Share, "", "", "", ""]]}.

line(Mbit, RttMs, QueueBytes) ->
    [{both, rate, Mbit * 1000000}, {both, delay, RttMs / 2}, {both, queue, QueueBytes}].

alone_row(Path) ->
    ratio_row("Mbit/s alone", fun(Carrier) -> alone(Path, Carrier, [], {3000, 5000}) end, ?ENOUGH).

longer_rows(Line, FromMs, ToMs) ->
    Times = {7000, 3000},
    Changed = fun(Carrier) -> alone(Line(FromMs), Carrier, [{both, delay, ToMs / 2}], Times) end,
    [_, Old | _] = Row = ratio_row("Mbit/s, 7 to 10 s after the change", Changed, ?ENOUGH),
    New = alone(Line(ToMs), barrel_p2p, [], Times),
    [Row, ["Mbit/s of a new link; ratio: old / new", New, "" | judge(Old, New, ?ENOUGH)]].

ratio_row(Figure, Measure, Least) ->
    [Ours, Tcp] = [Measure(Carrier) || Carrier <- [barrel_p2p, inet_tcp]],
    [Figure, Ours, Tcp | judge(Ours, Tcp, Least)].

judge(Ours, Other, Least) ->
    [ratio(Ours, Other), "at least " ++ float_to_list(Least, [{decimals, 1}]), verdict(Ours >= Least * Other)].

ratio(_Ours, Other) when Other == 0 -> "";
ratio(Ours, Other) -> Ours / Other.

verdict(true) -> "yes";
verdict(false) -> "**no**".

%%%===================================================================
%%% Measurements
%%%===================================================================

%% With `Changes', the link first carries bulk on the unchanged path.
alone(Path, Carrier, Changes, Times) ->
    ?PLACE:with_path(Path, fun({Near, _} = Places) ->
        {_, Receiver} = Pair = connect(Carrier, Places),
        start_bulk(Pair),
        _ = Changes =/= [] andalso mbit(Receiver, {0, 1500}),
        lists:foreach(fun(Change) -> ok = ?PLACE:change_path(Near, Change) end, Changes),
        Rate = mbit(Receiver, Times),
        kill([Pair]),
        Rate
    end).

share(Path, Carrier, Times) ->
    [Ours, Tcp] = beside_tcp(Path, Carrier, 0, Times),
    100 * Ours / (Ours + Tcp).

%% Returns the rate of the carrier, and that of a TCP flow which starts `LeadMs' earlier.
beside_tcp(Path, Carrier, LeadMs, Times) ->
    ?PLACE:with_path(Path, fun(Places) ->
        [Pair, {_, TcpReceiver} = Tcp] = Pairs = [connect(One, Places) || One <- [Carrier, inet_tcp]],
        start_bulk(Tcp),
        _ = LeadMs > 0 andalso mbit(TcpReceiver, {0, LeadMs}),
        start_bulk(Pair),
        Requests = [erpc:send_request(node(), fun() -> mbit(Receiver, Times) end) || {_, Receiver} <- Pairs],
        Rates = [erpc:receive_response(Request) || Request <- Requests],
        kill(Pairs),
        Rates
    end).

%%%===================================================================
%%% Nodes
%%%===================================================================

connect(Carrier, {Near, Far}) ->
    ping(boot(Near, Carrier), boot(Far, Carrier)).

%% A killed node leaves its endpoint file, so no name is used twice.
boot(Place, Carrier) ->
    ?PLACE:boot(Place, Carrier, "n" ++ integer_to_list(erlang:unique_integer([positive])), []).

ping(Sender, Receiver) ->
    {_, pong} = call(Sender, first_contact, [?PLACE:name(Receiver)]),
    {Sender, Receiver}.

start_bulk({Sender, Receiver}) ->
    barrel_p2p_bench_subject:start_fan_in(Receiver, [Sender], ?MESSAGE_BYTES).

mbit(Receiver, {WarmMs, RunMs}) ->
    #{bytes := Bytes, micros := Micros} = call(Receiver, window, [WarmMs, RunMs, []]),
    8 * Bytes / Micros.

kill(Pairs) ->
    lists:foreach(fun ?PLACE:kill/1, [Vm || {Sender, Receiver} <- Pairs, Vm <- [Sender, Receiver]]).

call(Vm, Function, Args) ->
    ?PLACE:call(Vm, ?NODE, Function, Args, ?TIMEOUT_MS).
