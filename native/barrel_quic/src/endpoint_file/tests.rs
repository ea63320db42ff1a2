//! Tests of endpoint files.

use super::*;
use proptest::prelude::*;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::{Arc, Barrier};
use std::thread;

fn node(name: &str) -> NodeName {
    NodeName::parse(name).unwrap()
}

fn names(dir: &Path) -> Vec<String> {
    list(dir)
        .unwrap()
        .into_iter()
        .map(|e| e.name.to_string())
        .collect()
}

#[test]
fn a_published_node_is_found_by_its_own_process_too() {
    let dir = tempfile::tempdir().unwrap();
    let published = publish(dir.path(), &node("a@h"), "127.0.0.1", 9100).unwrap();
    assert_eq!(
        lookup(dir.path(), &node("a@h")).unwrap(),
        ("127.0.0.1".to_owned(), 9100)
    );
    assert_eq!(
        fs::read_to_string(published.path()).unwrap(),
        "{\"127.0.0.1\", 9100}.\n"
    );
    assert_eq!(
        fs::metadata(published.path()).unwrap().mode() & 0o777,
        0o600
    );
    published.release();
    assert!(matches!(
        lookup(dir.path(), &node("a@h")),
        Err(EndpointFileError::NotFound)
    ));
}

#[test]
fn a_name_in_use_is_refused_and_free_again_after_its_release() {
    let dir = tempfile::tempdir().unwrap();
    let published = publish(dir.path(), &node("a@h"), "h", 1).unwrap();
    let error = publish(dir.path(), &node("a@h"), "h", 2).unwrap_err();
    assert!(
        matches!(&error, EndpointFileError::DuplicateName { .. }),
        "{error}"
    );
    assert_eq!(lookup(dir.path(), &node("a@h")).unwrap().1, 1);
    drop(published);
    let _published = publish(dir.path(), &node("a@h"), "h", 3).unwrap();
    assert_eq!(lookup(dir.path(), &node("a@h")).unwrap().1, 3);
}

#[test]
fn a_file_left_by_a_dead_node_is_stale_and_replaced() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("a@h.endpoint"), render("h", 7)).unwrap();
    assert!(matches!(
        lookup(dir.path(), &node("a@h")),
        Err(EndpointFileError::Stale { .. })
    ));
    assert!(names(dir.path()).is_empty());
    let _published = publish(dir.path(), &node("a@h"), "h", 8).unwrap();
    assert_eq!(lookup(dir.path(), &node("a@h")).unwrap().1, 8);
}

#[test]
fn files_of_ended_nodes_are_removed_by_the_next_that_publishes_or_renews() {
    let dir = tempfile::tempdir().unwrap();
    let leave = |name: &str| fs::write(dir.path().join(name), render("h", 7)).unwrap();
    let files = || {
        let entries = fs::read_dir(dir.path()).unwrap();
        let mut files: Vec<_> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|file| !file.starts_with('.'))
            .collect();
        files.sort();
        files
    };
    let other = publish(dir.path(), &node("other@h"), "h", 1).unwrap();
    leave("tool1@h.endpoint");
    leave("tool2@h.endpoint");
    leave("a@h.endpoint");
    leave("notes.txt");
    let mut published = publish(dir.path(), &node("a@h"), "h", 8).unwrap();
    let running = ["a@h.endpoint", "notes.txt", "other@h.endpoint"];
    assert_eq!(files(), running);
    leave("tool3@h.endpoint");
    {
        let _publishing = DirLock::take(dir.path()).unwrap();
        assert_eq!(published.renew().unwrap(), Renewal::Intact);
        assert_eq!(files().len(), 4);
    }
    assert_eq!(published.renew().unwrap(), Renewal::Intact);
    assert_eq!(files(), running);
    drop(other);
}

#[test]
fn a_lookup_of_a_stale_file_does_not_block_its_replacement() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a@h.endpoint");
    fs::write(&path, render("h", 7)).unwrap();
    let looking = File::open(&path).unwrap();
    looking.try_lock_shared().unwrap();
    assert!(publish(dir.path(), &node("a@h"), "h", 8).is_ok());
}

#[test]
fn a_release_leaves_the_file_of_another_owner_alone() {
    let dir = tempfile::tempdir().unwrap();
    let first = publish(dir.path(), &node("a@h"), "h", 1).unwrap();
    fs::remove_file(first.path()).unwrap();
    let _second = publish(dir.path(), &node("a@h"), "h", 2).unwrap();
    drop(first);
    assert_eq!(lookup(dir.path(), &node("a@h")).unwrap().1, 2);
}

