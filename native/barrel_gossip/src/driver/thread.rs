//! Starts the node thread, and restarts the gossip node after a panic.

use std::sync::{Arc, OnceLock, Weak};

use barrel_node::Saved;
use barrel_node::hlc;
use barrel_quic::endpoint::Endpoint;
use barrel_quic::seam::Code;
use tokio::sync::mpsc;

use super::{DiskOrCause, Driver, Input};
use crate::keys::NodeKeys;
use crate::persist::Disk;
use crate::{GossipHooks, Notification, Settings, Shared, clock};

/// That of the first gossip node in this VM. Presence outlasts a new endpoint.
static FIRST_INCARNATION: OnceLock<u64> = OnceLock::new();

/// Starts the node thread and the disk thread.
pub(crate) fn start(
    mut settings: Settings,
    shared: Weak<Shared>,
    endpoint: Weak<Endpoint>,
    hooks: Arc<dyn GossipHooks>,
    inputs: mpsc::UnboundedReceiver<Input>,
) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()?;
    let disk = open_disk(&mut settings, &shared)?;
    std::thread::Builder::new()
        .name("barrel node".into())
        .spawn(move || {
            runtime.block_on(run_with_restarts(
                settings, &disk, &shared, &endpoint, &hooks, inputs,
            ));
        })?;
    Ok(())
}

/// Loads the saved state into `settings` and starts the disk thread, if there is a store file.
fn open_disk(settings: &mut Settings, shared: &Weak<Shared>) -> std::io::Result<DiskOrCause> {
    let none: Arc<str> = "the node is closing".into();
    let mut file = match std::mem::replace(&mut settings.disk, Err(none)) {
        Ok(file) => file,
        Err(cause) => return Ok(Err(cause)),
    };
    if file.failure().is_none() {
        match file.saved(&NodeKeys::new(settings)) {
            Ok(saved) => settings.saved = Some(saved),
            // The disk thread retries.
            Err(error) => {
                tracing::error!(cause = %error, remedy = error.remedy(), "the stores cannot be read");
            }
        }
    }
    if settings.saved.is_none() {
        // An earlier gossip node on this endpoint may already have used the configured incarnation.
        settings.saved.insert(Saved::default()).incarnation = clock::read().time_ms();
    }
    let Some(shared) = shared.upgrade() else {
        return Ok(Err("the node is closing".into()));
    };
    let inputs = shared.inputs.downgrade();
    let report = move |report| {
        // Without a receiver the node has stopped.
        if let Some(inputs) = inputs.upgrade() {
            let _ = inputs.send(Input::Disk(report));
        }
    };
    Ok(Ok(Arc::new(Disk::start(file, Box::new(report))?)))
}

/// Runs the gossip node, and restarts it with the next incarnation after a panic. The QUIC links
/// and their other streams are not affected.
async fn run_with_restarts(
    mut settings: Settings,
    disk: &DiskOrCause,
    shared: &Weak<Shared>,
    endpoint: &Weak<Endpoint>,
    hooks: &Arc<dyn GossipHooks>,
    mut inputs: mpsc::UnboundedReceiver<Input>,
) {
    let mut saved = settings.saved.take().unwrap_or_default();
    let mut incarnation = settings
        .incarnation
        .max(saved.incarnation.saturating_add(1));
    let first = *FIRST_INCARNATION.get_or_init(|| incarnation);
    settings.node.first_incarnation = Some(first.min(incarnation));
    // Nothing else runs on this thread yet. The inputs wait in their queue.
    std::thread::sleep(hlc::start_delay(
        saved.clock_floor_ms,
        clock::read().time_ms(),
    ));
    let mut first_events = Vec::new();
    loop {
        settings.saved = Some(saved.clone());
        let mut driver = Driver::new(&settings, disk, incarnation, shared, endpoint, hooks);
        driver.events = first_events;
        if let Ok(disk) = disk {
            driver.events.push(Notification::Disk(disk.state()));
        }
        let result =
            barrel_quic::util::panics::catch_panic_async("gossip node", driver.run(&mut inputs))
                .await;
        if result.is_ok() {
            return driver.close_all();
        }
        driver.edits.clear();
        driver.reset_all(Code::Internal);
        incarnation = incarnation.max(driver.node.record().claims().incarnation) + 1;
        let reached = driver.node.clock().latest().wall_time().saturating_add(1);
        saved.clock_floor_ms = saved.clock_floor_ms.max(reached);
        if let Some(shared) = shared.upgrade() {
            shared.inbox.clear();
            shared.members.lock().clear();
            // The node may have been suspended.
            shared.peers.lock().set_closed(false);
        }
        first_events = vec![Notification::Restarted];
    }
}
