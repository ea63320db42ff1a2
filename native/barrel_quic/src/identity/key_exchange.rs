//! The key exchange X25519MLKEM768 of TLS 1.3, from libcrux's ML-KEM and ring's X25519.
//!
//! This file only joins and splits their values. rustls has the group in its provider for AWS-LC, but
//! that library aborts the process when the random generator of the processor fails.
//!
//! | value | ML-KEM-768 | then X25519 |
//! |---|---|---|
//! | share of the initiator | encapsulation key, 1184 bytes | public key, 32 bytes |
//! | share of the acceptor | ciphertext, 1088 bytes | public key, 32 bytes |
//! | secret | 32 bytes | 32 bytes |

use std::cell::Cell;

// The portable code is the same on every platform.
use libcrux_ml_kem::mlkem768::portable as ml_kem;
use libcrux_ml_kem::mlkem768::{MlKem768Ciphertext, MlKem768PrivateKey, MlKem768PublicKey};
use ring::rand::{SecureRandom, SystemRandom};
use rustls::crypto::ring::kx_group::X25519;
use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::{Error, NamedGroup, PeerMisbehaved};
use zeroize::Zeroizing;

/// The name of the group for Erlang, as OTP's `ssl` writes it.
pub(crate) const NAME: &str = "x25519mlkem768";

const INVALID_SHARE: Error = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);

thread_local! {
    /// Whether this thread has completed an exchange since [`observe`] began.
    static HAS_COMPLETED: Cell<bool> = const { Cell::new(false) };
}

/// Runs a step of one connection. Also returns whether that step has completed this key exchange.
///
/// quinn has no public way to ask for the chosen group, and rustls does not tell a key exchange which
/// connection it serves. But rustls completes the exchange on the thread that passes it the peer's share.
pub(crate) fn observe<T>(step: impl FnOnce() -> T) -> (T, bool) {
    HAS_COMPLETED.set(false);
    let result = step();
    (result, HAS_COMPLETED.take())
}

#[derive(Debug)]
pub(super) struct X25519MlKem768;

/// The keys of an initiator that waits for the acceptor's share.
struct Offer {
    ml_kem: MlKem768PrivateKey,
    x25519: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

impl SupportedKxGroup for X25519MlKem768 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let (private, public) = ml_kem::generate_key_pair(*random()?).into_parts();
        let x25519 = X25519.start()?;
        Ok(Box::new(Offer {
            share: [public.as_ref(), x25519.pub_key()].concat(),
            ml_kem: private,
            x25519,
        }))
    }

    fn start_and_complete(&self, share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let (key, x25519_share) = share.split_first_chunk().ok_or(INVALID_SHARE)?;
        let key = MlKem768PublicKey::from(key);
        // FIPS 203, section 7.2
        if !ml_kem::validate_public_key(&key) {
            return Err(INVALID_SHARE);
        }
        let x25519 = X25519.start_and_complete(x25519_share)?;
        let (ciphertext, secret) = ml_kem::encapsulate(&key, *random()?);
        HAS_COMPLETED.set(true);
        Ok(CompletedKeyExchange {
            group: self.name(),
            pub_key: [ciphertext.as_ref(), &x25519.pub_key].concat(),
            secret: join_secrets(&Zeroizing::new(secret), &x25519.secret),
        })
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}

impl ActiveKeyExchange for Offer {
    fn complete(self: Box<Self>, share: &[u8]) -> Result<SharedSecret, Error> {
        let (ciphertext, x25519_share) = share.split_first_chunk().ok_or(INVALID_SHARE)?;
        let x25519 = self.x25519.complete(x25519_share)?;
        let secret = ml_kem::decapsulate(&self.ml_kem, &MlKem768Ciphertext::from(ciphertext));
        HAS_COMPLETED.set(true);
        Ok(join_secrets(&Zeroizing::new(secret), &x25519))
    }

    /// The ClientHello also offers this half alone, so a node without ML-KEM needs no further round trip.
    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        Some((NamedGroup::X25519, self.x25519.pub_key()))
    }

    fn complete_hybrid_component(self: Box<Self>, share: &[u8]) -> Result<SharedSecret, Error> {
        self.x25519.complete(share)
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}

fn join_secrets(ml_kem: &[u8; 32], x25519: &SharedSecret) -> SharedSecret {
    [ml_kem, x25519.secret_bytes()].concat().into()
}

