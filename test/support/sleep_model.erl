%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Two ends of a channel, their closers, and the streams between them, as one pure value.
%%%
%%% {@link barrel_p2p_dist_sleep} and {@link barrel_p2p_dist_closer_machine} make all decisions. This
%%% module only performs their effects. An end performs one effect for each action, so a send or a
%%% disconnect can come between any two. A stream is two queues, and a broken one loses the tail of each.
%%%
%%% {@link act/2} raises if a packet is skipped or repeated. Until the first fault of the network it also
%%% raises if an end that has not disconnected exits before it has all packets of the other.
-module(sleep_model).

-include_lib("stdlib/include/assert.hrl").

%% API
-export([new/0, inputs/1, faults/1, due/1, act/2, assert_settled/1, have_both_ended/1, situation/2, count/3]).

-export_type([world/0, action/0]).

-record(side, {
    machine,
    status = up :: up | disconnected | exited,
    %% the effects of the last event that are not performed yet, and the events that wait
    effects = [],
    mailbox = [],
    %% the stream that is read, and the one that is written unless there is a backlog
    stream = first,
    is_kept = false,
    backlog = none :: none | [pos_integer()],
    attempt = none :: none | dialling | {offered, term()},
    closer = none,
    %% what the closer waits for, and the streams that its exit closes
    waits = [],
    owned = [],
    %% streams of the peer whose first word is not read yet
    incoming = [],
    sent = 0,
    received = 0,
    sleeps = 0,
    dials = 0
}).

-type who() :: barrel_p2p_dist_sleep:side().
-type action() :: {who(), term()}.
-opaque world() :: #{who() => #side{}, queues := map(), network := sound | faulty | {cut, term()}}.

-define(SIDES, [smaller, greater]).

%%%===================================================================
%%% API
%%%===================================================================

-spec new() -> world().
new() ->
    #{
        smaller => #side{machine = barrel_p2p_dist_sleep:new(smaller)},
        greater => #side{machine = barrel_p2p_dist_sleep:new(greater)},
        queues => #{},
        network => sound
    }.

%% @doc What the applications and membership may do now.
-spec inputs(world()) -> [action()].
inputs(World) ->
    [{Who, Input} || Who <- ?SIDES, Input <- side_inputs(maps:get(Who, World))].

