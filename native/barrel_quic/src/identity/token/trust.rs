//! What a node with a token admits: its own token, the revocations that it knows, and the check of
//! the chains of other nodes.

mod disk;
mod files;
mod verified;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

pub use self::disk::Disk;
use self::files::Files;
use self::verified::VerifiedChains;
use super::hosts::Hosts;
use super::text::sha256_prefix;
use super::{
    Affiliation, Chain, Clients, Grant, KeyId, MAX_REVOCATIONS, OtherCluster, Revocation,
    Statement, Token, TokenError, TokenRefusal, unix_time,
};
use crate::identity::PublicKey;
use crate::identity::name::PeerName;

/// The length of the digest of a set of revocations.
pub const DIGEST_SIZE: usize = 16;

/// The settings of a node with a token.
#[derive(Debug)]
pub struct TokenSettings {
    /// The token.
    pub token: Token,
    /// The file that the token came from. It is read again when it changes.
    pub file: Option<PathBuf>,
    /// The name of this node.
    pub name: PeerName,
    /// Peers without a token are checked by the secret and the trust store, and not refused.
    pub accept_without_token: bool,
    /// The value of `BARREL_P2P_REVOKED`.
    pub revoked: Option<Vec<u8>>,
    /// The directory of the stored revocations. Only a member writes them.
    pub dir: Option<PathBuf>,
}

/// The token and the revocations of a running node.
#[derive(Debug)]
pub struct TokenTrust {
    authority: PublicKey,
    name: PeerName,
    accept_without_token: bool,
    /// Guards the token and the revocations. Nothing blocks under this lock.
    state: Mutex<State>,
    verified: VerifiedChains,
    files: Files,
    clients: Clients,
    hosts: Hosts,
    /// Held while the files of the [`Disk`] are written.
    disk_writes: Mutex<()>,
    /// Signals a new token, revocation or affiliation.
    changes: watch::Sender<()>,
}

#[derive(Debug)]
struct State {
    token: Arc<Token>,
    affiliation: Affiliation,
    disk: Option<Disk>,
    /// The chain for the key that was last asked for.
    chain: Option<(PublicKey, Vec<u8>)>,
    /// In the order of their arrival, so that a link needs only a count of those that it has sent.
    revocations: Vec<Revocation>,
    revoked: BTreeSet<KeyId>,
    /// The revocations that the next start finds in the variable or the file of revocations.
    durable: BTreeSet<KeyId>,
    refused_as: Option<&'static str>,
    /// Why the token file is not accepted. It ends under the same lock as the former token, because
    /// peers learn of a new token at once.
    file_error: Option<String>,
}

/// The state of a [`TokenTrust`], for operators.
#[derive(Debug)]
pub struct TokenStatus {
    /// The data directory, once the application uses one.
    pub disk: Option<Disk>,
    /// All revoked tokens.
    pub revoked: Vec<KeyId>,
    /// Those that a restart would forget.
    pub only_in_memory: Vec<KeyId>,
    /// Why the revocations cannot be written.
    pub store_error: Option<String>,
    /// Why the changed token file was not accepted.
    pub file_error: Option<String>,
    /// The code with which a peer last refused the token of this node.
    pub refused_as: Option<&'static str>,
}

impl TokenTrust {
    /// Collects the revocations, and checks that the token admits this node. `previous` is the trust
    /// of an earlier endpoint of this process, whose revocations may be only in memory. Blocks on the
    /// disk.
    pub fn open(settings: TokenSettings, previous: Option<&Self>) -> Result<Self, TokenError> {
        let token = Arc::new(settings.token);
        let authority = *token.authority();
        let may_write = !settings.name.is_client();
        let files = Files::new(settings.file, settings.dir, &authority, may_write);
        let mut durable = files.read_revocations(&authority)?;
        if let Some(text) = settings.revoked {
            let parsed = Statement::parse(&text)
                .and_then(|given| given.verify(&authority).map(|()| given.revocations));
            durable.extend(parsed.map_err(|error| match error {
                TokenError::OtherAuthority { theirs, .. } => TokenError::StaleVariable(theirs),
                _ => TokenError::BadVariable(Box::new(error)),
            })?);
        }
        let previous = previous.filter(|previous| previous.authority == authority);
        let inherited = previous.map_or_else(Vec::new, |previous| previous.revocations_after(0));
        let affiliation = match previous {
            // The data of a node outlives its endpoint, also if the disk remembers nothing.
            Some(previous)
                if previous.name == settings.name && previous.state.lock().disk.is_some() =>
            {
                previous.affiliation()
            }
            _ => Affiliation::Unnamed,
        };
        let trust = Self {
            authority,
            name: settings.name,
            accept_without_token: settings.accept_without_token,
            state: Mutex::new(State {
                token: Arc::clone(&token),
                affiliation: affiliation_with(&affiliation, &token)?,
                disk: None,
                chain: None,
                revocations: Vec::new(),
                revoked: BTreeSet::new(),
                durable: durable.iter().map(Revocation::id).collect(),
                refused_as: None,
                file_error: None,
            }),
            verified: VerifiedChains::default(),
            files,
            clients: Clients::new(),
            hosts: Hosts::default(),
            disk_writes: Mutex::default(),
            changes: watch::Sender::new(()),
        };
        trust.insert(&[token.revocations(), &durable, &inherited].concat())?;
        trust.check_grant(token.grant(), &trust.name, unix_time())?;
        Ok(trust)
    }

