//! The validation rules for services, which are tasks that run until they are stopped.
//!
//! There are two kinds. A spec of `kind: Service` keeps several instances of its only task running
//! (`check_service`). A *run-scoped* service is a helper within a batch job, such as a database: the tasks
//! after it start once it is ready, and it stops when they have finished (`check_job`). `check_process` has
//! the rules for both.
//!
//! Services share their spec types with batch jobs, so many rules reject a field that would have no effect.
//! Helpers such as `ensure` take the name of the field to blame, which is empty for the whole task.

use std::collections::BTreeSet;

use super::{
    Checked, Violation, ZONE_BYTES_MAX, at_most, distinct, duration, ensure, in_range, no_error, valid_name,
};
use crate::job_spec::resolve_name;
use crate::job_spec::template::{Template, Variable};
use crate::job_spec::{
    Autoscaling, Count, Health, HealthCheck, JobSpec, Leader, MetricsEndpoint, Network, NotificationTrigger,
    OnDisconnect, PATTERN_BYTES_MAX, PORTS_MAX, Predicate, ProgramSpec, Protocol, RUN_SERVICES_MAX, Replicas,
    Retry, RunServices, SCALE_WINDOWS_MAX, ScaleTarget, ServicePort, ServiceSpec, ServiceTask,
    TEXT_BYTES_MAX, TaskRole, TaskSpec, Tenancy, Trigger, UpdatePolicy, VolumeMount, limits,
};
use crate::kv::{KEY_BYTES_MAX, is_valid_key};
use crate::name::{NAME_MAX, NameKind, is_env_name};
use crate::resources::MEMORY;

/// Host names that mean something else in every task.
const RESERVED_NAMES: [&str; 2] = ["berth", "localhost"];
/// Leaves room for an instance's index within a DNS label.
const SERVICE_NAME_MAX: usize = NAME_MAX - "-999".len();
const PATH_BYTES_MAX: usize = 1_024;
const HOST_BYTES_MAX: usize = 255;

/// Checks a spec whose tasks and graph are otherwise valid.
pub(super) fn check(job: &JobSpec) -> Checked {
    for_each_task(job, |_, task| match &task.service {
        Some(service) => check_process(task, service),
        None => Ok(()),
    })?;

    match &job.service {
        Some(service) => check_service(job, service),
        None => check_job(job),
    }
}

fn for_each_task(job: &JobSpec, check: impl Fn(u16, &TaskSpec) -> Checked) -> Checked {
    (0u16..).zip(&job.tasks).try_for_each(|(position, task)| {
        check(position, task).map_err(|violation| Violation { task: Some(position.into()), ..violation })
    })
}

/// Rejects the first of the fields that is set.
fn none_set(fields: &[(&str, bool)], message: &str) -> Checked {
    fields.iter().try_for_each(|(field, is_set)| ensure(field, !is_set, message))
}

/// Checks what both kinds of services have in common.
fn check_process(task: &TaskSpec, service: &ServiceTask) -> Checked {
    let ServiceTask { ports, health, restart, metrics, recycle_memory, drain_timeout } = service;
    check_host_name(&task.name)?;

    let is_process = matches!(
        task.program,
        ProgramSpec::Exec { .. }
            | ProgramSpec::Python { .. }
            | ProgramSpec::Container { .. }
            | ProgramSpec::Fake(_)
    );
    ensure("", is_process, "a service must use `exec`, `python` or `container`")?;

    reject_batch_fields(task)?;
    check_ports(task, ports)?;
    check_health(service, health)?;

    duration("drain_timeout", *drain_timeout, limits::DRAIN_TIMEOUT)?;
    ensure(
        "drain_timeout",
        drain_timeout.is_none() || (!ports.is_empty() && task.runtime.stop_grace.0 > 0),
        "has no effect without `ports`, or with a `stop_grace` of 0; remove it",
    )?;

    duration("restart.initial", restart.initial, limits::RETRY_DELAY)?;
    duration("restart.max", restart.max, limits::RETRY_DELAY)?;
    ensure(
        "restart.initial",
        restart.initial <= restart.max,
        format_args!("must not be longer than `max` ({})", restart.max),
    )?;

    if let Some(MetricsEndpoint { port, path }) = metrics {
        check_port_name("metrics.port", service, port)?;
        check_path("metrics.path", path)?;
    }

    in_range("recycle.memory", *recycle_memory, limits::BYTES)?;
    let limit = task.memory_max.or(task.resources.get(MEMORY).copied());
    ensure(
        "recycle.memory",
        recycle_memory.is_none_or(|threshold| Some(threshold) < limit),
        "must be below the memory limit, at which the instance is killed; lower it or raise `resources.memory`",
    )
}

