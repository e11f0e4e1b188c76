//! Converts validated fields into a `JobSpec`.
//!
//! This is the last stage of parsing a job's YAML. `JobFields` mirrors the document: each field is a `Slot`,
//! whose `value()` is `None` if the field is invalid, or absent without a default. Most values are newtypes
//! that were validated when they were read, hence the frequent `.0`.
//!
//! Besides copying values, this stage puts the tasks in dependency order, replaces names in dependencies with
//! positions in that order, fills in defaults that depend on other fields, and adds wait tasks for
//! conditions.

pub(crate) mod data;
pub(crate) mod groups;
pub(crate) mod implicit_tasks;
pub(crate) mod schedule;
pub(crate) mod service;

use std::collections::BTreeSet;

use berth_calendar::ScheduleCache;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    CatchUp, Container, Control, ControlFlow, Count, EVENTS_PARAM, Events, FailureKind, FakeProgram, JobSpec,
    Metadata, Missed, Overlap, Param, PlacementOptions, ProgramSpec, Retry, RuntimeOptions, Schedule, Spread,
    TaskRole, TaskSpec, UpstreamJobs, Wait,
};
use berth_types::resources::{CPU, MEMORY, NamedResources};
use berth_types::time::window::Size;

use crate::check::Graph;
use crate::fields::{
    ContainerFields, FakeFields, JobFields, ParamFields, ResourceFields, RetryFields, ScheduleFields,
    TaskFields, delay_bounds,
};
use crate::reader::Slot;
use crate::shape::job::TaskList;
use crate::shape::program::Command;
use crate::shape::schedule::ConcurrencyShape;
use crate::shape::task::{Causes, CountShape};
use implicit_tasks::{Conditional, expand};

/// Builds the job. Returns `None` if a field is missing or invalid, which the reader has already reported.
pub(crate) fn job(fields: &JobFields, graph: &Graph) -> Option<JobSpec> {
    let list = fields.tasks.value()?;
    let ordered: Vec<&TaskFields> = graph.order().iter().map(|&at| &list.tasks[at].value).collect();
    let mut conditionals = tasks_with_conditions(list, graph)?;

    let data = data::declared(fields);
    if let Some(data) = &data {
        data::wait_for_inputs(data, fields, &ordered, &mut conditionals);
        for (fields, conditional) in ordered.iter().zip(&mut conditionals) {
            conditional.task.flow.outputs = data::written_by(fields, data);
        }
    }

    let events = fields.events.value().and_then(data::events);
    let params = fields.params.value().into_iter().flat_map(|params| &params.0);
    let mut params: Vec<Param> = params.map(|(name, at)| param(name, &at.value)).collect::<Option<_>>()?;
    if events.is_some() && params.iter().all(|param| param.name != EVENTS_PARAM) {
        params.push(Events::param());
    }

    let concurrency = fields.concurrency.value().copied();
    let depends_on_past = fields.depends_on_past.value()?.0;
    let needs_every_date = data.as_ref().is_some_and(|data| data.size != Size::Whole) || depends_on_past;
    let schedule = match fields.schedule.valid() {
        Some(at) => Some(schedule(&at.value.0, concurrency, needs_every_date)?),
        None => None,
    };

    let spec = JobSpec {
        service: None,
        tenant: fields.tenant.value()?.0.clone(),
        tenancy: fields.for_each_tenant.value().map(|tenancy| tenancy.0.clone()).unwrap_or_default(),
        name: fields.name.value()?.0.clone(),
        metadata: metadata(fields),
        priority: u8::try_from(fields.priority.value()?.0).ok()?,
        schedule,
        tasks: expand(conditionals),
        timeout: fields.timeout.value().map(|timeout| timeout.0),
        queue_timeout: fields.queue_timeout.value().map(|timeout| timeout.0),
        semaphores: fields.semaphores.value().map(|permits| permits.0.clone()).unwrap_or_default(),
        values_are_text: false,
        cleanup_timeout: fields.cleanup_timeout.value().map(|timeout| timeout.0),
        after: fields.after.value().map(|after| UpstreamJobs {
            on: after.on,
            allow_gaps: after.allow_gaps,
            join: after.join_policy(fields.schedule.valid().is_some()),
            ..UpstreamJobs::from_entries(after.jobs.iter().map(|job| &job.value.0))
        }),
        depends_on_past,
        params,
        data,
        events,
        notify: fields.notify.value().map(|list| list.0.clone()),
        deadline: fields.deadline.value().map(|deadline| deadline.0),
        upload: None,
        concurrency_limit: concurrency.and_then(|concurrency| concurrency.limit?.0),
    };

    let has_overlap = concurrency.and_then(written_overlap).is_some();
    Some(if has_overlap { spec } else { spec.with_default_overlap(&mut ScheduleCache::default()) })
}

