//! The open application streams of an endpoint, and the acceptors of their tags.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use barrel_quic::endpoint::Endpoint;
use barrel_quic::seam::{Peer, StreamEvents};
use barrel_quic::stream::Stream;
use barrel_quic::stream::pipe::{Limits, Pipe};
use parking_lot::Mutex;
use rustler::{Encoder, Env, LocalPid, ResourceArc};

use super::active::Active;
use super::handle::{OwnerState, StreamContext, StreamHandle};
use crate::node_handle::Shared;
use crate::signal::{self, atoms, build};

/// The application streams of one endpoint.
#[derive(Default)]
pub(crate) struct StreamTable {
    /// Guards the acceptor process of each tag.
    pub(super) tags: Mutex<BTreeMap<Vec<u8>, LocalPid>>,
    /// Guards the open streams, oldest first.
    pub(super) open: Mutex<BTreeMap<u64, Weak<Pipe<StreamContext>>>>,
    opened: AtomicU64,
    pub(super) endpoint: OnceLock<Weak<Endpoint>>,
}

impl StreamTable {
    pub(crate) fn set_endpoint(&self, endpoint: &Arc<Endpoint>) {
        // Called once per endpoint.
        let _ = self.endpoint.set(Arc::downgrade(endpoint));
    }

    /// The open streams, oldest first.
    pub(crate) fn list(&self) -> Vec<Arc<Pipe<StreamContext>>> {
        let open = self.open.lock();
        open.values().filter_map(Weak::upgrade).collect()
    }

    /// Creates a stream that has no QUIC stream yet. Returns `None` if `owner` is dead.
    pub(super) fn create(
        self: &Arc<Self>,
        env: Option<Env<'_>>,
        shared: &Shared,
        (tag, owner, opened_here): (&[u8], LocalPid, bool),
    ) -> Option<ResourceArc<StreamHandle>> {
        let number = self.opened.fetch_add(1, Ordering::Relaxed);
        let context = StreamContext {
            tag: tag.to_vec(),
            opened_here,
            table_entry: (Arc::downgrade(self), number),
            state: Mutex::new(OwnerState {
                owner,
                watcher: None,
                monitor: None,
                active: Active::Off,
                initial_events: Vec::new(),
                fin_delivered: false,
                end_delivered: false,
                readers: Vec::new(),
                writers: Vec::new(),
                is_used: opened_here,
                handle: None,
                peer: None,
                priority: 0,
            }),
        };
        let limits = Limits {
            high: shared.limits.high,
            window: shared.limits.inbox,
        };
        let app_stream = Arc::new(Pipe::new(context, limits));
        self.open.lock().insert(number, Arc::downgrade(&app_stream));
        let handle = ResourceArc::new(StreamHandle { app_stream });
        if !StreamHandle::replace_monitor(&handle, env, owner) {
            self.open.lock().remove(&number);
            return None;
        }
        handle.context().state.lock().handle = Some(handle.clone());
        Some(handle)
    }

    /// Accepts a stream that a peer opened. Returns `None` to refuse it.
    pub(crate) fn incoming(
        self: &Arc<Self>,
        shared: &Shared,
        peer: &Peer,
        tag: &[u8],
        stream: Stream,
    ) -> Option<Arc<dyn StreamEvents>> {
        // Refuse clients: they have no node name to report to the acceptor.
        peer.name.member()?;
        let acceptor = *self.tags.lock().get(tag)?;
        let handle = self.create(None, shared, (tag, acceptor, false))?;
        handle.context().state.lock().peer = Some(peer.clone());
        handle.app_stream.attach(stream);
        let opened = build(|env| {
            let tag = signal::binary(env, tag);
            (
                atoms::opened(),
                handle.clone(),
                tag,
                signal::peer(env, peer),
            )
                .encode(env)
        });
        shared.send_signal(&acceptor, opened);
        Some(Arc::clone(&handle.app_stream) as _)
    }
}
