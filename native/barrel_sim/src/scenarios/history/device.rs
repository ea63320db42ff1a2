//! A node that keeps its key and its disk, is killed at each deploy, and is often away.

use barrel_node::{Node, Saved, Table};
use bytes::Bytes;

use self::Presence::{CutOff, Off, Online};
use super::replica::{self, MAP};
use crate::adapter::{SimNode, node_now};
use crate::kernel::{NodeNo, World};
use crate::past::Rows;

/// The state of the device during one deploy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Online,
    /// It runs and writes, and reaches no other node.
    CutOff,
    Off,
}

/// Each kind of absence is once shorter and once longer than removals are remembered.
pub(super) const SCHEDULE: [Presence; 15] = [
    Online, Off, Online, CutOff, CutOff, CutOff, CutOff, Online, Off, Off, Off, Off, Online,
    CutOff, Online,
];

/// The start of the keys that the device writes. No container writes them.
const PREFIX: &str = "device";

/// The device's group in a network partition. All other nodes are in group 0.
const GROUP: u8 = 1;

pub(super) struct Device {
    node: NodeNo,
    seed: u64,
    starts: u32,
    disk: Rows,
    saved: Option<Saved>,
    /// The right values of its keys: on the device, and on the other nodes.
    written: Rows,
    delivered: Rows,
}

pub(super) fn owns(key: &[u8]) -> bool {
    key.starts_with(PREFIX.as_bytes())
}

impl Device {
    pub(super) fn new(world: &mut World<SimNode>, seed: u64) -> Self {
        Self {
            node: world.add(),
            seed,
            starts: 0,
            disk: Rows::new(),
            saved: None,
            written: Rows::new(),
            delivered: Rows::new(),
        }
    }

    pub(super) fn node(&self) -> NodeNo {
        self.node
    }

    pub(super) fn restart(
        &mut self,
        world: &mut World<SimNode>,
        presence: Presence,
        contact: NodeNo,
    ) {
        self.kill(world);
        match presence {
            Off => {}
            CutOff => {
                world.assign(&[self.node], GROUP);
                world.cut(0, GROUP);
                world.cut(GROUP, 0);
                self.start(world, contact);
            }
            Online => {
                world.heal();
                self.start(world, contact);
                self.delivered = self.written.clone();
            }
        }
    }

    /// Counts the keys of the device that are wrong on a connected node.
    pub(super) fn count_wrong(&self, node: &Node) -> usize {
        replica::count_wrong(node, &self.delivered, owns)
    }

    fn kill(&mut self, world: &mut World<SimNode>) {
        if let Some(machine) = world.machine(self.node) {
            self.saved = Some(machine.node().saved(node_now(world.clock(self.node))));
        }
        world.crash(self.node);
        for write in world.disk(self.node).iter().flatten() {
            if write.table == Table::Map(MAP) {
                replica::set(&mut self.disk, write.key.clone(), write.value.clone());
            }
        }
        world.wipe(self.node);
    }

    /// Each start adds two keys, and removes one of the previous start.
    fn start(&mut self, world: &mut World<SimNode>, contact: NodeNo) {
        replica::start(world, self.node, self.seed, self.saved.take());
        replica::join(world, self.node, contact);
        replica::open(world, self.node, Some(self.disk.clone()));
        let value = Bytes::from_static(b"reading");
        for (key, value) in [
            (
                format!("{PREFIX} kept {}", self.starts),
                Some(value.clone()),
            ),
            (format!("{PREFIX} last {}", self.starts + 1), Some(value)),
            (format!("{PREFIX} last {}", self.starts), None),
        ] {
            replica::write(world, self.node, &mut self.written, key.into(), value);
        }
        self.starts += 1;
    }
}
