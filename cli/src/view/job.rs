//! Renders jobs, with their versions, instances and schedules.
//!
//! A template is a job with `for_each_tenant`. It does not run itself; each child tenant runs a copy of it,
//! which is called an instance.

use berth_client::api::{JobInstanceView, JobVersionView, JobView, RunView};
use berth_client::time;
use berth_proto::convert::job_spec::schedule_from_proto;
use berth_types::job_spec::Overlap;
use jiff::tz::TimeZone;

use crate::output::table::{Table, key_values};
use crate::output::{labels, units};
use crate::view::run;

pub(crate) fn list(jobs: &[JobView], now_ms: u64) -> String {
    let header = ["JOB", "VERSION", "STATE", "SCHEDULE", "NEXT", "ACTIVE", "LAST", "OWNER", "LABELS"];

    // The last two columns appear only if a job has an owner or labels.
    let has_metadata = jobs.iter().any(|job| !job.owner.is_empty() || !job.labels.is_empty());
    let columns = if has_metadata { header.len() } else { header.len() - 2 };
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };

    let mut table = Table::new(header.into_iter().take(columns)).right([1, 5]);
    for job in jobs {
        let cells = [
            format!("{}/{}", job.tenant, job.name),
            job.version.to_string(),
            state(job),
            schedule(job),
            job.next_fire_at
                .map(time::timestamp_ms)
                .map_or_else(|| "-".to_owned(), |at| units::relative(now_ms, at)),
            if job.is_template { "-".to_owned() } else { job.active_runs.to_string() },
            job.runs.first().map_or_else(|| "-".to_owned(), |run| last(run, now_ms)),
            or_dash(job.owner.clone()),
            or_dash(label_list(job)),
        ];
        table.row(cells.into_iter().take(columns));
    }
    table.render()
}

pub(crate) fn versions(versions: &[JobVersionView]) -> String {
    let mut table = Table::new(["VERSION", "SUBMITTED", "BY", "NOTE"]).right([0]);
    for JobVersionView { version, applied_at, by, note } in versions {
        table.row([
            version.to_string(),
            units::timestamp(time::timestamp_ms(*applied_at)),
            by.clone(),
            note.clone(),
        ]);
    }
    table.render()
}

