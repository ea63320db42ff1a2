%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Replicated maps: the functions that applications call.
%%%
%%% A map is kept by the nodes that opened it ({@link new/2}), all of them may write,
%%% and the last write wins by a hybrid logical clock. Reads are reads of ETS in the calling
%%% process. A write answers when ETS shows it here and, for a map with `persist', when the
%%% disk has it; other nodes follow.
%%%
%%% There are three parties: the Rust core has the truth, `barrel_p2p_gossip' takes its
%%% events, and a process for each map ({@link barrel_p2p_map_server}) is the one writer of
%%% the map's table. The store is not that writer because values of others are put to the
%%% validator of the application, which may take its time; it holds up its own map then, and
%%% nothing else. A local value is put to the validator in the process that calls.
%%%
%%% Who may call: anybody. `told/1' and `gossip_started/1' are for `barrel_p2p_gossip'.
-module(barrel_p2p_map).

%% API
-export([
    new/1, new/2,
    delete_map/1,
    put/3,
    remove/2,
    get/2,
    keys/1,
    to_list/1,
    subscribe/1, subscribe/2,
    unsubscribe/1, unsubscribe/2
]).
%% Internal, for barrel_p2p_config, barrel_p2p_gossip and barrel_p2p_map_sup
-export([check/2, complete/1, told/1, gossip_started/1, is_valid/2]).

-export_type([name/0, options/0, key/0, value/0, error/0, event/0]).

-type name() :: atom().
-type key() :: term().
-type value() :: term().
-type validator() :: fun((value()) -> boolean()) | {module(), Function :: atom()}.
-type options() :: #{
    %% asked of every value, with `true' as the one answer that admits it; a crash refuses
    validator => validator(),
    %% how long a removal is remembered; the same on all nodes
    tombstone_ttl_ms => pos_integer(),
    %% hides what was written by nodes that are not live, here
    prune_on_peer_down => boolean(),
    %% keeps the entries on the disk of this node
    persist => boolean(),
    %% of the published 0.1 API; ignored
    scan_ms => term()
}.
-type error() ::
    no_such_map
    | too_large
    %% a million entries, or 256 MiB
    | full
    %% too many writes, or the disk is too slow for them
    | busy
    | not_listening
    %% not durable: seen here and by others, tried again, lost if this node dies before
    | {disk, Text :: binary()}.
-type event() :: {barrel_p2p_map, name(), {put, key(), value()} | {remove, key()}}.

%% Key and value together, encoded; the limit of the gossip.
-define(MAX_BYTES, 62464).

%% A year, as the configuration has it.
-define(MAX_MS, 31536000000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc As {@link new/2} without options.
-spec new(name()) -> {ok, pid()} | {error, invalid_map_name | term()}.
new(Name) ->
    new(Name, #{}).

%% @doc Keeps a map on this node. One that is kept stays as it is, with the options it has. With `persist' the map has the
%% entries of its file when this returns, unless the file cannot be read.
-spec new(name(), options()) -> {ok, pid()} | {error, invalid_map_name | {invalid_option, term()} | error() | term()}.
new(Name, Options) ->
    case check(Name, Options) of
        ok -> barrel_p2p_map_sup:start_map(Name, complete(Options));
        {error, _} = Error -> Error
    end.

%% @doc Keeps a map on this node no longer, and removes what the disk has of it. Other
%% nodes keep their entries.
-spec delete_map(name()) -> ok | {error, error()}.
delete_map(Name) ->
    barrel_p2p_map_sup:stop_map(Name).

