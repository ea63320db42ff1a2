//! Damaged rows, and rows that a version without checksums has written.

use std::collections::{BTreeMap, BTreeSet};

use barrel_node::damaged_row;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use redb::{ReadableDatabase, ReadableTableMetadata};

use super::super::checksums::row_crc;
use super::super::scan::attempt;
use super::super::tables::{self, Change, Part, definition};
use super::*;

type Model = BTreeMap<Bytes, Bytes>;

const ENTRIES: u64 = 600;
const LOG: &[u8] = &[7; 24];

fn entry_key(seq: u64) -> Bytes {
    [&[0], LOG, &seq.to_be_bytes()].concat().into()
}

fn account(seq: u64) -> String {
    format!("account {seq:04}")
}

/// The layout is that of `barrel_node`'s `wire/persisted.rs`.
fn entry(seq: u64, is_parked: bool) -> (Bytes, Bytes) {
    let key = account(seq);
    let flags = [u8::from(is_parked), 0, 0, key.len() as u8];
    let value = format!("balance {seq:04} {}", ".".repeat(60));
    let parts: [&[u8]; 5] = [
        &[1],
        &seq.to_be_bytes(),
        &flags,
        key.as_bytes(),
        value.as_bytes(),
    ];
    (entry_key(seq), parts.concat().into())
}

fn log(content: &'static str) -> (Bytes, Bytes) {
    ([&[1], LOG].concat().into(), content.into())
}

fn to_writes(rows: impl IntoIterator<Item = (Bytes, Bytes)>) -> impl Iterator<Item = Write> {
    rows.into_iter().map(|(key, value)| Write {
        table: Table::Map(MAP),
        key,
        value: Some(value),
    })
}

/// Returns the rows, and the bytes of the file after a kill and after an orderly stop.
fn make_file() -> (Model, [Vec<u8>; 2]) {
    let dir = tempfile::tempdir().unwrap();
    let mut model: Model = (1..=ENTRIES).map(|seq| entry(seq, seq == 1)).collect();
    model.extend([log("the first log")]);
    let mut file = StoreFile::open(dir.path()).unwrap();
    let mut backlog = Backlog::default();
    backlog.add(to_writes(model.clone()).chain([incarnation_row(1)]));
    file.commit(&mut backlog).unwrap();
    // redb takes damage in the last transaction of a killed node for a write that was interrupted.
    backlog.add([put(OTHER, "last", "transaction")]);
    file.commit(&mut backlog).unwrap();
    let killed = fs::read(dir.path().join(FILE)).unwrap();
    drop(file);
    (model, [killed, fs::read(dir.path().join(FILE)).unwrap()])
}

fn place(bytes: &[u8]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(FILE), bytes).unwrap();
    dir
}

/// Loads the map as a starting node does. It tries again after an error.
fn load(dir: &Path) -> Model {
    let mut file = StoreFile::open(dir).unwrap();
    let rows = file.rows(Table::Map(MAP)).or_else(|_| {
        file.prepare(&Default::default())?;
        file.rows(Table::Map(MAP))
    });
    rows.unwrap().into_iter().collect()
}

/// Writes every tenth entry again, so that redb gives all pages new checksums.
fn write_neighbours(dir: &Path, model: &Model) {
    let rows = model.iter().skip(5).step_by(10);
    let changes: Vec<Change> = rows.map(|(key, value)| (key, Some(value))).collect();
    attempt(|| {
        let database = redb::Database::open(dir.join(FILE))?;
        let writing = tables::begin_write(&database)?;
        tables::write(&writing, Table::Map(MAP), &changes)?;
        Ok(writing.commit()?)
    });
}

/// Flips a bit in each place where the file has these bytes.
fn flip_in(bytes: &mut [u8], pattern: &[u8], offset: usize) {
    let places = bytes.windows(pattern.len()).enumerate();
    let places: Vec<_> = places
        .filter(|(_, found)| *found == pattern)
        .map(|(at, _)| at)
        .collect();
    assert!(!places.is_empty());
    for at in places {
        bytes[at + offset] ^= 4;
    }
}

