//! The `[server.backup]` section.

use std::fs::File;
use std::path::{self, Path, PathBuf};
use std::time::Duration;

use berth_scheduler::recovery::scheduled_backups::{Config, Connection};
use berth_transfer_spec::Store;
use serde::{Deserialize, Serialize};

use crate::args::duration::DurationArg;
use crate::failure::Failure;
use crate::transfer_program::{self, connection_of};

// Applied late, so that setting either one without `to` is an error even if the value is the default.
pub(super) const DEFAULT_INTERVAL: DurationArg = DurationArg::from_secs(3600);
pub(super) const DEFAULT_GENERATIONS: u32 = 48;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Backup {
    /// Directory for scheduled backups, as an absolute path or a URI such as `s3://CONNECTION/BUCKET/berth/`.
    /// Setting it enables them. Use the same value on all servers.
    pub(crate) to: Option<String>,
    /// File with the connection that `to` names, as written by `berth connection set --local`.
    pub(crate) connection_file: Option<PathBuf>,
    /// File with the key that encrypts the backups, as written by `berth transfer keygen`. Use the same key on all
    /// servers, and keep a copy outside the cluster.
    pub(crate) key_file: Option<PathBuf>,
    /// Time between backups, from 1s to 7d. Defaults to 1h.
    pub(crate) interval: Option<DurationArg>,
    /// Number of backups to retain, from 1 to 1000. Defaults to 48.
    pub(crate) generations: Option<u32>,
}

impl Backup {
    /// Checks the settings without reading any file. On failure, returns the invalid key and the reason.
    pub(crate) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if *self == Backup::default() {
            return Ok(());
        }

        let to = self.to.as_deref().ok_or(("server.backup.to", "scheduled backups require this setting"))?;
        let has_connection = connection_of(to).is_some();
        let is_usable =
            Store::of(to).is_some_and(Store::has_files) && (has_connection || Path::new(to).is_absolute());
        if !is_usable || !to.ends_with('/') {
            return Err((
                "server.backup.to",
                "use an absolute path or an az, s3, gs, sftp or hdfs URI that ends in `/`",
            ));
        }

        if has_connection != self.connection_file.is_some() {
            return Err((
                "server.backup.connection_file",
                "set it if `to` is a URI, and omit it if `to` is a path",
            ));
        }

        // Agents retain the attempt records that a restore needs for seven days.
        let intervals = Duration::from_secs(1)..=Duration::from_secs(7 * 86_400);
        if self.interval.is_some_and(|interval| !intervals.contains(&interval.get())) {
            return Err(("server.backup.interval", "use a value from 1s to 7d"));
        }
        if self.generations.is_some_and(|generations| !(1..=1000).contains(&generations)) {
            return Err(("server.backup.generations", "use a value from 1 to 1000"));
        }
        Ok(())
    }

    /// Returns the server's configuration, or `None` if scheduled backups are disabled. A missing file is an error
    /// at startup, because a follower would otherwise only find out after a failover.
    pub(crate) fn load(&self) -> Result<Option<Config>, Failure> {
        let Some(to) = &self.to else { return Ok(None) };

        let mut connection = None;
        if let Some((_, name)) = connection_of(to)
            && let Some(path) = &self.connection_file
        {
            let file = readable("connection_file", path)?;
            connection = Some(Connection { name: name.to_owned(), file });
        }

        Ok(Some(Config {
            to: to.clone(),
            connection,
            key_file: self.key_file.as_deref().map(|path| readable("key_file", path)).transpose()?,
            interval: self.interval.unwrap_or(DEFAULT_INTERVAL).millis(),
            generations: self.generations.unwrap_or(DEFAULT_GENERATIONS),
            program: transfer_program::require()?,
        }))
    }
}

/// Returns the absolute path of the file that a setting names, if it can be opened. The error omits the value, which may
/// be the secret itself by mistake.
fn readable(setting: &str, path: &Path) -> Result<PathBuf, Failure> {
    File::open(path).and_then(|_| path::absolute(path)).map_err(|error| {
        Failure::usage(format!("cannot read the file that server.backup.{setting} names: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_in_place_of_its_file_is_not_quoted() {
        let failure = format!("{:?}", readable("key_file", Path::new(&"5f".repeat(32))).unwrap_err());
        assert!(failure.contains("server.backup.key_file") && !failure.contains("5f5f"), "{failure}");
    }

    #[test]
    fn rejects_incomplete_or_unusable_settings() {
        for (text, expected) in [
            ("", None),
            ("to = '/mnt/b/'", None),
            ("to = 's3://c/b/'\nconnection_file = 'c'", None),
            ("interval = '1h'", Some("to")),
            ("generations = 48", Some("to")),
            ("key_file = 'k'", Some("to")),
            ("to = 'b/'", Some("to")),
            ("to = '/mnt/b'", Some("to")),
            ("to = 'pg://c/t/'\nconnection_file = 'c'", Some("to")),
            ("to = 's3://c/b/'", Some("connection_file")),
            ("to = '/mnt/b/'\nconnection_file = 'c'", Some("connection_file")),
            ("to = '/mnt/b/'\ninterval = '8d'", Some("interval")),
            ("to = '/mnt/b/'\ngenerations = 0", Some("generations")),
        ] {
            let checked = toml::from_str::<Backup>(text).unwrap().check();
            assert_eq!(
                checked.err().map(|(key, _)| key.trim_start_matches("server.backup.")),
                expected,
                "{text}"
            );
        }
    }
}
