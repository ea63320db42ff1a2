//! Tests of loading, generating and renewing certificates.

use super::*;
use crate::util::encoding::samples;
use rcgen::PKCS_ED25519;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::thread;

fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(1_900_000_000)
}

fn write_key(dir: &Path, pem: impl AsRef<[u8]>) {
    let path = dir.join(KEY_FILE);
    fs::write(&path, pem).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
}

/// An operator's certificate that ends at `not_after`, with its key.
fn operator_pair(not_after: SystemTime) -> (String, String) {
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let mut params = CertificateParams::new(["node.example".to_owned()]).unwrap();
    params.not_before = OffsetDateTime::from(UNIX_EPOCH);
    params.not_after = OffsetDateTime::from(not_after);
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
}

fn contents(dir: &Path) -> (Vec<u8>, Vec<u8>) {
    (
        fs::read(dir.join(CERT_FILE)).unwrap(),
        fs::read(dir.join(KEY_FILE)).unwrap(),
    )
}

fn refusal(dir: &Path, word: &str) -> &'static str {
    let before: Vec<_> = [CERT_FILE, KEY_FILE]
        .map(|f| fs::read(dir.join(f)).ok())
        .into();
    let error = load_or_generate(dir, now()).unwrap_err();
    assert!(error.to_string().contains(word), "{error}");
    let after: Vec<_> = [CERT_FILE, KEY_FILE]
        .map(|f| fs::read(dir.join(f)).ok())
        .into();
    assert_eq!(before, after);
    error.code()
}

#[test]
fn an_operators_pair_is_read_in_each_encoding_or_refused_with_the_cause() {
    let (dir, (cert, key)) = (tempfile::tempdir().unwrap(), operator_pair(now() + DAY));
    let write = |cert: &[u8], key: &[u8]| {
        fs::write(dir.path().join(CERT_FILE), cert).unwrap();
        write_key(dir.path(), key);
    };
    let expected = CertificateDer::from_pem_slice(cert.as_bytes()).unwrap();
    for (cert, key) in std::iter::zip(samples::accepted(&cert), samples::accepted(&key)) {
        write(&cert, &key);
        assert_eq!(
            load_or_generate(dir.path(), now()).unwrap().chain[0],
            expected
        );
    }
    for (bytes, cause) in samples::refused(&cert) {
        write(&bytes, key.as_bytes());
        assert_eq!(refusal(dir.path(), &cause.to_string()), "bad_certificate");
    }
    for (bytes, cause) in samples::refused(&key) {
        write(cert.as_bytes(), &bytes);
        assert_eq!(
            refusal(dir.path(), &cause.to_string()),
            "bad_certificate_key"
        );
    }
}

#[test]
fn a_generated_pair_is_replaced_and_backed_up() {
    let dir = tempfile::tempdir().unwrap();
    let old = load_or_generate(dir.path(), now()).unwrap();
    let before = contents(dir.path());
    let (new, backup) = rotate(dir.path(), now()).unwrap();
    assert!(new.key != old.key && new.chain != old.chain);
    assert_eq!(contents(&backup), before);
    let found = load_or_generate(dir.path(), now()).unwrap();
    assert_eq!((found.chain, found.key), (new.chain, new.key));
}

#[test]
fn rotation_fails_without_a_generated_pair() {
    let dir = tempfile::tempdir().unwrap();
    let code = || rotate(dir.path(), now()).unwrap_err().code();
    assert_eq!(code(), "not_found");
    let (cert, key) = operator_pair(now() + DAY);
    fs::write(dir.path().join(CERT_FILE), cert).unwrap();
    write_key(dir.path(), key);
    let before = contents(dir.path());
    assert_eq!(code(), "operators_certificate");
    assert_eq!(contents(dir.path()), before);
}

#[test]
fn a_first_start_makes_a_pair_and_the_next_finds_it() {
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join("data/quic");
    let made = load_or_generate(&certs, now()).unwrap();
    let found = load_or_generate(&certs, now()).unwrap();
    assert_eq!((&found.chain, &found.key), (&made.chain, &made.key));
    assert_eq!(
        (found.origin, found.not_after),
        (CertOrigin::Generated, now() + VALIDITY)
    );
    assert_eq!(found.warning, None);
    assert_eq!(
        fs::metadata(certs.join(KEY_FILE)).unwrap().mode() & 0o777,
        0o600
    );
    assert_eq!(fs::metadata(&certs).unwrap().mode() & 0o777, 0o700);
}

