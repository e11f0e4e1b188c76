//! Builds the audit event that describes a client's command, for `berth audit`.
//!
//! The leader builds the event just before it proposes the command, when the state still has the old values
//! for a diff. The event travels in the same log entry as the command.
//!
//! An event's kind is its *retention class*. Each class is a separate log of bounded size, so that frequent
//! events cannot evict rare ones. `Rule`, the default, is for administrative changes, `Work` for changes to
//! jobs and secrets, and `Run` for actions on runs and other frequent events.

use std::fmt::Display;

use berth_state::State;
use berth_types::command::{
    Command, DeleteScope, DrainRequest, IdentityChange, PauseRequest, ServiceAction, Submit, TenantInTree,
    UpdateMask, WindowSelector,
};
use berth_types::id::{NotificationHandle, RunId, TokenHash};
use berth_types::model::{AuditEvent, AuditEventKind, AuditPart, NodeBinding, PoolSpec, Retention};
use berth_types::resources;

/// Maximum number of lines in a diff. Each has at most [`LINE_MAX`] characters.
const LINES_MAX: usize = 40;
const LINE_MAX: usize = 200;

/// Describes what a client's command does to this state. Returns `None` for commands that are not audited.
pub(crate) fn event_for(state: &State, command: &Command) -> Option<AuditEvent> {
    let mut audit_event = describe(state, command)?;
    shorten(&mut audit_event.diff);
    for part in &mut audit_event.parts {
        shorten(&mut part.diff);
    }
    Some(audit_event)
}

/// Limits the number and the length of a diff's lines.
pub(crate) fn shorten(diff: &mut Vec<String>) {
    let more = diff.len().saturating_sub(LINES_MAX);
    *diff = diff.iter().take(LINES_MAX).map(|line| truncate(line)).collect();
    if more > 0 {
        diff.push(format!("and {more} more"));
    }
}

fn truncate(line: &str) -> String {
    match line.char_indices().nth(LINE_MAX) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line.to_owned(),
    }
}

