//! The control protocol and its client. Each connection to the Unix socket carries one request and one reply.
//!
//! A replaced proxy that still has connections listens in a subdirectory. The client repeats for it whatever concerns
//! open connections, so this works across any number of takeovers and crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::frame;
use crate::table::{AttemptId, Table, Task};

pub(crate) const SOCKET: &str = "control.sock";
/// Has one directory for each replaced proxy.
pub(crate) const REPLACED: &str = "replaced";
pub(crate) const MESSAGE_BYTES_MAX: u32 = 256 << 20;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    #[serde(rename = "Status")]
    Status,
    Counters,
    #[serde(rename = "Table")]
    Table,
    SetTable(Table),
    #[serde(rename = "SetTasks")]
    SetTasks(Vec<Task>),
    AddTask(Task),
    #[serde(rename = "RemoveTask")]
    RemoveTask(AttemptId),
    Drain(AttemptId),
    #[serde(rename = "Stop")]
    Stop,
    TakeOver,
}

/// Describes a running proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    #[serde(rename = "pid")]
    pub pid: u32,
    pub config: Config,
    #[serde(rename = "redirect_address")]
    pub redirect_address: Option<SocketAddr>,
    pub peer_address: Option<SocketAddr>,
    /// The published ports that cannot be opened, with the reason. The proxy keeps trying.
    #[serde(rename = "unavailable_ports")]
    pub unavailable_ports: BTreeMap<u16, String>,
    /// The published ports that have refused a connection in the last minute, because of a limit.
    #[serde(rename = "saturated_ports")]
    pub saturated_ports: BTreeSet<u16>,
    /// The nodes whose proxies have not answered for several seconds.
    #[serde(rename = "unreachable_peers")]
    pub unreachable_peers: BTreeSet<String>,
}

/// The traffic to one service that entered the cluster or left a task on this node, so that the sum over all nodes
/// counts everything once. Totals start at zero in each process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceCounters {
    #[serde(rename = "tenant")]
    pub tenant: String,
    pub run: Option<u64>,
    #[serde(rename = "name")]
    pub name: String,
    /// The TCP connections and HTTP requests in progress, including those that are waiting.
    #[serde(rename = "active")]
    pub active: u64,
    /// Those that are waiting for an instance. A service that has scaled to zero must start one.
    #[serde(rename = "waiting")]
    pub waiting: u64,
    pub connections_total: u64,
    #[serde(rename = "requests_total")]
    pub requests_total: u64,
    /// Connections and requests that no instance took or answered.
    #[serde(rename = "failures_total")]
    pub failures_total: u64,
    /// Connections that exceeded a limit.
    #[serde(rename = "rejected_total")]
    pub rejected_total: u64,
}

/// The load-balanced connections from all nodes to one task on this node. For HTTP, these are the proxies' pooled
/// connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCounters {
    #[serde(rename = "connections")]
    pub connections: u64,
    pub connections_total: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    #[serde(rename = "services")]
    pub services: Vec<ServiceCounters>,
    /// Omits tasks without ports.
    #[serde(rename = "tasks")]
    pub tasks: BTreeMap<AttemptId, TaskCounters>,
}

/// A blocking client. A change is in effect when its call returns, and every call is idempotent.
///
/// Calls fail with `NotFound` or `ConnectionRefused` if no proxy is running, and time out after 10 s.
#[derive(Debug, Clone)]
pub struct Client {
    dir: PathBuf,
}

impl Client {
    /// Creates a client for the proxy with this [`Config::dir`], without connecting.
    pub fn new(dir: impl Into<PathBuf>) -> Client {
        Client { dir: dir.into() }
    }

    /// Returns true if a call failed in this process, for example with `EMFILE`, which says nothing about the proxy.
    pub fn is_own_failure(error: &io::Error) -> bool {
        let errno = Errno::from_io_error(error);
        matches!(errno, Some(Errno::IO | Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM))
    }

    pub fn status(&self) -> io::Result<Status> {
        self.call(&Request::Status)
    }

