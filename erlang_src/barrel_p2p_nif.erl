%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The boundary to the Rust core: native functions and nothing else.
%%%
%%% Every function here is implemented by `priv/barrel_p2p_nif.so' (crate
%%% `barrel_nif'), or by the C stand-in of `c_src_stub' which answers each call
%%% with `native_stub'. Loading is the business of {@link barrel_p2p_native},
%%% explicitly and not by `-on_load': an embedded OTP 25 release starts its
%%% distribution before it runs on_load handlers.
%%%
%%% No function blocks. Those that touch a file or a socket run on a dirty
%%% scheduler. What takes time answers later with a message
%%% `{barrel_p2p, Handle, Signal}':
%%%
%%% <pre>
%%% Handle   Signal                     to            meaning
%%% node     {secret, Id, Name}         secrets pid   a handshake asks for the secrets it may prove; answer with node_secret/3
%%% node     {incoming, Stream, Peer}   acceptor pid  a peer opened a dist stream; take it with dist_owner/3
%%% node     {down, Reason}             owner         the endpoint failed; the handle is dead
%%% node     events                     gossip owner  something happened; call gossip_take/2 until it answers []
%%% node     addresses                  gossip owner  interfaces or links have changed: where do others reach this node?
%%% node     {way, Id, Name}            gossip owner  how is this node reached? answer with gossip_way/4
%%% node     {views, Tag, A, P}         caller        the answer to gossip_views/2
%%% node     {tree, Tag, Stats}         caller        the answer to gossip_tree/2
%%% node     {sync_lags, Tag, Lags}     caller        the answer to gossip_sync_lags/2
%%% node     {map_stats, Tag, Maps}     caller        the answer to map_stats/2
%%% node     {identified, Tag, Result}  caller        the end of node_identify/4
%%% node     {migrated, Tag, Result}    caller        the end of node_migrate/5
%%% stream   {up, Peer}                 opener        dist_open/3 succeeded
%%% stream   {failed, Reason}           opener        dist_open/3 failed
%%% stream   readable                   input         packets wait; call dist_recv/2 until it answers []
%%% stream   writable                   output        dist_send/2 may be called again
%%% stream   {closed, Reason}           output        the stream has ended
%%% node     {opened, Pipe, Tag, Peer}  of the tag    a peer opened a stream of an application; hand it on with stream_owner/4
%%% pipe     {up, Peer}                 opener        stream_open/4 succeeded
%%% pipe     {failed, Reason}           opener        stream_open/4 failed
%%% pipe     readable                   who waits     ask stream_recv/2 again
%%% pipe     writable                   who waits     ask stream_send/3 again
%%% log      ready                      log pid       call log_drain/0 until it answers []
%%% </pre>
%%%
%%% What a stream of an application brings goes to its owner as
%%% `{barrel_p2p_stream, Pipe, Event}': see {@link barrel_p2p_streams}.
-module(barrel_p2p_nif).