fn lose(model: &mut Model, seq: u64) {
    model.remove(&entry_key(seq));
    model.extend(damaged_row(entry_key(seq), Some(account(seq).as_bytes())));
}

#[test]
fn a_flipped_bit_costs_only_its_entry_whose_key_stays_known() {
    let (mut expected, files) = make_file();
    let model = expected.clone();
    for seq in [100, 200, 300] {
        lose(&mut expected, seq);
    }
    for (mut bytes, has_later_writes) in
        [(0, false), (1, false), (1, true)].map(|(at, later)| (files[at].clone(), later))
    {
        flip_in(&mut bytes, b"balance 0100", 9);
        flip_in(&mut bytes, account(200).as_bytes(), 9);
        flip_in(&mut bytes, &entry(300, false).1, 12);
        flip_in(&mut bytes, b"the first log", 2);
        let dir = place(&bytes);
        if has_later_writes {
            write_neighbours(dir.path(), &model);
        }
        assert!(
            load(dir.path()) == expected,
            "later writes: {has_later_writes}"
        );
        assert!(load(dir.path()) == expected);
        assert_eq!(kept_aside(dir.path()).len(), 1);
    }
}

/// Zeroes each page that has these bytes.
fn zero_pages_with(bytes: &mut [u8], pattern: &[u8]) {
    for page in bytes.chunks_mut(4096) {
        if contains(page, pattern) {
            page.fill(0);
        }
    }
}

fn contains(bytes: &[u8], pattern: &[u8]) -> bool {
    bytes.windows(pattern.len()).any(|found| found == pattern)
}

#[test]
fn zeroed_pages_cost_only_their_own_entries() {
    let (model, files) = make_file();
    for hit in [&[100, 500][..], &[1, 300, ENTRIES], &[50, 150, 250, 350]] {
        for mut bytes in files.clone() {
            for seq in hit {
                zero_pages_with(&mut bytes, account(*seq).as_bytes());
            }
            let left: BTreeSet<&[u8]> = (bytes.windows(account(1).len()))
                .filter(|found| found.starts_with(b"account"))
                .collect();
            let mut expected = model.clone();
            for seq in (1..=ENTRIES).filter(|seq| !left.contains(account(*seq).as_bytes())) {
                expected.remove(&entry_key(seq));
                expected.extend(damaged_row(entry_key(seq), None));
            }
            let dir = place(&bytes);
            assert!(load(dir.path()) == expected, "{hit:?}");
            assert!(load(dir.path()) == expected, "{hit:?}");
        }
    }
}

#[test]
fn the_checksums_between_two_zeroed_chunks_still_verify_their_entries() {
    let dir = tempfile::tempdir().unwrap();
    let mut file = StoreFile::open(dir.path()).unwrap();
    let mut backlog = Backlog::default();
    let entries = (1..=3000).map(|seq| entry(seq, false));
    backlog.add(to_writes(entries.chain([log("a log")])));
    file.commit(&mut backlog).unwrap();
    drop(file);
    let mut bytes = fs::read(dir.path().join(FILE)).unwrap();
    for (key, value) in [entry(300, false), entry(2600, false)] {
        zero_pages_with(&mut bytes, &row_crc(&key, &value).to_be_bytes());
    }
    let dir = place(&bytes);
    let found = load(dir.path());
    for (key, value) in (1..=3000).step_by(100).map(|seq| entry(seq, false)) {
        let has_checksum = contains(&bytes, &row_crc(&key, &value).to_be_bytes());
        assert_eq!(found.get(&key), has_checksum.then_some(&value), "{key:?}");
    }
}

