//! An HTTP server that records its requests, and decodes them without a library that Berth uses.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result};
use axum::Router;
use axum::http::{HeaderMap, Uri};
use berth_daemon::tasks::{OnFailure, Tasks};
use tokio::net::TcpListener;

/// Tells a remote job's submitter its ID, and its poller that it has succeeded.
const RESPONSE: &str = r#"{"id": "1", "state": "done"}"#;

pub(super) struct Service {
    pub(super) address: SocketAddr,
    requests: Arc<Mutex<Vec<Request>>>,
}

#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) uri: Uri,
    pub(super) headers: HeaderMap,
    pub(super) body: String,
}

impl Service {
    /// Starts a server that stops with the test's runtime.
    pub(super) async fn start() -> Result<Service> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let service = Service { address: listener.local_addr()?, requests: Arc::default() };

        let requests = Arc::clone(&service.requests);
        let router = Router::new().fallback(async move |uri: Uri, headers: HeaderMap, body: String| {
            requests.lock().unwrap_or_else(PoisonError::into_inner).push(Request { uri, headers, body });
            RESPONSE
        });
        Tasks::new().spawn("service", OnFailure::Log, async move { axum::serve(listener, router).await });
        Ok(service)
    }

    /// Returns the requests whose path starts with this segment, oldest first.
    pub(super) fn requests_below(&self, segment: &str) -> Vec<Request> {
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        let is_below = |request: &&Request| request.uri.path().split('/').nth(1) == Some(segment);
        requests.iter().filter(is_below).cloned().collect()
    }
}

/// Reverses percent-encoding (RFC 3986, section 2.1).
pub(super) fn decode(text: &str) -> Result<String> {
    let mut pieces = text.split('%');
    let mut bytes = pieces.next().unwrap_or_default().as_bytes().to_vec();
    for piece in pieces {
        let (digits, rest) = piece.split_at_checked(2).with_context(|| format!("a stray `%` in {text:?}"))?;
        bytes.push(u8::from_str_radix(digits, 16).with_context(|| format!("a stray `%` in {text:?}"))?);
        bytes.extend(rest.bytes());
    }
    Ok(String::from_utf8(bytes)?)
}

/// Returns the names and values of a query or a form.
pub(super) fn decode_fields(text: &str) -> Result<Vec<[String; 2]>> {
    let text = text.replace('+', " ");
    let fields = text.split('&').map(|field| field.split_once('=').unwrap_or((field, "")));
    fields.map(|(name, value)| Ok([decode(name)?, decode(value)?])).collect()
}
