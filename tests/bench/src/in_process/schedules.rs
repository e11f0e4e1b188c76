//! Measures schedules: the memory of 1,000,000 that wait, and how fast 100,000 that are due at one instant
//! become runs. The leader's calendar and the state machine are those of a server; the log is left out.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use berth_calendar::Plans;
use berth_state::due;
use berth_types::command::{Command, Submit, TRANSITIONS_MAX};
use berth_types::fixtures;
use berth_types::job_spec::{Calendar, JobSpec, Overlap, Owner, Pattern, Schedule, When};
use berth_types::time::Timestamp;

use crate::baseline::{self, Baseline, resident_bytes};
use crate::in_process::state::feed::{Feed, Measured};
use crate::report::row::{Distribution, Row};
use crate::report::{Report, Size};

const BODIES: u32 = 1_000;
/// The most bytes of resident memory that a waiting schedule may use.
const SCHEDULE_BYTES: f64 = 600.0;
/// The least number of due instants that become runs in a second.
const DUE_RATE: f64 = 33_333.0;
/// The most that one command may hold up others, in seconds.
const COMMAND_SECS: f64 = 0.05;

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let (idle, due) = size.pick((1_000_000, 100_000), (200_000, 20_000));
    let mut plans = Plans::default();

    report.section(&format!("{idle} schedules that wait, with {BODIES} different bodies"));
    // This comes first, because memory that was freed before would be missing in it.
    let mut feed = Feed::new();
    let before = resident_bytes()?;
    submit(&mut feed, "idle", idle, &Pattern::Cron("0 2 * * *".to_owned()), BODIES);
    fire(&mut feed, &mut plans, &mut Vec::new());
    let each = resident_bytes()?.saturating_sub(before) as f64 / f64::from(idle);
    report.limit(Row::size("a schedule that waits", each, &Baseline::KIB), SCHEDULE_BYTES);
    drop(feed);

    report.section(&format!("{due} schedules that are due at one instant"));
    let mut feed = Feed::new();
    let noon = Timestamp(1_800_014_400_000);
    submit(&mut feed, "due", due, &Pattern::At(noon), 100);
    fire(&mut feed, &mut plans, &mut Vec::new());
    feed.pass(noon);
    let mut holds = Vec::new();
    let begun = Instant::now();
    fire(&mut feed, &mut plans, &mut holds);
    let took = begun.elapsed().as_secs_f64();
    assert_eq!(feed.state().tables().runs.len(), due as usize);
    report.tell("commands", &format!("{} with at most {TRANSITIONS_MAX} changes", holds.len()));
    let plain = baseline::changes();
    report.limit(Row::rate("due schedules that become runs", f64::from(due) / took, &plain), DUE_RATE);
    let holds = Distribution::of(holds);
    report.limit(Row::time("the longest command", holds.max().as_secs_f64(), &plain), COMMAND_SECS);

    report.section("the next instant of a schedule in a time zone");
    let mut spans = Vec::new();
    let when =
        When { timezone: "Europe/Berlin".to_owned(), ..When::new(Pattern::Cron("0 2 * * *".to_owned())) };
    let owner = Owner { tenant: "default", job: "job" };
    let mut after = Timestamp(1_700_000_000_000);
    for _ in 0..10_000 {
        let begun = Instant::now();
        after = Calendar::next_after(&mut plans, &when, owner, after).unwrap_or(after);
        spans.push(begun.elapsed());
    }
    report.tell("each", &Distribution::of(spans).to_string());
    Ok(())
}

/// Registers jobs with one of `bodies` different tasks each.
fn submit(feed: &mut Feed, name: &str, jobs: u32, pattern: &Pattern, bodies: u32) {
    let specs: Vec<JobSpec> = (0..bodies)
        .map(|body| {
            let mut task = fixtures::a_task("work", &[]);
            task.resources.insert("memory".to_owned(), u64::from(body % 50 + 1) << 20);
            task.env.push((
                "BODY".to_owned(),
                berth_types::job_spec::template::Template::literal(body.to_string()),
            ));
            let schedule = Some(Schedule::new(When::new(pattern.clone()), Overlap::Skip));
            JobSpec { schedule, ..fixtures::a_job("", vec![task]) }
        })
        .collect();
    let mut measured = Measured::default();
    for first in (0..jobs).step_by(1000) {
        let commands: Vec<_> = (first..jobs.min(first + 1000))
            .map(|job| {
                let name = format!("{name}-{job}");
                let spec = JobSpec { name: name.clone(), ..specs[(job % bodies) as usize].clone() };
                let (tenant, spec) = (spec.tenant.clone(), Some(Arc::new(spec)));
                (None, Command::Submit(Submit { tenant, job: name, spec, ..Submit::default() }))
            })
            .collect();
        feed.apply(&commands, &mut measured);
    }
}

/// Decides what is due, command after command, as the leader does. Notes how long each took.
fn fire(feed: &mut Feed, plans: &mut Plans, took: &mut Vec<Duration>) {
    loop {
        let now = feed.now();
        let begun = Instant::now();
        let fires = due::fires(feed.state(), plans, now, TRANSITIONS_MAX);
        if fires.is_empty() {
            return;
        }
        feed.apply(&[(None, Command::Fire(fires))], &mut Measured::default());
        took.push(begun.elapsed());
    }
}
