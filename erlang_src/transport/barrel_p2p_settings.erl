%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Settings that are read once: when the endpoint opens, and when the gossip node or the application starts.
%%%
%%% The table of {@link barrel_p2p_config} says which keys these are. {@link options/1} and {@link gossip_options/1} turn
%%% them into the options for Rust.
%%%
%%% With this carrier the endpoint opens while the VM boots, before `iex -S mix', `config/runtime.exs' or
%%% `rebar3 shell --config' have set anything. So `barrel_p2p_endpoint' keeps the settings that it opened the endpoint
%%% with ({@link read/1}), and the application compares them with the configuration when it starts ({@link apply/0}).
%%% {@link pending/0} lists the settings that could not be applied or were changed later.
%%%
%%% The functions run in the calling process. {@link read/1} and {@link options/1} work in early boot.
-module(barrel_p2p_settings).

%% API
-export([apply/0, record_start_values/0, pending/0, value/1, longest_dial_ms/0, ports/0]).
%% Internal
-export([read/1, in_effect/1, options/1, changed/3, is_stricter/2, must_close_links/3, security_keys/0, in_place_keys/0]).
-export([open_trust/1, set_trust_mode/2, apply_trust/3, is_connected/1, gossip_options/1, record_gossip_values/0, trust_mode/0, bind_ip/0]).
%% Internal, exported for tests
-export([ports/3]).

-export_type([settings/0, pending/0]).

%% Values by configuration key. `auth_trust_mode' is the result of {@link trust_mode/0}, and `listen_port' the list of
%% ports to try. `token' is only a digest. The additional key `cookie_admits' says whether the cookie is an accepted secret, and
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
%% With one or two neighbours each, nodes form pairs or rings, and the cluster partitions repeatedly.
-define(MIN_ACTIVE_SIZE, 3).
-define(STARTED, {?MODULE, started}).
%% The mode that was last given to Rust, which reports `strict_vouched' as `strict'.
%% The largest `net_setuptime' that OTP accepts.
-define(LONGEST_DIAL_MS, 120000).
-define(TRUST_MODE, {?MODULE, trust_mode}).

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
    persistent_term:put(?STARTED, snapshot(barrel_p2p_config:keys(gossip) ++ barrel_p2p_config:keys(application))).

%% @doc Updates the recorded values of the keys that the gossip node reads again each time the endpoint opens.
-spec record_gossip_values() -> ok.
record_gossip_values() ->
    case persistent_term:get(?STARTED, undefined) of
        undefined -> ok;
        Started -> persistent_term:put(?STARTED, maps:merge(Started, snapshot(barrel_p2p_config:keys(gossip))))
    end.

%% @doc Returns the value that the open endpoint uses for a key, or the configured value if none is open.
-spec value(barrel_p2p_config:key()) -> term().
value(Key) ->
    case barrel_p2p_endpoint:opened_with() of
        {ok, #{settings := #{Key := Value}}} -> Value;
        {error, closed} -> barrel_p2p_config:get(Key)
    end.

%% @doc The time limit of a dial whose peer keeps answering. A timeout that the user has set is final.
-spec longest_dial_ms() -> pos_integer().
longest_dial_ms() ->
    longest_dial_ms(#{auth_handshake_timeout => value(auth_handshake_timeout)}).

longest_dial_ms(#{auth_handshake_timeout := Ms}) ->
    case barrel_p2p_config:configured(auth_handshake_timeout) of
        true -> Ms;
        false -> ?LONGEST_DIAL_MS
    end.

%% @doc Settings whose configured value is not in effect.
-spec pending() -> [pending()].
pending() ->
    Pending = pending_for_endpoint(barrel_p2p_endpoint:opened_with()) ++ pending_for_application(persistent_term:get(?STARTED, #{})),
    %% Both the endpoint and the gossip node read some keys.
    lists:uniq(fun(#{key := Key}) -> Key end, Pending).

pending_for_endpoint({error, closed}) ->
    [];
pending_for_endpoint({ok, #{spec := Spec, port := Port} = Open}) ->
    Wanted = read(Spec),
    Settings = in_effect(Open),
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
    [
        #{key => Key, in_effect => InEffect, configured => Configured, needs => needs(Key)}
     || {Key, {Configured, _} = Current} <- lists:sort(maps:to_list(snapshot(maps:keys(Started)))),
        {InEffect, _} = Recorded <- [maps:get(Key, Started)],
        Current =/= Recorded,
        not was_applied(Key, Configured)
    ].

%% barrel_p2p:set_log_level/1 puts a level into effect.
was_applied(log_level, Level) -> logger:get_module_level(barrel_p2p_log) =:= [{barrel_p2p_log, Level}];
was_applied(_Key, _Value) -> false.

needs(Key) ->
    case lists:member(Key, barrel_p2p_config:keys(gossip)) of
        true -> endpoint;
        false -> application
    end.

snapshot(Keys) ->
    maps:map(fun(Key, Value) -> {Value, is_fixed(Key)} end, values(Keys)).

%% Setting one of these keys has an effect even if the value is the default: it no longer adapts.
is_fixed(Key) ->
    Adaptive = [active_size, shuffle_period, probe_period_ms],
    lists:member(Key, Adaptive) andalso barrel_p2p_config:configured(Key).

values(Keys) ->
    maps:from_list([{Key, barrel_p2p_config:get(Key)} || Key <- Keys]).

with_rust_names(Values) ->
    Names = barrel_p2p_config:column(rust),
    maps:from_list([{maps:get(Key, Names), Value} || {Key, Value} <- maps:to_list(Values), is_map_key(Key, Names)]).

%%%===================================================================
%%% The gossip node
%%%===================================================================

%% @doc Returns the configured options of {@link barrel_p2p_nif:gossip_start/2}, and records them for {@link pending/0}.
%% The caller replaces `contacts' with the names of the nodes among them.
-spec gossip_options(member | standalone) -> map().
gossip_options(Kind) ->
    ok = record_gossip_values(),
    Configured = values(barrel_p2p_config:keys(gossip)),
    Values = maps:map(fun(Key, Value) -> gossip_value(Key, Value, Kind) end, Configured),
    Options = with_rust_names(maps:remove(auth_handshake_timeout, Values)),
    Options#{longest_dial_ms => longest_dial_ms(Values)}.

