//! `berth run files ls | cat | get`
//!
//! The files are read from the node that ran the task. All three commands use one streaming request, whose
//! reply is a sequence of entries. If contents were requested, the entry of each file is followed by its data
//! in chunks.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

use berth_client::api::{FileEntry, FileKind};
use berth_client::{AttemptRef, Client, FileItem, FileOptions, time};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::RunArg;
use crate::commands::runs::task_name;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::output::units;
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum Files {
    /// List a directory, or the top-level directories if no path is given
    Ls {
        #[command(flatten)]
        attempt_args: AttemptArgs,
        /// Path such as work/results; work/ is the task's working directory, tmp/ is its /tmp, and run/ is
        /// the run's directory
        #[arg(default_value = "", hide_default_value = true)]
        path: String,
        /// List subdirectories recursively
        #[arg(short = 'R', long)]
        recursive: bool,
    },
    /// Print a file
    Cat {
        #[command(flatten)]
        attempt_args: AttemptArgs,
        /// Path such as work/report.csv
        path: String,
    },
    /// Download a file or directory to this host
    Get {
        #[command(flatten)]
        attempt_args: AttemptArgs,
        /// Path such as run/results
        path: String,
        /// Destination directory
        #[arg(long, value_name = "DIR", default_value = ".")]
        to: PathBuf,
        /// Overwrite existing files
        #[arg(long)]
        force: bool,
    },
}

/// Selects the attempt whose files to access.
#[derive(Debug, Args)]
pub(crate) struct AttemptArgs {
    #[command(flatten)]
    run: RunArg,
    /// Task name; optional if the run has only one task or the path is in the run's directory
    #[arg(long)]
    task: Option<String>,
    /// Index of the task in its array [default: 0]
    #[arg(long)]
    index: Option<u32>,
    /// Attempt number, starting at 1 [default: the latest]
    #[arg(long)]
    attempt: Option<u32>,
}

impl Files {
    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        match self {
            Files::Ls { attempt_args, path, recursive } => {
                let task = attempt_args.find(client, &path).await?;
                let mut files = client.files(&task, &path, FileOptions { recursive, data: false }).await?;

                let mut entries = Vec::new();
                while let Some(chunk) = files.next().await? {
                    if let FileItem::Entry(entry) = chunk {
                        entries.push(entry);
                    }
                }

                let json = || json!({ "files": entries.iter().map(entry_json).collect::<Vec<Value>>() });
                session.output.data(|| table(&entries), json)?;
            }
            Files::Cat { attempt_args, path } => {
                let task = attempt_args.find(client, &path).await?;
                let mut files =
                    client.files(&task, &path, FileOptions { recursive: false, data: true }).await?;
                while let Some(chunk) = files.next().await? {
                    if let FileItem::Data(bytes) = chunk {
                        session.output.raw(&bytes)?;
                    }
                }
            }
            Files::Get { attempt_args, path, to, force } => {
                let task = attempt_args.find(client, &path).await?;
                let mut files =
                    client.files(&task, &path, FileOptions { recursive: true, data: true }).await?;

                let mut download = Download::new(&path, to, force);
                while let Some(chunk) = files.next().await? {
                    match chunk {
                        FileItem::Entry(entry) => download.start_entry(&entry)?,
                        FileItem::Data(bytes) => download.write(&bytes)?,
                    }
                }

                if download.links > 0 {
                    session.output.warn(&format!("skipped {} symlinks", download.links));
                }
                let files = download.files;
                let to = download.to.display().to_string();
                let text = format!("{files} files copied to {}\n", berth_spec::escape(&to));
                session.output.data(|| text, || json!({ "files": files, "to": to }))?;
            }
        }
        Ok(Exit::Ok)
    }
}

