%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Exchanges the writes to the map of reminders with a quorum of the voters. Runs in the caller.
%%%
%%% A node records a start, calls {@link confirm/1}, and then looks for the starts of other nodes.
%%% Two majorities share a voter, which gets the writes of a node before it reports its own. So of
%%% two nodes that want to begin a job, at least one sees the start or the result of the other.
%%%
%%% A node ignores the start of an unreachable one. So a voter confirms only a node that it lists as
%%% reachable both before and after it reports its writes. Before, so that the report has the starts
%%% that have ignored this node. After, so that it tells the other nodes that this one is alive.
-module(barrel_p2p_job_quorum).

%% API
-export([is_reachable/1, confirm/1, note_worker/1, confirm_for_queue/1, list_local/0]).

-type quorum() :: barrel_p2p_leader:quorum().

-define(CONFIRM_MS, 5000).

%% @doc Whether enough voters are reachable members. A netsplit shows here only after some seconds.
-spec is_reachable(quorum()) -> boolean().
is_reachable(Quorum) ->
    Needed = count_others(Quorum),
    Needed =:= 0 orelse length(voters()) >= Needed.

%% @doc Waits up to 5 s until a quorum has the writes of this node, and this node has theirs. Returns
%% these voters and the members that they reach.
-spec confirm(quorum()) -> {ok, barrel_p2p_job_deaths:reachable()} | {error, no_quorum}.
confirm(Quorum) ->
    case count_others(Quorum) of
        0 ->
            {ok, []};
        Needed ->
            Deadline = barrel_p2p_time:deadline(?CONFIRM_MS),
            Mark = barrel_p2p_map_mark:select(barrel_p2p_reminder_store:map(), barrel_p2p_map_mark:new()),
            Alias = alias(),
            Pids = [spawn(fun() -> Alias ! {Alias, exchange(Node, Mark, Deadline)} end) || Node <- voters()],
            Result = collect(Alias, {Needed, length(Pids)}, Deadline, []),
            true = unalias(Alias),
            lists:foreach(fun(Pid) -> exit(Pid, shutdown) end, Pids),
            ok = flush(Alias),
            Result
    end.

