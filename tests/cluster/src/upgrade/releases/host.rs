//! Unpacks a recorded host, in namespaces in which it has its recorded paths, ports and time.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{panic, thread};

use anyhow::{Context as _, Result, ensure};
use berth_test_support::{Capability, require_variable};
use jiff::Timestamp;
use nix::sched::{CloneFlags, unshare};
use serde_json::Value;

use crate::harness::cluster::with_cluster;
use crate::harness::daemon::Daemon;
use crate::harness::waiting::eventually;
use crate::harness::{attempts, cgroups, programs};

const AGENT_DIR: &str = "/srv/agent";
const PATH: &str = "/opt/berth:/opt/uv:/usr/sbin:/usr/bin:/sbin:/bin";

pub(super) struct Host {
    /// The contents of the release's `guides.json`.
    pub(super) manual: Value,
    cgroup: String,
    server: Option<Daemon>,
    agent: Option<Daemon>,
}

/// Returns the directory `cluster` of each release that has one.
pub(super) fn corpora() -> Result<Vec<PathBuf>> {
    let mut corpora = Vec::new();
    for release in fs::read_dir(programs::repository().join("tests/releases"))? {
        let corpus = release?.path().join("cluster");
        if corpus.join("host.tar.zst").is_file() {
            corpora.push(corpus);
        }
    }

    ensure!(!corpora.is_empty(), "no release has a recorded cluster");
    Ok(corpora)
}

pub(super) fn archive(corpus: &Path) -> Result<tar::Archive<impl std::io::Read + use<>>> {
    Ok(tar::Archive::new(zstd::Decoder::new(File::open(corpus.join("host.tar.zst"))?)?))
}

/// Runs a test on a fresh copy of each release's host. Its files are in `/srv`, and its daemons are not yet started.
pub(super) fn for_each_release(test: impl AsyncFn(&mut Host) -> Result<()> + Sync) {
    let Some(uv) = require_variable("BERTH_TEST_UV") else { return };
    if !Capability::Sandboxes.require() {
        return;
    }

    for corpus in corpora().expect("cannot list the recorded releases") {
        with_cluster(0, async |cluster| {
            let dir = cluster.path();
            let isolated = || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                runtime.block_on(test(&mut Host::enter(&corpus, dir, &uv)?))
            };

            // The namespaces end with this thread, so the cluster can then delete its directory.
            let result = thread::scope(|scope| scope.spawn(isolated).join());
            result.unwrap_or_else(|cause| panic::resume_unwind(cause)).context(corpus.display().to_string())
        });
    }
}

impl Host {
    /// Unpacks a host into `dir`, and moves this thread into its namespaces.
    fn enter(corpus: &Path, dir: &Path, uv: &Path) -> Result<Host> {
        let mut archive = archive(corpus)?;
        archive.set_preserve_ownerships(true);
        archive.set_preserve_permissions(true);
        archive.unpack(dir)?;

        // The namespaces may hide the repository.
        let repository = programs::repository();
        let manual = serde_json::from_slice(&fs::read(corpus.join("guides.json"))?)?;
        succeed(Command::new("cp").arg("-r").arg(repository.join("sdk/python/src")).arg(dir.join("sdk")))?;

        let berth = programs::program("berth");
        let binaries = berth.parent().context("the program is in a directory")?;
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS)?;
        let isolate = repository.join("tests/releases/record/cluster/isolate.sh");
        succeed(Command::new("sh").args([&isolate, dir, binaries, uv]))?;

        let host = Host { manual, cgroup: cgroups::root_name(dir, "n1"), server: None, agent: None };
        host.set_clock(fs::read_to_string("/srv/time")?.trim())?;
        Ok(host)
    }

    /// Sets the clock of the processes that start from now on, to just after `time`.
    pub(super) fn set_clock(&self, time: &str) -> Result<()> {
        ensure!(self.server.is_none(), "a running server would ignore the new time");
        let offset = time.parse::<Timestamp>()?.as_second() + 2 - Timestamp::now().as_second();
        Ok(fs::write("/etc/berth-clock/offset", offset.to_string())?)
    }

    /// Starts the agent and the server with the recorded configuration, and waits until the server answers.
    pub(super) async fn start(&mut self) -> Result<()> {
        self.agent = Some(self.start_daemon("agent")?);
        self.server = Some(self.start_daemon("server")?);
        eventually("the server", || Ok(self.run("node list")?.0 == 0)).await
    }

    fn start_daemon(&self, role: &str) -> Result<Daemon> {
        let mut command = self.command(&format!("{role} --config /srv/etc/berth.toml"));
        command.env("BERTH_AGENT_CGROUP", &self.cgroup).stdout(Stdio::null());
        Daemon::start(role, &mut command, &Path::new("/srv").join(role).with_extension("log"))
    }

    /// Kills both daemons with SIGKILL. Tasks keep running.
    pub(super) fn kill(&mut self) -> Result<()> {
        self.agent.take().context("the agent is not running")?.kill()?;
        self.server.take().context("the server is not running")?.kill_with_children()
    }

    /// Returns true if a task with this name has a process.
    pub(super) fn is_running(&self, task: &str) -> Result<bool> {
        ensure!(self.agent.is_some(), "the agent is not running");
        let running = attempts::running(Path::new(AGENT_DIR))?;
        Ok(running.keys().any(|attempt| attempt.split('.').nth(1) == Some(task)))
    }

    /// A command with the recorded user's home directory, and so with that user's contexts.
    #[expect(clippy::unused_self, reason = "the paths exist only in a host's namespaces")]
    pub(super) fn program(&self, name: &str) -> Command {
        let mut command = Command::new(name);
        command
            .env_clear()
            .env("PATH", PATH)
            .env("HOME", "/srv/home")
            .current_dir("/srv")
            .stdin(Stdio::null());
        command
    }

    /// A `berth` command, whose arguments are separated by spaces.
    pub(super) fn command(&self, arguments: &str) -> Command {
        let mut command = self.program("/opt/berth/berth");
        command.args(arguments.split_whitespace());
        command
    }

    /// Returns the exit code and the output of a `berth` command.
    pub(super) fn run(&self, arguments: &str) -> Result<(i32, String)> {
        let output = self.command(arguments).output()?;
        Ok((output.status.code().context("berth was killed")?, String::from_utf8(output.stdout)?))
    }

    /// Returns the output of a `berth` command, which must succeed.
    pub(super) fn berth(&self, arguments: &str) -> Result<String> {
        succeed(&mut self.command(arguments))
    }

    pub(super) fn json(&self, arguments: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.berth(&format!("{arguments} -o json"))?)?)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // The test harness shows this only if the test has failed.
        self.server.iter().chain(&self.agent).for_each(Daemon::print_log_tail);

        let _ = self.kill();
        attempts::kill_all(Path::new(AGENT_DIR));
        cgroups::remove(&self.cgroup);
    }
}

fn succeed(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
