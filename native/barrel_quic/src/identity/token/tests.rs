//! Tests of tokens, authorities and the trust of a node, without a network.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::LazyLock;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use tempfile::TempDir;

use super::grant::{MAX_LABEL, MAX_PATTERN, matches_pattern};
use super::*;
use crate::identity::name::PeerName;
use crate::identity::voucher::Vouchers;
use crate::util::encoding::samples;

const NOW: u64 = 1_800_000_000;

fn key(seed: u8) -> Identity {
    Identity::from_seed(&[seed; 32])
}

fn member(name: &str) -> PeerName {
    PeerName::parse(false, name).unwrap()
}

fn terms() -> GrantTerms {
    GrantTerms {
        pattern: "*".into(),
        label: String::new(),
        client: false,
        created: NOW,
        expires: None,
    }
}

/// A token of the authority `key(1)`, with the key `key(seed)`.
fn token(seed: u8, terms: GrantTerms) -> Token {
    Token {
        authority: key(1).public(),
        key: key(seed),
        grant: Grant::sign(&key(1), key(seed).public(), terms).unwrap(),
        cookie: Zeroizing::new("the cookie".into()),
        contacts: vec!["dns:my-app".into()],
        cluster: None,
        revocations: vec![Revocation::sign(&key(1), KeyId([9; 8]))],
    }
}

fn statement(ids: impl IntoIterator<Item = KeyId>) -> Statement {
    let sign = |id| Revocation::sign(&key(1), id);
    Statement {
        authority: KeyId::of(&key(1).public()),
        revocations: ids.into_iter().map(sign).collect(),
    }
}

fn settings(token: Token, dir: Option<&Path>) -> TokenSettings {
    TokenSettings {
        token,
        file: None,
        name: member("a@h"),
        accept_without_token: false,
        revoked: None,
        dir: dir.map(Path::to_owned),
    }
}

fn trust(dir: Option<&Path>) -> TokenTrust {
    TokenTrust::open(settings(token(2, terms()), dir), None).unwrap()
}

fn code<T>(result: Result<T, TokenError>) -> &'static str {
    result.map_or_else(|error| error.code(), |_| "ok")
}

static TEXT: LazyLock<String> = LazyLock::new(|| token(2, terms()).to_text().to_string());

// The text

#[test]
fn white_space_quotes_and_a_byte_order_mark_do_not_count() {
    let (head, tail) = TEXT.split_at(70);
    let parsed = Token::parse(format!("\u{feff} \"{head}\r\n  {tail}\"\n").as_bytes()).unwrap();
    assert_eq!(*parsed.to_text(), *TEXT);
    assert_eq!(parsed.contacts(), ["dns:my-app"]);
}

#[test]
fn a_token_is_found_among_comments_and_variables_in_each_encoding() {
    let token = &*TEXT;
    for text in [
        format!("{token}\r\n"),
        format!("# \u{10a} ttl=90d\n{token} # web\n# bp2p_token_old\n"),
        format!("A=1\nexport BARREL_P2P_TOKEN='{token}'\nB=2\n"),
        format!("{token}\n{token}\n"),
    ] {
        for bytes in samples::accepted(&text) {
            assert_eq!(*Token::parse(&bytes).unwrap().to_text(), *token);
        }
    }
}

/// Writes each form of `text` to `file`. `read` must return `expected`, or an error with the code
/// `refusal` that names the file and the cause, and does not repeat the text.
fn assert_forms<T: PartialEq + fmt::Debug>(
    (file, text): (&Path, &str),
    read: impl Fn() -> Result<T, TokenError>,
    expected: T,
    refusal: &str,
) {
    for bytes in samples::accepted(&format!("{text}\n")) {
        fs::write(file, bytes).unwrap();
        assert_eq!(read().unwrap(), expected);
    }
    for (bytes, cause) in samples::refused(text) {
        fs::write(file, bytes).unwrap();
        let error = read().unwrap_err();
        let message = error.to_string();
        assert_eq!(error.code(), refusal);
        assert!(
            message.contains(&format!("{} {cause}; ", file.display())),
            "{message}"
        );
        assert!(!format!("{message} {error:?}").contains(&text[text.len() - 10..]));
    }
}

#[test]
fn a_token_file_is_read_in_each_encoding_or_refused_with_the_cause() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("token");
    let read = || Ok(Token::read(&file)?.to_text().to_string());
    assert_forms((&file, &TEXT), read, TEXT.clone(), "token_file");
}

