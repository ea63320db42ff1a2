//! The part of a dial that tries tunnels, in the order of the [policy](crate::link::policy).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Hub;
use super::candidates::{CandidateFinder, Scope};
use super::dial::{Connected, Target};
use super::progress::Progress;
use super::tunnels::NewPath;
use crate::identity::name::NodeName;
use crate::link::policy::{ANSWER_TIME, Action, Attempt, PathPolicy};
use crate::seam::{Candidate, PathFailure};
use crate::util::panics::catch_panic_async;

/// What each candidate of a dial has ended with.
pub(super) type Failures = BTreeMap<Candidate, PathFailure>;

pub(super) struct TunnelDial<'a> {
    hub: &'a Arc<Hub>,
    name: &'a NodeName,
    addresses: &'a [SocketAddr],
    scope: watch::Receiver<Scope>,
    progress: &'a Progress,
    policy: PathPolicy,
    finder: CandidateFinder,
    starts_at: Duration,
    /// No tunnel opens after this time. Set when the direct attempts have failed. A wider scope moves it.
    ends_at: Option<Duration>,
    opening: JoinSet<(Attempt, Result<NewPath, PathFailure>)>,
    /// The TLS handshakes on open tunnels. They outlast `ends_at`, because a slow line needs seconds.
    handshakes: JoinSet<(Attempt, Option<Connected>)>,
    /// Many circuits may open at once, and one handshake is enough.
    turn: Arc<Semaphore>,
}

impl<'a> TunnelDial<'a> {
    /// Tunnels follow when no address has answered in a quarter of the time for an attempt.
    pub(super) fn new(
        hub: &'a Arc<Hub>,
        name: &'a NodeName,
        addresses: &'a [SocketAddr],
        target: &'a Target,
    ) -> Self {
        let delay = match hub.entrances.has_led_to(name) {
            true => ANSWER_TIME,
            false => hub.attempt_time() / 4,
        };
        Self {
            hub,
            name,
            addresses,
            scope: target.scope.clone(),
            progress: &target.progress,
            policy: PathPolicy::for_dial(hub.now()),
            finder: CandidateFinder::new(name.clone()),
            starts_at: hub.now() + delay,
            ends_at: None,
            opening: JoinSet::new(),
            handshakes: JoinSet::new(),
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    /// No address can answer any more. Until now a failed tunnel was worth another attempt, because a
    /// relay or a TCP port may be about to come back.
    pub(super) fn handle_direct_failure(&mut self) {
        self.starts_at = self.starts_at.min(self.hub.now());
        self.ends_at = Some(self.starts_at + self.hub.attempt_time() * 3 / 4);
    }

    /// Returns the next connection, or `None` when there will be none. Its candidate is not tried again.
    ///
    /// # Cancel safety
    /// The attempts go on.
    pub(super) async fn next(&mut self, failures: &mut Failures) -> Option<(Candidate, Connected)> {
        let hub = self.hub;
        hub.sleep_until(Some(self.starts_at)).await;
        hub.note_dial_without_answer(self.name);
        loop {
            let has_time = self.ends_at.is_none_or(|at| hub.now() < at);
            if has_time {
                self.run_actions(failures);
            }
            let is_hopeless = self.policy.has_tried_all() && !hub.entrances.may_help(self.name);
            let is_over = !has_time || is_hopeless && self.ends_at.is_some();
            if is_over && self.handshakes.is_empty() {
                let entrances = hub.entrances.unanswered().into_iter();
                failures.extend(entrances.map(|one| (one, PathFailure::NoAnswer)));
                return None;
            }
            let wake_at = self
                .policy
                .poll_timeout()
                .into_iter()
                .chain(self.ends_at)
                .min();
            tokio::select! {
                Some(Ok((attempt, opened))) = self.opening.join_next(), if has_time => match opened {
                    Ok(tunnel) => self.start_handshake(attempt, tunnel),
                    Err(failure) => self.note_failure(attempt, failure, failures),
                },
                Some(Ok((attempt, connected))) = self.handshakes.join_next() => match connected {
                    Some(connected) => {
                        self.policy.exclude(&attempt.candidate);
                        return Some((attempt.candidate, connected));
                    }
                    None => self.note_failure(attempt, PathFailure::NoAnswer, failures),
                },
                Ok(()) = self.scope.changed() => self.widen(),
                () = hub.sleep_until(wake_at), if has_time => {}
            }
        }
    }

    fn note_failure(&mut self, attempt: Attempt, failure: PathFailure, failures: &mut Failures) {
        let now = self.hub.now();
        self.policy.handle_result(now, &attempt, Err(failure));
        failures.insert(attempt.candidate, failure);
    }

    /// A request with a wider scope gets the whole time for its relays.
    fn widen(&mut self) {
        self.starts_at = self.hub.now();
        if self.ends_at.is_some() {
            self.handle_direct_failure();
        }
        self.list();
    }

    fn list(&mut self) {
        let scope = *self.scope.borrow();
        let listed = self.finder.for_dial(self.hub, self.addresses, scope);
        self.policy.set_candidates(self.hub.now(), listed);
    }

    fn run_actions(&mut self, failures: &mut Failures) {
        while let Some(action) = self.policy.poll_action(self.hub.now()) {
            match action {
                Action::List => self.list(),
                Action::Try(attempt) => {
                    failures
                        .entry(attempt.candidate.clone())
                        .or_insert(PathFailure::NoAnswer);
                    self.start_opening(attempt);
                }
                // A dial has no current path.
                Action::Cancel | Action::AwaitBudget | Action::RequestOffer | Action::Check(_) => {}
            }
        }
    }

    fn start_opening(&mut self, attempt: Attempt) {
        let (hub, name) = (Arc::clone(self.hub), self.name.clone());
        self.opening.spawn(async move {
            let opened = catch_panic_async("tunnel", hub.open_tunnel(&name, &attempt)).await;
            (attempt, opened.unwrap_or(Err(PathFailure::NoAnswer)))
        });
    }

    fn start_handshake(&mut self, attempt: Attempt, tunnel: NewPath) {
        let (hub, turn) = (Arc::clone(self.hub), Arc::clone(&self.turn));
        let progress = self.progress.clone();
        self.handshakes.spawn(async move {
            // The tunnel of the running handshake may be broken.
            let _turn = timeout(2 * ANSWER_TIME, turn.acquire()).await;
            let connected =
                catch_panic_async("tunnel", hub.connect_through(tunnel, &progress)).await;
            (attempt, connected.unwrap_or(None))
        });
    }
}
