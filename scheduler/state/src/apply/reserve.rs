//! `Reserve`: keeps room for waiting tasks, and preempts attempts for them.

use berth_types::command::Reserve;
use berth_types::command::reply::Reply;
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle, TenantHandle};
use berth_types::model::{Preemption, PreemptionCause, ReservationKind};
use berth_types::reason::EndReason;

use super::Change;
use crate::{Ledger, metering};

impl Change<'_> {
    /// Leaves out each change that the state has overtaken. The leader's next review decides about its step again.
    pub(super) fn reserve_all(&mut self, changes: Vec<Reserve>) -> Reply {
        let mut ledger = self.state.ledger_after_stops();
        for Reserve { step, reservation, victims } in changes {
            let Some((mut reservation, key)) = reservation.zip(self.state.queue_key(step)) else {
                self.state.tables.reservations.remove(&step);
                continue;
            };
            let Some(after) = self.ledger_without(&ledger, &victims, key.tenant) else { continue };
            ledger = after;
            let record = self.state.step(step);
            let for_run = self.state.run(record.run).id;
            reservation.nodes.truncate(record.ready() as usize);
            self.state.tables.reservations.insert(step, reservation);
            for (victim, cause) in victims {
                self.preempt(victim, Preemption { for_tenant: key.tenant, for_run, cause, at: self.now });
            }
        }
        Reply::Done
    }

    /// The ledger without the victims. `None` if a guarantee protects one of them by now.
    fn ledger_without(
        &self,
        ledger: &Ledger,
        victims: &[(AttemptHandle, PreemptionCause)],
        rival: TenantHandle,
    ) -> Option<Ledger> {
        let mut ledger = ledger.clone();
        for (victim, _) in victims.iter().filter(|(victim, _)| self.still_runs(*victim)) {
            let step = self.state.step_of_attempt(*victim);
            let (tenant, request) = (self.state.tenant_of_step(step), self.state.request_of(step));
            request.iter().find(|(resource, _)| ledger.borrows(tenant, rival, *resource))?;
            ledger.give_back(tenant, request, 1);
        }
        Some(ledger)
    }

    fn still_runs(&self, attempt: AttemptHandle) -> bool {
        self.state.tables.attempts.get(attempt).is_some() && self.may_stop(attempt)
    }

    fn preempt(&mut self, victim: AttemptHandle, preemption: Preemption) {
        if self.still_runs(victim) {
            metering::count_preemption(
                self.state,
                self.state.tenant_of_step(self.state.step_of_attempt(victim)),
            );
            self.state.tables.preemptions.insert(victim, preemption);
            self.stop_attempt(victim, EndReason::Preempted);
        }
    }

    /// Gives up the room for one task, because a task of the step is placed.
    pub(super) fn use_reservation(&mut self, step: StepHandle, node: NodeHandle) {
        let reservations = &mut self.state.tables.reservations;
        let Some(reservation) = reservations.get(&step) else { return };
        if reservation.kind == ReservationKind::Waits || reservation.nodes.len() <= 1 {
            reservations.remove(&step);
        } else {
            let used = reservation.nodes.iter().position(|kept| *kept == node).unwrap_or(0);
            reservations.update(&step, |reservation| reservation.nodes.remove(used));
        }
    }
}
