%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs one server of `ra', in a system of its own, and exits when any part of that fails.
%%%
%%% The process is a temporary child of the application `ra'. So it stops before the tables of that
%%% application go, and a full disk does not exhaust its supervisors, which would halt a release.
%%% The steward gets `{barrel_p2p_raft_server, Pid, started}', and starts a failed server again.
-module(barrel_p2p_raft_server).
-behaviour(gen_server).

%% API
-export([start/4, await/1, stop/1, pass_leadership/2, explain_exit/1]).
%% Internal
-export([start_link/1]).
%% gen_server
-export([init/1, handle_continue/2, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-record(state, {
    name :: barrel_p2p_raft:name(),
    dir :: binary(),
    disk :: barrel_p2p_raft_disk:disk(),
    purpose :: barrel_p2p_raft_files:purpose(),
    steward :: pid(),
    system :: pid() | undefined
}).

-type reason() :: barrel_p2p_raft:reason().

%% `ra' keeps its write-ahead log in memory too, and reads all of it at a start.
-define(WAL_BYTES, (8 bsl 20)).
%% A message to a follower has this many entries, each of up to 1 MiB.
-define(BATCH_ENTRIES, 16).
%% Surveys and requests wait behind one chunk of a snapshot. This takes 1 s at 1 Mbit/s.
-define(CHUNK_BYTES, (128 bsl 10)).
%% A leader serves nothing while it waits for its successor.
-define(TRANSFER_MS, 2000).
-define(POLL_MS, 5).
-define(SHUTDOWN_MS, 40000).

