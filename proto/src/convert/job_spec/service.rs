//! Conversions of the service options of jobs and tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::job_spec::{
    Autoscaling, Cron, Health, HealthCheck, Leader, MetricsEndpoint, Network, Protocol, Recycle, Replicas,
    Restart, ScaleTarget, ScaleWindow, ServicePort, ServiceSpec, ServiceTask, TaskSpec, UpdatePolicy,
    delay_bounds,
};

use crate::convert::field::{convert_each, narrow, required};
use crate::convert::time::{duration_to_proto, optional_duration, parse_duration};
use crate::convert::{Error, ErrorKind, ProtoEnum};
use crate::v1;
use crate::v1::autoscaling::Target;
use crate::v1::health_check::Check;
use crate::v1::service_spec::Scale;

/// Converts the options of a service whose instances run `task`.
pub(super) fn from_proto(spec: v1::ServiceSpec, task: Option<&TaskSpec>) -> Result<Arc<ServiceSpec>, Error> {
    let update = spec.update.unwrap_or_default();
    let default = task.map(UpdatePolicy::default_for).unwrap_or_default();

    Ok(Arc::new(ServiceSpec {
        replicas: match spec.scale {
            None => Replicas::default(),
            Some(Scale::Replicas(count)) => Replicas::Fixed(count),
            Some(Scale::PerNode(true)) => Replicas::PerNode,
            Some(Scale::PerNode(false)) => {
                return Err(Error::at("per_node", ErrorKind::Invalid("must be true")));
            }
            Some(Scale::Autoscaling(scaling)) => Replicas::Auto(autoscaling_from_proto(scaling)?),
        },
        update: UpdatePolicy {
            max_parallel: update.max_parallel.unwrap_or(default.max_parallel),
            min_healthy: optional_duration(update.min_healthy, "update.min_healthy")?
                .unwrap_or(default.min_healthy),
            canary: update.canary,
            overlap: update.overlap.unwrap_or(default.overlap),
            auto_revert: update.auto_revert.unwrap_or(default.auto_revert),
        },
        recycle: Recycle {
            age: optional_duration(spec.recycle_age, "recycle_age")?,
            cron: spec.recycle_cron.map(cron_from_proto),
        },
        leader: spec.leader.map(leader_from_proto).transpose()?,
    }))
}

pub(super) fn to_proto(ServiceSpec { replicas, update, recycle, leader }: &ServiceSpec) -> v1::ServiceSpec {
    let UpdatePolicy { max_parallel, min_healthy, canary, overlap, auto_revert } = *update;
    v1::ServiceSpec {
        scale: Some(match replicas {
            Replicas::Fixed(count) => Scale::Replicas(*count),
            Replicas::PerNode => Scale::PerNode(true),
            Replicas::Auto(scaling) => Scale::Autoscaling(autoscaling_to_proto(scaling)),
        }),
        update: Some(v1::UpdatePolicy {
            max_parallel: Some(max_parallel),
            min_healthy: Some(duration_to_proto(min_healthy)),
            canary,
            overlap: Some(overlap),
            auto_revert: Some(auto_revert),
        }),
        recycle_age: recycle.age.map(duration_to_proto),
        recycle_cron: recycle.cron.clone().map(cron_to_proto),
        leader: leader.clone().map(leader_to_proto),
    }
}

fn leader_from_proto(leader: v1::ServiceLeader) -> Result<Leader, Error> {
    let ports = |ports: BTreeMap<String, u32>, field: &str| -> Result<BTreeMap<String, u16>, Error> {
        ports.into_iter().map(|(name, port)| Ok((name, narrow(port, u16::MAX.into(), field)?))).collect()
    };
    Ok(Leader {
        lock: leader.lock,
        publish: ports(leader.publish, "leader.publish")?,
        publish_replicas: ports(leader.publish_replicas, "leader.publish_replicas")?,
    })
}

