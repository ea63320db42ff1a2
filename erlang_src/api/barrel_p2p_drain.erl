%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Draining: a node that is about to stop finishes its work and gets no new work.
%%%
%%% A draining node is not ready ({@link barrel_p2p_ready}), and other nodes find neither its services nor its
%%% members of groups. It neither opens nor accepts streams, and in a partial mesh it accepts no new distribution
%%% channels. Its services and groups stay visible locally, because the remaining work may need them. The node
%%% stays a member, and open channels stay open. Other nodes take over its partitions, the names that it leads
%%% and its vote, and copy its maps ({@link barrel_p2p_departure}). A server of a Raft group waits until
%%% the others have a majority.
%%%
%%% This module has no process: {@link drain/1} waits in the caller, and the state is {@link barrel_p2p_lifecycle}.
-module(barrel_p2p_drain).

%% API
-export([drain/1, undrain/0, start/3, cancel/0]).
%% Internal: runs in one process per node
-export([calls_from/1]).

-export_type([open/0, call/0]).

-type open() :: barrel_p2p:open_work().
-type call() :: barrel_p2p:open_call().

-define(DEFAULT_MS, 10000).
%% The first and the maximum interval between polls.
-define(FIRST_PAUSE_MS, 20).
-define(MAX_PAUSE_MS, 1000).
%% A node that does not report its calls within this time is assumed to have none.
-define(REPLY_TIMEOUT_MS, 5000).

%% @doc Drains this node. Waits until it may be killed, for at most
%% `timeout' milliseconds (default 10000), and returns what is still open. The node keeps draining until it
%% stops or {@link cancel/0} is called.
-spec drain(#{timeout => timeout(), discard_state => boolean()}) ->
    {ok, open()} | {error, not_started | cancelled | {invalid_option, term()}}.
drain(Options) when is_map(Options) ->
    case maps:get(discard_state, Options, false) of
        false -> drain(maps:get(timeout, Options, ?DEFAULT_MS), keep_states);
        true -> drain(maps:get(timeout, Options, ?DEFAULT_MS), discard_states);
        Invalid -> {error, {invalid_option, {discard_state, Invalid}}}
    end.

drain(Ms, States) when Ms =:= infinity; is_integer(Ms), Ms >= 0, Ms < 1 bsl 32 ->
    drain_until(barrel_p2p_time:deadline(Ms), States);
drain(Invalid, _States) ->
    {error, {invalid_option, {timeout, Invalid}}}.

drain_until(Deadline, States) ->
    case whereis(barrel_p2p_registry) of
        undefined ->
            {error, not_started};
        _ ->
            ok = start(request, States, Deadline),
            wait(Deadline, ?FIRST_PAUSE_MS)
    end.

%% @doc Ends a drain, and the departure after a SIGTERM whose handler has not stopped the VM.
-spec undrain() -> ok.
undrain() ->
    case barrel_p2p_lifecycle:departure() of
        stop ->
            ok = barrel_p2p_lifecycle:report({stop, none}),
            ok = barrel_p2p_coordination:refresh(),
            cancel();
        _ ->
            cancel()
    end.

%% @doc Begins to drain. Waits only until the names of this node are withdrawn.
-spec start(request | expiry, keep_states | discard_states, barrel_p2p_time:deadline()) -> ok.
start(Cause, States, Deadline) ->
    ok = barrel_p2p_child_pending:begin_drain(States),
    ok = barrel_p2p_raft_health:update_channels(),
    ok = barrel_p2p_lifecycle:report({drain, Cause}),
    ok = barrel_p2p_coordination:refresh(),
    ok = barrel_p2p_departure:start_first_copy(),
    ok = barrel_p2p_streams:publish_tags(),
    ok = barrel_p2p_registry:withdraw(barrel_p2p_time:time_left(Deadline)),
    ok = barrel_p2p_entries:withdraw(barrel_p2p_time:time_left(Deadline)).

%% @doc Ends draining: other nodes find the services and the group members of this node again.
-spec cancel() -> ok.
cancel() ->
    case barrel_p2p_lifecycle:is_draining() of
        true ->
            ok = barrel_p2p_registry:announce(),
            ok = barrel_p2p_entries:announce(),
            ok = barrel_p2p_lifecycle:report({drain, none}),
            ok = barrel_p2p_child_pending:end_drain(),
            ok = barrel_p2p_raft_health:end_drain(),
            ok = barrel_p2p_coordination:refresh(),
            barrel_p2p_streams:publish_tags();
        false ->
            ok
    end.

%%%===================================================================
%%% Waiting
%%%===================================================================

wait(Deadline, Pause) ->
    All = barrel_p2p_departure:open_work(),
    Work = maps:without([last_states, lost_states], All),
    case {barrel_p2p_lifecycle:is_draining(), barrel_p2p_time:time_left(Deadline)} of
        {false, _} ->
            {error, cancelled};
        %% looking for calls is expensive, so it begins when the handovers have ended
        {true, Left} when Work =/= #{}, Left =/= 0 ->
            receive
            after min(?FIRST_PAUSE_MS, Left) -> wait(Deadline, Pause)
            end;
        {true, _} ->
            Open = Work#{calls => calls(), streams => list_streams()},
            case Open =:= #{calls => [], streams => []} orelse barrel_p2p_time:time_left(Deadline) of
                true ->
                    copy_maps(finished, maps:merge(All, Open), Deadline);
                0 ->
                    copy_maps(unfinished, maps:merge(All, Open), Deadline);
                Left ->
                    receive
                    after min(Pause, Left) -> wait(Deadline, barrel_p2p_backoff:double(Pause, ?MAX_PAUSE_MS))
                    end
            end
    end.

list_streams() ->
    IsAwaited = fun(#{node := Peer}) -> not barrel_p2p_directory:is_unreachable(Peer) end,
    lists:filter(IsAwaited, barrel_p2p_streams:list()).

%% The other work may write maps, so they come after it. The node that gets the vote may be the only one
%% to take them.
copy_maps(Work, Open, Deadline) ->
    ok = barrel_p2p_departure:await_retirement(Deadline),
    IsCancelled = fun(_OpenMaps) -> not barrel_p2p_lifecycle:is_draining() end,
    Copies = barrel_p2p_departure:make_last_copy(Work, Deadline, IsCancelled),
    Quorum = barrel_p2p_backoff:poll(fun check_quorum/0, Deadline),
    await_raft(maps:merge(Open, maps:merge(Copies, Quorum)), Deadline).

check_quorum() ->
    case barrel_p2p_lifecycle:is_draining() andalso list_awaited_voters() of
        [_ | _] = Nodes -> {again, #{quorum => Nodes}};
        _ -> {done, #{}}
    end.

list_awaited_voters() ->
    case {barrel_p2p_voters:retirement(), list_missing_members()} of
        {{stuck, [_ | _] = Names}, _} -> lists:usort(lists:map(fun erlang:binary_to_atom/1, Names));
        {{_StuckOrPending, _}, []} -> [node()];
        {_, Missing} -> Missing
    end.

%% Returns the unreachable members, if the others are too few for a number in `min_members'.
list_missing_members() ->
    case barrel_p2p_voters:check_stop() of
        {needed_without, Missing} ->
            case is_majority_used() of
                true -> Missing;
                false -> []
            end;
        ok ->
            []
    end.

