//! Capacity that a service keeps from the end of one attempt until the next is placed (`docs/design/services.md`).

use berth_types::id::{NodeHandle, StepHandle};

use super::placement::has_room;
use super::{successor, tables};
use crate::store::Change;

/// Keeps capacity for one task of a step, if it is free now. A task that needs more waits in the queue, so
/// kept capacity is no way around fair sharing.
pub(crate) fn keep_capacity(cx: &mut Change<'_>, handle: StepHandle, node: NodeHandle) {
    let step = cx.state.step(handle);
    let Some(record) = cx.state.tables.nodes().get(node) else {
        return;
    };

    let reads = cx.state.keepers_on(node).count();
    let fits = has_room(cx.state, step, node);
    // Nothing competes for a cordoned node, and only kept capacity leads back to it.
    let is_cordoned = record.drain.is_some() && !record.is_draining();
    if !step.is_ended() && (is_cordoned || (fits && record.unschedulable_reason().is_none())) {
        let nodes = [cx.state.kept_nodes(handle), &[node]].concat();
        tables::kept_capacity::insert(cx.state, handle, nodes);
    }

    cx.spend_on_reads(reads);
}

/// Gives up the capacity of one task, after a task of the step was placed on `node`.
pub(crate) fn use_kept_capacity(cx: &mut Change<'_>, step: StepHandle, node: NodeHandle) {
    let mut nodes = cx.state.kept_nodes(step).to_vec();
    if nodes.is_empty() {
        return;
    }

    // A task that was placed elsewhere releases the capacity that was kept first.
    let position = nodes.iter().position(|kept| *kept == node).unwrap_or(0);
    nodes.remove(position);

    if nodes.is_empty() {
        tables::kept_capacity::remove(cx.state, &step);
    } else {
        tables::kept_capacity::insert(cx.state, step, nodes);
    }
}

/// Passes the capacity of a finished step to the instance that replaces it, if that has none yet.
pub(crate) fn hand_over_capacity(cx: &mut Change<'_>, step: StepHandle) {
    for node in tables::kept_capacity::remove(cx.state, &step).unwrap_or_default() {
        let next = successor(cx.state, cx.state.step(step).run).map(|run| cx.state.run(run).step(0));
        if let Some(next) = next
            && cx.state.step(next).live == 0
            && cx.state.kept_nodes(next).is_empty()
        {
            keep_capacity(cx, next, node);
        }
    }
}
