//! An operator who erases a tenant while its users keep working, releases its name and creates it again.
//!
//! Erasing a tenant deletes its records and its files on all hosts. Its name stays reserved until it is
//! released.

use berth_state::State;
use berth_types::command::{Command, DeleteScope};
use berth_types::model::DataHost;

use super::workload::{SEMAPHORES, TENANTS};
use super::{limit, semaphore};
use crate::options::Scenario;
use crate::simulation::Simulation;

const TENANT: &str = TENANTS[2];

impl Simulation {
    /// Sends the operator's next request, once the previous one is acknowledged.
    pub(crate) fn replace_tenant(&mut self) {
        let is_waiting =
            self.client.erasure_request.is_some_and(|request| self.client.reply(request).is_none());
        if self.options.scenario != Scenario::Erasure || is_waiting {
            return;
        }

        let Some(command) = next_command(self.history.lock().latest(), self.quiet) else { return };
        self.client.erasure_request = Some(self.client.request_count());
        self.submit_request(command, 0);
    }

    /// Returns true if the tenant has a successor, and all nodes have confirmed all erasures.
    pub(crate) fn are_erasures_complete(&self) -> bool {
        if self.options.scenario != Scenario::Erasure {
            return true;
        }

        let history = self.history.lock();
        let state = history.latest();
        let last = state.last_erasure();
        let are_confirmed = state
            .tables()
            .nodes()
            .iter()
            .all(|(node, _)| state.confirmed_erasures(DataHost::Node(node)) == last);
        last > 0 && are_confirmed && state.tenant_named(TENANT).is_some()
    }
}

/// Derives the operator's next step from the state, or returns `None` to wait.
///
/// The cycle is: create the tenant by setting its limit, add its semaphores, delete it, and release its name
/// once its records are gone. `is_quiet` is true after the faults have ended.
fn next_command(state: &State, is_quiet: bool) -> Option<Command> {
    let Some(handle) = state.name_holder(TENANT) else { return Some(limit(TENANT, 100_000)) };
    let tenant = state.tenant(handle);
    if tenant.is_deleted() {
        return state.is_erased(tenant.id).then(|| Command::ReleaseTenantName { name: TENANT.to_owned() });
    }

    for name in SEMAPHORES {
        if state.tables().semaphores().get(&(handle, name.to_owned())).is_none() {
            return Some(semaphore(TENANT, name, 16));
        }
    }

    let contents = state.tenant_contents(handle);

    // During the faults, wait until the tenant is busy, so that the erasure races with its work. Afterwards,
    // erase it only if that has not happened yet, so that every simulation covers an erasure and then
    // finishes.
    let is_due =
        if is_quiet { state.last_erasure() == 0 } else { contents.jobs >= 3 && contents.active_runs > 0 };
    is_due.then(|| Command::DeleteTenant {
        name: TENANT.to_owned(),
        scope: DeleteScope::Tenant,
        id: Some(tenant.id),
        admin: None,
    })
}
