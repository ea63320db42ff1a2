//! The initiator's side of the hub: opens streams, and dials the links that they need.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::Hub;
use super::admission::{Proof, predecessors};
use super::candidates::Scope;
use super::progress::{Progress, Stall};
use super::race::NEXT_ADDRESS;
use super::tunnels::NewPath;
use crate::engine::{Connection, Start, into_control};
use crate::identity::PublicKey;
use crate::identity::hello::{Reject, Role, Secret};
use crate::identity::name::NodeName;
use crate::identity::token::TokenRefusal;
use crate::link::Link;
use crate::link::handshake;
use crate::link::refusal::HandshakeFailure;
use crate::link::streams::IfDraining;
use crate::link::table::MAX_PER_PEER;
use crate::seam::{Code, LinkEnd, OpenError, OpenRequest, Peer};
use crate::socket::interfaces;
use crate::socket::paths::CandidateSocket;
use crate::socket::probe::{self, Refusal};
use crate::socket::routes::{PathKind, canonical, is_tunnel, unrouted_address};
use crate::stream::Stream;
use crate::util::panics::catch_panic_async;

/// Time without an answer after which a member without a known NAT is asked to dial back. Its
/// firewall may admit only replies. This is half of one attempt by default, and longer than a slow
/// handshake.
const DIAL_BACK_DELAY: Duration = Duration::from_secs(2);

/// Dials that may wait for an answer without a check that their datagrams leave this machine. Each can
/// hold 20 kB of the buffer that all links share. Further dials make that check first.
pub(super) const MAX_UNCHECKED_DIALS: usize = 2;

/// A peer with this many links is not dialled while its latest one may recover. Each outage can leave
/// a link that streams keep open, and at [`MAX_PER_PEER`] the oldest one is closed with its channel.
const CROWDED: usize = MAX_PER_PEER / 2;

/// A dial under way.
pub(super) struct Dial {
    addresses: Vec<SocketAddr>,
    key: Option<PublicKey>,
    /// The widest scope of the requests.
    scope: watch::Sender<Scope>,
    is_unanswered: bool,
    pub(super) progress: Progress,
    pub(super) waiting: Vec<Waiting>,
}

/// The link that a stream or a circuit needs.
pub(super) struct LinkRequest<'a> {
    pub(super) name: &'a NodeName,
    pub(super) key: Option<PublicKey>,
    pub(super) addresses: &'a [SocketAddr],
    pub(super) secrets: Vec<Secret>,
    pub(super) tag: &'a [u8],
    pub(super) scope: Scope,
}

/// A connection after its TLS handshake, with its socket if that is not the main one. The socket must
/// be held until the connection is a link.
pub(super) type Connected = (Connection, Option<CandidateSocket>);

/// A request that waits for a dial.
type Waiting = oneshot::Sender<Result<Arc<Link>, OpenError>>;

/// The node that a dial must reach.
#[derive(Clone)]
pub(super) struct Target {
    /// `None`: whichever member is at the address.
    pub(super) name: Option<NodeName>,
    pub(super) key: Option<PublicKey>,
    /// At least one. If the peer refuses a secret, the next one is tried.
    pub(super) secrets: Vec<Secret>,
    pub(super) scope: watch::Receiver<Scope>,
    pub(super) progress: Progress,
}

impl Target {
    fn has_secret(&self, secret: &Secret) -> bool {
        self.secrets.iter().any(|own| own.is_same(secret))
    }

    /// Whichever member is at the address.
    pub(super) fn any(secrets: Vec<Secret>) -> Self {
        Self {
            name: None,
            key: None,
            secrets,
            scope: watch::channel(Scope::OneHop).1,
            progress: Progress::default(),
        }
    }
}

impl Hub {
    // Opening

