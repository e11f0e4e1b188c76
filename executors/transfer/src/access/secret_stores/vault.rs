//! The KV secrets engine of Vault, in both versions (<https://developer.hashicorp.com/vault/api-docs/secret/kv>).
//!
//! Other engines are refused. Reading from one can create a credential with a lease that nobody would renew.

use berth_transfer_spec::connection::Auth;
use berth_transfer_spec::reference::Reference;
use serde_json::{Value, json};

use super::{Client, SecretStore, field_of, unexpected_response};
use crate::error::{Error, Kind};
use crate::spec::Connection;

const DENIED: &str = "check the path, the policy, and that the token has not expired";

pub(super) struct Vault {
    client: Client,
    /// True if the token was created for these requests alone.
    owns_token: bool,
}

impl Vault {
    pub(super) fn log_in(mut client: Client, auth: Auth, connection: &Connection) -> Result<Vault, Error> {
        if let Some(namespace) = connection.get("namespace") {
            client.add_header("x-vault-namespace", namespace)?;
        }

        let owns_token = auth == Auth::AppRole;
        let token =
            if owns_token { log_in_with_role(&client, connection)? } else { connection.secret.clone() };
        client.add_header("x-vault-token", &token)?;
        Ok(Vault { client, owns_token })
    }

    fn get(&self, path: &str) -> Result<Value, Error> {
        let mut json = self.client.send(&format!("v1/{path}"), "", None)?.into_json(DENIED)?;
        json.get_mut("data").map(Value::take).ok_or_else(unexpected_response)
    }
}

/// See <https://developer.hashicorp.com/vault/api-docs/auth/approle#login-with-approle>.
fn log_in_with_role(client: &Client, connection: &Connection) -> Result<String, Error> {
    let mount = connection.get("auth_mount").unwrap_or("approle").trim_matches('/');
    let login = json!({ "role_id": connection.require("role_id")?, "secret_id": connection.secret });
    let reply = client.send(&format!("v1/auth/{mount}/login"), "", Some(&login))?;
    if reply.status != 200 {
        let remedy = "check `role_id`, `auth_mount`, and that the secret ID has not expired";
        let message = format!("Vault rejected the login (HTTP {}); {remedy}", reply.status);
        return Err(Error::new(Kind::AccessDenied, message));
    }

    reply.json["auth"]["client_token"].as_str().map(str::to_owned).ok_or_else(unexpected_response)
}

impl SecretStore for Vault {
    fn read(&self, reference: &Reference<'_>) -> Result<String, Error> {
        // `vault kv get` makes the same request, which any token with a capability below the mount may send.
        let path = reference.path;
        let mount = self.get(&format!("sys/internal/ui/mounts/{path}"))?;
        if !matches!(mount["type"].as_str(), Some("kv" | "generic")) {
            return Err(Error::invalid("the path is not in a KV secrets engine"));
        }

        let field = reference.field.unwrap_or_default();
        if mount["options"]["version"] != "2" {
            return field_of(&self.get(path)?, field);
        }

        let prefix = mount["path"].as_str().ok_or_else(unexpected_response)?;
        let Some(name) = path.strip_prefix(prefix) else {
            return Err(Error::invalid("the path must start with the mount, and name a secret in it"));
        };
        match self.get(&format!("{prefix}data/{name}")) {
            Err(error) if name.starts_with("data/") && error.kind != Kind::Unavailable => Err(Error::new(
                error.kind,
                format!("{error}; write the path as for `vault kv get`, without `data/`"),
            )),
            version => field_of(&version?["data"], field),
        }
    }

    fn check(&self) -> Result<(), Error> {
        self.get("auth/token/lookup-self").map(drop)
    }
}

impl Drop for Vault {
    fn drop(&mut self) {
        // Vault stores every token until it expires, which it also does if this fails.
        if self.owns_token {
            let _ = self.client.send("v1/auth/token/revoke-self", "", Some(&json!({})));
        }
    }
}
