//! `container.rec`: written before the first request to the engine, so that an attempt never starts twice, even after a crash.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use berth_shim::fault::with_context;
use berth_shim::record::Record;
use berth_types::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::executor::PublishedPort;

/// File name within the attempt directory.
const FILE: &str = "container.rec";

/// The record whose existence marks an attempt as started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    #[serde(rename = "container")]
    pub(crate) container: String,
    /// Host boot ID when the record was created, if known.
    #[serde(rename = "boot_id")]
    pub(crate) boot_id: Option<String>,
    /// Time at which the container started running, if known.
    #[serde(rename = "started")]
    pub(crate) started: Option<Timestamp>,
    /// True if the container has been asked to stop.
    #[serde(rename = "stopped")]
    pub(crate) stopped: bool,
    /// Host ports published for the container.
    #[serde(rename = "ports")]
    pub(crate) ports: Vec<PublishedPort>,
}

impl ContainerRecord {
    /// Creates and syncs the record of a new attempt.
    ///
    /// # Errors
    /// Returns `AlreadyExists` if the attempt was already started.
    pub(crate) fn create(&self, dir: &Path) -> io::Result<()> {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(dir.join(FILE))?;
        file.write_all(&self.encode())?;
        file.sync_data()
    }

    /// Atomically replaces the record.
    pub(crate) fn update(&self, dir: &Path) {
        if let Err(error) = self.write_atomically(&dir.join(FILE)) {
            // Not fatal, because the start time can also be read from the Docker engine.
            tracing::error!(dir = %dir.display(), %error, "cannot update container record");
        }
    }

    /// Returns true if the attempt in `dir` has a record, even an incomplete one.
    pub(crate) fn exists(dir: &Path) -> io::Result<bool> {
        let path = dir.join(FILE);
        berth_durable::exists(&path)
            .map_err(|error| with_context(format!("cannot stat {}", path.display()), error))
    }

    /// Reads the record, unless it is missing or incomplete.
    pub(crate) fn load(dir: &Path) -> io::Result<Option<ContainerRecord>> {
        ContainerRecord::find(&dir.join(FILE))
    }
}

impl Record for ContainerRecord {
    const KIND: &'static str = "container";
}
