//! Runs a daily job in each of 10,000 tenants for 100 days, and then reads their usage. Uses the server's calendar,
//! planner and state machine, without the Raft log.
//!
//! `size.pick(full, short)` chooses a figure for the full or the short form of the benchmark.

use std::time::Instant;

use anyhow::{Result, ensure};
use berth_calendar::ScheduleCache;
use berth_planner::due;
use berth_state::metering::{UsageReport, day_of, start_of_day};
use berth_state::testing::submit;
use berth_types::command::{AttemptUpdate, Command, TRANSITIONS_MAX, TenantInTree};
use berth_types::fixtures::{test_job, test_task};
use berth_types::job_spec::{JobSpec, Overlap, Pattern, Recurrence, Schedule};
use berth_types::model::{USAGE_RETENTION_DAYS, Usage};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;

use crate::baseline::{self, Baseline, resident_bytes};
use crate::in_process::growth::Cluster;
use crate::report::row::{Kind, Row};
use crate::report::{Report, Size};

const HOUR: Millis = Millis::from_secs(3600);
const TENANTS_PER_REQUEST: usize = 1_000;

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let tenants: u32 = size.pick(10_000, 500);
    report.section(&format!("{tenants} tenants with a daily job for {USAGE_RETENTION_DAYS} days"));

    let mut cluster = Cluster::new();
    let mut plans = ScheduleCache::default();
    let before = resident_bytes()?;
    let first = day_of(cluster.driver.now()) + 1;
    let days = first..first + USAGE_RETENTION_DAYS;
    add_tenants(&mut cluster, tenants);
    fire(&mut cluster, &mut plans);

    let mut seconds = Vec::new();
    for day in days.clone() {
        let started = Instant::now();
        run_day(&mut cluster, &mut plans, day, tenants)?;
        seconds.push(started.elapsed().as_secs_f64());
    }
    let memory = resident_bytes()?.saturating_sub(before) as f64;

    let state = cluster.driver.state();
    let started = Instant::now();
    let usage = UsageReport::new(state, days, state.time());
    let rows: usize = state.tables().tenants().iter().map(|(tenant, _)| usage.of(*tenant).len()).sum();
    let reading = started.elapsed().as_secs_f64();

    // The report has one row per tenant and day, which is also the number of runs.
    ensure!(rows as u64 == u64::from(tenants) * USAGE_RETENTION_DAYS, "the report has {rows} rows");

    let total: f64 = seconds.iter().sum();
    report.note("all days", &Kind::Time.format(total));
    report.note("reading all usage", &Kind::Time.format(reading));
    report.note("resident memory, with run history", &Kind::Size.format(memory));
    report.note("charged state memory", &Kind::Size.format(state.state_memory_used() as f64));
    report.note("usage records", &state.tables().usage_weeks().len().to_string());

    let plain = baseline::map_updates();
    let first_day = Baseline::from_seconds("the first day", seconds[0]);
    report.row(Row::rate("daily runs", rows as f64 / total, &plain));
    report.row(Row::time("the last day", seconds[seconds.len() - 1], &first_day));
    report.row(Row::rate("usage rows read", rows as f64 / reading, &plain));
    report.row(Row::size("memory per tenant", memory / f64::from(tenants), &Baseline::KIB));
    Ok(())
}

/// Creates children of one tenant, each with a job that runs at noon.
fn add_tenants(cluster: &mut Cluster, count: u32) {
    let names: Vec<String> = (0..count).map(|number| format!("customer-{number}")).collect();
    for batch in names.chunks(TENANTS_PER_REQUEST) {
        let children =
            batch.iter().map(|name| TenantInTree { parent: "default".into(), ..TenantInTree::new(name) });
        cluster.apply([Command::replace_tenants(children.collect(), false)]);
    }

    let mut task = test_task("work", &[]);
    task.resources.insert("memory".to_owned(), 1 << 20);
    let noon = Recurrence::new(Pattern::Cron("0 12 * * *".to_owned()));
    let job = JobSpec { schedule: Some(Schedule::new(noon, Overlap::Skip)), ..test_job("daily", vec![task]) };
    cluster.apply(names.into_iter().map(|tenant| submit(JobSpec { tenant, ..job.clone() }, None)));
}

fn run_day(cluster: &mut Cluster, plans: &mut ScheduleCache, day: u64, tenants: u32) -> Result<()> {
    // A whole day without a command would look like an outage, and hold retention.
    cluster.driver.advance_to(start_of_day(day));
    cluster.apply([Command::Advance]);

    let noon = start_of_day(day) + Millis(12 * HOUR.0);
    cluster.driver.advance_to(noon);
    fire(cluster, plans);

    // The end is in the future, so each attempt is metered until its report is applied.
    let ended = AttemptUpdate::Ended {
        reason: EndReason::Succeeded,
        started: Some(noon),
        at: noon + HOUR,
        output: "".into(),
        usage: Usage::default(),
        failure_source: FailureSource::Task,
        stopped: false,
        progress: None,
    };
    cluster.place_tasks(tenants, &ended)
}

/// Fires all due schedules, as the leader does.
fn fire(cluster: &mut Cluster, plans: &mut ScheduleCache) {
    loop {
        let fires = due::fires(cluster.driver.state(), plans, cluster.driver.now(), TRANSITIONS_MAX);
        if fires.is_empty() {
            return;
        }
        cluster.apply([Command::Fire(fires)]);
    }
}
