%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The format of reminders in their persistent map. docs/reference/wire.md has the table. Runs in the caller.
%%%
%%% The fence is part of the key, so each reminder is an entry of its own. Removing a reminder that has fired therefore
%%% never removes the one that has replaced it meanwhile. Of several entries for one key, the highest fence counts.
%%%
%%% The progress of a recurring reminder and the attempts of a run are further entries, which count only
%%% while the first exists.
-module(barrel_p2p_reminder_store).

%% API
-export([map/0, is_queue/1, ring/1, partitions/0, partition/1, place/2, new_fence/2]).
-export([to_id/1, read/1, read_with_starts/1, is_orphan/1, map_keys/1, map_keys/3, extra_keys/1]).
-export([put/4, put/5, new_wait/3, put_progress/3, put_attempts/4, remove_attempts/1]).
-export([read_forgotten/1, put_forgotten/2]).

-export_type([queue/0, id/0, repeat/0, run/0, attempts/0, reminder/0]).

-type fence() :: barrel_p2p_fences:fence().
%% `[]' for the reminders without a queue.
-type queue() :: atom() | binary() | [].
-type id() :: {queue(), Key :: term(), fence()}.
-type repeat() :: none | {{every, Ms :: pos_integer()} | {next, {module(), atom(), [term()]}}, Missed :: once | skip}.
%% `failed': the run at `Due' is done, and the `next' function has not yet returned a time after `After'.
-type run() :: fence() | {failed, Due :: integer(), After :: integer(), Reason :: binary()}.
%% How often a run has failed, and the earliest time of its next delivery. Snoozes and deaths
%% keep the count.
-type attempts() :: {Count :: non_neg_integer(), RetryAt :: integer() | set_aside}.
-type reminder() :: #{
    at := integer(),
    run := run(),
    payload := term(),
    repeat := repeat(),
    attempts => attempts(),
    last_error => binary(),
    started => #{node := node(), at := integer()},
    deaths => pos_integer()
}.

-define(MAP, barrel_p2p_reminders).
-define(PLAIN_FORMAT, 1).
-define(QUEUE_FORMAT, 2).
-define(QUEUE_PARTITIONS, 64).
%% The progress must fit an entry of the map too, with the reason of a failure.
-define(MAX_RECURRING_KEY_BYTES, 61952).
-define(IS_TIME(Ms), is_integer(Ms), abs(Ms) < 1 bsl 63).

%% @doc Returns the name of the map.
-spec map() -> barrel_p2p_map:name().
map() ->
    ?MAP.

%% @doc Whether a term is the name of a queue.
-spec is_queue(term()) -> boolean().
is_queue(Name) ->
    is_atom(Name) orelse (is_binary(Name) andalso byte_size(Name) =< 255).

%% @doc Returns the name of the ring of a queue.
-spec ring(queue()) -> {barrel_p2p_queue, queue()}.
ring(Queue) ->
    {barrel_p2p_queue, Queue}.

%% @doc Returns the number of partitions of each queue.
-spec partitions() -> pos_integer().
partitions() ->
    ?QUEUE_PARTITIONS.

%% @doc Returns the partition of a reminder in the ring of its queue, or in the default ring.
-spec partition(id()) -> barrel_p2p_ring_rendezvous:partition().
partition({[], Key, _}) -> barrel_p2p_shard:partition(Key);
partition({_, Key, _}) -> erlang:phash2(Key, ?QUEUE_PARTITIONS).

%% @doc Returns the node that a reminder is assigned to.
-spec place(queue(), Key :: term()) -> node() | undefined.
place([], Key) -> barrel_p2p_shard:place(Key);
place(Queue, Key) -> barrel_p2p_shard:place(ring(Queue), Key).

