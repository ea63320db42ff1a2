//! Opens gossip streams to peers.
//!
//! Each peer has at most one pending open, shared by all contacts that refer to it. An existing
//! link is tried first, because it needs neither an address nor the secret. Otherwise the peer is
//! dialled at the addresses in its record and those that the layer above supplies.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use barrel_node::{Contact, RecordClaims};
use barrel_quic::endpoint::Endpoint;
use barrel_quic::identity::PublicKey;
use barrel_quic::identity::name::NodeName;
use barrel_quic::seam::{Code, OpenError, OpenRequest, Peer};
use barrel_quic::stream::Stream;
use tokio::sync::oneshot;

use super::driver::Input;
use super::{Announcement, DialInfo, DialInfoRequest, GossipHooks, Shared, TAG, new_channel};

/// How long to wait for the stream of a peer that refused ours because it is opening its own.
/// An estimate: a little more than two round trips on a slow path.
const INCOMING_TIMEOUT: Duration = Duration::from_secs(2);

/// The code that resets a stream which is no longer needed. The transport uses it when a close times out.
pub(super) const UNUSED: u64 = 0;

/// An open that takes this long is checked for an answer of its peer, and then again at this interval.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The pending opens, by peer.
pub(super) struct Dials {
    timeout: Duration,
    pending: BTreeMap<NodeName, PendingOpen>,
}

/// The pending open to one peer.
#[derive(Default)]
struct PendingOpen {
    /// The contacts that wait for it. One peer may be both a seed and a known member.
    contacts: Vec<Contact>,
    dial: Option<Arc<Dial>>,
    /// The deadline for the peer's own stream, after it refused ours.
    incoming_deadline: Option<Instant>,
    /// The peer's stream did not arrive, and the open was retried. There is only one retry.
    retried: bool,
    /// The next check for an answer.
    check_at: Option<Instant>,
    /// The first check that has found an answer.
    answered_at: Option<Instant>,
}

/// An open whose peer answers.
pub(super) struct Progress {
    pub(super) contacts: Vec<Contact>,
    pub(super) answered_for: Duration,
}

impl Dials {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            pending: BTreeMap::new(),
        }
    }

    /// Starts opening a stream, or joins a pending open. Returns `None` if the contact has no
    /// valid name.
    pub(super) fn start(
        &mut self,
        shared: &Arc<Shared>,
        endpoint: &Weak<Endpoint>,
        hooks: &Arc<dyn GossipHooks>,
        contact: Contact,
        record: Option<&RecordClaims>,
    ) -> Option<()> {
        let name = match (&contact, record) {
            (Contact::Peer(_), Some(claims)) => NodeName::parse(claims.name.as_bytes()).ok()?,
            (Contact::Peer(_), None) => return None,
            (Contact::Seed(name), _) => NodeName::parse(name).ok()?,
        };
        let pending = self.pending.entry(name.clone()).or_default();
        pending.contacts.push(contact);
        if pending.contacts.len() > 1 || !shared.peers.lock().start_open(&name) {
            return Some(());
        }
        let dial = Arc::new(Dial {
            name,
            addresses: record
                .map(|claims| Announcement::decode(&claims.addresses).to_dial())
                .unwrap_or_default(),
            key: record.map(|claims| PublicKey(claims.key)),
            shared: Arc::downgrade(shared),
            endpoint: Weak::clone(endpoint),
            hooks: Arc::clone(hooks),
            timeout: self.timeout,
        });
        pending.dial = Some(Arc::clone(&dial));
        pending.check_at = Some(Instant::now() + PROGRESS_INTERVAL);
        dial.open_stream();
        Some(())
    }

    /// Removes the pending open after success or failure, and returns its contacts.
    pub(super) fn finish(&mut self, name: &NodeName) -> Vec<Contact> {
        self.pending
            .remove(name)
            .map(|pending| pending.contacts)
            .unwrap_or_default()
    }

    /// Starts waiting for the peer's own stream after a refusal. Returns `false` if no open is
    /// pending or it has already waited once.
    pub(super) fn await_incoming(&mut self, name: &NodeName, now: Instant) -> bool {
        match self.pending.get_mut(name) {
            Some(pending) if pending.incoming_deadline.is_none() && !pending.retried => {
                pending.incoming_deadline = Some(now + INCOMING_TIMEOUT);
                true
            }
            _ => false,
        }
    }

    /// Retries once if the peer's stream did not arrive: the peer probably refused because of an
    /// old stream whose end it had not noticed yet. Returns whether the open is still pending.
    pub(super) fn retry(&mut self, shared: &Arc<Shared>, name: &NodeName) -> bool {
        let Some(pending) = self
            .pending
            .get_mut(name)
            .filter(|pending| !pending.retried)
        else {
            return false;
        };
        let Some(dial) = &pending.dial else {
            return false;
        };
        (pending.retried, pending.incoming_deadline) = (true, None);
        if shared.peers.lock().start_open(name) {
            Arc::clone(dial).open_stream();
        }
        true
    }

    /// Returns the peers whose stream did not arrive in time.
    pub(super) fn overdue(&self, now: Instant) -> Vec<NodeName> {
        let late =
            |pending: &PendingOpen| pending.incoming_deadline.is_some_and(|until| until <= now);
        let pending = self.pending.iter().filter(|(_, pending)| late(pending));
        pending.map(|(name, _)| name.clone()).collect()
    }

    /// Checks the opens that are due for it, and returns those whose peer answers.
    pub(super) fn check_progress(
        &mut self,
        now: Instant,
        endpoint: &Weak<Endpoint>,
    ) -> Vec<Progress> {
        let mut found = Vec::new();
        for (name, pending) in &mut self.pending {
            if pending.check_at.is_none_or(|at| at > now) {
                continue;
            }
            pending.check_at = Some(now + PROGRESS_INTERVAL);
            // An older link is no evidence: a deaf peer keeps sending on it.
            let is_answering =
                endpoint
                    .upgrade()
                    .is_some_and(|endpoint| match pending.answered_at {
                        None => endpoint.is_dial_answered(name),
                        Some(_) => endpoint.is_answering(name),
                    });
            if is_answering {
                found.push(Progress {
                    contacts: pending.contacts.clone(),
                    answered_for: now - *pending.answered_at.get_or_insert(now),
                });
            }
        }
        found
    }

    /// The next deadline for [`Self::overdue`] or [`Self::check_progress`].
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.pending
            .values()
            .flat_map(|pending| [pending.incoming_deadline, pending.check_at])
            .flatten()
            .min()
    }
}

