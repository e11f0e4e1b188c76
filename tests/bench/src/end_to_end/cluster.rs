//! Starts and stops the server and agent processes of a benchmark.

use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use berth_client::api::{MemberRole, NodeState};
use berth_client::{Client, Config};
use berth_executors::cgroups::Mounts;

/// Time allowed for the agent to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for a process to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Server and agent processes of the `berth` binary, on loopback.
pub(crate) struct Cluster {
    /// The server processes, followed by the agent process.
    processes: Vec<Process>,
    endpoints: Vec<String>,
    /// The agent's cgroup.
    cgroup: String,
}

/// The benchmarks put more into one tenant than its default share allows.
pub(super) const STATE_MEMORY: u64 = 1 << 40;

/// The cluster's CPU time, including that of exited child processes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CpuTime {
    pub(crate) servers: Duration,
    pub(crate) agent: Duration,
}

/// A child process that is killed on drop.
struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Cluster {
    /// Starts all processes with their data under `directory`, and waits until the agent is ready to run
    /// tasks.
    pub(crate) async fn start(directory: &Path, servers: usize) -> Result<Cluster> {
        Cluster::start_with_env(directory, servers, &[]).await
    }

    /// Like [`Cluster::start`], with more environment variables for all processes.
    pub(crate) async fn start_with_env(
        directory: &Path,
        servers: usize,
        env: &[(&str, &str)],
    ) -> Result<Cluster> {
        let mut cluster = Cluster::start_servers(directory, servers, env)?;

        let mut command = Command::new(binary()?);
        command
            .envs(env.iter().copied())
            .args(["agent", "--name", &agent_name(), "--server", &cluster.endpoints.join(",")])
            .args(["--metrics-listen", "127.0.0.1:0"])
            .arg("--data-dir")
            .arg(directory.join("agent"));
        cluster.processes.push(Process::start("agent", command, directory)?);

        cluster.wait_until_ready().await?;
        cluster.client()?.set_state_memory(STATE_MEMORY).await?;
        Ok(cluster)
    }

    /// Starts only the servers, without waiting for them.
    pub(crate) fn without_agent(directory: &Path, servers: usize) -> Result<Cluster> {
        Cluster::start_servers(directory, servers, &[])
    }

    fn start_servers(directory: &Path, servers: usize, env: &[(&str, &str)]) -> Result<Cluster> {
        let berth = binary()?;
        let ports = free_ports(2 * servers)?;
        let (clients, peers) = ports.split_at(servers);
        let names: Vec<String> = peers.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let endpoints = clients.iter().map(|port| format!("127.0.0.1:{port}")).collect();

        let cgroup = format!("berth-{}", agent_name());
        let mut cluster = Cluster { processes: Vec::new(), endpoints, cgroup };
        for (at, (client, peer)) in clients.iter().zip(peers).enumerate() {
            let name = format!("server-{}", at + 1);
            let mut command = Command::new(&berth);
            command
                .envs(env.iter().copied())
                .args(["server", "--peers", &names.join(",")])
                .args(["--listen", &format!("127.0.0.1:{client}")])
                .args(["--peer-listen", &format!("127.0.0.1:{peer}")])
                .args(["--metrics-listen", "127.0.0.1:0", "--insecure"])
                .arg("--socket")
                .arg(directory.join(&name).with_extension("sock"))
                .arg("--data-dir")
                .arg(directory.join(&name));
            cluster.processes.push(Process::start(&name, command, directory)?);
        }
        Ok(cluster)
    }

    pub(crate) fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Returns a client configured with all servers.
    pub(crate) fn client(&self) -> Result<Client> {
        Ok(Client::connect(Config::new(self.endpoints.clone()))?)
    }

    /// Kills the leader with SIGKILL, and returns its term.
    pub(crate) async fn kill_leader(&mut self) -> Result<u64> {
        let statuses = self.client()?.server_statuses().await;
        let leader = statuses
            .into_iter()
            .filter_map(|(_, status)| status.ok())
            .find(|status| status.role() == MemberRole::Leader)
            .context("the cluster has no leader")?;

        let position = usize::try_from(leader.member_id)? - 1;
        self.processes[position].child.kill()?;
        self.endpoints.remove(position);
        Ok(leader.term)
    }

    /// Stops all processes, the agent first.
    pub(crate) fn stop(mut self) -> Result<()> {
        while let Some(mut process) = self.processes.pop() {
            process.stop()?;
        }
        self.remove_cgroups()
    }

    /// Returns the CPU time used so far.
    pub(crate) fn cpu_time(&self) -> Result<CpuTime> {
        let mut cpu_time = CpuTime::default();
        let Some((agent, servers)) = self.processes.split_last() else { return Ok(cpu_time) };
        for server in servers {
            cpu_time.servers += server.cpu_time()?;
        }
        cpu_time.agent = agent.cpu_time()?;
        Ok(cpu_time)
    }

    /// Returns each process's CPU time.
    pub(crate) fn cpu_time_per_process(&self) -> Result<Vec<Duration>> {
        self.processes.iter().map(Process::cpu_time).collect()
    }

    /// Returns the warning count and the last warning of each process that logged any.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = (&str, String)> {
        self.processes.iter().filter_map(|process| {
            let log = std::fs::read_to_string(&process.log).ok()?;
            // These warnings are expected on every start.
            let mut lines =
                log.lines().filter(|line| !line.contains("--insecure") && !line.contains("--ui-listen"));
            let last = lines.next_back()?;
            Some((process.name.as_str(), format!("{}, last: {last}", lines.count() + 1)))
        })
    }

    /// Returns the proportional set size (PSS) of each server and then the agent, in bytes. Shared pages are
    /// divided among the processes.
    pub(crate) fn memory(&self) -> Result<Vec<u64>> {
        self.processes.iter().map(|process| memory(process.child.id(), "Pss:")).collect()
    }

    /// Like [`Cluster::memory`], without mapped files, whose share depends on the host's other processes.
    pub(crate) fn anonymous_memory(&self) -> Result<Vec<u64>> {
        self.processes.iter().map(|process| memory(process.child.id(), "Anonymous:")).collect()
    }

    /// Returns each shim's private dirty memory, in bytes. Shims are the agent's grandchildren.
    pub(crate) fn shim_memory(&self) -> Result<Vec<u64>> {
        let agent = self.processes.last().context("no agent")?.child.id();
        children(agent).flat_map(children).map(|shim| memory(shim, "Private_Dirty:")).collect()
    }

    /// Removes the cgroups that the agent leaves in place for its next start.
    fn remove_cgroups(&self) -> Result<()> {
        let mounts = Mounts::read()?;
        for mount in mounts.v1.values().chain(&mounts.unified) {
            let cgroup = mount.join(&self.cgroup);
            for path in [cgroup.join("attempts"), cgroup.join("shims"), cgroup] {
                // Co-mounted controllers share a directory.
                if path.exists() {
                    std::fs::remove_dir(&path)
                        .with_context(|| format!("cannot remove cgroup {}", path.display()))?;
                }
            }
        }
        Ok(())
    }

    async fn wait_until_ready(&mut self) -> Result<()> {
        let client = self.client()?;
        let started = Instant::now();
        loop {
            for process in &mut self.processes {
                process.check()?;
            }

            // Ignore errors, because the request fails until the cluster has a leader.
            let nodes = client.nodes().collect().await.unwrap_or_default();
            let ready = |node: &berth_client::api::NodeView| {
                let facts = node.facts.as_ref();
                node.state() == NodeState::Ready
                    && facts.is_some_and(|facts| facts.executors.iter().any(|executor| executor.ready))
            };
            if nodes.iter().any(ready) {
                return Ok(());
            }

            ensure!(
                started.elapsed() < READY_TIMEOUT,
                "no agent is ready after {} s",
                READY_TIMEOUT.as_secs()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

impl Process {
    fn start(name: &str, mut command: Command, directory: &Path) -> Result<Process> {
        let log = directory.join(format!("{name}.log"));
        let child = command
            .env("BERTH_LOG_FILTER", "warn")
            .stdin(Stdio::null())
            .stdout(File::create(&log)?)
            .stderr(File::options().append(true).open(&log)?)
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        Ok(Process { name: name.to_owned(), child, log })
    }

    /// Returns an error with the process's output if it has exited.
    fn check(&mut self) -> Result<()> {
        if let Some(status) = self.child.try_wait()? {
            let text = std::fs::read_to_string(&self.log).unwrap_or_default();
            bail!("{} exited with {status}:\n{text}", self.name);
        }
        Ok(())
    }

    /// Returns the user and system CPU time of the process and its reaped children. `/proc/PID/stat` reports
    /// these in 10 ms ticks.
    fn cpu_time(&self) -> Result<Duration> {
        let text = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id()))?;
        let (_, fields) = text.rsplit_once(')').context("invalid stat file")?;

        // These are `utime`, `stime`, `cutime` and `cstime`, counted from the end of the name (proc(5)).
        let ticks = fields.split_whitespace().skip(11).take(4).map(str::parse::<u64>);
        Ok(Duration::from_millis(10 * ticks.sum::<Result<u64, _>>()?))
    }

    /// Sends SIGTERM and waits for the process to exit.
    fn stop(&mut self) -> Result<()> {
        let status = Command::new("kill").args(["-TERM", &self.child.id().to_string()]).status()?;
        ensure!(status.success(), "cannot send SIGTERM to {}", self.name);

        let started = Instant::now();
        while started.elapsed() < STOP_TIMEOUT {
            if self.child.try_wait()?.is_some() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        bail!("timed out waiting for {} to exit", self.name)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The kill only matters if the benchmark failed. Otherwise, the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn agent_name() -> String {
    format!("bench-{}", std::process::id())
}

/// Reads a field of `/proc/PID/smaps_rollup`, in bytes.
fn memory(pid: u32, field: &str) -> Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    let kib = text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
    Ok(kib.with_context(|| format!("no {field} in smaps_rollup"))?.parse::<u64>()? * 1024)
}

fn children(parent: u32) -> impl Iterator<Item = u32> {
    let all = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    all.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(move |pid| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
        status.is_ok_and(|status| status.contains(&format!("\nPPid:\t{parent}\n")))
    })
}

/// Returns the path of the `berth` binary, which is built into the same directory.
pub(crate) fn binary() -> Result<PathBuf> {
    let path = std::env::current_exe()?.with_file_name("berth");
    ensure!(path.exists(), "{} not found; run this through `cargo xtask bench`", path.display());
    Ok(path)
}

/// Returns ports that were free a moment ago. All listeners stay open until every port is known, so that none
/// is returned twice.
fn free_ports(count: usize) -> Result<Vec<u16>> {
    let listeners: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}
