//! Per-tenant shares of the replicated state (`docs/adr/0078`).
//!
//! The index records what each tenant holds of everything that tenants have in common. Usage adds up along the
//! tenant tree, so a tenant gains nothing by spreading over child tenants. There are two kinds of resources:
//!
//! - A [`SharedResource`] cannot be taken back, so its growth is limited by a `Tally`.
//! - A cache, such as the audit log, may fill up, and then evicts from whoever holds the most (`FairCache`).

mod cache;
mod ledger;
mod memory;
mod recovery;
mod tally;

use berth_types::command::reply::Rejection;
use berth_types::command::{Command, Origin};
use berth_types::id::JobHandle;
use berth_types::id::{RunId, TenantHandle};
use berth_types::job_spec::JobSpec;
use berth_types::resources::{self, MEMORY};

pub(crate) use cache::FairCache;
pub(crate) use ledger::Ledger;
pub(crate) use memory::{HEALTH_BYTES, INSTANCE_BYTES, Memory, checkpoint_memory, store_memory};
pub(crate) use tally::{Holder, Tally};

use crate::State;
use crate::discovery::names_of_run;

/// The default of [`State::state_memory`]. It is sized so that one tenant cannot exhaust a server with 1 GiB.
const STATE_MEMORY_DEFAULT: u64 = 512 << 20;
/// The smallest accepted value of [`State::state_memory`].
pub(crate) const STATE_MEMORY_MIN: u64 = 1 << 20;
/// The smallest capacity for what nodes report, in bytes, so that a low `state-memory` does not lock them out.
const NODE_CAPACITY_MIN: u64 = 4 << 20;
/// The volume capacity is fixed, because each node receives the names of all its volumes in one message.
pub(crate) const VOLUMES_MAX: u64 = 50_000;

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
}

