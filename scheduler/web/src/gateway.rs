//! The HTTP router, and the middleware that applies to every request.
//!
//! A request first goes through the `Host` and `Origin` check, and then through its handler's extractors. The
//! [`Caller`] extractor authenticates it before the body is read. Unknown paths and methods also require
//! authentication. Every response gets the security headers.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, Uri};
use axum::middleware::{Next, from_fn, map_request_with_state, map_response};
use axum::response::Response;
use axum::routing::{MethodRouter, any};
use axum::{Extension, Router};
use berth_listener::Connection;
use berth_proto::v1::EmitSignedRequest;

use crate::assets::{self, docs};
use crate::auth::origins::Origins;
use crate::auth::{self, Authenticator, Caller, RequestInfo};
use crate::body::RawBody;
use crate::error::ApiError;
use crate::rest::{self, live};
use crate::{openapi, response};

const WEBHOOK_BYTES_MAX: usize = 4 << 10;
const WEBHOOKS: &str = "/v1/hooks/";

/// Builds the router. Each request must have its [`Connection`] as an extension.
pub(crate) fn router(origins: Origins, authenticator: Arc<Authenticator>) -> Router {
    let authenticated = rest::router()
        .route("/v1/live", unrouted().post(live::follow))
        .route_layer(from_fn(exempt_from_eviction));
    // `get` also serves HEAD, which the API does not support.
    let api = || unrouted().head(not_found);
    let session = api().get(auth::describe).post(auth::sign_in).delete(auth::sign_out);
    Router::new()
        .merge(authenticated)
        .route("/v1/session", session)
        .route("/v1/session/sso", unrouted().post(auth::begin_sso))
        .route("/v1/openapi.json", api().get(openapi::get))
        .route("/v1/hooks/", unrouted().post(webhook))
        .route("/v1/hooks/{*event}", unrouted().post(webhook))
        .route("/v1/", unrouted())
        .route("/v1/{*unknown}", unrouted())
        .route("/docs", unrouted().get(docs::redirect_to_index))
        .route("/docs/", unrouted().get(docs::get))
        .route("/docs/{*page}", unrouted().get(docs::get))
        .fallback_service(unrouted().get(assets::get).with_state(Arc::clone(&authenticator)))
        .layer(map_request_with_state(Arc::new(origins), check_origin))
        .layer(map_response(assets::add_security_headers))
        .with_state(authenticator)
}

/// Returns a method router that responds with 404 unless a handler is added for the method.
fn unrouted() -> MethodRouter<Arc<Authenticator>> {
    any(not_found)
}

async fn not_found(_: Caller, uri: Uri) -> ApiError {
    rest::not_found(uri.path())
}

/// Rejects requests with an unknown `Host` or a cross-origin `Origin`. Otherwise, attaches the origin to the
/// request as an extension.
async fn check_origin(
    State(origins): State<Arc<Origins>>,
    mut request: Request,
) -> Result<Request, ApiError> {
    let origin = origins.check(request.headers())?.clone();
    request.extensions_mut().insert(origin);
    Ok(request)
}

/// Middleware that marks a connection as authenticated once one of its requests succeeds, so that it is not
/// evicted at the connection limit. Only a successful response proves that a server has accepted the caller's
/// token.
async fn exempt_from_eviction(
    Extension(connection): Extension<Connection>,
    request: Request,
    next: Next,
) -> Response {
    let response = next.run(request).await;
    if response.status().is_success() {
        connection.authenticate(Some(&connection.source().network().to_string()));
    }
    response
}

/// Forwards a webhook to a server without modifying it, because the signature covers its exact bytes.
async fn webhook(
    State(authenticator): State<Arc<Authenticator>>,
    uri: Uri,
    headers: HeaderMap,
    sender: RequestInfo,
    RawBody(body): RawBody<WEBHOOK_BYTES_MAX>,
) -> Result<Response, ApiError> {
    let event = uri.path().strip_prefix(WEBHOOKS).and_then(|event| event.split_once('/'));
    let (tenant, name) = event
        .ok_or_else(|| ApiError::invalid(format!("invalid webhook path: expected {WEBHOOKS}TENANT/NAME")))?;
    let header =
        |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned();
    let request = EmitSignedRequest {
        tenant: tenant.to_owned(),
        name: name.to_owned(),
        id: header("webhook-id"),
        timestamp: header("webhook-timestamp"),
        signature: header("webhook-signature"),
        body,
    };
    Ok(response::json(&berth_json::render(&authenticator.emit_signed(request, &sender).await?)))
}