fn reject_batch_fields(task: &TaskSpec) -> Checked {
    let batch_fields = [
        ("role", task.role != TaskRole::Main),
        ("retry", task.retry != Retry::default()),
        ("timeout", task.runtime.timeout.is_some()),
        ("after_each", !task.flow.after_each.is_empty()),
        ("allow_failure", task.flow.allow_failure.is_some()),
        ("skip_exit_codes", !task.flow.skip_exit_codes.is_empty()),
        ("setup", task.flow.setup),
        ("is_postcondition", task.flow.is_postcondition),
        ("gang", task.placement.gang),
        ("max_parallel", task.placement.max_parallel.is_some()),
        ("semaphores", !task.placement.semaphores.is_empty()),
    ];
    none_set(&batch_fields, "applies only to tasks that run to completion; remove it")
}

fn check_host_name(name: &str) -> Checked {
    let is_label = name.len() <= SERVICE_NAME_MAX
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && !name.ends_with('-')
        && !name.contains('_');
    ensure(
        "name",
        is_label,
        format_args!(
            "must be a host name: at most {SERVICE_NAME_MAX} letters, digits and inner hyphens, starting with a letter"
        ),
    )?;

    ensure("name", !RESERVED_NAMES.contains(&name), format_args!("`{name}` is reserved; choose another name"))
}

fn check_ports(task: &TaskSpec, ports: &[ServicePort]) -> Checked {
    at_most("ports", ports.len(), PORTS_MAX)?;
    for ServicePort { name, port, protocol, publish: _, proxy_protocol } in ports {
        valid_name("ports", name, NameKind::Object)?;
        in_range(format_args!("ports.{name}"), Some(*port), limits::PORT)?;
        ensure(
            format_args!("ports.{name}"),
            !proxy_protocol || *protocol == Protocol::Tcp,
            "`proxy_protocol` requires `protocol: tcp`; with `http`, read the address from `X-Forwarded-For`",
        )?;
    }

    let variables: Vec<String> = ports.iter().map(ServicePort::env_name).collect();
    distinct("ports", &variables)?;
    distinct("ports", ports.iter().map(|port| port.port))?;

    ensure(
        "container.ports",
        task.container.ports.is_empty(),
        "cannot be used in a service; use its own `ports`",
    )?;
    match task.runtime.network {
        Some(Network::None) => ensure("ports", ports.is_empty(), "cannot be reached with `network: none`"),
        Some(Network::Host) => ensure("distinct", task.one_per_node, "must be `node` with `network: host`"),
        Some(Network::Outbound) | None => Ok(()),
    }
}

fn check_health(service: &ServiceTask, health: &Health) -> Checked {
    let Health { check, interval, timeout, failures, start_timeout, replace_after } = health;
    duration("health.every", *interval, limits::CHECK_PERIOD)?;
    duration("health.timeout", *timeout, limits::CHECK_PERIOD)?;
    in_range("health.failures", Some(*failures), limits::CHECK_FAILURES)?;
    duration("health.start_timeout", *start_timeout, limits::TIMEOUT)?;
    duration("health.replace_after", *replace_after, limits::TIMEOUT)?;

    let default = Health::default();
    let polling = [
        ("health.every", *interval != default.interval),
        ("health.timeout", *timeout != default.timeout),
        ("health.failures", *failures != default.failures),
    ];

    match check {
        HealthCheck::Running => {
            ensure("health", service.ports.is_empty(), "a service with ports needs a check")?;
            none_set(&polling, "has no effect without a check; add `ports` or `health.command`")
        }
        HealthCheck::Notify { watchdog } => {
            duration("health.watchdog", *watchdog, limits::CHECK_PERIOD)?;
            none_set(&polling, "has no effect with `notify`; use `watchdog`")
        }
        HealthCheck::Tcp { port } => check_port_name("health.port", service, port),
        HealthCheck::Http { port, path, host, status } => {
            if let Some(host) = host {
                check_host_header(host)?;
            }
            in_range("health.status", *status, limits::CHECK_STATUS)?;
            check_port_name("health.port", service, port)?;
            check_path("health.http", path)
        }
        HealthCheck::Command(command) => {
            let field = "health.command";
            ensure(field, !command.is_empty(), "must name a program")?;
            at_most(field, command.iter().map(|argument| argument.len() + 1).sum(), TEXT_BYTES_MAX)?;
            let are_valid = command.iter().all(|argument| !argument.is_empty() && !argument.contains('\0'));
            ensure(field, are_valid, "arguments must not be empty or contain a NUL byte")
        }
    }
}

