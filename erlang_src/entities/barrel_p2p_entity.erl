%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs one process for each key, somewhere in the cluster: a cart, a room, a device.
%%%
%%% Write the callbacks as you would for a `gen_server':
%%%
%%% ```
%%% -module(basket).
%%% -behaviour(barrel_p2p_entity).
%%% -export([init/2, handle_call/3]).
%%%
%%% init(_Customer, new) -> {ok, []};
%%% init(_Customer, {saved, Items}) -> {ok, Items}.
%%%
%%% handle_call({add, Item}, _From, Items) -> {reply, ok, [Item | Items]};
%%% handle_call(items, _From, Items) -> {reply, Items, Items}.
%%% '''
%%%
%%% Add the entities to a supervisor on each node that may run them. Call a key from any node:
%%%
%%% ```
%%% Options = #{name => baskets, module => basket, store => {map, baskets}},
%%% Spec = barrel_p2p_entity:child_spec(Options),
%%% {ok, _} = supervisor:start_child(MySupervisor, Spec),
%%% ok = barrel_p2p_entity:call(baskets, 42, {add, apple}, 15000),
%%% [apple] = barrel_p2p_entity:call(baskets, 42, items, 15000).
%%% '''
%%%
%%% A key starts at its first request, and stops when it is idle. Its state outlasts that stop, a
%%% crash and a move to another node. Unless its `store' is `memory', it also outlasts a kill. See
%%% <a href="concepts-entities.md">docs/concepts/entities.md</a>.
%%%
%%% == Callbacks ==
%%%
%%% <ul>
%%% <li>`init(Key, new | {saved, Term})' runs at every start of the process. Start timers and
%%% subscriptions here. Unless it sets `trap_exit', the crash of a linked process crashes the entity.</li>
%%% <li>`handle_call/3' is as in `gen_server', and so are the optional `handle_cast/2', `handle_info/2',
%%% `handle_continue/2' and `format_status/1'. A reply that you send with `gen_server:reply/2' leaves
%%% when the running callback has returned and its state is saved. Outside `development', a crash report
%%% has only the kind of the state, the message and the reason, except for those that `format_status/1' changes.</li>
%%% <li>`dump(State)' is optional, and returns the `Term' to save after each change.</li>
%%% <li>`merge(Key, TermA, TermB)' is optional. With a map as the store, it makes one `Term' of two that
%%% were saved apart, before the next request of the key. It may run repeatedly, and in either order. It
%%% has its own process, and a third of `start_timeout'. If it fails, only one state continues.</li>
%%% <li>`wake_at(Key, Term)' is optional, and returns the {@link time()} that a saved state names. At or after that
%%% time `handle_wake(State)' runs like a cast, also if the key has no process. It runs at least once, and is repeated
%%% with a backoff until the state names a later time. `wake_at' runs in any process, and must only read
%%% its arguments.</li>
%%% <li>`terminate(Reason, State)' is optional, and runs when the state is already safe. `Reason' is
%%% `{shutdown, idle}', `{shutdown, deleted}', `shutdown' in a move, or that of a crash. Reach other
%%% entities with `cast' here, because a call to a key that moves at the same time blocks.</li>
%%% </ul>
%%%
%%% Calls that wait at one key run one after the other, and share one save. Their replies and `handle_continue'
%%% follow that save. If it fails, they all do. A crash fails none of the calls before it.
%%%
%%% A callback that changes nothing writes nothing, except that the first request of a key saves what
%%% `init' has created. If your users can ask for keys that do not exist, let such an entity delete itself.
%%%
%%% Only requests by key keep an entity from going idle. An idle stop or a move waits at most 2 s for
%%% an empty mailbox, so do long work in steps by casting to the entity's own key. After a kill, a key
%%% starts only at its next request or wake, unless it has `keep_running'.
%%%
%%% A callback, a load and a save have the `$callers' of their request, as a task has in Elixir.
%%%
%%% == Moves ==
%%%
%%% The keys of a partition move together, when none of them is in a callback. If slow callbacks
%%% always overlap, all these keys pause for as long as one takes. Their states can have 256 MiB.
%%%
%%% A drain interrupts no callback, but waits only `shutdown' milliseconds for a deferred reply. That
%%% call then fails with `shutdown', unless `terminate' answers it, as it should for a long poll.
%%% Beside long polls, a move waits only one second for other deferred replies. A stop without a drain
%%% interrupts a callback after `shutdown', and the key continues from the state before that callback.
%%%
%%% If a new version can start none of the keys that it gets, or finds none in its store, it gives them
%%% back. Its node is then not ready, and the drain of the old node does not finish.
%%%
%%% == Changing the store or the name ==
%%%
%%% A node refuses the keys of a node with another store, because they would look new. It is then not
%%% ready, and `barrel_p2p failing' shows `store_changed'. A change to or from Raft is also refused after
%%% a stop of all nodes. That error names a file, which you delete to begin without states.
%%%
%%% With Raft the `name' must stay. With a map you can change it, but not in a rolling deploy, because
%%% two names would run each key twice. The new entities wait, and `doctor' reports `entity_map_in_use',
%%% until you have stopped the old ones on all nodes. If both have started in a netsplit, the younger stop.
%%%
%%% == A node that starts alone ==
%%%
%%% This concerns `memory' and maps, on a node without contacts or with `{min_members, 1}'. With an old
%%% disk it serves old states, and its updates conflict with newer ones. On a new node that cannot reach its
%%% contacts, every key looks new. The state that does not continue after a meeting is reported as lost.
%%%
%%% In a map, the states of a node that had never met another one lose each conflict. Of two such nodes,
%%% the one that has written the key first wins.
%%%
%%% With `memory', a key that both have changed keeps the older state if those members have worked
%%% meanwhile, and otherwise that of the new node. A node without contacts, as with libcluster, meets the
%%% others as at the end of an ordinary netsplit.
-module(barrel_p2p_entity).

%% The terms of this folder:
%% - parcel: the state that a partition of entities hands over.
%% - on trial: said of a partition of entities that has moved, until the new node has started one
%%   key from a state of the old node. If all keys fail, the partition returns.
%% - direct call: a call that goes to the process of an idle key, without its partition.
%% - batch: the calls to one key that share a save. A call is held from its callback until that save.
%% - depth: the number of entities that wait for a request, each in a call to the next.

%% API
-export([child_spec/1, start_link/1, call/3, call/4, cast/3, delete/2, wake/2]).
-export([count/1, whereis/2, stored_keys/1, stored_keys/2, losses/1]).

-export_type([name/0, key/0, options/0, store/0, action/0, result/0, time/0, cursor/0, loss/0]).

-type name() :: term().
%% Names one kind of entities, and their ring.

-type key() :: term().

-type store() ::
    memory | {map, barrel_p2p_map:name()} | {raft, barrel_p2p_raft:name()} | {module(), Arg :: term()}.
%% Where the states are kept.
%% <ul>
%% <li>`memory': an idle key keeps its state on its node. While that node is paused or cut off, the key
%% looks new on the others, and if they change it, one of the two states is lost. A partition remembers
%% its last 1,000 deletions, so a key that was deleted before those can return after a netsplit.</li>
%% <li>`{map, Name}': a save waits for a second node, if a reachable member keeps the map. The library
%% opens the map, with `persist' if the node has a name. List it in `replicated_maps' to choose `persist'
%% yourself, and to make readiness wait for its entries.</li>
%% <li>`{raft, Group}' needs the child of {@link barrel_p2p_raft}.</li>
%% <li>`{Module, Arg}': the module has the behaviour {@link barrel_p2p_entity_store}.</li>
%% </ul>

-type options() :: #{
    name := name(),
    module := module(),
    store => store(),
    reads => confirmed | local,
    idle => timeout(),
    keep_running => boolean(),
    quorum => barrel_p2p_leader:quorum(),
    start_timeout => pos_integer(),
    shutdown => pos_integer(),
    partitions => 1..8192
}.
%% Times are in milliseconds.
%% <ul>
%% <li>`store' must be given, except in the mode `development', where it is `memory' by default.</li>
%% <li>`reads': with Raft or a module as the store it is `confirmed'. A call that changes nothing then waits
%% until the store has confirmed the state, and a cast waits for that before it runs. With `local' the entity
%% does not wait, and its state may be old. `memory' and maps have only `local'.</li>
%% <li>`idle' (120000): a key stops when it has had no request for this long.</li>
%% <li>`keep_running' (`false'): each key that has a state has a process, which starts again after a stop, a crash,
%% a move and a kill. The first request creates a key, and {@link delete/2} ends it. It excludes `idle'.</li>
%% <li>`quorum' (`majority'), only with `keep_running': a key runs only under a lease of this many nodes, and so never
%% twice. With `none' each side of a netsplit runs all keys. Development ignores it.</li>
%% <li>`start_timeout' (10000): the time for the load, `init' and `handle_continue' of a key. Keep it
%% below the timeout of your calls.</li>
%% <li>`shutdown' (5000): the time for `terminate', and for a deferred reply in a move. A stop
%% without a drain also waits this long for queued casts, and again for running callbacks.</li>
%% <li>`partitions' (256): the keys of a partition move together. Use the same number on all nodes.
%% A change loses the states in `memory'.</li>
%% </ul>

