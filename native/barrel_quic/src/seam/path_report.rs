//! What an endpoint reports about paths that do not work.

use std::net::SocketAddr;
use std::time::Duration;

use super::Protocol;
use crate::identity::name::NodeName;

/// A path that a link may take.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Candidate {
    /// UDP to this address.
    Direct(SocketAddr),
    /// A TCP connection to this address.
    Tcp(SocketAddr),
    /// A circuit through this member. If that is the peer, the circuit uses another link to it.
    Relay(NodeName),
}

/// Why a candidate was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathFailure {
    /// The peer did not answer in time.
    NoAnswer,
    /// The host has refused the datagram or the connection.
    ClosedPort,
    /// This system or a router has no route.
    NoRoute,
    /// A node has answered, and the handshake has failed.
    Refused,
    /// This node has no link to the relay that could carry a circuit.
    RelayUnreachable,
    /// The relay does not reach the peer, or does not relay.
    RelayRefused,
    /// The path loses many datagrams.
    Lossy,
}

impl PathFailure {
    /// A short name, an atom in Erlang.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoAnswer => "no_answer",
            Self::ClosedPort => "closed_port",
            Self::NoRoute => "no_route",
            Self::Refused => "refused",
            Self::RelayUnreachable => "relay_unreachable",
            Self::RelayRefused => "relay_refused",
            Self::Lossy => "lossy",
        }
    }
}

/// A node whose latest dial has failed, and to which no link has come up since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreached {
    /// The node.
    pub name: NodeName,
    /// The time since that dial.
    pub age: Duration,
    /// Each candidate that was tried.
    pub failures: Vec<(Candidate, PathFailure)>,
}

/// The problems of an endpoint's paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathReport {
    /// The latest failed dials.
    pub unreached: Vec<Unreached>,
    /// The peers whose direct path passes small datagrams, but not those of a circuit.
    pub narrow: Vec<NodeName>,
    /// The addresses of contacts at which many dials in a row have reached this member, although the
    /// cluster has other relays.
    pub sticky: Vec<(Protocol, SocketAddr, NodeName)>,
    /// Whether this node depends on a load balancer or a forwarded port.
    pub balancer: Balancer,
}

/// The state of the address through which a node reaches its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Balancer {
    /// The node does not depend on one.
    #[default]
    Unused,
    /// The node keeps relays there.
    Used,
    /// It has stopped answering in the last seconds, and may have another address now.
    Silent,
}

impl Balancer {
    /// A short name, an atom in Erlang.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unused => "unused",
            Self::Used => "used",
            Self::Silent => "silent",
        }
    }
}
