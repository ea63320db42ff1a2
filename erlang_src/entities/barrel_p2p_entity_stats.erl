%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The counts and failures of the entities of this node, for the log, `telemetry', the metrics
%%% and the tool. The functions run in the caller.
-module(barrel_p2p_entity_stats).

%% Reading
-export([list/0, specs/0, read/1, count_in_cluster/1]).
%% Writing
-export([new_counters/0, record_start/1, record_failure/2, record_refusal/3, emit_counts/1]).
-export([describe_failure/2, record_scan_failure/3, record_lease_end/1]).
-export([record_kill/2, log_loss/3, count_loss/3]).
%% Internal: in a partition, and called by other nodes
-export([summarize/3, summarize_failures/1, count/1]).

-export_type([counters/0, stats/0, failure/0, step/0]).

-type spec() :: barrel_p2p_entity_spec:spec().
-type key() :: barrel_p2p_entity:key().
-type counters() :: atomics:atomics_ref().
%% `info' is any callback outside a request.
-type step() :: start | call | cast | wake | info | terminate | delete.
%% `failures' counts those in a row. `at' is the monotonic time of the last one. `summary' is the
%% reason without the data of users. `backoff' has the limits for the next attempt.
-type failure() :: #{
    key := key(),
    step := step(),
    reason | summary := binary(),
    failures := pos_integer(),
    at := integer(),
    backoff := barrel_p2p_backoff:limits()
}.
-type facts() :: #{key := key(), step := step(), reason := term(), failures := pos_integer()}.
%% `idle' counts the states in memory without a process, and `casts' the unfinished casts. `blocking_keys'
%% have held up a move for 10 s, or their requests for a minute. Both lists are cut to ten.
-type summary() :: #{
    running | idle | queued | casts | failing := non_neg_integer(),
    failing_keys := [failure()],
    blocking_keys := [key()]
}.
%% A summary, and the totals since the entities were started. `refusals' counts `overloaded'. `kept' counts the
%% processes of a kind with `keep_running'. {@link barrel_p2p_entity_waker} has `wakes' and `late_ms'.
-type stats() :: #{
    name := barrel_p2p_entity:name(),
    store := Label :: term(),
    running | idle | queued | casts | failing := non_neg_integer(),
    failing_keys := [failure()],
    blocking_keys := [key()],
    %% a load or a save has failed in the last minute
    has_store_failed := boolean(),
    starts | failures | failed_casts | refusals | kept | wakes | late_ms := non_neg_integer()
}.

-define(TOTALS, [starts, failures, failed_casts, refusals]).
-define(LISTED, 10).
-define(RECENT_S, 60).
-define(REPLY_MS, 5000).
-define(BACKOFF, {100, 30000}).
%% No request reports the end of an outage to a wake or a kept key.
-define(STORE_BACKOFF, {100, 5000}).

-define(CRASH_REMEDY, "see the crash report; the key continues from its last finished callback").

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the figures of each kind of entities that this node runs.
-spec list() -> [stats()].
list() ->
    lists:map(fun read/1, specs()).

%% @doc Returns the kinds of entities that this node runs.
-spec specs() -> [spec()].
specs() ->
    [Spec || {_Name, #{pid := Host} = Spec} <- barrel_p2p_entity_spec:list(), is_process_alive(Host)].

%% @doc Asks the local partitions and the waker. Those that are exiting do not count.
-spec read(spec()) -> stats().
read(#{name := Name, store := Store, adapter := Adapter, counters := Counters} = Spec) ->
    Servers = list_wakers(Spec) ++ barrel_p2p_entity_partition_client:list_local(Spec),
    Requests = [gen_server:send_request(Server, stats) || Server <- Servers],
    Deadline = {abs, barrel_p2p_time:deadline(?REPLY_MS)},
    Responses = [gen_server:receive_response(Request, Deadline) || Request <- Requests],
    Summaries = [Summary || {reply, Summary} <- Responses],
    Empty = summarize([], 0, []),
    Sum = lists:foldl(fun add_summary/2, Empty#{wakes => 0, late_ms => 0}, Summaries),
    Totals = maps:from_list([{Total, atomics:get(Counters, index(Total))} || Total <- ?TOTALS]),
    FailedAt = atomics:get(Counters, index(store_failed_at)),
    HasFailed = barrel_p2p_clock:now(second) - FailedAt < ?RECENT_S,
    #{label := Label} = Adapter:traits(Store),
    Kept = count_kept(Sum, Spec),
    maps:merge(Sum, Totals#{name => Name, store => Label, has_store_failed => HasFailed, kept => Kept}).

%% The table lacks the waker while the host starts, and ends with the host.
list_wakers(#{wakes := false}) ->
    [];
list_wakers(Spec) ->
    try
        [barrel_p2p_entity_spec:fetch(barrel_p2p_entity_waker, Spec)]
    catch
        error:badarg -> []
    end.

count_kept(#{running := Running}, #{keep_running := true}) -> Running;
count_kept(_Sum, _Spec) -> 0.

add_summary(Summary, Sum) ->
    maps:merge_with(fun add_values/3, Sum, Summary).

add_values(_Item, Listed, More) when is_list(Listed) -> lists:sublist(Listed ++ More, ?LISTED);
add_values(_Item, Count, More) -> Count + More.

%% @private
-spec summarize([barrel_p2p_entity_key:info()], Idle :: non_neg_integer(), Blocking :: [key()]) -> summary().
summarize(Infos, Idle, Blocking) ->
    Sum = fun(Item) -> lists:sum([map_get(Item, Info) || Info <- Infos]) end,
    %% the waker lists those of wakes, because a call that succeeds does not end them
    Failures = [Failure || #{failure := #{step := Step} = Failure} <- Infos, Step =/= wake],
    (summarize_failures(Failures))#{
        running => Sum(running),
        idle => Idle,
        queued => Sum(queued),
        casts => Sum(casts),
        blocking_keys => lists:sublist(Blocking, ?LISTED)
    }.

%% @private
-spec summarize_failures([failure()]) -> #{failing := non_neg_integer(), failing_keys := [failure()]}.
summarize_failures(Failures) ->
    Failing = [Failure || #{failures := Count} = Failure <- Failures, barrel_p2p_child_failures:is_failing(Count)],
    #{failing => length(Failing), failing_keys => lists:sublist(Failing, ?LISTED)}.

%% @doc See {@link barrel_p2p_entity:count/1}.
-spec count_in_cluster(barrel_p2p_entity:name()) -> non_neg_integer().
count_in_cluster(Name) ->
    case barrel_p2p_rings:find(Name) of
        {ok, _Size, Owners} ->
            Nodes = lists:usort([node() | Owners] ++ barrel_p2p_voter_roster:departing()),
            Replies = barrel_p2p_remote:multicall(Nodes, ?MODULE, count, [Name], ?REPLY_MS),
            lists:sum([Count || {ok, Count} <- Replies]);
        error ->
            0
    end.

%% @private
-spec count(barrel_p2p_entity:name()) -> non_neg_integer().
count(Name) ->
    lists:sum([map_get(running, read(Spec)) || Spec <- specs(), map_get(name, Spec) =:= Name]).

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Returns the counters for one kind of entities.
-spec new_counters() -> counters().
new_counters() ->
    atomics:new(8, []).

index(starts) -> 1;
index(failures) -> 2;
index(failed_casts) -> 3;
index(refusals) -> 4;
index(failure_logged_at) -> 5;
index(refusal_logged_at) -> 6;
index(store_failed_at) -> 7;
index(lease_logged_at) -> 8.

increment(Counter, #{counters := Counters}) ->
    atomics:add(Counters, index(Counter), 1).

%% @doc Counts a successful start.
-spec record_start(spec()) -> ok.
record_start(Spec) ->
    increment(starts, Spec).

%% @doc Reports a failure of a key, and returns its record.
-spec record_failure(spec(), facts()) -> failure().
record_failure(#{name := Name} = Spec, #{key := Key, step := Step, reason := Reason, failures := Failures} = Facts) ->
    #{reason := Text, summary := Summary} = Failure = describe_failure(Spec, Facts),
    ok = increment(failures, Spec),
    ok = note_store_failure(Reason, Spec),
    Metadata = #{name => Name, key => Key, step => Step, reason => Summary},
    ok = barrel_p2p_telemetry:emit([entity, failure], #{failures => Failures}, Metadata, #{reason => Text}),
    Remedy = find_remedy(Step, Reason, Spec),
    Fields = Facts#{entities => Name, reason := Summary, remedy => Remedy},
    ok = count_failed_cast(Step, Spec),
    case {has_crash_report(Reason, Remedy), Step} of
        {true, _} -> ok;
        %% no caller learns of this failure
        {false, cast} -> barrel_p2p_log:report(error, "a cast to an entity has failed, and is not repeated", Fields);
        {false, _} -> warn_each_second(failure_logged_at, "an entity has failed", Fields, Spec)
    end,
    Failure.

%% @doc Returns the record of a failure, without a report.
-spec describe_failure(spec(), facts()) -> failure().
describe_failure(Spec, #{reason := Reason} = Facts) ->
    Text = barrel_p2p_redact:with_details(fun() -> barrel_p2p_redact:to_text(Reason) end),
    Summary = summarize_reason(Reason, Spec),
    Facts#{reason := Text, summary => Summary, at => barrel_p2p_time:now_ms(), backoff => choose_backoff(Reason)}.

choose_backoff({start_failed, Cause}) -> choose_backoff(Cause);
choose_backoff({Kind, _}) when Kind =:= load_failed; Kind =:= save_failed; Kind =:= delete_failed -> ?STORE_BACKOFF;
%% a load that hangs ends in this way
choose_backoff(timeout) -> ?STORE_BACKOFF;
choose_backoff(_Reason) -> ?BACKOFF.

summarize_reason(Reason, #{backend := Backend}) ->
    barrel_p2p_redact:to_text(barrel_p2p_entity_store:approve_text(Backend, Reason)).

%% @doc Reports that the store has not listed its keys. Only the first failure in a row is logged.
-spec record_scan_failure(spec(), Cause :: term(), Failures :: pos_integer()) -> ok.
record_scan_failure(#{name := Name} = Spec, Cause, Failures) ->
    Reason = {load_failed, Cause},
    ok = note_store_failure(Reason, Spec),
    case Failures of
        1 ->
            Fields = #{
                entities => Name,
                reason => summarize_reason(Reason, Spec),
                remedy => find_remedy(start, Reason, Spec)
            },
            barrel_p2p_log:report(warning, "entities cannot search their store, so wakes and kept keys wait", Fields);
        _ ->
            ok
    end.

%% @doc Reports that a partition with `keep_running' has lost its lease.
-spec record_lease_end(spec()) -> ok.
record_lease_end(#{name := Name, quorum := Quorum} = Spec) ->
    Fields = #{
        entities => Name,
        quorum => barrel_p2p_quorum:size(Quorum),
        remedy => <<"restore the connection to that many voters; the keys then start again">>
    },
    warn_each_second(lease_logged_at, "the lease of entities has expired, and their keys stop", Fields, Spec).

