//! Moves the timestamps in this subsystem's records back, for `ResetClock`.

use std::sync::Arc;

use berth_types::model::NodeState;

use super::tables;
use crate::store::{Change, Shift};

pub(crate) fn rewind_cluster(cx: &mut Change<'_>, shift: Shift) {
    let header = &mut cx.state.tables.header;
    shift.move_deadline(&mut header.grace_extended_until);
    shift.move_event(&mut header.first_node_returned);
    if let Some(change) = &mut header.leader_change {
        shift.move_event(&mut change.from);
        shift.move_event(&mut change.to);
    }

    tables::nodes::rewrite(cx.state, |node| {
        let node = Arc::make_mut(node);
        if let NodeState::Lost { at } | NodeState::Replaced { at } = &mut node.state {
            shift.move_event(at);
        }
        if let Some(unhealthy) = &mut node.unhealthy {
            shift.move_event(&mut unhealthy.since);
        }
        if let Some(drain) = &mut node.drain {
            shift.move_event(&mut drain.since);
            drain.deadline = drain.deadline.map(|due| shift.deadline(due));
        }
    });

    tables::tenants::rewrite(cx.state, |tenant| {
        if let Some(deletion) = &mut tenant.deletion {
            shift.move_event(&mut deletion.at);
        }
    });

    tables::retired_secrets::rewrite(cx.state, |retired| {
        shift.move_event(&mut retired.since);
        shift.move_event(&mut retired.at);
    });

    tables::pools::rewrite(cx.state, |pool| {
        shift.move_event(&mut pool.applied);
        if let Some(failure) = &mut pool.failure {
            shift.move_event(&mut failure.at);
        }
    });
    tables::instances::rewrite(cx.state, |instance| {
        shift.move_event(&mut instance.since);
        shift.move_event(&mut instance.requested);
        instance.registered = instance.registered.map(|at| shift.event(at));
    });

    tables::blobs::rewrite(cx.state, |blob| shift.move_event(&mut blob.leased));
    tables::tokens::rewrite(cx.state, |token| {
        // The expiry is derived from the creation time, so it must move first.
        token.expires = token.expires.map(|due| shift.counted_from(token.created, due));
        shift.move_event(&mut token.created);
        token.last_used = token.last_used.map(|at| shift.event(at));
    });
}
