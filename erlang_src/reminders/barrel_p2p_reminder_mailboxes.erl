%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Follows the reminders without a queue through the mailboxes of their subscribers. Runs in
%%% {@link barrel_p2p_reminder_server}; times are monotonic milliseconds.
%%%
%%% These subscribers acknowledge nothing, and the runtime does not report a `receive'. So their mailboxes are inspected
%%% while they have unread reminders.
%%%
%%% After an exit it is unknown what the subscriber has read since the last look, and one of those reminders may have
%%% crashed it. They are therefore repeated after a delay and one at a time, so that such a reminder is alone the next time.
-module(barrel_p2p_reminder_mailboxes).
-behaviour(barrel_p2p_reminder_delivery).

%% barrel_p2p_reminder_delivery
-export([new/0, choose/4, send/5, handle_event/3, is_crash/4, wanted/2, timeouts/2]).
%% API
-export([is_read/2, count_subscribers/1, list_pausing/1, reminders_in/1]).
%% Internal, exported for tests
-export([deliver/5, look/2, handle_exit/4, take_read/1, take_again/2, has_room/1]).

-export_type([mailboxes/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type lane() :: barrel_p2p_reminder_index:lane().
-type outcome() :: barrel_p2p_reminder_delivery:outcome().

-record(unread, {
    id :: id(),
    sent_at :: integer(),
    %% `waited': a look has found it in the mailbox while the subscriber did something else
    found = no :: no | once | waited,
    %% the subscriber got another reminder within ?DYING_MS before this one
    follows_another :: boolean()
}).

-record(mailboxes, {
    subscribers = #{} :: #{pid() => []},
    pause = none :: barrel_p2p_reminder_pause:pause(),
    %% the subscribers with unread reminders, the newest first, and the time of their last read
    boxes = #{} :: #{pid() => {ReadAt :: integer(), [#unread{}]}},
    %% the subscribers that have read nothing for ?STALL_MS
    stalled = #{} :: #{pid() => []},
    %% the delivered reminders, with the subscribers that have read them
    readers = #{} :: #{id() => [pid()]},
    %% those that a subscriber had not read at its exit, and the time from which they are repeated
    again = [] :: [id()],
    again_at = 0 :: integer(),
    %% the reminder that was repeated last
    repeated :: id() | undefined,
    %% the time of the last delivery to each subscriber
    sent_at = #{} :: #{pid() => integer()},
    look_at = 0 :: integer(),
    look_ms = 0 :: non_neg_integer()
}).

-opaque mailboxes() :: #mailboxes{}.

-define(MAX_UNREAD, 32).
-define(STALL_MS, 5000).
%% The interval between looks doubles up to this while nothing is read.
-define(MAX_LOOK_MS, 20).
%% A runnable process that has not read a message after this time is busy, and not merely waiting for a scheduler.
-define(BUSY_MS, 100).
%% A process that has crashed on one reminder may log and clean up for this long, and get the next.
-define(DYING_MS, 1000).

%%%===================================================================
%%% barrel_p2p_reminder_delivery
%%%===================================================================

%% @private
-spec new() -> mailboxes().
new() ->
    #mailboxes{}.

%% @private
-spec choose(queue(), Due :: [lane()], Now :: integer(), mailboxes()) ->
    {barrel_p2p_reminder_delivery:source(), [pid()], mailboxes()} | {none, mailboxes()}.
choose([], Due, Now, Mailboxes) ->
    case take_again(Now, Mailboxes) of
        none when Due =/= [] -> offer(regular, Mailboxes, Now, Mailboxes);
        {Id, Taken} -> offer(Id, Taken, Now, Mailboxes);
        _ -> {none, Mailboxes}
    end;
choose(_Queue, _Due, _Now, Mailboxes) ->
    {none, Mailboxes}.

