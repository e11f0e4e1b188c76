//! Builds the audit event that describes a client's command, for `berth audit`.

use std::fmt::Display;

use berth_state::State;
use berth_types::command::{Command, PauseRequest, Submit, TenantInTree, Windows};
use berth_types::id::RunId;
use berth_types::model::{Deed, DeedKind, Keep, PoolSpec};
use berth_types::resources;
use berth_types::time::Timestamp;

/// The most lines of one difference. Each has at most [`LINE_MAX`] characters.
const LINES_MAX: usize = 40;
const LINE_MAX: usize = 200;

/// What a client's command does to this state. `None` if that is nothing that people ask for later.
pub(crate) fn of(state: &State, command: &Command) -> Option<Deed> {
    let deed = described(state, command)?;
    let more = deed.difference.len().saturating_sub(LINES_MAX);
    let mut lines: Vec<String> = deed.difference.iter().take(LINES_MAX).map(|line| short(line)).collect();
    if more > 0 {
        lines.push(format!("and {more} more"));
    }
    Some(Deed { difference: lines, ..deed })
}

fn short(line: &str) -> String {
    match line.char_indices().nth(LINE_MAX) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line.to_owned(),
    }
}

fn described(state: &State, command: &Command) -> Option<Deed> {
    let of_cluster = |action, object: &str| deed("", action, object, []);
    Some(match command {
        Command::ApplyTenant(spec) => {
            apply_tenants(state, &[TenantInTree { spec: spec.clone(), ..state.tenant_in_tree(&spec.name) }])
        }
        Command::ApplyTenants { tenants, .. } => apply_tenants(state, tenants),
        Command::DeleteTenant { name } => deed(name, "delete tenant", name, []),
        Command::Submit(submit) => return submitted(state, submit),
        Command::StopJob { tenant, job } => of_work(deed(tenant, "stop job", job, [])),
        Command::DeleteJob { tenant, job } => of_work(deed(tenant, "delete job", job, [])),
        Command::PauseJob { tenant, job, pause: None } => of_work(deed(tenant, "resume job", job, [])),
        Command::PauseJob { tenant, job, pause: Some(PauseRequest { note, .. }) } => {
            of_work(deed(tenant, "pause job", job, said(note)))
        }
        Command::CancelRun { run } => of_run(state, "cancel run", *run, []),
        Command::RetryRun(retry) => {
            let from = retry.from.iter().map(|task| format!("from {task}"));
            of_run(state, "retry run", retry.run, from)
        }
        Command::MarkTask(mark) => {
            let end = if mark.succeeded { "succeeded" } else { "failed" };
            let marked = format!("{} counts as {end}", mark.task);
            let lines = [marked].into_iter().chain(said(&mark.note));
            of_work(of_run(state, "mark task", mark.run, lines))
        }
        Command::Backfill(backfill) => {
            let count = [format!("{} instants", backfill.instants.len())];
            of_work(deed(&backfill.tenant, "backfill", &backfill.job, count))
        }
        Command::CancelBackfill { tenant, job, id } => {
            of_work(deed(tenant, "cancel backfill", job, [format!("backfill {id}")]))
        }
        Command::Repair(repair) => {
            let stale = repair.only_stale.then(|| "only what is stale".to_owned());
            of_windows("repair job", &repair.windows, stale)
        }
        Command::Accept(windows) => of_windows("accept windows of job", windows, None),
        Command::SteerRepair { id, steer } => {
            let stage = state.stage(state.tables().repairs.get(id)?.stage);
            let action = format!("{} repair", steer.word());
            of_work(deed(&state.tenant(stage.tenant).name, &action, &id.to_string(), []))
        }
        Command::DrainNode { node, drain: Some(_) } => of_cluster("drain node", node),
        Command::DrainNode { node, drain: None } => of_cluster("undrain node", node),
        Command::RemoveNode { node, dead: false } => of_cluster("remove node", node),
        Command::RemoveNode { node, dead: true } => of_cluster("declare node dead", node),
        Command::AdmitNode { node } => of_cluster("admit node", node),
        Command::ApplyPool(spec) => deed("", "apply pool", &spec.name, difference(state, spec)),
        Command::DeletePool { pool } => of_cluster("delete pool", pool),
        Command::Hold { span: Some(span) } => deed("", "announce outage", "", [span.to_string()]),
        Command::Hold { span: None } => of_cluster("end outage", ""),
        Command::SetStopAfter { seconds } => {
            let before = state.tables().header.stop_after_s;
            deed("", "set stop-after", "", changed("stop-after", format!("{before}s"), format!("{seconds}s")))
        }
        Command::RaiseLevel(level) => {
            deed("", "finalize upgrade", "", changed("level", state.tables().header.feature_level, *level))
        }
        Command::SetKeep(change) => {
            let Keep { succeeded, failed, bytes } = state.keep();
            let lines = changed("succeeded", succeeded, change.succeeded.unwrap_or(succeeded))
                .chain(changed("failed", failed, change.failed.unwrap_or(failed)))
                .chain(changed("bytes", bytes, change.bytes.unwrap_or(bytes)));
            deed("", "set keep", "", lines)
        }
        Command::SetUserIds(ids) => {
            let before = state.user_ids();
            let lines =
                changed("first", before.first, ids.first).chain(changed("count", before.count, ids.count));
            deed("", "set user ids", "", lines)
        }
        Command::DeleteVolume { tenant, volume } => of_work(deed(tenant, "delete volume", volume, [])),
        Command::CreateToken(token) => {
            let end = token.lifetime.map(|lifetime| format!("expires after {lifetime}"));
            let lines = [format!("role {}", token.role)].into_iter().chain(end);
            deed(&token.tenant, "create token", &token.name, lines)
        }
        Command::RevokeToken { tenant, name } => deed(tenant, "revoke token", name, []),
        Command::Close => of_cluster("close cluster", ""),
        Command::SetSecret { tenant, name, .. } => of_work(deed(tenant, SET_SECRET, name, [])),
        Command::DeleteSecret { tenant, name } => of_work(deed(tenant, DELETE_SECRET, name, [])),
        Command::RetryNotices(notices) => {
            of_work(deed("", "send notices again", "", [format!("{} notices", notices.len())]))
        }
        Command::TestChannel { channel, tenant } => of_work(deed(tenant, "test channel", channel, [])),
        Command::Note(deed) => deed.clone(),
        Command::Resume { .. } => {
            let silent = state.nodes_without_traces().map(|node| format!("without node {}", node.name));
            deed("", "resume cluster", "", silent)
        }
        Command::RegisterNode(_)
        | Command::KeepTraces(_)
        | Command::Adopt
        | Command::LoseNode { .. }
        | Command::Place(_)
        | Command::Reserve(_)
        | Command::Report(_)
        | Command::Fire(_)
        | Command::Advance
        | Command::CheckHash { .. }
        | Command::GiveUp { .. }
        | Command::Scale(_)
        | Command::Upload(_)
        | Command::Emit(_)
        | Command::NoteDeliveries(_) => return None,
    })
}

