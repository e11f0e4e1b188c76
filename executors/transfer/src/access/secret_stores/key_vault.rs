//! Azure Key Vault (<https://learn.microsoft.com/rest/api/keyvault/secrets/get-secret/get-secret>).

use berth_transfer_spec::Store;
use berth_transfer_spec::connection::{self, Auth};
use berth_transfer_spec::reference::Reference;
use serde_json::Value;

use super::{Client, SecretStore, field_of, unexpected_response};
use crate::access::credential::{Token, TokenSecret};
use crate::access::providers;
use crate::error::{Error, Kind};
use crate::spec::Connection;

const QUERY: &str = "?api-version=7.4";
const PUBLIC_CLOUD: &str = "vault.azure.net";
const OTHER_CLOUDS: [&str; 2] = ["vault.azure.cn", "vault.usgovcloudapi.net"];
/// A secret that need not exist. Listing would require a further permission.
const PROBED_SECRET: &str = "berth-connection-test";
const DENIED: &str =
    "check that the secret is enabled, that the identity may get it, and the vault's firewall";

/// Returns the host in the audience of a connection's tokens, if it is a connection to Key Vault.
pub(in crate::access) fn audience(connection: &Connection) -> Option<&'static str> {
    if connection::store_of(connection.settings()) != Some(Store::KeyVault) {
        return None;
    }

    let endpoint = connection.get("endpoint").unwrap_or_default().trim_end_matches('/');
    Some(OTHER_CLOUDS.into_iter().find(|suffix| endpoint.ends_with(suffix)).unwrap_or(PUBLIC_CLOUD))
}

pub(super) struct KeyVault(Client);

impl KeyVault {
    pub(super) fn log_in(
        mut client: Client,
        auth: Auth,
        connection: &Connection,
        node_token: Option<&str>,
    ) -> Result<KeyVault, Error> {
        let malformed =
            || Error::invalid("the node's token is malformed; install the same release as the agent");
        let token: Token = match node_token {
            Some(json) => serde_json::from_str(json).map_err(|_| malformed())?,
            None => providers::fetch(auth, connection)?,
        };
        let TokenSecret::Bearer { bearer } = token.secret else { return Err(malformed()) };

        client.add_header("authorization", &format!("Bearer {bearer}"))?;
        Ok(KeyVault(client))
    }

    fn get(&self, path: &str) -> Result<Value, Error> {
        self.0.send(&format!("secrets/{path}"), QUERY, None)?.into_json(DENIED)
    }
}

impl SecretStore for KeyVault {
    fn read(&self, reference: &Reference<'_>) -> Result<String, Error> {
        let bundle = self.get(reference.path)?;
        let value = bundle["value"].as_str().ok_or_else(unexpected_response)?;
        let Some(field) = reference.field else { return Ok(value.to_owned()) };

        match serde_json::from_str(value) {
            Ok(object @ Value::Object(_)) => field_of(&object, field),
            Ok(_) | Err(_) => {
                Err(Error::invalid(format!("the secret is not a JSON object; remove `#{field}`")))
            }
        }
    }

    fn check(&self) -> Result<(), Error> {
        let reply = self.0.send(&format!("secrets/{PROBED_SECRET}"), QUERY, None)?;
        if reply.status == 404 && reply.json["error"]["code"] == "SecretNotFound" {
            return Ok(());
        }
        match reply.into_json("check that the identity may get the vault's secrets, and the vault's firewall")
        {
            Err(error) if error.kind == Kind::NotFound => Err(unexpected_response()),
            result => result.map(drop),
        }
    }
}
