%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The table of the local slots: their runners, tenures, handed-over states and failures.
%%%
%%% The supervisor of the application owns the table, so a server that restarts finds all of it, and no child stops.
%%% The functions run in the caller. Without the application the table reads as empty, and writes do nothing.
-module(barrel_p2p_slots).

%% API
-export([slot/2, describe/2, is_held/1, held/0]).
%% API: failures
-export([failing/0, has_failed/1, is_failing/1, set_failure/3, extend_failure/2]).
%% Internal
-export([create_table/0, exists/0, get/1, list/1, put/2, remove/1, remove/2, replace/3, register/2]).

-compile({no_auto_import, [get/1, put/2, register/2]}).

-export_type([set/0, slot/0, failure/0]).

%% The slots of one child specification. The tag tells those on the default ring apart.
-type set() :: {singleton, Name :: term()} | {ring, Name :: term(), Size :: pos_integer()} | {default, Tag :: term(), Size :: pos_integer()}.
%% The digest of the set, and the partition. That of a singleton is 0.
-type slot() :: {Digest :: binary(), Index :: non_neg_integer()}.
-type failure() :: #{set := set(), index := non_neg_integer(), failures := pos_integer(), reason := binary(), until := integer()}.
-type kind() :: runner | tenure | state | failure | member | default.

%% {{kind(), Key}, Value}
-define(TABLE, ?MODULE).
%% From this many failures in a row a child is reported, and moves.
-define(FAILING, 3).
%% A failure stays reported this long after the next attempt was due.
-define(REPORTED_MS, 15000).

%% @doc Returns the slot of a partition or a singleton.
-spec slot(set(), Index :: non_neg_integer()) -> slot().
slot(Set, Index) ->
    {erlang:md5(barrel_p2p_canonical:encode(Set)), Index}.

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
    case get({tenure, Slot}) of
        #{tenure := #{phase := held}} -> true;
        _ -> false
    end.

%% @doc Returns the set of each tenure that this node holds.
-spec held() -> [set()].
held() ->
    [Set || {_, #{set := Set, tenure := #{phase := held}}} <- list(tenure)].

%% @doc Returns the children that keep failing on this node.
-spec failing() -> [failure()].
failing() ->
    Now = barrel_p2p_time:now_ms(),
    {Current, Ended} = lists:partition(fun({_, #{until := Until}}) -> Until > Now end, list(failure)),
    _ = [remove({failure, Slot}, Failure) || {Slot, Failure} <- Ended],
    [Failure || {_, #{failures := Failures} = Failure} <- lists:sort(Current), is_failing(Failures)].

%% @doc Whether the child keeps failing on this node, or its last start there has failed.
-spec has_failed(slot()) -> boolean().
has_failed(Slot) ->
    case get({failure, Slot}) of
        #{until := Until} -> Until > barrel_p2p_time:now_ms();
        undefined -> false
    end.

%% @doc Whether this many failures in a row count as a child that keeps failing.
-spec is_failing(Failures :: non_neg_integer()) -> boolean().
is_failing(Failures) ->
    Failures >= ?FAILING.

%% @doc Records a {@type failure()}, without `until'. The next attempt is due in `Ms'.
-spec set_failure(slot(), Failure :: map(), Ms :: non_neg_integer()) -> ok.
set_failure(Slot, Failure, Ms) ->
    put({failure, Slot}, Failure#{until => barrel_p2p_time:deadline(Ms + ?REPORTED_MS)}).

%% @doc Keeps a failure recorded, because the next attempt is due in `Ms' at the earliest.
-spec extend_failure(slot(), Ms :: non_neg_integer()) -> ok.
extend_failure(Slot, Ms) ->
    Later = barrel_p2p_time:deadline(Ms + ?REPORTED_MS),
    _ = [replace({failure, Slot}, Failure, Failure#{until := Later}) || #{until := Until} = Failure <- [get({failure, Slot})], Until < Later],
    ok.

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
    try
        ets:lookup_element(?TABLE, Key, 2)
    catch
        error:badarg -> undefined
    end.

%% @private
-spec list(kind()) -> [{Key :: term(), Value :: term()}].
list(Kind) ->
    barrel_p2p_ets:select(?TABLE, [{{{Kind, '$1'}, '$2'}, [], [{{'$1', '$2'}}]}]).

%% @private
-spec put({kind(), term()}, Value :: term()) -> ok.
put(Key, Value) ->
    write(fun() -> ets:insert(?TABLE, {Key, Value}) end).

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
