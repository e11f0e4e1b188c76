//! Renders services, their instances and the progress of an update.
//!
//! A service is a job that keeps a number of instances running, each of which is a run. An update replaces
//! them with instances of a new version. It may start with a few of them, the canaries, and wait for the user
//! to promote it.

use std::collections::BTreeMap;

use berth_client::api::{
    RolloutState, ServiceInstanceState, ServiceInstanceView, ServiceLeaderView, ServiceStatus,
    ServiceUpdateView, ServiceView,
};
use berth_client::time;
use berth_spec::escape;

use crate::output::labels::short_id;
use crate::output::table::{Table, key_values};
use crate::output::units;

/// Number of finished instances in text output.
const HISTORY_SHOWN: usize = 5;

pub(crate) fn list(services: &[ServiceView], now_ms: u64) -> String {
    let mut table = Table::new(["SERVICE", "TENANT", "STATUS", "READY", "VERSION", "UPDATED", "PORTS"])
        .right([3, 4])
        .colored(2, color);
    for service in services {
        let updated = match &service.update {
            Some(update) => units::relative(now_ms, time::timestamp_ms(update.started_at)),
            None => String::new(),
        };
        table.row([
            service.name.clone(),
            service.tenant.clone(),
            service.status().to_string(),
            format!("{}/{}", service.ready, service.desired),
            service.version.to_string(),
            updated,
            ports(service),
        ]);
    }
    table.render()
}

pub(crate) fn show(service: &ServiceView, now_ms: u64) -> String {
    let labels: Vec<String> = service.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let fields = [
        ("service", format!("{}/{}", service.tenant, service.name)),
        ("description", service.description.clone()),
        ("owner", service.owner.clone()),
        ("labels", labels.join(", ")),
        ("status", format!("{}, {} of {} ready", service.status(), service.ready, service.desired)),
        ("leader", service.leader.iter().map(|view| leader(view, now_ms)).collect()),
        ("version", service.version.to_string()),
        (
            "update",
            service.update.iter().filter(|latest| latest.state() != RolloutState::Done).map(update).collect(),
        ),
        ("next", next_step(service).unwrap_or_default()),
        ("scaling", service.scaling.clone()),
        ("ports", ports(service)),
        ("health", service.health_check.clone()),
    ];
    let mut text = key_values(
        fields
            .into_iter()
            .chain(super::image::fields(&service.images))
            .chain(service.warnings.iter().map(|warning| ("warning", warning.clone()))),
    );

    let history = &service.history[..service.history.len().min(HISTORY_SHOWN)];
    for (title, instances) in [("INSTANCE", service.instances.as_slice()), ("EARLIER", history)] {
        let mut table = Table::new([title, "STATE", "SINCE", "VERSION", "RESTARTS", "NODE", "RUN", "WHY"])
            .right([3, 4])
            .colored(1, color);
        for instance in instances {
            table.row([
                instance.name.clone(),
                instance.state().to_string(),
                units::relative(now_ms, time::timestamp_ms(instance.since)),
                instance.version.to_string(),
                instance.restarts.to_string(),
                instance.node.clone(),
                short_id(&instance.run).to_owned(),
                explanation(instance),
            ]);
        }
        if !instances.is_empty() {
            text += &format!("\n{}", table.render());
        }
    }
    text
}

/// Renders the result of a command that changed a service.
pub(crate) fn summary(service: &ServiceView) -> String {
    [status(service)].into_iter().chain(next_step(service)).map(|line| escape(&line) + "\n").collect()
}

/// Formats a line such as `acme/web: healthy, version 2, 3 of 3 ready`.
pub(crate) fn status(service: &ServiceView) -> String {
    let ServiceView { tenant, name, version, ready, desired, .. } = service;
    let status = service.status();
    let leader = match service.leader.as_ref().map(|leader| leader.instance.as_str()) {
        None => String::new(),
        Some("") => ", no leader".to_owned(),
        Some(instance) => format!(", leader {instance}"),
    };
    format!("{tenant}/{name}: {status}, version {version}, {ready} of {desired} ready{leader}")
}

/// Formats a line such as `db-1 (lock service/db/leader, changed 5m ago)`.
fn leader(view: &ServiceLeaderView, now_ms: u64) -> String {
    let ServiceLeaderView { lock, instance, since, .. } = view;
    let holder = if instance.is_empty() { "none" } else { instance.as_str() };
    let changed =
        since.map(time::timestamp_ms).map(|since| format!(", changed {}", units::relative(now_ms, since)));
    format!("{holder} (lock {lock}{})", changed.unwrap_or_default())
}

