%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Asks other nodes what they do with a map of entities. The functions run in the caller.
-module(barrel_p2p_entity_map_survey).

%% API
-export([ask/2, replicas/1, writers/0, attempt/2]).
%% Internal: also called by other nodes
-export([describe/1]).

-export_type([answer/0]).

-type answer() :: #{
    user := {barrel_p2p_entity:name(), barrel_p2p_entity_map_claim:claim()} | none,
    damaged => barrel_p2p_entity_map_damage:keys()
}.

-define(REPLY_MS, 5000).

%% @doc Returns the other reachable members that have a map open.
-spec replicas(barrel_p2p_map:name()) -> [node()].
replicas(Map) ->
    barrel_p2p_map_goal:replicas(barrel_p2p_map_sup:id(Map)).

%% @doc Returns this node and all other members that it knows. An unreachable one may write too.
-spec writers() -> barrel_p2p_entity_map_rank:writers().
writers() ->
    Listed = [Node || {Node, _Member} <- barrel_p2p_directory:rows()],
    {node(), lists:usort(Listed ++ barrel_p2p_voters:unreachable())}.

%% @doc Returns the answer of each node.
-spec ask([node()], barrel_p2p_map:name()) -> [{node(), answer() | unknown}].
ask(Nodes, Map) ->
    Results = barrel_p2p_remote:multicall(Nodes, ?MODULE, describe, [Map], ?REPLY_MS),
    lists:zip(Nodes, lists:map(fun read_result/1, Results)).

read_result({ok, Answer}) -> Answer;
read_result(_Failure) -> unknown.

%% @private Returns the answer of this node.
-spec describe(barrel_p2p_map:name()) -> answer().
describe(Map) ->
    Specs = barrel_p2p_entity_stats:specs(),
    case lists:search(fun(#{store := Store}) -> Store =:= {map, Map} end, Specs) of
        {value, #{name := Name} = Spec} ->
            User = {Name, barrel_p2p_entity_spec:fetch(claim, Spec)},
            Damaged = attempt(fun() -> barrel_p2p_entity_map_damage:local_keys(Spec) end, []),
            #{user => User, damaged => Damaged};
        false ->
            #{user => none}
    end.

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
