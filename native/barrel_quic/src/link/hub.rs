//! The hub: the state that all tasks of an endpoint share, above all the table of its links.
//!
//! Each file in `hub/` adds one job to [`Hub`]: dialling, admission, key pinning, path changes,
//! log reports and shutdown.

mod dial;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::dial::Dial;
use crate::engine::{Connection, Engine, MAX_CLOSE_TIME, RecvStream, SendStream};
use crate::identity::hello::{Proven, Role, Secret};
use crate::identity::keydir::KeyDirError;
use crate::identity::name::{NodeName, PeerName};
use crate::identity::newkey::NewKey;
use crate::identity::trust::{Contact, Hold, TrustStore};
use crate::identity::{Identity, PublicKey};
use crate::link::control::FEATURE_SEEN;
use crate::link::gate::{Gate, Pressure};
use crate::link::handshake::{self, HandshakeFailure, LocalNode};
use crate::link::table::LinkTable;
use crate::link::{FEATURE_MIGRATION, Link};
use crate::seam::{Code, LinkEnd, LinkId, LinkStats, MigrateError, Peer, SecretRequest, Upper};
use crate::socket::interfaces;
use crate::socket::paths::{CandidateSocket, Paths};
use crate::socket::routes::canonical;
use crate::socket::unanswered::UnansweredDials;
use crate::util::log_limit::Repeats;
use crate::util::panics::{guarded, watched};

/// Feature bits that are always set. Bit 0: both ends of a channel agree before one closes it as
/// idle.
const FEATURES: u64 = 1 | FEATURE_DEFERRED_PIN | FEATURE_SEEN;

/// Feature bit: the node does not write the key of a new peer at once. See [`TrustStore::meet`].
const FEATURE_DEFERRED_PIN: u64 = 4;

/// Feature bit: the sender's key exists only in memory, and is lost when its process ends.
const FEATURE_EPHEMERAL_KEY: u64 = 8;

/// The shortest time that a shutdown allows for sending CONNECTION_CLOSE.
const MIN_CLOSE_TIME: Duration = Duration::from_millis(10);

/// Within this time a lost CONNECTION_CLOSE has been repeated.
pub(crate) const CLOSE_REPEATED: Duration = Duration::from_millis(150);

/// Most links whose addresses are examined: enough to find each interface.
const MAX_SOURCES: usize = 64;

/// How long a displaced link may take to report the end of its streams.
const DISPLACE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Hub {
    pub(crate) identity: Arc<Identity>,
    /// Set if the key was not on disk at the start.
    new_key: Option<Arc<NewKey>>,
    pub(crate) name: PeerName,
    pub(crate) incarnation: u64,
    pub(crate) trust: Arc<TrustStore>,
    pub(crate) handshake_timeout: Duration,
    pub(crate) engine: Arc<Engine>,
    paths: Arc<Paths>,
    /// Links may migrate to other paths.
    migration: bool,
    path_watchdog: Option<Duration>,
    stall_timeout: Duration,
    pub(crate) upper: Arc<dyn Upper>,
    /// Guards the links and the dials under way.
    table: Mutex<Table>,
    /// Guards the rate limit of log entries.
    reports: Mutex<Repeats>,
    /// Guards the counts of unanswered dials.
    unanswered: Mutex<UnansweredDials>,
    /// Guards the handshake counts by outcome.
    handshakes: Mutex<BTreeMap<&'static str, u64>>,
    started: Instant,
    closing: AtomicBool,
    /// Counts trust changes, so that an admission in progress can detect one.
    trust_changes: AtomicU64,
}

struct Table {
    links: LinkTable,
    live: BTreeMap<LinkId, Arc<Link>>,
    /// The members that are being dialled.
    dials: BTreeMap<NodeName, Dial>,
}

