//! Makes calls for one instance, and keeps its fence armed exactly while it may believe that it is the leader.
//!
//! Every reply says which of the instance's sessions holds the leader lock. Replies can be reordered, so one that
//! disagrees with the fence only triggers a renewal. That is made under the fence's lock, and decides.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::agent::kv_put::Condition;
use berth_proto::agent::kv_write_request::Write;
use berth_proto::agent::{
    KvOutcome, KvPut, KvReadReply, KvReadRequest, KvWriteReply, KvWriteRequest, LeaderLock, SessionOptions,
};
use berth_proxy::Task;
use berth_shim::clock;
use berth_shim::fence::{Deadline, Fence, FenceGuard};
use berth_shim::process::Process;
use berth_shim::record::{RUN_FILE, Record, RunRecord};
use berth_types::kv::fence_timeout;
use berth_types::time::Millis;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::Error;
use super::servers::{Connections, Renewal};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a request waits for the shim to record a task that has just started.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// Where to find an instance's processes. The agent sends it as [`Task::context`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Location {
    /// The attempt's directory.
    pub(crate) dir: PathBuf,
    /// The PID and start time of a container's init. For other tasks, the shim records them in `dir`.
    pub(crate) container: Option<(i32, u64)>,
}

impl Location {
    fn fence(self, tenant: String) -> io::Result<Fence> {
        let init = match self.container {
            Some((pid, start_ticks)) => Process { pid, start_ticks },
            None => {
                RunRecord::decode(&std::fs::read(self.dir.join(RUN_FILE))?).map_err(io::Error::other)?.task
            }
        };
        Fence::of(tenant, init, self.dir)
    }
}

#[derive(Debug)]
pub(super) struct Instance {
    pub(super) task: Arc<Task>,
    location: Location,
    fence: OnceCell<Fence>,
}

impl Instance {
    pub(super) fn new(task: Arc<Task>) -> Result<Instance, Error> {
        let location = Location::deserialize(&task.context).map_err(|_| Error::NotAnInstance)?;
        Ok(Instance { task, location, fence: OnceCell::new() })
    }

    pub(super) async fn read(
        &self,
        servers: &Connections<'_>,
        request: KvReadRequest,
    ) -> Result<KvReadReply, Error> {
        let reply = servers.read(KvReadRequest { attempt: self.task.attempt.0, ..request }).await?;
        self.reconcile(servers, reply.leader).await?;
        Ok(reply)
    }

    pub(super) async fn write(&self, servers: &Connections<'_>, write: Write) -> Result<KvWriteReply, Error> {
        // An instance must not get a lock for which it cannot be fenced.
        if matches!(write, Write::Put(KvPut { condition: Some(Condition::Acquire(_)), .. })) {
            let fence = self.fence().await?.clone();
            blocking(move || fence.check_share()).await?;
        }
        let (attempt, requested_ms) = (self.task.attempt.0, clock::boot_ms());
        let reply =
            servers.write(KvWriteRequest { attempt, write: Some(write.clone()), requested_ms }).await?;
        match self.fence_after_write(servers, write, &reply).await {
            Ok(()) => Ok(reply),
            Err(Error::Unavailable(cause)) => Err(Error::OutcomeUnknown(cause)),
            Err(error) => Err(error),
        }
    }

    async fn fence_after_write(
        &self,
        servers: &Connections<'_>,
        write: Write,
        reply: &KvWriteReply,
    ) -> Result<(), Error> {
        match (write, reply.outcome()) {
            (_, KvOutcome::InvalidSession) => return Err(Error::InvalidSession),
            // The session may have expired right after it got the lock, in which case `leader` no longer names it.
            (Write::Put(KvPut { condition: Some(Condition::Acquire(session)), .. }), KvOutcome::Applied) => {
                self.renew(servers, session).await?.ok_or(Error::InvalidSession)?;
            }
            (Write::DestroySession(session), _) => {
                if let Some(guard) = self.lock_if_armed_for(session).await? {
                    self.set(guard, None).await?;
                }
            }
            _ => self.reconcile(servers, reply.leader).await?,
        }
        Ok(())
    }

