//! What differs if an address starts with `https://`, and may lead to a proxy that terminates TLS (`docs/design/security.md`).

use std::path::Path;
use std::task::{Context, Poll};

use berth_api::tls::Dialer;
use futures_util::TryFutureExt as _;
use futures_util::future::MapOk;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response, StatusCode};
use tonic::transport::channel::ResponseFuture;
use tonic::transport::{self, Channel};

/// Returns a dialer that trusts the CAs in `ca_file`, or else the host's.
pub(super) fn dialer(ca_file: Option<&Path>) -> Result<Dialer, String> {
    let certificates: Vec<CertificateDer<'static>> = match ca_file {
        Some(path) => CertificateDer::pem_file_iter(path)
            .and_then(Iterator::collect)
            .map_err(|error| format!("cannot read the CA file {}: {error}", path.display()))?,
        None => rustls_native_certs::load_native_certs().certs,
    };

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        let place = ca_file.map_or("this host's trust store".to_owned(), |path| path.display().to_string());
        return Err(format!("found no CA certificates in {place}"));
    }
    Dialer::https(roots).map_err(|error| error.to_string())
}

/// A channel that turns a proxy's error pages into gRPC statuses. Tonic would try to decode them as messages, and
/// report an internal error, which is not retried.
#[derive(Debug, Clone)]
pub(crate) struct WithoutErrorPages(pub(super) Channel);

type Conversion = fn(Response<Body>) -> Response<Body>;

impl Service<Request<Body>> for WithoutErrorPages {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = MapOk<ResponseFuture, Conversion>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), transport::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_ok(convert_error_page as Conversion)
    }
}

fn convert_error_page(response: Response<Body>) -> Response<Body> {
    let code = response.status();
    if code == StatusCode::OK || response.headers().contains_key("grpc-status") {
        return response;
    }

    let message = format!("a proxy returned `{code}`");
    let status = match code {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Status::permission_denied(message),
        StatusCode::NOT_FOUND => Status::unimplemented(message),
        StatusCode::PAYLOAD_TOO_LARGE => {
            Status::invalid_argument(format!("{message}; raise its limit for the size of requests"))
        }
        StatusCode::TOO_MANY_REQUESTS => Status::resource_exhausted(message),
        _ => Status::unavailable(message),
    };
    status.into_http()
}
