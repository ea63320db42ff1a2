%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures names and groups against their targets: rates beside `pg', the cost of size, and the loss of a node.
%%%
%%% What is compared alternates in each round, on the same nodes. A figure is the median of the rounds, and a ratio the
%%% median of their ratios. A rate ends when all other nodes show the last change, so a queue cannot hide work. The rows
%%% "for the caller" end when the last call returns.
-module(barrel_p2p_bench_growth).

-export([main/0]).
%% On the nodes
-export([churn/2, exit_time/1, start_subscriber/0, publish_rate/1, await_state/3, fill/2, has_names/1, resident/0]).

-type kind() :: pg | barrel_p2p_pg | registry.

-define(CLUSTER, barrel_p2p_test_cluster).
-define(NODES, 5).
-define(ROUNDS, 5).
-define(NAMES, 10000).
-define(PUBLISHES, 20000).
-define(MILLION, 1000000).
-define(WAIT_MS, 300000).

%% @doc The value of `-parts' lists what is measured.
-spec main() -> no_return().
main() ->
    {ok, [Parts]} = init:get_argument(parts),
    barrel_p2p_bench_services:main(fun() ->
        io:format("Erlang/OTP ~s~n", [erlang:system_info(otp_release)]),
        Print = fun(Part) -> barrel_p2p_bench_table:print([Part, "ours", "compared", "ratio", "target"], measure(Part)) end,
        lists:foreach(Print, Parts)
    end).

measure("rates") ->
    with_mesh(fun(Cluster, [First | _]) ->
        Round = fun() ->
            maps:from_list([
                {{Kind, Callers, What}, Rate}
             || Callers <- [1, 20], Kind <- [pg, registry, barrel_p2p_pg], {What, Rate} <- call(Cluster, First, churn, [Kind, Callers])
            ])
        end,
        Rounds = repeat(Round),
        [
            compare([Label, Title], {Kind, Callers, What}, {pg, Callers, What}, Rounds, rate_target(Kind, Target))
         || {Callers, What, Title, Target} <- [
                {1, seen, " a second / `pg`, 1 caller", ">= 0.7"},
                {20, seen, " a second / `pg`, 20 callers", ">= 1"},
                {1, returned, " a second / `pg`, for the caller", ""},
                {20, returned, " a second / `pg`, for 20 callers", ""},
                {20, exits, ": exits a second / `pg`", ">= 1"}
            ],
            {Kind, Label} <- [{registry, "registrations"}, {barrel_p2p_pg, "joins"}]
        ]
    end);
measure("publish") ->
    with_mesh(fun(Cluster, [First | _] = Nodes) ->
        _ = [call(Cluster, Node, start_subscriber, []) || Node <- Nodes],
        ok = ?CLUSTER:await(Cluster, First, fun() -> length(barrel_p2p_pg:get_members(topic)) =:= ?NODES end, ?WAIT_MS),
        Rounds = repeat(fun() -> maps:from_list([{Via, call(Cluster, First, publish_rate, [Via])} || Via <- [direct, tree]]) end),
        [compare("`tree` publishes a second / `direct`, five subscribers", tree, direct, Rounds, ">= 0.3")]
    end);
measure("group") ->
    with_cluster(3, #{}, fun(Cluster, [First | _] = Nodes) ->
        _ = [{ok, _} = ?CLUSTER:call(Cluster, Node, barrel_p2p_pg, start, [pg]) || Node <- Nodes],
        _ = [pong = ?CLUSTER:call(Cluster, First, net_adm, ping, [Node]) || Node <- Nodes],
        Rounds = repeat(fun() -> maps:from_list([{Size, call(Cluster, First, exit_time, [Size])} || Size <- [1000, 100000]]) end),
        [compare("us for an exit in a group of 100,000 / of 1,000", 100000, 1000, Rounds, "<= 2")]
    end);