impl AttemptArgs {
    /// Resolves the selected attempt. For a path in the run directory, any task that has started will do,
    /// because they all share that directory.
    async fn find(self, client: &Client, path: &str) -> Result<AttemptRef, Failure> {
        let run = self.run.find(client).await?;
        let (task, index) = task_name::resolve(client, &run.id, self.task.as_deref(), self.index).await?;

        let task = match task {
            Some(task) => task,
            None if path.trim_start_matches('/').starts_with("run") => {
                let started = run.steps.iter().rfind(|step| step.live + step.succeeded + step.failed > 0);
                started.map(|step| step.name.clone()).unwrap_or_default()
            }
            None => String::new(),
        };
        Ok(AttemptRef { index: index.unwrap_or(0), attempt: self.attempt, ..AttemptRef::new(run.id, task) })
    }
}

/// A download in progress.
struct Download {
    /// Number of leading path components to strip: the parents of the requested path.
    strip_components: usize,
    to: PathBuf,
    force: bool,
    open: Option<File>,
    files: u64,
    links: u64,
}

impl Download {
    fn new(path: &str, to: PathBuf, force: bool) -> Download {
        let parts = path.split('/').filter(|part| !matches!(*part, "" | ".")).count();
        Download { strip_components: parts.saturating_sub(1), to, force, open: None, files: 0, links: 0 }
    }

    fn start_entry(&mut self, entry: &FileEntry) -> Result<(), Failure> {
        self.open = None;
        let relative: PathBuf = Path::new(&entry.path).components().skip(self.strip_components).collect();

        // Prevent path traversal by an untrusted node.
        if relative.components().any(|part| !matches!(part, Component::Normal(_))) {
            let message = format!("the node sent an unsafe path: `{}`", berth_spec::escape(&entry.path));
            return Err(Failure::other(message));
        }

        let path = self.to.join(relative);
        match entry.kind() {
            FileKind::Directory => fs::create_dir_all(path)?,
            FileKind::File => {
                if let Some(parent) = path.parent() {
                    fs::create_dir_all(parent)?;
                }
                self.open = Some(self.create(&path, entry.executable)?);
                self.files += 1;
            }
            FileKind::Link => self.links += 1,
            FileKind::Other | FileKind::Unspecified => {}
        }
        Ok(())
    }

    fn create(&self, path: &Path, executable: bool) -> Result<File, Failure> {
        let mut options = OpenOptions::new();
        options.write(true).mode(if executable { 0o777 } else { 0o666 });
        let options = if self.force { options.create(true).truncate(true) } else { options.create_new(true) };

        options.open(path).map_err(|error| {
            let failure = Failure::cannot_write(path, &error);
            match error.kind() {
                io::ErrorKind::AlreadyExists => {
                    failure.help("choose another directory with --to, or pass --force to overwrite")
                }
                _ => failure,
            }
        })
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        match &mut self.open {
            Some(file) => Ok(file.write_all(bytes)?),
            None => Ok(()),
        }
    }
}

fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Link => "link",
        FileKind::Other | FileKind::Unspecified => "other",
    }
}

fn table(entries: &[FileEntry]) -> String {
    let mut table = Table::new(["SIZE", "MODIFIED", "PATH"]).right([0]);
    for entry in entries {
        let (size, path) = match entry.kind() {
            FileKind::Directory => ("-".to_owned(), format!("{}/", entry.path)),
            FileKind::Link => ("-".to_owned(), format!("{} -> {}", entry.path, entry.target)),
            FileKind::File => (units::bytes(entry.size), entry.path.clone()),
            kind => (kind_name(kind).to_owned(), entry.path.clone()),
        };
        table.row([size, units::timestamp(time::timestamp_ms(entry.modified_at)), path]);
    }
    table.render()
}

fn entry_json(entry: &FileEntry) -> Value {
    json!({
        "path": entry.path,
        "kind": kind_name(entry.kind()),
        "size": entry.size,
        "modified_ms": time::timestamp_ms(entry.modified_at),
        "executable": entry.executable,
        "target": (!entry.target.is_empty()).then_some(&entry.target),
    })
}
