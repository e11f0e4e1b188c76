//! Whole devices such as graphics cards: each is for one attempt at a time.
//!
//! A file says which attempt has a device. So executors of all kinds share them, and the next agent knows it.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use berth_types::id::AttemptHandle;

use crate::executor::Kind;

/// One whole unit of a resource, as servers count it.
const UNIT: u64 = 1000;

/// The devices of a node, by the resource that they are.
#[derive(Debug, Clone, Default)]
pub struct Devices {
    /// Where the files are.
    pub dir: PathBuf,
    /// Each device is a path, or several with `+` between them that belong together.
    pub all: BTreeMap<String, Vec<String>>,
}

/// Why a task gets no devices.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("a part of a {0} cannot be given to a task: ask for whole ones")]
    Part(String),
    #[error("every {0} of the node is in use")]
    InUse(String),
    #[error("the node has no {0}, which its configuration names")]
    Absent(String),
    #[error("cannot note who has a {0}: {1}")]
    Note(String, io::Error),
}

/// What an attempt was given.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Given {
    pub(crate) paths: Vec<String>,
    /// The groups of the machine that may use them.
    pub(crate) groups: Vec<u32>,
    /// For each resource, `BERTH_GPU` and the places of its devices in the node's list: `0,2`.
    pub(crate) variables: Vec<(String, String)>,
}

impl Devices {
    /// Gives an attempt the devices that it asks for.
    pub(crate) fn take(
        &self,
        kind: Kind,
        attempt: AttemptHandle,
        asked: &[(String, u64)],
    ) -> Result<Given, Error> {
        let mut given = Given::default();
        for (resource, amount) in asked {
            let Some(devices) = self.all.get(resource) else { continue };
            let places = self.take_some(kind, attempt, (resource, devices.len()), *amount);
            let places = places.inspect_err(|_| self.give_back(attempt))?;
            for path in places.iter().flat_map(|place| devices[*place].split('+')) {
                let Ok(found) = fs::metadata(path) else {
                    self.give_back(attempt);
                    return Err(Error::Absent(path.to_owned()));
                };
                if !given.paths.iter().any(|known| known == path) {
                    given.paths.push(path.to_owned());
                    // Root's own group would open more than the device.
                    given.groups.extend(Some(found.gid()).filter(|group| *group != 0));
                }
            }
            let list: Vec<String> = places.iter().map(usize::to_string).collect();
            let name = resource.to_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            given.variables.push((format!("BERTH_{name}"), list.join(",")));
        }
        Ok(given)
    }

    fn take_some(
        &self,
        kind: Kind,
        attempt: AttemptHandle,
        (resource, count): (&str, usize),
        amount: u64,
    ) -> Result<Vec<usize>, Error> {
        if !amount.is_multiple_of(UNIT) {
            return Err(Error::Part(resource.to_owned()));
        }
        let wanted = usize::try_from(amount / UNIT).unwrap_or(usize::MAX);
        let failed = |error| Error::Note(resource.to_owned(), error);
        fs::create_dir_all(&self.dir).map_err(failed)?;
        // The same file gets all names, so there is never one without its text.
        let draft = self.dir.join(format!("draft-{}", attempt.0));
        fs::write(&draft, format!("{} {}", kind.word(), attempt.0)).map_err(failed)?;
        let places = self.link_places(&draft, (resource, count), wanted);
        let _ = fs::remove_file(&draft);
        let places = places.map_err(failed)?;
        if places.len() == wanted { Ok(places) } else { Err(Error::InUse(resource.to_owned())) }
    }

    fn link_places(
        &self,
        draft: &Path,
        (resource, count): (&str, usize),
        wanted: usize,
    ) -> io::Result<Vec<usize>> {
        let mut places = Vec::new();
        for place in 0..count {
            if places.len() == wanted {
                break;
            }
            match fs::hard_link(draft, self.dir.join(format!("{resource}.{place}"))) {
                Ok(()) => places.push(place),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Ok(places)
    }

    /// Takes the devices of an attempt back, because it is over.
    pub(crate) fn give_back(&self, attempt: AttemptHandle) {
        self.free(|_, owner| owner == attempt);
    }

    /// Takes the devices back that attempts of this kind had before a restart of the agent, except for these attempts.
    pub(crate) fn keep(&self, kind: Kind, live: &[AttemptHandle]) {
        self.free(|of, owner| of == kind.word() && !live.contains(&owner));
    }

    fn free(&self, over: impl Fn(&str, AttemptHandle) -> bool) {
        if self.all.is_empty() {
            return;
        }
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let text = fs::read_to_string(entry.path()).unwrap_or_default();
            let owner = text.split_once(' ').and_then(|(kind, attempt)| Some((kind, attempt.parse().ok()?)));
            // A file without its text was lost with the power.
            if owner.is_none_or(|(kind, attempt)| over(kind, AttemptHandle(attempt)))
                && let Err(error) = fs::remove_file(entry.path())
            {
                tracing::error!(path = %entry.path().display(), %error, "a device stays in use");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_device_is_for_one_attempt_until_that_is_over() {
        let home = tempfile::tempdir().unwrap();
        let all = [("gpu".to_owned(), vec!["/dev/zero+/dev/null".to_owned(), "/dev/full".to_owned()])].into();
        let devices = Devices { dir: home.path().join("devices"), all };
        let take = |attempt, amount| {
            let asked = [("licence".to_owned(), 500), ("gpu".to_owned(), amount)];
            devices.take(Kind::Exec, AttemptHandle(attempt), &asked)
        };
        let first = take(1, 1000).unwrap();
        assert_eq!(first.paths, ["/dev/zero", "/dev/null"]);
        assert_eq!(first.variables, [("BERTH_GPU".to_owned(), "0".to_owned())]);
        assert!(matches!(take(2, 2000), Err(Error::InUse(_))));
        assert!(matches!(take(2, 500), Err(Error::Part(_))));
        assert_eq!(take(2, 1000).unwrap().paths, ["/dev/full"], "what was taken in vain is free again");
        devices.give_back(AttemptHandle(1));
        assert_eq!(take(3, 1000).unwrap().paths, ["/dev/zero", "/dev/null"]);
        devices.keep(Kind::Docker, &[]);
        assert!(take(4, 1000).is_err());
        fs::write(home.path().join("devices/gpu.1"), "").unwrap();
        devices.keep(Kind::Exec, &[AttemptHandle(3)]);
        assert_eq!(take(4, 1000).unwrap().paths, ["/dev/full"]);
    }
}
