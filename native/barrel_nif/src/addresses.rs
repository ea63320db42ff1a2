//! Questions about addresses: those of this node, and which member is at one.

use rustler::{Env, ResourceArc, Term};

use crate::endpoint::NodeHandle;
use crate::gossip::Addresses;
use crate::signal;

/// Answers `{Used, Seen}`. Dirty, because it asks the system for routes.
#[rustler::nif(schedule = "DirtyIo")]
fn node_sources<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    others: Addresses,
) -> (Vec<Term<'a>>, Vec<Term<'a>>) {
    let Some(endpoint) = node.endpoint() else {
        return (Vec::new(), Vec::new());
    };
    let used = endpoint.sources(&others.0).into_iter();
    let seen = endpoint.seen().into_iter();
    (
        used.map(|ip| signal::ip(env, ip.to_canonical())).collect(),
        seen.map(|one| signal::socket_address(env, one)).collect(),
    )
}