    /// Opens a stream over the link to that member, dialling it when there is
    /// none. `started` receives the stream before any of its events.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the stream; a dial under way goes on for
    /// other requests, and its link drains if there are none.
    pub(crate) async fn open(
        self: &Arc<Self>,
        request: &OpenRequest,
        started: impl Fn(Stream, &Peer),
    ) -> Result<(), OpenError> {
        match timeout(request.timeout, self.open_in_time(request, started)).await {
            Ok(result) => result,
            Err(_) => Err(OpenError::Timeout),
        }
    }

    async fn open_in_time(
        self: &Arc<Self>,
        request: &OpenRequest,
        started: impl Fn(Stream, &Peer),
    ) -> Result<(), OpenError> {
        let may_search = (self.upper.directory()).is_some_and(|all| all.may_search(&request.tag));
        let wanted = LinkRequest {
            name: &request.name,
            key: request.key,
            addresses: &request.addresses,
            secrets: Vec::from_iter(Secret::new(request.secret.as_slice())),
            tag: &request.tag,
            scope: if may_search {
                Scope::Search
            } else {
                Scope::Known
            },
        };
        let mut may_share = true;
        loop {
            let shared = may_share.then(|| self.link_to_share(&wanted)).flatten();
            let (link, known, if_draining) = if let Some(link) = shared {
                // A link that has failed may still be in the table at the next try.
                may_share = false;
                (link, true, IfDraining::Share)
            } else if let Some((link, known)) = self.link_to(&wanted).await? {
                (link, known, IfDraining::Refuse)
            } else {
                continue;
            };
            if let Some(key) = request.key.filter(|key| !link.matches_key(key)) {
                return Err(self.refuse_unexpected_key(&link.peer, key));
            }
            let events = Arc::clone(&request.events);
            let opening = link.open(&request.tag, if_draining, events, |stream| {
                started(stream, &link.peer)
            });
            let opened = tokio::select! {
                biased;
                opened = opening => opened,
                () = link.conn.silent() => continue,
            };
            match opened {
                // Retry on another link. A reused link may have died because the peer restarted.
                // Any link may have just been superseded, or drained as idle.
                Err(OpenError::Link(end)) if known || was_retired(&end) => {
                    self.table.lock().links.drain(link.id);
                }
                // The peer has dialled this link, and has sought a former node with this name.
                // That is no answer to the dial of this request.
                Err(OpenError::Link(LinkEnd::PeerClosed(Code::ChangedKey)))
                    if !link.peer.dialled =>
                {
                    self.table.lock().links.drain(link.id);
                }
                Err(OpenError::Link(end)) => return Err(to_open_error(end)),
                result => return result,
            }
        }
    }

    /// A draining link that other streams keep open, if its use saves a dial or lets the preferred
    /// link close. A channel can stay on the loser of a tie for as long as both nodes run.
    fn link_to_share(&self, request: &LinkRequest<'_>) -> Option<Arc<Link>> {
        let (preferred, siblings) = {
            let mut table = self.table.lock();
            let ids = table.links.links_of(&table.links.holder(request.name)?);
            let live = ids.iter().filter_map(|id| table.live.get(id));
            let siblings: Vec<_> = live.filter(|link| link.is_draining()).cloned().collect();
            (table.preferred(request.name), siblings)
        };
        let may_replace_preferred = |link: &Link| match &preferred {
            Some(other) => other.stream_count() == 0 && link.path().kind() == PathKind::Direct,
            None => true,
        };
        siblings.into_iter().rfind(|link| {
            link.stream_count() > 0
                && may_replace_preferred(link)
                && request.key.is_none_or(|key| link.matches_key(&key))
                && link.is_answering()
        })
    }

