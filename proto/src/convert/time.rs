//! Validation of `google.protobuf.Timestamp` and `Duration`, which are rounded as in [`crate::time`].

use berth_types::time::{Millis, Timestamp};

use super::{Error, ErrorKind};
use crate::time::{self, DURATION_MS_MAX, TIMESTAMP_MS_MAX};

/// Converts the timestamp in `field`.
///
/// # Errors
/// If it is malformed, or not between the years 1970 and 9999.
pub fn parse_timestamp(value: time::Timestamp, field: &str) -> Result<Timestamp, Error> {
    if !(0..=time::timestamp(TIMESTAMP_MS_MAX).seconds).contains(&value.seconds) {
        return Err(Error::at(field, ErrorKind::Invalid("must be between the years 1970 and 9999")));
    }
    check_nanos(value.nanos, field)?;

    Ok(Timestamp(time::timestamp_ms(value)))
}

/// Converts the duration in `field`.
///
/// # Errors
/// If it is malformed, negative, or longer than 10,000 years.
pub fn parse_duration(value: time::Duration, field: &str) -> Result<Millis, Error> {
    let length = (value.seconds, value.nanos);
    if length < (0, 0) {
        return Err(Error::at(field, ErrorKind::Invalid("must not be negative")));
    }
    if length > (time::duration(DURATION_MS_MAX).seconds, 0) {
        return Err(Error::at(field, ErrorKind::Invalid("must be at most 10,000 years")));
    }
    check_nanos(value.nanos, field)?;

    Ok(Millis(time::duration_ms(value)))
}

/// Converts a timestamp that may be unset.
///
/// # Errors
/// See [`parse_timestamp`].
pub fn optional_timestamp(value: Option<time::Timestamp>, field: &str) -> Result<Option<Timestamp>, Error> {
    value.map(|value| parse_timestamp(value, field)).transpose()
}

/// Converts a duration that may be unset.
///
/// # Errors
/// See [`parse_duration`].
pub fn optional_duration(value: Option<time::Duration>, field: &str) -> Result<Option<Millis>, Error> {
    value.map(|value| parse_duration(value, field)).transpose()
}

pub(super) fn duration_to_proto(Millis(ms): Millis) -> time::Duration {
    time::duration(ms)
}

pub(super) fn timestamp_to_proto(Timestamp(ms): Timestamp) -> time::Timestamp {
    time::timestamp(ms)
}

fn check_nanos(nanos: i32, field: &str) -> Result<(), Error> {
    if (0..1_000_000_000).contains(&nanos) {
        return Ok(());
    }
    Err(Error::at(field, ErrorKind::Invalid("has an invalid `nanos`")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_out_of_range_are_rejected_instead_of_clamped() {
        for (seconds, nanos) in [(-1, 0), (0, -1), (1, -1), (0, 1_000_000_000), (315_576_000_000, 1)] {
            assert!(parse_duration(time::Duration { seconds, nanos }, "a").is_err(), "{seconds} {nanos}");
            assert!(parse_timestamp(time::Timestamp { seconds, nanos }, "a").is_err(), "{seconds} {nanos}");
        }

        assert_eq!(parse_duration(time::duration(u64::MAX), "a"), Ok(Millis(DURATION_MS_MAX)));
        assert_eq!(parse_timestamp(time::timestamp(u64::MAX), "a"), Ok(Timestamp(TIMESTAMP_MS_MAX)));
    }
}
