//! Dials whichever member is at an entrance: a contact, or the address that carries all links with `via`.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::dial::Target;
use super::progress::Progress;
use super::tunnels::NewPath;
use super::{Hub, first_answer};
use crate::engine::Connection;
use crate::identity::hello::Secret;
use crate::identity::name::{NodeName, PeerName};
use crate::link::Link;
use crate::link::policy::ANSWER_TIME;
use crate::link::policy::entrances::Address;
use crate::seam::{OpenError, Protocol};
use crate::socket::routes::{MAIN, Path, PathKind, canonical, unrouted_address};

/// Most links whose peer is looked for at an entrance. Each costs a challenge.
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
        let link = self
            .dial_entrance_in_time((protocol, address), secrets)
            .await?;
        Ok(link.peer.name.clone())
    }

    /// Like [`dial_entrance`](Self::dial_entrance), as a dial of its own.
    pub(super) async fn dial_entrance_in_time(
        self: &Arc<Self>,
        address: Address,
        secrets: Vec<Secret>,
    ) -> Result<Arc<Link>, OpenError> {
        let target = Target::any(secrets);
        let dialling = self.dial_entrance(address, &target);
        let result = self.limit_dial(&target.progress, dialling).await;
        result.unwrap_or(Err(OpenError::Timeout))
    }

    /// Returns a link to the member that answers. If that member has a link without a path of its
    /// own, the link moves to the new connection.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the handshake.
    async fn dial_entrance(
        self: &Arc<Self>,
        address: Address,
        target: &Target,
    ) -> Result<Arc<Link>, OpenError> {
        let new = self.open_entrance(address).await?;
        let (path, began) = (new.path, Instant::now());
        let known = self.links_to_challenge();
        let connecting = async {
            let conn = self
                .establish_at_entrance(address, path, &target.progress)
                .await?;
            // The handshake has taken a round trip, so the answer to a challenge is due.
            sleep((began.elapsed() + ANSWER_TIME) / 4).await;
            Ok((
                conn,
                timeout(LINKING_WAIT, self.entrances.linking.acquire()).await,
            ))
        };
        let (conn, _linking) = tokio::select! {
            biased;
            Some(link) = find_link_at(path, known.clone()) => return Ok(self.reuse_link(link, address.0, new)),
            connected = connecting => connected?,
        };
        let mut newer = self.links_to_challenge();
        newer.retain(|link| known.iter().all(|other| other.id != link.id));
        let found = timeout(ANSWER_TIME + 2 * conn.rtt(), find_link_at(path, newer)).await;
        if let Ok(Some(link)) = found {
            return Ok(self.reuse_link(link, address.0, new));
        }
        let link = self.authenticate((conn, new.keep()), target).await?;
        self.note_entrance((address.0, path.remote), &link);
        Ok(link)
    }

    async fn open_entrance(&self, (protocol, address): Address) -> Result<NewPath, OpenError> {
        let explain = |cause| format!("{address}: {cause}");
        match protocol {
            // A UDP balancer keeps the backend of a port, also a dead one.
            Protocol::Udp => self
                .open_socket(canonical(address))
                .map_err(explain)
                .map_err(OpenError::Handshake),
            Protocol::Tcp => self
                .open_tcp(address)
                .await
                .map_err(explain)
                .map_err(OpenError::Tcp),
        }
    }

    async fn establish_at_entrance(
        &self,
        (protocol, address): Address,
        path: Path,
        progress: &Progress,
    ) -> Result<Connection, OpenError> {
        let result = tokio::select! {
            biased;
            result = self.establish(unrouted_address(path), progress) => result,
            error = self.await_refusal(address), if protocol == Protocol::Udp => Err(error),
            () = self.paths.tunnel_ended(path) => Err(OpenError::ClosedPort(address)),
        };
        result.map_err(|error| match protocol {
            Protocol::Udp => error,
            Protocol::Tcp => OpenError::Tcp(format!(
                "{address} has accepted the connection, but no node answers there"
            )),
        })
    }

    /// The links whose peer may answer at an entrance, first those that were dialled at one.
    fn links_to_challenge(&self) -> Vec<Arc<Link>> {
        let is_elsewhere = |link: &Link| !self.entrances.is_forwarded(link.path());
        let mut links = self.links();
        links.retain(|link| link.peer.dialled && !link.is_draining());
        links.retain(|link| link.path().kind() != PathKind::Direct || !is_elsewhere(link));
        links.sort_by_cached_key(|link| is_elsewhere(link));
        links.truncate(MAX_CHALLENGED);
        links
    }

    fn reuse_link(&self, link: Arc<Link>, protocol: Protocol, new: NewPath) -> Arc<Link> {
        let has_own_path = link.hop().is_some() && link.is_answering();
        if let Some(migrator) = link.migrator.as_deref().filter(|_| !has_own_path) {
            migrator.move_to(&self.paths, new.path);
        }
        self.note_entrance((protocol, new.path.remote), &link);
        // Even an unused path still carries the close of the abandoned handshake.
        new.keep();
        link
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
        let any = Target {
            progress: target.progress.clone(),
            ..Target::any(target.secrets.clone())
        };
        let entry = self.link_to_entry(via, &any).await?;
        let relay = match entry.peer.name.member() {
            Some(relay) if relay != name => relay,
            _ => return Ok(entry),
        };
        let connecting = async {
            let requesting = self.request_circuit(relay, name, true);
            let circuit = timeout(self.attempt_time(), requesting).await.ok()?.ok()?;
            self.connect_through(circuit, &target.progress).await
        };
        match connecting.await {
            Some(connected) => self.authenticate(connected, target).await,
            None => Err(OpenError::Tcp(format!(
                "{relay} answers at {}:{}, and does not relay to {name}",
                via.0, via.1
            ))),
        }
    }

    async fn link_to_entry(
        self: &Arc<Self>,
        (host, port): &(String, u16),
        target: &Target,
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
            let dial = || self.dial_entrance((Protocol::Tcp, address), target);
            // A balancer may have chosen a backend that hangs.
            let again = async {
                sleep(self.attempt_time() / 4).await;
                dial().await
            };
            result = tokio::select! {
                result = dial() => result,
                Ok(link) = again => Ok(link),
            };
            if !matches!(result, Err(OpenError::Tcp(_))) {
                break;
            }
        }
        result
    }
}

/// Waits for the link whose peer is at the end of a path. Only that peer can answer its challenge.
async fn find_link_at(path: Path, links: Vec<Arc<Link>>) -> Option<Arc<Link>> {
    let mut asking = JoinSet::new();
    for link in links {
        asking.spawn(async move {
            link.challenge_series(path)
                .ok()?
                .ask_repeatedly(2 * link.answer_time())
                .await;
            Some(link)
        });
    }
    first_answer(asking).await
}
