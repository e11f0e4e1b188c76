//! The proxy's life cycle, and the control loop, which is the only writer of its routes and tasks.

mod files;
mod listeners;
mod retirement;
mod takeover;

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::files::Saved;
pub use self::files::{remove_saved_table, saved_table};
use self::listeners::{ACCEPT_RETRY_DELAY, Listeners};
use self::takeover::{Inheritance, Predecessor};
use crate::builtin::Builtin;
use crate::config::Config;
use crate::control::{self, Counters, Request, Status};
use crate::routes::Routes;
use crate::shared::{Proxy, ReadSerial};
use crate::table::Table;
use crate::{frame, memory};

const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);

/// An error starting a proxy. A proxy that was already running continues.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot use the directory {path}: {source}")]
    Directory { path: PathBuf, source: io::Error },
    #[error("cannot load the node's credentials from {path}: {source}")]
    Credentials { path: PathBuf, source: io::Error },
    #[error("cannot listen on {address}: {source}; free the port or configure another")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("cannot take over from the running proxy: {0}; stop that process")]
    Takeover(#[source] io::Error),
}

/// A running proxy. Dropping it closes all of its connections.
#[derive(Debug)]
pub struct Server {
    proxy: Arc<Proxy>,
    control: UnixListener,
    listeners: Listeners,
    predecessor: Option<Predecessor>,
    _stop: DropGuard,
}

/// What the control loop does after a request or a round of housekeeping.
enum Next {
    Continue,
    Stop,
    /// Holds the connection to the successor.
    Retire(std::os::unix::net::UnixStream),
}

impl Server {
    /// Starts forwarding on the current Tokio runtime. If a proxy is running in the directory, blocks until that has
    /// handed over its sockets.
    pub fn start(
        config: Config,
        read_serial: ReadSerial,
        builtin: Option<Arc<dyn Builtin>>,
    ) -> Result<Server, Error> {
        let path = config.dir.clone();
        let in_dir = |source| Error::Directory { path: path.clone(), source };
        berth_durable::create_private_dir(&path).map_err(in_dir)?;

        // Two proxies that start together must not both conclude that they are the first.
        let lock = File::open(&path).map_err(in_dir)?;
        lock.lock().map_err(in_dir)?;

        let proxy = Arc::new(Proxy::new(config, read_serial, builtin));
        let stop = proxy.stopped.clone().drop_guard();
        if proxy.config.exit_with_stdin {
            cancel_at_end_of_stdin(proxy.stopped.clone());
        }
        files::follow_credentials(&proxy)?;

        let inherited = takeover::request(&path, &proxy.tasks).map_err(Error::Takeover)?;
        let inheritance = match inherited {
            Some(inheritance) => inheritance,
            None => Inheritance::from_disk(&path).map_err(in_dir)?,
        };
        let Inheritance { saved: Saved { table, ports }, control, sockets, mut predecessor } = inheritance;

        let control = UnixListener::from_std(control).map_err(in_dir)?;
        proxy.routes.store(Arc::new(Routes::new(table, &proxy.config, &Routes::default())));
        let listeners = Listeners::open(&proxy, ports, sockets)?;

        // The predecessor keeps accepting until it gets this, so a failure above loses no traffic.
        if let Some(predecessor) = &mut predecessor {
            predecessor.confirm().map_err(Error::Takeover)?;
        }

        proxy.spawn(memory::enforce(
            Arc::clone(&proxy.memory),
            Arc::clone(&proxy.tasks),
            Arc::clone(&proxy.limits),
        ));
        proxy.spawn(files::save_changes(Arc::clone(&proxy), listeners.ports()));
        tracing::info!(
            release = proxy.config.release,
            took_over = predecessor.is_some(),
            "the proxy has started"
        );
        Ok(Server { proxy, control, listeners, predecessor, _stop: stop })
    }

