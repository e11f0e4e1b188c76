//! Builds services. Their tasks are checked and built like all others, and then get their service options.
//!
//! A service is a long-running task with ports, a health check and a restart policy. It is either an entry of
//! a job's `services`, or a whole document of `kind: Service`. The parser first calls `extract` or
//! `read_document`, which put the service in the list of tasks and set its service options aside. Once the
//! job is built, `attach` adds them back by task name.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use berth_calendar::{CompiledSchedule, Part, warnings};
use berth_types::job_spec::{
    Autoscaling, Cron, Health, HealthCheck, JobSpec, Leader, MetricsEndpoint, Network, PATTERN_BYTES_MAX,
    Recycle, Restart, SCALE_WINDOWS_MAX, ScaleTarget, ScaleWindow, ScheduleOwner, ServicePort, ServiceSpec,
    ServiceTask, TaskRole, UpdatePolicy,
};

use crate::code::{Code, Severity};
use crate::diagnostic::Diagnostic;
use crate::fields::service::{
    HealthFields, LeaderFields, ProcessFields, ReplicasFields, ServiceFields, TargetFields, document_layout,
};
use crate::fields::{JobFields, delay_bounds};
use crate::reader::object::Object;
use crate::reader::{Reader, Slot, Spanned};
use crate::shape::flow::Members;
use crate::shape::job::TaskList;
use crate::shape::service::{ServiceEntry, ServiceList};
use crate::shape::text::FreeText;
use crate::syntax::tree::Node;

/// The service options of a document.
#[derive(Debug, Default)]
pub(crate) struct Services {
    /// By task name.
    tasks: BTreeMap<String, ServiceTask>,
    /// Set for a `kind: Service`.
    document: Option<(ServiceFields, Recycle)>,
}

impl Services {
    /// Reads a `kind: Service` as a job whose only task is a service.
    pub(crate) fn read_document(root: &Node, reader: &mut Reader<'_>) -> Option<(JobFields, Services)> {
        let map = reader.open(root, &document_layout())?;
        let at = Spanned { value: (), span: root.span, key: root.span, path: String::new() };
        let mut job = JobFields::from_map(&map, reader);
        job.tasks = Slot::Valid(at.with(TaskList { tasks: Vec::new(), roles: Vec::new(), complete: true }));
        // The document's `notify` is that of a job, and not the executor.
        let entry = ServiceEntry::from_map(&map.without("notify"), reader);
        job.services = Slot::Valid(at.with(ServiceList(vec![at.with(entry)])));

        let fields = ServiceFields::from_map(&map, reader);
        let recycle = fields.recycle.value().map(|recycle| Recycle {
            age: recycle.age.value().map(|age| age.0),
            cron: cron(&recycle.cron, &recycle.timezone, reader),
        });

        let document = Some((fields, recycle.unwrap_or_default()));
        let services = Services { document, ..Services::extract(&mut job, reader) };
        Some((job, services))
    }

    /// Moves the entries of `services` to the front of `tasks`, and keeps their service options.
    pub(crate) fn extract(job: &mut JobFields, reader: &mut Reader<'_>) -> Services {
        let mut services = Services::default();
        let Slot::Valid(Spanned { value: list, .. }) = &mut job.tasks else { return services };
        list.complete &= !matches!(job.services, Slot::Invalid);
        let Slot::Valid(entries) = mem::replace(&mut job.services, Slot::Absent) else { return services };

        for entry in entries.value.0.into_iter().rev() {
            let Spanned { value: ServiceEntry { task, process }, span, key, path } = entry;
            let name = task.name.value().map(|name| name.0.clone());
            list.complete &= name.is_some();

            let options = service_task(&process, reader);
            if let (Some(name), Some(options)) = (name, options) {
                services.tasks.insert(name, options);
            }

            list.tasks.insert(0, Spanned { value: task, span, key, path });
            list.roles.push(TaskRole::Main);
        }

        for handlers in [&job.on_failure, &job.finally].into_iter().filter_map(Slot::value) {
            services.check_handlers(handlers, reader);
        }
        services
    }

    /// Rejects an `on_failure` or `finally` task that seems to expect a service to be running.
    fn check_handlers(&self, handlers: &TaskList, reader: &mut Reader<'_>) {
        for Spanned { value: task, .. } in &handlers.tasks {
            let has_rule = !matches!(task.trigger_rule, Slot::Absent);
            for name in task.after.value().into_iter().flatten() {
                if has_rule || !self.tasks.contains_key(&name.value.0) {
                    continue;
                }

                let message =
                    format!("this task would start only after service `{}` has stopped", name.value.0);
                let help =
                    "to use the service, move the task to `tasks`; to wait for its end, set `trigger_rule`";
                reader.report(name.diagnostic(Code::IllegalValue, message).help(help));
            }

            if let Some(Members::Listed(members)) = task.tasks.value() {
                self.check_handlers(members, reader);
            }
        }
    }

