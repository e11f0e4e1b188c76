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

use super::{RunPosition, list_holders};
use crate::runs::admission::admit::dispatch_queue;
use crate::runs::tables;
use crate::store;
use crate::store::{Change, Memory, SharedResource};

const DESCRIPTION_BYTES_MAX: usize = 200;

/// Creates or updates a semaphore. A setting that is `None` keeps its current value.
pub(crate) fn set_semaphore(
    cx: &mut Change<'_>,
    tenant: &str,
    name: String,
    permits: Option<u32>,
    description: Option<String>,
) -> Result<Reply, Rejection> {
    let tenant = cx.state.resolve_tenant(tenant)?;
    let before = cx.state.semaphore(tenant, &name);
    let description = description.or_else(|| Some(before?.description.clone())).unwrap_or_default();

    let invalid = |cause: String| Err(Rejection::Invalid(format!("cannot set the semaphore: {cause}")));
    if !NameKind::Object.is_valid(&name) {
        return invalid(format!("its name must have {}", NameKind::Object.rule()));
    }
    let Some(permits) = permits.or(before.map(|semaphore| semaphore.permits)) else {
        return invalid("it does not exist yet, so `permits` is required".to_owned());
    };
    if u64::from(permits) > PERMITS.max {
        return invalid(format!("it can have at most {} permits", PERMITS.max));
    }
    if description.len() > DESCRIPTION_BYTES_MAX {
        return invalid(format!("its description exceeds {DESCRIPTION_BYTES_MAX} bytes"));
    }

    let semaphore = Semaphore { permits, description };
    if before.is_none() {
        store::check_share(cx.state, tenant, SharedResource::Memory, semaphore.memory())?;
    }

    tables::semaphores::insert(cx.state, (tenant, name.clone()), semaphore);
    offer_permits_later(cx, tenant, [name]);
    cx.emit(StateEvent::SemaphoreChanged);
    Ok(Reply::Done)
}

pub(crate) fn delete_semaphore(cx: &mut Change<'_>, tenant: &str, name: String) -> Result<Reply, Rejection> {
    let tenant = cx.state.resolve_tenant(tenant)?;
    if cx.state.held_permits(tenant, &name) > 0 {
        let holders = list_holders(cx.state, tenant, &name);
        return Err(Rejection::InUse(format!("cannot delete semaphore `{name}`: it is held by {holders}")));
    }

    if tables::semaphores::remove(cx.state, &(tenant, name.clone())).is_none() {
        return Err(Rejection::UnknownSemaphore(name));
    }
    cx.emit(StateEvent::SemaphoreChanged);
    Ok(Reply::Done)
}

/// Wakes the runs that are queued for these semaphores, which may have gained free permits.
pub(in crate::runs) fn offer_permits_later(
    cx: &mut Change<'_>,
    tenant: TenantHandle,
    names: impl IntoIterator<Item = String>,
) {
    let from = (0, RunHandle(0));
    for name in names {
        if cx.state.index.semaphores().next_queued_run(tenant, &name, from).is_some() {
            cx.enqueue_work(WorkItem::OfferPermits { tenant, semaphore: Arc::new(name), from });
        }
    }
}

/// Dispatches the job of each run that is queued for a semaphore, until no permit is free.
pub(crate) fn offer_permits(
    cx: &mut Change<'_>,
    tenant: TenantHandle,
    semaphore: Arc<String>,
    mut from: RunPosition,
) {
    // A job's runs start in order, so once the head of its queue is blocked, its other runs need no attempt.
    let mut blocked_jobs = BTreeSet::new();
    while cx.state.free_permits(tenant, &semaphore) > 0
        && let Some((rank, run)) = cx.state.index.semaphores().next_queued_run(tenant, &semaphore, from)
    {
        if !cx.has_budget() {
            return cx.enqueue_work(WorkItem::OfferPermits { tenant, semaphore, from });
        }

        cx.spend_on_reads(4);
        let job = cx.state.run(run).job;
        if !blocked_jobs.contains(&job) && !dispatch_queue(cx, job) {
            blocked_jobs.insert(job);
        }
        from = (rank, RunHandle(run.0 + 1));
    }
}
