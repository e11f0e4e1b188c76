//! Connection files. `berth_transfer_spec::connection` defines their settings.

use std::fs;
use std::path::{Path, PathBuf};

use berth_egress::AddressRules;
use berth_transfer_spec::connection::{self, Settings};
use berth_transfer_spec::secrets;

use crate::error::Error;

/// The servers do not look for shorter secrets in outputs.
const MASKED_BYTES_MIN: usize = 4;

/// The settings and credentials of a store.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Connection {
    settings: Settings,
    pub secret: String,
    /// The PEM private key of the `client_cert` setting.
    client_key: String,
    /// The file in which the agent keeps the token for `auth=node`.
    token_path: Option<PathBuf>,
    /// Set if this process runs outside a sandbox on behalf of a tenant.
    pub(crate) address_rules: Option<AddressRules>,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Connection {
    /// Reads the connection of a location `SCHEME://CONNECTION/PATH`, and returns it with the path.
    pub(crate) fn of_location<'a>(dir: &Path, location: &'a str) -> Result<(Connection, &'a str), Error> {
        let (scheme, rest) = location.split_once("://").unwrap_or_default();
        let (name, path) = rest.split_once('/').unwrap_or((rest, ""));
        Ok((Connection::read(dir, name, scheme)?, path))
    }

    /// Reads the connection `name` from a spec's directory. `kind` is the URL scheme of its store.
    ///
    /// # Errors
    /// Returns an error if the connection does not exist, is for another kind of store, or has invalid settings.
    pub fn read(dir: &Path, name: &str, kind: &str) -> Result<Connection, Error> {
        let connection = Connection::read_any(dir, name)?;
        match connection.get("kind") {
            Some(other) if other != kind => {
                Err(Error::invalid(format!("connection `{name}` is for {other}://, not for {kind}://")))
            }
            _ => match connection::check(kind, &connection.settings) {
                Ok(()) => Ok(connection),
                Err(error) => Err(Error::invalid(format!("cannot use connection `{name}`: {error}"))),
            },
        }
    }

    /// Like [`Connection::read`], but accepts any kind and does not check the settings.
    pub(crate) fn read_any(dir: &Path, name: &str) -> Result<Connection, Error> {
        secrets::check_connection_name(name)?;
        if let Some(inherited) = super::inherited::get(name) {
            return Ok(inherited);
        }

        let text = fs::read_to_string(dir.join(format!("{name}.connection"))).map_err(|_| {
            Error::invalid(format!(
                "connection `{name}` not found; create it with `berth connection set {name}`"
            ))
        })?;
        Ok(Connection { token_path: Some(dir.join(format!("{name}.token"))), ..Connection::parse(&text) })
    }

    pub fn parse(text: &str) -> Connection {
        let (settings, secret) = connection::parse(text);
        let (secret, client_key) = connection::split_secret(&settings, secret);
        let secret = secret.to_owned();
        let client_key = client_key.to_owned();
        Connection { settings, secret, client_key, token_path: None, address_rules: None }
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns whether `text` contains a line of the connection. The servers reject such a text as an output.
    pub(crate) fn appears_in(&self, text: &str) -> bool {
        let settings = self.settings.iter().map(|(name, value)| format!("{name}={value}"));
        let secrets = self.secret.lines().chain(self.client_key.lines()).map(|line| line.trim().to_owned());
        let mut lines = settings.chain(secrets).chain([connection::fields::encode(&self.secret)]);
        lines.any(|line| line.len() >= MASKED_BYTES_MIN && text.contains(&line))
    }

    pub(crate) fn client_key(&self) -> &str {
        &self.client_key
    }

    pub(crate) fn token_path(&self) -> Option<&Path> {
        self.token_path.as_deref()
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.settings.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Parses a database endpoint into host, port and database name.
    pub(crate) fn database(endpoint: &str, default_port: u16) -> Result<(&str, u16, &str), Error> {
        let none =
            || Error::invalid("the connection's endpoint has no database name; use HOST:PORT/DATABASE");
        let (authority, name) =
            endpoint.split_once('/').filter(|(_, name)| !name.is_empty()).ok_or_else(none)?;

        // The colons of an IPv6 address in brackets do not introduce a port.
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !authority.ends_with(']') => {
                (host, port.parse().map_err(|_| Error::invalid(format!("invalid port `{port}`")))?)
            }
            _ => (authority, default_port),
        };
        Ok((host.trim_matches(['[', ']']), port, name))
    }

    /// Returns a required setting.
    pub fn require(&self, name: &str) -> Result<&str, Error> {
        self.get(name).ok_or_else(|| Error::invalid(format!("the connection has no `{name}` setting")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_connection_of_wrong_kind() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("lake.connection"), "kind=az\naccount=acme\n\nkey\n").unwrap();
        assert_eq!(Connection::read(home.path(), "lake", "az").unwrap().secret, "key");
        let error = Connection::read(home.path(), "lake", "es").unwrap_err();
        assert!(error.message.contains("is for az://, not for es://"), "{error}");
    }

    #[test]
    fn separates_the_client_key_from_the_secret() {
        let secret = r#"{"private_key": "-----BEGIN PRIVATE KEY-----"}"#;
        let connection = Connection::parse(&format!("client_cert=QQ==\n\n{secret}\n-----BEGIN X-----\n"));
        assert_eq!((connection.secret.as_str(), connection.client_key()), (secret, "-----BEGIN X-----\n"));
    }

    #[test]
    fn parses_database_endpoints() {
        let parse = |text| Connection::database(text, 1).ok();
        assert_eq!(parse("db.acme/crm"), Some(("db.acme", 1, "crm")));
        assert_eq!(parse("[::1]:2/crm"), Some(("::1", 2, "crm")));
        assert_eq!((parse("db.acme"), parse("db.acme:x/crm")), (None, None));
    }

    #[test]
    fn parses_connection_and_hides_secret_in_debug() {
        let connection = Connection::parse("kind=az\nendpoint=http://h:1/a=b\n\nk==\n");
        assert_eq!((connection.get("endpoint"), connection.secret.as_str()), (Some("http://h:1/a=b"), "k=="));
        assert!(!format!("{connection:?}").contains("k=="));
        assert_eq!(Connection::parse("kind=az\n").secret, "");
    }
}