    /// Adds the service options to a job that was built without errors.
    pub(crate) fn attach(mut self, mut job: JobSpec) -> Option<JobSpec> {
        if let Some((fields, recycle)) = self.document {
            let task = self.tasks.get_mut(&job.name)?;
            task.recycle_memory = fields.recycle.value()?.memory.value().map(|memory| memory.0);
            if let Some(metrics) = fields.metrics.value() {
                let port = port_name(metrics.port.value().map(|name| &name.0), &task.ports);
                task.metrics = Some(MetricsEndpoint { port, path: metrics.path.value()?.0.clone() });
            }

            let update = fields.update.value()?;
            let default = UpdatePolicy::default_for(job.tasks.first()?);
            let update = UpdatePolicy {
                max_parallel: update.max_parallel.value()?.narrow()?,
                min_healthy: update.min_healthy.value()?.0,
                canary: update.canary.value()?.narrow()?,
                overlap: update.overlap.value().map_or(default.overlap, |flag| flag.0),
                auto_revert: update.auto_revert.value().map_or(default.auto_revert, |flag| flag.0),
            };

            let leader = fields.leader.value().and_then(leader);
            job.service = Some(Arc::new(ServiceSpec {
                replicas: fields.replicas.value()?.0.clone(),
                update,
                recycle,
                leader,
            }));
        }

        for task in &mut job.tasks {
            task.service = self.tasks.remove(&task.name).map(Arc::new);
            task.one_per_node |= task.service.is_some() && task.runtime.network == Some(Network::Host);
        }
        Some(job)
    }
}

fn leader(fields: &LeaderFields) -> Option<Leader> {
    Some(Leader {
        lock: fields.lock.value()?.0.clone(),
        publish: fields.publish.value().map(|ports| ports.0.clone()).unwrap_or_default(),
        publish_replicas: fields.publish_replicas.value().map(|ports| ports.0.clone()).unwrap_or_default(),
    })
}

fn service_task(fields: &ProcessFields, reader: &mut Reader<'_>) -> Option<ServiceTask> {
    let ports = fields.ports.value().map(|ports| ports.0.clone()).unwrap_or_default();
    let health = fields.health.value()?;
    let restart = fields.restart.value()?;

    Some(ServiceTask {
        health: Health {
            check: health_check(health, &ports, reader)?,
            interval: health.every.value()?.0,
            timeout: health.timeout.value()?.0,
            failures: health.failures.value()?.narrow()?,
            start_timeout: health.start_timeout.value()?.0,
            replace_after: health.replace_after.value()?.0,
        },
        ports,
        restart: delay_bounds(&restart.initial, &restart.max)
            .map(|(initial, max)| Restart { initial, max })?,
        metrics: None,
        recycle_memory: None,
        drain_timeout: fields.drain_timeout.value().map(|timeout| timeout.0),
    })
}

/// Returns the chosen name, or else that of the first port. `JobSpec::validate` later rejects an unknown
/// name.
fn port_name(chosen: Option<&String>, ports: &[ServicePort]) -> String {
    chosen.or(ports.first().map(|port| &port.name)).cloned().unwrap_or_default()
}

/// Returns the one check that the fields select, or a default that depends on the ports. Returns `None` after
/// reporting an option that does not belong to the selected check.
fn health_check(
    fields: &HealthFields,
    ports: &[ServicePort],
    reader: &mut Reader<'_>,
) -> Option<HealthCheck> {
    // `tcp: true` selects the check without naming a port.
    let tcp_port = fields.tcp.value().map(|name| &name.0).filter(|name| *name != "true");
    let port = || port_name(tcp_port.or(fields.port.value().map(|name| &name.0)), ports);
    let notify = fields.notify.valid().filter(|notify| notify.value.0);

    if let (Some(watchdog), None) = (fields.watchdog.valid(), notify) {
        let diagnostic = watchdog.diagnostic(Code::IllegalValue, "`watchdog` is part of the `notify` check");
        return reader.reject(diagnostic.help("add `notify: true`"));
    }
    if let Some(unused) = fields.port.valid()
        && (tcp_port.is_some() || notify.is_some() || fields.command.valid().is_some())
    {
        let diagnostic = unused.diagnostic(Code::IllegalValue, "`port` has no effect on this check");
        return reader.reject(diagnostic.help("remove it"));
    }

    let http_option =
        fields.host.valid().map(|at| at.with("host")).or(fields.status.valid().map(|at| at.with("status")));
    if let (Some(option), Slot::Absent) = (http_option, &fields.http) {
        let message = format!("`{}` is part of the `http` check", option.value);
        return reader.reject(
            option.diagnostic(Code::IllegalValue, message).help("add a path, as in `http: /healthz`"),
        );
    }

    let host = fields.host.value().map(|host| host.0.clone());
    let status = fields.status.value().and_then(|status| status.narrow());
    let watchdog = fields.watchdog.value().map(|period| period.0);
    let checks = [
        fields
            .http
            .valid()
            .map(|at| at.with(HealthCheck::Http { port: port(), path: at.value.0.clone(), host, status })),
        fields.tcp.valid().map(|at| at.with(HealthCheck::Tcp { port: port() })),
        fields.command.valid().map(|at| {
            at.with(HealthCheck::Command(at.value.iter().map(|word| word.value.0.clone()).collect()))
        }),
        notify.map(|at| at.with(HealthCheck::Notify { watchdog })),
    ];

    let has_port = fields.port.value().is_some();
    let implied = if has_port { HealthCheck::Tcp { port: port() } } else { HealthCheck::default_for(ports) };
    Some(only_one(checks, "health check", reader).unwrap_or(implied))
}

