//! The migration protocol of one link: sends and answers path challenges, and switches the path.
//! See [`paths`](crate::socket::paths) for the message flow.
//!
//! The initiator sends challenges over the new path. When a response arrives over that path, it
//! switches to the path and sends PING, and QUIC validates it again. The acceptor sends each invitation
//! from both its new and its old address, until packets of the link arrive at the new one. An
//! invitation is ignored unless its number is above that of the last one followed. The same counter
//! protects the acceptor's messages about [tunnels](crate::socket::tunnels) from replay.

mod series;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use ring::rand::{SystemRandom, generate};
use tokio::sync::{Mutex as AsyncMutex, Notify};
use tokio::time::sleep;

use self::series::Listener;
pub(crate) use self::series::Series;
use crate::engine::Connection;
use crate::identity::tls::NoExporter;
use crate::link::policy::Trouble;
use crate::socket::challenge::{ChallengeKey, Message, REPORT_SIZE, Token};
use crate::socket::paths::{CandidateSocket, ChallengeHandler, Paths};
use crate::socket::routes::{MAIN, Path, PathKind};

/// A challenge or invitation is repeated after this time plus two round trips.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Most unanswered challenges that are remembered. Older ones have been repeated anyway.
const MAX_PENDING: usize = 16;

/// The migration state of one end of a link.
pub(crate) struct Migrator {
    key: ChallengeKey,
    conn: Connection,
    /// This end is the initiator. For QUIC, only the initiator migrates.
    dialled: bool,
    /// Held during a migration of this end, so that only one runs at a time.
    migrating: AsyncMutex<()>,
    /// Guards the pending challenges and invitations.
    pending: Mutex<Pending>,
    /// The path may have changed.
    path_changed: Notify,
    /// A packet must be sent on the current path.
    must_send: Notify,
    /// Wakes all who wait: the path may have changed.
    progress: Notify,
    /// The path may have failed.
    doubted: Notify,
    /// The path may lose much.
    lossy: Notify,
    /// The initiator has found the path narrow.
    pub(crate) narrow: Notify,
    /// The initiator has asked for an offer.
    pub(crate) requested: Notify,
    /// [`Pending::offered`] has a path.
    offered: Notify,
}

#[derive(Default)]
struct Pending {
    challenges: VecDeque<Challenge>,
    /// Invitations that were sent.
    invitations: u64,
    /// The socket that the peer is invited to.
    invited: Option<u32>,
    /// The latest invitation that was followed.
    followed: u64,
    /// The number of the latest opening or report of the peer.
    reported: u64,
    /// The path of the latest opening.
    offered: Option<Path>,
    /// One for each [`Series`].
    listeners: Vec<Listener>,
}

/// A challenge whose answer moves the link.
struct Challenge {
    number: u64,
    path: Path,
    /// The invitation that it follows, or 0.
    invitation: u64,
}

/// Unguessable, so that a peer cannot redirect its traffic to a third party.
fn random_number() -> Option<u64> {
    let bytes = generate(&SystemRandom::new()).ok()?.expose();
    Some(u64::from_be_bytes(bytes))
}

impl Migrator {
    /// `dialled`: this end is the initiator of the connection.
    pub(crate) fn new(conn: &Connection, dialled: bool) -> Result<Self, NoExporter> {
        Ok(Self {
            key: ChallengeKey::of(conn)?,
            conn: conn.clone(),
            dialled,
            migrating: AsyncMutex::default(),
            pending: Mutex::default(),
            path_changed: Notify::new(),
            must_send: Notify::new(),
            progress: Notify::new(),
            doubted: Notify::new(),
            lossy: Notify::new(),
            narrow: Notify::new(),
            requested: Notify::new(),
            offered: Notify::new(),
        })
    }

    pub(crate) fn token(&self) -> Token {
        self.key.token()
    }

    /// Wakes a running migration, because a packet may have arrived on the new path.
    pub(crate) fn recheck_path(&self) {
        self.path_changed.notify_one();
        self.progress.notify_waiters();
    }

    /// Waits for a condition on the path of the link.
    pub(crate) async fn wait_for(&self, is_reached: impl Fn() -> bool) {
        loop {
            let mut progress = pin!(self.progress.notified());
            progress.as_mut().enable();
            if is_reached() {
                return;
            }
            progress.await;
        }
    }

