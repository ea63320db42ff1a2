//! Tests of encoding and checking hellos.

use super::*;
use crate::identity::name::{HostName, NameError};
use crate::identity::{BadKey, Identity, weak_keys};
use proptest::prelude::*;

const EXPORTER: [u8; 32] = [0x5a; 32];

fn identity(n: u8) -> Identity {
    Identity::from_seed(&[n; 32])
}

/// Key 1 with the given number of predecessors.
fn with_predecessors(predecessors: usize) -> Identity {
    let mut vouchers = Vouchers::default();
    for n in (0..predecessors).rev() {
        let (old, successor) = (identity(n as u8 + 2), identity(n as u8 + 1));
        let until = std::time::SystemTime::now() + std::time::Duration::from_secs(3600);
        vouchers = vouchers
            .with_successor(&old, &successor.public(), until)
            .unwrap();
    }
    identity(1).with_vouchers(vouchers)
}

fn secret() -> Secret {
    Secret::new(*b"cluster secret").unwrap()
}

fn node(name: &str) -> NodeName {
    NodeName::parse(name).unwrap()
}

/// Node a dials node b.
fn dialling() -> Hello {
    Hello {
        features: 0x0102_0304_0506_0708,
        role: Role::Initiator,
        exporter: EXPORTER,
        incarnation: 42,
        name: node("a@h").into(),
        expected: Some(node("b@h")),
    }
}

fn sealed(hello: &Hello) -> Vec<u8> {
    hello.seal(&identity(1), &secret())
}

/// Runs all checks as node b (key 2) on the connection with this exporter.
fn check(bytes: &[u8], exporter: &[u8; 32]) -> Result<Proven, Reject> {
    verified(bytes, exporter)?.prove(&secret())
}

fn verified(bytes: &[u8], exporter: &[u8; 32]) -> Result<Verified, Reject> {
    let (own_key, own_name) = (identity(2).public(), node("b@h").into());
    let context = Context {
        expected_role: Role::Initiator,
        exporter,
        own_key: &own_key,
        own_name: &own_name,
    };
    SignedHello::decode(bytes)?.verify(&context)
}

#[test]
fn a_hello_arrives_as_it_was_sealed() {
    let proven = check(&sealed(&dialling()), &EXPORTER).unwrap();
    assert_eq!(*proven.hello(), dialling());
    assert_eq!(*proven.key(), identity(1).public());
    assert_eq!(
        (proven.incarnation(), proven.features()),
        (42, 0x0102_0304_0506_0708)
    );
    assert_eq!(*proven.name(), PeerName::from(node("a@h")));
}

#[test]
fn the_layout_is_as_documented() {
    let bytes = sealed(&dialling());
    assert_eq!(&bytes[..17], b"barrel_p2p hello\x01");
    assert_eq!(bytes[17..25], [1, 2, 3, 4, 5, 6, 7, 8]);
    assert_eq!((bytes[25], &bytes[26..58]), (1, EXPORTER.as_slice()));
    assert_eq!(bytes[58..90], identity(1).public().0);
    assert_eq!(
        (
            u64::from_be_bytes(bytes[90..98].try_into().unwrap()),
            bytes[98]
        ),
        (42, 0)
    );
    assert_eq!(&bytes[99..107], b"\x03a@h\x03b@h");
    assert_eq!(bytes.len(), 107 + 64 + 32);
}

#[test]
fn the_longest_hello_has_the_maximum_length() {
    let longest = node(&format!("a@{}", "h".repeat(253)));
    let hello = Hello {
        name: longest.clone().into(),
        expected: Some(longest),
        ..dialling()
    };
    let bytes = hello.seal(&with_predecessors(voucher::MAX_VOUCHERS), &secret());
    assert_eq!(bytes.len(), 1019, "the limit of released nodes");
    assert_eq!(SignedHello::decode(&bytes).unwrap().hello, hello);
}

#[test]
fn vouchers_arrive_under_the_signature() {
    for count in 0..=voucher::MAX_VOUCHERS {
        let identity = with_predecessors(count);
        let bytes = dialling().seal(&identity, &secret());
        assert_eq!(bytes.len(), 203 + 104 * count);
        let proven = check(&bytes, &EXPORTER).unwrap();
        assert_eq!(proven.vouchers(), identity.vouchers());
        assert_eq!(*proven.hello(), dialling());
    }
    // Remove or duplicate a voucher.
    let bytes = dialling().seal(&with_predecessors(2), &secret());
    let without = [&bytes[..107], &bytes[211..]].concat();
    assert_eq!(check(&without, &EXPORTER).err(), Some(Reject::Signature));
    let twice = [&bytes[..211], &bytes[107..]].concat();
    assert_eq!(check(&twice, &EXPORTER).err(), Some(Reject::Signature));
    let four = [&bytes[..211], &bytes[107..211], &bytes[107..]].concat();
    assert_eq!(SignedHello::decode(&four).err(), Some(Reject::Trailing));
}

