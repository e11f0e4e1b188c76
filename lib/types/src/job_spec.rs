//! The spec of a job: what a person asks for, checked and complete, with every default filled in. The `spec`
//! crate reads and writes it as text.

pub mod address;
mod builtin;
mod data;
mod dependency;
mod notify;
mod params;
mod placement;
mod retry;
mod runtime;
mod schedule;
mod security;
pub mod template;
pub mod upload;

use crate::encoding::canonical::canonical;
use crate::job_spec::template::{Template, Variable};
use crate::reason::EndReason;
use crate::resources::NamedResources;
use crate::time::Millis;

pub use builtin::{
    CONDITIONS_MAX, CONNECTIONS, Condition, ConditionKind, OPTIONS_MAX, Remote, STORES, Transfer, Wait,
};
pub use data::{BACK_MAX, Data, EVENTS_PARAM, Events, Input, LISTER_ENDING, Output, Uri};
pub use dependency::{AFTER_MAX, After, Ending, Endings, Join, Trigger, Upon, Verdict};
pub use notify::{CHANNELS_MAX, Notify, Occasion};
pub use params::{PARAM_BYTES_MAX, PARAMS_MAX, Param, ParamKind, Values, mistake};
pub use placement::{
    CONSTRAINT_BYTES_MAX, CONSTRAINTS_MAX, Constraint, GANG_MAX, GANG_TIMEOUT, Placing, SHARES_MAX, Spread,
    Test,
};
pub use retry::{CAUSES_MAX, Cause, Retry};
pub use runtime::{
    Container, FILE_PATH_BYTES_MAX, FILES_MAX, FileContent, Handling, Network, OnDisconnect, PORTS_MAX, Port,
    STOP_AFTER_MIN, TaskFile, VOLUME_PATH_BYTES_MAX, VOLUMES_MAX, VolumeUse,
};
pub use schedule::{
    BUFFERED_MAX, CATCH_UP_LIMIT, CATCH_UP_MAX, CATCH_UP_WINDOW, Calendar, CatchUp, Deadline, Dst, Missed,
    Overlap, Owner, PATTERN_BYTES_MAX, PATTERNS_MAX, Pattern, Schedule, When,
};
pub use security::{CAPABILITIES, Permission, RIGHTS_MAX, Rights};

/// The most tasks in the spec of a job.
pub const TASKS_MAX: usize = 5_000;
/// The most tasks of one array.
pub const COUNT_MAX: u32 = 1_000_000;
/// The longest argument or value of a variable in a spec, in bytes.
pub const TEXT_BYTES_MAX: usize = 64 * 1024;
/// The longest spec as it is encoded for the log, in bytes.
pub const SPEC_BYTES_MAX: usize = 768 * 1024;

/// Whether a run is expected to end by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    /// The tasks end by themselves.
    Job,
    /// The tasks go on until they are stopped.
    Service,
}

canonical!(enum JobKind { 1: Job, 2: Service });

/// A job as its owner wants it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobSpec {
    pub kind: JobKind,
    pub tenant: String,
    /// Unique within the tenant.
    pub name: String,
    /// From 0 to 100. Within a tenant, a higher priority goes first.
    pub priority: u8,
    /// `None` if the job does not start by itself.
    pub schedule: Option<Schedule>,
    /// The tasks. Each one comes after the tasks that it depends on.
    pub tasks: Vec<TaskSpec>,
    /// What a person can say when a run starts.
    pub params: Vec<Param>,
    /// The jobs that this one follows.
    pub after: Option<After>,
    /// A run is ended when it has gone on for this long. `None` for no limit.
    pub timeout: Option<Millis>,
    /// A run is ended if none of its tasks has been given to a node this long after it was made. `None` for no
    /// limit.
    pub queue_timeout: Option<Millis>,
    /// What its runs read and write. `None` if they have no windows.
    pub data: Option<Data>,
    /// What starts it from outside.
    pub events: Option<Events>,
    /// Who is told about the job. `None` leaves it to the tenant. An empty list tells nobody.
    pub notify: Option<Vec<Notify>>,
    /// By when a run should have succeeded. `None` if nobody minds.
    pub deadline: Option<Deadline>,
    /// The name of the folder that came along with the spec.
    pub upload: Option<String>,
}

canonical!(JobSpec {
    1: kind,
    2: tenant,
    3: name,
    4: priority,
    5: schedule,
    6: tasks,
    7: params,
    8: after,
    9: timeout,
    10: queue_timeout,
    30: notify,
    31: deadline,
    40: data,
    41: events,
    60: upload,
});