measure("kill") ->
    Times = [with_cluster(3, #{}, fun(Cluster, Nodes) -> kill_time(Round, Cluster, Nodes) end) || Round <- lists:seq(1, ?ROUNDS)],
    [
        ["s until names are gone after `kill -9`", barrel_p2p_bench_figures:median(Times), "", "", "<= 3"],
        ["the longest of these", lists:max(Times), "", "", "<= 3"]
    ];
measure("million") ->
    with_cluster(3, #{}, fun(Cluster, [First | Others]) ->
        Resident = fun() -> [call(Cluster, Node, resident, []) || Node <- Others] end,
        Before = Resident(),
        Fill = fun(From, To) ->
            ok = call(Cluster, First, fill, [From, To]),
            [ok = ?CLUSTER:await(Cluster, Node, {?MODULE, has_names, [To]}, ?WAIT_MS) || Node <- Others]
        end,
        [Early, Late] = [element(1, timer:tc(Fill, [From + 1, From + ?MILLION div 2])) / 1.0e6 || From <- [0, ?MILLION div 2]],
        Bytes = lists:max([(New - Old) div ?MILLION || {Old, New} <- lists:zip(Before, Resident())]),
        [
            ["s for the second half of a million names / the first", Late, Early, Late / Early, "linear"],
            ["resident bytes for each of them on another node", Bytes, "", "", "<= 600"]
        ]
    end).

rate_target(barrel_p2p_pg, [_ | _]) -> ">= 0.8";
rate_target(_Kind, Target) -> Target.

%% The kills are spread over the period of the keep-alive.
kill_time(Round, Cluster, [Victim | Others]) ->
    ok = call(Cluster, Victim, fill, [1, 100]),
    _ = [ok = ?CLUSTER:await(Cluster, Node, {?MODULE, has_names, [100]}, ?WAIT_MS) || Node <- Others],
    Kill = "kill -9 " ++ ?CLUSTER:os_pid(Cluster, Victim),
    timer:sleep(1000 + Round * 1000 div ?ROUNDS),
    {Us, _} = timer:tc(fun() ->
        "" = os:cmd(Kill),
        [ok = ?CLUSTER:await(Cluster, Node, {?MODULE, has_names, [0]}, ?WAIT_MS) || Node <- Others]
    end),
    Us / 1.0e6.

%% `pg' needs a full mesh. With `connect_all', scopes also announce their changes, as they do in
%% a release that replaces `pg'.
with_mesh(Fun) ->
    Args = ["-kernel", "connect_all", "true", "prevent_overlapping_partitions", "false"],
    with_cluster(?NODES, #{args => Args}, fun(Cluster, Nodes) ->
        lists:foreach(fun(Node) -> start_scopes(Cluster, Node) end, Nodes),
        lists:foreach(fun(Node) -> await_mesh(Cluster, Node) end, Nodes),
        Fun(Cluster, Nodes)
    end).

start_scopes(Cluster, Node) ->
    {ok, _} = ?CLUSTER:call(Cluster, Node, barrel_p2p_pg, start, [pg]),
    {ok, _} = ?CLUSTER:call(Cluster, Node, pg, start, [pg]),
    ok.

await_mesh(Cluster, Node) ->
    ok = ?CLUSTER:await(Cluster, Node, {barrel_p2p_bench_groups, is_ready, [?NODES]}, ?WAIT_MS).

with_cluster(Size, Options, Fun) ->
    {ok, Cluster} = ?CLUSTER:start(Size, Options#{name => growth, timeout => ?WAIT_MS}),
    Result = Fun(Cluster, ?CLUSTER:nodes(Cluster)),
    ok = ?CLUSTER:stop(Cluster),
    Result.

call(Cluster, Node, Function, Arguments) ->
    ?CLUSTER:call(Cluster, Node, ?MODULE, Function, Arguments).

repeat(Round) ->
    [Round() || _ <- lists:seq(1, ?ROUNDS)].

compare(Title, Ours, Other, Rounds, Target) ->
    Median = fun(Read) -> barrel_p2p_bench_figures:median(lists:map(Read, Rounds)) end,
    Ratio = Median(fun(#{Ours := A, Other := B}) -> A / B end),
    [Title, Median(fun(#{Ours := A}) -> A end), Median(fun(#{Other := B}) -> B end), Ratio, Target].

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @doc Gives each of many processes a name or a group of its own, and then kills them. Returns the rates.
-spec churn(kind(), Callers :: pos_integer()) -> [{returned | seen | exits, number()}].
churn(Kind, Callers) ->
    Run = erlang:unique_integer([positive]),
    Shares = [[{{Run, N}, spawn_idle()} || N <- lists:seq(First, ?NAMES, Callers)] || First <- lists:seq(1, Callers)],
    Holders = lists:append(Shares),
    Names = [Name || {Name, _} <- Holders],
    Began = now_us(),
    ok = run_all([fun() -> [ok = add(Kind, Name, Pid) || {Name, Pid} <- Share] end || Share <- Shares]),
    Returned = now_us(),
    ok = await_all(Kind, [element(1, lists:last(Share)) || Share <- Shares], true),
    Seen = now_us(),
    _ = [exit(Pid, kill) || {_, Pid} <- Holders],
    %% exits are handled in about the order of the kills
    ok = await_all(Kind, lists:nthtail(?NAMES - 500, Names), false),
    Gone = now_us(),
    ok = await_all(Kind, Names, false),
    ok = settle(Kind),
    [{What, ?NAMES * 1000000 div Us} || {What, Us} <- [{returned, Returned - Began}, {seen, Seen - Began}, {exits, Gone - Seen}]].

%% @doc Returns the microseconds for each exit of all members of a group.
-spec exit_time(Size :: pos_integer()) -> float().
exit_time(Size) ->
    Pids = [spawn_idle() || _ <- lists:seq(1, Size)],
    ok = barrel_p2p_pg:join(large, Pids),
    ok = barrel_p2p_pg:join({joined, Size}, lists:last(Pids)),
    ok = await_all(barrel_p2p_pg, [{joined, Size}], true),
    Began = now_us(),
    _ = [exit(Pid, kill) || Pid <- Pids],
    %% the small group is cheap to poll
    ok = await_all(barrel_p2p_pg, [{joined, Size}, large], false),
    Took = now_us() - Began,
    ok = settle(barrel_p2p_pg),
    Took / Size.

%% @doc Starts a member of the group `topic', which confirms the last message of each round.
-spec start_subscriber() -> ok.
start_subscriber() ->
    barrel_p2p_pg:join(topic, spawn(fun() -> count_messages(1) end)).

count_messages(Count) ->
    receive
        {Sender, _Payload} -> _ = Count rem ?PUBLISHES =:= 0 andalso (Sender ! confirmed)
    end,
    count_messages(Count + 1).

%% @doc Returns how many messages of 100 bytes one process gets to all subscribers in a second.
-spec publish_rate(direct | tree) -> non_neg_integer().
publish_rate(Via) ->
    Message = {self(), <<0:100/unit:8>>},
    Began = now_us(),
    _ = [ok = barrel_p2p_pg:publish(pg, topic, Message, #{via => Via}) || _ <- lists:seq(1, ?PUBLISHES)],
    _ = [receive confirmed -> ok after ?WAIT_MS -> error(not_confirmed) end || _ <- lists:seq(1, ?NODES)],
    ?PUBLISHES * 1000000 div (now_us() - Began).

%% @doc Waits until each of the names exists on this node, or until none does.
-spec await_state(kind(), Names :: [term()], Exists :: boolean()) -> ok.
await_state(Kind, Names, Exists) ->
    case lists:dropwhile(fun(Name) -> exists(Kind, Name) =:= Exists end, Names) of
        [] -> ok;
        Rest -> timer:sleep(1), await_state(Kind, Rest, Exists)
    end.

%% @doc Registers names with 20 callers.
-spec fill(From :: pos_integer(), To :: pos_integer()) -> ok.
fill(From, To) ->
    Holder = spawn_idle(),
    Fill = fun(First) -> lists:foreach(fun(N) -> ok = add(registry, {device, N}, Holder) end, lists:seq(First, To, 20)) end,
    run_all([fun() -> Fill(First) end || First <- lists:seq(From, From + 19)]).

%% @doc Whether this node sees that many names.
-spec has_names(non_neg_integer()) -> boolean().
has_names(Count) ->
    maps:get(names, barrel_p2p_services:stats()) =:= Count.

%% @doc Returns the resident memory of this VM in bytes.
-spec resident() -> non_neg_integer().
resident() ->
    maps:get(resident, barrel_p2p_bench_services:memory()).

await_all(Kind, Names, Exists) ->
    Nodes = [node() | nodes()],
    [{ok, ok}] = lists:usort(erpc:multicall(Nodes, ?MODULE, await_state, [Kind, Names, Exists], ?WAIT_MS)),
    ok.

%% The notes of leaves are removed after two seconds, which must not slow what is measured next.
settle(barrel_p2p_pg) ->
    ok = barrel_p2p_test_node:await(fun() -> maps:get(own, barrel_p2p_entries:stats()) =:= 0 end, ?WAIT_MS),
    Last = spawn_idle(),
    ok = barrel_p2p_pg:join(Last, Last),
    ok = await_all(barrel_p2p_pg, [Last], true),
    barrel_p2p_pg:leave(Last, Last);
settle(_Kind) ->
    ok.

add(registry, Name, Pid) -> barrel_p2p:register_service(Name, Pid, #{});
add(Module, Group, Pid) -> Module:join(Group, Pid).

exists(registry, Name) -> barrel_p2p_services:pids(Name) =/= [];
exists(Module, Group) -> Module:get_members(Group) =/= [].

run_all(Funs) ->
    Running = [spawn_monitor(Fun) || Fun <- Funs],
    lists:foreach(fun({_, Monitor}) -> receive {'DOWN', Monitor, process, _, Reason} -> normal = Reason end end, Running).

spawn_idle() ->
    spawn(fun() -> receive never -> ok end end).

now_us() ->
    erlang:monotonic_time(microsecond).
