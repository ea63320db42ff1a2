// SPDX-License-Identifier: Apache-2.0

//! The stores, addressed by topic: the directory, the registry and the open maps.
//!
//! `stores/output.rs` reports their changes. `stores/seen.rs` answers the tree's queries.

mod output;
mod pool;
mod presence;
mod replicas;
mod seen;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use barrel_ormap::delta::{MAX_CHUNK, MAX_SEQ};
use barrel_ormap::digest::MAX_HAVE;
use barrel_ormap::map::LogName;
use barrel_ormap::{Clock, Delta, Hlc, LwwMap, Pair, Registry, Removes, Summary, Want};
use barrel_plumtree::IdCache;
use bytes::Bytes;

use crate::config::Config;
use crate::keys::Keys;
use crate::record::Record;
use crate::topic::{MessageId, Topic};
use crate::wire::{Piece, RecordClaims};
use crate::{NodeId, Now, rejoin};

pub(crate) use output::StoreOutput;
pub use pool::Pool;
pub(crate) use replicas::{Replicas, Sources, announces_blank};

/// Removals that the directory remembers per log. Such a log has one live entry, and listing it
/// costs as much as one removal. The few removals cover records that arrive out of order.
const DIRECTORY_LOG: usize = 4;

/// For each unread map, the removed keys that may have a value on the disk.
pub(crate) type Unread = BTreeMap<Topic, BTreeSet<Box<[u8]>>>;

/// All replicated state.
#[derive(Clone, Debug)]
pub(crate) struct Stores {
    pub(crate) directory: Option<Registry>,
    pub(crate) registry: Registry,
    pub(crate) maps: BTreeMap<Topic, LwwMap>,
    pub(crate) unread: Unread,
    /// The nodes that replicate each map.
    pub(crate) replicas: Replicas,
    /// Application broadcasts, and deltas of maps that are not open here.
    pub(crate) cache: IdCache<MessageId>,
    /// Maps that wait for their first sync before `MapReady`, each with its deadline.
    pub(crate) opening: BTreeMap<Topic, Duration>,
    /// Open maps that have not completed a sync with another replica.
    pub(crate) unsynced: BTreeSet<Topic>,
    /// The blank replicas of this node (`sync/keepers.rs`), each with the keepers for which it has
    /// waited and the time when they were last unreachable.
    pub(crate) blank: BTreeMap<Topic, BTreeMap<NodeId, Duration>>,
    /// Open maps that have missed a delta. The next repair syncs them.
    pub(crate) incomplete: BTreeSet<Topic>,
    /// For each closed map, the incarnation that wrote last and its number of operations.
    /// Bounded by the map names that the application uses.
    pub(crate) closed: BTreeMap<Topic, (u64, u64)>,
    /// The first incarnation of this node in its VM.
    pub(crate) first_incarnation: u64,
    ended_vms: Vec<presence::EndedVm>,
    /// Another start of this node may have written under its current incarnation.
    pub(crate) may_be_reused: bool,
    /// Other nodes have forgotten the current incarnation.
    pub(crate) is_forgotten: bool,
    /// The first incarnation of this node's log in the registry, if a later one continues it.
    pub(crate) continued_from: Option<u64>,
    /// Only in simulations: shares equal entries between nodes.
    pub(crate) pool: Option<Arc<Pool>>,
}

/// Why a piece was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PieceError {
    /// It contains a record that is not signed by the node it describes.
    Forged,
    /// A correct node never produces such a piece.
    Store,
    /// Not the sender's fault: the incarnation is over or has no record yet, the store is full,
    /// or too many earlier operations are missing.
    NotNow,
    /// The peer has discarded removals that this node never saw. The map has started to find
    /// out which entries they removed.
    NeedsReset,
}

/// How a piece arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// By the tree. The sender may only have forwarded it.
    Broadcast,
    /// In a sync. The sender produced it.
    Answer,
}

/// Why a write was refused. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteError {
    /// Key and value together are too long.
    TooLarge,
    /// A limit of the store is reached.
    Full,
    /// A service key starts with a zero byte, which is reserved for this crate, or a map value
    /// is empty, which encodes a removal.
    Reserved,
    /// The map is not open on this node.
    NoSuchMap,
}