gossip_value(active_size, Size, _Kind) -> if_configured(active_size, max(?MIN_ACTIVE_SIZE, Size));
gossip_value(shuffle_period, Ms, _Kind) -> if_configured(shuffle_period, Ms);
gossip_value(probe_period_ms, Ms, _Kind) -> if_configured(probe_period_ms, Ms);
gossip_value(barrel_p2p_map_data_dir, _Dir, standalone) -> barrel_p2p_config:standalone_map_dir();
gossip_value(_Key, Value, _Kind) -> Value.

if_configured(Key, Value) ->
    case barrel_p2p_config:configured(Key) of
        true -> Value;
        false -> undefined
    end.

%%%===================================================================
%%% The endpoint
%%%===================================================================

%% @doc Returns the configured settings for an endpoint. A directory is `undefined' if a client keeps its files in memory.
-spec read(barrel_p2p_endpoint:spec()) -> settings().
read(Spec) ->
    Get = fun barrel_p2p_config:get/1,
    Computed = (by_mode(Spec))#{
        auth_trust_mode => trust_mode(),
        token => token_digest(Get(token)),
        cookie_admits => Get(cluster_secret) =:= undefined orelse lists:member(cookie, Get(accepted_secrets))
    },
    Plain = barrel_p2p_config:keys(endpoint) -- (maps:keys(Computed) ++ maps:keys(barrel_p2p_config:column(part_of))),
    maps:merge(values(Plain), Computed).

%% Settings are shown to operators, and only need to tell a change.
token_digest(undefined) -> undefined;
token_digest(Token) -> {digest, erlang:phash2(erlang:md5(Token), 1 bsl 32)}.

%% A client is short-lived, so it writes no files unless a directory is configured.
by_mode(#{mode := client}) ->
    KeyDir =
        case barrel_p2p_config:configured(auth_key_dir) of
            true -> barrel_p2p_config:get(auth_key_dir);
            false -> undefined
        end,
    #{
        node_dir => undefined,
        auth_key_dir => KeyDir,
        quic_cert_dir => undefined,
        listen_port => [0],
        listen_ip => bind_ip(client),
        bind_to_device => undefined
    };
by_mode(#{mode := member} = Spec) ->
    Node = barrel_p2p_endpoint:node_name(Spec),
    #{
        node_dir => barrel_p2p_config:node_dir(Node),
        auth_key_dir => barrel_p2p_config:get(auth_key_dir, Node),
        quic_cert_dir => barrel_p2p_config:get(quic_cert_dir, Node),
        listen_ip => bind_ip(member),
        bind_to_device => barrel_p2p_listen_options:device(),
        listen_port => ports()
    }.

%% @doc Returns the ports that a member tries in turn. 0 is any free one.
-spec ports() -> [inet:port_number(), ...].
ports() ->
    Min = kernel_env(inet_dist_listen_min),
    Max = kernel_env(inet_dist_listen_max),
    ports(barrel_p2p_config:get(listen_port), Min, Max).

%% @doc Returns the settings of an open endpoint with its current trust mode, which an operator may have changed.
-spec in_effect(barrel_p2p_endpoint:open()) -> settings().
in_effect(#{settings := Settings, trust := Trust}) ->
    case {barrel_p2p_nif:trust_mode(Trust), persistent_term:get(?TRUST_MODE, undefined)} of
        {strict, strict_vouched} -> Settings#{auth_trust_mode := strict_vouched};
        {Mode, _} -> Settings#{auth_trust_mode := Mode}
    end.

%% @doc Opens the trust store for an endpoint. If tokens are required it is empty and in memory, so no pin is used.
-spec open_trust(settings()) -> {ok, barrel_p2p_nif:trust()} | {error, term()}.
open_trust(#{auth_key_dir := Dir, auth_trust_mode := Mode, max_pins := MaxPins}) ->
    ok = persistent_term:put(?TRUST_MODE, Mode),
    case barrel_p2p_token:is_required() of
        true -> barrel_p2p_nif:trust_open(undefined, Mode, MaxPins);
        false -> barrel_p2p_nif:trust_open(Dir, Mode, MaxPins)
    end.

%% @doc Sets the mode of the trust store of the open endpoint.
-spec set_trust_mode(barrel_p2p_nif:trust(), barrel_p2p_nif:trust_mode()) -> ok.
set_trust_mode(Trust, Mode) ->
    ok = persistent_term:put(?TRUST_MODE, Mode),
    barrel_p2p_nif:trust_set_mode(Trust, Mode).

%% @doc Converts settings to options of {@link barrel_p2p_nif:node_open/1}.
-spec options(settings()) -> map().
options(#{bind_to_device := Device} = Settings) ->
    Options = with_rust_names(maps:map(fun endpoint_value/2, Settings)),
    Options#{
        device => Device,
        keep_alive_fixed => barrel_p2p_config:configured(keep_alive_ms),
        longest_dial_ms => longest_dial_ms(Settings),
        longest_hang_ms => longest_hang_ms(Settings)
    }.

%% A dial must not give up a stuck VM before the set-up of a channel does.
longest_hang_ms(#{auth_handshake_timeout := Ms}) ->
    case application:get_env(kernel, net_setuptime) of
        {ok, Seconds} when is_number(Seconds) -> max(Ms, round(1000 * Seconds));
        _ -> Ms
    end.

endpoint_value(relay_rate, infinity) -> undefined;
endpoint_value(via, {tcp, {Host, Port}}) -> {unicode:characters_to_binary(barrel_p2p_host:text(Host)), Port};
endpoint_value(_Key, Value) -> Value.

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
    ok = set_trust_mode(Trust, Mode),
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
            barrel_p2p_nif:node_links(Handle) ++ barrel_p2p_nif:node_last_links(Handle)
        ).

%% @doc Returns whether existing links must close: the identity or bound address has changed, or their peers may have
%% proven only a cookie that is no longer accepted.
-spec must_close_links(Changed :: [barrel_p2p_config:key()], InEffect :: settings(), Wanted :: settings()) -> boolean().
must_close_links(Changed, #{cookie_admits := Admits}, #{cookie_admits := WantedAdmits}) ->
    revokes_cookie(Admits, WantedAdmits) orelse Changed -- reopening_keys() =/= Changed.

%% @doc Returns the keys that must be in effect for a node to run: its identity, its trust mode and its bound address.
-spec security_keys() -> [barrel_p2p_config:key()].
security_keys() ->
    [auth_trust_mode | reopening_keys()].

reopening_keys() ->
    [bind_to_device | late_keys(reopen)].

%% @doc Returns the keys that can change without reopening the endpoint.
-spec in_place_keys() -> [barrel_p2p_config:key()].
in_place_keys() ->
    late_keys(in_place).

late_keys(How) ->
    [Key || {Key, Late} <- maps:to_list(barrel_p2p_config:column(late)), Late =:= How].

%% @doc Returns the trust mode that results from `auth_enabled', `auth_trust_mode' and `strict_follows_rotation'. It is
%% `off' if tokens are required.
-spec trust_mode() -> barrel_p2p_nif:trust_mode().
trust_mode() ->
    Get = fun barrel_p2p_config:get/1,
    case {Get(auth_enabled) andalso not barrel_p2p_token:is_required(), Get(auth_trust_mode)} of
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
