%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that finds the keys of a map whose acknowledged updates are lost.
%%%
%%% The map alone cannot tell: a successor removes the entry of its predecessor, and that removal also wins
%%% against writes that it has not read. So each node remembers its last write of each key, and from which
%%% versions of other tenures it has continued. A version is <em>suspect</em> in three cases:
%%%
%%% <ul>
%%% <li>`replaced': it is the last write of this node, and no longer counts. It is lost if no node has
%%% continued from it, and one has continued from an earlier version.</li>
%%% <li>`overtaken': the same, but the tenure that has replaced it began before it was written. It is
%%% lost unless a node has continued from it. This covers a winner that has restarted.</li>
%%% <li>`hidden': it has arrived below a higher entry. It is lost unless a node has continued from it, or
%%% its save has failed. This also covers a writer that has restarted, or runs 0.3.0.</li>
%%% </ul>
-module(barrel_p2p_entity_map_audit).
-behaviour(gen_server).

%% API
-export([start_link/1, track/5, note_change/2, check_hidden/3]).
%% Internal: called by other nodes
-export([judge/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type spec() :: barrel_p2p_entity_spec:shared().
-type key() :: barrel_p2p_entity:key().
-type fence() :: barrel_p2p_entity_map_rules:fence().
%% `none' is a key without a state that a callback has changed.
-type version() :: {fence(), Hash :: non_neg_integer() | deleted} | none.
%% A node that has continued from any of the versions has the updates.
-type suspect() :: {replaced | overtaken | hidden, key(), [version(), ...]}.
-type verdict() :: safe | bypassed | unknown.

-record(row, {
    key :: key(),
    last = none :: version(),
    %% a later write that was not acknowledged, and its process until that has a result
    attempt = none :: version(),
    writer :: pid() | undefined,
    %% the versions from which this node has continued, each with the fence that it then wrote
    steps = [] :: [{version(), fence()}],
    at = 0 :: integer()
}).

-record(state, {
    spec :: spec(),
    rows :: ets:table(),
    changed = #{} :: #{key() => []},
    suspects = [] :: [suspect()],
    %% the timer before an inquiry, or the monitor of its process
    inquiry :: reference() | undefined
}).

-define(BATCH_MS, 500).
-define(BATCH_SIZE, 5000).
-define(REPLY_MS, 10000).
%% The difference of two clocks up to which an orderly move does not look like two tenures at once.
-define(OVERLAP_MS, 2000).
%% A key can move several times before its first writer asks.
-define(STEPS, 6).
%% How long a deleted key is remembered, which is the default of a map.
-define(FORGET_MS, 3600000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link(spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, [{hibernate_after, ?REPLY_MS}]).

%% @doc Runs `Write', which replaces the version `From' of a key.
-spec track(spec(), key(), From, To, Write :: fun(() -> Result)) -> Result when
    From :: {fence(), Saved :: term()} | undefined,
    To :: {fence(), Saved :: term()} | {deleted, fence()},
    Result :: ok | {error, term()}.
track(Spec, Key, From, To, Write) ->
    Audit = barrel_p2p_entity_spec:fetch(?MODULE, Spec),
    ok = gen_server:call(Audit, {writing, Key, to_version(From), to_version(To)}, infinity),
    Result = Write(),
    ok = gen_server:cast(Audit, {written, Key, Result}),
    Result.

%% @doc Reports that an entry of a key was written or removed.
-spec note_change(spec(), key()) -> ok.
note_change(Spec, Key) ->
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {changed, Key}).

%% @doc Reports an entry that does not count, because the key has another one.
-spec check_hidden(spec(), key(), fence()) -> ok.
check_hidden(#{store := {map, Map}} = Spec, Key, Fence) ->
    case barrel_p2p_map:get(Map, {Key, Fence}) of
        {ok, Saved} when Fence > 0 ->
            Suspect = {hidden, Key, [to_version({Fence, Saved})]},
            gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {suspect, Suspect});
        _ ->
            ok
    end.

%% @private Returns what this node knows about each suspect.
-spec judge(barrel_p2p_map:name(), [suspect()]) -> [verdict()].
judge(Map, Suspects) ->
    {value, Spec} = barrel_p2p_entity_map_survey:find_spec(Map),
    gen_server:call(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {judge, Suspects}, infinity).

