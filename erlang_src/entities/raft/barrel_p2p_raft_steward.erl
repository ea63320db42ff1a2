%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that keeps this node in its Raft group. It surveys the group, takes the steps of
%%% {@link barrel_p2p_raft_rule}, and starts the local server again after a failure.
%%%
%%% It alone writes the record of the disk. On the leader it alone changes the members, so a repair
%%% cannot undo a removal. It waits for surveys and for the disk; no request of an entity passes it.
%%% The steward of a client rests once it has seen the group.
-module(barrel_p2p_raft_steward).
-behaviour(gen_server).

%% API
-export([start_link/1, replace_group/2]).
%% Called by other nodes too
-export([wake/1, refresh/1, offer_disk/2, change_members/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-type name() :: barrel_p2p_raft:name().
-type id() :: barrel_p2p_raft_disk:id().
-type error() :: {error, barrel_p2p_raft:reason()}.

-record(state, {
    options :: barrel_p2p_raft_options:options(),
    name :: name(),
    supervisor :: pid(),
    node = node() :: node(),
    dir :: binary() | undefined,
    disk = #{phase => client} :: barrel_p2p_raft_disk:disk() | #{phase := client | unreadable},
    server = stopped :: stopped | {starting | running, pid()} | {failed, RetryAt :: integer()},
    failure :: barrel_p2p_raft:reason() | undefined,
    %% the group that a backup of this disk would show
    stored :: barrel_p2p_raft_view:known() | failed | undefined,
    readiness = unaffected :: barrel_p2p_raft_rule:readiness(),
    %% `undefined' until the first survey
    watch :: barrel_p2p_raft_watch:watch() | undefined,
    %% `undefined' until the server has started
    timing :: barrel_p2p_raft_timing:timing() | undefined,
    %% the surveys since the last change
    rounds = 0 :: non_neg_integer(),
    timer :: reference() | undefined
}).

%% The first and the longest pause between surveys.
-define(SERVER_PAUSES, {25, 1000}).
-define(CLIENT_PAUSES, {100, 30000}).
-define(JOIN_POLL_MS, 25).
%% The first survey after a change, and then one of this many, looks for another group with the same name.
-define(WIDE_ROUNDS, 15).
-define(RETRY_MS, 2000).
%% A start that crashes has read the whole log.
-define(CRASH_LOOP_MS, 10000).
-define(WRITE_MS, 1000).

%% @doc Runs in the supervisor of the group.
-spec start_link(barrel_p2p_raft_options:options()) -> gen_server:start_ret().
start_link(Options) ->
    gen_server:start_link(?MODULE, {Options, self()}, []).

%% @doc Founds a successor of the group on this node, and returns the number of its keys.
-spec replace_group(name(), barrel_p2p_raft_successor:source()) -> {ok, non_neg_integer()} | error().
replace_group(Name, Source) ->
    call(Name, {replace_group, Source}).

%% @doc Has the group surveyed soon.
-spec wake(name()) -> ok.
wake(Name) ->
    case barrel_p2p_raft_local:find(Name) of
        {ok, #{steward := Pid}} -> gen_server:cast(Pid, wake);
        error -> ok
    end.

%% @doc Returns when this node has surveyed the cluster, and has retired if it must.
-spec refresh(name()) -> ok | error().
refresh(Name) ->
    call(Name, refresh).

%% @doc Returns the id with which this node can be a member of a group.
-spec offer_disk(name(), barrel_p2p_raft_disk:group()) -> {ok, id()} | error().
offer_disk(Name, Group) ->
    call(Name, {offer_disk, Group}).

%% @doc On the leader: takes one step of a change. The caller repeats it until a survey shows it.
-spec change_members(name(), {add, id()} | {remove, node()}) -> ok | error().
change_members(Name, Change) ->
    call(Name, {change_members, Change}).

call(Name, Request) ->
    case barrel_p2p_raft_local:find(Name) of
        {ok, #{steward := Pid}} ->
            try
                gen_server:call(Pid, Request, infinity)
            catch
                exit:_ -> {error, {not_started, Name}}
            end;
        error ->
            {error, {not_started, Name}}
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

%% Applications stop in the reverse order of their starts. So `ra' starts before the user's
%% application has started, and still runs when its entities save for the last time.
-spec init({barrel_p2p_raft_options:options(), pid()}) -> {ok, #state{}}.
init({#{name := Name} = Options, Supervisor}) ->
    _ = process_flag(trap_exit, true),
    ok = net_kernel:monitor_nodes(true),
    Dir = barrel_p2p_raft_disk:find_dir(Name),
    State = read_disk(#state{options = Options, name = Name, supervisor = Supervisor, dir = Dir}),
    case may_be_server(State) of
        true ->
            %% the start of the server reports a failure
            _ = barrel_p2p_raft_dependency:start(),
            {ok, note_change(State#state{readiness = {waits, starting}})};
        false ->
            {ok, note_change(State)}
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call(refresh, _From, State) ->
    {reply, ok, survey(cluster, State)};
handle_call(_Request, _From, #state{dir = undefined} = State) ->
    {reply, {error, no_disk}, State};
handle_call({offer_disk, Group}, _From, State) ->
    Next = prepare_offer(survey(cluster, State)),
    {reply, read_offer(Group, Next), note_change(Next)};
handle_call({change_members, Change}, _From, #state{name = Name} = State) ->
    View = barrel_p2p_raft_survey:run(Name, servers),
    {reply, perform_change(Change, View, State), note_change(State)};
handle_call({replace_group, Source}, _From, State) ->
    {Result, Next} = found_successor(Source, survey(cluster, State)),
    {reply, Result, note_change(Next)};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(wake, State) ->
    {noreply, note_change(State)};
handle_cast(store_known, State) ->
    case store_known(State) of
        #state{stored = failed} = Failed -> {noreply, note_change(Failed)};
        Stored -> {noreply, Stored}
    end;
%% The stewards of clients rest, and the other group may not have noticed.
handle_cast(rivals_found, #state{name = Name} = State) ->
    ok = wake_all(nodes(), Name),
    {noreply, note_change(State)};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({timeout, Timer, survey}, #state{timer = Timer} = State) ->
    {noreply, handle_timeout(State#state{timer = undefined})};
handle_info({barrel_p2p_raft_server, Pid, started}, #state{server = {starting, Pid}} = State) ->
    {noreply, note_change(finish_start(mark_running(Pid, State)))};
handle_info({'DOWN', _, process, Pid, shutdown}, #state{server = {_, Pid}} = State) ->
    {noreply, publish(State#state{server = {failed, barrel_p2p_time:deadline(?RETRY_MS)}})};
handle_info({'DOWN', _, process, Pid, Exit}, #state{server = {_, Pid}} = State) ->
    {noreply, fail_server(barrel_p2p_raft_server:explain_exit(Exit), State)};
handle_info({nodeup, _Node}, #state{server = {running, _}} = State) ->
    {noreply, note_change(State)};
handle_info({Change, _Node}, State) when Change =:= nodeup; Change =:= nodedown ->
    {noreply, State};
handle_info({barrel_p2p_raft_server, _FormerPid, started}, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{name = Name} = State) ->
    _ = stop_server(State),
    barrel_p2p_raft_local:put(Name, route, undefined).

%%%===================================================================
%%% Surveys
%%%===================================================================

%% Another name has another directory.
handle_timeout(#state{node = Node, name = Name} = State) when Node =/= node() ->
    _ = stop_server(State),
    ok = barrel_p2p_raft_local:reset(Name),
    ok = net_kernel:monitor_nodes(false),
    {ok, Renamed} = init({State#state.options, State#state.supervisor}),
    Renamed;
%% A server that has not joined could not see that its group has a successor.
handle_timeout(#state{watch = undefined} = State) ->
    case barrel_p2p_lifecycle:has_joined() orelse barrel_p2p_lifecycle:can_work() of
        true -> survey(servers, State);
        false -> schedule(?JOIN_POLL_MS, State)
    end;
handle_timeout(#state{disk = #{phase := unreadable}} = State) ->
    survey(servers, publish(read_disk(State)));
handle_timeout(#state{server = {running, _}, rounds = Rounds} = State) when
    Rounds rem ?WIDE_ROUNDS =:= 0
->
    survey(cluster, State);
handle_timeout(State) ->
    survey(servers, State).

survey(Scope, #state{name = Name, disk = Disk, watch = Watch} = State) ->
    View = barrel_p2p_raft_survey:run(Name, Scope),
    ok = barrel_p2p_raft_health:record(Name, View),
    Watched = State#state{watch = barrel_p2p_raft_watch:observe(Name, View, Watch)},
    Scheduled = schedule_survey(View, update_readiness(View, store_known(Watched))),
    publish(take_step(barrel_p2p_raft_rule:next_step(node(), Disk, View), View, Scheduled)).

schedule_survey(View, #state{rounds = Before, readiness = Readiness, disk = Disk} = State) ->
    Rounds = Before + 1,
    Counted = State#state{rounds = Rounds},
    HasFailed = State#state.failure =/= undefined orelse State#state.stored =:= failed,
    case {barrel_p2p_raft_view:status(View), Readiness, Disk} of
        _ when map_get(rivals, View) =/= [] ->
            schedule(barrel_p2p_backoff:delay(Rounds, ?SERVER_PAUSES), Counted);
        {ok, unaffected, #{phase := client}} when not HasFailed ->
            Counted;
        {Status, unaffected, #{phase := Phase}} when Status =:= ok; Phase =:= client ->
            schedule(barrel_p2p_backoff:delay(Rounds, ?CLIENT_PAUSES), Counted);
        _ ->
            schedule(barrel_p2p_backoff:delay(Rounds, ?SERVER_PAUSES), Counted)
    end.

%% A founder may be ready already, and all founders would become unready together.
update_readiness(_View, #state{readiness = ready} = State) ->
    State;
update_readiness(#{group := [Founders | _]}, #state{readiness = unaffected} = State) when
    map_get(phase, State#state.disk) =:= {agreed, Founders}
->
    State;
update_readiness(View, #state{disk = Disk} = State) ->
    State#state{readiness = barrel_p2p_raft_rule:readiness(node(), Disk, View)}.

wake_all(Nodes, Name) ->
    lists:foreach(fun(Node) -> barrel_p2p_remote:cast(Node, ?MODULE, wake, [Name]) end, Nodes).

note_change(State) ->
    publish(schedule(0, State#state{rounds = 0})).

%% An earlier timer is ignored when it fires.
schedule(Ms, State) ->
    State#state{timer = erlang:start_timer(Ms, self(), survey)}.

publish(#state{name = Name, server = Server} = State) ->
    ok = barrel_p2p_raft_local:publish(Name, #{
        supervisor => State#state.supervisor,
        steward => self(),
        listed => list_servers(State),
        dir => State#state.dir,
        disk => State#state.disk,
        is_running => is_running(Server),
        failure => State#state.failure,
        readiness => State#state.readiness
    }),
    State.

is_running({running, _Pid}) -> true;
is_running(_Other) -> false.

list_servers(#state{node = nonode@nohost}) -> [nonode@nohost];
list_servers(#state{options = #{servers := Servers}}) -> Servers.

may_be_server(#state{dir = undefined}) -> false;
may_be_server(#state{disk = #{phase := Phase, group := [_ | _]}}) -> Phase =/= blank;
may_be_server(State) -> lists:member(node(), list_servers(State)).

%%%===================================================================
%%% The disk
%%%===================================================================

take_step(_Step, _View, #state{dir = undefined} = State) ->
    State;
%% A failed write keeps the founders waiting until another one succeeds.
take_step(wait, _View, #state{disk = #{id := _} = Disk, failure = {disk, _, _}} = State) ->
    write_disk(Disk, State);
take_step(wait, _View, State) ->
    State;
take_step(create_id, _View, State) ->
    create_id(State);
%% A node that waits for its cluster may not have met the servers of an existing group.
take_step({agree, Founders}, _View, #state{disk = Disk} = State) ->
    case barrel_p2p_lifecycle:can_work() of
        true -> write_disk(Disk#{phase := {agreed, Founders}}, State);
        false -> State
    end;
take_step({enter, [Founders | _] = Group}, View, #state{disk = Disk, readiness = Readiness} = State) ->
    Ids = maps:keys(map_get(members, View)),
    Servers = lists:usort([Node || {_, Node} <- choose_ids(Ids, Founders)]),
    Entering = Disk#{phase := entering, group := Group, servers := Servers},
    case Readiness of
        unaffected -> write_disk(Entering, State#state{readiness = ready});
        _ -> write_disk(Entering, State)
    end;
take_step({retire, Cause}, #{members := Members} = View, State) ->
    ok = keep_states(Cause, View, State),
    Retired = retire(Cause, State),
    %% in the other cases the node is usually added again
    case Cause =:= removed andalso not lists:keymember(node(), 2, maps:keys(Members)) of
        true -> ok = barrel_p2p_raft_dependency:stop_if_unused();
        false -> ok
    end,
    Retired;
take_step(run, View, State) ->
    run_server(View, State).

keep_states(replaced, View, #state{name = Name, dir = Dir, disk = #{phase := member} = Disk}) ->
    barrel_p2p_raft_successor:keep_replaced(Name, Dir, Disk, View);
keep_states(_Cause, _View, _State) ->
    ok.

choose_ids([], Founders) -> Founders;
choose_ids(Members, _Founders) -> Members.

create_id(#state{disk = #{group := Group, servers := Servers}} = State) ->
    write_disk(barrel_p2p_raft_disk:new(#{group => Group, servers => Servers}), State);
create_id(State) ->
    write_disk(barrel_p2p_raft_disk:new(#{group => undefined, servers => []}), State).

retire(Cause, #state{name = Name, dir = Dir, disk = #{id := Id}} = State) ->
    Stopped = stop_server(State),
    Blank = barrel_p2p_raft_disk:new(barrel_p2p_raft_local:known(Name)),
    case write_disk(Blank, Stopped#state{readiness = unaffected}) of
        #state{disk = Blank} = Retired ->
            LogDir = barrel_p2p_raft_disk:log_dir(Dir, Id),
            ok = barrel_p2p_raft_watch:report_retirement(Name, Cause, LogDir),
            Retired;
        Failed ->
            Failed
    end.

read_disk(#state{dir = Dir} = State) ->
    case barrel_p2p_raft_disk:read(Dir) of
        {ok, #{group := undefined} = Disk} -> read_known(Disk, State);
        {ok, Disk} -> adopt_disk(Disk, State);
        none -> read_known(#{phase => client}, State);
        {error, Reason} -> set_failure(Reason, State#state{disk = #{phase => unreadable}})
    end.

read_known(Disk, #state{name = Name, dir = Dir} = State) ->
    case barrel_p2p_raft_disk:read_known(Dir) of
        {ok, Known} ->
            ok = barrel_p2p_raft_local:learn(Name, Known),
            set_failure(undefined, State#state{disk = Disk});
        none ->
            set_failure(undefined, State#state{disk = Disk});
        {error, Reason} ->
            set_failure(Reason, State#state{disk = #{phase => unreadable}})
    end.

%% The record of a server has the group too, but no backup has that record.
store_known(#state{dir = undefined} = State) ->
    State;
store_known(#state{name = Name, dir = Dir, stored = Stored} = State) ->
    case barrel_p2p_raft_local:known(Name) of
        #{group := undefined} -> State;
        Stored -> State;
        Known -> note_stored(barrel_p2p_raft_disk:write_known(Dir, Known), Known, State)
    end.

note_stored(ok, Known, State) ->
    State#state{stored = Known};
note_stored({error, _}, _Known, #state{stored = failed} = State) ->
    State;
note_stored({error, Reason}, _Known, #state{name = Name} = State) ->
    ok = barrel_p2p_raft_watch:report_unstored(Name, Reason),
    State#state{stored = failed}.

write_disk(Disk, #state{name = Name, dir = Dir} = State) ->
    case barrel_p2p_raft_disk:write(Dir, Disk) of
        ok ->
            Written = note_change(adopt_disk(Disk, State)),
            ok = barrel_p2p_raft_health:update_channels(),
            ok = wake_all(list_servers(State) -- [node()], Name),
            Written;
        {error, Reason} ->
            set_failure(Reason, State)
    end.

adopt_disk(#{group := undefined} = Disk, State) ->
    set_failure(undefined, State#state{disk = Disk});
adopt_disk(Disk, #state{name = Name} = State) ->
    ok = barrel_p2p_raft_local:learn(Name, maps:with([group, servers], Disk)),
    set_failure(undefined, State#state{disk = Disk}).

set_failure(Failure, #state{name = Name, failure = Before} = State) ->
    ok = barrel_p2p_raft_watch:report_failure(Name, Before, Failure),
    State#state{failure = Failure}.

%%%===================================================================
%%% The server
%%%===================================================================

run_server(_View, #state{disk = #{id := {_, Before}}} = State) when Before =/= node() ->
    set_failure({renamed, Before}, State);
run_server(View, #state{server = {failed, RetryAt}} = State) ->
    case {barrel_p2p_time:time_left(RetryAt), init:get_status()} of
        {0, {Status, _}} when Status =/= stopping -> run_server(View, State#state{server = stopped});
        _ -> State
    end;
run_server(_View, #state{server = stopped, name = Name, dir = Dir, disk = Disk} = State) ->
    case barrel_p2p_raft_server:start(Name, Dir, Disk, serve) of
        {ok, Pid} -> State#state{server = {starting, Pid}};
        {error, Reason} -> fail_server(Reason, State)
    end;
run_server(_View, #state{server = {starting, _}} = State) ->
    State;
run_server(View, #state{server = {running, _}, disk = #{id := Id}, timing = Timing} = State) ->
    Timed = State#state{timing = barrel_p2p_raft_timing:observe(View, Timing)},
    case barrel_p2p_raft_rule:next_duty(Id, View) of
        elect ->
            maybe_elect(View, Timed);
        Duty ->
            ok = perform(Duty, Id, View),
            Timed
    end.

maybe_elect(View, #state{disk = #{id := Id}, timing = Timing, watch = Watch} = State) ->
    ExtraMs = barrel_p2p_raft_timing:extra_ms(Timing),
    case barrel_p2p_raft_watch:is_election_due(Id, View, ExtraMs, Watch) of
        true ->
            ok = barrel_p2p_raft_ra:start_election(Id),
            State#state{watch = barrel_p2p_raft_watch:note_election(Watch)};
        false ->
            State
    end.

mark_running(Pid, #state{name = Name, dir = Dir, disk = #{id := Id}} = State) ->
    Timing = barrel_p2p_raft_timing:new(Name, Id, barrel_p2p_raft_disk:log_dir(Dir, Id)),
    State#state{server = {running, Pid}, timing = Timing}.

finish_start(#state{disk = #{phase := entering} = Disk} = State) ->
    case write_disk(Disk#{phase := member}, State) of
        #state{failure = undefined} = Member -> Member;
        #state{failure = Reason} = Failed -> fail_server(Reason, stop_server(Failed))
    end;
finish_start(State) ->
    set_failure(undefined, State).

fail_server(Reason, State) ->
    Failed = {failed, barrel_p2p_time:deadline(choose_delay(State#state.failure, Reason))},
    publish(set_failure(Reason, State#state{server = Failed, readiness = {waits, starting}})).

choose_delay({crashed, _}, {crashed, _}) -> ?CRASH_LOOP_MS;
choose_delay(_Before, _Reason) -> ?RETRY_MS.

stop_server(#state{server = {_, Pid}, disk = #{id := Id}} = State) when is_pid(Pid) ->
    ok = barrel_p2p_raft_server:stop(Id),
    publish(State#state{server = stopped});
stop_server(State) ->
    State#state{server = stopped}.

perform(none, _Id, _View) ->
    ok;
perform({transfer, Successor}, Id, _View) ->
    barrel_p2p_raft_ra:transfer(Id, Successor);
perform(write, Id, #{log := #{term := Term}}) ->
    _ = barrel_p2p_raft_ra:command(Id, Term, barrier, ?WRITE_MS),
    ok;
%% A survey can take seconds, in which another leader may have changed the members.
perform({Change, Member}, Id, #{log := #{term := Term}}) ->
    case {barrel_p2p_raft_ra:read_log(Id), Change} of
        {{ok, #{role := leader, term := Term, is_settled := true}}, add} ->
            barrel_p2p_raft_ra:add_learner(Id, Member);
        {{ok, #{role := leader, term := Term, is_settled := true}}, remove} ->
            barrel_p2p_raft_ra:remove(Id, Member);
        _ ->
            ok
    end.

%%%===================================================================
%%% Requests of an operator
%%%===================================================================

prepare_offer(#state{disk = #{phase := client}} = State) -> create_id(State);
prepare_offer(State) -> State.

read_offer(_Group, #state{failure = Failure}) when Failure =/= undefined ->
    {error, Failure};
read_offer(Group, #state{name = Name, disk = #{id := Id}}) ->
    case barrel_p2p_raft_local:known(Name) of
        #{group := Own} when Own =:= Group; Own =:= undefined -> {ok, Id};
        #{} -> {error, {two_groups, [node()]}}
    end.

%% To add a member again would take its vote.
perform_change({add, New}, #{leader := Id, members := Members} = View, #state{disk = #{id := Id}}) when
    not is_map_key(New, Members)
->
    perform({add, New}, Id, View);
perform_change({remove, Node}, #{leader := Id} = View, #state{disk = #{id := Id}}) ->
    case barrel_p2p_raft_rule:check_removal(Node, View) of
        {ok, Duty} -> perform(Duty, Id, View);
        {error, _} = Error -> Error
    end;
perform_change(_Change, _View, _State) ->
    ok.

found_successor(Source, #state{server = {starting, Pid}} = State) ->
    case barrel_p2p_raft_server:await(Pid) of
        ok -> found_successor(Source, publish(finish_start(mark_running(Pid, State))));
        {error, Reason} -> found_successor(Source, fail_server(Reason, State))
    end;
found_successor(own_log, #state{disk = #{phase := client}} = State) ->
    {{error, {not_a_server, node()}}, State};
found_successor(Source, #state{name = Name} = State) ->
    Prepared = publish(prepare_offer(State)),
    case barrel_p2p_raft_successor:found(Name, Source) of
        {ok, #{disk := Disk, server := Pid, keys := Keys}} ->
            Adopted = adopt_disk(Disk, stop_server(Prepared)),
            {{ok, Keys}, mark_running(Pid, Adopted)};
        {error, _} = Error ->
            {Error, Prepared}
    end.
