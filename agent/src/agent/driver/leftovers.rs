//! When the agent looks after what attempts have left.

use std::sync::Arc;

use berth_daemon::tasks::OnFailure;

use super::Driver;
use crate::disk::{TRASH, measure, trash};
use crate::supervisor::Input;

/// In one of this many upkeep turns, the agent also measures what is left of attempts.
const MEASURE_EVERY: u64 = 20;

impl Driver {
    /// Measures attempts and empties the trash, in the background.
    pub(super) fn look_after_leftovers(&mut self) {
        let Ok(turn) = Arc::clone(&self.upkeep_free).try_acquire_owned() else { return };
        let deps = &self.deps;
        let forgotten = self.upkeep_turn.is_multiple_of(MEASURE_EVERY).then(|| deps.supervisor.forgotten());
        self.upkeep_turn += 1;
        let (limited, trash) = (deps.supervisor.limited(), deps.config.data_dir.join(TRASH));
        let (handle, stop, stuck) = (deps.handle.clone(), deps.tasks.token(), deps.meters.stuck());
        let work = move || {
            let stop = || stop.is_cancelled();
            let tell = |input| tokio::runtime::Handle::current().block_on(handle.input(input));
            tell(Input::OnDisk(measure::of_live(&limited, &stop)));
            if let Some(forgotten) = forgotten {
                let sizes = forgotten.iter().map(|(attempt, dir)| (*attempt, measure::bytes_in(dir, &stop)));
                tell(Input::Sizes(sizes.collect()));
            }
            stuck.set(i64::try_from(trash::empty(&trash, stop).stuck).unwrap_or(i64::MAX));
            drop(turn);
        };
        deps.tasks.spawn("agent.upkeep", OnFailure::Log, async move {
            let _ = tokio::task::spawn_blocking(work).await;
        });
    }
}
