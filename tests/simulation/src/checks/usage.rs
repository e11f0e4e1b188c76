//! Checks the state's usage accounting against an independent sum over the attempts.
//!
//! An attempt is charged its requested resources from its placement to its end, split at midnight UTC. For
//! example, 500 millicores for 2 seconds add 1,000,000. `record` adds each attempt as a log entry ends it.
//! `check` adds the live attempts up to now, and compares the total with the usage report.

use std::collections::BTreeMap;

use berth_state::State;
use berth_state::metering::{CORRECTED_LEAD_MIN, UsageReport};
use berth_types::command::event::StateEvent;
use berth_types::command::{AttemptUpdate, Command};
use berth_types::id::{AttemptHandle, TenantHandle};
use berth_types::model::AttemptState;
use berth_types::time::Timestamp;

const DAY_MS: u64 = 86_400_000;

/// Resource-milliseconds by tenant, day and resource name.
#[derive(Debug, Clone, Default)]
pub(crate) struct Usage(BTreeMap<(TenantHandle, u64, String), u128>);

impl Usage {
    /// Adds the attempts that an entry has ended, and returns whether the sum may have changed.
    pub(crate) fn record(
        &mut self,
        before: &State,
        after: &State,
        command: Option<&Command>,
        events: &[StateEvent],
    ) -> bool {
        // When the clock is set far back, the state corrects its usage, but only for the attempts that it
        // still retains. This model does not reproduce that, and continues from the state's corrected totals.
        let rewound = |state: &State| state.tables().header.clock.rewound.0;
        if rewound(after) >= rewound(before) + CORRECTED_LEAD_MIN.0 {
            *self = Usage::recorded_in(after);
            return true;
        }

        let mut has_changed = false;
        for event in events {
            let StateEvent::AttemptEnded { attempt, .. } = *event else { continue };
            let known =
                [before, after].into_iter().find(|state| state.tables().attempts().get(attempt).is_some());
            let Some(state) = known else { continue };

            // The entry that ends an attempt may also delete its record. The times then come from the node's
            // report.
            let kept = after.tables().attempts().get(attempt).map(|record| (record.started, &record.state));
            let (started, ended) = match (kept, reported_end(before, command, attempt)) {
                (Some((started, AttemptState::Ended { at, .. })), _) => (started, *at),
                (_, Some((started, at))) => (state.attempt(attempt).started.or(started), at),
                (_, None) => (None, after.time()),
            };

            // The node's clock may differ from the cluster's. Charge at least the duration that the node has
            // measured, but never beyond the present.
            let ran_ms = started.map_or(0, |started| ended.since(started).0);
            let earliest = state.attempt(attempt).placed.0 + ran_ms;
            self.add(state, attempt, ended.0.max(earliest).min(after.time().0));
            has_changed = true;
        }
        has_changed
    }

    fn recorded_in(state: &State) -> Usage {
        let mut usage = Usage::default();
        for (&(week, (tenant, resource)), sums) in state.tables().usage_weeks().iter() {
            for (day, sum) in (week * 7..).zip(sums.iter().copied()).filter(|(_, sum)| *sum > 0) {
                usage.0.insert((tenant, day, state.resource_name(resource).to_owned()), sum);
            }
        }
        usage
    }

    fn add(&mut self, state: &State, handle: AttemptHandle, until: u64) {
        let attempt = state.attempt(handle);
        let tenant = state.tenant_of_step(state.step_of_attempt(handle));

        let mut from = attempt.placed.0;
        while from < until {
            let millis = (until - from).min(DAY_MS - from % DAY_MS);
            for (resource, amount) in state.class(attempt.class).resources.iter() {
                let key = (tenant, from / DAY_MS, state.resource_name(resource).to_owned());
                *self.0.entry(key).or_default() += u128::from(amount) * u128::from(millis);
            }
            from += millis;
        }
    }

    /// Compares the last week of all tenants, including deleted ones.
    pub(crate) fn check(&self, state: &State) -> Result<(), String> {
        let today = state.time().0 / DAY_MS;
        let days = today.saturating_sub(6)..today + 1;

        let mut expected = self.clone();
        for (handle, _) in state.tables().attempts().iter().filter(|(_, attempt)| attempt.is_live()) {
            expected.add(state, handle, state.time().0);
        }
        expected.0.retain(|(_, day, _), _| days.contains(day));

        let report = UsageReport::new(state, days, state.time());
        let mut reported = BTreeMap::new();
        for (tenant, _) in state.tables().tenants().iter() {
            for (day, usage) in report.of(*tenant) {
                for (resource, sum) in usage.allocated {
                    reported.insert((*tenant, day, state.resource_name(resource).to_owned()), sum);
                }
            }
        }

        if reported != expected.0 {
            return Err(format!("usage is {reported:?}, but the attempts add up to {:?}", expected.0));
        }
        Ok(())
    }
}

/// Returns the start and the end that an attempt's node has reported, in this command or after a restore.
fn reported_end(
    before: &State,
    command: Option<&Command>,
    attempt: AttemptHandle,
) -> Option<(Option<Timestamp>, Timestamp)> {
    let mut updates: Vec<&AttemptUpdate> = Vec::new();
    if let Some(Command::Report(batch)) = command {
        updates.extend(
            batch.reports.iter().filter(|report| report.attempt == attempt).map(|report| &report.update),
        );
    } else if let Some((_, recovered)) = before.tables().recovered().get(&attempt) {
        updates.extend(recovered.update.as_ref());
    }

    let mut first_start = None;
    for update in updates {
        match update {
            AttemptUpdate::Started { at, .. } => first_start = first_start.or(Some(*at)),
            AttemptUpdate::Ended { started, at, .. } => return Some((first_start.or(*started), *at)),
        }
    }
    None
}
