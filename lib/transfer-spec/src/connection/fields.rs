//! The parts of a connection that a task can receive, as in `${connections.crm.host}`.
//!
//! A connection is a tenant's stored endpoint and credentials for a database or another store. Its text
//! consists of `name=value` settings followed by the secret. `value` derives from it what a task's own client
//! library needs. For example, the endpoint `db:5432/crm` gives the fields `host`, `port` and `database`, and
//! `url` combines them with the user, the password and the TLS mode.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::{Auth, Settings, TlsMode, get, parse, split_secret, store};
use crate::{Error, Store};

/// The fields that a task's `connections` turns into environment variables. With the prefix `PG`, their names in
/// upper case are those of libpq.
pub const IN_ENVIRONMENT: [&str; 7] = ["host", "port", "database", "user", "password", "sslmode", "url"];
/// The other fields. All but `endpoint` are PEM text, for files.
pub const OTHERS: [&str; 4] = ["endpoint", "ca", "client_cert", "client_key"];

/// Everything except the unreserved characters of RFC 3986.
const IN_URL: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

pub fn exists(field: &str) -> bool {
    IN_ENVIRONMENT.contains(&field) || OTHERS.contains(&field)
}

/// Returns a field of the connection with this text. It is empty if the connection does not set it.
///
/// # Errors
/// Returns an error if the connection is malformed, or if its password is requested and it uses the identity of the
/// machine.
pub fn value(text: &str, field: &str) -> Result<String, Error> {
    let (settings, secret) = parse(text);
    let (password, client_key) = split_secret(&settings, secret);
    let store = store(get(&settings, "kind").unwrap_or("az"))?;
    let setting = |name| get(&settings, name).unwrap_or_default();
    let endpoint = Endpoint::parse(setting("endpoint"));

    Ok(match field {
        "host" => endpoint.host.to_owned(),
        "port" => endpoint.port.unwrap_or(default_port(store)).to_owned(),
        "database" => endpoint.database.to_owned(),
        "user" => setting("account").to_owned(),
        "password" => {
            reject_machine_identity(store, &settings)?;
            password.to_owned()
        }
        "sslmode" => ssl_mode(TlsMode::of(store, &settings)?).to_owned(),
        "url" => url(store, &settings, password)?,
        "endpoint" => setting(field).to_owned(),
        "ca" | "client_cert" => decode_pem(setting(field))
            .ok_or_else(|| Error::new(field, format!("`{field}` is not a PEM file; set it again")))?,
        "client_key" => client_key.to_owned(),
        _ => return Err(Error::new(field, format!("a connection has no field `{field}`"))),
    })
}

/// Fails if the connection authenticates as the machine, and so has no password that a task could receive.
fn reject_machine_identity(store: Store, settings: &Settings) -> Result<(), Error> {
    let auth = Auth::of(store, settings)?;
    if !auth.is_ambient() {
        return Ok(());
    }

    // Every line of a connection is masked as a secret, so the message avoids the literal text `auth=NAME`.
    let message = format!(
        "a connection with `{}` authentication works only in `berth cp`; tasks need a node identity",
        auth.name()
    );
    Err(Error::new("password", message))
}

/// Decodes a file that a setting holds in Base64. Returns `None` unless the file is text.
fn decode_pem(encoded: &str) -> Option<String> {
    let bytes = BASE64.decode(encoded).ok()?;
    let pem = String::from_utf8(bytes).ok()?;
    if pem.contains('\0') { None } else { Some(pem) }
}

/// The parts of `[SCHEME://]HOST[:PORT][/DATABASE][?OPTIONS]`.
struct Endpoint<'a> {
    scheme: Option<&'a str>,
    /// `HOST:PORT`, or several of them separated by commas.
    authority: &'a str,
    /// The first host.
    host: &'a str,
    port: Option<&'a str>,
    database: &'a str,
    options: &'a str,
}

impl<'a> Endpoint<'a> {
    fn parse(text: &'a str) -> Endpoint<'a> {
        let (scheme, rest) = match text.split_once("://") {
            Some((scheme, rest)) => (Some(scheme), rest),
            None => (None, text),
        };
        let (rest, options) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
        let first = authority.split(',').next().unwrap_or_default();

        // The colons of an IPv6 address in brackets do not introduce a port.
        let (host, port) = match first.rsplit_once(':') {
            Some((host, port)) if !first.ends_with(']') => (host, Some(port)),
            _ => (first, None),
        };
        Endpoint { scheme, authority, host: host.trim_matches(['[', ']']), port, database, options }
    }
}

fn default_port(store: Store) -> &'static str {
    let ports = [
        (Store::Postgres, "5432"),
        (Store::Mysql, "3306"),
        (Store::SqlServer, "1433"),
        (Store::Oracle, "1521"),
        (Store::Mongodb, "27017"),
        (Store::Cassandra, "9042"),
        (Store::Sftp, "22"),
    ];
    ports.iter().find(|(known, _)| *known == store).map_or("", |(_, port)| port)
}

