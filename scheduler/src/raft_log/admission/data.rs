//! Validates a spec's data and event declarations by registering the spec in a copy of the state.

use berth_calendar::SearchBudget;
use berth_planner::dry_run;
use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::command::ResolvedData;
use berth_types::command::reply::Rejection;
use berth_types::id::{DatasetHandle, JobHandle};
use berth_types::job_spec::{Input, JobSpec};
use berth_types::name::pluralize;

use super::violation;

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
            found.extend(
                shared_locations(spec)
                    .chain(schedule_mismatch(&after, spec))
                    .chain(events_with_windows(spec)),
            );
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
    let readers = before
        .tables()
        .datasets()
        .iter()
        .filter(|(_, dataset)| dataset.job.is_some())
        .map(|(reader, _)| *reader);
    let lost: Vec<String> = readers
        .filter(|reader| reads(before, *reader) && !reads(after, *reader))
        .take(10)
        .map(|reader| before.dataset_name(reader))
        .collect();
    let message = format!("{} would no longer be linked to this job", lost.join(", "));
    (!lost.is_empty()).then(|| {
        warning("outputs", message, "their inputs are treated as external until those jobs are updated too")
    })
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

/// Warns if applying `spec` to the job discards events that no run has consumed.
pub(crate) fn lost_events(state: &State, job: JobHandle, spec: &JobSpec) -> Option<FieldViolation> {
    let waiting = state.event_queue(job)?.waiting();
    if waiting.is_empty() || spec.events.is_some() {
        return None;
    }

    let events = pluralize(waiting.end - waiting.start, "pending event");
    let message = format!("a spec without `events` discards the job's {events}");
    let help = "a discarded event starts no run, and is not delivered again";
    Some(warning("name", message, help))
}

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

fn events_with_windows(spec: &JobSpec) -> Option<FieldViolation> {
    let (Some(data), Some(_)) = (&spec.data, &spec.events) else { return None };

    let is_shared =
        |input: &&Input| input.lookback > 0 || input.uri.size().is_some_and(|own| own > data.size);
    let uri = &data.inputs.iter().find(is_shared)?.uri;
    let message = format!(
        "`{uri}` resolves to the same location for several time windows, but an event rebuilds only \
            the first of them"
    );
    Some(warning("events", message, "ingest the files in a separate job, and read its output here"))
}

/// Warns if the upcoming scheduled runs would skip one of the dataset's time windows, or materialize one
/// twice.
fn schedule_mismatch(state: &State, spec: &JobSpec) -> Option<FieldViolation> {
    const SAMPLES: usize = 40;
    let mut budget = SearchBudget::default();
    let when = &spec.schedule.as_ref()?.when;
    let plan =
        budget.compile(when, state.schedule_owner(state.tenant_named(&spec.tenant)?, &spec.name, when))?;
    let grid = state.grid(dataset_of(state, spec)?);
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
    state.dataset_of(state.job_named(state.tenant_named(&spec.tenant)?, &spec.name)?)
}

fn warning(path: &str, message: String, help: &str) -> FieldViolation {
    violation(path.to_owned(), Code::IllegalValue, message, help, Severity::Warning)
}

#[cfg(test)]
mod tests {
    use berth_state::testing::lake::{DAYS, HOURS, Lake, data_job, with_data};

    use super::*;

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
