//! Decides whether the node is healthy (`docs/design/agent.md#node-health`).
//!
//! An attempt's failure depends on its tenant's input, so it only triggers a self-test, which uses none. The
//! node is unhealthy exactly while its latest self-test has failed.

use berth_types::time::Millis;

use crate::clock::BootTime;

/// Minimum time between self-tests, so that failing tasks cannot keep the effect runner busy with them.
const TEST_INTERVAL_MIN: Millis = Millis(2_000);
/// The time between self-tests doubles up to this while they pass. It is shorter than the half minute for which
/// a failed task is requeued, so that a broken node is still found in time.
const TEST_INTERVAL_MAX: Millis = Millis(16_000);
/// Time between the self-tests of an unhealthy node.
const RETEST_INTERVAL: Millis = Millis(5_000);

/// Schedules self-tests and holds the latest result.
#[derive(Debug, Default)]
pub struct NodeHealth {
    /// Why the latest self-test failed.
    problem: Option<String>,
    is_test_wanted: bool,
    is_testing: bool,
    /// The earliest time for the next self-test.
    not_before: BootTime,
    /// The pause after the latest self-test, if it passed.
    backoff: Option<Millis>,
}

impl NodeHealth {
    /// Returns why the node is unhealthy, or `None` if it is healthy.
    pub fn reason(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Requests a self-test, because an attempt failed in a way that the node may have caused.
    pub fn request_test(&mut self) {
        self.is_test_wanted = true;
    }

    /// Returns true exactly once each time a self-test becomes due.
    pub fn take_due_test(&mut self, now: BootTime) -> bool {
        let is_due = self.next_wakeup().is_some_and(|at| at <= now);
        if is_due {
            self.is_test_wanted = false;
            self.is_testing = true;
        }
        is_due
    }

    /// Returns when to call [`NodeHealth::take_due_test`] next.
    pub fn next_wakeup(&self) -> Option<BootTime> {
        (self.is_test_wanted && !self.is_testing).then_some(self.not_before)
    }

    /// Records the result of a self-test: the problem that it found, if any.
    pub fn on_tested(&mut self, problem: Option<String>, now: BootTime) {
        self.is_testing = false;
        self.problem = problem;

        if self.problem.is_some() {
            self.is_test_wanted = true;
            self.backoff = None;
            self.not_before = now + RETEST_INTERVAL;
            return;
        }

        // The pause doubles while tests follow each other closely, and starts over after a quiet period.
        let pause = match self.backoff {
            Some(last) if now <= self.not_before + TEST_INTERVAL_MAX => {
                Millis(last.0 * 2).min(TEST_INTERVAL_MAX)
            }
            Some(_) | None => TEST_INTERVAL_MIN,
        };
        self.backoff = Some(pause);
        self.not_before = now + pause;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_attempts_cause_self_tests_at_a_bounded_rate_and_nothing_else() {
        let mut health = NodeHealth::default();
        let mut tests = 0;
        for now in (0..60_000).map(BootTime) {
            health.request_test();
            if health.take_due_test(now) {
                tests += 1;
                health.on_tested(None, now);
            }
            assert_eq!(health.reason(), None);
        }
        assert_eq!(tests, 6, "after 0, 2, 6, 14, 30 and 46 seconds");

        health.on_tested(None, BootTime(100_000));
        health.request_test();
        assert_eq!(health.next_wakeup(), Some(BootTime(102_000)), "a quiet period ends the backoff");
    }

    #[test]
    fn failed_self_test_is_repeated_until_it_passes() {
        let mut health = NodeHealth::default();
        health.request_test();
        assert!(health.take_due_test(BootTime(0)));

        health.on_tested(Some("full".into()), BootTime(100));
        let retest_at = BootTime(100) + RETEST_INTERVAL;
        assert_eq!((health.reason(), health.next_wakeup()), (Some("full"), Some(retest_at)));

        assert!(health.take_due_test(retest_at));
        health.on_tested(None, BootTime(5_200));
        assert_eq!((health.reason(), health.next_wakeup()), (None, None));
    }
}