#[test]
fn an_acceptor_answers_and_the_initiator_checks_the_name() {
    let answer = Hello {
        role: Role::Acceptor,
        name: node("b@h").into(),
        expected: None,
        ..dialling()
    };
    let bytes = answer.seal(&identity(2), &secret());
    let (own_key, own_name) = (identity(1).public(), node("a@h").into());
    let context = Context {
        expected_role: Role::Acceptor,
        exporter: &EXPORTER,
        own_key: &own_key,
        own_name: &own_name,
    };
    let verified = SignedHello::decode(&bytes)
        .unwrap()
        .verify(&context)
        .unwrap();
    assert_eq!(verified.check_dialled(&node("b@h")), Ok(()));
    assert_eq!(
        verified.check_dialled(&node("c@h")),
        Err(Reject::NotDialled)
    );
    assert_eq!(verified.name(), &PeerName::from(node("b@h")));
    let proven = verified.prove(&secret()).unwrap();
    assert_eq!(proven.check_dialled(&node("b@h")), Ok(()));
    assert_eq!(proven.check_dialled(&node("c@h")), Err(Reject::NotDialled));
}

#[test]
fn a_client_claims_its_host_and_is_never_the_node_dialled() {
    let hello = Hello {
        name: HostName::parse("h").unwrap().into(),
        ..dialling()
    };
    let proven = check(&sealed(&hello), &EXPORTER).unwrap();
    assert!(proven.name().is_client());
    assert_eq!(proven.check_dialled(&node("b@h")), Err(Reject::NotDialled));
}

#[test]
fn an_initiator_that_expects_no_name_is_accepted() {
    let hello = Hello {
        expected: None,
        ..dialling()
    };
    assert!(check(&sealed(&hello), &EXPORTER).is_ok());
}

#[test]
fn a_hello_replayed_or_relayed_to_another_connection_is_refused() {
    assert_eq!(
        check(&sealed(&dialling()), &[0; 32]).err(),
        Some(Reject::Exporter)
    );
}

#[test]
fn a_relay_that_substitutes_its_exporter_breaks_the_signature() {
    let mut bytes = sealed(&dialling());
    bytes[26..58].copy_from_slice(&[0; 32]);
    assert_eq!(check(&bytes, &[0; 32]).err(), Some(Reject::Signature));
}

#[test]
fn a_hello_for_another_node_is_refused() {
    let hello = Hello {
        expected: Some(node("c@h")),
        ..dialling()
    };
    assert_eq!(check(&sealed(&hello), &EXPORTER).err(), Some(Reject::NotMe));
}

#[test]
fn a_client_refuses_a_hello_addressed_to_a_node() {
    let (own_key, own_name) = (identity(2).public(), HostName::parse("h").unwrap().into());
    let context = Context {
        expected_role: Role::Initiator,
        exporter: &EXPORTER,
        own_key: &own_key,
        own_name: &own_name,
    };
    let unverified = SignedHello::decode(&sealed(&dialling())).unwrap();
    assert_eq!(unverified.verify(&context).err(), Some(Reject::NotMe));
}

#[test]
fn a_reflected_hello_is_refused_by_its_role() {
    let bytes = dialling().seal(&identity(1), &secret());
    let (own_key, own_name) = (identity(1).public(), node("a@h").into());
    let context = Context {
        expected_role: Role::Acceptor,
        exporter: &EXPORTER,
        own_key: &own_key,
        own_name: &own_name,
    };
    assert_eq!(
        SignedHello::decode(&bytes).unwrap().verify(&context).err(),
        Some(Reject::Role)
    );
}

#[test]
fn our_own_key_is_refused_in_either_role() {
    let bytes = dialling().seal(&identity(2), &secret());
    assert_eq!(check(&bytes, &EXPORTER).err(), Some(Reject::OwnKey));
}

#[test]
fn our_own_name_with_another_key_is_refused() {
    let hello = Hello {
        name: node("b@h").into(),
        ..dialling()
    };
    assert_eq!(
        check(&sealed(&hello), &EXPORTER).err(),
        Some(Reject::OwnName)
    );
}

