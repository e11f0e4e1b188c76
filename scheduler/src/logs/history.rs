//! Writes state events and audit events to the log store on the leader, so that a search finds them alongside task output.
//!
//! Once a second, the leader renders the events of the newly applied Raft entries as lines such as `run
//! created`. A line's `offset` is the index of its entry. Each tenant's lines form a *retention group*, which
//! has separate segment files.
//!
//! The position is kept only in memory. A new leader, or one whose write has failed, renders all events that
//! it still has, and drops those that are not newer than the last stored line of their group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_logstore::catalog::{Catalog, LogSegment};
use berth_logstore::chunk::{FRAGMENT_BYTES_MAX, Fragment, Kind, Source};
use berth_logstore::segment::{self, RetentionGroup};
use berth_state::State;
use berth_types::assignment::InstanceName;
use berth_types::command::event::StateEvent;
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, RunHandle};
use berth_types::job_spec::Count;
use berth_types::model::{AttemptState, AuditRecord, OutcomeKind};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use super::segments::SegmentSource;
use super::tenant;
use super::writer::WriterHandle;
use crate::auth::vault::{Mask, Origin, Vault};
use crate::raft_log::Log;
use crate::raft_log::audit::{self, Object};
use crate::raft_log::views::View;

const WRITE_EVERY: Duration = Duration::from_secs(1);
/// Retry delay after a failure. The retry replays all events still in memory.
const RETRY_AFTER: Duration = Duration::from_secs(15);

/// One line of history.
#[derive(Debug, Default)]
struct HistoryLine {
    tenant_key: String,
    source: Source,
    text: String,
}

