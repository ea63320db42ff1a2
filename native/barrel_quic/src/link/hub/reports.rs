//! Reports of the hub: link statistics, addresses, handshake counts, and rate-limited log entries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Hub;
use crate::engine::Connection;
use crate::identity::hello::Reject;
use crate::identity::name::NodeName;
use crate::link::Link;
use crate::link::gate::{Gate, Pressure};
use crate::link::refusal::HandshakeFailure;
use crate::link::token::close_refused;
use crate::seam::{Code, LinkEnd, LinkStats, PathReport, TunnelStats};
use crate::socket::interfaces;
use crate::socket::routes::{Path, PathKind, canonical};

/// Most links whose addresses are examined: enough to find each interface.
const MAX_SOURCES: usize = 64;

/// The cause of a conflict between nodes with tokens, which have no pins.
const NAME_IN_USE: &str = "the name or the key of one node has another link; if that node has replaced a killed one, it \
    is admitted within seconds, and otherwise give each node its own name and key directory";

/// The cause of a plain refusal between nodes with tokens, which prove no cookie.
const NAME_REFUSED: &str = "refused; check that the address is that of the dialled node, and that \
    net_kernel:allow/1 there includes this node; the log of the peer names the cause";

impl Hub {
    pub(crate) fn stats(&self) -> Vec<LinkStats> {
        let links = self.links();
        links.iter().map(|link| link.stats()).collect()
    }

    pub(crate) fn link_count(&self) -> usize {
        self.table.lock().live.len()
    }