fn random<const N: usize>() -> Result<Zeroizing<[u8; N]>, Error> {
    let mut bytes = Zeroizing::new([0; N]);
    match SystemRandom::new().fill(bytes.as_mut()) {
        Ok(()) => Ok(bytes),
        Err(_) => Err(Error::FailedToGetRandomBytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::tls::provider;

    fn start() -> (Box<dyn ActiveKeyExchange>, CompletedKeyExchange) {
        let offer = X25519MlKem768.start().unwrap();
        let answer = X25519MlKem768.start_and_complete(offer.pub_key()).unwrap();
        (offer, answer)
    }

    #[test]
    fn both_ends_get_the_same_secret_and_each_half_of_a_share_changes_its_half() {
        for (changed, expected) in [
            (None, [true, true]),
            (Some(0), [false, true]),
            (Some(1088), [true, false]),
        ] {
            let (offer, mut answer) = start();
            assert_eq!((offer.pub_key().len(), answer.pub_key.len()), (1216, 1120));
            if let Some(index) = changed {
                answer.pub_key[index] ^= 1;
            }
            let secret = offer.complete(&answer.pub_key).unwrap();
            let (ours, theirs) = (secret.secret_bytes(), answer.secret.secret_bytes());
            assert_eq!(
                [ours[..32] == theirs[..32], ours[32..] == theirs[32..]],
                expected
            );
        }
    }

    #[test]
    fn only_this_group_is_observed_and_in_both_roles() {
        let mut observed = Vec::new();
        for group in &provider().kx_groups {
            let (offer, offered) = observe(|| group.start().unwrap());
            let (answer, accepted) = observe(|| group.start_and_complete(offer.pub_key()).unwrap());
            let (_, completed) = observe(|| offer.complete(&answer.pub_key).unwrap());
            assert_eq!((offered, accepted), (false, completed));
            observed.push((group.name(), completed));
        }
        let expected = [
            (NamedGroup::X25519MLKEM768, true),
            (NamedGroup::X25519, false),
            (NamedGroup::secp256r1, false),
        ];
        assert_eq!(observed, expected);
    }

    #[test]
    fn a_failed_exchange_does_not_report_that_of_another_connection() {
        let (offer, _) = start();
        assert_eq!(observe(|| offer.complete(&[]).is_err()), (true, false));
    }

    #[test]
    fn each_handshake_has_a_new_key_and_a_new_ciphertext() {
        let ((offer, answer), (other, _)) = (start(), start());
        let again = X25519MlKem768.start_and_complete(offer.pub_key()).unwrap();
        assert_ne!(offer.pub_key()[..1184], other.pub_key()[..1184]);
        assert_ne!(answer.pub_key[..1088], again.pub_key[..1088]);
    }

    #[test]
    fn the_x25519_half_alone_gives_the_secret_of_a_classical_peer_and_is_not_observed() {
        let (offer, _) = start();
        let answer = X25519
            .start_and_complete(offer.hybrid_component().unwrap().1)
            .unwrap();
        let (secret, is_observed) =
            observe(|| offer.complete_hybrid_component(&answer.pub_key).unwrap());
        assert_eq!(secret.secret_bytes(), answer.secret.secret_bytes());
        assert!(!is_observed);
    }

    #[test]
    fn both_ends_refuse_a_share_with_a_wrong_length_or_a_zero_point() {
        type Damage = fn(&[u8]) -> Vec<u8>;
        let faults: [Damage; 5] = [
            |_| Vec::new(),
            |share| share[..share.len() - 32].to_vec(),
            |share| share[..share.len() - 1].to_vec(),
            |share| [share, &[0]].concat(),
            |share| [&share[..share.len() - 32], &[0; 32]].concat(),
        ];
        for damage in faults {
            let (offer, answer) = start();
            let accepted = X25519MlKem768.start_and_complete(&damage(offer.pub_key()));
            assert_eq!(accepted.err(), Some(INVALID_SHARE));
            assert_eq!(
                offer.complete(&damage(&answer.pub_key)).err(),
                Some(INVALID_SHARE)
            );
        }
    }

    #[test]
    fn an_encapsulation_key_with_a_coefficient_beyond_the_modulus_is_refused() {
        let mut share = start().0.pub_key().to_vec();
        share[..2].fill(0xff);
        assert_eq!(
            X25519MlKem768.start_and_complete(&share).err(),
            Some(INVALID_SHARE)
        );
    }
}
