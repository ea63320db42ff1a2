%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The recorded starts of jobs: their entries in the map, and an index of them by job.
%%% {@link barrel_p2p_reminder_server} owns the tables; any process may read them.
%%%
%%% One entry lists the jobs that a VM begins together, so that they share a write. That VM drops a
%%% job from it when the result is in the map. So the entries of a dead VM name the jobs that it had.
-module(barrel_p2p_job_starts).

%% Reading
-export([find/1, find/2, find_by_key/1, has_own/1, entries/0, vm/0]).
%% Writing the map
-export([fit/1, record/3, update/3]).
%% Writing the index
-export([create/0, is_key/1, refresh/1]).

-export_type([claim/0, start/0, phase/0]).

-type id() :: barrel_p2p_reminder_store:id().
%% One attempt of one run.
-type claim() :: {id(), {barrel_p2p_reminder_index:run(), FailedAttempts :: non_neg_integer()}}.
-type phase() :: running | stopping.
-type start() :: #{
    entry := barrel_p2p_map:key(),
    node := node(),
    vm := integer(),
    incarnation := integer(),
    at := integer(),
    phase := phase()
}.

%% {MapKey, start(), [claim()]}
-define(ENTRIES, barrel_p2p_reminder_start_entries).
%% {{Queue, Key}, Fence, Attempt, MapKey}
-define(BY_JOB, barrel_p2p_reminder_starts_by_job).
-define(FORMAT, 2).
%% Half of what an entry of the map can have.
-define(MAX_BYTES, 32768).
%% A disk that hangs delays a job by at most this time.
-define(WRITE_MS, 5000).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the starts of all attempts of a reminder.
-spec find(id()) -> [start()].
find({Queue, Key, Fence}) ->
    Rows = barrel_p2p_ets:lookup(?BY_JOB, {Queue, Key}),
    [Start || {_, Of, _, MapKey} <- Rows, Of =:= Fence, Start <- find_start(MapKey)].

%% @doc Returns the starts of one attempt.
-spec find(id(), Attempt :: {term(), non_neg_integer()}) -> [start()].
find({Queue, Key, Fence}, Attempt) ->
    Rows = barrel_p2p_ets:lookup(?BY_JOB, {Queue, Key}),
    [Start || {_, Job, Of, MapKey} <- Rows, {Job, Of} =:= {Fence, Attempt}, Start <- find_start(MapKey)].

%% @doc Like {@link find/1}, and also for the reminders that this one has replaced.
-spec find_by_key(id()) -> [start()].
find_by_key({Queue, Key, _Fence}) ->
    [Start || {_, _, _, MapKey} <- barrel_p2p_ets:lookup(?BY_JOB, {Queue, Key}), Start <- find_start(MapKey)].

