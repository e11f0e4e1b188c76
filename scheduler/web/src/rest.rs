//! The REST API: translates an HTTP request into a gRPC call, and its response into JSON.

pub(crate) mod fields;
pub(crate) mod files;
pub(crate) mod routes;
pub(crate) mod live;
pub(crate) mod logs;
pub(crate) mod prometheus;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::Response;
use axum::routing::{MethodFilter, any};
use axum::{Extension, Router};
use berth_client::{Client, Error, IdempotencyKey, RetryMode};
use berth_proto::bearer;
use futures_util::{StreamExt, stream};
use prost::Message;
use prost_reflect::DynamicMessage;
use serde_json::{Map, Value, json};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use self::routes::{Reply, Route};
use crate::auth::origins::Origin;
use crate::auth::{Authenticator, Caller};
use crate::body::JsonBody;
use crate::error::ApiError;
use crate::response;

/// Maximum time to wait for the first log line before sending the HTTP status. A task whose log is being
/// followed may never print anything.
const FIRST_LINE_TIMEOUT: Duration = Duration::from_secs(2);

/// Builds a router from [`routes::ROUTES`].
pub(crate) fn router() -> Router<Arc<Authenticator>> {
    let mut router = Router::new();
    for (path, routes) in routes::by_path() {
        let reject = move |_: Caller, uri: Uri| async move { method_not_allowed(uri.path(), routes) };
        // Without its own handler, HEAD would be served as GET.
        let mut methods = any(reject).head(reject);
        for &route in routes {
            let filter = MethodFilter::try_from(route.verb.clone()).expect("routes use standard methods");
            methods = methods.on(filter, move |caller, origin, uri, headers, body| {
                forward(route, caller, origin, uri, headers, body)
            });
        }
        router = router.route(path, methods);
    }
    router
}

async fn forward(
    route: &'static Route,
    caller: Caller,
    Extension(origin): Extension<Origin>,
    uri: Uri,
    headers: HeaderMap,
    JsonBody(body): JsonBody<Map<String, Value>>,
) -> Result<Response, ApiError> {
    // Use a blocking thread, because parsing a large spec is slow and this runtime also handles the server's
    // Raft messages.
    let call =
        spawn_blocking(move || Call::new(route, uri.path(), uri.query().unwrap_or_default(), body)).await;
    let call =
        call.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))??;

    let key = match headers.get("idempotency-key") {
        Some(header) => Some(parse_key(header.to_str().unwrap_or_default())?),
        None => None,
    };

    match route.reply {
        Reply::Message => Ok(response::json(&call.send(&caller.client, key).await?)),
        // Browser sessions cannot create tokens, because a token would outlive the session.
        Reply::Token if caller.is_browser() => Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "cannot create a token from a browser session; use `berth token create`",
        )),
        Reply::Token if key.is_some() => Err(ApiError::invalid(
            "this endpoint does not support Idempotency-Key, because a token's secret is returned only \
            once; if the response is lost, revoke the token and create a new one",
        )),
        Reply::Token => Ok(response::json(&call.create_token(&caller.client).await?)),
        Reply::Files => files::read(caller, &call).await,
        Reply::Targets => prometheus::targets(&caller.client, &call, &origin).await,
        Reply::Metrics => prometheus::metrics(&caller.client, &call).await,
        Reply::Log => {
            let mut lines = logs::read(&caller.client, &call).fuse();

            // An error before the first line becomes the HTTP status. A later one can only be sent as a line.
            let first = match timeout(FIRST_LINE_TIMEOUT, lines.next()).await {
                Ok(Some(line)) => Some(line?),
                Ok(None) | Err(_) => None,
            };
            let lines = stream::iter(first).chain(lines.map(|line| line.unwrap_or_else(ApiError::into_json)));
            Ok(response::lines(lines.take_until(caller.wait_for_sign_out())))
        }
    }
}

/// A routed and type-checked request.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) route: &'static Route,
    pub(crate) request: DynamicMessage,
}