%% @doc Starts the server of a disk and monitors it. Only a disk that is `entering' gets a new log.
-spec start(barrel_p2p_raft:name(), Dir :: binary(), barrel_p2p_raft_disk:disk(), barrel_p2p_raft_files:purpose()) ->
    {ok, pid()} | {error, reason()}.
start(Name, Dir, #{id := {System, _} = Id} = Disk, Purpose) ->
    LogDir = barrel_p2p_raft_disk:log_dir(Dir, Id),
    State = #state{name = Name, dir = LogDir, disk = Disk, purpose = Purpose, steward = self()},
    Start = {?MODULE, start_link, [State]},
    case barrel_p2p_raft_dependency:start() of
        ok ->
            %% that of a killed steward may still be stopping
            ok = stop(Id),
            start_child(#{id => System, start => Start, restart => temporary, shutdown => ?SHUTDOWN_MS});
        {error, Cause} ->
            {error, explain_exit(Cause)}
    end.

start_child(Spec) ->
    try supervisor:start_child(ra_systems_sup, Spec) of
        {ok, Pid} ->
            _ = monitor(process, Pid),
            Pid ! monitored,
            {ok, Pid};
        {error, Cause} ->
            {error, explain_exit(Cause)}
    catch
        exit:Cause -> {error, explain_exit(Cause)}
    end.

%% @doc Waits until a started server has read its log.
-spec await(pid()) -> ok | {error, reason()}.
await(Pid) ->
    receive
        {?MODULE, Pid, started} -> ok;
        {'DOWN', _, process, Pid, Exit} -> {error, explain_exit(Exit)}
    end.

%% @doc Stops a server. A leader first passes on the leadership.
-spec stop(barrel_p2p_raft_disk:id()) -> ok.
stop({System, _Node}) ->
    try barrel_p2p_raft_ra:call(ra_system, stop, [System]) of
        _Result -> ok
    catch
        exit:_ApplicationStops -> ok
    end.

%% @doc Returns the failure behind the exit of a server.
-spec explain_exit(term()) -> reason().
explain_exit({shutdown, {failed, Reason}}) ->
    Reason;
explain_exit(Exit) ->
    Text = barrel_p2p_text:term(barrel_p2p_raft_log_filter:redact(Exit), 600),
    {crashed, unicode:characters_to_binary(Text)}.

%% @private
-spec start_link(#state{}) -> gen_server:start_ret().
start_link(State) ->
    gen_server:start_link(?MODULE, State, []).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(#state{}) -> {ok, #state{}}.
init(#state{steward = Steward, disk = #{id := {System, _}}} = State) ->
    ok = barrel_p2p_raft_log_filter:install(System),
    _ = process_flag(trap_exit, true),
    _ = monitor(process, Steward),
    {ok, State}.

-spec handle_continue(start_system | start_server, #state{}) ->
    {noreply, #state{}} | {noreply, #state{}, {continue, start_server}} | {stop, term(), #state{}}.
handle_continue(start_system, State) ->
    Config = configure_system(State),
    ok = barrel_p2p_raft_ra:call(ra_system, store, [Config]),
    case barrel_p2p_raft_ra:call(ra_system_sup, start_link, [Config]) of
        {ok, System} -> {noreply, State#state{system = System}, {continue, start_server}};
        {error, Cause} -> fail_with_exit(Cause, State)
    end;
handle_continue(start_server, #state{dir = Dir, steward = Steward} = State) ->
    Noted = read_noted_index(State),
    case start_server(State) of
        {ok, LastIndex} ->
            case barrel_p2p_raft_files:check_length(Dir, LastIndex, Noted) of
                ok ->
                    Steward ! {?MODULE, self(), started},
                    {noreply, State};
                {error, Reason} ->
                    fail(Reason, State)
            end;
        {error, Cause} ->
            fail_with_exit(Cause, State)
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) ->
    {noreply, #state{}} | {noreply, #state{}, {continue, start_system}} | {stop, term(), #state{}}.
handle_info(monitored, #state{dir = Dir, disk = Disk, purpose = Purpose} = State) ->
    case barrel_p2p_raft_files:prepare(Dir, Disk, Purpose) of
        ok -> {noreply, State, {continue, start_system}};
        {error, Reason} -> fail(Reason, State)
    end;
handle_info({'DOWN', _, process, Steward, _}, #state{steward = Steward} = State) ->
    {stop, shutdown, State};
handle_info({'DOWN', _, process, _Part, Cause}, State) ->
    fail_with_exit(Cause, State);
handle_info({barrel_p2p_raft_log_filter, Cause}, State) ->
    fail_with_cause(Cause, State);
handle_info({'EXIT', System, Cause}, #state{system = System} = State) ->
    fail_with_exit(Cause, State);
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec terminate(term(), #state{}) -> ok.
terminate(shutdown, #state{name = Name, disk = #{id := Id}} = State) ->
    case barrel_p2p_raft_ra:read_log(Id) of
        {ok, #{role := leader}} -> pass_leadership(Id, barrel_p2p_raft_survey:run(Name, servers));
        _ -> ok
    end,
    stop_system(State);
terminate(_Failure, State) ->
    stop_system(State).

%%%===================================================================
%%% The start
%%%===================================================================

fail(Reason, State) ->
    {stop, {shutdown, {failed, Reason}}, State}.

fail_with_exit(Exit, State) ->
    fail_with_cause(barrel_p2p_raft_log_filter:take_cause(Exit), State).

%% A full disk is the usual cause of a crash, and has a better remedy. The check itself takes room.
fail_with_cause(Cause, #state{dir = Dir} = State) ->
    ok = stop_system(State),
    case barrel_p2p_raft_disk:check_room(Dir) of
        ok -> fail(explain_exit(Cause), State);
        {error, Reason} -> fail(Reason, State)
    end.

%% The user's settings for other systems of `ra' must neither move nor weaken this log.
configure_system(#state{dir = Dir, disk = #{id := {System, _}}}) ->
    Path = unicode:characters_to_list(Dir, file:native_name_encoding()),
    Defaults = barrel_p2p_raft_ra:call(ra_system, default_config, []),
    Defaults#{
        name => System,
        names => barrel_p2p_raft_ra:call(ra_system, derive_names, [System]),
        data_dir => Path,
        wal_data_dir => Path,
        wal_sync_method => datasync,
        wal_pre_allocate => false,
        wal_max_size_bytes => ?WAL_BYTES,
        segment_max_size_bytes => ?WAL_BYTES,
        snapshot_chunk_size => ?CHUNK_BYTES,
        machine_upgrade_strategy => all,
        default_max_append_entries_rpc_batch_size => ?BATCH_ENTRIES
    }.

