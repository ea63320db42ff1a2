%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The native functions (NIFs) of the Rust core.
%%%
%%% They are implemented by `priv/barrel_p2p_nif.so' (crate `barrel_nif'), or by the C stub in `c_src_stub', which
%%% raises `native_stub'. {@link barrel_p2p_native} loads the library. `-on_load' is not used, because an embedded OTP 25
%%% release starts its distribution before it runs on_load handlers.
%%%
%%% No function blocks a normal scheduler. Functions that access a file or socket run on a dirty scheduler. Slow
%%% operations and events are reported by a message `{barrel_p2p, Handle, Signal}'. In the table, `node' is an endpoint,
%%% `stream' the stream of a distribution channel, and `pipe' the stream of an application.
%%%
%%% <pre>
%%% Handle   Signal                     receiver      meaning
%%% node     {secret, Id, Name}         secrets pid   a handshake needs the accepted secrets; reply with node_secret/3
%%% node     {incoming, Stream, Peer}   acceptor pid  a peer opened a dist stream; claim it with dist_owner/3
%%% node     {wake, Stream, Peer}       acceptor pid  the same for a stream of dist_reopen/3
%%% node     check_vm                   owner         a peer waits for this node; reply with node_confirm_vm/1
%%% node     {down, Reason}             owner         the endpoint failed; the handle is unusable
%%% node     events                     gossip owner  events are queued; call gossip_take/2 until it returns []
%%% node     addresses                  gossip owner  interfaces or links changed; recompute this node's addresses
%%% node     {dial_info, Id, Name}      gossip owner  addresses and secret are needed to dial; reply with gossip_dial_info/4
%%% node     {views, Tag, A, P}         caller        the reply to gossip_views/2
%%% node     {tree, Tag, Stats}         caller        the reply to gossip_tree/2
%%% node     {refusals, Tag, List}      caller        the reply to gossip_refusals/2
%%% node     {sync_lags, Tag, Lags}     caller        the reply to gossip_sync_lags/2
%%% node     {map_stats, Tag, Maps}     caller        the reply to map_stats/2
%%% node     {map_absences, Tag, Maps}  caller        the reply to map_absences/2
%%% node     {identified, Tag, Result}  caller        the result of node_identify/4
%%% node     {migrated, Tag, Result}    caller        the result of node_migrate/5
%%% stream   {up, Peer}                 opener        dist_open/3 succeeded
%%% stream   {failed, Reason}           opener        dist_open/3 failed
%%% stream   readable                   input         packets are queued; call dist_recv/2 until it returns []
%%% stream   writable                   output        dist_send/2 may be called again
%%% stream   {closed, Reason}           output        the stream has ended
%%% node     {opened, Pipe, Tag, Peer}  pid of Tag    a peer opened a stream; transfer it with stream_owner/4
%%% pipe     {up, Peer}                 opener        stream_open/4 succeeded
%%% pipe     {failed, Reason}           opener        stream_open/4 failed
%%% pipe     readable                   waiter        call stream_recv/2 again
%%% pipe     writable                   waiter        call stream_send/3 again
%%% pipe     released                   watcher       the stream has ended, or has another watcher
%%% log      ready                      log pid       call log_drain/0 until it returns []
%%% </pre>
%%%
%%% The signals `events', `ready' and the `readable' of a dist stream are sent once. The result `[]' re-arms them.
%%%
%%% The owner of an application stream receives its data and events as `{barrel_p2p_stream, Pipe, Event}', see
%%% {@link barrel_p2p_streams}.
%%%
%%% A handle has owner processes. When one of them exits, Rust closes the resource. Writes to the gossip node return at
%%% once; the event `{written, Id, Result}' follows the events that the write caused.
%%%
%%% Names are binaries, because Rust creates no atom from data of a peer. An invalid argument raises `badarg', and a panic
%%% `nif_panicked'. Errors are atoms or `{Kind, Text}', where `Text' tells an operator what failed, where, and the remedy.
%%%
%%% <pre>
%%% Reason of failed   no_address, no_acceptor, timeout, closed,
%%%                    {auth, no_secret | older_release | {refused, PeersCode} | OwnCode},
%%%                    {connect, {unreachable, Addresses} | {econnrefused | no_route | own_address, Address}},
%%%                    {connect, {handshake | tcp, Text} | End}
%%% Reason of closed   finished, {reset, Code}, local, {protocol, Text}, panicked, {link, End}; also of dist_recv/2
%%% End                peer_shutdown, {refused, Code}, idle_timeout, peer_restarted, {local, Code}, {transport, Text}, panicked
%%% </pre>
%%%
%%% docs/reference/wire.md has the codes.
-module(barrel_p2p_nif).

%% Library
-export([build_info/0, load/1, log_attach/1, log_drain/0, log_level/1]).
%% Identity and trust
-export([
    generate_keypair/0,
    load_keypair/1,
    save_keypair/3,
    ensure_keypair/1,
    read_key_file/1,
    rotate_keypair/2,
    fingerprint/1,
    trust_open/3,
    trust_set_mode/2,
    trust_mode/1,
    trust_lookup/2,
    trust_store/4,
    trust_delete/2,
    trust_check/3,
    trust_list/1,
    trust_refused/1,
    trust_counts/1,
    trust_mark_seen/2
]).
%% Tokens
-export([authority_init/2, authority_create/2, authority_list/1, authority_revoke/4]).
-export([authority_show/1, authority_tool_token/2]).
-export([token_clients/1, token_statements/1, token_statement_ids/1]).
-export([token_show/1, token_open/1, token_cookie/1, token_status/1, token_revoke/2]).
-export([token_check_disk/2, token_use_disk/2]).
%% Endpoint files
-export([node_dir_open/5, node_dir_unused/3, node_dir_has_entries/2, node_dir_birth/1, node_dir_record_origin/1]).
-export([lease_publish/4, lease_renew/1, lease_release/1, lease_lookup/2, lease_list/1]).
%% The endpoint
-export([
    node_open/1,
    node_alone/2,
    node_close/2,
    node_acceptor/2,
    node_secret/3,
    node_confirm_vm/1,
    node_info/1,
    node_links/1,
    node_last_links/1,
    node_path_report/1,
    node_socket_drops/1,
    node_sources/2,
    node_identify/4,
    node_migrate/5,
    node_idle_timeout/2,
    node_cut/2,
    node_distrust/2,
    node_exclude/2,
    node_write_key/2,
    rotate_certificate/2
]).
%% Membership, services and broadcasts
-export([
    gossip_start/2,
    gossip_dial_info/4,
    gossip_join/2,
    gossip_leave/1,
    gossip_watchdog/2,
    gossip_addresses/4,
    gossip_forget/3,
    gossip_remembered/2,
    gossip_views/2,
    gossip_tree/2,
    gossip_refusals/2,
    gossip_sync_lags/2,
    gossip_apply/3,
    gossip_broadcast/3,
    gossip_take/2
]).
%% The clock
-export([clock_now/0, clock_step/0, hlc_now/0, hlc_update/2, cron_times/3]).
%% Replicated maps
-export([map_id/1, map_open/4, map_close/3, map_put/5, map_recall/6, map_remove/4, map_reject/4, map_show/4]).
-export([map_edit/5, map_erase/4, map_await_copies/6, map_load/3, map_flush/3]).
-export([map_remove_exact/5, map_sort/4, map_stamp/4, map_marks/2, map_pursue/5, map_stats/2]).
-export([map_absences/2, map_note_dropped/3]).
%% One distribution channel
-export([
    dist_open/3,
    dist_reopen/3,
    dist_backlog/3,
    dist_move/2,
    dist_keep/2,
    node_port_closed/2,
    node_is_answering/2,
    node_poll_vm/2,
    dist_owner/3,
    dist_peer/1,
    dist_port_token/1,
    dist_port_timing/1,
    dist_send/2,
    dist_recv/2,
    dist_tick/1,
    dist_stat/1,
    dist_close/1
]).
%% Streams of applications
-export([
    stream_tag/3,
    stream_open/4,
    stream_owner/4,
    stream_active/2,
    stream_priority/2,
    stream_send/3,
    stream_recv/2,
    stream_recv_large/2,
    stream_give_up/1,
    stream_close/1,
    stream_reset/2,
    stream_info/1,
    stream_list/1
]).

