//! `order.rec`: the launch spec, which describes the task that a shim runs.

use std::path::{Path, PathBuf};

use nix::sys::signal::Signal;

use super::{ContainerSpec, Error, Fields, Record, SandboxSpec};
use crate::cgroup::CgroupSet;
use crate::launch::secrets::SecretDir;
use crate::launch::{DEFAULT_PATH, WORK_DIR};
use crate::process::Process;
use crate::project::{PROJECT_IN_SANDBOX, Project};

/// Log rotation settings for each output stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogSizes {
    /// Maximum size of a segment file.
    pub segment_bytes: u64,
    /// Number of segments kept; older ones are deleted.
    pub segments: u64,
}

impl Default for LogSizes {
    fn default() -> Self {
        LogSizes { segment_bytes: 10 << 20, segments: 5 }
    }
}

/// How a task is asked to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StopSpec {
    pub signal: Signal,
    /// If true, only the main process receives the signal. Otherwise, all of the task's processes do.
    pub main_only: bool,
}

impl Default for StopSpec {
    fn default() -> Self {
        StopSpec { signal: Signal::SIGTERM, main_only: false }
    }
}

/// Everything that a shim needs to run one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchSpec {
    /// The numeric value of the attempt's handle.
    pub attempt: u64,
    /// The attempt's display name.
    pub name: String,
    /// The host's boot ID at the time the spec was written.
    pub boot_id: String,
    /// Program and arguments; never empty.
    pub command: Vec<String>,
    /// The task's environment, except for the variables that contain secrets.
    pub environment: Vec<(String, String)>,
    /// The variables that contain secrets. The shim adds them to `environment` in memory only.
    pub secret_environment: Vec<(String, Vec<Part>)>,
    /// The run's directory; `None` if the task does not use it. The shim creates it if necessary, so that a
    /// hung mount blocks only this task.
    pub run_dir: Option<PathBuf>,
    /// If true, the task fails to start unless the run's directory already exists.
    pub needs_run_dir: bool,
    /// If true, the task gets PID and mount namespaces.
    pub namespaces: bool,
    /// The sandbox to run the task in, which requires `namespaces`. If `None`, the task has the same view of
    /// the host as the agent.
    pub sandbox: Option<SandboxSpec>,
    /// Files to place in the working directory before the task starts.
    pub files: Vec<FileSpec>,
    /// The uploaded project to copy into the working directory. See [`crate::project`].
    pub project: Option<PathBuf>,
    /// The Python environment that the task runs in.
    pub venv: Option<BuildSpec>,
    /// The compiled modules of the project. The task also runs without them.
    pub bytecode: Option<BuildSpec>,
    /// The process from which to fork the task, if it can run in a warm sandbox.
    pub preload: Option<PreloadSpec>,
    /// If true, the task may inherit the cgroups and mounts of its predecessor, and its result is not synced.
    pub share_sandbox: bool,
    /// The task's cgroups, already created and configured. May be empty.
    pub cgroups: CgroupSet,
    /// The CPU time that earlier tasks have used in these cgroups.
    pub earlier_cpu_us: u64,
    /// The cgroups that the shim moves itself into, so that its resource usage is not charged to the agent.
    pub shim_cgroups: Vec<PathBuf>,
    /// If set, the task is stopped when this process exits.
    pub stop_with: Option<Process>,
    pub stop: StopSpec,
    /// How long the task may run without contact with the servers; `None` for no limit.
    pub disconnect_timeout: Option<DisconnectSpec>,
    /// Soft `RLIMIT_NOFILE`; `None` inherits the agent's limit.
    pub open_files: Option<u64>,
    /// The directory that holds the values of the secrets that the spec references.
    pub secrets: Option<SecretDir>,
    pub log: LogSizes,
}

/// A cached Python environment or bytecode, and how to build it if it is missing. See [`crate::venv`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BuildSpec {
    /// The directory of the cache entry.
    pub entry: PathBuf,
    /// The builder's program and arguments; never empty.
    pub command: Vec<String>,
    /// The builder's environment variables.
    pub variables: Vec<(String, Vec<Part>)>,
    /// Host paths that the builder sees in addition to the task's.
    pub read_only_paths: Vec<PathBuf>,
}

