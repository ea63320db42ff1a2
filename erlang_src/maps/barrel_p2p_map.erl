%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Replicated maps.
%%%
%%% ```
%%% {ok, _} = barrel_p2p_map:new(switches),          % on each node that needs the map
%%% ok = barrel_p2p_map:await(switches, 30000),      % until it has the entries of the others
%%% ok = barrel_p2p_map:put(switches, dark_mode, true),
%%% {ok, true} = barrel_p2p_map:get(switches, dark_mode).
%%% '''
%%%
%%% Every node that opens a map ({@link new/2}) holds a full copy and may write to it. The last write
%%% wins, ordered by a hybrid logical clock. A read is an ETS lookup in the calling process. A write
%%% returns when it is visible on this node and, with `persist', on disk. Other nodes get it
%%% asynchronously; {@link put/4} and {@link remove/3} can wait for them.
%%%
%%% The gossip node holds the authoritative copy. Each map has one process, which is the only writer
%%% of its table. That process runs your validator on values from other nodes, so a slow validator
%%% delays only its own map. Local values are validated in the calling process. See
%%% <a href="concepts-maps.md">docs/concepts/maps.md</a>.
-module(barrel_p2p_map).

%% API
-export([
    new/1, new/2,
    delete_map/1,
    await/2,
    put/3, put/4,
    remove/2, remove/3,
    get/2,
    keys/1,
    to_list/1,
    size/1,
    fold/3,
    select/2,
    subscribe/1, subscribe/2,
    unsubscribe/1, unsubscribe/2
]).
%% Internal
-export([request_remove/4, write_with_copies/3, put_and_request/4, await_writable/1, set_write_guard/1]).
-export([fold_local/3, forward_event/1, gossip_started/1, begin_first_syncs/0]).

-export_type([name/0, options/0, key/0, value/0, error/0, event/0]).
-export_type([write_options/0, copies_error/0, await_error/0, read_error/0, limit/0]).

-type name() :: atom().
-type key() :: term().
-type value() :: term().
-type validator() :: fun((value()) -> boolean()) | {module(), Function :: atom()}.

-type options() :: #{
    validator => validator(),
    tombstone_ttl_ms => pos_integer(),
    prune_on_peer_down => boolean(),
    persist => boolean(),
    internal => true,
    hold_removals => false,
    scan_ms => term()
}.
%% The options of a map.
%% <ul>
%% <li>`validator' is called for every value. Any result but `true', or an exception, rejects the
%% value.</li>
%% <li>`tombstone_ttl_ms': the least time for which a removal is remembered. It stays for up to a week
%% while a member may lack it. Use the same value on all nodes.</li>
%% <li>`prune_on_peer_down' hides, on this node, the values whose writer is not a live member.</li>
%% <li>`persist' stores the entries on the disk of this node. Readers and subscribers can see a value
%% just before it is durable.</li>
%% <li>`internal' is not for applications: the library has opened the map, and reports its disk
%% errors.</li>
%% <li>`hold_removals' is not for applications either: removals stay only for `tombstone_ttl_ms'.</li>
%% <li>`scan_ms' is from the published 0.1 API, and is ignored.</li>
%% </ul>

-type error() ::
    no_such_map
    | not_distributed
    | too_large
    | too_deep
    | full
    | busy
    | not_listening
    | superseded
    | {disk, Text :: binary()}.
%% The errors of a write.
%% <ul>
%% <li>`no_such_map': the map is not open, or was deleted or restarted during the call.</li>
%% <li>`not_distributed': this VM is a task without a node name, such as `bin/my_app eval', and
%% cannot reach the map of the cluster.</li>
%% <li>`not_listening': the gossip node was restarting. The write may have been made.</li>
%% <li>`too_large': key and value exceed 61 KiB encoded.</li>
%% <li>`too_deep': more than 128 maps are nested in the key.</li>
%% <li>`full': the map has a million entries, or 256 MiB. While its file is unreadable, it also
%% takes only 100,000 removals of keys without a value.</li>
%% <li>`busy': too many writes are in flight, or the disk cannot keep up.</li>
%% <li>`superseded': the caller belongs to a child of a singleton or a ring that has been replaced
%% on another node.</li>
%% <li>`disk': the write is visible on all nodes but not durable. It is retried, and may be lost if
%% this node dies first.</li>
%% </ul>

-type write_options() :: #{
    copies => pos_integer(),
    timeout => timeout(),
    failing_disks => fun(() -> [node()])
}.
%% `copies' is the number of nodes that must have the write, this one included. The default is 1.
%% `timeout' is in milliseconds, and 5000 by default. `failing_disks' is not for applications: see
%% {@link barrel_p2p_map_copies}.

