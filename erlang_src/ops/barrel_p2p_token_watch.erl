%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Watches this node's token. Runs only on a node that has one.
%%%
%%% It has the lifecycle follow the token, and runs {@link barrel_p2p_expiry_watch}.
%%% During a move to tokens it opens the channel that readiness waits for.
%%% It also logs the findings that no failure announces: an expiry that comes near, a
%%% migration that is not finished, a revocation that a restart would lose, and data of another cluster.
-module(barrel_p2p_token_watch).
-behaviour(gen_server).

%% API
-export([start_link/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-record(state, {
    %% when each finding that still holds was logged, in monotonic milliseconds
    logged = #{} :: #{{Id :: atom(), Details :: map()} => integer()},
    clocks = barrel_p2p_expiry_watch:new() :: barrel_p2p_expiry_watch:clocks()
}).

-type state() :: #state{}.

-define(LOGGED, [
    token_expiring, accept_without_token, revocation_in_memory,
    data_of_other_authority, cluster_not_stored, clusters_merged
]).
-define(CHECK_MS, 1000).
-define(REPORT_MS, 60000).
%% Logs are rotated, so a finding is repeated daily.
-define(REPEAT_MS, 86400000).

-spec start_link() -> {ok, pid()} | ignore | {error, term()}.
start_link() ->
    case barrel_p2p_token:is_configured() of
        true -> gen_server:start_link({local, ?MODULE}, ?MODULE, [], []);
        false -> ignore
    end.

-spec init([]) -> {ok, state()}.
init([]) ->
    _ = [self() ! Step || Step <- [check, report]],
    {ok, #state{}}.

-spec handle_call(term(), gen_server:from(), state()) -> {reply, {error, unknown_call}, state()}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast({barrel_p2p_expiry_watch, Message}, #state{clocks = Clocks} = State) ->
    {noreply, State#state{clocks = barrel_p2p_expiry_watch:handle_message(Message, Clocks)}};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info(check, State) ->
    %% a token expires at a full second
    _ = erlang:send_after(?CHECK_MS - os:system_time(millisecond) rem ?CHECK_MS, self(), check),
    Clocks = barrel_p2p_expiry_watch:check(State#state.clocks),
    ok = maybe_end_refusal(),
    ok = maybe_try_cookie(),
    {noreply, State#state{clocks = Clocks}};
handle_info(report, #state{logged = Before} = State) ->
    _ = erlang:send_after(?REPORT_MS, self(), report),
    Findings =
        barrel_p2p_doctor_token:findings(barrel_p2p_doctor_token:facts()) ++
            barrel_p2p_doctor_cluster:findings(barrel_p2p_doctor_cluster:facts()),
    Logged = [report(Finding, Before) || #{id := Id} = Finding <- Findings, lists:member(Id, ?LOGGED)],
    {noreply, State#state{logged = maps:from_list(Logged)}};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

maybe_end_refusal() ->
    KnowsMembers = barrel_p2p_directory:size() > 0 orelse not barrel_p2p_voters:is_alone(),
    case barrel_p2p_lifecycle:is_refused() andalso not KnowsMembers of
        true -> barrel_p2p_gossip:end_refusal();
        false -> ok
    end.

maybe_try_cookie() ->
    case barrel_p2p_lifecycle:was_ready(cookie) of
        true -> ok;
        false -> try_cookie(barrel_p2p_token:members_without_token())
    end.

%% The token has replaced the cookie. A link that proves `cluster_secret' does not show whether these members have it.
try_cookie([]) ->
    ok;
try_cookie(Nodes) ->
    Node = lists:nth(rand:uniform(length(Nodes)), Nodes),
    _ = barrel_p2p_spawn:unlinked(fun() -> note_cookie(net_kernel:connect_node(Node)) end),
    ok.

note_cookie(Connected) when Connected =/= true ->
    ok;
note_cookie(true) ->
    try
        barrel_p2p_lifecycle:report({ready, cookie})
    catch
        %% the application has stopped
        error:badarg -> ok
    end.

report(#{id := Id, level := Level, what := What, remedy := Remedy, details := Details}, Logged) ->
    {Key, Now} = {{Id, Details}, barrel_p2p_time:now_ms()},
    case Logged of
        #{Key := At} when Now - At < ?REPEAT_MS ->
            {Key, At};
        _ ->
            barrel_p2p_log:report(Level, What, #{finding => Id, remedy => Remedy}),
            {Key, Now}
    end.
