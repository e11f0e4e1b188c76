//! Field definitions for tasks, resource requests and retries.

use crate::shape::control::MessageShape;
use crate::shape::text::ApiRoleWord;
use berth_types::job_spec::{Boundary, StopOptions};
use berth_types::time::Millis;

use super::{
    ApprovalFields, ChildJobFields, ContainerFields, DuckDbFields, ExecFields, FakeFields, RightsFields,
    Timeout,
};
use crate::reader::object::object;
use crate::reader::{Slot, Spanned};
use crate::shape::amount::{Amount, Cpu, Memory};
use crate::shape::builtin::{RemoteShape, SqlShape, WaitShape};
use crate::shape::collection::OneOrMore;
use crate::shape::connections::Connections;
use crate::shape::control::AwaitedRunShape;
use crate::shape::control::Semaphores;
use crate::shape::data::{InputShape, OutputShape};
use crate::shape::duration::DisconnectTimeout;
use crate::shape::flow::{AllowFailureShape, Members, PredicateText};
use crate::shape::number::Factor;
use crate::shape::program::{Env, FileMap, VolumeList};
use crate::shape::python::PythonShape;
use crate::shape::task::{Attribute, Causes, ConstraintText, CountShape, ForEachShape, Shares};
use crate::shape::text::{
    DistinctWord, Flag, Name, NetworkWord, StopScopeWord, StopSignalWord, TaskName, TriggerWord,
};
use crate::shape::transfer::TransferShape;
use crate::shape::{OnDisconnectShape, integer, millis};

/// A retry delay, from 1 ms to 7 days.
pub(crate) type Wait = millis!(RETRY_DELAY);

/// Returns the first and the longest delay of a backoff. A default gives way to the value that the spec sets.
pub(crate) fn delay_bounds(initial: &Slot<Wait>, max: &Slot<Wait>) -> Option<(Millis, Millis)> {
    let initial = initial.valid()?;
    let max = max.valid()?;

    let explicit_initial = (!initial.is_default()).then_some(initial.value.0);
    let explicit_max = (!max.is_default()).then_some(max.value.0);
    Some(berth_types::job_spec::delay_bounds(explicit_initial, explicit_max, initial.value.0, max.value.0))
}

/// A termination grace period of up to one hour.
pub(crate) type Grace = millis!(STOP_GRACE);

