//! Client workloads for the `cluster` benchmark.
//!
//! The tasks are simulated, on nodes with 16 cores and 64 GiB. `spec(name, count, cpu_milli, runs_for)` takes
//! CPU in thousandths of a core, so 1000 is one core.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use berth_agent::clock::Now;
use berth_client::api::{RunStatus, TenantSpec};
use berth_client::{Client, RunFilter, TaskFilter, time};
use berth_types::fixtures::{test_job, test_task};
use berth_types::job_spec::{COUNT_MAX, Count, JobSpec, ProgramSpec, TaskSpec};
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Millis;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep, sleep_until};

use crate::end_to_end::specs;
use crate::report::row::Distribution;

/// Number of tenants that the jobs are spread across, because submissions are rate limited per tenant.
const TENANTS: u32 = 8;
const IN_FLIGHT: usize = 256;
const SHORT: Millis = Millis(10);
const LONG: Millis = Millis::from_secs(3_600);
const LONG_TASKS_PER_CORE: u64 = 4;
/// This many tasks of this size leave a node only the memory for a few small jobs, so that no node is idle.
const RESIDENTS_PER_NODE: usize = 32;
const RESIDENT_BYTES: u64 = 2_000 << 20;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Load {
    client: Client,
}

/// Placement latencies.
pub(super) struct Latencies {
    /// Latency measured from the time at which the client was due to submit the job.
    pub(super) since_due: Distribution,
    pub(super) since_accepted: Distribution,
}

impl Load {
    pub(super) async fn new(client: Client) -> Result<Load> {
        for number in 0..TENANTS {
            client.apply_tenant(TenantSpec { name: tenant(number), ..TenantSpec::default() }).await?;
        }
        client.set_state_memory(crate::end_to_end::cluster::STATE_MEMORY).await?;
        Ok(Load { client })
    }

    /// Fills all cores with long-running tasks. Returns the run ID and the task count once the last task has
    /// started.
    pub(super) async fn fill(&self, cores: u64) -> Result<(String, u64)> {
        let count = u32::try_from(cores * LONG_TASKS_PER_CORE)?;
        let run = self.start(spec("long", Count::Fixed(count), 1000 / LONG_TASKS_PER_CORE, LONG)).await?;
        self.wait_for_last_start(&run, count).await?;
        Ok((run, count.into()))
    }

    /// Starts long-running tasks on every node, and leaves room for small jobs. Returns the number of tasks.
    pub(super) async fn occupy(&self, nodes: usize) -> Result<u32> {
        let count = u32::try_from(nodes * RESIDENTS_PER_NODE)?;
        let mut residents = spec("resident", Count::Fixed(count), 1000 / LONG_TASKS_PER_CORE, LONG);
        residents.tasks[0].resources.insert(MEMORY.into(), RESIDENT_BYTES);

        let run = self.start(residents).await?;
        self.wait_for_last_start(&run, count).await?;
        Ok(count)
    }

    /// Submits `rate` jobs per second while `work` runs. Returns its result, and the number of submissions that failed.
    pub(super) async fn submit_during<T>(
        &self,
        rate: f64,
        work: impl Future<Output = Result<T>>,
    ) -> Result<(T, u32)> {
        let started = Instant::now();
        let failed = Cell::new(0_u32);
        let submit = async |number: u32| {
            sleep_until(started + Duration::from_secs_f64(f64::from(number) / rate)).await;
            if self.start(small("steady", number)).await.is_err() {
                failed.set(failed.get() + 1);
            }
        };
        let submissions = stream::iter(0..u32::MAX).for_each_concurrent(IN_FLIGHT, submit);

        tokio::select! {
            result = work => Ok((result?, failed.get())),
            () = submissions => bail!("ran out of jobs to submit"),
        }
    }