fn check_port_name(field: &str, service: &ServiceTask, name: &str) -> Checked {
    ensure(
        field,
        !service.ports.is_empty(),
        "the service has no ports; add one, as in `ports: { http: 8080 }`",
    )?;

    let names: Vec<&str> = service.ports.iter().map(|port| port.name.as_str()).collect();
    ensure(
        field,
        names.contains(&name),
        format_args!("no port is named `{name:.64}`; use one of: {}", names.join(", ")),
    )
}

/// Checks the characters of a host with an optional port (RFC 9110, section 7.2).
fn check_host_header(host: &str) -> Checked {
    at_most("health.host", host.len(), HOST_BYTES_MAX)?;
    let is_host = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._:[]".contains(c));
    ensure("health.host", is_host, "expected a host name such as shop.example.com")
}

/// Checks the path and query of a URL (RFC 3986, sections 3.3 and 3.4).
fn check_path(field: &str, path: &str) -> Checked {
    at_most(field, path.len(), PATH_BYTES_MAX)?;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~%!$&'()*+,;=:@/?".contains(c);
    let is_path = path.starts_with('/') && path.chars().all(is_allowed);
    ensure(field, is_path, "expected a path such as /status, with special characters percent-encoded")
}

fn check_service(job: &JobSpec, service: &ServiceSpec) -> Checked {
    let ServiceSpec { replicas, update, recycle, leader } = service;
    let (task, process) = match &job.tasks[..] {
        [task @ TaskSpec { service: Some(process), .. }] if task.name == job.name => (task, process),
        _ => {
            return Err(Violation::new(
                "tasks",
                "a service has one task, which has its name and sets `service`",
            ));
        }
    };
    check_job_fields(job, task)?;

    match replicas {
        Replicas::Fixed(count) => in_range("replicas", Some(*count), limits::REPLICAS)?,
        Replicas::PerNode => none_set(
            &[("volumes", !task.volumes.is_empty()), ("spread", task.placement.spread.is_some())],
            "cannot be used with `replicas: per_node`",
        )?,
        Replicas::Auto(scaling) => check_autoscaling(scaling, !process.ports.is_empty())?,
    }
    no_error("volumes", task.replicas_error(replicas.max()))?;

    check_update(update, task, replicas)?;
    if let Some(leader) = leader {
        check_leader(leader, task, process)?;
    }
    check_published_ports(job, task, process)?;

    duration("recycle.age", recycle.age, limits::INTERVAL)?;
    for (field, cron) in service.crons() {
        at_most(field, cron.expression.len(), PATTERN_BYTES_MAX)?;
        at_most(field, cron.timezone.len(), ZONE_BYTES_MAX)?;
    }
    Ok(())
}

fn check_leader(leader: &Leader, task: &TaskSpec, process: &ServiceTask) -> Checked {
    let Leader { lock, publish, publish_replicas } = leader;
    ensure(
        "leader.lock",
        is_valid_key(lock),
        format_args!(
            "expected a key of 1 to {KEY_BYTES_MAX} bytes, without control characters or a leading slash"
        ),
    )?;

    let too_long = Leader::host_names(&task.name).into_iter().find(|name| name.len() > NAME_MAX);
    no_error(
        "leader",
        too_long.map(|name| format!("the host name `{name}` exceeds {NAME_MAX} characters; shorten `name`")),
    )?;

    ensure(
        "leader",
        matches!(task.runtime.network, Some(Network::Outbound) | None),
        "an instance needs an address of its own to acquire a lock; remove `network`",
    )?;

    publish.keys().try_for_each(|name| check_port_name("leader.publish", process, name))?;
    publish_replicas.keys().try_for_each(|name| check_port_name("leader.publish_replicas", process, name))
}

fn check_published_ports(job: &JobSpec, task: &TaskSpec, process: &ServiceTask) -> Checked {
    let mut seen = BTreeSet::new();
    for (field, port) in job.published_ports() {
        in_range(field, Some(port), limits::PORT)?;
        ensure(field, seen.insert(port), format_args!("cannot publish {port} twice; choose another port"))?;
        ensure(
            field,
            task.runtime.network != Some(Network::Host) || process.ports.iter().all(|own| own.port != port),
            format_args!("cannot publish {port}, which the service itself opens on the node"),
        )?;
    }
    Ok(())
}

