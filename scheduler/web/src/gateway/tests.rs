//! Tests of the whole router. No Berth server is running, so a request that passes all of the router's checks
//! gets HTTP 503.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::request::Builder;
use berth_client::{Client, Config};
use berth_listener::Limiter;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use tower_service::Service;

use super::*;
use crate::auth::LoginMethods;
use crate::listener::LIMITS;
use crate::rest::routes::ROUTES;

/// The status of a request that the router has accepted and tried to forward to the absent server.
const FORWARDED: u16 = 503;

struct Fixture {
    router: Router,
    connection: Connection,
    cookie: String,
    csrf_token: String,
}

impl Fixture {
    /// Creates a router with one signed-in session.
    async fn new() -> Fixture {
        let address = "127.0.0.1:7080".parse().unwrap();
        let config = Config::new(["unix:/nonexistent/berth.sock"]).deadline(Duration::from_millis(1));
        let client = Client::connect(config).unwrap();
        let (authenticator, code) = Authenticator::new(LoginMethods {
            by_link: Some(client.clone()),
            by_token: Some(client),
            by_sso: true,
        });
        let mut fixture = Fixture {
            router: router(Origins::new(None, address, false), Arc::new(authenticator)),
            connection: Limiter::new("test", LIMITS).admit(address.ip().into()),
            cookie: String::new(),
            csrf_token: String::new(),
        };
        let response = fixture.send(anonymous("POST /v1/session"), json!({ "code": code }).to_string()).await;
        fixture.cookie = header(&response, "set-cookie").split(';').next().unwrap().to_owned();
        fixture.csrf_token = read_json(response).await["csrf_token"].as_str().unwrap().to_owned();
        fixture
    }

    fn signed_in(&self, line: &str) -> Builder {
        anonymous(line).header("cookie", &self.cookie).header("berth-csrf", &self.csrf_token)
    }

    /// Sends a request to the router, and asserts that the response has the security headers.
    async fn send(&self, request: Builder, body: impl Into<Body>) -> Response {
        let request = request.extension(self.connection.clone()).body(body.into()).unwrap();
        let response = self.router.clone().call(request).await.unwrap();
        assert!(header(&response, "content-security-policy").starts_with("default-src 'none'"));
        assert!(["no-store", "no-cache"].contains(&header(&response, "cache-control")));
        assert_eq!(header(&response, "x-content-type-options"), "nosniff");
        for name in ["referrer-policy", "cross-origin-opener-policy", "cross-origin-resource-policy"] {
            assert_eq!(header(&response, name), "same-origin");
        }
        response
    }

    /// Sends a request that must fail, and returns the status and message of its JSON error.
    async fn error(&self, request: Builder, body: impl Into<Body>) -> (u16, String) {
        let target = format!("{:?} {:?}", request.method_ref(), request.uri_ref());
        let response = self.send(request, body).await;
        assert_eq!(header(&response, "content-type"), "application/json", "{target}");
        let status = response.status().as_u16();
        let error = read_json(response).await["error"].take();
        assert_eq!(error["status"], status, "{target}");
        (status, error["message"].as_str().unwrap().to_owned())
    }
}

/// Builds a request without credentials. `line` is a method and a target, such as `GET /v1/runs`.
fn anonymous(line: &str) -> Builder {
    let (method, target) = line.split_once(' ').unwrap();
    Request::builder().method(method).uri(target).header("host", "localhost:7080")
}

fn header<'a>(response: &'a Response, name: &str) -> &'a str {
    response.headers().get(name).map_or("", |value| value.to_str().unwrap())
}

async fn read_json(response: Response) -> Value {
    serde_json::from_slice(&to_bytes(response.into_body(), usize::MAX).await.unwrap()).unwrap()
}

fn stalled_body() -> Body {
    Body::from_stream(stream::pending::<Result<Bytes, Infallible>>())
}

/// Fills in each path parameter with a sample value.
fn example(path: &str) -> String {
    let segments: Vec<_> =
        path.split('/').map(|part| if part.starts_with('{') { "1" } else { part }).collect();
    segments.join("/")
}

#[tokio::test]
async fn every_route_is_served_and_requires_authentication() {
    let fixture = Fixture::new().await;
    for route in ROUTES {
        let line = format!("{} {}?unknown=1", route.verb, example(route.path));
        assert_eq!(fixture.error(anonymous(&line), "").await.0, 401, "{line}");
        // The error lists the fields of the gRPC request message, which shows that the right route was
        // matched.
        let (status, message) = fixture.error(fixture.signed_in(&line), "").await;
        assert_eq!(status, 400, "{line}");
        let fields: Vec<_> = rest::fields::settable(&route.descriptor().input())
            .map(|field| berth_json::key(&field))
            .collect();
        let matches_route = message.ends_with(&format!("[{}]", fields.join(", ")));
        assert!(matches_route || message.starts_with("invalid value for `action`"), "{line}: {message}");
    }
}

