//! Space that the agent holds back in a file.
//!
//! A task can fill a disk between two measurements, and the agent deletes no volumes. So it bars the tenant and then
//! releases this space, and the other tenants go on.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use nix::fcntl::{FallocateFlags, fallocate};

const HELD: &str = "reserve";
/// Exists while the space is released. It has a line for each barred tenant, so that the next agent bars them from its
/// first moment.
const RELEASED: &str = "reserve-released";

#[derive(Debug)]
pub(crate) struct Reserve {
    held: PathBuf,
    released: PathBuf,
}

impl Reserve {
    pub(crate) fn of(data_dir: &Path) -> Reserve {
        Reserve { held: data_dir.join(HELD), released: data_dir.join(RELEASED) }
    }

    /// The bytes that are held back now.
    pub(crate) fn bytes(&self) -> u64 {
        fs::metadata(&self.held).map_or(0, |file| file.len())
    }

    pub(crate) fn is_released(&self) -> bool {
        self.released.exists()
    }

    /// Holds back so many bytes from now on.
    pub(crate) fn hold(&self, bytes: u64) -> io::Result<()> {
        remove(&self.released)?;
        remove(&self.held)?;
        if bytes > 0 {
            let bytes = bytes.try_into().map_err(io::Error::other)?;
            fallocate(File::create(&self.held)?, FallocateFlags::empty(), 0, bytes)?;
        }
        Ok(())
    }

    /// Gives the space to all but these tenants.
    pub(crate) fn release(&self, barred: &BTreeMap<String, String>) -> io::Result<()> {
        remove(&self.held)?;
        fs::write(
            &self.released,
            barred.iter().map(|(tenant, why)| format!("{tenant} {why}\n")).collect::<String>(),
        )
    }

    /// The tenants that must not get the released space, each with its explanation.
    pub(crate) fn barred(&self) -> BTreeMap<String, String> {
        let text = fs::read_to_string(&self.released).unwrap_or_default();
        text.lines()
            .filter_map(|line| line.split_once(' '))
            .map(|(tenant, why)| (tenant.into(), why.into()))
            .collect()
    }
}

fn remove(file: &Path) -> io::Result<()> {
    fs::remove_file(file)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