    pub fn counters(&self) -> io::Result<Counters> {
        let mut counters: Counters = self.call(&Request::Counters)?;
        // An open connection keeps its service from scaling to zero.
        let replaced = self.call_replaced::<Vec<ServiceCounters>>(&Request::Counters)?;
        for old in replaced.into_iter().flatten().filter(|old| old.active > 0) {
            let mut services = counters.services.iter_mut();
            if let Some(new) =
                services.find(|new| (&new.tenant, new.run, &new.name) == (&old.tenant, old.run, &old.name))
            {
                new.active += old.active;
            }
        }
        Ok(counters)
    }

    pub fn table(&self) -> io::Result<Table> {
        self.call(&Request::Table)
    }

    /// Replaces the routes. The proxy saves them in the background, and loads them when it starts.
    pub fn set_table(&self, table: Table) -> io::Result<()> {
        self.call_all::<()>(&Request::SetTable(table)).map(drop)
    }

    /// Replaces all tasks. They survive a takeover but are not saved, because their addresses may have new owners
    /// by the time that a proxy restarts.
    pub fn set_tasks(&self, tasks: Vec<Task>) -> io::Result<()> {
        self.call(&Request::SetTasks(tasks))
    }

    /// Adds or updates a task, and removes the previous owner of its address. Call this before the task starts.
    pub fn add_task(&self, task: Task) -> io::Result<()> {
        self.call(&Request::AddTask(task))
    }

    /// Removes a task. Call this before its address goes to a task that the proxy is not told about.
    pub fn remove_task(&self, attempt: AttemptId) -> io::Result<()> {
        self.call(&Request::RemoveTask(attempt))
    }

    /// Permanently stops new load-balanced traffic to a task, and returns how many such connections remain. Once that
    /// is zero, stopping the task loses no request.
    pub fn drain(&self, attempt: AttemptId) -> io::Result<u64> {
        Ok(self.call_all::<u64>(&Request::Drain(attempt))?.into_iter().sum())
    }

    /// Makes the proxy close all connections and exit.
    pub fn stop(&self) -> io::Result<()> {
        self.call_all::<()>(&Request::Stop).map(drop)
    }

    /// Calls the current proxy first, because it answers only once its predecessor is among the replaced ones.
    fn call_all<T: DeserializeOwned>(&self, request: &Request) -> io::Result<Vec<T>> {
        let current = self.call(request);
        let mut replies = self.call_replaced(request)?;
        replies.push(current?);
        Ok(replies)
    }

    /// A replaced proxy that does not answer loses its socket, which makes it close its connections and exit.
    fn call_replaced<T: DeserializeOwned>(&self, request: &Request) -> io::Result<Vec<T>> {
        let mut replies = Vec::new();
        for entry in berth_durable::if_exists(fs::read_dir(self.dir.join(REPLACED)))?.into_iter().flatten() {
            let entry = entry?;
            match Client::new(entry.path()).call(request) {
                Ok(reply) => replies.push(reply),
                Err(error) if Client::is_own_failure(&error) => return Err(error),
                Err(error) => {
                    tracing::info!(%error, "a replaced proxy has exited, or will because it does not answer");
                    if let Err(error) = fs::remove_dir_all(entry.path()) {
                        tracing::debug!(%error, "cannot remove the directory of a replaced proxy");
                    }
                }
            }
        }
        Ok(replies)
    }

    fn call<T: DeserializeOwned>(&self, request: &Request) -> io::Result<T> {
        frame::read_blocking(&mut self.send(request)?, MESSAGE_BYTES_MAX)
    }

    pub(crate) fn send(&self, request: &Request) -> io::Result<UnixStream> {
        let mut stream = with_socket_path(&self.dir, UnixStream::connect)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        frame::write_blocking(&mut stream, request)?;
        Ok(stream)
    }
}

/// Calls `open` with a path of the control socket that fits the 108 bytes of unix(7), however long `dir` is.
pub(crate) fn with_socket_path<T>(dir: &Path, open: impl FnOnce(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let dir = File::open(dir)?;
    open(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()).into())
}
