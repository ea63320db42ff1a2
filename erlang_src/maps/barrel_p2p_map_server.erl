%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process of one replicated map. It drives {@link barrel_p2p_map_life}, passes writes to the gossip
%%% node, and applies its changes to {@link barrel_p2p_map_table}. That runs the validator, which may block, and
%%% in `barrel_p2p_gossip' would stop all members, services and maps.
%%%
%%% <b>Writes.</b> A write whose result is certain is an <em>edit</em> ({@link barrel_p2p_map_edits}), and has its
%%% answer at once. The others are <em>requests</em>: those that must be durable, those of a map that is nearly
%%% full or whose table is not current, and those that find the queue of edits full. A request goes through
%%% `barrel_p2p_gossip'. Its reply follows the events that it has caused, so the table is up to date when the
%%% caller gets its result. An edit would overtake a request, so it is held until that reply.
%%%
%%% <b>First sync.</b> A linked process waits until the entries of the cluster have arrived, once in each epoch
%%% of {@link barrel_p2p_lifecycle}.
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

-record(state, {
    name :: barrel_p2p_map:name(),
    id :: non_neg_integer(),
    options :: barrel_p2p_map:options(),
    life :: barrel_p2p_map_life:life(),
    table :: barrel_p2p_map_table:table(),
    inbox :: barrel_p2p_map_inbox:inbox(),
    edits = barrel_p2p_map_edits:new() :: barrel_p2p_map_edits:edits(),
    requests :: gen_server:request_id_collection(),
    %% the number of writes that are requests, and have no answer yet
    requested = 0 :: non_neg_integer(),
    %% These are bounded, because callers block. `deferred' has the successful writes of an earlier
    %% epoch, which the table may lack until the replay has ended.
    openers = [] :: [gen_server:from()],
    held = queue:new() :: queue:queue({gen_server:from(), call() | {until, WallMs :: integer(), call()}}),
    deferred = [] :: [{gen_server:from(), write()}],
    %% the callers that wait for the next event, each with the state of its goal, and their timer
    pursuers = none :: none | {Timer :: reference(), [{gen_server:from(), barrel_p2p_nif:map_progress()}]},
    %% the request `map_sort', see `barrel_p2p_map_keys'
    sort = idle :: idle | requested,
    %% the epoch of `barrel_p2p_lifecycle' in which the last first sync has begun
    first_sync = waiting :: {ok, pos_integer()} | waiting,
    %% the last reason why opening failed, so that it is logged only once
    last_error :: undefined | term()
}).

%% With `always' a removal is written also for a key without a value.
-type write() ::
    {put, Key :: binary(), Value :: binary()}
    | {remove, Key :: binary(), if_present | always | {exactly, ValueOrStamp :: binary() | pos_integer()}}.

%% `with_request' sends a request for copies behind the write. Its answer goes to the alias.
-type call() :: write() | {with_request, write(), {Alias :: reference(), fun()}}.

%% Delay before a request is repeated that the gossip node refused with `busy'.
-define(BUSY_RETRY_MS, 100).
%% Undecided keys in one `map_sort' request. Sorting them takes the gossip thread less than a millisecond.
-define(SORT_BATCH, 500).
%% Held writes that become requests together. A nearly full map would otherwise take one at a time.
-define(REQUEST_BATCH, 64).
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
init(#{name := Name, id := Id, table := Ets, options := Options}) ->
    Inbox = barrel_p2p_map_inbox:new(),
    ok = barrel_p2p_map_sup:set_pid(Name, Id, self(), Inbox),
    %% The gossip node repeats the report of a limit that still holds.
    ok = barrel_p2p_map_limits:update(Name, []),
    {ok, Ets, File} = barrel_p2p_map_sup:find_table(Name),
    State = #state{
        name = Name,
        id = Id,
        options = Options,
        life = barrel_p2p_map_life:new(to_file_state(File), to_overdue_rows(Options)),
        table = barrel_p2p_map_table:new(Name, Id, Ets, Options),
        inbox = Inbox,
        requests = gen_server:reqids_new()
    },
    {ok, State, {continue, open}}.

to_file_state(read) -> read;
to_file_state(_ReadingOrUnreadable) -> reading.

to_overdue_rows(#{prune_on_peer_down := false}) -> recall;
to_overdue_rows(#{}) -> delete.

-spec handle_continue(open, #state{}) -> {noreply, #state{}}.
handle_continue(open, State) ->
    {noreply, begin_first_sync(update_life(open, State))}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({Kind, _, _} = Call, From, State) when
    Kind =:= put; Kind =:= remove; Kind =:= until; Kind =:= with_request
->
    {noreply, admit_write(Call, From, State)};
handle_call(await_open, From, #state{openers = Openers} = State) ->
    {noreply, reply_to_openers(State#state{openers = [From | Openers]})};
handle_call(close, From, #state{id = Map} = State) ->
    Close = fun(Node, Id) -> barrel_p2p_nif:map_close(Node, Id, Map) end,
    {noreply, request(Close, {close, From}, update_life(close, State))};
handle_call({pursue, Ticket, Goal, Known}, From, #state{id = Map, life = Life} = State) ->
    Pursue = fun(Node, Id) -> barrel_p2p_nif:map_pursue(Node, Id, Map, Ticket, Goal) end,
    {noreply, request(Pursue, {pursued, epoch(State), barrel_p2p_map_life:replay(Life), Known, From}, State)};
handle_call({subscribe, Pid}, _From, #state{table = Table} = State) ->
    {reply, ok, State#state{table = barrel_p2p_map_table:subscribe(Pid, Table)}};
handle_call({unsubscribe, Pid}, _From, #state{table = Table} = State) ->
    {reply, ok, State#state{table = barrel_p2p_map_table:unsubscribe(Pid, Table)}};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(Message, State) ->
    {noreply, release_writes(1, handle_message(Message, State))}.

handle_message({gossip_changes, Changes}, #state{inbox = Inbox} = State) ->
    Applied = apply_changes(Changes, State),
    ok = barrel_p2p_map_inbox:mark_read(Changes, Inbox),
    release_pursuers(sort_undecided(Applied));
handle_message({gossip_event, Event}, State) ->
    release_pursuers(handle_event(Event, State));
handle_message({timeout, Timer, repeat_goals}, #state{pursuers = {Timer, _}} = State) ->
    release_pursuers(State);
handle_message({timeout, Timer, Step}, #state{table = Table} = State) ->
    sort_undecided(State#state{table = barrel_p2p_map_table:retry_hidden(Timer, Step, Table)});
handle_message({gossip_started, LastSeen}, #state{name = Name, options = #{tombstone_ttl_ms := Ttl}} = State) ->
    ok = barrel_p2p_map_limits:update(Name, []),
    update_life({restarted, to_isolation(LastSeen, Ttl)}, reply_to_deferred({error, not_listening}, State));
handle_message({confirmed, _Epoch} = Event, State) ->
    update_life(Event, State);
handle_message(begin_first_sync, State) ->
    begin_first_sync(State);
handle_message({first_sync_ended, {ok, Epoch} = FirstSync}, #state{name = Name, first_sync = FirstSync} = State) ->
    ok = barrel_p2p_map_limits:update(Name, []),
    ok = barrel_p2p_map_sup:set_synced(Name, Epoch),
    ok = barrel_p2p_gossip:map_synced(),
    State;
handle_message({retry, Epoch, Step}, State) ->
    case epoch(State) of
        Epoch -> retry(Step, State);
        _ -> State
    end;
handle_message({write_each, Encodings, From, Write, Answer}, State) ->
    write_each(Encodings, From, Write, Answer, State);
handle_message({subscriber_down, _Monitor, process, Pid, _Reason}, #state{table = Table} = State) ->
    State#state{table = barrel_p2p_map_table:unsubscribe(Pid, Table)};
handle_message(Message, #state{requests = Requests} = State) ->
    case gen_server:check_response(Message, Requests, true) of
        {{reply, Result}, Label, Rest} -> handle_reply(Label, Result, State#state{requests = Rest});
        %% barrel_p2p_gossip died; after its restart it sends `gossip_started'
        {{error, _}, Label, Rest} -> handle_reply(Label, {error, closed}, State#state{requests = Rest});
        _ -> State
    end.

to_isolation(undefined, _Ttl) ->
    in_touch;
to_isolation(LastSeen, Ttl) ->
    case erlang:monotonic_time(millisecond) - LastSeen >= Ttl of
        true -> isolated;
        false -> in_touch
    end.

begin_first_sync(#state{name = Name, options = Options, first_sync = Last} = State) ->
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

%%%===================================================================
%%% Events and replies of the gossip node
%%%===================================================================

%% A change before the replay may be older than an edit of an earlier epoch or process.
apply_changes(Changes, #state{life = Life, table = Table, edits = Edits} = State) ->
    case barrel_p2p_map_life:is_opening(Life) of
        true ->
            State;
        false ->
            Apply = fun(Change, Acc) -> apply_change(Change, Edits, Acc) end,
            State#state{table = lists:foldl(Apply, Table, Changes)}
    end.

apply_change(Change, Edits, Table) ->
    case {barrel_p2p_map_edits:supersedes(element(3, Change), Edits), Change} of
        {true, _} -> Table;
        {false, {map_put, _, Key, Value}} -> barrel_p2p_map_table:put_entry(Key, Value, Table);
        {false, {map_removed, _, Key}} -> barrel_p2p_map_table:remove_entry(Key, Table)
    end.

handle_event({map_edited, _, Number}, #state{life = Life, edits = Edits} = State) ->
    case barrel_p2p_map_life:is_opening(Life) of
        %% the edits of an earlier epoch or process
        true -> State;
        false -> State#state{edits = barrel_p2p_map_edits:confirm(Number, Edits)}
    end;
%% This process fell behind and barrel_p2p_gossip dropped its events. Opening again starts a replay.
handle_event({map_behind, _}, State) ->
    update_life(open, State);
handle_event({map_ready, _}, State) ->
    update_life(ready, State);
handle_event({map_unread, _, Cause}, #state{name = Name} = State) ->
    ok = log_denied(barrel_p2p_map_sup:find_unreadable(Name), barrel_p2p_map_sup:disk(), State),
    ok = barrel_p2p_map_sup:set_file(Name, {unreadable, Cause}),
    update_life({file, unreadable}, State);
handle_event({map_read, _}, State) ->
    update_life({file, loaded}, State);
handle_event({map_limits, _, Limits}, #state{name = Name} = State) ->
    ok = barrel_p2p_map_limits:update(Name, Limits),
    State;
handle_event({map_damage, _, Keys}, #state{name = Name} = State) ->
    ok = barrel_p2p_map_damage:set(Name, Keys),
    State;
handle_event({map_progress, _}, State) ->
    State.

request(Fun, Label, #state{requests = Requests} = State) ->
    State#state{requests = barrel_p2p_gossip:request_write(Fun, Label, Requests)}.

%% The first argument is the label given to `request/3'.
handle_reply({step, Epoch, Step}, Result, State) ->
    case epoch(State) of
        Epoch -> handle_step_reply(Step, Result, State);
        _ -> State
    end;
handle_reply({write, Epoch, From, Write, Step}, Result, #state{table = Table, requested = Requested} = State) ->
    case {epoch(State) > Epoch, Step, Result} of
        %% The request reached a restarted gossip node before the map was opened there.
        {true, _, {error, no_such_map}} ->
            Forgotten = barrel_p2p_map_table:forget_validated(Write, Table),
            admit_write(Write, From, State#state{table = Forgotten, requested = Requested - 1});
        {true, written, ok} ->
            defer_reply(From, Write, State);
        {_, _, _} ->
            handle_write_reply(Step, Result, From, Write, State)
    end;
handle_reply({pursued, Epoch, Replay, Known, From}, Result, #state{life = Life} = State) ->
    Progress = to_progress(Result, Replay =:= done andalso Epoch =:= epoch(State), Life),
    case Progress =:= Known andalso Replay =:= barrel_p2p_map_life:replay(Life) of
        true ->
            add_pursuer({From, Known}, State);
        false ->
            gen_server:reply(From, Progress),
            State
    end;
handle_reply({copies, Alias}, Result, State) ->
    Alias ! {Alias, Result},
    State;
handle_reply({close, From}, {error, Reason} = Error, State) when
    Reason =:= busy; Reason =:= closed; Reason =:= not_listening
->
    gen_server:reply(From, api_result(Error)),
    update_life({closed, failed}, State);
handle_reply({close, From}, Result, State) ->
    gen_server:reply(From, Result),
    update_life({closed, ok}, State).

%% Translates an internal error into the one that the API documents.
api_result({error, closed}) -> {error, not_listening};
api_result(Result) -> Result.

%%%===================================================================
%%% Opening, replay and recall
%%%===================================================================

epoch(#state{life = Life}) ->
    barrel_p2p_map_life:epoch(Life).

update_life(Event, #state{life = Life, table = Table} = State) ->
    {Effects, Next} = barrel_p2p_map_life:handle_event(Event, barrel_p2p_map_table:rows(Table), Life),
    reply_to_openers(lists:foldl(fun perform/2, State#state{life = Next}, Effects)).

perform(open, #state{name = Name, id = Map, options = Options, requests = Requests} = State) ->
    Given = maps:with([persist, prune_on_peer_down, tombstone_ttl_ms], Options),
    Native = Given#{
        awaits_keepers => barrel_p2p_map_unfetched:awaits_keepers(Name),
        hold_removals => maps:get(hold_removals, Options, true)
    },
    ok = barrel_p2p_gossip:follow(Map),
    Reset = State#state{
        requests = barrel_p2p_gossip:request_handle({step, epoch(State), handle}, Requests),
        edits = barrel_p2p_map_edits:new(),
        sort = idle
    },
    request_step(fun(Node, Id) -> barrel_p2p_nif:map_open(Node, Id, Map, Native) end, open, Reset);
perform({retry_open, busy}, State) ->
    retry_after(?BUSY_RETRY_MS, open, State);
perform({retry_open, failed}, State) ->
    retry_after(?OPEN_RETRY_MS, open, State);
perform({log_open_error, Reason}, State) ->
    log_open_error(Reason, State);
perform(begin_replay, #state{table = Table} = State) ->
    request_page(<<>>, State#state{table = barrel_p2p_map_table:begin_replay(epoch(State), Table)});
perform(mark_file_read, #state{name = Name} = State) ->
    ok = barrel_p2p_map_sup:set_file(Name, read),
    State;
perform(await_confirmation, State) ->
    _ = erlang:send_after(?UNCONFIRMED_MS, self(), {confirmed, epoch(State)}),
    State;
perform({recall, Isolation}, #state{table = Table} = State) ->
    recall(barrel_p2p_map_table:unreported_keys(Table), Isolation, State);
perform(finish_replay, #state{table = Table} = State) ->
    State#state{table = barrel_p2p_map_table:finish_replay(Table)};
perform(settled, State) ->
    reply_to_deferred(ok, State);
perform({unexpected, Event}, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Event),
    State.

%% The reply to a step, and its retry, count only in the same epoch.
request_step(Fun, Step, State) ->
    request(Fun, {step, epoch(State), Step}, State).

retry_after(Ms, Step, State) ->
    _ = erlang:send_after(Ms, self(), {retry, epoch(State), Step}),
    State.

retry(open, State) -> update_life(open, State);
retry({page, After}, State) -> request_page(After, State);
retry(sort, State) -> sort_undecided(State#state{sort = idle});
retry({recall, Keys, Isolation}, State) -> recall(Keys, Isolation, State).

handle_step_reply(handle, {ok, Kind, Handle}, #state{edits = Edits} = State) ->
    State#state{edits = barrel_p2p_map_edits:set_handle(Kind, Handle, Edits)};
handle_step_reply(open, ok, State) ->
    update_life({opened, ok}, State#state{last_error = undefined});
handle_step_reply(open, Error, State) ->
    update_life({opened, Error}, State);
handle_step_reply(Step, {error, busy}, State) ->
    retry_after(?BUSY_RETRY_MS, Step, State);
handle_step_reply({page, _After}, {more, Entries}, State) ->
    {Last, _Value} = lists:last(Entries),
    apply_page(Entries, request_page(Last, State));
handle_step_reply({page, _After}, {ok, Entries}, State) ->
    Replayed = update_life(replayed, apply_page(Entries, State)),
    release_pursuers(sort_undecided(Replayed));
handle_step_reply(sort, {sorted, Entries}, #state{table = Table} = State) ->
    sort_undecided(State#state{table = barrel_p2p_map_table:sort(Entries, Table), sort = idle});
handle_step_reply({recall, [_ | Keys], Isolation}, Result, State) when
    Result =/= {error, closed}, Result =/= {error, not_listening}
->
    recall(Keys, Isolation, State);
%% `gossip_started' follows, or the map is closed
handle_step_reply(_Step, {error, _}, State) ->
    State.

request_page(After, #state{id = Map} = State) ->
    request_step(fun(Node, Id) -> barrel_p2p_nif:map_show(Node, Id, Map, After) end, {page, After}, State).

apply_page(Entries, #state{table = Table} = State) ->
    Put = fun({Key, Value}, Acc) -> barrel_p2p_map_table:put_entry(Key, Value, Acc) end,
    State#state{table = lists:foldl(Put, Table, Entries)}.

%% For keys with several different values, asks the gossip node which value is the newest.
sort_undecided(#state{sort = requested} = State) ->
    State;
sort_undecided(#state{id = Map, life = Life, table = Table} = State) ->
    case {barrel_p2p_map_life:replay(Life), barrel_p2p_map_table:take_undecided(?SORT_BATCH, Table)} of
        {sorting, none} ->
            update_life(sorted, State);
        {Replay, {Entries, Asked}} when Replay =/= pending ->
            Sort = fun(Node, Id) -> barrel_p2p_nif:map_sort(Node, Id, Map, Entries) end,
            request_step(Sort, sort, State#state{table = Asked, sort = requested});
        {_, _} ->
            State
    end.

%% Recalls one row at a time. Rows that the gossip node refuses are deleted at the end.
recall([], _Isolation, State) ->
    update_life(recalled, State);
recall([Key | More] = Keys, Isolation, #state{id = Map, table = Table} = State) ->
    case barrel_p2p_map_table:find_unreported(Key, Table) of
        {ok, Value} -> request_step(to_recall(Map, Key, Value, Isolation), {recall, Keys, Isolation}, State);
        none -> recall(More, Isolation, State)
    end.

to_recall(Map, Key, Value, Isolation) ->
    {K, V} = {barrel_p2p_canonical:encode(Key), barrel_p2p_term:encode(Value)},
    fun(Node, Id) -> barrel_p2p_nif:map_recall(Node, Id, Map, K, V, Isolation =:= isolated) end.

reply_to_openers(#state{life = Life, openers = Openers} = State) ->
    case barrel_p2p_map_life:open_result(Life) of
        waiting ->
            State;
        Result ->
            lists:foreach(fun(From) -> gen_server:reply(From, Result) end, Openers),
            State#state{openers = []}
    end.

%% Does not log `not_listening' (logged elsewhere), an error that a waiting caller gets, or a repetition.
log_open_error(not_listening, State) ->
    State;
log_open_error({disk, _}, #state{options = #{internal := true}} = State) ->
    State;
log_open_error(Reason, #state{openers = [_ | _]} = State) ->
    State#state{last_error = Reason};
log_open_error(Reason, #state{last_error = Reason} = State) ->
    State;
log_open_error(Reason, #state{name = Name} = State) ->
    barrel_p2p_log:report(error, "a map cannot be opened", #{map => Name, reason => Reason}),
    State#state{last_error = Reason}.

%% Logs once. The gossip node logs every other error of the file.
log_denied(error, {error, #{denied := Denied, text := Text, remedy := Remedy}}, #state{name = Name, options = Options}) when
    Denied =/= false, not is_map_key(internal, Options)
->
    barrel_p2p_log:report(error, "a map with persist cannot be stored", #{map => Name, cause => Text, remedy => Remedy});
log_denied(_Unreadable, _Disk, _State) ->
    ok.

%%%===================================================================
%%% Writes
%%%===================================================================

admit_write(Call, From, #state{held = Held} = State) ->
    case queue:is_empty(Held) andalso may_write(1, State) of
        true -> write(Call, From, State);
        false -> State#state{held = queue:in({From, Call}, Held)}
    end.

%% A map that takes edits holds its writes while it has `MaxRequests', so that it returns to edits.
may_write(MaxRequests, #state{life = Life, requested = Requested} = State) ->
    barrel_p2p_map_life:writes(Life) =/= hold andalso (Requested < MaxRequests orelse not takes_edits(State)).

takes_edits(#state{options = #{persist := true}}) -> false;
takes_edits(State) -> takes_one_step(State).

%% Otherwise a write may need a recall before it, or further writes for other encodings of its key.
takes_one_step(#state{life = Life, table = Table}) ->
    barrel_p2p_map_life:writes(Life) =:= accept andalso barrel_p2p_map_table:is_canonical(Table).

release_writes(MaxRequests, #state{held = Held} = State) ->
    case may_write(MaxRequests, State) andalso queue:out(Held) of
        {{value, {From, Call}}, Rest} -> release_writes(?REQUEST_BATCH, write(Call, From, State#state{held = Rest}));
        _ -> State
    end.

write({until, Time, Call}, From, State) ->
    case os:system_time(millisecond) =< Time of
        true ->
            write(Call, From, State);
        false ->
            gen_server:reply(From, expired),
            State
    end;
%% The request is about the entry that the key has when it reaches the gossip node.
write({with_request, Write, {Alias, Fun}}, From, State) ->
    Written = write(Write, From, State),
    case takes_one_step(State) of
        true -> request(Fun, {copies, Alias}, Written);
        false -> handle_reply({copies, Alias}, {error, busy}, Written)
    end;
write(Write, From, #state{id = Map, table = Table, edits = Edits, requested = Requested} = State) ->
    case Requested =:= 0 andalso takes_edits(State) andalso barrel_p2p_map_edits:add(Map, Write, Edits) of
        {ok, Added} ->
            Shown = barrel_p2p_map_table:apply_write(Write, Table),
            gen_server:reply(From, ok),
            State#state{table = Shown, edits = Added};
        _ ->
            Writes = barrel_p2p_map_life:writes(State#state.life),
            request_write(Writes, Write, From, State#state{requested = Requested + 1})
    end.

request_write({refuse, Reason}, Write, From, State) ->
    reply_to_writer(From, Write, {error, Reason}, State);
request_write(_Writes, {put, Key, _} = Write, From, #state{table = Table} = State) ->
    request_entry(Key, written, From, Write, State#state{table = barrel_p2p_map_table:add_validated(Write, Table)});
request_write(_Writes, {remove, Key, _} = Write, From, #state{id = Map, table = Table} = State) ->
    Term = binary_to_term(Key),
    case {barrel_p2p_map_table:encodings(Key, Table), barrel_p2p_map_table:find_unreported(Term, Table)} of
        %% Recall the row first. Removing a key that the gossip node does not know yet leaves no
        %% tombstone, so the value would come back from other nodes.
        {[], {ok, Value}} ->
            Recall = to_recall(Map, Term, Value, in_touch),
            request(Recall, {write, epoch(State), From, Write, recalled}, State);
        {[], none} ->
            request_entry(Key, written, From, Write, State);
        {Encodings, _} ->
            write_each(Encodings ++ [canonical], From, Write, ok, State)
    end.

%% Applies a write to the entry with these bytes, which may be another encoding of its key.
request_entry(Key, Step, From, Write, #state{id = Map} = State) ->
    request(to_request(Map, Key, Write), {write, epoch(State), From, Write, Step}, State).

to_request(Map, Key, {put, _, Value}) ->
    fun(Node, Id) -> barrel_p2p_nif:map_put(Node, Id, Map, Key, Value) end;
to_request(Map, Key, {remove, _, if_present}) ->
    fun(Node, Id) -> barrel_p2p_nif:map_remove(Node, Id, Map, Key) end;
to_request(Map, Key, {remove, _, always}) ->
    fun(Node, Id) -> barrel_p2p_nif:map_erase(Node, Id, Map, Key) end;
to_request(Map, Key, {remove, _, {exactly, Value}}) ->
    fun(Node, Id) -> barrel_p2p_nif:map_remove_exact(Node, Id, Map, Key, Value) end.

%% Applies a write to each of the given encodings of its key in turn, then replies to the caller.
write_each([], From, Write, Answer, State) ->
    reply_to_writer(From, Write, Answer, State);
write_each([canonical | _] = Encodings, From, {_, Key, _} = Write, Answer, State) ->
    request_entry(Key, {each, Encodings, Answer}, From, Write, State);
write_each([Key | _] = Encodings, From, Write, Answer, State) ->
    request_entry(Key, {each, Encodings, Answer}, From, Write, State).

%% After a disk error the write is made, in memory.
handle_write_reply(Step, ok, From, Write, State) ->
    continue_write(Step, ok, From, Write, State);
handle_write_reply(Step, {error, {disk, _}} = Error, From, Write, State) ->
    continue_write(Step, Error, From, Write, State);
handle_write_reply({each, Encodings, Answer}, {error, busy}, From, Write, State) ->
    _ = erlang:send_after(?BUSY_RETRY_MS, self(), {write_each, Encodings, From, Write, Answer}),
    State;
handle_write_reply(_Step, Error, From, Write, #state{name = Name} = State) ->
    ok = report_refusal(Name, Error),
    reply_to_writer(From, Write, api_result(Error), State).

%% After a disk error, the removal reports the same one to the caller.
continue_write(recalled, _Result, From, {remove, Key, _} = Write, State) ->
    request_entry(Key, written, From, Write, State);
%% If another node had already removed the key, no event was sent, so the row is deleted here.
continue_write(written, Result, From, {remove, Key, _} = Write, #state{table = Table} = State) ->
    Deleted = barrel_p2p_map_table:delete_unreported(binary_to_term(Key), Table),
    reply_to_writer(From, Write, Result, State#state{table = Deleted});
%% Another encoding of the key would stay the newest if the canonical entry had that value already.
continue_write(written, Result, From, {put, Key, _} = Write, #state{table = Table} = State) ->
    write_each(lists:delete(canonical, barrel_p2p_map_table:encodings(Key, Table)), From, Write, Result, State);
continue_write({each, [_ | Encodings], Answer}, ok, From, Write, State) ->
    write_each(Encodings, From, Write, Answer, State);
continue_write({each, [_ | Encodings], _Answer}, DiskError, From, Write, State) ->
    write_each(Encodings, From, Write, DiskError, State).

defer_reply(From, Write, #state{life = Life, deferred = Deferred} = State) ->
    case barrel_p2p_map_life:is_settled(Life) of
        true -> continue_write(written, ok, From, Write, State);
        false -> State#state{deferred = [{From, Write} | Deferred]}
    end.

reply_to_deferred(Answer, #state{deferred = Deferred} = State) ->
    Reply = fun
        ({From, {put, _, _} = Write}, Acc) when Answer =:= ok -> continue_write(written, ok, From, Write, Acc);
        ({From, Write}, Acc) -> reply_to_writer(From, Write, Answer, Acc)
    end,
    lists:foldl(Reply, State#state{deferred = []}, Deferred).

reply_to_writer(From, Write, Answer, #state{table = Table, requested = Requested} = State) ->
    gen_server:reply(From, Answer),
    State#state{table = barrel_p2p_map_table:forget_validated(Write, Table), requested = Requested - 1}.

report_refusal(Name, {error, full}) -> barrel_p2p_map_limits:report(Name, writes_full);
report_refusal(Name, {error, busy}) -> barrel_p2p_map_limits:report(Name, writes_busy);
report_refusal(_Name, _Result) -> ok.

%%%===================================================================
%%% Goals
%%%===================================================================

%% The table is current only after a replay. A request before it may also have found the map not yet open.
to_progress({error, bad_goal}, _IsCurrent, _Life) ->
    bad_goal;
to_progress(Result, IsCurrent, Life) ->
    case {barrel_p2p_map_life:has_replica(Life), Result, IsCurrent} of
        {false, _, _} -> no_replica;
        {true, {ok, Progress}, true} -> Progress;
        {true, {ok, _}, false} -> fetching;
        {true, {error, _}, _} -> waiting
    end.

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
