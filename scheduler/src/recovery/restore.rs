//! Creates the data directory of the server that starts a new cluster epoch, from a backup or from the log of one
//! surviving member. No server may run in the directory meanwhile.
//!
//! The first step writes a backup named `unfinished.backup`, and the last step moves it away. While that file exists, no
//! server starts, and the same command can be repeated.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_daemon::datadir::{self, DataDir};
use berth_raft::entry::EntryId;
use berth_raft::identity::{ClusterId, Identity};
use berth_raft::membership::{MemberId, Membership};
use berth_raft::node::{self, offline};
use berth_tls::{Dialer, Keys, write_private_file};
use futures_util::future::join_all;

use super::backup::{self, About, Backup};
use super::epoch_fencing::FORMER;
use crate::clock;
use crate::config::KEYS;
use crate::health::state_hash::{self, StateHashCheck};
use crate::raft_log::state_machine::Machine;

const UNFINISHED: &str = "unfinished.backup";
/// The new log begins so far behind the old one. Clients keep indexes, and must not take new entries for old ones.
const INDEX_GAP: u64 = 1_000_000_000;
/// Handles are made from the epoch, and must fit into the numbers of JSON. This is in the year 2242.
const EPOCH_MAX: u64 = 1 << 33;
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// A restore or recovery that was checked, and has changed nothing yet.
#[derive(Debug)]
pub struct Plan {
    dir: DataDir,
    pub backup: Backup,
    keys: Option<Keys>,
    /// The only member of the new epoch, and its address for peers.
    pub member: MemberId,
    pub address: String,
    /// The result is another cluster, for practice.
    trial: bool,
}

/// What has begun.
#[derive(Debug, Clone, Copy)]
pub struct Begun {
    pub cluster: ClusterId,
    pub epoch: u64,
}

/// Reads and checks the file of a backup.
///
/// # Errors
/// It cannot be read, or is not a whole backup.
pub fn read_backup(path: &Path) -> Result<Backup, Error> {
    Backup::read(File::open(path).map_err(at(path))?)
        .map_err(|source| Error::Backup { path: path.to_owned(), source })
}

pub(crate) fn check_finished(data_dir: &Path) -> Result<(), Error> {
    if data_dir.join(UNFINISHED).exists() { Err(Error::Unfinished) } else { Ok(()) }
}

impl Plan {
    /// Plans a restore into a directory without a log. Without `keys`, they must be in the directory already; a trial can
    /// do without any.
    ///
    /// # Errors
    /// The directory holds a server, or the keys are not those of the backup.
    pub fn restore(
        backup: Backup,
        data_dir: &Path,
        keys: Option<&Path>,
        (member, address): (MemberId, String),
        trial: bool,
    ) -> Result<Plan, Error> {
        let dir = DataDir::open(data_dir)?;
        let (own_keys, is_again) = (dir.join(KEYS), dir.join(UNFINISHED).exists());
        // Keys are never overwritten by others: they may be the last copy.
        let own = Keys::open(&own_keys)?.filter(|_| !is_again);
        let fits = |keys: &Keys| {
            backup.about.authority.as_ref().is_none_or(|known| *known == keys.fingerprint().to_string())
        };
        if (has_log(data_dir) && !is_again) || own.is_some_and(|own| trial || !fits(&own)) {
            return Err(Error::Occupied(data_dir.to_owned()));
        }
        let are_needed = keys.is_some() || (backup.about.authority.is_some() && !trial);
        let from = keys.map_or(own_keys, Path::to_owned);
        let keys =
            match Keys::open(&from)?.filter(|keys| keys.signs().is_some() && keys.for_secrets().is_some()) {
                None if are_needed => return Err(Error::NoKeys(from)),
                Some(keys) if are_needed && !fits(&keys) => return Err(Error::OtherKeys(from)),
                keys => keys,
            };
        Ok(Plan { dir, backup, keys, member, address, trial })
    }

    /// Plans the recovery of the server in a directory. It keeps its id and its address.
    ///
    /// # Errors
    /// The server runs, or has no state that can be trusted.
    pub fn recover(data_dir: &Path, even_if_replaced: bool) -> Result<Plan, Error> {
        let (unfinished, no_state) = (data_dir.join(UNFINISHED), || Error::NoState(data_dir.to_owned()));
        if !has_log(data_dir) && !unfinished.exists() {
            return Err(no_state());
        }
        let dir = DataDir::open(data_dir)?;
        StateHashCheck::check(data_dir)?;
        let keys = Keys::open(&dir.join(KEYS))?;
        if let Some(epoch) = keys.as_ref().and_then(Keys::replaced_by).filter(|_| !even_if_replaced) {
            return Err(Error::Replaced(epoch));
        }
        let backup = if unfinished.exists() {
            read_backup(&unfinished)?
        } else {
            let (identity, applier) = offline::read(data_dir, Machine::new())?;
            let about = About::new(&identity, applier.applied(), &applier.header().membership, keys.as_ref());
            Backup { about, state: applier.machine().state().clone() }
        };
        if keys.is_none() && backup.about.authority.is_some() {
            return Err(Error::Unfinished);
        }
        let member = backup.about.member;
        let address = backup.about.members.get(&member).ok_or_else(no_state)?.clone();
        Ok(Plan { dir, backup, keys, member, address, trial: false })
    }

