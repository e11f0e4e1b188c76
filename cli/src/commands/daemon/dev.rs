//! `berth dev`: a cluster with one server and one agent in this process. It leaves no files, processes or
//! network settings behind, except for cached Python environments.
#![allow(clippy::disallowed_methods, reason = "this only chooses defaults for a developer's cluster")]

mod dead_ends;
mod programs;
mod venv_cache;

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_client::api::{ExecutorKind, Isolation, NodeState, NodeView, RunView, TaskView, TenantSpec};
use berth_client::{Client, Config, Error, LogQuery, LogStream, TaskFilter};
use berth_daemon::tasks::Tasks;
use berth_daemon::{shutdown, telemetry};
use berth_executors::policy::{Grant, PortRange, Tenants};
use berth_web::{Listener, LoginMethods};
use clap::Args;
use futures_util::{StreamExt, TryStreamExt, future};

use crate::commands::cluster::ui::bind_loopback;
use crate::commands::jobs::job::{StartOptions, Started, Target, deploy, print_result, start};
use crate::commands::runs::logs::{Printer, follow_service};
use crate::commands::shutdown::SHUTDOWN_TIMEOUT;
use crate::config;
use crate::daemons::{self, StartedAgent, StartedServer, TaskLifetime};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::{info, units, warn};
use crate::progress::run_progress::{self, WaitOutcome};
use crate::session::Session;
use crate::session::local_socket;
use crate::spec_file::{Loader, Spec, UploadArgs, cannot_read};
use crate::{temp_dir, view};
use venv_cache::VenvCache;

/// Timeout for the node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
/// Disconnect timeout for tasks, long enough for them to survive a suspend of the host. This is safe because
/// there is no other node on which a duplicate attempt could start.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// Maximum number of tasks whose output is printed. Only one step's output is shown.
const OUTPUTS_MAX: usize = 10;

#[derive(Debug, Args)]
pub(crate) struct Dev {
    /// Run the job in this YAML or Python file, show its progress, print its output and exit; a service runs
    /// until Ctrl-C
    #[arg(long, value_name = "FILE")]
    run: Option<String>,
    /// Job to run, if the file defines several
    #[arg(long, value_name = "NAME", requires = "run")]
    job: Option<String>,
    /// Address to listen on [default: 127.0.0.1:7070, or any free port with --run]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Unix socket for the CLI [default: the path where the CLI looks for a local server]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Host file or directory that tasks may read, besides the spec's directory and the programs in your PATH
    #[arg(long, value_name = "PATH")]
    readable: Vec<PathBuf>,
    /// Host directory that tasks may write to; created if missing (as root, with mode 777), and kept on exit
    #[arg(long, value_name = "DIR")]
    writable: Vec<PathBuf>,
    /// Notification channels file; it contains secrets, so it must be readable only by you
    #[arg(long, value_name = "FILE")]
    channels: Option<PathBuf>,
    /// Autoscaling providers file; it must be readable only by you
    #[arg(long, value_name = "FILE")]
    providers: Option<PathBuf>,
    /// Log filter (e.g. info or berth_agent=debug); logs go to stderr
    #[arg(long, default_value = "warn", value_name = "FILTER")]
    log: String,
}

impl Dev {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        // Parse the spec first, so that errors are reported before anything starts.
        let load = |file| {
            Loader::new(session.output, None, UploadArgs::default()).load_one(file, self.job.as_deref())
        };
        let spec = self.run.as_deref().map(load).transpose()?.map(Box::new);
        telemetry::init(&self.log()).map_err(|error| Failure::new(Exit::Usage, None, error.to_string()))?;

        let parent = temp_parent();
        let dir = tempfile::Builder::new().prefix("berth-dev-").tempdir_in(&parent).map_err(|error| {
            Failure::cannot_write(&parent, &error).help("set TMPDIR to a directory that you can write to")
        })?;
        let agent_dir = dir.path().join("agent");
        let _venvs = VenvCache::link(&parent, &agent_dir)
            .inspect_err(|error| warn(&format!("cannot keep Python environments after exiting: {error}")));
        let tasks = Tasks::new();
        let agents = tasks.group();
        let cgroup = daemons::unique_cgroup_name();
        let had_container_bridge = berth_executors::networks::has_container_bridge();
        shutdown::on_signals(&tasks)?;
        shutdown::on_hangup(&tasks)?;

