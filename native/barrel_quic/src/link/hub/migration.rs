//! Migrates the links to a member, and closes the sockets that links have left.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::JoinSet;

use super::Hub;
use crate::identity::name::NodeName;
use crate::link::Link;
use crate::seam::MigrateError;
use crate::socket::paths::CandidateSocket;

impl Hub {
    /// Moves this end of every link to a member to another socket, at this address or on any
    /// port.
    ///
    /// # Errors
    /// Links that could not move stay where they are.
    pub(crate) async fn migrate(
        &self,
        name: &NodeName,
        local: Option<SocketAddr>,
        limit: Duration,
    ) -> Result<(), MigrateError> {
        if !self.migration {
            return Err(MigrateError::Disabled);
        }
        let links: Vec<Arc<Link>> = {
            let table = self.table.lock();
            let all = table.live.values();
            all.filter(|link| link.peer.name.member() == Some(name))
                .cloned()
                .collect()
        };
        let mut sockets: Vec<Arc<CandidateSocket>> = Vec::new();
        let mut moving = JoinSet::new();
        for link in links {
            let taken = sockets
                .iter()
                .find(|to| to.reserve(link.remote(), link.group()));
            let to = match taken {
                Some(to) => Arc::clone(to),
                None => {
                    // Only the first socket gets the requested port.
                    let local = local.map(|local| match sockets.is_empty() {
                        true => local,
                        false => SocketAddr::new(local.ip(), 0),
                    });
                    let to = self.paths.open(local);
                    let to = to.map_err(|cause| MigrateError::Bind(cause.to_string()))?;
                    to.reserve(link.remote(), link.group());
                    sockets.push(Arc::new(to));
                    Arc::clone(&sockets[sockets.len() - 1])
                }
            };
            moving.spawn(async move {
                link.migrate(&to, limit).await?;
                link.is_moved_on_request.store(true, Ordering::Relaxed);
                Ok(())
            });
        }
        let mut result = Err(MigrateError::NotConnected);
        while let Some(moved) = moving.join_next().await {
            match moved {
                Ok(Ok(())) if result == Err(MigrateError::NotConnected) => result = Ok(()),
                // The link has ended meanwhile.
                Ok(Ok(()) | Err(MigrateError::NotConnected)) | Err(_) => {}
                Ok(error) => result = error,
            }
        }
        result
    }

    /// The numbers of successful and of failed migrations.
    pub(crate) fn migrations(&self) -> (u64, u64) {
        self.paths.migrations()
    }

    /// Closes the sockets that no link uses any more.
    pub(crate) fn sweep(&self) {
        let used = {
            let table = self.table.lock();
            let links = table.live.values();
            links
                .map(|link| (link.quinn_address(), link.peer.dialled))
                .collect()
        };
        self.paths.sweep(&used);
    }
}
