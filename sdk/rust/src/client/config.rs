//! A client's endpoints, credentials and timeouts.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::bearer::KnownEpoch;
use berth_tls::Keys;

/// The configuration of a [`crate::Client`].
#[derive(Clone)]
pub struct Config {
    /// The addresses of servers, such as `http://10.0.0.1:7070` or `10.0.0.1:7070`. One address is enough.
    /// With all of them, the client also works when one server is down. On the machine of a server, `unix:` and the path of its
    /// socket is an address too; there, root and the server's own user need no token.
    pub endpoints: Vec<String>,
    /// Shows the servers who the client is, and the client whom to trust.
    pub token: Option<String>,
    /// For agents and servers, which show a certificate instead.
    pub keys: Option<Arc<Keys>>,
    /// What the client has heard of a restore of its cluster. A server from before it stops instead of answering.
    pub epoch: KnownEpoch,
    /// The longest time for one request, over all servers and retries.
    pub deadline: Duration,
    /// How long to go on asking while nothing listens at any of the servers. Once one of them has answered, the deadline holds
    /// instead, because it is probably being restarted.
    pub refusals: Duration,
    /// The longest wait for the answer of one server. After it the next server is asked.
    pub attempt_timeout: Duration,
    /// The longest time to connect to a server.
    pub connect_timeout: Duration,
    /// How often an open connection is tested. A connection that does not answer the test within the same
    /// time is closed.
    pub keep_alive: Duration,
}

impl Config {
    /// These servers, with the default times: 15 s for a request, 5 s for each server, 2 s to connect.
    pub fn new<I>(endpoints: I) -> Config
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        Config {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            token: None,
            keys: None,
            epoch: KnownEpoch::default(),
            deadline: Duration::from_secs(15),
            refusals: Duration::from_secs(15),
            attempt_timeout: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(2),
            keep_alive: Duration::from_secs(2),
        }
    }

    /// The same configuration with a token.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Config {
        self.token = Some(token.into());
        self
    }

    /// The same configuration with another deadline.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Config {
        self.deadline = deadline;
        self
    }
}

/// Without the token, which is a secret.
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("endpoints", &self.endpoints)
            .field("has_token", &self.token.is_some())
            .field("keys", &self.keys)
            .field("epoch", &self.epoch)
            .field("deadline", &self.deadline)
            .field("refusals", &self.refusals)
            .field("attempt_timeout", &self.attempt_timeout)
            .field("connect_timeout", &self.connect_timeout)
            .field("keep_alive", &self.keep_alive)
            .finish()
    }
}
