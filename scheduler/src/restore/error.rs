use std::io;
use std::path::PathBuf;

use berth_daemon::datadir;
use berth_raft::node;

use crate::{agreement, backup};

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
    Differs(#[from] agreement::Differs),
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
