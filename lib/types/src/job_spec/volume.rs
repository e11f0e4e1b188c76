//! Volumes: directories that outlive the runs that use them.

use crate::encoding::canonical::canonical;

/// The most volumes of one task.
pub const VOLUMES_MAX: usize = 32;
/// The longest path at which a task sees a volume, in bytes.
pub const VOLUME_PATH_BYTES_MAX: usize = 1_024;
/// What the system itself shows to a task.
const OF_SYSTEM: [&str; 3] = ["/dev", "/proc", "/sys"];

/// A volume of the tenant that a task uses. It is made for the first task that names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeUse {
    pub name: String,
    /// Where the task sees it.
    pub path: String,
    pub read_only: bool,
}

canonical!(VolumeUse { 1: name, 2: path, 3: read_only });

impl VolumeUse {
    /// Says what is wrong with a path at which a task is to see a volume. `None` if it is good.
    pub fn path_mistake(path: &str) -> Option<&'static str> {
        let mut parts = path.split('/');
        if path.len() > VOLUME_PATH_BYTES_MAX {
            Some("is too long")
        } else if parts.next() != Some("") || path.len() < 2 {
            Some("is not the full path of a directory, such as /data")
        } else if parts.any(|part| matches!(part, "" | "." | "..") || part.contains('\0')) {
            Some("is not in its plain form, such as /data/orders")
        } else if OF_SYSTEM
            .iter()
            .any(|dir| path.strip_prefix(dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')))
        {
            Some("belongs to the system")
        } else {
            None
        }
    }
}

impl VolumeUse {
    /// Says what is wrong with the volumes of one task together. `None` if they are good.
    pub fn list_mistake(volumes: &[VolumeUse]) -> Option<String> {
        if volumes.len() > VOLUMES_MAX {
            return Some(format!("a task can use {VOLUMES_MAX} volumes at most"));
        }
        for (place, volume) in volumes.iter().enumerate() {
            for other in &volumes[..place] {
                if other.name == volume.name {
                    return Some(format!("volume `{}` is named twice", volume.name));
                }
                let (one, two) = (format!("{}/", other.path), format!("{}/", volume.path));
                if one.starts_with(&two) || two.starts_with(&one) {
                    return Some(format!("{} and {} are one in the other", other.path, volume.path));
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_seen_at_a_plain_path_outside_of_the_system() {
        for good in ["/data", "/var/lib/postgresql/data", "/process", "/tmp/x"] {
            assert_eq!(VolumeUse::path_mistake(good), None, "{good}");
        }
        for bad in
            ["", "/", "data", "/a/", "/a//b", "/a/../b", "/./a", "/proc", "/sys/fs", "/dev/shm", "/a\0"]
        {
            assert!(VolumeUse::path_mistake(bad).is_some(), "{bad}");
        }
    }
}
