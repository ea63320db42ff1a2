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
%%% Spec = barrel_p2p_entity:child_spec(#{name => baskets, module => basket}),
%%% {ok, _} = supervisor:start_child(MySupervisor, Spec),
%%% ok = barrel_p2p_entity:call(baskets, 42, {add, apple}, 15000),
%%% [apple] = barrel_p2p_entity:call(baskets, 42, items, 15000).
%%% '''
%%%
%%% A key starts at its first request, and stops when it is idle. Its state outlasts that stop, a
%%% crash and a move to another node. With a `store' it also outlasts the kill of its node. See
%%% <a href="concepts-entities.md">docs/concepts/entities.md</a>.
-module(barrel_p2p_entity).

%% API
-export([child_spec/1, start_link/1, call/4, cast/3, delete/2, count/1, whereis/2, stored_keys/1]).

-export_type([name/0, key/0, options/0, store/0, action/0, result/0]).

-type name() :: term().
%% Names one kind of entities, and their ring.

-type key() :: term().

-type store() ::
    memory | {map, barrel_p2p_map:name()} | {raft, barrel_p2p_raft:name()} | {module(), Arg :: term()}.
%% A Raft group needs the child of {@link barrel_p2p_raft}.
%% A module has the behaviour {@link barrel_p2p_entity_store}.

-type options() :: #{
    name := name(),
    module := module(),
    store => store(),
    idle => timeout(),
    start_timeout => pos_integer(),
    shutdown => pos_integer(),
    partitions => 1..8192
}.
%% Times are in milliseconds.
%% <ul>
%% <li>`store' is `memory' by default.</li>
%% <li>`idle' (120000): a key stops when it has had no request for this long.</li>
%% <li>`start_timeout' (10000): a start that takes longer fails.</li>
%% <li>`shutdown' (5000): the time for `terminate', and for a deferred reply in a move. A stop
%% without a drain also waits this long for queued casts, and again for running callbacks.</li>
%% <li>`partitions' (256): the keys of a partition move together. Use the same number on all nodes.</li>
%% </ul>

-type action() :: timeout() | hibernate | {continue, term()}.
%% As in `gen_server'.

-type result() ::
    {noreply, State :: term()}
    | {noreply, State :: term(), action()}
    | {stop, Reason :: term(), State :: term()}.
%% After `stop' the state is kept, and the next request starts the key again.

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
-callback format_status(Status :: map()) -> map().

-optional_callbacks([handle_cast/2, handle_info/2, handle_continue/2, terminate/2, dump/1, format_status/1]).

%% The timeout of the functions that take none. It covers the failover after a kill.
-define(TIMEOUT_MS, 30000).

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
        | {missing_callback, mfa()}
        | {missing_dependency, ra, Remedy :: binary()}
        | {store_changed, From :: store(), Remedy :: binary()}
        | {unusable_map, barrel_p2p_map:name(), Cause :: term()}
        | {already_started, pid()}
        | not_started.
start_link(Options) ->
    case barrel_p2p_entity_options:parse(Options) of
        {ok, Parsed} -> barrel_p2p_entity_host:start_link(Parsed);
        {error, _} = Error -> Error
    end.

%% @doc Calls `handle_call' of a key. The call waits while the key starts or moves, and the request
%% runs at most once.
%%
%% Exits with `{Reason, Location}', as `gen_server:call/3' does. The request has not run after
%% `overloaded', `noproc', `calling_self' and `{start_failed, Cause}'. It may have taken effect after
%% `timeout', `{nodedown, Node}' and `{save_failed, Cause}'. Any other reason is that of the entity's exit.
-spec call(name(), key(), Request :: term(), timeout()) -> Reply :: term().
call(Name, Key, Request, Timeout) when
    Timeout =:= infinity; is_integer(Timeout), Timeout >= 0, Timeout < 1 bsl 32
->
    Result =
        case barrel_p2p_entity_server:begin_request(Name, Key) of
            self -> {error, calling_self};
            Depth -> request(Name, Key, {call, self(), Depth, Request}, Timeout)
        end,
    unwrap(Result, call, [Name, Key, Request, Timeout]).

%% @doc Queues a request for `handle_cast' on the node of the key. Exits like {@link call/4} if that
%% is not possible within 30 s. A queued cast follows a move, and is lost if its node is killed.
-spec cast(name(), key(), Request :: term()) -> ok.
cast(Name, Key, Request) ->
    _ = barrel_p2p_entity_server:begin_request(Name, Key),
    unwrap(request(Name, Key, {cast, Request}, ?TIMEOUT_MS), cast, [Name, Key, Request]).

%% @doc Stops a key after its earlier requests, and removes its state. This also works for a key whose
%% `init' fails. Exits like {@link cast/3}, or with `{delete_failed, Cause}'.
%%
%% An entity may delete itself. That takes effect when its callback has returned, before its reply and
%% its next request. During its start the function exits with `calling_self'.
-spec delete(name(), key()) -> ok.
delete(Name, Key) ->
    Result =
        case barrel_p2p_entity_server:begin_request(Name, Key) of
            self -> delete_self(Name, Key);
            _ -> request(Name, Key, delete, ?TIMEOUT_MS)
        end,
    unwrap(Result, delete, [Name, Key]).

delete_self(Name, Key) ->
    case barrel_p2p_entity_server:delete_after_callback() of
        ok -> {ok, ok};
        starts_or_stops -> request(Name, Key, delete_next, ?TIMEOUT_MS)
    end.

%% @doc Returns the process of a key, for `sys' and observer. It does not start the key. Send requests
%% by key, because the process changes with each idle stop, crash and move.
-spec whereis(name(), key()) -> pid() | undefined.
whereis(Name, Key) ->
    unwrap(request(Name, Key, whereis, ?TIMEOUT_MS), whereis, [Name, Key]).

%% @doc Returns the number of keys that have a process, on the nodes that answer within 5 s.
-spec count(name()) -> non_neg_integer().
count(Name) ->
    barrel_p2p_entity_stats:count_in_cluster(Name).

%% @doc Returns the keys of entities whose store is a map, unordered, for a change of the store. It
%% first fetches the writes of each reachable replica. The entities must run on this node.
-spec stored_keys(name()) -> {ok, [key()]} | {error, Reason} when
    Reason :: not_running | not_a_map | {limit, max_remote_atoms} | barrel_p2p_map:await_error().
stored_keys(Name) ->
    case [Store || #{name := Own, store := Store} <- barrel_p2p_entity_stats:specs(), Own =:= Name] of
        [{map, Map}] -> barrel_p2p_entity_map_index:fetch_keys(Map, ?TIMEOUT_MS);
        [_] -> {error, not_a_map};
        [] -> {error, not_running}
    end.

request(Name, Key, Request, Timeout) ->
    Normal = barrel_p2p_canonical:normalize(Key),
    barrel_p2p_entity_partition:request(Name, Normal, Request, barrel_p2p_time:deadline(Timeout)).

unwrap({ok, Reply}, _Function, _Arguments) -> Reply;
unwrap({error, Reason}, Function, Arguments) -> exit({Reason, {?MODULE, Function, Arguments}}).
