mod damage;

use std::cell::Cell;
use std::fs;
use std::io::{Read, Seek, SeekFrom, Write as _};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use barrel_node::Table;

use super::queue::MAX_QUEUED_BYTES;
use super::*;

type Outcome = (u64, Result<(), DiskError>);

const MAP: Topic = Topic(77);
const OTHER: Topic = Topic(78);
/// A generous deadline for slow machines.
const DEADLINE: Duration = Duration::from_secs(60);

fn put(map: Topic, key: &str, value: &str) -> Write {
    Write {
        table: Table::Map(map),
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Some(Bytes::copy_from_slice(value.as_bytes())),
    }
}

fn delete(map: Topic, key: &str) -> Write {
    Write {
        value: None,
        ..put(map, key, "")
    }
}

/// Starts the disk thread and loads both maps.
fn start(file: StoreFile) -> (Disk, Receiver<Outcome>) {
    let (disk, reports) = start_reporting(file);
    let (sender, outcomes) = channel();
    std::thread::spawn(move || {
        for report in reports {
            if let Report::Written(number, result) = report {
                let _ = sender.send((number, result));
            }
        }
    });
    (disk, outcomes)
}

fn start_reporting(file: StoreFile) -> (Disk, Receiver<Report>) {
    let (sender, reports) = channel();
    let report = Box::new(move |report| drop(sender.send(report)));
    let disk = Disk::start(file, report).unwrap();
    for map in [MAP, OTHER] {
        let _ = pages(&disk, map, ControlFlow::Continue(()));
    }
    (disk, reports)
}

fn open(dir: &Path) -> (Disk, Receiver<Outcome>) {
    start(StoreFile::open(dir).unwrap())
}

/// Waits for the result of all jobs up to this sequence number.
fn outcome(outcomes: &Receiver<Outcome>, number: u64) -> Result<(), DiskError> {
    loop {
        let (reached, result) = outcomes.recv_timeout(DEADLINE).expect("an outcome");
        if reached >= number {
            return result;
        }
    }
}

/// Drops the handle and waits until the disk thread has ended.
fn close((disk, outcomes): (Disk, Receiver<Outcome>)) {
    drop(disk);
    while outcomes.recv_timeout(DEADLINE).is_ok() {}
}

fn pages(disk: &Disk, map: Topic, flow: ControlFlow<()>) -> Result<Vec<Rows>, DiskError> {
    let (page_sender, pages) = channel();
    let sink = move |_, rows| {
        page_sender.send(rows).unwrap();
        flow
    };
    let (sender, loaded) = channel();
    disk.load(
        map,
        Box::new(sink),
        Box::new(move |result| drop(sender.send(result))),
    );
    loaded.recv_timeout(DEADLINE).unwrap()?;
    Ok(pages.try_iter().collect())
}

fn rows(disk: &Disk, map: Topic) -> Result<Vec<(String, String)>, DiskError> {
    let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    Ok(pages(disk, map, ControlFlow::Continue(()))?
        .into_iter()
        .flatten()
        .map(|(key, value)| (text(key), text(value)))
        .collect())
}

fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs
        .iter()
        .map(|(k, v)| ((*k).into(), (*v).into()))
        .collect()
}

/// Writes a file with 1000 rows and closes it.
fn fill(dir: &Path) {
    let (disk, outcomes) = open(dir);
    let batch = (0..1000).map(|n| put(MAP, &format!("key {n}"), &"value".repeat(20)));
    let number = disk.write(batch.collect());
    outcome(&outcomes, number).unwrap();
    close((disk, outcomes));
}

fn kept_aside(dir: &Path) -> Vec<std::path::PathBuf> {
    let paths = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let is_kept =
        |path: &std::path::PathBuf| path.to_string_lossy().contains("stores.redb.corrupt-");
    paths.filter(is_kept).collect()
}

