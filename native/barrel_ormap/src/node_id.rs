// SPDX-License-Identifier: Apache-2.0

//! The identifier of a node.

use std::fmt;

/// Identifies a node, also in every store: the first 16 bytes of the SHA-256 of its public key.
/// Finding a second key with the same 16 bytes takes about 2^128 trials.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct NodeId(pub [u8; 16]);

impl NodeId {
    /// Returns the digest bucket of this id.
    pub fn bucket(&self) -> u8 {
        self.0[0]
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0 {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

impl From<u128> for NodeId {
    fn from(number: u128) -> Self {
        Self(number.to_be_bytes())
    }
}