#[test]
fn two_first_starts_at_once_agree_on_one_pair() {
    let dir = tempfile::tempdir().unwrap();
    let starts: Vec<_> = (0..8)
        .map(|_| {
            let dir = dir.path().to_owned();
            thread::spawn(move || load_or_generate(&dir, now()).unwrap().chain)
        })
        .collect();
    let chains: Vec<_> = starts.into_iter().map(|t| t.join().unwrap()).collect();
    assert!(chains.iter().all(|chain| *chain == chains[0]));
}

#[test]
fn a_generated_certificate_is_renewed_before_it_expires_and_keeps_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let made = load_or_generate(dir.path(), now()).unwrap();
    let early = now() + VALIDITY - RENEW_BEFORE;
    assert!(!made.renew_due(early));
    assert_eq!(
        load_or_generate(dir.path(), early).unwrap().chain,
        made.chain
    );
    for late in [early + Duration::from_secs(1), now() + VALIDITY + DAY] {
        assert!(made.renew_due(late));
        let renewed = load_or_generate(dir.path(), late).unwrap();
        assert_ne!(renewed.chain, made.chain);
        assert_eq!(renewed.key, made.key);
        assert!(!renewed.renew_due(late));
        assert_eq!(
            load_or_generate(dir.path(), late).unwrap().chain,
            renewed.chain
        );
    }
}

#[test]
fn an_operators_pair_is_used_and_never_touched() {
    let dir = tempfile::tempdir().unwrap();
    let (cert, key) = operator_pair(now() + DAY);
    fs::write(dir.path().join(CERT_FILE), &cert).unwrap();
    write_key(dir.path(), &key);
    let found = load_or_generate(dir.path(), now()).unwrap();
    assert_eq!(
        (found.origin, found.warning.clone()),
        (CertOrigin::Operator, None)
    );
    assert_eq!(found.not_after, now() + DAY);
    assert!(!found.renew_due(now() + VALIDITY));
    assert_eq!(contents(dir.path()), (cert.into_bytes(), key.into_bytes()));
}

/// Dates from 2050 on have another encoding.
#[test]
fn the_end_date_is_read_in_both_encodings() {
    for seconds in [1, 2_524_607_999, 2_524_608_000, 253_402_300_799] {
        let end = UNIX_EPOCH + Duration::from_secs(seconds);
        let (pem, _) = operator_pair(end);
        let found = Certificates::parse(Path::new(CERT_FILE), pem.as_bytes()).unwrap();
        assert_eq!(found.not_after, end);
    }
}

#[test]
fn a_cut_certificate_is_an_error_and_a_changed_one_does_not_panic() {
    let (pem, _) = operator_pair(now());
    let whole = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    for at in 0..whole.len() {
        assert!(Fields::parse(&whole[..at]).is_err(), "{at}");
        for byte in [0, b'9', 0x80, 0x88, 0xff] {
            let mut changed = whole.to_vec();
            changed[at] = byte;
            let _ = Fields::parse(&changed);
        }
    }
}

#[test]
fn an_operators_chain_is_kept_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let (cert, key) = operator_pair(now() + DAY);
    let (issuer, _) = operator_pair(now() + DAY);
    fs::write(dir.path().join(CERT_FILE), format!("{cert}{issuer}")).unwrap();
    write_key(dir.path(), key);
    let found = load_or_generate(dir.path(), now()).unwrap();
    assert_eq!(found.chain.len(), 2);
    assert_eq!(
        found.chain[0],
        CertificateDer::from_pem_slice(cert.as_bytes()).unwrap()
    );
}

#[test]
fn an_expired_operators_certificate_is_used_with_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let (cert, key) = operator_pair(now() - DAY);
    fs::write(dir.path().join(CERT_FILE), &cert).unwrap();
    write_key(dir.path(), &key);
    let found = load_or_generate(dir.path(), now()).unwrap();
    assert!(matches!(found.warning, Some(CertWarning::Expired { .. })));
    assert!(found.warning.unwrap().to_string().contains(CERT_FILE));
    assert_eq!(contents(dir.path()), (cert.into_bytes(), key.into_bytes()));
}

