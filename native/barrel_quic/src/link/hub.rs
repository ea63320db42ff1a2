//! The hub: what all tasks of one endpoint share. It admits peers and keeps their links.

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
use crate::engine::{Connection, Engine, LONGEST_GOODBYE, RecvStream, SendStream};
use crate::identity::hello::{Proven, Role, Secret};
use crate::identity::keydir::KeyDirError;
use crate::identity::name::{NodeName, PeerName};
use crate::identity::newkey::NewKey;
use crate::identity::trust::{Contact, Hold, TrustStore};
use crate::identity::{Identity, PublicKey};
use crate::link::control::SEES;
use crate::link::gate::{Gate, Pressure};
use crate::link::handshake::{self, Failure, Own};
use crate::link::table::LinkTable;
use crate::link::{Link, MOVES};
use crate::seam::{Code, LinkEnd, LinkId, LinkStats, MigrateError, Peer, SecretRequest, Upper};
use crate::socket::interfaces;
use crate::socket::paths::{Paths, Tried};
use crate::socket::routes::plain;
use crate::socket::unanswered::Tries;
use crate::util::log_limit::Repeats;
use crate::util::panics::{guarded, watched};

/// Feature bits this version has. Bit 0: the two ends of a dist channel agree before one
/// closes it as idle. Bit 1, [`MOVES`], depends on the configuration.
const FEATURES: u64 = 1 | HOLDS | SEES;

/// This node does not write the key of a new peer at once: see [`TrustStore::meet`].
const HOLDS: u64 = 4;

/// The key of the sender is in memory alone, and ends with its process.
const FLEETING: u64 = 8;

/// Least time for the goodbyes to leave.
const GOODBYE: Duration = Duration::from_millis(10);

/// By then a goodbye that was lost has been repeated.
pub(crate) const REPEATED: Duration = Duration::from_millis(150);

/// Links whose addresses are looked at: enough to find each interface.
const MAX_SOURCES: usize = 64;

/// How long a displaced link may take to tell its streams.
const DISPLACE: Duration = Duration::from_secs(1);

pub(crate) struct Hub {
    pub(crate) identity: Arc<Identity>,
    /// That key as long as it is in memory alone.
    new_key: Option<Arc<NewKey>>,
    pub(crate) name: PeerName,
    pub(crate) incarnation: u64,
    pub(crate) trust: Arc<TrustStore>,
    pub(crate) handshake_timeout: Duration,
    pub(crate) engine: Arc<Engine>,
    paths: Arc<Paths>,
    /// Links may move to other paths.
    migration: bool,
    path_watchdog: Option<Duration>,
    patience: Duration,
    pub(crate) upper: Arc<dyn Upper>,
    /// Guards the links and the dials under way.
    table: Mutex<Table>,
    /// Guards the memory of what was reported lately.
    reports: Mutex<Repeats>,
    /// Guards which addresses do not answer.
    tries: Mutex<Tries>,
    /// Guards how handshakes ended, by the code of the refusal.
    handshakes: Mutex<BTreeMap<&'static str, u64>>,
    started: Instant,
    closing: AtomicBool,
    /// How often links were judged anew.
    judged: AtomicU64,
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
            patience: config.patience,
            upper,
            table: Mutex::new(Table {
                links: LinkTable::new(config.identity.public()),
                live: BTreeMap::new(),
                dials: BTreeMap::new(),
            }),
            reports: Mutex::new(Repeats::new(Duration::from_secs(60), 256)),
            tries: Mutex::default(),
            handshakes: Mutex::default(),
            started: Instant::now(),
            closing: AtomicBool::new(false),
            judged: AtomicU64::new(0),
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

