use std::collections::VecDeque;
use std::ops::Range;

use super::*;

/// One end of a link in virtual time. All values are milliseconds.
#[derive(Clone, Debug)]
struct Scene {
    keep_alive: u64,
    /// The interval that the peer has announced.
    peer_keep_alive: u64,
    idle: u64,
    rtt: u64,
    /// The interval of the application's messages, if it sends any.
    traffic: Option<u64>,
    /// Packets and answers are lost in this time.
    outage: Range<u64>,
    /// This process does not run in this time.
    pause: Range<u64>,
    /// The tunnel of the link makes progress in this time.
    progress: Range<u64>,
}

/// When the link first became silent, and when it closed.
#[derive(Debug, Default, PartialEq, Eq)]
struct Seen {
    silent: Option<u64>,
    closed: Option<u64>,
}

const STEP: u64 = 10;

const DEFAULTS: Scene = Scene {
    keep_alive: 1000,
    peer_keep_alive: 0,
    idle: 5000,
    rtt: 0,
    traffic: None,
    outage: 0..0,
    pause: 0..0,
    progress: 0..0,
};

impl Scene {
    fn run(&self, until: u64) -> Seen {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let timeouts = Timeouts {
            keep_alive: ms(self.keep_alive),
            idle: ms(self.idle),
        };
        let mut silence = Silence::new(start, timeouts);
        silence.set_peer_keep_alive(ms(self.peer_keep_alive));
        let (mut frames, mut answers, mut seen) =
            (Frames::default(), VecDeque::new(), Seen::default());
        for time in (0..until).step_by(STEP as usize) {
            if self.pause.contains(&time) {
                continue;
            }
            let now = start + ms(time);
            if time >= self.progress.start && silence.deadline() <= now {
                silence.note_progress(start + ms((time - time % 300).min(self.progress.end)));
            }
            // The timer comes first, as it may when a process resumes.
            let action = silence.handle_timeout(now, ms(self.rtt));
            if silence.is_silent() {
                seen.silent.get_or_insert(time);
            }
            if action == Some(Action::Close) {
                seen.closed = Some(time);
                break;
            }
            if action.is_some() || self.traffic.is_some_and(|every| time % every == 0) {
                frames.sent += 1;
                if !self.outage.contains(&time) && !self.outage.contains(&(time + self.rtt)) {
                    answers.push_back(time + self.rtt);
                }
            }
            silence.observe(now, frames);
            while answers.front().is_some_and(|at| *at <= time) {
                answers.pop_front();
                frames.received += 1;
                silence.observe(now, frames);
            }
        }
        seen
    }
}

/// Combinations of settings, paths and traffic, each with times at all phases of its keep-alive.
fn scenes() -> impl Iterator<Item = (Scene, u64)> {
    let settings = [(1000, 5000), (500, 2000), (2400, 5000), (7000, 20_000)];
    let paths = [0, 30, 600].into_iter();
    let uses = paths.flat_map(|rtt| [None, Some(20), Some(700)].map(|traffic| (rtt, traffic)));
    uses.flat_map(move |(rtt, traffic)| {
        settings.into_iter().flat_map(move |(keep_alive, idle)| {
            let scene = Scene {
                keep_alive,
                idle,
                rtt,
                traffic,
                ..DEFAULTS
            };
            let period = keep_alive + rtt;
            (0..=20).map(move |phase| {
                (
                    scene.clone(),
                    (2 * period + period * phase / 20) / STEP * STEP,
                )
            })
        })
    })
}

#[test]
fn an_outage_shorter_than_the_idle_timeout_is_survived_at_every_phase() {
    for (mut scene, start) in scenes() {
        scene.outage = start..start + scene.idle - STEP;
        let seen = scene.run(start + 2 * scene.idle + scene.keep_alive);
        assert_eq!(seen.closed, None, "{scene:?}");
    }
}

#[test]
fn a_dead_peer_is_closed_soon_after_the_idle_timeout() {
    for (mut scene, start) in scenes() {
        scene.outage = start..u64::MAX;
        let first_packet = scene.traffic.unwrap_or(u64::MAX).min(scene.keep_alive);
        let latest = start + first_packet + scene.idle + 300 + 2 * scene.rtt + 10 * STEP;
        let closed = scene.run(latest + STEP).closed;
        assert!(closed >= Some(start + scene.idle), "{closed:?} {scene:?}");
    }
}

