//! The logs of tasks in a backup: a directory with the same packs as a server has.

use std::path::Path;
use std::{fs, io};

use berth_logstore::limits::Limits;
use berth_logstore::pack::PackName;
use berth_logstore::store::Store;
use berth_scheduler::logs;

use crate::failure::Failure;
use crate::output::units;
use crate::session::Session;

/// Adds to a directory what it lacks. Deletes nothing there.
pub(super) async fn save(session: &Session, dir: &Path) -> Result<(), Failure> {
    let cannot = |error: io::Error| Failure::cannot_write(dir, &error);
    let (client, mut store, mut copied) =
        (session.client()?, Store::open(dir, Limits::default()).map_err(cannot)?, 0);
    for (text, length) in client.packs().await? {
        let later = || {
            Failure::usage(format!("this release does not know the pack `{text}`; use that of the servers"))
        };
        let name = PackName::parse(&text).ok_or_else(later)?;
        let mut offset = store.catalog().length_of(name.id);
        while offset < length {
            store.extend(name.clone(), offset, client.read_pack(&text, offset).await?).map_err(cannot)?;
            let grown = store.catalog().length_of(name.id) - offset;
            // The server has deleted it meanwhile.
            if grown == 0 {
                break;
            }
            offset += grown;
            copied += u64::from(grown);
        }
    }
    session.output.say(&format!("added {} of logs to {}", units::bytes(copied), dir.display()));
    Ok(())
}

/// The packs of a directory that was saved.
pub(super) fn find(dir: &Path) -> Result<Vec<PackName>, Failure> {
    PackName::all_in(dir).ok().filter(|packs| !packs.is_empty()).ok_or_else(|| {
        Failure::usage(format!("there are no saved logs in {}", dir.display()))
            .help("name the directory of `berth operator snapshot save --logs`, or leave out --logs")
    })
}

/// Copies the packs into a data directory. The server lists them at its start.
pub(super) fn restore(dir: &Path, data_dir: &Path) -> Result<(), Failure> {
    let (packs, to) = (find(dir)?, data_dir.join(logs::DIR));
    let copy = |()| packs.iter().try_for_each(|pack| fs::copy(pack.path(dir), pack.path(&to)).map(drop));
    fs::create_dir_all(&to).and_then(copy).map_err(|error| {
        Failure::other(format!("the state is restored, but not all logs: {error}")).help(format!(
            "copy the files of {} to {} before you start the server",
            dir.display(),
            to.display()
        ))
    })
}
