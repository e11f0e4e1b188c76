//! The validated job spec, with all defaults applied. The `spec` crate parses and prints its text form.
//!
//! A `JobSpec` says when a job runs, and lists its `TaskSpec`s. The list is flat and in topological order,
//! and tasks refer to each other by position. In a run, each entry becomes a *step*, which is a single task
//! or an array of them. Most tasks run a program on a node. *Control tasks*, such as approvals and delays,
//! are carried out by the servers.
//!
//! Specs are stored in the replicated log. `canonical!` assigns the field numbers with which a type is
//! encoded and hashed.

pub mod address;
mod builtin;
mod control;
mod credentials;
mod data;
mod dependency;
mod flow;
mod group;
pub mod json;
pub mod limits;
mod metadata;
mod notify;
mod option_tree;
mod overlap;
mod params;
mod placement;
mod plain_text;
mod python;
mod references;
mod remote;
mod retry;
pub mod rules;
mod run_services;
mod runtime;
mod schedule;
mod security;
mod service;
mod sql;
pub mod template;
mod tenancy;
pub mod upload;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::job_spec::template::{Template, Variable};
use crate::resources::{CPU, MEMORY, NamedResources};
use crate::time::Millis;
use crate::time::window::Size;

pub use berth_transfer_spec::connection::INHERITED_EXTENSION;
pub use berth_transfer_spec::connection::fields::IN_ENVIRONMENT as CONNECTION_FIELDS;
pub use berth_transfer_spec::tree::Depth as OptionDepth;
pub use builtin::{
    CONDITIONS_MAX, CONNECTION_PREFIX, Condition, ConditionKind, Inspection, OPTIONS_MAX, Transfer, Wait,
};
pub use control::{
    Approval, ApprovalTimeout, AwaitedRun, CALLED_BY_PATH, CONTROL_ARRAY_MAX, ChildJob, Control, Message,
};
pub use data::{
    BACK_MAX, DATA_ITEMS_MAX, Data, EVENTS_PARAM, Events, Input, Output, POLLER_SUFFIXES, Queue, Uri,
};
pub use dependency::{
    AFTER_MAX, JoinPolicy, ResultCounts, StepResult, Trigger, TriggerDecision, UpstreamJobs, UpstreamResult,
};
pub use flow::{AllowFailure, ControlFlow, DateField, Operand, Predicate, TaskField};
pub use group::{
    Boundary, FULL_NAME_MAX, GROUP_DEPTH_MAX, Group, is_full_name, link_groups, local_name, resolve_name,
    scope_of, scopes_of,
};
pub use metadata::{Metadata, ParseSelectorError, Selector};
pub use notify::{CHANNEL_PREFIX, CHANNELS_MAX, NotificationTrigger, Notify, RECIPIENTS_MAX};
pub use option_tree::{OptionTree, OptionValue};
pub use params::{PARAM_BYTES_MAX, PARAMS_MAX, Param, ParamKind, Values, params_error};
pub use placement::{
    CONSTRAINT_BYTES_MAX, CONSTRAINTS_MAX, Constraint, ConstraintOp, GANG_MAX, Permits, PlacementOptions,
    SEMAPHORES_MAX, SHARES_MAX, Spread,
};
pub use plain_text::UnexpandedVariable;
pub use python::{PackageIndex, Python, PythonEntry};
pub use references::{KEPT_OUTPUT_BYTES_MAX, Previous, PreviousValue, References, VARIABLE_BYTES_MAX};
pub use remote::Remote;
pub use retry::{CAUSES_MAX, FailureKind, Retry, delay_bounds};
pub use run_services::{Footprint, RUN_SERVICES_MAX, RunServices, ServiceSet};
pub use runtime::{
    Container, FILE_PATH_BYTES_MAX, FILES_MAX, FileContent, Network, OnDisconnect, PORTS_MAX, Port,
    RuntimeOptions, STOP_AFTER_MIN, StopOptions, StopScope, StopSignal, TaskFile, VOLUME_PATH_BYTES_MAX,
    VOLUMES_MAX, VolumeMount,
};
pub use schedule::{
    CATCH_UP_LIMIT, CATCH_UP_MAX, CATCH_UP_WINDOW, Calendar, CatchUp, Deadline, Dst, MISFIRE_GRACE, Missed,
    Overlap, PATTERN_BYTES_MAX, PATTERNS_MAX, Pattern, Recurrence, RunLimit, Schedule, ScheduleOwner,
};
pub use security::{CAPABILITIES, Permission, SECURITY_ITEMS_MAX, SecurityOptions};
pub use service::{
    Autoscaling, Cron, Health, HealthCheck, Leader, MetricsEndpoint, Protocol, REPLICAS_MAX, Recycle,
    Replicas, Restart, SCALE_WINDOWS_MAX, ScaleTarget, ScaleWindow, ServicePort, ServiceSpec, ServiceTask,
    UpdatePolicy,
};
pub use sql::Sql;
pub use tenancy::{ForEachTenant, Tenancy};

