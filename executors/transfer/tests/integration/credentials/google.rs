//! Google's identities. fake-gcs-server checks no tokens, so a scripted service answers one listing.

use std::process::Command;

use anyhow::Result;
use serde_json::json;

use super::lines;
use super::token_service::{Response, serve};
use crate::support::{Workspace, exit, stdout_of};

#[test]
fn requests_carry_token_of_metadata_server_or_service_account() -> Result<()> {
    let url = serve(None, |request| {
        if request.has(&["/service-accounts/default/token", "metadata-flavor: google"]) {
            Response::ok(json!({ "access_token": "issued", "expires_in": 3600 }))
        } else if request.has(&["bearer issued"]) || request.has(&["bearer eyj"]) {
            // Every JWT starts with `eyJ`.
            Response::ok(json!({ "kind": "storage#objects" }))
        } else {
            Response { status: 401, body: String::new() }
        }
    })?;
    let workspace = Workspace::new()?;
    let list = |settings: &str, secret: &str| {
        let settings = lines(&format!("kind=gs endpoint={url} {settings}"));
        workspace.connect("cloud", &format!("{settings}\n{secret}\n"))?;
        workspace.run("from gs://cloud/raw/\nto $DIR/out/\nallow_empty true\n")
    };
    list("auth=anonymous", "")?.expect(exit::ACCESS_DENIED, "HTTP 401")?;
    list(&format!("auth=metadata authority={url}"), "")?.expect(exit::OK, "complete")?;
    let key = stdout_of(Command::new("openssl").args(["genpkey", "-algorithm", "RSA"]))?;
    let account = json!({ "private_key": key, "private_key_id": "1", "client_email": "etl@example.com" });
    list("", &account.to_string())?.expect(exit::OK, "complete").map(drop)
}