%% @doc Returns a fence above `Highest'.
-spec new_fence(queue(), Highest :: fence()) -> fence().
new_fence([], Highest) ->
    barrel_p2p_fences:successor(Highest);
%% An acknowledgement names no queue. The offset separates the fences that two nodes issue in the
%% same microsecond, which has 64 steps of the clock.
new_fence(_Queue, Highest) ->
    max(barrel_p2p_fences:successor(0) + erlang:phash2(node(), 64), Highest + 1).

%% @doc Returns the reminder to which a key of the map belongs.
-spec to_id(MapKey :: term()) -> {ok, id()} | error.
to_id({Key, Fence}) -> to_id(true, {[], Key, Fence});
to_id({Queue, _, _} = Id) -> to_id(is_queue(Queue), Id);
to_id({Queue, Key, Fence, progress}) -> to_id({Queue, Key, Fence});
to_id({Queue, Key, Fence, attempts}) -> to_id({Queue, Key, Fence});
to_id({Queue, Key, Fence, forgotten}) -> to_id({Queue, Key, Fence});
to_id(_) -> error.

to_id(IsQueue, {_, _, Fence} = Id) ->
    case IsQueue andalso barrel_p2p_fences:is_fence(Fence) of
        true -> {ok, Id};
        false -> error
    end.

%% @doc Returns a reminder with its current run. An entry of another format counts as absent.
-spec read(id()) -> {ok, reminder()} | error.
read({Queue, _, Fence} = Id) ->
    case barrel_p2p_map:get(?MAP, entry_key(Id)) of
        {ok, {?PLAIN_FORMAT, At, Payload}} when Queue =:= [], ?IS_TIME(At) ->
            {ok, #{at => At, run => Fence, payload => Payload, repeat => none}};
        {ok, {?QUEUE_FORMAT, At, Payload, Repeat}} when Queue =/= [], ?IS_TIME(At) ->
            case is_repeat(Repeat) of
                true ->
                    First = #{at => At, run => Fence, payload => Payload, repeat => Repeat},
                    Current = maps:merge(First, read_progress(Repeat, Id)),
                    {ok, add_attempts(Id, Current)};
                false ->
                    error
            end;
        _ ->
            error
    end.

%% @doc Like {@link read/1}, with the keys `started' and `deaths' of a job.
-spec read_with_starts(id()) -> {ok, reminder()} | error.
read_with_starts({Queue, _, _} = Id) ->
    case read(Id) of
        {ok, Reminder} when Queue =/= [] ->
            Pools = barrel_p2p_reminder_pools:module(),
            {ok, Pools:add_starts(Id, Reminder)};
        Other ->
            Other
    end.

is_repeat({_, Missed}) when Missed =/= once, Missed =/= skip -> false;
is_repeat({{every, Ms}, _}) when ?IS_TIME(Ms) -> Ms > 0;
is_repeat({{next, {Module, Function, Arguments}}, _}) when is_atom(Module), is_atom(Function), length(Arguments) >= 0 -> true;
is_repeat(Repeat) -> Repeat =:= none.

read_progress(none, _Id) ->
    #{};
read_progress(_Repeat, Id) ->
    case barrel_p2p_map:get(?MAP, progress_key(Id)) of
        {ok, {?QUEUE_FORMAT, At, Run}} when ?IS_TIME(At) -> maps:from_list([Field || is_run(Run), Field <- [{at, At}, {run, Run}]]);
        _ -> #{}
    end.

is_run({failed, Due, After, Reason}) when ?IS_TIME(Due), ?IS_TIME(After) -> is_binary(Reason);
is_run(Fence) -> barrel_p2p_fences:is_fence(Fence).

