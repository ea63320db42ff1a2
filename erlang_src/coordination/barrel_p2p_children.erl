%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs the children of {@link barrel_p2p_singleton} and {@link barrel_p2p_shard_children}, in their process.
%%%
%%% A linked supervisor restarts a child that exits. The calling process must trap exits, and pass the messages that
%%% it does not know to {@link handle_info/2}.
-module(barrel_p2p_children).
-behaviour(supervisor).

%% API
-export([parse_options/1, new/1, supervisor/1, start/3, stop/2, list/1, handle_info/2, terminate/1]).
%% supervisor
-export([init/1]).

-export_type([children/0, spec/0]).

%% The keys have the meaning of those in a child specification.
-type spec() :: #{
    start := {module(), atom(), [term()]},
    restart := permanent | transient,
    shutdown := brutal_kill | timeout(),
    type := worker | supervisor
}.

-record(children, {
    supervisor :: pid(),
    spec :: spec(),
    %% the children whose name another node still holds, with the timer of the next attempt
    delayed = #{} :: #{Id :: term() => reference()}
}).

-opaque children() :: #children{}.

-define(RETRY_MS, 100).
%% The attempt that is logged, after about five seconds.
-define(LOGGED_ATTEMPT, 50).

%% @doc Takes the keys of {@type spec()} from a map or a keyword list, and returns the other options too.
-spec parse_options(term()) -> {ok, spec(), Others :: map()} | {error, {invalid_option, term()} | {missing_option, start}}.
parse_options(Options) when length(Options) >= 0 ->
    case [Option || Option <- Options, not (is_tuple(Option) andalso tuple_size(Option) =:= 2)] of
        [] -> parse_options(maps:from_list(Options));
        [Invalid | _] -> {error, {invalid_option, Invalid}}
    end;
parse_options(#{start := _} = Options) ->
    Keys = [start, restart, shutdown, type],
    Shutdown = maps:get(maps:get(type, Options, worker), #{supervisor => infinity}, 5000),
    Spec = maps:merge(#{restart => permanent, shutdown => Shutdown, type => worker}, maps:with(Keys, Options)),
    case [Option || Option <- maps:to_list(Spec), not is_option(Option)] of
        [] -> {ok, Spec, maps:without(Keys, Options)};
        [Invalid | _] -> {error, {invalid_option, Invalid}}
    end;
parse_options(Options) when is_map(Options) ->
    {error, {missing_option, start}};
parse_options(Options) ->
    {error, {invalid_option, Options}}.

is_option({start, {Module, Function, Arguments}}) when is_atom(Module), is_atom(Function), length(Arguments) >= 0 -> true;
is_option({restart, Restart}) -> Restart =:= permanent orelse Restart =:= transient;
is_option({shutdown, Ms}) when is_integer(Ms) -> Ms >= 0 andalso Ms < 1 bsl 32;
is_option({shutdown, Shutdown}) -> Shutdown =:= brutal_kill orelse Shutdown =:= infinity;
is_option({type, Type}) -> Type =:= worker orelse Type =:= supervisor;
is_option(_) -> false.

%% @doc Starts the supervisor, without children.
-spec new(spec()) -> children().
new(Spec) ->
    {ok, Supervisor} = supervisor:start_link(?MODULE, []),
    #children{supervisor = Supervisor, spec = Spec}.

%% @doc Returns the supervisor. If the calling process exits, it stops the children and exits too.
-spec supervisor(children()) -> pid().
supervisor(#children{supervisor = Supervisor}) ->
    Supervisor.

%% @doc Starts a child unless it runs. `Extra' is appended to the arguments of its start function.
%%
%% The name of the child's predecessor can still be registered for a moment. So the start is repeated while it returns
%% `already_started' with a process of another node.
-spec start(Id :: term(), Extra :: [term()], children()) -> {ok, children()} | {error, {child_failed, Reason :: term()}}.
start(Id, _Extra, #children{delayed = Delayed} = Children) when is_map_key(Id, Delayed) ->
    {ok, Children};
start(Id, Extra, #children{supervisor = Supervisor} = Children) ->
    case supervisor:get_childspec(Supervisor, Id) of
        {ok, _} -> {ok, Children};
        {error, not_found} -> attempt(Id, Extra, 1, Children)
    end.

attempt(Id, Extra, Number, #children{supervisor = Supervisor, spec = Spec, delayed = Delayed} = Children) ->
    #{start := {Module, Function, Arguments}} = Spec,
    case start_child(Supervisor, Spec#{id => Id, start := {Module, Function, Arguments ++ Extra}}) of
        {error, {already_started, Pid}} when node(Pid) =/= node() ->
            _ = Number =:= ?LOGGED_ATTEMPT andalso log_delay(Id, Pid),
            Timer = erlang:start_timer(?RETRY_MS, self(), {?MODULE, Id, Extra, Number + 1}),
            {ok, Children#children{delayed = Delayed#{Id => Timer}}};
        {error, Reason} ->
            {error, {child_failed, Reason}};
        ok ->
            {ok, Children}
    end.

%% A supervisor adds the child to the error of its start function. OTP 27 does not for `already_started'.
start_child(Supervisor, Spec) ->
    case supervisor:start_child(Supervisor, Spec) of
        {error, {already_started, Pid}} when is_pid(Pid) -> {error, {already_started, Pid}};
        {error, {Reason, _Child}} -> {error, Reason};
        {error, _} = Error -> Error;
        _ -> ok
    end.

log_delay(Id, Pid) ->
    barrel_p2p_log:report(warning, "a child cannot start, because a process of another node has its name", #{
        child => Id,
        peer => node(Pid),
        remedy => <<"stop that process; the start is repeated until the name is free">>
    }).

%% @doc Stops a child, and returns when it has exited.
-spec stop(Id :: term(), children()) -> children().
stop(Id, #children{supervisor = Supervisor, delayed = Delayed} = Children) ->
    _ = supervisor:terminate_child(Supervisor, Id),
    _ = supervisor:delete_child(Supervisor, Id),
    Children#children{delayed = maps:remove(Id, Delayed)}.

%% @doc Returns the running children, sorted.
-spec list(children()) -> [{Id :: term(), pid()}].
list(#children{supervisor = Supervisor}) ->
    lists:sort([{Id, Pid} || {Id, Pid, _, _} <- supervisor:which_children(Supervisor), is_pid(Pid)]).

%% @doc Handles the timers and the exit of the supervisor, and ignores other messages. After an error the caller must exit.
-spec handle_info(term(), children()) -> {ok, children()} | {error, {child_failed, Reason :: term()}}.
handle_info({timeout, Timer, {?MODULE, Id, Extra, Number}}, #children{delayed = Delayed} = Children) when map_get(Id, Delayed) =:= Timer ->
    attempt(Id, Extra, Number, Children#children{delayed = maps:remove(Id, Delayed)});
handle_info({'EXIT', Supervisor, _Reason}, #children{supervisor = Supervisor}) ->
    {error, {child_failed, reached_max_restart_intensity}};
handle_info(_Message, Children) ->
    {ok, Children}.

%% @doc Stops all children and the supervisor.
-spec terminate(children()) -> ok.
terminate(#children{supervisor = Supervisor}) ->
    Monitor = erlang:monitor(process, Supervisor),
    true = exit(Supervisor, shutdown),
    receive
        {'DOWN', Monitor, process, _, _} -> ok
    end.

%% @private
-spec init([]) -> {ok, {supervisor:sup_flags(), []}}.
init([]) ->
    {ok, {#{strategy => one_for_one, intensity => 3, period => 5}, []}}.
