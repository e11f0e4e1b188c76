//! Validates a spec's data and event declarations by registering the spec in a copy of the state.
//!
//! A job that declares outputs has a *dataset*, which is partitioned into time *windows* such as hours or
//! days. Each run *materializes* one window. An input is *linked* to the job that writes its location (its
//! *producer*), and is *external* if there is none. A job with `events` runs when events, such as new files,
//! arrive.
//!
//! A small edit can silently break links or discard history. Comparing the state before and after the
//! simulated registration reveals that without duplicating the state machine's rules.

use berth_calendar::SearchBudget;
use berth_planner::dry_run;
use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::command::ResolvedData;
use berth_types::command::reply::Rejection;
use berth_types::id::{DatasetHandle, JobHandle, TenantHandle};
use berth_types::job_spec::{Input, JobSpec};
use berth_types::name::pluralize;

use super::violation;

/// Maximum number of downstream jobs that a warning names.
const NAMED_READERS_MAX: usize = 10;

pub(crate) fn violations(
    state: &State,
    spec: &JobSpec,
    resolved: Option<ResolvedData>,
) -> Vec<FieldViolation> {
    let path = match (&spec.data, &spec.events) {
        (Some(_), _) => "outputs",
        (None, Some(_)) => "events",
        (None, None) => return Vec::new(),
    };

    match dry_run::simulate_apply(state, spec, resolved) {
        Ok(after) => {
            let mut found = unlinked(&after, spec).unwrap_or_default();
            found.extend(lost_readers(state, &after, spec));
            found.extend(lost_windows(state, &after, spec));
            found.extend(shared_locations(spec));
            found.extend(schedule_mismatch(&after, spec));
            found.extend(events_with_windows(spec));
            found
        }
        Err(Rejection::Invalid(message)) => {
            vec![violation(path.into(), Code::IllegalValue, message, "", Severity::Error)]
        }
        // Other rejections are reported on submission.
        Err(_) => Vec::new(),
    }
}

/// Warns about inputs that are treated as external data, but were probably meant to refer to another job's
/// output.
fn unlinked(state: &State, spec: &JobSpec) -> Option<Vec<FieldViolation>> {
    let tenant = state.tenant_named(&spec.tenant)?;
    let dataset = dataset_of(state, spec)?;
    let inputs = spec.data.as_ref()?.inputs.iter().zip(&state.current_revision(dataset).reads);
    let external = inputs.enumerate().filter(|(_, (_, read))| read.producers.is_empty());

    let found = external.filter_map(|(index, (input, read))| {
        let producer =
            state.producers_at(tenant, &read.address).find(|other| state.dataset(*other).tenant != tenant);
        let help = match producer {
            Some(other) => {
                let owner = &state.tenant(state.dataset(other).tenant).name;
                format!(
                    "job {} writes this location; set `from: {owner}` to link the input to that job",
                    state.dataset_name(other)
                )
            }
            None if input.from.is_empty() => return None,
            None => format!(
                "a job in tenant `{}` must declare this location as an output, with `readers: [{}]`",
                input.from, spec.tenant
            ),
        };

        let message =
            format!("`{}` is not linked to a producer, so it is treated as an external input", input.uri);
        Some(violation(format!("inputs[{index}]"), Code::NotVisible, message, &help, Severity::Warning))
    });
    Some(found.collect())
}

/// Warns if the new spec would break the links between this job's outputs and the downstream jobs that read
/// them.
fn lost_readers(before: &State, after: &State, spec: &JobSpec) -> Option<FieldViolation> {
    let reads = |state: &State, reader| {
        dataset_of(state, spec)
            .is_some_and(|own| state.current_revision(reader).producers().any(|producer| producer == own))
    };
    let datasets = before.tables().datasets().iter();
    let readers = datasets.filter(|(_, dataset)| dataset.job.is_some()).map(|(reader, _)| *reader);
    let lost: Vec<String> = readers
        .filter(|reader| reads(before, *reader) && !reads(after, *reader))
        .take(NAMED_READERS_MAX)
        .map(|reader| before.dataset_name(reader))
        .collect();
    if lost.is_empty() {
        return None;
    }

    let message = format!("{} would no longer be linked to this job", lost.join(", "));
    let help = "their inputs are treated as external until those jobs are updated too";
    Some(warning("outputs", message, help))
}

