//! Tests of the key directory.

use super::*;
use proptest::prelude::*;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::thread;

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o777
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Checks that loading fails with a message containing `word`, and returns the error code.
fn refusal(dir: &Path, word: &str) -> &'static str {
    for answer in [load(dir), load_or_generate(dir)] {
        let error = answer.unwrap_err();
        assert!(error.to_string().contains(word), "{error}");
    }
    load(dir).unwrap_err().code()
}

fn populated() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    save(dir.path(), &Identity::from_seed(&[7; 32])).unwrap();
    dir
}

#[test]
fn a_first_start_makes_an_identity_and_the_next_finds_it() {
    let dir = tempfile::tempdir().unwrap();
    let keys = dir.path().join("data/keys");
    assert_eq!(load(&keys).unwrap_err().code(), "not_found");
    let made = load_or_generate(&keys).unwrap();
    assert_eq!(load_or_generate(&keys).unwrap().public(), made.public());
    assert_eq!(load(&keys).unwrap().public(), made.public());
    assert_eq!((mode(&keys), mode(&keys.join(SECRET_FILE))), (0o700, 0o600));
    assert_eq!(fs::read(keys.join(PUBLIC_FILE)).unwrap(), made.public().0);
    assert_eq!(
        fs::read(keys.join(SECRET_FILE)).unwrap(),
        *made.secret_seed()
    );
}

#[test]
fn two_first_starts_at_once_agree_on_one_identity() {
    let dir = tempfile::tempdir().unwrap();
    let keys = dir.path().join("keys");
    let starts: Vec<_> = (0..8)
        .map(|_| {
            let keys = keys.clone();
            thread::spawn(move || load_or_generate(&keys).unwrap().public())
        })
        .collect();
    let keys: Vec<_> = starts.into_iter().map(|t| t.join().unwrap()).collect();
    assert!(keys.iter().all(|k| *k == keys[0]));
}

#[test]
fn saving_replaces_the_pair() {
    let dir = populated();
    save(dir.path(), &Identity::from_seed(&[8; 32])).unwrap();
    assert_eq!(
        load(dir.path()).unwrap().public(),
        Identity::from_seed(&[8; 32]).public()
    );
}

#[test]
fn a_secret_that_others_may_read_is_refused() {
    let dir = populated();
    for open in [0o640, 0o604, 0o660, 0o610] {
        chmod(&dir.path().join(SECRET_FILE), open);
        assert_eq!(refusal(dir.path(), "chmod 600"), "insecure_key_file");
        let text = load(dir.path()).unwrap_err().to_string();
        let by_group_alone = open & 0o007 == 0;
        assert_eq!(text.contains("OnRootMismatch"), by_group_alone, "{text}");
    }
    chmod(&dir.path().join(SECRET_FILE), 0o400);
    assert!(load(dir.path()).is_ok());
}

#[test]
fn a_file_of_the_wrong_size_is_refused() {
    for (file, size) in [
        (SECRET_FILE, 31),
        (SECRET_FILE, 0),
        (PUBLIC_FILE, 33),
        (PUBLIC_FILE, 64),
    ] {
        let dir = populated();
        fs::write(dir.path().join(file), vec![7; size]).unwrap();
        assert_eq!(refusal(dir.path(), file), "wrong_size");
    }
}

#[test]
fn a_public_key_of_another_secret_is_refused() {
    let dir = populated();
    fs::write(dir.path().join(PUBLIC_FILE), [0; 32]).unwrap();
    assert_eq!(refusal(dir.path(), "backup"), "key_mismatch");
}

#[test]
fn a_public_key_without_its_secret_is_refused() {
    let dir = populated();
    fs::remove_file(dir.path().join(SECRET_FILE)).unwrap();
    assert_eq!(refusal(dir.path(), SECRET_FILE), "key_pair_incomplete");
    assert!(dir.path().join(PUBLIC_FILE).exists() && !dir.path().join(SECRET_FILE).exists());
}

