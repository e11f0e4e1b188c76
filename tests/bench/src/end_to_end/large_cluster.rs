//! The `cluster` benchmark: three servers with fsync, and thousands of simulated nodes. They share this machine, so the
//! leader's CPU time is more meaningful than the rates.

mod load;

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use crate::baseline::{self, Baseline};
use crate::end_to_end::cluster::{self, Cluster};
use crate::end_to_end::nodes::{CORES, Nodes};
use crate::report::row::{Row, short};
use crate::report::{Report, Size};

use load::Load;

const LEADER_SECONDS_MAX: f64 = 100e-6;
const LIVE_BYTES_MAX: f64 = 1024.0;
const WAIT_SECONDS_MAX: f64 = 0.1;
const DONE_MAX: Duration = Duration::from_secs(1_800);
const IDLE: Duration = Duration::from_secs(3);
/// With this niceness a busy thread of a server gets a third of what a thread of the nodes gets.
const SERVER_NICENESS: i32 = 5;
const OTHERS: &str =
    "kube-scheduler 680 to 810 /s, YuniKorn 617 /s, Nomad 3,750 /s, each on far larger machines";

struct Bench<'a> {
    size: Size,
    cluster: &'a Cluster,
    load: Load,
    report: &'a mut Report,
    changes: Baseline,
    syncs: Baseline,
}

/// What some work has cost, in seconds.
struct Cost {
    wall: f64,
    leader: f64,
}

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let count = size.pick(5_000, 200);
    // Not in /tmp, which may be in memory.
    let directory = tempfile::tempdir_in(cluster::binary()?.with_file_name(""))?;
    let (changes, syncs) = (baseline::changes(), baseline::syncs(directory.path(), Duration::from_secs(1))?);
    // The clients do not wait behind the nodes.
    let (of_nodes, of_clients) = (Runtime::new()?, Runtime::new()?);
    let cluster = start_servers(directory.path())?;
    let nodes = of_nodes.block_on(Nodes::start(count, cluster.endpoints(), None))?;
    report.section(&format!("three servers and {count} agents"));
    let measured = async {
        let load = Load::new(cluster.client()?).await?;
        let mut bench = Bench { size, cluster: &cluster, load, report, changes, syncs };
        // This is first, because later the servers have freed memory to use again.
        bench.memory(count as u64 * CORES).await?;
        let rate = bench.throughput().await?;
        bench.fairness(rate / 2.0).await
    };
    let measured = of_clients.block_on(async { timeout(DONE_MAX, Box::pin(measured)).await });
    report.tell("sessions that broke", &(nodes.sessions() - count).to_string());
    for (server, warnings) in cluster.warnings() {
        report.tell(&format!("warnings of {server}"), &warnings);
    }
    of_nodes.block_on(nodes.stop())?;
    measured.context("the tasks took too long")??;
    cluster.stop()
}

/// Starts the servers at a lower priority than the nodes. Real agents have a machine each. Here all share a few threads,
/// and if those wait behind the servers, the agents are silent and their nodes are lost.
fn start_servers(directory: &Path) -> Result<Cluster> {
    // On Linux each thread has a niceness of its own, which its children inherit.
    let start = || {
        rustix::process::nice(SERVER_NICENESS)?;
        Cluster::without_agent(directory, 3)
    };
    thread::scope(|scope| scope.spawn(start).join()).ok().context("the start of the servers has panicked")?
}

impl Bench<'_> {
    async fn memory(&mut self, cores: u64) -> Result<()> {
        let idle = self
            .cost(async {
                sleep(IDLE).await;
                Ok(())
            })
            .await?;
        self.report
            .tell("the leader, without tasks", &format!("{} of a core", short(idle.leader / idle.wall)));
        let before = self.cluster.memory()?;
        let (run, live) = self.load.fill(cores).await?;
        let grown =
            self.cluster.memory()?.into_iter().zip(before).map(|(now, before)| now.saturating_sub(before));
        let bytes = grown.max().unwrap_or(0) as f64 / live as f64;
        self.report.tell("live tasks", &live.to_string());
        self.report.limit(Row::size("a server's memory a live task", bytes, &Baseline::KIB), LIVE_BYTES_MAX);
        self.load.cancel(&run).await
    }

    /// Returns how many jobs a second were done.
    async fn throughput(&mut self) -> Result<f64> {
        let (jobs, tasks) = self.size.pick((100_000, 1_000_000), (2_000, 20_000));
        let of_jobs = self.cost(self.load.jobs(jobs)).await?;
        self.tell("one-task jobs", jobs, &of_jobs);
        let of_array = self.cost(self.load.array(tasks)).await?;
        self.tell("tasks of an array", tasks, &of_array);
        self.report.tell("what others publish", OTHERS);
        let each = (of_jobs.leader + of_array.leader) / f64::from(jobs + tasks);
        self.report
            .limit(Row::time("the leader's processor time a task", each, &self.changes), LEADER_SECONDS_MAX);
        Ok(f64::from(jobs) / of_jobs.wall)
    }

    fn tell(&mut self, what: &str, count: u32, cost: &Cost) {
        self.report.row(Row::rate(what, f64::from(count) / cost.wall, &self.syncs));
        let each = short(cost.leader * 1e6 / f64::from(count));
        self.report.tell(&format!("the leader, for each of {count}"), &format!("{each} µs"));
    }

    async fn fairness(&mut self, rate: f64) -> Result<()> {
        let waits = self.load.beside_backlog(rate, Duration::from_secs(self.size.pick(20, 3))).await?;
        self.report.section(&format!("{} jobs a second beside the backlog of another tenant", short(rate)));
        self.report.tell("from due at the client to placed", &waits.since_due.to_string());
        self.report.tell("from taken by the leader to placed", &waits.since_taken.to_string());
        let p99 = waits.since_taken.per_mille(990).as_secs_f64();
        self.report.limit(Row::time("p99 of the wait beside a backlog", p99, &self.syncs), WAIT_SECONDS_MAX);
        Ok(())
    }

    /// The leader may change, so the busiest server of each second counts. That is never less than the leader has used.
    async fn cost(&self, work: impl Future<Output = Result<()>>) -> Result<Cost> {
        let mut work = Box::pin(work);
        let (mut before, began, mut leader) = (self.cluster.used_by_each()?, Instant::now(), Duration::ZERO);
        loop {
            let ended = timeout(Duration::from_secs(1), &mut work).await.ok().transpose()?;
            let now = self.cluster.used_by_each()?;
            leader += now.iter().zip(before).map(|(now, before)| *now - before).max().unwrap_or_default();
            before = now;
            if ended.is_some() {
                return Ok(Cost { wall: began.elapsed().as_secs_f64(), leader: leader.as_secs_f64() });
            }
        }
    }
}