/// Warns if the new spec gives the job another dataset, so that the windows it has materialized no longer count.
fn lost_windows(before: &State, after: &State, spec: &JobSpec) -> Option<FieldViolation> {
    let old = dataset_of(before, spec)?;
    let has_windows = before.materializations_in(old).next().is_some();
    if !has_windows || dataset_of(after, spec)? == old {
        return None;
    }

    let message = format!(
        "the window size or time zone changes, so the windows that {} has materialized no longer count",
        before.dataset_name(old)
    );
    let help = "rebuild those that other jobs still need, or restore the previous size and time zone";
    Some(warning("outputs", message, help))
}

/// Rejects a spec without `events` that would lose pending events, or the record of what the job has received.
pub(super) fn lost_events(state: &State, job: JobHandle, spec: &JobSpec) -> Option<FieldViolation> {
    let error = |message, help| violation("name".into(), Code::IllegalValue, message, help, Severity::Error);
    if let Err(rejection) = state.check_pending_events(job, spec) {
        return Some(error(rejection.to_string(), ""));
    }

    // At higher levels, the job keeps that record.
    let has_polled =
        count_seen_files(state, job) > 0 || state.tables().poller_checkpoints().get(&job).is_some();
    if !state.is_at_level_1() || spec.events.is_some() || !has_polled {
        return None;
    }

    let message = format!(
        "cannot remove `events` from job `{}`: it would forget which files or messages it has seen; pause it, or ask \
         an operator to run `berth operator upgrade finalize`",
        spec.name
    );
    Some(error(message, ""))
}

/// Warns if `spec` starts to do the same work on the same files as another job, as it does after a rename.
pub(super) fn repeated_files(state: &State, tenant: TenantHandle, spec: &JobSpec) -> Option<FieldViolation> {
    let location = spec.events.as_ref()?.files.as_ref()?;
    if state.job_named(tenant, &spec.name).is_some_and(|job| state.event_queue(job).is_some()) {
        return None;
    }

    let does_same_work = |job: JobHandle| {
        let other = state.spec(state.job(job).spec);
        let watched = other.events.as_ref().and_then(|events| events.files.as_ref());
        watched == Some(location) && other.tasks == spec.tasks && other.params == spec.params
    };
    let queues = state.tables().event_queues().range((tenant, JobHandle(0))..);
    let mut jobs = queues.map_while(|(&(owner, job), _)| (owner == tenant).then_some(job));
    let original = jobs.find(|job| count_seen_files(state, *job) > 0 && does_same_work(*job))?;

    let files = pluralize(count_seen_files(state, original), "file");
    let name = &state.job(original).name;
    let message =
        format!("this job runs the tasks of job `{name}` again for the {files} which that job has seen");
    let help = "seen files are recorded per job name; keep the name, or move the processed files away first";
    Some(warning("events", message, help))
}

fn count_seen_files(state: &State, job: JobHandle) -> usize {
    state.tables().known_files().get(&job).map_or(0, |files| files.len())
}

/// Warns about outputs whose URI is coarser than the job's windows. For example, if an hourly job's URI
/// contains only the day, 24 windows write to the same location.
fn shared_locations(spec: &JobSpec) -> impl Iterator<Item = FieldViolation> {
    let outputs =
        spec.data.iter().flat_map(|data| data.outputs.iter().map(|output| (data.size, &output.uri)));
    outputs.filter(|(size, uri)| uri.size().is_some_and(|own| own > *size)).map(|(size, uri)| {
        let message = format!(
            "`{uri}` resolves to the same location for more than one {}, so a repair could overwrite \
            newer data",
            size.as_str()
        );
        warning("outputs", message, "use a separate location for each window")
    })
}

/// Warns if a job is triggered by events, and an input is coarser than its windows.
fn events_with_windows(spec: &JobSpec) -> Option<FieldViolation> {
    let (Some(data), Some(_)) = (&spec.data, &spec.events) else { return None };

    let is_coarser = |input: &&Input| input.uri.size().is_some_and(|own| own > data.size);
    let uri = &data.inputs.iter().find(is_coarser)?.uri;

    let message = format!(
        "`{uri}` resolves to the same location for several time windows, but an event starts a run only for \
            the first of them"
    );
    Some(warning("events", message, "ingest the files in a separate job, and read its output here"))
}