object! {
    /// A named unit of work in the job. Each task has exactly one executor.
    TaskFields, "task" {
        /// Task name, unique within its group or job. Outside its group, a task is called `GROUP.NAME`.
        required name: Name, in RunService, aka "id", aka "task";
        /// Upstream tasks or groups that must finish first. They must succeed, unless `trigger_rule` says otherwise.
        optional after: Vec<Spanned<TaskName>>, in RunService, aka "depends_on", aka "dependson",
            aka "depends", aka "needs", aka "requires", aka "dependencies", aka "upstream";
        /// Decides whether this task starts, based on the results of the tasks in `after`. The rules have the same
        /// names as in Airflow. Defaults to `all_success`. If the rule is not met, the task is skipped, or fails if an
        /// upstream failure is the cause.
        optional trigger_rule: TriggerWord, in RunService, aka "when", aka "on_failure";
        /// Condition in CEL, such as `params.full && int(tasks.count.outputs.rows) > 0`. It is evaluated once
        /// `trigger_rule` is met, and the task is skipped if it is false.
        optional condition as "if": PredicateText, in RunService, aka "condition", aka "only_if", aka "run_if";
        /// Failures that neither fail the run nor block the tasks after this task or group: `true`, or with `count` or
        /// `for_each`, a number of indexes or a percentage such as `5%`.
        optional allow_failure: AllowFailureShape, aka "continue_on_error", aka "continue-on-error", aka "continueon",
            aka "ignore_errors", aka "allow_failures";
        /// Starts no further index of `count` or `for_each` once more have failed than `allow_failure` covers. Indexes that
        /// have started can finish.
        optional fail_fast: Flag, aka "stop_on_failure", aka "any_errors_fatal";
        /// Marks a task that creates what `finally` removes. `berth run retry` repeats it before it retries a task
        /// downstream of it, and keeps the downstream tasks that succeeded.
        optional setup: Flag, aka "is_setup", aka "as_setup";
        /// Exit codes with which the task ends as skipped instead of failed.
        optional skip_exit_codes: OneOrMore<integer!(RETRY_EXIT_CODE)>, aka "skip_on_exit_code";
        /// Makes the task an array of this many indexes, which `${task.index}` tells apart. Accepts a number, an
        /// integer parameter (`"${params.n}"`), or `per_node` for one index on each ready node that meets the `constraints`.
        optional count: CountShape, in RunService, aka "parallelism", aka "replicas", aka "instances",
            aka "array", aka "completions";
        /// Makes the task an array with one index per value, which is available as `${task.value}`. Accepts a list
        /// (`[de, fr]`), a list parameter (`"${params.regions}"`) or an upstream task's output
        /// (`"${tasks.split.outputs.parts}"`). If the value is a map or a JSON object, `${task.value.NAME}` is one of its fields.
        optional for_each: ForEachShape, aka "foreach", aka "matrix", aka "with_items", aka "items", aka "expand";
        /// Maximum number of indexes in progress, in each run. In an array, an index that is waiting for a retry counts
        /// only with `fail_fast`. In a group, an index counts until all of its tasks have finished. No limit by default.
        optional max_parallel: integer!(ARRAY_SIZE), aka "concurrency", aka "max_concurrency", aka "throttle",
            aka "max_active_tis_per_dagrun";
        /// Semaphores that each attempt holds while it runs: `[db]`, or `{ db: 2 }` for several permits. They apply
        /// across all jobs of the tenant, like Airflow's pools. Create them with `berth semaphore set`.
        optional semaphores: Semaphores, aka "pool", aka "pool_slots", aka "synchronization", aka "mutex", aka "lock";
        /// Runs a command on the node, in a sandbox.
        executor exec: ExecFields, in Service, aka "command", aka "cmd", aka "run", aka "script",
            aka "shell", aka "process";
        /// Runs a Python program with its dependencies, in a sandbox. It supports every setting of an `exec` task.
        executor python: PythonShape, in Service, aka "py", aka "python_callable";
        /// Runs a container.
        executor container: ContainerFields, in Service, aka "docker", aka "image", aka "podman";
        /// Copies files between stores and nodes. An interrupted transfer resumes where it stopped.
        executor transfer: TransferShape, aka "copy", aka "cp", aka "sync";
        /// Waits for conditions (a sensor), using minimal resources. Accepts a location that must exist, such
        /// as `az://lake/in/_SUCCESS`, a list of conditions, or a map with `for` and `timeout`.
        executor wait: WaitShape, with Variables, aka "sensor", aka "wait_for", aka "until";
        /// Waits until a job has succeeded for a logical date: `load`, or `{ job: load, date: "${run.date-1d}" }`. It runs on
        /// no node and holds no resources.
        executor wait_for_run: AwaitedRunShape, aka "external_task_sensor", aka "wait_for_job";
        /// Succeeds after a duration, such as `20m`. It runs on no node and holds no resources.
        executor delay: Timeout, aka "sleep", aka "pause";
        /// Runs a job on an external system over HTTP. Berth submits it once, reports its progress and
        /// cancels it if the task is stopped.
        executor remote: RemoteShape, aka "http_job", aka "submit", aka "external";
        /// Runs SQL statements on a PostgreSQL or MySQL connection, in one transaction by default.
        executor sql: SqlShape, aka "query", aka "postgres", aka "mysql";
        /// Runs one SQL query over tables and files from any stores, and writes the result to a store.
        executor duckdb: DuckDbFields;
        /// Waits until a user approves or rejects the task. It runs on no node and holds no resources.
        executor approval: ApprovalFields, aka "suspend", aka "manual", aka "approve", aka "gate";
        /// Sends a message through a channel. It runs on no node and holds no resources.
        executor notify: MessageShape, aka "email", aka "slack", aka "send";
        /// Runs another job of the tenant and waits for it. The task runs on no node and holds no resources.
        executor job: ChildJobFields, aka "trigger_dag_id", aka "templateref", aka "workflow", aka "uses";
        /// Simulates work, for testing. Runs only on nodes that enable this executor.
        hidden fake: FakeFields, in Service;
        /// Makes this entry a group, which has a result of its own. It can set `after`, `trigger_rule`, `if`, `allow_failure`,
        /// `count`, `for_each`, `max_parallel` and `fail_fast`. Each index moves through the tasks on its own.
        executor tasks: Members, aka "group", aka "steps";
        /// Resource requests and limits for each instance of the task.
        optional resources: ResourceFields = "{}", in Service, aka "resource", aka "limits", aka "requests";
        /// Environment variables. `${...}` variables in strings are expanded, and numbers are passed exactly
        /// as written.
        optional env: Env, with Variables, in Service, aka "environment", aka "envs", aka "variables", aka "vars";
        /// Connections to pass as environment variables. `[crm]` sets `CRM_HOST`, `CRM_PORT`, `CRM_DATABASE`,
        /// `CRM_USER`, `CRM_PASSWORD`, `CRM_SSLMODE` and `CRM_URL`. A map chooses the prefixes: `{ crm: PG }`
        /// sets `PGHOST`, `PGPASSWORD` and so on. Variables in `env` take precedence.
        optional connections: Connections, in Service, aka "connection";
        /// Retry policy. By default, the task is attempted once. It does not cover `postconditions`.
        optional retry: RetryFields, aka "retries", aka "restart", aka "backofflimit";
        /// Maximum duration of each attempt. No limit by default. A `wait` has `wait.timeout` instead.
        optional timeout: Timeout, aka "timeout_seconds", aka "max_runtime", aka "deadline", aka "time_limit";
        /// Grace period between the stop signal and SIGKILL. It ends early once all of the task's processes
        /// have exited.
        optional stop_grace: Grace = "10s", in Service, aka "grace_period", aka "kill_timeout",
            aka "terminationgraceperiodseconds";
        /// Signal that asks an `exec` or `container` task to stop: `SIGTERM`, `SIGINT`, `SIGHUP`,
        /// `SIGQUIT`, `SIGUSR1`, `SIGUSR2` or `SIGWINCH`. Defaults to the image's `STOPSIGNAL`, or else to `SIGTERM`.
        optional stop_signal: StopSignalWord, in Service, aka "kill_signal", aka "stopsignal", aka "signal";
        /// Processes that receive the stop signal. `all` (default) signals every process of the task. `main`
        /// signals only the process that the command started, for programs that stop their own workers.
        optional stop_scope: StopScopeWord, in Service, aka "kill_mode", aka "killmode";
        /// Network access. `outbound` (default) is a private network with outbound access to other hosts.
        /// `none` disables networking. `host` shares the node's network, if the node's policy allows it. On
        /// nodes whose agent does not run as root, `exec` tasks use the node's network by default.
        optional network: NetworkWord, in Service, aka "net", aka "network_mode", aka "networking";
        /// Lets an `exec`, `python` or `container` task call Berth's API, as a `viewer` or a `submitter` of its own tenant.
        /// The CLI and the SDKs need no setup there. The token ends with the attempt.
        optional api: ApiRoleWord, in Service, aka "identity", aka "service_account";
        /// Behavior while the node is disconnected from the servers. `{ stop_after: 10m }` stops the task
        /// after this duration, and reschedules it once it is guaranteed to have stopped. `keep_running` lets
        /// it run, and reschedules it only if its host is confirmed dead. `replace` reschedules it
        /// immediately, so two attempts may run concurrently. By default, the task is frozen after the
        /// cluster's timeout, initially `10m`, and continues if the servers return within an hour and have not
        /// rescheduled it.
        optional on_disconnect: OnDisconnectShape, in Service;
        /// Placement constraints on node attributes, as listed by `berth node show`. Examples: `class == db`,
        /// `kernel.version >= 6.1`, `zone in (a, b)`, `gpu.model` (attribute is set), `!gpu.model` (attribute
        /// is not set). Accepts one constraint, or a list that must all match.
        optional constraints: OneOrMore<ConstraintText>, in Service, aka "constraint", aka "node_selector",
            aka "nodeselector", aka "affinity";
        /// Persistent volumes to mount: `data:/var/lib/data`, or `data:/var/lib/data:ro` for read-only. A
        /// volume belongs to the tenant and outlives the run. It is created on the node of the first task
        /// that uses it, and later tasks are placed on that node.
        optional volumes: VolumeList, in Service, aka "volume", aka "mounts", aka "volume_mounts", aka "volumemounts";
        /// Files to create in the working directory before the task starts, keyed by relative path. Each is
        /// either a string, in which variables are expanded, or a download: `{ url: "https://...", checksum:
        /// "sha256:..." }`. A `container` task can also use absolute paths, which are inside its image.
        optional files: FileMap, with Variables, in Service, aka "file", aka "templates", aka "template",
            aka "artifacts", aka "artifact", aka "configs";
        /// Anti-affinity. With `node`, each node runs at most one task of the array at a time.
        optional distinct: DistinctWord, in Service, aka "distinct_hosts", aka "anti_affinity";
        /// Spreads the array's running tasks across the values of a node attribute, as capacity allows: `{
        /// over: rack }` or `{ over: dc, shares: { dc1: 70, dc2: 30 } }`.
        optional spread: SpreadFields, in Service, aka "topologyspreadconstraints";
        /// Enables gang scheduling: either all tasks of the array are placed together, or none are. A gang
        /// has at most 1,000 tasks.
        optional gang: Flag, aka "coscheduling", aka "all_at_once";
        /// Maximum time a gang waits for capacity before it fails. By default, it waits indefinitely.
        optional gang_timeout: Timeout;
        /// Additional privileges. The task is placed only on nodes whose policy allows them.
        optional security: RightsFields = "{}", in Service, aka "securitycontext", aka "privileges",
            aka "capabilities", aka "privileged", aka "user";
        /// Datasets that the task reads. They are added to the job's `inputs`. If no job produces an input,
        /// only this task waits for it to exist.
        /// This field is unstable: a later version may change or remove it, with an upgrade step in the changelog.
        optional inputs: OneOrMore<InputShape>, aka "input", aka "reads", aka "inlets";
        /// Datasets that the task writes. They are added to the job's `outputs`. A transfer's inputs and
        /// outputs are inferred if `from` and `to` contain a `${window:...}` placeholder.
        /// This field is unstable: a later version may change or remove it, with an upgrade step in the changelog.
        optional outputs: OneOrMore<OutputShape>, aka "writes", aka "outlets";
        /// Conditions that must hold before the task starts, in the same format as `wait`. A generated task,
        /// `NAME-ready`, waits for them.
        optional preconditions: WaitShape, with Variables, aka "precondition", aka "pre", aka "requires_files";
        /// Conditions that must hold after the task finishes. Otherwise, downstream tasks and jobs treat it as failed.
        /// A generated task, `NAME-check`, checks them.
        optional postconditions: WaitShape, with Variables, aka "postcondition", aka "post", aka "ensures";
    }
}