%% A subscriber's exit may still be in the mailbox, and may start a pause. So it is awaited.
offer(Source, Taken, Now, #mailboxes{subscribers = Subscribers, pause = Pause} = Mailboxes) ->
    IsReady =
        map_size(Subscribers) > 0 andalso has_room(Mailboxes) andalso
            barrel_p2p_reminder_pause:time_left(Now, Pause) =:= 0 andalso
            lists:all(fun(Pid) -> node(Pid) =/= node() orelse is_process_alive(Pid) end, maps:keys(Subscribers)),
    case IsReady of
        true -> {Source, lists:sort(maps:keys(Subscribers)), Taken};
        false -> {none, Mailboxes}
    end.

%% @private
-spec send([pid()], barrel_p2p_reminder_delivery:run(), term(), integer(), mailboxes()) ->
    {[outcome()], mailboxes()}.
send(Subscribers, #{id := Id}, Payload, Now, Mailboxes) ->
    case deliver(Id, Payload, Subscribers, Now, Mailboxes) of
        %% without a mailbox to follow, only the writes limit the deliveries
        #mailboxes{boxes = Boxes} = Sent when map_size(Boxes) =:= 0 -> add_read([], Sent);
        Sent -> {[], Sent}
    end.

%% @private
-spec handle_event(barrel_p2p_reminder_delivery:event(), Now :: integer(), mailboxes()) ->
    {[outcome()], mailboxes()}.
handle_event({subscribe, Pid, [], []}, Now, #mailboxes{pause = Pause} = Mailboxes) ->
    {[], Mailboxes#mailboxes{
        subscribers = maps:put(Pid, [], Mailboxes#mailboxes.subscribers),
        pause = barrel_p2p_reminder_pause:handle_subscribe(Now, Pause)
    }};
handle_event({unsubscribe, Pid}, _Now, Mailboxes) ->
    {Unread, Removed} = remove_subscriber(Pid, Mailboxes),
    add_read([], mark_read(Pid, Unread, Removed));
handle_event({crash, Pid, Reason}, Now, #mailboxes{subscribers = Subscribers} = Mailboxes) ->
    case is_map_key(Pid, Subscribers) of
        true -> handle_event({stop, Pid, Reason}, Now, pause(Now, Mailboxes));
        false -> {[], Mailboxes}
    end;
handle_event({stop, Pid, Reason}, Now, Mailboxes) ->
    #mailboxes{again = Again} = Handled = handle_exit(Pid, Reason, Now, Mailboxes),
    add_read([{Id, closed} || Id <- Again], Handled);
handle_event({pause, []}, Now, Mailboxes) ->
    {[], pause(Now, Mailboxes)};
handle_event(look, Now, Mailboxes) ->
    add_read([], look({now, Now}, Mailboxes));
handle_event({step, IsLeft}, Now, Mailboxes) ->
    {Dropped, Rest} = drop_again(IsLeft, look(Now, Mailboxes)),
    add_read([{Id, returned} || Id <- Dropped], Rest);
handle_event(_Event, _Now, Mailboxes) ->
    {[], Mailboxes}.

pause(Now, Mailboxes) ->
    Mailboxes#mailboxes{pause = barrel_p2p_reminder_pause:start(Now)}.

add_read(Outcomes, Mailboxes) ->
    {Read, Rest} = take_read(Mailboxes),
    {[{Id, read} || Id <- Read] ++ Outcomes, Rest}.

%% @private
-spec is_crash(pid(), Reason :: term(), Now :: integer(), mailboxes()) -> boolean().
is_crash(Pid, Reason, _Now, #mailboxes{boxes = Boxes, sent_at = SentAt}) ->
    case barrel_p2p_reminder_pause:classify_exit(Reason) of
        crashed -> is_map_key(Pid, SentAt);
        aborted when Reason =:= killed -> is_map_key(Pid, SentAt);
        aborted -> is_map_key(Pid, Boxes);
        _ -> false
    end.

%% @private
-spec wanted(Now :: integer(), mailboxes()) -> [queue()].
wanted(_Now, _Mailboxes) ->
    [].

%% @private
-spec timeouts(Now :: integer(), mailboxes()) -> [non_neg_integer()].
timeouts(Now, #mailboxes{boxes = Boxes, look_at = At}) when map_size(Boxes) > 0 ->
    [max(0, At - Now)];
%% a repetition was chosen, and its reminder was gone
timeouts(_Now, #mailboxes{readers = Readers, again = Again}) when map_size(Readers) > length(Again) ->
    [0];
timeouts(Now, #mailboxes{pause = Pause}) ->
    case barrel_p2p_reminder_pause:time_left(Now, Pause) of
        0 -> [];
        Ms -> [Ms]
    end.

%%%===================================================================
%%% Mailboxes
%%%===================================================================

%% @doc Sends a reminder to those of the subscribers that have not read it.
-spec deliver(id(), Payload :: term(), [pid()], Now :: integer(), mailboxes()) -> mailboxes().
deliver({_, Key, Fence} = Id, Payload, Subscribers, Now, #mailboxes{readers = Readers} = Mailboxes) ->
    Before = maps:get(Id, Readers, []),
    Send = fun(Pid, #mailboxes{sent_at = SentAt} = Acc) ->
        Follows = is_map_key(Pid, SentAt) andalso Now - map_get(Pid, SentAt) < ?DYING_MS,
        Unread = #unread{id = Id, sent_at = Now, follows_another = Follows},
        Added = add_unread(Pid, Unread, Acc#mailboxes{sent_at = SentAt#{Pid => Now}}),
        ok = barrel_p2p_forwarder:send(Pid, {barrel_p2p_reminder, Key, Payload, Fence}),
        Added
    end,
    lists:foldl(Send, Mailboxes#mailboxes{readers = Readers#{Id => Before}, look_at = Now, look_ms = 0}, Subscribers -- Before).

add_unread(Pid, #unread{sent_at = Now} = Unread, #mailboxes{boxes = Boxes, stalled = Stalled} = Mailboxes) ->
    case node(Pid) =/= node() orelse (is_map_key(Pid, Stalled) andalso process_info(Pid, message_queue_len) =/= {message_queue_len, 0}) of
        true ->
            mark_read(Pid, [Unread], Mailboxes);
        false ->
            {ReadAt, Older} = maps:get(Pid, Boxes, {Now, []}),
            Mailboxes#mailboxes{boxes = Boxes#{Pid => {ReadAt, [Unread | Older]}}, stalled = maps:remove(Pid, Stalled)}
    end.

%% @doc Inspects the mailboxes if that is due, or with `now' in any case.
-spec look(Now :: integer() | {now, integer()}, mailboxes()) -> mailboxes().
look({now, Now}, Mailboxes) ->
    look(Now, Mailboxes#mailboxes{look_at = Now});
look(Now, #mailboxes{boxes = Boxes, look_at = At} = Mailboxes) when map_size(Boxes) =:= 0; Now < At ->
    Mailboxes;
look(Now, #mailboxes{boxes = Boxes, look_ms = Ms} = Mailboxes) ->
    {Us, Looked} = timer:tc(fun() -> maps:fold(fun(Pid, Box, Acc) -> look(Pid, Box, Now, Acc) end, Mailboxes, Boxes) end),
    %% A look copies the mailbox, so a long one is inspected less often.
    Delay = max(Ms, min(Us div 1000 * 4, 1000)),
    Looked#mailboxes{look_at = Now + Delay, look_ms = barrel_p2p_backoff:double(Ms, ?MAX_LOOK_MS)}.

look(Pid, {ReadAt, Unread}, Now, #mailboxes{boxes = Boxes, stalled = Stalled} = Mailboxes) ->
    IsBlocked = lists:member(process_info(Pid, status), [{status, waiting}, {status, suspended}]),
    case reminders_in(Pid) of
        exited ->
            Mailboxes;
        Found ->
            case split_read(Unread, maps:from_keys(Found, []), Now) of
                {[], _} when Now - ReadAt >= ?STALL_MS ->
                    mark_read(Pid, Unread, Mailboxes#mailboxes{boxes = maps:remove(Pid, Boxes), stalled = Stalled#{Pid => []}});
                {Read, []} ->
                    mark_read(Pid, Read, Mailboxes#mailboxes{boxes = maps:remove(Pid, Boxes)});
                {Read, Left} ->
                    Marked = [mark_found(Reminder, IsBlocked, Now) || Reminder <- Left],
                    mark_read(Pid, Read, Mailboxes#mailboxes{boxes = Boxes#{Pid := {lists:max([ReadAt | [Now || Read =/= []]]), Marked}}})
            end
    end.

%% A look schedules the subscriber, so only the second one can show that it is busy.
mark_found(#unread{found = no} = Unread, false, _Now) -> Unread#unread{found = once};
mark_found(#unread{sent_at = Sent} = Unread, false, Now) when Now - Sent < ?BUSY_MS -> Unread;
mark_found(Unread, _IsBlocked, _Now) -> Unread#unread{found = waited}.

%% A selective receive may leave a reminder in the mailbox for good. It counts as read when it is old and a later one is read.
split_read(Unread, Found, Now) ->
    IsFound = fun(#unread{id = {_, Key, Fence}}) -> is_map_key({Key, Fence}, Found) end,
    {Newest, Rest} = lists:splitwith(IsFound, Unread),
    {Passed, Read} = lists:partition(fun(#unread{sent_at = Sent} = U) -> IsFound(U) andalso Now - Sent < ?STALL_MS end, Rest),
    {Read, Newest ++ Passed}.

mark_read(Pid, Read, #mailboxes{readers = Readers} = Mailboxes) ->
    Add = fun
        (#unread{id = Id}, Acc) when is_map_key(Id, Acc) -> Acc#{Id := [Pid | map_get(Id, Acc)]};
        (_Dropped, Acc) -> Acc
    end,
    Mailboxes#mailboxes{readers = lists:foldl(Add, Readers, Read)}.

%% @doc Handles the exit of a subscriber. One that has ended by itself right after its only reminder has read that.
-spec handle_exit(pid(), Reason :: term(), Now :: integer(), mailboxes()) -> mailboxes().
handle_exit(Pid, Reason, Now, #mailboxes{readers = Readers, again = Again} = Mailboxes) ->
    {Unread, Removed} = remove_subscriber(Pid, Mailboxes),
    case has_read(Unread, barrel_p2p_reminder_pause:classify_exit(Reason), Mailboxes#mailboxes.repeated) of
        true ->
            mark_read(Pid, Unread, Removed);
        false ->
            Lost = [Id || #unread{id = Id} <- lists:reverse(Unread), is_map_key(Id, Readers)],
            At = Now + barrel_p2p_reminder_pause:duration_ms(),
            Removed#mailboxes{again = (Lost -- Again) ++ Again, again_at = At}
    end.

has_read([], _Exit, _Repeated) -> true;
has_read([#unread{found = waited}], _Exit, _Repeated) -> false;
has_read([_Only], returned, _Repeated) -> true;
has_read([#unread{follows_another = false}], crashed, _Repeated) -> true;
has_read([#unread{follows_another = false, id = Repeated}], aborted, Repeated) -> true;
has_read(_Unread, _Exit, _Repeated) -> false.

remove_subscriber(Pid, #mailboxes{boxes = Boxes, stalled = Stalled, sent_at = SentAt} = Mailboxes) ->
    {_, Unread} = maps:get(Pid, Boxes, {0, []}),
    {Unread, Mailboxes#mailboxes{
        subscribers = maps:remove(Pid, Mailboxes#mailboxes.subscribers),
        boxes = maps:remove(Pid, Boxes),
        stalled = maps:remove(Pid, Stalled),
        sent_at = maps:remove(Pid, SentAt)
    }}.

%% @doc Takes the reminders that all their subscribers have read.
-spec take_read(mailboxes()) -> {[id()], mailboxes()}.
take_read(#mailboxes{boxes = Boxes, readers = Readers, again = Again} = Mailboxes) ->
    Open = Again ++ [Id || {_, Unread} <- maps:values(Boxes), #unread{id = Id} <- Unread],
    {maps:keys(maps:without(Open, Readers)), Mailboxes#mailboxes{readers = maps:with(Open, Readers)}}.

%% @doc Takes the next reminder to repeat. With `wait' no other may be delivered until the mailboxes are read.
-spec take_again(Now :: integer(), mailboxes()) -> {id(), mailboxes()} | wait | none.
take_again(_Now, #mailboxes{again = [], repeated = Id, readers = Readers}) when is_map_key(Id, Readers) ->
    wait;
take_again(Now, #mailboxes{again = Again, again_at = At}) when Again =:= []; Now < At ->
    none;
take_again(_Now, #mailboxes{boxes = Boxes}) when map_size(Boxes) > 0 ->
    wait;
take_again(_Now, #mailboxes{again = [Id | Again]} = Mailboxes) ->
    {Id, Mailboxes#mailboxes{again = Again, repeated = Id}}.

%% Takes the reminders that wait for their repetition and that match.
drop_again(Matches, #mailboxes{again = Again, readers = Readers} = Mailboxes) ->
    {Dropped, Kept} = lists:partition(Matches, Again),
    {Dropped, Mailboxes#mailboxes{again = Kept, readers = maps:without(Dropped, Readers)}}.

%% @doc Whether each subscriber may get another reminder.
-spec has_room(mailboxes()) -> boolean().
has_room(#mailboxes{boxes = Boxes}) ->
    lists:all(fun({_, Unread}) -> length(Unread) < ?MAX_UNREAD end, maps:values(Boxes)).

%% @doc Whether a subscriber has read a delivered reminder.
-spec is_read(id(), mailboxes()) -> boolean().
is_read(Id, #mailboxes{readers = Readers}) ->
    maps:get(Id, Readers, []) =/= [].

%% @doc Counts the subscribers.
-spec count_subscribers(mailboxes()) -> non_neg_integer().
count_subscribers(#mailboxes{subscribers = Subscribers}) ->
    map_size(Subscribers).

%% @doc Returns the subscribers whose exit can start a pause, because they have been sent a reminder.
-spec list_pausing(mailboxes()) -> [pid()].
list_pausing(#mailboxes{sent_at = SentAt}) ->
    maps:keys(SentAt).

%% @doc Returns the reminders in the mailbox of a local process.
-spec reminders_in(pid()) -> [{Key :: term(), Fence :: term()}] | exited.
reminders_in(Pid) ->
    case process_info(Pid, messages) of
        {messages, Messages} -> [{Key, Fence} || {barrel_p2p_reminder, Key, _, Fence} <- Messages];
        undefined -> exited
    end.
