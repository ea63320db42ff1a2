//! The hub: the state that all tasks of an endpoint share, above all the table of its links.
//!
//! Each file in `hub/` adds one job to [`Hub`]: dialling, admission, key pinning, tokens,
//! migration, tunnels, entrances, relaying, deaths behind tunnels, vacancies, witnesses, keep-alives,
//! sleepers, reports and shutdown.
//! The choice of a path is not among them: `steering` and `tunnel_dial` only drive the [policy](super::policy).

mod admission;
mod attempts;
mod candidates;
mod closed_ports;
mod deaths;
mod dial;
mod entrance_dial;
mod entrances;
mod keep_alives;
mod kept_relays;
mod migration;
mod offers;
mod own_dials;
mod path_log;
mod pins;
mod progress;
mod race;
mod relay;
mod reports;
mod shutdown;
mod sleepers;
mod steering;
mod tokens;
mod tunnel_dial;
mod tunnels;
mod vacancies;
mod witnesses;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use self::dial::{Dial, MAX_UNCHECKED_DIALS};
pub(crate) use self::shutdown::CLOSE_REPEATED;
pub use self::sleepers::{OnWithdrawal, SleepRule, Sleeper};
pub(crate) use self::tokens::maintain_token_files;
pub use self::vacancies::MemberNews;
use crate::config::{Config, TunnelConfig};
use crate::engine::{Connection, Engine};
use crate::identity::hello::TokenClaim;
use crate::identity::name::{NodeName, PeerName};
use crate::identity::newkey::NewKey;
use crate::identity::token::TokenTrust;
use crate::identity::trust::TrustStore;
use crate::identity::{Identity, PublicKey};
use crate::link::Upper;
use crate::link::handshake::LocalNode;
use crate::link::losses::Losses;
use crate::link::policy::Trouble;
use crate::link::policy::budget::Budget;
use crate::link::table::LinkTable;
use crate::link::translation::FEATURE_TRANSLATED;
use crate::link::vm_check::FEATURE_VM_CHECK;
use crate::link::{FEATURE_MIGRATION, FEATURE_PIPE_NOTICES, Link};
use crate::seam::{Code, LinkId, Peer};
use crate::socket::icmp::ClosedPort;
use crate::socket::paths::Paths;
use crate::socket::routes::{PathKind, canonical};
use crate::socket::unanswered::UnansweredDials;
use crate::util::log_limit::LogLimiter;

/// The feature bits 0, 2, 4 and 6 to 12, which are always set and never read. A node of 0.6.0 uses
/// a part of the protocol only with a peer that has its bit; `docs/reference/wire.md` lists them.
const FEATURES: u64 = 0b1_1111_1101_0101;

/// Feature bit: the sender's key exists only in memory, and is lost when its process ends.
const FEATURE_EPHEMERAL_KEY: u64 = 8;

/// Feature bit: the sender is hidden and has joined no cluster, like a debug shell. Its key is
/// pinned only if its member record arrives.
const FEATURE_NOT_JOINED: u64 = 32;

pub(crate) struct Hub {
    pub(crate) identity: Arc<Identity>,
    /// Set if the key was not on disk at the start.
    new_key: Option<Arc<NewKey>>,
    hidden: bool,
    pub(crate) name: PeerName,
    pub(crate) incarnation: u64,
    pub(crate) trust: Arc<TrustStore>,
    tokens: Option<Arc<TokenTrust>>,
    pub(crate) handshake_timeout: Duration,
    longest_dial: Duration,
    longest_hang: Duration,
    pub(crate) engine: Arc<Engine>,
    pub(crate) paths: Arc<Paths>,
    /// Links may migrate to other paths.
    migration: bool,
    path_watchdog: Option<Duration>,
    is_keep_alive_fixed: bool,
    stall_timeout: Duration,
    pub(crate) upper: Arc<dyn Upper>,
    /// Guards the links and the dials under way.
    table: Mutex<Table>,
    /// Guards the rate limit of log entries.
    reports: Mutex<LogLimiter>,
    /// Guards the counts of unanswered dials.
    unanswered: Mutex<UnansweredDials>,
    /// See [`MAX_UNCHECKED_DIALS`].
    unchecked_dials: Semaphore,
    /// Guards the handshake counts by outcome.
    handshakes: Mutex<BTreeMap<&'static str, u64>>,
    pub(crate) losses: Arc<Losses>,
    started: Instant,
    closing: AtomicBool,
    /// Counts trust changes, so that an admission in progress can detect one.
    trust_changes: AtomicU64,
    pub(crate) tunnels: TunnelConfig,
    relays: kept_relays::Relays,
    entrances: entrances::Entrances,
    /// Guards the failed dials and the narrow paths.
    path_log: Mutex<path_log::PathLog>,
    comparisons: Budget,
    own_dials: own_dials::OwnDials,
    sleepers: sleepers::Sleepers,
    vacancies: vacancies::Vacancies,
    deaths: witnesses::Deaths,
    tcp_refused: AtomicU64,
    /// Guards the address of the last peer that has claimed the name of this node.
    namesake: Mutex<Option<std::net::SocketAddr>>,
}

