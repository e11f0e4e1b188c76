//! Scheduled backups of the cluster (`docs/design/recovery.md`). The leader writes a backup file to its data directory and
//! verifies it. `berth-transfer` then stores it as a generation, and deletes the expired ones.
//!
//! `berth-transfer` is Berth's program for copying data to other stores. A *generation* is one dated copy at
//! the destination, which belongs to one *series* of generations and refuses others. The series and
//! the time of its newest backup are in the replicated state, so a new leader continues the schedule. A
//! backup is *incomplete* if it lacks uploaded files or large outputs that no server could provide.

use std::env;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::{self, Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use berth_daemon::metrics::{Gauge, Registry};
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_transfer_spec::document::{Document, ENCRYPTION_KEY_FILE, Transfer, Tree, Value};
use berth_transfer_spec::provenance;
use berth_types::command::Command;
use berth_types::model::BackupSeries;
use berth_types::time::{Millis, Timestamp};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::backup::{Backup, Source};
use crate::health::disk;
use crate::raft_log::disk_space::DiskSpace;
use crate::raft_log::views::View;
use crate::raft_log::{Deadlines, Request};

/// The subdirectory of the data directory that holds a backup until it is stored.
const STAGING_DIR: &str = "backup-staging";
/// The only file of each generation.
const FILE_NAME: &str = "berth.backup";
/// The file in the staging directory to which `berth-transfer` writes its outputs, as `key=value` lines.
const OUTPUTS_FILE: &str = "outputs";
/// The number of generations to retain when storing an incomplete backup, so that it does not expire the last
/// complete ones. This is the highest value that `berth-transfer` accepts.
const GENERATIONS_MAX: u32 = 10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Backups are overdue once the newest is older than this many intervals.
const OVERDUE_INTERVALS: u32 = 2;
/// The delay after a failed backup, unless the configured interval is shorter.
const RETRY_DELAY: Millis = Millis::from_secs(60);
/// Ends a transfer that hangs, for example on a network file system.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

#[derive(Debug, Clone)]
pub struct Config {
    /// The destination directory, as an absolute path or a URI.
    pub to: String,
    /// The connection that `to` names.
    pub connection: Option<Connection>,
    /// The absolute path of the key that encrypts the backups.
    pub key_file: Option<PathBuf>,
    pub interval: Millis,
    /// The number of backups to retain.
    pub generations: u32,
    /// The path of `berth-transfer`.
    pub program: PathBuf,
}

#[derive(Debug, Clone)]
pub struct Connection {
    pub name: String,
    /// The absolute path of its settings. They are read for each backup, so credentials can be rotated.
    pub file: PathBuf,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{0}")]
    Log(String),
    #[error("cannot stage the file in the data directory: {0}")]
    Stage(#[from] io::Error),
    #[error("cannot run berth-transfer: {0}")]
    Run(#[source] io::Error),
    #[error("{0}")]
    Transfer(String),
}

#[derive(Debug)]
pub(crate) struct ScheduledBackups {
    config: Config,
    source: Source,
    staging: PathBuf,
    /// What went wrong with this server's latest backup, until another server has stored one.
    problem: watch::Sender<Option<String>>,
}

impl ScheduledBackups {
    /// Starts taking backups if they are configured, and returns the alarm for operators.
    pub(crate) fn spawn(
        config: Option<Config>,
        data_dir: &Path,
        source: Source,
        registry: &Registry,
        tasks: &Tasks,
    ) -> watch::Receiver<Option<String>> {
        let metrics = registry.component("backup");
        let interval = metrics.gauge(
            "interval_seconds",
            "Interval of scheduled backups, or 0 if this server has none configured",
        );
        let newest = metrics.gauge(
            "newest_timestamp_seconds",
            "Unix time of the state in the newest scheduled backup, or 0 if there is none",
        );

        let (alarm, receiver) = watch::channel(None);
        if let Some(config) = config {
            interval.set((config.interval.0 / 1000).cast_signed());
            let staging = data_dir.join(STAGING_DIR);
            let backups = ScheduledBackups { config, source, staging, problem: watch::Sender::default() };
            tasks.spawn_until_stop("backups", OnFailure::StopProcess, async move {
                tokio::join!(Box::pin(backups.run()), backups.monitor(&alarm, &newest));
            });
        }
        receiver
    }

    /// Takes a backup whenever one is due. A backup that has started continues after a leader change, so
    /// frequent elections cannot prevent all backups.
    async fn run(&self) {
        self.clear_staging().await;

        let mut known = self.series();
        loop {
            sleep(POLL_INTERVAL).await;
            // Another server has stored a backup, so this one's problem is out of date.
            if self.series() != known {
                self.problem.send_replace(None);
            }
            if !self.is_due() {
                continue;
            }

            let result = self.back_up().await;
            self.clear_staging().await;
            known = self.series();

            let has_failed = result.is_err();
            let problem =
                result.unwrap_or_else(|error| Some(format!("cannot back up to {}: {error}", self.config.to)));
            let is_new = self.problem.send_replace(problem.clone()) != problem;
            match problem {
                Some(problem) if has_failed => tracing::error!("{problem}"),
                Some(problem) if is_new => tracing::warn!("{problem}"),
                Some(_) | None => {}
            }

            if has_failed {
                sleep(RETRY_DELAY.min(self.config.interval).into()).await;
            }
        }
    }

    /// Keeps the alarm and the metric up to date. Followers do this too, because a leader that has no backups
    /// configured would neither take them nor report that they are overdue.
    async fn monitor(&self, alarm: &watch::Sender<Option<String>>, metric: &Gauge) {
        let started = Instant::now();
        loop {
            let newest = self.series().and_then(|series| series.newest);
            metric.set(newest.map_or(0, |at| (at.0 / 1000).cast_signed()));

            let age = self.age().map_or_else(|| started.elapsed(), Duration::from);
            let is_overdue = age / OVERDUE_INTERVALS > Duration::from(self.config.interval);
            let overdue = is_overdue.then(|| match newest {
                Some(at) => format!("scheduled backups are overdue: the newest is from {}", at.rfc3339()),
                None => "scheduled backups are overdue: none has been stored".to_owned(),
            });
            alarm.send_replace(alarm_text(self.problem.borrow().clone(), overdue));

            sleep(POLL_INTERVAL).await;
        }
    }

    fn series(&self) -> Option<BackupSeries> {
        self.source.log.latest().state.tables().header.backups
    }

    /// Returns the age of the newest backup, if there is one.
    fn age(&self) -> Option<Millis> {
        let log = &self.source.log;
        let now = log.clocks().cluster_time(&log.latest().state);
        let newest = self.series()?.newest?;
        Some(now.since(newest))
    }

    /// Returns whether this server should take a backup now. A restored cluster takes none until it is
    /// resumed, because that could expire an older backup that the operator still wants to try.
    fn is_due(&self) -> bool {
        let log = &self.source.log;
        log.is_leader()
            && !log.latest().state.is_frozen()
            && self.age().is_none_or(|age| age >= self.config.interval)
    }

    /// Stores a backup. Returns a warning if it is incomplete or would be lost with this server, or if the transfer
    /// has one, as when retention has stopped.
    async fn back_up(&self) -> Result<Option<String>, Error> {
        let log = &self.source.log;
        if self.series().is_none() {
            self.commit(Command::StartBackups).await?;
        }

        let as_of = log.clocks().cluster_time(&log.latest().state);
        let stale_ok = false;
        let view = log.read(stale_ok).await.map_err(|error| Error::Log(error.message))?;

        let config = self.config.clone();
        let source = self.source.clone();
        let dir = self.staging.clone();
        let staged = spawn_blocking(move || stage(&config, &source, &view, &dir)).await;
        let warning = staged.map_err(io::Error::other)??;

        let summary = self.transfer(as_of).await?;
        self.commit(Command::RecordBackup(as_of)).await?;
        tracing::info!(to = self.config.to, summary, "backup stored");

        let config = self.config.clone();
        let staging = self.staging.clone();
        let warnings = spawn_blocking(move || {
            let is_on_disk = warning.is_none() && config.connection.is_none();
            let own = if is_on_disk { own_disk_warning(Path::new(&config.to), &staging) } else { warning };
            alarm_text(own, transfer_warning(&staging))
        });
        Ok(warnings.await.map_err(io::Error::other)?)
    }

    async fn commit(&self, command: Command) -> Result<(), Error> {
        let written = self.source.log.write(Deadlines::from_now(), Request::from_leader(command)).await;
        written.map(drop).map_err(|error| Error::Log(error.message))
    }

    /// Runs the staged transfer, and returns its summary.
    async fn transfer(&self, as_of: Timestamp) -> Result<String, Error> {
        let dir = path::absolute(&self.staging)?;
        let mut command = tokio::process::Command::new(&self.config.program);
        command.arg(&dir).current_dir(&dir).stdin(Stdio::null()).kill_on_drop(true);

        // Credential providers need the environment, but the server's own variables may contain its join token.
        command
            .env_clear()
            .envs(env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"BERTH_")));

        // Date the generation by its state, so that a former leader's late backup does not become the latest.
        command.env(provenance::DATA_DATE, as_of.rfc3339());
        // The staged file is the same source in every server's directory.
        command.env("BERTH_RUN_DIR", &dir);
        command.env("BERTH_OUTPUT", dir.join(OUTPUTS_FILE));

        let Ok(output) = timeout(TRANSFER_TIMEOUT, command.output()).await else {
            return Err(Error::Transfer("the transfer timed out".to_owned()));
        };
        let output = output.map_err(Error::Run)?;

        let message = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
        if output.status.success() {
            Ok(message)
        } else {
            Err(Error::Transfer(format!("{message} ({})", output.status)))
        }
    }

    async fn clear_staging(&self) {
        let dir = self.staging.clone();
        if let Ok(Err(error)) = spawn_blocking(move || fs::remove_dir_all(dir)).await
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(dir = %self.staging.display(), %error, "cannot delete a staged backup");
        }
    }
}