#[test]
fn another_secret_is_refused() {
    let bytes = dialling().seal(&identity(1), &Secret::new(*b"another").unwrap());
    assert_eq!(check(&bytes, &EXPORTER).err(), Some(Reject::Secret));
}

#[test]
fn an_empty_secret_is_none_and_no_secret_is_printed() {
    assert!(Secret::new(Vec::new()).is_none());
    assert_eq!(format!("{:?}", secret()), "Secret(..)");
}

#[test]
fn the_proof_does_not_count_under_another_signature() {
    // A member signs again with another key and keeps the proof.
    let ours = sealed(&dialling());
    let mut theirs = dialling().seal(&identity(3), &Secret::new(*b"guess").unwrap());
    let proof = theirs.len() - PROOF_SIZE;
    theirs[proof..].copy_from_slice(&ours[proof..]);
    assert_eq!(check(&theirs, &EXPORTER).err(), Some(Reject::Secret));
}

#[test]
fn weak_keys_are_refused_before_their_signature() {
    for weak in weak_keys() {
        let mut bytes = sealed(&dialling());
        bytes[58..90].copy_from_slice(&weak.0);
        // R = identity, S = 0: passes a check that is not strict.
        let signature = bytes.len() - PROOF_SIZE - SIGNATURE_SIZE;
        bytes[signature..signature + SIGNATURE_SIZE].fill(0);
        bytes[signature] = 1;
        assert_eq!(
            check(&bytes, &EXPORTER).err(),
            Some(Reject::BadKey(BadKey::Weak)),
            "{weak:?}"
        );
    }
}

#[test]
fn an_altered_byte_anywhere_is_refused() {
    let bytes = sealed(&dialling());
    for i in 0..bytes.len() {
        let mut altered = bytes.clone();
        altered[i] ^= 1 << (i % 8);
        let reject = check(&altered, &EXPORTER).err();
        assert!(reject.is_some(), "byte {i}");
        if i >= bytes.len() - PROOF_SIZE {
            assert_eq!(reject, Some(Reject::Secret), "byte {i}");
        }
    }
}

#[test]
fn a_shorter_or_longer_hello_is_refused() {
    let mut bytes = sealed(&dialling());
    for end in 0..bytes.len() {
        assert_eq!(
            SignedHello::decode(&bytes[..end]).err(),
            Some(Reject::Truncated),
            "{end}"
        );
    }
    bytes.push(0);
    assert_eq!(SignedHello::decode(&bytes).err(), Some(Reject::Trailing));
}

#[test]
fn a_wrong_protocol_and_a_wrong_version_are_distinguished() {
    let mut bytes = sealed(&dialling());
    bytes[16] = 9;
    // Nothing after the version is parsed, because the layout may differ.
    assert_eq!(
        SignedHello::decode(&bytes[..17]).err(),
        Some(Reject::Version { theirs: 9 })
    );
    bytes[0] = b'x';
    assert_eq!(SignedHello::decode(&bytes).err(), Some(Reject::NotAHello));
}

#[test]
fn invalid_field_values_are_refused() {
    let bytes = sealed(&dialling());
    let with = |at: usize, byte: u8| {
        let mut altered = bytes.clone();
        altered[at] = byte;
        SignedHello::decode(&altered).err()
    };
    assert_eq!(with(25, 0), Some(Reject::Field("role")));
    assert_eq!(with(25, 3), Some(Reject::Field("role")));
    assert_eq!(with(25, 2), Some(Reject::Field("expected")));
    assert_eq!(with(98, 2), Some(Reject::Field("client")));
    assert_eq!(with(98, 1), Some(Reject::Name(NameError::BadHost)));
    assert_eq!(with(100, b'/'), Some(Reject::Name(NameError::BadHead)));
    assert_eq!(with(104, b'/'), Some(Reject::Expected(NameError::BadHead)));
    assert_eq!(with(99, 255), Some(Reject::Truncated));
    let nameless = [&bytes[..99], &[0], &bytes[103..]].concat();
    assert_eq!(
        SignedHello::decode(&nameless).err(),
        Some(Reject::Name(NameError::Empty))
    );
}