impl TaskFields {
    /// Returns `None` for a real task. Groups have been flattened.
    pub(crate) fn boundary(&self) -> Option<Boundary> {
        if let Some(Members::Boundary(boundary)) = self.tasks.value() { Some(*boundary) } else { None }
    }

    /// Returns the task's name, or an empty string if it is invalid. It is the full name once groups are flattened.
    pub(crate) fn full_name(&self) -> &str {
        self.name.value().map_or("", |name| &name.0)
    }

    pub(crate) fn stop_options(&self) -> StopOptions {
        StopOptions {
            signal: self.stop_signal.value().map(|signal| signal.0),
            scope: self.stop_scope.value().map(|scope| scope.0).unwrap_or_default(),
        }
    }
}

object! {
    /// Distribution of an array's tasks across nodes.
    SpreadFields, "spread" {
        /// Node attribute to spread over, as in `constraints`.
        required over: Attribute, aka "attribute", aka "by", aka "topologykey";
        /// Relative weight of each attribute value. Nodes with unlisted values are used last. By default, all
        /// values have equal weight.
        optional shares: Shares, aka "targets", aka "target", aka "percent", aka "weights";
    }
}

object! {
    /// Resource requests and limits: `cpu`, `memory`, and any custom resource that nodes provide, in whole
    /// units or thousandths.
    ResourceFields, "resources", others Amount {
        /// CPU request in cores (`"1"`, `1.5`) or millicores (`500m`).
        optional cpu: Cpu = "100m", aka "cpus", aka "cores", aka "core", aka "vcpu", aka "vcpus", aka "cpu_limit";
        /// Memory request, with a unit: `512Mi` or `512M`. The default is at most `memory_max`.
        optional memory: Memory = "256Mi", aka "mem", aka "ram", aka "memory_mb", aka "memory_request";
        /// Memory limit. The task is killed if it exceeds this. Must be at least `memory`, which is also the
        /// default.
        optional memory_max: Memory, aka "mem_max", aka "memory_limit", aka "max_memory", aka "mem_limit";
        /// Hard CPU limit, enforced even if the node is idle. By default, the task can use any idle CPU.
        optional cpu_max: Cpu, aka "cpu_hard_limit", aka "cpu_quota";
        /// Disk limit for the working directory and `/tmp`. The task is killed if it exceeds this. Usage is
        /// measured every 30 seconds.
        optional disk_max: Memory, aka "disk", aka "disk_limit", aka "ephemeral_disk", aka "storage";
        /// Limit on processes and threads, 4096 by default. At the limit, creating another one fails.
        optional processes: integer!(PROCESSES), aka "pids", aka "pids_limit", aka "nproc";
    }
}

