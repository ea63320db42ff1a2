%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that drives {@link barrel_p2p_majority_machine}. It waits for the disk.
%%%
%%% It runs while this node follows the rules of the previous release, with any value of `min_members',
%%% so that every node can sponsor others.
-module(barrel_p2p_previous_start).
-behaviour(gen_server).

%% The terms of this folder:
%% - memory: what a disk stores for the next start: its own id, and the ids of the disks that the
%%   voters had when its node last worked.
%% - announcement: what a node publishes about its start and its disk.
%% - successor of a disk: a voter that is known to have newer data.
%% - sponsor: a working voter that confirms the disk of a starting node.
%% - consent: a waiting voter's agreement that certain disks are enough for a start.
%% - founder: the first node of a new cluster.

%% API
-export([force/0, absent/0, remove/1]).
%% Internal
-export([start_link/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-record(state, {
    %% `undefined' until the file is read
    machine :: barrel_p2p_majority_machine:machine() | undefined,
    %% the memory whose write has failed
    unwritten :: barrel_p2p_majority_memory:memory() | undefined,
    %% loads or fetches the maps
    task :: pid() | undefined,
    timer :: {At :: integer(), reference()} | undefined
}).

%% No event reports a round of DNS, moved data, or a member without an entry.
-define(WAITING_MS, 250).
%% While voters are absent, or the disk fails.
-define(WORKING_MS, 5000).
-define(CALL_MS, 5000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Lets this node begin with the data that it can reach.
-spec force() -> ok | {error, busy}.
force() ->
    call(force, {error, busy}).

%% @doc Returns the voters that this working node does not reach, and whether a restart of all nodes
%% would wait for them.
-spec absent() -> {awaited | spare, [barrel_p2p_majority_memory:name()]}.
absent() ->
    call(absent, {spare, []}).

%% @doc Reports that a member has left, or is forgotten.
-spec remove(barrel_p2p_majority_memory:name()) -> ok.
remove(Name) ->
    gen_server:cast(?MODULE, {gone, Name}).

%% @private
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

call(Request, Default) ->
    try
        gen_server:call(?MODULE, Request, ?CALL_MS)
    catch
        exit:{_, {gen_server, call, _}} -> Default
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

%% Exits are trapped also so that a stop follows the `refresh' that stores the successors.
-spec init([]) -> {ok, #state{}}.
init([]) ->
    _ = process_flag(trap_exit, true),
    ok = barrel_p2p_coordination:add_server(?MODULE),
    ok = barrel_p2p_listeners:add(barrel_p2p_map_sup, ?MODULE),
    ok = barrel_p2p_listeners:add(barrel_p2p_map_unfetched, ?MODULE),
    {ok, check_within(0, #state{})}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call(force, _From, #state{machine = undefined} = State) ->
    {reply, {error, busy}, State};
handle_call(force, _From, State) ->
    {reply, ok, handle_event(force, State)};
handle_call(absent, _From, #state{machine = undefined} = State) ->
    {reply, {spare, []}, State};
handle_call(absent, _From, #state{machine = Machine} = State) ->
    View = barrel_p2p_majority_view:read(),
    Names = barrel_p2p_majority_machine:absent(View, Machine),
    case Names =:= [] orelse barrel_p2p_majority_machine:has_majority(View, Machine) of
        true -> {reply, {spare, Names}, State};
        false -> {reply, {awaited, Names}, State}
    end;
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Change, State) when Change =:= refresh; Change =:= disk_changed ->
    {noreply, handle_event(check, State)};
%% A check reads all members, so a large cluster collects its changes.
handle_cast(roster_changed, State) ->
    {noreply, check_within(2 * barrel_p2p_directory:size(), State)};
handle_cast({gone, _Name} = Event, State) ->
    {noreply, handle_event(Event, State)};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}} | {stop, term(), #state{}}.
handle_info({timeout, Timer, check}, #state{timer = {_, Timer}} = State) ->
    {noreply, handle_event(check, retry_write(State#state{timer = undefined}))};
handle_info({task_ended, Task, Event}, #state{task = Task} = State) ->
    {noreply, handle_event(Event, State#state{task = undefined})};
handle_info({'EXIT', Task, Reason}, #state{task = Task} = State) ->
    {stop, Reason, State};
handle_info({task_ended, _CancelledTask, _Event}, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Driving the machine
%%%===================================================================

handle_event(Event, #state{machine = undefined} = State) ->
    case {barrel_p2p_majority_file:read(), barrel_p2p_map_internal:dir()} of
        {{ok, Memory}, _} -> handle_event(Event, State#state{machine = barrel_p2p_majority_machine:new(Memory)});
        %% `refresh' follows when the node becomes a member
        {not_yet, undefined} -> State;
        {not_yet, _Dir} -> check_within(?WAITING_MS, State)
    end;
handle_event(Event, #state{machine = Before} = State) ->
    {Now, View} = {barrel_p2p_time:now_ms(), barrel_p2p_majority_view:read()},
    {Effects, Machine} = barrel_p2p_majority_machine:handle_event(Now, Event, View, Before),
    Next = lists:foldl(fun perform/2, State#state{machine = Machine}, Effects),
    IsSettled = Next#state.unwritten =:= undefined andalso barrel_p2p_majority_machine:absent(View, Machine) =:= [],
    case View of
        #{status := {waiting, _, _}} -> check_within(?WAITING_MS, Next);
        #{} when IsSettled -> cancel_task(Next);
        #{} -> check_within(?WORKING_MS, cancel_task(Next))
    end.

perform({store, Memory}, State) ->
    write(Memory, State);
perform({report, Round, Status}, State) ->
    ok = barrel_p2p_lifecycle:report({majority, Round, Status}),
    State;
perform({announce, Announcement}, State) ->
    ok = barrel_p2p_previous_roster:announce(Announcement),
    State;
perform(load, State) ->
    start_task(fun load_maps/0, State);
perform({fetch, Plan}, State) ->
    start_task(fun() -> fetch_maps(Plan) end, State).

%% A failing disk must not keep this node or others from starting.
write(Memory, #state{unwritten = Earlier} = State) ->
    case barrel_p2p_majority_file:write(Memory) of
        ok ->
            State#state{unwritten = undefined};
        %% the gossip node creates the directory, and reports if it cannot
        {error, Reason} when Reason =:= enoent; Earlier =/= undefined ->
            State#state{unwritten = Memory};
        {error, Reason} ->
            ok = barrel_p2p_voter_disk:report_failure(Reason),
            State#state{unwritten = Memory}
    end.

retry_write(#state{unwritten = undefined} = State) -> State;
retry_write(#state{unwritten = Memory} = State) -> write(Memory, State).

check_within(Ms, #state{timer = Timer} = State) ->
    At = barrel_p2p_time:now_ms() + Ms,
    case Timer of
        {Earlier, _} when Earlier =< At -> State;
        _ -> State#state{timer = {At, barrel_p2p_routine:start_timer(Ms, check)}}
    end.

%%%===================================================================
%%% Tasks
%%%===================================================================

start_task(Run, Before) ->
    Server = self(),
    State = cancel_task(Before),
    State#state{task = barrel_p2p_spawn:linked(fun() -> Server ! {task_ended, self(), Run()} end)}.

cancel_task(#state{task = undefined} = State) ->
    State;
cancel_task(#state{task = Task} = State) ->
    true = exit(Task, kill),
    State#state{task = undefined}.

load_maps() ->
    case barrel_p2p_majority_maps:load() of
        loaded -> loaded;
        Fault -> {Fault, barrel_p2p_majority_file:new_disk()}
    end.

fetch_maps({sponsored, Sponsors} = Plan) ->
    {barrel_p2p_majority_maps:fetch({sponsored, Sponsors}), Plan};
fetch_maps({_FirstOrForced, Sources} = Plan) ->
    {barrel_p2p_majority_maps:fetch({first, Sources}), Plan}.
