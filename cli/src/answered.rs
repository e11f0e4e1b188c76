//! Which of several servers has answered the last command. The next one asks it first. It is only a hint: without the file, or
//! with a wrong one, commands take a moment longer.

use std::fs;
use std::path::PathBuf;

/// A file in which commands leave something for later ones.
pub(crate) fn cache_file(name: &str) -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = set("XDG_CACHE_HOME").or_else(|| Some(set("HOME")?.join(".cache")))?;
    Some(dir.join("berth").join(name))
}

/// The servers, with the one first that has answered last.
pub(crate) fn first(mut servers: Vec<String>) -> Vec<String> {
    if servers.len() > 1
        && let Some(known) = cache_file("answered").and_then(|path| fs::read_to_string(path).ok())
        && let Some(at) = servers.iter().position(|server| is_same(server, known.trim()))
    {
        servers[..=at].rotate_right(1);
    }
    servers
}

/// Notes that this server has answered.
pub(crate) fn remember(server: &str) {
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