fn describe(state: &State, command: &Command) -> Option<AuditEvent> {
    let cluster_event = |action, object: &str| audit_event("", action, object, []);

    Some(match command {
        Command::ApplyTenants { tenants, admin, .. } => apply_tenants(state, tenants, admin.as_deref()),
        Command::DeleteTenant { name, scope, .. } => match scope {
            DeleteScope::IfEmpty => audit_event(name, "delete tenant", name, []),
            DeleteScope::Tenant => audit_event(name, "erase tenant", name, []),
            DeleteScope::Subtree => audit_event(name, "erase tenant", name, ["with its subtree".to_owned()]),
        },
        Command::ReleaseTenantName { name } => audit_event(name, "release tenant name", name, []),

        Command::Submit(submit) => return submitted(state, submit),
        Command::StopJob { tenant, job } => as_work_event(audit_event(tenant, "stop job", job, [])),
        Command::DismissDates { tenant, job, .. } => {
            as_work_event(audit_event(tenant, "dismiss dates", job, []))
        }
        Command::DeleteJob { tenant, job } => as_work_event(audit_event(tenant, "delete job", job, [])),
        Command::PauseJob { tenant, job, pause: None } => {
            as_work_event(audit_event(tenant, "resume job", job, []))
        }
        Command::PauseJob { tenant, job, pause: Some(PauseRequest { note, .. }) } => {
            as_work_event(audit_event(tenant, "pause job", job, quoted_note(note)))
        }
        Command::ControlService { tenant, service, action } => {
            let (action, detail) = describe_service_action(action);
            as_work_event(audit_event(tenant, action, service, detail))
        }

        Command::KillRun { run } => run_event(state, "cancel run", *run, Some("force".to_owned())),
        Command::CancelRun { run, skip_finally } => {
            run_event(state, "cancel run", *run, skip_finally.then(|| "skip finally".to_owned()))
        }
        Command::RetryRun(retry) => {
            let from = retry.from.iter().map(|task| format!("from {task}"));
            run_event(state, "retry run", retry.run, from)
        }
        Command::MarkTask(mark) => {
            let end = if mark.succeeded { "succeeded" } else { "failed" };
            let with = if mark.outputs.is_empty() { "" } else { ", with outputs" };
            let marked = format!("{} marked as {end}{with}", mark.task);
            let lines = [marked].into_iter().chain(quoted_note(&mark.note));
            as_work_event(run_event(state, "mark task", mark.run, lines))
        }
        Command::DecideApproval(decision) => {
            let action = if decision.approved { "approve task" } else { "reject task" };
            let index = decision.index.map(|index| format!("[{index}]")).unwrap_or_default();
            let lines =
                [format!("task {}{index}", decision.task)].into_iter().chain(quoted_note(&decision.comment));
            as_work_event(run_event(state, action, decision.run, lines))
        }

        Command::SetSemaphore { tenant, name, permits, .. } => {
            let permits = permits.map(|permits| format!("permits: {permits}"));
            as_work_event(audit_event(tenant, "set semaphore", name, permits))
        }
        Command::DeleteSemaphore { tenant, name } => {
            as_work_event(audit_event(tenant, "delete semaphore", name, []))
        }

        Command::Backfill(backfill) => {
            let count = [format!("{} runs", backfill.logical_dates.len())];
            let params = backfill.params.keys().map(|name| format!("with parameter {name}"));
            as_work_event(audit_event(
                &backfill.tenant,
                "backfill",
                &backfill.job,
                count.into_iter().chain(params),
            ))
        }
        Command::Repair(repair) => {
            let stale = repair.only_stale.then(|| "only stale windows".to_owned());
            windows_event("repair job", &repair.windows, stale)
        }
        Command::Accept(windows) => windows_event("accept windows of job", windows, None),
        Command::ControlBatch { id, action } => {
            let batch = state.tables().batches().get(id)?;
            let action = format!("{} {}", action.as_str(), batch.work.as_str());
            let tenant = &state.tenant(batch.tenant).name;
            as_work_event(audit_event(tenant, &action, &batch.job, [format!("batch {id}")]))
        }

        Command::DrainNode { node, drain: Some(drain) } => drain_event(node, drain),
        Command::CordonNode { node } => cluster_event("cordon node", node),
        Command::DrainNode { node, drain: None } => cluster_event("undrain node", node),
        Command::RemoveNode { node, dead: false } => cluster_event("remove node", node),
        Command::RemoveNode { node, dead: true } => cluster_event("declare node dead", node),
        Command::AdmitNode { node } => cluster_event("admit node", node),
        Command::ChangeIdentity { node, change } => return identity_event(state, node, change),
        Command::ApplyPool { spec, mask } => {
            audit_event("", "apply pool", &spec.name, pool_diff(state, spec, mask))
        }
        Command::DeletePool { pool } => cluster_event("delete pool", pool),

        Command::SetMaintenance { duration: Some(duration) } => {
            audit_event("", "start maintenance", "", [duration.to_string()])
        }
        Command::SetMaintenance { duration: None } => cluster_event("end maintenance", ""),
        Command::SetStopAfter { seconds } => {
            let before = state.tables().header.stop_after_s;
            let diff = changed("stop-after", format!("{before}s"), format!("{seconds}s"));
            audit_event("", "set stop-after", "", diff)
        }
        Command::RaiseLevel(level) => {
            let diff = changed("level", state.tables().header.feature_level, *level);
            audit_event("", "finalize upgrade", "", diff)
        }
        Command::SetRetention(change) => {
            let Retention { succeeded, failed, bytes } = state.retention();
            let lines = changed("succeeded", succeeded, change.succeeded.unwrap_or(succeeded))
                .chain(changed("failed", failed, change.failed.unwrap_or(failed)))
                .chain(changed("bytes", bytes, change.bytes.unwrap_or(bytes)));
            audit_event("", "set retention", "", lines)
        }
        Command::ResetClock(time) => {
            audit_event("", "reset clock", "", changed("time", state.time().rfc3339(), time.rfc3339()))
        }
        Command::SetBlobSpace { bytes } => {
            audit_event("", "set blob space", "", changed("bytes", state.blob_space(), *bytes))
        }
        Command::SetStateMemory { bytes } => {
            audit_event("", "set state memory", "", changed("bytes", state.state_memory(), *bytes))
        }
        Command::SetUserIds(ids) => {
            let before = state.user_ids();
            let lines =
                changed("first", before.first, ids.first).chain(changed("count", before.count, ids.count));
            audit_event("", "set user ids", "", lines)
        }

        Command::SetCalendar { tenant, name, .. } => {
            as_work_event(audit_event(tenant, "set calendar", name, []))
        }
        Command::DeleteCalendar { tenant, name } => {
            as_work_event(audit_event(tenant, "delete calendar", name, []))
        }
        Command::DeleteVolume { tenant, volume } => {
            as_work_event(audit_event(tenant, "delete volume", volume, []))
        }

        Command::CreateToken(token) => {
            let end = token.lifetime.map(|lifetime| format!("expires after {lifetime}"));
            let lines = [format!("role {}", token.role)].into_iter().chain(end);
            let node = token.join.node.iter().map(|node| format!("node {node}"));
            let lines = lines.chain(node).chain(token.join.binding.iter().flat_map(binding_lines));
            match token.user {
                Some(_) => as_work_event(audit_event(&token.tenant, "sign in", &token.name, lines)),
                None => audit_event(&token.tenant, "create token", &token.name, lines),
            }
        }
        Command::RevokeToken { tenant, name, keep_created } => {
            let verb = if *keep_created { "keeps" } else { "also revokes" };
            let created = tokens_created_by(state, tenant, name).into_iter();
            audit_event(tenant, "revoke token", name, created.map(|(_, name)| format!("{verb} {name}")))
        }

        Command::ConfirmSkip { index } => {
            // Only the first confirmation of a skipped entry is audited.
            let skipped = state.tables().skipped_entries().get(index)?;
            if skipped.confirmed.is_some() {
                return None;
            }

            cluster_event("skip log entry", &index.to_string())
        }
        Command::RequireAuth => cluster_event("require auth", ""),
        Command::SetVariable { tenant, name, value, shared } => {
            return variable_event(state, "set variable", tenant, name, Some((value, *shared)));
        }
        Command::DeleteVariable { tenant, name } => {
            return variable_event(state, "delete variable", tenant, name, None);
        }
        Command::SetSecret { tenant, name, shared, source, .. } => {
            let current = state
                .tenant_named(tenant)
                .and_then(|owner| state.tables().secrets().get(&(owner, name.clone())));
            let sharing = changed("shared", current.is_some_and(|secret| secret.shared), *shared);
            let source = source.iter().map(|source| format!("from {source}"));
            as_work_event(audit_event(tenant, "set secret", name, sharing.chain(source)))
        }
        Command::DeleteSecret { tenant, name } => {
            as_work_event(audit_event(tenant, "delete secret", name, []))
        }
        Command::RetryNotifications(notifications) => retry_event(state, notifications),
        Command::TestChannel { channel, tenant } => {
            as_work_event(audit_event(tenant, "test channel", channel, []))
        }
        Command::RecordAudit(audit_event) => audit_event.clone(),
        Command::Resume { catch_up, .. } => {
            let unreported = state.unreported_nodes().map(|node| format!("without node {}", node.name));
            let is_promotion = state.restore().is_some_and(|restore| restore.promotion.is_some());
            let action = if is_promotion { "resume promoted standby" } else { "resume cluster" };
            let option = catch_up.then(|| "with catch-up".to_owned());
            audit_event("", action, "", option.into_iter().chain(unreported))
        }
        Command::RegisterNode(_)
        | Command::RecordRecoveredAttempts(_)
        | Command::Adopt
        | Command::MarkNodeLost { .. }
        | Command::Place(_)
        | Command::StartControlTasks(_)
        | Command::Reserve(_)
        | Command::Report(_)
        | Command::DecideServices(_)
        | Command::RecordHealth(_)
        | Command::PinImage(_)
        | Command::WriteKv { .. }
        | Command::ExpireSessions(_)
        | Command::Fire(_)
        | Command::SetIntervals(_)
        | Command::RecordStalls(_)
        | Command::ResolveConditions(_)
        | Command::Advance
        | Command::CheckHash { .. }
        | Command::AbandonAttempts { .. }
        | Command::Scale(_)
        | Command::ReserveBlobs { .. }
        | Command::CommitBlobs(_)
        | Command::CollectBlobs
        | Command::ConfirmErasures { .. }
        | Command::ReencryptSecrets(_)
        | Command::ForgetSecretValues(_)
        | Command::Emit(_)
        | Command::RecordTokenUse(_)
        | Command::IssueTaskToken { .. }
        | Command::StartBackups
        | Command::RecordBackup(_)
        | Command::RecordDeliveries(_) => return None,
    })
}

