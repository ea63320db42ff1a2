//! One link and the paths it could take: asks whether one works, answers the peer who
//! asks, and moves. [`paths`](crate::socket::paths) tells the whole.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::sync::{Mutex as Turn, Notify};
use tokio::time::sleep;

use crate::engine::Connection;
use crate::identity::tls::NoExporter;
use crate::socket::challenge::{Message, Seal, Token};
use crate::socket::paths::{Paths, Tried};
use crate::socket::routes::Path;

/// Time for an answer, beside two round trips, until the question is repeated.
const ANSWER: Duration = Duration::from_millis(50);

/// Challenges without an answer that are remembered. Older ones are repeated anyway.
const MAX_ASKED: usize = 16;

/// What one end of a link says and hears of its paths.
pub(crate) struct Session {
    seal: Seal,
    conn: Connection,
    /// This end dialled: to QUIC it is the one that moves.
    dialled: bool,
    /// Held by the one who moves this end.
    turn: Turn<()>,
    /// Guards what was asked.
    asked: Mutex<Asked>,
    /// The path may have changed.
    turned: Notify,
    /// A packet has to leave over the path that there is now.
    speak: Notify,
}

#[derive(Default)]
struct Asked {
    challenges: VecDeque<Challenge>,
    /// Invitations that were sent.
    invitations: u64,
    /// The socket that the peer is invited to.
    invited: Option<u32>,
    /// The latest invitation that was followed.
    followed: u64,
}

struct Challenge {
    number: u64,
    path: Path,
    /// The invitation that it follows, or 0.
    invitation: u64,
}

impl Session {
    /// That of a connection, at the end that dialled or at the other.
    pub(crate) fn new(conn: &Connection, dialled: bool) -> Result<Self, NoExporter> {
        Ok(Self {
            seal: Seal::of(conn)?,
            conn: conn.clone(),
            dialled,
            turn: Turn::default(),
            asked: Mutex::default(),
            turned: Notify::new(),
            speak: Notify::new(),
        })
    }

    pub(crate) fn token(&self) -> Token {
        self.seal.token()
    }

    /// Something came over the link: perhaps from elsewhere.
    pub(crate) fn look(&self) {
        self.turned.notify_one();
    }

    /// Waits until this end has moved, so that something must be sent for the peer to follow.
    pub(crate) async fn moved(&self) {
        self.speak.notified().await;
    }

    fn now(&self, paths: &Paths) -> Path {
        paths.path(self.conn.remote_address(), self.dialled)
    }

    /// Moves this end of the link to another socket. Takes for ever if the peer cannot be
    /// reached from there; until it can, the link stays where it is.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the link where it is; but if the peer was invited and has had its
    /// answer, it still comes.
    pub(crate) async fn migrate(&self, paths: &Paths, to: &Tried) {
        let _turn = self.turn.lock().await;
        let pause = ANSWER + 2 * self.conn.rtt();
        let _trial = Trial(self, to.wire);
        let number = {
            let mut asked = self.asked.lock();
            asked.invited = Some(to.wire);
            asked.invitations += 1;
            asked.invitations
        };
        loop {
            let now = self.now(paths);
            if now.wire == to.wire {
                // Perhaps with another link to the same address.
                self.speak.notify_one();
                return;
            }
            let new = Path {
                wire: to.wire,
                ..now
            };
            if self.dialled {
                self.challenge(paths, new, 0);
            } else {
                // A firewall before the peer lets pass only what comes from where the peer has
                // sent to; and the old path may be dead. So it is told over both.
                let from_here = SocketAddr::new(to.address.ip(), 0);
                for (path, address) in [(new, from_here), (now, to.address)] {
                    let invitation = Message::Invitation(number, address);
                    paths.tell(path, self.conn.local_ip(), &self.seal.seal(invitation));
                }
            }
            tokio::select! {
                () = self.turned.notified() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Asks whether a path works; the answer moves the link there.
    fn challenge(&self, paths: &Paths, path: Path, invitation: u64) {
        // Not to be guessed by a peer that wants its own packets sent to others.
        let mut number = [0; 8];
        if SystemRandom::new().fill(&mut number).is_err() {
            return;
        }
        let number = u64::from_be_bytes(number);
        {
            let mut asked = self.asked.lock();
            asked.challenges.truncate(MAX_ASKED - 1);
            asked.challenges.push_front(Challenge {
                number,
                path,
                invitation,
            });
        }
        paths.tell(path, None, &self.seal.seal(Message::Challenge(number)));
    }

    /// Takes a datagram that came over a path.
    pub(crate) fn hear(&self, paths: &Paths, path: Path, datagram: &[u8]) {
        match (self.seal.open(datagram), self.dialled) {
            (Some(Message::Challenge(number)), false) => {
                let here = [Some(self.now(paths).wire), self.asked.lock().invited];
                if here.contains(&Some(path.wire)) {
                    // From where the packets of the link will come.
                    let response = self.seal.seal(Message::Response(number));
                    paths.tell(path, self.conn.local_ip(), &response);
                }
            }
            (Some(Message::Response(number)), true) => {
                let answers = |asked: &Challenge| asked.number == number && asked.path == path;
                let answered = {
                    let mut asked = self.asked.lock();
                    let answered = asked.challenges.iter().find(|one| answers(one));
                    let invitation = answered.map(|challenge| challenge.invitation);
                    if let Some(invitation) = invitation {
                        // Late answers would lead back.
                        asked.challenges.clear();
                        asked.followed = asked.followed.max(invitation);
                    }
                    invitation.is_some()
                };
                if answered {
                    paths.lead(self.conn.remote_address(), path);
                    self.turned.notify_one();
                    self.speak.notify_one();
                }
            }
            (Some(Message::Invitation(number, address)), true)
                if number > self.asked.lock().followed =>
            {
                let to = invited(self.now(paths), path.remote, address);
                self.challenge(paths, to, number);
            }
            // Somebody repeats what the peer has said, or what this end has.
            _ => {}
        }
    }
}

/// One socket is tried for one link. Then it is forgotten: a late answer would lead the link to one that is
/// closed.
struct Trial<'a>(&'a Session, u32);

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        let Self(session, wire) = self;
        let mut asked = session.asked.lock();
        asked.challenges.retain(|one| one.path.wire != *wire);
        asked.invited = None;
    }
}

/// The path to an address that the peer names: port 0 is where the invitation came from.
fn invited(now: Path, came: SocketAddr, address: SocketAddr) -> Path {
    let remote = match address.ip() {
        _ if address.port() == 0 => came,
        ip if ip.is_unspecified() => SocketAddr::new(now.remote.ip(), address.port()),
        _ => address,
    };
    Path { remote, ..now }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invitation_names_an_address_or_its_own_origin() {
        let address = |text: &str| text.parse().expect("an address");
        let now = Path {
            wire: 1,
            remote: address("10.0.0.1:7"),
        };
        for (named, expected) in [
            ("0.0.0.0:8", "10.0.0.1:8"),
            ("[::]:8", "10.0.0.1:8"),
            ("10.0.0.2:8", "10.0.0.2:8"),
            ("10.0.0.2:0", "10.0.0.9:9"),
        ] {
            let path = invited(now, address("10.0.0.9:9"), address(named));
            assert_eq!((path.wire, path.remote), (1, address(expected)));
        }
    }
}
