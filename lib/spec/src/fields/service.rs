//! Field definitions for `kind: Service` and for a job's `services`. Both borrow most of their fields from a task.

use std::sync::LazyLock;

use super::task::Wait;
use super::{JobFields, TaskFields, Timeout};
use crate::reader::Spanned;
use crate::reader::object::{Field, Layout, Object, Scope, object};
use crate::shape::amount::{Amount, Memory};
use crate::shape::service::{CpuPercent, PortMap, PublishedPorts, ReplicasShape};
use crate::shape::text::{Flag, FreeText, Name, ProtocolWord};
use crate::shape::value::Literal;
use crate::shape::{Shape, integer, millis};

/// Returns the fields of a layout that are marked with `scope`, with the descriptions that they have in a service.
fn inherited_fields(layout: &Layout, scope: Scope) -> Vec<Field> {
    let adapt = |field: Field| match field.name {
        "name" => Field {
            doc: &["Service name, which is also its host name: letters, digits and hyphens."],
            ..field
        },
        "count" => Field {
            doc: &["Number of tasks. Each has its own host name: `NAME-0`, `NAME-1` and so on."],
            schema: &(<integer!(INSTANCES)>::schema as fn() -> serde_json::Value),
            ..field
        },
        "distinct" => Field {
            doc: &["With `node`, instances run on different nodes. Implied by `network: host`."],
            ..field
        },
        _ => field,
    };
    layout.fields.iter().filter(|field| field.also_in == Some(scope)).cloned().map(adapt).collect()
}

/// Returns the layout of a document with `kind: Service`.
pub(crate) fn document_layout() -> Layout {
    static FIELDS: LazyLock<Vec<Field>> = LazyLock::new(|| {
        let mut from_task = inherited_fields(&TaskFields::LAYOUT, Scope::Service);
        for field in &mut from_task {
            field.doc = match field.name {
                "volumes" => &[
                    "Persistent volumes to mount. `\"data-${instance.index}:/data\"` gives each instance its own, which",
                    "several instances need for writing, unless it is `shared`. Scaling down retains volumes.",
                ],
                "on_disconnect" => &[
                    "Disconnect timeout, such as `{ stop_after: 10m }`, of a service with `overlap: false` and no",
                    "volume. Other services keep running while their node is disconnected from the servers.",
                ],
                _ => field.doc,
            };
        }

        let from_job = inherited_fields(&JobFields::LAYOUT, Scope::Service);
        [&from_job[..], ProcessFields::LAYOUT.fields, ServiceFields::LAYOUT.fields, &from_task[..]].concat()
    });
    Layout { fields: FIELDS.as_slice(), ..ServiceFields::LAYOUT }
}

/// Returns the layout of an entry of `services`.
pub(crate) fn entry_layout() -> Layout {
    static FIELDS: LazyLock<Vec<Field>> = LazyLock::new(|| {
        // An entry is part of a job, so it has task fields that a document lacks, such as `after` and `if`.
        let entry_only = inherited_fields(&TaskFields::LAYOUT, Scope::RunService);
        let shared_with_document = inherited_fields(&TaskFields::LAYOUT, Scope::Service);
        [&entry_only[..], ProcessFields::LAYOUT.fields, &shared_with_document[..]].concat()
    });
    Layout { fields: FIELDS.as_slice(), ..ProcessFields::LAYOUT }
}

/// Returns a hint if a key that `layout` lacks belongs to the other kind of workload.
pub(crate) fn misuse_hint(key: &str, layout: &Layout) -> Option<String> {
    let is_document = layout.title == ServiceFields::LAYOUT.title;
    let is_entry = layout.title == ProcessFields::LAYOUT.title;
    let is_in = |other: Layout| other.field(key).is_some();

    if layout.title == TaskFields::LAYOUT.title && matches!(key, "ports" | "health") {
        return Some("to keep this task running for other tasks, move it to `services`".to_owned());
    }
    if layout.title == JobFields::LAYOUT.title && matches!(key, "replicas" | "ports" | "health") {
        return Some("for a long-running application, set `kind: Service`".to_owned());
    }

    // The remaining hints are for keys in a service.
    if !is_document && !is_entry {
        return None;
    }

    Some(match key {
        "retry" => "a service is restarted whenever it exits; `restart` sets the delay".to_owned(),
        "tasks" if is_document => "a service has one task; move its fields to the top level".to_owned(),
        // A document has `replicas`, and an entry of `services` has `count`. The key is one that the layout
        // lacks, so the other one is right.
        "count" => "use `replicas`".to_owned(),
        "replicas" => "use `count`".to_owned(),
        _ if is_in(ServiceFields::LAYOUT) => format!("`{key}` applies only to `kind: Service`; remove it"),
        _ if is_in(TaskFields::LAYOUT) || (is_document && is_in(JobFields::LAYOUT)) => {
            format!("`{key}` applies only to work that runs to completion; remove it")
        }
        _ => return None,
    })
}