/// The first start was interrupted between the two files.
#[test]
fn a_secret_without_its_public_key_is_completed() {
    let dir = populated();
    let before = load(dir.path()).unwrap().public();
    fs::remove_file(dir.path().join(PUBLIC_FILE)).unwrap();
    assert_eq!(load_or_generate(dir.path()).unwrap().public(), before);
    assert_eq!(fs::read(dir.path().join(PUBLIC_FILE)).unwrap(), before.0);
}

#[test]
fn a_directory_is_locked_by_one_process() {
    let dir = populated();
    let identity_lock = lock_identity(dir.path()).unwrap();
    // A reopened endpoint shares the lock.
    assert!(Arc::ptr_eq(
        &identity_lock,
        &super::lock_identity(dir.path()).unwrap()
    ));
    let other = File::open(dir.path()).unwrap();
    assert!(matches!(other.try_lock(), Err(TryLockError::WouldBlock)));
    drop(identity_lock);
    other.try_lock().unwrap();
    assert_eq!(
        super::lock_identity(dir.path()).unwrap_err().code(),
        "identity_in_use"
    );
    // The process that runs with the old key would not notice the change.
    let change = rotate(dir.path(), Duration::from_secs(60), SystemTime::now());
    assert_eq!(change.unwrap_err().code(), "identity_in_use");
    drop(other);
    super::lock_identity(dir.path()).unwrap();
}

#[test]
fn a_symbolic_link_is_refused() {
    let dir = populated();
    let (key, moved) = (dir.path().join(SECRET_FILE), dir.path().join("elsewhere"));
    fs::rename(&key, &moved).unwrap();
    symlink(&moved, &key).unwrap();
    assert_eq!(refusal(dir.path(), SECRET_FILE), "symlink");
}

#[test]
fn a_directory_in_place_of_a_key_is_refused() {
    let dir = populated();
    fs::remove_file(dir.path().join(SECRET_FILE)).unwrap();
    fs::create_dir(dir.path().join(SECRET_FILE)).unwrap();
    assert_eq!(refusal(dir.path(), SECRET_FILE), "not_a_file");
}

#[test]
fn a_file_in_place_of_the_directory_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("keys");
    fs::write(&file, b"").unwrap();
    assert_eq!(refusal(&file, "keys"), "not_a_directory");
    assert_eq!(
        load_or_generate(&file.join("below")).unwrap_err().code(),
        "not_a_directory"
    );
}

#[test]
fn a_read_only_directory_allows_loading_but_not_generating() {
    // Even root cannot create files in /proc.
    let answer = load_or_generate(Path::new("/proc/self/barrel_p2p")).unwrap_err();
    assert!(
        matches!(
            answer,
            KeyDirError::File(FileFault::Io { .. } | FileFault::NotADirectory { .. })
        ),
        "{answer}"
    );
    let dir = populated();
    chmod(dir.path(), 0o500);
    let served = load_or_generate(dir.path());
    chmod(dir.path(), 0o700);
    assert_eq!(
        served.unwrap().public(),
        Identity::from_seed(&[7; 32]).public()
    );
}

#[test]
fn a_directory_that_everybody_may_write_is_refused() {
    let dir = populated();
    chmod(dir.path(), 0o777);
    assert_eq!(refusal(dir.path(), "chmod go-w"), "writable_by_others");
}

#[test]
fn an_incarnation_grows_even_when_the_clock_goes_back() {
    let dir = tempfile::tempdir().unwrap();
    let next = |wall| next_incarnation(Some(dir.path()), wall).unwrap();
    assert_eq!(
        [next(1000), next(1000), next(5), next(2000)],
        [1000, 1001, 1002, 2000]
    );
    assert_eq!(next_incarnation(None, 5).unwrap(), 5);
}

#[test]
fn a_broken_incarnation_file_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    for broken in [
        "",
        "12",
        "x\n",
        "-1\n",
        "18446744073709551615\n",
        "18446744073709551616\n",
    ] {
        fs::write(dir.path().join(INCARNATION_FILE), broken).unwrap();
        let error = next_incarnation(Some(dir.path()), 1).unwrap_err();
        assert!(
            ["bad_incarnation", "wrong_size"].contains(&error.code()),
            "{error}"
        );
        assert!(error.to_string().contains(INCARNATION_FILE));
        assert_eq!(
            fs::read_to_string(dir.path().join(INCARNATION_FILE)).unwrap(),
            broken
        );
    }
}

