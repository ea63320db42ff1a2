%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Settings that are read once: when the endpoint opens, and when the application starts.
%%%
%%% On our own carrier the endpoint opens while the VM boots, before `iex -S mix', `config/runtime.exs' or
%%% `rebar3 shell --config' have set anything. So `barrel_p2p_endpoint' keeps the settings that an endpoint was opened
%%% with ({@link read/1}), and the application compares them with the configuration when it starts ({@link apply/0}).
%%% What cannot be applied then, or is changed later, is {@link pending/0}.
%%%
%%% Not a process. `read' and `options' work in early boot.
-module(barrel_p2p_settings).

%% API
-export([apply/0, note_start/0, pending/0, value/1]).
%% For barrel_p2p_endpoint
-export([read/1, in_effect/2, options/1, changed/3, is_stricter/2, ends_links/3, security_keys/0, in_place_keys/0]).
-export([adapt_trust/3, is_connected/1, note_gossip/0, trust_mode/0, bind_ip/0]).
%% Internal, exported for tests
-export([ports/3]).

-export_type([settings/0, pending/0]).

%% Keys of the configuration. `auth_trust_mode' is the mode that follows from all three keys of trust, `listen_port' the
%% ports to try. `cookie_admits' says whether the cookie proves that a peer belongs to the cluster.
-type settings() :: #{barrel_p2p_config:key() => term()}.
-type pending() :: #{
    key := barrel_p2p_config:key(),
    in_effect := term(),
    configured := term(),
    %% what reads it again
    needs := endpoint | application
}.

-define(DEFAULT_PORT, 9100).
%% A wider range is a mistake, and each port costs a system call.
-define(MAX_PORTS, 1024).
-define(STARTED, {?MODULE, started}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Applies the configuration of now to an endpoint that is open, see {@link barrel_p2p_endpoint:adapt/0}.
%% The error is a setting of security that cannot be applied.
-spec apply() -> ok | {error, term()}.
apply() ->
    ok = apply_log_level(),
    barrel_p2p_endpoint:adapt().

%% The process that logs has read it when the VM booted.
apply_log_level() ->
    _ = barrel_p2p_config:configured(log_level) andalso barrel_p2p_log:set_level(barrel_p2p_config:get(log_level)),
    ok.

%% @doc Notes the values that the parts of the application read when they start. They read them again when
%% the endpoint opens again.
-spec note_start() -> ok.
note_start() ->
    persistent_term:put(?STARTED, configured(start_keys())).

%% @doc The gossip reads its keys again with each endpoint.
-spec note_gossip() -> ok.
note_gossip() ->
    case persistent_term:get(?STARTED, undefined) of
        undefined -> ok;
        Started -> persistent_term:put(?STARTED, maps:merge(Started, configured(gossip_keys())))
    end.

%% @doc The value of a key that an endpoint is opened with: of the open one, else as configured.
-spec value(barrel_p2p_config:key()) -> term().
value(Key) ->
    case barrel_p2p_endpoint:opened_with() of
        {ok, #{settings := #{Key := Value}}} -> Value;
        {error, closed} -> barrel_p2p_config:get(Key)
    end.

%% @doc Settings whose configured value is not in effect.
-spec pending() -> [pending()].
pending() ->
    of_endpoint(barrel_p2p_endpoint:opened_with()) ++ of_start(persistent_term:get(?STARTED, #{})).

of_endpoint({error, closed}) ->
    [];
of_endpoint({ok, #{spec := Spec, port := Port} = Open}) ->
    Wanted = read(Spec),
    Settings = in_effect(Open, Wanted),
    [
        #{key => Key, in_effect => value_in_effect(Key, Settings, Port), configured => configured_value(Key, Wanted), needs => endpoint}
     || Key <- changed(Settings, Wanted, Port)
    ].

value_in_effect(listen_port, _Settings, Port) -> Port;
value_in_effect(Key, Settings, _Port) -> maps:get(Key, Settings).

configured_value(listen_port, _Wanted) -> barrel_p2p_config:get(listen_port);
configured_value(Key, Wanted) -> maps:get(Key, Wanted).

of_start(Started) ->
    Configured = configured(maps:keys(Started)),
    [
        #{key => Key, in_effect => Value, configured => maps:get(Key, Configured), needs => read_by(Key)}
     || {Key, Value} <- lists:sort(maps:to_list(Started)),
        maps:get(Key, Configured) =/= Value
    ].

%%%===================================================================
%%% The application
%%%===================================================================

%% Keys that are read when the application starts.
start_keys() ->
    gossip_keys() ++ [replicated_maps, metrics_port, metrics_ip, admin_socket].

%% The gossip starts with the application, and anew with each endpoint.
gossip_keys() ->
    [
        contact_nodes,
        contact_retry_ms,
        active_size,
        passive_size,
        small_cluster_size,
        arwl,
        prwl,
        shuffle_length,
        shuffle_period,
        probe_period_ms,
        suspect_timeout_ms,
        drain_timeout_ms,
        departed_ttl_ms,
        max_members,
        barrel_p2p_map_data_dir
    ].

read_by(Key) ->
    case lists:member(Key, gossip_keys()) of
        true -> endpoint;
        false -> application
    end.

configured(Keys) ->
    maps:from_list([{Key, barrel_p2p_config:get(Key)} || Key <- Keys]).

%%%===================================================================
%%% The endpoint
%%%===================================================================

%% @doc The configured settings for an endpoint. Directories of a client are `undefined' when it leaves nothing on the
%% disk.
-spec read(barrel_p2p_endpoint:spec()) -> settings().
read(Spec) ->
    Get = fun barrel_p2p_config:get/1,
    maps:merge(by_mode(Spec), #{
        auth_trust_mode => trust_mode(),
        cookie_admits => Get(cluster_secret) =:= undefined orelse lists:member(cookie, Get(accepted_secrets)),
        listen_ip => bind_ip(),
        discovery_dir => Get(discovery_dir),
        max_pins => Get(max_pins),
        auth_handshake_timeout => Get(auth_handshake_timeout),
        keep_alive_ms => Get(keep_alive_ms),
        idle_timeout_ms => Get(idle_timeout_ms),
        icmp_hints => Get(icmp_hints),
        migration_enabled => Get(migration_enabled),
        path_watchdog_ms => Get(path_watchdog_ms),
        native_threads => Get(native_threads),
        send_window => Get(send_window),
        receive_window => Get(receive_window),
        pull_budget => Get(pull_budget),
        max_datagram => Get(max_datagram),
        congestion_control => Get(congestion_control)
    }).

