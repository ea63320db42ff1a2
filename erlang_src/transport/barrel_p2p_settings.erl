%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Settings that are read once: when the endpoint opens, and when the application starts.
%%%
%%% With this carrier the endpoint opens while the VM boots, before `iex -S mix', `config/runtime.exs' or
%%% `rebar3 shell --config' have set anything. So `barrel_p2p_endpoint' keeps the settings that it opened the endpoint
%%% with ({@link read/1}), and the application compares them with the configuration when it starts ({@link apply/0}).
%%% {@link pending/0} lists the settings that could not be applied or were changed later.
%%%
%%% The functions run in the calling process. {@link read/1} and {@link options/1} work in early boot.
-module(barrel_p2p_settings).

%% API
-export([apply/0, record_start_values/0, pending/0, value/1]).
%% Internal
-export([read/1, in_effect/2, options/1, changed/3, is_stricter/2, must_close_links/3, security_keys/0, in_place_keys/0]).
-export([apply_trust/3, is_connected/1, record_gossip_values/0, trust_mode/0, bind_ip/0]).
%% Internal, exported for tests
-export([ports/3]).

-export_type([settings/0, pending/0]).

%% Values by configuration key. `auth_trust_mode' is the result of {@link trust_mode/0}, and `listen_port' the list of
%% ports to try. The additional key `cookie_admits' says whether the cookie is an accepted secret, and
%% `bind_to_device' is the option of the kernel parameter `inet_dist_listen_options'.
-type settings() :: #{barrel_p2p_config:key() => term()}.
-type pending() :: #{
    key := barrel_p2p_config:key(),
    in_effect := term(),
    configured := term(),
    %% What must be restarted to apply the value.
    needs := endpoint | application
}.