pub(crate) fn update(update: &ServiceUpdateView) -> String {
    let state = match update.state() {
        RolloutState::Rolling => "is in progress",
        RolloutState::Canary => "has healthy canaries",
        RolloutState::Reverting => "failed and is being reverted",
        RolloutState::Reverted => "failed and was reverted",
        RolloutState::Paused => "is paused",
        _ => "has finished",
    };
    let reason = update.failure.as_ref().map(|failure| format!(": {}", failure.reason)).unwrap_or_default();
    format!("the update to version {} {state}{reason}", update.version)
}

/// Returns the commands that continue an update that waits for the user.
pub(crate) fn next_step(service: &ServiceView) -> Option<String> {
    let update = service.update.as_ref()?;
    let name = format!("{}/{}", service.tenant, service.name);
    let rollback = if update.stable_version.is_some() {
        format!(", or undo it with `berth service rollback {name}`")
    } else {
        String::new()
    };

    match service.status() {
        ServiceStatus::Canary => {
            Some(format!("continue the update with `berth service promote {name}`{rollback}"))
        }
        ServiceStatus::Paused => {
            Some(format!("apply a fix, or resume the update with `berth service promote {name}`{rollback}"))
        }
        ServiceStatus::Idle if update.state() == RolloutState::Rolling => Some(format!(
            "version {} is untested; its update finishes once the service has a ready instance",
            update.version
        )),
        _ => None,
    }
}

/// Formats a line such as `web-0 (version 2): backoff on n1: failed(exit code 3)`.
pub(crate) fn instance(instance: &ServiceInstanceView) -> String {
    let ServiceInstanceView { name, version, node, .. } = instance;
    let state = instance.state();
    let after = |separator: &str, text: &str| {
        if text.is_empty() { String::new() } else { format!("{separator}{text}") }
    };
    format!(
        "{name} (version {version}): {state}{}{}",
        after(" on ", node),
        after(": ", &explanation(instance))
    )
}

/// Returns the text of an instance's WHY column.
///
/// `message` says why the instance is not ready. `replaced` says why it was or will be replaced, such as
/// `update` or `drain`. Each is empty if it does not apply, and `message` takes precedence.
fn explanation(instance: &ServiceInstanceView) -> String {
    let ServiceInstanceView { message, replaced, .. } = instance;
    match instance.state() {
        ServiceInstanceState::Ready if replaced.is_empty() => instance
            .last_failure
            .as_ref()
            .map(|last| format!("last exit: {}", last.reason))
            .unwrap_or_default(),
        _ if !message.is_empty() || replaced.is_empty() => message.clone(),
        ServiceInstanceState::Draining | ServiceInstanceState::Ended => format!("stopped by {replaced}"),
        _ if instance.leader => format!("awaiting replacement ({replaced}); the leader goes last"),
        _ => format!("awaiting replacement ({replaced})"),
    }
}

fn ports(service: &ServiceView) -> String {
    let ports = service.ports.iter().map(|port| {
        let published =
            [("", port.publish), ("leader ", port.publish_leader), ("replicas ", port.publish_replicas)];
        let published: Vec<String> = published
            .into_iter()
            .filter_map(|(role, number)| Some(format!("{role}published on {}", number?)))
            .collect();
        let published =
            if published.is_empty() { String::new() } else { format!(" ({})", published.join(", ")) };
        format!("{} {}{published}", port.name, port.port)
    });
    ports.collect::<Vec<_>>().join(", ")
}

fn color(state: &str) -> &'static str {
    match state {
        "healthy" | "ready" => "\x1b[32m",
        "degraded" | "paused" | "canary" | "reverting" | "waiting" => "\x1b[33m",
        "failing" | "unready" | "backoff" | "lost" => "\x1b[31m",
        _ => "",
    }
}

/// Turns successive views of a service into lines about what has changed.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The state and the message of each run in the previous view.
    previous: Option<BTreeMap<String, (ServiceInstanceState, String)>>,
}

impl Progress {
    /// Returns a line for each instance whose state or message has changed since the previous call.
    ///
    /// The first call has nothing to compare with, so it reports the instances that are not ready or have a
    /// message.
    pub(crate) fn lines(&mut self, service: &ServiceView) -> Vec<String> {
        let mut current = BTreeMap::new();
        let mut lines = Vec::new();
        for view in &service.instances {
            let now = (view.state(), view.message.clone());
            let is_news = match &self.previous {
                Some(previous) => previous.get(&view.run) != Some(&now),
                None => view.state() != ServiceInstanceState::Ready || !view.message.is_empty(),
            };
            if is_news {
                lines.push(escape(&instance(view)));
            }
            current.insert(view.run.clone(), now);
        }

        self.previous = Some(current);
        lines
    }
}
