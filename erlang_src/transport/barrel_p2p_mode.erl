%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides the situation of this VM from the key `mode', and guesses it without that key. The
%%% functions run in the caller.
%%%
%%% <pre>
%%%                  with a node name    without one
%%%   production     production          task
%%%   development    development         development
%%%   no mode        named               task, lone_task, lone_release or shell
%%% </pre>
-module(barrel_p2p_mode).

%% API
-export([situation/0, is_production/0, is_development/0, is_task/0, is_deployed/0]).
-export([unless_task/1]).
-export([min_members/0, awaits_contact/0, quorum/1, relax/1]).

-export_type([situation/0]).

-type situation() ::
    production
    | development
    | named
    %% It belongs to a cluster and cannot join, so its work would run beside that of the cluster.
    | task
    %% The `eval' of an Elixir release, and any other VM of a release, without a token or contacts.
    | lone_task
    | lone_release
    %% A shell or a test, which may share the configuration of a cluster and must work alone.
    | shell.

%% @doc Returns the situation. It changes when the VM gets a node name.
-spec situation() -> situation().
situation() ->
    case {barrel_p2p_config:get(mode), is_alive()} of
        {development, _} -> development;
        {production, true} -> production;
        {production, false} -> task;
        {undefined, true} -> named;
        {undefined, false} -> guess_unnamed()
    end.

%% @doc Whether this is a node with the mode `production'.
-spec is_production() -> boolean().
is_production() ->
    situation() =:= production.

%% @doc Whether this VM has the mode `development'.
-spec is_development() -> boolean().
is_development() ->
    situation() =:= development.

%% @doc Whether this VM runs beside a node, which its writes would not reach.
-spec is_task() -> boolean().
is_task() ->
    not is_alive() andalso lists:member(situation(), [task, lone_task]).

%% @doc Runs a function that needs the cluster, or fails in a task.
-spec unless_task(fun(() -> Result)) -> Result | {error, not_distributed}.
unless_task(Fun) ->
    case is_task() of
        true -> {error, not_distributed};
        false -> Fun()
    end.

%% @doc Whether data beside that of this node is probably its own. Development shells of many names
%% share one directory. Works in early boot, when the VM has no name yet.
-spec is_deployed() -> boolean().
is_deployed() ->
    case barrel_p2p_config:get(mode) of
        production ->
            true;
        development ->
            false;
        undefined ->
            lists:any(fun barrel_p2p_config:configured/1, [data_dir, node_dir]) orelse
                barrel_p2p_vm:is_release() orelse
                barrel_p2p_config_dirs:release_root() =/= none
    end.

%% @doc Returns the value of `min_members' that is in effect.
-spec min_members() -> pos_integer() | majority.
min_members() ->
    case {barrel_p2p_config:get(mode), barrel_p2p_config:configured(min_members)} of
        {development, _} -> 1;
        {production, false} -> majority;
        {_, _} -> barrel_p2p_config:get(min_members)
    end.

%% @doc Returns the option `quorum' that is in effect. Development ignores a given one.
-spec quorum(Options :: map()) -> none | majority | pos_integer().
quorum(Options) ->
    case is_development() of
        true -> none;
        false -> maps:get(quorum, Options, majority)
    end.

%% @doc Whether a node with contacts begins its work only when it has met a member. That is the rule
%% without `mode' and `min_members'.
-spec awaits_contact() -> boolean().
awaits_contact() ->
    barrel_p2p_config:get(mode) =:= undefined andalso not barrel_p2p_config:configured(min_members).

%% @doc In development, removes the options that wait for other nodes.
-spec relax(Options :: map()) -> map().
relax(Options) ->
    case is_development() of
        true -> maps:without([quorum, copies], Options);
        false -> Options
    end.

%%%===================================================================
%%% Guesses
%%%===================================================================

guess_unnamed() ->
    IsRelease = barrel_p2p_vm:is_release(),
    IsEval = os:getenv("RELEASE_COMMAND") =:= "eval",
    case has_cluster() andalso (IsRelease orelse has_carrier_without_build_tool()) of
        true -> task;
        false when IsRelease, IsEval -> lone_task;
        false when IsRelease -> lone_release;
        false -> shell
    end.

%% The contacts of a token are read only when an endpoint opens.
has_cluster() ->
    barrel_p2p_token:is_configured() orelse barrel_p2p_config:get(contact_nodes) =/= [].

has_carrier_without_build_tool() ->
    barrel_p2p_flags:has_value(proto_dist, "barrel_p2p") andalso
        not lists:any(fun erlang:module_loaded/1, ['Elixir.Mix.CLI', rebar3]).
