%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The keys that must not be loaded, because a disk has damaged one of their entries. They would look
%%% new, or have an earlier state. The functions run in the caller.
%%%
%%% The map names the entries that it has lost. If it has lost their keys or a whole table, the ledger still
%%% has the keys: those without a state are incomplete, and those that had several versions are suspects.
%%% A node that starts copies the gaps of the others, so it also asks them for these keys.
-module(barrel_p2p_entity_map_damage).

%% API
-export([is_damaged/2, is_hidden/2, local_keys/1, list_all/1]).
-export([note_suspects/3, note_answers/2, follow_others/1]).

-export_type([keys/0]).

-type spec() :: barrel_p2p_entity_spec:shared().
-type key() :: barrel_p2p_entity:key().
-type keys() :: [key()] | unknown.

%% The most incomplete keys, and the most suspects, that an answer lists.
-define(MAX_LISTED, 1000).

%% @doc Whether this key is damaged. Ask before reading its versions, because a repair can come in between.
-spec is_damaged(spec(), key()) -> boolean().
is_damaged(Spec, Key) ->
    Remote = maps:values(barrel_p2p_entity_spec:fetch(remote_damage, Spec)),
    case list_entries(Spec) of
        unknown -> true;
        Local -> lists:any(fun(Keys) -> is_listed(Key, Keys) end, [Local | Remote])
    end.

is_listed(_Key, unknown) -> false;
is_listed(Key, Keys) -> lists:member(Key, Keys).

%% @doc Whether the damage of a disk may be the reason why a key has no version here.
-spec is_hidden(spec(), ok | incomplete) -> boolean().
is_hidden(Spec, ok) ->
    lists:member(unknown, maps:values(barrel_p2p_entity_spec:fetch(remote_damage, Spec)));
is_hidden(_Spec, incomplete) ->
    barrel_p2p_map_damage:list_files() =/= [].

%% @doc Returns the keys that the disk of this node has damaged.
-spec local_keys(spec()) -> keys().
local_keys(Spec) ->
    join([list_entries(Spec), list_incomplete(Spec)]).

%% @doc Returns the keys that any disk has damaged, as far as this node knows.
-spec list_all(spec()) -> keys().
list_all(Spec) ->
    join([list_entries(Spec) | maps:values(barrel_p2p_entity_spec:fetch(remote_damage, Spec))]).

join(Lists) ->
    case lists:member(unknown, Lists) of
        true -> unknown;
        false -> lists:uniq(lists:append(Lists))
    end.

list_entries(#{store := {map, Map}} = Spec) ->
    case barrel_p2p_map_damage:keys(Map) of
        unknown -> barrel_p2p_entity_spec:fetch(suspects, Spec);
        MapKeys -> [Key || {Key, _Fence, _Kind} <- lists:map(fun barrel_p2p_entity_map_index:parse/1, MapKeys)]
    end.

list_incomplete(Spec) ->
    case barrel_p2p_entity_map_index:has_incomplete(Spec) andalso is_hidden(Spec, incomplete) of
        true -> barrel_p2p_entity_map_index:peek_incomplete(Spec, ?MAX_LISTED);
        false -> []
    end.

%% @doc Publishes the suspects of a map that has just been opened.
-spec note_suspects(
    barrel_p2p_entity_map_ledger:contents(), barrel_p2p_entity_map_ledger:list_keys(), spec()
) -> ok.
note_suspects(Ledger, ListKeys, #{store := {map, Map}} = Spec) ->
    Suspects =
        case barrel_p2p_map_damage:is_possible(Map) of
            true -> find_suspects(Ledger, ListKeys());
            false -> unknown
        end,
    barrel_p2p_entity_spec:publish(suspects, Suspects, Spec).

%% A ledger that lacks something that the map has may lack more.
find_suspects(#{keys := Known, several := Several, suspects := Earlier}, {Keys, Repeated}) ->
    IsCurrent =
        lists:all(fun({Key, _Fence}) -> is_map_key(Key, Known) end, Keys) andalso
            lists:all(fun(Key) -> is_map_key(Key, Several) end, Repeated),
    case IsCurrent andalso map_size(Several) =< ?MAX_LISTED of
        true -> join([Earlier, maps:keys(Several)]);
        false -> unknown
    end.

%% @doc Records the damage that other nodes have reported. A node without an answer keeps its last report.
-spec note_answers([{node(), barrel_p2p_entity_map_survey:answer() | unknown}], spec()) -> ok.
note_answers(Answers, Spec) ->
    Before = barrel_p2p_entity_spec:fetch(remote_damage, Spec),
    barrel_p2p_entity_spec:publish(remote_damage, lists:foldl(fun note_answer/2, Before, Answers), Spec).

note_answer({Node, #{damaged := Keys}}, Damage) when Keys =/= [] -> Damage#{Node => Keys};
note_answer({_Node, unknown}, Damage) -> Damage;
note_answer({Node, _NoDamage}, Damage) -> maps:remove(Node, Damage).

%% @doc Asks the nodes with damage again, and drops the reports of those that the cluster has forgotten.
-spec follow_others(spec()) -> ok.
follow_others(Spec) ->
    follow_others(maps:keys(barrel_p2p_entity_spec:fetch(remote_damage, Spec)), Spec).

follow_others([], _Spec) ->
    ok;
follow_others(Nodes, #{store := {map, Map}} = Spec) ->
    {_Own, Known} = barrel_p2p_entity_map_survey:writers(),
    Forgotten = [{Node, #{user => none}} || Node <- Nodes -- Known],
    Reachable = lists:filter(fun barrel_p2p_directory:is_member/1, Nodes),
    note_answers(Forgotten ++ barrel_p2p_entity_map_survey:ask(Reachable, Map), Spec).
