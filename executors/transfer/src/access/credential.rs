//! Credentials: those that a connection stores, and those that a provider issues for a limited time.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_transfer_spec::Store;
use berth_transfer_spec::connection::Auth;
use object_store::aws::AwsCredential;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use super::AccountKey;
use crate::error::Error;
use crate::spec::Connection;

/// What a request is authorized with.
pub(crate) enum Credential {
    Anonymous,
    /// The value of the `Authorization` header.
    Header(String),
    /// An OAuth 2.0 access token of Microsoft Entra ID or Google.
    Bearer(String),
    /// An Azure shared access signature: a query string without the `?`.
    Sas(String),
    AzureKey(AccountKey),
    Aws(AwsCredential),
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credential")
    }
}

impl Credential {
    /// Returns a field of a SAS, such as its expiry (`se`). Other credentials have no fields.
    pub(crate) fn sas_field(&self, name: &str) -> Option<String> {
        let Credential::Sas(token) = self else { return None };
        let value = token.split('&').find_map(|field| field.strip_prefix(name)?.strip_prefix('='))?;
        Some(percent_decode_str(value).decode_utf8_lossy().into_owned())
    }

    /// Interprets the secret of a connection whose provider issues no tokens.
    pub(super) fn from_secret(
        store: Store,
        auth: Auth,
        connection: &Connection,
    ) -> Result<Credential, Error> {
        let secret = connection.secret.as_str();
        match store {
            _ if auth == Auth::Anonymous => Ok(Credential::Anonymous),
            Store::Azure | Store::AzureTable | Store::AzureQueue if secret.contains("sig=") => {
                Ok(Credential::Sas(secret.trim_start_matches('?').to_owned()))
            }
            Store::Azure | Store::AzureTable | Store::AzureQueue => {
                connection.require("account")?;
                AccountKey::parse(secret)
                    .map(Credential::AzureKey)
                    .ok_or_else(|| malformed("a storage account key, or a SAS token with `sig=`"))
            }
            // Its client adds the credentials itself, because a DataNode must not receive them.
            Store::Hdfs => Ok(Credential::Anonymous),
            Store::S3 => access_key(auth, connection).map(Credential::Aws),
            _ if secret.is_empty() => Ok(Credential::Anonymous),
            _ => Ok(Credential::Header(match connection.get("account") {
                Some(user) => format!("Basic {}", BASE64.encode(format!("{user}:{secret}"))),
                None if store == Store::Solr => format!("Bearer {secret}"),
                None => format!("ApiKey {secret}"),
            })),
        }
    }
}

/// Returns the AWS access key in a connection, with its session token if `auth` is [`Auth::Session`].
pub(super) fn access_key(auth: Auth, connection: &Connection) -> Result<AwsCredential, Error> {
    let (secret_key, token) = match connection.secret.split_once(char::is_whitespace) {
        Some((key, token)) if auth == Auth::Session => (key, Some(token.trim())),
        None if auth == Auth::Session => return Err(malformed("a secret access key and a session token")),
        _ => (connection.secret.as_str(), None),
    };
    aws_credential(connection.require("account")?, secret_key, token)
}

/// Validates the parts that become headers, because the library panics if they cannot.
fn aws_credential(key_id: &str, secret_key: &str, token: Option<&str>) -> Result<AwsCredential, Error> {
    let is_printable = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
    if secret_key.is_empty() || !is_printable(key_id) || !token.is_none_or(is_printable) {
        return Err(malformed("an access key ID with its secret access key"));
    }
    let key_id = key_id.to_owned();
    let secret_key = secret_key.to_owned();
    Ok(AwsCredential { key_id, secret_key, token: token.map(str::to_owned) })
}

fn malformed(expected: &str) -> Error {
    Error::invalid(format!(
        "cannot use the connection's credentials: expected {expected}; enter them with `berth connection \
         set`, or choose another provider with `--auth`"
    ))
}

/// A temporary credential. As JSON, it is the content of the token file that the agent gives to a task.
#[derive(Serialize, Deserialize)]
pub(super) struct Token {
    #[serde(flatten)]
    pub(super) secret: TokenSecret,
    /// Milliseconds since the Unix epoch.
    pub(super) expires_at_ms: i64,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum TokenSecret {
    Bearer { bearer: String },
    Aws { access_key_id: String, secret_access_key: String, session_token: Option<String> },
}

impl TokenSecret {
    pub(super) fn into_credential(self) -> Result<Credential, Error> {
        match self {
            TokenSecret::Bearer { bearer } => Ok(Credential::Bearer(bearer)),
            TokenSecret::Aws { access_key_id, secret_access_key, session_token } => {
                aws_credential(&access_key_id, &secret_access_key, session_token.as_deref())
                    .map(Credential::Aws)
            }
        }
    }
}
