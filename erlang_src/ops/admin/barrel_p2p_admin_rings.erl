%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The rings and the failing children, for the tool, the metrics and the live page. Runs in the caller.
-module(barrel_p2p_admin_rings).

%% Commands
-export([rings/2, failing/2]).
%% API
-export([list/0]).

-export_type([row/0]).

%% `held' and `failing' count the partitions of this node.
-type row() :: #{name := binary(), partitions := pos_integer(), nodes := non_neg_integer(), held := non_neg_integer(), failing := non_neg_integer()}.

%% @doc Lists the default ring and the named ones.
-spec rings([], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
rings([], _Timeout) ->
    {ok, list()}.

%% @doc Lists the singletons, partitions and entities that keep failing on this node.
-spec failing([], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
failing([], _Timeout) ->
    Children = [
        #{child => barrel_p2p_child_slots:describe(Set, Index), failures => Failures, reason => Reason}
     || #{set := Set, index := Index, failures := Failures, reason := Reason} <- barrel_p2p_child_failures:list()
    ],
    {ok, Children ++ barrel_p2p_admin_entities:list_failing()}.

%% @doc Returns the default ring, and then the named ones.
-spec list() -> [row()].
list() ->
    Failing = count([Set || #{set := Set} <- barrel_p2p_child_failures:list()]),
    Held = count(barrel_p2p_child_slots:held()),
    #{held := Own, nodes := Placed} = barrel_p2p_shard:info(),
    Default = #{name => <<"default">>, partitions => barrel_p2p_shard:established_size(), nodes => length(Placed), held => length(Own)},
    [Default#{failing => maps:get(default, Failing, 0)}] ++
        [
            #{name => label(Name), partitions => Size, nodes => length(Nodes), held => maps:get(Name, Held, 0), failing => maps:get(Name, Failing, 0)}
         || #{name := Name, partitions := Size, nodes := Nodes} <- barrel_p2p_rings:list()
        ].

count(Sets) ->
    Names = [{ok, Name} || {ring, Name, _} <- Sets] ++ [default || {default, _, _} <- Sets],
    lists:foldl(fun(Name, Counts) -> maps:update_with(Name, fun(Count) -> Count + 1 end, 1, Counts) end, #{}, Names).

label({ok, Name}) -> unicode:characters_to_binary(barrel_p2p_admin_text:short_term(Name));
label(hidden) -> <<"-">>.
