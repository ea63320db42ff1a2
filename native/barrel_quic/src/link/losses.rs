//! Reports the links and channels that end without an orderly close: a log entry with cause and
//! remedy, a count by cause, and the recent losses of each peer.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::identity::name::PeerName;
use crate::link::refusal;
use crate::seam::{Code, LinkEnd, Peer, StreamEnd};
use crate::util::log_limit::LogLimiter;

/// How long a loss counts as recent.
const RECENT: Duration = Duration::from_secs(3600);

/// Most recent losses that are kept: several for each peer of a full mesh. The oldest is dropped.
const MAX_RECENT: usize = 256;

/// The names of all causes. Their counts start at 0, so that monitoring sees the first loss as an increase.
const NAMES: [&str; 11] = [
    "idle_timeout",
    "peer_timeout",
    "unanswered",
    "reset",
    "superseded",
    "distrusted",
    "refused",
    "transport",
    "protocol",
    "internal",
    "channel_reset",
];

const LONGER_TIMEOUT: &str = "check whether the peer's machine runs, and the network; if nodes may pause or be cut off \
    for this long, raise net_ticktime on all nodes, or idle_timeout_ms if you have set that";
const PEER_PAUSED: &str = "check whether this node was paused or its packets were dropped; if that may happen for this \
    long, raise net_ticktime on all nodes, or idle_timeout_ms if you have set that";
const NO_STATE: &str = "see the log of the peer: it has restarted without an orderly stop, or has heard nothing from \
    this node for its idle_timeout_ms";
const PORT_CLOSED: &str = "check whether the peer was killed; if a firewall or a relay rejects packets for more than a \
    second, set icmp_hints to false";
const RESTARTED: &str =
    "check why the peer has restarted without an orderly stop, and whether it is started twice";
const DISTRUSTED: &str = "nothing, if a key was removed on purpose; else place the key again on the node that closed the link";
const EXCLUDED: &str = "check that net_kernel:allow/1 on each node includes the other; \
    the log of the node that closed the link names any other cause";
const BUG: &str = "report it with the logs of both nodes";
const UNREAD: &str =
    "check whether one of the two nodes hangs or was cut off; else report it with the logs of both";

/// Why a link or a channel was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cause {
    /// A short name, an atom in Erlang.
    pub name: &'static str,
    /// What an operator can do.
    pub remedy: &'static str,
}

impl Cause {
    /// `None` for an orderly close.
    fn of(end: &LinkEnd) -> Option<Self> {
        let (name, remedy) = match end {
            LinkEnd::PeerShutdown => return None,
            LinkEnd::Timeout => ("idle_timeout", LONGER_TIMEOUT),
            LinkEnd::Reset => ("reset", NO_STATE),
            LinkEnd::Transport(_) => ("transport", BUG),
            LinkEnd::Panicked => ("internal", BUG),
            LinkEnd::Local(code) | LinkEnd::PeerClosed(code) => match code {
                Code::Shutdown | Code::Drained => return None,
                Code::IdleTimeout => ("peer_timeout", PEER_PAUSED),
                Code::Unanswered | Code::ReportedDead => ("unanswered", PORT_CLOSED),
                Code::Superseded => (code.as_str(), RESTARTED),
                Code::Distrusted => (code.as_str(), DISTRUSTED),
                Code::Internal | Code::Protocol => (code.as_str(), BUG),
                Code::Refused => ("refused", EXCLUDED),
                _ => ("refused", refusal::remedy(*code)),
            },
        };
        Some(Self { name, remedy })
    }
}

/// Whether the peer is a client whose process is gone. Ctrl-C ends a shell without a close.
fn is_exit_of_client(peer: &PeerName, end: &LinkEnd) -> bool {
    use LinkEnd::{Local, Reset, Timeout};
    peer.is_client()
        && matches!(
            end,
            Timeout | Reset | Local(Code::Unanswered | Code::ReportedDead | Code::Superseded)
        )
}

/// What an endpoint has lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LossCounts {
    /// Since the endpoint started, by the name of the cause.
    pub total: BTreeMap<&'static str, u64>,
    /// In the last hour, by the name of the peer and the cause.
    pub recent: BTreeMap<(String, Cause), u64>,
}

/// The losses of one endpoint.
pub(crate) struct Losses {
    started: Instant,
    /// Guards the counts and the rate limit of the log.
    state: Mutex<State>,
}

struct State {
    /// Separate from the limit of refusals, which peers without the secret can exhaust.
    log: LogLimiter,
    total: BTreeMap<&'static str, u64>,
    recent: VecDeque<(Duration, String, Cause)>,
}

