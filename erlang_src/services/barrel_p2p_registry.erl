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
%%% <li>This process offers it to the write queue in {@link barrel_p2p_entries}. When the queue has accepted it,
%%%   this process monitors the pid, updates the table and replies. The caller does not wait for other nodes.</li>
%%% <li>The queue passes a batch to the gossip node in Rust, which appends it to this node's log.</li>
%%% <li>The gossip node broadcasts the log entry along the broadcast tree (Plumtree). A node that misses
%%%   the broadcast, or joins later, fetches the entry in its next sync.</li>
%%% <li>The other node's gossip node emits `service_up'. Its `barrel_p2p_gossip' updates the tables there,
%%%   and this server there notifies subscribers.</li>
%%% </ol>
%%%
%%% In a full mesh, {@link barrel_p2p_service_announcer} also sends it over the channels before the reply.
%%%
%%% An unregistration travels the same way, and so does the exit note that replaces the entry when a
%%% registered process exits. Remote processes are therefore not monitored.
%%%
%%% The queue accepts most writes at once. While one waits for its result, this process postpones all other changes
%%% of local services, and so never has to undo one. When the gossip node restarts (it failed, or the endpoint opened
%%% under another name), all local services are written again.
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
-type entry() :: barrel_p2p:service_entry().
-type event() :: barrel_p2p:service_event().
-type filter() :: barrel_p2p:service_filter().
-type options() :: barrel_p2p:whereis_options().
-type absence() :: not_found | too_large | too_deep.

-type write() :: {name(), Key :: binary(), pid(), Meta :: map(), barrel_p2p_service_announcer:plan()}.
%% What changes the local services.
-type change() :: {call, Request :: term(), gen_server:from()} | {exit, pid(), Reason :: term()} | {expire, name(), reference()} | republish.

-record(state, {
    owners :: barrel_p2p_service_owners:owners(),
    announcer :: barrel_p2p_service_announcer:announcer(),
    %% the exit notes in the log, with the timer that removes each
    exit_notes = #{} :: #{name() => reference()},
    %% the write that waits for its result, and the changes that wait for it
    pending :: {write(), gen_server:from()} | undefined,
    postponed = queue:new() :: queue:queue(change()),
    %% since when writes have found no gossip node, in monotonic milliseconds
    failing_since :: integer() | undefined,
    watchers :: barrel_p2p_service_watchers:watchers(),
    waiting = #{} :: #{name() => #{reference() => gen_server:from()}},
    %% the lookups that wait for the first join; each has its own timeout
    first_lookups = #{} :: #{name() => [gen_server:from()]},
    conflicts = barrel_p2p_conflicts:new() :: barrel_p2p_conflicts:state(),
    conflict_broadcasts :: barrel_p2p_entries:subscription(),
    %% this node is draining: its services are visible only locally
    withdrawn :: boolean()
}).

%% Limit for the encoded name and metadata. The gossip node allows a little more, for the pid, its node name and the
%% registration time of a `via' name.
-define(MAX_BYTES, 61440).
%% The wait per lookup retry. A registration needs a few round trips to reach all nodes.
-define(LOOKUP_RETRY_MS, 500).
%% Limit for all retries together (one year), because timers have a maximum.
-define(MAX_WAIT_MS, 31536000000).
%% An exit note must outlive the sync interval (15 s).
-define(EXIT_NOTE_TTL_MS, 60000).
%% How often hidden entries are retried.
-define(HIDDEN_RETRY_MS, 5000).
%% How often and how long a write is retried while there is no gossip node. A reopened endpoint has started one by then.
-define(NO_GOSSIP_RETRY_MS, 20).
-define(NO_GOSSIP_MS, 5000).
%% Exit notes count against the service limit. Beyond this number, other nodes see an exit as an unregistration.
-define(MAX_EXIT_NOTES, 8192).
%% The time that the loser of a via name has to exit, as a worker has under its supervisor.
-define(LOSER_SHUTDOWN_MS, 5000).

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
    case check_write(Name, Meta) of
        {ok, Normal, Key} -> gen_server:call(?MODULE, {register, Normal, Key, Pid, Meta}, infinity);
        {error, _} = Error -> Error
    end.

