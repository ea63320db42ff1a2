%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Maintains the files by which this node is found: its endpoint files and the admin socket.
%%%
%%% They are in temporary directories, which may be cleaned or removed at logout. This server checks them every 30
%%% seconds and recreates missing ones. It also serializes all changes of endpoint files. While it is not running, as
%%% during the boot, the caller makes the change itself.
%%%
%%% After each check the {@link barrel_p2p_listeners} get `look', and check their own files.
-module(barrel_p2p_publisher).
-behaviour(gen_server).

%% API
-export([start_link/0, run/1, renew/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-define(PERIOD_MS, 30000).

-record(state, {
    %% Errors of the previous check, which are already logged.
    errors = [] :: [barrel_p2p_discovery_file:renewal()],
    timer :: reference()
}).

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Runs a function that changes endpoint files, serialized with all others. Exceptions are re-raised in the caller.
-spec run(fun(() -> Result)) -> Result.
run(Fun) ->
    try gen_server:call(?MODULE, {run, Fun}, infinity) of
        {ok, Result} -> Result;
        {Class, Reason, Stack} -> erlang:raise(Class, Reason, Stack)
    catch
        %% The server is not running.
        exit:{_, {gen_server, call, _}} -> Fun()
    end.

%% @doc Checks the endpoint files now and rewrites missing ones.
-spec renew() -> [barrel_p2p_discovery_file:renewal()].
renew() ->
    run(fun barrel_p2p_discovery_file:renew/0).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    {ok, #state{timer = schedule_check()}}.

-spec handle_call({run, fun(() -> term())}, gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call({run, Fun}, _From, State) ->
    Answer =
        try
            {ok, Fun()}
        catch
            Class:Reason:Stack -> {Class, Reason, Stack}
        end,
    {reply, Answer, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(look, #state{errors = Known, timer = Timer} = State) ->
    _ = erlang:cancel_timer(Timer),
    Renewals = barrel_p2p_discovery_file:renew(),
    IsPublished = lists:any(fun({_, {Outcome, _}}) -> Outcome =:= ok end, Renewals),
    lists:foreach(fun(Renewal) -> report(Renewal, IsPublished) end, Renewals -- Known),
    ok = barrel_p2p_listeners:send(?MODULE, look),
    {noreply, State#state{errors = [Renewal || {_, {error, _}} = Renewal <- Renewals], timer = schedule_check()}};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

schedule_check() ->
    barrel_p2p_routine:send_within(?PERIOD_MS, look).

%% A write failure is minor as long as another file publishes this node.
report({File, {ok, restored}}, _IsPublished) ->
    barrel_p2p_log:report(notice, "the endpoint file of this node was gone or changed, and is written again", #{
        file => File, remedy => <<"exclude its directory from what removes old files">>
    });
report({File, {error, duplicate_name}}, _IsPublished) ->
    barrel_p2p_log:report(error, "another node has taken the name of this node on this machine", #{
        file => File, remedy => <<"stop one of the two and start it with another name">>
    });
report({File, {error, Reason}}, IsPublished) ->
    Level =
        case IsPublished orelse barrel_p2p_discovery_file:is_read_only(Reason) of
            true -> info;
            false -> warning
        end,
    barrel_p2p_log:report(Level, "the endpoint file of this node cannot be written", #{file => File, reason => Reason});
report({_File, {ok, _}}, _IsPublished) ->
    ok.
