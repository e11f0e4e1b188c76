//! Hints that are cached between invocations.
//!
//! The server that responded last is tried first; a missing or wrong hint only costs time. After a cluster is
//! restored from a backup, its signed epoch is sent with each request, so that a server left over from before
//! the restore shuts down instead of handling the request.

use std::fs;
use std::path::PathBuf;

use berth_client::{Config, KnownEpoch};
use berth_proto::bearer;
use berth_tls::Fingerprint;

/// The path of a file in the user's cache directory.
fn cache_file(name: &str) -> Option<PathBuf> {
    let env_path = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = env_path("XDG_CACHE_HOME").or_else(|| Some(env_path("HOME")?.join(".cache")))?;
    Some(dir.join("berth").join(name))
}

/// Moves the server that responded last to the front.
pub(crate) fn last_server_first(mut servers: Vec<String>) -> Vec<String> {
    if servers.len() > 1
        && let Some(cached) = cache_file("answered").and_then(|path| fs::read_to_string(path).ok())
        && let Some(at) = servers.iter().position(|server| is_same_server(server, cached.trim()))
    {
        servers[..=at].rotate_right(1);
    }
    servers
}

/// Records the server that responded.
pub(crate) fn remember_server(server: &str) {
    let Some(path) = cache_file("answered") else { return };
    if fs::read_to_string(&path).is_ok_and(|cached| cached == server) {
        return;
    }
    // If this fails, the next command just uses the configured order.
    let _ = path.parent().map(fs::create_dir_all);
    let _ = fs::write(path, server);
}

pub(crate) fn is_same_server(one: &str, other: &str) -> bool {
    let normalize = |server: &str| server.trim_start_matches("http://").trim_end_matches('/').to_owned();
    normalize(one) == normalize(other)
}

/// Returns the cache file for the cluster epoch. There is one file per cluster CA, plus a shared one for
/// commands without a token.
fn epoch_path(token: Option<&str>) -> Option<PathBuf> {
    let ca = token.and_then(|token| bearer::split_token(token).1?.parse::<Fingerprint>().ok());
    cache_file(&ca.map_or_else(|| "epoch".to_owned(), |ca| format!("epoch-{ca}")))
}

pub(crate) fn load_epoch(token: Option<&str>) -> KnownEpoch {
    KnownEpoch::new(epoch_path(token).and_then(|path| fs::read_to_string(path).ok()).as_deref())
}

pub(crate) fn remember_epoch(config: &Config) {
    let Some((text, path)) = config.epoch.text().zip(epoch_path(config.token.as_deref())) else { return };
    if fs::read_to_string(&path).ok().is_none_or(|cached| cached != text) {
        // Ignore errors, because servers and agents also propagate the epoch.
        let _ = path.parent().map(fs::create_dir_all);
        let _ = berth_durable::write_private_file(&path, text.as_bytes());
    }
}