impl Hub {
    pub(crate) fn new(
        config: &crate::endpoint::Config,
        engine: Arc<Engine>,
        paths: Arc<Paths>,
        upper: Arc<dyn Upper>,
    ) -> Arc<Self> {
        Arc::new(Self {
            identity: Arc::clone(&config.identity),
            new_key: config.new_key.clone(),
            name: config.name.clone(),
            incarnation: config.incarnation,
            trust: Arc::clone(&config.trust),
            handshake_timeout: config.handshake_timeout,
            engine,
            paths,
            migration: config.migration,
            path_watchdog: config.path_watchdog,
            stall_timeout: config.patience,
            upper,
            table: Mutex::new(Table {
                links: LinkTable::new(config.identity.public()),
                live: BTreeMap::new(),
                dials: BTreeMap::new(),
            }),
            reports: Mutex::new(Repeats::new(Duration::from_secs(60), 256)),
            unanswered: Mutex::default(),
            handshakes: Mutex::default(),
            started: Instant::now(),
            closing: AtomicBool::new(false),
            trust_changes: AtomicU64::new(0),
        })
    }

    /// Time since this endpoint started.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn stats(&self) -> Vec<LinkStats> {
        let links: Vec<Arc<Link>> = self.table.lock().live.values().cloned().collect();
        links.iter().map(|link| link.stats()).collect()
    }

    pub(crate) fn link_count(&self) -> usize {
        self.table.lock().live.len()
    }

    /// Handshake counts by outcome: `accepted`, or the name of a code.
    pub(crate) fn handshakes(&self) -> BTreeMap<&'static str, u64> {
        self.handshakes.lock().clone()
    }

    fn count_handshake(&self, outcome: &'static str) {
        *self.handshakes.lock().entry(outcome).or_default() += 1;
    }

    /// The addresses at which peers see this endpoint, that of the latest link first.
    pub(crate) fn observed_addresses(&self) -> Vec<SocketAddr> {
        let links: Vec<Arc<Link>> = self.table.lock().live.values().cloned().collect();
        let seen = links
            .iter()
            .rev()
            .filter_map(|link| link.observed_address());
        seen.take(MAX_SOURCES).collect()
    }

    /// The local addresses used by links to other machines, the most used first. They are followed by
    /// the source addresses of the routes to `others`.
    pub(crate) fn source_addresses(&self, others: &[SocketAddr]) -> Vec<IpAddr> {
        let links: Vec<Arc<Link>> = {
            let table = self.table.lock();
            let latest = table.live.values().rev();
            latest.take(MAX_SOURCES).cloned().collect()
        };
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for ip in links.iter().filter_map(|link| link.source()) {
            *counts.entry(ip).or_default() += 1;
        }
        let mut sources: Vec<(IpAddr, usize)> = counts.into_iter().collect();
        sources.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        let mut sources: Vec<IpAddr> = sources.into_iter().map(|(ip, _)| ip).collect();
        for ip in others
            .iter()
            .filter_map(|other| interfaces::source_to_other_host(*other))
        {
            if !sources.contains(&ip) {
                sources.push(ip);
            }
        }
        sources
    }

    /// Runs the TLS handshake and the exchange of hellos on an incoming connection.
    pub(crate) async fn accept_connection(self: Arc<Self>, conn: Connection) {
        let Ok(Ok(())) = timeout(self.handshake_timeout, conn.established()).await else {
            return; // A scanner, or a peer that gave up. Not worth a log entry.
        };
        match timeout(self.handshake_timeout, self.accept_hello(&conn)).await {
            Ok(Ok(())) => {}
            Ok(Err(HandshakeFailure::Ended(end))) => {
                // The peer closed before the checks were done. It has also dialled another
                // address, or it is not a node.
                let address = canonical(conn.remote_address());
                tracing::debug!(%address, reason = %end, "a handshake was given up by the peer");
            }
            Ok(Err(failure)) => self.refuse(&conn, &failure, None),
            Err(_) => self.refuse(
                &conn,
                &HandshakeFailure::Malformed("no hello in time"),
                None,
            ),
        }
    }

    /// The acceptor's part of the exchange of hellos.
    async fn accept_hello(self: &Arc<Self>, conn: &Connection) -> Result<(), HandshakeFailure> {
        let exporter = handshake::exporter(conn)?;
        let (mut send, mut recv) = conn.accept_bi().await.map_err(HandshakeFailure::Ended)?;
        let bytes = handshake::read_hello(&mut recv).await?;
        let local = self.local_node();
        let verified = local.verify(&bytes, Role::Dialler, &exporter)?;
        let secrets = self.request_secrets(verified.name()).await?;
        let (hello, secret) = handshake::prove(verified, &secrets)?;
        self.write_key_before_pin(&hello).await;
        let admitted = self.admit(conn, hello, false).await?;
        // Answer with the secret that the peer has used: it may not know the others yet.
        let answer = local.seal(Role::Acceptor, exporter, None, secret);
        handshake::write_hello(&mut send, &answer).await?;
        self.start_link(admitted, (send, recv));
        Ok(())
    }

    async fn request_secrets(&self, name: &PeerName) -> Result<Vec<Secret>, HandshakeFailure> {
        let (answer, waiting) = oneshot::channel();
        self.upper.secret(SecretRequest {
            name: name.clone(),
            answer,
        });
        let secrets = waiting.await.ok().filter(|secrets| !secrets.is_empty());
        secrets.ok_or_else(|| HandshakeFailure::NoSecret(name.clone()))
    }

    /// Checks the key of an authenticated peer against the trust store, and inserts its link into the
    /// table.
    ///
    /// # Cancel safety
    /// Dropping the future, or its result, removes the link from the table. Displaced links stay
    /// closed.
    async fn admit(
        self: &Arc<Self>,
        conn: &Connection,
        hello: Proven,
        dialled: bool,
    ) -> Result<Admitted, HandshakeFailure> {
        let peer = Peer {
            name: hello.name().clone(),
            key: *hello.key(),
            incarnation: hello.incarnation(),
            address: canonical(conn.remote_address()),
            dialled,
            features: hello.features() & self.features(),
        };
        let trust_changes = self.trust_changes.load(Ordering::SeqCst);
        let hold = self.check_trust(&peer, &hello).await?;
        let previous_keys = predecessors(&hello);
        let (mut admitted, displaced) = {
            let mut table = self.table.lock();
            // `shut_down` has listed the links already, and would not close this one.
            if self.is_closing() {
                return Err(HandshakeFailure::Ended(LinkEnd::Local(Code::Shutdown)));
            }
            let mut displaced = table.close_rotated_links(&peer.name, &previous_keys);
            table.sync_draining(&peer.key);
            let admission = table
                .links
                .admit(&peer)
                .map_err(|refusal| HandshakeFailure::Table(refusal, peer.name.clone(), peer.key))?;
            let link = Link::new(
                admission.id,
                peer,
                previous_keys,
                conn.clone(),
                Arc::clone(&self.paths),
            );
            table.live.insert(admission.id, Arc::clone(&link));
            let admitted = Admitted {
                hub: Arc::clone(self),
                link: Some(link),
                hold,
            };
            let older = admission.displaced.iter();
            displaced.extend(older.filter_map(|id| table.live.get(id).cloned()));
            if let Some(loser) = admission.loser.and_then(|id| table.live.get(&id)) {
                loser.drain();
            }
            (admitted, displaced)
        };
        for old in displaced {
            old.close(Code::Superseded);
            // The streams of the dead incarnation end before any of the new one begins.
            let _ = timeout(DISPLACE_TIMEOUT, old.wait_gone()).await;
        }
        // Trust has changed since the check, perhaps before this link was in the table.
        if let Some(link) = &admitted.link
            && self.trust_changes.load(Ordering::SeqCst) != trust_changes
        {
            admitted.hold = self.check_trust(&link.peer, &hello).await?;
        }
        Ok(admitted)
    }

    /// Checks the peer's key on a blocking thread, because the trust store reads files. Returns a
    /// [`Hold`] if the key is not written yet.
    async fn check_trust(
        &self,
        peer: &Peer,
        hello: &Proven,
    ) -> Result<Option<Hold>, HandshakeFailure> {
        let (trust, name, key) = (Arc::clone(&self.trust), peer.name.clone(), peer.key);
        let vouchers = hello.vouchers().clone();
        let contact = Contact {
            dialled: peer.dialled,
            lasting: hello.features() & FEATURE_EPHEMERAL_KEY == 0,
        };
        let check = move || {
            guarded("trust", || {
                trust.follow(&name, &key, &vouchers)?;
                trust.meet(&name, &key, contact)
            })
        };
        match tokio::task::spawn_blocking(check).await {
            Ok(Ok(Ok(hold))) => Ok(hold),
            Ok(Ok(Err(distrust))) => Err(HandshakeFailure::Distrusted(
                Box::new(distrust),
                peer.name.clone(),
                peer.key,
            )),
            Ok(Err(_)) | Err(_) => Err(HandshakeFailure::Malformed("the trust store panicked")),
        }
    }

    /// Writes this node's new key before a peer that pins keys at once can pin it. Otherwise that
    /// peer would refuse this node after a restart with another key.
    async fn write_key_before_pin(self: &Arc<Self>, hello: &Proven) {
        let is_new = |key: &Arc<NewKey>| !key.is_written();
        if hello.features() & FEATURE_DEFERRED_PIN != 0
            || !self.new_key.as_ref().is_some_and(is_new)
        {
            return;
        }
        let hub = Arc::clone(self);
        let write = move || guarded("key", || hub.write_key());
        if let Ok(Ok(Err(error))) = tokio::task::spawn_blocking(write).await {
            tracing::warn!(
                peer = %hello.name(),
                cause = %error,
                "the key of this node is not on the disk, and a peer has pinned it"
            );
        }
    }

    /// Writes the key of this node if it exists only in memory, and then the pending pins.
    pub(crate) fn write_key(&self) -> Result<(), KeyDirError> {
        let Some(key) = self.new_key.as_ref().filter(|key| !key.is_written()) else {
            return Ok(());
        };
        key.write()?;
        if let Err(error) = self.trust.settle_due() {
            // The pins stay in memory, and are written with the next link.
            tracing::warn!(cause = %error, "a key was not pinned");
        }
        Ok(())
    }

    /// Reports the link as up to the layer above and to waiting requests, and spawns its task.
    fn start_link(
        self: &Arc<Self>,
        mut admitted: Admitted,
        control: (SendStream, RecvStream),
    ) -> Arc<Link> {
        let link = admitted.link.take().expect("taken once, here");
        if let Some(hold) = admitted.hold.take() {
            // A panic is logged; the key stays in memory.
            let pinning = pin_when_due(Arc::clone(&self.trust), hold, Arc::clone(&link));
            tokio::spawn(watched("pin", pinning));
        }
        let waiting = match &link.peer.name {
            PeerName::Member(name) => {
                let mut table = self.table.lock();
                table
                    .dials
                    .get_mut(name)
                    .map(|dial| std::mem::take(&mut dial.waiting))
                    .unwrap_or_default()
            }
            PeerName::Client(_) => Vec::new(),
        };
        self.count_handshake("accepted");
        tracing::info!(
            peer = %link.peer.name,
            fingerprint = %link.peer.key.fingerprint(),
            address = %link.peer.address,
            dialled = link.peer.dialled,
            "link up"
        );
        // A panic in `up` is logged and does not affect the link.
        let _ = guarded("link up", || self.upper.up(link.id, &link.peer));
        link.start();
        for waiter in waiting {
            // The request may have timed out.
            let _ = waiter.send(Ok(Arc::clone(&link)));
        }
        let guard = LinkDownGuard {
            hub: Arc::clone(self),
            link: Arc::clone(&link),
            end: LinkEnd::Local(Code::Shutdown),
        };
        tokio::spawn(async move {
            let hub = &guard.hub;
            let end = guard
                .link
                .serve(&hub.upper, control, hub.path_watchdog)
                .await;
            guard.finish(end);
        });
        link
    }

    /// Moves this end of every link to a member to another socket, at this address or on any
    /// port.
    ///
    /// # Errors
    /// Links that could not move stay where they are.
    pub(crate) async fn migrate(
        &self,
        name: &NodeName,
        local: Option<SocketAddr>,
        limit: Duration,
    ) -> Result<(), MigrateError> {
        if !self.migration {
            return Err(MigrateError::Disabled);
        }
        let links: Vec<Arc<Link>> = {
            let table = self.table.lock();
            let all = table.live.values();
            all.filter(|link| link.peer.name.member() == Some(name))
                .cloned()
                .collect()
        };
        let mut sockets: Vec<Arc<CandidateSocket>> = Vec::new();
        let mut moving = JoinSet::new();
        for link in links {
            let taken = sockets
                .iter()
                .find(|to| to.reserve(link.remote(), link.group()));
            let to = match taken {
                Some(to) => Arc::clone(to),
                None => {
                    // Only the first socket gets the requested port.
                    let local = local.map(|local| match sockets.is_empty() {
                        true => local,
                        false => SocketAddr::new(local.ip(), 0),
                    });
                    let to = self.paths.open(local);
                    let to = to.map_err(|cause| MigrateError::Bind(cause.to_string()))?;
                    to.reserve(link.remote(), link.group());
                    sockets.push(Arc::new(to));
                    Arc::clone(&sockets[sockets.len() - 1])
                }
            };
            moving.spawn(async move { link.migrate(&to, limit).await });
        }
        let mut result = Err(MigrateError::NotConnected);
        while let Some(moved) = moving.join_next().await {
            match moved {
                Ok(Ok(())) if result == Err(MigrateError::NotConnected) => result = Ok(()),
                // The link has ended meanwhile.
                Ok(Ok(()) | Err(MigrateError::NotConnected)) | Err(_) => {}
                Ok(error) => result = error,
            }
        }
        result
    }

    /// The numbers of successful and of failed migrations.
    pub(crate) fn migrations(&self) -> (u64, u64) {
        self.paths.migrations()
    }

    /// Closes the sockets that no link uses any more.
    pub(crate) fn sweep(&self) {
        let used = {
            let table = self.table.lock();
            let links = table.live.values();
            links
                .map(|link| (link.quinn_address(), link.peer.dialled))
                .collect()
        };
        self.paths.sweep(&used);
    }

    /// Starts a liveness check on each link to an address whose port ICMP reported as closed.
    pub(crate) fn port_closed(&self, address: SocketAddr) {
        let address = canonical(address);
        let links: Vec<Arc<Link>> = {
            let table = self.table.lock();
            let all = table.live.values();
            all.filter(|link| link.remote() == address)
                .cloned()
                .collect()
        };
        for link in links.into_iter().filter(|link| link.note_port_closed()) {
            // A panic is logged and does not affect the link.
            tokio::spawn(watched("doubt", async move { link.check_liveness().await }));
        }
    }

    /// Closes the links whose key is no longer trusted. Checks the links to `name`, or all links for
    /// `None`. May block on the disk.
    pub(crate) fn close_distrusted(&self, name: Option<&NodeName>) {
        self.trust_changes.fetch_add(1, Ordering::SeqCst);
        let links: Vec<Arc<Link>> = self.table.lock().live.values().cloned().collect();
        let is_selected = |link: &&Arc<Link>| name.is_none() || link.peer.name.member() == name;
        for link in links.iter().filter(is_selected) {
            if !self.trust.still_trusts(&link.peer.name, &link.peer.key) {
                link.close(Code::Distrusted);
            }
        }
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
        if let Some(simulated) = crate::util::faults::AS.features {
            return simulated;
        }
        let is_new = |key: &Arc<NewKey>| !key.is_written();
        let is_ephemeral = self.new_key.as_ref().is_some_and(is_new);
        FEATURES
            | if self.migration { FEATURE_MIGRATION } else { 0 }
            | if is_ephemeral {
                FEATURE_EPHEMERAL_KEY
            } else {
                0
            }
    }

    fn local_node(&self) -> LocalNode<'_> {
        LocalNode {
            identity: &self.identity,
            name: &self.name,
            incarnation: self.incarnation,
            features: self.features(),
        }
    }

    /// Logs a refusal and then closes the connection. With this order the cause is in the log by the
    /// time the peer sees the refusal.
    fn refuse(&self, conn: &Connection, failure: &HandshakeFailure, dialled: Option<&NodeName>) {
        let code = failure.code();
        if let Some((name, key)) = failure.refused_key() {
            self.trust.note_refused(name, key);
        }
        self.count_handshake(describe_refusal(failure).0.as_str());
        self.report_refusal(canonical(conn.remote_address()), failure, dialled);
        conn.close(code);
    }

    fn report_refusal(
        &self,
        address: SocketAddr,
        failure: &HandshakeFailure,
        dialled: Option<&NodeName>,
    ) {
        let code = failure.code();
        let (name, key) = match failure {
            HandshakeFailure::Rejected(_, claimed) => claimed.clone().unzip(),
            HandshakeFailure::UnexpectedKey { name, key, .. }
            | HandshakeFailure::Distrusted(_, name, key)
            | HandshakeFailure::Table(_, name, key) => (Some(name.clone()), Some(*key)),
            HandshakeFailure::NoSecret(name) => (Some(name.clone()), None),
            HandshakeFailure::Ended(_) | HandshakeFailure::Malformed(_) => (None, None),
        };
        let name = name
            .map(|name| name.to_string())
            .or_else(|| dialled.map(ToString::to_string))
            .unwrap_or_else(|| "unknown".into());
        let fingerprint = key.map_or_else(|| "unknown".into(), |key| key.fingerprint());
        // The key excludes the address, which an unauthenticated peer can change at will.
        let what = format!("{code} {name} {fingerprint}");
        let Some(suppressed) = self.reports.lock().admit(self.now(), &what) else {
            return;
        };
        let (code, message) = describe_refusal(failure);
        tracing::warn!(
            peer = %name,
            fingerprint = %fingerprint,
            address = %address,
            code = code.as_str(),
            cause = %failure,
            suppressed,
            "{message}"
        );
    }

    /// Logs that a limit of the gate was reached, with the address that has the most handshakes.
    pub(crate) fn report_pressure(&self, pressure: Pressure, gate: &Gate) {
        let key = format!("{pressure:?}");
        let Some(suppressed) = self.reports.lock().admit(self.now(), &key) else {
            return;
        };
        let (address, handshakes) = match gate.busiest() {
            Some((address, count)) => (address.to_string(), count),
            None => ("unknown".into(), 0),
        };
        tracing::warn!(
            address,
            handshakes,
            cause = %pressure,
            suppressed,
            "many handshakes at once"
        );
    }

    /// Lets the streams send their queued data for at most `limit`, then closes the links.
    pub(crate) async fn shut_down(&self, limit: Duration) {
        let links: Vec<Arc<Link>> = {
            let table = self.table.lock();
            self.closing.store(true, Ordering::Release);
            table.live.values().cloned().collect()
        };
        self.engine.stop_listening();
        let start = Instant::now();
        for link in &links {
            link.finish_streams();
        }
        flush_streams(&links, limit, self.stall_timeout).await;
        let least = limit.clamp(MIN_CLOSE_TIME, CLOSE_REPEATED);
        let left = limit.saturating_sub(start.elapsed());
        let closing = async {
            self.engine.close().await;
            for link in &links {
                link.wait_gone().await;
            }
        };
        let _ = timeout(left.clamp(least, MAX_CLOSE_TIME), closing).await;
    }

    /// The endpoint is being shut down.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }
}

