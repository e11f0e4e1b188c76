//! A server and the connections to it. One that is lost is opened again.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use super::error::{No, SftpError};
use super::session::Session;
use super::ssh::Ssh;
use crate::error::{Error, Kind};
use crate::http::limiter::AdaptiveLimiter;
use crate::spec::Connection;
use crate::spec::options::Options;

/// Each connection has its own cipher, which one processor works for. Servers do not like many.
const CONNECTIONS: usize = 2;

#[derive(Debug)]
pub(super) struct Server {
    ssh: Ssh,
    gate: AdaptiveLimiter,
    connections: Mutex<Connections>,
    turn: AtomicUsize,
    /// For messages: `sftp://partner`.
    pub(super) name: String,
}

#[derive(Debug, Default)]
struct Connections {
    open: [Option<Arc<Session>>; CONNECTIONS],
    /// Why the server lets nobody in. It is not asked again, because some servers shut out those who try too often.
    refused: Option<Error>,
}

impl Server {
    pub(super) fn new((name, connection): (&str, &Connection), options: &Options) -> Result<Server, Error> {
        Ok(Server {
            ssh: Ssh::new(name, connection)?,
            gate: AdaptiveLimiter::new(options.at_once, options.patience),
            connections: Mutex::default(),
            turn: AtomicUsize::new(0),
            name: format!("sftp://{name}"),
        })
    }

    fn session(&self) -> Result<Arc<Session>, SftpError> {
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(fault) = &connections.refused {
            return Err(SftpError::Fatal(fault.clone()));
        }
        let place = self.turn.fetch_add(1, Relaxed) % CONNECTIONS;
        if let Some(session) = connections.open[place].as_ref().filter(|session| !session.is_lost()) {
            return Ok(session.clone());
        }
        match Session::open(&self.ssh) {
            Ok(session) => Ok(connections.open[place].insert(Arc::new(session)).clone()),
            Err(SftpError::Fatal(fault)) => {
                connections.refused = Some(fault.clone());
                Err(SftpError::Fatal(fault))
            }
            Err(error) => Err(error),
        }
    }

    /// Does something over a connection, and does it again over another one if that is lost meanwhile. The inner error is what the
    /// server says.
    ///
    /// # Errors
    /// It is away for too long or lets nobody in, or the copy is to stop.
    pub(super) fn ask<T>(
        &self,
        mut what: impl FnMut(&Session) -> Result<T, SftpError>,
    ) -> Result<Result<T, No>, Error> {
        loop {
            let pass = self.gate.enter()?;
            let done = self.session().and_then(|session| what(&session));
            drop(pass);
            let answer = match done {
                Ok(done) => Ok(done),
                Err(SftpError::No(no)) => Err(no),
                Err(SftpError::Fatal(fault)) => return Err(fault),
                Err(SftpError::Lost(why)) => {
                    self.gate.went_badly(None, &format!("{}: {why}", self.name))?;
                    continue;
                }
            };
            self.gate.went_well();
            return Ok(answer);
        }
    }

    /// What it means that the server says no.
    pub(super) fn fault(&self, what: &str, path: &str, no: &No) -> Error {
        let kind = match no.code {
            No::ABSENT => Kind::Absent,
            No::DENIED => Kind::Access,
            _ => Kind::Disk,
        };
        Error::new(kind, format!("cannot {what} {path} at {}: {}", self.name, no.words))
    }
}