#[test]
fn a_link_is_silent_after_five_seconds_whatever_its_idle_timeout() {
    for idle in [5000, 75_000] {
        let scene = Scene {
            idle,
            outage: 3500..u64::MAX,
            ..DEFAULTS
        };
        let expected = Seen {
            silent: Some(3000 + 5000),
            closed: Some(4000 + idle + 300),
        };
        assert_eq!(scene.run(100_000), expected);
    }
}

#[test]
fn rare_keep_alives_do_not_make_a_link_silent() {
    let scene = Scene {
        keep_alive: 20_000,
        idle: 60_000,
        rtt: 600,
        ..DEFAULTS
    };
    assert_eq!(scene.run(100_000), Seen::default());
}

#[test]
fn a_peer_delays_keep_alives_within_limits() {
    for (keep_alive, peer_keep_alive, first_packet) in [
        (1000, 20_000, 20_000),
        (1000, u64::MAX, 25_000),
        (1000, 1, 1000),
        (40_000, 20_000, 40_000),
        (500, 20_000, 500),
    ] {
        let mut scene = Scene {
            keep_alive,
            peer_keep_alive,
            ..DEFAULTS
        };
        assert_eq!(scene.run(100_000), Seen::default(), "{scene:?}");
        scene.outage = 0..u64::MAX;
        assert_eq!(
            scene.run(100_000).closed,
            Some(first_packet + 5300),
            "{scene:?}"
        );
    }
}

#[test]
fn a_peer_does_not_delay_the_detection_on_a_link_with_traffic() {
    let [usual, delayed] = [0, 20_000].map(|peer_keep_alive| Scene {
        peer_keep_alive,
        traffic: Some(700),
        outage: 3000..u64::MAX,
        ..DEFAULTS
    });
    assert_eq!(delayed.run(100_000), usual.run(100_000));
}

/// The peer pauses too, and resumes a little later.
#[test]
fn a_pause_of_this_process_does_not_count_against_the_peer() {
    for (mut scene, start) in scenes().filter(|(scene, _)| scene.idle >= 5000) {
        scene.pause = start..start + 3 * scene.idle;
        scene.outage = start..scene.pause.end + 500;
        let seen = scene.run(scene.pause.end + 2 * scene.idle);
        assert_eq!(seen, Seen::default(), "{scene:?}");
    }
}

#[test]
fn a_pause_during_the_last_probes_gives_the_peer_another_probe() {
    let scene = Scene {
        outage: 3500..20_000,
        pause: 9280..20_000,
        ..DEFAULTS
    };
    assert_eq!(scene.run(40_000).closed, None);
}

#[test]
fn a_peer_that_died_during_a_pause_is_closed_afterwards() {
    let scene = Scene {
        outage: 3500..u64::MAX,
        pause: 3500..60_000,
        ..DEFAULTS
    };
    assert_eq!(scene.run(100_000).closed, Some(60_000 + 5300));
}

#[test]
fn the_progress_of_a_tunnel_postpones_silence_until_it_ends_or_reaches_the_limit() {
    for traffic in [None, Some(20)] {
        for (end, counted) in [(12_000, 12_000), (90_000, 33_000)] {
            let scene = Scene {
                traffic,
                outage: 3000..90_000,
                progress: 3000..end,
                ..DEFAULTS
            };
            let seen = scene.run(90_000);
            let expected = counted + 4000..counted + 7000;
            for at in [seen.silent, seen.closed] {
                assert!(
                    at.is_some_and(|at| expected.contains(&at)),
                    "{scene:?}: {seen:?}"
                );
            }
        }
    }
}

#[test]
fn a_relaxed_end_sends_a_keep_alive_within_a_third_of_its_idle_timeout() {
    for (idle, peer, expected) in [(3, 0, 1), (6, 0, 2), (6, 20, 20), (75, 0, 25), (600, 0, 25)] {
        let (start, secs) = (Instant::now(), Duration::from_secs);
        let timeouts = Timeouts {
            keep_alive: secs(1),
            idle: secs(idle),
        };
        let mut silence = Silence::new(start, timeouts);
        silence.set_peer_keep_alive(secs(peer));
        silence.is_relaxed = true;
        let due = silence.deadline();
        assert_eq!(due, start + secs(expected));
        assert_eq!(
            silence.handle_timeout(due, Duration::ZERO),
            Some(Action::KeepAlive)
        );
        assert!(!silence.is_silent());
        assert_eq!(silence.deadline(), due + MAX_PROBE_INTERVAL);
    }
}
