//! Notifications about stale windows, rebuilt windows and finished repairs.
//!
//! A job's output (its dataset) is divided into time windows. A window is stale when its data is out of date
//! or damaged, and a repair rebuilds a set of windows. One change can affect thousands of them, so
//! notifications are per dataset: staleness is reported at most hourly while it lasts, and a repair reports
//! its rebuilt windows once it is done with a dataset.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use berth_types::id::DatasetHandle;
use berth_types::job_spec::NotificationTrigger;
use berth_types::model::{
    BatchState, DatasetEvent, NotificationEvent, RebuildState, Repair, StaleCause, Window,
};
use berth_types::time::Millis;
use berth_types::time::window::format::to_template;

use super::start::auto_rebuilds;
use crate::lineage::edges::has_lost_input;
use crate::lineage::{ALL_WINDOWS, rebuilds_in, rebuilds_of, rebuilds_of_dataset, runs_for, tables};
use crate::notifications;
use crate::store::Change;

/// Minimum interval between staleness notifications for a dataset that still has stale windows.
const STALE_NOTIFY_INTERVAL: Millis = Millis::from_secs(3600);

/// Sends a notification about a stale time window, unless it will be rebuilt automatically.
pub(super) fn notify_stale(cx: &mut Change<'_>, window: Window) {
    let has_failed =
        cx.state.tables.stale().get(&window).is_some_and(|stale| stale.cause == StaleCause::Failed);
    let is_rebuilt = auto_rebuilds(cx, window.dataset) && !has_failed && !has_lost_input(cx.state, window);

    // A run that starts after a late file has arrived reads it.
    let late = cx.state.tables.stale().get(&window).filter(|stale| stale.cause == StaleCause::LateFile);
    let mut starts =
        runs_for(cx.state, window).filter_map(|run| Some(cx.state.run(run).target.as_ref()?.started));
    let is_pending = late.is_some_and(|late| starts.any(|started| started.is_none_or(|at| at > late.since)));
    drop(starts);
    if is_rebuilt || is_pending || rebuilds_of(cx.state, window).next().is_some() {
        return;
    }

    // The rate limit applies only if another window is stale too. If this is the only one, the earlier
    // problem has been fixed and this is a new one.
    let recently_notified = cx.state.dataset(window.dataset).notified + STALE_NOTIFY_INTERVAL > cx.now
        && cx.state.stale_in(window.dataset, ALL_WINDOWS).nth(1).is_some();
    if !recently_notified {
        notify_stale_dataset(cx, window);
    }
}

/// Handles notifications after a time window changes state within a repair. Sends one if the window was
/// left stale, and another if the repair has now finished all windows of that dataset.
pub(super) fn notify_rebuild_state(cx: &mut Change<'_>, id: u64, window: Window, state: RebuildState) {
    if state == RebuildState::LeftStale && cx.state.is_stale(window) {
        notify_stale(cx, window);
    }
    if state.is_finished() && first_unfinished(cx, id, window.dataset).is_none() {
        notify_rebuilds_done(cx, id, window.dataset);
    }
}

fn first_unfinished(cx: &Change<'_>, id: u64, dataset: DatasetHandle) -> Option<Window> {
    let open = [RebuildState::Failed, RebuildState::Waiting, RebuildState::Ready, RebuildState::Running];
    open.into_iter().find_map(|state| rebuilds_of_dataset(cx.state, id, state, dataset).next())
}

/// Sends one notification for the range of windows that the repair `id` has rebuilt in a dataset, if any.
fn notify_rebuilds_done(cx: &mut Change<'_>, id: u64, dataset: DatasetHandle) {
    let done = || rebuilds_of_dataset(cx.state, id, RebuildState::Done, dataset);
    let Some(first) = done().next() else { return };
    let Some(last) = done().next_back() else { return };

    notify_rebuilt(cx, dataset, &(first.number..last.number + 1));
}

fn notify_stale_dataset(cx: &mut Change<'_>, window: Window) {
    let dataset = window.dataset;
    let now = cx.now;
    tables::datasets::update(cx.state, &dataset, |dataset| dataset.notified = now);

    let name = cx.state.grid(dataset).name(&window.numbers());
    let reason = cx.state.stale_reason(window).unwrap_or_default();
    let command = format!("berth repair {} --stale --dry-run", cx.state.dataset_name(dataset));
    let message = if cx.state.is_table(dataset) {
        format!("has stale data: {reason}")
    } else {
        format!("has stale windows, such as {name}: {reason}")
    };
    notify_data(cx, dataset, &window.numbers(), NotificationTrigger::Stale, message, command);
}

pub(super) fn notify_rebuilt(cx: &mut Change<'_>, dataset: DatasetHandle, numbers: &Range<u32>) {
    let name = cx.state.grid(dataset).name(numbers);
    let command = format!("berth lineage {} --window {name}", cx.state.dataset_name(dataset));
    let message = if cx.state.is_table(dataset) {
        "has new data".to_owned()
    } else {
        format!("has new data for {name}")
    };
    notify_data(cx, dataset, numbers, NotificationTrigger::Rebuilt, message, command);
}

/// Sends the summary of a repair to the job for which it was started.
///
/// A failed or cancelled repair leaves datasets unfinished, and their notifications were held back while it
/// ran. Their jobs are first told what was rebuilt and, if they are downstream, what remains stale.
pub(crate) fn notify_repair_ended(cx: &mut Change<'_>, id: u64, state: BatchState, repair: &Repair) {
    cx.spend_on_reads(cx.state.rebuilds(id).count());
    let open = cx.state.rebuilds(id).filter(|(_, state)| !state.is_finished());
    let unfinished: BTreeSet<DatasetHandle> = open.map(|(window, _)| window.dataset).collect();
    for dataset in unfinished {
        notify_rebuilds_done(cx, id, dataset);
        if let Some(window) = first_unfinished(cx, id, dataset)
            && dataset != repair.dataset
            && cx.state.is_stale(window)
        {
            notify_stale_dataset(cx, window);
        }
    }

    let count = |state| rebuilds_in(cx.state, id, state).count();
    let word = state.as_str();
    let done = rebuilds_in(cx.state, id, RebuildState::Done)
        .filter(|window| !cx.state.is_spared(id, *window))
        .count();
    let left = count(RebuildState::LeftStale);
    let all = cx.state.rebuilds(id).count() - left;
    let failed = count(RebuildState::Failed);
    let skipped = match count(RebuildState::Done) - done {
        0 => String::new(),
        skipped => format!(", {skipped} skipped"),
    };
    let message = format!(
        "finished repair {id} ({word}): {done} of {all} windows rebuilt{skipped}, {failed} failed, \
             {left} more left stale"
    );
    let command = format!("berth batch show {id}");
    let numbers = repair.from..repair.until;
    notify_data(cx, repair.dataset, &numbers, NotificationTrigger::RepairEnded, message, command);
}

fn notify_data(
    cx: &mut Change<'_>,
    dataset: DatasetHandle,
    numbers: &Range<u32>,
    trigger: NotificationTrigger,
    message: String,
    command: String,
) {
    let Some(job) = cx.state.dataset(dataset).job else { return };
    let Range { start: from, end: until } =
        if cx.state.is_table(dataset) { cx.now..cx.now } else { cx.state.grid(dataset).range_of(numbers) };
    let outputs =
        cx.state.current_revision(dataset).writes.iter().map(|write| to_template(&write.uri)).collect();

    let event = DatasetEvent { trigger, from, until, outputs, description: message, command };
    notifications::notify(cx, job, &NotificationEvent::Data(Arc::new(event)));
}