    /// The id of the authority.
    pub fn authority(&self) -> KeyId {
        KeyId::of(&self.authority)
    }

    /// Whether peers without a token may be admitted.
    pub fn accepts_without_token(&self) -> bool {
        self.accept_without_token
    }

    /// The hosts from which tokens have admitted members.
    pub(crate) fn hosts(&self) -> &Hosts {
        &self.hosts
    }

    /// The clients that tokens have admitted.
    pub fn clients(&self) -> &Clients {
        &self.clients
    }

    /// The token in use.
    pub fn token(&self) -> Arc<Token> {
        Arc::clone(&self.state.lock().token)
    }

    /// The cluster of this node.
    pub fn affiliation(&self) -> Affiliation {
        self.state.lock().affiliation.clone()
    }

    /// Checks that an authenticated peer is in no other cluster. An unnamed member adopts the name of
    /// a named member in the same step, so of two concurrent handshakes only one can name it.
    pub(crate) fn admit_affiliation(
        &self,
        peer: &PeerName,
        theirs: &Affiliation,
    ) -> Result<(), OtherCluster> {
        let are_members = !self.name.is_client() && !peer.is_client();
        let mut state = self.state.lock();
        match (&state.affiliation, theirs) {
            (Affiliation::Unnamed, Affiliation::Named(name)) if are_members => {
                state.affiliation = Affiliation::Adopted(name.clone());
                drop(state);
                self.changes.send_replace(());
                Ok(())
            }
            (ours, _) => ours.check_peer(theirs),
        }
    }

    /// The encoded chain that admits this node with `key`.
    pub fn own_chain(&self, key: &PublicKey) -> Vec<u8> {
        let mut state = self.state.lock();
        if let Some((_, chain)) = state.chain.as_ref().filter(|(of, _)| of == key) {
            return chain.clone();
        }
        let chain = Chain::sign(&state.token, &self.name, key).encode();
        state.chain = Some((*key, chain.clone()));
        chain
    }

    /// Checks that an encoded chain admits the node with this name and key at `now` seconds since
    /// 1970. Each signature is verified once; expiry and revocation are checked every time.
    pub fn check(
        &self,
        chain: &[u8],
        name: &PeerName,
        key: &PublicKey,
        now: u64,
    ) -> Result<Arc<Grant>, TokenRefusal> {
        let verified = self.verified.verify(&self.authority, chain, name, key);
        let grant = verified.ok_or(TokenRefusal::Forged)?;
        self.check_grant(&grant, name, now)?;
        Ok(grant)
    }

    /// Checks the revocation and the limits of a verified grant.
    pub fn check_grant(
        &self,
        grant: &Grant,
        name: &PeerName,
        now: u64,
    ) -> Result<(), TokenRefusal> {
        let id = grant.id();
        if self.state.lock().revoked.contains(&id) {
            return Err(TokenRefusal::Revoked(id));
        }
        grant.allows(name, now)
    }

    /// How many signatures of grants and of nodes have been verified.
    pub fn signature_checks(&self) -> (u64, u64) {
        self.verified.checks()
    }

    /// Whether the token of this node is revoked.
    pub fn is_revoked(&self) -> bool {
        let state = self.state.lock();
        state.revoked.contains(&state.token.grant().id())
    }

