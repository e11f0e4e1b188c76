//! `container.rec`: written before the engine is asked for anything, so that an attempt is never begun twice,
//! whatever happens to engine, agent or container.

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
pub(super) struct Trace {
    /// The container's name.
    pub(super) container: String,
    /// The boot of the machine in which it was begun, if that is known.
    pub(super) boot_id: Option<String>,
    /// When it began to run, if that is known.
    pub(super) started: Option<Timestamp>,
    /// It was told to stop.
    pub(super) stopped: bool,
    /// Ports of the node that lead to it.
    pub(super) ports: Vec<Published>,
}

impl Trace {
    /// Writes the record of an attempt that begins now.
    ///
    /// # Errors
    /// `AlreadyExists` when the attempt was begun before.
    pub(super) fn begin(&self, dir: &Path) -> io::Result<()> {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(dir.join(FILE))?;
        file.write_all(&self.encode())?;
        file.sync_data()
    }

    /// Replaces the record when more is known.
    pub(super) fn update(&self, dir: &Path) {
        if let Err(error) = self.write_atomically(&dir.join(FILE)) {
            // The engine knows the start as well.
            tracing::error!(dir = %dir.display(), %error, "the start of a container cannot be noted");
        }
    }

    /// Returns the record; `None` when there is none, and `Some(None)` when it is not whole.
    pub(super) fn find(dir: &Path) -> Option<Option<Trace>> {
        let path = dir.join(FILE);
        path.exists().then(|| Trace::read(&path).ok().flatten())
    }
}

impl Record for Trace {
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
        Ok(Trace {
            container: fields.need("container")?,
            boot_id: fields.get("boot")?,
            started,
            stopped,
            ports,
        })
    }
}
