//! Serializes a job as canonical YAML, which parses back to the same job.
//!
//! The job is converted to a tree, which `node` prints and `diff` compares (`docs/design/jobs.md`). The conversions destructure
//! a job and a task without `..`, so that a new field does not compile until it is written.

mod transfer;
mod data;
pub(crate) mod diff;
mod node;
mod schedule;
mod service;
mod task;
mod tasks;
mod tenancy;

use berth_types::job_spec::{
    Deadline, Events, JobKind, JobSpec, Metadata, Notify, Param, Permits, UpstreamJobs, UpstreamResult,
};
use berth_types::time::window::Size;

use crate::shape::amount::MEMORY_UNITS;
use crate::shape::job::API_VERSION;
use node::{Map, Node, list, literal, plain, quoted};
use tasks::Tasks;

pub(crate) use tasks::count_field;

pub use schedule::schedule_fields;

/// What a tree is built for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Document,
    /// Dependencies are sorted, because their order is not significant, and each file takes one line.
    Diff,
}

/// Returns the job as canonical YAML. Rarely used fields are omitted if they have their default value.
pub fn to_yaml(job: &JobSpec) -> String {
    let workload = match job.instance_task() {
        Some(task) => service::document_fields(job, task, Purpose::Document),
        None => Tasks::of(job, Purpose::Document).lists(),
    };
    job_fields(job).chain(workload).to_document()
}

/// Returns the fields that precede the tasks. Every job has the same keys.
fn job_fields(job: &JobSpec) -> Map {
    let JobSpec {
        name,
        tenant,
        metadata: Metadata { description, owner, labels },
        priority,
        schedule,
        concurrency_limit,
        depends_on_past,
        after,
        timeout,
        semaphores,
        queue_timeout,
        cleanup_timeout,
        // The servers derive it.
        values_are_text: _,
        data,
        events,
        params,
        notify,
        deadline,
        // The modules with the same names write these.
        tenancy: _,
        service: _,
        tasks: _,
        // An upload accompanies the document.
        upload: _,
    } = job;

    let kind = match job.kind() {
        JobKind::Job => "Job",
        JobKind::Service => "Service",
    };

    // These jobs have a different default for `catch_up`, so the value is written explicitly.
    let needs_catch_up = data.as_ref().is_some_and(|data| data.size != Size::Whole) || *depends_on_past;
    let params = params.iter().filter(|param| events.is_none() || **param != Events::param());
    let deadline = deadline.map(|Deadline { after, cancel }| {
        Map::new().field("after", plain(after)).field("cancel", plain(cancel))
    });

    Map::new()
        .field("apiVersion", plain(API_VERSION))
        .field("kind", plain(kind))
        .field("name", quoted(name))
        .field("tenant", quoted(tenant))
        .optional("for_each_tenant", job.for_each_tenant().map(tenancy::for_each_tenant))
        .non_empty("description", quoted(description))
        .non_empty("owner", quoted(owner))
        .non_empty("labels", Map::named(labels.iter().map(|(key, value)| (key, quoted(value)))))
        .field("priority", plain(priority))
        .optional("schedule", schedule.as_ref().map(|schedule| schedule::fields(schedule, needs_catch_up)))
        .optional("concurrency", schedule::concurrency(*concurrency_limit, schedule.as_ref()))
        .flag("depends_on_past", *depends_on_past)
        .optional("after", after.as_ref().map(upstream_jobs))
        .optional("timeout", timeout.map(plain))
        .non_empty("semaphores", permits(semaphores))
        .optional("queue_timeout", queue_timeout.map(plain))
        .optional("cleanup_timeout", cleanup_timeout.map(plain))
        .optional("events", events.as_ref().map(data::events))
        .chain(data::fields(data.as_ref()))
        .non_empty("params", Node::BlockMap(Map::named(params.map(param))))
        .optional("notify", notify.as_ref().map(|channels| list(channels, channel)))
        .optional("deadline", deadline)
}

fn upstream_jobs(after @ UpstreamJobs { jobs: _, tasks: _, join, on, allow_gaps }: &UpstreamJobs) -> Map {
    Map::new()
        .field("jobs", list(after.entries(), quoted))
        .field("join", plain(join.as_str()))
        .optional("on", (*on != UpstreamResult::default()).then(|| plain(on.as_str())))
        .flag("allow_gaps", *allow_gaps)
}

fn param(Param { name, kind, default, description, options }: &Param) -> (&String, Map) {
    let fields = Map::new()
        .field("type", plain(kind.as_str()))
        .non_empty("options", list(options, literal))
        .optional("default", default.as_ref().map(quoted))
        .non_empty("description", quoted(description));
    (name, fields)
}

fn channel(Notify { channel, on, to }: &Notify) -> Node {
    if on.is_empty() && to.is_empty() {
        return quoted(channel);
    }

    let rule = Map::new().field("channel", quoted(channel)).non_empty("to", list(to, quoted));
    rule.non_empty("on", list(on, |on| plain(on.as_str()))).into()
}

fn permits(permits: &Permits) -> Map {
    Map::named(permits.iter().map(|(name, count)| (name, plain(count))))
}

fn size(amount: u64) -> Node {
    Node::Scalar(bytes(amount))
}

/// Formats a byte count in the largest binary unit that divides it exactly.
pub fn bytes(amount: u64) -> String {
    let (unit, size) = MEMORY_UNITS
        .iter()
        .filter(|(unit, _)| unit.ends_with('i'))
        .find(|(_, size)| amount != 0 && amount.is_multiple_of(*size))
        .copied()
        .unwrap_or(("B", 1));
    format!("{}{unit}", amount / size)
}

/// Formats thousandths as a decimal number.
pub fn milli(amount: u64) -> String {
    let text = format!("{}.{:03}", amount / 1000, amount % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}
