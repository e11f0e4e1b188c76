//! Conversions between protobuf's well-known time types and milliseconds, which are Berth's resolution.
//!
//! Every function clamps its result to the range from zero to the maximum of the protobuf type.

pub use prost_types::{Duration, Timestamp};

/// The end of the year 9999, in milliseconds since the Unix epoch.
pub const TIMESTAMP_MS_MAX: u64 = 253_402_300_799_999;
/// Protobuf's limit of 10,000 years, in milliseconds.
pub const DURATION_MS_MAX: u64 = 315_576_000_000_000;

const NANOS_PER_MS: i128 = 1_000_000;

/// Converts milliseconds since the Unix epoch.
pub fn timestamp(ms: u64) -> Timestamp {
    let Duration { seconds, nanos } = duration(ms.min(TIMESTAMP_MS_MAX));
    Timestamp { seconds, nanos }
}

/// Converts a number of milliseconds.
pub fn duration(ms: u64) -> Duration {
    from_std(std::time::Duration::from_millis(ms))
}

/// Returns the milliseconds since the Unix epoch, rounded down. `None` is 0.
pub fn timestamp_ms(time: impl Into<Option<Timestamp>>) -> u64 {
    let Timestamp { seconds, nanos } = time.into().unwrap_or_default();
    clamp(total_nanos(seconds, nanos) / NANOS_PER_MS, TIMESTAMP_MS_MAX)
}

/// Returns the milliseconds, rounded up so that a positive duration stays positive. `None` is 0.
pub fn duration_ms(span: impl Into<Option<Duration>>) -> u64 {
    let Duration { seconds, nanos } = span.into().unwrap_or_default();
    clamp((total_nanos(seconds, nanos) + NANOS_PER_MS - 1) / NANOS_PER_MS, DURATION_MS_MAX)
}

/// Converts a standard duration, and keeps its nanoseconds.
pub fn from_std(span: std::time::Duration) -> Duration {
    let span = span.min(std::time::Duration::from_millis(DURATION_MS_MAX));
    Duration { seconds: span.as_secs().cast_signed(), nanos: span.subsec_nanos().cast_signed() }
}

/// Converts to a standard duration, rounded like [`duration_ms`].
pub fn to_std(span: impl Into<Option<Duration>>) -> std::time::Duration {
    std::time::Duration::from_millis(duration_ms(span))
}

fn total_nanos(seconds: i64, nanos: i32) -> i128 {
    i128::from(seconds) * 1_000_000_000 + i128::from(nanos)
}

fn clamp(ms: i128, max: u64) -> u64 {
    u64::try_from(ms.min(i128::from(max))).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_round_down_and_durations_round_up() {
        assert_eq!(timestamp_ms(Timestamp { seconds: 1, nanos: 999_999 }), 1_000);
        assert_eq!(duration_ms(Duration { seconds: 1, nanos: 1 }), 1_001);
        assert_eq!(duration_ms(duration(1_500)), 1_500);
        assert_eq!((timestamp_ms(None), duration_ms(None)), (0, 0));
    }

    #[test]
    fn values_out_of_range_are_clamped() {
        assert_eq!(timestamp(u64::MAX).to_string(), "9999-12-31T23:59:59.999Z");
        assert_eq!(duration(u64::MAX), Duration { seconds: 315_576_000_000, nanos: 0 });
        assert_eq!(timestamp_ms(Timestamp { seconds: i64::MIN, nanos: i32::MIN }), 0);
        assert_eq!(duration_ms(Duration { seconds: i64::MAX, nanos: i32::MAX }), DURATION_MS_MAX);
    }
}