%% Library
-export([build_info/0, load/1, log_attach/1, log_drain/0, log_level/1]).
%% Identity and trust
-export([
    generate_keypair/0,
    load_keypair/1,
    save_keypair/3,
    ensure_keypair/1,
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
    trust_saw/2
]).
%% Endpoint files
-export([lease_publish/4, lease_renew/1, lease_release/1, lease_lookup/2, lease_list/1]).
%% The endpoint
-export([
    node_open/1,
    node_alone/2,
    node_close/2,
    node_acceptor/2,
    node_secret/3,
    node_info/1,
    node_links/1,
    node_sources/2,
    node_identify/4,
    node_migrate/5,
    node_cut/2,
    node_distrust/2,
    node_write_key/2,
    rotate_certificate/2
]).
%% Membership, services and broadcasts
-export([
    gossip_start/2,
    gossip_way/4,
    gossip_join/2,
    gossip_leave/1,
    gossip_addresses/4,
    gossip_forget/3,
    gossip_views/2,
    gossip_tree/2,
    gossip_sync_lags/2,
    gossip_register/4,
    gossip_unregister/3,
    gossip_broadcast/3,
    gossip_take/2
]).
%% The clock
-export([hlc_now/0, hlc_update/2]).
%% Replicated maps
-export([map_id/1, map_open/4, map_close/3, map_put/5, map_recall/6, map_remove/4, map_reject/4, map_show/4]).
-export([map_sort/4, map_stats/2]).
%% One distribution channel
-export([
    dist_open/3,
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

-export_type([
    gossip_opts/0,
    map_opts/0,
    told/0,
    write_error/0,
    node_handle/0, stream/0, pipe/0, dial/0, active/0, trust/0, trust_mode/0, lease/0, public_key/0, peer/0, open_opts/0,
    trusted/0, refused_key/0, trust_counts/0, log_entry/0
]).

-opaque node_handle() :: reference().
-opaque stream() :: reference().
%% a stream of an application
-opaque pipe() :: reference().
-opaque trust() :: reference().
-opaque lease() :: reference().
-type public_key() :: <<_:256>>.
%% `strict_vouched': a placed key may name its successor
-type trust_mode() :: tofu | strict | strict_vouched | off.
-type peer() :: #{
    %% proven node name, or for a client its host part alone
    name := binary(),
    client := boolean(),
    key := public_key(),
    incarnation := non_neg_integer(),
    %% where the peer's datagrams come from
    address := {inet:ip_address(), inet:port_number()},
    %% this side dialled the link
    dialled := boolean(),
    %% bits of the hello that both sides have
    features := non_neg_integer()
}.
-type dial() :: #{
    %% where to look when there is no link
    addresses := [{inet:ip_address(), inet:port_number()}],
    %% whoever proves another key is refused, unless this one vouches for it; `undefined': the
    %% trust store alone decides
    key := public_key() | undefined,
    secret := binary(),
    timeout_ms := pos_integer()
}.
%% as `inet:setopts/2' has it
-type active() :: boolean() | once | 1..32767.
-type open_opts() :: #{
    %% node name of a member, host part alone for a client
    name := binary(),
    client := boolean(),
    %% `undefined' = identity in memory
    key_dir := binary() | undefined,
    %% `undefined' = certificate in memory
    cert_dir := binary() | undefined,
    trust := trust(),
    %% `any' = IPv6 and IPv4 on one socket
    ip := any | inet:ip_address(),
    %% tried in this order; 0 = any free port
    ports := [inet:port_number()],
    owner := pid(),
    secrets := pid(),
    handshake_timeout_ms := pos_integer(),
    keep_alive_ms := pos_integer(),
    idle_timeout_ms := pos_integer(),
    icmp_hints := boolean(),
    %% links may move to other addresses
    migration := boolean(),
    %% silence after which this end of a link is moved to another port; 0 = never
    path_watchdog_ms := non_neg_integer(),
    threads := pos_integer(),
    send_window := pos_integer(),
    receive_window := pos_integer(),
    pull_budget := pos_integer(),
    max_datagram := pos_integer(),
    congestion := patient | cubic | bbr
}.
-type gossip_opts() :: #{
    %% where others can dial this node, the most useful first; at most 4
    addresses := [{inet:ip_address(), inet:port_number()}],
    %% others do not connect to this node by themselves
    hidden := boolean(),
    owner := pid(),
    %% `undefined': five, and everybody in a small cluster
    active_size := pos_integer() | undefined,
    small_cluster_size := non_neg_integer(),
    passive_size := pos_integer(),
    arwl := pos_integer(),
    prwl := pos_integer(),
    shuffle_length := pos_integer(),
    shuffle_period_ms := pos_integer(),
    probe_period_ms := pos_integer(),
    suspect_timeout_ms := pos_integer(),
    idle_timeout_ms := pos_integer(),
    max_members := pos_integer(),
    departed_ttl_ms := pos_integer(),
    max_clock_drift_ms := pos_integer(),
    contact_retry_ms := pos_integer(),
    %% those that are asked until they have answered, also when this node is not alone
    contacts := [Name :: binary()],
    handshake_timeout_ms := pos_integer(),
    drain_timeout_ms := pos_integer(),
    %% the file of the stores; `undefined' = nothing is kept, no map persists
    data_dir := binary() | undefined
}.
-type map_opts() :: #{
    persist := boolean(),
    prune_on_peer_down := boolean(),
    tombstone_ttl_ms := pos_integer()
}.
%% Names of nodes are binaries: whoever turns them into atoms counts them.
-type told() ::
    %% the gossip failed and begins anew, with empty stores; what follows is of the new one
    restarted
    | joined
    | left
    %% after `left': another node keeps the name of this one
    | name_lost
    %% the members and services that a contact knew when it was joined precede this event
    | {contact_joined, Name :: binary()}
    | {join_failed, Name :: binary(), Reason :: term()}
    | {peer_up, Name :: binary()}
    | {peer_down, Name :: binary(), graceful | nodedown | dropped | blocked}
    | {node_up, Name :: binary()}
    | {node_down, Name :: binary(), left | unreachable}
    %% what is known of a member now, before the `node_up' or `node_down' that it is about
    | {member, Name :: binary(), #{
        key := public_key(),
        addresses := [{inet:ip_address(), inet:port_number()}],
        incarnation := non_neg_integer(),
        reachable := boolean(),
        hidden := boolean()
    }}
    | {member_gone, Name :: binary()}
    | {partitioned, boolean()}
    | {service_up, Name :: binary(), Key :: binary(), Value :: binary()}
    %% the name may be empty: of a node that is forgotten already
    | {service_down, Name :: binary(), Key :: binary(), Value :: binary(),
        removed | unreachable | left | restarted | forgotten}
    %% what follows is the registry from the beginning
    | services_reset
    %% all services there are have been told: after a reset, and after the first agreement with somebody
    | services_complete
    %% maps are named by 64 bits of the hash of their name
    | {map_put, Map :: non_neg_integer(), Key :: binary(), Value :: binary()}
    | {map_removed, Map :: non_neg_integer(), Key :: binary()}
    %% what others kept of a map that was opened is here: writes may be acknowledged
    | {map_ready, Map :: non_neg_integer()}
    %% a map was opened without what the disk has of it; told again with another cause
    | {map_unread, Map :: non_neg_integer(), Cause :: binary()}
    %% it has that now, which was told before
    | {map_read, Map :: non_neg_integer()}
    %% whether the file of the stores can be used
    | {disk, ok | {error, #{text := binary(), file := binary(), remedy := binary()}}}
    | {broadcast, Body :: binary()}
    %% a write was done or refused; what it changed was told before
    | {written, Id :: non_neg_integer(), ok | {more, Last :: binary()} | {sorted, [Key :: binary()]} | {error, write_error()}}
    %% for the log
    | {info, binary()}.
%% `{disk, Text}': it is not durable. It is seen, it is tried again, it may be lost with this node.
%% `full' is the budget of a store; `reserved' an empty value, or a key that begins with a zero byte.
%% `not_found' and `up' are answers to `gossip_forget/3' alone.
-type write_error() :: too_large | full | reserved | no_such_map | busy | not_found | up | {disk, Text :: binary()}.
-type trusted() :: #{
    name := binary(),
    client := boolean(),
    key := public_key(),
    fingerprint := binary(),
    %% seconds since the epoch, from the file
    added_at := non_neg_integer(),
    %% seconds since the epoch; `undefined' when its node was not seen since the key was placed
    last_seen := non_neg_integer() | undefined,
    %% `tofu': pinned at the first contact
    origin := tofu | placed,
    %% `false': in memory, until its node has shown that it stays
    written := boolean()
}.
-type refused_key() :: #{
    %% node name, or the host of a client
    name := binary(),
    client := boolean(),
    key := public_key(),
    %% seconds since the epoch
    refused_at := non_neg_integer()
}.
-type trust_counts() :: #{
    pins := non_neg_integer(),
    %% keys that are in memory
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

%% @doc What was built: `#{name, version, kind => native | stub, rustc, features}'.
-spec build_info() -> map().
build_info() -> not_loaded().

%% @doc Loads the library `File' (its name without `.so'); for `barrel_p2p_native' only.
%% The one function that stays Erlang: `erlang:load_nif/2' serves the module that calls it,
%% and writes its stubs over the code of all functions of the library, also of one that has
%% yet to return.
-spec load(File :: string()) -> ok | already_loaded | {error, {atom(), string()}}.
load(File) ->
    case erlang:load_nif(File, 0) of
        {error, {reload, _}} -> already_loaded;
        Result -> Result
    end.

%% @doc Makes `Pid' the receiver of `{barrel_p2p, log, ready}'.
-spec log_attach(pid()) -> ok.
log_attach(_Pid) -> not_loaded().

%% @doc Takes at most 64 log entries, oldest first; `[]' arms the bell again.
-spec log_drain() -> [log_entry()].
log_drain() -> not_loaded().

%% @doc The least severe level that Rust hands up. Takes effect at once.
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

%% @doc Loads the pair in `Dir', or makes and saves one; answers the public key.
-spec ensure_keypair(Dir :: binary()) -> {ok, public_key()} | {error, term()}.
ensure_keypair(_Dir) -> not_loaded().

%% @doc Gives a directory a new pair, for which the old key vouches so many milliseconds. Answers the new key, and
%% where the old files are. A running endpoint keeps the old pair until it is opened again.
-spec rotate_keypair(Dir :: binary(), OverlapMs :: pos_integer()) ->
    {ok, public_key(), Backup :: binary()} | {error, term()}.
rotate_keypair(_Dir, _OverlapMs) -> not_loaded().

%% @doc The printable fingerprint of a public key.
-spec fingerprint(public_key()) -> binary().
fingerprint(_Key) -> not_loaded().

%% @doc Opens the trust store of a key directory; one store per directory, however often it is opened.
-spec trust_open(Dir :: binary() | undefined, trust_mode(), MaxPins :: pos_integer()) ->
    {ok, trust()} | {error, term()}.
trust_open(_Dir, _Mode, _MaxPins) -> not_loaded().

-spec trust_set_mode(trust(), trust_mode()) -> ok.
trust_set_mode(_Trust, _Mode) -> not_loaded().

%% @doc The mode; `strict' also for `strict_vouched'.
-spec trust_mode(trust()) -> tofu | strict | off.
trust_mode(_Trust) -> not_loaded().

-spec trust_lookup(trust(), Name :: binary()) -> {ok, public_key()} | {error, not_found | term()}.
trust_lookup(_Trust, _Name) -> not_loaded().

%% @doc Places a key; `new' refuses to replace a different one with `key_mismatch'.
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

%% @doc How many keys of members there are.
-spec trust_counts(trust()) -> {ok, trust_counts()} | {error, term()}.
trust_counts(_Trust) -> not_loaded().

%% @doc These nodes are here now. Writes the dates of all nodes that were seen since the last call.
-spec trust_saw(trust(), Names :: [binary()]) -> ok | {error, term()}.
trust_saw(_Trust, _Names) -> not_loaded().

%%%===================================================================
%%% Endpoint files: <Dir>/<node>.endpoint, locked while their node lives
%%%===================================================================

%% @doc Publishes where a node listens. `duplicate_name' when a living process holds the name.
-spec lease_publish(Dir :: binary(), Name :: binary(), Host :: binary(), inet:port_number()) ->
    {ok, lease()} | {error, duplicate_name | term()}.
lease_publish(_Dir, _Name, _Host, _Port) -> not_loaded().

%% @doc Writes the file again when it is gone, was replaced or overwritten. `duplicate_name' when another living process
%% has taken the name meanwhile. After an error it may be tried again.
-spec lease_renew(lease()) -> {ok, intact | restored} | {error, duplicate_name | released | term()}.
lease_renew(_Lease) -> not_loaded().

%% @doc Withdraws the file. Also done when the handle is garbage-collected.
-spec lease_release(lease()) -> ok.
lease_release(_Lease) -> not_loaded().

%% @doc Where a living node listens; a file left by a dead one answers `stale'.
-spec lease_lookup(Dir :: binary(), Name :: binary()) ->
    {ok, Host :: binary(), inet:port_number()} | {error, not_found | stale | term()}.
lease_lookup(_Dir, _Name) -> not_loaded().

%% @doc All living nodes of the directory.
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
        %% `false': the key is in memory until node_write_key/2
        written := boolean()
    }}
    | {error, term()}.