#[test]
fn a_new_key_is_vouched_for_by_the_old_one() {
    let (dir, now) = (populated(), SystemTime::now());
    let first = load(dir.path()).unwrap().public();
    let rotated = rotate(dir.path(), Duration::from_secs(60), now).unwrap();
    let identity = load(dir.path()).unwrap();
    assert_eq!(identity.public(), rotated.key);
    assert_eq!(identity.vouchers().predecessors(&rotated.key, now), [first]);
    assert_eq!(load(&rotated.backup).unwrap().public(), first);
    assert!(rotated.backup.starts_with(dir.path().join("backups")));
    assert_eq!(
        (
            mode(&rotated.backup),
            mode(&rotated.backup.join(SECRET_FILE))
        ),
        (0o700, 0o600)
    );
}

#[test]
fn an_interrupted_key_change_is_completed() {
    let dir = populated();
    let rotated = rotate(dir.path(), Duration::ZERO, SystemTime::now()).unwrap();
    let public = dir.path().join(PUBLIC_FILE);
    fs::copy(rotated.backup.join(PUBLIC_FILE), &public).unwrap();
    assert_eq!(load(dir.path()).unwrap().public(), rotated.key);
    assert_eq!(fs::read(public).unwrap(), rotated.key.0);
}

#[test]
fn changes_in_one_overlap_are_counted_and_each_has_its_backup() {
    let (dir, now) = (populated(), SystemTime::now());
    let change = || rotate(dir.path(), Duration::from_secs(60), now);
    let backups = [(); 3].map(|()| change().unwrap().backup);
    assert!(backups[0] < backups[1] && backups[1] < backups[2]);
    let kept = load(dir.path()).unwrap().public();
    assert_eq!(change().unwrap_err().code(), "too_many_changes");
    assert_eq!(load(dir.path()).unwrap().public(), kept);
}

#[test]
fn a_pair_that_was_saved_by_hand_has_no_vouchers() {
    let dir = populated();
    rotate(dir.path(), Duration::from_secs(60), SystemTime::now()).unwrap();
    save(dir.path(), &Identity::from_seed(&[8; 32])).unwrap();
    assert!(load(dir.path()).unwrap().vouchers().is_empty());
    fs::write(dir.path().join(VOUCHER_FILE), [7; 103]).unwrap();
    assert_eq!(refusal(dir.path(), VOUCHER_FILE), "wrong_size");
}

#[test]
fn a_directory_without_a_key_has_none_to_change() {
    let dir = tempfile::tempdir().unwrap();
    let error = rotate(dir.path(), Duration::from_secs(60), SystemTime::now()).unwrap_err();
    assert_eq!(error.code(), "not_found");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

proptest! {
    #[test]
    fn any_incarnation_file_is_parsed_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..30)) {
        let parsed = parse_incarnation(&bytes);
        prop_assert!(parsed.is_none() || bytes.ends_with(b"\n"));
    }

    #[test]
    fn every_incarnation_is_read_back(n: u64) {
        prop_assert_eq!(parse_incarnation(format!("{n}\n").as_bytes()), Some(n));
    }
}

#[test]
fn only_a_directory_that_is_created_for_keys_ignores_itself() {
    let root = tempfile::tempdir().unwrap();
    let ignored = |dir: &Path| fs::read_to_string(dir.join(".gitignore")).ok();
    let [saved, generated] = ["a/keys", "b"].map(|name| root.path().join(name));
    save(&saved, &Identity::from_seed(&[7; 32])).unwrap();
    load_or_generate(&generated).unwrap();
    load_or_generate(root.path()).unwrap();
    assert_eq!(ignored(&saved).as_deref(), Some("*\n"));
    assert_eq!(ignored(&generated).as_deref(), Some("*\n"));
    assert_eq!(ignored(&root.path().join("a")), None);
    assert_eq!(ignored(root.path()), None);
}
