%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Helpers for tests of sleeping channels, and numbered traffic that crosses their sleeps.
-module(sleeping).

%% In the test
-export([forced/1, force/2, sparse_env/0, start_members/3, join/1, await_members/1, restart_unseen/4]).
-export([await_state/3, await_unlinked/1, await_pair/1, assert_stays_awake/2, exchange/3]).
-export([watch/2, send/2, assert_delivered/2, assert_survived/2, await_down/3, await_closers/1]).
%% On the nodes
-export([state/1, sleeps/1, inbox/1, start_receiver/0, send_rounds/2]).

-define(SOON, 60000).
%% Messages of one round.
-define(BURST, 20).
%% One message in this many has megabytes.
-define(LARGE_EVERY, 997).

%% @doc The `os_env' of a node whose channels sleep after `Ms', also to its neighbours.
-spec forced(Ms :: pos_integer()) -> [{string(), string()}].
forced(Ms) ->
    [{"BARREL_P2P_FORCE_SLEEP_MS", integer_to_list(Ms)}].

%% @doc Like {@link forced/1}, on a running node.
-spec force(node(), Ms :: pos_integer() | none) -> ok.
force(Node, Ms) ->
    true = cluster:call(Node, os, putenv, ["BARREL_P2P_FORCE_SLEEP_MS", lists:concat([Ms])]),
    ok.

