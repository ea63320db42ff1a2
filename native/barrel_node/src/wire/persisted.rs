// SPDX-License-Identifier: Apache-2.0

//! The on-disk records of a persistent map. The first byte of each value is the layout version.
//!
//! ```text
//! keys
//!   0 entry  origin 16 bytes, inc u64, seq u64
//!   1 log    origin 16 bytes, inc u64
//!   2 floor  origin 16 bytes
//!   3 map
//!   4 steps  origin 16 bytes, inc u64
//!   5 uptime
//!   6 damaged  origin 16 bytes, inc u64, seq u64
//!   4 replica  id 16 bytes, the greatest u64
//! values, after the version byte 1
//!   entry  hlc u64, parked u8, 0 or 1 + writer 16 bytes,
//!          births: count varint, then origin 16 bytes, inc varint, seq varint,
//!          moves varint each,
//!          key length varint + bytes, value to the end
//!   log    base varint, collected varint, cloud ranges, dead ranges:
//!          count varint, then first varint + last varint each
//!   floor  inc varint
//!   map    epoch varint
//!   steps  count varint, then seq varint + uptime in ms varint each
//!   uptime ms varint, unsure ms varint
//!   damaged  reopened u8, 0 or 1 + the key of the entry to the end
//!   replica  2, since varint, until varint, missed u8, 0
//! ```
//!
//! The record of another replica has the form of the steps of a log that does not exist. The previous
//! release deletes such steps, whereas it takes an unknown record for damage.

use barrel_ormap::delta::MAX_CHUNK;
use barrel_ormap::map::{
    Absence, Birth, DamagedEntry, LogName, MAX_STEPS, Record, RecordId, Step, Uptime,
};
use barrel_ormap::{Coverage, Hlc, Pair, RangeSet};
use bytes::Bytes;

use super::id;
use super::reader::{Malformed, Read, Reader};
use super::writer::Writer;
use crate::NodeId;

const VERSION: u8 = 1;

/// The offset of `parked` in the value of an entry.
const PARKED_AT: usize = 9;

/// More than the births of any entry.
const MAX_BIRTHS: usize = 64;

/// More than the ranges of any log.
const MAX_RANGES: usize = 1 << 16;

/// The incarnation in the key of another replica. No log with steps has it.
const REPLICA: u64 = u64::MAX;

/// Whether a row of a map holds ages. Older versions take such a row for damage, so a file must keep
/// it where they do not look.
#[must_use]
pub fn is_age_key(key: &[u8]) -> bool {
    matches!(key, [4 | 5, ..])
}

/// Whether a row of a map holds a live entry. Such rows sort before all others.
#[must_use]
pub fn is_entry_key(key: &[u8]) -> bool {
    matches!(key, [0, ..])
}

/// Whether a row of a map stands for a damaged entry. No released version reads such a row.
#[must_use]
pub fn is_damaged_key(key: &[u8]) -> bool {
    matches!(key, [6, ..])
}

/// Returns the row that replaces the damaged row of an entry, or `None` if `row_key` is malformed.
/// `key` is the key of the entry in the map, if that is known.
#[must_use]
pub fn damaged_row(row_key: Bytes, key: Option<&[u8]>) -> Option<(Bytes, Bytes)> {
    let RecordId::Entry(log, seq) = read_key(Reader::new(row_key)).ok()? else {
        return None;
    };
    let record = Record::Damaged(DamagedEntry {
        key: key.map(Box::from),
        is_reopened: false,
    });
    let (row_key, value) = encode_persisted(&RecordId::Damaged(log, seq), Some(&record));
    Some((row_key, value?))
}

/// Returns the key of an entry in the map, given the value of its row.
#[must_use]
pub fn key_of_entry(value: Bytes) -> Option<Bytes> {
    let mut from = Reader::new(value);
    from.u8().ok()?;
    read_entry_head(&mut from).ok().map(|head| head.key)
}

/// Returns the value that the row of an entry had while it was parked. Nothing else in such a row
/// ever changes.
#[must_use]
pub fn as_parked(value: &[u8]) -> Vec<u8> {
    let mut parked = value.to_vec();
    if let Some(flag) = parked.get_mut(PARKED_AT) {
        *flag = 1;
    }
    parked
}