/// The keys of a [`BuildSpec`] in the record.
type BuildKeys = [&'static str; 5];
const VENV_KEYS: BuildKeys = ["venv_entry", "venv_arg", "venv_env", "venv_env_part", "venv_path"];
const BYTECODE_KEYS: BuildKeys =
    ["bytecode_entry", "bytecode_arg", "bytecode_env", "bytecode_env_part", "bytecode_path"];

impl BuildSpec {
    fn write_fields(&self, fields: &mut Fields, keys: BuildKeys) {
        let [entry_key, argument_key, variable_key, part_key, path_key] = keys;
        fields.put(entry_key, self.entry.display());
        for argument in &self.command {
            fields.put(argument_key, argument);
        }
        for (name, parts) in &self.variables {
            fields.put(variable_key, name);
            Part::write_all(parts, part_key, fields);
        }
        for path in &self.read_only_paths {
            fields.put(path_key, path.display());
        }
    }

    fn from_fields(fields: &Fields, keys: BuildKeys) -> Result<Option<BuildSpec>, Error> {
        let [entry_key, argument_key, variable_key, part_key, path_key] = keys;
        let Some(entry) = fields.get(entry_key)? else { return Ok(None) };
        let names = fields.all(variable_key).map(str::to_owned);
        Ok(Some(BuildSpec {
            entry,
            command: fields.all(argument_key).map(str::to_owned).collect(),
            variables: names.zip(Part::read_all(fields, part_key)?).collect(),
            read_only_paths: fields.all(path_key).map(PathBuf::from).collect(),
        }))
    }
}

/// A Python process that imports modules once, and forks consecutive tasks of a run (`docs/adr/0154`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreloadSpec {
    /// The preloader's program and arguments; never empty.
    pub command: Vec<String>,
    /// The part of the task's environment that the preloader has too. It contains no secrets.
    pub environment: Vec<(String, String)>,
    /// The directory that holds the secrets of all attempts.
    pub secrets_root: PathBuf,
    /// The cgroups in which the preloader waits between tasks. The first is the v2 cgroup, which is frozen.
    pub parking: Vec<PathBuf>,
}

impl PreloadSpec {
    fn write_fields(&self, fields: &mut Fields) {
        fields.put("preload_secrets_root", self.secrets_root.display());
        for argument in &self.command {
            fields.put("preload_arg", argument);
        }
        write_environment(fields, "preload_env", &self.environment);
        for cgroup in &self.parking {
            fields.put("preload_parking", cgroup.display());
        }
    }

    fn from_fields(fields: &Fields) -> Result<Option<PreloadSpec>, Error> {
        let Some(secrets_root) = fields.get("preload_secrets_root")? else { return Ok(None) };
        Ok(Some(PreloadSpec {
            command: fields.all("preload_arg").map(str::to_owned).collect(),
            environment: read_environment(fields, "preload_env")?,
            secrets_root,
            parking: fields.all("preload_parking").map(PathBuf::from).collect(),
        }))
    }
}

fn write_environment(fields: &mut Fields, key: &str, environment: &[(String, String)]) {
    for (name, value) in environment {
        fields.put(key, format_args!("{name}={value}"));
    }
}

fn read_environment(fields: &Fields, key: &'static str) -> Result<Vec<(String, String)>, Error> {
    fields
        .all(key)
        .map(|line| line.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())))
        .collect::<Option<_>>()
        .ok_or(Error::Field(key))
}

/// A file to place in the task's working directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSpec {
    /// The file's path, relative to the working directory.
    pub path: String,
    pub executable: bool,
    pub source: FileSource,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileSource {
    Text(String),
    SecretText(Vec<Part>),
    Download {
        url: String,
        sha256: String,
        unpack: bool,
    },
    /// A file or directory that the agent has put in [`crate::INPUTS_DIR`].
    Staged,
}

/// A part of a string that contains secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Text(String),
    /// The value of the secret with this name.
    Secret(String),
}

impl Part {
    /// Writes one string as lines with this key: `begin`, followed by one tagged line per part.
    fn write_all(parts: &[Part], key: &str, fields: &mut Fields) {
        fields.put(key, "begin");
        for part in parts {
            match part {
                Part::Text(text) => fields.put(key, format_args!("text {text}")),
                Part::Secret(name) => fields.put(key, format_args!("secret {name}")),
            }
        }
    }