node_open(_Opts) -> not_loaded().

%% @doc A handle without an endpoint, for a VM that is not distributed: its gossip serves
%% this VM alone. Closed with `Owner'.
-spec node_alone(Name :: binary(), Owner :: pid()) -> {ok, node_handle()} | {error, term()}.
node_alone(_Name, _Owner) -> not_loaded().

%% @doc Flushes what was taken, closes every link with CONNECTION_CLOSE and the socket. What a
%% peer has not taken is lost after `Ms', and when it takes nothing for half a second.
-spec node_close(node_handle(), Ms :: non_neg_integer()) -> ok.
node_close(_Node, _Ms) -> not_loaded().

%% @doc Makes `Pid' the receiver of incoming dist streams, at first those that wait.
-spec node_acceptor(node_handle(), pid()) -> ok | {error, closed}.
node_acceptor(_Node, _Pid) -> not_loaded().

%% @doc Answers `{secret, Id, Name}' with the secrets that the peer may prove.
-spec node_secret(node_handle(), Id :: non_neg_integer(), Secrets :: [binary()]) -> ok.
node_secret(_Node, _Id, _Secrets) -> not_loaded().

%% @doc `address', `links' (how many), `small_buffer', `handshakes' and `migrations' by outcome, and what has gone through the socket: `sent_bytes', `received_bytes'.
-spec node_info(node_handle()) -> map() | {error, closed}.
node_info(_Node) -> not_loaded().

%% @doc One map per link: peer(), with `local' (the address of this end), `streams', `rtt_us', `latest_rtt_us', `min_rtt_us', `rtt_var_us', `mtu', `cwnd',
%% `in_flight', `sent_bytes', `received_bytes', `sent_packets', `lost_packets', `doubts' (ICMP said that its port is
%% closed), `draining'.
-spec node_links(node_handle()) -> [map()].
node_links(_Node) -> not_loaded().

%% @doc `Used': the addresses of this machine that links to other machines use, that of most links first, then those by which
%% `Others' would be reached. `Seen': where peers see this endpoint, the latest link first. Sends nothing.
-spec node_sources(node_handle(), Others :: [Address]) -> {Used :: [inet:ip_address()], Seen :: [Address]} when
    Address :: {inet:ip_address(), inet:port_number()}.