/// Describes a variable's old and new value. `new` has the value and whether it is shared. Setting what the variable
/// already has is not audited, because deployment scripts do that each time.
fn variable_event(
    state: &State,
    action: &str,
    tenant: &str,
    name: &str,
    new: Option<(&String, bool)>,
) -> Option<AuditEvent> {
    let current = state
        .tenant_named(tenant)
        .and_then(|owner| state.tables().variables().get(&(owner, name.to_owned())));
    let old = current.map(|variable| (&variable.value, variable.shared));
    if old == new {
        return None;
    }

    // Each value has a line of its own, so that a long one does not push the other out.
    let line = |sign: char, (value, shared): (&String, bool)| {
        format!("{sign} {}: \"{value}\"", if shared { "shared value" } else { "value" })
    };
    let lines = old.map(|old| line('-', old)).into_iter().chain(new.map(|new| line('+', new)));
    Some(as_work_event(audit_event(tenant, action, name, lines)))
}

/// Returns the name of an action on a service, and a line with its argument if it has one.
fn describe_service_action(action: &ServiceAction) -> (&'static str, Option<String>) {
    match *action {
        ServiceAction::Scale { replicas } => ("scale service", Some(format!("replicas: {replicas}"))),
        ServiceAction::Restart { index } => {
            ("restart service", index.map(|index| format!("instance {index}")))
        }
        ServiceAction::Promote { version } => {
            ("promote service", version.map(|version| format!("version {version}")))
        }
        ServiceAction::Rollback { version } => {
            ("roll back service", version.map(|version| format!("to version {version}")))
        }
    }
}

