//! OpenAPI descriptions of the paths that the gateway serves itself, without a gRPC method.

use berth_json::{DESCRIPTORS, Schemas};
use serde_json::{Value, json};

use crate::auth::CSRF_HEADER;
use crate::response::{JSON, JSON_LINES};
use crate::rest::live::TOPICS_MAX;

pub(super) fn paths(schemas: &mut Schemas) -> Value {
    json!({
        "/v1/hooks/{tenant}/{name}": { "post": webhook(schemas) },
        "/v1/live": { "post": live() },
        "/v1/session": session(),
        "/v1/session/sso": { "post": begin_sso(schemas) },
    })
}

pub(super) fn session_scheme() -> Value {
    let description = "The `csrf_token` from POST /v1/session. Valid only together with the cookie from the same \
         response.";
    json!({ "type": "apiKey", "in": "header", "name": CSRF_HEADER, "description": description })
}

fn webhook(schemas: &mut Schemas) -> Value {
    let text = json!({ "type": "string" });
    let parameters = [
        ("tenant", "path", "The tenant whose jobs receive the event."),
        ("name", "path", "The event name, as listed in a spec's `events.names`."),
        (
            "webhook-id",
            "header",
            "Unique ID for deduplication. A job accepts each combination of name and ID once.",
        ),
        (
            "webhook-timestamp",
            "header",
            "Unix time in seconds. Must be within five minutes of the server's clock.",
        ),
        (
            "webhook-signature",
            "header",
            "`v1,` followed by the base64-encoded HMAC-SHA256 of `ID.TIMESTAMP.BODY`.",
        ),
    ];
    let parameters = parameters.map(|(name, location, description)| {
        json!({ "name": name, "in": location, "required": true, "description": description, "schema": text })
    });

    let reply = DESCRIPTORS.get_message_by_name("berth.v1.EmitReply").expect("defined in events.proto");
    json!({
        "operationId": "Events_EmitSigned",
        "tags": ["Events"],
        "description": "Delivers an event to every job in the tenant that subscribes to its name. Instead of a \
         token, the request must carry a Standard Webhooks signature made with the tenant's secret \
         `events/NAME`. `jobs` lists the jobs that accepted the event, and `duplicates` lists those \
         that had already received it.",
        "security": [],
        "parameters": parameters,
        "requestBody": {
            "description": "The event payload passed to the run: one line of at most 4,096 bytes of UTF-8.",
            "content": { "*/*": { "schema": text } },
        },
        "responses": responses(JSON, &schemas.describe(&reply)),
    })
}

fn live() -> Value {
    let topics = json!({
        "type": "object",
        "description": "A map of caller-chosen topic names to GET paths, including query strings.",
        "additionalProperties": { "type": "string" },
        "maxProperties": TOPICS_MAX,
    });
    let line = json!({ "topic": { "type": "string" }, "data": {}, "error": { "type": "object" } });

    json!({
        "operationId": "Live_Follow",
        "tags": ["Live"],
        "description": "Subscribes to multiple GET requests (topics) over one stream. Whenever the response for a \
            topic changes, a line is sent with `topic` and either `data` or `error`. An empty object is \
            sent every five seconds as a heartbeat.",
        "requestBody": body(&object(&["topics"], &topics)),
        "responses": responses(JSON_LINES, &json!({ "type": "object", "properties": line })),
    })
}

fn begin_sso(schemas: &mut Schemas) -> Value {
    let reply =
        DESCRIPTORS.get_message_by_name("berth.internal.v1.BeginSsoReply").expect("defined in sso.proto");
    json!({
        "operationId": "Session_BeginSso",
        "tags": ["Session"],
        "description": "Starts a single sign-on. The identity provider redirects the browser to /sso, with the code \
            for POST /v1/session.",
        "security": [],
        "responses": responses(JSON, &schemas.describe(&reply)),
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
    let text = |name| object(&[name], &json!({ "type": "string" }));

    let methods = object(&["accepts_tokens", "accepts_sso"], &json!({ "type": "boolean" }));
    let get = operation(
        "GetOptions",
        "Returns whether users can sign in with a token or by single sign-on. Otherwise, they need a one-time login link.",
        &methods,
    );

    let mut post = operation(
        "Create",
        "Signs in with a token, a login link's code or the result of a single sign-on, and sets the session cookie.",
        &text("csrf_token"),
    );
    let sso = object(&["sso"], &object(&["code", "verifier", "tenant"], &json!({ "type": "string" })));
    post["requestBody"] = body(&json!({ "oneOf": [text("token"), text("code"), sso] }));

    let mut delete = operation("Delete", "Ends the caller's session, if any.", &json!({ "type": "object" }));
    delete["security"] = json!([{ "session": [] }, {}]);

    json!({ "get": get, "post": post, "delete": delete })
}

/// Returns the schema of an object with exactly these fields, all of the same type.
fn object(names: &[&str], schema: &Value) -> Value {
    let properties: Value = names.iter().map(|name| (*name, schema.clone())).collect();
    json!({ "type": "object", "properties": properties, "required": names, "additionalProperties": false })
}

fn body(schema: &Value) -> Value {
    json!({ "required": true, "content": { JSON: { "schema": schema } } })
}

fn responses(content_type: &str, schema: &Value) -> Value {
    json!({
        "200": { "description": "Success.", "content": { content_type: { "schema": schema } } },
        "default": { "$ref": "#/components/responses/Error" },
    })
}
