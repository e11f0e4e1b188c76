//! Exclusive allocation of devices, such as GPUs, to attempts.
//!
//! Each allocation is a lock file that names its owner, so it is visible to all executors and survives an
//! agent restart.
//!
//! For example, the file `gpu.2` with the text `exec 17` means that attempt 17 of the `exec` executor has the
//! third GPU. An attempt is one execution of a task. Lock files are created with link(2), which fails if the
//! name exists, so concurrent allocations cannot take the same device.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use berth_types::id::AttemptHandle;

use crate::executor::Kind;

/// The resource quantity that equals one device. Servers count resources in thousandths.
const UNIT: u64 = 1000;

/// A node's devices, by resource name.
#[derive(Debug, Clone, Default)]
pub struct Devices {
    /// Directory of the lock files.
    pub dir: PathBuf,
    /// The devices for each resource name. A device is a path, or several paths joined by `+` that are
    /// allocated together.
    pub all: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot allocate a fraction of a {0} device; request a whole number")]
    Fractional(String),
    #[error("all {0} devices on the node are in use")]
    InUse(String),
    #[error("configured device {0} not found on the node")]
    Absent(String),
    #[error("cannot record the allocation of a {0} device: {1}")]
    Note(String, #[source] io::Error),
    #[error("cannot look up device {0}: {1}")]
    Lookup(String, #[source] io::Error),
}

/// The devices allocated to an attempt.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Allocation {
    pub(crate) paths: Vec<String>,
    /// Host group IDs that grant access to the devices.
    pub(crate) groups: Vec<u32>,
    /// One environment variable per resource, listing the indexes of the allocated devices: `BERTH_GPU=0,2`.
    pub(crate) variables: Vec<(String, String)>,
}

impl Devices {
    /// Allocates the requested devices to an attempt.
    pub(crate) fn allocate(
        &self,
        kind: Kind,
        attempt: AttemptHandle,
        requested: &[(String, u64)],
    ) -> Result<Allocation, Error> {
        let mut allocation = Allocation::default();
        for (resource, amount) in requested {
            let Some(devices) = self.all.get(resource) else { continue };
            let indexes = self.lock_devices(kind, attempt, resource, devices.len(), *amount);
            let indexes = indexes.inspect_err(|_| self.release(attempt))?;

            for path in indexes.iter().flat_map(|index| devices[*index].split('+')) {
                let found = match berth_durable::if_exists(fs::metadata(path)) {
                    Ok(found) => found.ok_or_else(|| Error::Absent(path.to_owned())),
                    Err(error) => Err(Error::Lookup(path.to_owned(), error)),
                };
                let found = found.inspect_err(|_| self.release(attempt))?;
                if allocation.paths.iter().any(|known| known == path) {
                    continue;
                }

                allocation.paths.push(path.to_owned());
                // Skip the root group, which would grant access to more than the device.
                if found.gid() != 0 {
                    allocation.groups.push(found.gid());
                }
            }

            let list: Vec<String> = indexes.iter().map(usize::to_string).collect();
            let name = resource.to_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            allocation.variables.push((format!("BERTH_{name}"), list.join(",")));
        }
        Ok(allocation)
    }

    fn lock_devices(
        &self,
        kind: Kind,
        attempt: AttemptHandle,
        resource: &str,
        count: usize,
        amount: u64,
    ) -> Result<Vec<usize>, Error> {
        if !amount.is_multiple_of(UNIT) {
            return Err(Error::Fractional(resource.to_owned()));
        }

        let wanted = usize::try_from(amount / UNIT).unwrap_or(usize::MAX);
        let failed = |error| Error::Note(resource.to_owned(), error);
        fs::create_dir_all(&self.dir).map_err(failed)?;

        // Write a temporary file and hard-link it into place, so that a lock file is never seen empty.
        let temp_file = self.dir.join(format!("draft-{}", attempt.0));
        fs::write(&temp_file, format!("{} {}", kind.as_str(), attempt.0)).map_err(failed)?;
        let indexes = self.link_lock_files(&temp_file, resource, count, wanted);
        let _ = fs::remove_file(&temp_file);

        let indexes = indexes.map_err(failed)?;
        if indexes.len() == wanted { Ok(indexes) } else { Err(Error::InUse(resource.to_owned())) }
    }