fn drain_event(node: &str, drain: &DrainRequest) -> AuditEvent {
    let verb = if drain.force { "kills" } else { "stops" };
    let line = match drain.stop_after {
        None => "lets its tasks finish".to_owned(),
        Some(delay) if delay.0 == 0 => format!("{verb} its tasks at once"),
        Some(delay) => format!("{verb} its tasks after {delay}"),
    };
    audit_event("", "drain node", node, [line])
}

/// The API puts only one tenant's notifications in a command.
fn retry_event(state: &State, handles: &[NotificationHandle]) -> AuditEvent {
    let notifications =
        handles.iter().filter_map(|handle| Some((handle, state.tables().notifications().get(handle)?)));
    let notifications = Vec::from_iter(notifications);
    let tenant = notifications.first().map_or("", |(_, notification)| &notification.tenant);

    let object = match handles {
        [only] => only.to_string(),
        all => format!("{} notifications", all.len()),
    };
    let lines = notifications
        .iter()
        .map(|(handle, notification)| format!("notification {handle} to channel {}", notification.channel));
    as_work_event(audit_event(tenant, "retry notifications", &object, lines))
}

fn identity_event(state: &State, node: &str, change: &IdentityChange) -> Option<AuditEvent> {
    Some(match change {
        IdentityChange::Join(join) => {
            let replaces = state.node_named(node).map(|_| "replaces the node's certificate".to_owned());
            let binding = join.binding.iter().flat_map(binding_lines);
            audit_event("", "join node", node, replaces.into_iter().chain(binding))
        }
        // Rotating the CA renews every node, which must not evict the record of operators' actions.
        IdentityChange::Renew => as_run_event(audit_event("", "renew certificate of node", node, [])),
        IdentityChange::Confirm { .. } => return None,
        IdentityChange::Bind { binding: Some(binding), mask } => {
            audit_event("", "bind node", node, binding_lines(&state.merged_binding(node, binding, mask)))
        }
        IdentityChange::Bind { binding: None, .. } => audit_event("", "unbind node", node, []),
        IdentityChange::Revoke => audit_event("", "revoke node", node, []),
        // A node can send this repeatedly, so it too goes to the class for frequent events.
        IdentityChange::BeginLeave(drain) => as_run_event(drain_event(node, drain)),
        IdentityChange::Leave => audit_event("", "remove node", node, []),
    })
}

