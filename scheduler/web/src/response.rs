//! The kinds of answers.

use std::convert::Infallible;

use futures_util::{Stream, StreamExt};
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Bytes, Frame};
use serde_json::Value;

pub(crate) const JSON: &str = "application/json";
pub(crate) const JSON_LINES: &str = "application/x-ndjson";

type Body = UnsyncBoxBody<Bytes, Infallible>;
pub(crate) type Response = http::Response<Body>;

pub(crate) fn whole(content_type: &'static str, body: impl Into<Bytes>) -> Response {
    typed(content_type, Full::new(body.into()).boxed_unsync())
}

pub(crate) fn json(value: &Value) -> Response {
    whole(JSON, format!("{value}\n"))
}

/// One value a line. Nothing is queued: the stream is asked for more when the connection takes more.
pub(crate) fn lines(values: impl Stream<Item = Value> + Send + 'static) -> Response {
    let frames = values.map(|value| Ok(Frame::data(Bytes::from(format!("{value}\n")))));
    let mut response = typed(JSON_LINES, StreamBody::new(frames).boxed_unsync());
    // Asks proxies to pass each line on at once.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

fn typed(content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
