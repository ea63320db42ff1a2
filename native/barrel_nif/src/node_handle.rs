//! The handle of an endpoint, and the callbacks through which the transport reaches Erlang:
//! requests for secrets, incoming streams, and failure.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use barrel_quic::endpoint::Endpoint;
use barrel_quic::identity::Identity;
use barrel_quic::identity::hello::Secret;
use barrel_quic::identity::keydir::IdentityLock;
use barrel_quic::identity::name::{NodeName, PeerName};
use barrel_quic::identity::token::TokenTrust;
use barrel_quic::identity::trust::TrustStore;
use barrel_quic::link::Upper;
use barrel_quic::seam::{
    Code, LinkEnd, LinkId, Peer, SecretAnswer, SecretRequest, StreamEvents, VmAnswer,
};
use barrel_quic::stream::Stream;
use barrel_quic::stream::channel::Limits;
use barrel_quic::util::pool::BACKGROUND;
use parking_lot::Mutex;
use rustler::{Atom, Binary, Encoder, Env, LocalPid, Monitor, Resource, ResourceArc, Term};

use crate::dist::ChannelHandle;
use crate::gossip;
use crate::signal::{self, atoms, build, text};
use crate::stream::StreamTable;

/// Tag of the stream of a distribution channel.
pub(crate) const DIST_TAG: &[u8] = b"barrel_p2p:dist";

/// Tag of a stream that continues a sleeping channel.
pub(crate) const WAKE_TAG: &[u8] = b"barrel_p2p:wake";

/// Maximum number of incoming channels that wait for an acceptor while the node boots.
const MAX_WAITING_CHANNELS: usize = 64;

/// Handshakes that wait for their secret. The endpoint's handshake limit bounds their number.
type SecretRequests = BTreeMap<u64, SecretAnswer>;

/// Handle of an endpoint.
pub(crate) struct NodeHandle {
    shared: Arc<Shared>,
}

/// State shared by the handle, its endpoint and the I/O thread.
pub(crate) struct Shared {
    pub(crate) local_node: LocalNode,
    /// Guards the gossip driver: `None` before it started and after the endpoint closed.
    pub(crate) gossip: Mutex<Option<gossip::RunningGossip>>,
    pub(crate) streams: Arc<StreamTable>,
    pub(crate) owner: LocalPid,
    secrets: LocalPid,
    pub(crate) limits: Limits,
    /// Guards the endpoint: `None` before it started and after it closed.
    pub(crate) endpoint: Mutex<Option<Arc<Endpoint>>>,
    /// Guards the handle that messages carry; taken when the endpoint closes.
    pub(crate) handle: Mutex<Option<ResourceArc<NodeHandle>>>,
    /// Guards the last request id, and the secret requests that Erlang has not answered yet.
    secret_requests: Mutex<(u64, SecretRequests)>,
    /// Guards the waits for `node_confirm_vm`. While there is one, the owner has the signal.
    vm_checks: Mutex<Vec<VmAnswer>>,
    /// Guards the process that accepts incoming channels, and the channels that wait for one.
    acceptor: Mutex<Acceptor>,
    /// Guards a member's lock on its key directory, which is released with the endpoint.
    pub(crate) claim: Mutex<Option<Arc<IdentityLock>>>,
}

/// The identity and trust store of this node, as the gossip node needs them.
pub(crate) struct LocalNode {
    pub(crate) name: PeerName,
    pub(crate) identity: Arc<Identity>,
    pub(crate) incarnation: u64,
    pub(crate) trust: Arc<TrustStore>,
    pub(crate) tokens: Option<Arc<TokenTrust>>,
    /// The handle never gets an endpoint: the stores serve only this VM.
    pub(crate) alone: bool,
}

#[derive(Default)]
struct Acceptor {
    pid: Option<LocalPid>,
    waiting: VecDeque<(ResourceArc<ChannelHandle>, Peer)>,
}

/// How long peers may take to receive queued data after the owner has died. It is short because
/// the restarted owner opens the same port again.
const OWNER_EXIT_TIMEOUT: Duration = Duration::from_millis(700);

