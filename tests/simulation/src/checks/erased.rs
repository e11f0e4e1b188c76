//! Remembers the records of deleted tenants. The other checks allow only these to disappear.

use std::collections::BTreeSet;

use berth_state::State;
use berth_types::id::{AttemptHandle, RequestId};

#[derive(Debug, Default)]
pub(crate) struct Erased {
    pub(crate) requests: BTreeSet<RequestId>,
    pub(crate) attempts: BTreeSet<AttemptHandle>,
}

impl Erased {
    /// Adds what a log entry may have erased.
    pub(crate) fn record(&mut self, before: &State, after: &State) {
        for (&handle, tenant) in after.tables().tenants().iter() {
            if !tenant.is_deleted() || before.is_erased(tenant.id) {
                continue;
            }

            let tables = before.tables();
            let requests = tables.requests().iter().filter(|(_, request)| request.payer == Some(handle));
            self.requests.extend(requests.map(|(key, _)| *key));

            let attempts = tables.attempts().iter().map(|(attempt, _)| attempt);
            self.attempts.extend(
                attempts.filter(|attempt| before.tenant_of_step(before.step_of_attempt(*attempt)) == handle),
            );

            for (_, step) in tables.steps().iter().filter(|(_, step)| before.tenant_of_step(step) == handle) {
                let compacted =
                    (0..step.opened).filter_map(|index| tables.done_tasks().get(step.task(index)));
                self.attempts.extend(compacted.map(|done| done.attempt));
            }
        }
    }
}
