%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs the machines of both ends against each other, in seeded random orders.
%%%
%%% A stream is two queues. A broken one loses the tail of each. An end that has exited while it was
%%% not awake goes on as its closer. Every delivery checks that no packet was skipped or repeated.
-module(barrel_p2p_dist_sleep_tests).

-include_lib("eunit/include/eunit.hrl").

-define(SEEDS, 1500).
-define(STEPS, 300).

-record(side, {
    machine,
    status = up :: up | closing | down,
    stream = 0,
    backlog = none :: none | list(),
    ticket,
    attempt = none :: none | dialling | {offered, integer()},
    %% streams of the peer whose RESUME is not read yet
    incoming = [],
    sent = 0,
    received = 0
}).

without_faults_all_packets_arrive_and_the_channel_stays_test_() ->
    {timeout, 300, fun() ->
        Seen = run_seeds([], fun(#{smaller := A, greater := B}) ->
            ?assertEqual({up, up}, {A#side.status, B#side.status}),
            ?assertEqual({A#side.sent, B#side.sent}, {B#side.received, A#side.received}),
            ?assert(lists:member({state(A), state(B)}, [{awake, awake}, {asleep, asleep}]))
        end),
        Crossings = [{falling_asleep, sleep}, {falling_asleep, resume}, {waking, resume}],
        ?assertEqual([], [{falling_asleep, declined} | Crossings] -- Seen)
    end}.

after_a_fault_both_ends_are_down_or_nothing_is_lost_test_() ->
    Check = fun
        (#{smaller := #side{status = up} = A, greater := #side{status = up} = B}) ->
            ?assertEqual({A#side.sent, B#side.sent}, {B#side.received, A#side.received});
        (#{smaller := A, greater := B}) ->
            ?assertEqual({down, down}, {A#side.status, B#side.status})
    end,
    [
        {timeout, 300, ?_assertEqual([], Expected -- run_seeds(Faults, Check))}
     || {Faults, Expected} <- [
            {[break], [{awake, stream_ended}, {falling_asleep, stream_ended}]},
            {[disconnect], [{falling_asleep, abort}, {asleep, abort}, {waking, abort}]},
            {[break, disconnect, fail_dial], [{waking, dial_failed}]}
        ]
    ].

a_word_out_of_turn_ends_the_channel_test() ->
    Awake = barrel_p2p_dist_sleep:new(smaller),
    {_, Asked} = barrel_p2p_dist_sleep:handle_event({silent, 1}, Awake),
    [
        ?assertMatch({[{exit, {unexpected, _}}], _}, barrel_p2p_dist_sleep:handle_event({Word, 2}, Machine))
     || Word <- [agreed, declined], Machine <- [Awake, Asked]
    ].

the_ticket_of_another_sleep_wakes_nothing_test() ->
    {_, Asked} = barrel_p2p_dist_sleep:handle_event({silent, 1}, barrel_p2p_dist_sleep:new(smaller)),
    {_, Asleep} = barrel_p2p_dist_sleep:handle_event({agreed, 1}, Asked),
    ?assertEqual(
        {[{reply, stream, gone, 2}, {close, stream}], Asleep},
        barrel_p2p_dist_sleep:handle_event({resume, 2, stream}, Asleep)
    ).

%%%===================================================================
%%% Runs
%%%===================================================================

%% Returns the pairs of state and event that have occurred.
run_seeds(Faults, Check) ->
    lists:usort(lists:flatmap(fun(Seed) -> run(Seed, Faults, Check) end, lists:seq(1, ?SEEDS))).

run(Seed, Faults, Check) ->
    rand:seed(exsss, Seed),
    Start = #{
        smaller => #side{machine = barrel_p2p_dist_sleep:new(smaller)},
        greater => #side{machine = barrel_p2p_dist_sleep:new(greater)},
        queues => #{},
        streams => 0,
        seen => #{}
    },
    try
        Busy = lists:foldl(fun(_, World) -> act_at_random(Faults, World) end, Start, lists:seq(1, ?STEPS)),
        #{seen := Seen} = Settled = settle(Busy, 10 * ?STEPS),
        Check(Settled),
        maps:keys(Seen)
    catch
        Class:Reason:Stack -> erlang:raise(Class, {{seed, Seed}, Faults, Reason}, Stack)
    end.

act_at_random(Faults, World) ->
    Who = pick([smaller, greater]),
    case {rand:uniform(60), due(World)} of
        {1, _} when Faults =/= [] -> act(pick(Faults), Who, World);
        {N, Due} when N < 25; Due =:= [] -> act(pick([send, silent, silent, needed]), Who, World);
        {_, Due} -> act_on_one(Due, World)
    end.

settle(World, StepsLeft) when StepsLeft > 0 ->
    case due(World) of
        [] -> World;
        Due -> settle(act_on_one(Due, World), StepsLeft - 1)
    end.

act_on_one(Due, World) ->
    {Action, Who} = pick(Due),
    act(Action, Who, World).

due(World) ->
    [{Action, Who} || Who <- [smaller, greater], Action <- due(Who, World)].

due(Who, World) ->
    #side{stream = Stream, attempt = Attempt, incoming = Incoming} = maps:get(Who, World),
    Reads = fun(Ids) -> [{read, Id} || Id <- Ids, queue(Id, Who, World) =/= []] end,
    case Attempt of
        none -> Reads([Stream | Incoming]);
        dialling -> [connect | Reads(Incoming)];
        {offered, Offered} -> Reads([Offered | Incoming])
    end.

%%%===================================================================
%%% The driver
%%%===================================================================

act(Action, Who, World) ->
    act(Action, Who, maps:get(Who, World), World).

act(send, Who, #side{status = up, backlog = none, sent = Sent} = Side, World) ->
    write(Side#side.stream, Who, [Sent + 1], World#{Who := Side#side{sent = Sent + 1}});
act(send, Who, #side{status = up, backlog = Backlog, sent = Sent} = Side, World) ->
    step(needed, Who, World#{Who := Side#side{sent = Sent + 1, backlog = Backlog ++ [Sent + 1]}});
act(silent, Who, #side{status = up, backlog = none}, World) ->
    step({silent, erlang:unique_integer([positive])}, Who, World);
act(needed, Who, #side{status = up}, World) ->
    step(needed, Who, World);
act(connect, Who, _Side, #{streams := Streams} = World) ->
    #side{incoming = Incoming} = Peer = maps:get(peer(Who), World),
    Id = Streams + 1,
    step({dialled, Id}, Who, World#{streams := Id, peer(Who) := Peer#side{incoming = [Id | Incoming]}});
act({read, Id}, Who, _Side, World) ->
    case queue(Id, Who, World) of
        [{ended, _} = End | _] -> read(End, Id, Who, World);
        [Item | Rest] -> read(Item, Id, Who, set_queue(Id, Who, Rest, World))
    end;
act(break, _Who, _Side, #{streams := Streams} = World) ->
    Id = max(0, Streams - pick([0, 0, 1])),
    lists:foldl(fun(Reader, Acc) -> lose_tail(Id, Reader, Acc) end, World, [smaller, greater]);
act(fail_dial, Who, #side{status = up, attempt = dialling}, World) ->
    step({dial_failed, timeout}, Who, World);
act(disconnect, Who, #side{status = up}, World) ->
    perform_all([{exit, disconnect}], Who, World);
act(_Impossible, _Who, _Side, World) ->
    World.

read(Item, Id, Who, World) ->
    case {maps:get(Who, World), Item} of
        {#side{stream = Id, received = Received} = Side, N} when is_integer(N) ->
            ?assertEqual(Received + 1, N),
            World#{Who := Side#side{received = N}};
        {#side{stream = Id}, {ended, _}} ->
            step({stream_ended, pick([finished, failed])}, Who, World);
        {#side{stream = Id}, {sleep, Ticket}} ->
            step({sleep, Ticket, pick([willing, willing, unwilling])}, Who, World);
        {#side{stream = Id}, Word} ->
            step(Word, Who, World);
        {#side{attempt = {offered, Id}}, {ended, How}} ->
            step({answer, How}, Who, World);
        {#side{attempt = {offered, Id}}, {Word, _Ticket}} ->
            step({answer, Word}, Who, World);
        {#side{incoming = Incoming} = Side, {Request, Ticket}} when Request =/= ended ->
            step({Request, Ticket, Id}, Who, World#{Who := Side#side{incoming = Incoming -- [Id]}});
        {#side{incoming = Incoming} = Side, {ended, _}} ->
            World#{Who := Side#side{incoming = Incoming -- [Id]}}
    end.

step(Event, Who, #{seen := Seen} = World) ->
    case maps:get(Who, World) of
        #side{status = up, machine = Machine} = Side ->
            {Effects, Next} = barrel_p2p_dist_sleep:handle_event(Event, Machine),
            Noted = Seen#{{state(Side), tag(Event)} => []},
            perform_all(Effects, Who, World#{Who := Side#side{machine = Next}, seen := Noted});
        Side ->
            perform_all(after_exit(Event, Side), Who, World)
    end.

after_exit({_Request, Ticket, Id}, _Side) -> [{reply, Id, gone, Ticket}, {close, Id}];
after_exit({dialled, Id}, #side{ticket = Ticket}) -> [{offer, Id, Ticket}];
after_exit({answer, resumed}, #side{attempt = {offered, Id}}) -> [{attach, Id}, undivert, {exit, done}];
after_exit({answer, gone}, _Side) -> [{exit, done}];
after_exit({answer, _}, _Side) -> [withdraw, redial].

perform_all(Effects, Who, World) ->
    lists:foldl(fun(Effect, Acc) -> perform(Effect, Who, maps:get(Who, Acc), Acc) end, World, Effects).

perform({divert, Ticket}, Who, #side{backlog = none} = Side, World) ->
    World#{Who := Side#side{ticket = Ticket, backlog = []}};
perform({change_ticket, Ticket}, Who, Side, World) ->
    World#{Who := Side#side{ticket = Ticket}};
perform(undivert, Who, #side{stream = Id, backlog = Backlog} = Side, World) ->
    write(Id, Who, Backlog, World#{Who := Side#side{backlog = none}});
perform({send, Word, Ticket}, Who, #side{stream = Id}, World) ->
    write(Id, Who, [{Word, Ticket}], World);
perform(release, Who, #side{stream = Id} = Side, World) ->
    close(Id, Who, World#{Who := Side#side{stream = none}});
perform(Dial, Who, #side{attempt = none} = Side, World) when Dial =:= dial; Dial =:= redial ->
    World#{Who := Side#side{attempt = dialling}};
perform({offer, Id, Ticket}, Who, #side{status = closing, backlog = []} = Side, World) ->
    write(Id, Who, [{abort, Ticket}], World#{Who := Side#side{attempt = {offered, Id}}});
perform({offer, Id, Ticket}, Who, #side{attempt = dialling} = Side, World) ->
    write(Id, Who, [{resume, Ticket}], World#{Who := Side#side{attempt = {offered, Id}}});
perform(withdraw, Who, #side{attempt = {offered, Id}} = Side, World) ->
    close(Id, Who, World#{Who := Side#side{attempt = none}});
perform(withdraw, Who, Side, World) ->
    World#{Who := Side#side{attempt = none}};
perform({reply, Id, Word, Ticket}, Who, _Side, World) ->
    write(Id, Who, [{Word, Ticket}], World);
perform({close, Id}, Who, _Side, World) ->
    close(Id, Who, World);
perform({attach, Id}, Who, #side{stream = none} = Side, World) ->
    World#{Who := Side#side{stream = Id, attempt = none}};
perform({exit, Cause}, Who, #side{status = up, backlog = Backlog} = Side, World) when
    is_atom(Cause), Backlog =/= none
->
    perform_all([release, withdraw, dial], Who, World#{Who := Side#side{status = closing}});
perform({exit, Cause}, Who, Side, World) when is_atom(Cause) ->
    perform_all([release, withdraw], Who, World#{Who := Side#side{status = down}}).

%%%===================================================================
%%% Streams
%%%===================================================================

%% A reader never gets past `ended', so later items are lost.
write(Id, Writer, Items, World) when is_integer(Id) ->
    Reader = peer(Writer),
    set_queue(Id, Reader, queue(Id, Reader, World) ++ Items, World).

close(none, _Writer, World) -> World;
close(Id, Writer, World) -> write(Id, Writer, [{ended, closed}], World).

lose_tail(Id, Reader, World) ->
    Queue = queue(Id, Reader, World),
    Kept = lists:sublist(Queue, rand:uniform(length(Queue) + 1) - 1),
    set_queue(Id, Reader, Kept ++ [{ended, pick([closed, failed])}], World).

queue(Id, Reader, #{queues := Queues}) ->
    maps:get({Id, Reader}, Queues, []).

set_queue(Id, Reader, Queue, #{queues := Queues} = World) ->
    World#{queues := Queues#{{Id, Reader} => Queue}}.

state(#side{machine = Machine}) -> barrel_p2p_dist_sleep:state(Machine).

peer(smaller) -> greater;
peer(greater) -> smaller.

tag(Event) when is_tuple(Event) -> element(1, Event);
tag(Event) -> Event.

pick(List) -> lists:nth(rand:uniform(length(List)), List).
