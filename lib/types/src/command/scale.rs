//! What the leader decides about the machines of pools, and what their providers answer.

use crate::encoding::canonical::canonical;

/// One change of the machines of a pool. It does nothing if the state no longer allows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scale {
    /// Asks for `count` more machines, if the pool still has `had` that are not off.
    Grow { pool: String, had: u32, count: u32, why: String },
    /// Drains the node of a machine, so that the machine can be removed.
    Release { machine: String, why: String },
    /// Notes what a provider has answered.
    Answered { machine: String, call: ProviderCall, answer: ProviderAnswer },
}

canonical!(enum Scale {
    1: Grow { 1: pool, 2: had, 3: count, 4: why },
    2: Release { 1: machine, 2: why },
    3: Answered { 1: machine, 2: call, 3: answer },
});

/// What a provider is asked about one machine. Each call may be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProviderCall {
    Add,
    /// Asks whether the machine of a lost node is off.
    Status,
    Remove,
}

canonical!(enum ProviderCall { 1: Add, 2: Status, 3: Remove });

impl ProviderCall {
    pub fn word(self) -> &'static str {
        match self {
            ProviderCall::Add => "add",
            ProviderCall::Status => "status",
            ProviderCall::Remove => "remove",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProviderAnswer {
    /// The provider has taken the call. The machine may run.
    Taken,
    /// Nothing runs on the machine.
    Off,
    Failed(String),
}

canonical!(enum ProviderAnswer { 1: Taken, 2: Off, 3: Failed(why) });
