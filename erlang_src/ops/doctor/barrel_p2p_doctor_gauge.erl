%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that caches the counts of this node's own findings, for the metrics. It checks the
%%% node only when they are read, and asks no other node.
-module(barrel_p2p_doctor_gauge).
-behaviour(gen_server).

%% API
-export([start_link/0, read/0]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

%% The labels are the subject, the level and the id.
-type samples() :: [{[atom()], pos_integer()}].

-record(state, {
    samples = [] :: samples(),
    check :: {due, barrel_p2p_time:deadline()} | {running, pid(), gen_server:from()}
}).

-define(CACHE_MS, 10000).
%% A check awaits the end of an election. The scrape that has started it then gets the former counts.
-define(WAIT_MS, 1000).

-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Counts the causes, each with the most severe level of its consequences. Without the
%% application there are none.
-spec read() -> samples().
read() ->
    _ = request(refresh),
    case request(read) of
        {reply, Samples} -> Samples;
        _NotRunning -> []
    end.

request(Request) ->
    gen_server:receive_response(gen_server:send_request(?MODULE, Request), ?WAIT_MS).

-spec init([]) -> {ok, #state{}}.
init([]) ->
    _ = process_flag(trap_exit, true),
    {ok, #state{check = {due, barrel_p2p_time:now_ms()}}}.

-spec handle_call(read | refresh, gen_server:from(), #state{}) ->
    {reply, samples() | ok, #state{}} | {noreply, #state{}}.
handle_call(read, _From, #state{samples = Samples} = State) ->
    {reply, Samples, State};
handle_call(refresh, From, #state{check = {due, At}} = State) ->
    case barrel_p2p_time:time_left(At) of
        0 -> start_check(From, State);
        _ -> {reply, ok, State}
    end;
handle_call(refresh, _From, State) ->
    {reply, ok, State}.

-spec handle_cast({samples, samples()}, #state{}) -> {noreply, #state{}}.
handle_cast({samples, Samples}, State) ->
    {noreply, State#state{samples = Samples}}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({'EXIT', Pid, _Reason}, #state{check = {running, Pid, From}} = State) ->
    ok = gen_server:reply(From, ok),
    {noreply, State#state{check = {due, barrel_p2p_time:deadline(?CACHE_MS)}}};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

start_check(From, State) ->
    Server = self(),
    Check = fun() -> gen_server:cast(Server, {samples, count(barrel_p2p_doctor:local_incidents())}) end,
    case barrel_p2p_spawn:if_possible(fun() -> spawn_link(Check) end) of
        {ok, Pid} -> {noreply, State#state{check = {running, Pid, From}}};
        {error, system_limit} -> {reply, ok, State}
    end.

count(Incidents) ->
    ToLabels = fun(#{cause := #{subject := Subject, id := Id}, level := Level}) -> [Subject, Level, Id] end,
    ByLabels = maps:groups_from_list(ToLabels, Incidents),
    lists:sort([{Labels, length(Group)} || {Labels, Group} <- maps:to_list(ByLabels)]).