/// Encodes the key of a record, and its value unless the record is deleted.
pub(crate) fn encode_persisted(id: &RecordId, record: Option<&Record>) -> (Bytes, Option<Bytes>) {
    let mut key = Writer::default();
    match id {
        RecordId::Entry(log, seq) => key.u8(0).raw(&log.origin.0).u64(log.inc).u64(*seq),
        RecordId::Log(log) => key.u8(1).raw(&log.origin.0).u64(log.inc),
        RecordId::Floor(origin) => key.u8(2).raw(&origin.0),
        RecordId::Map => key.u8(3),
        RecordId::Steps(log) => key.u8(4).raw(&log.origin.0).u64(log.inc),
        RecordId::Replica(member) => key.u8(4).raw(&member.0).u64(REPLICA),
        RecordId::Uptime => key.u8(5),
        RecordId::Damaged(log, seq) => key.u8(6).raw(&log.origin.0).u64(log.inc).u64(*seq),
    };
    (key.finish(), record.map(encode_record))
}

/// Decodes a record. Returns `None` if the key or the value is malformed.
pub(crate) fn decode_persisted(key: Bytes, value: Bytes) -> Option<(RecordId, Record)> {
    let id = read_key(Reader::new(key)).ok()?;
    let record = read_value(&id, Reader::new(value)).ok()?;
    Some((id, record))
}

fn encode_record(record: &Record) -> Bytes {
    let mut out = Writer::default();
    out.u8(VERSION);
    match record {
        Record::Entry {
            pair,
            hlc,
            writer,
            births,
            parked,
        } => {
            out.u64(hlc.to_u64()).bool(*parked).bool(writer.is_some());
            if let Some(writer) = writer {
                out.raw(&writer.0);
            }
            out.list(births, write_birth);
            out.blob(pair.key()).raw(pair.value());
        }
        Record::Log {
            applied,
            dead,
            collected,
        } => {
            out.varint(applied.base).varint(*collected);
            write_ranges(&mut out, &applied.cloud);
            write_ranges(&mut out, dead);
        }
        Record::Floor(inc) => {
            out.varint(*inc);
        }
        Record::Map { epoch } => {
            out.varint(*epoch);
        }
        Record::Steps(steps) => {
            out.list(steps, |out, step| {
                out.varint(step.seq).varint(step.uptime_ms);
            });
        }
        Record::Replica(absence) => {
            out.u8(2).varint(absence.since_ms).varint(absence.until_ms);
            out.bool(absence.has_missed).u8(0);
        }
        Record::Uptime(uptime) => {
            out.varint(uptime.ms).varint(uptime.unsure_ms);
        }
        Record::Damaged(entry) => {
            out.bool(entry.is_reopened).bool(entry.key.is_some());
            out.raw(entry.key.as_deref().unwrap_or_default());
        }
    }
    out.finish()
}

fn read_key(mut from: Reader) -> Read<RecordId> {
    let id = match from.u8()? {
        0 => RecordId::Entry(read_log(&mut from)?, from.u64()?),
        1 => RecordId::Log(read_log(&mut from)?),
        2 => RecordId::Floor(id(&mut from)?),
        3 => RecordId::Map,
        4 => match read_log(&mut from)? {
            log if log.inc == REPLICA => RecordId::Replica(log.origin),
            log => RecordId::Steps(log),
        },
        5 => RecordId::Uptime,
        6 => RecordId::Damaged(read_log(&mut from)?, from.u64()?),
        _ => return Err(Malformed),
    };
    from.end()?;
    Ok(id)
}

fn read_log(from: &mut Reader) -> Read<LogName> {
    Ok(LogName {
        origin: id(from)?,
        inc: from.u64()?,
    })
}

fn read_value(of: &RecordId, mut from: Reader) -> Read<Record> {
    if from.u8()? != VERSION {
        return Err(Malformed);
    }
    let record = match of {
        RecordId::Entry(..) => read_entry(&mut from)?,
        RecordId::Log(_) => {
            let (base, collected) = (from.varint()?, from.varint()?);
            let cloud = read_ranges(&mut from)?;
            Record::Log {
                applied: Coverage { base, cloud },
                dead: read_ranges(&mut from)?,
                collected,
            }
        }
        RecordId::Floor(_) => Record::Floor(from.varint()?),
        RecordId::Map => Record::Map {
            epoch: from.varint()?,
        },
        RecordId::Steps(_) => Record::Steps(from.list(MAX_STEPS, |from| {
            Ok(Step {
                seq: from.varint()?,
                uptime_ms: from.varint()?,
            })
        })?),
        RecordId::Replica(_) => Record::Replica(read_replica(&mut from)?),
        RecordId::Uptime => Record::Uptime(Uptime {
            ms: from.varint()?,
            unsure_ms: from.varint()?,
        }),
        RecordId::Damaged(..) => Record::Damaged(DamagedEntry {
            is_reopened: from.bool()?,
            key: from.bool()?.then(|| Box::from(&from.rest()[..])),
        }),
    };
    from.end()?;
    Ok(record)
}

