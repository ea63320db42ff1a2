%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The table of the local slots: their lives, runners, handed-over states and failures.
%%%
%%% The supervisor of the application owns the table, so a server that restarts finds all of it, and no child stops.
%%% The functions run in the caller. Without the application the table reads as empty, and writes do nothing.
-module(barrel_p2p_slots).

%% API
-export([slot/2, name/1, describe/2, is_held/1, held/0]).
%% Internal
-export([create_table/0, exists/0, get/1, list/1, put/2, put_new/2, remove/1, remove/2, replace/3, register/2]).

-compile({no_auto_import, [get/1, put/2, register/2]}).

-export_type([set/0, slot/0, name/0]).

%% The slots of one child specification.
-type set() :: barrel_p2p:child_set().
%% The digest of the set, and the partition. That of a singleton is 0.
-type slot() :: {Digest :: binary(), Index :: non_neg_integer()}.
%% A set as its user names it. The default ring is `default'.
-type name() :: {singleton | ring, Name :: term()}.
-type kind() ::
    %% by slot
    life | runner | state | writer | holders | failure | loss
    %% by runner, ring, node and cause
    | context | member | default | connector | logged
    %% by the name of entities
    | entities | trials | verdict | refusal | raft_claim | split
    %% by the name of entities and a key
    | lost_key
    %% by the name of a Raft group and an item
    | raft
    %% by the name of a queue
    | quorum
    %% by the name of a queue and a key
    | cron
    %% single facts of this node
    | node.

%% {{kind(), Key}, Value}
-define(TABLE, ?MODULE).

%% @doc Returns the slot of a partition or a singleton.
-spec slot(set(), Index :: non_neg_integer()) -> slot().
slot(Set, Index) ->
    {erlang:md5(barrel_p2p_canonical:encode(Set)), Index}.

%% @doc Returns the name of a set.
-spec name(set()) -> name().
name({singleton, Name}) -> {singleton, Name};
name({ring, Name, _Size}) -> {ring, Name};
name({default, _Tag, _Size}) -> {ring, default}.

%% @doc Returns a text for logs and findings.
-spec describe(set(), Index :: non_neg_integer()) -> binary().
describe({singleton, Name}, _Index) -> format("singleton ~ts", [barrel_p2p_text:term(Name, 160)]);
describe({ring, Name, _Size}, Partition) -> format("partition ~b of ring ~ts", [Partition, barrel_p2p_text:term(Name, 160)]);
describe({default, _Tag, _Size}, Partition) -> format("partition ~b of the default ring", [Partition]).

format(Format, Arguments) ->
    unicode:characters_to_binary(io_lib:format(Format, Arguments, [{chars_limit, 200}])).

%% @doc Whether this node holds the tenure of a slot.
-spec is_held(slot()) -> boolean().
is_held(Slot) ->
    case get({life, Slot}) of
        undefined -> false;
        Life -> holds_tenure(Life)
    end.

%% @doc Returns the set of each tenure that this node holds.
-spec held() -> [set()].
held() ->
    [barrel_p2p_slot_life:set(Life) || {_, Life} <- list(life), holds_tenure(Life)].

holds_tenure(Life) ->
    case barrel_p2p_slot_life:tenure(Life) of
        #{phase := held} -> true;
        _ -> false
    end.

%% @private
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, ordered_set, {read_concurrency, true}]),
    ok.

%% @private Whether the application runs.
-spec exists() -> boolean().
exists() ->
    ets:whereis(?TABLE) =/= undefined.

%% @private
-spec get({kind(), term()}) -> term() | undefined.
get(Key) ->
    case barrel_p2p_ets:lookup(?TABLE, Key) of
        [{_, Value}] -> Value;
        [] -> undefined
    end.

%% @private
-spec list(kind()) -> [{Key :: term(), Value :: term()}].
list(Kind) ->
    barrel_p2p_ets:select(?TABLE, [{{{Kind, '$1'}, '$2'}, [], [{{'$1', '$2'}}]}]).

%% @private
-spec put({kind(), term()}, Value :: term()) -> ok.
put(Key, Value) ->
    write(fun() -> ets:insert(?TABLE, {Key, Value}) end).

%% @private Writes a row unless it exists, and returns its value.
-spec put_new({kind(), term()}, Value :: term()) -> term().
put_new(Key, Value) ->
    try ets:insert_new(?TABLE, {Key, Value}) of
        true -> Value;
        false -> get(Key)
    catch
        error:badarg -> Value
    end.

%% @private
-spec remove({kind(), term()}) -> ok.
remove(Key) ->
    write(fun() -> ets:delete(?TABLE, Key) end).

%% @private Removes a row if it still has this value.
-spec remove({kind(), term()}, Value :: term()) -> ok.
remove(Key, Value) ->
    write(fun() -> ets:delete_object(?TABLE, {Key, Value}) end).

%% @private Changes a row if it still has the value `Old'.
-spec replace({kind(), term()}, Old :: term(), New :: term()) -> ok.
replace(Key, Old, New) ->
    write(fun() -> ets:select_replace(?TABLE, [{{Key, '$1'}, [{'=:=', '$1', {const, Old}}], [{{{element, 1, '$_'}, {const, New}}}]}]) >= 0 end).

%% @private Writes a row for the caller, with its pid as `pid', unless the row is that of another living process.
-spec register({kind(), term()}, Value :: map()) -> ok | {error, {already_started, pid()} | not_started}.
register(Key, Value) ->
    try ets:insert_new(?TABLE, {Key, Value#{pid => self()}}) orelse get(Key) of
        true ->
            ok;
        undefined ->
            register(Key, Value);
        #{pid := Pid} = Other ->
            case Pid =/= self() andalso is_process_alive(Pid) of
                true -> {error, {already_started, Pid}};
                false -> ok = remove(Key, Other), register(Key, Value)
            end
    catch
        error:badarg -> {error, not_started}
    end.

write(Write) ->
    try Write() of
        true -> ok
    catch
        error:badarg -> ok
    end.
