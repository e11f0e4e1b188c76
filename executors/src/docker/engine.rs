//! Docker Engine API client. It negotiates the API version on each connection and applies a timeout to each
//! call.
//!
//! It has two halves. `Connection` pings the engine on each periodic health check, sets up the containers' parent
//! cgroup and firewall, and publishes the client on a watch channel. `Engine` is the cloneable handle that
//! makes calls with the latest client. If the last check could not connect, its calls fail at once with
//! `Error::Unreachable`.
//!
//! The calls that lead up to a start outlast their timeouts while the engine passes its health checks, so that a slow
//! engine only delays a task (`docs/design/sandbox.md#slow-engines`).

use std::collections::{BTreeSet, HashMap};
use std::future::Future;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use berth_shim::record::FailureSource;
use berth_types::image_reference::Reference;
use bollard::auth::DockerCredentials;
use bollard::errors::Error as ClientError;
use bollard::exec::{CreateExecOptions, StartExecOptions, StartExecResults};
use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, ContainerStatsResponse, ContainerSummary,
    ExecInspectResponse, ImageInspect, NetworkCreateRequest, SystemInfoCgroupDriverEnum as CgroupDriver,
};
use bollard::query_parameters::{
    ContainerArchiveInfoOptions, CreateContainerOptions, CreateImageOptions, DownloadFromContainerOptions,
    ImportImageOptions, InspectContainerOptions, InspectImageOptions, InspectNetworkOptions,
    KillContainerOptions, ListContainersOptions, RemoveContainerOptions, RemoveImageOptions,
    StartContainerOptions, StatsOptions, WaitContainerOptions,
};
use bollard::{API_DEFAULT_VERSION, Docker};
use futures_util::{Stream, StreamExt, TryStreamExt};
use nix::unistd::Uid;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::socket_path;
use crate::cgroups::containers;
use crate::executor::{Health, Isolation};
use crate::networks::{self, Firewall};

pub(super) use responses::{FileStat, PullProgress};

pub(super) mod phase;
mod responses;

/// Timeout for read-only calls.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for mutating calls. A busy engine takes seconds per container.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time after which a call that leads up to a start fails, although the engine passes its health checks.
const SLOW_CALL_MAX: Duration = Duration::from_mins(15);
/// The same for loading an image, which can have many gigabytes.
const SLOW_LOAD_MAX: Duration = Duration::from_mins(120);
/// Timeout for a request that waits for a container to exit. The request is then sent again, in case the
/// engine has dropped it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum time that an image pull may go without making progress.
const PULL_STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The default Docker network for containers.
pub(super) const NETWORK: &str = "berth";
const NETWORK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Enough of a tar archive for the headers of its first entries.
const HEADER_BYTES_MAX: u64 = 16 << 10;
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot reach the Docker engine")]
    Unreachable,
    /// The call timed out. The engine may still complete it.
    #[error("cannot {what}: the Docker engine timed out after {} s", limit.as_secs())]
    Late { what: &'static str, limit: Duration },
    #[error("cannot {what}: rejected by the Docker engine: {message}")]
    Refused { what: &'static str, status: u16, message: String },
    /// The connection failed. The engine may have completed the call.
    #[error("cannot {what}: {source}")]
    Broken { what: &'static str, source: ClientError },
}

impl Error {
    fn new(what: &'static str, source: ClientError) -> Error {
        match source {
            ClientError::DockerResponseServerError { status_code: status, message } => {
                Error::Refused { what, status, message: message.trim().to_owned() }
            }
            source => Error::Broken { what, source },
        }
    }

    /// Returns what to blame if this error prevents a start.
    ///
    /// Two variants are used for their effects: `MissingProgram` lets another node try, and `AgentRestart`
    /// blames neither the task nor the node.
    pub(super) fn suspect(&self) -> FailureSource {
        match self {
            _ if self.is_permanent() => FailureSource::Task,
            // Either the engine or this container is at fault. Retry on another node to find out which.
            Error::Refused { .. } | Error::Broken { .. } => FailureSource::MissingProgram,
            // A timeout means that the host is overloaded.
            Error::Late { .. } => FailureSource::Node,
            // Do not blame the whole node. It accepts no containers until the engine is back, but its
            // other executors are unaffected.
            Error::Unreachable => FailureSource::AgentRestart,
        }
    }

    /// Returns `true` if the call got no response.
    pub(super) fn is_unanswered(&self) -> bool {
        matches!(self, Error::Broken { .. } | Error::Late { .. })
    }

    /// Returns `true` if a retry would fail in the same way.
    pub(super) fn is_permanent(&self) -> bool {
        matches!(self, Error::Refused { status: 400..500, .. })
    }

    /// Returns `true` if the container, image or file does not exist.
    pub(super) fn is_not_found(&self) -> bool {
        matches!(self, Error::Refused { status: 404, .. })
    }
}

/// The reason why a health check could not connect to the engine.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("{0}")]
    InvalidHost(String),
    #[error(
        "no Docker engine: socket {socket} not found; install and start Docker (systemctl start docker), or \
         configure the agent with its socket path"
    )]
    NotFound { socket: PathBuf },
    #[error("socket path {socket} is not valid UTF-8")]
    NotUtf8 { socket: PathBuf },
    #[error("cannot use socket {socket}: {source}")]
    Client { socket: PathBuf, source: ClientError },
    #[error("the Docker engine at {socket} is not responding ({}); {UNRESPONSIVE_REMEDY}", format_chain(.source))]
    Handshake { socket: PathBuf, source: ClientError },
    #[error(
        "the Docker engine at {socket} is not responding (timed out after {} s); {UNRESPONSIVE_REMEDY}",
        limit.as_secs()
    )]
    TimedOut { socket: PathBuf, limit: Duration },
}