#[test]
fn a_running_node_keeps_its_token_while_the_file_is_no_text() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("token");
    let with_file = TokenSettings {
        file: Some(file.clone()),
        ..settings(token(2, terms()), None)
    };
    let trust = TokenTrust::open(with_file, None).unwrap();
    for (bytes, cause) in samples::refused(&token(3, terms()).to_text()) {
        fs::write(&file, bytes).unwrap();
        trust.reload_token();
        assert!(
            trust
                .status()
                .file_error
                .unwrap()
                .contains(&cause.to_string())
        );
        assert_eq!(*trust.token().to_text(), *TEXT);
    }
    for form in 0..samples::accepted("").len() {
        let text = token(3 + form as u8, terms()).to_text();
        fs::write(&file, &samples::accepted(&text)[form]).unwrap();
        trust.reload_token();
        assert_eq!(trust.status().file_error, None);
        assert_eq!(trust.token().to_text(), text);
    }
}

#[test]
fn the_error_of_the_token_file_ends_with_the_former_token() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    let with_file = TokenSettings {
        file: Some(file.clone()),
        ..settings(token(2, terms()), None)
    };
    let trust = TokenTrust::open(with_file, None).unwrap();
    for seed in 3..100 {
        fs::write(&file, "no token").unwrap();
        trust.reload_token();
        assert!(trust.status().file_error.is_some());
        fs::write(&file, token(seed, terms()).to_text()).unwrap();
        let changes = trust.subscribe();
        std::thread::scope(|scope| {
            let reload = scope.spawn(|| trust.reload_token());
            while !changes.has_changed().unwrap() && !reload.is_finished() {
                std::thread::yield_now();
            }
            assert_eq!(trust.status().file_error, None);
        });
    }
}

#[test]
fn a_value_in_another_encoding_is_refused_with_the_cause() {
    for (bytes, cause) in samples::refused(&TEXT) {
        let error = Token::parse_setting(&bytes).unwrap_err();
        assert_eq!(error.code(), "not_a_token");
        assert!(error.to_string().contains(&cause.to_string()), "{error}");
        let in_variable = TokenSettings {
            revoked: Some(bytes),
            ..settings(token(2, terms()), None)
        };
        let message = TokenTrust::open(in_variable, None).unwrap_err().to_string();
        assert!(message.contains("BARREL_P2P_REVOKED") && message.contains(&cause.to_string()));
    }
}

#[test]
fn a_token_in_place_of_a_path_is_not_repeated() {
    for text in [TEXT.clone(), format!("\u{feff}{}\r\n", *TEXT)] {
        let error = Token::read(Path::new(&text)).unwrap_err();
        assert!(matches!(error, TokenError::TokenAsPath));
    }
}

#[test]
fn the_revocations_of_a_node_are_read_in_each_encoding_or_refused_with_the_cause() {
    let (dir, ids) = (TempDir::new().unwrap(), [KeyId([1; 8]), KeyId([9; 8])]);
    let file = dir
        .path()
        .join(format!("revoked-{}", KeyId::of(&key(1).public())));
    let read = || {
        let trust = TokenTrust::open(settings(token(2, terms()), Some(dir.path())), None)?;
        Ok(trust.status().revoked)
    };
    assert_forms(
        (&file, &statement(ids).to_text()),
        read,
        ids.into(),
        "bad_revocations",
    );
}

#[test]
fn the_revocations_of_an_authority_are_read_in_each_encoding_or_refused_with_the_cause() {
    let dir = TempDir::new().unwrap();
    let authority = Authority::init(dir.path(), None).unwrap();
    let (_, all) = authority.revoke_known(KeyId([1; 8]), &[]).unwrap();
    let (file, read) = (dir.path().join("revoked"), || authority.revocations());
    assert_forms(
        (&file, &all.to_text()),
        read,
        all.revocations,
        "bad_authority",
    );
}

#[test]
fn a_cookie_file_is_read_in_each_encoding_or_refused_with_the_cause() {
    let (dir, cookie) = (TempDir::new().unwrap(), "ABCDEFGHIJKLMNOPQRST");
    let file = dir.path().join("erlang");
    let read = || {
        let empty = TempDir::new().unwrap();
        let authority = Authority::init(empty.path(), Some(&file))?;
        Ok(authority
            .create(TokenRequest::default(), NOW)?
            .cookie()
            .to_owned())
    };
    assert_forms((&file, cookie), read, cookie.to_owned(), "bad_cookie");
}