node_sources(_Node, _Others) -> not_loaded().

%% @doc Makes a link to whichever member is at an address. The caller gets
%% `{barrel_p2p, Node, {identified, Tag, {ok, Name} | {error, Reason}}}', with the reasons of {@link dist_open/3}.
-spec node_identify(node_handle(), Tag :: non_neg_integer(), {inet:ip_address(), inet:port_number()}, Secret :: binary()) ->
    ok | {error, closed}.
node_identify(_Node, _Tag, _Address, _Secret) -> not_loaded().

%% @doc Moves this end of the links to a member to another socket, at this address, or at that of the endpoint and
%% any port. The caller hears `{barrel_p2p, Node, {migrated, Tag, ok | {error, Reason}}}'; after an error one
%% stayed where it was.
-spec node_migrate(
    node_handle(),
    Tag :: non_neg_integer(),
    Name :: binary(),
    Local :: {inet:ip_address(), inet:port_number()} | undefined,
    TimeoutMs :: pos_integer()
) -> ok | {error, closed}.
node_migrate(_Node, _Tag, _Name, _Local, _TimeoutMs) -> not_loaded().

%% @doc From now on every datagram to or from these addresses is dropped, and no others: a
%% network that is cut, for tests. Nothing that comes over the network can ask for it.
-spec node_cut(node_handle(), [{inet:ip_address(), inet:port_number()}]) -> ok | {error, closed}.
node_cut(_Node, _Addresses) -> not_loaded().

