//! The tables of a task: what it asks for, and how it is tried again.

use super::{DAY, DockerFields, ExecFields, FakeFields, HOUR, RightsFields, Timeout, TransferFields};
use crate::reader::At;
use crate::reader::object::object;
use crate::shape::OnDisconnectShape;
use crate::shape::amount::{Amount, Cpu, Memory};
use crate::shape::builtin::{RemoteShape, WaitShape};
use crate::shape::collection::OneOrMore;
use crate::shape::data::{InputShape, OutputShape};
use crate::shape::duration::{DurationIn, WithoutContact};
use crate::shape::number::{Factor, IntIn};
use crate::shape::program::{Env, FileMap, VolumeList};
use crate::shape::task::{Attribute, Causes, ConstraintText, CountShape, Shares};
use crate::shape::text::{DistinctWord, Flag, FreeText, Name, NetworkWord, TriggerWord};

/// How long a wait may be.
pub(crate) type Wait = DurationIn<1, { 7 * DAY }>;

/// How long a task may take to stop.
pub(crate) type Grace = DurationIn<0, HOUR>;

object! {
    /// A named step of every run of the job. It needs exactly one executor.
    TaskFields, "task" {
        /// Its name within the job.
        required name: Name, aka "id", aka "task";
        /// The tasks that must be over first, and have succeeded if `when` does not say something else.
        optional after: Vec<At<Name>>, aka "depends_on", aka "dependson", aka "depends", aka "needs", aka "requires",
            aka "dependencies", aka "upstream";
        /// How the tasks of `after` must have ended, in the words of Airflow; `all_success` without it. Where that can no
        /// longer be, the task is skipped, or fails if it needed a success.
        optional when: TriggerWord, aka "trigger_rule", aka "if", aka "on_failure", aka "condition";
        /// How many of it a run has, each with its own index: a number, or one for each value of a list, `[de, fr]`, or of an
        /// earlier task's output, `"${tasks.split.outputs.parts}"`. `${task.value}` is the value that each of them is for.
        optional count: CountShape, aka "parallelism", aka "replicas", aka "instances", aka "array", aka "completions",
            aka "for_each", aka "foreach", aka "matrix", aka "with_items", aka "items", aka "expand";
        /// Runs a program of the node in a sandbox.
        executor exec: ExecFields, aka "command", aka "cmd", aka "run", aka "script", aka "shell", aka "process";
        /// Runs a container of the Docker engine.
        executor docker: DockerFields, aka "container", aka "image", aka "podman";
        /// Copies files between stores and nodes. A copy that was cut off goes on where it stopped.
        executor transfer: TransferFields, aka "copy", aka "cp", aka "sync";
        /// Waits until conditions hold, and takes next to nothing meanwhile: a place such as `az://lake/in/_SUCCESS` that must exist, a
        /// list, or a table with `for` and `timeout`.
        executor wait: WaitShape, aka "sensor", aka "wait_for", aka "until";
        /// Runs a job of another system by requests over HTTP: starts it once, shows how far it is, and cancels it.
        executor remote: RemoteShape, aka "http_job", aka "submit", aka "external";
        /// Pretends to work, on nodes that offer it; for tests.
        executor fake: FakeFields;
        /// What each of it asks for.
        optional resources: ResourceFields = "{}", aka "resource", aka "limits", aka "requests";
        /// Environment variables: text, in which variables are replaced, or numbers as they are written.
        optional env: Env, aka "environment", aka "envs", aka "variables", aka "vars";
        /// How often and when it is tried again; without it there is one attempt.
        optional retry: RetryFields, aka "retries", aka "restart", aka "backofflimit";
        /// How long one attempt may run; without it there is no limit.
        optional timeout: Timeout, aka "timeout_seconds", aka "max_runtime", aka "deadline", aka "time_limit";
        /// How long it has between the request to stop and the kill.
        optional stop_grace: Grace = "10s", aka "grace_period", aka "kill_timeout",
            aka "terminationgraceperiodseconds";
        /// What it reaches. `outbound`: other machines, from a network of its own. `none`: nothing. `host`: all that its
        /// node reaches, where the node's policy allows that. Without it, it is `outbound`; programs of nodes
        /// whose agent is not root use the node's network.
        optional network: NetworkWord, aka "net", aka "network_mode", aka "networking";
        /// What becomes of it while its node has no contact to the servers. `{ stop_after: 10m }`: it is stopped after
        /// this long and started elsewhere when it must be gone. `keep_running`: it goes on, and is started elsewhere only when
        /// its machine is known to be dead. `replace`: it is started elsewhere at once, and both may run at the same
        /// time. Without it, the rule of the cluster holds, which is `{ stop_after: 10m }` at first.
        optional on_disconnect: OnDisconnectShape;
        /// What a node must be or have, by its attributes as `berth node show` lists them: `class == db`,
        /// `kernel.version >= 6.1`, `zone in (a, b)`, `gpu.model` for nodes that have it and `!gpu.model` for others. One
        /// condition, or a list that must hold together.
        optional constraints: OneOrMore<ConstraintText>, aka "constraint", aka "node_selector", aka "nodeselector",
            aka "affinity";
        /// Directories of the tenant that outlive the run, each with the path at which the task sees it:
        /// `data:/var/lib/data`, or `data:/var/lib/data:ro` to read only. The first task that names one makes it on its node,
        /// and later ones go there.
        optional volumes: VolumeList, aka "volume", aka "mounts", aka "volume_mounts", aka "volumemounts";
        /// Files that are in its working directory when it begins, by their paths there. Each is a text, in which variables are
        /// replaced, or comes from elsewhere: `{ url: "https://...", checksum: "sha256:..." }`.
        optional files: FileMap, aka "file", aka "templates", aka "template", aka "artifacts", aka "artifact",
            aka "configs";
        /// `node`: no node runs two tasks of the array at a time.
        optional distinct: DistinctWord, aka "distinct_hosts", aka "anti_affinity";
        /// Divides the running tasks of the array among the values of an attribute of nodes, as far as there is room:
        /// `{ over: rack }`, or `{ over: dc, shares: { dc1: 70, dc2: 30 } }`.
        optional spread: SpreadFields, aka "topologyspreadconstraints";
        /// `true`: all tasks of the array get their nodes at once, or none does. It has at most 1,000 tasks.
        optional gang: Flag, aka "coscheduling", aka "all_at_once";
        /// How long a gang waits for room before it fails; `1h` without it.
        optional gang_timeout: Timeout;
        /// What it may do beyond the usual. Only nodes whose policy allows that take it.
        optional rights: RightsFields = "{}", aka "security", aka "securitycontext", aka "privileges",
            aka "capabilities", aka "privileged", aka "user";
        /// What it reads. These are `inputs` of the job, and only this task waits for those that no job produces.
        optional inputs: OneOrMore<InputShape>, aka "input", aka "reads", aka "inlets";
        /// What it writes. These are `outputs` of the job. A copy needs neither if `from` and `to` have a window.
        optional outputs: OneOrMore<OutputShape>, aka "writes", aka "outlets";
        /// What must be true before it starts, in the form of `wait`. A task of its own waits for it: `NAME-ready`.
        optional preconditions: WaitShape, aka "precondition", aka "pre", aka "requires_files";
        /// What must be true when it has ended, or it counts as failed for all that come after it. A task of its own looks:
        /// `NAME-check`.
        optional postconditions: WaitShape, aka "postcondition", aka "post", aka "ensures";
    }
}