#[tokio::test]
async fn unknown_paths_and_methods_get_json_errors_after_authentication() {
    let fixture = Fixture::new().await;

    // Anonymous callers get 401 for every row. The status and message apply once signed in.
    for (line, status, part) in [
        ("GET /v1/", 404, "unknown path /v1/;"),
        ("GET /v1/run", 404, "see /v1/openapi.json for all paths"),
        ("GET /v1/jobs/acme", 404, "unknown path"),
        ("DELETE /v1/secrets//name", 404, "unknown path"),
        ("GET /v1/live", 404, "unknown path"),
        ("GET /v1/hooks/acme/order", 404, "unknown path"),
        ("PUT /v1/session", 404, "unknown path"),
        ("POST /v1/openapi.json", 404, "unknown path"),
        ("POST /docs/", 404, "unknown path"),
        ("POST /runs", 404, "unknown path"),
        ("GET /v1/runs/1z/cancel", 405, "/v1/runs/1z/cancel only supports POST"),
        ("OPTIONS /v1/jobs/a/b", 405, "only supports GET or POST or DELETE"),
    ] {
        assert_eq!(fixture.error(anonymous(line), "").await.0, 401, "{line}");
        let found = fixture.error(fixture.signed_in(line), "").await;
        assert!(found.0 == status && found.1.contains(part), "{line}: {found:?}");
    }
    assert_eq!(fixture.send(fixture.signed_in("HEAD /v1/runs"), "").await.status(), 405);
    for route in ROUTES {
        for suffix in ["/", "/x/y/z"] {
            let line = format!("{} {}{suffix}", route.verb, example(route.path));
            assert_eq!(fixture.error(fixture.signed_in(&line), "").await.0, 404, "{line}");
        }
    }
}

#[tokio::test]
async fn foreign_hosts_and_origins_are_rejected_on_every_kind_of_route() {
    let fixture = Fixture::new().await;
    for line in [
        "GET /",
        "GET /docs/",
        "GET /v1/runs",
        "PUT /v1/runs",
        "GET /v1/x",
        "POST /v1/session",
        "POST /v1/hooks/a/b",
    ] {
        // A foreign `Host`, as in a DNS rebinding attack, gets 421 (Misdirected Request).
        let mut rebound = fixture.signed_in(line);
        rebound.headers_mut().unwrap().insert("host", "evil.example:7080".parse().unwrap());
        assert_eq!(fixture.error(rebound, "").await.0, 421, "{line}");
        let cross_origin = fixture.signed_in(line).header("origin", "http://localhost:8000");
        assert_eq!(fixture.error(cross_origin, "").await.0, 403, "{line}");
    }
}

#[tokio::test]
async fn a_session_requires_both_the_cookie_and_the_csrf_token() {
    let fixture = Fixture::new().await;
    assert_eq!(fixture.error(fixture.signed_in("GET /v1/runs"), "").await.0, FORWARDED);
    for missing in ["cookie", "berth-csrf"] {
        let mut request = fixture.signed_in("GET /v1/runs");
        request.headers_mut().unwrap().remove(missing);
        let response = fixture.send(request, "").await;
        assert_eq!((response.status().as_u16(), header(&response, "www-authenticate")), (401, "Bearer"));
    }
}

#[tokio::test]
async fn token_of_a_task_cannot_sign_in() {
    let body = json!({ "token": "berth_task_1" }).to_string();
    let (status, message) = Fixture::new().await.error(anonymous("POST /v1/session"), body).await;
    assert!(status == 401 && message.contains("a task's token"), "{status} {message}");
}

#[tokio::test]
async fn bodies_have_size_limits() {
    let fixture = Fixture::new().await;

    // A body of exactly `limit` bytes passes the size check, and gets 400 where it must be JSON. One more
    // byte gets 413 (Content Too Large).
    for (line, limit, status_at_limit) in [
        ("POST /v1/session", 8 << 10, 400),
        ("POST /v1/hooks/acme/order", 4 << 10, FORWARDED),
        ("POST /v1/jobs/a/b", 2 << 20, 400),
        ("POST /v1/live", 2 << 20, 400),
        ("GET /v1/runs", 0, FORWARDED),
    ] {
        assert_eq!(
            fixture.error(fixture.signed_in(line), "x".repeat(limit)).await.0,
            status_at_limit,
            "{line}"
        );
        assert_eq!(fixture.error(fixture.signed_in(line), "x".repeat(limit + 1)).await.0, 413, "{line}");
    }
}

