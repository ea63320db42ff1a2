%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The schema of the application environment, its validation, and access to its values.
%%%
%%% Values are read from the environment on each call, so changes at run time are visible. A value that became invalid
%%% after the validation at boot is replaced by the default. The functions run in the calling process. They work in early
%%% boot, before the file server runs, because they use only `prim_file'.
%%%
%%% Elixir's `nil' means that a key is not set. For `cluster_secret' it is invalid, because the cookie would admit peers.
%%%
%%% One table describes every key, and other modules derive their lists from it ({@link keys/1}, {@link column/1}).
%%% A key with a `rust' name reaches Rust in three steps:
%%%
%%% <ol>
%%% <li>Its row says when it is read: when the `endpoint' opens, or when the `gossip' node starts.</li>
%%% <li>{@link barrel_p2p_settings} puts the value under that name into the options of `node_open/1' or
%%% `gossip_start/2'.</li>
%%% <li>`endpoint.rs' or `gossip.rs' in `native/barrel_nif/src' decodes the option.</li>
%%% </ol>
%%%
%%% Other keys stay in Erlang, or the module that reads one passes it as an argument, such as `max_pins' to
%%% `trust_open/3'.
%%%
%%% Boot flags override the environment: `-barrel_p2p_dist_port P' overrides `listen_port', and
%%% `-barrel_p2p_dist_cert_dir DIR' overrides `quic_cert_dir'. The variable `BARREL_P2P_NODE_DIR'
%%% overrides `node_dir'.
-module(barrel_p2p_config).

%% API
-export([
    load/0,
    get/1,
    get/2,
    given/1,
    configured/1,
    node_dir/1,
    standalone_map_dir/0,
    is_valid/1,
    schema/0,
    keys/1,
    column/1,
    defaults/0,
    is_contact/1,
    is_endpoint/1,
    report_ignored/2,
    format_error/1
]).
%% Internal, exported for tests
-export([validate/1]).

-export_type([key/0, config/0, problem/0, report/0, type/0, weaker/0]).

-type key() :: atom().
-type config() :: #{key() => term()}.
-type type() :: barrel_p2p_config_types:type().
%% When a key is read: at each use, when the endpoint opens, when the gossip node starts (with the application, and
%% each time the endpoint opens), or when the application starts. `doctor' reports later changes of all but `live' keys.
-type read() :: live | endpoint | gossip | application.
-type use() :: #{
    read := [read(), ...],
    %% The name of the option in Rust.
    rust => atom(),
    %% The key only modifies the value of this other key.
    part_of => key(),
    %% How the start of the application applies a changed key to the open endpoint: without reopening it, or by
    %% reopening it even while nodes are connected. By default it is reopened only if no node is connected.
    late => in_place | reopen,
    %% Marks a security setting, which barrel_p2p_safeguard keeps, and says which changes weaken it.
    weaker => weaker()
}.
%% `other' is any change, `replaced' any change of a value that was set, `added' a new element of a list, and `address'
%% a change from one address to anything but loopback.
-type weaker() :: {to | from, term()} | other | replaced | added | larger | address.
-type problem() :: #{
    key := key(),
    problem := unknown | invalid | refused | conflict,
    value => term(),
    allowed => iodata(),
    nearest => key(),
    reason => iodata()
}.
-type report() :: [problem(), ...].

-define(APP, barrel_p2p).
%% Milliseconds: a year. Longer periods are mistakes, and erlang:send_after/3 is bounded too.
-define(MAX_MS, 31536000000).
-define(MS, {integer, 1, ?MAX_MS}).
%% Bytes: quinn's variable-length integers carry more, but no node needs a window of 1 GiB.
-define(BYTES, {integer, 65536, 1073741824}).

%%%===================================================================
%%% The schema
%%%===================================================================

-spec table() -> [{key(), type(), Default :: term(), use(), Doc :: string()}].
table() ->
    [
        {mode, {or_atom, undefined, {one_of, [production, development]}}, undefined, #{read => [application]},
            "whether the node waits for its cluster, or works at once"},
        %% Network
        {listen_port, listen_port, auto, #{read => [endpoint], rust => ports},
            "UDP port; auto takes 9100 when it is free, else any; 0 is any"},
        {listen_ip, listen_ip, any, #{read => [endpoint], rust => ip, late => reopen, weaker => address},
            "address to bind; any is IPv6 and IPv4"},
        {advertise, endpoints, [], #{read => [live]}, "address and port at which others reach this node, where it cannot know them"},
        {native_threads, {integer, 1, 64}, 1, #{read => [endpoint], rust => threads}, "I/O threads of the endpoint"},
        {keep_alive_ms, ?MS, 1000, #{read => [endpoint], rust => keep_alive_ms}, "period of QUIC keep-alives"},
        {idle_timeout_ms, ?MS, 5000, #{read => [endpoint, gossip], rust => idle_timeout_ms}, "silence after which a link is dead"},
        {icmp_hints, boolean, true, #{read => [endpoint], rust => icmp_hints},
            "probe a peer immediately when ICMP reports that its port is closed"},
        {dist_controller, {one_of, [port, process]}, port, #{read => [live]}, "what moves the packets of a new distribution channel"},
        {busy_poll_us, {integer, 0, 1000}, 100, #{read => [live]}, "how long a scheduler may poll for a quick answer before it sleeps"},
        %% Memory limits. A link uses only what its path needs. For comparison, Linux lets TCP use 4 to 6 MiB.
        {send_window, ?BYTES, 8388608, #{read => [endpoint], rust => send_window}, "most bytes sent and not acknowledged, per link"},
        {receive_window, ?BYTES, 8388608, #{read => [endpoint], rust => receive_window},
            "most bytes received and not read, per stream; four times as much per link"},
        {pull_budget, ?BYTES, 4194304, #{read => [endpoint], rust => pull_budget}, "bytes a dist channel takes from the VM before it waits"},
        %% 8900 is a jumbo frame less the headers. 1200 is the minimum of QUIC.
        {max_datagram, {integer, 1200, 8900}, 8900, #{read => [endpoint], rust => max_datagram},
            "largest datagram, bytes of UDP payload; discovery finds what fits"},
        {congestion_control, {one_of, [patient, cubic, bbr]}, patient, #{read => [endpoint], rust => congestion},
            "how the sending rate of a link is found"},
        {migration_enabled, boolean, true, #{read => [endpoint], rust => migration},
            "links may move to other addresses, of this node and of peers"},
        {path_watchdog_ms, {integer, 0, ?MAX_MS}, 0, #{read => [endpoint], rust => path_watchdog_ms},
            "silence after which this end of a link is moved to another port; 0 is never"},
        {tcp_port, optional_port, undefined, #{read => [endpoint], rust => tcp_port, weaker => {from, undefined}},
            "TCP port for peers that UDP does not reach; 0 is any"},
        {relay, boolean, true, #{read => [endpoint], rust => relay, weaker => {to, true}},
            "this node forwards datagrams between members that have no direct path"},
        {relay_rate, {or_atom, infinity, {integer, 1, 1 bsl 40}}, infinity, #{read => [endpoint], rust => relay_rate},
            "most bytes per second that this node forwards"},
        {via, optional_tcp, undefined, #{read => [endpoint], rust => via}, "TCP address through which all nodes are dialled"},
        %% Membership
        {contact_nodes, contacts, [], #{read => [gossip], rust => contacts}, "nodes joined at start, and again whenever alone"},
        {contact_retry_ms, ?MS, 5000, #{read => [gossip], rust => contact_retry_ms}, "first wait between two attempts"},
        {join_connected, {one_of, [auto, true, false]}, auto, #{read => [live]},
            "nodes that are connected are joined; auto is the value of connect_all"},
        {active_size, {integer, 1, 255}, 5, #{read => [gossip], rust => active_size}, "neighbours that gossip is sent to"},
        {passive_size, {integer, 1, 65535}, 30, #{read => [gossip], rust => passive_size}, "spare neighbours"},
        {small_cluster_size, {integer, 0, 255}, 8, #{read => [gossip], rust => small_cluster_size},
            "up to this size all members are neighbours"},
        {arwl, {integer, 1, 255}, 6, #{read => [gossip], rust => arwl}, "active random walk length"},
        {prwl, {integer, 1, 255}, 3, #{read => [gossip], rust => prwl}, "passive random walk length"},
        {shuffle_length, {integer, 1, 255}, 8, #{read => [gossip], rust => shuffle_length}, "entries exchanged per shuffle"},
        {shuffle_period, ?MS, 10000, #{read => [gossip], rust => shuffle_period_ms}, "milliseconds between shuffles"},
        {probe_period_ms, ?MS, 10000, #{read => [gossip], rust => probe_period_ms}, "milliseconds between liveness probes"},
        {suspect_timeout_ms, ?MS, 3000, #{read => [gossip], rust => suspect_timeout_ms},
            "time for a suspected member to refute the suspicion"},
        {drain_timeout_ms, ?MS, 30000, #{read => [gossip], rust => drain_timeout_ms},
            "a VM that fetches no events for this long leaves the overlay"},
        {departed_ttl_ms, ?MS, 86400000, #{read => [gossip], rust => departed_ttl_ms},
            "how long a member that does not come back is remembered"},
        {max_members, {integer, 1, 1048576}, 16384, #{read => [gossip], rust => max_members}, "bound of the directory"},
        {max_names, {integer, 65536, 1073741824}, 1048576, #{read => [gossip], rust => max_names}, "bound of services and memberships"},
        {member_tags, tags, #{}, #{read => [application]}, "tags of this node, which all members can read"},
        {max_remote_atoms, {integer, 0, 1048576}, 50000, #{read => [live]}, "new atoms that peers may cause"},
        {max_clock_drift_ms, ?MS, 500, #{read => [gossip], rust => max_clock_drift_ms}, "clock difference that is accepted"},
        %% Identity
        {node_dir, optional_directory, undefined, #{read => [endpoint], late => reopen, weaker => replaced},
            "the directory of keys, certificate and maps, whatever the name of the node"},
        {data_dir, directory, <<"data">>, #{read => [endpoint], late => reopen, weaker => other},
            "parent of the default directories of keys, certificate and maps"},
        {token, optional_token, undefined, #{read => [endpoint], late => reopen, weaker => replaced},
            "admits this node and its peers, instead of the secret and pins"},
        {accept_without_token, boolean, false, #{read => [endpoint], late => reopen, weaker => {to, true}},
            "a node with a token also admits peers by the secret and pins, while a cluster moves to tokens"},
        {auth_key_file, optional_file, undefined, #{read => [endpoint], rust => key_file, late => reopen, weaker => other},
            "a key that is only read, in place of that in auth_key_dir"},
        {cluster_secret, optional_secret, undefined, #{read => [live], weaker => replaced}, "shared secret, instead of the cookie"},
        {accepted_secrets, secrets, [], #{read => [live], weaker => added},
            "secrets that peers may prove as well, while a secret is changed"},
        {auth_enabled, boolean, true, #{read => [endpoint], part_of => auth_trust_mode, weaker => {to, false}}, "pins are consulted"},
        {auth_trust_mode, {one_of, [tofu, strict]}, tofu, #{read => [endpoint], late => in_place, weaker => {to, tofu}},
            "pin on first use, or placed keys only"},
        {auth_key_dir, directory, {node_dir, "keys"}, #{read => [endpoint], rust => key_dir, late => reopen, weaker => other},
            "identity and trust store"},
        {quic_cert_dir, directory, {node_dir, "quic"}, #{read => [endpoint], rust => cert_dir}, "certificate"},
        {auth_handshake_timeout, ?MS, 10000, #{read => [endpoint, gossip], rust => handshake_timeout_ms}, "bound of one handshake"},
        {max_pins, {integer, 1, 1048576}, 16384, #{read => [endpoint], weaker => larger}, "bound of the trust store"},
        %% One week, because a peer may be down for a weekend and several more days.
        {rotation_overlap_ms, ?MS, 604800000, #{read => [live], weaker => larger}, "how long an old key vouches for the new one"},
        {strict_follows_rotation, boolean, false, #{read => [endpoint], part_of => auth_trust_mode, weaker => {to, true}},
            "under strict, a placed key may name its successor"},
        %% Discovery
        {discovery_backends, backends, [barrel_p2p_discovery_static, barrel_p2p_discovery_file, barrel_p2p_discovery_dns],
            #{read => [live]}, "where node names become addresses, in this order"},
        {discovery_dir, directory, user_dir, #{read => [endpoint], late => in_place}, "endpoint files of this machine"},
        {epmd, {one_of, [auto, true, false]}, auto, #{read => [live]},
            "this node is registered with the epmd daemon; auto: where the epmd module is OTP's"},
        %% Dist channels
        {dist_sleep_ms, {or_atom, infinity, ?MS}, 60000, #{read => [live]}, "silence after which a channel sleeps"},
        {dist_gc_sweep_period_ms, ?MS, 60000, #{read => [live]}, "milliseconds between sweeps"},
        {dist_gc_min_age_ms, {or_atom, infinity, ?MS}, 300000, #{read => [live]},
            "silence after which a dist channel may be closed"},
        %% Services
        {name_conflict, conflict_mode, oldest, #{read => [live]}, "which process keeps a via name that two nodes hold"},
        %% Placement. The partitions of a node must fit one entry of the registry.
        {min_members, {or_atom, majority, {integer, 1, 100000}}, 1, #{read => [application]},
            "members to see before any office, partition or reminder"},
        {voters, name_pattern, <<"*@*">>, #{read => [application]}, "the names of the nodes that count for a quorum"},
        {ring_size, {integer, 1, 8192}, 64, #{read => [application]}, "partitions of placement and reminders"},
        {placement, boolean, true, #{read => [application]}, "whether this node owns partitions of the default ring"},
        %% Stores
        {replicated_maps, maps, [], #{read => [application]}, "maps started at boot"},
        {barrel_p2p_map_data_dir, directory, {node_dir, "maps"}, #{read => [gossip], rust => data_dir}, "files of persistent maps"},
        {barrel_p2p_map_tombstone_ttl_ms, ?MS, 3600000, #{read => [live]}, "how long removals are remembered"},
        {replica_anti_entropy_ms, ?MS, 30000, #{read => [live]}, "milliseconds between full syncs"},
        %% Operation
        {admin_socket, boolean, true, #{read => [application], weaker => {to, true}}, "local socket for operators"},
        {metrics_port, optional_port, undefined, #{read => [application], weaker => {from, undefined}},
            "TCP port of the pages for metrics and readiness"},
        {metrics_ip, listen_ip, {127, 0, 0, 1}, #{read => [application], weaker => address}, "address of these pages"},
        {live_page, boolean, false, #{read => [application], weaker => {to, true}},
            "live page of the cluster on metrics_port, for loopback clients"},
        {log_level, {one_of, [none, error, warning, notice, info, debug]}, notice, #{read => [application]}, "least severe level logged"}
    ].

%% Keys of the published 0.1 configuration that are ignored, with the reason.
legacy() ->
    #{
        auth_timestamp_window => "the handshake is bound to the TLS session and needs no clock",
        dist_cookie => "the cookie is the VM's own: use -setcookie, or cluster_secret",
        max_fail_count => "replaced by the liveness probes",
        base_backoff_ms => "replaced by the built-in backoff",
        passive_max_age_ms => "replaced by the liveness probes",
        pending_timeout_ms => "replaced by auth_handshake_timeout",
        router_max_in_flight => "lookups are local reads, nothing is routed",
        proxy_cast_max_in_flight => "there are no service proxies",
        route_cache_sweep_period_ms => "there is no route cache",
        member_heartbeat_ms => "replaced by probe_period_ms",
        member_ttl_ms => "replaced by suspect_timeout_ms",
        member_skew_ms => "replaced by max_clock_drift_ms",
        reminder_scan_ms => "reminders are fired without a scan",
        reminder_tombstone_ttl_ms => "replaced by barrel_p2p_map_tombstone_ttl_ms",
        reminder_data_dir => "replaced by barrel_p2p_map_data_dir",
        barrel_p2p_map_scan_ms => "tombstones are dropped without a scan",
        churn_window_ms => "changes of membership are not collected before they are sent",
        passive_cleanup_period => "spare neighbours are replaced by the shuffles",
        hlc_max_drift_ms => "replaced by max_clock_drift_ms"
    }.

refused() ->
    #{
        cookie_only_nodes =>
            "it would let peers in without proof of their key; place the keys of such peers in the trust store instead"
    }.

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Validates the whole environment and returns all values. Loads the application first, so it works before the
%% application starts. Ignored keys are logged once per VM.
-spec load() -> {ok, config()} | {error, report()}.
load() ->
    _ = application:load(?APP),
    case validate(environment()) of
        {ok, Config, Warnings} ->
            lists:foreach(fun({Key, Reason}) -> report_ignored(Key, Reason) end, Warnings),
            {ok, Config};
        {error, _} = Error ->
            Error
    end.

%% @doc Returns the value of a key for this node. During the boot the node name is that of the open endpoint.
-spec get(key()) -> term().
get(Key) ->
    get(Key, current_node()).

%% @doc Returns the value of a key for `Node', whose name is part of the default directories. Directories are returned as
%% absolute paths in binaries.
-spec get(key(), node() | binary()) -> term().
get(Key, Node) ->
    {Type, Value} = typed_value(Key),
    case {Type, Value} of
        {directory, {node_dir, Leaf}} -> default_dir(Node, Leaf);
        {directory, _} -> barrel_p2p_config_dirs:absolute(Value);
        {optional_directory, <<_/binary>>} -> barrel_p2p_config_dirs:absolute(Value);
        {optional_file, <<_/binary>>} -> barrel_p2p_config_dirs:absolute(Value);
        _ -> Value
    end.

