//! The tokens of an endpoint: which hello a connection uses, and the upkeep of token and revocations.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::Hub;
use crate::engine::Connection;
use crate::identity::PublicKey;
use crate::identity::hello::{Proven, TokenClaim};
use crate::identity::name::NodeName;
use crate::identity::tls;
use crate::identity::token::{ClientUse, Statement, TokenTrust, unix_time};
use crate::link::Link;
use crate::link::refusal::HandshakeFailure;
use crate::link::token::{EXPIRY_CHECK, LinkToken};
use crate::seam::{Code, LinkEnd};

/// The interval at which the token file is read.
const RELOAD_PERIOD: Duration = Duration::from_secs(1);

/// The time after which revocations are written again if that has failed.
const STORE_RETRY: Duration = Duration::from_secs(10);

/// The time after which a busy layer above is notified again.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

impl Hub {
    /// The tokens of this node, if both ends of the connection have one.
    pub(super) fn tokens_for(&self, conn: &Connection) -> Option<&Arc<TokenTrust>> {
        let has_token = |_: &_| conn.protocol().as_deref() == Some(tls::ALPN_TOKEN);
        self.tokens.as_ref().filter(has_token)
    }

    /// Whether peers without a token are refused.
    pub(super) fn requires_token(&self) -> bool {
        let tokens = self.tokens.as_ref();
        tokens.is_some_and(|tokens| !tokens.accepts_without_token())
    }

    /// Refuses a peer of another cluster.
    pub(super) fn check_cluster(&self, hello: &Proven) -> Result<(), HandshakeFailure> {
        let (Some(tokens), Some((claim, _))) = (&self.tokens, hello.token()) else {
            return Ok(());
        };
        let admitted = tokens.admit_affiliation(hello.name(), &claim.affiliation);
        admitted.map_err(|other| {
            HandshakeFailure::OtherCluster(other, hello.name().clone(), *hello.key())
        })
    }

    /// The state of a link whose hellos were `own` and `theirs`. `None` unless both have a token.
    pub(super) fn link_token(&self, own: Option<TokenClaim>, theirs: &Proven) -> Option<LinkToken> {
        let (claim, grant) = theirs.token()?;
        Some(LinkToken {
            trust: Arc::clone(self.tokens.as_ref()?),
            own_key: self.identity.public(),
            shown: own?,
            peer_digest: claim.revocations,
            grant: Mutex::new(Arc::clone(grant)),
            renewed: Notify::new(),
        })
    }

    /// Records the peer of a new link, if it has a token.
    pub(super) fn record_token_use(&self, link: &Link) {
        let Some(token) = &link.token else { return };
        let grant = Arc::clone(&token.grant.lock());
        let address = link.peer.address;
        if link.peer.name.is_client() {
            let used = ClientUse {
                grant,
                address,
                time: unix_time(),
            };
            token.trust.clients().record(self.now(), used);
        } else {
            token.trust.hosts().record(&grant, &link.peer.name, address);
        }
    }

    /// Shuts out the peers that a token has admitted under this name, with another key and from an
    /// earlier start.
    pub(crate) fn close_superseded(&self, name: &NodeName, key: &PublicKey, incarnation: u64) {
        self.shut_out(Code::Superseded, |peer, has_token| {
            let is_former = peer.key != *key && peer.incarnation < incarnation;
            has_token && is_former && peer.name.member() == Some(name)
        });
    }

    /// Records that a peer has refused the token of this node, if that is what `end` says, and applies
    /// the statement in its close.
    pub(super) fn note_token_verdict(&self, conn: &Connection, end: &LinkEnd) {
        if let (Some(tokens), LinkEnd::PeerClosed(code)) = (&self.tokens, end)
            && code.is_about_token()
        {
            // The peer may be a stranger. A statement that the authority has not signed changes nothing.
            let _ = Statement::parse(&conn.peer_reason()).and_then(|given| tokens.apply(&given));
            tokens.note_verdict(Some(code.as_str()));
        }
    }

    /// Has the layer above check its members after each change and once a minute. Ends when the hub
    /// is gone.
    pub(crate) async fn recheck_members(hub: Weak<Self>, tokens: Arc<TokenTrust>) {
        let (mut changes, mut pause) = (tokens.subscribe(), EXPIRY_CHECK);
        loop {
            // Either end of the wait has the same consequence.
            let _ = timeout(pause, changes.changed()).await;
            pause = match hub.upgrade().map(|hub| hub.upper.recheck_tokens()) {
                Some(true) => EXPIRY_CHECK,
                Some(false) => BUSY_PAUSE,
                None => return,
            };
        }
    }
}

/// Stores revocations and name after each change, and reads the token file. It has a task of its own, so
/// that a slow disk delays no revocation. Ends with the runtime.
pub(crate) async fn maintain_token_files(tokens: Arc<TokenTrust>) {
    let mut changes = tokens.subscribe();
    let pause = tokens.file().map_or(STORE_RETRY, |_| RELOAD_PERIOD);
    loop {
        let files = Arc::clone(&tokens);
        let upkeep = tokio::task::spawn_blocking(move || {
            files.reload_token();
            files.store_revocations();
            files.update_disk();
        });
        // A panic is logged, and the next round tries again.
        let _ = upkeep.await;
        let _ = timeout(pause, changes.changed()).await;
    }
}
