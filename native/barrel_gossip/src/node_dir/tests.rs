use std::fs::File;
use std::os::unix::fs::symlink;

use barrel_node::Topic;
use barrel_quic::identity::PublicKey;
use barrel_quic::identity::keydir;
use redb::{Database, TableDefinition};
use tempfile::TempDir;

use super::intake::{AFTER_COMMIT, Move, UNTIL_COMMIT};
use super::*;

const FENCES: Topic = Topic(1);
const CARTS: Topic = Topic(2);

/// A `data_dir` and a `node_dir`.
struct Volume {
    _root: TempDir,
    data: PathBuf,
    dir: PathBuf,
}

impl Volume {
    fn new(node_dir: &str) -> Self {
        let root = TempDir::new().unwrap();
        let path = root.path().canonicalize().unwrap();
        Self {
            _root: root,
            data: path.join("data"),
            dir: path.join(node_dir),
        }
    }

    /// Adds the directory of a stopped node that has a key, and an entry in `map`.
    fn add(&self, name: &str, map: Topic) -> PathBuf {
        let dir = self.data.join(name);
        key(&dir);
        write_entry(&dir, map);
        dir
    }

    fn open(&self, name: &str, owns_key: bool) -> Result<Opened, NodeDirError> {
        open(Settings {
            dir: &self.dir,
            data_dir: &self.data,
            name: &NodeName::parse(name).unwrap(),
            owns_key,
            is_pinned: false,
        })
    }

    fn moved_from(&self, name: &str) -> Option<PathBuf> {
        self.open(name, false).unwrap().moved_from
    }
}

fn key(dir: &Path) -> PublicKey {
    keydir::load_or_generate(&dir.join(KEYS)).unwrap().public()
}

fn stores(dir: &Path) -> PathBuf {
    dir.join("maps/stores.redb")
}

fn content(dir: &Path) -> (PublicKey, Vec<u8>) {
    (key(dir), fs::read(stores(dir)).unwrap())
}

fn write_entry(dir: &Path, map: Topic) -> Database {
    fs::create_dir_all(dir.join(MAPS)).unwrap();
    let database = Database::create(stores(dir)).unwrap();
    let writing = database.begin_write().unwrap();
    let name = format!("map {:016x}", map.0);
    let definition = TableDefinition::<&[u8], &[u8]>::new(&name);
    let mut table = writing.open_table(definition).unwrap();
    table.insert(&[0, 1][..], &[7][..]).unwrap();
    drop(table);
    writing.commit().unwrap();
    database
}

/// Holds a lock as another process would.
fn hold(path: &Path) -> File {
    let file = File::open(path).unwrap();
    file.lock().unwrap();
    file
}

/// Runs the first steps of a move, as a node does that is then killed.
fn interrupt(source: &Path, dir: &Path, steps: usize) {
    fs::create_dir_all(dir).unwrap();
    let all = [UNTIL_COMMIT, AFTER_COMMIT].concat();
    Move::new(source, dir).run(&all[..steps]).unwrap();
}

#[test]
fn a_move_is_completed_after_a_kill_at_each_step_in_each_layout() {
    for layout in ["data", "data/node", "data/b@h", "other/node"] {
        for steps in 0..=UNTIL_COMMIT.len() + AFTER_COMMIT.len() {
            let volume = Volume::new(layout);
            let source = volume.add("a@h", CARTS);
            let before = content(&source);
            interrupt(&source, &volume.dir, steps);
            let opened = volume.open("b@h", false).unwrap();
            assert_eq!(opened.former_name.unwrap().as_str(), "a@h");
            assert!(content(&volume.dir) == before, "{layout} {steps}");
            assert_eq!(source.canonicalize().unwrap(), volume.dir);
            for path in [list(&volume.data).unwrap(), list(&volume.dir).unwrap()].concat() {
                let name = path.file_name().unwrap().to_string_lossy();
                assert!(
                    !name.starts_with('.'),
                    "{path:?} is left after {steps} steps"
                );
            }
        }
    }
}

#[test]
fn a_move_is_completed_after_a_kill_between_two_staged_directories() {
    let volume = Volume::new("node");
    let source = volume.add("a@h", CARTS);
    let before = content(&source);
    interrupt(&source, &volume.dir, UNTIL_COMMIT.len());
    fs::rename(volume.dir.join(".incoming/keys"), volume.dir.join(KEYS)).unwrap();
    assert_eq!(volume.moved_from("a@h"), Some(source));
    assert!(content(&volume.dir) == before);
}

#[test]
fn a_source_that_was_used_after_an_interrupted_move_is_moved_again() {
    let volume = Volume::new("node");
    let source = volume.add("a@h", CARTS);
    interrupt(&source, &volume.dir, 2);
    fs::write(source.join("maps/later"), "x").unwrap();
    assert_eq!(volume.moved_from("a@h"), Some(source));
    assert!(volume.dir.join("maps/later").exists());
}

#[test]
fn staged_files_are_used_if_their_source_is_gone() {
    let volume = Volume::new("node");
    let source = volume.add("a@h", CARTS);
    let before = content(&source);
    interrupt(&source, &volume.dir, 2);
    fs::remove_dir_all(&volume.data).unwrap();
    assert_eq!(volume.moved_from("a@h"), Some(source));
    assert!(content(&volume.dir) == before);
}

#[test]
fn several_directories_are_listed_unless_one_has_the_present_name() {
    let volume = Volume::new("node");
    let (a, b) = (volume.add("a@h", CARTS), volume.add("b@h", CARTS));
    let text = volume.open("c@h", false).unwrap_err().to_string();
    assert!(text.contains("a@h (written") && text.contains("b@h (written"));
    assert_eq!(volume.moved_from("a@h"), Some(a));
    assert_eq!(volume.moved_from("b@h"), None);
    assert!(!b.is_symlink());
}