%% @doc Closes the links whose key is not trusted any more, to that node or to anybody, and forgets members whose key
%% is refused now. For after a change of the trust store.
-spec node_distrust(node_handle(), Name :: binary() | undefined) -> ok | {error, closed}.
node_distrust(_Node, _Name) -> not_loaded().

%% @doc Writes key and certificate of a new node, which are in memory until then.
-spec node_write_key(node_handle(), CertDir :: binary() | undefined) -> ok | {error, closed | term()}.
node_write_key(_Node, _CertDir) -> not_loaded().

%% @doc Makes a new certificate and key in a directory, and has the endpoint use them for later connections. Answers
%% where the old files are. An operator's own certificate is not touched.
-spec rotate_certificate(Dir :: binary(), node_handle() | undefined) -> {ok, Backup :: binary()} | {error, term()}.
rotate_certificate(_Dir, _Node) -> not_loaded().

%%%===================================================================
%%% Membership, services and broadcasts
%%%===================================================================

%% @doc Starts the gossip of an open endpoint; it ends with the endpoint.
-spec gossip_start(node_handle(), gossip_opts()) -> ok | {error, closed | term()}.
gossip_start(_Node, _Opts) -> not_loaded().

%% @doc Answers `{way, Id, Name}': where else that node may be, and the secret shared with it.
-spec gossip_way(node_handle(), Id :: non_neg_integer(), [{inet:ip_address(), inet:port_number()}], Secret :: binary()) ->
    ok | {error, closed}.
gossip_way(_Node, _Id, _Addresses, _Secret) -> not_loaded().

%% @doc Joins through a node, again and again for as long as this one is alone, or the other is one of `contacts'
%% and has not answered.
-spec gossip_join(node_handle(), Name :: binary()) -> ok | {error, busy | closed}.
gossip_join(_Node, _Name) -> not_loaded().