    /// The addresses of former members at which a server of this cluster still answers.
    pub async fn still_running(&self) -> Vec<String> {
        let keys = self.keys.as_ref().filter(|keys| !keys.is_mixed());
        let dialer =
            keys.and_then(|keys| Dialer::trusting(keys.fingerprint(), None).ok()).unwrap_or(Dialer::Plain);
        let answers = self.backup.about.members.values().map(async |address| {
            tokio::time::timeout(ANSWER_WITHIN, dialer.connect(address)).await.ok()?.ok()?;
            Some(address.clone())
        });
        join_all(answers).await.into_iter().flatten().collect()
    }

    /// Writes the directory. Without `epoch`, that is the present second, so a second restore of the same backup gets a
    /// higher one. What the directory had stays in `before-EPOCH`. `drawn` is a random number.
    ///
    /// # Errors
    /// The epoch is too low, or a file cannot be written.
    pub fn carry_out(self, epoch: Option<u64>, drawn: u128) -> Result<Begun, Error> {
        let epoch = self.choose_epoch(epoch)?;
        let before = self.put_aside(epoch)?;
        let Plan { dir, backup: Backup { about, state }, keys, member, address, trial } = self;
        let keys = keys.map_or_else(|| Keys::found(&dir.join(KEYS), member), Ok)?;
        keys.begin_epoch(&dir.join(KEYS), member, epoch, trial)?.set_mixed(false)?;
        let former: Vec<String> =
            about.members.into_values().filter(|former| !trial && *former != address).collect();
        write_private_file(&dir.join(FORMER), former.join("\n").as_bytes()).map_err(at(dir.path()))?;

        let cluster = ClusterId(if trial { drawn } else { about.cluster });
        let identity = Identity { cluster, member, incarnation: epoch };
        let entry = EntryId { term: about.term + 1, index: about.index + INDEX_GAP };
        let membership = Membership::alone(member, address, about.next_member);
        offline::found(dir.path(), identity, membership, entry, Machine::from(state.restored(epoch)))?;
        sync(dir.path())?;
        fs::rename(dir.join(UNFINISHED), before.join("state.backup")).map_err(at(&before))?;
        sync(dir.path())?;
        Ok(Begun { cluster, epoch })
    }

    fn choose_epoch(&self, wanted: Option<u64>) -> Result<u64, Error> {
        let of_keys = self.keys.as_ref().map_or(0, |keys| keys.replaced_by().unwrap_or(keys.epoch()));
        let least = self.backup.state.tables().header.cluster_epoch.max(of_keys) + 1;
        let epoch = wanted.unwrap_or((clock::now().wall.0 / 1000).max(least));
        if (least..=EPOCH_MAX).contains(&epoch) {
            Ok(epoch)
        } else {
            Err(Error::Epoch { least, most: EPOCH_MAX })
        }
    }

    /// Marks the directory as unfinished, and moves its log away. Returns where that is now.
    fn put_aside(&self, epoch: u64) -> Result<PathBuf, Error> {
        let (unfinished, before) = (self.dir.join(UNFINISHED), self.dir.join(format!("before-{epoch}")));
        let pieces: io::Result<Vec<Vec<u8>>> = self.backup.pieces().collect();
        pieces
            .and_then(|pieces| write_private_file(&unfinished, &pieces.concat()))
            .map_err(at(&unfinished))?;
        fs::create_dir_all(before.join(KEYS)).map_err(at(&before))?;
        // After a command that was cut off, these may be other keys than the new ones, and their last copy.
        for key in fs::read_dir(self.dir.join(KEYS)).into_iter().flatten().flatten() {
            let (from, to) = (key.path(), before.join(KEYS).join(key.file_name()));
            if from.is_file() && !to.exists() {
                fs::read(&from).and_then(|bytes| write_private_file(&to, &bytes)).map_err(at(&from))?;
            }
        }
        for name in offline::FILES.into_iter().filter(|name| self.dir.join(name).exists()) {
            fs::rename(self.dir.join(name), before.join(name)).map_err(at(&before))?;
        }
        Ok(before)
    }
}

fn has_log(data_dir: &Path) -> bool {
    offline::FILES.iter().any(|name| data_dir.join(name).exists())
}

fn sync(dir: &Path) -> Result<(), Error> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir))
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> Error + '_ {
    |source| Error::File { path: path.to_owned(), source }
}

/// Why a data directory was not restored or recovered.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    DataDir(#[from] datadir::Error),
    #[error(transparent)]
    Member(#[from] node::StartError),
    #[error(transparent)]
    Keys(#[from] berth_tls::Error),
    #[error(transparent)]
    Differs(#[from] state_hash::Differs),
    #[error("cannot use {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("cannot use {}", path.display())]
    Backup { path: PathBuf, source: backup::Error },
    #[error("{} holds a server already; move it aside, or name an empty directory with --data-dir", .0.display())]
    Occupied(PathBuf),
    #[error("{} holds no state of a server; name the data directory of the survivor with --data-dir", .0.display())]
    NoState(PathBuf),
    #[error(
        "a backup does not have the keys of its cluster, and {} does not have them either; name a copy of the whole \
         directory `keys` of any server with --keys",
        .0.display()
    )]
    NoKeys(PathBuf),
    #[error("the keys in {} belong to another cluster than the backup; use other keys or another directory", .0.display())]
    OtherKeys(PathBuf),
    #[error(
        "the cluster was restored without this server (epoch {0}), and a recovery from it would stop that cluster. If you \
         want that, give a higher epoch with --epoch"
    )]
    Replaced(u64),
    #[error("the epoch must be from {least} to {most}")]
    Epoch { least: u64, most: u64 },
    #[error(
        "`berth operator snapshot restore` or `berth operator recover` was cut off in this data directory; run it again"
    )]
    Unfinished,
}