/// A task of a job. Every run has a step for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskSpec {
    /// Unique within the job.
    pub name: String,
    /// The tasks that must be over first, as positions in [`JobSpec::tasks`]. All of them are before this
    /// task.
    pub after: Vec<u16>,
    /// How these must have ended.
    pub trigger: Trigger,
    pub count: Count,
    pub program: ProgramSpec,
    /// What one task asks for: cpu in thousandths of a core, memory in bytes, other resources in thousandths.
    pub resources: NamedResources,
    /// The bytes of memory above which the kernel ends the task. At least the memory that the task asks for,
    /// which is also the limit if this is `None`.
    pub memory_max: Option<u64>,
    /// Environment variables, in the order of the text.
    pub env: Vec<(String, Template)>,
    pub retry: Retry,
    pub handling: Handling,
    /// What happens while the node has no contact to the servers. `None` means the rule of the cluster.
    pub on_disconnect: Option<OnDisconnect>,
    /// What a node must be or have.
    pub constraints: Vec<Constraint>,
    /// Directories of the tenant that outlive the run.
    pub volumes: Vec<VolumeUse>,
    /// Means nothing for other programs than containers.
    pub container: Container,
    /// Files that are in its working directory when it begins.
    pub files: Vec<TaskFile>,
    /// No node runs two tasks of the array at a time.
    pub one_per_node: bool,
    /// Thousandths of a core that it cannot exceed, even if others are idle. `None` for no such limit.
    pub cpu_max: Option<u64>,
    /// The bytes on the disk of its node above which it is ended. `None` for no limit.
    pub disk_max: Option<u64>,
    pub rights: Rights,
    pub placing: Placing,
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
    12: on_disconnect,
    13: handling,
    14: trigger,
    20: one_per_node,
    21: cpu_max,
    22: disk_max,
    23: rights,
    24: placing,
    60: constraints,
    61: volumes,
    62: container,
    63: files,
});

/// How many tasks a step has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Count {
    /// One task, which is not an array.
    Single,
    /// An array of this many tasks, from 1 to [`COUNT_MAX`].
    Fixed(u32),
    /// One task for each value of an earlier task's output. Without values there are no tasks.
    LengthOf {
        /// The position of the earlier task in [`JobSpec::tasks`]. This task comes after it, directly or
        /// through others.
        task: u16,
        /// The output's key.
        key: String,
    },
    /// One task for each of these values.
    Each(Vec<String>),
}

canonical!(enum Count { 1: Single, 2: Fixed(count), 3: LengthOf { 1: task, 2: key }, 4: Each(values) });

/// What a task runs, before its variables are replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProgramSpec {
    /// A program that the node has.
    Exec { command: Vec<Template>, image: Option<String> },
    /// A container. An empty command means the command of the image.
    Docker { image: Template, command: Vec<Template> },
    /// Simulated work, on nodes that offer it.
    Fake(FakeProgram),
    /// A copy between stores, by the program of the node for that.
    Transfer(Transfer),
    /// Looks whether conditions hold, by the same program.
    Wait(Wait),
    /// A job of another system, which the same program looks after.
    Remote(Remote),
}

canonical!(enum ProgramSpec {
    1: Exec { 1: command, 2: image },
    2: Docker { 1: image, 2: command },
    3: Fake(program),
    4: Transfer(transfer),
    5: Wait(wait),
    6: Remote(remote),
});

/// Simulated work: attempts 1 to `fail_first` exit with 1, later ones with `exit_code`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FakeProgram {
    pub runs_for: Millis,
    pub fail_first: u32,
    pub exit_code: i32,
    /// What the task writes to its output file: lines of `key=value`.
    pub output: String,
}

canonical!(FakeProgram { 1: runs_for, 2: fail_first, 3: exit_code, 4: output });

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExecutorKind {
    /// Runs a process in a control group.
    Exec,
    /// Runs a container of the Docker engine.
    Docker,
    /// Simulates the work.
    Fake,
    /// Copies between stores. On the node it is a process as those of `exec`.
    Transfer,
}

canonical!(enum ExecutorKind { 1: Exec, 2: Docker, 3: Fake, 4: Transfer });

impl JobSpec {
    /// The spec without the names of the tenant and the job. Jobs that differ only in these share it.
    #[must_use]
    pub fn body(&self) -> JobSpec {
        JobSpec { tenant: String::new(), name: String::new(), ..self.clone() }
    }

    /// Returns the task with this name, and its position in [`JobSpec::tasks`].
    pub fn task(&self, name: &str) -> Option<(u16, &TaskSpec)> {
        (0u16..).zip(&self.tasks).find(|(_, task)| task.name == name)
    }
}

impl ProgramSpec {
    /// How often it is tried again if its spec does not say.
    pub fn usual_retry(&self) -> Retry {
        match self {
            ProgramSpec::Transfer(_) => Transfer::usual_retry(),
            ProgramSpec::Wait(_) => Wait::usual_retry(),
            ProgramSpec::Remote(_) => Remote::usual_retry(),
            ProgramSpec::Exec { .. } | ProgramSpec::Docker { .. } | ProgramSpec::Fake(_) => Retry::default(),
        }
    }
}

