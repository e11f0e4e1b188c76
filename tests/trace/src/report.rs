//! The metrics of Feitelson and Rudolph, "Metrics and Benchmarking for Parallel Job Scheduling" (JSSPP 1998).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::workload::{Job, RESOURCES, Schedule, Workload};

/// Shorter jobs count as this long in the bounded slowdown.
const SLOWDOWN_BOUND_S: u64 = 10;
/// Each size class, with the number of its largest jobs that fit in the cluster.
const SIZE_CLASSES: [(&str, u64); 4] =
    [("up to 1/32", 32), ("up to 1/8", 8), ("up to 1/2", 2), ("above 1/2", 1)];

/// Renders a table with a column for each named schedule.
pub(crate) fn render(workload: &Workload, schedules: &[(&str, Schedule)]) -> String {
    let row = |label: &str, value: &dyn Fn(&Schedule) -> f64| {
        let cells: Vec<_> =
            schedules.iter().map(|(_, schedule)| format!("{:12.2}", value(schedule))).collect();
        format!("{label:40}{}\n", cells.concat())
    };
    let work = |job: &Job| workload.size_of(job) * job.duration_s;
    let total_work: u64 = workload.jobs.iter().map(work).sum();

    let title = format!("{} jobs on {} nodes", workload.jobs.len(), workload.nodes.len());
    let names: Vec<_> = schedules.iter().map(|(name, _)| format!("{name:>12}")).collect();
    let mut text = format!("{title:40}{}\n", names.concat());
    let label = format!("{} utilization, %", RESOURCES[workload.measured]);
    text += &row(&label, &|schedule| utilization_percent(workload, schedule, |_| true));
    text += &row("mean bounded slowdown", &|schedule| bounded_slowdown(workload, schedule));
    text += &row("work lost to preemption, %", &|schedule| {
        100.0 * schedule.lost_work as f64 / total_work.max(1) as f64
    });
    text +=
        &row("longest wait of an idle tenant, hours", &|schedule| longest_idle_wait_h(workload, schedule));

    for (class, (name, _)) in SIZE_CLASSES.iter().enumerate() {
        let count = workload.jobs.iter().filter(|job| size_class(workload, job) == class).count();
        if count == 0 {
            continue;
        }
        text += &format!("{count} jobs {name} of the cluster\n");
        text += &row("  mean wait, hours", &|schedule| {
            waits_h(workload, schedule, class).sum::<f64>() / count as f64
        });
        text +=
            &row("  longest wait, hours", &|schedule| waits_h(workload, schedule, class).fold(0.0, f64::max));
    }

    text += "each tenant's share of the cluster, %\n";
    let mut tenants = Vec::from_iter(workload.tenants());
    tenants.sort_by_cached_key(|tenant| {
        Reverse(workload.jobs.iter().filter(|job| job.tenant == *tenant).map(work).sum::<u64>())
    });
    for tenant in tenants {
        text += &row(&format!("  {tenant}"), &|schedule| {
            utilization_percent(workload, schedule, |job| job.tenant == tenant)
        });
    }
    text
}

/// Returns the part of the cluster that did useful work for the included jobs between the first and the last arrival.
/// The time after that mostly depends on the longest of the last jobs, and counts only if all jobs arrive at once.
pub(crate) fn utilization_percent(
    workload: &Workload,
    schedule: &Schedule,
    include: impl Fn(&Job) -> bool,
) -> f64 {
    let started = || workload.jobs.iter().zip(&schedule.starts_s);
    let from_s = workload.jobs.first().map_or(0, |job| job.arrival_s);
    let mut until_s = workload.jobs.last().map_or(0, |job| job.arrival_s);
    if until_s == from_s {
        until_s = started().map(|(job, start_s)| start_s + job.duration_s).fold(until_s, u64::max);
    }

    let work: u64 = started()
        .filter(|(job, _)| include(job))
        .map(|(job, start_s)| workload.size_of(job) * job.duration_s.min(until_s.saturating_sub(*start_s)))
        .sum();
    100.0 * work as f64 / (workload.capacity()[workload.measured] * (until_s - from_s)) as f64
}

/// Returns the mean of (wait + duration) / duration, where 1 is ideal. The divisor has a lower bound, so that
/// very short jobs do not dominate.
pub(crate) fn bounded_slowdown(workload: &Workload, schedule: &Schedule) -> f64 {
    let slowdowns = workload.jobs.iter().zip(&schedule.starts_s).map(|(job, start_s)| {
        let response_s = start_s - job.arrival_s + job.duration_s;
        (response_s as f64 / job.duration_s.max(SLOWDOWN_BOUND_S) as f64).max(1.0)
    });
    slowdowns.sum::<f64>() / workload.jobs.len() as f64
}

/// Returns the longest wait of a job whose tenant had nothing else queued or running when it arrived.
pub(crate) fn longest_idle_wait_h(workload: &Workload, schedule: &Schedule) -> f64 {
    let mut busy_until_s: BTreeMap<&str, u64> = BTreeMap::new();
    let mut longest_s = 0;
    for (job, start_s) in workload.jobs.iter().zip(&schedule.starts_s) {
        let until_s = busy_until_s.entry(&job.tenant).or_default();
        if *until_s <= job.arrival_s {
            longest_s = longest_s.max(start_s - job.arrival_s);
        }
        *until_s = (start_s + job.duration_s).max(*until_s);
    }
    longest_s as f64 / 3600.0
}

fn waits_h(workload: &Workload, schedule: &Schedule, class: usize) -> impl Iterator<Item = f64> {
    let started = workload.jobs.iter().zip(&schedule.starts_s);
    started
        .filter(move |(job, _)| size_class(workload, job) == class)
        .map(|(job, start_s)| (start_s - job.arrival_s) as f64 / 3600.0)
}

/// Returns an index into [`SIZE_CLASSES`].
fn size_class(workload: &Workload, job: &Job) -> usize {
    let capacity = workload.capacity()[workload.measured];
    SIZE_CLASSES.partition_point(|(_, jobs)| workload.size_of(job) * jobs > capacity)
}