count_failed_cast(cast, Spec) -> increment(failed_casts, Spec);
count_failed_cast(_Step, _Spec) -> ok.

%% OTP reports the crash of a callback, with the id of the key and the kind of the request.
has_crash_report(Reason, <<?CRASH_REMEDY>>) ->
    Reason =/= killed andalso not barrel_p2p_child_options:is_normal_exit(Reason);
has_crash_report(_Reason, _Remedy) ->
    false.

%% A store that refuses an old state, a large state or the form of a key works as it should.
note_store_failure({_Kind, Cause}, _Spec) when Cause =:= conflict; Cause =:= too_large ->
    ok;
note_store_failure({_Kind, {unsupported_key, _Why}}, _Spec) ->
    ok;
note_store_failure({Kind, _}, #{counters := Counters}) when Kind =:= save_failed; Kind =:= load_failed ->
    atomics:put(Counters, index(store_failed_at), barrel_p2p_clock:now(second));
note_store_failure(_Reason, _Spec) ->
    ok.

find_remedy(Step, Reason, #{adapter := Adapter}) ->
    case Adapter:find_remedy(Reason) of
        {ok, Remedy} -> Remedy;
        error -> find_remedy(Step, Reason)
    end.

find_remedy(_Step, {save_failed, conflict}) ->
    <<"another node has written the key, as in a netsplit; the entity loads it again">>;
find_remedy(_Step, {save_failed, unknown}) ->
    <<"a reply of the store was lost, and the key has changed; read its state before you repeat the request">>;
find_remedy(_Step, {_Kind, {unsupported_key, _Why}}) ->
    <<"use keys that the store accepts; barrel_p2p_entity:delete/2 drops the casts that wait for this one">>;
find_remedy(_Step, {save_failed, too_large}) ->
    <<"the store refuses a state of this size; save less with dump/1">>;
find_remedy(Step, {Kind, _}) when Kind =:= save_failed; Kind =:= load_failed; Step =:= delete ->
    <<"repair the store; the entity then continues by itself">>;
find_remedy(wake, time_stays_in_past) ->
    <<"let handle_wake/1 return a state for which wake_at/2 names a later time in milliseconds, or never">>;
find_remedy(wake, {wake_at_failed, _}) ->
    <<"let wake_at/2 return milliseconds since 1970 or never for each state, or convert old states in init/2">>;
find_remedy(info, Reason) when Reason =:= normal; Reason =:= shutdown; element(1, Reason) =:= shutdown ->
    <<"a key with keep_running starts again after each stop; end it with barrel_p2p_entity:delete/2">>;
find_remedy(_Step, {bad_return_value, _, _}) ->
    <<"return a result that the callback of a gen_server could return">>;
find_remedy(_Step, system_limit) ->
    find_remedy(processes);
find_remedy(_Step, interrupted) ->
    <<"drain a node before it stops, or raise shutdown">>;
find_remedy(call, unanswered_in_move) ->
    <<"raise shutdown, or answer the deferred calls in terminate/2">>;
find_remedy(terminate, timeout) ->
    <<"see what terminate/2 waits for, or raise shutdown">>;
find_remedy(start, timeout) ->
    <<"see what init/2 and the store wait for, or raise start_timeout">>;
find_remedy(start, _Reason) ->
    <<"deploy an init/2 that accepts the key and its state, or call barrel_p2p_entity:delete/2">>;
find_remedy(_Step, _Reason) ->
    <<?CRASH_REMEDY>>.

find_remedy(queue) -> <<"the key is slower than its callers; use calls, or divide its work among more keys">>;
find_remedy(processes) -> <<"raise the flag +P of the VM, lower idle, or add nodes">>.

%% @doc Reports a request that was refused at a limit.
-spec record_refusal(spec(), key(), Limit :: queue | processes) -> ok.
record_refusal(#{name := Name} = Spec, Key, Limit) ->
    ok = increment(refusals, Spec),
    Fields = #{entities => Name, key => Key, limit => Limit, remedy => find_remedy(Limit)},
    warn_each_second(refusal_logged_at, "an entity is overloaded, and refuses requests", Fields, Spec).

%% @doc Reports that the process of a key was killed, which loses a state in memory.
-spec record_kill(spec(), key()) -> ok.
record_kill(#{store := memory} = Spec, Key) ->
    ok = log_loss(Spec, Key, entity_killed),
    count_loss(Spec, Key, entity_killed);
record_kill(_Spec, _Key) ->
    ok.

%% @doc Logs that a key has lost its state, or updates of it.
-spec log_loss(spec(), key(), entity_killed | unread_write) -> ok.
log_loss(#{name := Name}, Key, Cause) ->
    {_Text, Remedy} = barrel_p2p_child_losses:explain(Cause),
    Fields = #{entities => Name, key => Key, cause => Cause, remedy => Remedy},
    barrel_p2p_log:report(error, "a state of an entity is lost", Fields).

%% @doc Records such a loss for the metrics and a drain.
-spec count_loss(spec(), key(), entity_killed | unread_write) -> ok.
count_loss(#{name := Name, partitions := Size}, Key, Cause) ->
    barrel_p2p_child_losses:record({ring, Name, Size}, erlang:phash2(Key, Size), Cause).

%% @doc Passes the counts to `telemetry', if the node has it.
-spec emit_counts(spec()) -> ok.
emit_counts(#{name := Name} = Spec) ->
    case erlang:module_loaded(telemetry) of
        true ->
            Counts = maps:with([running, idle, queued, failing, kept, wakes, late_ms | ?TOTALS], read(Spec)),
            barrel_p2p_telemetry:emit([entity, counts], Counts, #{name => Name});
        false ->
            ok
    end.

%% All keys fail together when their store does.
warn_each_second(Counter, What, Fields, #{counters := Counters}) ->
    Second = barrel_p2p_clock:now(second),
    case atomics:exchange(Counters, index(Counter), Second) of
        Second -> ok;
        _ -> barrel_p2p_log:report(warning, What, Fields)
    end.
