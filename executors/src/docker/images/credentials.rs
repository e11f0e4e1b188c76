//! Registry credentials, from a tenant's secret or from a file that the policy names.
//!
//! Errors never quote the text that failed to parse.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use berth_types::image_reference::Registry;
use bollard::auth::DockerCredentials;
use serde::Deserialize;

/// The address by which engines identify Docker Hub in credentials.
const DOCKER_HUB_ADDRESS: &str = "https://index.docker.io/v1/";

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot read registry credentials from {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "{path} has no password for {registry}; create it with `docker login`, without a credential helper"
    )]
    InvalidFile { path: PathBuf, registry: Registry },
    #[error(
        "secret `{name}` has no credentials for {registry}; set it to USER:PASSWORD or to the contents of \
         Docker's config.json"
    )]
    InvalidSecret { name: String, registry: Registry },
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Credentials {
    username: Option<String>,
    password: Option<String>,
    identity_token: Option<String>,
}

/// The credentials section of Docker's `config.json`.
#[derive(Deserialize)]
struct ConfigFile {
    auths: BTreeMap<String, Login>,
}

#[derive(Deserialize)]
struct Login {
    /// Base64-encoded `user:password`.
    auth: Option<String>,
    identitytoken: Option<String>,
}

impl Credentials {
    pub(super) fn from_file(path: &Path, registry: &Registry) -> Result<Credentials, Error> {
        let text =
            std::fs::read_to_string(path).map_err(|source| Error::Read { path: path.into(), source })?;
        Credentials::from_config(&text, registry)
            .ok_or_else(|| Error::InvalidFile { path: path.into(), registry: registry.clone() })
    }

    pub(super) fn from_secret(name: &str, value: &str, registry: &Registry) -> Result<Credentials, Error> {
        let value = value.trim();
        let found = if value.starts_with('{') {
            Credentials::from_config(value, registry)
        } else {
            Credentials::from_pair(value)
        };
        found.ok_or_else(|| Error::InvalidSecret { name: name.to_owned(), registry: registry.clone() })
    }

    fn from_pair(text: &str) -> Option<Credentials> {
        let (username, password) = text.split_once(':')?;
        Some(Credentials {
            username: Some(username.into()),
            password: Some(password.into()),
            identity_token: None,
        })
    }

    fn from_config(text: &str, registry: &Registry) -> Option<Credentials> {
        let file: ConfigFile = serde_json::from_str(text).ok()?;
        // A key is a host or a URL.
        let is_for_registry = |key: &str| {
            let address = key.split_once("://").map_or(key, |(_, address)| address);
            address.split('/').next().is_some_and(|host| host.parse::<Registry>().as_ref() == Ok(registry))
        };
        let (_, login) = file.auths.into_iter().find(|(key, _)| is_for_registry(key))?;
        let pair = login.auth.and_then(|auth| String::from_utf8(BASE64_STANDARD.decode(auth).ok()?).ok());
        let pair = pair.as_deref().and_then(Credentials::from_pair).unwrap_or_default();
        // An entry with neither field relies on a credential helper.
        Some(Credentials { identity_token: login.identitytoken, ..pair })
            .filter(|found| *found != Credentials::default())
    }

    pub(super) fn for_engine(&self, registry: &Registry) -> DockerCredentials {
        let address =
            if registry.is_docker_hub() { DOCKER_HUB_ADDRESS.to_owned() } else { registry.to_string() };
        DockerCredentials {
            username: self.username.clone(),
            password: self.password.clone(),
            identitytoken: self.identity_token.clone(),
            serveraddress: Some(address),
            ..DockerCredentials::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(value: &str, registry: &str) -> Result<String, String> {
        let found = Credentials::from_secret("login", value, &registry.parse().unwrap());
        found
            .map(|found| format!("{} {}", found.username.unwrap(), found.password.unwrap()))
            .map_err(|error| error.to_string())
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
        berth_fuzz::check_parser(&valid, |value| Credentials::from_secret("login", value, &registry).is_ok());
    }
}