    /// Waits until a migration has moved the link off this path.
    pub(crate) async fn left(&self, paths: &Paths, path: Path) {
        self.wait_for(|| self.current_path(paths) != path).await;
    }

    /// Reports a trouble that the connection itself cannot see.
    pub(crate) fn doubt(&self, trouble: Trouble) {
        match trouble {
            Trouble::Silence => self.doubted.notify_one(),
            Trouble::Loss => self.lossy.notify_one(),
        }
    }

    /// Waits for [`doubt`](Self::doubt), or for a report of the acceptor.
    pub(crate) async fn doubted(&self) -> Trouble {
        tokio::select! {
            biased;
            () = self.doubted.notified() => Trouble::Silence,
            () = self.lossy.notified() => Trouble::Loss,
        }
    }

    /// Waits for a path on which the acceptor has reached this end.
    pub(crate) async fn offered(&self) -> Path {
        loop {
            if let Some(path) = self.pending.lock().offered.take() {
                return path;
            }
            self.offered.notified().await;
        }
    }

    fn next_number(&self) -> u64 {
        let mut pending = self.pending.lock();
        pending.invitations += 1;
        pending.invitations
    }

    /// Sends a short message about the current path to the other end.
    pub(crate) fn report(&self, paths: &Paths, message: fn(u64) -> Message) {
        let report = self.key.seal(message(self.next_number()));
        paths.send_challenge(
            self.current_path(paths),
            self.conn.local_ip(),
            &report[..REPORT_SIZE],
        );
    }

    /// Sends an opening, which asks the initiator to try this path.
    pub(crate) fn offer(&self, paths: &Paths, path: Path) {
        let opening = self.key.seal(Message::Opening(self.next_number()));
        paths.send_challenge(path, self.conn.local_ip(), &opening);
    }

    /// Returns whether an opening or a report is no replay.
    fn accept_report(&self, number: u64) -> bool {
        let mut pending = self.pending.lock();
        let is_new = number > pending.reported;
        pending.reported = pending.reported.max(number);
        is_new
    }

    /// Waits until this end has migrated. The caller must then send a packet, so that the peer follows.
    pub(crate) async fn moved(&self) {
        self.must_send.notified().await;
    }

    fn current_path(&self, paths: &Paths) -> Path {
        paths.path(self.conn.remote_address(), self.dialled)
    }

