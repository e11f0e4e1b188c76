//! Passes each response through the production fence, as the node's proxy does.

use berth_agent::locks::leader_fence::{Renewed, Renewing, Step, Verdict, WriteKind};
use berth_linearizability::Outcome;
use berth_proto::agent::KvOutcome;
use berth_types::id::SessionId;
use berth_types::time::BootTime;

use super::{Call, Request, Response, TTL};
use crate::server::SERVERS;
use crate::simulation::Simulation;

/// A response that waits for a renewal.
#[derive(Debug, Clone, Copy)]
pub(super) struct Withheld {
    renewing: Renewing,
    /// Whether the response tells the application that it leads.
    grants_lock: bool,
}

impl Simulation {
    /// Handles the response to a call, unless its instance has stopped waiting for it.
    pub(super) fn on_lock_response(&mut self, call: Call, response: Response, holder: Option<SessionId>) {
        let Some(instance) = self.locks.instances.get_mut(&call.attempt) else { return };
        if instance.pending.take_if(|pending| pending.id == call.id).is_none() {
            return;
        }

        // After a failure, the next call goes to another server.
        if matches!(response, Response::Unavailable | Response::Written(Outcome::Unknown)) {
            instance.server = instance.server % SERVERS + 1;
        }

        // The response to the fence's own renewal is not passed to the application.
        let holder = holder.map(u64::from);
        if let Some(Withheld { renewing, grants_lock }) = instance.withheld.take() {
            if let Some(renewed) = parse_renewal(call, response, holder) {
                self.drive_fence(call, renewing.on_renewed(renewed, BootTime(self.now)), grants_lock);
            }
            return;
        }

        let grants_lock = match (call.request, response) {
            (Request::Acquire(_), Response::Written(Outcome::Applied)) => true,
            (_, Response::Read(key)) => instance.session.is_some_and(|id| key.holder == Some(id.0)),
            _ => false,
        };
        self.locks.record(call, response, self.now);
        if let Some(step) = first_step(call, response, holder) {
            self.drive_fence(call, step, grants_lock);
        }
    }

    /// Performs steps until one needs the servers. An instance makes one call at a time, so its fence is never locked.
    fn drive_fence(&mut self, call: Call, mut step: Step, grants_lock: bool) {
        let Some(instance) = self.locks.instances.get_mut(&call.attempt) else { return };
        let renewing = loop {
            step = match step {
                Step::Lock(locking) => locking.on_locked(instance.fence),
                Step::Renew(renewing) => break renewing,
                Step::Store(storing) => {
                    instance.fence = storing.deadline;
                    storing.on_stored()
                }
                Step::Finish(verdict) => {
                    instance.leads |= grants_lock && verdict == Verdict::Deliver;
                    return;
                }
            };
        };

        self.locks.calls += 1;
        let request = Request::Renew(SessionId(renewing.session));
        let renewal = Call { id: self.locks.calls, sent: self.now, request, ..call };
        instance.pending = Some(renewal);
        instance.withheld = Some(Withheld { renewing, grants_lock });
        self.send_lock_call(renewal);
    }
}

/// Returns `None` if the call has failed.
fn first_step(call: Call, response: Response, holder: Option<u64>) -> Option<Step> {
    let outcome = match response {
        Response::Unavailable | Response::Written(Outcome::Unknown) => return None,
        Response::Read(_) => return Some(Step::after_read(holder)),
        Response::Renewed { .. } => return parse_renewal(call, response, holder).map(Step::after_renewal),
        Response::Created(_) | Response::Written(Outcome::Applied) => KvOutcome::Applied,
        Response::Written(Outcome::Refused) => KvOutcome::ConditionFailed,
        Response::Written(Outcome::InvalidSession) => KvOutcome::InvalidSession,
    };

    let write = match call.request {
        Request::Acquire(id) => WriteKind::Acquire(id.0),
        Request::Destroy(id) => WriteKind::DestroySession(id.0),
        Request::Create | Request::Release(_) | Request::Renew(_) | Request::Read => WriteKind::Other,
    };
    Some(Step::after_write(write, outcome, holder))
}

fn parse_renewal(call: Call, response: Response, holder: Option<u64>) -> Option<Renewed> {
    let Request::Renew(id) = call.request else { return None };
    let Response::Renewed { is_valid } = response else { return None };
    Some(Renewed { session: id.0, sent: BootTime(call.sent), ttl: is_valid.then_some(TTL), holder })
}
