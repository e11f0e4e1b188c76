//! Judges recorded reservations from the state alone, so that an explanation needs no placement pass.

use std::cell::OnceCell;

use berth_state::State;
use berth_types::id::NodeHandle;
use berth_types::model::{Reservation, ReservationKind, Step};
use berth_types::resources::Resources;
use berth_types::time::Millis;

use super::{forecast, may_stall, patience, withholds_quota};

/// Decides what the reservations of other steps withhold from one step.
pub(crate) struct Withholding<'a> {
    state: &'a State,
    timeout: Option<Millis>,
    patience: OnceCell<Millis>,
}

impl<'a> Withholding<'a> {
    pub(crate) fn new(state: &'a State, step: &Step) -> Self {
        Withholding { state, timeout: state.task_spec(step).runtime.timeout, patience: OnceCell::new() }
    }

    pub(crate) fn holds_quota(&self, reservation: &Reservation) -> bool {
        let assumed = || *self.patience.get_or_init(|| patience(self.state));
        reservation.kind == ReservationKind::Preempts
            || withholds_quota(reservation, self.state.time(), self.timeout, assumed)
    }

    /// Returns what the reservation of `holder` withholds on its nodes. A node may be listed more than once.
    pub(crate) fn on_nodes(&self, holder: &Step, reservation: &Reservation) -> Vec<(NodeHandle, Resources)> {
        let request = self.state.request_of(holder);
        if reservation.kind == ReservationKind::Preempts {
            return reservation.nodes.iter().map(|node| (*node, request.clone())).collect();
        }
        if !self.holds_nodes(reservation, request) {
            return Vec::new();
        }
        forecast::withheld_by(self.state, holder, reservation)
    }

    /// Returns false if the step is certain to finish in time, or if the reservation for tasks of `request` has stalled.
    fn holds_nodes(&self, reservation: &Reservation, request: &Resources) -> bool {
        let now = self.state.time();
        if let Some((timeout, free_at)) = self.timeout.zip(reservation.free_at) {
            return now + timeout > free_at;
        }
        if !may_stall(reservation.free_at, now.since(reservation.since), now) {
            return true;
        }

        let wait = *self.patience.get_or_init(|| patience(self.state));
        reservation.nodes.chunk_by(NodeHandle::eq).all(|tasks| {
            let needed = request.times(u32::try_from(tasks.len()).unwrap_or(u32::MAX));
            needed.fits_into(&forecast::free_within(self.state, tasks[0], reservation.since, wait))
        })
    }
}