#[test]
fn written_rows_are_read_back_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, outcomes) = open(dir.path());
    disk.write(vec![
        put(MAP, "a", "1"),
        put(OTHER, "a", "other"),
        put(MAP, "b", "2"),
    ]);
    let last = disk.write(vec![
        put(MAP, "a", "3"),
        delete(MAP, "b"),
        put(MAP, "c", "4"),
    ]);
    assert_eq!(outcome(&outcomes, last), Ok(()));
    assert_eq!(rows(&disk, MAP), Ok(pairs(&[("a", "3"), ("c", "4")])));
    close((disk, outcomes));
    let (disk, _outcomes) = open(dir.path());
    assert_eq!(rows(&disk, MAP), Ok(pairs(&[("a", "3"), ("c", "4")])));
    assert_eq!(rows(&disk, OTHER), Ok(pairs(&[("a", "other")])));
}

#[test]
fn a_load_sees_all_earlier_writes() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, _outcomes) = open(dir.path());
    for n in 0..100 {
        let value = n.to_string();
        disk.write(vec![put(MAP, "key", &value)]);
        assert_eq!(rows(&disk, MAP), Ok(pairs(&[("key", &value)])));
    }
}

#[test]
fn a_forgotten_map_starts_empty() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, outcomes) = open(dir.path());
    disk.write(vec![put(MAP, "a", "1"), put(OTHER, "a", "1")]);
    disk.forget(MAP);
    let last = disk.write(vec![put(MAP, "b", "2")]);
    assert_eq!(outcome(&outcomes, last), Ok(()));
    assert_eq!(rows(&disk, MAP), Ok(pairs(&[("b", "2")])));
    assert_eq!(rows(&disk, OTHER), Ok(pairs(&[("a", "1")])));
}

/// Copies the file after each transaction while another write may be in progress, to simulate a
/// killed process.
#[test]
fn a_crash_between_transactions_loses_nothing_that_was_acknowledged() {
    let (dir, crashed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (disk, outcomes) = open(dir.path());
    for n in 0..20 {
        let number = disk.write(vec![put(MAP, &format!("{n:02}"), "value")]);
        assert_eq!(outcome(&outcomes, number), Ok(()));
        // Not acknowledged, and possibly in progress while the file is copied.
        disk.write(vec![put(OTHER, &format!("{n:02}"), &"x".repeat(100_000))]);
        fs::copy(dir.path().join(FILE), crashed.path().join(FILE)).unwrap();
        let (after, reported) = open(crashed.path());
        let found = rows(&after, MAP).unwrap();
        let written: Vec<String> = (0..=n).map(|n| format!("{n:02}")).collect();
        let keys: Vec<String> = found.into_iter().map(|(key, _)| key).collect();
        // The copy is not atomic, so it may be corrupt and kept aside.
        assert!(
            keys == written || !kept_aside(crashed.path()).is_empty(),
            "{keys:?}"
        );
        close((after, reported));
    }
}

type Damage = fn(&mut fs::File, u64);

#[test]
fn a_damaged_file_is_kept_aside_and_the_start_goes_on() {
    let damages: [(&str, Damage); 5] = [
        ("empty", |file, _| file.set_len(0).unwrap()),
        ("half", |file, size| file.set_len(size / 2).unwrap()),
        ("short", |file, size| file.set_len(size - 1).unwrap()),
        ("header", |file, _| flip(file, 0, 64)),
        ("everywhere", |file, size| {
            (1..size / 512).for_each(|at| flip(file, at * 512, 4));
        }),
    ];
    for (name, damage) in damages {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path());
        let path = dir.path().join(FILE);
        let mut file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .open(&path)
            .unwrap();
        let size = file.metadata().unwrap().len();
        damage(&mut file, size);
        let damaged = fs::read(&path).unwrap();
        drop(file);
        let (disk, outcomes) = open(dir.path());
        let intact = rows(&disk, MAP).unwrap();
        assert!(
            intact.iter().all(|(_, value)| *value == "value".repeat(20)),
            "{name}"
        );
        let kept = kept_aside(dir.path());
        assert_eq!(kept.len(), 1, "{name}");
        assert!(
            fs::read(&kept[0]).unwrap() == damaged,
            "{name}: not as it was"
        );
        let number = disk.write(vec![put(MAP, "a", "1")]);
        assert_eq!(outcome(&outcomes, number), Ok(()), "{name}");
    }
}

