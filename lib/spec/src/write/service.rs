//! Serializes the fields of services.

use berth_types::job_spec::{
    Autoscaling, Cron, Health, HealthCheck, JobSpec, Leader, MetricsEndpoint, Recycle, Replicas, Restart,
    ScaleTarget, ScaleWindow, ServicePort, ServiceSpec, ServiceTask, TaskSpec, UpdatePolicy,
};

use super::node::{Map, list, literal, plain, quoted};
use super::{Purpose, milli, size, task};

/// Returns the top-level fields of a `kind: Service` that a job does not have.
pub(super) fn document_fields(job: &JobSpec, task: &TaskSpec, purpose: Purpose) -> Map {
    let Some(service) = job.service.as_deref() else { return Map::new() };
    let ServiceSpec { replicas, update, recycle: Recycle { age, cron }, leader } = service;
    let replicas = match replicas {
        Replicas::Fixed(count) => plain(count),
        Replicas::PerNode => plain("per_node"),
        Replicas::Auto(scaling) => autoscaling(scaling).into(),
    };
    let UpdatePolicy { max_parallel, min_healthy, canary, overlap, auto_revert } = update;
    let update = Map::new()
        .field("max_parallel", plain(max_parallel))
        .field("min_healthy", plain(min_healthy))
        .field("canary", plain(canary))
        .field("overlap", plain(overlap))
        .field("auto_revert", plain(auto_revert));
    let recycle = Map::new()
        .optional("age", age.map(plain))
        .optional("memory", task.service.as_ref().and_then(|service| service.recycle_memory).map(size))
        .chain(cron.as_ref().map(cron_fields).unwrap_or_default());
    Map::new()
        .field("replicas", replicas)
        .chain(task::fields(task, Vec::new(), purpose))
        .field("update", update)
        .non_empty("recycle", recycle)
        .optional("leader", leader.as_ref().map(leader_fields))
}

fn leader_fields(Leader { lock, publish, publish_replicas }: &Leader) -> Map {
    let [leader, replicas] = [publish, publish_replicas]
        .map(|ports| Map::named(ports.iter().map(|(name, port)| (name, plain(port)))));
    Map::new()
        .field("lock", quoted(lock))
        .non_empty("publish", leader)
        .non_empty("publish_replicas", replicas)
}

/// Returns the fields that a service's task has in addition to those of other tasks.
pub(super) fn process_fields(service: &ServiceTask) -> Map {
    let ServiceTask { ports, health, restart, metrics, recycle_memory: _, drain_timeout } = service;
    let Restart { initial, max } = restart;
    let metrics = metrics.as_ref().map(|MetricsEndpoint { port, path }| {
        Map::new().field("port", quoted(port)).field("path", quoted(path))
    });
    Map::new()
        .non_empty("ports", Map::named(ports.iter().map(port)))
        .field("health", health_check(health))
        .field("restart", Map::new().field("initial", plain(initial)).field("max", plain(max)))
        .optional("drain_timeout", drain_timeout.map(plain))
        .optional("metrics", metrics)
}

fn port(ServicePort { name, port, protocol, publish, proxy_protocol }: &ServicePort) -> (&String, Map) {
    let fields = Map::new()
        .field("port", plain(port))
        .field("protocol", plain(protocol.as_str()))
        .optional("publish", publish.map(plain))
        .flag("proxy_protocol", *proxy_protocol);
    (name, fields)
}

fn health_check(Health { check, interval, timeout, failures, start_timeout, replace_after }: &Health) -> Map {
    let polling = Map::new()
        .field("every", plain(interval))
        .field("timeout", plain(timeout))
        .field("failures", plain(failures));
    let check = match check {
        HealthCheck::Running => Map::new(),
        HealthCheck::Tcp { port } => Map::new().flag("tcp", true).field("port", quoted(port)).chain(polling),
        HealthCheck::Http { port, path, host, status } => Map::new()
            .field("http", quoted(path))
            .optional("host", host.as_ref().map(quoted))
            .optional("status", status.map(plain))
            .field("port", quoted(port))
            .chain(polling),
        HealthCheck::Command(command) => Map::new().field("command", list(command, literal)).chain(polling),
        HealthCheck::Notify { watchdog } => {
            Map::new().flag("notify", true).optional("watchdog", watchdog.map(plain))
        }
    };
    check.field("start_timeout", plain(start_timeout)).field("replace_after", plain(replace_after))
}

fn autoscaling(Autoscaling { min, max, target, idle, schedule }: &Autoscaling) -> Map {
    let target = target.as_ref().map(|target| match target {
        ScaleTarget::Cpu(percent) => Map::new().field("cpu", plain(format_args!("{percent}%"))),
        ScaleTarget::Connections(count) => Map::new().field("connections", plain(count)),
        ScaleTarget::Metric { name, value_milli } => {
            Map::new().field("metric", quoted(name)).field("value", plain(milli(*value_milli)))
        }
    });
    let windows = list(schedule, |ScaleWindow { cron, duration, min }| {
        cron_fields(cron).field("for", plain(duration)).field("min", plain(min))
    });
    Map::new()
        .field("min", plain(min))
        .field("max", plain(max))
        .optional("target", target)
        .optional("idle", (*min == 0).then(|| plain(idle)))
        .non_empty("schedule", windows)
}

fn cron_fields(Cron { expression, timezone }: &Cron) -> Map {
    Map::new().field("cron", quoted(expression)).non_empty("timezone", quoted(timezone))
}
