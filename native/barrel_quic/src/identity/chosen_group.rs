//! Finds out which key exchange a TLS handshake has chosen, for the statistics of a link.
//!
//! quinn has no public way to ask for it, and rustls does not tell a key exchange which connection it
//! serves. But rustls completes the exchange on the thread that passes it the peer's share. So a
//! [`Reported`] group leaves its name with that thread, where [`observe`] takes it.

use std::cell::Cell;

use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::{Error, NamedGroup};

thread_local! {
    /// The group of the latest key exchange that this thread has completed.
    static COMPLETED: Cell<Option<NamedGroup>> = const { Cell::new(None) };
}

/// Runs a step of one connection. Also returns the group of the key exchange, if that step completed it.
pub(crate) fn observe<T>(step: impl FnOnce() -> T) -> (T, Option<NamedGroup>) {
    COMPLETED.set(None);
    let result = step();
    (result, COMPLETED.take())
}

/// The name of a group for Erlang, as OTP's `ssl` writes it.
pub(crate) fn name(group: NamedGroup) -> Option<&'static str> {
    match group {
        NamedGroup::X25519MLKEM768 => Some("x25519mlkem768"),
        NamedGroup::X25519 => Some("x25519"),
        NamedGroup::secp256r1 => Some("secp256r1"),
        _ => None,
    }
}

/// A group whose exchanges [`observe`] sees.
#[derive(Debug)]
pub(super) struct Reported(pub(super) &'static dyn SupportedKxGroup);

struct ReportedOffer(Box<dyn ActiveKeyExchange>);

impl SupportedKxGroup for Reported {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        Ok(Box::new(ReportedOffer(self.0.start()?)))
    }

    fn start_and_complete(&self, share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let completed = self.0.start_and_complete(share)?;
        COMPLETED.set(Some(completed.group));
        Ok(completed)
    }

    fn name(&self) -> NamedGroup {
        self.0.name()
    }
}

impl ActiveKeyExchange for ReportedOffer {
    fn complete(self: Box<Self>, share: &[u8]) -> Result<SharedSecret, Error> {
        let group = self.group();
        let secret = self.0.complete(share)?;
        COMPLETED.set(Some(group));
        Ok(secret)
    }

    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        self.0.hybrid_component()
    }

    fn complete_hybrid_component(self: Box<Self>, share: &[u8]) -> Result<SharedSecret, Error> {
        let group = self.hybrid_component().map(|(group, _)| group);
        let secret = self.0.complete_hybrid_component(share)?;
        COMPLETED.set(group);
        Ok(secret)
    }

    fn pub_key(&self) -> &[u8] {
        self.0.pub_key()
    }

    fn group(&self) -> NamedGroup {
        self.0.group()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::tls::provider;

    #[test]
    fn each_group_is_reported_by_its_name_in_both_roles() {
        let mut names = Vec::new();
        for group in &provider().kx_groups {
            let (offer, offered) = observe(|| group.start().unwrap());
            let (answer, accepted) = observe(|| group.start_and_complete(offer.pub_key()).unwrap());
            let (_, completed) = observe(|| offer.complete(&answer.pub_key).unwrap());
            assert_eq!((offered, accepted), (None, completed));
            names.extend(completed.and_then(name));
        }
        assert_eq!(names, ["x25519mlkem768", "x25519", "secp256r1"]);
    }

    #[test]
    fn the_classical_half_of_an_offer_is_not_reported_as_post_quantum() {
        let groups = &provider().kx_groups;
        let offer = groups[0].start().unwrap();
        let (_, half) = offer.hybrid_component().unwrap();
        let answer = groups[1].start_and_complete(half).unwrap();
        let (_, group) = observe(|| offer.complete_hybrid_component(&answer.pub_key).unwrap());
        assert_eq!(group, Some(NamedGroup::X25519));
    }

    #[test]
    fn a_failed_exchange_does_not_report_that_of_another_connection() {
        let group = provider().kx_groups[0];
        let offer = group.start().unwrap();
        group.start_and_complete(offer.pub_key()).unwrap();
        assert_eq!(observe(|| offer.complete(&[]).is_err()), (true, None));
    }
}
