%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reports files of an earlier release that this node cannot migrate.
-module(barrel_p2p_doctor_migration).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

%% @doc Reads the state of this node.
-spec facts() -> barrel_p2p_data_migration:failure() | undefined.
facts() ->
    barrel_p2p_data_migration:find_failure().

%% @doc Evaluates the facts. If only the format number is missing, the findings about the disk suffice.
-spec findings(barrel_p2p_data_migration:failure() | undefined) -> [barrel_p2p_finding:finding()].
findings(#{blocks := true, path := Path} = Failure) ->
    #{cause := Cause, effect := Effect, remedy := Remedy} = barrel_p2p_data_migration:describe(Failure),
    What = ["the files of this node are not migrated: ", Cause, "; ", Effect],
    [barrel_p2p_finding:new(data_not_migrated, error, What, Remedy, #{file => Path})];
findings(_Readable) ->
    [].
