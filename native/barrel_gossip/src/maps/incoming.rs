//! Takes the pages that the disk thread reads.
//!
//! That thread runs one load at a time, so all pages belong to the next result that it sends.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use barrel_node::{MapConfig, MapLoader, Topic};

use super::DiskCopy;
use crate::Shared;
use crate::driver::{Driver, Input};
use crate::persist::{PageSink, Rows};

/// The disk thread notices within this time that the node has stopped during a load.
const STOP_CHECK: Duration = Duration::from_secs(1);

/// Some rows of a map.
pub(crate) struct Page {
    map: Topic,
    config: MapConfig,
    rows: Rows,
    /// Requests the next page. Dropping it skips the rest of the map.
    next: mpsc::Sender<()>,
}

/// What the running load has brought so far.
#[derive(Default)]
pub(super) struct Incoming {
    /// The maps that are not open yet.
    pub(super) loaders: BTreeMap<Topic, MapLoader>,
    /// The rows with which open maps are merged.
    pub(super) rows: BTreeMap<Topic, Rows>,
}

/// Sends pages to the node thread, and stays one page ahead of it.
pub(super) fn page_sink(shared: &Shared, config: MapConfig) -> PageSink {
    let inputs = shared.inputs.clone();
    Box::new(move |map, rows| {
        let (next, requested) = mpsc::channel();
        let page = Page {
            map,
            config: config.clone(),
            rows,
            next,
        };
        // A page that is sent while the node stops can stay in the closed channel.
        let _ = inputs.send(Input::Page(page));
        loop {
            match requested.recv_timeout(STOP_CHECK) {
                Ok(()) => return ControlFlow::Continue(()),
                Err(RecvTimeoutError::Timeout) if !inputs.is_closed() => {}
                Err(_) => return ControlFlow::Break(()),
            }
        }
    })
}

impl Driver {
    pub(crate) fn on_page(&mut self, page: Page) {
        let Page {
            map,
            config,
            rows,
            next,
        } = page;
        let is_open = self.node.map(map).is_some();
        let needs_merge = self.node.is_map_unread(map)
            || self.persistence.persistent.get(&map) == Some(&DiskCopy::Reading);
        if is_open && !needs_merge {
            return;
        }
        // The disk thread waits for this message.
        let _ = next.send(());
        let now = self.now();
        let incoming = &mut self.persistence.incoming;
        if is_open {
            incoming.rows.entry(map).or_default().extend(rows);
        } else {
            let begin = || MapLoader::new(now, self.node.id(), config);
            incoming.loaders.entry(map).or_insert_with(begin).add(rows);
        }
    }

    /// Drops the pages of a load that an earlier gossip node has requested.
    pub(crate) fn drop_pages(&mut self) {
        self.persistence.incoming = Incoming::default();
    }
}
