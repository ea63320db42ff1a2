//! Gossip streams that are being asked for.
//!
//! One request at a time for each peer, whoever wants the link. A connection that exists is
//! tried first: it needs neither an address nor the secret. Where there is none, the layer
//! above says how the peer is reached, and the addresses of the peer's own record count too.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use barrel_node::{Claims, Contact};
use tokio::sync::oneshot;

use super::core::Input;
use super::{Above, Announcement, Shared, TAG, Way, WayRequest, wire};
use crate::endpoint::Endpoint;
use crate::identity::PublicKey;
use crate::identity::name::NodeName;
use crate::seam::{Code, OpenError, OpenRequest, Peer};
use crate::stream::Stream;

/// A peer that refused our stream because its own is under way is waited for so long. Two
/// round trips of a slow path and some; a guess.
const EXPECTED: Duration = Duration::from_secs(2);

/// The requests under way.
pub(super) struct Dials {
    timeout: Duration,
    asked: BTreeMap<NodeName, Asked>,
}

/// One of them.
#[derive(Default)]
struct Asked {
    /// For whom: a peer may be known by its key and as a seed.
    contacts: Vec<Contact>,
    dial: Option<Arc<Dial>>,
    /// Until when the peer's own stream is waited for.
    expected: Option<Instant>,
    /// It did not come, and the peer was asked once more.
    again: bool,
}

impl Dials {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            asked: BTreeMap::new(),
        }
    }

    /// Asks for a stream. `None`: nobody can be asked, as no name is known or this node
    /// stops.
    pub(super) fn begin(
        &mut self,
        shared: &Arc<Shared>,
        endpoint: &Weak<Endpoint>,
        above: &Arc<dyn Above>,
        contact: Contact,
        record: Option<&Claims>,
    ) -> Option<()> {
        let name = match (&contact, record) {
            (Contact::Peer(_), Some(claims)) => NodeName::parse(claims.name.as_bytes()).ok()?,
            (Contact::Peer(_), None) => return None,
            (Contact::Seed(name), _) => NodeName::parse(name).ok()?,
        };
        let asked = self.asked.entry(name.clone()).or_default();
        asked.contacts.push(contact);
        if asked.contacts.len() > 1 {
            return Some(());
        }
        shared.wires.lock().ask(&name);
        let dial = Arc::new(Dial {
            name,
            addresses: record
                .map(|claims| Announcement::decode(&claims.addresses).to_dial())
                .unwrap_or_default(),
            key: record.map(|claims| PublicKey(claims.key)),
            shared: Arc::downgrade(shared),
            endpoint: Weak::clone(endpoint),
            above: Arc::clone(above),
            timeout: self.timeout,
        });
        asked.dial = Some(Arc::clone(&dial));
        dial.over_what_is_there();
        Some(())
    }

    /// The request for this peer has been answered, in one way or the other. For whom.
    pub(super) fn done(&mut self, name: &NodeName) -> Vec<Contact> {
        self.asked
            .remove(name)
            .map(|asked| asked.contacts)
            .unwrap_or_default()
    }

    /// The peer has refused: its own stream may be on its way. Whether it is waited for.
    pub(super) fn expect(&mut self, name: &NodeName, now: Instant) -> bool {
        match self.asked.get_mut(name) {
            Some(asked) if asked.expected.is_none() && !asked.again => {
                asked.expected = Some(now + EXPECTED);
                true
            }
            _ => false,
        }
    }

    /// The peer did not come: it had refused for a stream that it did not know to be at its
    /// end. Whether it is asked once more.
    pub(super) fn ask_again(&mut self, shared: &Arc<Shared>, name: &NodeName) -> bool {
        let Some(asked) = self.asked.get_mut(name).filter(|asked| !asked.again) else {
            return false;
        };
        let Some(dial) = &asked.dial else {
            return false;
        };
        (asked.again, asked.expected) = (true, None);
        shared.wires.lock().ask(name);
        Arc::clone(dial).over_what_is_there();
        true
    }

    /// Peers that were waited for and did not come.
    pub(super) fn overdue(&self, now: Instant) -> Vec<NodeName> {
        let late = |asked: &Asked| asked.expected.is_some_and(|until| until <= now);
        let asked = self.asked.iter().filter(|(_, asked)| late(asked));
        asked.map(|(name, _)| name.clone()).collect()
    }

    /// When [`Self::overdue`] has something to say next.
    pub(super) fn give_up_at(&self) -> Option<Instant> {
        self.asked.values().filter_map(|asked| asked.expected).min()
    }
}

/// One request.
struct Dial {
    name: NodeName,
    addresses: Vec<SocketAddr>,
    /// The key of its record.
    key: Option<PublicKey>,
    shared: Weak<Shared>,
    endpoint: Weak<Endpoint>,
    above: Arc<dyn Above>,
    timeout: Duration,
}

impl Dial {
    /// First over a connection that exists.
    fn over_what_is_there(self: Arc<Self>) {
        self.open(Way::default(), |dial, error| match error {
            // or the link is that of another node of this name
            OpenError::NoAddress | OpenError::RefusedHere(Code::ChangedKey) => dial.ask_the_way(),
            error => dial.fail(error),
        });
    }

    fn ask_the_way(self: Arc<Self>) {
        let Some(endpoint) = self.endpoint.upgrade() else {
            return self.fail(OpenError::Closed);
        };
        let (answer, waiting) = oneshot::channel();
        self.above.way(WayRequest {
            name: self.name.clone(),
            answer,
        });
        endpoint.spawn(async move {
            let mut way = waiting.await.unwrap_or_default();
            // what the node says of itself comes first
            let told = std::mem::take(&mut way.addresses);
            way.addresses.clone_from(&self.addresses);
            let unknown = told.into_iter().filter(|one| !self.addresses.contains(one));
            way.addresses.extend(unknown);
            self.open(way, |dial, error| dial.fail(error));
        });
    }

    fn open(self: Arc<Self>, way: Way, failed: fn(Arc<Self>, OpenError)) {
        let (Some(endpoint), Some(shared)) = (self.endpoint.upgrade(), self.shared.upgrade())
        else {
            return self.fail(OpenError::Closed);
        };
        let wire = wire(&shared.inputs);
        let request = OpenRequest {
            name: self.name.clone(),
            addresses: way.addresses,
            key: self.key,
            secret: way.secret,
            tag: TAG.to_vec(),
            timeout: self.timeout,
            events: Arc::clone(&wire) as _,
        };
        let accepted = {
            let dial = Arc::clone(&self);
            move |stream: Stream, peer: &Peer| {
                let Some(shared) = dial.shared.upgrade() else {
                    return stream.reset(0);
                };
                let link = shared
                    .wires
                    .lock()
                    .accepted(&dial.name, &peer.key, Instant::now());
                match link {
                    Some(link) => shared.serve(&wire, link, peer, &dial.name, stream),
                    None => {
                        stream.reset(0);
                        dial.tell(Input::Answered(dial.name.clone()));
                    }
                }
            }
        };
        endpoint.open(request, accepted, move |error| failed(self, error));
    }

    fn fail(&self, error: OpenError) {
        self.tell(Input::DialFailed(self.name.clone(), error));
    }

    fn tell(&self, input: Input) {
        if let Some(shared) = self.shared.upgrade() {
            // a node that has stopped does not wait for it
            let _ = shared.inputs.send(input);
        }
    }
}
