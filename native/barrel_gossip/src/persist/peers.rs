//! The rows that this crate writes itself: the incarnation, the clock, and the peers to contact
//! after a restart.
//!
//! ```text
//! table node    "incarnation"      u64, big endian
//!               "clock_floor_ms"   u64; written by the node ahead of its clock, and here
//!                                  at an orderly shutdown
//! table peers   "lost"             for each: id 16, milliseconds since it was lost u64
//!               "seeds"            for each: id 16, the latest at the end
//!               id 16              its record
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use barrel_node::{NodeId, Saved, Table, Write};
use bytes::{BufMut, Bytes, BytesMut};

use super::Rows;

type SavedPeers = barrel_node::SavedPeers<NodeId>;

pub(super) const INCARNATION: &[u8] = b"incarnation";
pub(super) const CLOCK_FLOOR: &[u8] = b"clock_floor_ms";
const LOST: &[u8] = b"lost";
const SEEDS: &[u8] = b"seeds";

/// The row that records the start of an incarnation.
pub(crate) fn incarnation_row(incarnation: u64) -> Write {
    row(Table::Node, INCARNATION, &incarnation.to_be_bytes())
}

/// The row that records the clock at an orderly shutdown. Without it, the next incarnation would
/// wait for the wall clock to reach the floor.
pub(crate) fn clock_row(saved: &Saved) -> Write {
    let behind = saved.clock_floor_ms.saturating_add(1);
    row(Table::Node, CLOCK_FLOOR, &behind.to_be_bytes())
}

/// The rows for the saved peers. `before` holds the ids of the records on disk and is updated.
pub(crate) fn peers_row(saved: &Saved, before: &mut BTreeSet<NodeId>) -> Vec<Write> {
    let (mut lost, mut seeds) = (BytesMut::new(), BytesMut::new());
    for (peer, since) in &saved.peers.lost {
        lost.put_slice(&peer.0);
        lost.put_u64(u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
    }
    for peer in &saved.peers.seeds {
        seeds.put_slice(&peer.0);
    }
    let mut batch = vec![
        row(Table::Peers, LOST, &lost),
        row(Table::Peers, SEEDS, &seeds),
    ];
    let now: BTreeSet<NodeId> = saved.records.iter().map(|record| record.id()).collect();
    for record in &saved.records {
        batch.push(row(Table::Peers, &record.id().0, record.bytes()));
    }
    for gone in before.difference(&now) {
        batch.push(Write {
            table: Table::Peers,
            key: Bytes::copy_from_slice(&gone.0),
            value: None,
        });
    }
    *before = now;
    batch
}

/// Decodes the rows of [`peers_row`]. The records are returned unverified.
pub(super) fn decode(rows: &Rows) -> (SavedPeers, Vec<Bytes>) {
    let mut peers = SavedPeers::default();
    let mut records = Vec::new();
    for (key, value) in rows {
        match key.as_ref() {
            LOST => peers.lost = value.as_chunks().0.iter().filter_map(lost).collect(),
            SEEDS => peers.seeds = value.as_chunks().0.iter().map(node).collect(),
            _ => records.push(value.clone()),
        }
    }
    (peers, records)
}

fn lost(bytes: &[u8; 24]) -> Option<(NodeId, Duration)> {
    let (peer, since) = bytes.split_first_chunk()?;
    let since = u64::from_be_bytes(since.try_into().ok()?);
    Some((node(peer), Duration::from_millis(since)))
}

fn node(bytes: &[u8; 16]) -> NodeId {
    u128::from_be_bytes(*bytes).into()
}

fn row(table: Table, key: &[u8], value: &[u8]) -> Write {
    Write {
        table,
        key: Bytes::copy_from_slice(key),
        value: Some(Bytes::copy_from_slice(value)),
    }
}

pub(crate) fn is_incarnation_row(write: &Write) -> bool {
    write.table == Table::Node && write.key == INCARNATION
}