/// Builds the tasks in the graph's order, each with its preconditions and postconditions.
fn tasks_with_conditions(list: &TaskList, graph: &Graph) -> Option<Vec<Conditional>> {
    let TaskList { tasks, roles, .. } = list;

    // Maps each task's position in the source to its position in the job.
    let mut positions = vec![0u16; tasks.len()];
    for (position, &task) in (0u16..).zip(graph.order()) {
        positions[task] = position;
    }

    let mut conditionals = Vec::new();
    for &at in graph.order() {
        let fields = &tasks[at].value;
        conditionals.push(Conditional {
            task: task(fields, roles[at], at, graph, &positions)?,
            before: fields.preconditions.value().map(|wait| wait.0.clone()),
            after: fields.postconditions.value().map(|wait| wait.0.clone()),
        });
    }
    Some(conditionals)
}

fn metadata(fields: &JobFields) -> Metadata {
    Metadata {
        description: fields.description.value().map(|text| text.0.clone()).unwrap_or_default(),
        owner: fields.owner.value().map(|text| text.0.clone()).unwrap_or_default(),
        labels: fields.labels.value().map(|labels| labels.0.clone()).unwrap_or_default(),
    }
}

fn param(name: &str, fields: &ParamFields) -> Option<Param> {
    Some(Param {
        name: name.to_owned(),
        kind: fields.kind.value()?.0,
        default: fields.default.value().map(|default| default.template.clone()),
        options: fields
            .options
            .value()
            .iter()
            .flat_map(|list| &list.0)
            .map(|at| at.value.0.clone())
            .collect(),
        description: fields.description.value().map(|text| text.0.clone()).unwrap_or_default(),
    })
}

fn written_overlap(concurrency: ConcurrencyShape) -> Option<Overlap> {
    if concurrency.is_unlimited() { Some(Overlap::AllowAll) } else { concurrency.overlap }
}

/// Builds the schedule. `needs_every_date` means that a missed run would leave a gap, because the job
/// processes time windows or depends on its previous run. That changes the default of `catch_up`.
fn schedule(
    fields: &ScheduleFields,
    concurrency: Option<ConcurrencyShape>,
    needs_every_date: bool,
) -> Option<Schedule> {
    let catch_up = fields.catch_up.valid()?;
    let catch_up = if catch_up.is_default() {
        CatchUp { missed: Missed::default_for(needs_every_date), ..catch_up.value.0 }
    } else {
        catch_up.value.0
    };

    Some(Schedule {
        when: fields.to_partial().when,
        overlap: concurrency.and_then(written_overlap).unwrap_or(Overlap::Skip),
        catch_up,
        jitter: fields.jitter.value()?.0,
        count: fields.count.value().and_then(|count| u32::try_from(count.0).ok()),
    })
}

/// Builds the task at position `at` in the source. `positions` maps such positions to those in the job.
fn task(
    fields: &TaskFields,
    role: TaskRole,
    at: usize,
    graph: &Graph,
    positions: &[u16],
) -> Option<TaskSpec> {
    let count = task_count(fields, graph, positions)?;
    let name = fields.name.value()?.0.clone();
    let after = graph.after(at).map(|before| positions[before]).collect();
    let trigger = fields.trigger_rule.value().and_then(|rule| rule.0).unwrap_or_default();
    let flow = flow(fields)?;

    // A group of tasks is represented by two boundary tasks, its entry and its exit, which run no program.
    if let Some(boundary) = fields.boundary() {
        let placement = placement_options(fields);
        return Some(TaskSpec {
            after,
            trigger,
            flow,
            role,
            count,
            placement,
            ..TaskSpec::for_boundary(name, boundary)
        });
    }

    let program = program(fields)?;
    let resources = task_resources(fields, &program)?;

    Some(TaskSpec {
        name,
        after,
        trigger,
        flow,
        role,
        count,
        program: program.clone(),
        resources,
        memory_max: fields.resources.value()?.memory_max.value().map(|memory| memory.0),
        env: environment(fields),
        retry: match fields.retry.value() {
            Some(fields) => retry(fields)?,
            None => program.default_retry(),
        },
        runtime: RuntimeOptions {
            timeout: fields.timeout.value().map(|timeout| timeout.0),
            stop_grace: fields.stop_grace.value()?.0,
            network: fields.network.value().map(|network| network.0),
            stop: fields.stop_options(),
            api: fields.api.value().map(|role| role.0),
        },
        on_disconnect: fields.on_disconnect.value().map(|shape| shape.0),
        constraints: match fields.constraints.value() {
            Some(list) => list.0.iter().map(|at| at.value.0.clone()).collect(),
            None => Vec::new(),
        },
        volumes: fields.volumes.value().map_or_else(Vec::new, |volumes| volumes.0.clone()),
        container: fields.container.value().map(container).unwrap_or_default(),
        files: fields.files.value().map_or_else(Vec::new, |files| files.0.clone()),
        one_per_node: fields.distinct.value().is_some_and(|scope| scope.0 == "node"),
        cpu_max: fields.resources.value()?.cpu_max.value().map(|cpu| cpu.0),
        disk_max: fields.resources.value()?.disk_max.value().map(|disk| disk.0),
        processes: fields.resources.value()?.processes.value().map(|limit| limit.0),
        security: fields.security.value()?.rights()?,
        placement: placement_options(fields),
        service: None,
    })
}

