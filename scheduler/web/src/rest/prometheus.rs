//! Prometheus's HTTP service discovery (`http_sd`), and the targets that it lists.

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use berth_client::{Client, Error, RetryMode};
use berth_proto::v1;
use prost::Message;
use serde_json::{Value, json};

use crate::auth::origins::Origin;
use crate::error::ApiError;
use crate::response;
use crate::rest::Call;
use crate::rest::routes::Route;

pub(crate) const TEXT_FORMAT: &str = "text/plain; version=0.0.4; charset=utf-8";
const PAGE_SIZE: u32 = 1_000;

/// Lists one target group per instance. Each is scraped through `origin`, which Prometheus has just reached.
pub(super) async fn targets(client: &Client, call: &Call, origin: &Origin) -> Result<Response, ApiError> {
    let mut request: v1::ListScrapeTargetsRequest =
        call.request.transcode_to().expect("the message was built from this type's descriptor");
    request.page_size = PAGE_SIZE;

    // Prometheus expects all targets in one response.
    let mut targets = Vec::new();
    loop {
        let page: v1::ListScrapeTargetsReply = send(client, call.route, &request).await?;
        targets.extend(page.targets);
        if page.next_page_token.is_empty() {
            break;
        }
        request.page_token = page.next_page_token;
    }

    let groups = targets.into_iter().map(|v1::ScrapeTarget { tenant, service, index, run }| {
        let labels = json!({
            "__scheme__": if origin.secure { "https" } else { "http" },
            "__metrics_path__": format!("/v1/runs/{run}/metrics"),
            "tenant": tenant,
            "service": service,
            "instance": format!("{service}-{index}"),
            "run": run,
        });
        json!({ "targets": [origin.host], "labels": labels })
    });
    Ok(response::json(&groups.collect()))
}

pub(super) async fn metrics(client: &Client, call: &Call) -> Result<Response, ApiError> {
    let reply: v1::ScrapeReply = send(client, call.route, &call.request).await?;
    Ok(([(CONTENT_TYPE, TEXT_FORMAT)], reply.text).into_response())
}

/// Returns the JSON schema of the list of target groups.
pub(crate) fn targets_schema() -> Value {
    let properties = json!({
        "targets": { "type": "array", "items": { "type": "string" } },
        "labels": { "type": "object", "additionalProperties": { "type": "string" } },
    });
    json!({ "type": "array", "items": { "type": "object", "required": ["targets", "labels"], "properties": properties } })
}

async fn send<T: Message + Default>(
    client: &Client,
    route: &Route,
    request: &impl Message,
) -> Result<T, Error> {
    let method = format!("berth.v1.{}", route.method);
    let reply = client.call_encoded(&method, request.encode_to_vec().into(), RetryMode::Always).await?;
    T::decode(reply).map_err(|_| Error::Malformed { what: "the expected message type" })
}
