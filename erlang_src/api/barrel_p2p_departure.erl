%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What must be finished before this node goes: the retirement of its voter, handovers, delivered
%%% reminders, a copy of its maps on a node that stays, and the delivery of closed streams. A drain,
%%% an orderly stop and `leave/0' wait for these. The module has no process.
%%%
%%% The node may be killed at any moment of its departure. So the retirement and a first copy begin at
%%% once, and the node finishes its work as a non-voter. The last copy has the writes of that work.
-module(barrel_p2p_departure).

%% API
-export([begin_stop/1, start_first_copy/0, prepare_stop/0, leave/0]).
%% The steps of a drain
-export([open_work/0, await_retirement/1, make_last_copy/3]).

-export_type([work/0, copies/0]).

%% A key is present only if it has something to report.
-type work() :: #{
    handovers => [barrel_p2p_child_pending:handover(), ...],
    last_states => [barrel_p2p_child_pending:child(), ...],
    lost_states => [barrel_p2p_child_losses:loss(), ...],
    reminders => Unread :: pos_integer()
}.
%% `maps': no node that stays has confirmed every entry. `last_copies': no such node has the map open.
-type copies() :: #{maps => [barrel_p2p_map:name(), ...], last_copies => [barrel_p2p_map:name(), ...]}.

%% The last state of the retirement and of the successors' maps, and when the wait for another one ends.
-type retirement_wait() ::
    {{barrel_p2p_voter_policy:retirement(), Marks :: list()}, barrel_p2p_time:deadline()} | none.

%% How long a stop or a leave waits beyond the time that the children may need to stop, and for the next
%% step of its retirement.
-define(EXTRA_MS, 10000).
%% How often that time is granted again while states are being sent, and while they wait for their successor.
-define(SENDING_EXTENSIONS, 60).
-define(WAITING_EXTENSIONS, 1).
%% Replicas that are equal need a round trip to confirm it, so they get this time also after the deadline.
-define(CONFIRM_MS, 250).
%% How long a stop waits for the copy of a map that has entries with a time in the future.
-define(FUTURE_MS, 5000).
%% A wait that has not ended this long after its deadline is held up by a process of the library.
-define(OVERDUE_MS, 1000).

%% @doc Begins the retirement and the first copy for a VM that is going to stop. Once the stop has
%% `begun', work also moves to the nodes that stay. Does not wait.
-spec begin_stop(signalled | begun) -> ok.
begin_stop(Stage) ->
    try barrel_p2p_lifecycle:report({stop, Stage}) of
        ok ->
            ok = barrel_p2p_coordination:refresh(),
            start_first_copy()
    catch
        %% the application is not running
        error:badarg -> ok
    end.

%% @doc Has the maps copied to a node that stays, in case this node is killed before its work has
%% ended. Does not wait.
-spec start_first_copy() -> ok.
start_first_copy() ->
    _ = barrel_p2p_spawn:if_possible(fun() -> spawn(fun make_first_copy/0) end),
    ok.

%% @doc Sets the status of this node to `left' for good, and waits until other nodes have its work and its maps.
-spec prepare_stop() -> ok.
prepare_stop() ->
    try barrel_p2p_coordination:count_leaving(1) of
        ok ->
            ok = finish_work(),
            barrel_p2p_child_pending:report_last_states()
    catch
        %% the application stops because its supervisor has exited
        error:badarg -> ok
    end.

%% @doc Waits like {@link prepare_stop/0}, and leaves the cluster. The caller may be a child that is stopped meanwhile,
%% so another process does the work.
-spec leave() -> ok | {error, not_listening | busy}.
leave() ->
    case {whereis(barrel_p2p_vm:supervisor()), barrel_p2p_endpoint:name(undefined)} of
        {Sup, Name} when Sup =:= undefined; Name =:= undefined ->
            barrel_p2p_gossip:leave();
        {Sup, _} ->
            erpc:receive_response(erpc:send_request(node(), fun() -> hand_over_and_leave(Sup) end))
    end.