%% The attempts of an earlier run do not count.
add_attempts(Id, #{run := Run} = Reminder) ->
    case barrel_p2p_map:get(?MAP, attempts_key(Id)) of
        {ok, {?QUEUE_FORMAT, Run, Attempts, Reason}} when is_integer(Run), is_binary(Reason) ->
            case is_attempts(Attempts) of
                true -> Reminder#{attempts => Attempts, last_error => Reason};
                false -> Reminder
            end;
        _ ->
            Reminder
    end.

is_attempts({Count, _}) when not is_integer(Count); Count < 0; Count >= 1 bsl 32 -> false;
is_attempts({_, set_aside}) -> true;
is_attempts({_, RetryAt}) when ?IS_TIME(RetryAt) -> true;
is_attempts(_) -> false.

%% @doc Whether the map has the progress or the attempts of a reminder, but not its entry.
-spec is_orphan(id()) -> boolean().
is_orphan(Id) ->
    case extra_keys(Id) =/= [] andalso barrel_p2p_map:get(?MAP, entry_key(Id)) of
        %% an unreadable file may have the entry
        {error, _} = Error -> barrel_p2p_map_internal:to_result(Error) =:= ok;
        Found -> Found =:= not_found
    end.

%% @doc Returns the keys of the further entries of a reminder, as far as the map has them.
-spec extra_keys(id()) -> [barrel_p2p_map:key()].
extra_keys({[], _, _}) -> [];
extra_keys(Id) -> lists:filter(fun is_stored/1, [progress_key(Id), attempts_key(Id), forgotten_key(Id)]).

is_stored(MapKey) ->
    case barrel_p2p_map:get(?MAP, MapKey) of
        {ok, _} -> true;
        _ -> false
    end.

%% @doc Returns the keys of a reminder in the order of their removal. Without its progress it would fire again.
-spec map_keys(id()) -> [barrel_p2p_map:key(), ...].
map_keys(Id) ->
    [entry_key(Id) | extra_keys(Id)].

%% @doc Like {@link map_keys/1} for several reminders of a key. The lowest fence goes first, so that a
%% replaced reminder never becomes the current one again.
-spec map_keys(queue(), Key :: term(), [fence()]) -> [barrel_p2p_map:key()].
map_keys(Queue, Key, Fences) ->
    [MapKey || Fence <- lists:usort(Fences), MapKey <- map_keys({Queue, Key, Fence})].

%% @doc Writes a reminder.
-spec put(id(), At :: integer(), Payload :: term(), repeat()) -> ok | {error, term()}.
put(Id, At, Payload, Repeat) ->
    {Result, _NoCopies} = put(Id, At, Payload, Repeat, new_wait(Id, 1, infinity)),
    Result.

%% @doc Also requests the copies of a wait for this reminder.
-spec put(id(), At :: integer(), Payload :: term(), repeat(), barrel_p2p_map_copies:wait()) ->
    {ok | {error, term()}, barrel_p2p_map_copies:wait()}.
put({[], _, _} = Id, At, Payload, none, Wait) ->
    barrel_p2p_map:put_and_request(?MAP, entry_key(Id), {?PLAIN_FORMAT, At, Payload}, Wait);
put(Id, At, Payload, Repeat, Wait) ->
    case Repeat =/= none andalso byte_size(barrel_p2p_canonical:encode(Id)) > ?MAX_RECURRING_KEY_BYTES of
        true -> {{error, too_large}, Wait};
        false -> barrel_p2p_map:put_and_request(?MAP, entry_key(Id), {?QUEUE_FORMAT, At, Payload, Repeat}, Wait)
    end.

%% @doc Returns the wait until `Copies' nodes have a reminder, or its removal, on their disks.
-spec new_wait(id(), Copies :: pos_integer(), timeout()) -> barrel_p2p_map_copies:wait().
new_wait(Id, Copies, Timeout) ->
    Key = barrel_p2p_canonical:encode(entry_key(Id)),
    barrel_p2p_map_copies:new_wait(?MAP, Key, #{copies => Copies}, barrel_p2p_time:deadline(Timeout)).

%% @doc Writes the next run of a recurring reminder.
-spec put_progress(id(), At :: integer(), run()) -> ok | {error, term()}.
put_progress(Id, At, Run) ->
    barrel_p2p_map:put(?MAP, progress_key(Id), {?QUEUE_FORMAT, At, Run}).

%% @doc Writes the attempts of a run, with the reason of the last crash.
-spec put_attempts(id(), Run :: fence(), attempts(), Reason :: binary()) -> ok | {error, term()}.
put_attempts(Id, Run, Attempts, Reason) ->
    barrel_p2p_map:put(?MAP, attempts_key(Id), {?QUEUE_FORMAT, Run, Attempts, Reason}).

%% @doc Removes the attempts and the deaths of a reminder.
-spec remove_attempts(id()) -> ok | {error, term()}.
remove_attempts(Id) ->
    Pools = barrel_p2p_reminder_pools:module(),
    case Pools:forget_deaths(Id) of
        {error, Reason} when is_atom(Reason) -> {error, Reason};
        _Written -> barrel_p2p_map:remove(?MAP, attempts_key(Id))
    end.

%% @doc Returns the VMs whose deaths no longer count against a reminder.
-spec read_forgotten(id()) -> [term()].
read_forgotten(Id) ->
    case barrel_p2p_map:get(?MAP, forgotten_key(Id)) of
        {ok, {?QUEUE_FORMAT, Vms}} when length(Vms) >= 0 -> Vms;
        _ -> []
    end.

%% @doc Writes these VMs.
-spec put_forgotten(id(), Vms :: [integer()]) -> ok | {error, term()}.
put_forgotten(Id, Vms) ->
    barrel_p2p_map:put(?MAP, forgotten_key(Id), {?QUEUE_FORMAT, Vms}).

entry_key({[], Key, Fence}) -> {Key, Fence};
entry_key(Id) -> Id.

progress_key({Queue, Key, Fence}) ->
    {Queue, Key, Fence, progress}.

attempts_key({Queue, Key, Fence}) ->
    {Queue, Key, Fence, attempts}.

forgotten_key({Queue, Key, Fence}) ->
    {Queue, Key, Fence, forgotten}.
