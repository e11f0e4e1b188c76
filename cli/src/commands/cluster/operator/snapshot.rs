//! `berth operator snapshot save | inspect | restore`

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use berth_client::Error;
use berth_scheduler::recovery::backup::Backup;
use berth_scheduler::recovery::restore::read_backup;
use berth_types::id::ClusterId;
use clap::Subcommand;
use serde_json::json;
use tempfile::NamedTempFile;

use super::restore::Restore;
use super::saved_logs;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::key_values;
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// Save the cluster state to a backup file, including uploads and large outputs but not the `keys` directory
    Save {
        file: PathBuf,
        /// Allow saving without a leader; the backup may miss the latest changes
        #[arg(long)]
        stale: bool,
        /// Also copy task logs to this directory, incrementally
        #[arg(long, value_name = "DIR")]
        logs: Option<PathBuf>,
    },
    /// Verify a backup and summarize its contents (no server required)
    Inspect { file: PathBuf },
    /// Create a server data directory from a backup; run this on the server's host, as its user
    Restore(Restore),
}

impl Snapshot {
    pub(super) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        match self {
            Snapshot::Save { file, stale, logs } => {
                let backup = save(session, &file, stale).await?;
                if let Some(dir) = logs {
                    saved_logs::save(session, &dir).await?;
                }
                show(session, &backup)
            }
            Snapshot::Inspect { file } => show(session, &read_backup(&file)?),
            Snapshot::Restore(restore) => Box::pin(restore.run(session)).await,
        }
    }
}

/// Saves a backup to `path`. It is written to a temporary file and renamed only after verification, so a
/// failure leaves an existing backup intact.
async fn save(session: &Session, path: &Path, stale: bool) -> Result<Backup, Failure> {
    let write_error = |error: io::Error| Failure::cannot_write(path, &error);
    if path == Path::new("-") || path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(Failure::usage(format!("{} is not a regular file", path.display())));
    }

    let is_not_backup =
        |file: File| file.metadata().is_ok_and(|metadata| metadata.len() > 0) && !Backup::has_magic(file);
    if File::open(path).is_ok_and(is_not_backup) {
        let message = format!("{} already exists and is not a backup; choose another file", path.display());
        return Err(Failure::usage(message));
    }

    // The parent of a bare file name is the empty path.
    let dir = path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
    let mut file = NamedTempFile::new_in(dir).map_err(write_error)?;

    let client = if stale { session.client()?.with_stale_reads() } else { session.client()? };
    let mut snapshot = client.snapshot().await.map_err(|error| match error {
        Error::NoLeader { .. } => Failure::from(error).help("pass --stale to save one server's local state"),
        error => error.into(),
    })?;
    while let Some(chunk) = snapshot.next().await? {
        file.write_all(&chunk).map_err(write_error)?;
    }

    file.as_file().sync_all().map_err(write_error)?;
    let backup = read_backup(file.path())?;
    file.persist(path).map_err(|failed| write_error(failed.error))?;
    berth_durable::sync_parent(path).map_err(write_error)?;

    session.output.info(&format!("saved and verified {}", path.display()));
    if backup.metadata.authority.is_some() {
        session.output.info(
            "restoring also requires the `keys` directory from a server's data directory; store a \
             copy separately",
        );
    }
    Ok(backup)
}

pub(super) fn warn_of_missing_blobs(session: &Session, backup: &Backup) {
    if let Some(warning) = backup.warning() {
        session.output.warn(&warning);
    }
}

fn show(session: &Session, backup: &Backup) -> Result<Exit, Failure> {
    warn_of_missing_blobs(session, backup);

    let Backup { metadata: about, state, .. } = backup;
    let tables = state.tables();
    let cluster = ClusterId(about.cluster).to_string();
    let counts = [
        ("tenants", tables.tenants().len()),
        ("jobs", state.index().jobs().len()),
        ("runs", state.index().run_ids().len() + tables.summaries().len()),
        ("nodes", tables.nodes().len()),
        ("uploads", tables.manifests().len()),
        ("blobs", backup.blobs.len()),
        ("secrets", tables.secrets().len()),
        ("tokens", tables.tokens().len()),
    ];

    let text = || {
        let members: Vec<String> =
            about.members.iter().map(|(id, address)| format!("{id}={address}")).collect();
        key_values([
            ("cluster", cluster.clone()),
            ("epoch", tables.header.cluster_epoch.to_string()),
            ("as of", format!("{}, index {}", state.time().rfc3339(), about.index)),
            ("release", format!("{}, feature level {}", about.release, tables.header.feature_level)),
            ("members", members.join(", ")),
            ("CA", about.authority.clone().unwrap_or_else(|| "none".to_owned())),
            ("contents", counts.map(|(what, count)| format!("{what} {count}")).join(", ")),
        ])
    };

    let json = || {
        json!({
            "cluster_id": cluster,
            "cluster_epoch": tables.header.cluster_epoch,
            "as_of_ms": state.time().0,
            "index": about.index,
            "release": about.release,
            "feature_level": tables.header.feature_level,
            "members": about.members,
            "ca_fingerprint": about.authority,
            "missing_blobs": backup.missing_blobs(),
            "counts": std::collections::BTreeMap::from(counts),
        })
    };
    session.output.data(text, json)
}
