%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Durable timers and job queues, which survive the node that set them.
%%%
%%% To run a function for each job, use {@link barrel_p2p_queue}. Use this module to look up those
%%% jobs, or to receive reminders as messages in a process of your own:
%%%
%%% ```
%%% %% In a worker, on each node that can do the work:
%%% ok = barrel_p2p_reminder:subscribe(self(), #{queue => letters, max_attempts => 20}),
%%%
%%% %% On any node:
%%% ok = barrel_p2p_reminder:remind_after({welcome, 7}, 50, ada, #{queue => letters}),
%%%
%%% %% The worker does the work, and then acknowledges it:
%%% receive
%%%     {barrel_p2p_reminder, Key, ada, Fence} -> ok = barrel_p2p_reminder:ack(Key, Fence)
%%% end.
%%% '''
%%%
%%% A reminder in a queue goes to one worker, and is repeated until it is acknowledged. So write
%%% your job in a way that allows it to run twice.
%%%
%%% A reminder without a queue goes to the subscribers on the node that owns its key. It has no
%%% acknowledgement, so its work is lost if the subscriber crashes.
%%%
%%% Writes run in the calling process, and go to a persistent map. See
%%% <a href="concepts-reminders.md">docs/concepts/reminders.md</a>.
-module(barrel_p2p_reminder).

%% The terms of this folder:
%% - delivery: a way to hand a due reminder to the application: to a mailbox, a subscribed worker or
%%   a pool.
%% - outcome: how a run of a job or reminder has ended.

-compile({no_auto_import, [get/1]}).

%% API
-export([remind/3, remind/4, remind_after/3, remind_after/4, get/1, get/2, cancel/1, cancel/2]).
-export([subscribe/1, subscribe/2, unsubscribe/1, ack/2, list/1, list_set_aside/2, retry/2, stats/0]).
%% Internal
-export([map/0, unread/0, list/3, queues/1, failed/1, owner/1, read/1]).

-export_type([event/0, error/0, copies_error/0, unconfirmed/0, option_error/0]).
-export_type([queue/0, options/0, worker_options/0, reminder/0, stats/0, queue_info/0]).

-type fence() :: barrel_p2p:fence().
-type event() :: {barrel_p2p_reminder, Key :: term(), Payload :: term(), fence()}.

-type error() ::
    too_large | too_deep | full | busy | not_listening | not_started
    | not_distributed | {token, expired | revoked} | {disk | node_dir, Text :: binary()}.
%% After `disk' the change is made, but it is not durable on this node. After `not_distributed' (as in
%% `bin/my_app eval') and `token' nothing has changed, because the change would reach no working node.
%% Nor after `node_dir': the node is in production, and its directory would not outlast a deploy.

-type copies_error() :: too_few_nodes | unconfirmed().
%% After `too_few_nodes' nothing has changed.

-type unconfirmed() ::
    {unconfirmed, timeout | no_quorum | {no_answer, [node(), ...]} | not_listening | not_started}.
%% The change is made on this node, but too few others have confirmed it. A new reminder may fire or be
%% lost, and a cancelled or replaced one may still fire. You can repeat the call.

-type queue() :: atom() | binary().
%% The name of a queue. A binary has at most 255 bytes.

-type options() :: #{
    queue => queue(),
    if_absent => boolean(),
    copies => pos_integer(),
    timeout => timeout(),
    every => Ms :: pos_integer(),
    next => {module(), Function :: atom(), Arguments :: [term()]},
    missed => once | skip
}.
%% The options of a reminder. `every', `next' and `missed' need a `queue'.
%% <ul>
%% <li>`if_absent': an existing reminder stays, and the result is `{error, exists}'. Of
%% concurrent calls one succeeds, while the nodes reach each other.</li>
%% <li>`copies': the call waits until this many nodes have the reminder on disk, this one included. The
%% default is 2, or 1 on the only voter. With `copies => 1' it waits for no other node, not even to replace
%% a reminder. Nor does it in the mode `development', or in a test or shell without a node name.</li>
%% <li>`timeout': how long it waits for them. The default is 5000 ms.</li>
%% <li>`every': the reminder recurs at this interval.</li>
%% <li>`next': a function that gets the due time as its last argument, and returns a later time or
%% `stop'.</li>
%% <li>`missed': times that have passed without a run get one run together (`once', the default), or
%% none (`skip').</li>
%% </ul>

-type worker_options() :: #{
    queue => queue(),
    window => 1..10000,
    retry_ms => pos_integer(),
    max_attempts => pos_integer() | infinity,
    quorum => barrel_p2p_leader:quorum()
}.
%% The options of a worker.
%% <ul>
%% <li>`window': the most unacknowledged runs of this worker. The default is 32.</li>
%% <li>`retry_ms': the time after which an unacknowledged run is repeated. The default is
%% 30000.</li>
%% <li>`max_attempts': a run that has crashed its worker this often is set aside. The default is
%% `infinity'.</li>
%% <li>`quorum': the nodes that must confirm a delivery, as in {@link barrel_p2p_queue:options()}. The
%% default is `majority'.</li>
%% </ul>

-type option_error() :: {invalid_option, term()} | {missing_option, queue | every}.

-type reminder() :: #{
    key := term(),
    at := integer(),
    payload := term(),
    fence := fence(),
    queue => queue(),
    every => pos_integer(),
    next => {module(), atom(), [term()]},
    missed => once | skip,
    failed => binary(),
    attempts => non_neg_integer(),
    last_error => binary(),
    retry_at => integer(),
    set_aside => true,
    started => #{node := node(), at := integer()},
    deaths => pos_integer()
}.
%% A stored reminder.
%% <ul>
%% <li>`at', in milliseconds since 1970, and `fence' are those of the next run.</li>
%% <li>`failed': the `next' function has failed for this reason, and is called again at the time
%% `at'.</li>
%% <li>Only a job that has failed or crashed its worker has `attempts', `last_error', and either
%% `retry_at' or `set_aside'. A job that has snoozed has `retry_at' too.</li>
%% <li>A running job has `started'. `deaths' counts the VMs that have died during this attempt.</li>
%% </ul>

-type stats() :: #{
    stored := non_neg_integer(),
    owned := non_neg_integer(),
    next_at := integer() | undefined,
    subscribers := non_neg_integer()
}.
%% `stored' counts all reminders of the cluster. `owned' counts those without a queue that this node
%% has to fire, and `next_at' is the time of the earliest of these.

-type queue_info() :: #{
    name := queue(),
    nodes := [node()],
    jobs := #{running | done | failures | recent | recent_failures => non_neg_integer(), quorum => missing},
    next_at := integer() | undefined,
    stored | failed | retrying | set_aside | attempts | owned | workers | unacknowledged => non_neg_integer()
}.
%% The state of a queue. `nodes' are the members of its ring. `owned', `workers' and
%% `unacknowledged' count this node. The other numbers count the cluster. `jobs' has counts only if this
%% node has a worker of {@link barrel_p2p_queue}.

