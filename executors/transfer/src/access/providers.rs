//! Obtains a temporary credential from the one provider that a connection names.
//!
//! `object_store` exposes its providers only as part of a store, so each function builds a store that is never
//! used. The builders are given exactly the selected provider's settings, which rules out their fallbacks.

use std::time::{Duration, Instant};
use std::{env, fs, thread};

use berth_transfer_spec::connection::Auth;
use http::Request;
use jiff::{SignedDuration, Timestamp};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as AwsKey};
use object_store::azure::{AzureConfigKey as AzureKey, AzureCredential, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::signer::Url;
use object_store::{CredentialProvider, RetryConfig};

use super::credential::{Token, TokenSecret};
use super::token_client::{TokenClient, field};
use super::{aws, is_task};
use crate::error::{Error, Kind};
use crate::spec::Connection;

/// The assumed lifetime of a credential that was made or read locally.
const LOCAL_LIFETIME: SignedDuration = SignedDuration::from_mins(15);
/// How long a task waits for the agent's first token.
const NODE_TOKEN_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The account, container or bucket of a store that only serves to reach its provider.
const PLACEHOLDER: &str = "unused";
const GOOGLE_METADATA_SERVER: &str = "http://metadata.google.internal";

/// Fetches a new token, without retries.
///
/// # Errors
/// Returns [`Kind::Unavailable`] if it is worth trying again.
pub(super) fn fetch(auth: Auth, connection: &Connection) -> Result<Token, Error> {
    if auth == Auth::Node {
        return read_node_token(connection);
    }

    let request = TokenRequest { auth, connection, client: TokenClient::new(auth, connection)? };
    let secret = match auth {
        Auth::ClientSecret | Auth::WorkloadIdentity | Auth::ManagedIdentity => request.azure()?,
        Auth::WebIdentity | Auth::Instance | Auth::Container => request.aws()?,
        Auth::AssumeRole => aws::assume_role(connection, &request.client)?,
        Auth::Profile => aws::read_profile(connection)?,
        Auth::ServiceAccount => request.service_account()?,
        Auth::Metadata => request.google_metadata()?,
        Auth::Key
        | Auth::Anonymous
        | Auth::Session
        | Auth::Node
        | Auth::Simple
        | Auth::DelegationToken
        | Auth::Token
        | Auth::AppRole => {
            return Err(request.client.error(Kind::Invalid, "this provider issues none"));
        }
    };

    let expiry = request.client.expiry().unwrap_or_else(|| Timestamp::now() + LOCAL_LIFETIME);
    Ok(Token { secret, expires_at_ms: expiry.as_millisecond() })
}

/// Reads the token that the agent keeps up to date in the spec directory.
fn read_node_token(connection: &Connection) -> Result<Token, Error> {
    let identity = connection.require("identity")?;
    let denied = |cause: &str| {
        Error::new(Kind::AccessDenied, format!("cannot use the node identity `{identity}`: {cause}"))
    };

    let deadline = Instant::now() + NODE_TOKEN_TIMEOUT;
    loop {
        match connection.token_path().and_then(|path| fs::read(path).ok()) {
            Some(json) => {
                let malformed = "its token is malformed; install the same release as the agent";
                return serde_json::from_slice(&json).map_err(|_| denied(malformed));
            }
            None if !is_task() => {
                return Err(denied("it is available only to tasks; use another `--auth` for local copies"));
            }
            None if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            None => {
                return Err(denied(
                    "the agent supplied no token; list the identity and this tenant under \
                     `[[policy.identities]]` in the node's configuration",
                ));
            }
        }
    }
}

struct TokenRequest<'a> {
    auth: Auth,
    connection: &'a Connection,
    client: TokenClient,
}

