//! Calls the engine, with one version for each connection and a deadline for each call.

use std::collections::{BTreeSet, HashMap};
use std::future::Future;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bollard::auth::DockerCredentials;
use bollard::errors::Error as ClientError;
use bollard::exec::{CreateExecOptions, StartExecOptions, StartExecResults};
use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, ContainerStatsResponse, ContainerSummary,
    ExecInspectResponse, ImageInspect, NetworkCreateRequest,
};
use bollard::query_parameters::{
    ContainerArchiveInfoOptions, CreateContainerOptions, CreateImageOptions, InspectContainerOptions,
    InspectNetworkOptions, KillContainerOptions, ListContainersOptions, RemoveContainerOptions,
    RemoveImageOptions, StartContainerOptions, StatsOptions, WaitContainerOptions,
};
use bollard::{API_DEFAULT_VERSION, Docker};
use futures_util::StreamExt;
use nix::unistd::Uid;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::socket_of;
use crate::executor::{Health, Isolation};
use crate::networks;

pub(super) mod phase;

/// The deadline of calls that only read.
const ASKING: Duration = Duration::from_secs(10);
/// The deadline of calls that change something. A busy engine takes seconds for a container.
const DOING: Duration = Duration::from_secs(60);
/// How long one wait for the end of a container lasts before a new one begins, in case the engine has
/// forgotten it.
const WAITING: Duration = Duration::from_secs(300);
/// How long a pull may stand still.
const PULLING: Duration = Duration::from_secs(120);
/// The network of the engine in which containers are, unless their tasks want another one.
pub(super) const NETWORK: &str = "berth";
/// The deadline of a probe.
const PROBING: Duration = Duration::from_secs(4);

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("the Docker engine cannot be reached")]
    Unreachable,
    /// The engine did not answer in time. It may still do what it was asked.
    #[error("the Docker engine took longer than {} s to {what}", limit.as_secs())]
    Late { what: &'static str, limit: Duration },
    #[error("the Docker engine refused to {what}: {message}")]
    Refused { what: &'static str, status: u16, message: String },
    /// The call broke off. The engine may have done what it was asked.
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

    /// Another try would end in the same way.
    pub(super) fn is_final(&self) -> bool {
        matches!(self, Error::Refused { status: 400..500, .. })
    }

    /// The engine knows no such container, image or file.
    pub(super) fn is_absent(&self) -> bool {
        matches!(self, Error::Refused { status: 404, .. })
    }
}

/// How far the pull of an image is, over all its layers that have begun.
#[derive(Debug, Default)]
pub(super) struct PullProgress {
    pub(super) bytes: i64,
    pub(super) total: i64,
    layers: HashMap<String, (i64, i64)>,
}

impl PullProgress {
    fn note(&mut self, layer: String, bytes: i64, total: i64) {
        let before = self.layers.insert(layer, (bytes, total)).unwrap_or_default();
        self.bytes += bytes - before.0;
        self.total += total - before.1;
    }
}

/// A file in a container.
#[derive(Debug)]
pub(super) struct FileStat {
    /// Permission bits and type as Go's `FileMode` has them.
    pub(super) mode: u32,
    /// The target of a symbolic link, within the container; empty for other files.
    pub(super) link: String,
}

impl FileStat {
    pub(super) fn is_dir(&self) -> bool {
        self.mode & (1 << 31) != 0
    }
}

/// The engine, for the async tasks of the attempts.
#[derive(Debug, Clone)]
pub(super) struct Engine {
    client: watch::Receiver<Option<Docker>>,
}

/// The keeper's side of the connection, which looks for the engine again and again.
#[derive(Debug)]
pub(super) struct Connection {
    socket: Result<PathBuf, String>,
    client: watch::Sender<Option<Docker>>,
    /// The rules of the firewall were set since the engine began to answer.
    guarded: AtomicBool,
    /// The policy lets tasks reach all that the node reaches.
    host_network: bool,
}

impl Connection {
    /// Connects again and negotiates the version, because the engine may have started, stopped or been
    /// replaced.
    pub(super) async fn probe(&self) -> Health {
        match self.connect().await {
            Ok((client, detail)) => {
                self.client.send_replace(Some(client));
                health(detail, self.guard().await, self.host_network)
            }
            Err(reason) => {
                self.client.send_replace(None);
                self.guarded.store(false, Ordering::Relaxed);
                Health::Unavailable { reason }
            }
        }
    }

    /// Sets the rules for containers, unless that is done. Only root can; other agents leave it to the operator.
    async fn guard(&self) -> Rules {
        if !Uid::effective().is_root() {
            return Rules::NotRoot;
        }
        if !self.guarded.load(Ordering::Relaxed) {
            let Ok(set) = timeout(DOING, spawn_blocking(networks::guard_containers)).await else {
                return Rules::Failed("the firewall does not answer".to_owned());
            };
            if let Err(why) = set.expect("it does not panic") {
                return Rules::Failed(why);
            }
            self.guarded.store(true, Ordering::Relaxed);
        }
        Rules::Set
    }

    async fn connect(&self) -> Result<(Docker, String), String> {
        let socket = self.socket.clone()?;
        let shown = socket.display();
        if !socket.exists() {
            return Err(format!(
                "no Docker engine: there is no socket {shown}; install and start one \
                 (systemctl start docker), or tell the agent where its socket is"
            ));
        }
        let path = socket.to_str().ok_or_else(|| format!("the socket's name {shown} is no text"))?;
        // The negotiation must begin with some version; older engines refuse newer clients.
        let client = Docker::connect_with_unix(path, DOING.as_secs(), API_DEFAULT_VERSION)
            .map_err(|error| format!("cannot use the socket {shown}: {error}"))?;
        let no_answer = |why: String| {
            format!(
                "the Docker engine at {shown} does not answer ({why}); is it running, and may this user \
                 open its socket (root or the group docker)?"
            )
        };
        let talk = async {
            let client = client.negotiate_version().await?;
            let (version, info) = (client.version().await?, client.info().await?);
            let api = client.client_version();
            let name = version.version.unwrap_or_default();
            let fragile = match info.live_restore_enabled {
                Some(true) => "",
                Some(false) | None => ", a restart of the engine ends its containers",
            };
            let detail = format!("engine {name}, API {api}{fragile}");
            Ok::<_, ClientError>((client, detail))
        };
        match timeout(PROBING, talk).await {
            Ok(Ok(ready)) => Ok(ready),
            Ok(Err(error)) => Err(no_answer(in_full(&error))),
            Err(_) => Err(no_answer(format!("within {} s", PROBING.as_secs()))),
        }
    }
}

/// Whether the firewall keeps containers from Berth, from each other and from the secrets of a cloud.
#[derive(Debug)]
enum Rules {
    Set,
    NotRoot,
    Failed(String),
}

/// The health of an engine that answers.
fn health(detail: String, rules: Rules, host_network: bool) -> Health {
    let why = match rules {
        Rules::Set => return Health::Ready { detail, missing: BTreeSet::new() },
        Rules::NotRoot => "not root".to_owned(),
        Rules::Failed(why) if host_network => why,
        Rules::Failed(why) => {
            let reason = format!(
                "containers would reach all that the node reaches: {why}. With `host_network = true` in the policy they may"
            );
            return Health::Unavailable { reason };
        }
    };
    Health::Ready {
        detail: format!("{detail}, no firewall for containers ({why})"),
        missing: [Isolation::Network].into(),
    }
}

impl Engine {
    /// Makes an engine that has no connection before the first probe.
    pub(super) fn new(host: &str, host_network: bool) -> (Engine, Connection) {
        let (sender, client) = watch::channel(None);
        (
            Engine { client },
            Connection {
                socket: socket_of(host),
                client: sender,
                guarded: AtomicBool::new(false),
                host_network,
            },
        )
    }

    /// True if the engine answers now.
    pub(super) async fn answers(&self) -> bool {
        self.call("answer", PROBING, async |client| client.ping().await).await.is_ok()
    }

    /// Returns the client, for streams. The caller limits how long they last.
    pub(super) fn client(&self) -> Result<Docker, Error> {
        self.client.borrow().clone().ok_or(Error::Unreachable)
    }

    async fn call<T, F>(
        &self,
        what: &'static str,
        limit: Duration,
        make: impl FnOnce(Docker) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let client = self.client()?;
        let answer = timeout(limit, make(client)).await.map_err(|_| Error::Late { what, limit })?;
        answer.map_err(|source| Error::new(what, source))
    }

    /// Returns an image; `None` if the engine does not have it.
    pub(super) async fn image(&self, name: &str) -> Result<Option<ImageInspect>, Error> {
        match self.call("look at the image", ASKING, async |client| client.inspect_image(name).await).await {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.is_absent() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes an image by its name, unless a container uses it.
    pub(super) async fn remove_image(&self, name: &str) -> Result<(), Error> {
        let options = None::<RemoveImageOptions>;
        let make = async |client: Docker| client.remove_image(name, options, None).await.map(drop);
        self.call("remove the image", DOING, make).await
    }

    /// Pulls an image from its registry, and tells how far it is.
    pub(super) async fn pull(
        &self,
        name: &str,
        login: Option<DockerCredentials>,
        mut tell: impl FnMut(&PullProgress),
    ) -> Result<(), Error> {
        let what = "pull the image";
        // Without a tag, the engine would pull all of them.
        let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains([':', '@']));
        let name = if has_tag { name.to_owned() } else { format!("{name}:latest") };
        let options = CreateImageOptions { from_image: Some(name), ..Default::default() };
        let client = self.client()?;
        let mut stream = client.create_image(Some(options), None, login);
        let mut progress = PullProgress::default();
        loop {
            match timeout(PULLING, stream.next()).await {
                Ok(None) => return Ok(()),
                Ok(Some(Ok(news))) => {
                    if let (Some(layer), Some(at)) = (news.id, news.progress_detail) {
                        progress.note(layer, at.current.unwrap_or(0), at.total.unwrap_or(0));
                    }
                    tell(&progress);
                }
                Ok(Some(Err(source))) => return Err(Error::new(what, source)),
                Err(_) => return Err(Error::Late { what, limit: PULLING }),
            }
        }
    }

    /// Makes the network of containers, unless the engine has it. Returns what the engine said against it. An error says only that the
    /// engine could not be asked.
    pub(super) async fn ensure_network(&self) -> Result<Result<(), Error>, Error> {
        let options = None::<InspectNetworkOptions>;
        let look = async |client: Docker| client.inspect_network(NETWORK, options).await;
        match self.call("look at the network of tasks", ASKING, look).await {
            Err(error) if error.is_absent() => {}
            other => return other.map(|_| Ok(())),
        }
        let apart = ("com.docker.network.bridge.enable_icc".to_owned(), "false".to_owned());
        let named = ("com.docker.network.bridge.name".to_owned(), networks::OF_CONTAINERS.to_owned());
        let request = NetworkCreateRequest {
            name: NETWORK.to_owned(),
            driver: Some("bridge".to_owned()),
            options: Some(HashMap::from([apart, named])),
            ..Default::default()
        };
        let make = async |client: Docker| client.create_network(request).await;
        match self.call("make the network of tasks", DOING, make).await {
            // Another attempt was faster.
            Err(Error::Refused { status: 409, .. }) => Ok(Ok(())),
            Err(refused @ Error::Refused { .. }) => Ok(Err(refused)),
            other => other.map(|_| Ok(())),
        }
    }

    pub(super) async fn create(&self, name: &str, body: ContainerCreateBody) -> Result<(), Error> {
        let options = CreateContainerOptions { name: Some(name.to_owned()), ..Default::default() };
        let make = async |client: Docker| client.create_container(Some(options), body).await;
        self.call("make the container", DOING, make).await.map(|_| ())
    }

    pub(super) async fn start(&self, name: &str) -> Result<(), Error> {
        let options = None::<StartContainerOptions>;
        self.call("start the container", DOING, async |client| client.start_container(name, options).await)
            .await
    }

    pub(super) async fn inspect(&self, name: &str) -> Result<ContainerInspectResponse, Error> {
        let options = None::<InspectContainerOptions>;
        let make = async |client: Docker| client.inspect_container(name, options).await;
        self.call("look at the container", ASKING, make).await
    }

    /// What the container uses now.
    pub(super) async fn stats(&self, name: &str) -> Result<ContainerStatsResponse, Error> {
        let options = StatsOptions { stream: false, one_shot: true };
        let make = async |client: Docker| {
            let first = client.stats(name, Some(options)).next().await;
            first.unwrap_or_else(|| Ok(ContainerStatsResponse::default()))
        };
        self.call("measure the container", ASKING, make).await
    }

    /// Prepares a program beside those of a container. Returns its id.
    pub(super) async fn create_exec(
        &self,
        container: &str,
        wanted: CreateExecOptions<String>,
    ) -> Result<String, Error> {
        let make = async |client: Docker| Ok(client.create_exec(container, wanted).await?.id);
        self.call("run a program in the container", DOING, make).await
    }

    /// Starts a prepared program.
    pub(super) async fn start_exec(
        &self,
        id: &str,
        how: StartExecOptions,
    ) -> Result<StartExecResults, Error> {
        let make = async |client: Docker| client.start_exec(id, Some(how)).await;
        self.call("run a program in the container", DOING, make).await
    }

    /// What became of a program.
    pub(super) async fn inspect_exec(&self, id: &str) -> Result<ExecInspectResponse, Error> {
        let make = async |client: Docker| client.inspect_exec(id).await;
        self.call("look at a program in the container", ASKING, make).await
    }

    /// The containers with all these labels, whether they run or not.
    pub(super) async fn list(&self, labels: &[String]) -> Result<Vec<ContainerSummary>, Error> {
        let filters = HashMap::from([("label".to_owned(), labels.to_vec())]);
        let options = ListContainersOptions { all: true, filters: Some(filters), ..Default::default() };
        let make = async |client: Docker| client.list_containers(Some(options)).await;
        self.call("list the containers", ASKING, make).await
    }

    /// Sends a signal.
    pub(super) async fn kill(&self, name: &str, signal: &str) -> Result<(), Error> {
        let options = KillContainerOptions { signal: signal.to_owned() };
        let make = async |client: Docker| client.kill_container(name, Some(options)).await;
        self.call("signal the container", ASKING, make).await
    }

    /// Removes a container, whether it runs or not. A container that does not exist is no error.
    pub(super) async fn remove(&self, name: &str) -> Result<(), Error> {
        let options = RemoveContainerOptions { v: true, force: true, link: false };
        let make = async |client: Docker| client.remove_container(name, Some(options)).await;
        match self.call("remove the container", DOING, make).await {
            Err(error) if error.is_absent() => Ok(()),
            other => other,
        }
    }

    /// Returns a file in a container, which need not run; `None` when there is no such path.
    pub(super) async fn stat(&self, name: &str, path: &str) -> Result<Option<FileStat>, Error> {
        let options = ContainerArchiveInfoOptions { path: path.to_owned() };
        let make = async |client: Docker| client.get_container_archive_info(name, Some(options)).await;
        match self.call("look into the container", ASKING, make).await {
            Ok(stat) => {
                // Podman names a plain file as its own target.
                let link = if stat.link_target == path { String::new() } else { stat.link_target };
                Ok(Some(FileStat { mode: stat.file_mode, link }))
            }
            Err(error) if error.is_absent() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Waits until the container does not run, but only for a limited time; [`Engine::inspect`] then tells
    /// its state. (The condition `next-exit` can miss an exit, and then waits for ever.)
    pub(super) async fn wait(&self, name: &str) {
        let Ok(client) = self.client() else { return };
        let options = WaitContainerOptions { condition: "not-running".to_owned() };
        let mut stream = client.wait_container(name, Some(options));
        // The answer only repeats the exit code, as an error if it is not 0.
        let _ = timeout(WAITING, stream.next()).await;
    }
}

/// An error with its causes, because the client's own text often leaves out the reason.
fn in_full(error: &ClientError) -> String {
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
    fn without_a_firewall_root_takes_containers_only_if_the_policy_allows_it() {
        let missing = |rules, host_network| match health(String::new(), rules, host_network) {
            Health::Ready { missing, .. } => Some(Vec::from_iter(missing)),
            Health::Unavailable { .. } => None,
        };
        let failed = || Rules::Failed("no iptables".to_owned());
        assert_eq!(missing(Rules::Set, false), Some(Vec::new()));
        assert_eq!(missing(failed(), false), None);
        assert_eq!(missing(failed(), true), Some(vec![Isolation::Network]));
        assert_eq!(missing(Rules::NotRoot, false), Some(vec![Isolation::Network]));
    }
}
