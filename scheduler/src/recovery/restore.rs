//! Creates the data directory of the server that starts a new cluster epoch, from a backup or from the log of
//! one surviving member. No server may be running in the directory.
//!
//! The first step writes a backup named `unfinished.backup`, and the last step moves it away. While that file
//! exists, the server refuses to start and the command can be rerun.
//!
//! `Plan::restore` (from a backup) and `Plan::recover` (from a log) validate the request, and `execute`
//! writes the new log, with this server as its only member. The *cluster epoch* is a number that each restore
//! raises. A former server that learns of a higher epoch is *fenced*: it stops, so that two clusters do not
//! control the same nodes. A *trial* restore is a drill, which gets a new cluster ID and leaves the original
//! cluster running.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_daemon::datadir::{self, DataDir};
use berth_durable::write_private_file;
use berth_raft::entry::EntryId;
use berth_raft::identity::{ClusterId, Identity};
use berth_raft::membership::{MemberId, Membership};
use berth_raft::node::{self, offline};
use berth_tls::{Credentials, Dialer};
use berth_types::time::Millis;
use futures_util::future::join_all;

use super::backup::{self, Backup, Metadata};
use super::epoch_fencing::FORMER_SERVERS_FILE;
use crate::auth::KEYS;
use crate::blobs::Disk;
use crate::clock;
use crate::health::state_hash::{self, StateHashCheck};
use crate::raft_log::state_machine::ClusterStateMachine;

const UNFINISHED: &str = "unfinished.backup";
/// Marks the data directory of a trial restore, whose server must not take part in the real cluster's formation.
pub const TRIAL_MARKER: &str = "trial";
/// The gap between the last index of the old log and the first index of the new one. It keeps clients that
/// remember a log index from mistaking new entries for old ones.
const INDEX_GAP: u64 = 1_000_000_000;
/// Maximum cluster epoch. It takes up half of a tenant ID, and the handles that are derived from it must be exactly
/// representable as JSON numbers. Epochs default to the current Unix time, which reaches this limit in the year 2106.
const EPOCH_MAX: u64 = (1 << 32) - 1;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A restore or recovery that has been validated but not yet executed.
#[derive(Debug)]
pub struct Plan {
    dir: DataDir,
    pub backup: Backup,
    keys: Option<Credentials>,
    /// The only member of the restored cluster.
    pub member: MemberId,
    pub address: String,
    /// Whether to create a separate cluster, for a restore drill.
    trial: bool,
    /// Whether the state comes from the log of a standby.
    promotes: bool,
}

/// The cluster and epoch that a restore has created.
#[derive(Debug, Clone, Copy)]
pub struct Restored {
    pub cluster: ClusterId,
    pub epoch: u64,
}

/// Reads and verifies a backup file.
///
/// # Errors
/// Fails if the file is unreadable or not a complete backup.
pub fn read_backup(path: &Path) -> Result<Backup, Error> {
    read_and_extract(path, None)
}

fn read_and_extract(path: &Path, extract_to: Option<&Disk>) -> Result<Backup, Error> {
    let backup = Backup::read(File::open(path).map_err(file_error(path))?, extract_to)
        .map_err(|source| Error::Backup { path: path.to_owned(), source })?;
    Ok(Backup { path: Some(path.to_owned()), ..backup })
}

/// Returns whether a data directory has any part of a Raft log, or an unfinished restore.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn has_state(data_dir: &Path) -> Result<bool, Error> {
    Ok(has_log(data_dir)? || exists(&data_dir.join(UNFINISHED))?)
}

/// Returns `true` if a trial restore has written a data directory.
pub(crate) fn is_trial(data_dir: &Path) -> Result<bool, Error> {
    exists(&data_dir.join(TRIAL_MARKER))
}

/// Checks that no restore or recovery was interrupted in a data directory.
///
/// # Errors
/// Fails if one was, or if the directory cannot be read.
pub fn check_finished(data_dir: &Path) -> Result<(), Error> {
    if exists(&data_dir.join(UNFINISHED))? { Err(Error::Unfinished) } else { Ok(()) }
}

impl Plan {
    /// Plans a restore into a directory that has no log. If `keys` is `None`, the keys must already be in the
    /// directory; a trial restore needs none.
    ///
    /// # Errors
    /// Fails if the directory already contains a server, or if the keys do not match the backup.
    pub fn restore(
        backup: Backup,
        data_dir: &Path,
        keys: Option<&Path>,
        member: MemberId,
        address: String,
        trial: bool,
    ) -> Result<Plan, Error> {
        let dir = DataDir::open(data_dir)?;
        let own_keys = dir.join(KEYS);
        let is_retry = exists(&dir.join(UNFINISHED))?;

        // Never overwrite existing keys with different ones, because they may be the only remaining copy.
        let own = Credentials::open(&own_keys)?;
        let matches_backup = |keys: &Credentials| backup.metadata.is_covered_by(keys);
        let has_other_keys = own.is_some_and(|own| trial || !matches_backup(&own));
        if !is_retry && (has_log(data_dir)? || has_other_keys) {
            return Err(Error::Occupied(data_dir.to_owned()));
        }

        let keys_required = keys.is_some() || (backup.metadata.authority.is_some() && !trial);
        let from = keys.map_or(own_keys, Path::to_owned);
        let keys = match Credentials::open(&from)?.filter(|keys| keys.keyring().signer().is_some()) {
            None if keys_required => return Err(Error::NoKeys(from)),
            Some(keys) if keys_required && !matches_backup(&keys) => return Err(Error::OtherKeys(from)),
            keys => keys,
        };

        Ok(Plan { dir, backup, keys, member, address, trial, promotes: false })
    }

