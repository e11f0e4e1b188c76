//! `berth dev`, and what happens to its tasks.

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use berth_client::{Client, Config, Submit};

use crate::cli::command_line::says;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::specs;
use crate::harness::waiting::until;
use crate::harness::{attempts, cgroups, ports, programs};
use crate::observability::endpoints::shows_metrics;

const TASKS: u32 = 5;
const READY_WITHIN: Duration = Duration::from_secs(30);
const SHIMS_END_WITHIN: Duration = Duration::from_secs(10);
/// A user and a group without any rights.
const NOBODY: u32 = 65_534;

/// Kills what a failed test leaves behind. After a test that passed, there is nothing.
struct Rest(PathBuf, u32);

impl Drop for Rest {
    fn drop(&mut self) {
        if let Ok(data) = agent_dir(&self.0) {
            attempts::kill_all(&data);
        }
        cgroups::remove(&format!("berth-dev-{}-", self.1));
    }
}

#[test]
fn the_tasks_of_an_array_run_on_a_base_and_may_use_huge_pages() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    // Tasks that see a directory below /tmp get no base.
    let dir = tempfile::tempdir_in("/run")?;
    // Only a task on a base has a parent that it does not see.
    let spec = "{ apiVersion: berth/v1, kind: Job, name: a, tasks: [{ name: each, count: 20, resources: { cpu: 1, memory: 16Mi }, \
                exec: { command: [sh, -c, 'test $PPID = 0 && ! grep THP_enabled:.0 /proc/self/status'] } }] }";
    fs::write(dir.path().join("a.yaml"), spec)?;
    let output = programs::command("berth").args(["dev", "--run"]).arg(dir.path().join("a.yaml")).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

#[test]
fn the_tasks_of_dev_end_with_it_however_it_ends() {
    with_cluster(0, async |cluster| {
        for kill in [true, false] {
            let name = if kill { "killed" } else { "stopped" };
            let temporary = cluster.directory(name)?;
            let log = cluster.path().join(name).with_extension("log");
            let (listen, socket) =
                (ports::free().to_string(), cluster.path().join(name).with_extension("sock"));
            let mut command = programs::command("berth");
            command.args(["dev", "--listen", &listen]).arg("--socket").arg(&socket);
            command.env("TMPDIR", &temporary).stdout(Stdio::null());
            let mut dev = Daemon::start("berth dev", &mut command, &log)?;
            let _rest = Rest(temporary.clone(), dev.pid());
            let running = begin_tasks(&address(&socket), &temporary).await?;
            // The cluster accepts jobs a moment before it prints the greeting.
            let metrics =
                until("the greeting", READY_WITHIN, async || metrics(&dev.log()?).map(Some)).await?;
            for address in metrics {
                shows_metrics(address, "berth_").await?;
            }

            let began = Instant::now();
            if kill {
                dev.kill()?;
            } else {
                let status = dev.stop().await?;
                ensure!(status.code() == Some(0), "{status}: {}", dev.log()?);
                ensure!(fs::read_dir(&temporary)?.next().is_none(), "an orderly end leaves no files");
            }
            until("the end of shims and tasks", SHIMS_END_WITHIN, async || {
                let processes = running.iter().flat_map(|record| [record.shim, record.task]);
                Ok((!processes.into_iter().any(attempts::lives)).then_some(()))
            })
            .await?;
            println!(
                "the tasks were gone {} ms after the end of berth dev (killed: {kill})",
                began.elapsed().as_millis()
            );
        }
        Ok(())
    });
}

/// The addresses of the metrics in the greeting: that of the server, then that of the agent.
fn metrics(greeting: &str) -> Result<Vec<SocketAddr>> {
    let addresses = greeting.split("http://").skip(1).filter_map(|rest| rest.split_once("/metrics"));
    let addresses = addresses.map(|(address, _)| Ok(address.parse()?)).collect::<Result<Vec<_>>>()?;
    ensure!(addresses.len() == 2, "not the addresses of a server and an agent: {greeting:?}");
    Ok(addresses)
}

/// `berth dev` for a user without rights, who can read nothing of the repository.
pub(crate) fn dev_of_nobody(cluster: &mut Cluster, name: &str) -> Result<(PathBuf, Command)> {
    let place = cluster.directory(name)?;
    for path in [cluster.path(), &place] {
        fs::set_permissions(path, Permissions::from_mode(0o777))?;
    }
    let program = place.join("berth");
    fs::copy(programs::program("berth"), &program)?;
    let mut command = programs::command_of(&program);
    command.arg("dev").current_dir(&place).env("TMPDIR", &place).env("HOME", &place).stdin(Stdio::null());
    as_nobody(&mut command);
    Ok((place, command))
}