/// Warns if the upcoming scheduled runs would skip one of the dataset's time windows, or materialize one
/// twice.
fn schedule_mismatch(state: &State, spec: &JobSpec) -> Option<FieldViolation> {
    const SAMPLES: usize = 40;

    let mut budget = SearchBudget::default();
    let when = &spec.schedule.as_ref().filter(|_| spec.has_windows())?.when;
    let tenant = state.tenant_named(&spec.tenant)?;
    let plan = budget.compile(when, state.schedule_owner(tenant, &spec.name, when))?;
    let grid = state.grid(dataset_of(state, spec)?);

    // Consecutive runs should materialize consecutive windows.
    let first = budget.next_after(&plan, state.time());
    let times = std::iter::successors(first, |at| budget.next_after(&plan, *at)).take(SAMPLES);
    let numbers: Vec<u32> = times.map(|at| grid.before(at)).collect();
    let pair = numbers.windows(2).find(|pair| pair[1] != pair[0] + 1)?;
    let (number, problem) = if pair[0] == pair[1] {
        (pair[0], "repeatedly materializes")
    } else {
        (pair[0] + 1, "never materializes")
    };

    let name = grid.name(&(number..number + 1));
    let size = grid.size.as_str();
    let help = format!(
        "each run materializes the last complete {size}; schedule the job once per {size}, or \
         change `window`"
    );
    Some(warning("schedule", format!("the schedule {problem} the window {name}"), &help))
}

fn dataset_of(state: &State, spec: &JobSpec) -> Option<DatasetHandle> {
    let tenant = state.tenant_named(&spec.tenant)?;
    let job = state.job_named(tenant, &spec.name)?;
    state.dataset_of(job)
}

fn warning(path: &str, message: String, help: &str) -> FieldViolation {
    violation(path.to_owned(), Code::IllegalValue, message, help, Severity::Warning)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_state::testing::lake::{DAYS, HOURS, Lake, data_job, with_data};
    use berth_state::testing::{Cluster, Fixture, submit};
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::job_spec::Events;
    use berth_types::job_spec::template::Template;
    use berth_types::time::Millis;

    use super::*;

    fn watcher(name: &str, location: &str, task: &str) -> JobSpec {
        let events = Events {
            names: Vec::new(),
            files: Some(Template::literal(location)),
            queue: None,
            every: Millis::from_secs(1),
            quiet: Millis(0),
            max_wait: Millis::from_secs(300),
            max: 100,
        };
        let job = test_job(name, vec![test_task(task, &[])]);
        JobSpec { events: Some(events), params: vec![Events::param()], ..job }
    }

    #[test]
    fn warns_only_if_seen_files_would_trigger_again() {
        let original = watcher("load", "/in/", "t");
        let without_events = JobSpec { events: None, ..original.clone() };
        let renamed = watcher("ingest", "/in/", "t");

        let mut cluster = Cluster::new();
        cluster.execute(submit(original.clone(), None));
        let tenant = cluster.state.tenant_named("default").unwrap();
        let job = cluster.state.job_named(tenant, "load").unwrap();
        assert!(repeated_files(&cluster.state, tenant, &renamed).is_none());

        let mut tables = cluster.state.tables().clone();
        Fixture(&mut tables).known_files().insert(job, Arc::new(vec![1, 2]));
        let state = State::from_tables(tables.clone());
        assert!(lost_events(&state, job, &without_events).is_none());
        assert!(repeated_files(&state, tenant, &renamed).unwrap().message.contains("`load`"));

        tables.header.feature_level = berth_types::encoding::level::BASE;
        let unfinalized = State::from_tables(tables);
        assert!(lost_events(&unfinalized, job, &without_events).unwrap().message.contains("finalize"));
        assert!(lost_events(&unfinalized, job, &original).is_none());

        for spec in [original, watcher("ingest", "/other/", "t"), watcher("archive", "/in/", "pack")] {
            assert!(repeated_files(&state, tenant, &spec).is_none(), "{}", spec.name);
        }
    }

    #[test]
    fn warns_only_if_materialized_windows_stop_counting() {
        let daily = data_job("a/raw", DAYS, &[]);
        let hourly = data_job("a/raw", HOURS, &[]);
        let in_berlin = with_data(daily.clone(), |data| data.timezone = "Europe/Berlin".into());

        for (spec, has_run, warns) in
            [(&hourly, true, true), (&in_berlin, true, true), (&daily, true, false), (&hourly, false, false)]
        {
            let mut lake = Lake::with([daily.clone()]);
            if has_run {
                lake.fill("a/raw 2026-03-01");
            }

            let before = lake.cluster.state.clone();
            lake.apply(spec.clone(), &[]).unwrap();
            assert_eq!(lost_windows(&before, &lake.cluster.state, spec).is_some(), warns, "{:?}", spec.data);
        }
    }
}