    /// Plans the recovery of a cluster from the data directory of one surviving server. The server keeps its
    /// ID and address.
    ///
    /// # Errors
    /// Fails if the server is running or has no trustworthy state.
    pub fn recover(data_dir: &Path, even_if_fenced: bool) -> Result<Plan, Error> {
        let unfinished = data_dir.join(UNFINISHED);
        let no_state = || Error::NoState(data_dir.to_owned());
        if !has_log(data_dir)? && !exists(&unfinished)? {
            return Err(no_state());
        }

        let dir = DataDir::open(data_dir)?;
        StateHashCheck::check(data_dir)?;
        let keys = Credentials::open(&dir.join(KEYS))?;
        if !even_if_fenced && let Some(epoch) = keys.as_ref().and_then(Credentials::fenced_by) {
            return Err(Error::Fenced(epoch));
        }

        let backup = if exists(&unfinished)? {
            read_backup(&unfinished)?
        } else {
            let (identity, applier) = offline::read(data_dir, ClusterStateMachine::new())?;
            let metadata =
                Metadata::new(&identity, applier.applied(), &applier.header().membership, keys.as_ref());
            Backup::new(metadata, applier.machine().state().clone())
        };
        if keys.is_none() && backup.metadata.authority.is_some() {
            return Err(Error::Unfinished);
        }

        let member = backup.metadata.member;
        let address = backup.metadata.members.get(&member).ok_or_else(no_state)?.clone();
        let promotes = backup.metadata.standby;
        Ok(Plan { dir, backup, keys, member, address, trial: false, promotes })
    }

