//! How many tasks the next pass may place. A large pass costs less for each task, but nobody else gets a place while its
//! entry is under way. So the more often new steps come, the less of a pass is left for a backlog.

use berth_types::command::TRANSITIONS_MAX;
use berth_types::time::Millis;

/// When no step has opened for this time, a pass is [`LARGE`].
const CALM_AFTER: Millis = Millis(1_000);
const LARGE: usize = 2_048;
const USUAL: usize = 128;
/// When so many steps have opened since the last pass, the backlog gets only a quarter of the least pass.
const RUSH_FROM: usize = 4;
/// So many tasks of a new step make the next pass larger. Its other tasks are backlog.
const NEW_OF_STEP: u32 = 16;

#[derive(Debug)]
pub(super) struct PassSize {
    /// Halved after a pass that did not fit into an entry.
    most: usize,
    last_opened: Millis,
    /// What has opened since the last pass.
    new_steps: usize,
    new_tasks: usize,
}

impl PassSize {
    pub(super) fn new(now: Millis) -> PassSize {
        PassSize { most: TRANSITIONS_MAX, last_opened: now, new_steps: 0, new_tasks: 0 }
    }

    /// Notes that a step with this number of tasks has opened.
    pub(super) fn opened(&mut self, tasks: u32, now: Millis) {
        self.last_opened = now;
        self.new_steps += 1;
        self.new_tasks += tasks.min(NEW_OF_STEP) as usize;
    }

    pub(super) fn was_too_large(&mut self) {
        self.most = (self.most / 2).max(1);
    }

    /// The size of a pass that is made now. `least` is what the planner finds worth a pass.
    pub(super) fn next(&mut self, least: usize, now: Millis) -> usize {
        let backlog = match std::mem::take(&mut self.new_steps) {
            RUSH_FROM.. => least / 4,
            _ if now.0 < self.last_opened.0 + CALM_AFTER.0 => least.max(USUAL),
            _ => least.max(LARGE),
        };
        (backlog + std::mem::take(&mut self.new_tasks)).min(self.most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_gives_way_to_new_steps_and_gets_its_room_back() {
        let mut size = PassSize::new(Millis(0));
        size.opened(1_000_000, Millis(0));
        assert_eq!(size.next(32, Millis(1)), USUAL + 16);
        (0..500).for_each(|_| size.opened(1, Millis(2)));
        assert_eq!(size.next(32, Millis(3)), 8 + 500);
        assert_eq!(size.next(32, Millis(4)), USUAL);
        assert_eq!(size.next(32, Millis(1_002)), LARGE);
        assert_eq!(size.next(4_000, Millis(1_003)), 4_000);
        size.was_too_large();
        assert_eq!(size.next(4_000, Millis(1_004)), TRANSITIONS_MAX / 2);
    }
}
