//! Conversions of job specs. A spec that is accepted here keeps every promise of the core's [`JobSpec`]:
//! legal names, limits, an order in which each task comes after the tasks that it depends on, and outputs
//! that exist when they are used.

mod after;
mod data;
mod file;
mod order;
mod params;
mod program;
mod schedule;
mod task;

use std::collections::BTreeSet;

use berth_types::encoding::{level, stored};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::upload::is_name_of;
use berth_types::job_spec::{
    CATCH_UP_LIMIT, Deadline, JobKind, JobSpec, OnDisconnect, SPEC_BYTES_MAX, STOP_AFTER_MIN, TASKS_MAX,
};
use berth_types::name::Named;
use berth_types::time::Millis;

use super::field::{name, narrow, within};
use super::{Choice, Error, Fault, notify};
use crate::v1;

pub use schedule::{from_proto as schedule_from_proto, to_proto as schedule_to_proto};

/// The longest span of time in a spec: a hundred years, in milliseconds.
pub const SPAN_MS_MAX: u64 = 100 * 366 * 86_400_000;
const PRIORITY_MAX: u32 = 100;

/// Checks that a spec is short enough for the log, whose entries have at most 1 MiB.
///
/// # Errors
/// [`Fault::SpecTooLarge`].
pub fn check_size(spec: &JobSpec) -> Result<(), Error> {
    let is = stored::write(spec, u32::MAX).len();
    if is <= SPEC_BYTES_MAX { Ok(()) } else { Err(Error::whole(Fault::SpecTooLarge { is })) }
}

/// Converts a message to a spec, and checks it.
///
/// # Errors
/// The first error, with the path of its field.
pub fn from_proto(spec: v1::JobSpec) -> Result<JobSpec, Error> {
    if spec.feature_level > level::KNOWN {
        let (needed, known) = (spec.feature_level, level::KNOWN);
        return Err(Error::whole(Fault::Mistake(format!(
            "the spec needs feature level {needed}, and the release that reads it knows {known}; see `berth operator upgrade status`"
        ))));
    }
    name(&spec.tenant, Named::Ours, "tenant")?;
    name(&spec.name, Named::Ours, "name")?;
    let kind = JobKind::from_proto(spec.kind, "kind")?;
    within(u64::try_from(spec.tasks.len()).unwrap_or(u64::MAX), 1, TASKS_MAX as u64, "tasks")?;
    let mut names = BTreeSet::new();
    let mut tasks = Vec::with_capacity(spec.tasks.len());
    for (place, message) in (0u16..).zip(spec.tasks) {
        let inside = |error: Error| error.element(usize::from(place)).inside("tasks");
        if !names.insert(message.name.clone()) {
            return Err(inside(Error::at("name", Fault::Twice(message.name))));
        }
        tasks.push(task::from_proto(message, place).map_err(inside)?);
    }
    order::check_outputs(&tasks)?;
    let params = params::from_proto(spec.params)?;
    params::check_uses(&tasks, &params)?;
    let upload = Some(spec.upload).filter(|name| !name.is_empty());
    if upload.as_ref().is_some_and(|name| !is_name_of(&spec.tenant, name)) {
        return Err(Error::at("upload", Fault::Wrong("is not the name of a folder of the tenant")));
    }
    let spec = JobSpec {
        kind,
        tenant: spec.tenant,
        name: spec.name,
        priority: narrow(spec.priority, PRIORITY_MAX, "priority")?,
        schedule: spec
            .schedule
            .map(schedule::from_proto)
            .transpose()
            .map_err(|error| error.inside("schedule"))?,
        tasks,
        params,
        after: spec.after.map(after::from_proto).transpose().map_err(|error| error.inside("after"))?,
        timeout: spec.timeout_ms.map(|span| span_of(span, 1, "timeout_ms")).transpose()?,
        queue_timeout: spec.queue_timeout_ms.map(|span| span_of(span, 1, "queue_timeout_ms")).transpose()?,
        data: spec.data.map(data::from_proto).transpose().map_err(|error| error.inside("data"))?,
        events: spec
            .events
            .map(data::events_from_proto)
            .transpose()
            .map_err(|error| error.inside("events"))?,
        notify: spec.notify.map(|list| notify::from_proto(list.items, "notify")).transpose()?,
        deadline: spec.deadline.map(deadline_from_proto).transpose()?,
        upload,
    };
    for (field, mistake) in [("data", spec.data_mistake()), ("events", spec.events_mistake())] {
        mistake.map_or(Ok(()), |mistake| Err(Error::at(field, Fault::Mistake(mistake))))?;
    }
    check_size(&spec)?;
    Ok(spec)
}

/// Converts a spec that a client sends. This also checks rules that were added later. [`from_proto`] does not
/// check them, because specs in the log must stay readable.
///
/// # Errors
/// As [`from_proto`].
pub fn from_client(spec: v1::JobSpec) -> Result<JobSpec, Error> {
    let spec = from_proto(spec)?;
    if spec.is_lister() {
        return Err(Error::at("tasks", Fault::Wrong("wait for new files, which only `events.files` can do")));
    }
    for (place, task) in spec.tasks.iter().enumerate() {
        if let Some(OnDisconnect::StopAfter(span)) = task.on_disconnect {
            within(span.0, STOP_AFTER_MIN.0, SPAN_MS_MAX, "on_disconnect.stop_after_ms")
                .map_err(|error| error.element(place).inside("tasks"))?;
        }
    }
    if let Some(max) = spec.schedule.as_ref().and_then(|schedule| schedule.catch_up.max) {
        within(max.into(), 0, CATCH_UP_LIMIT.into(), "schedule.catch_up.max")?;
    }
    Ok(spec)
}

pub fn to_proto(spec: &JobSpec) -> v1::JobSpec {
    v1::JobSpec {
        feature_level: level::needed_for(spec).unwrap_or(0),
        kind: spec.kind.to_proto(),
        tenant: spec.tenant.clone(),
        name: spec.name.clone(),
        priority: u32::from(spec.priority),
        schedule: spec.schedule.as_ref().map(schedule_to_proto),
        tasks: spec.tasks.iter().map(task::to_proto).collect(),
        params: spec.params.iter().map(params::to_proto).collect(),
        after: spec.after.as_ref().map(after::to_proto),
        timeout_ms: spec.timeout.map(|span| span.0),
        queue_timeout_ms: spec.queue_timeout.map(|span| span.0),
        data: spec.data.as_ref().map(data::to_proto),
        events: spec.events.as_ref().map(data::events_to_proto),
        notify: spec.notify.as_deref().map(|list| v1::NotifyList { items: notify::to_proto(list) }),
        deadline: spec
            .deadline
            .map(|deadline| v1::Deadline { after_ms: deadline.after.0, cancel: deadline.cancel }),
        upload: spec.upload.clone().unwrap_or_default(),
    }
}

fn deadline_from_proto(deadline: v1::Deadline) -> Result<Deadline, Error> {
    let after = Millis(within(deadline.after_ms, 1, SPAN_MS_MAX, "deadline.after_ms")?);
    Ok(Deadline { after, cancel: deadline.cancel })
}

fn span_of(span: u64, min: u64, field: &str) -> Result<Millis, Error> {
    within(span, min, SPAN_MS_MAX, field).map(Millis)
}

fn template(text: &str, field: &str) -> Result<Template, Error> {
    if text.contains('\0') {
        return Err(Error::at(field, Fault::Wrong("has a zero byte")));
    }
    Template::parse(text).map_err(|error| Error::at(field, Fault::Template(error)))
}
