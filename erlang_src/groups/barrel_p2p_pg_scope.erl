%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process of one scope of {@link barrel_p2p_pg}.
%%%
%%% It monitors the local members, writes the scope's table, notifies monitors and delivers messages that other nodes
%%% publish. Each membership is an internal entry ({@link barrel_p2p_entries}) in the space of the scope. A join takes
%%% effect when the write queue has accepted its entries. A leave takes effect at once, and leaves a note for
%%% {@link barrel_p2p_pg_order}. Both can also reach other nodes ahead of gossip ({@link barrel_p2p_announcer}).
%%%
%%% The process runs under a supervisor of the user, so it can start before the application and outlive it. Without
%%% the application it serves local members only, and publishes them when the application starts.
%%%
%%% The process and its table are called `barrel_p2p_pg:Scope', because OTP's `pg' uses the plain name for both.
-module(barrel_p2p_pg_scope).
-behaviour(gen_server).

%% API
-export([start/2, name/1, space/1, running/0, deliver/3, encode_broadcast/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type id() :: barrel_p2p_entries:id().
-type group() :: barrel_p2p_pg:group().

-record(state, {
    scope :: barrel_p2p_pg:scope(),
    table :: atom(),
    writer :: barrel_p2p_pg_table:writer(),
    %% the numbers of hidden and refused entries, for metrics, and the number of the last change
    counts :: atomics:atomics_ref(),
    subscription :: {barrel_p2p_entries:subscription(), Monitor :: reference()} | undefined,
    %% the entries of each local member, newest first
    local = #{} :: #{pid() => {Monitor :: reference(), #{group() => [id(), ...]}}},
    %% the members that have exited and are still in `local'; a message `remove_exited' is pending while there are any
    exited = queue:new() :: queue:queue(pid()),
    %% the joins that wait for the registry, by the number of their first entry
    joining = #{} :: #{id() => {gen_server:from(), group(), [{id(), pid()}], Attempt :: first | last}},
    %% the entries that are leave notes, oldest first
    notes = queue:new() :: queue:queue({ExpiresAt :: integer(), [id()]}),
    %% runs while there are notes
    notes_timer :: reference() | undefined,
    announcer :: barrel_p2p_announcer:announcer(),
    announced = barrel_p2p_pg_announced:new() :: barrel_p2p_pg_announced:announced(),
    %% runs while announcements of other nodes are unconfirmed
    announced_timer :: reference() | undefined,
    order = barrel_p2p_pg_order:new() :: barrel_p2p_pg_order:order(),
    %% runs while changes of other nodes wait for earlier ones
    order_timer :: reference() | undefined,
    remote :: barrel_p2p_pg_remote:remote(),
    %% runs while memberships are retained
    retained_timer :: reference() | undefined,
    fragments = barrel_p2p_pg_fragments:new() :: barrel_p2p_pg_fragments:buffer(),
    %% runs while a message is incomplete
    fragments_timer :: reference() | undefined,
    %% a message `deliver_backlog' is pending while it is not empty
    backlog = barrel_p2p_pg_backlog:new() :: barrel_p2p_pg_backlog:backlog(),
    %% the subscription whose last update is not acknowledged, because the backlog is full
    unacknowledged :: barrel_p2p_entries:subscription() | undefined,
    monitors = barrel_p2p_pg_monitors:new() :: barrel_p2p_pg_monitors:monitors(),
    hidden :: barrel_p2p_hidden:table(),
    hidden_timer :: barrel_p2p_hidden:timer()
}).

%% The persistent term `{Name, Counts}'. It outlives the process, because erasing it would make the VM scan all processes.
-define(KEY(Scope), {?MODULE, Scope}).
-define(HIDDEN, 1).
-define(REFUSED, 2).
-define(LAST_CHANGE, 3).
%% How long a leave note stays: longer than other nodes wait for a missing change.
-define(NOTE_MS, 2000).
%% A note may stay this much longer, so that many share a timer and a batch of removals.
-define(NOTE_SLACK_MS, (?NOTE_MS div 10)).
%% An incomplete message waits at least this long for its next fragment, which the tree may have to request again.
-define(FRAGMENT_MS, 30000).
%% How often retained memberships are checked.
-define(RETAINED_MS, 1000).
%% The changes that are announced at once. One call can have many, which share a message.
-define(ANNOUNCED_IN_ROW, 1000).
%% Exits are handled this many at a time, in about a millisecond. Calls are answered between two batches.
-define(EXIT_BATCH, 256).
%% How often the process tries to subscribe while the application is not running.
-define(SUBSCRIBE_RETRY_MS, 200).
%% An atom has at most 255 characters, so the end of a longer scope is replaced by a hash in the name of the process.
-define(MAX_PLAIN_CHARS, 200).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts the process of a scope.
-spec start(barrel_p2p_pg:scope(), link | nolink) -> {ok, pid()} | {error, {already_started, pid()}}.
start(Scope, link) -> gen_server:start_link({local, name(Scope)}, ?MODULE, Scope, []);
start(Scope, nolink) -> gen_server:start({local, name(Scope)}, ?MODULE, Scope, []).

%% @doc Returns the name of a scope's process and table, which is the same on all nodes.
-spec name(barrel_p2p_pg:scope()) -> atom().
name(Scope) ->
    case persistent_term:get(?KEY(Scope), undefined) of
        {Name, _} -> Name;
        undefined -> list_to_atom("barrel_p2p_pg:" ++ shorten(atom_to_list(Scope)))
    end.

shorten(Chars) when length(Chars) =< ?MAX_PLAIN_CHARS ->
    Chars;
shorten(Chars) ->
    Hash = binary:encode_hex(erlang:md5(unicode:characters_to_binary(Chars))),
    lists:sublist(Chars, ?MAX_PLAIN_CHARS) ++ binary_to_list(Hash).

%% @doc Returns the space of a scope's entries.
-spec space(barrel_p2p_pg:scope()) -> barrel_p2p_entries:space().
space(Scope) ->
    barrel_p2p_entries:space(groups, atom_to_binary(Scope, utf8)).

%% @doc Returns the scopes that run on this node, sorted, with their numbers of hidden and refused entries.
-spec running() -> [{barrel_p2p_pg:scope(), #{table := atom(), hidden := non_neg_integer(), refused := non_neg_integer()}}].
running() ->
    lists:sort([
        {Scope, #{table => Name, hidden => atomics:get(Counts, ?HIDDEN), refused => atomics:get(Counts, ?REFUSED)}}
     || {?KEY(Scope), {Name, Counts}} <- persistent_term:get(), whereis(Name) =/= undefined
    ]).

%% @doc Sends a message to the local members of a group. Runs in the caller.
-spec deliver(Table :: atom(), group(), Message :: term()) -> ok.
deliver(Table, Group, Message) ->
    send_all(barrel_p2p_pg_table:local_members(Table, Group), Message).

%% @doc Encodes a message for the broadcast tree. The group is separate, so that only nodes with members decode the message.
-spec encode_broadcast(group(), Message :: term()) -> iodata().
encode_broadcast(Group, Message) ->
    Encoded = barrel_p2p_term:encode(Group),
    [<<(byte_size(Encoded)):32>>, Encoded, term_to_binary(Message, [{minor_version, 2}])].

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(barrel_p2p_pg:scope()) -> {ok, #state{}}.
init(Scope) ->
    %% other nodes publish through this mailbox, and a long one on the heap would slow every garbage collection
    _ = process_flag(message_queue_data, off_heap),
    {Table, Counts} = ensure_term(Scope),
    Hidden = barrel_p2p_hidden:new(),
    State = #state{
        scope = Scope,
        table = Table,
        writer = barrel_p2p_pg_table:create(Table),
        counts = Counts,
        announcer = barrel_p2p_announcer:new(Table, ?ANNOUNCED_IN_ROW),
        remote = barrel_p2p_pg_remote:new(Hidden),
        hidden = Hidden
    },
    {ok, subscribe(State)}.

ensure_term(Scope) ->
    case persistent_term:get(?KEY(Scope), undefined) of
        undefined ->
            Term = {name(Scope), new_counts()},
            ok = persistent_term:put(?KEY(Scope), Term),
            Term;
        Term ->
            Term
    end.

new_counts() ->
    Counts = atomics:new(3, []),
    ok = atomics:put(Counts, ?LAST_CHANGE, barrel_p2p_pg_order:first_number()),
    Counts.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({join, _Group, []}, _From, State) ->
    {reply, ok, State};
handle_call({join, Group, Pids}, From, State) ->
    {noreply, start_join(From, Group, Pids, first, State)};
handle_call({leave, Group, Pids}, _From, #state{local = Local} = State) ->
    case lists:foldl(fun(Pid, Acc) -> take_membership(Group, Pid, Acc) end, {[], Local}, Pids) of
        {[], _} -> {reply, not_joined, State};
        {Taken, Rest} -> {reply, ok, remove_memberships(lists:reverse(Taken), State#state{local = Rest})}
    end;
handle_call({monitor, Target}, {Pid, _}, #state{table = Table, monitors = Monitors} = State) ->
    {Ref, Added} = barrel_p2p_pg_monitors:add(Target, Pid, Monitors),
    Current =
        case Target of
            scope -> barrel_p2p_pg_table:to_map(Table);
            {group, Group} -> barrel_p2p_pg_table:members(Table, Group)
        end,
    {reply, {Ref, Current}, State#state{monitors = Added}};
handle_call({demonitor, Ref}, _From, #state{monitors = Monitors} = State) ->
    {Reply, Rest} = barrel_p2p_pg_monitors:remove(Ref, Monitors),
    {reply, Reply, State#state{monitors = Rest}};
handle_call(confirm, From, State) ->
    ok = barrel_p2p_remote:reply(From, ok),
    {noreply, State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({publish, Group, Message}, #state{table = Table} = State) ->
    ok = deliver(Table, Group, Message),
    {noreply, State};
handle_info({barrel_p2p_entries, Update}, #state{subscription = {_, _}} = State) ->
    {noreply, handle_update(Update, State)};
handle_info({announce, Scope, Changes}, #state{subscription = {_, _}} = State) when is_pid(Scope) ->
    case barrel_p2p_directory:is_member(node(Scope)) of
        true -> {noreply, accept_announcement(Scope, Changes, State)};
        false -> {noreply, State}
    end;
handle_info({{announcer_down, Scope}, _Monitor, process, _, Reason}, State) ->
    Undone = barrel_p2p_pg_announced:handle_down(Scope, Reason, State#state.announced),
    {noreply, undo_announced(Undone, State)};
handle_info({timeout, Timer, announced}, #state{announced_timer = Timer} = State) ->
    {noreply, check_announced(State#state{announced_timer = undefined})};
handle_info({which_ended, Scope, Question}, #state{local = Local} = State) when is_pid(Scope) ->
    Ended = [Id || {Pid, Ids} <- maps:to_list(Question), Id <- Ids -- local_ids(Pid, Local)],
    _ = erlang:send(Scope, {ended, node(), Ended}, [noconnect, nosuspend]),
    {noreply, State};
handle_info({ended, Node, Ids}, #state{announced = Announced} = State) ->
    {noreply, undo_announced(barrel_p2p_pg_announced:handle_ended(Node, Ids, Announced), State)};
%% Notes take room in the registry, so they are removed early for a second attempt.
handle_info({barrel_p2p_entries_written, Tag, {error, full}}, #state{joining = Joining} = State) when
    element(4, map_get(Tag, Joining)) =:= first
->
    {{From, Group, Members, first}, Rest} = maps:take(Tag, Joining),
    Emptied = remove_notes(infinity, State#state{joining = Rest}),
    {noreply, start_join(From, Group, [Pid || {_, Pid} <- Members], last, Emptied)};
handle_info({barrel_p2p_entries_written, Tag, Result}, #state{joining = Joining} = State) when is_map_key(Tag, Joining) ->
    {noreply, finish_join(Tag, Result, State)};
handle_info({member_down, _Monitor, process, Pid, _Reason}, #state{exited = Exited} = State) ->
    case queue:is_empty(Exited) of
        true -> self() ! remove_exited;
        false -> ok
    end,
    {noreply, State#state{exited = queue:in(Pid, Exited)}};
handle_info(deliver_backlog, State) ->
    {noreply, acknowledge(deliver_backlog(State))};
handle_info(remove_exited, State) ->
    {noreply, remove_exited(?EXIT_BATCH, [], State)};
handle_info({subscriber_down, Ref, process, _Pid, _Reason}, #state{monitors = Monitors} = State) ->
    {_, Rest} = barrel_p2p_pg_monitors:remove(Ref, Monitors),
    {noreply, State#state{monitors = Rest}};
handle_info({'DOWN', Monitor, process, _Pid, _Reason}, #state{subscription = {_, Monitor}, joining = Joining} = State) ->
    %% the next subscription publishes the joins that were waiting
    Finish = fun(Tag, S) -> finish_join(Tag, ok, S) end,
    {noreply, subscribe(lists:foldl(Finish, State#state{subscription = undefined}, lists:sort(maps:keys(Joining))))};
handle_info(subscribe, #state{subscription = undefined} = State) ->
    {noreply, subscribe(State)};
handle_info({timeout, Timer, notes}, #state{notes_timer = Timer} = State) ->
    Removed = remove_notes(barrel_p2p_time:now_ms(), State#state{notes_timer = undefined}),
    {noreply, schedule_notes(Removed)};
handle_info({timeout, Timer, order}, #state{order_timer = Timer, order = Order} = State) ->
    {noreply, apply_ordered(barrel_p2p_pg_order:handle_timeout(barrel_p2p_time:now_ms(), Order), State#state{order_timer = undefined})};
handle_info({timeout, Timer, retained}, #state{retained_timer = Timer, remote = Remote} = State) ->
    Checked = barrel_p2p_pg_remote:check_retained(Remote),
    {noreply, apply_remote(Checked, State#state{retained_timer = undefined})};
handle_info({timeout, Timer, fragments}, #state{fragments_timer = Timer, fragments = Fragments} = State) ->
    {noreply, keep_fragments(barrel_p2p_pg_fragments:rotate(Fragments), State#state{fragments_timer = undefined})};
handle_info({timeout, Timer, Step}, #state{hidden = Hidden, hidden_timer = Timer, remote = Remote} = State) ->
    {Entries, Next} = barrel_p2p_hidden:next(Hidden, Step),
    {noreply, apply_remote(barrel_p2p_pg_remote:show(Entries, Remote), State#state{hidden_timer = Next})};
handle_info({barrel_p2p_entries, _OfFormerSubscription}, State) ->
    {noreply, State};
handle_info({announce, _Scope, _Changes}, State) ->
    {noreply, State};
handle_info({barrel_p2p_entries_written, _FormerTag, _Result}, State) ->
    {noreply, State};
handle_info(subscribe, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Local members
%%%===================================================================

start_join(From, Group, Pids, Attempt, #state{subscription = Subscription, joining = Joining} = State) ->
    [{Tag, _} | _] = Members = [{next_number(State), Pid} || Pid <- Pids],
    case Subscription =:= undefined orelse barrel_p2p_entries:offer(element(1, Subscription), Tag, [{Id, {Group, Pid}} || {Id, Pid} <- Members]) of
        wait -> State#state{joining = Joining#{Tag => {From, Group, Members, Attempt}}};
        _ -> reply_to_join(From, Group, Members, ok, State)
    end.

finish_join(Tag, Result, #state{joining = Joining} = State) ->
    {{From, Group, Members, _Attempt}, Rest} = maps:take(Tag, Joining),
    reply_to_join(From, Group, Members, Result, State#state{joining = Rest}).

reply_to_join(From, Group, Members, ok, #state{local = Local} = State) ->
    ok = apply_changes(local, [{join, Group, Pid} || {_, Pid} <- Members], State),
    Added = lists:foldl(fun({Id, Pid}, L) -> add_membership(Id, Group, Pid, L) end, Local, Members),
    %% before the reply, so that the announcement precedes the next message of the caller
    Announced = announce([{Id, Id, Pid, {Group, Pid}} || {Id, Pid} <- Members], State),
    gen_server:reply(From, ok),
    Announced#state{local = Added};
reply_to_join(From, _Group, _Members, Error, State) ->
    gen_server:reply(From, Error),
    State.

add_membership(Id, Group, Pid, Local) ->
    {Monitor, Groups} =
        case Local of
            #{Pid := Known} -> Known;
            _ -> {erlang:monitor(process, Pid, [{tag, member_down}]), #{}}
        end,
    Local#{Pid => {Monitor, Groups#{Group => [Id | maps:get(Group, Groups, [])]}}}.

local_ids(Pid, Local) ->
    case Local of
        #{Pid := {_Monitor, Groups}} -> lists:append(maps:values(Groups));
        _ -> []
    end.

take_membership(Group, Pid, {Taken, Local}) ->
    case Local of
        #{Pid := {Monitor, #{Group := [Id]} = Groups}} when map_size(Groups) =:= 1 ->
            %% no flush, which would scan the mailbox: a late exit message is harmless
            erlang:demonitor(Monitor),
            {[{Id, Group, Pid} | Taken], maps:remove(Pid, Local)};
        #{Pid := {Monitor, #{Group := [Id]} = Groups}} ->
            {[{Id, Group, Pid} | Taken], Local#{Pid := {Monitor, maps:remove(Group, Groups)}}};
        #{Pid := {Monitor, #{Group := [Id | Older]} = Groups}} ->
            {[{Id, Group, Pid} | Taken], Local#{Pid := {Monitor, Groups#{Group := Older}}}};
        _ ->
            {Taken, Local}
    end.

remove_exited(Count, Taken, #state{exited = Exited, local = Local} = State) ->
    case Count > 0 andalso queue:out(Exited) of
        {{value, Pid}, Rest} ->
            %% the process may have left its groups meanwhile
            {_Monitor, Groups} = maps:get(Pid, Local, {none, #{}}),
            Memberships = [{Id, Group, Pid} || {Group, Ids} <- maps:to_list(Groups), Id <- Ids],
            remove_exited(Count - 1, lists:reverse(Memberships, Taken), State#state{exited = Rest, local = maps:remove(Pid, Local)});
        _ ->
            _ = queue:is_empty(Exited) orelse (self() ! remove_exited),
            remove_memberships(lists:reverse(Taken), State)
    end.

remove_memberships([], State) ->
    State;
remove_memberships(Memberships, State) ->
    Noted = write_notes(Memberships, State),
    ok = apply_changes(local, [{leave, Group, Pid} || {_, Group, Pid} <- Memberships], State),
    Noted.

write_notes(_Memberships, #state{subscription = undefined} = State) ->
    State;
write_notes(Memberships, #state{subscription = {Subscription, _}, notes = Notes} = State) ->
    Changes = [new_leave(Membership, State) || Membership <- Memberships],
    ok = barrel_p2p_entries:set(Subscription, [{Id, Note} || {_, Id, _, Note} <- Changes]),
    Written = {barrel_p2p_time:now_ms() + ?NOTE_MS, [Id || {Id, _, _} <- Memberships]},
    announce(Changes, schedule_notes(State#state{notes = queue:in(Written, Notes)})).

new_leave({Id, Group, Pid}, State) ->
    Number = next_number(State),
    {Number, Id, Pid, barrel_p2p_pg_order:leave_note(Number, {Group, Pid})}.

announce(_Changes, #state{subscription = undefined} = State) ->
    State;
announce(Changes, #state{announcer = Announcer} = State) ->
    {Plan, Reserved} = barrel_p2p_announcer:reserve(barrel_p2p_time:now_ms(), length(Changes), Announcer),
    case Plan of
        announce -> barrel_p2p_announcer:send(lists:map(fun encode_change/1, Changes), Announcer);
        omit -> ok
    end,
    State#state{announcer = Reserved}.

encode_change({Number, Id, Member, Value}) ->
    {Number, Id, Member, barrel_p2p_term:encode(Value)}.

schedule_notes(#state{notes_timer = undefined, notes = Notes} = State) ->
    case queue:peek(Notes) of
        {value, {ExpiresAt, _Ids}} ->
            Timer = erlang:start_timer(ExpiresAt + ?NOTE_SLACK_MS, self(), notes, [{abs, true}]),
            State#state{notes_timer = Timer};
        empty ->
            State
    end;
schedule_notes(State) ->
    State.

remove_notes(Until, #state{notes = Notes} = State) ->
    {Ids, Rest} = take_expired(Until, Notes, []),
    case State#state.subscription of
        {Subscription, _} -> ok = barrel_p2p_entries:remove(Subscription, Ids);
        undefined -> ok
    end,
    State#state{notes = Rest}.

take_expired(Until, Notes, Taken) ->
    case queue:out(Notes) of
        {{value, {ExpiresAt, Ids}}, Rest} when ExpiresAt =< Until ->
            take_expired(Until, Rest, lists:reverse(Ids, Taken));
        _ ->
            {lists:reverse(Taken), Notes}
    end.

next_number(#state{counts = Counts}) ->
    atomics:add_get(Counts, ?LAST_CHANGE, 1).

apply_changes(Where, Changes, #state{writer = Writer, monitors = Monitors}) ->
    barrel_p2p_pg_monitors:notify(barrel_p2p_pg_table:apply_changes(Writer, Where, Changes), Monitors).

%%%===================================================================
%%% Other nodes
%%%===================================================================

%% Waits for the snapshot, so that the members of other nodes are visible when the start returns.
subscribe(#state{scope = Scope, local = Local} = State) ->
    Own = [{Id, {Group, Pid}} || {Pid, {_, Groups}} <- maps:to_list(Local), {Group, Ids} <- maps:to_list(Groups), Id <- Ids],
    case barrel_p2p_entries:subscribe(space(Scope), lists:keysort(1, Own)) of
        {ok, Subscription, Monitor} ->
            %% the snapshot was sent before the reply
            receive
                {barrel_p2p_entries, {snapshot, _} = Snapshot} ->
                    handle_update(Snapshot, State#state{subscription = {Subscription, Monitor}})
            end;
        {error, Reason} ->
            _ = erlang:send_after(?SUBSCRIBE_RETRY_MS, self(), subscribe),
            case Reason of
                restarting -> State;
                not_started -> apply_ordered({{snapshot, []}, barrel_p2p_pg_order:new()}, State)
            end
    end.

handle_update(Update, #state{subscription = {Subscription, _}, order = Order, backlog = Backlog} = State) ->
    {Confirmed, Announced} = barrel_p2p_pg_announced:confirm(Update, State#state.announced),
    Ordered = barrel_p2p_pg_order:apply_update(barrel_p2p_time:now_ms(), Confirmed, Order),
    Applied = apply_ordered(Ordered, State#state{announced = Announced}),
    Queued = lists:foldl(fun handle_broadcast/2, Applied, broadcasts(Update)),
    Delivered =
        case barrel_p2p_pg_backlog:is_empty(Backlog) of
            true -> deliver_backlog(Queued);
            false -> Queued
        end,
    acknowledge(Delivered#state{unacknowledged = Subscription}).

broadcasts({events, Events}) -> [Body || {broadcast, Body} <- Events];
broadcasts({snapshot, _Entries}) -> [].

accept_announcement(Scope, Changes, #state{order = Order, announced = Announced} = State) ->
    Now = barrel_p2p_time:now_ms(),
    {Update, NewOrder, Accepted} = barrel_p2p_pg_announced:accept(Now, Scope, Changes, Order, Announced),
    schedule_announced(apply_ordered({Update, NewOrder}, State#state{announced = Accepted})).

%% The next check repeats a question that could not be sent.
check_announced(#state{table = Name, announced = Announced} = State) ->
    Now = barrel_p2p_time:now_ms(),
    {Update, Rest} = barrel_p2p_pg_announced:expire(Now, barrel_p2p_directory:members(), Announced),
    Ask = fun(Node, Question) ->
        barrel_p2p_announcer:send_to(Name, Node, {which_ended, self(), Question})
    end,
    maps:foreach(Ask, barrel_p2p_pg_announced:questions(Now, Rest)),
    schedule_announced(undo_announced({Update, Rest}, State)).

undo_announced({Update, Announced}, #state{remote = Remote} = State) ->
    apply_remote(barrel_p2p_pg_remote:apply_update(Update, Remote), State#state{announced = Announced}).

schedule_announced(#state{announced_timer = Timer, announced = Announced} = State) ->
    case barrel_p2p_pg_announced:is_empty(Announced) of
        true -> State;
        false -> State#state{announced_timer = barrel_p2p_announcer:schedule_check(Timer)}
    end.

acknowledge(#state{unacknowledged = Subscription, backlog = Backlog} = State) ->
    case Subscription =:= undefined orelse barrel_p2p_pg_backlog:is_full(Backlog) of
        true ->
            State;
        false ->
            ok = barrel_p2p_entries:ack(Subscription),
            State#state{unacknowledged = undefined}
    end.

%% Deadlines only move later, so a running timer is never too late.
apply_ordered({Update, Order}, #state{remote = Remote, order_timer = Running} = State) ->
    Timer =
        case barrel_p2p_pg_order:deadline(Order) of
            Deadline when is_integer(Deadline), Running =:= undefined -> erlang:start_timer(Deadline, self(), order, [{abs, true}]);
            _ -> Running
        end,
    apply_remote(barrel_p2p_pg_remote:apply_update(Update, Remote), State#state{order = Order, order_timer = Timer}).

apply_remote({Changes, Remote}, #state{counts = Counts} = State) ->
    ok = apply_changes(remote, Changes, State),
    #{hidden := Hidden, refused := Refused} = barrel_p2p_pg_remote:counts(Remote),
    ok = atomics:put(Counts, ?HIDDEN, Hidden),
    ok = atomics:put(Counts, ?REFUSED, Refused),
    schedule_retained(schedule_hidden(Hidden, State#state{remote = Remote})).

schedule_hidden(0, State) ->
    State;
schedule_hidden(_Count, #state{hidden = Hidden, hidden_timer = Timer} = State) ->
    State#state{hidden_timer = barrel_p2p_hidden:schedule(Hidden, Timer)}.

schedule_retained(#state{retained_timer = Timer, remote = Remote} = State) ->
    case Timer =:= undefined andalso barrel_p2p_pg_remote:has_retained(Remote) of
        true -> State#state{retained_timer = erlang:start_timer(?RETAINED_MS, self(), retained)};
        false -> State
    end.

handle_broadcast(Body, #state{fragments = Fragments, backlog = Backlog} = State) ->
    case barrel_p2p_pg_fragments:add(Body, Fragments) of
        {{ok, <<Size:32, Group:Size/binary, Message/binary>>}, Rest} ->
            keep_fragments(Rest, State#state{backlog = barrel_p2p_pg_backlog:add(Group, Message, Backlog)});
        {_IncompleteOrMalformed, Rest} ->
            keep_fragments(Rest, State)
    end.

keep_fragments(Fragments, #state{fragments_timer = Timer} = State) ->
    case Timer =/= undefined orelse barrel_p2p_pg_fragments:is_empty(Fragments) of
        true -> State#state{fragments = Fragments};
        false -> State#state{fragments = Fragments, fragments_timer = erlang:start_timer(?FRAGMENT_MS, self(), fragments)}
    end.

deliver_backlog(#state{table = Table, backlog = Backlog} = State) ->
    Rest = barrel_p2p_pg_backlog:deliver(fun(Group, Message) -> deliver_broadcast(Table, Group, Message) end, Backlog),
    _ = barrel_p2p_pg_backlog:is_empty(Rest) orelse (self() ! deliver_backlog),
    State#state{backlog = Rest}.

%% Returns the number of deliveries. barrel_p2p_term counts and logs a term that it refuses.
deliver_broadcast(Table, EncodedGroup, EncodedMessage) ->
    lists:sum([
        begin ok = send_all(Members, Message), length(Members) end
     || {ok, Group} <- [barrel_p2p_term:decode(EncodedGroup)],
        [_ | _] = Members <- [barrel_p2p_pg_table:local_members(Table, Group)],
        {ok, Message} <- [barrel_p2p_term:decode(EncodedMessage)]
    ]).

send_all(Pids, Message) ->
    lists:foreach(fun(Pid) -> Pid ! Message end, Pids).