fn flip(file: &mut fs::File, at: u64, count: usize) {
    let mut bytes = vec![0; count];
    file.seek(SeekFrom::Start(at)).unwrap();
    file.read_exact(&mut bytes).unwrap();
    bytes.iter_mut().for_each(|byte| *byte ^= 0xff);
    file.seek(SeekFrom::Start(at)).unwrap();
    file.write_all(&bytes).unwrap();
}

#[test]
fn invalid_rows_are_copied_aside_and_only_that_map_is_reset() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, outcomes) = open(dir.path());
    disk.write(vec![put(MAP, "a", "1"), put(OTHER, "a", "1")]);
    disk.set_aside(MAP);
    assert_eq!(rows(&disk, MAP), Ok(vec![]));
    assert_eq!(rows(&disk, OTHER), Ok(pairs(&[("a", "1")])));
    let kept = kept_aside(dir.path());
    assert_eq!(kept.len(), 1);
    close((disk, outcomes));
    // The copy is a complete file.
    fs::copy(&kept[0], dir.path().join(FILE)).unwrap();
    let (disk, _outcomes) = open(dir.path());
    assert_eq!(rows(&disk, MAP), Ok(pairs(&[("a", "1")])));
}

#[test]
fn a_second_node_on_the_same_file_gets_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let _first = open(dir.path());
    let second = StoreFile::open(dir.path());
    assert_eq!(second.err(), Some(DiskError::InUse(dir.path().join(FILE))));
    assert!(kept_aside(dir.path()).is_empty());
}

#[test]
fn a_directory_that_cannot_be_made_is_an_error_of_the_system() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "in the way").unwrap();
    assert!(matches!(StoreFile::open(&file), Err(DiskError::Io { .. })));
}

/// Checks that all rows survive when `change` is applied to the directory of the open file.
fn survives(change: fn(&Path)) {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data/maps");
    let (disk, reports) = start_reporting(StoreFile::open(&data).unwrap());
    let wait = |number: u64| loop {
        match reports.recv_timeout(DEADLINE).unwrap() {
            Report::Written(reached, result) if reached >= number => return result,
            Report::Unknown => panic!("the file has all"),
            _ => {}
        }
    };
    let number = disk.write(vec![put(MAP, "before", "1"), put(OTHER, "before", "1")]);
    assert_eq!(wait(number), Ok(()));
    change(&data);
    let number = disk.write(vec![put(MAP, "after", "2")]);
    assert_eq!(wait(number), Ok(()));
    // Copy the file as a killed node would leave it.
    let copy = tempfile::tempdir().unwrap();
    fs::copy(data.join(FILE), copy.path().join(FILE)).unwrap();
    let (found, _outcomes) = open(copy.path());
    assert_eq!(
        rows(&found, MAP),
        Ok(pairs(&[("after", "2"), ("before", "1")]))
    );
    assert_eq!(rows(&found, OTHER), Ok(pairs(&[("before", "1")])));
}

#[test]
fn a_file_that_is_removed_is_written_again_with_all_it_had() {
    survives(|data| fs::remove_file(data.join(FILE)).unwrap());
}

#[test]
fn a_directory_that_is_removed_or_moved_is_made_again() {
    survives(|data| fs::remove_dir_all(data.parent().unwrap()).unwrap());
    survives(|data| fs::rename(data, data.with_extension("old")).unwrap());
}

/// The periodic check restores the file.
#[test]
fn a_file_that_is_removed_is_written_again_also_where_nothing_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, outcomes) = open(dir.path());
    let number = disk.write(vec![put(MAP, "a", "1")]);
    assert_eq!(outcome(&outcomes, number), Ok(()));
    let path = dir.path().join(FILE);
    fs::remove_file(&path).unwrap();
    let since = std::time::Instant::now();
    while !path.exists() {
        assert!(since.elapsed() < DEADLINE);
        std::thread::sleep(Duration::from_millis(10));
    }
    close((disk, outcomes));
    let (disk, _outcomes) = open(dir.path());
    assert_eq!(rows(&disk, MAP), Ok(pairs(&[("a", "1")])));
}