/// Rejects whatever has a meaning only for the runs of a `kind: Job`.
fn check_job_fields(job: &JobSpec, task: &TaskSpec) -> Checked {
    let fields = [
        ("for_each_tenant", job.tenancy != Tenancy::Own),
        ("schedule", job.schedule.is_some()),
        ("params", !job.params.is_empty()),
        ("after", job.after.is_some()),
        ("timeout", job.timeout.is_some()),
        ("queue_timeout", job.queue_timeout.is_some()),
        ("cleanup_timeout", job.cleanup_timeout.is_some()),
        ("semaphores", !job.semaphores.is_empty()),
        ("window", job.data.is_some()),
        ("events", job.events.is_some()),
        ("deadline", job.deadline.is_some()),
        ("concurrency_limit", job.concurrency_limit.is_some()),
        ("count", task.count != Count::Single),
        ("if", task.flow.condition.is_some()),
    ];
    none_set(&fields, "applies only to `kind: Job`; remove it")?;

    let mut triggers = job.notify.iter().flatten().flat_map(|notify| &notify.on);
    let unused =
        triggers.find(|on| !matches!(on, NotificationTrigger::Failed | NotificationTrigger::Recovered));
    no_error(
        "notify",
        unused.map(|on| format!("a service never sends `{}`; use `failed` or `recovered`", on.as_str())),
    )?;

    task.templates().flat_map(Template::variables).try_for_each(|variable| {
        let remedy = match variable {
            Variable::TaskIndex => "use `instance.index`",
            Variable::RunDir => "use the working directory or a volume",
            Variable::TaskCount | Variable::RunLogicalDate | Variable::RunDate | Variable::Date(_) => {
                "remove it"
            }
            _ => return Ok(()),
        };
        let message = format!("uses `{variable}`, which a service does not have; {remedy}");
        Err(Violation { task: Some(0), ..Violation::new("", message) })
    })
}

fn check_autoscaling(
    Autoscaling { min, max, target, idle, schedule }: &Autoscaling,
    has_ports: bool,
) -> Checked {
    in_range("replicas.max", Some(*max), limits::INSTANCES)?;
    ensure("replicas.min", min <= max, "must not be greater than `max`")?;
    duration("replicas.idle", *idle, limits::INTERVAL)?;

    // A service with ports can scale to zero, because an incoming connection starts it again.
    let wakes = *min == 0 && has_ports;
    ensure("replicas.idle", wakes || *idle == Autoscaling::IDLE, "requires `min: 0` and `ports`")?;
    if schedule.is_empty() && !wakes {
        ensure(
            "replicas.min",
            *min > 0,
            "nothing would start the first instance; add `ports` or `schedule`",
        )?;
        ensure("replicas", target.is_some(), "nothing would change the count; add `target` or `schedule`")?;
    }

    at_most("replicas.schedule", schedule.len(), SCALE_WINDOWS_MAX)?;
    for (index, window) in schedule.iter().enumerate() {
        duration(format_args!("replicas.schedule[{index}].for"), window.duration, limits::INTERVAL)?;
        ensure(
            format_args!("replicas.schedule[{index}].min"),
            (min + 1..=*max).contains(&window.min),
            format_args!("must be above the service's `min` ({min}), and at most its `max` ({max})"),
        )?;
    }

    match target {
        None => Ok(()),
        Some(ScaleTarget::Cpu(percent)) => {
            in_range("replicas.target.cpu", Some(*percent), limits::TARGET_CPU)
        }
        Some(ScaleTarget::Connections(count)) => {
            ensure("replicas.target.connections", has_ports, "requires `ports`")?;
            in_range("replicas.target.connections", Some(*count), limits::TARGET_CONNECTIONS)
        }
        Some(ScaleTarget::Metric { name, value_milli }) => {
            let is_name = name.len() <= NAME_MAX && is_env_name(name);
            ensure("replicas.target.metric", is_name, "expected a metric name such as `queue_length`")?;
            in_range("replicas.target.value", Some(*value_milli), limits::AMOUNT_MILLI)
        }
    }
}

fn check_update(update: &UpdatePolicy, task: &TaskSpec, replicas: &Replicas) -> Checked {
    let UpdatePolicy { max_parallel, min_healthy, canary, overlap, auto_revert: _ } = *update;
    in_range("update.max_parallel", Some(max_parallel), limits::INSTANCES)?;
    duration("update.min_healthy", min_healthy, limits::MIN_HEALTHY)?;
    ensure("update.canary", canary <= replicas.max(), "must not be greater than the number of replicas")?;

    if overlap && let Some(shared) = task.overlap_conflict() {
        let message = format!("an instance cannot share {shared} with its replacement; remove it");
        return Err(Violation::new("update.overlap", message));
    }

    match task.on_disconnect {
        None => Ok(()),
        Some(OnDisconnect::StopAfter(_))
            if !overlap && task.volumes.is_empty() && *replicas != Replicas::PerNode =>
        {
            Ok(())
        }
        Some(_) => Err(Violation::new(
            "on_disconnect",
            "a service keeps running while disconnected; only one with `overlap: false` and no volume can set `stop_after`",
        )),
    }
}