impl Stores {
    pub(crate) fn new(me: NodeId, incarnation: u64, config: &Config) -> Self {
        let registry = |config| Registry::new(me, incarnation, config);
        Self {
            directory: config.directory.then(|| registry(directory_config(config))),
            registry: registry(config.registry.clone()),
            maps: BTreeMap::new(),
            unread: Unread::new(),
            replicas: Replicas::default(),
            cache: IdCache::new(config.cache.clone()),
            opening: BTreeMap::new(),
            unsynced: BTreeSet::new(),
            blank: BTreeMap::new(),
            incomplete: BTreeSet::new(),
            closed: BTreeMap::new(),
            first_incarnation: config.first_incarnation.unwrap_or(incarnation),
            ended_vms: Vec::new(),
            may_be_reused: false,
            is_forgotten: false,
            continued_from: None,
            pool: None,
        }
    }

    /// The topics that every node syncs. The directory is first because the others depend on it.
    pub(crate) fn topics(&self) -> Vec<Topic> {
        let directory = self.directory.is_some();
        let first = [Topic::DIRECTORY, Topic::CLAIMS]
            .into_iter()
            .filter(|_| directory);
        first.chain([Topic::REGISTRY]).collect()
    }

    fn log(&self, topic: Topic) -> Option<&Registry> {
        match topic {
            Topic::DIRECTORY => self.directory.as_ref(),
            Topic::REGISTRY => Some(&self.registry),
            _ => None,
        }
    }

    fn log_mut(&mut self, topic: Topic) -> Option<&mut Registry> {
        match topic {
            Topic::DIRECTORY => self.directory.as_mut(),
            Topic::REGISTRY => Some(&mut self.registry),
            _ => None,
        }
    }

    pub(crate) fn is_replicated(&self, topic: Topic) -> bool {
        self.log(topic).is_some() || self.maps.contains_key(&topic)
    }

    /// Whether both this node and the peer have the store.
    pub(crate) fn is_shared_with(&self, topic: Topic, peer: NodeId) -> bool {
        self.is_replicated(topic) && (!topic.is_map() || self.replicas.contains(topic, peer))
    }

    /// The value of this node's announcement of a map, given its encoded sources.
    pub(crate) fn announcement(&self, map: Topic, sources: &[u8]) -> Vec<u8> {
        let mut value = sources.to_vec();
        if self.blank.contains_key(&map) {
            value.push(0);
        }
        value
    }

    pub(crate) fn root(&self, topic: Topic) -> Option<u128> {
        self.log(topic)
            .map(Registry::root)
            .or_else(|| self.maps.get(&topic).map(LwwMap::root))
    }

    pub(crate) fn buckets(&self, topic: Topic) -> Option<Box<[u64; 256]>> {
        let log = self.log(topic).map(Registry::buckets);
        log.or_else(|| self.maps.get(&topic).map(|map| *map.buckets()))
            .map(Box::new)
    }

    /// The buckets of the directory or the registry that differ from a peer's.
    pub(crate) fn different_buckets(&self, topic: Topic, theirs: &[u64; 256]) -> Vec<u8> {
        let log = self.log(topic).into_iter();
        log.flat_map(|log| log.digest().different(theirs)).collect()
    }

    pub(crate) fn summaries(&self, topic: Topic, buckets: &[u8]) -> Vec<Summary> {
        let of = |bucket: &u8| Some(self.log(topic)?.summaries(*bucket));
        buckets.iter().filter_map(of).flatten().collect()
    }

    pub(crate) fn wants(&mut self, topic: Topic, peer: NodeId, theirs: &[Summary]) -> Vec<Want> {
        if let Some(log) = self.log_mut(topic) {
            return log.wants(peer, theirs);
        }
        self.maps
            .get_mut(&topic)
            .map(|map| map.wants(peer, theirs))
            .unwrap_or_default()
    }

    /// Records that a peer has the same root, so no entries are missing here.
    pub(crate) fn on_equal_root(&mut self, topic: Topic, peer: NodeId) {
        if let Some(map) = self.maps.get_mut(&topic) {
            map.handle_equal_root(peer);
        }
    }

