//! The handle by which the layer above controls a stream, and the end of the stream.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use quinn_proto::StreamId;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::turn::BULK;
use super::{Core, Demand, Pipes, RecvStream, SendStream, Watch};
use crate::seam::{StreamEnd, StreamEvents};

/// The prefix of the tags that barrel_p2p itself uses, such as those of distribution and gossip.
pub const OWN_TAGS: &[u8] = b"barrel_p2p:";

/// The [rank](Stream::rank) of distribution and gossip, above every priority of an application.
pub(super) const OWN_RANK: u16 = u16::MAX;

/// A locally closed application stream is reset when the peer reads nothing for this long. The
/// peer's reader may be busy with earlier data, so the time is generous.
const ABANDONED_TIMEOUT: Duration = Duration::from_mins(15);

/// How long a closed stream may take to send what is queued. Matches the time
/// that OTP's carriers give a dying connection (`death_row`).
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The handle of a stream for the layer above. Cheap to clone; calls never block.
#[derive(Clone, Debug)]
pub struct Stream(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The stream carries distribution or gossip.
    own: bool,
    /// The priority of an application stream.
    priority: AtomicU8,
    pipes: Arc<Pipes>,
    /// Another pipe of the link needs the credit that the sender of this one does not use.
    recall: AtomicBool,
    /// Set when the engine starts to serve the stream.
    link: OnceLock<(Weak<Core>, StreamId)>,
    /// The stream is in the mailbox of its link.
    marked: AtomicBool,
    /// The stream waits for the next turn of its link's task.
    postponed: AtomicBool,
    direct: AtomicBool,
    transient: AtomicBool,
    queue_target: AtomicUsize,
    /// One more than the bytes that an abandoned stream has sent; 0 while the stream is in use.
    abandoned: AtomicU64,
    /// The end that the layer above has requested: `OPEN` (none), `FINISH`, or `RESET` + code.
    decision: AtomicU64,
    /// `decision` or `abandoned` has changed.
    changed: Notify,
    #[cfg(test)]
    resumed: AtomicBool,
}

const OPEN: u64 = 0;
const FINISH: u64 = 1;
const RESET: u64 = 2;

impl Stream {
    /// A stream that shares nothing with others.
    pub(crate) fn new(tag: &[u8]) -> Self {
        Self::among(tag, Arc::default())
    }

    /// A stream of the link that has these pipes.
    pub(crate) fn among(tag: &[u8], pipes: Arc<Pipes>) -> Self {
        Self(Arc::new(Shared {
            own: tag.starts_with(OWN_TAGS),
            pipes,
            ..Shared::default()
        }))
    }

    /// Sets the priority of an application stream. A stream with a higher priority sends first, as
    /// long as it has data.
    pub fn set_priority(&self, priority: u8) {
        self.0.priority.store(priority, Ordering::Relaxed);
    }

    /// Declares that the stream is cheap to replace, so that its link need not stay for it. The stream
    /// ends when the link falls silent, and its end is no loss. An unused link closes soon
    /// after such a stream. Call this in the callback that passes the stream.
    pub fn set_transient(&self) {
        self.0.transient.store(true, Ordering::Relaxed);
    }

    /// Notifies the transport that there are bytes to send.
    pub fn request_write(&self) {
        if !self.0.marked.swap(true, Ordering::SeqCst)
            && let Some((core, id)) = self.link()
        {
            core.mark(id);
        }
    }

    /// Resumes reading after [`StreamEvents::want`] has returned 0.
    pub fn resume(&self) {
        #[cfg(test)]
        self.0.resumed.store(true, Ordering::SeqCst);
        self.request_write();
    }

    /// From now on the [`StreamEvents`], except `closed`, may also be called by any thread that is in
    /// [`send_now`](Self::send_now) or [`Watch::read`].
    pub fn set_direct(&self) {
        self.0.direct.store(true, Ordering::Relaxed);
        self.announce_direct();
    }

    fn announce_direct(&self) {
        // If two threads bind the stream and make it direct at once, at least one sees both changes.
        fence(Ordering::SeqCst);
        if let Some((core, _)) = self.link().filter(|_| self.is_direct()) {
            core.allow_schedulers();
        }
    }

    /// Like [`request_write`](Self::request_write), but a direct stream sends on the calling thread if its link is free.
    pub fn send_now(&self) {
        if !self.link().is_some_and(|(core, id)| core.try_send(id)) {
            self.request_write();
        }
    }

    /// Reports whether the latest packets of this stream were many small ones. Schedulers then keep larger turns.
    pub fn set_many_calls(&self, has_many: bool) {
        if let Some((core, _)) = self.link() {
            core.set_many_calls(has_many);
        }
    }

    /// Whether a scheduler should leave this many queued bytes to the I/O thread.
    pub(crate) fn is_bulk(&self, bytes: usize) -> bool {
        let is_beyond = |(core, _): (Arc<Core>, _)| bytes >= core.bulk(Instant::now());
        bytes >= BULK && self.link().is_none_or(is_beyond)
    }

    /// Lets the link send what is queued when its timer expires, within 200 ms. So the data leaves even
    /// if a long NIF keeps the caller from calling [`send_now`](Self::send_now). Returns false, and has
    /// no effect, if the link is idle.
    pub fn send_later(&self) -> bool {
        let is_postponed = self.0.postponed.swap(true, Ordering::SeqCst)
            || self.link().is_some_and(|(core, id)| core.postpone(id));
        if !is_postponed {
            self.0.postponed.store(false, Ordering::SeqCst);
        }
        is_postponed
    }