%% @doc Like {@link get/1}, but a path stays as the user has written it.
-spec given(key()) -> term().
given(Key) ->
    {_Type, Value} = typed_value(Key),
    Value.

typed_value(Key) ->
    {Key, Type, Default, _, _} = lists:keyfind(Key, 1, table()),
    case checked_value(Key, Type, Default) of
        {ok, Checked} -> {Type, Checked};
        {error, _} -> {Type, Default}
    end.

default_dir(Node, Leaf) ->
    case node_dir(Node) of
        undefined -> barrel_p2p_config_dirs:named_dir(get(data_dir, Node), Node, Leaf);
        Dir -> filename:join(Dir, Leaf)
    end.

checked_value(Key, Type, Default) ->
    case raw(Key) of
        undefined -> {ok, Default};
        {ok, Raw} -> barrel_p2p_config_types:check(Type, Raw)
    end.

%% @doc Whether a key was given a value by the user.
-spec configured(key()) -> boolean().
configured(Key) ->
    raw(Key) =/= undefined.

%% @doc Returns `node_dir' if this VM uses it under that name. The `eval', `rpc' and shells of a
%% release get the same setting as its node, and must leave the directory alone.
-spec node_dir(node() | binary()) -> binary() | undefined.
node_dir('nonode@nohost') ->
    undefined;