    /// Returns the next piece that answers the `open` want. The want is advanced past the piece, or
    /// cleared if the piece is the last.
    pub(crate) fn answer(&self, topic: Topic, open: &mut Option<Want>) -> Option<Piece> {
        let want = open.as_mut()?;
        let piece = if let Some(log) = self.log(topic) {
            Piece::Log(log.answer(want, MAX_CHUNK).into_iter().next()?)
        } else {
            Piece::Map(
                self.maps
                    .get(&topic)?
                    .answer(want, MAX_CHUNK)
                    .into_iter()
                    .next()?,
            )
        };
        if !advance_want(want, piece.delta()) {
            *open = None;
        }
        Some(piece)
    }

    /// Applies a piece. Returns whether it contained anything new.
    pub(crate) fn apply(
        &mut self,
        now: Now,
        clock: &mut Clock,
        from: NodeId,
        topic: Topic,
        piece: Piece,
        arrival: Arrival,
    ) -> Result<bool, PieceError> {
        match piece {
            Piece::Log(mut delta) => {
                if let Some(pool) = &self.pool {
                    pool.share(&mut delta);
                }
                let Some(log) = self.log_mut(topic) else {
                    return Err(PieceError::Store);
                };
                let latest = delta.adds.iter().map(|add| add.hlc).max();
                let applied = log.apply(from, &delta).map_err(registry_error);
                // A timestamp from the future is ignored: these stores do not order by time.
                if let (Ok(_), Some(latest)) = (applied, latest) {
                    let _ = clock.receive(now.wall_ms, latest);
                }
                applied.map(|applied| applied.new)
            }
            Piece::Map(delta) => {
                let Some(map) = self.maps.get_mut(&topic) else {
                    return Err(PieceError::Store);
                };
                let applied = match arrival {
                    Arrival::Broadcast => map.apply_broadcast(now, clock, delta),
                    Arrival::Answer => map.apply(now, clock, from, delta),
                };
                if arrival == Arrival::Broadcast && applied.is_err() {
                    self.incomplete.insert(topic);
                }
                applied.map(|applied| applied.new).map_err(map_error)
            }
        }
    }

    /// Whether a record confirms this incarnation of `origin`. Always true without a directory.
    /// Map entries outlive the records of their writers, so the sync of a map may also bring
    /// origins without a record, and later incarnations of an origin whose clock has gone back.
    pub(crate) fn is_known_incarnation(
        &self,
        topic: Topic,
        origin: NodeId,
        incarnation: u64,
        arrival: Arrival,
    ) -> bool {
        let Some(directory) = &self.directory else {
            return true;
        };
        match directory.context(origin) {
            Some((known, _)) if topic == Topic::REGISTRY => incarnation == known,
            Some((known, _)) => incarnation <= known || arrival == Arrival::Answer,
            None if topic == Topic::REGISTRY => false,
            None if directory.has_left(origin, incarnation) => true,
            None => arrival == Arrival::Answer,
        }
    }

    /// The next delta of local writes that has not been broadcast.
    pub(crate) fn poll_delta(&mut self) -> Option<(Topic, Piece)> {
        if let Some(delta) = self.directory.as_mut().and_then(Registry::poll_delta) {
            return Some((Topic::DIRECTORY, Piece::Log(delta)));
        }
        if let Some(delta) = self.registry.poll_delta() {
            return Some((Topic::REGISTRY, Piece::Log(delta)));
        }
        self.maps
            .iter_mut()
            .find_map(|(topic, map)| Some((*topic, Piece::Map(map.commit()?))))
    }

    /// Puts this node's record into the directory.
    pub(crate) fn publish(&mut self, record: &Record, stamp: Hlc) {
        if let Some(directory) = &mut self.directory {
            let written = directory.insert(record.claims().name.as_bytes(), record.bytes(), stamp);
            debug_assert!(
                written.is_ok(),
                "the first entry of the own log fits: {written:?}"
            );
        }
    }

    pub(crate) fn find_record(&self, id: NodeId, keys: &dyn Keys) -> Option<Record> {
        Record::reread(self.record_bytes(id)?, keys).ok()
    }

    pub(crate) fn record_bytes(&self, id: NodeId) -> Option<Bytes> {
        self.record_pair(id)
            .map(|pair| Bytes::copy_from_slice(pair.value()))
    }

    /// Whether the directory has exactly this record of a node.
    pub(crate) fn has_record(&self, id: NodeId, bytes: &[u8]) -> bool {
        self.record_pair(id)
            .is_some_and(|pair| pair.value() == bytes)
    }