    /// Reads all strings that were written with this key.
    fn read_all(fields: &Fields, key: &'static str) -> Result<Vec<Vec<Part>>, Error> {
        let mut strings: Vec<Vec<Part>> = Vec::new();
        for line in fields.all(key) {
            match (line.split_once(' '), strings.last_mut()) {
                (None, _) if line == "begin" => strings.push(Vec::new()),
                (Some(("text", text)), Some(parts)) => parts.push(Part::Text(text.to_owned())),
                (Some(("secret", name)), Some(parts)) => parts.push(Part::Secret(name.to_owned())),
                _ => return Err(Error::Field(key)),
            }
        }
        Ok(strings)
    }
}

impl FileSpec {
    pub(crate) fn is_download(&self) -> bool {
        matches!(self.source, FileSource::Download { .. })
    }

    fn write_fields(&self, fields: &mut Fields) {
        fields.put("file", &self.path);
        fields.put("file_executable", self.executable);
        let (source, sha256, unpack) = match &self.source {
            FileSource::Text(text) => (text.as_str(), "", false),
            FileSource::SecretText(_) | FileSource::Staged => ("", "", false),
            FileSource::Download { url, sha256, unpack } => (url.as_str(), sha256.as_str(), *unpack),
        };
        let parts = if let FileSource::SecretText(parts) = &self.source { parts.as_slice() } else { &[] };
        Part::write_all(parts, "file_part", fields);
        fields.put("file_source", source);
        fields.put("file_sha256", sha256);
        fields.put("file_unpack", unpack);
        fields.put("file_staged", self.source == FileSource::Staged);
    }

    fn from_fields(fields: &Fields) -> Result<Vec<FileSpec>, Error> {
        let sources = fields.all("file_source").zip(fields.all("file_sha256")).zip(fields.all("file_unpack"));
        let files = fields.all("file").zip(fields.all("file_executable")).zip(sources);
        let mut parts = Part::read_all(fields, "file_part")?.into_iter();
        let mut staged = fields.all("file_staged");
        Ok(files
            .map(|((path, executable), ((source, sha256), unpack))| FileSpec {
                path: path.to_owned(),
                executable: executable == "true",
                source: match (parts.next(), staged.next(), sha256) {
                    (_, Some("true"), _) => FileSource::Staged,
                    (Some(parts), ..) if !parts.is_empty() => FileSource::SecretText(parts),
                    (.., "") => FileSource::Text(source.to_owned()),
                    _ => FileSource::Download {
                        url: source.to_owned(),
                        sha256: sha256.to_owned(),
                        unpack: unpack == "true",
                    },
                },
            })
            .collect())
    }
}

/// How long a task may run without contact with the servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DisconnectSpec {
    /// Time from the last contact until the task is stopped.
    pub timeout_ms: u64,
    /// Time between asking the task to stop and killing it.
    pub grace_ms: u64,
    /// The path of the [`Contact`](super::Contact) record.
    pub contact: PathBuf,
}

impl DisconnectSpec {
    pub(super) fn write_fields(&self, fields: &mut Fields) {
        fields.put("disconnect_timeout", self.timeout_ms);
        fields.put("disconnect_grace", self.grace_ms);
        fields.put("disconnect_contact", self.contact.display());
    }

    pub(super) fn from_fields(fields: &Fields) -> Result<Option<DisconnectSpec>, Error> {
        let Some(timeout_ms) = fields.get("disconnect_timeout")? else { return Ok(None) };
        let grace_ms = fields.require("disconnect_grace")?;
        let contact = fields.require("disconnect_contact")?;
        Ok(Some(DisconnectSpec { timeout_ms, grace_ms, contact }))
    }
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

    /// Returns the project that the attempt in `dir` works on, if it has one.
    pub(crate) fn project_in(&self, dir: &Path) -> Option<Project> {
        let mut project =
            Project::new(self.project.as_ref()?, dir, self.files.iter().map(|file| file.path.as_str()));
        project.has_bytecode = self.sandbox.as_ref().is_some_and(|sandbox| sandbox.bytecode.is_some());
        Some(project)
    }

    /// Returns the working directory of the attempt in `dir`, as its task sees it.
    pub fn work_dir(&self, dir: &Path) -> PathBuf {
        if let Some(container) = self.container() {
            container.work_dir.clone()
        } else if self.project.is_some() && self.sandbox.is_some() {
            PROJECT_IN_SANDBOX.into()
        } else {
            dir.join(WORK_DIR)
        }
    }
}

