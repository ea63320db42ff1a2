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
use super::dial::Connected;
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
    policy: PathPolicy,
    finder: CandidateFinder,
    starts_at: Duration,
    /// Set when the direct attempts have failed. A wider scope moves it.
    ends_at: Option<Duration>,
    running: JoinSet<(Attempt, Result<Connected, PathFailure>)>,
    /// Many circuits may open at once, and one handshake is enough.
    handshake: Arc<Semaphore>,
}

impl<'a> TunnelDial<'a> {
    /// Tunnels follow when no address has answered in a quarter of the time for an attempt.
    pub(super) fn new(
        hub: &'a Arc<Hub>,
        name: &'a NodeName,
        addresses: &'a [SocketAddr],
        scope: watch::Receiver<Scope>,
    ) -> Self {
        let delay = match hub.entrances.has_led_to(name) {
            true => ANSWER_TIME,
            false => hub.attempt_time() / 4,
        };
        Self {
            hub,
            name,
            addresses,
            scope,
            policy: PathPolicy::for_dial(hub.now()),
            finder: CandidateFinder::new(name.clone()),
            starts_at: hub.now() + delay,
            ends_at: None,
            running: JoinSet::new(),
            handshake: Arc::new(Semaphore::new(1)),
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
            self.run_actions(failures);
            let is_hopeless = self.policy.has_tried_all() && !hub.entrances.may_help(self.name);
            if self
                .ends_at
                .is_some_and(|at| is_hopeless || at <= hub.now())
            {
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
                Some(Ok((attempt, result))) = self.running.join_next() => match result {
                    Ok(connected) => {
                        self.policy.exclude(&attempt.candidate);
                        return Some((attempt.candidate, connected));
                    }
                    Err(failure) => {
                        self.policy.handle_result(hub.now(), &attempt, Err(failure));
                        failures.insert(attempt.candidate, failure);
                    }
                },
                Ok(()) = self.scope.changed() => self.widen(),
                () = hub.sleep_until(wake_at) => {}
            }
        }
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
                    let (hub, name) = (Arc::clone(self.hub), self.name.clone());
                    let handshake = Arc::clone(&self.handshake);
                    self.running.spawn(async move {
                        let connecting = connect(&hub, &name, &attempt, &handshake);
                        let result = catch_panic_async("tunnel", connecting).await;
                        (attempt, result.unwrap_or(Err(PathFailure::NoAnswer)))
                    });
                }
                // A dial has no current path.
                Action::Cancel | Action::RequestOffer | Action::Check(_) => {}
            }
        }
    }
}

async fn connect(
    hub: &Arc<Hub>,
    name: &NodeName,
    attempt: &Attempt,
    handshake: &Semaphore,
) -> Result<Connected, PathFailure> {
    let new = hub.open_tunnel(name, attempt).await?;
    // The tunnel of the running handshake may be broken.
    let _turn = timeout(2 * ANSWER_TIME, handshake.acquire()).await;
    hub.connect_through(new).await.ok_or(PathFailure::NoAnswer)
}
