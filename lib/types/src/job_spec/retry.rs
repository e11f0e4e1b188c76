//! How often, when and after which ends a task is tried again.

use std::fmt;

use crate::encoding::canonical::canonical;
use crate::reason::EndReason;
use crate::time::Millis;

/// The most causes that a spec can name in one list.
pub const CAUSES_MAX: usize = 64;

/// How often and when a task is tried again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retry {
    /// The most tries, at least 1. Only failures of the task itself use up a try.
    pub max_attempts: u32,
    /// The wait before the second attempt.
    pub initial: Millis,
    /// The factor by which the wait grows each time, in thousandths; at least 1000.
    pub factor_milli: u32,
    /// The longest wait.
    pub max: Millis,
    /// Each wait is up to this time longer, so that tasks that failed together are not tried again together.
    pub jitter: Millis,
    /// The task is tried again only after these ends. An empty list means after all.
    pub on: Vec<Cause>,
    /// The task is not tried again after these ends.
    pub not_on: Vec<Cause>,
}

canonical!(Retry { 1: max_attempts, 2: initial, 3: factor_milli, 4: max, 5: jitter, 6: on, 7: not_on });

/// A kind of failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The program ended with this exit code.
    Exit(i32),
    /// The program ended with any exit code other than 0, or by a signal.
    Failed,
    /// A signal ended the program.
    Signal,
    OomKilled,
    DiskExceeded,
    TimedOut,
    StartFailed,
    PostconditionFailed,
}

canonical!(enum Cause {
    1: Exit(code),
    2: Failed,
    3: Signal,
    4: OomKilled,
    5: DiskExceeded,
    6: TimedOut,
    7: StartFailed,
    8: PostconditionFailed,
});

impl Cause {
    /// The causes that have a word.
    pub const WORDS: [Cause; 7] = [
        Cause::Failed,
        Cause::Signal,
        Cause::OomKilled,
        Cause::DiskExceeded,
        Cause::TimedOut,
        Cause::StartFailed,
        Cause::PostconditionFailed,
    ];

    /// The word for the cause in specs. It is also the word for such an end in tables.
    pub fn word(self) -> &'static str {
        match self {
            Cause::Exit(_) => "exit",
            Cause::Failed => "failed",
            Cause::Signal => "signal",
            Cause::OomKilled => "oom_killed",
            Cause::DiskExceeded => "disk_exceeded",
            Cause::TimedOut => "timed_out",
            Cause::StartFailed => "start_failed",
            Cause::PostconditionFailed => "postcondition_failed",
        }
    }

    fn includes(self, reason: &EndReason) -> bool {
        match (self, reason) {
            (Cause::Exit(code), EndReason::FailedExit(ended)) => code == *ended,
            (Cause::Signal, EndReason::FailedSignal(_)) => true,
            (Cause::Exit(_) | Cause::Signal, _) => false,
            _ => self.word() == reason.word(),
        }
    }
}

/// The cause as it is written in specs: a number is an exit code.
impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cause::Exit(code) => write!(f, "{code}"),
            word => f.write_str(word.word()),
        }
    }
}

impl Retry {
    /// True if a task is tried again after this end, as long as it has tries left.
    pub fn includes(&self, reason: &EndReason) -> bool {
        let among = |causes: &[Cause]| causes.iter().any(|cause| cause.includes(reason));
        (self.on.is_empty() || among(&self.on)) && !among(&self.not_on)
    }

    /// The wait after this number of tries, which is at least 1. `salt` differs between tasks and tries.
    pub fn backoff(&self, attempts: u32, salt: u128) -> Millis {
        let mut wait = self.initial.0;
        for _ in 1..attempts {
            if wait >= self.max.0 {
                break;
            }
            wait = wait.saturating_mul(u64::from(self.factor_milli)) / 1000;
        }
        Millis(wait.min(self.max.0)) + self.jitter.part(salt)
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
    fn a_task_is_tried_again_only_after_the_ends_that_its_spec_names() {
        let exit = EndReason::FailedExit;
        let table = [
            (vec![], vec![], vec![exit(1), EndReason::OomKilled, EndReason::TimedOut], vec![]),
            (vec![], vec![Cause::Exit(2)], vec![exit(1), EndReason::TimedOut], vec![exit(2)]),
            (
                vec![Cause::Exit(75), Cause::TimedOut],
                vec![],
                vec![exit(75), EndReason::TimedOut],
                vec![exit(1), EndReason::OomKilled, EndReason::FailedSignal(9)],
            ),
            (
                vec![Cause::Failed],
                vec![Cause::Signal],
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
    fn waits_grow_to_their_limit_and_are_longer_by_a_part_of_the_jitter() {
        let retry = Retry {
            initial: Millis(100),
            factor_milli: 2000,
            max: Millis(300),
            jitter: Millis(9),
            ..Retry::default()
        };
        let waits: Vec<u64> = (1..5).map(|tries| retry.backoff(tries, 0).0).collect();
        assert_eq!(waits, [100, 200, 300, 300]);
        assert_eq!((retry.backoff(1, 9).0, retry.backoff(1, 10).0), (109, 100));
    }
}
