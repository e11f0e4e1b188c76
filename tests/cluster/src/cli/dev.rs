//! Tests `berth dev` and the lifetime of the tasks that it runs.
//!
//! `berth dev` is a server and an agent in one process, so `with_cluster(0, ..)` starts no server and only
//! provides a directory. `specs::shell(name, count, cpu, script)` is a job of `count` tasks that each request
//! `cpu` and run the script. `check_output(output, code, texts)` requires that exit code, and each text in
//! stdout or stderr.

mod hosts;

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use berth_client::{Client, Config};
use berth_test_support::{Capability, skip};

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::waiting::until;
use crate::harness::{attempts, cgroups, ports, programs};
use crate::harness::{exit, specs};
use crate::observability::endpoints::wait_for_metrics;

const TASKS: u32 = 5;
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const SHIM_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The unprivileged user and group ID.
const NOBODY: u32 = 65_534;

/// Kills anything that a failed test leaves behind.
/// The fields are the `TMPDIR` and the PID of `berth dev`.
struct CleanupGuard(PathBuf, u32);

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        if let Ok(data) = agent_dir(&self.0) {
            attempts::kill_all(&data);
        }
        cgroups::remove(&format!("berth-dev-{}-", self.1));
    }
}

#[test]
fn array_tasks_reuse_slots_and_allow_huge_pages() -> Result<()> {
    if !Capability::Sandboxes.require() {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    // A slot is a sandbox in which tasks follow each other. Its init has PID 1 and its first task PID 2, so a
    // later task prints `reused-1`. The `grep` fails the task if transparent huge pages are disabled.
    let spec = "{ apiVersion: berth/v1, kind: Job, name: a, tasks: [{ name: each, count: 20, resources: { cpu: 1, memory: 16Mi }, \
                exec: { command: [sh, -c, 'read pid rest < /proc/self/stat; test $pid = 2 || echo reused-$PPID; ! grep THP_enabled:.0 /proc/self/status'] } }] }";
    fs::write(dir.path().join("a.yaml"), spec)?;
    let output = programs::command("berth").args(["dev", "--run"]).arg(dir.path().join("a.yaml")).output()?;
    ensure!(
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("reused-1"),
        "{output:?}"
    );
    Ok(())
}

#[test]
fn run_prints_the_last_output_before_tolerated_failures_and_delays() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let spec = "{ apiVersion: berth/v1, kind: Job, name: a, tasks: [\
                { name: sum, exec: { command: [expr, '123000', '+', '456'] } }, \
                { name: lint, after: [sum], allow_failure: true, exec: { command: ['false'] } }, \
                { name: pause, after: [lint], delay: 1ms }] }";
    fs::write(dir.path().join("a.yaml"), spec)?;
    let output = programs::command("berth").args(["dev", "--run"]).arg(dir.path().join("a.yaml")).output()?;

    // The sum does not occur in the spec, so it can only be the task's output.
    check_output(&output, exit::OK, &["123456", "tolerated"])
}

#[test]
fn tasks_stop_when_dev_exits_or_is_killed() {
    with_cluster(0, async |cluster| {
        for kill in [true, false] {
            let name = if kill { "killed" } else { "stopped" };
            let temporary = cluster.directory(name)?;
            let log = cluster.path().join(name).with_extension("log");
            let listen = ports::free().to_string();
            let socket = cluster.path().join(name).with_extension("sock");

            let mut command = programs::command("berth");
            command.args(["dev", "--listen", &listen]).arg("--socket").arg(&socket);
            command.env("TMPDIR", &temporary).stdout(Stdio::null());
            let mut dev = Daemon::start("berth dev", &mut command, &log)?;
            let _cleanup = CleanupGuard(temporary.clone(), dev.pid());

            let running = start_tasks(&address(&socket), &temporary).await?;
            // Wait for the startup banner, which is printed shortly after the cluster begins accepting jobs.
            let metrics = until("the banner", READY_TIMEOUT, async || metrics(&dev.log()?).map(Some)).await?;
            for address in metrics {
                wait_for_metrics(address, "berth_").await?;
            }

            let started = Instant::now();
            if kill {
                dev.kill()?;
            } else {
                let status = dev.stop().await?;
                ensure!(status.code() == Some(exit::OK), "{status}: {}", dev.log()?);
                ensure!(fs::read_dir(&temporary)?.next().is_none(), "a graceful shutdown left files behind");
            }
            until("shims and tasks to exit", SHIM_EXIT_TIMEOUT, async || {
                let processes = running.iter().flat_map(|record| [record.shim, record.task]);
                Ok((!processes.into_iter().any(attempts::is_alive)).then_some(()))
            })
            .await?;
            println!("tasks exited {} ms after berth dev (killed: {kill})", started.elapsed().as_millis());
        }
        Ok(())
    });
}

/// Parses the server's and the agent's metrics addresses from the startup banner of `berth dev`.
pub(super) fn metrics(banner: &str) -> Result<Vec<SocketAddr>> {
    let addresses = banner.split("http://").skip(1).filter_map(|rest| rest.split_once("/metrics"));
    let addresses = addresses.map(|(address, _)| Ok(address.parse()?)).collect::<Result<Vec<_>>>()?;
    ensure!(addresses.len() == 2, "expected a server and an agent address in {banner:?}");
    Ok(addresses)
}