start_server(#state{disk = #{id := {System, _}, phase := Phase}} = State) ->
    Result =
        case barrel_p2p_raft_ra:call(ra, restart_server, [System, {System, node()}]) of
            {error, name_not_registered} when Phase =:= entering ->
                barrel_p2p_raft_ra:call(ra, start_server, [System, configure_server(State)]);
            Restarted ->
                Restarted
        end,
    case Result of
        ok -> finish_start(State);
        {error, _} = Error -> Error
    end.

configure_server(#state{name = Name, disk = #{id := {System, _} = Id, group := [Founders | _]}}) ->
    Uid = barrel_p2p_raft_disk:uid(Id),
    Config = #{
        id => Id,
        uid => Uid,
        cluster_name => System,
        friendly_name => "Raft group " ++ uri_string:quote(atom_to_list(Name)),
        machine => {module, barrel_p2p_raft_machine, #{}},
        initial_machine_version => 1,
        %% the machine decides when a snapshot is due
        log_init_args => #{uid => Uid, min_snapshot_interval => 1},
        await_condition_timeout => ?TRANSFER_MS
    },
    case lists:member(Id, Founders) of
        true -> Config#{initial_members => Founders};
        false -> Config#{initial_members => [], membership => promotable}
    end.

%% After a kill `ra' drops the entries of a server whose name has not reached the disk.
finish_start(#state{dir = Dir, disk = #{id := {System, _} = Id}}) ->
    Names = barrel_p2p_raft_ra:call(ra_system, derive_names, [System]),
    Parts = maps:values(maps:with([wal, segment_writer, log_meta, log_ets], Names)),
    lists:foreach(fun(Part) -> monitor(process, Part) end, [System | Parts]),
    Results = [dets:sync(map_get(directory_rev, Names)), barrel_p2p_term_file:sync_dir(Dir)],
    case {lists:keyfind(error, 1, Results), barrel_p2p_raft_ra:await_log(Id)} of
        {false, {ok, #{last := {_Term, Index}}}} -> {ok, Index};
        {false, error} -> {error, noproc};
        {Error, _} -> Error
    end.

read_noted_index(#state{purpose = recover}) ->
    0;
read_noted_index(#state{disk = #{id := {System, _} = Id}}) ->
    #{log_meta := Meta} = barrel_p2p_raft_ra:call(ra_system, derive_names, [System]),
    barrel_p2p_raft_ra:call(ra_log_meta, fetch, [Meta, barrel_p2p_raft_disk:uid(Id), last_applied, 0]).

%%%===================================================================
%%% The stop
%%%===================================================================

%% @doc If a local server leads, waits until another one does, for at most 2 s.
-spec pass_leadership(barrel_p2p_raft_disk:id(), barrel_p2p_raft_view:view()) -> ok.
pass_leadership(Id, #{leader := Id} = View) ->
    case barrel_p2p_raft_view:find_successor(View) of
        {ok, Successor} -> await_successor(Id, Successor, barrel_p2p_time:deadline(?TRANSFER_MS));
        error -> ok
    end;
pass_leadership(_Id, _View) ->
    ok.

%% `ra' refuses the transfer while the successor lacks an entry.
await_successor(Id, Successor, Deadline) ->
    case {barrel_p2p_raft_ra:read_log(Id), barrel_p2p_time:time_left(Deadline)} of
        {_, 0} ->
            ok;
        {{ok, #{role := leader}}, _} ->
            ok = barrel_p2p_raft_ra:transfer(Id, Successor),
            timer:sleep(?POLL_MS),
            await_successor(Id, Successor, Deadline);
        {{ok, #{leader := Leader}}, _} when Leader =:= Id; Leader =:= undefined ->
            timer:sleep(?POLL_MS),
            await_successor(Id, Successor, Deadline);
        _ ->
            ok
    end.

stop_system(#state{system = undefined, disk = #{id := {Filter, _}}}) ->
    barrel_p2p_raft_log_filter:uninstall(Filter);
stop_system(#state{system = System} = State) ->
    Monitor = monitor(process, System),
    true = exit(System, shutdown),
    receive
        {'DOWN', Monitor, process, _, _} -> stop_system(State#state{system = undefined})
    end.
