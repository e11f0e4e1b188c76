//! Connects to MongoDB, and classifies the driver's errors.

use std::time::Duration;

use berth_connector::{Connection, Error, ErrorKind};
use mongodb::error::{self, WriteFailure};
use mongodb::options::{AuthMechanism, ClientOptions, Credential, Tls, TlsOptions, WriteConcern};
use mongodb::sync::{Client, Database};

use crate::pem;
use crate::server::Result;

/// The options of a connection string that may follow the endpoint. The others contradict a setting or a guarantee.
const OPTIONS: [&str; 5] = ["appName", "authSource", "directConnection", "readPreference", "replicaSet"];
/// Options that are in effect anyway. The connection strings of Atlas include them.
const IMPLIED_OPTIONS: [(&str, &str); 2] = [("retryWrites", "true"), ("w", "majority")];
/// Longer than the election of a new primary usually takes.
const SERVER_SELECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// The server's error codes.
mod codes {
    pub(super) const BAD_VALUE: i32 = 2;
    pub(super) const FAILED_TO_PARSE: i32 = 9;
    pub(super) const UNAUTHORIZED: i32 = 13;
    pub(super) const TYPE_MISMATCH: i32 = 14;
    pub(super) const AUTHENTICATION_FAILED: i32 = 18;
    pub(super) const INVALID_NAMESPACE: i32 = 73;
    pub(super) const DOCUMENT_VALIDATION_FAILURE: i32 = 121;
    pub(super) const INVALID_PIPELINE_OPERATOR: i32 = 168;
    pub(super) const DUPLICATE_KEY: i32 = 11_000;
    /// The codes from this one on are assertions about aggregation stages and expressions.
    pub(super) const FIRST_ASSERTION: i32 = 15_000;
}

#[derive(Clone)]
pub(super) struct Databases {
    /// The database that the endpoint names.
    pub(super) own: Database,
    pub(super) admin: Database,
}

/// Connects to the endpoint, `[mongodb[+srv]://]HOST:PORT[,HOST:PORT...]/DATABASE[?OPTIONS]`.
pub(super) fn connect(connection: &Connection) -> Result<Databases> {
    let setting = |name: &str| connection.settings.get(name).map(String::as_str);
    let mut options = parse_endpoint(setting("endpoint").unwrap_or_default())?;
    options.app_name.get_or_insert_with(|| "berth".to_owned());
    options.server_selection_timeout = Some(SERVER_SELECTION_TIMEOUT);
    options.write_concern = Some(WriteConcern::majority());
    options.credential = credential(connection)?;

    // The driver reads certificates only from files, and does so when the client is created.
    let ca = setting("ca").map(|ca| pem::file(ca, "")).transpose()?;
    let identity =
        setting("client_cert").map(|chain| pem::file(chain, &connection.client_key)).transpose()?;

    let mut tls = TlsOptions::default();
    tls.allow_invalid_certificates = Some(setting("tls") == Some("require"));
    tls.ca_file_path = ca.as_ref().map(|file| file.path().to_owned());
    tls.cert_key_file_path = identity.as_ref().map(|file| file.path().to_owned());
    options.tls = Some(if setting("tls") == Some("disable") { Tls::Disabled } else { Tls::Enabled(tls) });

    let client = Client::with_options(options).map_err(failure)?;
    let own = client.default_database().ok_or_else(|| invalid_endpoint("it has no database name"))?;
    Ok(Databases { own, admin: client.database("admin") })
}

fn parse_endpoint(endpoint: &str) -> Result<ClientOptions> {
    let mut others = query(endpoint).filter(|option| !IMPLIED_OPTIONS.contains(option));
    if let Some((name, _)) = others.find(|(name, _)| !OPTIONS.contains(name)) {
        return Err(invalid_endpoint(&format!("`{name}` is not one of the options {}", OPTIONS.join(", "))));
    }

    let scheme = if endpoint.contains("://") { "" } else { "mongodb://" };
    ClientOptions::parse(format!("{scheme}{endpoint}")).run().map_err(|error| match &*error.kind {
        error::ErrorKind::DnsResolve { .. } => failure(error),
        other => invalid_endpoint(&other.to_string()),
    })
}