    /// Locks up to `wanted` free devices out of the resource's `count`, and returns their indexes.
    fn link_lock_files(
        &self,
        temp_file: &Path,
        resource: &str,
        count: usize,
        wanted: usize,
    ) -> io::Result<Vec<usize>> {
        let mut indexes = Vec::new();
        for index in 0..count {
            if indexes.len() == wanted {
                break;
            }

            match fs::hard_link(temp_file, self.dir.join(format!("{resource}.{index}"))) {
                Ok(()) => indexes.push(index),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Ok(indexes)
    }

    /// Releases the devices of a finished attempt.
    pub(crate) fn release(&self, attempt: AttemptHandle) {
        self.release_if(|_, owner| owner == attempt);
    }

    /// After an agent restart, releases the devices of all attempts of this executor kind except `live`.
    pub(crate) fn retain(&self, kind: Kind, live: &[AttemptHandle]) {
        self.release_if(|of, owner| of == kind.as_str() && !live.contains(&owner));
    }

    fn release_if(&self, is_stale: impl Fn(&str, AttemptHandle) -> bool) {
        if self.all.is_empty() {
            return;
        }

        let entries = match fs::read_dir(&self.dir) {
            Ok(entries) => entries,
            // The first allocation creates the directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) => {
                tracing::error!(path = %self.dir.display(), %error, "cannot list the allocated devices");
                return;
            }
        };

        for entry in entries.flatten() {
            let bytes = match fs::read(entry.path()) {
                Ok(bytes) => bytes,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                // Keep the lock, because its owner may still use the device.
                Err(error) => {
                    tracing::error!(path = %entry.path().display(), %error, "cannot read a device's lock");
                    continue;
                }
            };
            let text = String::from_utf8_lossy(&bytes);
            let owner = text.split_once(' ').and_then(|(kind, attempt)| Some((kind, attempt.parse().ok()?)));

            // A lock file without an owner was truncated by a power failure, so remove it too.
            if owner.is_none_or(|(kind, attempt)| is_stale(kind, AttemptHandle(attempt)))
                && let Err(error) = fs::remove_file(entry.path())
            {
                tracing::error!(path = %entry.path().display(), %error, "cannot release device");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocates_each_device_exclusively_until_released() {
        let home = tempfile::tempdir().unwrap();
        let all = [("gpu".to_owned(), vec!["/dev/zero+/dev/null".to_owned(), "/dev/full".to_owned()])].into();
        let devices = Devices { dir: home.path().join("devices"), all };
        let take = |attempt, amount| {
            let requested = [("licence".to_owned(), 500), ("gpu".to_owned(), amount)];
            devices.allocate(Kind::Exec, AttemptHandle(attempt), &requested)
        };

        let first = take(1, 1000).unwrap();
        assert_eq!(first.paths, ["/dev/zero", "/dev/null"]);
        assert_eq!(first.variables, [("BERTH_GPU".to_owned(), "0".to_owned())]);

        assert!(matches!(take(2, 2000), Err(Error::InUse(_))));
        assert!(matches!(take(2, 500), Err(Error::Fractional(_))));
        assert_eq!(take(2, 1000).unwrap().paths, ["/dev/full"], "a failed allocation is rolled back");

        devices.release(AttemptHandle(1));
        assert_eq!(take(3, 1000).unwrap().paths, ["/dev/zero", "/dev/null"]);

        // Cleaning up after one kind of executor leaves the devices of another kind allocated.
        devices.retain(Kind::Container, &[]);
        assert!(take(4, 1000).is_err());

        // A claim that names no owner is released.
        fs::write(home.path().join("devices/gpu.1"), "").unwrap();
        devices.retain(Kind::Exec, &[AttemptHandle(3)]);
        assert_eq!(take(4, 1000).unwrap().paths, ["/dev/full"]);
    }
}