/// The node must be asked to merge its maps with the new content.
#[test]
fn a_file_that_is_replaced_or_overwritten_is_reported_and_not_damaged() {
    let replace: fn(&Path, &Path) = |backup, path| {
        let new = path.with_extension("new");
        fs::copy(backup, &new).unwrap();
        fs::rename(new, path).unwrap();
    };
    let overwrite: fn(&Path, &Path) = |backup, path| {
        fs::copy(backup, path).unwrap();
    };
    let empty: fn(&Path, &Path) = |_, path| drop(fs::File::create(path).unwrap());
    for (restore, left) in [(replace, true), (overwrite, true), (empty, false)] {
        let (dir, backups) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let backup = backups.path().join(FILE);
        fill(dir.path());
        fs::rename(dir.path().join(FILE), &backup).unwrap();
        let (disk, reports) = start_reporting(StoreFile::open(dir.path()).unwrap());
        disk.write(vec![put(MAP, "a", "1")]);
        rows(&disk, MAP).unwrap();
        restore(&backup, &dir.path().join(FILE));
        // This write is dropped, because the file's content is unknown.
        let number = disk.write(vec![put(MAP, "b", "2")]);
        let mut reported = Vec::new();
        while !reported.contains(&Report::Written(number, Ok(()))) {
            reported.push(reports.recv_timeout(DEADLINE).unwrap());
        }
        assert!(reported.contains(&Report::Unknown), "{reported:?}");
        let found = rows(&disk, MAP).unwrap().len();
        let aside = kept_aside(dir.path());
        assert_eq!(found, if left { 1000 } else { 0 }, "{reported:?} {aside:?}");
        // The map has been read again, so writes are accepted.
        let number = disk.write(vec![put(MAP, "c", "3")]);
        while reports.recv_timeout(DEADLINE).unwrap() != Report::Written(number, Ok(())) {}
        assert_eq!(rows(&disk, MAP).unwrap().len(), if left { 1001 } else { 1 });
    }
}

#[test]
fn a_file_of_another_format_is_left_as_it_is_and_used_when_it_can_be() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path());
    let path = dir.path().join(FILE);
    let ours = fs::read(&path).unwrap();
    let mut foreign = ours.clone();
    (foreign[64], foreign[192]) = (4, 4);
    fs::write(&path, &foreign).unwrap();
    let error = DiskError::Format(path.clone(), 4);
    assert_eq!(StoreFile::open(dir.path()).err(), Some(error.clone()));
    let file = StoreFile::open_now_or_later(dir.path()).unwrap();
    let (disk, reports) = start_reporting(file);
    assert_eq!(disk.state(), Err(error.clone()));
    assert_eq!(rows(&disk, MAP), Err(error.clone()));
    let number = disk.write(vec![put(MAP, "a", "1")]);
    while reports.recv_timeout(DEADLINE).unwrap() != Report::Written(number, Err(error.clone())) {}
    assert!(fs::read(&path).unwrap() == foreign && kept_aside(dir.path()).is_empty());
    fs::write(&path, &ours).unwrap();
    let mut reported = Vec::new();
    while !reported.contains(&Report::State(Ok(()))) {
        reported.push(reports.recv_timeout(DEADLINE).unwrap());
    }
    assert!(reported.contains(&Report::Unknown), "{reported:?}");
    assert_eq!(rows(&disk, MAP).unwrap().len(), 1000);
}