-export_type([map_goal/0, map_progress/0, tokens/0, grant/0]).
-export_type([path_report/0, path_failure/0]).
-export_type([
    gossip_opts/0,
    map_opts/0,
    gossip_event/0,
    write_error/0,
    node_handle/0, stream/0, pipe/0, dial/0, active/0, trust/0, trust_mode/0, endpoint_file/0, public_key/0, peer/0, open_opts/0,
    trusted/0, refused_key/0, trust_counts/0, log_entry/0
]).

-opaque node_handle() :: reference().
-opaque stream() :: reference().
%% The stream of an application.
-opaque pipe() :: reference().
-opaque trust() :: reference().
%% The token and the revocations of an endpoint.
-opaque tokens() :: reference().
%% What an authority allows a token. Times are seconds since 1970.
-type grant() :: #{
    id := binary(),
    label := binary(),
    %% The pattern of member names.
    name := binary(),
    client := boolean(),
    created := non_neg_integer(),
    expires := pos_integer() | never
}.
-type token_error() :: {error, {Code :: atom(), Text :: binary()}}.
-opaque endpoint_file() :: reference().
-type public_key() :: <<_:256>>.
%% `strict_vouched' is `strict', but also accepts a new key that a placed key vouches for.
-type trust_mode() :: tofu | strict | strict_vouched | off.
-type peer() :: #{
    %% The authenticated node name, or only the host for a client.
    name := binary(),
    client := boolean(),
    key := public_key(),
    incarnation := non_neg_integer(),
    %% The source address of the peer's datagrams.
    address := {inet:ip_address(), inet:port_number()},
    %% Whether this node is the initiator of the link.
    dialled := boolean(),
    %% The feature bits that both sides set in their hello.
    features := non_neg_integer()
}.
-type path_report() :: #{
    %% The nodes whose latest dial has failed, and to which no link has come up since.
    unreached := [#{name := binary(), age_ms := non_neg_integer(), failures := [path_failure()]}],
    %% The peers whose direct path passes small datagrams, but not those of a circuit.
    narrow := [binary()],
    %% `silent': the load balancer on which this node depends has just stopped answering
    balancer := unused | used | silent,
    %% The addresses of contacts at which many dials in a row have reached the same member.
    sticky := [{udp | tcp, {inet:ip_address(), inet:port_number()}, Member :: binary()}]
}.
-type path_failure() :: {
    {direct | tcp, {inet:ip_address(), inet:port_number()}} | {relay, Name :: binary()},
    no_answer | closed_port | no_route | refused | relay_unreachable | relay_refused | lossy
}.
-type dial() :: #{
    %% Addresses to dial if there is no link.
    addresses := [{inet:ip_address(), inet:port_number()}],
    %% The expected key. A peer with another key is refused, unless this key vouches for it. With `undefined' only the
    %% trust store decides.
    key := public_key() | undefined,
    secret := binary(),
    timeout_ms := pos_integer()
}.
%% As in `inet:setopts/2'.
-type active() :: boolean() | once | 1..32767.
-type open_opts() :: #{
    %% The node name of a member, or only the host for a client.
    name := binary(),
    client := boolean(),
    %% The interface to which the sockets are bound. Linux only.
    device => binary() | undefined,
    %% Asks peers not to pin the key before this node has joined.
    hidden => boolean(),
    %% A key that is only read, in place of that in `key_dir'.
    key_file => binary() | undefined,
    %% `undefined' keeps the identity in memory.
    key_dir := binary() | undefined,
    %% `undefined' keeps the certificate in memory.
    cert_dir := binary() | undefined,
    trust := trust(),
    tokens => tokens() | undefined,
    %% `any' binds one socket for IPv6 and IPv4.
    ip := any | inet:ip_address(),
    %% Tried in this order. 0 means any free port.
    ports := [inet:port_number()],
    owner := pid(),
    secrets := pid(),
    handshake_timeout_ms := pos_integer(),
    longest_dial_ms := pos_integer(),
    longest_hang_ms := pos_integer(),
    keep_alive_ms := pos_integer(),
    keep_alive_fixed := boolean(),
    idle_timeout_ms := pos_integer(),
    icmp_hints := boolean(),
    %% Whether links may move to other addresses.
    migration := boolean(),
    %% Silence after which this end of a link moves to another port. 0 disables that.
    path_watchdog_ms := non_neg_integer(),
    threads := pos_integer(),
    send_window := pos_integer(),
    receive_window := pos_integer(),
    pull_budget := pos_integer(),
    max_datagram := pos_integer(),
    congestion := patient | cubic | bbr,
    %% Accepts datagrams over TCP at the address of the UDP socket. 0 means any free port. A client ignores it.
    tcp_port => inet:port_number() | undefined,
    %% Whether this node forwards for others, which is the default for a member. A client never does.
    relay => boolean(),
    %% Bytes per second, for all circuits together.
    relay_rate => pos_integer() | undefined,
    %% All dials go over TCP to this address, and need no other one.
    via => {Host :: binary(), inet:port_number()} | undefined
}.
-type gossip_opts() :: #{
    %% At most 4 addresses at which other nodes can dial this one, best first.
    addresses := [{inet:ip_address(), inet:port_number()}],
    %% Other nodes do not connect to a hidden node automatically.
    hidden := boolean(),
    mode => production | development | undefined,
    owner := pid(),
    %% `undefined' means five, or all members in a small cluster.
    active_size := pos_integer() | undefined,
    small_cluster_size := non_neg_integer(),
    passive_size := pos_integer(),
    arwl := pos_integer(),
    prwl := pos_integer(),
    shuffle_length := pos_integer(),
    shuffle_period_ms := pos_integer() | undefined,
    probe_period_ms := pos_integer() | undefined,
    suspect_timeout_ms := pos_integer(),
    idle_timeout_ms := pos_integer(),
    max_members := pos_integer(),
    max_names := pos_integer(),
    departed_ttl_ms := pos_integer(),
    max_clock_drift_ms := pos_integer(),
    contact_retry_ms := pos_integer(),
    %% Contacts that are retried until they reply, even if this node has neighbours.
    contacts := [Name :: binary()],
    longest_dial_ms := pos_integer(),
    drain_timeout_ms := pos_integer(),
    %% The directory of the store file. `undefined' disables persistence.
    data_dir := binary() | undefined
}.
-type map_opts() :: #{
    awaits_keepers := boolean(),
    hold_removals := boolean(),
    persist := boolean(),
    prune_on_peer_down := boolean(),
    tombstone_ttl_ms := pos_integer()
}.
%% Node names are binaries. Code that converts them must count them against the atom budget.
-type gossip_event() ::
    %% The gossip node failed and restarted with empty stores. Later events come from the new one.
    restarted
    | joined
    | left
    %% Follows `left' if another node with the same name won the conflict.
    | name_lost
    %% Follows the events for all members and services that the contact knew at the join.
    | {contact_joined, Name :: binary()}
    | {join_failed, Name :: binary(), Reason :: term()}
    %% A running node of a release that is too old for this cluster. `member': other members have accepted it.
    | {older_node, Name :: binary(), member | stranger | gone}
    %% A node that is no contact was refused as a member.
    | {other_mode, Name :: binary(), production | development}
    | {peer_up, Name :: binary()}
    | {peer_down, Name :: binary(), graceful | nodedown | dropped | blocked}
    | {node_up, Name :: binary()}
    | {node_down, Name :: binary(), left | unreachable}
    %% The current record of a member. Precedes the related `node_up' or `node_down'.
    | {member, Name :: binary(), #{
        key := public_key(),
        addresses := [{inet:ip_address(), inet:port_number()}],
        incarnation := non_neg_integer(),
        endpoint_incarnation := non_neg_integer(),
        reachable := boolean(),
        hidden := boolean(),
        %% Verified only if this node has a token.
        token := grant() | none
    }}
    | {member_gone, Name :: binary()}
    | {partitioned, boolean()}
    | {reported_dead, Name :: binary(), Incarnation :: non_neg_integer()}
    | {questioned, Name :: binary()}
    | {sign, life | vacancy | closed_port, {Name :: binary(), Incarnation :: non_neg_integer()}}
    | {service_up, Name :: binary(), Key :: binary(), Value :: binary()}
    %% `Name' is empty if the node is already forgotten.
    | {service_down, Name :: binary(), Key :: binary(), Value :: binary(),
        removed | unreachable | left | restarted | forgotten}
    %% An internal entry of another node. `Origin' is the id of that node's key. `Name' is empty if the node is forgotten.
    | {entry_up, Origin :: binary(), Name :: binary(), Key :: binary(), Value :: binary()}
    | {entry_down, Origin :: binary(), Name :: binary(), Key :: binary()}
    %% The following events replay the whole registry: services and internal entries.
    | services_reset
    %% All services have been reported. Sent after a reset, and after the first completed sync.
    | services_complete
    %% `Map' is 64 bits of the hash of the map's name.
    | {map_put, Map :: non_neg_integer(), Key :: binary(), Value :: binary()}
    | {map_removed, Map :: non_neg_integer(), Key :: binary()}
    | {map_edited, Map :: non_neg_integer(), Number :: pos_integer()}
    %% The entries that other nodes have of a newly opened map have arrived. Writes may be acknowledged.
    %% `map_pursue' may have another result
    | {map_progress, Map :: non_neg_integer()}
    | {map_ready, Map :: non_neg_integer()}
    %% The map was opened without its entries on disk. Sent again if the cause changes.
    | {map_damage, Map :: non_neg_integer(), Keys :: [binary()] | unknown}
    | {map_unread, Map :: non_neg_integer(), Cause :: binary()}
    %% The entries on disk have now been read and reported.
    | {map_read, Map :: non_neg_integer()}
    %% Sent every second while the map is at a limit, and once afterwards.
    | {map_limits, Map :: non_neg_integer(), [
        full | logs | clock_ahead | slow_sync | registry | removals | missed_removals
    ]}
    %% Whether the store file is usable.
    | {disk, ok | {error, #{text := binary(), file := binary(), remedy := binary(), denied := read_only | permission | false}}}
    | {broadcast, Body :: binary()}
    | {internal_broadcast, Body :: binary()}
    %% The result of a write. Follows the events for its changes.
    | {written, Id :: non_neg_integer(), ok | {error, write_error()}}
    | {written, Id :: non_neg_integer(), {ok | more, [{binary(), binary()}]}}
    | {written, Id :: non_neg_integer(), {sorted, [Key :: binary()]}}
    %% The result of `gossip_apply/3': the positions of the refused requests, and whether 8192 names of 4 MiB, and 1 MiB of
    %% broadcasts, would fit now.
    | {written, Id :: non_neg_integer(), {applied, Refused :: [pos_integer()], Names :: boolean(), Broadcasts :: boolean()}}
    %% The answer to a query. Follows the events for all earlier changes.
    | {written, Id :: non_neg_integer(), {ok, Answer :: term()}}
    %% See `gossip_refusals/2'.
    | limit_reached
    %% This node has no link, and its token was refused at the address of a member.
    | refused_as_expired
    %% A text to log.
    | {info, binary()}.
%% `catch_up': this node has what the oldest replicas had. `fetch': it has a mark of that node. `copy': a replica other
%% than these has what this node had. `first_sync' is `catch_up', and also waits for each transfer
%% that was cut short, until `forget_sources'.
%% `collect': see {@link barrel_p2p_map_stored:fetch/2}; a member is its name and its incarnation.
-type map_goal() ::
    catch_up | first_sync | forget_sources
    | {collect, Preferred :: [{binary(), non_neg_integer()}], Others :: [{binary(), non_neg_integer()}]}
    | {fetch, Name :: binary(), Mark :: binary()} | {copy, Excluded :: [binary()]}.
