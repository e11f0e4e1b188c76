//! Layered configuration. In order of precedence: flags, `BERTH_*` environment variables, a TOML file, and
//! defaults. The origin of every value is tracked.
//!
//! Each binary has one typed configuration tree, whose default value defines every key and its type. Unknown
//! keys in the file are rejected, and all errors are reported together. An unknown variable is only a warning,
//! because platforms such as Kubernetes set variables of their own:
//!
//! ```
//! use berth_daemon::config::{self, Flag, Sections};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Debug, Default, Serialize, Deserialize)]
//! struct Config { server: Server }
//!
//! #[derive(Debug, Serialize, Deserialize)]
//! struct Server { listen: std::net::SocketAddr, tick_ms: u64 }
//!
//! impl Default for Server {
//!     fn default() -> Self {
//!         Self { listen: "127.0.0.1:7480".parse().expect("well-formed"), tick_ms: 50 }
//!     }
//! }
//!
//! impl Sections for Config {}
//!
//! let env = [("BERTH_SERVER_TICK_MS".to_owned(), "100".to_owned())];
//! let flags = vec![Flag::new("server.listen", "--listen", "127.0.0.1:0")];
//! let loaded = config::load::<Config>(None, env.into_iter(), flags)?;
//! assert_eq!(loaded.show(), "\
//! server.listen = \"127.0.0.1:0\"  # from flag --listen
//! server.tick_ms = 100           # from env BERTH_SERVER_TICK_MS
//! ");
//! # Ok::<(), config::Error>(())
//! ```
//!
//! The caller validates constraints between values, and uses [`Loaded::problem`] to report an error with the
//! key's origin.

mod error;
mod file;
mod keys;
mod loaded;
mod text;

pub use error::{Error, Origin, Problem};
pub use keys::Kind;
pub use loaded::Loaded;

use std::collections::BTreeMap;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use toml::Value;

use self::keys::Keys;
use self::loaded::Setting;

/// The prefix of environment variables that set configuration keys.
const PREFIX: &str = "BERTH_";

/// `BERTH_*` variables that are meant for tasks, clients, tests or benchmarks rather than daemons, and so cause
/// no warning. A trailing `*` is a wildcard.
const NOT_CONFIG: &[&str] = &[
    "BERTH_TASK*",
    "BERTH_RUN_*",
    "BERTH_JOB*",
    "BERTH_ATTEMPT*",
    "BERTH_OUTPUT*",
    "BERTH_PARAM_*",
    "BERTH_LOGICAL_DATE",
    "BERTH_AFTER_RUN",
    "BERTH_CLUSTER",
    "BERTH_TRIAL_OF",
    "BERTH_VARIANT",
    "BERTH_NODE",
    "BERTH_SOCK",
    "BERTH_PORT_*",
    "BERTH_TENANT",
    "BERTH_SERVER",
    "BERTH_TOKEN",
    "BERTH_CONTEXT",
    "BERTH_CA_FILE",
    "BERTH_SERVERS",
    "BERTH_CONFIG",
    "BERTH_SHIM_*",
    "BERTH_TEST_*",
    "BERTH_BENCH_*",
    "BERTH_SIM_*",
];

/// The root of a binary's configuration. Its `Default` value is serialized to discover the keys and their
/// defaults.
pub trait Sections: Serialize + DeserializeOwned + Default {
    /// Declares the keys whose type cannot be inferred from the default configuration: `Option` keys, and
    /// tables with arbitrary keys ([`Kind::Map`]).
    const OPTIONAL: &'static [(&'static str, Kind)] = &[];

    /// The keys that hold amounts, or tables of them. An amount is a string such as `"500m"`, but needs no quotes
    /// if it has no unit.
    const AMOUNTS: &'static [&'static str] = &[];

    /// Alternative environment variables for keys, as `(variable, dotted key)`. A key's standard variable
    /// takes precedence.
    const ALIASES: &'static [(&'static str, &'static str)] = &[];
}

/// A value given on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flag {
    key: &'static str,
    name: &'static str,
    value: String,
}

impl Flag {
    /// Creates a flag value. `key` is the dotted key to set, and `name` is the flag as typed (`--listen`). A
    /// list flag can be repeated, and each value can contain comma-separated items.
    pub fn new(key: &'static str, name: &'static str, value: impl ToString) -> Self {
        Self { key, name, value: value.to_string() }
    }
}

/// Returns this process's `BERTH_*` environment variables.
pub fn environment() -> impl Iterator<Item = (String, String)> {
    // Convert lossily, because `std::env::vars` panics on a value that is not UTF-8.
    std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()))
        .filter(|(name, _)| name.starts_with(PREFIX))
}

