%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Lets children stop only as fast as their states leave the node. Pure; times are monotonic
%%% milliseconds.
%%%
%%% The states between the stop of a child and the end of its transfer have a budget: the bytes that
%%% left in half a second at the last measured rate. One state may always leave.
-module(barrel_p2p_child_pace).

%% API
-export([new/0, enqueue/3, handle_parked/4, handle_giving/2, handle_given/3, remove/2, admit/2]).

-export_type([pace/0]).

-type slot() :: barrel_p2p_child_slots:slot().
-type bytes() :: non_neg_integer().

-record(leaving, {
    bytes :: bytes(),
    %% when the child began to stop or had stopped, and the bytes that had left by then
    since :: integer(),
    sent_before :: bytes(),
    is_in_transfer = false :: boolean()
}).

-record(pace, {
    %% with the memory of each child
    queued = gb_trees:empty() :: gb_trees:tree(slot(), bytes()),
    leaving = #{} :: #{slot() => #leaving{}},
    %% the average size of the states of each set
    sizes = #{} :: #{Digest :: binary() => bytes()},
    sent = 0 :: bytes(),
    budget :: bytes()
}).

-opaque pace() :: #pace{}.

-define(BUDGET_MS, 500).
-define(MIN_BUDGET, (256 bsl 10)).
%% Bounds the memory of the encoded states.
-define(MAX_BUDGET, (64 bsl 20)).
%% A state can be in tables and further processes, so only 16 children stop before a size is known.
-define(UNKNOWN_BYTES, (?MIN_BUDGET div 16)).
%% A child with more memory is not assumed to be like the others of its set.
-define(LARGE_BYTES, (1 bsl 20)).
%% A child that is slow to stop, or a state that no node fetches, does not use the line.
-define(STALLED_MS, 2000).

%% @doc Returns the state without moves.
-spec new() -> pace().
new() ->
    #pace{budget = ?MIN_BUDGET}.

%% @doc Adds a child that is ready to stop.
-spec enqueue(slot(), Memory :: bytes(), pace()) -> pace().
enqueue(Slot, Memory, #pace{queued = Queued} = Pace) ->
    Pace#pace{queued = gb_trees:enter(Slot, Memory, Queued)}.

%% @doc Records the size of a state whose child has stopped.
-spec handle_parked(slot(), bytes(), Now :: integer(), pace()) -> pace().
handle_parked({Digest, _} = Slot, Bytes, Now, #pace{leaving = Leaving, sizes = Sizes} = Pace) when
    is_map_key(Slot, Leaving)
->
    Average = (3 * maps:get(Digest, Sizes, Bytes) + Bytes) div 4,
    put_leaving(Slot, Bytes, Now, Pace#pace{sizes = Sizes#{Digest => Average}});
handle_parked(Slot, _Bytes, _Now, Pace) ->
    remove(Slot, Pace).

%% @doc Records that the transfer of a state has begun.
-spec handle_giving(slot(), pace()) -> pace().
handle_giving(Slot, #pace{leaving = Leaving} = Pace) ->
    case Leaving of
        #{Slot := Entry} -> Pace#pace{leaving = Leaving#{Slot := Entry#leaving{is_in_transfer = true}}};
        _ -> Pace
    end.

%% @doc Records that a state has left, and measures the rate.
-spec handle_given(slot(), Now :: integer(), pace()) -> pace().
handle_given(Slot, Now, #pace{leaving = Leaving} = Pace) ->
    case Leaving of
        #{Slot := #leaving{bytes = Bytes, since = Since, sent_before = Before}} ->
            Sent = Pace#pace.sent + Bytes,
            Measured = (Sent - Before) * ?BUDGET_MS div max(1, Now - Since),
            remove(Slot, Pace#pace{sent = Sent, budget = max(?MIN_BUDGET, min(Measured, ?MAX_BUDGET))});
        _ ->
            Pace
    end.

%% @doc Forgets a slot. The next moves may use another line, so the last slot ends all measurements.
-spec remove(slot(), pace()) -> pace().
remove(Slot, Pace) ->
    Queued = gb_trees:delete_any(Slot, Pace#pace.queued),
    Leaving = maps:remove(Slot, Pace#pace.leaving),
    case gb_trees:is_empty(Queued) andalso Leaving =:= #{} of
        true -> new();
        false -> Pace#pace{queued = Queued, leaving = Leaving}
    end.

%% @doc Returns the slots whose children may stop now.
-spec admit(Now :: integer(), pace()) -> {[slot()], pace()}.
admit(Now, #pace{leaving = Leaving} = Pace) ->
    All = maps:values(Leaving),
    IsLineBusy = lists:keymember(true, #leaving.is_in_transfer, All),
    Used = lists:sum([
        Bytes
     || #leaving{bytes = Bytes, since = Since} <- All, IsLineBusy orelse Now - Since < ?STALLED_MS
    ]),
    admit(Now, Used, [], Pace).

admit(Now, Used, Admitted, #pace{queued = Queued, budget = Budget} = Pace) ->
    case Used < Budget andalso not gb_trees:is_empty(Queued) of
        true ->
            {Slot, Memory, Rest} = gb_trees:take_smallest(Queued),
            Bytes = estimate(Slot, Memory, Pace),
            Next = put_leaving(Slot, Bytes, Now, Pace#pace{queued = Rest}),
            admit(Now, Used + Bytes, [Slot | Admitted], Next);
        false ->
            {lists:reverse(Admitted), Pace}
    end.

estimate({Digest, _}, Memory, #pace{sizes = Sizes}) ->
    case Sizes of
        #{Digest := Average} when Memory < ?LARGE_BYTES -> Average;
        #{Digest := Average} -> max(Average, Memory);
        _ -> max(?UNKNOWN_BYTES, Memory)
    end.

put_leaving(Slot, Bytes, Now, #pace{leaving = Leaving, sent = Sent} = Pace) ->
    Pace#pace{leaving = Leaving#{Slot => #leaving{bytes = Bytes, since = Now, sent_before = Sent}}}.
