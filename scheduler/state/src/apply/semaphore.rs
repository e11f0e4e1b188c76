//! The `SetSemaphore` and `DeleteSemaphore` commands, and waking the runs that wait for permits. Tasks need no
//! wakeup, because every placement pass looks at the free permits.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{RunHandle, TenantHandle};
use berth_types::job_spec::limits::PERMITS;
use berth_types::model::{Semaphore, WorkItem};
use berth_types::name::NameKind;

use super::Change;
use crate::semaphores::RunPosition;
use crate::shares::{Memory, SharedResource};

const DESCRIPTION_BYTES_MAX: usize = 200;

impl Change<'_> {
    pub(super) fn set_semaphore(
        &mut self,
        tenant: &str,
        name: String,
        permits: u32,
        description: Option<String>,
    ) -> Result<Reply, Rejection> {
        let tenant = self.state.resolve_tenant(tenant)?;
        let before = self.state.semaphore(tenant, &name);
        let description = description.or_else(|| Some(before?.description.clone())).unwrap_or_default();
        let invalid = |cause: String| Err(Rejection::Invalid(format!("cannot set the semaphore: {cause}")));
        if !NameKind::Object.is_valid(&name) {
            return invalid(format!("its name must have {}", NameKind::Object.rule()));
        }
        if u64::from(permits) > PERMITS.max {
            return invalid(format!("it can have at most {} permits", PERMITS.max));
        }
        if description.len() > DESCRIPTION_BYTES_MAX {
            return invalid(format!("its description exceeds {DESCRIPTION_BYTES_MAX} bytes"));
        }
        let semaphore = Semaphore { permits, description };
        if before.is_none() {
            self.state.check_share(tenant, SharedResource::Memory, semaphore.memory())?;
            self.state.index.charge(tenant, semaphore.memory());
        }
        self.state.tables.semaphores.insert((tenant, name.clone()), semaphore);
        self.offer_permits_later(tenant, [name]);
        self.emit(StateEvent::SemaphoreChanged);
        Ok(Reply::Done)
    }

    pub(super) fn delete_semaphore(&mut self, tenant: &str, name: String) -> Result<Reply, Rejection> {
        let tenant = self.state.resolve_tenant(tenant)?;
        if self.state.held_permits(tenant, &name) > 0 {
            let holders = self.state.list_holders(tenant, &name);
            return Err(Rejection::InUse(format!(
                "cannot delete semaphore `{name}`: it is held by {holders}"
            )));
        }
        let semaphore = self
            .state
            .tables
            .semaphores
            .remove(&(tenant, name.clone()))
            .ok_or(Rejection::UnknownSemaphore(name))?;
        self.state.index.refund(tenant, semaphore.memory());
        self.emit(StateEvent::SemaphoreChanged);
        Ok(Reply::Done)
    }

    /// Wakes the runs that are queued for these semaphores, which may have gained free permits.
    pub(super) fn offer_permits_later(
        &mut self,
        tenant: TenantHandle,
        names: impl IntoIterator<Item = String>,
    ) {
        let from = (0, RunHandle(0));
        for name in names {
            if self.state.index.semaphores.next_queued_run(tenant, &name, from).is_some() {
                self.enqueue_work(WorkItem::OfferPermits { tenant, semaphore: Arc::new(name), from });
            }
        }
    }

    /// Dispatches the job of each run that is queued for a semaphore, until no permit is free.
    pub(super) fn offer_permits(
        &mut self,
        tenant: TenantHandle,
        semaphore: Arc<String>,
        mut from: RunPosition,
    ) {
        let mut blocked_jobs = BTreeSet::new();
        while self.state.free_permits(tenant, &semaphore) > 0
            && let Some((rank, run)) = self.state.index.semaphores.next_queued_run(tenant, &semaphore, from)
        {
            if !self.has_budget() {
                return self.enqueue_work(WorkItem::OfferPermits { tenant, semaphore, from });
            }
            self.spend_on_reads(4);
            let job = self.state.run(run).job;
            if !blocked_jobs.contains(&job) && !self.dispatch_queue(job) {
                blocked_jobs.insert(job);
            }
            from = (rank, RunHandle(run.0 + 1));
        }
    }
}
