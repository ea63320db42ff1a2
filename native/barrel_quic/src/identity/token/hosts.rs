//! Logs each host from which a member's token is used. A node that joins and leaves again has no
//! record in the directory, so after a leak only the log shows it.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};

use parking_lot::Mutex;

use super::{Grant, KeyId};
use crate::util::log_limit::NOTICE;

/// The most pairs that are remembered: one for each member of the largest default directory.
const MAX_LOGGED: usize = 16_384;

/// The pairs of a token and a host that this node has logged.
#[derive(Debug, Default)]
pub(crate) struct Hosts {
    /// Guards the pairs.
    logged: Mutex<BTreeSet<(KeyId, IpAddr)>>,
}

impl Hosts {
    /// Logs an admitted peer, unless its token has come from that host before.
    pub(crate) fn record(&self, grant: &Grant, peer: &impl Display, address: SocketAddr) {
        if self.insert((grant.id(), address.ip())) {
            tracing::info!(
                target: NOTICE,
                token = %grant.id(),
                %peer,
                %address,
                "a token has admitted a node"
            );
        }
    }

    fn insert(&self, pair: (KeyId, IpAddr)) -> bool {
        let mut logged = self.logged.lock();
        if logged.len() >= MAX_LOGGED {
            logged.clear();
        }
        logged.insert(pair)
    }
}