fn binding_lines(binding: &NodeBinding) -> impl Iterator<Item = String> {
    let attributes = binding.attributes.iter().map(|(name, value)| format!("attribute {name}={value}"));
    let tenants = binding.tenants.iter().map(|tenant| format!("tenant {tenant}"));
    [format!("pool {}", binding.pool)].into_iter().chain(tenants).chain(attributes)
}

/// Moves an audit event to the `Work` retention class, which holds changes to jobs and secrets.
pub(crate) fn as_work_event(audit_event: AuditEvent) -> AuditEvent {
    AuditEvent { kind: AuditEventKind::Work, ..audit_event }
}

/// Moves an audit event to the `Run` retention class, where frequent events cannot evict rare ones of other classes.
fn as_run_event(audit_event: AuditEvent) -> AuditEvent {
    AuditEvent { kind: AuditEventKind::Run, ..audit_event }
}

/// Creates an audit event for a tenant, or for the cluster if `tenant` is empty.
pub(crate) fn audit_event(
    tenant: &str,
    action: &str,
    object: &str,
    diff: impl IntoIterator<Item = String>,
) -> AuditEvent {
    AuditEvent {
        tenant: tenant.to_owned(),
        action: action.to_owned(),
        object: object.to_owned(),
        diff: diff.into_iter().collect(),
        kind: AuditEventKind::Rule,
        parts: Vec::new(),
    }
}

/// Creates an audit event about a run. If the run's job is known, the first line is `job NAME`, on which
/// `object_of` relies.
pub(crate) fn run_event(
    state: &State,
    action: &str,
    run: RunId,
    lines: impl IntoIterator<Item = String>,
) -> AuditEvent {
    let job = match state.run_with_id(run) {
        Some(handle) => Some(state.run(handle).job),
        None => state.tables().summaries().get(&run).map(|summary| summary.job),
    };
    let job = job.and_then(|job| state.tables().jobs().get(job));

    let tenant = job.map_or("", |job| state.tenant(job.tenant).name.as_str());
    let of_job = job.map(|job| format!("job {}", job.name));
    let lines = of_job.into_iter().chain(lines);
    as_run_event(audit_event(tenant, action, &run.to_string(), lines))
}

fn windows_event(
    action: &str,
    WindowSelector { tenant, job, text }: &WindowSelector,
    more: Option<String>,
) -> AuditEvent {
    let named = (!text.is_empty()).then(|| format!("window {text}"));
    as_work_event(audit_event(tenant, action, job, named.into_iter().chain(more)))
}

/// Returns the hashes and qualified names of a token's descendants.
pub(crate) fn tokens_created_by(state: &State, tenant: &str, name: &str) -> Vec<(TokenHash, String)> {
    let Some(root) = state.find_token(tenant, name) else { return Vec::new() };

    let named = state.token_descendants(root).into_iter().filter_map(|hash| {
        let token = state.tables().tokens().get(&hash)?;
        Some((hash, state.token_name(token.tenant, &token.name)))
    });
    named.collect()
}

/// The kind of object that an audit event refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Object<'a> {
    Job,
    Run { job: &'a str },
    Node,
}

/// Infers the kind of object from an event's action. Returns `None` for tenants, tokens and other kinds.
pub(crate) fn object_of(audit_event: &AuditEvent) -> Option<Object<'_>> {
    match (audit_event.action.as_str(), audit_event.action.rsplit(' ').next()?) {
        ("start run", _) | (_, "job" | "backfill" | "repair") => Some(Object::Job),
        (_, "run" | "task" | "exec") => {
            Some(Object::Run { job: audit_event.diff.first()?.strip_prefix("job ")? })
        }
        (_, "node") => Some(Object::Node),
        _ => None,
    }
}