        let result = tokio::select! {
            result = Box::pin(self.run_cluster(session, dir.path(), &cgroup, spec, &tasks, &agents)) => result,
            () = tasks.stopping() => Err(self.shutdown_result(&tasks)),
        };

        // Shut down the agent first: its tasks must have exited before their directory is removed.
        for group in [&agents, &tasks] {
            if let Err(error) = group.shutdown(SHUTDOWN_TIMEOUT).await {
                warn(&format!("shutdown timed out: {error}"));
            }
        }

        daemons::remove_cgroup(&cgroup);
        if !had_container_bridge {
            Box::pin(berth_executors::docker::remove_unused_network()).await;
        }
        daemons::unmount_secrets(&agent_dir);
        Box::pin(berth_executors::docker::restore_ownership_with_default_engine(&agent_dir)).await;
        let path = dir.path().to_owned();
        if let Err(error) = dir.close() {
            warn(&format!("cannot remove {}: {error}", path.display()));
        }

        result.map_err(|failure| match failure.exit() {
            Exit::Ok | Exit::Interrupted => failure,
            _ => daemons::first_cause(&tasks, failure),
        })
    }

    fn log(&self) -> telemetry::Config {
        telemetry::Config { filter: self.log.clone(), ..telemetry::Config::default() }
    }

    async fn run_cluster(
        &self,
        session: &Session,
        dir: &Path,
        cgroup: &str,
        spec: Option<Box<Spec>>,
        tasks: &Tasks,
        agents: &Tasks,
    ) -> Result<Exit, Failure> {
        let ui = match self.run {
            Some(_) => None,
            None => Some(bind_loopback(0).await?),
        };
        let config = config::Server { ui_url: ui.as_ref().map(Listener::url), ..self.server(dir) };
        if let Err(error) = std::os::unix::net::SocketAddr::from_pathname(&config.socket) {
            let failure = Failure::other(format!("cannot listen on {}: {error}", config.socket.display()));
            return Err(failure.help("choose a shorter path with --socket, or set TMPDIR to one"));
        }

        let socket = local_socket::address(&config.socket);
        let policy = self.policy()?;
        let server = daemons::start_server(&config, tasks).await?;

        let agent = agent(dir, cgroup, socket.clone());
        let agent =
            daemons::start_agent(&agent, &policy, &self.log(), TaskLifetime::StopWithAgent, agents).await?;
        if let Some(summary) = &agent.rootless_summary {
            session.output.warn(summary);
        } else {
            for missing in &agent.missing {
                session.output.warn(&format!("task isolation is reduced: {missing}"));
            }
        }

        let client = Client::connect(Config::new([socket]))?;
        let node = wait_until_ready(&client, &agent.name).await?;
        check_readable_paths(&node, &policy, dir, spec.as_deref())?;
        let name = spec.as_ref().map_or("default", |spec| &spec.parsed.job.tenant).to_owned();
        if client.tenant(&name).await.is_err() {
            client.apply_tenant(TenantSpec { name, ..TenantSpec::default() }).await?;
        }
        client.set_stop_after(DISCONNECT_TIMEOUT).await?;

        match spec {
            Some(spec) => Box::pin(self.run_spec(session, &client, spec)).await,
            None => {
                let login_methods =
                    LoginMethods { by_link: Some(client.clone()), by_token: Some(client), by_sso: false };
                let link = ui.map(|ui| ui.serve(login_methods, tasks).link("/")).unwrap_or_default();
                let is_default = session
                    .config()
                    .is_ok_and(|cli_config| cli_config.endpoints == [local_socket::address(&config.socket)]);
                print_banner(&server, &config.socket, is_default, &agent, dir, &link);
                tasks.stopping().await;
                Err(self.shutdown_result(tasks))
            }
        }
    }

    /// Runs a job until it ends, or a service until it is stopped. Fails if either can never get that far.
    async fn run_spec(&self, session: &Session, client: &Client, spec: Box<Spec>) -> Result<Exit, Failure> {
        let job = spec.parsed.job.clone();
        let dead_end = Box::pin(dead_ends::watch(client, &job, self.socket.is_some()));
        if job.service.is_none() {
            return tokio::select! {
                result = Box::pin(run_once(session, client, spec)) => result,
                failure = dead_end => Err(failure),
            };
        }

        let service = tokio::select! {
            service = Box::pin(deploy(session, client, *spec)) => service?,
            failure = dead_end => return Err(failure),
        };
        let shown = view::service::show(&service, units::now_ms());
        session.output.info(&format!("\n{shown}\nPress Ctrl-C to stop the service."));
        Box::pin(follow_service(session, client, service)).await
    }

    /// Returns a permissive node policy, and creates the writable directories.
    fn policy(&self) -> Result<config::Policy, Failure> {
        let mounted = self.mounted_dir()?;
        let image_dir = mounted.join("images");

        let mut readable = vec![mounted];
        for path in &self.readable {
            let cannot_read = |error| cannot_read(&path.display().to_string(), &error);
            readable.push(path.canonicalize().map_err(cannot_read)?);
            // Programs may also refer to it through a symlink.
            if path.is_absolute() && !readable.contains(path) {
                readable.push(path.clone());
            }
        }
        // A policy cannot grant the root directory.
        readable.retain(|path| path.parent().is_some());
        check_hides_home(&readable)?;

        let mut writable_paths = Vec::new();
        for dir in &self.writable {
            let created = create_writable_dir(dir).map_err(|error| {
                Failure::other(format!("cannot create {} for --writable: {error}", dir.display()))
                    .help("choose a directory that you can write to, or have root create this one for you")
            })?;
            writable_paths.push(created.into());
        }

        let user_path = std::env::var_os("PATH").unwrap_or_default();
        let all_ports = || vec![Grant { value: PortRange(1..=u16::MAX), tenants: Tenants::all() }];
        Ok(config::Policy {
            writable_paths,
            image_dir: Some(image_dir),
            host_paths: readable.into_iter().map(Grant::from).collect(),
            workstation: Some(programs::find(&user_path, std::env::home_dir().as_deref())),
            // Run tasks even where sandboxes and network namespaces are unavailable.
            host_network: true.into(),
            no_sandbox: true,
            // The only user is the host's own, who builds images locally.
            docker_engine: true.into(),
            index_password: true.into(),
            static_ports: all_ports(),
            publish_ports: all_ports(),
            ..config::Policy::default()
        })
    }

    /// Returns the exit status after shutdown. Ctrl-C counts as success, unless it interrupted `--run` or a
    /// background task failed. A silent `Failure` only carries an exit code, which may be 0.
    fn shutdown_result(&self, tasks: &Tasks) -> Failure {
        match tasks.failure() {
            Some(failure) => Failure::other(failure.to_string()),
            None if self.run.is_some() => Failure::silent(Exit::Interrupted),
            None => Failure::silent(Exit::Ok),
        }
    }

    /// The host directory that tasks may read: the spec's directory, or else the working directory.
    fn mounted_dir(&self) -> Result<PathBuf, Failure> {
        let Some(file) = self.run.as_deref().filter(|file| *file != "-") else {
            return std::env::current_dir().map_err(|error| {
                Failure::other(format!("cannot find the working directory: {error}"))
                    .help("start `berth dev` in another directory")
            });
        };
        let file = Path::new(file).canonicalize().map_err(|error| cannot_read(file, &error))?;
        Ok(file.parent().unwrap_or(&file).to_owned())
    }

    /// Returns the socket path to listen on. Prefers this user's default socket, which the CLI finds
    /// automatically, unless another server is already listening on it.
    fn socket(&self, dir: &Path) -> PathBuf {
        let own = local_socket::own_socket();
        match &self.socket {
            Some(socket) => std::path::absolute(socket).unwrap_or_else(|_| socket.clone()),
            None if self.run.is_none() && !local_socket::is_live(&own) => own,
            None => dir.join("server.sock"),
        }
    }

    fn server(&self, dir: &Path) -> config::Server {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let default_listen = if self.run.is_some() { any } else { config::Server::default().listen };
        config::Server {
            listen: self.listen.unwrap_or(default_listen),
            socket: self.socket(dir),
            peer_listen: any,
            metrics_listen: any,
            data_dir: dir.join("server"),
            cluster: "dev".to_owned(),
            channels: self.channels.clone(),
            providers: self.providers.clone(),
            ..config::Server::default()
        }
    }
}

