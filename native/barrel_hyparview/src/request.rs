// SPDX-License-Identifier: Apache-2.0

//! The table of pending neighbour requests. They do not count as neighbours.

use std::time::Duration;

/// Why a request was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// This node is joining.
    Join,
    /// A joiner's walk ended at this node.
    Walk,
    /// The active view has a free slot.
    Repair,
    /// The peer is in another component.
    Merge,
    /// Step 1 of a switch.
    SwitchAsk,
    /// Step 3 of a switch.
    SwitchLink,
}

impl Purpose {
    /// Whether this node evicts a neighbour, if necessary, when the request is accepted.
    pub(crate) fn is_forced(self) -> bool {
        matches!(self, Self::Join | Self::Walk | Self::Merge)
    }

    pub(crate) fn is_switch(self) -> bool {
        matches!(self, Self::SwitchAsk | Self::SwitchLink)
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Request<P> {
    pub(crate) peer: P,
    pub(crate) purpose: Purpose,
    pub(crate) until: Duration,
    /// Whether it has high priority.
    pub(crate) urgent: bool,
    /// Whether it was already repeated after its link was closed.
    pub(crate) retried: bool,
    /// How often `until` was moved because the peer answers.
    pub(crate) extensions: u32,
}

/// Maximum number of pending requests. The walks of this many joiners may end here at once. A
/// further joiner finds its neighbours elsewhere.
pub(crate) const MAX_REQUESTS: usize = 64;

/// Ends the wait for a peer that keeps its link and never replies: after two minutes by default.
const MAX_EXTENSIONS: u32 = 39;

#[derive(Clone, Debug)]
pub(crate) struct Requests<P> {
    requests: Vec<Request<P>>,
}

impl<P: Copy + Ord> Requests<P> {
    pub(crate) fn new() -> Self {
        Self {
            requests: Vec::new(),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Request<P>> {
        self.requests.iter()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.requests.len() >= MAX_REQUESTS
    }

    pub(crate) fn find(&self, peer: P) -> Option<Request<P>> {
        self.iter().copied().find(|request| request.peer == peer)
    }

    pub(crate) fn contains(&self, peer: P) -> bool {
        self.find(peer).is_some()
    }

    /// Replaces any request to the same peer.
    pub(crate) fn insert(&mut self, request: Request<P>) {
        self.take(request.peer);
        self.requests.push(request);
    }

    pub(crate) fn take(&mut self, peer: P) -> Option<Request<P>> {
        let at = self.iter().position(|request| request.peer == peer)?;
        Some(self.requests.remove(at))
    }

    pub(crate) fn clear(&mut self) {
        self.requests.clear();
    }

    pub(crate) fn next_timeout(&self) -> Option<Duration> {
        self.iter().map(|request| request.until).min()
    }

    /// Extends the overdue requests to peers that answer. A switch has a deadline on all its four nodes.
    pub(crate) fn extend(&mut self, now: Duration, by: Duration, is_answering: impl Fn(P) -> bool) {
        for request in &mut self.requests {
            let may_wait = request.extensions < MAX_EXTENSIONS && !request.purpose.is_switch();
            if request.until <= now && may_wait && is_answering(request.peer) {
                request.until = now.saturating_add(by);
                request.extensions += 1;
            }
        }
    }

    pub(crate) fn overdue(&self, now: Duration) -> Option<Request<P>> {
        self.iter().copied().find(|request| request.until <= now)
    }
}
