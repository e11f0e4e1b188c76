//! Conversions between protobuf messages and the types in `berth-types`. `from_proto` validates all
//! invariants of the target type, and `to_proto` is infallible.

pub mod binding;
pub mod blob;
pub mod calendar;
mod error;
pub mod facts;
mod field;
pub mod health;
pub mod job_spec;
mod mask;
pub mod notify;
pub mod assignment;
pub mod pool;
pub mod progress;
pub mod reason;
pub mod report;
pub mod status;
pub mod tenant;
mod time;
pub mod token;

pub use error::{Error, ErrorKind};
pub use field::ProtoEnum;
pub use time::{optional_duration, optional_timestamp, parse_duration, parse_timestamp};
