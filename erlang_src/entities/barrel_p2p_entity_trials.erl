%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which nodes have states that the entities of this node can read. Runs in the partitions.
%%%
%%% Each predecessor has its own trial, because it may run another version than the others. A node that
%%% has failed with an older node, and has passed with none, runs a bad version and is not ready.
-module(barrel_p2p_entity_trials).

%% API
-export([reset/1, has_passed/2, record/3, list_rejected/0]).

-export_type([origin/0]).

%% A node, and the time of its wall clock at which it started these entities.
-type origin() :: {node(), StartedAt :: integer()}.
-type spec() :: barrel_p2p_entity_spec:spec().

%% A predecessor that is forgotten only has another trial. So concurrent updates need no lock either.
-define(REMEMBERED, 32).

%% @doc Forgets the trials of earlier entities with this name.
-spec reset(barrel_p2p_entity:name()) -> ok.
reset(Name) ->
    ok = barrel_p2p_rows:remove(?MODULE, {trials, Name}),
    barrel_p2p_rows:remove(?MODULE, {verdict, Name}).

%% @doc Whether an entity has started from a state of this origin.
-spec has_passed(origin(), spec()) -> boolean().
has_passed({Node, _}, _Spec) when Node =:= node() -> true;
has_passed(Origin, #{name := Name}) -> lists:member(Origin, list_passed(Name)).

%% @doc Returns the entities of which this node runs a bad version. Their empty partitions still start.
-spec list_rejected() -> [barrel_p2p_entity:name()].
list_rejected() ->
    [
        Name
     || {ring, Name, _} <- barrel_p2p_child_failures:failing_rings(),
        barrel_p2p_rows:get(?MODULE, {verdict, Name}) =:= failed
    ].

%% @doc Records the result of a trial.
-spec record(passed | failed, origin(), spec()) -> ok.
record(passed, Origin, #{name := Name} = Spec) ->
    Passed = [Origin | lists:delete(Origin, list_passed(Name))],
    ok = barrel_p2p_rows:put(?MODULE, {trials, Name}, lists:sublist(Passed, ?REMEMBERED)),
    record_verdict(passed, Origin, Spec);
record(failed, Origin, Spec) ->
    record_verdict(failed, Origin, Spec).

record_verdict(_Result, {_, Theirs}, #{started_at := Own}) when Theirs > Own ->
    ok;
record_verdict(passed, _Older, #{name := Name}) ->
    barrel_p2p_rows:put(?MODULE, {verdict, Name}, passed);
record_verdict(failed, _Older, #{name := Name}) ->
    _ = barrel_p2p_rows:put_new(?MODULE, {verdict, Name}, failed),
    ok.

list_passed(Name) ->
    case barrel_p2p_rows:get(?MODULE, {trials, Name}) of
        undefined -> [];
        Origins -> Origins
    end.
