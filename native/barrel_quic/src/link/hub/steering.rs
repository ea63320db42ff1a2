//! Drives the [policy](crate::link::policy) of a link. Only the initiator can move a link, and the
//! acceptor helps with [offers](super::offers).

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Hub;
use super::attempts::check_current;
use super::candidates::{CandidateFinder, Scope};
use super::tunnels::NewPath;
use crate::identity::name::NodeName;
use crate::link::Link;
use crate::link::migration::Migrator;
use crate::link::policy::budget::Allowance;
use crate::link::policy::traffic::TrafficMeter;
use crate::link::policy::{
    ANSWER_TIME, Action, Attempt, MAX_DOUBT, PathPolicy, Quality, Test, Trouble, Verdict, backoff,
};
use crate::seam::{Candidate, PathFailure};
use crate::socket::challenge::Message;
use crate::socket::routes::{MAIN, Path, PathKind};

/// A path is reported as narrow when this many checks in a row fail while small packets arrive.
const NARROW_CHECKS: u32 = 3;

enum Outcome {
    /// With the count of received frames at the start of the check.
    Check(Test, Result<(), PathFailure>, u64),
    Attempt(Attempt, Result<(NewPath, Quality), PathFailure>),
    Budget(Allowance),
}

/// The initiator's driver.
struct Steering<'a> {
    hub: &'a Arc<Hub>,
    link: &'a Arc<Link>,
    migrator: &'a Migrator,
    name: &'a NodeName,
    policy: PathPolicy,
    finder: CandidateFinder,
    /// The path that the policy takes for the current one.
    path: Path,
    /// The policy knows that its tunnel has closed.
    has_ended: bool,
    /// The path of the acceptor's latest offer.
    offered: Option<Path>,
    running: JoinSet<Outcome>,
    /// After a move or a check, the link's own packets get time for their answer.
    quiet_until: Instant,
    narrow_checks: u32,
}

impl Hub {
    /// Watches the path of a link. Never ends.
    pub(crate) async fn steer(self: &Arc<Self>, link: &Arc<Link>) -> ! {
        let (Some(migrator), Some(name)) = (link.migrator.as_deref(), link.peer.name.member())
        else {
            self.watch_tcp_port(link, link.path()).await;
            std::future::pending().await
        };
        let steering = async {
            match link.peer.dialled {
                true => Steering::new(self, link, migrator, name).run().await,
                false => self.assist(link, migrator, name).await,
            }
        };
        tokio::select! {
            never = steering => never,
            never = self.follow_moves(link, migrator, name) => never,
        }
    }

    /// The work of both ends on each path.
    async fn follow_moves(
        self: &Arc<Self>,
        link: &Arc<Link>,
        migrator: &Migrator,
        name: &NodeName,
    ) -> ! {
        loop {
            let path = link.path();
            self.apply_cut(link);
            let watch = async {
                tokio::join!(
                    self.redial_relay(link, path),
                    self.watch_tcp_port(link, path)
                );
                std::future::pending().await
            };
            tokio::select! {
                biased;
                () = migrator.left(&self.paths, path) => {}
                () = watch => {}
            }
            if path.kind() != PathKind::Direct || link.path().kind() != PathKind::Direct {
                tracing::info!(peer = %name, path = %link.link_path(), "a link has changed its path");
                self.recheck_relays();
            }
        }
    }

    /// Dials the relay of a failed circuit. That may be the only one, and have restarted: it then
    /// knows no member and counts as unreachable, so both ends must dial it.
    async fn redial_relay(self: &Arc<Self>, link: &Link, path: Path) {
        let Some(Candidate::Relay(relay)) = link.candidate_of(path) else {
            return;
        };
        // An orderly stop also removes its record.
        let former = self.member(&relay);
        for dials in 0.. {
            tokio::select! {
                () = self.paths.tunnel_ended(path) => {}
                () = link.conn.unanswered() => {}
            }
            if let Some(member) = self.member(&relay).or(former.clone()) {
                self.dial_member(&relay, member, Scope::OneHop).await;
            }
            sleep(backoff(ANSWER_TIME, 4 * ANSWER_TIME, dials / 10)).await;
        }
    }

