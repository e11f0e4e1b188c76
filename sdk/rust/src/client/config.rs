//! A client's endpoints, credentials and timeouts.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use berth_api::bearer::KnownEpoch;
use berth_api::tls::Dialer;

use crate::error::Error;

/// Configuration for a [`crate::Client`].
#[derive(Clone)]
pub struct Config {
    /// Server addresses, such as `10.0.0.1:7070`. One is enough, but listing all of
    /// them enables failover. On a server's host, `unix:PATH` connects to its socket, where root and the
    /// server's own user need no token. `https://HOST` connects to an ingress that terminates TLS, and verifies
    /// its host name instead of the pinned CA.
    pub endpoints: Vec<String>,
    /// A bearer token. It authenticates the client, and pins the CA that the client trusts.
    pub token: Option<String>,
    /// The fingerprint of the CA to trust if there is no token that pins one, as before single sign-on.
    pub ca_fingerprint: Option<String>,
    /// A PEM file with the CAs to trust for `https://` endpoints, instead of the host's.
    pub ca_file: Option<PathBuf>,
    /// Opens the connections, for example with a client certificate. It replaces the pinned CA.
    pub dialer: Option<Dialer>,
    /// Called once per outage that a [reconnecting](crate::Client::reconnecting) read outlasts, after `deadline`.
    pub on_outage: Option<fn(&Error)>,
    /// The latest cluster epoch that the client has seen. A restore starts a new epoch, and a server left
    /// over from before the restore shuts down when it receives the newer one.
    pub epoch: KnownEpoch,
    /// Total time limit for one request, across all servers and retries.
    pub deadline: Duration,
    /// Time to keep retrying while no server accepts connections. Once any server has responded, `deadline`
    /// applies instead, because a refused connection then probably means a restart.
    pub refused_timeout: Duration,
    /// Time limit for one attempt, after which the next server is tried.
    pub attempt_timeout: Duration,
    /// Time limit for establishing a connection.
    pub connect_timeout: Duration,
    /// Interval between HTTP/2 keep-alive pings. A connection is closed if a ping is not acknowledged within
    /// the same interval.
    pub keep_alive: Duration,
}

impl Config {
    /// Creates a configuration with the default timeouts: 15 s per request, 5 s per attempt and 2 s to
    /// connect.
    pub fn new<I>(endpoints: I) -> Config
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        Config {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            token: None,
            ca_fingerprint: None,
            ca_file: None,
            dialer: None,
            on_outage: None,
            epoch: KnownEpoch::default(),
            deadline: Duration::from_secs(15),
            refused_timeout: Duration::from_secs(15),
            attempt_timeout: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(2),
            keep_alive: Duration::from_secs(2),
        }
    }

    /// Sets the bearer token.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Config {
        self.token = Some(token.into());
        self
    }

    /// Returns true if an endpoint starts with `https://`. The servers' own addresses are then neither followed nor
    /// saved, because a client outside an ingress cannot reach them.
    pub fn uses_ingress(&self) -> bool {
        self.endpoints.iter().any(|endpoint| endpoint.trim().starts_with("https://"))
    }

    /// Sets the request deadline.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Config {
        self.deadline = deadline;
        self
    }
}

/// Formats the configuration without the token, which is a secret.
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("endpoints", &self.endpoints)
            .field("has_token", &self.token.is_some())
            .field("ca_fingerprint", &self.ca_fingerprint)
            .field("ca_file", &self.ca_file)
            .field("has_dialer", &self.dialer.is_some())
            .field("epoch", &self.epoch)
            .field("deadline", &self.deadline)
            .field("refused_timeout", &self.refused_timeout)
            .field("attempt_timeout", &self.attempt_timeout)
            .field("connect_timeout", &self.connect_timeout)
            .field("keep_alive", &self.keep_alive)
            .finish()
    }
}