node_dir(Node) ->
    case configured(node_dir) andalso not barrel_p2p_vm:is_tool() of
        true -> get(node_dir, Node);
        false -> undefined
    end.

%% @doc Returns where a VM that is no member stores its maps. Such a VM is usually a test or a tool,
%% so it stores nothing by default, and never in `node_dir'.
-spec standalone_map_dir() -> binary() | undefined.
standalone_map_dir() ->
    Node = current_node(),
    case {configured(barrel_p2p_map_data_dir), configured(data_dir)} of
        {true, _} -> get(barrel_p2p_map_data_dir, Node);
        {false, true} -> barrel_p2p_config_dirs:named_dir(get(data_dir, Node), Node, "maps");
        {false, false} -> undefined
    end.

%% @doc Returns whether a key is unset or has a valid value.
-spec is_valid(key()) -> boolean().
is_valid(Key) ->
    {Key, Type, Default, _, _} = lists:keyfind(Key, 1, table()),
    element(1, checked_value(Key, Type, Default)) =:= ok.

%% @doc Returns the name, type, default and description of every key.
-spec schema() -> [{key(), type(), Default :: term(), Doc :: string()}].
schema() ->
    [{Key, Type, Default, Doc} || {Key, Type, Default, _, Doc} <- table()].

%% @doc Returns the keys that are read at this time.
-spec keys(read()) -> [key()].
keys(When) ->
    [Key || {Key, _, _, #{read := Read}, _} <- table(), lists:member(When, Read)].

%% @doc Returns the keys that have a property, with its value.
-spec column(rust | part_of | late | weaker) -> #{key() => term()}.
column(Property) ->
    maps:from_list([{Key, Value} || {Key, _, _, #{Property := Value}, _} <- table()]).

%% @doc Every key with its default, as the application's environment would hold it.
-spec defaults() -> config().
defaults() ->
    maps:from_list([{Key, Default} || {Key, _, Default, _} <- schema()]).

%% @doc Returns whether `Contact' has the form of a contact.
-spec is_contact(term()) -> boolean().
is_contact(Contact) ->
    barrel_p2p_config_types:is_contact(Contact).