    /// Records and logs that the peer has the requested name but not the expected key.
    fn refuse_unexpected_key(&self, peer: &Peer, known: PublicKey) -> OpenError {
        self.trust.note_refused(&peer.name, &peer.key);
        let failure = HandshakeFailure::UnexpectedKey {
            known,
            name: peer.name.clone(),
            key: peer.key,
        };
        let what = format!("another {} {}", peer.name, peer.key.fingerprint());
        if self.requires_token() {
            tracing::info!(peer = %peer.name, "a dial has found the successor of a member");
        } else if let Some(suppressed) = self.reports.lock().admit(self.now(), &what) {
            tracing::warn!(
                peer = %peer.name,
                fingerprint = %peer.key.fingerprint(),
                address = %peer.address,
                cause = %failure,
                suppressed,
                "no stream is opened to a peer with an unexpected key"
            );
        }
        OpenError::RefusedHere(failure.code())
    }

    /// The link to use, and whether it existed before. `None`: the caller must retry.
    pub(super) async fn link_to(
        self: &Arc<Self>,
        request: &LinkRequest<'_>,
    ) -> Result<Option<(Arc<Link>, bool)>, OpenError> {
        let (waiting, untried, expects_other_key) = {
            let mut table = self.table.lock();
            if self.closing.load(Ordering::Acquire) {
                return Err(OpenError::Closed);
            }
            // A link under another key does not count: only a dial shows whether the expected node is up.
            let is_expected =
                |link: &Arc<Link>| request.key.is_none_or(|key| link.matches_key(&key));
            let known = table.preferred(request.name);
            if let Some(link) =
                known.filter(|link| request.addresses.is_empty() || is_expected(link))
            {
                return Ok(Some((link, true)));
            }
            let has_via = self.tunnels.via.is_some() && !request.secrets.is_empty();
            if request.addresses.is_empty() && !has_via && !table.dials.contains_key(request.name) {
                return Err(OpenError::NoAddress);
            }
            let (waiter, waiting) = oneshot::channel();
            let (mut untried, mut expects_other_key) = (false, false);
            if let Some(dial) = table.dials.get_mut(request.name) {
                let mut wanted = request.addresses.iter();
                untried = wanted.any(|one| !dial.addresses.contains(one));
                if request.scope > *dial.scope.borrow() {
                    dial.scope.send_replace(request.scope);
                }
                expects_other_key = dial.key != request.key;
                dial.progress.note_request();
                dial.waiting.push(waiter);
            } else {
                if request.secrets.is_empty() {
                    return Err(OpenError::NoSecret);
                }
                let scope = watch::Sender::new(request.scope);
                let target = Target {
                    name: Some(request.name.clone()),
                    key: request.key,
                    secrets: request.secrets.clone(),
                    scope: scope.subscribe(),
                    progress: Progress::default(),
                };
                let dial = Dial {
                    addresses: request.addresses.to_vec(),
                    key: request.key,
                    scope,
                    is_unanswered: false,
                    progress: target.progress.clone(),
                    waiting: vec![waiter],
                };
                table.dials.insert(request.name.clone(), dial);
                tokio::spawn(Arc::clone(self).dial(
                    request.name.clone(),
                    target,
                    request.addresses.to_vec(),
                ));
            }
            (waiting, untried, expects_other_key)
        };
        let outcome = tokio::select! {
            outcome = waiting => outcome,
            () = self.await_futile_dial(request.name), if request.scope == Scope::Search => {
                return Err(OpenError::Unreachable(request.addresses.to_vec()));
            }
            never = self.request_dial_back_later(request) => never,
        };
        match outcome {
            Ok(Ok(link)) => Ok(Some((link, false))),
            // The failed dial was another request's, and did not try all addresses of this one.
            Ok(Err(error)) if untried && error.is_address_error() => Ok(None),
            // The failed dial was another request's, and expected another key.
            Ok(Err(OpenError::RefusedHere(Code::ChangedKey))) if expects_other_key => Ok(None),
            Ok(Err(error)) => {
                // A sleeper has had a link, so its firewall may only reject new flows.
                if error.is_address_error() && self.sleepers.find(Some(request.name)).is_some() {
                    self.upper.request_dial_back(request.name, request.tag);
                }
                Err(error)
            }
            Err(_) => Err(OpenError::Closed),
        }
    }