fn read_replica(from: &mut Reader) -> Read<Absence> {
    let steps = from.u8()?;
    let absence = Absence {
        since_ms: from.varint()?,
        until_ms: from.varint()?,
        has_missed: from.bool()?,
    };
    match (steps, from.u8()?) {
        (2, 0) => Ok(absence),
        _ => Err(Malformed),
    }
}

/// The fields of an entry before its value.
struct EntryHead {
    hlc: Hlc,
    parked: bool,
    writer: Option<NodeId>,
    births: Vec<Birth>,
    key: Bytes,
}

fn read_entry_head(from: &mut Reader) -> Read<EntryHead> {
    Ok(EntryHead {
        hlc: Hlc::from_u64(from.u64()?),
        parked: from.bool()?,
        writer: if from.bool()? { Some(id(from)?) } else { None },
        births: from.list(MAX_BIRTHS, read_birth)?,
        key: from.blob(MAX_CHUNK)?,
    })
}

fn read_entry(from: &mut Reader) -> Read<Record> {
    let head = read_entry_head(from)?;
    Ok(Record::Entry {
        pair: Pair::new(&head.key, &from.rest()),
        hlc: head.hlc,
        writer: head.writer,
        births: head.births,
        parked: head.parked,
    })
}

pub(super) fn write_birth(out: &mut Writer, Birth { log, seq, moves }: &Birth) {
    out.raw(&log.origin.0)
        .varint(log.inc)
        .varint(*seq)
        .varint(u64::from(*moves));
}

pub(super) fn read_birth(from: &mut Reader) -> Read<Birth> {
    let log = LogName {
        origin: id(from)?,
        inc: from.varint()?,
    };
    let seq = from.varint()?;
    let moves = u32::try_from(from.varint()?).map_err(|_| Malformed)?;
    Ok(Birth { log, seq, moves })
}

fn write_ranges(out: &mut Writer, ranges: &RangeSet) {
    out.varint(ranges.len() as u64);
    for (first, last) in ranges.iter() {
        out.varint(first).varint(last);
    }
}