/// The same deed, as one that whoever may submit can do.
pub(crate) fn of_work(deed: Deed) -> Deed {
    Deed { kind: DeedKind::Work, ..deed }
}

/// A deed in a tenant, or in the whole cluster if `tenant` is empty.
pub(crate) fn deed(
    tenant: &str,
    action: &str,
    object: &str,
    difference: impl IntoIterator<Item = String>,
) -> Deed {
    Deed {
        tenant: tenant.to_owned(),
        action: action.to_owned(),
        object: object.to_owned(),
        difference: difference.into_iter().collect(),
        kind: DeedKind::Rule,
    }
}

pub(crate) fn of_run(
    state: &State,
    action: &str,
    run: RunId,
    lines: impl IntoIterator<Item = String>,
) -> Deed {
    let job = match state.run_with_id(run) {
        Some(handle) => Some(state.run(handle).job),
        None => state.tables().summaries.get(&run).map(|summary| summary.job),
    };
    let job = job.and_then(|job| state.tables().jobs.get(job));
    let tenant = job.map_or("", |job| state.tenant(job.tenant).name.as_str());
    let of_job = job.map(|job| format!("job {}", job.name));
    let lines = of_job.into_iter().chain(lines);
    Deed { kind: DeedKind::Run, ..deed(tenant, action, &run.to_string(), lines) }
}

fn of_windows(action: &str, Windows { tenant, job, text }: &Windows, more: Option<String>) -> Deed {
    let named = (!text.is_empty()).then(|| format!("window {text}"));
    of_work(deed(tenant, action, job, named.into_iter().chain(more)))
}

const SET_SECRET: &str = "set secret";
const DELETE_SECRET: &str = "delete secret";

/// How often a secret was set or deleted after a time, as far as the state remembers deeds.
pub(crate) fn changes_of_secret(state: &State, tenant: &str, name: &str, since: Timestamp) -> usize {
    let records = state.tables().deeds_of_work.range(0..).rev().map(|(_, record)| record);
    let deeds = records.take_while(|record| record.at > since).map(|record| &record.deed);
    deeds
        .filter(|deed| {
            [SET_SECRET, DELETE_SECRET].contains(&deed.action.as_str())
                && deed.tenant == tenant
                && deed.object == name
        })
        .count()
}

/// What the object of a deed names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Object<'a> {
    Job,
    Run { job: &'a str },
    Node,
}

/// Returns the kind of object that a deed names, by its action; `None` for tenants, tokens and the like.
pub(crate) fn object_of(deed: &Deed) -> Option<Object<'_>> {
    match (deed.action.as_str(), deed.action.rsplit(' ').next()?) {
        ("start run", _) | (_, "job" | "backfill") => Some(Object::Job),
        (_, "run" | "task" | "exec") => {
            Some(Object::Run { job: deed.difference.first()?.strip_prefix("job ")? })
        }
        (_, "node") => Some(Object::Node),
        _ => None,
    }
}