/// Describes a submission. Returns `None` if it neither changes the job nor starts a run.
fn submitted(state: &State, submit: &Submit) -> Option<AuditEvent> {
    let Submit { tenant, job, spec, start, force, .. } = submit;
    let known = state.tenant_named(tenant).and_then(|tenant| state.job_named(tenant, job));
    let forced = force.then(|| "forced".to_owned());
    let start_line = if *force { "starts a forced run" } else { "starts a run" };
    let started = start.is_some().then(|| start_line.to_owned());

    let Some(spec) = spec else {
        return Some(as_run_event(audit_event(tenant, "start run", job, forced)));
    };
    let Some(known) = known else {
        let kind = if start.is_some() { AuditEventKind::Run } else { AuditEventKind::Work };
        return Some(AuditEvent { kind, ..audit_event(tenant, "add job", job, started) });
    };

    let before = state.spec_of(known);
    let changes = berth_spec::changes(&before, spec);
    if !changes.is_empty() {
        let lines: Vec<String> = changes.iter().map(berth_spec::Change::line).chain(started).collect();
        return Some(as_work_event(audit_event(tenant, "change job", job, lines)));
    }
    if start.is_some() {
        return Some(as_run_event(audit_event(tenant, "start run", job, forced)));
    }
    if state.has_inactive_triggers(known) {
        let change = Some("activates its triggers".to_owned());
        return Some(as_work_event(audit_event(tenant, "change job", job, change)));
    }

    None
}

/// Describes the changes to tenants, with a part for each that changes and for each that loses a child.
fn apply_tenants(state: &State, tenants: &[(TenantInTree, UpdateMask)], admin: Option<&str>) -> AuditEvent {
    let part = |tenant: &str, action: &str, object: &str, diff| AuditPart {
        tenant: tenant.to_owned(),
        tenant_id: None,
        action: action.to_owned(),
        object: object.to_owned(),
        diff,
    };

    let (mut changes, mut departures) = (Vec::new(), Vec::new());
    for (update, mask) in tenants {
        let name = &update.spec.name;
        let current = state.tenant_in_tree(name);
        let updated = current.clone().with_update(update, mask);
        let differences = current.diff(&updated).into_iter();
        let mut diff =
            Vec::from_iter(differences.flat_map(|[name, before, after]| changed(&name, before, after)));

        if state.moves_tenant(&updated) && !current.parent.is_empty() {
            let revocation = "revokes the tokens that former ancestors have created there".to_owned();
            departures.push(part(&current.parent, "move tenant away", name, vec![revocation.clone()]));
            diff.push(revocation);
        }

        let is_new = state.tenant_named(name).is_none();
        if is_new || !diff.is_empty() || tenants.len() == 1 {
            changes.push(part(name, if is_new { "add tenant" } else { "change tenant" }, name, diff));
        }
    }

    if let ([_], [only]) = (tenants, &changes[..]) {
        return AuditEvent {
            parts: departures,
            ..audit_event(&only.tenant, &only.action, &only.object, only.diff.clone())
        };
    }

    let lines = changes.iter().flat_map(|part| part.diff.iter().map(|line| with_owner(&part.tenant, line)));
    let whole =
        audit_event(admin.unwrap_or_default(), "apply tenants", &format!("{} tenants", tenants.len()), lines);
    changes.append(&mut departures);
    AuditEvent { parts: changes, ..whole }
}

/// Adds to a line of a diff whom it is about.
pub(crate) fn with_owner(owner: &str, line: &str) -> String {
    match line.strip_prefix("~ ") {
        Some(change) => format!("~ {owner}, {change}"),
        None => format!("{owner}: {line}"),
    }
}

/// Formats a changed value in the style of `berth job apply --plan`. Yields nothing if it is unchanged.
fn changed<T: Display + PartialEq>(name: &str, before: T, after: T) -> std::option::IntoIter<String> {
    (before != after).then(|| format!("~ {name}: {before} -> {after}")).into_iter()
}

/// Quotes a user's note. Yields nothing if it is empty.
fn quoted_note(note: &str) -> impl Iterator<Item = String> {
    (!note.is_empty()).then(|| format!("\"{note}\"")).into_iter()
}

/// Returns one diff line for each pool setting that an update changes.
fn pool_diff(state: &State, spec: &PoolSpec, mask: &UpdateMask) -> Vec<String> {
    let current = state.pool(&spec.name).map(|pool| &pool.spec);
    let before = current.map(settings).unwrap_or_default();
    let base = current.cloned().unwrap_or_else(|| PoolSpec::new(&spec.name));
    let after = settings(&base.with_update(spec, mask));

    let removed = before.iter().filter(|line| !after.contains(line)).map(|line| format!("- {line}"));
    let new = after.iter().filter(|line| !before.contains(line)).map(|line| format!("+ {line}"));
    removed.chain(new).collect()
}