/// Returns the name and value of each option after the endpoint's `?`.
fn query(endpoint: &str) -> impl Iterator<Item = (&str, &str)> {
    let pairs = endpoint.split_once('?').into_iter().flat_map(|(_, query)| query.split('&'));
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

fn invalid_endpoint(cause: &str) -> Error {
    Error::invalid(format!(
        "invalid `endpoint`: {cause}; use HOST:PORT/DATABASE or mongodb+srv://HOST/DATABASE"
    ))
}

/// Returns the user's password or, without a user, the identity of the client certificate.
fn credential(Connection { settings, secret, .. }: &Connection) -> Result<Option<Credential>> {
    let mut credential = Credential::default();
    if let Some(account) = settings.get("account") {
        let source =
            settings.get("endpoint").and_then(|text| query(text).find(|(name, _)| *name == "authSource"));
        credential.source = Some(source.map_or("admin", |(_, database)| database).to_owned());
        credential.username = Some(account.clone());
        credential.password = Some(secret.clone());
    } else if !secret.is_empty() {
        return Err(Error::invalid("the connection has a password but no user; set `account`"));
    } else if settings.contains_key("client_cert") {
        credential.mechanism = Some(AuthMechanism::MongoDbX509);
    } else {
        return Ok(None);
    }
    Ok(Some(credential))
}

/// Converts an error of the driver. See <https://www.mongodb.com/docs/manual/reference/error-codes/>.
pub(super) fn failure(error: error::Error) -> Error {
    const DENIED: (ErrorKind, &str) = (
        ErrorKind::AccessDenied,
        "check the connection's user, password and `authSource`, and the user's roles",
    );
    const UNAVAILABLE: (ErrorKind, &str) =
        (ErrorKind::Unavailable, "check the server, and the connection's `endpoint` and `tls`");

    let (code, cause) = match &*error.kind {
        error::ErrorKind::Command(failed) => (Some(failed.code), failed.message.clone()),
        error::ErrorKind::Write(WriteFailure::WriteError(failed)) => {
            (Some(failed.code), failed.message.clone())
        }
        other => (None, other.to_string()),
    };

    let (kind, remedy) = match (code, &*error.kind) {
        (Some(codes::UNAUTHORIZED | codes::AUTHENTICATION_FAILED), _)
        | (_, error::ErrorKind::Authentication { .. }) => DENIED,
        (Some(codes::DOCUMENT_VALIDATION_FAILURE | codes::DUPLICATE_KEY), _) => {
            (ErrorKind::Rejected, "correct the rows; others may have been written")
        }
        (
            Some(
                codes::BAD_VALUE
                | codes::FAILED_TO_PARSE
                | codes::TYPE_MISMATCH
                | codes::INVALID_NAMESPACE
                | codes::INVALID_PIPELINE_OPERATOR
                | codes::FIRST_ASSERTION..,
            ),
            _,
        )
        | (_, error::ErrorKind::InvalidArgument { .. }) => {
            (ErrorKind::Invalid, "correct the location or the `query`")
        }
        _ => UNAVAILABLE,
    };
    Error::new(kind, format!("{cause}; {remedy}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_may_be_a_connection_string() {
        for endpoint in ["a:1,b:2/shop", "mongodb://a:1,b:2/shop?retryWrites=true&w=majority&appName=x"] {
            let options = parse_endpoint(endpoint).unwrap();
            assert_eq!((options.hosts.len(), options.default_database.as_deref()), (2, Some("shop")));
        }
        for endpoint in ["a:1/shop?w=0", "https://a:1/shop", "mongodb+srv://a.example.org:1/shop"] {
            assert_eq!(parse_endpoint(endpoint).unwrap_err().kind, ErrorKind::Invalid, "{endpoint}");
        }
    }
}