    /// Asks the member to dial back if it has not answered in time. Never ends.
    ///
    /// # Cancel safety
    /// Holds no state.
    async fn request_dial_back_later(&self, request: &LinkRequest<'_>) -> ! {
        sleep(NEXT_ADDRESS).await;
        if self.upper.outside_address(request.name).is_none() {
            sleep(DIAL_BACK_DELAY - NEXT_ADDRESS).await;
        }
        loop {
            let delay = if self.is_dial_answered(request.name) {
                Some(DIAL_BACK_DELAY)
            } else {
                self.upper.request_dial_back(request.name, request.tag)
            };
            match delay {
                Some(delay) => sleep(delay).await,
                None => std::future::pending().await,
            }
        }
    }

    // Dialling

    /// Records that no address of a dial has answered in time.
    pub(super) fn note_dial_without_answer(&self, name: &NodeName) {
        if let Some(dial) = self.table.lock().dials.get_mut(name) {
            dial.is_unanswered = true;
        }
    }

    pub(super) fn dials_without_answer(&self) -> Vec<NodeName> {
        let table = self.table.lock();
        let dials = table.dials.iter().filter(|(_, dial)| dial.is_unanswered);
        dials.map(|(name, _)| name.clone()).collect()
    }

    pub(super) async fn race_in_time(
        self: &Arc<Self>,
        target: &Target,
        addresses: Vec<SocketAddr>,
    ) -> Result<Arc<Link>, OpenError> {
        let dialling = self.limit_dial(&target.progress, async {
            match (&self.tunnels.via, &target.name) {
                (Some(via), Some(name)) => self.dial_via(via, name, target).await,
                _ => self.race(target, &addresses).await,
            }
        });
        match catch_panic_async("dial", dialling).await {
            Ok(Some(result)) => result,
            Ok(None) => Err(OpenError::Unreachable(addresses)),
            Err(_) => Err(OpenError::Link(LinkEnd::Panicked)),
        }
    }

    /// Dials a member and notifies the requests that wait for it. The dial ends early if a silent link
    /// to the member recovers.
    async fn dial(self: Arc<Self>, name: NodeName, target: Target, addresses: Vec<SocketAddr>) {
        let is_expected = |link: &Arc<Link>| target.key.is_none_or(|key| link.matches_key(&key));
        let silent = self.table.lock().silent(&name).filter(is_expected);
        let recovered = async {
            let link = silent.clone()?;
            link.conn.answered().await;
            Some(link)
        };
        let is_crowded =
            |link: &&Arc<Link>| self.table.lock().links.links_of(&link.peer.key).len() >= CROWDED;
        let dialling = async {
            if let Some(link) = silent.as_ref().filter(is_crowded)
                && timeout(self.attempt_time(), link.conn.closed())
                    .await
                    .is_err()
            {
                return Err(OpenError::Unreachable(addresses));
            }
            self.race_in_time(&target, addresses).await
        };
        let result = tokio::select! {
            biased;
            Some(link) = recovered => Ok(link),
            result = dialling => result,
        };
        let (dial, link) = {
            let mut table = self.table.lock();
            (table.dials.remove(&name), table.preferred(&name))
        };
        // A link that the peer dialled meanwhile serves as well.
        let result = link.filter(is_expected).map_or(result, Ok);
        if *target.scope.borrow() == Scope::Known
            && result.as_ref().is_err_and(OpenError::is_address_error)
        {
            self.search_later(name);
        }
        for waiter in dial.into_iter().flat_map(|dial| dial.waiting) {
            // The request may have timed out.
            let _ = waiter.send(result.clone());
        }
    }

    /// `None`: no node answers through the tunnel.
    pub(super) async fn connect_through(
        &self,
        tunnel: NewPath,
        progress: &Progress,
    ) -> Option<Connected> {
        let path = tunnel.path;
        tokio::select! {
            biased;
            conn = self.establish(unrouted_address(path), progress) => Some((conn.ok()?, tunnel.keep())),
            () = self.paths.tunnel_ended(path) => None,
        }
    }