    /// The cause of a trouble may be the link to a relay, or to the member at an entrance.
    pub(super) fn pass_on_trouble(&self, path: Path, trouble: Trouble) {
        self.entrances.recheck();
        let tunnel = self.paths.tunnel(path);
        let Some(hop) = tunnel.and_then(|tunnel| Some(tunnel.circuit()?.hop)) else {
            return;
        };
        for link in self.links().iter().filter(|link| link.path() == hop.path) {
            link.doubt_path(trouble);
        }
    }

    /// Cuts or restores the tunnels of all links, after a test has changed the set of addresses.
    pub(crate) fn apply_cuts(&self) {
        self.links().iter().for_each(|link| self.apply_cut(link));
    }

    fn apply_cut(&self, link: &Link) {
        if let (Some(tunnel), Some(name)) =
            (self.paths.tunnel(link.path()), link.peer.name.member())
        {
            tunnel.set_cut(self.is_cut_off(name));
        }
    }

    /// Waits until this time of [`now`](Self::now), or for ever.
    pub(super) async fn sleep_until(&self, time: Option<Duration>) {
        match time {
            Some(time) => sleep(time.saturating_sub(self.now())).await,
            None => std::future::pending().await,
        }
    }
}

/// A tunnel that has closed already has no relay, and the link leaves it at once.
fn current_candidate(link: &Link, path: Path) -> Candidate {
    link.candidate_of(path)
        .unwrap_or(Candidate::Tcp(path.remote))
}

impl<'a> Steering<'a> {
    fn new(
        hub: &'a Arc<Hub>,
        link: &'a Arc<Link>,
        migrator: &'a Migrator,
        name: &'a NodeName,
    ) -> Self {
        let path = link.path();
        Self {
            hub,
            link,
            migrator,
            name,
            policy: PathPolicy::for_link(hub.now(), current_candidate(link, path)),
            finder: CandidateFinder::new(name.clone()),
            path,
            has_ended: false,
            offered: None,
            running: JoinSet::new(),
            quiet_until: Instant::now(),
            narrow_checks: 0,
        }
    }

    async fn run(mut self) -> ! {
        let (hub, link, migrator) = (self.hub, self.link, self.migrator);
        let mut meter = TrafficMeter::default();
        loop {
            self.run_actions();
            tokio::select! {
                biased;
                () = migrator.left(&hub.paths, self.path) => {
                    self.note_move();
                    self.policy.handle_move(hub.now(), current_candidate(link, self.path));
                }
                () = hub.paths.tunnel_ended(self.path), if !self.has_ended => {
                    self.has_ended = true;
                    self.policy.handle_end(hub.now());
                }
                Some(ended) = self.running.join_next() => match ended {
                    Ok(Outcome::Check(test, result, frames)) => self.handle_check(test, result, frames),
                    Ok(Outcome::Attempt(attempt, result)) => self.handle_result(&attempt, result),
                    Ok(Outcome::Budget(allowance)) => self.handle_allowance(allowance),
                    Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                    Err(_) => {}
                },
                trouble = link.next_trouble(migrator, self.quiet_until), if self.policy.has_path() => {
                    self.handle_trouble(trouble);
                }
                path = migrator.offered() => self.handle_offer(path),
                () = hub.sleep_until(Some(meter.due_at())) => {
                    let sample = link.sample_traffic(hub.now(), &mut meter);
                    self.policy.handle_sample(sample);
                    if sample.is_lossy {
                        self.handle_trouble(Trouble::Loss);
                    }
                }
                () = hub.sleep_until(self.policy.poll_timeout()) => {}
            }
        }
    }

