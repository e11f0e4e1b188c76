//! Waits for conditions outside of the cluster: a file that is there, a service that answers.

use super::transfer::{Transfer, connection_of};
use super::{Cause, Container, Count, Handling, Placing, ProgramSpec, Retry, Rights, TaskSpec, Trigger};
use crate::encoding::canonical::canonical;
use crate::job_spec::template::{Piece, Template};
use crate::name::Named;
use crate::reason::EndReason;
use crate::resources::{CPU, MEMORY, NamedResources};
use crate::time::Millis;

/// The most conditions of one task.
pub const CONDITIONS_MAX: usize = 64;

/// What a task waits for. It ends with success when all conditions hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wait {
    pub conditions: Vec<Condition>,
    /// The time between two looks.
    pub every: Millis,
    /// How long it waits, counted from its first attempt; `None` for no limit.
    pub timeout: Option<Millis>,
    /// After the timeout it counts as a success, so that what comes next runs anyway.
    pub runs_anyway: bool,
    /// After the timeout it counts as skipped, and so does what comes next.
    pub skips: bool,
}

canonical!(Wait { 1: conditions, 2: every, 3: timeout, 4: runs_anyway, 5: skips });

/// The exit code of a look that has waited long enough.
const TIMED_OUT: i32 = 80;

/// A condition that a node can look at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    pub kind: ConditionKind,
    /// A place, an address of the web, or `HOST:PORT`.
    pub subject: Template,
    /// What must hold of it beside that, by name.
    pub settings: Vec<(String, String)>,
}

canonical!(Condition { 1: kind, 2: subject, 3: settings });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConditionKind {
    /// A file is there, or a folder with a file in it.
    Exists,
    /// There is no such file.
    Absent,
    /// An address of the web answers.
    Http,
    /// A port accepts connections.
    Tcp,
    /// A command of a shell ends with success.
    Command,
    /// The store of a connection lets us in.
    Connection,
    /// A folder has files that a job has not had. Only [`super::JobSpec::lister`] waits for this.
    New,
}

canonical!(enum ConditionKind { 1: Exists, 2: Absent, 3: Http, 4: Tcp, 5: Command, 6: Connection, 7: New });

impl ConditionKind {
    /// Those that people can write.
    pub const ALL: [ConditionKind; 6] = [
        ConditionKind::Exists,
        ConditionKind::Absent,
        ConditionKind::Http,
        ConditionKind::Tcp,
        ConditionKind::Command,
        ConditionKind::Connection,
    ];

    /// The word in specs.
    pub fn word(self) -> &'static str {
        match self {
            ConditionKind::Exists => "exists",
            ConditionKind::Absent => "absent",
            ConditionKind::Http => "http",
            ConditionKind::Tcp => "tcp",
            ConditionKind::Command => "command",
            ConditionKind::Connection => "connection",
            ConditionKind::New => "new",
        }
    }

    /// Says what is wrong with a subject. `None` if it can be used.
    pub fn mistake(self, subject: &Template) -> Option<String> {
        let text = subject.to_string();
        match self {
            ConditionKind::Exists | ConditionKind::Absent | ConditionKind::New => {
                Transfer::place_mistake(subject)
            }
            ConditionKind::Http => (!text.starts_with("http://") && !text.starts_with("https://"))
                .then(|| "is no address of the web: write https://...".to_owned()),
            ConditionKind::Tcp => (!text.contains(':')).then(|| "has no port: write HOST:PORT".to_owned()),
            ConditionKind::Command => text.trim().is_empty().then(|| "is no command".to_owned()),
            ConditionKind::Connection => {
                let why = "is no name of a connection, which `berth connection list` shows";
                (!Named::Ours.fits(&text)).then(|| why.to_owned())
            }
        }
    }
}

impl Condition {
    /// The connection that it needs.
    fn connection(&self) -> Option<&str> {
        match self.kind {
            ConditionKind::Exists | ConditionKind::Absent | ConditionKind::New => {
                connection_of(&self.subject)
            }
            ConditionKind::Connection => self.subject.pieces().first().and_then(Piece::text),
            ConditionKind::Http | ConditionKind::Tcp | ConditionKind::Command => None,
        }
    }
}

impl Wait {
    /// Waits without a limit, with the usual time between two looks.
    pub fn until(conditions: Vec<Condition>) -> Wait {
        Wait { conditions, every: Millis::from_secs(30), timeout: None, runs_anyway: false, skips: false }
    }

    /// What a task needs that only looks now and then: thousandths of a core, and bytes.
    pub fn usual_resources() -> NamedResources {
        [(CPU.to_owned(), 10), (MEMORY.to_owned(), 64 << 20)].into()
    }

    /// The names of the connections that it uses.
    pub fn connections(&self) -> impl Iterator<Item = &str> {
        let mut names: Vec<&str> = self.conditions.iter().filter_map(Condition::connection).collect();
        names.sort_unstable();
        names.dedup();
        names.into_iter()
    }

    /// Whether this end of a look says that what comes next is not needed.
    pub fn is_skipped_by(&self, reason: &EndReason) -> bool {
        self.skips && *reason == EndReason::FailedExit(TIMED_OUT)
    }

    /// A look lasts a few minutes and is then begun again, until the timeout. What no other look can change ends it: see
    /// `executors/transfer/src/fault.rs`.
    pub fn usual_retry() -> Retry {
        Retry {
            max_attempts: u32::MAX,
            initial: Millis::from_secs(1),
            factor_milli: 1000,
            max: Millis::from_secs(1),
            not_on: [64, 77, TIMED_OUT].map(Cause::Exit).into(),
            ..Retry::default()
        }
    }
}

impl TaskSpec {
    /// A task that waits on behalf of another one, with what that sees and reaches.
    pub fn waiting_for(other: &TaskSpec, name: String, wait: Wait) -> TaskSpec {
        TaskSpec {
            name,
            after: Vec::new(),
            trigger: Trigger::default(),
            count: Count::Single,
            program: ProgramSpec::Wait(wait),
            resources: Wait::usual_resources(),
            memory_max: None,
            env: Vec::new(),
            retry: Wait::usual_retry(),
            handling: Handling { timeout: None, ..other.handling },
            on_disconnect: None,
            constraints: other.constraints.clone(),
            volumes: other.volumes.clone(),
            container: Container::default(),
            files: Vec::new(),
            one_per_node: false,
            placing: Placing::default(),
            cpu_max: None,
            disk_max: None,
            rights: Rights::default(),
        }
    }
}
