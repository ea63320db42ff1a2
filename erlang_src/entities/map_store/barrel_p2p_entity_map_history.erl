%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that applies {@link barrel_p2p_entity_map_rules} to a map. It sends the host
%%% `{barrel_p2p_entity_map_history, serving}' when it has chosen the history that this node writes.
%%%
%%% Each fate of a provisional history is an entry of the map, so it reaches disks and other nodes with
%%% the states. These entries are never changed. If two nodes decide differently, `yielded' counts.
-module(barrel_p2p_entity_map_history).
-behaviour(gen_server).

%% API
-export([start_link/1, begin_serving/1, notify/1, merge_again/2, write_stamp/1]).
%% API: in the caller
-export([own/1, sort/2, select/2, is_disputed/2, list_fates/1, of_entry/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type spec() :: barrel_p2p_entity_spec:shared().
-type history() :: barrel_p2p_entity_map_rules:history().
-type fence() :: barrel_p2p_entity_map_rules:fence().

-record(state, {
    spec :: spec(),
    map :: barrel_p2p_map:name(),
    %% the host has asked for a history
    is_wanted = false :: boolean(),
    %% the histories whose end this process awaits
    open = [] :: [history()],
    %% the running merge, and the histories for the next one
    merge :: reference() | undefined,
    unmerged = [] :: [history()],
    %% the surveys since the last change of the map's histories, and the time of the next
    surveys = 0 :: non_neg_integer(),
    survey_at :: integer(),
    timer :: reference() | undefined
}).

-define(TAG, <<"history">>).
-define(CHECK_MS, 1000).
-define(BACKOFF, {500, 30000}).
-define(STAMP_MS, 10000).
%% The records of members that have worked may arrive this much after their entries.
-define(CONFIRM_MS, 500).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link(spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

%% @doc Asks for the message `serving'.
-spec begin_serving(spec()) -> ok.
begin_serving(Spec) ->
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), begin_serving).

%% @doc Reports that the map has a further history or fate.
-spec notify(spec()) -> ok.
notify(Spec) ->
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), changed).

%% @doc Reports that a stale entry has arrived, with a higher fence than one of a history that was kept.
-spec merge_again(history(), spec()) -> ok.
merge_again(History, Spec) ->
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {merge, History}).

%% @doc Records on disk that this node serves the map, if it does. Runs in the caller.
-spec write_stamp(spec()) -> ok.
write_stamp(#{store := {map, Map}} = Spec) ->
    case barrel_p2p_entity_spec:fetch(serves, Spec) of
        {History, _Since} -> barrel_p2p_entity_map_stamp:write(Map, History);
        none -> ok
    end.

%% @doc Returns the history that this node writes.
-spec own(spec()) -> history().
own(Spec) ->
    case barrel_p2p_entity_spec:fetch(serves, Spec) of
        {History, _Since} -> History;
        none -> established
    end.

%% @doc Sorts the fences of a key, the one that counts first.
-spec sort([fence()], spec()) -> [fence()].
sort(Fences, #{store := {map, Map}}) ->
    FindFate = fun(History) -> find_fate(History, Map) end,
    Ranks = lists:usort([barrel_p2p_entity_map_rules:rank(Fence, FindFate) || Fence <- Fences]),
    [Fence || {_, _, Fence} <- lists:reverse(Ranks)].

%% @doc Returns the sorted fences that an entity may read and replace. If an open history has met
%% another one in this key, it waits for a decision. Without one, each side keeps to its own entries.
-spec select(barrel_p2p_entity:key(), spec()) -> [fence()].
select(Key, Spec) ->
    Fences = barrel_p2p_entity_map_index:fences(Spec, Key),
    case is_disputed(Fences, Spec) of
        true ->
            ok = gen_server:call(barrel_p2p_entity_spec:fetch(?MODULE, Spec), check, infinity),
            Decided = barrel_p2p_entity_map_index:fences(Spec, Key),
            select_own(Decided, Spec);
        false ->
            Fences
    end.

select_own(Fences, Spec) ->
    Own = [Fence || Fence <- Fences, barrel_p2p_entity_map_rules:of_fence(Fence) =:= own(Spec)],
    case Own =/= [] andalso is_disputed(Fences, Spec) of
        true -> Own;
        false -> Fences
    end.

%% @doc Whether the fate of an open history will decide which of these fences counts.
-spec is_disputed([fence()], spec()) -> boolean().
is_disputed([_], _Spec) ->
    false;
is_disputed(Fences, Spec) ->
    Histories = lists:map(fun barrel_p2p_entity_map_rules:of_fence/1, Fences),
    Known = lists:usort([{established, kept} | list_fates(Spec)]),
    case [Fate || {History, Fate} <- Known, Fate =/= yielded, lists:member(History, Histories)] of
        [_, _ | _] = Fates -> lists:member(open, Fates);
        _ -> false
    end.

%% @doc Returns the histories of the map. The established one counts as `kept'.
-spec list_fates(spec()) -> [{history(), barrel_p2p_entity_map_rules:fate()}].
list_fates(#{store := {map, Map}} = Spec) ->
    [{History, find_fate(History, Map)} || History <- barrel_p2p_entity_spec:fetch(histories, Spec)].

%% @doc Returns the history whose fate a key of the map records.
-spec of_entry(barrel_p2p_map:key()) -> {ok, history()} | error.
of_entry({?TAG, Begin, _Fate}) when is_integer(Begin), Begin > 0 -> {ok, Begin};
of_entry(_Other) -> error.

%% An atom could exceed `max_remote_atoms' on another node.
to_entry(Begin, Fate) ->
    {?TAG, Begin, atom_to_binary(Fate)}.

find_fate(established, _Map) ->
    kept;
find_fate(Begin, Map) ->
    IsRecorded = fun(Fate) -> barrel_p2p_map:get(Map, to_entry(Begin, Fate)) =:= {ok, true} end,
    case lists:search(IsRecorded, [yielded, kept]) of
        {value, Fate} -> Fate;
        false -> open
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(spec()) -> {ok, #state{}}.
init(#{store := {map, Map}} = Spec) ->
    _ = barrel_p2p_routine:send_within(?STAMP_MS, write_stamp),
    {ok, #state{spec = Spec, map = Map, survey_at = barrel_p2p_time:now_ms()}}.

-spec handle_call(check, gen_server:from(), #state{}) -> {reply, ok, #state{}}.
handle_call(check, _From, State) ->
    {reply, ok, check(State)}.

-spec handle_cast(begin_serving | changed | {merge, history()}, #state{}) -> {noreply, #state{}}.
handle_cast({merge, _History}, #state{is_wanted = false} = State) ->
    {noreply, State};
handle_cast({merge, History}, State) ->
    {noreply, start_merge([History], State)};
handle_cast(begin_serving, #state{spec = Spec} = State) ->
    ok = barrel_p2p_entity_spec:publish(serves, none, Spec),
    handle_cast(changed, State#state{is_wanted = true});
handle_cast(changed, State) ->
    {noreply, check(State#state{surveys = 0, survey_at = barrel_p2p_time:now_ms()})}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({timeout, Timer, check}, #state{timer = Timer} = State) ->
    {noreply, check(State#state{timer = undefined})};
handle_info({'DOWN', Merge, process, _, _}, #state{merge = Merge} = State) ->
    {noreply, start_merge([], State#state{merge = undefined})};
handle_info(write_stamp, #state{spec = Spec} = State) ->
    _ = barrel_p2p_routine:send_within(?STAMP_MS, write_stamp),
    ok = barrel_p2p_entity_map_survey:attempt(fun() -> write_stamp(Spec) end, ok),
    {noreply, State};
handle_info(_Message, State) ->
    {noreply, State}.

%%%===================================================================
%%% Deciding
%%%===================================================================

check(#state{is_wanted = false} = State) ->
    State;
check(#state{spec = Spec, open = Before} = State) ->
    Awaited = lists:usort(Before ++ list_open(list_fates(Spec))),
    Checked = barrel_p2p_entity_map_survey:attempt(fun() -> decide_if_due(State) end, State),
    Open = list_open(list_fates(Spec)),
    schedule_check(start_merge(Awaited -- Open, Checked#state{open = Open})).

schedule_check(#state{spec = Spec, open = Open, timer = undefined} = State) ->
    case {Open, barrel_p2p_entity_spec:fetch(serves, Spec)} of
        {[], {established, _}} -> State;
        _ -> State#state{timer = barrel_p2p_routine:start_timer(?CHECK_MS, check)}
    end;
schedule_check(State) ->
    State.

decide_if_due(#state{surveys = Surveys} = State) ->
    case barrel_p2p_time:time_left(State#state.survey_at) =:= 0 andalso may_change(State) of
        true ->
            ok = apply_decision(decide(State), State),
            Pause = barrel_p2p_backoff:delay(Surveys + 1, ?BACKOFF),
            State#state{surveys = Surveys + 1, survey_at = barrel_p2p_time:deadline(Pause)};
        false ->
            State
    end.

may_change(#state{spec = Spec}) ->
    Fates = [Live || {_, Fate} = Live <- list_fates(Spec), Fate =/= yielded],
    case {barrel_p2p_entity_spec:fetch(serves, Spec), Fates} of
        {{established, _}, _} ->
            list_open(Fates) =/= [];
        {{Begin, Since}, [{Begin, open}]} ->
            Serves = {Begin, (barrel_p2p_time:now_ms() - Since) div 1000},
            barrel_p2p_entity_map_rules:is_expired(Serves, os:system_time(second)) orelse
                not barrel_p2p_lifecycle:has_silent_contacts();
        _ ->
            true
    end.

%% A decision in favour of the youngest history must hold twice, because it may hide older states.
decide(State) ->
    #{open := Open} = View = read_view(State),
    Youngest = lists:max([0 | Open]),
    case barrel_p2p_entity_map_rules:decide(View) of
        {record, Begin, Fate} when Fate =:= kept; Fate =:= yielded, Begin < Youngest ->
            timer:sleep(?CONFIRM_MS),
            barrel_p2p_entity_map_rules:decide(read_view(State));
        Decision ->
            Decision
    end.

read_view(#state{spec = Spec, map = Map}) ->
    ok = barrel_p2p_entity_map_index:flush(Spec),
    IsEmpty = barrel_p2p_map:size(Map) =:= 0,
    Asked =
        case IsEmpty orelse list_open(list_fates(Spec)) =/= [] of
            true -> choose_nodes(Spec);
            false -> []
        end,
    Others = [Answer || {_, Answer} <- barrel_p2p_entity_map_survey:ask(Asked, Map)],
    Own = barrel_p2p_entity_map_survey:describe(Map),
    Fates = lists:usort(lists:append([Known || #{fates := Known} <- [Own | Others]])),
    %% the entities of this node must not wait for the sync to learn a fate
    _ = [record_fate(Begin, Fate, Map) || {Begin, Fate} <- Fates -- list_fates(Spec), is_integer(Begin)],
    #{
        now => os:system_time(second),
        own => Own,
        others => Others,
        open => list_open(Fates),
        has_established => lists:keymember(kept, 2, Fates),
        is_empty => IsEmpty andalso Fates =:= []
    }.

%% A contact without the map may itself lack its contacts. Where histories meet, it has nothing to add.
choose_nodes(#{store := {map, Map}} = Spec) ->
    Replicas = barrel_p2p_entity_map_survey:replicas(Map),
    case [History || {History, Fate} <- list_fates(Spec), Fate =/= yielded] of
        [_, _ | _] ->
            Replicas;
        _ ->
            Contacts = lists:filter(fun barrel_p2p_directory:is_member/1, barrel_p2p_contacts:names()),
            lists:usort(Contacts ++ Replicas)
    end.

list_open(Fates) ->
    [Begin || {Begin, open} <- Fates] -- [Begin || {Begin, Fate} <- Fates, Fate =/= open].

apply_decision({record, Begin, Fate}, #state{map = Map} = State) ->
    case record_fate(Begin, Fate, Map) of
        ok -> apply_decision(decide(State), State);
        {error, {disk, _}} -> apply_decision(decide(State), State);
        {error, _} -> ok
    end;
apply_decision({serve, History}, #state{spec = #{pid := Host} = Spec}) ->
    case barrel_p2p_entity_spec:fetch(serves, Spec) of
        none ->
            ok = barrel_p2p_entity_spec:publish(serves, {History, barrel_p2p_time:now_ms()}, Spec),
            Host ! {?MODULE, serving},
            write_stamp(Spec);
        {Own, Since} ->
            case lists:keyfind(Own, 1, [{established, kept} | list_fates(Spec)]) of
                {established, _} -> ok;
                {_, open} -> ok;
                _Ended -> barrel_p2p_entity_spec:publish(serves, {History, Since}, Spec)
            end
    end;
apply_decision(undecided, _State) ->
    ok.

record_fate(Begin, Fate, Map) ->
    barrel_p2p_map:put(Map, to_entry(Begin, Fate), true).

%%%===================================================================
%%% The end of a history
%%%===================================================================

start_merge([_ | _] = Ended, #state{unmerged = Unmerged} = State) ->
    start_merge([], State#state{unmerged = lists:usort(Ended ++ Unmerged)});
start_merge([], #state{merge = undefined, unmerged = []} = State) ->
    State;
start_merge([], #state{spec = Spec, merge = undefined, unmerged = Ended} = State) ->
    Merge = fun() -> merge(Ended, Spec) end,
    {_, Monitor} = barrel_p2p_spawn:with_options(
        barrel_p2p_entity_map_survey, attempt, [Merge, ok], [link, monitor]
    ),
    State#state{merge = Monitor, unmerged = []};
start_merge([], State) ->
    State.

merge(Ended, #{store := {map, Map}} = Spec) ->
    ok = barrel_p2p_map_goal:fetch_from_all(barrel_p2p_map_sup:id(Map)),
    Keys = [
        Key
     || {Key, Fence} <- barrel_p2p_map:keys(Map),
        is_integer(Fence),
        lists:member(barrel_p2p_entity_map_rules:of_fence(Fence), Ended)
    ],
    lists:foreach(fun(Key) -> merge_key(Key, select(Key, Spec), Spec) end, Keys).

%% After a downgrade, 0.3.0 reads the highest fence, and no negative one. The writes give it the same state.
merge_key(Key, [Initial], #{store := {map, Map}}) when Initial < 0 ->
    case {find_fate(-Initial, Map), barrel_p2p_map:get(Map, {Key, Initial})} of
        {kept, {ok, Saved}} -> barrel_p2p_map:put(Map, {Key, 0}, Saved);
        _ -> ok
    end;
merge_key(Key, [_, _ | _], Spec) ->
    ok = barrel_p2p_entity_map_index:announce(Spec, Key),
    barrel_p2p_entity_map_conflict:drop_other_histories(Spec, Key);
merge_key(_Key, _Fences, _Spec) ->
    ok.