/// Reports both causes, so that a lasting warning cannot hide that backups have stopped.
fn alarm_text(first: Option<String>, second: Option<String>) -> Option<String> {
    match (first, second) {
        (Some(first), Some(second)) => Some(format!("{first}; {second}")),
        (first, second) => first.or(second),
    }
}

/// Returns the output `warnings` of the transfer that was staged in `dir`, unless it is empty.
fn transfer_warning(dir: &Path) -> Option<String> {
    let outputs = fs::read_to_string(dir.join(OUTPUTS_FILE)).ok()?;
    let warnings = outputs.lines().find_map(|line| line.strip_prefix("warnings="))?;
    (!warnings.is_empty())
        .then(|| format!("the newest scheduled backup was stored with a warning: {warnings}"))
}

/// Writes a verified backup and the spec of its transfer to `dir`. Returns a warning if the backup is incomplete.
fn stage(config: &Config, source: &Source, view: &View, dir: &Path) -> io::Result<Option<String>> {
    // The series is the same whichever server is the leader, and after a restore. A trial restore has another
    // cluster ID, and a cluster that has started empty another series ID.
    let id = view.state.tables().header.backups.map_or(0, |series| series.id);
    let series = format!("{}-{id}", source.log.node().identity().cluster);
    let from = format!("{series}/");
    fs::create_dir_all(dir.join(&from))?;

    let path = dir.join(FILE_NAME);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
    source.write(view, false, |piece| {
        let (free, total) = disk::measure(dir)?;
        if DiskSpace::of(free.saturating_sub(piece.len() as u64), total) != DiskSpace::Enough {
            return Err(io::Error::other("it would leave less than 10% of the disk free; add disk space"));
        }
        file.write_all(&piece)
    })?;

    let backup = Backup::read(File::open(&path)?, None).map_err(io::Error::other)?;
    // A transfer that has outlived a killed server must never find a partial file.
    fs::rename(path, dir.join(&from).join(FILE_NAME))?;

    let generations = if backup.missing_blobs() == 0 { config.generations } else { GENERATIONS_MAX };
    let mut options = Tree::from_iter([
        ("verify", Value::Text("read_back".to_owned())),
        ("backup", Value::entry("generations", Value::Number(generations.into()))),
    ]);
    options.merge("backup", Value::entry("series", Value::Text(series)));
    if let Some(file) = &config.key_file {
        options.merge("backup", Value::entry("encryption_key", Value::Text(ENCRYPTION_KEY_FILE.to_owned())));
        symlink(file, dir.join(ENCRYPTION_KEY_FILE))?;
    }

    let document = Document::Transfer(Transfer { options, ..Transfer::new(&from, &config.to) });
    fs::write(dir.join(Document::FILE), document.to_json())?;
    if let Some(Connection { name, file }) = &config.connection {
        symlink(file, dir.join(format!("{name}.connection")))?;
    }

    Ok(backup.warning())
}