    /// Moves this end of the link to another socket. The link stays on its path until the new one
    /// works. If it never works, this never returns.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the link on its path. But an invited peer that has already
    /// received its response still migrates.
    pub(crate) async fn migrate(&self, paths: &Paths, to: &CandidateSocket) {
        let _migrating = self.migrating.lock().await;
        let pause = RETRY_DELAY + 2 * self.conn.rtt();
        let _attempt = AttemptGuard(self, to.socket_id);
        self.pending.lock().invited = Some(to.socket_id);
        let number = self.next_number();
        loop {
            let current = self.current_path(paths);
            if current.socket_id == to.socket_id {
                // The link may have moved together with another link to the same address.
                self.must_send.notify_one();
                return;
            }
            let new = Path {
                socket_id: to.socket_id,
                ..current
            };
            if self.dialled {
                self.challenge(paths, new, 0);
            } else {
                // Invite on both paths. The peer's firewall may drop datagrams from the new
                // socket, and the old path may be dead.
                let from_here = SocketAddr::new(to.address.ip(), 0);
                for (path, address) in [(new, from_here), (current, to.address)] {
                    let invitation = Message::Invitation(number, address);
                    paths.send_challenge(path, self.conn.local_ip(), &self.key.seal(invitation));
                }
            }
            tokio::select! {
                () = self.path_changed.notified() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Sends a challenge on a path. The response moves the link to that path.
    fn challenge(&self, paths: &Paths, path: Path, invitation: u64) {
        let Some(number) = random_number() else {
            return;
        };
        {
            let mut pending = self.pending.lock();
            pending.challenges.truncate(MAX_PENDING - 1);
            pending.challenges.push_front(Challenge {
                number,
                path,
                invitation,
            });
        }
        paths.send_challenge(path, None, &self.key.seal(Message::Challenge(number)));
    }

    fn handle_response(&self, paths: &Paths, path: Path, number: u64) {
        let mut pending = self.pending.lock();
        for listener in &pending.listeners {
            listener.handle_response(path, number);
        }
        let is_answered = |sent: &&Challenge| sent.path == path && sent.number == number;
        let Some(sent) = pending.challenges.iter().find(is_answered) else {
            return;
        };
        pending.followed = pending.followed.max(sent.invitation);
        drop(pending);
        self.move_to(paths, path);
    }

    /// Moves the initiator to a path, which the caller knows to lead to the peer's address.
    pub(crate) fn move_to(&self, paths: &Paths, path: Path) {
        // A late response to an older challenge would move the link back.
        self.pending.lock().challenges.clear();
        if path != self.current_path(paths) {
            paths.set_route(self.conn.remote_address(), path);
        }
        self.recheck_path();
        self.must_send.notify_one();
    }
}

impl ChallengeHandler for Migrator {
    fn handle_datagram(&self, paths: &Paths, path: Path, datagram: &[u8]) {
        match (self.key.open(datagram), self.dialled) {
            (Some(Message::Challenge(number)), false) => {
                let current = self.current_path(paths);
                let here = [Some(current.socket_id), self.pending.lock().invited];
                let has_tunnel = [path, current].map(|one| one.kind()) != [PathKind::Direct; 2];
                if has_tunnel || here.contains(&Some(path.socket_id)) {
                    // Use the source address that the link's packets will have.
                    let response = self
                        .key
                        .seal_padded(Message::Response(number), datagram.len());
                    paths.send_challenge(path, self.conn.local_ip(), &response);
                }
            }
            (Some(Message::Response(number)), true) => self.handle_response(paths, path, number),
            (Some(Message::Invitation(number, address)), true)
                if number > self.pending.lock().followed
                    && self.current_path(paths).kind() == PathKind::Direct =>
            {
                let to = invited_path(self.current_path(paths), path.remote, address);
                self.challenge(paths, to, number);
            }
            (Some(Message::Opening(number)), true)
                if (path.socket_id == MAIN || path.kind() == PathKind::Tcp)
                    && self.accept_report(number) =>
            {
                self.pending.lock().offered = Some(path);
                self.offered.notify_one();
            }
            (Some(Message::Silence(number)), true) if self.accept_report(number) => {
                // The acceptor's NAT may have given it another address.
                let current = self.current_path(paths);
                let are_direct = [path.kind(), current.kind()] == [PathKind::Direct; 2];
                if path != current && are_direct {
                    self.challenge(paths, path, 0);
                }
                self.doubt(Trouble::Silence);
            }
            (Some(Message::Loss(number)), true) if self.accept_report(number) => {
                self.doubt(Trouble::Loss)
            }
            (Some(Message::Narrow(number)), false) if self.accept_report(number) => {
                self.narrow.notify_one()
            }
            (Some(Message::Request(number)), false) if self.accept_report(number) => {
                self.requested.notify_one()
            }
            // Invalid, replayed, or reflected back to its sender.
            _ => {}
        }
    }
}

/// Forgets the challenges and the invitation of one socket when dropped. A late response would
/// otherwise move the link to a closed socket.
struct AttemptGuard<'a>(&'a Migrator, u32);

impl Drop for AttemptGuard<'_> {
    fn drop(&mut self) {
        let Self(session, socket_id) = self;
        let mut pending = session.pending.lock();
        pending
            .challenges
            .retain(|one| one.path.socket_id != *socket_id);
        pending.invited = None;
    }
}

/// The path that an invitation names. Port 0 means the invitation's source address.
fn invited_path(current: Path, source: SocketAddr, address: SocketAddr) -> Path {
    let remote = match address.ip() {
        _ if address.port() == 0 => source,
        ip if ip.is_unspecified() => SocketAddr::new(current.remote.ip(), address.port()),
        _ => address,
    };
    Path { remote, ..current }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invitation_names_an_address_or_its_own_origin() {
        let address = |text: &str| text.parse().expect("an address");
        let current = Path {
            socket_id: 1,
            remote: address("10.0.0.1:7"),
        };
        for (named, expected) in [
            ("0.0.0.0:8", "10.0.0.1:8"),
            ("[::]:8", "10.0.0.1:8"),
            ("10.0.0.2:8", "10.0.0.2:8"),
            ("10.0.0.2:0", "10.0.0.9:9"),
        ] {
            let path = invited_path(current, address("10.0.0.9:9"), address(named));
            assert_eq!((path.socket_id, path.remote), (1, address(expected)));
        }
    }
}
