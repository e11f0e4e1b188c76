//! Connections to PostgreSQL.

use std::error::Error as _;
use std::time::Duration;

use berth_transfer_spec::Store;
use berth_transfer_spec::connection::TlsMode;
use postgres::config::SslMode;
use postgres::{Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::convert_error;
use crate::access::tls::{self, Tls};
use crate::error::Error;
use crate::spec::Connection;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The driver's message if the server declines TLS. It has no error type for that.
const TLS_DECLINED: &str = "server does not support TLS";

/// Connects to the database named by the connection's `endpoint` setting.
pub(crate) fn connect(connection: &Connection, display_name: &str) -> Result<Client, Error> {
    let (host, port, database) = Connection::database(connection.require("endpoint")?, 5432)?;
    let tls = Tls::new(Store::Postgres, connection)?;
    let ssl_mode = match tls.mode {
        TlsMode::Verify | TlsMode::Require => SslMode::Require,
        TlsMode::Prefer => SslMode::Prefer,
        TlsMode::Disable => SslMode::Disable,
    };

    let mut config = Config::new();
    config.host(host).port(port).dbname(database);
    config.user(connection.require("account")?).password(&connection.secret);
    config.application_name("berth").ssl_mode(ssl_mode).connect_timeout(CONNECT_TIMEOUT);

    let connector = MakeRustlsConnect::new(tls.rustls_config()?);
    config.connect(connector).map_err(|error| {
        if error.source().is_some_and(|cause| cause.to_string() == TLS_DECLINED) {
            return tls::not_offered(display_name);
        }
        tls::handshake_error(display_name, &error).unwrap_or_else(|| convert_error(display_name, &error))
    })
}