#[test]
fn the_directory_of_a_running_node_is_never_taken() {
    let volume = Volume::new("node");
    let _keys = hold(&volume.add("a@h", CARTS).join(KEYS));
    let _stores = write_entry(&volume.data.join("b@h"), CARTS);
    for name in ["a@h", "b@h"] {
        assert_eq!(volume.open(name, false).unwrap_err().code(), "in_use");
    }
    let stopped = volume.add("c@h", CARTS);
    assert_eq!(volume.moved_from("d@h"), Some(stopped));
}

#[test]
fn leftovers_of_shells_and_of_the_boot_do_not_hide_the_data() {
    let volume = Volume::new("node");
    let source = volume.add("a@h", CARTS);
    volume.add("nonode@nohost", CARTS);
    key(&volume.data.join("remsh1@h"));
    key(&volume.data.join("b@h"));
    for empty in ["lost+found", KEYS] {
        fs::create_dir_all(volume.dir.join(empty)).unwrap();
    }
    assert_eq!(volume.moved_from("b@h"), Some(source));
}

#[test]
fn a_node_dir_that_replaces_data_dir_finds_the_directory_inside_it() {
    let mut volume = Volume::new("data");
    let source = volume.add("a@h", CARTS);
    volume.data.set_file_name("default");
    assert_eq!(volume.moved_from("b@h"), Some(source));
}

#[test]
fn the_node_dir_of_another_node_is_not_taken() {
    let mut volume = Volume::new("data/first@h");
    volume.add("a@h", CARTS);
    volume.moved_from("a@h").unwrap();
    volume.dir.set_file_name("second");
    assert_eq!(volume.open("a@h", false).unwrap_err().code(), "elsewhere");
    assert_eq!(volume.moved_from("b@h"), None);
}

#[test]
fn a_move_that_would_replace_a_file_or_contain_itself_changes_nothing() {
    for layout in ["node", "data/a@h/node"] {
        let volume = Volume::new(layout);
        let source = volume.add("a@h", CARTS);
        fs::create_dir(&volume.dir).unwrap();
        fs::write(source.join("notes"), "theirs").unwrap();
        fs::write(volume.dir.join("notes"), "ours").unwrap();
        assert_eq!(volume.open("a@h", false).unwrap_err().code(), "not_moved");
        assert!(stores(&source).exists() && !volume.dir.join(".incoming").exists());
        assert_eq!(fs::read(volume.dir.join("notes")).unwrap(), b"ours");
    }
}

#[test]
fn links_in_the_source_keep_their_targets() {
    let volume = Volume::new("other/node");
    let source = volume.add("a@h", CARTS);
    fs::write(volume.data.join("shared"), "x").unwrap();
    symlink("../shared", source.join("outer")).unwrap();
    symlink("keys/node.pub", source.join("inner")).unwrap();
    volume.moved_from("a@h").unwrap();
    fs::remove_file(source).unwrap();
    assert!(volume.dir.join("outer").exists() && volume.dir.join("inner").exists());
}

#[test]
fn each_name_has_its_own_key_unless_the_operator_supplies_one() {
    let volume = Volume::new("node");
    let first = key(&volume.add("a@h", CARTS));
    let start = |name, owns_key| {
        volume.open(name, owns_key).unwrap();
        key(&volume.dir)
    };
    let second = start("b@h", true);
    assert_ne!(second, first);
    assert_eq!(start("b@h", true), second);
    assert_eq!(start("a@h", true), first);
    assert_eq!(start("b@h", true), second);
    assert_eq!(start("a@h", false), second);
}

#[test]
fn an_interrupted_change_of_the_key_loses_no_key() {
    for next in ["a@h", "b@h"] {
        let volume = Volume::new("node");
        volume.open("a@h", true).unwrap();
        let first = key(&volume.dir);
        let kept = volume.dir.join("keys/former/a@h");
        fs::create_dir_all(&kept).unwrap();
        fs::rename(volume.dir.join("keys/node.key"), kept.join("node.key")).unwrap();
        volume.open(next, true).unwrap();
        assert_eq!(key(&volume.dir) == first, next == "a@h");
        volume.open("a@h", true).unwrap();
        assert_eq!(key(&volume.dir), first);
    }
}

#[test]
fn fences_are_no_entries_also_in_the_file_of_a_killed_node() {
    for map in [FENCES, CARTS] {
        let volume = Volume::new("node");
        let own = volume.add("own@h", map);
        volume.add("stopped@h", map);
        let (running, killed) = (volume.add("running@h", map), volume.add("killed@h", map));
        let _open = write_entry(&running, map);
        fs::copy(stores(&running), stores(&killed)).unwrap();
        let before = content(&killed);
        let found = find_unused(std::slice::from_ref(&volume.data), &own, FENCES);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found.iter().all(|one| one.has_entries == (map == CARTS)));
        assert!(content(&killed) == before);
    }
}

#[test]
fn a_directory_that_came_with_a_release_is_taken_in_only_under_its_own_name() {
    let tried = Volume::new("node");
    let original = tried.add("app@laptop", CARTS);
    record_origin(&original).unwrap();
    for (name, is_taken_in) in [("app@web1", false), ("app@laptop", true)] {
        let machine = Volume::new("node");
        let copy = machine.add("app@laptop", CARTS);
        fs::copy(original.join("node.origin"), copy.join("node.origin")).unwrap();
        assert_eq!(machine.moved_from(name), is_taken_in.then_some(copy));
    }
    assert_eq!(tried.moved_from("app@renamed"), Some(original));
}
