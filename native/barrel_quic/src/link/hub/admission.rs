//! Admits peers: the acceptor's handshake, and on both sides the trust check and the start of a link.
//!
//! [`refusal`](crate::link::refusal) lists all checks in their order, with their close codes.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::pins::pin_when_due;
use super::{FEATURE_EPHEMERAL_KEY, FEATURE_NOT_JOINED, Hub, Sleeper};
use crate::engine::{Connection, RecvStream, SendStream, into_control};
use crate::identity::PublicKey;
use crate::identity::hello::{Proven, Reject, Role, Secret, TokenClaim, Verified};
use crate::identity::name::{NodeName, PeerName};
use crate::identity::token::TokenRefusal;
use crate::identity::trust::{PeerContext, PendingPinGuard};
use crate::link::handshake;
use crate::link::refusal::HandshakeFailure;
use crate::link::vm_check::{self, FEATURE_VM_CHECK};
use crate::link::{Credentials, Link};
use crate::seam::{Code, LinkEnd, Peer, SecretRequest};
use crate::socket::routes::canonical;
use crate::util::panics::{catch_panic, catch_panic_async};

/// How long a displaced link may take to report the end of its streams.
const DISPLACE_TIMEOUT: Duration = Duration::from_secs(1);

impl Hub {
    /// Runs the TLS handshake and the exchange of hellos on an incoming connection.
    pub(crate) async fn accept_connection(self: Arc<Self>, conn: Connection) {
        let Ok(Ok(())) = timeout(self.handshake_timeout, conn.established()).await else {
            return; // A scanner, or a peer that gave up. Not worth a log entry.
        };
        match self.accept_hello(&conn).await {
            Ok(()) => {}
            Err(HandshakeFailure::Ended(end)) => {
                // The peer closed before the checks were done. It has also dialled another
                // address, or it is not a node.
                let address = canonical(conn.remote_address());
                tracing::debug!(%address, reason = %end, "a handshake was given up by the peer");
            }
            Err(failure) => self.refuse(&conn, &failure, None),
        }
    }

    /// The acceptor's part of the exchange of hellos. A stranger has a fixed time for its hello. The
    /// checks are the work of this node, and may take as long as the initiator waits.
    async fn accept_hello(self: &Arc<Self>, conn: &Connection) -> Result<(), HandshakeFailure> {
        handshake::check_key_exchange(conn)?;
        let receiving = async {
            let halves = conn.accept_bi().await.map_err(HandshakeFailure::Ended)?;
            let (send, mut recv) = into_control(halves);
            let bytes = handshake::read_hello(&mut recv).await?;
            Ok((bytes, (send, recv)))
        };
        let received = timeout(self.handshake_timeout, receiving).await;
        let (bytes, control) = received.unwrap_or(Err(HandshakeFailure::Late))?;
        let answering = timeout(self.longest_dial, self.answer_hello(conn, &bytes, control));
        answering.await.unwrap_or(Err(HandshakeFailure::Late))
    }

    async fn answer_hello(
        self: &Arc<Self>,
        conn: &Connection,
        bytes: &[u8],
        (mut send, recv): (SendStream, RecvStream),
    ) -> Result<(), HandshakeFailure> {
        let exporter = handshake::exporter(conn)?;
        if self.own_dials.note_arrival(&exporter) {
            conn.close(Code::Refused);
            return Ok(());
        }
        let tokens = self.tokens_for(conn);
        let local = self.local_node(conn);
        let verified = local.verify(bytes, Role::Initiator, &exporter)?;
        if tokens.is_none() && self.requires_token() {
            let claimed = (verified.name().clone(), *verified.key());
            let reject = Reject::Token(TokenRefusal::NoToken);
            return Err(HandshakeFailure::Rejected(reject, Some(claimed)));
        }
        let sleeper = self.sleeper_of(&verified);
        // With a token, a secret only says that the name is not excluded.
        let secrets = match &sleeper {
            Some(sleeper) => vec![sleeper.secret.clone()],
            None if verified.features() & self.features() & FEATURE_VM_CHECK != 0 => {
                self.confirm_until_secrets(conn, &mut send, verified.name())
                    .await?
            }
            None => self.request_secrets(verified.name()).await?,
        };
        let (hello, secret) = match tokens {
            Some(tokens) => (handshake::prove_token(verified, tokens)?, &secrets[0]),
            None => handshake::prove(verified, &secrets)?,
        };
        let proof = sleeper
            .as_deref()
            .map_or(Proof::Current(secret), Proof::Former);
        let admitted = self
            .admit(conn, local.claim.clone(), hello, proof, false)
            .await?;
        // Answer with the secret that the peer has used: it may not know the others yet.
        let answer = local.seal(Role::Acceptor, exporter, None, secret);
        handshake::write_hello(&mut send, &answer).await?;
        self.start_link(admitted, (send, recv));
        Ok(())
    }

