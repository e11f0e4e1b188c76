//! Reads the secrets that references name, from Vault and from Azure Key Vault (`docs/design/secrets.md`).
//!
//! Nothing is retried here, because the agent decides how long a task waits. No message quotes a response, which could
//! hold a secret or come from a service that the tenant must not read.

use std::io;
use std::time::Duration;

use berth_egress::{AddressRules, Proxies};
use berth_transfer_spec::Store;
use berth_transfer_spec::connection::{self, Auth};
use berth_transfer_spec::reference::{Answer, Reference, Request};
use http::{HeaderValue, Method};
use nix::errno::Errno;
use nix::sys::prctl;
use nix::unistd::{Gid, Uid, geteuid, setgid, setgroups, setuid};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use ureq::Agent;

use super::tls::{self, Tls};
use super::{check_not_ambient, guard, is_task};
use crate::error::{Error, Kind};
use crate::spec::Connection;
use key_vault::KeyVault;
pub(super) use key_vault::audience;
use vault::Vault;

mod key_vault;
mod vault;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_RESPONSE_SIZE: u64 = 1 << 20;
const NOBODY: u32 = 65_534;
/// Everything except slashes and the unreserved characters of RFC 3986.
const IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A store that has accepted a connection's credentials, or will be shown them with the first request.
trait SecretStore {
    fn read(&self, reference: &Reference<'_>) -> Result<String, Error>;

    /// Checks that the store is reachable and accepts the credentials.
    fn check(&self) -> Result<(), Error>;
}

/// Gives up the privileges that this process has inherited from the agent. Call it before [`read`].
///
/// # Errors
/// Returns the error of the system call.
pub fn drop_privileges() -> io::Result<()> {
    // The files may be readable only by the agent's user.
    tls::load_system_roots();

    if geteuid().is_root() {
        let switched = setgroups(&[])
            .and_then(|()| setgid(Gid::from_raw(NOBODY)))
            .and_then(|()| setuid(Uid::from_raw(NOBODY)));
        match switched {
            // The root of a container may have neither the capability nor a second user.
            Ok(()) | Err(Errno::EPERM | Errno::EINVAL) => {}
            Err(errno) => return Err(errno.into()),
        }
    }

    prctl::set_no_new_privs()?;
    Ok(prctl::set_dumpable(false)?)
}

/// Returns one answer for each reference. Every request obeys `rules`.
pub fn read(request: &Request, rules: AddressRules) -> Vec<Answer> {
    let mut connection = Connection::parse(&request.connection);
    connection.address_rules = Some(rules);
    let mut store = open(&connection, request.node_token.as_deref());

    let mut answers = Vec::new();
    for text in &request.references {
        let value = store.as_ref().map_err(Error::clone).and_then(|store| {
            let reference = Reference::parse(text)?;
            if connection.get("kind") != Some(reference.kind) {
                return Err(Error::invalid(format!("its connection is not of kind {}", reference.kind)));
            }
            store.read(&reference)
        });

        answers.push(match value {
            Ok(value) => Answer::Value(value),
            Err(error) if error.kind == Kind::Unavailable => {
                // Each further request could take as long to fail.
                store = Err(error.clone());
                Answer::Unavailable(error.message)
            }
            Err(error) => Answer::Refused(error.message),
        });
    }
    answers
}

/// Checks that a connection's store is reachable and accepts its credentials.
pub(crate) fn check(connection: &Connection) -> Result<(), Error> {
    open(connection, None)?.check()
}

fn open(connection: &Connection, node_token: Option<&str>) -> Result<Box<dyn SecretStore>, Error> {
    let store = connection::store_of(connection.settings()).filter(|store| store.holds_secrets());
    let store = store.ok_or_else(|| Error::invalid("its connection is not of kind vault or keyvault"))?;
    connection::check(connection.require("kind")?, connection.settings())?;
    let auth = Auth::of(store, connection.settings())?;
    check_not_ambient(auth, is_task() || connection.address_rules.is_some())?;

    let client = Client::new(store, connection)?;
    if store == Store::Vault {
        return Ok(Box::new(Vault::log_in(client, auth, connection)?));
    }
    Ok(Box::new(KeyVault::log_in(client, auth, connection, node_token)?))
}

/// Sends requests to the endpoint of one store.
struct Client {
    agent: Agent,
    endpoint: String,
    /// Sent with every request.
    headers: Vec<(&'static str, HeaderValue)>,
}

/// A response that does not indicate an outage.
struct Reply {
    status: u16,
    /// Null unless the body is JSON.
    json: Value,
}

impl Client {
    fn new(store: Store, connection: &Connection) -> Result<Client, Error> {
        // A redirect could carry the token to another host.
        let config = Agent::config_builder()
            .tls_config(Tls::new(store, connection)?.http_config())
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_global(Some(REQUEST_TIMEOUT));
        Ok(Client {
            agent: berth_egress::agent(config, Proxies::from_env(), guard::of(connection)),
            endpoint: connection.require("endpoint")?.trim_end_matches('/').to_owned(),
            headers: Vec::new(),
        })
    }