fn settings(spec: &PoolSpec) -> Vec<String> {
    let mut lines = vec![format!("policy: {}", spec.packing.as_str())];
    let Some(scaling) = &spec.scaling else { return lines };

    lines.extend([
        format!("provider: {}", scaling.provider),
        format!("instances: {} to {}", scaling.min, scaling.max),
        format!("cool-down: {}", scaling.cool_down),
        format!("start timeout: {}", scaling.start_timeout),
    ]);

    let shape = &scaling.shape;
    lines.extend(
        shape.resources.iter().map(|(name, amount)| format!("{name}: {}", resources::display(name, *amount))),
    );
    lines.extend(shape.attributes.iter().map(|(name, value)| format!("attribute: {name}={value}")));
    lines.extend(shape.executors.iter().map(|kind| format!("executor: {}", kind.as_str())));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_long_diff() {
        let lines = (0..LINES_MAX + 10).map(|_| "ä".repeat(1_000));
        let long =
            event_for(&State::new(), &Command::RecordAudit(audit_event("t", "a", "o", lines))).unwrap();

        assert_eq!(long.diff.len(), LINES_MAX + 1);
        assert_eq!(long.diff[0].chars().count(), LINE_MAX + "...".len());
        assert_eq!(long.diff[LINES_MAX], "and 10 more");
    }

    #[test]
    fn tenant_change_shows_old_and_new_values() {
        let state = State::new();
        let spec = berth_types::command::TenantSpec {
            name: "default".into(),
            weight: 3,
            limit: [("cpu".to_owned(), 4_000)].into(),
            notify: Vec::new(),
        };

        let audit_event = event_for(&state, &Command::apply_tenant(spec)).unwrap();
        assert_eq!(audit_event.action, "change tenant");
        assert_eq!(audit_event.diff, ["~ limit of cpu: none -> 4", "~ weight: 1 -> 3"]);
    }

    #[test]
    fn change_of_several_tenants_has_a_part_for_each_that_changes() {
        let mut heavier = TenantInTree::new("acme");
        heavier.spec.weight = 3;
        let command = Command::replace_tenants(vec![TenantInTree::new("default"), heavier], false);

        let parts = event_for(&State::new(), &command).unwrap().parts;
        let [AuditPart { tenant, action, object, diff, .. }] = &parts[..] else { panic!("{parts:?}") };
        assert_eq!([tenant, action, object, &diff[0]], ["acme", "add tenant", "acme", "~ weight: 1 -> 3"]);
    }

    #[test]
    fn drain_says_what_happens_to_the_tasks() {
        for (seconds, force, expected) in [
            (None, false, "lets its tasks finish"),
            (Some(0), true, "kills its tasks at once"),
            (Some(60), false, "stops its tasks after 1m"),
        ] {
            let drain =
                Some(DrainRequest { stop_after: seconds.map(berth_types::time::Millis::from_secs), force });
            let event = event_for(&State::new(), &Command::DrainNode { node: "n".into(), drain }).unwrap();
            assert_eq!(event.diff, [expected]);
        }
    }

    #[test]
    fn resent_notification_is_in_its_tenants_log_with_its_channel() {
        let mut cluster = berth_state::testing::Cluster::new();
        let reply = cluster.execute(Command::TestChannel { channel: "ops".into(), tenant: "default".into() });
        let berth_types::command::reply::Reply::Enqueued { notification } = reply else {
            panic!("{reply:?}")
        };

        let event = event_for(&cluster.state, &Command::RetryNotifications(vec![notification])).unwrap();
        assert_eq!((event.tenant.as_str(), event.object), ("default", notification.to_string()));
        assert_eq!(event.diff, [format!("notification {notification} to channel ops")]);
    }

    #[test]
    fn tenant_change_shows_only_what_the_mask_covers() {
        let mut tenant = TenantInTree::new("default");
        tenant.spec.weight = 3;
        tenant.spec.limit.insert("cpu".to_owned(), 4_000);
        let tenants = vec![(tenant, UpdateMask::of(&["limit.cpu"]))];

        let audit_event =
            event_for(&State::new(), &Command::ApplyTenants { tenants, force: false, admin: None }).unwrap();
        assert_eq!(audit_event.diff, ["~ limit of cpu: none -> 4"]);
    }
}