/// Waits until the streams of these links have sent their queued data. A peer that reads nothing
/// for `stall_timeout` is no longer waited for, and loses the rest.
async fn flush_streams(links: &[Arc<Link>], limit: Duration, stall_timeout: Duration) {
    /// Checks without progress before a peer counts as stalled. A single check could follow a pause
    /// of this process, with the acknowledgements still unread in the socket.
    const STALL_CHECKS: u32 = 4;
    let end = Instant::now() + limit;
    let mut waited: Vec<_> = links.iter().map(|link| (link, link.flow(), 0)).collect();
    while !waited.is_empty() {
        let left = end.saturating_duration_since(Instant::now());
        let sent = async {
            for (link, ..) in &waited {
                link.wait_streamless().await;
            }
        };
        if timeout(left.min(stall_timeout / STALL_CHECKS), sent)
            .await
            .is_ok()
            || left.is_zero()
        {
            return;
        }
        waited.retain_mut(|(link, last, silent)| {
            let now = link.flow();
            // Both counts must grow: a stalled reader still acknowledges keep-alives, and a dead
            // peer still gets retransmissions.
            if now.sent != last.sent && now.acknowledged != last.acknowledged {
                (*last, *silent) = (now, 0);
            } else {
                *silent += 1;
            }
            *silent < STALL_CHECKS
        });
    }
}

