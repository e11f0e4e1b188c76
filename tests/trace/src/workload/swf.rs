//! The Standard Workload Format (Chapin et al., "Benchmarks and Standards for the Evaluation of Parallel Job
//! Schedulers", JSSPP 1999). A user becomes a tenant, a job a gang, and its requested time a timeout.
//!
//! Each line is a job with 18 numeric fields, of which only the first 12 are read. Lines that start with `;`
//! are headers or comments. A gang is a group of tasks that must all start together.

use anyhow::{Context, Result, bail};
use berth_types::job_spec::GANG_MAX;

use super::{Job, ONE_CPU, Workload};

pub(super) fn parse(text: &str) -> Result<Workload> {
    let mut jobs = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if !line.is_empty() && !line.starts_with(';') {
            jobs.extend(parse_job(line).with_context(|| format!("line {number}"))?);
        }
    }

    let largest = jobs.iter().map(|job| job.tasks).max().unwrap_or(1);
    let processors = header(text, "MaxProcs:").or_else(|| header(text, "MaxNodes:")).unwrap_or(largest);

    // A gang has a maximum size, so a large machine is allocated in blocks of processors.
    let block = processors.div_ceil(GANG_MAX).next_power_of_two();
    for job in &mut jobs {
        job.tasks = job.tasks.div_ceil(block);
    }
    Ok(Workload { nodes: vec![ONE_CPU; processors.div_ceil(block) as usize], jobs, measured: 0 })
}

fn header(text: &str, label: &str) -> Option<u32> {
    text.lines().find_map(|line| line.split_once(label)?.1.trim().parse().ok())
}

/// Returns `None` for a job that never ran.
fn parse_job(line: &str) -> Result<Option<Job>> {
    let fields: Vec<Option<u32>> =
        line.split_whitespace().take(12).map(parse_field).collect::<Result<_>>()?;
    let [_, arrival, _, duration, allocated, _, _, requested, timeout, _, _, user] = fields[..] else {
        bail!("expected the 18 fields of the Standard Workload Format");
    };
    let (Some(duration), Some(tasks)) = (duration, allocated.or(requested)) else {
        return Ok(None);
    };

    Ok(Some(Job {
        tenant: format!("user{}", user.unwrap_or(0)),
        arrival_s: arrival.unwrap_or(0).into(),
        duration_s: duration.min(timeout.unwrap_or(u32::MAX)).into(),
        timeout_s: timeout.map(u64::from),
        tasks,
        request: ONE_CPU,
    }))
}

/// Returns the integer part of a field if it is positive. Traces have -1 or 0 for an unknown value.
fn parse_field(text: &str) -> Result<Option<u32>> {
    let whole = text.split_once('.').map_or(text, |(whole, _)| whole);
    let number: i64 = whole.parse().with_context(|| format!("`{text}` is not a number"))?;
    Ok(u32::try_from(number).ok().filter(|number| *number > 0))
}
