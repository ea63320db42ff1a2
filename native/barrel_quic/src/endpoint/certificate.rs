//! Renews and replaces the TLS certificate of a running endpoint.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;

use crate::identity::certs::{self, TlsMaterial};
use crate::identity::tls;
use crate::link::hub::Hub;

/// Replaces the certificate of an endpoint for all later connections.
pub(super) struct Certificate {
    pub(super) hub: Weak<Hub>,
    /// Guards the certificate chain in use.
    pub(super) chain: Mutex<Vec<CertificateDer<'static>>>,
}

impl Certificate {
    pub(super) fn set(&self, material: &TlsMaterial) -> Result<(), tls::TlsSetupError> {
        let Some(hub) = self.hub.upgrade() else {
            return Ok(());
        };
        hub.engine.set_certificate(material)?;
        self.chain.lock().clone_from(&material.chain);
        tracing::info!("the certificate was renewed");
        Ok(())
    }
}

/// Renews the certificate before it expires, and loads one that the operator has installed.
pub(super) async fn renew_periodically(
    certificate: Arc<Certificate>,
    dir: PathBuf,
    period: Duration,
) {
    let mut last_warning = None;
    loop {
        tokio::time::sleep(period).await;
        let dir = dir.clone();
        let load = move || certs::load_or_generate(&dir, SystemTime::now());
        let loaded = tokio::task::spawn_blocking(load).await;
        if certificate.hub.strong_count() == 0 {
            return;
        }
        match loaded {
            Ok(Ok(material)) => {
                let is_new = material.chain != *certificate.chain.lock();
                if is_new && let Err(error) = certificate.set(&material) {
                    tracing::warn!(cause = %error, "the renewed certificate cannot be used");
                }
                let warning = material.warning.map(|warning| warning.to_string());
                if let Some(cause) = warning.as_ref().filter(|_| warning != last_warning) {
                    tracing::warn!(%cause, "the certificate needs attention");
                }
                last_warning = warning;
            }
            Ok(Err(error)) => tracing::warn!(cause = %error, "the certificate was not renewed"),
            Err(_) => tracing::error!("the renewal of the certificate panicked"),
        }
    }
}
