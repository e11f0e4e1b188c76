//! Conversions of job specs. An accepted spec satisfies all invariants of [`JobSpec`]: names are valid,
//! limits hold, tasks are in topological order, and outputs are used only downstream of the task that
//! produces them.

mod after;
mod data;
mod file;
mod outputs;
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
use berth_types::name::NameKind;
use berth_types::time::Millis;

use super::field::{check_name, check_range, narrow};
use super::{Error, ErrorKind, ProtoEnum, notify};
use crate::v1;

pub use schedule::{from_proto as schedule_from_proto, to_proto as schedule_to_proto};

/// Maximum duration in a spec: 100 years.
pub const DURATION_MS_MAX: u64 = 100 * 366 * 86_400_000;
const PRIORITY_MAX: u32 = 100;
const ACTIVE_RUNS_MAX: u64 = 1_000_000;

/// Checks that a spec fits in a Raft log entry, which is limited to 1 MiB.
///
/// # Errors
/// Returns [`ErrorKind::SpecTooLarge`] if the spec does not fit.
pub fn check_size(spec: &JobSpec) -> Result<(), Error> {
    let len = stored::write(spec, u32::MAX).len();
    if len <= SPEC_BYTES_MAX { Ok(()) } else { Err(Error::new(ErrorKind::SpecTooLarge { len })) }
}

/// Validates and converts a spec.
///
/// # Errors
/// Returns the first error, with its field path.
pub fn from_proto(spec: v1::JobSpec) -> Result<JobSpec, Error> {
    if spec.feature_level > level::MAX_SUPPORTED {
        let (needed, supported) = (spec.feature_level, level::MAX_SUPPORTED);
        return Err(Error::new(ErrorKind::Custom(format!(
            "the spec requires feature level {needed}, but this release supports only {supported}; see \
             `berth operator upgrade status`"
        ))));
    }
    check_name(&spec.tenant, NameKind::Object, "tenant")?;
    check_name(&spec.name, NameKind::Object, "name")?;
    let kind = JobKind::from_proto(spec.kind, "kind")?;
    check_range(u64::try_from(spec.tasks.len()).unwrap_or(u64::MAX), 1, TASKS_MAX as u64, "tasks")?;
    let mut names = BTreeSet::new();
    let mut tasks = Vec::with_capacity(spec.tasks.len());
    for (index, message) in (0u16..).zip(spec.tasks) {
        let locate = |error: Error| error.at_index(usize::from(index)).in_field("tasks");
        if !names.insert(message.name.clone()) {
            return Err(locate(Error::at("name", ErrorKind::Duplicate(message.name))));
        }
        let task = task::from_proto(message, index).map_err(locate)?;
        task::check_role(&task, tasks.last()).map_err(locate)?;
        tasks.push(task);
    }
    outputs::check_outputs(&tasks)?;
    let params = params::from_proto(spec.params)?;
    params::check_uses(&tasks, &params)?;
    let upload = Some(spec.upload).filter(|name| !name.is_empty());
    if upload.as_ref().is_some_and(|name| !is_name_of(&spec.tenant, name)) {
        return Err(Error::at("upload", ErrorKind::Invalid("not a valid upload name for this tenant")));
    }
    if let Some(max) = spec.max_active_runs {
        check_range(max.into(), 1, ACTIVE_RUNS_MAX, "max_active_runs")?;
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
            .map_err(|error| error.in_field("schedule"))?,
        tasks,
        params,
        after: spec.after.map(after::from_proto).transpose().map_err(|error| error.in_field("after"))?,
        timeout: spec.timeout_ms.map(|ms| parse_duration(ms, 1, "timeout_ms")).transpose()?,
        queue_timeout: spec
            .queue_timeout_ms
            .map(|ms| parse_duration(ms, 1, "queue_timeout_ms"))
            .transpose()?,
        cleanup_timeout: spec
            .cleanup_timeout_ms
            .map(|ms| parse_duration(ms, 1, "cleanup_timeout_ms"))
            .transpose()?,
        data: spec.data.map(data::from_proto).transpose().map_err(|error| error.in_field("data"))?,
        events: spec
            .events
            .map(data::events_from_proto)
            .transpose()
            .map_err(|error| error.in_field("events"))?,
        notify: spec.notify.map(|list| notify::from_proto(list.items, "notify")).transpose()?,
        deadline: spec.deadline.map(deadline_from_proto).transpose()?,
        upload,
        max_active_runs: spec.max_active_runs,
    };
    for (field, error) in [("data", spec.data_error()), ("events", spec.events_error())] {
        error.map_or(Ok(()), |error| Err(Error::at(field, ErrorKind::Custom(error))))?;
    }
    check_size(&spec)?;
    Ok(spec)
}

/// Validates and converts a spec submitted by a client. Also applies newer rules, which [`from_proto`] skips
/// so that specs already in the log stay readable.
///
/// # Errors
/// See [`from_proto`].
pub fn from_client(spec: v1::JobSpec) -> Result<JobSpec, Error> {
    let spec = from_proto(spec)?;
    if spec.is_file_poller() {
        return Err(Error::at(
            "tasks",
            ErrorKind::Invalid("cannot wait for new files; use `events.files` instead"),
        ));
    }
    for (index, task) in spec.tasks.iter().enumerate() {
        if let Some(OnDisconnect::StopAfter(ms)) = task.on_disconnect {
            check_range(ms.0, STOP_AFTER_MIN.0, DURATION_MS_MAX, "on_disconnect.stop_after_ms")
                .map_err(|error| error.at_index(index).in_field("tasks"))?;
        }
    }
    if let Some(max) = spec.schedule.as_ref().and_then(|schedule| schedule.catch_up.max) {
        check_range(max.into(), 0, CATCH_UP_LIMIT.into(), "schedule.catch_up.max")?;
    }
    Ok(spec)
}

pub fn to_proto(spec: &JobSpec) -> v1::JobSpec {
    v1::JobSpec {
        feature_level: level::required_for(spec).unwrap_or(0),
        kind: spec.kind.to_proto(),
        tenant: spec.tenant.clone(),
        name: spec.name.clone(),
        priority: u32::from(spec.priority),
        schedule: spec.schedule.as_ref().map(schedule_to_proto),
        tasks: spec.tasks.iter().map(task::to_proto).collect(),
        params: spec.params.iter().map(params::to_proto).collect(),
        after: spec.after.as_ref().map(after::to_proto),
        timeout_ms: spec.timeout.map(|ms| ms.0),
        queue_timeout_ms: spec.queue_timeout.map(|ms| ms.0),
        max_active_runs: spec.max_active_runs,
        cleanup_timeout_ms: spec.cleanup_timeout.map(|ms| ms.0),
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
    let after = Millis(check_range(deadline.after_ms, 1, DURATION_MS_MAX, "deadline.after_ms")?);
    Ok(Deadline { after, cancel: deadline.cancel })
}

fn parse_duration(ms: u64, min: u64, field: &str) -> Result<Millis, Error> {
    check_range(ms, min, DURATION_MS_MAX, field).map(Millis)
}

fn parse_template(text: &str, field: &str) -> Result<Template, Error> {
    if text.contains('\0') {
        return Err(Error::at(field, ErrorKind::Invalid("contains a NUL byte")));
    }
    Template::parse(text).map_err(|error| Error::at(field, ErrorKind::Template(error)))
}
