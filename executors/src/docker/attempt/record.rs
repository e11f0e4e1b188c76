//! `container.rec`: written before the first request to the engine, so that an attempt never starts twice, even after a crash.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use berth_shim::record::{Error, Fields, Record};
use berth_types::time::Timestamp;

use crate::executor::Published;

/// The file's name in the attempt's directory.
const FILE: &str = "container.rec";

/// The record that an attempt was begun.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ContainerRecord {
    /// The container's name.
    pub(crate) container: String,
    /// The boot of the machine in which it was begun, if that is known.
    pub(crate) boot_id: Option<String>,
    /// When it began to run, if that is known.
    pub(crate) started: Option<Timestamp>,
    /// It was told to stop.
    pub(crate) stopped: bool,
    /// Ports of the node that lead to it.
    pub(crate) ports: Vec<Published>,
}

impl ContainerRecord {
    /// Writes the record of an attempt that begins now.
    ///
    /// # Errors
    /// `AlreadyExists` when the attempt was begun before.
    pub(crate) fn begin(&self, dir: &Path) -> io::Result<()> {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(dir.join(FILE))?;
        file.write_all(&self.encode())?;
        file.sync_data()
    }

    /// Replaces the record when more is known.
    pub(crate) fn update(&self, dir: &Path) {
        if let Err(error) = self.write_atomically(&dir.join(FILE)) {
            // The engine knows the start as well.
            tracing::error!(dir = %dir.display(), %error, "the start of a container cannot be noted");
        }
    }

    /// Returns the record; `None` when there is none, and `Some(None)` when it is not whole.
    pub(crate) fn find(dir: &Path) -> Option<Option<ContainerRecord>> {
        let path = dir.join(FILE);
        path.exists().then(|| ContainerRecord::read(&path).ok().flatten())
    }
}

impl Record for ContainerRecord {
    const KIND: &'static str = "container";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        fields.put("container", &self.container);
        fields.put_some("boot", self.boot_id.as_ref());
        fields.put_some("started", self.started.map(|started| started.0));
        fields.put("stopped", self.stopped);
        for port in &self.ports {
            fields.put("port", format_args!("{} {}", port.port, port.name));
        }
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        let started = fields.get("started")?.map(Timestamp);
        let stopped = fields.get("stopped")?.unwrap_or(false);
        let port = |text: &str| {
            let (port, name) = text.split_once(' ')?;
            Some(Published { name: name.to_owned(), port: port.parse().ok()? })
        };
        let ports = fields.all("port").filter_map(port).collect();
        Ok(ContainerRecord {
            container: fields.need("container")?,
            boot_id: fields.get("boot")?,
            started,
            stopped,
            ports,
        })
    }
}
