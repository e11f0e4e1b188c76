//! Hints that are cached between invocations.
//!
//! The server that responded last is tried first; a missing or wrong hint only costs time. The signed epoch of a
//! restored cluster is sent with each request, so that a server from before the restore stops instead of accepting it.

use std::fs;
use std::path::PathBuf;

use berth_client::{Config, KnownEpoch};
use berth_proto::bearer;
use berth_tls::Fingerprint;

/// A file in which commands leave something for later ones.
fn cache_file(name: &str) -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = set("XDG_CACHE_HOME").or_else(|| Some(set("HOME")?.join(".cache")))?;
    Some(dir.join("berth").join(name))
}

/// The servers, with the one first that has answered last.
pub(crate) fn last_server_first(mut servers: Vec<String>) -> Vec<String> {
    if servers.len() > 1
        && let Some(known) = cache_file("answered").and_then(|path| fs::read_to_string(path).ok())
        && let Some(at) = servers.iter().position(|server| is_same(server, known.trim()))
    {
        servers[..=at].rotate_right(1);
    }
    servers
}

/// Notes that this server has answered.
pub(crate) fn remember_server(server: &str) {
    let Some(path) = cache_file("answered") else { return };
    if fs::read_to_string(&path).is_ok_and(|known| known == server) {
        return;
    }
    // Without a place for it, the next command asks in the usual order.
    let _ = path.parent().map(fs::create_dir_all);
    let _ = fs::write(path, server);
}

pub(crate) fn is_same(one: &str, other: &str) -> bool {
    let plain = |server: &str| server.trim_start_matches("http://").trim_end_matches('/').to_owned();
    plain(one) == plain(other)
}

/// There is a file for each authority, and one for all commands without a token.
fn epoch_path(token: Option<&str>) -> Option<PathBuf> {
    let authority = token.and_then(|token| bearer::parts(token).1?.parse::<Fingerprint>().ok());
    cache_file(&authority.map_or_else(|| "epoch".to_owned(), |authority| format!("epoch-{authority}")))
}

pub(crate) fn load_epoch(token: Option<&str>) -> KnownEpoch {
    KnownEpoch::new(epoch_path(token).and_then(|path| fs::read_to_string(path).ok()).as_deref())
}

pub(crate) fn remember_epoch(config: &Config) {
    let Some((text, path)) = config.epoch.text().zip(epoch_path(config.token.as_deref())) else { return };
    if fs::read_to_string(&path).ok().is_none_or(|known| known != text) {
        // Servers and agents carry it too, so a user without a cache loses little.
        let _ = path.parent().map(fs::create_dir_all);
        let _ = berth_tls::write_private_file(&path, text.as_bytes());
    }
}
