//! Checks that a run has one digest per image, and that image records are deleted with their owners.

use std::collections::BTreeSet;

use crate::State;
use crate::store::{Check, ensure};

pub(super) fn attempts_run_pinned_images(state: &State) -> Check {
    let tables = &state.tables;
    for (&run, pins) in tables.run_images().iter() {
        ensure("pinned images belong to a run", tables.runs().get(run).is_some(), || format!("{pins:?}"))?;
    }

    let compacted: BTreeSet<_> = tables.done_tasks().iter().map(|(_, done)| done.attempt).collect();
    for (&handle, image) in tables.attempt_images().iter() {
        let describe = || format!("{handle:?} {image:?}");
        let Some(attempt) = tables.attempts().get(handle) else {
            ensure("an image record belongs to an attempt", compacted.contains(&handle), describe)?;
            continue;
        };

        // Only a retry can replace a pin.
        let run = state.step_of_attempt(handle).run;
        if attempt.is_live() || state.run(run).retries.is_none() {
            let mut pins = tables.run_images().get(&run).into_iter().flat_map(|pins| pins.values());
            let is_pinned = pins.any(|pin| pin.digest == image.digest && !pin.expired);
            ensure("an attempt runs a digest that its run has pinned", is_pinned, describe)?;
        }
    }
    Ok(())
}
