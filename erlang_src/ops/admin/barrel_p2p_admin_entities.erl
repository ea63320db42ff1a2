%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The entities of this node, for the tool and the live page. Runs in the caller.
-module(barrel_p2p_admin_entities).

%% Commands
-export([entities/2, losses/2]).
%% API
-export([list/0, list_failing/0]).

%% `barrel_p2p_entity:losses/1' has the whole states.
-define(STATE_CHARS, 200).

%% @doc Lists each kind of entities with its counts.
-spec entities([], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
entities([], _Timeout) ->
    {ok, list()}.

%% @doc Lists the keys that have lost updates, with the start of the state that has not continued.
-spec losses([], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
losses([], _Timeout) ->
    {ok, lists:map(fun describe_loss/1, barrel_p2p_entity_losses:list())}.

describe_loss(#{entities := Name, key := Key, at := At, lost := Lost}) ->
    #{
        entities => to_text(Name),
        key => barrel_p2p_redact:to_text(Key),
        time => format_time(At),
        state => describe_state(Lost)
    }.

describe_state({state, Saved}) -> barrel_p2p_admin_text:short_term(Saved, ?STATE_CHARS);
describe_state(deleted) -> <<"(deleted)">>;
describe_state(unknown) -> undefined.

format_time(Seconds) ->
    list_to_binary(calendar:system_time_to_rfc3339(Seconds, [{offset, "Z"}])).

%% @doc Returns the rows of {@link entities/2}.
-spec list() -> [map()].
list() ->
    Counts = [running, kept, idle, queued, failing, wakes, late_ms, starts, failures, failed_casts, refusals],
    [
        (maps:with(Counts, Stats))#{name => to_text(Name), store => to_text(Store)}
     || #{name := Name, store := Store} = Stats <- barrel_p2p_entity_stats:list()
    ].

%% @doc Returns rows for the command `failing', at most ten for each kind.
-spec list_failing() -> [map()].
list_failing() ->
    [
        #{child => iolist_to_binary(["key ", to_text(Key), " of ", to_text(Name)]), failures => Count, reason => Reason}
     || #{name := Name, failing_keys := Failures} <- barrel_p2p_entity_stats:list(),
        #{key := Key, failures := Count, reason := Reason} <- Failures
    ].

to_text(Term) ->
    unicode:characters_to_binary(barrel_p2p_admin_text:short_term(Term)).
