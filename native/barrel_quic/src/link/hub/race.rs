//! Races the paths of a dial: its addresses with staggered starts, and then [tunnels](super::tunnel_dial).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Hub;
use super::dial::Target;
use super::tunnel_dial::{Failures, TunnelDial};
use crate::link::Link;
use crate::seam::{Candidate, Code, LinkEnd, OpenError, PathFailure};
use crate::socket::interfaces;
use crate::util::panics::catch_panic_async;

/// Delay before the next address of a peer is tried beside the ones under way
/// (the Connection Attempt Delay of RFC 8305).
pub(super) const NEXT_ADDRESS: Duration = Duration::from_millis(250);

impl Hub {
    /// Only the TLS handshakes run in parallel. Hellos are exchanged on one connection at a time, or
    /// a peer with two addresses would get two links from this dial.
    pub(super) async fn race(
        self: &Arc<Self>,
        target: &Target,
        addresses: &[SocketAddr],
    ) -> Result<Arc<Link>, OpenError> {
        let name = target.name.as_ref();
        let outside = name.and_then(|name| self.upper.outside_address(name));
        let mut tunnels = name.map(|name| TunnelDial::new(self, name, addresses, target));
        let (mut attempts, mut left) = (JoinSet::new(), addresses.iter().copied());
        let (mut errors, mut failures) = (Vec::new(), Failures::new());
        loop {
            if let Some(address) = left.next() {
                let is_outside = outside == Some(address);
                let connecting =
                    Arc::clone(self).connect(address, is_outside, target.progress.clone());
                attempts.spawn(async move {
                    let result = catch_panic_async("connect", connecting).await;
                    (
                        Candidate::Direct(address),
                        result.unwrap_or(Err(OpenError::Link(LinkEnd::Panicked))),
                    )
                });
            }
            if attempts.is_empty() {
                match &mut tunnels {
                    Some(tunnels) if !is_dead_here(&errors) => tunnels.handle_direct_failure(),
                    _ => break,
                }
            }
            let tunnel = async { tunnels.as_mut()?.next(&mut failures).await };
            let (candidate, connected) = tokio::select! {
                biased;
                Some(Ok(ended)) = attempts.join_next() => ended,
                Some((candidate, connected)) = tunnel => match self.link_for(target) {
                    // The peer has dialled back, or has answered at an entrance.
                    Some(link) => return Ok(link),
                    None => (candidate, Ok(connected)),
                },
                () = sleep(NEXT_ADDRESS), if left.len() > 0 => continue,
                else => break,
            };
            match async { self.authenticate(connected?, target).await }.await {
                Ok(link) => {
                    if let Some(name) = name {
                        self.note_relay(name, &candidate);
                    }
                    return Ok(link);
                }
                Err(error) => {
                    if let Candidate::Direct(address) = candidate {
                        target.progress.forget_answer(address);
                    }
                    let failure = to_failure(&error);
                    // Only the member itself is at the end of a circuit.
                    let is_relayed = matches!(candidate, Candidate::Relay(_));
                    if is_verdict(&error) || is_relayed && failure == PathFailure::Refused {
                        tunnels = None;
                    }
                    if let (Some(name), Candidate::Direct(address)) = (name, &candidate)
                        && is_from_stranger(&error)
                    {
                        self.handle_stranger(name, *address);
                    }
                    failures.insert(candidate, failure);
                    errors.push(error);
                }
            }
        }
        if let Some(name) = name.filter(|_| self.link_for(target).is_none()) {
            let scope = *target.scope.borrow();
            self.path_log
                .lock()
                .note_unreached(self.now(), name, scope, failures);
        }
        Err(match errors.into_iter().max_by_key(relevance) {
            None | Some(OpenError::Unreachable(_)) => OpenError::Unreachable(addresses.to_vec()),
            Some(error) => error,
        })
    }

    fn link_for(&self, target: &Target) -> Option<Arc<Link>> {
        let link = self.table.lock().preferred(target.name.as_ref()?);
        link.filter(|link| target.key.is_none_or(|key| link.matches_key(&key)))
    }
}

/// Whether these errors show that no process of this machine is the member, so that no tunnel helps.
fn is_dead_here(errors: &[OpenError]) -> bool {
    let is_local = |error: &OpenError| match error {
        OpenError::ClosedPort(address) => interfaces::is_local(address.ip()),
        _ => false,
    };
    !errors.is_empty() && errors.iter().all(is_local)
}

fn to_failure(error: &OpenError) -> PathFailure {
    match error {
        OpenError::Unreachable(_) | OpenError::Link(_) => PathFailure::NoAnswer,
        OpenError::ClosedPort(_) => PathFailure::ClosedPort,
        OpenError::NoRoute(_) | OpenError::OwnAddress(_) => PathFailure::NoRoute,
        _ => PathFailure::Refused,
    }
}

/// Whether the member itself has answered, so that another path would end in the same way. Another node
/// at its private address only refuses, or lacks a token.
fn is_verdict(error: &OpenError) -> bool {
    use Code::{NoToken, OtherAuthority, OtherCluster, Refused, WrongName};
    match error {
        OpenError::RefusedByPeer(code) | OpenError::RefusedHere(code) => !matches!(
            code,
            Refused | WrongName | NoToken | OtherAuthority | OtherCluster
        ),
        _ => false,
    }
}

/// Whether a node has answered that may not be the dialled one.
fn is_from_stranger(error: &OpenError) -> bool {
    match error {
        OpenError::RefusedHere(Code::ChangedKey) | OpenError::OlderRelease => true,
        OpenError::RefusedByPeer(_) | OpenError::RefusedHere(_) => !is_verdict(error),
        _ => false,
    }
}

/// Ranks the errors of several addresses. The attempt that came closest to the peer is reported.
fn relevance(error: &OpenError) -> u8 {
    match error {
        OpenError::OwnAddress(_) => 0,
        OpenError::NoRoute(_) => 1,
        OpenError::Unreachable(_) => 2,
        OpenError::ClosedPort(_) => 3,
        _ => 4,
    }
}