/// The maximum number of tasks in a job spec.
pub const TASKS_MAX: usize = 5_000;
/// How a spec writes [`Count::PerNode`].
pub const PER_NODE: &str = "per_node";
/// The maximum size of a task array.
pub const COUNT_MAX: u32 = 1_000_000;
/// The maximum length of an argument or environment value, in bytes.
pub const TEXT_BYTES_MAX: usize = 64 * 1024;
/// The maximum encoded size of a spec, in bytes.
pub const SPEC_BYTES_MAX: usize = 768 * 1024;
/// The requests of a task that does not set them: CPU in millicores and memory in bytes.
pub const DEFAULT_REQUESTS: [(&str, u64); 2] = [(CPU, 100), (MEMORY, 256 << 20)];
/// The default for [`JobSpec::cleanup_timeout`].
pub const CLEANUP_TIMEOUT: Millis = Millis::from_secs(3_600);

/// Whether a job runs to completion or indefinitely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    /// Tasks run to completion.
    Job,
    /// Tasks run until they are stopped.
    Service,
}

canonical!(enum JobKind { 1: Job, 2: Service });

/// The parts of a spec that decide when the job and its downstream jobs start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobTriggers {
    pub name: String,
    pub schedule: Option<Schedule>,
    pub after: Option<UpstreamJobs>,
    /// See [`JobSpec::is_only_run_on_demand`].
    pub on_demand: bool,
}

impl From<&JobSpec> for JobTriggers {
    fn from(spec: &JobSpec) -> JobTriggers {
        JobTriggers {
            name: spec.name.clone(),
            schedule: spec.schedule.clone(),
            after: spec.after.clone(),
            on_demand: spec.is_only_run_on_demand(),
        }
    }
}

/// The definition of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobSpec {
    /// Set for a `kind: Service`, which has exactly one task, named like the job.
    pub service: Option<Arc<ServiceSpec>>,
    pub tenant: String,
    pub tenancy: Tenancy,
    /// The job's name, unique within the tenant.
    pub name: String,
    pub metadata: Metadata,
    /// The priority, from 0 to 100. Within a tenant, higher priorities are placed first.
    pub priority: u8,
    pub schedule: Option<Schedule>,
    /// The tasks in topological order, sorted by [`TaskRole`].
    pub tasks: Vec<TaskSpec>,
    /// Parameters that can be set when a run starts.
    pub params: Vec<Param>,
    /// Upstream jobs that trigger this one.
    pub after: Option<UpstreamJobs>,
    /// A run waits until the run for the previous logical date has succeeded.
    pub depends_on_past: bool,
    /// The maximum duration of a run.
    pub timeout: Option<Millis>,
    /// The maximum time from the creation of a run until its first task is placed.
    pub queue_timeout: Option<Millis>,
    /// The permits that each run holds from its start until it has finished.
    pub semaphores: Permits,
    /// The maximum time that each step may stay open after its run was cancelled or timed out. `None` means
    /// [`CLEANUP_TIMEOUT`].
    pub cleanup_timeout: Option<Millis>,
    /// Declared inputs and outputs. `None` if the job is not partitioned into time windows.
    pub data: Option<Data>,
    /// External events that trigger the job.
    pub events: Option<Events>,
    /// Notification rules. `None` inherits the tenant's rules, and an empty list disables notifications.
    pub notify: Option<Vec<Notify>>,
    /// The time by which a run should have succeeded.
    pub deadline: Option<Deadline>,
    /// The [name](upload::name) of the directory that was uploaded with the spec.
    pub upload: Option<String>,
    /// The maximum number of runs in progress, whatever started them. `None` means no job-wide limit.
    pub concurrency_limit: Option<u32>,
    /// An unquoted value in a script or a query is text, and not code as at feature level 1. The servers set this when they
    /// accept a spec in which it makes a difference. A spec file has no such field.
    pub values_are_text: bool,
}