%% @doc Records the quorum of the calling worker, until it exits.
-spec note_worker(barrel_p2p_queue:options()) -> ok.
note_worker(#{queue := Queue} = Options) ->
    Quorum = maps:get(quorum, Options, none),
    ok = maybe_keep_voters(Quorum, barrel_p2p_coordination:uses_leases()),
    barrel_p2p_rows:put(?MODULE, Queue, {self(), Quorum}).

%% The voters are on disk only in a cluster that has used a quorum.
maybe_keep_voters(majority, never) -> barrel_p2p_coordination:set_uses_leases(earlier);
maybe_keep_voters(_Quorum, _UsesLeases) -> ok.

%% @doc Like {@link confirm/1}, with the quorum of the local worker of a queue if there is one.
-spec confirm_for_queue(barrel_p2p_reminder:queue()) -> ok | {error, {unconfirmed, no_quorum}}.
confirm_for_queue(Queue) ->
    case confirm(read_quorum(barrel_p2p_rows:get(?MODULE, Queue))) of
        {ok, _Reachable} -> ok;
        {error, Reason} -> {error, {unconfirmed, Reason}}
    end.

%% @doc Returns the quorums of the local workers.
-spec list_local() -> [quorum()].
list_local() ->
    [read_quorum(Noted) || {_Queue, Noted} <- barrel_p2p_rows:list(?MODULE)].

read_quorum(undefined) ->
    none;
read_quorum({Worker, Quorum}) ->
    case is_process_alive(Worker) of
        true -> Quorum;
        false -> none
    end.

%% Unit tests share the options of a cluster, and run on a node without a name.
count_others(none) ->
    0;
count_others(Quorum) ->
    case {barrel_p2p_endpoint:name(undefined), is_counted(node())} of
        {undefined, _} -> 0;
        {_, true} -> barrel_p2p_leader_candidacy:quorum_size(Quorum) - 1;
        {_, false} -> barrel_p2p_leader_candidacy:quorum_size(Quorum)
    end.

%% Only the entry of a voter shows whether it has dropped this node.
voters() ->
    barrel_p2p_voter_roster:grantors() -- [node()].

is_counted(Node) ->
    Uncounted = barrel_p2p_voter_roster:refused() ++ barrel_p2p_voter_roster:on_probation(),
    barrel_p2p_remembered:is_voter(Node) andalso not lists:member(Node, Uncounted).

collect(_Alias, {0, _Open}, _Deadline, Reachable) ->
    {ok, lists:usort(Reachable)};
collect(_Alias, {Needed, Open}, _Deadline, _Reachable) when Needed > Open ->
    {error, no_quorum};
collect(Alias, {Needed, Open}, Deadline, Reachable) ->
    receive
        {Alias, {ok, More}} -> collect(Alias, {Needed - 1, Open - 1}, Deadline, More ++ Reachable);
        {Alias, error} -> collect(Alias, {Needed, Open - 1}, Deadline, Reachable)
    after barrel_p2p_time:time_left(Deadline) -> {error, no_quorum}
    end.

flush(Alias) ->
    receive
        {Alias, _} -> flush(Alias)
    after 0 -> ok
    end.

%% A call comes last, so that a node which is cut off during the exchange gets no confirmation.
exchange(Node, Mark, Deadline) ->
    try
        IsExchanged =
            send_writes(Node, Mark, Deadline) andalso is_listed(Node, Deadline) andalso
                fetch_writes(Node, Mark, Deadline),
        case IsExchanged of
            true -> ask_reachable(Node, Deadline);
            false -> error
        end
    catch
        %% the voter does not answer, or its application stops
        error:{erpc, _} -> error;
        error:{exception, _, _} -> error;
        exit:{Kind, _} when Kind =:= exception; Kind =:= signal -> error
    end.

%% Both directions accept `clock_ahead', or one write with a wrong time would stop all jobs until then.
send_writes(Node, Mark, Deadline) ->
    Left = barrel_p2p_time:time_left(Deadline),
    Result = erpc:call(Node, barrel_p2p_map_mark, await, [node(), Mark, Left], Left),
    Result =:= ok orelse Result =:= {error, clock_ahead}.

%% Not sent with the first request, which a node that hears nothing may send seconds before the others.
is_listed(Voter, Deadline) ->
    case erpc:call(Voter, barrel_p2p_directory, lookup, [node()], barrel_p2p_time:time_left(Deadline)) of
        {ok, #{status := up}} -> true;
        _NotReachable -> false
    end.

fetch_writes(Node, OwnMark, Deadline) ->
    case fetch_uninterrupted(Node, Deadline) of
        {ok, fetched} -> true;
        %% the voter must have the map open, but a map without any write has no mark
        {ok, empty} -> OwnMark =:= [];
        {error, Reason} -> Reason =:= clock_ahead
    end.

%% Defers an exit signal, because OTP 25.2 leaks the alias of a process that ends in a local call.
fetch_uninterrupted(Node, Deadline) ->
    _ = process_flag(trap_exit, true),
    [Result] = barrel_p2p_map_mark:fetch({map, barrel_p2p_reminder_store:map()}, [Node], infinity, Deadline),
    _ = process_flag(trap_exit, false),
    receive
        {'EXIT', _Caller, Reason} -> exit(Reason)
    after 0 -> Result
    end.

ask_reachable(Voter, Deadline) ->
    Rows = erpc:call(Voter, barrel_p2p_directory, rows, [], barrel_p2p_time:time_left(Deadline)),
    Others = [Row || {_, #{status := up}} = Row <- Rows],
    case lists:keymember(node(), 1, Others) of
        true -> {ok, list_reachable(Voter, Others)};
        false -> error
    end.

%% The voter has no row for itself, and this node may have given it up during the exchange.
list_reachable(Voter, Others) ->
    Reachable =
        case barrel_p2p_directory:lookup(Voter) of
            {ok, Own} -> [{Voter, Own} | Others];
            {error, not_found} -> Others
        end,
    [{Node, barrel_p2p_directory:endpoint_incarnation(Member)} || {Node, Member} <- Reachable].