const UNRESPONSIVE_REMEDY: &str =
    "check that it is running and that this user can open its socket (root or the docker group)";

/// Cloneable engine handle for the attempts' async tasks.
#[derive(Debug, Clone)]
pub(super) struct Engine {
    client: watch::Receiver<Option<Docker>>,
    parent: watch::Receiver<CgroupParent>,
    has_responded: Arc<AtomicBool>,
}

/// The cgroup that limits the processes of all containers.
#[derive(Debug, Default)]
struct CgroupParent {
    /// The driver for which it was set up.
    driver: Option<CgroupDriver>,
    /// `None` if it cannot be set up.
    name: Option<String>,
}

/// What an engine has said about itself.
#[derive(Debug, Clone)]
struct Handshake {
    /// A client for the negotiated API version.
    client: Docker,
    /// A description of the engine for the health report.
    detail: String,
    driver: Option<CgroupDriver>,
    /// When the socket was created, in seconds and nanoseconds. Most engines create it anew when they start.
    socket_created: Option<(i64, i64)>,
}

/// The connection to the Docker engine. The monitor thread owns it and uses it for periodic health checks.
#[derive(Debug)]
pub(super) struct Connection {
    socket: Result<PathBuf, String>,
    /// `None` unless the last health check has succeeded.
    handshake: Mutex<Option<Handshake>>,
    client: watch::Sender<Option<Docker>>,
    parent: watch::Sender<CgroupParent>,
    has_responded: Arc<AtomicBool>,
    firewall: Arc<Firewall>,
    /// True if the node's policy gives all tasks the same network access as the node.
    host_network: bool,
}

impl Connection {
    /// Removes the container network. The engine refuses while a container is attached to it.
    pub(super) async fn remove_network(&self) {
        let Ok(Handshake { client, .. }) = self.connect().await else { return };
        if let Err(error) = client.remove_network(NETWORK).await {
            tracing::debug!(%error, "cannot remove the task network");
        }
    }

    /// Checks the engine's health.
    pub(super) async fn probe(&self) -> Health {
        let Handshake { client, detail, driver, .. } = match self.connect().await {
            Ok(connected) => connected,
            Err(error) => {
                self.client.send_replace(None);
                return Health::Unavailable { reason: error.to_string() };
            }
        };

        // The parent cgroup must be known before attempts can use the client to create containers.
        if let Err(error) = self.limit_processes(driver).await {
            self.client.send_replace(None);
            return Health::Unavailable {
                reason: format!("cannot limit the processes of containers: {error}"),
            };
        }
        self.client.send_replace(Some(client));
        self.has_responded.store(true, Ordering::Relaxed);

        let rules = self.install_firewall().await;
        if self.firewall.has_lost_engine_rules() {
            let reason = "the Docker engine's firewall rules were removed, so containers cannot reach other \
                          hosts; restart the engine";
            return Health::Unavailable { reason: reason.to_owned() };
        }
        health(detail, rules, self.host_network)
    }