-type map_progress() :: reached | fetching | waiting | no_replica | source_lost | cut_off | refused.
%% `{disk, Text}': the write is visible but not durable. It is retried, and may be lost if this node stops.
%% `full': the store has reached its limit. `reserved': an empty value, or a key that begins with a zero byte.
%% Only `gossip_forget/3' gives `not_found' and `up'.
-type write_error() :: too_large | full | reserved | no_such_map | busy | not_found | up | {disk, Text :: binary()}.
-type trusted() :: #{
    name := binary(),
    client := boolean(),
    key := public_key(),
    fingerprint := binary(),
    %% Seconds since the epoch, from the file.
    added_at := non_neg_integer(),
    %% Seconds since the epoch, or `undefined' if the node was not seen since the key was placed.
    last_seen := non_neg_integer() | undefined,
    %% `tofu' means pinned at the first contact.
    origin := tofu | placed,
    %% `false' while the key is only in memory, because its node may be short-lived.
    written := boolean()
}.
-type refused_key() :: #{
    %% The node name, or the host of a client.
    name := binary(),
    client := boolean(),
    key := public_key(),
    %% Seconds since the epoch.
    refused_at := non_neg_integer()
}.
-type trust_counts() :: #{
    pins := non_neg_integer(),
    %% Keys that are only in memory.
    held := non_neg_integer(),
    max_pins := pos_integer()
}.
-type log_entry() :: {
    Level :: error | warning | notice | info | debug,
    Target :: binary(),
    Message :: binary(),
    Fields :: [{binary(), binary() | integer() | boolean()}]
}.

%%%===================================================================
%%% Library
%%%===================================================================

%% @doc Describes the loaded library: `#{name, version, kind => native | stub, rustc, features}'.
-spec build_info() -> map().
build_info() -> not_loaded().

%% @doc Loads the library `File', named without `.so'. Use {@link barrel_p2p_native} instead.
%% This function must be in this module, because `erlang:load_nif/2' loads into its caller. It must not be a NIF, because
%% loading overwrites the code of every NIF, even one that is running.
-spec load(File :: string()) -> ok | already_loaded | {error, {atom(), string()}}.
load(File) ->
    case erlang:load_nif(File, 0) of
        {error, {reload, _}} -> already_loaded;
        Result -> Result
    end.

%% @doc Makes `Pid' the receiver of `{barrel_p2p, log, ready}'.
-spec log_attach(pid()) -> ok.
log_attach(_Pid) -> not_loaded().

%% @doc Returns at most 64 log entries, oldest first. `[]' re-arms the `ready' signal.
-spec log_drain() -> [log_entry()].
log_drain() -> not_loaded().

%% @doc Sets the least severe level that Rust logs. Takes effect immediately.
-spec log_level(error | warning | notice | info | debug | none) -> ok.
log_level(_Level) -> not_loaded().

%%%===================================================================
%%% Identity and trust
%%%===================================================================

%% @doc A fresh Ed25519 key pair: public key and secret seed, 32 bytes each.
-spec generate_keypair() -> {public_key(), <<_:256>>}.
generate_keypair() -> not_loaded().

%% @doc Reads and checks `Dir/node.pub' and `Dir/node.key'.
-spec load_keypair(Dir :: binary()) -> {ok, public_key(), <<_:256>>} | {error, term()}.
load_keypair(_Dir) -> not_loaded().

%% @doc Writes both files, atomically, the secret one with mode 0600.
-spec save_keypair(Dir :: binary(), public_key(), <<_:256>>) -> ok | {error, term()}.
save_keypair(_Dir, _Public, _Secret) -> not_loaded().

%% @doc Loads the pair in `Dir', or generates and saves one. Returns the public key.
-spec ensure_keypair(Dir :: binary()) -> {ok, public_key()} | {error, term()}.
ensure_keypair(_Dir) -> not_loaded().

%% @doc Returns the public key of the secret key in a file, as for `auth_key_file'.
-spec read_key_file(File :: binary()) -> {ok, public_key()} | {error, term()}.
read_key_file(_File) -> not_loaded().