impl Call {
    /// Builds the request message from the body, the path parameters and the query string.
    fn new(
        route: &'static Route,
        path: &str,
        query: &str,
        mut values: Map<String, Value>,
    ) -> Result<Call, ApiError> {
        // Reject empty path segments. The router accepts them, and the server would treat them as omitted
        // fields.
        if path.contains("//") {
            return Err(not_found(path));
        }

        let query_fields = form_urlencoded::parse(query.as_bytes()).into_owned();
        for (name, value) in route.parameters(path).chain(query_fields) {
            if values.insert(name.clone(), value.into()).is_some() {
                return Err(ApiError::invalid(format!(
                    "duplicate field `{name}`; to pass several values, separate them with commas"
                )));
            }
        }

        let request = fields::message(&route.descriptor().input(), values)?;
        Ok(Call { route, request })
    }

    /// Builds the GET call for a topic of `/v1/live`. A topic does not arrive as its own HTTP request, so
    /// this uses axum's path matcher directly.
    pub(crate) fn for_topic(target: &str) -> Result<Call, ApiError> {
        static MATCHER: LazyLock<matchit::Router<&[&Route]>> = LazyLock::new(|| {
            let mut matcher = matchit::Router::new();
            for (path, routes) in routes::by_path() {
                matcher
                    .insert(*path, routes.as_slice())
                    .expect("the HTTP router has accepted the same paths");
            }
            matcher
        });

        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let routes = *MATCHER.at(path).map_err(|_| not_found(path))?.value;
        let Some(route) = routes.iter().find(|route| route.verb == Method::GET) else {
            return Err(method_not_allowed(path, routes));
        };
        Call::new(route, path, query, Map::new())
    }

    /// Sends the request and renders the response. If the method takes an idempotency key and the caller supplied none, generates one.
    pub(crate) async fn send(&self, client: &Client, key: Option<IdempotencyKey>) -> Result<Value, ApiError> {
        let mut request = self.request.clone();
        let repeat = match request.get_field_by_name_mut(fields::KEY) {
            Some(field) => {
                let sent = key.unwrap_or_else(IdempotencyKey::random);
                *field = prost_reflect::Value::Bytes(sent.bytes().to_vec().into());
                key.map_or(RetryMode::WithNewKey(sent), RetryMode::WithKey)
            }
            None if self.route.verb == Method::GET => RetryMode::Always,
            None => RetryMode::Never,
        };

        let method = format!("berth.v1.{}", self.route.method);
        let reply = client.call_encoded(&method, request.encode_to_vec().into(), repeat).await?;
        let reply = DynamicMessage::decode(self.route.descriptor().output(), reply)
            .map_err(|_| Error::Malformed { what: "the expected message type" })?;
        Ok(berth_json::render_dynamic(&reply))
    }

    /// Creates a token. As in the SDK, the secret is generated locally so that only its hash reaches the Raft
    /// log.
    async fn create_token(mut self, client: &Client) -> Result<Value, ApiError> {
        let role = self.request.get_field_by_name("role").and_then(|role| role.as_enum_number());
        let role = role.and_then(|number| number.try_into().ok()).unwrap_or_default();
        let (secret, hash) = berth_client::generate_token_for(role);
        self.request.set_field_by_name("hash", prost_reflect::Value::Bytes(hash.into()));

        let reply = self.send(client, None).await?;
        let ca_fingerprint = reply["ca_fingerprint"].as_str().unwrap_or_default();
        Ok(json!({ "token": bearer::with_fingerprint(&secret, ca_fingerprint) }))
    }
}

/// Parses the `Idempotency-Key` header.
fn parse_key(text: &str) -> Result<IdempotencyKey, ApiError> {
    text.trim_matches('"').parse().map_err(|_| {
        ApiError::invalid(
            "invalid Idempotency-Key: expected a UUID, or the key from an earlier error response",
        )
    })
}

pub(crate) fn not_found(path: &str) -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, format!("unknown path {path}; see /v1/openapi.json for all paths"))
}