    /// The sleeper that has sent this hello on the terms of its former link.
    fn sleeper_of(&self, hello: &Verified) -> Option<Arc<Sleeper>> {
        let sleeper = self.sleepers.find(hello.name().member())?;
        let has_proof = if hello.has_token() {
            !sleeper.is_withdrawn()
        } else {
            !sleeper.has_token && hello.proves(&sleeper.secret)
        };
        (sleeper.is(hello.key(), hello.incarnation()) && has_proof).then_some(sleeper)
    }

    /// Asks for the secrets, and meanwhile [confirms](vm_check) to the initiator that the VM runs. The
    /// first empty hello does not wait for the VM: it shows that further ones are due.
    async fn confirm_until_secrets(
        &self,
        conn: &Connection,
        send: &mut SendStream,
        name: &PeerName,
    ) -> Result<Vec<Secret>, HandshakeFailure> {
        let mut secrets = pin!(self.request_secrets(name));
        if let Ok(secrets) = timeout(vm_check::INTERVAL / 2, &mut secrets).await {
            return secrets;
        }
        loop {
            handshake::write_hello(send, &[]).await?;
            let confirmed = async {
                sleep(vm_check::INTERVAL).await;
                vm_check::await_own_vm(&*self.upper).await;
            };
            tokio::select! {
                biased;
                secrets = &mut secrets => return secrets,
                end = conn.closed() => return Err(HandshakeFailure::Ended(end)),
                () = confirmed => {}
            }
        }
    }

    /// Asks the layer above, which may also exclude the name. Returns at least one secret.
    pub(super) async fn request_secrets(
        &self,
        name: &PeerName,
    ) -> Result<Vec<Secret>, HandshakeFailure> {
        let (answer, waiting) = oneshot::channel();
        self.upper.secret(SecretRequest {
            name: name.clone(),
            answer,
        });
        match waiting.await {
            Ok(secrets) if secrets.is_empty() => Err(HandshakeFailure::NotAllowed(name.clone())),
            Ok(secrets) => Ok(secrets),
            Err(_) => Err(HandshakeFailure::NoSecret(name.clone())),
        }
    }

