//! The origin and last-seen time of each pin.
//!
//! ```text
//! <dir>/trusted/.records     text, one line per entry
//!   watched 1767225600                                      when this node last wrote the file
//!   a@host tofu <key in hex> 1767000000 1767225000          origin, key, time of its file, last seen
//! ```
//!
//! A pin file holds only the key. A record applies to it only while the key and the file's
//! modification time both match. A key that an operator has copied in therefore counts as placed,
//! as does any pin without a record. Lines are appended, and the last line for a name wins.
//! [`Records::save`] rewrites the file.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::storage::Pin;
use crate::identity::PublicKey;
use crate::identity::name::NodeName;
use crate::util::fsutil::{self, FileFault, Links};

const FILE: &str = ".records";
const WATCHED: &str = "watched";

/// Maximum file size, enough for a million pins. A larger file is ignored.
const MAX_FILE: usize = 512 << 20;

/// Pins by name.
pub(super) type Pins = BTreeMap<NodeName, Pin>;

/// How a key got into the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// Pinned on first contact under `tofu`.
    Tofu,
    /// Placed by an operator.
    Placed,
}

/// The metadata of a pin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) origin: Origin,
    key: PublicKey,
    added_at_secs: u64,
    pub(super) last_seen_secs: u64,
}

/// The records of one store.
#[derive(Debug)]
pub(super) struct Records {
    /// The directory of the pins; `None` for a store in memory.
    dir: Option<PathBuf>,
    /// The records of an in-memory store.
    in_memory: BTreeMap<NodeName, Record>,
    /// Nodes that were seen since the file was written.
    seen: BTreeMap<NodeName, u64>,
    /// How long this node was down before the store was opened. It does not count as time
    /// during which a peer was unseen.
    downtime: Duration,
}

/// The content of the file.
#[derive(Default)]
struct Content {
    watched_secs: Option<u64>,
    records: BTreeMap<NodeName, Record>,
}

impl Records {
    pub(super) fn open(dir: Option<&Path>, now_secs: u64) -> Self {
        let mut records = Self {
            dir: dir.map(Path::to_owned),
            in_memory: BTreeMap::new(),
            seen: BTreeMap::new(),
            downtime: Duration::ZERO,
        };
        let watched = records.read().watched_secs.unwrap_or(now_secs);
        records.downtime = Duration::from_secs(now_secs.saturating_sub(watched));
        records
    }

    /// Marks a node as seen now.
    pub(super) fn mark_seen(&mut self, node: &NodeName, now_secs: u64) {
        self.seen.insert(node.clone(), now_secs);
    }

    /// Discards the unsaved last-seen times.
    pub(super) fn forget_seen(&mut self) {
        self.seen.clear();
    }

    /// Returns the records of these pins. A pin without one counts as placed and never seen.
    pub(super) fn for_pins(&self, pins: &Pins) -> BTreeMap<NodeName, Record> {
        let mut known = match &self.dir {
            None => self.in_memory.clone(),
            Some(_) => self.read().records,
        };
        let record = |(node, pin): (&NodeName, &Pin)| {
            let known = known.remove(node).filter(|record| record.key == pin.key);
            let mut record = known.unwrap_or(Record {
                origin: Origin::Placed,
                key: pin.key,
                added_at_secs: pin.added_at_secs,
                last_seen_secs: 0,
            });
            if record.added_at_secs != pin.added_at_secs {
                record.origin = Origin::Placed;
                record.added_at_secs = pin.added_at_secs;
            }
            let seen = self.seen.get(node).copied().unwrap_or(0);
            record.last_seen_secs = record.last_seen_secs.max(seen);
            (node.clone(), record)
        };
        pins.iter().map(record).collect()
    }

    /// Appends the record of a pin that was just written.
    pub(super) fn append(
        &mut self,
        node: &NodeName,
        pin: &Pin,
        origin: Origin,
        last_seen_secs: u64,
    ) -> Result<(), FileFault> {
        let record = Record {
            origin,
            key: pin.key,
            added_at_secs: pin.added_at_secs,
            last_seen_secs,
        };
        let Some(dir) = &self.dir else {
            self.in_memory.insert(node.clone(), record);
            return Ok(());
        };
        let path = dir.join(FILE);
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&path);
        // A single write, so that readers see whole lines. If a crash loses the line, the pin
        // counts as placed and is never evicted.
        let written = file.and_then(|mut file| file.write_all(line(node, &record).as_bytes()));
        written.map_err(FileFault::io("write", &path))
    }

    /// Rewrites the file with the new last-seen times, dropping names that have no pin.
    pub(super) fn save(&mut self, pins: &Pins, now_secs: u64) -> Result<(), FileFault> {
        let records = self.for_pins(pins);
        match &self.dir {
            None => self.in_memory = records,
            Some(dir) => {
                let lines = records.iter().map(|(node, record)| line(node, record));
                let text: String = std::iter::once(format!("{WATCHED} {now_secs}\n"))
                    .chain(lines)
                    .collect();
                fsutil::write_atomic(dir, FILE, text.as_bytes(), 0o600)?;
            }
        }
        self.seen.clear();
        Ok(())
    }

    /// How long a node has not been seen, excluding the downtime of this node.
    pub(super) fn unseen(&self, record: &Record, now_secs: u64) -> Duration {
        let last = record.last_seen_secs.max(record.added_at_secs);
        Duration::from_secs(now_secs.saturating_sub(last)).saturating_sub(self.downtime)
    }

    /// An unreadable file counts as empty, so all pins count as placed.
    fn read(&self) -> Content {
        let Some(dir) = &self.dir else {
            return Content::default();
        };
        let read = fsutil::read(&dir.join(FILE), MAX_FILE, Links::Refuse);
        let bytes = read.ok().flatten().map(|content| content.bytes);
        parse(&bytes.unwrap_or_default())
    }
}

