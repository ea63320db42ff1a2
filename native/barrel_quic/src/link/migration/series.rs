//! Measures a path with challenges whose answers do not move the link.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::{Migrator, random_number};
use crate::link::policy::ANSWER_TIME;
use crate::seam::PathFailure;
use crate::socket::challenge::Message;
use crate::socket::paths::Paths;
use crate::socket::routes::Path;

/// A path passes a trial if it answers nearly all of a burst. With half of the datagrams lost in each
/// direction, one trial in 2,600 passes, and with a twentieth four in five.
const TRIAL_CHALLENGES: usize = 8;
const TRIAL_ANSWERS: usize = 7;

/// Most challenges of one series. Further ones are not sent.
const MAX_CHALLENGES: usize = 256;

/// Challenges with consecutive numbers on one path. For the initiator.
pub(crate) struct Series<'a> {
    migrator: &'a Migrator,
    paths: &'a Paths,
    path: Path,
    size: usize,
    first: u64,
    /// When each unanswered challenge was sent.
    sent: Vec<Option<Instant>>,
    answers: mpsc::Receiver<(usize, Instant)>,
}

/// The end of a series that gets the responses.
pub(super) struct Listener {
    path: Path,
    first: u64,
    answers: mpsc::Sender<(usize, Instant)>,
}

impl Listener {
    pub(super) fn handle_response(&self, path: Path, number: u64) {
        let index = number.wrapping_sub(self.first);
        if path == self.path && index < MAX_CHALLENGES as u64 {
            // A full queue holds duplicates.
            let _ = self.answers.try_send((index as usize, Instant::now()));
        }
    }
}

impl<'a> Series<'a> {
    /// `size`: the bytes of each challenge.
    pub(crate) fn new(
        migrator: &'a Migrator,
        paths: &'a Paths,
        path: Path,
        size: usize,
    ) -> Result<Self, PathFailure> {
        let first = random_number().ok_or(PathFailure::NoAnswer)?;
        let (sender, answers) = mpsc::channel(MAX_CHALLENGES);
        migrator.pending.lock().listeners.push(Listener {
            path,
            first,
            answers: sender,
        });
        Ok(Self {
            migrator,
            paths,
            path,
            size,
            first,
            sent: Vec::new(),
            answers,
        })
    }

    fn send(&mut self) {
        if self.sent.len() < MAX_CHALLENGES {
            let challenge = Message::Challenge(self.first.wrapping_add(self.sent.len() as u64));
            self.sent.push(Some(Instant::now()));
            let datagram = self.migrator.key.seal_padded(challenge, self.size);
            self.paths.send_challenge(self.path, None, &datagram);
        }
    }

    /// Returns the round trip of the next answered challenge.
    ///
    /// # Cancel safety
    /// No answer is lost. This holds for all functions below.
    async fn next_answer(&mut self) -> Duration {
        while let Some((index, at)) = self.answers.recv().await {
            if let Some(sent) = self.sent.get_mut(index).and_then(Option::take) {
                return at - sent;
            }
        }
        std::future::pending().await
    }

    /// Sends one challenge, and waits for an answer to any.
    pub(crate) async fn ask(&mut self, limit: Duration) -> Result<Duration, PathFailure> {
        self.send();
        let answer = timeout(limit, self.next_answer()).await;
        answer.map_err(|_| PathFailure::NoAnswer)
    }

    /// Sends challenges at this interval until one is answered.
    pub(crate) async fn ask_repeatedly(&mut self, interval: Duration) -> Duration {
        loop {
            if let Ok(rtt) = self.ask(interval).await {
                return rtt;
            }
        }
    }

    /// Sends a burst on a path that has answered after `rtt`. Returns the least round trip.
    pub(crate) async fn run_trial(&mut self, rtt: Duration) -> Result<Duration, PathFailure> {
        for _ in 0..TRIAL_CHALLENGES {
            self.send();
        }
        let answers = async {
            let mut least = rtt;
            for _ in 0..TRIAL_ANSWERS {
                least = least.min(self.next_answer().await);
            }
            least
        };
        // On a slow line, each challenge may take as long as the first.
        let limit = ANSWER_TIME + rtt * TRIAL_CHALLENGES as u32;
        timeout(limit, answers)
            .await
            .map_err(|_| PathFailure::Lossy)
    }
}

impl Drop for Series<'_> {
    fn drop(&mut self) {
        let listeners = &mut self.migrator.pending.lock().listeners;
        listeners.retain(|listener| listener.first != self.first);
    }
}