    /// Connects, up to the end of the TLS handshake.
    ///
    /// `is_outside`: the address is that of a NAT. It drops or rejects packets until the member behind
    /// it dials the port of this endpoint, so the attempt uses that port and ignores rejections.
    pub(super) async fn connect(
        self: Arc<Self>,
        address: SocketAddr,
        is_outside: bool,
        progress: Progress,
    ) -> Result<Connected, OpenError> {
        if self.is_own(address) {
            return Err(OpenError::OwnAddress(address));
        }
        if is_outside {
            return self.connect_from(false, address, &progress).await;
        }
        let unchecked = self.unchecked_dials.try_acquire();
        if unchecked.is_err() && !self.is_host_reporting(address) {
            let departure = timeout(
                self.attempt_time(),
                probe::await_departure(self.probe_source(), address),
            );
            let departed = departure.await;
            (departed.map_err(|_| OpenError::Unreachable(vec![address]))?)
                .map_err(|refusal| refusal_error(refusal, address))?;
        }
        let own_port = self.unanswered.lock().needs_port(address);
        let connected = tokio::select! {
            biased;
            connected = self.connect_from(own_port, address, &progress) => connected,
            error = self.await_refusal(address) => Err(error),
            error = self.await_presumed_refusal(address) => Err(error),
        };
        match &connected {
            Ok(_) => self.unanswered.lock().note_answer(address),
            Err(OpenError::Unreachable(_)) => self.unanswered.lock().note_silence(address),
            Err(_) => {}
        }
        connected
    }

    /// Waits until a host or a router refuses datagrams to this address.
    pub(super) async fn await_refusal(&self, address: SocketAddr) -> OpenError {
        refusal_error(probe::refused(self.probe_source(), address).await, address)
    }