/// Prepares `berth dev` to run as an unprivileged user who cannot read the repository.
pub(crate) fn unprivileged_dev(cluster: &mut Cluster, name: &str) -> Result<(PathBuf, Command)> {
    let dir = cluster.directory(name)?;
    for path in [cluster.path(), &dir] {
        fs::set_permissions(path, Permissions::from_mode(0o777))?;
    }
    let program = programs::install("berth", &dir)?;
    let mut command = programs::command_at(&program);
    command.arg("dev").current_dir(&dir).env("TMPDIR", &dir).env("HOME", &dir).stdin(Stdio::null());
    drop_privileges(&mut command);
    Ok((dir, command))
}

/// Runs the command as `nobody` if the tests run as root.
pub(crate) fn drop_privileges(command: &mut Command) {
    if nix::unistd::geteuid().is_root() {
        #[expect(clippy::disallowed_methods, reason = "a test process is small, and forks fast enough")]
        command.uid(NOBODY).gid(NOBODY);
    }
}

#[test]
fn rootless_dev_runs_example_and_warns_about_isolation() {
    with_cluster(0, async |cluster| {
        let (dir, mut command) = unprivileged_dev(cluster, "without-root")?;
        specs::copy_word_count(&dir)?;
        let output = command.args(["--run", "wordcount.yaml"]).output()?;
        check_output(
            &output,
            exit::OK,
            &["not running as root, so tasks run without resource limits", "succeeded"],
        )
    });
}

#[test]
fn rootless_task_is_sandboxed_and_allows_exec() {
    with_cluster(0, async |cluster| {
        let (dir, mut command) = unprivileged_dev(cluster, "sandbox-of-nobody")?;
        let port = ports::free().to_string();
        let socket = dir.join("sock");
        command.args(["--listen", &port]).arg("--socket").arg(&socket).stdout(Stdio::null());
        command.env("PATH", "/usr/bin:/bin");
        let listen = address(&socket);
        let _dev = Daemon::start("berth dev", &mut command, &dir.with_extension("log"))?;

        let client = Client::connect(Config::new([&listen]))?;
        let spec = specs::shell("look", 1, "100m", "echo mine > note; sleep 300")?;
        let run = until("a run", READY_TIMEOUT, async || {
            Ok(Some(client.submit(specs::submit(spec.clone()).start()).await?))
        });
        run.await?;

        let exec = |script: &str| -> Result<Output> {
            let mut command = programs::command("berth");
            let runs = command.args(["run", "list", "--server", &listen, "-o", "json"]).output()?;
            let runs: serde_json::Value = serde_json::from_slice(&runs.stdout)?;
            let run = runs["runs"][0]["id"].as_str().context("a run")?;
            let mut command = programs::command("berth");
            Ok(command.args(["exec", "--server", &listen, run, "--", "sh", "-c", script]).output()?)
        };

        let note = until("a successful exec", READY_TIMEOUT, async || {
            let output = exec("cat note")?;
            Ok(output.status.success().then_some(output.stdout))
        });
        ensure!(note.await? == b"mine\n");

        let shown = programs::command("berth").args(["run", "show", "look", "--server", &listen]).output()?;
        check_output(&shown, exit::OK, &["`exec` tasks have reduced isolation on node dev", "(not root)"])?;

        let nodes = programs::command("berth").args(["node", "show", "dev", "--server", &listen]).output()?;
        if !String::from_utf8_lossy(&nodes.stdout).contains("sandbox active (not root)") {
            skip("needs unprivileged user namespaces: run on a host that allows them");
            return Ok(());
        }

        let output = exec(
            "id -u; ls /proc | grep -c '^[0-9]'; ls -A /root /home /run; touch /etc/x /usr/x; \
                           grep -E '^(CapEff|NoNewPrivs|Seccomp):' /proc/self/status; unshare -U true || echo held",
        )?;
        let text = String::from_utf8_lossy(&output.stdout);

        // The first two lines are the user ID and the number of visible processes. `Seccomp: 2` means that a
        // filter is active, and `held` that the command could not create a user namespace.
        let lines: Vec<&str> = text.lines().collect();
        ensure!(lines[0].parse::<u32>()? == NOBODY || !nix::unistd::geteuid().is_root(), "{text}");
        ensure!(lines[1].parse::<u32>()? < 10, "the task can see other processes: {text}");
        for expected in ["CapEff:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2", "held"] {
            ensure!(lines.contains(&expected), "{expected}: {text}");
        }

        // Both files of `touch` are refused, and at least two of the three listed directories do not exist.
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(errors.matches("Read-only file system").count() == 2, "{errors}");
        ensure!(errors.matches("No such file").count() >= 2, "the task can see home directories: {errors}");
        Ok(())
    });
}

/// Formats a socket path as a server address.
fn address(socket: &Path) -> String {
    format!("unix:{}", socket.display())
}

async fn start_tasks(listen: &str, temporary: &Path) -> Result<Vec<berth_shim::record::RunRecord>> {
    let client = Client::connect(Config::new([listen]))?;
    let spec = specs::shell("long", TASKS, "100m", "sleep 300")?;
    until("a run", READY_TIMEOUT, async || {
        Ok(Some(client.submit(specs::submit(spec.clone()).start()).await?))
    })
    .await?;
    until("running tasks", READY_TIMEOUT, async || {
        let running = attempts::running(&agent_dir(temporary)?)?;
        Ok((running.len() == usize::try_from(TASKS)?).then(|| running.into_values().collect()))
    })
    .await
}

fn agent_dir(temporary: &Path) -> Result<PathBuf> {
    let mut candidates = fs::read_dir(temporary)?.flatten().map(|entry| entry.path().join("agent"));
    candidates.find(|dir| dir.exists()).context("berth dev has not created its directory")
}