impl Losses {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            state: Mutex::new(State::new()),
        }
    }

    /// Reports the end of a link, unless it was orderly or a client has exited.
    pub(crate) fn report_link(&self, peer: &Peer, end: &LinkEnd) {
        if let Some(cause) = Cause::of(end).filter(|_| !is_exit_of_client(&peer.name, end)) {
            self.report(peer, cause, &end.to_string(), "a link was lost");
        }
    }

    /// Reports the end of a channel whose link stays up, unless it was orderly. `was_reset`: by this node.
    pub(crate) fn report_channel(&self, peer: &Peer, end: &StreamEnd, was_reset: bool) {
        let text = match end {
            StreamEnd::Reset(code) if *code == Code::Protocol.to_wire() => {
                "the peer found a packet too large"
            }
            StreamEnd::Reset(_) => "the peer closed it, and could not send its last messages",
            StreamEnd::Local if was_reset => {
                "the peer sent a packet that is too large, or did not read the last messages"
            }
            StreamEnd::Protocol(how) => how,
            _ => return,
        };
        let cause = Cause {
            name: "channel_reset",
            remedy: UNREAD,
        };
        self.report(peer, cause, text, "a channel was reset");
    }

    /// Reports a channel that this node has given up on a silent link, as the VM does after `net_ticktime`.
    pub(crate) fn report_silent_channel(&self, peer: &Peer) {
        let cause = Cause {
            name: "channel_reset",
            remedy: LONGER_TIMEOUT,
        };
        let text = "the peer does not answer, so the last messages to it were not delivered";
        self.report(peer, cause, text, "a channel was reset");
    }

    fn report(&self, peer: &Peer, cause: Cause, text: &str, message: &str) {
        let now = self.started.elapsed();
        let Some(suppressed) = self.state.lock().count(now, &peer.name, cause) else {
            return;
        };
        tracing::warn!(
            peer = %peer.name,
            address = %peer.address,
            code = cause.name,
            cause = text,
            remedy = cause.remedy,
            suppressed,
            "{message}"
        );
    }

    pub(crate) fn counts(&self) -> LossCounts {
        self.state.lock().counts(self.started.elapsed())
    }
}

impl State {
    fn new() -> Self {
        Self {
            log: LogLimiter::new(Duration::from_secs(60), MAX_RECENT),
            total: NAMES.map(|name| (name, 0)).into(),
            recent: VecDeque::new(),
        }
    }

    /// Counts a loss. If it is to be logged, returns how many entries were suppressed before it.
    fn count(&mut self, now: Duration, peer: &PeerName, cause: Cause) -> Option<u64> {
        *self.total.entry(cause.name).or_default() += 1;
        if self.recent.len() == MAX_RECENT {
            self.recent.pop_front();
        }
        self.recent.push_back((now, peer.to_string(), cause));
        let suppressed = self.log.admit(now, &format!("{} {peer}", cause.name))?;
        Some(suppressed + self.log.take_unreported())
    }

    fn counts(&self, now: Duration) -> LossCounts {
        let mut recent = BTreeMap::new();
        for (_, peer, cause) in self.recent.iter().filter(|(at, ..)| *at + RECENT > now) {
            *recent.entry((peer.clone(), *cause)).or_default() += 1;
        }
        LossCounts {
            total: self.total.clone(),
            recent,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::identity::name::NodeName;
    use crate::util::log_limit::BUDGET;

    fn peer(number: usize) -> PeerName {
        PeerName::Member(NodeName::parse(format!("n{number}@h")).unwrap())
    }

    #[test]
    fn every_end_but_a_shutdown_or_a_drain_has_a_cause() {
        for code in (0..20).map(Code::from_wire) {
            let is_orderly = matches!(code, Code::Shutdown | Code::Drained);
            for end in [LinkEnd::Local(code), LinkEnd::PeerClosed(code)] {
                assert_eq!(Cause::of(&end).is_none(), is_orderly, "{end}");
                assert!(Cause::of(&end).is_none_or(|cause| NAMES.contains(&cause.name)));
            }
        }
        assert_eq!(Cause::of(&LinkEnd::PeerShutdown), None);
        assert!(Cause::of(&LinkEnd::Transport("any".into())).is_some());
    }

    #[test]
    fn the_exit_of_a_client_is_no_loss_but_its_faults_are() {
        let client = PeerName::parse(true, "h").unwrap();
        for end in [LinkEnd::Timeout, LinkEnd::Local(Code::Unanswered)] {
            assert!(is_exit_of_client(&client, &end));
            assert!(!is_exit_of_client(&peer(1), &end));
        }
        for end in [LinkEnd::Panicked, LinkEnd::Local(Code::Protocol)] {
            assert!(!is_exit_of_client(&client, &end));
        }
    }

    #[test]
    fn each_end_that_a_timeout_can_cause_names_the_key() {
        let theirs = LinkEnd::PeerClosed(Code::IdleTimeout);
        for end in [LinkEnd::Timeout, theirs, LinkEnd::Reset] {
            assert!(Cause::of(&end).unwrap().remedy.contains("idle_timeout_ms"));
        }
    }

    #[test]
    fn repeated_losses_are_all_counted_and_logged_once_a_minute() {
        let (mut state, cause) = (State::new(), Cause::of(&LinkEnd::Timeout).unwrap());
        let logged =
            [0, 10, 59, 60].map(|at| state.count(Duration::from_secs(at), &peer(1), cause));
        assert_eq!(logged, [Some(0), None, None, Some(2)]);
        let counts = state.counts(RECENT + Duration::from_secs(30));
        assert_eq!(counts.total["idle_timeout"], 4);
        assert_eq!(counts.recent, [(("n1@h".into(), cause), 2)].into());
    }

    #[test]
    fn the_loss_of_many_peers_is_bounded_in_memory_and_in_the_log() {
        let (mut state, cause) = (State::new(), Cause::of(&LinkEnd::Reset).unwrap());
        let logged = (0..1000).filter_map(|n| state.count(Duration::ZERO, &peer(n), cause));
        assert_eq!(logged.count(), BUDGET as usize);
        assert_eq!(state.counts(Duration::ZERO).recent.len(), MAX_RECENT);
        let next = state.count(RECENT, &peer(0), cause);
        assert_eq!(next, Some(1000 - u64::from(BUDGET)));
    }
}