    fn run_actions(&mut self) {
        while let Some(action) = self.policy.poll_action(self.hub.now()) {
            let link = Arc::clone(self.link);
            match action {
                Action::Cancel => self.running = JoinSet::new(),
                Action::List => {
                    let listed = self
                        .finder
                        .for_link(self.hub, &link, &self.policy, self.offered);
                    self.policy.set_candidates(self.hub.now(), listed);
                }
                Action::RequestOffer if self.hub.tunnels.tcp_port.is_none() => {}
                Action::RequestOffer => self.migrator.report(&self.hub.paths, Message::Request),
                Action::AwaitBudget => {
                    let waiting = self.hub.comparisons.clone().await_allowance();
                    self.running.spawn(async { Outcome::Budget(waiting.await) });
                }
                Action::Check(test) => {
                    self.running.spawn(async move {
                        let frames = link.frames_received();
                        Outcome::Check(test, check_current(&link, test).await, frames)
                    });
                }
                Action::Try(attempt) => {
                    let (hub, name) = (Arc::clone(self.hub), self.name.clone());
                    let is_it =
                        |path: &Path| link.candidate_of(*path).as_ref() == Some(&attempt.candidate);
                    let offered = self.offered.filter(is_it);
                    self.running.spawn(async move {
                        let result = hub.run_attempt((&link, &name), &attempt, offered).await;
                        Outcome::Attempt(attempt, result)
                    });
                }
            }
        }
    }

    fn handle_allowance(&mut self, allowance: Allowance) {
        if self.policy.start_comparison(self.hub.now()) {
            allowance.spend();
        }
    }

    fn handle_trouble(&mut self, trouble: Trouble) {
        let answer_time = self.link.answer_time();
        self.policy
            .handle_trouble(self.hub.now(), trouble, answer_time);
        self.hub.pass_on_trouble(self.path, trouble);
    }

    fn handle_offer(&mut self, path: Path) {
        if let Some(candidate) = self.link.candidate_of(path) {
            self.offered = Some(path);
            self.policy.handle_offer(self.hub.now(), &candidate);
        }
    }

    fn handle_check(&mut self, test: Test, result: Result<(), PathFailure>, frames: u64) {
        self.policy.handle_check(self.hub.now(), test, result);
        let has_received = self.link.frames_received() != frames;
        match result {
            Ok(()) => {
                self.note_answer();
                self.link.elicit_answer();
            }
            Err(PathFailure::NoAnswer) if has_received && self.path.kind() == PathKind::Direct => {
                self.narrow_checks += 1;
                if self.narrow_checks >= NARROW_CHECKS {
                    self.migrator.report(&self.hub.paths, Message::Narrow);
                    self.hub
                        .path_log
                        .lock()
                        .note_narrow(self.hub.now(), self.name);
                }
            }
            Err(_) => {}
        }
    }

    fn handle_result(
        &mut self,
        attempt: &Attempt,
        result: Result<(NewPath, Quality), PathFailure>,
    ) {
        // Another link may have taken the main socket during the test.
        let is_taken =
            |path: Path| path.socket_id == MAIN && !self.hub.may_use_main(self.link, path.remote);
        let (new, quality) = match result {
            Ok((new, _)) if is_taken(new.path) => (None, Err(PathFailure::NoRoute)),
            Ok((new, quality)) => (Some(new), Ok(quality)),
            Err(failure) => (None, Err(failure)),
        };
        let verdict = self.policy.handle_result(self.hub.now(), attempt, quality);
        tracing::debug!(peer = %self.name, ?attempt, ?quality, ?verdict, "a path was tried");
        if let (Verdict::Move, Some(new)) = (verdict, new) {
            self.migrator.move_to(&self.hub.paths, new.path);
            new.keep();
            self.hub.note_relay(self.name, &attempt.candidate);
            self.note_move();
        }
    }

    fn note_move(&mut self) {
        self.path = self.link.path();
        self.has_ended = false;
        self.offered = None;
        self.note_answer();
    }

    fn note_answer(&mut self) {
        self.quiet_until = Instant::now() + self.link.answer_time().min(MAX_DOUBT);
        self.finder = CandidateFinder::new(self.name.clone());
        self.narrow_checks = 0;
        self.hub.path_log.lock().clear_narrow(self.name);
    }
}