-spec gossip_leave(node_handle()) -> ok | {error, busy | closed}.
gossip_leave(_Node) -> not_loaded().

%% @doc Announces where this node is reached, the most useful address first, and its outside address if it has one.
%% A record has four places for all of them, of which a hidden node needs one.
-spec gossip_addresses(node_handle(), [Address], Outside :: [Address], IsHidden :: boolean()) -> ok | {error, busy | closed} when
    Address :: {inet:ip_address(), inet:port_number()}.
gossip_addresses(_Node, _Addresses, _Outside, _IsHidden) -> not_loaded().

%% @doc Lets all members forget one that is unreachable. `{written, Id, Result}' follows among the events.
-spec gossip_forget(node_handle(), Id :: non_neg_integer(), Name :: binary()) -> ok | {error, busy | closed}.
gossip_forget(_Node, _Id, _Name) -> not_loaded().

%% @doc Asks for the views; the caller hears `{barrel_p2p, Node, {views, Tag, Active, Passive}}'.
-spec gossip_views(node_handle(), Tag :: non_neg_integer()) -> ok | {error, busy | closed}.
gossip_views(_Node, _Tag) -> not_loaded().

%% @doc Asks for the figures of the broadcast tree; the caller hears `{barrel_p2p, Node, {tree, Tag, Stats}}'.
-spec gossip_tree(node_handle(), Tag :: non_neg_integer()) -> ok | {error, busy | closed}.
gossip_tree(_Node, _Tag) -> not_loaded().

%% @doc Asks how many milliseconds ago each store was last found equal to that of another node; the caller hears
%% `{barrel_p2p, Node, {sync_lags, Tag, [{members | services | maps, Ms}]}}'. Maps have an element each.
-spec gossip_sync_lags(node_handle(), Tag :: non_neg_integer()) -> ok | {error, busy | closed}.
gossip_sync_lags(_Node, _Tag) -> not_loaded().

%% @doc Registers or changes an entry of this node. `{written, Id, Result}' follows among the events.
-spec gossip_register(node_handle(), Id :: non_neg_integer(), Key :: binary(), Value :: binary()) ->
    ok | {error, busy | closed}.
gossip_register(_Node, _Id, _Key, _Value) -> not_loaded().

-spec gossip_unregister(node_handle(), Id :: non_neg_integer(), Key :: binary()) -> ok | {error, busy | closed}.
gossip_unregister(_Node, _Id, _Key) -> not_loaded().

%% @doc Sends a message to all members. `{written, Id, Result}' follows; `full' is for too much at once.
-spec gossip_broadcast(node_handle(), Id :: non_neg_integer(), Body :: binary()) -> ok | {error, busy | closed}.
gossip_broadcast(_Node, _Id, _Body) -> not_loaded().

%% @doc Takes events, oldest first, at most `Most'; `[]' arms the bell.
-spec gossip_take(node_handle(), Most :: pos_integer()) -> [told()] | {error, closed}.
gossip_take(_Node, _Most) -> not_loaded().

%%%===================================================================
%%% The clock
%%%===================================================================

%% @doc A stamp: 48 bits of milliseconds above a counter of 16 bits. Each is greater than all before.
-spec hlc_now() -> non_neg_integer().
hlc_now() -> not_loaded().

%% @doc Takes a stamp of another node and gives the next one, unless it is too far ahead: by so many milliseconds.
-spec hlc_update(Stamp :: non_neg_integer(), MaxDriftMs :: non_neg_integer()) ->
    {ok, non_neg_integer()} | {error, AheadMs :: non_neg_integer()}.
