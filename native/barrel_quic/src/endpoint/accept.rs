//! The accept loop: passes each incoming connection through the gate, and spawns its handshake.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::engine::Start;
use crate::link::gate::{Gate, GateDecision, Pressure};
use crate::link::hub::Hub;
use crate::socket::routes::is_tunnel;
use crate::util::panics::catch_panic_async;

/// Accepts connections until the socket fails.
pub(super) async fn accept_loop(hub: Arc<Hub>) {
    let mut gate = Gate::default();
    let (ended, mut finished) = mpsc::unbounded_channel();
    loop {
        let incoming = tokio::select! {
            Some(ticket) = finished.recv() => {
                gate.release(ticket);
                continue;
            }
            incoming = hub.engine.next_attempt() => incoming,
        };
        let Some(incoming) = incoming else {
            return;
        };
        // The address of a tunnel cannot be forged, and a Retry token cannot hold it.
        let is_validated =
            incoming.remote_address_validated() || is_tunnel(incoming.remote_address());
        match gate.decide(hub.now(), is_validated) {
            GateDecision::Admit => {}
            GateDecision::Retry => {
                hub.report_pressure(Pressure::Retry, &gate);
                hub.engine.retry(incoming);
                continue;
            }
            GateDecision::Ignore => {
                hub.report_pressure(Pressure::Ignore, &gate);
                hub.engine.ignore(incoming);
                continue;
            }
        }
        let start = hub
            .wake_start(incoming.remote_address())
            .unwrap_or(Start::Accept);
        let Some(connecting) = hub.engine.accept(incoming, start) else {
            continue; // The first packet was invalid.
        };
        let ticket = gate.ticket();
        let (acceptor, guard) = (
            Arc::clone(&hub),
            TicketGuard {
                ticket,
                finished: ended.clone(),
            },
        );
        let from = connecting.remote_address().ip().to_canonical();
        let task = tokio::spawn(async move {
            let _guard = guard;
            // A panic is logged, and the connection closes with the future.
            let _ = catch_panic_async("handshake", acceptor.accept_connection(connecting)).await;
        });
        if gate.register(ticket, task.abort_handle(), from) {
            hub.report_pressure(Pressure::GiveUp, &gate);
        }
    }
}

/// Releases a handshake's slot in the gate when dropped, also when the task is aborted. The channel
/// is bounded by the number of handshakes.
struct TicketGuard {
    ticket: u64,
    finished: mpsc::UnboundedSender<u64>,
}

impl Drop for TicketGuard {
    fn drop(&mut self) {
        // Fails only if the accept loop has ended.
        let _ = self.finished.send(self.ticket);
    }
}
