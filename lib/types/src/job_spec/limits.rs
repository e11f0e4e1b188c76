//! The range of every number in a job spec.
//!
//! [`super::rules`] checks specs against these ranges. The parser's field types take theirs from here too, so a
//! range cannot differ between the parser, the JSON Schema and the server.

use super::{BACK_MAX, CATCH_UP_LIMIT, COUNT_MAX, REPLICAS_MAX, STOP_AFTER_MIN};
use crate::time::{Millis, Timestamp};

const SECOND: u64 = 1000;
const HOUR: u64 = 3600 * SECOND;
const DAY: u64 = 24 * HOUR;
const YEAR: u64 = 366 * DAY;

/// An inclusive range of values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    pub min: u64,
    pub max: u64,
    is_duration: bool,
}

impl Bounds {
    pub(super) const fn number(min: u64, max: u64) -> Bounds {
        Bounds { min, max, is_duration: false }
    }

    /// A range of milliseconds.
    const fn duration(min: u64, max: u64) -> Bounds {
        Bounds { min, max, is_duration: true }
    }

    pub fn contains(self, value: u64) -> bool {
        (self.min..=self.max).contains(&value)
    }

    /// Returns an error message if `value` is out of range.
    pub fn error_for(self, value: u64) -> Option<String> {
        let show = |value: u64| if self.is_duration { Millis(value).to_string() } else { value.to_string() };
        (!self.contains(value)).then(|| {
            format!("must be between {} and {}, got {}", show(self.min), show(self.max), show(value))
        })
    }
}

// Jobs.
pub const PRIORITY: Bounds = Bounds::number(0, 100);
pub const ACTIVE_RUNS: Bounds = Bounds::number(1, 1_000_000);
/// Every timeout, deadline and maximum age.
pub const TIMEOUT: Bounds = Bounds::duration(1, YEAR);

// Schedules.
pub const INTERVAL: Bounds = Bounds::duration(SECOND, YEAR);
/// Points in time, in milliseconds since the Unix epoch.
pub const TIME: Bounds = Bounds::number(0, Timestamp::LATEST.0);
pub const SCHEDULED_TIMES: Bounds = Bounds::number(1, u32::MAX as u64);
/// The jitter of a schedule or a retry.
pub const JITTER: Bounds = Bounds::duration(0, 7 * DAY);
pub const CATCH_UP_TIMES: Bounds = Bounds::number(1, CATCH_UP_LIMIT as u64);

// Inputs and events.
pub const LOOKBACK: Bounds = Bounds::number(0, BACK_MAX as u64);
pub const EVENT_POLL: Bounds = Bounds::duration(SECOND, DAY);
pub const EVENT_QUIET: Bounds = Bounds::duration(0, DAY);
pub const EVENT_WAIT: Bounds = Bounds::duration(0, 7 * DAY);
pub const EVENT_BATCH: Bounds = Bounds::number(1, 1_000);

// Resources.
/// CPU in millicores.
pub const CPU_MILLI: Bounds = Bounds::number(1, 100_000 * 1000);
/// Every size in bytes, up to 1 PiB.
pub const BYTES: Bounds = Bounds::number(1, 1 << 50);
/// A custom resource, in thousandths.
pub const AMOUNT_MILLI: Bounds = Bounds::number(1, 1_000_000_000 * 1000);

// Tasks.
/// The size of an array, and its `max_parallel`.
pub const ARRAY_SIZE: Bounds = Bounds::number(1, COUNT_MAX as u64);
/// The permits that a task or a run acquires from one semaphore.
pub const PERMITS: Bounds = Bounds::number(1, 1_000_000);
/// Processes and threads. The minimum leaves room for the sandbox's own.
pub const PROCESSES: Bounds = Bounds::number(8, 1_000_000);
pub const STOP_GRACE: Bounds = Bounds::duration(0, HOUR);
pub const STOP_AFTER: Bounds = Bounds::duration(STOP_AFTER_MIN.0, YEAR);
pub const SPREAD_SHARE: Bounds = Bounds::number(1, 1_000_000);
/// Excludes `u32::MAX`, which tells the kernel to leave the user ID unchanged.
pub const USER: Bounds = Bounds::number(0, u32::MAX as u64 - 1);
pub const PORT: Bounds = Bounds::number(1, u16::MAX as u64);

// Retries.
pub const ATTEMPTS: Bounds = Bounds::number(1, 1_000);
pub const RETRY_DELAY: Bounds = Bounds::duration(1, 7 * DAY);
/// The backoff multiplier, in thousandths.
pub const RETRY_FACTOR_MILLI: Bounds = Bounds::number(1_000, 100_000);
pub const RETRY_EXIT_CODE: Bounds = Bounds::number(1, 255);

// Services.
pub const REPLICAS: Bounds = Bounds::number(0, REPLICAS_MAX as u64);
/// A number of instances that cannot be zero.
pub const INSTANCES: Bounds = Bounds::number(1, REPLICAS_MAX as u64);
/// The interval and the timeout of a health check, and the period of a watchdog.
pub const CHECK_PERIOD: Bounds = Bounds::duration(100, HOUR);
pub const CHECK_FAILURES: Bounds = Bounds::number(1, 1_000);
pub const CHECK_STATUS: Bounds = Bounds::number(200, 599);
pub const DRAIN_TIMEOUT: Bounds = Bounds::duration(0, HOUR);
pub const MIN_HEALTHY: Bounds = Bounds::duration(0, DAY);
/// A percentage of the CPU request. A task without `cpu_max` can use more than it requests.
pub const TARGET_CPU: Bounds = Bounds::number(1, 10_000);
pub const TARGET_CONNECTIONS: Bounds = Bounds::number(1, 1_000_000);

// Simulated work.
pub const FAKE_DURATION: Bounds = Bounds::duration(0, YEAR);
pub const FAKE_FAILURES: Bounds = Bounds::number(0, 1_000_000);
pub const FAKE_EXIT_CODE: Bounds = Bounds::number(0, 255);

// Waits and remote jobs. The ranges of transfer options are part of their definitions.
/// The poll interval of a wait or a remote job, and a condition's `stable_for`.
pub const POLL: Bounds = Bounds::duration(SECOND, HOUR);
pub const MIN_COUNT: Bounds = Bounds::number(1, 1_000_000_000);
pub const HTTP_STATUS: Bounds = Bounds::number(100, 599);

/// Any percentage.
pub const PERCENT: Bounds = Bounds::number(0, 100);
