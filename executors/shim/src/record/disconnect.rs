//! The records behind disconnect timeouts: `contact`, the agent's last contact with the servers, and `*.leash`, the timeout of
//! one container.

use std::path::PathBuf;

use super::{DisconnectSpec, Error, Fields, Record};
use crate::process::Process;

/// The last contact of a node to its servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contact {
    /// When it was, by the boot clock, in milliseconds. An announced outage counts as contact, so the instant
    /// can be in the future.
    pub at_ms: u64,
    /// The boot to which `at_ms` belongs.
    pub boot_id: String,
}

impl Record for Contact {
    const KIND: &'static str = "contact";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        fields.put("at", self.at_ms);
        fields.put("boot", &self.boot_id);
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        Ok(Contact { at_ms: fields.need("at")?, boot_id: fields.need("boot")? })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerTimeout {
    /// The container's name in the engine.
    pub container: String,
    /// The directory of its attempt.
    pub dir: PathBuf,
    /// Its first process, which is killed if the engine does not stop the container. `None` until it is known.
    pub init: Option<Process>,
    /// How long it may go on without contact.
    pub order: DisconnectSpec,
}

impl Record for ContainerTimeout {
    const KIND: &'static str = "leash";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        fields.put("container", &self.container);
        fields.put("dir", self.dir.display());
        fields.put_some("init_pid", self.init.map(|init| init.pid));
        fields.put_some("init_start", self.init.map(|init| init.start_ticks));
        self.order.put(&mut fields);
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        let order = DisconnectSpec::take(fields)?.ok_or(Error::Field("leash"))?;
        let init = fields.get("init_pid")?.zip(fields.get("init_start")?);
        let init = init.map(|(pid, start_ticks)| Process { pid, start_ticks });
        Ok(ContainerTimeout { container: fields.need("container")?, dir: fields.need("dir")?, init, order })
    }
}
