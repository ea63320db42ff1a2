%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Compares the answers that the callers of entities got with the final states. Pure.
-module(barrel_p2p_soak_entity_judge).

-export([verdicts/3, counts/1]).

-type records() :: [barrel_p2p_soak_records:entry()].

-record(update, {
    key :: barrel_p2p_soak_entity:key(),
    id :: barrel_p2p_soak_entity:id(),
    how :: call | cast,
    began :: integer(),
    acknowledged :: integer()
}).

%% @doc Judges the entities with the keys 1 to `Count'.
-spec verdicts(barrel_p2p_soak_judge:kind(), Count :: pos_integer(), records()) ->
    [barrel_p2p_soak_check:verdict()].
verdicts(Kind, Count, Records) ->
    Reads = maps:from_list([
        {Key, {Began, Ids}}
     || {_, _, {requested, Key, read, Began, Ids}} <- Records, is_list(Ids)
    ]),
    Unread = [Key || Key <- lists:seq(1, Count), not is_map_key(Key, Reads)],
    Applied = [{Key, Id} || {Key, {_, Ids}} <- maps:to_list(Reads), Id <- Ids],
    Required = required_conditions(Kind),
    [
        {entity_conditions, describe(length(Required), "conditions"), Required -- conditions(Records)},
        {entity_reads, describe(Count, "entities"), Unread},
        {doubled_updates, describe(length(Applied), "updates"), Applied -- lists:usort(Applied)}
        | judge_promises(Kind, Reads, Records)
    ].

judge_promises(Kind, Reads, Records) when Kind =:= orderly; Kind =:= entities ->
    Requests = [Record || {_, _, {requested, _, _, _, _}} = Record <- Records],
    [
        {entity_requests, describe(length(Requests), "requests"), lists:filter(fun has_failed/1, Requests)},
        judge_updates(kept_updates, acknowledged_updates(Records), Reads)
    ];
%% A kill loses queued casts, and the states in `memory'.
judge_promises(kills, Reads, Records) ->
    IsSaved = fun(#update{key = Key, how = How}) ->
        How =:= call andalso barrel_p2p_soak_entity:store(Key) =:= map
    end,
    [judge_updates(saved_updates, lists:filter(IsSaved, acknowledged_updates(Records)), Reads)];
judge_promises(all, _Reads, _Records) ->
    [].

has_failed({_, _, {requested, _, {crash, now}, _, Answer}}) -> Answer =/= {failed, planned_crash};
has_failed({_, _, {requested, _, _, _, {failed, _}}}) -> true;
has_failed(_Record) -> false.

acknowledged_updates(Records) ->
    [
        #update{key = Key, id = Id, how = How, began = Began, acknowledged = Ms}
     || {Ms, _, {requested, Key, {How, Id}, Began, ok}} <- Records, How =/= crash
    ].

judge_updates(Invariant, Updates, Reads) ->
    ByKey = maps:groups_from_list(fun(#update{key = Key}) -> Key end, Updates),
    Faults = [find_faults(maps:get(Key, ByKey, []), Read) || {Key, Read} <- maps:to_list(Reads)],
    {Invariant, describe(length(Updates), "updates"), lists:append(Faults)}.

%% A queued cast or a repeated job may still send an update after the read.
find_faults(Updates, {ReadAt, Ids}) ->
    ById = maps:from_list([{Id, Update} || #update{id = Id} = Update <- Updates]),
    Missing = maps:values(maps:without(Ids, ById)),
    Applied = [map_get(Id, ById) || Id <- lists:uniq(Ids), is_map_key(Id, ById)],
    Lost = [{lost, Update} || #update{acknowledged = Ms} = Update <- Missing, Ms < ReadAt],
    Lost ++ find_overtaken(Applied).

%% An update runs before all that were sent after its answer.
find_overtaken([]) ->
    [];
find_overtaken([#update{began = Began} = First | Later]) ->
    Overtaken = [{Update, overtaken_by, First} || #update{acknowledged = Ms} = Update <- Later, Ms < Began],
    Overtaken ++ find_overtaken(Later).

required_conditions(kills) -> [update_at_kill | required_conditions(orderly)];
required_conditions(_Kind) -> [crash, idle_stop, move].

conditions(Records) ->
    Interrupted = [
        update_at_kill
     || {_, _, {requested, Key, {call, _}, _, {failed, {nodedown, _}}}} <- Records,
        barrel_p2p_soak_entity:store(Key) =:= map
    ],
    Interrupted ++ [name_stop(Reason) || {_, _, {terminated, _, Reason}} <- Records].

name_stop(planned_crash) -> crash;
name_stop({shutdown, idle}) -> idle_stop;
name_stop(shutdown) -> move;
name_stop(Reason) -> Reason.

%% @doc Returns the figures of a run. A `move' is that of a running entity.
-spec counts(records()) -> [{Label :: string(), [{term(), integer()}]}].
counts(Records) ->
    Times = [{name_request(Label), Ms - Began} || {Ms, _, {requested, _, Label, Began, _}} <- Records],
    Stores = [barrel_p2p_soak_entity:store(Key) || #update{key = Key} <- acknowledged_updates(Records)],
    Failures = [name_failure(Reason) || {_, _, {requested, _, _, _, {failed, Reason}}} <- Records],
    %% of equal keys the last one stays
    Longest = maps:from_list(lists:sort(Times)),
    [
        {"entity requests", barrel_p2p_soak_judge:tally([How || {How, _} <- Times])},
        {"entity updates", barrel_p2p_soak_judge:tally(Stores)},
        {"entity failures", barrel_p2p_soak_judge:tally(Failures)},
        {"entity conditions", barrel_p2p_soak_judge:tally(conditions(Records))},
        {"entity longest, ms", lists:sort(maps:to_list(Longest))}
    ].

name_request({cast, _Id}) -> cast;
name_request(_Label) -> call.

name_failure({nodedown, _Node}) -> nodedown;
name_failure(Reason) -> Reason.

describe(Count, What) ->
    [integer_to_list(Count), " ", What].
