//! What the acceptor does for the path of a link. It reports troubles, which may have only one
//! direction, and offers the paths that only it can open.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::Hub;
use crate::identity::name::NodeName;
use crate::link::Link;
use crate::link::migration::Migrator;
use crate::link::policy::traffic::{TrafficMeter, Usage};
use crate::link::policy::{ANSWER_TIME, Trouble, direct_pause};
use crate::socket::challenge::Message;
use crate::socket::routes::{MAIN, Path, PathKind};
use crate::util::panics::catch_panic_async;

/// The pause between two reports.
const REPORT_PAUSE: Duration = Duration::from_secs(1);

/// How long an offered TCP connection waits for the link, in answer times. A trial needs six round trips.
const OFFER_LIFETIME: u32 = 12;

impl Hub {
    /// Never ends.
    pub(super) async fn assist(
        self: &Arc<Self>,
        link: &Arc<Link>,
        migrator: &Migrator,
        name: &NodeName,
    ) -> ! {
        let (mut meter, mut usage) = (TrafficMeter::default(), Usage::Open);
        let (mut path, mut quiet_until) = (link.path(), Instant::now());
        let (mut offers, mut offered_at) = (0, self.now());
        let mut connections = JoinSet::new();
        loop {
            let is_tunnelled = path.kind() != PathKind::Direct;
            let offer_at = is_tunnelled.then(|| offered_at + direct_pause(usage, offers + 1));
            let trouble = tokio::select! {
                biased;
                () = migrator.left(&self.paths, path) => {
                    (path, offers, offered_at) = (link.path(), 0, self.now());
                    self.path_log.lock().clear_narrow(name);
                    continue;
                }
                () = migrator.narrow.notified() => {
                    self.path_log.lock().note_narrow(self.now(), name);
                    continue;
                }
                () = migrator.requested.notified() => {
                    self.offer_tcp(link, name, &mut connections);
                    continue;
                }
                Some(_) = connections.join_next() => continue,
                trouble = link.next_trouble(migrator, quiet_until) => trouble,
                () = self.sleep_until(Some(meter.due_at())) => {
                    let sample = link.sample_traffic(self.now(), &mut meter);
                    usage = sample.usage;
                    if !sample.is_lossy {
                        continue;
                    }
                    Trouble::Loss
                }
                () = self.sleep_until(offer_at) => {
                    (offers, offered_at) = (offers + 1, self.now());
                    self.offer_direct_paths(migrator, name);
                    continue;
                }
            };
            quiet_until = Instant::now() + REPORT_PAUSE;
            match trouble {
                Trouble::Silence => {
                    migrator.report(&self.paths, Message::Silence);
                    self.alert_initiator(link, name);
                }
                Trouble::Loss => migrator.report(&self.paths, Message::Loss),
            }
            self.pass_on_trouble(path, trouble);
            self.offer_tcp(link, name, &mut connections);
            if is_tunnelled {
                self.offer_direct_paths(migrator, name);
            }
        }
    }

    /// These datagrams also open the NAT or firewall of this node.
    fn offer_direct_paths(&self, migrator: &Migrator, name: &NodeName) {
        for remote in self.addresses_of(name) {
            let socket_id = MAIN;
            migrator.offer(&self.paths, Path { socket_id, remote });
        }
    }

    /// Connects to the initiator's TCP port, if the initiator cannot connect to this node.
    fn offer_tcp(
        self: &Arc<Self>,
        link: &Arc<Link>,
        name: &NodeName,
        connections: &mut JoinSet<()>,
    ) {
        let is_behind_nat = self
            .upper
            .directory()
            .is_some_and(|all| all.is_behind_nat());
        let is_dialable = self.tunnels.tcp_port.is_some() && !is_behind_nat;
        let has_tcp = link.path().kind() == PathKind::Tcp && link.is_answering();
        let is_wanted = self.scope_of(link).is_some() && !self.is_cut_off(name);
        if is_dialable || has_tcp || !is_wanted || !connections.is_empty() {
            return;
        }
        for address in self.tcp_addresses(name, &self.addresses_of(name)) {
            let (hub, link) = (Arc::clone(self), Arc::clone(link));
            connections.spawn(async move {
                // A panic is logged, and closes only this connection.
                let _ = catch_panic_async("offer", hub.offer_connection(&link, address)).await;
            });
        }
    }

    async fn offer_connection(&self, link: &Link, address: SocketAddr) -> Option<()> {
        let migrator = link.migrator.as_deref()?;
        let connecting = timeout(4 * ANSWER_TIME + link.answer_time(), self.open_tcp(address));
        let new = connecting.await.ok()?.ok()?;
        let (before, offered) = (link.path(), new.path);
        // A sweep closes the connection, because the link may move to it at the last moment.
        let _held = new.keep();
        migrator.offer(&self.paths, offered);
        let waiting = async {
            tokio::select! {
                () = migrator.left(&self.paths, before) => {}
                () = self.paths.tunnel_ended(offered) => {}
            }
        };
        timeout(OFFER_LIFETIME * link.answer_time(), waiting)
            .await
            .ok()
    }
}