    /// Serves the control socket. Returns when the proxy is told to stop, when its directory is deleted, or when it has
    /// been replaced and its last connection has closed.
    pub async fn run(mut self) {
        if let Some(predecessor) = self.predecessor.take() {
            predecessor.retired().await;
        }

        let mut housekeeping = interval(HOUSEKEEPING_INTERVAL);
        housekeeping.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let successor = loop {
            let next = tokio::select! {
                accepted = self.control.accept() => async { self.answer(accepted?.0).await }.await,
                _ = housekeeping.tick() => self.keep_house(),
                () = self.proxy.stopped.cancelled() => Ok(Next::Stop),
            };
            match next {
                Ok(Next::Continue) => {}
                Ok(Next::Stop) => return,
                Ok(Next::Retire(successor)) => break successor,
                Err(error) => {
                    tracing::warn!(%error, "cannot serve the control socket");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        };

        drop((self.control, self.listeners));
        if let Err(error) = retirement::run(&self.proxy, successor).await {
            tracing::warn!(%error, "cannot follow the routes after a takeover; closing the remaining connections");
        }
    }

    fn keep_house(&mut self) -> io::Result<Next> {
        self.proxy.limits.forget_idle();
        self.listeners.update_published();

        // Without the socket, nothing could update or stop this process.
        let is_reachable = self.proxy.config.dir.join(control::SOCKET).try_exists()?;
        Ok(if is_reachable { Next::Continue } else { Next::Stop })
    }

    async fn answer(&mut self, mut stream: UnixStream) -> io::Result<Next> {
        let request =
            timeout(control::TIMEOUT, frame::read(&mut stream, control::MESSAGE_BYTES_MAX)).await??;
        self.listeners.agent_seen = Instant::now();

        let next = if matches!(request, Request::Stop) { Next::Stop } else { Next::Continue };
        let routes = self.proxy.routes.load_full();
        let tasks = &self.proxy.tasks;
        let reply = match request {
            Request::Status => frame::encode(&self.status()),
            Request::Counters => {
                frame::encode(&Counters { services: routes.counters(), tasks: tasks.counters() })
            }
            Request::Table => frame::encode(&routes.table),
            Request::SetTable(table) => frame::encode(&self.set_table(table)),
            Request::SetTasks(all) => frame::encode(&self.listeners.change_owners(|| tasks.replace(all))?),
            Request::AddTask(task) => frame::encode(&self.listeners.change_owners(|| tasks.add(task))?),
            // A queued connection from an address without an owner is rejected, so removal cannot fail.
            Request::RemoveTask(attempt) => frame::encode(&tasks.remove(attempt)),
            Request::Drain(attempt) => frame::encode(&tasks.drain(attempt)),
            Request::Stop => frame::encode(&()),
            Request::TakeOver => return takeover::hand_over(self, stream).await.map(Next::Retire),
        }?;

        timeout(control::TIMEOUT, stream.write_all(&reply)).await??;
        Ok(next)
    }

    fn set_table(&mut self, table: Table) {
        self.proxy.set_table(table);
        self.listeners.update_published();
    }

    fn status(&self) -> Status {
        let ports = self.listeners.ports();
        let routes = self.proxy.routes.load();
        let contested =
            routes.contested_ports.iter().map(|port| (*port, "several tenants publish it".to_owned()));

        Status {
            pid: std::process::id(),
            config: self.proxy.config.clone(),
            redirect_address: ports.redirect,
            peer_address: ports.peer,
            unavailable_ports: self.listeners.unavailable.clone().into_iter().chain(contested).collect(),
            saturated_ports: self.proxy.limits.saturated_ports(),
            unreachable_peers: routes.unreachable_peers(),
        }
    }
}

/// Uses its own thread, because the runtime's shutdown would wait for the read.
fn cancel_at_end_of_stdin(stopped: CancellationToken) {
    std::thread::spawn(move || {
        // An error ends the input too.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        stopped.cancel();
    });
}
