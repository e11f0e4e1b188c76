//! `berth ca`

use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

/// Prints the certificate of the cluster's active CA in PEM format.
pub(crate) async fn run(session: &Session) -> Result<Exit, Failure> {
    let certificate = session.client()?.who_am_i().await?.ca_certificate;
    if certificate.is_empty() {
        return Err(Failure::new(Exit::NotFound, None, "the cluster has no CA, because it does not use TLS")
            .help("connect without TLS, or enable it with `berth server --init-tls`"));
    }

    let text = || certificate.lines().map(|line| berth_spec::escape(line) + "\n").collect();
    session.output.data(text, || json!({ "certificate": certificate }))
}
