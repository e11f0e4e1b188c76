//! Creates, loads and renews the server's TLS certificates and keys.
//!
//! Every server has the cluster CA's private key in its *keyring*, so it signs its own certificate. `open`
//! and `server_names` run at startup, and the async functions are background tasks. A cluster that began
//! without TLS migrates in *mixed* mode, in which peers without certificates are accepted until an operator
//! requires authentication.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_daemon::metrics::{Gauge, Registry};
use berth_raft::node;
use berth_tls::{Credentials, PublicCertificate, ServerNames};

use super::StartError;
use crate::auth::rotation::{self, KeyringReplica};
use crate::config::{Bootstrap, Config, KEYS};
use crate::raft_log::Log;

/// Interval between checks for certificate renewal. It is short, because a corrected clock can make the
/// certificate invalid at any moment.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a server asks the others for a newer keyring.
const KEYRING_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Loads this server's keys. A server that starts a new cluster on its own generates them.
pub(super) fn open(config: &Config) -> Result<Option<Arc<Credentials>>, StartError> {
    let dir = config.data_dir.join(KEYS);
    let marker = config.data_dir.join(node::INITIALIZED_MARKER);
    let had_log = marker.try_exists().map_err(|source| berth_tls::Error::File { path: marker, source })?;
    let member = config.bootstrap.member();
    let secret = &config.formation.secret;

    let keys = match (Credentials::open(&dir)?, &config.bootstrap) {
        (None, Bootstrap::Standalone { .. }) if !had_log => Some(Credentials::bootstrap(&dir, member)?),
        (None, Bootstrap::Found { .. }) if !had_log && secret.is_some() => {
            Some(Credentials::bootstrap(&dir, member)?)
        }
        // The cluster has been running without TLS and may include servers that have no certificates, so keep
        // accepting plaintext peers.
        (None, bootstrap) if config.init_tls || matches!(bootstrap, Bootstrap::Standalone { .. }) => {
            Some(Credentials::bootstrap_mixed(&dir, member)?)
        }
        (keys, _) => keys,
    };

    let keys = match (keys, secret) {
        (Some(keys), Some(secret)) => Some(keys.cross_signed_by(Arc::clone(secret))?),
        (None, Some(_)) => return Err(StartError::SecretWithoutTls),
        (keys, None) => keys,
    };

    // The last run may have had a wrong clock. If this fails, the renewal task retries and logs the error.
    if let Some(keys) = &keys {
        let _ = keys.renew_server();
    }
    Ok(keys.map(Arc::new))
}

/// Returns the advertised host, and loads the operator's certificate for the client port.
pub(super) fn server_names(config: &Config, keys: Option<&Credentials>) -> Result<ServerNames, StartError> {
    let advertised_host = config.advertise.as_deref().map(|address| host_of(address).to_owned());
    let Some(files) = &config.grpc_certificate else {
        return Ok(ServerNames { advertised_host, public: None });
    };
    if keys.is_none() {
        return Err(StartError::GrpcCertificateWithoutTls);
    }

    let certificate = PublicCertificate::read(files)?;
    if !certificate.has_dns_name() {
        return Err(StartError::GrpcCertificateWithoutName(files.chain.clone()));
    }
    Ok(ServerNames { advertised_host, public: Some(certificate) })
}

/// Returns the host of `host:port` as a certificate spells it, without IPv6's brackets or a name's final dot.
fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']', '.'])
}

/// Waits until an operator requires authentication, then stops accepting peers without certificates.
pub(super) async fn enforce_peer_tls(log: Log, keys: Option<Arc<Credentials>>, mixed: Arc<AtomicBool>) {
    log.auth_required().await;

    if let Some(keys) = keys
        && mixed.swap(false, Ordering::Relaxed)
        && let Err(error) = keys.set_mixed(false)
    {
        tracing::error!(%error, "cannot persist the TLS requirement; after a restart, this server will accept peers without \
         certificates again");
    }
}

/// The gauges of the server's credentials. They are 0 if it has none.
#[derive(Debug)]
pub(super) struct Metrics {
    expiry: Gauge,
    grpc_expiry: Gauge,
    authorities: Gauge,
}

impl Metrics {
    pub(super) fn new(registry: &Registry) -> Metrics {
        let scheduler = registry.component("scheduler");
        Metrics {
            expiry: scheduler.gauge(
                "certificate_expiry_timestamp_seconds",
                "Unix time at which this server's certificate expires, or 0 if it has none",
            ),
            grpc_expiry: scheduler.gauge(
                "grpc_certificate_expiry_timestamp_seconds",
                "Unix time at which the operator's gRPC certificate expires, or 0 if there is none",
            ),
            authorities: scheduler
                .gauge("trusted_authorities", "CAs that this server trusts; more than 1 during a rotation"),
        }
    }
}

/// Returns whether this server's clock is skewed while it is in contact with its peers, in which case renewal
/// waits.
///
/// The peers evidently accept the current certificate, but might reject one dated by the wrong clock. A
/// server that knows no leader does renew, because an invalid certificate may be what has cut it off.
fn disagrees_with_peers(log: &Log) -> bool {
    log.time().skew.is_some_and(|skew| skew.is_alarm())
        && log.members().len() > 1
        && log.node().status().borrow().leader.is_some()
}

/// Reissues the server's certificate before it expires, and whenever it is not yet valid. Also updates the gauges.
pub(super) async fn renew(
    keys: Arc<Credentials>,
    public: Option<PublicCertificate>,
    log: Log,
    metrics: Metrics,
) {
    let mut changes = keys.live();
    let mut is_failing = false;
    loop {
        let renewing = Arc::clone(&keys);
        let is_skewed = disagrees_with_peers(&log);
        let renew = move || if is_skewed { Ok(false) } else { renewing.renew_server() };
        let Ok(renewed) = tokio::task::spawn_blocking(renew).await else { return };

        match &renewed {
            Ok(true) => tracing::info!("reissued the server's certificate"),
            Err(error) if !is_failing => tracing::error!(%error, "cannot renew the server's certificate"),
            Ok(false) | Err(_) => {}
        }
        is_failing = renewed.is_err();

        if let Some(public) = &public {
            metrics.grpc_expiry.set(i64::try_from(public.expiry_seconds()).unwrap_or(i64::MAX));
        }
        metrics.expiry.set(i64::try_from(keys.certificate().expiry_seconds()).unwrap_or(i64::MAX));
        metrics.authorities.set(i64::try_from(keys.keyring().trusted().count()).unwrap_or(i64::MAX));

        // Check again after the interval, or as soon as the credentials change.
        let _ = tokio::time::timeout(RENEWAL_CHECK_INTERVAL, changes.changed()).await;
    }
}

/// Catches up with the steps of a rotation that this server missed, because it was joining or restarting.
pub(super) async fn follow_rotations(keyring: KeyringReplica, log: Log) {
    loop {
        // Unreachable members are reported elsewhere.
        if let Err(error @ rotation::Error::Store(_)) = keyring.pull(&log).await {
            tracing::error!(%error, "cannot follow a key rotation");
        }
        tokio::time::sleep(KEYRING_CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_spelled_as_in_a_certificate() {
        assert_eq!(host_of("192.0.2.1:7070"), "192.0.2.1");
        assert_eq!(host_of("[2001:db8::1]:7070"), "2001:db8::1");
        assert_eq!(host_of("berth.example.org.:7070"), "berth.example.org");
    }
}