canonical!(JobSpec {
    1: tenant,
    2: name,
    3: priority,
    4: schedule,
    5: tasks,
    6: params,
    7: after,
    8: timeout,
    9: queue_timeout,
    10: concurrency_limit,
    11: service,
    12: depends_on_past,
    13: notify,
    14: deadline,
    15: data,
    16: events,
    17: semaphores,
    18: cleanup_timeout,
    19: tenancy,
    20: upload,
    21: metadata,
    22: values_are_text since 2,
});

/// The default limit on a task's processes and threads. A JVM with large thread pools needs thousands.
pub const PROCESSES_DEFAULT: u64 = 4_096;

/// One task of a job, or one [`Boundary`] of a group. Each run instantiates it as a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskSpec {
    /// The task's full name, such as `load` or `etl.load`. Only the two boundaries of a group have the same one.
    pub name: String,
    /// The upstream tasks, as positions in [`JobSpec::tasks`]. They all precede this task.
    pub after: Vec<u16>,
    /// The trigger rule applied to the results of the upstream tasks.
    pub trigger: Trigger,
    pub flow: ControlFlow,
    pub role: TaskRole,
    pub count: Count,
    pub program: ProgramSpec,
    /// The request per task: CPU in millicores, memory in bytes, other resources in thousandths.
    pub resources: NamedResources,
    /// The memory limit in bytes. It is at least the memory request, which is also the default.
    pub memory_max: Option<u64>,
    /// Environment variables in declaration order.
    pub env: Vec<(String, Template)>,
    pub retry: Retry,
    pub runtime: RuntimeOptions,
    /// The behavior while the node is disconnected from the servers. `None` uses the cluster default.
    pub on_disconnect: Option<OnDisconnect>,
    /// Requirements on the node's attributes.
    pub constraints: Vec<Constraint>,
    /// Tenant volumes to mount. They outlive the run.
    pub volumes: Vec<VolumeMount>,
    /// Container options. Ignored unless the task runs a container.
    pub container: Container,
    /// Files to create in the working directory before the task starts.
    pub files: Vec<TaskFile>,
    /// Anti-affinity: at most one task of the array runs on each node at a time.
    pub one_per_node: bool,
    /// The hard CPU limit in millicores, enforced even when the node is idle.
    pub cpu_max: Option<u64>,
    /// The disk limit in bytes, above which the task is killed.
    pub disk_max: Option<u64>,
    /// The maximum number of processes and threads. `None` means [`PROCESSES_DEFAULT`].
    pub processes: Option<u64>,
    pub security: SecurityOptions,
    pub placement: PlacementOptions,
    /// Set if the task runs until it is stopped: as an instance of a `kind: Service`, or as a run-scoped service.
    pub service: Option<Arc<ServiceTask>>,
}

canonical!(TaskSpec {
    1: name,
    2: after,
    3: count,
    4: program,
    5: resources,
    6: memory_max,
    7: env,
    8: retry,
    9: on_disconnect,
    10: runtime,
    11: trigger,
    12: one_per_node,
    13: cpu_max,
    14: disk_max,
    15: security,
    16: placement,
    17: role,
    18: processes,
    19: service,
    20: flow,
    21: constraints,
    22: volumes,
    23: container,
    24: files,
});

/// The list of the spec that a task belongs to. A task never depends on a task with a later role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum TaskRole {
    /// The work of the run.
    #[default]
    Main,
    /// A failure handler. It also runs after the run's timeout.
    OnFailure,
    /// Cleanup. It also runs after the run's timeout and after a cancellation.
    Finally,
}

canonical!(enum TaskRole { 0: Main, 1: OnFailure, 2: Finally });

