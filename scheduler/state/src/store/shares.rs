//! Keeps one tenant from filling the replicated state, which every server holds in memory (`docs/design/placement.md#shares`).
//!
//! A ledger records how much of each shared resource every tenant holds. Usage adds up along the tenant tree,
//! so a tenant gains nothing by spreading over child tenants. There are two kinds of resources:
//!
//! - A [`SharedResource`] cannot be taken back, so commands call `check_share` before they add to it.
//! - A cache, such as the audit log, may fill up, and then evicts from whoever holds the most (`FairCache`).
//!
//! Shares are not configured. A top-level tenant may hold as much as remains free (see `Tally`). Of 512 MiB,
//! the first tenant can take 256 MiB and the next one 128 MiB, so something is always left for a newcomer.

pub(super) mod cache;
pub(super) mod ledger;
pub(super) mod memory;
pub(super) mod tally;
#[cfg(test)]
mod tests;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::TenantHandle;
use berth_types::resources;
use berth_types::resources::MEMORY;

use self::tally::Tally;
use super::change::Change;
use crate::State;

/// The default of [`State::state_memory`]. It is sized so that one tenant cannot exhaust a server with 1 GiB.
const STATE_MEMORY_DEFAULT: u64 = 512 << 20;
/// The smallest accepted value of [`State::state_memory`].
const STATE_MEMORY_MIN: u64 = 1 << 20;
/// The smallest capacity for what nodes report, in bytes, so that a low `state-memory` does not lock them out.
pub(crate) const NODE_CAPACITY_MIN: u64 = 4 << 20;
/// The volume capacity is fixed, because each node receives the names of all its volumes in one message.
pub(crate) const VOLUMES_MAX: u64 = 50_000;
pub(crate) const TENANTS_MAX: u64 = 100_000;

/// A part of the state that a tenant holds until it deletes something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SharedResource {
    /// Estimated bytes of jobs, specs, unfinished runs, outcomes, secrets, trigger events and datasets.
    Memory,
    /// Distinct request classes of jobs and unfinished runs. Every placement pass visits the pending ones.
    Classes,
    Secrets,
    Tokens,
    Volumes,
    /// Bytes of uploads and large outputs on each server's disk.
    Blobs,
    /// The names that services and unfinished runs with services reserve. Nodes hold them in routes and hosts files.
    Names,
    /// The descendants that are named after the tenant, including deleted ones whose names are reserved.
    Tenants,
}

impl SharedResource {
    pub const ALL: [SharedResource; 8] = [
        SharedResource::Memory,
        SharedResource::Classes,
        SharedResource::Secrets,
        SharedResource::Tokens,
        SharedResource::Volumes,
        SharedResource::Blobs,
        SharedResource::Names,
        SharedResource::Tenants,
    ];

    /// Returns the name used in messages and in `berth tenant show`.
    pub fn as_str(self) -> &'static str {
        match self {
            SharedResource::Memory => "state memory",
            SharedResource::Classes => "request classes",
            SharedResource::Secrets => "secrets",
            SharedResource::Tokens => "tokens",
            SharedResource::Volumes => "volumes",
            SharedResource::Blobs => "blob space",
            SharedResource::Names => "service names",
            SharedResource::Tenants => "tenants",
        }
    }

    /// Returns true if amounts are bytes, and false if they are counts.
    pub fn is_bytes(self) -> bool {
        matches!(self, SharedResource::Memory | SharedResource::Blobs)
    }

    fn display(self, amount: u64) -> String {
        if !self.is_bytes() {
            return amount.to_string();
        }
        let text = resources::display(MEMORY, amount);
        if text.ends_with(char::is_alphabetic) { text } else { format!("{text} bytes") }
    }
}

/// A tenant's part of a [`SharedResource`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    /// The amount that the tenant and its descendants hold.
    pub held: u64,
    /// The amount that the tenant may add, given what the others hold now.
    pub room: u64,
}

impl Share {
    /// Returns the most that the tenant may hold.
    pub fn limit(self) -> u64 {
        self.held.saturating_add(self.room)
    }
}

impl State {
    /// Returns the capacity of [`SharedResource::Memory`] in bytes. Most other capacities are proportional to it.
    pub fn state_memory(&self) -> u64 {
        self.tables.header.state_memory.unwrap_or(STATE_MEMORY_DEFAULT)
    }

    /// Returns the part of [`State::state_memory`] that is in use.
    pub fn state_memory_used(&self) -> u64 {
        self.index.ledger.memory.total()
    }

