//! `order.rec`: the launch spec, which tells a shim what to run.

use std::path::PathBuf;

use super::{Error, Fields, Record, SandboxSpec};
use crate::cgroup::CgroupSet;
use crate::launch::secrets::SecretDir;
use crate::process::Process;

/// How much of each output stream is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogSizes {
    /// The most bytes of one segment file.
    pub segment_bytes: u64,
    /// Number of segments kept; older ones are deleted.
    pub segments: u64,
}

impl Default for LogSizes {
    fn default() -> Self {
        LogSizes { segment_bytes: 10 << 20, segments: 5 }
    }
}

/// The order for one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchSpec {
    /// The attempt's handle, as a number.
    pub attempt: u64,
    /// Its readable name.
    pub name: String,
    /// The boot in which the order was given.
    pub boot_id: String,
    /// Program and arguments; never empty.
    pub command: Vec<String>,
    /// The task's whole environment.
    pub environment: Vec<(String, String)>,
    /// The run's directory; `None` when the task does not use it. The shim makes it before the task begins,
    /// if it does not exist. It may be on a mount that does not answer: then only this task waits.
    pub run_dir: Option<PathBuf>,
    /// The task does not begin if the run's directory does not exist.
    pub needs_run_dir: bool,
    /// Whether the task gets a pid and a mount namespace.
    pub namespaces: bool,
    /// The sandbox of the task, which needs the namespaces. `None` if the task sees the machine as its agent does.
    pub sandbox: Option<SandboxSpec>,
    /// Files that are in its working directory when it begins.
    pub files: Vec<FileSpec>,
    /// The task's control groups, already made and limited; may be none.
    pub groups: CgroupSet,
    /// The groups to which the shim itself moves first, so that it does not count as part of the agent.
    pub shim_groups: Vec<PathBuf>,
    /// The task is stopped when this process ends.
    pub end_with: Option<Process>,
    /// The leash of the task; `None` when it goes on without contact for as long as it takes.
    pub leash: Option<DisconnectSpec>,
    /// The soft limit of open files; `None` for the agent's own limit.
    pub open_files: Option<u64>,
    /// Where the values of the secrets are that the order names.
    pub secrets: Option<SecretDir>,
    pub log: LogSizes,
}

/// A file that is in the task's working directory when it begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSpec {
    /// From the working directory on.
    pub path: String,
    pub executable: bool,
    pub source: FileSource,
}

/// Where a file comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileSource {
    Text(String),
    Download { url: String, sha256: String, unpack: bool },
}

impl FileSpec {
    pub(crate) fn is_download(&self) -> bool {
        matches!(self.source, FileSource::Download { .. })
    }

    fn put(&self, fields: &mut Fields) {
        fields.put("file", &self.path);
        fields.put("file_executable", self.executable);
        let (source, sha256, unpack) = match &self.source {
            FileSource::Text(text) => (text, "", false),
            FileSource::Download { url, sha256, unpack } => (url, sha256.as_str(), *unpack),
        };
        fields.put("file_source", source);
        fields.put("file_sha256", sha256);
        fields.put("file_unpack", unpack);
    }

    fn take(fields: &Fields) -> Vec<FileSpec> {
        let sources = fields.all("file_source").zip(fields.all("file_sha256")).zip(fields.all("file_unpack"));
        let files = fields.all("file").zip(fields.all("file_executable")).zip(sources);
        files
            .map(|((path, executable), ((source, sha256), unpack))| FileSpec {
                path: path.to_owned(),
                executable: executable == "true",
                source: match sha256 {
                    "" => FileSource::Text(source.to_owned()),
                    _ => FileSource::Download {
                        url: source.to_owned(),
                        sha256: sha256.to_owned(),
                        unpack: unpack == "true",
                    },
                },
            })
            .collect()
    }
}

/// How long a task goes on without contact to the servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DisconnectSpec {
    /// How many milliseconds after the last contact the task is stopped.
    pub span_ms: u64,
    /// How many milliseconds after that it is killed.
    pub grace_ms: u64,
    /// The file with the last contact, a [`Contact`](super::Contact).
    pub contact: PathBuf,
}

impl DisconnectSpec {
    pub(super) fn put(&self, fields: &mut Fields) {
        fields.put("leash", self.span_ms);
        fields.put("leash_grace", self.grace_ms);
        fields.put("leash_contact", self.contact.display());
    }

    pub(super) fn take(fields: &Fields) -> Result<Option<DisconnectSpec>, Error> {
        let Some(span_ms) = fields.get("leash")? else { return Ok(None) };
        let (grace_ms, contact) = (fields.need("leash_grace")?, fields.need("leash_contact")?);
        Ok(Some(DisconnectSpec { span_ms, grace_ms, contact }))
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
        for (key, value) in &self.environment {
            fields.put("env", format_args!("{key}={value}"));
        }
        if let Some(dir) = &self.run_dir {
            fields.put("run_dir", dir.display());
        }
        if self.needs_run_dir {
            fields.put("needs_run_dir", true);
        }
        fields.put("namespaces", self.namespaces);
        if let Some(sandbox) = &self.sandbox {
            sandbox.put(&mut fields);
        }
        for file in &self.files {
            file.put(&mut fields);
        }
        self.groups.put(&mut fields);
        for group in &self.shim_groups {
            fields.put("shim_group", group.display());
        }
        if let Some(process) = self.end_with {
            fields.put("end_with_pid", process.pid);
            fields.put("end_with_ticks", process.start_ticks);
        }
        if let Some(leash) = &self.leash {
            leash.put(&mut fields);
        }
        fields.put_some("open_files", self.open_files);
        fields.put_some("secrets", self.secrets.as_ref().map(|dir| dir.0.display()));
        fields.put("segment_bytes", self.log.segment_bytes);
        fields.put("segments", self.log.segments);
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        let command: Vec<String> = fields.all("arg").map(str::to_owned).collect();
        if command.is_empty() {
            return Err(Error::Field("arg"));
        }
        let environment = fields
            .all("env")
            .map(|line| line.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())))
            .collect::<Option<_>>()
            .ok_or(Error::Field("env"))?;
        let end_with = match fields.get("end_with_pid")? {
            Some(pid) => Some(Process { pid, start_ticks: fields.need("end_with_ticks")? }),
            None => None,
        };
        Ok(LaunchSpec {
            attempt: fields.need("attempt")?,
            name: fields.need("name")?,
            boot_id: fields.need("boot")?,
            command,
            environment,
            run_dir: fields.get("run_dir")?,
            needs_run_dir: fields.get("needs_run_dir")?.unwrap_or_default(),
            namespaces: fields.need("namespaces")?,
            sandbox: SandboxSpec::take(fields)?,
            files: FileSpec::take(fields),
            groups: CgroupSet::take(fields),
            shim_groups: fields.all("shim_group").map(PathBuf::from).collect(),
            end_with,
            leash: DisconnectSpec::take(fields)?,
            open_files: fields.get("open_files")?,
            secrets: fields.get("secrets")?.map(SecretDir),
            log: LogSizes {
                segment_bytes: fields.need("segment_bytes")?,
                segments: fields.need("segments")?,
            },
        })
    }
}