fn task_count(fields: &TaskFields, graph: &Graph, positions: &[u16]) -> Option<Count> {
    let count = match fields.count.value() {
        None => Count::Single,
        Some(CountShape::Fixed(count)) => Count::Fixed(*count),
        Some(CountShape::PerNode) => Count::PerNode,
        Some(CountShape::Each(values)) => Count::Each(values.clone()),
        Some(CountShape::Param(name)) => Count::Param(name.clone()),
        Some(CountShape::LengthOf { task, key }) => {
            Count::LengthOf { task: positions[graph.position(task)?], key: key.clone() }
        }
    };

    Some(count)
}

/// Returns a task's request. Unless the spec says otherwise, a task that only polls needs little, and one that the
/// servers carry out needs nothing.
fn task_resources(fields: &TaskFields, program: &ProgramSpec) -> Option<NamedResources> {
    let is_explicit = fields.resources.valid().is_some_and(|at| !at.is_default());
    let only_polls = matches!(program, ProgramSpec::Wait(_) | ProgramSpec::Remote(_) | ProgramSpec::Sql(_));
    if !is_explicit && only_polls {
        return Some(Wait::default_resources());
    }
    if !is_explicit && matches!(program, ProgramSpec::Control(_)) {
        return Some(NamedResources::new());
    }

    resources(fields.resources.value()?)
}

fn flow(fields: &TaskFields) -> Option<ControlFlow> {
    let codes = fields.skip_exit_codes.value().into_iter().flat_map(|codes| &codes.0);
    Some(ControlFlow {
        setup: fields.setup.value().is_some_and(|setup| setup.0),
        fail_fast: fields.fail_fast.value().is_some_and(|flag| flag.0),
        condition: fields.condition.value().map(|condition| condition.0.clone()),
        allow_failure: fields.allow_failure.value().and_then(|allowed| allowed.0),
        skip_exit_codes: codes.map(|code| i32::try_from(code.value.0).ok()).collect::<Option<_>>()?,
        ..ControlFlow::default()
    })
}

/// Returns the variables of `env`, followed by those of `connections` that it does not set.
fn environment(fields: &TaskFields) -> Vec<(String, Template)> {
    let own = fields.env.value().into_iter().flat_map(|env| &env.0);
    let mut env: Vec<_> = own.map(|(name, value)| (name.clone(), value.value.0.clone())).collect();
    let names: BTreeSet<String> = env.iter().map(|(name, _)| name.clone()).collect();
    let implied = fields.connections.value().into_iter().flat_map(|connections| &connections.0);
    env.extend(implied.filter(|(name, _)| !names.contains(name)).cloned());
    env
}

fn placement_options(fields: &TaskFields) -> PlacementOptions {
    let spread = fields.spread.value().and_then(|spread| {
        let shares = spread.shares.value().map(|shares| shares.0.clone()).unwrap_or_default();
        Some(Spread { over: spread.over.value()?.0.clone(), shares })
    });
    PlacementOptions {
        gang: fields.gang.value().is_some_and(|gang| gang.0),
        gang_timeout: fields.gang_timeout.value().map(|timeout| timeout.0),
        spread,
        max_parallel: fields.max_parallel.value().and_then(|limit| u32::try_from(limit.0).ok()),
        semaphores: fields.semaphores.value().map(|permits| permits.0.clone()).unwrap_or_default(),
    }
}