impl TaskRole {
    pub const ALL: [TaskRole; 3] = [TaskRole::Main, TaskRole::OnFailure, TaskRole::Finally];

    /// Returns the name of the list in a spec.
    pub fn as_str(self) -> &'static str {
        match self {
            TaskRole::Main => "tasks",
            TaskRole::OnFailure => "on_failure",
            TaskRole::Finally => "finally",
        }
    }
}

/// The number of tasks in a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Count {
    /// A single task rather than an array.
    Single,
    /// An array of this many tasks, from 1 to [`COUNT_MAX`].
    Fixed(u32),
    /// One task per value of an upstream task's output, possibly none.
    LengthOf {
        /// The position in [`JobSpec::tasks`] of a direct or transitive upstream task.
        task: u16,
        /// The output's key.
        key: String,
    },
    /// One task for each of these values.
    Each(Vec<String>),
    /// As many tasks as this integer parameter says, or one per item of this list parameter. Possibly none.
    Param(String),
    /// One task on each node that is ready and matches when the step opens.
    PerNode,
}

canonical!(enum Count { 1: Single, 2: Fixed(count), 3: LengthOf { 1: task, 2: key }, 4: Each(values), 5: Param(name), 6: PerNode since 2 });

impl Count {
    /// Returns the size of an array, if the spec determines it.
    pub fn fixed_size(&self) -> Option<u64> {
        match self {
            Count::Fixed(size) => Some(u64::from(*size)),
            Count::Each(values) => Some(values.len() as u64),
            Count::Single | Count::LengthOf { .. } | Count::Param(_) | Count::PerNode => None,
        }
    }
}

/// The workload of a task, before variable substitution.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProgramSpec {
    /// A command that is installed on the node.
    Exec { command: Vec<Template> },
    /// A container. If `command` is empty, the image's default command is used.
    Container { image: Template, command: Vec<Template> },
    /// Simulated work, on nodes that enable it.
    Fake(FakeProgram),
    /// A transfer between stores, run by `berth-transfer`.
    Transfer(Transfer),
    /// Polls external conditions, using `berth-transfer`.
    Wait(Wait),
    /// A remote job, submitted and monitored by `berth-transfer`.
    Remote(Remote),
    /// SQL statements, sent to a database by `berth-transfer`.
    Sql(Sql),
    /// Work that needs no node: an approval, a delay, a child job, a wait for another run, or a group's
    /// boundary.
    Control(Control),
    /// A Python program, run like an `exec` command.
    Python { python: Python, args: Vec<Template> },
}

canonical!(enum ProgramSpec {
    1: Exec { 1: command },
    2: Container { 1: image, 2: command },
    3: Fake(program),
    4: Transfer(transfer),
    5: Wait(wait),
    6: Remote(remote),
    7: Sql(sql),
    8: Control(control),
    9: Python { 1: python, 2: args },
});

/// Simulated work: attempts 1 to `fail_first` exit with 1, later ones with `exit_code`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FakeProgram {
    pub runs_for: Millis,
    pub fail_first: u32,
    pub exit_code: i32,
    /// The contents of the task's output file, as `key=value` lines.
    pub output: String,
}

canonical!(FakeProgram { 1: runs_for, 2: fail_first, 3: exit_code, 4: output });

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExecutorKind {
    /// Runs a process in a cgroup.
    Exec,
    /// Runs a container.
    Container,
    /// Simulates the work.
    Fake,
    /// Transfers data between stores. On the node it runs like an `exec` process.
    Transfer,
}

canonical!(enum ExecutorKind { 1: Exec, 2: Container, 3: Fake, 4: Transfer });

impl TaskSpec {
    /// Returns the bytes of memory that the kernel lets the task use beyond its request.
    pub fn memory_burst(&self) -> u64 {
        let request = self.resources.get(MEMORY).copied().unwrap_or(0);
        self.memory_max.map_or(0, |max| max.saturating_sub(request))
    }
}

impl JobSpec {
    /// Returns the spec without its tenant and job names, so that otherwise identical jobs can share it. It keeps the
    /// tenant if a task needs a permission, because the nodes that can run it then depend on the tenant.
    #[must_use]
    pub fn body(&self) -> JobSpec {
        let needs_grant = self.tasks.iter().any(|task| !task.permissions().is_empty());
        let tenant = if needs_grant { self.tenant.clone() } else { String::new() };
        JobSpec { tenant, name: String::new(), ..self.clone() }
    }