hlc_update(_Stamp, _MaxDriftMs) -> not_loaded().

%%%===================================================================
%%% Replicated maps
%%%===================================================================

%% @doc The number that stands for a map, from its name.
-spec map_id(Name :: binary()) -> non_neg_integer().
map_id(_Name) -> not_loaded().

%% @doc Keeps a map here, with what the disk has of it if it is to persist. `{written, Id, Result}' follows among
%% the events, and `{map_ready, Map}'; both also when it is open.
-spec map_open(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), map_opts()) ->
    ok | {error, busy | closed}.
map_open(_Node, _Id, _Map, _Opts) -> not_loaded().

%% @doc Keeps a map no longer, here and on the disk. `{written, Id, ok}' follows.
-spec map_close(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer()) -> ok | {error, busy | closed}.
map_close(_Node, _Id, _Map) -> not_loaded().

%% @doc Writes a value. `{written, Id, Result}' follows, behind what it changed; if the map persists, when the
%% value is durable.
-spec map_put(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), Key :: binary(), Value :: binary()) ->
    ok | {error, busy | closed}.
map_put(_Node, _Id, _Map, _Key, _Value) -> not_loaded().

%% @doc Writes a value that a reader has from before the gossip began anew. All that anybody knows of the key wins
%% against it. If only `Alone', it is not written where something of others has come since. `{written, Id, Result}' follows
%% as for a value.
-spec map_recall(node_handle(), Id, Map, Key :: binary(), Value :: binary(), Alone :: boolean()) ->
    ok | {error, busy | closed}
when
    Id :: non_neg_integer(), Map :: non_neg_integer().
map_recall(_Node, _Id, _Map, _Key, _Value, _Alone) -> not_loaded().

%% @doc Removes a key, also one that is not there. `{written, Id, Result}' follows as for a value.
-spec map_remove(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), Key :: binary()) ->
    ok | {error, busy | closed}.
map_remove(_Node, _Id, _Map, _Key) -> not_loaded().

%% @doc This value of another node is not to be shown here. `{map_removed, Map, Key}' follows, unless the key has
%% another value by then.
-spec map_reject(node_handle(), Map :: non_neg_integer(), Key :: binary(), Value :: binary()) ->
    ok | {error, busy | closed}.
map_reject(_Node, _Map, _Key, _Value) -> not_loaded().

%% @doc Tells again what is shown, of the keys behind `After' in the order of their bytes: up to a thousand
%% `map_put' among the events, then `{written, Id, ok | {more, Last} | {error, no_such_map}}'.
-spec map_show(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), After :: binary()) ->
    ok | {error, busy | closed}.
map_show(_Node, _Id, _Map, _After) -> not_loaded().

%% @doc Sorts keys by the time when their values were written, the newest first. `{written, Id, {sorted, Keys}}' follows among
%% the events, without those that have no value. It describes the entries as of the preceding events.
-spec map_sort(node_handle(), Id :: non_neg_integer(), Map :: non_neg_integer(), Keys :: [binary()]) ->
    ok | {error, busy | closed}.
map_sort(_Node, _Id, _Map, _Keys) -> not_loaded().

%% @doc Asks how much each map holds and may hold. The answer is a message to the caller,
%% `{barrel_p2p, Node, {map_stats, Tag, [{Map, barrel_p2p_map_stats:stats()}]}}'.
-spec map_stats(node_handle(), Tag :: non_neg_integer()) -> ok | {error, busy | closed}.
map_stats(_Node, _Tag) -> not_loaded().

%%%===================================================================
%%% One distribution channel
%%%===================================================================

%% @doc Opens a dist stream to a member, over the existing link or a new one to one of `Addresses'.
%% The caller becomes owner of both directions and hears `{up, Peer}' or `{failed, Reason}'.
-spec dist_open(node_handle(), Name :: binary(), dial()) -> stream() | {error, closed}.
dist_open(_Node, _Name, _Opts) -> not_loaded().

%% @doc Hands a direction to another process; its death closes the stream.
-spec dist_owner(stream(), input | output | both, pid()) -> ok | {error, closed}.
dist_owner(_Stream, _Direction, _Pid) -> not_loaded().

-spec dist_peer(stream()) -> peer() | {error, closed}.
dist_peer(_Stream) -> not_loaded().