%% A client comes and goes: it leaves nothing on the disk unless a directory is configured.
by_mode(#{mode := client}) ->
    KeyDir =
        case barrel_p2p_config:configured(auth_key_dir) of
            true -> barrel_p2p_config:get(auth_key_dir);
            false -> undefined
        end,
    #{auth_key_dir => KeyDir, quic_cert_dir => undefined, listen_port => [0]};
by_mode(#{mode := member} = Spec) ->
    Node = barrel_p2p_endpoint:node_name(Spec),
    #{
        auth_key_dir => barrel_p2p_config:get(auth_key_dir, Node),
        quic_cert_dir => barrel_p2p_config:get(quic_cert_dir, Node),
        listen_port => ports(barrel_p2p_config:get(listen_port), kernel(inet_dist_listen_min), kernel(inet_dist_listen_max))
    }.

%% @doc The settings of an open endpoint. An operator may have changed the mode of trust since it opened.
-spec in_effect(barrel_p2p_endpoint:open(), Wanted :: settings()) -> settings().
in_effect(#{settings := #{auth_trust_mode := Opened} = Settings, trust := Trust}, #{auth_trust_mode := Wanted}) ->
    %% Rust has one name for both kinds of strict
    Modes = [Mode || Mode <- [Opened, Wanted], name_of_mode(Mode) =:= barrel_p2p_nif:trust_mode(Trust)],
    Settings#{auth_trust_mode := hd(Modes ++ [barrel_p2p_nif:trust_mode(Trust)])}.

name_of_mode(strict_vouched) -> strict;
name_of_mode(Mode) -> Mode.

%% @doc The same under the names that Rust has for them.
-spec options(settings()) -> map().
options(Settings) ->
    maps:from_list([
        {Option, maps:get(Key, Settings)}
     || {Option, Key} <- [
            {key_dir, auth_key_dir},
            {cert_dir, quic_cert_dir},
            {ip, listen_ip},
            {ports, listen_port},
            {handshake_timeout_ms, auth_handshake_timeout},
            {keep_alive_ms, keep_alive_ms},
            {idle_timeout_ms, idle_timeout_ms},
            {icmp_hints, icmp_hints},
            {migration, migration_enabled},
            {path_watchdog_ms, path_watchdog_ms},
            {threads, native_threads},
            {send_window, send_window},
            {receive_window, receive_window},
            {pull_budget, pull_budget},
            {max_datagram, max_datagram},
            {congestion, congestion_control}
        ]
    ]).

%% @doc Keys whose value in effect is not the wanted one, for an endpoint with this port.
-spec changed(InEffect :: settings(), Wanted :: settings(), inet:port_number()) -> [barrel_p2p_config:key()].
changed(InEffect, Wanted, Port) ->
    [Key || {Key, Value} <- lists:sort(maps:to_list(Wanted)), not holds(Key, Value, InEffect, Port)].

%% The port serves as long as it could have been chosen.
holds(listen_port, Ports, _InEffect, Port) -> lists:member(Port, Ports) orelse lists:member(0, Ports);
%% it is asked for each handshake
holds(cookie_admits, _Value, _InEffect, _Port) -> true;
holds(Key, Value, InEffect, _Port) -> maps:get(Key, InEffect) =:= Value.

%% @doc Whether peers that were accepted under the first settings may be refused under the second ones.
-spec is_stricter(InEffect :: settings(), Wanted :: settings()) -> boolean().
is_stricter(
    #{auth_trust_mode := Mode, auth_key_dir := Dir, cookie_admits := Admits},
    #{auth_trust_mode := WantedMode, auth_key_dir := WantedDir, cookie_admits := WantedAdmits}
) ->
    strictness(WantedMode) > strictness(Mode) orelse Dir =/= WantedDir orelse has_new_secret(Admits, WantedAdmits).

%% The peers of the links that are there have proven the cookie alone.
has_new_secret(Admits, WantedAdmits) -> Admits andalso not WantedAdmits.

strictness(off) -> 0;
strictness(tofu) -> 1;
strictness(strict_vouched) -> 2;
strictness(strict) -> 3.

%% @doc Changes the mode of trust. Where trust becomes stricter, keys that were pinned since the boot are forgotten, and
%% links to nodes whose key is not trusted any more are closed.
-spec adapt_trust(barrel_p2p_endpoint:open(), InEffect :: settings(), Wanted :: settings()) -> ok | {error, term()}.
adapt_trust(#{handle := Handle, trust := Trust}, InEffect, #{auth_trust_mode := Mode} = Wanted) ->
    %% first, so that no pin is added after the others are forgotten
    ok = barrel_p2p_nif:trust_set_mode(Trust, Mode),
    case is_stricter(InEffect, Wanted) of
        true ->
            case forget_first_contacts(Trust) of
                ok ->
                    _ = barrel_p2p_nif:node_distrust(Handle, undefined),
                    ok;
                {error, Reason} ->
                    {error, {trust_store, Reason}}
            end;
        false ->
            ok
    end.

forget_first_contacts(Trust) ->
    Uptime = erlang:monotonic_time() - erlang:system_info(start_time),
    Booted = erlang:system_time(second) - erlang:convert_time_unit(Uptime, native, second) - 1,
    case barrel_p2p_nif:trust_list(Trust) of
        {ok, Trusted} ->
            %% an operator may have placed a key since the boot
            New = [Name || #{client := false, origin := tofu, added_at := At, name := Name} <- Trusted, At >= Booted],
            _ = New =:= [] orelse
                barrel_p2p_log:report(notice, "keys are forgotten that were pinned since the boot", #{
                    peers => New, reason => <<"auth_trust_mode, auth_key_dir or cluster_secret was configured after the boot">>
                }),
            first_error([barrel_p2p_nif:trust_delete(Trust, Name) || Name <- New]);
        {error, _} = Error ->
            Error
    end.

first_error(Answers) ->
    case [Error || {error, _} = Error <- Answers] of
        [] -> ok;
        [Error | _] -> Error
    end.

%% @doc Whether other nodes use the endpoint. Those whose links are being closed do not count.
-spec is_connected(barrel_p2p_endpoint:open()) -> boolean().
is_connected(#{handle := Handle, trust := Trust, spec := Spec}) ->
    maps:get(dist, Spec, true) andalso nodes(connected) =/= [] andalso
        lists:any(
            fun(#{name := Name, key := Key, client := IsClient}) ->
                IsClient orelse barrel_p2p_nif:trust_check(Trust, Name, Key)
            end,
            barrel_p2p_nif:node_links(Handle)
        ).

%% @doc Whether the links that are there have to end, because of the keys that changed or because their peers may have
%% proven the cookie alone.
-spec ends_links(Changed :: [barrel_p2p_config:key()], InEffect :: settings(), Wanted :: settings()) -> boolean().
ends_links(Changed, #{cookie_admits := Admits}, #{cookie_admits := WantedAdmits}) ->
    has_new_secret(Admits, WantedAdmits) orelse lists:any(fun(Key) -> lists:member(Key, [auth_key_dir, listen_ip]) end, Changed).

%% @doc The keys without which a node must not run: who it is, whom it trusts, and on which networks it can be reached.
-spec security_keys() -> [barrel_p2p_config:key()].
security_keys() ->
    [auth_key_dir, auth_trust_mode, listen_ip].

%% @doc The keys that an open endpoint takes over.
-spec in_place_keys() -> [barrel_p2p_config:key()].
in_place_keys() ->
    [auth_trust_mode, discovery_dir].

%% @doc The mode of trust that is configured.
-spec trust_mode() -> barrel_p2p_nif:trust_mode().
trust_mode() ->
    Get = fun barrel_p2p_config:get/1,
    case {Get(auth_enabled), Get(auth_trust_mode)} of
        {false, _} -> off;
        {true, tofu} -> tofu;
        {true, strict} ->
            case Get(strict_follows_rotation) of
                true -> strict_vouched;
                false -> strict
            end
    end.

%% @doc The address that an endpoint is bound to.
-spec bind_ip() -> any | inet:ip_address().
bind_ip() ->
    case {barrel_p2p_config:configured(listen_ip), application:get_env(kernel, inet_dist_use_interface)} of
        {false, {ok, Ip}} when is_tuple(Ip) -> Ip;
        _ -> barrel_p2p_config:get(listen_ip)
    end.

%% @private The ports to try, in order: a configured number alone; else the range of the
%% kernel parameters, if any; else the well-known one and then any.
-spec ports(auto | inet:port_number(), Min :: term(), Max :: term()) -> [inet:port_number(), ...].
ports(Port, _Min, _Max) when is_integer(Port) ->
    [Port];
ports(auto, Min, Max) when is_integer(Min), is_integer(Max), Min =< Max, Min >= 0, Max =< 65535 ->
    lists:sublist(lists:seq(Min, Max), ?MAX_PORTS);
ports(auto, Min, undefined) when is_integer(Min), Min >= 0, Min =< 65535 ->
    [Min];
ports(auto, _Min, _Max) ->
    [?DEFAULT_PORT, 0].

kernel(Key) ->
    application:get_env(kernel, Key, undefined).