    /// Returns `None` if the instance has no such session.
    pub(super) async fn renew(
        &self,
        servers: &Connections<'_>,
        session: u64,
    ) -> Result<Option<SessionOptions>, Error> {
        let renewal = servers.renew(self.task.attempt.0, session).await?;
        let Some(extended) = deadline(session, &renewal) else { return Ok(None) };
        if let Some(guard) = self.lock_if_armed_for(session).await?
            && guard.deadline().is_some_and(|current| current.at_ms < extended.at_ms)
        {
            self.set(guard, Some(extended)).await?;
        }
        self.reconcile(servers, renewal.reply.leader).await?;
        Ok(renewal.reply.session)
    }

    /// Arms or disarms the fence. The instance may see the reply that contained `observed` only if this succeeds.
    async fn reconcile(&self, servers: &Connections<'_>, observed: Option<LeaderLock>) -> Result<(), Error> {
        let held = holder(observed)?;
        if held.is_none() && !self.fence().await?.exists() {
            return Ok(());
        }
        let guard = match (self.lock().await, held) {
            // Another instance took the tenant's last watchdog during the request, so the lock must be given back.
            (Err(error), Some(session)) if error.kind() == io::ErrorKind::QuotaExceeded => {
                let write = Some(Write::DestroySession(session));
                let attempt = self.task.attempt.0;
                servers.write(KvWriteRequest { attempt, write, requested_ms: clock::boot_ms() }).await?;
                return Err(error.into());
            }
            (result, _) => result?,
        };
        let armed = guard.deadline().map(|deadline| deadline.session);
        let Some(session) = held.or(armed).filter(|_| held != armed) else { return Ok(()) };
        let renewal = servers.renew(self.task.attempt.0, session).await?;
        match (deadline(session, &renewal), holder(renewal.reply.leader)?) {
            (Some(deadline), Some(holder)) if holder == session && deadline.at_ms > clock::boot_ms() => {
                self.set(guard, Some(deadline)).await
            }
            // Only the instance itself can take a lock from a live session.
            (Some(_), None) if held.is_none() => self.set(guard, None).await,
            // The instance has lost the lock without giving it up, and may not have noticed. It stays fenced.
            (None, _) if held.is_none() => Ok(()),
            _ => Err(Error::Unconfirmed),
        }
    }

    async fn set(&self, guard: FenceGuard, deadline: Option<Deadline>) -> Result<(), Error> {
        let (was_armed, armed) = (guard.deadline().is_some(), deadline.is_some());
        blocking(move || guard.set(deadline)).await?;
        if armed != was_armed {
            tracing::info!(
                tenant = self.task.tenant,
                attempt.id = self.task.attempt.0,
                armed,
                "changed the fencing of a service leader"
            );
        }
        Ok(())
    }

    async fn lock_if_armed_for(&self, session: u64) -> io::Result<Option<FenceGuard>> {
        if !self.fence().await?.exists() {
            return Ok(None);
        }
        let guard = self.lock().await?;
        Ok(guard.deadline().is_some_and(|deadline| deadline.session == session).then_some(guard))
    }

    /// Polls for the lock, because waiting for it would let tenants occupy threads.
    async fn lock(&self) -> io::Result<FenceGuard> {
        loop {
            let fence = self.fence().await?.clone();
            if let Some(guard) = blocking(move || fence.try_lock()).await? {
                return Ok(guard);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn fence(&self) -> io::Result<&Fence> {
        let started = Instant::now();
        loop {
            let location = self.location.clone();
            let tenant = self.task.tenant.clone();
            let found = self.fence.get_or_try_init(|| blocking(move || location.fence(tenant))).await;
            if found.is_ok() || started.elapsed() > RECORD_TIMEOUT {
                return found;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the instance's session that holds the leader lock, if any.
fn holder(lock: Option<LeaderLock>) -> Result<Option<u64>, Error> {
    Ok(lock.ok_or(Error::Unconfirmed)?.session)
}

/// Returns how long a renewal lets a leader run, or `None` if the session has ended.
fn deadline(session: u64, renewal: &Renewal) -> Option<Deadline> {
    let ttl = Millis(renewal.reply.session.as_ref()?.ttl_ms);
    Some(Deadline { session, at_ms: (renewal.sent + fence_timeout(ttl)).0 })
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await?
}