/// Takes the rights of root from a command, if the tests have them.
pub(crate) fn as_nobody(command: &mut Command) {
    if nix::unistd::geteuid().is_root() {
        #[expect(clippy::disallowed_methods, reason = "a test process is small, and forks fast enough")]
        command.uid(NOBODY).gid(NOBODY);
    }
}

#[test]
fn dev_without_root_runs_the_examples_and_says_what_is_missing() {
    with_cluster(0, async |cluster| {
        let (place, mut command) = dev_of_nobody(cluster, "without-root")?;
        specs::copy_word_count(&place)?;
        let output = command.args(["--run", "wordcount.yaml"]).output()?;
        says(&output, 0, &["less isolation here", "no writable cgroups (not root)", "succeeded"])
    });
}

#[test]
fn without_root_a_task_has_a_sandbox_too_and_takes_visitors() {
    with_cluster(0, async |cluster| {
        let (place, mut command) = dev_of_nobody(cluster, "sandbox-of-nobody")?;
        let (port, socket) = (ports::free().to_string(), place.join("sock"));
        command.args(["--listen", &port]).arg("--socket").arg(&socket).stdout(Stdio::null());
        let listen = address(&socket);
        let _dev = Daemon::start("berth dev", &mut command, &place.with_extension("log"))?;
        let client = Client::connect(Config::new([&listen]))?;
        let spec = specs::shell("look", 1, "100m", "echo mine > note; sleep 300")?;
        let run = until("a run", READY_WITHIN, async || {
            Ok(Some(client.submit(Submit::spec(spec.clone()).start()).await?))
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
        let note = until("a visitor", READY_WITHIN, async || {
            let output = exec("cat note")?;
            Ok(output.status.success().then_some(output.stdout))
        });
        ensure!(note.await? == b"mine\n");
        let shown = programs::command("berth").args(["run", "show", "look", "--server", &listen]).output()?;
        says(&shown, 0, &["`exec` tasks have less isolation on node dev", "(not root)"])?;
        let nodes = programs::command("berth").args(["node", "show", "dev", "--server", &listen]).output()?;
        if !String::from_utf8_lossy(&nodes.stdout).contains("sandbox (not root)") {
            eprintln!("SKIPPED: this machine has no user namespaces for people who are not root");
            return Ok(());
        }
        let output = exec(
            "id -u; ls /proc | grep -c '^[0-9]'; ls -A /root /home /run; touch /etc/x /usr/x; \
                           grep -E '^(CapEff|NoNewPrivs|Seccomp):' /proc/self/status; unshare -U true || echo held",
        )?;
        let text = String::from_utf8_lossy(&output.stdout);
        let lines: Vec<&str> = text.lines().collect();
        ensure!(lines[0].parse::<u32>()? == NOBODY || !nix::unistd::geteuid().is_root(), "{text}");
        ensure!(lines[1].parse::<u32>()? < 10, "it sees only its own processes: {text}");
        for fact in ["CapEff:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2", "held"] {
            ensure!(lines.contains(&fact), "{fact}: {text}");
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(errors.matches("Read-only file system").count() == 2, "{errors}");
        ensure!(errors.matches("No such file").count() >= 2, "it sees nothing of people: {errors}");
        Ok(())
    });
}

/// The socket in the form of a server's address.
fn address(socket: &Path) -> String {
    format!("unix:{}", socket.display())
}

async fn begin_tasks(listen: &str, temporary: &Path) -> Result<Vec<berth_shim::record::RunRecord>> {
    let client = Client::connect(Config::new([listen]))?;
    let spec = specs::shell("long", TASKS, "100m", "sleep 300")?;
    until("a run", READY_WITHIN, async || Ok(Some(client.submit(Submit::spec(spec.clone()).start()).await?)))
        .await?;
    until("running tasks", READY_WITHIN, async || {
        let running = attempts::running(&agent_dir(temporary)?)?;
        Ok((running.len() == usize::try_from(TASKS)?).then(|| running.into_values().collect()))
    })
    .await
}

fn agent_dir(temporary: &Path) -> Result<PathBuf> {
    let entry = fs::read_dir(temporary)?.next().context("dev has not made its directory")??;
    Ok(entry.path().join("agent"))
}
