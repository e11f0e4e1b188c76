//! Validates declared data and events by registering the spec in a copy of the state.

use berth_calendar::Plan;
use berth_planner::dry_run;
use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::command::DataFacts;
use berth_types::command::reply::Refusal;
use berth_types::id::StageHandle;
use berth_types::job_spec::{Input, JobSpec, Owner};

use super::violation;

pub(crate) fn violations(state: &State, spec: &JobSpec, facts: Option<DataFacts>) -> Vec<FieldViolation> {
    let path = match (&spec.data, &spec.events) {
        (Some(_), _) => "outputs",
        (None, Some(_)) => "events",
        (None, None) => return Vec::new(),
    };
    match dry_run::of_spec(state, spec, facts) {
        Ok(after) => {
            let mut found = unlinked(&after, spec).unwrap_or_default();
            found.extend(lost_readers(state, &after, spec));
            found.extend(
                shared_places(spec).chain(unfit_schedule(&after, spec)).chain(events_with_windows(spec)),
            );
            found
        }
        Err(Refusal::Invalid(why)) => {
            vec![violation(path.into(), Code::IllegalValue, why, "", Severity::Error)]
        }
        // The submit says it.
        Err(_) => Vec::new(),
    }
}

/// Warns about inputs that count as external, although their owner may want a link.
fn unlinked(state: &State, spec: &JobSpec) -> Option<Vec<FieldViolation>> {
    let (tenant, stage) = (state.tenant_named(&spec.tenant)?, stage_of(state, spec)?);
    let inputs = spec.data.as_ref()?.inputs.iter().zip(&state.present_recipe(stage).reads);
    let external = inputs.enumerate().filter(|(_, (_, read))| read.producers.is_empty());
    let found = external.filter_map(|(place, (input, read))| {
        let offer = state.offers(tenant, &read.address).find(|other| state.stage(*other).tenant != tenant);
        let help = match offer {
            Some(other) => {
                let owner = &state.tenant(state.stage(other).tenant).name;
                format!("{} writes it; `from: {owner}` links the two", state.stage_name(other))
            }
            None if input.from.is_empty() => return None,
            None => format!(
                "a job of `{}` must have it as an output, with `readers: [{}]`",
                input.from, spec.tenant
            ),
        };
        let message = format!("`{}` is linked to no producer, so it counts as an external input", input.uri);
        Some(violation(format!("inputs[{place}]"), Code::NotVisible, message, &help, Severity::Warning))
    });
    Some(found.collect())
}

/// Warns if jobs are linked to this one now, and would no longer be.
fn lost_readers(before: &State, after: &State, spec: &JobSpec) -> Option<FieldViolation> {
    let reads = |state: &State, reader| {
        stage_of(state, spec)
            .is_some_and(|own| state.present_recipe(reader).producers().any(|producer| producer == own))
    };
    let readers =
        before.tables().stages.iter().filter(|(_, stage)| stage.job.is_some()).map(|(reader, _)| *reader);
    let lost: Vec<String> = readers
        .filter(|reader| reads(before, *reader) && !reads(after, *reader))
        .take(10)
        .map(|reader| before.stage_name(reader))
        .collect();
    let message = format!("{} would no longer be linked to this job", lost.join(", "));
    (!lost.is_empty())
        .then(|| warning("outputs", message, "their inputs count as external until they are changed, too"))
}

fn shared_places(spec: &JobSpec) -> impl Iterator<Item = FieldViolation> {
    let outputs =
        spec.data.iter().flat_map(|data| data.outputs.iter().map(|output| (data.size, &output.uri)));
    outputs.filter(|(size, uri)| uri.size().is_some_and(|own| own > *size)).map(|(size, uri)| {
        let message = format!(
            "`{uri}` is the same place for more than one {}, so a repair could overwrite newer data",
            size.word()
        );
        warning("outputs", message, "give each window a place of its own")
    })
}

fn events_with_windows(spec: &JobSpec) -> Option<FieldViolation> {
    let data = spec.data.as_ref().filter(|_| spec.events.is_some())?;
    let is_read_often =
        |input: &&Input| input.back > 0 || input.uri.size().is_some_and(|own| own > data.size);
    let uri = &data.inputs.iter().find(is_read_often)?.uri;
    let message =
        format!("several windows read one place of `{uri}`, and an event makes only the first one again");
    Some(warning("events", message, "let a job of its own take the files, and read its output here"))
}

/// Warns if the next instants of the schedule leave out a window, or make one twice.
fn unfit_schedule(state: &State, spec: &JobSpec) -> Option<FieldViolation> {
    const INSTANTS: usize = 40;
    let plan =
        Plan::new(&spec.schedule.as_ref()?.when, Owner { tenant: &spec.tenant, job: &spec.name }).ok()?;
    let (grid, next) = (state.grid(stage_of(state, spec)?), |after| Some(plan.next_after(after)?.at));
    let instants = std::iter::successors(next(state.time()), |at| next(*at)).take(INSTANTS);
    let numbers: Vec<u32> = instants.map(|at| grid.before(at)).collect();
    let pair = numbers.windows(2).find(|pair| pair[1] != pair[0] + 1)?;
    let (number, what) =
        if pair[0] == pair[1] { (pair[0], "makes more than once") } else { (pair[0] + 1, "never makes") };
    let (name, size) = (grid.name(&(number..number + 1)), grid.size.word());
    let help = format!(
        "each run makes the last {size} that is over; start the job once each {size}, or change `window`"
    );
    Some(warning("schedule", format!("the schedule {what} the window {name}"), &help))
}

fn stage_of(state: &State, spec: &JobSpec) -> Option<StageHandle> {
    state.stage_of(state.job_named(state.tenant_named(&spec.tenant)?, &spec.name)?)
}

fn warning(path: &str, message: String, help: &str) -> FieldViolation {
    violation(path.to_owned(), Code::IllegalValue, message, help, Severity::Warning)
}
