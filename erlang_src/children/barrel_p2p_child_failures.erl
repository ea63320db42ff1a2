%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The failures of the children of this node, for the log, the metrics, `failing' and `ready'.
%%% The functions run in the caller.
-module(barrel_p2p_child_failures).

%% Reading
-export([list/0, has_failed/1, is_failing/1, as_failing/1, broken_rings/0, failing_rings/0]).
%% Writing
-export([record/3, record_slow_start/3, extend/2, forget/1]).

-export_type([failure/0]).

-type set() :: barrel_p2p_child_slots:set().
-type slot() :: barrel_p2p_child_slots:slot().
-type failure() :: #{
    set := set(),
    index := non_neg_integer(),
    step := start | exit,
    failures := pos_integer(),
    reason := binary(),
    %% the reason without the data of users
    summary := binary(),
    until := integer()
}.

%% From this many failures in a row a child is reported, and moves.
-define(FAILING, 3).
%% A failure stays reported this long after the next attempt was due.
-define(REPORTED_MS, 15000).

%% @doc Returns the children that keep failing on this node.
-spec list() -> [failure()].
list() ->
    Now = barrel_p2p_time:now_ms(),
    IsCurrent = fun({_, #{until := Until}}) -> Until > Now end,
    {Current, Ended} = lists:partition(IsCurrent, barrel_p2p_child_slots:list_failures()),
    lists:foreach(fun({Slot, Failure}) -> barrel_p2p_child_slots:remove_failure(Slot, Failure) end, Ended),
    [Failure || {_, #{failures := Failures} = Failure} <- Current, is_failing(Failures)].

%% @doc Whether the child keeps failing on this node, or its last start there has failed.
-spec has_failed(slot()) -> boolean().
has_failed(Slot) ->
    case barrel_p2p_child_slots:get_failure(Slot) of
        #{until := Until} -> Until > barrel_p2p_time:now_ms();
        undefined -> false
    end.

%% @doc Whether this many failures in a row count as a child that keeps failing.
-spec is_failing(Failures :: non_neg_integer()) -> boolean().
is_failing(Failures) ->
    Failures >= ?FAILING.

%% @doc Returns the count after a failure that is too slow to be tried three times.
-spec as_failing(Failures :: pos_integer()) -> pos_integer().
as_failing(Failures) ->
    max(Failures, ?FAILING).

%% @doc Returns the rings whose children start on another node, and not on this one. A single failing
%% partition does not count, because its state may be the cause.
-spec broken_rings() -> [Name :: term()].
broken_rings() ->
    [element(2, barrel_p2p_child_slots:name(Set)) || Set <- failing_rings(), works_only_elsewhere(Set)].

%% @doc Returns the rings in which the starts of several partitions keep failing.
-spec failing_rings() -> [set()].
failing_rings() ->
    Sets = [Set || #{set := {_, _, _} = Set, step := start} <- list()],
    lists:usort(Sets -- lists:usort(Sets)).

works_only_elsewhere({_, _, Size} = Set) ->
    Working = [Of || {_, #{set := Of, child := working}} <- barrel_p2p_child_slots:list_runners()],
    not lists:member(Set, Working) andalso barrel_p2p_ownership:run_elsewhere(Set, lists:seq(0, Size - 1)) =/= [].

%% @doc Reports a failure. The next attempt is due in `delay_ms'.
-spec record(set(), Index :: non_neg_integer(), Failure) -> ok when
    Failure :: #{step := start | exit, reason := term(), failures := pos_integer(), delay_ms := non_neg_integer()}.
record(Set, Index, #{step := Step, reason := Reason, failures := Failures} = Failure) ->
    Text = format_reason(barrel_p2p_redact:details(Reason)),
    Summary = format_reason(barrel_p2p_redact:term(Reason)),
    IsFirst = Step =:= start andalso not has_failed(barrel_p2p_child_slots:slot(Set, Index)),
    case is_failing(Failures) orelse Step =:= start of
        true -> store(Set, Index, Failure#{reason := Text, summary => Summary});
        false -> ok
    end,
    ok = barrel_p2p_coordination:count(failed_children),
    %% then only the powers of two, so that many failing children do not flood the log
    case IsFirst orelse Failures band (Failures - 1) =:= 0 of
        true ->
            Fields = Failure#{reason := Summary, child => barrel_p2p_child_slots:describe(Set, Index)},
            barrel_p2p_log:report(warning, "a child has failed, and is started again", Fields);
        false ->
            ok
    end.

format_reason(Reason) ->
    unicode:characters_to_binary(io_lib:format("~0tP", [Reason, 12], [{chars_limit, 300}])).

%% @doc Reports a start that has not ended after `Ms'. The caller repeats this while it lasts.
-spec record_slow_start(set(), Index :: non_neg_integer(), Ms :: non_neg_integer()) -> ok.
record_slow_start(Set, Index, Ms) ->
    case has_failed(barrel_p2p_child_slots:slot(Set, Index)) of
        true ->
            ok;
        false ->
            barrel_p2p_log:report(warning, "the start of a child does not end, and its calls wait", #{
                child => barrel_p2p_child_slots:describe(Set, Index),
                remedy => <<"see what its init or handle_continue waits for, and set start_timeout">>
            })
    end,
    Text = iolist_to_binary(["a start that has lasted ", integer_to_list(Ms div 1000), " s"]),
    store(Set, Index, #{step => start, reason => Text, summary => Text, failures => ?FAILING, delay_ms => 0}).

store(Set, Index, Failure) ->
    {Ms, Facts} = maps:take(delay_ms, Failure),
    Row = Facts#{set => Set, index => Index, until => barrel_p2p_time:deadline(Ms + ?REPORTED_MS)},
    barrel_p2p_child_slots:set_failure(barrel_p2p_child_slots:slot(Set, Index), Row).

%% @doc Keeps a failure recorded, because the next attempt is due in `Ms' at the earliest.
-spec extend(slot(), Ms :: non_neg_integer()) -> ok.
extend(Slot, Ms) ->
    Later = barrel_p2p_time:deadline(Ms + ?REPORTED_MS),
    case barrel_p2p_child_slots:get_failure(Slot) of
        #{until := Until} = Failure when Until < Later ->
            barrel_p2p_child_slots:replace_failure(Slot, Failure, Failure#{until := Later});
        _ ->
            ok
    end.

%% @doc Removes the failure of a slot.
-spec forget(slot()) -> ok.
forget(Slot) ->
    barrel_p2p_child_slots:remove_failure(Slot).