%% @doc Registers a local process under a `via' name, to which the key `name_conflict' applies. The errors are those
%% of {@link register_service/3}. A holder on another node gives `already_registered' too.
-spec register_name(name(), pid()) -> ok | {error, already_registered | not_local | too_large | too_deep | full | not_listening}.
register_name(_Name, Pid) when node(Pid) =/= node() ->
    {error, not_local};
register_name(Name, Pid) when is_pid(Pid) ->
    case check_write(Name, #{}) of
        {ok, Normal, Key} -> register_unless_taken(Normal, Key, Pid);
        {error, _} = Error -> Error
    end.

register_unless_taken(Name, Key, Pid) ->
    case barrel_p2p_conflict_resolver:is_taken(Name) of
        true -> {error, already_registered};
        false -> gen_server:call(?MODULE, {register, Name, Key, Pid, via}, infinity)
    end.

%% @doc Replaces the metadata of a local service.
-spec update_service(name(), map()) -> ok | {error, not_found | too_large | too_deep | reserved_key | full | not_listening}.
update_service(Name, Meta) when is_map(Meta) ->
    case check_write(Name, Meta) of
        {ok, Normal, Key} -> gen_server:call(?MODULE, {update, Normal, Key, Meta}, infinity);
        {error, _} = Error -> Error
    end.

%% @doc Unregisters a local service.
-spec unregister_service(name()) -> ok.
unregister_service(Name) ->
    gen_server:call(?MODULE, {unregister, barrel_p2p_canonical:normalize(Name)}, infinity).

%% @doc Returns all entries with this name, the local one first.
-spec lookup(name()) -> {ok, [entry()]} | {error, absence()}.
lookup(Name) ->
    case barrel_p2p_service_inbox:read(fun barrel_p2p_services:entries/1, Name) of
        [] ->
            explain_absence(Name);
        Entries ->
            {ok, [#service_entry{name = Name, pid = Pid, node = node(Pid), meta = Meta} || {Pid, Meta} <- Entries]}
    end.

%% @doc Returns the local process with this name.
-spec lookup_local(name()) -> {ok, pid()} | {error, absence()}.
lookup_local(Name) ->
    case barrel_p2p_services:pids(Name) of
        [Pid | _] when node(Pid) =:= node() -> {ok, Pid};
        _ -> explain_absence(Name)
    end.

-spec list_services() -> [name()].
list_services() ->
    ok = barrel_p2p_service_inbox:flush(),
    barrel_p2p_services:names().

%% @doc Returns one process with this name, and its node if it is remote. Waits for an unknown name
%% up to 500 ms per retry or, without `retries', for {@link barrel_p2p_lifecycle:first_join_ms/0}.
-spec whereis_service(name(), options()) -> {ok, pid()} | {ok, node(), pid()} | {error, absence()}.
whereis_service(Name, Options) ->
    Wait = retry_timeout(maps:get(retries, Options, 0)),
    Preferred = preferred_tags(Options),
    case read_pids(Name) of
        [] ->
            case explain_absence(Name) of
                {error, not_found} -> await_service(Name, Wait, Options);
                Refusal -> Refusal
            end;
        Pids ->
            case choose_preferred(Preferred, Options, Pids) of
                Pid when node(Pid) =:= node() -> {ok, Pid};
                Pid -> {ok, node(Pid), Pid}
            end
    end.