    fn probe_source(&self) -> probe::Local<'_> {
        let main = self.paths.main();
        probe::Local {
            ip: main.address().ip(),
            device: main.device(),
            icmp: self.paths.icmp().map(Arc::as_ref),
        }
    }

    pub(super) fn attempt_time(&self) -> Duration {
        crate::config::attempt_time(self.handshake_timeout)
    }

    /// Whether datagrams to that address reach this endpoint itself. Other machines may announce the
    /// same private address as this one.
    pub(super) fn is_own(&self, address: SocketAddr) -> bool {
        address.port() == self.paths.main().address().port() && self.has_ip(address.ip())
    }

    pub(super) fn has_ip(&self, ip: IpAddr) -> bool {
        match self.paths.main().address().ip() {
            any if any.is_unspecified() => interfaces::is_local(ip),
            bound => bound.to_canonical() == ip.to_canonical(),
        }
    }

    /// Connects from the main socket, or with `own_port` from a new one.
    async fn connect_from(
        &self,
        own_port: bool,
        address: SocketAddr,
        progress: &Progress,
    ) -> Result<Connected, OpenError> {
        let dialled = self.paths.dial(address, own_port);
        let (known, socket) =
            dialled.map_err(|error| OpenError::Handshake(format!("{address}: {error}")))?;
        Ok((self.establish(known, progress).await?, socket))
    }

    /// Runs the TLS handshake with a quinn address, for as long as the peer [answers](super::progress).
    pub(super) async fn establish(
        &self,
        known: SocketAddr,
        progress: &Progress,
    ) -> Result<Connection, OpenError> {
        let address = canonical(known);
        let was_silent = !is_tunnel(known) && self.unanswered.lock().contains(address);
        let mut start = if was_silent {
            Start::Redial
        } else {
            self.wake_start(known).unwrap_or(Start::Dial)
        };
        let mut time_left = self.attempt_time();
        let mut was_queued = false;
        loop {
            let conn = self
                .engine
                .connect(known, start)
                .map_err(|error| OpenError::Handshake(error.to_string()))?;
            let outcome = tokio::select! {
                biased;
                connected = conn.established() => Ok(connected),
                stall = self.await_stall(&conn, progress, time_left, &mut was_queued) => Err(stall),
            };
            match outcome {
                Ok(Ok(())) => {
                    progress.note_answer(&conn);
                    if was_queued {
                        // The wait in the queue is no round trip. It would delay each repetition of a packet.
                        conn.reset_path();
                    }
                    return Ok(conn);
                }
                Ok(Err(end)) => return Err(handshake_error(end, address)),
                Err(Stall::Silent) => return Err(OpenError::Unreachable(vec![address])),
                Err(Stall::Restart(left)) => time_left = left,
            }
            if was_queued {
                // Each copy of the first flight costs the busy peer time.
                start = Start::Redial;
            }
        }
    }

    /// Turns a new connection into a link, or closes it. If the peer answers `refused` and there is
    /// another secret, reconnects and tries that one.
    pub(super) async fn authenticate(
        self: &Arc<Self>,
        (mut conn, mut socket): Connected,
        target: &Target,
    ) -> Result<Arc<Link>, OpenError> {
        let mut secrets = target.secrets.clone();
        if let Some(sleeper) = self.sleepers.find(target.name.as_ref())
            && !sleeper.has_token
            && !target.has_secret(&sleeper.secret)
        {
            secrets.push(sleeper.secret.clone());
        }
        let mut secrets = secrets.iter().peekable();
        while let Some(secret) = secrets.next() {
            let session = handshake::exporter(&conn).ok();
            let dial = session.map(|exporter| self.own_dials.register(exporter));
            let failure = match self.initiate_hello(&conn, target, secret).await {
                Ok(link) => {
                    return match target.key.filter(|key| !link.matches_key(key)) {
                        Some(known) => Err(self.refuse_unexpected_key(&link.peer, known)),
                        None => Ok(link),
                    };
                }
                Err(failure) => failure,
            };
            if dial.is_some_and(|dial| dial.has_arrived_here()) {
                let path = self.paths.path(conn.remote_address(), true);
                return Err(OpenError::OwnAddress(path.remote));
            }
            let refused = matches!(
                failure,
                HandshakeFailure::Ended(LinkEnd::PeerClosed(Code::Refused))
            );
            if refused && secrets.peek().is_some() {
                let known = conn.remote_address();
                if is_tunnel(known) {
                    conn = self.establish(known, &target.progress).await?;
                } else {
                    (conn, socket) = self
                        .connect_from(socket.is_some(), canonical(known), &target.progress)
                        .await?;
                }
                continue;
            }
            self.refuse(&conn, &failure, target.name.as_ref());
            return Err(match failure {
                HandshakeFailure::Ended(
                    LinkEnd::Timeout | LinkEnd::PeerClosed(Code::IdleTimeout),
                ) => OpenError::Unreachable(vec![canonical(conn.remote_address())]),
                HandshakeFailure::Ended(LinkEnd::PeerClosed(code)) => {
                    OpenError::RefusedByPeer(code)
                }
                HandshakeFailure::Ended(end) => to_open_error(end),
                HandshakeFailure::OlderRelease => OpenError::OlderRelease,
                _ => OpenError::RefusedHere(failure.code()),
            });
        }
        Err(OpenError::NoSecret)
    }

    /// The initiator's part of the exchange of hellos. If the peer already had a link, the returned
    /// link may have another key than `target.key`.
    async fn initiate_hello(
        self: &Arc<Self>,
        conn: &Connection,
        target: &Target,
        secret: &Secret,
    ) -> Result<Arc<Link>, HandshakeFailure> {
        handshake::check_key_exchange(conn)?;
        let tokens = self.tokens_for(conn);
        if tokens.is_none() && self.requires_token() {
            // The hello with a proof would let the peer test guesses of the cookie.
            let reject = Reject::Token(TokenRefusal::NoToken);
            return Err(HandshakeFailure::Rejected(reject, None));
        }
        let exporter = handshake::exporter(conn)?;
        let halves = conn.open_bi().await.map_err(HandshakeFailure::Ended)?;
        let (mut send, mut recv) = into_control(halves);
        let local = self.local_node(conn);
        let hello = local.seal(Role::Initiator, exporter, target.name.as_ref(), secret);
        handshake::write_hello(&mut send, &hello).await?;
        let answer = target.progress.await_hello(&mut recv).await?;
        let verified = local.verify(&answer, Role::Acceptor, &exporter)?;
        let hello = match tokens {
            Some(tokens) => handshake::prove_token(verified, tokens)?,
            None => handshake::prove(verified, std::slice::from_ref(secret))?.0,
        };
        let sleeper = self.sleepers.find(target.name.as_ref());
        let sleeper = sleeper.filter(|one| one.is(hello.key(), hello.incarnation()));
        let is_dialled = match &target.name {
            _ if !target.has_secret(secret) && sleeper.is_none() => Err(Reject::Secret),
            Some(name) => hello.check_dialled(name),
            None if hello.name().is_client() => Err(Reject::NotDialled),
            None => Ok(()),
        };
        is_dialled.map_err(|reject| {
            HandshakeFailure::Rejected(reject, Some((hello.name().clone(), *hello.key())))
        })?;
        if target.name.is_none() {
            // The layer above could not check the name before the dial.
            self.request_secrets(hello.name()).await?;
        }
        let previous_keys = predecessors(&hello);
        let is_expected = |key: &PublicKey| key == hello.key() || previous_keys.contains(key);
        // Keep the connection of a peer that already has a link. The peer may have replaced that link
        // by this one, so closing it would leave none.
        let is_linked = !self.table.lock().links.links_of(hello.key()).is_empty();
        if let Some(known) = target.key.filter(|key| !is_expected(key) && !is_linked) {
            return Err(HandshakeFailure::UnexpectedKey {
                known,
                name: hello.name().clone(),
                key: *hello.key(),
            });
        }
        let proof = match &sleeper {
            Some(sleeper) if !target.has_secret(secret) => Proof::Former(sleeper),
            _ => Proof::Current(secret),
        };
        let admitted = self.admit(conn, local.claim, hello, proof, true).await?;
        Ok(self.start_link(admitted, (send, recv)))
    }
}

