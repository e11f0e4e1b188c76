//! Answers one request. Every request takes this way: the host first, then the caller, then the route.

use std::sync::LazyLock;
use std::time::Duration;

use berth_proto::v1::EmitSignedRequest;
use futures_util::{StreamExt, stream};
use http::request::Parts;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::{Bytes, Incoming};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::connections::Connection;
use crate::entrance::{Caller, Callers, Sender};
use crate::origins::Origins;
use crate::problem::Problem;
use crate::response::{self, JSON, Response};
use crate::rest::routes::Reply;
use crate::rest::{self, Call};
use crate::{docs, files, live, logs, openapi};

/// The largest body of a known caller, and that of a request to sign in.
const BODY_BYTES_MAX: usize = 2 << 20;
const SIGN_IN_BYTES_MAX: usize = 1 << 10;
const HOOK_BYTES_MAX: usize = 4 << 10;
const HOOKS: &str = "/v1/hooks/";
const BODY_WITHIN: Duration = Duration::from_secs(30);
/// How long the status of a log waits for the first line. A task that is followed may be silent.
const FIRST_LINE_WITHIN: Duration = Duration::from_secs(2);

static OPENAPI: LazyLock<String> = LazyLock::new(|| openapi::document().to_string());

pub(crate) struct Gateway {
    pub(crate) origins: Origins,
    pub(crate) callers: Callers,
}

impl Gateway {
    pub(crate) async fn answer(&self, request: Request<Incoming>, connection: &Connection) -> Response {
        let (head, body) = request.into_parts();
        let mut response =
            Box::pin(self.route(&head, body, connection)).await.unwrap_or_else(Problem::into_response);
        files::protect(response.headers_mut());
        response
    }

    async fn route(
        &self,
        head: &Parts,
        body: Incoming,
        connection: &Connection,
    ) -> Result<Response, Problem> {
        let sender = Sender {
            headers: &head.headers,
            origin: self.origins.check(&head.headers)?,
            address: connection.from,
        };
        match (head.method.as_str(), head.uri.path()) {
            ("GET" | "HEAD", path) if docs::has(path) => docs::get(path, &head.headers).await,
            ("GET" | "HEAD", path) if !path.starts_with("/v1/") => files::get(path, &head.headers),
            ("GET", "/v1/openapi.json") => Ok(response::whole(JSON, OPENAPI.as_str())),
            ("GET", "/v1/session") => {
                Ok(response::json(&json!({ "takes_tokens": self.callers.takes_tokens() })))
            }
            ("POST", "/v1/session") => {
                self.callers.sign_in(read(body, SIGN_IN_BYTES_MAX).await?, &sender).await
            }
            ("DELETE", "/v1/session") => Ok(self.callers.sign_out(&sender)),
            ("POST", path) if path.starts_with(HOOKS) => self.hook(head, body).await,
            _ => pass_on(self.callers.identify(&sender)?, head, body).await.inspect(|_| connection.keep()),
        }
    }

    /// Passes a webhook on as it is, because the server checks the signature of its bytes.
    async fn hook(&self, head: &Parts, body: Incoming) -> Result<Response, Problem> {
        let named = head.uri.path().strip_prefix(HOOKS).and_then(|rest| rest.split_once('/'));
        let (tenant, name) =
            named.ok_or_else(|| Problem::invalid(format!("a webhook goes to {HOOKS}TENANT/NAME")))?;
        let header = |name: &str| {
            head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned()
        };
        let request = EmitSignedRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            id: header("webhook-id"),
            timestamp: header("webhook-timestamp"),
            signature: header("webhook-signature"),
            body: bytes(body, HOOK_BYTES_MAX).await?,
        };
        Ok(response::json(&json!(self.callers.emit_signed(request).await?)))
    }
}

async fn pass_on(caller: Caller, head: &Parts, body: Incoming) -> Result<Response, Problem> {
    let mut bytes_max = 0;
    if head.method != Method::GET {
        // A stranger must not make this process parse specs or follow topics.
        caller.verify().await?;
        bytes_max = BODY_BYTES_MAX;
    }
    if head.method == Method::POST && head.uri.path() == "/v1/live" {
        let lines = live::follow(&caller.client, read(body, bytes_max).await?)?;
        return Ok(response::lines(lines.take_until(caller.signed_out())));
    }
    let (verb, target) =
        (head.method.clone(), head.uri.path_and_query().map(ToString::to_string).unwrap_or_default());
    let given = read(body, bytes_max).await?;
    // A large spec takes long to parse, and this runtime also carries the messages of a server.
    let call = spawn_blocking(move || Call::new(&verb, &target, given)).await;
    let call = call.map_err(|error| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))??;
    let key = head
        .headers
        .get("idempotency-key")
        .map(|key| rest::key(key.to_str().unwrap_or_default()))
        .transpose()?;
    match call.route.reply {
        Reply::One(render) => Ok(response::json(&call.send(&caller.client, render, key).await?)),
        // A token would outlive the session.
        Reply::Token if caller.is_browser() => {
            Err(Problem::new(StatusCode::FORBIDDEN, "a session cannot make tokens; use `berth token create`"))
        }
        Reply::Token if key.is_some() => Err(Problem::invalid(
            "a token is shown only once, so this path takes no Idempotency-Key; after a lost answer, revoke the token",
        )),
        Reply::Token => Ok(response::json(&call.create_token(&caller.client).await?)),
        Reply::Log => {
            let mut lines = logs::read(&caller.client, &call).fuse();
            let first = timeout(FIRST_LINE_WITHIN, lines.next()).await.ok().flatten().transpose()?;
            let lines = stream::iter(first).chain(lines.map(|line| line.unwrap_or_else(Problem::into_json)));
            Ok(response::lines(lines.take_until(caller.signed_out())))
        }
    }
}

/// Reads a body of JSON. An empty one counts as an empty object.
async fn read<T: DeserializeOwned>(body: Incoming, bytes_max: usize) -> Result<T, Problem> {
    let bytes = bytes(body, bytes_max).await?;
    serde_json::from_slice(if bytes.is_empty() { b"{}" } else { &bytes }).map_err(|error| {
        Problem::invalid(format!("the body is not the JSON object that this path takes: {error}"))
    })
}

async fn bytes(body: Incoming, bytes_max: usize) -> Result<Bytes, Problem> {
    let too_large = format!("the body of this request may have at most {bytes_max} bytes");
    let body = timeout(BODY_WITHIN, Limited::new(body, bytes_max).collect())
        .await
        .map_err(|_| Problem::new(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time"))?
        .map_err(|_| Problem::new(StatusCode::PAYLOAD_TOO_LARGE, too_large))?;
    Ok(body.to_bytes())
}