to_version({deleted, Fence}) when Fence > 0 -> {Fence, deleted};
to_version({Fence, Saved}) when is_integer(Fence), Fence > 0 -> {Fence, erlang:phash2(Saved, 1 bsl 32)};
to_version(_InitialOrMissing) -> none.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(spec()) -> {ok, #state{}}.
init(Spec) ->
    _ = barrel_p2p_routine:send_within(?FORGET_MS div 4, forget),
    {ok, #state{spec = Spec, rows = ets:new(?MODULE, [{keypos, #row.key}])}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call({writing, _Key, _From, none}, _Caller, State) ->
    {reply, ok, State};
handle_call({writing, Key, From, {Fence, _} = To}, {Writer, _}, State) ->
    Row = find_row(Key, State),
    Writing = Row#row{attempt = To, writer = Writer},
    case {is_own(From, Row), From} of
        {true, {Read, _}} when Read =/= Fence ->
            {reply, ok, store_row(add_step(From, Fence, Writing#row{last = From}), State)};
        {true, _} ->
            {reply, ok, store_row(Writing#row{last = From}, State)};
        {false, _} ->
            Continued = add_step(From, Fence, Writing#row{last = none}),
            {reply, ok, store_row(Continued, suspect_last(Row, From, State))}
    end;
handle_call({judge, Suspects}, _Caller, State) ->
    {reply, [find_verdict(Suspect, find_row(Key, State)) || {_, Key, _} = Suspect <- Suspects], State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({written, Key, Result}, State) ->
    case {find_row(Key, State), Result} of
        {#row{writer = undefined}, _} ->
            {noreply, State};
        {#row{attempt = Version} = Row, ok} ->
            {noreply, store_row(Row#row{last = Version, attempt = none, writer = undefined}, State)};
        {Row, {error, _}} ->
            {noreply, store_row(Row#row{writer = undefined}, State)}
    end;
handle_cast({changed, Key}, State) ->
    case find_row(Key, State) of
        #row{last = none, writer = undefined} -> {noreply, State};
        _ -> {noreply, check_later(Key, State)}
    end;
handle_cast({suspect, Suspect}, State) ->
    {noreply, add_suspect(Suspect, State)}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({timeout, Timer, inquire}, #state{inquiry = Timer, spec = Spec, changed = Changed} = State) ->
    Keys = lists:sublist(maps:keys(Changed), ?BATCH_SIZE),
    Checked = lists:foldl(fun check_key/2, State#state{changed = maps:without(Keys, Changed)}, Keys),
    #state{suspects = Suspects} = Checked,
    {Batch, Later} = lists:split(min(?BATCH_SIZE, length(Suspects)), Suspects),
    Inquire = fun() -> inquire(Batch, Spec) end,
    {_, Monitor} = barrel_p2p_spawn:with_options(
        barrel_p2p_entity_map_survey, attempt, [Inquire, ok], [link, monitor]
    ),
    {noreply, Checked#state{suspects = Later, inquiry = Monitor}};
handle_info({'DOWN', Monitor, process, _, _}, #state{inquiry = Monitor} = State) ->
    {noreply, schedule_inquiry(State#state{inquiry = undefined})};
handle_info(forget, #state{rows = Rows} = State) ->
    _ = barrel_p2p_routine:send_within(?FORGET_MS div 4, forget),
    {noreply, ets:foldl(fun forget_if_deleted/2, State, Rows)};
handle_info(_Message, State) ->
    {noreply, State}.

%%%===================================================================
%%% The writes of this node
%%%===================================================================

find_row(Key, #state{rows = Rows}) ->
    case ets:lookup(Rows, Key) of
        [Row] -> Row;
        [] -> #row{key = Key}
    end.

store_row(Row, #state{rows = Rows} = State) ->
    true = ets:insert(Rows, Row#row{at = barrel_p2p_time:now_ms()}),
    State.

add_step(From, Fence, #row{steps = Steps} = Row) ->
    Row#row{steps = lists:sublist([{From, Fence} | Steps], ?STEPS)}.

is_own(none, #row{last = {_, deleted}}) -> true;
is_own(none, #row{attempt = {_, deleted}}) -> true;
is_own(none, #row{}) -> false;
is_own(Version, #row{last = Last, attempt = Attempt}) -> Version =:= Last orelse Version =:= Attempt.

check_key(Key, State) ->
    #row{writer = Writer} = Row = find_row(Key, State),
    IsWriting = is_pid(Writer) andalso is_process_alive(Writer),
    case read_version(Key, State) of
        {ok, Current} when not IsWriting ->
            case is_own(Current, Row) of
                true -> State;
                false -> store_row(Row#row{last = none, writer = undefined}, suspect_last(Row, Current, State))
            end;
        _ ->
            check_later(Key, State)
    end.

read_version(Key, #state{spec = Spec}) ->
    Peek = fun() -> barrel_p2p_entity_map_store:peek(Spec, Key) end,
    case barrel_p2p_entity_map_survey:attempt(Peek, {error, no_such_map}) of
        {ok, _Saved, Version} -> {ok, to_version(Version)};
        not_found -> {ok, none};
        {error, _} -> error
    end.

%% A last write that has a state is still the current one.
forget_if_deleted(#row{last = {_, Hash}}, State) when is_integer(Hash) ->
    State;
forget_if_deleted(#row{key = Key, at = At}, #state{rows = Rows} = State) ->
    case barrel_p2p_time:now_ms() - At > ?FORGET_MS andalso read_version(Key, State) of
        {ok, none} ->
            true = ets:delete(Rows, Key),
            State;
        _ ->
            State
    end.

check_later(Key, #state{changed = Changed} = State) ->
    schedule_inquiry(State#state{changed = Changed#{Key => []}}).

suspect_last(#row{last = none}, _Current, State) ->
    State;
suspect_last(#row{key = Key, last = Last, attempt = Attempt} = Row, Current, State) ->
    case is_overtaken(Row, Current) of
        true -> add_suspect({overtaken, Key, [Last]}, State);
        false -> add_suspect({replaced, Key, [Last | [Attempt] -- [none]]}, State)
    end.

%% Without a later attempt, the time of the row is that of its last write.
is_overtaken(#row{last = {Own, _}, attempt = none, at = At}, {Fence, _}) when Fence > Own ->
    WrittenAt = os:system_time(millisecond) - (barrel_p2p_time:now_ms() - At),
    barrel_p2p_entity_map_rules:of_fence(Fence) =:= established andalso
        WrittenAt > (Fence bsr 16) + ?OVERLAP_MS;
is_overtaken(_Row, _Current) ->
    false.

add_suspect(Suspect, #state{suspects = Suspects} = State) ->
    schedule_inquiry(State#state{suspects = [Suspect | Suspects]}).

schedule_inquiry(#state{inquiry = undefined, changed = Changed, suspects = Suspects} = State) when
    map_size(Changed) > 0; Suspects =/= []
->
    State#state{inquiry = erlang:start_timer(?BATCH_MS, self(), inquire)};
schedule_inquiry(State) ->
    State.

find_verdict({hidden, _, [Version]}, #row{attempt = Version}) ->
    safe;
find_verdict({_, _, [{Fence, _} | _] = Versions}, #row{steps = Steps}) ->
    Continued = [Step || Step <- Steps, Version <- Versions, continues(Step, Version)],
    case {Continued, lists:any(fun(Step) -> bypasses(Step, Fence) end, Steps)} of
        {[_ | _], _} -> safe;
        {[], true} -> bypassed;
        {[], false} -> unknown
    end.

continues({none, Written}, {Fence, deleted}) -> Written > Fence;
continues({From, _Written}, Version) -> From =:= Version.

bypasses({none, Written}, Fence) -> Fence =< Written;
bypasses({{Read, _}, Written}, Fence) -> Read =< Fence andalso Fence =< Written.

%%%===================================================================
%%% An inquiry, in its own process
%%%===================================================================

%% After an orderly move, the new node of a key clears its suspect, and no further node is asked.
inquire(Suspects, #{name := Name, partitions := Size, store := {map, Map}} = Spec) ->
    FindOwner = fun({_, Key, _}) -> barrel_p2p_rings:owner(Name, Size, erlang:phash2(Key, Size)) end,
    Uncleared = [
        Suspect
     || {Owner, Owned} <- maps:to_list(maps:groups_from_list(FindOwner, Suspects)),
        {Suspect, Verdicts} <- collect_verdicts([Owner] -- [undefined], Owned, Map),
        not lists:keymember(safe, 2, Verdicts)
    ],
    report_lost(Uncleared, Spec).

report_lost([], _Spec) ->
    ok;
report_lost(Suspects, #{store := {map, Map}} = Spec) ->
    Nodes = [node() | barrel_p2p_entity_map_survey:replicas(Map)],
    Lost = lists:filter(fun is_lost/1, collect_verdicts(Nodes, Suspects, Map)),
    barrel_p2p_entity_losses:report(Spec, [{Key, Version} || {{_, Key, [Version | _]}, _} <- Lost]).

collect_verdicts(Nodes, Suspects, Map) ->
    Results = erpc:multicall(Nodes, ?MODULE, judge, [Map, Suspects], ?REPLY_MS),
    Answers = [{Node, list_to_tuple(Verdicts)} || {Node, {ok, Verdicts}} <- lists:zip(Nodes, Results)],
    [
        {Suspect, [{Node, element(Number, Verdicts)} || {Node, Verdicts} <- Answers]}
     || {Number, Suspect} <- lists:enumerate(Suspects)
    ].

is_lost({{Kind, _, _}, Verdicts}) when Kind =:= hidden; Kind =:= overtaken ->
    not lists:keymember(safe, 2, Verdicts);
is_lost({{replaced, _, _}, Verdicts}) ->
    Others = lists:keydelete(node(), 1, Verdicts),
    lists:keymember(bypassed, 2, Others) andalso not lists:keymember(safe, 2, Verdicts).
