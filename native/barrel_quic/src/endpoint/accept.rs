//! The accept loop: passes each incoming connection through the gate and the backlog, and spawns its
//! handshake.

use std::future::ready;
use std::sync::Arc;

use quinn_proto::Incoming;
use tokio::sync::mpsc;
use tokio::task::yield_now;

use crate::engine::Start;
use crate::link::backlog::{Backlog, Turn};
use crate::link::gate::{Gate, GateDecision, Pressure};
use crate::link::hub::Hub;
use crate::socket::routes::is_tunnel;
use crate::util::panics::catch_panic_async;

struct Acceptor {
    hub: Arc<Hub>,
    gate: Gate,
    backlog: Backlog<Incoming>,
    /// Receives the tickets of the handshakes that have ended.
    finished: mpsc::UnboundedSender<u64>,
}

/// Accepts connections until the socket fails.
pub(super) async fn accept_loop(hub: Arc<Hub>) {
    let (finished, mut tickets) = mpsc::unbounded_channel();
    let mut acceptor = Acceptor {
        hub: Arc::clone(&hub),
        gate: Gate::default(),
        backlog: Backlog::new(),
        finished,
    };
    loop {
        tokio::select! {
            biased;
            Some(ticket) = tickets.recv() => acceptor.gate.release(ticket),
            incoming = hub.engine.next_attempt() => match incoming {
                Some(incoming) => acceptor.handle_attempt(incoming),
                None => return,
            },
            () = ready(()), if !acceptor.backlog.is_empty() => {
                acceptor.serve_backlog();
                // The links, and the handshakes that have begun, go before the next one.
                yield_now().await;
            }
        }
    }
}

impl Acceptor {
    fn handle_attempt(&mut self, incoming: Incoming) {
        let now = self.hub.now();
        let from = incoming.remote_address();
        // The address of a tunnel cannot be forged, and a Retry token cannot hold it.
        let is_validated = incoming.remote_address_validated() || is_tunnel(from);
        if !is_validated && self.backlog.is_slow(now) {
            return self.hub.engine.retry(incoming);
        }
        match self.gate.decide(now, is_validated, self.backlog.len()) {
            GateDecision::Admit => {
                if let Some(former) = self.backlog.push(now, incoming, from, is_validated) {
                    self.hub.engine.ignore(former);
                }
            }
            GateDecision::Retry => {
                self.hub.report_pressure(Pressure::Retry, &self.gate);
                self.hub.engine.retry(incoming);
            }
            GateDecision::Ignore => {
                self.hub.report_pressure(Pressure::Ignore, &self.gate);
                self.hub.engine.ignore(incoming);
            }
        }
    }

    /// Begins at most one handshake.
    fn serve_backlog(&mut self) {
        while let Some(turn) = self.backlog.pop(self.hub.now()) {
            match turn {
                Turn::Accept(incoming) => return self.start_handshake(incoming),
                Turn::Retry(incoming) => self.hub.engine.retry(incoming),
                Turn::Ignore(incoming) => self.hub.engine.ignore(incoming),
            }
        }
    }

    fn start_handshake(&mut self, incoming: Incoming) {
        let hub = Arc::clone(&self.hub);
        let start = hub
            .wake_start(incoming.remote_address())
            .unwrap_or(Start::Accept);
        let Some(connecting) = hub.engine.accept(incoming, start) else {
            return; // The first packet was invalid.
        };
        let ticket = self.gate.ticket();
        let guard = TicketGuard {
            ticket,
            finished: self.finished.clone(),
        };
        let from = connecting.remote_address().ip().to_canonical();
        let task = tokio::spawn(async move {
            let _guard = guard;
            // A panic is logged, and the connection closes with the future.
            let _ = catch_panic_async("handshake", hub.accept_connection(connecting)).await;
        });
        if self.gate.register(ticket, task.abort_handle(), from) {
            self.hub.report_pressure(Pressure::GiveUp, &self.gate);
        }
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        // quinn logs a warning for an attempt that is dropped undecided.
        for incoming in self.backlog.drain() {
            self.hub.engine.ignore(incoming);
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