impl TokenRequest<'_> {
    fn azure(&self) -> Result<TokenSecret, Error> {
        let mut builder = MicrosoftAzureBuilder::new()
            .with_account(PLACEHOLDER)
            .with_container_name(PLACEHOLDER)
            .with_credential_type(self.auth.name().replace('-', "_"))
            .with_http_connector(self.client.clone())
            .with_retry(no_retries());
        for (key, value) in self.azure_settings()? {
            if let Some(value) = value {
                builder = builder.with_config(key, value);
            }
        }

        let store = builder.build().map_err(|error| self.client.explain(&error))?;
        match &*self.run(store.credentials().as_ref())? {
            AzureCredential::BearerToken(bearer) => Ok(TokenSecret::Bearer { bearer: bearer.clone() }),
            AzureCredential::AccessKey(_) | AzureCredential::SASToken(_) => {
                Err(self.client.invalid_response())
            }
        }
    }

    fn azure_settings(&self) -> Result<Vec<(AzureKey, Option<String>)>, Error> {
        let setting = |name| self.connection.get(name).map(str::to_owned);
        Ok(match self.auth {
            Auth::ClientSecret => vec![
                (AzureKey::AuthorityId, setting("tenant_id")),
                (AzureKey::ClientId, setting("client_id")),
                (AzureKey::ClientSecret, Some(self.connection.secret.clone())),
                (AzureKey::AuthorityHost, self.authority(None)?),
            ],
            Auth::WorkloadIdentity => vec![
                (AzureKey::AuthorityId, Some(self.required("tenant_id", "AZURE_TENANT_ID")?)),
                (AzureKey::ClientId, Some(self.required("client_id", "AZURE_CLIENT_ID")?)),
                (AzureKey::FederatedTokenFile, Some(self.token_file("AZURE_FEDERATED_TOKEN_FILE")?)),
                (AzureKey::AuthorityHost, self.authority(Some("AZURE_AUTHORITY_HOST"))?),
            ],
            _ => vec![
                (AzureKey::ClientId, setting("client_id")),
                (AzureKey::MsiEndpoint, self.authority(Some("IDENTITY_ENDPOINT"))?),
            ],
        })
    }

    fn aws(&self) -> Result<TokenSecret, Error> {
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(PLACEHOLDER)
            .with_region(aws::region(self.connection))
            .with_http_connector(self.client.clone())
            .with_retry(no_retries());
        for (key, value) in self.aws_settings()? {
            if let Some(value) = value {
                builder = builder.with_config(key, value);
            }
        }

        let store = builder.build().map_err(|error| self.client.explain(&error))?;
        let credential = self.run(store.credentials().as_ref())?;
        Ok(TokenSecret::Aws {
            access_key_id: credential.key_id.clone(),
            secret_access_key: credential.secret_key.clone(),
            session_token: credential.token.clone(),
        })
    }

    fn aws_settings(&self) -> Result<Vec<(AwsKey, Option<String>)>, Error> {
        Ok(match self.auth {
            Auth::WebIdentity => vec![
                (AwsKey::RoleArn, Some(self.required("role", "AWS_ROLE_ARN")?)),
                (AwsKey::WebIdentityTokenFile, Some(self.token_file("AWS_WEB_IDENTITY_TOKEN_FILE")?)),
                (AwsKey::RoleSessionName, Some(aws::SESSION_NAME.to_owned())),
                (AwsKey::StsEndpoint, self.authority(None)?),
            ],
            Auth::Container => self.container_settings()?,
            _ => vec![(AwsKey::MetadataEndpoint, self.authority(None)?)],
        })
    }

    fn container_settings(&self) -> Result<Vec<(AwsKey, Option<String>)>, Error> {
        let Some(url) = self.authority(Some("AWS_CONTAINER_CREDENTIALS_FULL_URI"))? else {
            let path = self.required("authority", "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")?;
            return Ok(vec![(AwsKey::ContainerCredentialsRelativeUri, Some(path))]);
        };

        // Without a token file, the library would ignore the URL and use the instance's role.
        let token_file = self.optional("token_file", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE");
        let token_file = token_file.unwrap_or_else(|| "/dev/null".to_owned());
        Ok(vec![
            (AwsKey::ContainerCredentialsFullUri, Some(url)),
            (AwsKey::ContainerAuthorizationTokenFile, Some(token_file)),
        ])
    }

    /// Signs a JWT with the service account's key, which needs no request.
    fn service_account(&self) -> Result<TokenSecret, Error> {
        let store = GoogleCloudStorageBuilder::new()
            .with_bucket_name(PLACEHOLDER)
            .with_service_account_key(&self.connection.secret)
            .with_http_connector(self.client.clone())
            .build();

        // The library's message can quote the key.
        let malformed = "the secret is not a service account key; enter the whole JSON key file";
        let store = store.map_err(|_| self.client.error(Kind::Invalid, malformed))?;
        Ok(TokenSecret::Bearer { bearer: self.run(store.credentials().as_ref())?.bearer.clone() })
    }

    /// Asks the Compute Engine metadata server directly, because the library always prefers the user's
    /// application default credentials to it.
    fn google_metadata(&self) -> Result<TokenSecret, Error> {
        let server = self.authority(None)?.unwrap_or_else(|| GOOGLE_METADATA_SERVER.to_owned());
        let url = format!("{server}/computeMetadata/v1/instance/service-accounts/default/token");
        let request = Request::get(url).header("metadata-flavor", "Google").body(&[][..]);

        let body = self.client.send(request.map_err(|error| self.client.error(Kind::Invalid, error))?)?;
        let bearer = field(&body, "access_token").ok_or_else(|| self.client.invalid_response())?;
        Ok(TokenSecret::Bearer { bearer })
    }

    fn run<T>(&self, provider: &dyn CredentialProvider<Credential = T>) -> Result<std::sync::Arc<T>, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let runtime = runtime.map_err(|error| self.client.error(Kind::Unavailable, error))?;
        runtime.block_on(provider.get_credential()).map_err(|error| self.client.explain(&error))
    }

    /// Returns a setting, or else the environment variable through which the platform provides it.
    fn optional(&self, setting: &str, variable: &str) -> Option<String> {
        let from_platform = || env::var(variable).ok().filter(|value| !value.is_empty());
        self.connection.get(setting).map(str::to_owned).or_else(from_platform)
    }

    fn required(&self, setting: &str, variable: &str) -> Result<String, Error> {
        let missing = || self.client.error(Kind::Invalid, format!("set `{setting}` or {variable}"));
        self.optional(setting, variable).ok_or_else(missing)
    }

    fn token_file(&self, variable: &str) -> Result<String, Error> {
        let path = self.required("token_file", variable)?;
        match fs::File::open(&path) {
            Ok(_) => Ok(path),
            Err(error) => Err(self.client.error(Kind::AccessDenied, format!("cannot read {path}: {error}"))),
        }
    }

    /// Returns the URL of the token service without a trailing slash, unless it is the default.
    fn authority(&self, variable: Option<&str>) -> Result<Option<String>, Error> {
        let url = match variable {
            Some(variable) => self.optional("authority", variable),
            None => self.connection.get("authority").map(str::to_owned),
        };
        let Some(url) = url else { return Ok(None) };

        if Url::parse(&url).is_err() || url.parse::<http::Uri>().is_err() {
            return Err(self.client.error(Kind::Invalid, format!("`{url}` is not a URL")));
        }
        Ok(Some(url.trim_end_matches('/').to_owned()))
    }
}

/// The caller retries, with the same backoff and timeout as for the store.
fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}
