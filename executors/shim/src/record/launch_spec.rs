//! `order.rec`: the launch spec, which describes the task that a shim runs.

use std::path::{Path, PathBuf};

use berth_types::name::RESERVED_ENV_PREFIX;
use nix::sys::signal::Signal;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{ContainerSpec, Record, SandboxSpec, SecretDir};
use crate::cgroup::CgroupSet;
use crate::layout::{DEFAULT_PATH, PROJECT_IN_SANDBOX, SANDBOX_DIR, WORK_DIR};
use crate::process::Process;

/// Log rotation settings for each output stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSizes {
    /// Maximum size of a segment file.
    #[serde(rename = "segment_bytes")]
    pub segment_bytes: u64,
    /// Number of segments kept, at least two: the first and the newest ones.
    #[serde(rename = "segments")]
    pub segments: u64,
}

impl Default for LogSizes {
    fn default() -> Self {
        LogSizes { segment_bytes: 10 << 20, segments: 5 }
    }
}

/// How a task is asked to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopSpec {
    #[serde(rename = "signal", serialize_with = "serialize_signal", deserialize_with = "deserialize_signal")]
    pub signal: Signal,
    /// If true, only the main process receives the signal. Otherwise, all of the task's processes do.
    #[serde(rename = "main_only")]
    pub main_only: bool,
    /// The grace period if the host shuts down while no agent runs. Every other stop brings its own.
    #[serde(rename = "grace_ms")]
    pub grace_ms: u64,
}

impl Default for StopSpec {
    fn default() -> Self {
        StopSpec { signal: Signal::SIGTERM, main_only: false, grace_ms: 0 }
    }
}

/// Everything that a shim needs to run one attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchSpec {
    /// The numeric value of the attempt's handle.
    #[serde(rename = "attempt")]
    pub attempt: u64,
    /// The attempt's display name.
    #[serde(rename = "name")]
    pub name: String,
    /// The host's boot ID at the time the spec was written.
    #[serde(rename = "boot_id")]
    pub boot_id: String,
    /// Program and arguments; never empty.
    #[serde(rename = "command", deserialize_with = "deserialize_command")]
    pub command: Vec<String>,
    /// The task's environment, except for the variables that contain secrets.
    #[serde(rename = "environment")]
    pub environment: Vec<(String, String)>,
    /// The variables that contain secrets. The shim adds them to `environment` in memory only.
    #[serde(rename = "secret_environment")]
    pub secret_environment: Vec<(String, Vec<Part>)>,
    /// The node's proxies and CAs, for the task's downloads. The task itself does not get these variables.
    #[serde(rename = "node_variables", default, skip_serializing_if = "Vec::is_empty")]
    pub node_variables: Vec<(String, String)>,
    /// The run's directory; `None` if the task does not use it. The shim creates it if necessary, so that a
    /// hung mount blocks only this task.
    #[serde(rename = "run_dir")]
    pub run_dir: Option<PathBuf>,
    /// If true, the task fails to start unless the run's directory already exists.
    #[serde(rename = "needs_run_dir")]
    pub needs_run_dir: bool,
    /// If true, the task gets PID and mount namespaces.
    #[serde(rename = "namespaces")]
    pub namespaces: bool,
    /// The sandbox to run the task in, which requires `namespaces`. If `None`, the task has the same view of
    /// the host as the agent.
    #[serde(rename = "sandbox")]
    pub sandbox: Option<SandboxSpec>,
    /// Files to place in the working directory before the task starts.
    #[serde(rename = "files")]
    pub files: Vec<FileSpec>,
    /// The uploaded project to copy into the working directory. See [`crate::project`].
    #[serde(rename = "project")]
    pub project: Option<PathBuf>,
    /// The Python environment that the task runs in.
    #[serde(rename = "venv")]
    pub venv: Option<BuildSpec>,
    /// The arguments with which the task's program imports modules and then forks tasks, if it is a Python interpreter.
    #[serde(rename = "preloader")]
    pub preloader: Option<Vec<String>>,
    /// The name of the task's slot, which is that of the slot's first attempt.
    #[serde(rename = "slot")]
    pub slot: String,
    /// If false, the task gets a new sandbox, and ends its slot.
    #[serde(rename = "may_reuse_slot")]
    pub may_reuse_slot: bool,
    /// A message for the start of the task's log.
    #[serde(rename = "warning")]
    pub warning: Option<String>,
    /// The task's cgroups, already created and configured. May be empty.
    #[serde(rename = "cgroups")]
    pub cgroups: CgroupSet,
    /// The CPU time that earlier tasks have used in these cgroups.
    #[serde(rename = "earlier_cpu_us")]
    pub earlier_cpu_us: u64,
    /// The cgroups that the shim moves itself into, so that its resource usage is not charged to the agent.
    #[serde(rename = "shim_cgroups")]
    pub shim_cgroups: Vec<PathBuf>,
    /// If set, the task is stopped when this process exits.
    #[serde(rename = "stop_with")]
    pub stop_with: Option<Process>,
    #[serde(rename = "stop")]
    pub stop: StopSpec,
    /// How long the task may run without contact with the servers; `None` for no limit.
    #[serde(rename = "disconnect_timeout")]
    pub disconnect_timeout: Option<DisconnectSpec>,
    /// Soft `RLIMIT_NOFILE`; `None` inherits the agent's limit.
    #[serde(rename = "open_files")]
    pub open_files: Option<u64>,
    /// The directory that holds the values of the secrets that the spec references.
    #[serde(rename = "secrets")]
    pub secrets: Option<SecretDir>,
    /// True if the program is Berth's own. Its outputs are checked for secrets only by the servers, which reject a
    /// queue's messages one by one.
    #[serde(rename = "is_built_in")]
    pub is_built_in: bool,
    #[serde(rename = "log")]
    pub log: LogSizes,
}

