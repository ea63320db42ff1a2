//! The cluster secret.

use std::fmt;

use ring::hmac;
use zeroize::Zeroizing;

/// The cluster secret for one peer: never empty, wiped when dropped, never
/// printed.
#[derive(Clone)]
pub struct Secret(pub(super) Zeroizing<Vec<u8>>);

impl Secret {
    /// Wraps a secret. Returns `None` if it is empty, because that would prove nothing.
    pub fn new(secret: impl Into<Vec<u8>>) -> Option<Self> {
        let secret = Zeroizing::new(secret.into());
        if secret.is_empty() {
            None
        } else {
            Some(Self(secret))
        }
    }

    /// Compares two secrets of this node. It is not for a peer's input, because its time varies.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.0 == other.0
    }

    pub(super) fn mac_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}