fn program(fields: &TaskFields) -> Option<ProgramSpec> {
    if let Some(exec) = fields.exec.value() {
        return Some(ProgramSpec::Exec { command: command(exec.command.value()?) });
    }
    if let Some(python) = fields.python.value() {
        return Some(python.build());
    }
    if let Some(container) = fields.container.value() {
        let image = container.image.value()?.0.clone();
        return Some(ProgramSpec::Container {
            image,
            command: container.command.value().map(command).unwrap_or_default(),
        });
    }
    if let Some(transfer) = fields.transfer.value() {
        return Some(ProgramSpec::Transfer(transfer.0.clone()));
    }
    if let Some(wait) = fields.wait.value() {
        return Some(ProgramSpec::Wait(wait.0.clone()));
    }
    if let Some(delay) = fields.delay.value() {
        return Some(ProgramSpec::Control(Control::Delay(delay.0)));
    }
    if let Some(awaited) = fields.wait_for_run.value() {
        return Some(ProgramSpec::Control(Control::Await(awaited.0.clone())));
    }
    if let Some(remote) = fields.remote.value() {
        return Some(ProgramSpec::Remote(remote.0.clone()));
    }
    if let Some(sql) = fields.sql.value() {
        return Some(ProgramSpec::Sql(sql.0.clone()));
    }
    if let Some(approval) = fields.approval.value() {
        return Some(ProgramSpec::Control(Control::Approval(approval.build()?)));
    }
    if let Some(message) = fields.notify.value() {
        return Some(ProgramSpec::Control(Control::Message(message.0.clone())));
    }
    if let Some(job) = fields.job.value() {
        return Some(ProgramSpec::Control(Control::Job(job.build()?)));
    }
    fake(fields.fake.value()?).map(ProgramSpec::Fake)
}

fn container(fields: &ContainerFields) -> Container {
    let tmpfs = fields.tmpfs.value().map_or(&[][..], |paths| &paths.0);
    Container {
        entrypoint: fields.entrypoint.value().map(|words| words.0.clone()),
        work_dir: fields.work_dir.value().map(|path| path.0.clone()),
        tmpfs: tmpfs.iter().map(|path| path.value.0.clone()).collect(),
        shared_memory: fields.shared_memory.value().map(|memory| memory.0),
        ports: fields.ports.value().map_or_else(Vec::new, |ports| ports.0.clone()),
        pull_secret: fields.pull_secret.value().map(|name| name.0.clone()),
    }
}

fn command(command: &Command) -> Vec<Template> {
    command.0.iter().map(|argument| argument.value.0.clone()).collect()
}

fn fake(fields: &FakeFields) -> Option<FakeProgram> {
    Some(FakeProgram {
        runs_for: fields.runs_for.value()?.0,
        fail_first: u32::try_from(fields.fail_first.value()?.0).ok()?,
        exit_code: i32::try_from(fields.exit_code.value()?.0).ok()?,
        output: fields.output.value().map(|output| output.0.clone()).unwrap_or_default(),
    })
}

fn resources(fields: &ResourceFields) -> Option<NamedResources> {
    let request = fields.memory.valid()?;

    // If the user has set only a limit, the default request must not exceed it.
    let memory = match fields.memory_max.value() {
        Some(limit) if request.is_default() => request.value.0.min(limit.0),
        _ => request.value.0,
    };

    let mut resources = NamedResources::new();
    resources.insert(CPU.to_owned(), fields.cpu.value()?.0);
    resources.insert(MEMORY.to_owned(), memory);
    for (name, amount) in &fields.others {
        resources.insert(name.clone(), amount.value.0);
    }
    Some(resources)
}

fn retry(fields: &RetryFields) -> Option<Retry> {
    let backoff = fields.backoff.value()?;
    let (initial, max) = delay_bounds(&backoff.initial, &backoff.max)?;
    Some(Retry {
        max_attempts: u32::try_from(fields.max_attempts.value()?.0).ok()?,
        initial,
        factor_milli: backoff.factor.value()?.0,
        max,
        jitter: backoff.jitter.value()?.0,
        on: causes(&fields.on),
        not_on: causes(&fields.not_on),
    })
}

fn causes(slot: &Slot<Causes>) -> Vec<FailureKind> {
    slot.value().map(|causes| causes.0.clone()).unwrap_or_default()
}