    /// Returns the addresses of the servers from before the restore that are still running.
    pub async fn still_running(&self) -> Vec<String> {
        // A plain connection finds every server, so it also serves if the mode is unknown.
        let keys = self.keys.as_ref().filter(|keys| matches!(keys.is_mixed(), Ok(false)));
        let dialer =
            keys.and_then(|keys| berth_tls::dialer(keys.fingerprint(), None).ok()).unwrap_or(Dialer::Plain);

        let probes = self.backup.metadata.members.values().map(async |address| {
            tokio::time::timeout(PROBE_TIMEOUT, dialer.connect(address)).await.ok()?.ok()?;
            Some(address.clone())
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Writes the data directory and preserves its previous contents in `before-EPOCH`. `epoch` defaults to
    /// the current Unix time, so that a second restore of the same backup gets a higher epoch. For a trial
    /// restore, `random` is used as the new cluster ID and identity.
    ///
    /// # Errors
    /// Fails if the epoch is out of range or a file cannot be written.
    pub fn execute(self, epoch: Option<u64>, random: u128) -> Result<Restored, Error> {
        let epoch = self.choose_epoch(epoch)?;
        if let Some(path) = &self.backup.path
            && !self.backup.blobs.is_empty()
        {
            read_and_extract(path, Some(&Disk::new(self.dir.path())))?;
        }

        let before = self.archive_old_state(epoch)?;
        let Plan { dir, backup: Backup { metadata, state, .. }, keys, member, address, trial, promotes } =
            self;
        let keys = match keys {
            Some(keys) => keys,
            None => Credentials::bootstrap(&dir.join(KEYS), member)?,
        };
        keys.begin_epoch(&dir.join(KEYS), member, epoch, trial)?;

        // The new server will tell these servers to stop. A drill must leave them running.
        let former: Vec<String> =
            metadata.members.into_values().filter(|former| !trial && *former != address).collect();
        write_private_file(&dir.join(FORMER_SERVERS_FILE), former.join("\n").as_bytes())
            .map_err(file_error(dir.path()))?;

        if trial {
            write_private_file(&dir.join(TRIAL_MARKER), &[]).map_err(file_error(dir.path()))?;
        }

        let cluster = ClusterId(if trial { random } else { metadata.cluster });
        let identity = Identity { cluster, member, incarnation: epoch };
        let entry = EntryId { term: metadata.term + 1, index: metadata.index + INDEX_GAP };
        let membership = Membership::single(member, address, metadata.next_member);
        let state = if promotes {
            state.promoted(epoch, metadata.fence_after.map(Millis::from))
        } else {
            state.restored(epoch)
        };
        let state = state.identified(random, trial);
        offline::initialize(dir.path(), identity, membership, entry, ClusterStateMachine::from(state))?;

        // The new log must be durable before the marker of an unfinished restore goes away.
        sync(dir.path())?;
        fs::rename(dir.join(UNFINISHED), before.join("state.backup")).map_err(file_error(&before))?;
        sync(dir.path())?;
        Ok(Restored { cluster, epoch })
    }

    /// Returns the new epoch, which must exceed that of the backup and any epoch that the keys have recorded.
    fn choose_epoch(&self, requested: Option<u64>) -> Result<u64, Error> {
        let keys_epoch = self.keys.as_ref().map_or(0, |keys| keys.fenced_by().unwrap_or(keys.epoch()));
        let min = self.backup.state.tables().header.cluster_epoch.max(keys_epoch) + 1;

        let epoch = requested.unwrap_or((clock::now().wall.0 / 1000).max(min));
        if (min..=EPOCH_MAX).contains(&epoch) { Ok(epoch) } else { Err(Error::Epoch { min, max: EPOCH_MAX }) }
    }

    /// Marks the directory as having an unfinished restore, and archives its Raft log. Returns the log's new
    /// location.
    fn archive_old_state(&self, epoch: u64) -> Result<PathBuf, Error> {
        let unfinished = self.dir.join(UNFINISHED);
        let before = self.dir.join(format!("before-{epoch}"));

        // The marker is itself a backup of the state, from which a rerun can continue once the log has been
        // moved away. It omits the blobs (uploaded files and large outputs), which are already in the data
        // directory.
        let mut bytes = Vec::new();
        self.backup
            .write(|_| Ok(None::<File>), |piece| bytes.write_all(&piece))
            .and_then(|()| write_private_file(&unfinished, &bytes))
            .map_err(file_error(&unfinished))?;

        fs::create_dir_all(before.join(KEYS)).map_err(file_error(&before))?;
        // Archive the existing keys too. After an interrupted restore, they may differ from the new ones and
        // be the only remaining copy.
        copy_missing_keys(&self.dir.join(KEYS), &before.join(KEYS))?;

        for name in offline::FILES {
            let path = self.dir.join(name);
            if exists(&path)? {
                fs::rename(path, before.join(name)).map_err(file_error(&before))?;
            }
        }

        Ok(before)
    }
}

/// Copies the files that `archive` does not have yet. `keys_dir` need not exist.
fn copy_missing_keys(keys_dir: &Path, archive: &Path) -> Result<(), Error> {
    let entries = match fs::read_dir(keys_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        listed => listed.map_err(file_error(keys_dir))?,
    };

    for entry in entries {
        let entry = entry.map_err(file_error(keys_dir))?;
        let from = entry.path();
        let to = archive.join(entry.file_name());
        let is_file = exists(&from)? && from.metadata().map_err(file_error(&from))?.is_file();
        if is_file && !exists(&to)? {
            let bytes = fs::read(&from).map_err(file_error(&from))?;
            write_private_file(&to, &bytes).map_err(file_error(&to))?;
        }
    }

    Ok(())
}

fn has_log(data_dir: &Path) -> Result<bool, Error> {
    for name in offline::FILES {
        if exists(&data_dir.join(name))? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn exists(path: &Path) -> Result<bool, Error> {
    path.try_exists().map_err(file_error(path))
}

fn sync(dir: &Path) -> Result<(), Error> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(file_error(dir))
}

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> Error + '_ {
    |source| Error::File { path: path.to_owned(), source }
}

/// A restore or recovery failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    DataDir(#[from] datadir::Error),
    #[error(transparent)]
    Member(#[from] node::StartError),
    #[error(transparent)]
    Keys(#[from] berth_tls::Error),
    #[error(transparent)]
    StateHash(#[from] state_hash::CheckError),
    #[error("cannot use {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("cannot use {}", path.display())]
    Backup { path: PathBuf, source: backup::Error },
    #[error("{} already contains a server's data; move it elsewhere, or pass an empty directory with \
            --data-dir", .0.display())]
    Occupied(PathBuf),
    #[error("{} contains no server state; pass the surviving server's data directory with --data-dir", .0.display())]
    NoState(PathBuf),
    #[error(
        "backups do not include the cluster's keys, and {} does not contain them; pass a copy of \
         any server's entire `keys` directory with --keys",
        .0.display()
    )]
    NoKeys(PathBuf),
    #[error("the keys in {} belong to a different cluster than the backup, or predate a rotation; use a newer copy of \
        a server's `keys` directory", .0.display())]
    OtherKeys(PathBuf),
    #[error(
        "the cluster was restored without this server (epoch {0}), and recovering from this server \
            would stop the restored cluster. To do so anyway, pass a higher epoch with --epoch"
    )]
    Fenced(u64),
    #[error("the epoch must be between {min} and {max}")]
    Epoch { min: u64, max: u64 },
    #[error(
        "`berth operator snapshot restore` or `berth operator recover` was interrupted in this data \
         directory; run it again"
    )]
    Unfinished,
}
