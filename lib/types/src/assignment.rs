//! Assignments: the leader's instruction to an agent to start or stop one attempt.
//!
//! An assignment contains the fully rendered program, its environment and its limits. `berth-state` derives it from the
//! state when it is sent; it is not stored in the state.

use crate::encoding::canonical::canonical;
use crate::id::AttemptHandle;
use crate::job_spec::{Container, ExecutorKind, Handling, Rights};
use crate::model::{RunOrigin, Writes};
use crate::reason::EndReason;
use crate::time::Millis;

pub use crate::model::Labels;

/// Stands before and after the name of a secret in an order. No other text of a program can have it.
pub const SECRET_MARK: char = '\0';
/// Where a copy finds what it is to do, in its working directory.
pub const TRANSFER_DIR: &str = ".transfer";

/// What a node is told to do for one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    pub attempt: AttemptHandle,
    /// Names the attempt for people, and is a valid file name: `<run>.<task>.<index>.<attempt>`.
    pub name: String,
    pub intent: Intent,
}

/// What a node should do with an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Intent {
    /// Run it.
    Start(Box<Launch>),
    /// Stop it for this reason, or never start it. `grace` is the time between the request to stop and the
    /// kill.
    Stop { grace: Millis, reason: EndReason },
}

/// Everything that a node needs to run an attempt, with every variable replaced. It travels unchanged from
/// here to the executors, so a new field reaches them without other changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Launch {
    pub program: Program,
    /// The standard variables, and then the variables of the spec in their order.
    pub env: Vec<(String, String)>,
    pub limits: Limits,
    /// The run's directory on the node, if the attempt uses it.
    pub run_dir: Option<String>,
    /// True if the attempt needs what earlier tasks have left in `run_dir`. It does not start if the directory
    /// is gone.
    pub needs_run_dir: bool,
    pub handling: Handling,
    /// How long the attempt goes on without contact to the servers; `None` for no limit.
    pub leash: Option<Millis>,
    pub labels: Labels,
    /// The number of the run's user, and of its group. Agents that are not root cannot use it.
    pub user: Option<u32>,
    /// The number of the tenant's user. On the disk, what tasks write to directories of the node belongs to it.
    pub tenant_user: Option<u32>,
    pub volumes: Vec<Volume>,
    /// How a container differs from its image.
    pub container: Container,
    /// The name of the folder that came along with the spec.
    pub upload: Option<String>,
    /// Files that are in its working directory when it begins.
    pub files: Vec<LaunchFile>,
    pub rights: Rights,
    /// What it asks for beside cpu and memory, in thousandths.
    pub resources: Vec<(String, u64)>,
    pub origin: Option<RunOrigin>,
}

impl Launch {
    /// Where the attempt can leave files.
    pub fn writes(&self) -> Writes {
        Writes {
            volume: self.volumes.iter().any(|volume| !volume.read_only),
            run_dir: self.run_dir.is_some(),
        }
    }

    /// How long the attempt has to stop when its leash is over. What goes on elsewhere must not tidy up: its job of another system,
    /// for example, goes on as well.
    pub fn grace_of_leash(&self) -> Millis {
        match self.program {
            Program::Transfer => Millis(0),
            Program::Exec { .. } | Program::Docker { .. } | Program::Fake { .. } => self.handling.stop_grace,
        }
    }
}

canonical!(Launch {
    1: program,
    2: env,
    3: limits,
    4: run_dir,
    5: handling,
    6: leash,
    7: labels,
    8: needs_run_dir,
    9: user,
    10: volumes,
    11: container,
    12: upload,
    13: files,
    14: rights,
    15: resources,
    16: tenant_user,
    17: origin,
});

/// A file that is there when the attempt begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchFile {
    /// From the working directory on.
    pub path: String,
    pub executable: bool,
    pub source: FileSource,
}

canonical!(LaunchFile { 1: path, 2: executable, 3: source });

/// Where a file comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileSource {
    Text(String),
    /// The node fetches it. `sha256` has hexadecimal digits, and with `unpack` it is an archive of a directory.
    Download {
        url: String,
        sha256: String,
        unpack: bool,
    },
}

canonical!(enum FileSource { 1: Text(text), 2: Download { 1: url, 2: sha256, 3: unpack } });

/// A directory of the node that outlives the attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// The name of the directory among those of the node's volumes.
    pub dir: String,
    /// Where the task sees it.
    pub path: String,
    pub read_only: bool,
}

canonical!(Volume { 1: dir, 2: path, 3: read_only });

/// What an attempt runs, with every variable replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Program {
    /// A program that the node has, on the machine or in one of its images.
    Exec { command: Vec<String>, image: Option<String> },
    /// A container. An empty command means the command of the image.
    Docker { image: String, command: Vec<String> },
    /// Simulated work.
    Fake { runs_for: Millis, exit_code: i32, output: String },
    /// A copy between stores. What to copy is in files below [`TRANSFER_DIR`].
    Transfer,
}

canonical!(enum Program {
    1: Exec { 1: command, 2: image },
    2: Docker { 1: image, 2: command },
    3: Fake { 1: runs_for, 2: exit_code, 3: output },
    4: Transfer,
});

/// The limits that the kernel enforces for an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Thousandths of a core; `None` if the task asks for no cpu.
    pub cpu_milli: Option<u64>,
    /// The bytes of memory above which the kernel ends the attempt; `None` if the task asks for no memory.
    pub memory_max: Option<u64>,
    /// The most processes and threads.
    pub pids: u64,
    /// Thousandths of a core that it cannot exceed; `None` for no such limit.
    pub cpu_max: Option<u64>,
    /// The bytes on the disk above which it is ended; `None` for no limit.
    pub disk_max: Option<u64>,
}

canonical!(Limits { 1: cpu_milli, 2: memory_max, 3: pids, 4: cpu_max, 5: disk_max });

impl Program {
    /// The executor that runs it on the node.
    pub fn kind(&self) -> ExecutorKind {
        match self {
            Program::Exec { .. } | Program::Transfer => ExecutorKind::Exec,
            Program::Docker { .. } => ExecutorKind::Docker,
            Program::Fake { .. } => ExecutorKind::Fake,
        }
    }
}

/// A setting of `berth-transfer` in a line of its own.
pub fn line(name: &str, value: &str) -> String {
    format!("{name} {}\n", value.replace('\\', "\\\\").replace('\n', "\\n"))
}