object! {
    /// How the tasks of an array are divided among nodes.
    SpreadFields, "spread" {
        /// An attribute of nodes, as in `constraints`.
        required over: Attribute, aka "attribute", aka "by", aka "topologykey";
        /// A number for each value of the attribute. Nodes with other values come last. Without it, all values have the same
        /// share.
        optional shares: Shares, aka "targets", aka "target", aka "percent", aka "weights";
    }
}

object! {
    /// Stands for the value of a secret of the tenant.
    SecretFields, "secret" {
        /// Its name, such as `db/password`.
        required secret: FreeText, aka "name", aka "key";
    }
}

object! {
    /// What a task asks for: `cpu`, `memory`, and any other resource that nodes offer, in units or
    /// thousandths.
    ResourceFields, "resources", others Amount {
        /// Cores: `"1"`, `1.5`, or thousandths as in `500m`.
        optional cpu: Cpu = "100m", aka "cpus", aka "cores", aka "core", aka "vcpu", aka "vcpus", aka "cpu_limit";
        /// Memory with its unit: `512Mi` or `512M`.
        optional memory: Memory = "256Mi", aka "mem", aka "ram", aka "memory_mb", aka "memory_request";
        /// Memory past which the task is ended; at least `memory`, and without it as much as `memory`.
        optional memory_max: Memory, aka "mem_max", aka "memory_limit", aka "max_memory", aka "mem_limit";
        /// Cores that it cannot exceed, even if others are idle; without it, it can use what nobody else needs.
        optional cpu_max: Cpu, aka "cpu_hard_limit", aka "cpu_quota";
        /// Space on the node's disk past which it is ended, for its working directory and `/tmp`. It is measured every half
        /// minute.
        optional disk_max: Memory, aka "disk", aka "disk_limit", aka "ephemeral_disk", aka "storage";
    }
}

object! {
    /// How often and when a task is tried again.
    RetryFields, "retry" {
        /// Attempts in all, the first one included. Attempts lost with their node do not count.
        required max_attempts: IntIn<1, 1000>, aka "attempts", aka "max_retries", aka "retries", aka "limit",
            aka "max";
        /// How long to wait before trying again.
        optional backoff: BackoffFields = "{}", aka "delay", aka "wait", aka "interval";
        /// Only after these ends is it tried again: exit codes, or `failed` for any exit code or signal, `signal`,
        /// `oom_killed`, `disk_exceeded`, `timed_out`, `start_failed`, `postcondition_failed`. Without it, after all.
        optional on: Causes, aka "if", aka "when", aka "only_on";
        /// After these ends it is not tried again.
        optional not_on: Causes, aka "unless", aka "except", aka "never_on";
    }
}

object! {
    /// How long to wait before trying again.
    BackoffFields, "backoff" {
        /// The wait before the second attempt.
        optional initial: Wait = "10s", aka "start", aka "min", aka "base", aka "delay";
        /// By what the wait grows each time, with up to three decimals.
        optional factor: Factor = "2", aka "multiplier", aka "exponent";
        /// The longest wait.
        optional max: Wait = "5m", aka "limit", aka "cap", aka "maximum";
        /// Each wait is up to this time longer, so that tasks that failed together are not tried again together.
        optional jitter: DurationIn<0, { 7 * DAY }> = "0s", aka "splay", aka "spread", aka "random";
    }
}

object! {
    /// What a node does with a task while it has no contact to the servers.
    StopAfterFields, "on_disconnect" {
        /// It is stopped after this long, at least `5s`, so that the servers may start it elsewhere.
        required stop_after: WithoutContact, aka "after", aka "stop";
    }
}
