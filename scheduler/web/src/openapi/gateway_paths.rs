//! OpenAPI descriptions of the paths that the gateway serves itself, without a gRPC method.

use serde_json::{Value, json};

use crate::auth::CSRF_HEADER;
use crate::response::{JSON, JSON_LINES};
use crate::rest::live::TOPICS_MAX;

pub(super) fn paths() -> Value {
    json!({
        "/v1/hooks/{tenant}/{name}": { "post": hook() },
        "/v1/live": { "post": live() },
        "/v1/session": session(),
    })
}

pub(super) fn session_scheme() -> Value {
    let description =
        "The `csrf_token` of POST /v1/session. It counts only together with the cookie of the same reply.";
    json!({ "type": "apiKey", "in": "header", "name": CSRF_HEADER, "description": description })
}

fn hook() -> Value {
    let text = json!({ "type": "string" });
    let parameters = [
        ("tenant", "path", "The tenant of the jobs."),
        ("name", "path", "The name of the event, as in `events.names` of a spec."),
        ("webhook-id", "header", "A job takes one event with this name and id."),
        ("webhook-timestamp", "header", "Seconds since 1970, at most five minutes from the server's time."),
        ("webhook-signature", "header", "`v1,` and the HMAC-SHA256 of `ID.TIMESTAMP.BODY` in base64."),
    ];
    let parameters = parameters.map(|(name, place, description)| {
        json!({ "name": name, "in": place, "required": true, "description": description, "schema": text })
    });
    let jobs = json!({ "type": "array", "items": text });
    let reply = json!({ "id": text, "jobs": jobs, "repeated": jobs, "index": { "type": "integer" } });
    json!({
        "operationId": "Events_EmitSigned",
        "tags": ["Events"],
        "description": "Gives an event to each job of a tenant that waits for its name. It needs no token, but a \
                        signature by the tenant's secret `events/NAME`, by the rules of Standard Webhooks. \
                        `jobs` have taken the event now, and `repeated` had it already.",
        "security": [],
        "parameters": parameters,
        "requestBody": {
            "description": "The line that the run gets: at most 4,096 bytes of UTF-8.",
            "content": { "*/*": { "schema": text } },
        },
        "responses": responses(JSON, &json!({ "type": "object", "properties": reply })),
    })
}

fn live() -> Value {
    let topics = json!({
        "type": "object",
        "description": "Paths for GET with their queries, under names that the caller chooses.",
        "additionalProperties": { "type": "string" },
        "maxProperties": TOPICS_MAX,
    });
    let line = json!({ "topic": { "type": "string" }, "data": {}, "error": { "type": "object" } });
    json!({
        "operationId": "Live_Follow",
        "tags": ["Live"],
        "description": "Follows many reads without end. A line has `topic` and either `data` or `error`, and comes when \
                        that answer has changed. An empty object comes every five seconds.",
        "requestBody": body(&only("topics", &topics)),
        "responses": responses(JSON_LINES, &json!({ "type": "object", "properties": line })),
    })
}

fn session() -> Value {
    let operation = |name: &str, description: &str, reply: &Value| {
        json!({
            "operationId": format!("Session_{name}"),
            "tags": ["Session"],
            "description": description,
            "security": [],
            "responses": responses(JSON, reply),
        })
    };
    let text = |name| only(name, &json!({ "type": "string" }));
    let ways = only("takes_tokens", &json!({ "type": "boolean" }));
    let get = operation("Ways", "Says whether this listener takes tokens, or only its link.", &ways);
    let mut post = operation(
        "Begin",
        "Signs a browser in with a token or the code of a link, and sets a cookie.",
        &text("csrf_token"),
    );
    post["requestBody"] = body(&json!({ "oneOf": [text("token"), text("code")] }));
    let mut delete =
        operation("End", "Ends the caller's session, if it has one.", &json!({ "type": "object" }));
    delete["security"] = json!([{ "session": [] }, {}]);
    json!({ "get": get, "post": post, "delete": delete })
}

/// An object with exactly this field.
fn only(name: &str, schema: &Value) -> Value {
    json!({ "type": "object", "properties": { name: schema }, "required": [name], "additionalProperties": false })
}

fn body(schema: &Value) -> Value {
    json!({ "required": true, "content": { JSON: { "schema": schema } } })
}

fn responses(content_type: &str, schema: &Value) -> Value {
    json!({
        "200": { "description": "The reply.", "content": { content_type: { "schema": schema } } },
        "default": { "$ref": "#/components/responses/Error" },
    })
}