fn leader_to_proto(Leader { lock, publish, publish_replicas }: Leader) -> v1::ServiceLeader {
    let ports = |ports: BTreeMap<String, u16>| ports.into_iter().map(|(name, port)| (name, u32::from(port)));
    v1::ServiceLeader {
        lock,
        publish: ports(publish).collect(),
        publish_replicas: ports(publish_replicas).collect(),
    }
}

fn autoscaling_from_proto(scaling: v1::Autoscaling) -> Result<Autoscaling, Error> {
    Ok(Autoscaling {
        min: scaling.min.unwrap_or(1),
        max: scaling.max,
        target: scaling.target.map(|target| match target {
            Target::CpuPercent(percent) => ScaleTarget::Cpu(percent),
            Target::Connections(count) => ScaleTarget::Connections(count),
            Target::Metric(v1::MetricGoal { name, value_milli }) => ScaleTarget::Metric { name, value_milli },
        }),
        idle: optional_duration(scaling.idle, "autoscaling.idle")?.unwrap_or(Autoscaling::IDLE),
        schedule: convert_each(scaling.schedule, "autoscaling.schedule", |window| {
            let cron = cron_from_proto(required(window.cron, "cron")?);
            let duration = parse_duration(required(window.duration, "duration")?, "duration")?;
            Ok(ScaleWindow { cron, duration, min: window.min })
        })?,
    })
}

fn autoscaling_to_proto(scaling: &Autoscaling) -> v1::Autoscaling {
    let Autoscaling { min, max, target, idle, schedule } = scaling.clone();
    let target = target.map(|target| match target {
        ScaleTarget::Cpu(percent) => Target::CpuPercent(percent),
        ScaleTarget::Connections(count) => Target::Connections(count),
        ScaleTarget::Metric { name, value_milli } => Target::Metric(v1::MetricGoal { name, value_milli }),
    });
    let schedule = schedule.into_iter().map(|ScaleWindow { cron, duration, min }| v1::ScaleWindow {
        cron: Some(cron_to_proto(cron)),
        duration: Some(duration_to_proto(duration)),
        min,
    });
    v1::Autoscaling {
        min: Some(min),
        max,
        target,
        idle: Some(duration_to_proto(idle)),
        schedule: schedule.collect(),
    }
}

fn cron_from_proto(v1::Cron { expression, timezone }: v1::Cron) -> Cron {
    Cron { expression, timezone }
}

fn cron_to_proto(Cron { expression, timezone }: Cron) -> v1::Cron {
    v1::Cron { expression, timezone }
}

pub(super) fn task_from_proto(task: v1::ServiceTask) -> Result<Arc<ServiceTask>, Error> {
    let default = Restart::default();
    let initial = optional_duration(task.restart_initial, "restart_initial")?;
    let max = optional_duration(task.restart_max, "restart_max")?;
    let (initial, max) = delay_bounds(initial, max, default.initial, default.max);

    Ok(Arc::new(ServiceTask {
        ports: convert_each(task.ports, "ports", port_from_proto)?,
        health: health_from_proto(task.health.unwrap_or_default())?,
        restart: Restart { initial, max },
        metrics: task.metrics.map(|v1::HttpEndpoint { port, path }| MetricsEndpoint { port, path }),
        recycle_memory: task.recycle_memory_bytes,
        drain_timeout: optional_duration(task.drain_timeout, "drain_timeout")?,
    }))
}

/// Adds the defaults that follow from a service's ports and network. Other tasks are unchanged.
pub(super) fn add_defaults(task: &mut TaskSpec) {
    let Some(service) = &mut task.service else { return };
    let ServiceTask { ports, health, metrics, .. } = Arc::make_mut(service);
    let first_port = ports.first().map_or("", |port| port.name.as_str());

    match &mut health.check {
        HealthCheck::Running => health.check = HealthCheck::default_for(ports),
        HealthCheck::Tcp { port } | HealthCheck::Http { port, .. } => fill_if_empty(port, first_port),
        HealthCheck::Command(_) | HealthCheck::Notify { .. } => {}
    }
    if let Some(MetricsEndpoint { port, path }) = metrics {
        fill_if_empty(port, first_port);
        fill_if_empty(path, "/metrics");
    }

    task.one_per_node |= task.runtime.network == Some(Network::Host);
}