%% @doc A number with which one driver port can be opened for this stream.
-spec dist_port_token(stream()) -> pos_integer().
dist_port_token(_Stream) -> not_loaded().

%% @doc Starts or stops to measure the processor time of the driver's callbacks. Answers the figures since the last call.
-spec dist_port_timing(boolean()) ->
    {Calls :: non_neg_integer(), Over1Ms :: non_neg_integer(), LongestUs :: non_neg_integer()}.
dist_port_timing(_On) -> not_loaded().

%% @doc Queues whole packets, each as `erlang:dist_ctrl_get_data/1' gives it with `get_size'.
%% All of them are taken, also when the answer is `busy': wait for `writable' then.
-spec dist_send(stream(), [packet()]) -> ok | busy | {error, closed}.
dist_send(_Stream, _Packets) -> not_loaded().

%% @doc Takes whole packets, oldest first, about `Max' bytes; a tick is `<<>>'. `[]' arms the bell.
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

%% @doc Makes a process hear of the streams that peers open with this tag; `undefined': they are refused.
-spec stream_tag(node_handle(), Tag :: binary(), pid() | undefined) -> ok.
stream_tag(_Node, _Tag, _Pid) -> not_loaded().

%% @doc Opens a stream to a member, as {@link dist_open/3} does. The caller owns it.
-spec stream_open(node_handle(), Name :: binary(), Tag :: binary(), dial()) -> pipe() | {error, closed}.
stream_open(_Node, _Name, _Tag, _Dial) -> not_loaded().

%% @doc Hands a stream to another process; its death closes the stream. It is told the events of
%% the list first, then what the active mode gives it.
-spec stream_owner(pipe(), pid(), First :: [term()], active()) -> ok | {error, not_owner}.
stream_owner(_Pipe, _Pid, _First, _Active) -> not_loaded().

%% @doc Sets the active mode, and answers the one before. `held': the owner is told nothing at all
%% until stream_owner/4 has given the stream to another one.
-spec stream_active(pipe(), active() | held) -> {ok, active()}.
stream_active(_Pipe, _Active) -> not_loaded().

-spec stream_priority(pipe(), 0..255) -> ok.
stream_priority(_Pipe, _Priority) -> not_loaded().

%% @doc Queues all of it, and then, if `Fin', the end of this direction. `full': nothing was
%% taken, and the caller is told `writable' once.
-spec stream_send(pipe(), [binary()], Fin :: boolean()) -> ok | full | {error, closed | {reset, non_neg_integer()}}.
stream_send(_Pipe, _Parts, _Fin) -> not_loaded().

%% @doc Takes exactly so many bytes, or with 0 what is there. `wait': the caller is told
%% `readable' once. `einval': the stream is active.
-spec stream_recv(pipe(), Length :: non_neg_integer()) ->
    {ok, binary()} | wait | {error, einval | fin | closed | {reset, non_neg_integer()}}.
stream_recv(_Pipe, _Length) -> not_loaded().

%% @doc The same on a dirty scheduler.
-spec stream_recv_large(pipe(), Length :: non_neg_integer()) ->
    {ok, binary()} | wait | {error, einval | fin | closed | {reset, non_neg_integer()}}.
stream_recv_large(_Pipe, _Length) -> not_loaded().

%% @doc The caller waits no longer. It may have been told already.
-spec stream_give_up(pipe()) -> ok.
stream_give_up(_Pipe) -> not_loaded().

%% @doc Sends what is queued, then ends the stream.
-spec stream_close(pipe()) -> ok.
stream_close(_Pipe) -> not_loaded().

%% @doc Ends the stream at once; the peer is told the code.
-spec stream_reset(pipe(), Code :: 0..16#ffffffff) -> ok.
stream_reset(_Pipe, _Code) -> not_loaded().

-spec stream_info(pipe()) -> map().
stream_info(_Pipe) -> not_loaded().

%% @doc The open streams, oldest first.
-spec stream_list(node_handle()) -> [map()].
stream_list(_Node) -> not_loaded().

-type packet() :: {Size :: non_neg_integer(), [binary()]}.

%%%===================================================================
%%% Internal
%%%===================================================================

%% `term()', not `no_return()': dialyzer must believe that native functions return.
-spec not_loaded() -> term().
not_loaded() -> erlang:nif_error(native_not_loaded).
