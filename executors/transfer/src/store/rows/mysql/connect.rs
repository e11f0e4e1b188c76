//! Connections to MySQL and MariaDB.

use std::time::Duration;

use berth_transfer_spec::Store;
use berth_transfer_spec::connection::TlsMode;
use mysql::{Conn, DriverError, OptsBuilder};

use super::convert_error;
use crate::access::tls::{self, Tls};
use crate::error::Error;
use crate::spec::Connection;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle time before TCP keepalive probes start.
const KEEPALIVE_MS: u32 = 30_000;

/// Connects to the database in the connection's endpoint. Returns the client and the database name.
pub(crate) fn connect(connection: &Connection, display_name: &str) -> Result<(Conn, String), Error> {
    let (host, port, database) = Connection::database(connection.require("endpoint")?, 3306)?;
    let options = OptsBuilder::new()
        .ip_or_hostname(Some(host))
        .tcp_port(port)
        .db_name(Some(database))
        .user(Some(connection.require("account")?))
        .pass(Some(connection.secret.as_str()))
        .prefer_socket(false)
        .tcp_connect_timeout(Some(CONNECT_TIMEOUT))
        .tcp_keepalive_time_ms(Some(KEEPALIVE_MS));
    let tls = Tls::new(Store::Mysql, connection)?;
    let (ssl_options, _files) = tls
        .mysql_options()
        .map_err(|error| Error::from_disk("write certificates to a temporary file", &error))?;
    let ssl_options = (tls.mode != TlsMode::Disable).then_some(ssl_options);
    let conn = match Conn::new(options.clone().ssl_opts(ssl_options)) {
        Err(mysql::Error::DriverError(DriverError::TlsNotSupported)) if tls.mode == TlsMode::Prefer => {
            Conn::new(options)
        }
        conn => conn,
    };
    Ok((conn.map_err(|error| connect_error(display_name, &error))?, database.to_owned()))
}

fn connect_error(display_name: &str, error: &mysql::Error) -> Error {
    let tls_error = match error {
        mysql::Error::DriverError(DriverError::TlsNotSupported) => Some(tls::not_offered(display_name)),
        mysql::Error::IoError(cause) => tls::handshake_error(display_name, cause),
        mysql::Error::CodecError(cause) => tls::handshake_error(display_name, cause),
        mysql::Error::TlsError(cause) => tls::handshake_error(display_name, cause),
        _ => None,
    };
    tls_error.unwrap_or_else(|| convert_error(display_name, error))
}

#[cfg(test)]
mod tests {
    /// No test can get a certificate from a public CA, so this checks that the driver has none to trust.
    #[test]
    fn driver_is_built_without_public_roots() {
        let lock = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../Cargo.lock"));
        let roots: Vec<&str> =
            lock.split("[[package]]").filter(|package| package.contains("name = \"webpki-roots\"")).collect();
        assert!(matches!(roots[..], [local] if !local.contains("source = ")), "{roots:?}");
    }
}