    /// Returns the name of the business calendar that the schedule uses. A template uses none, but its instances do.
    pub fn calendar(&self) -> Option<&str> {
        if self.is_template() {
            return None;
        }
        self.schedule.as_ref()?.when.calendar()
    }

    /// Returns this version of a job with the semaphores of `latest`, or `None` if it already has them.
    pub fn with_semaphores_of(&self, latest: &JobSpec) -> Option<JobSpec> {
        let has_semaphores = self.all_semaphores().chain(latest.all_semaphores()).next().is_some();
        if !has_semaphores {
            return None;
        }

        let by_name =
            BTreeMap::from_iter(latest.tasks.iter().map(|task| (&task.name, &task.placement.semaphores)));
        let differs = |task: &TaskSpec| {
            by_name.get(&task.name).is_some_and(|permits| **permits != task.placement.semaphores)
        };
        if self.semaphores == latest.semaphores && !self.tasks.iter().any(differs) {
            return None;
        }

        let mut spec = JobSpec { semaphores: latest.semaphores.clone(), ..self.clone() };
        for task in &mut spec.tasks {
            // Tasks are matched by name, and a task may have changed its kind between the versions. A control
            // task cannot hold permits, so it takes none over.
            if task.control().is_none()
                && let Some(permits) = by_name.get(&task.name)
            {
                task.placement.semaphores.clone_from(permits);
            }

            // Drop the semaphores that the job now acquires as a whole. The task could otherwise wait forever
            // for a permit that its own run holds.
            task.placement.semaphores.retain(|name, _| !latest.semaphores.contains_key(name));
        }
        (spec != *self).then_some(spec)
    }

    /// Returns the semaphore names and permits of the job and of each of its tasks.
    pub fn all_semaphores(&self) -> impl Iterator<Item = (&String, &u32)> {
        self.semaphores.iter().chain(self.tasks.iter().flat_map(|task| &task.placement.semaphores))
    }

    /// Returns true if each run writes a time window of its own, and not a whole table or no declared data.
    pub fn has_windows(&self) -> bool {
        self.data.as_ref().is_some_and(|data| data.size != Size::Whole)
    }

    /// Returns true if a `python` task refers to files next to the spec.
    pub fn needs_upload(&self) -> bool {
        self.tasks.iter().filter_map(TaskSpec::python).any(Python::needs_upload)
    }

    /// Returns the task with this full name, and its position in [`JobSpec::tasks`]. For a group, that is its exit.
    pub fn task(&self, name: &str) -> Option<(u16, &TaskSpec)> {
        (0u16..).zip(&self.tasks).find(|(_, task)| task.name == name && !task.is_entry())
    }
}

impl ProgramSpec {
    /// Returns the retry policy used when the spec sets none.
    pub fn default_retry(&self) -> Retry {
        match self {
            ProgramSpec::Transfer(_) => Transfer::default_retry(),
            ProgramSpec::Wait(_) => Wait::default_retry(),
            ProgramSpec::Remote(_) => Remote::default_retry(),
            ProgramSpec::Sql(sql) => sql.default_retry(),
            ProgramSpec::Exec { .. }
            | ProgramSpec::Container { .. }
            | ProgramSpec::Fake(_)
            | ProgramSpec::Python { .. }
            | ProgramSpec::Control(_) => Retry::default(),
        }
    }
}

impl TaskSpec {
    /// Returns the task's workload if it is a control task.
    pub fn control(&self) -> Option<&Control> {
        if let ProgramSpec::Control(control) = &self.program { Some(control) } else { None }
    }

    /// Returns the task's workload if it is a Python program.
    pub fn python(&self) -> Option<&Python> {
        if let ProgramSpec::Python { python, .. } = &self.program { Some(python) } else { None }
    }

    /// Returns the task's workload if it is an approval.
    pub fn approval(&self) -> Option<&Approval> {
        if let Some(Control::Approval(approval)) = self.control() { Some(approval) } else { None }
    }

