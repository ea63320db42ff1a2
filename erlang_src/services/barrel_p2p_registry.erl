%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The server of services: gives processes names that all nodes can look up.
%%%
%%% The <em>registry</em> is the gossip node's store of services and internal entries, and this process writes
%%% the services of this node into it. Other nodes call this module by its name.
%%%
%%% This process owns the local registrations, monitors their processes and notifies subscribers. Lookups
%%% do not involve it: they read the ETS tables of {@link barrel_p2p_services} in the calling process.
%%%
%%% A registration reaches another node as follows:
%%% <ol>
%%% <li>This process monitors the pid and sends a write request to {@link barrel_p2p_gossip}, which passes
%%%   it to the gossip node in Rust (`barrel_p2p_nif:gossip_register/4').</li>
%%% <li>The gossip node appends it to this node's log and emits `service_up', then `written'.
%%%   `barrel_p2p_gossip' updates the tables and then replies, so the name is visible locally when the
%%%   caller gets `ok'. The caller does not wait for other nodes.</li>
%%% <li>The gossip node broadcasts the log entry along the broadcast tree (Plumtree). A node that misses
%%%   the broadcast, or joins later, fetches the entry in its next sync.</li>
%%% <li>The other node's gossip node emits `service_up'. Its `barrel_p2p_gossip' updates the tables there,
%%%   and this server there notifies subscribers.</li>
%%% </ol>
%%%
%%% An unregistration travels the same way, and so does the exit note that replaces the entry when a
%%% registered process exits. Remote processes are therefore not monitored.
%%%
%%% Writes are asynchronous requests, so this process never blocks and many writes can be in flight.
%%% When the gossip node restarts (it failed, or the endpoint opened under another name), all local
%%% services are written again and unanswered writes are repeated.
%%%
%%% {@link barrel_p2p_conflicts} finds the `via' names that another node holds too.
-module(barrel_p2p_registry).
-behaviour(gen_server).

-include("barrel_p2p.hrl").

%% API
-export([
    register_service/3,
    register_name/2,
    update_service/2,
    unregister_service/1,
    lookup/1,
    lookup_local/1,
    list_services/0,
    whereis_service/2,
    whereis_name/1,
    resolve_conflicts/0,
    subscribe/2,
    unsubscribe/1
]).
%% Internal: draining
-export([withdraw/1, announce/0]).
%% Internal
-export([start_link/0, notify_changes/1, gossip_started/0, evict/3]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([name/0, entry/0, event/0, filter/0, options/0]).

-type name() :: barrel_p2p_services:name().
-type entry() :: #service_entry{}.
-type event() :: barrel_p2p_services:change() | barrel_p2p_conflict_resolver:event().
%% `match' takes a match specification pattern for the name
-type filter() :: all | {name, name()} | {match, ets:match_pattern() | term()}.
-type options() :: #{retries => non_neg_integer(), strategy => local_first | random | nearest, prefer => [TagKey :: atom()]}.

%% A write to the gossip node.
-record(op, {
    id :: pos_integer(),
    name :: name(),
    action :: {put, pid(), map()} | {exit_note, Reason :: term()} | remove | withdraw,
    from :: gen_server:from() | none,
    %% the epoch in which it was sent
    epoch = 0 :: non_neg_integer(),
    %% it has already failed once because there was no gossip node
    retried = false :: boolean(),
    %% it has already failed once because the registry was full
    made_room = false :: boolean()
}).

-record(state, {
    %% the local registrations, including those in flight
    own = #{} :: #{name() => pid()},
    pids = #{} :: #{pid() => {Monitor :: reference(), #{name() => []}}},
    %% the exact exit reasons, until subscribers have been notified
    reasons = #{} :: #{name() => term()},
    %% the exit notes in the log, with the id of the operation that wrote each
    exit_notes = #{} :: #{name() => pos_integer()},
    last_id = 0 :: non_neg_integer(),
    %% incremented each time the gossip node starts
    epoch = 0 :: non_neg_integer(),
    requests :: gen_server:request_id_collection(),
    %% the newest unanswered operation of each name
    latest = #{} :: #{name() => pos_integer()},
    %% operations waiting because ?MAX_IN_FLIGHT are in flight
    queue = queue:new() :: queue:queue(#op{}),
    %% failed operations to retry, newest first
    failed = [] :: [#op{}],
    subscribers :: barrel_p2p_subscribers:subscribers([filter_test()]),
    waiting = #{} :: #{name() => #{reference() => gen_server:from()}},
    conflicts = barrel_p2p_conflicts:new() :: barrel_p2p_conflicts:state(),
    conflict_broadcasts :: barrel_p2p_entries:subscription(),
    %% this node is draining: its services are visible only locally
    withdrawn :: boolean()
}).

-type filter_test() :: all | {name, name()} | {match, ets:match_pattern() | term(), ets:comp_match_spec()}.

%% Limit for the encoded name and metadata. The gossip node allows a little more, for the pid, its node name and the
%% registration time of a `via' name.
-define(MAX_BYTES, 61440).
%% Writes in flight. The gossip thread's queue holds 4096 requests and is shared with other writers.
-define(MAX_IN_FLIGHT, 1024).
%% The wait per lookup retry. A registration needs a few round trips to reach all nodes.
-define(LOOKUP_RETRY_MS, 500).
%% Limit for all retries together (one year), because timers have a maximum.
-define(MAX_WAIT_MS, 31536000000).
%% An exit note must outlive the sync interval (15 s).
-define(EXIT_NOTE_TTL_MS, 60000).
%% How often hidden entries are retried.
-define(HIDDEN_RETRY_MS, 5000).
%% Retry delay when the gossip thread's queue is full. It handles thousands of requests in that time.
-define(BUSY_RETRY_MS, 10).
%% Retry delay when there is no gossip node. A reopened endpoint has started one by then.
-define(NO_GOSSIP_RETRY_MS, 5000).
%% Exit notes count against the service limit. Beyond this number, other nodes see an exit as an unregistration.
-define(MAX_EXIT_NOTES, 8192).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Registers a local process. `full': the registry has no room, see `max_names'.
%% `not_listening': the gossip node could not be started; the log has the reason.
-spec register_service(name(), pid(), map()) ->
    ok | {error, already_registered | not_local | too_large | too_deep | reserved_key | full | not_listening}.
register_service(_Name, Pid, _Meta) when node(Pid) =/= node() ->
    {error, not_local};
register_service(Name, Pid, Meta) when is_pid(Pid), is_map(Meta) ->
    call_if_valid(Name, Meta, fun(Normal) -> {register, Normal, Pid, Meta} end).

%% @doc Registers a local process under a `via' name, to which the key `name_conflict' applies. The errors are those
%% of {@link register_service/3}.
-spec register_name(name(), pid()) -> ok | {error, already_registered | not_local | too_large | too_deep | full | not_listening}.
register_name(_Name, Pid) when node(Pid) =/= node() ->
    {error, not_local};
register_name(Name, Pid) when is_pid(Pid) ->
    call_if_valid(Name, #{}, fun(Normal) -> {register, Normal, Pid, via} end).

%% @doc Replaces the metadata of a local service.
-spec update_service(name(), map()) -> ok | {error, not_found | too_large | too_deep | reserved_key | full | not_listening}.
update_service(Name, Meta) when is_map(Meta) ->
    call_if_valid(Name, Meta, fun(Normal) -> {update, Normal, Meta} end).

%% @doc Unregisters a local service.
-spec unregister_service(name()) -> ok.
unregister_service(Name) ->
    gen_server:call(?MODULE, {unregister, barrel_p2p_canonical:normalize(Name)}, infinity).

%% @doc Returns all entries with this name, the local one first.
-spec lookup(name()) -> {ok, [entry()]} | {error, not_found}.
lookup(Name) ->
    case barrel_p2p_services:entries(Name) of
        [] ->
            {error, not_found};
        Entries ->
            {ok, [#service_entry{name = Name, pid = Pid, node = node(Pid), meta = Meta} || {Pid, Meta} <- Entries]}
    end.

%% @doc Returns the local process with this name.
-spec lookup_local(name()) -> {ok, pid()} | {error, not_found}.
lookup_local(Name) ->
    case barrel_p2p_services:pids(Name) of
        [Pid | _] when node(Pid) =:= node() -> {ok, Pid};
        _ -> {error, not_found}
    end.

-spec list_services() -> [name()].
list_services() ->
    barrel_p2p_services:names().

%% @doc Returns one process with this name, and its node if it is remote. Blocks only with `retries': up
%% to 500 ms per retry, until a registration arrives.
-spec whereis_service(name(), options()) -> {ok, pid()} | {ok, node(), pid()} | {error, not_found}.
whereis_service(Name, Options) ->
    Wait = retry_timeout(maps:get(retries, Options, 0)),
    Preferred = preferred_tags(Options),
    case barrel_p2p_services:pids(Name) of
        [] when Wait > 0 ->
            ok = gen_server:call(?MODULE, {await, barrel_p2p_canonical:normalize(Name), Wait}, infinity),
            whereis_service(Name, Options#{retries => 0});
        [] ->
            {error, not_found};
        Pids ->
            case choose_preferred(Preferred, Options, Pids) of
                Pid when node(Pid) =:= node() -> {ok, Pid};
                Pid -> {ok, node(Pid), Pid}
            end
    end.

preferred_tags(#{prefer := Keys}) when length(Keys) >= 0 -> barrel_p2p_member_tags:own(Keys);
preferred_tags(#{prefer := _}) -> error(badarg);
preferred_tags(_Options) -> #{}.

choose_preferred(Tags, Options, Pids) ->
    case [Pid || map_size(Tags) > 0, Pid <- Pids, barrel_p2p_member_tags:has(node(Pid), Tags)] of
        [] -> choose(maps:get(strategy, Options, local_first), Pids);
        Preferred -> choose(maps:get(strategy, Options, random), Preferred)
    end.

retry_timeout(Retries) when is_integer(Retries), Retries >= 0 ->
    min(Retries * ?LOOKUP_RETRY_MS, ?MAX_WAIT_MS).

%% @doc Like `global:whereis_name/1'. Skips a local process that is dead: a supervisor often restarts a
%% child before the registry has handled the exit, and would otherwise get `already_started'.
-spec whereis_name(name()) -> pid() | undefined.
whereis_name(Name) ->
    case skip_dead_local(barrel_p2p_services:pids(Name)) of
        [] -> undefined;
        Pids -> choose(local_first, Pids)
    end.

skip_dead_local([Pid | Others] = Pids) when node(Pid) =:= node() ->
    case is_process_alive(Pid) of
        true -> Pids;
        false -> Others
    end;
skip_dead_local(Pids) ->
    Pids.

%% @doc Applies `name_conflict' again to the `via' names that this node has kept beside an older holder.
-spec resolve_conflicts() -> ok.
resolve_conflicts() ->
    gen_server:call(?MODULE, resolve_conflicts, infinity).

%% @doc Subscribes a process to service events. Each call adds a filter.
-spec subscribe(pid(), filter()) -> ok.
subscribe(Pid, Filter) when is_pid(Pid) ->
    gen_server:call(?MODULE, {subscribe, Pid, compile(Filter)}).

%% @doc Unsubscribes a process. No event is sent after this returns, but earlier ones may be in its mailbox.
-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) ->
    gen_server:call(?MODULE, {unsubscribe, Pid}).

%% @private Hides the current and future services of this node from other nodes. They stay visible locally.
%% Returns when the removals are written, or after `Timeout' milliseconds.
-spec withdraw(timeout()) -> ok.
withdraw(Timeout) ->
    try
        gen_server:call(?MODULE, withdraw, Timeout)
    catch
        exit:{timeout, _} -> ok
    end.

%% @private Undoes {@link withdraw/1}.
-spec announce() -> ok.
announce() ->
    gen_server:call(?MODULE, announce, infinity).

%% @private Reports changes of the tables, for subscribers and waiting lookups.
-spec notify_changes([event()]) -> ok.
notify_changes([]) -> ok;
notify_changes(Changes) -> gen_server:cast(?MODULE, {changed, Changes}).

%% @private Reports that the gossip node has started or restarted, and so has no local services.
-spec gossip_started() -> ok.
gossip_started() ->
    gen_server:cast(?MODULE, gossip_started).

%% @private Takes a `via' name from the local process that lost a conflict, and sends it an exit signal. Returns `ok'
%% also if that registration has already ended, and `outdated' if this node has begun to drain.
-spec evict(name(), Loser :: barrel_p2p_conflict_rule:holder(), Winner :: pid()) -> ok | outdated.
evict(Name, {Time, Pid}, Winner) when is_pid(Pid) ->
    gen_server:call(?MODULE, {evict, barrel_p2p_canonical:normalize(Name), Time, Pid, Winner}, infinity).

%% A very large name or metadata is refused without encoding it.
call_if_valid(Name, Meta, Request) ->
    case barrel_p2p_services:is_marked_via(Meta) orelse barrel_p2p_canonical:check(Name, Meta, ?MAX_BYTES) of
        true -> {error, reserved_key};
        ok -> call_if_small(Name, Meta, Request);
        {error, _} = Error -> Error
    end.

call_if_small(Name, Meta, Request) ->
    case byte_size(barrel_p2p_canonical:encode(Name)) + byte_size(barrel_p2p_term:encode(Meta)) > ?MAX_BYTES of
        true -> {error, too_large};
        false -> gen_server:call(?MODULE, Request(barrel_p2p_canonical:normalize(Name)), infinity)
    end.

choose(_Strategy, [Pid]) ->
    Pid;
choose(random, Pids) ->
    lists:nth(rand:uniform(length(Pids)), Pids);
choose(_, [Pid | _]) when node(Pid) =:= node() ->
    Pid;
choose(local_first, Pids) ->
    choose(random, Pids);
choose(nearest, Pids) ->
    Rtts = maps:from_list([{Name, Rtt} || #{name := Name, rtt_us := Rtt} <- barrel_p2p_endpoint:links()]),
    %% atoms sort after numbers, so a node without a link ranks last
    Ranked = [{maps:get(atom_to_binary(node(Pid), utf8), Rtts, unknown), Pid} || Pid <- Pids],
    {Best, _} = lists:min(Ranked),
    choose(random, [Pid || {Rtt, Pid} <- Ranked, Rtt =:= Best]).

compile({match, Pattern}) -> {match, Pattern, ets:match_spec_compile([{{Pattern}, [], [true]}])};
compile({name, Name}) -> {name, barrel_p2p_canonical:normalize(Name)};
compile(all) -> all.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    %% registrations and subscriptions survive a restart of this process
    Own = [{Name, Pid} || {Name, Pid, _} <- barrel_p2p_services:own()],
    State = #state{
        requests = gen_server:reqids_new(),
        subscribers = barrel_p2p_subscribers:restore(?MODULE),
        conflict_broadcasts = barrel_p2p_conflict_resolver:subscribe(),
        withdrawn = barrel_p2p_drain_flag:is_set()
    },
    _ = erlang:send_after(?HIDDEN_RETRY_MS, self(), retry_hidden),
    ok = barrel_p2p_conflict_resolver:create_counters(),
    {ok, lists:foldl(fun({Name, Pid}, S) -> restore_via(Name, Pid, add_name(Name, Pid, S)) end, State, Own)}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({register, Name, Pid, Meta}, From, #state{own = Own} = State) ->
    case Own of
        #{Name := Holder} ->
            case is_process_alive(Holder) of
                true ->
                    {reply, {error, already_registered}, State};
                false ->
                    %% the holder has exited, but its 'DOWN' has not been handled yet
                    {noreply, register(Name, Pid, Meta, From, handle_owner_exit(Holder, noproc, State))}
            end;
        _ ->
            {noreply, register(Name, Pid, Meta, From, State)}
    end;
handle_call({update, Name, Meta}, From, #state{own = Own} = State) ->
    case Own of
        #{Name := Pid} -> {noreply, submit(Name, {put, Pid, keep_via(Name, Meta, State)}, From, State)};
        _ -> {reply, {error, not_found}, State}
    end;
handle_call({unregister, Name}, From, #state{own = Own} = State) ->
    case is_map_key(Name, Own) of
        true -> {noreply, submit(Name, remove, From, remove_name(Name, State))};
        false -> {reply, ok, State}
    end;
handle_call({evict, _Name, _Time, _Pid, _Winner}, _From, #state{withdrawn = true} = State) ->
    {reply, outdated, State};
handle_call({evict, Name, Time, Pid, Winner}, From, #state{own = Own, conflicts = Conflicts} = State) ->
    IsHolder = maps:find(Name, Own) =:= {ok, Pid} andalso barrel_p2p_conflicts:find_time(Name, Conflicts) =:= {ok, Time},
    _ = IsHolder andalso exit(Pid, {name_conflict, Name, Winner}),
    %% a process that traps exits survives, but loses the name
    case IsHolder andalso is_process_alive(Pid) of
        true -> handle_call({unregister, Name}, From, State);
        false -> {reply, ok, State}
    end;
handle_call(resolve_conflicts, _From, #state{conflicts = Conflicts} = State) ->
    {reply, ok, State#state{conflicts = barrel_p2p_conflicts:check_kept(Conflicts)}};
handle_call(withdraw, From, #state{own = Own} = State) ->
    {noreply, submit_all([{Name, withdraw} || Name <- maps:keys(Own)], From, State#state{withdrawn = true})};
handle_call(announce, From, #state{own = Own} = State) ->
    Puts = [{Name, {put, Pid, Meta}} || {Name, Pid, Meta} <- barrel_p2p_services:own(), maps:find(Name, Own) =:= {ok, Pid}],
    {noreply, submit_all(Puts, From, State#state{withdrawn = false})};
handle_call({await, Name, Ms}, From, #state{waiting = Waiting} = State) ->
    case barrel_p2p_services:pids(Name) of
        [] ->
            retry_hidden(),
            Timer = erlang:start_timer(Ms, self(), {await_timeout, Name}),
            Others = maps:get(Name, Waiting, #{}),
            {noreply, State#state{waiting = Waiting#{Name => Others#{Timer => From}}}};
        _ ->
            {reply, ok, State}
    end;
handle_call({subscribe, Pid, Filter}, _From, #state{subscribers = Subscribers} = State) ->
    Filters = barrel_p2p_subscribers:get(Pid, Subscribers, []),
    More =
        case has_filter(Filter, Filters) of
            true -> Filters;
            false -> [Filter | Filters]
        end,
    {reply, ok, State#state{subscribers = barrel_p2p_subscribers:put(Pid, More, Subscribers)}};
handle_call({unsubscribe, Pid}, _From, #state{subscribers = Subscribers} = State) ->
    {reply, ok, State#state{subscribers = barrel_p2p_subscribers:remove(Pid, Subscribers)}};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({changed, Changes}, State) ->
    {noreply, lists:foldl(fun notify_change/2, State, Changes)};
handle_cast(gossip_started, #state{epoch = Epoch} = State) ->
    {noreply, retry_failed(republish(State#state{exit_notes = #{}, epoch = Epoch + 1}))};
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(Message, #state{requests = Requests} = State) ->
    case gen_server:check_response(Message, Requests, true) of
        {{reply, Reply}, Op, Rest} -> {noreply, send_queued(handle_reply(Reply, Op, State#state{requests = Rest}))};
        {{error, _}, Op, Rest} -> {noreply, send_queued(handle_reply({error, closed}, Op, State#state{requests = Rest}))};
        _ -> {noreply, handle_other_info(Message, State)}
    end.

handle_other_info({subscriber_down, _Monitor, process, Pid, _Reason}, #state{subscribers = Subscribers} = State) ->
    State#state{subscribers = barrel_p2p_subscribers:remove(Pid, Subscribers)};
handle_other_info({'DOWN', Monitor, process, Pid, Reason} = Down, #state{pids = Pids} = State) ->
    case Pids of
        #{Pid := {Monitor, _}} -> handle_owner_exit(Pid, Reason, State);
        _ -> State#state{conflicts = barrel_p2p_conflicts:handle_info(Down, State#state.conflicts)}
    end;
handle_other_info({timeout, Timer, {await_timeout, Name}}, #state{waiting = Waiting} = State) ->
    case Waiting of
        #{Name := #{Timer := From} = Waiters} ->
            gen_server:reply(From, ok),
            Rest = maps:remove(Timer, Waiters),
            State#state{
                waiting =
                    case map_size(Rest) of
                        0 -> maps:remove(Name, Waiting);
                        _ -> Waiting#{Name => Rest}
                    end
            };
        _ ->
            State
    end;
handle_other_info({expire_exit_note, Name, Id}, #state{exit_notes = Notes, own = Own} = State) ->
    case Notes of
        #{Name := Id} when is_map_key(Name, Own) ->
            %% a new registration is in flight; keep the note in case it is refused
            schedule_note_expiry(Name, Id),
            State;
        #{Name := Id} -> submit(Name, remove, none, State#state{exit_notes = maps:remove(Name, Notes)});
        _ -> State
    end;
handle_other_info(retry_failed, State) ->
    retry_failed(State);
handle_other_info(retry_hidden, State) ->
    retry_hidden(),
    _ = erlang:send_after(?HIDDEN_RETRY_MS, self(), retry_hidden),
    State;
handle_other_info({barrel_p2p_entries, Update}, #state{conflict_broadcasts = Subscription} = State) ->
    lists:foldl(fun notify_change/2, State, barrel_p2p_conflict_resolver:handle_update(Update, Subscription));
handle_other_info(Message, #state{conflicts = Conflicts} = State) ->
    State#state{conflicts = barrel_p2p_conflicts:handle_info(Message, Conflicts)}.

retry_hidden() ->
    #{hidden := Hidden} = barrel_p2p_services:stats(),
    _ = Hidden > 0 andalso barrel_p2p_gossip:retry_services(),
    ok.

%%%===================================================================
%%% Local registrations
%%%===================================================================

register(Name, Pid, via, From, #state{conflicts = Conflicts} = State) ->
    Time = barrel_p2p_conflict_rule:registration_time(os:system_time(microsecond), barrel_p2p_services:holders(Name)),
    Added = State#state{conflicts = barrel_p2p_conflicts:add(Name, {Time, Pid}, Conflicts)},
    register(Name, Pid, barrel_p2p_services:mark_via(#{}, Time), From, Added);
register(Name, Pid, Meta, From, State) ->
    submit(Name, {put, Pid, Meta}, From, add_name(Name, Pid, State)).

%% The time does not come from the table, because the registration may still be in flight.
keep_via(Name, Meta, #state{conflicts = Conflicts}) ->
    case barrel_p2p_conflicts:find_time(Name, Conflicts) of
        {ok, Time} -> barrel_p2p_services:mark_via(Meta, Time);
        error -> Meta
    end.

restore_via(Name, Pid, #state{conflicts = Conflicts} = State) ->
    case lists:keyfind(Pid, 2, barrel_p2p_services:holders(Name)) of
        false -> State;
        Holder -> State#state{conflicts = barrel_p2p_conflicts:check(Name, barrel_p2p_conflicts:add(Name, Holder, Conflicts))}
    end.

add_name(Name, Pid, #state{own = Own, pids = Pids} = State) ->
    {Monitor, Names} =
        case Pids of
            #{Pid := Known} -> Known;
            _ -> {erlang:monitor(process, Pid), #{}}
        end,
    State#state{own = Own#{Name => Pid}, pids = Pids#{Pid => {Monitor, Names#{Name => []}}}}.

remove_name(Name, #state{own = Own, pids = Pids, conflicts = Conflicts} = Before) ->
    State = Before#state{conflicts = barrel_p2p_conflicts:remove(Name, Conflicts)},
    {Pid, Rest} = maps:take(Name, Own),
    #{Pid := {Monitor, Names}} = Pids,
    Left = maps:remove(Name, Names),
    case map_size(Left) of
        0 ->
            erlang:demonitor(Monitor, [flush]),
            State#state{own = Rest, pids = maps:remove(Pid, Pids)};
        _ ->
            State#state{own = Rest, pids = Pids#{Pid => {Monitor, Left}}}
    end.

%% Replaces each registration of an exited process with an exit note.
handle_owner_exit(Pid, Reason, #state{pids = Pids} = State) ->
    #{Pid := {_, Names}} = Pids,
    WriteNote = fun(Name, S) ->
        #state{reasons = Reasons, exit_notes = Notes} = Removed = remove_name(Name, S),
        case map_size(Notes) + map_size(Reasons) < ?MAX_EXIT_NOTES of
            true -> submit(Name, {exit_note, Reason}, none, Removed#state{reasons = Reasons#{Name => Reason}});
            false -> submit(Name, remove, none, Removed)
        end
    end,
    lists:foldl(WriteNote, State, maps:keys(Names)).

%%%===================================================================
%%% Writing
%%%===================================================================

submit(Name, Action, From, #state{last_id = LastId, latest = Latest} = State) ->
    Id = LastId + 1,
    Op = #op{id = Id, name = Name, action = Action, from = From},
    enqueue(Op, State#state{last_id = Id, latest = Latest#{Name => Id}}).

%% The last operation replies to the caller.
submit_all([], From, State) ->
    gen_server:reply(From, ok),
    State;
submit_all([{Name, Action}], From, State) ->
    submit(Name, Action, From, State);
submit_all([{Name, Action} | Actions], From, State) ->
    submit_all(Actions, From, submit(Name, Action, none, State)).

enqueue(Op, #state{queue = Queue} = State) ->
    send_queued(State#state{queue = queue:in(Op, Queue)}).

%% Sends in FIFO order, because two writes to one name must not be reordered.
send_queued(#state{requests = Requests, queue = Queue, epoch = Epoch} = State) ->
    case gen_server:reqids_size(Requests) < ?MAX_IN_FLIGHT andalso queue:out(Queue) of
        {{value, Op}, Rest} ->
            More = barrel_p2p_gossip:request_write(write_fun(Op, State), Op#op{epoch = Epoch}, Requests),
            send_queued(State#state{requests = More, queue = Rest});
        _ ->
            State
    end.

%% While services are withdrawn, they are removed from the gossip node and exist only in the local table.
write_fun(#op{action = {put, Pid, Meta}, name = Name} = Op, #state{withdrawn = true}) ->
    Remove = native_write(Op#op{action = remove}),
    fun(Handle, Id) ->
        ok = notify_changes(barrel_p2p_services:insert_own(Name, Pid, Meta)),
        Remove(Handle, Id)
    end;
write_fun(#op{action = {exit_note, _}} = Op, #state{withdrawn = true}) ->
    native_write(Op#op{action = remove});
write_fun(#op{action = withdraw} = Op, _State) ->
    native_write(Op#op{action = remove});
write_fun(Op, _State) ->
    native_write(Op).

native_write(#op{action = remove, name = Name}) ->
    Key = barrel_p2p_canonical:encode(Name),
    fun(Handle, Id) -> barrel_p2p_nif:gossip_unregister(Handle, Id, Key) end;
native_write(#op{name = Name} = Op) ->
    {Key, Value} = {barrel_p2p_canonical:encode(Name), value(Op)},
    fun(Handle, Id) -> barrel_p2p_nif:gossip_register(Handle, Id, Key, Value) end.

value(#op{action = {put, Pid, Meta}}) -> barrel_p2p_services:entry(Pid, Meta);
value(#op{action = {exit_note, Reason}}) -> barrel_p2p_services:exit_note(Reason).

%% `busy' is retried after a short delay, `closed' when the gossip node has restarted. `not_listening' is
%% retried only if the operation has not already failed for lack of a gossip node.
handle_reply({error, busy}, Op, #state{failed = Failed} = State) ->
    _ = Failed =:= [] andalso erlang:send_after(?BUSY_RETRY_MS, self(), retry_failed),
    State#state{failed = [Op | Failed]};
%% The error from the old gossip node can arrive after the new one has started.
handle_reply({error, closed}, #op{epoch = OldEpoch} = Op, #state{epoch = Epoch} = State) when OldEpoch < Epoch ->
    retry_op(Op, State);
handle_reply({error, closed}, Op, #state{failed = Failed} = State) ->
    State#state{failed = [Op#op{retried = true} | Failed]};
handle_reply({error, not_listening}, #op{retried = false} = Op, #state{failed = Failed} = State) ->
    _ = erlang:send_after(?NO_GOSSIP_RETRY_MS, self(), retry_failed),
    State#state{failed = [Op#op{retried = true} | Failed]};
handle_reply({error, full}, #op{action = {put, _, _}, made_room = false} = Op, #state{requests = Requests} = State) ->
    State#state{requests = barrel_p2p_entries:request_room(Op#op{made_room = true}, Requests)};
handle_reply(room_made, #op{id = Id, name = Name} = Op, #state{latest = Latest} = State) ->
    case Latest of
        #{Name := Id} -> enqueue(Op, State);
        _ -> handle_reply({error, full}, Op, State)
    end;
handle_reply(Result, #op{id = Id, name = Name} = Op, #state{latest = Latest} = State) ->
    Known =
        case Latest of
            #{Name := Id} -> State#state{latest = maps:remove(Name, Latest)};
            _ -> State
        end,
    Done = finish_op(Result, Op, Known),
    reply(Op, Result),
    Done.

finish_op(_Result, #op{action = withdraw}, State) ->
    State;
%% Rolls back a registration that the gossip node refused.
finish_op({error, _}, #op{action = {put, Pid, _}, name = Name, from = {_, _}}, #state{own = Own} = State) ->
    IsShown = [] =/= [Known || Known <- barrel_p2p_services:pids(Name), Known =:= Pid],
    case Own of
        #{Name := Pid} when not IsShown -> remove_name(Name, State);
        _ -> State
    end;
finish_op(
    ok, #op{action = {exit_note, _}, id = Id, name = Name}, #state{exit_notes = Notes, own = Own, withdrawn = false} = State
) when
    not is_map_key(Name, Own)
->
    schedule_note_expiry(Name, Id),
    State#state{exit_notes = Notes#{Name => Id}};
finish_op(ok, #op{action = {put, _, _}, name = Name}, #state{exit_notes = Notes} = State) ->
    State#state{exit_notes = maps:remove(Name, Notes)};
finish_op(_Result, #op{action = {put, _, _}}, State) ->
    State;
%% A restarted gossip node may not have had the entry and then sends no event, so the row is removed explicitly.
finish_op(_Result, #op{action = Action, name = Name}, #state{own = Own} = State) ->
    Change =
        case Action of
            remove -> {service_unregistered, Name, node()};
            {exit_note, _} -> {service_down, Name, node(), died}
        end,
    _ = is_map_key(Name, Own) orelse lookup_local(Name) =:= {error, not_found} orelse barrel_p2p_gossip:forget_service(Change),
    State.

schedule_note_expiry(Name, Id) ->
    _ = erlang:send_after(?EXIT_NOTE_TTL_MS, self(), {expire_exit_note, Name, Id}),
    ok.

reply(#op{from = none}, _Result) ->
    ok;
%% A removal cannot fail: without a gossip node the entry is not published anyway.
reply(#op{action = Action, from = From}, _Result) when Action =:= remove; Action =:= withdraw ->
    gen_server:reply(From, ok);
reply(#op{from = From}, Result) ->
    gen_server:reply(From, Result).

%% Writes the local services again, except those with an operation in flight.
republish(#state{own = Own, latest = Latest} = State) ->
    Services = [{Name, Pid, Meta} || {Name, Pid, Meta} <- barrel_p2p_services:own(), not is_map_key(Name, Latest)],
    Write = fun
        ({Name, Pid, Meta}, S) when map_get(Name, Own) =:= Pid -> submit(Name, {put, Pid, Meta}, none, S);
        (_, S) -> S
    end,
    lists:foldl(Write, State, Services).

%% Retries the failed operations, oldest first.
retry_failed(#state{failed = Failed} = State) ->
    lists:foldl(fun retry_op/2, State#state{failed = []}, lists:reverse(Failed)).

%% An operation that a newer one has superseded returns `ok': no reader can tell that it was skipped.
retry_op(#op{id = Id, name = Name} = Op, #state{latest = Latest} = State) ->
    case Latest of
        #{Name := Id} ->
            enqueue(Op, State);
        _ ->
            reply(Op, ok),
            State
    end.

%%%===================================================================
%%% Notifying subscribers
%%%===================================================================

notify_change(Change, State) ->
    {Event, #state{subscribers = Subscribers, conflicts = Conflicts} = Next} = with_exact_reason(Change, State),
    Name = element(2, Event),
    Wants = fun(Filters) -> lists:any(fun(Filter) -> matches(Filter, Name) end, Filters) end,
    ok = barrel_p2p_subscribers:send({barrel_p2p_service_event, Event}, Wants, Subscribers),
    wake_waiters(Event, Next#state{conflicts = barrel_p2p_conflicts:check(Name, Conflicts)}).

%% For a local process, replaces the exit note's reason with the exact one.
with_exact_reason({service_down, Name, Node, Reason}, #state{reasons = Reasons} = State) when Node =:= node() ->
    case maps:take(Name, Reasons) of
        {Exact, Rest} -> {{service_down, Name, Node, Exact}, State#state{reasons = Rest}};
        error -> {{service_down, Name, Node, Reason}, State}
    end;
with_exact_reason(Change, State) ->
    {Change, State}.

%% Compares the source patterns, because two compiled ones are never equal.
has_filter({match, Pattern, _Spec}, Filters) -> lists:member(Pattern, [Known || {match, Known, _} <- Filters]);
has_filter(Filter, Filters) -> lists:member(Filter, Filters).

matches(all, _Name) -> true;
matches({name, Wanted}, Name) -> Wanted =:= Name;
matches({match, _Pattern, Spec}, Name) -> ets:match_spec_run([{Name}], Spec) =/= [].

wake_waiters({service_registered, Name, _Node}, #state{waiting = Waiting} = State) when is_map_key(Name, Waiting) ->
    {Waiters, Rest} = maps:take(Name, Waiting),
    Wake = fun(Timer, From) ->
        _ = erlang:cancel_timer(Timer),
        gen_server:reply(From, ok)
    end,
    ok = maps:foreach(Wake, Waiters),
    State#state{waiting = Rest};
wake_waiters(_Change, State) ->
    State.
