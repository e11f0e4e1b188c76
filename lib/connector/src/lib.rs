//! The connector protocol, which `docs/reference/connector-protocol.md` specifies (`docs/design/transfers.md#connectors`).
//!
//! `berth-transfer` starts a connector as a child process, and they exchange [`Frame`]s over its stdin and
//! stdout. The connector only reads and writes one table. Transformations, conversions, rejected rows,
//! watermarks and verification stay in `berth-transfer`.

pub mod hive;

mod column;
mod frame;
mod message;

pub use column::{Column, Type};
pub use frame::{Frame, MAX_FRAME_BYTES};
pub use message::{
    Batch, Capability, CheckpointUpdate, Checkpoints, Commit, Connection, Error, ErrorKind, Executed, Hello,
    Mode, Omission, Range, Rejection, Reply, Request, Selection, Since, Statement,
};

/// The version of the protocol.
pub const VERSION: u32 = 1;

/// The values of one row as text, in the order of the columns. `None` is NULL.
pub type Row = Vec<Option<String>>;
