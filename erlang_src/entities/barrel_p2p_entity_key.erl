%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The life of one key: its queue, its process, and its state while it has no process. Runs in
%%% {@link barrel_p2p_entity_partition}.
%%%
%%% <pre>
%%%   in_store --- down ---> starting ---> ready ---> busy ---> ready
%%%                 ^                       |  |
%%%                 |                       |  +---> pausing ---> paused ---> ready
%%%              backoff                    v                       |
%%%                 ^                    stopping &lt;-----------------+
%%%                 |                       |
%%%                 +-- after a failure --- ended ---> down
%%%
%%%   ready ---> open ---> recalling ---> ready        busy &lt;---> batch ---> saving ---> ready
%%%               |                         ^
%%%               +-------------------------+
%%% </pre>
%%%
%%% In the phase `in_store', a process loads or deletes the key without running `init'.
%%% {@link handle/3} applies what has happened, and {@link advance/3} takes the next step that the
%%% partition allows. The process gets one request at a time, so the others outlast its exit.
%%%
%%% In `open' the callers may call the process directly ({@link barrel_p2p_entity_latch}). {@link reclaim/1}
%%% ends that before each event and each step. In `recalling' such a call may still run.
%%%
%%% Calls that follow each other in the queue are a batch (group commit). The process may leave their states
%%% unsaved, and their replies are held here until it reports the save. A batch has only calls that were queued
%%% when it began. So no reply waits for a callback that its own call has caused.
%%%
%%% With `memory', a key whose state no callback has changed runs no request while a rival of the partition
%%% is known, or its states are on their way. The request would begin a second state, and one of the two
%%% would be lost.
%%%
%%% A start that no call or cast has asked for creates no key: its process may end after the load, as `skipped'.
%%% With `keep_running', only that and a deletion leave a key without a process. While the partition lacks its
%%% lease, a process is stopped and none starts.
-module(barrel_p2p_entity_key).

%% API
-export([new/2, restore/3, reclaim/1, handle/3, advance/3, open_if_idle/1, export/1]).
%% Reading
-export([key/1, pid/1, saved/1, has_state/1, is_restartable/1]).
-export([status/1, deepest_call/1, deferred_at/1, is_stuck/1, info/1]).

-export_type([life/0, event/0, order/0, exported/0, info/0]).

-type spec() :: barrel_p2p_entity_spec:spec().
-type depth() :: barrel_p2p_entity_server:depth().
-type saved() :: barrel_p2p_entity_saver:saved().
-type from() :: barrel_p2p_entity_caller:caller().
-type arrival() :: barrel_p2p_entity_server:arrival().
-type request() ::
    {call, from(), arrival(), depth(), term()}
    | {cast, arrival(), term()}
    | {wake, from(), arrival(), if_due | now}
    %% a direct call that has failed, or a held one
    | {call, from()}
    | {delete | load, from() | none, barrel_p2p_entity_trace:callers()}
    | {adopt, saved()}.
-type event() ::
    {request, from(), barrel_p2p_entity_partition:request()}
    | barrel_p2p_entity_server:event()
    %% the state of the key on a rival, which replaces none that a callback has changed; with a store
    %% it is `undefined', and the key only starts again
    | {adopt, saved()}
    %% with `keep_running': the store may have a state
    | keep
    | {exit, Reason :: term()}
    | {timeout, reference()}
    | {gave_up, from()}.
%% With `serve' a request runs at no less than this depth. With `start' the process gets no request.
-type order() :: {serve, depth()} | start | pause | stop | wait.
%% What a successor needs besides the state: whether to start the key, and its requests without a caller.
%% A `used' key is running, and its store must have it.
-type exported() :: {used | running | failing | stopped, [{cast, term()} | {delete, none} | {adopt, saved()}]}.
-type info() :: #{
    running | queued | casts := non_neg_integer(),
    failure := barrel_p2p_entity_stats:failure() | undefined
}.

%% `Replies' are those that were sent with `gen_server:reply/2' since the call, the last first.
-type held() :: {from(), barrel_p2p_entity_server:outcome(), Replies :: [barrel_p2p_entity_server:event()]}.