    /// Whether the directory knows the node.
    pub(crate) fn knows(&self, id: NodeId) -> bool {
        self.record_pair(id).is_some()
    }

    fn record_pair(&self, id: NodeId) -> Option<&Pair> {
        self.directory
            .as_ref()?
            .entries(id)
            .map(|(pair, _)| pair)
            .last()
    }

    /// The number of records in the directory that belong to non-members.
    pub(crate) fn non_member_records(&self, members: usize) -> usize {
        let records = self.directory.as_ref().map_or(0, Registry::origin_count);
        records.saturating_sub(members)
    }

    /// Drops a member's record and services.
    pub(crate) fn forget(&mut self, member: NodeId) {
        if let Some(directory) = &mut self.directory {
            directory.forget(member);
        }
        self.registry.forget(member);
    }

    pub(crate) fn hide(&mut self, member: NodeId) {
        self.registry.hide(member);
        for map in self.maps.values_mut() {
            map.hide(member);
        }
    }

    pub(crate) fn show(&mut self, member: NodeId) {
        self.registry.show(member);
        for map in self.maps.values_mut() {
            map.show(member);
        }
    }

    /// Starts a new incarnation of a member. Drops the services of earlier incarnations, even if
    /// the new one registers none, unless it continues their log.
    pub(crate) fn begin(&mut self, now: Now, member: NodeId, record: &RecordClaims) {
        let incarnation = record.incarnation;
        let Some((known, _)) = self.registry.context(member) else {
            return;
        };
        if rejoin::continues(&record.addresses, known) {
            self.registry.continue_log(member, incarnation);
        } else if known < incarnation {
            self.end_presence(now, member, incarnation);
            // Cannot fail for an incarnation that has a record.
            let _ = self.registry.start_incarnation(member, incarnation);
        }
    }

    /// Returns a request for the origin of a log whose copy here differs from a peer's although
    /// both cover the same operations. Only the origin knows which copy is right.
    pub(crate) fn poll_repair(&mut self, topic: Topic) -> Option<Want> {
        self.log_mut(topic)?.poll_repair()
    }

    /// Ends an incarnation of a member. Its services are dropped; its map entries stay, except
    /// for [`presence`]. `left` means that there is no newer incarnation, so its record is dropped too.
    pub(crate) fn depart(&mut self, now: Now, member: NodeId, incarnation: u64, left: bool) {
        self.end_presence(now, member, incarnation);
        self.registry.depart(member, incarnation);
        if left {
            if let Some(directory) = &mut self.directory {
                directory.depart(member, incarnation);
            }
            for map in self.maps.values_mut() {
                map.hide(member);
            }
        }
    }

    /// Continues under a new incarnation of this node, with all entries of the old one.
    pub(crate) fn restart(&mut self, incarnation: u64) {
        let may_be_reused = std::mem::take(&mut self.may_be_reused);
        if let Some(directory) = &mut self.directory {
            directory.restart(incarnation);
        }
        if std::mem::take(&mut self.is_forgotten) && !may_be_reused {
            self.continued_from
                .get_or_insert(self.registry.incarnation());
            self.registry.rejoin(incarnation);
        } else {
            self.continued_from = None;
            self.registry.restart(incarnation);
        }
        for map in self.maps.values_mut() {
            if may_be_reused {
                map.reincarnate(incarnation);
            } else {
                map.start_log(incarnation);
            }
        }
    }

    pub(crate) fn handle_timeout(&mut self, now: Now, clock: &mut Clock) {
        for map in self.maps.values_mut() {
            map.handle_timeout(now, clock);
        }
        self.cache.expire(now.mono);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        let maps = self.maps.values().filter_map(LwwMap::poll_timeout);
        let freeing = self.ended_vms.iter().map(|vm| vm.free_at);
        maps.chain(self.opening.values().copied())
            .chain(freeing)
            .min()
    }

    /// Whether the log of `origin` has a hole. For a map, whether its current log has one.
    pub(crate) fn has_hole(&self, topic: Topic, origin: NodeId) -> bool {
        match topic {
            Topic::DIRECTORY => self
                .directory
                .as_ref()
                .is_some_and(|log| log.has_hole(origin)),
            Topic::REGISTRY => self.registry.has_hole(origin),
            map => self.maps.get(&map).is_some_and(|map| {
                let logs = LogName::new(origin, 0)..=LogName::new(origin, u64::MAX);
                let last = map.logs_with_holes().range(logs).next_back();
                last.is_some_and(|log| self.is_written(*log))
            }),
        }
    }

