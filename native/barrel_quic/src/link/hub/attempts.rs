//! Runs the tests that the [policy](crate::link::policy) of a link asks for.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::Hub;
use super::tunnels::NewPath;
use crate::identity::name::NodeName;
use crate::link::Link;
use crate::link::policy::{ANSWER_TIME, Attempt, Quality, Test};
use crate::seam::{Candidate, PathFailure};
use crate::socket::routes::{MAIN, Path};

/// Challenges of one check, and of one measurement of the current path.
const CHALLENGES: u32 = 4;

/// The first answer on a path may have waited this long for the threads of its nodes.
const WAKE_TIME: Duration = Duration::from_millis(20);

/// Tests the path that a link uses.
pub(super) async fn check_current(link: &Link, test: Test) -> Result<(), PathFailure> {
    let mut series = link.challenge_series(link.path())?;
    let interval = link.answer_time();
    let answer = timeout(CHALLENGES * interval, series.ask_repeatedly(interval)).await;
    let rtt = answer.map_err(|_| PathFailure::NoAnswer)?;
    if let Test::Trial(_) = test {
        series.run_trial(rtt).await?;
    }
    Ok(())
}

async fn measure_current(link: &Link) -> Option<Duration> {
    let mut series = link.challenge_series(link.path()).ok()?;
    let mut rtts = Vec::new();
    for _ in 0..CHALLENGES {
        rtts.extend(series.ask(link.answer_time()).await);
    }
    rtts.into_iter().min()
}

async fn test_path(
    link: &Link,
    path: Path,
    test: Test,
    limit: Duration,
) -> Result<Quality, PathFailure> {
    let mut series = link.challenge_series(path)?;
    let mut quality = Quality::default();
    match test {
        Test::Open => {}
        Test::Answer => {
            let answer = timeout(limit, series.ask_repeatedly(ANSWER_TIME)).await;
            quality.rtt = answer.map_err(|_| PathFailure::NoAnswer)?;
        }
        Test::Trial(most) => {
            quality.rtt = series.ask(3 * link.answer_time()).await?;
            if quality.rtt > most && quality.rtt - most < WAKE_TIME {
                quality.rtt = series.ask(most).await.unwrap_or(quality.rtt);
            }
            if quality.rtt <= most {
                quality.rtt = series.run_trial(quality.rtt).await?;
                quality.current_rtt = measure_current(link).await;
            }
        }
    }
    Ok(quality)
}

impl Hub {
    /// Opens and tests a candidate. `offered`: its tunnel, if the peer has opened that.
    ///
    /// # Cancel safety
    /// The new path is closed.
    pub(super) async fn run_attempt(
        self: &Arc<Self>,
        (link, name): (&Link, &NodeName),
        attempt: &Attempt,
        offered: Option<Path>,
    ) -> Result<(NewPath, Quality), PathFailure> {
        let limit = self.attempt_time() / 2 + link.answer_time();
        let new = match (&attempt.candidate, offered) {
            (Candidate::Direct(remote), _) => self.open_direct(link, *remote)?,
            (_, Some(path)) => NewPath::existing(path),
            (_, None) => {
                let opened = timeout(limit, self.open_tunnel(name, attempt)).await;
                opened.map_err(|_| PathFailure::NoAnswer)??
            }
        };
        let quality = tokio::select! {
            biased;
            () = self.paths.tunnel_ended(new.path) => return Err(PathFailure::NoAnswer),
            quality = test_path(link, new.path, attempt.test, limit) => quality?,
        };
        Ok((new, quality))
    }

    /// The main socket is preferred, because the peer's NAT or firewall is open for its port.
    fn open_direct(&self, link: &Link, remote: SocketAddr) -> Result<NewPath, PathFailure> {
        if self.may_use_main(link, remote) {
            let socket_id = MAIN;
            return Ok(NewPath::existing(Path { socket_id, remote }));
        }
        self.open_socket(remote).map_err(|_| PathFailure::NoRoute)
    }

    /// See [`Paths::may_use_main`](crate::socket::paths::Paths::may_use_main).
    pub(super) fn may_use_main(&self, link: &Link, remote: SocketAddr) -> bool {
        let is_dialled = |known| {
            let has_it = |link: &Arc<Link>| link.peer.dialled && link.quinn_address() == known;
            self.table.lock().live.values().any(has_it)
        };
        self.paths
            .may_use_main(link.quinn_address(), remote, is_dialled)
    }
}