impl SharedResource {
    pub const ALL: [SharedResource; 7] = [
        SharedResource::Memory,
        SharedResource::Classes,
        SharedResource::Secrets,
        SharedResource::Tokens,
        SharedResource::Volumes,
        SharedResource::Blobs,
        SharedResource::Names,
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

    /// Returns the capacity of a resource for all tenants together.
    fn capacity_of(&self, resource: SharedResource) -> u64 {
        let memory = self.state_memory();
        match resource {
            SharedResource::Memory => memory,
            SharedResource::Classes => memory / (16 << 10),
            SharedResource::Secrets | SharedResource::Tokens => memory / (32 << 10),
            SharedResource::Volumes => VOLUMES_MAX,
            SharedResource::Blobs => self.blob_space(),
            SharedResource::Names => memory / (4 << 10),
        }
    }

    /// Returns the capacity for cached replies, which is also that for run summaries.
    pub(crate) fn cache_capacity(&self) -> u64 {
        self.state_memory() / (2 << 10)
    }

    /// Returns the capacity for materialization records, in bytes.
    pub(crate) fn materialization_capacity(&self) -> u64 {
        self.state_memory() / 4
    }

    /// Checks that the node records may grow by `bytes`.
    pub(crate) fn check_room_for_nodes(&self, bytes: u64) -> Result<(), Rejection> {
        let limit = (self.state_memory() / 4).max(NODE_CAPACITY_MIN);
        if bytes <= limit.saturating_sub(self.index.ledger.nodes) {
            return Ok(());
        }
        Err(Rejection::Full { what: "bytes of node records".into(), limit })
    }

    /// Returns a tenant's share of a resource.
    pub fn share(&self, tenant: TenantHandle, resource: SharedResource) -> Share {
        self.tally_of(resource).share(&self.index.quotas, tenant, self.capacity_of(resource))
    }

    fn tally_of(&self, resource: SharedResource) -> &Tally {
        let ledger = &self.index.ledger;
        match resource {
            SharedResource::Memory => &ledger.memory,
            SharedResource::Classes => &ledger.classes,
            SharedResource::Secrets => &ledger.secrets,
            SharedResource::Blobs => &ledger.blobs,
            SharedResource::Tokens => &ledger.tokens,
            SharedResource::Volumes => &ledger.volumes,
            SharedResource::Names => &ledger.service_names,
        }
    }

    /// Checks that a tenant may add `amount` to what it holds of a resource.
    pub(crate) fn check_share(
        &self,
        tenant: TenantHandle,
        resource: SharedResource,
        amount: u64,
    ) -> Result<(), Rejection> {
        if amount == 0 {
            return Ok(());
        }
        let share = self.share(tenant, resource);
        if amount <= share.room { Ok(()) } else { Err(self.over_share(tenant, resource, share)) }
    }

    pub(crate) fn over_share(
        &self,
        tenant: TenantHandle,
        resource: SharedResource,
        share: Share,
    ) -> Rejection {
        Rejection::OverShare {
            tenant: self.tenant(tenant).name.clone(),
            resource: resource.as_str().to_owned(),
            held: resource.display(share.held),
            share: resource.display(share.limit()),
        }
    }

    /// Returns true if a tenant has not used up its share of memory. Use it before adding something small.
    pub(crate) fn has_memory(&self, tenant: TenantHandle) -> bool {
        self.share(tenant, SharedResource::Memory).room > 0
    }

    /// Checks that a tenant may create or retry a run, which has `spec` if that is known.
    pub(crate) fn check_room_for_run(
        &self,
        tenant: TenantHandle,
        spec: Option<&JobSpec>,
    ) -> Result<(), Rejection> {
        self.check_share(tenant, SharedResource::Memory, 1)?;
        let names = spec.filter(|spec| spec.has_run_services()).map_or(0, names_of_run);
        self.check_share(tenant, SharedResource::Names, names)?;
        self.check_finished_runs(tenant)
    }

    /// Checks that a job's tenant may create or retry a run of its current version.
    pub(crate) fn check_room_for_run_of(&self, job: JobHandle) -> Result<(), Rejection> {
        self.check_room_for_run(self.job(job).tenant, Some(self.spec(self.job(job).spec)))
    }

    /// Checks that a tenant may add a control task to a run. Only finishing its runs frees memory, so it may exceed its
    /// share as if the capacity were a quarter larger.
    pub(crate) fn check_overdraft(&self, tenant: TenantHandle) -> Result<(), Rejection> {
        let capacity = self.state_memory().saturating_add(self.state_memory() / 4);
        if self.index.ledger.memory.share(&self.index.quotas, tenant, capacity).room > 0 {
            return Ok(());
        }
        self.check_share(tenant, SharedResource::Memory, 1)
    }

    /// Checks that a tenant's finished runs leave room for another run.
    pub(crate) fn check_finished_runs(&self, tenant: TenantHandle) -> Result<(), Rejection> {
        // Finished runs cannot be evicted during their first minute, so a fast tenant could outrun the eviction.
        let top = self.index.quotas.top(tenant);
        let held = self.index.ledger.finished.held(tenant);
        let total = self.index.ledger.finished.held(top);
        let limit = self.retention().bytes.saturating_add(self.state_memory() / 16);
        let has_room = if tenant == top {
            total <= limit
        } else {
            // The runs that a sibling has in progress can take the total past the limit, so a part is always reserved.
            let reserved = limit / (2 * self.index.tenants.len() as u64);
            held <= reserved.max(limit.saturating_sub(total).saturating_mul(tally::CHILD_FACTOR))
        };
        if has_room {
            return Ok(());
        }
        let what = format!(
            "cannot start a run until older ones are compacted, within a minute: finished runs of tenant `{}` use \
             {held} bytes",
            self.tenant(tenant).name
        );
        Err(Rejection::Full { what, limit })
    }

    /// Returns the tenant whose shares pay for a command, or `None` if it uses the capacity that is reserved for
    /// operators, nodes and the leader. An operator's command is a tenant's only if it adds work for that tenant.
    pub fn payer(&self, origin: Origin, command: &Command) -> Option<TenantHandle> {
        let adds_work = matches!(
            command,
            Command::Submit(_) | Command::ReserveBlobs { .. } | Command::CommitBlobs(_) | Command::Emit(_)
        );
        match origin {
            Origin::Client => self.tenant_of_command(command),
            Origin::Operator if adds_work => self.tenant_of_command(command),
            Origin::Operator | Origin::Agent | Origin::Leader => None,
        }
    }

    fn tenant_of_command(&self, command: &Command) -> Option<TenantHandle> {
        let name = match command {
            Command::Submit(submit) => &submit.tenant,
            Command::CommitBlobs(commit) => &commit.tenant,
            Command::Emit(emit) => &emit.tenant,
            Command::Backfill(backfill) => &backfill.tenant,
            Command::Repair(repair) => &repair.windows.tenant,
            Command::Accept(windows) => &windows.tenant,
            Command::CreateToken(token) => &token.tenant,
            Command::RecordAudit(event) => &event.tenant,
            Command::StopJob { tenant, .. }
            | Command::ReserveBlobs { tenant, .. }
            | Command::PauseJob { tenant, .. }
            | Command::ControlService { tenant, .. }
            | Command::DeleteJob { tenant, .. }
            | Command::SetCalendar { tenant, .. }
            | Command::DeleteCalendar { tenant, .. }
            | Command::DeleteVolume { tenant, .. }
            | Command::SetSemaphore { tenant, .. }
            | Command::DeleteSemaphore { tenant, .. }
            | Command::RevokeToken { tenant, .. }
            | Command::SetSecret { tenant, .. }
            | Command::DeleteSecret { tenant, .. }
            | Command::TestChannel { tenant, .. } => tenant,
            Command::RetryNotifications(handles) => &self.tables.notifications.get(handles.first()?)?.tenant,
            Command::ControlBatch { id, .. } => return Some(self.tables.batches.get(id)?.tenant),
            Command::CancelRun { run, .. } | Command::KillRun { run } => return self.tenant_of_run(*run),
            Command::RetryRun(retry) => return self.tenant_of_run(retry.run),
            Command::MarkTask(mark) => return self.tenant_of_run(mark.run),
            Command::DecideApproval(decision) => return self.tenant_of_run(decision.run),
            // The other commands concern the cluster. Clients that send them have one rate limit in common.
            _ => return None,
        };
        self.tenant_named(name)
    }

    fn tenant_of_run(&self, id: RunId) -> Option<TenantHandle> {
        let job = match self.run_with_id(id) {
            Some(run) => self.run(run).job,
            None => self.tables.summaries.get(&id)?.job,
        };
        Some(self.job(job).tenant)
    }
}