/// Warns if `to` is on the file system of the data directory or on the root file system, which is where a backup ends
/// up if its disk is not mounted.
fn own_disk_warning(to: &Path, staging: &Path) -> Option<String> {
    let device_of = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let device = device_of(to)?;
    let own_devices = [staging, Path::new("/")].map(device_of);
    if !own_devices.contains(&Some(device)) {
        return None;
    }

    Some(format!(
        "the backups in {} are on this server's own disk, and would be lost with it; mount another disk there, \
         or change `server.backup.to`",
        to.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_does_not_hide_overdue_backups() {
        let both = alarm_text(Some("own disk".into()), Some("overdue".into()));
        assert_eq!(both.as_deref(), Some("own disk; overdue"));
        assert_eq!(alarm_text(None, None), None);
    }

    #[test]
    fn reports_the_warnings_of_the_transfer() {
        let dir = tempfile::tempdir().unwrap();
        let warning_of = |outputs: &str| {
            fs::write(dir.path().join(OUTPUTS_FILE), outputs).unwrap();
            transfer_warning(dir.path())
        };

        assert_eq!(warning_of("skipped=0\nwarnings=\nfiles=1\n"), None);
        let warning = warning_of("skipped=0\nwarnings=retention was skipped\nfiles=1\n").unwrap();
        assert!(warning.ends_with(": retention was skipped"), "{warning}");
    }

    #[test]
    fn warns_unless_another_file_system_is_mounted() {
        let data_dir = tempfile::tempdir().unwrap();
        let neighbor = tempfile::tempdir().unwrap();

        assert!(own_disk_warning(neighbor.path(), data_dir.path()).is_some());
        assert!(own_disk_warning(Path::new("/"), Path::new("/proc")).is_some());
        assert_eq!(own_disk_warning(Path::new("/proc"), data_dir.path()), None);
    }
}
