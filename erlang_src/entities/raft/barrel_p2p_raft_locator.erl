%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds the leader of a Raft group for the requests of this node.
%%%
%%% All callers share one survey at a time. Requests go only to a leader that a majority has confirmed,
%%% because `ra' queues those for any other server without a limit.
-module(barrel_p2p_raft_locator).
-behaviour(gen_server).

%% API
-export([start_link/1, locate/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([route/0]).

-type route() :: {Leader :: barrel_p2p_raft_disk:id(), Term :: pos_integer()}.

-record(state, {
    name :: barrel_p2p_raft:name(),
    %% a survey runs while there are any
    callers = [] :: [gen_server:from()],
    surveyed_at :: integer(),
    failing_since :: integer() | undefined
}).

-define(PAUSE_MS, 50).
%% Without a request for this long, the group may have worked meanwhile.
-define(FORGET_MS, 10000).

%% @doc Runs in the supervisor of the group.
-spec start_link(barrel_p2p_raft:name()) -> gen_server:start_ret().
start_link(Name) ->
    gen_server:start_link(?MODULE, Name, []).

%% @doc Waits for the next survey. An error says for how long the group has been unavailable.
-spec locate(barrel_p2p_raft:name(), timeout()) ->
    {ok, route()} | {error, barrel_p2p_raft:reason(), Ms :: non_neg_integer()} | timeout.
locate(Name, Timeout) ->
    try
        gen_server:call(barrel_p2p_raft_local:get(Name, locator), locate, Timeout)
    catch
        exit:{timeout, _} -> timeout;
        exit:_ -> {error, {not_started, Name}, 0}
    end.

-spec init(barrel_p2p_raft:name()) -> {ok, #state{}}.
init(Name) ->
    ok = barrel_p2p_raft_local:put(Name, locator, self()),
    {ok, #state{name = Name, surveyed_at = barrel_p2p_time:now_ms() - ?PAUSE_MS}}.

-spec handle_call(term(), gen_server:from(), #state{}) ->
    {noreply, #state{}} | {reply, {error, unknown_call}, #state{}}.
handle_call(locate, From, #state{callers = [], surveyed_at = Last} = State) ->
    _ = erlang:send_after(barrel_p2p_time:time_left(Last + ?PAUSE_MS), self(), survey),
    {noreply, State#state{callers = [From]}};
handle_call(locate, From, #state{callers = Callers} = State) ->
    {noreply, State#state{callers = [From | Callers]}};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(survey, #state{name = Name} = State) ->
    Locator = self(),
    _ = barrel_p2p_spawn:linked(fun() -> Locator ! {surveyed, find_route(Name)} end),
    {noreply, State};
handle_info({surveyed, {ok, Group, Route}}, #state{name = Name} = State) ->
    ok = barrel_p2p_raft_local:put(Name, route, {Group, Route}),
    case barrel_p2p_raft_local:route(Name) of
        %% this node has learned of a successor during the survey
        undefined -> handle_info(survey, State);
        _Current -> {noreply, reply({ok, Route}, State#state{failing_since = undefined})}
    end;
handle_info({surveyed, {error, Reason}}, #state{name = Name} = State) ->
    ok = barrel_p2p_raft_local:put(Name, route, undefined),
    Now = barrel_p2p_time:now_ms(),
    Since = find_start_of_outage(Now, State),
    {noreply, reply({error, Reason, Now - Since}, State#state{failing_since = Since})};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

find_route(Name) ->
    case {barrel_p2p_raft_survey:run(Name, leader), barrel_p2p_mode:is_task()} of
        {#{group := Group, leader := {_, _} = Leader, log := #{term := Term}}, _} -> {ok, Group, {Leader, Term}};
        {_View, true} -> {error, unnamed};
        {View, false} -> barrel_p2p_raft_view:status(View)
    end.

find_start_of_outage(Now, #state{failing_since = undefined}) -> Now;
find_start_of_outage(Now, #state{surveyed_at = Last}) when Now - Last > ?FORGET_MS -> Now;
find_start_of_outage(_Now, #state{failing_since = Since}) -> Since.

reply(Result, #state{callers = Callers} = State) ->
    lists:foreach(fun(From) -> gen_server:reply(From, Result) end, lists:reverse(Callers)),
    State#state{callers = [], surveyed_at = barrel_p2p_time:now_ms()}.