-type copies_error() :: timeout | {invalid_option, term()} | error().
%% After `timeout' the write is not undone, and may still reach the other nodes.

-type read_error() :: no_such_map | not_distributed.
%% See {@link error()}.

-type await_error() :: timeout | read_error() | {limit, limit()} | {disk, Text :: binary()}.

-type limit() :: full | logs | clock_ahead | slow_sync | registry.
%% With `registry', a full registry or directory hides which nodes keep the map. With the others,
%% this node has refused entries of other nodes.

-type event() :: {barrel_p2p_map, name(), {put, key(), value()} | {remove, key()}}.

%% The gossip node's limit for the encoded key and value together.
-define(MAX_BYTES, 62464).
-define(WRITE_GUARD, {?MODULE, write_guard}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Same as {@link new/2} with default options.
-spec new(name()) -> {ok, pid()} | {error, invalid_map_name | term()}.
new(Name) ->
    new(Name, #{}).

%% @doc Opens a map on this node and returns its process. If the map is already open, it keeps its
%% options. With `persist', the entries of its file are visible on return, unless the file is unreadable.
%% `Name' must be a non-empty atom. `{invalid_option, Option}' names the first invalid option.
%% In production, `persist' without a lasting `node_dir' fails with `{node_dir, Text}'.
-spec new(name(), barrel_p2p:or_list(options())) ->
    {ok, pid()} | {error, invalid_map_name | {invalid_option, term()} | error() | term()}.
new(Name, Options) ->
    case barrel_p2p_map_options:check(Name, Options) of
        ok -> start_map(Name, barrel_p2p_map_settings:with_defaults(Options));
        {error, _} = Error -> Error
    end.

start_map(Name, Options) ->
    case {Options, barrel_p2p_lasting_dir:check()} of
        {#{persist := true}, {error, _} = Error} -> Error;
        _ -> barrel_p2p_map_sup:start_map(Name, Options)
    end.

%% @doc Closes a map on this node and deletes it from the disk. Other nodes keep their copies.
-spec delete_map(name()) -> ok | {error, error()}.
delete_map(Name) ->
    in_cluster(Name, fun() -> barrel_p2p_map_sup:stop_map(Name) end).

%% @doc Waits until this node has the entries of the cluster, or has found that no other member keeps
%% the map. `{limit, Limit}' is returned without a wait, for as long as the map is at that limit. With
%% `{disk, Text}' the sync has ended, but the entries of this node's file are missing.
-spec await(name(), timeout()) -> ok | {error, await_error()}.
await(Name, Timeout) when Timeout =:= infinity; is_integer(Timeout), Timeout >= 0 ->
    in_cluster(Name, fun() -> barrel_p2p_map_first_sync:await(Name, barrel_p2p_time:deadline(Timeout)) end).

%% @doc Writes a value, which supersedes every value of the key that this node has seen. Returns
%% `invalid_value' if the validator rejects it, and `too_large' if key and value exceed 61 KiB encoded.
%% Keys are compared with `=:=', except that -0.0 becomes 0.0.
-spec put(name(), key(), value()) -> ok | {error, invalid_value | error()}.
put(Name, Key, Value) ->
    case prepare_put(Name, Key, Value) of
        {ok, Write} -> write(Name, Write, infinity);
        {error, _} = Error -> Error
    end.

%% @doc Like {@link put/3}, but returns when `copies' nodes have the write or a later one of its key,
%% on disk where the map has `persist'. A write that is refused with `busy' is repeated until the
%% timeout.
-spec put(name(), key(), value(), barrel_p2p:or_list(write_options())) ->
    ok | {error, invalid_value | copies_error()}.
put(Name, Key, Value, Options) ->
    case prepare_put(Name, Key, Value) of
        {ok, Write} -> write_with_copies(Name, Write, Options);
        {error, _} = Error -> Error
    end.

prepare_put(Name, Key, Value) ->
    in_cluster(Name, fun() -> validate_put(Name, Key, Value) end).

validate_put(Name, Key, Value) ->
    case barrel_p2p_map_sup:find(Name) of
        {ok, #{options := Options}} ->
            case barrel_p2p_map_settings:is_valid(Options, Value) of
                true -> encode_put(Key, Value);
                false -> {error, invalid_value}
            end;
        error ->
            {error, no_such_map}
    end.

%% Refuses a very large term without encoding it. The gossip node checks the exact limit.
encode_put(Key, Value) ->
    case barrel_p2p_canonical:check(Key, Value, ?MAX_BYTES) of
        ok -> {ok, {put, barrel_p2p_canonical:encode(Key), barrel_p2p_term:encode(Value)}};
        {error, _} = Error -> Error
    end.

%% @doc Removes a key. Succeeds also if the key has no value. Until {@link await/2} returns `ok', it
%% also removes an earlier value that this node has not fetched.
-spec remove(name(), key()) -> ok | {error, error()}.
remove(Name, Key) ->
    case {prepare_remove(Name, Key), await(Name, 0)} of
        {{ok, Bytes}, ok} -> write(Name, {remove, Bytes, if_present}, infinity);
        {{ok, Bytes}, {error, _}} -> write(Name, {remove, Bytes, always}, infinity);
        {{error, _} = Error, _} -> Error
    end.

%% @doc Like {@link remove/2}, with the options of {@link put/4}. It writes a removal also if the key
%% has no value on this node.
-spec remove(name(), key(), barrel_p2p:or_list(write_options())) ->
    ok | {error, copies_error()}.
remove(Name, Key, Options) ->
    case prepare_remove(Name, Key) of
        {ok, Bytes} -> write_with_copies(Name, {remove, Bytes, always}, Options);
        {error, _} = Error -> Error
    end.

prepare_remove(Name, Key) ->
    in_cluster(Name, fun() -> encode_removed_key(Name, Key) end).

%% A removal is a write, but a deep key that an earlier release has stored must stay removable.
encode_removed_key(Name, Key) ->
    case barrel_p2p_canonical:check_key(Key, ?MAX_BYTES) of
        ok -> check_key_size(barrel_p2p_canonical:encode(Key));
        {error, _} = Refusal -> encode_if_stored(get(Name, Key), Key, Refusal)
    end.

%% An earlier release may have written a deeper key.
encode_if_stored({ok, _Value}, Key, _Refusal) -> {ok, barrel_p2p_canonical:encode(Key)};
encode_if_stored(_Absent, _Key, Refusal) -> Refusal.

check_key_size(Bytes) when byte_size(Bytes) >= ?MAX_BYTES -> {error, too_large};
check_key_size(Bytes) -> {ok, Bytes}.

%% @doc Reads a value. While the file of a map with `persist' is being read or is unreadable, a
%% missing key gives `{error, {disk, Text}}', because the file may contain it. A key that no write
%% accepts gives `too_large' or `too_deep'.
-spec get(name(), key()) ->
    {ok, value()} | not_found | {error, read_error() | too_large | too_deep | {disk, Text :: binary()}}.
get(Name, Key) ->
    read(Name, fun(Table, File) -> to_read_result(lookup(Table, Key), File) end, not_found).

%% The file state was read before the lookup, so a key that is loaded in between is not reported as missing.
to_read_result(not_found, read) -> not_found;
to_read_result(not_found, reading) -> {error, {disk, <<"the file of the stores is not read yet">>}};
to_read_result(not_found, {unreadable, Cause}) -> {error, {disk, Cause}};
to_read_result(FoundOrRefused, _File) -> FoundOrRefused.

lookup(Table, Key) ->
    case find(Table, Key) of
        not_found ->
            %% few keys differ from their normal form, so that lookup comes second
            case barrel_p2p_canonical:normalize(Key) of
                Key -> explain_absence(Key);
                Normal -> find(Table, Normal)
            end;
        Found ->
            Found
    end.

explain_absence(Key) ->
    case barrel_p2p_canonical:check_key(Key, ?MAX_BYTES) of
        ok -> not_found;
        {error, _} = Refusal -> Refusal
    end.

find(Table, Key) ->
    case ets:lookup(Table, Key) of
        [{_, Value}] -> {ok, Value};
        [] -> not_found
    end.

%% @doc Returns all keys, unordered. While the map's file is unreadable, keys that exist only in the
%% file are missing.
-spec keys(name()) -> [key()] | {error, read_error()}.
keys(Name) ->
    select(Name, [{{'$1', '_'}, [], ['$1']}]).

%% @doc Like {@link keys/1}, but returns keys with their values.
-spec to_list(name()) -> [{key(), value()}] | {error, read_error()}.
to_list(Name) ->
    read(Name, fun(Table, _File) -> ets:tab2list(Table) end, []).

%% @doc Returns the number of {@link keys/1}, in constant time.
-spec size(name()) -> non_neg_integer() | {error, read_error()}.
size(Name) ->
    read(Name, fun(Table, _File) -> count_entries(Table) end, 0).

%% Fails for a deleted table, as the other reads do.
count_entries(Table) ->
    case ets:info(Table, size) of
        undefined -> error(badarg);
        Size -> Size
    end.

%% @doc Folds over the entries in no particular order, without a copy of the whole map. `Fun' may write
%% to the map. A key that is added or removed meanwhile may be missed. `no_such_map' is also the result
%% if the map is deleted meanwhile.
-spec fold(name(), fun((key(), value(), Acc) -> Acc), Acc) -> Acc | {error, read_error()}.
fold(Name, Fun, Initial) when is_function(Fun, 3) ->
    read(Name, to_fold(Fun, Initial), Initial).

to_fold(Fun, Initial) ->
    Step = fun({Key, Value}, Acc) -> Fun(Key, Value, Acc) end,
    fun(Table, _File) -> ets:foldl(Step, Initial, Table) end.

%% @doc Like `ets:select/2' over the tuples `{Key, Value}'. Raises `badarg' for an invalid match
%% specification.
-spec select(name(), ets:match_spec()) -> [term()] | {error, read_error()}.
select(Name, MatchSpec) ->
    read(Name, fun(Table, _File) -> ets:select(Table, MatchSpec) end, []).

%% @doc Subscribes the calling process, see {@link subscribe/2}.
-spec subscribe(name()) -> ok | {error, no_such_map}.
subscribe(Name) ->
    subscribe(Name, self()).

%% @doc Sends `Pid' an {@link event()} for each change of the entries that are visible on this node.
%% Replacing a value with an equal one is no change.
-spec subscribe(name(), pid()) -> ok | {error, no_such_map}.
subscribe(Name, Pid) when is_pid(Pid) ->
    call(Name, {subscribe, Pid}, infinity).

%% @doc Unsubscribes the calling process, see {@link unsubscribe/2}.
-spec unsubscribe(name()) -> ok | {error, no_such_map}.
unsubscribe(Name) ->
    unsubscribe(Name, self()).

%% @doc Unsubscribes `Pid'. No event is sent after this returns, but earlier ones may be in its mailbox.
-spec unsubscribe(name(), pid()) -> ok | {error, no_such_map}.
unsubscribe(Name, Pid) ->
    call(Name, {unsubscribe, Pid}, infinity).

%%%===================================================================
%%% Internal exports
%%%===================================================================

%% @private Asynchronous {@link remove/2}. The reply is a message for `gen_server:check_response/3'. Does nothing if
%% the map is not open.
-spec request_remove(name(), key(), Label :: term(), gen_server:request_id_collection()) -> gen_server:request_id_collection().
request_remove(Name, Key, Label, Requests) ->
    case barrel_p2p_map_sup:find(Name) of
        {ok, #{pid := Pid}} ->
            Remove = {remove, barrel_p2p_canonical:encode(Key), if_present},
            gen_server:send_request(Pid, Remove, Label, Requests);
        error ->
            Requests
    end.

%% @private Like {@link fold/3}, but also works in a task, and returns `Initial' if the map is not open.
-spec fold_local(name(), fun((key(), value(), Acc) -> Acc), Acc) -> Acc.
fold_local(Name, Fun, Initial) ->
    case read_table(Name, to_fold(Fun, Initial)) of
        {ok, Result} -> Result;
        closed -> Initial
    end.

%% @private Sets the function that each writer runs first. With `until' it runs again if the process of
%% the map reads the write after that time of the wall clock.
-spec set_write_guard(fun(() -> ok | {until, Ms :: integer()} | {error, error()})) -> ok.
set_write_guard(Guard) ->
    persistent_term:put(?WRITE_GUARD, Guard).

%% @private Waits as long as a write to a map of the library would, and changes nothing.
-spec await_writable(name()) -> ok | {error, error()}.
await_writable(Name) ->
    call(Name, {remove, barrel_p2p_canonical:encode(unknown), if_present}, infinity).

%% @private Sends an event of the gossip node to its map's process. For changes, see {@link barrel_p2p_map_inbox}.
%% `map_behind' means that later changes are dropped.
-spec forward_event(barrel_p2p_nif:gossip_event() | {map_behind, Map :: non_neg_integer()}) -> ok.
forward_event(Event) ->
    case {barrel_p2p_map_sup:find_pid(element(2, Event)), Event} of
        {{ok, Pid}, _} ->
            Pid ! {gossip_event, Event},
            ok;
        {error, {map_limits, Loaded, Limits}} ->
            barrel_p2p_map_limits:update(Loaded, Limits);
        {error, _} ->
            ok
    end.

%% @private Notifies all maps that the gossip node has restarted and has no open maps. `LastSeen' is when
%% another member was last up, in monotonic milliseconds.
-spec gossip_started(LastSeen :: integer() | undefined) -> ok.
gossip_started(LastSeen) ->
    ok = barrel_p2p_map_sup:renew_replicas(),
    ok = barrel_p2p_map_stored:reload(),
    lists:foreach(fun(Pid) -> Pid ! {gossip_started, LastSeen} end, barrel_p2p_map_sup:pids()).

%% @private Notifies all maps that {@link barrel_p2p_lifecycle} may have begun an epoch.
-spec begin_first_syncs() -> ok.
begin_first_syncs() ->
    lists:foreach(fun(Pid) -> Pid ! begin_first_sync end, barrel_p2p_map_sup:pids()).

%%%===================================================================
%%% Internal
%%%===================================================================

%% The callers of the library's own maps decide what a task may do.
in_cluster(Name, Fun) ->
    case barrel_p2p_mode:is_task() andalso not barrel_p2p_map_internal:is_internal(Name) of
        true -> {error, not_distributed};
        false -> Fun()
    end.

read(Name, Read, Empty) ->
    case in_cluster(Name, fun() -> read_table(Name, Read) end) of
        {ok, Result} -> Result;
        closed -> read_closed(Name, Empty);
        {error, _} = Error -> Error
    end.

%% The library's own maps are opened at their first use, and are empty until then.
read_closed(Name, Empty) ->
    case barrel_p2p_map_internal:is_internal(Name) of
        true -> Empty;
        false -> {error, no_such_map}
    end.

read_table(Name, Read) ->
    case barrel_p2p_map_sup:find_table(Name) of
        {ok, Table, File} ->
            try
                {ok, Read(Table, File)}
            catch
                error:badarg:Stack ->
                    case ets:info(Table, size) of
                        undefined -> closed;
                        _ -> erlang:raise(error, badarg, Stack)
                    end
            end;
        error ->
            closed
    end.

%% @private
-spec write_with_copies(name(), barrel_p2p_map_server:write(), barrel_p2p:or_list(write_options())) ->
    ok | {error, copies_error()}.
write_with_copies(Name, Write, Options) ->
    barrel_p2p_map_copies:write(Name, Write, fun(Call, Deadline) -> write(Name, Call, Deadline) end, Options).

%% @private Like {@link put/3}, and also requests the copies of a wait for this key.
-spec put_and_request(name(), key(), value(), barrel_p2p_map_copies:wait()) ->
    {ok | {error, invalid_value | copies_error()}, barrel_p2p_map_copies:wait()}.
put_and_request(Name, Key, Value, Wait) ->
    case prepare_put(Name, Key, Value) of
        {ok, Write} -> barrel_p2p_map_copies:write_locally(Write, fun(Call) -> write(Name, Call, infinity) end, Wait);
        {error, _} = Error -> {Error, Wait}
    end.

write(Name, Write, Deadline) ->
    Guard = persistent_term:get(?WRITE_GUARD, fun() -> ok end),
    case Guard() of
        ok ->
            call(Name, Write, Deadline);
        {until, Time} ->
            case call(Name, {until, Time, Write}, Deadline) of
                expired -> write(Name, Write, Deadline);
                Result -> Result
            end;
        {error, _} = Error ->
            Error
    end.

%% If the map is deleted during the call, the result is `no_such_map'.
call(Name, Request, Deadline) ->
    case barrel_p2p_map_sup:find(Name) of
        {ok, #{pid := Pid}} ->
            try
                gen_server:call(Pid, Request, barrel_p2p_time:time_left(Deadline))
            catch
                exit:{timeout, {gen_server, call, _}} -> {error, timeout};
                exit:{_Reason, {gen_server, call, _}} -> {error, no_such_map}
            end;
        error ->
            {error, no_such_map}
    end.
