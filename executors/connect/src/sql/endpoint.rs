//! The settings that SQL connections share.

use std::time::Duration;

use berth_connector::{Connection, Error};

use crate::server::Result;

/// The time for connecting and logging in.
pub(super) const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// `HOST[:PORT]/DATABASE`, and the user.
pub(super) struct Endpoint<'a> {
    /// A name or an address, without brackets.
    pub(super) host: &'a str,
    pub(super) port: u16,
    pub(super) database: &'a str,
    pub(super) user: &'a str,
}

impl Endpoint<'_> {
    pub(super) fn of(connection: &Connection, default_port: u16) -> Result<Endpoint<'_>> {
        let setting = |name: &str| connection.settings.get(name).map_or("", String::as_str);
        let text = setting("endpoint");
        let user = setting("account");
        let invalid = || Error::invalid(format!("invalid `endpoint` `{text}`; use HOST:PORT/DATABASE"));
        let (address, database) = text.split_once('/').ok_or_else(invalid)?;

        // The colons of an IPv6 address in brackets do not introduce a port.
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !address.ends_with(']') => (host, port.parse().map_err(|_| invalid())?),
            _ => (address, default_port),
        };
        let host = host.trim_matches(['[', ']']);
        let is_host = host.chars().all(|c| c.is_ascii_alphanumeric() || "-._:".contains(c));
        if host.is_empty() || !is_host || database.is_empty() {
            return Err(invalid());
        }
        Ok(Endpoint { host, port, database, user })
    }
}