pub(super) async fn run(log: Log, own: SegmentSource, writer: WriterHandle, vault: Option<Arc<Vault>>) {
    // Log index of the last entry whose events were written to the store, or `None` if unknown.
    let mut written: Option<u64> = None;
    loop {
        // A new leader waits one interval, so that the previous leader's segments can be replicated first.
        let was_leader = log.is_leader();
        tokio::time::sleep(WRITE_EVERY).await;
        if !(was_leader && log.is_leader()) {
            written = None;
            continue;
        }

        let view = log.latest();
        let catalog = own.catalog();
        let vault = vault.clone();

        // Advance the position before writing; a failed write resets it below. `known` is the previous
        // position.
        let known = written.replace(view.applied.index);
        if known == written {
            continue;
        }

        let render = move || {
            let mut retention_groups = render_since(&view, known.unwrap_or(0), vault.as_deref());
            if known.is_none() {
                drop_stored(&mut retention_groups, &catalog);
            }
            retention_groups
        };
        for (retention_group, pieces) in tokio::task::spawn_blocking(render).await.unwrap_or_default() {
            if !writer.add(retention_group, pieces).await {
                written = None;
            }
        }

        if written.is_none() {
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}

/// Drops the history lines that are already stored. Compares timestamps first and log indexes second, because
/// a restore can rewind the log index.
fn drop_stored(retention_groups: &mut BTreeMap<RetentionGroup, Vec<Fragment>>, catalog: &Catalog) {
    for LogSegment { name, last, .. } in catalog.segments().rev() {
        let Some(pieces) = retention_groups.get_mut(&name.group) else { continue };
        let overlaps = pieces.first().is_some_and(|first| first.time_ms <= last.newest_ms);
        if !overlaps {
            continue;
        }

        let index = catalog
            .chunk(name.id, last.start, last.end)
            .unwrap_or_default()
            .and_then(|chunk| Some(chunk.fragments.last()?.offset));
        pieces.retain(|piece| (piece.time_ms, Some(piece.offset)) > (last.newest_ms, index));
    }
}

/// Renders the view's state events and audit events after `index`, by retention group.
fn render_since(view: &View, index: u64, vault: Option<&Vault>) -> BTreeMap<RetentionGroup, Vec<Fragment>> {
    let tables = view.state.tables();
    let audit_events = [
        tables.admin_audit_log(),
        tables.job_audit_log(),
        tables.run_audit_log(),
        tables.rejection_audit_log(),
    ];
    let audit_events = audit_events.into_iter().flat_map(|table| table.range(index + 1..));

    // Lines are ordered by log index and ordinal. An audit event has no ordinal, so it precedes its effects.
    let mut all: Vec<_> =
        audit_events.map(|(index, record)| ((*index, None), record.at, from_audit_event(record))).collect();
    for recorded in view.events.iter().rev().take_while(|recorded| recorded.id.index > index) {
        if let Some(line) = from_event(&view.state, recorded.event, vault) {
            let position = (recorded.id.index, Some(recorded.id.ordinal));
            all.push((position, recorded.time, line));
        }
    }
    all.sort_by_key(|(position, ..)| *position);

    let mut retention_groups: BTreeMap<RetentionGroup, Vec<Fragment>> = BTreeMap::new();
    for ((offset, _), Timestamp(time_ms), HistoryLine { tenant_key, source, text }) in all {
        let text = text[..text.floor_char_boundary(FRAGMENT_BYTES_MAX)].replace(['\n', '\r'], " ").into();
        retention_groups.entry(RetentionGroup::History(tenant_key)).or_default().push(Fragment {
            source,
            offset,
            time_ms,
            text,
            ..Fragment::default()
        });
    }

    retention_groups
}

fn from_audit_event(AuditRecord { by, from, audit_event, tenant_id, .. }: &AuditRecord) -> HistoryLine {
    let from = if from.is_empty() { String::new() } else { format!(" ({from})") };
    let head = format!("{by}{from}: {} {}", audit_event.action, audit_event.object).trim_end().to_owned();
    let text = audit_event.diff.iter().fold(head, |text, line| text + "; " + line.trim());

    let mut source = Source::default();
    match audit::object_of(audit_event) {
        Some(Object::Job) => source.job.clone_from(&audit_event.object),
        Some(Object::Run { job }) => {
            source.job = job.to_owned();
            source.run.clone_from(&audit_event.object);
        }
        Some(Object::Node) => source.node.clone_from(&audit_event.object),
        None => {}
    }

    let tenant_key = tenant_id.map(|id| segment::tenant_key(&audit_event.tenant, id)).unwrap_or_default();
    HistoryLine { tenant_key, source, ..HistoryLine::default() }.with_text(Kind::Audit, text)
}

/// Renders a state event as a history line. Returns `None` if the event is not worth indexing, or if its
/// object no longer exists.
fn from_event(state: &State, event: StateEvent, vault: Option<&Vault>) -> Option<HistoryLine> {
    let tables = state.tables();
    Some(match event {
        StateEvent::RunCreated { run, .. } => {
            HistoryLine::of_run(state, run)?.with_text(Kind::Event, "run created")
        }
        StateEvent::RunRetried { run, .. } => {
            HistoryLine::of_run(state, run)?.with_text(Kind::Event, "run retried")
        }
        StateEvent::RunUpdated(run) => HistoryLine::of_run(state, run)?
            .with_text(Kind::Event, "run switched to the job's latest version"),
        StateEvent::RunEnded { run, id } => {
            // The run may have been retried since.
            let reason =
                state.run_result(id).map(|reason| format!(": {}", reason.as_str())).unwrap_or_default();
            HistoryLine::of_run(state, run)?.with_text(Kind::Event, format!("run finished{reason}"))
        }
        StateEvent::AttemptPlaced { attempt, .. } => {
            let (step, left_out) = state.partial_restart(attempt)?;
            let mut line = HistoryLine::of_run(state, step.run)?;
            line.source.task.clone_from(&state.task_spec(step).name);
            let text = format!("gang restarted without {left_out} of its tasks, which had finished");
            line.with_text(Kind::Event, text)
        }
        StateEvent::AttemptEnded { attempt, .. } => from_attempt_result(state, attempt, vault)?,
        StateEvent::FireDecided { job, logical_date } => {
            let OutcomeKind::Skipped(reason) = state.outcome(job, logical_date)?.kind else {
                return None;
            };
            let text = format!("schedule skipped {}: {}", logical_date.rfc3339(), reason.as_str());
            HistoryLine::of_job(state, job)?.with_text(Kind::Event, text)
        }
        StateEvent::LeaderChanged { job, index } => {
            let line = HistoryLine::of_job(state, job)?;
            let leader = index.map(|index| InstanceName::format(&line.source.job, index));
            line.with_text(Kind::Event, format!("leader changed: {}", leader.as_deref().unwrap_or("none")))
        }
        StateEvent::NodeRegistered { node, .. } => {
            HistoryLine::of_node(state, node)?.with_text(Kind::Event, "node registered")
        }
        StateEvent::NodeLost(node) => HistoryLine::of_node(state, node)?.with_text(Kind::Error, "node lost"),
        StateEvent::NodeHealthChanged(node) => match &tables.nodes().get(node)?.unhealthy {
            Some(unhealthy) => HistoryLine::of_node(state, node)?
                .with_text(Kind::Error, format!("node unhealthy: {}", unhealthy.text)),
            None => HistoryLine::of_node(state, node)?.with_text(Kind::Event, "node healthy again"),
        },
        // These state events are already covered by audit events.
        StateEvent::TenantApplied(_)
        | StateEvent::JobApplied { .. }
        | StateEvent::JobStopped(_)
        | StateEvent::JobPaused(_)
        | StateEvent::JobDeleted(_)
        | StateEvent::RunCancelling(_)
        | StateEvent::NodeDrainChanged(_)
        | StateEvent::NodeRemoved(_)
        | StateEvent::PoolApplied
        | StateEvent::SemaphoreChanged
        | StateEvent::ServiceChanged(_)
        | StateEvent::HealthChanged { .. }
        | StateEvent::VolumeRemoved(_) => return None,
        // These events are too frequent to record in the history.
        StateEvent::StepOpened(_)
        | StateEvent::StepEnded(_)
        | StateEvent::StepUpdated(_)
        | StateEvent::TaskReady(_)
        | StateEvent::TaskBackoff { .. }
        | StateEvent::TaskEnded(_)
        | StateEvent::AttemptStarted { .. }
        | StateEvent::AttemptStopping { .. }
        | StateEvent::RunCompacted { .. } => return None,
    })
}

/// Renders the result of an unsuccessful attempt.
fn from_attempt_result(state: &State, handle: AttemptHandle, vault: Option<&Vault>) -> Option<HistoryLine> {
    let tables = state.tables();
    let attempt = tables.attempts().get(handle)?;
    let AttemptState::Ended { reason, .. } = &attempt.state else { return None };
    if reason.is_success() {
        return None;
    }

    let task = tables.tasks().get(attempt.task)?;
    let step = tables.steps().get(task.step)?;
    let mut entry = HistoryLine::of_run(state, step.run)?;
    let spec = state.task_spec(step);
    entry.source = Source {
        task: spec.name.clone(),
        index: (spec.count != Count::Single).then_some(task.index),
        attempt: attempt.number,
        node: state.node_name(attempt.node).to_owned(),
        ..entry.source
    };

    let note = tables.progress().get(&handle).map(|progress| &progress.note).filter(|note| !note.is_empty());
    let mut text = match note {
        Some(note) => format!("task finished: {reason}: {note}").into_bytes(),
        None => format!("task finished: {reason}").into_bytes(),
    };
    Mask::of(state, Origin::Step(task.step), vault).apply(&mut text);

    let is_intended =
        matches!(reason, EndReason::Cancelled(_) | EndReason::Preempted | EndReason::Skipped(_));
    let kind = if is_intended { Kind::Event } else { Kind::Error };
    Some(entry.with_text(kind, String::from_utf8_lossy(&text)))
}

impl HistoryLine {
    fn of_job(state: &State, job: JobHandle) -> Option<HistoryLine> {
        let source = Source { job: state.tables().jobs().get(job)?.name.clone(), ..Source::default() };
        Some(HistoryLine { tenant_key: tenant::key_of_job(state, job), source, text: String::new() })
    }

    fn of_run(state: &State, run: RunHandle) -> Option<HistoryLine> {
        let run = state.tables().runs().get(run)?;
        let mut entry = HistoryLine::of_job(state, run.job)?;
        entry.source.run = run.id.to_string();
        Some(entry)
    }

    fn of_node(state: &State, node: NodeHandle) -> Option<HistoryLine> {
        let source = Source { node: state.tables().nodes().get(node)?.name.clone(), ..Source::default() };
        Some(HistoryLine { source, ..HistoryLine::default() })
    }

    fn with_text(mut self, kind: Kind, text: impl Into<String>) -> HistoryLine {
        self.source.set_kind(kind);
        HistoryLine { text: text.into(), ..self }
    }
}
