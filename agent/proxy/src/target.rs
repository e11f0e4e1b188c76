//! Where a connection leads: the [`Destination`] that a client has called, and the [`Target`] that the proxy chose for it.

use std::net::SocketAddrV4;

use serde::{Deserialize, Serialize};

use crate::table::AttemptId;

/// The tasks that can see a name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Scope {
    pub(crate) tenant: String,
    pub(crate) run: Option<u64>,
}

/// An address of a service's port.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Destination {
    Virtual(Scope, SocketAddrV4),
    Published(u16),
}

/// A port of a task, and the scope in which the caller found it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Target {
    #[serde(rename = "tenant")]
    pub(crate) tenant: String,
    pub(crate) run: Option<u64>,
    #[serde(rename = "attempt")]
    pub(crate) attempt: AttemptId,
    pub(crate) port: TargetPort,
    /// Set if the caller wants the task only as its service's leader.
    #[serde(rename = "term")]
    pub(crate) term: Option<Term>,
}

/// See [`crate::Service::term`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Term {
    #[serde(rename = "service")]
    pub(crate) service: String,
    pub(crate) number: u64,
    /// See [`crate::Service::leader_restarts`].
    #[serde(rename = "restarts")]
    pub(crate) restarts: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum TargetPort {
    /// A named port, through the service's name. Subject to draining.
    #[serde(rename = "Balanced")]
    Balanced(String),
    /// Any port, through the instance's name.
    #[serde(rename = "Direct")]
    Direct(u16),
}