/// Returns libpq's name of the mode.
fn ssl_mode(mode: TlsMode) -> &'static str {
    if mode == TlsMode::Verify { "verify-full" } else { mode.name() }
}

/// Returns the URL that the database's clients accept, with the credentials. For other stores, returns the endpoint.
fn url(store: Store, settings: &Settings, password: &str) -> Result<String, Error> {
    let text = get(settings, "endpoint").unwrap_or_default();
    let Endpoint { scheme, authority, database, options, .. } = Endpoint::parse(text);

    let (scheme, tls) = match (store, TlsMode::of(store, settings)?) {
        (Store::Postgres, mode) => ("postgresql", format!("sslmode={}", ssl_mode(mode))),
        // MySQL's clients do not agree on an option for TLS.
        (Store::Mysql, _) => ("mysql", String::new()),
        (Store::Mongodb, mode) => {
            let tls = match mode {
                TlsMode::Verify => "tls=true",
                TlsMode::Require | TlsMode::Prefer => "tls=true&tlsInsecure=true",
                TlsMode::Disable => "tls=false",
            };
            (scheme.unwrap_or("mongodb"), tls.to_owned())
        }
        _ => return Ok(text.to_owned()),
    };

    let credentials = match get(settings, "account").map(encode) {
        None => String::new(),
        Some(user) if password.is_empty() => format!("{user}@"),
        Some(user) => format!("{user}:{}@", encode(password)),
    };

    // By default, a MongoDB driver authenticates against the database in the URL, whereas Berth's own
    // transfers use `admin`. Name that explicitly, so that the same credentials work for both.
    let lacks_source = store == Store::Mongodb && !credentials.is_empty() && !options.contains("authSource=");
    let source = if lacks_source { "authSource=admin" } else { "" };

    let options: Vec<&str> =
        [options, source, &tls].into_iter().filter(|option| !option.is_empty()).collect();
    let separator = if options.is_empty() { "" } else { "?" };
    Ok(format!("{scheme}://{credentials}{authority}/{}{separator}{}", encode(database), options.join("&")))
}

/// Percent-encodes a part of a connection's `url`.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, IN_URL).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_a_database_connection() {
        let text = "kind=pg\nendpoint=[fd00::1]/crm\naccount=ann@eu\nca=UEVN\n\np@ss/word\n";
        let url = "postgresql://ann%40eu:p%40ss%2Fword@[fd00::1]/crm?sslmode=verify-full";
        assert_eq!(
            IN_ENVIRONMENT.map(|field| value(text, field).unwrap()),
            ["fd00::1", "5432", "crm", "ann@eu", "p@ss/word", "verify-full", url]
        );
        assert_eq!(OTHERS.map(|field| value(text, field).unwrap()), ["[fd00::1]/crm", "PEM", "", ""]);
    }

    #[test]
    fn url_keeps_all_hosts_and_options() {
        let text = "kind=mongodb\nendpoint=a:1,b:2/shop?replicaSet=rs\nauth=anonymous\n\n";
        assert_eq!(value(text, "url").unwrap(), "mongodb://a:1,b:2/shop?replicaSet=rs&tls=true");
        assert_eq!(value(text, "port").unwrap(), "1");
        let text = "kind=mongodb\nendpoint=mongodb+srv://h/shop\naccount=ann\n\nx";
        assert_eq!(value(text, "url").unwrap(), "mongodb+srv://ann:x@h/shop?authSource=admin&tls=true");
        assert_eq!(value("kind=es\nendpoint=https://h:9200\n\nkey", "url").unwrap(), "https://h:9200");
    }

    #[test]
    fn node_identity_has_no_password() {
        assert_eq!(value("kind=az\naccount=acme\nauth=node\nidentity=lake\n\n", "password").unwrap(), "");
        let error = value("kind=az\naccount=acme\nauth=managed-identity\n\n", "password").unwrap_err();
        assert!(error.message.contains("need a node identity"), "{error}");
    }
}