/// Returns the first alternative that is set, and reports the others.
fn only_one<T>(
    alternatives: impl IntoIterator<Item = Option<Spanned<T>>>,
    what: &str,
    reader: &mut Reader<'_>,
) -> Option<T> {
    let mut given = alternatives.into_iter().flatten();
    let first = given.next()?;
    for other in given {
        let diagnostic = other.diagnostic(Code::IllegalValue, format!("a service can have only one {what}"));
        reader.report(diagnostic.related(first.key, "also set here").help("remove one of the two"));
    }
    Some(first.value)
}

pub(crate) fn autoscaling(fields: &ReplicasFields, reader: &mut Reader<'_>) -> Option<Autoscaling> {
    let target = fields.target.valid().and_then(|target| scale_target(target, reader));

    // Compiling cron expressions is expensive, so the length is checked first.
    if let Some(list) = fields.schedule.valid().filter(|list| list.value.len() > SCALE_WINDOWS_MAX) {
        let diagnostic = list
            .diagnostic(Code::TooLarge, format!("the schedule has more than {SCALE_WINDOWS_MAX} periods"));
        return reader.reject(diagnostic.help("combine them with lists in a cron expression"));
    }

    let windows =
        fields.schedule.value().into_iter().flatten().filter_map(|Spanned { value: window, .. }| {
            let cron = cron(&window.cron, &window.timezone, reader)?;
            Some(ScaleWindow {
                cron,
                duration: window.duration.value()?.0,
                min: window.min.value()?.narrow()?,
            })
        });

    Some(Autoscaling {
        schedule: windows.collect(),
        min: fields.min.value()?.narrow()?,
        max: fields.max.value()?.narrow()?,
        target,
        idle: fields.idle.value()?.0,
    })
}

fn scale_target(target: &Spanned<TargetFields>, reader: &mut Reader<'_>) -> Option<ScaleTarget> {
    let TargetFields { cpu, connections, metric, value, incomplete, .. } = &target.value;
    let is_empty = matches!((cpu, connections, metric), (Slot::Absent, Slot::Absent, Slot::Absent));
    let is_unpaired = matches!(metric, Slot::Absent) != matches!(value, Slot::Absent);
    if !incomplete && (is_empty || is_unpaired) {
        let diagnostic = target
            .diagnostic(Code::Missing, "`target` needs `cpu`, `connections`, or both `metric` and `value`");
        return reader
            .reject(diagnostic.help("for example { cpu: 70% } or { metric: queue_length, value: 10 }"));
    }

    let targets = [
        cpu.valid().map(|at| at.with(ScaleTarget::Cpu(at.value.0))),
        connections.valid().and_then(|at| Some(at.with(ScaleTarget::Connections(at.value.narrow()?)))),
        metric.valid().and_then(|at| {
            Some(at.with(ScaleTarget::Metric { name: at.value.0.clone(), value_milli: value.value()?.0 }))
        }),
    ];
    only_one(targets, "target", reader)
}

/// Returns a cron expression if it is set, and reports its errors and warnings.
fn cron(expression: &Slot<FreeText>, timezone: &Slot<FreeText>, reader: &mut Reader<'_>) -> Option<Cron> {
    if let (Slot::Absent, Some(zone)) = (expression, timezone.valid()) {
        return reader.reject(
            zone.diagnostic(Code::IllegalValue, "`timezone` applies only to `cron`").help("remove it"),
        );
    }

    let expression = expression.valid()?;
    let cron = Cron {
        expression: expression.value.0.clone(),
        timezone: timezone.value().map(|zone| zone.0.clone()).unwrap_or_default(),
    };

    // Do not spend time compiling an overlong expression. `JobSpec::validate` rejects it later.
    if cron.expression.len() > PATTERN_BYTES_MAX {
        return Some(cron);
    }

    let when = cron.recurrence();
    let owner = ScheduleOwner { tenant: "", job: "", calendar: None };
    let (severity, findings) = match CompiledSchedule::new(&when, owner) {
        Ok(_) => (Severity::Warning, warnings(&when)),
        Err(errors) => (Severity::Error, errors),
    };

    for finding in findings {
        let at = match timezone.valid() {
            Some(zone) if finding.part == Part::TimeZone => zone,
            _ => expression,
        };
        let diagnostic = at.diagnostic(finding.code, finding.message).maybe_help(finding.help);
        reader.report(Diagnostic { severity, ..diagnostic });
    }
    Some(cron)
}

#[cfg(test)]
mod tests;
