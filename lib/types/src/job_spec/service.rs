//! Services: tasks that run until they are stopped (`docs/design/services.md#services-are-tasks`).
//!
//! [`ServiceTask`] describes one process, and applies both to the instances of a `kind: Service` and to a job's
//! run-scoped `services`. [`ServiceSpec`] describes the set of instances of a `kind: Service`.
//!
//! A `kind: Service` keeps a number of copies of one task running, called *instances*. A *run-scoped* service
//! is a helper inside a batch job, such as a test database, and stops once the tasks that use it have
//! finished.

use std::collections::BTreeMap;

use super::{JobKind, JobSpec, Pattern, Recurrence, Retry, TaskSpec};
use crate::encoding::canonical::canonical;
use crate::time::Millis;

/// The maximum number of instances of a service, and of tasks of a run-scoped service.
pub const REPLICAS_MAX: u32 = 1_000;
/// The maximum length of [`Autoscaling::schedule`].
pub const SCALE_WINDOWS_MAX: usize = 16;

/// The options of a task that runs until it is stopped. They contain no variables, so agents receive them unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceTask {
    /// The ports in declaration order. Their names and numbers are distinct.
    pub ports: Vec<ServicePort>,
    pub health: Health,
    pub restart: Restart,
    pub metrics: Option<MetricsEndpoint>,
    /// The memory usage in bytes, excluding the page cache, above which the instance is replaced.
    pub recycle_memory: Option<u64>,
    /// How long the traffic in progress may delay the stop signal. [`ServiceTask::drain_limit`] applies the default.
    pub drain_timeout: Option<Millis>,
}

canonical!(ServiceTask { 1: ports, 2: health, 3: restart, 4: metrics, 5: recycle_memory, 6: drain_timeout });

impl ServiceTask {
    /// Returns how long a stopping instance may finish its open connections before it gets the stop signal.
    ///
    /// `has_alternative` says whether another instance can take new traffic. If none can, the service is
    /// unavailable meanwhile, so the default is short.
    pub fn drain_limit(&self, has_alternative: bool) -> Millis {
        if self.ports.is_empty() {
            return Millis(0);
        }
        self.drain_timeout.unwrap_or(Millis::from_secs(if has_alternative { 30 } else { 1 }))
    }

    /// Returns the port with this name.
    pub fn port(&self, name: &str) -> Option<&ServicePort> {
        self.ports.iter().find(|port| port.name == name)
    }
}

/// A TCP port on which a service listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    pub name: String,
    pub port: u16,
    pub protocol: Protocol,
    /// The port that nodes open to all clients.
    pub publish: Option<u16>,
    /// Whether every connection to the port starts with a PROXY protocol header.
    pub proxy_protocol: bool,
}

canonical!(ServicePort { 1: name, 2: port, 3: protocol, 4: publish, 5: proxy_protocol });

impl ServicePort {
    /// Returns the environment variable that holds the port's number, such as `BERTH_PORT_HTTP`.
    pub fn env_name(&self) -> String {
        format!("BERTH_PORT_{}", self.name.to_ascii_uppercase().replace('-', "_"))
    }
}

/// The unit of load balancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Protocol {
    /// Connections.
    #[default]
    Tcp,
    /// Requests.
    Http,
}

canonical!(enum Protocol { 0: Tcp, 1: Http });

impl Protocol {
    pub const ALL: [Protocol; 2] = [Protocol::Tcp, Protocol::Http];

    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Http => "http",
        }
    }
}

/// The health check of a service, which decides both readiness and replacement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    pub check: HealthCheck,
    pub interval: Millis,
    /// The maximum duration of one check.
    pub timeout: Millis,
    /// The number of consecutive failed checks that make a ready attempt unready.
    pub failures: u32,
    /// The maximum time from the start of an attempt until it is first ready.
    pub start_timeout: Millis,
    /// How long an attempt that has been ready may stay unready before it is replaced.
    pub replace_after: Millis,
}

canonical!(Health { 1: check, 2: interval, 3: timeout, 4: failures, 5: start_timeout, 6: replace_after });

impl Default for Health {
    fn default() -> Health {
        Health {
            check: HealthCheck::Running,
            interval: Millis::from_secs(2),
            timeout: Millis::from_secs(2),
            failures: 3,
            start_timeout: Millis::from_secs(300),
            replace_after: Millis::from_secs(60),
        }
    }
}

/// The test for readiness. Each `port` is a name in [`ServiceTask::ports`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HealthCheck {
    /// The process is running. Only for services without ports.
    Running,
    /// The port accepts a connection.
    Tcp { port: String },
    /// A GET request succeeds. `path` starts with a slash and consists of printable ASCII characters.
    /// `host` is the `Host` header. Without `status`, any status from 200 to 399 passes.
    Http { port: String, path: String, host: Option<String>, status: Option<u16> },
    /// A command in the task's sandbox exits with 0.
    Command(Vec<String>),
    /// The task has sent `READY=1`, and sends `WATCHDOG=1` at least once per `watchdog`, as in sd_notify(3).
    Notify { watchdog: Option<Millis> },
}