%% This node also votes for the workers of other nodes.
is_majority_used() ->
    Candidates = lists:append([Own || #{candidates := Own} <- barrel_p2p_leader:list()]),
    Elections = [Quorum || #{quorum := Quorum} <- Candidates],
    lists:member(majority, Elections ++ barrel_p2p_job_quorum:list_local()) orelse
        lists:member(majority, list_remote_quorums()).

list_remote_quorums() ->
    Members = barrel_p2p_directory:members(),
    Replies = barrel_p2p_remote:multicall(Members, barrel_p2p_job_quorum, list_local, [], ?MAX_PAUSE_MS),
    lists:append([Quorums || {ok, Quorums} <- Replies]).

await_raft(Open, Deadline) ->
    Needing = barrel_p2p_raft_health:await_release(Deadline),
    case {barrel_p2p_lifecycle:is_draining(), Needing} of
        {true, []} -> {ok, Open};
        {true, _} -> {ok, Open#{raft => Needing}};
        {false, _} -> {error, cancelled}
    end.

%%%===================================================================
%%% Calls
%%%===================================================================

%% A pending call is visible only in the calling process, so the processes of the other nodes are inspected. Calls to
%% the process that runs this function are excluded. So are those to a Raft server, which its clients repeat.
calls() ->
    Requests = [erpc:send_request(node(), ?MODULE, calls_from, [Node]) || Node <- nodes(connected)],
    Calls = lists:append([erpc:receive_response(Request) || Request <- Requests]),
    Excluded = [self() | lists:map(fun erlang:whereis/1, barrel_p2p_raft_health:list_processes())],
    [Call || #{process := Process} = Call <- Calls, not is_among(Process, Excluded)].

is_among(Pid, Pids) when is_pid(Pid) -> lists:member(Pid, Pids);
is_among(Name, Pids) -> lists:member(whereis(Name), Pids).

%% @private Returns the pending calls from one node. Calls only OTP functions there, because that node
%% may lack this library.
-spec calls_from(node()) -> [call()].
calls_from(Node) ->
    try
        Pids = barrel_p2p_remote:call(Node, erlang, processes, [], ?REPLY_TIMEOUT_MS),
        Waiting = [Pid || {Pid, {current_function, {Module, _, _}}} <- infos(Node, Pids, current_function), is_call_module(Module)],
        [
            #{caller => Pid, process => Process}
         || {Pid, {monitors, Monitors}} <- infos(Node, Waiting, monitors),
            {process, Monitored} <- Monitors,
            Process <- local_process(Monitored)
        ]
    catch
        %% the node is down or frozen
        error:{erpc, _} -> []
    end.

infos(Node, Pids, Item) ->
    Items = lists:duplicate(length(Pids), Item),
    Read = fun erlang:process_info/2,
    Infos = barrel_p2p_remote:call(Node, lists, zipwith, [Read, Pids, Items], ?REPLY_TIMEOUT_MS),
    lists:zip(Pids, Infos).

%% The modules in which a process waits during a gen_server, gen_statem, rpc or erpc call.
is_call_module(gen) -> true;
is_call_module(erpc) -> true;
is_call_module(_) -> false.

local_process(Pid) when is_pid(Pid), node(Pid) =:= node() -> [Pid];
local_process({Name, Node}) when Node =:= node() -> [Name];
local_process(_) -> [].
