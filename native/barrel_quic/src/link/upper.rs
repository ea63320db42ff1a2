//! The callbacks of an endpoint: the part of the [`seam`](crate::seam) that concerns links.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::identity::name::NodeName;
use crate::link::Directory;
use crate::seam::{LinkEnd, LinkId, Peer, SecretRequest, StreamEvents, VmAnswer};
use crate::stream::Stream;

/// What the layer above does for the endpoint as a whole. Called on the I/O
/// thread under the rules of [`StreamEvents`].
pub trait Upper: Send + Sync + 'static {
    /// A peer's hello needs the secrets that are accepted from that name.
    fn secret(&self, request: SecretRequest);
    /// A peer waits for this node. The VM answers as soon as its schedulers run.
    fn check_vm(&self, answer: VmAnswer) {
        // The wait may have ended.
        let _ = answer.send(());
    }
    /// A peer opens a stream; `None` refuses it.
    fn incoming(&self, peer: &Peer, tag: &[u8], stream: Stream) -> Option<Arc<dyn StreamEvents>>;
    /// A link to this peer is up.
    fn up(&self, link: LinkId, peer: &Peer);
    /// The link has ended. Exactly once per `up`.
    fn down(&self, link: LinkId, peer: &Peer, end: &LinkEnd);
    /// The end of a link has shown that its peer has closed its endpoint.
    fn peer_shut_down(&self, _peer: &Peer) {}
    /// The endpoint has failed. No further event follows.
    fn failed(&self, reason: &str);
    /// The token of this node or the revocations have changed, or tokens may have expired. Returns
    /// `false` to be called again soon.
    fn recheck_tokens(&self) -> bool {
        true
    }
    /// The members of the cluster, while this node has one. The result is not held across a wait.
    fn directory(&self) -> Option<Arc<dyn Directory>> {
        None
    }
    /// The outside address of a member that is up and behind a NAT.
    fn outside_address(&self, _name: &NodeName) -> Option<SocketAddr> {
        None
    }
    /// A stream with this tag waits for a member that does not answer the dial. A link that the
    /// member dials would serve as well. Returns the time after which to call again, if any.
    fn request_dial_back(&self, _name: &NodeName, _tag: &[u8]) -> Option<Duration> {
        None
    }
}
