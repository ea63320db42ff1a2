%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Applies an event to {@link barrel_p2p_voter_machine}, and performs its effects in the order that
%%% the machine needs. Runs in {@link barrel_p2p_voter_server}, and waits for the disk.
%%%
%%% <ol>
%%% <li>Requests, the announcement and the table of {@link barrel_p2p_quorum} come first. All nodes then
%%% write at the same time, and count by the new value meanwhile.</li>
%%% <li>The state is written.</li>
%%% <li>Only then is a step answered. A task reads or takes over the duties for that.</li>
%%% </ol>
%%%
%%% The steps of a change are distribution messages, of which any may be lost.
-module(barrel_p2p_voter_driver).

%% API
-export([new/0, open_disk/1, apply_event/3, keep_file/1, apply_update/2, handle_down/2, stop/1, send/2]).
%% Reading
-export([value/1, announcements/1, complete_view/2]).

-export_type([driver/0]).

-type view() :: barrel_p2p_voter_member:view().

-record(driver, {
    announcements :: barrel_p2p_voter_announcements:announcements(),
    writer = barrel_p2p_voter_writer:new() :: barrel_p2p_voter_writer:writer(),
    machine :: barrel_p2p_voter_machine:machine() | undefined,
    memory = informed :: barrel_p2p_quorum:memory() | alone,
    %% prepares the answer to a step
    task :: {barrel_p2p_voter_machine:answer_id(), pid()} | undefined
}).

-opaque driver() :: #driver{}.

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Subscribes the caller to the announcements. It passes their updates to {@link apply_update/2}.
-spec new() -> driver().
new() ->
    #driver{announcements = barrel_p2p_voter_announcements:subscribe()}.