fn submitted(state: &State, submit: &Submit) -> Option<Deed> {
    let Submit { tenant, job, spec, start, .. } = submit;
    let known = state.tenant_named(tenant).and_then(|tenant| state.job_named(tenant, job));
    let started = start.is_some().then(|| "starts a run".to_owned());
    let Some(spec) = spec else {
        return Some(Deed { kind: DeedKind::Run, ..deed(tenant, "start run", job, []) });
    };
    let Some(known) = known else {
        let kind = if start.is_some() { DeedKind::Run } else { DeedKind::Work };
        return Some(Deed { kind, ..deed(tenant, "add job", job, started) });
    };
    let before = state.spec_of(known);
    let changes = berth_spec::changes(&before, spec);
    match (changes.is_empty(), start) {
        (true, None) => None,
        (true, Some(_)) => Some(Deed { kind: DeedKind::Run, ..deed(tenant, "start run", job, []) }),
        (false, _) => {
            let lines: Vec<String> = changes.iter().map(berth_spec::Change::line).chain(started).collect();
            Some(of_work(deed(tenant, "change job", job, lines)))
        }
    }
}

fn apply_tenants(state: &State, tenants: &[TenantInTree]) -> Deed {
    let lines = tenants.iter().flat_map(|tenant| {
        let owner = if tenants.len() > 1 { format!("{}, ", tenant.spec.name) } else { String::new() };
        let differences = state.tenant_in_tree(&tenant.spec.name).differences(tenant);
        differences
            .into_iter()
            .flat_map(move |[name, before, after]| changed(&format!("{owner}{name}"), before, after))
    });
    let [TenantInTree { spec, .. }] = tenants else {
        return deed("", "apply tenants", &format!("{} tenants", tenants.len()), lines);
    };
    let action = if state.tenant_named(&spec.name).is_some() { "change tenant" } else { "add tenant" };
    deed(&spec.name, action, &spec.name, lines)
}

/// The line of a value that differs, in the form of `berth job apply --plan`.
fn changed<T: Display + PartialEq>(name: &str, before: T, after: T) -> std::option::IntoIter<String> {
    (before != after).then(|| format!("~ {name}: {before} -> {after}")).into_iter()
}

/// The words that somebody has added.
fn said(note: &str) -> impl Iterator<Item = String> {
    (!note.is_empty()).then(|| format!("\"{note}\"")).into_iter()
}

/// A line for each setting that differs from what the state has.
fn difference(state: &State, spec: &PoolSpec) -> Vec<String> {
    let before = state.pool(&spec.name).map(|pool| settings(&pool.spec)).unwrap_or_default();
    let after = settings(spec);
    let gone = before.iter().filter(|line| !after.contains(line)).map(|line| format!("- {line}"));
    let new = after.iter().filter(|line| !before.contains(line)).map(|line| format!("+ {line}"));
    gone.chain(new).collect()
}

fn settings(spec: &PoolSpec) -> Vec<String> {
    let mut lines = vec![format!("policy: {}", spec.packing.word())];
    let Some(scaling) = &spec.scaling else { return lines };
    lines.extend([
        format!("provider: {}", scaling.provider),
        format!("machines: {} to {}", scaling.min, scaling.max),
        format!("cool-down: {}", scaling.cool_down),
        format!("start timeout: {}", scaling.start_timeout),
    ]);
    let shape = &scaling.shape;
    lines.extend(
        shape.resources.iter().map(|(name, amount)| format!("{name}: {}", resources::display(name, *amount))),
    );
    lines.extend(shape.attributes.iter().map(|(name, value)| format!("attribute: {name}={value}")));
    lines.extend(shape.executors.iter().map(|kind| format!("executor: {}", kind.word())));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_is_cut_where_nobody_reads_on() {
        let lines = (0..50).map(|_| "ä".repeat(1_000));
        let long = of(&State::new(), &Command::Note(deed("t", "a", "o", lines))).unwrap();
        assert_eq!(long.difference.len(), LINES_MAX + 1);
        assert_eq!(long.difference[0].chars().count(), LINE_MAX + 3);
        assert_eq!(long.difference[LINES_MAX], "and 10 more");
    }

    #[test]
    fn the_change_of_a_tenant_names_what_was_and_what_is() {
        let state = State::new();
        let spec = berth_types::command::TenantSpec {
            name: "default".into(),
            weight: 3,
            limit: [("cpu".to_owned(), 4_000)].into(),
            notify: Vec::new(),
        };
        let deed = of(&state, &Command::ApplyTenant(spec)).unwrap();
        assert_eq!(deed.action, "change tenant");
        assert_eq!(deed.difference, ["~ limit of cpu: none -> 4", "~ weight: 1 -> 3"]);
    }
}
