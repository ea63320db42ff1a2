%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about entities: a failing store, keys that keep failing, callbacks that do not end, lost
%%% updates, and a map that another name uses.
-module(barrel_p2p_doctor_entities).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    entities := [barrel_p2p_entity_stats:stats()],
    lost_keys := [barrel_p2p_entity_losses:loss()],
    refused_maps := [barrel_p2p_entity_map_claim:refusal()]
}.

-define(MAX_NAMED, 5).

%% @doc Collects the data.
-spec facts() -> facts().
facts() ->
    #{
        entities => barrel_p2p_entity_stats:list(),
        lost_keys => barrel_p2p_entity_losses:list_recent(),
        refused_maps => barrel_p2p_entity_map_claim:refusals()
    }.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{entities := All, lost_keys := Lost, refused_maps := Refusals}) ->
    ByName = maps:groups_from_list(fun(#{entities := Name}) -> Name end, Lost),
    lists:append([store(Stats) ++ failing(Stats) ++ blocking(Stats) || Stats <- All]) ++
        lists:map(fun lost/1, maps:to_list(ByName)) ++ lists:map(fun refused/1, Refusals).

lost({Name, Losses}) ->
    {Cause, Prevention} = barrel_p2p_child_losses:explain(unread_write),
    Keys = [Key || #{key := Key} <- lists:sublist(Losses, ?MAX_NAMED)],
    What = io_lib:format("states were lost in the last hour: ~b keys of the entities ~ts, such as ~ts; for each, ~ts", [
        length(Losses), format_terms([Name]), format_keys(Keys), Cause
    ]),
    Remedy = ["barrel_p2p losses lists the keys; ", Prevention],
    barrel_p2p_finding:new(states_lost, warning, What, Remedy, #{count => length(Losses)}).

refused(#{entities := Name, map := Map, used_by := User, peer := Node}) ->
    Texts = [format_terms([Term]) || Term <- [Name, User, Node, Map]],
    What = io_lib:format("the entities ~ts do not run, because the entities ~ts on ~ts use their map ~ts", Texts),
    barrel_p2p_finding:new(entity_map_in_use, error, What, barrel_p2p_entity_map_claim:remedy(), #{}).

store(#{has_store_failed := false}) ->
    [];
store(#{name := Name} = Stats) ->
    What = ["the store of the entities ", format_terms([Name]), " has failed a load or a save in the last minute"],
    Remedy = "remove the cause, which the log shows; the keys then continue by themselves",
    [barrel_p2p_finding:new(entity_store_fails, warning, What, Remedy, describe_store(Stats))].

describe_store(#{store := raft}) -> #{store => raft};
describe_store(#{store := {map, Map}}) -> #{map => Map};
describe_store(_Stats) -> #{}.

failing(#{failing_keys := []}) ->
    [];
failing(#{name := Name, failing := Count, failing_keys := Failures} = Stats) ->
    [#{step := Step, reason := Reason, summary := Summary} | _] = Failures,
    Shown = barrel_p2p_redact:choose(Summary, Reason),
    What = io_lib:format("~b keys of the entities ~ts keep failing on this node: ~ts; the first in ~s with ~ts", [
        Count, format_terms([Name]), format_keys([Key || #{key := Key} <- Failures]), Step, Shown
    ]),
    Remedy = [
        "remove the cause, which barrel_p2p failing and the log show; the keys then continue by themselves",
        offer_deletion(Stats)
    ],
    [barrel_p2p_finding:new(entities_failing, warning, What, Remedy, #{count => Count})].

offer_deletion(#{has_store_failed := true}) -> "";
offer_deletion(#{}) -> ". If the state of a key is the cause, drop it with barrel_p2p_entity:delete(Name, Key)".

blocking(#{blocking_keys := []}) ->
    [];
blocking(#{name := Name, blocking_keys := Keys}) ->
    What = ["callbacks of the entities ", format_terms([Name]), " hold up requests or a move: ", format_keys(Keys)],
    Remedy =
        "wait, or get the keys from barrel_p2p doctor --details, and look at their processes with "
        "barrel_p2p_entity:whereis(Name, Key); "
        "an orderly stop of the node interrupts those callbacks, and moves the states before them; "
        "barrel_p2p_entity:delete(Name, Key) interrupts one after a minute, and drops the state",
    [barrel_p2p_finding:new(entities_stuck, warning, What, Remedy, #{count => length(Keys)})].

format_keys(Keys) ->
    lists:join(", ", lists:map(fun barrel_p2p_admin_text:key/1, Keys)).

format_terms(Terms) ->
    lists:join(", ", lists:map(fun barrel_p2p_admin_text:short_term/1, Terms)).