    async fn wait_for_last_start(&self, run: &str, count: u32) -> Result<()> {
        let last = TaskFilter { task: Some("work".into()), index: Some(count - 1), ..TaskFilter::default() };
        loop {
            let tasks = self.client.tasks(run, last.clone()).collect().await?;
            if tasks.iter().flat_map(|task| &task.attempts).any(|attempt| attempt.started_at.is_some()) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Cancels a run, and waits until no run is active.
    pub(super) async fn cancel(&self, run: &str) -> Result<()> {
        self.client.cancel(run).await?;
        self.wait_for_active_runs(0).await
    }

    /// Runs `count` jobs with one short task each to completion.
    pub(super) async fn jobs(&self, count: u32) -> Result<()> {
        let submit = async |number| self.start(small("job", number)).await.map(drop);
        stream::iter(0..count).map(Ok).try_for_each_concurrent(IN_FLIGHT, submit).await?;
        self.wait_for_active_runs(0).await
    }

    /// Runs an array of short tasks to completion.
    pub(super) async fn array(&self, count: u32) -> Result<()> {
        self.start(spec("array", Count::Fixed(count), 1000, SHORT)).await?;
        self.wait_for_active_runs(0).await
    }

    /// Submits `rate` jobs per second for `duration`, while another tenant always has queued tasks.
    pub(super) async fn with_backlog(&self, rate: f64, duration: Duration) -> Result<Latencies> {
        // Four arrays of the maximum size keep the queue full throughout the measurement.
        let mut backlog = spec("backlog", Count::Fixed(COUNT_MAX), 1000, SHORT);
        let array = |name: &str| TaskSpec { name: name.into(), ..backlog.tasks[0].clone() };
        backlog.tasks = ["a", "b", "c", "d"].map(array).into();
        let backlog = self.start(backlog).await?;

        let started = Instant::now();
        let started_ms = Now::read().wall.0;
        let due = (0..u32::MAX).map(|number| (number, Duration::from_secs_f64(f64::from(number) / rate)));
        let submits = stream::iter(due.take_while(|(_, due)| *due < duration)).map(async |(number, due)| {
            sleep_until(started + due).await;
            let run = self.start(small("beside", number)).await?;
            anyhow::Ok((run, Duration::from_millis(started_ms) + due))
        });
        let runs: Vec<_> = submits.buffer_unordered(IN_FLIGHT).try_collect().await?;

        // Only the backlog's run remains, and it must still have queued tasks.
        self.wait_for_active_runs(1).await?;
        let steps = self.client.run(&backlog).await?.steps;
        ensure!(steps.iter().any(|step| step.ready > 0), "the backlog drained too early");
        self.cancel(&backlog).await?;

        let latencies = stream::iter(runs).map(async |(run, due)| {
            let accepted = Duration::from_millis(time::timestamp_ms(self.client.run(&run).await?.created_at));
            let tasks = self.client.tasks(&run, TaskFilter::default()).collect().await?;
            let placed = tasks
                .iter()
                .flat_map(|task| &task.attempts)
                .map(|attempt| time::timestamp_ms(attempt.placed_at))
                .min();
            let placed = Duration::from_millis(placed.context("a job has no attempt")?);
            anyhow::Ok((placed.saturating_sub(due), placed.saturating_sub(accepted)))
        });
        let (due, accepted) = latencies.buffer_unordered(IN_FLIGHT).try_collect::<(Vec<_>, Vec<_>)>().await?;
        Ok(Latencies { since_due: Distribution::new(due), since_accepted: Distribution::new(accepted) })
    }

    async fn start(&self, spec: JobSpec) -> Result<String> {
        Box::pin(self.client.submit(specs::submit(spec).start())).await?.run.context("no run was started")
    }

    /// Waits until every server reports at most `runs` active runs. Fails if any run failed.
    pub(super) async fn wait_for_active_runs(&self, runs: u64) -> Result<()> {
        loop {
            let statuses = self.client.server_statuses().await;
            if statuses
                .iter()
                .all(|(_, status)| status.as_ref().is_ok_and(|status| status.active_runs <= runs))
            {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }

        let failed = RunFilter { statuses: vec![RunStatus::Failed], ..RunFilter::default() };
        let failed = self.client.runs(failed).collect().await?;
        ensure!(failed.is_empty(), "{} runs failed", failed.len());
        Ok(())
    }
}

fn tenant(number: u32) -> String {
    format!("team-{}", number % TENANTS)
}

fn small(name: &str, number: u32) -> JobSpec {
    JobSpec { tenant: tenant(number), ..spec(&format!("{name}-{number}"), Count::Single, 1000, SHORT) }
}

/// Returns a job in the default tenant.
fn spec(name: &str, count: Count, cpu_milli: u64, runs_for: Millis) -> JobSpec {
    let resources = [(CPU.into(), cpu_milli), (MEMORY.into(), 256 << 20)].into();
    let mut task = TaskSpec { count, resources, on_disconnect: None, ..test_task("work", &[]) };
    if let ProgramSpec::Fake(program) = &mut task.program {
        program.runs_for = runs_for;
    }
    test_job(name, vec![task])
}