    /// Checks the key of an authenticated peer against the trust store, and inserts its link into the
    /// table.
    ///
    /// # Cancel safety
    /// Dropping the future, or its result, removes the link from the table. Displaced links stay
    /// closed.
    pub(super) async fn admit(
        self: &Arc<Self>,
        conn: &Connection,
        own_claim: Option<TokenClaim>,
        hello: Proven,
        proof: Proof<'_>,
        dialled: bool,
    ) -> Result<Admitted, HandshakeFailure> {
        self.check_cluster(&hello)?;
        let path = self.paths.path(conn.remote_address(), dialled);
        let peer = Peer {
            name: hello.name().clone(),
            key: *hello.key(),
            incarnation: hello.incarnation(),
            address: path.remote,
            dialled,
            features: hello.features() & self.features(),
        };
        let trust_changes = self.trust_changes.load(Ordering::SeqCst);
        let hold = self.check_trust(&peer, &hello, proof).await?;
        if let Some(name) = peer.name.member() {
            // The link to a former node of this name gives way only when it is found silent.
            self.ping_links(name);
        }
        let previous_keys = predecessors(&hello);
        let (mut admitted, displaced) = {
            let mut table = self.table.lock();
            // `shut_down` has listed the links already, and would not close this one.
            if self.is_closing() {
                return Err(HandshakeFailure::Ended(LinkEnd::Local(Code::Shutdown)));
            }
            let mut displaced =
                table.close_replaced_links(&peer, &previous_keys, hello.token().is_some());
            table.drain_inferior(&peer.key, path.kind());
            table.sync_draining(&peer.key);
            let admission = table
                .links
                .admit(&peer)
                .map_err(|refusal| HandshakeFailure::Table(refusal, peer.name.clone(), peer.key))?;
            let credentials = Credentials {
                previous_keys,
                token: self.link_token(own_claim, &hello),
                secret: proof.secret().clone(),
            };
            let link = Link::new(
                admission.id,
                peer,
                credentials,
                conn.clone(),
                Arc::clone(&self.paths),
                Arc::clone(&self.losses),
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
            admitted.hold = self.check_trust(&link.peer, &hello, proof).await?;
        }
        Ok(admitted)
    }

    /// Checks the peer's key on a blocking thread, because the trust store reads files. Returns a
    /// [`PendingPinGuard`] if the key is not written yet.
    async fn check_trust(
        &self,
        peer: &Peer,
        hello: &Proven,
        proof: Proof<'_>,
    ) -> Result<Option<PendingPinGuard>, HandshakeFailure> {
        if hello.token().is_some() {
            return Ok(None);
        }
        if let Proof::Former(sleeper) = proof {
            if self.still_trusts(sleeper).await {
                return Ok(None);
            }
            // Only a current secret may get the key pinned again.
            let current = self.request_secrets(&peer.name).await?;
            if !current.iter().any(|one| one.is_same(&sleeper.secret)) {
                return Err(HandshakeFailure::Withdrawn(peer.name.clone(), peer.key));
            }
        }
        let (trust, name, key) = (Arc::clone(&self.trust), peer.name.clone(), peer.key);
        let vouchers = hello.vouchers().clone();
        let contact = PeerContext {
            dialled: peer.dialled,
            key_on_disk: hello.features() & FEATURE_EPHEMERAL_KEY == 0,
            not_joined: hello.features() & FEATURE_NOT_JOINED != 0,
        };
        let check = move || {
            catch_panic("trust", || {
                trust.follow_vouchers(&name, &key, &vouchers)?;
                trust.admit_peer(&name, &key, contact)
            })
        };
        match tokio::task::spawn_blocking(check).await {
            Ok(Ok(Ok(hold))) => Ok(hold),
            Ok(Ok(Err(distrust))) => Err(HandshakeFailure::Distrusted(
                Box::new(distrust),
                peer.name.clone(),
                peer.key,
            )),
            Ok(Err(_)) | Err(_) => Err(HandshakeFailure::Internal("the trust store panicked")),
        }
    }

    async fn still_trusts(&self, sleeper: &Sleeper) -> bool {
        let (trust, peer) = (Arc::clone(&self.trust), sleeper.peer.clone());
        let check = move || catch_panic("trust", || trust.still_trusts(&peer.name, &peer.key));
        let checked = tokio::task::spawn_blocking(check).await;
        matches!(checked, Ok(Ok(true))) && !sleeper.is_withdrawn()
    }

    /// Reports the link as up to the layer above and to waiting requests, and spawns its task.
    pub(super) fn start_link(
        self: &Arc<Self>,
        mut admitted: Admitted,
        control: (SendStream, RecvStream),
    ) -> Arc<Link> {
        let link = admitted.link.take().expect("taken once, here");
        if let Some(hold) = admitted.hold.take() {
            // A panic is logged; the key stays in memory.
            let pinning = pin_when_due(Arc::clone(&self.trust), hold, Arc::clone(&link));
            tokio::spawn(catch_panic_async("pin", pinning));
        }
        let waiting = match &link.peer.name {
            PeerName::Member(name) => {
                self.path_log.lock().clear_unreached(name);
                let mut table = self.table.lock();
                table
                    .dials
                    .get_mut(name)
                    .map(|dial| std::mem::take(&mut dial.waiting))
                    .unwrap_or_default()
            }
            PeerName::Client(_) => Vec::new(),
        };
        self.record_token_use(&link);
        self.count_handshake("accepted");
        if let Some(token) = &link.token {
            token.trust.note_verdict(None);
        }
        tracing::info!(
            peer = %link.peer.name,
            fingerprint = %link.peer.key.fingerprint(),
            address = %link.peer.address,
            path = %link.link_path(),
            dialled = link.peer.dialled,
            "link up"
        );
        // A panic in `up` is logged and does not affect the link.
        let _ = catch_panic("link up", || self.upper.up(link.id, &link.peer));
        link.start();
        self.update_vacancies(&link);
        self.recheck_relays();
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
            let end = guard.link.serve(hub, control, hub.path_watchdog).await;
            guard.finish(end);
        });
        link
    }

    /// Shuts out a peer that the layer above no longer admits.
    pub(crate) fn close_excluded(&self, name: &str) {
        self.shut_out(Code::Refused, |peer, _| peer.name.as_str() == name);
    }

    /// Shuts out the peers whose key is no longer trusted. Checks `name`, or all peers for `None`.
    /// May block on the disk.
    pub(crate) fn close_distrusted(&self, name: Option<&NodeName>) {
        self.trust_changes.fetch_add(1, Ordering::SeqCst);
        self.shut_out(Code::Distrusted, |peer, has_token| {
            let is_selected = name.is_none() || peer.name.member() == name;
            is_selected && !has_token && !self.trust.still_trusts(&peer.name, &peer.key)
        });
    }
}