object! {
    /// Retry policy for a task.
    RetryFields, "retry" {
        /// Maximum number of attempts, including the first. Attempts lost to a node failure do not count.
        required max_attempts: integer!(ATTEMPTS), aka "attempts", aka "max_retries", aka "retries", aka "limit",
            aka "max";
        /// Delay between attempts.
        optional backoff: BackoffFields = "{}", aka "delay", aka "wait", aka "interval";
        /// Retries only on these failures: specific exit codes, `failed` (any exit code or signal), `signal`,
        /// `oom_killed`, `disk_exceeded`, `timed_out`, `start_failed` or `invalid_output`. By default,
        /// all of these are retried.
        optional on: Causes, aka "if", aka "when", aka "only_on";
        /// Failures that are never retried, in the same format as `on`.
        optional not_on: Causes, aka "unless", aka "except", aka "never_on";
    }
}

object! {
    /// Exponential backoff between attempts.
    BackoffFields, "backoff" {
        /// Delay before the second attempt. The default is at most `max`.
        optional initial: Wait = "10s", aka "start", aka "min", aka "base", aka "delay";
        /// Multiplier applied to the delay after each attempt, with up to three decimal places.
        optional factor: Factor = "2", aka "multiplier", aka "exponent";
        /// Maximum delay. The default is at least `initial`.
        optional max: Wait = "5m", aka "limit", aka "cap", aka "maximum";
        /// Maximum extra delay added to each retry, so that tasks that fail together do not retry together.
        optional jitter: millis!(JITTER) = "0s", aka "splay", aka "spread", aka "random";
    }
}

object! {
    /// Behavior of a task while its node is disconnected from the servers.
    StopAfterFields, "on_disconnect" {
        /// Disconnect timeout, at least `5s`. The node then stops the task so that the servers can reschedule
        /// it.
        required stop_after: DisconnectTimeout, aka "after", aka "stop";
    }
}

#[cfg(test)]
mod tests;