%% @doc Replaces the pair in `Dir'. The old key vouches for the new one for `OverlapMs'. Returns the new key and the
%% directory of the old files. An open endpoint keeps the old pair until it is reopened.
-spec rotate_keypair(Dir :: binary(), OverlapMs :: pos_integer()) ->
    {ok, public_key(), Backup :: binary()} | {error, term()}.
rotate_keypair(_Dir, _OverlapMs) -> not_loaded().

%% @doc The printable fingerprint of a public key.
-spec fingerprint(public_key()) -> binary().
fingerprint(_Key) -> not_loaded().

%% @doc Opens the trust store of a key directory. All handles for one directory share one store.
-spec trust_open(Dir :: binary() | undefined, trust_mode(), MaxPins :: pos_integer()) ->
    {ok, trust()} | {error, term()}.
trust_open(_Dir, _Mode, _MaxPins) -> not_loaded().

-spec trust_set_mode(trust(), trust_mode()) -> ok.
trust_set_mode(_Trust, _Mode) -> not_loaded().

%% @doc Returns the mode. `strict_vouched' is reported as `strict'.
-spec trust_mode(trust()) -> tofu | strict | off.
trust_mode(_Trust) -> not_loaded().

-spec trust_lookup(trust(), Name :: binary()) -> {ok, public_key()} | {error, not_found | term()}.
trust_lookup(_Trust, _Name) -> not_loaded().

%% @doc Places a key. With `new', returns `{error, key_mismatch}' instead of replacing a different key.
-spec trust_store(trust(), Name :: binary(), public_key(), new | replace) ->
    ok | {error, key_mismatch | too_many_pins | bad_name | term()}.
trust_store(_Trust, _Name, _Key, _How) -> not_loaded().

-spec trust_delete(trust(), Name :: binary()) -> ok | {error, term()}.
trust_delete(_Trust, _Name) -> not_loaded().

%% @doc Whether this name with this key would be admitted now.
-spec trust_check(trust(), Name :: binary(), public_key()) -> boolean().
trust_check(_Trust, _Name, _Key) -> not_loaded().

-spec trust_list(trust()) -> {ok, [trusted()]} | {error, term()}.
trust_list(_Trust) -> not_loaded().

%% @doc The last 256 keys that were refused, the newest first.
-spec trust_refused(trust()) -> [refused_key()].
trust_refused(_Trust) -> not_loaded().

%% @doc Returns the number of member keys and its limit.
-spec trust_counts(trust()) -> {ok, trust_counts()} | {error, term()}.
trust_counts(_Trust) -> not_loaded().