fn line(node: &NodeName, record: &Record) -> String {
    let origin = match record.origin {
        Origin::Tofu => "tofu",
        Origin::Placed => "placed",
    };
    let (key, added, seen) = (
        record.key.hex(),
        record.added_at_secs,
        record.last_seen_secs,
    );
    format!("{node} {origin} {key} {added} {seen}\n")
}

/// Parses the file and skips invalid lines.
fn parse(bytes: &[u8]) -> Content {
    let mut content = Content::default();
    for line in String::from_utf8_lossy(bytes).lines() {
        let words: Vec<&str> = line.split(' ').collect();
        match words.as_slice() {
            [WATCHED, at] => content.watched_secs = at.parse().ok(),
            [node, origin, key, added, seen] => {
                let record = record(origin, key, added, seen);
                if let (Ok(node), Some(record)) = (NodeName::parse(node.as_bytes()), record) {
                    content.records.insert(node, record);
                }
            }
            _ => {}
        }
    }
    content
}

fn record(origin: &str, key: &str, added: &str, seen: &str) -> Option<Record> {
    let origin = match origin {
        "tofu" => Origin::Tofu,
        "placed" => Origin::Placed,
        _ => return None,
    };
    let bytes = base16ct::mixed::decode_vec(key).ok()?.try_into().ok()?;
    Some(Record {
        origin,
        key: PublicKey(bytes),
        added_at_secs: added.parse().ok()?,
        last_seen_secs: seen.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proptest::prelude::*;

    use super::*;

    fn node(name: &str) -> NodeName {
        NodeName::parse(name.as_bytes()).unwrap()
    }

    fn pin(n: u8, added_at_secs: u64) -> Pin {
        let key = PublicKey([n; 32]);
        Pin { key, added_at_secs }
    }

    #[test]
    fn a_record_outlives_the_store_and_counts_for_its_pin_only() {
        let dir = tempfile::tempdir().unwrap();
        let mut records = Records::open(Some(dir.path()), 100);
        let one = node("a@h");
        records.append(&one, &pin(1, 90), Origin::Tofu, 95).unwrap();
        let again = Records::open(Some(dir.path()), 100);
        let of = |pin: Pin| again.for_pins(&Pins::from([(one.clone(), pin)]))[&one];
        assert_eq!(
            (of(pin(1, 90)).origin, of(pin(1, 90)).last_seen_secs),
            (Origin::Tofu, 95)
        );
        // the same key, copied there by an operator
        assert_eq!(
            (of(pin(1, 91)).origin, of(pin(1, 91)).last_seen_secs),
            (Origin::Placed, 95)
        );
        assert_eq!(
            (of(pin(2, 90)).origin, of(pin(2, 90)).last_seen_secs),
            (Origin::Placed, 0)
        );
    }

    #[test]
    fn saving_keeps_what_was_seen_and_forgets_names_without_a_pin() {
        let dir = tempfile::tempdir().unwrap();
        let mut records = Records::open(Some(dir.path()), 100);
        let pins = Pins::from([(node("a@h"), pin(1, 90)), (node("b@h"), pin(2, 90))]);
        for (node, pin) in &pins {
            records.append(node, pin, Origin::Tofu, 90).unwrap();
        }
        records.mark_seen(&node("a@h"), 200);
        records.save(&pins, 200).unwrap();
        let left = Pins::from([(node("a@h"), pin(1, 90))]);
        records.save(&left, 300).unwrap();
        let text = fs::read_to_string(dir.path().join(FILE)).unwrap();
        let key = "01".repeat(32);
        assert_eq!(text, format!("watched 300\na@h tofu {key} 90 200\n"));
    }

    /// A node that was down for a month must not evict its peers for that.
    #[test]
    fn the_time_that_this_node_was_away_does_not_count() {
        let dir = tempfile::tempdir().unwrap();
        let mut records = Records::open(Some(dir.path()), 100);
        let pins = Pins::from([(node("a@h"), pin(1, 90))]);
        records
            .append(&node("a@h"), &pin(1, 90), Origin::Tofu, 90)
            .unwrap();
        records.save(&pins, 190).unwrap();
        let later = Records::open(Some(dir.path()), 10_190);
        let record = later.for_pins(&pins)[&node("a@h")];
        assert_eq!(later.unseen(&record, 10_190), Duration::from_secs(100));
        assert_eq!(later.unseen(&record, 10_290), Duration::from_secs(200));
    }

    proptest! {
        #[test]
        fn any_bytes_are_read(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = parse(&bytes);
        }
    }
}