%% @doc Writes a value. It wins against every value that this node knows of.
-spec put(name(), key(), value()) -> ok | {error, invalid_value | error()}.
put(Name, Key, Value) ->
    case barrel_p2p_map_sup:find(Name) of
        {ok, #{options := Options}} ->
            case is_valid(Options, Value) of
                true -> put_if_small(Name, Key, Value);
                false -> {error, invalid_value}
            end;
        error ->
            {error, no_such_map}
    end.

%% A very large term is refused before it is encoded. The gossip refuses all others that are too large.
put_if_small(Name, Key, Value) ->
    case barrel_p2p_term:is_larger({Key, Value}, ?MAX_BYTES) of
        true -> {error, too_large};
        false -> call(Name, {put, barrel_p2p_key:encode(Key), barrel_p2p_term:encode(Value)})
    end.

%% @doc Removes a key, also one that has no value.
-spec remove(name(), key()) -> ok | {error, error()}.
remove(Name, Key) ->
    call(Name, {remove, barrel_p2p_key:encode(Key)}).

%% @doc Reads a value. While the file of a map with `persist' is not read yet, or cannot be read, `{error, {disk, Text}}' is
%% the answer for a key that neither this node nor others have shown since its start: the file may have it.
-spec get(name(), key()) -> {ok, value()} | not_found | {error, {disk, Text :: binary()}}.
get(Name, Key) ->
    %% The state of the file is older than the look into the table: a file that is read in between hides no key.
    case barrel_p2p_map_sup:find_table(Name) of
        {ok, Table, File} ->
            case {lookup(Table, Key), File} of
                {not_found, read} -> not_found;
                {not_found, reading} -> {error, {disk, <<"the file of the stores is not read yet">>}};
                {not_found, {unreadable, Cause}} -> {error, {disk, Cause}};
                {Found, _} -> Found
            end;
        error ->
            not_found
    end.

lookup(Table, Key) ->
    case find(Table, Key) of
        not_found ->
            %% few keys have another normal form, so it is looked for second
            case barrel_p2p_key:normalize(Key) of
                Key -> not_found;
                Normal -> find(Table, Normal)
            end;
        Found ->
            Found
    end.

find(Table, Key) ->
    try ets:lookup(Table, Key) of
        [{_, Value}] -> {ok, Value};
        [] -> not_found
    catch
        %% the map was deleted
        error:badarg -> not_found
    end.

%% @doc All keys that have a value, in no order. While the file of a map cannot be read, those that this node or others
%% have shown since its start.
-spec keys(name()) -> [key()].
keys(Name) ->
    read(Name, fun(Table) -> ets:select(Table, [{{'$1', '_'}, [], ['$1']}]) end).

%% @doc All keys with their values, in no order; the same holds as for {@link keys/1}.
-spec to_list(name()) -> [{key(), value()}].
to_list(Name) ->
    read(Name, fun ets:tab2list/1).

%% @doc The caller gets {@type event()} from now on, whenever what this node shows has changed.
-spec subscribe(name()) -> ok | {error, no_such_map}.
subscribe(Name) ->
    subscribe(Name, self()).

-spec subscribe(name(), pid()) -> ok | {error, no_such_map}.
subscribe(Name, Pid) when is_pid(Pid) ->
    call(Name, {subscribe, Pid}).

-spec unsubscribe(name()) -> ok | {error, no_such_map}.
unsubscribe(Name) ->
    unsubscribe(Name, self()).

%% @doc No message follows the answer, apart from those that are in the mailbox.
-spec unsubscribe(name(), pid()) -> ok | {error, no_such_map}.
unsubscribe(Name, Pid) ->
    call(Name, {unsubscribe, Pid}).

%%%===================================================================
%%% For other modules
%%%===================================================================

%% @private Pure.
-spec check(term(), term()) -> ok | {error, invalid_map_name | {invalid_option, term()}}.
check(Name, _Options) when not is_atom(Name); Name =:= '' ->
    {error, invalid_map_name};
check(_Name, Options) when is_map(Options) ->
    case [Option || {Key, Value} = Option <- maps:to_list(Options), not is_option(Key, Value)] of
        [] -> ok;
        [Wrong | _] -> {error, {invalid_option, Wrong}}
    end;
check(_Name, Options) ->
    {error, {invalid_option, Options}}.

is_option(validator, {Module, Function}) -> is_atom(Module) andalso is_atom(Function);
is_option(validator, Fun) -> is_function(Fun, 1);
is_option(tombstone_ttl_ms, Ms) -> is_integer(Ms) andalso Ms > 0 andalso Ms =< ?MAX_MS;
is_option(prune_on_peer_down, Value) -> is_boolean(Value);
is_option(persist, Value) -> is_boolean(Value);
%% of the published 0.1 API
is_option(scan_ms, _) -> true;
is_option(_, _) -> false.

%% @private The options with what was left out.
-spec complete(options()) -> options().
complete(Options) ->
    Defaults = #{
        tombstone_ttl_ms => barrel_p2p_config:get(barrel_p2p_map_tombstone_ttl_ms),
        prune_on_peer_down => false,
        persist => false
    },
    _ = is_map_key(scan_ms, Options) andalso
        barrel_p2p_config:report_ignored('map option scan_ms', "removed entries are dropped without a scan"),
    maps:merge(Defaults, maps:remove(scan_ms, Options)).

%% @private
-spec is_valid(options(), value()) -> boolean().
is_valid(#{validator := Validator}, Value) ->
    try ask(Validator, Value) of
        Answer -> Answer =:= true
    catch
        _:_ -> false
    end;
is_valid(#{}, _Value) ->
    true.

ask({Module, Function}, Value) -> Module:Function(Value);
ask(Fun, Value) -> Fun(Value).

%% @private An event of the gossip, in the order of events; or that the map misses those that follow.
-spec told(barrel_p2p_nif:told() | {map_behind, Map :: non_neg_integer()}) -> ok.
told(Event) ->
    case barrel_p2p_map_sup:find_pid(element(2, Event)) of
        {ok, Pid} ->
            Pid ! {told, Event},
            ok;
        error ->
            ok
    end.

%% @private The gossip is another one, without maps. When the last other member was seen, in monotonic milliseconds.
-spec gossip_started(Seen :: integer() | undefined) -> ok.
gossip_started(Seen) ->
    lists:foreach(fun(Pid) -> Pid ! {gossip_started, Seen} end, barrel_p2p_map_sup:pids()).

%%%===================================================================
%%% Internal
%%%===================================================================

%% A table that is not there, or not any more, is empty.
read(Name, Read) ->
    case barrel_p2p_map_sup:find_table(Name) of
        {ok, Table, _} ->
            try
                Read(Table)
            catch
                error:badarg -> []
            end;
        error ->
            []
    end.

%% A map that is deleted meanwhile is no map.
call(Name, Request) ->
    case barrel_p2p_map_sup:find(Name) of
        {ok, #{pid := Pid}} ->
            try
                gen_server:call(Pid, Request, infinity)
            catch
                exit:{_Reason, {gen_server, call, _}} -> {error, no_such_map}
            end;
        error ->
            {error, no_such_map}
    end.