%% @doc Marks `Names' as seen now, and writes the last-seen times of all nodes seen since the previous call.
-spec trust_mark_seen(trust(), Names :: [binary()]) -> ok | {error, term()}.
trust_mark_seen(_Trust, _Names) -> not_loaded().

%%%===================================================================
%%% Tokens
%%%===================================================================

%% @doc Creates an authority, and returns its id. Without a file the cookie is random.
-spec authority_init(Dir :: binary(), CookieFile :: binary() | undefined) -> {ok, Id :: binary()} | token_error().
authority_init(_Dir, _CookieFile) -> not_loaded().

%% @doc Makes a token, and records its grant.
-spec authority_create(Dir :: binary(), Request) -> {ok, {Token :: binary(), grant()}} | token_error() when
    Request :: #{
        contacts := [binary()], client := boolean(), label := binary(),
        name | cluster => binary(), ttl => non_neg_integer()
    }.
authority_create(_Dir, _Request) -> not_loaded().

%% @doc Returns the grants of an authority, oldest first, each with the additional key `revoked'.
-spec authority_list(Dir :: binary()) -> {ok, [#{revoked := boolean(), atom() => term()}]} | token_error().
authority_list(_Dir) -> not_loaded().

%% @doc Returns the id of an authority, and those of the tokens that it has revoked.
-spec authority_show(Dir :: binary()) ->
    {ok, #{authority := binary(), revoked := [binary()]}} | token_error().
authority_show(_Dir) -> not_loaded().

%% @doc Makes a client token without revocations, and does not record it.
-spec authority_tool_token(Dir :: binary(), Contacts :: [binary()]) ->
    {ok, Token :: binary()} | token_error().
authority_tool_token(_Dir, _Contacts) -> not_loaded().

%% @doc Records a revocation, and those in `Statements'. The id must be in the directory or in
%% `Known'. Returns the statement of this one, and that of all.
-spec authority_revoke(Dir :: binary(), Id :: binary(), Known :: [binary()], Statements :: [binary()]) ->
    {ok, #{id := binary(), statement := binary(), revoked := binary()}} | token_error().
authority_revoke(_Dir, _Id, _Known, _Statements) -> not_loaded().

%% @doc Returns the last use of each token by a client of this node, oldest first.
-spec token_clients(tokens()) -> [{grant(), Seconds :: non_neg_integer(), Address :: binary()}].
token_clients(_Tokens) -> not_loaded().

%% @doc Returns a statement for each revocation that this node knows.
-spec token_statements(tokens()) -> [{Id :: binary(), Statement :: binary()}].
token_statements(_Tokens) -> not_loaded().

%% @doc Returns the ids in a statement, without checking its signatures.
-spec token_statement_ids(Statement :: binary()) -> {ok, [binary()]} | token_error().
token_statement_ids(_Statement) -> not_loaded().

%% @doc Verifies a token and returns its public parts. `configured' chooses among the variables and the key `token'.
-spec token_show({text | file, binary()} | {configured, Key :: binary() | undefined}) -> {ok, #{atom() => term()}} | token_error().
token_show(_Source) -> not_loaded().

%% @doc Reads the token of this VM and the revocations, and checks that the token admits the node. The revocations that
%% the previous handle knows are kept.
-spec token_open(Opts) -> {ok, tokens()} | token_error() when
    Opts :: #{
        token := binary() | undefined,
        name := binary(),
        client := boolean(),
        key_dir := binary() | undefined,
        accept_without_token := boolean()
    }.
token_open(_Opts) -> not_loaded().

%% @doc Gives the node the name of the cluster that `Dir' remembers. Fails if it has another one.
-spec token_check_disk(tokens(), Dir :: binary()) -> ok | token_error().
token_check_disk(_Tokens, _Dir) -> not_loaded().

%% @doc Like {@link token_check_disk/2}, and has `Dir' remember authority and name from now on.
-spec token_use_disk(tokens(), Dir :: binary()) -> ok | token_error().
token_use_disk(_Tokens, _Dir) -> not_loaded().

%% @doc The cookie in the token.
-spec token_cookie(tokens()) -> binary().
token_cookie(_Tokens) -> not_loaded().

%% @doc Returns {@link barrel_p2p_token:status()} without `state'.
-spec token_status(tokens()) -> #{atom() => term()}.
token_status(_Tokens) -> not_loaded().

%% @doc Verifies and applies a statement, and tries to store it. Returns the ids in it.
-spec token_revoke(tokens(), Statement :: binary()) -> {ok, [binary()]} | token_error().
token_revoke(_Tokens, _Statement) -> not_loaded().

%%%===================================================================
%%% The directory of a node
%%%===================================================================

%% @doc Locks `Dir' until the VM ends or opens another one. An empty `Dir' takes in a directory of
%% `DataDir'. With `OwnsKey', a change of the name also changes the key. With `IsPinned', the
%% directory of `Name' is preferred even if it has only keys.
-spec node_dir_open(
    Dir :: binary(), DataDir :: binary(), Name :: binary(), OwnsKey :: boolean(), IsPinned :: boolean()
) ->
    {ok, MovedFrom :: binary() | undefined, FormerName :: binary() | undefined}
    | {error, {Code :: atom(), Text :: binary()}}.
node_dir_open(_Dir, _DataDir, _Name, _OwnsKey, _IsPinned) -> not_loaded().

%% @doc Returns the directories of stopped nodes in `Parents', newest first and without `Own'.
-spec node_dir_unused(Parents :: [binary()], Own :: binary(), IgnoredMap :: non_neg_integer()) ->
    [{Dir :: binary(), IsNodeDir :: boolean(), HasEntries :: boolean()}].
node_dir_unused(_Parents, _Own, _IgnoredMap) -> not_loaded().

%% @doc Whether a map has entries in `stores.redb' of a directory. `false' if that file is in use or cannot be read.
-spec node_dir_has_entries(MapDir :: binary(), Map :: non_neg_integer()) -> boolean().
node_dir_has_entries(_MapDir, _Map) -> not_loaded().

%% @doc Returns when a file was created, unless it is missing or its file system does not record that.
-spec node_dir_birth(File :: binary()) -> {Seconds :: non_neg_integer(), Nanoseconds :: non_neg_integer()} | undefined.
node_dir_birth(_File) -> not_loaded().

%% @doc Records in the directory of a node that it is no copy.
-spec node_dir_record_origin(Dir :: binary()) -> ok | {error, {Code :: atom(), Text :: binary()}}.
node_dir_record_origin(_Dir) -> not_loaded().

%%%===================================================================
%%% Endpoint files: <Dir>/<node>.endpoint, locked while their node runs
%%%===================================================================

%% @doc Publishes where a node listens. Returns `{error, duplicate_name}' if a running process holds the name.
-spec lease_publish(Dir :: binary(), Name :: binary(), Host :: binary(), inet:port_number()) ->
    {ok, endpoint_file()} | {error, duplicate_name | term()}.
lease_publish(_Dir, _Name, _Host, _Port) -> not_loaded().

%% @doc Rewrites the file if it was deleted, replaced or overwritten. Returns `{error, duplicate_name}' if another running
%% process has taken the name. May be retried after an error.
-spec lease_renew(endpoint_file()) -> {ok, intact | restored} | {error, duplicate_name | released | term()}.
lease_renew(_File) -> not_loaded().

%% @doc Removes the file. Garbage collection of the handle does the same.
-spec lease_release(endpoint_file()) -> ok.
lease_release(_File) -> not_loaded().

%% @doc Returns where a running node listens, or `{error, stale}' for a file left by a dead node.
-spec lease_lookup(Dir :: binary(), Name :: binary()) ->
    {ok, Host :: binary(), inet:port_number()} | {error, not_found | stale | term()}.
lease_lookup(_Dir, _Name) -> not_loaded().

%% @doc Returns the running nodes that are published in `Dir'.
-spec lease_list(Dir :: binary()) -> {ok, [{Name :: binary(), Host :: binary(), inet:port_number()}]} | {error, term()}.
lease_list(_Dir) -> not_loaded().

%%%===================================================================
%%% The endpoint
%%%===================================================================

%% @doc Binds the socket, loads or makes identity and certificate, starts the I/O thread.
%% The endpoint closes when `owner' dies.
-spec node_open(open_opts()) ->
    {ok, node_handle(), #{
        port := inet:port_number(),
        key := public_key(),
        incarnation := non_neg_integer(),
        %% If `false', the key stays in memory until node_write_key/2.
        written := boolean()
    }}
    | {error, term()}.
node_open(_Opts) -> not_loaded().

%% @doc Returns a handle without an endpoint, for a VM that is not distributed. Its gossip node serves only this VM.
%% The handle closes when `Owner' exits.
-spec node_alone(Name :: binary(), Owner :: pid()) -> {ok, node_handle()} | {error, term()}.
node_alone(_Name, _Owner) -> not_loaded().

%% @doc Flushes queued data, closes every link with CONNECTION_CLOSE, and closes the socket. Unsent data is dropped after
%% `Ms', or when its peer has accepted nothing for half a second.
-spec node_close(node_handle(), Ms :: non_neg_integer()) -> ok.
node_close(_Node, _Ms) -> not_loaded().

%% @doc Makes `Pid' the receiver of incoming dist streams, starting with those already queued.
-spec node_acceptor(node_handle(), pid()) -> ok | {error, closed}.
node_acceptor(_Node, _Pid) -> not_loaded().

%% @doc Replies to `{secret, Id, Name}' with the secrets that the peer may prove. `[]' excludes the peer.
-spec node_secret(node_handle(), Id :: non_neg_integer(), Secrets :: [binary()]) -> ok.
node_secret(_Node, _Id, _Secrets) -> not_loaded().

%% @doc Replies to `check_vm'.
-spec node_confirm_vm(node_handle()) -> ok.
node_confirm_vm(_Node) -> not_loaded().

%% @doc Returns `address', `links' and `own_sockets' (counts), `small_buffer',
%% `handshakes' and `migrations' (counts by outcome), and the
%% socket's `sent_bytes' and `received_bytes'. `losses' counts by cause the links and channels that ended without an orderly
%% close, and `recent_losses' has `{Peer, Cause, Count, Remedy}' for those of the last hour.
%%
%% `tcp_port' is the bound port or `undefined', `relays' names the relays that this node keeps, and `circuits' counts those
%% that it forwards. `relayed_bytes', `relay_drops' and `tcp_refused' are counters.
%% `namesake' is the address of the last peer that has claimed the name of this node, or `undefined'.
-spec node_info(node_handle()) -> map() | {error, closed}.
node_info(_Node) -> not_loaded().

%% @doc Returns one map per link: the keys of {@type peer()}, `local' (the address of this end), `streams', `rtt_us',
%% `latest_rtt_us', `min_rtt_us', `rtt_var_us', `mtu', `key_exchange', `cwnd', `in_flight',
%% `sent_bytes', `received_bytes', `sent_packets', `lost_packets', `doubts' (ICMP reports that
%% the peer's port is closed) and `draining'. `silent_us' is the time since the peer's latest packet if the
%% link counts as silent, and otherwise `undefined'.
%% `path' is `direct', `tcp' or `relay'. With the last, `relay' is the relay's name, and `address' is as the relay sees it.
-spec node_links(node_handle()) -> [map()].
node_links(_Node) -> not_loaded().

%% @doc For the peer of each backlog, returns the latest link that has ended.
-spec node_last_links(node_handle()) -> [map()].
node_last_links(_Node) -> not_loaded().

%% @doc Returns the paths that do not work. All lists are empty if the endpoint is closed.
-spec node_path_report(node_handle()) -> path_report().
node_path_report(_Node) -> not_loaded().

%% @doc Returns how many datagrams Linux has dropped at the sockets on the port of the endpoint.
%% It is `undefined' on other systems, and if the endpoint is closed.
-spec node_socket_drops(node_handle()) -> non_neg_integer() | undefined.
node_socket_drops(_Node) -> not_loaded().

%% @doc `Used' lists the local addresses of links to other machines, most used first, and then the source addresses for
%% `Others'. `Seen' lists the addresses at which peers see this endpoint, newest link first. Sends no packet.
-spec node_sources(node_handle(), Others :: [Address]) -> {Used :: [inet:ip_address()], Seen :: [Address]} when
    Address :: {inet:ip_address(), inet:port_number()}.
node_sources(_Node, _Others) -> not_loaded().

%% @doc Opens a link to the member at an address, whatever its name. The caller receives
%% `{barrel_p2p, Node, {identified, Tag, {ok, Name} | {error, Reason}}}', with the reasons of {@link dist_open/3}.
%% After `{tcp, Address}', later dials to that name try the address again.
-spec node_identify(node_handle(), Tag :: non_neg_integer(), Address | {tcp, Address}, Secret :: binary()) -> ok | {error, closed} when
    Address :: {inet:ip_address(), inet:port_number()}.
node_identify(_Node, _Tag, _Address, _Secret) -> not_loaded().

%% @doc Moves this end of the links to a member to a new socket, bound to `Local' or else to the endpoint's address and
%% any port. The caller receives `{barrel_p2p, Node, {migrated, Tag, ok | {error, Reason}}}'. A link that fails to move
%% keeps its path.
-spec node_migrate(
    node_handle(),
    Tag :: non_neg_integer(),
    Name :: binary(),
    Local :: {inet:ip_address(), inet:port_number()} | undefined,
    TimeoutMs :: pos_integer()
) -> ok | {error, closed}.
node_migrate(_Node, _Tag, _Name, _Local, _TimeoutMs) -> not_loaded().

%% @doc Changes the idle timeout, also of the links that are up.
-spec node_idle_timeout(node_handle(), Ms :: pos_integer()) -> ok | {error, closed}.
node_idle_timeout(_Node, _Ms) -> not_loaded().

%% @doc Simulates a partition in tests: drops every datagram to or from these addresses, and cuts the tunnels to the
%% members that announce one. With `direct' the tunnels work. Each form replaces its own previous list. No network message
%% can trigger this.
-spec node_cut(node_handle(), Addresses | {direct, Addresses}) -> ok | {error, closed} when
    Addresses :: [{inet:ip_address(), inet:port_number()}].
node_cut(_Node, _Addresses) -> not_loaded().

%% @doc Closes the links whose key is no longer trusted, to one node or to all (`undefined'), and forgets the members
%% whose key is now refused. Call it after a change of the trust store.
-spec node_distrust(node_handle(), Name :: binary() | undefined) -> ok | {error, closed}.
node_distrust(_Node, _Name) -> not_loaded().

%% @doc Closes the links to a member, or to the clients of a host.
-spec node_exclude(node_handle(), Name :: binary()) -> ok.
node_exclude(_Node, _Name) -> not_loaded().

%% @doc Writes the key and certificate of a new node, which are only in memory before.
-spec node_write_key(node_handle(), CertDir :: binary() | undefined) -> ok | {error, closed | term()}.
node_write_key(_Node, _CertDir) -> not_loaded().

%% @doc Generates a new certificate and key in `Dir', which the endpoint uses for later connections. Returns the
%% directory of the old files. A certificate supplied by the operator is not replaced.
-spec rotate_certificate(Dir :: binary(), node_handle() | undefined) -> {ok, Backup :: binary()} | {error, term()}.
rotate_certificate(_Dir, _Node) -> not_loaded().

%%%===================================================================
%%% Membership, services and broadcasts
%%%===================================================================

%% @doc Starts the gossip node of an open endpoint. It stops when the endpoint closes.
-spec gossip_start(node_handle(), gossip_opts()) -> ok | {error, closed | term()}.
gossip_start(_Node, _Opts) -> not_loaded().

%% @doc Replies to `{dial_info, Id, Name}' with additional addresses of that node and the secret shared with it.
-spec gossip_dial_info(node_handle(), Id :: non_neg_integer(), [{inet:ip_address(), inet:port_number()}], Secret :: binary()) ->
    ok | {error, closed}.
gossip_dial_info(_Node, _Id, _Addresses, _Secret) -> not_loaded().

%% @doc Joins through a node. Retries while this node has no neighbour, or, if `Name' is in `contacts', until it replies.
-spec gossip_join(node_handle(), Name :: binary()) -> ok | {error, busy | closed}.
gossip_join(_Node, _Name) -> not_loaded().

-spec gossip_leave(node_handle()) -> ok | {error, busy | closed}.
gossip_leave(_Node) -> not_loaded().

%% @doc Unless the next call comes within `Ms', all members get the event `questioned' about this node.
-spec gossip_watchdog(node_handle(), Ms :: pos_integer() | infinity) -> ok | {error, closed}.
gossip_watchdog(_Node, _Ms) -> not_loaded().

%% @doc Announces the addresses of this node, best first, and its outside address, if any. A member record has four slots
%% for all of them. The hidden flag occupies one.
-spec gossip_addresses(node_handle(), [Address], Outside :: [Address], IsHidden :: boolean()) -> ok | {error, busy | closed} when
    Address :: {inet:ip_address(), inet:port_number()}.
gossip_addresses(_Node, _Addresses, _Outside, _IsHidden) -> not_loaded().

%% @doc Makes all members forget an unreachable member. The event `{written, Id, Result}' follows.
-spec gossip_forget(node_handle(), Id :: non_neg_integer(), Name :: binary()) -> ok | {error, busy | closed}.
gossip_forget(_Node, _Id, _Name) -> not_loaded().

%% @doc Requests the peers that the disk had at the start. The event `{written, Id, {ok, Names}}' follows.
-spec gossip_remembered(node_handle(), Id :: non_neg_integer()) -> ok | {error, busy | closed}.
gossip_remembered(_Node, _Id) -> not_loaded().

%% @doc Requests the views. The caller receives `{barrel_p2p, Node, {views, Tag, Active, Passive}}'.
-spec gossip_views(node_handle(), Tag :: non_neg_integer()) -> ok | {error, busy | closed}.
gossip_views(_Node, _Tag) -> not_loaded().

%% @doc Requests the statistics of the broadcast tree. The caller receives `{barrel_p2p, Node, {tree, Tag, Stats}}'.
-spec gossip_tree(node_handle(), Tag :: non_neg_integer()) -> ok | {error, busy | closed}.
gossip_tree(_Node, _Tag) -> not_loaded().

%% @doc Requests the milliseconds since each store was last found equal to that of another node. The caller receives
%% `{barrel_p2p, Node, {sync_lags, Tag, [{members | services | maps, Ms}]}}', with one element per map.
-spec gossip_sync_lags(node_handle(), Tag :: non_neg_integer()) -> ok | {error, busy | closed}.
gossip_sync_lags(_Node, _Tag) -> not_loaded().

%% @doc Requests what limits have refused in the last minute. The caller gets
%% `{barrel_p2p, Node, {refusals, Tag, [atom()]}}'.
-spec gossip_refusals(node_handle(), Tag :: non_neg_integer()) -> ok | {error, busy | closed}.
gossip_refusals(_Node, _Tag) -> not_loaded().

%% @doc Writes services and internal entries of this node, and sends internal broadcasts of at most 64 KiB, in order. The
%% value `undefined' removes a key. A body that is `accepted' is sent even if the links are full. The event `written'
%% follows; the writes cause no other events on this node.
-spec gossip_apply(node_handle(), Id :: non_neg_integer(), [Request]) -> ok | {error, busy | closed} when
    Request :: {Key :: binary(), Value :: binary() | undefined} | {broadcast | accepted, Body :: binary()}.
gossip_apply(_Node, _Id, _Requests) -> not_loaded().

%% @doc Broadcasts to all members. The event `{written, Id, Result}' follows, with `full' if too much is pending.
-spec gossip_broadcast(node_handle(), Id :: non_neg_integer(), Body :: binary()) -> ok | {error, busy | closed}.
gossip_broadcast(_Node, _Id, _Body) -> not_loaded().

%% @doc Returns at most `Most' events, oldest first. `[]' re-arms the `events' signal.
-spec gossip_take(node_handle(), Most :: pos_integer()) -> [gossip_event()] | {error, closed}.
gossip_take(_Node, _Most) -> not_loaded().

%%%===================================================================
%%% The clock
%%%===================================================================

%% @doc Returns the time of this node, in microseconds since 1970.
-spec clock_now() -> non_neg_integer().
clock_now() -> not_loaded().

%% @doc Returns the milliseconds by which the wall clock is ahead of that time.
-spec clock_step() -> integer().
clock_step() -> not_loaded().

%% @doc Returns a strictly increasing timestamp: 48 bits of milliseconds followed by a 16-bit counter.
-spec hlc_now() -> non_neg_integer().
hlc_now() -> not_loaded().

%% @doc Merges a timestamp of another node into the clock and returns the next one. Fails if `Stamp' is more than
%% `MaxDriftMs' ahead.
-spec hlc_update(Stamp :: non_neg_integer(), MaxDriftMs :: non_neg_integer()) ->
    {ok, non_neg_integer()} | {error, AheadMs :: non_neg_integer()}.
hlc_update(_Stamp, _MaxDriftMs) -> not_loaded().

%% @doc Returns the last time of a cron expression up to `Now', and the first after it, in milliseconds
%% since 1970. The texts are UTF-8.
-spec cron_times(Expression :: binary(), Zone :: binary(), Now :: integer()) ->
    {ok, {Last :: integer(), Next :: integer()}} | {error, Text :: binary()}.
cron_times(_Expression, _Zone, _Now) -> not_loaded().

%%%===================================================================
%%% Replicated maps
%%%===================================================================

%% @doc Returns the id of the map with this name.
-spec map_id(Name :: binary()) -> non_neg_integer().
map_id(_Name) -> not_loaded().

%% @doc Opens a map on this node and loads it from disk if it is persistent. The events `{written, Id, Result}' and
%% `{map_ready, Map}' follow, even if the map is already open.
-spec map_open(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), map_opts()) ->
    ok | {error, busy | closed}.
map_open(_Node, _Id, _Map, _Opts) -> not_loaded().

%% @doc Makes a replica of each map in the file that is neither open nor skipped. The event
%% `{written, Id, Result}' follows, with `busy' if the registry has no room to announce them.
-spec map_load(node_handle(), Id :: non_neg_integer(), Skipped :: [non_neg_integer()]) ->
    ok | {error, busy | closed}.
map_load(_Node, _Id, _Skipped) -> not_loaded().

%% @doc The event `{written, Id, Result}' follows when all entries of a persistent map are durable.
-spec map_flush(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer()) ->
    ok | {error, busy | closed}.
map_flush(_Node, _Id, _Map) -> not_loaded().

%% @doc Drops this node's copy of a map, in memory and on disk. The event `{written, Id, ok}' follows.
-spec map_close(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer()) -> ok | {error, busy | closed}.
map_close(_Node, _Id, _Map) -> not_loaded().

%% @doc Writes a value. The event `{written, Id, Result}' follows the events for the change. For a persistent map it is
%% sent when the value is durable.
-spec map_put(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), Key :: binary(), Value :: binary()) ->
    ok | {error, busy | closed}.
map_put(_Node, _Id, _Map, _Key, _Value) -> not_loaded().

%% @doc Queues a put or a removal that cannot fail, and takes the time of its stamp. Every later request sees it. It
%% causes no event for its key, and supersedes those before `{map_edited, Map, Number}', which may also stand for
%% earlier numbers. `busy': only a request such as {@link map_put/5} can decide on this write.
-spec map_edit(node_handle(), Number :: pos_integer(), Map :: non_neg_integer(), Key :: binary(), Change) ->
    ok | {error, busy | closed}
when
    Change :: binary() | if_present | always.
map_edit(_Node, _Number, _Map, _Key, _Change) -> not_loaded().

%% @doc Restores a value that Erlang has cached from before a restart of the gossip node. Any other version of the key
%% wins against it. If `Alone' is true, it is skipped when entries of other nodes have arrived since the restart.
%% The result is reported as for {@link map_put/5}.
-spec map_recall(node_handle(), Id, Map, Key :: binary(), Value :: binary(), Alone :: boolean()) ->
    ok | {error, busy | closed}
when
    Id :: non_neg_integer(), Map :: non_neg_integer().
map_recall(_Node, _Id, _Map, _Key, _Value, _Alone) -> not_loaded().

%% @doc Removes a key, even one that is absent. The result is reported as for {@link map_put/5}.
-spec map_remove(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), Key :: binary()) ->
    ok | {error, busy | closed}.
map_remove(_Node, _Id, _Map, _Key) -> not_loaded().

%% @doc Like {@link map_remove/4}, but writes a removal also if the key is absent.
-spec map_erase(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), Key :: binary()) ->
    ok | {error, busy | closed}.
map_erase(_Node, _Id, _Map, _Key) -> not_loaded().

%% @doc Like {@link map_remove/4}, but removes only the write with this value or stamp, and no later one of any node.
-spec map_remove_exact(
    node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), Key :: binary(), Write :: binary() | pos_integer()
) -> ok | {error, busy | closed}.
map_remove_exact(_Node, _Id, _Map, _Key, _Write) -> not_loaded().