struct Table {
    links: LinkTable,
    live: BTreeMap<LinkId, Arc<Link>>,
    /// The members that are being dialled.
    dials: BTreeMap<NodeName, Dial>,
}

impl Hub {
    pub(crate) fn new(
        config: &Config,
        engine: Arc<Engine>,
        paths: Arc<Paths>,
        upper: Arc<dyn Upper>,
    ) -> Arc<Self> {
        Arc::new(Self {
            identity: Arc::clone(&config.identity),
            new_key: config.new_key.clone(),
            hidden: config.hidden,
            name: config.name.clone(),
            incarnation: config.incarnation,
            trust: Arc::clone(&config.trust),
            tokens: config.tokens.clone(),
            handshake_timeout: config.handshake_timeout,
            longest_dial: config.longest_dial,
            longest_hang: config.longest_hang,
            engine,
            paths,
            migration: config.migration,
            path_watchdog: config.path_watchdog,
            is_keep_alive_fixed: config.is_keep_alive_fixed,
            stall_timeout: config.shutdown_stall_timeout,
            upper,
            table: Mutex::new(Table {
                links: LinkTable::new(config.identity.public()),
                live: BTreeMap::new(),
                dials: BTreeMap::new(),
            }),
            reports: Mutex::new(LogLimiter::new(Duration::from_secs(60), 256)),
            unanswered: Mutex::default(),
            unchecked_dials: Semaphore::new(MAX_UNCHECKED_DIALS),
            handshakes: Mutex::default(),
            losses: Arc::new(Losses::new()),
            started: Instant::now(),
            closing: AtomicBool::new(false),
            trust_changes: AtomicU64::new(0),
            tunnels: config.tunnels.clone(),
            relays: kept_relays::Relays::default(),
            entrances: entrances::Entrances::new(),
            path_log: Mutex::default(),
            comparisons: Budget::new(),
            own_dials: own_dials::OwnDials::default(),
            sleepers: sleepers::Sleepers::default(),
            vacancies: vacancies::Vacancies::default(),
            deaths: witnesses::Deaths::default(),
            tcp_refused: AtomicU64::new(0),
            namesake: Mutex::new(None),
        })
    }

    /// Time since this endpoint started.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Starts a liveness check on each link whose peer's own port ICMP reported as closed.
    pub(crate) fn port_closed(self: &Arc<Self>, report: ClosedPort) {
        let address = canonical(report.remote);
        let links: Vec<Arc<Link>> = {
            let table = self.table.lock();
            let all = table.live.values();
            all.filter(|link| link.remote() == address && link.path().kind() == PathKind::Direct)
                .cloned()
                .collect()
        };
        for link in links {
            if self.ends_at_middlebox(&link) {
                link.doubt_path(Trouble::Silence);
                continue;
            }
            self.handle_closed_port(&link);
            // A firewall may reject the dials from other ports, and pass the link.
            if self.paths.local(link.path()).port() == report.local_port {
                self.witness_on_link(&link);
            }
        }
    }

    fn links(&self) -> Vec<Arc<Link>> {
        self.table.lock().live.values().cloned().collect()
    }

    fn links_to(&self, name: &NodeName) -> Vec<Arc<Link>> {
        let table = self.table.lock();
        let Some(holder) = table.links.holder(name) else {
            return Vec::new();
        };
        let ids = table.links.links_of(&holder).iter();
        ids.filter_map(|id| table.live.get(id).cloned()).collect()
    }

    /// Takes a link out of the table; new streams will not use it.
    fn remove_link(&self, link: &Link) {
        let mut table = self.table.lock();
        table.links.remove(link.id);
        table.live.remove(&link.id);
    }

    /// The feature bits of this node's hello.
    fn features(&self) -> u64 {
        #[cfg(feature = "faults")]
        if let Some(simulated) = crate::util::faults::POSE.features {
            return simulated;
        }
        let is_new = |key: &Arc<NewKey>| !key.is_written();
        let is_ephemeral = self.new_key.as_ref().is_some_and(is_new);
        let is_outside = self.hidden && !self.trust.has_seen_member();
        FEATURES
            | FEATURE_VM_CHECK
            | FEATURE_TRANSLATED
            | FEATURE_PIPE_NOTICES
            | if self.migration { FEATURE_MIGRATION } else { 0 }
            | if is_outside { FEATURE_NOT_JOINED } else { 0 }
            | if is_ephemeral {
                FEATURE_EPHEMERAL_KEY
            } else {
                0
            }
    }

