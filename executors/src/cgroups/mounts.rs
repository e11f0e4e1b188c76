//! Finds the cgroup mount points in `/proc/self/mountinfo`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::{Error, Mode};

/// Controllers required to enforce task limits.
pub(super) const REQUIRED_CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mounts {
    /// Mount point of the v2 hierarchy.
    pub unified: Option<PathBuf>,
    /// Controllers available in the v2 hierarchy.
    pub unified_controllers: Vec<String>,
    /// The v1 hierarchies by controller.
    pub v1: BTreeMap<String, PathBuf>,
}

impl Mounts {
    /// Reads the mount points visible to this process.
    ///
    /// # Errors
    /// Returns an error if `/proc` is not mounted.
    pub fn read() -> Result<Mounts, Error> {
        let path = Path::new("/proc/self/mountinfo");
        let text =
            fs::read_to_string(path).map_err(|source| Error::List { path: path.to_owned(), source })?;

        let mut mounts = Mounts::parse(&text);
        if let Some(unified) = &mounts.unified {
            let available = super::controllers::read(unified, "cgroup.controllers")?;
            mounts.unified_controllers = available.split_whitespace().map(str::to_owned).collect();
        }
        Ok(mounts)
    }

    /// Parses the contents of `mountinfo`. The v2 controllers are left empty, because that file does not list
    /// them.
    pub(super) fn parse(text: &str) -> Mounts {
        let mut mounts = Mounts::default();
        for line in text.lines() {
            // A line reads `ID PARENT DEVICE ROOT MOUNT_POINT ... - TYPE SOURCE OPTIONS`; see proc_pid_mountinfo(5).
            let Some((left, right)) = line.split_once(" - ") else { continue };
            let Some(point) = left.split(' ').nth(4) else { continue };
            let mut right = right.split(' ');
            let kind = right.next();
            let options = right.nth(1).unwrap_or_default();

            match kind {
                Some("cgroup2") if mounts.unified.is_none() => mounts.unified = Some(point.into()),
                Some("cgroup") => {
                    for controller in options.split(',') {
                        mounts.v1.entry(controller.to_owned()).or_insert_with(|| point.into());
                    }
                }
                _ => {}
            }
        }
        mounts
    }

    /// Determines the cgroup layout.
    ///
    /// # Errors
    /// Returns an error if the host has no usable layout. The message names what is missing.
    pub fn mode(&self) -> Result<Mode, String> {
        let missing = |has: &dyn Fn(&str) -> bool| -> Vec<&str> {
            REQUIRED_CONTROLLERS.into_iter().filter(|controller| !has(controller)).collect()
        };
        let missing_in_v2 =
            missing(&|name| self.unified_controllers.iter().any(|available| available == name));
        let missing_in_v1 = missing(&|name| self.v1.contains_key(name));

        match &self.unified {
            Some(_) if missing_in_v2.is_empty() => Ok(Mode::V2),
            Some(_) if missing_in_v1.is_empty() => Ok(Mode::Hybrid),
            None if missing_in_v1.is_empty() => Ok(Mode::V1),
            None if self.v1.is_empty() => Err("no cgroups are mounted".to_owned()),
            _ => Err(format!("missing cgroup controllers: {}", missing_in_v2.join(", "))),
        }
    }
}
