// SPDX-License-Identifier: Apache-2.0

//! Topics and message ids.

use std::fmt;

use crate::NodeId;

/// Identifies a store, or a kind of broadcast that belongs to no store.
///
/// The first [`Topic::RESERVED`] numbers belong to this crate. A map derives its topic from its
/// name, so nodes need no negotiation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Topic(pub u64);

impl Topic {
    /// Signed records of all members.
    pub const DIRECTORY: Self = Self(0);
    /// Liveness claims: a member is alive, suspect, unreachable or has left.
    pub const CLAIMS: Self = Self(1);
    /// Services.
    pub const REGISTRY: Self = Self(2);
    /// Broadcasts of applications: delivered, not stored.
    pub const BROADCAST: Self = Self(3);
    /// Requests to a member to dial the origin.
    pub const DIAL_BACK: Self = Self(4);
    /// Broadcasts of the library's own features: delivered, not stored.
    pub const INTERNAL: Self = Self(5);
    /// Reports that the origin has found the port of a member closed.
    pub const CLOSED_PORT: Self = Self(6);
    /// Several broadcasts of [`Topic::INTERNAL`] in one.
    pub const BUNDLE: Self = Self(7);
    /// Reports of one sign that a member has left its address.
    pub const VACANCY: Self = Self(8);
    /// The first topic of a map.
    pub const RESERVED: u64 = 16;

    /// Whether the topic carries messages of applications, which no sync repairs.
    pub(crate) fn is_broadcast(self) -> bool {
        matches!(self, Self::BROADCAST | Self::INTERNAL | Self::BUNDLE)
    }

    /// The topic of a map: the 64-bit FNV-1a hash of its name. A collision needs deliberately
    /// chosen names, and a member that can choose them can already write to both maps.
    #[must_use]
    pub fn of_map(name: &[u8]) -> Self {
        let hash = name.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
        });
        Self(if hash < Self::RESERVED {
            hash + Self::RESERVED
        } else {
            hash
        })
    }

    /// A node announces this map while it reads the maps of its file. No real map has an empty name.
    pub(crate) fn loading() -> Self {
        Self::of_map(&[])
    }

    /// A node announces this further map if it uses the map for presence. The name is no valid UTF-8.
    pub(crate) fn presence(self) -> Self {
        Self::of_map(&[&[0xff][..], &self.0.to_be_bytes()].concat())
    }

    /// Whether this is the topic of a map.
    #[must_use]
    pub fn is_map(self) -> bool {
        self.0 >= Self::RESERVED
    }
}

impl fmt::Display for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::DIRECTORY => f.write_str("directory"),
            Self::CLAIMS => f.write_str("claims"),
            Self::REGISTRY => f.write_str("registry"),
            Self::BROADCAST => f.write_str("broadcast"),
            Self::DIAL_BACK => f.write_str("dial back"),
            Self::INTERNAL => f.write_str("internal broadcast"),
            Self::CLOSED_PORT => f.write_str("closed port"),
            Self::BUNDLE => f.write_str("bundle"),
            Self::VACANCY => f.write_str("vacancy"),
            Self(map) => write!(f, "map {map:016x}"),
        }
    }
}

/// The unique id of a broadcast, the same on every node.
///
/// For a store it names the operations `seq - span + 1 ..= seq` of one incarnation of `origin`.
/// The store therefore knows whether the message was seen, without extra memory. For a claim,
/// `seq` encodes its `refutation_seq` and `status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId {
    /// The store or kind of message.
    pub topic: Topic,
    /// The node that started the broadcast. For a claim, the member that it is about.
    pub origin: NodeId,
    /// The origin's incarnation.
    pub incarnation: u64,
    /// Ascends within an incarnation.
    pub seq: u64,
    /// The number of operations.
    pub span: u16,
}