/// Each fault hides the ones after it.
#[test]
fn the_checks_come_in_their_order() {
    let wrong_secret = Secret::new(*b"a guess").unwrap();
    let wrong = Hello {
        role: Role::Acceptor,
        exporter: [1; 32],
        name: node("b@h").into(),
        ..dialling()
    };
    let steps = [
        (
            Hello {
                expected: None,
                ..wrong.clone()
            },
            2,
            Reject::Role,
        ),
        (
            Hello {
                role: Role::Initiator,
                ..wrong.clone()
            },
            2,
            Reject::Exporter,
        ),
        (
            Hello {
                role: Role::Initiator,
                exporter: EXPORTER,
                ..wrong.clone()
            },
            2,
            Reject::OwnKey,
        ),
        (
            Hello {
                role: Role::Initiator,
                exporter: EXPORTER,
                expected: Some(node("c@h")),
                ..wrong
            },
            1,
            Reject::OwnName,
        ),
        (
            Hello {
                expected: Some(node("c@h")),
                ..dialling()
            },
            1,
            Reject::NotMe,
        ),
        (dialling(), 1, Reject::Secret),
    ];
    for (hello, key, reject) in steps {
        let mut bytes = hello.seal(&identity(key), &wrong_secret);
        assert_eq!(check(&bytes, &EXPORTER).err(), Some(reject));
        if matches!(reject, Reject::OwnName | Reject::NotMe | Reject::Secret) {
            let signature = bytes.len() - PROOF_SIZE - SIGNATURE_SIZE;
            bytes[signature] ^= 1;
            assert_eq!(check(&bytes, &EXPORTER).err(), Some(Reject::Signature));
        }
        // Syntax errors take precedence over all of them.
        bytes.push(0);
        assert_eq!(check(&bytes, &EXPORTER).err(), Some(Reject::Trailing));
    }
}

#[test]
fn the_matching_one_of_several_secrets_is_returned() {
    let secrets = [b"one", b"two"].map(|secret| Secret::new(secret.as_slice()).unwrap());
    for matching in &secrets {
        let bytes = dialling().seal(&identity(1), matching);
        let verified = verified(&bytes, &EXPORTER).unwrap();
        let (_, found) = verified.clone().prove_any(&secrets).unwrap();
        assert!(std::ptr::eq(found, matching));
        assert_eq!(verified.prove_any(&[]).err(), Some(Reject::Secret));
    }
}

#[test]
fn an_unverified_hello_exposes_its_name_for_the_log() {
    let unverified = SignedHello::decode(&sealed(&dialling())).unwrap();
    assert_eq!(
        unverified.unproven(),
        (&node("a@h").into(), &identity(1).public())
    );
}

#[test]
fn each_refusal_names_a_remedy() {
    for reject in [
        Reject::OwnKey,
        Reject::Secret,
        Reject::OwnName,
        Reject::NotDialled,
        Reject::NotMe,
    ] {
        let text = reject.to_string();
        assert!(
            text.contains("; ") && !reject.code().contains(' '),
            "{text}"
        );
    }
    assert!(
        Reject::Version { theirs: 7 }
            .to_string()
            .contains("version 7")
    );
}

proptest! {
    #[test]
    fn any_bytes_are_decoded_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..MAX_HELLO + 20)) {
        prop_assert!(SignedHello::decode(&bytes).is_err());
    }

    #[test]
    fn any_body_after_a_valid_header_is_checked_without_panic(
        tail in proptest::collection::vec(any::<u8>(), 0..MAX_HELLO), role in 1u8..3, client in 0u8..2,
    ) {
        let mut bytes = [LABEL.as_slice(), &[VERSION], &tail].concat();
        if bytes.len() > 98 {
            (bytes[25], bytes[98]) = (role, client);
        }
        prop_assert!(check(&bytes, &EXPORTER).is_err());
    }

    #[test]
    fn any_splice_of_a_hello_is_checked_without_panic(
        at in 0usize..411, drop in 0usize..110, insert in proptest::collection::vec(any::<u8>(), 0..110),
        predecessors in 0usize..3,
    ) {
        let bytes = dialling().seal(&with_predecessors(predecessors), &secret());
        let at = at.min(bytes.len());
        let end = (at + drop).min(bytes.len());
        let spliced = [&bytes[..at], &insert, &bytes[end..]].concat();
        prop_assert_eq!(check(&spliced, &EXPORTER).is_ok(), spliced == bytes);
    }

    #[test]
    fn every_hello_is_read_back(
        features: u64, incarnation: u64, exporter: [u8; 32], acceptor: bool,
        name in "[a-z]{1,20}@[a-z.]{0,20}[a-z]", expected in proptest::option::of("[a-z]{1,20}@[a-z]{1,20}"),
    ) {
        let role = if acceptor { Role::Acceptor } else { Role::Initiator };
        let expected = expected.filter(|_| !acceptor).map(|name| node(&name));
        let hello = Hello { features, role, exporter, incarnation, name: node(&name).into(), expected };
        prop_assert_eq!(SignedHello::decode(&sealed(&hello)).unwrap().hello, hello);
    }
}