/// Reads and merges all layers.
///
/// # Errors
/// Returns [`Error::Read`] if the file cannot be read, or [`Error::Invalid`] with all syntax errors, unknown
/// keys and type errors.
///
/// # Panics
/// Panics if the tree's default cannot be serialized as TOML, two keys map to the same variable, or a flag
/// refers to an unknown key.
pub fn load<T: Sections>(
    file: Option<&Path>,
    env: impl Iterator<Item = (String, String)>,
    flags: Vec<Flag>,
) -> Result<Loaded<T>, Error> {
    let keys = Keys::of::<T>();
    let mut problems = Vec::new();
    let env: Vec<(String, String)> = env.collect();
    let warnings = env.iter().filter_map(|(name, _)| check_variable(name, &keys)).collect();

    // Each layer overrides those before it.
    let mut overrides: BTreeMap<String, Setting> = BTreeMap::new();
    if let Some(path) = file {
        overrides.extend(file::read(path, &keys, &mut problems)?);
    }
    overrides.extend(from_aliases(&env, T::ALIASES, &keys, &mut problems));
    overrides.extend(from_env(env.into_iter(), &keys, &mut problems));
    overrides.extend(from_flags(flags, &keys, &mut problems));

    loaded::merge(&keys, overrides, problems, warnings)
}

/// Returns a warning if a variable looks like a setting, but is none.
fn check_variable(name: &str, keys: &Keys) -> Option<Problem> {
    let matches = |pattern: &&str| match pattern.strip_suffix('*') {
        Some(start) => name.starts_with(start),
        None => name == *pattern,
    };
    if !name.starts_with(PREFIX) || keys.by_variable(name).is_some() || NOT_CONFIG.iter().any(matches) {
        return None;
    }

    let hint = keys.closest_variable(name).map(|suggestion| format!("did you mean {suggestion}?"));
    Some(Problem::new(Origin::Env { name: name.to_owned() }, "ignoring an unknown setting".to_owned(), hint))
}

/// Reads the settings that are given through alias environment variables.
///
/// # Panics
/// Panics if an alias refers to an unknown key.
fn from_aliases(
    env: &[(String, String)],
    aliases: &[(&str, &str)],
    keys: &Keys,
    problems: &mut Vec<Problem>,
) -> Vec<(String, Setting)> {
    let mut found = Vec::new();
    for (variable, key) in aliases {
        let kind = keys.kind(key).unwrap_or_else(|| panic!("{variable} sets the unknown key {key}"));
        let Some((name, value)) = env.iter().find(|(name, value)| name == variable && !value.is_empty())
        else {
            continue;
        };

        let origin = Origin::Env { name: name.clone() };
        match text::parse(value, kind) {
            Ok(value) => found.push(((*key).to_owned(), Setting { value, origin })),
            Err(message) => problems.push(Problem::new(origin, message, None)),
        }
    }
    found
}

fn from_env(
    env: impl Iterator<Item = (String, String)>,
    keys: &Keys,
    problems: &mut Vec<Problem>,
) -> Vec<(String, Setting)> {
    let mut found = Vec::new();
    for (name, value) in env {
        let Some((key, kind)) = keys.by_variable(&name) else { continue };

        // Templates leave the variable of an unused setting empty.
        if value.is_empty() {
            continue;
        }

        let origin = Origin::Env { name };
        match text::parse(&value, kind) {
            Ok(value) => found.push((key.to_owned(), Setting { value, origin })),
            Err(message) => problems.push(Problem::new(origin, message, None)),
        }
    }
    found
}

fn from_flags(flags: Vec<Flag>, keys: &Keys, problems: &mut Vec<Problem>) -> BTreeMap<String, Setting> {
    let mut found: BTreeMap<String, Setting> = BTreeMap::new();
    for Flag { key, name, value } in flags {
        let kind = keys.kind(key).unwrap_or_else(|| panic!("the flag {name} sets the unknown key {key}"));
        let origin = Origin::Flag { name: name.to_owned() };
        let value = match text::parse(&value, kind) {
            Ok(value) => value,
            Err(message) => {
                problems.push(Problem::new(origin, message, None));
                continue;
            }
        };

        // A repeated list flag adds to the list. Of any other flag, the last value counts.
        match (found.get_mut(key), value) {
            (Some(Setting { value: Value::Array(all), .. }), Value::Array(more)) => all.extend(more),
            (_, value) => {
                found.insert(key.to_owned(), Setting { value, origin });
            }
        }
    }
    found
}

#[cfg(test)]
mod tests;