-define(DEFAULT_PORT, 9100).
%% A wider range is a mistake, and each port costs a system call.
-define(MAX_PORTS, 1024).
-define(STARTED, {?MODULE, started}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Applies the current configuration to the open endpoint, see {@link barrel_p2p_endpoint:reconfigure/0}.
-spec apply() -> ok | {error, term()}.
apply() ->
    ok = apply_log_level(),
    barrel_p2p_endpoint:reconfigure().

%% barrel_p2p_log read the level at boot, possibly before it was configured.
apply_log_level() ->
    _ = barrel_p2p_config:configured(log_level) andalso barrel_p2p_log:set_level(barrel_p2p_config:get(log_level)),
    ok.

%% @doc Records the values of the keys that the application reads at its start, for {@link pending/0}.
-spec record_start_values() -> ok.
record_start_values() ->
    persistent_term:put(?STARTED, configured(start_keys())).

%% @doc Updates the recorded values of the keys that the gossip node reads again each time the endpoint opens.
-spec record_gossip_values() -> ok.
record_gossip_values() ->
    case persistent_term:get(?STARTED, undefined) of
        undefined -> ok;
        Started -> persistent_term:put(?STARTED, maps:merge(Started, configured(gossip_keys())))
    end.

%% @doc Returns the value that the open endpoint uses for a key, or the configured value if none is open.
-spec value(barrel_p2p_config:key()) -> term().
value(Key) ->
    case barrel_p2p_endpoint:opened_with() of
        {ok, #{settings := #{Key := Value}}} -> Value;
        {error, closed} -> barrel_p2p_config:get(Key)
    end.

%% @doc Settings whose configured value is not in effect.
-spec pending() -> [pending()].
pending() ->
    pending_for_endpoint(barrel_p2p_endpoint:opened_with()) ++ pending_for_application(persistent_term:get(?STARTED, #{})).

pending_for_endpoint({error, closed}) ->
    [];
pending_for_endpoint({ok, #{spec := Spec, port := Port} = Open}) ->
    Wanted = read(Spec),
    Settings = in_effect(Open, Wanted),
    [
        #{
            key => Key,
            in_effect => value_in_effect(Key, Settings, Port),
            configured => configured_value(Key, Wanted),
            needs => endpoint
        }
     || Key <- changed(Settings, Wanted, Port)
    ].

value_in_effect(listen_port, _Settings, Port) -> Port;
value_in_effect(Key, Settings, _Port) -> maps:get(Key, Settings).

configured_value(listen_port, _Wanted) -> barrel_p2p_config:get(listen_port);
configured_value(Key, Wanted) -> maps:get(Key, Wanted).

pending_for_application(Started) ->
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
    gossip_keys() ++ [replicated_maps, ring_size, metrics_port, metrics_ip, live_page, admin_socket].

%% Keys that are read when the gossip node starts: with the application, and each time the endpoint opens.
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

%% @doc Returns the configured settings for an endpoint. A directory is `undefined' if a client keeps its files in memory.
-spec read(barrel_p2p_endpoint:spec()) -> settings().
read(Spec) ->
    Get = fun barrel_p2p_config:get/1,
    maps:merge(by_mode(Spec), #{
        auth_trust_mode => trust_mode(),
        cookie_admits => Get(cluster_secret) =:= undefined orelse lists:member(cookie, Get(accepted_secrets)),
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

%% A client is short-lived, so it writes no files unless a directory is configured.
by_mode(#{mode := client}) ->
    KeyDir =
        case barrel_p2p_config:configured(auth_key_dir) of
            true -> barrel_p2p_config:get(auth_key_dir);
            false -> undefined
        end,
    #{auth_key_dir => KeyDir, quic_cert_dir => undefined, listen_port => [0], listen_ip => bind_ip(client), bind_to_device => undefined};
by_mode(#{mode := member} = Spec) ->
    Node = barrel_p2p_endpoint:node_name(Spec),
    #{
        auth_key_dir => barrel_p2p_config:get(auth_key_dir, Node),
        quic_cert_dir => barrel_p2p_config:get(quic_cert_dir, Node),
        listen_ip => bind_ip(member),
        bind_to_device => barrel_p2p_listen_options:device(),
        listen_port =>
            ports(barrel_p2p_config:get(listen_port), kernel_env(inet_dist_listen_min), kernel_env(inet_dist_listen_max))
    }.

%% @doc Returns the settings of an open endpoint with its current trust mode, which an operator may have changed.
-spec in_effect(barrel_p2p_endpoint:open(), Wanted :: settings()) -> settings().
in_effect(#{settings := #{auth_trust_mode := Opened} = Settings, trust := Trust}, #{auth_trust_mode := Wanted}) ->
    %% Rust reports `strict_vouched' as `strict'.
    Modes = [Mode || Mode <- [Opened, Wanted], reported_mode(Mode) =:= barrel_p2p_nif:trust_mode(Trust)],
    Settings#{auth_trust_mode := hd(Modes ++ [barrel_p2p_nif:trust_mode(Trust)])}.

reported_mode(strict_vouched) -> strict;
reported_mode(Mode) -> Mode.

%% @doc Converts settings to options of {@link barrel_p2p_nif:node_open/1}.
-spec options(settings()) -> map().
options(Settings) ->
    maps:from_list([
        {Option, maps:get(Key, Settings)}
     || {Option, Key} <- [
            {key_dir, auth_key_dir},
            {cert_dir, quic_cert_dir},
            {ip, listen_ip},
            {device, bind_to_device},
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
    [Key || {Key, Value} <- lists:sort(maps:to_list(Wanted)), not is_in_effect(Key, Value, InEffect, Port)].

%% The current port is fine if the configuration could have chosen it.
is_in_effect(listen_port, Ports, _InEffect, Port) -> lists:member(Port, Ports) orelse lists:member(0, Ports);
%% Secrets are looked up for each handshake.
is_in_effect(cookie_admits, _Value, _InEffect, _Port) -> true;
is_in_effect(Key, Value, InEffect, _Port) -> maps:get(Key, InEffect) =:= Value.

%% @doc Returns whether `Wanted' may refuse peers that `InEffect' accepted.
-spec is_stricter(InEffect :: settings(), Wanted :: settings()) -> boolean().
is_stricter(
    #{auth_trust_mode := Mode, auth_key_dir := Dir, cookie_admits := Admits},
    #{auth_trust_mode := WantedMode, auth_key_dir := WantedDir, cookie_admits := WantedAdmits}
) ->
    strictness(WantedMode) > strictness(Mode) orelse Dir =/= WantedDir orelse revokes_cookie(Admits, WantedAdmits).

%% Existing peers may have proven only the cookie, which is no longer accepted.
revokes_cookie(Admits, WantedAdmits) -> Admits andalso not WantedAdmits.

strictness(off) -> 0;
strictness(tofu) -> 1;
strictness(strict_vouched) -> 2;
strictness(strict) -> 3.

%% @doc Changes the trust mode. If trust becomes stricter, deletes the keys that were pinned since the boot and closes the
%% links to nodes that are no longer trusted.
-spec apply_trust(barrel_p2p_endpoint:open(), InEffect :: settings(), Wanted :: settings()) -> ok | {error, term()}.
apply_trust(#{handle := Handle, trust := Trust}, InEffect, #{auth_trust_mode := Mode} = Wanted) ->
    %% First, so that no key is pinned after the deletion.
    ok = barrel_p2p_nif:trust_set_mode(Trust, Mode),
    case is_stricter(InEffect, Wanted) of
        true ->
            case delete_pins_since_boot(Trust) of
                ok ->
                    _ = barrel_p2p_nif:node_distrust(Handle, undefined),
                    ok;
                {error, Reason} ->
                    {error, {trust_store, Reason}}
            end;
        false ->
            ok
    end.

delete_pins_since_boot(Trust) ->
    Uptime = erlang:monotonic_time() - erlang:system_info(start_time),
    Booted = erlang:system_time(second) - erlang:convert_time_unit(Uptime, native, second) - 1,
    case barrel_p2p_nif:trust_list(Trust) of
        {ok, Trusted} ->
            %% Keys that an operator placed since the boot stay.
            New = [Name || #{client := false, origin := tofu, added_at := At, name := Name} <- Trusted, At >= Booted],
            _ = New =:= [] orelse
                barrel_p2p_log:report(notice, "keys are forgotten that were pinned since the boot", #{
                    peers => New,
                    reason => <<"auth_trust_mode, auth_key_dir or cluster_secret was configured after the boot">>
                }),
            first_error([barrel_p2p_nif:trust_delete(Trust, Name) || Name <- New]);
        {error, _} = Error ->
            Error
    end.

first_error(Results) ->
    case [Error || {error, _} = Error <- Results] of
        [] -> ok;
        [Error | _] -> Error
    end.

%% @doc Returns whether other nodes use the endpoint. Links that are closing because of a trust change do not count.
-spec is_connected(barrel_p2p_endpoint:open()) -> boolean().
is_connected(#{handle := Handle, trust := Trust, spec := Spec}) ->
    maps:get(dist, Spec, true) andalso nodes(connected) =/= [] andalso
        lists:any(
            fun(#{name := Name, key := Key, client := IsClient}) ->
                IsClient orelse barrel_p2p_nif:trust_check(Trust, Name, Key)
            end,
            barrel_p2p_nif:node_links(Handle)
        ).

%% @doc Returns whether existing links must close: the identity or bound address has changed, or their peers may have
%% proven only a cookie that is no longer accepted.
-spec must_close_links(Changed :: [barrel_p2p_config:key()], InEffect :: settings(), Wanted :: settings()) -> boolean().
must_close_links(Changed, #{cookie_admits := Admits}, #{cookie_admits := WantedAdmits}) ->
    revokes_cookie(Admits, WantedAdmits) orelse
        lists:any(fun(Key) -> lists:member(Key, [auth_key_dir, listen_ip, bind_to_device]) end, Changed).

%% @doc Returns the keys that must be in effect for a node to run: its identity, its trust mode and its bound address.
-spec security_keys() -> [barrel_p2p_config:key()].
security_keys() ->
    [auth_key_dir, auth_trust_mode, listen_ip, bind_to_device].

%% @doc Returns the keys that can change without reopening the endpoint.
-spec in_place_keys() -> [barrel_p2p_config:key()].
in_place_keys() ->
    [auth_trust_mode, discovery_dir].

%% @doc Returns the trust mode that results from `auth_enabled', `auth_trust_mode' and `strict_follows_rotation'.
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

%% @doc The address that the endpoint of a member is bound to.
-spec bind_ip() -> any | inet:ip_address().
bind_ip() ->
    bind_ip(member).

bind_ip(Mode) ->
    case barrel_p2p_config:configured(listen_ip) of
        true -> barrel_p2p_config:get(listen_ip);
        false -> barrel_p2p_listen_options:ip(Mode)
    end.

%% @private Returns the ports to try, in order: only the configured port; else the kernel's `inet_dist_listen_min' to
%% `inet_dist_listen_max', if set; else 9100 and then any port.
-spec ports(auto | inet:port_number(), Min :: term(), Max :: term()) -> [inet:port_number(), ...].
ports(Port, _Min, _Max) when is_integer(Port) ->
    [Port];
ports(auto, Min, Max) when is_integer(Min), is_integer(Max), Min =< Max, Min >= 0, Max =< 65535 ->
    lists:sublist(lists:seq(Min, Max), ?MAX_PORTS);
ports(auto, Min, undefined) when is_integer(Min), Min >= 0, Min =< 65535 ->
    [Min];
ports(auto, _Min, _Max) ->
    [?DEFAULT_PORT, 0].

kernel_env(Key) ->
    application:get_env(kernel, Key, undefined).
