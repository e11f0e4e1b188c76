//! Provides a Docker engine for tests: either a running one, or a private one under `target/docker`.

use std::env;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use crate::command::{command, find, quiet};
use crate::{host, workspace};

/// The path in the engine's API of the network that agents create.
const NETWORK: &str = "/networks/berth";
const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum length of the engine's socket path. Unix socket paths are limited to 108 bytes, and containerd
/// appends its own suffix.
const SOCKET_PATH_MAX: usize = 70;
/// The number of lines of the engine's log that a startup error includes.
const LOG_TAIL_LINES: usize = 20;

/// The lifetime of a private engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifetime {
    /// Stops when xtask exits, even if xtask is killed.
    Scoped,
    /// Runs until [`Engine::stop_detached`].
    Detached,
}

impl Lifetime {
    fn program(self, program: &str) -> Command {
        match self {
            // The kernel sends SIGTERM to the engine when its parent dies for any reason.
            Self::Scoped if find("setpriv").is_some() => {
                command("setpriv", &["--pdeathsig", "TERM", program])
            }
            Self::Scoped => command(program, &[]),
            Self::Detached => {
                let mut command = command(program, &[]);
                // Use a separate process group, so that Ctrl-C in this terminal does not reach the engine.
                command.process_group(0);
                command
            }
        }
    }
}

/// A running Docker engine.
#[derive(Debug)]
pub(crate) struct Engine {
    socket: PathBuf,
    /// The engine's process, if xtask started it and must stop it.
    child: Option<Child>,
    /// True if Berth's network is to be removed at the end, because the engine did not have it before.
    removes_network: bool,
}

impl Engine {
    /// Finds a running engine. Tries the environment variables, the private engine left by `cargo xtask
    /// setup`, and the system engine, in that order.
    pub(crate) fn running() -> Option<Self> {
        let named =
            ["BERTH_TEST_DOCKER_HOST", "DOCKER_HOST"].into_iter().filter_map(|name| env::var(name).ok());
        let named = named.filter_map(|host| host.strip_prefix("unix://").map(PathBuf::from));
        let defaults = [engine_dir().join("docker.sock"), "/var/run/docker.sock".into()];

        let socket = named.chain(defaults).find(|socket| is_responsive(socket))?;
        let has_network = request(&socket, "GET", NETWORK, b"").is_ok_and(|(status, _)| status == 200);
        Some(Self { socket, child: None, removes_network: !has_network })
    }

    /// Starts a private engine with its own data, socket and PID file. It adds no firewall rules, and
    /// does not enable forwarding.
    pub(crate) fn start(lifetime: Lifetime) -> Result<Self> {
        let engine_dir = engine_dir();
        fs::create_dir_all(&engine_dir)?;
        clear_stale_pid(&engine_dir)?;

        let socket = engine_dir.join("docker.sock");
        let log_path = engine_dir.join("dockerd.log");
        let log = File::create(&log_path)?;

        let dockerd = find("dockerd").context("cannot find dockerd")?;
        let mut child = lifetime
            .program(&dockerd.to_string_lossy())
            .args(["--iptables=false", "--ip6tables=false", "--bridge=none", "--ip-forward=false"])
            .arg("--pidfile")
            .arg(engine_dir.join("dockerd.pid"))
            .arg("--data-root")
            .arg(engine_dir.join("data"))
            .arg("--exec-root")
            .arg(engine_dir.join("exec"))
            .arg("--host")
            .arg(format!("unix://{}", socket.display()))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("cannot start dockerd")?;

        wait_until_responsive(&mut child, &socket, &log_path)?;
        println!("started a Docker engine (process {}, log {})", child.id(), log_path.display());
        Ok(Self { socket, child: Some(child), removes_network: true })
    }