    fn add_header(&mut self, name: &'static str, value: &str) -> Result<(), Error> {
        let malformed = |_| Error::invalid("the connection's token has a line break; set it again");
        let mut value = HeaderValue::from_str(value).map_err(malformed)?;
        value.set_sensitive(true);
        self.headers.push((name, value));
        Ok(())
    }

    /// Sends a POST request if there is a `body`, and otherwise a GET request. `path` is not percent-encoded.
    fn send(&self, path: &str, query: &str, body: Option<&Value>) -> Result<Reply, Error> {
        let url = format!("{}/{}{query}", self.endpoint, utf8_percent_encode(path, IN_PATH));
        let method = if body.is_some() { Method::POST } else { Method::GET };
        let mut request = http::Request::builder().method(method).uri(url);
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let body = body.map(Value::to_string).unwrap_or_default();
        let request = request.body(body.as_bytes()).map_err(|_| Error::invalid("`endpoint` is not a URL"))?;

        // A connection's settings are masked in logs, so the messages have only the host.
        let host = request.uri().authority().map(ToString::to_string).unwrap_or_default();
        let unreachable = |error: ureq::Error| match error {
            ureq::Error::BodyExceedsLimit(_) => {
                Error::invalid(format!("the response of {host} is too large"))
            }
            error => tls::http_error(&host, &error)
                .unwrap_or_else(|| Error::new(Kind::Unavailable, format!("cannot reach {host}: {error}"))),
        };
        let (head, mut body) = self.agent.run(request).map_err(unreachable)?.into_parts();
        let body = body.with_config().limit(MAX_RESPONSE_SIZE).read_to_vec().map_err(unreachable)?;

        let unavailable = |cause: &str| Err(Error::new(Kind::Unavailable, format!("{host} {cause}")));
        match head.status.as_u16() {
            503 => unavailable("is sealed or unavailable (HTTP 503)"),
            // Vault returns 412 while a replica is behind.
            status @ (408 | 412 | 429 | 500..) => unavailable(&format!("returned HTTP {status}")),
            300..400 => {
                Err(Error::invalid(format!("{host} redirects the request; set `endpoint` to the target")))
            }
            status => Ok(Reply { status, json: serde_json::from_slice(&body).unwrap_or_default() }),
        }
    }
}

impl Reply {
    /// Returns the body of a successful response. `remedy` is for a denial.
    fn into_json(self, remedy: &str) -> Result<Value, Error> {
        match self.status {
            200..300 => Ok(self.json),
            status @ (401 | 403) => {
                Err(Error::new(Kind::AccessDenied, format!("permission denied (HTTP {status}); {remedy}")))
            }
            404 => Err(Error::new(Kind::NotFound, "the store has no such secret (HTTP 404)")),
            status => Err(Error::invalid(format!(
                "the store returned HTTP {status}; check the connection's settings"
            ))),
        }
    }
}

/// Returns a field of a secret. One that is not a string is returned as JSON.
fn field_of(secret: &Value, field: &str) -> Result<String, Error> {
    match secret.get(field) {
        Some(Value::String(text)) => Ok(text.clone()),
        Some(Value::Null) | None => {
            Err(Error::new(Kind::NotFound, format!("the secret has no field `{field}`")))
        }
        Some(other) => Ok(other.to_string()),
    }
}

fn unexpected_response() -> Error {
    Error::invalid("the response is not that of a store of secrets; check the connection's `endpoint`")
}
