%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about reminders without a queue that are overdue, on this node or on their owner.
%%%
%%% Late reminders are normal while an owner catches up. So one counts only if it is still the earliest at a second look.
-module(barrel_p2p_doctor_reminders).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).
%% Internal, exported for tests
-export([facts/1]).

-export_type([facts/0]).

%% Times are milliseconds since 1970.
-type facts() :: #{
    now := integer(),
    subscribers := non_neg_integer(),
    overdue := [overdue()]
}.
%% The earliest reminder of this node, and the earliest of the cluster if another node owns it. `Fired' is this node's
%% count, which shows progress among reminders with the same time.
-type overdue() :: {own, At :: integer(), Fired :: non_neg_integer()} | {other, At :: integer(), Owner :: node(), Key :: term()}.

%% A new owner fires after at most 6 s: 5 s for the handover, and 1 s for the removals of its predecessor.
-define(OVERDUE_MS, 10000).
-define(SECOND_LOOK_MS, 2000).

%% @doc Collects the data. Takes 2 s if a reminder is overdue.
-spec facts() -> facts().
facts() ->
    facts(fun() -> timer:sleep(?SECOND_LOOK_MS) end).

%% @private `Pause' runs between the two looks.
-spec facts(Pause :: fun(() -> ok)) -> facts().
facts(Pause) ->
    Now = barrel_p2p_clock:now(millisecond),
    Overdue =
        case find_overdue(Now) of
            [] ->
                [];
            First ->
                ok = Pause(),
                [Second || Second <- find_overdue(Now), lists:member(Second, First)]
        end,
    #{now => Now, subscribers => maps:get(subscribers, barrel_p2p_reminder:stats()), overdue => Overdue}.

find_overdue(Now) ->
    #{next_at := Next} = barrel_p2p_reminder:stats(),
    #{fired_reminders := Fired} = barrel_p2p_coordination:counts(),
    Others = [
        {other, At, Owner, Key}
     || #{key := Key, at := At} <- barrel_p2p_reminder:list({queue, []}, any, 1),
        Owner <- [barrel_p2p_shard:place(Key)],
        Owner =/= node(), Owner =/= undefined
    ],
    [Overdue || Overdue <- [{own, Next, Fired} || Next =/= undefined] ++ Others, Now - element(2, Overdue) > ?OVERDUE_MS].

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{now := Now, subscribers := Subscribers, overdue := Overdue}) ->
    [finding(Reminder, (Now - element(2, Reminder)) div 1000, Subscribers) || Reminder <- Overdue].

finding({own, _, _}, Seconds, 0) ->
    barrel_p2p_finding:new(
        reminders_no_subscriber,
        warning,
        io_lib:format("reminders that this node owns have been due for up to ~b s, because it has no subscriber", [Seconds]),
        "call barrel_p2p:subscribe_reminders/0 in a process on every node; they fire at once",
        #{overdue_s => Seconds}
    );
finding({own, _, _}, Seconds, _Subscribers) ->
    barrel_p2p_finding:new(
        reminders_stalled,
        warning,
        io_lib:format("reminders that this node owns have been due for up to ~b s, and none fires although it has a subscriber", [Seconds]),
        "look in the log for crashes of a subscriber, each of which pauses firing for 6 s; otherwise "
        "check whether this node is overloaded or the disk of barrel_p2p_map_data_dir hangs: firing waits for the removal of "
        "earlier reminders from the map file",
        #{overdue_s => Seconds}
    );
finding({other, _, Owner, Key}, Seconds, _Subscribers) ->
    barrel_p2p_finding:new(
        reminders_overdue,
        warning,
        io_lib:format("the reminder ~ts has been due for ~b s, and its owner ~ts has not fired it", [
            barrel_p2p_admin_text:key(Key), Seconds, barrel_p2p_text:value(Owner)
        ]),
        "call barrel_p2p:subscribe_reminders/0 in a process on that node; if it has a subscriber, run barrel_p2p doctor there",
        #{overdue_s => Seconds, owner => Owner}
    ).