%% @doc Waits at most `Ms' until `Others' other nodes have the key's current entry or a later one. The event
%% `{written, Id, {ok, copied | timeout | busy | no_such_map | no_entry}}' follows. With a list of names, the
%% answer is `too_few_replicas' unless that many further replicas are reachable. With `nil' for `Others', it
%% waits for all of those.
-spec map_await_copies(node_handle(), Id, Map, Key :: binary(), {Others :: pos_integer() | nil, Excluded}, Ms) ->
    ok | {error, busy | closed}
when
    Id :: non_neg_integer(), Map :: non_neg_integer(), Ms :: non_neg_integer(), Excluded :: [binary()] | nil.
map_await_copies(_Node, _Id, _Map, _Key, _Replicas, _Ms) -> not_loaded().

%% @doc Hides a value written by another node on this node. The event `{map_removed, Map, Key}' follows, unless the key
%% has another value by then.
-spec map_reject(node_handle(), Map :: non_neg_integer(), Key :: binary(), Value :: binary()) ->
    ok | {error, busy | closed}.
map_reject(_Node, _Map, _Key, _Value) -> not_loaded().

%% @doc Replays the visible entries with keys after `After', in byte order. Up to 1000 follow in
%% `{written, Id, {ok | more, [{Key, Value}]} | {error, no_such_map}}'.
-spec map_show(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), After :: binary()) ->
    ok | {error, busy | closed}.