%% @doc Whether this is a host and a port.
-spec is_endpoint(term()) -> boolean().
is_endpoint(Endpoint) ->
    barrel_p2p_config_types:is_endpoint(Endpoint).

%% @doc Formats a validation report, one line per problem.
-spec format_error(report()) -> iodata().
format_error(Report) ->
    [
        "invalid configuration of barrel_p2p:\n"
        | [["  ", format_problem(P), "\n"] || P <- Report]
    ].

%%%===================================================================
%%% Validation
%%%===================================================================

%% @private Validates a list of keys and values, without side effects.
-spec validate([{key(), term()}]) ->
    {ok, config(), [{key(), Reason :: iodata()}]} | {error, report()}.
validate(Env) ->
    Start = {defaults(), [], []},
    {Config, Warnings, Problems} = lists:foldl(fun validate_one/2, Start, Env),
    case lists:reverse(Problems) ++ conflicts(Config) of
        [] -> {ok, Config, lists:reverse(Warnings)};
        Report -> {error, Report}
    end.

validate_one({Key, Value}, {Config, Warnings, Problems} = Validated) ->
    case lists:keyfind(Key, 1, table()) of
        {Key, _, _, _, _} when Value =:= nil, Key =/= cluster_secret ->
            Validated;
        {Key, Type, _, _, _} ->
            case barrel_p2p_config_types:check(Type, Value) of
                {ok, Checked} ->
                    {Config#{Key := Checked}, Warnings, Problems};
                {error, Allowed} ->
                    Problem = #{
                        key => Key,
                        problem => invalid,
                        value => redact(Type, Value),
                        allowed => Allowed
                    },
                    {Config, Warnings, [Problem | Problems]}
            end;
        false ->
            validate_unlisted(Key, Value, {Config, Warnings, Problems})
    end.