-type action() :: timeout() | hibernate | {continue, term()}.
%% As in `gen_server'.

-type result() ::
    {noreply, State :: term()}
    | {noreply, State :: term(), action()}
    | {stop, Reason :: term(), State :: term()}.
%% After `stop' the state is kept, and the next request starts the key again.

-type time() :: non_neg_integer() | never.
%% Milliseconds since 1970, as `os:system_time(millisecond)' returns them.

-type cursor() :: term().
%% The position after a page of {@link stored_keys/2}.

-type loss() :: #{key := key(), at := Seconds :: integer(), lost := {state, Saved :: term()} | deleted | unknown}.
%% An update that has not continued. `at' is the system time of the report. `lost' is the state as it
%% was saved, or `deleted' if a deletion was undone. It is `unknown' with `memory', and if the map has no copy of it.

-callback init(key(), new | {saved, term()}) ->
    {ok, State :: term()} | {ok, State :: term(), action()} | {stop, Reason :: term()}.
-callback handle_call(Request :: term(), gen_server:from(), State :: term()) ->
    {reply, Reply :: term(), NewState :: term()}
    | {reply, Reply :: term(), NewState :: term(), action()}
    | {stop, Reason :: term(), Reply :: term(), NewState :: term()}
    | result().
-callback handle_cast(Request :: term(), State :: term()) -> result().
-callback handle_info(Message :: term(), State :: term()) -> result().
-callback handle_continue(Continue :: term(), State :: term()) -> result().
-callback terminate(Reason :: term(), State :: term()) -> term().
-callback dump(State :: term()) -> Saved :: term().
-callback merge(key(), SavedA :: term(), SavedB :: term()) -> Saved :: term().
-callback wake_at(key(), Saved :: term()) -> time().
-callback handle_wake(State :: term()) -> result().
-callback format_status(Status :: map()) -> map().