#[test]
fn a_key_that_others_may_read_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    load_or_generate(dir.path(), now()).unwrap();
    for open in [0o640, 0o604, 0o666] {
        let mode = fs::Permissions::from_mode(open);
        fs::set_permissions(dir.path().join(KEY_FILE), mode).unwrap();
        assert_eq!(refusal(dir.path(), "chmod 600"), "insecure_key_file");
    }
}

#[test]
fn a_key_of_another_certificate_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    load_or_generate(dir.path(), now()).unwrap();
    write_key(dir.path(), operator_pair(now()).1);
    assert_eq!(
        refusal(dir.path(), "right pair"),
        "certificate_key_mismatch"
    );
}

#[test]
fn half_an_operators_pair_is_refused() {
    let (cert, key) = operator_pair(now() + DAY);
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(CERT_FILE), cert).unwrap();
    assert_eq!(refusal(dir.path(), KEY_FILE), "certificate_incomplete");
    let dir = tempfile::tempdir().unwrap();
    write_key(dir.path(), key);
    assert_eq!(refusal(dir.path(), CERT_FILE), "certificate_incomplete");
}

#[test]
fn half_a_generated_pair_is_made_again() {
    let dir = tempfile::tempdir().unwrap();
    let made = load_or_generate(dir.path(), now()).unwrap();
    fs::remove_file(dir.path().join(KEY_FILE)).unwrap();
    let again = load_or_generate(dir.path(), now()).unwrap();
    assert_ne!(again.key, made.key);
    assert_eq!(load_or_generate(dir.path(), now()).unwrap().key, again.key);
}

#[test]
fn files_that_hold_something_else_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let (cert, key) = operator_pair(now() + DAY);
    write_key(dir.path(), &key);
    let wrapped = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    for broken in ["", "hello", key.as_str(), wrapped] {
        fs::write(dir.path().join(CERT_FILE), broken).unwrap();
        assert_eq!(refusal(dir.path(), CERT_FILE), "bad_certificate");
    }
    fs::write(dir.path().join(CERT_FILE), &cert).unwrap();
    let wrapped = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
    for broken in ["", "hello", cert.as_str(), wrapped] {
        write_key(dir.path(), broken);
        assert_eq!(refusal(dir.path(), KEY_FILE), "bad_certificate_key");
    }
}

#[test]
fn an_identity_in_place_of_the_key_is_recognised() {
    let dir = tempfile::tempdir().unwrap();
    crate::identity::keydir::load_or_generate(dir.path()).unwrap();
    assert_eq!(refusal(dir.path(), "quic_cert_dir"), "identity_key");
}

#[test]
fn a_due_certificate_that_cannot_be_renewed_is_used_with_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let made = load_or_generate(dir.path(), now()).unwrap();
    // An unusable lock file prevents writing, even for root.
    fs::remove_file(dir.path().join(".lock")).unwrap();
    fs::create_dir(dir.path().join(".lock")).unwrap();
    let found = load_or_generate(dir.path(), now() + VALIDITY).unwrap();
    assert_eq!(found.chain, made.chain);
    assert!(matches!(
        found.warning,
        Some(CertWarning::NotRenewed { .. })
    ));
}

#[test]
fn a_certificate_in_memory_is_fresh_each_time() {
    let (one, two) = (ephemeral(now()).unwrap(), ephemeral(now()).unwrap());
    assert_ne!(one.key, two.key);
    assert_eq!(one.not_after, now() + VALIDITY);
}

#[test]
fn certificates_of_two_nodes_name_neither() {
    let elements =
        |der: &[u8]| yasna::parse_der(der, |r| r.collect_sequence_of(|r| r.read_der())).unwrap();
    let subject = |material: &TlsMaterial| elements(&elements(&material.chain[0])[0]).remove(5);
    let (one, two) = (ephemeral(now()).unwrap(), ephemeral(now()).unwrap());
    assert_eq!(subject(&one), subject(&two));
    assert!(String::from_utf8_lossy(&subject(&one)).contains(MARKER));
}

#[test]
fn the_key_is_not_printed() {
    let material = ephemeral(now()).unwrap();
    let secret = format!("{:?}", material.key.secret_der());
    assert!(!format!("{material:?}").contains(&secret[1..40]));
}