    fn local_node(&self, conn: &Connection) -> LocalNode<'_> {
        LocalNode {
            identity: &self.identity,
            name: &self.name,
            incarnation: self.incarnation,
            features: self.features(),
            claim: self
                .tokens_for(conn)
                .map(|tokens| TokenClaim::of(tokens, &self.identity.public())),
        }
    }

    /// The endpoint is being shut down.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }
}

impl Table {
    /// Closes and returns the links that hold the name of a trusted peer under another key, if they
    /// are dead: the peer has rotated that key, or they are silent. With a token the key changes at
    /// each restart without a disk, so a link is also dead if the peer has started later and has
    /// completed its handshake from the address of that link. The same goes for the links that
    /// hold the key of the peer under a former name.
    fn close_replaced_links(
        &mut self,
        peer: &Peer,
        previous_keys: &[PublicKey],
        has_token: bool,
    ) -> Vec<Arc<Link>> {
        let holder = peer.name.member().and_then(|name| self.links.holder(name));
        let has_lost_address = |link: &Link| {
            has_token && link.peer.incarnation < peer.incarnation && link.remote() == peer.address
        };
        let is_dead = |id| {
            let link = self.live.get(id);
            link.is_some_and(|link| link.is_silent() || has_lost_address(link))
        };
        let is_replaced = |holder: &PublicKey| {
            previous_keys.contains(holder)
                || *holder != peer.key && self.links.links_of(holder).iter().all(is_dead)
        };
        let has_former_name = |id| {
            let earlier = self.live.get(id).map(|link| &link.peer);
            earlier.is_some_and(|earlier| {
                earlier.name != peer.name && earlier.incarnation < peer.incarnation
            })
        };
        let mut ids = Vec::new();
        if let Some(old) = holder.filter(is_replaced) {
            ids.extend_from_slice(self.links.links_of(&old));
        }
        let of_key = self.links.links_of(&peer.key);
        if !peer.name.is_client() && of_key.iter().all(|id| has_former_name(id) && is_dead(id)) {
            ids.extend_from_slice(of_key);
        }
        for id in &ids {
            self.links.remove(*id);
        }
        let links: Vec<Arc<Link>> = ids.iter().filter_map(|id| self.live.remove(id)).collect();
        for link in &links {
            link.close(Code::Superseded);
        }
        links
    }

    /// The link for new streams. For a silent one, a dial shows whether the peer has another path.
    fn preferred(&mut self, name: &NodeName) -> Option<Arc<Link>> {
        let key = self.links.holder(name)?;
        self.sync_draining(&key);
        let link = self.live.get(&self.links.preferred(name)?)?;
        (!link.is_silent()).then(|| Arc::clone(link))
    }

    /// The link that would be preferred if it were not silent.
    fn silent(&self, name: &NodeName) -> Option<Arc<Link>> {
        let link = self.live.get(&self.links.preferred(name)?)?;
        link.is_silent().then(|| Arc::clone(link))
    }

    /// Drains the links of a peer that must win no tie against a new link on this kind of path: the
    /// silent ones, and relayed ones, which cannot be the hop of a circuit.
    fn drain_inferior(&self, key: &PublicKey, new: PathKind) {
        let ids = self.links.links_of(key).iter();
        for link in ids.filter_map(|id| self.live.get(id)) {
            let is_relayed = link.path().kind() == PathKind::Circuit && !link.peer.name.is_client();
            if link.is_silent() || is_relayed && new != PathKind::Circuit {
                link.drain();
            }
        }
    }

    /// Marks the peer's draining links in the table. A link can start to drain by itself or at the
    /// peer's request. The table must know this before it breaks a tie, or the two ends could choose
    /// different links.
    fn sync_draining(&mut self, key: &PublicKey) {
        for id in self.links.links_of(key).to_vec() {
            if self.live.get(&id).is_some_and(|link| link.is_draining()) {
                self.links.drain(id);
            }
        }
    }
}

/// Waits for the first task with a result, and aborts the others.
async fn first_answer<T: 'static>(mut asking: JoinSet<Option<T>>) -> Option<T> {
    while let Some(ended) = asking.join_next().await {
        if let Ok(Some(answer)) = ended {
            return Some(answer);
        }
    }
    None
}