    /// Returns the memory that counts toward the retention limit: the details of finished runs, and the specs that
    /// only they refer to.
    pub fn finished_run_memory(&self) -> u64 {
        self.index.ledger.finished.total()
    }

    /// Returns a tenant's share of a resource.
    pub fn share(&self, tenant: TenantHandle, resource: SharedResource) -> Share {
        tally_of(self, resource).share(&self.index.quotas, tenant, capacity_of(self, resource))
    }
}

/// Returns the capacity of a resource for all tenants together.
fn capacity_of(state: &State, resource: SharedResource) -> u64 {
    let memory = state.state_memory();
    match resource {
        SharedResource::Memory => memory,
        SharedResource::Classes => memory / (16 << 10),
        SharedResource::Secrets | SharedResource::Tokens => memory / (32 << 10),
        SharedResource::Volumes => VOLUMES_MAX,
        SharedResource::Blobs => state.blob_space(),
        SharedResource::Names => memory / (4 << 10),
        SharedResource::Tenants => TENANTS_MAX,
    }
}

/// Returns the capacity for cached replies, which is also that for run summaries.
pub(crate) fn cache_capacity(state: &State) -> u64 {
    state.state_memory() / (2 << 10)
}

/// Returns the capacity for materialization records, in bytes.
pub(crate) fn materialization_capacity(state: &State) -> u64 {
    state.state_memory() / 4
}

/// Checks that the node records may grow by `bytes`.
pub(crate) fn check_room_for_nodes(state: &State, bytes: u64) -> Result<(), Rejection> {
    let limit = (state.state_memory() / 4).max(NODE_CAPACITY_MIN);
    if bytes <= limit.saturating_sub(state.index.ledger.node_bytes) {
        return Ok(());
    }
    Err(Rejection::Full { what: "bytes of node records".into(), limit })
}

fn tally_of(state: &State, resource: SharedResource) -> &Tally {
    let ledger = &state.index.ledger;
    match resource {
        SharedResource::Memory => &ledger.memory,
        SharedResource::Classes => &ledger.classes,
        SharedResource::Secrets => &ledger.secrets,
        SharedResource::Blobs => &ledger.blobs,
        SharedResource::Tokens => &ledger.tokens,
        SharedResource::Volumes => &ledger.volumes,
        SharedResource::Names => &ledger.service_names,
        SharedResource::Tenants => &ledger.descendants,
    }
}

/// Checks that a tenant may add `amount` to what it holds of a resource.
pub(crate) fn check_share(
    state: &State,
    tenant: TenantHandle,
    resource: SharedResource,
    amount: u64,
) -> Result<(), Rejection> {
    if amount == 0 {
        return Ok(());
    }
    let share = state.share(tenant, resource);
    if amount <= share.room { Ok(()) } else { Err(over_share(state, tenant, resource, share)) }
}

fn over_share(state: &State, tenant: TenantHandle, resource: SharedResource, share: Share) -> Rejection {
    Rejection::OverShare {
        tenant: state.tenant(tenant).name.clone(),
        resource: resource.as_str().to_owned(),
        held: resource.display(share.held),
        share: resource.display(share.limit()),
    }
}

/// Returns true if a tenant has not used up its share of memory. Use it before adding something small.
pub fn has_memory(state: &State, tenant: TenantHandle) -> bool {
    state.share(tenant, SharedResource::Memory).room > 0
}

/// A lenient check of a tenant's memory, for what running work needs in order to continue.
///
/// A tenant at its limit frees memory by finishing runs, which may first need a few more records, such as
/// that of an approval. It may therefore exceed its share as if the capacity were a quarter larger.
pub(crate) fn check_overdraft(state: &State, tenant: TenantHandle) -> Result<(), Rejection> {
    let capacity = state.state_memory().saturating_add(state.state_memory() / 4);
    if state.index.ledger.memory.share(&state.index.quotas, tenant, capacity).room > 0 {
        return Ok(());
    }
    // The regular check fails too, and its rejection names the tenant's real share.
    check_share(state, tenant, SharedResource::Memory, 1)
}

/// Sets the capacity from which tenants' shares are derived. A lower value deletes nothing at once.
pub(crate) fn set_state_memory(cx: &mut Change<'_>, bytes: u64) -> Result<Reply, Rejection> {
    if bytes < STATE_MEMORY_MIN {
        return Err(Rejection::Invalid("the state memory must be at least 1Mi".into()));
    }
    cx.state.tables.header.state_memory = Some(bytes);
    Ok(Reply::Done)
}
