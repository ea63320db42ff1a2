%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps state by key in processes that are spread over the cluster.
%%%
%%% A ring divides the keys into partitions, and runs one child for each partition. Write the child
%%% as a `gen_server':
%%%
%%% ```
%%% -module(scores).
%%% -behaviour(gen_server).
%%% -export([start_link/1, init/1, handle_call/3, handle_cast/2, terminate/2]).
%%%
%%% start_link(_Partition) -> gen_server:start_link(?MODULE, [], []).
%%%
%%% init([]) ->
%%%     process_flag(trap_exit, true),
%%%     {ok, maps:get(state, barrel_p2p:take_over(), #{})}.
%%%
%%% handle_call({add, Player, Points}, _From, Scores) ->
%%%     Score = maps:get(Player, Scores, 0) + Points,
%%%     {reply, Score, Scores#{Player => Score}}.
%%%
%%% handle_cast(_Message, Scores) -> {noreply, Scores}.
%%% terminate(_Reason, Scores) -> barrel_p2p:hand_over(Scores).
%%% '''
%%%
%%% Add a named ring to a supervisor on each node that may run children. Call a key from any node:
%%%
%%% ```
%%% Options = #{ring => scores, start => {scores, start_link, []}, start_timeout => 10000},
%%% {ok, _} = supervisor:start_child(MySupervisor, barrel_p2p_shard_children:child_spec(Options)),
%%% 3 = barrel_p2p_shard_children:call(scores, ada, {add, ada, 3}, 15000).
%%% '''
%%%
%%% When a node joins or drains, some partitions move. The next child starts when the previous one
%%% has stopped, and gets the state that it handed over. {@link call/4} waits meanwhile.
%%%
%%% The state is in memory, so it is lost if its node is killed. See
%%% <a href="concepts-placement.md">docs/concepts/placement.md</a> and
%%% <a href="concepts-children.md">docs/concepts/children.md</a>.
-module(barrel_p2p_shard_children).
-behaviour(gen_server).

%% API
-export([child_spec/1, start_link/1, which_children/1, call/4, discard_state/2]).
%% Internal
-export([find_target/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-export_type([options/0]).

-type partition() :: barrel_p2p_shard:partition().

-type options() ::
    #{
        start := {module(), Function :: atom(), Arguments :: [term()]},
        ring => term(),
        partitions => 1..8192,
        restart => permanent | transient,
        shutdown => brutal_kill | timeout(),
        type => worker | supervisor,
        backoff => {MinMs :: pos_integer(), MaxMs :: pos_integer()},
        on_failure => retry | exit,
        start_timeout => timeout(),
        prepare_move => fun((Child :: pid()) -> ok),
        cooperative => true
    }
    | [{atom(), term()}].
%% `ring' names the ring. A named ring has 256 `partitions' by default. `start' starts and links a
%% child, and gets the partition as a further, last argument.
%% <a href="concepts-children.md">docs/concepts/children.md</a> describes the other options.
%% `prepare_move' and `cooperative' are not for applications.

-type ring() :: default | {named, Name :: term(), Size :: pos_integer()}.

-record(state, {
    ring :: ring(),
    spec :: barrel_p2p_child_options:spec(),
    %% `undefined' while the application is not running
    children :: barrel_p2p_children:children() | undefined,
    declined :: barrel_p2p_child_declined:declined() | undefined,
    assigned = #{} :: #{partition() => []},
    %% on the default ring: the releases that are confirmed when the child has stopped
    owed = #{} :: #{partition() => pos_integer()},
    %% the callers of `which_children/1', by their timers
    asking = #{} :: #{reference() => gen_server:from()}
}).

-define(PARTITIONS, 256).
-define(STARTING_MS, 5000).
-define(DECLINE_MS, 1000).
%% How often a stopped application is looked for.
-define(ATTACH_MS, 500).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns a child specification. Elixir's supervisors call this for `{:barrel_p2p_shard_children, options}'.
-spec child_spec(options()) -> supervisor:child_spec().
child_spec(Options) ->
    Id =
        case barrel_p2p_child_options:parse(Options) of
            {ok, _, #{ring := Name}} when Name =/= default -> [ring, Name];
            {ok, #{start := Start}, _} -> [Start];
            {error, _} -> []
        end,
    %% the shutdown time of the children applies
    #{id => list_to_tuple([?MODULE | Id]), start => {?MODULE, start_link, [Options]}, shutdown => infinity}.

%% @doc Starts the process. With `ring' this node is a member of that ring until the process stops. `already_started':
%% another process of this node runs the ring.
-spec start_link(options()) ->
    {ok, pid()} | {error, {invalid_option, term()} | {missing_option, start} | {already_started, pid()} | not_started | term()}.
start_link(Options) ->
    case barrel_p2p_child_options:parse(Options) of
        {ok, Spec, Others} ->
            case {parse_ring(Others), barrel_p2p_child_slots:exists()} of
                {{error, _} = Error, _} -> Error;
                {_, false} -> {error, not_started};
                {{ok, Ring}, true} -> gen_server:start_link(?MODULE, {Ring, Spec}, [])
            end;
        {error, _} = Error ->
            Error
    end.

parse_ring(Options) ->
    Name = maps:get(ring, Options, default),
    IsValid = fun
        ({ring, _}) -> barrel_p2p_rings:is_name(Name);
        %% the size of the default ring is the setting `ring_size'
        ({partitions, Size}) -> Name =/= default andalso is_integer(Size) andalso Size > 0 andalso Size =< 8192
    end,
    Subject = {"barrel_p2p_shard_children:start_link", [ring, partitions]},
    case barrel_p2p_child_options:check_others(Subject, IsValid, Options) of
        {error, _} = Error -> Error;
        ok when Name =:= default -> {ok, default};
        ok -> {ok, {named, Name, maps:get(partitions, Options, ?PARTITIONS)}}
    end.

%% @doc Returns the running children of this node, by partition. Waits up to five seconds for those that start or stop.
-spec which_children(pid()) -> [{partition(), pid()}].
which_children(Pid) ->
    gen_server:call(Pid, which_children, infinity).

%% @doc Makes a `gen_server' call to the child of a key's partition, on any node. The default ring is `default'.
%%
%% The call waits while the child moves or starts, and the request runs at most once. Exits as `gen_server:call/3' does.
-spec call(Ring :: term(), Key :: term(), Request :: term(), timeout()) -> Reply :: term().
call(Ring, Key, Request, Timeout) ->
    barrel_p2p_child_call:call(fun() -> find_target(Ring, Key) end, Request, Timeout, {?MODULE, call, [Ring, Key, Request, Timeout]}).

%% @private Returns the slot of a key.
-spec find_target(Ring :: term(), Key :: term()) -> {barrel_p2p_child_slots:set(), partition()} | undefined.
find_target(default, Key) ->
    Size = barrel_p2p_shard:established_size(),
    {barrel_p2p_gate:resolve({default, any, Size}), erlang:phash2(Key, Size)};
find_target(Ring, Key) ->
    case barrel_p2p_rings:find(Ring) of
        {ok, Size, _} -> {{ring, Ring, Size}, erlang:phash2(Key, Size)};
        error -> undefined
    end.

%% @doc Drops the state that any node keeps for a partition, so that its next child starts without one.
%% A child that keeps failing is restarted for that. A healthy child keeps its state, unless it is moving.
%%
%% `not_discarded' lists the nodes that did not answer, or do not have this function.
-spec discard_state(Ring :: term(), partition() | all) -> ok | {error, not_started | {not_discarded, [node(), ...]}}.
discard_state(Ring, Partition) when Partition =:= all; is_integer(Partition), Partition >= 0 ->
    barrel_p2p_child_kept_state:discard({ring, Ring}, Partition).

%%%===================================================================
%%% gen_server
%%%===================================================================

%% @private
-spec init({ring(), barrel_p2p_child_options:spec()}) -> {ok, #state{}} | {stop, term()}.
init({Ring, Spec}) ->
    _ = process_flag(trap_exit, true),
    case attach(#state{ring = Ring, spec = Spec}) of
        {ok, _} = Attached -> Attached;
        {error, Reason} -> {stop, Reason}
    end.

%% @private
-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call(which_children, _From, #state{children = undefined} = State) ->
    {reply, [], State};
handle_call(which_children, From, #state{asking = Asking} = State) ->
    {noreply, answer(State#state{asking = Asking#{erlang:start_timer(?STARTING_MS, self(), answer) => From}})};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

%% @private
-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% @private
-spec handle_info(term(), #state{}) -> {noreply, #state{}} | {stop, term(), #state{}}.
handle_info(attach, #state{children = undefined} = State) ->
    case attach(State) of
        {ok, Attached} -> {noreply, Attached};
        {error, _} -> _ = erlang:send_after(?ATTACH_MS, self(), attach), {noreply, State}
    end;
handle_info(_Message, #state{children = undefined} = State) ->
    {noreply, State};
handle_info({barrel_p2p_rings, Partitions}, #state{assigned = Assigned} = State) ->
    Released = lists:foldl(fun release/2, State, maps:keys(maps:without(Partitions, Assigned))),
    {noreply, lists:foldl(fun acquire/2, Released, Partitions)};
handle_info({barrel_p2p_child_declined, Message}, #state{declined = Declined} = State) ->
    {noreply, State#state{declined = barrel_p2p_child_declined:handle_info(Message, Declined)}};
handle_info({barrel_p2p_shard, {acquired, Partition}}, State) ->
    {noreply, acquire(Partition, confirm(Partition, State))};
handle_info({barrel_p2p_shard, {released, Partition}}, #state{owed = Owed, children = Children} = State) ->
    Released = release(Partition, State#state{owed = maps:update_with(Partition, fun(Count) -> Count + 1 end, 1, Owed)}),
    case barrel_p2p_children:has_runner(Partition, Children) of
        true -> {noreply, Released};
        false -> {noreply, confirm(Partition, Released)}
    end;
handle_info({library_down, _Monitor, process, _, Reason}, #state{spec = #{on_failure := exit}} = State) ->
    {stop, {shutdown, {placement_ended, Reason}}, State};
handle_info({library_down, _Monitor, process, _, _Reason}, #state{ring = Ring, spec = Spec, children = Children, asking = Asking}) ->
    ok = barrel_p2p_children:terminate(Children),
    maps:foreach(fun(_, From) -> gen_server:reply(From, []) end, Asking),
    handle_info(attach, #state{ring = Ring, spec = Spec});
handle_info({timeout, Timer, answer}, #state{asking = Asking, children = Children} = State) ->
    _ = [gen_server:reply(From, barrel_p2p_children:list(Children)) || #{Timer := From} <- [Asking]],
    {noreply, State#state{asking = maps:remove(Timer, Asking)}};
handle_info(Message, #state{children = Before} = State) ->
    {Event, Children} = barrel_p2p_children:handle_info(Message, Before),
    handle_event(Event, State#state{children = Children}).

%% @private
-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{children = undefined}) ->
    ok;
terminate(_Reason, #state{ring = Ring, children = Children}) ->
    _ = [barrel_p2p_rings:withdraw(Name) || {named, Name, _} <- [Ring]],
    barrel_p2p_children:terminate(Children).

handle_event({child_failed, _} = Reason, State) ->
    {stop, Reason, State};
handle_event({stopped, Partition}, State) ->
    {noreply, answer(confirm(Partition, State))};
%% The start has timed out. The delay lets the ring give the partition to another node before the next one hangs.
handle_event({exited, Partition, {shutdown, {failing, Failures, _}}}, #state{spec = #{backoff := Backoff}} = State) ->
    Args = #{failures => Failures, delay_ms => max(?DECLINE_MS, barrel_p2p_backoff:delay(Failures, Backoff))},
    Children = barrel_p2p_children:start(Partition, Args, State#state.children),
    handle_event({failing, Partition, Failures}, State#state{children = Children});
%% The partition is still assigned to this node, so a new runner waits for its tenure.
handle_event({exited, Partition, _Reason}, State) ->
    {noreply, acquire(Partition, State)};
handle_event({failing, Partition, Failures}, #state{declined = Declined} = State) ->
    {noreply, State#state{declined = barrel_p2p_child_declined:add(Partition, Failures, Declined)}};
handle_event({recovered, Partition}, #state{declined = Declined} = State) ->
    {noreply, State#state{declined = barrel_p2p_child_declined:handle_start(Partition, Declined)}};
handle_event(_Other, State) ->
    {noreply, answer(State)}.

%%%===================================================================
%%% The ring
%%%===================================================================

attach(#state{ring = Ring, spec = #{on_failure := OnFailure} = Spec} = State) ->
    case enter(Ring, Spec) of
        {ok, Set} ->
            _ = erlang:monitor(process, find_library(OnFailure), [{tag, library_down}]),
            {ok, State#state{children = barrel_p2p_children:new(Set, Spec), declined = barrel_p2p_child_declined:new(Set, Spec)}};
        {error, _} = Error ->
            Error
    end.

find_library(exit) -> barrel_p2p_ring_default;
find_library(_OnFailure) -> barrel_p2p_vm:supervisor().

enter({named, Name, Size}, _Spec) ->
    case barrel_p2p_rings:enter(Name, Size) of
        ok -> {ok, {ring, Name, Size}};
        {error, _} = Error -> Error
    end;
enter(default, #{start := Start} = Spec) ->
    try barrel_p2p_ring_default:subscribe(self(), {children, barrel_p2p_child_options:stop_ms(Spec)}) of
        ok ->
            Tag = choose_tag(Start, 0),
            _ = barrel_p2p_child_slots:register_default(calls, #{tag => Tag}),
            {ok, {default, Tag, barrel_p2p_shard:size()}}
    catch
        exit:{_, {gen_server, call, _}} -> {error, not_started}
    end.

%% Several specifications can share the default ring. Their arguments may differ between nodes, and their order does not.
choose_tag({Module, Function, _} = Start, Number) ->
    case barrel_p2p_child_slots:register_default({Module, Function, Number}, #{}) of
        {error, {already_started, _}} -> choose_tag(Start, Number + 1);
        _ -> {Module, Function, Number}
    end.

acquire(Partition, #state{assigned = Assigned, children = Children, declined = Declined} = State) ->
    Args = #{failures => barrel_p2p_child_declined:failures(Partition, Declined)},
    State#state{assigned = Assigned#{Partition => []}, children = barrel_p2p_children:start(Partition, Args, Children)}.

release(Partition, #state{assigned = Assigned, children = Children} = State) ->
    State#state{assigned = maps:remove(Partition, Assigned), children = barrel_p2p_children:move(Partition, leave, Children)}.

confirm(Partition, #state{owed = Owed} = State) ->
    _ = [barrel_p2p_ring_default:confirm(Partition) || _ <- lists:seq(1, maps:get(Partition, Owed, 0))],
    State#state{owed = maps:remove(Partition, Owed)}.

answer(#state{asking = Asking, children = Children} = State) ->
    case Asking =:= #{} orelse barrel_p2p_children:is_starting(Children) of
        true ->
            State;
        false ->
            maps:foreach(fun(_, From) -> gen_server:reply(From, barrel_p2p_children:list(Children)) end, Asking),
            State#state{asking = #{}}
    end.