%% @doc Whether the map has a start of a reminder that other nodes take for one of this VM.
-spec has_own(id()) -> boolean().
has_own(Id) ->
    Own = {vm(), barrel_p2p_endpoint:incarnation()},
    lists:member(Own, [{Vm, Incarnation} || #{vm := Vm, incarnation := Incarnation} <- find(Id)]).

find_start(MapKey) ->
    try
        [ets:lookup_element(?ENTRIES, MapKey, 2)]
    catch
        error:badarg -> []
    end.

%% @doc Returns the entries of all nodes.
-spec entries() -> [{start(), [claim()]}].
entries() ->
    barrel_p2p_ets:select(?ENTRIES, [{{'_', '$1', '$2'}, [], [{{'$1', '$2'}}]}]).

%% @doc Returns the number that identifies this VM. A VM without a name has no incarnation.
-spec vm() -> integer().
vm() ->
    persistent_term:get(?MODULE).

%%%===================================================================
%%% Writing the map
%%%===================================================================

%% @doc Returns the first claims that fit one entry.
-spec fit([claim(), ...]) -> [claim(), ...].
fit([_, _ | _] = Claims) ->
    case erlang:external_size(Claims) > ?MAX_BYTES of
        true -> fit(lists:sublist(Claims, length(Claims) div 2));
        false -> Claims
    end;
fit(Claims) ->
    Claims.

%% @doc Records the start of jobs of one queue, and waits for the disk. Errors are ignored: jobs
%% must run when the map is full, because only they can empty it.
-spec record([claim(), ...], phase(), barrel_p2p_map:write_options()) -> ok.
record([{{Queue, _, _}, _} | _] = Claims, Phase, Options) ->
    MapKey = {starts, Queue, node(), vm(), erlang:unique_integer([positive, monotonic])},
    Now = barrel_p2p_clock:now(millisecond),
    write(MapKey, {barrel_p2p_endpoint:incarnation(), Now, Phase}, Claims, Options).

%% @doc Rewrites an entry, or removes it if no claim is left. Blocks.
-spec update(start(), phase(), [claim()]) -> ok.
update(#{entry := MapKey}, _Phase, []) ->
    _ = barrel_p2p_map:remove(barrel_p2p_reminder_store:map(), MapKey, #{timeout => ?WRITE_MS}),
    ok;
update(#{entry := MapKey, incarnation := Incarnation, at := At}, Phase, Claims) ->
    write(MapKey, {Incarnation, At, Phase}, Claims, #{}).

write(MapKey, {Incarnation, At, Phase}, Claims, Options) ->
    Jobs = [{Key, Fence, Run, Failed} || {{_, Key, Fence}, {Run, Failed}} <- Claims],
    Value = {?FORMAT, Incarnation, At, Phase, Jobs},
    Complete = maps:merge(#{timeout => ?WRITE_MS}, Options),
    _ = barrel_p2p_map:put(barrel_p2p_reminder_store:map(), MapKey, Value, Complete),
    ok.

%%%===================================================================
%%% Writing the index
%%%===================================================================

%% @doc Creates the tables.
-spec create() -> ok.
create() ->
    ?ENTRIES = ets:new(?ENTRIES, [named_table, protected]),
    ?BY_JOB = ets:new(?BY_JOB, [bag, named_table, protected]),
    persistent_term:put(?MODULE, persistent_term:get(?MODULE, rand:uniform(1 bsl 56))).

%% @doc Whether a key of the map is that of such an entry.
-spec is_key(MapKey :: term()) -> boolean().
is_key({starts, Queue, Node, Vm, _Number}) when is_atom(Node), is_integer(Vm) ->
    barrel_p2p_reminder_store:is_queue(Queue);
is_key(_MapKey) ->
    false.

%% @doc Updates the index after a change of an entry. A job that stays is never missing meanwhile.
-spec refresh(barrel_p2p_map:key()) -> ok.
refresh(MapKey) ->
    Before = [Claim || {_, _, Claims} <- ets:lookup(?ENTRIES, MapKey), Claim <- Claims],
    Dropped =
        case decode(MapKey, barrel_p2p_map:get(barrel_p2p_reminder_store:map(), MapKey)) of
            {Start, [_ | _] = After} ->
                true = ets:insert(?ENTRIES, {MapKey, Start, After}),
                true = ets:insert(?BY_JOB, [to_row(Claim, MapKey) || Claim <- After]),
                Before -- After;
            _ ->
                true = ets:delete(?ENTRIES, MapKey),
                Before
        end,
    lists:foreach(fun(Claim) -> ets:delete_object(?BY_JOB, to_row(Claim, MapKey)) end, Dropped).

to_row({{Queue, Key, Fence}, Attempt}, MapKey) ->
    {{Queue, Key}, Fence, Attempt, MapKey}.

decode({starts, Queue, Node, Vm, _} = MapKey, {ok, {?FORMAT, Incarnation, At, Phase, Jobs}}) when
    is_integer(Incarnation), is_integer(At), Phase =:= running orelse Phase =:= stopping, length(Jobs) > 0
->
    Start = #{entry => MapKey, node => Node, vm => Vm, incarnation => Incarnation, at => At, phase => Phase},
    {Start, [{{Queue, Key, Fence}, {Run, Failed}} || {Key, Fence, Run, Failed} <- Jobs]};
decode(_MapKey, _Other) ->
    error.