%% The value is never reported, because it may be a secret under a misspelt key.
validate_unlisted(cookie_only_nodes, None, {Config, Warnings, Problems}) when None =:= []; None =:= nil ->
    {Config, [{cookie_only_nodes, "every node proves its key"} | Warnings], Problems};
%% barrel_p2p_discovery_static reads the nodes in this key.
validate_unlisted(quic, Value, Validated) when is_list(Value) ->
    Validated;
validate_unlisted(Key, _Value, {Config, Warnings, Problems}) ->
    case {legacy(), refused()} of
        {#{Key := Reason}, _} ->
            {Config, [{Key, Reason} | Warnings], Problems};
        {_, #{Key := Reason}} ->
            Problem = #{key => Key, problem => refused, reason => Reason},
            {Config, Warnings, [Problem | Problems]};
        {_, _} ->
            Problem = #{
                key => Key,
                problem => unknown,
                nearest => barrel_p2p_spelling:nearest(Key, [K || {K, _, _, _} <- schema()])
            },
            {Config, Warnings, [Problem | Problems]}
    end.

%% Finds values that are valid separately but not together.
conflicts(Config) ->
    [
        #{key => Key, problem => conflict, value => maps:get(Key, Config), reason => Reason}
     || Check <- [fun strict_without_pins/1, fun path_watchdog/1],
        {Key, Reason} <- Check(Config)
    ].

strict_without_pins(#{auth_enabled := false, auth_trust_mode := strict}) ->
    [{auth_enabled, "auth_trust_mode is strict, which consults the placed keys that auth_enabled false ignores"}];
strict_without_pins(_) ->
    [].

path_watchdog(#{path_watchdog_ms := 0}) ->
    [];
path_watchdog(#{migration_enabled := false}) ->
    [{path_watchdog_ms, "migration_enabled is false, so no link may move"}];
path_watchdog(#{path_watchdog_ms := Watchdog, keep_alive_ms := KeepAlive, idle_timeout_ms := Idle}) when
    Watchdog < 2 * KeepAlive; 2 * Watchdog > Idle
->
    Text = io_lib:format(
        "it must be at least twice keep_alive_ms (~w), or a healthy path seems silent, and at most half of "
        "idle_timeout_ms (~w), or the link is dead before it has moved",
        [KeepAlive, Idle]
    ),
    [{path_watchdog_ms, lists:flatten(Text)}];
path_watchdog(_) ->
    [].

%% Even an invalid secret is not logged, because it may be valid elsewhere.
redact(optional_secret, nil) -> nil;
redact(optional_secret, _) -> '<not shown>';
redact(optional_token, _) -> '<not shown>';
redact(secrets, _) -> '<not shown>';
redact(_, Value) -> Value.

format_problem(#{problem := unknown, key := Key, nearest := Nearest}) ->
    io_lib:format("~tw: unknown key; the nearest known one is ~tw", [Key, Nearest]);
format_problem(#{problem := invalid, key := cluster_secret, value := nil}) ->
    "cluster_secret: it is nil, as from an environment variable that is not set; set it, or omit the key to use the cookie";
format_problem(#{problem := invalid, key := Key, value := Value, allowed := Allowed}) ->
    io_lib:format("~tw: bad value ~tP; allowed is ~ts", [Key, Value, 12, Allowed]);
format_problem(#{problem := refused, key := Key, reason := Reason}) ->
    io_lib:format("~tw: refused, because ~ts", [Key, Reason]);
format_problem(#{problem := conflict, key := Key, value := Value, reason := Reason}) ->
    io_lib:format("~tw: ~tw does not go with the rest: ~ts", [Key, Value, Reason]).

%% @doc Logs once per VM that a key is ignored.
-spec report_ignored(key(), Reason :: iodata()) -> ok.
report_ignored(Key, Reason) ->
    Seen = {?MODULE, warned, Key},
    case persistent_term:get(Seen, false) of
        true ->
            ok;
        false ->
            persistent_term:put(Seen, true),
            barrel_p2p_log:report(warning, "configuration key without meaning is ignored", #{
                key => Key, reason => iolist_to_binary(Reason), remedy => "remove it"
            })
    end.

%%%===================================================================
%%% Where values come from
%%%===================================================================

environment() ->
    %% `included_applications' is put there by the application controller.
    All = lists:keydelete(included_applications, 1, application:get_all_env(?APP)),
    Env = lists:keydelete(barrel_p2p_safeguard:marker(), 1, All),
    Flags = [{Key, Value} || {Key, _, _, _, _} <- table(), {ok, Value} <- [flag(Key)]],
    lists:ukeymerge(1, lists:ukeysort(1, Flags), lists:ukeysort(1, Env)).

raw(Key) ->
    case flag(Key) of
        {ok, _} = Ok -> Ok;
        undefined -> barrel_p2p_safeguard:get_env(?APP, Key)
    end.

%% A port that is not a number stays a string, so that the validation reports it.
flag(listen_port) ->
    case barrel_p2p_flags:last(barrel_p2p_dist_port) of
        {ok, "auto"} -> {ok, auto};
        {ok, Text} -> {ok, to_integer(Text)};
        undefined -> undefined
    end;
flag(quic_cert_dir) ->
    barrel_p2p_flags:last(barrel_p2p_dist_cert_dir);
flag(node_dir) ->
    case os:getenv("BARREL_P2P_NODE_DIR", "") of
        "" -> undefined;
        %% The raw bytes of the path, in any locale.
        Dir -> {ok, unicode:characters_to_binary(Dir, unicode, file:native_name_encoding())}
    end;
flag(_) ->
    undefined.

to_integer(Text) ->
    try
        list_to_integer(Text)
    catch
        error:badarg -> Text
    end.

current_node() ->
    case node() of
        'nonode@nohost' -> barrel_p2p_endpoint_table:name('nonode@nohost');
        Node -> Node
    end.