-optional_callbacks([handle_cast/2, handle_info/2, handle_continue/2, terminate/2, format_status/1]).
-optional_callbacks([dump/1, merge/3, wake_at/2, handle_wake/1]).

%% The timeout of the functions that take none. It covers the failover after a kill.
-define(TIMEOUT_MS, 30000).
-define(PAGE_KEYS, 1000).
%% A map and a Raft group pass over all keys for each page.
-define(LARGE_PAGE_KEYS, 100000).

%% @doc Returns a child specification. Elixir's supervisors call this for `{:barrel_p2p_entity, options}'.
-spec child_spec(barrel_p2p:or_list(options())) -> supervisor:child_spec().
child_spec(Options) ->
    Id =
        case barrel_p2p_options:to_map(Options) of
            #{name := Name} -> {?MODULE, Name};
            _ -> ?MODULE
        end,
    %% the option `shutdown' limits the stop
    #{id => Id, start => {?MODULE, start_link, [Options]}, shutdown => infinity}.

%% @doc Makes this node run its share of the keys, until the returned process stops.
-spec start_link(barrel_p2p:or_list(options())) -> {ok, pid()} | {error, Reason} when
    Reason ::
        {invalid_option, term()}
        | {missing_option, name | module}
        | {missing_option, store, Remedy :: binary()}
        | {missing_callback, mfa()}
        | {missing_dependency, ra, Remedy :: binary()}
        | {unsafe_dependency, ra, Cause :: binary(), Remedy :: binary()}
        | {store_changed, From :: store() | unknown, Remedy :: binary()}
        | {unusable_map, barrel_p2p_map:name(), Cause :: term()}
        | {already_started, pid()}
        | not_started.
start_link(Options) ->
    case barrel_p2p_entity_options:parse(Options) of
        {ok, Parsed} -> barrel_p2p_entity_host:start_link(Parsed);
        {error, _} = Error -> Error
    end.

%% @doc Like {@link call/4}, with the 5 s of `gen_server:call/2'.
-spec call(name(), key(), Request :: term()) -> Reply :: term().
call(Name, Key, Request) ->
    call(Name, Key, Request, 5000).

