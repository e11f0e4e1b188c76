//! JSON and newline-delimited JSON responses.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, StreamExt};
use serde_json::Value;

pub(crate) const JSON: &str = "application/json";
pub(crate) const BINARY: &str = "application/octet-stream";
pub(crate) const JSON_LINES: &str = "application/x-ndjson";

pub(crate) fn json(value: &Value) -> Response {
    ([(CONTENT_TYPE, JSON)], format!("{value}\n")).into_response()
}

/// Streams one value per line. Nothing is buffered: the stream is polled only when the connection accepts more data.
pub(crate) fn lines(values: impl Stream<Item = Value> + Send + 'static) -> Response {
    let body = Body::from_stream(values.map(|value| Ok::<_, Infallible>(format!("{value}\n"))));
    // The second header disables buffering in proxies.
    ([("content-type", JSON_LINES), ("x-accel-buffering", "no")], body).into_response()
}
