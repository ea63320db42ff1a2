//! Connection ids: random bytes, and a keyed hash of them by which a restarted node recognises the
//! ids of its former process. Without the key two ids cannot be related (RFC 9000 section 5.1).

use std::time::Duration;

use quinn_proto::{ConnectionId, ConnectionIdGenerator, InvalidCid, RandomConnectionIdGenerator};
use ring::hmac;

/// 96 random bits do not repeat in the life of an identity. A repeated id would repeat its reset
/// token (RFC 9000 section 10.3.2).
const NONCE: usize = 12;

/// A guessed tag gains only a stateless reset for an id that no connection has.
const TAG: usize = 4;

pub(super) struct ConnectionIds {
    key: hmac::Key,
    nonces: RandomConnectionIdGenerator,
}

impl ConnectionIds {
    pub(super) fn new(key: hmac::Key) -> Self {
        let nonces = RandomConnectionIdGenerator::new(NONCE);
        Self { key, nonces }
    }

    fn sign(&self, nonce: &[u8]) -> ConnectionId {
        let tag = hmac::sign(&self.key, nonce);
        ConnectionId::new(&[nonce, &tag.as_ref()[..TAG]].concat())
    }
}

impl ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let nonce = self.nonces.generate_cid();
        self.sign(&nonce)
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        let nonce = id.get(..NONCE).ok_or(InvalidCid)?;
        (self.sign(nonce) == *id).then_some(()).ok_or(InvalidCid)
    }

    fn cid_len(&self) -> usize {
        NONCE + TAG
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn ids(key: u8) -> ConnectionIds {
        ConnectionIds::new(hmac::Key::new(hmac::HMAC_SHA256, &[key; 32]))
    }

    #[test]
    fn an_id_is_valid_after_a_restart_and_under_no_other_key() {
        let id = ids(1).generate_cid();
        assert!(ids(1).validate(&id).is_ok());
        assert!(ids(2).validate(&id).is_err());
        for len in 0..id.len() {
            assert!(ids(1).validate(&ConnectionId::new(&id[..len])).is_err());
        }
    }

    #[test]
    fn ids_do_not_repeat_across_restarts() {
        let all: BTreeSet<_> = (0..20_000).map(|_| ids(1).generate_cid()).collect();
        assert_eq!(all.len(), 20_000);
    }
}