    /// Returns the task's duration if it is a delay.
    pub fn delay(&self) -> Option<Millis> {
        if let Some(Control::Delay(delay)) = self.control() { Some(*delay) } else { None }
    }

    /// Returns how many of the array's tasks may run at once.
    pub fn max_parallel(&self) -> Option<u32> {
        self.placement.max_parallel.or_else(|| self.message().map(|_| Message::PARALLEL_DEFAULT))
    }

    /// Returns the task's workload if it sends a message.
    pub fn message(&self) -> Option<&Message> {
        if let Some(Control::Message(message)) = self.control() { Some(message) } else { None }
    }

    /// Returns the task's workload if it runs another job.
    pub fn child_job(&self) -> Option<&ChildJob> {
        if let Some(Control::Job(job)) = self.control() { Some(job) } else { None }
    }

    /// Returns the executor that runs the task on a node, or `None` for a control task.
    pub fn executor(&self) -> Option<ExecutorKind> {
        Some(match &self.program {
            ProgramSpec::Control(_) => return None,
            ProgramSpec::Exec { .. } | ProgramSpec::Python { .. } => ExecutorKind::Exec,
            ProgramSpec::Container { .. } => ExecutorKind::Container,
            ProgramSpec::Fake(_) => ExecutorKind::Fake,
            ProgramSpec::Transfer(_)
            | ProgramSpec::Wait(_)
            | ProgramSpec::Remote(_)
            | ProgramSpec::Sql(_) => ExecutorKind::Transfer,
        })
    }

    /// Returns the templates in the program, the environment and the files.
    pub fn templates(&self) -> impl Iterator<Item = &Template> {
        let in_program: Vec<&Template> = match &self.program {
            ProgramSpec::Exec { command } => command.iter().collect(),
            ProgramSpec::Python { args, .. } => args.iter().collect(),
            ProgramSpec::Container { image, command } => std::iter::once(image).chain(command).collect(),
            ProgramSpec::Fake(_) => Vec::new(),
            ProgramSpec::Transfer(transfer) => transfer.templates().collect(),
            ProgramSpec::Wait(wait) => wait.conditions.iter().map(|condition| &condition.subject).collect(),
            ProgramSpec::Remote(remote) => remote.settings.texts().collect(),
            ProgramSpec::Sql(sql) => sql.statements.iter().collect(),
            ProgramSpec::Control(control) => control.templates(),
        };

        in_program
            .into_iter()
            .chain(self.env.iter().map(|(_, value)| value))
            .chain(self.files.iter().map(TaskFile::template))
    }

    /// Returns the connections that Berth's own program opens for the task.
    pub fn own_connections(&self) -> Vec<&str> {
        match &self.program {
            ProgramSpec::Transfer(transfer) => transfer.connections().collect(),
            ProgramSpec::Wait(wait) => wait.connections().collect(),
            ProgramSpec::Sql(sql) => vec![&sql.connection],
            ProgramSpec::Exec { .. }
            | ProgramSpec::Container { .. }
            | ProgramSpec::Fake(_)
            | ProgramSpec::Control(_)
            | ProgramSpec::Python { .. }
            | ProgramSpec::Remote(_) => Vec::new(),
        }
    }

    /// Returns what keeps the task from using an ancestor's connection, because it would let the task's author read it.
    pub fn shared_connection_error(&self, name: &str) -> Option<&'static str> {
        let stored = format!("{CONNECTION_PREFIX}{name}");
        let mut variables = self.templates().flat_map(Template::variables);
        let is_read = variables.any(|variable| variable.stored_secret().as_ref() == Some(&stored));
        let runs_commands = match &self.program {
            ProgramSpec::Transfer(transfer) => transfer.commands().next().is_some(),
            ProgramSpec::Wait(wait) => wait.conditions.iter().any(|it| it.kind == ConditionKind::Command),
            _ => false,
        };
        let uses = self.secrets().filter(|secret| *secret == stored).count();