/// A cached Python environment, and how to build it if it is missing. See [`crate::venv`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildSpec {
    /// The directory of the cache entry.
    #[serde(rename = "entry")]
    pub entry: PathBuf,
    /// The builder's program and arguments; never empty.
    #[serde(rename = "command", deserialize_with = "deserialize_command")]
    pub command: Vec<String>,
    /// The builder's environment variables.
    #[serde(rename = "variables")]
    pub variables: Vec<(String, Vec<Part>)>,
    /// Host paths that the builder sees in addition to the task's.
    #[serde(rename = "read_only_paths")]
    pub read_only_paths: Vec<PathBuf>,
}

/// A file to place in the task's working directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSpec {
    /// The file's path, relative to the working directory.
    #[serde(rename = "path")]
    pub path: String,
    #[serde(rename = "executable")]
    pub executable: bool,
    #[serde(rename = "source")]
    pub source: FileSource,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileSource {
    #[serde(rename = "Text")]
    Text(String),
    #[serde(rename = "SecretText")]
    SecretText(Vec<Part>),
    #[serde(rename = "Download")]
    Download {
        #[serde(rename = "url")]
        url: String,
        #[serde(rename = "sha256")]
        sha256: String,
        #[serde(rename = "unpack")]
        unpack: bool,
    },
    /// A file or directory that the agent has put in [`crate::INPUTS_DIR`].
    #[serde(rename = "Staged")]
    Staged,
    /// Like `Staged`, for an archive that is extracted into a directory at the file's path.
    #[serde(rename = "StagedArchive")]
    StagedArchive,
}

/// A part of a string that contains secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    #[serde(rename = "Text")]
    Text(String),
    /// The value of the secret with this name.
    #[serde(rename = "Secret")]
    Secret(String),
}

impl FileSpec {
    pub fn is_download(&self) -> bool {
        matches!(self.source, FileSource::Download { .. })
    }

    /// Returns true if a process with the task's rights has to download or unpack the file.
    pub fn is_prepared_in_sandbox(&self) -> bool {
        self.is_download() || self.source == FileSource::StagedArchive
    }
}

/// How long a task may run without contact with the servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisconnectSpec {
    /// The attempt's ID in the contact record.
    #[serde(rename = "attempt")]
    pub attempt: u64,
    /// Time from the last contact until the task is frozen or stopped.
    #[serde(rename = "timeout_ms")]
    pub timeout_ms: u64,
    /// Time from the timeout until a frozen task is killed. `None` if the task is stopped instead of frozen.
    #[serde(rename = "freeze_limit_ms")]
    pub freeze_limit_ms: Option<u64>,
    /// Time between asking the task to stop and killing it.
    #[serde(rename = "grace_ms")]
    pub grace_ms: u64,
    /// The path of the [`Contact`](super::Contact) record.
    #[serde(rename = "contact")]
    pub contact: PathBuf,
}

impl LaunchSpec {
    /// Returns the settings of the task's container, if it runs an image.
    pub fn container(&self) -> Option<&ContainerSpec> {
        self.sandbox.as_ref()?.container.as_deref()
    }

    /// Returns the task's `PATH`.
    pub(crate) fn search_path(&self) -> &str {
        self.variable("PATH").unwrap_or(DEFAULT_PATH)
    }

    pub(crate) fn variable(&self, wanted: &str) -> Option<&str> {
        self.environment.iter().rfind(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
    }

    pub(crate) fn node_variable(&self, wanted: &str) -> Option<&str> {
        self.node_variables.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
    }

    /// Returns the variables of the task's preloader: all but those of Berth's that differ between the tasks of a run.
    pub(crate) fn preloader_environment(&self) -> Vec<(String, String)> {
        if self.preloader.is_none() {
            return Vec::new();
        }
        // The SDK reads the parameters when it is imported.
        let is_shared =
            |name: &str| name.strip_prefix(RESERVED_ENV_PREFIX).is_none_or(|rest| rest.starts_with("PARAM_"));
        self.environment.iter().filter(|(name, _)| is_shared(name)).cloned().collect()
    }

    /// Returns true if the task finds its directories under [`SANDBOX_DIR`] instead of at their host paths.
    pub(crate) fn has_fixed_paths(&self) -> bool {
        self.sandbox.is_some() && self.container().is_none()
    }

    /// Returns the path that stands for the attempt directory `dir` in the task's view of its own files.
    pub fn attempt_dir<'a>(&self, dir: &'a Path) -> &'a Path {
        if self.has_fixed_paths() { Path::new(SANDBOX_DIR) } else { dir }
    }

    /// Returns the working directory of the attempt in `dir`, as its task sees it.
    pub fn work_dir(&self, dir: &Path) -> PathBuf {
        if let Some(container) = self.container() {
            container.work_dir.clone()
        } else if self.project.is_some() && self.sandbox.is_some() {
            PROJECT_IN_SANDBOX.into()
        } else {
            self.attempt_dir(dir).join(WORK_DIR)
        }
    }
}

impl Record for LaunchSpec {
    const KIND: &'static str = "order";
}

fn serialize_signal<S: Serializer>(signal: &impl AsRef<str>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(signal.as_ref())
}

fn deserialize_signal<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Signal, D::Error> {
    String::deserialize(deserializer)?.parse::<Signal>().map_err(de::Error::custom)
}

fn deserialize_command<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let command = Vec::<String>::deserialize(deserializer)?;
    if command.is_empty() {
        return Err(de::Error::custom("the command is empty"));
    }
    Ok(command)
}