#[test]
fn a_file_that_was_removed_replaced_or_overwritten_is_restored() {
    type Harm = fn(&Path);
    let harms: [(&str, Harm); 6] = [
        ("removed", |path| fs::remove_file(path).unwrap()),
        ("overwritten", |path| fs::write(path, "nonsense").unwrap()),
        ("other port", |path| {
            fs::write(path, render("h", 2)).unwrap()
        }),
        ("emptied", |path| fs::write(path, "").unwrap()),
        ("replaced", |path| {
            fs::write(path.with_extension("new"), render("h", 1)).unwrap();
            fs::rename(path.with_extension("new"), path).unwrap();
        }),
        ("directory gone", |path| {
            fs::remove_dir_all(path.parent().unwrap()).unwrap();
        }),
    ];
    let top = tempfile::tempdir().unwrap();
    let dir = top.path().join("d");
    let mut published = publish(&dir, &node("a@h"), "h", 1).unwrap();
    assert_eq!(published.renew().unwrap(), Renewal::Intact);
    for (harm, apply) in harms {
        apply(published.path());
        assert_eq!(published.renew().unwrap(), Renewal::Restored, "{harm}");
        assert_eq!(lookup(&dir, &node("a@h")).unwrap().1, 1, "{harm}");
        assert!(publish(&dir, &node("a@h"), "h", 3).is_err(), "{harm}");
        assert_eq!(published.renew().unwrap(), Renewal::Intact, "{harm}");
    }
    drop(published);
    assert!(names(&dir).is_empty());
}

#[test]
fn a_name_that_another_has_taken_is_not_taken_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = publish(dir.path(), &node("a@h"), "h", 1).unwrap();
    fs::remove_file(first.path()).unwrap();
    let second = publish(dir.path(), &node("a@h"), "h", 2).unwrap();
    assert_eq!(first.renew().unwrap_err().code(), "duplicate_name");
    assert_eq!(lookup(dir.path(), &node("a@h")).unwrap().1, 2);
    drop(second);
    assert_eq!(first.renew().unwrap(), Renewal::Restored);
}

#[test]
fn a_file_that_cannot_be_restored_is_restored_later() {
    let top = tempfile::tempdir().unwrap();
    let dir = top.path().join("d");
    let mut published = publish(&dir, &node("a@h"), "h", 1).unwrap();
    fs::remove_dir_all(&dir).unwrap();
    fs::write(&dir, "").unwrap();
    assert_eq!(published.renew().unwrap_err().code(), "not_a_directory");
    fs::remove_file(&dir).unwrap();
    assert_eq!(published.renew().unwrap(), Renewal::Restored);
}

#[test]
fn an_old_file_is_given_a_new_date() {
    let dir = tempfile::tempdir().unwrap();
    let mut published = publish(dir.path(), &node("a@h"), "h", 1).unwrap();
    let old = SystemTime::now() - 2 * MAX_AGE;
    published.file.set_modified(old).unwrap();
    assert_eq!(published.renew().unwrap(), Renewal::Intact);
    assert!(fs::metadata(published.path()).unwrap().modified().unwrap() > old + MAX_AGE);
}

#[test]
fn publishing_waits_for_the_directory_lock() {
    let dir = tempfile::tempdir().unwrap();
    let _about_to = DirLock::take(dir.path()).unwrap();
    assert_eq!(
        publish_within(dir.path(), &node("a@h"), "h", 1, Duration::ZERO)
            .unwrap_err()
            .code(),
        "locked"
    );
    assert!(matches!(
        lookup(dir.path(), &node("a@h")),
        Err(EndpointFileError::NotFound)
    ));
}

#[test]
fn of_many_publishers_at_once_one_wins() {
    let dir = tempfile::tempdir().unwrap();
    for stale in [false, true] {
        let name = node(if stale { "s@h" } else { "f@h" });
        if stale {
            fs::write(dir.path().join(file_name(&name)), render("h", 1)).unwrap();
        }
        let start = Arc::new(Barrier::new(8));
        let publishers: Vec<_> = (0..8)
            .map(|port| {
                let (dir, name, start) = (dir.path().to_owned(), name.clone(), start.clone());
                thread::spawn(move || {
                    start.wait();
                    publish(&dir, &name, "h", port).ok()
                })
            })
            .collect();
        // All handles are kept until the last publisher has its answer.
        let published: Vec<_> = publishers.into_iter().map(|t| t.join().unwrap()).collect();
        assert_eq!(published.iter().flatten().count(), 1);
    }
}

#[test]
fn the_list_has_running_nodes_in_order_and_skips_other_files() {
    let dir = tempfile::tempdir().unwrap();
    assert!(names(&dir.path().join("none")).is_empty());
    let _b = publish(dir.path(), &node("b@h"), "::1", 2).unwrap();
    let _a = publish(dir.path(), &node("a@h"), "h", 1).unwrap();
    fs::write(dir.path().join("dead@h.endpoint"), render("h", 7)).unwrap();
    fs::write(dir.path().join("no-name.endpoint"), render("h", 7)).unwrap();
    fs::write(dir.path().join("README"), "hello").unwrap();
    symlink(
        dir.path().join("a@h.endpoint"),
        dir.path().join("link@h.endpoint"),
    )
    .unwrap();
    assert_eq!(names(dir.path()), ["a@h", "b@h"]);
    assert_eq!(
        list(dir.path()).unwrap()[1],
        Endpoint {
            name: node("b@h"),
            host: "::1".into(),
            port: 2
        }
    );
}

