%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about settings that are invalid, not in effect, or unsuitable for the applications on this node.
-module(barrel_p2p_doctor_settings).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    %% the errors from {@link barrel_p2p_config:load/0}
    invalid := barrel_p2p_config:report() | [],
    pending := [barrel_p2p_settings:pending()],
    %% the timeout in force, which `net_ticktime' may have set
    idle_timeout_ms := pos_integer(),
    %% how many secrets are accepted from peers besides this node's own
    accepted_secrets := non_neg_integer(),
    %% the nodes of the Mnesia database, if one runs here
    mnesia_nodes := [node()]
}.

%% Mnesia considers a node dead when its connection closes, and the table copies then diverge. Over TCP a node can
%% pause for most of `net_ticktime' (60 s) without that.
-define(MNESIA_IDLE_MS, 30000).

%% @doc Collects the settings in effect.
-spec facts() -> facts().
facts() ->
    #{
        invalid =>
            case barrel_p2p_config:load() of
                {ok, _} -> [];
                {error, Report} -> Report
            end,
        pending => barrel_p2p_settings:pending(),
        idle_timeout_ms => barrel_p2p_ticktime:idle_timeout_ms(),
        accepted_secrets => length(barrel_p2p_config:get(accepted_secrets)),
        mnesia_nodes => mnesia_nodes(mnesia)
    }.

%% The module is an argument because Mnesia is not a dependency.
mnesia_nodes(Mnesia) ->
    try
        yes = Mnesia:system_info(is_running),
        Mnesia:system_info(db_nodes)
    catch
        _:_ -> []
    end.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{pending := Pending} = Facts) ->
    invalid(Facts) ++ pending(endpoint, Pending) ++ pending(application, Pending) ++ secrets(Facts) ++ mnesia(Facts).

%% The configuration became invalid after the application started.
invalid(#{invalid := []}) ->
    [];
invalid(#{invalid := Report}) ->
    [
        barrel_p2p_finding:new(
            configuration_invalid,
            error,
            barrel_p2p_text:joined(barrel_p2p_config:format_error(Report)),
            "correct these keys: their defaults are in effect, and neither the application nor the endpoint starts again with them",
            #{keys => [Key || #{key := Key} <- Report]}
        )
    ].

pending(Needs, Pending) ->
    case [Setting || #{needs := N} = Setting <- Pending, N =:= Needs] of
        [] ->
            [];
        Settings ->
            Keys = lists:join(", ", [atom_to_list(Key) || #{key := Key} <- Settings]),
            [
                barrel_p2p_finding:new(
                    settings_not_in_effect,
                    warning,
                    ["configured, and not in effect: ", Keys],
                    remedy(Needs),
                    #{settings => [maps:without([needs], Setting) || Setting <- Settings]}
                )
            ]
    end.

remedy(endpoint) ->
    "start the node with them, or call barrel_p2p_endpoint:renew() on it, which ends every connection once";
remedy(application) ->
    "call application:stop(barrel_p2p), then application:start(barrel_p2p); or start the node again".

secrets(#{accepted_secrets := 0}) ->
    [];
secrets(#{accepted_secrets := Count}) ->
    [
        barrel_p2p_finding:new(
            secrets_accepted,
            notice,
            io_lib:format("the secret is being changed: besides this node's own, ~b more are accepted", [Count]),
            "when all nodes use the new secret, remove accepted_secrets from the configuration of each",
            #{accepted_secrets => Count}
        )
    ].

mnesia(#{mnesia_nodes := [_, _ | _] = Nodes, idle_timeout_ms := Ms}) when Ms < ?MNESIA_IDLE_MS ->
    [
        barrel_p2p_finding:new(
            mnesia_idle_timeout,
            notice,
            io_lib:format("a node that pauses for ~b ms loses its connections, and its Mnesia tables then diverge", [Ms]),
            io_lib:format(
                "on all nodes set the kernel's net_ticktime and no idle_timeout_ms, or {idle_timeout_ms, ~b}; then start them again",
                [?MNESIA_IDLE_MS]
            ),
            #{idle_timeout_ms => Ms, nodes => Nodes}
        )
    ];
mnesia(_) ->
    [].