/// The positions of the pages that are not empty.
fn used_pages(bytes: &[u8]) -> Vec<usize> {
    let pages = bytes.chunks(4096).enumerate();
    let used = pages.filter(|(_, page)| page.iter().any(|byte| *byte != 0));
    used.map(|(index, _)| index * 4096).collect()
}

fn damage_at_random(bytes: &mut [u8], rng: &mut ChaCha8Rng) {
    let pages = used_pages(bytes);
    for _ in 0..rng.random_range(1..=3) {
        let page = pages[rng.random_range(0..pages.len())];
        let page = &mut bytes[page..page + 4096];
        let at = rng.random_range(0..page.len() - 64);
        match rng.random_range(0..10) {
            0 => page.fill(0),
            1 => rng.fill(&mut page[at..at + 64]),
            _ => page[at] ^= 1 << rng.random_range(0..8),
        }
    }
}

/// Each entry is right or is reported, with its own key or none. Or the map has lost its log, and
/// cannot be opened.
fn check_outcome(found: &Model, model: &Model, dir: &Path) -> Result<(), String> {
    for (key, value) in found {
        if !barrel_node::is_damaged_key(key) && model.get(key) != Some(value) {
            return Err(format!("a wrong row: {key:?} {value:?}"));
        }
    }
    if found != model && kept_aside(dir).is_empty() {
        return Err("rows are missing, and no file is kept aside".into());
    }
    if !found.contains_key(&log("").0) {
        return Ok(());
    }
    for seq in (1..=ENTRIES).filter(|seq| !found.contains_key(&entry_key(*seq))) {
        let is_found = |key| {
            damaged_row(entry_key(seq), key)
                .is_some_and(|(row, value)| found.get(&row) == Some(&value))
        };
        if !is_found(None) && !is_found(Some(account(seq).as_bytes())) {
            return Err(format!("entry {seq} is missing in silence"));
        }
    }
    Ok(())
}

#[test]
#[allow(clippy::print_stderr)]
fn random_damage_never_gives_a_wrong_row_and_hides_no_loss() {
    let (model, files) = make_file();
    let runs = std::env::var("DAMAGE_RUNS").map_or(150, |runs| runs.parse().unwrap());
    let (mut whole, mut partial, mut lost) = (0, 0, 0);
    for seed in 0..runs {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut bytes = files[usize::from(seed % 3 > 0)].clone();
        damage_at_random(&mut bytes, &mut rng);
        let dir = place(&bytes);
        if seed % 3 == 2 {
            write_neighbours(dir.path(), &model);
        }
        let found = load(dir.path());
        assert_eq!(
            check_outcome(&found, &model, dir.path()),
            Ok(()),
            "seed {seed}"
        );
        match (found == model, found.contains_key(&log("").0)) {
            (true, _) => whole += 1,
            (false, true) => partial += 1,
            (false, false) => lost += 1,
        }
    }
    eprintln!("{whole} maps whole, {partial} without some entries, {lost} lost");
    assert!(partial > lost);
}

/// Changes the file as 0.5.0 does: it writes its incarnation, and knows no checksums.
fn run_older_version(dir: &Path, change: impl FnOnce(&redb::WriteTransaction, &str)) {
    let database = redb::Database::create(dir.join(FILE)).unwrap();
    let writing = database.begin_write().unwrap();
    let mut node = writing.open_table(definition("node")).unwrap();
    node.insert(&b"incarnation"[..], &2u64.to_be_bytes()[..])
        .unwrap();
    drop(node);
    change(&writing, &Part::Main.name(Table::Map(MAP)));
    writing.commit().unwrap();
}

fn insert_all(writing: &redb::WriteTransaction, name: &str, rows: &Model) {
    let mut table = writing.open_table(definition(name)).unwrap();
    for (key, value) in rows {
        table.insert(&key[..], &value[..]).unwrap();
    }
}