/// The parameters of one open.
struct Dial {
    name: NodeName,
    addresses: Vec<SocketAddr>,
    /// The key in the peer's record.
    key: Option<PublicKey>,
    shared: Weak<Shared>,
    endpoint: Weak<Endpoint>,
    hooks: Arc<dyn GossipHooks>,
    timeout: Duration,
}

impl Dial {
    /// Tries an existing link first, and dials if there is none.
    fn open_stream(self: Arc<Self>) {
        self.open(DialInfo::default(), |dial, error| match error {
            // `ChangedKey`: the existing link leads to another node with this name.
            OpenError::NoAddress | OpenError::RefusedHere(Code::ChangedKey) => {
                dial.resolve_and_dial()
            }
            error => dial.fail(error),
        });
    }

    fn resolve_and_dial(self: Arc<Self>) {
        let Some(endpoint) = self.endpoint.upgrade() else {
            return self.fail(OpenError::Closed);
        };
        let (answer, waiting) = oneshot::channel();
        self.hooks.resolve(DialInfoRequest {
            name: self.name.clone(),
            answer,
        });
        endpoint.spawn(async move {
            let mut dial_info = waiting.await.unwrap_or_default();
            // The addresses in the peer's record come first.
            let resolved = std::mem::take(&mut dial_info.addresses);
            dial_info.addresses.clone_from(&self.addresses);
            let unknown = resolved
                .into_iter()
                .filter(|one| !self.addresses.contains(one));
            dial_info.addresses.extend(unknown);
            self.open(dial_info, |dial, error| dial.fail(error));
        });
    }

    fn open(self: Arc<Self>, dial_info: DialInfo, failed: fn(Arc<Self>, OpenError)) {
        let (Some(endpoint), Some(shared)) = (self.endpoint.upgrade(), self.shared.upgrade())
        else {
            return self.fail(OpenError::Closed);
        };
        let channel = new_channel(&shared.inputs);
        let request = OpenRequest {
            name: self.name.clone(),
            addresses: dial_info.addresses,
            key: self.key,
            secret: dial_info.secret,
            tag: TAG.to_vec(),
            timeout: self.timeout,
            events: Arc::clone(&channel) as _,
        };
        let accepted = {
            let dial = Arc::clone(&self);
            move |stream: Stream, peer: &Peer| {
                stream.set_transient();
                let Some(shared) = dial.shared.upgrade() else {
                    return stream.reset(UNUSED);
                };
                let link = shared
                    .peers
                    .lock()
                    .complete_open(&dial.name, &peer.key, Instant::now());
                match link {
                    Some(link) => shared.attach_link(&channel, link, peer, &dial.name, stream),
                    None => {
                        stream.reset(UNUSED);
                        dial.send_input(Input::Superseded(dial.name.clone()));
                    }
                }
            }
        };
        endpoint.open(request, accepted, move |error| failed(self, error));
    }

    fn fail(&self, error: OpenError) {
        self.send_input(Input::DialFailed(self.name.clone(), error));
    }

    fn send_input(&self, input: Input) {
        if let Some(shared) = self.shared.upgrade() {
            // Sending fails only if the node has stopped.
            let _ = shared.inputs.send(input);
        }
    }
}
