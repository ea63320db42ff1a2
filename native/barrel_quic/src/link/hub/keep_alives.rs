//! Decides which links need frequent keep-alives.
//!
//! Membership watches each member through the links of its neighbours, and reports every doubt. So the
//! other links to a member may be *relaxed*. Each end decides that alone, and the end that needs more
//! keep-alives sends them.

use super::Hub;
use crate::identity::name::NodeName;
use crate::link::Link;
use crate::link::policy::traffic::next_sample_at;

impl Hub {
    /// Never ends.
    pub(crate) async fn adapt_keep_alives(&self, link: &Link) -> ! {
        if self.is_keep_alive_fixed || self.path_watchdog.is_some() {
            std::future::pending::<!>().await;
        }
        let mut frames = 0;
        let mut had_data = true;
        loop {
            self.sleep_until(Some(next_sample_at(self.now()))).await;
            let before = std::mem::replace(&mut frames, link.stream_frames());
            let has_data = frames != before;
            // A single tick or heartbeat is no use that a quick failover would help.
            let is_in_use = has_data && had_data;
            had_data = has_data;
            link.conn.set_relaxed(!is_in_use && self.may_relax(link));
        }
    }

    fn may_relax(&self, link: &Link) -> bool {
        if link.has_transient_streams() || link.has_relay_streams() || !link.is_direct() {
            return false;
        }
        // An address that the peer has not announced is that of a NAT, which needs the keep-alives.
        self.is_watched_by_others(&link.peer, link.remote())
    }

    pub(super) fn ping_links(&self, name: &NodeName) {
        for link in self.links_to(name) {
            link.conn.ping();
        }
    }

    /// A firewall that has forgotten a flow admits the packets of the peer after one of this node.
    pub(super) fn reopen_flows(&self) {
        for link in self.links() {
            link.conn.ping();
        }
    }

    /// For an acceptor whose packets get no answer. Only the initiator can move the link, and a relaxed
    /// one would not notice the silence before its next keep-alive.
    pub(super) fn alert_initiator(&self, link: &Link, name: &NodeName) {
        if link.is_direct()
            && link.has_lasting_streams()
            && !link.has_transient_streams()
            && !link.is_silent()
            && !self.has_vacancy(name)
            && let Some(directory) = self.upper.directory()
        {
            directory.request_probe(name);
        }
    }
}