fn method_not_allowed(path: &str, routes: &[&Route]) -> ApiError {
    let methods: Vec<_> = routes.iter().map(|route| route.verb.as_str()).collect();
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, format!("{path} only supports {}", methods.join(" or ")))
}

#[cfg(test)]
mod tests {
    use berth_proto::v1;

    use super::*;

    /// Builds a call. Any request other than GET is routed to `Jobs/Submit`, the only POST method that these
    /// tests use.
    fn call(verb: &str, target: &str, body: &Value) -> Result<Call, ApiError> {
        if verb == "GET" {
            return Call::for_topic(target);
        }
        let submit = routes::ROUTES.iter().find(|route| route.method == "Jobs/Submit").unwrap();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Call::new(submit, path, query, body.as_object().cloned().unwrap_or_default())
    }

    #[test]
    fn merges_path_query_and_body() {
        let list =
            call("GET", "/v1/runs?statuses=failed,waiting&page_size=7&job=a%2Fb", &Value::Null).unwrap();
        let list: v1::ListRunsRequest = list.request.transcode_to().unwrap();
        assert_eq!(list.statuses().collect::<Vec<_>>(), [v1::RunStatus::Failed, v1::RunStatus::Waiting]);
        assert_eq!((list.page_size, list.job.as_str()), (7, "a/b"));

        let submit =
            call("POST", "/v1/jobs/acme/a%20b?start=true", &json!({ "params": { "day": "x" } })).unwrap();
        let submit: v1::SubmitRequest = submit.request.transcode_to().unwrap();
        assert_eq!(
            (&*submit.tenant, &*submit.job, &*submit.params["day"], submit.start),
            ("acme", "a b", "x", true)
        );
    }

    #[test]
    fn invalid_requests_get_actionable_errors() {
        for (verb, target, body, status, part) in [
            ("GET", "/v1/run", json!({}), 404, "openapi.json"),
            ("GET", "/v1/runs/1z/cancel", json!({}), 405, "only supports POST"),
            ("GET", "/v1/runs?size=1", json!({}), 400, "page_size"),
            ("GET", "/v1/runs?page_size=-1", json!({}), 400, "an integer"),
            ("GET", "/v1/runs?page_size=4294967296", json!({}), 400, "an integer"),
            ("GET", "/v1/runs?statuses=bad", json!({}), 400, "waiting, running"),
            ("POST", "/v1/jobs/a/b", json!({ "tenant": "c" }), 400, "duplicate field"),
            (
                "POST",
                "/v1/jobs/a/b",
                json!({ "idempotency_key": "c" }),
                400,
                "unknown field `idempotency_key`",
            ),
            ("POST", "/v1/jobs/a/b", json!({ "params": [1] }), 400, "an object"),
            ("POST", "/v1/jobs/a/b", json!({ "spec": "name: b" }), 400, "apiVersion"),
        ] {
            let error = call(verb, target, &body).unwrap_err();
            assert_eq!(error.status, status, "{target}");
            assert!(format!("{error:?}").contains(part), "{error:?}");
        }
    }

    #[test]
    fn parses_uuids_and_berth_keys() {
        let uuid = parse_key("01010101-0101-0101-0101-010101010101").unwrap();
        assert_eq!(uuid.bytes(), [1; 16]);
        assert_eq!(parse_key(&uuid.to_string()), Ok(uuid));
        assert!(parse_key("1").is_err());
    }

    #[test]
    fn hostile_requests_are_safe() {
        let bodies = [r#"{"start": true, "params": {"day": 1}}"#];
        berth_fuzz::check_parser(&bodies, |text| {
            serde_json::from_str::<Value>(text)
                .is_ok_and(|body| call("POST", "/v1/jobs/acme/a", &body).is_ok())
        });
        let targets = ["/v1/runs?statuses=failed,waiting&job=a%2Fb&page_size=7"];
        berth_fuzz::check_parser(&targets, |target| Call::for_topic(target).is_ok());
        berth_fuzz::check_parser(&["01010101-0101-0101-0101-010101010101"], |key| parse_key(key).is_ok());
    }
}