    /// Sets up the containers' parent cgroup, unless that was already done or refused for this driver. Fails if it
    /// is worth another try.
    async fn limit_processes(&self, driver: Option<CgroupDriver>) -> std::io::Result<()> {
        if self.parent.borrow().driver == driver || !Uid::effective().is_root() {
            return Ok(());
        }

        let limiting = spawn_blocking(move || match driver {
            Some(CgroupDriver::CGROUPFS) => containers::limit_cgroup().map_err(std::io::Error::other),
            Some(CgroupDriver::SYSTEMD) => containers::limit_slice().map_err(std::io::Error::other),
            Some(CgroupDriver::EMPTY | CgroupDriver::NONE) | None => {
                Err(std::io::Error::other("the engine uses no cgroups"))
            }
        });
        let name = match timeout(WRITE_TIMEOUT, limiting).await?.expect("the blocking task does not panic") {
            Ok(name) => Some(name),
            Err(error) if berth_shim::fault::is_node_error(&error) => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "cannot limit the processes of all containers; each has only its own limit");
                None
            }
        };
        self.parent.send_replace(CgroupParent { driver, name });
        Ok(())
    }

    /// Installs the container firewall rules if necessary. This requires root; unprivileged agents leave it
    /// to the operator.
    async fn install_firewall(&self) -> FirewallStatus {
        if !Uid::effective().is_root() {
            return FirewallStatus::NotRoot;
        }

        let firewall = Arc::clone(&self.firewall);
        let Ok(installed) = timeout(WRITE_TIMEOUT, spawn_blocking(move || firewall.install())).await else {
            return FirewallStatus::Failed("firewall setup timed out".to_owned());
        };

        let installed = installed.expect("the blocking task does not panic");
        match installed {
            Ok(()) => FirewallStatus::Installed,
            Err(error) => FirewallStatus::Failed(error.to_string()),
        }
    }

    /// Pings the engine. A busy engine answers that at once, but takes seconds for the requests of a handshake. So
    /// those are repeated only if it may have been restarted or replaced.
    async fn connect(&self) -> Result<Handshake, ConnectError> {
        let earlier = self.handshake.lock().unwrap_or_else(PoisonError::into_inner).take();
        let socket = self.socket.clone().map_err(ConnectError::InvalidHost)?;
        let socket_created = match berth_durable::if_exists(socket.metadata()) {
            Ok(Some(metadata)) => Some((metadata.ctime(), metadata.ctime_nsec())),
            Ok(None) => return Err(ConnectError::NotFound { socket }),
            // The ping will tell what is wrong.
            Err(_) => None,
        };

        let path = socket.to_str().ok_or_else(|| ConnectError::NotUtf8 { socket: socket.clone() })?;
        let client = Docker::connect_with_unix(path, WRITE_TIMEOUT.as_secs(), API_DEFAULT_VERSION)
            .map_err(|source| ConnectError::Client { socket: socket.clone(), source })?;
        expect_answer(&socket, PROBE_TIMEOUT, ping(&client)).await?;

        let handshake = match earlier {
            Some(earlier) if earlier.socket_created == socket_created => earlier,
            Some(_) | None => {
                expect_answer(&socket, WRITE_TIMEOUT, shake_hands(client, socket_created)).await?
            }
        };
        *self.handshake.lock().unwrap_or_else(PoisonError::into_inner) = Some(handshake.clone());
        Ok(handshake)
    }
}