/// Returns the directory in which to keep the cluster's files, which include the programs of tasks.
fn temp_parent() -> PathBuf {
    temp_dir::for_programs().unwrap_or_else(|| {
        warn(
            "the temporary directory is mounted noexec or has a colon in its path, so tasks may be unable to run \
             their own programs or import Python packages; set TMPDIR to another directory",
        );
        std::env::temp_dir()
    })
}

fn agent(dir: &Path, cgroup: &str, server: String) -> config::Agent {
    config::Agent {
        name: Some("dev".to_owned()),
        servers: vec![server],
        metrics_listen: SocketAddr::from(([127, 0, 0, 1], 0)),
        data_dir: dir.join("agent"),
        // A shell's limit on open files is often too low for the default.
        proxy_connections: 1_024,
        cgroup: Some(cgroup.to_owned()),
        python: config::Python::from_variables(|name| std::env::var(name).ok()),
        ..config::Agent::default()
    }
}

async fn wait_until_ready(client: &Client, node: &str) -> Result<NodeView, Failure> {
    let started = tokio::time::Instant::now();
    loop {
        let reason = match client.node(node).await {
            Ok(view) if view.facts.as_ref().is_some_and(|facts| facts.shutting_down) => {
                "the agent has not registered since its last shutdown".to_owned()
            }
            Ok(view) if view.state() == NodeState::Ready => return Ok(view),
            Ok(_) | Err(Error::NotFound { .. }) => "the agent has not registered".to_owned(),
            Err(error) if error.is_retryable() => error.to_string(),
            Err(error) => return Err(error.into()),
        };

        if started.elapsed() > READY_TIMEOUT {
            let message = format!("timed out waiting for the server and agent to start: {reason}");
            return Err(Failure::new(Exit::TimedOut, None, message).help("rerun with --log info for details"));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Rejects a path above root's home directory, because tasks would read the keys there as their owner.
fn check_hides_home(readable: &[PathBuf]) -> Result<(), Failure> {
    let Some(home) = std::env::home_dir().and_then(|home| home.canonicalize().ok()) else { return Ok(()) };
    let is_private = home.metadata().is_ok_and(|dir| dir.mode() & 0o004 == 0);
    let has_secrets = is_private || home.join(".ssh").exists();
    if !has_secrets || !nix::unistd::geteuid().is_root() {
        return Ok(());
    }

    let Some(outer) = readable.iter().find(|path| **path != home && home.starts_with(path)) else {
        return Ok(());
    };
    let message = format!("cannot let tasks read {}: it contains your home directory", outer.display());
    Err(Failure::usage(message).help("move the job to a directory of its own, and start `berth dev` there"))
}

/// Reports the private host paths that the tasks of a root agent, which run as other users, cannot read. That is an
/// error if `spec` names the path. `dir` is the cluster's directory.
fn check_readable_paths(
    node: &NodeView,
    policy: &config::Policy,
    dir: &Path,
    spec: Option<&Spec>,
) -> Result<(), Failure> {
    let mut executors = node.facts.iter().flat_map(|facts| &facts.executors);
    let exec = executors.find(|status| status.kind() == ExecutorKind::Exec);
    let has_sandbox =
        exec.is_some_and(|status| status.missing().all(|missing| missing != Isolation::Sandbox));
    if !has_sandbox || !nix::unistd::geteuid().is_root() {
        return Ok(());
    }

    // A container may run as root on a Docker engine.
    let tasks = spec.iter().flat_map(|spec| &spec.parsed.job.tasks);
    let sandboxed =
        tasks.filter(|task| task.executor() != Some(berth_types::job_spec::ExecutorKind::Container));
    let texts: Vec<String> = sandboxed.flat_map(|task| task.templates()).map(ToString::to_string).collect();

    for Grant { value: path, .. } in &policy.host_paths {
        let is_private = path.metadata().is_ok_and(|file| file.mode() & 0o004 == 0);
        if !is_private || berth_shim::can_read_as_owner(path, dir) {
            continue;
        }

        let path = path.display().to_string();
        let message = format!(
            "tasks cannot read {path}: it is private, and it is a home or system directory, or its file system has no \
             ID-mapped mounts"
        );
        let help = "move the job to a directory of its own, or run `berth dev` as an ordinary user who owns it; if it holds \
                    no secrets, you can also open it with `chmod -R o+rX`";
        if texts.iter().any(|text| text.contains(&path)) {
            return Err(Failure::other(message).help(help));
        }
        warn(&format!("{message}; {help}"));
    }
    Ok(())
}

async fn run_once(session: &Session, client: &Client, spec: Box<Spec>) -> Result<Exit, Failure> {
    let Started { run, warnings, .. } =
        Box::pin(start(session, client, Target::File(spec), |submit| submit, StartOptions::default()))
            .await?;
    match run_progress::follow(client, &run, None, session.output.is_json()).await? {
        WaitOutcome::Ended(view) => {
            if !session.output.is_json() {
                Box::pin(print_output(session, client, &view)).await?;
            }
            print_result(session, client, &view, &warnings).await
        }
        // In both cases the run stops too, because the cluster exits with this process.
        WaitOutcome::Interrupted | WaitOutcome::TimedOut => Err(Failure::silent(Exit::Interrupted)),
    }
}

/// Prints the job's result: the stdout of the last step (entry of the spec's `tasks`) that ran on the node. A
/// step is passed over if none of its tasks succeeded and the spec allows it to fail.
async fn print_output(session: &Session, client: &Client, run: &RunView) -> Result<(), Failure> {
    let mut tasks: Vec<TaskView> = Vec::new();
    for step in run.steps.iter().rev() {
        let has_result = step.succeeded > 0 || (step.failed > 0 && !step.tolerated);
        if !has_result {
            continue;
        }

        let all =
            client.tasks(&run.id, TaskFilter { task: Some(step.name.clone()), ..TaskFilter::default() });
        let ran = all.try_filter(|task| future::ready(!task.attempts.is_empty()));
        tasks = ran.take(OUTPUTS_MAX + 1).try_collect().await?;
        if !tasks.is_empty() {
            break;
        }
    }

    for TaskView { name, index, .. } in tasks.iter().take(OUTPUTS_MAX) {
        let query =
            LogQuery { index: *index, stream: Some(LogStream::Stdout), ..LogQuery::new(&run.id, name) };
        match Printer::new(session.output, false, name, *index).print(client, query).await {
            Err(failure) if !failure.is_silent() => {
                warn(&format!("cannot read the output of {name}: {}", failure.summary()));
            }
            printed => printed?,
        }
    }

    if tasks.len() > OUTPUTS_MAX {
        info(&format!("only the output of the first {OUTPUTS_MAX} tasks is shown"));
    }
    session.output.raw(b"\n")
}

/// Prints usage hints. `is_default` is true if this user's CLI reaches this server without configuration.
fn print_banner(
    server: &StartedServer,
    socket: &Path,
    is_default: bool,
    agent: &StartedAgent,
    dir: &Path,
    link: &str,
) {
    let server_metrics = server.metrics;
    let agent_metrics = agent.metrics;
    let export = if is_default {
        String::new()
    } else {
        // Quoting fails only for a NUL byte, which the path of a socket cannot contain.
        let address = local_socket::address(socket);
        let quoted = shlex::try_quote(&address).unwrap_or_default();
        format!("export BERTH_SERVER={quoted}   # otherwise commands go to another cluster\n  ")
    };

    info(&format!(
        "berth dev is running: one server and one agent, in {}\n\n  {export}berth job run FILE \
         --wait\n  berth node show {}\n\nweb UI: {link}   (single use; run `berth ui` for another \
         link)\nAPI: {} (requires a token from `berth token create`)\nmetrics: \
         http://{server_metrics}/metrics and http://{agent_metrics}/metrics\nPress Ctrl-C to stop \
         all tasks and delete the cluster.",
        dir.display(),
        agent.name,
        server.clients,
    ));
}

/// Creates a directory that tasks can write to, and returns its canonical path. An existing one keeps its mode.
fn create_writable_dir(dir: &Path) -> std::io::Result<PathBuf> {
    if dir.is_dir() {
        return dir.canonicalize();
    }

    fs::create_dir_all(dir)?;

    // An agent that runs as root starts tasks as other users.
    if dir.metadata()?.uid() == 0 {
        fs::set_permissions(dir, Permissions::from_mode(0o777))?;
    }
    dir.canonicalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_directory_of_root_is_opened_to_other_users() {
        let existing = tempfile::tempdir().unwrap();
        let is_root = existing.path().metadata().unwrap().uid() == 0;
        let is_open = |dir: &Path| create_writable_dir(dir).unwrap().metadata().unwrap().mode() & 0o002 != 0;

        assert!(!is_open(existing.path()));
        assert_eq!(is_open(&existing.path().join("new")), is_root);
    }
}