%% @doc For a drain: returns the unfinished handovers, the states that end or were lost, and the number of unread reminders.
-spec open_work() -> work().
open_work() ->
    Children = barrel_p2p_child_pending:drain_work(),
    without_empty(Children#{reminders => barrel_p2p_reminder:unread()}).

%% @doc Waits for as long as the retirement of this node makes progress.
-spec await_retirement(barrel_p2p_time:deadline()) -> ok.
await_retirement(Deadline) ->
    _ = await_retirement(none, Deadline),
    ok.

%% @doc Waits until, for each map, a node that neither drains nor leaves has every entry that this node
%% has now, or until `MayGiveUp' returns `true' for the open maps. Then reports to the voters whether a
%% cold start can do without this disk, which needs the work to be `finished'.
-spec make_last_copy(finished | unfinished, barrel_p2p_time:deadline(), MayGiveUp) -> copies() when
    MayGiveUp :: fun(([barrel_p2p_map:name()]) -> boolean()).
make_last_copy(Work, Deadline, MayGiveUp) ->
    Unconfirmed = await_copies(Deadline, MayGiveUp),
    case {Work, lists:filter(fun barrel_p2p_map_sup:is_persistent/1, maps:keys(Unconfirmed))} of
        {finished, []} -> ok = barrel_p2p_voters:report_copy(confirmed);
        {_, _} -> ok = barrel_p2p_voters:report_copy(open)
    end,
    LastCopies = [Name || {Name, no_replica} <- maps:to_list(Unconfirmed), has_entries(Name)],
    without_empty(#{maps => list_open(Unconfirmed), last_copies => lists:sort(LastCopies)}).

%%%===================================================================
%%% Copies
%%%===================================================================

make_first_copy() ->
    IsCancelled = fun(_Open) -> barrel_p2p_lifecycle:departure() =:= none end,
    try await_copies(barrel_p2p_time:deadline(?EXTRA_MS), IsCancelled) of
        _Copies -> ok
    catch
        %% the application has stopped
        error:badarg -> ok
    end.

%% Returns the maps that are not confirmed, with their states.
await_copies(Deadline, MayGiveUp) ->
    Until = max(Deadline, barrel_p2p_time:now_ms() + ?CONFIRM_MS),
    Ticket = barrel_p2p_map_goal:new_ticket(),
    Poll = fun(Before) ->
        Goal = {copy, [atom_to_binary(Node, utf8) || Node <- barrel_p2p_voter_roster:departing()]},
        Pursue = fun(Name) ->
            barrel_p2p_map_goal:pursue(barrel_p2p_map_sup:id(Name), Ticket, Goal, barrel_p2p_time:time_left(Until))
        end,
        States = maps:merge(Before, maps:from_list([{Name, Pursue(Name)} || Name <- list_open(Before)])),
        Open = list_open(States),
        {Open =:= [] orelse MayGiveUp(Open), maps:filter(fun(_Name, State) -> State =/= reached end, States)}
    end,
    poll(Poll, maps:from_keys(barrel_p2p_map_sup:names(), waiting), Until).

list_open(States) ->
    lists:sort([Name || {Name, State} <- maps:to_list(States), State =:= waiting orelse State =:= fetching]).

%%%===================================================================
%%% The retirement
%%%===================================================================

-spec await_retirement(retirement_wait(), barrel_p2p_time:deadline()) -> retirement_wait().
await_retirement(Before, Deadline) ->
    barrel_p2p_backoff:poll(fun check_retirement/1, Before, Deadline).

check_retirement(Before) ->
    Retirement = barrel_p2p_voters:retirement(),
    Progress = {Retirement, read_successor_marks(Retirement)},
    Patience =
        case Before of
            {Progress, Until} -> Until;
            _ -> barrel_p2p_time:deadline(?EXTRA_MS)
        end,
    IsAwaited = barrel_p2p_lifecycle:departure() =/= none andalso may_progress(Retirement),
    case IsAwaited andalso barrel_p2p_time:time_left(Patience) > 0 of
        true -> {again, {Progress, Patience}};
        false -> {done, {Progress, Patience}}
    end.

%% If all nodes that stay are still starting, the voters wait while those fetch the maps. That can take
%% minutes, and shows only in their marks.
read_successor_marks({pending, _Progress}) ->
    Staying = barrel_p2p_directory:members() -- barrel_p2p_voter_roster:departing(),
    case Staying -- barrel_p2p_voter_roster:working() of
        Staying ->
            Replies = barrel_p2p_remote:multicall(Staying, barrel_p2p_map_mark, new, [], ?OVERDUE_MS),
            [Mark || {ok, Mark} <- Replies];
        _Starting ->
            []
    end;
read_successor_marks(_Retirement) ->
    [].

may_progress({pending, _Progress}) ->
    true;
%% In a change, values and announcements arrive in any order.
may_progress({stuck, Missing}) ->
    IsMissing = fun(Node) -> lists:member(atom_to_binary(Node), Missing) end,
    barrel_p2p_voters:standing() =:= majority orelse lists:any(IsMissing, barrel_p2p_directory:members());
may_progress(Retirement) when Retirement =:= retired; Retirement =:= last ->
    false.

log_needed_voter({stuck, [_ | _] = Missing}) ->
    log_needed_voter(<<"too few voters are reachable to agree on its removal">>, #{missing => Missing});
log_needed_voter({_PendingOrStuck, _Progress}) ->
    log_needed_voter(<<"the change of the voters has not ended in time">>, #{});
log_needed_voter(Retirement) when Retirement =:= retired; Retirement =:= last ->
    ok.

log_needed_voter(Cause, Fields) ->
    barrel_p2p_log:report(warning, "this node goes while it is a voter, and the others may need it", Fields#{
        cause => Cause,
        remedy => <<"run barrel_p2p doctor on a node that stays; if it has no majority, start this "
            "node or the missing voters again with their disks">>
    }).

%%%===================================================================
%%% A stop or a leave
%%%===================================================================

hand_over_and_leave(Sup) ->
    %% the application of the caller would kill this process when it stops
    {group_leader, Leader} = process_info(Sup, group_leader),
    true = group_leader(Leader, self()),
    ok = barrel_p2p_coordination:count_leaving(1),
    try
        ok = finish_work(),
        barrel_p2p_gossip:leave()
    after
        barrel_p2p_coordination:count_leaving(-1)
    end.

%% The retirement comes first, because it waits for a node that still starts, which can then take the
%% work. Such a node may also appear during a long job.
%%
%% Children close streams while they stop, so the streams come last. A reader that never reads must
%% not use up the time of a long job.
finish_work() ->
    ok = start_first_copy(),
    Wait = await_retirement(none, barrel_p2p_time:deadline(?SENDING_EXTENSIONS * ?EXTRA_MS)),
    #{job_ms := JobMs} = barrel_p2p_reminder_server:counts(),
    Deadline = add_ms(barrel_p2p_time:now_ms() + ?EXTRA_MS, max(JobMs, barrel_p2p_ownership:stop_ms())),
    ok = hand_over(barrel_p2p_directory:members(), Deadline, 0),
    {{Retirement, _Marks}, _Patience} = await_retirement(Wait, barrel_p2p_time:deadline(?EXTRA_MS)),
    ok = log_needed_voter(Retirement),
    barrel_p2p_stream_delivery:finish(min(Deadline, barrel_p2p_time:deadline(?EXTRA_MS))).

%% Neither a crash nor a hanging process of the library may keep the node from going, so another process waits.
hand_over(Members, Deadline, Extensions) ->
    Request = erpc:send_request(node(), fun() -> await_all(Members, Deadline) end),
    try erpc:receive_response(Request, to_timeout(barrel_p2p_time:time_left(add_ms(Deadline, ?OVERDUE_MS)))) of
        {Open, LastCopies} ->
            case Open =/= #{} andalso may_extend(Extensions) of
                true ->
                    hand_over(Members, barrel_p2p_time:deadline(?EXTRA_MS), Extensions + 1);
                false ->
                    ok = log_last_reminders(LastCopies),
                    log_unfinished(Open)
            end
    catch
        _:_CrashOrTimeout -> ok
    end.

may_extend(Extensions) ->
    case barrel_p2p_transfer:is_sending() of
        true -> Extensions < ?SENDING_EXTENSIONS;
        false -> Extensions < ?WAITING_EXTENSIONS andalso barrel_p2p_child_pending:has_last_states()
    end.

%% Children write maps while they stop, and read reminders are removed from one, so the maps come last.
await_all(Members, Deadline) ->
    Poll = fun(_Before) ->
        Handovers = barrel_p2p_child_pending:stop_work(Members),
        Open = without_empty(#{handovers => Handovers, reminders => barrel_p2p_reminder:unread()}),
        {Open =:= #{}, Open}
    end,
    Work = poll(Poll, #{}, Deadline),
    Patience = barrel_p2p_time:deadline(?FUTURE_MS),
    MayGiveUp = fun(Names) ->
        barrel_p2p_time:time_left(Patience) =:= 0 andalso Names -- list_future_maps() =:= []
    end,
    Copies =
        case map_size(Work) of
            0 -> make_last_copy(finished, Deadline, MayGiveUp);
            _ -> make_last_copy(unfinished, Deadline, MayGiveUp)
        end,
    {maps:merge(Work, maps:with([maps], Copies)), maps:get(last_copies, Copies, [])}.

%% Other replicas may refuse entries of these maps for longer than a stop can wait.
list_future_maps() ->
    [
        Name
     || {Name, #{clock_lead_ms := LeadMs, far_ahead := Writers}} <- maps:to_list(barrel_p2p_map_stats:all()),
        LeadMs > ?EXTRA_MS orelse Writers =/= []
    ].

log_last_reminders(LastCopies) ->
    case lists:member(barrel_p2p_reminder:map(), LastCopies) andalso not barrel_p2p_mode:is_development() of
        true -> barrel_p2p_reminder_last_copy:report();
        false -> ok
    end.

log_unfinished(Open) when Open =:= #{} ->
    ok;
log_unfinished(Open) ->
    barrel_p2p_log:report(warning, "this node goes before other nodes have taken over", #{
        handovers => length(maps:get(handovers, Open, [])),
        unread_reminders => maps:get(reminders, Open, 0),
        maps => maps:get(maps, Open, []),
        remedy => <<"run barrel_p2p drain with a longer timeout before a stop; if that does not "
            "end, doctor names the cause, such as a wrong clock">>
    }).

has_entries(Name) ->
    case barrel_p2p_map_sup:find_table(Name) of
        {ok, Table, _} -> ets:info(Table, size) =/= 0;
        error -> false
    end.

poll(Poll, First, Deadline) ->
    Check = fun(Before) ->
        case Poll(Before) of
            {true, Result} -> {done, Result};
            {false, Result} -> {again, Result}
        end
    end,
    barrel_p2p_backoff:poll(Check, First, Deadline).

without_empty(Open) ->
    maps:filter(fun(_Key, Value) -> Value =/= [] andalso Value =/= 0 end, Open).

add_ms(Time, Ms) when Time =:= infinity; Ms =:= infinity -> infinity;
add_ms(Time, Ms) -> Time + Ms.

%% `receive' takes at most 32 bits.
to_timeout(Ms) when is_integer(Ms), Ms < 1 bsl 32 -> Ms;
to_timeout(_Longer) -> infinity.
