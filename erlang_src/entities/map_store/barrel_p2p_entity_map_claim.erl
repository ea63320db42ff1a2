%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that keeps entities with two names from serving one map, which would run each key
%%% twice. The host gets `{barrel_p2p_entity_map_claim, granted | revoked}'.
%%%
%%% <pre>
%%%                             no other name has the map
%%%   waiting ----> asking ---------------------------------> granted
%%%      ^           |  ^                                        | after a netsplit,
%%%      +-----------+  +---------> refused &lt;-------------------+ an older name has it
%%%    another name asks too     another name has it
%%% </pre>
%%%
%%% A node publishes `asking' before it asks. So of two nodes that ask together, one sees the other.
-module(barrel_p2p_entity_map_claim).
-behaviour(gen_server).

%% API
-export([start_link/1, refusals/0, undecided_maps/0, remedy/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([claim/0, refusal/0]).

%% `Since' is the time of the wall clock at which the first node has got the map for this name.
-type claim() :: waiting | asking | refused | {granted, Since :: integer()}.
-type refusal() :: #{
    entities := barrel_p2p_entity:name(),
    map := barrel_p2p_map:name(),
    used_by := barrel_p2p_entity:name(),
    peer := node()
}.

-record(state, {
    spec :: barrel_p2p_entity_spec:spec(),
    map :: barrel_p2p_map:name(),
    claim = waiting :: claim(),
    %% the members of other rings that are known not to use the map
    cleared = [] :: [{Ring :: term(), node()}]
}).

-define(CHECK_MS, 1000).
-define(RETRY_MS, 200).

%% @doc Starts the process. The map must have had its first sync.
-spec start_link(barrel_p2p_entity_spec:spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

%% @doc Returns the entities of this node that wait for their map.
-spec refusals() -> [refusal()].
refusals() ->
    [Refusal || {_Name, {Host, Refusal}} <- barrel_p2p_rows:list(?MODULE), is_process_alive(Host)].

%% @doc Returns the maps that may yet be refused, because their entities have a name that is new to the
%% cluster. A deploy must not continue meanwhile.
-spec undecided_maps() -> [barrel_p2p_map:name()].
undecided_maps() ->
    [
        Map
     || #{name := Name, store := {map, Map}} = Spec <- barrel_p2p_entity_stats:specs(),
        lists:member(barrel_p2p_entity_spec:fetch(claim, Spec), [waiting, asking]),
        barrel_p2p_rows:get(?MODULE, Name) =:= undefined,
        barrel_p2p_rings:find(Name) =:= error,
        list_foreign_members() =/= []
    ].

%% @doc Returns the remedy for a refusal.
-spec remedy() -> binary().
remedy() ->
    <<
        "deploy these entities with the previous name (in Elixir, the option name), "
        "or stop the others on all nodes; these then start by themselves"
    >>.

-spec init(barrel_p2p_entity_spec:spec()) -> {ok, #state{}}.
init(#{store := {map, Map}} = Spec) ->
    self() ! check,
    {ok, #state{spec = Spec, map = Map}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(check, #state{spec = Spec} = State) ->
    ok = barrel_p2p_entity_spec:ensure_registered(Spec),
    Next = barrel_p2p_entity_map_survey:attempt(fun() -> check(State) end, State),
    ok = barrel_p2p_entity_spec:publish(claim, Next#state.claim, Spec),
    _ = barrel_p2p_routine:send_within(choose_pause(Next#state.claim), check),
    {noreply, Next};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

choose_pause(waiting) -> rand:uniform(?RETRY_MS);
choose_pause(_Claim) -> ?CHECK_MS.

check(#state{spec = Spec, claim = {granted, _}, cleared = Cleared} = State) ->
    ok = barrel_p2p_entity_map_damage:follow_others(Spec),
    Foreign = list_foreign_members(),
    case lists:usort([Node || {_, Node} <- Foreign -- Cleared]) of
        [] -> State#state{cleared = Foreign};
        Nodes -> defend_claim(Nodes, Foreign, State)
    end;
check(#state{map = Map} = State) ->
    case barrel_p2p_lifecycle:can_work() andalso barrel_p2p_map_mark:is_synced(Map) of
        true -> request_claim(State);
        false -> State
    end.

request_claim(#state{spec = #{name := Name} = Spec, map = Map} = State) ->
    ok = barrel_p2p_entity_spec:publish(claim, asking, Spec),
    Answers = barrel_p2p_entity_map_survey:ask(barrel_p2p_entity_map_survey:replicas(Map), Map),
    ok = barrel_p2p_entity_map_damage:note_answers(Answers, Spec),
    {Same, Rivals} = lists:partition(fun({_, User, _}) -> User =:= Name end, list_holders(Answers)),
    case {Rivals, lists:any(fun(Answer) -> may_be_rival(Answer, Name) end, Answers)} of
        {[Rival | _], _} -> refuse(Rival, State);
        {[], true} -> State#state{claim = waiting};
        {[], false} -> grant([max(1, Since) || {Since, _, _} <- Same], State)
    end.

may_be_rival({Node, unknown}, _Name) -> lists:keymember(Node, 2, list_foreign_members());
may_be_rival({_Node, #{user := {User, asking}}}, Name) -> User =/= Name;
may_be_rival(_Answer, _Name) -> false.

defend_claim(Nodes, Foreign, #state{spec = Spec, map = Map, claim = {granted, Own}} = State) ->
    #{name := Name, pid := Host} = Spec,
    Replicas = barrel_p2p_entity_map_survey:replicas(Map),
    Answers = barrel_p2p_entity_map_survey:ask([Node || Node <- Nodes, lists:member(Node, Replicas)], Map),
    case [Holder || {_, User, _} = Holder <- list_holders(Answers), User =/= Name] of
        [{Since, User, _} = Rival | _] when {Since, User} < {Own, Name} ->
            Host ! {?MODULE, revoked},
            refuse(Rival, State);
        _ ->
            IsCleared = fun({_, Node}) -> not lists:member({Node, unknown}, Answers) end,
            State#state{cleared = lists:filter(IsCleared, Foreign)}
    end.

list_holders(Answers) ->
    lists:sort([{Since, User, Node} || {Node, #{user := {User, {granted, Since}}}} <- Answers]).

list_foreign_members() ->
    Local = [{ok, Name} || #{name := Name, store := {map, _}} <- barrel_p2p_entity_stats:specs()],
    [
        {Ring, Node}
     || #{name := Ring, nodes := Nodes} <- barrel_p2p_rings:list(),
        not lists:member(Ring, Local),
        not lists:member(node(), Nodes),
        Node <- Nodes
    ].

grant(Times, #state{spec = #{name := Name, pid := Host}} = State) ->
    ok = barrel_p2p_rows:remove(?MODULE, Name),
    Host ! {?MODULE, granted},
    State#state{claim = {granted, lists:min([barrel_p2p_clock:now(millisecond) | Times])}, cleared = []}.

refuse({_Since, User, Node}, #state{spec = #{name := Name, pid := Host}, map = Map} = State) ->
    Refusal = #{entities => Name, map => Map, used_by => User, peer => Node},
    case barrel_p2p_rows:get(?MODULE, Name) of
        {Host, _} ->
            ok;
        _ ->
            What = "entities do not run, because entities with another name use their map",
            barrel_p2p_log:report(error, What, Refusal#{remedy => remedy()})
    end,
    ok = barrel_p2p_rows:put(?MODULE, Name, {Host, Refusal}),
    State#state{claim = refused}.