map_show(_Node, _Id, _Map, _After) -> not_loaded().

%% @doc Sorts keys by write time, newest first, omitting keys without a value. The event `{written, Id, {sorted, Keys}}'
%% follows. It is consistent with the preceding events.
-spec map_sort(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), Keys :: [binary()]) ->
    ok | {error, busy | closed}.
map_sort(_Node, _Id, _Map, _Keys) -> not_loaded().

%% @doc Requests the value of a key with the stamp of its write. The event `{written, Id, {ok, {Stamp, Value} | none}}'
%% follows.
-spec map_stamp(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), Key :: binary()) ->
    ok | {error, busy | closed}.
map_stamp(_Node, _Id, _Map, _Key) -> not_loaded().

%% @doc Requests the applied operations of each open map. The event `{written, Id, {ok, [{Map, Mark}]}}' follows.
-spec map_marks(node_handle(), Id :: non_neg_integer()) -> ok | {error, busy | closed}.
map_marks(_Node, _Id) -> not_loaded().

%% @doc Starts the syncs that a goal needs. The event `{written, Id, {ok, map_progress()}}' follows. Only syncs that began
%% after the first request with this or a higher ticket count.
-spec map_pursue(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), Ticket :: pos_integer(), map_goal()) ->
    ok | {error, busy | closed | bad_goal}.
map_pursue(_Node, _Id, _Map, _Ticket, _Goal) -> not_loaded().

%% @doc Requests the size and limits of each map. The caller receives
%% `{barrel_p2p, Node, {map_stats, Tag, [{Map, barrel_p2p_map_stats:stats()}]}}'.
-spec map_stats(node_handle(), Tag :: non_neg_integer()) -> ok | {error, busy | closed}.
map_stats(_Node, _Tag) -> not_loaded().

%% @doc Requests what the other replicas of each map may lack. The caller receives
%% `{barrel_p2p, Node, {map_absences, Tag, [{Map, NeededSinceMs, Returns}]}}'. Each return is
%% `{Name, SinceMs, AtMs, Count, Keys}', as `barrel_p2p_map_absence' describes it.
-spec map_absences(node_handle(), Tag :: non_neg_integer()) -> ok | {error, busy | closed}.
map_absences(_Node, _Tag) -> not_loaded().

%% @doc Records that values of a map which stood for removals were dropped, up to a time of writing.
-spec map_note_dropped(node_handle(), Map :: non_neg_integer(), WallMs :: non_neg_integer()) ->
    ok | {error, busy | closed}.
map_note_dropped(_Node, _Map, _WallMs) -> not_loaded().

%%%===================================================================
%%% One distribution channel
%%%===================================================================

%% @doc Opens a dist stream to a member, over the existing link or a new one to one of `addresses'. The caller owns both
%% directions and receives `{up, Peer}' or `{failed, Reason}'.
-spec dist_open(node_handle(), Name :: binary(), dial()) -> stream() | {error, closed}.
dist_open(_Node, _Name, _Opts) -> not_loaded().