object! {
    /// A document with `kind: Service` defines a long-running application. Each of its instances runs one task.
    ServiceFields, "the service" {
        /// Number of instances: up to 1,000, `per_node` for one on each eligible node, or a map for autoscaling.
        /// Autoscaling is unstable: a later version may change or remove it, with an upgrade step in the changelog.
        optional replicas: ReplicasShape = "1", aka "instances", aka "scale", aka "autoscaling";
        /// How instances are replaced, whether for an update, a drain, a failed health check or recycling.
        optional update: UpdateFields = "{}", aka "strategy", aka "rollout";
        /// Replaces instances by age, by memory usage or on a schedule.
        optional recycle: RecycleFields = "{}", aka "recycling";
        /// The application's own Prometheus endpoint, to include in each instance's metrics.
        optional metrics: MetricsFields, aka "prometheus";
        /// Makes the instance that holds a lock the leader. `NAME-leader` leads to it, and `NAME-replicas` to the other
        /// ready instances. The leader is replaced last.
        optional leader: LeaderFields, aka "primary", aka "election";
    }
}

object! {
    /// An entry of a job's `services`. It runs until the tasks downstream of it have finished.
    ProcessFields, "services" {
        /// TCP ports that the service listens on, by name: `{ pg: 5432 }` or `{ http: { port: 8080, protocol: http } }`.
        optional ports: PortMap, aka "port", aka "expose";
        /// Health check. By default, the first port must accept connections. A service without ports is ready while it runs.
        optional health: HealthFields = "{}", aka "healthcheck", aka "check", aka "readinessprobe", aka "livenessprobe";
        /// Delay before a process that has exited, with any code, is started again.
        optional restart: RestartFields = "{}", aka "backoff", aka "restartpolicy";
        /// Maximum time for requests and connections to finish before the stop signal is sent and `stop_grace` begins.
        /// Defaults to 30s, or to 1s for a leader or if no other instance is ready.
        optional drain_timeout: millis!(DRAIN_TIMEOUT), aka "deregistration_delay", aka "shutdown_delay";
    }
}

object! {
    /// A port of a service.
    PortFields, "ports" {
        /// Port number inside the task.
        required port: integer!(PORT), aka "containerport", aka "target", aka "to";
        /// `tcp` balances connections. `http` balances requests, so that an update interrupts no keep-alive connection.
        optional protocol: ProtocolWord = "tcp";
        /// Port to open to all clients, on every node whose policy grants it to the tenant in `publish_ports`. Only for `kind: Service`.
        optional publish: integer!(PORT), aka "nodeport", aka "published", aka "static";
        /// Starts every connection to the port with a PROXY protocol header, version 2, which has the client's address.
        /// Requires `protocol: tcp`.
        optional proxy_protocol: Flag, aka "send_proxy";
    }
}

object! {
    /// The health check of a service: one of `http`, `tcp`, `command` and `notify`.
    HealthFields, "health" {
        /// Path for which a GET request must succeed, such as `/healthz`.
        optional http: FreeText, aka "path", aka "httpget";
        /// With `http`, the `Host` header. Defaults to `localhost`.
        optional host: FreeText, aka "hostname";
        /// With `http`, the expected status. By default, any from 200 to 399 passes.
        optional status: integer!(CHECK_STATUS), aka "expected_status";
        /// Name of a port that must accept connections, or `true` for the one that `port` selects.
        optional tcp: Literal, aka "tcpsocket";
        /// Command that must exit with 0 inside the task, such as `[pg_isready]`. It cannot contain variables.
        optional command: Vec<Spanned<Literal>>, aka "exec", aka "test";
        /// Waits for the application to send `READY=1`, as in sd_notify(3).
        optional notify: Flag, aka "sd_notify";
        /// With `notify`, the application must also send `WATCHDOG=1` at least this often.
        optional watchdog: millis!(CHECK_PERIOD), aka "watchdogsec";
        /// Name of the port for `http` or `tcp`. Defaults to the first port.
        optional port: Literal;
        /// Time between checks.
        optional every: millis!(CHECK_PERIOD) = "2s", aka "interval", aka "period", aka "periodseconds";
        /// Maximum duration of a check.
        optional timeout: millis!(CHECK_PERIOD) = "2s";
        /// Number of consecutive failed checks after which the instance is unready and stops receiving traffic.
        optional failures: integer!(CHECK_FAILURES) = "3", aka "retries", aka "failurethreshold";
        /// Maximum time for a new process to become ready.
        optional start_timeout: Timeout = "5m", aka "start_period", aka "healthy_deadline";
        /// Time after which an instance that has become unready is replaced.
        optional replace_after: Timeout = "1m";
    }
}

