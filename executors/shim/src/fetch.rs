//! What the processes that fetch a task's files and images share: TLS settings, digests and decompression.

use std::io::{self, Read};
use std::sync::Arc;

use ::ring::digest::Context;
use flate2::read::MultiGzDecoder;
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

/// Returns the tar archive in a plain, gzip or zstd stream.
pub(crate) fn decompress<'a>(mut input: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::new();
    input.by_ref().take(4).read_to_end(&mut magic)?;
    let whole = io::Cursor::new(magic.clone()).chain(input);

    match magic[..] {
        [0x1f, 0x8b, ..] => Ok(Box::new(MultiGzDecoder::new(whole))),
        [0x28, 0xb5, 0x2f, 0xfd] => Ok(Box::new(zstd::Decoder::new(whole)?)),
        [b'P', b'K', ..=8, _] => Err(io::Error::other("zip archives are not supported; use a tar archive")),
        _ => Ok(Box::new(whole)),
    }
}
