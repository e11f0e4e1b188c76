//! Extractors for request bodies, with a size limit and a timeout. Unlike axum's own, they reject with a JSON error.

use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{FromRequest, Request};
use axum::http::{Method, StatusCode};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::error::ApiError;

/// Maximum size of a request body from an authenticated caller, in bytes.
const DEFAULT_BYTES_MAX: usize = 2 << 20;
/// The unit tests send each body at once or never, so they need not wait as long.
const READ_TIMEOUT: Duration = if cfg!(test) { Duration::from_millis(50) } else { Duration::from_secs(30) };

/// A body of at most `BYTES_MAX` bytes.
pub(crate) struct RawBody<const BYTES_MAX: usize>(pub(crate) Bytes);

/// A JSON body. The `Content-Type` is ignored, and an empty body is treated as `{}`.
pub(crate) struct JsonBody<T, const BYTES_MAX: usize = DEFAULT_BYTES_MAX>(pub(crate) T);

impl<S: Sync, const BYTES_MAX: usize> FromRequest<S> for RawBody<BYTES_MAX> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        // Reject any body on a GET request, because the caller's token has not been verified at this point.
        let bytes_max = if request.method() == Method::GET { 0 } else { BYTES_MAX };
        read(request.into_body(), bytes_max).await.map(RawBody)
    }
}

impl<S: Sync, T: DeserializeOwned, const BYTES_MAX: usize> FromRequest<S> for JsonBody<T, BYTES_MAX> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let RawBody(bytes) = RawBody::<BYTES_MAX>::from_request(request, state).await?;
        serde_json::from_slice(if bytes.is_empty() { b"{}" } else { &bytes })
            .map(JsonBody)
            .map_err(|error| ApiError::invalid(format!("invalid JSON request body: {error}")))
    }
}

async fn read(body: Body, bytes_max: usize) -> Result<Bytes, ApiError> {
    let too_large = format!("the request body exceeds the limit of {bytes_max} bytes");
    timeout(READ_TIMEOUT, to_bytes(body, bytes_max))
        .await
        .map_err(|_| ApiError::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body"))?
        .map_err(|_| ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, too_large))
}