%% @doc Gives the machine the state of the node's disk, unless it has that. Events need this first.
-spec open_disk(driver()) -> {unchanged | opened | not_yet, driver()}.
open_disk(#driver{writer = Before} = Driver) ->
    case barrel_p2p_voter_writer:open(Before) of
        unchanged ->
            {unchanged, Driver};
        {opened, Stored, Writer} ->
            ok = maybe_start_succession(barrel_p2p_voter_writer:dir(Writer), barrel_p2p_voter_writer:dir(Before)),
            Machine = barrel_p2p_voter_machine:new(Stored, rand:bytes(8)),
            Memory = to_memory(barrel_p2p_voter_writer:find_voter(Stored)),
            {opened, Driver#driver{writer = Writer, machine = Machine, memory = Memory}};
        {not_yet, Writer} ->
            ok = barrel_p2p_quorum:clear(),
            {not_yet, Driver#driver{writer = Writer, machine = undefined}}
    end.

maybe_start_succession(Same, Same) -> ok;
maybe_start_succession(_Dir, _Before) -> barrel_p2p_voter_succession:start().

to_memory(none) -> informed;
to_memory(_Voter) -> restarted.

%% @doc Applies an event, and returns whether the machine asks for a `tick'.
-spec apply_event(barrel_p2p_voter_machine:event(), view(), driver()) -> {set_timer | no_timer, driver()}.
apply_event(Event, View, #driver{machine = Before} = Driver) ->
    {Effects, Machine} = barrel_p2p_voter_machine:handle_event(Event, View, Before),
    Complete = barrel_p2p_voter_machine:complete_view(View, Machine),
    lists:foreach(fun perform/1, Effects),
    Announcements = barrel_p2p_voter_announcements:publish(Complete, Driver#driver.announcements),
    Known = update_memory(barrel_p2p_voter_machine:stored(Before), Complete, Driver#driver.memory),
    Memory = note_solitude(barrel_p2p_voter_machine:value(Machine), Known),
    Saved = save(Complete, Driver#driver{machine = Machine, announcements = Announcements, memory = Memory}),
    Answered = lists:foldl(fun answer/2, Saved, [Effect || {answer, _, _, _, _} = Effect <- Effects]),
    ok = barrel_p2p_voter_names:remove_absent(value(Saved), Complete),
    case lists:member(set_timer, Effects) of
        true -> {set_timer, Answered};
        false -> {no_timer, Answered}
    end.

%% A node has granted nothing under a new id. As a silent newcomer, it could cost a leader its quorum.
update_memory(#{disk := Before}, View, Memory) ->
    case barrel_p2p_voter_member:own(View) of
        #{disk := Before} -> Memory;
        #{} -> informed
    end.

%% That lasts, so a member that joins soon afterwards does not silence the grantor of a leader.
note_solitude(Value, Memory) ->
    case barrel_p2p_voter_solitude:may_skip_silence(Value) of
        true -> alone;
        false -> Memory
    end.

%% @doc See {@link barrel_p2p_voter_writer:keep_file/1}.
-spec keep_file(driver()) -> driver().
keep_file(#driver{writer = Writer} = Driver) ->
    Driver#driver{writer = barrel_p2p_voter_writer:keep_file(Writer)}.

%% @doc Applies an update of the announcements.
-spec apply_update(barrel_p2p_entries:update(), driver()) -> driver().
apply_update(Update, #driver{announcements = Before} = Driver) ->
    Driver#driver{announcements = barrel_p2p_voter_announcements:apply_update(Update, Before)}.

%% @doc Reports the end of a monitored process, which may be the task.
-spec handle_down(pid(), driver()) -> driver().
handle_down(Task, #driver{task = {_Id, Task}} = Driver) -> Driver#driver{task = undefined};
handle_down(_CancelledTask, Driver) -> Driver.

%% @doc Ends what the driver has begun.
-spec stop(driver()) -> ok.
stop(Driver) ->
    ok = cancel_task(Driver),
    barrel_p2p_dist_drain:need_channels(voters, false).

%% @doc Sends a message to the server of a node. A full channel drops it: the proposer repeats its step.
-spec send(node(), barrel_p2p_voter_machine:message()) -> ok.
send(Node, Message) ->
    _ = erlang:send({barrel_p2p_voter_server, Node}, {message, node(), Message}, [nosuspend]),
    ok.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the value of this node.
-spec value(driver()) -> barrel_p2p_voter_value:value() | none.
value(#driver{machine = Machine}) ->
    barrel_p2p_voter_machine:value(Machine).

%% @doc Returns the announcements of the other nodes.
-spec announcements(driver()) -> #{node() => map()}.
announcements(#driver{announcements = Announcements}) ->
    barrel_p2p_voter_announcements:others(Announcements).

%% @doc See {@link barrel_p2p_voter_machine:complete_view/2}.
-spec complete_view(view(), driver()) -> view().
complete_view(View, #driver{machine = Machine}) ->
    barrel_p2p_voter_machine:complete_view(View, Machine).

%%%===================================================================
%%% Effects
%%%===================================================================

perform({send, Names, Message}) ->
    lists:foreach(fun(Name) -> send(binary_to_existing_atom(Name), Message) end, Names);
perform(keep_silent) ->
    barrel_p2p_voter_duties:keep_silent();
perform({forced, Cause, Without}) ->
    barrel_p2p_voter_log:report_force(Cause, Without);
perform({lost_to_rival, Winner}) ->
    barrel_p2p_voter_log:report_rival(Winner);
perform(_AnswerOrTimer) ->
    ok.

%% A node votes only when its disk says that it is a voter.
save(View, #driver{machine = Machine, writer = Before} = Driver) ->
    ok = update_table(View, Driver),
    case barrel_p2p_voter_writer:save(barrel_p2p_voter_machine:stored(Machine), Before) of
        Before ->
            Driver;
        Writer ->
            Saved = Driver#driver{writer = Writer},
            ok = update_table(View, Saved),
            Saved
    end.

update_table(View, #driver{machine = Machine, writer = Writer, memory = Memory}) ->
    #{value := Value, fence := Fence} = Stored = barrel_p2p_voter_machine:stored(Machine),
    Voter = barrel_p2p_voter_writer:find_voter(barrel_p2p_voter_writer:read_durable(Stored, Writer)),
    barrel_p2p_quorum:set(#{
        voters => to_voters(Value, View),
        own => barrel_p2p_quorum:to_own(Value, Voter, Memory),
        fence => Fence,
        retirement => check_retirement(barrel_p2p_voter_member:own(View), View, Machine)
    }).

to_voters(none, _View) -> none;
to_voters(Value, View) -> #{value => Value, reachable => barrel_p2p_voter_member:present(View)}.

check_retirement(#{departure := none}, _View, _Machine) ->
    none;
check_retirement(#{departure := Departure}, View, Machine) ->
    Retirement = barrel_p2p_voter_machine:check_retirement(View, Machine),
    ok = barrel_p2p_dist_drain:need_channels(voters, needs_channels(Retirement, View, Machine)),
    {Departure, Retirement}.

needs_channels({pending, _Progress}, _View, _Machine) ->
    true;
needs_channels(_Retirement, View, Machine) ->
    barrel_p2p_voter_policy:is_admitting(barrel_p2p_voter_machine:current(View, Machine), View).

answer({answer, To, Id, TakeOver, Reply}, #driver{machine = Machine, writer = Writer} = Driver) ->
    #{disk := Disk} = Stored = barrel_p2p_voter_machine:stored(Machine),
    Send = fun(Duties) -> send(binary_to_existing_atom(To), {answer, Id, Disk, Duties}) end,
    Durable = barrel_p2p_voter_writer:read_durable(Stored, Writer),
    Promised = [term, value, fence],
    case maps:with(Promised, Durable) =:= maps:with(Promised, Stored) of
        true -> send_answer(Id, TakeOver, Reply, Send, Driver);
        false -> Driver
    end.

send_answer(_Id, none, without_duties, Send, Driver) ->
    ok = Send(none),
    Driver;
send_answer(Id, _TakeOver, _Reply, _Send, #driver{task = {Id, _Task}} = Driver) ->
    Driver;
send_answer(Id, TakeOver, Reply, Send, Driver) ->
    ok = cancel_task(Driver),
    Answer = fun() ->
        case barrel_p2p_voter_duties:prepare_answer(TakeOver, Reply) of
            {ok, Duties} -> Send(Duties);
            error -> ok
        end
    end,
    {Task, _Monitor} = barrel_p2p_spawn:monitored(Answer),
    Driver#driver{task = {Id, Task}}.

cancel_task(#driver{task = undefined}) ->
    ok;
cancel_task(#driver{task = {_Id, Task}}) ->
    true = exit(Task, kill),
    ok.
