//! What the processes that fetch a task's files and images share: CA certificates and digests.

use ring::digest::Context;
use rustls::pki_types::CertificateDer;
use rustls_native_certs::CertificateResult;

use crate::fault;

/// Returns the CA certificates that `load` finds. One that could not be read would make its servers look
/// untrustworthy, so `load` is repeated after a node error.
pub(crate) fn load_roots(load: impl Fn() -> CertificateResult) -> Vec<CertificateDer<'static>> {
    let mut roots = Vec::new();
    let _ = fault::retry(|| {
        let loaded = load();
        roots = loaded.certs;
        loaded.errors.into_iter().find(|error| fault::is_node_error(error)).map_or(Ok(()), Err)
    });
    roots
}

pub(crate) fn hex_digest(hasher: Context) -> String {
    hasher.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
