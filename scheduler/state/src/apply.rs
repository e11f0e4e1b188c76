//! The state transition function: applies one command and returns a reply and events.
//!
//! `apply` is total: every well-formed command yields a result or a rejection. It is also deterministic,
//! because IDs come from counters in the state and the time comes from the command. Assertions fail only if
//! the state is corrupt.
//!
//! The cost of an entry is bounded: no function recurses over a graph that users define, and work beyond the entry's
//! budget continues in later entries (`docs/design/state-machine.md#work-budget`).

mod advance;
pub(crate) mod erasure;
mod payer;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod work;

use berth_types::command::reply::{Applied, Rejection, Reply};
use berth_types::command::{Command, Envelope};
use berth_types::encoding::hash;
use berth_types::id::{EntryId, RequestId};
use berth_types::model::RequestRecord;

use self::advance::advance;
use self::work::process_work_items;
use crate::store::Change;
use crate::{State, cluster, lineage, notifications, recovery, runs, services, store, triggers};

pub use crate::recovery::poison;
pub use crate::runs::job::after;
pub use crate::runs::{Forecast, forecast_instances, instance_error};
pub use crate::triggers::backfill;

/// Applies the command in one log entry. The state is left unchanged if the command's term or cluster epoch
/// is stale, if its idempotency key has already been processed, or if it repeats a skipped entry.
pub fn apply(state: &mut State, entry: EntryId, envelope: Envelope) -> Applied {
    let at = state.tables.header.time;
    let rejected = |rejection| Applied { reply: Reply::Rejected(rejection), events: Vec::new(), at };

    if envelope.term != entry.term {
        return rejected(Rejection::StaleTerm);
    }
    if envelope.cluster_epoch != state.tables.header.cluster_epoch {
        return rejected(Rejection::StaleClusterEpoch);
    }
    if let Some(reply) = envelope.request.and_then(|key| cached_reply(state, key, &envelope.command)) {
        return Applied { reply, events: Vec::new(), at };
    }
    if let Err(rejection) = poison::check(state, &envelope) {
        return rejected(rejection);
    }

    // These need the command, which `dispatch` consumes.
    let fingerprint = envelope.request.map(|_| hash::fingerprint(&envelope.command));
    let payer = state.payer(envelope.origin, &envelope.command);
    let to_retry = runs::tenant_to_retry(state, &envelope.command);

    let mut cx = Change::new(state, entry, envelope.actor);
    cx.is_adopting = matches!(envelope.command, Command::Adopt);
    recovery::advance_clock(&mut cx, envelope.time);
    cluster::record_term(&mut cx, at);
    let compaction_before = cx.state.next_to_compact().map(|(at, _)| at);

    let reply = match dispatch(&mut cx, envelope.command, envelope.request) {
        Ok(reply) => reply,
        // Rejections are not cached, so a retry of the same request may succeed.
        Err(rejection) => return rejected(rejection),
    };

    // Carry out what follows from the command, as far as the entry's budget allows.
    if let Some(tenant) = to_retry {
        runs::retry_instances(&mut cx, tenant);
    }
    process_work_items(&mut cx);
    runs::rearm_compaction(&mut cx, compaction_before);

    if let Some(audit_event) = envelope.audit_event {
        cluster::record_audit_event(&mut cx, audit_event, envelope.from, payer);
    }
    if let Some((key, fingerprint)) = envelope.request.zip(fingerprint) {
        let record = RequestRecord { fingerprint, reply: reply.clone(), at: cx.now, payer };
        store::cache_reply(&mut cx, key, record);
    }

    Applied { reply, events: cx.events, at: cx.now }
}

/// Returns the cached reply for an idempotency key, or `None` if the key is new. The reply is a rejection if
/// the key was used for a different command.
pub fn cached_reply(state: &State, key: RequestId, command: &Command) -> Option<Reply> {
    let record = state.tables.requests().get(&key)?;

    // The actor is not compared: anonymous clients are identified by address, and a retry through another
    // server may come from a different address.
    if record.fingerprint == hash::fingerprint(command) {
        Some(record.reply.clone())
    } else {
        Some(Reply::Rejected(Rejection::KeyReused))
    }
}

