//! Carries the statement of a restored cluster from one command to the next. A server from before the restore then stops
//! instead of taking the command.

use std::fs;
use std::path::PathBuf;

use berth_client::{Config, KnownEpoch};
use berth_proto::bearer;
use berth_tls::Fingerprint;

use crate::answered::cache_file;

/// There is a file for each authority, and one for all commands without a token.
fn path(token: Option<&str>) -> Option<PathBuf> {
    let authority = token.and_then(|token| bearer::parts(token).1?.parse::<Fingerprint>().ok());
    cache_file(&authority.map_or_else(|| "epoch".to_owned(), |authority| format!("epoch-{authority}")))
}

pub(crate) fn load(token: Option<&str>) -> KnownEpoch {
    KnownEpoch::new(path(token).and_then(|path| fs::read_to_string(path).ok()).as_deref())
}

pub(crate) fn remember(config: &Config) {
    let Some((text, path)) = config.epoch.text().zip(path(config.token.as_deref())) else { return };
    if fs::read_to_string(&path).ok().is_none_or(|known| known != text) {
        // Servers and agents carry it too, so a user without a cache loses little.
        let _ = path.parent().map(fs::create_dir_all);
        let _ = berth_tls::write_private_file(&path, text.as_bytes());
    }
}
