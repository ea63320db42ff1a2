// SPDX-License-Identifier: Apache-2.0

//! The running nodes of releases before 0.6.0, which this node does not accept as members.
//!
//! This node learns of an *older* node in two ways:
//!
//! - The older node greets it, or the transport refuses a dial to it. That node gets no link, and is
//!   dialled again at intervals, because only a failed dial shows that it has stopped.
//! - A node of 0.6.0, which accepts it, passes on its record. That record is stored and its liveness
//!   is tracked, or the two directories would never be equal. But the layer above sees an unreachable
//!   member, so its entries are hidden and a quorum still counts it.
//!
//! An older node that is unreachable, has left or is only in the saved state is not listed here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::NodeId;
use crate::event::Standing;
use crate::mode::Mode;
use crate::record::Record;
use crate::wire::RecordClaims;

/// The newest version of the wire format that 0.6.0 announces. No earlier release has it.
const PREVIOUS_VERSION: u16 = 4;

/// The time between two dials of a refused node. It is below the 10 s for which the transport keeps
/// an unused connection, so that a dial needs no handshake.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The most refused nodes that are listed and dialled: a quarter of the concurrent dials.
const MAX_REFUSED: usize = 16;

/// Whether a record is that of a release before 0.6.0.
pub(crate) fn is_older(claims: &RecordClaims) -> bool {
    claims.versions.1 < PREVIOUS_VERSION
}

/// The older nodes that run.
#[derive(Clone, Debug, Default)]
pub(crate) struct OlderNodes {
    /// Those that are up in the directory, with their names. A member in the [other mode](crate::mode)
    /// is hidden in the same way, and has that mode here.
    members: BTreeMap<NodeId, (Arc<str>, Option<Mode>)>,
    /// Those that were refused, and to which no dial has failed since.
    refused: BTreeMap<NodeId, Refused>,
}

#[derive(Clone, Debug)]
struct Refused {
    record: Record,
    check_at: Duration,
}

impl OlderNodes {
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        self.members.contains_key(&node)
    }

    pub(crate) fn is_refused(&self, node: NodeId) -> bool {
        self.refused.contains_key(&node)
    }

    /// Returns `None` if no older node has this name.
    pub(crate) fn standing(&self, name: &str) -> Option<Standing> {
        let has_name = |refused: &Refused| *refused.record.claims().name == *name;
        if self
            .members
            .values()
            .any(|(member, mode)| **member == *name && mode.is_none())
        {
            Some(Standing::Member)
        } else if self.refused.values().any(has_name) {
            Some(Standing::Stranger)
        } else {
            None
        }
    }

    pub(crate) fn add_member(&mut self, node: NodeId, name: Arc<str>, mode: Option<Mode>) {
        self.members.insert(node, (name, mode));
    }

    /// Returns the name of the member, if it was listed.
    pub(crate) fn remove_member(&mut self, node: NodeId) -> Option<Arc<str>> {
        self.members.remove(&node).map(|(name, _)| name)
    }

    /// Lists a node, unless it is listed or the list is full. Returns whether it was added.
    pub(crate) fn add_refused(&mut self, now: Duration, record: Record) -> bool {
        if self.is_refused(record.id()) || self.refused.len() >= MAX_REFUSED {
            return false;
        }
        let check_at = now + CHECK_INTERVAL;
        self.refused
            .insert(record.id(), Refused { record, check_at });
        true
    }

    /// Returns the name of the node, if it was listed.
    pub(crate) fn remove_refused(&mut self, node: NodeId) -> Option<Arc<str>> {
        let refused = self.refused.remove(&node)?;
        Some(Arc::clone(&refused.record.claims().name))
    }

    /// When [`Self::handle_timeout`] is to be called next.
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.refused.values().map(|refused| refused.check_at).min()
    }

    /// Returns the records of the nodes to dial now.
    pub(crate) fn handle_timeout(&mut self, now: Duration) -> Vec<Record> {
        let mut due = Vec::new();
        for refused in self.refused.values_mut() {
            if refused.check_at <= now {
                refused.check_at = now + CHECK_INTERVAL;
                due.push(refused.record.clone());
            }
        }
        due
    }
}