    /// Returns the engine's address in the format of `BERTH_TEST_DOCKER_HOST`.
    pub(crate) fn host(&self) -> String {
        format!("unix://{}", self.socket.display())
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Leaves a private engine running after xtask exits.
    pub(crate) fn detach(mut self) {
        self.child = None;
        self.removes_network = false;
    }

    /// Stops the private engine that [`Engine::detach`] left running.
    pub(crate) fn stop_detached() -> Result<()> {
        let Some(pid) = private_pid(&engine_dir()) else {
            println!("no private Docker engine is running");
            return Ok(());
        };

        remove_network(&engine_dir().join("docker.sock"));
        quiet(&mut command("kill", &["-TERM", &pid.to_string()]))?;
        let started = Instant::now();
        while private_pid(&engine_dir()).is_some() {
            anyhow::ensure!(started.elapsed() < STOP_TIMEOUT, "process {pid} did not stop");
            thread::sleep(POLL_INTERVAL);
        }

        unmount_engine_dir();
        println!("stopped the Docker engine (process {pid})");
        Ok(())
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if self.removes_network {
            remove_network(&self.socket);
        }

        let Some(child) = &mut self.child else { return };
        match terminate(child) {
            Ok(()) => println!("stopped the Docker engine"),
            Err(error) => {
                eprintln!("cannot stop the Docker engine (process {}) gracefully: {error:#}", child.id())
            }
        }
        unmount_engine_dir();
    }
}

/// Removes the network that agents create for containers. Its bridge would outlive the engine.
fn remove_network(socket: &Path) {
    // The network may never have been created.
    let _ = request(socket, "DELETE", NETWORK, b"");
}

/// Removes the mounts that a private engine leaves when it stops.
fn unmount_engine_dir() {
    let engine_dir = engine_dir();
    for point in host::mount_points().iter().rev().filter(|point| point.starts_with(&engine_dir)) {
        if let Err(error) = quiet(command("umount", &[]).arg(point)) {
            eprintln!("{error:#}");
        }
    }
}

/// Waits for a newly started engine to answer on its socket, and stops it if that takes too long.
fn wait_until_responsive(child: &mut Child, socket: &Path, log_path: &Path) -> Result<()> {
    let started = Instant::now();
    while !is_responsive(socket) {
        if let Some(status) = child.try_wait()? {
            bail!("dockerd exited during startup: {status}\n{}", tail(log_path));
        }

        if started.elapsed() > START_TIMEOUT {
            // The timeout is the error to report, even if the engine has to be killed.
            let _ = terminate(child);
            bail!("dockerd did not respond within {} s\n{}", START_TIMEOUT.as_secs(), tail(log_path));
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Sends SIGTERM so that the engine stops its containers and containerd, then SIGKILL after a timeout.
fn terminate(child: &mut Child) -> Result<()> {
    quiet(&mut command("kill", &["-TERM", &child.id().to_string()]))?;
    let started = Instant::now();
    while child.try_wait()?.is_none() {
        if started.elapsed() > STOP_TIMEOUT {
            child.kill()?;
            child.wait()?;
            bail!("killed after a timeout");
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn engine_dir() -> PathBuf {
    let engine_dir = workspace::target().join("docker");
    if engine_dir.as_os_str().len() <= SOCKET_PATH_MAX {
        engine_dir
    } else {
        env::temp_dir().join("berth-test-docker")
    }
}

fn is_responsive(socket: &Path) -> bool {
    socket.exists() && request(socket, "GET", "/_ping", b"").is_ok_and(|(status, _)| status == 200)
}

/// Returns the PID from the private engine's PID file, if that process is still `dockerd`.
fn private_pid(engine_dir: &Path) -> Option<u32> {
    let pid_file = fs::read_to_string(engine_dir.join("dockerd.pid")).ok()?;
    let pid = pid_file.trim().parse().ok()?;

    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    (name.trim() == "dockerd").then_some(pid)
}

fn clear_stale_pid(engine_dir: &Path) -> Result<()> {
    if let Some(pid) = private_pid(engine_dir) {
        bail!(
            "a Docker engine from an earlier run (process {pid}) is not responding; stop it with `kill \
            {pid}`"
        );
    }

    match fs::remove_file(engine_dir.join("dockerd.pid")) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

fn tail(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
}

/// Sends an HTTP request to the engine. Returns the status code and the raw response, including headers and chunk sizes.
pub(super) fn request(socket: &Path, method: &str, path: &str, body: &[u8]) -> Result<(u16, String)> {
    let mut stream =
        UnixStream::connect(socket).with_context(|| format!("cannot connect to {}", socket.display()))?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;

    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\
         Content-Type: application/x-tar\r\nContent-Length: {length}\r\n\r\n"
    );
    stream.write_all(head.as_bytes())?;
    stream.write_all(body)?;

    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response).into_owned();

    // The status line has the form `HTTP/1.1 200 OK`.
    let status = response.split_whitespace().nth(1).and_then(|code| code.parse().ok());
    Ok((status.context("invalid HTTP response")?, response))
}
