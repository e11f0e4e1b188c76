use std::collections::BTreeMap;

use berth_types::id::{StepHandle, TenantHandle};
use berth_types::model::Reservation;
use berth_types::time::{Millis, Timestamp};

/// How long the first reservation of a step lasts.
const FIRST: Millis = Millis::from_secs(600);
/// A reservation does not lapse before its known end, if it has to wait no longer than this.
const KNOWN_END_MAX: Millis = Millis::from_secs(24 * 3600);

/// The last reservation of each tenant that has lapsed.
///
/// The attempts in reserved room may never end, or may wait for a task that the reservation keeps out. So it lapses,
/// and its tenant reserves nothing for as long as it lasted. The next one of the same step lasts twice as long.
#[derive(Debug, Default)]
pub(super) struct Lapses(BTreeMap<TenantHandle, Lapse>);

#[derive(Debug)]
struct Lapse {
    step: StepHandle,
    lasted: Millis,
    at: Timestamp,
}

impl Lapses {
    /// Returns true if a reservation lapses now, and notes that.
    pub(super) fn lapse(
        &mut self,
        tenant: TenantHandle,
        step: StepHandle,
        reservation: &Reservation,
        now: Timestamp,
    ) -> bool {
        let before =
            self.0.get(&tenant).filter(|before| before.step == step && before.at <= reservation.since);
        let lasted = before.map_or(FIRST, |before| Millis(before.lasted.0.saturating_mul(2)));
        let ends_soon =
            reservation.free_at.is_some_and(|at| at <= reservation.since + KNOWN_END_MAX && now < at + FIRST);
        let lapses = reservation.since + lasted <= now && !ends_soon;
        self.0.extend(lapses.then_some((tenant, Lapse { step, lasted, at: now })));
        lapses
    }

    pub(super) fn pauses(&self, tenant: TenantHandle, now: Timestamp) -> bool {
        self.0.get(&tenant).is_some_and(|last| now < last.at + last.lasted)
    }
}
