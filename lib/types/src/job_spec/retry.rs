//! Retry policies: attempt limits, exponential backoff and retryable failures.

use std::fmt;

use crate::encoding::canonical::canonical;
use crate::reason::EndReason;
use crate::time::Millis;

/// The maximum length of `on` and `not_on`.
pub const CAUSES_MAX: usize = 64;

/// The retry policy of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retry {
    /// The maximum number of attempts, at least 1. Only failures caused by the task itself count toward this
    /// limit.
    pub max_attempts: u32,
    /// The delay before the second attempt.
    pub initial: Millis,
    /// The backoff multiplier in thousandths, at least 1000.
    pub factor_milli: u32,
    /// The maximum delay.
    pub max: Millis,
    /// The maximum extra delay, which keeps tasks that failed together from retrying together.
    pub jitter: Millis,
    /// The failures to retry. Empty means all.
    pub on: Vec<FailureKind>,
    /// The failures never to retry.
    pub not_on: Vec<FailureKind>,
}

canonical!(Retry { 1: max_attempts, 2: initial, 3: factor_milli, 4: max, 5: jitter, 6: on, 7: not_on });

/// Returns the first and the longest delay of a backoff. A default gives way to the value that the spec sets.
pub fn delay_bounds(
    initial: Option<Millis>,
    max: Option<Millis>,
    default_initial: Millis,
    default_max: Millis,
) -> (Millis, Millis) {
    let first = initial.unwrap_or(default_initial.min(max.unwrap_or(default_max)));
    let longest = max.unwrap_or(default_max.max(first));
    (first, longest)
}

/// A kind of failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The process exited with this code.
    Exit(i32),
    /// The process exited with any non-zero code or was killed by a signal.
    Failed,
    /// The process was killed by a signal.
    Signal,
    OomKilled,
    DiskExceeded,
    TimedOut,
    StartFailed,
    InvalidOutput,
}

canonical!(enum FailureKind {
    1: Exit(code),
    2: Failed,
    3: Signal,
    4: OomKilled,
    5: DiskExceeded,
    6: TimedOut,
    7: StartFailed,
    8: InvalidOutput,
});

impl FailureKind {
    /// The kinds that are written as a name rather than an exit code.
    pub const NAMED: [FailureKind; 7] = [
        FailureKind::Failed,
        FailureKind::Signal,
        FailureKind::OomKilled,
        FailureKind::DiskExceeded,
        FailureKind::TimedOut,
        FailureKind::StartFailed,
        FailureKind::InvalidOutput,
    ];

    /// Returns the name used in specs, which matches the end reason in CLI output.
    pub fn as_str(self) -> &'static str {
        match self {
            FailureKind::Exit(_) => "exit",
            FailureKind::Failed => "failed",
            FailureKind::Signal => "signal",
            FailureKind::OomKilled => "oom_killed",
            FailureKind::DiskExceeded => "disk_exceeded",
            FailureKind::TimedOut => "timed_out",
            FailureKind::StartFailed => "start_failed",
            FailureKind::InvalidOutput => "invalid_output",
        }
    }

    fn includes(self, reason: &EndReason) -> bool {
        match (self, reason) {
            (FailureKind::Exit(code), EndReason::FailedExit(ended)) => code == *ended,
            (FailureKind::Signal, EndReason::FailedSignal(_))
            | (FailureKind::Failed, EndReason::ChildFailed(_)) => true,
            (FailureKind::Exit(_) | FailureKind::Signal, _) => false,
            _ => self.as_str() == reason.as_str(),
        }
    }
}

/// Formats the kind as in specs, where a number is an exit code.
impl fmt::Display for FailureKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FailureKind::Exit(code) => write!(f, "{code}"),
            as_str => f.write_str(as_str.as_str()),
        }
    }
}

impl Retry {
    /// Returns whether this failure is retryable, ignoring the attempt limit.
    pub fn includes(&self, reason: &EndReason) -> bool {
        // The check has already polled for as long as its postconditions allow.
        if *reason == EndReason::PostconditionFailed {
            return false;
        }

        let among = |causes: &[FailureKind]| causes.iter().any(|cause| cause.includes(reason));
        (self.on.is_empty() || among(&self.on)) && !among(&self.not_on)
    }

    /// Returns the delay after `attempts` attempts (at least 1). `salt` seeds the jitter and should differ
    /// per task and attempt.
    pub fn backoff(&self, attempts: u32, salt: u128) -> Millis {
        let mut delay = self.initial.0;
        for _ in 1..attempts {
            let next = delay.saturating_mul(u64::from(self.factor_milli)) / 1000;
            // Stop once the delay no longer grows, because a wait task can have billions of attempts.
            if delay >= self.max.0 || next == delay {
                break;
            }
            delay = next;
        }
        Millis(delay.min(self.max.0)) + self.jitter.jitter(salt)
    }
}

impl Default for Retry {
    fn default() -> Self {
        Retry {
            max_attempts: 1,
            initial: Millis::from_secs(10),
            factor_milli: 2000,
            max: Millis::from_secs(300),
            jitter: Millis(0),
            on: Vec::new(),
            not_on: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_only_listed_failures() {
        let exit = EndReason::FailedExit;
        let table = [
            (vec![], vec![], vec![exit(1), EndReason::OomKilled, EndReason::TimedOut], vec![]),
            (vec![], vec![FailureKind::Exit(2)], vec![exit(1), EndReason::TimedOut], vec![exit(2)]),
            (
                vec![FailureKind::Exit(75), FailureKind::TimedOut],
                vec![],
                vec![exit(75), EndReason::TimedOut],
                vec![exit(1), EndReason::OomKilled, EndReason::FailedSignal(9)],
            ),
            (
                vec![FailureKind::Failed],
                vec![FailureKind::Signal],
                vec![exit(1)],
                vec![EndReason::FailedSignal(9), EndReason::OomKilled],
            ),
        ];
        for (on, not_on, yes, no) in table {
            let retry = Retry { on, not_on, ..Retry::default() };
            assert!(yes.iter().all(|reason| retry.includes(reason)), "{retry:?}");
            assert!(!no.iter().any(|reason| retry.includes(reason)), "{retry:?}");
        }
    }

    #[test]
    fn backoff_grows_to_max_and_adds_jitter() {
        let retry = Retry {
            initial: Millis(100),
            factor_milli: 2000,
            max: Millis(300),
            jitter: Millis(9),
            ..Retry::default()
        };
        let delays: Vec<u64> = (1..5).map(|attempts| retry.backoff(attempts, 0).0).collect();
        assert_eq!(delays, [100, 200, 300, 300]);
        assert_eq!((retry.backoff(1, 9).0, retry.backoff(1, 10).0), (109, 100));
    }
}