%% @doc Calls `handle_call' of a key. The call waits while the key starts or moves, and the request
%% runs at most once.
%%
%% Exits with `{Reason, {barrel_p2p_entity, call, Arguments}}'. The request has not run after:
%% <ul>
%% <li>`noproc': no member has run entities of this name until the timeout.</li>
%% <li>`overloaded': the key has 10,000 queued requests, or its node uses 90 % of the processes that
%% the flag `+P' allows.</li>
%% <li>`not_distributed': this VM is set up for a cluster, but has no node name.</li>
%% <li>`too_deep': the key nests more than 128 maps or funs.</li>
%% <li>`calling_self': an entity has called its own key.</li>
%% <li>`{start_failed, Cause}': `init' has failed or timed out, or `Cause' is `{load_failed, Why}'. The
%% saved state and the queued casts are kept.</li>
%% </ul>
%% It may have taken effect after:
%% <ul>
%% <li>`{save_failed, Cause}': the store has failed to save or to confirm the state, and the entity loads it
%% again. `conflict' means that another node has written the key. A database has then saved nothing. After
%% `unknown' it cannot tell.</li>
%% <li>`timeout' and `{nodedown, Node}'. A request is dropped if its timeout passes in the queue of the
%% key, but can run later if a netsplit or a pause delays it on its way.</li>
%% </ul>
%% Any other reason is that of the entity's exit. A crash leaves the state unchanged, and also fails the
%% replies that the key has deferred. Its queued requests continue.
-spec call(name(), key(), Request :: term(), timeout()) -> Reply :: term().
call(Name, Key, Request, Timeout) when
    Timeout =:= infinity; is_integer(Timeout), Timeout >= 0, Timeout < 1 bsl 32
->
    Result =
        case barrel_p2p_entity_server:begin_request(Name, Key) of
            self -> {error, calling_self};
            Depth -> request(Name, Key, {call, barrel_p2p_entity_trace:list_callers(), Depth, Request}, Timeout)
        end,
    unwrap(Result, call, [Name, Key, Request, Timeout]).

%% @doc Queues a request for `handle_cast' on the node of the key. Exits like {@link call/4} if that
%% is not possible within 30 s. A queued cast follows a move, and is lost if its node is killed.
%% With confirmed reads, it stays queued until the store has confirmed the state. One that then crashes,
%% or cannot be saved for 30 s, is logged as an error and is not repeated. So is one that meets a conflict,
%% except with the Ecto store: it then runs again, on the current state.
-spec cast(name(), key(), Request :: term()) -> ok.
cast(Name, Key, Request) ->
    _ = barrel_p2p_entity_server:begin_request(Name, Key),
    Cast = {cast, barrel_p2p_entity_trace:list_callers(), Request},
    unwrap(request(Name, Key, Cast, ?TIMEOUT_MS), cast, [Name, Key, Request]).

%% @doc Stops a key after its earlier requests, and removes its state. This also works for a key whose
%% `init' fails, and interrupts a callback that has run for over a minute.
%% Exits like {@link cast/3}, or with `{delete_failed, Cause}'.
%%
%% An entity may delete itself. That takes effect when its callback has returned, before its reply and
%% its next request. During its start the function exits with `calling_self'.
-spec delete(name(), key()) -> ok.
delete(Name, Key) ->
    Result =
        case barrel_p2p_entity_server:begin_request(Name, Key) of
            self -> delete_self(Name, Key);
            _ -> request(Name, Key, {delete, barrel_p2p_entity_trace:list_callers()}, ?TIMEOUT_MS)
        end,
    unwrap(Result, delete, [Name, Key]).

delete_self(Name, Key) ->
    case barrel_p2p_entity_server:delete_after_callback() of
        ok -> {ok, ok};
        starts_or_stops -> request(Name, Key, {delete_next, barrel_p2p_entity_trace:list_callers()}, ?TIMEOUT_MS)
    end.

