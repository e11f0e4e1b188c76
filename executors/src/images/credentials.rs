//! Registry credentials, from a tenant's secret or from a file that the policy names.
//!
//! Errors never quote the text that failed to parse.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_shim::image::Credentials;
use berth_shim::record::FailureSource;
use berth_types::image_reference::Registry;
use docker_credential::{CredentialRetrievalError, DockerCredential, get_credential_from_reader};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// The address by which Docker identifies Docker Hub in credentials.
const DOCKER_HUB_ADDRESS: &str = "https://index.docker.io/v1/";
const HELPER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot read registry credentials from {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} has no credentials for {registry}; create it with `docker login`")]
    InvalidFile { path: PathBuf, registry: Registry },
    #[error(
        "the credential helper in {path} gave no credentials for {registry}; check that it is in the agent's PATH, \
         and see the agent's log"
    )]
    Helper { path: PathBuf, registry: Registry },
    #[error(
        "secret `{name}` has no credentials for {registry}; set it to USER:PASSWORD or to the contents of \
         Docker's config.json"
    )]
    InvalidSecret { name: String, registry: Registry },
    #[error(
        "secret `{name}` contains no password for {registry}, because that config.json leaves passwords to a \
         credential helper (`credsStore` or `credHelpers`); set the secret to USER:PASSWORD instead"
    )]
    SecretNeedsHelper { name: String, registry: Registry },
}

impl Error {
    pub(super) fn suspect(&self) -> FailureSource {
        match self {
            Error::InvalidSecret { .. } | Error::SecretNeedsHelper { .. } => FailureSource::Task,
            Error::Read { .. } | Error::InvalidFile { .. } | Error::Helper { .. } => {
                FailureSource::MissingProgram
            }
        }
    }
}

/// Returns the name under which `docker login` stores a registry's credentials.
pub(crate) fn login_address(registry: &Registry) -> String {
    if registry.is_docker_hub() { DOCKER_HUB_ADDRESS.to_owned() } else { registry.to_string() }
}

/// Reads the operator's `config.json`, and runs the credential helper that it names, if any.
pub(super) async fn from_file(path: &Path, registry: &Registry) -> Result<Credentials, Error> {
    let config = tokio::fs::read(path).await.map_err(|source| Error::Read { path: path.into(), source })?;
    let wanted = registry.clone();
    let found = timeout(HELPER_TIMEOUT, spawn_blocking(move || look_up(&config, &wanted))).await;

    let path = path.to_owned();
    let registry = registry.clone();
    match found.map(|joined| joined.expect("the blocking task does not panic")) {
        Ok(Ok(credentials)) => Ok(credentials),
        Ok(Err(CredentialRetrievalError::HelperFailure { helper, stderr, .. })) => {
            tracing::warn!(helper, stderr, %registry, "the credential helper failed");
            Err(Error::Helper { path, registry })
        }
        Ok(Err(
            CredentialRetrievalError::HelperCommunicationError
            | CredentialRetrievalError::MalformedHelperResponse,
        ))
        | Err(_) => Err(Error::Helper { path, registry }),
        Ok(Err(_)) => Err(Error::InvalidFile { path, registry }),
    }
}

/// Reads a tenant's secret, which is `USER:PASSWORD` or a `config.json`.
pub(super) fn from_secret(name: &str, value: &str, registry: &Registry) -> Result<Credentials, Error> {
    let invalid = || Error::InvalidSecret { name: name.to_owned(), registry: registry.clone() };
    let value = value.trim();
    if !value.starts_with('{') {
        let (username, password) = value.split_once(':').ok_or_else(invalid)?;
        return Ok(Credentials::Password { username: username.to_owned(), password: password.to_owned() });
    }

    // Everything but the logins is dropped, so that a tenant cannot name a program for the agent to run.
    let config: Value = serde_json::from_str(value).map_err(|_| invalid())?;
    let logins = json!({ "auths": config["auths"] }).to_string();
    look_up(logins.as_bytes(), registry).map_err(|_| {
        if config["credsStore"].is_null() && config["credHelpers"].is_null() {
            return invalid();
        }
        Error::SecretNeedsHelper { name: name.to_owned(), registry: registry.clone() }
    })
}

fn look_up(config: &[u8], registry: &Registry) -> Result<Credentials, CredentialRetrievalError> {
    let found = match get_credential_from_reader(config, &login_address(registry)) {
        // Other tools store Docker Hub under its plain name.
        Err(CredentialRetrievalError::NoCredentialConfigured) => {
            get_credential_from_reader(config, &registry.to_string())
        }
        found => found,
    };
    Ok(match found? {
        DockerCredential::UsernamePassword(username, password) => {
            Credentials::Password { username, password }
        }
        DockerCredential::IdentityToken(token) => Credentials::IdentityToken(token),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(value: &str, registry: &str) -> Result<String, String> {
        match from_secret("login", value, &registry.parse().unwrap()).map_err(|error| error.to_string())? {
            Credentials::Password { username, password } => Ok(format!("{username} {password}")),
            Credentials::IdentityToken(token) => Ok(token),
        }
    }

    #[test]
    fn secret_can_have_separate_fields_but_cannot_name_a_helper() {
        let file = r#"{"auths": {"a.example": {"username": "ann", "password": "p"}, "b.example": {}},
            "credsStore": "desktop", "credHelpers": {"a.example": "evil"}}"#;
        assert_eq!(parse(file, "a.example").unwrap(), "ann p");
        assert!(parse(file, "b.example").unwrap_err().contains("contains no password"));
    }

    #[test]
    fn selects_credentials_by_registry() {
        let file = r#"{"auths": {"a.example": {"auth": "YTpi"}, "https://index.docker.io/v1/": {"auth": "Yzpk"},
            "helper.example": {}}, "credsStore": "x"}"#;
        assert_eq!(parse(file, "a.example").unwrap(), "a b");
        assert_eq!(parse(file, "docker.io").unwrap(), "c d");
        assert!(parse(file, "a.example:5000").is_err() && parse(file, "helper.example").is_err());
        assert_eq!(parse("ann:pass:word\n", "a.example").unwrap(), "ann pass:word");
    }

    #[test]
    fn errors_do_not_quote_the_secret() {
        for value in ["hunter2", r#"{"auths": "hunter2"}"#] {
            assert!(!parse(value, "a.example").unwrap_err().contains("hunter2"));
        }
    }

    #[test]
    fn hostile_credentials_are_safe() {
        let registry: Registry = "a.example".parse().unwrap();
        let valid = [r#"{"auths": {"https://a.example/": {"auth": "YTpi", "other": 1}}}"#, "ann:password"];
        berth_fuzz::check_parser(&valid, |value| from_secret("login", value, &registry).is_ok());
    }
}