/// Renders one row for each tenant that a template applies to, and then why tenants are blocked.
pub(crate) fn instances(instances: &[JobInstanceView], now_ms: u64) -> String {
    let mut table = Table::new(["TENANT", "STATE", "VERSION", "NEXT", "ACTIVE", "LAST"]).right([2, 4]);
    for instance in instances {
        let job = instance.job.as_ref();
        let cells = [
            Some(instance.tenant.clone()),
            Some(instance.state().to_string()),
            instance.template_version.map(|version| version.to_string()),
            job.and_then(|job| job.next_fire_at.map(time::timestamp_ms))
                .map(|at| units::relative(now_ms, at)),
            job.map(|job| job.active_runs.to_string()),
            job.and_then(|job| job.runs.first()).map(|run| last(run, now_ms)),
        ];
        table.row(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
    }

    let errors =
        key_values(instances.iter().map(|instance| (instance.tenant.as_str(), instance.error.clone())));
    if errors.is_empty() { table.render() } else { format!("{}\n{errors}", table.render()) }
}

fn label_list(job: &JobView) -> String {
    job.labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

/// The status of the latest run, such as `failed 6h ago`.
fn last(run: &RunView, now_ms: u64) -> String {
    let at = time::timestamp_ms(run.ended_at.or(run.created_at));
    format!("{} {}", labels::run_status(run), units::relative(now_ms, at))
}

/// Describes the limit that applies to a job's runs, even if its spec sets none.
///
/// `overlap` is the policy of the job's schedule, if it has one. With neither a limit nor a schedule, the
/// result is empty, which omits the line.
fn concurrency(job: &JobView, overlap: Option<Overlap>) -> String {
    let Some(limit) = job.concurrency_limit else {
        return if overlap.is_some() { "unlimited".to_owned() } else { String::new() };
    };

    let source = if job.has_default_limit { " (default; backfills and repairs do not count)" } else { "" };
    let policy = overlap.map(|overlap| format!(", overlap: {}", overlap.as_str())).unwrap_or_default();
    format!("{limit}{source}{policy}")
}

/// Renders the details of a job. `local_zone` is the user's time zone.
pub(crate) fn show(job: &JobView, now_ms: u64, local_zone: &TimeZone) -> String {
    let mut text = details(job, now_ms);

    if !job.next_times.is_empty() {
        text.push('\n');
        text.push_str(&next_fire_times(job, local_zone));
    }
    if !job.batches.is_empty() {
        text.push('\n');
        text.push_str(&super::batch::list(&job.batches, now_ms));
    }
    if !job.runs.is_empty() {
        text.push('\n');
        text.push_str(&run::list(&job.runs, now_ms));
    }
    if !job.outcomes.is_empty() {
        text.push('\n');
        text.push_str(&outcomes(job));
    }
    text
}

/// Renders the settings and the state of a job, one per line.
fn details(job: &JobView, now_ms: u64) -> String {
    // A newer server may send schedule settings that this version does not know.
    let rules = job.schedule.clone().and_then(|schedule| schedule_from_proto(schedule).ok());
    let concurrency = concurrency(job, rules.as_ref().map(|schedule| schedule.overlap));
    let rules = rules.as_ref().map(berth_spec::schedule_fields).unwrap_or_default();
    let rule = |name: &'static str| {
        let value = rules.iter().find(|(field, _)| *field == name).map(|(_, value)| value.clone());
        (name, value.unwrap_or_default())
    };

    let describe_time =
        |at_ms: u64| format!("{} ({})", units::timestamp(at_ms), units::relative(now_ms, at_ms));
    let next = job.next_fire_at.map(time::timestamp_ms).map(describe_time);
    let source = job.source.as_ref().map(|source| format!("{}/{}", source.repository, source.path));
    let template = if job.template_tenant.is_empty() {
        String::new()
    } else {
        format!("{}/{}", job.template_tenant, job.name)
    };

    key_values([
        ("job", format!("{}/{}", job.tenant, job.name)),
        ("description", job.description.split_whitespace().collect::<Vec<_>>().join(" ")),
        ("owner", job.owner.clone()),
        ("labels", label_list(job)),
        ("version", job.version.to_string()),
        ("source", source.unwrap_or_default()),
        ("kind", job.kind().to_string()),
        ("state", long_state(job, now_ms)),
        ("cause", job.health.as_ref().map(|health| health.text.clone()).unwrap_or_default()),
        ("instance of", template),
        ("blocked", job.template_error.clone()),
        ("priority", job.priority.to_string()),
        ("schedule", schedule(job)),
        rule("count"),
        rule("jitter"),
        rule("catch_up"),
        ("concurrency", concurrency),
        ("next", next.unwrap_or_default()),
        ("tasks", job.tasks.to_string()),
        ("updated", describe_time(time::timestamp_ms(job.updated_at))),
    ])
}

/// The next scheduled times, in the schedule's time zone and, if it differs, in the user's.
fn next_fire_times(job: &JobView, local_zone: &TimeZone) -> String {
    let (name, zone) = schedule_zone(job);
    let in_schedule_zone: Vec<String> =
        job.next_times.iter().map(|at| units::in_zone(time::timestamp_ms(*at), &zone)).collect();
    let in_local_zone: Vec<String> =
        job.next_times.iter().map(|at| units::in_zone(time::timestamp_ms(*at), local_zone)).collect();

    let header = format!("NEXT IN {name}");
    if in_local_zone == in_schedule_zone {
        let mut table = Table::new([header.as_str()]);
        for scheduled in in_schedule_zone {
            table.row([scheduled]);
        }
        return table.render();
    }

    let local_header = format!("IN {}", local_zone.iana_name().unwrap_or("LOCAL TIME"));
    let mut table = Table::new([header.as_str(), local_header.as_str()]);
    for (scheduled, local) in in_schedule_zone.into_iter().zip(in_local_zone) {
        table.row([scheduled, local]);
    }
    table.render()
}

/// The name and definition of the schedule's time zone.
fn schedule_zone(job: &JobView) -> (&str, TimeZone) {
    let zone_name =
        job.schedule.as_ref().and_then(|schedule| schedule.when.as_ref()).map(|when| &*when.timezone);
    let zone_name = match zone_name {
        None | Some("") => "UTC",
        Some(name) => name,
    };

    match berth_calendar::time_zone(zone_name) {
        Ok(zone) => (zone_name, zone),
        Err(_) => ("UTC", TimeZone::UTC),
    }
}

/// Renders the outcome of each of a job's scheduled times, one per row, newest first.
pub(crate) fn outcomes(job: &JobView) -> String {
    let (name, zone) = schedule_zone(job);
    let mut table = Table::new([&*format!("DUE IN {name}"), "OUTCOME"]);
    for due in &job.outcomes {
        let more = if due.count > 1 { format!(", {} times", due.count) } else { String::new() };
        let outcome = if due.run.is_empty() {
            format!("skipped: {}{more}", due.skipped())
        } else {
            let state = if due.state.is_empty() { "" } else { ": " };
            format!("run {}{state}{}", due.run, due.state)
        };
        table.row([units::in_zone(time::timestamp_ms(due.logical_date), &zone), outcome]);
    }
    table.render()
}

/// Explains why a job that has only been run does not start by itself.
pub(crate) const TRIGGERS_INACTIVE: &str = "the job's schedule and other triggers are inactive, because it has \
    never been applied; to activate them, use `berth job apply`";

fn state(job: &JobView) -> String {
    match (job.enabled, &job.pause) {
        (false, _) => "stopped".to_owned(),
        (true, Some(_)) => "paused".to_owned(),
        (true, None) if job.is_template => "template".to_owned(),
        (true, None) if job.triggers_inactive && job.health.is_none() => "not applied".to_owned(),
        (true, None) => {
            job.health.as_ref().map_or_else(|| "enabled".to_owned(), |health| health.status().to_string())
        }
    }
}

/// Describes a job's state in full, such as `paused by ann 2h ago, until 2026-07-31T12:10:00Z: the source is
/// down`.
fn long_state(job: &JobView, now_ms: u64) -> String {
    let pause = match &job.pause {
        Some(pause) if job.enabled => pause,
        Some(_) | None => return state(job),
    };

    let since = units::relative(now_ms, time::timestamp_ms(pause.since));
    let until = match pause.until {
        Some(until) => format!(", until {}", units::timestamp(time::timestamp_ms(until))),
        None => String::new(),
    };
    let note = if pause.note.is_empty() { String::new() } else { format!(": {}", pause.note) };
    format!("paused by {} {since}{until}{note}", pause.by)
}

fn schedule(job: &JobView) -> String {
    if job.schedule_text.is_empty() { "on demand".to_owned() } else { job.schedule_text.clone() }
}

#[cfg(test)]
mod tests {
    use berth_client::api::SkipReason;
    use berth_proto::convert::job_spec::schedule_to_proto;
    use berth_types::job_spec::{Pattern, Recurrence, Schedule};
    use berth_types::time::Millis;

    use super::*;

    #[test]
    fn shows_schedule_and_outcomes() {
        let now = 1_785_499_439_000;
        let due = |logical_date_ms, run: &str, skipped: SkipReason, count| berth_client::api::OutcomeView {
            logical_date: Some(time::timestamp(logical_date_ms)),
            run: run.into(),
            skipped: skipped.into(),
            count,
            state: if run.is_empty() { String::new() } else { "succeeded".into() },
        };
        let job = JobView {
            tenant: "acme".into(),
            name: "nightly".into(),
            version: 4,
            enabled: true,
            kind: 1,
            priority: 50,
            schedule_text: "every 10m".into(),
            next_fire_at: Some(time::timestamp(now + 361_000)),
            updated_at: Some(time::timestamp(now - 7_200_000)),
            tasks: 3,
            active_runs: 1,
            concurrency_limit: Some(2),
            schedule: Some(schedule_to_proto(&Schedule {
                jitter: Millis(60_000),
                ..Schedule::new(
                    Recurrence {
                        timezone: "Europe/Berlin".into(),
                        ..Recurrence::new(Pattern::Every(Millis(600_000)))
                    },
                    Overlap::BufferAll,
                )
            })),
            next_times: vec![time::timestamp(now + 361_000), time::timestamp(now + 961_000)],
            outcomes: vec![
                due(now - 239_000, "3kd9f2m7q0xw4vbn8zr5h1tjye", SkipReason::Unspecified, 1),
                due(now - 839_000, "", SkipReason::Overlap, 2),
            ],
            ..JobView::default()
        };
        let local_zone = berth_calendar::time_zone("America/New_York").unwrap();
        let text = format!("{}\n{}", list(std::slice::from_ref(&job), now), show(&job, now, &local_zone));
        insta::assert_snapshot!(text, @r"
        JOB           VERSION  STATE    SCHEDULE   NEXT   ACTIVE  LAST
        acme/nightly        4  enabled  every 10m  in 6m       1  -

        job          acme/nightly
        version      4
        kind         job
        state        enabled
        priority     50
        schedule     every 10m
        jitter       1m
        concurrency  2, overlap: buffer_all
        next         2026-07-31T12:10:00Z (in 6m)
        tasks        3
        updated      2026-07-31T10:03:59Z (2h ago)

        NEXT IN Europe/Berlin         IN America/New_York
        Fri 2026-07-31 14:10:00 CEST  Fri 2026-07-31 08:10:00 EDT
        Fri 2026-07-31 14:20:00 CEST  Fri 2026-07-31 08:20:00 EDT

        DUE IN Europe/Berlin          OUTCOME
        Fri 2026-07-31 14:00:00 CEST  run 3kd9f2m7q0xw4vbn8zr5h1tjye: succeeded
        Fri 2026-07-31 13:50:00 CEST  skipped: overlap, 2 times
        ");
    }
}