    /// Counts a delivery that another thread had to signal. If they are frequent and the socket is
    /// free, returns a watch and a descriptor to wait for. The task of the socket calls `on_revoke`
    /// when the watch is no longer valid.
    pub fn request_watch(
        &self,
        demand: &mut Demand,
        on_revoke: impl FnOnce() + Send + 'static,
    ) -> Option<(Watch, OwnedFd)> {
        let (core, _) = self.link()?;
        core.engine()?.request_watch(&core, demand, on_revoke)
    }

    /// The current local and remote address of the link, if it exists. `dialled`: this end is its initiator.
    pub fn addresses(&self, dialled: bool) -> Option<(SocketAddr, SocketAddr)> {
        self.link()?.0.addresses(dialled)
    }

    /// Bytes that the layer above must queue to keep a full link busy.
    pub(crate) fn queue_target(&self) -> usize {
        self.0.queue_target.load(Ordering::Relaxed)
    }

    /// Sends what is queued, then ends the stream.
    pub fn finish(&self) {
        self.decide(FINISH);
    }

    /// Drops what is queued and resets the stream with `code`.
    pub fn reset(&self, code: u64) {
        self.decide(RESET.saturating_add(code));
    }

    fn decide(&self, decision: u64) {
        if self.0.decision.fetch_max(decision, Ordering::AcqRel) < decision {
            self.0.changed.notify_one();
            self.request_write();
        }
    }

    /// Whether `resume` was called since the last call of this function.
    #[cfg(test)]
    pub(crate) fn was_resumed(&self) -> bool {
        self.0.resumed.swap(false, Ordering::SeqCst)
    }

    fn link(&self) -> Option<(Arc<Core>, StreamId)> {
        let (core, id) = self.0.link.get()?;
        Some((core.upgrade()?, *id))
    }

    fn decision(&self) -> u64 {
        self.0.decision.load(Ordering::Acquire)
    }
}

/// The engine's side.
impl Stream {
    pub(crate) fn bind(&self, core: &Arc<Core>, id: StreamId) {
        self.0.link.get_or_init(|| (Arc::downgrade(core), id));
        self.announce_direct();
    }

    /// Must be called before the stream is served, so that no later `request_write` is lost.
    pub(crate) fn clear_mark(&self) {
        self.0.marked.swap(false, Ordering::SeqCst);
        self.0.postponed.swap(false, Ordering::SeqCst);
    }

    /// Whether both handles belong to one stream.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Differs between the streams that exist at one time.
    pub(super) fn key(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    pub(crate) fn pipes(&self) -> &Pipes {
        &self.0.pipes
    }

    pub(super) fn request_recall(&self) {
        self.0.recall.store(true, Ordering::SeqCst);
        self.request_write();
    }

    /// Whether a recall was requested since the last call.
    pub(crate) fn take_recall(&self) -> bool {
        self.0.recall.swap(false, Ordering::SeqCst)
    }

    pub(crate) fn is_own(&self) -> bool {
        self.0.own
    }

    /// The stream with the higher rank writes first.
    pub(crate) fn rank(&self) -> u16 {
        if self.0.own {
            OWN_RANK
        } else {
            self.0.priority.load(Ordering::Relaxed).into()
        }
    }

    pub(crate) fn is_transient(&self) -> bool {
        self.0.transient.load(Ordering::Relaxed)
    }

    pub(crate) fn is_direct(&self) -> bool {
        self.0.direct.load(Ordering::Relaxed)
    }

    /// The layer above has finished or reset the stream.
    pub(crate) fn is_decided(&self) -> bool {
        self.decision() != OPEN
    }

    pub(crate) fn is_reset(&self) -> bool {
        self.decision() >= RESET
    }

    pub(crate) fn set_queue_target(&self, bytes: usize) {
        self.0.queue_target.store(bytes, Ordering::Relaxed);
    }

    /// Notes that the stream is closed locally and waits only for the peer. Its timeout restarts
    /// whenever `sent` has grown.
    pub(crate) fn note_abandoned(&self, sent: u64) {
        if self.0.abandoned.swap(sent + 1, Ordering::AcqRel) != sent + 1 {
            self.0.changed.notify_one();
        }
    }
}

/// Lets the engine move bytes until the stream ends. The caller reports the end.
pub(crate) async fn serve(
    stream: &Stream,
    mut send: SendStream,
    mut recv: RecvStream,
    events: Arc<dyn StreamEvents>,
) -> StreamEnd {
    let end = tokio::select! {
        biased;
        end = recv.serve(stream, events) => end,
        () = wait_for_reset(stream) => StreamEnd::Local,
    };
    let decision = stream.decision();
    if decision >= RESET {
        send.reset(decision - RESET);
    }
    match end {
        _ if decision == OPEN => end,
        StreamEnd::Panicked => end,
        // The queued data of an application did not all arrive, so report the failure.
        StreamEnd::Link(_) | StreamEnd::Reset(_) if decision == FINISH && !stream.0.own => end,
        // The peer may have ended while this side was closing.
        _ => StreamEnd::Local,
    }
}

/// Returns when the layer above resets the stream, or when a closing stream times out.
///
/// # Cancel safety
/// Holds no state.
async fn wait_for_reset(stream: &Stream) {
    let Stream(shared) = stream;
    while !stream.is_reset() {
        let limit = if shared.own && stream.is_decided() {
            CLOSE_TIMEOUT
        } else if shared.abandoned.load(Ordering::Acquire) > 0 {
            ABANDONED_TIMEOUT
        } else {
            shared.changed.notified().await;
            continue;
        };
        if timeout(limit, shared.changed.notified()).await.is_err() {
            shared.decision.fetch_max(RESET, Ordering::AcqRel);
        }
    }
}