impl Record for LaunchSpec {
    const KIND: &'static str = "order";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        fields.put("attempt", self.attempt);
        fields.put("name", &self.name);
        fields.put("boot", &self.boot_id);
        for argument in &self.command {
            fields.put("arg", argument);
        }
        write_environment(&mut fields, "env", &self.environment);
        for (key, parts) in &self.secret_environment {
            fields.put("secret_env", key);
            Part::write_all(parts, "secret_env_part", &mut fields);
        }
        if let Some(dir) = &self.run_dir {
            fields.put("run_dir", dir.display());
        }
        fields.put_optional("share_sandbox", self.share_sandbox.then_some(true));
        fields.put_optional("earlier_cpu", Some(self.earlier_cpu_us).filter(|time| *time > 0));
        if self.needs_run_dir {
            fields.put("needs_run_dir", true);
        }
        fields.put("namespaces", self.namespaces);
        if let Some(sandbox) = &self.sandbox {
            sandbox.write_fields(&mut fields);
        }
        for file in &self.files {
            file.write_fields(&mut fields);
        }
        fields.put_optional("project", self.project.as_ref().map(|dir| dir.display()));
        if let Some(venv) = &self.venv {
            venv.write_fields(&mut fields, VENV_KEYS);
        }
        if let Some(bytecode) = &self.bytecode {
            bytecode.write_fields(&mut fields, BYTECODE_KEYS);
        }
        if let Some(preload) = &self.preload {
            preload.write_fields(&mut fields);
        }
        self.cgroups.write_fields(&mut fields);
        for group in &self.shim_cgroups {
            fields.put("shim_group", group.display());
        }
        if let Some(process) = self.stop_with {
            fields.put("end_with_pid", process.pid);
            fields.put("end_with_ticks", process.start_ticks);
        }
        fields.put("stop_signal", self.stop.signal);
        fields.put("stop_main_only", self.stop.main_only);
        if let Some(disconnect_timeout) = &self.disconnect_timeout {
            disconnect_timeout.write_fields(&mut fields);
        }
        fields.put_optional("open_files", self.open_files);
        fields.put_optional("secrets", self.secrets.as_ref().map(|dir| dir.0.display()));
        fields.put("segment_bytes", self.log.segment_bytes);
        fields.put("segments", self.log.segments);
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        let command: Vec<String> = fields.all("arg").map(str::to_owned).collect();
        if command.is_empty() {
            return Err(Error::Field("arg"));
        }
        let environment = read_environment(fields, "env")?;
        let secret_names = fields.all("secret_env").map(str::to_owned);
        let secret_environment = secret_names.zip(Part::read_all(fields, "secret_env_part")?).collect();
        let stop_with = match fields.get("end_with_pid")? {
            Some(pid) => Some(Process { pid, start_ticks: fields.require("end_with_ticks")? }),
            None => None,
        };
        Ok(LaunchSpec {
            attempt: fields.require("attempt")?,
            name: fields.require("name")?,
            boot_id: fields.require("boot")?,
            command,
            environment,
            secret_environment,
            run_dir: fields.get("run_dir")?,
            share_sandbox: fields.get("share_sandbox")?.unwrap_or_default(),
            earlier_cpu_us: fields.get("earlier_cpu")?.unwrap_or_default(),
            needs_run_dir: fields.get("needs_run_dir")?.unwrap_or_default(),
            namespaces: fields.require("namespaces")?,
            sandbox: SandboxSpec::from_fields(fields)?,
            files: FileSpec::from_fields(fields)?,
            project: fields.get("project")?,
            venv: BuildSpec::from_fields(fields, VENV_KEYS)?,
            bytecode: BuildSpec::from_fields(fields, BYTECODE_KEYS)?,
            preload: PreloadSpec::from_fields(fields)?,
            cgroups: CgroupSet::from_fields(fields),
            shim_cgroups: fields.all("shim_group").map(PathBuf::from).collect(),
            stop_with,
            stop: StopSpec {
                signal: fields.require("stop_signal")?,
                main_only: fields.require("stop_main_only")?,
            },
            disconnect_timeout: DisconnectSpec::from_fields(fields)?,
            open_files: fields.get("open_files")?,
            secrets: fields.get("secrets")?.map(SecretDir),
            log: LogSizes {
                segment_bytes: fields.require("segment_bytes")?,
                segments: fields.require("segments")?,
            },
        })
    }
}
