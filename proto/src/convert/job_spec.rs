//! Conversions of job specs. Unset fields get the same defaults as in YAML. The conversions check only what the
//! target types cannot represent. The rules that a spec must satisfy are in `berth_types::job_spec::rules`.

mod after;
mod data;
mod file;
mod option_tree;
mod params;
pub(super) mod program;
mod schedule;
mod service;
mod task;
mod tenancy;

use berth_calendar::ScheduleCache;
use berth_types::encoding::{level, stored};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Deadline, EVENTS_PARAM, Events, JobKind, JobSpec, JobTriggers, Metadata, SPEC_BYTES_MAX, link_groups,
};
use prost::Message as _;

use super::field::{convert_each, narrow, required};
use super::time::{duration_to_proto, optional_duration, parse_duration};
use super::{Error, ErrorKind, ProtoEnum, notify};
use crate::v1;

pub use schedule::{from_proto as schedule_from_proto, to_proto as schedule_to_proto};

const DEFAULT_PRIORITY: u32 = 50;
/// Maximum size of the triggers that are sent along with a spec, which is enough for thousands of jobs.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// Checks that a spec fits in a Raft log entry, which is limited to 1 MiB.
///
/// # Errors
/// Returns [`ErrorKind::SpecTooLarge`] if the spec does not fit.
pub fn check_size(spec: &JobSpec) -> Result<(), Error> {
    let len = stored::encoded_len(spec);
    if len <= SPEC_BYTES_MAX { Ok(()) } else { Err(Error::new(ErrorKind::SpecTooLarge { len })) }
}

/// Converts a spec that a server has returned. Use [`from_client`] for all others.
///
/// # Errors
/// Returns the first field that is missing or cannot be represented, with its path.
pub fn from_proto(spec: v1::JobSpec) -> Result<JobSpec, Error> {
    check_feature_level(spec.feature_level)?;

    let kind = JobKind::from_optional(spec.kind, "kind")?;
    if kind.is_some_and(|kind| (kind == JobKind::Service) != spec.service.is_some()) {
        return Err(Error::at(
            "kind",
            ErrorKind::Invalid("a service must set `service`, and a job must not"),
        ));
    }

    let mut tasks = convert_each(spec.tasks, "tasks", task::from_proto)?;
    link_groups(&mut tasks);

    let has_schedule = spec.schedule.is_some();
    let needs_every_date =
        spec.data.as_ref().is_some_and(|data| data.size() != v1::WindowSize::None) || spec.depends_on_past;
    let has_overlap =
        spec.schedule.as_ref().is_some_and(|schedule| schedule.overlap() != v1::Overlap::Unspecified);
    let spec = JobSpec {
        service: spec
            .service
            .map(|service| service::from_proto(service, tasks.first()))
            .transpose()
            .map_err(|error| error.in_field("service"))?,
        tenant: spec.tenant,
        tenancy: spec.for_each_tenant.map(tenancy::from_proto).unwrap_or_default(),
        name: spec.name,
        metadata: Metadata { description: spec.description, owner: spec.owner, labels: spec.labels },
        priority: narrow(spec.priority.unwrap_or(DEFAULT_PRIORITY), u8::MAX.into(), "priority")?,
        schedule: spec
            .schedule
            .map(|schedule| schedule::for_job(schedule, needs_every_date))
            .transpose()
            .map_err(|error| error.in_field("schedule"))?,
        tasks,
        params: convert_each(spec.params, "params", params::from_proto)?,
        after: spec
            .after
            .map(|after| after::from_proto(after, has_schedule))
            .transpose()
            .map_err(|error| error.in_field("after"))?,
        timeout: optional_duration(spec.timeout, "timeout")?,
        queue_timeout: optional_duration(spec.queue_timeout, "queue_timeout")?,
        semaphores: spec.semaphores,
        values_are_text: false,
        cleanup_timeout: optional_duration(spec.cleanup_timeout, "cleanup_timeout")?,
        data: spec.data.map(data::from_proto).transpose().map_err(|error| error.in_field("data"))?,
        events: spec
            .events
            .map(data::events_from_proto)
            .transpose()
            .map_err(|error| error.in_field("events"))?,
        notify: spec.notify.map(|list| notify::from_proto(list.items)).transpose()?,
        deadline: spec.deadline.map(deadline_from_proto).transpose()?,
        upload: Some(spec.upload).filter(|name| !name.is_empty()),
        concurrency_limit: spec.concurrency_limit,
        depends_on_past: spec.depends_on_past,
    };
    Ok(if has_overlap { spec } else { spec.with_default_overlap(&mut ScheduleCache::default()) })
}

fn check_feature_level(needed: u32) -> Result<(), Error> {
    if needed > level::MAX_SUPPORTED {
        let supported = level::MAX_SUPPORTED;
        return Err(Error::new(ErrorKind::Custom(format!(
            "the spec requires feature level {needed}, but this release supports only {supported}; see \
             `berth operator upgrade status`"
        ))));
    }

    Ok(())
}