impl TaskSpec {
    pub fn executor(&self) -> ExecutorKind {
        match &self.program {
            ProgramSpec::Exec { .. } => ExecutorKind::Exec,
            ProgramSpec::Docker { .. } => ExecutorKind::Docker,
            ProgramSpec::Fake(_) => ExecutorKind::Fake,
            ProgramSpec::Transfer(_) | ProgramSpec::Wait(_) | ProgramSpec::Remote(_) => {
                ExecutorKind::Transfer
            }
        }
    }

    /// Returns the templates of the program, of the environment and of the files.
    pub fn templates(&self) -> impl Iterator<Item = &Template> {
        let own: Vec<&Template> = match &self.program {
            ProgramSpec::Exec { command, .. } => command.iter().collect(),
            ProgramSpec::Docker { image, command } => std::iter::once(image).chain(command).collect(),
            ProgramSpec::Fake(_) => Vec::new(),
            ProgramSpec::Transfer(Transfer { from, to, options }) => {
                [from, to].into_iter().chain(options.iter().map(|(_, value)| value)).collect()
            }
            ProgramSpec::Wait(wait) => wait.conditions.iter().map(|condition| &condition.subject).collect(),
            ProgramSpec::Remote(remote) => remote.settings.iter().map(|(_, value)| value).collect(),
        };
        own.into_iter()
            .chain(self.env.iter().map(|(_, value)| value))
            .chain(self.files.iter().map(TaskFile::template))
    }

    /// Whether this end of its only attempt means that the task, and what comes after it, is not needed.
    pub fn is_skipped_by(&self, reason: &EndReason) -> bool {
        matches!(&self.program, ProgramSpec::Wait(wait) if wait.is_skipped_by(reason))
    }

    /// The names of the secrets that the task uses.
    pub fn secrets(&self) -> impl Iterator<Item = String> {
        let named = self.templates().flat_map(Template::variables).filter_map(|variable| match variable {
            Variable::Secret(name) => Some(name.clone()),
            _ => None,
        });
        let connections: Vec<&str> = match &self.program {
            ProgramSpec::Transfer(transfer) => transfer.connections().collect(),
            ProgramSpec::Wait(wait) => wait.connections().collect(),
            ProgramSpec::Exec { .. }
            | ProgramSpec::Docker { .. }
            | ProgramSpec::Fake(_)
            | ProgramSpec::Remote(_) => Vec::new(),
        };
        named.chain(connections.into_iter().map(|name| format!("{CONNECTIONS}{name}")))
    }

    /// Says why secrets cannot be where the task has them. `None` if they can.
    pub fn secret_mistake(&self) -> Option<&'static str> {
        let has_secret = |template: &Template| template.variables().any(|v| matches!(v, Variable::Secret(_)));
        let program = match &self.program {
            ProgramSpec::Exec { command, .. } => command.iter().any(has_secret),
            ProgramSpec::Docker { image, command } => has_secret(image) || command.iter().any(has_secret),
            // Its requests are in files that only its own program reads.
            ProgramSpec::Fake(_) | ProgramSpec::Remote(_) => false,
            ProgramSpec::Transfer(Transfer { from, to, options }) => {
                [from, to].into_iter().chain(options.iter().map(|(_, value)| value)).any(has_secret)
            }
            ProgramSpec::Wait(wait) => wait.conditions.iter().any(|condition| has_secret(&condition.subject)),
        };
        let is_fetched = |file: &TaskFile| matches!(file.content, FileContent::Download { .. });
        if program {
            Some("others on the node can see the command of a task; put the secret into `env` or `files`")
        } else if self.files.iter().any(|file| is_fetched(file) && has_secret(file.template())) {
            Some("an address is written down on the node; put the secret into `env` or the text of a file")
        } else if self.executor() == ExecutorKind::Docker
            && self.env.iter().any(|(_, value)| has_secret(value))
        {
            Some(
                "the container engine writes the variables of a container to the disk; put the secret into `files`",
            )
        } else {
            None
        }
    }

    /// True if the task uses outputs of earlier tasks.
    pub fn uses_outputs(&self) -> bool {
        self.templates().flat_map(Template::variables).any(|v| matches!(v, Variable::Output { .. }))
    }

    /// True if the task uses `${run.dir}`.
    pub fn uses_run_dir(&self) -> bool {
        self.templates().flat_map(Template::variables).any(|v| *v == Variable::RunDir)
    }
}

impl ExecutorKind {
    /// The name of the executor in specs and tables.
    pub fn word(self) -> &'static str {
        match self {
            ExecutorKind::Exec => "exec",
            ExecutorKind::Docker => "docker",
            ExecutorKind::Fake => "fake",
            ExecutorKind::Transfer => "transfer",
        }
    }
}