    pub(crate) fn tunnel_stats(&self) -> TunnelStats {
        let (circuits, relayed_bytes, relay_drops) = self.paths.forwarding().counts();
        TunnelStats {
            circuits,
            relayed_bytes,
            relay_drops,
            tcp_refused: self.tcp_refused.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn path_report(&self) -> PathReport {
        let (sticky, balancer) = (self.entrances.sticky(), self.balancer());
        let log = self.path_log.lock();
        PathReport {
            unreached: log.unreached(self.now()),
            narrow: log.narrow(self.now()),
            sticky,
            balancer,
        }
    }

    /// The TCP connections that links use.
    pub(crate) fn tcp_paths(&self) -> BTreeSet<Path> {
        let table = self.table.lock();
        let paths = table.live.values().map(|link| link.path());
        paths.filter(|path| path.kind() == PathKind::Tcp).collect()
    }

    /// Counts and logs a TCP connection that is closed before a link has used it.
    pub(crate) fn refuse_tcp(&self, address: SocketAddr, cause: &'static str) {
        self.tcp_refused.fetch_add(1, Ordering::Relaxed);
        if let Some(suppressed) = self.reports.lock().admit(self.now(), cause) {
            tracing::info!(%address, cause, suppressed, "a TCP connection was closed");
        }
    }

    /// Handshake counts by outcome: `accepted`, or the name of a code.
    pub(crate) fn handshakes(&self) -> BTreeMap<&'static str, u64> {
        self.handshakes.lock().clone()
    }

    pub(super) fn count_handshake(&self, outcome: &'static str) {
        *self.handshakes.lock().entry(outcome).or_default() += 1;
    }

    /// The addresses at which peers see this endpoint, that of the latest link first.
    pub(crate) fn observed_addresses(&self) -> Vec<SocketAddr> {
        let links = self.links();
        let seen = links
            .iter()
            .rev()
            .filter_map(|link| link.observed_address());
        seen.take(MAX_SOURCES).collect()
    }

    /// The local addresses used by links to other machines, the most used first. They are followed by
    /// the source addresses of the routes to `others`.
    pub(crate) fn source_addresses(&self, others: &[SocketAddr]) -> Vec<IpAddr> {
        let links: Vec<Arc<Link>> = {
            let table = self.table.lock();
            let latest = table.live.values().rev();
            latest.take(MAX_SOURCES).cloned().collect()
        };
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for ip in links.iter().filter_map(|link| link.source()) {
            *counts.entry(ip).or_default() += 1;
        }
        let mut sources: Vec<(IpAddr, usize)> = counts.into_iter().collect();
        sources.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        let mut sources: Vec<IpAddr> = sources.into_iter().map(|(ip, _)| ip).collect();
        for ip in others
            .iter()
            .filter_map(|other| interfaces::source_to_other_host(*other))
        {
            if !sources.contains(&ip) {
                sources.push(ip);
            }
        }
        sources
    }

    /// Logs a refusal and then closes the connection. With this order the cause is in the log by the
    /// time the peer sees the refusal.
    pub(super) fn refuse(
        &self,
        conn: &Connection,
        failure: &HandshakeFailure,
        dialled: Option<&NodeName>,
    ) {
        if let Some((name, key)) = failure.refused_key() {
            self.trust.note_refused(name, key);
        }
        // Only a hello shows the current token of a sleeper, which may have been renewed.
        if let Some((name, key)) = failure.distrusted_peer()
            && let Some(sleeper) = self.sleepers.find(name.member())
            && sleeper.peer.key == *key
        {
            sleeper.withdraw(failure.code());
        }
        if let HandshakeFailure::Ended(end) = failure {
            self.note_token_verdict(conn, end);
        }
        if let HandshakeFailure::Rejected(Reject::OwnName, _) = failure {
            *self.namesake.lock() = Some(canonical(conn.remote_address()));
        }
        self.count_handshake(describe_refusal(failure).0.as_str());
        self.report_refusal(canonical(conn.remote_address()), failure, dialled);
        match (failure, &self.tokens) {
            (HandshakeFailure::Rejected(Reject::Token(refusal), _), Some(tokens)) => {
                close_refused(conn, tokens, *refusal);
            }
            _ => conn.close(failure.code()),
        }
    }

    pub(crate) fn namesake(&self) -> Option<SocketAddr> {
        *self.namesake.lock()
    }

    fn report_refusal(
        &self,
        address: SocketAddr,
        failure: &HandshakeFailure,
        dialled: Option<&NodeName>,
    ) {
        let code = failure.code();
        let (name, key) = match failure {
            HandshakeFailure::Rejected(_, claimed) => claimed.clone().unzip(),
            HandshakeFailure::UnexpectedKey { name, key, .. }
            | HandshakeFailure::Distrusted(_, name, key)
            | HandshakeFailure::OtherCluster(_, name, key)
            | HandshakeFailure::Withdrawn(name, key)
            | HandshakeFailure::Table(_, name, key) => (Some(name.clone()), Some(*key)),
            HandshakeFailure::NoSecret(name) | HandshakeFailure::NotAllowed(name) => {
                (Some(name.clone()), None)
            }
            HandshakeFailure::OlderRelease
            | HandshakeFailure::Ended(_)
            | HandshakeFailure::Late
            | HandshakeFailure::Malformed(_)
            | HandshakeFailure::Internal(_) => (None, None),
        };
        let name = name
            .map(|name| name.to_string())
            .or_else(|| dialled.map(ToString::to_string))
            .unwrap_or_else(|| "unknown".into());
        let fingerprint = key.map(|key| key.fingerprint());
        // The key excludes the address, which an unauthenticated peer can change at will.
        let what = format!("{code} {name} {fingerprint:?}");
        let Some(suppressed) = self.reports.lock().admit(self.now(), &what) else {
            return;
        };
        let (code, message) = describe_refusal(failure);
        let is_by_peer = matches!(failure, HandshakeFailure::Ended(LinkEnd::PeerClosed(_)));
        let is_misdialled = matches!(failure, HandshakeFailure::Rejected(Reject::NotMe, _));
        let cause = match code {
            Code::ChangedKey if self.requires_token() => {
                return tracing::info!(peer = %name, "a dial has found the successor of a member");
            }
            Code::Conflict if self.requires_token() => NAME_IN_USE.to_owned(),
            // In a deploy, a new node often gets the address of a stopped one, which is still dialled.
            // A join reports its own failure, and the peer warns of every other cause.
            Code::Refused if is_by_peer && self.requires_token() => {
                return tracing::info!(peer = %name, %address, cause = NAME_REFUSED, "{message}");
            }
            Code::Refused if is_misdialled && self.requires_token() => {
                return tracing::info!(peer = %name, %address, cause = %failure, "{message}");
            }
            _ => failure.to_string(),
        };
        tracing::warn!(
            peer = %name,
            fingerprint = fingerprint.as_deref(),
            address = %address,
            code = code.as_str(),
            %cause,
            suppressed,
            "{message}"
        );
    }

    /// Logs that a limit of the gate was reached, with the address that has the most handshakes.
    pub(crate) fn report_pressure(&self, pressure: Pressure, gate: &Gate) {
        let key = format!("{pressure:?}");
        let Some(suppressed) = self.reports.lock().admit(self.now(), &key) else {
            return;
        };
        let (address, handshakes) = match gate.busiest() {
            Some((address, count)) => (address.to_string(), count),
            None => ("unknown".into(), 0),
        };
        tracing::warn!(
            address,
            handshakes,
            cause = %pressure,
            suppressed,
            "many handshakes at once"
        );
    }
}

/// The refusal code, and a log message that says which side refused.
fn describe_refusal(failure: &HandshakeFailure) -> (Code, &'static str) {
    match failure {
        HandshakeFailure::Ended(LinkEnd::PeerClosed(theirs)) => {
            (*theirs, "a peer refused this node")
        }
        _ => (failure.code(), "a peer was refused"),
    }
}
