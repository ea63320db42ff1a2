//! The reasons for refusing a peer or a pin.

use std::fmt;

use super::storage::{CLIENTS, SUFFIX, TRUSTED};
use crate::identity::name::NodeName;
use crate::identity::{BadKey, PublicKey};
use crate::util::fsutil::FileFault;

/// Why a peer is refused.
#[derive(Debug)]
pub enum Distrust {
    /// Its name is pinned to a different key.
    Changed {
        /// The pinned key.
        pinned: PublicKey,
    },
    /// The mode is `strict`, and the operator has not placed its key.
    Unknown,
    /// Its key is pinned under this other name.
    PinnedElsewhere(NodeName),
    /// First contact, and the store is full.
    TooManyPins {
        /// The limit that is reached.
        limit: usize,
    },
    /// The store cannot be read or written.
    Storage(FileFault),
}

/// Why a key was not written. Nothing was changed.
#[derive(Debug)]
pub enum PinError {
    /// The name is pinned to a different key.
    KeyMismatch {
        /// The pinned key.
        pinned: PublicKey,
    },
    /// The key is pinned under this other name.
    PinnedElsewhere(NodeName),
    /// The store is full.
    TooManyPins {
        /// The limit that is reached.
        limit: usize,
    },
    /// The bytes are not a valid public key.
    BadKey(BadKey),
    /// The bytes are the fingerprint of a key.
    Fingerprint {
        /// The key that has this fingerprint.
        of: PublicKey,
    },
    /// The store cannot be read or written.
    Storage(FileFault),
}

impl Distrust {
    /// The error code for Erlang.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Changed { .. } => "key_changed",
            Self::Unknown => "key_unknown",
            Self::PinnedElsewhere(_) => "key_of_another",
            Self::TooManyPins { .. } => "too_many_pins",
            Self::Storage(_) => "trust_storage",
        }
    }
}

impl fmt::Display for Distrust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Changed { pinned } => write!(f, "its name is pinned to another key ({pinned})"),
            Self::Unknown => write!(
                f,
                "trust is strict and its key is not placed; if it belongs here, put its node.pub into {TRUSTED}/ as \
                 <node>{SUFFIX}, for a client into {TRUSTED}/{CLIENTS}/"
            ),
            Self::PinnedElsewhere(other) => write!(
                f,
                "its key is pinned as that of {other}; if the node was renamed, delete that pin, else give each node \
                 a key directory of its own"
            ),
            Self::TooManyPins { limit } => write!(
                f,
                "{limit} keys are pinned, as many as max_pins allows; remove those of nodes that are gone with \
                 barrel_p2p trust prune, or raise max_pins"
            ),
            Self::Storage(fault) => write!(f, "the trust store fails: {fault}"),
        }
    }
}

impl std::error::Error for Distrust {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Storage(fault) => Some(fault),
            _ => None,
        }
    }
}

impl From<FileFault> for Distrust {
    fn from(fault: FileFault) -> Self {
        Self::Storage(fault)
    }
}

impl From<PinError> for Distrust {
    fn from(error: PinError) -> Self {
        match error {
            PinError::KeyMismatch { pinned } => Self::Changed { pinned },
            PinError::PinnedElsewhere(other) => Self::PinnedElsewhere(other),
            PinError::TooManyPins { limit } => Self::TooManyPins { limit },
            PinError::BadKey(_) | PinError::Fingerprint { .. } => Self::Unknown,
            PinError::Storage(fault) => Self::Storage(fault),
        }
    }
}

impl PinError {
    /// The error code for Erlang.
    pub fn code(&self) -> &'static str {
        match self {
            Self::KeyMismatch { .. } => "key_mismatch",
            Self::PinnedElsewhere(_) => "key_of_another",
            Self::TooManyPins { .. } => "too_many_pins",
            Self::BadKey(_) => "bad_key",
            Self::Fingerprint { .. } => "is_fingerprint",
            Self::Storage(fault) => fault.code(),
        }
    }
}

impl fmt::Display for PinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KeyMismatch { pinned } => {
                write!(
                    f,
                    "the name has another key ({pinned}); delete that one first if the change is wanted"
                )
            }
            Self::PinnedElsewhere(other) => {
                write!(
                    f,
                    "the key is that of {other}; delete that pin first if the node was renamed"
                )
            }
            Self::TooManyPins { limit } => {
                write!(
                    f,
                    "{limit} keys are pinned, as many as max_pins allows; delete some or raise max_pins"
                )
            }
            Self::BadKey(bad) => write!(f, "{bad}; give the content of the node's node.pub"),
            Self::Fingerprint { of } => write!(
                f,
                "this is the fingerprint of a key and not the key, which is {}",
                of.hex()
            ),
            Self::Storage(fault) => fault.fmt(f),
        }
    }
}

impl std::error::Error for PinError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Storage(fault) => Some(fault),
            _ => None,
        }
    }
}

impl From<FileFault> for PinError {
    fn from(fault: FileFault) -> Self {
        Self::Storage(fault)
    }
}
