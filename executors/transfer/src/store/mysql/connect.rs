//! Connections to MySQL and MariaDB. What is sent is encrypted if the server can do that.

use std::io::Write;
use std::net::IpAddr;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use mysql::{Conn, DriverError, OptsBuilder, SslOpts};
use rustls::RootCertStore;
use tempfile::NamedTempFile;

use super::fault;
use crate::error::{Error, Kind};
use crate::spec::Connection;

const CONNECT_MAX: Duration = Duration::from_secs(30);
/// After this a server that says nothing is asked whether it is still there.
const SILENCE_MS: u32 = 30_000;
/// What an endpoint says at its end if any certificate is good enough.
const UNVERIFIED: &str = "?tls=unverified";

/// Where a connection leads.
struct Endpoint<'a> {
    host: &'a str,
    port: u16,
    database: &'a str,
    /// Whether the server's certificate must be known here.
    is_verified: bool,
}

impl<'a> Endpoint<'a> {
    fn parse(text: &'a str) -> Result<Endpoint<'a>, Error> {
        let (text, is_verified) = text.strip_suffix(UNVERIFIED).map_or((text, true), |text| (text, false));
        let (host, port, database) = Connection::database(text, 3306)?;
        // Servers make a certificate of their own, which is good enough where nobody is in between.
        let is_here = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        Ok(Endpoint { host, port, database, is_verified: is_verified && !is_here })
    }
}

/// Opens a connection to the database that a connection's endpoint names. Returns the name of the database, too.
pub(crate) fn connect(connection: &Connection, shown: &str) -> Result<(Conn, String), Error> {
    let endpoint = Endpoint::parse(connection.need("endpoint")?)?;
    let options = OptsBuilder::new()
        .ip_or_hostname(Some(endpoint.host))
        .tcp_port(endpoint.port)
        .db_name(Some(endpoint.database))
        .user(Some(connection.need("account")?))
        .pass(Some(connection.key.as_str()))
        .prefer_socket(false)
        .tcp_connect_timeout(Some(CONNECT_MAX))
        .tcp_keepalive_time_ms(Some(SILENCE_MS));
    let known = known().map_err(|error| Error::of_disk("keep the known certificates for now", &error))?;
    let tls = SslOpts::default()
        .with_root_cert_path(Some(known.path().to_owned()))
        .with_danger_accept_invalid_certs(!endpoint.is_verified);
    let conn = match Conn::new(options.clone().ssl_opts(tls)) {
        Err(mysql::Error::DriverError(DriverError::TlsNotSupported)) => Conn::new(options),
        conn => conn,
    };
    match conn {
        Ok(conn) => Ok((conn, endpoint.database.to_owned())),
        Err(error) if error.to_string().contains("certificate") => {
            let why = format!(
                "{shown} shows a certificate that this machine does not know: add its authority here, or write `{UNVERIFIED}` after the database in the endpoint ({error})"
            );
            Err(Error::new(Kind::Access, why))
        }
        Err(error) => Err(fault(shown, &error)),
    }
}

/// The certificates that this machine knows, as a file, because the library reads no others.
fn known() -> std::io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new()?;
    for one in rustls_native_certs::load_native_certs().certs {
        if RootCertStore::empty().add(one.clone()).is_ok() {
            let text = BASE64.encode(&one);
            writeln!(file, "-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----")?;
        }
    }
    file.flush()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_names_a_database_and_certificates_are_verified_unless_it_says_otherwise() {
        let parse =
            |text| Endpoint::parse(text).ok().map(|one| (one.host, one.port, one.database, one.is_verified));
        assert_eq!(parse("db.acme/crm"), Some(("db.acme", 3306, "crm", true)));
        assert_eq!(parse("db.acme:3307/crm?tls=unverified"), Some(("db.acme", 3307, "crm", false)));
        assert_eq!(parse("127.0.0.1/crm"), Some(("127.0.0.1", 3306, "crm", false)));
        assert_eq!(parse("db.acme"), None);
        assert_eq!(parse("db.acme:x/crm"), None);
    }
}