/// Writes the key of a new peer when its hold is due. Ends earlier if the link ends.
async fn pin_when_due(trust: Arc<TrustStore>, hold: Hold, link: Arc<Link>) {
    let mut reported = false;
    loop {
        tokio::select! {
            () = hold.until_due() => {}
            () = link.wait_gone() => return,
        }
        let (store, name, key) = (Arc::clone(&trust), link.peer.name.clone(), link.peer.key);
        let write = move || {
            name.member()
                .map_or(Ok(true), |node| store.settle(node, &key))
        };
        match tokio::task::spawn_blocking(write).await {
            Ok(Ok(true)) | Err(_) => return,
            // This node has no key directory yet.
            Ok(Ok(false)) => {}
            Ok(Err(error)) => {
                if !reported {
                    tracing::warn!(
                        peer = %link.peer.name,
                        cause = %error,
                        "the key of a new peer is in memory alone, and is not known after a restart"
                    );
                }
                reported = true;
            }
        }
    }
}

/// The previous keys of the peer that vouch for its current key.
fn predecessors(hello: &Proven) -> Vec<PublicKey> {
    hello
        .vouchers()
        .predecessors(hello.key(), SystemTime::now())
}

impl Table {
    /// If the member has rotated its key, closes and returns its links under the previous key. They
    /// are dead.
    fn close_rotated_links(
        &mut self,
        name: &PeerName,
        previous_keys: &[PublicKey],
    ) -> Vec<Arc<Link>> {
        let holder = name.member().and_then(|name| self.links.holder(name));
        let Some(old) = holder.filter(|holder| previous_keys.contains(holder)) else {
            return Vec::new();
        };
        let ids = self.links.links_of(&old).to_vec();
        for id in &ids {
            self.links.remove(*id);
        }
        let links: Vec<Arc<Link>> = ids.iter().filter_map(|id| self.live.remove(id)).collect();
        for link in &links {
            link.close(Code::Superseded);
        }
        links
    }

