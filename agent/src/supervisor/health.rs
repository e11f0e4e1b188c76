//! Decides from the node's own failures whether it is healthy enough to accept work.

use berth_types::time::Millis;

use crate::clock::Boot;

/// The time between a failure of the node and the first test whether it is well again.
const FIRST_PAUSE: Millis = Millis(5_000);
/// The longest pause, for a node that fails again and again.
const LONGEST_PAUSE: Millis = Millis(300_000);
/// After this time without a failure, the next pause is the shortest again.
const PROVEN_AFTER: Millis = Millis(600_000);

/// A node that could not do what every task needs takes no work, and is tested again after a pause. If the
/// node fails soon after a successful test, the next pause is twice as long, so that the node does not make
/// one task after another fail.
#[derive(Debug, Default)]
pub struct NodeHealth {
    now: Option<Failing>,
    pause: Millis,
    well_since: Boot,
}

#[derive(Debug)]
struct Failing {
    reason: String,
    /// `None` while the node is tested.
    look_at: Option<Boot>,
}

impl NodeHealth {
    /// What is wrong; `None` when nothing is.
    pub fn reason(&self) -> Option<&str> {
        self.now.as_ref().map(|failing| failing.reason.as_str())
    }

    /// Notes a failure of the node. Returns true when the node was well before.
    pub fn failed(&mut self, reason: String, now: Boot) -> bool {
        if self.now.is_some() {
            return false;
        }
        let proven = now.since(self.well_since) >= PROVEN_AFTER;
        self.pause = match proven || self.pause == Millis(0) {
            true => FIRST_PAUSE,
            false => Millis(self.pause.0 * 2).min(LONGEST_PAUSE),
        };
        self.now = Some(Failing { reason, look_at: Some(now + self.pause) });
        true
    }

    /// Returns true, once, when the next test is due.
    pub fn look_is_due(&mut self, now: Boot) -> bool {
        let failing = self.now.as_mut();
        failing.is_some_and(|failing| failing.look_at.take_if(|at| *at <= now).is_some())
    }

    /// When to call [`NodeHealth::look_is_due`] next.
    pub fn wake(&self) -> Option<Boot> {
        self.now.as_ref()?.look_at
    }

    /// Notes a successful test.
    pub fn over(&mut self, now: Boot) {
        self.now = None;
        self.well_since = now;
    }

    /// Notes a failed test.
    pub fn goes_on(&mut self, reason: String, now: Boot) {
        self.now = Some(Failing { reason, look_at: Some(now + self.pause) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_fails_again_soon_is_kept_away_for_longer_each_time() {
        let mut trouble = NodeHealth::default();
        let mut now = Boot(1_000_000);
        let mut pauses = Vec::new();
        for _ in 0..9 {
            assert!(trouble.failed("full".into(), now));
            assert!(!trouble.failed("full".into(), now), "it is known already");
            let wake = trouble.wake().unwrap();
            assert!(!trouble.look_is_due(Boot(wake.0 - 1)));
            assert!(trouble.look_is_due(wake) && !trouble.look_is_due(wake), "one look at a time");
            pauses.push(wake.since(now).0 / 1000);
            trouble.over(wake);
            now = wake + Millis(100);
        }
        assert_eq!(pauses, [5, 10, 20, 40, 80, 160, 300, 300, 300]);
        now = now + PROVEN_AFTER;
        trouble.failed("full".into(), now);
        assert_eq!(trouble.wake(), Some(now + FIRST_PAUSE));
    }

    #[test]
    fn what_is_still_wrong_is_looked_at_again() {
        let mut trouble = NodeHealth::default();
        trouble.failed("full".into(), Boot(0));
        assert!(trouble.look_is_due(Boot(5_000)));
        trouble.goes_on("still full".into(), Boot(5_100));
        assert_eq!((trouble.reason(), trouble.wake()), (Some("still full"), Some(Boot(10_100))));
        trouble.over(Boot(10_200));
        assert_eq!((trouble.reason(), trouble.wake()), (None, None));
    }
}