#[rustler::resource_impl]
impl Resource for NodeHandle {
    fn down<'a>(&'a self, _env: Env<'a>, pid: LocalPid, _monitor: Monitor) {
        if pid == self.shared.owner {
            // Closing blocks, which an ERTS callback must not do.
            let shared = Arc::clone(&self.shared);
            BACKGROUND.submit(move || shared.close(OWNER_EXIT_TIMEOUT));
        } else {
            let mut acceptor = self.shared.acceptor.lock();
            if acceptor.pid == Some(pid) {
                acceptor.pid = None;
            }
        }
    }
}

impl NodeHandle {
    /// Creates a handle whose endpoint is not open yet.
    pub(crate) fn create(
        local_node: LocalNode,
        owner: LocalPid,
        secrets: LocalPid,
        limits: Limits,
    ) -> ResourceArc<Self> {
        let shared = Arc::new(Shared {
            local_node,
            gossip: Mutex::new(None),
            streams: Arc::default(),
            owner,
            secrets,
            limits,
            endpoint: Mutex::new(None),
            handle: Mutex::new(None),
            secret_requests: Mutex::default(),
            vm_checks: Mutex::default(),
            acceptor: Mutex::default(),
            claim: Mutex::default(),
        });
        let handle = ResourceArc::new(Self {
            shared: Arc::clone(&shared),
        });
        *shared.handle.lock() = Some(handle.clone());
        handle
    }

    /// The endpoint, while it is open.
    pub(crate) fn endpoint(&self) -> Option<Arc<Endpoint>> {
        self.shared.endpoint.lock().clone()
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Queue sizes of the channels of this endpoint.
    pub(crate) fn limits(&self) -> Limits {
        self.shared.limits
    }
}

impl Shared {
    pub(crate) fn close(&self, limit: Duration) {
        // A concurrent `gossip_start` relies on the order of these two.
        let endpoint = self.endpoint.lock().take();
        // Stop the gossip before the shutdown, so that its streams end in order with the endpoint.
        drop(self.gossip.lock().take());
        if let Some(endpoint) = endpoint {
            endpoint.shut_down(limit);
        }
        self.handle.lock().take();
        self.acceptor.lock().waiting.clear();
        self.secret_requests.lock().1.clear();
        self.claim.lock().take();
    }

    fn accept_wake(&self, peer: &Peer, stream: Stream) -> Option<Arc<dyn StreamEvents>> {
        let acceptor = self.acceptor.lock().pid?;
        let (handle, channel) = ChannelHandle::create(None, acceptor, self.limits)?;
        ChannelHandle::set_peer(&channel, peer);
        channel.attach(stream);
        let wake =
            build(|env| (atoms::wake(), handle.clone(), signal::peer(env, peer)).encode(env));
        self.send_signal(&acceptor, wake);
        Some(channel)
    }

    fn running_gossip(&self) -> Option<barrel_gossip::Gossip> {
        Some(self.gossip.lock().as_ref()?.gossip.clone())
    }

    pub(crate) fn send_signal(&self, to: &LocalPid, signal: impl Encoder) {
        let handle = self.handle.lock().clone();
        if let Some(handle) = handle {
            signal::send(to, handle, signal);
        }
    }
}

impl Upper for Shared {
    fn secret(&self, request: SecretRequest) {
        let id = {
            let (next, secret_requests) = &mut *self.secret_requests.lock();
            *next += 1;
            // Drop requests whose handshake has ended.
            secret_requests.retain(|_, answer| !answer.is_closed());
            secret_requests.insert(*next, request.answer);
            *next
        };
        let name = request.name.as_str().to_owned();
        self.send_signal(
            &self.secrets,
            build(|env| (atoms::secret(), id, text(env, &name)).encode(env)),
        );
    }

    fn check_vm(&self, answer: VmAnswer) {
        // A signal would be lost before the handle exists, and no later check would send another.
        if self.handle.lock().is_none() {
            return;
        }
        let is_first = {
            let mut checks = self.vm_checks.lock();
            let is_first = checks.is_empty();
            checks.retain(|answer| !answer.is_closed());
            checks.push(answer);
            is_first
        };
        if is_first {
            self.send_signal(&self.owner, atoms::check_vm());
        }
    }