    /// Verifies and applies a statement.
    pub fn apply(&self, statement: &Statement) -> Result<(), TokenError> {
        let mut new = statement.clone();
        // Every link passes a new revocation on, so most of those that arrive are known.
        let known = self.revocations_after(0);
        new.revocations.retain(|one| !known.contains(one));
        new.verify(&self.authority)?;
        let inserted = self.insert(&new.revocations)?;
        // A client learns all old revocations at each start, and scripts read its output.
        if self.name.is_client() {
            return Ok(());
        }
        for id in inserted {
            tracing::warn!(token = %id, "a token is revoked, and its nodes are disconnected");
        }
        Ok(())
    }

    /// Adds verified revocations, all or none, and returns the ids that were new.
    fn insert(&self, revocations: &[Revocation]) -> Result<BTreeSet<KeyId>, TokenError> {
        let mut state = self.state.lock();
        let ids = revocations.iter().map(Revocation::id);
        let new: BTreeSet<KeyId> = ids.filter(|id| !state.revoked.contains(id)).collect();
        if state.revoked.len() + new.len() > MAX_REVOCATIONS {
            return Err(TokenError::TooManyRevocations);
        }
        for revocation in revocations {
            if state.revoked.insert(revocation.id()) {
                state.revocations.push(*revocation);
            }
        }
        drop(state);
        if !new.is_empty() {
            self.changes.send_replace(());
        }
        Ok(new)
    }

    /// The revocations that arrived after the first `count`.
    pub fn revocations_after(&self, count: usize) -> Vec<Revocation> {
        let state = self.state.lock();
        state.revocations.get(count..).unwrap_or_default().to_vec()
    }

    /// The statement that revokes this token, if it is revoked.
    pub fn statement_of(&self, id: KeyId) -> Option<Statement> {
        let state = self.state.lock();
        let revocation = state.revocations.iter().find(|one| one.id() == id)?;
        Some(Statement {
            authority: self.authority(),
            revocations: vec![*revocation],
        })
    }

    /// The number of revocations, and a digest that does not depend on their order.
    pub fn digest(&self) -> (usize, [u8; DIGEST_SIZE]) {
        let ids: Vec<u8> = (self.state.lock().revoked.iter().flat_map(|id| id.0)).collect();
        (ids.len() / size_of::<KeyId>(), sha256_prefix(&ids))
    }

    /// A receiver that is notified of each later change of the token or the revocations.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Records the code with which a peer refused the token of this node, or `None` after a success.
    pub fn note_verdict(&self, code: Option<&'static str>) {
        self.state.lock().refused_as = code;
    }

    /// The state for operators.
    pub fn status(&self) -> TokenStatus {
        let store_error = self.files.store_error();
        let state = self.state.lock();
        let in_token = state.token.revocations().iter().map(Revocation::id);
        let durable: BTreeSet<KeyId> = in_token.chain(state.durable.iter().copied()).collect();
        TokenStatus {
            disk: state.disk.clone(),
            revoked: state.revoked.iter().copied().collect(),
            only_in_memory: state.revoked.difference(&durable).copied().collect(),
            store_error,
            file_error: state.file_error.clone(),
            refused_as: state.refused_as,
        }
    }

    /// Replaces the token by another one of the same authority and cluster that admits this node.
    fn replace_token(&self, token: Token) -> Result<(), TokenError> {
        if *token.authority() != self.authority {
            let (theirs, ours) = (KeyId::of(token.authority()), self.authority());
            return Err(TokenError::OtherAuthority { theirs, ours });
        }
        self.check_grant(token.grant(), &self.name, unix_time())?;
        let token = Arc::new(token);
        let former = {
            let mut state = self.state.lock();
            state.affiliation = affiliation_with(&state.affiliation, &token)?;
            state.chain = None;
            state.refused_as = None;
            state.file_error = None;
            std::mem::replace(&mut state.token, Arc::clone(&token))
        };
        if former.grant() != token.grant() {
            tracing::info!(token = %token.grant().id(), "this node uses a new token");
            self.changes.send_replace(());
        }
        self.insert(token.revocations()).map(drop)
    }
}

/// The affiliation of a running node after it has taken `token`. It keeps a name that it has.
fn affiliation_with(current: &Affiliation, token: &Token) -> Result<Affiliation, TokenError> {
    match (current.name(), token.cluster()) {
        (Some(ours), Some(theirs)) if ours != theirs => Err(TokenError::OtherCluster {
            theirs: theirs.clone(),
            ours: ours.clone(),
        }),
        (_, Some(name)) => Ok(Affiliation::Named(name.clone())),
        (_, None) => Ok(current.clone()),
    }
}