#[test]
fn a_locked_file_with_other_content_is_malformed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a@h.endpoint");
    fs::write(&path, "{\"h\", 70000}.\n").unwrap();
    let owner = File::open(&path).unwrap();
    owner.try_lock().unwrap();
    assert!(matches!(
        lookup(dir.path(), &node("a@h")),
        Err(EndpointFileError::Malformed { .. })
    ));
    assert!(names(dir.path()).is_empty());
}

#[test]
fn a_new_directory_is_private() {
    let dir = tempfile::tempdir().unwrap();
    let deep = dir.path().join("x/y");
    let _published = publish(&deep, &node("a@h"), "h", 1).unwrap();
    assert_eq!(fs::metadata(&deep).unwrap().mode() & 0o777, 0o700);
}

/// Checks that publishing, lookup and listing fail with a message that names the setting to
/// change, and returns the error code.
fn refusal(dir: &Path) -> &'static str {
    let errors = [
        publish(dir, &node("a@h"), "h", 1).unwrap_err(),
        lookup(dir, &node("a@h")).unwrap_err(),
        list(dir).unwrap_err(),
    ];
    assert!(
        errors
            .iter()
            .all(|e| e.to_string().contains("discovery_dir")),
        "{errors:?}"
    );
    errors[0].code()
}

#[test]
fn a_directory_that_others_may_write_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    for mode in [0o770, 0o702, 0o1777] {
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
        assert_eq!(refusal(dir.path()), "insecure_directory");
    }
}

#[test]
fn a_linked_directory_is_refused_and_nothing_is_made_behind_it() {
    let dir = tempfile::tempdir().unwrap();
    let (real, link, dangling) = (
        dir.path().join("real"),
        dir.path().join("link"),
        dir.path().join("dangling"),
    );
    fs::create_dir(&real).unwrap();
    symlink(&real, &link).unwrap();
    symlink(dir.path().join("nowhere"), &dangling).unwrap();
    assert_eq!(refusal(&link), "linked_directory");
    assert_eq!(refusal(&dangling), "linked_directory");
    assert_eq!(fs::read_dir(&real).unwrap().count(), 0);
    assert!(!dir.path().join("nowhere").exists());
}

#[test]
fn a_directory_of_another_user_is_refused() {
    // Root can change the owner of a directory. Other users use one that root owns.
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
    let given = std::os::unix::fs::chown(dir.path(), Some(12_345), None).is_ok();
    let foreign = if given { dir.path() } else { Path::new("/") };
    assert_eq!(refusal(foreign), "foreign_directory");
}

#[test]
fn a_file_in_place_of_the_directory_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("f");
    fs::write(&file, b"").unwrap();
    assert_eq!(
        publish(&file, &node("a@h"), "h", 1).unwrap_err().code(),
        "not_a_directory"
    );
}

#[test]
fn an_invalid_host_is_not_published() {
    let dir = tempfile::tempdir().unwrap();
    for host in ["", "a\"b", "a b", "..", "h\n"] {
        assert_eq!(
            publish(dir.path(), &node("a@h"), host, 1)
                .unwrap_err()
                .code(),
            "bad_host"
        );
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn a_name_too_long_for_a_file_is_refused_and_found_nowhere() {
    let dir = tempfile::tempdir().unwrap();
    let long = node(&format!("a@{}", "h".repeat(253)));
    assert_eq!(
        publish(dir.path(), &long, "h", 1).unwrap_err().code(),
        "name_too_long"
    );
    assert!(matches!(
        lookup(dir.path(), &long),
        Err(EndpointFileError::NotFound)
    ));
    assert!(names(dir.path()).is_empty());
}

proptest! {
    #[test]
    fn any_content_is_parsed_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
        if let Some((host, port)) = parse(&bytes) {
            prop_assert_eq!(render(&host, port).into_bytes(), bytes);
        }
    }

    #[test]
    fn only_the_exact_format_is_parsed(text in "\\{\"[a-z.:]{0,3}\", ?[+0-9]{0,6}\\}\\.\n{0,2}") {
        if let Some((host, port)) = parse(text.as_bytes()) {
            prop_assert_eq!(render(&host, port), text);
        }
    }

    #[test]
    fn every_endpoint_is_read_back(host in "[0-9A-Za-z_:-][0-9A-Za-z._:-]{0,60}", port: u16) {
        prop_assert_eq!(parse(render(&host, port).as_bytes()), Some((host, port)));
    }
}
