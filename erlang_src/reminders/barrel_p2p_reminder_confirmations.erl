%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The {@link barrel_p2p_job_confirmation} on which each queue delivers to its subscribed workers.
%%% Runs in {@link barrel_p2p_reminder_server}, which receives `{?MODULE, Queue, Ref, Event}'.
%%%
%%% ```
%%%         a run is due               confirmed              the timer
%%%  idle ---------------> requesting -----------> confirmed -----------> idle
%%%                            |                       ^
%%%                            +--> missing -----------+
%%%                       no quorum   asks again after each rest
%%% '''
-module(barrel_p2p_reminder_confirmations).

%% API
-export([new/0, check/3, handle_info/2, keep/2, list_missing/1]).

-export_type([confirmations/0]).

-type queue() :: barrel_p2p_reminder_store:queue().
-type quorum() :: barrel_p2p_leader:quorum().
-type state() :: requesting | missing | {confirmed, barrel_p2p_job_confirmation:confirmation()}.

%% An idle queue has no entry.
-opaque confirmations() :: #{queue() => {reference(), quorum(), state()}}.

%% A node that is cut off delivers for at most this long.
-define(CONFIRMED_MS, 100).
-define(REST_MS, 250).

%% @doc Returns the state in which all queues are idle.
-spec new() -> confirmations().
new() ->
    #{}.

%% @doc Returns whether a run may be delivered now. If not, a message follows when that has changed.
-spec check(queue(), quorum(), confirmations()) -> deliver | {wait, confirmations()}.
check(Queue, Quorum, All) ->
    case {barrel_p2p_job_quorum:is_needed(Quorum), All} of
        {false, _} ->
            deliver;
        {true, #{Queue := {_Ref, Quorum, {confirmed, Confirmation}}}} ->
            case barrel_p2p_job_confirmation:holds(Confirmation, barrel_p2p_pause:read_clocks()) of
                true -> deliver;
                false -> {wait, request(Queue, Quorum, requesting, All)}
            end;
        {true, #{Queue := {_Ref, Quorum, _RequestingOrMissing}}} ->
            {wait, All};
        {true, _} ->
            {wait, request(Queue, Quorum, requesting, All)}
    end.

%% @doc Handles a reply or a timer, and ignores other messages.
-spec handle_info(term(), confirmations()) -> confirmations().
handle_info({?MODULE, Queue, Ref, Event}, All) ->
    case All of
        #{Queue := {Ref, Quorum, State}} -> handle_event(Event, Queue, Quorum, State, All);
        _ -> All
    end;
handle_info(_Message, All) ->
    All.

handle_event({ok, Confirmation, _Reachable}, Queue, Quorum, State, All) ->
    case State of
        missing -> ok = barrel_p2p_job_confirmation:report(restored, Queue, Quorum);
        requesting -> ok
    end,
    All#{Queue := {start_timer(?CONFIRMED_MS, Queue), Quorum, {confirmed, Confirmation}}};
handle_event({error, _}, Queue, Quorum, State, All) ->
    case State of
        requesting -> ok = barrel_p2p_job_confirmation:report(missing, Queue, Quorum);
        missing -> ok
    end,
    All#{Queue := {start_timer(?REST_MS, Queue), Quorum, missing}};
handle_event(timeout, Queue, Quorum, missing, All) ->
    request(Queue, Quorum, missing, All);
handle_event(timeout, Queue, _Quorum, {confirmed, _}, All) ->
    maps:remove(Queue, All).

request(Queue, Quorum, State, All) ->
    Server = self(),
    Ref = make_ref(),
    _ = barrel_p2p_spawn:unlinked(fun() -> Server ! {?MODULE, Queue, Ref, ask_voters(Quorum)} end),
    All#{Queue => {Ref, Quorum, State}}.

ask_voters(Quorum) ->
    try
        case barrel_p2p_job_quorum:is_reachable(Quorum) of
            true -> barrel_p2p_job_confirmation:request(Quorum);
            false -> {error, no_quorum}
        end
    catch
        %% a process of the library restarts
        _:Reason -> {error, Reason}
    end.

start_timer(Ms, Queue) ->
    Ref = make_ref(),
    _ = erlang:send_after(Ms, self(), {?MODULE, Queue, Ref, timeout}),
    Ref.

%% @doc Forgets the queues that no longer have workers with the same quorum.
-spec keep(#{queue() => quorum()}, confirmations()) -> confirmations().
keep(Quorums, All) ->
    maps:filter(fun(Queue, {_Ref, Quorum, _State}) -> maps:find(Queue, Quorums) =:= {ok, Quorum} end, All).

%% @doc Returns the queues that deliver nothing for lack of a quorum.
-spec list_missing(confirmations()) -> [queue()].
list_missing(All) ->
    [Queue || {Queue, {_Ref, _Quorum, missing}} <- maps:to_list(All)].
