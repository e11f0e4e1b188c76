//! Forwards the lock API calls of one service instance to the servers, and keeps its fence up to date.
//!
//! An instance becomes its service's leader by acquiring the leader lock with a session, which expires unless
//! it is renewed. A leader that is cut off must be gone before another one gets the lock. Its *fence* ensures
//! that: a deadline at which a watchdog on this node kills the instance, and which each renewal extends.
//!
//! An instance must never learn that it leads before its fence is armed. Every reply is therefore held back
//! while `drive` performs the steps that the state machine in [`super::leader_fence`] asks for. Two different
//! locks are involved: the leader lock on the servers, and a local lock that serializes changes to the fence.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::agent::kv_put::Condition;
use berth_proto::agent::kv_write_request::Write;
use berth_proto::agent::{
    KvPut, KvReadReply, KvReadRequest, KvWriteReply, KvWriteRequest, LeaderLock, SessionOptions,
};
use berth_proxy::Task;
use berth_shim::clock;
use berth_shim::fence::{Deadline, Fence, FenceGuard};
use berth_shim::process::Process;
use berth_shim::record::{RUN_FILE, Record, RunRecord};
use berth_types::time::{BootTime, Millis};
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::Error;
use super::leader_fence::{Renewed, Step, Verdict, WriteKind};
use super::servers::{Connections, Renewal};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a request waits for the shim to record a task that has just started.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// Where to find an instance's processes. The agent sends it as [`Task::context`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Location {
    /// The attempt's directory.
    #[serde(rename = "dir")]
    pub(crate) dir: PathBuf,
    /// The PID and start time of a container's init. For other tasks, the shim records them in `dir`.
    #[serde(rename = "container")]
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
        let reply = servers
            .read(KvReadRequest { attempt: self.task.attempt.0, restarts: self.task.restarts, ..request })
            .await?;
        self.drive(servers, Step::after_read(holder(reply.leader)?)).await?;
        Ok(reply)
    }

    pub(super) async fn write(&self, servers: &Connections<'_>, write: Write) -> Result<KvWriteReply, Error> {
        let kind = match write {
            Write::Put(KvPut { condition: Some(Condition::Acquire(session)), .. }) => {
                WriteKind::Acquire(session)
            }
            Write::DestroySession(session) => WriteKind::DestroySession(session),
            _ => WriteKind::Other,
        };

        // A tenant may have only so many watchdogs on a node. Check that first, because an instance must not
        // get a lock if its deadline could not be enforced.
        if matches!(kind, WriteKind::Acquire(_)) {
            let fence = self.fence().await?.clone();
            blocking(move || fence.check_share()).await?;
        }

        let reply = servers.write(self.write_request(write)).await?;
        let step = Step::after_write(kind, reply.outcome(), holder(reply.leader)?);
        match self.drive(servers, step).await {
            Ok(()) => Ok(reply),
            // The servers have already handled the write, so the caller must not assume that it had no effect.
            Err(Error::Unavailable(cause)) => Err(Error::OutcomeUnknown(cause)),
            Err(error) => Err(error),
        }
    }

    fn write_request(&self, write: Write) -> KvWriteRequest {
        KvWriteRequest {
            attempt: self.task.attempt.0,
            restarts: self.task.restarts,
            write: Some(write),
            requested_ms: clock::boot_ms(),
        }
    }

    /// Returns `None` if the instance has no such session.
    pub(super) async fn renew(
        &self,
        servers: &Connections<'_>,
        session: u64,
    ) -> Result<Option<SessionOptions>, Error> {
        let renewal = servers.renew(self.task.attempt.0, self.task.restarts, session).await?;
        let step = Step::after_renewal(parse_renewal(session, &renewal)?);
        match self.drive(servers, step).await {
            Ok(()) => Ok(renewal.reply.session),
            Err(Error::InvalidSession) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Performs the steps that follow a reply. The instance may see that reply only if this succeeds.
    async fn drive(&self, servers: &Connections<'_>, mut step: Step) -> Result<(), Error> {
        let mut guard = None;
        loop {
            step = match step {
                Step::Lock(locking) => {
                    guard = self.lock_for(servers, locking.holder).await?;
                    locking.on_locked(guard.as_ref().and_then(FenceGuard::deadline))
                }
                Step::Renew(renewing) => {
                    let renewal =
                        servers.renew(self.task.attempt.0, self.task.restarts, renewing.session).await?;
                    let renewed = parse_renewal(renewing.session, &renewal)?;
                    renewing.on_renewed(renewed, BootTime(clock::boot_ms()))
                }
                Step::Store(storing) => {
                    let locked = guard.take().ok_or(Error::Unconfirmed)?;
                    self.store_deadline(locked, storing.deadline).await?;
                    storing.on_stored()
                }
                Step::Finish(Verdict::Deliver) => return Ok(()),
                Step::Finish(Verdict::SessionEnded) => return Err(Error::InvalidSession),
                Step::Finish(Verdict::Unconfirmed) => return Err(Error::Unconfirmed),
            };
        }
    }

    /// Arms the fence with a deadline, or disarms it if there is none.
    async fn store_deadline(&self, guard: FenceGuard, deadline: Option<Deadline>) -> Result<(), Error> {
        let was_armed = guard.deadline().is_some();
        let armed = deadline.is_some();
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

    /// Takes the fence's local lock. `holder` is the instance's session that holds the leader lock, if any.
    /// Returns `None` if the instance has never been the leader, and so needs no watchdog.
    async fn lock_for(
        &self,
        servers: &Connections<'_>,
        holder: Option<u64>,
    ) -> Result<Option<FenceGuard>, Error> {
        if holder.is_none() && !self.fence().await?.exists()? {
            return Ok(None);
        }

        match (self.lock().await, holder) {
            // Another instance took the tenant's last watchdog during the request, so the lock must be given back.
            (Err(error), Some(session)) if error.kind() == io::ErrorKind::QuotaExceeded => {
                servers.write(self.write_request(Write::DestroySession(session))).await?;
                Err(error.into())
            }
            (result, _) => Ok(Some(result?)),
        }
    }

    /// Polls for the fence's local lock. A blocking wait would let a tenant tie up one thread per request.
    async fn lock(&self) -> io::Result<FenceGuard> {
        loop {
            let fence = self.fence().await?.clone();
            if let Some(guard) = blocking(move || fence.try_lock()).await? {
                return Ok(guard);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the instance's fence. Waits up to [`RECORD_TIMEOUT`] for the shim to record the task.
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

fn parse_renewal(session: u64, renewal: &Renewal) -> Result<Renewed, Error> {
    let ttl = renewal.reply.session.as_ref().map(|options| Millis(options.ttl_ms));
    Ok(Renewed { session, sent: renewal.sent, ttl, holder: holder(renewal.reply.leader)? })
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await?
}