fn fill_if_empty(text: &mut String, default: &str) {
    if text.is_empty() {
        text.push_str(default);
    }
}

pub(super) fn task_to_proto(task: &ServiceTask) -> v1::ServiceTask {
    let ServiceTask { ports, health, restart, metrics, recycle_memory, drain_timeout } = task.clone();
    v1::ServiceTask {
        ports: ports.into_iter().map(port_to_proto).collect(),
        health: Some(health_to_proto(health)),
        restart_initial: Some(duration_to_proto(restart.initial)),
        restart_max: Some(duration_to_proto(restart.max)),
        metrics: metrics.map(|MetricsEndpoint { port, path }| v1::HttpEndpoint { port, path }),
        recycle_memory_bytes: recycle_memory,
        drain_timeout: drain_timeout.map(duration_to_proto),
    }
}

fn port_from_proto(port: v1::ServicePort) -> Result<ServicePort, Error> {
    Ok(ServicePort {
        name: port.name,
        port: narrow(port.port, u16::MAX.into(), "port")?,
        protocol: Protocol::from_optional(port.protocol, "protocol")?.unwrap_or_default(),
        publish: port.publish.map(|number| narrow(number, u16::MAX.into(), "publish")).transpose()?,
        proxy_protocol: port.proxy_protocol,
    })
}

fn port_to_proto(
    ServicePort { name, port, protocol, publish, proxy_protocol }: ServicePort,
) -> v1::ServicePort {
    v1::ServicePort {
        name,
        port: port.into(),
        protocol: protocol.to_proto(),
        publish: publish.map(u32::from),
        proxy_protocol,
    }
}

fn health_from_proto(health: v1::HealthCheck) -> Result<Health, Error> {
    let default = Health::default();
    Ok(Health {
        check: match health.check {
            None => HealthCheck::Running,
            Some(Check::Tcp(port)) => HealthCheck::Tcp { port },
            Some(Check::Http(v1::HttpCheck { port, path, host, status })) => {
                let status =
                    status.map(|status| narrow(status, u16::MAX.into(), "health.http.status")).transpose()?;
                HealthCheck::Http { port, path, host, status }
            }
            Some(Check::Command(check)) => HealthCheck::Command(check.command),
            Some(Check::Notify(check)) => {
                HealthCheck::Notify { watchdog: optional_duration(check.watchdog, "health.notify.watchdog")? }
            }
        },
        interval: optional_duration(health.interval, "health.interval")?.unwrap_or(default.interval),
        timeout: optional_duration(health.timeout, "health.timeout")?.unwrap_or(default.timeout),
        failures: health.failures.unwrap_or(default.failures),
        start_timeout: optional_duration(health.start_timeout, "health.start_timeout")?
            .unwrap_or(default.start_timeout),
        replace_after: optional_duration(health.replace_after, "health.replace_after")?
            .unwrap_or(default.replace_after),
    })
}

fn health_to_proto(health: Health) -> v1::HealthCheck {
    v1::HealthCheck {
        check: match health.check {
            HealthCheck::Running => None,
            HealthCheck::Tcp { port } => Some(Check::Tcp(port)),
            HealthCheck::Http { port, path, host, status } => {
                Some(Check::Http(v1::HttpCheck { port, path, host, status: status.map(u32::from) }))
            }
            HealthCheck::Command(command) => Some(Check::Command(v1::CommandCheck { command })),
            HealthCheck::Notify { watchdog } => {
                Some(Check::Notify(v1::NotifyCheck { watchdog: watchdog.map(duration_to_proto) }))
            }
        },
        interval: Some(duration_to_proto(health.interval)),
        timeout: Some(duration_to_proto(health.timeout)),
        failures: Some(health.failures),
        start_timeout: Some(duration_to_proto(health.start_timeout)),
        replace_after: Some(duration_to_proto(health.replace_after)),
    }
}