-record(life, {
    key :: barrel_p2p_entity:key(),
    phase = down ::
        down | backoff | starting | ready | {busy, request()} | pausing | paused | stopping | {in_store, request()}
        | open | recalling | batch | saving
        %% the process has sent its state, in a request that now fails, or after the order to stop
        | {ended, request() | ordered | skipped | none},
    pid :: pid() | undefined,
    latch :: barrel_p2p_entity_latch:latch() | undefined,
    %% with `memory', until the process has started
    saved :: saved(),
    %% with `memory': that of the state in the process
    history = initial :: initial | changed,
    %% `saved': the last process has loaded a state, or finished a request
    storage = new :: new | saved | deleted,
    queue = queue:new() :: queue:queue(request()),
    length = 0 :: non_neg_integer(),
    %% the calls of the batch that have run, the last first, and its beginning
    held = [] :: [held()],
    batch_began = 0 :: barrel_p2p_entity_saver:stamp(),
    %% the casts that the running deletion has overtaken
    skipped = [] :: [request()],
    deferred = #{} :: #{from() => {barrel_p2p_entity_caller:watch(), At :: integer()}},
    %% unless `expired', the key has a process also without requests
    idle = expired :: reference() | never | expired,
    %% of the last command or reply
    used_at :: integer(),
    %% limits `starting', `in_store', `ended' and `backoff'
    timer :: reference() | expired | undefined,
    failure :: barrel_p2p_entity_stats:failure() | undefined
}).

-opaque life() :: #life{}.

%% Bounds the memory of a key that is slower than its callers.
-define(MAX_QUEUE, 10000).
%% A process may crash again and again before it reads a request. After this many, the calls fail.
-define(MAX_RESTARTS, 10).
%% Failures that are further apart are not in a row.
-define(FORGET_MS, 60000).
%% A callback that takes this long is reported, and a deletion interrupts it.
-define(STUCK_MS, 60000).
%% Entities leave a tenth of the process table to the rest of the node.
-define(MAX_PROCESS_SHARE, 0.9).
%% Above this share, a key that was started for a wake stops after it. A backlog of wakes would fill the table.
-define(WAKE_PROCESS_SHARE, 0.5).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns a key without a process.
-spec new(barrel_p2p_entity:key(), saved()) -> life().
new(Key, Saved) ->
    #life{key = Key, saved = Saved, used_at = barrel_p2p_time:now_ms()}.

%% @doc Continues a key of the predecessor.
-spec restore(exported(), spec(), life()) -> life().
restore({stopped, Requests}, _Spec, Life) -> set_queue(lists:map(fun import_request/1, Requests), Life);
restore({used, Requests}, Spec, Life) -> restore({running, Requests}, Spec, Life#life{storage = saved});
restore({_Running, Requests}, Spec, Life) -> start_idle_timer(Spec, restore({stopped, Requests}, Spec, Life)).

import_request({cast, Message}) -> {cast, arrive([]), Message};
import_request({delete, none}) -> {delete, none, []};
import_request(Adoption) -> Adoption.

%% A stamp has no meaning on another node.
export_request({cast, _Arrival, Message}) -> {cast, Message};
export_request({delete, none, _Callers}) -> {delete, none};
export_request(Adoption) -> Adoption.

arrive(Callers) ->
    {Callers, barrel_p2p_entity_saver:stamp()}.

%% @doc Returns what moves with a key. The callers of the other requests send them again.
-spec export(life()) -> exported().
export(#life{queue = Queue} = Life) ->
    Requests = [export_request(Request) || Request <- queue:to_list(Queue), caller(Request) =:= none],
    case Life of
        #life{idle = expired} -> {stopped, Requests};
        #life{failure = #{step := start}} -> {failing, Requests};
        #life{storage = saved} -> {used, Requests};
        #life{} -> {running, Requests}
    end.

%% @doc Returns the key.
-spec key(life()) -> barrel_p2p_entity:key().
key(#life{key = Key}) -> Key.

%% @doc Returns the linked process.
-spec pid(life()) -> pid() | undefined.
pid(#life{pid = Pid}) -> Pid.

%% @doc Returns the state that the partition keeps.
-spec saved(life()) -> saved().
saved(#life{saved = Saved}) -> Saved.

%% @doc Whether a key in `memory' has a state, here or in its process.
-spec has_state(life()) -> boolean().
has_state(#life{saved = {_, _}}) -> true;
has_state(#life{pid = undefined}) -> false;
has_state(#life{phase = starting}) -> false;
has_state(#life{phase = {in_store, _}}) -> false;
has_state(#life{phase = {ended, _}}) -> false;
has_state(#life{storage = Storage}) -> Storage =/= deleted.

%% @doc Whether the process has started, and leaves a state.
-spec is_restartable(life()) -> boolean().
is_restartable(#life{phase = {ended, _}, storage = saved}) -> true;
is_restartable(#life{}) -> false.

%% @doc `asleep': only {@link saved/1} remains. `quiet': no callback runs or can begin.
%% `ready': the process has no request.
-spec status(life()) -> asleep | quiet | ready | {working, depth()}.
status(#life{phase = down, length = 0, idle = expired}) -> asleep;
status(#life{phase = Phase}) when Phase =:= down; Phase =:= backoff; Phase =:= paused -> quiet;
status(#life{phase = Phase}) when Phase =:= ready; Phase =:= open -> ready;
status(#life{phase = {busy, {call, _, _, Depth, _}}}) -> {working, Depth};
status(#life{}) -> {working, 0}.

%% @doc Returns the greatest depth of a queued call.
-spec deepest_call(life()) -> depth().
deepest_call(#life{queue = Queue}) ->
    lists:max([0 | [Depth || {call, _, _, Depth, _} <- queue:to_list(Queue)]]).

%% @doc Returns the monotonic times at which the open replies were deferred.
-spec deferred_at(life()) -> [integer()].
deferred_at(#life{deferred = Deferred}) ->
    [At || {_Watch, At} <- maps:values(Deferred)].

%% @doc Whether the process has not finished a command for a minute.
-spec is_stuck(life()) -> boolean().
is_stuck(#life{phase = open, latch = Latch}) ->
    barrel_p2p_entity_latch:is_taken(Latch) andalso
        barrel_p2p_time:now_ms() - barrel_p2p_entity_latch:taken_at(Latch) >= ?STUCK_MS;
is_stuck(#life{phase = Phase, used_at = UsedAt}) ->
    has_open_command(Phase) andalso barrel_p2p_time:now_ms() - UsedAt >= ?STUCK_MS.

has_open_command({busy, _Request}) -> true;
has_open_command(recalling) -> true;
has_open_command(saving) -> true;
has_open_command(pausing) -> true;
has_open_command(stopping) -> true;
has_open_command(_Phase) -> false.

%% @doc Returns the counts of a key. `casts' includes a running one.
-spec info(life()) -> info().
info(#life{pid = Pid, length = Length} = Life) ->
    Requests = [current_request(Life) | queue:to_list(Life#life.queue)],
    Running =
        case Pid of
            undefined -> 0;
            _ -> 1
        end,
    Casts = length([Cast || {cast, _, _} = Cast <- Requests]),
    #{running => Running, queued => Length, casts => Casts, failure => recent_failure(Life)}.

%%%===================================================================
%%% Steps
%%%===================================================================

%% @doc Ends the phase `open'.
-spec reclaim(life()) -> life().
reclaim(#life{phase = open, pid = Pid, latch = Latch, used_at = UsedAt} = Life) ->
    Outcome = barrel_p2p_entity_latch:reclaim(Latch),
    Used = Life#life{used_at = max(UsedAt, barrel_p2p_entity_latch:taken_at(Latch))},
    case Outcome of
        closed ->
            Used#life{phase = ready};
        recalled ->
            ok = barrel_p2p_entity_server:send(Pid, recall),
            Used#life{phase = recalling}
    end;
reclaim(Life) ->
    Life.

%% @doc Begins the phase `open'. The partition does not see the success of a direct call, so that must not
%% be the first of a new key, or follow a failure.
-spec open_if_idle(life()) -> life().
open_if_idle(#life{phase = ready, length = 0, storage = saved, failure = undefined, latch = Latch} = Life) ->
    ok = barrel_p2p_entity_latch:open(Latch),
    Life#life{phase = open};
open_if_idle(Life) ->
    Life.

%% @doc Takes the next step, if the key does not wait for its process, a timer or a rival.
-spec advance(order(), spec(), life()) -> life().
advance(_Order, #{awaits_lease := true} = Spec, Life) ->
    step(stop, Spec, drop_abandoned(Life));
advance({serve, _} = Order, Spec, Life) ->
    case awaits_rival(Spec, Life) of
        true -> Life;
        false -> step(Order, Spec, Life)
    end;
advance(Order, Spec, Life) ->
    step(Order, Spec, Life).

awaits_rival(#{store := memory, flags := Flags}, #life{queue = Queue} = Life) ->
    case {history(Life), queue:peek(Queue)} of
        {changed, _} -> false;
        {initial, empty} -> false;
        {initial, {value, {adopt, _}}} -> false;
        {initial, {value, _}} -> barrel_p2p_child_context:access(Flags) =/= open
    end;
awaits_rival(_Spec, _Life) ->
    false.

history(#life{saved = {History, _}}) -> History;
history(#life{pid = undefined}) -> initial;
history(#life{history = History}) -> History.

step({serve, _} = Order, Spec, #life{phase = paused} = Life) ->
    step(Order, Spec, command(resume, ready, Life));
step({serve, _}, _Spec, #life{phase = ready, length = 0, idle = expired} = Life) ->
    command({after_messages, {stop, {shutdown, idle}}}, stopping, Life);
step({serve, Least}, _Spec, #life{phase = batch, batch_began = Began} = Life) ->
    case queue:peek(Life#life.queue) of
        {value, {call, _, {_, Arrived}, _, _} = Call} when Arrived < Began -> run_call(Call, Least, shared, Life);
        _ -> command(save, saving, Life)
    end;
step(_Order, _Spec, #life{phase = batch} = Life) ->
    command(save, saving, Life);
step({serve, Least}, Spec, #life{phase = ready, length = Length} = Life) when Length > 0 ->
    case queue:get(Life#life.queue) of
        {call, _, _, _, _} = Call ->
            run_call(Call, Least, choose_save(Spec, Life), Life#life{batch_began = barrel_p2p_entity_saver:stamp()});
        {cast, Arrival, Message} = Request ->
            command({cast, Least, Arrival, Message}, {busy, Request}, drop_first(Life));
        {wake, _, Arrival, When} = Request ->
            command({wake, Least, Arrival, When}, {busy, Request}, drop_first(Life));
        {delete, _, _} ->
            command({stop, {shutdown, deleted}}, stopping, Life);
        _LoadOrAdopt ->
            command({stop, shutdown}, stopping, Life)
    end;
step({serve, _} = Order, Spec, #life{phase = down} = Before) ->
    Life = drop_abandoned(Before),
    case queue:peek(Life#life.queue) of
        {value, {delete, _, _} = Request} -> start_process({in_store, Request}, Spec, drop_first(Life));
        {value, {load, _, _} = Request} -> start_process({in_store, Request}, Spec, drop_first(Life));
        {value, {adopt, Saved}} -> advance(Order, Spec, recheck(Spec, adopt(Saved, Spec, drop_first(Life))));
        {value, _} -> start_process(starting, Spec, Life);
        empty -> step(start, Spec, Life)
    end;
step(start, Spec, #life{phase = down, idle = Idle} = Life) when Idle =/= expired ->
    start_process(starting, Spec, Life);
step(pause, _Spec, #life{phase = ready} = Life) ->
    command({after_messages, pause}, pausing, Life);
step(stop, _Spec, #life{phase = Phase} = Life) when Phase =:= ready; Phase =:= paused ->
    command({stop, shutdown}, stopping, Life);
step(_Order, _Spec, Life) ->
    Life.

run_call({call, From, Arrival, Depth, Message} = Call, Least, Save, Life) ->
    command({call, Save, {max(Depth, Least), From, Arrival, Message}}, {busy, Call}, drop_first(Life)).

choose_save(#{store := memory}, _Life) ->
    own;
choose_save(_Spec, #life{queue = Queue}) ->
    case queue:peek(queue:drop(Queue)) of
        {value, {call, _, _, _, _}} -> shared;
        _ -> own
    end.

adopt({changed, Lost}, Spec, #life{key = Key, saved = {changed, Kept}} = Life) when Lost =/= Kept ->
    ok = barrel_p2p_entity_losses:report(Spec, [{Key, erlang:phash2(Lost)}]),
    Life;
adopt(_Saved, _Spec, #life{saved = {changed, _}} = Life) -> Life;
adopt({initial, _}, _Spec, #life{saved = {initial, _}} = Life) -> Life;
adopt(Saved, _Spec, Life) -> Life#life{saved = Saved}.

%% Another node has written the key, and may have created it or changed its time.
recheck(Spec, #life{key = Key} = Life) ->
    ok = barrel_p2p_entity_waker:set_time(Key, 0, Spec),
    handle(keep, Spec, Life).

command(Command, Phase, #life{pid = Pid} = Life) ->
    ok = barrel_p2p_entity_server:send(Pid, Command),
    Life#life{phase = Phase, used_at = barrel_p2p_time:now_ms()}.

start_process(Phase, #{start_timeout := Timeout} = Spec, Life) ->
    try spawn_process(Phase, Spec, Life) of
        {Pid, Latch} -> set_timer(Timeout, Life#life{phase = Phase, pid = Pid, latch = Latch, history = history(Life)})
    catch
        error:system_limit -> handle_exit(Phase, system_limit, Spec, Life)
    end.

spawn_process({in_store, {Step, _From, Callers}}, Spec, #life{key = Key}) ->
    {barrel_p2p_entity_server:start_in_store(Step, Spec, Key, Callers), undefined};
spawn_process(starting, #{name := Name} = Spec, #life{key = Key, saved = Saved} = Life) ->
    case has_room_for_process() of
        true ->
            Latch = barrel_p2p_entity_latch:new(),
            {Condition, Callers} = find_cause(queue:peek(Life#life.queue), Spec, Life),
            Start = #{saved => Saved, latch => Latch, callers => Callers, condition => Condition},
            Pid = barrel_p2p_entity_server:start_link(Spec, Key, Start),
            ok = barrel_p2p_entity_latch:publish(Name, Key, Pid, Latch),
            {Pid, Latch};
        false ->
            error(system_limit)
    end.

find_cause({value, {call, _, {Callers, _}, _, _}}, _Spec, _Life) -> {always, Callers};
find_cause({value, {cast, {Callers, _}, _}}, _Spec, _Life) -> {always, Callers};
find_cause({value, {wake, _, _, if_due}}, #{keep_running := false}, #life{idle = expired}) -> {if_due, []};
find_cause({value, {wake, _, {Callers, _}, _}}, _Spec, _Life) -> {if_saved, Callers};
find_cause(_First, #{keep_running := true}, _Life) -> {if_saved, []};
find_cause(_First, _Spec, _Life) -> {always, []}.

has_room_for_process() ->
    uses_less_than(?MAX_PROCESS_SHARE).

uses_less_than(Share) ->
    erlang:system_info(process_count) < Share * erlang:system_info(process_limit).

%%%===================================================================
%%% Events
%%%===================================================================

%% @doc Applies an event. Timers and monitors of a key have the tag `{barrel_p2p_entity_key, Key, ...}'.
-spec handle(event(), spec(), life()) -> life().
handle({request, From, whereis}, _Spec, #life{phase = {in_store, _}} = Life) ->
    ok = reply(From, {ok, undefined}),
    Life;
handle({request, From, whereis}, _Spec, #life{pid = Pid} = Life) ->
    ok = reply(From, {ok, Pid}),
    Life;
%% The key is about to load, or its queue would grow with each repetition of this request.
handle({request, From, load}, _Spec, #life{phase = Phase, length = Length} = Life) when
    Phase =:= starting; Phase =:= stopping; Length > 0
->
    ok = reply(From, {ok, ok}),
    Life;
%% The request that has started the key would start it again, for ever.
handle({request, From, {delete_next, _Callers}}, _Spec, #life{phase = starting} = Life) ->
    ok = reply(From, {error, calling_self}),
    Life;
handle({request, From, {delete_next, Callers}}, _Spec, Life) ->
    ok = reply(From, {ok, ok}),
    put_first({delete, none, Callers}, Life);
%% Only a test sends this to a kind without `wake_at'.
handle({request, From, {wake, _, _}}, #{wakes := false}, Life) ->
    ok = reply(From, {ok, not_due}),
    Life;
handle({request, From, {delete, _} = Request}, Spec, #life{pid = Pid} = Life) ->
    case is_stuck(Life) of
        true -> barrel_p2p_entity_server:interrupt(Pid);
        false -> ok
    end,
    admit(From, Request, Spec, drop_abandoned(Life));
handle({request, From, Request}, Spec, #life{length = Length} = Life) when Length >= ?MAX_QUEUE ->
    admit(From, Request, Spec, drop_abandoned(Life));
handle({request, From, Request}, Spec, Life) ->
    admit(From, Request, Spec, Life);
handle({adopt, _} = Request, _Spec, Life) ->
    put_first(Request, Life);
%% This backoff only remembers the failure of a request, for a minute.
handle(keep, #{keep_running := true} = Spec, #life{phase = backoff, idle = expired} = Life) ->
    back_off(start_idle_timer(Spec, Life));
handle(keep, #{keep_running := true} = Spec, Life) ->
    start_idle_timer(Spec, Life);
handle({wake_at, Time}, Spec, #life{key = Key} = Life) ->
    ok = barrel_p2p_entity_waker:set_time(Key, Time, Spec),
    Life;
handle(skipped, _Spec, #life{phase = starting} = Life) ->
    Life#life{phase = {ended, skipped}};
handle({done, Outcome}, _Spec, #life{phase = {busy, Request}} = Life) ->
    finish_request(Outcome, caller(Request), await_step(note_success(Life)));
handle({held, Outcome}, _Spec, #life{phase = {busy, Call}, held = Held} = Life) ->
    Life#life{phase = batch, held = [{caller(Call), Outcome, []} | Held]};
handle({saved, Count}, Spec, #life{held = Held, phase = Phase} = Life) ->
    {Unsaved, Saved} = lists:split(length(Held) - Count, Held),
    Finish = fun(Call, Acc) -> finish_held(Call, Spec, Acc) end,
    Finished = lists:foldr(Finish, note_success(Life#life{held = []}), Saved),
    case Unsaved of
        [] when Phase =:= batch; Phase =:= saving -> Finished#life{phase = ready};
        _ -> Finished#life{held = Unsaved}
    end;
handle(recalled, _Spec, #life{phase = recalling} = Life) ->
    Life#life{phase = ready, used_at = barrel_p2p_time:now_ms()};
handle({deferred, From}, _Spec, Life) ->
    finish_request(deferred, From, Life);
handle({reply, _, _} = Reply, _Spec, #life{held = [{From, Outcome, Replies} | Earlier]} = Life) ->
    Life#life{held = [{From, Outcome, [Reply | Replies]} | Earlier]};
handle({reply, From, Reply}, _Spec, Life) ->
    ok = reply(From, {ok, Reply}),
    forget_deferred(From, Life#life{used_at = barrel_p2p_time:now_ms()});
handle({gave_up, From}, _Spec, Life) ->
    ok = reply(From, {error, timeout}),
    forget_deferred(From, Life);
handle({started, Given}, Spec, #life{phase = starting, timer = Timer} = Life) when Timer =/= expired ->
    Ready = Life#life{phase = ready, saved = undefined, storage = Given},
    Started = maybe_start_idle_timer(queue:peek(Life#life.queue), Spec, cancel_timer(Ready)),
    case Started of
        #life{failure = #{step := start}} -> Started#life{failure = undefined};
        #life{} -> Started
    end;
handle(changed, _Spec, Life) ->
    Life#life{history = changed};
handle({deleted, _}, Spec, #life{key = Key} = Life) ->
    ok = barrel_p2p_entity_waker:set_time(Key, never, Spec),
    Life#life{storage = deleted};
handle(paused, _Spec, #life{phase = pausing} = Life) ->
    Life#life{phase = paused};
handle({ended, Where, Saved}, #{shutdown := Shutdown}, #life{phase = Phase} = Life) when Phase =/= starting ->
    set_timer(Shutdown, handle_end(Phase, Where, Life#life{saved = Saved}));
handle({exit, killed}, Spec, #life{timer = expired} = Life) ->
    handle({exit, timeout}, Spec, Life);
%% The last held call counts as the failure of the batch.
handle({exit, _} = Exit, Spec, #life{phase = {ended, none}, held = [{From, _, _} | Earlier]} = Life) ->
    handle(Exit, Spec, Life#life{phase = {ended, {call, From}}, held = Earlier});
handle({exit, Reason}, #{name := Name} = Spec, #life{phase = Phase, deferred = Deferred} = Life) ->
    ok = barrel_p2p_entity_latch:remove(Name, Life#life.key, Life#life.pid),
    lists:foreach(fun({From, _, _}) -> reply(From, {error, Reason}) end, Life#life.held),
    Callers = maps:keys(Deferred),
    lists:foreach(fun(From) -> reply(From, {error, to_deferred_reason(Reason)}) end, Callers),
    Answered = lists:foldl(fun forget_deferred/2, report_unanswered(Reason, Spec, Life), Callers),
    handle_exit(Phase, Reason, Spec, cancel_timer(Answered#life{phase = down, pid = undefined, held = []}));
handle({timeout, Timer}, _Spec, #life{timer = Timer, phase = backoff} = Life) ->
    Life#life{phase = down, timer = undefined};
handle({timeout, Timer}, _Spec, #life{timer = Timer, pid = Pid} = Life) ->
    true = exit(Pid, kill),
    Life#life{timer = expired};
handle({timeout, Timer}, #{idle := Idle}, #life{idle = Timer} = Life) ->
    IsInUse = Life#life.length > 0 orelse Life#life.deferred =/= #{} orelse is_in_request(Life),
    case barrel_p2p_time:time_left(Life#life.used_at + Idle) of
        _ when IsInUse -> Life#life{idle = start_timer(Idle, Life)};
        0 -> Life#life{idle = expired};
        Left -> Life#life{idle = start_timer(Left, Life)}
    end;
handle(_Outdated, _Spec, Life) ->
    Life.

maybe_start_idle_timer({value, {wake, _, _, if_due}}, #{keep_running := false} = Spec, #life{length = 1} = Life) ->
    case uses_less_than(?WAKE_PROCESS_SHARE) of
        true -> start_idle_timer(Spec, Life);
        false -> Life
    end;
maybe_start_idle_timer(_First, Spec, Life) ->
    start_idle_timer(Spec, Life).

note_success(#life{storage = new} = Life) ->
    note_success(Life#life{storage = saved});
note_success(Life) ->
    Life#life{used_at = barrel_p2p_time:now_ms(), failure = undefined}.

await_step(#life{held = []} = Life) -> Life#life{phase = ready};
await_step(Life) -> Life#life{phase = batch}.

is_in_request(#life{phase = {busy, _}}) -> true;
is_in_request(#life{phase = Phase}) -> Phase =:= recalling orelse Phase =:= saving.

finish_held({From, Outcome, Replies}, Spec, Life) ->
    lists:foldr(fun(Reply, Acc) -> handle(Reply, Spec, Acc) end, finish_request(Outcome, From, Life), Replies).

finish_request({reply, Reply}, From, Life) ->
    ok = reply(From, {ok, Reply}),
    Life;
finish_request(abandoned, From, Life) ->
    ok = reply(From, {error, timeout}),
    Life;
finish_request(deferred, From, #life{key = Key, deferred = Deferred} = Life) ->
    Watch = barrel_p2p_entity_caller:watch(From, {?MODULE, Key, From}),
    Life#life{deferred = Deferred#{From => {Watch, barrel_p2p_time:now_ms()}}};
finish_request(noreply, _From, Life) ->
    Life.

forget_deferred(From, #life{deferred = Deferred} = Life) ->
    case maps:take(From, Deferred) of
        {{Watch, _}, Rest} ->
            ok = barrel_p2p_entity_caller:unwatch(Watch),
            Life#life{deferred = Rest};
        error ->
            Life
    end.

%%%===================================================================
%%% The queue
%%%===================================================================

admit(From, Request, Spec, #life{key = Key} = Life) ->
    case find_limit(Request, Life) of
        none ->
            enqueue(to_queued(From, Request), Spec, Life);
        Limit ->
            ok = barrel_p2p_entity_stats:record_refusal(Spec, Key, Limit),
            ok = reply(From, {error, overloaded}),
            Life
    end.

%% A deletion is the remedy for a key that cannot start, and whose queue is full of casts.
find_limit({delete, _}, #life{length = ?MAX_QUEUE}) ->
    none;
find_limit(_Request, #life{length = Length}) when Length >= ?MAX_QUEUE ->
    queue;
find_limit({delete, _}, _Life) ->
    none;
find_limit(_Request, #life{pid = undefined}) ->
    case has_room_for_process() of
        true -> none;
        false -> processes
    end;
find_limit(_Request, _Life) ->
    none.

to_queued(From, {call, Callers, Depth, Message}) ->
    {call, From, arrive(Callers), Depth, Message};
to_queued(From, {wake, Callers, When}) ->
    {wake, From, arrive(Callers), When};
to_queued(From, {delete, Callers}) ->
    {delete, From, Callers};
to_queued(From, load) ->
    {load, From, []};
to_queued(From, {cast, Callers, Message}) ->
    ok = reply(From, {ok, ok}),
    {cast, arrive(Callers), Message}.

%% Only casts behind other casts wait for the end of a backoff.
enqueue(Request, Spec, #life{phase = backoff, length = Length} = Life) when
    Length =:= 0; element(1, Request) =/= cast
->
    enqueue(Request, Spec, cancel_timer(Life#life{phase = down}));
enqueue(Request, Spec, #life{idle = expired, phase = Phase} = Life) when
    Phase =:= ready; Phase =:= pausing; Phase =:= paused
->
    enqueue(Request, Spec, start_idle_timer(Spec, Life));
enqueue(Request, _Spec, #life{queue = Queue, length = Length} = Life) ->
    Life#life{queue = queue:in(Request, Queue), length = Length + 1}.

put_first(Request, #life{queue = Queue, length = Length} = Life) ->
    Life#life{queue = queue:in_r(Request, Queue), length = Length + 1}.

drop_first(#life{queue = Queue, length = Length} = Life) ->
    Life#life{queue = queue:drop(Queue), length = Length - 1}.

drop_abandoned(#life{length = 0} = Life) ->
    Life;
drop_abandoned(#life{queue = Queue} = Life) ->
    From = caller(queue:get(Queue)),
    case barrel_p2p_entity_caller:has_given_up(From) of
        true -> drop_abandoned(finish_request(abandoned, From, drop_first(Life)));
        false -> Life
    end.

set_queue(Requests, Life) ->
    Life#life{queue = queue:from_list(Requests), length = length(Requests)}.

current_request(#life{phase = {busy, Request}}) -> Request;
current_request(#life{}) -> none.

caller({call, From, _, _, _}) -> From;
caller({call, From}) -> From;
caller({wake, From, _, _}) -> From;
caller({delete, From, _}) -> From;
caller({load, From, _}) -> From;
caller(_Other) -> none.

reply(From, Result) ->
    barrel_p2p_entity_caller:reply(From, Result).

%%%===================================================================
%%% Exits
%%%===================================================================

handle_end(_Recalling, {in_direct_call, From}, Life) ->
    Life#life{phase = {ended, {call, From}}};
handle_end({busy, Request}, in_request, Life) ->
    Life#life{phase = {ended, Request}};
handle_end({busy, Unread}, waiting, Life) ->
    put_first(Unread, Life#life{phase = {ended, none}});
handle_end(stopping, _Where, Life) ->
    Life#life{phase = {ended, ordered}};
handle_end({ended, _}, _Where, Life) ->
    Life;
handle_end(_Phase, _Where, Life) ->
    Life#life{phase = {ended, none}}.

%% A conflict says that nothing was saved, but the callback that has deferred a reply was.
to_deferred_reason({Kind, conflict}) when Kind =:= save_failed; Kind =:= delete_failed -> {Kind, unknown};
to_deferred_reason(Reason) -> Reason.

report_unanswered(shutdown, Spec, #life{phase = {ended, ordered}, deferred = Deferred} = Life) when Deferred =/= #{} ->
    count_failure(call, unanswered_in_move, Spec, Life);
report_unanswered(_Reason, _Spec, Life) ->
    Life.

handle_exit({in_store, {load, From, _}}, Reason, _Spec, Life) when Reason =:= normal; Reason =:= interrupted ->
    ok = reply(From, {ok, ok}),
    Life;
handle_exit({in_store, {load, From, _}}, Reason, Spec, Life) ->
    ok = reply(From, {error, Reason}),
    count_failure(start, Reason, Spec, Life);
handle_exit({in_store, {delete, From, _}}, normal, _Spec, Life) ->
    ok = reply(From, {ok, ok}),
    stop_running(Life#life{saved = undefined, failure = undefined, skipped = []});
handle_exit({in_store, {delete, From, _}}, Reason, Spec, Life) ->
    ok = reply(From, {error, {delete_failed, Reason}}),
    Restored = lists:foldr(fun put_first/2, Life#life{skipped = []}, Life#life.skipped),
    count_failure(delete, Reason, Spec, Restored);
%% The partition stops, and the callers go to its successor.
handle_exit(starting, interrupted, _Spec, Life) ->
    Life;
handle_exit(starting, Reason, Spec, Life) ->
    fail_start(Reason, Spec, count_failure(start, Reason, Spec, Life));
handle_exit({ended, skipped}, _Reason, _Spec, Life) ->
    Stopped = stop_running(Life#life{storage = new, failure = undefined}),
    case queue:peek(Life#life.queue) of
        {value, {wake, From, _, _}} -> finish_request({reply, not_due}, From, drop_first(Stopped));
        _ -> Stopped
    end;
handle_exit({ended, none}, Reason, #{keep_running := true} = Spec, #life{storage = Storage} = Life) when
    Storage =/= deleted
->
    plan_restart(Reason, Spec, count_failure(info, Reason, Spec, Life));
handle_exit({ended, Cause}, Reason, Spec, Life) when is_atom(Cause) ->
    case {barrel_p2p_child_options:is_normal_exit(Reason), Cause} of
        {true, ordered} -> Life;
        {true, none} -> stop_running(Life);
        {false, ordered} -> count_failure(terminate, Reason, Spec, Life);
        {false, none} -> plan_restart(Reason, Spec, count_failure(info, Reason, Spec, Life))
    end;
handle_exit({ended, Request}, Reason, Spec, Life) ->
    ok = reply(caller(Request), {error, Reason}),
    plan_restart(Reason, Spec, count_failure(element(1, Request), Reason, Spec, Life));
handle_exit(Phase, Reason, Spec, #life{key = Key} = Life) ->
    ok = barrel_p2p_entity_stats:record_kill(Spec, Key),
    handle_exit({ended, current_request(Life#life{phase = Phase})}, Reason, Spec, Life).

%% The calls fail. The casts wait for a start that succeeds, unless a deletion follows them.
fail_start(Reason, Spec, #life{queue = Queue} = Life) ->
    IsNoDeletion = fun(Request) -> element(1, Request) =/= delete end,
    {Before, FromDeletion} = lists:splitwith(IsNoDeletion, queue:to_list(Queue)),
    lists:foreach(fun(Request) -> reply(caller(Request), {error, {start_failed, Reason}}) end, Before),
    Kept = [Request || Request <- Before, caller(Request) =:= none],
    case FromDeletion of
        [] -> back_off(set_queue(Kept, Life));
        [Deletion | Later] -> start_process({in_store, Deletion}, Spec, set_queue(Later, Life#life{skipped = Kept}))
    end.

plan_restart(_Reason, _Spec, #life{length = 0} = Life) ->
    back_off(Life);
plan_restart(Reason, Spec, #life{failure = #{step := info, failures := Failures}} = Life) when
    Failures >= ?MAX_RESTARTS, Reason =/= interrupted
->
    fail_start(Reason, Spec, Life);
plan_restart(_Reason, _Spec, Life) ->
    Life.

back_off(#life{length = 0, idle = expired} = Life) ->
    set_timer(?FORGET_MS, Life#life{phase = backoff});
back_off(#life{failure = #{failures := Failures, backoff := Limits}} = Life) ->
    set_timer(barrel_p2p_backoff:delay(Failures, Limits), Life#life{phase = backoff}).

count_failure(Step, Reason, Spec, #life{key = Key} = Life) ->
    Failures =
        case recent_failure(Life) of
            #{failures := Before} -> Before + 1;
            undefined -> 1
        end,
    Facts = #{key => Key, step => Step, reason => Reason, failures => Failures},
    Life#life{failure = barrel_p2p_entity_stats:record_failure(Spec, Facts)}.

recent_failure(#life{failure = undefined}) ->
    undefined;
recent_failure(#life{failure = #{step := Step, at := At} = Failure}) ->
    case Step =:= start orelse barrel_p2p_time:now_ms() - At < ?FORGET_MS of
        true -> Failure;
        false -> undefined
    end.

%%%===================================================================
%%% Timers
%%%===================================================================

start_idle_timer(#{idle := infinity}, Life) -> Life#life{idle = never};
start_idle_timer(#{idle := Ms}, #life{idle = expired} = Life) -> Life#life{idle = start_timer(Ms, Life)};
start_idle_timer(_Spec, Life) -> Life.

stop_running(#life{idle = Timer} = Life) ->
    ok = cancel(Timer),
    Life#life{idle = expired}.

set_timer(Ms, Life) ->
    (cancel_timer(Life))#life{timer = start_timer(Ms, Life)}.

cancel_timer(#life{timer = Timer} = Life) ->
    ok = cancel(Timer),
    Life#life{timer = undefined}.

start_timer(Ms, #life{key = Key}) ->
    erlang:start_timer(Ms, self(), {?MODULE, Key}).

cancel(Timer) when is_reference(Timer) -> erlang:cancel_timer(Timer, [{async, true}, {info, false}]);
cancel(_NoTimer) -> ok.