%% @doc Runs the next wake of a key now, so that a test need not wait for it. Returns when the new state is
%% saved, or with `{error, never}' if the key has no state or names no time. Exits like {@link call/4}.
-spec wake(name(), key()) -> ok | {error, never}.
wake(Name, Key) ->
    Result =
        case barrel_p2p_entity_server:begin_request(Name, Key) of
            self -> {error, calling_self};
            _ -> request(Name, Key, {wake, barrel_p2p_entity_trace:list_callers(), now}, ?TIMEOUT_MS)
        end,
    unwrap(simplify_wake(Result), wake, [Name, Key]).

simplify_wake({ok, {woken, _Time, _LateMs}}) -> {ok, ok};
simplify_wake({ok, not_due}) -> {ok, {error, never}};
simplify_wake({ok, {failed, Reason}}) -> {error, Reason};
simplify_wake({error, _} = Error) -> Error.

%% @doc Returns the process of a key, for `sys' and observer. It does not start the key. Send requests
%% by key, because the process changes with each idle stop, crash and move.
-spec whereis(name(), key()) -> pid() | undefined.
whereis(Name, Key) ->
    unwrap(request(Name, Key, whereis, ?TIMEOUT_MS), whereis, [Name, Key]).

%% @doc Returns the number of keys that have a process, on the nodes that answer within 5 s. Exits
%% with `not_distributed' like {@link call/4}.
-spec count(name()) -> non_neg_integer().
count(Name) ->
    Count = fun() -> {ok, barrel_p2p_entity_stats:count_in_cluster(Name)} end,
    unwrap(barrel_p2p_mode:unless_task(Count), count, [Name]).

%% @doc Returns the keys of all pages of {@link stored_keys/2}.
-spec stored_keys(name()) -> {ok, [key()]} | {error, Reason :: term()}.
stored_keys(Name) ->
    collect_keys(Name, first, []).

collect_keys(_Name, done, Found) ->
    {ok, Found};
collect_keys(Name, Cursor, Found) ->
    case list_keys(Name, Cursor, ?LARGE_PAGE_KEYS) of
        {ok, Keys, Next} -> collect_keys(Name, Next, Keys ++ Found);
        {error, _} = Error -> Error
    end.

%% @doc Returns a page of the keys that have a state, in no useful order, and starts none of them. The entities
%% must run on this node. With a map, the first page fetches the writes of each reachable replica.
%%
%% A page has at most `limit' keys (1000; up to 100,000), and may have fewer or none before the last. Pass its
%% cursor as the option `cursor', until that is `done'. A key that exists all the while is on exactly one page.
%%
%% The errors are `not_running', `{invalid_option, Option}', `{missing_callback, MFA}' for a store of your own
%% without `list_keys/3', and those of the store.
-spec stored_keys(name(), barrel_p2p:or_list(#{cursor => cursor(), limit => pos_integer()})) ->
    {ok, [key()], cursor() | done} | {error, Reason :: term()}.
stored_keys(Name, Given) ->
    Options = barrel_p2p_options:to_map(Given),
    case barrel_p2p_options:check({"barrel_p2p_entity:stored_keys", [cursor, limit]}, fun is_page_option/1, Options) of
        ok -> list_keys(Name, maps:get(cursor, Options, first), maps:get(limit, Options, ?PAGE_KEYS));
        {error, _} = Error -> Error
    end.

is_page_option({cursor, Cursor}) -> Cursor =/= done;
is_page_option({limit, Limit}) -> is_integer(Limit) andalso Limit > 0 andalso Limit =< ?LARGE_PAGE_KEYS;
is_page_option(_Other) -> false.

list_keys(Name, Cursor, Limit) ->
    case list_specs_named(Name) of
        [#{adapter := Adapter} = Spec] -> Adapter:list_keys(Cursor, Limit, Spec);
        [] -> {error, not_running}
    end.

%% @doc Returns the losses that `barrel_p2p losses' lists, with their whole states, sorted by key. A map keeps
%% them for a week, and `memory' for an hour. Other stores have none. The entities must run on this node.
-spec losses(name()) -> {ok, [loss()]} | {error, not_running | not_distributed}.
losses(Name) ->
    barrel_p2p_mode:unless_task(fun() -> list_losses(Name) end).

list_losses(Name) ->
    case list_specs_named(Name) of
        [Spec] -> {ok, [maps:remove(entities, Loss) || Loss <- barrel_p2p_entity_losses:list(Spec)]};
        [] -> {error, not_running}
    end.

list_specs_named(Name) ->
    [Spec || #{name := Own} = Spec <- barrel_p2p_entity_stats:specs(), Own =:= Name].

request(Name, Key, Request, Timeout) ->
    barrel_p2p_entity_request:send(Name, Key, Request, barrel_p2p_time:deadline(Timeout)).

unwrap({ok, Reply}, _Function, _Arguments) -> Reply;
unwrap({error, Reason}, Function, Arguments) -> exit({Reason, {?MODULE, Function, Arguments}}).
