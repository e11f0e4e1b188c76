//! Conversions of the service options of jobs and tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::job_spec::{
    Autoscaling, Cron, Health, HealthCheck, Leader, MetricsEndpoint, Protocol, Recycle, Replicas, Restart,
    ScaleTarget, ScaleWindow, ServicePort, ServiceSpec, ServiceTask, UpdatePolicy,
};
use berth_types::time::Millis;

use crate::convert::field::{convert_each, narrow, parse_keyword, required};
use crate::convert::{Error, ErrorKind};
use crate::v1;
use crate::v1::autoscaling::Target;
use crate::v1::health_check::Check;
use crate::v1::service_spec::Scale;

pub(super) fn from_proto(spec: v1::ServiceSpec) -> Result<Arc<ServiceSpec>, Error> {
    let v1::UpdatePolicy { max_parallel, min_healthy_ms, canary, overlap, auto_revert } =
        required(spec.update, "update")?;
    Ok(Arc::new(ServiceSpec {
        replicas: match required(spec.scale, "scale")? {
            Scale::Replicas(count) => Replicas::Fixed(count),
            Scale::PerNode(true) => Replicas::PerNode,
            Scale::PerNode(false) => return Err(Error::at("per_node", ErrorKind::Invalid("must be true"))),
            Scale::Autoscaling(scaling) => Replicas::Auto(autoscaling_from_proto(scaling)?),
        },
        update: UpdatePolicy {
            max_parallel,
            min_healthy: Millis(min_healthy_ms),
            canary,
            overlap,
            auto_revert,
        },
        recycle: Recycle {
            age: spec.recycle_age_ms.map(Millis),
            cron: spec.recycle_cron.map(cron_from_proto),
        },
        leader: spec.leader.map(leader_from_proto).transpose()?,
    }))
}

pub(super) fn to_proto(ServiceSpec { replicas, update, recycle, leader }: &ServiceSpec) -> v1::ServiceSpec {
    let UpdatePolicy { max_parallel, min_healthy: Millis(min_healthy_ms), canary, overlap, auto_revert } =
        *update;
    v1::ServiceSpec {
        scale: Some(match replicas {
            Replicas::Fixed(count) => Scale::Replicas(*count),
            Replicas::PerNode => Scale::PerNode(true),
            Replicas::Auto(scaling) => Scale::Autoscaling(autoscaling_to_proto(scaling)),
        }),
        update: Some(v1::UpdatePolicy { max_parallel, min_healthy_ms, canary, overlap, auto_revert }),
        recycle_age_ms: recycle.age.map(|age| age.0),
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
        min: scaling.min,
        max: scaling.max,
        target: scaling.target.map(|target| match target {
            Target::CpuPercent(percent) => ScaleTarget::Cpu(percent),
            Target::Connections(count) => ScaleTarget::Connections(count),
            Target::Metric(v1::MetricGoal { name, value_milli }) => ScaleTarget::Metric { name, value_milli },
        }),
        idle: scaling.idle_ms.map_or(Autoscaling::IDLE, Millis),
        schedule: convert_each(scaling.schedule, "autoscaling.schedule", |window| {
            let cron = cron_from_proto(required(window.cron, "cron")?);
            Ok(ScaleWindow { cron, duration: Millis(window.duration_ms), min: window.min })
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
        duration_ms: duration.0,
        min,
    });
    v1::Autoscaling { min, max, target, idle_ms: Some(idle.0), schedule: schedule.collect() }
}

fn cron_from_proto(v1::Cron { expression, timezone }: v1::Cron) -> Cron {
    Cron { expression, timezone }
}

fn cron_to_proto(Cron { expression, timezone }: Cron) -> v1::Cron {
    v1::Cron { expression, timezone }
}

pub(super) fn task_from_proto(task: v1::ServiceTask) -> Result<Arc<ServiceTask>, Error> {
    Ok(Arc::new(ServiceTask {
        ports: convert_each(task.ports, "ports", port_from_proto)?,
        health: health_from_proto(task.health.unwrap_or_default())?,
        restart: Restart { initial: Millis(task.restart_initial_ms), max: Millis(task.restart_max_ms) },
        metrics: task.metrics.map(|v1::HttpEndpoint { port, path }| MetricsEndpoint { port, path }),
        recycle_memory: task.recycle_memory_bytes,
        drain_timeout: task.drain_timeout_ms.map(Millis),
    }))
}

pub(super) fn task_to_proto(task: &ServiceTask) -> v1::ServiceTask {
    let ServiceTask { ports, health, restart, metrics, recycle_memory, drain_timeout } = task.clone();
    v1::ServiceTask {
        ports: ports.into_iter().map(port_to_proto).collect(),
        health: Some(health_to_proto(health)),
        restart_initial_ms: restart.initial.0,
        restart_max_ms: restart.max.0,
        metrics: metrics.map(|MetricsEndpoint { port, path }| v1::HttpEndpoint { port, path }),
        recycle_memory_bytes: recycle_memory,
        drain_timeout_ms: drain_timeout.map(|timeout| timeout.0),
    }
}

fn port_from_proto(port: v1::ServicePort) -> Result<ServicePort, Error> {
    Ok(ServicePort {
        name: port.name,
        port: narrow(port.port, u16::MAX.into(), "port")?,
        protocol: parse_keyword(&port.protocol, &Protocol::ALL, Protocol::as_str, "protocol")?
            .unwrap_or_default(),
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
        protocol: protocol.as_str().to_owned(),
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
            Some(Check::Notify(check)) => HealthCheck::Notify { watchdog: check.watchdog_ms.map(Millis) },
        },
        interval: health.interval_ms.map_or(default.interval, Millis),
        timeout: health.timeout_ms.map_or(default.timeout, Millis),
        failures: health.failures.unwrap_or(default.failures),
        start_timeout: health.start_timeout_ms.map_or(default.start_timeout, Millis),
        replace_after: health.replace_after_ms.map_or(default.replace_after, Millis),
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
                Some(Check::Notify(v1::NotifyCheck { watchdog_ms: watchdog.map(|period| period.0) }))
            }
        },
        interval_ms: Some(health.interval.0),
        timeout_ms: Some(health.timeout.0),
        failures: Some(health.failures),
        start_timeout_ms: Some(health.start_timeout.0),
        replace_after_ms: Some(health.replace_after.0),
    }
}