    fn incoming(&self, peer: &Peer, tag: &[u8], stream: Stream) -> Option<Arc<dyn StreamEvents>> {
        if tag == barrel_gossip::TAG {
            return self.running_gossip()?.incoming(peer, stream);
        }
        if tag == WAKE_TAG {
            return self.accept_wake(peer, stream);
        }
        if tag != DIST_TAG {
            return self.streams.incoming(self, peer, tag, stream);
        }
        let mut acceptor = self.acceptor.lock();
        let owner = acceptor.pid.unwrap_or(self.owner);
        if acceptor.pid.is_none() && acceptor.waiting.len() >= MAX_WAITING_CHANNELS {
            return None;
        }
        let (handle, channel) = ChannelHandle::create(None, owner, self.limits)?;
        ChannelHandle::set_peer(&channel, peer);
        channel.attach(stream);
        match acceptor.pid {
            Some(pid) => {
                drop(acceptor);
                self.send_signal(&pid, build(|env| incoming_signal(env, &handle, peer)));
            }
            None => acceptor.waiting.push_back((handle, peer.clone())),
        }
        Some(channel)
    }

    fn directory(&self) -> Option<Arc<dyn barrel_quic::link::Directory>> {
        Some(self.running_gossip()?.directory())
    }

    fn outside_address(&self, name: &NodeName) -> Option<std::net::SocketAddr> {
        self.running_gossip()?.outside_address(name)
    }

    fn request_dial_back(&self, name: &NodeName, tag: &[u8]) -> Option<Duration> {
        self.running_gossip()?.request_dial_back(name, tag)
    }

    fn recheck_tokens(&self) -> bool {
        let gossip = self.running_gossip();
        gossip.is_none_or(|gossip| gossip.recheck_tokens().is_ok())
    }

    fn up(&self, _link: LinkId, _peer: &Peer) {}

    fn down(&self, _link: LinkId, peer: &Peer, end: &LinkEnd) {
        if *end == LinkEnd::Local(Code::Unanswered)
            && let Some(gossip) = self.running_gossip()
        {
            gossip.handle_closed_port(peer);
        }
    }

    fn peer_shut_down(&self, peer: &Peer) {
        if let Some(gossip) = self.running_gossip() {
            gossip.handle_peer_shutdown(peer);
        }
    }

    fn failed(&self, reason: &str) {
        self.send_signal(
            &self.owner,
            build(|env| (atoms::down(), text(env, reason)).encode(env)),
        );
        let endpoint = self.endpoint.lock().take();
        drop(self.gossip.lock().take());
        drop(endpoint);
        self.handle.lock().take();
    }
}

fn incoming_signal<'a>(env: Env<'a>, handle: &ResourceArc<ChannelHandle>, peer: &Peer) -> Term<'a> {
    (atoms::incoming(), handle.clone(), signal::peer(env, peer)).encode(env)
}

#[rustler::nif]
fn node_acceptor<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, pid: LocalPid) -> Term<'a> {
    if node.endpoint().is_none() || node.monitor(Some(env), &pid).is_none() {
        return (atoms::error(), atoms::closed()).encode(env);
    }
    let waiting = {
        let mut acceptor = node.shared.acceptor.lock();
        acceptor.pid = Some(pid);
        std::mem::take(&mut acceptor.waiting)
    };
    for (channel, peer) in waiting {
        let signal = incoming_signal(env, &channel, &peer);
        let message = (atoms::barrel_p2p(), node.clone(), signal).encode(env);
        // A dead acceptor is replaced. Its channels end when their setup timer expires.
        let _ = env.send(&pid, message);
    }
    atoms::ok().encode(env)
}

#[rustler::nif]
fn node_confirm_vm(node: ResourceArc<NodeHandle>) -> Atom {
    let checks = std::mem::take(&mut *node.shared.vm_checks.lock());
    for answer in checks {
        // The wait may have ended meanwhile.
        let _ = answer.send(());
    }
    atoms::ok()
}

#[rustler::nif]
fn node_secret(node: ResourceArc<NodeHandle>, id: u64, secrets: Vec<Binary<'_>>) -> Atom {
    let answer = node.shared.secret_requests.lock().1.remove(&id);
    if let Some(answer) = answer {
        // The handshake may have ended meanwhile.
        let secrets = secrets.iter();
        let _ = answer.send(
            secrets
                .filter_map(|secret| Secret::new(secret.as_slice()))
                .collect(),
        );
    }
    atoms::ok()
}