/// Checks the run-scoped services of a batch job, and the other tasks' references to them.
fn check_job(job: &JobSpec) -> Checked {
    for_each_task(job, |_, task| {
        let is_indexed = task.volumes.iter().any(VolumeMount::is_indexed);
        ensure("volumes", !is_indexed, "only a `kind: Service` can have a volume per instance")
    })?;

    let Some(services) = RunServices::of(job) else { return Ok(()) };
    let names: BTreeSet<&str> = job.tasks.iter().map(|task| task.name.as_str()).collect();
    let service_names: BTreeSet<&str> =
        job.tasks.iter().filter(|task| task.service.is_some()).map(|task| task.name.as_str()).collect();
    at_most("services", service_names.len(), RUN_SERVICES_MAX)?;

    let batch_tasks = (0u16..).zip(&job.tasks).filter(|(_, task)| task.service.is_none());
    let used = services.used_by(batch_tasks.map(|(at, _)| at));

    for_each_task(job, |position, task| {
        check_references(job, task, &names, &service_names)?;
        let Some(service) = &task.service else { return Ok(()) };

        // The tasks of an array `db` have the host names `db-0`, `db-1` and so on, which a service must not
        // take.
        let name = &task.name;
        let owner = name
            .rsplit_once('-')
            .filter(|(base, index)| names.contains(base) && index.parse::<u32>().is_ok());
        no_error(
            "name",
            owner.map(|(base, _)| format!("is also the host name of a task of `{base}`; rename one of them")),
        )?;

        ensure(
            "count",
            matches!(task.count, Count::Single | Count::Fixed(_)),
            "must be a number in a service",
        )?;
        in_range("count", task.count.fixed_size(), limits::INSTANCES)?;
        ensure("if", !task.is_per_item(), "cannot depend on `task.index` in a service")?;

        let publishes = service.ports.iter().any(|port| port.publish.is_some());
        ensure("ports", !publishes, "only a `kind: Service` can publish a port")?;
        none_set(
            &[("metrics", service.metrics.is_some()), ("recycle", service.recycle_memory.is_some())],
            "applies only to `kind: Service`; remove it",
        )?;

        ensure(
            "",
            services.contains(used, position),
            format_args!("would be stopped at once; add `after: [{name}]` to the tasks that use it"),
        )
    })
}

/// Rejects references to a service that would wait for it to finish, or that would not wait for it to be ready.
fn check_references(
    job: &JobSpec,
    task: &TaskSpec,
    names: &BTreeSet<&str>,
    services: &BTreeSet<&str>,
) -> Checked {
    let name_at = |at: &u16| job.tasks[usize::from(*at)].name.as_str();
    let is_service = |name: &&str| services.contains(name);
    // A member of the task's group hides a service with the same name.
    let means_service = |name: &&str| {
        is_service(name) && resolve_name(&task.name, name, |full| names.get(full).copied()) == Some(*name)
    };

    let counted = if let Count::LengthOf { task, .. } = &task.count { Some(name_at(task)) } else { None };
    let read = task.templates().flat_map(Template::variables).filter_map(|variable| match variable {
        Variable::Output { task, .. } => Some(task.as_str()),
        _ => None,
    });
    let source = read.filter(means_service).chain(counted).find(is_service);
    no_error("", source.map(|name| format!("service `{name}` has no outputs; connect to it by name")))?;

    // Handlers run after the services have stopped, so the remaining rules do not apply to them.
    if task.role != TaskRole::Main {
        return Ok(());
    }

    let tested = task.flow.condition.iter().flat_map(Predicate::sources).find(means_service);
    no_error(
        "if",
        tested.map(|name| format!("service `{name}` has no result while it runs; test it in `on_failure`")),
    )?;

    let Some(name) = task.after.iter().map(name_at).find(is_service) else { return Ok(()) };
    ensure("is_postcondition", !task.flow.is_postcondition, "a service has no postconditions")?;
    let waits = matches!(
        task.trigger,
        Trigger::AllSuccess
            | Trigger::AllDone
            | Trigger::NoneFailed
            | Trigger::NoneSkipped
            | Trigger::AllDoneMinOneFailed
    );
    ensure(
        "trigger_rule",
        waits,
        format_args!(
            "`{}` cannot be applied to service `{name}`; use `all_done` or `none_failed`, or move the service to the \
             `after` of an upstream task",
            task.trigger.as_str()
        ),
    )
}
