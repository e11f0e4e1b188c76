//! A server and the connections to it. One that is lost is opened again.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use super::error::{Error, No};
use super::session::Session;
use super::ssh::Ssh;
use crate::fault::{Fault, Kind};
use crate::gate::Gate;
use crate::options::Options;
use crate::order::Connection;

/// Each connection has its own cipher, which one processor works for. Servers do not like many.
const CONNECTIONS: usize = 2;

#[derive(Debug)]
pub(super) struct Server {
    ssh: Ssh,
    gate: Gate,
    connections: Mutex<Connections>,
    turn: AtomicUsize,
    /// For messages: `sftp://partner`.
    pub(super) name: String,
}

#[derive(Debug, Default)]
struct Connections {
    open: [Option<Arc<Session>>; CONNECTIONS],
    /// Why the server lets nobody in. It is not asked again, because some servers shut out those who try too often.
    refused: Option<Fault>,
}

impl Server {
    pub(super) fn new((name, connection): (&str, &Connection), options: &Options) -> Result<Server, Fault> {
        Ok(Server {
            ssh: Ssh::new(name, connection)?,
            gate: Gate::new(options.at_once, options.patience),
            connections: Mutex::default(),
            turn: AtomicUsize::new(0),
            name: format!("sftp://{name}"),
        })
    }

    fn session(&self) -> Result<Arc<Session>, Error> {
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(fault) = &connections.refused {
            return Err(Error::Fatal(fault.clone()));
        }
        let place = self.turn.fetch_add(1, Relaxed) % CONNECTIONS;
        if let Some(session) = connections.open[place].as_ref().filter(|session| !session.is_lost()) {
            return Ok(session.clone());
        }
        match Session::open(&self.ssh) {
            Ok(session) => Ok(connections.open[place].insert(Arc::new(session)).clone()),
            Err(Error::Fatal(fault)) => {
                connections.refused = Some(fault.clone());
                Err(Error::Fatal(fault))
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
        mut what: impl FnMut(&Session) -> Result<T, Error>,
    ) -> Result<Result<T, No>, Fault> {
        loop {
            let pass = self.gate.enter()?;
            let done = self.session().and_then(|session| what(&session));
            drop(pass);
            let answer = match done {
                Ok(done) => Ok(done),
                Err(Error::No(no)) => Err(no),
                Err(Error::Fatal(fault)) => return Err(fault),
                Err(Error::Lost(why)) => {
                    self.gate.went_badly(None, &format!("{}: {why}", self.name))?;
                    continue;
                }
            };
            self.gate.went_well();
            return Ok(answer);
        }
    }

    /// What it means that the server says no.
    pub(super) fn fault(&self, what: &str, path: &str, no: &No) -> Fault {
        let kind = match no.code {
            No::ABSENT => Kind::Absent,
            No::DENIED => Kind::Access,
            _ => Kind::Disk,
        };
        Fault::new(kind, format!("cannot {what} {path} at {}: {}", self.name, no.words))
    }
}
