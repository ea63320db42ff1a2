%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Helpers for tests of sleeping channels, and numbered traffic that crosses their sleeps.
-module(sleeping).

%% In the test
-export([forced/1, await_state/3, exchange/3]).
%% On the nodes
-export([state/1, sleeps/1, start_receiver/0, send_rounds/2]).

-define(SOON, 60000).
%% Messages of one round.
-define(BURST, 20).
%% One message in this many has megabytes.
-define(LARGE_EVERY, 997).

%% @doc The `os_env' of a node whose channels sleep after `Ms', also to its neighbours.
-spec forced(Ms :: pos_integer()) -> [{string(), string()}].
forced(Ms) ->
    [{"BARREL_P2P_FORCE_SLEEP_MS", integer_to_list(Ms)}].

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
