//! The paths that the gateway answers itself. No method of gRPC describes them.

use serde_json::{Value, json};

use crate::entrance::CSRF_HEADER;
use crate::live::TOPICS_MAX;
use crate::response::{JSON, JSON_LINES};

pub(super) fn paths() -> Value {
    json!({ "/v1/live": { "post": live() }, "/v1/session": session() })
}

pub(super) fn session_scheme() -> Value {
    let description =
        "The `csrf_token` of POST /v1/session. It counts only together with the cookie of the same reply.";
    json!({ "type": "apiKey", "in": "header", "name": CSRF_HEADER, "description": description })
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
