//! Serializes the fields of services, as (spec key, YAML value) pairs.

use berth_types::job_spec::{
    Autoscaling, Cron, Health, HealthCheck, JobSpec, Leader, MetricsEndpoint, Replicas, ScaleTarget,
    ScaleWindow, ServicePort, ServiceSpec, ServiceTask, TaskSpec, UpdatePolicy,
};

use super::{bytes, list, literals, map, milli, task_fields};
use crate::diagnostic::wording::double_quote;

/// Returns the top-level fields of a `kind: Service` that a job does not have.
pub(super) fn document_fields(job: &JobSpec, task: &TaskSpec) -> Vec<(&'static str, String)> {
    let Some(ServiceSpec { replicas, update, recycle, leader }) = job.service.as_deref() else {
        return Vec::new();
    };
    let replicas = match replicas {
        Replicas::Fixed(count) => count.to_string(),
        Replicas::PerNode => "per_node".to_owned(),
        Replicas::Auto(scaling) => autoscaling(scaling),
    };
    let mut fields = vec![("replicas", replicas)];
    fields.extend(task_fields(task, Vec::new()));
    let UpdatePolicy { max_parallel, min_healthy, canary, overlap, auto_revert } = update;
    let update = [
        format!("max_parallel: {max_parallel}, min_healthy: {min_healthy}, canary: {canary}"),
        format!("overlap: {overlap}, auto_revert: {auto_revert}"),
    ];
    fields.push(("update", map(update)));
    let memory = task.service.as_ref().and_then(|service| service.recycle_memory);
    let recycle = [
        recycle.age.map(|age| format!("age: {age}")),
        memory.map(|memory| format!("memory: {}", bytes(memory))),
        recycle.cron.as_ref().map(cron_fields),
    ];
    if recycle.iter().any(Option::is_some) {
        fields.push(("recycle", map(recycle.into_iter().flatten())));
    }
    fields.extend(leader.as_ref().map(|leader| ("leader", leader_fields(leader))));
    fields
}

fn leader_fields(Leader { lock, publish, publish_replicas }: &Leader) -> String {
    let mut fields = vec![format!("lock: {}", double_quote(lock))];
    for (field, ports) in [("publish", publish), ("publish_replicas", publish_replicas)] {
        let entries = ports.iter().map(|(name, port)| format!("{}: {port}", double_quote(name)));
        fields.extend((!ports.is_empty()).then(|| format!("{field}: {}", map(entries))));
    }
    map(fields)
}

/// Returns the fields that a service's task has in addition to those of other tasks.
pub(super) fn process_fields(service: &ServiceTask) -> Vec<(&'static str, String)> {
    let ServiceTask { ports, health, restart, metrics, recycle_memory: _, drain_timeout } = service;
    let fields = [
        (!ports.is_empty()).then(|| ("ports", map(ports.iter().map(port)))),
        Some(("health", health_check(health))),
        Some(("restart", format!("{{ initial: {}, max: {} }}", restart.initial, restart.max))),
        drain_timeout.map(|timeout| ("drain_timeout", timeout.to_string())),
        metrics.as_ref().map(|MetricsEndpoint { port, path }| {
            ("metrics", format!("{{ port: {}, path: {} }}", double_quote(port), double_quote(path)))
        }),
    ];
    fields.into_iter().flatten().collect()
}

fn port(ServicePort { name, port, protocol, publish, proxy_protocol }: &ServicePort) -> String {
    let header = if *proxy_protocol { ", proxy_protocol: true" } else { "" };
    let publish = publish.map(|port| format!(", publish: {port}")).unwrap_or_default();
    format!("{}: {{ port: {port}, protocol: {}{publish}{header} }}", double_quote(name), protocol.as_str())
}

fn health_check(
    Health { check, interval, timeout, failures, start_timeout, replace_after }: &Health,
) -> String {
    let polling = format!("every: {interval}, timeout: {timeout}, failures: {failures}");
    let check = match check {
        HealthCheck::Running => None,
        HealthCheck::Tcp { port } => Some(format!("tcp: true, port: {}, {polling}", double_quote(port))),
        HealthCheck::Http { port, path, host, status } => {
            let host =
                host.as_ref().map(|host| format!(", host: {}", double_quote(host))).unwrap_or_default();
            let status = status.map(|status| format!(", status: {status}")).unwrap_or_default();
            Some(format!(
                "http: {}{host}{status}, port: {}, {polling}",
                double_quote(path),
                double_quote(port)
            ))
        }
        HealthCheck::Command(command) => Some(format!("command: {}, {polling}", literals(command))),
        HealthCheck::Notify { watchdog: None } => Some("notify: true".to_owned()),
        HealthCheck::Notify { watchdog: Some(period) } => Some(format!("notify: true, watchdog: {period}")),
    };
    map(check.into_iter().chain([format!("start_timeout: {start_timeout}, replace_after: {replace_after}")]))
}

fn autoscaling(Autoscaling { min, max, target, idle, schedule }: &Autoscaling) -> String {
    let target = target.as_ref().map(|target| match target {
        ScaleTarget::Cpu(percent) => format!("cpu: {percent}%"),
        ScaleTarget::Connections(count) => format!("connections: {count}"),
        ScaleTarget::Metric { name, value_milli } => {
            format!("metric: {}, value: {}", double_quote(name), milli(*value_milli))
        }
    });
    let windows = schedule.iter().map(|ScaleWindow { cron, duration, min }| {
        format!("{{ {}, for: {duration}, min: {min} }}", cron_fields(cron))
    });
    let fields = [
        Some(format!("min: {min}, max: {max}")),
        target.map(|target| format!("target: {{ {target} }}")),
        (*min == 0).then(|| format!("idle: {idle}")),
        (!schedule.is_empty()).then(|| format!("schedule: {}", list(windows))),
    ];
    map(fields.into_iter().flatten())
}

fn cron_fields(Cron { expression, timezone }: &Cron) -> String {
    let zone =
        if timezone.is_empty() { String::new() } else { format!(", timezone: {}", double_quote(timezone)) };
    format!("cron: {}{zone}", double_quote(expression))
}