#[test]
fn the_rows_of_an_older_version_open_whole_and_then_have_checksums() {
    let (mut model, _) = make_file();
    let dir = tempfile::tempdir().unwrap();
    run_older_version(dir.path(), |writing, map| insert_all(writing, map, &model));
    assert!(load(dir.path()) == model);
    assert!(kept_aside(dir.path()).is_empty());
    let mut bytes = fs::read(dir.path().join(FILE)).unwrap();
    flip_in(&mut bytes, b"balance 0100", 9);
    let dir = place(&bytes);
    write_neighbours(dir.path(), &model);
    lose(&mut model, 100);
    assert!(load(dir.path()) == model);
}

#[test]
fn the_changes_of_a_rollback_open_whole() {
    let (mut model, [_, closed]) = make_file();
    let dir = place(&closed);
    let written = Model::from([
        entry(1, false),
        entry(ENTRIES + 1, false),
        log("a later log"),
    ]);
    run_older_version(dir.path(), |writing, map| {
        insert_all(writing, map, &written);
        let mut table = writing.open_table(definition(map)).unwrap();
        table.remove(&entry_key(2)[..]).unwrap();
        writing
            .delete_table(definition(&Part::Main.name(Table::Map(OTHER))))
            .unwrap();
    });
    model.extend(written);
    model.remove(&entry_key(2));
    assert!(load(dir.path()) == model);
    let mut file = StoreFile::open(dir.path()).unwrap();
    assert_eq!(file.rows(Table::Map(OTHER)), Ok(Vec::new()));
    assert!(kept_aside(dir.path()).is_empty());
}

#[test]
fn an_entry_that_is_damaged_during_a_rollback_is_found_afterwards() {
    let (mut model, [_, mut closed]) = make_file();
    flip_in(&mut closed, b"balance 0100", 9);
    let dir = place(&closed);
    let neighbours = Model::from([entry(99, false), entry(101, false)]);
    run_older_version(dir.path(), |writing, map| {
        insert_all(writing, map, &neighbours)
    });
    lose(&mut model, 100);
    assert!(load(dir.path()) == model);
}

#[test]
fn the_removal_of_the_file_that_was_kept_aside_is_reported() {
    let (_, [_, mut closed]) = make_file();
    flip_in(&mut closed, b"balance 0100", 9);
    let dir = place(&closed);
    let (disk, reports) = start_reporting(StoreFile::open(dir.path()).unwrap());
    let number = disk.write(vec![put(OTHER, "a", "1")]);
    let written = Report::Written(number, Ok(()));
    let mut before = reports.iter().take_while(|report| *report != written);
    assert!(!before.any(|report| report == Report::NothingAside));
    fs::remove_file(&kept_aside(dir.path())[0]).unwrap();
    assert_eq!(reports.recv_timeout(DEADLINE), Ok(Report::NothingAside));
}

#[test]
fn the_checksums_follow_their_rows_through_many_rewrites_of_the_journal() {
    let dir = tempfile::tempdir().unwrap();
    let mut file = StoreFile::open(dir.path()).unwrap();
    let mut model = Model::new();
    let mut backlog = Backlog::default();
    for round in 0..200 {
        let added = (0..100).map(|index| entry(100 * round + index, false));
        let added: Model = added
            .chain([(log("").0, round.to_string().into())])
            .collect();
        let replaced = model.extract_if(..log("").0, |key, _| key[32] % 16 != 0);
        backlog.add(to_writes(replaced).map(|write| Write {
            value: None,
            ..write
        }));
        backlog.add(to_writes(added.clone()));
        model.extend(added);
        file.commit(&mut backlog).unwrap();
    }
    drop(file);
    assert!(load(dir.path()) == model);
    assert!(kept_aside(dir.path()).is_empty());
    let database = redb::Database::open(dir.path().join(FILE)).unwrap();
    let reading = database.begin_read().unwrap();
    let chunks = reading.open_table(definition(&Part::Chunks.name(Table::Map(MAP))));
    assert!(chunks.unwrap().len().unwrap() < 40);
}
