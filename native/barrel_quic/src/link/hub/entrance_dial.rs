//! Dials whichever member is at an entrance: a contact, or the address that carries all links with `via`.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::Hub;
use super::dial::{Connected, Target};
use crate::identity::hello::Secret;
use crate::identity::name::{NodeName, PeerName};
use crate::link::Link;
use crate::link::policy::ANSWER_TIME;
use crate::link::policy::entrances::Address;
use crate::seam::{OpenError, Protocol};
use crate::socket::routes::{MAIN, Path, PathKind, canonical};

/// Most links whose peer is looked for at an entrance. Each costs two challenges.
const MAX_CHALLENGED: usize = 16;

/// How long a dial waits for the hello of an earlier one, whose member may have died.
const LINKING_WAIT: Duration = Duration::from_secs(1);

impl Hub {
    /// Dials whichever member is at an address, and returns its authenticated name. The link then
    /// lingers like any unused one.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the handshake.
    pub(crate) async fn identify(
        self: &Arc<Self>,
        (protocol, address): Address,
        secrets: Vec<Secret>,
    ) -> Result<PeerName, OpenError> {
        let (socket_id, remote) = (MAIN, canonical(address));
        if protocol == Protocol::Udp && !self.entrances.is_forwarded(Path { socket_id, remote }) {
            let link = self
                .race_in_time(&Target::any(secrets), vec![address])
                .await?;
            self.note_entrance((protocol, remote), &link);
            return Ok(link.peer.name.clone());
        }
        let dialling = self.dial_entrance((protocol, address), secrets);
        let result = timeout(self.handshake_timeout, dialling).await;
        Ok(result.map_err(|_| OpenError::Timeout)??.peer.name.clone())
    }

    /// Returns a link to the member that answers. If that member has a link without a path of its
    /// own, the link moves to the new connection.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the handshake.
    pub(super) async fn dial_entrance(
        self: &Arc<Self>,
        address: Address,
        secrets: Vec<Secret>,
    ) -> Result<Arc<Link>, OpenError> {
        let began = Instant::now();
        let connected = self.connect_to_entrance(address).await?;
        // The handshake has taken at least a round trip.
        let answer_time = began.elapsed().min(4 * ANSWER_TIME) + ANSWER_TIME / 4;
        let path = self.paths.path(connected.0.remote_address(), true);
        let _linking = timeout(LINKING_WAIT, self.entrances.linking.acquire()).await;
        let link = match self.find_link_at(path, answer_time).await {
            Some(link) => {
                let has_own_path = link.hop().is_some() && link.is_answering();
                if let Some(migrator) = link.tunnel_migrator().filter(|_| !has_own_path) {
                    migrator.move_to(&self.paths, path);
                }
                link
            }
            None => self.authenticate(connected, &Target::any(secrets)).await?,
        };
        self.note_entrance((address.0, path.remote), &link);
        Ok(link)
    }

    async fn connect_to_entrance(
        &self,
        (protocol, address): Address,
    ) -> Result<Connected, OpenError> {
        // A UDP balancer keeps the backend of a port, also a dead one.
        if protocol == Protocol::Udp {
            return self.connect_unless_refused(true, address).await;
        }
        let opened = self.open_tcp(address).await;
        let new = opened.map_err(|cause| OpenError::Tcp(format!("{address}: {cause}")))?;
        self.connect_through(new).await.ok_or_else(|| {
            OpenError::Tcp(format!(
                "{address} has accepted the connection, but no node answers there"
            ))
        })
    }

    /// The link whose peer is at the end of a path. Only that peer can answer its challenge.
    async fn find_link_at(&self, path: Path, answer_time: Duration) -> Option<Arc<Link>> {
        let is_elsewhere = |link: &Link| !self.entrances.is_forwarded(link.path());
        let mut links = self.links();
        links.retain(|link| link.peer.dialled && !link.is_draining());
        links.retain(|link| link.path().kind() != PathKind::Direct || !is_elsewhere(link));
        links.sort_by_cached_key(|link| is_elsewhere(link));
        let mut asking = JoinSet::new();
        for link in links.into_iter().take(MAX_CHALLENGED) {
            asking.spawn(async move {
                let mut series = link.challenge_series(path).ok()?;
                if series.ask(answer_time).await.is_err() {
                    series.ask(answer_time).await.ok()?;
                }
                Some(Arc::clone(&link))
            });
        }
        while let Some(answer) = asking.join_next().await {
            if let Ok(Some(link)) = answer {
                return Some(link);
            }
        }
        None
    }

    fn note_entrance(&self, address: Address, link: &Link) {
        if let Some(name) = link.peer.name.member() {
            self.entrances
                .policy
                .lock()
                .handle_answer(self.now(), address, name);
            self.recheck_relays();
        }
    }

    /// Dials a member at the address `via`, or through the member that is there.
    pub(super) async fn dial_via(
        self: &Arc<Self>,
        via: &(String, u16),
        name: &NodeName,
        target: &Target,
    ) -> Result<Arc<Link>, OpenError> {
        let entry = self.link_to_entry(via, &target.secrets).await?;
        let relay = match entry.peer.name.member() {
            Some(relay) if relay != name => relay,
            _ => return Ok(entry),
        };
        let connecting = async {
            let circuit = self.request_circuit(relay, name, true).await.ok()?;
            self.connect_through(circuit).await
        };
        match timeout(self.attempt_time(), connecting).await {
            Ok(Some(connected)) => self.authenticate(connected, target).await,
            _ => Err(OpenError::Tcp(format!(
                "{relay} answers at {}:{}, and does not relay to {name}",
                via.0, via.1
            ))),
        }
    }

    async fn link_to_entry(
        self: &Arc<Self>,
        (host, port): &(String, u16),
        secrets: &[Secret],
    ) -> Result<Arc<Link>, OpenError> {
        let _dialling = self.entrances.dialling_via.acquire().await;
        let entry = self.members_at_entrances().pop();
        if let Some(link) = entry.and_then(|name| self.table.lock().preferred(&name)) {
            return Ok(link);
        }
        let addresses = lookup_host((host.as_str(), *port)).await;
        let addresses = addresses.map_err(|cause| OpenError::Tcp(format!("{host}: {cause}")))?;
        let mut result = Err(OpenError::Tcp(format!("{host} has no address")));
        for address in addresses {
            result = self
                .dial_entrance((Protocol::Tcp, address), secrets.to_vec())
                .await;
            if !matches!(result, Err(OpenError::Tcp(_))) {
                break;
            }
        }
        result
    }
}