#[test]
fn each_refusal_names_its_remedy() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let error = StoreFile::open(dir.path()).err().unwrap();
    assert!(error.to_string().contains("0777") && error.remedy().contains("chmod o-w"));
    let file = StoreFile::open_now_or_later(dir.path()).unwrap();
    let (disk, reports) = start_reporting(file);
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o775)).unwrap();
    while reports.recv_timeout(DEADLINE).unwrap() != Report::State(Ok(())) {}
    assert_eq!(rows(&disk, MAP), Ok(vec![]));
    let remedy = |errno: nix::errno::Errno| {
        let error = std::io::Error::from_raw_os_error(errno as i32);
        let error = DiskError::from_redb(Path::new("x"), &redb::Error::Io(error));
        assert!(matches!(error, DiskError::Io { .. }), "{error}");
        error.remedy()
    };
    use nix::errno::Errno;
    assert!(remedy(Errno::ENOLCK).contains("nolock"));
    assert!(remedy(Errno::EOPNOTSUPP).contains("nolock"));
    assert!(remedy(Errno::EROFS).contains("writable"));
    assert!(remedy(Errno::EACCES).contains("access"));
    assert!(remedy(Errno::ENOSPC).contains("room"));
    let none = DiskError::from_redb(Path::new("x"), &redb::Error::Unsupported);
    assert!(none.remedy().contains("nolock"));
}

#[test]
fn a_denial_at_the_start_is_intended_unless_an_existing_file_has_a_wrong_mode() {
    use nix::errno::Errno;
    let dir = tempfile::tempdir().unwrap();
    let (existing, missing) = (dir.path(), dir.path().join("missing"));
    for (errno, file, is_intended) in [
        (Errno::EROFS, existing, true),
        (Errno::EROFS, &missing, true),
        (Errno::EACCES, &missing, true),
        (Errno::EACCES, existing, false),
        (Errno::ENOSPC, &missing, false),
    ] {
        let error = DiskError::io(file, &std::io::Error::from_raw_os_error(errno as i32));
        assert!(!error.is_denied());
        let error = error.before_first_open(file);
        assert_eq!(error.is_denied(), is_intended, "{error}");
        assert_eq!(error.remedy().contains("data_dir"), errno != Errno::ENOSPC);
    }
}

thread_local! {
    /// The number of this thread's calls on a store file that succeed before one fails, and its error.
    static FAULT: Cell<Option<(usize, i32)>> = const { Cell::new(None) };
}

pub(super) fn fail_if_due() -> std::io::Result<()> {
    match FAULT.take() {
        Some((0, errno)) => return Err(std::io::Error::from_raw_os_error(errno)),
        fault => FAULT.set(fault.map(|(calls, errno)| (calls - 1, errno))),
    }
    Ok(())
}

/// Fails each call of `act` on a file with these bytes in turn, until `act` makes no more calls.
fn fail_each_call(
    bytes: &[u8],
    act: impl Fn(&Path) -> Result<(), DiskError>,
    check: impl Fn(&Path),
) {
    use nix::errno::Errno;
    for calls in 0.. {
        for errno in [Errno::EINVAL, Errno::EIO] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join(FILE), bytes).unwrap();
            FAULT.set(Some((calls, errno as i32)));
            let result = act(dir.path());
            if FAULT.take().is_some() {
                return assert!(calls > 0, "no call has failed");
            }
            let is_system_error = matches!(result, Ok(()) | Err(DiskError::Io { .. }));
            assert!(is_system_error, "{errno} after {calls} calls: {result:?}");
            assert!(kept_aside(dir.path()).is_empty(), "{errno}, {calls} calls");
            check(dir.path());
        }
    }
}

fn commit(file: &mut StoreFile, key: &str) -> Result<(), DiskError> {
    let mut backlog = Backlog::default();
    backlog.add([put(MAP, key, "value")]);
    file.commit(&mut backlog)
}

#[test]
fn an_error_of_the_system_at_any_call_is_not_corruption_and_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FILE);
    let mut file = StoreFile::open(dir.path()).unwrap();
    commit(&mut file, "first").unwrap();
    commit(&mut file, "last").unwrap();
    let killed = fs::read(&path).unwrap();
    drop(file);
    let closed = fs::read(&path).unwrap();
    let act = |dir: &Path| {
        let mut file = StoreFile::open(dir)?;
        assert_eq!(file.rows(Table::Map(MAP))?.len(), 2);
        commit(&mut file, "new")
    };
    let check = |dir: &Path| {
        let rows = StoreFile::open(dir).unwrap().rows(Table::Map(MAP)).unwrap();
        let keys: Vec<_> = rows.iter().map(|(key, _)| key).take(2).collect();
        assert_eq!(keys, ["first", "last"]);
    };
    for bytes in [&killed, &closed] {
        fail_each_call(bytes, act, check);
    }
}

