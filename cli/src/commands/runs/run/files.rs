//! `berth run files ls | cat | get`

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

use berth_client::api::{FileEntry, FileKind};
use berth_client::{Client, FileDepth, FilePiece, TaskAt};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::NamedRun;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::output::units;
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum Files {
    /// List a directory; without a path: what there is
    Ls {
        #[command(flatten)]
        place: Place,
        /// Such as work/results: work is the task's working directory, tmp its /tmp, run the directory of the run
        #[arg(default_value = "")]
        path: String,
        /// Also what is below the directory
        #[arg(short = 'R', long)]
        recursive: bool,
    },
    /// Print a file
    Cat {
        #[command(flatten)]
        place: Place,
        /// Such as work/report.csv
        path: String,
    },
    /// Copy a file, or a directory with all that is in it, to this machine
    Get {
        #[command(flatten)]
        place: Place,
        /// Such as run/results
        path: String,
        /// The directory to copy it to
        #[arg(long, value_name = "DIR", default_value = ".")]
        to: PathBuf,
        /// Replace files that exist
        #[arg(long)]
        force: bool,
    },
}

/// The attempt whose files are meant.
#[derive(Debug, Args)]
pub(crate) struct Place {
    #[command(flatten)]
    run: NamedRun,
    /// The task; may be left out if the run has only one, and for the directory of the run
    #[arg(long)]
    task: Option<String>,
    /// The index in an array
    #[arg(long, default_value_t = 0)]
    index: u32,
    /// The attempt, counted from 1 [default: the latest]
    #[arg(long)]
    attempt: Option<u32>,
}

impl Files {
    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        match self {
            Files::Ls { place, path, recursive } => {
                let task = place.find(client, &path).await?;
                let mut files = client.files(&task, &path, FileDepth { recursive, data: false }).await?;
                let mut entries = Vec::new();
                while let Some(piece) = files.next().await? {
                    entries.extend(if let FilePiece::Entry(entry) = piece { Some(entry) } else { None });
                }
                let json = || json!({ "files": entries.iter().map(view).collect::<Vec<Value>>() });
                session.output.data(|| table(&entries), json)?;
            }
            Files::Cat { place, path } => {
                let task = place.find(client, &path).await?;
                let mut files =
                    client.files(&task, &path, FileDepth { recursive: false, data: true }).await?;
                while let Some(piece) = files.next().await? {
                    if let FilePiece::Data(bytes) = piece {
                        session.output.raw(&bytes)?;
                    }
                }
            }
            Files::Get { place, path, to, force } => {
                let task = place.find(client, &path).await?;
                let mut files = client.files(&task, &path, FileDepth { recursive: true, data: true }).await?;
                let mut copy = Copy::new(&path, to, force);
                while let Some(piece) = files.next().await? {
                    match piece {
                        FilePiece::Entry(entry) => copy.begin(&entry)?,
                        FilePiece::Data(bytes) => copy.write(&bytes)?,
                    }
                }
                if copy.links > 0 {
                    session.output.warn(&format!("{} links were left out", copy.links));
                }
                let (files, to) = (copy.files, copy.to.display().to_string());
                let text = format!("{files} files copied to {}\n", berth_spec::escape(&to));
                session.output.data(|| text, || json!({ "files": files, "to": to }))?;
            }
        }
        Ok(Exit::Ok)
    }
}

impl Place {
    /// The attempt that was named. The directory of a run is the same for all its tasks, so any that has begun will do.
    async fn find(self, client: &Client, path: &str) -> Result<TaskAt, Failure> {
        let run = self.run.find(client).await?;
        let task = match self.task {
            Some(task) => task,
            None if path.trim_start_matches('/').starts_with("run") => {
                let begun = run.steps.iter().rfind(|step| step.live + step.succeeded + step.failed > 0);
                begun.map(|step| step.name.clone()).unwrap_or_default()
            }
            None => String::new(),
        };
        Ok(TaskAt { index: self.index, attempt: self.attempt, ..TaskAt::of(run.id, task) })
    }
}

/// A copy on this machine that is being made.
struct Copy {
    /// What is left out of the paths: all above the thing that was asked for.
    above: usize,
    to: PathBuf,
    force: bool,
    open: Option<File>,
    files: u64,
    links: u64,
}

impl Copy {
    fn new(path: &str, to: PathBuf, force: bool) -> Copy {
        let parts = path.split('/').filter(|part| !matches!(*part, "" | ".")).count();
        Copy { above: parts.saturating_sub(1), to, force, open: None, files: 0, links: 0 }
    }

    fn begin(&mut self, entry: &FileEntry) -> Result<(), Failure> {
        self.open = None;
        let inside: PathBuf = Path::new(&entry.path).components().skip(self.above).collect();
        // A node must not choose where this machine writes.
        if inside.components().any(|part| !matches!(part, Component::Normal(_))) {
            let message =
                format!("the node sent the path `{}`, which is refused", berth_spec::escape(&entry.path));
            return Err(Failure::other(message));
        }
        let path = self.to.join(inside);
        match entry.kind() {
            FileKind::Directory => fs::create_dir_all(path)?,
            FileKind::File => {
                if let Some(above) = path.parent() {
                    fs::create_dir_all(above)?;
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
        let mut how = OpenOptions::new();
        how.write(true).mode(if executable { 0o777 } else { 0o666 });
        let how = if self.force { how.create(true).truncate(true) } else { how.create_new(true) };
        how.open(path).map_err(|error| {
            let failure = Failure::cannot_write(path, &error);
            match error.kind() {
                io::ErrorKind::AlreadyExists => failure.help("give another directory with --to, or --force"),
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

fn word(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Link => "link",
        FileKind::Other | FileKind::Unspecified => "other",
    }
}

fn table(entries: &[FileEntry]) -> String {
    let mut table = Table::new(["SIZE", "CHANGED", "PATH"]).right([0]);
    for entry in entries {
        let (size, path) = match entry.kind() {
            FileKind::Directory => ("-".to_owned(), format!("{}/", entry.path)),
            FileKind::Link => ("-".to_owned(), format!("{} -> {}", entry.path, entry.target)),
            FileKind::File => (units::bytes(entry.size), entry.path.clone()),
            kind => (word(kind).to_owned(), entry.path.clone()),
        };
        table.row([size, units::instant(entry.modified_ms), path]);
    }
    table.render()
}

fn view(entry: &FileEntry) -> Value {
    json!({
        "path": entry.path,
        "kind": word(entry.kind()),
        "size": entry.size,
        "modified_ms": entry.modified_ms,
        "executable": entry.executable,
        "target": (!entry.target.is_empty()).then_some(&entry.target),
    })
}
