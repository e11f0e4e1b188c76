//! The `cluster` benchmark: three servers with fsync and thousands of simulated nodes. They all share this
//! host, so the leader's CPU time is more meaningful than the rates.
//!
//! The phases measure memory, peak throughput, placement latency under a backlog, and a failover. The last
//! two submit jobs at half of the measured peak rate. `size.pick(full, short)` chooses a figure for the full
//! or the short form of the benchmark.

mod load;

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use crate::baseline::{self, Baseline};
use crate::end_to_end::cluster::{self, Cluster};
use crate::end_to_end::nodes::{CORES, Nodes};
use crate::report::row::{Row, short};
use crate::report::{Report, Size};

use load::{Load, POLL_INTERVAL};

const LEADER_SECONDS_MAX: f64 = 100e-6;
const LIVE_BYTES_MAX: f64 = 1024.0;
const WAIT_SECONDS_MAX: f64 = 0.1;
const TIMEOUT: Duration = Duration::from_secs(1_800);
const IDLE_DURATION: Duration = Duration::from_secs(3);
/// How long jobs are submitted before the leader is killed.
const WARM_UP: Duration = Duration::from_secs(2);
/// How long the jobs continue once all agents are back, so that a second wave of reconnections would be counted.
const AFTERMATH: Duration = Duration::from_secs(6);
/// The niceness of the server processes. At this value, a busy server thread gets a third as much CPU as a
/// thread that runs simulated nodes.
const SERVER_NICENESS: i32 = 5;
const PUBLISHED_RATES: &str =
    "kube-scheduler 680 to 810 /s, YuniKorn 617 /s, Nomad 3,750 /s, all on much larger hardware";

struct Bench<'a> {
    size: Size,
    cluster: &'a mut Cluster,
    load: Load,
    report: &'a mut Report,
    map_updates: Baseline,
    syncs: Baseline,
}

/// Wall-clock time and leader CPU time of a workload, in seconds.
struct Cost {
    wall: f64,
    leader: f64,
}

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let count = size.pick(5_000, 200);
    // Avoid /tmp, which may be a tmpfs.
    let directory = tempfile::tempdir_in(cluster::binary()?.with_file_name(""))?;
    let map_updates = baseline::map_updates();
    let syncs = baseline::syncs(directory.path(), Duration::from_secs(1))?;

    // Use separate runtimes, so that client requests do not wait behind the simulated nodes' work.
    let node_runtime = Runtime::new()?;
    let client_runtime = Runtime::new()?;
    let mut cluster = start_servers(directory.path())?;
    let nodes = node_runtime.block_on(Nodes::start(count, cluster.endpoints(), None))?;

    report.section(&format!("three servers and {count} agents"));
    let measured = async {
        let load = Load::new(cluster.client()?).await?;
        let mut bench = Bench { size, cluster: &mut cluster, load, report, map_updates, syncs };
        // Measure memory first, before the servers have freed memory that they could reuse.
        bench.memory(count as u64 * CORES).await?;
        let rate = bench.throughput().await?;
        bench.fairness(rate / 2.0).await?;
        bench.report.note("dropped sessions", &(nodes.sessions() - count).to_string());
        bench.failover(&nodes, count, rate / 2.0).await
    };
    let measured = client_runtime.block_on(async { timeout(TIMEOUT, Box::pin(measured)).await });

    // Report the warnings before any failure, because they may explain it.
    for (server, warnings) in cluster.warnings() {
        report.note(&format!("warnings from {server}"), &warnings);
    }
    node_runtime.block_on(nodes.stop())?;
    measured.context("timed out waiting for the tasks")??;
    cluster.stop()
}

/// Starts the servers at a lower priority than the nodes. Real agents have their own hosts, but here they
/// share a few threads. If the servers starve those threads, agents miss heartbeats and their nodes are
/// declared lost.
fn start_servers(directory: &Path) -> Result<Cluster> {
    // On Linux, niceness is per thread and is inherited by child processes.
    let start = || {
        rustix::process::nice(SERVER_NICENESS)?;
        Cluster::without_agent(directory, 3)
    };
    thread::scope(|scope| scope.spawn(start).join())
        .ok()
        .context("the thread that starts the servers panicked")?
}