side_inputs(#side{status = up, effects = [], closer = none}) -> [send, disconnect, silent];
side_inputs(#side{status = up, effects = [], mailbox = []}) -> [send, disconnect, needed];
side_inputs(#side{status = up}) -> [send, disconnect];
side_inputs(#side{}) -> [].

%% @doc What the network may do now. After a cut, all dials fail for the same cause.
-spec faults(world()) -> [action()].
faults(World) ->
    Breaks = [
        {Who, {break, Id, Kept, How}}
     || Who <- ?SIDES, Id <- streams(maps:get(Who, World)), Kept <- [0, 1, 2], How <- [closed, failed]
    ],
    Failures = [{Who, {connect, timeout}} || {Who, {connect, ok}} <- due(World)],
    Causes = [timeout, closed_port, {auth, changed_key}, {auth, token_expired}],
    Breaks ++ Failures ++ [{smaller, {cut, Cause}} || Cause <- Causes].

%% @doc What will happen sooner or later.
-spec due(world()) -> [action()].
due(World) ->
    [{Who, Action} || Who <- ?SIDES, Action <- due(Who, maps:get(Who, World), World)].

-spec act(action(), world()) -> world().
act({Who, Action}, World) ->
    act(Action, Who, maps:get(Who, World), World).

%% @doc Asserts what must hold when nothing is due: both ends have ended, or both have all packets.
-spec assert_settled(world()) -> ok.
assert_settled(#{smaller := #side{status = up} = A, greater := #side{status = up} = B}) ->
    ?assertEqual({A#side.sent, B#side.sent}, {B#side.received, A#side.received}),
    ?assert(lists:member({state(A), state(B)}, [{awake, awake}, {asleep, asleep}]));
assert_settled(#{smaller := A, greater := B} = World) ->
    ?assert(have_both_ended(World)),
    ?assertEqual({none, none}, {A#side.closer, B#side.closer}).

-spec have_both_ended(world()) -> boolean().
have_both_ended(#{smaller := A, greater := B}) ->
    A#side.status =/= up andalso B#side.status =/= up.

%% @doc The states of an end and of its peer, and whether the end has a backlog.
-spec situation(who(), world()) -> {barrel_p2p_dist_sleep:state(), barrel_p2p_dist_sleep:state(), boolean()}.
situation(Who, World) ->
    Side = maps:get(Who, World),
    {state(Side), state(maps:get(peer(Who), World)), has_backlog(Side)}.

-spec count(sends | sleeps | dials, who(), world()) -> non_neg_integer().
count(sends, Who, World) -> (maps:get(Who, World))#side.sent;
count(sleeps, Who, World) -> (maps:get(Who, World))#side.sleeps;
count(dials, Who, World) -> (maps:get(Who, World))#side.dials.

%%%===================================================================
%%% Actions
%%%===================================================================

due(Who, #side{incoming = Incoming, waits = Waits} = Side, World) ->
    Accepts = [{accept, Id} || Id <- Incoming, queue(Id, Who, World) =/= []],
    Accepts ++ due_at_end(Who, Side, World) ++ lists:flatmap(fun(Wait) -> due_at_closer(Wait, Who, World) end, Waits).

due_at_end(_Who, #side{status = up, effects = [_ | _]}, _World) ->
    [perform];
due_at_end(Who, #side{status = up, stream = Stream, mailbox = Mailbox, attempt = Attempt} = Side, World) ->
    Reads =
        case queue(Stream, Who, World) of
            [] -> [];
            [{sleep, _} | _] when Side#side.closer =:= none -> [{read, willing}, {read, unwilling}];
            [_ | _] -> [{read, willing}]
        end,
    Reads ++ [take || Mailbox =/= []] ++ [connect(World) || Attempt =:= dialling];
due_at_end(_Who, #side{}, _World) ->
    [].

due_at_closer({answer, Id}, Who, World) -> [{answer, Id} || queue(Id, Who, World) =/= []];
due_at_closer(dial, _Who, World) -> [connect(World)];
due_at_closer(Wait, _Who, _World) -> [Wait].

connect(#{network := {cut, Cause}}) -> {connect, Cause};
connect(_World) -> {connect, ok}.

act(send, Who, #side{backlog = none, sent = Sent} = Side, World) ->
    write(Side#side.stream, Who, [Sent + 1], World#{Who := Side#side{sent = Sent + 1}});
act(send, Who, #side{backlog = Backlog, sent = Sent, mailbox = Mailbox} = Side, World) ->
    Notified = Mailbox ++ [needed || Backlog =:= []],
    World#{Who := Side#side{sent = Sent + 1, backlog = Backlog ++ [Sent + 1], mailbox = Notified}};
act(silent, Who, #side{sleeps = Sleeps} = Side, World) ->
    step({silent, {Who, Sleeps}}, Who, start_closer(Who, World#{Who := Side#side{sleeps = Sleeps + 1}}));
act(needed, Who, _Side, World) ->
    step(needed, Who, World);
act(disconnect, Who, Side, World) ->
    Ending =
        case has_backlog(Side) of
            true -> backlog;
            false -> no_backlog
        end,
    exit_end(disconnected, Ending, Who, World);
act(perform, Who, #side{effects = [Effect | Rest]} = Side, World) ->
    Performing = Side#side{effects = Rest},
    perform(Effect, Who, Performing, World#{Who := Performing});
act(take, Who, #side{mailbox = [Message | Rest]} = Side, World) ->
    take(Message, Who, Side, World#{Who := Side#side{mailbox = Rest}});
act({read, Will}, Who, #side{stream = Id} = Side, World) ->
    {Item, Next} = pop(Id, Who, World),
    read(Item, Will, Who, Side, Next);
act({connect, ok}, Who, #side{dials = Dials} = Side, World) ->
    #side{incoming = Incoming} = Peer = maps:get(peer(Who), World),
    Id = {Who, Dials},
    Opened = World#{Who := Side#side{dials = Dials + 1}, peer(Who) := Peer#side{incoming = Incoming ++ [Id]}},
    end_dial({dialled, Id}, Who, Opened);
act({connect, Failure}, Who, _Side, World) ->
    end_dial({dial_failed, Failure}, Who, note_fault(World));
act({accept, Id}, Who, #side{incoming = Incoming} = Side, World) ->
    {Item, Next} = pop(Id, Who, World#{Who := Side#side{incoming = Incoming -- [Id]}}),
    accept(Item, Id, Who, Next);
act({answer, Id} = Wait, Who, _Side, World) ->
    case pop(Id, Who, end_wait(Wait, Who, World)) of
        {{ended, How}, Next} -> step_closer({answer, How}, Who, Next);
        {{Word, _Ticket}, Next} -> step_closer({answer, Word}, Who, Next)
    end;
%% A real closer goes on until the cut heals. This one ends with the peer, so that the world settles.
act(paused, Who, _Side, World) ->
    case maps:get(peer(Who), World) of
        #side{status = up} -> step_closer({paused, needed}, Who, end_wait(paused, Who, World));
        #side{} -> step_closer({paused, unneeded}, Who, end_wait(paused, Who, World))
    end;
act(overdue, Who, _Side, World) ->
    step_closer(overdue, Who, end_wait(overdue, Who, World));
act({break, Id, Kept, How}, _Who, _Side, World) ->
    break(Id, Kept, How, note_fault(World));
act({cut, Cause}, _Who, _Side, World) ->
    Ids = lists:flatmap(fun(Who) -> streams(maps:get(Who, World)) end, ?SIDES),
    lists:foldl(fun(Id, Acc) -> break(Id, 0, failed, Acc) end, World#{network := {cut, Cause}}, Ids).

note_fault(#{network := sound} = World) -> World#{network := faulty};
note_fault(World) -> World.

end_dial(Event, Who, World) ->
    case {maps:get(Who, World), Event} of
        {#side{status = up}, _} -> step(Event, Who, World);
        {#side{}, {dialled, Id}} -> step_closer(Event, Who, own(Id, Who, end_wait(dial, Who, World)));
        {#side{}, {dial_failed, _}} -> step_closer(Event, Who, end_wait(dial, Who, World))
    end.

accept({ended, _How}, Id, Who, World) ->
    close(Id, Who, World);
accept({Word, Ticket}, Id, Who, World) ->
    case maps:get(Who, World) of
        #side{closer = none} -> close(Id, Who, write(Id, Who, [{gone, Ticket}], World));
        #side{} -> step_closer({request, Word, Ticket, Id, none}, Who, own(Id, Who, World))
    end.

%%%===================================================================
%%% The output process
%%%===================================================================

read(N, _Will, Who, #side{received = Received} = Side, World) when is_integer(N) ->
    ?assertEqual(Received + 1, N),
    World#{Who := Side#side{received = N}};
read({ended, closed}, _Will, Who, _Side, World) ->
    step({stream_ended, finished}, Who, World);
read({ended, failed}, _Will, Who, _Side, World) ->
    step({stream_ended, failed}, Who, World);
read({sleep, Ticket}, willing, Who, #side{closer = none}, World) ->
    step({sleep, Ticket, willing}, Who, start_closer(Who, World));
read({sleep, Ticket}, Will, Who, _Side, World) ->
    step({sleep, Ticket, Will}, Who, World);
read(Word, _Will, Who, _Side, World) ->
    step(Word, Who, World).

take({request, resume, Ticket, Id, _Lost}, Who, _Side, World) -> step({resume, Ticket, Id}, Who, World);
take({request, gone, Ticket, Id, _Lost}, Who, _Side, World) -> step({abort, Ticket, Id}, Who, World);
take({answer, Id, Answer}, Who, #side{attempt = {offered, Id}}, World) -> step({answer, Answer}, Who, World);
take({answer, _Withdrawn, _Answer}, _Who, _Side, World) -> World;
take(Event, Who, _Side, World) -> step(Event, Who, World).

step(Event, Who, World) ->
    #side{machine = Machine} = Side = maps:get(Who, World),
    {Effects, Next} = barrel_p2p_dist_sleep:handle_event(Event, Machine),
    World#{Who := Side#side{machine = Next, effects = Effects}}.

perform(divert, Who, #side{backlog = none} = Side, World) ->
    World#{Who := Side#side{backlog = [], is_kept = true}};
perform(undivert, Who, Side, World) ->
    stop_closer(Who, write_backlog(Who, Side#side{is_kept = false}, World));
perform({send, declined, Ticket}, Who, #side{stream = Id}, World) ->
    write(Id, Who, [{declined, Ticket}], World);
perform(release, Who, Side, World) ->
    step_closer(release, Who, World#{Who := Side#side{stream = none, is_kept = false}});
perform(Dial, Who, #side{attempt = none} = Side, World) when Dial =:= dial; Dial =:= redial ->
    World#{Who := Side#side{attempt = dialling}};
perform({offer, Id, _Ticket} = Offer, Who, #side{attempt = dialling} = Side, World) ->
    step_closer(Offer, Who, own(Id, Who, World#{Who := Side#side{attempt = {offered, Id}}}));
perform(withdraw, Who, Side, World) ->
    World#{Who := Side#side{attempt = none}};
perform({attach, Id}, Who, #side{stream = none, owned = Owned} = Side, World) ->
    write_backlog(Who, Side#side{stream = Id, attempt = none, owned = Owned -- [Id]}, World);
perform({exit, Cause}, Who, Side, #{network := Network} = World) ->
    ?assertNotMatch({unexpected, _}, Cause),
    case Network of
        sound -> assert_complete(Side, maps:get(peer(Who), World));
        _ -> ok
    end,
    case Cause of
        gone -> exit_end(exited, peer_gone, Who, World);
        _ -> exit_end(exited, no_backlog, Who, World)
    end;
perform(_OnStream, _Who, #side{closer = none}, World) ->
    World;
perform(OnStream, Who, _Side, World) ->
    step_closer(OnStream, Who, World).

assert_complete(#side{received = Received}, #side{status = Status, sent = Sent}) ->
    ?assertEqual(disconnected, Status),
    ?assertEqual({delivered, Sent}, {delivered, Received}).

write_backlog(Who, #side{backlog = none} = Side, World) ->
    World#{Who := Side};
write_backlog(Who, #side{stream = Id, backlog = Backlog} = Side, World) ->
    write(Id, Who, Backlog, World#{Who := Side#side{backlog = none}}).

%% The exit closes the channel's stream unless that is kept, and the stream of a finished dial.
exit_end(Status, Ending, Who, World) ->
    #side{stream = Stream, is_kept = IsKept, effects = Effects} = Side = maps:get(Who, World),
    Closed = [Stream || not IsKept] ++ [Id || {offer, Id, _Ticket} <- Effects],
    Ended = Side#side{status = Status, machine = none, effects = [], mailbox = [], stream = none, attempt = none},
    case Side#side.closer of
        none ->
            close_all(Closed, Who, World#{Who := Ended});
        _ ->
            Timed = add_wait(overdue, Who, World#{Who := Ended}),
            step_closer({exited, Ending}, Who, close_all(Closed, Who, Timed))
    end.

%%%===================================================================
%%% The closer
%%%===================================================================

start_closer(Who, World) ->
    #side{stream = Id} = Side = maps:get(Who, World),
    World#{Who := Side#side{closer = barrel_p2p_dist_closer_machine:new(Who, Id)}}.

stop_closer(Who, World) ->
    #side{owned = Owned} = Side = maps:get(Who, World),
    close_all(Owned, Who, World#{Who := Side#side{closer = none, waits = [], owned = []}}).

step_closer(Event, Who, World) ->
    #side{closer = Closer} = Side = maps:get(Who, World),
    {Effects, Next} = barrel_p2p_dist_closer_machine:handle_event(Event, Closer),
    Perform = fun(Effect, Acc) -> perform_in_closer(Effect, Who, maps:get(Who, Acc), Acc) end,
    lists:foldl(Perform, World#{Who := Side#side{closer = Next}}, Effects).

perform_in_closer({forward, Message}, Who, _Side, World) ->
    post(Message, Who, World);
perform_in_closer({announce, Ticket}, Who, _Side, World) ->
    post({gone, Ticket}, peer(Who), World);
perform_in_closer({send, Id, Word, Ticket}, Who, _Side, World) ->
    write(Id, Who, [{Word, Ticket}], World);
perform_in_closer({send_backlog, Id}, Who, #side{backlog = Backlog} = Side, World) ->
    write(Id, Who, Backlog, World#{Who := Side#side{backlog = none}});
perform_in_closer({close, Id}, Who, #side{owned = Owned} = Side, World) ->
    close(Id, Who, end_wait({answer, Id}, Who, World#{Who := Side#side{owned = Owned -- [Id]}}));
perform_in_closer({await_answer, Id}, Who, _Side, World) ->
    add_wait({answer, Id}, Who, World);
perform_in_closer(dial, Who, _Side, World) ->
    add_wait(dial, Who, World);
perform_in_closer(pause, Who, _Side, World) ->
    add_wait(paused, Who, World);
perform_in_closer(Effect, _Who, _Side, World) when Effect =:= report_backlog; Effect =:= alert ->
    World;
perform_in_closer(stop, Who, _Side, World) ->
    stop_closer(Who, World).

post(Message, Who, World) ->
    case maps:get(Who, World) of
        #side{status = up, mailbox = Mailbox} = Side -> World#{Who := Side#side{mailbox = lists:uniq(Mailbox ++ [Message])}};
        #side{} -> World
    end.

own(Id, Who, World) ->
    #side{owned = Owned} = Side = maps:get(Who, World),
    World#{Who := Side#side{owned = lists:sort([Id | Owned])}}.

add_wait(Wait, Who, World) ->
    #side{waits = Waits} = Side = maps:get(Who, World),
    World#{Who := Side#side{waits = lists:sort([Wait | Waits])}}.

end_wait(Wait, Who, World) ->
    #side{waits = Waits} = Side = maps:get(Who, World),
    World#{Who := Side#side{waits = Waits -- [Wait]}}.

%%%===================================================================
%%% Streams
%%%===================================================================

%% Nothing is written behind the end of a stream, or to a reader that has closed it.
write(Id, Writer, Items, #{queues := Queues} = World) when Id =/= none ->
    Key = {Id, peer(Writer)},
    case maps:get(Key, Queues, []) of
        closed ->
            World;
        Queue ->
            case lists:keymember(ended, 1, Queue) of
                true -> World;
                false -> set_queue(Key, Queue ++ Items, World)
            end
    end.

pop(Id, Reader, World) ->
    case queue(Id, Reader, World) of
        [{ended, _How} = End] -> {End, World};
        [Item | Rest] -> {Item, set_queue({Id, Reader}, Rest, World)}
    end.

close_all(Ids, Who, World) ->
    lists:foldl(fun(Id, Acc) -> close(Id, Who, Acc) end, World, Ids).

close(none, _Who, World) -> World;
close(Id, Who, World) -> set_queue({Id, Who}, closed, write(Id, Who, [{ended, closed}], World)).

break(Id, Kept, How, World) ->
    lists:foldl(fun(Reader, Acc) -> lose_tail(Id, Reader, Kept, How, Acc) end, World, ?SIDES).

lose_tail(Id, Reader, Kept, How, #{queues := Queues} = World) ->
    case maps:get({Id, Reader}, Queues, []) of
        closed ->
            World;
        Queue ->
            Head = lists:sublist(lists:keydelete(ended, 1, Queue), Kept),
            set_queue({Id, Reader}, Head ++ [{ended, How}], World)
    end.

queue(Id, Reader, #{queues := Queues}) ->
    case maps:get({Id, Reader}, Queues, []) of
        closed -> [];
        Queue -> Queue
    end.

set_queue(Key, [], #{queues := Queues} = World) -> World#{queues := maps:remove(Key, Queues)};
set_queue(Key, Queue, #{queues := Queues} = World) -> World#{queues := Queues#{Key => Queue}}.

streams(#side{stream = Stream, owned = Owned, incoming = Incoming}) ->
    lists:delete(none, [Stream | Owned ++ Incoming]).

has_backlog(#side{backlog = Backlog}) -> Backlog =/= none andalso Backlog =/= [].

state(#side{machine = none}) -> ended;
state(#side{machine = Machine}) -> barrel_p2p_dist_sleep:state(Machine).

peer(smaller) -> greater;
peer(greater) -> smaller.
