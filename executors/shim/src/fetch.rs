//! What the processes that fetch a task's files and images share: TLS settings and digests.

use std::sync::Arc;

use ::ring::digest::Context;
use rustls::crypto::ring;
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsProvider};

use crate::fault;

/// Returns TLS settings that trust the host's certificate authorities, in addition to `roots`.
pub(crate) fn tls_config(mut roots: Vec<Certificate<'static>>) -> TlsConfig {
    // A certificate that could not be read would make its servers look untrustworthy.
    let mut native = Vec::new();
    let _ = fault::retry(|| {
        let loaded = rustls_native_certs::load_native_certs();
        native = loaded.certs;
        loaded.errors.into_iter().find(|error| fault::is_node_error(error)).map_or(Ok(()), Err)
    });
    roots.extend(native.iter().map(|certificate| Certificate::from_der(certificate).to_owned()));

    #[expect(
        deprecated,
        reason = "the other crypto providers offer a newer key exchange, but take minutes to build"
    )]
    let provider = ring::default_provider();
    TlsConfig::builder()
        .provider(TlsProvider::Rustls)
        .unversioned_rustls_crypto_provider(Arc::new(provider))
        .root_certs(RootCerts::Specific(Arc::new(roots)))
        .build()
}

pub(crate) fn hex_digest(hasher: Context) -> String {
    hasher.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