impl Bench<'_> {
    /// Measures the idle leader, and then the memory that servers need with tasks on all `cores`.
    async fn memory(&mut self, cores: u64) -> Result<()> {
        let do_nothing = async {
            sleep(IDLE_DURATION).await;
            Ok(())
        };
        let idle = self.cost(do_nothing).await?;
        self.report.note("idle leader CPU", &format!("{} of a core", short(idle.leader / idle.wall)));

        let before = self.cluster.memory()?;
        let (run, live) = self.load.fill(cores).await?;
        let after = self.cluster.memory()?;
        let grown = after.into_iter().zip(before).map(|(now, before)| now.saturating_sub(before));
        let bytes = grown.max().unwrap_or(0) as f64 / live as f64;

        self.report.note("live tasks", &live.to_string());
        self.report.limit(Row::size("server memory per live task", bytes, &Baseline::KIB), LIVE_BYTES_MAX);
        self.load.cancel(&run).await
    }

    /// Returns the throughput in jobs per second.
    async fn throughput(&mut self) -> Result<f64> {
        let (jobs, tasks) = self.size.pick((100_000, 1_000_000), (2_000, 20_000));
        let jobs_cost = self.cost(self.load.jobs(jobs)).await?;
        self.report_cost("one-task jobs", jobs, &jobs_cost);

        let array_cost = self.cost(self.load.array(tasks)).await?;
        self.report_cost("array tasks", tasks, &array_cost);
        self.report.note("published by others", PUBLISHED_RATES);

        let each = (jobs_cost.leader + array_cost.leader) / f64::from(jobs + tasks);
        self.report.limit(Row::time("leader CPU time per task", each, &self.map_updates), LEADER_SECONDS_MAX);
        Ok(f64::from(jobs) / jobs_cost.wall)
    }

    fn report_cost(&mut self, name: &str, count: u32, cost: &Cost) {
        self.report.row(Row::rate(name, f64::from(count) / cost.wall, &self.syncs));
        let each = short(cost.leader * 1e6 / f64::from(count));
        self.report.note(&format!("leader CPU time for each of {count}"), &format!("{each} µs"));
    }

    /// Measures how long jobs wait for placement while another tenant has a backlog.
    async fn fairness(&mut self, rate: f64) -> Result<()> {
        let waits = self.load.with_backlog(rate, Duration::from_secs(self.size.pick(20, 3))).await?;
        self.report.section(&format!("{} jobs per second while another tenant has a backlog", short(rate)));
        self.report.note("intended submit time to placement", &waits.since_due.to_string());
        self.report.note("accepted by the leader to placement", &waits.since_accepted.to_string());

        let p99 = waits.since_accepted.per_mille(990).as_secs_f64();
        self.report
            .limit(Row::time("p99 placement latency under a backlog", p99, &self.syncs), WAIT_SECONDS_MAX);
        Ok(())
    }

    /// Kills the leader while all `count` nodes run tasks, and `rate` jobs arrive per second.
    async fn failover(&mut self, nodes: &Nodes, count: usize, rate: f64) -> Result<()> {
        let live = self.load.occupy(count).await?;
        self.report
            .section(&format!("the leader is killed under {live} tasks and {} jobs per second", short(rate)));
        let stopped_before = nodes.stopped_tasks();
        let sessions_before = nodes.sessions();
        let epochs_before = nodes.epochs();

        let outage = async {
            sleep(WARM_UP).await;
            let term = self.cluster.kill_leader().await?;
            let killed = Instant::now();
            while !nodes.have_leader_after(term) {
                sleep(POLL_INTERVAL).await;
            }
            let outage = killed.elapsed();
            sleep(AFTERMATH).await;
            anyhow::Ok(outage)
        };
        let (outage, failed) = self.load.submit_during(rate, Box::pin(outage)).await?;
        self.report.note("time until all agents are back", &format!("{} s", short(outage.as_secs_f64())));
        self.report.note("failed submissions", &failed.to_string());

        // A task could still be stopped after its node is back, so the surviving servers finish the jobs first.
        self.load = Load::new(self.cluster.client()?).await?;

        // The one run that remains is that of the long-running tasks.
        self.load.wait_for_active_runs(1).await?;
        let stopped = nodes.stopped_tasks() - stopped_before;

        // A node that was declared lost has registered again, which gave it a new epoch.
        let lost =
            nodes.epochs().into_iter().zip(epochs_before).filter(|(now, before)| now != before).count();

        self.report.note("nodes declared lost", &lost.to_string());
        self.report.note("new sessions", &(nodes.sessions() - sessions_before).to_string());
        self.report.note("tasks stopped", &stopped.to_string());
        ensure!(stopped == 0, "the failover has stopped {stopped} tasks");
        Ok(())
    }

    /// Runs `work` and measures its wall-clock time and the leader's CPU time. Leadership can change, so the
    /// busiest server in each second is counted as the leader, which gives an upper bound.
    async fn cost(&self, work: impl Future<Output = Result<()>>) -> Result<Cost> {
        let mut work = Box::pin(work);
        let mut before = self.cluster.cpu_time_per_process()?;
        let started = Instant::now();
        let mut leader = Duration::ZERO;

        loop {
            let ended = timeout(Duration::from_secs(1), &mut work).await.ok().transpose()?;
            let now = self.cluster.cpu_time_per_process()?;
            leader += now.iter().zip(before).map(|(now, before)| *now - before).max().unwrap_or_default();
            before = now;

            if ended.is_some() {
                return Ok(Cost { wall: started.elapsed().as_secs_f64(), leader: leader.as_secs_f64() });
            }
        }
    }
}