        if is_read || uses > 1 || !self.own_connections().contains(&name) {
            Some("it works only in `transfer`, `sql` and `wait`, and its fields cannot be read")
        } else if runs_commands {
            Some("the task must not run a command; run it in a task of its own")
        } else if !self.files.is_empty() || !self.volumes.is_empty() || !self.security.is_default() {
            // A volume could be mounted over the program's libraries or its trusted certificates.
            Some("the task must not have `files`, `volumes` or `security`; pass data on in `${run.dir}`")
        } else {
            None
        }
    }

    /// Returns the names of the secrets that the task uses.
    pub fn secrets(&self) -> impl Iterator<Item = String> {
        let named = self.templates().flat_map(Template::variables).filter_map(Variable::stored_secret);
        let keys: Vec<String> = match &self.program {
            ProgramSpec::Transfer(transfer) => transfer.keys().map(|(_, secret)| secret).collect(),
            _ => Vec::new(),
        };

        let connections = self.own_connections().into_iter().map(|name| format!("{CONNECTION_PREFIX}{name}"));
        let index_secret = self.python().and_then(Python::index_secret).cloned();
        named.chain(connections).chain(keys).chain(index_secret).chain(self.container.pull_secret.clone())
    }

    /// Returns an error message if the task uses a secret where it could leak.
    pub fn secret_error(&self) -> Option<&'static str> {
        let has_secret = Template::has_secret;
        let is_in_program = match &self.program {
            ProgramSpec::Exec { command } => command.iter().any(has_secret),
            ProgramSpec::Python { args, .. } => args.iter().any(has_secret),
            ProgramSpec::Container { image, command } => has_secret(image) || command.iter().any(has_secret),
            // Secrets are safe in the requests of a remote job, because those are stored in files that only
            // `berth-transfer` reads.
            ProgramSpec::Fake(_) | ProgramSpec::Remote(_) => false,
            ProgramSpec::Transfer(transfer) => self.has_secret_outside_urls(transfer.templates()),
            ProgramSpec::Wait(wait) => {
                self.has_secret_outside_urls(wait.conditions.iter().map(|condition| &condition.subject))
            }
            ProgramSpec::Sql(sql) => sql.statements.iter().any(has_secret),
            ProgramSpec::Control(control) => control.templates().into_iter().any(has_secret),
        };

        let is_fetched = |file: &TaskFile| matches!(file.content, FileContent::Download { .. });
        let is_secret_location = |source: &Template| {
            source.has_secret() && !source.is_http_url() && !Transfer::is_command(&source.to_string())
        };
        if is_in_program && self.sources().into_iter().any(is_secret_location) {
            Some(
                "a location can have a secret only if it starts with `https://` or `http://`, \
                 as in `https://USER:${secrets.NAME}@HOST/PATH` or `https://HOST/PATH?${secrets.NAME}`; for a value \
                 that is no secret, use `${vars.NAME}`",
            )
        } else if is_in_program {
            Some(
                "a task's command line is visible to other processes on the node; put the secret in \
                 `env` or `files`, or use `${vars.NAME}` for a value that is no secret",
            )
        } else if self.files.iter().any(|file| is_fetched(file) && has_secret(file.template())) {
            Some("download URLs are stored on the node; put the secret in `env` or in the text of a file")
        } else {
            None
        }
    }

    /// Returns whether more of the program's `templates` have a secret than the HTTP URLs that it reads.
    fn has_secret_outside_urls<'a>(&self, templates: impl Iterator<Item = &'a Template>) -> bool {
        let urls = self.sources().into_iter().filter(|source| source.url_secrets().next().is_some());
        templates.filter(|template| template.has_secret()).count() > urls.count()
    }

    /// Returns whether the task uses outputs of upstream tasks.
    pub fn uses_outputs(&self) -> bool {
        self.templates().flat_map(Template::variables).any(|v| matches!(v, Variable::Output { .. }))
    }

    /// Returns whether the task uses `${run.dir}`.
    pub fn uses_run_dir(&self) -> bool {
        self.templates().flat_map(Template::variables).any(|v| *v == Variable::RunDir)
    }
}

impl ExecutorKind {
    /// Returns the name used in specs and CLI output.
    pub fn as_str(self) -> &'static str {
        match self {
            ExecutorKind::Exec => "exec",
            ExecutorKind::Container => "container",
            ExecutorKind::Fake => "fake",
            ExecutorKind::Transfer => "transfer",
        }
    }
}