    /// Whether any log has a hole.
    pub(crate) fn has_holes(&self) -> bool {
        let log = |log: &Registry| log.stats().with_holes > 0;
        self.directory.as_ref().is_some_and(log)
            || log(&self.registry)
            || self.maps.values().any(|map| self.has_new_hole(map))
    }

    /// A hole in the log of an ended incarnation may be permanent, and is left to the periodic syncs.
    fn has_new_hole(&self, map: &LwwMap) -> bool {
        map.logs_with_holes()
            .iter()
            .any(|log| self.is_written(*log))
    }

    /// Whether a log belongs to the current incarnation of a member. Always true without a directory.
    fn is_written(&self, log: LogName) -> bool {
        let Some(directory) = &self.directory else {
            return true;
        };
        directory
            .context(log.origin)
            .is_some_and(|(inc, _)| inc == log.inc)
    }

    /// Returns the maps that have missed a delta or have a hole, and clears the first mark.
    pub(crate) fn take_incomplete(&mut self) -> BTreeSet<Topic> {
        let mut incomplete = std::mem::take(&mut self.incomplete);
        incomplete.retain(|map| self.maps.contains_key(map));
        let holes = self.maps.iter().filter(|(_, map)| self.has_new_hole(map));
        incomplete.extend(holes.map(|(topic, _)| *topic));
        incomplete
    }
}

/// The directory's settings: those of the registry, but with a short removal log.
fn directory_config(config: &Config) -> barrel_ormap::Config {
    let mut config = config.registry.clone();
    config.limits.max_log = config.limits.max_log.min(DIRECTORY_LOG);
    config
}

/// Advances `want` past a piece of its answer. Returns `false` if no piece follows: the answer is
/// complete, or the want has not changed. The peer requests any remainder in its next round.
///
/// The piece itself is sent in either case. An empty live set changes no want, but the peer's
/// reset waits for it.
fn advance_want(want: &mut Want, delta: &Delta) -> bool {
    let progress = |want: &Want| {
        let beyond = (want.have.len(), want.have.last().copied());
        (want.base, want.sweep.upto, want.repair, beyond)
    };
    let before = progress(want);
    if let Removes::LiveSet(set) = &delta.removes {
        if let Some(above) = want.repair {
            want.repair = (set.until < delta.as_of && set.until > above).then_some(set.until);
            return want.repair != Some(above);
        }
        if set.above <= want.sweep.upto {
            want.sweep.upto = want.sweep.upto.max(set.until);
            want.sweep.as_of = set.complete;
        }
        if want.base >= MAX_SEQ && set.until == set.complete {
            return false;
        }
    }
    if delta.from <= want.base {
        want.base = want.base.max(delta.to);
    } else if delta.from < delta.to {
        // The delta follows a hole in the local log, which may be permanent.
        let ranges = want.have.len();
        match want.have.last_mut() {
            Some((_, last)) if *last == delta.from => *last = delta.to,
            _ if ranges < MAX_HAVE => want.have.push((delta.from + 1, delta.to)),
            // `answer` would ignore a further range and return this piece again.
            _ => {}
        }
    }
    progress(want) != before
}

fn registry_error(refused: barrel_ormap::RegistryError) -> PieceError {
    match refused {
        barrel_ormap::RegistryError::Malformed(_) | barrel_ormap::RegistryError::TooLong => {
            PieceError::Store
        }
        barrel_ormap::RegistryError::Old
        | barrel_ormap::RegistryError::Clash(_)
        | barrel_ormap::RegistryError::TooManyHoles
        | barrel_ormap::RegistryError::Full(_) => PieceError::NotNow,
    }
}

fn map_error(refused: barrel_ormap::map::ApplyError) -> PieceError {
    match refused {
        barrel_ormap::map::ApplyError::Malformed(_) => PieceError::Store,
        barrel_ormap::map::ApplyError::NeedsReset => PieceError::NeedsReset,
        _ => PieceError::NotNow,
    }
}
