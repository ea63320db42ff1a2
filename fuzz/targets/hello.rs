//! The hello: arbitrary bytes, and arbitrary bodies with a valid signature and proof.
#![no_main]

use barrel_quic::fuzzing;
use barrel_quic::identity::hello::{
    Context, EXPORTER_SIZE, MAX_HELLO, Proven, Reject, Role, Secret, SignedHello,
};
use barrel_quic::identity::Identity;
use barrel_quic::identity::name::{NodeName, PeerName};
use libfuzzer_sys::fuzz_target;

/// The offsets of the exporter and the key, as in docs/reference/wire.md.
const EXPORTER_AT: usize = 26;
const KEY_AT: usize = EXPORTER_AT + EXPORTER_SIZE;
const BODY_MIN: usize = KEY_AT + 32;

/// Bytes of the signature and the proof.
const SEALS: usize = 64 + 32;

const EXPORTER: [u8; EXPORTER_SIZE] = [0x5a; EXPORTER_SIZE];

fuzz_target!(|bytes: &[u8]| {
    check_framed(bytes);
    check_unframed(bytes);
    check_signed(bytes);
});

/// The length prefix bounds the bytes that are read and allocated.
fn check_framed(bytes: &[u8]) {
    let decoded = fuzzing::hello(bytes);
    assert!(decoded.widest <= MAX_HELLO);
    let Some(hello) = decoded.message else {
        return;
    };
    let again = [&(hello.len() as u16).to_be_bytes(), hello.as_slice()].concat();
    let (read, left) = bytes.split_at(bytes.len() - decoded.left);
    assert_eq!(read, again, "not the bytes that were sent");
    assert_eq!(left.len(), decoded.left);
    check_unframed(&hello);
}

/// A well-formed hello has an exact length and a safe name.
fn check_unframed(bytes: &[u8]) {
    let Ok(claim) = SignedHello::decode(bytes) else {
        return;
    };
    assert!(bytes.len() <= MAX_HELLO);
    let (name, _) = claim.unproven();
    assert_safe_name(name);
    assert!(SignedHello::decode(&bytes[..bytes.len() - 1]).is_err());
    let longer = [bytes, &[0]].concat();
    assert_eq!(SignedHello::decode(&longer).err(), Some(Reject::Trailing));
    // The input is not signed for this connection.
    assert!(verify_hello(bytes, Role::Initiator, &[0; EXPORTER_SIZE]).is_err());
}

/// Models a member that signs arbitrary bodies. An accepted hello must have only one encoding.
fn check_signed(body: &[u8]) {
    if body.len() < BODY_MIN || body.len() + SEALS > MAX_HELLO {
        return;
    }
    let peer = Identity::from_seed(&[1; 32]);
    let mut bytes = body.to_vec();
    bytes[EXPORTER_AT..KEY_AT].copy_from_slice(&EXPORTER);
    bytes[KEY_AT..BODY_MIN].copy_from_slice(&peer.public().0);
    // Signing is slow, so skip bodies that do not decode.
    let unsigned = [bytes.as_slice(), &[0; SEALS]].concat();
    if SignedHello::decode(&unsigned).is_err() {
        return;
    }
    let role = if bytes[EXPORTER_AT - 1] == 1 {
        Role::Initiator
    } else {
        Role::Acceptor
    };
    bytes.extend_from_slice(&peer.sign(&bytes));
    bytes.extend_from_slice(&fuzzing::proof(&secret(), role, &EXPORTER, &bytes));
    match verify_hello(&bytes, role, &EXPORTER) {
        Ok(proven) => {
            assert_safe_name(proven.name());
            let peer = peer.with_vouchers(proven.vouchers().clone());
            assert_eq!(
                proven.hello().seal(&peer, &secret()),
                bytes,
                "two ways to write one hello"
            );
        }
        Err(reject) => assert!(
            matches!(reject, Reject::OwnName | Reject::NotMe),
            "{reject}"
        ),
    }
    assert_eq!(
        verify_hello(&bytes, opposite(role), &EXPORTER).err(),
        Some(Reject::Role)
    );
}

/// Verifies a hello as node `b@h` would.
fn verify_hello(bytes: &[u8], role: Role, exporter: &[u8; EXPORTER_SIZE]) -> Result<Proven, Reject> {
    let own_name = NodeName::parse("b@h").unwrap().into();
    let context = Context {
        expected_role: role,
        exporter,
        own_key: &Identity::from_seed(&[2; 32]).public(),
        own_name: &own_name,
    };
    SignedHello::decode(bytes)?
        .verify(&context)?
        .prove(&secret())
}

fn secret() -> Secret {
    Secret::new(*b"the secret of this cluster").unwrap()
}

/// Asserts that the name is safe as a file name, in a log line and as an atom.
fn assert_safe_name(name: &PeerName) {
    let text = name.as_str();
    assert!((1..=255).contains(&text.len()));
    assert!(
        text.bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'/')
    );
    assert!(text.bytes().any(|byte| byte != b'.'));
    assert!(!text.starts_with('.') || name.is_client());
    assert_eq!(PeerName::parse(name.is_client(), text).as_ref(), Ok(name));
}

fn opposite(role: Role) -> Role {
    match role {
        Role::Initiator => Role::Acceptor,
        Role::Acceptor => Role::Initiator,
    }
}
