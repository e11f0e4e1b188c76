//! Volumes: directories of a tenant that outlive runs.

use crate::encoding::canonical::canonical;
use crate::model::Files;
use crate::time::Timestamp;

/// A volume that some task has used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Where its files are.
    pub files: Files,
    /// Tells it from earlier volumes of the same name. It is the number of the first attempt that used it.
    pub number: u64,
    pub created: Timestamp,
    /// A task has started with it, or may have, so it may hold files.
    pub used: bool,
}

canonical!(Volume { 1: files, 2: number, 3: created, 4: used });

impl Volume {
    /// The name of its directory on the node. Names of tenants and volumes have no dots.
    pub fn dir_name(&self, tenant: &str, name: &str) -> String {
        format!("{tenant}.{name}.{}", self.number)
    }

    /// The tenant, the name and the number in the name of a directory.
    pub fn of_dir(dir: &str) -> Option<(&str, &str, u64)> {
        let (tenant, rest) = dir.split_once('.')?;
        let (name, number) = rest.split_once('.')?;
        Some((tenant, name, number.parse().ok()?))
    }
}