-define(IS_TIME(Ms), is_integer(Ms), abs(Ms) < 1 bsl 63).
%% A key of this size cannot fit an entry of the map.
-define(MAX_KEY_BYTES, 62464).
-define(FIRST_SYNC_MS, 15000).
-define(COPIES_MS, 5000).
%% The options that need no queue.
-define(WRITE_OPTIONS, [if_absent, copies, timeout]).
-define(WORKER_DEFAULTS, #{window => 32, retry_ms => 30000, max_attempts => infinity}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Sets a reminder for a time in milliseconds since 1970, and replaces any other with this key. Returns when it is
%% on the disks of two nodes, or of the only voter.
%%
%% The call waits 5 s for the second node. If it replaces a reminder, it also waits until the reachable
%% members have the new one. On a node that is starting, it first waits until that has found its cluster.
%% {@link remind/4} with a `timeout' limits that wait too.
%%
%% Errors: `too_large' if key and payload exceed 60 KiB encoded, `full' with a million reminders or 256 MiB of them.
%%
%% Prefer {@link remind/4} with a queue. Without a queue, the work is lost if the subscriber crashes
%% before it is done.
-spec remind(Key :: term(), FireAtMs :: integer(), Payload :: term()) -> ok | {error, copies_error() | error()}.
remind(Key, FireAtMs, Payload) when ?IS_TIME(FireAtMs) ->
    put({[], Key}, FireAtMs, Payload, #{}).

%% @doc Like {@link remind/3}, with options. Each queue has its own keys. With `if_absent' the call waits for the first
%% sync like {@link cancel/1}.
-spec remind(Key :: term(), FireAtMs :: integer(), Payload :: term(), barrel_p2p:or_list(options())) ->
    ok | {error, exists | copies_error() | option_error() | error()}.
remind(Key, FireAtMs, Payload, Given) when ?IS_TIME(FireAtMs) ->
    Options = barrel_p2p_options:to_map(Given),
    case check_options([queue, every, next, missed | ?WRITE_OPTIONS], Options) of
        ok -> put({maps:get(queue, Options, []), Key}, FireAtMs, Payload, Options);
        {error, _} = Error -> Error
    end.

%% @doc Like {@link remind/3}, for `DelayMs' after the current time of this node.
-spec remind_after(Key :: term(), DelayMs :: non_neg_integer(), Payload :: term()) ->
    ok | {error, copies_error() | error()}.
remind_after(Key, DelayMs, Payload) when is_integer(DelayMs), DelayMs >= 0 ->
    remind(Key, barrel_p2p_clock:now(millisecond) + DelayMs, Payload).

%% @doc Like {@link remind/4}, for `DelayMs' after the current time of this node.
-spec remind_after(Key :: term(), DelayMs :: non_neg_integer(), Payload :: term(), barrel_p2p:or_list(options())) ->
    ok | {error, exists | copies_error() | option_error() | error()}.
remind_after(Key, DelayMs, Payload, Options) when is_integer(DelayMs), DelayMs >= 0 ->
    remind(Key, barrel_p2p_clock:now(millisecond) + DelayMs, Payload, Options).

%% @doc Returns the reminder without a queue that has this key. Waits for the first sync like {@link cancel/1}.
-spec get(Key :: term()) -> {ok, reminder()} | not_found | {error, error()}.
get(Key) ->
    outside_task(fun() -> lookup({[], Key}) end).

%% @doc Like {@link get/1}, in a queue.
-spec get(queue(), Key :: term()) -> {ok, reminder()} | not_found | {error, option_error() | error()}.
get(Queue, Key) ->
    read_queue(Queue, fun() -> lookup({Queue, Key}) end).

%% @doc Cancels the reminder without a queue that has this key. After `ok' no node delivers it any more.
%%
%% The call asks all members, and repeats that for 10 s while one of them is silent. The result is
%% `unconfirmed' if a member that has not answered could still deliver the reminder.
%% During the first sync of this node the call waits at most 15 s, and then returns `{error, busy}'.
-spec cancel(Key :: term()) -> ok | {error, unconfirmed() | error()}.
cancel(Key) ->
    in_cluster(fun() -> remove({[], Key}) end).

%% @doc Like {@link cancel/1}, in a queue.
-spec cancel(queue(), Key :: term()) -> ok | {error, unconfirmed() | option_error() | error()}.
cancel(Queue, Key) ->
    change_queue(Queue, fun() -> remove({Queue, Key}) end).

%% @doc Sends `Pid' an {@link event()} for each reminder without a queue that fires on this node. Subscribing again has no effect.
-spec subscribe(pid()) -> ok.
subscribe(Pid) when is_pid(Pid) ->
    barrel_p2p_reminder_server:subscribe(Pid, [], []).

%% @doc Makes a local process a worker of a queue, or changes its options. It calls {@link ack/2} for each
%% {@link event()}. Without options this is {@link subscribe/1}.
-spec subscribe(pid(), barrel_p2p:or_list(worker_options())) -> ok | {error, not_local | option_error()}.
subscribe(Pid, Given) when is_pid(Pid) ->
    Options = barrel_p2p_options:to_map(Given),
    case {check_options([queue, quorum | maps:keys(?WORKER_DEFAULTS)], Options), Options} of
        {{error, _} = Error, _} ->
            Error;
        {ok, #{queue := _}} when node(Pid) =/= node() ->
            {error, not_local};
        {ok, #{queue := Queue}} ->
            Quorum = barrel_p2p_mode:quorum(Options),
            Complete = maps:merge(?WORKER_DEFAULTS, maps:remove(queue, Options#{quorum => Quorum})),
            ok = barrel_p2p_reminder_server:subscribe(Pid, Queue, Complete),
            barrel_p2p_job_quorum:require_voters(Quorum);
        {ok, _} ->
            subscribe(Pid)
    end.

%% @doc Ends all subscriptions of `Pid'. Reminders without a queue in its mailbox count as delivered, and those of a
%% queue still need their acknowledgement.
-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) when is_pid(Pid) ->
    barrel_p2p_reminder_server:unsubscribe(Pid).

%% @doc Reports that a run of a queue is done. Any process of any node may call it. Does nothing if the run has ended already.
%%
%% To skip one run of a recurring reminder, acknowledge it with the `fence' that {@link get/2}
%% returns.
-spec ack(Key :: term(), fence()) -> ok | {error, not_started}.
ack(Key, Fence) when is_integer(Fence) ->
    case barrel_p2p_canonical:check(Key, [], ?MAX_KEY_BYTES) of
        ok -> barrel_p2p_reminder_server:ack(barrel_p2p_canonical:normalize(Key), Fence);
        {error, _Limit} -> ok
    end.

%% @doc Returns the earliest `Max' reminders of the cluster, with and without a queue. Scans all of them.
-spec list(Max :: non_neg_integer()) -> [reminder()] | {error, not_distributed}.
list(Max) ->
    outside_task(fun() -> list(all, any, Max) end).

%% @doc Returns the earliest `Max' reminders of a queue that have reached `max_attempts'. Scans the queue.
-spec list_set_aside(queue(), Max :: non_neg_integer()) ->
    [reminder()] | {error, not_distributed | option_error()}.
list_set_aside(Queue, Max) when is_integer(Max), Max >= 0 ->
    read_queue(Queue, fun() ->
        %% the index has the last attempt before the map has it
        [Reminder || #{set_aside := true} = Reminder <- list({queue, Queue}, set_aside, Max)]
    end).

%% @doc Forgets the attempts and deaths of a run, so that it is due again if it was delayed or set aside. It keeps
%% its fence and its recurrence. Waits for the first sync like {@link cancel/1}, and up to 5 s until the
%% reachable members have the change. They must be the majority, unless the queue has `quorum => none'.
-spec retry(queue(), Key :: term()) -> ok | not_found | {error, unconfirmed() | option_error() | error()}.
retry(Queue, Key) ->
    change_queue(Queue, fun() -> remove_attempts({Queue, Key}) end).

%% @doc Returns the counts of this node. They are 0 until a node of the cluster uses reminders.
-spec stats() -> stats().
stats() ->
    #{
        stored => barrel_p2p_reminder_index:size(),
        owned => map_get(owned, barrel_p2p_reminder_index:counts([])),
        next_at => barrel_p2p_reminder_index:next_at([]),
        subscribers => map_get(subscribers, barrel_p2p_reminder_server:counts())
    }.

%%%===================================================================
%%% Internal exports
%%%===================================================================

%% @private
-spec map() -> barrel_p2p_map:name().
map() ->
    barrel_p2p_reminder_store:map().

%% @private Counts the delivered reminders that are not yet read or acknowledged, or whose end is not yet in the map.
-spec unread() -> non_neg_integer().
unread() ->
    map_get(unread, barrel_p2p_reminder_server:counts()).

%% @private Like {@link list/1} with a filter. The queue `[]' has the reminders without one.
-spec list({queue, queue() | []} | all, barrel_p2p_reminder_index:filter(), Max :: non_neg_integer()) ->
    [reminder()].
list(Queues, Filter, Max) ->
    lists:flatmap(fun read/1, barrel_p2p_reminder_index:earliest(Queues, Filter, Max)).

%% @private Returns the first `Max' of the queues that have reminders or a local worker. Scans no reminders.
-spec queues(Max :: pos_integer()) -> [queue_info()].
queues(Max) ->
    #{queues := Local, pools := Pools} = barrel_p2p_reminder_server:counts(),
    Names = lists:sublist(lists:usort(maps:keys(Local) ++ barrel_p2p_reminder_index:queues(Max)), Max),
    [
        (barrel_p2p_reminder_index:counts(Name))#{
            name => Name,
            nodes => barrel_p2p_rings:list_nodes(barrel_p2p_reminder_store:ring(Name)),
            next_at => barrel_p2p_reminder_index:next_at(Name),
            jobs => maps:get(Name, Pools, #{}),
            workers => Workers,
            unacknowledged => Runs
        }
     || Name <- Names, {Workers, Runs} <- [maps:get(Name, Local, {0, 0})]
    ].

%% @private Returns the node that a reminder is assigned to.
-spec owner(reminder()) -> node() | undefined.
owner(#{key := Key} = Reminder) ->
    barrel_p2p_reminder_store:place(maps:get(queue, Reminder, []), Key).

%% @private Returns one reminder of a queue whose `next' function has failed, if there is any.
-spec failed(queue()) -> [reminder()].
failed(Queue) ->
    [Reminder || Id <- barrel_p2p_reminder_index:failed(Queue), #{failed := _} = Reminder <- read(Id)].

%%%===================================================================
%%% Options
%%%===================================================================

check_options(Keys, Options) ->
    case barrel_p2p_options:check({"barrel_p2p_reminder or barrel_p2p_queue:add", Keys}, fun is_option/1, Options) of
        ok -> check_combination(maps:without(?WRITE_OPTIONS, Options));
        {error, _} = Error -> Error
    end.

check_combination(#{every := _, next := Next}) ->
    {error, {invalid_option, {next, Next}}};
check_combination(#{missed := _} = Options) when not is_map_key(every, Options), not is_map_key(next, Options) ->
    {error, {missing_option, every}};
check_combination(Options) when is_map_key(queue, Options); map_size(Options) =:= 0 ->
    ok;
check_combination(_Options) ->
    {error, {missing_option, queue}}.

is_option({queue, Name}) -> barrel_p2p_reminder_store:is_queue(Name);
is_option({if_absent, Flag}) -> is_boolean(Flag);
is_option({copies, Copies}) when is_integer(Copies) -> Copies >= 1 andalso Copies < 1 bsl 32;
is_option({timeout, Ms}) when is_integer(Ms) -> Ms >= 0 andalso Ms < 1 bsl 32;
is_option({timeout, infinity}) -> true;
is_option({every, Ms}) when ?IS_TIME(Ms) -> Ms > 0;
is_option({next, {Module, Function, Arguments}}) when is_atom(Module), is_atom(Function), length(Arguments) >= 0 -> true;
is_option({missed, Missed}) -> Missed =:= once orelse Missed =:= skip;
is_option({quorum, Quorum}) -> barrel_p2p_job_quorum:is_option(Quorum);
is_option({window, Window}) when is_integer(Window) -> Window >= 1 andalso Window =< 10000;
is_option({retry_ms, Ms}) when is_integer(Ms) -> Ms >= 1 andalso Ms < 1 bsl 32;
is_option({max_attempts, Max}) -> Max =:= infinity orelse (is_integer(Max) andalso Max >= 1);
is_option(_) -> false.

with_queue(Queue, Fun) ->
    case check_options([queue], #{queue => Queue}) of
        ok -> Fun();
        {error, _} = Error -> Error
    end.

to_repeat(Options) ->
    case maps:to_list(maps:with([every, next], Options)) of
        [Rule] -> {Rule, maps:get(missed, Options, once)};
        [] -> none
    end.

%%%===================================================================
%%% The map
%%%===================================================================

change_queue(Queue, Change) ->
    with_queue(Queue, fun() -> in_cluster(Change) end).

read_queue(Queue, Read) ->
    with_queue(Queue, fun() -> outside_task(Read) end).

in_cluster(Change) ->
    outside_task(fun() ->
        case barrel_p2p_lasting_dir:check() of
            ok -> Change();
            {error, _} = Error -> Error
        end
    end).

%% A task has no copy of the reminders, and its writes would reach no node.
outside_task(Fun) ->
    case barrel_p2p_mode:is_task() of
        true -> {error, not_distributed};
        false -> Fun()
    end.

%% A node that members only refuse may be admitted at any moment, so it accepts reminders.
put(Name, At, Payload, Options) ->
    Write = fun(Older, Copies) -> replace(Name, Older, {At, Payload, to_repeat(Options)}, Copies) end,
    case lists:keyfind(token, 1, barrel_p2p_lifecycle:reasons()) of
        {token, Ended} when Ended =:= expired; Ended =:= revoked -> {error, {token, Ended}};
        _ -> in_cluster(fun() -> store_copies(Name, Write, Options) end)
    end.

store_copies(Name, Write, Options) ->
    Wanted = barrel_p2p_reminder_copies:read(Options),
    case await_nodes(Name, Wanted, Options) of
        {ok, Copies, Left} ->
            %% the waits for a sync or a claim have their own limits
            WriteCopies = fun(Older) -> Write(Older, {Copies, Left}) end,
            Stored = store(Name, WriteCopies, maps:get(if_absent, Options, false)),
            confirm(Name, Stored, Wanted, {Copies, Left});
        {error, _} = Error ->
            Error
    end.

%% Returns the number of copies, and the time that is left for them. Only a `timeout' of the caller
%% includes the start of this node.
await_nodes(Name, Wanted, Options) ->
    Limit = barrel_p2p_time:deadline(maps:get(timeout, Options, infinity)),
    case await_start(Name, Wanted, Limit) of
        ok when is_map_key(timeout, Options) -> await_nodes(Wanted, Limit);
        ok -> await_nodes(Wanted, barrel_p2p_time:deadline(?COPIES_MS));
        {error, _} = Error -> Error
    end.

await_nodes(Wanted, Deadline) ->
    case barrel_p2p_reminder_copies:await_nodes(Wanted, Deadline) of
        {ok, Copies} -> {ok, Copies, barrel_p2p_time:time_left(Deadline)};
        {error, _} = Error -> Error
    end.

%% Applications add jobs while they boot, when the node does not know yet whether it is the only voter.
%% `find' opens the map, so that the node reports its wait.
await_start(Name, Wanted, Deadline) ->
    case Wanted =:= default andalso barrel_p2p_reminder_copies:is_joining() andalso find(Name) of
        false -> ok;
        {ok, _Fences, _IsPending} -> barrel_p2p_reminder_copies:await_start(Deadline);
        {error, _} = Error -> Error
    end.

confirm(_Name, {written, Wait}, Wanted, _Copies) ->
    barrel_p2p_reminder_copies:await(Wait, Wanted);
confirm(_Name, {replaced, Wait}, Wanted, {Copies, Timeout}) ->
    Deadline = barrel_p2p_time:deadline(Timeout),
    case barrel_p2p_reminder_copies:await(Wait, Wanted) of
        ok when Copies > 1 -> barrel_p2p_reminder_changes:confirm(Deadline);
        Result -> Result
    end;
%% An existing reminder needs its copies too, because the call may repeat one that was unconfirmed.
confirm({Queue, Key}, {exists, Fence}, Wanted, {Copies, Timeout}) ->
    Wait = barrel_p2p_reminder_store:new_wait({Queue, Key, Fence}, Copies, Timeout),
    case barrel_p2p_reminder_copies:await(Wait, Wanted) of
        ok -> {error, exists};
        {error, _} = Error -> Error
    end;
confirm(_Name, {error, _} = Error, _Wanted, _Copies) ->
    Error.

store(Name, Write, IfAbsent) ->
    case find_replaced(Name, IfAbsent) of
        {ok, Older, true} when not IfAbsent ->
            case Write(Older) of
                {written, Wait} -> {replaced, Wait};
                {error, _} = Error -> Error
            end;
        {ok, Older, false} when not IfAbsent ->
            Write(Older);
        {ok, Fences, true} ->
            {exists, lists:last(Fences)};
        {ok, _Older, false} ->
            Nodes = [node() | barrel_p2p_directory:members()],
            Store = fun(Claim) -> add_outcome(store_claimed(Claim, Name, Write)) end,
            barrel_p2p_reminder_claims:hold(Name, Nodes, Store);
        {error, _} = Error ->
            Error
    end.

add_outcome({written, _} = Stored) -> {written, Stored};
add_outcome({error, {disk, _}} = Stored) -> {written, Stored};
add_outcome(Stored) -> {unchanged, Stored}.

%% The owner may have a reminder that was set without a claim.
store_claimed({granted, Writers}, {Queue, Key} = Name, Write) ->
    Found = barrel_p2p_reminder_peers:find_fences(Queue, barrel_p2p_canonical:normalize(Key)),
    Reachable = lists:filter(fun barrel_p2p_directory:is_member/1, Writers),
    _ = barrel_p2p_reminder_peers:fetch(Reachable ++ [Node || {Node, [_ | _]} <- Found]),
    unless_pending(Name, Write);
%% The reminder of the concurrent call counts also if it has fired already.
store_claimed({overtaken, Writer}, Name, _Write) ->
    Fetch = fun(_Older) ->
        case barrel_p2p_reminder_peers:fetch([Writer]) of
            ok -> unless_pending(Name, fun(_) -> {error, exists} end);
            incomplete -> {error, busy}
        end
    end,
    unless_pending(Name, Fetch);
store_claimed(busy, _Name, _Write) ->
    {error, busy}.

unless_pending(Name, Fun) ->
    case find(Name) of
        {ok, Fences, true} -> {exists, lists:last(Fences)};
        {ok, Older, false} -> Fun(Older);
        {error, _} = Error -> Error
    end.

find_replaced({_Queue, Key} = Name, IfAbsent) ->
    case {barrel_p2p_canonical:is_too_deep(Key), barrel_p2p_map_mark:is_synced(map())} of
        {true, _} -> {error, too_deep};
        {false, true} -> find(Name);
        {false, false} when IfAbsent -> find_after_start(Name);
        {false, false} -> find_unsynced(barrel_p2p_lifecycle:majority_wait(), Name)
    end.

%% A node that waits for a majority may never reach a worker.
find_unsynced(none, Name) -> add_unfetched(Name, find(Name));
find_unsynced(_Wait, Name) -> find_after_start(Name).

%% Applications add their recurring jobs while they boot. An error would end the node, and with it the
%% wait of the others for its disk.
find_after_start(Name) ->
    %% opens the map, so that the node reports its wait
    _ = find(Name),
    ok = barrel_p2p_majority:await(infinity),
    find_synced(Name).

%% The new fence must also exceed those that the first sync has yet to bring.
add_unfetched({Queue, Key} = Name, {ok, Local, IsPending}) ->
    case barrel_p2p_reminder_peers:find_unfetched(Queue, barrel_p2p_canonical:normalize(Key)) of
        {ok, Remote} -> {ok, lists:usort(Local ++ Remote), IsPending orelse Remote =/= []};
        no_answer -> find_synced(Name)
    end;
add_unfetched(_Name, {error, _} = Error) ->
    Error.

replace({Queue, Key} = Name, Older, {At, Payload, Repeat}, {Copies, Timeout}) ->
    Id = {Queue, Key, barrel_p2p_reminder_store:new_fence(Queue, lists:max([0 | Older]))},
    NewWait = barrel_p2p_reminder_store:new_wait(Id, Copies, Timeout),
    {Written, Wait} = barrel_p2p_reminder_store:put(Id, At, Payload, Repeat, NewWait),
    ok = remove_replaced(Written, Name, Older),
    case api_result(Written) of
        ok ->
            {written, Wait};
        {error, _} = Error ->
            ok = barrel_p2p_map_copies:cancel(Wait),
            Error
    end.

%% After a disk error the map has the write. If a removal fails, the owner removes that entry.
remove_replaced({error, Refusal}, _Name, _Older) when is_atom(Refusal) ->
    ok;
remove_replaced(_Written, {Queue, Key}, Older) ->
    Remove = fun(MapKey) -> barrel_p2p_map:remove(map(), MapKey) end,
    lists:foreach(Remove, barrel_p2p_reminder_store:map_keys(Queue, Key, Older)).

lookup(Name) ->
    lookup(Name, find_synced(Name), []).

%% A reminder that is gone before it is read may have been replaced, so its key is looked up again.
lookup({Queue, Key} = Name, {ok, Fences, true}, Tried) when Fences =/= Tried ->
    case read({Queue, Key, lists:last(Fences)}) of
        [Reminder] -> {ok, Reminder};
        [] -> lookup(Name, find(Name), Fences)
    end;
lookup(_Name, {error, Reason} = Error, _Tried) when Reason =/= too_large ->
    Error;
lookup(_Name, _Absent, _Tried) ->
    not_found.

remove({Queue, Key} = Name) ->
    case find_synced(Name) of
        {ok, Local, _IsPending} ->
            api_result(barrel_p2p_reminder_changes:cancel(Queue, barrel_p2p_canonical:normalize(Key), Local));
        {error, too_large} ->
            ok;
        {error, _} = Error ->
            Error
    end.

remove_attempts({Queue, Key} = Name) ->
    case find_synced(Name) of
        {ok, Fences, true} ->
            case api_result(barrel_p2p_reminder_store:remove_attempts({Queue, Key, lists:last(Fences)})) of
                ok -> barrel_p2p_reminder_changes:confirm_retry(Queue, barrel_p2p_time:deadline(?COPIES_MS));
                {error, _} = Error -> Error
            end;
        {error, Reason} = Error when Reason =/= too_large ->
            Error;
        _ ->
            not_found
    end.

find({Queue, Key}) ->
    case barrel_p2p_canonical:check(Key, [], ?MAX_KEY_BYTES) of
        ok -> barrel_p2p_reminder_server:find(Queue, barrel_p2p_canonical:normalize(Key));
        {error, _} = Refusal -> Refusal
    end.

%% The first `find' opens the map.
find_synced(Name) ->
    Deadline = erlang:monotonic_time(millisecond) + ?FIRST_SYNC_MS,
    case {barrel_p2p_map_mark:is_synced(map()), find(Name)} of
        {false, {ok, _, _}} ->
            case barrel_p2p_reminder_peers:await_first_sync(Deadline) of
                ok -> find(Name);
                {error, busy} = Busy -> Busy
            end;
        {_, Found} ->
            Found
    end.

%% @private Returns a stored reminder, if it exists.
-spec read(barrel_p2p_reminder_store:id()) -> [reminder()].
read({Queue, Key, Fence} = Id) ->
    case barrel_p2p_reminder_store:read_with_starts(Id) of
        {ok, Stored} -> [maps:fold(fun add_field/3, #{key => Key, fence => Fence}, Stored#{queue => Queue})];
        error -> []
    end.

add_field(queue, [], Fields) -> Fields;
add_field(run, {failed, _, _, Reason}, Fields) -> Fields#{failed => Reason};
add_field(run, Fence, Fields) -> Fields#{fence := Fence};
add_field(repeat, none, Fields) -> Fields;
add_field(repeat, {{Kind, Rule}, Missed}, Fields) -> Fields#{Kind => Rule, missed => Missed};
add_field(attempts, {Count, set_aside}, Fields) -> Fields#{attempts => Count, set_aside => true};
add_field(attempts, {0, SnoozedUntil}, Fields) -> Fields#{retry_at => SnoozedUntil};
add_field(last_error, <<>>, Fields) -> Fields;
add_field(attempts, {Count, RetryAt}, Fields) -> Fields#{attempts => Count, retry_at => RetryAt};
add_field(Name, Value, Fields) -> Fields#{Name => Value}.

api_result({error, no_such_map}) -> {error, not_started};
api_result(Result) -> barrel_p2p_map_internal:to_result(Result).