fn dispatch(cx: &mut Change<'_>, command: Command, key: Option<RequestId>) -> Result<Reply, Rejection> {
    match command {
        Command::ApplyTenants { tenants, force, admin } => {
            cluster::apply_tenants(cx, &tenants, force, admin.as_deref())
        }
        Command::DeleteTenant { name, scope, id, admin } => {
            let tenants = cx.state.tenants_to_delete(&name, scope, id, admin.as_deref())?;
            Ok(erasure::delete_tenants(cx, tenants))
        }
        Command::ReleaseTenantName { name } => cluster::release_name(cx, &name),
        Command::ConfirmErasures { host, through } => cluster::confirm_erasures(cx, host, through),
        Command::Reserve(changes) => Ok(runs::reserve_all(cx, changes)),
        Command::Submit(submit) => runs::submit(cx, submit),
        Command::StopJob { tenant, job } => runs::stop_job(cx, &tenant, &job),
        Command::CancelRun { run, skip_finally } => runs::cancel_run_with_id(cx, run, skip_finally),
        Command::KillRun { run } => runs::kill_run(cx, run),
        Command::RegisterNode(registration) => cluster::register_node(cx, registration),
        Command::MarkNodeLost { node, epoch } => cluster::lose_node(cx, node, epoch),
        Command::CordonNode { node } => cluster::cordon_node(cx, &node),
        Command::DrainNode { node, drain } => cluster::request_drain(cx, &node, drain),
        Command::RemoveNode { node, dead: false } => cluster::remove_node(cx, &node),
        Command::RemoveNode { node, dead: true } => cluster::declare_dead(cx, &node),
        Command::Place(placements) => Ok(runs::place_all(cx, &placements)),
        Command::Report(report) => runs::apply_report(cx, report),
        Command::PinImage(report) => runs::pin_image(cx, &report),
        Command::Fire(fires) => Ok(triggers::fire_all(cx, fires)),
        Command::SetIntervals(intervals) => Ok(triggers::set_intervals(cx, intervals)),
        Command::RecordStalls(reports) => Ok(notifications::record_stalls(cx, reports)),
        Command::DismissDates { tenant, job, from, until, stall } => {
            notifications::dismiss_dates(cx, &tenant, &job, from..=until, stall)
        }
        Command::ResolveConditions(results) => Ok(match recovery::replayed_run(cx.state) {
            Some(replayed) => recovery::replay_conditions(cx, replayed, results),
            None => runs::resolve_conditions(cx, results),
        }),
        Command::Advance => Ok(advance(cx)),
        // The caller of `apply` compares the hash. The command changes nothing.
        Command::CheckHash { .. } => Ok(Reply::Done),
        Command::ConfirmSkip { index } => Ok(recovery::confirm_skip(cx, index)),
        Command::AbandonAttempts { node, epoch, disconnected_for, outage } => {
            cluster::abandon_expired_attempts(cx, node, epoch, disconnected_for, outage)
        }
        Command::AdmitNode { node } => cluster::admit_node(cx, &node),
        Command::ChangeIdentity { node, change } => cluster::change_identity(cx, &node, change),
        Command::ForgetSecretValues(keys) => Ok(cluster::forget_secret_values(cx, &keys)),
        Command::ReencryptSecrets(values) => Ok(cluster::reencrypt_secrets(cx, values)),
        Command::ApplyPool { spec, mask } => cluster::apply_pool(cx, &spec, &mask),
        Command::DeletePool { pool } => cluster::delete_pool(cx, pool),
        Command::Scale(changes) => Ok(cluster::scale(cx, changes)),
        Command::SetMaintenance { duration: span } => cluster::set_maintenance(cx, span),
        Command::SetStopAfter { seconds } => cluster::set_stop_after(cx, seconds),
        Command::PauseJob { tenant, job, pause } => runs::pause_job(cx, &tenant, &job, pause),
        Command::SetCalendar { tenant, name, calendar, mask } => {
            triggers::set_calendar(cx, &tenant, name, &calendar, &mask)
        }
        Command::DeleteCalendar { tenant, name } => triggers::delete_calendar(cx, tenant, name),
        Command::Backfill(request) => backfill(cx, request),
        Command::Repair(request) => lineage::repair(cx, &request),
        Command::ControlBatch { id, action } => triggers::control_batch(cx, id, action),
        Command::Accept(windows) => lineage::accept(cx, &windows),
        Command::Emit(emit) => triggers::emit_trigger_event(cx, emit),
        Command::DeleteJob { tenant, job } => runs::delete_job(cx, &tenant, &job),
        Command::RetryRun(retry) => runs::retry_run(cx, &retry),
        Command::MarkTask(mark) => runs::mark_task(cx, &mark),
        Command::StartControlTasks(starts) => Ok(runs::start_control_tasks(cx, starts)),
        Command::DecideApproval(request) => runs::decide_approval(cx, &request),
        Command::SetSemaphore { tenant, name, permits, description } => {
            runs::set_semaphore(cx, &tenant, name, permits, description)
        }
        Command::DeleteSemaphore { tenant, name } => runs::delete_semaphore(cx, &tenant, name),
        Command::ControlService { tenant, service, action } => {
            services::control_service(cx, &tenant, &service, action)
        }
        Command::DecideServices(decisions) => Ok(services::decide_services(cx, decisions)),
        Command::RecordHealth(report) => services::record_health(cx, report),
        Command::WriteKv { attempt, write, requested_ms, restarts } => {
            services::write_kv(cx, attempt, write, requested_ms, restarts)
        }
        Command::ExpireSessions(sessions) => Ok(services::expire_sessions(cx, &sessions)),
        Command::RaiseLevel(level) => Ok(cluster::raise_level(cx, level)),
        Command::SetRetention(change) => runs::set_retention(cx, change),
        Command::SetStateMemory { bytes } => store::set_state_memory(cx, bytes),
        Command::SetUserIds(ids) => runs::set_user_ids(cx, ids),
        Command::ResetClock(time) => Ok(recovery::reset_clock(cx, time)),
        Command::ReserveBlobs { tenant, blobs } => cluster::reserve_blobs(cx, &tenant, &blobs),
        Command::CommitBlobs(commit) => cluster::commit_blobs(cx, commit),
        Command::CollectBlobs => Ok(cluster::collect_blobs(cx)),
        Command::SetBlobSpace { bytes } => cluster::set_blob_space(cx, bytes),
        Command::CreateToken(spec) => cluster::create_token(cx, spec),
        Command::RevokeToken { tenant, name, keep_created: false } => {
            cluster::revoke_token_tree(cx, &tenant, &name)
        }
        Command::RevokeToken { tenant, name, keep_created: true } => {
            cluster::revoke_token_only(cx, &tenant, &name)
        }
        Command::RecordTokenUse(tokens) => Ok(cluster::record_token_use(cx, &tokens)),
        Command::StartBackups => Ok(recovery::start_backups(cx, key)),
        Command::RecordBackup(as_of) => Ok(recovery::record_backup(cx, as_of)),
        Command::RecordRecoveredAttempts(traces) => recovery::store_recovered_attempts(cx, traces),
        Command::Resume { force, catch_up } => recovery::resume(cx, force, catch_up),
        Command::Adopt => Ok(recovery::adopt_all(cx)),
        Command::RequireAuth => Ok(cluster::require_auth(cx)),
        // This command only carries the audit event in its envelope.
        Command::RecordAudit(_) => Ok(Reply::Done),
        Command::SetSecret { tenant, name, ciphertext: sealed, store, is_database, shared, source } => {
            cluster::set_secret(
                cx,
                &tenant,
                name,
                cluster::NewSecret { sealed, store, is_database, shared, source },
            )
        }
        Command::SetVariable { tenant, name, value, shared } => {
            cluster::set_variable(cx, &tenant, &name, value, shared)
        }
        Command::DeleteVariable { tenant, name } => cluster::delete_variable(cx, &tenant, name),
        Command::IssueTaskToken { attempt, hash } => runs::issue_task_token(cx, attempt, hash),
        Command::DeleteSecret { tenant, name } => cluster::delete_secret(cx, &tenant, name),
        Command::DeleteVolume { tenant, volume } => runs::delete_volume(cx, &tenant, &volume),
        Command::RecordDeliveries(deliveries) => Ok(notifications::record_deliveries(cx, deliveries)),
        Command::RetryNotifications(notifications) => {
            Ok(notifications::retry_notifications(cx, &notifications))
        }
        Command::TestChannel { channel, tenant } => notifications::test_channel(cx, channel, tenant),
    }
}
