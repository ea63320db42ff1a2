%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process of one cron entry, linked to its worker. At its start and at each time of the entry,
%%% it offers the latest time to {@link barrel_p2p_cron_owner}, until that accepts.
-module(barrel_p2p_cron_timer).
-behaviour(gen_server).

%% API
-export([start_link/2, list/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-record(state, {
    queue :: barrel_p2p_reminder:queue(),
    quorum :: barrel_p2p_leader:quorum(),
    entry :: barrel_p2p_cron_entry:entry(),
    %% the time of the start, or of the last accepted offer
    since :: integer(),
    phase :: {waiting, Next :: integer()} | {offering, WarnAt :: barrel_p2p_time:deadline()}
}).

%% The wall clock can be set, so it is read at least this often.
-define(MAX_SLEEP_MS, 5000).
-define(RETRY_MS, 500).
%% A start or a failover takes less time.
-define(WARN_MS, 60000).

-spec start_link(barrel_p2p_queue:options(), barrel_p2p_cron_entry:entry()) -> {ok, pid()} | {error, term()}.
start_link(Options, Entry) ->
    gen_server:start_link(?MODULE, {Options, Entry}, []).

%% @doc Returns the entries of the local workers. Runs in the caller, because an offer may block a timer.
-spec list() -> [{barrel_p2p_reminder:queue(), barrel_p2p_cron_entry:entry()}].
list() ->
    Noted = lists:sort(barrel_p2p_rows:list(?MODULE)),
    [{Queue, Entry} || {{Queue, _Key}, {Timer, Entry}} <- Noted, is_process_alive(Timer)].

-spec init({barrel_p2p_queue:options(), barrel_p2p_cron_entry:entry()}) -> {ok, #state{}}.
init({#{queue := Queue, quorum := Quorum}, Entry}) ->
    Now = barrel_p2p_clock:now(millisecond),
    {ok, sleep(0, #state{queue = Queue, quorum = Quorum, entry = Entry, since = Now, phase = {waiting, Now}})}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(step, #state{queue = Queue, entry = #{key := Key} = Entry} = State) ->
    %% At each step, because a restart of the application empties the table.
    ok = barrel_p2p_rows:put(?MODULE, {Queue, Key}, {self(), Entry}),
    {noreply, step(barrel_p2p_clock:now(millisecond), State)};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% The clock was set back.
step(Now, #state{since = Since} = State) when Now < Since ->
    step(Now, State#state{since = Now, phase = {waiting, Now}});
step(Now, #state{phase = {waiting, Next}} = State) when Now < Next ->
    sleep(min(Next - Now, ?MAX_SLEEP_MS), State);
step(Now, #state{phase = {waiting, _}} = State) ->
    step(Now, State#state{phase = {offering, barrel_p2p_time:deadline(?WARN_MS)}});
step(Now, #state{entry = Entry, phase = {offering, _}} = State) ->
    case barrel_p2p_cron_entry:times(Entry, Now) of
        {ok, {Due, Next}} -> offer(Due, Next, Now, State);
        {error, Reason} -> retry(Reason, State)
    end.

offer(Due, Next, Now, #state{queue = Queue, entry = #{key := Key, payload := Payload}} = State) ->
    #state{since = Since, quorum = Quorum, entry = #{schedule := Expression, timezone := Zone}} = State,
    Offer = #{due => Due, next => Next, since => Since, payload => Payload, quorum => Quorum},
    case barrel_p2p_cron_owner:offer(Queue, Key, Offer#{schedule => {Expression, Zone}}) of
        ok -> sleep(0, State#state{since = Now, phase = {waiting, Next}});
        {error, Reason} -> retry(Reason, State)
    end.

retry(Reason, #state{queue = Queue, entry = #{key := Key}, phase = {offering, WarnAt}} = State) ->
    case barrel_p2p_time:time_left(WarnAt) of
        0 ->
            What = "a cron schedule is delayed, and this node keeps trying",
            Fields = #{
                queue => Queue,
                key => Key,
                reason => Reason,
                remedy => <<"run barrel_p2p doctor">>
            },
            ok = barrel_p2p_log:report(warning, What, Fields),
            sleep(?RETRY_MS, State#state{phase = {offering, infinity}});
        _ ->
            sleep(?RETRY_MS, State)
    end.

sleep(Ms, State) ->
    _ = barrel_p2p_routine:send_within(Ms, step),
    State.