#[test]
fn an_error_of_the_system_does_not_make_another_format_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    drop(StoreFile::open(dir.path()).unwrap());
    let mut foreign = fs::read(dir.path().join(FILE)).unwrap();
    (foreign[64], foreign[192]) = (4, 4);
    let check = |dir: &Path| assert!(fs::read(dir.join(FILE)).unwrap() == foreign);
    fail_each_call(&foreign, |dir| StoreFile::open(dir).map(drop), check);
}

#[test]
fn no_error_number_of_the_system_means_corruption() {
    for errno in 1..200 {
        let error = redb::Error::Io(std::io::Error::from_raw_os_error(errno));
        let error = DiskError::from_redb(Path::new("x"), &error);
        assert!(matches!(error, DiskError::Io { .. }), "{error}");
    }
}

#[test]
fn many_batches_that_wait_are_one_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, outcomes) = open(dir.path());
    let numbers: Vec<u64> = (0..5000)
        .map(|n| disk.write(vec![put(MAP, &n.to_string(), "v")]))
        .collect();

    let mut transactions = 0;
    loop {
        transactions += 1;
        let (number, result) = outcomes.recv_timeout(DEADLINE).unwrap();
        assert_eq!(result, Ok(()));
        if Some(&number) == numbers.last() {
            break;
        }
    }
    assert!(transactions < 2500, "{transactions} for 5000 writers");
}

#[test]
fn the_queue_is_full_above_its_byte_limit() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, outcomes) = open(dir.path());
    let (entered, inside) = channel();
    let (release, released) = channel::<()>();
    let block = move |_| {
        entered.send(()).unwrap();
        // Block until the test releases the thread.
        let _ = released.recv();
    };
    disk.load(
        MAP,
        Box::new(|_, _| ControlFlow::Break(())),
        Box::new(block),
    );
    inside.recv_timeout(DEADLINE).unwrap();
    let value = "x".repeat(MAX_QUEUED_BYTES / 4);
    for n in 0..4 {
        assert!(!disk.is_full(), "{n}");
        disk.write(vec![put(MAP, &n.to_string(), &value)]);
    }
    assert!(disk.is_full());
    release.send(()).unwrap();
    assert_eq!(outcome(&outcomes, 5), Ok(()));
    assert!(!disk.is_full());
}

#[test]
fn a_backlog_keeps_one_value_per_row_and_none_of_a_forgotten_map() {
    let mut backlog = Backlog::default();
    backlog.add(vec![put(MAP, "a", "1"), put(OTHER, "a", "1")]);
    backlog.add(vec![put(MAP, "a", "2"), delete(MAP, "b")]);
    assert_eq!(backlog.rows.len(), 3);
    backlog.forget(MAP);
    assert_eq!(backlog.rows.len(), 1);
    assert_eq!(backlog.forgotten, [MAP]);
}

/// A 2 MiB file system that is unmounted on drop.
struct SmallVolume(tempfile::TempDir);

impl SmallVolume {
    fn mount() -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let mut mount = Command::new("mount");
        mount
            .args(["-t", "tmpfs", "-o", "size=2m,mode=700", "tmpfs"])
            .arg(dir.path());
        mount
            .status()
            .is_ok_and(|status| status.success())
            .then(|| Self(dir))
    }
}

