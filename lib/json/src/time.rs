//! Protobuf's well-known time types, which JSON represents as integers.

use berth_proto::time::{Duration, Timestamp, duration_ms, timestamp_ms};
use prost_reflect::{DynamicMessage, FieldDescriptor};

use crate::descriptors::from_dynamic;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeType {
    Timestamp,
    Duration,
}

impl TimeType {
    /// Returns the type of a field that holds a time, or a list of times.
    pub fn of(field: &FieldDescriptor) -> Option<TimeType> {
        match field.kind().as_message()?.full_name() {
            "google.protobuf.Timestamp" => Some(TimeType::Timestamp),
            "google.protobuf.Duration" => Some(TimeType::Duration),
            _ => None,
        }
    }

    pub(crate) fn milliseconds(self, message: &DynamicMessage) -> u64 {
        match self {
            TimeType::Timestamp => timestamp_ms(from_dynamic::<Timestamp>(message)),
            TimeType::Duration => duration_ms(from_dynamic::<Duration>(message)),
        }
    }
}