canonical!(enum HealthCheck {
    0: Running,
    1: Tcp { 1: port },
    2: Http { 1: port, 2: path, 3: host, 4: status },
    3: Command(command),
    4: Notify { 1: watchdog },
});

impl HealthCheck {
    /// Returns the check of a service that does not choose one.
    pub fn default_for(ports: &[ServicePort]) -> HealthCheck {
        ports.first().map_or(HealthCheck::Running, |first| HealthCheck::Tcp { port: first.name.clone() })
    }
}

/// The delay before a service that has exited starts again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restart {
    pub initial: Millis,
    pub max: Millis,
}

canonical!(Restart { 1: initial, 2: max });

impl Default for Restart {
    fn default() -> Restart {
        Restart { initial: Millis::from_secs(1), max: Millis::from_secs(30) }
    }
}

impl Restart {
    /// Being ready for this long resets the number of consecutive crashes.
    pub const RESET_AFTER: Millis = Millis::from_secs(60);

    /// Returns the delay after this many consecutive crashes. It is `initial` after the first, and then doubles.
    pub fn backoff(self, crashes: u32) -> Millis {
        Retry { initial: self.initial, max: self.max, ..Retry::default() }.backoff(crashes, 0)
    }
}

/// An application's own Prometheus endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricsEndpoint {
    /// A name in [`ServiceTask::ports`].
    pub port: String,
    pub path: String,
}

canonical!(MetricsEndpoint { 1: port, 2: path });

/// How many instances a `kind: Service` has, and when and how they are replaced.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceSpec {
    pub replicas: Replicas,
    pub update: UpdatePolicy,
    pub recycle: Recycle,
    pub leader: Option<Leader>,
}

canonical!(ServiceSpec { 1: replicas, 2: update, 3: recycle, 4: leader });

impl ServiceSpec {
    /// Returns every cron expression, with the field that holds it.
    pub fn crons(&self) -> impl Iterator<Item = (&'static str, &Cron)> {
        let windows = self.replicas.autoscaling().into_iter().flat_map(|scaling| &scaling.schedule);
        let windows = windows.map(|window| ("replicas.schedule", &window.cron));
        windows.chain(self.recycle.cron.iter().map(|cron| ("recycle.cron", cron)))
    }
}

/// The lock whose holder is the leader of a service (`docs/design/services.md#connections-to-a-leader`).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Leader {
    /// A key in the service's key space.
    pub lock: String,
    /// The published ports that lead to the leader, by their names in [`ServiceTask::ports`].
    pub publish: BTreeMap<String, u16>,
    /// Like `publish`, for the other ready instances.
    pub publish_replicas: BTreeMap<String, u16>,
}

canonical!(Leader { 1: lock, 2: publish, 3: publish_replicas });

impl Leader {
    /// Returns the host names of a service's leader and of its other ready instances.
    pub fn host_names(service: &str) -> [String; 2] {
        [format!("{service}-leader"), format!("{service}-replicas")]
    }
}

/// The number of instances.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Replicas {
    /// From 0 to [`REPLICAS_MAX`].
    Fixed(u32),
    /// One on each eligible node.
    PerNode,
    Auto(Autoscaling),
}

canonical!(enum Replicas { 1: Fixed(count), 2: PerNode, 3: Auto(scaling) });

impl Default for Replicas {
    fn default() -> Replicas {
        Replicas::Fixed(1)
    }
}

impl Replicas {
    /// Returns the largest number of instances that the spec asks for.
    pub fn max(&self) -> u32 {
        match self {
            Replicas::Fixed(count) => *count,
            Replicas::PerNode => REPLICAS_MAX,
            Replicas::Auto(scaling) => scaling.max,
        }
    }

    pub fn autoscaling(&self) -> Option<&Autoscaling> {
        if let Replicas::Auto(scaling) = self { Some(scaling) } else { None }
    }
}

/// A range of instance counts, and the inputs that select one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Autoscaling {
    pub min: u32,
    pub max: u32,
    pub target: Option<ScaleTarget>,
    /// With `min: 0`, the time without connections after which the last instance is stopped.
    pub idle: Millis,
    pub schedule: Vec<ScaleWindow>,
}

canonical!(Autoscaling { 1: min, 2: max, 3: target, 4: idle, 5: schedule });

impl Autoscaling {
    /// The default for [`Autoscaling::idle`].
    pub const IDLE: Millis = Millis::from_secs(900);
}

/// The desired average load per instance. No value is zero.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScaleTarget {
    /// CPU usage as a percentage of the request.
    Cpu(u32),
    /// Open TCP connections and HTTP requests in progress.
    Connections(u32),
    /// A metric that the instances report through `BERTH_SOCK`, and its value in thousandths.
    Metric { name: String, value_milli: u64 },
}

canonical!(enum ScaleTarget { 1: Cpu(percent), 2: Connections(count), 3: Metric { 1: name, 2: value_milli } });