await_service(Name, Wait, Options) when Wait > 0 ->
    ok = gen_server:call(?MODULE, {await, barrel_p2p_canonical:normalize(Name), Wait}, infinity),
    whereis_service(Name, Options#{retries => 0});
await_service(_Name, _Wait, #{retries := _}) ->
    {error, not_found};
await_service(Name, _Wait, Options) ->
    ok = await_first_join(Name, barrel_p2p_lifecycle:first_join_ms()),
    %% also without a wait, because the join may have ended since the first read
    whereis_service(Name, Options#{retries => 0}).

read_pids(Name) ->
    barrel_p2p_service_inbox:read(fun barrel_p2p_services:pids/1, Name).

explain_absence(Name) ->
    case barrel_p2p_canonical:check_key(Name, ?MAX_BYTES) of
        ok -> {error, not_found};
        {error, _} = Refusal -> Refusal
    end.

await_first_join(_Name, 0) ->
    ok;
%% The processes of this application never wait. They run callbacks of the user, such as log handlers,
%% validators and discovery backends, and the join may depend on them.
await_first_join(Name, Ms) ->
    try
        case application:get_application() of
            {ok, barrel_p2p} -> ok;
            _ -> gen_server:call(?MODULE, {await_first_join, barrel_p2p_canonical:normalize(Name)}, Ms)
        end
    catch
        %% the time is up, or the server has exited
        exit:{_, {gen_server, call, _}} -> ok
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
%% child before the registry has handled the exit, and would otherwise get `already_started'. For the same
%% reason it skips the processes of a {@link barrel_p2p_lost_holders. lost} node.
-spec whereis_name(name()) -> pid() | undefined.
whereis_name(Name) ->
    choose_reachable(barrel_p2p_service_inbox:read(fun barrel_p2p_services:preferred_pids/1, Name)).

choose_reachable([]) ->
    undefined;
choose_reachable(Pids) ->
    Pid = choose(local_first, Pids),
    case node(Pid) =/= node() andalso barrel_p2p_lost_holders:is_lost(node(Pid)) of
        true -> choose_reachable(lists:delete(Pid, Pids));
        false -> Pid
    end.

%% @doc Applies `name_conflict' again to the `via' names that this node has kept beside an older holder.
-spec resolve_conflicts() -> ok.
resolve_conflicts() ->
    gen_server:call(?MODULE, resolve_conflicts, infinity).

%% @doc Subscribes a process to service events. Each call adds a filter.
-spec subscribe(pid(), filter()) -> ok.
subscribe(Pid, Filter) when is_pid(Pid) ->
    gen_server:call(?MODULE, {subscribe, Pid, barrel_p2p_service_watchers:check_filter(Filter)}).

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
check_write(Name, Meta) ->
    case barrel_p2p_services:is_marked_via(Meta) orelse barrel_p2p_canonical:check(Name, Meta, ?MAX_BYTES) of
        true -> {error, reserved_key};
        ok -> check_encoded(Name, Meta);
        {error, _} = Error -> Error
    end.

check_encoded(Name, Meta) ->
    {Normal, Key} = barrel_p2p_canonical:normalize_and_encode(Name),
    case byte_size(Key) + byte_size(barrel_p2p_term:encode(Meta)) > ?MAX_BYTES of
        true -> {error, too_large};
        false -> {ok, Normal, Key}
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
    Links = barrel_p2p_endpoint:links_with_sleepers(),
    Rtts = maps:from_list([{Name, Rtt} || #{name := Name, rtt_us := Rtt} <- Links]),
    %% atoms sort after numbers, so a node without a link ranks last
    Ranked = [{maps:get(atom_to_binary(node(Pid), utf8), Rtts, unknown), Pid} || Pid <- Pids],
    {Best, _} = lists:min(Ranked),
    choose(random, [Pid || {Rtt, Pid} <- Ranked, Rtt =:= Best]).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = barrel_p2p_listeners:add(barrel_p2p_lifecycle, ?MODULE),
    %% registrations and subscriptions survive a restart of this process
    Own = [{Name, Pid} || {Name, Pid, _} <- barrel_p2p_services:own()],
    %% a million exits may arrive at once, and a long mailbox on the heap would slow every garbage collection
    _ = process_flag(message_queue_data, off_heap),
    State = #state{
        owners = barrel_p2p_service_owners:new(),
        announcer = barrel_p2p_service_announcer:new(),
        watchers = barrel_p2p_service_watchers:restore(),
        conflict_broadcasts = barrel_p2p_conflict_resolver:subscribe(),
        withdrawn = barrel_p2p_lifecycle:is_draining()
    },
    _ = barrel_p2p_routine:send_within(?HIDDEN_RETRY_MS, retry_hidden),
    ok = barrel_p2p_conflict_resolver:create_counters(),
    ok = barrel_p2p_lost_holders:follow_channels(),
    {ok, lists:foldl(fun({Name, Pid}, S) -> check_conflict(Name, add_name(Name, Pid, S)) end, State, Own)}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call(Request, From, State) when
    element(1, Request) =:= register; element(1, Request) =:= update; element(1, Request) =:= unregister;
    element(1, Request) =:= evict; Request =:= withdraw; Request =:= announce
->
    {noreply, change({call, Request, From}, State)};
handle_call(resolve_conflicts, _From, #state{conflicts = Conflicts} = State) ->
    {reply, ok, State#state{conflicts = barrel_p2p_conflicts:check_kept(Conflicts)}};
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
handle_call({await_first_join, Name}, From, #state{first_lookups = Lookups} = State) ->
    Ms = barrel_p2p_lifecycle:first_join_ms(),
    case barrel_p2p_services:pids(Name) =:= [] andalso Ms > 0 of
        true ->
            ok = maybe_time_first_lookups(Ms, Lookups),
            Others = maps:get(Name, Lookups, []),
            {noreply, State#state{first_lookups = Lookups#{Name => [From | Others]}}};
        false ->
            {reply, ok, State}
    end;
handle_call({subscribe, Pid, Filter}, _From, #state{watchers = Watchers} = State) ->
    {reply, ok, State#state{watchers = barrel_p2p_service_watchers:add(Pid, Filter, Watchers)}};
handle_call({unsubscribe, Pid}, _From, #state{watchers = Watchers} = State) ->
    {reply, ok, State#state{watchers = barrel_p2p_service_watchers:remove(Pid, Watchers)}};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({changed, Changes}, State) ->
    {noreply, lists:foldl(fun notify_change/2, State, Changes)};
handle_cast(gossip_started, State) ->
    {noreply, change(republish, State)};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(Message, State) ->
    {noreply, handle_other_info(Message, State)}.

handle_other_info({barrel_p2p_entries_written, service, Result}, #state{pending = {_, _}} = State) ->
    apply_postponed(finish_pending(Result, State));
handle_other_info(retry_pending, #state{pending = {Write, From}} = State) ->
    apply_postponed(offer(Write, From, State#state{pending = undefined}));
handle_other_info({subscriber_down, _Monitor, process, Pid, _Reason}, State) ->
    State#state{watchers = barrel_p2p_service_watchers:remove(Pid, State#state.watchers)};
handle_other_info({owner_down, _Monitor, process, Pid, Reason}, State) ->
    change({exit, Pid, Reason}, State);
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
handle_other_info(first_join_changed, #state{first_lookups = Lookups} = State) ->
    case barrel_p2p_lifecycle:first_join_ms() of
        0 -> lists:foldl(fun wake_first_lookups/2, State, maps:keys(Lookups));
        _ -> State
    end;
handle_other_info({timeout, Timer, {expire_exit_note, Name}}, State) ->
    change({expire, Name, Timer}, State);
handle_other_info({Change, Node, Info}, State) when Change =:= nodeup; Change =:= nodedown ->
    ok = barrel_p2p_lost_holders:handle_change(Change, Node, Info),
    State;
handle_other_info(retry_hidden, State) ->
    retry_hidden(),
    ok = barrel_p2p_lost_holders:forget_departed(),
    _ = barrel_p2p_routine:send_within(?HIDDEN_RETRY_MS, retry_hidden),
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

-spec change(change(), #state{}) -> #state{}.
change(Change, #state{pending = undefined} = State) -> apply_change(Change, State);
change(Change, #state{postponed = Postponed} = State) -> State#state{postponed = queue:in(Change, Postponed)}.

apply_postponed(#state{pending = Pending, postponed = Postponed} = State) ->
    case Pending =:= undefined andalso queue:out(Postponed) of
        {{value, Change}, Rest} -> apply_postponed(apply_change(Change, State#state{postponed = Rest}));
        _ -> State
    end.

apply_change({call, Request, From}, State) ->
    apply_call(Request, From, State);
apply_change({exit, Pid, Reason}, State) ->
    handle_owner_exit(Pid, Reason, State);
apply_change({expire, Name, Timer}, #state{exit_notes = Notes} = State) when map_get(Name, Notes) =:= Timer ->
    ok = barrel_p2p_entries:set_services([removal(Name)]),
    State#state{exit_notes = maps:remove(Name, Notes)};
apply_change({expire, _Name, _Timer}, State) ->
    State;
apply_change(republish, #state{withdrawn = Withdrawn} = State) ->
    _ = Withdrawn orelse publish_all(),
    State.

apply_call({register, Name, Key, Pid, Meta}, From, State) ->
    case [{Holder, is_process_alive(Holder)} || Holder <- barrel_p2p_services:own_pids(Name)] of
        [] -> offer_registration({Name, Key, Pid, Meta}, From, State);
        [{_, true}] -> reply(From, {error, already_registered}, State);
        %% the holder has exited, but that has not been handled yet
        [{Holder, false}] ->
            Freed = handle_owner_exit(Holder, noproc, State),
            offer_registration({Name, Key, Pid, Meta}, From, Freed)
    end;
apply_call({update, Name, Key, Meta}, From, State) ->
    case barrel_p2p_services:own_pids(Name) of
        [Pid] -> offer({Name, Key, Pid, barrel_p2p_services:keep_mark(Name, Meta), omit}, From, State);
        [] -> reply(From, {error, not_found}, State)
    end;
apply_call({unregister, Name}, From, State) ->
    case barrel_p2p_services:own_pids(Name) of
        [Pid] ->
            ok = barrel_p2p_entries:set_services([removal(Name)]),
            reply(From, ok, delete_row({service_unregistered, Name, node()}, remove_name(Name, Pid, State)));
        [] ->
            reply(From, ok, State)
    end;
apply_call({evict, _Name, _Time, _Pid, _Winner}, From, #state{withdrawn = true} = State) ->
    reply(From, outdated, State);
apply_call({evict, Name, Time, Pid, Winner}, From, State) ->
    case barrel_p2p_services:own_holder(Name) of
        {ok, {Time, Pid}} -> evict_holder(Name, Pid, Winner, From, State);
        _ -> reply(From, ok, State)
    end;
apply_call(withdraw, From, State) ->
    ok = barrel_p2p_entries:set_services([removal(Name) || {Name, _, _} <- barrel_p2p_services:own()]),
    ok = barrel_p2p_entries:flush_services(From),
    State#state{withdrawn = true};
apply_call(announce, From, State) ->
    ok = publish_all(),
    ok = barrel_p2p_entries:flush_services(From),
    State#state{withdrawn = false}.

reply(From, Reply, State) ->
    gen_server:reply(From, Reply),
    State.

evict_holder(Name, Pid, Winner, From, State) ->
    true = exit(Pid, {name_conflict, Name, Winner}),
    case is_process_alive(Pid) of
        true ->
            ok = maybe_kill_later(Pid),
            apply_call({unregister, Name}, From, State);
        false ->
            reply(From, ok, State)
    end.

%% A loser that traps exits must not work on without its name, unless the application has a rule of its own.
maybe_kill_later(Pid) ->
    case barrel_p2p_config:configured(name_conflict) of
        true ->
            ok;
        false ->
            {ok, _Timer} = timer:kill_after(?LOSER_SHUTDOWN_MS, Pid),
            ok
    end.

add_name(Name, Pid, #state{owners = Owners} = State) ->
    State#state{owners = barrel_p2p_service_owners:add(Name, Pid, Owners)}.

remove_name(Name, Pid, #state{owners = Owners} = State) ->
    State#state{owners = barrel_p2p_service_owners:remove(Name, Pid, Owners)}.

delete_row(Change, #state{conflicts = Conflicts, announcer = Announcer} = State) ->
    Name = element(2, Change),
    Announced = barrel_p2p_service_announcer:announce_end(Name, to_end(Change), Announcer),
    ok = barrel_p2p_services:remove_own(Name),
    Rest = barrel_p2p_conflicts:remove(Name, Conflicts),
    notify_change(Change, State#state{conflicts = Rest, announcer = Announced}).

to_end({service_unregistered, _Name, _Node}) -> unregistered;
to_end({service_down, _Name, _Node, Reason}) -> {exited, Reason}.

%% Replaces each registration of an exited process with an exit note.
handle_owner_exit(Pid, Reason, #state{owners = Owners} = State) ->
    {Names, Others} = barrel_p2p_service_owners:take(Pid, Owners),
    Remove = fun(Name, S) -> note_exit(Name, Reason, delete_row({service_down, Name, node(), Reason}, S)) end,
    {Writes, Removed} = lists:mapfoldl(Remove, State#state{owners = Others}, Names),
    ok = barrel_p2p_entries:set_services(Writes),
    Removed.

note_exit(Name, Reason, #state{exit_notes = Notes, withdrawn = false} = State) when map_size(Notes) < ?MAX_EXIT_NOTES ->
    Timer = erlang:start_timer(?EXIT_NOTE_TTL_MS, self(), {expire_exit_note, Name}),
    {{barrel_p2p_canonical:encode(Name), barrel_p2p_services:exit_note(Reason)}, State#state{exit_notes = Notes#{Name => Timer}}};
note_exit(Name, _Reason, State) ->
    {removal(Name), State}.

%%%===================================================================
%%% Writing
%%%===================================================================

offer_registration({Name, Key, Pid, Meta}, From, #state{announcer = Announcer} = State) ->
    {Plan, Stamped, Reserved} = barrel_p2p_service_announcer:stamp(Name, Meta, Announcer),
    offer({Name, Key, Pid, Stamped, Plan}, From, State#state{announcer = Reserved}).

%% While services are withdrawn, they exist only in the local table.
offer(Write, From, #state{withdrawn = true} = State) ->
    insert_row(Write, From, State);
offer({_Name, Key, Pid, Meta, _Plan} = Write, From, State) ->
    case barrel_p2p_entries:offer_service(Key, barrel_p2p_services:entry(Pid, Meta)) of
        ok -> insert_row(Write, From, State);
        wait -> State#state{pending = {Write, From}}
    end.

finish_pending(ok, #state{pending = {Write, From}} = State) ->
    insert_row(Write, From, State#state{pending = undefined});
finish_pending(Error, #state{pending = {_, From}, failing_since = Known} = State) ->
    Now = barrel_p2p_time:now_ms(),
    %% atoms sort after numbers
    Since = min(Now, Known),
    case Error of
        {error, not_listening} when Now < Since + ?NO_GOSSIP_MS ->
            _ = erlang:send_after(?NO_GOSSIP_RETRY_MS, self(), retry_pending),
            State#state{failing_since = Since};
        _ ->
            reply(From, Error, State#state{pending = undefined})
    end.

insert_row({Name, _Key, Pid, Meta, _Plan} = Write, From, #state{exit_notes = Notes} = State) ->
    Written = State#state{exit_notes = maps:remove(Name, Notes), failing_since = undefined},
    case barrel_p2p_services:insert_own(Name, Pid, Meta) of
        [{service_registered, _, _} = Event] ->
            %% first, so that it precedes the next message of the caller and of a subscriber
            ok = maybe_announce(Write, State),
            reply(From, ok, notify_change(Event, add_name(Name, Pid, Written)));
        Updates ->
            reply(From, ok, lists:foldl(fun notify_change/2, Written, Updates))
    end.

maybe_announce({_Name, Key, Pid, Meta, announce}, #state{withdrawn = false, announcer = Announcer}) ->
    barrel_p2p_service_announcer:announce_registration(Key, Pid, Meta, Announcer);
maybe_announce(_Write, _State) ->
    ok.

publish_all() ->
    Own = barrel_p2p_services:own(),
    barrel_p2p_entries:set_services([{barrel_p2p_canonical:encode(Name), barrel_p2p_services:entry(Pid, Meta)} || {Name, Pid, Meta} <- Own]).

removal(Name) ->
    {barrel_p2p_canonical:encode(Name), undefined}.

%%%===================================================================
%%% Notifying subscribers
%%%===================================================================

notify_change(Event, #state{watchers = Watchers} = State) ->
    ok = barrel_p2p_service_watchers:notify(Event, Watchers),
    wake_waiters(Event, check_conflict(element(2, Event), State)).

check_conflict(Name, #state{conflicts = Conflicts} = State) ->
    State#state{conflicts = barrel_p2p_conflicts:check(Name, Conflicts)}.

wake_waiters({service_registered, Name, _Node}, #state{waiting = Waiting} = State) when
    is_map_key(Name, Waiting); is_map_key(Name, State#state.first_lookups)
->
    Wake = fun(Timer, From) ->
        _ = erlang:cancel_timer(Timer),
        gen_server:reply(From, ok)
    end,
    ok = maps:foreach(Wake, maps:get(Name, Waiting, #{})),
    wake_first_lookups(Name, State#state{waiting = maps:remove(Name, Waiting)});
wake_waiters(_Change, State) ->
    State.

%% No event reports that the time of the first join is up.
maybe_time_first_lookups(Ms, Lookups) when map_size(Lookups) =:= 0 ->
    _ = erlang:send_after(Ms, self(), first_join_changed),
    ok;
maybe_time_first_lookups(_Ms, _Lookups) ->
    ok.

wake_first_lookups(Name, #state{first_lookups = Lookups} = State) ->
    lists:foreach(fun(From) -> gen_server:reply(From, ok) end, maps:get(Name, Lookups, [])),
    State#state{first_lookups = maps:remove(Name, Lookups)}.
