//! Finds the tenant that pays for the cached reply and the audit record of a command.

use berth_types::command::{Command, Origin};
use berth_types::id::{RunId, TenantHandle};

use crate::State;

impl State {
    /// Returns the tenant whose shares pay for a command, or `None` if it uses the capacity that is reserved for
    /// operators, nodes and the leader. An operator's command is a tenant's only if it adds work for that tenant.
    pub fn payer(&self, origin: Origin, command: &Command) -> Option<TenantHandle> {
        let adds_work = matches!(
            command,
            Command::Submit(_) | Command::ReserveBlobs { .. } | Command::CommitBlobs(_) | Command::Emit(_)
        );
        match origin {
            Origin::Client => tenant_of_command(self, command),
            Origin::Operator if adds_work => tenant_of_command(self, command),
            Origin::Operator | Origin::Agent | Origin::Leader => None,
        }
    }
}

fn tenant_of_command(state: &State, command: &Command) -> Option<TenantHandle> {
    let name = match command {
        Command::Submit(submit) => &submit.tenant,
        Command::CommitBlobs(commit) => &commit.tenant,
        Command::Emit(emit) => &emit.tenant,
        Command::Backfill(backfill) => &backfill.tenant,
        Command::Repair(repair) => &repair.windows.tenant,
        Command::Accept(windows) => &windows.tenant,
        Command::CreateToken(token) => &token.tenant,
        Command::RecordAudit(event) => &event.tenant,
        Command::ApplyTenants { admin, .. } | Command::DeleteTenant { admin, .. } => admin.as_ref()?,
        Command::StopJob { tenant, .. }
        | Command::DismissDates { tenant, .. }
        | Command::ReserveBlobs { tenant, .. }
        | Command::PauseJob { tenant, .. }
        | Command::ControlService { tenant, .. }
        | Command::DeleteJob { tenant, .. }
        | Command::SetCalendar { tenant, .. }
        | Command::DeleteCalendar { tenant, .. }
        | Command::DeleteVolume { tenant, .. }
        | Command::SetSemaphore { tenant, .. }
        | Command::DeleteSemaphore { tenant, .. }
        | Command::RevokeToken { tenant, .. }
        | Command::SetSecret { tenant, .. }
        | Command::DeleteSecret { tenant, .. }
        | Command::SetVariable { tenant, .. }
        | Command::DeleteVariable { tenant, .. }
        | Command::TestChannel { tenant, .. } => tenant,
        Command::RetryNotifications(handles) => &state.tables.notifications().get(handles.first()?)?.tenant,
        Command::ControlBatch { id, .. } => return Some(state.tables.batches().get(id)?.tenant),
        Command::CancelRun { run, .. } | Command::KillRun { run } => return tenant_of_run(state, *run),
        Command::RetryRun(retry) => return tenant_of_run(state, retry.run),
        Command::MarkTask(mark) => return tenant_of_run(state, mark.run),
        Command::DecideApproval(decision) => return tenant_of_run(state, decision.run),
        // The other commands concern the cluster. Clients that send them have one rate limit in common.
        _ => return None,
    };
    state.tenant_named(name)
}

fn tenant_of_run(state: &State, id: RunId) -> Option<TenantHandle> {
    let job = match state.run_with_id(id) {
        Some(run) => state.run(run).job,
        None => state.tables.summaries().get(&id)?.job,
    };
    Some(state.job(job).tenant)
}