/// A recurring period with a higher minimum number of instances.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScaleWindow {
    /// The start of the period.
    pub cron: Cron,
    pub duration: Millis,
    pub min: u32,
}

canonical!(ScaleWindow { 1: cron, 2: duration, 3: min });

/// A Unix cron expression in a time zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cron {
    pub expression: String,
    /// An IANA time zone. Empty means UTC.
    pub timezone: String,
}

canonical!(Cron { 1: expression, 2: timezone });

impl Cron {
    /// Returns the form that a [`Calendar`](super::Calendar) evaluates.
    pub fn recurrence(&self) -> Recurrence {
        let pattern = Pattern::Cron(self.expression.clone());
        Recurrence { timezone: self.timezone.clone(), ..Recurrence::new(pattern) }
    }
}

/// How instances are replaced, whatever the cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UpdatePolicy {
    /// The disruption budget: the maximum number of ready instances that are being replaced. At least 1.
    pub max_parallel: u32,
    /// How long a new instance must be ready before its replacement counts as complete.
    pub min_healthy: Millis,
    /// The number of instances to update before waiting for a promotion. Zero does not wait.
    pub canary: u32,
    /// Whether the new instance starts before the old one stops.
    pub overlap: bool,
    /// Whether a failed update returns to the stable spec, instead of pausing.
    pub auto_revert: bool,
}

canonical!(UpdatePolicy { 1: max_parallel, 2: min_healthy, 3: canary, 4: overlap, 5: auto_revert });

impl Default for UpdatePolicy {
    fn default() -> UpdatePolicy {
        let min_healthy = Millis::from_secs(10);
        UpdatePolicy { max_parallel: 1, min_healthy, canary: 0, overlap: true, auto_revert: true }
    }
}

impl UpdatePolicy {
    /// Returns the policy of a service that sets none. With a writable volume there is no automatic revert, because
    /// an old release may be unable to read the files of a newer one.
    pub fn default_for(task: &TaskSpec) -> UpdatePolicy {
        let overlap = task.overlap_conflict().is_none();
        UpdatePolicy { overlap, auto_revert: !task.writes_volume(), ..UpdatePolicy::default() }
    }
}

/// Periodic replacement of instances. See also [`ServiceTask::recycle_memory`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Recycle {
    pub age: Option<Millis>,
    pub cron: Option<Cron>,
}

canonical!(Recycle { 1: age, 2: cron });

impl JobSpec {
    pub fn kind(&self) -> JobKind {
        if self.service.is_some() { JobKind::Service } else { JobKind::Job }
    }

    /// Returns the task that each instance runs, if this is a `kind: Service`.
    pub fn instance_task(&self) -> Option<&TaskSpec> {
        self.service.as_ref().and(self.tasks.first())
    }

    pub fn leader(&self) -> Option<&Leader> {
        self.service.as_ref()?.leader.as_ref()
    }

    /// Returns every port that a `kind: Service` publishes, with the field that holds it.
    pub fn published_ports(&self) -> impl Iterator<Item = (&'static str, u16)> {
        let process = self.instance_task().and_then(|task| task.service.as_ref());
        let ports = process.into_iter().flat_map(|process| &process.ports);
        let maps = self.leader().into_iter().flat_map(|leader| {
            [("leader.publish", &leader.publish), ("leader.publish_replicas", &leader.publish_replicas)]
        });
        ports
            .filter_map(|port| Some(("ports", port.publish?)))
            .chain(maps.flat_map(|(field, map)| map.values().map(move |port| (field, *port))))
    }

    /// Returns true if this is a job with run-scoped services.
    pub fn has_run_services(&self) -> bool {
        self.service.is_none() && self.tasks.iter().any(|task| task.service.is_some())
    }
}

impl TaskSpec {
    /// Returns true if the task mounts a volume for writing.
    pub fn writes_volume(&self) -> bool {
        self.volumes.iter().any(|volume| !volume.read_only)
    }

    /// Returns what an instance cannot share with its replacement, if anything.
    pub fn overlap_conflict(&self) -> Option<&'static str> {
        if self.writes_volume() {
            return Some("a writable volume");
        }
        (self.runtime.network == Some(super::Network::Host)).then_some("the ports of `network: host`")
    }

    /// Returns an error message if a service with this task cannot have this many instances.
    pub fn replicas_error(&self, replicas: u32) -> Option<String> {
        if replicas > REPLICAS_MAX {
            return Some(format!("a service can have at most {REPLICAS_MAX} instances"));
        }
        if replicas <= 1 {
            return None;
        }

        // All instances mount the same volume unless its name contains the instance's index.
        let mut shared = self.volumes.iter().filter(|volume| !volume.is_indexed());
        let volume = shared.find(|volume| volume.is_exclusive() || self.one_per_node)?;
        let conflict =
            if volume.is_exclusive() { "cannot all write to" } else { "on distinct nodes cannot share" };
        let name = &volume.name;
        Some(format!("instances {conflict} volume `{name}`; name it `{name}-${{instance.index}}`"))
    }
}