#[test]
fn the_stored_name_of_the_cluster_is_read_in_each_encoding() {
    let dir = TempDir::new().unwrap();
    for bytes in samples::accepted("production\n") {
        fs::write(dir.path().join("cluster"), bytes).unwrap();
        let trust = trust(None);
        trust.check_disk(dir.path()).unwrap();
        let name = ClusterName::parse(b"production").unwrap();
        assert_eq!(trust.affiliation(), Affiliation::Named(name));
    }
}

#[test]
fn a_text_without_exactly_one_token_is_refused_with_its_cause() {
    let two = format!("{}\n{}", *TEXT, *token(3, terms()).to_text());
    for (text, cause) in [
        ("", "empty"),
        ("# web\n\n", "empty"),
        (&two, "more than one"),
        ("/run/secrets/token", "BARREL_P2P_TOKEN_FILE"),
        ("Cargo.toml", "BARREL_P2P_TOKEN_FILE"),
        ("YnAycA==", "is no token"),
    ] {
        let error = Token::parse_setting(text.as_bytes()).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[test]
fn a_text_that_is_cut_anywhere_is_named_as_cut() {
    for end in 1..TEXT.len() {
        assert_eq!(code(Token::parse(&TEXT.as_bytes()[..end])), "token_cut");
    }
    let text = statement([KeyId([1; 8])]).to_text();
    for end in 1..text.len() {
        let parsed = Statement::parse(&text.as_bytes()[..end]);
        assert_eq!(code(parsed), "statement_cut");
    }
    assert_eq!(code(Token::parse(text.as_bytes())), "not_a_token");
    assert_eq!(code(Statement::parse(TEXT.as_bytes())), "not_a_statement");
}

#[test]
fn a_changed_or_added_character_is_refused_and_never_repeated() {
    for at in 0..=TEXT.len() {
        let mut changed = TEXT.clone().into_bytes();
        match changed.get_mut(at) {
            Some(byte) => *byte = if *byte == b'A' { b'B' } else { b'A' },
            None => changed.push(b'A'),
        }
        let error = Token::parse(&changed).unwrap_err();
        assert!(!format!("{error} {error:?}").contains(&TEXT[64..76]));
    }
}

/// A holder of a token can compute the checksum.
#[test]
fn a_change_of_a_signed_field_is_refused_even_with_a_valid_checksum() {
    let body = text::decode(Kind::Token, TEXT.as_bytes()).unwrap();
    let unsigned = 64 + token(2, terms()).grant.encode().len()..body.len() - REVOCATION_SIZE;
    for at in (0..body.len()).filter(|at| !unsigned.contains(at)) {
        let mut changed = body.to_vec();
        changed[at] ^= 1;
        let parsed = Token::parse(text::encode(Kind::Token, &changed).as_bytes());
        assert_eq!(code(parsed), "token_damaged", "byte {at}");
    }
}

#[test]
fn the_largest_token_fits_an_environment_variable() {
    let largest = Token {
        cookie: Zeroizing::new("c".repeat(255)),
        contacts: vec!["h".repeat(255); MAX_CONTACTS],
        revocations: vec![Revocation::sign(&key(1), KeyId([9; 8])); MAX_REVOCATIONS],
        ..token(2, longest_terms())
    };
    assert!("BARREL_P2P_TOKEN=".len() + largest.to_text().len() < 128 << 10);
    assert!(Token::parse(largest.to_text().as_bytes()).is_ok());
}

#[test]
fn secrets_are_never_printed() {
    let printed = format!("{:?}", trust(None));
    for secret in ["the cookie", "2, 2, 2", "020202"] {
        assert!(!printed.contains(secret), "{printed}");
    }
}

// Chains

fn longest_terms() -> GrantTerms {
    GrantTerms {
        pattern: format!("a@{}", "*".repeat(MAX_PATTERN - 2)),
        label: "l".repeat(MAX_LABEL),
        ..terms()
    }
}

#[test]
fn a_chain_of_any_length_is_no_list_of_vouchers() {
    for length in 0..=MAX_PATTERN - 3 + MAX_LABEL {
        let label = length.min(MAX_LABEL);
        let terms = GrantTerms {
            pattern: format!("a@{}", "*".repeat(1 + length - label)),
            label: "l".repeat(label),
            ..terms()
        };
        let chain = Chain::sign(&token(2, terms), &member("a@h"), &key(3).public());
        let bytes = chain.encode();
        assert!(bytes.len() <= MAX_CHAIN && Chain::is_in(&bytes));
        assert_eq!(Vouchers::decode(&bytes), None);
        assert_eq!(Chain::decode(&bytes), Some(chain));
        assert_eq!(Chain::decode(&bytes[..bytes.len() - 1]), None);
        assert_eq!(Chain::decode(&[&bytes[..], &[0]].concat()), None);
    }
}

#[test]
fn a_chain_admits_only_its_own_key_name_and_kind() {
    let (trust, node) = (trust(None), key(3).public());
    let chain = Chain::sign(&token(4, terms()), &member("b@h"), &node).encode();
    let check = |chain: &[u8], name, key| trust.check(chain, &name, &key, NOW).map(|_| ());
    assert_eq!(check(&chain, member("b@h"), node), Ok(()));
    let forged = Err(TokenRefusal::Forged);
    assert_eq!(check(&chain, member("c@h"), node), forged);
    assert_eq!(check(&chain, member("b@h"), key(5).public()), forged);
    let client = PeerName::parse(true, "h").unwrap();
    assert_eq!(check(&chain, client, node), forged);
    for at in 0..chain.len() {
        let mut changed = chain.clone();
        changed[at] ^= 1;
        assert_eq!(check(&changed, member("b@h"), node), forged, "byte {at}");
    }
}

#[test]
fn a_token_cannot_sign_a_grant_or_a_revocation() {
    let (trust, node) = (trust(None), key(3).public());
    let self_made = Token {
        grant: Grant::sign(&key(2), key(4).public(), terms()).unwrap(),
        ..token(4, terms())
    };
    let chain = Chain::sign(&self_made, &member("b@h"), &node).encode();
    let checked = trust.check(&chain, &member("b@h"), &node, NOW);
    assert_eq!(checked, Err(TokenRefusal::Forged));
    let mut forged = statement([KeyId([1; 8])]);
    (forged.revocations).push(Revocation::sign(&key(2), KeyId([2; 8])));
    assert_eq!(code(trust.apply(&forged)), "statement_damaged");
    assert_eq!(trust.status().revoked, [KeyId([9; 8])]);
}

#[test]
fn a_known_chain_is_refused_once_it_has_expired_or_is_revoked() {
    let (trust, name, node) = (trust(None), member("b@h"), key(3).public());
    let expires = Some(NOW + 10);
    let token = token(4, GrantTerms { expires, ..terms() });
    let (chain, id) = (Chain::sign(&token, &name, &node).encode(), token.grant.id());
    let check = |now| trust.check(&chain, &name, &node, now).map(|_| ());
    // A board without a clock starts in 1970.
    assert_eq!((check(0), check(NOW + 9)), (Ok(()), Ok(())));
    assert_eq!(check(NOW + 10), Err(TokenRefusal::Expired(id)));
    trust.apply(&statement([id])).unwrap();
    assert_eq!(check(NOW), Err(TokenRefusal::Revoked(id)));
    assert_eq!(trust.signature_checks(), (1, 1));
}

// Revocations

#[test]
fn a_revocation_survives_in_a_file_a_variable_a_newer_token_or_the_process() {
    let (dir, id) = (TempDir::new().unwrap(), KeyId([1; 8]));
    let keys = dir.path().join("keys");
    let first = trust(Some(&keys));
    first.apply(&statement([id])).unwrap();
    assert_eq!(first.status().only_in_memory, [id]);
    let reopened = TokenTrust::open(settings(token(2, terms()), None), Some(&first)).unwrap();
    assert_eq!(reopened.status().only_in_memory, [id]);
    first.store_revocations();
    let from_variable = TokenSettings {
        revoked: Some(statement([id]).to_text().into()),
        ..settings(token(2, terms()), None)
    };
    let newer = Token {
        revocations: statement([id, KeyId([9; 8])]).revocations,
        ..token(2, terms())
    };
    let open = |settings| TokenTrust::open(settings, None).unwrap();
    for trust in [
        trust(Some(&keys)),
        open(from_variable),
        open(settings(newer, None)),
    ] {
        assert_eq!(trust.status().revoked, [id, KeyId([9; 8])]);
        assert_eq!(trust.status().only_in_memory, []);
        assert_eq!(trust.digest(), first.digest());
    }
}

#[test]
fn a_damaged_file_of_revocations_stops_the_start() {
    let dir = TempDir::new().unwrap();
    trust(Some(dir.path())).store_revocations();
    let file = fs::read_dir(dir.path()).unwrap().next().unwrap().unwrap();
    let text = fs::read(file.path()).unwrap();
    for damaged in [&text[..0], &text[..text.len() - 9]] {
        fs::write(file.path(), damaged).unwrap();
        let opened = TokenTrust::open(settings(token(2, terms()), Some(dir.path())), None);
        assert_eq!(code(opened), "bad_revocations");
    }
}

#[test]
fn a_failed_write_is_reported_and_made_up_for() {
    let dir = TempDir::new().unwrap();
    let keys = dir.path().join("keys");
    let trust = trust(Some(&keys));
    fs::write(&keys, "a file in place of the directory").unwrap();
    trust.apply(&statement([KeyId([1; 8])])).unwrap();
    trust.store_revocations();
    assert!(trust.status().store_error.is_some());
    assert_eq!(trust.status().only_in_memory, [KeyId([1; 8])]);
    fs::remove_file(&keys).unwrap();
    trust.store_revocations();
    let status = trust.status();
    assert_eq!((status.store_error, status.only_in_memory), (None, vec![]));
}

#[test]
fn revocations_are_bounded() {
    let trust = trust(None);
    let id = |number: usize| KeyId((number as u64).to_be_bytes());
    let all = statement((1..MAX_REVOCATIONS).map(id));
    trust.apply(&all).unwrap();
    let one_more = trust.apply(&statement([id(MAX_REVOCATIONS)]));
    assert_eq!(code(one_more), "too_many_revocations");
    trust.apply(&all).unwrap();
    assert_eq!(trust.digest().0, MAX_REVOCATIONS);
}

// The authority

#[test]
fn an_authority_lists_and_revokes_its_tokens() {
    let dir = TempDir::new().unwrap();
    assert_eq!(code(Authority::open(dir.path())), "no_authority");
    let made = Authority::init(dir.path(), None).unwrap();
    assert_eq!(code(Authority::init(dir.path(), None)), "authority_exists");
    let authority = Authority::open(dir.path()).unwrap();
    let create = |now| authority.create(TokenRequest::default(), now).unwrap();
    let (first, second) = (create(NOW), create(NOW + 1));
    assert_eq!((first.cookie().len(), made.id()), (64, authority.id()));
    authority.revoke(second.grant.id()).unwrap();
    let (one, all) = authority.revoke(first.grant.id()).unwrap();
    assert_eq!(authority.revoke(first.grant.id()).unwrap().1, all);
    assert_eq!((one.revocations.len(), all.revocations.len()), (1, 2));
    let third = Token::parse(create(NOW + 2).to_text().as_bytes()).unwrap();
    assert_eq!(third.revocations(), all.revocations);
    assert_eq!(third.cookie(), first.cookie());
    let listed = [
        (first.grant, true),
        (second.grant, true),
        (third.grant, false),
    ];
    assert_eq!(authority.list().unwrap(), listed);
    assert_eq!(code(authority.revoke(KeyId([1; 8]))), "unknown_token");
    // A token without the earlier revocations would let a cold start undo them.
    fs::write(dir.path().join("revoked"), "").unwrap();
    let created = authority.create(TokenRequest::default(), NOW);
    assert_eq!(code(created), "bad_authority");
    let readable = fs::Permissions::from_mode(0o644);
    fs::set_permissions(dir.path().join("authority.key"), readable).unwrap();
    assert_eq!(code(Authority::open(dir.path())), "bad_authority");
}

#[test]
fn a_new_token_omits_only_the_revocations_of_long_expired_tokens() {
    const DAY: u64 = 24 * 3600;
    let dir = TempDir::new().unwrap();
    let authority = Authority::init(dir.path(), None).unwrap();
    let revoke = |ttl| {
        let request = TokenRequest {
            ttl,
            ..TokenRequest::default()
        };
        let id = authority.create(request, NOW).unwrap().grant.id();
        authority.revoke(id).unwrap();
        id
    };
    let held_at = |now| -> Vec<KeyId> {
        let token = authority.create(TokenRequest::default(), now).unwrap();
        token.revocations().iter().map(Revocation::id).collect()
    };
    let needed = [revoke(None), revoke(Some(DAY)), KeyId([1; 8])];
    authority.revoke_known(needed[2], &[]).unwrap();
    assert_eq!(held_at(NOW + 9 * DAY), needed);
    for _ in 0..30 {
        revoke(Some(1));
    }
    assert_eq!(held_at(NOW + DAY).len(), 33);
    assert_eq!(held_at(NOW + DAY + 1), needed);
    assert_eq!(authority.revocations().unwrap().len(), 33);
}

#[test]
fn an_invalid_request_makes_no_token() {
    let dir = TempDir::new().unwrap();
    let authority = Authority::init(dir.path(), None).unwrap();
    let refusal = |change: &dyn Fn(&mut TokenRequest)| {
        let mut request = TokenRequest::default();
        change(&mut request);
        code(authority.create(request, NOW))
    };
    let too_long = format!("a@{}", "h".repeat(MAX_PATTERN));
    for pattern in ["", "web-*", "@h", "a@", "a@b@c", "a?@h", &too_long] {
        let code = refusal(&|request| request.pattern = Some(pattern.into()));
        assert_eq!(code, "bad_pattern", "{pattern}");
    }
    for label in ["two\nlines".into(), "l".repeat(MAX_LABEL + 1)] {
        assert_eq!(
            refusal(&|request| request.label.clone_from(&label)),
            "bad_label"
        );
    }
    for ttl in [0, u64::MAX] {
        assert_eq!(refusal(&|request| request.ttl = Some(ttl)), "bad_ttl");
    }
    for contacts in [vec!["a@h".into(); MAX_CONTACTS + 1], vec!["h".repeat(256)]] {
        let code = refusal(&|request| request.contacts.clone_from(&contacts));
        assert_eq!(code, "bad_contact");
    }
    assert_eq!(authority.list().unwrap(), []);
}

// Properties

/// The definition of a match, which backtracks.
fn matches_slowly(pattern: &[u8], name: &[u8]) -> bool {
    match pattern.split_first() {
        None => name.is_empty(),
        Some((b'*', rest)) => (0..=name.len()).any(|skip| matches_slowly(rest, &name[skip..])),
        Some((byte, rest)) => name.first() == Some(byte) && matches_slowly(rest, &name[1..]),
    }
}

/// Valid bytes with some of them replaced, cut or extended.
fn mutations(valid: Vec<u8>) -> impl Strategy<Value = Vec<u8>> {
    let changes = vec((0..valid.len(), any::<u8>()), 0..3);
    let length = prop_oneof![3 => Just(valid.len()), 1 => 0..valid.len() + 80];
    (changes, length).prop_map(move |(changes, length)| {
        let mut bytes = valid.clone();
        for (at, byte) in changes {
            bytes[at] = byte;
        }
        bytes.resize(length, 0);
        bytes
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(38),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_pattern_matches_as_defined(pattern in "[ab*]{0,6}", names in vec("[ab]{0,7}", 20)) {
        for name in names {
            let expected = matches_slowly(pattern.as_bytes(), name.as_bytes());
            prop_assert_eq!(matches_pattern(&pattern, &name), expected, "{}", name);
        }
    }

    #[test]
    fn any_content_survives_its_text(content in vec(any::<u8>(), 0..200)) {
        let text = text::encode(Kind::Statement, &content);
        prop_assert_eq!(&*text::decode(Kind::Statement, text.as_bytes()).unwrap(), &content);
    }

    #[test]
    fn any_text_is_refused(text in "(bp2p_token_)?(AQAAA)?[ -~]{0,40}") {
        prop_assert!(Token::parse(text.as_bytes()).is_err());
    }

    #[test]
    fn a_token_that_decodes_has_its_grant_and_one_encoding(
        body in mutations(text::decode(Kind::Token, TEXT.as_bytes()).unwrap().to_vec()),
    ) {
        if let Some(decoded) = Token::decode(&body) {
            prop_assert_eq!(&decoded.grant, &token(2, terms()).grant);
            prop_assert_eq!(decoded.to_text(), text::encode(Kind::Token, &body));
        }
    }

    #[test]
    fn a_chain_that_decodes_has_one_encoding(
        bytes in mutations(Chain::sign(&token(2, longest_terms()), &member("a@h"), &key(3).public()).encode()),
    ) {
        if let Some(chain) = Chain::decode(&bytes) {
            prop_assert_eq!(chain.encode(), bytes);
        }
    }

    #[test]
    fn a_statement_revokes_only_what_the_authority_has_signed(
        body in mutations(text::decode(Kind::Statement, statement([KeyId([1; 8])]).to_text().as_bytes()).unwrap().to_vec()),
    ) {
        if let Some(decoded) = Statement::decode(&body) {
            prop_assert_eq!(&decoded.to_text(), &*text::encode(Kind::Statement, &body));
            let is_valid = decoded.verify(&key(1).public()).is_ok();
            prop_assert_eq!(is_valid, decoded == statement([KeyId([1; 8])]));
        }
    }
}
