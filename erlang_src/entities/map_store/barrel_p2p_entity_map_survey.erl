%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Asks other nodes what they do with a map of entities. The functions run in the caller.
-module(barrel_p2p_entity_map_survey).

%% API
-export([ask/2, replicas/1, find_spec/1, attempt/2]).
%% Internal: also called by other nodes
-export([describe/1]).

-export_type([answer/0]).

-type history() :: barrel_p2p_entity_map_rules:history().
-type answer() :: #{
    user := {barrel_p2p_entity:name(), barrel_p2p_entity_map_claim:claim()} | none,
    serves := {history(), ForSeconds :: integer()} | none,
    served := {history(), Until :: integer()} | none,
    has_silent_contacts := boolean(),
    fates := [{history(), barrel_p2p_entity_map_rules:fate()}]
}.

-define(REPLY_MS, 5000).
-define(UNUSED, #{user => none, serves => none, served => none, has_silent_contacts => false, fates => []}).

%% @doc Returns the other reachable members that have a map open.
-spec replicas(barrel_p2p_map:name()) -> [node()].
replicas(Map) ->
    barrel_p2p_map_goal:replicas(barrel_p2p_map_sup:id(Map)).

%% @doc Returns the answer of each node.
-spec ask([node()], barrel_p2p_map:name()) -> [{node(), answer() | unknown}].
ask(Nodes, Map) ->
    Results = barrel_p2p_protocol:multicall(Nodes, ?MODULE, describe, [Map], ?REPLY_MS),
    [{Node, read_result(Result)} || {Node, Result} <- Results].

read_result({ok, Answer}) -> Answer;
read_result(_Failure) -> unknown.

%% @private Returns the answer of this node.
-spec describe(barrel_p2p_map:name()) -> answer().
describe(Map) ->
    Use =
        case find_spec(Map) of
            {value, Spec} -> describe_use(Spec);
            false -> maps:put(served, barrel_p2p_entity_map_stamp:read(Map), ?UNUSED)
        end,
    Use#{has_silent_contacts => barrel_p2p_lifecycle:has_silent_contacts()}.

describe_use(#{name := Name} = Spec) ->
    #{
        user => {Name, barrel_p2p_entity_spec:fetch(claim, Spec)},
        serves => describe_service(barrel_p2p_entity_spec:fetch(serves, Spec), Spec),
        served => barrel_p2p_entity_spec:fetch(served, Spec),
        fates => barrel_p2p_entity_map_history:list_fates(Spec)
    }.

%% Handovers keep the origin of a tenure, so the time includes that of the nodes before a rolling deploy.
describe_service({History, Since}, #{name := Name, partitions := Size}) ->
    Tenures = [
        barrel_p2p_child_slot_life:tenure(Life)
     || {_, Life} <- barrel_p2p_child_slots:list_lives(), barrel_p2p_child_slot_life:set(Life) =:= {ring, Name, Size}
    ],
    Ages = [os:system_time(millisecond) - (Origin bsr 16) || #{origin := Origin} <- Tenures],
    {History, lists:max([barrel_p2p_time:now_ms() - Since | Ages]) div 1000};
describe_service(none, _Spec) ->
    none.

%% @doc Returns the entities of this node that have a map as their store.
-spec find_spec(barrel_p2p_map:name()) -> {value, barrel_p2p_entity_spec:spec()} | false.
find_spec(Map) ->
    Specs = barrel_p2p_entity_stats:specs(),
    lists:search(fun(#{store := Store}) -> Store =:= {map, Map} end, Specs).

%% @doc Returns `Default' if `Step' finds the application stopped or the map closed. Entities outlast both.
-spec attempt(Step :: fun(() -> Result), Default) -> Result | Default.
attempt(Step, Default) ->
    try
        Step()
    catch
        error:badarg -> Default;
        exit:no_such_map -> Default;
        exit:{_, {gen_server, call, _}} -> Default
    end.
