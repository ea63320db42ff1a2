//! Accepts TCP connections, and limits what one may do before a link uses it.
//!
//! Its datagrams pass the same [gate](crate::link::gate) and handshake as those of UDP.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, sleep_until};

use crate::link::gate::oldest_of_busiest;
use crate::link::hub::Hub;
use crate::socket::paths::{HeldTunnel, OpenTunnel, Paths};
use crate::socket::routes::Path;
use crate::socket::tcp::TcpIo;
use crate::socket::tunnels::TunnelIo;
use crate::util::panics::catch_panic_async;

/// Most connections without a link. A quarter of the descriptors of a shell on macOS.
const MAX_STRANGERS: usize = 64;

/// Most bytes of a connection without a link: a handshake, and the search for the datagram size.
const MAX_STRANGER_BYTES: usize = 256 << 10;

/// A node sends its first datagram at once. The time allows for a slow forwarder.
const FIRST_FRAME: Duration = Duration::from_secs(2);

/// Pause after a failed accept, which usually lacks a descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Guards the connections that may have no link, with the time of their start.
type Strangers = Mutex<BTreeMap<Path, Instant>>;

/// Accepts connections for ever.
pub(super) async fn accept_tcp(listener: TcpListener, hub: Arc<Hub>, paths: Arc<Paths>) {
    let strangers = Arc::new(Strangers::default());
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(cause) => {
                tracing::debug!(%cause, "a TCP connection was not accepted");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Ok(tcp) = TcpIo::new(stream, false) else {
            continue;
        };
        make_room(&hub, &paths, &strangers);
        let (open, held) = paths.open_tunnel(TunnelIo::Tcp(tcp), from);
        strangers.lock().insert(open.path, Instant::now());
        let (hub, strangers) = (Arc::clone(&hub), Arc::clone(&strangers));
        tokio::spawn(async move {
            // A panic is logged, and closes only this connection.
            let _ = catch_panic_async("tcp", serve(&hub, &open, held, &strangers)).await;
            strangers.lock().remove(&open.path);
        });
        // An evicted connection closes before the next one is accepted.
        tokio::task::yield_now().await;
    }
}

fn make_room(hub: &Hub, paths: &Paths, strangers: &Strangers) {
    let mut strangers = strangers.lock();
    if strangers.len() < MAX_STRANGERS {
        return;
    }
    let used = hub.tcp_paths();
    strangers.retain(|path, _| !used.contains(path));
    if let Some(path) = choose_evicted(&strangers) {
        strangers.remove(&path);
        hub.refuse_tcp(path.remote, "too many connections wait for a handshake");
        if let Some(tunnel) = paths.tunnel(path) {
            tunnel.end();
        }
    }
}

/// If there is no room, the oldest connection of the network that has the most.
fn choose_evicted(strangers: &BTreeMap<Path, Instant>) -> Option<Path> {
    let entries = strangers.iter();
    let (_, path) =
        oldest_of_busiest(entries.map(|(path, since)| (path.remote.ip(), (since, path))))?;
    (strangers.len() >= MAX_STRANGERS).then_some(*path)
}

async fn serve(hub: &Hub, open: &OpenTunnel, held: HeldTunnel, strangers: &Strangers) {
    let (bytes, has_link) = (AtomicUsize::new(0), AtomicBool::new(false));
    let find_link = || {
        if !has_link.load(Ordering::Relaxed) && hub.tcp_paths().contains(&open.path) {
            has_link.store(true, Ordering::Relaxed);
        }
        has_link.load(Ordering::Relaxed)
    };
    let admit = |more| {
        let before = bytes.fetch_add(more, Ordering::Relaxed);
        before.saturating_add(more) <= MAX_STRANGER_BYTES || find_link()
    };
    let expire = async {
        let deadline = Instant::now() + hub.handshake_timeout;
        sleep(FIRST_FRAME.min(hub.handshake_timeout)).await;
        if bytes.load(Ordering::Relaxed) == 0 {
            return "no datagram has arrived in time";
        }
        if !find_link() {
            sleep_until(deadline).await;
        }
        if !find_link() {
            return "no node has authenticated in time";
        }
        strangers.lock().remove(&open.path);
        drop(held);
        std::future::pending().await
    };
    let cause = tokio::select! {
        biased;
        result = hub.engine.serve_tcp(open, admit) => match result {
            Ok(()) => return,
            Err(_) => "its bytes are not those of a node",
        },
        cause = expire => cause,
    };
    hub.refuse_tcp(open.path.remote, cause);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_connection_of_the_busiest_address_makes_room() {
        let (start, mut strangers) = (Instant::now(), BTreeMap::new());
        let path = |number: usize| Path {
            socket_id: number as u32,
            remote: ([192, 0, 2, u8::from(number > 2)], 9).into(),
        };
        for number in 0..MAX_STRANGERS {
            assert_eq!(choose_evicted(&strangers), None);
            strangers.insert(path(number), start + Duration::from_secs(number as u64));
        }
        assert_eq!(choose_evicted(&strangers), Some(path(3)));
    }
}