object! {
    /// Exponential backoff between the restarts of a service. A minute of readiness resets it.
    RestartFields, "restart" {
        /// Delay after the first crash. It doubles after each further one. The default is at most `max`.
        optional initial: Wait = "1s", aka "delay", aka "min";
        /// Maximum delay. The default is at least `initial`.
        optional max: Wait = "30s", aka "limit", aka "cap";
    }
}

object! {
    /// How the instances of a service are replaced.
    UpdateFields, "update" {
        /// Disruption budget: the maximum number of ready instances that are being replaced. With volumes, instances
        /// that are down count too.
        optional max_parallel: integer!(INSTANCES) = "1", aka "maxunavailable", aka "maxsurge", aka "parallelism";
        /// Time for which a new instance must be ready before its replacement is complete.
        optional min_healthy: millis!(MIN_HEALTHY) = "10s", aka "min_healthy_time", aka "minreadyseconds";
        /// Number of instances to update before waiting for `berth service promote`.
        optional canary: integer!(REPLICAS) = "0", aka "canaries";
        /// Starts the new instance before the old one stops. Defaults to `true`, but is not possible with a writable
        /// volume or `network: host`.
        optional overlap: Flag, aka "surge";
        /// Returns to the last stable version if an update fails, instead of pausing. Defaults to `true`, except with a
        /// writable volume, because an old release may be unable to read the files of a newer one.
        optional auto_revert: Flag, aka "rollback", aka "auto_rollback";
    }
}

object! {
    /// Reasons to replace a healthy instance.
    RecycleFields, "recycle" {
        /// Age at which an instance is replaced, with some jitter.
        optional age: millis!(INTERVAL), aka "every", aka "max_age";
        /// Memory usage, excluding the page cache, above which an instance is replaced. Must be below its memory limit.
        optional memory: Memory, aka "max_memory";
        /// Times at which every instance is replaced, such as `"0 3 * * *"`.
        optional cron: FreeText, aka "schedule", aka "at";
        /// Time zone of `cron`. Defaults to UTC.
        optional timezone: FreeText, aka "tz";
    }
}

object! {
    /// An application's Prometheus endpoint.
    MetricsFields, "metrics" {
        /// Name of the port. Defaults to the first port.
        optional port: Name;
        /// Path of the endpoint.
        optional path: FreeText = "/metrics";
    }
}

object! {
    /// The leader of a service.
    LeaderFields, "leader" {
        /// Key that the instances lock through `berth:8500`, such as `service/db/leader`.
        required lock: FreeText, aka "key";
        /// Published ports that lead to the leader, by port name: `{ pg: 5432 }`.
        optional publish: PublishedPorts;
        /// Published ports that lead to the other ready instances, by port name: `{ pg: 5433 }`.
        optional publish_replicas: PublishedPorts, aka "replicas";
    }
}

object! {
    /// Autoscaling of a service.
    ReplicasFields, "replicas" {
        /// Minimum number of instances. With `0`, an idle service stops, and a connection starts it again.
        optional min: integer!(REPLICAS) = "1", aka "minreplicas";
        /// Maximum number of instances.
        required max: integer!(INSTANCES), aka "maxreplicas";
        /// Average load per instance to maintain.
        optional target: TargetFields;
        /// With `min: 0`, the time without connections after which the last instance stops.
        optional idle: millis!(INTERVAL) = "15m", aka "idle_timeout";
        /// Up to 16 recurring periods with a higher minimum.
        optional schedule: Vec<Spanned<ScaleWindowFields>>;
    }
}

object! {
    /// The load that autoscaling maintains: one of `cpu`, `connections` and `metric`.
    TargetFields, "target" {
        /// CPU usage relative to the request, such as `70%`.
        optional cpu: CpuPercent;
        /// Number of open TCP connections and HTTP requests in progress.
        optional connections: integer!(TARGET_CONNECTIONS), aka "requests", aka "concurrency";
        /// Name of a metric that the instances report through `BERTH_SOCK`.
        optional metric: FreeText, aka "name";
        /// Value of `metric`, with up to three decimal places.
        optional value: Amount, aka "average";
    }
}

object! {
    /// A recurring period in which a service has more instances.
    ScaleWindowFields, "replicas.schedule" {
        /// Start of the period, such as `"0 8 * * *"`.
        required cron: FreeText, aka "start";
        /// Time zone of `cron`. Defaults to UTC.
        optional timezone: FreeText, aka "tz";
        /// Length of the period.
        required duration as "for": millis!(INTERVAL), aka "duration";
        /// Minimum number of instances during the period.
        required min: integer!(INSTANCES), aka "replicas";
    }
}