    fn preferred(&mut self, name: &NodeName) -> Option<Arc<Link>> {
        let key = self.links.holder(name)?;
        self.sync_draining(&key);
        self.live.get(&self.links.preferred(name)?).cloned()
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

/// A link that is in the table but not yet started. Dropping it, as a failed or cancelled handshake
/// does, removes the link from the table.
struct Admitted {
    hub: Arc<Hub>,
    link: Option<Arc<Link>>,
    /// The hold on the peer's key, if that is not written yet.
    hold: Option<Hold>,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        if let Some(link) = self.link.take() {
            self.hub.remove_link(&link);
            link.mark_ended();
        }
    }
}

/// Removes a link and calls [`Upper::down`] when dropped, also when the task is dropped with the
/// runtime.
struct LinkDownGuard {
    hub: Arc<Hub>,
    link: Arc<Link>,
    end: LinkEnd,
}

impl LinkDownGuard {
    fn finish(mut self, end: LinkEnd) {
        self.end = end;
    }
}

impl Drop for LinkDownGuard {
    fn drop(&mut self) {
        let Self { hub, link, end } = self;
        hub.remove_link(link);
        link.mark_ended();
        tracing::info!(peer = %link.peer.name, reason = %end, "link down");
        // A panic in `down` is logged; there is nothing left to close.
        let _ = guarded("link down", || hub.upper.down(link.id, &link.peer, end));
    }
}

/// The refusal code, and a log message that says which side refused.
fn describe_refusal(failure: &HandshakeFailure) -> (Code, &'static str) {
    match failure {
        HandshakeFailure::Ended(LinkEnd::PeerClosed(theirs)) => {
            (*theirs, "a peer refused this node")
        }
        _ => (failure.code(), "a peer was refused"),
    }
}