fn handshake_error(end: LinkEnd, address: SocketAddr) -> OpenError {
    match end {
        LinkEnd::Timeout | LinkEnd::PeerShutdown => OpenError::Unreachable(vec![address]),
        LinkEnd::PeerClosed(code) => OpenError::RefusedByPeer(code),
        LinkEnd::Transport(cause) => OpenError::Handshake(cause),
        other => OpenError::Handshake(other.to_string()),
    }
}

/// The acceptor has a link before the initiator has checked its hello. So a refusal can also end a
/// link, and the caller gets the same error as during the handshake.
fn to_open_error(end: LinkEnd) -> OpenError {
    match end {
        LinkEnd::PeerClosed(code) if code.is_refusal() => OpenError::RefusedByPeer(code),
        LinkEnd::Local(code) if code.is_refusal() => OpenError::RefusedHere(code),
        end => OpenError::Link(end),
    }
}

/// Whether the link was superseded or drained, so that the open may be retried on another link.
fn was_retired(end: &LinkEnd) -> bool {
    matches!(
        end,
        LinkEnd::Local(Code::Drained | Code::Superseded)
            | LinkEnd::PeerClosed(Code::Drained | Code::Superseded)
    )
}

fn refusal_error(refusal: Refusal, address: SocketAddr) -> OpenError {
    match refusal {
        Refusal::ClosedPort => OpenError::ClosedPort(address),
        Refusal::NoRoute => OpenError::NoRoute(address),
    }
}