#[tokio::test]
async fn a_stalled_body_times_out_and_is_not_read_before_authentication() {
    let fixture = Fixture::new().await;
    for line in ["POST /v1/jobs/a/b", "POST /v1/live"] {
        assert_eq!(fixture.error(fixture.signed_in(line), stalled_body()).await.0, 408);
        assert_eq!(fixture.error(anonymous(line), stalled_body()).await.0, 401);
        // Only a server can verify a token, and these tests run without one.
        let unverified = anonymous(line).header("authorization", "Bearer berth_unverified");
        assert_eq!(fixture.error(unverified, stalled_body()).await.0, FORWARDED);
    }
}

#[tokio::test]
async fn path_parameters_are_percent_decoded_once() {
    let fixture = Fixture::new().await;

    // `%31` is `1`, a valid batch ID. `%2531` is `%31`, which only a second decoding would make valid. `%2F`
    // is a slash, which must not split the segment, and `%FF` is not UTF-8. `%6E` is `n`, but the fixed
    // segments of a route are not decoded.
    for (line, status) in [
        ("GET /v1/batches/%31", FORWARDED),
        ("GET /v1/batches/%2531", 400),
        ("GET /v1/nodes/a%2Fb", FORWARDED),
        ("GET /v1/nodes/%FF", FORWARDED),
        ("GET /v1/%6Eodes", 404),
    ] {
        assert_eq!(fixture.error(fixture.signed_in(line), "").await.0, status, "{line}");
    }
}

#[tokio::test]
async fn public_routes_need_no_authentication() {
    let fixture = Fixture::new().await;
    for (line, status, content_type) in [
        ("GET /", 200, "text/html"),
        ("HEAD /runs/1z", 200, "text/html"),
        ("GET /v1", 200, "text/html"),
        ("GET /ui/main.js", 200, "text/javascript"),
        ("GET /ui/none.js", 404, "application/json"),
        ("GET /docs/", 200, "text/html"),
        ("HEAD /docs/guides/access-control.md", 200, "text/html"),
        ("HEAD /docs/images/run.png", 200, "image/png"),
        ("GET /docs/none.html", 404, "application/json"),
        ("GET /v1/openapi.json", 200, "application/json"),
        ("GET /v1/session", 200, "application/json"),
        ("GET /sso?code=a&state=b", 200, "text/html"),
        ("POST /v1/session/sso", FORWARDED, "application/json"),
        ("POST /v1/hooks/", 400, "application/json"),
        ("POST /v1/hooks/acme", 400, "application/json"),
    ] {
        let response = fixture.send(anonymous(line), "").await;
        assert_eq!(response.status(), status, "{line}");
        assert!(header(&response, "content-type").starts_with(content_type), "{line}");
    }
    let redirect = fixture.send(anonymous("GET /docs"), "").await;
    assert_eq!((redirect.status().as_u16(), header(&redirect, "location")), (308, "/docs/"));
    let index = fixture.send(anonymous("GET /"), "").await;
    let cached = anonymous("GET /").header("if-none-match", header(&index, "etag"));
    assert_eq!(fixture.send(cached, "").await.status(), 304);
    assert!(!fixture.connection.is_authenticated());
}

#[tokio::test]
async fn live_topics_are_streamed_until_sign_out() {
    let fixture = Fixture::new().await;
    fixture.error(fixture.signed_in("GET /v1/runs"), "").await;
    assert!(!fixture.connection.is_authenticated(), "a failed request must not authenticate the connection");

    // Each topic is a path to GET: `a` is valid, `b` is unknown, and `c` supports only POST.
    let topics = json!({ "topics": { "a": "/v1/batches/%31", "b": "/v1/run", "c": "/v1/runs/1z/cancel" } });
    let response = fixture.send(fixture.signed_in("POST /v1/live"), topics.to_string()).await;
    assert_eq!(header(&response, "content-type"), "application/x-ndjson");
    assert_eq!(header(&response, "x-accel-buffering"), "no");
    assert!(fixture.connection.is_authenticated());

    let mut lines = response.into_body().into_data_stream();
    let mut statuses = serde_json::Map::new();
    while statuses.len() < 3 {
        let mut line: Value = serde_json::from_slice(&lines.next().await.unwrap().unwrap()).unwrap();
        let status = line["error"]["status"].take();
        statuses.extend(line["topic"].as_str().map(|topic| (topic.to_owned(), status)));
    }
    assert_eq!(Value::from(statuses), json!({ "a": FORWARDED, "b": 404, "c": 405 }));

    // Signing out ends the open stream as well as the session.
    assert_eq!(fixture.send(fixture.signed_in("DELETE /v1/session"), "").await.status(), 200);
    assert!(lines.next().await.is_none());
    assert_eq!(fixture.error(fixture.signed_in("GET /v1/runs"), "").await.0, 401);
}
