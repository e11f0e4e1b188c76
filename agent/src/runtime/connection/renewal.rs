//! Renews the node's certificate over the session's connection, which is known to reach the leader. The
//! server decides when a certificate is due, so the node's own clock does not matter.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use berth_daemon::metrics::{Gauge, Registry};
use berth_proto::internal::RenewNodeRequest;
use berth_proto::internal::join_client::JoinClient;
use berth_tls::{CredentialBundle, Credentials, HostKey, Keyring};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::servers::ServerChannel;

/// The pause between two requests. The server holds each request until something may have changed.
const POLL_PAUSE: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// Keeps a node's certificate up to date. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Renewer {
    keys: Option<Arc<Credentials>>,
    expiry: Gauge,
}

impl Renewer {
    pub(crate) fn new(keys: Option<Arc<Credentials>>, registry: &Registry) -> Renewer {
        let help = "Unix time at which this node's certificate expires, or 0 if it has none";
        let expiry = registry.component("agent").gauge("certificate_expiry_timestamp_seconds", help);
        let renewer = Renewer { keys, expiry };
        renewer.update_metric();
        renewer
    }

    /// Returns once the certificate has been replaced, and never if the node has none. The caller must then
    /// reconnect, which shows the servers that the new certificate has arrived.
    pub(super) async fn run(&self, channel: ServerChannel) {
        let Some(keys) = &self.keys else { return std::future::pending().await };

        // The first request asks for an immediate answer. The later ones are long polls.
        let mut wait = false;
        loop {
            match self.request(keys, channel.clone(), wait).await {
                Ok(true) => return tracing::info!("renewed the node's certificate"),
                Ok(false) => sleep(POLL_PAUSE).await,
                Err(error) => {
                    tracing::warn!(%error, "cannot renew the node's certificate; retrying");
                    sleep(RETRY_DELAY).await;
                }
            }
            wait = true;
        }
    }

    /// Returns whether the certificate was due and has been replaced.
    async fn request(
        &self,
        keys: &Arc<Credentials>,
        channel: ServerChannel,
        wait: bool,
    ) -> Result<bool, Box<dyn Error + Send + Sync>> {
        let key = HostKey::create()?;
        let certificate = keys.certificate_der().into();
        let public_key = key.public_key().to_vec().into();
        let request = RenewNodeRequest { certificate, public_key, wait };

        let reply = JoinClient::new(channel)
            .renew_node(request)
            .await
            .map_err(|status| status.message().to_owned())?;
        let issued = reply.into_inner().issued;

        let renewer = self.clone();
        let keys = Arc::clone(keys);
        let store = move || -> Result<bool, Box<dyn Error + Send + Sync>> {
            let Some(issued) = issued else { return Ok(false) };
            let certificate = issued.certificate.to_vec();
            let keyring = Keyring::decode(&issued.keyring)?;
            keys.renew_node(&key, &CredentialBundle { certificate, keyring, signed_epoch: None })?;
            renewer.update_metric();
            Ok(true)
        };
        spawn_blocking(store).await?
    }

    fn update_metric(&self) {
        let seconds = self.keys.as_ref().map_or(0, |keys| keys.certificate().expiry_seconds());
        self.expiry.set(i64::try_from(seconds).unwrap_or(i64::MAX));
    }
}
