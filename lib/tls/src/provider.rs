//! The cryptography behind TLS.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};

pub(crate) fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "other providers have a newer key exchange and take minutes to build")]
    let provider = ring::default_provider();
    Arc::new(provider)
}