impl Drop for SmallVolume {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

#[test]
#[allow(clippy::print_stderr)]
fn a_full_disk_is_reported_and_nothing_is_lost_when_there_is_room() {
    let Some(small) = SmallVolume::mount() else {
        eprintln!("skipped (needs root)");
        return;
    };
    let dir = small.0.path();
    let ballast = dir.join("ballast");
    let (disk, outcomes) = open(dir);
    let number = disk.write(vec![put(MAP, "before", "1")]);
    assert_eq!(outcome(&outcomes, number), Ok(()));
    let mut file = fs::File::create(&ballast).unwrap();
    while file.write_all(&[1; 4096]).is_ok() {}
    drop(file);
    let big = "x".repeat(400_000);
    let number = disk.write(vec![put(MAP, "during", &big)]);
    assert!(matches!(
        outcome(&outcomes, number),
        Err(DiskError::Io { .. })
    ));
    assert!(
        matches!(rows(&disk, MAP), Err(DiskError::Io { .. })),
        "not all there is"
    );
    fs::remove_file(&ballast).unwrap();
    // The periodic retry succeeds.
    assert_eq!(outcome(&outcomes, number), Ok(()));
    let both = pairs(&[("before", "1"), ("during", &big)]);
    assert_eq!(rows(&disk, MAP), Ok(both.clone()));
    close((disk, outcomes));
    let (disk, _outcomes) = open(dir);
    assert_eq!(rows(&disk, MAP), Ok(both));
    assert!(kept_aside(dir).is_empty());
}

#[test]
fn the_ages_of_a_map_are_read_with_it_but_are_not_in_the_table_that_older_versions_read() {
    use redb::{ReadableDatabase, ReadableTableMetadata, TableDefinition};

    let dir = tempfile::tempdir().unwrap();
    let mut backlog = Backlog::default();
    for key in [3, 4, 5] {
        let row = (Table::Map(MAP), Bytes::from(vec![key]));
        backlog.rows.insert(row, Some(Bytes::from_static(b"value")));
    }
    let mut file = StoreFile::open(dir.path()).unwrap();
    file.commit(&mut backlog).unwrap();
    assert_eq!(file.rows(Table::Map(MAP)).unwrap().len(), 3);
    drop(file);

    let database = redb::Database::open(dir.path().join(FILE)).unwrap();
    let table = TableDefinition::<&[u8], &[u8]>::new("map 000000000000004d");
    let table = database.begin_read().unwrap().open_table(table).unwrap();
    assert_eq!(table.len().unwrap(), 1);
}

#[test]
fn a_map_is_read_in_pages_with_its_entries_last() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, _outcomes) = open(dir.path());
    let mut keys = vec!["\x01 log".to_owned(), "\x05".to_owned()];
    keys.extend((1000..2000).map(|n| format!("\0 {n}")));
    disk.write(
        keys.iter()
            .map(|key| put(MAP, key, &"x".repeat(1000)))
            .collect(),
    );
    let all = pages(&disk, MAP, ControlFlow::Continue(())).unwrap();
    assert!(all.iter().all(|page| page.len() < 200));
    assert!(all.iter().flatten().map(|(key, _)| key).eq(&keys));
    assert_eq!(pages(&disk, MAP, ControlFlow::Break(())).unwrap(), all[..1]);
}

#[test]
fn a_file_that_is_mostly_free_shrinks_when_it_is_opened() {
    let dir = tempfile::tempdir().unwrap();
    let size = || fs::metadata(dir.path().join(FILE)).unwrap().len();
    let (disk, outcomes) = open(dir.path());
    let keys = || (0..4000).map(|n| format!("\0{n}"));
    let value = "x".repeat(1500);
    let mut batch: Vec<_> = keys().map(|key| put(MAP, &key, &value)).collect();
    batch.extend(keys().take(100).map(|key| put(OTHER, &key, &value)));
    outcome(&outcomes, disk.write(batch)).unwrap();
    disk.write(keys().map(|key| delete(MAP, &key)).collect());
    close((disk, outcomes));
    let before = size();
    let (disk, outcomes) = open(dir.path());
    assert!(size() < before / 4, "{} of {before}", size());
    outcome(&outcomes, disk.write(vec![put(OTHER, "new", "value")])).unwrap();
    assert_eq!(rows(&disk, OTHER).unwrap().len(), 101);
}
