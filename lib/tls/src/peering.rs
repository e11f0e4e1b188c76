//! How servers and agents dial servers with their credentials.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use berth_api::tls::{Dialer, Fingerprint, Roots};
use berth_listener::{Limiter, Limits};

use crate::incoming::AcceptPolicy;
use crate::keys::Credentials;
use crate::trust::CertResolver;

/// Returns whether a dialer has failed because the server's certificate is from another CA.
pub fn is_unknown_issuer(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    matches!(cause, Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)))
}

/// Creates a dialer that trusts the given CA and presents a client certificate if one is provided.
/// If the CA is one that the credentials know, the dialer trusts whichever CAs they trust at the time of
/// each handshake, so that it follows rotations.
///
/// # Errors
/// See [`Dialer::with_roots`].
pub fn dialer(ca: Fingerprint, credentials: Option<&Credentials>) -> io::Result<Dialer> {
    let Some(keys) = credentials else { return Dialer::pinned(ca) };

    let roots: Arc<dyn Roots> =
        if keys.keyring().includes(ca) { Arc::new(keys.live()) } else { Arc::new(ca) };
    Dialer::with_roots(roots, Some(Arc::new(CertResolver(keys.live()))))
}

/// The TLS settings for server-to-server connections.
#[derive(Debug, Clone)]
pub struct Peering {
    /// This server's TLS credentials. If `None`, connections are unencrypted.
    pub keys: Option<Arc<Credentials>>,
    /// True while the cluster is in mixed mode, in which other servers may not have certificates yet.
    pub mixed: Arc<AtomicBool>,
    /// Limits the connections to the peer port that have not completed their handshake.
    pub limiter: Limiter,
}

impl Default for Peering {
    fn default() -> Peering {
        Peering { keys: None, mixed: Arc::default(), limiter: Limiter::new("peers", Limits::default()) }
    }
}

impl Peering {
    /// Returns a dialer for connecting to other servers.
    ///
    /// # Errors
    /// Fails if the credentials are invalid.
    pub fn dialer(&self) -> io::Result<Dialer> {
        let Some(keys) = &self.keys else { return Ok(Dialer::Plain) };
        match dialer(keys.fingerprint(), Some(keys))? {
            Dialer::Encrypted(config) if self.mixed.load(Ordering::Relaxed) => {
                Ok(Dialer::PreferTls(config, Arc::clone(&self.mixed)))
            }
            dialer => Ok(dialer),
        }
    }

    pub fn accept_policy(&self) -> AcceptPolicy {
        let plain =
            if self.keys.is_none() { Arc::new(AtomicBool::new(true)) } else { Arc::clone(&self.mixed) };
        AcceptPolicy::Servers { plain }
    }
}
