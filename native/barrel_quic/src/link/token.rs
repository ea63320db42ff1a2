//! The part of a link between two nodes with tokens.
//!
//! Each end sends the revocations that the other may lack, at the start and whenever it learns one,
//! so a revocation floods all links. An end that replaces its token sends its new chain. The link
//! closes when the token of the peer is revoked or has expired. The close hands a revoked peer the
//! statement, so that the holders of a token do not go on as a cluster of their own.
//!
//! An end whose affiliation changes sends the new one, and a peer in another cluster closes the link.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::engine::Connection;
use crate::identity::PublicKey;
use crate::identity::hello::TokenClaim;
use crate::identity::token::{
    Affiliation, DIGEST_SIZE, Grant, Revocation, Statement, TokenError, TokenRefusal, TokenTrust,
    unix_time,
};
use crate::link::control::Control;
use crate::seam::{Code, Peer};

/// The longest time between two checks of the expiry. The wall clock may be set in between.
pub(crate) const EXPIRY_CHECK: Duration = Duration::from_secs(60);

/// How long a revoked node keeps a link to another revoked node. A statement that an operator hands
/// to one of them must get through these links to the other members.
const FORWARDING_TIME: Duration = Duration::from_millis(500);

/// What the hellos of a link have established.
pub(crate) struct LinkToken {
    pub(crate) trust: Arc<TokenTrust>,
    pub(crate) own_key: PublicKey,
    /// The claim in the hello of this node.
    pub(crate) shown: TokenClaim,
    /// The digest of the revocations in the hello of the peer.
    pub(crate) peer_digest: [u8; DIGEST_SIZE],
    /// Guards the current grant of the peer.
    pub(crate) grant: Mutex<Arc<Grant>>,
    /// Signals a new grant, which may expire sooner.
    pub(crate) renewed: Notify,
}

/// The chain and the number of revocations that this node has sent on the control stream of a link.
pub(super) struct TokenUpdates<'a> {
    token: &'a LinkToken,
    changes: watch::Receiver<()>,
    chain: Vec<u8>,
    affiliation: Affiliation,
    revocations: usize,
}

/// Closes a connection whose peer its token does not admit.
pub(super) fn close_refused(conn: &Connection, trust: &TokenTrust, refusal: TokenRefusal) {
    let statement = match refusal {
        TokenRefusal::Revoked(id) => trust.statement_of(id),
        _ => None,
    };
    match statement {
        Some(statement) => conn.close_with(refusal.into(), statement.to_text()),
        None => conn.close(refusal.into()),
    }
}

impl LinkToken {
    /// Closes the connection as soon as the token of the peer no longer admits it.
    ///
    /// # Cancel safety
    /// Holds no state.
    pub(super) async fn close_when_refused(&self, conn: &Connection, peer: &Peer) {
        let mut changes = self.trust.subscribe();
        loop {
            let (grant, now) = (Arc::clone(&self.grant.lock()), unix_time());
            if let Err(refusal) = self.trust.check_grant(&grant, &peer.name, now) {
                if self.trust.is_revoked() {
                    sleep(FORWARDING_TIME).await;
                }
                tracing::warn!(peer = %peer.name, cause = %refusal, "a peer was disconnected");
                return close_refused(conn, &self.trust, refusal);
            }
            let left = grant.terms().expires.map_or(u64::MAX, |end| end - now);
            tokio::select! {
                // The sender lives as long as `self.trust`.
                _ = changes.changed() => {}
                () = self.renewed.notified() => {}
                () = sleep(EXPIRY_CHECK.min(Duration::from_secs(left))) => {}
            }
        }
    }

    /// Applies a revocation from the peer. A forged one ends the link.
    pub(super) fn handle_revocation(&self, revocation: Revocation) -> Result<(), Code> {
        let statement = Statement {
            authority: self.trust.authority(),
            revocations: vec![revocation],
        };
        match self.trust.apply(&statement) {
            Ok(()) => Ok(()),
            // Only two copies of one authority can sign that many.
            Err(error @ TokenError::TooManyRevocations) => {
                tracing::error!(token = %revocation.id(), cause = %error, "a revocation was not applied");
                Err(Code::TrustStore)
            }
            Err(_) => Err(Code::Protocol),
        }
    }

    /// Checks the new chain of the peer, and uses its grant from now on.
    pub(super) fn handle_chain(&self, peer: &Peer, chain: &[u8]) -> Result<(), Code> {
        *self.grant.lock() = (self.trust).check(chain, &peer.name, &peer.key, unix_time())?;
        self.renewed.notify_one();
        Ok(())
    }

    /// Checks the new affiliation of the peer.
    pub(super) fn handle_affiliation(&self, peer: &Peer, theirs: &Affiliation) -> Result<(), Code> {
        let admitted = self.trust.admit_affiliation(&peer.name, theirs);
        admitted.map_err(|cause| {
            tracing::warn!(peer = %peer.name, %cause, "a peer was disconnected");
            Code::OtherCluster
        })
    }

    pub(super) fn updates(&self) -> TokenUpdates<'_> {
        let mut changes = self.trust.subscribe();
        changes.mark_changed();
        let (count, digest) = self.trust.digest();
        TokenUpdates {
            token: self,
            changes,
            chain: self.shown.chain.clone(),
            affiliation: self.shown.affiliation.clone(),
            revocations: if digest == self.peer_digest { count } else { 0 },
        }
    }
}

impl TokenUpdates<'_> {
    /// Waits until there are control messages for the peer, and returns their bytes. Never returns
    /// for a link without tokens.
    ///
    /// # Cancel safety
    /// The messages are returned in the poll that takes them.
    pub(super) async fn next(updates: Option<&mut Self>) -> Vec<u8> {
        match updates {
            Some(updates) => updates.next_messages().await,
            None => std::future::pending().await,
        }
    }

    async fn next_messages(&mut self) -> Vec<u8> {
        let LinkToken { trust, own_key, .. } = self.token;
        loop {
            // The sender lives as long as `trust`.
            let _ = self.changes.changed().await;
            // The chain goes first, because a new token may come with the revocation of the old one.
            let revocations = trust.revocations_after(self.revocations);
            let (chain, mut bytes) = (trust.own_chain(own_key), Vec::new());
            if chain != self.chain {
                self.chain.clone_from(&chain);
                bytes = Control::Chain(chain).encode();
            }
            let affiliation = trust.affiliation();
            if affiliation != self.affiliation {
                self.affiliation.clone_from(&affiliation);
                bytes.extend(Control::Cluster(affiliation).encode());
            }
            self.revocations += revocations.len();
            for revocation in revocations {
                bytes.extend(Control::Revoked(revocation).encode());
            }
            if !bytes.is_empty() {
                return bytes;
            }
        }
    }
}