/// An engine that rejects the client's API version has answered too.
async fn ping(client: &Docker) -> Result<(), ClientError> {
    match client.ping().await {
        Ok(_) | Err(ClientError::DockerResponseServerError { status_code: 400, .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

async fn shake_hands(client: Docker, socket_created: Option<(i64, i64)>) -> Result<Handshake, ClientError> {
    // Older engines reject the client's default API version.
    let client = client.negotiate_version().await?;
    let version = client.version().await?;
    let info = client.info().await?;

    let api = client.client_version();
    let name = version.version.unwrap_or_default();
    let restart_note = match info.live_restore_enabled {
        Some(true) => "",
        Some(false) | None => ", containers stop if the engine restarts",
    };
    let detail = format!("engine {name}, API {api}{restart_note}");
    Ok(Handshake { client, detail, driver: info.cgroup_driver, socket_created })
}

/// Waits for a request of a health check.
async fn expect_answer<T>(
    socket: &Path,
    limit: Duration,
    request: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ConnectError> {
    match timeout(limit, request).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(source)) => Err(ConnectError::Handshake { socket: socket.to_owned(), source }),
        Err(_) => Err(ConnectError::TimedOut { socket: socket.to_owned(), limit }),
    }
}

/// Status of the firewall rules that isolate containers from Berth, from each other and from cloud metadata
/// services.
#[derive(Debug)]
enum FirewallStatus {
    Installed,
    NotRoot,
    Failed(String),
}

/// Computes the health of a responsive engine.
fn health(detail: String, rules: FirewallStatus, host_network: bool) -> Health {
    let cause = match rules {
        FirewallStatus::Installed => return Health::Ready { detail, missing: BTreeSet::new() },
        FirewallStatus::NotRoot => "not root".to_owned(),
        FirewallStatus::Failed(cause) if host_network => cause,
        FirewallStatus::Failed(cause) => {
            let reason = format!(
                "cannot isolate containers from the node's network: {cause}; set `host_network = true` in \
            the node's policy to run them anyway"
            );
            return Health::Unavailable { reason };
        }
    };
    Health::Ready {
        detail: format!("{detail}, no firewall for containers ({cause})"),
        missing: [Isolation::Network].into(),
    }
}

impl Engine {
    /// Creates an engine handle and its connection. The handle cannot be used until the first successful
    /// health check.
    pub(super) fn new(host: &str, firewall: Arc<Firewall>, host_network: bool) -> (Engine, Connection) {
        let (sender, client) = watch::channel(None);
        let (parent_sender, parent) = watch::channel(CgroupParent::default());
        let has_responded = Arc::default();

        let engine = Engine { client, parent, has_responded: Arc::clone(&has_responded) };
        let connection = Connection {
            socket: socket_path(host),
            handshake: Mutex::default(),
            client: sender,
            parent: parent_sender,
            has_responded,
            firewall,
            host_network,
        };
        (engine, connection)
    }

    /// Returns the parent cgroup for containers, or `None` to use the engine's default.
    pub(super) fn cgroup_parent(&self) -> Option<String> {
        self.parent.borrow().name.clone()
    }

    /// Returns true if a health check of this process has reached the engine.
    pub(super) fn has_ever_responded(&self) -> bool {
        self.has_responded.load(Ordering::Relaxed)
    }

    /// Pings the engine.
    pub(super) async fn is_responsive(&self) -> bool {
        self.call("ping the engine", PROBE_TIMEOUT, async |client| client.ping().await).await.is_ok()
    }

    /// Returns the raw client for streaming calls. The caller must apply a timeout.
    pub(super) fn client(&self) -> Result<Docker, Error> {
        self.client.borrow().clone().ok_or(Error::Unreachable)
    }

    /// Sends a request with a timeout. In errors, `what` follows the word "cannot".
    async fn call<T, F>(
        &self,
        what: &'static str,
        limit: Duration,
        send: impl FnOnce(Docker) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let client = self.client()?;
        let response = timeout(limit, send(client)).await.map_err(|_| Error::Late { what, limit })?;
        response.map_err(|source| Error::new(what, source))
    }

    /// Like [`Engine::call`], but waits for up to `limit` as long as the engine passes its health checks.
    async fn call_patiently<T, F>(
        &self,
        what: &'static str,
        limit: Duration,
        send: impl FnOnce(Docker) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let started = Instant::now();
        // The client's own timeout must not come first.
        let mut response = pin!(send(self.client()?.with_timeout(limit + WRITE_TIMEOUT)));
        loop {
            if let Ok(response) = timeout(READ_TIMEOUT, &mut response).await {
                return response.map_err(|source| Error::new(what, source));
            }

            // One failed check does not yet end a call that could still succeed.
            let waited = started.elapsed();
            if waited >= limit || (waited >= WRITE_TIMEOUT && self.client().is_err()) {
                return Err(Error::Late { what, limit: waited });
            }
        }
    }

    /// Inspects an image, given its canonical name or its ID. Returns `None` if the engine does not have it.
    pub(super) async fn image(&self, name: &str) -> Result<Option<ImageInspect>, Error> {
        let send = async |client: Docker| client.inspect_image(name, None::<InspectImageOptions>).await;
        match self.call_patiently("inspect the image", SLOW_CALL_MAX, send).await {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes an image by name, unless a container uses it.
    pub(super) async fn remove_image(&self, name: &str) -> Result<(), Error> {
        let options = None::<RemoveImageOptions>;
        let send = async |client: Docker| client.remove_image(name, options, None).await.map(drop);
        self.call("remove the image", WRITE_TIMEOUT, send).await
    }

    /// Pulls an image from its registry and reports progress. Returns its digest, if the engine reports that.
    pub(super) async fn pull(
        &self,
        image: &Reference,
        login: Option<DockerCredentials>,
        mut on_progress: impl FnMut(&PullProgress),
    ) -> Result<Option<String>, Error> {
        let options = CreateImageOptions { from_image: Some(image.to_string()), ..Default::default() };
        let client = self.client()?;
        let mut stream = client.create_image(Some(options), None, login);

        let mut progress = PullProgress::default();
        let mut digest = None;
        while let Some(update) = next_item(&mut stream, "download the image").await? {
            if let Some(reported) = update.status.as_ref().and_then(|status| status.strip_prefix("Digest: "))
            {
                digest = Some(reported.to_owned());
            }
            if let (Some(layer), Some(at)) = (update.id, update.progress_detail) {
                progress.update(layer, at.current.unwrap_or(0), at.total.unwrap_or(0));
            }
            on_progress(&progress);
        }
        Ok(digest)
    }

    /// Loads an archive like that of `docker save`.
    pub(super) async fn load(
        &self,
        archive: impl Stream<Item = std::io::Result<Vec<u8>>> + Send + 'static,
    ) -> Result<(), Error> {
        let body = bollard::body_try_stream(archive.map_ok(Into::into));
        let options = ImportImageOptions { quiet: true, ..Default::default() };
        let send = async |client: Docker| {
            let mut updates = pin!(client.import_image(options, body, None));
            while updates.try_next().await?.is_some() {}
            Ok(())
        };
        self.call_patiently("load the image", SLOW_LOAD_MAX, send).await
    }

    /// Creates an image from a tar archive of its files, like `docker import`.
    pub(super) async fn import(&self, name: &str, archive: Vec<u8>) -> Result<(), Error> {
        let options = CreateImageOptions {
            from_src: Some("-".to_owned()),
            repo: Some(name.to_owned()),
            ..Default::default()
        };
        let client = self.client()?;
        let mut stream = client.create_image(Some(options), Some(bollard::body_full(archive.into())), None);
        while next_item(&mut stream, "import an image").await?.is_some() {}
        Ok(())
    }

    /// Creates the container network if it does not exist. The inner error is a rejection by the engine; the
    /// outer error means that the request itself failed.
    pub(super) async fn ensure_network(&self) -> Result<Result<(), Error>, Error> {
        if self.has_network().await? {
            return Ok(Ok(()));
        }

        // Disabling inter-container communication (ICC) keeps tasks from reaching each other.
        let no_icc = ("com.docker.network.bridge.enable_icc".to_owned(), "false".to_owned());
        let bridge_name =
            ("com.docker.network.bridge.name".to_owned(), networks::CONTAINER_BRIDGE.to_owned());
        let request = NetworkCreateRequest {
            name: NETWORK.to_owned(),
            driver: Some("bridge".to_owned()),
            options: Some(HashMap::from([no_icc, bridge_name])),
            ..Default::default()
        };

        let send = async |client: Docker| client.create_network(request).await;
        let conflict = match self.call_patiently("create the task network", SLOW_CALL_MAX, send).await {
            // Before version 25, the engine notices only that the bridge's name is taken, and answers with 403.
            Err(conflict @ Error::Refused { status: 403 | 409, .. }) => conflict,
            Err(rejected @ Error::Refused { .. }) => return Ok(Err(rejected)),
            Err(error) => return Err(error),
            Ok(_) => return Ok(Ok(())),
        };

        // Another attempt or agent is probably creating the network, which is listed only once that has finished.
        let deadline = Instant::now() + READ_TIMEOUT;
        while Instant::now() < deadline {
            if self.has_network().await? {
                return Ok(Ok(()));
            }
            sleep(NETWORK_POLL_INTERVAL).await;
        }
        Ok(Err(conflict))
    }

    async fn has_network(&self) -> Result<bool, Error> {
        let options = None::<InspectNetworkOptions>;
        let inspect = async |client: Docker| client.inspect_network(NETWORK, options).await;
        match self.call_patiently("inspect the task network", SLOW_CALL_MAX, inspect).await {
            Err(error) if error.is_not_found() => Ok(false),
            Err(error) => Err(error),
            Ok(_) => Ok(true),
        }
    }

    pub(super) async fn create(&self, name: &str, body: ContainerCreateBody) -> Result<(), Error> {
        let options = CreateContainerOptions { name: Some(name.to_owned()), ..Default::default() };
        let send = async |client: Docker| client.create_container(Some(options), body).await;
        self.call_patiently("create the container", SLOW_CALL_MAX, send).await.map(|_| ())
    }

    pub(super) async fn start(&self, name: &str) -> Result<(), Error> {
        let options = None::<StartContainerOptions>;
        let send = async |client: Docker| client.start_container(name, options).await;
        self.call_patiently("start the container", SLOW_CALL_MAX, send).await.map(drop)
    }

    pub(super) async fn inspect(&self, name: &str) -> Result<ContainerInspectResponse, Error> {
        let options = None::<InspectContainerOptions>;
        let send = async |client: Docker| client.inspect_container(name, options).await;
        self.call("inspect the container", READ_TIMEOUT, send).await
    }

    /// Returns the container's current resource usage.
    pub(super) async fn stats(&self, name: &str) -> Result<ContainerStatsResponse, Error> {
        let options = StatsOptions { stream: false, one_shot: true };
        let send = async |client: Docker| {
            let first = client.stats(name, Some(options)).next().await;
            first.unwrap_or_else(|| Ok(ContainerStatsResponse::default()))
        };
        self.call("read container stats", READ_TIMEOUT, send).await
    }

    /// Creates an exec instance in a container and returns its ID.
    pub(super) async fn create_exec(
        &self,
        container: &str,
        options: CreateExecOptions<String>,
    ) -> Result<String, Error> {
        let send = async |client: Docker| Ok(client.create_exec(container, options).await?.id);
        self.call("run a command in the container", WRITE_TIMEOUT, send).await
    }

    /// Starts an exec instance.
    pub(super) async fn start_exec(
        &self,
        id: &str,
        options: StartExecOptions,
    ) -> Result<StartExecResults, Error> {
        let send = async |client: Docker| client.start_exec(id, Some(options)).await;
        self.call("run a command in the container", WRITE_TIMEOUT, send).await
    }

    /// Returns the status of an exec instance.
    pub(super) async fn inspect_exec(&self, id: &str) -> Result<ExecInspectResponse, Error> {
        let send = async |client: Docker| client.inspect_exec(id).await;
        self.call("inspect a command in the container", READ_TIMEOUT, send).await
    }

    /// Lists the containers, running or not, that have all of `labels`.
    pub(super) async fn list(&self, labels: &[String]) -> Result<Vec<ContainerSummary>, Error> {
        let filters = HashMap::from([("label".to_owned(), labels.to_vec())]);
        let options = ListContainersOptions { all: true, filters: Some(filters), ..Default::default() };
        let send = async |client: Docker| client.list_containers(Some(options)).await;
        self.call_patiently("list containers", SLOW_CALL_MAX, send).await
    }

    /// Sends a signal to a container.
    pub(super) async fn kill(&self, name: &str, signal: &str) -> Result<(), Error> {
        let options = KillContainerOptions { signal: signal.to_owned() };
        let send = async |client: Docker| client.kill_container(name, Some(options)).await;
        self.call("signal the container", READ_TIMEOUT, send).await
    }

    /// Force-removes a container. Succeeds if it does not exist.
    pub(super) async fn remove(&self, name: &str) -> Result<(), Error> {
        let options = RemoveContainerOptions { v: true, force: true, link: false };
        let send = async |client: Docker| client.remove_container(name, Some(options)).await;
        match self.call_patiently("remove the container", SLOW_CALL_MAX, send).await {
            Err(error) if error.is_not_found() => Ok(()),
            other => other,
        }
    }

    /// Stats a path in a container, which need not be running. Returns `None` if the path does not exist.
    pub(super) async fn stat(&self, name: &str, path: &str) -> Result<Option<FileStat>, Error> {
        let options = ContainerArchiveInfoOptions { path: path.to_owned() };
        let send = async |client: Docker| client.get_container_archive_info(name, Some(options)).await;
        match self.call_patiently("stat a file in the container", SLOW_CALL_MAX, send).await {
            Ok(stat) => {
                // Podman reports a regular file as its own link target.
                let link = if stat.link_target == path { String::new() } else { stat.link_target };
                Ok(Some(FileStat { mode: stat.file_mode, bytes: stat.size.unsigned_abs(), link }))
            }
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the target of a symlink in a container, like readlink(2). [`Engine::stat`] returns only the
    /// end of a chain of symlinks. Returns `None` if the engine follows the symlink here too.
    pub(super) async fn read_link(&self, name: &str, path: &str) -> Result<Option<PathBuf>, Error> {
        Ok(responses::link_target(&self.archive(name, path, HEADER_BYTES_MAX).await?))
    }

    /// Returns true if a directory in a container has any entry.
    pub(super) async fn has_entries(&self, name: &str, path: &str) -> Result<bool, Error> {
        Ok(responses::has_several_entries(&self.archive(name, path, HEADER_BYTES_MAX).await?))
    }

    /// Reads a regular file of this size in a container.
    pub(super) async fn read_text(&self, name: &str, path: &str, bytes: u64) -> Result<String, Error> {
        let archive = self.archive(name, path, HEADER_BYTES_MAX + bytes).await?;
        Ok(responses::first_text(&archive).unwrap_or_default())
    }

    /// Returns the start of a tar archive of a path in a container.
    async fn archive(&self, name: &str, path: &str, bytes_max: u64) -> Result<Vec<u8>, Error> {
        let options = DownloadFromContainerOptions { path: path.to_owned() };
        let send = async |client: Docker| {
            let mut chunks = client.download_from_container(name, Some(options));
            let mut archive = Vec::<u8>::new();
            while (archive.len() as u64) < bytes_max
                && let Some(chunk) = chunks.next().await
            {
                archive.extend_from_slice(&chunk?);
            }
            Ok(archive)
        };
        self.call_patiently("read a file in the container", SLOW_CALL_MAX, send).await
    }

    /// Waits, up to a timeout, until the container is not running. Call [`Engine::inspect`] afterward to get
    /// its state. Docker's `next-exit` wait condition is not used, because it can miss an exit and then hang
    /// forever.
    pub(super) async fn wait(&self, name: &str) {
        let Ok(client) = self.client() else { return };
        let options = WaitContainerOptions { condition: "not-running".to_owned() };
        let mut stream = client.wait_container(name, Some(options));
        // Ignore the response. It contains only the exit code, which is returned as an error if it is
        // nonzero.
        let _ = timeout(WAIT_TIMEOUT, stream.next()).await;
    }
}

/// Returns the next part of a streamed response, unless the engine stalls.
pub(super) async fn next_item<T>(
    stream: &mut (impl Stream<Item = Result<T, ClientError>> + Unpin),
    what: &'static str,
) -> Result<Option<T>, Error> {
    let item = timeout(PULL_STALL_TIMEOUT, stream.next()).await;
    let item = item.map_err(|_| Error::Late { what, limit: PULL_STALL_TIMEOUT })?;
    item.transpose().map_err(|source| Error::new(what, source))
}

/// Formats an error with its source chain, because the client's own message often omits the cause.
fn format_chain(error: &ClientError) -> String {
    let mut text = error.to_string();
    let mut cause = std::error::Error::source(error);
    while let Some(inner) = cause {
        let inner_text = inner.to_string();
        if !text.contains(&inner_text) {
            text = format!("{text}: {inner_text}");
        }
        cause = inner.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_requires_firewall_unless_policy_allows_host_network() {
        let missing = |rules, host_network| match health(String::new(), rules, host_network) {
            Health::Ready { missing, .. } => Some(Vec::from_iter(missing)),
            Health::Unavailable { .. } => None,
        };
        let failed = || FirewallStatus::Failed("no iptables".to_owned());
        assert_eq!(missing(FirewallStatus::Installed, false), Some(Vec::new()));
        assert_eq!(missing(failed(), false), None);
        assert_eq!(missing(failed(), true), Some(vec![Isolation::Network]));
        assert_eq!(missing(FirewallStatus::NotRoot, false), Some(vec![Isolation::Network]));
    }
}