fn read_ranges(from: &mut Reader) -> Read<RangeSet> {
    let mut ranges = RangeSet::new();
    for _ in 0..from.len(MAX_RANGES)? {
        let (first, last) = (from.varint()?, from.varint()?);
        let apart = ranges
            .last()
            .is_none_or(|before| first.saturating_sub(1) > before);
        if first > last || !apart {
            return Err(Malformed);
        }
        ranges.insert(first, last);
    }
    Ok(ranges)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    use super::super::samples::*;
    use super::*;

    fn log() -> impl Strategy<Value = LogName> {
        (node(), any::<u64>()).prop_map(|(origin, inc)| LogName { origin, inc })
    }

    fn ranges() -> impl Strategy<Value = RangeSet> {
        vec((number(), number()), 0..9).prop_map(|pairs| {
            let mut ranges = RangeSet::new();
            pairs
                .iter()
                .for_each(|(one, other)| ranges.insert(*one.min(other), *one.max(other)));
            ranges
        })
    }

    fn entry() -> impl Strategy<Value = (RecordId, Record)> {
        let content = (
            pair(),
            any::<u64>(),
            option::of(node()),
            vec(birth(), 0..4),
            any::<bool>(),
        );
        (log(), any::<u64>(), content).prop_map(
            |(log, seq, (pair, hlc, writer, births, parked))| {
                let hlc = Hlc::from_u64(hlc);
                (
                    RecordId::Entry(log, seq),
                    Record::Entry {
                        pair,
                        hlc,
                        writer,
                        births,
                        parked,
                    },
                )
            },
        )
    }

    fn record() -> impl Strategy<Value = (RecordId, Record)> {
        prop_oneof![
            entry(),
            (log(), number(), number(), ranges(), ranges()).prop_map(
                |(log, base, collected, cloud, dead)| {
                    let applied = Coverage { base, cloud };
                    (
                        RecordId::Log(log),
                        Record::Log {
                            applied,
                            dead,
                            collected,
                        },
                    )
                }
            ),
            (node(), number())
                .prop_map(|(origin, inc)| (RecordId::Floor(origin), Record::Floor(inc))),
            number().prop_map(|epoch| (RecordId::Map, Record::Map { epoch })),
            (log(), number(), number()).prop_map(|(log, seq, uptime_ms)| {
                let steps = vec![Step { seq, uptime_ms }];
                (RecordId::Steps(log), Record::Steps(steps))
            }),
            (node(), number(), number(), any::<bool>()).prop_map(
                |(member, since_ms, until_ms, has_missed)| {
                    let absence = Absence {
                        since_ms,
                        until_ms,
                        has_missed,
                    };
                    (RecordId::Replica(member), Record::Replica(absence))
                }
            ),
            (number(), number()).prop_map(|(ms, unsure_ms)| {
                (RecordId::Uptime, Record::Uptime(Uptime { ms, unsure_ms }))
            }),
        ]
    }

    #[test]
    fn the_record_of_a_replica_is_valid_as_the_steps_of_a_log() {
        let absence = Absence {
            since_ms: 1_700_000_000_000,
            until_ms: 0,
            has_missed: true,
        };
        let member = NodeId([7; 16]);
        let (key, value) =
            encode_persisted(&RecordId::Replica(member), Some(&Record::Replica(absence)));
        let steps = RecordId::Steps(LogName::new(member, REPLICA));
        assert_eq!(key, encode_persisted(&steps, None).0);
        let read = read_value(&steps, Reader::new(value.expect("there is a record")));
        assert!(matches!(read, Ok(Record::Steps(steps)) if steps.len() == 2));
    }

    #[test]
    fn a_deleted_record_has_a_key_and_no_value() {
        let (key, value) = encode_persisted(&RecordId::Map, None);
        assert_eq!((&key[..], value), (&[3][..], None));
    }

    proptest! {
        #[test]
        fn the_row_of_an_entry_gives_its_key_and_its_parked_form((id, record) in entry()) {
            let (row_key, value) = encode_persisted(&id, Some(&record));
            let value = value.expect("there is a record");
            let mut expected = record;
            let (Record::Entry { pair, parked, .. }, RecordId::Entry(log, seq)) = (&mut expected, id) else {
                unreachable!();
            };
            *parked = true;
            let key = key_of_entry(value.clone()).expect("a key");
            prop_assert_eq!(&key[..], pair.key());
            let parked = decode_persisted(row_key.clone(), as_parked(&value).into());
            prop_assert_eq!(parked, Some((id, expected)));
            for key in [None, Some(&key[..])] {
                let (row_key, value) = damaged_row(row_key.clone(), key).expect("a row");
                let entry = DamagedEntry { key: key.map(Box::from), is_reopened: false };
                let damaged = (RecordId::Damaged(log, seq), Record::Damaged(entry));
                prop_assert_eq!(decode_persisted(row_key, value), Some(damaged));
            }
        }
    }

    #[test]
    fn another_version_of_the_layout_is_not_read() {
        let read = |version| decode_persisted(Bytes::from_static(&[3]), vec![version, 0].into());
        assert!(read(VERSION).is_some());
        assert!(read(VERSION + 1).is_none());
    }

    #[test]
    fn a_range_set_has_one_encoding() {
        let log = |ranges: &[u8]| {
            let key = [&[1][..], &[7; 24]].concat();
            let value = [&[VERSION, 0, 0], ranges, &[0]].concat();
            decode_persisted(key.into(), value.into())
        };
        assert!(log(&[2, 1, 2, 4, 4]).is_some());
        for bad in [
            &[2, 4, 4, 1, 2][..],
            &[2, 1, 2, 3, 4],
            &[2, 1, 4, 2, 3],
            &[1, 2, 1],
        ] {
            assert!(log(bad).is_none(), "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn a_record_round_trips((id, record) in record()) {
            let (key, value) = encode_persisted(&id, Some(&record));
            let value = value.expect("there is a record");
            prop_assert_eq!(decode_persisted(key.clone(), value.clone()), Some((id, record.clone())));
            for until in 0..key.len() {
                prop_assert_eq!(decode_persisted(key.slice(..until), value.clone()), None);
            }
            // An entry's value has no length prefix, so truncating it is not detected.
            let open = if let Record::Entry { pair, .. } = &record { pair.value().len() } else { 0 };
            for until in 0..value.len() - open {
                prop_assert_eq!(decode_persisted(key.clone(), value.slice(..until)), None);
            }
        }

        #[test]
        fn any_bytes_are_a_canonical_record_or_refused(
            kind in 0..8u8,
            name in vec(any::<u8>(), 0..40),
            value in vec(any::<u8>(), 0..200),
        ) {
            let key = Bytes::from([&[kind][..], &name].concat());
            let value = Bytes::from([&[VERSION][..], &value].concat());
            if let Some((id, record)) = decode_persisted(key.clone(), value.clone()) {
                prop_assert_eq!(encode_persisted(&id, Some(&record)), (key, Some(value)));
            }
        }
    }
}
