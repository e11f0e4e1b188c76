//! An in-memory disk with deterministic, seeded fault injection.
//!
//! Tests and the cluster simulation run the agent's journal on it to check crash recovery. Writes are visible
//! at once, like those in a page cache. Until a file is synced, the disk also remembers its last durable
//! contents, so that `power_loss` can keep the write, roll it back, or *tear* it, which leaves only a prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::{Disk, Durability, NewDir};
use crate::clock::jitter::Jitter;

const EMFILE: i32 = 24;

/// An in-memory disk that can fail at any write and simulate power loss. Its behavior depends only on the
/// calls made, so runs are reproducible.
#[derive(Debug, Clone, Default)]
pub struct SimulatedDisk {
    /// The contents visible to readers.
    files: BTreeMap<String, Vec<u8>>,
    /// The last durable contents of each file with unsynced writes; `None` if the file did not exist.
    durable: BTreeMap<String, Option<Vec<u8>>>,
    /// The directories that were created empty, and whether each is durable.
    dirs: BTreeMap<String, bool>,
    writes: u64,
    /// The disk has failed once `writes` exceeds this number.
    fails_at: Option<u64>,
    skips_fsync: bool,
    full: bool,
    no_descriptors: bool,
    denies_removals: bool,
    torn: u64,
}

impl SimulatedDisk {
    pub fn new() -> SimulatedDisk {
        SimulatedDisk::default()
    }

    /// Returns the number of writes, creations and removals so far.
    pub fn writes(&self) -> u64 {
        self.writes
    }

    /// Returns the number of files torn or lost by power failures.
    pub fn torn(&self) -> u64 {
        self.torn
    }

    /// Lets `writes` more writes succeed. The next one fails partway, and every later call fails until
    /// [`SimulatedDisk::power_loss`] or [`SimulatedDisk::repair`] is called.
    pub fn fail_after(&mut self, writes: u64) {
        self.fails_at = Some(self.writes + writes);
    }

    /// Clears the failure without losing data, which models a process crash on a host that stays up.
    pub fn repair(&mut self) {
        self.fails_at = None;
    }

    /// Makes syncs report success without persisting anything. Tests use this as an injected bug.
    pub fn set_skip_fsync(&mut self, skips_fsync: bool) {
        self.skips_fsync = skips_fsync;
    }

    /// Makes every write fail with `ENOSPC`.
    pub fn set_full(&mut self, full: bool) {
        self.full = full;
    }

    /// Makes all further writes fail with `EMFILE`.
    pub fn run_out_of_descriptors(&mut self) {
        self.no_descriptors = true;
    }

    /// Makes removals fail while other operations still succeed.
    pub fn set_deny_removals(&mut self, deny: bool) {
        self.denies_removals = deny;
    }

    /// Simulates a power failure. Each unsynced write is kept, torn or rolled back.
    pub fn power_loss(&mut self, seed: u64) {
        // The possible outcomes of an unsynced write. The third is a rollback.
        const KEPT: u64 = 0;
        const TORN: u64 = 1;

        self.fails_at = None;
        let mut rng = Jitter::new(seed);

        // Half of the unsynced directories are lost. Whatever survives is on the disk.
        self.dirs.retain(|_, is_durable| {
            let survives = *is_durable || rng.below(2) == 0;
            *is_durable = true;
            survives
        });

        for (path, old) in std::mem::take(&mut self.durable) {
            let outcome = rng.below(3);
            if outcome == KEPT {
                continue;
            }

            self.torn += 1;
            match (outcome, self.files.get_mut(&path)) {
                (TORN, Some(bytes)) => {
                    // Appending does not damage what was already durable.
                    let intact = match &old {
                        Some(old) if bytes.starts_with(old) => old.len(),
                        Some(_) | None => 0,
                    };
                    let keep = rng.below(u64::try_from(bytes.len() - intact).unwrap_or(u64::MAX).max(1));
                    bytes.truncate(intact + usize::try_from(keep).unwrap_or(0));
                }
                _ => match old {
                    Some(old) => drop(self.files.insert(path, old)),
                    None => drop(self.files.remove(&path)),
                },
            }
        }
    }

    fn check_alive(&self) -> io::Result<()> {
        match self.fails_at {
            Some(limit) if self.writes > limit => Err(io::Error::other("the simulated disk has failed")),
            Some(_) | None => Ok(()),
        }
    }

    /// Counts a write, and returns an error if a failure is injected for it.
    fn count_write(&mut self) -> io::Result<()> {
        self.check_alive()?;
        if self.full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if self.no_descriptors {
            return Err(io::Error::from_raw_os_error(EMFILE));
        }

        self.writes += 1;
        self.check_alive()
    }

