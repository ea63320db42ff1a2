%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Recognises a VM that is configured for a cluster and has no node name, such as that of
%%% `bin/my_app eval'. It cannot join, so its work would run beside that of the cluster.
%%%
%%% Tests and development shells often share the configuration of the cluster, and must work alone.
%%% The functions run in the caller.
-module(barrel_p2p_lifecycle_unnamed).

%% API
-export([lacks_name/0, status/0, is_task/0, finding/0]).

%% @doc Whether this VM must not work until it has a name.
-spec lacks_name() -> boolean().
lacks_name() ->
    not is_alive() andalso has_cluster() andalso is_deployed().

%% @doc Returns the same for the lifecycle.
-spec status() -> named | unnamed.
status() ->
    case lacks_name() of
        true -> unnamed;
        false -> named
    end.

%% @doc Whether the writes of this VM reach no node. An Elixir release names its command, so its `eval'
%% is recognised also without a token or contacts.
-spec is_task() -> boolean().
is_task() ->
    not is_alive() andalso (lacks_name() orelse is_eval()).

is_eval() ->
    barrel_p2p_vm:is_release() andalso os:getenv("RELEASE_COMMAND") =:= "eval".

%% @doc Describes a VM that lacks its name, for the log and for `doctor'.
-spec finding() -> barrel_p2p_finding:finding().
finding() ->
    What =
        "this VM has a token or contacts but no node name, so it is not in the cluster: it runs no "
        "singletons, shard children or reminders, it refuses jobs, and its writes to maps stay local",
    Remedy =
        "run tasks that need the cluster on a running node, for example with rpc instead of eval; "
        "or give this VM a node name",
    barrel_p2p_finding:new(unnamed, warning, What, Remedy, #{}).

%% The contacts of a token are read only when an endpoint opens.
has_cluster() ->
    barrel_p2p_token:is_configured() orelse barrel_p2p_config:get(contact_nodes) =/= [].

is_deployed() ->
    IsBuildTool = lists:any(fun erlang:module_loaded/1, ['Elixir.Mix.CLI', rebar3]),
    HasCarrier = barrel_p2p_flags:has_value(proto_dist, "barrel_p2p"),
    barrel_p2p_vm:is_release() orelse (HasCarrier andalso not IsBuildTool).