/// Why the secret of a hello was accepted.
#[derive(Clone, Copy)]
pub(super) enum Proof<'a> {
    /// The layer above has named it for this handshake.
    Current(&'a Secret),
    /// It is that of a sleeper's former link.
    Former(&'a Sleeper),
}

impl<'a> Proof<'a> {
    fn secret(self) -> &'a Secret {
        match self {
            Self::Current(secret) => secret,
            Self::Former(sleeper) => &sleeper.secret,
        }
    }
}

/// The previous keys of the peer that vouch for its current key.
pub(super) fn predecessors(hello: &Proven) -> Vec<PublicKey> {
    hello
        .vouchers()
        .predecessors(hello.key(), SystemTime::now())
}

/// A link that is in the table but not yet started. Dropping it, as a failed or cancelled handshake
/// does, removes the link from the table.
pub(super) struct Admitted {
    hub: Arc<Hub>,
    link: Option<Arc<Link>>,
    /// The hold on the peer's key, if that is not written yet.
    hold: Option<PendingPinGuard>,
}

impl Drop for Admitted {
    fn drop(&mut self) {
        if let Some(link) = self.link.take() {
            self.hub.remove_link(&link);
            link.mark_ended();
        }
    }
}

/// Removes a link and calls `Upper::down` when dropped, also when the task is dropped with the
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
        hub.sleepers.record_end(link);
        hub.vacancies.void_if_heard(link);
        hub.remove_link(link);
        hub.entrances.recheck();
        link.mark_ended();
        hub.sleepers.withdraw_after(&link.peer, end);
        tracing::info!(peer = %link.peer.name, reason = %end, "link down");
        // A peer that has turned to another cluster says nothing about the token of this node.
        if *end != LinkEnd::PeerClosed(Code::OtherCluster) {
            hub.note_token_verdict(&link.conn, end);
        }
        // The first is logged with its cause. The second ends a dial that sought a former node.
        let is_explained = matches!(end, LinkEnd::Local(code) if code.is_about_token())
            || link.token.is_some() && *end == LinkEnd::PeerClosed(Code::ChangedKey);
        if !is_explained {
            hub.losses.report_link(&link.peer, end);
        }
        // An initiator that abandons its handshake closes with the same code.
        let was_admitted = link.peer.dialled || link.counts.lock().accepted > 0;
        if *end == LinkEnd::PeerShutdown && was_admitted {
            let _ = catch_panic("peer shutdown", || hub.upper.peer_shut_down(&link.peer));
        }
        // A panic in `down` is logged; there is nothing left to close.
        let _ = catch_panic("link down", || hub.upper.down(link.id, &link.peer, end));
    }
}
