//! Turns the outcomes of checks into readiness. Each change costs a log entry and new routes on every node, so an
//! attempt that flaps is held unready for exponentially longer, much as in route flap damping (RFC 2439).
//!
//! Each running service instance has a `Verdict`. Its monitor runs a health check, passes the outcome to
//! `record`, and sleeps for `pause`. An instance becomes unready after `threshold` consecutive failures. It
//! becomes ready at the first success after its *hold time*, which is 0, 1, 2, 4 and up to 30 seconds for
//! successive losses of readiness.

use berth_types::job_spec::{Health, HealthCheck};
use berth_types::time::Millis;

use crate::clock::BootTime;

/// The range of the hold time. The first recovery is not delayed.
const HOLD_MIN: Millis = Millis::from_secs(1);
const HOLD_MAX: Millis = Millis::from_secs(30);
/// Being ready for this long resets the hold time.
const STABLE_AFTER: Millis = Millis::from_secs(60);
/// The pause between the first checks of a new attempt.
const PAUSE_MIN: Millis = Millis(100);
/// How often the messages of a `notify` check are read.
const NOTIFY_INTERVAL: Millis = Millis(500);

#[derive(Debug)]
pub(super) struct Verdict {
    interval: Millis,
    threshold: u32,
    started: BootTime,
    /// The number of consecutive failed checks.
    failures: u32,
    /// Ready, or else the reason why not. `None` until the first verdict.
    current: Option<Result<(), String>>,
    /// When `current` last changed.
    changed: BootTime,
    /// True once the instance has been ready.
    was_ready: bool,
    /// Successful checks do not make the instance ready before this time.
    held_until: BootTime,
    next_hold: Millis,
}

impl Verdict {
    pub(super) fn new(health: &Health, started: BootTime) -> Verdict {
        // A `notify` check fails at the first miss, because its watchdog deadline already allows for delays.
        let is_notify = matches!(health.check, HealthCheck::Notify { .. });
        Verdict {
            interval: if is_notify { NOTIFY_INTERVAL } else { health.interval },
            threshold: if is_notify { 1 } else { health.failures },
            started,
            failures: 0,
            current: None,
            changed: started,
            was_ready: false,
            held_until: started,
            next_hold: Millis(0),
        }
    }

    /// Returns the time until the next check. It is shorter at first, so that a quick start is noticed quickly.
    pub(super) fn pause(&self, now: BootTime) -> Millis {
        if self.was_ready {
            self.interval
        } else {
            Millis(self.age(now).0 / 4).max(PAUSE_MIN).min(self.interval)
        }
    }

    /// Records the outcome of a check, and returns it if it becomes the verdict.
    pub(super) fn record(
        &mut self,
        outcome: Result<(), String>,
        now: BootTime,
    ) -> Option<Result<(), String>> {
        self.failures = if outcome.is_ok() { 0 } else { self.failures.saturating_add(1) };
        let is_due = match (&self.current, &outcome) {
            (_, Ok(())) => now >= self.held_until,
            // The instance stays unready, and at most the reason changes, as it often does during startup.
            // Publish a new reason only when the instance's age has doubled since the last change, or after
            // `HOLD_MAX`.
            (Some(Err(_)), Err(_)) => now.since(self.changed) >= self.age(self.changed).min(HOLD_MAX),
            (None | Some(Ok(())), Err(_)) => self.failures >= self.threshold,
        };
        if !is_due || self.current.as_ref() == Some(&outcome) {
            return None;
        }

        // The attempt is becoming unready. Each time that happens, it has to wait longer to be ready again.
        if self.current == Some(Ok(())) {
            let hold = if now.since(self.changed) >= STABLE_AFTER { Millis(0) } else { self.next_hold };
            self.held_until = now + hold;
            self.next_hold = Millis(hold.0 * 2).clamp(HOLD_MIN, HOLD_MAX);
        }

        self.was_ready |= outcome.is_ok();
        self.current = Some(outcome);
        self.changed = now;
        self.current.clone()
    }

    fn age(&self, at: BootTime) -> Millis {
        at.since(self.started)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks every 100 ms for an hour. Returns the numbers of the checks that changed the verdict.
    fn changes(failures: u32, outcome: impl Fn(u64) -> Result<(), String>) -> Vec<u64> {
        let mut verdict = Verdict::new(&Health { failures, ..Health::default() }, BootTime(0));
        (0..36_000).filter(|check| verdict.record(outcome(*check), BootTime(check * 100)).is_some()).collect()
    }

    fn fail_if(fails: bool) -> Result<(), String> {
        if fails { Err("failed".to_owned()) } else { Ok(()) }
    }

    #[test]
    fn only_consecutive_failures_count() {
        assert_eq!(changes(3, |check| fail_if(check % 3 != 2)), [2]);
        assert_eq!(changes(3, |check| fail_if((10..13).contains(&check))), [0, 12, 13]);
    }

    #[test]
    fn flapping_causes_a_few_changes_per_minute() {
        assert!(changes(1, |check| fail_if(check % 2 == 1)).len() < 5 * 60);
        assert!(changes(1, |check| Err(check.to_string())).len() < 3 * 60);
    }

    #[test]
    fn stability_resets_the_hold_time() {
        let changes = changes(1, |check| fail_if((check < 1_000 && check % 2 == 1) || check == 5_000));
        assert!(changes.ends_with(&[5_000, 5_001]), "{changes:?}");
    }
}
