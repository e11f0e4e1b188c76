//! Writes state events and audit events to the log store on the leader, so that a search finds them alongside task output.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_logstore::catalog::{Catalog, Pack};
use berth_logstore::chunk::{Kind, PIECE_BYTES_MAX, Piece, Source};
use berth_logstore::pack::Shelf;
use berth_state::State;
use berth_types::command::event::Event;
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, RunHandle};
use berth_types::job_spec::Count;
use berth_types::model::{AttemptState, DeedRecord, OutcomeKind};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use super::segments::SegmentSource;
use super::writer::WriterHandle;
use crate::auth::vault::{Mask, Vault};
use crate::raft_log::Log;
use crate::raft_log::audit::{self, Object};
use crate::raft_log::views::View;

const WRITE_EVERY: Duration = Duration::from_secs(1);
/// The pause after a failure. The next try goes through all events that the server remembers.
const RETRY_AFTER: Duration = Duration::from_secs(15);

/// One line of history.
#[derive(Debug, Default)]
struct Happening {
    tenant: String,
    source: Source,
    text: String,
}

pub(super) async fn run(log: Log, own: SegmentSource, writer: WriterHandle, vault: Option<Arc<Vault>>) {
    // The last entry that is in the store; `None` while that is not known.
    let mut written: Option<u64> = None;
    loop {
        // A new leader first lets its copy of the former leader's packs catch up.
        let has_led = log.leads();
        tokio::time::sleep(WRITE_EVERY).await;
        if !(has_led && log.leads()) {
            written = None;
            continue;
        }
        let (view, catalog, vault) = (log.latest(), own.catalog(), vault.clone());
        let known = written.replace(view.applied.index);
        if known == written {
            continue;
        }
        let render = move || {
            let mut shelves = since(&view, known.unwrap_or(0), vault.as_deref());
            if known.is_none() {
                drop_stored(&mut shelves, &catalog);
            }
            shelves
        };
        for (shelf, pieces) in tokio::task::spawn_blocking(render).await.unwrap_or_default() {
            if !writer.add(shelf, pieces).await {
                written = None;
            }
        }
        if written.is_none() {
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}

/// Leaves out what the store has already. The time counts before the index, because a restore sets the index back.
fn drop_stored(shelves: &mut BTreeMap<Shelf, Vec<Piece>>, catalog: &Catalog) {
    for Pack { name, last, .. } in catalog.packs().rev() {
        let overlaps =
            |pieces: &&mut Vec<Piece>| pieces.first().is_some_and(|first| first.time_ms <= last.newest_ms);
        let Some(pieces) = shelves.get_mut(&name.shelf).filter(overlaps) else { continue };
        let index =
            catalog.chunk(name.id, last.start, last.end).and_then(|chunk| Some(chunk.pieces.last()?.offset));
        pieces.retain(|piece| (piece.time_ms, Some(piece.offset)) > (last.newest_ms, index));
    }
}

/// All that the view knows of the entries after this one.
fn since(view: &View, index: u64, vault: Option<&Vault>) -> BTreeMap<Shelf, Vec<Piece>> {
    let tables = view.state.tables();
    let deeds = [&tables.deeds_of_rule, &tables.deeds_of_work, &tables.deeds_of_runs];
    let deeds = deeds.into_iter().flat_map(|table| table.range(index + 1..));
    let mut all: Vec<_> = deeds.map(|(index, record)| ((*index, None), record.at, of_deed(record))).collect();
    for past in view.events.iter().rev().take_while(|past| past.id.index > index) {
        let happening = of_event(&view.state, past.event, vault);
        all.extend(happening.map(|happening| ((past.id.index, Some(past.id.ordinal)), past.time, happening)));
    }
    all.sort_by_key(|(place, ..)| *place);
    let mut shelves: BTreeMap<Shelf, Vec<Piece>> = BTreeMap::new();
    for ((offset, _), Timestamp(time_ms), Happening { tenant, source, text }) in all {
        let text = text[..text.floor_char_boundary(PIECE_BYTES_MAX)].replace(['\n', '\r'], " ").into();
        shelves.entry(Shelf::History(tenant)).or_default().push(Piece {
            source,
            offset,
            time_ms,
            text,
            ..Piece::default()
        });
    }
    shelves
}

fn of_deed(DeedRecord { by, from, deed, .. }: &DeedRecord) -> Happening {
    let from = if from.is_empty() { String::new() } else { format!(" ({from})") };
    let head = format!("{by}{from}: {} {}", deed.action, deed.object).trim_end().to_owned();
    let text = deed.difference.iter().fold(head, |text, line| text + "; " + line.trim());
    let mut source = Source::default();
    match audit::object_of(deed) {
        Some(Object::Job) => source.job.clone_from(&deed.object),
        Some(Object::Run { job }) => (source.job, source.run) = (job.to_owned(), deed.object.clone()),
        Some(Object::Node) => source.node.clone_from(&deed.object),
        None => {}
    }
    Happening { tenant: deed.tenant.clone(), source, ..Happening::default() }.says(Kind::Audit, text)
}

/// `None` for an event that nobody searches for, or whose object is gone.
fn of_event(state: &State, event: Event, vault: Option<&Vault>) -> Option<Happening> {
    let tables = state.tables();
    Some(match event {
        Event::RunCreated { run, .. } => Happening::of_run(state, run)?.says(Kind::Event, "run created"),
        Event::RunRetried { run, .. } => Happening::of_run(state, run)?.says(Kind::Event, "run retried"),
        Event::RunEnded { run, id } => {
            // It may have begun again since.
            let reason =
                state.end_of_run(id).map(|reason| format!(": {}", reason.word())).unwrap_or_default();
            Happening::of_run(state, run)?.says(Kind::Event, format!("run ended{reason}"))
        }
        Event::AttemptEnded { attempt, .. } => of_end(state, attempt, vault)?,
        Event::FireDecided { job, nominal } => {
            let OutcomeKind::Skipped(reason) = tables.outcomes.get(&(job, nominal))?.kind else {
                return None;
            };
            let text = format!("schedule skipped {}: {}", nominal.rfc3339(), reason.word());
            Happening::of_job(state, job)?.says(Kind::Event, text)
        }
        Event::NodeRegistered { node, .. } => {
            Happening::of_node(state, node)?.says(Kind::Event, "node registered")
        }
        Event::NodeLost(node) => Happening::of_node(state, node)?.says(Kind::Error, "node lost"),
        Event::NodeTrouble(node) => match &tables.nodes.get(node)?.trouble {
            Some(trouble) => Happening::of_node(state, node)?
                .says(Kind::Error, format!("node in trouble: {}", trouble.text)),
            None => Happening::of_node(state, node)?.says(Kind::Event, "node takes work again"),
        },
        // A deed tells of these.
        Event::TenantApplied(_)
        | Event::JobApplied { .. }
        | Event::JobStopped(_)
        | Event::JobPaused(_)
        | Event::JobDeleted(_)
        | Event::RunCancelling(_)
        | Event::NodeDrain(_)
        | Event::NodeRemoved(_)
        | Event::PoolApplied
        | Event::VolumeRemoved(_) => return None,
        // These are too many.
        Event::StepOpened(_)
        | Event::StepEnded(_)
        | Event::TaskReady(_)
        | Event::TaskBackoff { .. }
        | Event::TaskEnded(_)
        | Event::AttemptPlaced { .. }
        | Event::AttemptStarted { .. }
        | Event::AttemptStopping { .. }
        | Event::RunCollapsed { .. } => return None,
    })
}

/// The end of an attempt that has not succeeded.
fn of_end(state: &State, handle: AttemptHandle, vault: Option<&Vault>) -> Option<Happening> {
    let tables = state.tables();
    let attempt = tables.attempts.get(handle)?;
    let AttemptState::Ended { reason, .. } = &attempt.state else { return None };
    let task = tables.tasks.get(attempt.task).filter(|_| !reason.is_success())?;
    let step = tables.steps.get(task.step)?;
    let (mut happening, spec) = (Happening::of_run(state, step.run)?, state.task_spec(step));
    happening.source = Source {
        task: spec.name.clone(),
        index: (spec.count != Count::Single).then_some(task.index),
        attempt: attempt.number,
        node: tables.nodes.get(attempt.node).map(|node| node.name.clone()).unwrap_or_default(),
        ..happening.source
    };
    let note = tables.progress.get(&handle).map(|said| &said.note).filter(|note| !note.is_empty());
    let mut text =
        format!("task ended: {reason}{}", note.map(|note| format!(": {note}")).unwrap_or_default())
            .into_bytes();
    Mask::of(state, step.run, vault).hide(&mut text);
    let is_wanted = matches!(reason, EndReason::Cancelled(_) | EndReason::Preempted | EndReason::Skipped(_));
    Some(happening.says(if is_wanted { Kind::Event } else { Kind::Error }, String::from_utf8_lossy(&text)))
}

impl Happening {
    fn of_job(state: &State, job: JobHandle) -> Option<Happening> {
        let job = state.tables().jobs.get(job)?;
        let source = Source { job: job.name.clone(), ..Source::default() };
        Some(Happening { tenant: state.tenant(job.tenant).name.clone(), source, text: String::new() })
    }

    fn of_run(state: &State, run: RunHandle) -> Option<Happening> {
        let run = state.tables().runs.get(run)?;
        let mut happening = Happening::of_job(state, run.job)?;
        happening.source.run = run.id.to_string();
        Some(happening)
    }

    fn of_node(state: &State, node: NodeHandle) -> Option<Happening> {
        let source = Source { node: state.tables().nodes.get(node)?.name.clone(), ..Source::default() };
        Some(Happening { source, ..Happening::default() })
    }

    fn says(mut self, kind: Kind, text: impl Into<String>) -> Happening {
        self.source.set_kind(kind);
        Happening { text: text.into(), ..self }
    }
}
