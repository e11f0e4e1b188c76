//! Schedules the cleanup of files that attempts leave behind.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_daemon::tasks::OnFailure;
use berth_shim::OWN_DIR;
use tokio::time::Instant;

use super::{Driver, Request};
use crate::disk::quota::LARGE;
use crate::disk::{TRASH, measure, trash};
use crate::inventory::shortage;
use crate::supervisor::Input;

/// In one of this many upkeep turns, the agent also measures what is left of attempts.
const MEASURE_EVERY: u64 = 20;
/// What a file counts at least when room is made, because the disk may be short of inodes.
const PER_FILE: u64 = 1 << 10;
/// The shortest pause between two turns while the disk is full or a tenant has too much.
const AGAIN_AFTER: Duration = Duration::from_secs(2);

impl Driver {
    /// Measures attempts, empties the trash and holds tenants to their budgets, in the background.
    pub(super) fn look_after_leftovers(&mut self) {
        let Ok(mut budgets) = Arc::clone(&self.deps.budgets).try_lock_owned() else {
            self.upkeep_at = Instant::now() + AGAIN_AFTER;
            return;
        };
        let deps = &self.deps;
        let is_due = self.upkeep_turn.is_multiple_of(MEASURE_EVERY);
        self.upkeep_turn += 1;
        let (limited, forgotten) = (deps.supervisor.limited(), deps.supervisor.forgotten());
        let (data_dir, users, began) =
            (deps.config.data_dir.clone(), deps.supervisor.disk_users(), Instant::now());
        let (handle, stop, stuck) = (deps.handle.clone(), deps.tasks.token(), deps.meters.stuck());
        let work = move || {
            let stop = || stop.is_cancelled();
            let tell = |input| tokio::runtime::Handle::current().block_on(handle.input(input));
            tell(Input::OnDisk(measure::of_live(&limited, 0, &stop)));
            if is_due {
                let sizes = forgotten.iter().map(|(attempt, dir)| (*attempt, measure::bytes_in(dir, &stop)));
                tell(Input::Sizes(sizes.collect()));
            }
            stuck.set(i64::try_from(trash::empty(&data_dir.join(TRASH), stop).stuck).unwrap_or(i64::MAX));
            make_room(
                forgotten.iter().map(|(_, dir)| dir.join(OWN_DIR)),
                || {
                    shortage(&data_dir).is_some()
                        || budgets.as_ref().is_some_and(|budgets| budgets.missing() > 0)
                },
                &stop,
            );
            let Some(budgets) = budgets.as_mut() else { return };
            let verdict = budgets.look(&users, &stop);
            tell(Input::OverBudget { barred: verdict.barred.clone(), stop: verdict.stop.clone() });
            budgets.free(&verdict, &users, &stop);
            if !verdict.is_empty() || budgets.missing() > 0 {
                // A long walk gets a long pause. If the driver is gone, nobody needs another turn.
                let _ = handle.requests.blocking_send(Request::Upkeep(AGAIN_AFTER.max(4 * began.elapsed())));
            }
        };
        deps.tasks.spawn("agent.upkeep", OnFailure::Log, async move {
            let _ = tokio::task::spawn_blocking(work).await;
        });
    }
}

/// While the disk is full, empties the own directories of tasks that are over, the largest first. Their logs stay.
/// Otherwise one task could keep all work from the node for as long as its logs are kept.
fn make_room(dirs: impl Iterator<Item = PathBuf>, is_full: impl Fn() -> bool, stop: &impl Fn() -> bool) {
    let sizes = dirs.take_while(|_| is_full()).map(|dir| (measure::weigh(&dir, PER_FILE, stop), dir));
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
