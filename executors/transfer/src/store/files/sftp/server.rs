//! A pool of connections to one SFTP server. Lost connections are reopened.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use russh_sftp::protocol::StatusCode;

use super::error::{SftpError, Status};
use super::session::{Attributes, Session};
use super::ssh::Ssh;
use crate::error::{Error, Kind};
use crate::http::limiter::{AdaptiveLimiter, Backoff};
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::task::shutdown;

/// Number of connections per server. More than one helps because each connection's encryption uses only one
/// CPU, but the number is kept low because servers limit it.
const CONNECTIONS: usize = 2;

#[derive(Debug)]
pub(super) struct Server {
    ssh: Ssh,
    limiter: AdaptiveLimiter,
    connections: Mutex<Connections>,
    next_slot: AtomicUsize,
    /// Name used in messages: `sftp://partner`.
    pub(super) name: String,
}

#[derive(Debug, Default)]
struct Connections {
    open: [Option<Arc<Session>>; CONNECTIONS],
    /// A cached login failure. Login is not retried, because some servers ban clients after repeated
    /// failures.
    login_error: Option<Error>,
}

impl Server {
    pub(super) fn new(name: &str, connection: &Connection, options: &Options) -> Result<Server, Error> {
        Ok(Server {
            ssh: Ssh::new(name, connection)?,
            limiter: AdaptiveLimiter::new(options.concurrency, options.retry_timeout),
            connections: Mutex::default(),
            next_slot: AtomicUsize::new(0),
            name: format!("sftp://{name}"),
        })
    }

    /// Returns the next connection in round-robin order, and opens it if it is missing or lost.
    fn session(&self) -> Result<Arc<Session>, SftpError> {
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(error) = &connections.login_error {
            return Err(SftpError::Fatal(error.clone()));
        }

        let slot = self.next_slot.fetch_add(1, Relaxed) % CONNECTIONS;
        if let Some(session) = &connections.open[slot]
            && !session.is_lost()
        {
            return Ok(session.clone());
        }

        match Session::open(&self.ssh) {
            Ok(session) => Ok(connections.open[slot].insert(Arc::new(session)).clone()),
            Err(SftpError::Fatal(error)) => {
                connections.login_error = Some(error.clone());
                Err(SftpError::Fatal(error))
            }
            Err(error) => Err(error),
        }
    }

    /// Runs `operation` on a connection, retrying on another connection if the first is lost. The inner
    /// `Result` holds any error status that the server returned.
    ///
    /// # Errors
    /// Returns an error if the server was unavailable for too long or rejected the login, or shutdown was
    /// requested.
    pub(super) fn run<T>(
        &self,
        mut operation: impl FnMut(&Session) -> Result<T, SftpError>,
    ) -> Result<Result<T, Status>, Error> {
        let mut backoff = Backoff::default();
        loop {
            let permit = self.limiter.acquire()?;
            let done = self.session().and_then(|session| operation(&session));
            drop(permit);

            let result = match done {
                Ok(done) => Ok(done),
                Err(SftpError::Status(status)) => Err(status),
                Err(SftpError::Fatal(error)) => return Err(error),
                Err(SftpError::Lost(cause)) => {
                    let cause = format!("{}: {cause}", self.name);
                    let delay = self.limiter.record_failure(&mut backoff, None, &cause)?;
                    shutdown::sleep(delay)?;
                    continue;
                }
            };

            // Even an error status shows that the server is available.
            self.limiter.record_success();
            return Ok(result);
        }
    }

    /// Returns the [version](crate::store::Entry::version) of a file. It includes the file's location, because
    /// different files often have the same size and were written in the same second.
    pub(super) fn version(&self, path: &str, found: &Attributes) -> String {
        let location = blake3::hash(format!("{}/{path}", self.ssh.login()).as_bytes());
        format!("{} {}", found.modified, &location.to_hex()[..16])
    }

    /// Converts an error status to an [`Error`].
    pub(super) fn status_error(&self, operation: &str, path: &str, status: &Status) -> Error {
        let kind = match status.code {
            StatusCode::NoSuchFile => Kind::NotFound,
            StatusCode::PermissionDenied => Kind::AccessDenied,
            _ => Kind::Disk,
        };
        Error::new(kind, format!("cannot {operation} {path} at {}: {}", self.name, status.message))
    }
}
