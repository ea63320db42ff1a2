//! What a link observes of its current path, as input for its [policy](super::policy).

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::Link;
use super::migration::{Migrator, Series};
use super::policy::traffic::{Counters, Sample, TrafficMeter, Usage};
use super::policy::{ANSWER_TIME, Trouble};
use crate::seam::PathFailure;
use crate::socket::challenge;
use crate::socket::routes::{Path, PathKind};

impl Link {
    /// How long the answer to a challenge may take.
    pub(super) fn answer_time(&self) -> Duration {
        ANSWER_TIME + 2 * self.conn.rtt()
    }

    /// # Errors
    /// The link cannot move, so its peer answers no challenge.
    pub(super) fn challenge_series(&self, path: Path) -> Result<Series<'_>, PathFailure> {
        let migrator = self.migrator.as_deref().ok_or(PathFailure::NoAnswer)?;
        let size = match path.kind() {
            PathKind::Direct if self.counts.lock().has_held => challenge::HOP_SIZE,
            _ => challenge::SIZE,
        };
        Series::new(migrator, &self.paths, path, size)
    }

    pub(super) fn has_lost_tunnel(&self) -> bool {
        let path = self.path();
        path.kind() != PathKind::Direct
            && self
                .paths
                .tunnel(path)
                .is_none_or(|tunnel| tunnel.has_ended())
    }

    pub(super) fn is_answering(&self) -> bool {
        !self.has_lost_tunnel() && !self.conn.is_unanswered()
    }

    pub(super) fn doubt_path(&self, trouble: Trouble) {
        if let Some(migrator) = &self.migrator {
            migrator.doubt(trouble);
        }
    }

    /// Waits for a sign that the path is bad, but not before `quiet_until`.
    ///
    /// # Cancel safety
    /// No sign is lost.
    pub(super) async fn next_trouble(&self, migrator: &Migrator, quiet_until: Instant) -> Trouble {
        if quiet_until > Instant::now() {
            sleep_until(quiet_until).await;
        }
        tokio::select! {
            biased;
            trouble = migrator.doubted() => trouble,
            () = self.conn.unanswered() => Trouble::Silence,
            () = self.conn.narrowed() => Trouble::Silence,
            () = self.paths.tunnel_ended(self.path()) => Trouble::Silence,
        }
    }

    /// Waits until a hop has closed, or the link has another one for its circuits. While the link
    /// itself is relayed, the circuits keep the hop, which may be their only one.
    pub(super) async fn wait_hop_replaced(&self, hop: Path) {
        let Some(migrator) = &self.migrator else {
            return self.paths.tunnel_ended(hop).await;
        };
        let is_other_hop = |path: Path| path != hop && path.kind() != PathKind::Circuit;
        tokio::select! {
            () = self.paths.tunnel_ended(hop) => {}
            () = migrator.wait_for(|| is_other_hop(self.path())) => {}
        }
    }

    pub(super) fn sample_traffic(&self, now: Duration, meter: &mut TrafficMeter) -> Sample {
        let stats = self.conn.stats();
        let counters = Counters {
            shortest_rtt: self.conn.take_shortest_rtt(),
            least_rtt: self.conn.least_rtt(),
            bytes: (stats.udp_tx.bytes + stats.udp_rx.bytes).saturating_sub(stats.path.lost_bytes),
            stream_frames: stats.frame_tx.stream + stats.frame_rx.stream,
            sent_packets: stats.path.sent_packets,
            lost_packets: stats.path.lost_packets,
        };
        let most = if self.has_lasting_streams() {
            Usage::Traffic
        } else if self.has_relay_streams() && self.paths.is_hop(self.path()) {
            Usage::Open
        } else {
            Usage::Idle
        };
        *self.rtt.lock() = counters.least_rtt;
        meter.sample(now, counters, most)
    }
}
