%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The start-up check for settings that are valid but probably unintended.
%%%
%%% {@link facts/0} collects the state of the node, and the pure {@link findings/1} evaluates it. {@link run/0} does both
%%% when the application starts, and logs each finding once per VM with its remedy. If this carrier was requested but is
%%% not in use, the finding is fatal and the application does not start. In production so is clear text by omission, and
%%% a guessable cookie as the only secret. The configuration itself is validated by {@link barrel_p2p_config}.
-module(barrel_p2p_check).

-include_lib("kernel/include/file.hrl").

%% API
-export([run/0, facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    otp_release := pos_integer(),
    %% The result of `init:get_argument(proto_dist)'.
    proto_dist := error | {ok, [[string()]]},
    %% Whether net_kernel has called listen or address of this carrier.
    carrier_active := boolean(),
    alive := boolean(),
    mode => [barrel_p2p_check_mode:fact()],
    %% Whether this is a node in production, and no tool or remote shell.
    production => boolean(),
    connect_all := boolean(),
    %% Whether a flag sets `connect_all', as those of the installer do.
    has_mesh_flag => boolean(),
    connected_nodes => non_neg_integer(),
    prevent_overlapping_partitions := boolean(),
    %% The kernel parameter. `undefined' is OTP's default: connect on demand.
    dist_auto_connect := undefined | never | once | term(),
    epmd_module := module() | none,
    %% Whether this node is registered with an epmd daemon.
    epmd := barrel_p2p_epmd_client:status(),
    %% The port that was set for OTP's `erl_epmd', and the one that `listen_port' `auto' has taken.
    ports => {Requested :: integer() | undefined, inet:port_number()} | undefined,
    hidden := boolean(),
    %% Whether this node accepts links, and so is a member.
    listens := boolean(),
    %% Seconds, or 0 if the node is not distributed.
    net_ticktime := non_neg_integer(),
    idle_timeout_ms := pos_integer(),
    congestion_control := patient | cubic | bbr,
    cookie := atom(),
    %% Whether `cluster_secret' is set and the cookie is not an accepted secret.
    cluster_secret := boolean(),
    %% Whether `cluster_secret' is not set, and the trust mode admits unknown keys.
    cookie_only => boolean(),
    %% The keys that have a secret with a byte order mark.
    marked_secrets := [cluster_secret | accepted_secrets],
    %% Secret key files and their permission bits.
    key_files := [{file:name_all(), Mode :: non_neg_integer()}],
    auth_enabled := boolean(),
    %% Whether only holders of a token are admitted. The cookie and the pins then decide nothing.
    tokens_only => boolean(),
    empty_token_variables => [string()],
    min_members => pos_integer() | majority,
    socket_options => barrel_p2p_listen_options:facts(),
    storage => barrel_p2p_check_storage:facts(),
    %% The command that would start this node with this carrier.
    start_command := unicode:chardata()
}.
%% Shorter cookies can be found by brute force, because a proof can be checked offline.
-define(MIN_COOKIE, 16).
%% The size up to which the manual recommends a full mesh.
-define(MAX_FULL_MESH, 50).

%% @doc Runs the check and logs its findings. The error contains the first fatal finding and its remedy, because a VM
%% that halts prints the reason but may lose pending log entries.
-spec run() -> ok | {error, {unsafe, #{id := atom(), what := binary(), remedy := binary()}}}.
run() ->
    Findings = findings(facts()),
    lists:foreach(fun report_once/1, Findings),
    case [Finding || #{fatal := true} = Finding <- Findings] of
        [] -> ok;
        [Finding | _] -> {error, {unsafe, maps:with([id, what, remedy], Finding)}}
    end.

%% @doc Collects the input of {@link findings/1}.
-spec facts() -> facts().
facts() ->
    #{
        otp_release => list_to_integer(erlang:system_info(otp_release)),
        proto_dist => init:get_argument(proto_dist),
        carrier_active => barrel_p2p_dist:is_active(),
        alive => node() =/= 'nonode@nohost',
        mode => barrel_p2p_check_mode:facts(),
        production => barrel_p2p_mode:is_production() andalso barrel_p2p_naming:is_member() andalso
            not barrel_p2p_vm:is_tool(),
        connect_all => barrel_p2p_flags:connect_all(),
        has_mesh_flag => has_mesh_flag(),
        connected_nodes => length(nodes()),
        prevent_overlapping_partitions => application:get_env(kernel, prevent_overlapping_partitions, true),
        dist_auto_connect => application:get_env(kernel, dist_auto_connect, undefined),
        epmd_module => epmd_module(),
        epmd => barrel_p2p_epmd_client:status(),
        ports => ports(),
        hidden => barrel_p2p_flags:is_hidden(),
        listens => barrel_p2p_endpoint:name(undefined) =/= undefined,
        net_ticktime => net_ticktime(),
        idle_timeout_ms => barrel_p2p_settings:value(idle_timeout_ms),
        congestion_control => barrel_p2p_settings:value(congestion_control),
        cookie => erlang:get_cookie(),
        cluster_secret =>
            barrel_p2p_config:get(cluster_secret) =/= undefined andalso
                not lists:member(cookie, barrel_p2p_config:get(accepted_secrets)),
        cookie_only =>
            barrel_p2p_config:get(cluster_secret) =:= undefined andalso
                barrel_p2p_settings:value(auth_trust_mode) =/= strict,
        marked_secrets => barrel_p2p_secret:find_marked(),
        key_files => key_files(),
        auth_enabled => barrel_p2p_config:get(auth_enabled),
        tokens_only => barrel_p2p_token:is_required(),
        empty_token_variables => barrel_p2p_token:empty_variables(),
        min_members => barrel_p2p_mode:min_members(),
        socket_options => barrel_p2p_listen_options:facts(),
        storage => barrel_p2p_check_storage:facts(),
        start_command => barrel_p2p_start_command:text()
    }.

%% @doc Returns the findings, most severe first.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    Checks = [
        fun carrier/1,
        fun key_modes/1,
        fun auth_enabled/1,
        fun empty_token/1,
        fun cookie/1,
        fun marked_secrets/1,
        fun storage/1,
        fun mode/1,
        %% after the mode, because a missing token is the likelier cause of a refusal
        fun only_secret/1,
        fun socket_options/1,
        fun full_mesh/1,
        fun auto_connect/1,
        fun epmd_module/1,
        fun ignored_port/1,
        fun hidden/1,
        fun congestion_control/1,
        fun net_ticktime/1
    ],
    lists:append([Check(Facts) || Check <- Checks]).

%%%===================================================================
%%% The carrier
%%%===================================================================

%% Without the flag OTP uses TCP. An explicit -proto_dist inet_tcp is not reported.
carrier(#{proto_dist := error, carrier_active := false, alive := true, start_command := Command} = Facts) ->
    [
        barrel_p2p_finding:new(
            clear_text,
            clear_text_level(Facts),
            "distribution of this node runs in CLEAR TEXT over TCP, because it was started without -proto_dist barrel_p2p",
            ["start it so: ", Command, "; or with -proto_dist inet_tcp if you want TCP"],
            #{}
        )
    ];
carrier(#{proto_dist := error, carrier_active := false}) ->
    [];
carrier(#{proto_dist := {ok, [_, _ | _] = Flags}, carrier_active := Active, alive := Alive, otp_release := Otp}) ->
    case {lists:any(fun(Values) -> lists:member("barrel_p2p", Values) end, Flags), Alive, Active} of
        {true, true, false} ->
            [
                barrel_p2p_finding:new(
                    carrier_not_used,
                    fatal,
                    "-proto_dist was given more than once, so OTP ignores it: this node talks in CLEAR TEXT over TCP",
                    "give -proto_dist once; look at the command line, vm.args, ERL_AFLAGS, ERL_FLAGS and ERL_ZFLAGS",
                    #{proto_dist => Flags, otp_release => Otp}
                )
            ];
        %% This carrier is active, or the distribution has not started yet.
        {true, _, _} ->
            [
                barrel_p2p_finding:new(
                    proto_dist_repeated,
                    warning,
                    "-proto_dist was given more than once; on OTP 25 and 26 the same flags mean clear text over TCP",
                    "give -proto_dist once; look at the command line, vm.args, ERL_AFLAGS, ERL_FLAGS and ERL_ZFLAGS",
                    #{proto_dist => Flags, otp_release => Otp}
                )
            ];
        {false, _, _} ->
            []
    end;
carrier(#{alive := false}) ->
    [];
carrier(#{proto_dist := {ok, [Protocols]}, carrier_active := false}) ->
    case lists:member("barrel_p2p", Protocols) of
        true ->
            [
                barrel_p2p_finding:new(
                    carrier_not_used,
                    fatal,
                    "-proto_dist names barrel_p2p, but the running distribution is not this carrier",
                    "see the errors before this one; barrel_p2p must be in the code path when the node boots",
                    #{proto_dist => Protocols}
                )
            ];
        false ->
            []
    end;
carrier(#{proto_dist := {ok, [Protocols]}}) ->
    %% OTP tries the carriers in reverse order and uses the first that accepts the node name.
    [
        barrel_p2p_finding:new(
            carrier_not_preferred,
            warning,
            "OTP prefers the last carrier of -proto_dist, so this node connects over another one, perhaps in CLEAR TEXT",
            "write barrel_p2p last, or alone",
            #{proto_dist => Protocols}
        )
     || lists:last(Protocols) =/= "barrel_p2p"
    ];
carrier(_) ->
    [].

clear_text_level(#{production := true}) -> fatal;
clear_text_level(_Facts) -> warning.

mode(Facts) ->
    barrel_p2p_check_mode:findings(maps:get(mode, Facts, [])).

socket_options(#{socket_options := Facts}) -> barrel_p2p_listen_options:findings(Facts);
socket_options(_) -> [].

%%%===================================================================
%%% Keys and secrets
%%%===================================================================

storage(Facts) ->
    barrel_p2p_check_storage:findings(maps:get(storage, Facts, #{})).

key_modes(#{key_files := Files}) ->
    [
        barrel_p2p_finding:new(
            key_readable,
            error,
            "a secret key can be read or written by other users",
            io_lib:format("chmod 600 ~ts, and make a new key if another user may have read it", [File]),
            #{file => File, mode => iolist_to_binary(io_lib:format("~4.8.0b", [Mode band 8#7777]))}
        )
     || {File, Mode} <- Files, Mode band 8#077 =/= 0
    ].

auth_enabled(#{tokens_only := true}) ->
    [];
auth_enabled(#{auth_enabled := true}) ->
    [];
auth_enabled(#{auth_enabled := false}) ->
    [
        barrel_p2p_finding:new(
            auth_disabled,
            error,
            "auth_enabled is false: pinned keys are NOT consulted, any node with the secret may take the name of a member that is not reachable",
            "remove auth_enabled from the configuration; a changed key is accepted with barrel_p2p_dist_keys:store_key/2",
            #{}
        )
    ].

empty_token(Facts) ->
    [
        barrel_p2p_finding:new(
            token_empty,
            empty_token_level(Facts),
            [Name, " is set and empty, so this node has no token, and a cluster with tokens refuses it"],
            "check the command or secret that fills the variable and restart the node, or unset it",
            #{variable => list_to_binary(Name)}
        )
     || Name <- maps:get(empty_token_variables, Facts, [])
    ].

%% Without the contacts of its token, an empty node would be a majority by itself.
empty_token_level(#{min_members := majority, listens := true}) -> fatal;
empty_token_level(_Facts) -> warning.

cookie(#{alive := false}) ->
    [];
cookie(#{tokens_only := true}) ->
    [];
cookie(#{cluster_secret := true}) ->
    [];
cookie(Facts) ->
    case is_open(Facts) of
        true -> [];
        false -> weak_cookie(Facts)
    end.

weak_cookie(#{cookie := Cookie}) ->
    Text = atom_to_list(Cookie),
    Remedy =
        "configure cluster_secret with 32 random bytes, the same on all nodes, or auth_trust_mode strict",
    case Text of
        "nocookie" ->
            What = "this node has no cookie: no peer can prove membership",
            [barrel_p2p_finding:new(cookie_trivial, error, What, Remedy, #{})];
        _ when length(Text) < ?MIN_COOKIE ->
            What = "the cookie is the cluster's secret and short enough to be guessed",
            [barrel_p2p_finding:new(cookie_trivial, error, What, Remedy, #{length => length(Text)})];
        _ ->
            case is_generated(Text) of
                true ->
                    What = "the cookie was generated by OTP and holds only about 36 bits of entropy",
                    [barrel_p2p_finding:new(cookie_generated, warning, What, Remedy, #{})];
                false ->
                    []
            end
    end.

only_secret(Facts) ->
    What =
        "mode is production, and the only secret of this node is a cookie that can be guessed: it is short, "
        "made of words, or generated by OTP. Any host that guesses it could run code here",
    Remedy =
        "set BARREL_P2P_TOKEN_FILE to a token, or give all nodes the output of openssl rand -hex 32 as their "
        "cookie or cluster_secret. If other nodes run with this cookie, add the new cluster_secret to their "
        "accepted_secrets, and set accepted_secrets to [cookie] here until all have changed",
    [barrel_p2p_finding:new(cookie_guessable, fatal, What, Remedy, #{}) || is_open(Facts)].

is_open(#{tokens_only := true}) ->
    false;
%% This carrier then admits no peer, whereas OTP's take that atom for a cookie.
is_open(#{cookie := nocookie, proto_dist := {ok, [["barrel_p2p"]]}}) ->
    false;
is_open(#{production := true, cookie_only := true, cookie := Cookie}) ->
    is_generated(atom_to_list(Cookie)) orelse barrel_p2p_install_cookie:is_guessable(atom_to_binary(Cookie));
is_open(_Facts) ->
    false.

marked_secrets(#{marked_secrets := Keys}) ->
    [
        barrel_p2p_finding:new(
            secret_has_bom,
            warning,
            [
                atom_to_list(Key),
                " contains a byte order mark, which some editors put at the start of a file. "
                "The mark is part of the secret, so the same text without it is another secret"
            ],
            marked_secret_remedy(Key),
            #{key => Key}
        )
     || Key <- Keys
    ].

marked_secret_remedy(cluster_secret) ->
    "do not just remove the mark on one node. Finish each step on all nodes before the next: "
    "add the secret in UTF-8 without the mark to accepted_secrets; "
    "make it the cluster_secret, with the marked one in accepted_secrets; remove the marked one";
marked_secret_remedy(accepted_secrets) ->
    "add the secret in UTF-8 without the mark to accepted_secrets, "
    "and remove the marked one when no node has it as its cluster_secret".

%% The form of the cookie that OTP writes to ~/.erlang.cookie: 20 capital letters from a weak generator.
is_generated(Text) ->
    length(Text) =:= 20 andalso lists:all(fun(C) -> C >= $A andalso C =< $Z end, Text).

%%%===================================================================
%%% The mesh
%%%===================================================================

%% The kernel parameter does not show a choice, because `global' writes its default there.
has_mesh_flag() ->
    lists:member("connect_all", lists:append(proplists:get_all_values(kernel, init:get_arguments()))).

%% Reported because it is OTP's default, which the user may not have chosen.
full_mesh(#{has_mesh_flag := true, connected_nodes := Count}) when Count < ?MAX_FULL_MESH ->
    [];
full_mesh(#{alive := true, carrier_active := true, connect_all := true}) ->
    [
        barrel_p2p_finding:new(
            full_mesh,
            notice,
            "connect_all is true: this node is connected with every member",
            "for up to about 50 nodes, confirm that with the flag -kernel connect_all true; "
            "for more, start every node with -kernel connect_all false (see priv/barrel_p2p.args)",
            #{connect_all => true}
        )
    ];
full_mesh(_) ->
    [].

%% Not reported with another carrier.
auto_connect(#{alive := true, carrier_active := true, dist_auto_connect := How}) when How =/= undefined ->
    [
        barrel_p2p_finding:new(
            auto_connect,
            warning,
            [
                io_lib:format("dist_auto_connect is ~tp: ", [How]),
                "a message to a member that is not connected is dropped, and idle channels are not closed"
            ],
            "remove dist_auto_connect from the kernel parameters; members are connected when they are addressed",
            #{dist_auto_connect => How}
        )
    ];
auto_connect(_) ->
    [].

%% Nodes of this library find each other without epmd, but programs that use `erl_epmd' need it.
epmd_module(#{alive := true, carrier_active := true, epmd_module := erl_epmd, epmd := Status}) when Status =/= registered ->
    [
        barrel_p2p_finding:new(
            epmd_module,
            warning,
            "names are asked of the epmd daemon, which does not know this node",
            "start every node with -epmd_module barrel_p2p_epmd -start_epmd false; "
            "or, for programs that need epmd itself, start the daemon before the node",
            #{epmd_module => erl_epmd, epmd => Status}
        )
    ];
epmd_module(#{alive := true, carrier_active := true, epmd := {failed, Reason}}) ->
    [
        barrel_p2p_finding:new(
            epmd_not_registered,
            warning,
            io_lib:format("epmd is configured, and the daemon did not register this node: ~0tp", [Reason]),
            "start an epmd daemon on this machine, or remove the key epmd",
            #{epmd => Reason}
        )
    ];
epmd_module(_) ->
    [].

ignored_port(#{ports := {Requested, Port}}) when is_integer(Requested), Requested > 0, Requested =/= Port ->
    What = io_lib:format(
        "this node listens on UDP port ~b instead of ~b, because ERL_DIST_PORT, -erl_epmd_port and "
        "erl_epmd_node_listen_port have no effect on this carrier",
        [Port, Requested]
    ),
    Remedy = "set listen_port on all nodes, and open that UDP port; or remove the other setting",
    [barrel_p2p_finding:new(port_ignored, warning, What, Remedy, #{requested => Requested})];
ignored_port(_) ->
    [].

hidden(#{alive := true, carrier_active := true, hidden := true, listens := true}) ->
    [
        barrel_p2p_finding:new(
            hidden,
            warning,
            "this node is hidden: it is a member, but others do not see it in nodes(), and pg and global leave it out",
            "start it without -hidden, unless it only observes",
            #{}
        )
    ];
hidden(_) ->
    [].

congestion_control(#{congestion_control := bbr}) ->
    [
        barrel_p2p_finding:new(
            bbr,
            warning,
            "congestion_control is bbr: a bulk transfer can take almost all of a line that it shares with TCP connections",
            "remove congestion_control, unless the cluster has its lines to itself; the default also keeps its rate on lossy paths",
            #{congestion_control => bbr}
        )
    ];
congestion_control(_) ->
    [].

%% The idle timeout detects dead links, and ticks detect a hung VM. A tick time below the idle timeout ends the channels
%% of healthy peers.
net_ticktime(#{alive := true, carrier_active := true, net_ticktime := Seconds, idle_timeout_ms := Idle} = Facts) when
    Seconds * 1000 =< Idle
->
    More =
        case Facts of
            #{connect_all := true, prevent_overlapping_partitions := true} -> ", and global then disconnects other nodes, too";
            _ -> ""
        end,
    [
        barrel_p2p_finding:new(
            net_ticktime,
            warning,
            ["net_ticktime is not longer than idle_timeout_ms: a pause that a link survives ends its channel", More],
            "give all nodes one net_ticktime of several times idle_timeout_ms; OTP's default is 60 seconds",
            #{net_ticktime => Seconds, idle_timeout_ms => Idle}
        )
    ];
net_ticktime(_) ->
    [].

%%%===================================================================
%%% Collecting facts
%%%===================================================================

epmd_module() ->
    case init:get_argument(no_epmd) of
        {ok, _} -> none;
        error -> net_kernel:epmd_module()
    end.

ports() ->
    case {barrel_p2p_dist:is_active(), barrel_p2p_config:get(listen_port), barrel_p2p_dist:listen_port()} of
        {true, auto, {ok, Port}} -> {requested_port(), Port};
        _ -> undefined
    end.

%% The start script of relx turns ERL_DIST_PORT into the flag.
requested_port() ->
    case barrel_p2p_flags:last(erl_epmd_port) of
        {ok, Text} ->
            case string:to_integer(Text) of
                {Port, ""} -> Port;
                _ -> undefined
            end;
        undefined ->
            application:get_env(kernel, erl_epmd_node_listen_port, undefined)
    end.

net_ticktime() ->
    case net_kernel:get_net_ticktime() of
        {ongoing_change_to, Seconds} -> Seconds;
        Seconds when is_integer(Seconds) -> Seconds;
        ignored -> 0
    end.

key_files() ->
    [
        {File, Mode}
     || Dir <- key_dirs(),
        File <- [filename:join(Dir, "node.key")],
        {ok, #file_info{mode = Mode}} <- [prim_file:read_file_info(File)]
    ].

%% The directories in use. A client may have none.
key_dirs() ->
    [Dir || Key <- [auth_key_dir, quic_cert_dir], Dir <- [barrel_p2p_settings:value(Key)], Dir =/= undefined].

%%%===================================================================
%%% Internal
%%%===================================================================

%% A fatal finding is logged at every start, other findings once per VM.
report_once(#{id := Id, level := Level, fatal := Fatal, what := What, remedy := Remedy, details := Details}) ->
    ReportedKey = {?MODULE, Id, Details},
    case Fatal orelse not persistent_term:get(ReportedKey, false) of
        true ->
            persistent_term:put(ReportedKey, true),
            barrel_p2p_log:report(Level, What, Details#{finding => Id, remedy => Remedy});
        false ->
            ok
    end.
