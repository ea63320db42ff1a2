//! Writes keys that exist only in memory to disk: this node's new key, and the pins of new peers.

use std::sync::Arc;

use super::Hub;
use crate::identity::keydir::KeyDirError;
use crate::identity::trust::{PendingPinGuard, TrustStore};
use crate::link::Link;

impl Hub {
    /// Writes the key of this node if it exists only in memory, and then the pending pins.
    pub(crate) fn write_key(&self) -> Result<(), KeyDirError> {
        let Some(key) = self.new_key.as_ref().filter(|key| !key.is_written()) else {
            return Ok(());
        };
        key.write()?;
        if let Err(error) = self.trust.write_due_pins() {
            // The pins stay in memory, and are written with the next link.
            tracing::warn!(cause = %error, "a key was not pinned");
        }
        Ok(())
    }
}

/// Writes the key of a new peer when its hold is due. Ends earlier if the link ends.
pub(super) async fn pin_when_due(trust: Arc<TrustStore>, hold: PendingPinGuard, link: Arc<Link>) {
    let mut reported = false;
    loop {
        tokio::select! {
            () = hold.until_due() => {}
            () = link.wait_gone() => return,
        }
        let (store, name, key) = (Arc::clone(&trust), link.peer.name.clone(), link.peer.key);
        let write = move || {
            name.member()
                .map_or(Ok(true), |node| store.write_pending(node, &key))
        };
        match tokio::task::spawn_blocking(write).await {
            Ok(Ok(true)) | Err(_) => return,
            // This node has no key directory yet.
            Ok(Ok(false)) => {}
            Ok(Err(error)) => {
                if !reported {
                    tracing::warn!(
                        peer = %link.peer.name,
                        cause = %error,
                        "the key of a new peer is only in memory, and is not known after a restart"
                    );
                }
                reported = true;
            }
        }
    }
}