%% @doc The `env' with which five or more members have channels that soon sleep and lose their links.
%% Five are best: of six, four can fill their views with each other and leave the rest apart.
-spec sparse_env() -> [{atom(), term()}].
sparse_env() ->
    [{dist_sleep_ms, 200}, {active_size, 3}, {small_cluster_size, 0}].

-spec start_members(cluster:cluster(), [atom()], cluster:options()) -> [node()].
start_members(Cluster, Names, Options) ->
    Start = fun(Name) -> cluster:start(Cluster, Name, Options#{start_app => true}) end,
    Nodes = cluster:parallel([fun() -> Start(Name) end || Name <- Names]),
    ok = join(Nodes),
    Nodes.

%% @doc Joins the other nodes to the first.
-spec join([node()]) -> ok.
join([First | Others] = Nodes) ->
    [ok = cluster:call(Node, barrel_p2p, join, [First, #{await => ?SOON}]) || Node <- Others],
    await_members(Nodes).

-spec await_members([node()]) -> ok.
await_members(Nodes) ->
    KnowsAll = fun() -> Nodes -- barrel_p2p:members() =:= [] end,
    lists:foreach(fun(Node) -> true = cluster:await(Node, KnowsAll, ?SOON) end, Nodes).

%% @doc Kills a member and restarts it at its port, while `Observer' is paused and so never finds
%% that port closed. The member joins a third node.
-spec restart_unseen(cluster:cluster(), node(), Observer :: node(), All :: [node()]) -> ok.
restart_unseen(Cluster, Node, Observer, All) ->
    {ok, Port} = cluster:call(Node, barrel_p2p_dist, listen_port, []),
    ok = cluster:signal(Observer, "STOP"),
    ok = cluster:kill(Node),
    [Contact | _] = All -- [Node, Observer],
    true = cluster:await_equal(Contact, {netns, path, [Node]}, no_link, ?SOON),
    Node = cluster:restart(Cluster, Node, #{args => ["-barrel_p2p_dist_port", integer_to_list(Port)]}),
    ok = cluster:signal(Observer, "CONT"),
    join([Contact, Node]).

%% @doc Waits until these channels are awake, and asserts that none sleeps in the next three seconds.
-spec assert_stays_awake(node(), Peers :: [node()]) -> ok.
assert_stays_awake(Node, Peers) ->
    [ok = await_state(awake, Node, Peer) || Peer <- Peers],
    Count = fun() -> lists:map(fun sleeps/1, Peers) end,
    Before = cluster:run(Node, Count),
    timer:sleep(3000),
    Before = cluster:run(Node, Count),
    ok.

%% @doc Connects and watches all pairs. Returns two nodes whose channel sleeps without a link.
-spec await_pair([node()]) -> {node(), node()}.
await_pair(Nodes) ->
    ok = await_members(Nodes),
    Pairs = [{A, B} || A <- Nodes, B <- Nodes, A < B],
    %% Twice, because a new channel can end one that the other node still had.
    _ = [{watch(A, B), watch(B, A)} || {A, B} <- Pairs ++ Pairs],
    Pair = await_unlinked(Pairs),
    lists:foreach(fun cluster:forget_events/1, Nodes),
    Pair.

%% @doc Returns the first of these pairs whose channel sleeps without a link.
-spec await_unlinked([{node(), node()}]) -> {node(), node()}.
await_unlinked(Pairs) ->
    Find = fun() ->
        case lists:search(fun({A, B}) -> is_unlinked(A, B) end, Pairs) of
            {value, Pair} -> {ok, Pair};
            false -> none
        end
    end,
    {ok, Found} = cluster:poll(Find, ?SOON, 250),
    Found.

is_unlinked(A, B) ->
    Check = fun(Peer) -> state(Peer) =:= asleep andalso netns:path(Peer) =:= no_link end,
    cluster:run(A, Check, [B]) andalso cluster:run(B, Check, [A]).

%% @doc Lets a process of `A' monitor one of `B'. Sends no packet if such a monitor stands already.
-spec watch(node(), node()) -> ok.
watch(A, B) ->
    case cluster:run(A, fun() -> whereis(B) =/= undefined andalso inbox(B) =:= [] end) of
        true -> ok;
        false -> cluster:run(A, fun() -> start_watcher(B) end)
    end.

%% The watcher has the name of the peer, and keeps its messages.
start_watcher(Peer) ->
    ok = stop_watcher(whereis(Peer)),
    Caller = self(),
    Watcher = spawn(fun() ->
        _ = erlang:monitor(process, {init, Peer}),
        Caller ! {self(), net_adm:ping(Peer)},
        timer:sleep(infinity)
    end),
    true = register(Peer, Watcher),
    receive
        {Watcher, Answer} -> pong = Answer
    end,
    ok.

stop_watcher(undefined) ->
    ok;
stop_watcher(Watcher) ->
    true = exit(Watcher, kill),
    Monitor = erlang:monitor(process, Watcher),
    receive
        {'DOWN', Monitor, process, Watcher, _} -> ok
    end.

%% @doc The messages of the process that watches `Peer'.
-spec inbox(node()) -> [term()].
inbox(Peer) ->
    {messages, Messages} = process_info(whereis(Peer), messages),
    Messages.

%% @doc Sends one message over a watched channel, without waiting for it.
-spec send(From :: node(), To :: node()) -> ok.
send(From, To) ->
    hello = cluster:call(From, erlang, send, [{From, To}, hello]),
    ok.

%% @doc Asserts that the message of {@link send/2} arrives once, and that the channel has not ended.
-spec assert_delivered(From :: node(), To :: node()) -> ok.
assert_delivered(From, To) ->
    true = cluster:await(To, fun() -> inbox(From) =/= [] end, ?SOON),
    pong = cluster:ping(To, From),
    {[hello], []} = {cluster:run(To, fun inbox/1, [From]), cluster:run(From, fun inbox/1, [To])},
    watch(To, From).

%% @doc Asserts that a watched channel has not ended, and carries a message.
-spec assert_survived(From :: node(), To :: node()) -> ok.
assert_survived(From, To) ->
    ok = send(From, To),
    assert_delivered(From, To).

%% @doc Waits until `A' has the `nodedown' and the `DOWN' of `B'. Returns the `nodedown_reason'.
-spec await_down(node(), node(), Ms :: pos_integer()) -> term().
await_down(A, B, Ms) ->
    {Us, Reason} = timer:tc(cluster, await_nodedown, [A, B, Ms]),
    ct:log("~ts has lost ~ts after ~b ms: ~p", [A, B, Us div 1000, Reason]),
    true = cluster:await(A, fun() -> lists:keymember(noconnection, 5, inbox(B)) end, ?SOON),
    Reason.

%% @doc Waits until no closer outlives its channel.
-spec await_closers(node()) -> ok.
await_closers(Node) ->
    Orphan = [{initial_call, {barrel_p2p_dist_closer, init, 3}}, {monitors, []}],
    IsOrphan = fun(Pid) -> process_info(Pid, [initial_call, monitors]) =:= Orphan end,
    true = cluster:await_equal(Node, fun() -> lists:filter(IsOrphan, processes()) end, [], ?SOON),
    ok.

%% @doc Waits for a state at both ends of a channel.
-spec await_state(barrel_p2p_dist_sleep:state(), node(), node()) -> ok.
await_state(State, A, B) ->
    true = cluster:await(A, fun() -> state(B) =:= State end, ?SOON),
    true = cluster:await(B, fun() -> state(A) =:= State end, ?SOON),
    ok.

%% @doc Both nodes send `?BURST' numbered messages for each of `Sleeps' sleeps. Raises if one is
%% missing or out of order, and at a `nodedown'. Returns the messages and sleeps that each node saw.
-spec exchange(node(), node(), #{sleeps := pos_integer(), span_ms := pos_integer(), seed := integer()}) ->
    [#{messages := pos_integer(), sleeps := pos_integer()}].
exchange(A, B, Options) ->
    [AtA, AtB] = [cluster:call(Node, ?MODULE, start_receiver, []) || Node <- [A, B]],
    cluster:parallel([
        fun() -> cluster:call(From, ?MODULE, send_rounds, [To, Options], infinity) end
     || {From, To} <- [{A, AtB}, {B, AtA}]
    ]).

-spec state(node()) -> barrel_p2p_dist_sleep:state() | none.
state(Peer) ->
    case barrel_p2p_dist_ctrl:find(Peer) of
        {ok, #{state := State}} -> State;
        error -> none
    end.

-spec sleeps(node()) -> non_neg_integer().
sleeps(Peer) ->
    {ok, #{sleeps := Sleeps}} = barrel_p2p_dist_ctrl:find(Peer),
    Sleeps.

-spec start_receiver() -> pid().
start_receiver() ->
    spawn(fun() -> receive_from(1) end).

receive_from(N) ->
    Expected = message(N),
    receive
        Expected -> receive_from(N + 1);
        done -> exit({received, N - 1});
        Other -> exit({expected, N, element(1, Other)})
    end.

%% The atoms pass through the atom cache.
message(N) when N rem ?LARGE_EVERY =:= 0 -> {N, binary:copy(<<N:32>>, 1 bsl 19)};
message(N) -> {N, list_to_atom("atom_" ++ integer_to_list(N rem 101))}.

-spec send_rounds(pid(), map()) -> #{messages := pos_integer(), sleeps := pos_integer()}.
send_rounds(To, #{sleeps := Rounds, span_ms := SpanMs, seed := Seed}) ->
    _ = rand:seed(exsss, {Seed, erlang:phash2(node()), 0}),
    Monitor = erlang:monitor(process, To),
    Before = sleeps(node(To)),
    lists:foreach(fun(Round) -> send_round(To, Round, Before, SpanMs) end, lists:seq(0, Rounds - 1)),
    To ! done,
    Messages = Rounds * ?BURST,
    receive
        {'DOWN', Monitor, process, To, Reason} -> {received, Messages} = Reason
    end,
    #{messages => Messages, sleeps => sleeps(node(To)) - Before}.

%% The last message of a round leaves at a random moment, which may be any step of a sleep.
send_round(To, Round, Before, SpanMs) ->
    First = Round * ?BURST + 1,
    lists:foreach(fun(N) -> To ! message(N) end, lists:seq(First, First + ?BURST - 2)),
    timer:sleep(rand:uniform(SpanMs + 1) - 1),
    To ! message(First + ?BURST - 1),
    await_sleeps(node(To), Before + Round + 1).

await_sleeps(Peer, Count) ->
    case sleeps(Peer) >= Count of
        true ->
            ok;
        false ->
            timer:sleep(1),
            await_sleeps(Peer, Count)
    end.