    /// Returns true if the attempt directory that contains `path` exists, or if `path` is not in an attempt
    /// directory.
    fn attempt_dir_exists(&self, path: &str) -> bool {
        let Some((name, _)) = path.strip_prefix("attempts/").and_then(|rest| rest.split_once('/')) else {
            return true;
        };

        let dir = format!("attempts/{name}/");
        self.dirs.contains_key(dir.trim_end_matches('/'))
            || self.files.keys().any(|file| file.starts_with(&dir))
    }

    /// Replaces a file. Unless the write is synced, remembers the contents from before the first unsynced
    /// write.
    fn put(&mut self, path: String, bytes: Vec<u8>, durability: Durability) {
        let old = self.files.insert(path.clone(), bytes);
        if durability == Durability::Synced && !self.skips_fsync {
            self.durable.remove(&path);
        } else {
            self.durable.entry(path).or_insert(old);
        }
    }
}

impl Disk for SimulatedDisk {
    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        self.check_alive()?;
        Ok(self.files.get(path).cloned())
    }

    fn write(&mut self, path: &str, bytes: &[u8], durability: Durability) -> io::Result<()> {
        self.check_alive()?;
        if !self.attempt_dir_exists(path) {
            return Err(io::ErrorKind::NotFound.into());
        }

        self.count_write()?;
        self.put(path.to_owned(), bytes.to_vec(), durability);
        Ok(())
    }

    fn create(&mut self, dirs: &[NewDir], durability: Durability) -> io::Result<()> {
        for new in dirs {
            let path = format!("{}/{}", new.dir, new.file);
            self.check_alive()?;
            if let Err(error) = self.count_write() {
                // Simulate a failure midway through the batch: the current file is truncated, and the earlier
                // ones are left unsynced.
                let half = new.bytes[..new.bytes.len() / 2].to_vec();
                self.put(path, half, Durability::Buffered);
                return Err(error);
            }
            self.put(path, new.bytes.clone(), Durability::Buffered);
        }

        // The sync of the whole batch counts as one more write.
        self.count_write()?;
        for new in dirs {
            let path = format!("{}/{}", new.dir, new.file);
            let bytes = new.bytes.clone();
            self.put(path, bytes, durability);
        }
        Ok(())
    }

    fn append(&mut self, path: &str, bytes: &[u8], durability: Durability) -> io::Result<()> {
        self.check_alive()?;
        let counted = self.count_write();
        if self.full || self.no_descriptors {
            return counted;
        }

        self.durable.entry(path.to_owned()).or_insert_with(|| self.files.get(path).cloned());
        let written = if counted.is_ok() { bytes } else { &bytes[..bytes.len() / 2] };
        self.files.entry(path.to_owned()).or_default().extend_from_slice(written);
        counted?;

        if durability == Durability::Synced && !self.skips_fsync {
            self.count_write()?;
            self.durable.remove(path);
        }
        Ok(())
    }

    fn create_empty(&mut self, dirs: &[String]) -> io::Result<()> {
        for dir in dirs {
            self.count_write()?;
            self.dirs.entry(dir.clone()).or_insert(false);
        }
        Ok(())
    }

    fn sync_dir(&mut self, dir: &str) -> io::Result<()> {
        self.check_alive()?;

        let prefix = format!("{dir}/");
        for (path, is_durable) in &mut self.dirs {
            if path.starts_with(&prefix) && !self.skips_fsync {
                *is_durable = true;
            }
        }
        Ok(())
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.check_alive()?;

        let prefix = format!("{dir}/");
        let names: BTreeSet<String> = self
            .files
            .keys()
            .chain(self.dirs.keys())
            .filter_map(|path| path.strip_prefix(&prefix))
            .filter_map(|rest| rest.split('/').next())
            .map(str::to_owned)
            .collect();
        Ok(names.into_iter().collect())
    }

    fn remove(&mut self, dir: &str) -> io::Result<()> {
        self.check_alive()?;
        if self.denies_removals {
            return Err(io::ErrorKind::PermissionDenied.into());
        }

        // Removals succeed during these shortages, for which `count_write` would return an error.
        if !self.full && !self.no_descriptors {
            self.count_write()?;
        }

        let prefix = format!("{dir}/");
        self.dirs.remove(dir);
        self.files.retain(|path, _| !path.starts_with(&prefix));
        self.durable.retain(|path, _| !path.starts_with(&prefix));
        Ok(())
    }
}
