//! An in-process webhook receiver.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result, ensure};
use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_daemon::tasks::{OnFailure, Tasks};
use ring::hmac;
use tokio::net::TcpListener;

/// Records every request and responds with a configurable status.
#[derive(Debug)]
pub(crate) struct Receiver {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    status: AtomicU16,
    received: Mutex<Vec<Received>>,
}

#[derive(Debug, Clone)]
pub(crate) struct Received {
    headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Receiver {
    /// Starts a receiver that responds with `status`. It stops with the test's runtime.
    pub(crate) async fn start(status: u16) -> Result<Receiver> {
        Receiver::start_on(Ipv4Addr::LOCALHOST, status).await
    }

    pub(crate) async fn start_on(address: Ipv4Addr, status: u16) -> Result<Receiver> {
        let listener = TcpListener::bind((address, 0)).await?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared { status: status.into(), received: Mutex::default() });
        let router = Router::new()
            .route("/hook", post(receive))
            .route("/hook/v2/enqueue", post(receive))
            .with_state(Arc::clone(&shared));
        Tasks::new().spawn("receiver", OnFailure::Log, async move { axum::serve(listener, router).await });
        Ok(Receiver { address, shared })
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}/hook", self.address)
    }

    /// Changes the status of later responses.
    pub(crate) fn set_status(&self, status: u16) {
        self.shared.status.store(status, Ordering::Relaxed);
    }

    /// All requests so far.
    pub(crate) fn received(&self) -> Vec<Received> {
        self.shared.received.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

async fn receive(State(shared): State<Arc<Shared>>, headers: HeaderMap, body: Bytes) -> StatusCode {
    shared.received.lock().unwrap_or_else(PoisonError::into_inner).push(Received { headers, body });
    StatusCode::from_u16(shared.status.load(Ordering::Relaxed)).expect("tests use valid status codes")
}

impl Received {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    pub(crate) fn id(&self) -> &str {
        self.header("webhook-id")
    }

    /// Verifies the signature as specified by Standard Webhooks.
    pub(crate) fn verify(&self, secret: &str) -> Result<()> {
        let key = STANDARD.decode(secret.strip_prefix("whsec_").context("the secret has no prefix")?)?;
        let signature = self.header("webhook-signature").strip_prefix("v1,").context("no v1 signature")?;
        let head = format!("{}.{}.", self.id(), self.header("webhook-timestamp"));
        let signed = [head.as_bytes(), &self.body].concat();
        let verified =
            hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, &key), &signed, &STANDARD.decode(signature)?);
        ensure!(verified.is_ok(), "invalid signature: {self:?}");
        Ok(())
    }
}
