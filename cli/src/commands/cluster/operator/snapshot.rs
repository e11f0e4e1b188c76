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
use crate::output::table::facts;
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// Write the state of the cluster to a file, with uploaded folders and without the keys
    Save {
        file: PathBuf,
        /// Also without a leader; the server may then lack the latest changes
        #[arg(long)]
        stale: bool,
        /// Also copy the logs of tasks into this directory, as far as it lacks them
        #[arg(long, value_name = "DIR")]
        logs: Option<PathBuf>,
    },
    /// Check that a backup is whole, and say what it holds; needs no server
    Inspect { file: PathBuf },
    /// Make the data directory of a first server from a backup; on its machine, as its user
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
            Snapshot::Restore(restore) => restore.run(session).await,
        }
    }
}

/// The file gets its name only after it was read back, so an earlier backup of that name survives a failure.
async fn save(session: &Session, path: &Path, stale: bool) -> Result<Backup, Failure> {
    let cannot = |error: io::Error| Failure::cannot_write(path, &error);
    if path == Path::new("-") || path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        return Err(Failure::usage(format!("{} is not a plain file; name one", path.display())));
    }
    let is_other = |file: File| file.metadata().is_ok_and(|found| found.len() > 0) && !Backup::begins(file);
    if File::open(path).is_ok_and(is_other) {
        return Err(Failure::usage(format!(
            "{} is there, and is no backup; name another file",
            path.display()
        )));
    }
    let dir = path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
    let mut file = NamedTempFile::new_in(dir).map_err(cannot)?;
    let client = if stale { session.client()?.reading_stale() } else { session.client()? };
    let mut snapshot = client.snapshot().await.map_err(|error| match error {
        Error::NoLeader { .. } => Failure::from(error).help("--stale saves what one server has"),
        error => error.into(),
    })?;
    while let Some(piece) = snapshot.next().await? {
        file.write_all(&piece).map_err(cannot)?;
    }
    file.as_file().sync_all().map_err(cannot)?;
    let backup = read_backup(file.path())?;
    file.persist(path).map_err(|failed| cannot(failed.error))?;
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(cannot)?;
    session.output.say(&format!("saved {} and read it back", path.display()));
    if backup.about.authority.is_some() {
        session
            .output
            .say("a restore also needs a copy of `keys` in the data directory of a server; keep that apart");
    }
    Ok(backup)
}

fn show(session: &Session, Backup { about, state }: &Backup) -> Result<Exit, Failure> {
    let (tables, cluster) = (state.tables(), ClusterId(about.cluster).to_string());
    let counts = [
        ("tenants", tables.tenants.len()),
        ("jobs", state.index().jobs.len()),
        ("runs", state.index().runs.len() + tables.summaries.len()),
        ("nodes", tables.nodes.len()),
        ("uploads", tables.uploads.len()),
        ("secrets", tables.secrets.len()),
        ("tokens", tables.tokens.len()),
    ];
    let text = || {
        let members: Vec<String> =
            about.members.iter().map(|(id, address)| format!("{id}={address}")).collect();
        facts([
            ("cluster", cluster.clone()),
            ("epoch", tables.header.cluster_epoch.to_string()),
            ("as of", format!("{}, entry {}", state.time().rfc3339(), about.index)),
            ("release", format!("{}, feature level {}", about.release, tables.header.feature_level)),
            ("members", members.join(", ")),
            ("authority", about.authority.clone().unwrap_or_else(|| "none".to_owned())),
            ("holds", counts.map(|(what, count)| format!("{what} {count}")).join(", ")),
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
            "authority": about.authority,
            "holds": std::collections::BTreeMap::from(counts),
        })
    };
    session.output.data(text, json)
}
