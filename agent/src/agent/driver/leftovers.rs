//! When the agent looks after what attempts have left.

use std::path::PathBuf;
use std::sync::Arc;

use berth_daemon::tasks::OnFailure;
use berth_shim::OWN_DIR;

use super::Driver;
use crate::disk::{TRASH, measure, trash};
use crate::inventory::shortage;
use crate::supervisor::Input;

/// In one of this many upkeep turns, the agent also measures what is left of attempts.
const MEASURE_EVERY: u64 = 20;
/// A task that has left fewer bytes is not why the disk is full.
const LARGE: u64 = 1 << 20;

impl Driver {
    /// Measures attempts and empties the trash, in the background.
    pub(super) fn look_after_leftovers(&mut self) {
        let Ok(turn) = Arc::clone(&self.upkeep_free).try_acquire_owned() else { return };
        let deps = &self.deps;
        let is_due = self.upkeep_turn.is_multiple_of(MEASURE_EVERY);
        self.upkeep_turn += 1;
        let (limited, forgotten) = (deps.supervisor.limited(), deps.supervisor.forgotten());
        let data_dir = deps.config.data_dir.clone();
        let (handle, stop, stuck) = (deps.handle.clone(), deps.tasks.token(), deps.meters.stuck());
        let work = move || {
            let stop = || stop.is_cancelled();
            let tell = |input| tokio::runtime::Handle::current().block_on(handle.input(input));
            tell(Input::OnDisk(measure::of_live(&limited, &stop)));
            if is_due {
                let sizes = forgotten.iter().map(|(attempt, dir)| (*attempt, measure::bytes_in(dir, &stop)));
                tell(Input::Sizes(sizes.collect()));
            }
            stuck.set(i64::try_from(trash::empty(&data_dir.join(TRASH), stop).stuck).unwrap_or(i64::MAX));
            make_room(
                forgotten.iter().map(|(_, dir)| dir.join(OWN_DIR)),
                || shortage(&data_dir).is_some(),
                &stop,
            );
            drop(turn);
        };
        deps.tasks.spawn("agent.upkeep", OnFailure::Log, async move {
            let _ = tokio::task::spawn_blocking(work).await;
        });
    }
}

/// While the disk is full, empties the own directories of tasks that are over, the largest first. Their logs stay.
/// Otherwise one task could keep all work from the node for as long as its logs are kept.
fn make_room(dirs: impl Iterator<Item = PathBuf>, is_full: impl Fn() -> bool, stop: &impl Fn() -> bool) {
    let sizes = dirs.take_while(|_| is_full()).map(|dir| (measure::at_most(&dir, stop), dir));
    let mut large: Vec<(u64, PathBuf)> = sizes.filter(|(bytes, _)| *bytes >= LARGE).collect();
    large.sort();
    while let Some((_, dir)) = large.pop().filter(|_| is_full()) {
        tracing::warn!(dir = %dir.display(), "the disk is full: the files of a task that is over are deleted");
        // In place, because a move to the trash can need space.
        trash::empty(&dir, stop);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_full_disk_costs_the_largest_files_and_never_the_small_ones() {
        let home = tempfile::tempdir().unwrap();
        let dirs = [3 << 20, 2 << 20, 100].map(|bytes: usize| {
            let dir = home.path().join(bytes.to_string());
            fs::create_dir_all(dir.join("work")).unwrap();
            fs::write(dir.join("work/file"), vec![1; bytes]).unwrap();
            dir
        });
        let left = || dirs.each_ref().map(|dir| dir.join("work/file").exists());
        make_room(dirs.iter().cloned(), || left()[0], &|| false);
        assert_eq!(left(), [false, true, true]);
        make_room(dirs.iter().cloned(), || true, &|| false);
        assert_eq!(left(), [false, false, true]);
    }
}
