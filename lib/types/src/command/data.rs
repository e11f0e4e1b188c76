//! What people ask about declared data, and what a server has looked up for it.

use crate::encoding::canonical::canonical;
use crate::model::Reach;
use crate::time::window::Offset;

/// What the names in declared data stand for. The state machine reads neither time zones nor secrets.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DataFacts {
    pub offsets: Vec<Offset>,
    /// The names of connections, each with the address of its store.
    pub stores: Vec<(String, String)>,
}

canonical!(DataFacts { 1: offsets, 2: stores });

/// Windows of a job, as a person names them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Windows {
    pub tenant: String,
    pub job: String,
    /// See [`crate::time::window::Grid::parse`].
    pub text: String,
}

canonical!(Windows { 1: tenant, 2: job, 3: text });

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepairRequest {
    pub windows: Windows,
    /// Leaves out those of the named windows that are not stale.
    pub only_stale: bool,
    pub max_parallel: u32,
    pub reach: Reach,
}

canonical!(RepairRequest { 1: windows, 2: only_stale, 3: max_parallel, 4: reach });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Steer {
    /// No more runs are made. Active ones go on.
    Pause,
    /// Also gives failed windows another run.
    Resume,
    /// Also cancels the active runs. What is stale stays so.
    Cancel,
}

canonical!(enum Steer { 1: Pause, 2: Resume, 3: Cancel });

impl Steer {
    pub const ALL: [Steer; 3] = [Steer::Pause, Steer::Resume, Steer::Cancel];

    pub fn word(self) -> &'static str {
        match self {
            Steer::Pause => "pause",
            Steer::Resume => "resume",
            Steer::Cancel => "cancel",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Emit {
    pub tenant: String,
    pub name: String,
    /// A job takes one arrival with this name and id.
    pub id: String,
    pub data: String,
}

canonical!(Emit { 1: tenant, 2: name, 3: id, 4: data });
