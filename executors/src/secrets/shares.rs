//! Divides the secrets tmpfs among tenants (`docs/design/agent.md#shares-of-a-node`).
//!
//! Tasks cannot write to the tmpfs, so the space that an attempt needs is known before it starts. A tenant may
//! use as much as it leaves free: half of the tmpfs if it is alone, and a second tenant half of the rest.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use berth_shim::record::Record;
use berth_shim::record::{SecretDir, SecretValues};
use berth_types::assignment::{FileSource, Launch, Part, Program};
use berth_types::job_spec::CONNECTION_PREFIX;

use super::SecretError;

/// Size of the tmpfs, in bytes.
pub(super) const TMPFS_BYTES: u64 = 256 << 20;
/// The bytes that tenants can be charged for. The rest is for the agent's own files.
const CAPACITY: u64 = TMPFS_BYTES / 4 * 3;
/// Files in a tmpfs take whole pages.
const PAGE_BYTES: u64 = 4 << 10;
/// Allowance for the tokens of node identities, and for the files that give a program its connections.
const TOKEN_BYTES: u64 = 32 << 10;
/// How many times larger than the values the matcher is that masks them. It is in memory too, though not in the tmpfs.
const MATCHER_FACTOR: u64 = 32;
/// The file in an attempt's secrets directory from which a restarted agent reads its [`Charge`].
const CHARGE_FILE: &str = "charge";

/// The space that one attempt takes.
#[derive(Debug)]
pub(super) struct Charge {
    tenant: String,
    bytes: u64,
}

impl Charge {
    /// Computes the size of an attempt's values and files, without substituting the values.
    pub(super) fn of(launch: &Launch, secrets: &SecretValues) -> Charge {
        let values = &secrets.0;
        let lengths: HashMap<&String, usize> =
            values.iter().map(|(name, value)| (name, value.len())).collect();
        let length = |part: &Part| match part {
            Part::Text(text) => text.len() as u64,
            Part::Secret(name) => lengths.get(name).map_or(0, |length| *length as u64),
        };
        let files = launch.files.iter().filter_map(|file| match &file.source {
            FileSource::SecretText(parts) => Some(parts.iter().map(length).sum()),
            FileSource::Text(_) | FileSource::Download { .. } | FileSource::Output { .. } => None,
        });

        let stored = secrets.encode().len() as u64;
        let has_connections = values.iter().any(|(name, _)| name.starts_with(CONNECTION_PREFIX));
        let tokens = if has_connections { TOKEN_BYTES } else { 0 };

        // A container reads its variables from a file. Each takes two more bytes, for `=` and NUL.
        let environment = matches!(launch.program, Program::Container { .. }).then(|| {
            let entry = |(name, parts): &(String, Vec<Part>)| {
                name.len() as u64 + 2 + parts.iter().map(length).sum::<u64>()
            };
            // The key for its output takes another page.
            launch.secret_env.iter().map(entry).sum::<u64>() + PAGE_BYTES
        });

        let sizes = files
            .chain([stored * (1 + MATCHER_FACTOR), tokens])
            .chain(environment)
            .map(|bytes: u64| (bytes / PAGE_BYTES + 1) * PAGE_BYTES);
        Charge { tenant: launch.labels.tenant.clone(), bytes: sizes.sum() }
    }

    /// Computes the size of the values alone.
    pub(super) fn of_values(launch: &Launch, secrets: &SecretValues) -> Charge {
        let pages = secrets.encode().len() as u64 / PAGE_BYTES + 2;
        Charge { tenant: launch.labels.tenant.clone(), bytes: pages * PAGE_BYTES }
    }

    pub(super) fn save(&self, dir: &SecretDir) -> io::Result<()> {
        dir.write_private(CHARGE_FILE, format!("{} {}", self.bytes, self.tenant).as_bytes())
    }

    fn parse(text: &str) -> Option<Charge> {
        let (bytes, tenant) = text.split_once(' ')?;
        Some(Charge { tenant: tenant.to_owned(), bytes: bytes.parse().ok()? })
    }
}

/// The charges of all attempts, by secrets directory.
#[derive(Debug, Default)]
pub(super) struct Shares(HashMap<PathBuf, Charge>);

impl Shares {
    /// Reads the charges of the attempts that have secrets in `tmpfs`.
    pub(super) fn load(tmpfs: &Path) -> io::Result<Shares> {
        let mut charges = HashMap::new();
        for entry in fs::read_dir(tmpfs)? {
            let dir = entry?.path();
            let text = berth_shim::fault::if_visible(fs::read_to_string(dir.join(CHARGE_FILE)))?;
            charges.extend(text.as_deref().and_then(Charge::parse).map(|charge| (dir, charge)));
        }
        Ok(Shares(charges))
    }

    /// Checks that a charge fits into its tenant's share.
    pub(super) fn check(&self, new: &Charge) -> Result<(), SecretError> {
        let free = CAPACITY.saturating_sub(self.0.values().map(|charge| charge.bytes).sum());
        let usage = self.0.values().map(|charge| (charge.tenant.as_str(), charge.bytes));
        let room = berth_shares::room(&new.tenant, usage, |held| free.saturating_sub(held) / 2);
        if new.bytes <= room { Ok(()) } else { Err(SecretError::OverShare) }
    }

    pub(super) fn insert(&mut self, dir: &SecretDir, charge: Charge) {
        self.0.insert(dir.0.clone(), charge);
    }

    pub(super) fn remove(&mut self, dir: &Path) {
        self.0.remove(dir);
    }
}

#[cfg(test)]
mod tests {
    use berth_types::assignment::LaunchFile;
    use berth_types::fixtures::test_launch;

    use super::*;

    /// Returns the charge for a file that repeats a secret of 64 KiB.
    fn charge(tenant: &str, copies: usize) -> Charge {
        let mut launch = test_launch(Program::Exec { command: Vec::new() });
        let source = FileSource::SecretText(vec![Part::Secret("pw".into()); copies]);
        launch.files = vec![LaunchFile { path: "pw".into(), executable: false, source }];
        launch.labels.tenant = tenant.to_owned();
        Charge::of(&launch, &SecretValues(vec![("pw".into(), "x".repeat(64 << 10))]))
    }

    #[test]
    fn tenant_that_fills_its_share_leaves_space_for_others_even_after_a_restart() {
        let tmpfs = tempfile::tempdir().unwrap();
        let mut shares = Shares::default();
        assert_eq!(shares.check(&charge("evil", 70_000)), Err(SecretError::OverShare));

        let dir = |number: usize| SecretDir(tmpfs.path().join(number.to_string()));
        while shares.check(&charge("evil", 16)).is_ok() {
            let dir = dir(shares.0.len());
            dir.create(&SecretValues::default()).unwrap();
            charge("evil", 16).save(&dir).unwrap();
            shares.insert(&dir, charge("evil", 16));
        }

        let mut shares = Shares::load(tmpfs.path()).unwrap();
        assert_eq!(shares.check(&charge("evil", 16)), Err(SecretError::OverShare));
        assert_eq!(shares.check(&charge("evil--child", 16)), Err(SecretError::OverShare));
        assert_eq!(shares.check(&charge("good", 16)), Ok(()));

        shares.remove(&dir(0).0);
        assert_eq!(shares.check(&charge("evil", 16)), Ok(()));
    }
}
