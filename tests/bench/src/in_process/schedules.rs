//! Measures the memory of 1,000,000 idle schedules, and how fast 100,000 simultaneously due schedules become
//! runs. Uses the server's calendar and state machine, without the Raft log.
//!
//! `size.pick(full, short)` chooses a figure for the full or the short form of the benchmark.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use berth_calendar::ScheduleCache;
use berth_planner::due;
use berth_types::command::{Command, Submit, TRANSITIONS_MAX};
use berth_types::fixtures;
use berth_types::job_spec::{Calendar, JobSpec, Overlap, Pattern, Recurrence, Schedule, ScheduleOwner};
use berth_types::time::Timestamp;

use crate::baseline::{self, Baseline, resident_bytes};
use crate::in_process::state::driver::{Driver, Measurement};
use crate::report::row::{Distribution, Row};
use crate::report::{Report, Size};

const BODIES: u32 = 1_000;
/// Limit for resident memory per idle schedule, in bytes.
const SCHEDULE_BYTES_MAX: f64 = 600.0;
/// Minimum number of runs created per second.
const FIRE_RATE_MIN: f64 = 33_333.0;
/// Maximum time that one command may block the state machine, in seconds.
const COMMAND_SECS_MAX: f64 = 0.05;

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let (idle, due) = size.pick((1_000_000, 100_000), (200_000, 20_000));
    let mut plans = ScheduleCache::default();

    // Measure memory first, because reusing previously freed memory would hide the growth.
    measure_idle_memory(idle, &mut plans, report)?;
    measure_firing(due, &mut plans, report);
    measure_next_time(&mut plans, report);
    Ok(())
}

fn measure_idle_memory(idle: u32, plans: &mut ScheduleCache, report: &mut Report) -> Result<()> {
    report.section(&format!("{idle} idle schedules with {BODIES} distinct task definitions"));
    let mut driver = Driver::new();
    let before = resident_bytes()?;
    submit(&mut driver, "idle", idle, &Pattern::Cron("0 2 * * *".to_owned()), BODIES);
    fire(&mut driver, plans, &mut Vec::new());

    let each = resident_bytes()?.saturating_sub(before) as f64 / f64::from(idle);
    report.limit(Row::size("memory per idle schedule", each, &Baseline::KIB), SCHEDULE_BYTES_MAX);
    Ok(())
}

fn measure_firing(due: u32, plans: &mut ScheduleCache, report: &mut Report) {
    report.section(&format!("{due} schedules due simultaneously"));
    let mut driver = Driver::new();

    // 2027-01-15 12:00 UTC, well after the driver's initial time. The first `fire` therefore starts no run.
    let noon = Timestamp(1_800_014_400_000);
    submit(&mut driver, "due", due, &Pattern::At(noon), 100);
    fire(&mut driver, plans, &mut Vec::new());
    driver.advance_to(noon);

    let mut durations = Vec::new();
    let started = Instant::now();
    fire(&mut driver, plans, &mut durations);
    let elapsed = started.elapsed().as_secs_f64();
    assert_eq!(driver.state().tables().runs().len(), due as usize);

    report.note("commands", &format!("{} with at most {TRANSITIONS_MAX} changes", durations.len()));
    let plain = baseline::map_updates();
    report.limit(Row::rate("due schedules fired", f64::from(due) / elapsed, &plain), FIRE_RATE_MIN);
    let durations = Distribution::new(durations);
    report.limit(Row::time("slowest command", durations.max().as_secs_f64(), &plain), COMMAND_SECS_MAX);
}

fn measure_next_time(plans: &mut ScheduleCache, report: &mut Report) {
    report.section("computing the next scheduled time in a time zone");
    let mut latencies = Vec::new();
    let when = Recurrence {
        timezone: "Europe/Berlin".to_owned(),
        ..Recurrence::new(Pattern::Cron("0 2 * * *".to_owned()))
    };
    let owner = ScheduleOwner { tenant: "default", job: "job", calendar: None };

    // Step through 10,000 days from 2023-11-14, including their daylight saving transitions.
    let mut after = Timestamp(1_700_000_000_000);
    for _ in 0..10_000 {
        let started = Instant::now();
        after = Calendar::next_after(plans, &when, owner, after).unwrap_or(after);
        latencies.push(started.elapsed());
    }
    report.note("per call", &Distribution::new(latencies).to_string());
}

/// Registers `jobs` jobs that cycle through `bodies` distinct task definitions.
fn submit(driver: &mut Driver, name: &str, jobs: u32, pattern: &Pattern, bodies: u32) {
    let specs: Vec<JobSpec> = (0..bodies)
        .map(|body| {
            let mut task = fixtures::test_task("work", &[]);
            task.resources.insert("memory".to_owned(), u64::from(body % 50 + 1) << 20);
            task.env.push((
                "BODY".to_owned(),
                berth_types::job_spec::template::Template::literal(body.to_string()),
            ));
            let schedule = Some(Schedule::new(Recurrence::new(pattern.clone()), Overlap::Skip));
            JobSpec { schedule, ..fixtures::test_job("", vec![task]) }
        })
        .collect();

    let mut measured = Measurement::default();
    for first in (0..jobs).step_by(1000) {
        let commands: Vec<_> = (first..jobs.min(first + 1000))
            .map(|job| {
                let name = format!("{name}-{job}");
                let spec = JobSpec { name: name.clone(), ..specs[(job % bodies) as usize].clone() };
                let tenant = spec.tenant.clone();
                let spec = Some(Arc::new(spec));
                (None, Command::Submit(Submit { tenant, job: name, spec, ..Submit::default() }))
            })
            .collect();
        driver.apply(&commands, &mut measured);
    }
}

/// Fires all due schedules in successive commands, as the leader does, and records each command's duration.
fn fire(driver: &mut Driver, plans: &mut ScheduleCache, durations: &mut Vec<Duration>) {
    loop {
        let now = driver.now();
        let started = Instant::now();
        let fires = due::fires(driver.state(), plans, now, TRANSITIONS_MAX);
        if fires.is_empty() {
            return;
        }

        driver.apply(&[(None, Command::Fire(fires))], &mut Measurement::default());
        durations.push(started.elapsed());
    }
}