%% @doc Like {@link dist_open/3}, for a channel that sleeps.
-spec dist_reopen(node_handle(), Name :: binary(), dial()) -> stream() | {error, closed}.
dist_reopen(_Node, _Name, _Opts) -> not_loaded().

%% @doc Returns a backlog for the channel on this stream, or `none' if its link or its path is a reason
%% to stay awake. A backlog only queues what is sent to it. While it is referenced, the peer can link
%% again with the secret of the present link. If either node stops trusting the other meanwhile, the
%% caller gets `{barrel_p2p, withdrawn, Code}'.
-spec dist_backlog(node_handle(), stream(), if_useful | forced) ->
    {ok, Backlog :: stream(), {inet:ip_address(), inet:port_number()}} | none.
dist_backlog(_Node, _Stream, _Rule) -> not_loaded().

%% @doc Moves the packets of a backlog to a stream. Does nothing if `From' is not a backlog.
-spec dist_move(From :: stream(), To :: stream()) -> ok.
dist_move(_From, _To) -> not_loaded().

%% @doc While a stream is kept, the exit of its owner or its port does not close it. A process that
%% outlives them must then call {@link dist_close/1}.
-spec dist_keep(stream(), IsKept :: boolean()) -> ok.
dist_keep(_Stream, _IsKept) -> not_loaded().

%% @doc Whether the dials to this address prove that no process listens there. Poll it several
%% times a second: once a dial was refused, each call also probes the port.
-spec node_port_closed(node_handle(), {inet:ip_address(), inet:port_number()}) -> boolean().
node_port_closed(_Node, _Address) -> not_loaded().

%% @doc Whether this member has answered the dial under way, or keeps sending on a link.
-spec node_is_answering(node_handle(), Name :: binary()) -> boolean().
node_is_answering(_Node, _Name) -> not_loaded().

%% @doc Like {@link node_is_answering/2}, but `false' while the VM of the member is stuck. Each call also
%% asks the member for the next confirmation.
-spec node_poll_vm(node_handle(), Name :: binary()) -> boolean().
node_poll_vm(_Node, _Name) -> not_loaded().

%% @doc Transfers a direction to another process. The stream closes when that process exits.
-spec dist_owner(stream(), input | output | both, pid()) -> ok | {error, closed}.
dist_owner(_Stream, _Direction, _Pid) -> not_loaded().

-spec dist_peer(stream()) -> peer() | {error, closed}.
dist_peer(_Stream) -> not_loaded().

%% @doc Returns a single-use token for passing this stream to a driver port.
-spec dist_port_token(stream()) -> pos_integer().
dist_port_token(_Stream) -> not_loaded().

%% @doc Starts or stops measuring the CPU time of the driver's callbacks. Returns the statistics since the previous call.
-spec dist_port_timing(boolean()) ->
    {Calls :: non_neg_integer(), Over1Ms :: non_neg_integer(), LongestUs :: non_neg_integer()}.
dist_port_timing(_On) -> not_loaded().

%% @doc Queues whole packets, in the form that `erlang:dist_ctrl_get_data/1' returns with `get_size'. All packets are
%% queued even if the result is `busy'. The caller must then wait for `writable'.
-spec dist_send(stream(), [packet()]) -> ok | busy | {error, closed}.
dist_send(_Stream, _Packets) -> not_loaded().

%% @doc Returns about `Max' bytes of whole packets, oldest first. A tick is `<<>>'. `[]' re-arms the `readable' signal.
-spec dist_recv(stream(), Max :: pos_integer()) -> [binary()] | {error, Reason :: term()}.
dist_recv(_Stream, _Max) -> not_loaded().

%% @doc Sends an empty packet unless something is queued anyway.
-spec dist_tick(stream()) -> ok.
dist_tick(_Stream) -> not_loaded().

%% @doc Packets received and sent, and bytes still queued here: `mf_getstat' of a dist carrier.
-spec dist_stat(stream()) -> {ok, non_neg_integer(), non_neg_integer(), non_neg_integer()}.
dist_stat(_Stream) -> not_loaded().

%% @doc Sends what is queued, then ends the stream; the peer sees its end.
-spec dist_close(stream()) -> ok.
dist_close(_Stream) -> not_loaded().

%%%===================================================================
%%% Streams of applications
%%%===================================================================

%% @doc Sets the process that receives incoming streams with this tag. With `undefined' they are refused.
-spec stream_tag(node_handle(), Tag :: binary(), pid() | undefined) -> ok.
stream_tag(_Node, _Tag, _Pid) -> not_loaded().

%% @doc Opens a stream to a member, as {@link dist_open/3} does. The caller owns it.
-spec stream_open(node_handle(), Name :: binary(), Tag :: binary(), dial()) -> pipe() | {error, closed}.
stream_open(_Node, _Name, _Tag, _Dial) -> not_loaded().

%% @doc Transfers a stream to `Owner', which receives the events in `First', and then messages according
%% to the active mode. If `Watcher' exits before it gets `released', the stream is reset after its data.
-spec stream_owner(pipe(), {Owner :: pid(), Watcher :: pid()}, First :: [term()], active()) ->
    ok | {error, not_owner}.
stream_owner(_Pipe, _Pids, _First, _Active) -> not_loaded().

%% @doc Sets the active mode and returns the previous one. `held' suppresses all messages until stream_owner/4 has
%% transferred the stream.
-spec stream_active(pipe(), active() | held) -> {ok, active()}.
stream_active(_Pipe, _Active) -> not_loaded().

-spec stream_priority(pipe(), 0..255) -> ok.
stream_priority(_Pipe, _Priority) -> not_loaded().

%% @doc Queues all parts and, if `Fin' is true, the end of this direction. On `full' nothing is queued, and the caller
%% later receives one `writable'.
-spec stream_send(pipe(), [binary()], Fin :: boolean()) -> ok | full | {error, closed | {reset, non_neg_integer()}}.
stream_send(_Pipe, _Parts, _Fin) -> not_loaded().

%% @doc Returns exactly `Length' bytes, or all available bytes if it is 0. On `wait' the caller later receives one
%% `readable'. Returns `{error, einval}' for an active stream.
-spec stream_recv(pipe(), Length :: non_neg_integer()) ->
    {ok, binary()} | wait | {error, einval | fin | closed | {reset, non_neg_integer()}}.
stream_recv(_Pipe, _Length) -> not_loaded().

%% @doc Like {@link stream_recv/2}, on a dirty scheduler.
-spec stream_recv_large(pipe(), Length :: non_neg_integer()) ->
    {ok, binary()} | wait | {error, einval | fin | closed | {reset, non_neg_integer()}}.
stream_recv_large(_Pipe, _Length) -> not_loaded().

%% @doc Cancels the caller's wait for `readable' or `writable'. The signal may already be in its mailbox.
-spec stream_give_up(pipe()) -> ok.
stream_give_up(_Pipe) -> not_loaded().

%% @doc Sends what is queued, then ends the stream.
-spec stream_close(pipe()) -> ok.
stream_close(_Pipe) -> not_loaded().

%% @doc Aborts the stream immediately and sends `Code' to the peer.
-spec stream_reset(pipe(), Code :: 0..16#ffffffff) -> ok.
stream_reset(_Pipe, _Code) -> not_loaded().

%% @doc The key `delivery' is `open', or `unused' until the acceptor uses the stream. When this
%% direction has ended it is `{pending, UnsentBytes}', and finally `done' or `{lost, UnsentBytes}'.
-spec stream_info(pipe()) -> map().
stream_info(_Pipe) -> not_loaded().

%% @doc The open streams, oldest first.
-spec stream_list(node_handle()) -> [map()].
stream_list(_Node) -> not_loaded().

-type packet() :: {Size :: non_neg_integer(), [binary()]}.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Returns `term()', not `no_return()', so that dialyzer assumes that the NIFs return.
-spec not_loaded() -> term().
not_loaded() -> erlang:nif_error(native_not_loaded).
