%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The processes that search the store for the local keys that need a process without a request. Each
%%% has one <em>job</em>, so that a long search holds up no other:
%%%
%%% <ul>
%%% <li>`due' polls for the wakes up to the horizon of {@link barrel_p2p_entity_waker}.</li>
%%% <li>`unpolled' finds the wakes that no poll does. These are all of them in a store without polls, and
%%% otherwise those of the states that were saved without a time.</li>
%%% <li>`kept' finds all keys, for `keep_running'.</li>
%%% </ul>
%%%
%%% Each job runs when a partition may have states that another node has written, and until it succeeds.
-module(barrel_p2p_entity_scan).

%% API
-export([start_all/1, request/2]).
%% Internal: the body of a process
-export([wait/1]).

-type spec() :: barrel_p2p_entity_spec:spec().
-type job() :: due | unpolled | kept.

-record(scan, {
    job :: job(),
    spec :: spec(),
    interval :: timeout(),
    next = infinity :: barrel_p2p_time:deadline(),
    %% the partitions that have asked since the last success
    asked = #{} :: #{non_neg_integer() => []},
    failures = 0 :: non_neg_integer()
}).

%% Only a late write of a paused or killed node creates a key without its owner.
-define(KEPT_MS, 60000).
-define(KEYS_PER_PAGE, 10000).
-define(BACKOFF, {100, 2000}).

%% @doc Starts the processes that a kind needs, as helpers of the calling host.
-spec start_all(spec()) -> [pid()].
start_all(#{store := Store, adapter := Adapter} = Spec) ->
    Scans = list_scans(Adapter:traits(Store), Spec),
    Pids = [proc_lib:spawn_link(?MODULE, wait, [Scan]) || Scan <- Scans],
    lists:foreach(fun(Pid) -> barrel_p2p_entity_spec:add_helper(Pid, Spec) end, Pids),
    Pids.

list_scans(#{is_isolated := true}, _Spec) ->
    [];
list_scans(#{poll_ms := PollMs}, #{wakes := Wakes, keep_running := Keeps, store := Store} = Spec) ->
    Jobs = [
        {due, PollMs, Wakes andalso PollMs =/= infinity},
        {unpolled, infinity, Wakes},
        %% a partition has its states in `memory' itself
        {kept, ?KEPT_MS, Keeps andalso Store =/= memory}
    ],
    [#scan{job = Job, spec = Spec, interval = Interval} || {Job, Interval, true} <- Jobs].

%% @doc Makes each job search for the keys of a partition. Asynchronous.
-spec request(Partition :: non_neg_integer(), spec()) -> ok.
request(Partition, #{scans := Pids}) ->
    lists:foreach(fun(Pid) -> Pid ! {?MODULE, Partition} end, Pids).

%% @private All requests in the mailbox share one search.
-spec wait(#scan{}) -> no_return().
wait(#scan{next = Next, asked = Asked} = Scan) ->
    receive
        {?MODULE, Partition} -> wait(hasten(Scan#scan{asked = Asked#{Partition => []}}));
        _LateReplyOfStore -> wait(Scan)
    after barrel_p2p_time:time_left(Next) ->
        Searched = run(Scan),
        true = erlang:garbage_collect(),
        ?MODULE:wait(Searched)
    end.

hasten(#scan{failures = 0} = Scan) -> Scan#scan{next = barrel_p2p_time:now_ms()};
hasten(Scan) -> Scan.

%% A node without partitions, such as a drained one, leaves the store alone.
run(#scan{spec = Spec, interval = Interval, failures = Failures} = Scan) ->
    case barrel_p2p_entity_partition_client:list_local(Spec) =/= [] andalso try_search(Scan) of
        false ->
            Scan#scan{next = infinity, asked = #{}, failures = 0};
        ok ->
            Scan#scan{next = barrel_p2p_time:deadline(Interval), asked = #{}, failures = 0};
        {error, Cause} ->
            ok = barrel_p2p_entity_stats:record_scan_failure(Spec, Cause, Failures + 1),
            Delay = barrel_p2p_backoff:delay(Failures + 1, ?BACKOFF),
            Scan#scan{next = barrel_p2p_time:deadline(Delay), failures = Failures + 1}
    end.

%% The processes of a map exit when the application stops.
try_search(Scan) ->
    try
        search(first, Scan)
    catch
        exit:Reason -> {error, Reason}
    end.

search(done, _Scan) ->
    ok;
search(Cursor, Scan) ->
    case read_page(Cursor, Scan) of
        {ok, Items, Next} ->
            ok = deliver(Items, Scan),
            search(Next, Scan);
        {error, _} = Error ->
            Error
    end.

read_page(Cursor, #scan{job = due, interval = PollMs, spec = #{adapter := Adapter} = Spec}) ->
    Adapter:list_wakes({until, barrel_p2p_entity_waker:find_horizon(PollMs)}, Cursor, Spec);
read_page(Cursor, #scan{job = unpolled, asked = Asked, spec = #{adapter := Adapter} = Spec}) ->
    Adapter:list_wakes({unpolled, maps:keys(Asked)}, Cursor, Spec);
read_page(Cursor, #scan{job = kept, spec = #{adapter := Adapter} = Spec}) ->
    Adapter:list_keys(Cursor, ?KEYS_PER_PAGE, Spec).

deliver(Keys, #scan{job = kept, spec = Spec}) -> barrel_p2p_entity_partition_client:keep_keys(Keys, Spec);
deliver(Times, #scan{spec = Spec}) -> barrel_p2p_entity_waker:add_times(Times, Spec).