fn deadline_from_proto(deadline: v1::Deadline) -> Result<Deadline, Error> {
    let after = required(deadline.after, "deadline.after")?;
    Ok(Deadline { after: parse_duration(after, "deadline.after")?, cancel: deadline.cancel })
}

/// Converts a spec that a client has sent, adds the defaults of fields that cannot be unset, such as the requests
/// for CPU and memory, and checks it against every rule.
///
/// # Errors
/// Returns the first field that cannot be converted, or else the rules that the spec breaks.
pub fn from_client(spec: v1::JobSpec) -> Result<JobSpec, Error> {
    let mut spec = from_proto(spec)?;
    for task in &mut spec.tasks {
        task::add_default_requests(task);
        service::add_defaults(task);
    }
    if spec.events.is_some() && spec.param(EVENTS_PARAM).is_none() {
        spec.params.push(Events::param());
    }

    // The size comes first, because it bounds the cost of the other checks.
    check_size(&spec)?;

    let mut violations = spec.violations().into_iter();
    let Some(first) = violations.next() else { return Ok(spec) };
    let path = first.path();
    Err(Error { path, kind: ErrorKind::Rules { first: Box::new(first), others: violations.collect() } })
}

pub fn to_proto(spec: &JobSpec) -> v1::JobSpec {
    v1::JobSpec {
        feature_level: level::required_for(spec).unwrap_or(0),
        kind: spec.kind().to_proto(),
        service: spec.service.as_deref().map(service::to_proto),
        tenant: spec.tenant.clone(),
        for_each_tenant: spec.for_each_tenant().map(tenancy::to_proto),
        name: spec.name.clone(),
        description: spec.metadata.description.clone(),
        owner: spec.metadata.owner.clone(),
        labels: spec.metadata.labels.clone(),
        priority: Some(u32::from(spec.priority)),
        schedule: spec.schedule.as_ref().map(schedule_to_proto),
        tasks: spec.tasks.iter().map(task::to_proto).collect(),
        params: spec.params.iter().map(params::to_proto).collect(),
        after: spec.after.as_ref().map(after::to_proto),
        timeout: spec.timeout.map(duration_to_proto),
        queue_timeout: spec.queue_timeout.map(duration_to_proto),
        semaphores: spec.semaphores.clone(),
        concurrency_limit: spec.concurrency_limit,
        depends_on_past: spec.depends_on_past,
        cleanup_timeout: spec.cleanup_timeout.map(duration_to_proto),
        data: spec.data.as_ref().map(data::to_proto),
        events: spec.events.as_ref().map(data::events_to_proto),
        notify: spec.notify.as_deref().map(|list| v1::NotifyList { items: notify::to_proto(list) }),
        deadline: spec.deadline.map(|deadline| v1::Deadline {
            after: Some(duration_to_proto(deadline.after)),
            cancel: deadline.cancel,
        }),
        upload: spec.upload.clone().unwrap_or_default(),
    }
}

/// Converts and checks the triggers of jobs that a client applies together.
///
/// # Errors
/// Returns the first error, with its field path.
pub fn batch_from_client(batch: Vec<v1::JobTriggers>) -> Result<Vec<JobTriggers>, Error> {
    convert_each(batch, "batch", triggers_from_client)
}

fn triggers_from_client(job: v1::JobTriggers) -> Result<JobTriggers, Error> {
    let schedule =
        job.schedule.map(schedule::from_proto).transpose().map_err(|error| error.in_field("schedule"))?;
    let after = job
        .after
        .map(|after| after::from_proto(after, schedule.is_some()))
        .transpose()
        .map_err(|error| error.in_field("after"))?;

    let triggers = JobTriggers { name: job.name, schedule, after, on_demand: job.on_demand };
    triggers.validate()?;
    Ok(triggers)
}

/// Converts the triggers of as many jobs as fit in a request.
pub fn batch_to_proto(batch: &[JobTriggers]) -> Vec<v1::JobTriggers> {
    let jobs = batch.iter().map(|job| v1::JobTriggers {
        name: job.name.clone(),
        schedule: job.schedule.as_ref().map(schedule_to_proto),
        after: job.after.as_ref().map(after::to_proto),
        on_demand: job.on_demand,
    });

    let mut bytes = 0;
    let mut fitting = Vec::new();
    for job in jobs {
        bytes += job.encoded_len();
        if bytes > BATCH_BYTES_MAX {
            break;
        }
        fitting.push(job);
    }
    fitting
}

fn parse_template(text: &str, field: &str) -> Result<Template, Error> {
    Template::parse(text).map_err(|error| Error::at(field, ErrorKind::Template(error)))
}