    /// How many handshakes ended how: `accepted`, or the name of a code.
    pub(crate) fn handshakes(&self) -> BTreeMap<&'static str, u64> {
        self.handshakes.lock().clone()
    }

    fn count_handshake(&self, outcome: &'static str) {
        *self.handshakes.lock().entry(outcome).or_default() += 1;
    }

    /// The addresses at which peers see this endpoint, that of the latest link first.
    pub(crate) fn seen(&self) -> Vec<SocketAddr> {
        let links: Vec<Arc<Link>> = self.table.lock().live.values().cloned().collect();
        let seen = links.iter().rev().filter_map(|link| link.seen());
        seen.take(MAX_SOURCES).collect()
    }

    /// The addresses of this machine that links to other machines use, that of most links first, then those
    /// by which it would reach `others`.
    pub(crate) fn sources(&self, others: &[SocketAddr]) -> Vec<IpAddr> {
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
            .filter_map(|other| interfaces::source_abroad(*other))
        {
            if !sources.contains(&ip) {
                sources.push(ip);
            }
        }
        sources
    }

    // Accepting

    /// Serves an incoming connection up to a link.
    pub(crate) async fn welcome(self: Arc<Self>, conn: Connection) {
        let Ok(Ok(())) = timeout(self.handshake_timeout, conn.established()).await else {
            return; // A scanner, or a peer that gave up: nothing to tell anybody.
        };
        match timeout(self.handshake_timeout, self.receive(&conn)).await {
            Ok(Ok(())) => {}
            Ok(Err(Failure::Ended(end))) => {
                // It gave up before it was judged; it dialled another address
                // too, or it was no peer at all.
                let address = plain(conn.remote_address());
                tracing::debug!(%address, reason = %end, "a handshake was given up by the peer");
            }
            Ok(Err(failure)) => self.refuse(&conn, &failure, None),
            Err(_) => self.refuse(&conn, &Failure::Grammar("no hello in time"), None),
        }
    }

    /// The acceptor's part of the exchange of hellos.
    async fn receive(self: &Arc<Self>, conn: &Connection) -> Result<(), Failure> {
        let exporter = handshake::exporter(conn)?;
        let (mut send, mut recv) = conn.accept_bi().await.map_err(Failure::Ended)?;
        let bytes = handshake::read_hello(&mut recv).await?;
        let own = self.own();
        let verified = own.verify(&bytes, Role::Dialler, &exporter)?;
        let secrets = self.ask_secrets(verified.name()).await?;
        let (hello, secret) = handshake::prove(verified, &secrets)?;
        self.keep_key_for(&hello).await;
        let admitted = self.admit(conn, hello, false).await?;
        // Proven with the secret that the peer holds: it may not know the others yet.
        let answer = own.seal(Role::Acceptor, exporter, None, secret);
        handshake::write_hello(&mut send, &answer).await?;
        self.begin(admitted, (send, recv));
        Ok(())
    }

    async fn ask_secrets(&self, name: &PeerName) -> Result<Vec<Secret>, Failure> {
        let (answer, waiting) = oneshot::channel();
        self.upper.secret(SecretRequest {
            name: name.clone(),
            answer,
        });
        let secrets = waiting.await.ok().filter(|secrets| !secrets.is_empty());
        secrets.ok_or_else(|| Failure::NoSecret(name.clone()))
    }

    // Links

    /// Judges a proven peer and gives its link a place.
    ///
    /// # Cancel safety
    /// Dropping the future, or its result, frees the place. Links that were
    /// displaced stay so.
    async fn admit(
        self: &Arc<Self>,
        conn: &Connection,
        hello: Proven,
        dialled: bool,
    ) -> Result<Admitted, Failure> {
        let peer = Peer {
            name: hello.name().clone(),
            key: *hello.key(),
            incarnation: hello.incarnation(),
            address: plain(conn.remote_address()),
            dialled,
            features: hello.features() & self.features(),
        };
        let judged = self.judged.load(Ordering::SeqCst);
        let hold = self.ask_trust(&peer, &hello).await?;
        let before = predecessors(&hello);
        let (mut admitted, displaced) = {
            let mut table = self.table.lock();
            // Those that are there by now are finished, and no other would be.
            if self.is_closing() {
                return Err(Failure::Ended(LinkEnd::Local(Code::Shutdown)));
            }
            let mut displaced = table.take_over(&peer.name, &before);
            table.refresh(&peer.key);
            let admission = table
                .links
                .admit(&peer)
                .map_err(|refusal| Failure::Table(refusal, peer.name.clone(), peer.key))?;
            let link = Link::new(
                admission.id,
                peer,
                before,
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
            let _ = timeout(DISPLACE, old.wait_gone()).await;
        }
        // Trust has changed since it was asked, and this link was not there to be closed.
        if let Some(link) = &admitted.link
            && self.judged.load(Ordering::SeqCst) != judged
        {
            admitted.hold = self.ask_trust(&link.peer, &hello).await?;
        }
        Ok(admitted)
    }

    /// The trust store is files: asked on a thread that may wait for a disk. Answers the hold on a
    /// key that is not written yet.
    async fn ask_trust(&self, peer: &Peer, hello: &Proven) -> Result<Option<Hold>, Failure> {
        let (trust, name, key) = (Arc::clone(&self.trust), peer.name.clone(), peer.key);
        let vouchers = hello.vouchers().clone();
        let contact = Contact {
            dialled: peer.dialled,
            lasting: hello.features() & FLEETING == 0,
        };
        let judge = move || {
            guarded("trust", || {
                trust.follow(&name, &key, &vouchers)?;
                trust.meet(&name, &key, contact)
            })
        };
        match tokio::task::spawn_blocking(judge).await {
            Ok(Ok(Ok(hold))) => Ok(hold),
            Ok(Ok(Err(distrust))) => Err(Failure::Distrusted(
                Box::new(distrust),
                peer.name.clone(),
                peer.key,
            )),
            Ok(Err(_)) | Err(_) => Err(Failure::Grammar("the trust store panicked")),
        }
    }

    /// A peer that writes the keys of new nodes at once must not know one that ends with this
    /// process: the next one of this name would be refused there.
    async fn keep_key_for(self: &Arc<Self>, hello: &Proven) {
        let is_new = |key: &Arc<NewKey>| !key.is_written();
        if hello.features() & HOLDS != 0 || !self.new_key.as_ref().is_some_and(is_new) {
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

    /// Writes the key of this node, if it is in memory alone, and the pins that waited for it.
    pub(crate) fn write_key(&self) -> Result<(), KeyDirError> {
        let Some(key) = self.new_key.as_ref().filter(|key| !key.is_written()) else {
            return Ok(());
        };
        key.write()?;
        if let Err(error) = self.trust.settle_due() {
            // they are in memory, and written with the next link
            tracing::warn!(cause = %error, "a key was not pinned");
        }
        Ok(())
    }

    /// The link is up: tells everybody, and serves it until it ends.
    fn begin(
        self: &Arc<Self>,
        mut admitted: Admitted,
        control: (SendStream, RecvStream),
    ) -> Arc<Link> {
        let link = admitted.link.take().expect("taken once, here");
        if let Some(hold) = admitted.hold.take() {
            // A panic is logged; the key stays in memory.
            let settling = settle(Arc::clone(&self.trust), hold, Arc::clone(&link));
            tokio::spawn(watched("pin", settling));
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
        // A panic above is logged; the link itself is sound.
        let _ = guarded("link up", || self.upper.up(link.id, &link.peer));
        link.begin();
        for tell in waiting {
            // Whoever gave up waiting does not want to know.
            let _ = tell.send(Ok(Arc::clone(&link)));
        }
        let served = Served {
            hub: Arc::clone(self),
            link: Arc::clone(&link),
            end: LinkEnd::Local(Code::Shutdown),
        };
        tokio::spawn(async move {
            let hub = &served.hub;
            let end = served
                .link
                .serve(&hub.upper, control, hub.path_watchdog)
                .await;
            served.tell(end);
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
        let mut sockets: Vec<Arc<Tried>> = Vec::new();
        let mut moving = JoinSet::new();
        for link in links {
            let taken = sockets
                .iter()
                .find(|to| to.takes(link.remote(), link.kind()));
            let to = match taken {
                Some(to) => Arc::clone(to),
                None => {
                    // The port that was asked for is that of the first one.
                    let local = local.map(|local| match sockets.is_empty() {
                        true => local,
                        false => SocketAddr::new(local.ip(), 0),
                    });
                    let to = self.paths.open(local);
                    let to = to.map_err(|cause| MigrateError::Bind(cause.to_string()))?;
                    to.takes(link.remote(), link.kind());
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
                // It has ended meanwhile.
                Ok(Ok(()) | Err(MigrateError::NotConnected)) | Err(_) => {}
                Ok(error) => result = error,
            }
        }
        result
    }

    /// How many migrations moved this end of a link, and how many left it where it was.
    pub(crate) fn migrations(&self) -> (u64, u64) {
        self.paths.migrations()
    }

    /// Closes the sockets that no link uses any more.
    pub(crate) fn sweep(&self) {
        let used = {
            let table = self.table.lock();
            let links = table.live.values();
            links
                .map(|link| (link.known(), link.peer.dialled))
                .collect()
        };
        self.paths.sweep(&used);
    }

    /// The port of whoever is at that address was said to be closed.
    pub(crate) fn port_closed(&self, address: SocketAddr) {
        let address = plain(address);
        let links: Vec<Arc<Link>> = {
            let table = self.table.lock();
            let all = table.live.values();
            all.filter(|link| link.remote() == address)
                .cloned()
                .collect()
        };
        for link in links.into_iter().filter(|link| link.refused()) {
            // A panic is logged; the link is as it was.
            tokio::spawn(watched("doubt", async move { link.settle_doubt().await }));
        }
    }

    /// Closes the links whose key is not trusted any more: to that member, or to anybody.
    /// Reads the trust store, so it may wait for a disk.
    pub(crate) fn distrust(&self, name: Option<&NodeName>) {
        self.judged.fetch_add(1, Ordering::SeqCst);
        let links: Vec<Arc<Link>> = self.table.lock().live.values().cloned().collect();
        let meant = |link: &&Arc<Link>| name.is_none() || link.peer.name.member() == name;
        for link in links.iter().filter(meant) {
            if !self.trust.still_trusts(&link.peer.name, &link.peer.key) {
                link.close(Code::Distrusted);
            }
        }
    }

    /// Takes a link out of the table; new streams will not use it.
    fn forget(&self, link: &Link) {
        let mut table = self.table.lock();
        table.links.remove(link.id);
        table.live.remove(&link.id);
    }

    /// The feature bits that are told.
    fn features(&self) -> u64 {
        #[cfg(feature = "faults")]
        if let Some(posed) = crate::util::faults::AS.features {
            return posed;
        }
        let is_new = |key: &Arc<NewKey>| !key.is_written();
        let fleeting = self.new_key.as_ref().is_some_and(is_new);
        FEATURES | if self.migration { MOVES } else { 0 } | if fleeting { FLEETING } else { 0 }
    }

    fn own(&self) -> Own<'_> {
        Own {
            identity: &self.identity,
            name: &self.name,
            incarnation: self.incarnation,
            features: self.features(),
        }
    }

    /// Says in the log that a peer was not accepted, and closes the connection: in this order, so
    /// that whoever has heard of the refusal finds its cause there.
    fn refuse(&self, conn: &Connection, failure: &Failure, dialled: Option<&NodeName>) {
        let code = failure.code();
        if let Some((name, key)) = failure.refused_key() {
            self.trust.note_refused(name, key);
        }
        self.count_handshake(who_refused(failure).0.as_str());
        self.report_refusal(plain(conn.remote_address()), failure, dialled);
        conn.close(code);
    }

    fn report_refusal(&self, address: SocketAddr, failure: &Failure, dialled: Option<&NodeName>) {
        let code = failure.code();
        let (name, key) = match failure {
            Failure::Rejected(_, claimed) => claimed.clone().unzip(),
            Failure::Another { name, key, .. }
            | Failure::Distrusted(_, name, key)
            | Failure::Table(_, name, key) => (Some(name.clone()), Some(*key)),
            Failure::NoSecret(name) => (Some(name.clone()), None),
            Failure::Ended(_) | Failure::Grammar(_) => (None, None),
        };
        let name = name
            .map(|name| name.to_string())
            .or_else(|| dialled.map(ToString::to_string))
            .unwrap_or_else(|| "unknown".into());
        let fingerprint = key.map_or_else(|| "unknown".into(), |key| key.fingerprint());
        // The address of a stranger changes at will; it must not make a new report.
        let what = format!("{code} {name} {fingerprint}");
        let Some(suppressed) = self.reports.lock().admit(self.now(), &what) else {
            return;
        };
        let (code, message) = who_refused(failure);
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

    /// Says that strangers press at the gate, and who most.
    pub(crate) fn pressed(&self, pressure: Pressure, gate: &Gate) {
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

    // The end

    /// Ends everything in good order: streams send what was taken, for `limit` at
    /// most, then links say goodbye.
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
        send_the_rest(&links, limit, self.patience).await;
        let least = limit.clamp(GOODBYE, REPEATED);
        let left = limit.saturating_sub(start.elapsed());
        let closing = async {
            self.engine.close().await;
            for link in &links {
                link.wait_gone().await;
            }
        };
        let _ = timeout(left.clamp(least, LONGEST_GOODBYE), closing).await;
    }

    /// The endpoint is being shut down.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }
}

/// Waits until the streams of these links have sent what they took. A peer that takes nothing
/// for `patience` loses the rest, and holds nobody up.
async fn send_the_rest(links: &[Arc<Link>], limit: Duration, patience: Duration) {
    /// Looks without progress before a peer is given up. One alone could follow a pause of
    /// this process, with the acknowledgements still in the socket.
    const LOOKS: u32 = 4;
    let end = Instant::now() + limit;
    let mut waited: Vec<_> = links.iter().map(|link| (link, link.flow(), 0)).collect();
    while !waited.is_empty() {
        let left = end.saturating_duration_since(Instant::now());
        let sent = async {
            for (link, ..) in &waited {
                link.wait_streamless().await;
            }
        };
        if timeout(left.min(patience / LOOKS), sent).await.is_ok() || left.is_zero() {
            return;
        }
        waited.retain_mut(|(link, before, silent)| {
            let now = link.flow();
            // A reader that stands still acknowledges keep-alives, and a dead peer is sent the
            // same again.
            if now.sent != before.sent && now.acknowledged != before.acknowledged {
                (*before, *silent) = (now, 0);
            } else {
                *silent += 1;
            }
            *silent < LOOKS
        });
    }
}

/// Writes the key of a new peer when it has shown that it stays.
async fn settle(trust: Arc<TrustStore>, hold: Hold, link: Arc<Link>) {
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
            // this node has no key directory yet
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

/// The keys that vouch for that of the peer.
fn predecessors(hello: &Proven) -> Vec<PublicKey> {
    hello
        .vouchers()
        .predecessors(hello.key(), SystemTime::now())
}

impl Table {
    /// A member has a new key. What is left of its links under the old ones is dead, and is
    /// closed.
    fn take_over(&mut self, name: &PeerName, before: &[PublicKey]) -> Vec<Arc<Link>> {
        let holder = name.member().and_then(|name| self.links.holder(name));
        let Some(old) = holder.filter(|holder| before.contains(holder)) else {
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
        self.refresh(&key);
        self.live.get(&self.links.preferred(name)?).cloned()
    }

    /// Learns which links to a peer are drained: a link may decide this itself,
    /// and so may the peer. Whoever judges must not be behind the facts, or
    /// the two ends would judge by different ones.
    fn refresh(&mut self, key: &PublicKey) {
        for id in self.links.links_of(key).to_vec() {
            if self.live.get(&id).is_some_and(|link| link.is_draining()) {
                self.links.drain(id);
            }
        }
    }
}

/// A link that has its place in the table and is not served yet. If it does not
/// come to that, because its handshake fails or is given up, the place is free
/// again.
struct Admitted {
    hub: Arc<Hub>,
    link: Option<Arc<Link>>,
    /// On the key of the peer, if that is not written yet.
    hold: Option<Hold>,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        if let Some(link) = self.link.take() {
            self.hub.forget(&link);
            link.end();
        }
    }
}

/// A link that is served. Tells its end, also when its task is dropped with the
/// runtime.
struct Served {
    hub: Arc<Hub>,
    link: Arc<Link>,
    end: LinkEnd,
}

impl Served {
    fn tell(mut self, end: LinkEnd) {
        self.end = end;
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        let Self { hub, link, end } = self;
        hub.forget(link);
        link.end();
        tracing::info!(peer = %link.peer.name, reason = %end, "link down");
        // A panic in `down` is logged; there is nothing left to close.
        let _ = guarded("link down", || hub.upper.down(link.id, &link.peer, end));
    }
}

/// The code of whoever refused the other, and who that was.
fn who_refused(failure: &Failure) -> (Code, &'static str) {
    match failure {
        Failure::Ended(LinkEnd::PeerClosed(theirs)) => (*theirs, "a peer refused this node"),
        _ => (failure.code(), "a peer was refused"),
    }
}
