//! Starts and stops the server and agent processes of a benchmark.

use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use berth_client::api::NodeState;
use berth_client::{Client, Config};
use berth_executors::cgroups::Mounts;

/// How long a cluster may take until its agent is ready.
const READY_MAX: Duration = Duration::from_secs(60);
/// How long a process may take to stop after it was asked to.
const STOP_MAX: Duration = Duration::from_secs(20);

/// Servers and an agent as processes of the product's binary, on loopback.
pub(crate) struct Cluster {
    /// The servers, then the agent.
    processes: Vec<Process>,
    endpoints: Vec<String>,
    /// The control group of the agent.
    group: String,
}

/// The processor time of the cluster, including that of programs that have ended.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Used {
    pub(crate) servers: Duration,
    pub(crate) agent: Duration,
}

/// A process that is killed when its owner is dropped.
struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Cluster {
    /// Starts all processes with their files below `directory`, and waits until the agent is ready to run
    /// programs.
    pub(crate) async fn start(directory: &Path, servers: usize) -> Result<Cluster> {
        let mut cluster = Cluster::without_agent(directory, servers)?;
        let mut command = Command::new(binary()?);
        command
            .args(["agent", "--name", &agent_name(), "--server", &cluster.endpoints.join(",")])
            .args(["--metrics-listen", "127.0.0.1:0"])
            .arg("--data-dir")
            .arg(directory.join("agent"));
        cluster.processes.push(Process::start("agent", command, directory)?);
        cluster.until_ready().await?;
        Ok(cluster)
    }

    /// Starts only the servers, and does not wait for them.
    pub(crate) fn without_agent(directory: &Path, servers: usize) -> Result<Cluster> {
        let berth = binary()?;
        let ports = free_ports(2 * servers)?;
        let (clients, peers) = ports.split_at(servers);
        let members: Vec<String> =
            (1..).zip(peers).map(|(id, port)| format!("{id}=127.0.0.1:{port}")).collect();
        let endpoints = clients.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let group = format!("berth-{}", agent_name());
        let mut cluster = Cluster { processes: Vec::new(), endpoints, group };
        for (at, (client, peer)) in clients.iter().zip(peers).enumerate() {
            let name = format!("server-{}", at + 1);
            let mut command = Command::new(&berth);
            command
                .args(["server", "--id", &(at + 1).to_string(), "--member", &members.join(",")])
                .args([
                    "--listen",
                    &format!("127.0.0.1:{client}"),
                    "--peer-listen",
                    &format!("127.0.0.1:{peer}"),
                ])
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

    /// A client that knows all servers.
    pub(crate) fn client(&self) -> Result<Client> {
        Ok(Client::connect(Config::new(self.endpoints.clone()))?)
    }

    /// Stops all processes, the agent first.
    pub(crate) fn stop(mut self) -> Result<()> {
        while let Some(mut process) = self.processes.pop() {
            process.stop()?;
        }
        self.remove_groups()
    }

    /// The processor time used so far.
    pub(crate) fn used(&self) -> Result<Used> {
        let mut used = Used::default();
        let Some((agent, servers)) = self.processes.split_last() else { return Ok(used) };
        for server in servers {
            used.servers += server.used()?;
        }
        used.agent = agent.used()?;
        Ok(used)
    }

    /// The processor time of each process.
    pub(crate) fn used_by_each(&self) -> Result<Vec<Duration>> {
        self.processes.iter().map(Process::used).collect()
    }

    /// For each process that has logged warnings, their number and the last one.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = (&str, String)> {
        self.processes.iter().filter_map(|process| {
            let log = std::fs::read_to_string(&process.log).ok()?;
            // Every start of this cluster warns of these.
            let mut lines =
                log.lines().filter(|line| !line.contains("--insecure") && !line.contains("--page-listen"));
            let last = lines.next_back()?;
            Some((process.name.as_str(), format!("{}, the last: {last}", lines.count() + 1)))
        })
    }

    /// The memory of the servers and then of the agent, in bytes. Processes share the pages of their program;
    /// each page counts in equal parts for all of them.
    pub(crate) fn memory(&self) -> Result<Vec<u64>> {
        self.processes.iter().map(|process| memory(process.child.id(), "Pss:")).collect()
    }

    /// The memory that each shim has for itself alone, in bytes. Shims are the grandchildren of the agent.
    pub(crate) fn memory_of_shims(&self) -> Result<Vec<u64>> {
        let agent = self.processes.last().context("no agent")?.child.id();
        children(agent).flat_map(children).map(|shim| memory(shim, "Private_Dirty:")).collect()
    }

    /// An agent keeps its control groups for its next start. Here there is no next start.
    fn remove_groups(&self) -> Result<()> {
        let mounts = Mounts::read()?;
        for mount in mounts.v1.values().chain(&mounts.unified) {
            let group = mount.join(&self.group);
            for path in [group.join("attempts"), group.join("shims"), group] {
                // Controllers that are mounted together have one directory.
                if path.exists() {
                    std::fs::remove_dir(&path).with_context(|| format!("{} is in use", path.display()))?;
                }
            }
        }
        Ok(())
    }

    async fn until_ready(&mut self) -> Result<()> {
        let client = self.client()?;
        let began = Instant::now();
        loop {
            for process in &mut self.processes {
                process.check()?;
            }
            // Until the cluster has a leader, the client gets no answer.
            let nodes = client.nodes().collect().await.unwrap_or_default();
            let ready = |node: &berth_client::api::NodeView| {
                let facts = node.facts.as_ref();
                node.state() == NodeState::Ready
                    && facts.is_some_and(|facts| facts.executors.iter().any(|executor| executor.ready))
            };
            if nodes.iter().any(ready) {
                return Ok(());
            }
            ensure!(began.elapsed() < READY_MAX, "no agent is ready after {} s", READY_MAX.as_secs());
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

    /// Fails with the output of the process when the process has ended.
    fn check(&mut self) -> Result<()> {
        if let Some(status) = self.child.try_wait()? {
            let text = std::fs::read_to_string(&self.log).unwrap_or_default();
            bail!("{} ended with {status}:\n{text}", self.name);
        }
        Ok(())
    }

    /// The processor time of the process and of its children that have ended. These are four fields of its
    /// `stat` file, in ticks of a hundredth of a second.
    fn used(&self) -> Result<Duration> {
        let text = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id()))?;
        let (_, fields) = text.rsplit_once(')').context("a process without a name")?;
        let ticks = fields.split_whitespace().skip(11).take(4).map(str::parse::<u64>);
        Ok(Duration::from_millis(10 * ticks.sum::<Result<u64, _>>()?))
    }

    /// Asks the process to stop, and waits until it has ended.
    fn stop(&mut self) -> Result<()> {
        let asked = Command::new("kill").args(["-TERM", &self.child.id().to_string()]).status()?;
        ensure!(asked.success(), "cannot ask {} to stop", self.name);
        let began = Instant::now();
        while began.elapsed() < STOP_MAX {
            if self.child.try_wait()?.is_some() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        bail!("{} does not stop", self.name)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // This only matters after a failure; a process that was stopped has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn agent_name() -> String {
    format!("bench-{}", std::process::id())
}

/// One of the kernel's sums over the memory of a process, in bytes.
fn memory(pid: u32, sum: &str) -> Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    let kib = text.lines().find_map(|line| line.strip_prefix(sum)?.split_whitespace().next());
    Ok(kib.with_context(|| format!("the kernel says no {sum}"))?.parse::<u64>()? * 1024)
}

fn children(parent: u32) -> impl Iterator<Item = u32> {
    let all = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    all.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(move |pid| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
        status.is_ok_and(|status| status.contains(&format!("\nPPid:\t{parent}\n")))
    })
}

/// The product's binary, which is built next to this one.
pub(crate) fn binary() -> Result<PathBuf> {
    let path = std::env::current_exe()?.with_file_name("berth");
    ensure!(path.exists(), "{} is missing: start this with `cargo xtask bench`", path.display());
    Ok(path)
}

/// Ports that were free a moment ago. All listeners stay open until all ports are known, so that no port is
/// returned twice.
fn free_ports(count: usize) -> Result<Vec<u16>> {
    let held: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    held.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}
