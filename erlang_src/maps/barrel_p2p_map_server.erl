%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process of one replicated map. It writes the map's ETS table, notifies subscribers
%%% and runs the validator on values from other nodes. A validator may block, which in
%%% `barrel_p2p_gossip' would stop all members, services and maps.
%%%
%%% <b>Replay.</b> The process opens the map in the gossip node, and opens it again whenever the
%%% gossip node restarts. After each open it requests a replay (`map_show'): the gossip node reports
%%% every visible entry, in order with all other events. Rows that the replay did not report are
%%% deleted. The table is never emptied, so readers see no gap during a restart.
%%%
%%% <b>Recall.</b> A restarted gossip node may have lost entries that only this table still has.
%%% If no other node supplies them in time, they are written back from the table (`map_recall').
%%%
%%% <b>Writes.</b> Writes are queued until `map_ready', because a restarted node must first receive
%%% its own earlier writes. They then go through `barrel_p2p_gossip'. Its reply follows the events
%%% that the write caused, so the table is up to date when the caller gets its result.
%%%
%%% <b>First sync.</b> `map_ready' comes after 2 s at the latest. A linked process waits until the entries have
%%% really arrived, once in each epoch of {@link barrel_p2p_lifecycle}.
%%%
%%% <b>Unreadable file.</b> A map with `persist' keeps working while its file cannot be read, with the
%%% entries of other nodes and new local writes. `map_unread' reports this state. `map_read' follows
%%% when the entries of the file have been loaded.
%%%
%%% `barrel_p2p_gossip' is not monitored: if it dies, each outstanding request fails on its own.
-module(barrel_p2p_map_server).
-behaviour(gen_server).

%% API
-export([start_link/1, await_open/1, request_open/1, close/1]).
%% gen_server
-export([init/1, handle_continue/2, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([write/0, call/0]).

-type args() :: #{
    name := barrel_p2p_map:name(),
    id := non_neg_integer(),
    table := ets:table(),
    options := barrel_p2p_map:options()
}.

%% The immutable part of the state.
-record(map, {
    name :: barrel_p2p_map:name(),
    id :: non_neg_integer(),
    table :: ets:table(),
    options :: barrel_p2p_map:options()
}).

-record(state, {
    map :: #map{},
    %% incremented by each open; identifies stale replies and timers
    epoch = 0 :: non_neg_integer(),
    opened = waiting :: waiting | ok | {error, term()},
    ready = false :: boolean(),
    %% the map was opened without the entries of its file
    unreadable = false :: boolean(),
    %% the table has received all entries of the file; always true without `persist'
    read :: boolean(),
    %% callers waiting for `handle_open_reply', and writes waiting for `ready', newest first; both are
    %% bounded by the number of callers, because callers block
    openers = [] :: [gen_server:from()],
    queued = [] :: [{gen_server:from(), write()}],
    %% the callers that wait for the next event, each with the state of its goal, and their timer
    pursuers = none :: none | {Timer :: reference(), [{gen_server:from(), barrel_p2p_nif:map_progress()}]},
    requests :: gen_server:request_id_collection(),
    %% local writes in flight; their values need no second validation
    validated = #{} :: #{Key :: binary() => Value :: binary()},
    %% entries with a non-canonical key encoding, and entries that exceed the atom budget
    keys = barrel_p2p_map_keys:new() :: barrel_p2p_map_keys:keys(),
    hidden :: barrel_p2p_hidden:table(),
    hidden_timer :: barrel_p2p_hidden:timer(),
    %% a `map_sort' request is outstanding, see `barrel_p2p_map_keys'
    sorting = false :: boolean(),
    %% the keys of the table that the replay has not reported (`none' outside a replay), and whether
    %% the replay has ended (`sorting': all entries were reported, but some keys are undecided)
    unreported = none :: none | #{barrel_p2p_map:key() => []},
    replay_done = false :: boolean() | sorting,
    %% rows that the replay did not report: an epoch while other nodes may still supply them,
    %% `recalled' after ?UNCONFIRMED_MS, when they are written back
    unconfirmed = none :: none | non_neg_integer() | recalled,
    %% this node saw no other member for longer than `tombstone_ttl_ms'
    isolated = false :: boolean(),
    %% successful writes of an earlier epoch, which the table may lack; replied to after the replay
    deferred = [] :: [{gen_server:from(), write()}],
    %% the epoch of `barrel_p2p_lifecycle' in which the last first sync has begun
    first_sync = waiting :: {ok, pos_integer()} | waiting,
    %% the map is being closed and must not be opened again
    closing = false :: boolean(),
    %% the last reason why opening failed, so that it is logged only once
    last_error :: undefined | term(),
    subscribers :: barrel_p2p_subscribers:subscribers([])
}).

%% With `always' a removal is written also for a key without a value.
-type write() ::
    {put, Key :: binary(), Value :: binary()}
    | {remove, Key :: binary(), if_present | always | {exactly, ValueOrStamp :: binary() | pos_integer()}}.

%% `with_request' sends a request for copies behind the write. Its answer goes to the alias.
-type call() :: write() | {with_request, write(), {Alias :: reference(), fun()}}.

%% After a disk error the map stays open, in memory only.
-define(is_disk_error(Reason), (element(1, Reason) =:= disk)).

%% Delay before a request is repeated that the gossip node refused with `busy'.
-define(BUSY_RETRY_MS, 100).
%% Undecided keys in one `map_sort' request. Sorting them takes the gossip thread less than a millisecond.
-define(SORT_BATCH, 500).
%% Delay before a failed open is repeated. A missing endpoint does not come back quickly.
-define(OPEN_RETRY_MS, 10000).
%% How long a restarted gossip node gets to fetch the entries that only other nodes have.
-define(UNCONFIRMED_MS, 30000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link(args()) -> {ok, pid()} | {error, term()}.
start_link(Args) ->
    gen_server:start_link(?MODULE, Args, []).

%% @doc Waits until the map is open and the table has the entries of its file, or until either has failed.
-spec await_open(pid()) -> ok | {error, term()}.
await_open(Pid) ->
    call(Pid, await_open).

%% @doc Asynchronous {@link await_open/1}. Get the result with `gen_server:receive_response/2'.
-spec request_open(pid()) -> gen_server:request_id().
request_open(Pid) ->
    gen_server:send_request(Pid, await_open).

%% @doc Closes the map in the gossip node and deletes it from the disk. The process is unusable afterwards.
-spec close(pid()) -> ok | {error, barrel_p2p_map:error()}.
close(Pid) ->
    call(Pid, close).

call(Pid, Request) ->
    try
        gen_server:call(Pid, Request, infinity)
    catch
        exit:{_Reason, {gen_server, call, _}} -> {error, no_such_map}
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(args()) -> {ok, #state{}, {continue, open}}.
init(#{name := Name, id := Id, table := Table, options := Options}) ->
    ok = barrel_p2p_map_sup:set_pid(Name, Id, self()),
    %% The gossip node repeats the report of a limit that still holds.
    ok = barrel_p2p_map_limits:update(Name, []),
    Known = barrel_p2p_map_sup:subscribers(Name),
    {ok, Table, File} = barrel_p2p_map_sup:find_table(Name),
    Hidden = barrel_p2p_hidden:new(),
    ok = barrel_p2p_map_sup:set_hidden(Name, Hidden),
    State = #state{
        map = #map{name = Name, id = Id, table = Table, options = Options},
        read = File =:= read,
        requests = gen_server:reqids_new(),
        hidden = Hidden,
        subscribers = lists:foldl(fun(Pid, Acc) -> barrel_p2p_subscribers:put(Pid, [], Acc) end, barrel_p2p_subscribers:new(), Known)
    },
    {ok, State, {continue, open}}.

-spec handle_continue(open, #state{}) -> {noreply, #state{}}.
handle_continue(open, State) ->
    {noreply, begin_first_sync(open(State))}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call(await_open, From, #state{openers = Openers} = State) ->
    {noreply, reply_to_openers(State#state{openers = [From | Openers]})};
handle_call(close, From, #state{map = #map{id = Map}} = State) ->
    Close = fun(Node, Id) -> barrel_p2p_nif:map_close(Node, Id, Map) end,
    {noreply, request(Close, {close, From}, State#state{closing = true})};
handle_call({pursue, Ticket, Goal, Known}, From, #state{map = #map{id = Map}, epoch = Epoch} = State) ->
    Pursue = fun(Node, Id) -> barrel_p2p_nif:map_pursue(Node, Id, Map, Ticket, Goal) end,
    {noreply, request(Pursue, {pursued, Epoch, State#state.replay_done, Known, From}, State)};
handle_call({subscribe, Pid}, _From, #state{map = #map{name = Name}, subscribers = Subscribers} = State) ->
    Added = barrel_p2p_subscribers:put(Pid, [], Subscribers),
    ok = barrel_p2p_map_sup:add_subscriber(Name, Pid),
    {reply, ok, State#state{subscribers = Added}};
handle_call({unsubscribe, Pid}, _From, State) ->
    {reply, ok, unsubscribe(Pid, State)};
handle_call({until, Time, Write}, From, State) ->
    case os:system_time(millisecond) =< Time of
        true -> handle_call(Write, From, State);
        false -> {reply, expired, State}
    end;
handle_call({with_request, Write, Request}, From, State) ->
    {noreply, write_with_request(Write, Request, From, State)};
handle_call(Write, From, State) when element(1, Write) =:= put; element(1, Write) =:= remove ->
    {noreply, write(Write, From, State)};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({gossip_event, Event}, State) ->
    {noreply, release_pursuers(sort_undecided(handle_event(Event, State)))};
handle_info({timeout, Timer, repeat_goals}, #state{pursuers = {Timer, _}} = State) ->
    {noreply, release_pursuers(State)};
handle_info({gossip_started, LastSeen}, #state{map = Map} = State) ->
    #map{name = Name, options = #{tombstone_ttl_ms := Ttl}} = Map,
    ok = barrel_p2p_map_limits:update(Name, []),
    Opened = #state{epoch = Epoch} = open(reply_deferred({error, not_listening}, State)),
    _ = erlang:send_after(?UNCONFIRMED_MS, self(), {confirmed, Epoch}),
    Isolated = is_integer(LastSeen) andalso erlang:monotonic_time(millisecond) - LastSeen >= Ttl,
    %% an earlier isolation still counts while its rows are unconfirmed
    StillIsolated = State#state.unconfirmed =/= none andalso State#state.isolated,
    {noreply, Opened#state{unconfirmed = Epoch, isolated = Isolated orelse StillIsolated}};
handle_info(begin_first_sync, State) ->
    {noreply, begin_first_sync(State)};
handle_info({first_sync_ended, {ok, Epoch} = FirstSync}, #state{map = #map{name = Name}, first_sync = FirstSync} = State) ->
    ok = barrel_p2p_map_limits:update(Name, []),
    ok = barrel_p2p_map_sup:set_synced(Name, Epoch),
    ok = barrel_p2p_gossip:map_synced(),
    {noreply, State};
handle_info({confirmed, Epoch}, #state{unconfirmed = Epoch} = State) ->
    {noreply, reconcile_table(State#state{unconfirmed = recalled})};
handle_info({open, Epoch}, #state{epoch = Epoch} = State) ->
    {noreply, open(State)};
handle_info({show, Epoch, After}, #state{epoch = Epoch} = State) ->
    {noreply, request_replay(After, State)};
handle_info({recall, Epoch, Keys}, #state{epoch = Epoch} = State) ->
    {noreply, recall(Keys, State)};
handle_info({write_each, Encodings, From, Write, Answer}, State) ->
    {noreply, write_each(Encodings, From, Write, Answer, State)};
handle_info({timeout, Timer, Step}, #state{hidden = Hidden, hidden_timer = Timer} = State) ->
    {Entries, Next} = barrel_p2p_hidden:next(Hidden, Step),
    Show = fun({Key, [Key, Value]}, Acc) -> apply_entry(Key, Value, Acc) end,
    {noreply, sort_undecided(lists:foldl(Show, State#state{hidden_timer = Next}, Entries))};
handle_info({sort, Epoch}, #state{epoch = Epoch} = State) ->
    {noreply, sort_undecided(State#state{sorting = false})};
handle_info({subscriber_down, _Monitor, process, Pid, _Reason}, State) ->
    {noreply, unsubscribe(Pid, State)};
handle_info(Message, #state{requests = Requests} = State) ->
    case gen_server:check_response(Message, Requests, true) of
        {{reply, Result}, Label, Rest} -> {noreply, handle_reply(Label, Result, State#state{requests = Rest})};
        %% barrel_p2p_gossip died; after its restart it sends `gossip_started'
        {{error, _}, Label, Rest} -> {noreply, handle_reply(Label, {error, closed}, State#state{requests = Rest})};
        _ -> {noreply, State}
    end.

%%%===================================================================
%%% Requests to the gossip node
%%%===================================================================

open(#state{closing = true} = State) ->
    State;
open(#state{map = #map{name = Name, id = Map, options = Options}, epoch = Last} = State) ->
    Given = maps:with([persist, prune_on_peer_down, tombstone_ttl_ms], Options),
    Native = Given#{
        awaits_keepers => barrel_p2p_map_unfetched:awaits_keepers(Name),
        hold_removals => maps:get(hold_removals, Options, true)
    },
    Epoch = Last + 1,
    ok = barrel_p2p_gossip:follow(Map),
    request(
        fun(Node, Id) -> barrel_p2p_nif:map_open(Node, Id, Map, Native) end,
        {open, Epoch},
        State#state{
            epoch = Epoch,
            opened = waiting,
            ready = false,
            unreadable = false,
            sorting = false,
            unreported = none,
            replay_done = false
        }
    ).

begin_first_sync(#state{map = #map{name = Name, options = Options}, first_sync = Last} = State) ->
    case barrel_p2p_lifecycle:epoch() of
        Epoch when Epoch =:= Last; Epoch =:= waiting ->
            State;
        Epoch ->
            Server = self(),
            _ = barrel_p2p_spawn:linked(fun() ->
                ok = barrel_p2p_map_first_sync:run(Name, Options, Epoch),
                Server ! {first_sync_ended, Epoch}
            end),
            State#state{first_sync = Epoch}
    end.

request_replay(After, #state{map = #map{id = Map}, epoch = Epoch} = State) ->
    Show = fun(Node, Id) -> barrel_p2p_nif:map_show(Node, Id, Map, After) end,
    request(Show, {show, Epoch, After}, State).

%% For keys with several different values, asks the gossip node which value is the newest.
sort_undecided(#state{replay_done = ReplayDone, sorting = Sorting} = State) when ReplayDone =:= false; Sorting ->
    State;
sort_undecided(#state{map = #map{id = Map}, epoch = Epoch, replay_done = ReplayDone, keys = Keys} = State) ->
    case barrel_p2p_map_keys:take_undecided(?SORT_BATCH, Keys) of
        {[], _} when ReplayDone =:= sorting ->
            reconcile_table(finish_read(State#state{replay_done = true}));
        {[], _} ->
            State;
        {Entries, Asked} ->
            Sort = fun(Node, Id) -> barrel_p2p_nif:map_sort(Node, Id, Map, Entries) end,
            request(Sort, {sorted, Epoch}, State#state{keys = Asked, sorting = true})
    end.

%% The request is about the entry that the key has when it reaches the gossip node. So it is sent only
%% behind a write that takes one step, and that leaves at once.
write_with_request(Write, {Alias, Fun}, From, #state{opened = ok, ready = true, unreported = none} = State) ->
    Written = write(Write, From, State),
    case barrel_p2p_map_keys:is_empty(State#state.keys) of
        true -> request(Fun, {requested, Alias}, Written);
        false -> handle_reply({requested, Alias}, {error, busy}, Written)
    end;
write_with_request(Write, {Alias, _Fun}, From, State) ->
    handle_reply({requested, Alias}, {error, busy}, write(Write, From, State)).

write(_Write, From, #state{opened = {error, Reason} = Error} = State) when not ?is_disk_error(Reason) ->
    gen_server:reply(From, Error),
    State;
write(Write, From, #state{ready = false, queued = Queued} = State) ->
    State#state{queued = [{From, Write} | Queued]};
write({put, Key, Value} = Write, From, #state{map = #map{id = Map}, epoch = Epoch, validated = Validated} = State) ->
    Put = fun(Node, Id) -> barrel_p2p_nif:map_put(Node, Id, Map, Key, Value) end,
    request(Put, {written, Epoch, From, Write}, State#state{validated = Validated#{Key => Value}});
write({remove, Key, _} = Write, From, #state{epoch = Epoch} = State) ->
    Term = decode_key(Key),
    case {barrel_p2p_map_keys:encodings(Term, State#state.keys), unreported_row(Term, State)} of
        %% Recall the row first. Removing a key that the gossip node does not know yet leaves no
        %% tombstone, so the value would come back from other nodes.
        {[], [Row]} -> request_recall(Row, false, {recalled_for_remove, Epoch, From, Write}, State);
        {[], []} -> request_remove(Write, From, State);
        {Encodings, _} -> write_each(Encodings ++ [canonical], From, Write, ok, State)
    end.

request_remove({remove, Key, Mode} = Write, From, #state{map = #map{id = Map}, epoch = Epoch} = State) ->
    request(removal(Map, Key, Mode), {written, Epoch, From, Write}, State).

removal(Map, Key, if_present) ->
    fun(Node, Id) -> barrel_p2p_nif:map_remove(Node, Id, Map, Key) end;
removal(Map, Key, always) ->
    fun(Node, Id) -> barrel_p2p_nif:map_erase(Node, Id, Map, Key) end;
removal(Map, Key, {exactly, Value}) ->
    fun(Node, Id) -> barrel_p2p_nif:map_remove_exact(Node, Id, Map, Key, Value) end.

%% Applies a write to each of the given encodings of its key in turn, then replies to the caller.
write_each([], From, _Write, Answer, State) ->
    gen_server:reply(From, Answer),
    State;
write_each([Encoding | _] = Encodings, From, Write, Answer, #state{map = #map{id = Map}, epoch = Epoch} = State) ->
    Key =
        case Encoding of
            canonical -> element(2, Write);
            _ -> Encoding
        end,
    Fun =
        case Write of
            {put, _, Value} -> fun(Node, Id) -> barrel_p2p_nif:map_put(Node, Id, Map, Key, Value) end;
            {remove, _, Mode} -> removal(Map, Key, Mode)
        end,
    request(Fun, {written_each, Epoch, From, Write, Answer, Encodings}, State).

%% After the canonical entry of a key was written, writes the same value to its other encodings. One of
%% them would otherwise stay the newest if the canonical entry had that value already.
finish_put(From, {put, Key, _} = Write, Answer, #state{keys = Keys} = State) ->
    Others =
        case barrel_p2p_map_keys:is_empty(Keys) of
            true -> [];
            false -> lists:delete(canonical, barrel_p2p_map_keys:encodings(decode_key(Key), Keys))
        end,
    write_each(Others, From, Write, Answer, forget_validated(Write, State)).

%% Cannot fail: the bytes were encoded on this node.
decode_key(Bytes) ->
    {ok, Term} = barrel_p2p_term:decode(Bytes),
    Term.

request(Fun, Label, #state{requests = Requests} = State) ->
    State#state{requests = barrel_p2p_gossip:request_write(Fun, Label, Requests)}.

%%%===================================================================
%%% Replies of the gossip node
%%%===================================================================

%% The first argument is the label given to `request/3'.
handle_reply({open, Epoch}, Result, #state{epoch = Epoch} = State) ->
    handle_open_reply(Result, State);
handle_reply({show, Epoch, After}, Result, #state{epoch = Epoch} = State) ->
    handle_replay_reply(Result, After, State);
handle_reply({sorted, Epoch}, {sorted, Entries}, #state{epoch = Epoch, keys = Keys} = State) ->
    {Changes, Sorted} = barrel_p2p_map_keys:sort(Entries, Keys),
    sort_undecided(update_rows(Changes, State#state{keys = Sorted, sorting = false}));
handle_reply({sorted, Epoch}, {error, busy}, #state{epoch = Epoch} = State) ->
    _ = erlang:send_after(?BUSY_RETRY_MS, self(), {sort, Epoch}),
    State;
handle_reply({pursued, Epoch, WasReplayed, Known, From}, Result, State) ->
    case to_progress(Result, WasReplayed =:= true andalso Epoch =:= State#state.epoch, State) of
        Known when WasReplayed =:= State#state.replay_done ->
            add_pursuer({From, Known}, State);
        Progress ->
            gen_server:reply(From, Progress),
            State
    end;
%% The request reached a restarted gossip node before the map was opened there.
handle_reply({Step, OldEpoch, From, Write}, {error, no_such_map}, #state{epoch = Epoch} = State) when
    Step =:= written orelse Step =:= recalled_for_remove, OldEpoch < Epoch
->
    write(Write, From, forget_validated(Write, State));
handle_reply({recalled_for_remove, _, From, Write}, ok, State) ->
    request_remove(Write, From, State);
%% The recall succeeded but is not durable. The removal reports the same error to the caller.
handle_reply({recalled_for_remove, _, From, Write}, {error, {disk, _}}, State) ->
    request_remove(Write, From, State);
handle_reply({recalled_for_remove, _, From, _}, Error, State) ->
    gen_server:reply(From, api_result(Error)),
    State;
handle_reply(
    {written, OldEpoch, From, Write},
    ok,
    #state{epoch = Epoch, opened = Opened, unreported = Unreported, deferred = Deferred} = State
) when
    OldEpoch < Epoch, Opened =:= waiting orelse Unreported =/= none
->
    State#state{deferred = [{From, Write} | Deferred]};
handle_reply({recalled, Epoch, [_ | Keys] = All}, Result, #state{epoch = Epoch} = State) ->
    case Result of
        {error, busy} ->
            _ = erlang:send_after(?BUSY_RETRY_MS, self(), {recall, Epoch, All}),
            State;
        %% `gossip_started' follows
        {error, Reason} when Reason =:= closed; Reason =:= not_listening ->
            State;
        _ ->
            recall(Keys, State)
    end;
%% If another node had already removed the key, no event was sent, so the row is deleted here.
handle_reply({written, _, From, {remove, Key, _}}, Result, State) when
    Result =:= ok; element(1, element(2, Result)) =:= disk
->
    Gone = [K || {K, _} <- unreported_row(decode_key(Key), State)],
    Next = lists:foldl(fun delete_row/2, State, Gone),
    gen_server:reply(From, Result),
    Next;
handle_reply({written, _, From, {put, _, _} = Write}, ok, State) ->
    finish_put(From, Write, ok, State);
handle_reply({written, _, From, {put, _, _} = Write}, {error, {disk, _}} = Error, State) ->
    finish_put(From, Write, Error, State);
handle_reply({written, _, From, Write}, Result, #state{map = #map{name = Name}} = State) ->
    ok = report_refusal(Name, Result),
    gen_server:reply(From, api_result(Result)),
    forget_validated(Write, State);
handle_reply({written_each, _, From, Write, Answer, [_ | Encodings]}, ok, State) ->
    write_each(Encodings, From, Write, Answer, State);
handle_reply({written_each, _, From, Write, Answer, Encodings}, {error, busy}, State) ->
    _ = erlang:send_after(?BUSY_RETRY_MS, self(), {write_each, Encodings, From, Write, Answer}),
    State;
handle_reply({written_each, OldEpoch, From, Write, _, _}, {error, no_such_map}, #state{epoch = Epoch} = State) when
    OldEpoch < Epoch
->
    write(Write, From, State);
handle_reply({written_each, _, From, Write, _, [_ | Encodings]}, {error, {disk, _}} = Error, State) ->
    write_each(Encodings, From, Write, Error, State);
handle_reply({written_each, _, From, _, _, _}, Error, State) ->
    gen_server:reply(From, api_result(Error)),
    State;
handle_reply({requested, Alias}, Result, State) ->
    Alias ! {Alias, Result},
    State;
handle_reply({close, From}, {error, Reason} = Error, State) when
    Reason =:= busy; Reason =:= closed; Reason =:= not_listening
->
    gen_server:reply(From, api_result(Error)),
    open(State#state{closing = false});
handle_reply({close, From}, Result, State) ->
    gen_server:reply(From, Result),
    State;
handle_reply(_StaleLabel, _Result, State) ->
    State.

report_refusal(Name, {error, full}) -> barrel_p2p_map_limits:report(Name, writes_full);
report_refusal(Name, {error, busy}) -> barrel_p2p_map_limits:report(Name, writes_busy);
report_refusal(_Name, _Result) -> ok.

%% The table is current only after a replay. A request before it may also have found the map not yet open.
to_progress({error, bad_goal}, _IsCurrent, _State) -> bad_goal;
to_progress(_Result, _IsCurrent, #state{opened = {error, Reason}}) when not is_tuple(Reason) -> no_replica;
to_progress({ok, Progress}, true, _State) -> Progress;
to_progress({ok, _}, false, _State) -> fetching;
to_progress({error, _}, _IsCurrent, _State) -> waiting.

add_pursuer(Pursuer, #state{pursuers = none} = State) ->
    Timer = erlang:start_timer(barrel_p2p_map_goal:repeat_ms(), self(), repeat_goals),
    State#state{pursuers = {Timer, [Pursuer]}};
add_pursuer(Pursuer, #state{pursuers = {Timer, Pursuers}} = State) ->
    State#state{pursuers = {Timer, [Pursuer | Pursuers]}}.

release_pursuers(#state{pursuers = none} = State) ->
    State;
release_pursuers(#state{pursuers = {Timer, Pursuers}} = State) ->
    _ = erlang:cancel_timer(Timer),
    lists:foreach(fun({From, Progress}) -> gen_server:reply(From, Progress) end, Pursuers),
    State#state{pursuers = none}.

forget_validated({put, Key, Value}, #state{validated = Validated} = State) when map_get(Key, Validated) =:= Value ->
    State#state{validated = maps:remove(Key, Validated)};
forget_validated(_Write, State) ->
    State.

%% Translates an internal error into the one that the API documents.
api_result({error, closed}) -> {error, not_listening};
api_result(Result) -> Result.

%%%===================================================================
%%% Opening, replay and recall
%%%===================================================================

%% Earlier events are obsolete: they came from a previous gossip node, or the replay repeats them.
handle_open_reply(ok, State) ->
    request_replay(<<>>, reply_to_openers(start_replay(State#state{opened = ok, last_error = undefined})));
%% The map has no file until the next restart and is kept in memory.
handle_open_reply({error, {disk, _} = Reason} = Error, State) ->
    request_replay(<<>>, reply_to_openers(start_replay(log_open_error(Reason, State#state{opened = Error}))));
%% `gossip_started' follows
handle_open_reply({error, closed}, State) ->
    State;
handle_open_reply({error, busy}, #state{epoch = Epoch} = State) ->
    _ = erlang:send_after(?BUSY_RETRY_MS, self(), {open, Epoch}),
    State;
handle_open_reply({error, Reason} = Error, #state{epoch = Epoch, queued = Queued} = State) ->
    %% Writes return this error until a retry succeeds.
    _ = erlang:send_after(?OPEN_RETRY_MS, self(), {open, Epoch}),
    lists:foreach(fun({From, _}) -> gen_server:reply(From, api_result(Error)) end, Queued),
    reply_to_openers(log_open_error(Reason, State#state{opened = api_result(Error), queued = []})).

%% The replay reports every entry again, including the hidden ones.
start_replay(#state{map = #map{table = Table}, hidden = Hidden} = State) ->
    ok = barrel_p2p_hidden:remove_matching(Hidden, '_'),
    Keys = ets:select(Table, [{{'$1', '_'}, [], ['$1']}]),
    State#state{unreported = maps:from_keys(Keys, [])}.

%% Does not log `not_listening' (logged elsewhere), an error that a waiting caller gets, or a repetition.
log_open_error(not_listening, State) ->
    State;
log_open_error({disk, _}, #state{map = #map{options = #{internal := true}}} = State) ->
    State;
log_open_error(Reason, #state{openers = [_ | _]} = State) ->
    State#state{last_error = Reason};
log_open_error(Reason, #state{last_error = Reason} = State) ->
    State;
log_open_error(Reason, #state{map = #map{name = Name}} = State) ->
    barrel_p2p_log:report(error, "a map cannot be opened", #{map => Name, reason => Reason}),
    State#state{last_error = Reason}.

%% The gossip node logs every other error of the file.
log_denied({error, #{denied := Denied, text := Text, remedy := Remedy}}, #state{map = #map{name = Name, options = Options}}) when
    Denied =/= false, not is_map_key(internal, Options)
->
    barrel_p2p_log:report(error, "a map with persist cannot be stored", #{map => Name, cause => Text, remedy => Remedy});
log_denied(_Disk, _State) ->
    ok.

%% Callers wait until the table has the entries of the file, unless the file is unreadable.
reply_to_openers(#state{opened = waiting} = State) ->
    State;
reply_to_openers(#state{opened = ok, read = false, unreadable = false} = State) ->
    State;
reply_to_openers(#state{opened = Opened, openers = Openers} = State) ->
    lists:foreach(fun(From) -> gen_server:reply(From, Opened) end, Openers),
    State#state{openers = []}.

%% Marks the file as read once the replay has ended and the gossip node has loaded the file.
finish_read(#state{unreadable = false, read = false, replay_done = true, map = #map{name = Name}} = State) ->
    ok = barrel_p2p_map_sup:set_file(Name, read),
    reply_to_openers(State#state{read = true});
finish_read(State) ->
    State.

reply_deferred(Answer, #state{deferred = Deferred} = State) ->
    lists:foldl(
        fun
            ({From, {put, _, _} = Write}, Acc) when Answer =:= ok ->
                finish_put(From, Write, ok, Acc);
            ({From, Write}, Acc) ->
                gen_server:reply(From, Answer),
                forget_validated(Write, Acc)
        end,
        State#state{deferred = []},
        Deferred
    ).

handle_replay_reply({more, Entries}, _After, State) ->
    {Last, _Value} = lists:last(Entries),
    apply_page(Entries, request_replay(Last, State));
handle_replay_reply({ok, Entries}, _After, State) ->
    Applied = apply_page(Entries, State),
    release_pursuers(sort_undecided(Applied#state{replay_done = sorting}));
handle_replay_reply({error, busy}, After, #state{epoch = Epoch} = State) ->
    _ = erlang:send_after(?BUSY_RETRY_MS, self(), {show, Epoch, After}),
    State;
%% `gossip_started' follows
handle_replay_reply({error, _}, _After, State) ->
    State.

apply_page(Entries, State) ->
    lists:foldl(fun({Key, Value}, Acc) -> apply_entry(Key, Value, Acc) end, State, Entries).

%% Deletes rows that the replay did not report, once it has ended and the map is ready.
%%
%% A restarted gossip node can be ready before it has the entries of other nodes, because it waits for them
%% only for a limited time. So after a restart such rows stay for ?UNCONFIRMED_MS, and those that are still
%% unreported are then recalled. After a long isolation the recall applies only if the map has no entries
%% of other nodes. With `prune_on_peer_down' nothing is recalled: the table does not record the writers.
reconcile_table(#state{map = Map, replay_done = true, ready = true, unreported = #{} = Keys} = State) ->
    #map{options = Options} = Map,
    Unreported = maps:keys(Keys),
    case {Unreported, State#state.unconfirmed, Options} of
        {[_ | _], recalled, #{prune_on_peer_down := false}} -> recall(Unreported, reply_deferred(ok, State));
        {[_ | _], Since, _} when is_integer(Since) -> reply_deferred(ok, State);
        _ -> reply_deferred(ok, lists:foldl(fun delete_row/2, finish_replay(State#state{unconfirmed = none}), Unreported))
    end;
reconcile_table(State) ->
    State.

finish_replay(#state{keys = Keys, epoch = Epoch} = State) ->
    {Changes, Confirmed} = barrel_p2p_map_keys:finish_replay(Epoch, Keys),
    update_rows(Changes, State#state{keys = Confirmed, unreported = none}).

%% The row of a key, if a replay is in progress and has not reported that key.
unreported_row(Key, #state{map = #map{table = Table}, unreported = Unreported}) when
    is_map_key(Key, Unreported)
->
    ets:lookup(Table, Key);
unreported_row(_Key, _State) ->
    [].

%% Recalls one row at a time. Rows that the gossip node refuses are deleted at the end.
recall([], State) ->
    reconcile_table(State#state{unconfirmed = none});
recall([Key | More] = Keys, State) ->
    case unreported_row(Key, State) of
        [Row] -> request_recall(Row, State#state.isolated, {recalled, State#state.epoch, Keys}, State);
        [] -> recall(More, State)
    end.

request_recall({Key, Value}, OnlyIfAlone, Label, #state{map = #map{id = Map}} = State) ->
    {K, V} = {barrel_p2p_canonical:encode(Key), barrel_p2p_term:encode(Value)},
    request(fun(Node, Id) -> barrel_p2p_nif:map_recall(Node, Id, Map, K, V, OnlyIfAlone) end, Label, State).

%%%===================================================================
%%% Events and the table
%%%===================================================================

handle_event({map_put, _, Key, Value}, State) ->
    apply_entry(Key, Value, State);
handle_event({map_removed, _, Key}, #state{hidden = Hidden} = State) ->
    ok = barrel_p2p_hidden:remove(Hidden, Key),
    case barrel_p2p_canonical:decode(Key) of
        {ok, K, Canonical} ->
            Entry = {K, encoding(Key, Canonical)},
            {Outcome, Keys} = barrel_p2p_map_keys:remove(Entry, visible_value(Entry, State), State#state.keys),
            update_row(K, Outcome, State#state{keys = Keys});
        {error, _} ->
            State
    end;
%% This process fell behind and barrel_p2p_gossip dropped its events. Opening again starts a replay.
handle_event({map_behind, _}, State) ->
    open(State);
handle_event({map_unread, _, Cause}, #state{map = #map{name = Name}} = State) ->
    _ = barrel_p2p_map_sup:find_unreadable(Name) =:= error andalso log_denied(barrel_p2p_map_sup:disk(), State),
    ok = barrel_p2p_map_sup:set_file(Name, {unreadable, Cause}),
    State#state{unreadable = true, read = false};
handle_event({map_limits, _, Limits}, #state{map = #map{name = Name}} = State) ->
    ok = barrel_p2p_map_limits:update(Name, Limits),
    State;
handle_event({map_damage, _, Keys}, #state{map = #map{name = Name}} = State) ->
    ok = barrel_p2p_map_damage:set(Name, Keys),
    State;
handle_event({map_progress, _}, State) ->
    State;
handle_event({map_read, _}, State) ->
    finish_read(State#state{unreadable = false});
handle_event({map_ready, _}, #state{queued = Queued} = State) ->
    Ready = reconcile_table(State#state{ready = true, queued = []}),
    lists:foldr(fun({From, Write}, Acc) -> write(Write, From, Acc) end, Ready, Queued).

%% Applies an encoded entry to the table, or keeps it hidden if it exceeds the atom budget.
apply_entry(Key, Value, #state{epoch = Epoch} = State) ->
    case {barrel_p2p_canonical:decode(Key), barrel_p2p_term:decode(Value)} of
        {{error, too_many_atoms}, _} ->
            set_hidden(true, Key, Value, State);
        {{error, _}, _} ->
            State;
        {{ok, K, Canonical}, Decoded} ->
            Shown =
                case Decoded of
                    {ok, V} -> validate(K, V, Key, Value, State);
                    {error, _} -> none
                end,
            Entry = {K, encoding(Key, Canonical)},
            {Outcome, Keys} = barrel_p2p_map_keys:put(Entry, Shown, visible_value(Entry, State), Epoch, State#state.keys),
            set_hidden(Decoded =:= {error, too_many_atoms}, Key, Value, update_row(K, Outcome, State#state{keys = Keys}))
    end.

set_hidden(true, Key, Value, #state{hidden = Hidden, hidden_timer = Timer} = State) ->
    ok = barrel_p2p_hidden:add(Hidden, Key, [Key, Value]),
    State#state{hidden_timer = barrel_p2p_hidden:schedule(Hidden, Timer)};
set_hidden(false, Key, _Value, #state{hidden = Hidden} = State) ->
    ok = barrel_p2p_hidden:remove(Hidden, Key),
    State.

encoding(Key, Key) -> canonical;
encoding(Key, _Canonical) -> Key.

%% The visible value of a key, or `stale' if the replay has not reported it. Not needed for a canonical entry.
visible_value({_Key, canonical}, _State) ->
    none;
visible_value({Key, _}, #state{map = #map{table = Table}} = State) ->
    case ets:lookup(Table, Key) of
        [{_, Value} = Row] ->
            case unreported_row(Key, State) of
                [Row] -> stale;
                [] -> {ok, Value}
            end;
        [] ->
            none
    end.

update_row(Key, {ok, Value}, State) -> insert_row(Key, Value, State);
update_row(Key, none, State) -> delete_row(Key, State);
update_row(Key, undecided, State) -> mark_replayed(Key, State).

update_rows(Changes, State) ->
    lists:foldl(fun({Key, Outcome}, Acc) -> update_row(Key, Outcome, Acc) end, State, Changes).

%% Skips the validator for a local write (validated by the caller) and for a value that is already visible.
validate(_K, V, _Key, _Value, #state{map = #map{options = Options}}) when
    not is_map_key(validator, Options)
->
    {ok, V};
validate(K, V, Key, Value, #state{map = #map{id = Map, table = Table, options = Options}, validated = Validated}) ->
    IsValidated = maps:find(Key, Validated) =:= {ok, Value} orelse ets:lookup(Table, K) =:= [{K, V}],
    case IsValidated orelse barrel_p2p_map_settings:is_valid(Options, V) of
        true ->
            {ok, V};
        false ->
            Reject = fun(Node) -> barrel_p2p_nif:map_reject(Node, Map, Key, Value) end,
            ok = barrel_p2p_gossip:run_async(Reject),
            none
    end.

insert_row(Key, Value, #state{map = #map{table = Table}} = State) ->
    case ets:lookup(Table, Key) of
        [{_, Value}] ->
            ok;
        _ ->
            true = ets:insert(Table, {Key, Value}),
            notify({put, Key, Value}, State)
    end,
    mark_replayed(Key, State).

delete_row(Key, #state{map = #map{table = Table}} = State) ->
    case ets:take(Table, Key) of
        [] -> ok;
        [_] -> notify({remove, Key}, State)
    end,
    mark_replayed(Key, State).

%% Records that the replay has reported this key.
mark_replayed(Key, #state{unreported = Unreported} = State) when is_map_key(Key, Unreported) ->
    State#state{unreported = maps:remove(Key, Unreported)};
mark_replayed(_Key, State) ->
    State.

notify(Event, #state{map = #map{name = Name}, subscribers = Subscribers}) ->
    barrel_p2p_subscribers:send({barrel_p2p_map, Name, Event}, Subscribers).

unsubscribe(Pid, #state{map = #map{name = Name}, subscribers = Subscribers} = State) ->
    ok = barrel_p2p_map_sup:remove_subscriber(Name, Pid),
    State#state{subscribers = barrel_p2p_subscribers:remove(Pid, Subscribers)}.
